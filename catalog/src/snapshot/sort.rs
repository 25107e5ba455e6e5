//! Sorts more keys than fit in memory, with an external merge sort. All calls may block.
//!
//! Each sorted *run* goes to one unnamed file, as compressed chunks. A merge then needs memory for
//! one chunk of each run, which is about 20 MiB for 100 million entries.

use bytes::Bytes;
use efc_common::Result;
use efc_common::error::Context as _;
use efc_common::packed::{put_bytes, take_bytes};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const CHUNK_BYTES: usize = 64 << 10;
const COMPRESSION_LEVEL: i32 = 1;

/// A key and its value.
pub(super) type Pair = (Bytes, Bytes);

/// Appends a key and its value to a buffer for [`Sorter::extend`].
pub(super) fn put_pair(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    put_bytes(out, key);
    put_bytes(out, value);
}

fn take_pair<'a>(from: &mut &'a [u8]) -> (&'a [u8], &'a [u8]) {
    (take_bytes(from), take_bytes(from))
}

#[derive(Default)]
struct Run {
    /// The offset and the length of each chunk that has not been read.
    chunks: VecDeque<(u64, usize)>,
    /// The rest of the current chunk.
    rest: Bytes,
}

/// Takes pairs in any order, and then returns them sorted.
pub(super) struct Sorter {
    file: File,
    file_bytes: u64,
    dir: PathBuf,
    run_bytes: usize,
    unsorted: Vec<u8>,
    runs: Vec<Run>,
    /// The next pair of each run, with its number.
    heads: BinaryHeap<Reverse<(Pair, usize)>>,
}

fn no_room(dir: &std::path::Path) -> String {
    format!("cannot sort the names in {}; set TMPDIR to a directory with 40 bytes for each file", dir.display())
}

impl Sorter {
    /// Creates a sorter that sorts `run_bytes` at a time.
    pub(super) fn new(run_bytes: usize) -> Result<Sorter> {
        // /tmp is often in memory. A container may be able to write only to EFC's own directories.
        let usual = ["/var/tmp", "/var/lib/efc/staging", "/tmp", "/run/efc"];
        let writable = || usual.into_iter().find(|dir| tempfile::tempfile_in(dir).is_ok()).unwrap_or(usual[0]);
        let dir = PathBuf::from(std::env::var_os("TMPDIR").unwrap_or_else(|| writable().into()));
        let file = tempfile::tempfile_in(&dir).context(no_room(&dir))?;
        Ok(Sorter {
            file,
            file_bytes: 0,
            dir,
            run_bytes,
            unsorted: Vec::new(),
            runs: Vec::new(),
            heads: BinaryHeap::default(),
        })
    }

    /// Adds the pairs in a buffer of [`put_pair`].
    pub(super) fn extend(&mut self, pairs: &[u8]) -> Result<()> {
        if self.unsorted.len() + pairs.len() > self.run_bytes {
            self.end_run()?;
        }
        self.unsorted.extend_from_slice(pairs);
        Ok(())
    }

    fn end_run(&mut self) -> Result<()> {
        let mut rest = &self.unsorted[..];
        let mut pairs = Vec::from_iter(std::iter::from_fn(|| (!rest.is_empty()).then(|| take_pair(&mut rest))));
        pairs.sort();
        let mut run = Run::default();
        let mut chunk = Vec::new();
        let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
        for (at, (key, value)) in pairs.iter().enumerate() {
            put_pair(&mut chunk, key, value);
            if chunk.len() >= CHUNK_BYTES || at + 1 == pairs.len() {
                let stored = compressor.compress(&chunk)?;
                self.file.write_all_at(&stored, self.file_bytes).context(no_room(&self.dir))?;
                run.chunks.push_back((self.file_bytes, stored.len()));
                self.file_bytes += stored.len() as u64;
                chunk.clear();
            }
        }
        self.unsorted.clear();
        self.runs.push(run);
        Ok(())
    }

    /// Ends the input.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.end_run()?;
        self.unsorted = Vec::new();
        for run in 0..self.runs.len() {
            self.advance(run)?;
        }
        Ok(())
    }

    fn advance(&mut self, number: usize) -> Result<()> {
        let Some(run) = self.runs.get_mut(number) else { return Ok(()) };
        if run.rest.is_empty() {
            let Some((offset, length)) = run.chunks.pop_front() else { return Ok(()) };
            let mut stored = vec![0; length];
            self.file.read_exact_at(&mut stored, offset)?;
            run.rest = zstd::bulk::decompress(&stored, 2 * CHUNK_BYTES)?.into_boxed_slice().into();
        }
        let mut rest = &run.rest[..];
        let (key, value) = take_pair(&mut rest);
        self.heads.push(Reverse(((run.rest.slice_ref(key), run.rest.slice_ref(value)), number)));
        run.rest = run.rest.slice_ref(rest);
        Ok(())
    }

    /// Returns the least pair that is left.
    pub(super) fn next(&mut self) -> Result<Option<Pair>> {
        let Some(Reverse((pair, run))) = self.heads.pop() else { return Ok(None) };
        self.advance(run).map(|()| Some(pair))
    }

    /// Like [`Sorter::next`], but only if that pair has this key. Returns its value.
    pub(super) fn next_with(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        let is_same = self.heads.peek().is_some_and(|Reverse(((other, _), _))| other == key);
        Ok(if is_same { self.next()?.map(|(_, value)| value) } else { None })
    }

    /// Adds a pair during the merge. It must not be less than any that was returned.
    pub(super) fn insert(&mut self, pair: Pair) {
        self.heads.push(Reverse((pair, usize::MAX)));
    }
}
