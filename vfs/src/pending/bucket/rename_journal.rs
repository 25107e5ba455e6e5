//! The journal of a directory rename, and the steps that the rename shares with its recovery.
//!
//! Other clients may write to both names at any time, even the same bytes again, so neither a name
//! nor an ETag proves that an object is ours to delete. Each copy therefore carries a write mark
//! that names the journal and the exact version of its original. An original and a copy with that
//! mark are a *pair*. Recovery deletes one half of each pair, and nothing else:
//!
//! - In phase `copy` the source is complete, so it deletes the copies. If another client has
//!   since added a file to the target, it deletes nothing.
//! - In phase `delete` the target is complete, so it deletes the originals.
//!
//! The owner deletes no original until it has changed the phase with a conditional write. That
//! write fails if another mount has claimed the journal (see `journal`), so the two never delete
//! opposite halves. Where the store cannot enforce the condition, the owner instead gives up after
//! a silence that was long enough for a claim.
//!
//! The journal lives in the mount's root. If the credentials forbid that, it lives in the deepest
//! directory that contains both names. It can only name keys below the directory that it lives in.

use super::entries::Entries;
use super::journal::{DEAD_AFTER, Expiry, JournalStatus};
use super::offers::Offers;
use super::prepared::PreparedCopies;
use super::store::{Store, check_deleted, journals};
use super::{ObjectTree, absent_is_none};
use crate::pending::HeldLocks;
use bytes::Bytes;
use efc_backend::Backend;
use efc_backend::objects::{Condition, Objects};
use efc_common::node::{Node, Time, split_prefix};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, oneshot};
use tokio::time::Instant;
use tracing::info;

/// The name prefix of rename journals.
const KIND: &str = "rename-";
/// The number of keys that are copied or examined concurrently.
pub(super) const CONCURRENT_KEYS: usize = 32;
/// How often the owner rewrites its journal.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The longest silence after which no other mount can have claimed a journal.
const SILENCE_MAX: Duration = DEAD_AFTER.saturating_sub(Duration::from_secs(5));
/// The number of keys that are examined and then deleted together.
const BATCH: usize = 1000;
/// The number of keys in which to look for the mark of a rename. A write removes that mark.
const WITNESSES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    Copy,
    Delete,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct RenameRecord {
    source: Vec<u8>,
    target: Vec<u8>,
    phase: Phase,
    /// The number with which the marks of the copies begin: a random half, and the [`route`].
    id: u64,
    /// Whether the target existed as an empty directory, which a rollback must keep.
    replaces: bool,
    /// A random value, so that every write produces a new object version.
    beat: u64,
}

impl RenameRecord {
    /// Parses a journal in the directory `home`.
    fn parse(text: &[u8], home: &[u8]) -> Result<RenameRecord> {
        let corrupt = |why: &str| Error::new(Kind::Corrupt, format!("the rename journal {why}; remove it"));
        let record: RenameRecord =
            serde_json::from_slice(text).map_err(|e| corrupt("cannot be parsed").caused_by(e))?;
        let is_valid =
            |dir: &[u8], other: &[u8]| dir.starts_with(home) && dir.ends_with(b"/") && !dir.starts_with(other);
        if !is_valid(&record.source, &record.target) || !is_valid(&record.target, &record.source) {
            return Err(corrupt("names directories that it cannot rename"));
        }
        Ok(record)
    }
}

/// Identifies one version of an object, as a listing shows it. The time tells apart two writes of
/// the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp(u64);

impl Stamp {
    /// Stands for the original of a marker that only makes the target show early.
    pub(super) const NONE: Stamp = Stamp(0);

    pub(super) fn of(node: &Node) -> Stamp {
        let parts = [&node.locator[..], &node.version, &node.attr.mtime.secs.to_le_bytes()];
        Stamp(xxhash_rust::xxh3::xxh3_64(&parts.concat()))
    }
}

/// Objects below the source, by key.
pub(super) type Originals = BTreeMap<Bytes, Stamp>;

