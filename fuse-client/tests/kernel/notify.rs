//! Tests the notifications that invalidate the kernel's caches.

use std::fs;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use crate::support::*;
use efc_common::Kind;
use efc_fuse::kernel::NotifyOutcome;
use efc_vfs::Notification;
use parking_lot::Mutex;

const SOON: Duration = Duration::from_secs(10);

fn notify(m: &TestMount, n: Notification) -> efc_common::Result<NotifyOutcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
    runtime.block_on(m.session().notifier().notify(n, SOON))
}

#[test]
fn invalidated_pages_are_read_again() {
    let m = TestMount::new(MemFs::new());
    let node = m.fs.node("files/4096");
    let path = m.path("files/4096");
    let read = {
        let path = path.clone();
        move || fs::read(&path).expect("reads").len()
    };
    m.guarded(read.clone());
    m.guarded(read.clone());
    assert_eq!(m.fs.count("read"), 1);
    assert_eq!(
        notify(&m, Notification::InvalidateInode { node, offset: 0, length: 0 }).expect("notify"),
        NotifyOutcome::Done
    );
    m.guarded(read);
    assert_eq!(m.fs.count("read"), 2);
    let nobody = Notification::InvalidateInode { node: 999_999, offset: 0, length: 0 };
    assert_eq!(notify(&m, nobody).expect("notify"), NotifyOutcome::Unknown);
}

#[test]
fn holds_reports_which_nodes_the_kernel_has_cached() {
    let m = TestMount::new(MemFs::new());
    let holds = |name: &str| m.session().notifier().holds(m.fs.node(name)).expect("query the kernel");
    assert!(!holds("files") && !holds("files/4096"), "nobody has looked them up yet");
    let path = m.path("files/4096");
    m.guarded(move || fs::metadata(path).expect("stat"));
    assert!(holds("files") && holds("files/4096"));
    assert!(!holds("files/1"));
}

#[test]
fn a_notification_blocked_on_a_page_does_not_delay_others() {
    let (reads_tx, reads) = std::sync::mpsc::channel();
    let reads_tx = Mutex::new(reads_tx);
    let mut fs = MemFs::new();
    fs.on_read = Some(Box::new(move |_, node, at, reply| reads_tx.lock().send((node, at, reply)).expect("kept")));
    let m = TestMount::new(fs);
    let read = |direct: i32| {
        let path = m.path("files/4096");
        std::thread::spawn(move || {
            let file = fs::OpenOptions::new().read(true).custom_flags(direct).open(path).expect("opens");
            file.read_exact_at(&mut [0; 512], 0).expect("reads");
        })
    };
    let direct_reader = read(libc::O_DIRECT);
    let (node, at, reply) = reads.recv_timeout(LIMIT).expect("a read");
    assert!(!at.for_cache, "a direct read must bypass the page cache");
    answer_read(&m.fs, node, at, reply);
    m.guarded(move || direct_reader.join().expect("reads"));
    let readers = [read(0), read(0)];
    let (node, at, reply) = reads.recv_timeout(LIMIT).expect("a read");
    assert!(at.for_cache, "a buffered read must go through the page cache");
    let all = |node| Notification::InvalidateInode { node, offset: 0, length: 0 };
    std::thread::scope(|s| {
        let blocked = s.spawn(|| notify(&m, all(node)));
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(notify(&m, all(999_999)).expect("notify"), NotifyOutcome::Unknown);
        assert!(!blocked.is_finished(), "the notification should block on the locked page");
        answer_read(&m.fs, node, at, reply);
        // The second reader may have to read the invalidated page again.
        while !readers.iter().all(|r| r.is_finished()) {
            if let Ok((node, at, reply)) = reads.recv_timeout(Duration::from_millis(10)) {
                answer_read(&m.fs, node, at, reply);
            }
        }
        assert_eq!(blocked.join().expect("joins").expect("notify"), NotifyOutcome::Done);
    });
}

#[test]
fn prune_makes_the_kernel_forget_unused_nodes() {
    let m = TestMount::new(MemFs::new());
    let holds = |name: &str| m.session().notifier().holds(m.fs.node(name)).expect("query the kernel");
    let (many, open) = (m.path("many"), m.path("files/1"));
    let (all, _open) = m.guarded(move || (names(&many), fs::File::open(open).expect("opens")));
    assert!(holds("files") && holds("files/1") && m.fs.lookups.load(SeqCst) >= MANY as u64);
    let mut nodes: Vec<u64> =
        all.iter().map(|name| m.fs.node(&format!("many/{}", String::from_utf8_lossy(name)))).collect();
    nodes.extend(["files", "files/1"].map(|name| m.fs.node(name)));
    match notify(&m, Notification::Prune { nodes }) {
        Err(e) if e.is(Kind::Unsupported) => return eprintln!("not tried: {e}"),
        result => assert_eq!(result.expect("notify"), NotifyOutcome::Done),
    }
    assert!(holds("files") && holds("files/1"));
    // The kernel sends FORGET requests asynchronously.
    let deadline = Instant::now() + LIMIT;
    while m.fs.lookups.load(SeqCst) > 10 {
        assert!(Instant::now() < deadline, "{} look-ups left", m.fs.lookups.load(SeqCst));
        std::thread::yield_now();
    }
    let again = m.path("files/4096");
    assert_eq!(m.guarded(move || fs::metadata(again).expect("stat").len()), 4096);
}

#[test]
fn expired_names_are_looked_up_again_if_the_kernel_supports_it() {
    let m = TestMount::new(MemFs::new());
    let parent = m.fs.node("files");
    let expire = |n: &'static str| notify(&m, Notification::ExpireEntry { parent, name: n.into() });
    if !m.session().notifier().abilities().expires_names {
        assert_eq!(expire("1").expect_err("unknown").kind(), Kind::Unsupported);
        return;
    }
    let (old, new) = (m.path("files/1"), m.path("files/one"));
    let exist = move || (old.exists(), new.exists());
    assert_eq!(m.guarded(exist.clone()), (true, false));
    m.fs.rename("files", "1", "one");
    assert_eq!(m.guarded(exist.clone()), (true, false), "names should stay cached for a day");
    expire("1").expect("notify");
    expire("one").expect("notify");
    assert_eq!(m.guarded(exist), (false, true));
}

#[test]
fn notifying_fails_if_the_queue_is_full_or_the_mount_is_gone() {
    let m = TestMount::new(MemFs::new());
    let node = m.fs.node("files/1");
    let one = || Notification::InvalidateInode { node, offset: 0, length: 0 };
    // Queue notifications much faster than the notifier's thread can send them. No call may block.
    let refused = (0..200_000).filter(|_| m.session().notifier().try_notify(one()).is_err()).count();
    assert!(refused > 0, "the queue has no bound");
    m.mount.abort().expect("aborts");
    let mut ended = m.session().ended();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
    runtime.block_on(async {
        tokio::time::timeout(SOON, ended.wait_for(Option::is_some)).await.expect("ends").expect("watch is open").clone()
    });
    assert_eq!(notify(&m, one()).expect_err("gone").kind(), Kind::Unavailable);
}
