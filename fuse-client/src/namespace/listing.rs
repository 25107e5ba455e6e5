//! A directory's entries as an immutable snapshot: sorted by name, with the time until which it may be believed.
//! Every open directory reads the snapshot it began with, so offsets are stable whatever changes meanwhile. Where names change under us, offsets are made of the names
//! themselves: so they also lead on in another snapshot, which a successor process has.

use super::Seen;
use bytes::Bytes;
use efc_common::node::{Entry, FileKind};
use efc_common::packed::{base_of, pack, peek, put_bytes, take_bytes, unpack};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A snapshot of a directory.
#[derive(Debug)]
pub struct Listing {
    entries: Arc<Entries>,
    /// Version given by the worker; 0 when the origin was asked directly.
    pub version: u64,
    seen: Seen,
}

/// Entries by name, in few bytes ([`efc_common::packed`]).
#[derive(Debug)]
struct Entries {
    /// What all names begin and end with; each has only the rest.
    head: Bytes,
    tail: Bytes,
    base: Bytes,
    packed: Box<[u8]>,
    /// Where each begins. A listing has two million names at most, and less than 2 KiB for each.
    starts: Box<[u32]>,
    /// Their places in the order of positions that are made of names; made when it is needed.
    by_position: OnceLock<Box<[u32]>>,
}

impl Entries {
    /// What the entry that begins here has of its name, and its node.
    fn rest(&self, start: u32) -> (&[u8], &[u8]) {
        let mut from = &self.packed[start as usize..];
        (take_bytes(&mut from), from)
    }

    fn name(&self, start: u32) -> Bytes {
        [&self.head[..], self.rest(start).0, &self.tail[..]].concat().into()
    }

    fn get(&self, i: usize) -> Entry {
        let (middle, mut node) = self.rest(self.starts[i]);
        unpack(&mut node, &self.base, &[&self.head, middle, &self.tail])
    }
}

impl Listing {
    /// A snapshot of `entries` (any order, unique names) as the origin was seen.
    pub fn new(mut entries: Vec<Entry>, version: u64, seen: Seen) -> Self {
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let base = entries.first().map_or(&[][..], |e| base_of(&e.node.locator, &e.name));
        let (head, tail) = common(&entries);
        let (mut packed, mut starts) = (Vec::new(), Vec::with_capacity(entries.len()));
        for e in &entries {
            starts.push(packed.len() as u32);
            put_bytes(&mut packed, &e.name[head.len()..e.name.len() - tail.len()]);
            pack(&mut packed, base, &e.name, &e.node);
        }
        let entries = Entries {
            head,
            tail,
            base: Bytes::copy_from_slice(base),
            packed: packed.into(),
            starts: starts.into(),
            by_position: OnceLock::new(),
        };
        Listing { entries: Arc::new(entries), version, seen }
    }

    /// The same entries, confirmed by the origin.
    pub fn renewed(&self, seen: Seen) -> Self {
        Listing { entries: self.entries.clone(), version: self.version, seen }
    }

    /// The entry of a name.
    pub fn find(&self, wanted: &[u8]) -> Option<Entry> {
        self.place_of(wanted).map(|place| self.get(place))
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.entries.starts.len()
    }

    /// The place of a name in the order of names.
    pub fn place_of(&self, wanted: &[u8]) -> Option<usize> {
        let Entries { head, tail, starts, .. } = &*self.entries;
        let wanted = wanted.strip_prefix(&head[..])?.strip_suffix(&tail[..])?;
        let order = |start: &u32| self.entries.rest(*start).0.iter().chain(tail).cmp(wanted.iter().chain(tail));
        starts.binary_search_by(order).ok()
    }

