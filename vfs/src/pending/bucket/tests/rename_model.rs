//! A seeded test of directory renames and their recovery.
//!
//! The real rename runs against a bucket in memory, on a paused clock. One of its requests meets a
//! [`Mishap`], while other clients write to both names and other mounts try to recover it. No
//! acknowledged write may be lost. A seed always replays the same run.

use super::*;
use crate::pending::bucket::journal::DEAD_AFTER;
use efc_backend::objects::ObjectLimits;
use efc_backend::objects::{Body, MARK, Objects, OpenUpload, UploadId, UploadedPart};
use efc_backend::payload::Payload;
use efc_backend::{ByteStream, Capabilities, FsStats, ListPage};
use efc_common::id::SourceId;
use efc_common::node::{Attr, Entry, Time};
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::Range;
use tokio::time::{Instant, sleep, sleep_until};

const SEEDS: u64 = 2000;
/// More than the number of requests of an undisturbed rename.
const REQUESTS: u64 = 49;
const PAGE_KEYS: usize = 3;
/// The names that exist below the source at the start. Other clients also write `new`.
const NAMES: [&str; 7] = ["", "a", "b", "c", "sub/", "sub/d", "sub/e"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mishap {
    /// The process dies before it sends the request.
    DiesBefore,
    /// The process dies before the reply arrives.
    DiesAfter,
    /// The process dies, and the request reaches the store much later.
    DiesAndLate,
    /// The whole process is suspended before the request reaches the store.
    FreezesBefore,
    /// The whole process is suspended before it sees the reply.
    FreezesAfter,
    /// Only this request is slow.
    Late,
    /// The request takes effect, but the caller gets an error.
    LosesReply,
}

use Mishap::*;
const MISHAPS: [Mishap; 7] = [DiesBefore, DiesAfter, DiesAndLate, FreezesBefore, FreezesAfter, Late, LosesReply];

#[derive(Clone)]
struct ModelObject {
    /// The write by another client that these bytes go back to, or 0 for EFC's own objects.
    write: u32,
    body: Bytes,
    mark: Option<String>,
    secs: i64,
}

struct ModelBucket {
    objects: BTreeMap<Bytes, ModelObject>,
    /// Whether the store enforces conditions. Otherwise a separate request checks them.
    is_conditional: bool,
    begun: Instant,
    /// The key of each acknowledged write.
    writes: Vec<Bytes>,
    /// The keys at which other clients have replaced or removed a write.
    superseded: BTreeSet<(Bytes, u32)>,
    is_committed: bool,
}

fn key_of(locator: &Bytes) -> Bytes {
    locator.slice_ref(locator.strip_suffix(b"\0").unwrap_or(locator))
}

fn missing() -> Error {
    Error::new(Kind::NotFound, "no such key")
}

impl ModelBucket {
    fn node(&self, key: &Bytes) -> Result<Node> {
        let object = self.objects.get(key).ok_or_else(missing)?;
        let locator = if key.ends_with(b"/") { [key, &b"\0"[..]].concat().into() } else { key.clone() };
        let attr = Attr::object(object.body.len() as u64, Time { secs: object.secs, nanos: 0 });
        Ok(Node { locator, version: object.body.clone(), attr })
    }

    fn check(&self, key: &Bytes, condition: &Condition) -> Result<()> {
        match (condition, self.objects.get(key)) {
            (Condition::Any, _) | (Condition::Absent, None) => Ok(()),
            (Condition::Version(version), Some(object)) if object.body == version => Ok(()),
            _ => Err(Error::new(Kind::Conflict, "the condition failed")),
        }
    }

    /// The store's clock starts in 1970, so it is far from ours.
    fn insert(&mut self, key: &Bytes, write: u32, body: Bytes, mark: Option<String>) -> Result<Node> {
        self.is_committed |= body.windows(8).any(|word| word == b"\"delete\"");
        let secs = self.begun.elapsed().as_secs() as i64;
        self.objects.insert(key.clone(), ModelObject { write, body, mark, secs });
        self.node(key)
    }

    /// Lets another client write `body` to a key, or remove the key.
    fn change(&mut self, key: String, body: Option<Bytes>) {
        let key = Bytes::from(key);
        self.superseded.extend(self.objects.remove(&key).map(|old| (key.clone(), old.write)));
        if let Some(body) = body {
            self.writes.push(key.clone());
            self.insert(&key, self.writes.len() as u32, body, None).expect("write");
        }
    }

    fn below(&self, dir: &[u8]) -> Vec<Bytes> {
        self.objects.keys().filter(|key| key.starts_with(dir)).cloned().collect()
    }

    /// Returns the keys of the acknowledged writes that are lost.
    fn lost(&self) -> Vec<&Bytes> {
        let is_lost = |(write, key): &(u32, &Bytes)| {
            let is_at = |key: &Bytes| self.objects.get(key).is_some_and(|object| object.write == *write);
            let was_superseded = |key: &Bytes| self.superseded.contains(&(key.clone(), *write));
            let moved = Bytes::from([b"to/", key.strip_prefix(b"from/").unwrap_or(b"")].concat());
            let has_moved = self.is_committed && (is_at(&moved) || was_superseded(&moved));
            !(key.ends_with(b"/") || is_at(key) || was_superseded(key) || has_moved)
        };
        (1..).zip(&self.writes).filter(is_lost).map(|(_, key)| key).collect()
    }
}

struct ConnectionState {
    rng: StdRng,
    requests: u64,
    is_dead: bool,
    frozen_until: Instant,
}

/// One mount's connection to the bucket.
struct ModelConnection {
    bucket: Arc<Mutex<ModelBucket>>,
    /// What happens to which request, and how long a delay lasts.
    mishap: (u64, Mishap, Duration),
    state: Mutex<ConnectionState>,
}

impl ModelConnection {
    async fn wait_until_running(&self) {
        let (is_dead, frozen_until) = {
            let state = self.state.lock();
            (state.is_dead, state.frozen_until)
        };
        if is_dead { pending().await } else { sleep_until(frozen_until).await }
    }

    async fn request<T: Send>(&self, effect: impl FnOnce(&mut ModelBucket) -> Result<T> + Send) -> Result<T> {
        self.wait_until_running().await;
        let (at, mishap, delay) = self.mishap;
        let (mishap, latency) = {
            let mut state = self.state.lock();
            state.requests += 1;
            let mishap = (state.requests == at + 1).then_some(mishap);
            state.is_dead |= matches!(mishap, Some(DiesBefore | DiesAfter | DiesAndLate));
            if matches!(mishap, Some(FreezesBefore | FreezesAfter)) {
                state.frozen_until = Instant::now() + delay;
            }
            (mishap, Duration::from_millis(state.rng.random_range(1..20)))
        };
        match mishap {
            Some(DiesBefore) => pending().await,
            Some(DiesAndLate | FreezesBefore | Late) => sleep(delay).await,
            _ => sleep(latency).await,
        }
        let reply = effect(&mut self.bucket.lock());
        self.wait_until_running().await;
        if mishap == Some(LosesReply) { Err(Error::new(Kind::Timeout, "no reply")) } else { reply }
    }

    /// Returns the condition for the store to enforce, or checks it now if the store cannot.
    async fn condition(&self, key: &Bytes, condition: &Condition) -> Result<Condition> {
        if self.bucket.lock().is_conditional || *condition == Condition::Any {
            return Ok(condition.clone());
        }
        self.request(|b| b.check(key, condition)).await.map(|()| Condition::Any)
    }
}

#[async_trait]
impl Objects for ModelConnection {
    async fn limits(&self) -> Result<ObjectLimits> {
        let conditional = self.bucket.lock().is_conditional;
        let (part_bytes_min, parts_max) = (1, 1);
        let (append, compose, conditional_version) = (false, false, conditional);
        Ok(ObjectLimits {
            has_deleted: true,
            copy_bytes_max: u64::MAX,
            metadata_bytes_max: 2048,
            takes_any_key: true,
            part_bytes_min,
            parts_max,
            append,
            rename: Default::default(),
            compose,
            conditional,
            conditional_version,
            overlooks_removal: false,
        })
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        Ok([&dir[..], name, if directory { &b"/"[..] } else { &b""[..] }].concat().into())
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        let (key, mark) = (key_of(locator), metadata.other.get(MARK).cloned());
        let condition = self.condition(&key, condition).await?;
        self.request(|b| b.check(&key, &condition).and_then(|()| b.insert(&key, 0, body.concat().into(), mark))).await
    }

    async fn copy(&self, from: (&Bytes, &Bytes), to: &Bytes, m: Option<&Metadata>, wanted: &Condition) -> Result<Node> {
        let condition = self.condition(to, wanted).await?;
        let copy = |b: &mut ModelBucket| {
            let original = b.objects.get(from.0).filter(|object| object.body == from.1).cloned();
            let original = original.ok_or_else(|| Error::new(Kind::Stale, "the source has changed"))?;
            b.check(to, &condition)?;
            b.insert(to, original.write, original.body, m.map_or(original.mark, |m| m.other.get(MARK).cloned()))
        };
        self.request(copy).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        let delete = |b: &mut ModelBucket| {
            b.objects.retain(|key, _| !locators.contains(key));
            Ok(Vec::new())
        };
        self.request(delete).await
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        let delete = |b: &mut ModelBucket| {
            let mut failed = Vec::new();
            for (i, node) in nodes.iter().enumerate() {
                let key = key_of(&node.locator);
                match b.check(&key, &Condition::Version(node.version.clone())) {
                    Err(e) if b.is_conditional => failed.push((i, e)),
                    _ => drop(b.objects.remove(&key)),
                }
            }
            Ok(failed)
        };
        self.request(delete).await
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.head_marked(locator).await.map(|(node, metadata, _)| (node, metadata))
    }

    async fn head_marked(&self, locator: &Bytes) -> Result<(Node, Metadata, Option<String>)> {
        let key = key_of(locator);
        self.request(|b| Ok((b.node(&key)?, Metadata::default(), b.objects[&key].mark.clone()))).await
    }

    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let list = |b: &mut ModelBucket| {
            let keys: Vec<_> = b.below(dir).into_iter().filter(|key| Some(key) > from.as_ref()).collect();
            let entry = |key: &Bytes| Entry { name: key.clone(), node: b.node(key).expect("a listed key") };
            let next = (keys.len() > PAGE_KEYS).then(|| keys[PAGE_KEYS - 1].clone());
            Ok(ListPage { entries: keys.iter().take(PAGE_KEYS).map(entry).collect(), next, ..ListPage::default() })
        };
        self.request(list).await
    }

    async fn begin(&self, _: &Bytes, _: &Metadata) -> Result<UploadId> {
        unreachable!()
    }

    async fn part(&self, _: &Bytes, _: &UploadId, _: u32, _: Payload) -> Result<UploadedPart> {
        unreachable!()
    }

    async fn part_copy(
        &self,
        _: &Bytes,
        _: &UploadId,
        _: u32,
        _: (&Bytes, &Bytes),
        _: Range<u64>,
    ) -> Result<UploadedPart> {
        unreachable!()
    }

    async fn complete(&self, _: &Bytes, _: &UploadId, _: &[UploadedPart], _: &Condition) -> Result<Node> {
        unreachable!()
    }

    async fn abort(&self, _: &Bytes, _: &UploadId) -> Result<()> {
        unreachable!()
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        unreachable!()
    }

    async fn append(&self, _: &Bytes, _: u64, _: Body, _: &Metadata) -> Result<Node> {
        unreachable!()
    }
}

