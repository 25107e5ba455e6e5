//! Read-ahead memory, organized in 1 MiB *parts* of files.
//!
//! Each part is loaded once, shared by all reads that need it, and charged to the read budget. A
//! part is removed as soon as all its bytes have been served, because the kernel's page cache has
//! them by then. Unread parts are evicted, oldest first, when the budget runs out. They also expire
//! once their file is idle, because cached names can use the memory that reads leave free.
//!
//! The parts of an announced range can be shorter, and start at any page. They do not expire.

use super::activity::FetchTrace;
use crate::volumes::VolumeAccount;
use efc_client::peers::Payload;
use efc_common::id::ContentId;
use efc_common::limit::{ByteBudget, Reservation};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A file's parts expire if none of them has been used during a whole interval of this length.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The least that a part takes of the budget, because its bookkeeping needs memory too.
const PART_BYTES_MIN: u64 = 2048;

/// Identifies a part by the file version and the offset of its first byte.
pub(super) type PartKey = (ContentId, u64);

/// Makes a part belong to the window of an announcement.
pub(super) struct Claim {
    pub(super) window: ByteBudget,
    pub(super) _shares: [Reservation; 2],
    /// Pays for the bytes that are never read. Reads pay for the others.
    pub(super) volume: Option<Arc<VolumeAccount>>,
    /// See [`super::fetch::Fetch::is_exact`].
    pub(super) is_exact: bool,
}

#[derive(Debug, Clone)]
enum PartState {
    Loading,
    Ready(Arc<Vec<Payload>>),
    Failed(Kind, String),
}

/// A part of a file that is loading or loaded.
pub(super) struct ReadAheadPart {
    pub(super) key: PartKey,
    /// The length in bytes.
    pub(super) len: u64,
    state: watch::Sender<PartState>,
    served: AtomicU64,
    /// The trace of the fetch that loaded this part.
    pub(super) trace: OnceLock<FetchTrace>,
    pub(super) claim: Option<Claim>,
    _reservation: Reservation,
}

impl Drop for ReadAheadPart {
    fn drop(&mut self) {
        if let Some(volume) = self.claim.as_ref().and_then(|claim| claim.volume.as_ref()) {
            volume.charge(self.len.saturating_sub(self.served.load(Relaxed)));
        }
    }
}

impl ReadAheadPart {
    /// Returns the bytes of the file's `range` that this part has, relative to its own start. The
    /// range must start within the part.
    pub(super) fn inside(&self, range: &Range<u64>) -> Range<u64> {
        range.start - self.key.1..self.len.min(range.end - self.key.1)
    }

    /// Waits for the part to load and returns `range`, which is relative to the part's start.
    ///
    /// # Errors
    /// Returns the error with which the load failed.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Vec<Payload>> {
        let mut rx = self.state.subscribe();
        let state = rx.wait_for(|s| !matches!(s, PartState::Loading)).await;
        match state.map(|s| s.clone()) {
            Ok(PartState::Ready(pieces)) => Ok(self.slice(&pieces, range)),
            Ok(PartState::Failed(kind, message)) => Err(Error::new(kind, message)),
            _ => Err(Error::new(Kind::Cancelled, "read-ahead was abandoned")),
        }
    }

    /// Returns whether the part has been loaded.
    pub(super) fn is_loaded(&self) -> bool {
        matches!(*self.state.borrow(), PartState::Ready(_))
    }

    /// Returns `range` if the part has been loaded.
    pub(super) fn try_read(&self, range: Range<u64>) -> Option<Vec<Payload>> {
        match &*self.state.borrow() {
            PartState::Ready(pieces) => Some(self.slice(pieces, range)),
            _ => None,
        }
    }

    fn slice(&self, pieces: &[Payload], range: Range<u64>) -> Vec<Payload> {
        self.served.fetch_add(range.end - range.start, Relaxed);
        let mut out = Vec::with_capacity(1);
        let mut at = 0u64;
        for p in pieces {
            let end = at + p.bytes() as u64;
            let a = range.start.max(at);
            let b = range.end.min(end);
            if a < b {
                out.push(p.slice((a - at) as usize..(b - at) as usize));
            }
            at = end;
        }
        out
    }

    /// Stores the loaded data and wakes the readers. `pieces` must be in order and cover the part
    /// exactly.
    pub(super) fn complete(&self, pieces: Vec<Payload>) {
        debug_assert_eq!(pieces.iter().map(|p| p.bytes() as u64).sum::<u64>(), self.len);
        self.state.send_replace(PartState::Ready(Arc::new(pieces)));
    }

    /// Marks the load as failed and passes the error to the waiting readers.
    pub(super) fn fail(&self, e: &Error) {
        self.state.send_replace(PartState::Failed(e.kind(), e.to_string()));
    }
}

#[derive(Default)]
struct PartTable {
    map: BTreeMap<PartKey, Arc<ReadAheadPart>>,
    order: VecDeque<PartKey>,
    /// The files whose parts have not been used in this interval. Parts expire by file, because a
    /// slow stream takes a long time to reach the end of its window.
    idle: HashSet<ContentId>,
}

