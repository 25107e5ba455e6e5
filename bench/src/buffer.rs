//! A page-aligned buffer for the timed reads.
//!
//! On an AMD EPYC (Zen 3), the kernel copies data three to four times as slowly if the destination
//! starts 16 bytes into a page. That is where glibc puts a large allocation, until the process has
//! freed one of its size. With a plain `Vec`, only the first tool of a run would pay for this.

use std::ops::{Deref, DerefMut, Range};

/// The size of a memory page.
pub(crate) const PAGE_BYTES: usize = 4096;

/// A byte slice that starts at a page boundary.
pub(crate) struct ReadBuffer {
    storage: Vec<u8>,
    aligned: Range<usize>,
}

impl ReadBuffer {
    /// Allocates `len` bytes.
    pub(crate) fn new(len: usize) -> ReadBuffer {
        let storage = vec![0; len + PAGE_BYTES];
        let address = storage.as_ptr().addr();
        let start = address.next_multiple_of(PAGE_BYTES) - address;
        ReadBuffer { storage, aligned: start..start + len }
    }
}

impl Deref for ReadBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.storage[self.aligned.clone()]
    }
}

impl DerefMut for ReadBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.storage[self.aligned.clone()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_start_at_a_page_and_have_the_requested_length() {
        for len in [1, 4096, 128 << 10, 1 << 20, 64 << 20] {
            let buffer = ReadBuffer::new(len);
            assert_eq!((buffer.as_ptr().addr() % PAGE_BYTES, buffer.len()), (0, len));
        }
    }
}