#[async_trait]
impl Backend for ModelConnection {
    async fn getattr(&self, dir: &Bytes) -> Result<Node> {
        self.request(|b| if b.below(dir).is_empty() { Err(missing()) } else { Ok(directory(dir)) }).await
    }

    async fn list(&self, dir: &Bytes, _: Option<Bytes>) -> Result<ListPage> {
        self.keys_below(dir, Some(dir.clone())).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, _: Range<u64>) -> Result<ByteStream> {
        self.request(|b| b.check(locator, &Condition::Version(version.clone()))).await?;
        Ok(futures::stream::iter([Ok(version.clone())]).boxed())
    }

    fn source_id(&self) -> SourceId {
        unreachable!()
    }

    fn capabilities(&self) -> Capabilities {
        unreachable!()
    }

    async fn root(&self) -> Result<Node> {
        unreachable!()
    }

    async fn lookup(&self, _: &Bytes, _: &[u8]) -> Result<Node> {
        unreachable!()
    }

    async fn readlink(&self, _: &Bytes) -> Result<Bytes> {
        unreachable!()
    }

    async fn xattrs(&self, _: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        unreachable!()
    }

    async fn statfs(&self) -> Result<FsStats> {
        unreachable!()
    }
}

/// The parts of one run that all its mounts share.
struct RenameRun {
    bucket: Arc<Mutex<ModelBucket>>,
    space: Arc<StagingSpace>,
    rng: StdRng,
}

