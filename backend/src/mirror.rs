//! Reads file data from a *mirror*, which is a bucket near the readers (decision 0045).
//!
//! A copy is named after the source, the locator and the version of its file. Finding one thus
//! proves that it is the right version, and needs no request to the source.
//!
//! Readers fetch ranges, for which no store has checksums. Each [`FRAME_BYTES`] of a copy, and its
//! end, are therefore followed by the CRC-32C (big-endian) of the copy's name, of their offset in
//! the file (u64 LE) and of those bytes.

use crate::around::{Around, Call, Decorated, Request};
use crate::{ByteStream, DynBackend};
use bytes::{Bytes, BytesMut};
use efc_common::id::{ContentId, SourceId};
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use moka::future::Cache;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// How long a read tries the mirror before it goes to the source.
const PATIENCE: &str = "3s";
/// How long a mirror that has failed is left alone, and how long an answer of it is believed.
const PAUSE: Duration = Duration::from_secs(15);
const COPIES_MAX: u64 = 10_000;
/// A worker reads whole segments, and so no more than it needs.
const FRAME_BYTES: u64 = efc_common::block::SEGMENT_BYTES as u64;
const SUM_BYTES: u64 = 4;

/// Returns the name of the copy of one version of a file, in the top directory of the mirror.
pub fn name_of(source: SourceId, locator: &[u8], version: &[u8]) -> String {
    ContentId::of(&[b"mirror", &source.0, locator, version]).to_string()
}

/// Returns the size of the copy of a file.
pub fn copy_bytes(size: u64) -> u64 {
    size.saturating_add(SUM_BYTES * size.div_ceil(FRAME_BYTES))
}

fn file_bytes(copy: &Node) -> u64 {
    copy.attr.size.saturating_sub(SUM_BYTES * copy.attr.size.div_ceil(FRAME_BYTES + SUM_BYTES))
}

fn sum_of(name: &[u8], offset: u64, frame: &[u8]) -> [u8; SUM_BYTES as usize] {
    let mut sum = efc_crc::Crc32c::default();
    for part in [name, &offset.to_le_bytes(), frame] {
        sum.update(part);
    }
    sum.finish().to_be_bytes()
}

/// Returns what the copy `name` holds for the bytes of its file at `offset`. They must start at a
/// segment, and end with one or with the file.
pub fn seal(name: &[u8], offset: u64, pieces: &[Bytes]) -> Vec<Bytes> {
    let data = Bytes::from(pieces.concat());
    let offsets = (offset..).step_by(FRAME_BYTES as usize);
    let seal = |(frame, offset)| [data.slice_ref(frame), Bytes::copy_from_slice(&sum_of(name, offset, frame))];
    data.chunks(FRAME_BYTES as usize).zip(offsets).flat_map(seal).collect()
}

/// Streams `range` of the file that `copy` stands for. Damage ends it with [`Kind::Corrupt`].
async fn read_sealed(store: &DynBackend, copy: &Node, range: Range<u64>) -> Result<ByteStream> {
    let damaged = || Error::new(Kind::Corrupt, "a copy is damaged");
    let size = file_bytes(copy);
    let start = range.start - range.start % FRAME_BYTES;
    if range.is_empty() || range.end > size || copy_bytes(size) != copy.attr.size {
        return Err(damaged());
    }
    let stored = copy_bytes(start)..copy_bytes(size.min(range.end.next_multiple_of(FRAME_BYTES)));
    let pieces = store.read(&copy.locator, &copy.version, stored).await?;
    let name = copy.locator.slice(copy.locator.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)..);
    let frames = stream::try_unfold((pieces, BytesMut::new(), start), move |(mut pieces, mut buffer, offset)| {
        let name = name.clone();
        let range = range.clone();
        async move {
            if offset >= range.end {
                // Reading to the end keeps the connection.
                return pieces.try_next().await.map(|_| None);
            }
            let bytes = FRAME_BYTES.min(size - offset);
            while (buffer.len() as u64) < bytes + SUM_BYTES {
                buffer.extend_from_slice(&pieces.try_next().await?.ok_or_else(damaged)?);
            }
            let frame = buffer.split_to(bytes as usize).freeze();
            if buffer.split_to(SUM_BYTES as usize)[..] != sum_of(&name, offset, &frame) {
                return Err(damaged());
            }
            let wanted = range.start.saturating_sub(offset) as usize..bytes.min(range.end - offset) as usize;
            Ok(Some((frame.slice(wanted), (pieces, buffer, offset + bytes))))
        }
    });
    Ok(frames.boxed())
}

/// Reads a whole copy, and returns whether it has its checksums.
///
/// # Errors
/// Fails if the store cannot be read.
pub async fn is_intact(store: &DynBackend, copy: &Node) -> Result<bool> {
    let read = async {
        let mut frames = read_sealed(store, copy, 0..file_bytes(copy)).await?;
        while frames.try_next().await?.is_some() {}
        Ok(true)
    };
    read.await.or_else(|e: Error| if e.is(Kind::Corrupt) { Ok(false) } else { Err(e) })
}

