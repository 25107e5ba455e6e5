//! Tests announcements, through the Python package and through the bare `ioctl`.

use crate::jobs::{Distant, MIB, TIMEOUT, write};
use anyhow::{Result, ensure};
use efc_e2e::{Mount, Source, run, wait_for, within};
use efc_testkit::data::make_flat;
use efc_testkit::oss::{Action, Fault};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const BYTES: u64 = 64 << 10;
const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../python");
const PRELUDE: &str = "import efc, errno, fcntl, os, random, sys
os.chdir(sys.argv[1])
def send(fd, text):
    try: return fcntl.ioctl(fd, 0x4000efc0 | len(text) << 16, bytearray(text))
    except OSError as e: return errno.errorcode[e.errno]
def pause(*words): print(*words, flush=True); input()
";

fn python() -> Command {
    let mut python = Command::new("python3");
    python.arg("-B").env("PYTHONPATH", PACKAGE);
    python
}

/// A Python program in a mount, which can pause. Dropping it kills it.
struct Program(Child);

impl Program {
    fn start(mount: &Mount, script: &str, argument: &Path) -> Result<Program> {
        let mut python = python();
        python.args(["-c", &format!("{PRELUDE}{script}")]).arg(&mount.path).arg(argument);
        Ok(Program(python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }

    /// Returns what the program has printed at its next pause.
    fn paused(&mut self) -> Result<String> {
        let mut output = BufReader::new(self.0.stdout.take().expect("a pipe"));
        let (line, output) = within(TIMEOUT, move || ((&mut output).lines().next(), output));
        self.0.stdout = Some(output.into_inner());
        Ok(line.ok_or_else(|| anyhow::anyhow!("the program has failed"))??)
    }

    fn resume(&mut self) -> Result<String> {
        self.0.stdin.as_ref().expect("a pipe").write_all(b"\n")?;
        self.paused()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

fn memory(mount: &Mount) -> Result<u64> {
    mount.stats()?["budget"][0].as_u64().ok_or_else(|| anyhow::anyhow!("no such statistic"))
}

#[test]
fn the_package_passes_its_own_tests_on_a_mount_and_elsewhere() -> Result<()> {
    let source = Source::new("file");
    make_flat(source.dir.path(), 100, 10)?;
    let mount = source.mount(&["ro"]);
    for dir in [&mount.path, source.dir.path()] {
        let mut python = python();
        python.args(["-m", "unittest", "test_efc"]).env("DATA", dir).env("VERSION", env!("CARGO_PKG_VERSION"));
        within(TIMEOUT, move || run(&mut python));
    }
    mount.finish(&[])
}

#[test]
fn real_frameworks_train_on_the_same_samples() -> Result<()> {
    let source = Source::new("file");
    make_flat(source.dir.path(), 400, 10)?;
    let mount = source.mount(&["ro"]);
    let mut python = Command::new(efc_e2e::tool("frameworks-python"));
    python.args(["-B", "-m", "unittest", "test_frameworks"]).env("PYTHONPATH", PACKAGE).env("DATA", &mount.path);
    within(3 * TIMEOUT, move || run(&mut python));
    mount.finish(&[])
}

#[test]
fn the_window_is_bounded_follows_the_reads_and_ends_with_the_process() -> Result<()> {
    let (store, _) = Distant::start("16MiB", |top| make_flat(top, 600, BYTES))?;
    let mount = store.mount("readahead=4MiB")?;
    let script = "names = sorted(os.listdir()); random.shuffle(names)
items = iter(efc.announce(names))
first = next(items); pause()
for name in [first] + [next(items) for _ in range(99)]: open(name, 'rb').read()
if os.fork() == 0: os.chdir('/'); os.close(1); sys.stdin.read(); os._exit(0)
pause()";
    let mut program = Program::start(&mount, script, &store.data())?;
    let await_files = |count: u64| {
        wait_for("the window", TIMEOUT, || Ok(store.s3.stats().get >= count))?;
        ensure!(store.s3.stats().get <= count + 1, "{} files were fetched instead of {count}", store.s3.stats().get);
        Ok(())
    };
    program.paused()?;
    await_files(64)?;
    program.resume()?;
    await_files(163)?;
    ensure!(memory(&mount)? > 3 * MIB && store.prefetched("fetched")? == 0);
    // The child of the program outlives it.
    let _input = program.0.stdin.take();
    drop(program);
    wait_for("the window to be freed", TIMEOUT, || Ok(memory(&mount)? == 0))?;
    mount.finish(&[])
}

#[test]
fn an_epoch_of_five_times_the_cache_is_fetched_once_and_ahead() -> Result<()> {
    const SAMPLES: u64 = 1280;
    let script = "import multiprocessing
def read(path, offset=0, length=1 << 30):
    with open(path, 'rb', 0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        return os.pread(file.fileno(), min(length, 1 << 22), offset)
def check(place): assert read(*place) == read(f'{sys.argv[2]}/{place[0]}', *place[1:]), place
places = [('all', n * 65500, 65500) for n in range(1280)] if os.path.exists('all') else [(name, 0, 1 << 20) for name in os.listdir()]
random.shuffle(places)
with multiprocessing.get_context('fork').Pool(4) as pool:
    announced, pending = efc.announce(places), []
    for place in announced:
        pending.append(pool.apply_async(check, [place]))
        if len(pending) > 8: pending.pop(0).get()
    for result in pending: result.get()
pause()";
    for is_one_file in [false, true] {
        let make = |top: &Path| match is_one_file {
            true => write(&top.join("all"), SAMPLES * BYTES),
            false => make_flat(top, SAMPLES, BYTES).map(drop),
        };
        let (store, ()) = Distant::start("16MiB", make)?;
        let mount = store.mount("ro")?;
        Program::start(&mount, script, &store.data())?.paused()?;
        // The kernel reads whole pages, which adds a sixteenth to these ranges. Without
        // POSIX_FADV_RANDOM, it would also read ahead after a neighbour whose pages it still has.
        let (fetched, stats) = (store.s3.stats().bytes, mount.stats()?);
        let ready = stats["tiers"]["client"]["reads"].as_u64();
        ensure!(fetched < SAMPLES * BYTES * if is_one_file { 110 } else { 101 } / 100, "{is_one_file}: {fetched}");
        ensure!(ready > Some(SAMPLES / 2), "{is_one_file}: {stats}");
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn a_bad_list_gets_an_error_and_a_wrong_one_does_no_harm() -> Result<()> {
    let (store, _) = Distant::start("64MiB", |top| make_flat(top, 3, BYTES))?;
    let mount = store.mount("ro")?;
    let script = r"fd = os.open('.', os.O_RDONLY)
bad = [b'00000.dat\n\n', b'/etc/passwd', b'a/../../b', b'00000.dat\t1', b'00000.dat\t1\t99999999999999999999', b'a\0']
wrong = b'none\n.\n00000.dat/x\n00000.dat\t70000\t5\n00000.dat\t5\t0\n' + b'x' * 3000 + b'\n00001.dat'
pause(*{send(fd, text) for text in bad}, send(os.open('00000.dat', os.O_RDONLY), b'a'), send(fd, wrong))";
    let mut program = Program::start(&mount, script, &store.data())?;
    assert_eq!(program.paused()?, "EINVAL ENOTDIR 0");
    wait_for("the last line", TIMEOUT, || Ok(store.s3.stats().get > 0))?;
    assert_eq!(store.s3.stats().bytes, BYTES);
    drop(program);
    mount.finish(&[])?;

    let (store, ()) = Distant::start("64MiB", |top| {
        Ok(std::fs::create_dir(top).and_then(|()| std::fs::File::create(top.join("f"))?.set_len(1 << 30))?)
    })?;
    let mount = store.mount("readahead=1MiB")?;
    let script = r"fd = os.open('.', os.O_RDONLY)
results = [send(fd, b''.join(b'f\t%d\t9\n' % (n << 12) for n in range(at, at + 900))) for at in range(0, 45000, 900)]
pause(results.count(0), results[-1], len(os.pread(os.open('f', os.O_RDONLY), 9, 1 << 29)))";
    assert_eq!(Program::start(&mount, script, &store.data())?.paused()?, "36 E2BIG 9");
    ensure!(store.s3.stats().bytes < 2 * MIB);
    mount.finish(&[])
}

#[test]
fn an_announcement_has_the_permissions_of_its_caller() -> Result<()> {
    for (kind, option) in [("nfs", "ro"), ("nfs", "rw"), ("file", "ro")] {
        let source = Source::new(kind);
        let (top, set_mode) =
            (source.dir.path(), |path: &Path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)));
        let files = [
            ("outside", 0o644),
            ("pod/private", 0o600),
            ("pod/closed/f", 0o644),
            ("pod/group", 0o640),
            ("pod/d/f", 0o644),
        ];
        for (bit, (path, mode)) in files.into_iter().enumerate() {
            write(&top.join(path), 1000 << bit)?;
            set_mode(&top.join(path), mode)?;
        }
        std::os::unix::fs::chown(top.join("pod/group"), None, Some(77))?;
        for (link, target) in [("out", "../outside"), ("loop", "loop"), ("d/in", "../d/f")] {
            std::os::unix::fs::symlink(target, top.join("pod").join(link))?;
        }
        set_mode(top, 0o755).and(set_mode(&top.join("pod/closed"), 0o700))?;
        let mount = source.mount(&[option]);
        // A file that has just changed on a NAS is not loaded ahead.
        let script = r"import time; time.sleep(2.1)
os.setgroups([77]); os.setgid(1000); os.setuid(1000)
pause(send(os.open('pod', os.O_RDONLY), b'out\nloop\nprivate\nclosed/f\nclosed/./f\ngroup\nd/in\n'))";
        let mut program = Program::start(&mount, script, top)?;
        assert_eq!(program.paused()?, "0");
        let fetched = || Ok(source.cluster.metric("efc_origin_bytes_total", "")? as u64);
        wait_for("the readable files", TIMEOUT, || fetched().map(|bytes| bytes >= 24_000))?;
        assert_eq!(fetched()?, 24_000, "{kind}, {option}");
        drop(program);
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn a_warm_up_takes_the_same_list() -> Result<()> {
    let source = Source::new("file");
    ["large", "small"]
        .iter()
        .zip([9 * MIB, 100])
        .try_for_each(|(name, bytes)| write(&source.dir.path().join(name), bytes))?;
    source.cluster.efc(&["dataset", "create", "d", &source.address().0])?;
    let (mount, list) = (source.mount(&["ro"]), source.cluster.dir().join("list"));
    let warm = |text: String| {
        std::fs::write(&list, text)?;
        source.cluster.efc(&["cache", "evict", "--all"])?;
        source.cluster.efc(&["warmup", "--list-from", &list.to_string_lossy()])
    };
    for top in ["dataset://d", &mount.path.to_string_lossy()] {
        let report = warm(format!("{top}/large\t4194303\t2\n{top}/small\n{top}/large\t5\t1\n{top}/large\t9\t9\n"))?;
        assert_eq!(
            [&report["files"], &report["origin_bytes"], &report["bytes_total"]],
            [2, 3 * MIB / 4 + 100, 3 * MIB / 4 + 100]
        );
        ensure!(warm(format!("{top}/large\t5\n")).is_err_and(|e| format!("{e:#}").contains("line 1")));
    }
    mount.finish(&[])
}

#[test]
fn a_warm_up_of_many_paths_lists_their_directory_once() -> Result<()> {
    let (store, _) = Distant::start("64MiB", |top| make_flat(&top.join("d"), 1500, 10))?;
    let (mount, list) = (store.mount("ro")?, store.cluster.dir().join("list"));
    std::fs::write(
        &list,
        String::from_iter((0..60).map(|n| format!("{}/d/{:05}.dat\n", mount.path.display(), n * 23))),
    )?;
    store.s3.reset_stats();
    store.cluster.efc(&["warmup", "--list-from", &list.to_string_lossy()])?;
    let cost = store.s3.stats();
    ensure!(cost.get == 60 && cost.list + cost.head <= 4, "{cost:?}");
    mount.finish(&[])
}

/// The store never sends the announced files, so their loads stay in flight.
#[test]
fn abandoned_announcements_leave_memory_for_other_reads() -> Result<()> {
    let (store, ()) = Distant::start("64MiB", |top| {
        (0..9).try_for_each(|n| write(&top.join(n.to_string()), 10))?;
        (1..9).try_for_each(|n| {
            Ok(std::fs::File::options().write(true).open(top.join(n.to_string()))?.set_len(1 << 30)?)
        })
    })?;
    // The server hangs when it opens a FIFO.
    for path in (1..9).map(|n| store.data().join(n.to_string())) {
        std::fs::remove_file(&path)?;
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU)?;
    }
    let mount = store.mount("memory=256MiB")?;
    let script = r"open('0', 'rb').read()
os.posix_fadvise(os.open('0', os.O_RDONLY), 0, 0, os.POSIX_FADV_DONTNEED)
for n in range(1, 9):
    fd = os.open('.', os.O_RDONLY)
    send(fd, b'%d' % n), send(fd, b'none'), os.close(fd)
pause(len(open('0', 'rb').read()))";
    assert_eq!(Program::start(&mount, script, &store.data())?.paused()?, "10");
    let used = memory(&mount)?;
    ensure!((32 * MIB..80 * MIB).contains(&used), "the loads hold {used} bytes");
    mount.finish(&[])
}

#[test]
fn a_user_cannot_use_up_the_announcements_of_another() -> Result<()> {
    let (store, _) = Distant::start("64MiB", |top| make_flat(top, 100, BYTES))?;
    let mount = store.mount("ro")?;
    let script = r"os.setuid(1000)
results = [send(fd := os.open('.', os.O_RDONLY), b'x\ny\n' * 4000) for _ in range(300)]
pause(results[0], results[-1])";
    let mut greedy = Program::start(&mount, script, &store.data())?;
    assert_eq!(greedy.paused()?, "0 E2BIG");
    let mut other =
        Program::start(&mount, "items = iter(efc.announce(os.listdir())); pause(next(items))", &store.data())?;
    other.paused()?;
    wait_for("the window", TIMEOUT, || Ok(store.s3.stats().get == 100))?;
    drop((greedy, other));
    mount.finish(&[])
}

/// Without a window, the read itself starts the load. That goes straight to the store.
#[test]
fn a_read_outlasts_the_failure_of_its_announced_load() -> Result<()> {
    let server = efc_e2e::s3_with_bucket();
    server.put("b", "f", vec![7; 40 << 20]);
    let endpoint = format!("endpoint={}", server.endpoint());
    let mount = Mount::start("s3://b", &[&endpoint, "cache_memory=32MiB", "readahead=0"], &server.target().env())?;
    let action = Action::Status { status: 403, code: "AccessDenied".into() };
    server.fault(Fault { op: "get".into(), key_prefix: "f".into(), skip: 0, count: Some(1), for_ms: None, action });
    let script = r"fd = os.open('.', os.O_RDONLY)
send(fd, b'f\t1048576\t4096'), send(fd, b'none')
pause(*os.pread(os.open('f', os.O_RDONLY | os.O_DIRECT), 2, 1 << 20))";
    assert_eq!(Program::start(&mount, script, Path::new(""))?.paused()?, "7 7");
    assert_eq!(server.stats().of("get"), 2);
    mount.finish(&[])
}
