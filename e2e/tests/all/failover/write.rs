//! Tests failover of read-write mounts. Every operation must take effect exactly once, even if the
//! mount process dies while handling it.

use super::upgrade::history;
use efc_e2e::load::{Load, LoadStep, TIMEOUT};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, s3_with_bucket, sized, within};
use efc_testkit::oss::OssServer;
use efc_testkit::{Ganesha, assert_in_time, scratch};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The length of one log record in bytes.
const RECORD: usize = 64;

/// The credentials for the test object store.
pub(super) const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "efckey"), ("AWS_SECRET_ACCESS_KEY", "efcsecret")];

/// The origin that a test mounts.
pub(super) enum TestOrigin {
    Dir(tempfile::TempDir),
    Nfs(tempfile::TempDir, Ganesha),
    Bucket(Box<OssServer>),
}

/// Two read-write mounts of one origin. Tests disrupt `mount` and observe through `other`.
pub(super) struct WriteFixture {
    pub(super) mount: Mount,
    pub(super) other: Mount,
    pub(super) cluster: Cluster,
    pub(super) origin: TestOrigin,
}

impl TestOrigin {
    fn start(origin: &str) -> TestOrigin {
        let dir = || scratch("failover").expect("scratch");
        match origin {
            "file" => TestOrigin::Dir(dir()),
            "nfs" | "nfs4" => {
                let dir = dir();
                let server = Ganesha::of_kind(origin, dir.path()).expect("a kind of NFS");
                TestOrigin::Nfs(dir, server)
            }
            _ => {
                let server = s3_with_bucket();
                TestOrigin::Bucket(Box::new(server))
            }
        }
    }

    pub(super) fn url(&self) -> String {
        match self {
            TestOrigin::Dir(dir) => format!("file://{}", dir.path().display()),
            TestOrigin::Nfs(_, server) => server.url(),
            TestOrigin::Bucket(_) => "s3://b".into(),
        }
    }

    pub(super) fn options(&self) -> Vec<String> {
        match self {
            TestOrigin::Dir(_) => vec!["umask=000".into()],
            TestOrigin::Nfs(_, server) => vec![format!("mount_port={}", server.mount_port())],
            TestOrigin::Bucket(server) => {
                vec![format!("endpoint={}", server.endpoint()), "region=us-east-1".into(), "umask=000".into()]
            }
        }
    }

    fn has_links(&self) -> bool {
        !matches!(self, TestOrigin::Bucket(_))
    }

    /// Returns the names of EFC's internal files at the origin.
    pub(super) fn internal_files(&self) -> Vec<String> {
        let names: Vec<String> = match self {
            TestOrigin::Dir(dir) | TestOrigin::Nfs(dir, _) => {
                let names = fs::read_dir(dir.path()).expect("origin").map(|e| e.expect("entry").file_name());
                names.map(|n| n.to_string_lossy().into_owned()).collect()
            }
            TestOrigin::Bucket(server) => {
                server.keys("b").iter().map(|k| String::from_utf8_lossy(k).into_owned()).collect()
            }
        };
        // Ignore leftovers of dead processes, which are only cleaned up after a minute.
        let swept = |n: &String| n.starts_with(".efc/uploads-") || n.starts_with(".efc/probe-");
        names.into_iter().filter(|n| n.contains(".efc") && !swept(n)).collect()
    }
}

pub(super) fn rig(origin: &str, more: &[&str]) -> WriteFixture {
    let origin = TestOrigin::start(origin);
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let mut options = vec!["rw".to_string(), cluster.option()];
    options.extend(origin.options());
    options.extend(more.iter().map(ToString::to_string));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let start = || Mount::start(&origin.url(), &options, &KEYS).expect("mount");
    let (mount, other) = (start(), start());
    WriteFixture { mount, other, cluster, origin }
}

/// Returns a step that appends a numbered record. It regularly checks the file's size to detect
/// lost or duplicated records.
pub(super) fn appends(path: PathBuf) -> LoadStep {
    let mut file = OpenOptions::new().append(true).create(true).open(path.join("log")).expect("create");
    let mut n = 0u64;
    Box::new(move || {
        file.write_all(format!("{n:0w$}\n", w = RECORD - 1).as_bytes()).expect("append");
        n += 1;
        if n.is_multiple_of(50) {
            assert_eq!(fs::metadata(path.join("log")).expect("stat").len(), n * RECORD as u64);
        }
    })
}