impl RenameRun {
    /// Mounts the bucket. The mount's request number `at` meets `mishap`.
    fn mount(&mut self, at: u64, mishap: Mishap) -> (ObjectTree, Arc<ModelConnection>) {
        let delay = Duration::from_secs(*[5, 50, 90, 400].choose(&mut self.rng).expect("a delay"));
        let rng = StdRng::from_rng(&mut self.rng);
        let state = Mutex::new(ConnectionState { rng, requests: 0, is_dead: false, frozen_until: Instant::now() });
        let link = Arc::new(ModelConnection { bucket: self.bucket.clone(), mishap: (at, mishap, delay), state });
        let (space, tasks, cache) = (self.space.clone(), TaskGroup::new(), (AttributeCache::new(1 << 20, TTL), TTL));
        (
            ObjectTree::new((link.clone(), link.clone()), Bytes::new(), space, cache, &tasks, false, self.rng.random()),
            link,
        )
    }

    /// Lets other clients change keys at random times within `millis`. With `same_bytes`, they
    /// write the bytes that the source had at the start.
    fn write_during(&mut self, tasks: &TaskGroup, millis: Range<u64>, same_bytes: bool) {
        for _ in 0..self.rng.random_range(0..4) {
            let name = *["a", "b", "sub/d", "new"].choose(&mut self.rng).expect("a name");
            let key = format!("{}/{name}", if self.rng.random() { "from" } else { "to" });
            let body = if same_bytes { name.to_string() } else { self.rng.random::<u64>().to_string() };
            let body = self.rng.random_bool(0.8).then(|| Bytes::from(body));
            let (bucket, at) = (self.bucket.clone(), Duration::from_millis(self.rng.random_range(millis.clone())));
            tasks.spawn(async move {
                sleep(at).await;
                bucket.lock().change(key, body);
            });
        }
    }
}

