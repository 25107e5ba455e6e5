//! Stands in for hard links, which no object store has.
//!
//! Table formats commit a version by writing a temporary file, linking it to its final name and
//! removing the first name. They need only that the new name appears whole, and that exactly one of
//! several writers gets it. A *link* is therefore a copy that fails if its key exists. Few stores
//! check a condition on a copy, so it is a PUT or a multipart upload.
//!
//! The copy would not follow later writes, so those are refused while both names exist. Each
//! object's metadata names the other, its *twin*. The first name gets that note a moment late,
//! which saves the request if it is removed at once.

use super::entries::{conflict_is_exists, exists};
use super::file::{FileInner, ObjectHandle};
use super::offers::Proof;
use super::{Core, absent_is_none, meta};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::valid_name;
use std::sync::Arc;

/// The metadata key for the name of the twin in the same directory, in base64.
const TWIN: &str = "efc-link";
/// Stands for a twin in another directory, or for several. A rename of their directories would
/// leave no trace here, so they are never taken for removed.
const ELSEWHERE: &str = "elsewhere";

/// The other name of a linked file.
enum Twin {
    /// It has none, or none any more.
    None,
    /// It is in the same directory, and has this locator.
    Beside(Bytes),
    Elsewhere,
}

impl FileInner {
    /// Returns the metadata of a link to this file at `target`.
    fn metadata_of_link(&self, shown: &Node, target: &Bytes, twin: String) -> Metadata {
        let mut metadata = meta::with_id_of_link(self.metadata.clone(), target);
        metadata.other.insert(TWIN.into(), twin);
        if self.changes.has_content() {
            metadata.forget_content(!self.extents.needs_base());
        }
        metadata.other.remove(meta::ORIGINALS);
        metadata.keep_tags_of(&self.locator);
        metadata.mtime = Some(shown.attr.mtime);
        metadata
    }
}

impl ObjectHandle {
    /// Records the file's twin as a change to its attributes.
    fn note_twin(&self, inner: &mut FileInner, twin: String) {
        if inner.metadata.other.get(TWIN) == Some(&twin) {
            return;
        }
        inner.metadata.mtime = Some(inner.node(&self.core).attr.mtime);
        inner.metadata.other.insert(TWIN.into(), twin);
        inner.changes.set_attributes();
        self.state.publish(&self.core, inner);
    }

    /// Like [`ObjectHandle::note_twin`], and commits that unless the file has other changes.
    async fn store_twin(&self, twin: String) -> Result<()> {
        let mut inner = self.lock_loaded().await?;
        let has_content = inner.changes.has_content();
        self.note_twin(&mut inner, twin);
        if has_content { Ok(()) } else { self.commit(&mut inner).await }
    }

    async fn twin(&self) -> Result<Twin> {
        self.core.twin_of(&*self.lock_loaded().await?).await
    }

    /// Marks the file and its present `twin` as linked to names that cannot be tracked.
    async fn link_elsewhere(&self, twin: Twin) -> Result<()> {
        if let Twin::Beside(other) = twin {
            self.core.open_handle(&other).store_twin(ELSEWHERE.into()).await?;
        }
        self.store_twin(ELSEWHERE.into()).await
    }

    /// Tells the file's twin that it is about to get the name `to`.
    pub(super) async fn keep_link_through_rename(&self, to: (&Bytes, &[u8])) -> Result<()> {
        let Twin::Beside(other) = self.twin().await? else { return Ok(()) };
        let (dir, name) = super::split(&other);
        if dir != to.0 {
            self.link_elsewhere(Twin::Beside(other)).await
        } else if name != to.1 {
            self.core.open_handle(&other).store_twin(BASE64_STANDARD.encode(to.1)).await
        } else {
            Ok(())
        }
    }
}

impl Core {
    /// Finds out whether a file still has the twin that its metadata names.
    async fn twin_of(&self, inner: &FileInner) -> Result<Twin> {
        let Some(note) = inner.metadata.other.get(TWIN) else { return Ok(Twin::None) };
        let name = BASE64_STANDARD.decode(note).ok().map(Bytes::from).filter(valid_name);
        let Some(name) = name else { return Ok(Twin::Elsewhere) };
        let locator = self.store.objects.child(&inner.dir, &name, false)?;
        let own = inner.node(self).attr;
        let is_alike = |other: &Node| other.attr.size == own.size && other.attr.mtime == own.mtime;
        let points_back = |other: &Metadata| other.other.get(TWIN) == Some(&BASE64_STANDARD.encode(&inner.name));
        let is_twin = match self.file(&locator).filter(|file| file.is_dirty()) {
            // Its lock is not waited for, because the holder may be waiting for this file's.
            Some(file) => match file.inner.try_lock() {
                Ok(other) => points_back(&other.metadata),
                Err(_) => file.node().attr.size == own.size,
            },
            None => absent_is_none(self.entries.head(&locator).await)?
                .is_some_and(|(node, metadata)| points_back(&metadata) || is_alike(&meta::apply(node, &metadata))),
        };
        Ok(if is_twin && locator != inner.locator { Twin::Beside(locator) } else { Twin::None })
    }

