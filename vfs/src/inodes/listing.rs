//! An immutable, compact snapshot of a directory's entries, sorted by name.
//!
//! An open directory keeps reading the snapshot that it started with, so concurrent changes do not
//! affect its offsets.
//!
//! An entry's *index* is its rank in name order, and its *position* is its READDIR offset. On
//! read-write mounts, positions are hashes of the names. A reader can then resume in a different
//! snapshot, for example after a new mount process takes over.

use crate::validity::Stamp;
use bytes::Bytes;
use efc_common::entries::Entries;
use efc_common::node::{Entry, FileKind};
use efc_common::own_names::is_own_name;
use std::sync::{Arc, OnceLock};

/// A snapshot of a directory.
#[derive(Debug)]
pub struct Listing {
    entries: Arc<Sorted>,
    /// The version that the worker assigned, or 0 if the listing came directly from the origin.
    pub version: u64,
    /// Whether the workers were told not to fetch the attributes that a bucket's listing lacks.
    pub is_brief: bool,
    /// Whether the origin has further names, which cannot be shown.
    pub lacks_names: bool,
    /// See [`efc_backend::ListPage::is_private`].
    pub is_private: bool,
    stamp: Stamp,
}

/// The entries in name order, and what is derived from them.
#[derive(Debug)]
struct Sorted {
    all: Entries,
    /// The indexes of the directories.
    subdirs: Box<[u32]>,
    /// The entry indexes sorted by name hash. Built on first use.
    by_position: OnceLock<Box<[u32]>>,
    /// A hash of the visible names. Computed on first use.
    digest: OnceLock<u64>,
}

impl Sorted {
    fn position(&self, i: u32) -> u64 {
        position_of(&self.all.name(i as usize).concat())
    }

    fn by_position(&self) -> &[u32] {
        self.by_position.get_or_init(|| {
            let mut all: Vec<_> = (0..self.all.len() as u32).map(|i| (self.position(i), i)).collect();
            all.sort_unstable();
            all.iter().map(|(_, i)| *i).collect()
        })
    }
}

impl Listing {
    /// Creates a listing from entries in any order.
    pub fn new(mut all: Entries, version: u64, stamp: Stamp) -> Self {
        all.sort();
        let subdirs = (0..all.len() as u32).filter(|i| all.peek(*i as usize).0 == FileKind::Directory).collect();
        let entries = Sorted { all, subdirs, by_position: OnceLock::new(), digest: OnceLock::new() };
        Listing { entries: Arc::new(entries), version, is_brief: false, lacks_names: false, is_private: false, stamp }
    }

    /// Records whether the origin has further names, which cannot be shown.
    pub fn lacking_names(self, lacks_names: bool) -> Self {
        Listing { lacks_names, ..self }
    }

    /// Records whether the directory's stored mode may keep some users out.
    pub fn private(self, is_private: bool) -> Self {
        Listing { is_private, ..self }
    }

