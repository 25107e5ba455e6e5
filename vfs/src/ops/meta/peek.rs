//! Learns about another mount's dirty file from that mount, without the file's lease.
//!
//! The lease would make its holder flush the file. A `stat` or an `ls -l` would then wait for a
//! whole checkpoint, and publish it half written. The holder therefore describes the file instead
//! (see [`efc_common::lease::Peek`]). Nothing caches its answer, and `open` still takes the lease.

use super::Metadata;
use crate::errors::gone;
use crate::inodes::Inode;
use crate::inodes::change::PEEKED;
use crate::ops::leases::freshness::RequestGuards;
use crate::pending::is_order_name;
use crate::validity::{Freshness, Stamp};
use crate::{EntryOut, NodeAttr};
use bytes::Bytes;
use efc_common::Result;
use efc_common::identity::Relation;
use efc_common::lease::{FileKey, LeaseSpec, Peeked, Scope};
use efc_common::node::{Attr, FileKind, Node};
use futures::{StreamExt, stream};
use std::future::ready;
use std::sync::Arc;

/// The limit for one listing. The leader drops the questions that flood a holder.
const CONCURRENT_PEEKS: usize = 16;

impl Metadata {
    /// Answers the lookup of an object that is closed here and dirty on another mount.
    pub(crate) async fn peek_entry(&self, dir: &Arc<Inode>, name: &Bytes) -> Result<Option<(EntryOut, RequestGuards)>> {
        if self.to_peek(dir, name).is_none() {
            return Ok(None);
        }
        // The directory's lease may cover the file. A slow holder must not keep it in use.
        let Some(file) = self.guard_names(dir).await.map(|_guards| self.to_peek(dir, name))? else { return Ok(None) };
        let stamp = Freshness::NONE.stamp();
        let Some(attr) = self.peek(&file).await else { return Ok(None) };
        let guards = self.guard_names(dir).await?;
        let Some(locator) = self.writes.tree()?.child(&dir.locator(), name) else { return Ok(None) };
        if self.to_peek(dir, name) != Some(file) {
            return Ok(None);
        }
        let node = Node { locator, version: PEEKED.into(), attr };
        let (inode, entry) = self.entry(&RequestGuards::none(), dir, name, &node, stamp);
        Ok(Some((EntryOut { attr: self.peeked_attr(&inode, &node.attr), ..entry }, guards)))
    }

    /// Returns the attributes of an object that is closed here and dirty on another mount. It then
    /// has no extended attributes.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Stale`] if its rights have changed since the last answer. The
    /// kernel then looks the name up again.
    pub(crate) async fn peek_attr(&self, inode: &Arc<Inode>) -> Result<Option<NodeAttr>> {
        let place = || if inode.kind == FileKind::File { inode.dentry() } else { None };
        let to_peek = || place().and_then(|at| self.to_peek(&at.parent, &at.name));
        let Some(file) = to_peek() else { return Ok(None) };
        let stamp = Freshness::NONE.stamp();
        let Some(attr) = self.peek(&file).await else { return Ok(None) };
        if to_peek() != Some(file) {
            return Ok(None);
        }
        let now = inode.current();
        let node = Node { locator: inode.locator(), version: PEEKED.into(), attr };
        if inode.compare(&node).relation == Relation::Incompatible {
            return if now.version == PEEKED { gone() } else { Ok(None) };
        }
        inode.note_stale_pages();
        self.namespace.refresh(inode, &node, stamp);
        Ok(Some(self.peeked_attr(inode, &node.attr)))
    }

    /// Returns the scope of an object that is closed here, and whose lease this mount lacks.
    fn to_peek(&self, dir: &Inode, name: &Bytes) -> Option<Scope> {
        let leasing = self.leasing.strict.as_ref()?;
        if !self.writes.quirks.identifies_by_key {
            return None;
        }
        let want = LeaseSpec::read_file(leasing.dir(&self.namespace, dir).ok()?, FileKey::new(name.clone()).ok()?);
        let is_closed_file = |known: Arc<Inode>| known.kind == FileKind::File && !self.files.is_open(known.id);
        (leasing.leases.try_guard(&want).is_none() && self.namespace.child(dir, name).is_none_or(is_closed_file))
            .then_some(want.scope)
    }

    /// Asks for the attributes of a dirty object. The answer has no room for ACLs.
    async fn peek(&self, file: &Scope) -> Option<Attr> {
        match self.leasing.strict.as_ref()?.leases.peek(file).await? {
            Peeked::Dirty(Some(attr)) if attr.kind == FileKind::File && !attr.has_xattrs => {
                Some(Attr { nlink: 1, fileid: 0, rdev: 0, partial: false, ..*attr })
            }
            _ => None,
        }
    }

    /// Answers can overtake each other, so each request shows the size and the times of its own.
    fn peeked_attr(&self, inode: &Inode, peeked: &Attr) -> NodeAttr {
        let Attr { size, used, atime, mtime, ctime, .. } = *peeked;
        self.node_attr(inode, &Attr { size, used, atime, mtime, ctime, ..inode.attr() })
    }

    /// Acquires the guards for listing a directory.
    ///
    /// A file that a grant has named as unflushed may have been flushed since, and then removed at
    /// the origin. Its lease takes it off the unflushed names.
    pub(crate) async fn guard_listing(&self, dir: &Inode) -> Result<RequestGuards> {
        let names = self.guard_names(dir).await?;
        let files = self.unconfirmed(dir);
        let stamp = names.freshness.stamp();
        let Some(leasing) = &self.leasing.strict else { return Ok(names) };
        if files.is_empty() {
            return Ok(names);
        }
        drop(names);
        let ask = async |file: LeaseSpec| match leasing.leases.peek(&file.scope).await {
            Some(Peeked::Dirty(_)) => None,
            _ => Some(file),
        };
        let answers = stream::iter(files).map(ask).buffer_unordered(CONCURRENT_PEEKS);
        let flushed: Vec<_> = answers.filter_map(ready).collect().await;
        if flushed.is_empty()
            && let Some(state) = &dir.dir
        {
            *state.confirmed.lock() = Some(Box::new(stamp));
        }
        drop(self.leasing.wait_for_leases(leasing, flushed).await?);
        self.guard_names(dir).await
    }

    /// Returns the leases of the files that others have left unflushed in `dir`, unless their
    /// holders have confirmed them within the TTL, and since the last recall or refresh.
    pub(crate) fn unconfirmed(&self, dir: &Inode) -> Vec<LeaseSpec> {
        let Some((leasing, state)) = self.leasing.strict.as_ref().zip(dir.dir.as_ref()) else { return Vec::new() };
        let is_valid = |stamp: &Stamp| stamp.is_fresh() && self.directories.admits(dir, stamp.asked);
        let Ok(key) = leasing.dir(&self.namespace, dir) else { return Vec::new() };
        if state.confirmed.lock().as_deref().is_some_and(is_valid) {
            return Vec::new();
        }
        let mut files = leasing.leases_to_flush(key, None);
        files.retain(|want| !is_order_name(&want.scope));
        files
    }
}
