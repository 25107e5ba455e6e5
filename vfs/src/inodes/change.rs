//! Updates the namespace after local changes and after replies from the origin.
//!
//! This mainly serves read-write mounts, where an inode *follows* its file: the file keeps the same
//! inode when it is modified or renamed.
//!
//! Replies from the origin can arrive out of order, and an older reply must not undo a newer
//! change. Each local change is therefore bracketed by [`Inode::begin_change`] and
//! [`ChangeGuard::finish`]. Once a change has finished, replies to earlier requests are ignored. If
//! changes to one inode overlap, its attributes expire and must be fetched again. A refresh makes
//! the mount ignore earlier requests too (see [`super::DirState::refresh`]).

use super::state::InodeState;
use super::written::{COPY_FOLLOWS_FOR, Written};
use super::{CHANGED, Children, Dentry, Inode, InodeMode, LOST, Namespace};
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use efc_common::identity::{Identity, Relation, is_provisional};
use efc_common::node::{Attr, FileKind, Node, Time};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The version of a file that another mount has only described. No store has such a version.
pub const PEEKED: &[u8] = b"\xffpeeked";

/// An upper bound on how long a reply from the origin can take.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(600);

/// After this many seconds by our clock, no further change can get the same ctime.
const SETTLING_SECS: u64 = 2;

/// Tracks the local changes to one inode.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) running: u32,
    overlapped: bool,
    /// Raised when a change ends.
    pub(super) ended: Floor,
    pub(super) written: Written,
}

impl Changes {
    /// Returns whether this record can be discarded. It is needed while replies from before the
    /// last change may still arrive.
    pub(super) fn can_discard(&self) -> bool {
        self.running == 0 && self.ended.age() > REPLY_DELAY_MAX
    }
}

/// The result of applying a reply from the origin to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Update {
    /// The reply was ignored, because the cached state may be newer.
    Ignored,
    /// The reply was ignored, because the inode has the reply to a later request.
    Superseded,
    /// The version is unchanged.
    SameVersion,
    /// The version has changed, so the kernel's pages are stale.
    NewVersion,
}

/// Marks a local change as in flight. Dropping the guard unfinished expires the inode's attributes,
/// because a failed change may still have taken effect.
#[derive(Debug)]
pub struct ChangeGuard {
    inode: Arc<Inode>,
    finished: bool,
    /// See [`COPY_FOLLOWS_FOR`].
    is_soon: bool,
}

impl ChangeGuard {
    /// Completes the change with the node that the origin returned, which is valid for `ttl`.
    pub fn finish(mut self, node: Node, ttl: Duration) {
        self.finished = true;
        self.end(Some((node, ttl)));
    }

    /// Ends a change that turned out to modify nothing.
    pub fn finish_unchanged(mut self) {
        self.finished = true;
        let active = self.inode.active();
        let mut changes = active.changes.lock();
        changes.running -= 1;
        if changes.running == 0 {
            changes.overlapped = false;
        }
    }

    fn end(&self, outcome: Option<(Node, Duration)>) {
        let mut state = self.inode.state.write();
        let active = state.active();
        let mut changes = active.changes.lock();
        changes.running -= 1;
        changes.ended.raise();
        let alone = !changes.overlapped;
        if changes.running == 0 {
            changes.overlapped = false;
        }
        let before = state.content();
        let is_compatible = |node: &Node| self.inode.compare_snapshot(&before, node).relation != Relation::Incompatible;
        match outcome.filter(|(node, _)| is_compatible(node)) {
            Some((mut node, ttl)) => {
                if !alone && node.attr.ctime < before.attr.ctime {
                    node = before.node();
                }
                changes.written.follow(&before.version, &node);
                if !self.is_soon && node.version != before.version {
                    changes.written = Written::default();
                }
                self.inode.note_rights(&before.attr, &node.attr);
                // Keep the inode's locator, because a concurrent rename may have updated it.
                state.set(
                    before.with_identity(node),
                    before.stamp.after_change(if alone { ttl } else { Duration::ZERO }),
                );
            }
            None => {
                changes.written = Written::default();
                state.set(before.node(), before.stamp.expired());
            }
        }
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.end(None);
        }
    }
}

