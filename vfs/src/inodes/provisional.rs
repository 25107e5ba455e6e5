//! Inode numbers, and the inodes of files that a NAS has yet to create.
//!
//! Such a file has a *provisional* locator and no file id. Its inode gets the real ones when the
//! server replies. Replies that were made before can still arrive, so the inode remembers both.

use super::{CHANGED, Inode, Namespace, OWN_NUMBER, SHOWS_FILEID};
use bytes::Bytes;
use efc_common::identity::is_provisional;
use efc_common::node::{Attr, Node, Time};

/// Keeps the numbers of new files apart from those of the server.
const OWN_NUMBERS: u64 = 0x7efc << 32;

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

    /// Returns the mtime and the ctime that applications see for the origin's `attr`.
    ///
    /// Programs such as tar would take the arrival of a deferred change at the server for another
    /// change. A directory's times must not go back while the server lacks its latest names.
    pub fn shown_times(&self, attr: &Attr) -> (Time, Time) {
        let state = self.state.read();
        let Some(active) = &state.active else { return (attr.mtime, attr.ctime) };
        let instead = |pair: Option<(Time, Time)>, of| pair.filter(|(stored, _)| *stored == of).map(|(_, shown)| shown);
        let ctime = instead(*active.shown_ctime.lock(), attr.ctime).unwrap_or(attr.ctime);
        instead(*active.deferred_names.lock(), ctime).map_or((attr.mtime, ctime), |time| (time, time))
    }

    /// Records that a change to this directory's names was deferred at `time`.
    pub fn defer_names(&self, time: Time) {
        let (_, shown) = self.shown_times(&self.attr());
        let active = self.active();
        let mut deferred = active.deferred_names.lock();
        *deferred = Some((deferred.filter(|(_, last)| *last == shown).map_or(shown, |(stored, _)| stored), time));
    }

    /// Returns whether the inode once had the provisional `locator`.
    pub(super) fn had_provisional_locator(&self, locator: &Bytes) -> bool {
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
        let now = state.content();
        let active = state.active();
        let is_born = is_provisional(&now.locator);
        let mut changes = active.changes.lock();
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
                changes.written.follow(&now.version, node);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::InodeMode;
    use crate::inodes::tests::{dir, stamp};
    use efc_common::identity::Identity;

    #[test]
    fn a_directory_keeps_the_time_of_its_deferred_names_until_the_server_has_another() {
        let at = |secs| Attr { mtime: Time { secs, nanos: 0 }, ctime: Time { secs, nanos: 0 }, ..dir("/o").attr };
        let root = Namespace::new(Node { attr: at(1), ..dir("/o") }, InodeMode::Versions(Identity::Key)).root();
        let shown = |stored| <[Time; 2]>::from(root.shown_times(&at(stored))).map(|time| time.secs);
        for secs in [5, 6] {
            root.defer_names(at(secs).ctime);
            root.set_attr(at(secs), stamp());
            assert_eq!([1, secs, 7].map(shown), [[secs; 2], [secs; 2], [7; 2]]);
        }
    }
}
