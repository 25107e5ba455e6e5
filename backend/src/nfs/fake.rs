//! Tests the NFS client against a scripted server, which simulates failures that cannot be
//! triggered on a real one.
//!
//! The scripts match on NFSv3 procedure numbers: 1 GETATTR, 2 SETATTR, 3 LOOKUP, 6 READ, 7 WRITE,
//! 8 CREATE, 17 READDIRPLUS, 19 FSINFO and 21 COMMIT.

use super::xdr::Reader;
use super::{Nfs, node};
use crate::Backend;
use crate::connect::{DecoratorSettings, RawOrigin, stack};
use crate::tree::{Change, NewKind, NewNode, Tree};
use bytes::{Bytes, BytesMut};
use efc_common::node::Node;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::{Error, Kind, Retry};
use futures::TryStreamExt;
use nfs3_types::nfs3::{fattr3, ftype3, nfstime3, specdata3};
use nfs3_types::xdr_codec::Pack;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// A call as the server sees it.
struct ReceivedCall {
    xid: u32,
    procedure: u32,
    arguments: Reader,
}

/// The timeout per call. It is long enough for a busy machine, but kept short because one test
/// waits for it to expire.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The server's response to a call.
enum ScriptedReply {
    /// Sends a valid reply with these results.
    Results(Vec<u8>),
    /// Like `Results`, but splits the record into fragments of the given size.
    Fragments(Vec<u8>, usize),
    /// Sends these bytes unchanged.
    Raw(Vec<u8>),
    /// Sends nothing.
    Silence,
    /// Sends these bytes and closes the connection.
    Close(Vec<u8>),
}

/// The scripted server. Dropping it stops its tasks.
struct FakeServer {
    address: String,
    connections: Arc<AtomicU32>,
    _tasks: JoinSet<()>,
}

impl FakeServer {
    /// Starts a server that passes every call to the given handler.
    async fn start(answer: impl Fn(ReceivedCall) -> ScriptedReply + Send + Sync + 'static) -> FakeServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = listener.local_addr().expect("address").to_string();
        let (answer, connections) = (Arc::new(answer), Arc::new(AtomicU32::new(0)));
        let mut tasks = JoinSet::new();
        tasks.spawn({
            let connections = connections.clone();
            async move {
                let mut served = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.fetch_add(1, SeqCst);
                    served.spawn(serve(stream, answer.clone()));
                }
            }
        });
        FakeServer { address, connections, _tasks: tasks }
    }

    fn client(&self, options: &[(&str, &str)]) -> Nfs {
        let options = options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let url = format!("nfs://{}/x", self.address);
        let spec = SourceSpec::parse(&url, options, SecretRef::Anonymous).expect("a source");
        Nfs::new(&spec, TIMEOUT).expect("a client")
    }
}

async fn serve(mut stream: TcpStream, answer: Arc<impl Fn(ReceivedCall) -> ScriptedReply>) {
    while let Ok(mark) = stream.read_u32().await {
        let mut call = BytesMut::zeroed((mark & 0x7fff_ffff) as usize);
        stream.read_exact(&mut call).await.expect("a whole call");
        let mut r = Reader(call.freeze());
        let xid = r.u32().expect("xid");
        let header: Vec<u32> = (0..5).map(|_| r.u32().expect("header")).collect();
        assert_eq!(header[..4], [0, 2, 100_003, 3], "CALL, RPC 2, NFS, version 3");
        for _ in 0..2 {
            r.u32().expect("flavor");
            r.opaque(400).expect("auth");
        }
        let (bytes, close) = match answer(ReceivedCall { xid, procedure: header[4], arguments: r }) {
            ScriptedReply::Results(results) => (record(xid, &results, usize::MAX), false),
            ScriptedReply::Fragments(results, size) => (record(xid, &results, size), false),
            ScriptedReply::Raw(bytes) => (bytes, false),
            ScriptedReply::Silence => continue,
            ScriptedReply::Close(bytes) => (bytes, true),
        };
        // The client may have disconnected.
        if stream.write_all(&bytes).await.is_err() || close {
            return;
        }
    }
}