/// Locks the children of two directories in id order. `first` is `None` if they are the same
/// directory.
struct LockedPair<'a> {
    first: Option<MutexGuard<'a, Children>>,
    second: MutexGuard<'a, Children>,
}

impl<'a> LockedPair<'a> {
    fn lock(first: (u64, &'a Mutex<Children>), second: (u64, &'a Mutex<Children>)) -> LockedPair<'a> {
        if first.0 == second.0 {
            return LockedPair { first: None, second: second.1.lock() };
        }
        if first.0 < second.0 {
            let low = first.1.lock();
            return LockedPair { first: Some(low), second: second.1.lock() };
        }
        let low = second.1.lock();
        LockedPair { first: Some(first.1.lock()), second: low }
    }

    fn first(&mut self) -> &mut Children {
        self.first.as_deref_mut().unwrap_or(&mut self.second)
    }

    fn second(&mut self) -> &mut Children {
        &mut self.second
    }
}

impl Inode {
    /// Starts a local change to this inode.
    pub fn begin_change(self: &Arc<Self>) -> ChangeGuard {
        self.set(CHANGED);
        let active = self.active();
        let mut changes = active.changes.lock();
        changes.running += 1;
        changes.overlapped |= changes.running > 1;
        drop(changes);
        let is_soon = self.state.read().stamp().asked.elapsed() < COPY_FOLLOWS_FOR;
        ChangeGuard { inode: self.clone(), finished: false, is_soon }
    }

    /// Returns whether a reply from the origin may be older than what is already known.
    pub fn is_outdated(&self, stamp: Stamp) -> bool {
        self.outdates(&self.state.read(), stamp)
    }

    fn outdates(&self, state: &InodeState, stamp: Stamp) -> bool {
        let (running, ended) = state.changes();
        let is_refreshed = |dir: &Inode| dir.dir.as_ref().is_some_and(|d| d.outdates(stamp));
        if !ended.admits(stamp.asked) || is_refreshed(self) || state.any_parent(is_refreshed) {
            return true;
        }
        // Valid cached attributes also win over a reply that may have missed a running change.
        let cached = state.stamp();
        cached.is_fresh() && (running > 0 || cached.outranks(stamp)) || stamp.is_fresh() && cached.follows(stamp)
    }

    /// Applies a reply from the origin, unless it is outdated or about something else.
    pub(super) fn update(&self, node: &Node, stamp: Stamp) -> Update {
        let mut state = self.state.write();
        let now = state.content();
        let comparison = self.compare_snapshot(&now, node);
        if self.outdates(&state, stamp) || comparison.relation == Relation::Incompatible {
            return Update::Ignored;
        }
        let stamp = if state.changes().0 > 0 { stamp.expired() } else { stamp };
        let moved = now.version != node.version;
        let same = !moved && now.attr == node.attr && !comparison.has_moved;
        // A late reply with a smaller size would make `tail -f` take a log for truncated. That
        // holds even if neither reply may be cached, because the inode answers requests that are
        // running.
        if !same && stamp.asked < now.stamp.asked {
            return Update::Superseded;
        }
        if !same || stamp.outlasts(now.stamp) {
            self.note_rights(&now.attr, &node.attr);
            self.note_owner(&now.attr, &node.attr);
            state.set(now.with_identity(node.clone()), stamp);
        }
        if node.attr.kind == FileKind::File && node.attr.size > now.attr.size {
            state.active().pages.lock().grown();
        }
        if moved { Update::NewVersion } else { Update::SameVersion }
    }

    /// Returns whether this mount changed the inode less than `pause` ago.
    ///
    /// File system clocks are coarse, so two changes within one tick can produce the same version.
    /// Content must not be cached by version until the tick has passed.
    pub fn is_racy(&self, pause: Duration) -> bool {
        self.has(CHANGED) && self.state.read().changes().1.age() < pause
    }

