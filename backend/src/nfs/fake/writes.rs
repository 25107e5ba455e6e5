//! Tests writes and creates, including their behaviour when the server restarts.

use super::*;

/// Simulates a server that buffers writes in memory and loses them when it restarts.
#[derive(Default)]
struct Disk {
    stable: Vec<u8>,
    memory: Vec<u8>,
    /// The number of restarts, which serves as the write verifier.
    boots: u32,
    /// If set, the server restarts each time it has handled this many calls.
    restart_every: Option<usize>,
    calls: usize,
    /// The number of COMMITs to reject with NFS3ERR_JUKEBOX.
    busy: u32,
    /// The procedure number of each call, and whether the call was a stable WRITE.
    log: Vec<(u32, bool)>,
}

impl Disk {
    fn restart(&mut self) {
        self.memory = self.stable.clone();
        self.boots += 1;
    }

    fn handle(&mut self, call: ReceivedCall) -> ScriptedReply {
        let mut r = call.arguments;
        let mut results = Results::default().words(&[0]);
        let mut stable = false;
        match call.procedure {
            1 => results = results.with(attributes(self.memory.len() as u64, 1)),
            2 => {
                // Always set the size to 10, regardless of the arguments.
                self.memory.resize(10, 0);
                self.stable = self.memory.clone();
                results = results.words(&[0, 0]);
            }
            7 => {
                r.opaque(64).expect("handle");
                let (at, count) = (r.u64().expect("offset") as usize, r.u32().expect("count"));
                stable = r.u32().expect("stable") == 2;
                let data = r.opaque(1 << 20).expect("data");
                assert_eq!((data.len() as u32, r.0.len()), (count, 0));
                // Simulate short writes by accepting at most 1,000 bytes of a small WRITE.
                let data = if data.len() < 4096 { data.slice(..data.len().min(1000)) } else { data };
                self.memory.resize(self.memory.len().max(at + data.len()), 0);
                self.memory[at..at + data.len()].copy_from_slice(&data);
                if stable {
                    self.stable = self.memory.clone();
                }
                results = results.words(&[0, 0, data.len() as u32, if stable { 2 } else { 0 }, 0, self.boots]);
            }
            19 => return fsinfo(1 << 20),
            21 if self.busy > 0 => {
                self.busy -= 1;
                results = Results::default().words(&[10008, 0, 0]);
            }
            21 => {
                self.stable = self.memory.clone();
                results = results.words(&[0, 0, 0, self.boots]);
            }
            other => panic!("procedure {other}"),
        }
        self.log.push((call.procedure, stable));
        self.calls += 1;
        if self.restart_every.is_some_and(|n| self.calls.is_multiple_of(n)) {
            self.restart();
        }
        ScriptedReply::Results(results.0)
    }
}

async fn disk() -> (FakeServer, Nfs, Arc<parking_lot::Mutex<Disk>>) {
    let disk = Arc::new(parking_lot::Mutex::new(Disk::default()));
    let server = FakeServer::start({
        let disk = disk.clone();
        move |call| disk.lock().handle(call)
    });
    let server = server.await;
    let nfs = server.client(&[]);
    (server, nfs, disk)
}

fn put(image: &mut Vec<u8>, at: usize, data: &[u8]) {
    image.resize(image.len().max(at + data.len()), 0);
    image[at..at + data.len()].copy_from_slice(data);
}

