//! Tests `-o writeback`. With this option, `close` does not wait for the upload. An `fsync`, an
//! unmount and an access by another mount still do.

use efc_e2e::kernel::{Feature, lacks};
use efc_e2e::{Cluster, Mount, WorkerSpec, kill, program, s3_with_bucket, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

fn mount(server: &OssServer, more: &[&str]) -> Mount {
    let endpoint = format!("endpoint={}", server.endpoint());
    let mut options = vec!["rw", "writeback", "cache_memory=64MiB", &endpoint, "region=us-east-1"];
    options.extend(more);
    Mount::start("s3://b", &options, &server.target().env()).expect("mount")
}

fn put_fault(key_prefix: &str, action: Action) -> Fault {
    Fault { op: "put".into(), key_prefix: key_prefix.into(), skip: 0, count: None, for_ms: None, action }
}

/// Returns a fault with a permanent error. After a transient error, the mount would keep retrying
/// the upload, and reads of the file would wait for it.
fn refused() -> Action {
    Action::Status { status: 403, code: "AccessDenied".into() }
}

/// Mounts a store that then rejects all uploads.
fn mount_refused(server: &OssServer) -> Mount {
    let m = mount(server, &[]);
    server.fault(put_fault("", refused()));
    m
}

#[test]
fn a_closed_file_is_readable_and_is_uploaded_in_the_background() {
    let s = s3_with_bucket();
    let m = mount_refused(&s);
    let path = m.path.clone();
    within(TIMEOUT, move || {
        fs::write(path.join("f"), b"closed").expect("close does not wait");
        assert_eq!(fs::read(path.join("f")).expect("read"), b"closed");
        assert_eq!(fs::metadata(path.join("f")).expect("stat").len(), 6);
        fs::rename(path.join("f"), path.join("g")).expect("rename a file that is not uploaded yet");
        fs::rename(path.join("g"), path.join("f")).expect("and back");
        let names: Vec<_> = fs::read_dir(&path).expect("list").map(|e| e.expect("entry").file_name()).collect();
        assert_eq!(names, ["f"]);
        assert!(s.get("b", "f").is_none());
        s.clear_faults();
        wait_for("the object", TIMEOUT, || Ok(s.get("b", "f").is_some())).expect("background upload");
        assert_eq!(s.get("b", "f").expect("object"), &b"closed"[..]);
        fs::write(path.join("f"), b"again").expect("write again");
        wait_for("the second version", TIMEOUT, || Ok(s.get("b", "f").is_some_and(|b| b[..] == b"again"[..])))
            .expect("background upload");
        fs::remove_file(path.join("f")).expect("unlink");
        assert!(s.get("b", "f").is_none() && !path.join("f").exists());
    });
    m.unmount().expect("unmount");
}

#[test]
fn an_upload_is_late_only_by_the_time_since_its_file_was_closed() {
    const OPEN_US: u64 = 500_000;
    let s = s3_with_bucket();
    let m = mount_refused(&s);
    let path = m.path.join("log");
    within(TIMEOUT, move || {
        let mut file = File::create(path).expect("create");
        file.write_all(b"line").expect("write");
        std::thread::sleep(Duration::from_micros(2 * OPEN_US));
    });
    let mut ages = [0; 2];
    wait_for("the upload to be due", TIMEOUT, || {
        let why = Command::new(program("efc")?).args(["why", "--json"]).arg(&m.path).output()?;
        let why: serde_json::Value = serde_json::from_slice(&why.stdout)?;
        ages = ["age_us", "due_age_us"].map(|name| why["mounts"][0]["backlog"][name].as_u64().unwrap_or(0));
        Ok(ages[1] > 0)
    })
    .expect("efc why");
    assert!(ages[0] >= ages[1] + OPEN_US, "{ages:?}");
    s.clear_faults();
    wait_for("the object", TIMEOUT, || Ok(s.get("b", "log").is_some())).expect("background upload");
    m.unmount().expect("unmount");
}

/// `fsync` reports a failed upload, and the dirty data is kept.
#[test]
fn fsync_waits_for_the_upload_and_reports_errors() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    s.fault(put_fault("bad", refused()));
    let path = m.path.clone();
    within(TIMEOUT, move || {
        let mut good = File::create(path.join("good")).expect("create");
        good.write_all(b"durable").expect("write");
        good.sync_all().expect("fsync");
        assert_eq!(s.get("b", "good").expect("after fsync"), &b"durable"[..]);
        let mut bad = File::create(path.join("bad")).expect("create");
        bad.write_all(b"kept").expect("write");
        assert_eq!(bad.sync_all().expect_err("refused").raw_os_error(), Some(libc::EACCES));
        drop(bad);
        assert_eq!(fs::read(path.join("bad")).expect("kept"), b"kept");
        // `fsync` also flushes data written through other descriptors, which sync(1) relies on.
        let reader = File::open(path.join("bad")).expect("open");
        assert_eq!(reader.sync_all().expect_err("refused").raw_os_error(), Some(libc::EACCES));
        s.clear_faults();
        reader.sync_all().expect("fsync");
        assert_eq!(s.get("b", "bad").expect("after fsync"), &b"kept"[..]);
    });
    m.unmount().expect("unmount");
}

