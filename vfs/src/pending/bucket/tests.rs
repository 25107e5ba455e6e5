//! Tests of [`ObjectTree`] against the in-process S3 and OSS servers.

mod directories;
mod others;
mod rename_model;
mod streams;

use super::dirty_journal::DirtyJournal;
use super::*;
use crate::journal::{self, Journal};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::Backend;
use efc_backend::connect::connect_counted;
use efc_backend::objects::{Condition, Metadata};
use efc_backend::tree::{Allocate, Change, NewKind, NewNode, OpenFile, RenameMode, Tree};
use efc_common::Result;
use efc_common::source::{Secret, SecretRef, SourceSpec, StaticKeys};
use efc_proto::state;
use efc_testkit::{Action, Fault, OssOptions, OssServer};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use tokio::time::Instant;

/// Stands in for `ops`, which knows when a writer has finished.
trait Finish: OpenFile {
    /// Lets the next flush publish the file, even if it is a draft.
    async fn finished(&self) -> &Self {
        self.as_any().downcast_ref::<file::ObjectHandle>().expect("an object").finish_save().await;
        self
    }
}

impl<T: OpenFile + ?Sized> Finish for T {}

const TTL: Duration = Duration::from_secs(60);

/// A test server with the bucket `b`, and a tree that is mounted at its prefix `m/`.
struct TreeFixture {
    server: OssServer,
    tree: ObjectTree,
    root: Bytes,
    s3: bool,
    /// The staging quotas for memory and disk, in bytes.
    quotas: (u64, u64),
    dir: tempfile::TempDir,
}

/// A simulated mount process with its supervisor.
struct FakeMountProcess {
    tree: ObjectTree,
    supervisor: FakeSupervisor,
}

/// Keeps the journal and the staging files across a simulated crash.
#[derive(Clone, Default)]
struct FakeSupervisor {
    nodes: Arc<Mutex<Option<File>>>,
    staged: Arc<Mutex<HashMap<u64, OwnedFd>>>,
}

impl FakeSupervisor {
    fn serve(&self, tree: &ObjectTree, before: &state::Checkpoint) {
        let staged = self.staged.lock().iter().map(|(n, fd)| (*n, fd.try_clone().expect("fd"))).collect();
        let nodes = self.nodes.clone();
        let keep = move |fd: BorrowedFd<'_>| {
            *nodes.lock() = Some(fd.try_clone_to_owned()?.into());
            Ok(())
        };
        let held = self.staged.clone();
        let keep_file = move |number, fd: Option<BorrowedFd<'_>>| {
            match fd {
                Some(fd) => drop(held.lock().insert(number, fd.try_clone_to_owned()?)),
                None => drop(held.lock().remove(&number)),
            }
            Ok(())
        };
        let journal = Arc::new(Journal::new(before, Box::new(keep)).expect("journal"));
        tree.start_journal(Arc::new(DirtyJournal::new(journal, Box::new(keep_file))), before, staged);
    }

    fn read_journal(&self) -> state::Checkpoint {
        journal::read(self.nodes.lock().as_ref().expect("journal file")).expect("read")
    }
}

impl FakeMountProcess {
    async fn first(rig: &TreeFixture) -> FakeMountProcess {
        let supervisor = FakeSupervisor::default();
        let tree = rig.tree(rig.space()).await;
        supervisor.serve(&tree, &tree.checkpoint(state::Checkpoint { format: 2, ..Default::default() }));
        FakeMountProcess { tree, supervisor }
    }

    /// Simulates a crash just after a reply, when the journal has been committed. Returns the
    /// successor.
    async fn die(self, rig: &TreeFixture, files: Vec<Arc<dyn OpenFile>>) -> FakeMountProcess {
        // Its tasks die with it.
        let all = Vec::from_iter(self.tree.core.files.lock().values().cloned());
        for file in all {
            file.inner.lock().await.stream = None;
        }
        self.tree.core.space.journal().expect("journal").commit();
        let state = self.supervisor.read_journal();
        let next = self.start_successor(rig, &state).await;
        // A crashed process runs no destructors.
        std::mem::forget((self, files));
        next
    }

