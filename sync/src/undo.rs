//! Brings back what a bucket with versioning had at an earlier time.
//!
//! The store copies each old version over the current one. No version is erased, so an undo can
//! itself be undone.

mod plan;

use crate::delete::delete_object;
use crate::gate::{Gate, UsageAfter};
use crate::{Observer, SyncAction, SyncOptions, SyncRun, SyncSide};
use bytes::Bytes;
use efc_backend::connect::Connected;
use efc_backend::names;
use efc_backend::objects::{ATTRIBUTES_FLAG, Condition, DynObjects, MARK, Metadata, marker_of};
use efc_backend::revisions::{RECORDED_SINCE, Revision};
use efc_backend::upload::{CONCURRENT_COPIES, Parts, Upload, or_abort};
use efc_common::id::ContentId;
use efc_common::node::{Node, Time};
use efc_common::own_names::DIRECTORY_RECORD;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
pub(crate) use plan::directories_above;
use plan::{Plan, Span};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::OnceCell;

/// A larger object is copied in parts of this size, because mounts wait for the last request.
const PART_BYTES: u64 = 128 << 20;
const HIDDEN_DIRECTORY: &str =
    "this has been both a file and a directory, and MinIO hides the directory while it keeps a version of the file";
const NOW_A_DIRECTORY: &str = "this was a file, and is now a directory; move that away, and run the command again";

/// Returns the bucket of `origin`, if it can undo changes.
///
/// # Errors
/// Returns [`Kind::Unsupported`] with the reason if it cannot, or the error of the store.
pub async fn check_undo(origin: &Connected) -> Result<&DynObjects> {
    match &origin.objects {
        Some(objects) if objects.keeps_versions().await? => Ok(objects),
        _ => Err(Error::new(Kind::Unsupported, "undo needs a bucket of S3 or OSS whose versioning is on")),
    }
}

/// Makes the file or directory `below` the top of `side` what it was at `time`. What is newer stays
/// unless the options delete. Failures of single paths go to the observer.
///
/// # Errors
/// Fails like [`check_undo`], or with [`Kind::NotFound`] if the path did not exist at that time.
pub async fn undo(
    side: &SyncSide,
    below: &[String],
    time: Time,
    options: &SyncOptions,
    observer: &dyn Observer,
) -> Result<()> {
    let objects = check_undo(&side.origin).await?;
    let mut directory = Bytes::from(side.spec.path.clone());
    let mut file = None;
    for name in below {
        file = Some(objects.child(&directory, name.as_bytes(), false)?);
        directory = objects.child(&directory, name.as_bytes(), true)?;
    }
    let run = SyncRun::unchecked(side, side, options, observer);
    let undoing = Undoing { run, objects, time, flagged: Mutex::default() };
    let mut plan = Plan::new(time, options.delete);
    undoing.collect(&directory, true, &mut plan).await?;
    if let Some(file) = &file {
        undoing.collect(file, false, &mut plan).await?;
    }
    let can_see_all = undoing.skip_clashes(&mut plan).await;
    if !plan.has_existed && !undoing.has_early_record(&plan).await? {
        if !can_see_all {
            return Ok(());
        }
        return Err(Error::new(Kind::NotFound, "the store knows nothing at this path and time; check both"));
    }
    // Their markers have the modes that keep users out.
    let top_bytes = side.dataset_path.as_ref().map_or(0, String::len);
    for above in directories_above(&directory).filter(|above| !above.is_empty() && above.len() >= top_bytes) {
        for key in [above.clone(), [&above, DIRECTORY_RECORD].concat().into()] {
            match undoing.collect(&key, false, &mut plan).await {
                // The keys may be for one prefix only.
                Err(e) if e.is(Kind::PermissionDenied) => {}
                collected => collected?,
            }
        }
    }
    undoing.apply(plan.finish(&directory)).await;
    undoing.run.finish().await;
    Ok(())
}

struct Undoing<'a> {
    run: SyncRun<'a>,
    objects: &'a DynObjects,
    time: Time,
    /// The directories that are known to say that their files have attributes.
    flagged: Mutex<HashMap<Bytes, Arc<OnceCell<()>>>>,
}