/// `efc dirty` lists rejected files with the reason and can discard them.
#[test]
fn rejected_files_are_listed_and_can_be_discarded() {
    let s = s3_with_bucket();
    s.put("b", "old", "as it was");
    let m = mount_refused(&s);
    let dirty = |more: &[&str]| {
        let program = program("efc").expect("built");
        let out = Command::new(program).arg("dirty").arg(&m.path).args(more).output().expect("efc");
        (out.status.success(), String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned())
    };
    let path = m.path.clone();
    within(TIMEOUT, move || {
        fs::write(path.join("new"), b"refused").expect("write");
        fs::write(path.join("old"), b"changed").expect("write");
    });
    let refused = || dirty(&[]).1.lines().filter(|l| l.contains("AccessDenied")).count();
    wait_for("two refusals", TIMEOUT, || Ok(refused() == 2)).expect("shown");
    let (ok, text) = dirty(&["--discard", "new"]);
    assert!(ok && text.contains("1 files") && text.contains("old"), "{text}");
    let (ok, text) = dirty(&["--discard", "old"]);
    assert!(ok && text.contains("0 files"), "{text}");
    let (ok, text) = dirty(&["--discard", "nonsense"]);
    assert!(!ok && text.contains("no file of this name"), "{text}");
    s.clear_faults();
    let path = m.path.clone();
    within(TIMEOUT, move || {
        assert!(!path.join("new").exists());
        assert_eq!(fs::read(path.join("old")).expect("read"), b"as it was");
    });
    m.unmount().expect("unmount");
    assert_eq!(s.keys("b"), [b"old".to_vec()]);
}

/// The mount retries rejected uploads for two minutes, and then `efc umount` reports them.
#[test]
fn umount_reports_rejected_uploads() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    s.fault(put_fault("refused", refused()));
    let path = m.path.clone();
    within(TIMEOUT, move || {
        for (name, size) in [("refused-1", 2 << 20), ("refused-2", 2 << 20), ("good", 3), ("DONE", 0)] {
            fs::write(path.join(name), vec![1; size]).expect("close does not wait");
        }
        fs::remove_file(path.join("refused-2")).expect("the store never had this file");
    });
    let out = Command::new(program("efc").expect("built")).arg("umount").arg(&m.path).output().expect("efc");
    let message = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.code() == Some(1) && message.contains("waiting for its process"), "{out:?}");
    assert!(message.contains("some writes did not reach the source") && message.contains("AccessDenied"), "{message}");
    m.wait_for_exit().expect_err("the mount process should exit with an error too");
    let stored: Vec<_> = names(&s).into_iter().filter(|name| !name.starts_with(".efc")).collect();
    assert!(matches!(&stored[..], [only] if only.starts_with("good.efc-unordered-")), "{stored:?}");
}

#[test]
fn unmount_waits_for_pending_uploads() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    s.fault(put_fault("", Action::Latency { ms: 200 }));
    let path = m.path.clone();
    within(TIMEOUT, move || {
        (0..300).for_each(|i| fs::write(path.join(format!("f{i}")), format!("{i}")).expect("write"))
    });
    m.finish(&[]).expect("unmount without warnings");
    assert_eq!(s.keys("b").len(), 300);
    assert_eq!(s.get("b", "f299").expect("object"), &b"299"[..]);
}