pub(super) fn check_log(path: &Path) {
    let log = fs::read(path.join("log")).expect("read");
    for (n, record) in log.chunks(RECORD).enumerate() {
        assert_eq!(std::str::from_utf8(record).expect("text"), format!("{n:0w$}\n", w = RECORD - 1), "record {n}");
    }
}

/// Returns a step that creates, renames and removes entries, and verifies the results.
pub(super) fn names(path: PathBuf, has_links: bool) -> LoadStep {
    let mut n = 0;
    Box::new(move || {
        n += 1;
        let dir = path.join(format!("dir{n}"));
        let at = |name: &str| dir.join(name);
        fs::create_dir(&dir).expect("mkdir");
        drop(File::create_new(at("a")).expect("create"));
        fs::write(at("b"), "b").expect("write");
        if has_links {
            fs::hard_link(at("a"), at("c")).expect("link");
        }
        symlink("a", at("s")).expect("symlink");
        fs::rename(at("b"), at("a")).expect("rename");
        assert_eq!(fs::metadata(at("b")).err().map(|e| e.kind()), Some(ErrorKind::NotFound));
        assert_eq!(fs::read(at("s")).expect("read"), b"b");
        let moved = path.join(format!("moved{n}"));
        fs::rename(&dir, &moved).expect("rename");
        let names = if has_links { &["a", "c", "s"][..] } else { &["a", "s"] };
        let mut seen: Vec<_> = fs::read_dir(&moved).expect("list").map(|e| e.expect("entry").file_name()).collect();
        seen.sort();
        assert_eq!(seen, names);
        names.iter().for_each(|name| fs::remove_file(moved.join(name)).expect("unlink"));
        fs::remove_dir(&moved).expect("rmdir");
    })
}

/// Returns a step that writes to an open file at a random offset and compares the file with an
/// in-memory model.
pub(super) fn changes(path: PathBuf) -> LoadStep {
    const LEN: usize = 200_000;
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path.join("model"));
    let file = file.expect("create");
    let mut model = vec![0u8; LEN];
    file.set_len(LEN as u64).expect("truncate");
    let mut seed = 1u64;
    Box::new(move || {
        seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        let (at, n) = ((seed >> 20) as usize % (LEN - 9000), (seed >> 50) as usize % 9000 + 1);
        let bytes = vec![(seed >> 30) as u8; n];
        file.write_all_at(&bytes, at as u64).expect("write");
        model[at..at + n].copy_from_slice(&bytes);
        if seed.is_multiple_of(7) {
            file.sync_all().expect("sync");
        }
        let at = (seed >> 10) as usize % (LEN - 30_000);
        let mut got = vec![0; 30_000];
        file.read_exact_at(&mut got, at as u64).expect("read");
        assert!(got == model[at..at + 30_000], "the file is not what was written");
    })
}

/// Returns a step that keeps using an open file after removing or replacing it.
fn unnamed(path: PathBuf) -> LoadStep {
    let mut n = 0;
    Box::new(move || {
        n += 1;
        let at = path.join("unnamed");
        let open = || OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&at).expect("create");
        let file = open();
        file.write_all_at(b"first", 0).expect("write");
        if n % 2 == 0 {
            fs::remove_file(&at).expect("unlink");
        } else {
            fs::write(path.join("next"), "next").expect("write");
            fs::rename(path.join("next"), &at).expect("rename");
        }
        for i in 0..20 {
            file.write_all_at(b"!", 5 + i).expect("write");
        }
        let mut got = vec![0; 25];
        file.read_exact_at(&mut got, 0).expect("read");
        assert_eq!(got, b"first!!!!!!!!!!!!!!!!!!!!");
        assert_eq!(file.metadata().expect("stat").nlink(), 0);
        assert_eq!(at.exists(), n % 2 != 0);
    })
}

/// Returns a step that fills a directory and then removes its entries while listing it.
pub(super) fn trees(path: PathBuf) -> LoadStep {
    Box::new(move || {
        let at = path.join("tree");
        fs::create_dir(&at).expect("mkdir");
        for i in 0..150 {
            fs::write(at.join(format!("a file with a long name, so that pages are short {i}")), [i]).expect("write");
        }
        fs::remove_dir_all(&at).expect("rm -r");
    })
}