    /// Returns this listing without the names that are `gone`, and with the `new` entries in place
    /// of any with their names. Both listings share the memory of the others.
    pub fn changed<'a>(&self, gone: impl Iterator<Item = &'a [u8]>, new: impl Iterator<Item = Entry>) -> Self {
        let mut all = self.entries.all.clone();
        all.remove(gone);
        all.extend(new);
        Listing::new(all, self.version, self.stamp).lacking_names(self.lacks_names).private(self.is_private)
    }

    /// Returns the same entries with a new validity period, after the origin has confirmed them.
    pub fn renewed(&self, stamp: Stamp) -> Self {
        Listing { entries: self.entries.clone(), stamp, ..*self }
    }

    /// Returns the entry with the given name.
    pub fn find(&self, wanted: &[u8]) -> Option<Entry> {
        self.index_of(wanted).map(|index| self.get(index))
    }

    /// Returns the number of entries.
    pub fn count(&self) -> usize {
        self.entries.all.len()
    }

    /// Returns the index of the entry with the given name.
    pub fn index_of(&self, wanted: &[u8]) -> Option<usize> {
        self.entries.all.index_of(wanted)
    }

    /// Returns all names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        (0..self.count()).map(|index| self.entries.all.name(index).concat().into())
    }

    /// Returns a hash of the visible names, which is the same for all listings with these names.
    pub fn digest(&self) -> u64 {
        let visible = self.names().filter(|name| !is_own_name(name));
        *self.entries.digest.get_or_init(|| visible.fold(0, |sum, name| sum.wrapping_add(position_of(&name))))
    }

    /// Returns all entries in name order.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        self.entries.all.iter()
    }

    /// Returns the entry at `index`.
    pub fn get(&self, index: usize) -> Entry {
        self.entries.all.get(index)
    }

    /// Returns the kind of the entry at `index`.
    pub fn kind(&self, index: usize) -> FileKind {
        self.entries.all.peek(index).0
    }

    /// Returns the indexes of the entries that are directories.
    pub fn subdirs(&self) -> &[u32] {
        &self.entries.subdirs
    }

    /// Returns the position of the entry `name`. See [`Listing::after`].
    pub fn position(&self, name: &[u8], by_name: bool) -> Option<u64> {
        self.index_of(name).map(|index| if by_name { position_of(name) } else { index as u64 + 1 })
    }

    /// Returns an entry's kind, size and [`efc_common::node::Attr::partial`] flag, and writes its
    /// name to `name`. This is much faster than [`Listing::get`].
    pub fn peek(&self, index: usize, name: &mut Vec<u8>) -> (FileKind, u64, bool) {
        name.clear();
        for part in self.entries.all.name(index) {
            name.extend(part);
        }
        self.entries.all.peek(index)
    }

    /// Returns the position and index of each entry after `position`. Pass 0 to start at the
    /// beginning.
    ///
    /// With `by_name`, positions are name hashes, which are the same in every snapshot. Otherwise
    /// they count up from 1.
    pub fn after(&self, position: u64, by_name: bool) -> Box<dyn Iterator<Item = (u64, usize)> + '_> {
        let entries = &*self.entries;
        if !by_name {
            let first = usize::try_from(position).unwrap_or(usize::MAX);
            return Box::new((first..self.count()).map(|i| (i as u64 + 1, i)));
        }
        let order = entries.by_position();
        let first = order.partition_point(|i| entries.position(*i) <= position);
        Box::new(order[first..].iter().map(move |i| (entries.position(*i), *i as usize)))
    }

    /// Returns the entries that a read-write mount lists before and after `name`, nearest first.
    pub fn around(&self, name: &[u8]) -> (impl Iterator<Item = Entry>, impl Iterator<Item = Entry>) {
        let order = self.entries.by_position();
        let position = position_of(name);
        let (before, rest) = order.split_at(order.partition_point(|i| self.entries.position(*i) < position));
        let entry = move |i: &u32| self.get(*i as usize);
        (before.iter().rev().map(entry), rest.iter().skip(1).map(entry))
    }

    /// Returns when the listing was fetched and when it expires.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Returns the approximate heap usage in bytes.
    pub fn bytes(&self) -> u64 {
        (self.entries.all.bytes() + self.count() * size_of::<u32>() + size_of_val(self.subdirs())) as u64
    }
}

/// Hashes a name to a position from 1 to 2^62, which leaves space to add the offsets of `.` and
/// `..`.
///
/// About one in 8 billion directories of 2^15 names has a collision. One of the two names is then
/// skipped if a READDIR reply ends between them.
fn position_of(name: &[u8]) -> u64 {
    (xxhash_rust::xxh3::xxh3_64(name) >> 2) + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_listing_finds_entries_by_name_and_expires() {
        let entry =
            |n: &'static str| Entry { name: Bytes::from_static(n.as_bytes()), node: super::super::tests::file(n, "1") };
        let l = Listing::new(Entries::from_iter(["b", "a", "c-d"].map(entry)), 1, Stamp::now(Duration::from_secs(60)));
        assert!(l.find(b"a").is_some() && l.find(b"c-d").is_some() && l.find(b"c").is_none());
        assert_eq!(l.names().collect::<Vec<_>>(), ["a", "b", "c-d"]);
        assert!(l.entries().all(|e| e.node.locator == e.name));
        let nested = Entries::from_iter(["a", "aa", "aab", "aaba"].map(entry));
        let nested = Listing::new(nested, 1, l.stamp());
        assert!(["a", "aa", "aab", "aaba"].iter().all(|n| nested.find(n.as_bytes()).is_some_and(|e| e.name == *n)));
        assert!(["", "b", "aaa", "aabaa"].iter().all(|n| nested.find(n.as_bytes()).is_none()));
        assert!(l.stamp().remaining() > Duration::from_secs(50));
        assert_eq!(l.renewed(Stamp::now(Duration::ZERO)).stamp().remaining(), Duration::ZERO);
    }

    #[test]
    fn hashed_positions_resume_in_another_snapshot() {
        let entry = |n: usize| Entry { name: format!("f{n}").into(), node: super::super::tests::file("f", "1") };
        let stamp = Stamp::now(Duration::ZERO);
        let all = Listing::new((0..100).map(entry).collect(), 1, stamp);
        let mut first: Vec<_> = all.after(0, true).take(40).map(|(p, i)| (p, all.get(i).name)).collect();
        let (position, _) = first.last().cloned().expect("the first page should not be empty");
        // The entries that were already read are removed before the second snapshot.
        let rest = (0..100).map(entry).filter(|e| !first.iter().any(|(_, n)| *n == e.name));
        let rest = Listing::new(rest.collect(), 2, stamp);
        first.extend(rest.after(position, true).map(|(p, i)| (p, rest.get(i).name)));
        let mut names: Vec<_> = first.into_iter().map(|(_, n)| n).collect();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 100);
        assert_eq!(all.after(98, false).map(|(p, _)| p).collect::<Vec<_>>(), [99, 100]);
    }
}