#[test]
fn synced_files_survive_a_killed_mount() {
    let s = s3_with_bucket();
    let mut m = mount(&s, &[]);
    s.fault(put_fault("late", Action::Latency { ms: 3_600_000 }));
    let path = m.path.clone();
    within(TIMEOUT, move || {
        for i in 0..50 {
            let mut f = File::create(path.join(format!("f{i}"))).expect("create");
            f.write_all(&vec![i; 5000]).expect("write");
            f.sync_all().expect("fsync");
        }
        fs::write(path.join("late"), b"only closed").expect("write");
    });
    m.kill();
    for i in 0..50u8 {
        assert_eq!(s.get("b", format!("f{i}")).expect("synced"), vec![i; 5000]);
    }
    assert!(s.get("b", "late").is_none(), "an unsynced file should be lost (see docs/reference/semantics.md)");
}

/// A file that one mount has closed is readable on another, even if its upload is still pending.
#[test]
fn reads_on_another_mount_wait_for_pending_uploads() {
    let s = s3_with_bucket();
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let masters = cluster.option();
    let (a, b) = (mount(&s, &[&masters]), mount(&s, &[&masters]));
    s.fault(put_fault("", Action::Latency { ms: 100 }));
    let (on_a, on_b) = (a.path.clone(), b.path.clone());
    within(TIMEOUT, move || {
        let checkpoint = |root: &Path, n: u32| root.join(format!("checkpoint-{n}"));
        for n in 0..20 {
            let temporary = on_a.join("temporary");
            fs::write(&temporary, format!("step {n}")).expect("write");
            fs::rename(&temporary, checkpoint(&on_a, n)).expect("rename");
            assert_eq!(fs::read_to_string(checkpoint(&on_b, n)).expect("at once"), format!("step {n}"));
            assert_eq!(fs::read_dir(&on_b).expect("list").count() as u32, n + 1);
        }
    });
    a.unmount().expect("unmount");
    b.unmount().expect("unmount");
}

/// Runs a shell script in which `$0` is the mount point and `$1` is `efc`. Returns whether it
/// succeeded.
fn shell(m: &Mount, script: &str) -> bool {
    let mut sh = Command::new("sh");
    sh.args(["-ec", script]).arg(&m.path).arg(program("efc").expect("built"));
    within(TIMEOUT, move || sh.status().expect("sh").success())
}

fn names(s: &OssServer) -> Vec<String> {
    s.keys("b").into_iter().map(|key| String::from_utf8(key).expect("UTF-8")).collect()
}

/// Waits until `efc dirty` shows a refusal, and then for the next attempt. Uploads that were not
/// held back have finished by then.
fn await_retry(m: &Mount, s: &OssServer) {
    wait_for("a refusal", TIMEOUT, || Ok(shell(m, "$1 dirty $0 | grep -q AccessDenied"))).expect("refused");
    let before = s.stats().of("put");
    wait_for("another attempt", TIMEOUT, || Ok(s.stats().of("put") > before)).expect("retried");
}

#[test]
fn the_standard_tools_wait_for_pending_uploads() {
    if lacks(Feature::Syncfs) {
        return;
    }
    let s = s3_with_bucket();
    let run_dir = efc_testkit::scratch("run").expect("dir");
    let run_dir = run_dir.path().to_str().expect("UTF-8");
    let target = s.target();
    let env = [&target.env()[..], &[("EFC_RUN_DIR", run_dir)]].concat();
    let endpoint = format!("endpoint={}", s.endpoint());
    let m = Mount::start("s3://b", &["rw", "writeback", "cache_memory=64MiB", &endpoint], &env).expect("mount");
    assert!(shell(&m, "test $(findmnt -no SOURCE $0) = s3://b"), "mount(8) should recognise its fstab entry");
    s.fault(put_fault("", Action::Latency { ms: 1000 }));
    // The supervisor's health check can make the mount busy for a moment.
    let unmount = "umount $0 || umount $0";
    for (round, wait) in
        ["sync $0", "sync -f $0", &format!("EFC_RUN_DIR={run_dir} $1 flush"), unmount].iter().enumerate()
    {
        let file = m.path.join(round.to_string());
        within(TIMEOUT, move || fs::write(file, "closed").expect("write"));
        assert!(shell(&m, wait), "{wait}");
        assert_eq!(names(&s).len(), round + 1, "after {wait}");
    }
    m.wait_for_exit().expect("a clean exit");
}