#[tokio::test]
async fn uncommitted_writes_are_resent_after_a_server_restart() {
    for restarts in [vec![], vec![0], vec![1], vec![2], vec![3], vec![1, 3], vec![0, 1, 2, 3]] {
        let (_server, nfs, disk) = disk().await;
        let (one, two) = (nfs.open(&dir(), true).await.expect("open"), nfs.open(&dir(), true).await.expect("open"));
        let mut want = Vec::new();
        // The second write overlaps the first and uses a different open file.
        for (i, (at, len)) in
            [(0, 2_500_000), (50, 3001), (3_000_000, 10_000), (2_999_000, 2000)].into_iter().enumerate()
        {
            let data = pattern(i as u64 * 31, len);
            put(&mut want, at, &data);
            let open = if i == 1 { &two } else { &one };
            open.write(at as u64, Bytes::from(data)).await.expect("write");
            if restarts.contains(&i) {
                disk.lock().restart();
            }
        }
        two.sync(false).await.expect("sync");
        assert!(disk.lock().stable == want, "{restarts:?}");
        let before = disk.lock().log.len();
        one.sync(false).await.expect("sync");
        assert_eq!(disk.lock().log[before..], [(1, false)], "nothing is left to commit");
    }
}

#[tokio::test]
async fn writes_of_a_previous_process_are_committed_once() {
    let (server, nfs, disk) = disk().await;
    // This client plays a process that crashes after writing.
    let before = nfs.open(&dir(), true).await.expect("open");
    before.write(0, Bytes::from(pattern(0, 5000))).await.expect("write");
    let limits = DecoratorSettings { timeout: TIMEOUT, deadline: 5 * TIMEOUT, rates: Default::default() };
    let nfs = Arc::new(server.client(&[]));
    let raw = RawOrigin { backend: nfs.clone(), tree: Some(nfs), objects: None, signer: None };
    let tree = stack(raw, "nfs".into(), &limits).tree.expect("a tree");
    // Returns the procedures called since the last check.
    let take_calls = || std::mem::take(&mut disk.lock().log).iter().map(|call| call.0).collect::<Vec<_>>();
    let open = tree.open(&dir(), true).await.expect("open");
    assert!(open.descriptor().is_none());
    take_calls();
    assert!(open.close().await.expect("close").is_none());
    assert!(take_calls().is_empty(), "close should not commit before resumed() is called");
    open.resumed();
    disk.lock().busy = 1;
    open.close().await.expect("close").expect("attributes");
    assert_eq!(take_calls(), [21, 21, 1], "the failed COMMIT should be retried");
    assert!(disk.lock().stable == pattern(0, 5000));
    assert!(open.close().await.expect("close").is_none());
    open.sync(false).await.expect("sync");
    assert_eq!(take_calls(), [1], "nothing is left to commit");
    open.resumed();
    open.write(5000, Bytes::from(pattern(5000, 5000))).await.expect("write");
    open.sync(false).await.expect("sync");
    assert_eq!(take_calls(), [7, 1, 21, 1], "one COMMIT should cover the inherited and the new writes");
    assert!(disk.lock().stable == pattern(0, 10_000));
}

#[tokio::test]
async fn sync_fails_if_the_server_keeps_restarting() {
    let (_server, nfs, disk) = disk().await;
    let open = nfs.open(&dir(), true).await.expect("open");
    for i in 0..4 {
        open.write(i * 5000, Bytes::from(pattern(i, 5000))).await.expect("write");
    }
    {
        let mut disk = disk.lock();
        disk.restart();
        (disk.restart_every, disk.calls) = (Some(3), 0);
    }
    let e = open.sync(false).await.expect_err("sync should fail while the server keeps losing writes");
    assert_eq!((e.kind(), e.retry()), (Kind::Unavailable, Retry::Later), "{e}");
    disk.lock().restart_every = None;
    open.sync(false).await.expect("sync");
    assert!(disk.lock().stable == (0..4).flat_map(|i| pattern(i, 5000)).collect::<Vec<_>>());
}

#[tokio::test]
async fn truncate_commits_earlier_writes_first() {
    let (_server, nfs, disk) = disk().await;
    let open = nfs.open(&dir(), true).await.expect("open");
    open.write(0, Bytes::from(pattern(0, 5000))).await.expect("write");
    let change = Change { size: Some(10), ..Change::default() };
    // Truncate by locator rather than through the open file.
    nfs.set_attr(&dir(), &change).await.expect("truncate");
    disk.lock().restart();
    open.sync(false).await.expect("sync");
    let disk = disk.lock();
    let changes: Vec<u32> = disk.log.iter().map(|(p, _)| *p).filter(|p| *p != 1).collect();
    assert_eq!((changes, disk.stable.len()), (vec![7, 21, 2], 10));
}