    async fn start_successor(&self, rig: &TreeFixture, state: &state::Checkpoint) -> FakeMountProcess {
        let memory = File::from(self.tree.core.space.fd().try_clone_to_owned().expect("fd"));
        let space =
            StagingSpace::inherited(rig.dir.path().into(), rig.quotas.0, rig.quotas.1, memory, state).expect("space");
        let supervisor = self.supervisor.clone();
        let tree = rig.tree(space).await;
        supervisor.serve(&tree, state);
        FakeMountProcess { tree, supervisor }
    }

    async fn open_again(&self, number: u64, locator: &Bytes) -> Arc<dyn OpenFile> {
        let file = match self.tree.resume(number) {
            Some(file) => file,
            None => self.tree.open(locator, true).await.expect("open"),
        };
        self.tree.finish_resume(false).await;
        file
    }
}

/// Returns the request to rename a directory within `dir`.
fn move_directory<'a>(dir: &'a Bytes, from: &'a [u8], to: &'a [u8]) -> Rename<'a> {
    Rename {
        from: (dir, from),
        to: (dir, to),
        mode: RenameMode::Replace,
        is_dir: true,
        is_in_doubt: false,
        replaces: super::Replaces::Anything,
        shown: None,
        locks: None,
    }
}

async fn rig(s3: bool) -> TreeFixture {
    rig_with(s3, 1 << 20, 1 << 30).await
}

/// Creates a fixture with the given staging quotas, in bytes.
async fn rig_with(s3: bool, memory: u64, disk: u64) -> TreeFixture {
    let options = if s3 { OssOptions::s3() } else { OssOptions::default() };
    let region = options.region.clone();
    // The server creates its own runtime, which is not allowed inside another runtime.
    let started = std::thread::spawn(|| OssServer::start_with(options).expect("server"));
    let server = started.join().expect("started");
    server.create_bucket("b");
    let dir = tempfile::tempdir().expect("dir");
    let space = StagingSpace::new(dir.path().join("staging"), memory, disk).expect("space");
    let tree = tree(&server, s3, &region, space).await;
    let root = tree.core.store.root.clone();
    TreeFixture { server, tree, root, s3, quotas: (memory, disk), dir }
}

async fn tree(server: &OssServer, s3: bool, region: &str, space: Arc<StagingSpace>) -> ObjectTree {
    let options = [("endpoint", server.endpoint()), ("region", region.to_string()), ("retry_timeout", "5s".into())];
    let options = options.into_iter().map(|(k, v)| (k.to_string(), v)).collect();
    let url = if s3 { "s3://b/m" } else { "oss://b/m" };
    let spec = SourceSpec::parse(url, options, SecretRef::Keys).expect("source");
    let keys = StaticKeys { id: "efckey".into(), secret: Secret::new("efcsecret"), token: Secret::new("") };
    let origin = connect_counted(&spec, Some(&keys)).await.expect("origin");
    let root = origin.backend.root().await.expect("root").locator;
    ObjectTree::new(
        (origin.objects.expect("objects"), origin.backend),
        root,
        space,
        (AttributeCache::new(1 << 20, TTL), TTL),
        &TaskGroup::new(),
        false,
        rand::random(),
    )
}

fn new(what: NewKind) -> NewNode {
    NewNode { kind: what, mode: 0o644, uid: 1, gid: 2 }
}

impl TreeFixture {
    fn space(&self) -> Arc<StagingSpace> {
        StagingSpace::new(self.dir.path().join("staging"), self.quotas.0, self.quotas.1).expect("space")
    }

    async fn tree(&self, space: Arc<StagingSpace>) -> ObjectTree {
        let region = if self.s3 { OssOptions::s3().region } else { OssOptions::default().region };
        tree(&self.server, self.s3, &region, space).await
    }

    async fn create(&self, name: &str, content: &[u8]) -> Arc<dyn OpenFile> {
        self.create_in(&self.tree, name, content).await
    }

    async fn create_in(&self, tree: &ObjectTree, name: &str, content: &[u8]) -> Arc<dyn OpenFile> {
        let node = tree.create(&self.root, name.as_bytes(), &new(NewKind::File)).await.expect("create");
        let file = tree.open(&node.locator, true).await.expect("open");
        if !content.is_empty() {
            file.write(0, Bytes::copy_from_slice(content)).await.expect("write");
        }
        file
    }