/// Returns the directory whose marker a listed object is. The locator of such an object is its key
/// followed by a NUL byte.
pub(super) fn marked_directory(node: &Node) -> Option<Bytes> {
    let key = node.locator.strip_suffix(b"\0").unwrap_or(&node.locator);
    (key.ends_with(b"/") && node.attr.size == 0).then(|| node.locator.slice_ref(key))
}

/// Replaces the prefix `from` of `key` with `to`.
pub(super) fn moved_key(key: &Bytes, from: &[u8], to: &[u8]) -> Bytes {
    [to, key.strip_prefix(from).unwrap_or(key)].concat().into()
}

/// Returns the deepest directory that contains the directories `a` and `b`, or is one of them.
fn common_directory(a: &Bytes, b: &Bytes) -> Bytes {
    let shared = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    a.slice(..split_prefix(&a[..shared]).0.len())
}

/// Returns a hash of a rename's two directories, by which its copies show where they came from.
fn route(source: &[u8], target: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(&[source, b"\0", target].concat()) as u32
}

/// Returns whether the store shows that a directory has gone from `source` to `target`, and that
/// its last rename began at `via`. Its marker had the time `known`. `moves_natively` says whether
/// the store moves directories by itself, which leaves no marks.
///
/// Only a client that may write can have marked the copies. Marks last, however, so they could be
/// those of an earlier directory of that name. The known one must therefore be gone too. If that
/// is in doubt, or if the mark names another source, the target must also have its time.
pub(crate) async fn has_moved(
    (objects, backend): (&dyn Objects, &dyn Backend),
    [source, via, target]: [&Bytes; 3],
    known: Option<Time>,
    moves_natively: impl Future<Output = Result<bool>>,
) -> Result<bool> {
    let at_source = async {
        if absent_is_none(backend.getattr(source).await)?.is_none() {
            return Ok((true, true));
        }
        let (marker, mark) = absent_is_none(objects.head_marked(source).await)?.map(|m| (m.1, m.2)).unwrap_or_default();
        let differs = marker.mtime.is_some_and(|time| Some(time) != known);
        // A change of its time gives a marker a ctime and removes its mark.
        Ok::<_, Error>((differs, differs && (marker.ctime.is_none() || mark.is_some())))
    };
    let has_arrived = async {
        let page = objects.keys_below(target, None).await?;
        let route = format!("{:08x}-", route(via, target));
        for entry in page.entries.iter().take(WITNESSES) {
            let mark = absent_is_none(objects.head_marked(&entry.node.locator).await)?.and_then(|found| found.2);
            if mark.is_some_and(|mark| mark.get(8..17) == Some(&route)) {
                return Ok(true);
            }
        }
        Ok(!page.entries.is_empty() && moves_natively.await?)
    };
    let ((differs, is_gone), has_arrived) = futures::try_join!(at_source, has_arrived)?;
    match (has_arrived && differs, is_gone, via == source) {
        (false, ..) | (_, false, false) => Ok(false),
        (_, true, true) => Ok(true),
        _ => Ok(known.is_some() && absent_is_none(objects.head(target).await)?.is_some_and(|m| m.1.mtime == known)),
    }
}

/// The journal as this mount last wrote it.
struct StoredJournal {
    record: RenameRecord,
    condition: Condition,
    sent: Instant,
}

/// A rename journal that this mount owns.
pub(super) struct RenameJournal<'a> {
    /// Who waits for the target to show in its parent.
    pub(super) unshown: parking_lot::Mutex<Option<&'a Notify>>,
    /// The locks that must stay with their files.
    pub(super) locks: Option<&'a dyn HeldLocks>,
    pub(super) renames: &'a Renames,
    pub(super) source: Bytes,
    pub(super) target: Bytes,
    id: u64,
    replaces: bool,
    locator: Bytes,
    stored: Mutex<StoredJournal>,
    /// Whether a write has failed, so that another mount may own the journal now.
    is_lost: AtomicBool,
    /// Whether the store may hold a journal that nobody will delete but a recovery.
    is_open: AtomicBool,
}

impl Drop for RenameJournal<'_> {
    fn drop(&mut self) {
        if *self.is_open.get_mut() {
            self.renames.abandoned.notify_one();
        }
    }
}

