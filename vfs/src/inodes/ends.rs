//! Remembers how a file began and ended when a read-only mount served it.
//!
//! A program follows a log, and the cache evicts the bytes that it has read. When the log grows,
//! nothing else is left to show that this was an append and not a rewrite. Any file may be a log,
//! so the record is small enough for every inode.
//!
//! Concurrent reads may mix their records. Such a record matches nothing, which is the safe
//! outcome.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use xxhash_rust::xxh3::xxh3_64;

/// The most bytes that a [`Fingerprint`] covers.
pub const FINGERPRINT_BYTES: usize = 4096;
/// The length takes the low bits of a fingerprint, and the hash takes the others.
const LENGTH_MASK: u32 = (2 * FINGERPRINT_BYTES - 1) as u32;

/// The length of some bytes, and 19 bits of their hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(u32);

impl Fingerprint {
    /// Returns the fingerprint of up to [`FINGERPRINT_BYTES`] bytes.
    pub fn of(bytes: &[u8]) -> Fingerprint {
        Fingerprint(xxh3_64(bytes) as u32 & !LENGTH_MASK | bytes.len() as u32)
    }

    fn length(self) -> u64 {
        (self.0 & LENGTH_MASK).into()
    }
}

/// The first and the last bytes of a file, as they were last served.
#[derive(Debug, Default)]
pub struct ServedEnds {
    head: AtomicU32,
    tail: AtomicU32,
    /// The size of the file when its tail was served.
    size: AtomicU64,
}

impl ServedEnds {
    /// Records the first bytes.
    pub fn record_head(&self, head: Fingerprint) {
        self.head.store(head.0, Relaxed);
    }

    /// Records the last bytes of a file that has `size` bytes.
    pub fn record_tail(&self, tail: Fingerprint, size: u64) {
        self.tail.store(tail.0, Relaxed);
        self.size.store(size, Relaxed);
    }

    /// Returns the range and the fingerprint of the first bytes, if they have been served.
    pub fn head(&self) -> Option<(Range<u64>, Fingerprint)> {
        let head = Fingerprint(self.head.load(Relaxed));
        (head.length() > 0).then_some((0..head.length(), head))
    }

    /// Like [`ServedEnds::head`], for the last bytes.
    pub fn tail(&self) -> Option<(Range<u64>, Fingerprint)> {
        let tail = Fingerprint(self.tail.load(Relaxed));
        let size = self.size.load(Relaxed);
        (tail.length() > 0).then_some((size.saturating_sub(tail.length())..size, tail))
    }
}