    /// All names, in order.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        self.entries.starts.iter().map(|start| self.entries.name(*start))
    }

    /// All entries, by name.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        (0..self.entries.starts.len()).map(|i| self.entries.get(i))
    }

    /// An entry by its place in the order of names.
    pub fn get(&self, place: usize) -> Entry {
        self.entries.get(place)
    }

    /// Kind, length and [`efc_common::node::Attr::partial`] of an entry. This takes a fraction of the time
    /// of [`Listing::get`]. `name` gets its name.
    pub fn peek(&self, place: usize, name: &mut Vec<u8>) -> (FileKind, u64, bool) {
        let Entries { head, tail, starts, .. } = &*self.entries;
        let (middle, node) = self.entries.rest(starts[place]);
        name.clear();
        [head, middle, tail].into_iter().for_each(|part| name.extend(part));
        peek(node)
    }

    /// The places of the entries after a position, each with its own position; the first are those after 0. `by_name`: positions are made of names and are the same in all
    /// snapshots of a directory, else they count.
    pub fn after(&self, position: u64, by_name: bool) -> Box<dyn Iterator<Item = (u64, usize)> + '_> {
        let entries = &*self.entries;
        if !by_name {
            let first = usize::try_from(position).unwrap_or(usize::MAX);
            return Box::new((first..entries.starts.len()).map(|i| (i as u64 + 1, i)));
        }
        let order = entries.by_position.get_or_init(|| {
            let mut all: Vec<_> = (0u32..).zip(self.names()).map(|(i, name)| (position_of(&name), i)).collect();
            all.sort_unstable();
            all.into_iter().map(|(_, i)| i).collect()
        });
        let position_at = |i: &u32| position_of(&entries.name(entries.starts[*i as usize]));
        let first = order.partition_point(|i| position_at(i) <= position);
        Box::new(order[first..].iter().map(move |i| (position_at(i), *i as usize)))
    }

    /// What the origin's word is worth.
    pub fn seen(&self) -> Seen {
        self.seen
    }

    /// How much longer it may be believed; zero when it is too old.
    pub fn freshness(&self) -> Duration {
        self.seen.fresh_until.saturating_duration_since(Instant::now())
    }

    /// Approximate heap bytes.
    pub fn bytes(&self) -> u64 {
        (self.entries.packed.len() + 2 * size_of_val(&*self.entries.starts)) as u64
    }
}

/// What all names begin and end with. They are in order.
fn common(entries: &[Entry]) -> (Bytes, Bytes) {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Default::default() };
    let alike = |a: &mut dyn Iterator<Item = (&u8, &u8)>| a.take_while(|(a, b)| a == b).count();
    let head = alike(&mut first.name.iter().zip(&last.name));
    let shortest = entries.iter().map(|e| e.name.len()).min().unwrap_or_default();
    let same = |e: &Entry| alike(&mut first.name.iter().rev().zip(e.name.iter().rev()));
    let tail = entries.iter().map(same).min().unwrap_or_default().min(shortest - head);
    // Copies: the names may be parts of a long answer.
    (Bytes::copy_from_slice(&first.name[..head]), Bytes::copy_from_slice(&first.name[first.name.len() - tail..]))
}

/// From 1 to 2^62: a file offset with room for what comes before the entries. Two names of one directory share it once in 4 billion directories of 2^15 names; of those one may be
/// passed over where a page ends between them.
fn position_of(name: &[u8]) -> u64 {
    (xxhash_rust::xxh3::xxh3_64(name) >> 2) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_by_name_and_ages() {
        let entry =
            |n: &'static str| Entry { name: Bytes::from_static(n.as_bytes()), node: super::super::tests::file(n, "1") };
        let l = Listing::new(
            vec![entry("b"), entry("a"), entry("c-d")],
            1,
            Seen::at(Instant::now(), Duration::from_secs(60)),
        );
        assert!(l.find(b"a").is_some() && l.find(b"c-d").is_some() && l.find(b"c").is_none());
        assert_eq!(l.names().collect::<Vec<_>>(), ["a", "b", "c-d"]);
        assert!(l.entries().all(|e| e.node.locator == e.name));
        let nested = ["a", "aa", "aab", "aaba"].map(entry).to_vec();
        let nested = Listing::new(nested, 1, l.seen());
        assert!(["a", "aa", "aab", "aaba"].iter().all(|n| nested.find(n.as_bytes()).is_some_and(|e| e.name == *n)));
        assert!(["", "b", "aaa", "aabaa"].iter().all(|n| nested.find(n.as_bytes()).is_none()));
        assert!(l.freshness() > Duration::from_secs(50));
        assert_eq!(l.renewed(Seen::at(Instant::now(), Duration::ZERO)).freshness(), Duration::ZERO);
    }

    #[test]
    fn positions_of_names_lead_on_in_another_snapshot() {
        let entry = |n: usize| Entry { name: format!("f{n}").into(), node: super::super::tests::file("f", "1") };
        let seen = Seen::at(Instant::now(), Duration::ZERO);
        let all = Listing::new((0..100).map(entry).collect(), 1, seen);
        let mut first: Vec<_> = all.after(0, true).take(40).map(|(p, i)| (p, all.get(i).name)).collect();
        let (position, _) = first.last().cloned().expect("forty");
        // Those that were read are removed meanwhile.
        let rest = (0..100).map(entry).filter(|e| !first.iter().any(|(_, n)| *n == e.name));
        let rest = Listing::new(rest.collect(), 2, seen);
        first.extend(rest.after(position, true).map(|(p, i)| (p, rest.get(i).name)));
        let mut names: Vec<_> = first.into_iter().map(|(_, n)| n).collect();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 100);
        assert_eq!(all.after(98, false).map(|(p, _)| p).collect::<Vec<_>>(), [99, 100]);
    }
}