/// All read-ahead parts of one source.
pub(super) struct Parts {
    table: Mutex<PartTable>,
    budget: ByteBudget,
    /// Notified when a part finishes loading, which makes it evictable.
    loaded: Notify,
}

impl Parts {
    /// Creates an empty table that reserves its memory from `budget`.
    pub(super) fn new(budget: ByteBudget) -> Self {
        Parts { table: Mutex::default(), budget, loaded: Notify::new() }
    }

    /// Returns the part that has the byte at an offset of a file. It may still be loading.
    pub(super) fn get(&self, &(content, offset): &PartKey) -> Option<Arc<ReadAheadPart>> {
        let mut table = self.table.lock();
        let (_, part) = table.map.range((content, 0)..=(content, offset)).next_back()?;
        (offset < part.key.1 + part.len).then(|| part.clone()).inspect(|_| _ = table.idle.remove(&content))
    }

    /// Inserts a new part. The caller must load it and then call `complete` or `fail`.
    ///
    /// Returns `None` if the part already exists, or if eviction cannot free enough of the budget.
    pub(super) fn try_insert(&self, key: PartKey, len: u64, claim: Option<Claim>) -> Option<Arc<ReadAheadPart>> {
        let mut table = self.table.lock();
        if table.map.contains_key(&key) {
            return None;
        }
        let hold = loop {
            match self.budget.try_reserve(len.max(PART_BYTES_MIN)) {
                Some(hold) => break hold,
                None if table.evict_oldest() => {}
                None => return None,
            }
        };
        let state = watch::Sender::new(PartState::Loading);
        let part = Arc::new(ReadAheadPart {
            key,
            len,
            state,
            served: AtomicU64::new(0),
            trace: OnceLock::new(),
            claim,
            _reservation: hold,
        });
        table.map.insert(key, part.clone());
        table.order.push_back(key);
        table.idle.remove(&key.0);
        Some(part)
    }

    /// Removes the loaded parts of idle files, until the table is dropped.
    pub(super) async fn expire(parts: Weak<Parts>) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let Some(parts) = parts.upgrade() else { return };
            let PartTable { map, order, idle } = &mut *parts.table.lock();
            map.retain(|(content, _), part| !(idle.contains(content) && part.is_loaded() && part.claim.is_none()));
            order.retain(|key| map.contains_key(key));
            *idle = map.keys().map(|(content, _)| *content).collect();
        }
    }

    /// Reserves `len` bytes of the budget for a read that does not use parts.
    ///
    /// This evicts loaded parts, oldest first, so it only waits if all memory is in use or loading.
    pub(super) async fn reserve(&self, len: u64) -> Reservation {
        loop {
            // Register before checking the budget, so that no notification is missed.
            let mut loaded = std::pin::pin!(self.loaded.notified());
            loaded.as_mut().enable();
            loop {
                if let Some(hold) = self.budget.try_reserve(len) {
                    return hold;
                }
                if !self.table.lock().evict_oldest() {
                    break;
                }
            }
            tokio::select! {
                hold = self.budget.reserve(len) => return hold,
                () = loaded => {}
            }
        }
    }

    /// Wakes the readers that wait for memory. Call this after completing a part.
    pub(super) fn notify_loaded(&self) {
        self.loaded.notify_waiters();
    }

    /// Removes `part` if it has been fully served or failed to load. Call this after each read.
    pub(super) fn remove_if_done(&self, part: &Arc<ReadAheadPart>) {
        let failed = matches!(*part.state.borrow(), PartState::Failed(..));
        if failed || part.served.load(Relaxed) >= part.len {
            self.forget(part);
        }
    }

    /// Removes the parts of an announcement's `window`.
    pub(super) fn forget_claimed(&self, window: &ByteBudget) {
        self.table.lock().map.retain(|_, part| part.claim.as_ref().is_none_or(|claim| !claim.window.is(window)));
    }

    /// Removes `part` from the table.
    pub(super) fn forget(&self, part: &Arc<ReadAheadPart>) {
        let mut table = self.table.lock();
        if table.map.get(&part.key).is_some_and(|p| Arc::ptr_eq(p, part)) {
            table.map.remove(&part.key);
        }
        // Eviction skips the keys of removed parts. Purge them here if too many accumulate.
        if table.order.len() > 64 + 2 * table.map.len() {
            let PartTable { map, order, .. } = &mut *table;
            order.retain(|k| map.contains_key(k));
        }
    }
}

