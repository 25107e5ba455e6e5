//! Changes modes, owners, times and sizes.

use super::change::Edits;
use crate::AttrOut;
use crate::errors::gone;
use crate::inodes::Inode;
use crate::ops::data::set_id::Editor;
use crate::ops::leases::freshness::RequestGuards;
use crate::ops::takeover::failover::TrackedRequest;
use crate::pending::Proposal;
use efc_backend::tree::{Change, OpenFile, SetTime};
use efc_common::identity::Identity;
use efc_common::node::SET_ID;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

impl Edits {
    /// Handles SETATTR.
    pub(crate) async fn set_attr(
        &self,
        inode: &Arc<Inode>,
        thread: u32,
        change: Change,
        fh: Option<u64>,
        request: TrackedRequest,
    ) -> Result<(AttrOut, RequestGuards)> {
        let asked = change;
        let change = self.without_setid_removal(inode, change);
        if change == Change::default() {
            return self.meta.getattr(inode).await;
        }
        self.ensure_root(inode).await?;
        let active = inode.active();
        if change.size.is_some() {
            active.pages.lock().set_resize_waiting(true);
            self.kernel.page_activity.notify_waiters();
        }
        let guards = self.meta.guard_change(inode).await;
        if change.size.is_some() {
            active.pages.lock().set_resize_waiting(false);
        }
        let guards = guards?;
        fh.map_or(Ok(()), |fh| self.locks.check_locks(fh))?;
        // Another file may have the path by now, and the kernel has not checked that one.
        if self.meta.has_lost_locator(inode) && !self.files.is_open(inode.id) {
            return gone();
        }
        if fh.is_none() {
            self.check_object(inode, change.size.is_some(), &guards).await?;
        }
        if self.needs_owner(inode, &asked) {
            self.check_owner(inode, thread, &guards).await?;
        }
        let editor = match change {
            Change { size: Some(_), .. } => Some(Editor::OfContent(thread)),
            Change { mode: None, uid, gid, .. } => uid.or(gid).map(|_| Editor::OfOwner(thread)),
            _ => None,
        };
        if let Some(editor) = editor {
            self.io.clear_set_id(inode, editor, &guards).await?;
        }
        let _content_lock = if change.size.is_some() { self.io.lock_content(inode).await } else { None };
        let reservation = match change.size {
            Some(size) => Some(self.quota.reserve_growth(inode, inode.size(), size).await?),
            None => None,
        };
        let tree = request.begin(&self.handover, None)?;
        // The kernel may know a larger size than the inode, so any new size can be a shorter one.
        let _truncation = change.size.map(|size| self.kernel.begin_truncation(inode, thread, size));
        let guard = inode.begin_change();
        let may_defer = !guards.is_uncached() && !request.is_in_doubt();
        let proposal = Proposal::SetAttr { inode, change: &change, has_writer: self.files.has_writer(inode.id) };
        let deferred = if may_defer { guards.while_valid(self.deferrals.offer(proposal, true)).await? } else { None };
        let node = match (deferred, self.file_to_change(inode, &change)) {
            (Some(node), _) => node,
            (None, Some(file)) => guards.while_valid(file.set_attr(&change)).await?,
            (None, None) => guards.while_valid(tree.set_attr(&inode.locator(), &change)).await?,
        };
        if let Some(reservation) = reservation {
            reservation.commit(&node);
        }
        let is_other = !inode.compare(&node).is_same_file();
        if is_other && self.files.is_open(inode.id) {
            // The kernel's pages belong to the old file, so the inode must not take this version.
            return gone();
        }
        if is_other {
            inode.note_stale_pages();
        }
        guard.finish(node, guards.freshness.ttl);
        if change.size.is_some() {
            active.pages.lock().truncated();
        }
        if let Some(editor @ Editor::OfContent(_)) = editor {
            // The kernel's own change of the mode may have brought a bit back.
            self.io.clear_set_id(inode, editor, &guards).await?;
        }
        if let Some(state) = self.meta.bucket_dir(inode)
            && change.mtime.is_some()
        {
            state.times.lock().reset();
        }
        Ok((self.meta.attr_out(inode, &guards), guards))
    }

    /// Returns the open file through which a change must go, or `None` if the locator will do.
    fn file_to_change(&self, inode: &Inode, change: &Change) -> Option<Arc<dyn OpenFile>> {
        // A path may lead to another file by now, or to none. The kernel does not say whether the
        // call was `fchmod`, which must work either way.
        if inode.identity == Identity::PathAndId && change.size.is_none() {
            return self.files.any(inode.id);
        }
        let file = self.files.direct(inode)?;
        (needs_open_file(change) || inode.is_nameless()).then_some(file)
    }

