//! Stands in for hard links, which no object store has.
//!
//! Table formats commit a version by writing a temporary file, linking it to its final name and
//! removing the first name. They need only that the new name appears whole, and that exactly one of
//! several writers gets it. A *link* is therefore a copy that fails if its key exists. The two
//! names are separate files from then on.
//!
//! Few stores check a condition on a copy, so the link is a PUT or a multipart upload.

use super::entries::{conflict_is_exists, exists};
use super::file::FileInner;
use super::offers::Proof;
use super::{Core, absent_is_none, meta};
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

impl FileInner {
    /// Returns the metadata of a link to this file at `target`.
    fn metadata_of_link(&self, shown: &Node, target: &Bytes) -> Metadata {
        let mut metadata = meta::with_id_of_link(self.metadata.clone(), target);
        if self.changes.has_content() {
            metadata.forget_content(!self.extents.needs_base());
        }
        metadata.other.remove(meta::ORIGINALS);
        metadata.keep_tags_of(&self.locator);
        metadata.mtime = Some(shown.attr.mtime);
        metadata
    }
}

impl Core {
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
        let inner = open.lock_whole(|inner| inner.needs_commit_for(0..inner.extents.size())).await?;
        if inner.is_removed() {
            return Err(Error::new(Kind::NotFound, "the file has been removed"));
        }
        if inner.dir != dir {
            self.entries.mark_dir(dir).await?;
        }
        let shown = inner.node(self);
        let metadata = inner.metadata_of_link(&shown, &target);
        let (proof, marked) = Proof::for_object(&metadata);
        let node = match self.store_new(inner.layers(), &target, &marked).await.map_err(conflict_is_exists) {
            Err(e) if is_in_doubt && e.is(Kind::AlreadyExists) => {
                let (node, found) = absent_is_none(self.entries.head(&target).await)?.ok_or_else(exists)?;
                if node.attr.size != shown.attr.size || !meta::compare(&metadata, &found).ids_match {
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
        self.entries.record_created(dir, name, node, &metadata)
    }
}
