//! Kills a process at every step of a change to a bucket. A step is one request to the object
//! store. The changes are writing a small file, writing a large file, appending, and renaming a
//! directory.
//!
//! If the whole mount is killed, the bucket must be in either the old or the new state. Any change
//! that was reported as durable must be present, and the next mount must clean up all temporary
//! objects.
//!
//! If the mount stays up, the change must succeed. Those tests kill the object store, a worker, the
//! leading master or a supervised mount process. The store is killed at two points: before it
//! executes a request, and before it replies.
//!
//! The last tests kill the application instead, while the store does not respond.

use efc_e2e::{Caller, Cluster, Mount, WorkerSpec, s3_with_bucket, sized, wait_for, within};
use efc_testkit::oss::OssServer;
use efc_testkit::{Action, Fault};
use nix::sys::signal::Signal;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A mount that is silent for this long counts as dead (see `vfs/src/pending/bucket/journal.rs`).
const DEAD_AFTER: Duration = Duration::from_secs(60);
/// An upper bound on the number of steps in one change.
const STEPS_MAX: u64 = 60;

/// A change that the tests interrupt.
#[derive(Debug, Clone, Copy, PartialEq)]
enum BucketChange {
    Small,
    Large,
    Append,
    Rename,
}

const ALL: [BucketChange; 4] = [BucketChange::Small, BucketChange::Large, BucketChange::Append, BucketChange::Rename];

const LARGE_SIZE: usize = 40 << 20;
const OLD_SIZE: usize = 18 << 20;

impl BucketChange {
    /// Creates the initial state directly in the object store.
    fn prepare(self, s: &OssServer, at: &str) {
        match self {
            BucketChange::Small | BucketChange::Large => s.put("b", format!("{at}/f"), "old"),
            BucketChange::Append => s.put("b", format!("{at}/f"), vec![1; OLD_SIZE]),
            BucketChange::Rename => (0..5).for_each(|i| s.put("b", format!("{at}/d/{i}"), format!("{i}"))),
        }
    }

    /// Creates the initial state through a mount.
    fn prepare_in(self, dir: &Path) -> std::io::Result<()> {
        let write = |name: &str, bytes: &[u8]| {
            let mut f = File::create(dir.join(name))?;
            f.write_all(bytes)?;
            f.sync_all()
        };
        fs::create_dir(dir)?;
        match self {
            BucketChange::Small | BucketChange::Large => write("f", b"old"),
            BucketChange::Append => write("f", &[1; OLD_SIZE]),
            BucketChange::Rename => {
                fs::create_dir(dir.join("d"))?;
                (0..5).try_for_each(|i| write(&format!("d/{i}"), i.to_string().as_bytes()))
            }
        }
    }

    fn run(self, dir: &Path) -> std::io::Result<()> {
        let write = |mut f: File, bytes: &[u8]| {
            bytes.chunks(1 << 20).try_for_each(|c| f.write_all(c))?;
            f.sync_all()
        };
        match self {
            BucketChange::Small => write(OpenOptions::new().write(true).truncate(true).open(dir.join("f"))?, b"new"),
            BucketChange::Large => {
                write(OpenOptions::new().write(true).truncate(true).open(dir.join("f"))?, &vec![2; LARGE_SIZE])
            }
            BucketChange::Append => write(OpenOptions::new().append(true).open(dir.join("f"))?, &vec![3; 3 << 20]),
            BucketChange::Rename => {
                let mut log = File::create(dir.join("d/log"))?;
                log.write_all(b"before, ")?;
                fs::rename(dir.join("d"), dir.join("e"))?;
                log.write_all(b"after")?;
                log.sync_all()
            }
        }
    }