#[test]
fn an_unmount_keeps_waiting_through_a_takeover() {
    let s = s3_with_bucket();
    let m = mount_refused(&s);
    assert!(shell(&m, "echo closed > $0/f"));
    let mut umount = Command::new("sh").args(["-c", "umount $0 || umount $0"]).arg(&m.path).spawn().expect("umount");
    for process in 1..=2 {
        let flushing =
            || Ok(m.log()?.rsplit("took the mount over").next().is_some_and(|l| l.contains("before the mount")));
        wait_for("the final flush", TIMEOUT, flushing).expect("flushing");
        assert!(umount.try_wait().expect("wait").is_none(), "umount returned while process {process} was flushing");
        if process == 1 {
            // The supervisor kills a stopped process, although it cannot probe the mount any more.
            kill(m.pid(), Signal::SIGSTOP).expect("stop");
            wait_for("a successor", TIMEOUT, || Ok(m.log()?.contains("took the mount over"))).expect("takeover");
        }
    }
    s.clear_faults();
    assert!(within(TIMEOUT, move || umount.wait().expect("umount")).success());
    assert_eq!(s.get("b", "f").expect("object"), &b"closed\n"[..]);
    m.wait_for_exit().expect("a clean exit");
}

/// A forced unmount ends the connection at once, like that of a mount without a loop device.
#[test]
fn a_successor_finishes_the_uploads_of_a_mount_that_is_gone() {
    let s = s3_with_bucket();
    let m = mount_refused(&s);
    assert!(shell(&m, "echo closed > $0/f; $1 umount --force --lazy $0"));
    wait_for("the final flush", TIMEOUT, || Ok(m.log()?.contains("before the mount"))).expect("flushing");
    m.kill_server();
    wait_for("a successor", TIMEOUT, || Ok(m.log()?.contains("took the mount over"))).expect("takeover");
    s.clear_faults();
    m.wait_for_exit().expect("a clean exit");
    assert_eq!(s.get("b", "f").expect("object"), &b"closed\n"[..]);
}

/// The mount is detached and its process dies, so neither the path nor the process lasts.
#[test]
fn efc_flush_keeps_waiting_through_a_takeover() {
    let s = s3_with_bucket();
    let run_dir = efc_testkit::scratch("run").expect("dir");
    let run_dir = ("EFC_RUN_DIR", run_dir.path().to_str().expect("UTF-8"));
    let (target, endpoint) = (s.target(), format!("endpoint={}", s.endpoint()));
    let env = [&target.env()[..], &[run_dir]].concat();
    let m = Mount::start("s3://b", &["rw", "writeback", "cache_memory=64MiB", &endpoint], &env).expect("mount");
    s.fault(put_fault("f", Action::Status { status: 503, code: "SlowDown".into() }));
    let root = m.path.clone();
    let root = within(TIMEOUT, move || File::open(root).expect("open"));
    assert!(shell(&m, "echo closed > $0/f; umount --lazy $0"));
    let mut sync = Command::new(program("efc").expect("built")).arg("flush").envs([run_dir]).spawn().expect("efc");
    for takeovers in 1..=2 {
        let before = s.stats().of("put");
        wait_for("more attempts", TIMEOUT, || Ok(s.stats().of("put") > before + 1)).expect("retried");
        m.kill_server();
        let has_successor = || Ok(m.log()?.matches("took the mount over").count() == takeovers);
        wait_for("a successor", TIMEOUT, has_successor).expect("takeover");
    }
    assert!(sync.try_wait().expect("wait").is_none(), "efc sync returned before the upload");
    s.clear_faults();
    assert!(within(TIMEOUT, move || sync.wait().expect("efc")).success());
    assert_eq!(s.get("b", "f").expect("object"), &b"closed\n"[..]);
    within(TIMEOUT, move || drop(root));
    m.wait_for_exit().expect("a clean exit");
}

