//! The content of a request, which need not be in memory.
//!
//! A part can have gigabytes, and a fast link needs many parts in flight. Content that lies in a
//! local file is therefore read while it is sent, and again for each retry or checksum.

use bytes::Bytes;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// How much local content is read at a time.
const CHUNK_BYTES: u64 = 256 << 10;
/// About the most memory that sending local content takes, with the buffers of HTTP and TLS.
pub const SENDING_BYTES: u64 = 1 << 20;

type Reader = Arc<dyn Fn(Range<u64>) -> io::Result<Bytes> + Send + Sync>;

/// The content of a request. Iterating over it yields its chunks, and blocks if it is local.
#[derive(Clone, Default)]
pub struct Payload {
    chunks: std::vec::IntoIter<Bytes>,
    local: Option<(Reader, Range<u64>)>,
    pub(crate) md5: Option<[u8; 16]>,
}

impl Payload {
    /// Returns the content in `range` of a local file. `read` may block, and must return all of the
    /// range that it is given.
    pub fn local(range: Range<u64>, read: impl Fn(Range<u64>) -> io::Result<Bytes> + Send + Sync + 'static) -> Payload {
        Payload { local: Some((Arc::new(read), range)), ..Payload::default() }
    }

    /// Adds the MD5 of the content, for a sender that has it anyway. S3 then needs no other hash.
    #[must_use]
    pub fn with_md5(self, md5: [u8; 16]) -> Payload {
        Payload { md5: Some(md5), ..self }
    }

    /// Returns the number of bytes.
    pub fn bytes(&self) -> u64 {
        let in_memory: usize = self.chunks.as_slice().iter().map(Bytes::len).sum();
        in_memory as u64 + self.local.as_ref().map_or(0, |(_, range)| range.end - range.start)
    }

    /// Returns the job that reads the next chunk, if that is local.
    pub(crate) fn next_read(&mut self) -> Option<impl FnOnce() -> io::Result<Bytes> + use<>> {
        let (read, left) = self.local.as_mut().filter(|(_, left)| !left.is_empty())?;
        let read = read.clone();
        let chunk = left.start..left.end.min(left.start + CHUNK_BYTES);
        left.start = chunk.end;
        Some(move || read(chunk))
    }

    pub(crate) fn is_local(&self) -> bool {
        self.local.is_some()
    }
}

impl Iterator for Payload {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<io::Result<Bytes>> {
        self.chunks.find(|chunk| !chunk.is_empty()).map(Ok).or_else(|| self.next_read().map(|read| read()))
    }
}

impl From<Vec<Bytes>> for Payload {
    fn from(chunks: Vec<Bytes>) -> Payload {
        Payload { chunks: chunks.into_iter(), ..Payload::default() }
    }
}