    /// Returns whether the version is too old for a further change to get the same one.
    pub(crate) fn is_settled(&self) -> bool {
        Time::now().secs.abs_diff(self.current().attr.ctime.secs) > SETTLING_SECS
    }

    /// Treats the version as racy, because another client may just have changed the file.
    pub(crate) fn distrust_version(&self) {
        self.set(CHANGED);
        let active = self.active();
        let mut changes = active.changes.lock();
        changes.ended.raise();
        changes.written = Written::default();
    }

    /// Replaces the locator, which is the file's key, handle or path at the origin.
    pub(super) fn relocate(&self, locator: Bytes) {
        let mut state = self.state.write();
        let now = state.content();
        state.set(Node { locator, ..now.node() }, now.stamp);
    }

    /// Sets the file id of an object. After zero, the next reply is taken for the same file.
    pub fn set_fileid(&self, fileid: u64) {
        let mut state = self.state.write();
        let now = state.content();
        state.set(Node { attr: Attr { fileid, ..now.attr.clone() }, ..now.node() }, now.stamp);
    }

    /// Returns whether the inode has no name left. Always false for the root.
    pub fn is_nameless(&self) -> bool {
        self.id != super::ROOT_ID && !self.state.read().has_name()
    }

    /// Expires the attributes, so that their next use fetches them again.
    pub fn expire(&self) {
        let mut state = self.state.write();
        let now = state.content();
        state.set(now.node(), now.stamp.expired());
    }
}

impl Namespace {
    /// Applies a reply from the origin to an inode that follows its file.
    pub fn refresh(&self, inode: &Arc<Inode>, node: &Node, stamp: Stamp) -> Update {
        let may_change_id = self.mode == InodeMode::Follow(Identity::Key) && inode.dir.is_none();
        let has_new_id = may_change_id && node.attr.fileid != 0 && !inode.compare(node).ids_match;
        let update = inode.update(node, stamp);
        if has_new_id && matches!(update, Update::SameVersion | Update::NewVersion) {
            // A successor tells by the id whether a key still has the same file.
            self.record(inode);
        }
        self.note_links(inode, &node.attr);
        update
    }

    /// Replaces an inode's locator and journals the change.
    pub fn relocate(&self, inode: &Inode, locator: Bytes) {
        let _changing = self.changing();
        inode.relocate(locator);
        self.record(inode);
    }

    /// Removes an inode's primary name after another client moved or replaced the file. If no name
    /// remains, the inode is marked as lost until a lookup finds it under its new name.
    pub fn detach_name(&self, inode: &Arc<Inode>) {
        if inode.dentry().is_some() {
            self.detach_moved(inode, None);
        }
    }

    /// Like [`Namespace::detach_name`], for a file whose new directory and name may be known.
    pub fn detach_moved(&self, inode: &Arc<Inode>, to: Option<(Bytes, Bytes)>) {
        let _changing = self.changing();
        *inode.active().moved_to.lock() = to;
        if let Some(d) = inode.dentry() {
            inode.state.write().remove_name(&d.parent, &d.name);
            if let Some(dir) = &d.parent.dir {
                dir.children.lock().remove_node(&d.name, inode.id);
            }
        }
        let fileid = inode.attr().fileid;
        if inode.is_nameless() {
            inode.set(LOST);
            if fileid != 0 {
                self.linked.lock().insert(fileid, inode.id);
            }
        }
        self.record(inode);
    }

    /// Gives the name `at`, where a lookup has found `node`, to the lost inode of that object if it
    /// is `wanted`.
    pub fn rejoin(&self, dir: &Arc<Inode>, name: &Bytes, node: &Node, wanted: impl Fn(&Inode) -> bool) {
        let id = self.linked.lock().get(&node.attr.fileid).copied();
        let is_it = |i: &Arc<Inode>| i.is_lost() && !i.is_stale() && i.may_follow(node) && wanted(i);
        let Some((inode, state)) = id.and_then(|id| self.get(id)).filter(is_it).zip(dir.dir.as_ref()) else { return };
        let _changing = self.changing();
        let mut children = state.children.lock();
        if children.get(name).is_none() {
            children.insert(name, inode.id);
            inode.state.write().add_name(Dentry { parent: dir.clone(), name: name.clone() });
            inode.flags.fetch_and(!LOST, Ordering::AcqRel);
            self.linked.lock().remove(&node.attr.fileid);
            self.record(&inode);
        }
    }

