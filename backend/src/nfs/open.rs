//! Open files of an NFS export, and the buffering of their uncommitted writes.
//!
//! WRITEs are sent as UNSTABLE, so the server can lose them in a crash until we send a COMMIT.
//! WRITE and COMMIT replies carry a verifier, which changes when the server restarts. We buffer
//! each write with its verifier until a COMMIT returns the same one. If the verifiers differ, we
//! resend all of the file's buffered writes in their original order and commit again.
//!
//! All [`NfsFile`]s for the same file share one buffer. The buffer is committed before the file's
//! size is changed. It is discarded when the last `NfsFile` is dropped, so writes that were never
//! synced can be lost.
//!
//! A mount buffers at most [`UNCOMMITTED_BYTES_MAX`]. At the limit, a writer first commits its own
//! file. If other files still use up the buffer space, the writer uses stable WRITEs, which need no
//! buffering.
//!
//! Resending must never overwrite newer data. It therefore never runs while other WRITEs to the
//! file are in flight, and it includes all newer acknowledged writes.
//!
//! Two kinds of loss cannot be detected:
//!
//! - We commit the writes of a previous mount process ([`OpenFile::resumed`]), but have no copy to
//!   resend. Those writes are lost if the server has restarted in the meantime.
//! - The NFS-Ganesha server uses its start time in seconds as the verifier, so two starts within
//!   one second look the same.

use super::protocol::{Stat, Verifier};
use super::tree::unsupported;
use super::{NfsState, READ_AHEAD};
use crate::tree::{Allocate, Change, OpenFile};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex as Turn, OwnedSemaphorePermit, RwLock, Semaphore};

/// The maximum amount of uncommitted data buffered across all files of a mount.
const UNCOMMITTED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The number of concurrent WRITEs per call.
const WRITES: usize = 4;
/// The number of commit-and-resend rounds before the server is considered unavailable.
const ROUNDS: usize = 5;

/// The uncommitted writes of all open files, by file handle.
pub(super) struct UncommittedFiles {
    budget: Arc<Semaphore>,
    files: Mutex<HashMap<Bytes, Weak<UncommittedWrites>>>,
}

impl Default for UncommittedFiles {
    fn default() -> Self {
        UncommittedFiles { budget: Arc::new(Semaphore::new(UNCOMMITTED_BYTES_MAX)), files: Mutex::default() }
    }
}

impl UncommittedFiles {
    /// Returns the uncommitted writes of `file`, if it is open.
    pub(super) fn of(&self, file: &Bytes) -> Option<Arc<UncommittedWrites>> {
        self.files.lock().get(file).and_then(Weak::upgrade)
    }

    /// Returns the write buffer of `file`, creating it if necessary.
    fn open(&self, file: &Bytes) -> Arc<UncommittedWrites> {
        let mut files = self.files.lock();
        if let Some(kept) = files.get(file).and_then(Weak::upgrade) {
            return kept;
        }
        // Prune the entries of closed files before the table grows.
        if files.len() == files.capacity() {
            files.retain(|_, kept| kept.strong_count() > 0);
        }
        let kept = Arc::new(UncommittedWrites::default());
        files.insert(file.clone(), Arc::downgrade(&kept));
        kept
    }
}

/// The writes to one file that the server could still lose.
#[derive(Default)]
pub(super) struct UncommittedWrites {
    /// The buffered writes, in the order in which their replies arrived.
    pieces: Mutex<Vec<BufferedWrite>>,
    /// Whether a previous process may have left uncommitted writes on the server.
    resumed: AtomicBool,
    /// In-flight WRITEs hold this lock shared. Resending holds it exclusively.
    gate: RwLock<()>,
    /// Serializes commits. Only the holder removes entries from `pieces`.
    committing: Turn<()>,
}

/// A write that the server has acknowledged but not committed.
struct BufferedWrite {
    offset: u64,
    data: Bytes,
    verifier: Verifier,
    _permit: OwnedSemaphorePermit,
}

impl UncommittedWrites {
    /// Returns whether there is nothing to commit.
    fn is_empty(&self) -> bool {
        self.pieces.lock().is_empty() && !self.resumed.load(Relaxed)
    }

    /// Makes all buffered writes durable. Returns the file's attributes if the server sent them.
    pub(super) async fn commit(&self, server: &NfsState, file: &[u8]) -> Result<Option<Stat>> {
        let _turn = self.committing.lock().await;
        for _ in 0..ROUNDS {
            if self.is_empty() {
                return Ok(None);
            }
            let n = self.pieces.lock().len();
            let (attributes, verifier) = server.of(file).commit(file).await?;
            self.resumed.store(false, Relaxed);
            {
                let mut pieces = self.pieces.lock();
                if pieces[..n].iter().all(|p| p.verifier == verifier) {
                    pieces.drain(..n);
                    return Ok(attributes);
                }
            }
            self.resend(server, file).await?;
        }
        Err(Error::new(
            Kind::Unavailable,
            format!("{} keeps restarting, so writes cannot be committed", server.address),
        ))
    }

