//! Builds the backend for a source and wraps it in decorators.
//!
//! This is the only module that decides the order of the layers. From outermost to innermost:
//!
//! ```text
//! Mirror    reads file data from a dataset's mirror, if that has the version
//! Policy    retries transient errors from all lower layers and resumes broken streams
//! Limits    applies rate limits and a timeout to each attempt
//! Counters  records the requests, errors, latency and bytes of each attempt
//! Faults    injects faults, if the `fault` option is set
//! (client)  talks to the directory, NFS server or object store, and never retries
//! ```
//!
//! With this order, throttling does not count as origin latency, and injected faults are counted
//! like real ones.
//!
//! The write interfaces, [`Tree`](crate::tree::Tree) and [`Objects`](crate::objects::Objects), get
//! the same layers and share the same counters, limits and faults. Their retry layers (`RetryTree`
//! and `retry::objects::Retry`) also check whether a change took effect when its reply was lost, so
//! that it is not applied twice.

use crate::DynBackend;
use crate::around::{Around, Decorated};
use crate::count::Counters;
use crate::fault::{FaultOptions, Faults};
use crate::file::File;
use crate::hub::Hub;
use crate::limit::Limits;
use crate::mirror::Mirror;
use crate::nfs::Nfs;
use crate::object;
use crate::objects::DynObjects;
use crate::retry::tree::RetryTree;
use crate::retry::{self, Policy};
use crate::tree::DynTree;
use efc_common::error::Context;
use efc_common::source::{SourceKind, SourceSpec, StaticKeys};
use efc_common::throttle::{Rates, Throttle};
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;

/// The read and write interfaces of an origin, with the limits and counters that they share.
#[derive(Clone)]
pub struct Connected {
    /// The read interface, wrapped in all decorators.
    pub backend: DynBackend,
    /// The write interface of a `file` or `nfs` origin.
    pub tree: Option<DynTree>,
    /// The write interface of an object store.
    pub objects: Option<DynObjects>,
    /// The handle to an object store's signing credentials.
    pub signer: Option<object::Signer>,
    /// The rate limits for requests to the origin.
    pub throttle: Arc<Throttle>,
    /// The counters for requests to the origin.
    pub counters: Arc<Counters>,
}

impl Connected {
    /// Returns the keys that workers need to read from the origin, if it takes any.
    ///
    /// # Errors
    /// Fails if the keys cannot be loaded.
    pub async fn keys_to_send(&self) -> Result<Option<StaticKeys>> {
        let Some(signer) = &self.signer else { return Ok(None) };
        signer.keys_to_send().await
    }
}

