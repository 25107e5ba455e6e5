//! Encodes and validates the pages of an index. This module does no I/O.
//!
//! The *path* of the top directory is empty, and all others have the form `/a/b`. An entry's *key*
//! is the path of its directory, a NUL and its name. The entries of a directory therefore lie
//! together, in the order of their names. The top directory has the empty key.

use super::damaged;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use efc_backend::checksum::{Algorithm, Checksum};
use efc_backend::names::NAME_BYTES_MAX;
use efc_common::Result;
use efc_common::node::{FileKind, Node};
use efc_common::source::SourceSpec;
use efc_proto::convert::{node_from_wire, node_to_wire, valid_name};
use efc_proto::data;
use efc_proto::index::{self, Branch, PageContent, Place, Record, StoredPage};
use prost::Message as _;

/// The unit of [`Totals::blocks`].
pub const BLOCK_BYTES: u64 = 4096;
pub(super) const KEY_BYTES_MAX: usize = 16 << 10;
/// The limit for a page, both before and after compression.
pub(super) const PAGE_BYTES_MAX: usize = 512 << 10;
const HEIGHT_MAX: u32 = 32;

/// The SHA-256 of a page's content.
pub(super) type Hash = [u8; 32];

/// The sums over some entries. They let a reader find an entry by its position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of entries.
    pub entries: u64,
    /// The space that they take when laid end to end. A file is padded to whole blocks, and a
    /// directory or symbolic link has one.
    pub blocks: u64,
    /// The length of the longest name.
    pub name_bytes_max: u32,
}

impl Totals {
    pub(super) fn of_entry(key: &[u8], kind: FileKind, size: u64) -> Totals {
        let blocks = match kind {
            FileKind::File => size.div_ceil(BLOCK_BYTES),
            FileKind::Directory | FileKind::Symlink => 1,
            _ => 0,
        };
        Totals { entries: 1, blocks, name_bytes_max: split_key(key).1.len() as u32 }
    }

    pub(super) fn of_branch(branch: &Branch) -> Totals {
        Totals { entries: branch.entries, blocks: branch.blocks, name_bytes_max: branch.name_bytes_max }
    }

    pub(super) fn plus(self, other: Totals) -> Totals {
        Totals {
            entries: self.entries.saturating_add(other.entries),
            blocks: self.blocks.saturating_add(other.blocks),
            name_bytes_max: self.name_bytes_max.max(other.name_bytes_max),
        }
    }
}

/// Returns the key of `name` in the directory at the path `dir`.
pub(super) fn key_in(dir: &[u8], name: &[u8]) -> Vec<u8> {
    [dir, b"\0", name].concat()
}

/// Returns the key of the entry at `path`.
pub(super) fn key_of(path: &[u8]) -> Vec<u8> {
    let mut key = path.to_vec();
    if let Some(slash) = key.iter_mut().rfind(|byte| **byte == b'/') {
        *slash = 0;
    }
    key
}

/// Returns the directory's path and the name.
pub(super) fn split_key(key: &[u8]) -> (&[u8], &[u8]) {
    key.iter().rposition(|byte| *byte == 0).map_or((key, &[]), |at| (&key[..at], &key[at + 1..]))
}

pub(super) fn path_of(key: &[u8]) -> Vec<u8> {
    key.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
}

/// Returns the locator that most entries have, and that their records therefore leave out.
fn usual_locator(source: &SourceSpec, key: &[u8], kind: FileKind) -> Vec<u8> {
    let top = source.path.as_bytes();
    let path = path_of(key);
    let has_slash = top.is_empty() || top.ends_with(b"/");
    let is_prefix = source.kind.is_object_store() && kind == FileKind::Directory && !key.is_empty();
    [top, &path[usize::from(has_slash).min(path.len())..], if is_prefix { b"/" } else { b"" }].concat()
}

/// What a record says about the content of its node.
#[derive(Debug, Default)]
pub(super) struct Content {
    /// The target of a symbolic link.
    pub(super) target: Bytes,
    pub(super) checksum: Option<Checksum>,
}

/// Encodes an entry of `source`, without what can change while the file stays the same.
pub(super) fn encode_record(source: &SourceSpec, key: &[u8], node: &Node, content: Content) -> Vec<u8> {
    let usual = usual_locator(source, key, node.attr.kind);
    let mut node = data::Node { atime_secs: None, atime_nanos: 0, used: None, ..node_to_wire(node) };
    if node.locator == usual {
        node.locator.clear();
    }
    let checksum = content.checksum.map(|Checksum { algorithm, sum, part_bytes }| index::Checksum {
        algorithm: algorithm as u32,
        sum,
        part_bytes,
    });
    Record { node: Some(node), target: content.target, checksum }.encode_to_vec()
}

/// Returns the node, whose locator may be left out, and its content.
pub(super) fn decode_record(value: Bytes) -> Result<(Node, Content)> {
    let record = Record::decode(value).map_err(|e| damaged("an entry is malformed").caused_by(e))?;
    let node = node_from_wire(record.node.unwrap_or_default()).map_err(|e| damaged(e.message()))?;
    if record.target.len() > BLOCK_BYTES as usize || node.attr.size > i64::MAX as u64 {
        return Err(damaged("an entry is too large"));
    }
    // A later release may know more algorithms. The file can be read without its checksum.
    let checksum = record.checksum.and_then(|index::Checksum { algorithm, sum, part_bytes }| {
        Some(Checksum { algorithm: *Algorithm::ALL.get(algorithm as usize)?, sum, part_bytes })
    });
    Ok((node, Content { target: record.target, checksum }))
}

