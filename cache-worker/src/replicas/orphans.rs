//! Uploads the replica sets whose mounts have died, and deletes those that nobody needs.
//!
//! The masters give each orphan to one worker at a time. It uploads the files in the order of their
//! closes, each under the condition that the mount would have used. A file that the mount or
//! another worker has uploaded already is recognized by its write mark, or else by its content.
//!
//! A file that has lost its name stays in the set until the end, so that a later attempt also knows
//! which markers to hold back.

use super::Replicas;
use crate::source::{checked_spec, self_contained};
use crate::store::blocking;
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::connect::connect_counted;
use efc_backend::objects::{Condition, DynObjects, Metadata, UploadId, check_deletable, mark_of};
use efc_backend::upload::{PART_BYTES_MIN, Parts, Upload};
use efc_client::master::MasterClient;
use efc_common::block::{BLOCK_BYTES, split_blocks};
use efc_common::checksum::crc32c;
use efc_common::node::split_prefix;
use efc_common::order::{Class, may_mark_complete};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, Retry};
use efc_proto::control::check_replicas_request::{Outcome, Set};
use efc_proto::control::{CheckReplicasReply, CheckReplicasRequest};
use efc_proto::data::Replica;
use futures::future::OptionFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

/// How often a worker that holds sets asks whether they are still needed.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// A mount tells the masters about a set only after its workers have opened it.
const OPENING: Duration = Duration::from_secs(60);
/// How often an upload confirms that it is still this worker's turn, and how long that may take.
const CONFIRM_EVERY: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const CONCURRENT_FILES: usize = 32;
const CONCURRENT_PARTS: usize = 4;

/// Looks after the sets of one worker.
struct Executor {
    replicas: Arc<Replicas>,
    master: MasterClient,
    worker: String,
    /// The sets that a task is working on.
    busy: Mutex<HashSet<u64>>,
}

impl Replicas {
    /// Follows the masters' word on the sets of the worker with this id, for as long as `tasks`
    /// run.
    pub(crate) async fn watch_orphans(self: Arc<Self>, master: MasterClient, worker: String, tasks: TaskGroup) {
        let master = master.with_deadline(CONFIRM_EVERY);
        let executor = Arc::new(Executor { replicas: self.clone(), master, worker, busy: Mutex::default() });
        loop {
            let has_orphans = timeout(CHECK_EVERY, self.orphaned.notified()).await.is_ok();
            if let Err(e) = executor.round(has_orphans, &tasks).await {
                tracing::debug!(error = %e, "cannot check the replica sets");
            }
        }
    }
}

impl Executor {
    async fn check(&self, sets: Vec<Set>) -> Result<CheckReplicasReply> {
        self.master.check_replicas(&CheckReplicasRequest { worker: self.worker.clone(), sets }).await
    }

    async fn round(self: &Arc<Self>, has_orphans: bool, tasks: &TaskGroup) -> Result<()> {
        let replicas = self.replicas.clone();
        let settled = move || {
            let held = replicas.held.lock();
            let old = held.sets.iter().filter(|(_, set)| set.opened.elapsed() > OPENING);
            Vec::from_iter(
                old.map(|(id, set)| (Set { id: *id, session: set.session, outcome: 0 }, set.cluster.clone())),
            )
        };
        let held = blocking(settled).await?;
        if held.is_empty() && !has_orphans {
            return Ok(());
        }
        let reply = self.check(held.iter().map(|(set, _)| *set).collect()).await?;
        for id in &reply.upload {
            self.start(*id, true, tasks);
        }
        for (set, cluster) in held.into_iter().filter(|(set, _)| reply.discard.contains(&set.id)) {
            // Masters that have lost their state cannot tell whether the mount has uploaded its
            // files.
            if cluster == reply.cluster { self.delete(set.id).await? } else { self.start(set.id, false, tasks) }
        }
        Ok(())
    }

    async fn delete(&self, id: u64) -> Result<()> {
        let replicas = self.replicas.clone();
        blocking(move || replicas.delete(id)).await?
    }

    fn start(self: &Arc<Self>, id: u64, is_known: bool, tasks: &TaskGroup) {
        if !self.busy.lock().insert(id) {
            return;
        }
        let me = self.clone();
        tasks.spawn(async move {
            if let Err(e) = me.attempt(id, is_known).await {
                tracing::error!(error = %e, "cannot upload the files of a dead mount; trying again later");
                sleep(RETRY_PAUSE).await;
            }
            me.busy.lock().remove(&id);
        });
    }

