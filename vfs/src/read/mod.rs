//! Serves READ requests from read-ahead memory, the cache workers or the origin, in that order.
//!
//! The file system first calls [`Reader::try_read`], which never waits, and falls back to
//! [`Reader::read`]. Random reads fetch exactly the requested range. Sequential reads load whole
//! *parts*, the 1 MiB units of read-ahead.
//!
//! One [`ByteBudget`] covers both the parts and the data being sent to the kernel. When it runs
//! out, loaded parts are evicted. If that is not enough, reads wait and read-ahead stops. Data is
//! copied into this process at most once. If it is in the memory of a worker on this host, it
//! usually goes from there straight to the kernel (decision 0021).

pub mod activity;
pub(crate) mod announced;
mod capacity;
mod fetch;
mod parts;
pub mod prefetch;
pub mod source;
pub(crate) mod traces;

use crate::inodes::Inode;
use crate::inodes::ends::{FINGERPRINT_BYTES, Fingerprint};
use crate::streams::{PART_BYTES, ReadPlan};
use activity::{FetchTrace, Miss, ReadCall};
use bytes::Bytes;
use efc_client::peers::{Chunk, DirectRead, FileRef, Payload, ReadFlags, ReadItem};
use efc_common::block::split_blocks;
use efc_common::id::ContentId;
use efc_common::limit::ByteBudget;
pub use efc_common::node::TIMESTAMP_GRANULARITY_MAX;
use efc_common::ring::RingKey;
use efc_common::task::TaskGroup;
use efc_common::usage::ReadTier;
use efc_common::{Error, Kind, Result, span};
use fetch::Fetch;
use futures::FutureExt;
use parking_lot::Mutex;
use parts::{Claim, Parts, ReadAheadPart};
use source::DataSource;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::debug;

/// When the kernel retries a failed read, the retry gets 1/N of the read timeout.
const RETRY_TIMEOUT_DIVISOR: u32 = 10;

/// Chooses the form in which a read returns its data.
pub trait ReadTarget: Copy + Send + Sync + 'static {
    /// The result of a read.
    type Data: Send + 'static;

    /// Wraps consecutive pieces that are in this process's memory.
    fn copied(buffers: Vec<Bytes>) -> Self::Data;

    /// Takes the data from a local worker with [`Payload::splice`]. After `None`, it is copied.
    fn spliced(self, _payloads: &[Payload]) -> Option<Self::Data> {
        None
    }
}

/// The [`ReadTarget`] that returns consecutive buffers.
#[derive(Debug, Clone, Copy)]
pub struct Buffers;

impl ReadTarget for Buffers {
    type Data = Vec<Bytes>;

    fn copied(buffers: Vec<Bytes>) -> Vec<Bytes> {
        buffers
    }
}

/// The settings of a [`Reader`].
#[derive(Debug, Clone, Copy)]
pub struct ReadConfig {
    /// The maximum read-ahead of a stream. Zero disables read-ahead.
    pub readahead_bytes: u64,
    /// The timeout for a read. The kernel's retry of a failed read gets a tenth of it.
    pub deadline: Duration,
    /// Whether reads ignore `deadline`, and wait for the origin.
    pub is_hard: bool,
    /// Whether reads record [`Inode::ends`]. This cannot be changed later.
    pub records_ends: bool,
}

/// Serves the reads of one source.
pub struct Reader {
    source: Arc<DataSource>,
    parts: Arc<Parts>,
    /// The small files that the prefetcher may yet load into `parts`. A read removes its file, so
    /// that a prefetcher that has fallen behind does not fetch the file a second time.
    to_prefetch: Mutex<HashSet<ContentId>>,
    budget: ByteBudget,
    tasks: TaskGroup,
    runtime: Handle,
    config: Mutex<ReadConfig>,
    records_ends: bool,
}

