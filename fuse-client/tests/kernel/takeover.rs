//! Tests takeovers, in which successive daemons serve one mount.
//!
//! The test keeps the FUSE connection open, as a supervisor would, and reads from the mount. Each
//! daemon process is this test binary, started again with a role in its environment.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use efc_fuse::kernel::{InitRecord, Mount, Predecessor, ReadReply, Session, SessionConfig, adopt};

use crate::support::*;

const ROLE: &str = "EFC_KERNEL_TEST_ROLE";
const RECORD: &str = "EFC_KERNEL_TEST_RECORD";

/// Returns a file system that delays its replies to reads, so that some are always in flight.
fn slow_fs(delay: Duration) -> MemFs {
    let mut fs = MemFs::new();
    fs.on_read = Some(Box::new(move |fs, node, at, reply| {
        let data = fs.data(node).expect("file");
        std::thread::spawn(move || {
            std::thread::sleep(delay);
            let end = (at.offset as usize + at.size as usize).min(data.len());
            reply.bytes(&data[(at.offset as usize).min(end)..end]);
        });
    }));
    fs
}

/// The entry point of a daemon process. Without a role, it only checks that the test binary can
/// start itself.
#[test]
fn process_entry() {
    let Ok(role) = std::env::var(ROLE) else {
        let out = Command::new(std::env::current_exe().expect("self"))
            .args(["takeover::process_entry", "--exact", "--nocapture"])
            .env(ROLE, "nobody")
            .output()
            .expect("runs");
        assert!(String::from_utf8_lossy(&out.stdout).contains("no role nobody"), "{out:?}");
        return;
    };
    let config = SessionConfig::default();
    let fs = Arc::new(slow_fs(Duration::from_millis(5)));
    let inherited = || std::io::stdin().as_fd().try_clone_to_owned().expect("fd");
    let session = match role.as_str() {
        "first" => Session::start(fs, inherited(), (0, 0), &config).expect("starts"),
        "adopt" => {
            let record = std::env::var(RECORD).expect("record");
            let record = InitRecord::from_bytes(record.as_bytes()).expect("record");
            adopt(fs, Predecessor { connection: inherited(), record, request_log: None }, &config, |_| Ok(()))
                .expect("adopts")
        }
        other => return println!("no role {other}"),
    };
    println!("\nSERVING {}", String::from_utf8(session.init_record().to_bytes().expect("record")).expect("text"));
    std::io::stdout().flush().expect("stdout");
    let mut ended = session.ended();
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(async { ended.wait_for(Option::is_some).await.map(drop) }).expect("ends");
}

/// A daemon process, which is killed on drop.
struct Daemon {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Daemon {
    fn start(role: &str, fd: OwnedFd, record: &str) -> Daemon {
        let mut child = Command::new(std::env::current_exe().expect("self"))
            .args(["takeover::process_entry", "--exact", "--nocapture"])
            .envs([(ROLE, role), (RECORD, record)])
            .stdin(Stdio::from(fd))
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawns");
        let (tx, lines) = mpsc::channel();
        let stdout = child.stdout.take().expect("stdout");
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if tx.send(line).is_err() {
                    break;
                }
            }
        });
        Daemon { child, lines }
    }

    /// Waits for an output line that starts with `word` and returns the rest of the line.
    fn expect(&self, word: &str) -> String {
        let deadline = Instant::now() + LIMIT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = self.lines.recv_timeout(left).unwrap_or_else(|e| panic!("daemon did not print {word}: {e}"));
            if let Some(rest) = line.strip_prefix(word) {
                return rest.trim().to_string();
            }
        }
    }

    /// Waits until the daemon serves the mount and returns its INIT record.
    fn serving(&self) -> String {
        self.expect("SERVING")
    }

    fn kill(mut self) {
        self.child.kill().expect("kills");
        self.child.wait().expect("waits");
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|s| s.is_none()) {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
    }
}

