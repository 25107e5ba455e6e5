//! Reads ranges from a mirror of the Hub that answers each request with the whole file.
//!
//! A download from the start for every range would take quadratic time. Unfinished downloads are
//! therefore kept for a while, and a later range continues the nearest one.

use crate::{ByteStream, progress};
use bytes::Bytes;
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PAUSED_MAX: usize = 32;
/// Servers close a connection that stays unread for about a minute.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A download of a whole file.
pub(super) struct WholeFile {
    /// Stands for the file and its version.
    key: Bytes,
    size: u64,
    /// The offset of `unread`.
    position: u64,
    unread: Bytes,
    pieces: ByteStream,
}

/// The downloads that no range is using, from the oldest one.
#[derive(Default)]
pub(super) struct PausedDownloads(Mutex<Vec<(Instant, WholeFile)>>);

impl WholeFile {
    pub(super) fn new(key: Bytes, size: u64, pieces: ByteStream) -> WholeFile {
        WholeFile { key, size, position: 0, unread: Bytes::new(), pieces }
    }

    /// Returns the next bytes before `end`. The file's last ones must also end the download.
    async fn next_before(&mut self, end: u64) -> Result<Bytes> {
        let wrong =
            || Error::new(Kind::Corrupt, "a download has another length than its file").with_retry(Retry::Later);
        while self.unread.is_empty() {
            self.unread = self.pieces.try_next().await?.ok_or_else(wrong)?;
        }
        let piece = self.unread.split_to(self.unread.len().min((end - self.position) as usize));
        self.position += piece.len() as u64;
        if self.position == self.size && (!self.unread.is_empty() || self.pieces.try_next().await?.is_some()) {
            return Err(wrong());
        }
        Ok(piece)
    }

    /// Streams `range`, and then leaves the rest of the download in `paused`.
    pub(super) async fn read(mut self, range: Range<u64>, paused: Arc<PausedDownloads>) -> Result<ByteStream> {
        while self.position < range.start {
            self.next_before(range.start).await?;
            progress::report();
        }
        let end = range.end;
        let pieces = stream::try_unfold(Some((self, paused)), move |state| async move {
            let Some((mut file, paused)) = state else { return Ok(None) };
            let piece = file.next_before(end).await?;
            if file.position < end {
                return Ok(Some((piece, Some((file, paused)))));
            }
            if end < file.size {
                let mut all = paused.0.lock();
                all.push((Instant::now(), file));
                if all.len() > PAUSED_MAX {
                    all.remove(0);
                }
            }
            Ok(Some((piece, None)))
        });
        Ok(pieces.boxed())
    }
}

impl PausedDownloads {
    /// Returns the download of a file that is nearest to `range` without having passed its start.
    pub(super) fn resume(&self, key: &Bytes, range: &Range<u64>) -> Option<WholeFile> {
        let mut all = self.0.lock();
        all.retain(|(since, _)| since.elapsed() < PAUSE_MAX);
        let has_range = |file: &WholeFile| file.key == key && file.position <= range.start && range.end <= file.size;
        let nearest = (0..all.len()).filter(|at| has_range(&all[*at].1)).max_by_key(|at| all[*at].1.position)?;
        Some(all.remove(nearest).1)
    }
}
