//! Tests the seventh rule of docs/reference/semantics.md: a checkpoint is whole or absent.

use efc_e2e::{Mount, Source, program, run, run_in, sized, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const MIB: usize = 1 << 20;
const FORMER: usize = 2 * MIB;

fn store(source: &Source) -> &OssServer {
    source.s3.as_ref().expect("a bucket")
}

/// Returns a bucket with the checkpoint `last`.
fn bucket() -> Source {
    let source = Source::new("s3");
    store(&source).put("b", "last", vec![b'o'; FORMER]);
    source
}

fn stored_bytes(source: &Source, key: &str) -> Option<usize> {
    store(source).get("b", key).map(|content| content.len())
}

fn read_bytes(mount: &Mount, name: &str) -> Option<usize> {
    let path = mount.path.join(name);
    within(TIMEOUT, move || fs::read(path).ok().map(|content| content.len()))
}

fn names(mount: &Mount) -> Vec<String> {
    let dir = mount.path.clone();
    let list = move || fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect();
    let names: std::io::Result<Vec<String>> = within(TIMEOUT, list);
    let mut names = names.expect("list");
    names.sort();
    names
}

/// Opens a file anew, and writes 3 MiB.
fn begin_save(mount: &Mount, name: &str) -> File {
    let path = mount.path.join(name);
    let begin = move || File::create(path).and_then(|mut file| file.write_all(&vec![b'n'; 3 * MIB]).map(|()| file));
    within(TIMEOUT, begin).expect("write")
}

fn close(file: File) -> nix::Result<()> {
    within(TIMEOUT, move || nix::unistd::close(file))
}

/// Starts a Python `script` in `dir`, and waits for its first line. It can wait with `input()`.
fn start(python: impl AsRef<std::ffi::OsStr>, dir: &Path, script: &str) -> Child {
    let mut command = Command::new(python);
    command.args(["-uc", script]).current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("python");
    let output = child.stdout.take().expect("a pipe");
    let line = within(TIMEOUT, move || BufReader::new(output).lines().next());
    assert!(line.is_some(), "the script has failed");
    child
}

fn stop(mut child: Child, signal: Signal) {
    kill(Pid::from_raw(child.id() as i32), signal).expect("kill");
    within(TIMEOUT, move || child.wait()).expect("wait");
}

#[test]
fn readers_on_other_mounts_see_the_former_object_or_none_until_the_close() {
    for options in [&["rw"][..], &["rw", "writeback"]] {
        let source = bucket();
        let saver = source.mount(options);
        let readers = [source.mount(&["rw"]), source.mount(&["ro,consistency=strict"])];
        let mut files = ["last", "new"].map(|name| begin_save(&saver, name));
        for _ in 0..2 {
            for reader in &readers {
                assert_eq!(names(reader), ["last"]);
                assert_eq!(["last", "new"].map(|name| read_bytes(reader, name)), [Some(FORMER), None]);
            }
            files = within(TIMEOUT, move || files.map(|mut file| file.write_all(b"n").map(|()| file).expect("write")));
            run(Command::new(program("efc").expect("built")).arg("upgrade").arg(&saver.path));
        }
        for file in files {
            close(file).expect("close");
        }
        for reader in readers {
            assert_eq!(names(&reader), ["last", "new"]);
            assert_eq!(["last", "new"].map(|name| read_bytes(&reader, name)), [Some(3 * MIB + 2); 2]);
            reader.finish(&[]).expect("log");
        }
        saver.unmount().expect("unmount");
    }
}

#[test]
fn a_writer_on_another_mount_publishes_a_draft() {
    let source = bucket();
    let saver = source.mount(&["rw"]);
    let other = source.mount(&["rw"]);
    for name in ["last", "new"] {
        let file = begin_save(&saver, name);
        assert_ne!(read_bytes(&other, name), Some(3 * MIB));
        let path = other.path.join(name);
        within(TIMEOUT, move || File::options().create(true).append(true).open(path)?.write_all(b"+")).expect("append");
        close(file).expect("close");
        assert_eq!(stored_bytes(&source, name), Some(3 * MIB + 1), "{name}");
    }
    [saver, other].into_iter().try_for_each(|mount| mount.finish(&[])).expect("log");
}

#[test]
fn another_mount_overwrites_a_draft_and_cannot_take_its_name_or_its_directory() {
    let source = bucket();
    let saver = source.mount(&["rw"]);
    let other = source.mount(&["rw"]);
    run_in(&saver.path, "mkdir", &["-p", "runs/1"]);
    let files = ["last", "new", "runs/1/new"].map(|name| begin_save(&saver, name));
    assert_eq!(["last", "new", "runs/1/new"].map(|name| read_bytes(&other, name)), [Some(FORMER), None, None]);
    let dir = other.path.clone();
    within(TIMEOUT, move || {
        let mut file = File::create(dir.join("last")).expect("open");
        file.write_all(b"b").and_then(|()| file.sync_all()).expect("write");
        assert_eq!(fs::create_dir(dir.join("new")).expect_err("mkdir").kind(), std::io::ErrorKind::AlreadyExists);
        fs::remove_dir(dir.join("runs/1")).and_then(|()| fs::remove_dir(dir.join("runs"))).expect("rmdir");
    });
    assert_eq!(names(&other), ["last", "new"]);
    files.into_iter().try_for_each(close).expect("close");
    for mount in [saver, other] {
        assert_eq!(names(&mount), ["last", "new", "runs"]);
        let sizes = ["last", "new", "runs/1/new"].map(|name| read_bytes(&mount, name));
        assert_eq!(sizes, [Some(1), Some(3 * MIB), Some(3 * MIB)]);
        mount.unmount().expect("unmount");
    }
}

#[test]
fn a_killed_save_leaves_the_former_object_whatever_came_before() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let scripts = [
        "reader = open('last'); open('last', 'ab').close(); f = open('last', 'wb', 0); f.write(half)",
        "f = open('next', 'wb', 0); f.write(half); os.rename('next', 'last')",
        "f = open('last', 'wb', 0); subprocess.run('cat', input=half, stdout=f)",
    ];
    for script in scripts {
        let whole = format!("import os, subprocess; half = b'n' * (3 << 20); {script}; print(); input()");
        stop(start("python3", &mount.path, &whole), Signal::SIGKILL);
        assert_eq!([read_bytes(&mount, "last"), stored_bytes(&source, "last")], [Some(FORMER); 2], "{script}");
    }
    mount.unmount().expect("unmount");
}

