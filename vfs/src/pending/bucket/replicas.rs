//! Copies closed files to workers on other hosts, so that `close` and `fsync` need not wait for the
//! store (`write_replicas`, decision 0041).
//!
//! All replicas of a session go to the same workers, its *replica set*, which the masters record.
//! If the session ends, one of those workers uploads what it holds. A replica must therefore be
//! released before anything else happens to its key.
//!
//! The steps of one file run under that file's lock. Whatever goes wrong here, the caller can
//! commit the file instead.

mod set;

use super::file::{FileInner, FileState, ObjectHandle, join};
use super::{Core, ObjectTree};
use crate::pending::copy_name;
use efc_backend::objects::{Condition, MARK, mark_of};
use efc_common::block::{SEGMENT_BYTES, segments, split_blocks};
use efc_common::checksum::crc32c;
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Replica, ReplicaData, replicate::Step};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
pub(crate) use set::Replication;
use set::{OpenSet, Sets};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

const CONCURRENT_BLOCKS: usize = 2;
const TIDY_EVERY: Duration = Duration::from_secs(1);
/// How often an upload checks that the workers have not taken it over.
const WATCH_EVERY: Duration = Duration::from_millis(500);

/// A file of which the workers may have something.
#[derive(Clone)]
struct Replicated {
    file: Weak<FileState>,
    set: Arc<OpenSet>,
    /// Held while a request about this file is in flight to the workers. A request outlives a
    /// cancelled caller, and the next one must not overtake it.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// What every worker has, and the checksums of its blocks.
    sealed: Option<(Node, Arc<[u32]>)>,
}

impl Replicated {
    fn is_current(&self, file: &FileState) -> bool {
        self.sealed.as_ref().is_some_and(|(node, _)| *node == file.node())
    }
}

/// The replicas of one mount.
pub(super) struct Replicator {
    sets: Arc<Sets>,
    /// By file number.
    files: Mutex<HashMap<u64, Replicated>>,
    /// The closed files that neither the workers nor the store have. No replica may overtake them.
    exposed: Mutex<HashSet<u64>>,
    closes: AtomicU64,
}

/// Returns the condition under which a worker may store the file, if it can do that at all.
fn replica_condition(inner: &FileInner) -> Option<Condition> {
    let condition = inner.commit_condition();
    let is_whole = inner.is_dirty()
        && inner.changes.has_content()
        && !inner.changes.has_foreign_base()
        && !inner.extents.needs_base();
    (is_whole && !matches!(condition, Condition::Any)).then_some(condition)
}

impl Replicator {
    fn get(&self, number: u64) -> Option<Replicated> {
        self.files.lock().get(&number).cloned()
    }

    /// Returns whether the workers have `file` as it is now. This does not wait for an upload.
    pub(super) fn has(&self, file: &FileState) -> bool {
        let known = self.get(file.number).filter(|known| known.is_current(file));
        known.is_some_and(|known| self.sets.is_sound(&known.set)) && file.failed.lock().is_none()
    }

    /// Returns whether the next closed file will probably be replicated.
    pub(super) fn is_ready(&self) -> bool {
        self.sets.is_ready()
    }

    async fn replicate(&self, open: &ObjectHandle, inner: &FileInner) -> Result<()> {
        let needs_store = |why: &str| Error::new(Kind::Unsupported, why.to_string());
        let condition = replica_condition(inner).ok_or_else(|| needs_store("it depends on the old object"))?;
        if !inner.attempts.is_empty() || inner.stream.is_some() || !self.exposed.lock().is_empty() {
            return Err(needs_store("an upload has begun or failed"));
        }
        open.core.entries.finish_removals().await?;
        let set = self.sets.open().await?;
        let file = Arc::downgrade(&open.state);
        let new = Replicated { file, set: set.clone(), turn: Arc::default(), sealed: None };
        let known = self.files.lock().entry(inner.number).or_insert(new).clone();
        if !Arc::ptr_eq(&known.set, &set) {
            return Err(needs_store("other workers hold an earlier version"));
        }
        let node = inner.node(&open.core);
        let sums = match known.sealed.filter(|(sealed, _)| sealed.version == node.version) {
            Some((_, sums)) => sums,
            None => self.send_content(&open.core, inner, &set).await?,
        };
        let replica = self.describe(&open.core, inner, condition, &sums).await?;
        self.files.lock().entry(inner.number).and_modify(|known| known.sealed = None);
        self.sets.take_step(&set, Step::Seal(replica), known.turn).await?;
        // If the session has ended meanwhile, a worker may have begun to upload the set before this
        // replica arrived. It might never upload this one.
        if !self.sets.is_sound(&set) {
            return Err(Error::new(Kind::Unavailable, "the session or a worker was lost meanwhile"));
        }
        self.files.lock().entry(inner.number).and_modify(|known| known.sealed = Some((node, sums)));
        Ok(())
    }

