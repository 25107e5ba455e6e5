//! Tests that advisory locks exclude other mounts, including when a mount or a master dies.

use efc_common::lock::LOCKS_MAX;
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, metric, wait_for, within};
use efc_testkit::oss::{Action, Fault};
use efc_testkit::{Ganesha, scratch, venv};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

struct LockFixture {
    cluster: Cluster,
    mounts: Vec<Mount>,
    _dir: tempfile::TempDir,
}

/// Starts a cluster and two mounts of the same directory.
fn rig(masters: usize) -> LockFixture {
    let dir = scratch("locks").expect("scratch");
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(masters, &[worker]).expect("cluster");
    let source = format!("file://{}", dir.path().display());
    let mount = || Mount::start(&source, &["rw", &cluster.option()], &[]).expect("mount");
    let mounts = vec![mount(), mount()];
    LockFixture { cluster, mounts, _dir: dir }
}

impl LockFixture {
    fn path(&self, mount: usize, name: &str) -> PathBuf {
        self.mounts[mount].path.join(name)
    }

    fn finish(self, expected: &[&str]) {
        self.mounts.into_iter().for_each(|m| m.finish(expected).expect("log"));
    }
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).expect("open")
}

fn range(kind: i32, start: i64, len: i64) -> libc::flock {
    let (l_type, l_whence) = (kind as i16, libc::SEEK_SET as i16);
    libc::flock { l_type, l_whence, l_start: start, l_len: len, l_pid: 0 }
}

fn set(file: &File, kind: i32, start: i64, len: i64) -> Result<i32, Errno> {
    fcntl(file.as_fd(), FcntlArg::F_SETLK(&range(kind, start, len)))
}

fn wait(file: &File, kind: i32, start: i64, len: i64) -> Result<i32, Errno> {
    fcntl(file.as_fd(), FcntlArg::F_SETLKW(&range(kind, start, len)))
}

/// Returns the type, start and length of a conflicting lock, using `F_GETLK`.
fn test(file: &File, kind: i32, start: i64, len: i64) -> (i32, i64, i64) {
    let mut lock = range(kind, start, len);
    fcntl(file.as_fd(), FcntlArg::F_GETLK(&mut lock)).expect("F_GETLK");
    (i32::from(lock.l_type), lock.l_start, lock.l_len)
}

