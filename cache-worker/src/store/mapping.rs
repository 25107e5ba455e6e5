//! Maps the files of a memory tier, so that TLS can encrypt cached data without copying it first.
//!
//! The files are sparse and grow with the tier, so they are mapped in windows of 1 GiB as needed. A
//! window stays mapped until the tier is dropped. Mapped pages appear in the worker's `RssShmem`,
//! although they take no extra memory.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::c_void;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

use efc_common::block::SEGMENT_BYTES;
use parking_lot::Mutex;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};

const WINDOW_BYTES: usize = 1 << 30;

/// The read-only windows into the files of one tier.
#[derive(Default)]
pub(super) struct Mapping {
    /// The windows, keyed by file and offset.
    windows: Mutex<HashMap<(RawFd, u64), Window>>,
}

struct Window(*mut c_void);

// SAFETY: A mapping belongs to the process, so any thread may unmap it.
unsafe impl Send for Window {}

impl Mapping {
    /// Returns the content of the slot at `offset`, or `None` if the file cannot be mapped.
    ///
    /// # Safety
    /// The whole slot must have been written, and must not change while the result is in use. The
    /// file must stay open for as long as `self` is used.
    pub(super) unsafe fn slot(&self, file: BorrowedFd<'_>, offset: u64) -> Option<&[u8]> {
        assert!(offset.is_multiple_of(SEGMENT_BYTES.into()), "no slot starts at {offset}");
        let inside = offset % WINDOW_BYTES as u64;
        let offset = offset - inside;
        let window = match self.windows.lock().entry((file.as_raw_fd(), offset)) {
            Entry::Occupied(known) => known.get().0,
            Entry::Vacant(new) => new.insert(Window::map(file, offset).ok()?).0,
        };
        // SAFETY: The window contains the slot and lives as long as `self`. The caller guarantees
        // that the bytes exist and do not change.
        Some(unsafe { std::slice::from_raw_parts(window.cast::<u8>().add(inside as usize), SEGMENT_BYTES as usize) })
    }
}

impl Window {
    fn map(file: BorrowedFd<'_>, offset: u64) -> rustix::io::Result<Window> {
        // SAFETY: This creates a new mapping, so no references into it exist.
        let at = unsafe { mmap(std::ptr::null_mut(), WINDOW_BYTES, ProtFlags::READ, MapFlags::SHARED, file, offset) }?;
        let window = Window(at);
        // SAFETY: Neither of the two hints below changes the content of the mapping.
        let advise = |advice| unsafe { madvise(at, WINDOW_BYTES, advice) };
        advise(Advice::LinuxDontDump)?;
        // khugepaged would merge several slots into one folio, and fill the holes between them. A
        // kernel without huge pages rejects the hint.
        advise(Advice::LinuxNoHugepage).or_else(|e| if e == rustix::io::Errno::INVAL { Ok(()) } else { Err(e) })?;
        Ok(window)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: Every slice of the window borrows the `Mapping` that owns it.
        let _ = unsafe { munmap(self.0, WINDOW_BYTES) };
    }
}