#[test]
fn a_writer_that_is_killed_along_with_the_mount_process_leaves_the_former_object() {
    // `baseline_kernel` takes over as on a kernel that cannot resend requests.
    for options in [&["rw"][..], &["rw", "baseline_kernel"], &["rw", "writeback"]] {
        let source = bucket();
        let mount = source.mount(options);
        for round in 0..3 {
            let script = "f = open('last', 'wb', 0); f.write(b'n' * (3 << 20)); print(); input()";
            let writer = start("python3", &mount.path, script);
            mount.kill_server();
            stop(writer, Signal::SIGKILL);
            let sizes = [read_bytes(&mount, "last"), stored_bytes(&source, "last")];
            assert_eq!(sizes, [Some(FORMER); 2], "{options:?}, round {round}");
        }
        mount.unmount().expect("unmount");
        assert_eq!(stored_bytes(&source, "last"), Some(FORMER), "{options:?}");
    }
}

#[test]
fn an_idle_child_holds_up_neither_a_save_nor_the_next_one() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let script = "import os
def save(name, mibs):
    with open(name, 'wb', 0) as f:
        f.write(b'n' * (mibs << 20))
        if os.fork() == 0: os.read(0, 1); os._exit(0)
save('next', 3); os.rename('next', 'renamed')
save('last', 3); save('last', 4); print(); input()";
    let mut child = start("python3", &mount.path, script);
    assert_eq!(["renamed", "last"].map(|key| stored_bytes(&source, key)), [Some(3 * MIB), Some(4 * MIB)]);
    child.stdin.take().expect("a pipe").write_all(b"\n\n\n\n").expect("go on");
    within(TIMEOUT, move || child.wait()).expect("wait");
    mount.unmount().expect("unmount");
}

#[test]
fn a_group_that_is_killed_leaves_the_former_checkpoint_this_runs_logs_and_no_other_name() {
    // The first process adopts the orphans (PR_SET_CHILD_SUBREAPER), so that it can wait for them.
    let script = "import ctypes, os, time
ctypes.CDLL(None).prctl(36, 1)
if os.fork():
    for _ in range(5): assert os.wait()[1] == 9
    os._exit(0)
os.setpgid(0, 0)
logs = [open('text', 'wb', 0), open('appended', 'ab', 0), open('silent', 'wb', 0)]
logs[0].write(b'run 2\\n'); logs[1].truncate(0); logs[1].write(bytes(2 << 20))
saves = [open(name, 'wb', 0) for name in ['last', 'small', 'new']]
for save, size in zip(saves, [5000, 5, 2 << 20]): save.write(bytes(size))
for _ in range(4):
    if os.fork() == 0: time.sleep(999)
os.killpg(0, 9)";
    for options in ["rw", "rw,writeback", "rw,consistency=ttl=60"] {
        let source = bucket();
        store(&source).put("b", "small", "\0".repeat(10));
        for log in ["text", "appended", "silent"] {
            store(&source).put("b", log, "run 1\n".repeat(MIB / 4));
        }
        let mount = source.mount(&[options]);
        run_in(&mount.path, "python3", &["-c", script]);
        mount.unmount().expect("unmount");
        let expected = [("appended", 2 * MIB), ("last", FORMER), ("silent", 0), ("small", 10), ("text", 6)];
        assert_eq!(store(&source).keys("b"), expected.map(|(key, _)| key.as_bytes()), "{options}");
        for (key, bytes) in expected {
            assert_eq!(stored_bytes(&source, key), Some(bytes), "{options}: {key}");
        }
    }
}