impl<'a> RenameJournal<'a> {
    /// Writes the journal of a new rename into the directory `home`.
    async fn begin(
        renames: &'a Renames,
        home: &Bytes,
        source: &Bytes,
        target: &Bytes,
        replaces: bool,
    ) -> Result<RenameJournal<'a>> {
        let id = u64::from(rand::random::<u32>()) << 32 | u64::from(route(source, target));
        let source = source.to_vec();
        let target = target.to_vec();
        let record = RenameRecord { source, target, phase: Phase::Copy, id, replaces, beat: 0 };
        let locator = renames.store.removable_journal(home, KIND).await?;
        RenameJournal::claim(renames, locator, record, Condition::Absent).await
    }

    async fn claim(renames: &'a Renames, locator: Bytes, record: RenameRecord, condition: Condition) -> Result<Self> {
        let journal = RenameJournal {
            unshown: None.into(),
            locks: None,
            renames,
            source: record.source.clone().into(),
            target: record.target.clone().into(),
            id: record.id,
            replaces: record.replaces,
            locator,
            stored: Mutex::new(StoredJournal { record, condition, sent: Instant::now() }),
            is_lost: AtomicBool::new(false),
            is_open: AtomicBool::new(true),
        };
        journal.write(None).await?;
        // If that reply took very long, another mount may have taken this one for dead and claimed
        // the journal. No heartbeat runs yet that would notice, so write it again to find out.
        if journal.stored.lock().await.sent.elapsed() >= SILENCE_MAX {
            journal.write(None).await?;
        }
        Ok(journal)
    }

    async fn write(&self, phase: Option<Phase>) -> Result<()> {
        let mut stored = self.stored.lock().await;
        self.check_owned()?;
        stored.record.phase = phase.unwrap_or(stored.record.phase);
        stored.record.beat = rand::random();
        let sent = Instant::now();
        let written = async {
            let version = self.renames.store.put_journal(&self.locator, &stored.record, &stored.condition).await?;
            let is_fenced =
                stored.sent.elapsed() < SILENCE_MAX || self.renames.store.limits().await?.conditional_version;
            if is_fenced { Ok(version) } else { Err(taken_over()) }
        };
        let version = written.await.inspect_err(|_| self.is_lost.store(true, Relaxed))?;
        stored.condition = Condition::Version(version);
        stored.sent = sent;
        Ok(())
    }

    /// Fails with [`Kind::Conflict`] if another mount may have claimed the journal.
    pub(super) fn check_owned(&self) -> Result<()> {
        if self.is_lost.load(Relaxed) { Err(taken_over()) } else { Ok(()) }
    }

    /// Runs `work` and sends heartbeats meanwhile, because one copy can take minutes.
    pub(super) async fn keep_alive<T>(&self, work: impl Future<Output = T>) -> T {
        let (working, mut finished) = oneshot::channel::<()>();
        let work = async {
            let _working = working;
            work.await
        };
        // A heartbeat in flight is not cancelled. It could otherwise bring back a deleted journal.
        let heartbeats = async {
            while tokio::time::timeout(HEARTBEAT_INTERVAL, &mut finished).await.is_err() {
                if let Err(e) = self.write(None).await {
                    return info!(error = %e, "cannot renew the journal of a rename");
                }
            }
        };
        tokio::join!(work, heartbeats).0
    }

    /// Records that the target is complete. After an error, only a recovery can tell whether the
    /// rename has happened.
    pub(super) async fn commit(&self) -> Result<()> {
        self.write(Some(Phase::Delete)).await
    }

    /// Returns whether [`RenameJournal::commit`] may have taken effect.
    pub(super) async fn may_be_committed(&self) -> bool {
        self.stored.lock().await.record.phase == Phase::Delete
    }

    /// Deletes the journal, unless another mount may be working on it.
    pub(super) async fn end(&self) -> Result<()> {
        if self.check_owned().is_ok() {
            check_deleted(self.renames.store.objects.delete(std::slice::from_ref(&self.locator)).await?)?;
            self.is_open.store(false, Relaxed);
        }
        Ok(())
    }

    /// Returns the write mark for the copy of an original.
    pub(super) fn mark(&self, original: Stamp) -> String {
        format!("{}{:016x}", self.mark_prefix(), original.0)
    }

    fn mark_prefix(&self) -> String {
        format!("{:016x}-", self.id)
    }

    /// Returns the key of an original's copy.
    pub(super) fn copy_of(&self, original: &Bytes) -> Bytes {
        moved_key(original, &self.source, &self.target)
    }

    /// Returns the objects at `keys` that are copies of their `originals`. With `outdated`, also
    /// returns the copies whose original has since been changed or removed.
    async fn find_copies(&self, keys: &[Bytes], originals: &Originals, outdated: bool) -> Result<Vec<Node>> {
        let find = async |key: &Bytes| {
            let Some((node, _, mark)) = absent_is_none(self.renames.store.objects.head_marked(key).await)? else {
                return Ok(None);
            };
            let original = originals.get(&moved_key(key, &self.target, &self.source));
            let is_copy = match mark {
                Some(mark) if outdated => mark.starts_with(&self.mark_prefix()),
                Some(mark) => {
                    original.into_iter().chain([&Stamp::NONE]).any(|stamp| mark.starts_with(&self.mark(*stamp)))
                }
                // Stores with real directories may keep no metadata for them.
                None => original.is_some() && marked_directory(&node).is_some(),
            };
            Ok::<_, Error>(is_copy.then_some(node))
        };
        let each: Vec<_> = keys.iter().map(&find).collect();
        let found: Vec<_> = stream::iter(each).buffered(CONCURRENT_KEYS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Deletes these versions, and returns how many of the objects have changed and therefore stay.
    async fn delete(&self, nodes: &[Node]) -> Result<usize> {
        let failed =
            if nodes.is_empty() { Vec::new() } else { self.renames.store.objects.delete_unchanged(nodes).await? };
        let (changed, failed): (Vec<_>, Vec<_>) = failed.into_iter().partition(|(_, e)| e.is(Kind::Conflict));
        check_deleted(failed).map(|()| changed.len())
    }

    /// Deletes whichever copies this rename has made at `keys`.
    pub(super) async fn delete_copies(&self, keys: &[Bytes]) -> Result<()> {
        for keys in keys.chunks(BATCH) {
            self.delete(&self.find_copies(keys, &Originals::new(), true).await?).await?;
        }
        Ok(())
    }

    async fn list_originals(&self) -> Result<Originals> {
        let nodes = self.renames.store.nodes_below(&self.source).await?;
        Ok(nodes.into_iter().map(|node| (node.locator.clone(), Stamp::of(&node))).collect())
    }

    /// Lists the keys below the target. Entries come before their directories, because stores with
    /// real directories only delete the marker of an empty one.
    async fn list_target(&self) -> Result<Vec<Bytes>> {
        let mut keys: Vec<_> =
            self.renames.store.nodes_below(&self.target).await?.into_iter().map(|n| n.locator).collect();
        keys.sort_by_key(|key| std::cmp::Reverse(key.len()));
        Ok(keys)
    }

    /// Deletes the copies.
    ///
    /// A copy whose original has changed may be the last holder of its bytes, and somebody may rely
    /// on it by now. It is deleted only if `is_running` says that the rename has not returned yet.
    pub(super) async fn roll_back(&self, is_running: bool) -> Result<()> {
        let mut keys = self.list_target().await?;
        keys.retain(|key| !self.replaces || key.strip_suffix(b"\0") != Some(&self.target[..]));
        let originals = self.list_originals().await?;
        for keys in keys.chunks(BATCH) {
            self.delete(&self.find_copies(keys, &originals, is_running).await?).await?;
        }
        Ok(())
    }

    /// Returns whether the target holds a file that this rename has not put there.
    async fn has_foreign_file(&self) -> Result<bool> {
        let mut nodes = self.renames.store.nodes_below(&self.target).await?;
        nodes.retain(|node| marked_directory(node).is_none());
        let keys: Vec<Bytes> = nodes.into_iter().map(|node| node.locator).collect();
        Ok(self.find_copies(&keys, &Originals::new(), true).await?.len() < keys.len())
    }

    /// Deletes the originals in `copied`, unless they have changed or their copy is gone. Returns
    /// the number of keys that remain below the source.
    pub(super) async fn delete_originals(&self, copied: &Originals) -> Result<usize> {
        let copies: HashSet<Bytes> = self.list_target().await?.into_iter().collect();
        let is_moved = |node: &Node| {
            copied.get(&node.locator) == Some(&Stamp::of(node)) && copies.contains(&self.copy_of(&node.locator))
        };
        let mut left = 0;
        let mut markers = Vec::new();
        let mut from = None;
        let mut seen = HashSet::new();
        let mut has_shifted = false;
        loop {
            let page = self.renames.store.objects.keys_below(&self.source, from).await?;
            let nodes = page.entries.into_iter().map(|e| e.node).filter(|node| seen.insert(node.locator.clone()));
            let (mut moved, kept): (Vec<_>, Vec<_>) = nodes.partition(is_moved);
            from = page.next;
            markers.extend(moved.extract_if(.., |node| marked_directory(node).is_some()));
            // Some stores continue at a position instead of a key, so a deletion makes their next
            // page skip keys. The listing then starts again.
            has_shifted |= from.is_some() && !moved.is_empty();
            let is_last =
                from.is_none() && (!std::mem::take(&mut has_shifted) || copied.keys().all(|key| seen.contains(key)));
            if is_last {
                markers.sort_by_key(|node| std::cmp::Reverse(node.locator.len()));
                moved.append(&mut markers);
            }
            left += kept.len() + self.delete(&moved).await?;
            if is_last {
                return Ok(left);
            }
        }
    }

    async fn roll_forward(&self) -> Result<()> {
        let mut originals = self.list_originals().await?;
        let keys: Vec<Bytes> = originals.keys().map(|key| self.copy_of(key)).collect();
        let copies: HashSet<Bytes> =
            self.find_copies(&keys, &originals, false).await?.into_iter().map(|node| node.locator).collect();
        originals.retain(|key, _| copies.contains(&self.copy_of(key)));
        self.delete_originals(&originals).await.map(drop)
    }

    /// Invalidates what this mount and the workers have cached about both trees.
    pub(super) fn invalidate(&self) {
        for dir in [&self.source, &self.target] {
            self.renames.entries.metadata_cache.invalidate_below(dir);
            self.renames.entries.names.invalidate_listings(dir);
        }
    }
}

fn taken_over() -> Error {
    let text = "the store did not answer for so long that another mount may be finishing or undoing the rename; \
        check both names in a minute";
    Error::new(Kind::Conflict, text)
}

/// Begins the journals of directory renames, and recovers those that broke off.
pub(super) struct Renames {
    pub(super) store: Arc<Store>,
    pub(super) entries: Arc<Entries>,
    pub(super) copies: Arc<PreparedCopies>,
    pub(super) offers: Arc<Offers>,
    /// Signalled when a rename of this mount leaves its journal behind.
    pub(super) abandoned: Notify,
}

impl Renames {
    pub(super) async fn begin_journal(
        &self,
        from: &Bytes,
        to: &Bytes,
        source: &Bytes,
        target: &Bytes,
        replaces: bool,
    ) -> Result<RenameJournal<'_>> {
        let home = common_directory(from, to);
        let begun = match RenameJournal::begin(self, &self.store.root, source, target, replaces).await {
            Err(e) if e.is(Kind::PermissionDenied) && home != self.store.root => {
                RenameJournal::begin(self, &home, source, target, replaces).await
            }
            begun => begun,
        };
        // EXDEV makes `mv` and its like copy the files themselves.
        begun.map_err(|e| match e.is(Kind::PermissionDenied) && from != to {
            true => Error::new(Kind::CrossDevice, "no directory above both names can hold the rename's journal")
                .caused_by(e),
            false => e,
        })
    }

    /// Completes or rolls back the rename in an abandoned journal. Returns false if its owner
    /// appears to be alive.
    async fn recover(&self, home: &Bytes, locator: &Bytes, expiry: &Expiry<'_>, is_running: bool) -> Result<bool> {
        let (version, text) = match expiry.find_journal(locator).await? {
            JournalStatus::Gone => return Ok(true),
            JournalStatus::Alive => return Ok(false),
            JournalStatus::Dead { version, text, .. } => (version, text),
        };
        let record = RenameRecord::parse(&text, home).map_err(|e| e.with("key", locator.escape_ascii().to_string()))?;
        let phase = record.phase;
        let journal = match RenameJournal::claim(self, locator.clone(), record, Condition::Version(version)).await {
            Err(e) if e.is(Kind::Conflict) => return Ok(false),
            claimed => claimed?,
        };
        let source = journal.source.escape_ascii();
        let target = journal.target.escape_ascii();
        info!(%source, %target, ?phase, "recovering an interrupted rename");
        let recovered = match phase {
            Phase::Copy => {
                let undo = async {
                    if is_running || !journal.has_foreign_file().await? {
                        return journal.roll_back(is_running).await;
                    }
                    // Somebody may have completed the target by hand, and now relies on the copies.
                    info!(%source, %target, "the target of the rename is in use; both directories are kept");
                    Ok(())
                };
                journal.keep_alive(undo).await
            }
            Phase::Delete => journal.keep_alive(journal.roll_forward()).await,
        };
        journal.invalidate();
        recovered?;
        journal.end().await.map(|()| true)
    }

    /// Recovers the renames whose journals are in `home` and have had no heartbeat for
    /// `dead_after`, or all of this mount's own if that is `None`. Returns the number of renames
    /// that were skipped because they may still be running.
    pub(super) async fn recover_renames(&self, home: &Bytes, dead_after: Option<Duration>) -> Result<usize> {
        let prefix = if dead_after.is_some() { journals(home, KIND) } else { self.store.own_journals(home, KIND) };
        let expiry = Expiry::new(&self.store, home, dead_after.unwrap_or_default());
        let mut left = 0;
        let mut failed = None;
        for node in self.store.nodes_below(&journals(home, "")).await? {
            if node.locator.starts_with(&prefix) {
                match self.recover(home, &node.locator, &expiry, dead_after.is_none()).await {
                    Ok(is_done) => left += usize::from(!is_done),
                    Err(e) => failed = Some(e),
                }
            }
        }
        failed.map_or(Ok(left), Err)
    }

    /// Like `recover_renames`, but looks wherever a rename between the directories `from` and `to`
    /// may have left its journal.
    pub(super) async fn recover_between(&self, from: &Bytes, to: &Bytes, dead_after: Option<Duration>) -> Result<()> {
        let mut homes = vec![self.store.root.clone(), common_directory(from, to)];
        homes.dedup();
        for home in homes {
            match self.recover_renames(&home, dead_after).await {
                Err(e) if !e.is(Kind::PermissionDenied) => return Err(e),
                _ => {}
            }
        }
        Ok(())
    }
}

