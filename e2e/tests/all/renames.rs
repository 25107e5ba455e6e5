//! Tests that cached data, open files and locks stay right when a rename changes their keys.

use efc_e2e::{Cluster, Mount, Source, WorkerSpec, kill, wait_for, within};
use efc_testkit::http::Connection;
use efc_testkit::oss::{BucketQuirk, OssServer};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const KINDS: [&str; 3] = ["s3", "file", "nfs"];

fn save(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
    fs::write(path, content).expect("write");
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read")
}

/// Reads the start of an open file, and does not ask for its size first.
fn start_of(file: &File) -> String {
    let mut bytes = [0; 3];
    file.read_exact_at(&mut bytes, 0).expect("read");
    String::from_utf8_lossy(&bytes).into()
}

fn finish<const N: usize>(mounts: [Mount; N]) {
    for mount in mounts {
        mount.finish(&[]).expect("log");
    }
}

#[test]
fn the_renamer_of_a_directory_sees_what_others_then_change_in_it() {
    for kind in KINDS {
        println!("{kind}");
        let source = Source::new(kind);
        let mounts = ["rw", "rw", "consistency=strict"].map(|option| source.mount(&[option]));
        let [renamer, writer, onlooker] = mounts.each_ref().map(|mount| mount.path.clone());
        within(TIMEOUT, move || {
            let names = ["state", "below/state", "below/open"];
            for name in names {
                save(&renamer.join("run.tmp").join(name), "old");
                assert_eq!(read(&onlooker.join("run.tmp").join(name)), "old");
            }
            let open = File::open(renamer.join("run.tmp/below/open")).expect("open");
            assert_eq!(start_of(&open), "old");
            assert!(!renamer.join("run.tmp/below/added").exists());
            fs::rename(renamer.join("run.tmp"), renamer.join("run")).expect("rename");
            for name in names.into_iter().chain(["below/added"]) {
                save(&writer.join("run").join(name), "newer");
            }
            assert_eq!(start_of(&open), "new");
            assert_eq!(open.metadata().expect("fstat").len(), 5);
            for name in names.into_iter().chain(["below/added"]) {
                assert_eq!(read(&renamer.join("run").join(name)), "newer", "{name}");
                assert_eq!(read(&onlooker.join("run").join(name)), "newer", "{name}");
            }
        });
        finish(mounts);
    }
}

#[test]
fn the_exchanger_of_two_directories_sees_what_others_then_change_in_them() {
    let source = Source::new("file");
    let mounts = ["rw", "rw"].map(|option| source.mount(&[option]));
    let [here, there] = mounts.each_ref().map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        // Each name is only in one of the directories, so this mount has no lease on the other.
        let open = ["a/x/state", "b/y/state"].map(|name| {
            save(&here.join(name), "old");
            File::open(here.join(name)).expect("open")
        });
        assert_eq!(open.each_ref().map(start_of), ["old", "old"]);
        renameat2(AT_FDCWD, &here.join("a"), AT_FDCWD, &here.join("b"), RenameFlags::RENAME_EXCHANGE).expect("swap");
        for name in ["b/x/state", "a/y/state"] {
            save(&there.join(name), "newer");
        }
        assert_eq!(open.each_ref().map(start_of), ["new", "new"]);
    });
    finish(mounts);
}

fn locked(path: &Path) -> File {
    let file = File::open(path).expect("open");
    file.try_lock().expect("lock");
    file
}

fn is_free(path: &Path) -> bool {
    File::open(path).expect("open").try_lock().is_ok()
}