    /// Returns the existing inode of `node` if it is known under another hard link, or if it lost
    /// its name because another client moved it.
    ///
    /// Origins reuse the file ids of removed files, so the index only offers a candidate. An object
    /// has no hard links, and gets its name back only through [`Namespace::rejoin`].
    pub(super) fn find_by_fileid(&self, node: &Node) -> Option<Arc<Inode>> {
        if node.attr.kind == FileKind::Directory || node.attr.fileid == 0 || self.mode.identity() == Identity::Key {
            return None;
        }
        let id = *self.linked.lock().get(&node.attr.fileid)?;
        let candidate = self.get(id)?;
        let may_have_this_name = node.attr.nlink > 1 || candidate.is_lost();
        let comparison = candidate.compare(node);
        let is_match = match self.mode {
            InodeMode::Follow(_) => comparison.is_proven_same_file(),
            InodeMode::Versions(_) => comparison.relation == Relation::Unchanged && !candidate.is_stale(),
        };
        (may_have_this_name && is_match).then_some(candidate)
    }

    /// Indexes a file by its file id if it has several hard links.
    pub fn note_links(&self, inode: &Inode, attr: &Attr) {
        if attr.nlink > 1 && attr.kind != FileKind::Directory && attr.fileid != 0 {
            let before = self.linked.lock().insert(attr.fileid, inode.id);
            if before != Some(inode.id) {
                self.record(inode);
            }
        }
    }

    /// Removes a name and returns its inode, if the kernel knows it. If locators are paths,
    /// `locate` computes the locator of a remaining hard link.
    pub fn removed(
        &self,
        dir: &Inode,
        name: &[u8],
        locate: impl Fn(&Bytes, &[u8]) -> Option<Bytes>,
    ) -> Option<Arc<Inode>> {
        let _changing = self.changing();
        let id = dir.dir.as_ref()?.children.lock().remove(name)?;
        let inode = self.get(id)?;
        let next = {
            let mut state = inode.state.write();
            state.remove_name(dir, name);
            state.first()
        };
        if let Some(d) = next
            && let Some(locator) = locate(&d.parent.locator(), &d.name)
        {
            inode.relocate(locator);
        }
        self.record(&inode);
        Some(inode)
    }

    /// Applies a rename, replacing any entry at the target. If locators are paths, those of all
    /// descendants are updated too.
    pub fn renamed(&self, from: (&Arc<Inode>, &[u8]), to: (&Arc<Inode>, &Bytes), locator: Bytes) {
        let _changing = self.changing();
        let (Some(from_dir), Some(to_dir)) = (&from.0.dir, &to.0.dir) else { return };
        let mut both = LockedPair::lock((from.0.id, &from_dir.children), (to.0.id, &to_dir.children));
        let moved = both.first().remove(from.1);
        let replaced = match moved {
            Some(id) => both.second().insert(to.1, id),
            None => both.second().remove(to.1),
        };
        drop(both);
        if let Some(old) = replaced.filter(|id| Some(*id) != moved).and_then(|id| self.get(id)) {
            old.state.write().remove_name(to.0, to.1);
            self.record(&old);
        }
        if let Some(inode) = moved.and_then(|id| self.get(id)) {
            {
                let mut state = inode.state.write();
                state.remove_name(from.0, from.1);
                state.add_name(Dentry { parent: to.0.clone(), name: to.1.clone() });
            }
            self.move_tree(&inode, locator);
            self.record(&inode);
        }
    }

