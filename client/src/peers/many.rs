//! Batches many small reads to save round trips.
//!
//! Reads are grouped by their first owner, the preferred worker for their 4 MiB block. Each group
//! is sent as one request. If a group fails, its remaining items are read individually, which lets
//! them fail over to their second owner.

use super::pool::Remote;
use super::read::verify;
use super::{
    Chunk, FileRef, PeersState, ReadFlags, ReadStream, check_range, next_owner_may_help, reply_bytes, wire_read,
};
use crate::wire::{Connection, Replies, unexpected};
use efc_common::block::widen;
use efc_common::ring::RingKey;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::{Frame, ITEMS_MAX, META_BYTES_MAX, Message};
use efc_proto::status::from_fail;
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll, select_all, unfold};
use prost::Message as _;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// One item of [`super::Peers::read_many`].
#[derive(Debug, Clone)]
pub struct ReadItem {
    /// The file to read.
    pub file: FileRef,
    /// The byte range to read, which must be within one block.
    pub range: Range<u64>,
}

/// The results of a batched read. Yields each item's index and data exactly once, in any order.
pub struct ManyStream {
    groups: SelectAll<BoxStream<'static, (usize, Result<Vec<Chunk>>)>>,
}

impl ManyStream {
    pub(super) fn new(peers: Arc<PeersState>, items: Vec<ReadItem>, flags: ReadFlags) -> Self {
        let mut filling = HashMap::new();
        let mut full = Vec::new();
        let mut unsent = Batch::new(&peers, None, flags);
        for (at, item) in items.into_iter().enumerate() {
            let owner = match check_range(&item.file, &item.range) {
                // Read an invalid item individually, which reports the error for that item.
                Err(_) => None,
                Ok(()) => peers.owners(RingKey::block(item.file.content, item.range.start)).into_iter().next(),
            };
            let Some(remote) = owner else {
                unsent.alone.push_back((at, item));
                continue;
            };
            let read = wire_read(&item.file, &item.range, flags);
            let meta = read.encoded_len() + 8;
            let new = || Batch::new(&peers, Some(remote.clone()), flags);
            let batch = filling.entry(Arc::as_ptr(&remote)).or_insert_with(new);
            if batch.reads.len() == ITEMS_MAX || batch.meta + meta > META_BYTES_MAX as usize {
                full.push(std::mem::replace(batch, new()));
            }
            batch.push(at, item, read, meta);
        }
        let batches = full.into_iter().chain(filling.into_values()).chain([unsent]);
        ManyStream { groups: select_all(batches.map(Batch::stream)) }
    }

    /// Returns the next result, or `None` after the last one.
    pub async fn next(&mut self) -> Option<(usize, Result<Vec<Chunk>>)> {
        self.groups.next().await
    }
}

/// An item whose reply is not complete yet.
struct Pending {
    at: usize,
    item: ReadItem,
    wide: Range<u64>,
    chunks: Vec<Chunk>,
}

/// Sends one group, collects its replies and retries failed items.
struct Batch {
    peers: Arc<PeersState>,
    flags: ReadFlags,
    remote: Option<Arc<Remote>>,
    reads: Vec<data::Read>,
    /// The encoded size of `reads`, which must fit in one request.
    meta: usize,
    sent: Option<(Arc<Connection>, Replies)>,
    /// Indexed by the item's position in the request.
    pending: Vec<Option<Pending>>,
    waiting: usize,
    /// The items that must be read individually.
    alone: VecDeque<(usize, ReadItem)>,
}

impl Batch {
    fn new(peers: &Arc<PeersState>, remote: Option<Arc<Remote>>, flags: ReadFlags) -> Self {
        Batch {
            peers: peers.clone(),
            flags,
            remote,
            reads: Vec::new(),
            meta: 0,
            sent: None,
            pending: Vec::new(),
            waiting: 0,
            alone: VecDeque::new(),
        }
    }

    fn push(&mut self, at: usize, item: ReadItem, read: data::Read, meta: usize) {
        let wide = widen(item.range.clone(), item.file.size);
        self.pending.push(Some(Pending { at, item, wide, chunks: Vec::new() }));
        self.reads.push(read);
        self.meta += meta;
        self.waiting += 1;
    }