#[test]
fn a_lock_stays_with_its_object_on_a_store_that_renames_by_itself() {
    let store = OssServer::start().expect("server");
    store.create_bucket("b");
    store.set("b", BucketQuirk::Hierarchical);
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let target = store.target();
    let keys = [("OSS_ACCESS_KEY_ID", &*target.key_id), ("OSS_ACCESS_KEY_SECRET", &*target.secret)];
    let options = format!("rw,region=cn-hangzhou,endpoint={},{}", store.endpoint(), cluster.option());
    let mount = |consistency| Mount::start("oss://b", &[&options, consistency], &keys).expect("mount");
    let mounts = ["consistency=strict", "consistency=strict", "consistency=ttl=60"].map(mount);
    let [holder, other, lax] = mounts.each_ref().map(|mount| mount.path.clone());
    let _store = within(TIMEOUT, move || {
        save(&holder.join("lax/todo"), "job");
        // The first change of a mount probes the store, with copies.
        for top in [&holder, &other, &lax] {
            save(&top.join("first"), "");
        }
        // Returns how many objects the store has copied.
        let rename = |renamer: &Path, from: &str, to: &str| {
            store.reset_stats();
            fs::rename(renamer.join(from), renamer.join(to)).expect("rename");
            store.stats().of("copy")
        };
        for (dir, renamer) in [("own", &holder), ("other", &other)] {
            let at = |name: &str| format!("{dir}/{name}");
            save(&holder.join(at("jobs/todo")), "job");
            save(&holder.join(at("idle/todo")), "job");
            let held = locked(&holder.join(at("jobs/todo")));
            assert_eq!(rename(renamer, &at("jobs/todo"), &at("jobs/running")), 1);
            assert!(!is_free(&other.join(at("jobs/running"))));
            assert_eq!(rename(renamer, &at("jobs"), &at("taken")), 1);
            assert!(!is_free(&other.join(at("taken/running"))));
            assert_eq!(rename(renamer, &at("idle/todo"), &at("idle/done")), 0);
            assert_eq!(rename(renamer, &at("idle"), &at("old")), 0);

            // Without a lock the store renames, and the next lock must use the new key.
            held.unlock().expect("unlock");
            assert_eq!(rename(renamer, &at("taken/running"), &at("taken/again")), 0);
            held.try_lock().expect("lock");
            assert!(!is_free(&other.join(at("taken/again"))));
        }
        let _held = locked(&holder.join("lax/todo"));
        assert_eq!(rename(&lax, "lax/todo", "running"), 1);
        store
    });
    finish(mounts);
}

#[test]
fn a_locked_object_with_full_metadata_cannot_be_renamed() {
    let source = Source::new("s3");
    let target = source.target().expect("a store");
    let mut connection = Connection::open(target.authority()).expect("connect");
    let full = [("x-amz-meta-note", &*"x".repeat(2030))];
    target.request_on(&mut connection, "PUT", "/b/jobs/todo", &full, b"job").and_then(|r| r.ok()).expect("upload");
    let mounts = ["rw", "rw"].map(|option| source.mount(&[option]));
    let [holder, other] = mounts.each_ref().map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        let rename = |(from, to)| fs::rename(other.join(from), other.join(to)).map_err(|e| e.kind());
        let moves = [("jobs/todo", "jobs/running"), ("jobs", "taken")];
        let held = locked(&holder.join("jobs/todo"));
        assert_eq!(moves.map(rename), [Err(ErrorKind::ResourceBusy); 2]);
        assert!(!is_free(&other.join("jobs/todo")) && !other.join("taken").exists());
        held.unlock().expect("unlock");
        assert_eq!(moves.map(rename), [Ok(()); 2]);
    });
    for mount in mounts {
        mount.finish(&["no room in its metadata"]).expect("log");
    }
}

/// Runs `work` while `mount` hears nothing. Its process gets `signal`, and is resumed or replaced
/// afterwards. If the work needs a lease of that mount, the mount loses its session.
fn while_deaf(mount: &Mount, signal: Signal, work: impl FnOnce() + Send + 'static) {
    let server = mount.pid();
    kill(mount.supervisor(), Signal::SIGSTOP).expect("stop");
    kill(server, signal).expect("signal");
    within(TIMEOUT, work);
    if signal == Signal::SIGSTOP {
        kill(server, Signal::SIGCONT).expect("resume");
    }
    kill(mount.supervisor(), Signal::SIGCONT).expect("resume");
}

fn open_log(path: &Path) -> File {
    File::options().read(true).append(true).open(path).expect("open")
}

/// Returns a path that is too deep for a mount to find a file there.
fn out_of_reach() -> String {
    "d/".repeat(70) + "log"
}

