//! Clears the set-id bits of a file that an unprivileged caller changes.
//!
//! The kernel does not clear them in a direct write, nor if it has an old mode or one that an
//! option overrides. A gateway has no kernel. The origin keeps the bits too, because a bucket
//! knows no such rule and a file system sees a privileged process.

use super::io::FileIo;
use crate::SetIdRights;
use crate::inodes::Inode;
use crate::ops::leases::freshness::RequestGuards;
use efc_backend::tree::Change;
use efc_common::node::{FileKind, SET_ID};
use efc_common::user::Actor;
use efc_common::{Kind, Result};
use std::sync::Arc;

/// Who changes a file, and what of it.
#[derive(Clone, Copy)]
pub(crate) enum Editor {
    /// This thread changes the bytes or the size.
    OfContent(u32),
    /// This thread changes the owner or the group, which clears the bits even for root.
    OfOwner(u32),
}

impl FileIo {
    /// Runs `work`, in which `thread` changes the content of `inode`.
    pub(crate) async fn edit_content<T>(
        &self,
        inode: &Arc<Inode>,
        thread: u32,
        guards: &RequestGuards,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.clear_set_id(inode, Editor::OfContent(thread), guards).await?;
        let done = guards.while_valid(work).await?;
        // The origin's reply may show bits that were set outside this mount.
        self.clear_set_id(inode, Editor::OfContent(thread), guards).await.map(|()| done)
    }

    /// Clears the bits that Linux would clear for `editor`.
    pub(crate) async fn clear_set_id(&self, inode: &Arc<Inode>, editor: Editor, guards: &RequestGuards) -> Result<()> {
        let now = inode.current();
        let mode = now.attr.mode.unwrap_or(0);
        // A server that limits root sees no privileged caller, and clears the bits itself.
        if mode & SET_ID == 0 || inode.kind != FileKind::File || self.source.users().limits_root() {
            return Ok(());
        }
        let (Editor::OfContent(thread) | Editor::OfOwner(thread)) = editor;
        let lost = match (self.kernel.downstream.set_id_rights(thread, self.meta.ownership.gid(&now.attr)), editor) {
            (SetIdRights::Privileged, Editor::OfContent(_)) => 0,
            (SetIdRights::Privileged | SetIdRights::Member, _) if mode & libc::S_IXGRP == 0 => libc::S_ISUID,
            _ => SET_ID,
        };
        if mode & lost == 0 {
            return Ok(());
        }
        // Only the owner or root may change a mode.
        let clear = Actor::default().run(self.set_mode(inode, mode & !lost, guards));
        match Box::pin(clear).await {
            // This process has no privileges, so the origin clears the bits itself.
            Err(e) if e.is(Kind::NotPermitted) => Ok(()),
            cleared => cleared,
        }
    }

    async fn set_mode(&self, inode: &Arc<Inode>, mode: u32, guards: &RequestGuards) -> Result<()> {
        let change = Change { mode: Some(mode), ..Change::default() };
        let pending = inode.begin_change();
        let node = match self.files.direct(inode) {
            Some(file) => guards.while_valid(file.set_attr(&change)).await?,
            None => guards.while_valid(self.writes.tree()?.set_attr(&inode.locator(), &change)).await?,
        };
        pending.finish(node, guards.freshness.ttl);
        // The kernel expects a write to change only the size and the times.
        self.kernel.invalidate_size(inode).await;
        Ok(())
    }
}