    /// Returns the checksum of each block.
    async fn send_content(&self, core: &Core, inner: &FileInner, set: &OpenSet) -> Result<Arc<[u32]>> {
        let number = inner.number;
        let edition = inner.edition;
        let size = inner.extents.size();
        let send = |block: std::ops::Range<u64>| async move {
            let bytes = join(inner.content(core, block.clone()).await?);
            let pieces = segments(block).zip(bytes.chunks(SEGMENT_BYTES as usize).map(|piece| bytes.slice_ref(piece)));
            let steps = pieces.map(|(index, data)| Step::Write(ReplicaData { number, edition, size, index, data }));
            try_join_all(Vec::from_iter(steps.map(|step| self.sets.send(set, step)))).await?;
            Ok::<_, Error>(crc32c(&bytes))
        };
        let sums: Vec<u32> =
            stream::iter(split_blocks(0..size)).map(send).buffered(CONCURRENT_BLOCKS).try_collect().await?;
        Ok(sums.into())
    }

    /// Describes the replica for the workers. That includes the mark of this mount's next commit,
    /// so that a worker can tell whether the mount has uploaded the file itself.
    async fn describe(&self, core: &Core, inner: &FileInner, condition: Condition, sums: &[u32]) -> Result<Replica> {
        let mut metadata = inner.metadata.clone();
        let mark = worker_mark(core, inner);
        metadata.forget_content(true);
        metadata.other.insert(MARK.into(), mark.clone());
        let malformed = |e| Error::new(Kind::Invalid, "cannot encode the file's metadata").caused_by(e);
        let conflict_name = copy_name(&inner.name, "conflict", efc_backend::names::new_name_bytes_max(&inner.dir));
        Ok(Replica {
            number: inner.number,
            edition: inner.edition,
            size: inner.extents.size(),
            sums: sums.to_vec(),
            sequence: self.closes.fetch_add(1, Relaxed),
            locator: inner.locator.clone(),
            conflict_locator: core.store.objects.child(&inner.dir, &conflict_name, false)?,
            version: if let Condition::Version(version) = condition { Some(version) } else { None },
            metadata_json: serde_json::to_string(&metadata).map_err(malformed)?,
            marks: vec![mark, mark_of(&inner.secrets[1])],
            source: Some(self.sets.describe_source().await?),
        })
    }

    async fn release(&self, number: u64) {
        self.exposed.lock().remove(&number);
        let Some(known) = self.get(number) else { return };
        self.files.lock().entry(number).and_modify(|known| known.sealed = None);
        // The set has dealt with a worker that fails.
        _ = self.sets.take_step(&known.set, Step::Release(number), known.turn.clone()).await;
        self.files.lock().remove(&number);
        drop(known);
        self.sets.close_if_unused(Duration::MAX).await;
    }

    /// Releases what is left of files that became clean without a commit, or whose caller has gone.
    async fn tidy(&self, core: &Core) {
        let dirty = || HashSet::<u64>::from_iter(core.entries.names.dirty_files_below(b"").iter().map(|f| f.number));
        if !self.exposed.lock().is_empty() {
            let dirty = dirty();
            self.exposed.lock().retain(|number| dirty.contains(number));
        }
        let all = Vec::from_iter(self.files.lock().iter().map(|(number, known)| (*number, known.file.clone())));
        for (number, file) in all {
            let file = file.upgrade();
            let inner = file.as_ref().map(|file| file.inner.try_lock());
            if inner.as_ref().is_none_or(|inner| inner.as_ref().is_ok_and(|inner| !inner.is_dirty())) {
                self.release(number).await;
            }
        }
    }
}

/// Returns the mark that a worker gives the file's object. A successor of this process can derive
/// it too.
fn worker_mark(core: &Core, inner: &FileInner) -> String {
    let version = if let Condition::Version(version) = inner.commit_condition() { version } else { Default::default() };
    let ids = [core.store.owner, inner.number].map(u64::to_le_bytes);
    format!("{:016x}", xxh3_64(&[ids.as_flattened(), &inner.locator, &version].concat()))
}

