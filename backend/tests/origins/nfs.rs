//! Tests the NFS backend against a real server (Ganesha) that restarts, hangs or rejects requests.
//! The checks common to all origins are in `suite.rs`.

use crate::suite::content;
use bytes::Bytes;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::tree::{Change, NewKind, NewNode};
use efc_backend::{DynBackend, connect};
use efc_common::node::Node;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::user::{Actor, User};
use efc_common::{Kind, Result};
use efc_testkit::ganesha::GaneshaOptions;
use efc_testkit::port::Port;
use efc_testkit::{Ganesha, assert_in_time, scratch};
use futures::TryStreamExt;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const LEN: usize = 8 << 20;

/// An NFS server whose export contains `sub/file`, with [`LEN`] bytes.
struct NfsFixture {
    server: Ganesha,
    dir: TempDir,
    data: Vec<u8>,
}

impl NfsFixture {
    fn start() -> NfsFixture {
        NfsFixture::with(&GaneshaOptions::default())
    }

    fn only_v4() -> NfsFixture {
        NfsFixture::with(&GaneshaOptions { only_v4: true, has_grace: true, ..GaneshaOptions::default() })
    }

    fn with(options: &GaneshaOptions) -> NfsFixture {
        let dir = scratch("nfs").expect("scratch");
        let data = content(3, LEN);
        std::fs::create_dir(dir.path().join("sub")).expect("a directory");
        std::fs::write(dir.path().join("sub/file"), &data).expect("a file");
        NfsFixture { server: Ganesha::start_with(dir.path(), options).expect("ganesha"), dir, data }
    }

    /// Connects to the path `below` within the export.
    async fn source(&self, below: &str, options: &[(&str, &str)]) -> DynBackend {
        let url = format!("{}{below}", self.server.url());
        open(&url, self.server.mount_port(), options).await
    }

    async fn read(&self, backend: &DynBackend, file: &Node) -> Result<Vec<u8>> {
        let stream = backend.read(&file.locator, &file.version, 0..LEN as u64).await?;
        Ok(stream.try_collect::<Vec<_>>().await?.concat())
    }
}

async fn connected(server: &Ganesha, options: &[(&str, &str)]) -> Connected {
    let port = server.mount_port().to_string();
    let all = options.iter().chain(&[("mount_port", &port[..])]).map(|(k, v)| (k.to_string(), v.to_string())).collect();
    let spec = SourceSpec::parse(&server.url(), all, SecretRef::Anonymous).expect("a source");
    connect_counted(&spec, None).await.expect("connect")
}

async fn open(url: &str, mount_port: u16, options: &[(&str, &str)]) -> DynBackend {
    let mut all: BTreeMap<String, String> = options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
    all.insert("mount_port".into(), mount_port.to_string());
    let spec = SourceSpec::parse(url, all, SecretRef::Anonymous).expect("a source");
    connect(&spec, None).await.expect("connect")
}

