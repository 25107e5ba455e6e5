//! Tests the failover promises in docs/reference/semantics.md. It checks each kind of state, such
//! as open files, locks and cached pages, against each way in which a mount's processes can be
//! lost.

use super::live::{kill_and_await_successor, signal_and_await_successor};
use super::read::embedded;
use super::upgrade::{efc_fuse, upgrade};
use super::write::{TestOrigin, WriteFixture, rig};
use efc_e2e::load::TIMEOUT;
use efc_e2e::{Mount, program, wait_for, within};
use efc_testkit::{assert_in_time, scratch};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, ReadDir};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The number of directory entries. It exceeds what libc reads in one `getdents` call.
const NAMES: usize = 2000;
/// Longer than a session lasts without renewal.
const LEASE_OVER: Duration = Duration::from_secs(15);
/// The warnings that these disruptions are expected to log.
const EXPECTED_WARNINGS: [&str; 3] =
    ["the mount process is gone", "does not answer", "the supervisor of this mount died"];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Disruption {
    Crash,
    Hang,
    Upgrade,
    Supervisor,
}

const DISRUPTIONS: [Disruption; 4] = [Disruption::Crash, Disruption::Hang, Disruption::Upgrade, Disruption::Supervisor];

fn disrupt(m: &Mount, way: Disruption) {
    let pid = m.pid();
    match way {
        Disruption::Crash => kill_and_await_successor(m),
        Disruption::Hang => signal_and_await_successor(m, Signal::SIGSTOP),
        Disruption::Upgrade => upgrade(m, &program("efc").expect("program")),
        Disruption::Supervisor => m.kill_supervisor().expect("another supervisor"),
    }
    assert_eq!(m.pid() == pid, way == Disruption::Supervisor, "{way:?}");
}

/// The address and length of a locked file mapping. Memory pressure cannot evict its pages.
struct Pinned(usize, usize);

impl Pinned {
    fn new(file: &File, len: usize) -> Pinned {
        let (how, fd) = (libc::PROT_READ, file.as_raw_fd());
        // SAFETY: this creates a new mapping that nothing references. `drop` unmaps it.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), len, how, libc::MAP_SHARED, fd, 0) };
        assert_ne!(at, libc::MAP_FAILED);
        // SAFETY: the range was just mapped.
        assert_eq!(unsafe { libc::mlock(at, len) }, 0);
        Pinned(at as usize, len)
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this range, and nothing references it.
        unsafe { libc::munmap(self.0 as *mut libc::c_void, self.1) };
    }
}

/// Returns the number of READ requests that the current mount process has received.
fn reads(m: &Mount) -> u64 {
    m.stats().expect("stats")["ops"]["read"]["requests"].as_u64().unwrap_or(0)
}

/// The files and the directory that an application has open on a read-write mount.
struct OpenHandles {
    /// A locked file with unsynced changes.
    held: File,
    inode_number: u64,
    removed: File,
    page: File,
    listing: ReadDir,
    listed: BTreeSet<String>,
}

fn name(entry: std::io::Result<fs::DirEntry>) -> String {
    entry.expect("continue the open listing").file_name().into_string().expect("utf8")
}

/// Creates the directory `list` with its entries, and the file `page`, at the origin.
fn fill(origin: &TestOrigin) {
    let names = (0..NAMES).map(|i| format!("list/a name that is not short {i}")).chain(["page".into()]);
    match origin {
        TestOrigin::Dir(dir) | TestOrigin::Nfs(dir, _) => {
            fs::create_dir(dir.path().join("list")).expect("mkdir");
            names.for_each(|n| fs::write(dir.path().join(n), "page").expect("write"));
        }
        TestOrigin::Bucket(server) => names.for_each(|n| server.put("b", n, "page")),
    }
}

impl OpenHandles {
    fn new(dir: &Path) -> OpenHandles {
        let create = |name| {
            let mut how = OpenOptions::new();
            how.read(true).write(true).create(true).truncate(true).open(dir.join(name)).expect("create")
        };
        let held = create("held");
        held.lock().expect("lock");
        held.write_all_at(b"before", 0).expect("write");
        let removed = create("removed");
        removed.write_all_at(b"removed", 0).expect("write");
        fs::remove_file(dir.join("removed")).expect("unlink");
        let page = File::open(dir.join("page")).expect("open");
        let mut listing = fs::read_dir(dir.join("list")).expect("list");
        let listed = listing.by_ref().take(10).map(name).collect();
        let number = held.metadata().expect("stat").ino();
        let open = OpenHandles { held, inode_number: number, removed, page, listing, listed };
        open.read_page();
        open
    }