#[test]
fn a_rotated_log_stays_a_log() {
    let source = bucket();
    let [logger, reader] = [source.mount(&["rw"]), source.mount(&["rw"])];
    let script = "import subprocess
f = open('last', 'ab', 0); subprocess.run(['truncate', '-s', '0', 'last']); f.write(bytes(7)); print(); input()";
    let job = start("python3", &logger.path, script);
    assert_eq!(read_bytes(&reader, "last"), Some(7));
    stop(job, Signal::SIGTERM);
    assert_eq!((names(&reader), stored_bytes(&source, "last")), (vec!["last".into()], Some(7)));
    [logger, reader].into_iter().try_for_each(|mount| mount.finish(&[])).expect("log");
}

#[test]
fn a_closed_checkpoint_that_waits_outlasts_a_killed_next_save() {
    // The first job dies inside `open`, and the second after it.
    for (patience, next) in [("signal.alarm(1)", "input()"), ("pass", "os.kill(os.getpid(), 9)")] {
        let source = bucket();
        let mount = source.mount(&["rw", "writeback"]);
        store(&source).fault(Fault::on("put", Action::Latency { ms: 3000 }).keys("first"));
        let script = format!(
            "import os, signal
for name in ['first', 'last']:
    with open(name, 'wb') as f: f.write(bytes(3 << 20))
print(); {patience}; f = open('last', 'wb', 0); f.write(bytes(5)); {next}"
        );
        let mut job = start("python3", &mount.path, &script);
        let _input = job.stdin.take();
        within(TIMEOUT, move || job.wait()).expect("wait");
        // The mount goes on with a request whose caller has died.
        wait_for("the checkpoint", TIMEOUT, || Ok(read_bytes(&mount, "last") == Some(3 * MIB))).expect(patience);
        mount.unmount().expect("unmount");
        assert_eq!(stored_bytes(&source, "last"), Some(3 * MIB), "{patience}");
    }
}

#[test]
fn a_duplicate_is_found_among_hundreds_of_descriptors() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let script = "import os
others = [os.dup(0) for _ in range(900)]
f = open('last', 'wb', 0); f.write(bytes(1 << 20)); os.close(os.dup(f.fileno())); print(); input()";
    let job = start("python3", &mount.path, script);
    assert_eq!(stored_bytes(&source, "last"), Some(FORMER));
    stop(job, Signal::SIGKILL);
    mount.unmount().expect("unmount");
}

#[test]
fn a_killed_writer_leaves_the_former_object_and_a_killed_bystander_does_no_harm() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    for (bytes, signal) in [(0, Signal::SIGKILL), (10, Signal::SIGTERM), (3 * MIB, Signal::SIGKILL)] {
        let script = format!(
            "import threading, time
f = open('last', 'wb', 0); f.write(b'n' * {bytes})
threading.Thread(target=time.sleep, args=[999]).start(); print(); input()"
        );
        stop(start("python3", &mount.path, &script), signal);
        assert_eq!([read_bytes(&mount, "last"), stored_bytes(&source, "last")], [Some(FORMER); 2], "{bytes}");
    }
    assert_eq!(names(&mount), ["last"]);
    let script = "import os, signal
with open('last', 'wb', 0) as f:
    f.write(b'n' * (3 << 20))
    if (child := os.fork()) == 0: signal.pause()
    os.kill(child, signal.SIGKILL); os.wait(); f.write(b'n')";
    run_in(&mount.path, "python3", &["-c", script]);
    assert_eq!(stored_bytes(&source, "last"), Some(3 * MIB + 1));
    mount.unmount().expect("unmount");
}

#[test]
fn only_the_last_close_of_its_writers_publishes_a_file() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let script = "import os
f = os.open('last', os.O_WRONLY | os.O_TRUNC); os.close(os.dup(f)); os.write(f, b'n' * (3 << 20)); os.close(os.dup(f))
closed, tell = os.pipe(); written, tell_parent = os.pipe()
if os.fork() == 0:
    os.write(f, b'n'); os.write(tell_parent, b'.'); os.read(closed, 1); print(); input(); os._exit(0)