    /// Reads an object directly from the server, bypassing the tree.
    fn stored(&self, name: &str) -> Option<Bytes> {
        self.server.get("b", format!("m/{name}"))
    }
}

#[derive(Debug, Clone)]
enum FileOp {
    Write(u64, usize, u8),
    Append(usize, u8),
    Truncate(u64),
    Zero(u64, u64),
    Read(u64, u64),
    Sync,
    Reopen,
    Die,
}

fn op() -> impl Strategy<Value = FileOp> {
    // Prefer offsets near the limits of a memory slot (1 MiB), a part (8 MiB) and a single PUT (16
    // MiB).
    let at = prop_oneof![
        0u64..3000,
        (1u64 << 20) - 900..(1 << 20) + 900,
        (8u64 << 20) - 900..(8 << 20) + 900,
        (16u64 << 20) - 900..(16 << 20) + 900,
        0u64..26 << 20
    ];
    prop_oneof![
        4 => (at.clone(), 1usize..5000, any::<u8>()).prop_map(|(at, n, b)| FileOp::Write(at, n, b)),
        2 => (1usize..9 << 20, any::<u8>()).prop_map(|(n, b)| FileOp::Append(n, b)),
        2 => at.clone().prop_map(FileOp::Truncate),
        1 => (at.clone(), 1u64..100_000).prop_map(|(at, n)| FileOp::Zero(at, n)),
        3 => (at, 1u64..2 << 20).prop_map(|(at, n)| FileOp::Read(at, n)),
        2 => Just(FileOp::Sync),
        1 => Just(FileOp::Reopen),
        2 => Just(FileOp::Die),
    ]
}

async fn run(rig: &TreeFixture, name: &str, ops: Vec<FileOp>) -> std::result::Result<(), TestCaseError> {
    let mut process = FakeMountProcess::first(rig).await;
    let mut file = rig.create_in(&process.tree, name, b"").await;
    let mut model: Vec<u8> = Vec::new();
    for op in ops {
        match op {
            FileOp::Write(at, n, byte) => {
                let end = at as usize + n;
                model.resize(model.len().max(end), 0);
                model[at as usize..end].fill(byte);
                file.write(at, vec![byte; n].into()).await.expect("write");
            }
            FileOp::Append(n, byte) => {
                let n = n.min((28 << 20) - model.len().min(28 << 20));
                for _ in 0..n.div_ceil(1 << 20) {
                    let piece = vec![byte; n.min(1 << 20)];
                    file.write(model.len() as u64, piece.clone().into()).await.expect("append");
                    model.extend(piece);
                }
            }
            FileOp::Truncate(size) => {
                model.resize(size as usize, 0);
                file.set_attr(&Change { size: Some(size), ..Change::default() }).await.expect("truncate");
            }
            FileOp::Zero(at, n) => {
                let end = (at + n) as usize;
                model.resize(model.len().max(end), 0);
                model[at as usize..end].fill(0);
                file.allocate(at..at + n, Allocate::Zero { keep_size: false }).await.expect("zero");
            }
            FileOp::Read(at, n) => {
                let end = ((at + n) as usize).min(model.len());
                let got = file.read(at..at + n).await.expect("read");
                prop_assert!(got == *model.get(at as usize..end).unwrap_or(&[]), "read {n} bytes at {at}");
            }
            FileOp::Sync => {
                let node = file.secure(false).await.expect("sync");
                prop_assert_eq!(node.attr.size, model.len() as u64);
                prop_assert!(rig.stored(name).is_some_and(|b| b == model), "wrong data after sync");
            }
            FileOp::Reopen => {
                file.finished().await.close().await.expect("close");
                let locator = rig.tree.child(&rig.root, name.as_bytes()).expect("child");
                drop(file);
                prop_assert!(process.tree.core.file(&locator).is_none(), "a clean, closed file is still tracked");
                prop_assert_eq!(process.tree.checkpoint(Default::default()).dirty_files.len(), 0);
                prop_assert_eq!(process.supervisor.staged.lock().len(), 0);
                file = process.tree.open(&locator, true).await.expect("open");
            }
            FileOp::Die => {
                let number = file.number();
                let locator = file.attr().await.expect("attr").locator;
                process = process.die(rig, vec![file]).await;
                file = process.open_again(number, &locator).await;
            }
        }
        prop_assert_eq!(file.attr().await.expect("attr").attr.size, model.len() as u64);
    }
    file.finished().await.close().await.expect("close");
    prop_assert!(rig.stored(name).is_some_and(|b| b == model), "wrong data after close");
    Ok(())
}