/// Gives a decoded node of `source` its locator.
pub(super) fn locate(source: &SourceSpec, key: &[u8], node: &mut Node) {
    if node.locator.is_empty() {
        node.locator = usual_locator(source, key, node.attr.kind).into();
    }
}

/// A file, directory or other node of a snapshot.
#[derive(Debug, Clone)]
pub struct IndexEntry {
    /// The totals of all earlier entries. `entries` is this one's *rank*, which is 0 at the top.
    pub before: Totals,
    pub(super) key: Bytes,
    /// The node as the origin described it.
    pub node: Node,
    /// The target of a symbolic link.
    pub target: Bytes,
    pub(super) checksum: Option<Checksum>,
}

impl IndexEntry {
    /// Returns the path of the entry's directory. The top directory is its own.
    pub fn dir(&self) -> &[u8] {
        split_key(&self.key).0
    }

    /// Returns the entry's name.
    pub fn name(&self) -> Bytes {
        self.key.slice_ref(split_key(&self.key).1)
    }

    /// Returns the entry's path, which is empty or has the form `/a/b`.
    pub fn path(&self) -> Vec<u8> {
        path_of(&self.key)
    }
}

/// A page whose structure has been validated. Its items are entries if `height` is 0, and otherwise
/// the pages below it, each under its first key.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) height: u32,
    pub(super) keys: Vec<Bytes>,
    pub(super) values: Vec<Bytes>,
    pub(super) places: Vec<Place>,
    /// For each item, the totals of those before it. The last element is for the whole page.
    pub(super) before: Vec<Totals>,
    pub(super) heap_bytes: usize,
}

pub(super) fn hash(content: &[u8]) -> Hash {
    digest(&SHA256, content).as_ref().try_into().unwrap_or_default()
}

impl Page {
    /// Decodes the stored form of the page with the hash `expected`.
    pub(super) fn decode(stored: &[u8], expected: &[u8]) -> Result<Page> {
        let bytes = zstd::bulk::decompress(stored, PAGE_BYTES_MAX);
        let mut bytes = bytes.map_err(|e| damaged("a page cannot be decompressed").caused_by(e))?;
        bytes.shrink_to_fit();
        let page = StoredPage::decode(Bytes::from(bytes)).map_err(|e| damaged("a page is malformed").caused_by(e))?;
        if hash(&page.content) != expected {
            return Err(damaged("a page does not match its hash"));
        }
        Page::validate(page)
    }

    fn validate(StoredPage { content, places }: StoredPage) -> Result<Page> {
        let heap_bytes = content.len();
        let PageContent { height, keys, values } =
            PageContent::decode(content).map_err(|e| damaged("a page is malformed").caused_by(e))?;
        let has_places = places.len() == if height == 0 { 0 } else { keys.len() };
        if height > HEIGHT_MAX || keys.is_empty() || keys.len() != values.len() || !has_places {
            return Err(damaged("a page is malformed"));
        }
        if !keys.is_sorted_by(|a, b| a < b) || !keys.iter().all(is_valid_key) {
            return Err(damaged("a page has invalid names"));
        }
        let heap_bytes = heap_bytes + keys.len() * (2 * size_of::<Bytes>() + size_of::<Totals>());
        let mut page = Page { height, keys, values, places, before: Vec::new(), heap_bytes };
        let mut before = vec![Totals::default()];
        for at in 0..page.keys.len() {
            let own = match height {
                0 => decode_record(page.values[at].clone())
                    .map(|(node, _)| Totals::of_entry(&page.keys[at], node.attr.kind, node.attr.size))?,
                _ => Totals::of_branch(&page.branch(at)?),
            };
            before.push(before[at].plus(own));
        }
        page.before = before;
        Ok(page)
    }

    pub(super) fn totals(&self) -> Totals {
        self.before[self.keys.len()]
    }

    pub(super) fn branch(&self, at: usize) -> Result<Branch> {
        let branch = Branch::decode(self.values[at].clone()).ok();
        branch.filter(|b| b.hash.len() == size_of::<Hash>()).ok_or_else(|| damaged("a page has an invalid branch"))
    }

    /// Returns the entry `at` of a leaf that follows entries with the totals `start`.
    pub(super) fn entry(&self, source: &SourceSpec, at: usize, start: Totals) -> Result<IndexEntry> {
        // The node can outlive the cached page, and a slice would keep all of the page in memory.
        let key = self.keys[at].clone();
        let (mut node, Content { target, checksum }) = decode_record(self.values[at].to_vec().into())?;
        locate(source, &key, &mut node);
        if node.attr.kind == FileKind::File && !source.has_locator(&node.locator) {
            return Err(damaged("it names a file outside the source").with("path", path_of(&key).escape_ascii()));
        }
        node.attr.partial = false;
        node.attr.has_xattrs = false;
        Ok(IndexEntry { before: start.plus(self.before[at]), key, node, target, checksum })
    }
}

fn is_valid_key(key: &Bytes) -> bool {
    let (dir, name) = split_key(key);
    let is_name = name.len() <= NAME_BYTES_MAX && valid_name(&key.slice_ref(name));
    key.is_empty() || key.len() <= KEY_BYTES_MAX && is_name && !dir.contains(&0)
}

/// Reads every item of an uncompressed page as if its hash were right, and returns their number. A
/// fuzzer could not find such bytes otherwise.
#[cfg(test)]
pub(super) fn inspect_page(source: &SourceSpec, bytes: &[u8]) -> Result<usize> {
    let stored = StoredPage::decode(bytes).map_err(|e| damaged("a page is malformed").caused_by(e))?;
    let page = Page::validate(stored)?;
    if page.height == 0 {
        for at in 0..page.keys.len() {
            page.entry(source, at, Totals::default())?;
        }
    }
    Ok(page.keys.len())
}
