//! Keeps what programs have just written to a NAS, so that reading it back costs no request.
//!
//! A copy begins with an empty file, grows with each write at its end, and stands for one version.
//! Only this mount's own changes move it on to the next version. Anything else leaves it behind,
//! and reads then go to the caches.

use super::Inode;
use bytes::Bytes;
use efc_common::node::Node;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The reply to a change does not show whether another client has written before it. A copy
/// therefore follows a change only this soon after its version was seen.
pub(super) const COPY_FOLLOWS_FOR: Duration = Duration::from_secs(5);
/// The memory that a copy and each of its pieces take beside their data, in bytes.
const OVERHEAD_BYTES: u64 = 256;

/// The whole content of a file.
#[derive(Debug, Default)]
struct Content {
    version: Bytes,
    /// The offset and the data of each write.
    pieces: Vec<(u64, Bytes)>,
    size: u64,
}

/// An inode's link to its copy, if it has one.
#[derive(Debug, Default)]
pub(super) struct Written(Weak<Mutex<Content>>);

impl Written {
    /// Follows a change of this mount, which has turned the version `before` into `after`.
    pub(super) fn follow(&mut self, before: &Bytes, after: &Node) {
        let Some(content) = self.0.upgrade() else { return };
        let mut content = content.lock();
        if content.version == before && content.size == after.attr.size {
            content.version = after.version.clone();
        } else {
            *self = Written::default();
        }
    }
}

/// Owns the copies of one file system, and drops the oldest when they exceed their budget.
pub(crate) struct WrittenFiles {
    /// The copies in the order of their age, and the bytes that they take.
    all: Mutex<(VecDeque<Arc<Mutex<Content>>>, u64)>,
    bytes_max: AtomicU64,
}

impl WrittenFiles {
    pub(crate) fn new(bytes_max: u64) -> WrittenFiles {
        WrittenFiles { all: Mutex::default(), bytes_max: bytes_max.into() }
    }

    pub(crate) fn resize(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Relaxed);
        self.evict(&mut self.all.lock());
    }

    fn evict(&self, (copies, bytes): &mut (VecDeque<Arc<Mutex<Content>>>, u64)) {
        while *bytes > self.bytes_max.load(Relaxed)
            && let Some(oldest) = copies.pop_front()
        {
            let oldest = oldest.lock();
            *bytes -= oldest.size + OVERHEAD_BYTES * oldest.pieces.len() as u64;
        }
    }

    /// Adds a write whose change has not been finished yet. Writes to one inode must not overlap.
    pub(crate) fn add(&self, inode: &Inode, offset: u64, data: &[u8]) {
        let now = inode.current();
        let active = inode.active();
        let is_first = offset == 0 && now.attr.size == 0;
        if !is_first && active.changes.lock().written.0.strong_count() == 0 {
            return;
        }
        let data = Bytes::copy_from_slice(data);
        let all = &mut *self.all.lock();
        let written = &mut active.changes.lock().written;
        if is_first {
            all.0.push_back(Arc::new(Mutex::new(Content { version: now.version.clone(), ..Content::default() })));
            *written = Written(all.0.back().map_or_default(Arc::downgrade));
        }
        let Some(content) = written.0.upgrade().filter(|content| content.lock().size == offset) else {
            *written = Written::default();
            return;
        };
        all.1 += data.len() as u64 + OVERHEAD_BYTES;
        {
            let mut content = content.lock();
            content.size += data.len() as u64;
            content.pieces.push((offset, data));
        }
        self.evict(all);
    }
}

impl Inode {
    /// Reads from the copy, if that is of the inode's version.
    pub(crate) fn read_written(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        let content = self.active_if_any()?.changes.lock().written.0.upgrade()?;
        let now = self.current();
        let content = content.lock();
        let end = range.end.min(now.attr.size);
        if content.version != now.version || range.start >= end || end > content.size {
            return None;
        }
        let first = content.pieces.partition_point(|(offset, _)| *offset <= range.start).checked_sub(1)?;
        let within = content.pieces[first..].iter().take_while(|(offset, _)| *offset < end);
        let cut = |(offset, data): &(u64, Bytes)| {
            data.slice(range.start.saturating_sub(*offset) as usize..data.len().min((end - offset) as usize))
        };
        let parts = Vec::from_iter(within.map(cut));
        // A reply has room for few buffers, and a log has many small writes.
        Some(if parts.len() > 1 { vec![parts.concat().into()] } else { parts })
    }

    /// Runs the `invalidation` for a rename by this mount, which has left the file as `renamed`.
    pub(crate) fn keeping_written(&self, renamed: &Node, invalidation: impl FnOnce()) {
        let before = self.current();
        let is_same = before.attr.mtime == renamed.attr.mtime && before.stamp.asked.elapsed() < COPY_FOLLOWS_FOR;
        let Some(active) = self.active_if_any().filter(|_| is_same) else { return invalidation() };
        let mut written = std::mem::take(&mut active.changes.lock().written);
        invalidation();
        written.follow(&before.version, renamed);
        active.changes.lock().written = written;
    }

    /// Leaves the copy behind, because the content may change in a way that it does not follow.
    pub(crate) fn forget_written(&self) {
        if let Some(active) = self.active_if_any() {
            active.changes.lock().written = Written::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::tests::{dir, file, stamp};
    use crate::inodes::{InodeMode, Namespace};
    use efc_common::identity::Identity;
    use efc_common::node::Attr;

    #[test]
    fn a_copy_follows_only_appends_within_its_budget() {
        let ns = Namespace::new(dir(""), InodeMode::Follow(Identity::Handle));
        let node = |version: &str, size| Node { attr: Attr { size, ..file("f", "").attr }, ..file("f", version) };
        let inode = ns.intern(&ns.root(), &"f".into(), &node("0", 0), stamp()).0;
        let files = WrittenFiles::new(3 * OVERHEAD_BYTES);
        let write = |offset, data: &str, size| {
            let change = inode.begin_change();
            files.add(&inode, offset, data.as_bytes());
            change.finish(node(&format!("{data} at {offset}"), size), Duration::from_secs(60));
            inode.read_written(&(1..100)).map(|parts| parts.concat())
        };
        let empty = || inode.begin_change().finish(node("empty", 0), Duration::from_secs(60));
        write(0, "ab", 2);
        assert_eq!(write(2, "cd", 4), Some(b"bcd".into()));
        assert_eq!(write(1, "x", 4), None);
        empty();
        assert_eq!(write(0, "ab", 2), Some(b"b".into()));
        assert_eq!(write(2, "cd", 9), None, "another client has written too");
        empty();
        assert_eq!(
            [write(0, "ab", 2), write(2, "c", 3), write(3, "d", 4)].map(|read| read.is_some()),
            [true, true, false]
        );
    }
}
