//! Keeps a reader on a read-write mount from mixing two versions of a file that was rewritten in
//! place before it was opened.
//!
//! Only a writer without leases can do that unnoticed. OPEN does not ask a NAS about a cached file,
//! so the program is told the old size and may get old pages. If a READ then finds that version
//! gone, nobody knows whether the change came before the `open`. The inode follows it only where
//! the order does not matter, and otherwise counts as replaced.

use super::Metadata;
use crate::content_kind::ContentKind;
use crate::errors::{gone, unless_gone};
use crate::inodes::change::Update;
use crate::inodes::ends::FINGERPRINT_BYTES;
use crate::inodes::{Inode, InodeSnapshot};
use crate::validity::{Freshness, Stamp};
use efc_backend::tree::OpenFile;
use efc_common::Result;
use efc_common::node::Node;
use std::sync::Arc;

impl Metadata {
    /// Applies the attributes that opening a file has `found`, before any program gets its size.
    pub(crate) async fn notice_rewrite(&self, inode: &Arc<Inode>, found: &Node, stamp: Stamp) {
        if self.writes.quirks.identifies_by_key || !inode.compare(found).was_written {
            return;
        }
        if self.namespace.refresh(inode, found, stamp) == Update::NewVersion {
            inode.note_stale_pages();
            self.kernel.invalidate_size(inode).await;
        }
    }

    /// Moves an inode on after a READ has found its version gone.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Stale`] if its readers must open it again, or the origin's
    /// error.
    pub(crate) async fn follow_change(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<()> {
        let old = inode.current();
        let is_on_trust = !inode.was_read() || self.files.was_reopened_since(inode.id, old.stamp.asked);
        if !self.writes.quirks.identifies_by_key
            && old.stamp.is_fresh()
            && is_on_trust
            && let Some(file) = self.files.any(inode.id)
            && self.would_mislead(inode, &old, &*file).await?
            && inode.is_still(&old)
            && !self.files.is_bound(inode.id)
        {
            self.give_up_name(inode);
            return gone();
        }
        self.refresh(inode, freshness).await
    }

    /// Returns whether a program that knows the version `old` would get a wrong result from `file`.
    async fn would_mislead(&self, inode: &Inode, old: &InodeSnapshot, file: &dyn OpenFile) -> Result<bool> {
        let reader = self.source.users().reader(&old.attr, Some(inode));
        let Some(new) = unless_gone(reader.clone().run(file.attr()).await)? else { return Ok(false) };
        if new.attr.size > old.attr.size {
            // The reader of a log gets the lines up to the size that it was told.
            let head = reader.run(file.read(0..FINGERPRINT_BYTES as u64)).await?;
            return Ok(!ContentKind::is_log(&head));
        }
        Ok(new.attr.size < old.attr.size || inode.was_read() && inode.identity.compare(old, &new).was_written)
    }
}