/// Eight threads that read without the page cache and compare every byte.
struct Readers {
    stop: Arc<AtomicBool>,
    reads: Arc<AtomicU64>,
    longest_us: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Readers {
    fn start(dir: &Path) -> Readers {
        let (stop, reads, longest_us) = (Arc::default(), Arc::default(), Arc::default());
        let node = |name: &str| MemFs::new().node(name);
        let files = ["files/114688", "files/1048579", "files/4096"].map(|name| {
            let size = name.split_once('/').expect("size").1.parse().expect("size");
            (dir.join(name), content(node(name), size))
        });
        let threads = (0..8usize)
            .map(|seed| {
                let (stop, reads, longest): (Arc<AtomicBool>, Arc<AtomicU64>, Arc<AtomicU64>) =
                    (Arc::clone(&stop), Arc::clone(&reads), Arc::clone(&longest_us));
                let (path, expected) = files[seed % 3].clone();
                std::thread::spawn(move || {
                    let mut at = seed * 4096;
                    let mut buffer = vec![0u8; 65_536];
                    while !stop.load(SeqCst) {
                        at = (at + 40_960) % expected.len();
                        let want = buffer.len().min(expected.len() - at);
                        let begun = Instant::now();
                        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(&path).expect("opens");
                        file.read_exact_at(&mut buffer[..want], at as u64).expect("reads");
                        assert_eq!(buffer[..want], expected[at..at + want], "wrong bytes at {at}");
                        longest.fetch_max(begun.elapsed().as_micros() as u64, SeqCst);
                        reads.fetch_add(1, SeqCst);
                    }
                })
            })
            .collect();
        Readers { stop, reads, longest_us, threads }
    }

    /// Waits for 200 more reads. By then, every thread has probably made progress.
    fn progress(&self) {
        let (from, deadline) = (self.reads.load(SeqCst), Instant::now() + LIMIT);
        while self.reads.load(SeqCst) < from + 200 {
            assert!(Instant::now() < deadline, "readers are stuck at {from} reads");
            assert!(self.threads.iter().all(|t| !t.is_finished()), "a reader failed");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops the readers and returns the number of reads and the longest latency. Panics if any
    /// reader failed.
    fn finish(self) -> (u64, Duration) {
        self.stop.store(true, SeqCst);
        for thread in self.threads {
            thread.join().expect("a reader failed");
        }
        (self.reads.load(SeqCst), Duration::from_micros(self.longest_us.load(SeqCst)))
    }
}

/// A mount whose connection the test keeps open, as a supervisor would.
struct SupervisedMount {
    mount: Mount,
    fd: OwnedFd,
    dir: tempfile::TempDir,
}

impl SupervisedMount {
    fn new() -> SupervisedMount {
        let dir = tempfile::tempdir().expect("dir");
        let (mount, fd) = Mount::new(&mount_config(dir.path()), |_| Ok(())).expect("mounts");
        SupervisedMount { mount, fd, dir }
    }

    fn fd(&self) -> OwnedFd {
        self.fd.try_clone().expect("fd")
    }
}

impl Drop for SupervisedMount {
    fn drop(&mut self) {
        // Abort even if the test passed, because callers would hang once the daemon is killed.
        if let Err(e) = self.mount.abort() {
            eprintln!("abort: {e}");
        }
        tear_down(&self.mount);
    }
}

#[test]
fn readers_do_not_notice_that_a_process_is_killed() {
    let supervised = SupervisedMount::new();
    let mut daemon = Daemon::start("first", supervised.fd(), "");
    let record = daemon.serving();
    let path = supervised.dir.path().to_path_buf();
    guarded(&supervised.mount, move || assert_eq!(names(&path).len(), 3));
    let readers = Readers::start(supervised.dir.path());
    readers.progress();
    // Each reply takes 5 ms, so the eight readers have requests in flight at every kill.
    for _ in 0..3 {
        daemon.kill();
        daemon = Daemon::start("adopt", supervised.fd(), &record);
        assert_eq!(daemon.serving(), record);
        readers.progress();
    }
    let (reads, longest) = readers.finish();
    println!("{reads} reads, none failed, the longest took {longest:?}");
    drop(daemon);
}

/// Starts a session for `fs` on the connection of `session`, which must have been drained.
fn succeed(session: &Session, fs: Arc<MemFs>) -> Arc<Session> {
    let from = Predecessor {
        connection: session.fd().try_clone_to_owned().expect("fd"),
        record: session.init_record().clone(),
        request_log: session.request_log().map(|log| log.try_clone_to_owned().expect("fd").into()),
    };
    adopt(fs, from, &SessionConfig::default(), |_| Ok(())).expect("adopts")
}

/// Returns a file system that passes the reply of each read to the test.
fn withholding_fs() -> (MemFs, mpsc::Receiver<ReadReply>) {
    let (replies, withheld) = mpsc::channel();
    let mut fs = MemFs::new();
    fs.on_read = Some(Box::new(move |_, _, _, reply| replies.send(reply).expect("kept")));
    (fs, withheld)
}

/// The read passes through two successors. Answered requests stay in the log, and must not run.
#[test]
fn only_unanswered_requests_reach_the_successor_marked_as_resent() {
    for baseline in [false, true] {
        let (fs, withheld) = withholding_fs();
        let m = TestMount::with(fs, |_| {}, SessionConfig { baseline, ..SessionConfig::default() });
        assert_eq!(m.session().request_log().is_some(), baseline);
        let (path, other) = (m.path("files/4095"), m.path("files/1"));
        let file = m.guarded(move || File::open(path).and_then(|file| other.metadata().map(|_| file))).expect("open");
        let reader = std::thread::spawn(move || {
            let mut data = vec![0; 4095];
            file.read_exact_at(&mut data, 0).map(|()| data)
        });
        let leave = |session: &Session, withheld: mpsc::Receiver<ReadReply>| {
            let kept = withheld.recv_timeout(LIMIT).expect("the read arrives");
            // The thread that has answered the last lookup may not have finished yet.
            assert_eq!(session.drain(Duration::from_secs(1)).expect("drains").left, 1);
            // The drained session must discard this late reply.
            kept.bytes(b"wrong");
        };
        leave(m.session(), withheld);
        let (fs, withheld) = withholding_fs();
        let fs = Arc::new(fs);
        let second = succeed(m.session(), fs.clone());
        leave(&second, withheld);
        assert_eq!((fs.count("lookup"), fs.count("resent read")), (0, 1), "baseline: {baseline}");
        let fs = Arc::new(MemFs::new());
        let third = succeed(&second, fs.clone());
        assert!(third.is_adopted());
        assert_eq!(reader.join().expect("joins").expect("reads"), content(m.fs.node("files/4095"), 4095));
        assert_eq!(fs.count("resent read"), 1, "the read should be marked as resent");
        let path = m.path("files/1");
        assert_eq!(m.guarded(move || std::fs::read(path)).expect("reads").len(), 1);
    }
}