/// Runs one seed. Returns whether the renamer met its mishap.
async fn run_seed(seed: u64, (at, mishap): (u64, Mishap), space: Arc<StagingSpace>) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let (is_conditional, has_writers) = (rng.random_bool(0.7), rng.random_bool(0.8));
    let (objects, writes, superseded) = Default::default();
    let mut bucket =
        ModelBucket { objects, is_conditional, begun: Instant::now(), writes, superseded, is_committed: false };
    for name in NAMES {
        bucket.change(format!("from/{name}"), Some(if name.ends_with('/') { "" } else { name }.into()));
    }
    let (mut run, tasks) = (RenameRun { bucket: Arc::new(Mutex::new(bucket)), space, rng }, TaskGroup::new());

    let (renamer, link) = run.mount(at, mishap);
    let has_returned = Arc::new(std::sync::OnceLock::new());
    let returned = has_returned.clone();
    tasks.spawn(async move {
        let root = Bytes::new();
        let renamed = renamer.rename_then(move_directory(&root, b"from", b"to"), &|_| ()).await;
        returned.get_or_init(|| renamed.is_ok());
    });
    // No client can be safe from a request in flight if the store ignores its condition, or if the
    // new bytes meet that condition too. Such writes wait until the renamer is gone.
    if has_writers && matches!(mishap, DiesBefore | DiesAfter) {
        let same_bytes = run.rng.random();
        run.write_during(&tasks, 5_000..50_000, same_bytes);
    }
    if has_writers && is_conditional {
        for millis in [0..400, 0..450_000, 65_000..65_400] {
            run.write_during(&tasks, millis, false);
        }
    }
    for seconds in [30, 65, 135, 260] {
        let mishaps = if is_conditional { &MISHAPS[..] } else { &MISHAPS[..2] };
        let (at, mishap) = (run.rng.random_range(0..2 * REQUESTS), *mishaps.choose(&mut run.rng).expect("a mishap"));
        let (recoverer, _) = run.mount(at, mishap);
        tasks.spawn(async move {
            sleep(Duration::from_secs(seconds)).await;
            drop(recoverer.recover_renames(DEAD_AFTER).await);
        });
    }
    sleep(Duration::from_secs(2000)).await;
    let left = run.mount(u64::MAX - 1, Late).0.recover_renames(DEAD_AFTER).await.expect("the last recovery");

    let (bucket, what) = (run.bucket.lock(), format!("seed {seed}, {mishap:?} at request {at}"));
    let (from, to) = (bucket.below(b"from/"), bucket.below(b"to/"));
    assert!(bucket.lost().is_empty(), "{what}: lost {:?}; left {from:?} {to:?}", bucket.lost());
    assert!(left == 0 && bucket.below(b".efc/rename-").is_empty(), "{what}: a journal remains");
    // A copy that arrives after the rollback stays.
    if !has_writers && mishap != DiesAndLate {
        let is_new = (from.len(), to.len()) == (0, NAMES.len());
        let is_old = (from.len(), to.len()) == (NAMES.len(), 0) && has_returned.get() != Some(&true);
        assert!(is_new || is_old, "{what}: left {from:?} {to:?}");
    }
    link.state.lock().requests > at
}

#[test]
fn no_acknowledged_write_is_lost_whatever_happens_to_a_rename() {
    let space = StagingSpace::new("/nonexistent".into(), 0, 0).expect("space");
    let mut met = BTreeSet::new();
    for seed in 0..SEEDS {
        let plan = (seed % REQUESTS, MISHAPS[(seed / REQUESTS) as usize % MISHAPS.len()]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        if runtime.expect("runtime").block_on(run_seed(seed, plan, space.clone())) {
            met.insert(plan);
        }
    }
    let last = met.last().expect("a mishap").0;
    assert!((30..REQUESTS - 1).contains(&last), "the plans must reach the end of a rename: {last}");
    assert!((0..30).all(|at| MISHAPS.iter().all(|mishap| met.contains(&(at, *mishap)))));
}