impl Reader {
    /// Creates a reader whose buffers are limited by `budget`. Call this inside the runtime on
    /// which read-ahead should run.
    pub fn new(source: Arc<DataSource>, budget: ByteBudget, tasks: TaskGroup, config: ReadConfig) -> Self {
        let parts = Arc::new(Parts::new(budget.clone()));
        tasks.spawn(Parts::expire(Arc::downgrade(&parts)));
        let to_prefetch = Mutex::default();
        let records_ends = config.records_ends;
        let config = Mutex::new(config);
        Reader { source, parts, to_prefetch, budget, tasks, runtime: Handle::current(), config, records_ends }
    }

    /// Changes the settings for subsequent reads.
    pub fn configure(&self, change: impl FnOnce(&mut ReadConfig)) {
        change(&mut self.config.lock());
    }

    /// Returns the memory budget for reads.
    pub fn budget(&self) -> &ByteBudget {
        &self.budget
    }

    /// Returns the data at `range` if it is in read-ahead memory or a local worker's shared memory.
    ///
    /// This never waits. Hit or miss, it records the read in order to detect sequential streams. On
    /// a miss, pass the returned plan to [`Reader::read`]. `readahead` overrides the configured
    /// limit, in bytes. If there is data, calls `on_served` as [`Reader::read`] does. The first
    /// read of prefetched data counts as a miss.
    ///
    /// Copies from shared memory are not charged to the budget. They only last for one reply, and
    /// each kernel thread handles one request at a time.
    pub fn try_read<R: ReadTarget>(
        &self,
        (call, to): (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
        readahead: Option<u64>,
        on_served: impl FnOnce(Option<&FetchTrace>),
    ) -> (Option<R::Data>, ReadPlan) {
        let size = inode.size();
        let file = self.source.file(inode);
        let first = self.parts.get(&(file.content, range.start));
        let plan = if first.as_ref().is_some_and(|part| part.claim.is_some()) {
            ReadPlan::Announced
        } else {
            let readahead = readahead.unwrap_or_else(|| self.config.lock().readahead_bytes);
            let readahead = readahead.min(self.source.peers().rates().ahead_bytes());
            // Read ahead by at most half of the budget. Otherwise, loading distant parts would
            // evict the parts that are needed next.
            inode.active().streams.lock().plan(range.clone(), size, readahead.min(self.budget.total() / 2))
        };
        let bytes = range.end - range.start;
        let reply = |payloads| self.reply(to, inode, &file, range.start, payloads);
        let count = |tier| self.source.activity.served(call.thread, tier, bytes);
        let is_small_start = range.start == 0 && size <= PART_BYTES && plan != ReadPlan::Announced;
        if is_small_start {
            self.cancel_prefetches([file.content]);
        }
        // The prefetcher may have loaded this small file, and must learn that it was used.
        let gathered = is_small_start.then(|| self.parts.get(&(file.content, 0))).flatten();
        let plan = if gathered.is_some() { ReadPlan::Sequential { ahead: 0..0 } } else { plan };
        // The prefetcher can load parts for which no stream has asked.
        let is_loaded = plan == ReadPlan::Random && size > PART_BYTES && first.is_some();
        let plan = if is_loaded { ReadPlan::Sequential { ahead: 0..0 } } else { plan };
        if plan == ReadPlan::Random {
            let direct = self.source.peers().read_shared(file.content, &range, reply);
            let Some(DirectRead { data, prefetched }) = direct else { return (None, plan) };
            if prefetched {
                let key = RingKey::block(file.content, range.start);
                let fetch = FetchTrace { tier: ReadTier::Origin, miss: Some(Miss::Prefetched), ..FetchTrace::new(key) };
                on_served(Some(&fetch));
                self.source.activity.fetched_at_once(call, inode, range, fetch);
            } else {
                count(ReadTier::LocalWorker);
                on_served(None);
            }
            return (Some(data), plan);
        }
        let mut pieces = Vec::new();
        let mut parts = Vec::new();
        let mut left = range.clone();
        while !left.is_empty() {
            // Check all parts before reading any, because reading counts their bytes as served.
            let part = self.parts.get(&(file.content, left.start)).filter(|part| part.is_loaded());
            let Some(part) = part else { return (None, plan) };
            let inside = part.inside(&left);
            left.start += inside.end - inside.start;
            parts.push((part, inside));
        }
        for (part, inside) in &parts {
            match part.try_read(inside.clone()) {
                Some(bytes) => pieces.extend(bytes),
                None => return (None, plan),
            }
        }
        for (part, _) in &parts {
            self.parts.remove_if_done(part);
            part.trace.get().inspect(|fetch| measure_delay(inode, range.start, fetch));
        }
        if let ReadPlan::Sequential { ahead } = &plan {
            self.load(&file, ahead.clone(), call.thread);
        }
        match reply(pieces) {
            Some(data) if let Some(fetch) = gathered.as_ref().and_then(|part| part.trace.get()) => {
                on_served(Some(fetch));
                self.source.activity.waited(call, inode, range, Some(fetch.clone()));
                (Some(data), plan)
            }
            Some(data) => {
                count(ReadTier::Client);
                if plan != ReadPlan::Announced {
                    on_served(None);
                }
                (Some(data), plan)
            }
            // The local worker has evicted the data since it was read ahead.
            None => (None, ReadPlan::Random),
        }
    }

    /// Reads `range`, which must be within the file. On success, calls `on_served` with the trace
    /// of the slowest fetch, or with `None` if there was no fetch. An announced read does not call
    /// it, because that must lead to no prefetches.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the file has changed at the origin, [`Kind::Timeout`] if the read
    /// times out, or the error from the workers or the origin.
    pub async fn read<R: ReadTarget>(
        &self,
        (call, to): (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
        plan: ReadPlan,
        on_served: impl FnOnce(Option<&FetchTrace>),
    ) -> Result<R::Data> {
        let file = self.source.file(inode);
        // Another request may be fetching the data already. Its lines have the same `content`.
        debug!(target: span::TARGET, path = inode.path(), content = %file.content, ?range, "waiting for data");
        let mut read = PartialRead { thread: call.thread, pieces: Vec::with_capacity(1), ..Default::default() };
        let is_announced = plan == ReadPlan::Announced;
        let reply = |payloads| self.reply(to, inode, &file, range.start, payloads);
        let work = async {
            match plan {
                ReadPlan::Sequential { ahead } => {
                    // Load whole parts, because the next read will need the rest of the last one.
                    self.load(&file, range.start..range.end.max(ahead.end), call.thread);
                    self.read_parts(&file, range.clone(), &mut read).await?;
                }
                // An announcement is only a hint, so its loads must not fail a read.
                ReadPlan::Announced => {
                    if self.read_parts(&file, range.clone(), &mut read).await.is_err() {
                        read = PartialRead { thread: call.thread, ..Default::default() };
                        self.read_exact(&file, range.clone(), true, &mut read).await?;
                    }
                }
                ReadPlan::Random => self.read_exact(&file, range.clone(), true, &mut read).await?,
            }
            if let Some(data) = reply(std::mem::take(&mut read.pieces)) {
                return Ok(data);
            }
            // The local worker has evicted the data in the meantime.
            self.read_exact(&file, range.clone(), false, &mut read).await?;
            reply(std::mem::take(&mut read.pieces)).ok_or_else(missing)
        };
        let used = inode.active();
        let second = used.streams.lock().is_retry();
        let ReadConfig { deadline, is_hard, .. } = *self.config.lock();
        let whole = if is_hard { Duration::MAX } else { deadline };
        let deadline = if second { whole / RETRY_TIMEOUT_DIVISOR } else { whole };
        let outcome = tokio::time::timeout(deadline, work).await.unwrap_or_else(|_| {
            let e = Error::new(Kind::Timeout, "read timed out");
            Err(e.with("seconds", deadline.as_secs_f32()))
        });
        if outcome.is_err() && !second {
            used.streams.lock().read_failed();
        }
        if let Some(e) = outcome.as_ref().err().filter(|e| !e.is(Kind::Stale)) {
            let mut trace = FetchTrace::new(RingKey::block(file.content, range.start));
            trace.tier = ReadTier::Origin;
            trace.miss = Some(Miss::Failed(e.kind()));
            trace.latency = call.begun.elapsed();
            trace.stages.retries_us = trace.latency.as_micros() as u64;
            self.source.activity.fetched(read.slowest.insert(trace).clone());
        }
        if outcome.is_ok() && !is_announced {
            if let Some(fetch) = &read.slowest {
                measure_delay(inode, range.start, fetch);
            }
            on_served(read.slowest.as_ref());
        }
        self.source.activity.waited(call, inode, range, read.slowest);
        outcome
    }

    /// Turns the `payloads` of `file` from `offset` on into a reply, and records the file's ends if
    /// they are among them. Returns `None` if the local worker has evicted the data.
    fn reply<R: ReadTarget>(
        &self,
        to: R,
        inode: &Inode,
        file: &FileRef,
        offset: u64,
        payloads: Vec<Payload>,
    ) -> Option<R::Data> {
        if self.records_ends {
            let bytes: usize = payloads.iter().map(Payload::bytes).sum();
            let part = |payload: &Payload| payload.bytes().min(FINGERPRINT_BYTES);
            if let Some(first) = payloads.first()
                && offset == 0
            {
                let head = first.slice(0..part(first)).into_buffer()?;
                inode.ends.record_head(Fingerprint::of(&head));
            }
            if let Some(last) = payloads.last()
                && offset + bytes as u64 == file.size
            {
                let tail = last.slice(last.bytes() - part(last)..last.bytes()).into_buffer()?;
                inode.ends.record_tail(Fingerprint::of(&tail), file.size);
            }
        }
        reply_data(to, payloads)
    }

    /// Returns a copy of `range`, for which no program waits. Fails like [`Reader::read`].
    pub(crate) async fn copy(&self, file: &FileRef, range: Range<u64>) -> Result<Bytes> {
        let mut read = PartialRead::default();
        self.read_exact(file, range, false, &mut read).await?;
        Ok(reply_data(Buffers, read.pieces).ok_or_else(missing)?.concat().into())
    }

    /// Fetches exactly `range`. With `may_defer`, the data may stay in a local worker's memory.
    async fn read_exact(
        &self,
        file: &FileRef,
        range: Range<u64>,
        may_defer: bool,
        read: &mut PartialRead,
    ) -> Result<()> {
        let _reservation = self.parts.reserve(range.end - range.start).await;
        for piece in split_blocks(range) {
            let mut fetch = Fetch::new(&self.source, file, piece, read.thread);
            fetch.is_exact = read.is_exact;
            while let Some(chunk) = fetch.next(may_defer).await? {
                read.pieces.push(chunk);
            }
            read.waited_for(&fetch.trace);
        }
        Ok(())
    }

    async fn read_parts(&self, file: &FileRef, mut left: Range<u64>, read: &mut PartialRead) -> Result<()> {
        while !left.is_empty() {
            left.start = match self.parts.get(&(file.content, left.start)) {
                Some(part) => {
                    read.is_exact |= part.claim.as_ref().is_some_and(|claim| claim.is_exact);
                    let inside = part.inside(&left);
                    let bytes = part.read(inside.clone()).await;
                    self.parts.remove_if_done(&part);
                    read.pieces.extend(bytes?);
                    part.trace.get().inspect(|trace| read.waited_for(trace));
                    part.key.1 + inside.end
                }
                // The part did not fit in the budget, or another reader consumed it. Fetch only the
                // requested bytes.
                None => {
                    let end = left.end.min((left.start + 1).next_multiple_of(PART_BYTES));
                    self.read_exact(file, left.start..end, false, read).await?;
                    end
                }
            };
        }
        Ok(())
    }

    /// Starts loading the missing parts of `range`.
    fn load(&self, file: &FileRef, range: Range<u64>, thread: u32) {
        // An empty range at the end of the file would be rounded down and load the last part again.
        if range.start >= range.end.min(file.size) {
            return;
        }
        let whole = range.start / PART_BYTES * PART_BYTES..range.end.next_multiple_of(PART_BYTES).min(file.size);
        // This also runs on kernel request threads, which are outside the runtime.
        let _entered = self.runtime.enter();
        for guard in self.insert_parts(file, whole, |_| None) {
            self.tasks.spawn_in_current_span(load_run(self.source.clone(), file.clone(), guard, thread).map(drop));
        }
    }

    /// Inserts the missing parts of `range`, each with the `claim` for its length. Returns the runs
    /// of consecutive parts in the same 4 MiB block, which share a request.
    fn insert_parts(&self, file: &FileRef, range: Range<u64>, claim: impl Fn(u64) -> Option<Claim>) -> Vec<LoadGuard> {
        let mut runs = Vec::<LoadGuard>::new();
        for block in split_blocks(range) {
            let mut is_adjacent = false;
            for Range { start, end } in split_parts(block) {
                let part = self.parts.try_insert((file.content, start), end - start, claim(end - start));
                if let Some(part) = part.clone() {
                    match runs.last_mut() {
                        Some(guard) if is_adjacent => guard.run.push(part),
                        _ => runs.push(LoadGuard { run: vec![part], done: 0, parts: self.parts.clone() }),
                    }
                }
                is_adjacent = part.is_some();
            }
        }
        runs
    }

    /// Loads a predicted file into read-ahead memory, if it is still unread and the budget allows.
    async fn load_prefetch(&self, file: FileRef, thread: u32) {
        // Insert the part under the lock, so that a read either cancels the prefetch or finds it.
        let part = {
            let mut to_prefetch = self.to_prefetch.lock();
            to_prefetch.take(&file.content).and_then(|content| self.parts.try_insert((content, 0), file.size, None))
        };
        if let Some(part) = part {
            let guard = LoadGuard { run: vec![part], done: 0, parts: self.parts.clone() };
            load_run(self.source.clone(), file, guard, thread).await;
        }
    }

    /// Loads those of the predicted `files` that the workers have, and that are still unread when
    /// they arrive. No read waits for this, so a slow worker delays nobody.
    async fn gather(&self, mut files: Vec<&FileRef>, thread: u32) {
        files.retain(|file| self.to_prefetch.lock().contains(&file.content));
        let _in_flight = self.parts.reserve(files.iter().map(|file| file.size).sum()).await;
        let items = files.iter().map(|file| ReadItem { file: (*file).clone(), range: 0..file.size }).collect();
        let mut answers = self.source.peers().read_many(items, ReadFlags { cached_only: true });
        while let Some((at, answer)) = answers.next().await {
            if let Ok(chunks) = answer {
                self.keep_gathered(files[at], chunks, thread);
            }
        }
    }

    fn keep_gathered(&self, file: &FileRef, chunks: Vec<Chunk>, thread: u32) {
        let mut to_prefetch = self.to_prefetch.lock();
        let part =
            to_prefetch.take(&file.content).and_then(|content| self.parts.try_insert((content, 0), file.size, None));
        let Some(part) = part else { return };
        let mut fetch = Fetch::new(&self.source, file, 0..file.size, thread);
        let chunks = chunks.into_iter().flat_map(|chunk| chunk.try_map(|bytes| Ok(Payload::Buffer(bytes))));
        let pieces = chunks.map(|chunk| fetch.take_chunk(chunk, None)).collect();
        part.trace.get_or_init(|| fetch.trace.clone());
        part.complete(pieces);
        self.parts.notify_loaded();
    }

    /// Keeps the prefetcher from loading these small files from now on.
    fn cancel_prefetches(&self, files: impl IntoIterator<Item = ContentId>) {
        let mut to_prefetch = self.to_prefetch.lock();
        for content in files {
            to_prefetch.remove(&content);
        }
    }
}

fn missing() -> Error {
    Error::new(Kind::Io, "fetched data is missing")
}

/// Tells the stream at `offset` how long its block took, so that it can size its window.
fn measure_delay(inode: &Inode, offset: u64, fetch: &FetchTrace) {
    if let Some(block_time) = fetch.block_time {
        inode.active().streams.lock().measured(offset, block_time, fetch.tier, Instant::now());
    }
}

/// The data that one read has received so far.
#[derive(Default)]
struct PartialRead {
    thread: u32,
    /// See [`Fetch::is_exact`]. A read that goes beyond an announced range inherits it.
    is_exact: bool,
    pieces: Vec<Payload>,
    /// Of the fetches that this read waited for, the trace of the one from the slowest tier.
    slowest: Option<FetchTrace>,
}

impl PartialRead {
    fn waited_for(&mut self, trace: &FetchTrace) {
        if self.slowest.as_ref().is_none_or(|slowest| slowest.tier <= trace.tier) {
            self.slowest = Some(trace.clone());
        }
    }
}

/// The parts that one task is loading. Dropping the guard fails all incomplete parts, so that
/// readers wake up even if the task is cancelled.
struct LoadGuard {
    run: Vec<Arc<ReadAheadPart>>,
    done: usize,
    parts: Arc<Parts>,
}

impl LoadGuard {
    fn fail(&mut self, e: &Error) {
        for part in &self.run[self.done..] {
            part.fail(e);
            self.parts.forget(part);
        }
        self.done = self.run.len();
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        if self.done < self.run.len() {
            self.fail(&Error::new(Kind::Cancelled, "read-ahead was abandoned"));
        }
    }
}

/// Fetches consecutive parts with one request, and completes each part as its data arrives. Returns
/// whether all of them were loaded.
async fn load_run(source: Arc<DataSource>, file: FileRef, mut guard: LoadGuard, thread: u32) -> bool {
    let start = guard.run[0].key.1;
    let claim = guard.run[0].claim.as_ref();
    let len: u64 = guard.run.iter().map(|p| p.len).sum();
    let mut fetch = Fetch::new(&source, &file, start..start + len, thread);
    fetch.is_exact = claim.is_some_and(|claim| claim.is_exact);
    // Announced data may be read much later, when the local worker has evicted it. It is therefore
    // copied now, and not left in the worker's memory.
    let may_defer = claim.is_none();
    let mut have: Vec<Payload> = Vec::new();
    let mut have_len = 0u64;
    while let Some(chunk) = fetch.next(may_defer).await.transpose() {
        let mut chunk = match chunk {
            Ok(c) => c,
            Err(e) => {
                guard.fail(&e);
                return false;
            }
        };
        while guard.done < guard.run.len() && chunk.bytes() > 0 {
            let want = guard.run[guard.done].len - have_len;
            let take = (want as usize).min(chunk.bytes());
            have_len += take as u64;
            have.push(chunk.slice(0..take));
            chunk = chunk.slice(take..chunk.bytes());
            if have_len == guard.run[guard.done].len {
                guard.run[guard.done].trace.get_or_init(|| fetch.trace.clone());
                guard.run[guard.done].complete(std::mem::take(&mut have));
                guard.parts.notify_loaded();
                guard.done += 1;
                have_len = 0;
            }
        }
    }
    true
}

/// Turns `payloads` into the result of a read. Returns `None` if a local worker no longer has some
/// of the data.
fn reply_data<R: ReadTarget>(to: R, payloads: Vec<Payload>) -> Option<R::Data> {
    let spliced = if payloads.iter().all(Payload::can_splice) { to.spliced(&payloads) } else { None };
    spliced.or_else(|| payloads.into_iter().map(Payload::into_buffer).collect::<Option<_>>().map(R::copied))
}

/// Splits a range at the boundaries of parts.
fn split_parts(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let indexes = start / PART_BYTES..end.div_ceil(PART_BYTES);
    indexes.map(move |index| start.max(index * PART_BYTES)..end.min((index + 1) * PART_BYTES))
}