os.read(written, 1); os.close(f); os.write(tell, b'.'); os.wait()";
    let mut child = start("python3", &mount.path, script);
    assert_eq!(stored_bytes(&source, "last"), Some(FORMER));
    child.stdin.take().expect("a pipe").write_all(b"\n").expect("go on");
    assert!(within(TIMEOUT, move || child.wait()).expect("wait").success());
    assert_eq!(stored_bytes(&source, "last"), Some(3 * MIB + 1));
    run_in(&mount.path, "sh", &["-c", ": >last"]);
    assert_eq!(stored_bytes(&source, "last"), Some(0));
    mount.finish(&[]).expect("log");
}

#[test]
fn later_writes_do_not_cancel_a_full_quota() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let path = crate::volumes::create_volume(&source, &mount, &["--size", "8MiB"]).join("last");
    within(TIMEOUT, move || fs::write(path, vec![b'o'; FORMER])).expect("write");
    let steps: [fn(&mut File) -> std::io::Result<()>; 3] = [
        |file| file.write_all(&vec![b'n'; 8 * MIB]),
        |file| file.set_len(9 * MIB as u64),
        |file| Ok(nix::fcntl::posix_fallocate(file, 0, 9 * MIB as i64)?),
    ];
    // A later round fails early if an earlier one has kept its share of the quota.
    for (round, step) in steps.into_iter().enumerate() {
        let mut file = begin_save(&mount, "team/last");
        let file = within(TIMEOUT, move || {
            let error = step(&mut file).expect_err(&format!("the quota in round {round}"));
            assert_eq!(error.kind(), std::io::ErrorKind::QuotaExceeded);
            file.write_all(b"end").expect_err("a later write");
            file.sync_all().expect_err("fsync");
            file
        });
        close(file).expect_err("close");
        assert_eq!([read_bytes(&mount, "team/last"), stored_bytes(&source, "team/last")], [Some(FORMER); 2]);
    }
    mount.unmount().expect("unmount");
}

#[test]
fn no_write_waits_for_a_store_that_is_down_while_staging_has_room() {
    let source = bucket();
    let mount = source.mount(&["rw", "writeback"]);
    store(&source).fault(Fault::on("put", Action::Status { status: 503, code: "SlowDown".into() }).lasting(TIMEOUT));
    let path = mount.path.join("new");
    // A single wait would take the minute of `retry_timeout`.
    within(TIMEOUT / 3, move || fs::write(path, vec![b'n'; 24 * MIB])).expect("write");
    store(&source).clear_faults();
    mount.unmount().expect("unmount");
    assert_eq!(stored_bytes(&source, "new"), Some(24 * MIB));
}

#[test]
fn an_open_log_reaches_the_store_and_a_draft_does_not() {
    let source = bucket();
    let mount = source.mount(&["rw"]);
    let draft = begin_save(&mount, "last");
    let path = mount.path.join("log");
    let log = within(TIMEOUT, move || File::create(path).and_then(|mut log| log.write_all(b"step").map(|()| log)));
    wait_for("the log", TIMEOUT, || Ok(stored_bytes(&source, "log") == Some(4))).expect("the log");
    assert_eq!(stored_bytes(&source, "last"), Some(FORMER));
    close(log.expect("write")).and(close(draft)).expect("close");
    mount.finish(&[]).expect("log");
}

#[test]
fn real_frameworks_are_killed_while_they_save() {
    let source = Source::new("s3");
    let saver = source.mount(&["rw"]);
    let loader = source.mount(&["rw"]);
    let mut python = Command::new(efc_e2e::tool("frameworks-python"));
    python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/killed_saves.py")]);
    python.arg(&saver.path).arg(&loader.path);
    let output = within(2 * TIMEOUT, move || run(&mut python));
    println!("{}", String::from_utf8_lossy(&output.stdout));
    [saver, loader].into_iter().try_for_each(Mount::unmount).expect("unmount");
}

#[test]
fn real_frameworks_are_killed_as_a_group() {
    for options in ["rw", "rw,writeback"] {
        let source = Source::new("s3");
        let [saver, loader] = [source.mount(&[options]), source.mount(&["ro"])];
        let mut python = Command::new(efc_e2e::tool("frameworks-python"));
        python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/killed_job.py")]);
        python.arg(&saver.path).arg(&loader.path).arg(sized("50", "5"));
        let output = within(5 * TIMEOUT, move || run(&mut python));
        println!("{options}: {}", String::from_utf8_lossy(&output.stdout));
        [saver, loader].into_iter().try_for_each(Mount::unmount).expect("unmount");
    }
}
