//! Open files of an NFS export.
//!
//! A write returns only when its data is durable, so that nothing here has to outlive a call. One
//! small write is a single stable WRITE. Anything larger is sent in parallel as UNSTABLE, and then
//! committed. The server can lose such data in a crash. Its replies therefore carry a verifier,
//! which changes with each start. If the verifiers differ, we send everything again.
//!
//! NFS-Ganesha uses its start time in seconds as the verifier, so two starts within one second look
//! the same.

use super::protocol::{Stat, Verifier};
use super::tree::unsupported;
use super::{NfsState, READ_AHEAD, split_range};
use crate::progress;
use crate::tree::{Allocate, Change, OpenFile};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, TryStreamExt, stream};
use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

/// The number of concurrent WRITEs per call.
const WRITES: usize = 32;
/// How often data is sent before the server is considered unavailable.
const ROUNDS: usize = 5;

/// An open NFS file, which is no more than its handle.
pub(super) struct NfsFile {
    pub(super) shared: Arc<NfsState>,
    pub(super) file: Bytes,
}

impl NfsFile {
    /// Writes `data`, which must fit in one WRITE. Returns the file's attributes if the server sent
    /// them, and the verifiers of what it has not made durable.
    async fn write_piece(&self, (mut offset, mut data): (u64, Bytes), stable: bool) -> Result<Written> {
        let mut attributes = None;
        let mut verifiers = Vec::new();
        while !data.is_empty() {
            let written = self.shared.of(&self.file).write(&self.file, offset, data.clone(), stable).await?;
            progress::report();
            offset += written.count as u64;
            data = data.slice(written.count..);
            verifiers.extend((!written.stable).then_some(written.verifier));
            attributes = written.attributes;
        }
        Ok((attributes, verifiers))
    }

    /// Reads `range`. Returns the data and whether the end of the file was reached.
    async fn read_piece(&self, range: Range<u64>) -> Result<(Vec<Bytes>, bool)> {
        let mut parts = Vec::with_capacity(1);
        let mut at = range.start;
        while at < range.end {
            let piece = match self.shared.of(&self.file).read(&self.file, at, (range.end - at) as u32).await {
                // The offset exceeds the server's maximum file size, so treat it as end of file.
                Err(e) if e.is(Kind::TooLarge) => return Ok((parts, true)),
                other => other?,
            };
            at += piece.data.len() as u64;
            let end = piece.eof || piece.data.is_empty();
            parts.push(piece.data);
            if end {
                return Ok((parts, true));
            }
        }
        Ok((parts, false))
    }
}

type Written = (Option<Stat>, Vec<Verifier>);

#[async_trait]
impl OpenFile for NfsFile {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let unit = self.shared.io_sizes(&self.file).await?.read as u64;
        let mut pieces =
            stream::iter(split_range(range, unit)).map(|piece| self.read_piece(piece)).buffered(READ_AHEAD);
        let mut all = Vec::new();
        while let Some((parts, end)) = pieces.try_next().await? {
            all.extend(parts.into_iter().filter(|p| !p.is_empty()));
            if end {
                break;
            }
        }
        drop(pieces);
        if all.len() < 2 {
            return Ok(all.pop().unwrap_or_default());
        }
        Ok(all.concat().into())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        self.write_durably(&[(offset, data)]).await
    }

    async fn write_durably(&self, writes: &[(u64, Bytes)]) -> Result<Node> {
        let unit = self.shared.io_sizes(&self.file).await?.write as u64;
        let mut pieces = Vec::new();
        for (offset, data) in writes {
            let too_large = || Error::new(Kind::TooLarge, "the write exceeds the maximum file size");
            let end = offset.checked_add(data.len() as u64).ok_or_else(too_large)?;
            let cut = |r: Range<u64>| (r.start, data.slice((r.start - offset) as usize..(r.end - offset) as usize));
            pieces.extend(split_range(*offset..end, unit).map(cut));
        }
        let is_alone = pieces.len() == 1;
        for _ in 0..ROUNDS {
            let sent = stream::iter(pieces.clone()).map(|piece| self.write_piece(piece, is_alone));
            // Even after a failure, no WRITE may stay in flight and overtake a later one.
            let replies: Vec<_> = sent.buffer_unordered(WRITES).collect().await;
            let mut replies = replies.into_iter().collect::<Result<Vec<_>>>()?;
            if is_alone {
                return self.shared.fresh(&self.file, replies.pop().and_then(|reply| reply.0)).await;
            }
            let (attributes, verifier) = self.shared.of(&self.file).commit(&self.file).await?;
            if replies.iter().flat_map(|reply| &reply.1).all(|earlier| *earlier == verifier) {
                return self.shared.fresh(&self.file, attributes).await;
            }
            let server = &self.shared.address;
            tracing::warn!(%server, pieces = pieces.len(), "the server restarted, sending uncommitted data again");
            counter!("efc_nfs_resent_total").increment(pieces.len() as u64);
        }
        let text = format!("{} keeps restarting, so writes cannot be committed", self.shared.address);
        Err(Error::new(Kind::Unavailable, text))
    }

    async fn sync(&self, _data_only: bool) -> Result<Node> {
        self.attr().await
    }

    async fn attr(&self) -> Result<Node> {
        self.shared.fresh(&self.file, None).await
    }

    async fn set_xattr(&self, name: &[u8], value: &[u8]) -> Result<()> {
        self.shared.change_xattr(&self.file, name, Some((value, 0))).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.shared.change(&self.file, change).await
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        let attributes = self.shared.with_holes()?.allocate(&self.file, range, how).await?;
        self.shared.fresh(&self.file, attributes).await
    }

    async fn copy(&self, _source: &dyn OpenFile, _from: Range<u64>, _offset: u64) -> Result<(u64, Node)> {
        Err(unsupported("server-side copy"))
    }

    async fn seek(&self, offset: u64, hole: bool) -> Result<u64> {
        match self.shared.with_holes()?.seek(&self.file, offset, hole).await {
            Ok(found) => found.ok_or_else(|| Error::new(Kind::NotFound, "there is nothing to find after this offset")),
            Err(e) if e.retry() == Retry::Later || e.is(Kind::Stale) => Err(e),
            // A user who may only write is refused, for example. It is always safe to see no holes.
            Err(e) => Err(unsupported("searching this file for holes").caused_by(e)),
        }
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