impl ObjectTree {
    /// Recovers the directory renames that have had no heartbeat for `dead_after`. Returns the
    /// number of renames that were skipped because they may still be running.
    ///
    /// # Errors
    /// Returns the store's error, or [`Kind::Corrupt`] for an invalid journal.
    pub(super) async fn recover_renames(&self, dead_after: Duration) -> Result<usize> {
        self.core.renames.recover_renames(&self.core.store.root, Some(dead_after)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pending::bucket::ledger::LedgerRecord;

    #[test]
    fn fuzz_bucket_journals() {
        let rename =
            r#"{"source":[104,47,97,47],"target":[104,47,98,47],"phase":"copy","id":1,"replaces":false,"beat":2}"#;
        let ledger = r#"{"uploads":[{"key":[104,47,97],"upload":"1"},{"key":[104,47,98],"upload":null}],"beat":2}"#;
        assert!(RenameRecord::parse(rename.as_bytes(), b"h/").is_ok());
        assert!(LedgerRecord::parse(ledger.as_bytes(), b"h/").is_ok());
        efc_samples::fuzz(&[rename, ledger], |bytes| {
            _ = LedgerRecord::parse(bytes, b"h/");
            if let Ok(RenameRecord { source, target, .. }) = RenameRecord::parse(bytes, b"h/") {
                let copy = moved_key(&[&source[..], b"f"].concat().into(), &source, &target);
                assert!(copy.starts_with(b"h/") && !copy.starts_with(&source));
            }
        });
    }
}
