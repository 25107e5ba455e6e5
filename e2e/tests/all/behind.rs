//! Tests the changes that an NFS mount acknowledges before the server has them.

use efc_e2e::{Caller, Mount, Source, program, run, run_in, wait_for, within};
use efc_testkit::Ganesha;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// After this, the mount knows the names in `d`, and expects more.
const PRIME: &str = "mkdir d; for i in 1 2 3; do echo old >d/old$i; done; sync d";

fn sh(dir: &Path, script: &str) -> String {
    let (dir, script) = (dir.to_owned(), script.to_owned());
    within(TIMEOUT, move || String::from_utf8_lossy(&run_in(&dir, "sh", &["-ec", &script]).stdout).into())
}

/// Leaves out the kind `other`, which includes opens. Those never reach an NFS server.
pub(crate) fn requests(mount: &Mount) -> u64 {
    let stats = mount.stats().expect("stats");
    let counts = stats["origin_requests"].as_object().expect("counts");
    counts.iter().filter(|(kind, _)| *kind != "other").filter_map(|(_, n)| n.as_u64()).sum()
}

fn server(source: &mut Source) -> &mut Ganesha {
    source.nfs.as_mut().expect("a server")
}

/// Describes the names, modes, sizes and contents below a directory.
fn describe(dir: &Path) -> String {
    sh(dir, "find d -type f -printf '%p %m %s\\n' | sort; find d -type f | sort | xargs cat | cksum")
}

#[test]
fn writes_and_attributes_of_an_open_file_are_sent_together() {
    for kind in ["nfs", "nfs4"] {
        let source = Source::new(kind);
        let (m, tar) = (source.mount(&["rw"]), source.dir.path().join("tree.tar"));
        sh(
            source.dir.path(),
            "mkdir -p from/d; for i in $(seq 100); do seq $i >from/d/f$i; done; tar cf tree.tar -C from d",
        );
        let before = requests(&m);
        sh(&m.path, "dd if=/dev/zero of=log bs=100 count=2000 oflag=append conv=notrunc status=none");
        let appends = requests(&m) - before;
        sh(&m.path, &format!("tar xf {}", tar.display()));
        let untar = requests(&m) - before - appends;
        assert!(appends <= 20 && untar <= 330, "{kind}: {appends} requests for 2,000 appends, {untar} for 100 files");
        assert_eq!(describe(source.dir.path()), describe(&source.dir.path().join("from")));
        assert_eq!(fs::metadata(source.dir.path().join("log")).expect("stat").len(), 200_000);
        m.finish(&[]).expect("unmount");
    }
}

#[test]
fn a_file_that_stays_open_reaches_the_server_soon_or_at_once_if_asked() {
    use std::os::unix::fs::OpenOptionsExt;
    let source = Source::new("nfs");
    for (option, flags) in [("async", 0), ("async", libc::O_DSYNC), ("sync", 0)] {
        let m = source.mount(&["rw", option]);
        let (here, there) = (m.path.join("f"), source.dir.path().join("f"));
        within(TIMEOUT, move || {
            let mut file =
                File::options().write(true).create(true).truncate(true).custom_flags(flags).open(here).expect("open");
            file.write_all(b"line").expect("write");
            let has_arrived = || Ok(fs::read(&there)? == b"line");
            assert!((option, flags) == ("async", 0) || has_arrived().expect("read"), "{option} {flags}");
            wait_for("the data", TIMEOUT, has_arrived).expect("sent");
        });
        m.finish(&[]).expect("unmount");
    }
}

const CHANGES: &str = "cd d; for i in $(seq 50); do seq $i >f$i; done; head -c 3000000 /dev/zero >large; \
    chmod 600 f1; echo new >tmp; mv tmp old1; rm old2 f2; perl -e 'rename f3, moved'; echo again >f2; \
    : >done; test \"$(cat old1 moved)\" = \"$(echo new; seq 3)\"";