    /// Returns true if the bucket is in the new state, false if it is in the old one, and an error
    /// otherwise.
    fn state(self, s: &OssServer, at: &str) -> Result<bool, String> {
        let file = || s.get("b", format!("{at}/f")).ok_or("the file is gone");
        let is = |new: bool, old: bool, len: usize| match (old, new) {
            (true, _) => Ok(false),
            (_, true) => Ok(true),
            _ => Err(format!("neither the old bytes nor the new: {len}")),
        };
        match self {
            BucketChange::Small => {
                file().map_err(String::from).and_then(|f| is(f[..] == *b"new", f[..] == *b"old", f.len()))
            }
            BucketChange::Large => {
                let f = file()?;
                is(f[..] == vec![2; LARGE_SIZE], f[..] == *b"old", f.len())
            }
            BucketChange::Append => {
                let f = file()?;
                let (head, tail) = f.split_at(OLD_SIZE.min(f.len()));
                let whole = head == vec![1; OLD_SIZE];
                is(whole && tail == vec![3; 3 << 20], whole && tail.is_empty(), f.len())
            }
            BucketChange::Rename => {
                let below = |d: &str| (0..5).filter(|i| s.get("b", format!("{at}/{d}/{i}")).is_some()).count();
                match (below("d"), below("e")) {
                    (5, 0) => Ok(false),
                    (0, 5) => Ok(true),
                    (d, e) => Err(format!("{d} names in the old directory, {e} in the new one")),
                }
            }
        }
    }
}

/// A change whose mount was killed.
struct InterruptedChange {
    what: BucketChange,
    at: String,
    /// The thread that made the change. It returns whether the change was reported as durable.
    outcome: JoinHandle<bool>,
}

#[test]
fn killing_a_mount_at_any_step_leaves_the_old_or_the_new_state() {
    let s = s3_with_bucket();
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let (masters, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    // Use a TTL. With leases, each mount would wait for its killed predecessor's leases to expire.
    let options = ["rw", "consistency=ttl=1", &masters, &endpoint, "region=us-east-1"];
    let mount = || Mount::start("s3://b", &options, &s.target().env()).expect("mount");
    let mut killed = Vec::new();
    for what in ALL {
        for step in 0.. {
            assert!(step < STEPS_MAX, "{what:?} does not end");
            let at = format!("{what:?}-{step}");
            what.prepare(&s, &at);
            let mut m = mount();
            let dir = m.path.join(&at);
            // List the directory first, so that only the change's own requests count as steps.
            // Retry, because listings may be a second old.
            let there = || {
                let seen = dir.clone();
                Ok(within(TIMEOUT, move || fs::read_dir(seen).is_ok()))
            };
            wait_for("the directory to be seen", TIMEOUT, there).expect("seen");
            if what != BucketChange::Small {
                // The first write probes the store's features. Keep those requests out of the
                // steps.
                let file = dir.join("warm");
                within(TIMEOUT, move || fs::write(file, "x").expect("write"));
            }
            s.clear_faults();
            s.reset_stats();
            s.fault(Fault::on("*", Action::Latency { ms: 600_000 }).after(step));
            let outcome = std::thread::spawn(move || what.run(&dir).is_ok());
            wait_for("the step or the end", TIMEOUT, || Ok(outcome.is_finished() || s.stats().faults > 0))
                .expect("step");
            let done = s.stats().faults == 0;
            m.kill();
            s.clear_faults();
            drop(m);
            killed.push(InterruptedChange { what, at, outcome });
            if done {
                break;
            }
        }
    }
    let last = Instant::now();
    let steps = killed.len();
    std::thread::sleep((DEAD_AFTER + Duration::from_secs(2)).saturating_sub(last.elapsed()));
    let m = mount();
    let left = || s.keys("b").into_iter().filter(|k| k.starts_with(b".efc/")).count();
    wait_for("journals, ledgers and probes to go", TIMEOUT, || Ok(left() == 0)).unwrap_or_else(|e| {
        panic!("{e}: {:?}", s.keys("b").iter().filter(|k| k.starts_with(b".efc/")).collect::<Vec<_>>())
    });
    assert_eq!(s.open_uploads("b"), 0, "uploads were left open");
    let mut after = 0;
    for k in killed {
        let state = k.what.state(&s, &k.at).unwrap_or_else(|e| panic!("{}: {e}", k.at));
        let outcome = k.outcome.join().expect("thread");
        assert!(state || !outcome, "{}: the change was reported as durable but is missing", k.at);
        after += usize::from(state);
    }
    println!("{steps} kills, {after} left the new state");
    assert!(after >= 4 && steps > 12, "too few kills, or too few changes completed");
    m.finish(&[]).expect("log");
}

/// The process that is killed while the mount stays up.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Victim {
    /// The object store, before it executes a request.
    Store,
    /// The object store, after it has executed a request but before it replies.
    StoreAfter,
    Worker,
    Leader,
    /// The mount process, but not its supervisor.
    Process,
}