/// Creates the backend for `spec`.
///
/// This sends no requests, so an unreachable origin shows up only on the first call. For a mount,
/// that call is [`Backend::root`](crate::Backend::root). The same backend keeps working after the
/// origin recovers.
///
/// # Errors
/// Returns [`Kind::Invalid`] if an option or credential is invalid. The message names it.
pub async fn connect(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<DynBackend> {
    Ok(connect_counted(spec, keys).await?.backend)
}

/// Like [`connect`], but also returns the origin's write interfaces, limits and counters.
///
/// # Errors
/// Fails in the same cases as [`connect`].
pub async fn connect_counted(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<Connected> {
    let mut origin = connect_direct(spec, keys)?;
    if let Some(mirror) = &spec.mirror {
        // The caller's keys are those of its environment, which a worker does not have.
        let keys = if mirror.kind == spec.kind { keys } else { None };
        origin.backend =
            Mirror::wrap(origin.backend, spec.id(), mirror, |spec| Ok(connect_direct(spec, keys)?.backend));
    }
    Ok(origin)
}

/// Like [`connect_counted`], but ignores the source's mirror.
fn connect_direct(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<Connected> {
    let settings = DecoratorSettings {
        timeout: duration(spec, "timeout", Duration::from_secs(15))?,
        deadline: duration(spec, "retry_timeout", Duration::from_secs(60))?,
        rates: Rates::of(spec)?,
    };
    let raw = protocol_client(spec, keys, settings.timeout)?;
    let raw = match spec.option("fault") {
        Some(text) => raw.wrap(Arc::new(Faults::new(FaultOptions::parse(text)?))),
        None => raw,
    };
    Ok(stack(raw, spec.url(), &settings))
}

/// The source options that configure the decorators.
pub(crate) struct DecoratorSettings {
    pub(crate) timeout: Duration,
    pub(crate) deadline: Duration,
    pub(crate) rates: Rates,
}

/// The interfaces of a protocol client before counters, limits and retries are added.
pub(crate) struct RawOrigin {
    pub(crate) backend: DynBackend,
    pub(crate) tree: Option<DynTree>,
    pub(crate) objects: Option<DynObjects>,
    pub(crate) signer: Option<object::Signer>,
}

impl RawOrigin {
    /// Sends the calls of every interface through `policy`.
    fn wrap<P: Around>(self, policy: Arc<P>) -> RawOrigin {
        RawOrigin {
            tree: self.tree.map(|tree| Arc::new(Decorated::new(tree, policy.clone())) as DynTree),
            objects: self.objects.map(|objects| Arc::new(Decorated::new(objects, policy.clone())) as DynObjects),
            backend: Arc::new(Decorated::new(self.backend, policy)),
            signer: self.signer,
        }
    }
}

/// Adds counters, limits and retries in the order that the module documentation describes.
pub(crate) fn stack(raw: RawOrigin, source: String, s: &DecoratorSettings) -> Connected {
    let counters = Arc::new(Counters::new(raw.backend.capabilities()));
    let throttle = Arc::new(Throttle::new(s.rates));
    let limits = Arc::new(Limits::new(throttle.clone(), s.timeout));
    let policy = Arc::new(Policy::new(source, s.deadline, s.timeout, counters.clone()));
    let raw = raw.wrap(counters.clone()).wrap(limits);
    let backend: DynBackend = Arc::new(Decorated::new(raw.backend, policy.clone()));
    let tree = raw.tree.map(|tree| Arc::new(RetryTree::new(tree, backend.clone(), policy.clone())) as DynTree);
    let objects =
        raw.objects.map(|objects| Arc::new(retry::objects::Retry::new(objects, backend.clone(), policy)) as DynObjects);
    Connected { backend, tree, objects, signer: raw.signer, throttle, counters }
}

/// Creates the protocol client for `spec`, without decorators.
fn protocol_client(spec: &SourceSpec, keys: Option<&StaticKeys>, timeout: Duration) -> Result<RawOrigin> {
    Ok(match spec.kind {
        SourceKind::File => {
            let file = Arc::new(File::new(spec));
            RawOrigin { backend: file.clone(), tree: Some(file), objects: None, signer: None }
        }
        SourceKind::Nfs => {
            let nfs = Arc::new(Nfs::new(spec, timeout)?);
            RawOrigin { backend: nfs.clone(), tree: Some(nfs), objects: None, signer: None }
        }
        SourceKind::Hub => {
            let hub = Hub::new(spec, keys, timeout)?;
            RawOrigin { signer: Some(hub.signer.clone()), backend: Arc::new(hub), tree: None, objects: None }
        }
        SourceKind::Oss | SourceKind::S3 | SourceKind::Azure | SourceKind::Google => {
            let store = Arc::new(object::connect(spec, keys)?);
            let objects: Option<DynObjects> = match spec.kind {
                SourceKind::Google => None,
                // Its folders come and go by themselves, and no emulator shows how markers fare.
                _ if spec.is_directory_bucket() => None,
                SourceKind::Azure => Some(Arc::new(object::Blobs(store.clone()))),
                _ => Some(store.clone()),
            };
            RawOrigin { signer: Some(store.signer()), backend: store, tree: None, objects }
        }
    })
}

fn duration(spec: &SourceSpec, name: &str, default: Duration) -> Result<Duration> {
    let Some(text) = spec.option(name) else { return Ok(default) };
    match parse_duration(text).context(format!("option {name}"))? {
        Duration::ZERO => Err(Error::new(Kind::Invalid, format!("option {name}={text} must be greater than zero"))),
        d => Ok(d),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::script::{Script, StreamFault};
    use crate::tree::{NewKind, NewNode, RenameMode};
    use efc_common::Retry as Verdict;
    use efc_common::node::Node;
    use efc_common::source::SecretRef;
    use futures::TryStreamExt;
    use tempfile::TempDir;
    use tokio::time::Instant;

    const LEN: usize = 5 << 20;

    /// A local directory with one file of [`LEN`] bytes, accessed through all decorators with
    /// scripted faults.
    struct DecoratorFixture {
        _dir: TempDir,
        script: Script,
        origin: Connected,
        data: Vec<u8>,
    }

    fn rig_with(settings: DecoratorSettings) -> DecoratorFixture {
        let dir = tempfile::tempdir().expect("a directory");
        let data: Vec<u8> = (0..LEN).map(|i| (i / 7 + i / 4099) as u8).collect();
        std::fs::write(dir.path().join("f"), &data).expect("a file");
        let url = format!("file://{}", dir.path().display());
        let spec = SourceSpec::parse(&url, Default::default(), SecretRef::Anonymous).expect("a source");
        let script = Script::default();
        let raw = protocol_client(&spec, None, settings.timeout).expect("plain").wrap(Arc::new(script.clone()));
        DecoratorFixture { _dir: dir, script, origin: stack(raw, spec.url(), &settings), data }
    }

    fn seconds(timeout: u64, deadline: u64) -> DecoratorSettings {
        let s = Duration::from_secs;
        DecoratorSettings { timeout: s(timeout), deadline: s(deadline), rates: Rates::default() }
    }

    impl DecoratorFixture {
        async fn file(&self) -> Node {
            let root = self.origin.backend.root().await.expect("root");
            self.origin.backend.lookup(&root.locator, b"f").await.expect("lookup")
        }

        async fn read(&self, node: &Node) -> Result<Vec<u8>> {
            let all = self.origin.backend.read(&node.locator, &node.version, 0..LEN as u64).await?;
            Ok(all.try_collect::<Vec<_>>().await?.concat())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried() {
        let rig = rig_with(seconds(15, 60));
        let node = rig.file().await;
        rig.script.fail_next(3, Kind::Unavailable);
        assert_eq!(rig.origin.backend.getattr(&node.locator).await.expect("getattr"), node);
        let before = rig.script.calls();
        for kind in [Kind::PermissionDenied, Kind::Stale, Kind::Io] {
            rig.script.fail_next(1, kind);
            let e = rig.origin.backend.getattr(&node.locator).await.expect_err("refused");
            assert_eq!(e.kind(), kind);
        }
        assert_eq!(rig.script.calls() - before, 3);
        let stats = rig.origin.counters.stats();
        assert_eq!((stats.retries, stats.errors, stats.requests["getattr"]), (3, 6, 7));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_stop_at_the_deadline_and_the_error_names_the_cause() {
        let rig = rig_with(seconds(15, 60));
        let node = rig.file().await;
        rig.script.fail_next(10_000, Kind::Unavailable);
        let began = Instant::now();
        let e = rig.origin.backend.getattr(&node.locator).await.expect_err("down");
        assert_eq!((e.kind(), e.retry()), (Kind::Timeout, Verdict::Never));
        assert_eq!(began.elapsed().as_secs(), 60);
        let attempts: u32 = e.context("attempts").expect("attempts").parse().expect("a number");
        assert!((40..200).contains(&attempts), "{attempts}");
        assert!(e.to_string().contains("injected failure") && e.context("elapsed").is_some(), "{e}");
        let began = Instant::now();
        let e = rig.origin.backend.root().await.expect_err("down");
        assert_eq!(
            (e.kind(), began.elapsed().as_secs()),
            (Kind::Timeout, 15),
            "a mount waits no longer than one timeout"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_call_times_out_and_is_retried() {
        let rig = rig_with(seconds(4, 60));
        let node = rig.file().await;
        rig.script.stall_next();
        let began = Instant::now();
        assert_eq!(rig.origin.backend.getattr(&node.locator).await.expect("getattr"), node);
        assert!(began.elapsed() >= Duration::from_secs(5) && began.elapsed() < Duration::from_secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_stream_resumes_where_it_stopped() {
        for how in [StreamFault::Break, StreamFault::End, StreamFault::Stall] {
            let rig = rig_with(seconds(15, 60));
            let node = rig.file().await;
            rig.script.cut_read(3_000_001, how);
            rig.script.cut_read(7, how);
            assert!(rig.read(&node).await.expect("read") == rig.data);
            let len = LEN as u64;
            assert_eq!(rig.script.ranges(), [0..len, 3_000_001..len, 3_000_008..len], "{how:?}");
            assert_eq!(rig.origin.counters.stats().bytes, len, "nothing was fetched twice");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_times_out_only_without_progress() {
        let rig = rig_with(seconds(15, 20));
        let node = rig.file().await;
        for _ in 0..5 {
            rig.script.cut_read(100_000, StreamFault::Stall);
        }
        let began = Instant::now();
        assert!(rig.read(&node).await.expect("read") == rig.data);
        assert!(began.elapsed() > Duration::from_secs(90), "progress should extend the deadline");
        for _ in 0..5 {
            rig.script.cut_read(0, StreamFault::Stall);
        }
        let began = Instant::now();
        let e = rig.read(&node).await.expect_err("a read without progress should time out");
        assert_eq!(e.kind(), Kind::Timeout);
        assert!(began.elapsed() < Duration::from_secs(40), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn reading_a_changed_file_is_not_retried() {
        let rig = rig_with(seconds(15, 60));
        let node = rig.file().await;
        rig.script.cut_read(1_000_000, StreamFault::Stale);
        assert!(rig.read(&node).await.is_err_and(|e| e.is(Kind::Stale)));
        assert_eq!(rig.script.ranges().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn bandwidth_and_request_rate_are_enforced() {
        let rig = rig_with(DecoratorSettings { rates: Rates { bytes: 1 << 20, requests: 0 }, ..seconds(15, 60) });
        let node = rig.file().await;
        let began = Instant::now();
        assert!(rig.read(&node).await.expect("read") == rig.data);
        // This reads 5 MiB at 1 MiB/s, and the initial burst covers a quarter of a second.
        assert!((4.7..5.0).contains(&began.elapsed().as_secs_f64()), "{:?}", began.elapsed());
        let rig = rig_with(DecoratorSettings { rates: Rates { requests: 10, bytes: 0 }, ..seconds(15, 60) });
        let node = rig.file().await;
        let began = Instant::now();
        for _ in 0..38 {
            rig.origin.backend.getattr(&node.locator).await.expect("getattr");
        }
        assert!((3.5..3.9).contains(&began.elapsed().as_secs_f64()), "{:?}", began.elapsed());
    }

    fn new(what: NewKind) -> NewNode {
        NewNode { kind: what, mode: 0o700, uid: 0, gid: 0 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_with_a_lost_reply_is_applied_once() {
        let rig = rig_with(seconds(15, 60));
        let tree = rig.origin.tree.clone().expect("a tree");
        let root = rig.origin.backend.root().await.expect("root");
        let dir = &root.locator;
        for (i, what) in
            [NewKind::File, NewKind::Directory, NewKind::Symlink("x".into()), NewKind::Fifo].into_iter().enumerate()
        {
            let name = format!("new-{i}").into_bytes();
            let to = format!("moved-{i}").into_bytes();
            rig.script.lose_next(2);
            let made = tree.create(dir, &name, &new(what.clone())).await.expect("create");
            let refused = tree.create(dir, &name, &new(what.clone())).await.expect_err("name exists");
            assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
            if what != NewKind::Directory {
                rig.script.lose_next(1);
                assert_eq!(tree.link(&made.locator, dir, &to).await.expect("link").attr.nlink, 2);
                tree.remove(dir, &to, false).await.expect("remove");
            }
            for mode in [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange] {
                let from = (dir, &name[..]);
                let to = (dir, &to[..]);
                if mode == RenameMode::Exchange {
                    tree.create(dir, to.1, &new(NewKind::File)).await.expect("create");
                }
                rig.script.lose_next(1);
                assert_eq!(tree.rename(from, to, mode).await.expect("rename").attr.fileid, made.attr.fileid);
                if mode == RenameMode::Exchange {
                    tree.remove(dir, from.1, false).await.expect("remove");
                }
                tree.rename(to, from, RenameMode::NoReplace).await.expect("rename back");
            }
            rig.script.lose_next(1);
            tree.remove(dir, &name, what == NewKind::Directory).await.expect("remove");
            let gone = tree.remove(dir, &name, what == NewKind::Directory).await.expect_err("it is gone");
            assert!(gone.is(Kind::NotFound), "{gone:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_does_not_mistake_an_existing_file_for_its_own() {
        let rig = rig_with(seconds(4, 60));
        let tree = rig.origin.tree.clone().expect("a tree");
        let root = rig.origin.backend.root().await.expect("root");
        let dir = &root.locator;
        let file = rig.file().await;
        tree.create(dir, b"mine", &new(NewKind::File)).await.expect("create");
        // The failed attempts were never sent, so the error stands even though the existing file
        // matches the request.
        rig.script.fail_next(2, Kind::Unavailable);
        let refused = tree.create(dir, b"mine", &new(NewKind::File)).await.expect_err("name exists");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        rig.script.fail_next(2, Kind::Unavailable);
        assert!(tree.remove(dir, b"absent", false).await.is_err_and(|e| e.is(Kind::NotFound)));
        // The stalled attempt may have run, but the existing file does not match the request.
        for what in [NewKind::File, NewKind::Directory, NewKind::Symlink("x".into()), NewKind::CharDevice(1)] {
            rig.script.stall_next();
            let refused = tree.create(dir, b"f", &new(what)).await.expect_err("name exists");
            assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        }
        rig.script.stall_next();
        let refused = tree.link(&file.locator, dir, b"mine").await.expect_err("name exists");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        rig.script.stall_next();
        let refused = tree.rename((dir, b"mine"), (dir, b"f"), RenameMode::NoReplace).await.expect_err("name exists");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        assert!(rig.read(&rig.file().await).await.expect("read") == rig.data);
    }

    #[tokio::test]
    async fn in_doubt_calls_recognize_changes_of_a_previous_process() {
        let rig = rig_with(seconds(15, 60));
        let tree = rig.origin.tree.clone().expect("a tree");
        let root = rig.origin.backend.root().await.expect("root");
        let doubt = tree.in_doubt().expect("an in-doubt tree");
        let dir = &root.locator;
        let file = rig.file().await;
        for (i, what) in
            [NewKind::File, NewKind::Directory, NewKind::Symlink("x".into()), NewKind::Fifo].into_iter().enumerate()
        {
            let name = format!("new-{i}").into_bytes();
            let to = format!("moved-{i}").into_bytes();
            let wanted = new(what.clone());
            let made = tree.create(dir, &name, &wanted).await.expect("create");
            let found = doubt.create(dir, &name, &wanted).await.expect("made already");
            assert_eq!((found.attr.fileid, found.attr.mode), (made.attr.fileid, made.attr.mode));
            let refused = tree.create(dir, &name, &wanted).await.expect_err("a plain create should reject the name");
            assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
            let from = (dir, &name[..]);
            let onto = (dir, &to[..]);
            for mode in [RenameMode::Replace, RenameMode::NoReplace] {
                tree.rename(from, onto, mode).await.expect("rename");
                let moved = doubt.rename(from, onto, mode).await.expect("moved already");
                assert_eq!(moved.attr.fileid, made.attr.fileid);
                assert!(tree.rename(from, onto, mode).await.is_err_and(|e| e.is(Kind::NotFound)));
                tree.rename(onto, from, mode).await.expect("rename back");
            }
            let directory = what == NewKind::Directory;
            tree.remove(dir, &name, directory).await.expect("remove");
            doubt.remove(dir, &name, directory).await.expect("removed already");
            assert!(tree.remove(dir, &name, directory).await.is_err_and(|e| e.is(Kind::NotFound)));
        }
        tree.link(&file.locator, dir, b"twin").await.expect("link");
        assert_eq!(doubt.link(&file.locator, dir, b"twin").await.expect("linked already").attr.nlink, 2);
        let refused = doubt.create(dir, b"twin", &new(NewKind::File)).await.expect_err("it has content");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        // Changes that have not happened yet are applied normally.
        let made = doubt.create(dir, b"first", &new(NewKind::File)).await.expect("create");
        let refused = doubt.link(&file.locator, dir, b"first").await.expect_err("another file");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        let refused = doubt.rename((dir, b"first"), (dir, b"f"), RenameMode::NoReplace).await.expect_err("name exists");
        assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
        let moved = doubt.rename((dir, b"first"), (dir, b"second"), RenameMode::Replace).await.expect("rename");
        assert_eq!(moved.attr.fileid, made.attr.fileid);
        doubt.remove(dir, b"second", false).await.expect("remove");
    }

    #[tokio::test]
    async fn an_in_doubt_create_sets_the_missing_owner_and_mode() {
        let rig = rig_with(seconds(15, 60));
        let tree = rig.origin.tree.clone().expect("a tree");
        let root = rig.origin.backend.root().await.expect("root");
        let doubt = tree.in_doubt().expect("an in-doubt tree");
        let shared = NewNode { kind: NewKind::Directory, mode: 0o2775, uid: 0, gid: 777 };
        let shared = tree.create(&root.locator, b"shared", &shared).await.expect("create");
        let link = NewKind::Symlink("x".into());
        for (i, what) in
            [NewKind::File, NewKind::Directory, link, NewKind::Fifo, NewKind::CharDevice(0x103)].into_iter().enumerate()
        {
            for (dir, group, bit) in [(&root.locator, 6, 0), (&shared.locator, 777, 0o2000)] {
                let wanted = NewNode { kind: what.clone(), mode: 0o4751, uid: 5, gid: 6 };
                // The previous process stopped either before it set the owner or before it set the
                // full mode.
                for (j, (uid, gid, mode)) in [(0, 0, 0o751), (0, 0, 0o600), (5, 6, 0o711)].into_iter().enumerate() {
                    let name = format!("new-{i}-{j}").into_bytes();
                    let left = NewNode { mode, uid, gid, ..wanted.clone() };
                    let left = tree.create(dir, &name, &left).await.expect("create");
                    let made = doubt.create(dir, &name, &wanted).await.expect("finished").attr;
                    assert_eq!((made.fileid, made.uid, made.gid), (left.attr.fileid, Some(5), Some(group)), "{what:?}");
                    let inherited = if what == NewKind::Directory { bit } else { 0 };
                    if !matches!(what, NewKind::Symlink(_)) {
                        assert_eq!(made.mode, Some(0o4751 | inherited), "{what:?}");
                    }
                }
                // These nodes have a different owner or group, or permissions that were not
                // requested.
                for (j, (uid, gid, mode)) in [(7, 6, 0o751), (5, 7, 0o751), (0, 0, 0o755)].into_iter().enumerate() {
                    if (gid == 7 && bit != 0) || (mode == 0o755 && matches!(what, NewKind::Symlink(_))) {
                        continue;
                    }
                    let name = format!("other-{i}-{j}").into_bytes();
                    tree.create(dir, &name, &NewNode { mode, uid, gid, ..wanted.clone() }).await.expect("create");
                    let refused = doubt.create(dir, &name, &wanted).await.expect_err("the existing node differs");
                    assert!(refused.is(Kind::AlreadyExists), "{refused:?}");
                    let still = rig.origin.backend.lookup(dir, &name).await.expect("lookup").attr;
                    assert_eq!(still.uid, Some(uid), "the existing node's owner must not change");
                }
            }
        }
    }

    #[tokio::test]
    async fn an_unlinked_file_can_be_reopened_from_its_descriptor() {
        let rig = rig_with(seconds(15, 60));
        let tree = rig.origin.tree.clone().expect("a tree");
        let root = rig.origin.backend.root().await.expect("root");
        let file = rig.file().await;
        let open = tree.open(&file.locator, true).await.expect("open");
        tree.remove(&root.locator, b"f", false).await.expect("remove");
        let fd = open.descriptor().expect("a descriptor").try_clone_to_owned().expect("dup");
        drop(open);
        let open = tree.reopen(fd, &file.locator).expect("the same file");
        let node = open.write(LEN as u64, "end".into()).await.expect("write");
        assert_eq!((node.attr.nlink, node.attr.size, node.locator), (0, LEN as u64 + 3, file.locator));
        assert!(open.read(0..LEN as u64).await.expect("read") == rig.data);
        open.sync(false).await.expect("sync");
        assert_eq!(rig.origin.counters.stats().requests["write"], 1, "the reopened file's write should be counted");
        let other = tree.create(&root.locator, b"copy", &new(NewKind::File)).await.expect("create");
        let other = tree.open(&other.locator, true).await.expect("open");
        match other.copy(&*open, 0..10, 0).await {
            Ok((n, _)) => assert_eq!(n, 10),
            Err(e) => assert!(e.to_string().contains("file systems"), "{e}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn open_files_share_limits_counters_and_retries() {
        let rig = rig_with(DecoratorSettings { rates: Rates { bytes: 1 << 20, requests: 0 }, ..seconds(15, 60) });
        let tree = rig.origin.tree.clone().expect("a tree");
        let open = tree.open(&rig.file().await.locator, true).await.expect("open");
        let began = Instant::now();
        rig.script.fail_next(1, Kind::Unavailable);
        rig.script.lose_next(1);
        open.write(0, rig.data.clone().into()).await.expect("write");
        open.sync(false).await.expect("sync");
        assert!(open.read(0..LEN as u64).await.expect("read") == rig.data);
        assert!((8.5..9.9).contains(&began.elapsed().as_secs_f64()), "{:?}", began.elapsed());
        let stats = rig.origin.counters.stats();
        assert_eq!((stats.bytes_sent, stats.bytes, stats.retries), (LEN as u64, LEN as u64, 2), "{stats:?}");
        assert_eq!((stats.requests["write"], stats.requests["sync"]), (3, 1), "{stats:?}");
    }

    #[tokio::test]
    async fn errors_name_the_invalid_option() {
        for (name, value) in [
            ("timeout", "0"),
            ("retry_timeout", "soon"),
            ("bandwidth", "fast"),
            ("connections", "0"),
            ("mount_port", "70000"),
            ("fault", "error=2"),
            ("fault", "earthquake"),
        ] {
            let options = [(name.to_string(), value.to_string())].into();
            let spec = SourceSpec::parse("nfs://127.0.0.1/x", options, SecretRef::Anonymous).expect("a source");
            let e = connect(&spec, None).await.err().expect("refused");
            assert!(e.is(Kind::Invalid) && e.to_string().contains(name), "{name}={value}: {e}");
        }
    }
}