/// Returns what [`CHANGES`] leave behind on a local file system.
fn expected() -> String {
    let dir = efc_testkit::scratch("expected").expect("scratch");
    sh(dir.path(), &format!("{PRIME}; {CHANGES}"));
    describe(dir.path())
}

/// The server is frozen, so any call that waited for it would hang.
#[test]
fn writeback_needs_no_round_trip_and_survives_the_death_of_both_sides() {
    for kind in ["nfs", "nfs4"] {
        let mut source = Source::new(kind);
        let (m, other) = (source.mount(&["rw", "writeback"]), source.mount(&["rw"]));
        sh(&m.path, PRIME);
        server(&mut source).freeze().expect("freeze");
        sh(&m.path, CHANGES);
        let number = |m: &Mount| sh(&m.path, "stat -c %i d/moved");
        let (before, there) = (number(&m), source.dir.path().to_owned());
        assert!(!there.join("d/f1").exists());
        let why = source.cluster.efc(&["why", &m.path.to_string_lossy()]).expect("efc why");
        let backlog = &why["mounts"][0]["backlog"];
        assert!(backlog["bytes"].as_u64() > Some(3_000_000) && backlog["due_age_us"].as_u64() > Some(0), "{backlog}");
        server(&mut source).kill();
        m.kill_server();
        server(&mut source).restart().expect("restart");
        m.wait_until_stable().expect("a successor");
        sh(&m.path, "sync d");
        assert_eq!([describe(&there), describe(&other.path), describe(&m.path)], [(); 3].map(|()| expected()));
        assert_eq!(number(&m), before, "a file keeps its inode number");
        let logged = ["the mount process is gone", "origin", "inherited change", "starting a successor"];
        [m, other].into_iter().for_each(|m| m.finish(&logged).expect("unmount"));
    }
}

#[test]
fn a_deferred_rename_moves_the_ctime_and_its_arrival_does_not() {
    let mut source = Source::new("nfs");
    let m = source.mount(&["rw", "writeback"]);
    let ctime = |name: &str| sh(&m.path, &format!("stat -c %.9Z d/{name}"));
    sh(&m.path, PRIME);
    server(&mut source).freeze().expect("freeze");
    sh(&m.path, "echo 1 >d/a; echo 1 >d/b");
    let written = ctime("a");
    sh(&m.path, "cd d; perl -e 'rename(a, unseen) and rename(b, seen) or die'");
    let renamed = ctime("seen");
    server(&mut source).thaw().expect("thaw");
    sh(&m.path, "sync d");
    assert!(ctime("unseen") > written, "the file still has the ctime of its last write");
    assert_eq!(ctime("seen"), renamed);
    m.finish(&[]).expect("unmount");
}

#[test]
fn another_strict_mount_sees_deferred_changes() {
    let source = Source::new("nfs");
    let (m, other) = (source.mount(&["rw", "writeback", "fault=latency=100ms"]), source.mount(&["rw"]));
    sh(&m.path, &format!("{PRIME}; {CHANGES}"));
    assert_eq!(describe(&other.path), expected());
    // A file that is sent while it is still empty needs its times twice, and waits for all others.
    let changes = m.stats().expect("stats")["origin_requests"]["setattr"].as_u64().expect("a count");
    assert!(changes < 90, "{changes} changes of attributes for 56 files");
    sh(&m.path, "rm -r d");
    assert_eq!(sh(&other.path, "ls"), "");
    [m, other].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
}

