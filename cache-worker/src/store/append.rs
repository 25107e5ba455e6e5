//! Places the short segments of a memory tier, such as small files, in large folios.
//!
//! On a tmpfs with `huge=within_size`, the kernel allocates the largest folios that end within the
//! file. A short write into a hole in the middle of the file would get a folio far larger than its
//! data. A write past the end gets folios that fit exactly, such as 64, 32 and 16 KiB for a segment
//! of 112 KiB. Writing them takes about half the CPU time of 28 separate pages (decision 0009).
//!
//! Every short segment is therefore appended to the file, and offsets are never reused. The
//! segment's slot still identifies it in the table. At 100,000 new segments per second, the offsets
//! last for five years.

use std::fs::File;
use std::io;

use efc_common::block::SEGMENT_BYTES;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};

use super::slab::punch;
use super::table::cost;
use super::whole::{allocated_bytes, large_folio_file};

/// Chooses the offsets of short segments in a tier's data file.
pub(super) struct Appender {
    /// The offset of the latest segment.
    latest: Mutex<u64>,
    /// The offset of the segment in each slot. Only even slots hold short segments.
    offsets: Mutex<Vec<u64>>,
}

impl Appender {
    /// Creates an empty data file, and checks that the kernel allocates its folios as expected.
    ///
    /// # Errors
    /// Fails if a private tmpfs cannot be created, if the size of files is limited, or if the
    /// folios do not fit the data.
    pub(super) fn create() -> io::Result<(Appender, File)> {
        const TEST_BYTES: u32 = 115_000;
        if getrlimit(Resource::Fsize).current.is_some() {
            return Err(io::Error::other("the size of files is limited (ulimit -f)"));
        }
        let appender = Appender { latest: Mutex::new(0), offsets: Mutex::default() };
        let file = large_folio_file()?;
        let at = *appender.next(0);
        rustix::io::pwrite(&file, &vec![0; TEST_BYTES as usize], at)?;
        let taken = allocated_bytes(&file)?;
        punch(&file, at, 1)?;
        if taken != cost(TEST_BYTES) {
            return Err(io::Error::other(format!("a test segment of {TEST_BYTES} bytes used {taken}")));
        }
        Ok((appender, file))
    }

    /// Assigns a new offset to `slot`, which is never 0. Hold the guard until the segment is
    /// written, because a later segment would move the end of the file past this one.
    pub(super) fn next(&self, slot: u32) -> MutexGuard<'_, u64> {
        let mut latest = self.latest.lock();
        // Align to twice the maximum length. Any folio that reached into the hole before the
        // segment would then also pass the end of the file, which the kernel does not allow.
        *latest += 2 * SEGMENT_BYTES as u64;
        let mut offsets = self.offsets.lock();
        let index = slot as usize / 2;
        if offsets.len() <= index {
            offsets.resize(index + 1, 0);
        }
        offsets[index] = *latest;
        latest
    }

    /// Returns the offset that [`Appender::next`] last assigned to `slot`.
    pub(super) fn offset(&self, slot: u32) -> u64 {
        self.offsets.lock()[slot as usize / 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_take_exactly_their_pages_even_after_a_hole() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let (appender, file) = Appender::create().expect("the kernel should fit folios to the data");
        let mut kept = 0;
        for (n, len) in (1..SEGMENT_BYTES).step_by(4001).chain([SEGMENT_BYTES - 1; 8]).enumerate() {
            let at = *appender.next(0);
            rustix::io::pwrite(&file, &vec![1; len as usize], at).expect("write");
            assert_eq!(allocated_bytes(&file).expect("stat"), kept + cost(len), "{len} bytes");
            if n % 5 == 0 {
                kept += cost(len);
            } else {
                punch(&file, at, 1).expect("punch");
            }
        }
    }
}