    /// Swaps two names. Each tuple holds a directory, a name and the locator of the node that now
    /// has this name.
    pub fn exchanged(&self, a: (&Arc<Inode>, &Bytes, Bytes), b: (&Arc<Inode>, &Bytes, Bytes)) {
        let _changing = self.changing();
        let (Some(a_dir), Some(b_dir)) = (&a.0.dir, &b.0.dir) else { return };
        let mut both = LockedPair::lock((a.0.id, &a_dir.children), (b.0.id, &b_dir.children));
        let was_a = both.first().remove(a.1);
        let was_b = both.second().remove(b.1);
        if let Some(id) = was_a {
            both.second().insert(b.1, id);
        }
        if let Some(id) = was_b {
            both.first().insert(a.1, id);
        }
        drop(both);
        for (id, from, to) in [(was_a, (a.0, a.1), &b), (was_b, (b.0, b.1), &a)] {
            if let Some(inode) = id.and_then(|id| self.get(id)) {
                {
                    let mut state = inode.state.write();
                    state.remove_name(from.0, from.1);
                    state.add_name(Dentry { parent: to.0.clone(), name: to.1.clone() });
                }
                self.move_tree(&inode, to.2.clone());
                self.record(&inode);
            }
        }
    }

    /// Updates the locators after another mount moved a directory. [`Namespace::renamed`] updates
    /// the names.
    pub fn moved_away(&self, inode: &Arc<Inode>, locator: Bytes) {
        let _changing = self.changing();
        self.move_tree(inode, locator);
        self.record(inode);
    }

    /// Replaces an inode's locator, and those of its descendants if locators are paths.
    fn move_tree(&self, inode: &Arc<Inode>, locator: Bytes) {
        let old = inode.locator();
        // The server may have created a new file since its rename was deferred.
        if old == locator || is_provisional(&locator) {
            return;
        }
        inode.relocate(locator.clone());
        let Some(state) = &inode.dir else { return };
        let below = state.children.lock().ids();
        for child in below.into_iter().filter_map(|id| self.get(id)) {
            // The child's locator may be that of a hard link elsewhere.
            if let Some(moved) = moved_below(&child.locator(), &old, &locator) {
                self.move_tree(&child, moved);
                self.record(&child);
            }
        }
    }
}

/// Returns the new path of `locator` if it is below a directory that has moved `from` one path `to`
/// another.
pub fn moved_below(locator: &[u8], from: &[u8], to: &[u8]) -> Option<Bytes> {
    let rest = locator.strip_prefix(from).filter(|rest| from.ends_with(b"/") || rest.starts_with(b"/"))?;
    Some([to, rest].concat().into())
}

#[cfg(test)]
mod tests {
    use super::super::InodeMode;
    use super::super::tests::{dir, file, stamp};
    use super::*;
    use efc_common::node::Time;
    use tokio::time::Instant;

    fn name(n: &'static str) -> Bytes {
        Bytes::from_static(n.as_bytes())
    }

    fn following() -> Namespace {
        Namespace::new(dir("/o"), InodeMode::Follow(Identity::PathAndId))
    }

    fn numbered(locator: &str, version: &str, fileid: u64, nlink: u32) -> Node {
        let mut node = file(locator, version);
        node.attr.fileid = fileid;
        node.attr.nlink = nlink;
        node
    }

    const TTL: Duration = Duration::from_secs(60);

    #[test]
    fn an_inode_follows_its_file_and_reports_version_changes() {
        let ns = following();
        let root = ns.root();
        let (a, moved) = ns.intern(&root, &name("f"), &numbered("/o/f", "1", 7, 1), stamp());
        assert!(!moved);
        let (b, moved) = ns.intern(&root, &name("f"), &numbered("/o/f", "2", 7, 1), stamp());
        assert!(moved && b.id == a.id && a.current().version == "2");
        // A different file with the same name gets a new inode.
        let (c, _) = ns.intern(&root, &name("f"), &numbered("/o/f", "3", 8, 1), stamp());
        assert!(c.id != a.id && a.is_nameless() && !c.is_nameless());
    }