/// Locks a file on one mount. Returns a step that checks that the other mount cannot lock it.
pub(super) fn locked(mine: PathBuf, others: PathBuf) -> LoadStep {
    let file = File::create(mine.join("locked")).expect("create");
    let held = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, e)| e).expect("lock");
    let theirs = OpenOptions::new().write(true).open(others.join("locked")).expect("open");
    let mut theirs = Some(theirs);
    Box::new(move || {
        let _keep = &held;
        let Some(file) = theirs.take() else { return };
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(_) => panic!("a lock that is held was given to another mount"),
            Err((file, e)) => {
                assert_eq!(e, nix::errno::Errno::EWOULDBLOCK);
                theirs = Some(file);
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    })
}

fn kills() -> u64 {
    sized(200, 12)
}

/// Starts one thread for each of the workloads above.
pub(super) fn writers(r: &WriteFixture) -> Load {
    let (path, others, has_links) = (r.mount.path.clone(), r.other.path.clone(), r.has_links());
    Load::start(6, move |t| match t {
        0 => appends(path.clone()),
        1 => names(path.clone(), has_links),
        2 => changes(path.clone()),
        3 => unnamed(path.clone()),
        4 => trees(path.clone()),
        _ => locked(path.clone(), others.clone()),
    })
}

impl WriteFixture {
    /// Verifies the appended log through both mounts and then unmounts. Call this after the writers
    /// have stopped.
    pub(super) fn finish(self, expected: &[&str]) {
        for path in [self.mount.path.clone(), self.other.path.clone()] {
            within(TIMEOUT, move || check_log(&path));
        }
        self.unmount(expected);
    }

    /// Returns whether the origin supports hard links.
    pub(super) fn has_links(&self) -> bool {
        self.origin.has_links()
    }

    /// Unmounts both mounts, checks their logs, and asserts that no internal files remain at the
    /// origin.
    pub(super) fn unmount(self, expected: &[&str]) {
        self.mount.finish(expected).expect("log");
        self.other.finish(&[]).expect("log");
        assert_eq!(self.origin.internal_files(), [""; 0]);
        drop(self.cluster);
    }
}

fn storm(origin: &str, more: &[&str], kills: u64) {
    let r = rig(origin, more);
    let load = writers(&r);
    for n in 0..kills {
        load.advance(30 + (n * 37) % 50);
        if n % 10 == 5 {
            r.mount.kill_supervisor().expect("another supervisor");
            load.advance(20);
        }
        load.kill(&r.mount);
        if n % 4 == 3 {
            r.mount.wait_until_stable().expect("alive");
        }
    }
    println!("{origin}: {kills} kills, longest step {:?}", load.finish());
    r.finish(&["the mount process is gone", "the supervisor of this mount died"]);
}

#[test]
fn writes_to_a_directory_happen_exactly_once_across_kills() {
    storm("file", &[], kills());
}

#[test]
fn writes_to_an_nfs_export_happen_exactly_once_across_kills() {
    storm("nfs", &[], kills());
}

#[test]
fn writes_over_nfs4_happen_exactly_once_across_kills() {
    storm("nfs4", &[], kills());
}

#[test]
fn deferred_changes_to_an_nfs_export_happen_exactly_once_across_kills() {
    storm("nfs", &["writeback"], kills());
}

#[test]
fn writes_to_a_bucket_happen_exactly_once_across_kills() {
    storm("s3", &[], kills());
}

#[test]
fn writes_with_writeback_happen_exactly_once_across_kills() {
    storm("s3", &["writeback"], kills());
}

/// The kernel does not resend requests here, as before Linux 6.9.
#[test]
fn writes_to_a_directory_happen_exactly_once_without_resend() {
    storm("file", &["baseline_kernel"], sized(500, 12));
}

#[test]
fn writes_to_a_bucket_happen_exactly_once_without_resend() {
    storm("s3", &["baseline_kernel"], sized(500, 12));
}

