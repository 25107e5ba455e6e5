//! Records what a job has read, so that a later run can fetch exactly that first (decision 0033).
//!
//! A trace is a file at the root of its source, where every node finds it. It names paths and not
//! versions, so an outdated trace only fetches some of today's data. `docs/reference/formats.md`
//! has the format.

use crate::{Walker, target::WarmTarget};
use bytes::Bytes;
use efc_client::peers::{FileRef, ReadFlags, concat};
use efc_common::block::{BLOCK_BYTES, FILE_BYTES_MAX, SEGMENT_BYTES, segments, split_blocks};
use efc_common::checksum::crc32c;
use efc_common::node::FileKind;
use efc_common::own_names::TRACE_PREFIX;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use indexmap::{IndexMap, IndexSet};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use std::collections::HashSet;
use std::fmt::Write;
use std::ops::Range;
use std::time::Duration;

const HEADER: &str = "efc-trace 1\n";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
/// The memory limit of a trace. Later reads are left out.
const BYTES_MAX: usize = 32 << 20;
/// The memory of one path or block, apart from the path's bytes.
const ENTRY_BYTES: usize = 48;
/// Longer or deeper paths are left out, because a replay keeps track of all their ancestors.
const PATH_BYTES_MAX: usize = 4096;
const DEPTH_MAX: usize = 64;
const TEXT_BYTES_MAX: u64 = 128 << 20;
const BLOCK_SEGMENTS: u32 = BLOCK_BYTES / SEGMENT_BYTES;
/// The number of directories that are listed at a time.
const LISTINGS: usize = 32;
/// The number of ranges that a replay loads at a time.
pub const FILLS: usize = 96;

/// The name of a trace. It has up to 100 letters, digits, dots, dashes and underscores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceName(String);

impl std::str::FromStr for TraceName {
    type Err = Error;

    fn from_str(name: &str) -> Result<TraceName> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !(1..=100).contains(&name.len()) || !name.chars().all(is_allowed) {
            let text = format!("`{name}` is no name for a trace; use up to 100 letters, digits, `.`, `-` and `_`");
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok(TraceName(name.into()))
    }
}

impl std::fmt::Display for TraceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl TraceName {
    /// Returns the name of the trace's file in the root of the source.
    pub fn file(&self) -> String {
        format!("{TRACE_PREFIX}{self}")
    }
}

/// The blocks that a job has read, in the order of their first reads.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Trace {
    /// Each path has the form `/a/b`.
    paths: IndexSet<Bytes>,
    /// The segments that were read, as a bit mask, by the indexes of the path and the block.
    blocks: IndexMap<(u32, u32), u16>,
    bytes: usize,
}

impl Trace {
    /// Adds a read of the file at `path`, and returns whether that changed the trace.
    pub fn add(&mut self, path: &[u8], range: Range<u64>) -> bool {
        let depth = path.iter().filter(|byte| **byte == b'/').count();
        if self.is_full() || depth > DEPTH_MAX || path.len() > PATH_BYTES_MAX {
            return false;
        }
        let file = self.paths.get_index_of(path).unwrap_or_else(|| {
            self.bytes += ENTRY_BYTES + path.len() + depth * size_of::<&[u8]>();
            self.paths.insert_full(Bytes::copy_from_slice(path)).0
        });
        let mut has_changed = false;
        for segment in segments(range) {
            let mask = self.blocks.entry((file as u32, segment / BLOCK_SEGMENTS)).or_default();
            self.bytes += if *mask == 0 { ENTRY_BYTES } else { 0 };
            has_changed |= std::mem::replace(mask, *mask | 1 << (segment % BLOCK_SEGMENTS)) != *mask;
        }
        has_changed
    }

    /// Adds all reads of a `later` trace.
    pub fn extend(&mut self, later: &Trace) {
        for (file, range) in later.ranges() {
            _ = self.add(&later.paths[file], range);
        }
    }

    /// Returns whether the trace takes no more reads.
    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Returns the index of the path and the range of each run of segments, within one block.
    fn ranges(&self) -> impl Iterator<Item = (usize, Range<u64>)> {
        self.blocks.iter().flat_map(|((file, block), mask)| {
            let offset = |segment: u32| u64::from(*block) * u64::from(BLOCK_BYTES) + u64::from(segment * SEGMENT_BYTES);
            let read = Vec::from_iter((0..BLOCK_SEGMENTS).filter(|segment| mask >> segment & 1 == 1));
            let runs = read.chunk_by(|a, b| a + 1 == *b);
            Vec::from_iter(runs.map(|run| (*file as usize, offset(run[0])..offset(run[0] + run.len() as u32))))
        })
    }

    /// Returns the content of the trace's file.
    pub fn encode(&self) -> Bytes {
        let mut text = String::from(HEADER);
        for (file, range) in self.ranges() {
            let path = percent_encode(&self.paths[file], ESCAPED);
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{} {} {path}", range.start, range.end - range.start);
        }
        let end = last_line(&text);
        (text + &end).into()
    }

    fn decode(bytes: &[u8]) -> Option<Trace> {
        let text = str::from_utf8(bytes).ok()?;
        let (body, end) = text.split_at(text.rfind("\nend ")? + 1);
        let lines = body.strip_prefix(HEADER)?.lines();
        if end != last_line(body) {
            return None;
        }
        let mut trace = Trace::default();
        for line in lines {
            let (offset, (length, path)) =
                line.split_once(' ').and_then(|(a, rest)| Some((a, rest.split_once(' ')?)))?;
            let offset = offset.parse().ok().filter(|offset| *offset < FILE_BYTES_MAX)?;
            let length: u32 = length.parse().ok().filter(|length| *length <= BLOCK_BYTES)?;
            trace.add(&Vec::from_iter(percent_decode(path.as_bytes())), offset..offset + u64::from(length));
        }
        Some(trace)
    }