impl PartTable {
    /// Evicts the oldest loaded part, and returns false if there is none. Parts that are still
    /// loading stay, because readers may be waiting for them.
    fn evict_oldest(&mut self) -> bool {
        for _ in 0..self.order.len() {
            let Some(key) = self.order.pop_front() else { return false };
            match self.map.get(&key) {
                Some(p) if matches!(*p.state.borrow(), PartState::Loading) => self.order.push_back(key),
                Some(_) => {
                    self.map.remove(&key);
                    return true;
                }
                None => {}
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::PART_BYTES;

    fn buffer(bytes: Vec<u8>) -> Payload {
        Payload::Buffer(bytes.into())
    }

    fn key(i: u64) -> PartKey {
        (ContentId::of(&[b"x"]), i * PART_BYTES)
    }

    #[tokio::test]
    async fn waiters_get_the_data_and_a_fully_served_part_is_removed() {
        let parts = Arc::new(Parts::new(ByteBudget::new(4 << 20)));
        let part = parts.try_insert(key(0), PART_BYTES, None).expect("room");
        assert!(parts.try_insert(key(0), PART_BYTES, None).is_none(), "a part must not be inserted twice");
        let waiter = tokio::spawn({
            let part = part.clone();
            async move { part.read(100..200).await }
        });
        part.complete(vec![buffer(vec![1u8; 150]), buffer(vec![2u8; PART_BYTES as usize - 150])]);
        let got = waiter.await.expect("task").expect("bytes");
        assert_eq!(got.iter().map(|b| b.bytes()).collect::<Vec<_>>(), [50, 50]);
        parts.remove_if_done(&part);
        assert!(parts.get(&key(0)).is_some());
        part.try_read(0..PART_BYTES).expect("ready");
        parts.remove_if_done(&part);
        assert!(parts.get(&key(0)).is_none());
    }

    #[tokio::test]
    async fn a_failed_load_reaches_the_reader_and_is_not_kept() {
        let parts = Parts::new(ByteBudget::new(4 << 20));
        let part = parts.try_insert(key(0), 10, None).expect("room");
        part.fail(&Error::new(Kind::Stale, "gone"));
        assert!(part.read(0..1).await.is_err_and(|e| e.is(Kind::Stale)));
        parts.remove_if_done(&part);
        assert!(parts.try_insert(key(0), 10, None).is_some());
    }

    #[test]
    fn eviction_takes_the_oldest_loaded_part_and_skips_loading_parts() {
        let parts = Parts::new(ByteBudget::new(2 << 20));
        let a = parts.try_insert(key(0), PART_BYTES, None).expect("first");
        let _b = parts.try_insert(key(1), PART_BYTES, None).expect("second");
        drop(a.clone());
        assert!(parts.try_insert(key(2), PART_BYTES, None).is_none(), "parts that are loading must not be evicted");
        a.complete(vec![buffer(vec![0u8; PART_BYTES as usize])]);
        drop(a);
        assert!(parts.try_insert(key(2), PART_BYTES, None).is_some());
        assert!(parts.get(&key(0)).is_none() && parts.get(&key(1)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_loaded_parts_of_idle_files_expire() {
        let budget = ByteBudget::new(4 << 20);
        let parts = Arc::new(Parts::new(budget.clone()));
        let [abandoned, loading] = [0, PART_BYTES].map(|start| (ContentId::of(&[b"y"]), start));
        for key in [key(0), key(1), abandoned] {
            parts.try_insert(key, PART_BYTES, None).expect("room").complete(vec![buffer(vec![0; PART_BYTES as usize])]);
        }
        parts.try_insert(loading, PART_BYTES, None).expect("room");
        tokio::spawn(Parts::expire(Arc::downgrade(&parts)));
        for _ in 0..10 {
            tokio::time::sleep(EXPIRY_INTERVAL / 3).await;
            assert!(parts.get(&key(0)).is_some());
        }
        assert!(parts.get(&key(1)).is_some(), "a slow stream must keep its whole window");
        assert!(parts.get(&abandoned).is_none() && parts.get(&loading).is_some());
        tokio::time::sleep(EXPIRY_INTERVAL * 3).await;
        assert_eq!(budget.used(), PART_BYTES);
    }

    #[tokio::test]
    async fn reserve_evicts_unread_parts() {
        let parts = Arc::new(Parts::new(ByteBudget::new(2 << 20)));
        let first = parts.try_insert(key(0), PART_BYTES, None).expect("first");
        let second = parts.try_insert(key(1), PART_BYTES, None).expect("second");
        first.complete(vec![buffer(vec![0u8; PART_BYTES as usize])]);
        drop(first);
        let timeout = std::time::Duration::from_secs(10);
        let hold = tokio::time::timeout(timeout, parts.reserve(PART_BYTES)).await.expect("a part should be evicted");
        assert!(parts.get(&key(0)).is_none() && parts.get(&key(1)).is_some());

        // Nothing can be evicted until the second part has loaded.
        let waiter = tokio::spawn({
            let parts = parts.clone();
            async move { parts.reserve(4096).await.bytes() }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        second.complete(vec![buffer(vec![0u8; PART_BYTES as usize])]);
        drop(second);
        parts.notify_loaded();
        assert_eq!(tokio::time::timeout(timeout, waiter).await.expect("room").expect("task"), 4096);
        drop(hold);
    }
}