    /// Uploads a set and reports the outcome. `is_known` means that the masters know the set.
    async fn attempt(&self, id: u64, is_known: bool) -> Result<()> {
        let turn_ends = async {
            sleep(CONFIRM_EVERY).await;
            while self.check(Vec::new()).await.is_ok_and(|reply| reply.upload.contains(&id)) {
                sleep(CONFIRM_EVERY).await;
            }
        };
        let upload = OnceLock::new();
        let uploaded = tokio::select! {
            uploaded = self.upload(id, &upload) => Some(uploaded),
            () = turn_ends, if is_known => None,
        };
        let Some(uploaded) = uploaded else {
            // The next worker may have looked for leftovers before these uploads began.
            OptionFuture::from(upload.get().map(SetUpload::abort_own)).await;
            return Ok(());
        };
        let outcome = match &uploaded {
            Ok(true) => Outcome::Uploaded,
            Ok(false) => Outcome::Absent,
            Err(e) if e.retry() == Retry::Later => Outcome::Failed,
            Err(_) => Outcome::Refused,
        };
        let reported = self.check(vec![Set { id, session: 0, outcome: outcome.into() }]).await;
        uploaded?;
        // The empty set shows a later attempt that nothing is missing.
        if reported.is_ok() { self.delete(id).await } else { Ok(()) }
    }

    /// Returns `false` if this worker does not hold the set. `state` outlives a cancellation.
    async fn upload(&self, id: u64, state: &OnceLock<SetUpload>) -> Result<bool> {
        let replicas = self.replicas.clone();
        let found = blocking(move || {
            let is_held = replicas.held.lock().sets.contains_key(&id);
            is_held.then(|| replicas.records(id)).transpose()
        });
        let Some((dir, files)) = found.await?? else { return Ok(false) };
        // The last file has the newest keys.
        let Some(source) = files.last().and_then(|last| last.source.as_ref()) else { return Ok(true) };
        let spec = self_contained(checked_spec(&source.spec_json)?, source)?;
        let origin = connect_counted(&spec, crate::source::parse_keys(&source.keys_json)?.as_ref()).await?;
        let objects =
            origin.objects.ok_or_else(|| Error::new(Kind::Invalid, "the source of a replica is not a bucket"))?;
        let replicas = self.replicas.clone();
        let backend = origin.backend;
        let root = spec.path.clone();
        let upload = state.get_or_init(|| SetUpload {
            replicas,
            set: id,
            dir,
            root,
            objects,
            backend,
            lost: Mutex::default(),
            open: Mutex::default(),
        });
        upload.abort_former(&files).await;
        let may_overtake = |a: &Replica, b: &Replica| !Class::of_file(b.size).waits_for(Class::of_file(a.size));
        for run in Vec::from_iter(files.chunk_by(may_overtake)) {
            let each = Vec::from_iter(run.iter().map(|file| upload.file(Arc::new(file.clone()))));
            stream::iter(each).buffer_unordered(CONCURRENT_FILES).try_collect::<()>().await?;
        }
        tracing::info!(files = files.len(), source = spec.url(), "uploaded the files of a dead mount");
        Ok(true)
    }
}

/// The upload of one set.
struct SetUpload {
    replicas: Arc<Replicas>,
    set: u64,
    dir: PathBuf,
    /// The prefix of the mount's source.
    root: String,
    objects: DynObjects,
    backend: DynBackend,
    /// The keys that other writers have taken from the files so far.
    lost: Mutex<Vec<Bytes>>,
    /// The key and the id of each multipart upload that is running, by the number of its file.
    open: Mutex<HashMap<u64, (Bytes, UploadId)>>,
}

impl SetUpload {
    /// Returns the key of the *note*, an empty object that tells a worker's upload from a
    /// stranger's. Each upload has its own, because two workers' turns can overlap.
    fn note_of(&self, id: &UploadId) -> Bytes {
        format!("{}.efc/worker-{}", self.root, mark_of(id.0.as_bytes())).into()
    }

    /// The file matters more than its note, so the upload goes on without one.
    async fn write_note(&self, id: &UploadId) {
        let note = self.note_of(id);
        let write = async {
            check_deletable(&*self.objects, &note).await?;
            self.objects.put(&note, Vec::new(), &Metadata::default(), &Condition::Any).await
        };
        if let Err(e) = write.await {
            tracing::info!(error = %e, "cannot record an upload below .efc/, so its parts stay if this worker dies");
        }
    }

    async fn abort(&self, locator: &Bytes, id: &UploadId) -> Result<()> {
        self.objects.abort(locator, id).await?;
        self.objects.delete(&[self.note_of(id)]).await.map(drop)
    }

    /// Aborts the uploads of `files` that a dead worker has left.
    async fn abort_former(&self, files: &[Replica]) {
        let in_parts = files.iter().filter(|file| file.size > PART_BYTES_MIN);
        let keys: HashSet<_> = in_parts.flat_map(|file| [&file.locator, &file.conflict_locator]).collect();
        let abort = async {
            let all = if keys.is_empty() { Vec::new() } else { self.objects.open_uploads().await? };
            for left in all.iter().filter(|left| keys.contains(&left.locator)) {
                match self.objects.head(&self.note_of(&left.id)).await {
                    Err(e) if e.is(Kind::NotFound) => continue,
                    noted => drop(noted?),
                }
                self.abort(&left.locator, &left.id).await?;
            }
            Ok::<_, Error>(())
        };
        if let Err(e) = abort.await {
            tracing::info!(error = %e, "cannot abort the uploads that another worker may have left");
        }
    }

    /// Aborts the uploads that a cancellation has interrupted.
    async fn abort_own(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        for (locator, id) in open.into_values() {
            if let Err(e) = self.abort(&locator, &id).await {
                return tracing::info!(error = %e, "cannot abort an upload after another worker has taken it over");
            }
        }
    }

