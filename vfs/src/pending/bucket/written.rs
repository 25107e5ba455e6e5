//! Remembers the content of the objects that this mount has just stored.
//!
//! Programs append to a log, read a file back or fill the mapping of a sparse file right after its
//! commit. None of that should download what the mount has just uploaded.
//!
//! - A small file or a log stays in memory.
//! - A large file stays in its staging file until `offers` has given it to the workers.
//! - Holes stay known as such.
//!
//! An entry describes one version of an object, so it cannot become wrong and needs no lease.

use super::file::{Base, FileInner};
use super::holes::zeros;
use super::space::StagingSpace;
use super::staging::read_staged;
use crate::attribute_cache::{AttributeCache, Fact};
use crate::pending::extents::ContentRange;
use crate::pending::staged_file::StagedFile;
use crate::validity::Stamp;
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::Node;
use efc_proto::data::Part;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The most holes and staged ranges that are remembered of one object.
const RANGES_MAX: usize = 4096;
/// Downloading less than this costs no more than a further request.
const SKIPPED_BYTES_MIN: u64 = 256 << 10;
/// The memory that the length and the ETag of a part take.
const PART_RECORD_BYTES: usize = 96;

/// Where the staged ranges of a stored object still are, at their offsets in the file.
#[derive(Clone)]
enum Kept {
    Memory(Bytes),
    File(Weak<StagedFile>),
}

/// The ranges of an object that the store need not send. Each list is in order.
#[derive(Clone, Default)]
pub(super) struct KnownRanges {
    staged: Vec<Range<u64>>,
    holes: Vec<Range<u64>>,
}

/// What this mount knows about the content of one version of an object.
#[derive(Clone)]
pub(super) struct Written {
    pub(super) node: Node,
    /// The parts of its upload, if it had several.
    pub(super) parts: Vec<Part>,
    known: KnownRanges,
    kept: Kept,
}

impl Fact for Written {
    fn heap_bytes(&self) -> usize {
        let data = if let Kept::Memory(data) = &self.kept { data.len() } else { 0 };
        let ranges = self.known.staged.len() + self.known.holes.len();
        size_of::<Written>() + data + ranges * size_of::<Range<u64>>() + self.parts.len() * PART_RECORD_BYTES
    }
}

/// Returns what the sorted `ranges` have of `wanted`.
fn within(ranges: &[Range<u64>], wanted: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let first = ranges.partition_point(|range| range.end <= wanted.start);
    let overlapping = ranges[first..].iter().take_while(move |range| range.start < wanted.end);
    overlapping.map(move |range| range.start.max(wanted.start)..range.end.min(wanted.end))
}

impl Written {
    /// Returns the ranges whose data is still here.
    pub(super) fn staged(&self) -> &[Range<u64>] {
        match &self.kept {
            Kept::File(file) if file.strong_count() == 0 => &[],
            _ => &self.known.staged,
        }
    }

    /// Returns the known parts of `range` in order, and whether each is a hole. If there are gaps
    /// between them, short parts are left out, because each would split a request in two.
    fn known_within(&self, range: Range<u64>) -> Vec<(Range<u64>, bool)> {
        let mut known = Vec::from_iter(within(&self.known.holes, range.clone()).map(|hole| (hole, true)));
        known.extend(within(self.staged(), range.clone()).map(|staged| (staged, false)));
        known.sort_by_key(|(part, _)| part.start);
        let known_bytes: u64 = known.iter().map(|(part, _)| part.end - part.start).sum();
        if known_bytes < range.end - range.start {
            known.retain(|(part, _)| part.end - part.start >= SKIPPED_BYTES_MIN);
        }
        known
    }

    /// Returns whether a read of `range` is better served from here than through the caches. They
    /// would download the holes, but they read ahead.
    pub(super) fn serves(&self, range: Range<u64>) -> bool {
        let known = self.known_within(range.clone());
        let known_bytes: u64 = known.iter().map(|(part, _)| part.end - part.start).sum();
        known_bytes == range.end - range.start || known.iter().any(|(_, is_hole)| *is_hole)
    }