impl ObjectTree {
    /// Turns replication on. Call this before the inherited files are committed.
    pub(super) fn start_replicating(&self, how: Replication) {
        let core = &self.core;
        let mut files = HashMap::new();
        let sets = Sets::new(how, core.writeback.tasks.clone());
        if let Some(set) = sets.inherited() {
            for (number, file) in core.inherited.lock().iter() {
                let file = Arc::downgrade(file);
                let set = set.clone();
                files.insert(*number, Replicated { file, set, turn: Arc::default(), sealed: None });
            }
        }
        _ = core.replicas.set(Replicator {
            sets,
            files: files.into(),
            exposed: Mutex::default(),
            closes: AtomicU64::new(0),
        });
        let tree = self.clone();
        core.writeback.tasks.spawn(async move {
            loop {
                tokio::time::sleep(TIDY_EVERY).await;
                tree.core.tidy_replicas(set::IDLE).await;
            }
        });
    }
}

impl Core {
    /// Deletes a file's replicas, once it has been stored or removed. The file must be locked.
    pub(super) async fn release_replicas(&self, inner: &FileInner) {
        if let Some(replicas) = self.replicas.get() {
            replicas.release(inner.number).await;
        }
    }

    /// Closes the replica set if it has held nothing for the time `idle`.
    pub(super) async fn tidy_replicas(&self, idle: Duration) {
        if let Some(replicas) = self.replicas.get() {
            replicas.tidy(self).await;
            replicas.sets.close_if_unused(idle).await;
        }
    }

    /// Returns whether workers have `file` as it is now, and upload it if this mount does not.
    pub(super) fn is_replicated(&self, file: &FileState) -> bool {
        self.replicas.get().and_then(|replicas| replicas.get(file.number)).is_some_and(|known| known.is_current(file))
    }

    /// Runs the `upload` of `file`. Returns `None` instead if the workers have uploaded its
    /// replica.
    ///
    /// They do that when this mount loses its session. Another mount may then delete the object,
    /// and our own late upload would bring the deleted file back.
    pub(super) async fn unless_uploaded<T>(
        &self,
        file: &FileState,
        upload: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        let replicas = if self.is_replicated(file) { self.replicas.get() } else { None };
        let Some((sets, known)) = replicas.and_then(|all| Some((&all.sets, all.get(file.number)?))) else {
            return upload.await.map(Some);
        };
        if sets.was_uploaded(&known.set).await? {
            return Ok(None);
        }
        let watch = async {
            tokio::time::sleep(WATCH_EVERY).await;
            while !sets.was_uploaded(&known.set).await? {
                tokio::time::sleep(WATCH_EVERY).await;
            }
            Ok(None)
        };
        tokio::select! {
            biased;
            ended = watch => ended,
            uploaded = upload => uploaded.map(Some),
        }
    }

    /// Returns the mark that the file's object has if a worker has stored it.
    pub(super) fn mark_of_replica(&self, inner: &FileInner) -> Option<String> {
        self.replicas.get()?.get(inner.number).map(|_| worker_mark(self, inner))
    }
}

impl ObjectHandle {
    /// Makes a dirty file outlive this host, at the workers if possible and otherwise at the store.
    /// Returns the file's node if it was committed.
    pub(super) async fn replicate_or_commit(&self, replicas: &Replicator) -> Result<Option<Node>> {
        let is_safe = replicas.has(&self.state) || {
            let inner = self.lock_loaded().await?;
            !inner.is_dirty() || self.try_replicate(replicas, &inner).await
        };
        let has_room = !self.state.is_dirty() || self.core.commit_later(&self.state);
        if is_safe && has_room {
            return Ok(None);
        }
        let stored = self.store().await;
        if stored.is_err() && !is_safe && self.state.is_dirty() {
            replicas.exposed.lock().insert(self.state.number);
        }
        stored.map(Some)
    }

    async fn try_replicate(&self, replicas: &Replicator, inner: &FileInner) -> bool {
        let replicated = Box::pin(replicas.replicate(self, inner)).await;
        let outcome = if replicated.is_ok() { "replicas" } else { "store" };
        counter!("efc_replicated_writes_total", "outcome" => outcome).increment(1);
        let key = inner.locator.escape_ascii();
        replicated.inspect_err(|e| tracing::debug!(%key, reason = %e, "a file waits for the store")).is_ok()
    }

    /// Gives the replicas of a renamed file its new key, or else commits it.
    pub(super) async fn rename_replicas(&self, inner: &mut FileInner) {
        let Some(replicas) = self.core.replicas.get().filter(|all| all.get(inner.number).is_some()) else { return };
        if !self.try_replicate(replicas, inner).await
            && let Err(e) = self.commit(inner).await
        {
            replicas.exposed.lock().insert(inner.number);
            tracing::warn!(key = %inner.locator.escape_ascii(), error = %e, "a renamed file is not at the store yet");
        }
    }
}