    /// Reads the file `page`, which the kernel may have cached.
    fn read_page(&self) {
        let mut got = [0; 4];
        self.page.read_exact_at(&mut got, 0).expect("read");
        assert_eq!(&got, b"page");
    }

    /// Checks that the handles still work. `len` is the number of bytes written to `held` so far.
    fn check_usable(&mut self, len: usize) {
        assert_eq!(self.held.metadata().expect("stat").ino(), self.inode_number);
        let mut got = vec![0; len];
        self.held.read_exact_at(&mut got, 0).expect("read");
        assert!(got.starts_with(b"before") && got[6..].iter().all(|b| *b == b'+'), "{got:?}");
        self.held.write_all_at(b"+", len as u64).expect("write");
        let mut got = [0; 7];
        self.removed.read_exact_at(&mut got, 0).expect("read");
        assert_eq!(&got, b"removed");
        self.listed.extend(self.listing.by_ref().take(300).map(name));
    }
}

/// Returns whether `held` appears locked from the mount at `other`.
fn is_locked(other: &Path) -> bool {
    let file = OpenOptions::new().write(true).open(other.join("held")).expect("open");
    file.try_lock().is_err()
}

/// Returns the content of `held` at the origin.
fn stored(origin: &TestOrigin) -> Option<Vec<u8>> {
    match origin {
        TestOrigin::Dir(dir) | TestOrigin::Nfs(dir, _) => fs::read(dir.path().join("held")).ok(),
        TestOrigin::Bucket(server) => server.get("b", "held").map(|b| b.to_vec()),
    }
}

fn opened(origin: &str) -> (WriteFixture, OpenHandles) {
    let r = rig(origin, &[]);
    fill(&r.origin);
    let at = r.mount.path.clone();
    let open = within(TIMEOUT, move || OpenHandles::new(&at));
    (r, open)
}

/// Applies each disruption in turn to a read-write mount with open files.
fn check_open_handles_survive(origin: &str) {
    let (r, mut open) = opened(origin);
    let is_bucket = matches!(r.origin, TestOrigin::Bucket(_));
    let mut len = "before".len();
    for way in DISRUPTIONS {
        // Load the page again, because the other mount's write has invalidated it.
        let (pinned, kept) = within(TIMEOUT, move || (Pinned::new(&open.page, 4096), open));
        open = kept;
        disrupt(&r.mount, way);
        // An NFS server has the data even though the file was neither closed nor synced.
        if !is_bucket {
            assert_eq!(stored(&r.origin).map(|b| b.len()), Some(len), "{way:?}");
        }
        open = within(TIMEOUT, move || {
            open.check_usable(len);
            open
        });
        len += 1;
        // The write in `check_usable` needed a lease. A successor invalidates the old pages when it
        // acquires a lease, so the next read sends a READ unless only the supervisor was replaced.
        let before = reads(&r.mount);
        open = within(TIMEOUT, move || {
            open.read_page();
            drop(pinned);
            open
        });
        assert_eq!(reads(&r.mount) == before, way == Disruption::Supervisor, "{way:?}");
        let other = r.other.path.clone();
        let took = within(TIMEOUT, move || {
            assert!(is_locked(&other), "{way:?}");
            let begun = Instant::now();
            fs::write(other.join(format!("{way:?}")), "leases pass on").expect("write");
            begun.elapsed()
        });
        assert_in_time(&format!("passing on the lease after {way:?}"), took, LEASE_OVER);
    }
    within(TIMEOUT, move || {
        open.listed.extend(open.listing.by_ref().map(name));
        assert_eq!(open.listed.len(), NAMES);
        open.held.sync_all().expect("sync");
        drop(open);
    });
    wait_for("the removed file to go", TIMEOUT, || Ok(r.origin.internal_files().is_empty())).expect("gone");
    assert_eq!(stored(&r.origin).map(|b| b.len()), Some(len));
    r.unmount(&EXPECTED_WARNINGS);
}

#[test]
fn open_handles_survive_failover_over_nfs() {
    check_open_handles_survive("nfs");
}

#[test]
fn open_handles_survive_failover_over_s3() {
    check_open_handles_survive("s3");
}

