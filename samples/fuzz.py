"""Runs EFC's fuzz targets under libFuzzer, one after the other.

A target is a test whose name starts with `fuzz_`. Its corpus stays in the cache for the next run.
An input that makes a parser panic, hang or exhaust memory is saved, and the exit status is then 1.
"""

import argparse
import json
import os
import pathlib
import re
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent


def targets():
    """Builds the unit tests for libFuzzer, and yields each target's program, test and short name."""
    build = "cargo test --locked --workspace --lib --bin efc --no-run --message-format json-render-diagnostics"
    env = dict(os.environ, RUSTC_WORKSPACE_WRAPPER=str(HERE / "rustc.sh"), CARGO_INCREMENTAL="0")
    for line in subprocess.run(build.split(), env=env, stdout=subprocess.PIPE, check=True).stdout.splitlines():
        artifact = json.loads(line)
        if artifact.get("executable") and artifact["profile"]["test"]:
            listed = subprocess.check_output([artifact["executable"], "--list"], text=True)
            for test, name in re.findall(r"^(\S*\bfuzz_(\w+)): test$", listed, re.M):
                yield artifact["executable"], test, name


def fuzz(program, test, name, arguments):
    """Runs one target, prints its row, and returns whether it found nothing."""
    corpus = arguments.corpus / name
    corpus.mkdir(parents=True, exist_ok=True)
    options = [corpus, f"-max_total_time={arguments.seconds}", "-timeout=10", f"-artifact_prefix={corpus}-"]
    env = dict(os.environ, EFC_FUZZ="\n".join(map(str, options)))
    # With one thread, the test runs on the main thread, which gets libFuzzer's alarm.
    command = [program, "--exact", test, "--nocapture", "--test-threads=1"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, errors="replace")
    end = re.search(r"^#(\d+)\s+DONE\s+cov: (\d+)", done.stderr, re.M)
    if done.returncode or not end:
        print(f"{name:24}FAILED", *done.stderr.splitlines()[-25:], sep="\n  ", flush=True)
        return False
    print(f"{name:24}{int(end[1]):>12,} inputs {int(end[2]):>7,} edges", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(prog="./run fuzz", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="TARGET", help="the targets to run (default: all)")
    parser.add_argument("--seconds", type=int, default=300, help="the time for each target (default: 300)")
    parser.add_argument("--corpus", type=pathlib.Path, required=True, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    known = {target[2]: target for target in targets()}
    if not known or set(arguments.names) - set(known):
        parser.error(f"the targets are {' '.join(known)}")
    sys.exit(not all([fuzz(*known[name], arguments) for name in arguments.names or known]))


main()