    #[test]
    fn a_reply_requested_before_a_change_does_not_undo_it() {
        let ns = following();
        let root = ns.root();
        let (f, _) = ns.intern(&root, &name("f"), &file("/o/f", "1"), stamp());
        let asked_before = stamp();
        let change = f.begin_change();
        assert!(!ns.intern(&root, &name("f"), &file("/o/f", "old"), stamp()).1, "ignored during a change");
        change.finish(file("/o/f", "2"), TTL);
        assert!(!ns.intern(&root, &name("f"), &file("/o/f", "1"), asked_before).1);
        assert_eq!(f.current().version, "2");
        assert!(ns.intern(&root, &name("f"), &file("/o/f", "3"), Stamp::at(Instant::now() + TTL, TTL)).1);
    }

    #[test]
    fn a_reply_requested_before_a_refresh_is_not_cached() {
        let ns = following();
        let root = ns.root();
        let (d, _) = ns.intern(&root, &name("d"), &dir("/o/d"), stamp());
        let (f, _) = ns.intern(&d, &name("f"), &file("/o/d/f", "1"), stamp());
        let in_flight = Stamp::at(Instant::now(), TTL);
        ns.descend(&root, |inode| inode.dir.iter().for_each(|dir| dir.refresh()))
            .iter()
            .for_each(|inode| inode.expire());
        assert_eq!(ns.refresh(&f, &file("/o/d/f", "1"), in_flight), Update::Ignored);
        assert_eq!(ns.refresh(&root, &dir("/o"), in_flight), Update::Ignored);
        ns.intern(&root, &name("d"), &dir("/o/d"), in_flight);
        let (new, _) = ns.intern(&d, &name("new"), &file("/o/d/new", "1"), in_flight);
        assert!([&root, &d, &f, &new].iter().all(|inode| !inode.is_fresh()));
        assert_eq!(ns.refresh(&f, &file("/o/d/f", "2"), stamp()), Update::NewVersion);
    }

    #[test]
    fn an_older_listing_does_not_undo_a_newer_reply() {
        let ns = following();
        let listed = Stamp::at(Instant::now() - Duration::from_secs(1), TTL);
        let (f, _) = ns.intern(&ns.root(), &name("f"), &file("/o/f", "1"), listed);
        ns.refresh(&f, &file("/o/f", "2"), Stamp::at(Instant::now(), TTL));
        ns.intern(&ns.root(), &name("f"), &file("/o/f", "1"), listed);
        assert_eq!(f.current().version, "2");
    }

    #[test]
    fn a_late_reply_does_not_undo_a_later_one_that_may_not_be_cached() {
        let ns = following();
        let uncached = |age| Stamp::at(Instant::now() - Duration::from_secs(age), Duration::ZERO);
        let (f, _) = ns.intern(&ns.root(), &name("f"), &file("/o/f", "1"), uncached(3));
        assert_eq!(ns.refresh(&f, &file("/o/f", "2"), uncached(1)), Update::NewVersion);
        assert_eq!(ns.refresh(&f, &file("/o/f", "1"), uncached(2)), Update::Superseded);
        assert_eq!(f.current().version, "2");
    }

    #[test]
    fn hard_links_of_one_version_share_an_inode() {
        let ns = Namespace::new(dir("/o"), InodeMode::Versions(Identity::PathAndId));
        let id = |n, version| ns.intern(&ns.root(), &name(n), &numbered(n, version, 7, 2), stamp()).0.id;
        let old = id("a", "1");
        assert_eq!((id("b", "1"), id("a", "1")), (old, old));
        let new = id("b", "2");
        assert!(new != old && id("a", "2") == new);
    }