/// Kills the supervisor and the mount process together, with no service manager to keep their
/// state.
fn check_loss_of_both_processes(origin: &str) {
    let (mut r, open) = opened(origin);
    // Otherwise it would depend on the timing whether the server has got the writes.
    if origin == "nfs" {
        open.held.sync_all().expect("sync");
    }
    r.mount.kill();
    let (at, other) = (r.mount.path.clone(), r.other.path.clone());
    within(TIMEOUT, move || {
        // A request that is in flight when the connection closes fails with ECONNABORTED.
        let errnos = [Some(libc::ENOTCONN), Some(libc::ECONNABORTED)];
        let gone = |e: std::io::Error| assert!(errnos.contains(&e.raw_os_error()), "{e}");
        gone(File::open(at.join("page")).expect_err("gone"));
        gone(open.held.write_all_at(b"+", 6).expect_err("gone"));
        gone(open.removed.write_all_at(b"+", 7).expect_err("gone"));
        // libc has buffered some entries, so the error comes later.
        assert!(open.listing.map(|e| e.map(drop)).any(|e| e.is_err()));
        let begun = Instant::now();
        fs::write(other.join("new"), "leases pass on").expect("write");
        let mut took = begun.elapsed();
        while other.join("held").exists() && is_locked(&other) && took < LEASE_OVER {
            std::thread::sleep(Duration::from_millis(100));
            took = begun.elapsed();
        }
        assert_in_time("passing on the leases and locks", took, LEASE_OVER);
    });
    let wanted = (!matches!(r.origin, TestOrigin::Bucket(_))).then(|| b"before".to_vec());
    assert_eq!(stored(&r.origin).filter(|b| !b.is_empty()), wanted);
    let out = efc_fuse(&r.mount, "umount", &["--force"]);
    assert!(out.status.success(), "{out:?}");
    r.other.finish(&[]).expect("log");
}

#[test]
fn nfs_keeps_synced_writes_when_both_processes_die() {
    check_loss_of_both_processes("nfs");
}

#[test]
fn s3_loses_unsynced_writes_when_both_processes_die() {
    check_loss_of_both_processes("s3");
}

/// Applies each disruption in turn to a read-only mount with an embedded cluster.
#[test]
fn a_read_only_mount_keeps_its_caches_across_failover() {
    const LEN: usize = 1 << 20;
    let dir = scratch("table").expect("scratch");
    fs::write(dir.path().join("f"), vec![7; LEN]).expect("write");
    let m = Mount::start(&format!("file://{}", dir.path().display()), &["ro", "memory=512MiB"], &[]).expect("mount");
    let open = || File::open(m.path.join("f")).expect("open");
    let file = open();
    file.lock().expect("lock");
    let read = |drop_pages: bool| {
        let file = file.try_clone().expect("clone");
        within(TIMEOUT, move || {
            if drop_pages {
                posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).expect("fadvise");
            }
            let mut got = vec![0; LEN];
            file.read_exact_at(&mut got, 0).expect("read");
            assert!(got.iter().all(|b| *b == 7));
        });
    };
    let number = |pointer: &str| m.stats().expect("stats").pointer(pointer).and_then(|v| v.as_u64()).expect("number");
    read(false);
    let (cluster, fetched) = (embedded(&m), number("/workers/0/origin_bytes"));
    assert!(cluster.iter().all(Option::is_some));
    for (i, way) in (1..).zip(DISRUPTIONS) {
        let out = efc_fuse(&m, "set", &[&format!("memory={}MiB", 512 + 64 * i)]);
        assert!(out.status.success(), "{out:?}");
        read(true);
        let page = file.try_clone().expect("clone");
        let pinned = within(TIMEOUT, move || Pinned::new(&page, LEN));
        let (before, budget) = (reads(&m), number("/budget/1"));
        assert!(before > 0);
        disrupt(&m, way);
        read(false);
        drop(pinned);
        // The kernel kept its pages, so it sent no READ. A successor's counters start at 0.
        assert_eq!(reads(&m), if way == Disruption::Supervisor { before } else { 0 }, "{way:?}");
        assert_eq!(number("/budget/1"), budget, "{way:?}: the changed option must persist");
        assert!(open().try_lock().is_err(), "{way:?}: the kernel must still hold the lock");
        read(true);
        assert_eq!((embedded(&m), number("/workers/0/origin_bytes")), (cluster, fetched), "{way:?}");
    }
    drop(file);
    m.finish(&EXPECTED_WARNINGS).expect("log");
}
