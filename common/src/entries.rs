//! A compact list of a directory's entries, which is packed as it grows.
//!
//! An [`Entry`] takes several hundred bytes, and a directory can have millions. A list therefore
//! never holds its entries unpacked, not even while their pages arrive. The names of a dataset are
//! much alike, so each one stores only the part in which it differs from the first:
//!
//! ```text
//! length of the common prefix, length of the common suffix, length of the rest, rest, node
//! ```
//!
//! [`crate::packed`] defines the numbers and the node.

use crate::node::{Entry, FileKind};
use crate::packed::{base_of, pack, peek, put, put_bytes, take, take_bytes, unpack};
use bytes::Bytes;
use std::cmp::Ordering;

/// An entry starts within this many bytes of its chunk. Small chunks fit into the heap's holes.
const CHUNK_BYTES: usize = 1 << 15;

/// The entries of a directory, up to 4 GiB of them. Clones share all but the last chunk.
#[derive(Debug, Clone, Default)]
pub struct Entries {
    /// The name of the first entry that was added.
    model: Bytes,
    /// The common prefix of the entries' locators.
    base: Bytes,
    full: Vec<Bytes>,
    last: Vec<u8>,
    /// For each entry, its chunk times [`CHUNK_BYTES`] plus its offset there.
    starts: Vec<u32>,
}

/// A name as three parts to concatenate.
type Parts<'a> = [&'a [u8]; 3];

fn compare(mut a: Parts<'_>, mut b: Parts<'_>) -> Ordering {
    let mut i = 0;
    let mut j = 0;
    while i < a.len() && j < b.len() {
        let length = a[i].len().min(b[j].len());
        match a[i][..length].cmp(&b[j][..length]) {
            Ordering::Equal => (a[i], b[j]) = (&a[i][length..], &b[j][length..]),
            unequal => return unequal,
        }
        i = i + usize::from(a[i].is_empty());
        j = j + usize::from(b[j].is_empty());
    }
    let has_more = |parts: Parts<'_>| parts.iter().any(|part| !part.is_empty());
    has_more(a).cmp(&has_more(b))
}

impl Entries {
    /// Appends an entry.
    pub fn push(&mut self, Entry { name, node }: &Entry) {
        if self.full.is_empty() && self.last.is_empty() {
            // Copy the bytes, because a slice could keep a large reply buffer alive.
            self.model = Bytes::copy_from_slice(name);
            self.base = Bytes::copy_from_slice(base_of(&node.locator, name));
        }
        if self.last.len() >= CHUNK_BYTES {
            self.full.push(Bytes::copy_from_slice(&self.last));
            self.last.clear();
        }
        self.starts.push((self.full.len() * CHUNK_BYTES + self.last.len()) as u32);
        let head = name.iter().zip(&self.model).take_while(|(a, b)| a == b).count();
        let tail = name[head..].iter().rev().zip(self.model.iter().rev()).take_while(|(a, b)| a == b).count();
        put(&mut self.last, head as u64);
        put(&mut self.last, tail as u64);
        put_bytes(&mut self.last, &name[head..name.len() - tail]);
        pack(&mut self.last, &self.base, name, node);
    }

    /// Returns the name and the packed node at `start`.
    fn at(&self, start: u32) -> (Parts<'_>, &[u8]) {
        let chunk = start as usize / CHUNK_BYTES;
        let offset = start as usize % CHUNK_BYTES;
        let mut from = &self.full.get(chunk).map_or(&self.last[..], |full| &full[..])[offset..];
        let head = take(&mut from) as usize;
        let tail = take(&mut from) as usize;
        ([&self.model[..head], take_bytes(&mut from), &self.model[self.model.len() - tail..]], from)
    }

    /// Sorts the entries by name, and frees spare memory. Of several with one name, only the one
    /// that was added last remains.
    pub fn sort(&mut self) {
        let mut starts = std::mem::take(&mut self.starts);
        let order = |a: &u32, b: &u32| compare(self.at(*a).0, self.at(*b).0);
        starts.sort_by(|a, b| order(a, b).then(b.cmp(a)));
        starts.dedup_by(|a, b| order(a, b).is_eq());
        starts.shrink_to_fit();
        self.starts = starts;
        self.last = self.last.clone();
    }

    /// Returns the index of `name`. The entries must be sorted.
    pub fn index_of(&self, name: &[u8]) -> Option<usize> {
        self.starts.binary_search_by(|start| compare(self.at(*start).0, [name, &[], &[]])).ok()
    }

    /// Removes the entries with these names. The entries must be sorted.
    pub fn remove<'a>(&mut self, names: impl Iterator<Item = &'a [u8]>) {
        let mut is_kept = vec![true; self.len()];
        for index in names.filter_map(|name| self.index_of(name)) {
            is_kept[index] = false;
        }
        let mut is_kept = is_kept.into_iter();
        self.starts.retain(|_| is_kept.next() == Some(true));
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.starts.len()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Returns the entry at `index`. Panics if there is none, as do [`Entries::name`] and
    /// [`Entries::peek`].
    pub fn get(&self, index: usize) -> Entry {
        let (name, mut node) = self.at(self.starts[index]);
        unpack(&mut node, &self.base, &name)
    }

    /// Returns the name at `index` as parts to concatenate.
    pub fn name(&self, index: usize) -> [&[u8]; 3] {
        self.at(self.starts[index]).0
    }

    /// Returns what [`peek`] does for the entry at `index`.
    pub fn peek(&self, index: usize) -> (FileKind, u64, bool) {
        peek(self.at(self.starts[index]).1)
    }

    /// Returns all entries.
    pub fn iter(&self) -> impl Iterator<Item = Entry> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Returns the approximate heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.full.len() * CHUNK_BYTES + self.last.len() + size_of_val(&*self.starts)
    }
}

impl Extend<Entry> for Entries {
    fn extend<T: IntoIterator<Item = Entry>>(&mut self, entries: T) {
        for entry in entries {
            self.push(&entry);
        }
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<T: IntoIterator<Item = Entry>>(entries: T) -> Entries {
        let mut all = Entries::default();
        all.extend(entries);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{Attr, Node, Time};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// The long version makes a few dozen entries fill a chunk.
    fn entry((size, name): (u64, &String)) -> Entry {
        let locator = format!("dir/{name}").into();
        let version = vec![b'v'; 1000].into();
        Entry { name: name.clone().into(), node: Node { locator, version, attr: Attr::object(size, Time::default()) } }
    }

    proptest! {
        #[test]
        fn a_list_acts_like_a_map(names in vec("[ab]{1,6}", 0..99), removed in vec("[ab]{0,6}", 0..9)) {
            let added = Vec::from_iter((0..).zip(&names).map(entry));
            let mut entries = Entries::from_iter(added.clone());
            prop_assert!(entries.iter().eq(added.clone()));
            let mut map = BTreeMap::from_iter(added.into_iter().map(|entry| (entry.name.clone(), entry)));
            entries.sort();
            let mut changed = entries.clone();
            let before = map.clone();
            changed.remove(removed.iter().map(String::as_bytes));
            removed.iter().for_each(|name| drop(map.remove(name.as_bytes())));
            prop_assert!(entries.iter().eq(before.into_values()) && changed.iter().eq(map.values().cloned()));
            for name in names.iter().chain(&removed).map(String::as_bytes) {
                prop_assert_eq!(changed.index_of(name).map(|index| changed.get(index)), map.get(name).cloned());
            }
        }
    }
}
