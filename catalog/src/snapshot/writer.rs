//! Cuts sorted entries into a tree of pages, and collects the new pages in packs. It does no I/O.
//!
//! A page ends where the hash of a key says so, as in a prolly tree (Noms, "Prolly Trees:
//! Probabilistic B-Trees", 2016). A change therefore moves no distant boundary, and all other pages
//! keep their hashes. Changing these rules changes every digest.

use super::page::{Hash, Totals, hash};
use bytes::Bytes;
use efc_common::Result;
use efc_proto::index::{Branch, PageContent, Place, StoredPage};
use prost::Message as _;
use std::collections::{BTreeSet, HashMap};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The least number of items in a leaf, and how many more it has on average. Small leaves make
/// changes cheap.
const LEAF_ITEMS: (usize, u64) = (192, 256);
/// The same for all other pages. Three levels then hold hundreds of millions of entries.
const BRANCH_ITEMS: (usize, u64) = (512, 512);
/// A page with long keys ends at this size.
const PAGE_BYTES: usize = 256 << 10;
/// What an item costs beyond its key and value, with its place.
const ITEM_BYTES: usize = 40;
const PACK_BYTES: usize = 16 << 20;
const COMPRESSION_LEVEL: i32 = 1;

/// The unfinished page at one height.
#[derive(Default)]
struct Level {
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
    places: Vec<Place>,
    totals: Totals,
    bytes: usize,
}

/// Builds one index.
pub(super) struct TreeWriter {
    levels: Vec<Level>,
    /// The pages of an earlier snapshot.
    known: HashMap<Hash, Place>,
    compressor: zstd::bulk::Compressor<'static>,
    /// The id and the content of the pack that is being filled.
    pack: (u64, Vec<u8>),
    /// The packs that the caller has yet to store.
    pub(super) full: Vec<(u64, Vec<u8>)>,
    /// The packs that have pages of this index.
    pub(super) used: BTreeSet<u64>,
}

impl TreeWriter {
    pub(super) fn new(known: HashMap<Hash, Place>) -> Result<TreeWriter> {
        let compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
        let pack = (rand::random(), Vec::new());
        Ok(TreeWriter {
            levels: vec![Level::default()],
            known,
            compressor,
            pack,
            full: Vec::new(),
            used: BTreeSet::new(),
        })
    }

    /// Adds an entry, whose key must be greater than all earlier ones.
    pub(super) fn add(&mut self, key: Bytes, record: Bytes, totals: Totals) -> Result<()> {
        self.add_at(0, key, record, totals)
    }

    fn add_at(&mut self, height: usize, key: Bytes, value: Bytes, totals: Totals) -> Result<()> {
        let level = &mut self.levels[height];
        let (least, more) = if height == 0 { LEAF_ITEMS } else { BRANCH_ITEMS };
        let is_boundary = level.keys.len() + 1 >= least && xxh3_64_with_seed(&key, height as u64).is_multiple_of(more);
        level.bytes += key.len() + value.len() + ITEM_BYTES;
        level.totals = level.totals.plus(totals);
        level.keys.push(key);
        level.values.push(value);
        if is_boundary || level.bytes >= PAGE_BYTES { self.end_page(height) } else { Ok(()) }
    }

    /// Stores the page at `height`, and returns its first key, its hash and its place.
    fn seal(&mut self, height: usize) -> Result<(Bytes, Hash, Place)> {
        let Level { keys, values, places, .. } = std::mem::take(&mut self.levels[height]);
        let first = Bytes::copy_from_slice(keys.first().map_or(&[], |key| &key[..]));
        let content = PageContent { height: height as u32, keys, values }.encode_to_vec();
        let hash = hash(&content);
        let place = match self.known.get(&hash) {
            Some(place) => *place,
            None => {
                let stored =
                    self.compressor.compress(&StoredPage { content: content.into(), places }.encode_to_vec())?;
                let place = Place { pack: self.pack.0, offset: self.pack.1.len() as u64, length: stored.len() as u32 };
                self.pack.1.extend(stored);
                place
            }
        };
        if self.pack.1.len() >= PACK_BYTES {
            self.full.push(std::mem::replace(&mut self.pack, (rand::random(), Vec::new())));
        }
        self.used.insert(place.pack);
        Ok((first, hash, place))
    }

    fn end_page(&mut self, height: usize) -> Result<()> {
        let totals @ Totals { entries, blocks, name_bytes_max } = self.levels[height].totals;
        let (first, hash, place) = self.seal(height)?;
        self.levels.resize_with(self.levels.len().max(height + 2), Level::default);
        self.levels[height + 1].places.push(place);
        let branch = Branch { hash: hash.to_vec().into(), entries, blocks, name_bytes_max };
        self.add_at(height + 1, first, branch.encode_to_vec().into(), totals)
    }

    /// Ends all pages, and returns the hash and the place of the top one.
    pub(super) fn finish(&mut self) -> Result<(Hash, Place)> {
        let mut height = 0;
        while height + 1 < self.levels.len() {
            if !self.levels[height].keys.is_empty() {
                self.end_page(height)?;
            }
            height += 1;
        }
        let (_, hash, place) = self.seal(height)?;
        self.full.extend(Some(std::mem::take(&mut self.pack)).filter(|(_, bytes)| !bytes.is_empty()));
        Ok((hash, place))
    }
}