    /// Resends all buffered writes in preparation for another COMMIT.
    async fn resend(&self, server: &NfsState, file: &[u8]) -> Result<()> {
        let _alone = self.gate.write().await;
        let n = self.pieces.lock().len();
        tracing::warn!(server = server.address, pieces = n, "the server restarted, sending uncommitted data again");
        counter!("efc_nfs_resent_total").increment(n as u64);
        for i in 0..n {
            let (mut offset, mut data) = {
                let pieces = self.pieces.lock();
                (pieces[i].offset, pieces[i].data.clone())
            };
            let mut first = None;
            while !data.is_empty() {
                let written = server.of(file).write(file, offset, data.clone(), false).await?;
                offset += written.count as u64;
                let _ = data.split_to(written.count);
                // Keep the first verifier, so that the COMMIT detects a restart between the parts.
                first.get_or_insert(written.verifier);
            }
            if let Some(verifier) = first {
                self.pieces.lock()[i].verifier = verifier;
            }
        }
        Ok(())
    }
}

/// An open NFS file: its handle and its uncommitted writes.
pub(super) struct NfsFile {
    shared: Arc<NfsState>,
    file: Bytes,
    uncommitted: Arc<UncommittedWrites>,
}

impl NfsFile {
    pub(super) fn new(shared: Arc<NfsState>, file: Bytes) -> NfsFile {
        let kept = shared.uncommitted.open(&file);
        NfsFile { shared, file, uncommitted: kept }
    }

    /// Reserves `len` bytes of buffer space, committing this file first if necessary. Returns
    /// `None` if other files have used up the space.
    async fn reserve(&self, len: usize) -> Result<Option<OwnedSemaphorePermit>> {
        let budget = &self.shared.uncommitted.budget;
        if let Ok(budget) = budget.clone().try_acquire_many_owned(len as u32) {
            return Ok(Some(budget));
        }
        self.uncommitted.commit(&self.shared, &self.file).await?;
        Ok(budget.clone().try_acquire_many_owned(len as u32).ok())
    }

    /// Writes `data`, which must fit in one WRITE. Returns the file's attributes if the server sent
    /// them.
    async fn write_piece(&self, mut offset: u64, mut data: Bytes) -> Result<Option<Stat>> {
        let mut permit = self.reserve(data.len()).await?;
        let _in_flight = self.uncommitted.gate.read().await;
        let mut attributes = None;
        while !data.is_empty() {
            let stable = permit.is_none();
            let written = self.shared.of(&self.file).write(&self.file, offset, data.clone(), stable).await?;
            let part = data.split_to(written.count);
            if let Some(permit) = permit.as_mut().and_then(|r| r.split(part.len())) {
                let mut pieces = self.uncommitted.pieces.lock();
                // After a server restart, we resend the buffered writes, which may overlap this
                // newer one. So if any are buffered, buffer this write too, even if it is stable.
                if !written.stable || !pieces.is_empty() {
                    pieces.push(BufferedWrite { offset, data: part, verifier: written.verifier, _permit: permit });
                }
            }
            offset += written.count as u64;
            attributes = written.attributes;
        }
        Ok(attributes)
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

/// Splits a range at multiples of `unit`.
fn split_range(range: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    let border = move |at: u64| (at / unit + 1).saturating_mul(unit).min(range.end);
    let next = move |at: &u64| Some(border(*at));
    std::iter::successors(Some(range.start), next).take_while(move |at| *at < range.end).map(move |at| at..border(at))
}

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
        let mut whole = BytesMut::with_capacity(all.iter().map(Bytes::len).sum());
        all.iter().for_each(|part| whole.extend_from_slice(part));
        Ok(whole.freeze())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let Some(end) = offset.checked_add(data.len() as u64) else {
            return Err(Error::new(Kind::TooLarge, "the write exceeds the maximum file size"));
        };
        let unit = self.shared.io_sizes(&self.file).await?.write as u64;
        let pieces = split_range(offset..end, unit).map(|piece| {
            let part = data.slice((piece.start - offset) as usize..(piece.end - offset) as usize);
            (piece.start, part)
        });
        let mut replies = stream::iter(pieces)
            .map(|(at, part)| self.write_piece(at, part))
            .buffer_unordered(WRITES)
            .try_collect::<Vec<_>>()
            .await?;
        // With several replies, we cannot tell which one has the latest attributes.
        let attributes = if replies.len() == 1 { replies.pop().flatten() } else { None };
        self.shared.fresh(&self.file, attributes).await
    }

    async fn sync(&self, _data_only: bool) -> Result<Node> {
        let attributes = self.uncommitted.commit(&self.shared, &self.file).await?;
        self.shared.fresh(&self.file, attributes).await
    }

    async fn close(&self) -> Result<Option<Node>> {
        if self.uncommitted.is_empty() {
            return Ok(None);
        }
        self.sync(true).await.map(Some)
    }

    fn resumed(&self) {
        self.uncommitted.resumed.store(true, Relaxed);
    }

    async fn attr(&self) -> Result<Node> {
        self.shared.fresh(&self.file, None).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.shared.change(&self.file, change).await
    }

    async fn allocate(&self, _range: Range<u64>, _how: Allocate) -> Result<Node> {
        Err(unsupported("space allocation"))
    }

    async fn copy(&self, _source: &dyn OpenFile, _from: Range<u64>, _offset: u64) -> Result<(u64, Node)> {
        Err(unsupported("server-side copy"))
    }

    async fn seek(&self, _offset: u64, _hole: bool) -> Result<u64> {
        Err(unsupported("searching for holes"))
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
