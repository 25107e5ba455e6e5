//! Reads and changes the entries that need no staging: directories, links and stored objects.
//!
//! A directory is a key prefix with an optional empty *marker* object, which holds its attributes.

use super::file::FileInner;
use super::meta::{self, MetadataCache};
use super::names::ChangedNames;
use super::removals::Removals;
use super::rename_journal::marked_directory;
use super::space::StagingSpace;
use super::store::{Store, check_deleted};
use super::xattrs::XattrChange;
use super::{absent_is_none, directory, split};
use crate::attribute_cache::AttributeCache;
use crate::pending::kept_by;
use bytes::Bytes;
use efc_backend::objects::{ATTRIBUTES_FLAG, Condition, Metadata, is_forbidden, marker_of};
use efc_backend::pages;
use efc_backend::tree::{Change, NewKind, NewNode};
use efc_common::node::Node;
use efc_common::own_names::{JOURNAL_DIR, is_disposable, is_own_name};
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// What this mount knows about the store's entries beyond their listings.
pub(super) struct Entries {
    pub(super) store: Arc<Store>,
    pub(super) names: ChangedNames,
    pub(super) removals: Removals,
    pub(super) metadata_cache: MetadataCache,
}

impl Entries {
    /// Creates an empty record, in which names stay for `ttl`.
    pub(super) fn new(
        store: Arc<Store>,
        cache: Arc<AttributeCache>,
        ttl: Duration,
        space: Arc<StagingSpace>,
    ) -> Entries {
        let removals = Removals::new(space);
        let metadata_cache = MetadataCache(cache);
        Entries { store, names: ChangedNames::new(ttl), removals, metadata_cache }
    }

    /// Like [`ChangedNames::find`], but a pending removal overrides every listing.
    pub(super) fn find(&self, dir: &Bytes, name: &[u8], requested_at: Instant) -> Option<Option<Node>> {
        // A finished removal moves from the queue to `names`. Check the queue first, or one that
        // finishes between the two checks would be missed.
        let is_removed = self.removals.has_name(dir, name);
        self.names.find(dir, name, requested_at).or(is_removed.then_some(None))
    }

    /// Invalidates what is known about the trees that a rename has changed.
    pub(super) fn invalidate_trees(&self, dirs: [&Bytes; 2]) {
        for dir in dirs {
            self.metadata_cache.invalidate_below(dir);
            self.names.invalidate_subtree(dir);
        }
    }