async fn find(backend: &DynBackend, path: &str) -> Node {
    let mut node = backend.root().await.expect("root");
    for name in path.split('/') {
        node = backend.lookup(&node.locator, name.as_bytes()).await.expect("lookup");
    }
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_survive_a_server_restart() {
    read_through_a_restart(NfsFixture::start()).await;
    read_through_a_restart(NfsFixture::only_v4()).await;
}

async fn read_through_a_restart(mut rig: NfsFixture) {
    let backend = rig.source("", &[("timeout", "5s"), ("retry_timeout", "30s")]).await;
    let file = find(&backend, "sub/file").await;
    let mut stream = backend.read(&file.locator, &file.version, 0..LEN as u64).await.expect("open");
    let mut got = stream.try_next().await.expect("the first piece").expect("not empty").to_vec();
    rig.server.kill();
    let (data, back) = {
        let backend = backend.clone();
        let locator = file.locator.clone();
        let getattr = tokio::spawn(async move { backend.getattr(&locator).await });
        let rest = tokio::spawn(async move { stream.try_collect::<Vec<_>>().await });
        let mut server = rig;
        let server = tokio::task::spawn_blocking(move || {
            server.server.restart().expect("restart");
            server
        });
        rig = server.await.expect("restarted");
        (rest.await.expect("joined").expect("the rest of the stream"), getattr.await.expect("joined").expect("getattr"))
    };
    got.extend_from_slice(&data.concat());
    assert!(got == rig.data, "the bytes differ");
    assert_eq!((back.locator, back.version), (file.locator, file.version), "handles survive a restart");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_time_out_on_a_hung_server_and_work_after_it_resumes() {
    let rig = NfsFixture::start();
    let backend = rig.source("", &[("timeout", "1s"), ("retry_timeout", "3s")]).await;
    let file = find(&backend, "sub/file").await;
    rig.server.freeze().expect("freeze");
    let began = Instant::now();
    let (attributes, bytes) = tokio::join!(backend.getattr(&file.locator), rig.read(&backend, &file));
    for e in [attributes.expect_err("the server is frozen"), bytes.expect_err("the server is frozen")] {
        assert_eq!(e.kind(), Kind::Timeout, "{e}");
        assert!(e.context("attempts").is_some(), "{e}");
    }
    assert!(began.elapsed() >= Duration::from_secs(3));
    assert_in_time("giving up after retry_timeout", began.elapsed(), Duration::from_secs(8));
    rig.server.thaw().expect("thaw");
    assert!(rig.read(&backend, &file).await.expect("read") == rig.data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_below_the_export_can_be_the_source() {
    let rig = NfsFixture::start();
    let backend = rig.source("/sub", &[]).await;
    let file = find(&backend, "file").await;
    assert!(rig.read(&backend, &file).await.expect("read") == rig.data);
    // A worker receives a locator and never mounts, so a wrong MOUNT port does not matter.
    let port = Port::lease().expect("port");
    let worker = open(&rig.server.url(), port.number(), &[]).await;
    assert!(rig.read(&worker, &file).await.expect("read") == rig.data);
    let space = backend.statfs().await.expect("statfs");
    let real = rustix::fs::statvfs(rig.dir.path()).expect("statvfs");
    assert_eq!(space.total_bytes, real.f_blocks * real.f_frsize);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mount_errors_explain_the_cause() {
    let rig = NfsFixture::start();
    let quick = [("timeout", "2s")];
    let export = rig.dir.path().to_str().expect("utf-8").to_string();
    let e = rig.source("/absent", &quick).await.root().await.expect_err("absent");
    assert!(e.is(Kind::NotFound) && e.to_string().contains("/absent"), "{e}");
    let e = rig.source("/sub/file", &quick).await.root().await.expect_err("a file");
    assert!(e.is(Kind::NotADirectory) && e.to_string().contains("/sub/file"), "{e}");

    let host = format!("nfs://127.0.0.1:{}", rig.server.port());
    let e =
        open(&format!("{host}/not/exported"), rig.server.mount_port(), &quick).await.root().await.expect_err("foreign");
    assert!(matches!(e.kind(), Kind::NotFound | Kind::PermissionDenied), "{e:?}");
    assert!(e.to_string().contains("/not/exported") && e.to_string().contains(&export), "{e}");

    let closed = Port::lease().expect("port");
    let began = Instant::now();
    let e = open(&rig.server.url(), closed.number(), &quick).await.root().await.expect_err("closed");
    assert!(e.is(Kind::Timeout) && e.to_string().contains(&closed.number().to_string()), "{e}");
    assert_in_time("giving up after timeout", began.elapsed(), Duration::from_secs(5));
    let e = open("nfs://no-such-host.invalid/x", 1, &quick).await.root().await.expect_err("no host");
    assert!(e.to_string().contains("no-such-host.invalid"), "{e}");
}

/// Kills the server and starts it again, off the async threads.
async fn crash(mut rig: NfsFixture) -> NfsFixture {
    let work = move || {
        rig.server.kill();
        // Ganesha's write verifier is its start time in seconds. Wait so that it gets a new one.
        std::thread::sleep(Duration::from_millis(1100));
        rig.server.restart().expect("restart");
        rig
    };
    tokio::task::spawn_blocking(work).await.expect("restarted")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_in_the_middle_of_writes_lose_nothing() {
    for rig in [NfsFixture::start(), NfsFixture::only_v4()] {
        write_through_restarts(rig).await;
    }
}

const PIECE: usize = 96 << 10;
const COUNT: usize = 512;

async fn write_through_restarts(mut rig: NfsFixture) {
    let origin = connected(&rig.server, &[("timeout", "5s"), ("retry_timeout", "60s")]).await;
    let (backend, tree) = (origin.backend, origin.tree.expect("a tree"));
    let root = backend.root().await.expect("root");
    let new = NewNode { kind: NewKind::File, mode: 0o644, uid: 1234, gid: 4321 };
    let node = tree.create(&root.locator, b"new", &new).await.expect("create");
    let open = tree.open(&node.locator, true).await.expect("open");
    let data = content(9, PIECE * COUNT);
    let done = Arc::new(AtomicUsize::new(0));
    let writer = tokio::spawn({
        let (data, done) = (Bytes::from(data.clone()), done.clone());
        async move {
            for i in (0..COUNT).step_by(16) {
                let writes =
                    Vec::from_iter((i..i + 16).map(|i| ((i * PIECE) as u64, data.slice(i * PIECE..(i + 1) * PIECE))));
                open.write_durably(&writes).await.expect("write");
                done.fetch_add(16, SeqCst);
            }
            open.sync(false).await.expect("sync")
        }
    });
    for at in [COUNT / 4, COUNT / 2] {
        while done.load(SeqCst) < at {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        rig = crash(rig).await;
    }
    let synced = writer.await.expect("the writer");
    assert_eq!((synced.attr.size as usize, synced.attr.uid), (data.len(), Some(1234)));
    assert!(std::fs::read(rig.dir.path().join("new")).expect("read the backing file") == data, "the bytes differ");
    let stats = origin.counters.stats();
    assert!(stats.bytes_sent as usize == data.len() && stats.retries > 0, "{stats:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_root_squash_only_a_user_can_create_her_own_file() {
    let dir = scratch("nfs-squash").expect("scratch");
    rustix::fs::chmod(dir.path(), rustix::fs::Mode::from_raw_mode(0o777)).expect("chmod");
    let options = GaneshaOptions { root_squash: true, ..GaneshaOptions::default() };
    let server = Ganesha::start_with(dir.path(), &options).expect("ganesha");
    let origin = connected(&server, &[("timeout", "5s")]).await;
    let (root, tree) = (origin.backend.root().await.expect("root"), origin.tree.expect("a tree"));
    let new = NewNode { kind: NewKind::File, mode: 0o644, uid: 1234, gid: 4321 };
    let e = tree.create(&root.locator, b"new", &new).await.expect_err("squashed");
    assert!(e.is(Kind::PermissionDenied) && e.to_string().contains("no_root_squash"), "{e:?}");
    assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 0, "nothing is left behind");
    let user = Actor::from(Some(User { uid: 1234, gid: 4321, groups: Vec::new() }));
    let made =
        user.clone().run(tree.create(&root.locator, b"new", &NewNode { mode: 0o600, ..new })).await.expect("create");
    assert_eq!((made.attr.uid, made.attr.gid, made.attr.mode), (Some(1234), Some(4321), Some(0o600)));
    let may_read = || origin.backend.allows(&made.locator, efc_backend::Right::Read);
    assert_eq!((user.run(may_read()).await.ok(), may_read().await.ok()), (Some(true), Some(false)));
}

/// A call that is abandoned leaves its slot in doubt, whether or not the server has received it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_never_gives_a_call_the_reply_to_an_abandoned_one() {
    let rig = NfsFixture::only_v4();
    let origin = connected(&rig.server, &[]).await;
    let (dir, file) = (find(&origin.backend, "sub").await, find(&origin.backend, "sub/file").await);
    for micros in [0, 100_000, 0, 1000] {
        rig.server.freeze().expect("freeze");
        let abandoned = join_all((0..200).map(|_| origin.backend.getattr(&dir.locator)));
        assert!(tokio::time::timeout(Duration::from_micros(micros), abandoned).await.is_err());
        rig.server.thaw().expect("thaw");
        for answer in join_all((0..200).map(|_| origin.backend.getattr(&file.locator))).await {
            assert_eq!(answer.expect("getattr").attr.fileid, file.attr.fileid);
        }
    }
}

/// Relays connections to `port`. The first call that contains `marker` is sent to `held` instead,
/// together with its connection to the server.
async fn relay_except(
    listener: TcpListener,
    port: u16,
    marker: &'static [u8],
    held: mpsc::Sender<(TcpStream, Vec<u8>)>,
) {
    let is_due = Arc::new(AtomicBool::new(true));
    while let Ok((mut client, _)) = listener.accept().await {
        let (mut server, is_due, held) =
            (TcpStream::connect(("127.0.0.1", port)).await.expect("connect"), is_due.clone(), held.clone());
        tokio::spawn(async move {
            let mut reply = vec![0; 1 << 16];
            while let Ok(head) = client.read_u32().await {
                let mut call = [&head.to_be_bytes()[..], &vec![0; head as usize & 0xff_ffff]].concat();
                client.read_exact(&mut call[4..]).await.expect("a call");
                if call.windows(marker.len()).any(|w| w == marker) && is_due.swap(false, SeqCst) {
                    held.send((server, call)).await.expect("the test is waiting");
                    return drop(client.read_to_end(&mut reply).await);
                }
                server.write_all(&call).await.expect("send the call");
                let head = server.read_u32().await.expect("a reply");
                reply.resize(head as usize & 0xff_ffff, 0);
                server.read_exact(&mut reply).await.expect("a reply");
                client.write_all(&[&head.to_be_bytes()[..], &reply].concat()).await.expect("send the reply");
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_never_runs_a_delayed_write_after_its_retry() {
    let (rig, listener) = (NfsFixture::only_v4(), TcpListener::bind("127.0.0.1:0").await.expect("listen"));
    let [real, relay] =
        [rig.server.port(), listener.local_addr().expect("an address").port()].map(|p| format!(":{p}/"));
    let (sender, mut held) = mpsc::channel(1);
    tokio::spawn(relay_except(listener, rig.server.port(), b"delayed", sender));
    let options = [("vers", "4.1"), ("timeout", "2s")].map(|(name, value)| (name.into(), value.into())).into();
    let spec =
        SourceSpec::parse(&rig.server.url().replace(&real, &relay), options, SecretRef::Anonymous).expect("a source");
    let origin = connect_counted(&spec, None).await.expect("connect");
    let file = find(&origin.backend, "sub/file").await;
    let open = origin.tree.expect("a tree").open(&file.locator, true).await.expect("open");
    for text in ["delayed", "current"] {
        open.write(0, text.into()).await.expect("write");
        open.sync(false).await.expect("sync");
    }
    let (mut server, call) = held.try_recv().expect("the relay has held a call back");
    server.write_all(&call).await.expect("send the call");
    server.read_u32().await.expect("a reply");
    assert_eq!(&std::fs::read(rig.dir.path().join("sub/file")).expect("read")[..7], b"current");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_that_demands_kerberos_says_so() {
    let rig = NfsFixture::with(&GaneshaOptions { kerberos: true, ..GaneshaOptions::default() });
    for version in ["3", "4"] {
        let e = rig.source("", &[("vers", version)]).await.root().await.expect_err("no ticket");
        assert!(e.is(Kind::PermissionDenied) && e.to_string().contains("Kerberos"), "{version}: {e}");
    }
}

/// Takes a lease as Samba does. The server cannot open the file for 45 s, or until it is closed.
fn lease(path: &std::path::Path) -> std::fs::File {
    let file = std::fs::File::open(path).expect("open");
    // SAFETY: Neither call takes a pointer, and nothing else in this process uses SIGIO.
    let status = unsafe {
        libc::signal(libc::SIGIO, libc::SIG_IGN);
        libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK)
    };
    assert_eq!(status, 0, "{}", std::io::Error::last_os_error());
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_calls_hold_up_no_other_file() {
    // With version 4, there are more calls than slots.
    for (version, calls) in [("4.1", 40), ("3", 2)] {
        let rig = NfsFixture::start();
        let paths = ["read", "written"].map(|name| rig.dir.path().join(name));
        paths.iter().for_each(|path| std::fs::write(path, "old").expect("a file"));
        let origin = connected(&rig.server, &[("vers", version), ("timeout", "2s")]).await;
        let (root, tree) = (origin.backend.root().await.expect("root"), origin.tree.expect("a tree"));
        let read = tree.open(&find(&origin.backend, "read").await.locator, false).await.expect("open");
        let written = tree.open(&find(&origin.backend, "written").await.locator, true).await.expect("open");
        let other = find(&origin.backend, "sub/file").await;
        assert!(rig.read(&origin.backend, &other).await.expect("read") == rig.data);
        let leases = paths.each_ref().map(|path| lease(path));
        let reads = join_all((0..calls).map(|_| read.read(0..3)));
        let writes = join_all((0..calls).map(|_| written.write(0, "new".into())));
        let mut stuck = std::pin::pin!(futures::future::join(reads, writes));
        let others = async {
            while origin.counters.stats().retries < 4 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let new = NewNode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0 };
            let made = tree.create(&root.locator, b"new", &new).await.expect("create");
            tree.open(&made.locator, true).await.expect("open").write(0, "x".into()).await.expect("write");
            assert!(rig.read(&origin.backend, &other).await.expect("read") == rig.data);
        };
        tokio::select! {
            _ = &mut stuck => panic!("{version}: the other files have waited"),
            () = others => {}
        }
        assert_eq!(std::io::read_to_string(&leases[1]).expect("read"), "old", "{version}");
        drop(leases);
        let (reads, writes) = stuck.await;
        assert!(reads.iter().all(Result::is_ok) && writes.iter().all(Result::is_ok), "{reads:?} {writes:?}");
    }
}

/// Debian has users and groups with the ids 1 to 4. The two with the id 4 have different names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_maps_the_named_owners_of_its_own_domain() {
    let rig = NfsFixture::with(&GaneshaOptions { only_v4: true, names_owners: true, ..GaneshaOptions::default() });
    let path = rig.dir.path().join("sub/file");
    std::os::unix::fs::chown(&path, Some(1), Some(4)).expect("chown");
    let origin = connected(&rig.server, &[("nfs_domain", "efc.test")]).await;
    let (dir, tree) = (find(&origin.backend, "sub").await, origin.tree.expect("a tree"));
    let file = origin.backend.list(&dir.locator, None).await.expect("list").entries.remove(0).node;
    assert_eq!([dir.attr.uid, file.attr.uid, file.attr.gid], [0, 1, 4].map(Some));
    let change = Change { uid: Some(4), gid: Some(2), ..Change::default() };
    let changed = tree.set_attr(&file.locator, &change).await.expect("chown").attr;
    let stored = std::fs::metadata(&path).expect("stat");
    assert_eq!((changed.uid, changed.gid, stored.uid(), stored.gid()), (Some(4), Some(2), 4, 2));
    let new = NewNode { kind: NewKind::File, mode: 0o600, uid: 3, gid: 4 };
    assert_eq!(tree.create(&dir.locator, b"new", &new).await.expect("create").attr.uid, Some(3));
    let foreign = rig.source("", &[("nfs_domain", "other.test")]).await;
    assert_eq!(find(&foreign, "sub").await.attr.uid, Some(0));
    assert_eq!(find(&foreign, "sub/file").await.attr.uid, Some(u32::MAX - 1));
}