/// Has another mount rename open files and their directories while their own mount is deaf.
fn miss_renames(kind: &str, signal: Signal) {
    let source = Source::new(kind);
    let [deaf, renamer] = ["rw", "rw"].map(|option| source.mount(&[option]));
    let here = deaf.path.clone();
    let there = renamer.path.clone();
    let places = [
        ("run.tmp/below/log", "run/below/log"),
        ("run.tmp/below/other", "run/below/other"),
        ("logs/log", "logs/log.1"),
        ("logs/moved", "archive/old/kept"),
    ];
    let top = there.clone();
    let (logs, readers) = within(TIMEOUT, move || {
        for (old, _) in places {
            save(&top.join(old).with_extension("new"), "old");
            fs::rename(top.join(old).with_extension("new"), top.join(old)).expect("rename");
        }
        fs::create_dir_all(top.join("archive/old")).expect("mkdir");
        let readers = places.map(|(old, _)| File::open(here.join(old)).expect("open"));
        assert_eq!(readers.each_ref().map(start_of), ["old"; 4]);
        (places.map(|(old, _)| open_log(&here.join(old))), readers)
    });
    let top = there.clone();
    while_deaf(&deaf, signal, move || {
        for (from, to) in [("run.tmp", "run"), places[2], places[3]] {
            fs::rename(top.join(from), top.join(to)).expect("rename");
        }
        save(&top.join("logs/log"), "next");
    });
    let log = || deaf.log().expect("log");
    let is_back = || Ok(log().contains("the kernel resent") || log().contains("session with the masters was lost"));
    wait_for("the mount to serve again", TIMEOUT, is_back).expect("resume");
    let case = format!("{kind}, {signal}");
    within(TIMEOUT, move || {
        for (((_, new), mut ours), reader) in places.into_iter().zip(logs).zip(readers) {
            let mut theirs = open_log(&there.join(new));
            let mut lines = String::from("old");
            for _ in 0..2 {
                ours.write_all(b"ours").unwrap_or_else(|e| panic!("{case}, {new}: {e}"));
                lines += "ours";
                assert_eq!(read(&there.join(new)), lines, "{case}, {new}");
                theirs.write_all(b"theirs").expect("append");
                lines += "theirs";
            }
            assert_eq!(start_of(&reader), "old");
            let writer = File::options().write(true).open(there.join(new)).expect("open");
            writer.write_all_at(b"new", 0).expect("write");
            assert_eq!(start_of(&reader), "new", "{case}, {new}");
        }
        assert_eq!(read(&there.join("logs/log")), "next");
    });
    deaf.unmount().expect("unmount");
    renamer.finish(&[]).expect("log");
}

#[test]
fn open_files_follow_the_renames_during_a_takeover() {
    for kind in KINDS {
        miss_renames(kind, Signal::SIGKILL);
    }
}

#[test]
fn open_files_follow_the_renames_while_their_mount_has_no_session() {
    for kind in KINDS {
        miss_renames(kind, Signal::SIGSTOP);
    }
}

#[test]
fn an_open_object_does_not_follow_to_a_copy_that_has_its_id() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    let path = mount.path.join("run/log");
    let mut log = within(TIMEOUT, move || {
        save(&path, "old");
        open_log(&path)
    });
    let target = source.target().expect("a store");
    while_deaf(&mount, Signal::SIGKILL, move || {
        let mut connection = Connection::open(target.authority()).expect("connect");
        let copy = [("x-amz-copy-source", "/b/run/log")];
        target.request_on(&mut connection, "PUT", "/b/backup/log", &copy, b"").and_then(|r| r.ok()).expect("copy");
        target.delete("b", b"run/log").expect("delete");
    });
    let written = within(TIMEOUT, move || log.write_all(b"new").map_err(|e| e.kind()));
    assert_eq!(written, Err(ErrorKind::StaleNetworkFileHandle));
    mount.unmount().expect("unmount");
}

