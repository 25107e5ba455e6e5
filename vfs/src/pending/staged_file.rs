//! The encrypted local file that holds the unflushed data of a large file.
//!
//! The file is unlinked, but its blocks remain on the disk after it is closed. It is therefore
//! encrypted with a secret that only the processes of this mount know.
//!
//! Bytes that were never written read as garbage. Only the file's `extents` know where they are.

use bytes::Bytes;
use efc_trust::at_rest::Secret;
use efc_trust::blocks::{BLOCK_BYTES, XtsCipher};
use parking_lot::RwLock;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::Result;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// How much is copied, encrypted and written at a time, so that it stays in the CPU's cache.
const PIECE_BYTES: usize = 128 << 10;
/// How many zeros are written at a time.
const ZEROS_BYTES: u64 = 1 << 20;

/// A sparse file that is encrypted in fixed-size blocks. All methods do blocking I/O.
pub(super) struct StagedFile {
    file: File,
    blocks: XtsCipher,
    /// Serializes writes, because writing part of a block is a read-modify-write. The caller's lock
    /// is not enough, since a cancelled request may still be writing when the next one starts.
    changing: RwLock<()>,
}

impl StagedFile {
    /// Wraps `file` with a key derived from `secret` and `number`. `number` must be unique among
    /// the live staging files.
    pub(super) fn new(file: File, secret: &Secret, number: u64) -> StagedFile {
        StagedFile { file, blocks: XtsCipher::new(secret, number), changing: RwLock::new(()) }
    }

    pub(super) fn write(&self, data: &[u8], offset: u64) -> Result<()> {
        let _alone = self.changing.write();
        let (head, rest) = data.split_at(data.len().min(PIECE_BYTES - offset as usize % PIECE_BYTES));
        let mut at = offset;
        let mut sealed = Vec::with_capacity(data.len().min(PIECE_BYTES) + 2 * BLOCK_BYTES);
        for piece in [head].into_iter().chain(rest.chunks(PIECE_BYTES)) {
            self.write_piece(piece, at, &mut sealed)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    fn write_piece(&self, data: &[u8], offset: u64, sealed: &mut Vec<u8>) -> Result<()> {
        let end = offset + data.len() as u64;
        let first = offset / BLOCK;
        // The offsets at which the data starts in the first block and ends in the last block.
        let before = (offset % BLOCK) as usize;
        let used = (end % BLOCK) as usize;
        sealed.clear();
        if before > 0 {
            sealed.extend_from_slice(&self.block(first)?[..before]);
        }
        sealed.extend_from_slice(data);
        if used > 0 {
            sealed.extend_from_slice(&self.block(end / BLOCK)?[used..]);
        }
        self.blocks.encrypt(first, sealed);
        self.file.write_all_at(sealed, first * BLOCK)
    }

    /// Reads and decrypts `range`.
    pub(super) fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let first = range.start / BLOCK;
        let from = (range.start - first * BLOCK) as usize;
        let unchanged = self.changing.read();
        let mut data = read_whole(&self.file, first * BLOCK..range.end.next_multiple_of(BLOCK))?;
        drop(unchanged);
        self.blocks.decrypt(first, &mut data);
        Ok(Bytes::from(data).slice(from..from + (range.end - range.start) as usize))
    }

    /// Writes encrypted zeros. A hole would not decrypt to them.
    pub(super) fn zero(&self, range: Range<u64>) -> Result<()> {
        write_zeros(range, |zeros, at| self.write(zeros, at))
    }

    /// Releases the space of the blocks that lie within `range`.
    pub(super) fn discard(&self, range: Range<u64>) -> Result<()> {
        punch_hole(&self.file, &(range.start.next_multiple_of(BLOCK)..range.end - range.end % BLOCK))
    }

    /// Truncates the file to release its space.
    pub(super) fn clear(&self) -> Result<()> {
        self.file.set_len(0)
    }

    /// Reads and decrypts one block.
    fn block(&self, number: u64) -> Result<Vec<u8>> {
        let mut block = read_whole(&self.file, number * BLOCK..(number + 1) * BLOCK)?;
        self.blocks.decrypt(number, &mut block);
        Ok(block)
    }
}

impl AsFd for StagedFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Reads all of `range`, padding with zeros beyond the end of the file.
pub(super) fn read_whole(file: &File, range: Range<u64>) -> Result<Vec<u8>> {
    let mut data = vec![0; (range.end - range.start) as usize];
    let mut at = 0;
    while at < data.len() {
        match file.read_at(&mut data[at..], range.start + at as u64)? {
            0 => break,
            n => at += n,
        }
    }
    Ok(data)
}

/// Zeroes `range` by punching a hole, or by writing zeros if that fails.
pub(super) fn zero_file(file: &File, range: Range<u64>) -> Result<()> {
    punch_hole(file, &range).or_else(|_| write_zeros(range, |zeros, at| file.write_all_at(zeros, at)))
}

fn punch_hole(file: &File, range: &Range<u64>) -> Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)?)
}

fn write_zeros(Range { start, end }: Range<u64>, write: impl Fn(&[u8], u64) -> Result<()>) -> Result<()> {
    let zeros = vec![0; (end - start).min(ZEROS_BYTES) as usize];
    for at in (start..end).step_by(ZEROS_BYTES as usize) {
        write(&zeros[..(end - at).min(ZEROS_BYTES) as usize], at)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn reads_return_the_written_data_and_the_file_is_encrypted(
            changes in proptest::collection::vec((0u64..9000, 0usize..9000, any::<bool>()), 1..20)
        ) {
            let file = tempfile::tempfile().expect("file");
            let raw = file.try_clone().expect("clone");
            let secret = Secret::random();
            let staged = StagedFile::new(file, &secret, 7);
            let mut model = vec![0u8; 20_000];
            let mut is_written = vec![false; 20_000];
            for (n, (offset, len, zero)) in changes.into_iter().enumerate() {
                let range = offset as usize..offset as usize + len;
                is_written[range.clone()].fill(true);
                if zero {
                    staged.zero(offset..offset + len as u64).expect("zero");
                    model[range].fill(0);
                } else {
                    let data: Vec<u8> = (0..len).map(|i| (i / 40 % 3 * (i + n)) as u8).collect();
                    staged.write(&data, offset).expect("write");
                    model[range].copy_from_slice(&data);
                }
                prop_assert_eq!(&staged.read(offset..offset + len as u64).expect("read")[..],
                    &model[offset as usize..offset as usize + len]);
            }
            // The next mount process reopens the file with the same secret.
            let next = StagedFile::new(raw.try_clone().expect("clone"), &secret, 7);
            let read = next.read(0..20_000).expect("read");
            let on_disk = read_whole(&raw, 0..20_000).expect("read the encrypted bytes");
            for at in (0..20_000).filter(|at| is_written[*at]) {
                let block = at / BLOCK_BYTES * BLOCK_BYTES..(at / BLOCK_BYTES + 1) * BLOCK_BYTES;
                // One written byte of a block can by chance equal what a hole decrypts to.
                let is_plain = !is_written[block.clone()].contains(&false) && on_disk[block.clone()] == model[block];
                prop_assert!(read[at] == model[at] && !is_plain, "at {}", at);
            }
        }
    }
}