/// The last process of a mount namespace unmounts it, and must not wait for its own reply.
#[test]
fn a_killed_container_with_a_write_back_mount_exits() {
    let s = s3_with_bucket();
    let dir = efc_testkit::scratch("container").expect("dir");
    let script = "mkdir $1/m; exec $0 mount -f s3://b $1/m -o rw,writeback,no_failover,master=$2,endpoint=$3";
    let cluster = Cluster::start(1, &[]).expect("cluster");
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", script]).arg(program("efc").expect("built")).arg(dir.path());
    command.args([cluster.master_addrs(), s.endpoint()]).envs(s.target().env());
    let mut container = efc_testkit::process::Guarded::spawn("mount", command, dir.path()).expect("spawn");
    let log = container.log_path().to_path_buf();
    let is_mounted = || fs::read_to_string(&log).is_ok_and(|text| text.lines().any(|line| line == "mounted"));
    container.wait_until("mounted", TIMEOUT, is_mounted).expect("mounted");
    kill(container.pid(), Signal::SIGKILL).expect("kill");
    assert!(container.wait_exit(TIMEOUT).is_some(), "the process is stuck in the kernel");
}

#[test]
fn a_mount_outlives_its_terminal() {
    let s = s3_with_bucket();
    let m = mount_refused(&s);
    assert!(shell(&m, "echo closed > $0/f"));
    let pid = m.pid();
    for process in [pid, m.supervisor()] {
        kill(process, Signal::SIGHUP).expect("signal");
    }
    s.clear_faults();
    assert!(shell(&m, "sync $0/f"));
    assert_eq!((m.pid(), names(&s)), (pid, vec!["f".into()]));
    m.unmount().expect("unmount");
}

#[test]
fn a_refused_file_holds_back_only_its_own_user() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    let as_user = |uid: u32, script: &str| {
        shell(&m, &format!("cd $0/shared; setpriv --reuid {uid} --regid {uid} --clear-groups sh -ec '{script}'"))
    };
    assert!(shell(&m, "mkdir -m 777 $0/shared; sync $0"));
    s.fault(put_fault("shared/shard", refused()));
    assert!(as_user(1000, "head -c 2M /dev/zero >shard; : >DONE"));
    assert!(as_user(1001, "echo 1 >new; sync new; mv new other; : >marker; sync marker"));
    assert!(!as_user(1000, "sync DONE"));
    await_retry(&m, &s);
    assert_eq!(names(&s), [".efc/", "shared/", "shared/marker", "shared/other"]);
    s.clear_faults();
    m.unmount().expect("unmount");
}

#[test]
fn nothing_overtakes_a_large_file() {
    for consistency in ["consistency=strict", "consistency=ttl=60"] {
        let s = s3_with_bucket();
        s.put("b", "old", "the last checkpoint");
        let m = mount(&s, &[consistency]);
        s.fault(put_fault("shard", refused()));
        assert!(shell(&m, "cd $0; head -c 2M /dev/zero > shard; echo 1 > small; : > empty; cp old copy || true"));
        for change in ["sync small", "sync empty", "sync .", "mkdir d", "ln -s shard link", "mv old new", "rm old"] {
            assert!(!shell(&m, &format!("cd $0; {change}")), "{change} should report the refused upload");
        }
        await_retry(&m, &s);
        assert_eq!(names(&s), ["old"], "{consistency}");
        m.kill_server();
        assert!(shell(&m, "cat $0/small"));
        await_retry(&m, &s);
        assert_eq!(names(&s), ["old"], "{consistency}, after a takeover");
        s.clear_faults();
        m.unmount().expect("unmount");
        assert_eq!(names(&s), ["copy", "empty", "old", "shard", "small"]);
    }
}

#[test]
fn only_a_marker_waits_for_a_small_file() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    s.fault(put_fault("part", refused()));
    assert!(shell(&m, "cd $0; echo 1 > part; echo 2 > other; sync other; mkdir d; : > _SUCCESS"));
    assert!(!shell(&m, "mv $0/other $0/renamed") && !shell(&m, "ln -s part $0/link"));
    await_retry(&m, &s);
    assert_eq!(names(&s), ["d/", "other"]);
    s.clear_faults();
    assert!(shell(&m, "mv $0/other $0/renamed"));
    assert_eq!(names(&s), ["_SUCCESS", "d/", "part", "renamed"]);
    m.unmount().expect("unmount");
}

