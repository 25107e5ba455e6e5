//! Inode numbers, and the inodes of files that a NAS has yet to create.
//!
//! Such a file has a *provisional* locator and no file id. Its inode gets the real ones when the
//! server replies. Replies that were made before can still arrive, so the inode remembers both.

use super::{CHANGED, Inode, Namespace, OWN_NUMBER, SHOWS_FILEID};
use bytes::Bytes;
use efc_common::node::{Node, Time};

/// The start of a provisional locator.
pub const PROVISIONAL_PREFIX: &[u8] = b"\xffnew-";
/// Keeps the numbers of new files apart from those of the server.
const OWN_NUMBERS: u64 = 0x7efc << 32;

/// Returns whether `locator` means nothing to the origin.
pub fn is_provisional(locator: &[u8]) -> bool {
    locator.starts_with(PROVISIONAL_PREFIX)
}

impl Inode {
    /// Returns the inode number that applications see.
    ///
    /// Programs such as git store these numbers, and read a file again if its number has changed.
    /// An inode that follows an NFS file therefore shows the server's number on all mounts. One
    /// that had to show a number before the server chose it keeps its own.
    pub fn number(&self) -> u64 {
        if self.has(OWN_NUMBER) {
            return OWN_NUMBERS + self.id;
        }
        self.has(SHOWS_FILEID).then(|| self.current().attr.fileid).filter(|id| *id != 0).unwrap_or(self.id)
    }

    /// Returns the ctime that applications see for the origin's `ctime`. Programs such as tar would
    /// take the arrival of a deferred change at the server for another change.
    pub fn shown_ctime(&self, ctime: Time) -> Time {
        let shown = self.state.read().active.as_ref().and_then(|active| *active.shown_ctime.lock());
        shown.filter(|(stored, _)| *stored == ctime).map_or(ctime, |(_, shown)| shown)
    }

    /// Returns whether the inode once had the provisional `locator`.
    pub(super) fn was_born_as(&self, locator: &Bytes) -> bool {
        is_provisional(locator) && self.active().born_as.lock().as_ref() == Some(locator)
    }
}

impl Namespace {
    /// Records that the server has `node`, after a deferred change to `inode`. `last_change` is
    /// the ctime of that change if no other is left. The version of `node` then stands for the
    /// content that the inode has shown.
    ///
    /// `is_placeholder` tells whether a version stands for local content.
    pub fn stored(
        &self,
        inode: &Inode,
        node: &Node,
        last_change: Option<Time>,
        is_placeholder: impl Fn(&Bytes) -> bool,
    ) {
        let _changing = self.changing();
        let mut state = inode.state.write();
        let (now, active) = (state.content(), state.active());
        let (is_born, mut changes) = (is_provisional(&now.locator), active.changes.lock());
        let mut new = now.node();
        if is_born {
            *active.born_as.lock() = Some(std::mem::replace(&mut new.locator, node.locator.clone()));
            new.attr.fileid = node.attr.fileid;
        }
        if let Some(ctime) = last_change {
            // The inode's own ctime would not do, because a change to a name only outdates it.
            *active.shown_ctime.lock() = Some((node.attr.ctime, ctime));
            if changes.running == 0 && is_placeholder(&now.version) {
                new = node.clone();
            }
        }
        changes.ended.raise();
        inode.set(CHANGED);
        state.set(new, now.stamp);
        drop((changes, state));
        if is_born {
            self.record(inode);
        }
    }
}
