"""Runs readers, writers, lockers and gateways on three simulated hosts, and breaks one thing after another.

It fails on a wrong byte, a lost write, an error that no fault excuses, a hang, a crash, or a feature
that was never used. A long run also fails unless the caches fill up, and memory and descriptors then stay
flat. It needs root, and leaves nothing behind. EFC_BIN names the program.
"""

import argparse, contextlib, glob, os, pathlib, random, shutil, signal, subprocess, sys, tempfile

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "pool"))


def parse():
    """Returns the options."""
    parser = argparse.ArgumentParser("./run soak", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=60, help="how long to run (default: 60); caches and growth are judged from 45")
    add("--seed", type=int, default=random.randrange(10**6), help="decides the faults and the loads (default: random)")
    add("--faults", metavar="REGEX", default="", help="inject only the faults whose names match, such as 'cut|fill'")
    add("--json", metavar="FILE", type=os.path.abspath, help="also write the report, with all samples, to this file")
    add("--logs", metavar="DIR", type=os.path.abspath, help="keep the logs of all processes in this directory")
    add("--sabotage", action="store_true", help="damage the stores at the end, to show that the checks can fail")
    add("--inside", metavar="DIR", help=argparse.SUPPRESS)
    return parser.parse_args()


@contextlib.contextmanager
def keep_dentries():
    """Makes the kernel keep unused dentries. A host that reclaims idle memory would never let the names fill up."""
    setting = pathlib.Path("/proc/sys/vm/vfs_cache_pressure")
    before = setting.read_text()
    with contextlib.ExitStack() as undo:
        with contextlib.suppress(OSError):  # A container may not change it.
            setting.write_text("1")
            undo.callback(setting.write_text, before)
        yield


def main():
    """Runs this program again in namespaces of its own, whose end removes all processes and mounts."""
    options = parse()
    if os.geteuid() != 0 or "EFC_BIN" not in os.environ:
        sys.exit("run this as root, with the path of efc in EFC_BIN")
    import hosts, judge  # They need EFC_BIN, which --help does not.
    if options.inside:
        os.chdir(options.inside)
        os._exit(judge.soak(options))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with keep_dentries(), tempfile.TemporaryDirectory(prefix="efc-soak-") as scratch:
        again = [sys.executable, "-Bu", *sys.argv, "--seed", str(options.seed), "--inside", scratch]
        try:
            sys.exit(subprocess.call([*hosts.ISOLATE, *again], start_new_session=True) != 0)
        except KeyboardInterrupt:
            sys.exit("interrupted")
        finally:
            for log in glob.glob("*/*.log", root_dir=scratch) if options.logs else []:
                os.makedirs(options.logs, exist_ok=True)
                shutil.copy(f"{scratch}/{log}", f"{options.logs}/{log.replace('/', '-')}")


main()
