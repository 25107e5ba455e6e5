//! Appends the journal's frames through a shared mapping, because most requests add one, and a
//! system call would keep all others waiting for the journal's lock.
//!
//! The file is longer than its frames, and the mark [`END`] follows the last one. A reader takes
//! that for the length of a frame that the file is too short for, and so stops there.

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicU8, Ordering::Release};

const END: [u8; 4] = u32::MAX.to_le_bytes();
/// The file grows by multiples of this, which is a multiple of every page size.
const STEP_BYTES: u64 = 64 << 10;

/// A mapped range of the file. Its pages are allocated, so that no access can fail.
struct MappedRange {
    start: NonNull<u8>,
    range: Range<u64>,
}

// SAFETY: A mapping belongs to the process, so any thread may use and unmap it.
unsafe impl Send for MappedRange {}

impl MappedRange {
    fn around(file: &File, wanted: &Range<u64>) -> io::Result<MappedRange> {
        let range = wanted.start / STEP_BYTES * STEP_BYTES..wanted.end.next_multiple_of(STEP_BYTES);
        let bytes = range.end - range.start;
        fallocate(file, FallocateFlags::empty(), range.start, bytes)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: The kernel chooses the address.
        let start = unsafe { mmap(null_mut(), bytes as usize, access, flags, file, range.start) }?;
        Ok(MappedRange { start: NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?, range })
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: The range is mapped, other processes only read the file, and it never shrinks.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), (self.range.end - self.range.start) as usize) }
    }
}

impl Drop for MappedRange {
    fn drop(&mut self) {
        // SAFETY: The mapping belongs to this value, and nothing borrows it.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), (self.range.end - self.range.start) as usize) };
    }
}

/// The in-memory file of a journal.
pub(super) struct JournalFile {
    file: File,
    /// Where the last frame ends.
    pub(super) end: u64,
    window: Option<MappedRange>,
}

impl JournalFile {
    /// Creates a file that starts with `head`.
    pub(super) fn create(head: &[u8]) -> io::Result<JournalFile> {
        let file = File::from(memfd_create("efc-nodes", MemfdFlags::CLOEXEC)?);
        file.write_all_at(&[head, &END].concat(), 0)?;
        Ok(JournalFile { file, end: head.len() as u64, window: None })
    }

    /// Returns a file that cannot grow.
    #[cfg(test)]
    pub(super) fn full() -> JournalFile {
        JournalFile { file: File::options().write(true).open("/dev/full").expect("open"), end: 0, window: None }
    }

    /// Appends a frame with `records`. Whenever the process dies, the file has all or none of them.
    pub(super) fn append(&mut self, records: &[u8]) -> io::Result<()> {
        let length = records.len() as u32;
        let [low @ .., high] = length.to_le_bytes();
        let end = self.end + 8 + u64::from(length);
        let wanted = self.end..end + END.len() as u64;
        let window = match &mut self.window {
            Some(window) if wanted.end <= window.range.end => window,
            other => other.insert(MappedRange::around(&self.file, &wanted)?),
        };
        let at = (self.end - window.range.start) as usize;
        let (head, mut rest) = window.bytes()[at..].split_at_mut(END.len());
        for piece in [records, &(!length).to_le_bytes(), &END] {
            io::Write::write_all(&mut rest, piece)?;
        }
        head[..3].copy_from_slice(&low);
        // Until this last byte changes, the length is still far beyond the end of the file.
        // SAFETY: The byte is borrowed exclusively.
        unsafe { AtomicU8::from_ptr(&raw mut head[3]) }.store(high, Release);
        self.end = end;
        Ok(())
    }
}

impl AsFd for JournalFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::take_frame;

    fn frames(bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut rest = &bytes[4..];
        std::iter::from_fn(|| take_frame(&mut rest).expect("a frame").map(<[u8]>::to_vec)).collect()
    }

    #[test]
    fn a_frame_counts_only_with_the_last_byte_that_is_written() {
        let mut journal = JournalFile::create(b"head").expect("create");
        let mut written = Vec::new();
        let step = STEP_BYTES as usize;
        for length in [1, step - 25, 1, 2, 3 * step, 300, step] {
            let begun = journal.end as usize;
            written.push(vec![length as u8; length]);
            journal.append(&written[written.len() - 1]).expect("append");
            let mut bytes = vec![0; journal.file.metadata().expect("length").len() as usize];
            journal.file.read_exact_at(&mut bytes, 0).expect("read");
            assert!(frames(&bytes) == written, "{length}");
            for unwritten in (0..4).rev() {
                bytes[begun + unwritten] = 0xff;
                assert!(frames(&bytes) == written[..written.len() - 1], "{length}");
            }
        }
    }
}