#[test]
fn random_operations_match_a_byte_vector_model() {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    // Little memory; enough memory to retain recent writes; so little disk space that parts are
    // released; and so little that files are committed before they are closed.
    let cases =
        [(true, 1 << 20, 1 << 30), (false, 64 << 20, 1 << 30), (true, 64 << 20, 12 << 20), (true, 64 << 20, 6 << 20)];
    for (s3, memory, disk) in cases {
        let rig = runtime.block_on(rig_with(s3, memory, disk));
        let mut runner = TestRunner::new(Config::with_cases(30));
        let outcome = runner.run(&vec(op(), 1..20), |ops| {
            let name = format!("f{:x}", rand::random::<u64>());
            runtime.block_on(run(&rig, &name, ops))
        });
        outcome.expect("the file should match the model");
    }
}

#[tokio::test]
async fn a_file_is_copied_once_with_its_attributes() {
    let rig = rig(true).await;
    rig.server.put("b", "m/a", "content");
    let tree = &rig.tree;
    let a = Bytes::from_static(b"m/a");
    let from = tree.open(&a, false).await.expect("open");
    let copies = || rig.server.stats().of("copy");
    for (name, is_removed) in [("kept", false), ("removed", true)] {
        let to = rig.create(name, b"").await;
        to.copy(&*from, 0..u64::MAX, 0).await.expect("copy");
        assert_eq!(to.read(0..7).await.expect("read"), "content");
        let locator = Bytes::from(format!("m/{name}"));
        for mode in [0o600, 0o640] {
            tree.set_attr(&locator, &Change { mode: Some(mode), ..Change::default() }).await.expect("chmod");
        }
        if is_removed {
            tree.remove(&rig.root, b"a", false).await.expect("remove");
        }
        to.close().await.expect("close");
        assert_eq!(rig.stored(name).as_deref(), Some(&b"content"[..]), "{name}");
        let (_, now) = tree.core.store.objects.head(&locator).await.expect("head");
        assert_eq!(now.mode, Some(0o100_640));
    }
    assert_eq!(copies(), 2);
}