    #[test]
    fn overlapping_changes_keep_the_newest_version_and_expire_it() {
        let ns = following();
        let (f, _) = ns.intern(&ns.root(), &name("f"), &file("/o/f", "1"), stamp());
        let at = |version: &str, secs| {
            let mut node = file("/o/f", version);
            node.attr.ctime = Time { secs, nanos: 0 };
            node
        };
        let a = f.begin_change();
        let b = f.begin_change();
        b.finish(at("b", 20), TTL);
        a.finish(at("a", 10), TTL);
        assert_eq!(f.current().version, "b");
        assert!(!f.is_fresh());
        f.begin_change().finish(at("c", 30), TTL);
        assert!(f.is_fresh());
        drop(f.begin_change());
        assert!(!f.is_fresh(), "a failed change should expire the attributes");
        assert!(f.is_racy(TTL) && !f.is_racy(Duration::ZERO));
    }

    #[test]
    fn hard_links_share_one_inode() {
        let ns = following();
        let root = ns.root();
        let (d, _) = ns.intern(&root, &name("d"), &dir("/o/d"), stamp());
        let (a, _) = ns.intern(&root, &name("a"), &numbered("/o/a", "1", 7, 2), stamp());
        let (b, _) = ns.intern(&d, &name("b"), &numbered("/o/d/b", "1", 7, 2), stamp());
        assert_eq!(a.id, b.id);
        let join = |dir: &Bytes, name: &[u8]| Some([dir, &b"/"[..], name].concat().into());
        assert_eq!(ns.removed(&root, b"a", join).map(|i| i.id), Some(a.id));
        assert_eq!((a.locator(), a.path()), (name("/o/d/b"), "/d/b".into()));
        ns.removed(&d, b"b", join);
        assert!(a.is_nameless());
        ns.forget(a.id, 2);
        assert!(ns.get(a.id).is_none());
        let (again, _) = ns.intern(&root, &name("a"), &numbered("/o/a", "9", 7, 2), stamp());
        assert_ne!(again.id, a.id);
    }

    #[test]
    fn a_reused_file_id_gets_a_new_inode() {
        let ns = Namespace::new(dir("root"), InodeMode::Follow(Identity::Handle));
        let root = ns.root();
        let (old, _) = ns.intern(&root, &name("a"), &numbered("handle 7.1", "1", 7, 1), stamp());
        ns.detach_name(&old);
        let (new, _) = ns.intern(&root, &name("b"), &numbered("handle 7.2", "1", 7, 1), stamp());
        assert!(new.id != old.id && new.locator() == name("handle 7.2"));
        // A file that another client moved is recognized under its new name.
        ns.detach_name(&new);
        assert_eq!(ns.intern(&root, &name("c"), &numbered("handle 7.2", "1", 7, 1), stamp()).0.id, new.id);
        // Its hard links share the inode, but a later file with the same file id does not.
        assert_eq!(ns.intern(&root, &name("d"), &numbered("handle 7.2", "1", 7, 2), stamp()).0.id, new.id);
        assert_ne!(ns.intern(&root, &name("e"), &numbered("handle 7.3", "1", 7, 2), stamp()).0.id, new.id);
    }

    #[test]
    fn renaming_a_directory_updates_its_descendants() {
        let ns = following();
        let root = ns.root();
        let (d, _) = ns.intern(&root, &name("d"), &dir("/o/d"), stamp());
        let (e, _) = ns.intern(&d, &name("e"), &dir("/o/d/e"), stamp());
        let (f, _) = ns.intern(&e, &name("f"), &file("/o/d/e/f", "1"), stamp());
        let (old, _) = ns.intern(&root, &name("x"), &dir("/o/x"), stamp());
        ns.renamed((&root, b"d"), (&root, &name("x")), name("/o/x"));
        assert_eq!((f.locator(), f.path()), (name("/o/x/e/f"), "/x/e/f".into()));
        assert!(old.is_nameless() && ns.child(&root, b"d").is_none());
        assert_eq!(ns.child(&root, b"x").map(|i| i.id), Some(d.id));
        // Rename across directories, then exchange two names.
        ns.renamed((&e, b"f"), (&root, &name("g")), name("/o/g"));
        ns.exchanged((&root, &name("g"), name("/o/g")), (&root, &name("x"), name("/o/x")));
        assert_eq!((f.path(), e.path(), e.locator()), ("/x".into(), "/g/e".into(), name("/o/g/e")));
    }
}