    /// Prepares a change to the content of a file that may have been linked.
    ///
    /// # Errors
    /// Returns [`Kind::NotPermitted`] if its other name may still exist, or the store's error.
    pub(super) async fn check_unlinked(&self, inner: &mut FileInner) -> Result<()> {
        if !inner.metadata.other.contains_key(TWIN) {
            return Ok(());
        }
        if !matches!(Box::pin(self.twin_of(inner)).await?, Twin::None) {
            let text = "a bucket cannot change a file that has a hard link; remove the other name, or replace the file";
            tracing::info!(key = %inner.locator.escape_ascii(), "{text}");
            return Err(Error::new(Kind::NotPermitted, text));
        }
        inner.metadata.other.remove(TWIN);
        self.record(inner);
        Ok(())
    }

    /// Stores what the file at `source` holds now as the new file `name` in `dir`. If `is_in_doubt`
    /// is set, a previous mount process may have done that.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if the name is taken, or the store's error.
    pub(super) async fn link_file(
        self: &Arc<Self>,
        source: &Bytes,
        dir: &Bytes,
        name: &[u8],
        is_in_doubt: bool,
    ) -> Result<Node> {
        let target = self.store.objects.child(dir, name, false)?;
        if target == *source {
            return Err(exists());
        }
        self.entries.check_name_free(dir, name)?;
        if !is_in_doubt {
            self.detach_removed(&target).await?;
        }
        self.entries.finish_removals().await?;
        let mut open = self.open_handle(source);
        if !open.load_own_commit().await {
            (open, _) = open.into_current().await?;
        }
        let earlier = open.twin().await?;
        let is_repeated = matches!(&earlier, Twin::Beside(other) if *other == target);
        let is_pair = (matches!(earlier, Twin::None) || is_repeated) && super::split(source).0 == dir;
        if !is_pair {
            open.link_elsewhere(earlier).await?;
        }
        let mut inner = open.lock_whole(|inner| inner.needs_commit_for(0..inner.extents.size())).await?;
        if inner.is_removed() {
            return Err(Error::new(Kind::NotFound, "the file has been removed"));
        }
        let twin = if is_pair { BASE64_STANDARD.encode(&inner.name) } else { ELSEWHERE.into() };
        let metadata = inner.metadata_of_link(&inner.node(self), &target, twin);
        let node = self.store_link(&inner, (dir, name), &metadata, is_in_doubt).await?;
        if is_pair {
            let was_dirty = inner.is_dirty();
            open.note_twin(&mut inner, BASE64_STANDARD.encode(name));
            if !was_dirty && !self.commit_later(&open.state) && !self.commit_times_later(&open.state) {
                open.commit(&mut inner).await?;
            }
        }
        Ok(node)
    }

    /// Stores the content of `inner` as the new file `name` in `dir`.
    async fn store_link(
        &self,
        inner: &FileInner,
        (dir, name): (&Bytes, &[u8]),
        metadata: &Metadata,
        is_in_doubt: bool,
    ) -> Result<Node> {
        let target = self.store.objects.child(dir, name, false)?;
        if inner.dir != dir {
            self.entries.mark_dir(dir).await?;
        }
        let (proof, marked) = Proof::for_object(metadata);
        let node = match self.store_new(inner.layers(), &target, &marked).await.map_err(conflict_is_exists) {
            Err(e) if is_in_doubt && e.is(Kind::AlreadyExists) => {
                let (node, found) = absent_is_none(self.entries.head(&target).await)?.ok_or_else(exists)?;
                if node.attr.size != inner.extents.size() || !meta::compare(metadata, &found).ids_match {
                    return Err(e);
                }
                return self.entries.record_created(dir, name, node, &found);
            }
            stored => stored?,
        };
        let is_in_memory = self.written.is_in_memory(&node.locator);
        match &inner.base {
            Some(base) if !is_in_memory && !inner.changes.has_content() => self.offers.copied(base, &node, proof),
            _ => self.offers.stored(&node, proof, None, false),
        }
        self.entries.record_created(dir, name, node, metadata)
    }
}