/// A file that is still queued from an earlier close must not carry newer content past a large
/// file. Neither may a change to a large file let those that wait for it go first.
#[test]
fn changing_a_queued_file_keeps_the_order() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    s.fault(put_fault("first", refused()));
    s.fault(put_fault("shard", refused()));
    let script = "cd $0; head -c 2M /dev/zero > first; echo 1 > latest; head -c 2M /dev/zero > shard; echo 2 >> latest";
    assert!(shell(&m, script));
    assert!(!shell(&m, "echo more >> $0/shard"), "the closed content must be uploaded first");
    assert!(shell(&m, "$1 dirty $0 --discard first"));
    assert!(!shell(&m, "sync $0/latest"));
    assert_eq!(names(&s), [""; 0]);
    s.clear_faults();
    m.unmount().expect("unmount");
    assert_eq!(s.get("b", "latest").expect("object"), &b"1\n2\n"[..]);
}

/// A recall flushes one directory, but the large file may be in another.
#[test]
fn a_recall_keeps_the_order() {
    let s = s3_with_bucket();
    let cluster = Cluster::start(1, &[]).expect("cluster");
    let (a, b) = (mount(&s, &[&cluster.option()]), mount(&s, &[&cluster.option()]));
    assert!(shell(&a, "mkdir $0/data $0/state"));
    s.fault(put_fault("data/", Action::Latency { ms: 1500 }));
    assert!(shell(&a, "head -c 2M /dev/zero > $0/data/shard; echo yes > $0/state/done"));
    assert!(shell(&b, "grep -q yes $0/state/done"));
    assert_eq!(s.get("b", "data/shard").map(|data| data.len()), Some(2 << 20));
    a.unmount().expect("unmount");
    b.unmount().expect("unmount");
}

fn succeeds(dir: &Path, script: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(dir);
    within(TIMEOUT, move || shell.status().expect("sh").success())
}

fn has_key(server: &OssServer, prefix: &str) -> bool {
    server.keys("b").iter().any(|key| key.starts_with(prefix.as_bytes()))
}

#[test]
fn a_closed_file_that_loses_its_name_is_reported_and_not_marked_complete() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    assert!(succeeds(&m.path, "mkdir synced moved left other"));
    assert!(succeeds(&m.path, ": >other/tmp; sync other"));
    for dir in ["synced", "moved", "left"] {
        s.fault(put_fault(&format!("{dir}/result"), refused()));
        assert!(succeeds(&m.path, &format!("echo ours >{dir}/result; : >{dir}/done")));
        s.put("b", format!("{dir}/result"), "theirs");
        s.clear_faults();
        wait_for("the marker", TIMEOUT, || Ok(has_key(&s, &format!("{dir}/done")))).expect("background upload");
        assert!(s.get("b", format!("{dir}/done")).is_none() && has_key(&s, &format!("{dir}/result.efc-conflict-")));
        assert!(!succeeds(&m.path, &format!("mv other/tmp {dir}/done || ln -s result {dir}/done")));
    }
    m.kill_server();
    m.wait_until_stable().expect("a successor");
    assert!(succeeds(&m.path, ": >other/done; sync other") && s.get("b", "other/done").is_some());
    assert!(!succeeds(&m.path, "sync synced"));
    assert!(succeeds(&m.path, ": >synced/done; sync synced") && s.get("b", "synced/done").is_some());
    assert!(!succeeds(&m.path, "mv moved published") && !has_key(&s, "published"));
    let unmounted = m.unmount().expect_err("nobody has been told");
    assert!(unmounted.to_string().contains("left/result"), "{unmounted}");
}

/// A recall commits the file, so its conflict is found before the writer asks.
#[test]
fn an_open_file_that_loses_its_name_in_a_recall_fails_its_fsync() {
    let source = efc_e2e::Source::new("s3");
    let (m, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let (here, there) = (m.path.join("f"), other.path.join("f"));
    let _source = within(TIMEOUT, move || {
        let mut file = File::create(here).expect("create");
        file.write_all(b"ours").expect("write");
        source.s3.as_ref().expect("a store").put("b", "f", "theirs");
        assert_eq!(fs::read(there).expect("read"), b"theirs");
        assert_eq!(file.sync_all().expect_err("a conflict").raw_os_error(), Some(libc::ESTALE));
        source
    });
    [m, other].into_iter().for_each(|m| m.unmount().expect("unmount"));
}