#[test]
fn a_writer_waits_while_too_much_is_unsent() {
    let mut source = Source::new("nfs");
    let m = source.mount(&["rw", "memory=32MiB"]);
    let path = m.path.join("f");
    let mut file = within(TIMEOUT, || File::create(path)).expect("create");
    server(&mut source).freeze().expect("freeze");
    let (written, progress) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        for _ in 0..64 {
            file.write_all(&[7; 1 << 20]).map(|()| written.send(()).expect("send")).expect("write");
        }
        file.sync_all()
    });
    let taken = std::iter::from_fn(|| progress.recv_timeout(Duration::from_secs(2)).ok()).count();
    assert!(taken <= 5, "{taken} MiB were taken, but the limit is an eighth of `memory`");
    server(&mut source).thaw().expect("thaw");
    within(TIMEOUT, move || writer.join().map(|synced| (synced, progress))).expect("the writer").0.expect("fsync");
    assert!(fs::read(source.dir.path().join("f")).expect("read") == vec![7; 64 << 20]);
    m.finish(&[]).expect("unmount");
}

#[test]
fn a_name_that_another_client_has_taken_is_reported_and_both_files_stay() {
    let source = Source::new("nfs");
    let (m, other) = (source.mount(&["rw", "writeback"]), source.mount(&["rw", "consistency=ttl=0"]));
    sh(&m.path, PRIME);
    let (here, there, stored) = (m.path.join("d"), other.path.join("d"), source.dir.path().to_owned());
    within(TIMEOUT, move || {
        assert!(!here.join("f").exists());
        fs::write(there.join("f"), "theirs").expect("write");
        fs::write(here.join("f"), "ours").expect("the mount takes the name for free");
        fs::write(here.join("done"), "").expect("a marker");
        sh(&stored, "until test -s d/f.efc-conflict-*; do sleep 0.05; done");
        // The log takes no file with this mode by itself.
        let create = |name| File::options().write(true).create_new(true).mode(0o4644).open(here.join(name));
        create("late").expect("a marker after the conflict");
        // A truncation sends the file while it is still open.
        drop(File::create(here.join("cut")).expect("create").set_len(0));
        assert_eq!(create("f").expect_err("theirs").raw_os_error(), Some(libc::EEXIST));
        let refusal = File::open(&here).and_then(|dir| dir.sync_all()).expect_err("a conflict");
        assert_eq!(refusal.raw_os_error(), Some(libc::ESTALE));
    });
    assert_eq!(sh(&m.path, "! mv d/f d/published && cat d/f d/f.efc-conflict-*"), "theirsours");
    sh(source.dir.path(), "for f in done late cut; do test ! -e d/$f; test -e d/$f.efc-unordered-*; done");
    sh(&m.path, "echo ours >d/t; ! test -e d/u");
    sh(&other.path, "printf theirs >d/u");
    assert_eq!(sh(&m.path, "mv -n d/t d/u || true; ! touch d/$(printf %0256d 0) && sync d && cat d/u"), "theirs");
    m.finish(&["stored under another name", "operation failed"]).expect("unmount");
    other.finish(&[]).expect("unmount");
}

#[test]
fn no_rename_or_link_marks_a_file_complete_that_has_lost_its_name() {
    let source = Source::new("nfs");
    let (m, other) = (source.mount(&["rw", "writeback"]), source.mount(&["rw", "consistency=ttl=0"]));
    sh(&m.path, PRIME);
    sh(&m.path, "echo 1 >d/a; echo 1 >d/b; sync d; ! test -e d/f; ! test -e d/early");
    sh(&other.path, "printf theirs >d/f");
    let here = m.path.join("d");
    within(TIMEOUT, move || {
        fs::write(here.join("f"), "ours").expect("the mount takes the name for free");
        // This is deferred unless the conflict is known already.
        drop(fs::rename(here.join("a"), here.join("early")));
    });
    sh(&m.path, "if mv d/b d/renamed || ln d/b d/linked || ln -s f d/latest || sync d; then exit 1; fi");
    sh(source.dir.path(), "cd d; test -e a -a -e b -a ! -e early -a ! -e renamed -a ! -e linked -a ! -e latest");
    sh(&m.path, "mv d/b d/renamed; sync d");
    m.finish(&["stored under another name", "operation failed", "giving up a change"]).expect("unmount");
    other.finish(&[]).expect("unmount");
}