/// Encodes an accepted reply with `results`, in fragments of at most `size` bytes.
fn record(xid: u32, results: &[u8], size: usize) -> Vec<u8> {
    let mut body: Vec<u8> = [xid, 1, 0, 0, 0, 0].iter().flat_map(|w| w.to_be_bytes()).collect();
    body.extend_from_slice(results);
    let mut out = Vec::new();
    let mut rest = &body[..];
    while !rest.is_empty() {
        let (part, next) = rest.split_at(rest.len().min(size));
        let last = if next.is_empty() { 1 << 31 } else { 0 };
        out.extend_from_slice(&(part.len() as u32 | last).to_be_bytes());
        out.extend_from_slice(part);
        rest = next;
    }
    out
}

fn attributes(size: u64, ctime: u32) -> fattr3 {
    let time = nfstime3 { seconds: ctime, nseconds: 7 };
    fattr3 {
        type_: ftype3::NF3REG,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        size,
        used: size,
        rdev: specdata3::default(),
        fsid: 1,
        fileid: 42,
        atime: time,
        mtime: time,
        ctime: time,
    }
}

fn file(size: u64) -> Node {
    node(Bytes::from_static(b"handle"), &attributes(size, 1))
}

fn dir() -> Bytes {
    Bytes::from_static(b"dir")
}

/// A builder for the XDR results of a procedure.
#[derive(Default)]
struct Results(Vec<u8>);

impl Results {
    fn with(mut self, value: impl Pack) -> Results {
        value.pack(&mut self.0).expect("pack");
        self
    }

    fn words(mut self, words: &[u32]) -> Results {
        self.0.extend(words.iter().flat_map(|w| w.to_be_bytes()));
        self
    }

    fn opaque(mut self, data: &[u8]) -> Results {
        self = self.words(&[data.len() as u32]);
        self.0.extend_from_slice(data);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }
}

/// Builds an FSINFO reply with `most` as both rtmax and wtmax.
fn fsinfo(most: u32) -> ScriptedReply {
    ScriptedReply::Results(Results::default().words(&[0, 0, most, most, 1, most, most, 1, 0, 0, 0, 0, 0, 0]).0)
}

fn read_ok(attributes: Option<fattr3>, data: &[u8], eof: bool) -> Vec<u8> {
    let mut r = Results::default().words(&[0]);
    r = match attributes {
        Some(a) => r.words(&[1]).with(a),
        None => r.words(&[0]),
    };
    r.words(&[data.len() as u32, eof.into()]).opaque(data).0
}

/// Decodes the offset and count of a READ.
fn read_arguments(mut r: Reader) -> (u64, u32) {
    r.opaque(64).expect("handle");
    (r.u64().expect("offset"), r.u32().expect("count"))
}

fn pattern(at: u64, len: usize) -> Vec<u8> {
    (at..at + len as u64).map(|i| (i * 7 % 251) as u8).collect()
}

async fn read_all(nfs: &Nfs, node: &Node) -> Result<Vec<u8>, Error> {
    let stream = nfs.read(&node.locator, &node.version, 0..node.attr.size).await?;
    Ok(stream.try_collect::<Vec<_>>().await?.concat())
}

#[tokio::test]
async fn short_fragmented_replies_without_attributes_are_reassembled() {
    let server = FakeServer::start(|call| match call.procedure {
        19 => fsinfo(65536),
        6 => {
            let (at, count) = read_arguments(call.arguments);
            ScriptedReply::Fragments(read_ok(None, &pattern(at, count.min(30_001) as usize), false), 10_007)
        }
        1 => ScriptedReply::Results(Results::default().words(&[0]).with(attributes(500_000, 1)).0),
        other => panic!("procedure {other}"),
    });
    let server = server.await;
    let nfs = server.client(&[]);
    assert!(read_all(&nfs, &file(500_000)).await.expect("read") == pattern(0, 500_000));
}