    /// Reads `range`, and calls `fetch` for the parts that are unknown.
    pub(super) async fn read<F>(&self, range: Range<u64>, fetch: impl Fn(Range<u64>) -> F) -> Result<Vec<Bytes>>
    where
        F: Future<Output = Result<Vec<Bytes>>>,
    {
        let known = self.known_within(range.clone());
        let file = if let Kept::File(file) = &self.kept { file.upgrade() } else { None };
        let mut out = Vec::new();
        let mut at = range.start;
        for (part, is_hole) in known {
            let data = match (&self.kept, &file) {
                _ if is_hole => zeros(part.end - part.start).collect(),
                (Kept::Memory(data), _) => vec![data.slice(part.start as usize..part.end as usize)],
                (Kept::File(_), Some(file)) => vec![read_staged(file.clone(), part.clone()).await?],
                (Kept::File(_), None) => continue,
            };
            if at < part.start {
                out.extend(fetch(at..part.start).await?);
            }
            out.extend(data);
            at = part.end;
        }
        if at < range.end {
            out.extend(fetch(at..range.end).await?);
        }
        Ok(out)
    }
}

/// The latest [`Written`] of each key. The oldest entries make room for new ones.
pub(super) struct WrittenFiles {
    cache: Arc<AttributeCache>,
    space: Arc<StagingSpace>,
}

impl WrittenFiles {
    pub(super) fn new(space: Arc<StagingSpace>) -> WrittenFiles {
        WrittenFiles { cache: AttributeCache::new(0, Duration::ZERO), space }
    }

    /// Returns what is known about one version of an object.
    pub(super) fn get(&self, locator: &Bytes, version: &Bytes) -> Option<Arc<Written>> {
        let (written, _) = self.cache.get::<Written>(locator)?;
        (written.node.version == version).then_some(written)
    }

    /// Returns the object that this mount has last stored at `locator`, and how long ago.
    pub(super) fn latest(&self, locator: &Bytes) -> Option<(Node, Duration)> {
        let (written, stamp) = self.cache.get::<Written>(locator)?;
        Some((written.node.clone(), stamp.asked.elapsed()))
    }

    /// Returns whether the object that this mount has last stored at `locator` is all in memory.
    pub(super) fn is_in_memory(&self, locator: &Bytes) -> bool {
        self.cache.get::<Written>(locator).is_some_and(|(written, _)| matches!(written.kept, Kept::Memory(_)))
    }

    fn insert(&self, written: Written) {
        let locator = written.node.locator.clone();
        self.cache.resize(self.space.spare_memory());
        self.cache.insert(&locator, written, Stamp::now(Duration::ZERO));
    }

    /// Remembers all `data` of the object `node`, unless that would displace most other entries.
    pub(super) fn keep_whole(&self, node: &Node, data: &[Bytes]) {
        let size = data.iter().map(|piece| piece.len() as u64).sum();
        if size <= self.space.spare_memory() / 4 * 3 {
            // Copy even a single piece, because it can keep a much larger buffer alive.
            let data = Bytes::from(data.concat());
            let known = KnownRanges { staged: Vec::from_iter(std::iter::once(0..size)), holes: Vec::new() };
            self.insert(Written { node: node.clone(), parts: Vec::new(), known, kept: Kept::Memory(data) });
        }
    }

    /// Returns what will be known about a dirty file's next object. Ask before the commit, which
    /// changes the file's base.
    pub(super) fn known_ranges(&self, inner: &FileInner) -> KnownRanges {
        let earlier = inner.base.as_ref().and_then(|base| self.get(&base.locator, &base.version));
        let earlier_holes = earlier.as_ref().map_or(&[][..], |earlier| &earlier.known.holes);
        let mut known = KnownRanges::default();
        for piece in inner.extents.pieces(0..inner.extents.size()) {
            match piece {
                ContentRange::Staged(range) => known.staged.push(range),
                ContentRange::Zero(range) => known.holes.push(range),
                ContentRange::Base(range) => known.holes.extend(within(earlier_holes, range)),
                ContentRange::Released(_) => {}
            }
        }
        known.staged.truncate(RANGES_MAX);
        known.holes.truncate(RANGES_MAX);
        known
    }