/// An export of 8 MiB, of which `filler` takes six.
struct SmallExport(Source, PathBuf);

impl SmallExport {
    fn new() -> SmallExport {
        let mut source = Source::new("file");
        let dir = source.dir.path().to_owned();
        mount("tmpfs", &dir, "tmpfs", MountFlags::empty(), c"size=8M,mode=755").expect("mount");
        fs::write(dir.join("filler"), vec![0; 6 << 20]).expect("write");
        source.nfs = Some(Ganesha::start(&dir).expect("ganesha"));
        SmallExport(source, dir)
    }
}

impl Drop for SmallExport {
    fn drop(&mut self) {
        let _ = unmount(&self.1, UnmountFlags::DETACH);
    }
}

const FULL: [&str; 3] = ["the server refuses a change", "operation failed", "giving up"];

#[test]
fn a_full_server_fails_fsync_and_close_and_the_data_is_kept() {
    let (export, staging) = (SmallExport::new(), efc_testkit::scratch("staging").expect("scratch"));
    let m = export.0.mount(&["rw", &format!("staging={}", staging.path().display())]);
    let (here, there) = (m.path.clone(), export.1.clone());
    within(TIMEOUT, move || {
        let mut file = File::create(here.join("retried")).expect("create");
        file.write_all(&vec![1; 3 << 20]).expect("write");
        for _ in 0..2 {
            assert_eq!(file.sync_all().map_err(|e| e.kind()), Err(ErrorKind::StorageFull));
        }
        assert_eq!(file.write_all(b"more").map_err(|e| e.kind()), Err(ErrorKind::StorageFull));
        File::options().write(true).open(here.join("filler")).and_then(|f| f.set_len(4 << 20)).expect("truncate");
        file.sync_all().expect("there is room now");
        assert!(fs::read(there.join("retried")).expect("read") == vec![1; 3 << 20]);
    });
    let closed =
        Caller::start("dd if=/dev/zero of=$0/closed bs=3M count=1 2>&1 | grep -q 'closing.*No space'", &m.path);
    assert!(closed.and_then(Caller::await_exit).expect("dd").success());
    m.finish(&FULL).expect("unmount");
    let saved = sh(&staging.path().join("unsent"), "head -1 *.txt; wc -c <$(ls | head -1)");
    assert_eq!(saved, format!("path: /closed\n{}\n", 3 << 20));
}

#[test]
fn nothing_overtakes_a_checkpoint_that_a_full_server_refuses() {
    let export = SmallExport::new();
    let (m, there) = (export.0.mount(&["rw", "writeback", "fault=latency=200ms"]), &export.1);
    sh(&m.path, &format!("chmod 777 .; {PRIME}; head -c 3000000 /dev/zero >d/new; : >d/done; rm d/old1; ! sync d"));
    sh(&m.path, &refused("rm d/new"));
    assert_eq!(sh(there, "ls d | xargs"), "new old1 old2 old3\n");
    let dirty = run(Command::new(program("efc").expect("efc")).arg("dirty").arg(&m.path)).stdout;
    assert!(String::from_utf8_lossy(&dirty).lines().any(|line| line.contains("d/new") && line.contains("NOSPC")));
    // Another user is not held up.
    sh(&m.path, "setpriv --reuid 1000 rm -f filler");
    assert_eq!(sh(&m.path, "sync d; ls d | xargs"), "done new old2 old3\n");
    assert_eq!(fs::metadata(there.join("d/new")).expect("stat").size(), 3_000_000);
    m.finish(&FULL).expect("unmount");
}

/// The file is too small to be sent before its close, so its writer gets no error.
const SAVE: &str = "dd if=/dev/zero of=d/new bs=3M count=1 status=none";

/// Returns a command that succeeds if `script` fails for lack of space.
fn refused(script: &str) -> String {
    format!("(export LC_ALL=C; {script}) 2>&1 | grep 'No space' >/dev/null")
}