/// The policy of a source with a mirror. Only `read` uses the mirror.
pub(crate) struct Mirror {
    /// The [`SourceSpec::id`] of the source.
    origin: SourceId,
    spec: SourceSpec,
    store: DynBackend,
    copies: Cache<String, Option<Node>>,
    failed_at: Mutex<Option<Instant>>,
    mirror_bytes: AtomicU64,
    source_bytes: AtomicU64,
}

impl Mirror {
    /// Puts the mirror `spec` in front of `source`. A process that cannot use it reads the source.
    pub(crate) fn wrap(
        source: DynBackend,
        origin: SourceId,
        spec: &SourceSpec,
        connect: impl FnOnce(&SourceSpec) -> Result<DynBackend>,
    ) -> DynBackend {
        let mut spec = spec.clone();
        for name in ["timeout", "retry_timeout"] {
            spec.options.entry(name.into()).or_insert(PATIENCE.into());
        }
        match connect(&spec) {
            Ok(store) => {
                let copies = Cache::builder().max_capacity(COPIES_MAX).time_to_live(PAUSE).build();
                let mirror = Mirror {
                    origin,
                    spec,
                    store,
                    copies,
                    failed_at: Mutex::default(),
                    mirror_bytes: AtomicU64::default(),
                    source_bytes: AtomicU64::default(),
                };
                Arc::new(Decorated::new(source, Arc::new(mirror)))
            }
            Err(e) => {
                tracing::warn!(mirror = spec.url(), error = %e, "cannot use the mirror");
                source
            }
        }
    }

    async fn read_copy(&self, name: &str, range: Range<u64>) -> Result<Option<ByteStream>> {
        let find = async {
            match self.store.getattr(&format!("{}{name}", self.spec.path).into()).await {
                Err(e) if e.is(Kind::NotFound) => Ok(None),
                found => found.map(Some),
            }
        };
        let copy = self.copies.try_get_with_by_ref(name, find).await.map_err(|e: Arc<Error>| e.share())?;
        let Some(copy) = copy.filter(|copy| !range.is_empty() && range.end <= file_bytes(copy)) else {
            return Ok(None);
        };
        read_sealed(&self.store, &copy, range).await.map(Some)
    }

    fn failed(&self, e: &Error) {
        self.copies.invalidate_all();
        if e.is(Kind::Corrupt) {
            counter!("efc_mirror_reads_total", "outcome" => "damaged").increment(1);
            tracing::warn!(mirror = self.spec.url(), "a copy is damaged; `efc sync --mirror --checksum` mends it");
            return;
        }
        // A copy that has just been deleted says nothing about the others.
        if !e.is(Kind::Stale) && self.failed_at.lock().replace(Instant::now()).is_none_or(|at| at.elapsed() > PAUSE) {
            tracing::warn!(mirror = self.spec.url(), error = %e, "the mirror has failed; reading from the source");
        }
    }
}

impl Around for Mirror {
    async fn around<T: Send>(&self, _: Request, mut call: impl Call<T>) -> Result<T> {
        call().await
    }

    fn take_mirror_bytes(&self) -> Option<[u64; 2]> {
        Some([&self.mirror_bytes, &self.source_bytes].map(|bytes| bytes.swap(0, Relaxed)))
    }

    async fn read(
        self: Arc<Self>,
        source: &DynBackend,
        locator: &Bytes,
        version: &Bytes,
        range: Range<u64>,
    ) -> Result<ByteStream> {
        let name = name_of(self.origin, locator, version);
        let is_paused = self.failed_at.lock().is_some_and(|at| at.elapsed() < PAUSE);
        let found =
            if is_paused { Err(()) } else { self.read_copy(&name, range.clone()).await.map_err(|e| self.failed(&e)) };
        let outcome = found.as_ref().map_or("failed", |copy| if copy.is_some() { "hit" } else { "miss" });
        counter!("efc_mirror_reads_total", "outcome" => outcome).increment(1);
        // `rest` is set for as long as the pieces come from the mirror.
        let (pieces, rest) = match found {
            Ok(Some(pieces)) => (pieces, Some((source.clone(), locator.clone(), version.clone()))),
            _ => (source.read(locator, version, range.clone()).await?, None),
        };
        let pieces =
            stream::try_unfold((self, pieces, range, rest), |(mirror, mut pieces, left, mut rest)| async move {
                let mut piece = pieces.try_next().await;
                if let Err(e) = &piece
                    && let Some((source, locator, version)) = rest.take()
                {
                    mirror.failed(e);
                    pieces = source.read(&locator, &version, left.clone()).await?;
                    piece = pieces.try_next().await;
                }
                Ok(piece?.map(|piece| {
                    let bytes = piece.len() as u64;
                    let total = if rest.is_some() { &mirror.mirror_bytes } else { &mirror.source_bytes };
                    total.fetch_add(bytes, Relaxed);
                    (piece, (mirror, pieces, left.start + bytes..left.end, rest))
                }))
            });
        Ok(pieces.boxed())
    }
}