    async fn file(&self, file: Arc<Replica>) -> Result<()> {
        let condition = file.version.clone().map_or(Condition::Absent, Condition::Version);
        let (dir, _) = split_prefix(&file.locator);
        let is_marker = Class::of_file(file.size) == Class::Marker && file.version.is_none();
        // The mount has died before it could know of any conflict.
        let is_held_back = is_marker && self.lost.lock().iter().any(|lost| may_mark_complete((dir, 0), (lost, 0)));
        let stored = match is_held_back {
            true => Err(Error::new(Kind::Conflict, "a file that was closed earlier has lost its name")),
            false => self.store(&file, &file.locator, &condition).await,
        };
        match stored {
            Err(e) if matches!(e.kind(), Kind::Conflict | Kind::Stale | Kind::NotFound) => {
                if !self.is_stored(&file).await? {
                    self.store(&file, &file.conflict_locator, &Condition::Any).await?;
                    let key = file.conflict_locator.escape_ascii();
                    tracing::warn!(%key, error = %e, "another writer changed a dead mount's file, which got another name");
                    self.lost.lock().push(file.locator.clone());
                    return Ok(());
                }
            }
            stored => stored.map_err(|e| e.with("key", file.locator.escape_ascii()))?,
        }
        let replicas = self.replicas.clone();
        let set = self.set;
        blocking(move || replicas.release(set, file.number, None)).await?
    }

    /// Returns whether the object has the file's content, or a later one from the same mount. The
    /// marks miss what the mount has stored at a second attempt, or after a takeover.
    async fn is_stored(&self, file: &Replica) -> Result<bool> {
        let (node, _, mark) = match self.objects.head_marked(&file.locator).await {
            Err(e) if e.is(Kind::NotFound) => return Ok(false),
            found => found?,
        };
        let is_marked = mark.is_some_and(|mark| file.marks.contains(&mark));
        if is_marked || node.attr.size != file.size {
            return Ok(is_marked);
        }
        for (block, sum) in split_blocks(0..file.size).zip(&file.sums) {
            let pieces: Vec<Bytes> =
                self.backend.read(&file.locator, &node.version, block).await?.try_collect().await?;
            if crc32c(&pieces.concat()) != *sum {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn read(&self, file: &Arc<Replica>, range: Range<u64>) -> Result<Vec<Bytes>> {
        let blocks = (range.start / u64::from(BLOCK_BYTES)) as usize..range.end.div_ceil(BLOCK_BYTES.into()) as usize;
        let replicas = self.replicas.clone();
        let dir = self.dir.clone();
        let file = file.clone();
        let unreadable = |e| Error::new(Kind::Corrupt, "cannot read a replica").with_retry(Retry::Never).caused_by(e);
        let read = move || blocks.map(|block| replicas.read_block(&dir, &file, block)).collect::<Result<_>>();
        blocking(read).await?.map_err(unreadable)
    }

    async fn store(&self, file: &Arc<Replica>, locator: &Bytes, condition: &Condition) -> Result<()> {
        // A mount that has outlived its session may release the file, and then remove it.
        let is_held = |set: &super::HeldSet| set.files.contains_key(&(file.number, file.edition));
        if !self.replicas.held.lock().sets.get(&self.set).is_some_and(is_held) {
            return Ok(());
        }
        let malformed = |e| Error::new(Kind::Invalid, "a replica has malformed metadata").caused_by(e);
        let metadata: Metadata = serde_json::from_str(&file.metadata_json).map_err(malformed)?;
        let objects = &*self.objects;
        let metadata = &metadata;
        if file.size <= PART_BYTES_MIN {
            return objects.put(locator, self.read(file, 0..file.size).await?, metadata, condition).await.map(drop);
        }
        let noted = &OnceCell::new();
        let send = |id, number, range| async move {
            self.open.lock().entry(file.number).or_insert_with(|| (locator.clone(), UploadId::clone(&id)));
            noted.get_or_init(|| self.write_note(&id)).await;
            objects.part(locator, &id, number, self.read(file, range).await?.into()).await
        };
        let parts = Parts::new(file.size, PART_BYTES_MIN);
        let concurrency = CONCURRENT_PARTS;
        let stored = Upload { objects, locator, metadata, condition, parts, concurrency }.run(send).await;
        // After an outage the upload may still be open, and the next attempt needs the note.
        let id = self.open.lock().get(&file.number).map(|(_, id)| id.clone());
        let has_timed_out = stored.as_ref().is_err_and(|e| e.is(Kind::Timeout));
        if !has_timed_out && let Some(id) = id {
            _ = objects.delete(&[self.note_of(&id)]).await;
        }
        self.open.lock().remove(&file.number);
        // Another worker has taken the turn and aborted this upload. That is no conflict.
        let aborted = |e| Error::new(Kind::Unavailable, "the upload was aborted").with_retry(Retry::Later).caused_by(e);
        stored.map(drop).map_err(|e| if e.context("code") == Some("NoSuchUpload") { aborted(e) } else { e })
    }
}