/// How long the store delays a request to leave time for the kill. It is also the minimum downtime
/// of a victim that the test restarts.
const KILL_WINDOW: Duration = Duration::from_millis(700);

/// Kills `victim` at every `stride`-th step of each kind of change.
fn kill_at_steps(victim: Victim, stride: u64, warnings: &[&str]) {
    let mut s = s3_with_bucket();
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let masters = if victim == Victim::Leader { 3 } else { 1 };
    let mut cluster = Cluster::start(masters, &[worker]).expect("cluster");
    let (option, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    let m = Mount::start("s3://b", &["rw", &option, &endpoint, "region=us-east-1"], &s.target().env()).expect("mount");
    let (mut kills, mut lost_ids) = (0, 0);
    for (offset, what) in (0..).zip(ALL) {
        for step in (offset % stride..).step_by(stride as usize) {
            assert!(step < STEPS_MAX, "{what:?} does not end");
            let at = format!("{what:?}-{step}");
            let dir = m.path.join(&at);
            let prepared = dir.clone();
            within(TIMEOUT, move || what.prepare_in(&prepared)).unwrap_or_else(|e| panic!("{at}: {e}"));
            let leader = (victim == Victim::Leader).then(|| cluster.leader().expect("leader"));
            s.reset_stats();
            let action = match victim {
                Victim::StoreAfter => Action::Drop,
                _ => Action::Latency { ms: KILL_WINDOW.as_millis() as u64 },
            };
            s.fault(Fault::on("*", action).after(step).times(1));
            let outcome = std::thread::spawn(move || what.run(&dir));
            wait_for("the step or the end", TIMEOUT, || Ok(outcome.is_finished() || s.stats().faults > 0))
                .expect("step");
            let done = s.stats().faults == 0;
            s.clear_faults();
            if !done {
                kills += 1;
                match victim {
                    Victim::Store | Victim::StoreAfter => s.kill(),
                    Victim::Worker => cluster.workers[0].kill(),
                    Victim::Leader => leader.into_iter().for_each(|l| cluster.masters[l].kill()),
                    Victim::Process => {
                        if kills % 4 == 3 {
                            m.wait_until_stable().expect("alive");
                        }
                        m.kill_server();
                    }
                }
                std::thread::sleep(KILL_WINDOW);
                if !s.is_up() {
                    s.start_again().expect("store");
                }
            }
            // A killed worker or master stays down until the change has finished.
            wait_for("the end", TIMEOUT, || Ok(outcome.is_finished())).unwrap_or_else(|e| panic!("{at}: {e}"));
            outcome.join().expect("thread").unwrap_or_else(|e| panic!("{victim:?} killed at {at}: {e}"));
            assert_eq!(what.state(&s, &at), Ok(true), "{victim:?} killed at {at}: an acknowledged change is missing");
            // If the reply that starts an upload is lost, the mount never learns that upload's id.
            // It starts another upload, and the first one stays open and empty.
            lost_ids += usize::from(victim == Victim::StoreAfter && s.stats().of("initiate") > 1);
            if what == BucketChange::Rename {
                let log = s.get("b", format!("{at}/e/log"));
                assert!(log.as_ref().is_some_and(|l| l == "before, after"), "{victim:?} killed at {at}: {log:?}");
            }
            match victim {
                Victim::Worker if !done => cluster.workers[0].start().expect("worker"),
                Victim::Leader if !done => cluster.start_masters().expect("masters"),
                _ => {}
            }
            if done {
                break;
            }
        }
    }
    println!("{victim:?}: {kills} kills, {lost_ids} upload ids lost, {} uploads open", s.open_uploads("b"));
    assert!(kills >= 28 / stride, "{kills} kills only");
    m.finish(warnings).expect("log");
    if victim == Victim::Process {
        // Later mounts clean up the open uploads of killed processes. The test above covers that.
        return;
    }
    let left: Vec<_> = s.keys("b").into_iter().filter(|k| k.starts_with(b".efc/")).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(s.open_uploads("b") <= lost_ids, "uploads were left open");
    assert_eq!(s.open_parts("b"), 0, "parts were left behind");
}

/// Returns the number of steps between kills. Only a long run (`EFC_E2E_LONG`) kills at every step.
fn stride() -> u64 {
    sized(1, 2)
}

#[test]
fn writes_survive_a_store_crash_before_any_request() {
    kill_at_steps(Victim::Store, stride(), &["origin request failed"]);
}

#[test]
fn writes_survive_a_store_crash_before_any_reply() {
    kill_at_steps(Victim::StoreAfter, stride(), &["origin request failed"]);
}

#[test]
fn writes_survive_a_worker_crash_at_any_step() {
    // The mount notices that the worker is dead when it tries to report changed directories.
    kill_at_steps(Victim::Worker, stride(), &["cache worker does not answer"]);
}

#[test]
fn writes_survive_a_mount_process_crash_at_any_step() {
    // On a slow machine, the new mount process may stop waiting before the large file is uploaded.
    kill_at_steps(
        Victim::Process,
        stride(),
        &["the mount process is gone", "that were being written are slow to upload"],
    );
}

#[test]
fn writes_survive_a_leader_crash_at_any_step() {
    // An election takes a moment, and longer on a busy machine.
    kill_at_steps(Victim::Leader, stride(), &["no master is reachable"]);
}

/// Mounts a bucket in which each of `dirs` has a file `f`.
fn mount_with_files(dirs: &[&str], options: &[&str]) -> (OssServer, Mount) {
    let s = s3_with_bucket();
    dirs.iter().for_each(|dir| s.put("b", format!("{dir}/f"), "old"));
    let endpoint = format!("endpoint={}", s.endpoint());
    let options = [&[&endpoint, "rw", "prefetch=off", "cache_memory=64MiB"], options].concat();
    let m = Mount::start("s3://b", &options, &s.target().env()).expect("mount");
    (s, m)
}

/// A killed process exits although its request cannot finish. The operation finishes later.
#[test]
fn killed_processes_do_not_wait_for_the_store() {
    let (mut s, m) = mount_with_files(&["read", "list", "stat", "close", "exit", "move", "mkdir"], &[]);
    let known = "cd $0; stat list stat */ >/dev/null; stat read/f move/f close/f exit/f mkdir/f >/dev/null";
    assert!(Caller::start(known, &m.path).and_then(Caller::await_exit).expect("stat").success());
    let mut idle = Caller::start("exec >$0/exit/new; echo written; exec sleep 100", &m.path).expect("start");
    let written = m.path.join("exit/new");
    wait_for("the write", TIMEOUT, || Ok(fs::metadata(&written).is_ok_and(|m| m.len() == 8))).expect("written");
    s.kill();
    let scripts = [
        "exec dd if=$0/read/f iflag=direct",
        "exec ls $0/list",
        "exec stat $0/stat/f",
        "exec truncate -s 512 $0/close/new",
        "exec mv $0/move/f $0/move/g",
        "exec mkdir $0/mkdir/d",
    ];
    let mut callers: Vec<Caller> = scripts.iter().map(|s| Caller::start(s, &m.path).expect("start")).collect();
    for caller in &mut callers {
        caller.await_blocked().expect("blocked");
    }
    for caller in callers.iter_mut().chain([&mut idle]) {
        caller.signal(Signal::SIGKILL).expect("kill");
    }
    for caller in callers.into_iter().chain([idle]) {
        caller.await_exit().expect("gone");
    }
    s.start_again().expect("store");
    m.unmount().expect("unmount");
    let size = |key: &str| s.get("b", key).map(|data| data.len());
    let found = ["exit/new", "close/new", "move/f", "move/g", "mkdir/d/"].map(size);
    assert_eq!(found, [Some(8), Some(512), None, Some(3), Some(0)]);
}

/// The kernel reports only the first signal, so a later SIGKILL must be noticed without it.
#[test]
fn only_a_fatal_signal_ends_a_file_operation() {
    let (mut s, m) = mount_with_files(&["one", "two"], &[]);
    assert!(
        Caller::start("stat $0/one $0/two >/dev/null", &m.path).and_then(Caller::await_exit).expect("stat").success()
    );
    s.kill();
    // Perl installs its handlers without SA_RESTART, and does not retry.
    let script = |dir| format!("exec perl -e '$SIG{{ALRM}} = sub {{}}; stat $ARGV[0] or die $!' $0/{dir}/f");
    let mut callers = ["one", "two"].map(|dir| Caller::start(&script(dir), &m.path).expect("start"));
    for caller in &mut callers {
        caller.await_blocked().and_then(|()| caller.signal(Signal::SIGALRM)).expect("signal");
        caller.await_blocked().expect("still blocked");
    }
    let [killed, patient] = callers;
    killed.signal(Signal::SIGTERM).and_then(|()| killed.await_exit()).expect("gone");
    s.start_again().expect("store");
    assert!(patient.await_exit().expect("done").success());
    m.unmount().expect("unmount");
}

#[test]
fn the_change_of_a_killed_process_does_not_undo_a_later_one() {
    for consistency in ["consistency=strict", "consistency=ttl=60"] {
        let (s, m) = mount_with_files(&["d"], &[consistency]);
        for op in ["delete", "delete_many"] {
            s.fault(Fault::on(op, Action::Latency { ms: 4000 }).times(1));
        }
        let mut remover = Caller::start("exec rm $0/d/f", &m.path).expect("start");
        remover.await_blocked().and_then(|()| remover.signal(Signal::SIGKILL)).expect("kill");
        remover.await_exit().expect("gone");
        assert!(s.get("b", "d/f").is_some(), "the process should exit before its request ends");
        let file = m.path.join("d/f");
        within(TIMEOUT, move || fs::write(file, "new").expect("write"));
        m.unmount().expect("unmount");
        assert_eq!(s.get("b", "d/f").expect("the new file"), &b"new"[..], "{consistency}");
    }
}

/// Without leases, the kernel remembers that the new name was absent.
#[test]
fn the_name_that_a_killed_process_adds_becomes_visible() {
    let (s, m) = mount_with_files(&["d"], &["consistency=ttl=600"]);
    for (op, script) in [("copy", "mv f new"), ("put", "mkdir new"), ("put", "ln -s . new")] {
        s.fault(Fault::on(op, Action::Latency { ms: 3000 }).keys("d/").times(1));
        let mut caller = Caller::start(&format!("cd $0/d; exec {script}"), &m.path).expect("start");
        caller.await_blocked().and_then(|()| caller.signal(Signal::SIGKILL)).expect("kill");
        caller.await_exit().expect("gone");
        let new = m.path.join("d/new");
        let appears = move || wait_for("the name", TIMEOUT / 4, || Ok(new.exists()));
        within(TIMEOUT, appears).expect(script);
        assert!(Caller::start("rm -r $0/d/new", &m.path).and_then(Caller::await_exit).expect("rm").success());
    }
    m.unmount().expect("unmount");
}