    /// Reads the trace `name` of a source through its workers. Returns `None` if there is none.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the trace is damaged, or the error from reading it.
    pub async fn load(name: &TraceName, source: &WarmTarget) -> Result<Option<Trace>> {
        let damaged = || {
            let text = format!("the trace {} is damaged; record it again with `-o record={name}`", name.file());
            Error::new(Kind::Corrupt, text)
        };
        let file = match source.names.lookup(&source.root.locator, name.file().as_bytes()).await {
            Err(e) if e.is(Kind::NotFound) => return Ok(None),
            Ok(node) if node.attr.kind != FileKind::File || node.attr.size > TEXT_BYTES_MAX => return Err(damaged()),
            found => source.peers.file(found?, &source.root.locator, name.file().as_bytes()),
        };
        let mut text = Vec::new();
        for block in split_blocks(0..file.size) {
            text.extend(concat(&source.peers.read(&file, block, ReadFlags::default())?.collect().await?));
        }
        Trace::decode(&text).ok_or_else(damaged).map(Some)
    }

    /// Finds the current versions of the trace's files at and below `source.path`.
    pub async fn resolve(self, source: &WarmTarget) -> ResolvedTrace {
        ResolvedTrace { files: self.find_files(source).await, trace: self }
    }

    async fn find_files(&self, source: &WarmTarget) -> Vec<Option<FileRef>> {
        let top = source.path.trim_end_matches('/').as_bytes();
        let is_inside = |path: &&Bytes| path.strip_prefix(top).is_some_and(|rest| matches!(rest, [] | [b'/', ..]));
        let mut needed = HashSet::<&[u8]>::new();
        for path in self.paths.iter().filter(is_inside) {
            let ends = (1..=path.len()).rev().filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
            ends.map(|end| &path[..end]).all(|ancestor| needed.insert(ancestor));
        }
        // A mount accepts no listing from before its start, so fresh ones also help the job.
        let walker = Walker { catalog: &source.names, max_age: Duration::ZERO, concurrency: LISTINGS };
        let needed = &needed;
        let mut names = walker.walk_except(source.root.clone(), move |path| !needed.contains(path));
        let mut files = vec![None; self.paths.len()];
        while let Some((path, node)) = names.next().await {
            if let Some((index, node)) = self.paths.get_index_of(&path[..]).zip(node.ok())
                && node.attr.kind == FileKind::File
            {
                files[index] = Some(source.peers.file(node, &source.root.locator, &path));
            }
        }
        files
    }
}

/// A trace with the current version of each of its files.
pub struct ResolvedTrace {
    trace: Trace,
    files: Vec<Option<FileRef>>,
}

impl ResolvedTrace {
    /// Returns the ranges that still exist, in order. Each lies within one block, and comes with
    /// its path and its file. There can be millions of them.
    pub fn ranges(&self) -> Box<dyn Iterator<Item = (Bytes, FileRef, Range<u64>)> + Send + '_> {
        Box::new(self.trace.ranges().filter_map(|(index, range)| {
            let file = self.files[index].clone().filter(|file| range.start < file.size)?;
            let range = range.start..range.end.min(file.size);
            Some((self.trace.paths[index].clone(), file, range))
        }))
    }
}

fn last_line(body: &str) -> String {
    format!("end {:08x}\n", crc32c(body.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = SEGMENT_BYTES as u64;

    fn example() -> Trace {
        let mut trace = Trace::default();
        let reads: [(&[u8], _); 4] = [
            (b"/b c\n%\xff\r", 17 * SEGMENT..17 * SEGMENT + 1),
            (b"/a", 0..10),
            (b"/a", 10..20),
            (b"/a", 1..SEGMENT + 1),
        ];
        assert_eq!(reads.map(|(path, range)| trace.add(path, range)), [true, true, false, true]);
        trace
    }

    #[test]
    fn a_trace_keeps_its_order_and_any_name() {
        let trace = Trace::decode(&example().encode()).expect("a trace");
        assert_eq!(trace, example());
        assert_eq!(Vec::from_iter(trace.ranges()), [(0, 17 * SEGMENT..18 * SEGMENT), (1, 0..2 * SEGMENT)]);
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_noticed() {
        let text = example().encode();
        for at in 0..text.len() {
            let mut changed = text.to_vec();
            changed[at] ^= 1;
            assert_eq!([Trace::decode(&text[..at]), Trace::decode(&changed)], [None, None], "at {at}");
        }
    }

    #[test]
    fn absurd_paths_are_left_out() {
        assert!([&[b'/'; 65][..], &[b'a'; 5000]].iter().all(|path| !Trace::default().add(path, 0..1)));
    }

    #[test]
    fn a_name_cannot_leave_the_root() {
        assert!(["", "../x", "a/b", "a b"].iter().all(|name| name.parse::<TraceName>().is_err()));
    }

    #[test]
    fn fuzz_traces() {
        let then = efc_samples::sample("trace.txt", || example().encode().into());
        assert_eq!(Trace::decode(&then), Some(example()));
        efc_samples::fuzz(&[then], |bytes| {
            let body = String::from_utf8_lossy(bytes);
            let body = body.split("end ").next().unwrap_or_default();
            for trace in [bytes, (body.to_string() + &last_line(body)).as_bytes()].into_iter().filter_map(Trace::decode)
            {
                assert!(Trace::decode(&trace.encode()).is_some());
            }
        });
    }
}