    /// Verifies the rights by which the kernel has allowed a change to an object's attributes.
    /// No server would, and the key may have another file by now, or none.
    /// `is_by_path` means that the change surely came without a descriptor.
    ///
    /// # Errors
    /// See [`crate::ops::meta::Metadata::check_permissions`].
    pub(crate) async fn check_object(
        &self,
        inode: &Arc<Inode>,
        is_by_path: bool,
        guards: &RequestGuards,
    ) -> Result<()> {
        if !self.writes.quirks.identifies_by_key {
            Ok(())
        } else if self.leasing.strict.is_some() {
            // Another mount may have removed a directory, and the change would store it again.
            self.refresh_directory(inode, guards).await
        } else if is_by_path || inode.dir.is_none() && !self.files.is_open(inode.id) {
            self.meta.check_permissions(inode, guards).await
        } else {
            // The kernel would not repeat a call on a descriptor.
            self.meta.revalidate(inode, guards.freshness).await.map(drop)
        }
    }

    /// Returns whether only the owner may make a change. A writer may also clear set-id bits.
    fn needs_owner(&self, inode: &Inode, change: &Change) -> bool {
        let shown = self.meta.ownership.permissions(&inode.attr());
        change.mode.is_some_and(|new| !clears_set_id(shown, new))
            || change.uid.or(change.gid).is_some()
            || [change.atime, change.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))))
    }

    /// Verifies that `thread` may act as the owner. The kernel decides that by whatever attributes
    /// it has, even expired ones, so it can miss another mount's `chown`.
    ///
    /// # Errors
    /// Returns [`Kind::NotPermitted`], [`Kind::Stale`] for an unseen thread, or the origin's error.
    pub(crate) async fn check_owner(&self, inode: &Arc<Inode>, thread: u32, guards: &RequestGuards) -> Result<()> {
        // A server checks the calls that are made as a user.
        if !self.source.users().checks_permissions || Actor::current().user().is_some() {
            return Ok(());
        }
        self.refresh_directory(inode, guards).await?;
        let owner = self.meta.ownership.uid(&inode.attr());
        if thread == 0 && inode.is_owner_untold() {
            // The kernel has admitted the former owner or root, and nothing says which. Without
            // leases it may have used a cached name, and then repeats the call after ESTALE.
            let kind = if self.leasing.strict.is_some() { Kind::NotPermitted } else { Kind::Stale };
            return Err(Error::new(kind, "the file has got another owner since the last `stat`"));
        }
        if inode.has_new_owner() && self.kernel.downstream.lacks_owner_rights(thread, owner) {
            return Err(Error::new(Kind::NotPermitted, "the file has another owner by now"));
        }
        Ok(())
    }

    /// Fetches the attributes of a directory whose lease has been recalled since the last lookup.
    /// The `guards` of a change do that only for files.
    async fn refresh_directory(&self, inode: &Arc<Inode>, guards: &RequestGuards) -> Result<()> {
        if self.leasing.strict.is_some() && inode.dir.is_some() && !inode.is_name_verified() && !inode.is_fresh() {
            self.meta.refresh(inode, guards.freshness).await?;
        }
        Ok(())
    }

    /// Adjusts a change whose mode only clears set-id bits, as the kernel's does before a write.
    fn without_setid_removal(&self, inode: &Inode, change: Change) -> Change {
        let attr = &inode.current().attr;
        let shown = self.meta.ownership.permissions(attr);
        let Some(new) = change.mode.filter(|new| clears_set_id(shown, *new)) else { return change };
        // An NFS server refuses this to a writer who is not the owner, and clears the bits itself.
        let is_other_user = Actor::current().user().is_some_and(|user| user.uid != 0 && Some(user.uid) != attr.uid);
        // The bits that options such as `fs_group` add must not reach the origin.
        Change { mode: (!is_other_user).then(|| attr.mode.unwrap_or(shown) & !(shown ^ new)), ..change }
    }
}

/// Returns whether the mode `new` differs from `old` only in that it lacks set-id bits.
fn clears_set_id(old: u32, new: u32) -> bool {
    new != old && new | old & SET_ID == old
}

/// Returns whether a change must go through the open file to stay ordered with its writes.
fn needs_open_file(change: &Change) -> bool {
    change.size.is_some() || change.mtime.is_some()
}