#[test]
fn a_user_who_has_learnt_that_the_server_is_full_can_make_room() {
    for (sync, make_room) in [("sync d/new", "rm filler"), ("sync d", ": >filler"), ("sync d/new", "rm filler <filler")]
    {
        let export = SmallExport::new();
        let (m, there) = (export.0.mount(&["rw", "writeback"]), &export.1);
        sh(&m.path, &format!("mkdir d other; {SAVE}"));
        // This waits for the refusal, but says nothing about the file.
        sh(&m.path, &refused("mkdir d/sub"));
        sh(&m.path, &refused(make_room));
        sh(&m.path, "sync other");
        assert_eq!(fs::metadata(there.join("filler")).expect("stat").size(), 6 << 20, "{make_room}");
        sh(&m.path, &refused(sync));
        sh(&m.path, &refused("touch d/done"));
        sh(&m.path, &refused("touch other/done"));
        sh(&m.path, &refused("mv d published"));
        sh(&m.path, make_room);
        // The last close of a removed file frees its space in the background.
        wait_for("room", TIMEOUT, || Ok(sh(&m.path, "sync d/new || echo full").is_empty())).expect("room");
        assert_eq!(sh(there, "stat -c '%n %s' d/*"), format!("d/new {}\n", 3 << 20));
        m.finish(&FULL).expect("unmount");
    }
}

#[test]
fn a_write_that_waits_behind_a_refused_file_spares_a_later_write_of_another_mount() {
    let (export, staging) = (SmallExport::new(), efc_testkit::scratch("staging").expect("scratch"));
    let m = export.0.mount(&["rw", "writeback", &format!("staging={}", staging.path().display())]);
    let (other, there) = (export.0.mount(&["rw"]), &export.1);
    sh(&m.path, &format!("mkdir d e; echo start >e/counter; sync e; {SAVE}"));
    sh(&m.path, &refused("sync d"));
    // The script waits at the server, because an fsync of d/new could take the error from umount.
    let script = format!(
        "exec 3<>e/counter; echo older >&3
         echo newer | dd of={other}/e/counter conv=notrunc,fsync status=none
         rm {there}/filler; until test $(stat -c %s {there}/d/new) = 3145728; do sleep 0.1; done
         sync e/counter || echo told",
        other = other.path.display(),
        there = there.display()
    );
    assert_eq!([sh(&m.path, &script), sh(there, "cat e/counter")], ["told\n", "newer\n"]);
    assert!(m.unmount().is_err_and(|e| e.to_string().contains("another client has changed the file")));
    other.finish(&[]).expect("unmount");
}

#[test]
fn a_refused_file_can_be_saved_again_with_less_data() {
    let (export, staging) = (SmallExport::new(), efc_testkit::scratch("staging").expect("scratch"));
    let m = export.0.mount(&["rw", "writeback", &format!("staging={}", staging.path().display())]);
    sh(&m.path, "mkdir -m 777 d");
    for first in ["true", "rm d/new"] {
        sh(&m.path, &format!("setpriv --reuid 1000 {SAVE}"));
        sh(&m.path, &refused("sync d"));
        sh(&m.path, &format!("{first}; echo less >d/new; sync d/new"));
        assert_eq!(sh(&export.1, "cat d/new"), "less\n");
    }
    m.finish(&FULL).expect("unmount");
}

#[test]
fn the_removal_of_an_open_file_keeps_the_order_of_its_user() {
    let export = SmallExport::new();
    let m = export.0.mount(&["rw", "writeback"]);
    sh(&m.path, &format!("mkdir -m 777 d; echo old >d/old; sync d; setpriv --reuid 1000 {SAVE}"));
    sh(&m.path, &refused("setpriv --reuid 1000 rm -f d/old <d/old"));
    assert_eq!(sh(&m.path, "rm filler; sync d; ls d | xargs"), "new old\n");
    m.finish(&FULL).expect("unmount");
}