#[tokio::test]
async fn a_changed_version_or_early_eof_fails_the_stream() {
    for (ctime, data, eof, want) in [(2, 100, false, Kind::Stale), (1, 0, true, Kind::Io), (1, 0, false, Kind::Io)] {
        let server = FakeServer::start(move |call| match call.procedure {
            19 => fsinfo(65536),
            _ => ScriptedReply::Results(read_ok(Some(attributes(100, ctime)), &pattern(0, data), eof)),
        });
        let got = read_all(&server.await.client(&[]), &file(100)).await;
        assert!(got.as_ref().is_err_and(|e| e.is(want) && e.retry() == Retry::Never), "{got:?}");
    }
}

#[tokio::test]
async fn replies_may_come_in_any_order() {
    // The server replies to each pair of READs in reverse order.
    let held = parking_lot::Mutex::new(None);
    let server = FakeServer::start(move |call| match call.procedure {
        19 => fsinfo(4096),
        _ => {
            let (at, count) = read_arguments(call.arguments);
            let results = read_ok(Some(attributes(8 * 4096, 1)), &pattern(at, count as usize), false);
            let reply = record(call.xid, &results, usize::MAX);
            let mut held = held.lock();
            match held.take() {
                None => {
                    *held = Some(reply);
                    ScriptedReply::Silence
                }
                Some(earlier) => ScriptedReply::Raw([reply, earlier].concat()),
            }
        }
    });
    let server = server.await;
    let nfs = server.client(&[("connections", "1")]);
    assert!(read_all(&nfs, &file(8 * 4096)).await.expect("read") == pattern(0, 8 * 4096));
}

#[tokio::test]
async fn the_client_reconnects_after_a_broken_or_malformed_reply() {
    let good = || Results::default().words(&[0]).with(attributes(1, 1)).0;
    let turn = AtomicU32::new(0);
    let server = FakeServer::start(move |call| {
        let reply = record(call.xid, &good(), usize::MAX);
        match turn.fetch_add(1, SeqCst) {
            0 => ScriptedReply::Close(reply[..20].to_vec()),
            1 => ScriptedReply::Raw(0x7fff_ffff_u32.to_be_bytes().to_vec()),
            2 => ScriptedReply::Raw(0xffff_ffff_u32.to_be_bytes().to_vec()),
            3 => ScriptedReply::Raw([0, 0, 0, 0].to_vec()),
            4 => ScriptedReply::Raw([0x80, 0, 0, 8, 1, 2, 3, 4, 0, 0, 0, 0].to_vec()),
            5 => ScriptedReply::Close(Vec::new()),
            _ => ScriptedReply::Raw(reply),
        }
    });
    let server = server.await;
    let nfs = server.client(&[("connections", "1")]);
    for i in 0..6 {
        let e = nfs.getattr(&dir()).await.expect_err("a broken reply should fail the call");
        assert_eq!((e.kind(), e.retry()), (Kind::Unavailable, Retry::Later), "{i}: {e}");
    }
    assert_eq!(nfs.getattr(&dir()).await.expect("good").attr.size, 1);
    assert_eq!(server.connections.load(SeqCst), 7);
}

#[tokio::test]
async fn a_missing_reply_causes_a_timeout_and_a_reconnect() {
    let turn = AtomicU32::new(0);
    let server = FakeServer::start(move |_| match turn.fetch_add(1, SeqCst) {
        0 => ScriptedReply::Silence,
        _ => ScriptedReply::Results(Results::default().words(&[0]).with(attributes(1, 1)).0),
    });
    let server = server.await;
    let nfs = server.client(&[("connections", "1")]);
    let e = nfs.getattr(&dir()).await.expect_err("the call should time out");
    assert_eq!((e.kind(), e.retry()), (Kind::Timeout, Retry::Later));
    assert!(e.message().contains(&server.address), "{e}");
    assert_eq!(nfs.getattr(&dir()).await.expect("good").attr.size, 1);
    assert_eq!(server.connections.load(SeqCst), 2);
}