#[tokio::test]
async fn uncommitted_data_stays_within_the_budget() {
    let (_server, nfs, disk) = disk().await;
    let piece = Bytes::from(pattern(0, 1 << 20));
    let count = |of: (u32, bool)| disk.lock().log.iter().filter(|l| **l == of).count();
    let first = nfs.open(&dir(), true).await.expect("open");
    for i in 0..65 {
        first.write(i << 20, piece.clone()).await.expect("write");
        assert_eq!(count((21, false)), (i / 64) as usize, "write {i}: COMMIT is due only after 64 MiB");
    }
    for i in 65..128 {
        first.write(i << 20, piece.clone()).await.expect("write");
    }
    // The first file holds the whole budget, and the second cannot free any by committing.
    let second = nfs.open(&Bytes::from_static(b"other"), true).await.expect("open");
    second.write(0, piece.clone()).await.expect("write");
    assert_eq!((count((21, false)), count((7, true))), (1, 1));
    drop(first);
    second.write(0, piece.clone()).await.expect("write");
    assert_eq!((count((7, true)), count((7, false))), (1, 129), "closing a file should free its budget");
}

#[tokio::test]
async fn a_create_sent_again_has_the_same_verifier_and_times_are_set_last() {
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let log = seen.clone();
    let server = FakeServer::start(move |call| {
        let mut r = call.arguments;
        let mut seen = log.lock();
        match call.procedure {
            8 => {
                r.opaque(64).expect("dir");
                r.opaque(255).expect("name");
                assert_eq!(r.u32().expect("how"), 2, "EXCLUSIVE");
                seen.push(format!("create {:x}", r.u64().expect("verifier")));
                if seen.len() == 1 {
                    return ScriptedReply::Close(Vec::new());
                }
                let r = Results::default().words(&[0, 1]).opaque(b"made").words(&[1]).with(attributes(0, 1));
                let above = fattr3 { type_: ftype3::NF3DIR, mode: 0o2755, gid: 9, ..attributes(0, 1) };
                ScriptedReply::Results(r.words(&[0, 1]).with(above).0)
            }
            2 => {
                r.opaque(64).expect("handle");
                // The arguments are the optional mode, uid and gid, then the size, atime and mtime.
                // For the times, 1 means "use the server's time".
                let mut given = Vec::new();
                for name in ["mode", "uid", "gid"] {
                    if r.bool().expect("given") {
                        given.push(format!("{name} {:o}", r.u32().expect("value")));
                    }
                }
                assert!(!r.bool().expect("size"));
                given.push(format!("times {} {}", r.u32().expect("atime"), r.u32().expect("mtime")));
                seen.push(given.join(", "));
                ScriptedReply::Results(Results::default().words(&[0, 0, 1]).with(attributes(0, 2)).0)
            }
            other => panic!("procedure {other}"),
        }
    });
    let server = server.await;
    let nfs = server.client(&[]);
    let new = NewNode { kind: NewKind::File, mode: 0o4711, uid: 5, gid: 6 };
    let e = nfs.create(&dir(), b"x", &new).await.expect_err("the connection broke");
    assert_eq!((e.retry(), e.context("executed")), (Retry::Later, None), "it may have been executed");
    nfs.create(&dir(), b"x", &new).await.expect("create");
    let other = NewNode { uid: 7, ..new };
    nfs.create(&dir(), b"x", &other).await.expect("create");
    let seen = seen.lock();
    assert_eq!(seen[0], seen[1], "a retried CREATE should reuse its verifier");
    assert_ne!(seen[0], seen[4], "a different CREATE should have a different verifier");
    assert_eq!(seen[2..4], ["uid 5, gid 11, times 0 0", "mode 4711, times 1 1"]);
}