    fn stream(self) -> BoxStream<'static, (usize, Result<Vec<Chunk>>)> {
        unfold(self, |mut batch| async move { Some((batch.next().await?, batch)) }).boxed()
    }

    async fn next(&mut self) -> Option<(usize, Result<Vec<Chunk>>)> {
        while self.waiting > 0 {
            match self.next_of_group().await {
                Ok(Some(done)) => return Some(done),
                Ok(None) => {}
                Err(e) => {
                    tracing::debug!(error = %e, items = self.waiting, "batch read failed; reading its items one by one");
                    self.waiting = 0;
                    self.sent = None;
                    let left = self.pending.iter_mut().filter_map(Option::take).map(|p| (p.at, p.item));
                    self.alone.extend(left);
                }
            }
        }
        let (at, item) = self.alone.pop_front()?;
        Some((at, self.read_alone(item).await))
    }

    async fn read_alone(&self, item: ReadItem) -> Result<Vec<Chunk>> {
        check_range(&item.file, &item.range)?;
        ReadStream::new(self.peers.clone(), item.file, item.range, self.flags).collect().await
    }

    /// Processes the group's next reply frame, sending the request first if needed. Returns an
    /// item's result if the frame completes it. An error applies to all remaining items of the
    /// group.
    async fn next_of_group(&mut self) -> Result<Option<(usize, Result<Vec<Chunk>>)>> {
        let (conn, replies) = match &mut self.sent {
            Some(s) => s,
            None => {
                let Some(remote) = &self.remote else {
                    return Err(Error::new(Kind::Unavailable, "the batch has no worker to send to"));
                };
                let bulk_max = self.pending.iter().flatten().map(|p| reply_bytes(&p.item.file, &p.item.range)).sum();
                let message = data::ReadMany { items: std::mem::take(&mut self.reads) }.into();
                let deadline = Instant::now() + self.peers.options.deadline;
                let sent = self.peers.send(remote, &message, deadline, bulk_max, &mut false).await?;
                self.sent.insert(sent)
            }
        };
        let frame = self.peers.next_frame(conn, replies).await?;
        self.handle_frame(frame)
    }

    fn handle_frame(&mut self, frame: Frame) -> Result<Option<(usize, Result<Vec<Chunk>>)>> {
        let (number, failed) = match &frame.message {
            Message::Data(d) => (d.item as usize, None),
            Message::Fail(f) => (f.item as usize, Some(from_fail(f))),
            _ => return Err(unexpected(&Some(frame.message))),
        };
        let Some(entry) = self.pending.get_mut(number).filter(|p| p.is_some()) else {
            return Err(Error::new(Kind::Corrupt, "worker replied to an item that was not requested"));
        };
        let Some(p) = entry else { return Ok(None) };
        let outcome = match failed {
            Some(e) => Err(e),
            None => verify(frame, &mut p.wide),
        };
        match outcome {
            Ok(chunk) => {
                let ended = p.wide.is_empty();
                let from = p.item.range.start.max(chunk.offset);
                let to = p.item.range.end.min(chunk.offset + chunk.bytes.len() as u64);
                if from < to {
                    let bytes = chunk.bytes.slice((from - chunk.offset) as usize..(to - chunk.offset) as usize);
                    let local = chunk.local && self.remote.as_ref().is_some_and(|r| r.local());
                    p.chunks.push(Chunk { offset: from, bytes, local, ..chunk });
                }
                if !ended {
                    return Ok(None);
                }
                let done = entry.take().map(|p| (p.at, Ok(p.chunks)));
                self.waiting -= 1;
                Ok(done)
            }
            Err(e) => {
                let p = entry.take();
                self.waiting -= 1;
                if !e.is(Kind::NotFound) {
                    super::count_error(&e);
                }
                if next_owner_may_help(&e) {
                    self.alone.extend(p.map(|p| (p.at, p.item)));
                    return Ok(None);
                }
                Ok(p.map(|p| (p.at, Err(e))))
            }
        }
    }
}
