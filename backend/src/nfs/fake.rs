//! Tests the NFS client against a scripted server, which simulates failures that cannot be
//! triggered on a real one.
//!
//! The scripts match on NFSv3 procedure numbers: 1 GETATTR, 2 SETATTR, 3 LOOKUP, 6 READ, 7 WRITE,
//! 8 CREATE, 17 READDIRPLUS, 19 FSINFO and 21 COMMIT.

mod writes;

use super::xdr::Reader;
use super::{Nfs, node};
use crate::Backend;
use crate::tree::Tree;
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
        let answer = Arc::new(answer);
        let connections = Arc::new(AtomicU32::new(0));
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
    node(Bytes::from_static(b"handle"), &super::v3::codec::stat(attributes(size, 1)))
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

/// The export `top` has the directory `inner` on a second file system. All files have one number.
#[tokio::test]
async fn file_ids_differ_between_file_systems_but_not_between_mounts() {
    let on = |handle: &[u8]| fattr3 {
        type_: ftype3::NF3DIR,
        fsid: if handle == b"top" { 1 } else { 2 },
        ..attributes(0, 1)
    };
    let server = FakeServer::start(move |mut call| {
        let results = Results::default().words(&[0]);
        ScriptedReply::Results(match call.procedure {
            1 => results.with(on(&call.arguments.opaque(64).expect("handle"))).0,
            3 => results.opaque(b"top").words(&[1]).with(on(b"top")).0,
            other => panic!("procedure {other}"),
        })
    });
    let server = server.await;
    let mut ids = Vec::new();
    for root in ["top", "inner"] {
        let nfs = server.client(&[]);
        *nfs.root.lock() = Some(root.into());
        nfs.root().await.expect("root");
        for handle in ["top", "inner"] {
            ids.push(nfs.getattr(&handle.into()).await.expect("getattr").attr.fileid);
        }
    }
    assert!(ids[0] == 42 && ids[1] != 42 && ids[..2] == ids[2..], "{ids:?}");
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
            let a = Some(attributes(5, 1));
            let h = Some(&b"h"[..]);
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
    assert_eq!(page.next.expect("a next page")[..16], [0, 0, 0, 0, 0, 0, 0, 22, 0, 0, 0xab, 0xcd, 0, 0, 0, 0xef]);
}

#[tokio::test]
async fn a_vanishing_entry_does_not_make_its_directory_look_removed() {
    for (is_removed, want) in [(false, (Ok(1), 3)), (true, (Err(Kind::Stale), 1))] {
        let listings = Arc::new(AtomicU32::new(0));
        let counted = listings.clone();
        let server = FakeServer::start(move |call| {
            let r = Results::default();
            ScriptedReply::Results(match call.procedure {
                1 if is_removed => r.words(&[70]).0,
                1 => r.words(&[0]).with(attributes(0, 1)).0,
                _ => match counted.fetch_add(1, SeqCst) {
                    0 => r.words(&[70, 0]).0,
                    1 => r.words(&[2, 0]).0,
                    _ => entry(r.words(&[0; 4]), b"kept", 1, Some(attributes(5, 1)), Some(b"h")).words(&[0, 1]).0,
                },
            })
        });
        let page = server.await.client(&[]).list(&dir(), None).await;
        assert_eq!((page.map(|page| page.entries.len()).map_err(|e| e.kind()), listings.load(SeqCst)), want);
    }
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