/// The journal knows each file as it was created. Without leases, no request refreshes it before
/// the read.
#[test]
fn files_that_are_open_across_a_kill_keep_their_content_without_leases() {
    for origin in ["file", "nfs", "s3"] {
        let source = Source::new(origin);
        let m = source.mount(&["rw", "consistency=ttl=60"]);
        let path = m.path.clone();
        let files = within(TIMEOUT, move || {
            let written = |name: &str| {
                fs::write(path.join(name), name).expect("write");
                File::open(path.join(name)).expect("open")
            };
            let files = ["named", "removed"].map(|name| (name, written(name)));
            fs::remove_file(path.join("removed")).expect("unlink");
            files.iter().for_each(|(_, file)| assert!(file.metadata().expect("stat").len() > 0));
            files
        });
        m.kill_server();
        within(TIMEOUT, move || {
            for (name, file) in files {
                let mut content = [0; 16];
                let length = file.read_at(&mut content, 0).expect("read");
                assert_eq!(&content[..length], name.as_bytes(), "{origin}");
            }
        });
        m.finish(&["the mount process is gone"]).expect("log");
    }
}

/// The journal does not record sizes, and `SEEK_HOLE` makes the kernel fetch no attributes.
#[test]
fn a_seek_for_a_hole_after_a_takeover_finds_the_end_of_the_file() {
    let r = rig("s3", &["rw"]);
    let path = r.mount.path.join("f");
    let file = within(TIMEOUT, move || {
        fs::write(&path, [1; 9000]).expect("write");
        let file = fs::File::open(&path).expect("open");
        nix::unistd::truncate(&path, 537).expect("truncate");
        file
    });
    r.mount.wait_until_stable().expect("alive");
    r.mount.kill_server();
    assert_eq!(within(TIMEOUT, move || nix::unistd::lseek(&file, 0, nix::unistd::Whence::SeekHole)), Ok(537));
    r.unmount(&["the mount process is gone"]);
}

/// The successor invalidates the file while the kernel waits for its size.
#[test]
fn a_seek_during_a_takeover_finds_what_another_mount_has_appended() {
    for (origin, option) in [("file", "rw"), ("s3", "baseline_kernel")] {
        let r = rig(origin, &[option]);
        for round in 0..3 {
            let paths = [&r.other, &r.mount].map(|m| m.path.join(round.to_string()));
            let (theirs, mut ours) = within(TIMEOUT, move || {
                fs::write(&paths[0], "0000").expect("write");
                let [theirs, ours] =
                    paths.map(|path| OpenOptions::new().read(true).write(true).open(path).expect("open"));
                assert_eq!(ours.metadata().expect("stat").len(), 4);
                theirs.write_all_at(b"1111", 4).expect("write");
                (theirs, ours)
            });
            r.mount.wait_until_stable().expect("alive");
            r.mount.kill_server();
            within(TIMEOUT, move || {
                assert_eq!(ours.seek(SeekFrom::End(0)).expect("seek"), 8, "{origin}");
                let mut content = [0; 8];
                ours.read_exact_at(&mut content, 0).expect("read");
                assert_eq!(&content, b"00001111");
                drop(theirs);
            });
        }
        r.unmount(&["the mount process is gone"]);
    }
}

/// An open file with dirty pages in a shared mapping.
struct Mapped {
    file: File,
    at: usize,
}

impl Mapped {
    const LEN: usize = 1 << 20;
    const PAGES: usize = 40;

    fn new(path: &Path) -> Mapped {
        fs::write(path, vec![1; Mapped::LEN]).expect("write");
        let file = OpenOptions::new().read(true).write(true).open(path).expect("open");
        let (rw, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: this creates a new mapping that nothing references. `close` unmaps it.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), Mapped::LEN, rw, libc::MAP_SHARED, fd, 0) };
        assert_ne!(at, libc::MAP_FAILED);
        // SAFETY: every offset is within the mapping and the file.
        (0..Mapped::PAGES).for_each(|i| unsafe { at.cast::<u8>().add(i * 4096 + 5).write_volatile(2) });
        Mapped { file, at: at as usize }
    }

    fn close(self) {
        // SAFETY: it was mapped above, and nothing points into it.
        assert_eq!(unsafe { libc::munmap(self.at as *mut libc::c_void, Mapped::LEN) }, 0);
    }

    /// Asserts that the file has the length `len` and contains the changes made through the
    /// mapping.
    fn check(path: &Path, len: usize) {
        let got = fs::read(path).expect("read");
        let mut model = vec![1; len];
        (0..Mapped::PAGES).for_each(|i| model[i * 4096 + 5] = 2);
        assert!(got == model, "{}: {} bytes", path.display(), got.len());
    }
}