    /// Fetches an object's current node and metadata, and caches the metadata.
    pub(super) async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        let asked = Instant::now();
        if self.removals.find(locator).is_some() {
            return Err(Error::new(Kind::NotFound, "the file has been removed"));
        }
        let clock_secs = self.store.objects.clock_secs();
        let (node, mut metadata) = self.store.objects.head(locator).await?;
        meta::ensure_id(&node, &mut metadata);
        if let Some(known) = self.metadata_cache.get(&node.locator, &node.version) {
            // A change to only the access time is never uploaded, so preserve the cached value.
            let with_ours = Metadata { atime: known.metadata.atime, ..metadata.clone() };
            metadata = if with_ours == known.metadata { with_ours } else { metadata };
        }
        self.metadata_cache.insert_fetched(&node, &metadata, true, asked, clock_secs);
        Ok((node, metadata))
    }

    /// Returns the cached metadata of an object's `version`. Recalls, refreshes and the `ttl` end
    /// it.
    pub(super) fn cached(&self, locator: &Bytes, version: &Bytes) -> Option<Metadata> {
        if self.removals.find(locator).is_some() {
            return None;
        }
        self.metadata_cache.get(locator, version).map(|known| known.metadata.clone())
    }

    /// Returns the metadata of a directory's marker, or `None` if it has no marker.
    pub(super) async fn marker(&self, dir: &Bytes) -> Result<Option<Metadata>> {
        if let Some(known) = self.metadata_cache.dir(dir) {
            return Ok(known.exists.then(|| known.metadata.clone()));
        }
        let asked = Instant::now();
        let found = absent_is_none(self.store.objects.head(&marker_of(dir)).await)?;
        let (metadata, there) = found.map_or((Metadata::default(), false), |(_, m)| (m, true));
        self.metadata_cache.insert_fetched(&directory(dir), &metadata, there, asked, 0);
        Ok(there.then_some(metadata))
    }

    /// Like `marker`, for callers that do not write the marker. One that we may not read counts as
    /// having no attributes.
    pub(super) async fn visible_marker(&self, dir: &Bytes) -> Result<Option<Metadata>> {
        match self.marker(dir).await {
            Err(e) if is_forbidden(&e) => Ok(None),
            marker => marker,
        }
    }

    /// Returns whether this mount has changed a directory's entries since it looked for its marker.
    /// That shows as well as a request would that the directory exists.
    pub(super) fn is_in_use(&self, dir: &Bytes) -> bool {
        self.metadata_cache.dir(dir).is_some_and(|known| self.names.has_changed(dir, known.stamp.asked))
    }

    /// Ensures that a directory below the root has a marker, so that it does not vanish when its
    /// last entry is deleted.
    pub(super) async fn keep_dir(&self, dir: &Bytes) -> Result<()> {
        if dir.len() <= self.store.root.len() { Ok(()) } else { self.ensure_marker(dir).await }
    }

    /// Creates a marker without attributes for `dir`, unless one exists.
    pub(super) async fn ensure_marker(&self, dir: &Bytes) -> Result<()> {
        if self.metadata_cache.dir(dir).is_some_and(|k| k.exists) {
            return Ok(());
        }
        let metadata = Metadata::default();
        let absent = Condition::Absent;
        match self.store.objects.put(&marker_of(dir), Vec::new(), &metadata, &absent).await {
            Ok(_) => self.metadata_cache.insert(&directory(dir), &metadata, true),
            Err(e) if e.is(Kind::Conflict) => {
                self.metadata_cache.invalidate(dir);
                self.visible_marker(dir).await?;
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Returns whether this mount recently wrote the file, which implies permission to change it.
    pub(super) fn has_written(&self, inner: &FileInner) -> bool {
        matches!(self.names.find(&inner.dir, &inner.name, long_ago()), Some(Some(_)))
    }

    /// Fails if a dirty file (one with uncommitted local changes) has this name.
    ///
    /// Files that this mount has already committed are ignored, because another mount may have
    /// removed them since. If such a file still exists, the kernel's preceding lookup finds it, or
    /// the conditional write of the new entry fails.
    pub(super) fn check_name_free(&self, dir: &Bytes, name: &[u8]) -> Result<()> {
        match self.names.find(dir, name, Instant::now()) {
            Some(Some(_)) => Err(exists()),
            _ => Ok(()),
        }
    }

    pub(super) async fn create_directory(&self, dir: &Bytes, name: &[u8], metadata: Metadata) -> Result<Node> {
        let locator = self.store.objects.child(dir, name, true)?;
        self.check_name_free(dir, name)?;
        self.finish_removals().await?;
        self.store
            .objects
            .put(&locator, Vec::new(), &metadata, &Condition::Absent)
            .await
            .map_err(conflict_is_exists)?;
        let node = directory(&locator);
        // Invalidate the listings of any earlier directory with the same name.
        self.names.invalidate_subtree(&locator);
        self.record_created(dir, name, node, &metadata)
    }

    pub(super) async fn create_link(&self, dir: &Bytes, name: &[u8], target: &Bytes, new: &NewNode) -> Result<Node> {
        let locator = self.store.objects.child(dir, name, false)?;
        self.check_name_free(dir, name)?;
        self.finish_removals().await?;
        let metadata = metadata(new, libc::S_IFLNK, Metadata::default());
        let body = vec![target.clone()];
        let node =
            self.store.objects.put(&locator, body, &metadata, &Condition::Absent).await.map_err(conflict_is_exists)?;
        self.record_created(dir, name, node, &metadata)
    }

    /// Records that the store has the new entry `node`, and returns it with its attributes.
    pub(super) fn record_created(&self, dir: &Bytes, name: &[u8], node: Node, metadata: &Metadata) -> Result<Node> {
        self.metadata_cache.insert(&node, metadata, true);
        let node = meta::apply(node, metadata);
        self.names.set_present(dir, &Bytes::copy_from_slice(name), node.clone());
        Ok(node)
    }

    pub(super) async fn delete_one(&self, dir: &Bytes, locator: &Bytes) -> Result<()> {
        self.finish_removals().await?;
        // Give the parent a marker so that it outlives its last entry. Skip this if the object is
        // already gone, because another client may have removed the parent too.
        let is_kept = dir.len() <= self.store.root.len() || self.metadata_cache.dir(dir).is_some_and(|k| k.exists);
        if !is_kept {
            match self.store.objects.head(locator).await {
                Err(e) if e.is(Kind::NotFound) => {}
                Err(e) if !is_forbidden(&e) => return Err(e),
                _ => self.keep_dir(dir).await?,
            }
        }
        check_deleted(self.store.objects.delete(std::slice::from_ref(locator)).await?)?;
        // A later object with the same content has the same version, but not the same metadata.
        self.metadata_cache.invalidate(locator);
        Ok(())
    }

    /// Lets the store move an entry of `dir`. Returns false if the caller must copy and delete it.
    pub(super) async fn rename_natively(
        &self,
        dir: &Bytes,
        from: (&Bytes, &Bytes),
        target: &Bytes,
        condition: &Condition,
    ) -> Result<bool> {
        self.finish_removals().await?;
        self.keep_dir(dir).await?;
        match self.store.objects.rename(from, target, condition).await {
            Err(e) if e.is(Kind::Unsupported) => return Ok(false),
            renamed => renamed?,
        }
        self.metadata_cache.invalidate(from.0);
        Ok(true)
    }

    /// Like `delete_one`, for an application's removal. Its success lets the next one be deferred.
    pub(super) async fn remove_one(&self, dir: &Bytes, locator: &Bytes) -> Result<()> {
        self.delete_one(dir, locator).await.inspect(|()| self.removals.continue_series())
    }

    /// Returns whether `dir` has neither local dirty files nor entries at the store.
    pub(super) async fn is_empty(&self, dir: &Bytes) -> Result<bool> {
        Ok(self.count_own_names(dir).await? == Some(0))
    }

    /// Returns the number of EFC's own entries in `dir`, or `None` if it has any other.
    async fn count_own_names(&self, dir: &Bytes) -> Result<Option<usize>> {
        if !self.names.dirty_files_in(dir).is_empty() {
            return Ok(None);
        }
        let mut pages = pages(&self.store.backend, dir);
        let mut count = 0;
        loop {
            let asked = Instant::now();
            let Some(mut page) = absent_is_none(pages.try_next().await)?.flatten() else { return Ok(Some(count)) };
            page.entries.retain(|e| self.find(dir, &e.name, asked) != Some(None));
            if page.entries.iter().any(|e| !is_own_name(&e.name)) || !page.hidden.is_empty() {
                return Ok(None);
            }
            count += page.entries.len();
        }
    }

    /// Deletes what EFC has left in a directory that is about to be removed. Fails with
    /// [`Kind::NotEmpty`], and deletes nothing, if it holds anything else.
    pub(super) async fn clear_for_removal(&self, dir: &Bytes) -> Result<()> {
        match self.count_own_names(dir).await? {
            None => return Err(Error::new(Kind::NotEmpty, "the directory is not empty")),
            Some(0) => return Ok(()),
            Some(_) => self.finish_removals().await?,
        }
        let mut nodes = self.store.nodes_below(dir).await?;
        nodes.retain(|node| marked_directory(node).as_ref() != Some(dir));
        if let Some(kept) = nodes.iter().find(|node| !is_leftover(dir, node)) {
            return Err(kept_by(&kept.locator));
        }
        self.keep_dir(dir).await?;
        let keys: Vec<Bytes> = nodes.into_iter().map(|node| node.locator).collect();
        check_deleted(self.store.objects.delete(&keys).await?)
    }

    pub(super) async fn remove_directory(&self, dir: &Bytes, name: &[u8]) -> Result<()> {
        let locator = self.store.objects.child(dir, name, true)?;
        self.clear_for_removal(&locator).await?;
        self.remove_one(dir, &locator).await?;
        self.names.invalidate_subtree(&locator);
        self.names.set_removed(dir, &Bytes::copy_from_slice(name));
        Ok(())
    }

    /// Flags a directory's marker, so that readers fetch the POSIX attributes of its objects (see
    /// [`Metadata::signals_attributes`]). Call this before storing attributes that differ from the
    /// defaults.
    pub(super) async fn mark_dir(&self, dir: &Bytes) -> Result<()> {
        // A marker that has appeared since we looked for it may lack the flag, so look once more.
        for _ in 0..2 {
            match self.write_flag(dir).await {
                Err(e) if e.is(Kind::Conflict) => self.metadata_cache.invalidate(dir),
                flagged => return flagged,
            }
        }
        Ok(())
    }

    /// Does the work of `mark_dir`. Fails with [`Kind::Conflict`] if it finds an unexpected marker.
    async fn write_flag(&self, dir: &Bytes) -> Result<()> {
        let locator = marker_of(dir);
        let mut there = self.marker(dir).await?;
        if there.as_ref().is_some_and(Metadata::signals_attributes) {
            return Ok(());
        }
        if !self.removals.is_empty() {
            // A removal may give the directory a marker.
            self.finish_removals().await?;
            there = self.marker(dir).await?;
        }
        let condition = if there.is_some() { Condition::Any } else { Condition::Absent };
        let mut metadata = there.unwrap_or_default();
        metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
        match self.store.objects.put(&locator, Vec::new(), &metadata, &condition).await {
            Ok(_) => self.metadata_cache.insert(&directory(dir), &metadata, true),
            // The credentials may allow writing files but not this marker, so carry on without it.
            Err(e) if e.is(Kind::PermissionDenied) => {
                let key = locator.escape_ascii();
                warn!(%key, error = %e, "cannot write the directory marker, so read-only mounts will not show \
                    modes, owners or links in its directory");
                self.metadata_cache.insert(&directory(dir), &metadata, true);
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Changes a directory's attributes by rewriting its marker.
    pub(super) async fn set_directory(
        &self,
        locator: &Bytes,
        change: &Change,
        xattr: Option<&XattrChange<'_>>,
    ) -> Result<Node> {
        self.finish_removals().await?;
        let is_time_of_top = locator.is_empty() && xattr.is_none() && meta::sets_only_times(change);
        match self.rewrite_marker(locator, change, xattr).await {
            // The marker of the bucket's root is in EFC's own directory, which the credentials may
            // not cover. Tools that copy a tree set the root's times last, and must not fail for
            // that.
            Err(e) if is_time_of_top && e.is(Kind::PermissionDenied) => {
                let mut metadata = self.visible_marker(locator).await?.unwrap_or_default();
                meta::change(&mut metadata, libc::S_IFDIR, change);
                Ok(meta::apply(directory(locator), &metadata))
            }
            rewritten => rewritten,
        }
    }

    async fn rewrite_marker(&self, locator: &Bytes, change: &Change, xattr: Option<&XattrChange<'_>>) -> Result<Node> {
        let kept = self.marker(locator).await?;
        let mut there = kept.is_some();
        let mut metadata = kept.unwrap_or_default();
        xattr.map_or(Ok(()), |xattr| xattr.apply(&mut metadata, libc::S_IFDIR))?;
        if meta::change(&mut metadata, libc::S_IFDIR, change) || xattr.is_some() {
            let (parent, name) = split(locator);
            let is_below_root = locator.len() > self.store.root.len();
            if is_below_root && (meta::sets_custom_attributes(change) || xattr.is_some()) {
                self.mark_dir(&parent).await?;
            }
            self.store.objects.put(&marker_of(locator), Vec::new(), &metadata, &Condition::Any).await?;
            // The top of a bucket is no entry of any directory.
            if !locator.is_empty() {
                self.names.set_present(&parent, &name, meta::apply(directory(locator), &metadata));
            }
            there = true;
        }
        // An access time alone is only cached locally.
        self.metadata_cache.insert(&directory(locator), &metadata, there);
        Ok(meta::apply(directory(locator), &metadata))
    }
}

/// Returns whether an object below `dir` is EFC's own, and may go with that directory. A journal
/// can only describe keys below `dir`, and a live mount writes its ledger again.
fn is_leftover(dir: &Bytes, node: &Node) -> bool {
    let mut names = node.locator.strip_prefix(&dir[..]).unwrap_or_default().splitn(2, |byte| *byte == b'/');
    let top = names.next().unwrap_or_default();
    let Some(rest) = names.next() else { return is_disposable(top) };
    let is_journal = ["rename-", "uploads-", "probe-", "worker-"].iter().any(|kind| rest.starts_with(kind.as_bytes()));
    is_own_name(top) && marked_directory(node).is_some() || top == JOURNAL_DIR.as_bytes() && is_journal
}

/// Applies set-group-id inheritance from the parent's metadata `dir`. If the parent has that bit,
/// new entries get its group, and new directories also get the bit.
pub(super) fn inherit_group(new: &NewNode, dir: Option<Metadata>) -> NewNode {
    let mut new = new.clone();
    if let Some(Metadata { mode: Some(mode), gid: Some(gid), .. }) = dir
        && mode & libc::S_ISGID != 0
    {
        new.gid = gid;
        if new.kind == NewKind::Directory {
            new.mode |= libc::S_ISGID;
        }
    }
    new
}

/// Returns whether `new` has the mode and owner that readers assume for an object without metadata.
pub(super) fn has_default_attributes(new: &NewNode) -> bool {
    let mode = match new.kind {
        NewKind::File => 0o644,
        NewKind::Directory => 0o755,
        _ => return false,
    };
    let ours = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    new.mode & 0o7777 == mode && (new.uid, new.gid) == ours
}

pub(super) fn metadata(new: &NewNode, kind: u32, inherited: Metadata) -> Metadata {
    Metadata {
        mode: Some(kind | new.mode & 0o7777),
        uid: Some(new.uid),
        gid: Some(new.gid),
        mtime: Some(meta::now()),
        ..inherited
    }
}

pub(super) fn exists() -> Error {
    Error::new(Kind::AlreadyExists, "an entry with this name already exists")
}

pub(super) fn conflict_is_exists(e: Error) -> Error {
    if e.is(Kind::Conflict) { exists().caused_by(e) } else { e }
}

/// Returns an instant one day ago. With this cutoff, the overlay (`names.find`) returns the changes
/// that this mount has committed, as well as its dirty files.
fn long_ago() -> Instant {
    let now = Instant::now();
    now.checked_sub(Duration::from_secs(86400)).unwrap_or(now)
}