fn flock(file: &File, how: i32) -> io::Result<()> {
    // SAFETY: `file` keeps the descriptor open for the duration of the call.
    if unsafe { libc::flock(file.as_raw_fd(), how) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The metrics addresses of all masters. Only the leader reports lock waiters.
#[derive(Clone)]
struct Masters(Vec<String>);

impl Masters {
    fn of(cluster: &Cluster) -> Masters {
        Masters(cluster.masters.iter().map(|m| m.http.clone()).collect())
    }

    /// Waits until the leader reports a lock waiter if `anybody` is true, or no waiters otherwise.
    fn await_waiters(&self, anybody: bool) {
        // Ignore errors, because a master may have been killed.
        let waits = |http: &String| metric(http, "efc_master_lock_waits", "").is_ok_and(|n| n >= 1.0);
        wait_for("the lock waiter count", TIMEOUT, || Ok(self.0.iter().any(waits) == anybody)).expect("waiter count");
    }
}

/// Spawns a thread that blocks on a lock. Returns once the leader has registered the waiter.
fn spawn_waiter(
    path: PathBuf,
    (kind, start, len): (i32, i64, i64),
    masters: &Masters,
) -> JoinHandle<(File, Result<i32, Errno>)> {
    let thread = std::thread::spawn(move || {
        let file = open(&path);
        let outcome = wait(&file, kind, start, len);
        (file, outcome)
    });
    masters.await_waiters(true);
    assert!(!thread.is_finished(), "the waiter should still be blocked");
    thread
}

const READ: i32 = libc::F_RDLCK;
const WRITE: i32 = libc::F_WRLCK;
const NONE: i32 = libc::F_UNLCK;

#[test]
fn ranges_are_locked_for_all_mounts() {
    let r = rig(1);
    let masters = Masters::of(&r.cluster);
    let (a, b) = (r.path(0, "f"), r.path(1, "f"));
    within(TIMEOUT, move || {
        let (a, other) = (open(&a), open(&b));
        set(&a, WRITE, 0, 10).expect("free");
        assert_eq!(set(&other, READ, 5, 1), Err(Errno::EAGAIN));
        set(&other, WRITE, 10, 10).expect("another range");
        assert_eq!(test(&other, READ, 0, 30), (WRITE, 0, 10));
        assert_eq!(test(&a, WRITE, 0, 0), (WRITE, 10, 10));
        assert_eq!(test(&a, WRITE, 0, 10).0, NONE, "a process's own lock is not a conflict");
        set(&a, NONE, 2, 6).expect("unlock the middle");
        set(&other, READ, 2, 6).expect("free now");
        assert_eq!(set(&a, WRITE, 0, 10), Err(Errno::EAGAIN));
        set(&a, READ, 0, 10).expect("read locks are compatible");
        assert_eq!(test(&other, WRITE, 0, 0), (READ, 0, 10), "the write locks should have merged into one read lock");
        // A waiter gets the lock once its whole range is free.
        let waits = spawn_waiter(b.clone(), (WRITE, 8, 2), &masters);
        set(&a, NONE, 0, 10).expect("unlock");
        let (file, outcome) = waits.join().expect("thread");
        outcome.expect("granted");
        assert_eq!(set(&a, READ, 9, 1), Err(Errno::EAGAIN));
        // Closing any descriptor of a file releases all of the process's POSIX locks on it.
        drop(file);
        set(&a, WRITE, 0, 0).expect("all is free");
    });
    r.finish(&[]);
}

#[test]
fn flock_holds_until_the_last_close() {
    let r = rig(1);
    let (a, b) = (r.path(0, "f"), r.path(1, "f"));
    within(TIMEOUT, move || {
        let (first, other) = (open(&a), open(&b));
        flock(&first, libc::LOCK_EX).expect("free");
        let copy = first.try_clone().expect("dup");
        drop(first);
        let denied = flock(&other, libc::LOCK_SH | libc::LOCK_NB).expect_err("held by the copy");
        assert_eq!(denied.raw_os_error(), Some(libc::EWOULDBLOCK));
        flock(&copy, libc::LOCK_SH).expect("downgrade");
        flock(&other, libc::LOCK_SH | libc::LOCK_NB).expect("shared");
        flock(&other, libc::LOCK_UN).expect("unlock");
        drop(copy);
        // The kernel sends RELEASE asynchronously, so `close` returns before the lock is released.
        let free = || Ok(flock(&other, libc::LOCK_EX | libc::LOCK_NB).is_ok());
        wait_for("the lock of a closed file to go", Duration::from_secs(5), free).expect("free");
    });
    r.finish(&[]);
}

/// Closing a file releases the process's POSIX locks, even if a child has inherited the file. OFD
/// and `flock` locks belong to the open file, so they last until the child closes it too.
#[test]
fn closing_an_inherited_file_releases_only_posix_locks() {
    let r = rig(1);
    let (a, b) = (r.path(0, ""), r.path(1, ""));
    within(TIMEOUT, move || {
        for name in ["posix", "ofd", "flock"] {
            fs::write(a.join(name), "x").expect("write");
        }
        for write in [false, true] {
            let open = |name| OpenOptions::new().read(true).write(write).open(a.join(name)).expect("open");
            let files = ["posix", "ofd", "flock"].map(open);
            let copies = files.each_ref().map(|f| f.try_clone().expect("dup"));
            let heirs = copies.map(|f| Command::new("sleep").arg("1000").stdin(f).spawn().expect("sleep"));
            let [posix, ofd, shared] = files;
            set(&posix, READ, 0, 0).expect("free");
            fcntl(ofd.as_fd(), FcntlArg::F_OFD_SETLK(&range(READ, 0, 0))).expect("free");
            flock(&shared, libc::LOCK_SH).expect("free");
            let others = ["posix", "ofd", "flock"].map(|name| self::open(&b.join(name)));
            assert_eq!(set(&others[0], WRITE, 0, 0), Err(Errno::EAGAIN), "the process has it open");
            // Close `posix` last. Once its lock is released, the other closes have been handled
            // too.
            drop((ofd, shared, posix));
            let free = || Ok(set(&others[0], WRITE, 0, 0).is_ok());
            wait_for("the lock of a process that closed the file to go", Duration::from_secs(5), free).expect("free");
            for held in &others[1..] {
                assert_eq!(set(held, WRITE, 0, 0), Err(Errno::EAGAIN), "the child still has the file open");
            }
            for mut heir in heirs {
                heir.kill().and_then(|()| heir.wait()).expect("end");
            }
            for other in &others {
                let free = || Ok(set(other, WRITE, 0, 0).is_ok());
                wait_for("the lock of a closed file to go", Duration::from_secs(5), free).expect("free");
            }
        }
    });
    r.finish(&[]);
}

/// `flock` releases a shared lock before it waits for the exclusive one, so two holders can both
/// upgrade. `fcntl` keeps the shared lock, so the same sequence is a deadlock.
#[test]
fn concurrent_upgrades_succeed_with_flock_and_deadlock_with_fcntl() {
    let r = rig(1);
    let masters = Masters::of(&r.cluster);
    let (a, b) = (r.path(0, "f"), r.path(1, "f"));
    within(TIMEOUT, move || {
        let (first, second) = (open(&a), open(&b));
        flock(&first, libc::LOCK_SH).expect("free");
        flock(&second, libc::LOCK_SH).expect("shared");
        let waits = std::thread::spawn(move || flock(&first, libc::LOCK_EX).map(|()| first));
        masters.await_waiters(true);
        flock(&second, libc::LOCK_EX).expect("the other has given its lock up");
        assert!(!waits.is_finished(), "one at a time");
        flock(&second, libc::LOCK_UN).expect("unlock");
        let first = waits.join().expect("thread").expect("its turn");
        flock(&first, libc::LOCK_UN).expect("unlock");

        masters.await_waiters(false);
        set(&first, READ, 0, 0).expect("free");
        set(&second, READ, 0, 0).expect("shared");
        let waits = std::thread::spawn(move || wait(&first, WRITE, 0, 0));
        masters.await_waiters(true);
        assert_eq!(wait(&second, WRITE, 0, 0), Err(Errno::EDEADLK));
        drop(second);
        waits.join().expect("thread").expect("the upgrade succeeds after the other reader closes");
    });
    r.finish(&[]);
}

#[test]
fn a_deadlock_between_two_mounts_is_detected() {
    let r = rig(1);
    let masters = Masters::of(&r.cluster);
    let paths = [(0, "x"), (1, "y"), (0, "y"), (1, "x")].map(|(m, n)| r.path(m, n));
    within(TIMEOUT, move || {
        let [ax, by, ay, bx] = paths;
        let (x, y) = (open(&ax), open(&by));
        set(&x, WRITE, 0, 1).expect("a has x");
        set(&y, WRITE, 0, 1).expect("b has y");
        let waits = spawn_waiter(ay, (WRITE, 0, 1), &masters);
        let bx = open(&bx);
        assert_eq!(wait(&bx, WRITE, 0, 1), Err(Errno::EDEADLK));
        set(&y, NONE, 0, 1).expect("b unlocks y");
        waits.join().expect("thread").1.expect("a has both");
    });
    r.finish(&[]);
}

#[test]
fn a_signal_interrupts_a_lock_wait() {
    let r = rig(1);
    let masters = Masters::of(&r.cluster);
    let (a, b) = (r.path(0, "f"), r.path(1, "f"));
    within(TIMEOUT, move || {
        let held = open(&a);
        flock(&held, libc::LOCK_EX).expect("free");
        for signal in [nix::sys::signal::SIGTERM, nix::sys::signal::SIGKILL] {
            let mut child = Command::new("flock").arg(&b).arg("true").spawn().expect("flock(1)");
            masters.await_waiters(true);
            assert!(child.try_wait().expect("wait").is_none(), "the waiter should still be blocked");
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(child.id() as i32), signal).expect("kill");
            let end = Instant::now() + Duration::from_secs(5);
            while child.try_wait().expect("wait").is_none() {
                assert!(Instant::now() < end, "{signal} did not interrupt the wait");
                std::thread::sleep(Duration::from_millis(20));
            }
            masters.await_waiters(false);
        }
        // The interrupted requests must have been cancelled.
        flock(&held, libc::LOCK_UN).expect("unlock");
        flock(&open(&b), libc::LOCK_EX | libc::LOCK_NB).expect("nobody has it");
    });
    r.finish(&[]);
}

/// Another mount may have taken a lost lock, so its owner must not go on unaware.
#[test]
fn a_lost_lock_fails_the_files_io() {
    let mut r = rig(1);
    let (path, other) = (r.path(0, "f"), r.path(0, "g"));
    let (mut locked, mut reader, mut second, path) = within(TIMEOUT, move || {
        fs::write(&other, "cached").expect("write");
        let (locked, reader) = (open(&path), File::open(&other).expect("open"));
        set(&locked, WRITE, 0, 0).expect("free");
        flock(&reader, libc::LOCK_SH).expect("free");
        assert_eq!(fs::read(other).expect("read"), b"cached");
        (locked, reader, open(&path), path)
    });
    r.cluster.masters[0].kill_and_wipe().and_then(|()| r.cluster.start_masters()).expect("a new master");
    wait_for("the loss", TIMEOUT, || Ok(r.mounts[0].log()?.contains("advisory locks were lost"))).expect("lost");
    within(TIMEOUT, move || {
        let errno = |result: io::Result<usize>| result.map_err(|e| e.raw_os_error());
        let others = std::process::Command::new("sh").args(["-c", "echo no lock >> $0"]).arg(path).status();
        assert!(others.expect("sh").success(), "another process has lost nothing");
        assert_eq!(errno(second.write(b"lost")), Err(Some(libc::EIO)));
        assert_eq!(errno(locked.write(b"lost")), Err(Some(libc::EIO)));
        assert_eq!(errno(locked.read(&mut [0; 4])), Err(Some(libc::EIO)));
        assert_eq!(errno(locked.sync_all().map(|()| 0)), Err(Some(libc::EIO)));
        assert_eq!(errno(reader.read(&mut [0; 4])), Err(Some(libc::EIO)));
        wait(&locked, WRITE, 0, 0).expect("lock again");
        assert_eq!(errno(locked.write(b"held")), Ok(4));
        assert_eq!(errno(second.write(b"held")), Ok(4));
    });
    r.mounts.into_iter().for_each(|m| m.unmount().expect("unmount"));
}

/// Locks survive a leader change. When a mount dies, its locks pass to the waiters within the lease
/// time.
#[test]
fn locks_outlive_leaders_but_not_their_mounts() {
    let mut r = rig(3);
    let masters = Masters::of(&r.cluster);
    let (a, b) = (r.path(0, "f"), r.path(1, "f"));
    let masters_copy = masters.clone();
    let (_held, waits) = within(TIMEOUT, move || {
        let held = open(&a);
        set(&held, WRITE, 0, 0).expect("free");
        (held, spawn_waiter(b, (WRITE, 0, 0), &masters_copy))
    });
    let leader = r.cluster.leader().expect("leader");
    r.cluster.masters[leader].kill();
    let next = || Ok(r.cluster.leader().is_ok_and(|l| l != leader));
    wait_for("another leader", TIMEOUT, next).expect("elected");
    masters.await_waiters(true);
    assert!(!waits.is_finished(), "the lock must survive the leader change");
    r.mounts[0].kill();
    let (b, outcome) = within(TIMEOUT, move || waits.join().expect("thread"));
    outcome.expect("granted");
    // A mount whose session starts under the new leader must see the existing lock too.
    let source = format!("file://{}", r._dir.path().display());
    let third = Mount::start(&source, &["rw", &r.cluster.option()], &[]).expect("mount");
    let c = third.path.join("f");
    within(TIMEOUT, move || {
        let c = open(&c);
        assert_eq!(set(&c, READ, 0, 1), Err(Errno::EAGAIN));
        set(&b, NONE, 0, 0).expect("unlock");
        set(&c, READ, 0, 1).expect("free");
    });
    third.finish(&[]).expect("log");
    r.mounts.remove(0);
    r.finish(&[]);
}

/// The successor cannot open its own session until it has restored its state, however long that
/// takes.
#[test]
fn locks_outlive_a_takeover_that_takes_longer_than_a_lease() {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("a store");
    store.put("b", "f", "x");
    let mounts = [source.mount(&["rw"]), source.mount(&["rw"])];
    let paths = mounts.each_ref().map(|m| m.path.join("f"));
    let [held, other] = within(TIMEOUT, move || paths.map(|path| open(&path)));
    flock(&held, libc::LOCK_EX).expect("free");
    let slow = Action::Latency { ms: 13_000 };
    store.fault(Fault::on("head", slow).keys("f").lasting(Duration::from_secs(13)));
    mounts[0].kill_server();
    let killed = Instant::now();
    within(TIMEOUT, move || {
        held.metadata().and_then(|_| held.write_at(b"y", 0)).expect("the holder may go on");
        assert!(killed.elapsed() > Duration::from_secs(12), "the store has not held up the takeover");
        assert_eq!(flock(&other, libc::LOCK_EX | libc::LOCK_NB).map_err(|e| e.kind()), Err(io::ErrorKind::WouldBlock));
    });
    mounts.into_iter().for_each(|m| m.unmount().expect("unmount"));
}

/// SQLite takes byte-range locks for every transaction. Two mounts update one database
/// concurrently.
#[test]
fn sqlite_transactions_from_two_mounts_are_serialized() {
    let dir = scratch("locks").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let mount = || Mount::start(&server.url(), &["rw", &cluster.option()], &[]).expect("mount");
    let mounts = [mount(), mount()];
    let script = r#"
import sqlite3, sys, random, time
db = sqlite3.connect(sys.argv[1], timeout=100, isolation_level=None)
db.execute("create table if not exists t (n integer)")
for i in range(40):
    while True:
        try:
            db.execute("begin immediate")
            n = db.execute("select count(*), coalesce(max(n), 0) from t").fetchone()
            assert n[0] == n[1], n
            db.execute("insert into t values (?)", (n[0] + 1,))
            db.execute("commit")
            break
        except sqlite3.OperationalError as e:
            if "locked" not in str(e): raise
            if db.in_transaction: db.execute("rollback")
            time.sleep(random.random() * 0.02)
"#;
    let writers: Vec<_> = mounts
        .iter()
        .map(|m| {
            let python = venv::program("python").expect("python (./run setup)");
            Command::new(python).args(["-c", script]).arg(m.path.join("db")).spawn().expect("python")
        })
        .collect();
    let path = mounts[0].path.join("db");
    within(TIMEOUT, move || {
        for mut w in writers {
            assert!(w.wait().expect("wait").success());
        }
        assert!(fs::metadata(path).expect("db").len() > 0);
    });
    let path = mounts[1].path.join("db");
    let counted = within(TIMEOUT, move || {
        let python = venv::program("python").expect("python");
        let script = "import sqlite3,sys; db=sqlite3.connect(sys.argv[1]); print(db.execute('select count(*), max(n) from t').fetchone(), db.execute('pragma integrity_check').fetchone()[0])";
        Command::new(python).args(["-c", script]).arg(path).output().expect("python")
    });
    assert_eq!(String::from_utf8_lossy(&counted.stdout).trim(), "(80, 80) ok");
    mounts.into_iter().for_each(|m| m.finish(&[]).expect("log"));
}

/// Runs `load` on one file, and checks that a lock on another file of the mount outlives it.
fn spare_other_locks(load: impl FnOnce(&Path) + Send + 'static) {
    let rig = rig(1);
    let records = rig.path(0, "records");
    let log_here = rig.path(0, "log");
    let log_there = rig.path(1, "log");
    within(TIMEOUT, move || {
        let log = open(&log_here);
        flock(&log, libc::LOCK_EX).expect("flock");
        load(&records);
        log.write_all_at(b"x", 0).expect("a write under the lock");
        let rival = flock(&open(&log_there), libc::LOCK_EX | libc::LOCK_NB);
        assert_eq!(rival.expect_err("the lock is held").kind(), io::ErrorKind::WouldBlock);
    });
    rig.finish(&[]);
}

#[test]
fn threads_that_lock_records_keep_the_session() {
    spare_other_locks(|path| {
        let file = open(path);
        std::thread::scope(|scope| {
            for thread in 0..128 {
                let file = &file;
                scope.spawn(move || {
                    for _ in 0..50 {
                        wait(file, WRITE, 2 * thread, 1).expect("lock");
                        set(file, NONE, 2 * thread, 1).expect("unlock");
                    }
                });
            }
        });
    });
}

#[test]
fn an_owner_with_too_many_ranges_gets_enolck() {
    spare_other_locks(|path| {
        let file = open(path);
        set(&file, WRITE, 0, 0).expect("lock the whole file");
        let most = LOCKS_MAX as i64;
        // An unlock waits until the masters have a list of all the owner's ranges. One thread would
        // send thousands of long lists, but threads that unlock together share each of them.
        let threads = 64;
        std::thread::scope(|scope| {
            for first_hole in 1..=threads {
                let file = &file;
                scope.spawn(move || {
                    for hole in (first_hole..most).step_by(threads as usize) {
                        set(file, NONE, 2 * hole, 1).expect("split a range");
                    }
                });
            }
        });
        assert_eq!(set(&file, NONE, 2 * most, 1), Err(Errno::ENOLCK));
        assert_eq!(set(&file, READ, 2 * most, 1), Err(Errno::ENOLCK));
        set(&file, NONE, 0, 100).expect("unlock whole ranges");
        set(&file, READ, 2 * most, 1).expect("lock again");
    });
}

/// Returns once another mount can lock the whole of `file`, which takes a moment after a `close`.
fn await_free(file: &File) {
    wait_for("the lock of a closed file to go", Duration::from_secs(5), || Ok(set(file, WRITE, 0, 0).is_ok()))
        .expect("free");
}

#[test]
fn a_read_only_mount_locks_for_all_mounts() {
    type Take = fn(&File) -> bool;
    let posix: Take = |file| set(file, READ, 0, 0).is_ok();
    let whole: Take = |file| flock(file, libc::LOCK_SH | libc::LOCK_NB).is_ok();
    let ofd: Take = |file| fcntl(file.as_fd(), FcntlArg::F_OFD_SETLK(&range(READ, 0, 0))).is_ok();
    for kind in ["file", "nfs", "s3"] {
        let source = Source::new(kind);
        let writer = source.mount(&["rw"]);
        let reader = source.mount(&[]);
        for (name, take) in [("posix", posix), ("flock", whole), ("ofd", ofd)] {
            println!("{kind}, {name}");
            let there = writer.path.join(name);
            let here = reader.path.join(name);
            within(TIMEOUT, move || {
                fs::write(&there, "old").expect("write");
                let theirs = open(&there);
                let ours = File::open(&here).expect("open");
                assert_eq!(io::read_to_string(&ours).expect("read"), "old");
                set(&theirs, WRITE, 0, 0).expect("free");
                assert!(!take(&ours), "the writer's lock should exclude the reader");
                theirs.write_all_at(b"newer", 0).expect("write");
                set(&theirs, NONE, 0, 0).expect("unlock");
                assert!(take(&ours));
                let mut read = [0; 5];
                ours.read_exact_at(&mut read, 0).expect("read");
                assert_eq!(&read, b"newer");
                assert_eq!(set(&theirs, WRITE, 0, 0), Err(Errno::EAGAIN));
                drop(ours);
                await_free(&theirs);
            });
        }
        reader.finish(&[]).expect("log");
        writer.finish(&[]).expect("log");
    }
}

#[test]
fn a_readers_flock_outlasts_its_first_descriptor_and_a_takeover() {
    let source = Source::new("file");
    let writer = source.mount(&["rw"]);
    let reader = source.mount(&[]);
    let there = writer.path.join("f");
    let here = reader.path.join("f");
    let (theirs, ours) = within(TIMEOUT, move || {
        let theirs = open(&there);
        let first = File::open(here).expect("open");
        flock(&first, libc::LOCK_SH).expect("free");
        (theirs, first.try_clone().expect("dup"))
    });
    reader.kill_server();
    let path = reader.path.join("absent");
    within(TIMEOUT, move || {
        assert!(!path.exists());
        // The mount looks for closed files several times meanwhile.
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(set(&theirs, WRITE, 0, 0), Err(Errno::EAGAIN));
        drop(ours);
        await_free(&theirs);
    });
    reader.unmount().expect("unmount");
    writer.finish(&[]).expect("log");
}