impl Undoing<'_> {
    /// Adds the history of the key `prefix`, and optionally of all below it, to `plan`.
    async fn collect(&self, prefix: &Bytes, is_tree: bool, plan: &mut Plan) -> Result<()> {
        let mut cursor = None;
        loop {
            self.run.check_stop()?;
            let page = self.objects.revisions(prefix, cursor.as_ref()).await?;
            cursor = page.next;
            for revision in page.revisions {
                if is_tree || revision.key == prefix {
                    plan.add(revision);
                } else {
                    cursor = None;
                }
            }
            for key in plan.end_page(cursor.is_some()) {
                self.run.observer.acted(SyncAction::Keep, &self.path_of(&key));
            }
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Reports and skips the files that share a name with a directory. Returns whether none does.
    async fn skip_clashes(&self, plan: &mut Plan) -> bool {
        let touched = std::mem::take(&mut plan.touched);
        let planned = &*plan;
        let check = |key: Bytes| async move {
            let refusal = match self.objects.hides_directory(&key).await {
                Ok(true) => Error::new(Kind::Conflict, HIDDEN_DIRECTORY),
                Ok(false) if planned.is_blocked(&key) => Error::new(Kind::IsADirectory, NOW_A_DIRECTORY),
                Ok(false) => return None,
                Err(e) => e,
            };
            self.run.note::<()>(&self.path_of(&key), Err(refusal));
            Some(key)
        };
        let checks = stream::iter(touched).map(check).buffer_unordered(self.run.options.concurrency.max(1));
        let clashes: Vec<Bytes> = checks.filter_map(std::future::ready).collect().await;
        for key in &clashes {
            plan.skip(key);
        }
        clashes.is_empty()
    }

    /// Returns whether a directory that has been removed since the time already existed then.
    async fn has_early_record(&self, plan: &Plan) -> Result<bool> {
        for record in plan.records() {
            if !self.is_later(&self.objects.metadata_of(record).await?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether this is the record of a directory from after the time.
    fn is_later(&self, metadata: &Metadata) -> bool {
        metadata.other.get(RECORDED_SINCE).and_then(|text| text.parse().ok()) > Some(self.time.secs)
    }

    /// Returns the path of a key from the top of the side. A key above that has none.
    fn path_of(&self, key: &[u8]) -> Vec<u8> {
        let rest = key.strip_prefix(self.run.to.spec.path.as_bytes()).unwrap_or_default();
        let segments = rest.split_inclusive(|byte| *byte == b'/').map(|name| name.strip_suffix(b"/").unwrap_or(name));
        segments.flat_map(|segment| [&b"/"[..], &names::encode(segment, false)].concat()).collect()
    }

    fn gate(&self, key: &Bytes, old: Option<&Node>, afterwards: UsageAfter<'_>) -> Gate {
        let path = self.path_of(key);
        let dir = if path.is_empty() { None } else { directories_above(key).next_back() };
        self.run.to.gate(&path, dir.as_ref(), old, afterwards)
    }

    async fn apply(&self, spans: BTreeMap<Bytes, Span>) {
        // No file may appear before the markers above it, which can be all that hides it.
        let mut steps = BTreeMap::<(u8, isize), Vec<(&Bytes, &Span)>>::new();
        for (key, span) in &spans {
            let depth = directories_above(key).count() as isize;
            let order = match (span.then(), span.is_directory()) {
                (Some(_), true) => (0, depth),
                (Some(_), false) => (1, 0),
                (None, _) => (2, -depth),
            };
            steps.entry(order).or_default().push((key, span));
        }
        for (_, span) in steps.get(&(1, 0)).into_iter().flatten() {
            self.run.observer.found(span.then().map_or(0, |node| node.attr.size));
        }
        self.run.observer.all_found();
        let mut failed = BTreeSet::new();
        for step in steps.into_values() {
            let earlier = &failed;
            let changes = stream::iter(step).map(|(key, span)| async move {
                let outcome = match span.then() {
                    Some(_) if directories_above(key).any(|above| earlier.contains(&above)) => {
                        Err(Error::new(Kind::NotFound, "a directory above it could not be restored"))
                    }
                    Some(_) => self.restore(key, span).await,
                    None if !self.run.has_failed.load(Relaxed) && !self.path_of(key).is_empty() => {
                        self.delete(key, span).await
                    }
                    None => Ok(()),
                };
                self.run.note(&self.path_of(key), outcome).is_none().then(|| key.clone())
            });
            let failures: Vec<_> = changes.buffer_unordered(self.run.options.concurrency.max(1)).collect().await;
            failed.extend(failures.into_iter().flatten());
        }
        if !self.run.options.dry_run {
            self.announce_directories(&spans).await;
        }
    }

    /// Passes the gate of each directory that has no marker, and so comes and goes with its keys.
    async fn announce_directories(&self, spans: &BTreeMap<Bytes, Span>) {
        let is_unmarked = |dir: &Bytes| dir.len() > self.run.to.spec.path.len() && !spans.contains_key(dir);
        let all = BTreeSet::from_iter(spans.keys().flat_map(directories_above).filter(is_unmarked));
        let announce = |dir: Bytes| async move {
            self.run.note(&self.path_of(&dir), self.gate(&dir, None, UsageAfter::Same).pass(async { Ok(()) }).await);
        };
        stream::iter(all).for_each_concurrent(self.run.options.concurrency, announce).await;
    }

    async fn delete(&self, key: &Bytes, span: &Span) -> Result<()> {
        let Some(node) = span.now() else { return Ok(()) };
        let delete = delete_object(self.objects, node);
        let gate = self.gate(key, Some(node), UsageAfter::Gone);
        self.run.act(SyncAction::Delete, &self.path_of(key), gate.pass(delete)).await
    }

    async fn restore(&self, key: &Bytes, span: &Span) -> Result<()> {
        let Some(then @ Revision { object: Some((node, source)), .. }) = &span.then else { return Ok(()) };
        let observer = self.run.observer;
        let path = self.path_of(key);
        let restored = async {
            self.run.check_stop()?;
            let Some(metadata) = self.metadata_to_write(then, node, span).await? else { return Ok(false) };
            let gate = self.gate(key, span.now(), UsageAfter::Like(&metadata.apply(node.clone()).attr));
            if span.is_directory() {
                let put = async { self.objects.put(key, Vec::new(), &metadata, &Condition::Any).await.map(drop) };
                self.run.act(SyncAction::Update, &path, gate.pass(put)).await?;
            } else {
                if metadata.signals_attributes() && !self.run.options.dry_run {
                    self.flag_directory_of(key).await?;
                }
                let condition = span.now().map_or(Condition::Absent, |now| Condition::Version(now.version.clone()));
                self.run.act(SyncAction::Copy, &path, self.copy(node, source, &metadata, &condition, &gate)).await?;
            }
            Ok(true)
        };
        let restored = restored.await;
        match restored {
            _ if span.is_directory() => {}
            Ok(true) => observer.copied(node.attr.size),
            Ok(false) => {
                observer.given_up(node.attr.size, 0);
                observer.acted(SyncAction::Keep, &path);
            }
            Err(_) => observer.given_up(node.attr.size, 0),
        }
        restored.map(drop)
    }

    /// Makes readers fetch the attributes of `key`, although its directory may have lost its
    /// marker.
    async fn flag_directory_of(&self, key: &Bytes) -> Result<()> {
        let dir = directories_above(key).next_back().unwrap_or_default();
        let flag = async || {
            let marker = marker_of(&dir);
            let mut metadata = match self.objects.head(&marker).await {
                Err(e) if e.is(Kind::NotFound) => Metadata::default(),
                found => found?.1,
            };
            if metadata.signals_attributes() {
                return Ok(());
            }
            metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
            let put = self.objects.put(&marker, Vec::new(), &metadata, &Condition::Any);
            self.gate(&dir, None, UsageAfter::Same).pass(put).await.map(drop)
        };
        let once = self.flagged.lock().entry(dir.clone()).or_default().clone();
        once.get_or_try_init(flag).await.copied()
    }

    /// Returns `None` if the key already is what it was, as it is after an earlier undo.
    async fn metadata_to_write(&self, then: &Revision, node: &Node, span: &Span) -> Result<Option<Metadata>> {
        let mut wanted = self.objects.metadata_of(then).await?;
        if self.is_later(&wanted) && !span.had_content {
            return Ok(None);
        }
        wanted.other.remove(RECORDED_SINCE);
        // A copy in parts gets another ETag, so its mark tells where it came from.
        let mark = ContentId::of(&[b"undo", &then.key, then.id.as_bytes()]).to_string()[..16].to_string();
        wanted.other.insert(MARK.into(), mark.clone());
        let Some(now @ Revision { object: Some((current, _)), .. }) = &span.now else { return Ok(Some(wanted)) };
        let mut present = self.objects.metadata_of(now).await?;
        let is_copy = present.other.insert(MARK.into(), mark.clone()) == Some(mark);
        if span.is_directory() && present.signals_attributes() {
            // Newer files stay, and would lose their modes without the flag.
            for metadata in [&mut wanted, &mut present] {
                metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
            }
        }
        let is_same = wanted == present && (is_copy || current.version == node.version);
        Ok((!is_same).then_some(wanted))
    }

    async fn copy(
        &self,
        node: &Node,
        source: &Bytes,
        metadata: &Metadata,
        condition: &Condition,
        gate: &Gate,
    ) -> Result<()> {
        let objects = &**self.objects;
        let locator = &node.locator;
        if node.attr.size <= PART_BYTES {
            return gate.pass(objects.copy((locator, source), locator, Some(metadata), condition)).await.map(drop);
        }
        gate.check_quota().await?;
        let parts = Parts::new(node.attr.size, PART_BYTES);
        let upload = Upload { objects, locator, metadata, condition, parts, concurrency: CONCURRENT_COPIES };
        let copy = |id, number, range| async move {
            self.run.check_stop()?;
            objects.part_copy(locator, &id, number, (locator, source), range).await
        };
        let (id, sent) = upload.send(copy).await?;
        let completed = gate.pass(objects.complete(locator, &id, &sent, condition)).await;
        or_abort(objects, locator, &id, completed).await.map(drop)
    }
}