    /// Remembers the `known` ranges of the object `node`. The staged ones last as long as `file`.
    /// Returns false if all of its content is known already.
    pub(super) fn keep_ranges(
        &self,
        node: &Node,
        parts: Vec<Part>,
        known: KnownRanges,
        file: Option<&Arc<StagedFile>>,
    ) -> bool {
        if self.get(&node.locator, &node.version).is_some_and(|written| matches!(written.kept, Kept::Memory(_))) {
            return false;
        }
        let kept = Kept::File(file.map(Arc::downgrade).unwrap_or_default());
        self.insert(Written { node: node.clone(), parts, known, kept });
        true
    }

    /// Learns that the object `copy` has the content of `original`.
    pub(super) fn copied(&self, original: &Base, copy: &Node, parts: Vec<Part>) {
        if let Some(written) = self.get(&original.locator, &original.version) {
            self.insert(Written { node: copy.clone(), parts, ..Written::clone(&written) });
        }
    }

    /// Forgets a key that has been removed.
    pub(super) fn forget(&self, locator: &Bytes) {
        if self.cache.get::<Written>(locator).is_some() {
            self.cache.invalidate::<Written>(locator);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::node::Attr;

    const UNIT: u64 = SKIPPED_BYTES_MIN;

    /// Returns ten units with the letters a to j, of which b, c and h are staged, and d, e and j
    /// are holes.
    fn written(unit: u64) -> Written {
        let attr = Attr::object(10 * unit, Default::default());
        let node = Node { locator: "key".into(), version: "1".into(), attr };
        let staged = vec![unit..3 * unit, 7 * unit..8 * unit];
        let holes = vec![3 * unit..5 * unit, 9 * unit..10 * unit];
        let data = Vec::from_iter((0..10 * unit).map(|at| b'a' + (at / unit) as u8));
        Written { node, parts: Vec::new(), known: KnownRanges { staged, holes }, kept: Kept::Memory(data.into()) }
    }

    /// Returns one byte of each unit in `range`, which is a question mark if it was fetched.
    async fn read(written: &Written, range: Range<u64>) -> Vec<u8> {
        let unit = written.node.attr.size / 10;
        let fetch = |range: Range<u64>| async move { Ok(vec![Bytes::from("?".repeat(range.count()))]) };
        let data = written.read(range.start * unit..range.end * unit, fetch).await.expect("read").concat();
        data.into_iter().step_by(unit as usize).collect()
    }

    #[tokio::test]
    async fn a_read_fetches_only_what_is_unknown() {
        let in_memory = written(UNIT);
        let released = Written { kept: Kept::File(Weak::new()), ..in_memory.clone() };
        assert_eq!(read(&in_memory, 0..10).await, b"?bc\0\0??h?\0");
        assert_eq!(read(&in_memory, 2..6).await, b"c\0\0?");
        assert_eq!(read(&released, 0..9).await, b"???\0\0????");
        let serves = |range: Range<u64>| in_memory.serves(range.start * UNIT..range.end * UNIT);
        assert_eq!([1..3, 0..3, 4..7, 5..7].map(serves), [true, false, true, false]);
        assert!(!released.serves(UNIT..3 * UNIT));
    }

    #[tokio::test]
    async fn short_holes_do_not_split_a_request() {
        let tiny = written(1);
        assert_eq!(read(&tiny, 0..10).await, b"??????????");
        assert_eq!(read(&tiny, 2..5).await, b"c\0\0");
        assert!(tiny.serves(2..5) && !tiny.serves(0..10));
    }
}