/// Appends one READDIRPLUS entry, omitting the fields that are `None`.
fn entry(r: Results, name: &[u8], cookie: u32, attributes: Option<fattr3>, handle: Option<&[u8]>) -> Results {
    let r = r.words(&[1, 0, 9]).opaque(name).words(&[0, cookie]);
    let r = match attributes {
        Some(a) => r.words(&[1]).with(a),
        None => r.words(&[0]),
    };
    match handle {
        Some(h) => r.words(&[1]).opaque(h),
        None => r.words(&[0]),
    }
}

#[tokio::test]
async fn listings_hide_invalid_names_and_look_up_incomplete_entries() {
    let server = FakeServer::start(|mut call| match call.procedure {
        17 => {
            let (a, h) = (Some(attributes(5, 1)), Some(&b"h"[..]));
            let mut r = Results::default().words(&[0, 0, 0xabcd, 0xef]);
            for (i, name) in [&b"."[..], b"..", b"a/b", b"nul\0", b"", &[b'x'; 256], b"good"].into_iter().enumerate() {
                r = entry(r, name, i as u32 + 1, a.clone(), h);
            }
            r = entry(r, b"no attributes", 20, None, h);
            r = entry(r, b"no handle", 21, a, None);
            r = entry(r, b"removed", 22, None, None);
            ScriptedReply::Results(r.words(&[0, 0]).0)
        }
        3 => {
            call.arguments.opaque(64).expect("dir");
            match &call.arguments.opaque(255).expect("name")[..] {
                b"removed" => ScriptedReply::Results(Results::default().words(&[2, 0]).0),
                name => {
                    let r = Results::default().words(&[0]).opaque(name).words(&[1]).with(attributes(6, 1));
                    ScriptedReply::Results(r.words(&[0]).0)
                }
            }
        }
        other => panic!("procedure {other}"),
    });
    let page = server.await.client(&[]).list(&dir(), None).await.expect("list");
    let got: Vec<_> = page.entries.iter().map(|e| (&e.name[..], &e.node.locator[..], e.node.attr.size)).collect();
    let want: [(&[u8], &[u8], u64); 3] =
        [(b"good", b"h", 5), (b"no attributes", b"no attributes", 6), (b"no handle", b"no handle", 6)];
    assert_eq!(got, want);
    let hidden: Vec<usize> = page.hidden.iter().map(|(name, _)| name.len()).collect();
    assert_eq!(hidden, [3, 4, 0, 256]);
    assert_eq!(page.next.expect("a next page")[..], [0, 0, 0, 0, 0, 0, 0, 22, 0, 0, 0xab, 0xcd, 0, 0, 0, 0xef]);
}

#[tokio::test]
async fn rpc_rejections_map_to_error_kinds() {
    // These words follow the xid and REPLY. They encode an authentication failure, an unknown
    // program, a version mismatch, a system error and an invalid status.
    let cases: [(&[u32], Kind); 5] = [
        (&[1, 1, 5], Kind::PermissionDenied),
        (&[0, 0, 0, 1], Kind::Unsupported),
        (&[0, 0, 0, 2, 2, 2], Kind::Unsupported),
        (&[0, 0, 0, 5], Kind::Unavailable),
        (&[7], Kind::Corrupt),
    ];
    for (words, want) in cases {
        let server = FakeServer::start(move |call| {
            let body: Vec<u8> = [&[call.xid, 1], words].concat().iter().flat_map(|w| w.to_be_bytes()).collect();
            ScriptedReply::Raw([&(body.len() as u32 | 1 << 31).to_be_bytes()[..], &body].concat())
        });
        let e = server.await.client(&[]).getattr(&dir()).await.expect_err("refused");
        assert_eq!(e.kind(), want, "{e}");
    }
}

#[tokio::test]
async fn jukebox_errors_are_retryable() {
    let server = FakeServer::start(|_| ScriptedReply::Results(Results::default().words(&[10008, 0]).0));
    let e = server.await.client(&[]).lookup(&dir(), b"x").await.expect_err("jukebox");
    assert_eq!((e.kind(), e.retry()), (Kind::Unavailable, Retry::Later));
}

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