#[tokio::test]
async fn metadata_that_describes_old_content_is_removed_with_it() {
    let rig = rig(true).await;
    let tree = &rig.tree;
    let labels = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
    let former = Metadata {
        headers: labels(&[("content-encoding", "gzip")]),
        other: labels(&[("md5chksum", "x"), ("author", "me")]),
        ..Metadata::default()
    };
    for (name, change, encoding) in [
        ("mode", Change { mode: Some(0o600), ..Change::default() }, Some("gzip")),
        ("appended", Change::default(), Some("gzip")),
        ("replaced", Change { size: Some(0), ..Change::default() }, None),
    ] {
        let locator = Bytes::from(format!("m/{name}"));
        let any = efc_backend::objects::Condition::Any;
        tree.core.store.objects.put(&locator, vec!["former".into()], &former, &any).await.expect("put");
        let file = tree.open(&locator, true).await.expect("open");
        file.set_attr(&change).await.expect("set_attr");
        if name != "mode" {
            file.write(if change.size.is_some() { 0 } else { 6 }, "new".into()).await.expect("write");
        }
        file.sync(false).await.expect("sync");
        let (_, now) = tree.core.store.objects.head(&locator).await.expect("head");
        assert_eq!(now.headers.get("content-encoding").map(String::as_str), encoding, "{name}");
        assert_eq!(now.other.contains_key("md5chksum"), name == "mode", "{name}");
        assert_eq!(now.other["author"], "me", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_by_a_crashed_process_is_not_a_conflict() {
    for len in [1000usize, 20 << 20] {
        let rig = rig(true).await;
        let process = FakeMountProcess::first(&rig).await;
        let file = rig.create_in(&process.tree, "f", &vec![7; len]).await;
        file.finished().await.sync(false).await.expect("first sync");
        file.write(0, Bytes::from(vec![8; len])).await.expect("write");
        // The store applies the commit but drops the reply, and the process dies during the retry.
        for what in ["put", "complete"] {
            rig.server.fault(Fault::on(what, Action::Drop).times(1));
            rig.server.fault(Fault::on(what, Action::Latency { ms: 600_000 }).after(1));
        }
        let applied = async {
            while rig.stored("f").is_none_or(|b| b[0] != 8) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        tokio::select! {
            synced = file.sync(false) => panic!("the store has not answered: {synced:?}"),
            () = applied => {}
        }
        rig.server.clear_faults();
        assert!(rig.stored("f").is_some_and(|b| b == vec![8; len]));
        let state = process.supervisor.read_journal();
        assert_eq!(state.dirty_files[0].attempts.len(), 1, "{:?}", state.dirty_files);
        let next = process.start_successor(&rig, &state).await;
        let again = next.open_again(file.number(), &Bytes::new()).await;
        again.write(1, Bytes::from_static(b"x")).await.expect("write");
        again.sync(false).await.expect("no conflict");
        std::mem::forget((process, file));
        let now = rig.stored("f").expect("stored object");
        assert!(now.len() == len && now[0] == 8 && now[1] == b'x' && now[2..].iter().all(|b| *b == 8));
        assert!(!rig.server.keys("b").iter().any(|k| k.windows(8).any(|w| w == b"conflict")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_that_is_resent_after_a_crash_finds_its_file() {
    let rig = rig(true).await;
    let process = FakeMountProcess::first(&rig).await;
    let root = rig.root.clone();
    let file = new(NewKind::File);
    process.tree.create(&root, b"f", &file).await.expect("create");
    let next = process.die(&rig, Vec::new()).await;
    next.tree.finish_resume(true).await;
    assert_eq!(rig.stored("f").expect("resuming should commit the file"), "");
    next.tree.forget(&root, None).await;
    let again = next.tree.in_doubt().expect("a tree");
    let node = again.create(&root, b"f", &file).await.expect("the resent create should succeed");
    let open = next.tree.open(&node.locator, true).await.expect("open");
    open.write(0, Bytes::from_static(b"content")).await.expect("write");
    open.close().await.expect("no conflict");
    assert_eq!(rig.stored("f").expect("stored object"), "content");
    next.tree.forget(&root, None).await;
    let taken = again.create(&root, b"f", &file).await.expect_err("a later create should fail");
    assert!(taken.is(Kind::AlreadyExists), "{taken}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_commit_keeps_the_data_for_a_retry() {
    for len in [1000usize, 20 << 20] {
        let rig = rig(true).await;
        let file = rig.create("f", &vec![7; len]).await;
        rig.server.fault(Fault::on("put", Action::Status { status: 403, code: "AccessDenied".into() }));
        rig.server.fault(Fault::on("complete", Action::Status { status: 403, code: "AccessDenied".into() }));
        assert!(file.finished().await.close().await.is_err());
        drop(file);
        let locator = rig.tree.child(&rig.root, b"f").expect("child");
        let node = rig.tree.getattr(&locator).await.expect("the dirty file should still exist");
        assert_eq!(node.attr.size, len as u64);
        let file = rig.tree.open(&locator, true).await.expect("open again");
        assert!(file.sync(false).await.is_err() && rig.stored("f").is_none());
        rig.server.clear_faults();
        file.sync(false).await.expect("sync after the faults are cleared");
        assert!(rig.stored("f").is_some_and(|b| b == vec![7; len]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_name_changes_are_visible_before_the_commit() {
    let rig = rig(true).await;
    let requested_at = Instant::now();
    let file = rig.create("new", b"x").await;
    let seen = rig.tree.find_overlay(&rig.root, b"new", Instant::now()).flatten().expect("seen");
    assert_eq!((seen.attr.size, seen.attr.mode, seen.attr.uid), (1, Some(0o644), Some(1)));
    assert!(rig.tree.create(&rig.root, b"new", &new(NewKind::File)).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
    rig.tree.rename((&rig.root, b"new"), (&rig.root, b"other"), RenameMode::Replace).await.expect("rename");
    assert_eq!(rig.tree.find_overlay(&rig.root, b"new", requested_at), Some(None));
    file.close().await.expect("close");
    assert!(rig.stored("other").is_some() && rig.stored("new").is_none());
    rig.tree.remove(&rig.root, b"other", false).await.expect("remove");
    assert_eq!(rig.tree.find_overlay(&rig.root, b"other", requested_at), Some(None));
    assert_eq!(rig.tree.find_overlay(&rig.root, b"other", Instant::now()), None, "a new listing needs no overlay");
    assert_eq!(&file.read(0..10).await.expect("read the removed file")[..], b"x");
    // A directory that is only a prefix outlives its last file.
    rig.server.put("b", "m/p/only", "x");
    let prefix = rig.tree.lookup(&rig.root, b"p").await.expect("p").locator;
    rig.tree.remove(&prefix, b"only", false).await.expect("remove");
    assert_eq!(rig.server.keys("b").last().map(Vec::as_slice), Some(&b"m/p/"[..]));
    rig.tree.remove(&rig.root, b"p", true).await.expect("rmdir");
    assert!(rig.tree.getattr(&prefix).await.is_err_and(|e| e.is(Kind::NotFound)));
    let dirty = rig.create("draft", b"never committed").await;
    rig.tree.remove(&rig.root, b"draft", false).await.expect("remove");
    dirty.close().await.expect("close the removed file");
    assert!(rig.stored("draft").is_none());
    // The name of an open file can be reused after another client has removed its object.
    let kept = rig.create("kept", b"x").await;
    kept.close().await.expect("close");
    assert!(rig.tree.create(&rig.root, b"kept", &new(NewKind::File)).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
    rig.server.remove("b", "m/kept");
    rig.create("kept", b"y").await.close().await.expect("close the recreated file");
    assert_eq!(&rig.stored("kept").expect("stored object")[..], b"y");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_others_have_removed_does_not_come_back() {
    let rig = rig(true).await;
    for key in ["m/d/", "m/d/f", "m/d/e/", "m/d/e/f"] {
        rig.server.put("b", key, "");
    }
    let other = rig.tree(rig.space()).await;
    let (d, e) = (Bytes::from_static(b"m/d/"), Bytes::from_static(b"m/d/e/"));
    for (dir, name, directory) in [(&e, "f", false), (&d, "e", true), (&d, "f", false), (&rig.root, "d", true)] {
        rig.tree.remove(dir, name.as_bytes(), directory).await.expect("remove");
    }
    // A second mount repeats the removals, based on a stale listing.
    for (dir, name, directory) in [(&e, "f", false), (&d, "e", true), (&d, "f", false)] {
        other.remove(dir, name.as_bytes(), directory).await.expect("repeated remove");
    }
    assert_eq!(rig.server.keys("b"), Vec::<Vec<u8>>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn truncating_to_the_same_size_updates_mtime() {
    let rig = rig(true).await;
    for content in [&b""[..], b"there"] {
        let file = rig.create(&format!("f{}", content.len()), content).await;
        let before = file.sync(false).await.expect("sync").attr.mtime;
        let cut = Change { size: Some(content.len() as u64), ..Change::default() };
        assert!(file.set_attr(&cut).await.expect("truncate").attr.mtime > before);
        assert!(file.sync(false).await.expect("sync").attr.mtime > before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_with_the_set_group_id_bit_passes_on_its_group() {
    let rig = rig(true).await;
    let shared = NewNode { mode: 0o2775, gid: 7, ..new(NewKind::Directory) };
    let dir = rig.tree.create(&rig.root, b"d", &shared).await.expect("mkdir").locator;
    for (name, what, mode) in [("f", NewKind::File, 0o644), ("sub", NewKind::Directory, 0o2644)] {
        let made = rig.tree.create(&dir, name.as_bytes(), &new(what)).await.expect("create").attr;
        assert_eq!((made.gid, made.mode), (Some(7), Some(mode)), "{name}");
    }
}