/// Checks that a takeover does not deadlock on dirty mapped pages.
///
/// The kernel writes dirty pages back before it invalidates them, but suspends write-back while a
/// file is being truncated. A successor that waits for the invalidation therefore also waits for
/// the truncation, which it has to serve itself.
fn mapped(origin: &str, more: &[&str]) {
    let r = rig(origin, more);
    let (path, others) = (r.mount.path.clone(), r.other.path.clone());
    let (kept, shortened) =
        within(TIMEOUT, move || (Mapped::new(&path.join("kept")), Mapped::new(&path.join("short"))));
    kill(Pid::from_raw(r.mount.pid() as i32), Signal::SIGSTOP).expect("stop");
    let shortened = std::thread::spawn(move || {
        shortened.file.set_len(Mapped::LEN as u64 / 2).expect("truncate");
        shortened
    });
    std::thread::sleep(Duration::from_millis(300));
    let begun = Instant::now();
    r.mount.kill_server();
    within(TIMEOUT, move || {
        let shortened = shortened.join().expect("no error");
        assert_in_time("the interrupted truncation", begun.elapsed(), Duration::from_secs(3));
        kept.close();
        shortened.close();
        Mapped::check(&others.join("kept"), Mapped::LEN);
        Mapped::check(&others.join("short"), Mapped::LEN / 2);
    });
    r.unmount(&["the mount process is gone"]);
}

#[test]
fn dirty_mapped_pages_do_not_block_a_takeover() {
    mapped("file", &[]);
    mapped("s3", &[]);
    mapped("file", &["baseline_kernel"]);
}

#[test]
fn a_mount_process_that_hangs_is_replaced_and_its_locks_are_kept() {
    let r = rig("file", &[]);
    let load = writers(&r);
    load.advance(50);
    let took = load.hang(&r.mount, 50).elapsed();
    println!("replaced after {took:?}, longest step {:?}", load.finish());
    assert_in_time("replacing a hung process", took, Duration::from_secs(10));
    // The supervisor saved the stacks of the hung process.
    let event = history(&r.mount).pop().expect("an event");
    let text = event["text"].as_str().expect("text");
    let (_, saved) = text.split_once("its stacks are in ").expect("the path of the stack dump");
    assert!(event["what"] == "hang" && fs::read_to_string(saved).expect("saved").contains("signal_stop"), "{event}");
    fs::remove_file(saved).expect("remove");
    r.finish(&["the mount process is gone", "does not answer"]);
}

/// Each mount process assigns new numbers to its open files. A successor must not confuse them with
/// the numbers of an earlier process.
#[test]
fn open_files_of_a_bucket_are_not_mixed_up_after_two_takeovers() {
    let r = rig("s3", &[]);
    let path = r.mount.path.clone();
    let kill = || {
        r.mount.kill_server();
        r.mount.wait_until_stable().expect("alive");
    };
    let readers = within(TIMEOUT, move || {
        let names = ["kept", "removed"].map(|name| path.join(name));
        names.map(|at| {
            fs::write(&at, at.as_os_str().as_encoded_bytes()).expect("write");
            (File::open(&at).expect("open"), at)
        })
    });
    kill();
    let path = r.mount.path.clone();
    let writers = within(TIMEOUT, move || {
        fs::remove_file(path.join("removed")).expect("remove");
        let writers = (0..20).map(|n| {
            let file = File::create(path.join(format!("new{n}"))).expect("create");
            file.write_all_at(b"another", 0).expect("write");
            file
        });
        writers.collect::<Vec<_>>()
    });
    kill();
    within(TIMEOUT, move || {
        for (file, at) in &readers {
            let mut got = vec![0; at.as_os_str().len()];
            file.read_exact_at(&mut got, 0).expect("read");
            assert_eq!(String::from_utf8_lossy(&got), at.to_string_lossy());
        }
        drop((readers, writers));
    });
    r.unmount(&["the mount process is gone"]);
}