#[test]
fn a_file_on_a_nas_is_not_changed_without_a_lease_after_a_missed_rename() {
    let source = Source::new("nfs");
    let [deaf, renamer] = ["rw", "rw"].map(|option| source.mount(&[option]));
    let here = deaf.path.clone();
    let missed_at = renamer.path.join(out_of_reach());
    let heard_at = missed_at.with_file_name("heard");
    let there = renamer.path.clone();
    let to = heard_at.clone();
    let [mut missed, mut heard] = within(TIMEOUT, move || {
        fs::create_dir_all(to.parent().expect("a parent")).expect("mkdir");
        let logs = ["missed", "heard"].map(|name| {
            save(&there.join(name), "old");
            open_log(&here.join(name))
        });
        fs::rename(there.join("heard"), to).expect("rename");
        logs
    });
    let from = renamer.path.join("missed");
    let to = missed_at.clone();
    while_deaf(&deaf, Signal::SIGKILL, move || fs::rename(from, to).expect("rename"));
    let again = deaf.path.join(out_of_reach());
    within(TIMEOUT, move || {
        assert_eq!([read(&missed_at), read(&heard_at)], ["old"; 2]);
        assert_eq!(missed.write_all(b"new").map_err(|e| e.kind()), Err(ErrorKind::StaleNetworkFileHandle));
        assert_eq!(start_of(&missed), "old");
        heard.write_all(b"new").expect("the successor knows the place from the hint");
        fs::metadata(again).expect("look up");
        missed.write_all(b"new").expect("the lookup has found the file");
        assert_eq!([read(&missed_at), read(&heard_at)], ["oldnew"; 2]);
    });
    deaf.unmount().expect("unmount");
    renamer.finish(&[]).expect("log");
}

#[test]
fn a_file_that_another_program_has_moved_out_of_reach_can_be_used_as_on_nfs() {
    let source = Source::new("file");
    let moved = source.dir.path().join(out_of_reach());
    save(&moved, "");
    save(&source.dir.path().join("log"), "old");
    let [mount, other] = ["rw", "rw"].map(|option| source.mount(&[option]));
    let path = mount.path.join("log");
    let reader = within(TIMEOUT, move || File::open(path).expect("open"));
    fs::rename(source.dir.path().join("log"), &moved).expect("rename");
    let recalling = other.path.join("log");
    within(TIMEOUT, move || {
        save(&recalling, "next");
        assert_eq!(start_of(&reader), "old");
        File::options().write(true).open(moved).and_then(|file| file.write_all_at(b"new", 0)).expect("write");
        wait_for("the new bytes", TIMEOUT / 4, || Ok(start_of(&reader) == "new")).expect("the pages are dropped");
    });
    finish([mount, other]);
}

/// The lookups are waiting when the successor starts, and it has many inodes to invalidate.
#[test]
fn a_lookup_during_a_takeover_finds_the_unflushed_file_of_another_mount() {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("a store");
    for n in 0..2000 {
        store.put("b", format!("many/{n}"), "");
    }
    let [mount, writer] = ["rw", "rw"].map(|option| source.mount(&[option]));
    let here = mount.path.clone();
    let there = writer.path.clone();
    let unflushed = within(TIMEOUT, move || {
        for entry in fs::read_dir(here.join("many")).expect("list") {
            entry.and_then(|entry| entry.metadata()).expect("stat");
        }
        let mut file = File::create(there.join("new")).expect("create");
        file.write_all(b"unflushed").expect("write");
        file
    });
    let path = mount.path.join("new");
    let (sender, size) = std::sync::mpsc::channel();
    let server = format!("/proc/{}/stat", mount.pid());
    while_deaf(&mount, Signal::SIGKILL, move || {
        wait_for("the end of the process", TIMEOUT, || Ok(read(server.as_ref()).contains(") Z "))).expect("kill");
        std::thread::spawn(move || sender.send(fs::metadata(path).map(|found| found.len()).map_err(|e| e.kind())));
    });
    assert_eq!(size.recv_timeout(TIMEOUT), Ok(Ok(9)));
    drop(unflushed);
    mount.finish(&["the mount process is gone"]).expect("log");
    writer.finish(&[]).expect("log");
}
