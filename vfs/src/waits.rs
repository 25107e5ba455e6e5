//! Counts what each application thread does, and how long it waits (decision 0057).
//!
//! [`Answer::deliver`](crate::Answer::deliver) runs every operation that has to wait as a [`Wait`].
//! A thread's waits are added up whenever one begins or ends, and whenever its counters are taken.
//! A call that hangs therefore shows while it still waits.

use efc_common::Kind;
use efc_common::sharded::{SHARDS, Sharded};
use efc_common::usage::{ReadTier, Usage, WaitKind};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of tracked threads. Any others count as thread 0, which belongs to no pod.
pub const THREADS_MAX: usize = 4096;
/// Slow calls are forgotten after this time.
pub(crate) const RECENT: Duration = Duration::from_secs(300);
/// Quicker calls are only counted.
const NOTICEABLE: Duration = Duration::from_millis(10);
/// A call that has taken this long is not pushed out by a flood of quicker ones.
const LONG: Duration = Duration::from_secs(1);
/// How long a call counts as evidence after its end, so that at least one report has it.
/// [`Waits::quick_calls`] covers this time, to within [`LONG`].
pub const EVIDENCE_WINDOW: Duration = Duration::from_secs(15);
const ENDED_MAX: usize = 512;

tokio::task_local! {
    /// The call that the task serves.
    static CURRENT: (Arc<Waits>, CallKey);
}

/// An operation for which an application waits.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    /// The name of the system call or the request.
    pub operation: &'static str,
    /// The node, or the directory of the name.
    pub node: u64,
    /// The thread that waits, or 0 if it is unknown.
    pub thread: u32,
}

impl Call {
    pub(crate) fn new(operation: &'static str, node: u64) -> Call {
        Call { operation, node, thread: 0 }
    }

    /// Returns what the call waits for while it waits for no lease.
    pub fn kind(&self) -> WaitKind {
        match self.operation {
            "read" => WaitKind::Read,
            "write" | "close" | "fsync" | "fsyncdir" | "sync" | "fallocate" | "copy_file_range" => WaitKind::Write,
            "getlk" | "setlk" => WaitKind::Lock,
            _ => WaitKind::Metadata,
        }
    }
}

/// A call that is waiting, or has ended recently.
#[derive(Debug, Clone, Copy)]
pub struct TimedCall {
    /// The call.
    pub call: Call,
    /// When it began.
    pub begun: Instant,
    /// How long it has taken.
    pub total: Duration,
    /// The part of `total` in which it waited for leases.
    pub for_leases: Duration,
    /// Whether it is still waiting.
    pub is_waiting: bool,
    /// Its error, unless the application has caused that itself.
    pub error: Option<Kind>,
    /// The number of leases that it is waiting for.
    leases: u32,
}

impl TimedCall {
    fn state(&self) -> WaitKind {
        if self.leases > 0 { WaitKind::Lease } else { self.call.kind() }
    }

    fn advance(&mut self, now: Instant) {
        let total = now - self.begun;
        if self.leases > 0 {
            self.for_leases += total.saturating_sub(self.total);
        }
        self.total = total;
    }
}

/// The calls of one operation that were not slow, but can add up.
#[derive(Debug, Clone, Copy)]
pub struct QuickCalls {
    /// The name of the operation, as in [`Call`].
    pub operation: &'static str,
    /// Their number.
    pub count: u64,
    /// The sum of their times.
    pub total: Duration,
    since: Instant,
}

/// The counters of one thread since the last call to [`Waits::take_threads`].
#[derive(Debug, Default, Clone, Copy)]
pub struct ThreadUsage {
    /// What it has read and written, and how long it has waited.
    pub usage: Usage,
    /// The bytes returned to the kernel for this thread.
    pub served_bytes: u64,
}

#[derive(Default)]
struct Thread {
    counted: ThreadUsage,
    counted_until: Option<Instant>,
    /// The number of its calls that wait, by [`WaitKind`].
    waiting: [u64; WaitKind::ALL.len()],
    /// The time for which its current reads have waited. Their tier is known only in the end.
    untiered_us: u64,
}

impl Thread {
    fn advance(&mut self, now: Instant) {
        let us = self.counted_until.replace(now).map_or(0, |since| (now - since).as_micros() as u64);
        for (kind, calls) in WaitKind::ALL.into_iter().zip(self.waiting) {
            // The kernel sends one thread's reads concurrently. Other calls overlap only if several
            // threads share an id.
            self.counted.usage.waited[kind] += us * if kind == WaitKind::Read { calls.min(1) } else { calls };
        }
        self.untiered_us = if self.waiting[WaitKind::Read as usize] > 0 { self.untiered_us + us } else { 0 };
    }

    fn note_stall(&mut self, timed: &TimedCall) {
        // A program may wait for a lock for as long as it likes.
        if timed.call.kind() != WaitKind::Lock {
            self.counted.usage.stall_us = self.counted.usage.stall_us.max(timed.total.as_micros() as u64);
        }
    }
}

/// Some of the threads, with their calls.
#[derive(Default)]
struct Ledger {
    threads: HashMap<u32, Thread>,
    waiting: HashMap<u64, TimedCall>,
    last_id: u64,
    /// One entry for each operation and second, oldest first.
    quick: VecDeque<QuickCalls>,
}

impl Ledger {
    /// Returns the id under which a thread is counted, and its counters.
    fn thread(&mut self, id: u32) -> (u32, &mut Thread) {
        let id = if self.threads.len() < THREADS_MAX / SHARDS || self.threads.contains_key(&id) { id } else { 0 };
        (id, self.threads.entry(id).or_default())
    }

    /// Counts the time until now, and then applies `change` to a call that waits.
    fn update(&mut self, id: u64, change: impl FnOnce(&mut TimedCall)) {
        let Some(timed) = self.waiting.get_mut(&id) else { return };
        let thread = self.threads.entry(timed.call.thread).or_default();
        let now = Instant::now();
        timed.advance(now);
        thread.advance(now);
        thread.note_stall(timed);
        thread.waiting[timed.state() as usize] -= 1;
        change(timed);
        thread.waiting[timed.state() as usize] += u64::from(timed.is_waiting);
    }

    fn take_threads(&mut self) -> Vec<(u32, ThreadUsage)> {
        let now = Instant::now();
        for timed in self.waiting.values_mut() {
            let thread = self.threads.entry(timed.call.thread).or_default();
            timed.advance(now);
            thread.advance(now);
            thread.note_stall(timed);
            if timed.total >= LONG {
                let longest = &mut thread.counted.usage.waiting_us;
                *longest = (*longest).max(timed.total.as_micros() as u64);
            }
        }
        let taken = self.threads.iter_mut().map(|(id, thread)| (*id, std::mem::take(&mut thread.counted))).collect();
        self.threads.retain(|_, thread| thread.waiting.iter().any(|calls| *calls > 0));
        taken
    }

    fn add_quick(&mut self, TimedCall { call, begun, total, .. }: TimedCall) {
        let now = begun + total;
        let mut current = self.quick.iter_mut().rev().take_while(|calls| now - calls.since < LONG);
        if let Some(calls) = current.find(|calls| calls.operation == call.operation) {
            calls.count += 1;
            calls.total += total;
        } else {
            self.quick.retain(|calls| now - calls.since < EVIDENCE_WINDOW);
            self.quick.push_back(QuickCalls { operation: call.operation, count: 1, total, since: now });
        }
    }
}

/// The threads that use one source, and their calls.
#[derive(Default)]
pub struct Waits {
    ledgers: Sharded<Ledger>,
    /// The calls that were slow or have failed, oldest first.
    ended: Mutex<VecDeque<TimedCall>>,
}

/// Names a call by its thread, and by its id in that thread's ledger.
#[derive(Clone, Copy)]
struct CallKey {
    thread: u32,
    id: u64,
}

impl Waits {
    fn ledger(&self, thread: u32) -> MutexGuard<'_, Ledger> {
        self.ledgers.lock(thread.into())
    }

    fn update(&self, key: CallKey, change: impl FnOnce(&mut TimedCall)) {
        self.ledger(key.thread).update(key.id, change);
    }

    fn remember(&self, timed: TimedCall) {
        // `Activity` has better samples of reads.
        let time = if timed.call.kind() == WaitKind::Read { timed.for_leases } else { timed.total };
        if time < NOTICEABLE && timed.error.is_none() {
            return;
        }
        let mut ended = self.ended.lock();
        if ended.len() == ENDED_MAX {
            let quick = ended.iter().position(|old| old.total < LONG && old.error.is_none());
            ended.remove(quick.unwrap_or(0));
        }
        ended.push_back(timed);
    }

    /// Changes the counters of a thread.
    pub(crate) fn count(&self, thread: u32, change: impl FnOnce(&mut ThreadUsage)) {
        change(&mut self.ledger(thread).thread(thread).1.counted);
    }

    /// Attributes the time for which a thread's reads have waited to the `tier` that has answered
    /// one of them with `bytes`.
    pub(crate) fn waited_for(&self, thread: u32, tier: ReadTier, bytes: u64) {
        let mut state = self.ledger(thread);
        let (_, thread) = state.thread(thread);
        thread.advance(Instant::now());
        thread.counted.usage[tier].wait_us += std::mem::take(&mut thread.untiered_us);
        thread.counted.served_bytes += bytes;
    }

    /// Counts `call` as waiting until the result is dropped.
    pub(crate) fn begin(self: &Arc<Self>, mut call: Call) -> Wait {
        let caller = call.thread;
        let mut state = self.ledger(caller);
        let begun = Instant::now();
        let (id, thread) = state.thread(call.thread);
        call.thread = id;
        thread.advance(begun);
        thread.waiting[call.kind() as usize] += 1;
        state.last_id += 1;
        let id = state.last_id;
        let total = Duration::ZERO;
        let for_leases = Duration::ZERO;
        state
            .waiting
            .insert(id, TimedCall { call, begun, total, for_leases, is_waiting: true, error: None, leases: 0 });
        Wait { waits: self.clone(), key: CallKey { thread: caller, id }, error: None }
    }

    /// Returns and resets the counters of all threads. They include the calls that still wait.
    /// Thread 0 can appear several times.
    pub fn take_threads(&self) -> Vec<(u32, ThreadUsage)> {
        self.ended.lock().retain(|timed| (timed.begun + timed.total).elapsed() < RECENT);
        self.ledgers.each().flat_map(|mut ledger| ledger.take_threads()).collect()
    }

    /// Returns the recent calls that took less than a second, except for reads. An operation can
    /// have several entries.
    pub fn quick_calls(&self) -> Vec<QuickCalls> {
        let all = self.ledgers.each().flat_map(|ledger| ledger.quick.clone());
        all.filter(|calls| calls.since.elapsed() < EVIDENCE_WINDOW).collect()
    }

    /// Returns the calls that have been waiting for a while, and the recent slow or failed ones.
    pub fn slow_calls(&self) -> Vec<TimedCall> {
        let mut slow = Vec::new();
        for mut ledger in self.ledgers.each() {
            let now = Instant::now();
            for timed in ledger.waiting.values_mut() {
                timed.advance(now);
                slow.extend((timed.total >= NOTICEABLE).then_some(*timed));
            }
        }
        slow.extend(self.ended.lock().iter());
        slow
    }
}

/// A call that is waiting. Dropping it ends the wait.
pub(crate) struct Wait {
    waits: Arc<Waits>,
    key: CallKey,
    /// Set this if the call has failed through no fault of the application.
    pub(crate) error: Option<Kind>,
}

impl Wait {
    /// Runs the call's `work`, in which a [`LeaseWait`] then finds the call.
    pub(crate) fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope((self.waits.clone(), self.key), work)
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let mut ledger = self.waits.ledger(self.key.thread);
        ledger.update(self.key.id, |timed| (timed.is_waiting, timed.error) = (false, self.error));
        let Some(timed) = ledger.waiting.remove(&self.key.id) else { return };
        ledger.thread(timed.call.thread).1.counted.usage.errors += u64::from(self.error.is_some());
        if timed.total < LONG && timed.call.kind() != WaitKind::Read {
            ledger.add_quick(timed);
        }
        drop(ledger);
        self.waits.remember(timed);
    }
}

/// While this exists, the current task's call counts as waiting for a lease.
pub(crate) struct LeaseWait(Arc<Waits>, CallKey);

impl LeaseWait {
    /// Returns `None` in a task for which no application waits.
    pub(crate) fn begin() -> Option<LeaseWait> {
        let (waits, key) = CURRENT.try_with(Clone::clone).ok()?;
        waits.update(key, |timed| timed.leases += 1);
        Some(LeaseWait(waits, key))
    }
}

impl Drop for LeaseWait {
    fn drop(&mut self) {
        self.0.update(self.1, |timed| timed.leases -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const SECOND_US: u64 = 1_000_000;

    fn begin(waits: &Arc<Waits>, operation: &'static str, thread: u32) -> Wait {
        waits.begin(Call { operation, node: 1, thread })
    }

    fn take(waits: &Waits) -> Usage {
        let mut total = Usage::default();
        waits.take_threads().into_iter().for_each(|(_, counted)| total += counted.usage);
        total
    }

    fn seconds(usage: &Usage) -> [u64; 5] {
        WaitKind::ALL.map(|kind| usage.waited[kind] / SECOND_US)
    }

    #[tokio::test(start_paused = true)]
    async fn each_second_of_a_call_counts_once_and_before_the_call_ends() {
        let waits = Arc::new(Waits::default());
        let mut lookup = begin(&waits, "lookup", 7);
        let lease = lookup.run(async { LeaseWait::begin() }).await;
        advance(2 * LONG).await;
        drop(lease);
        advance(3 * LONG).await;
        let usage = take(&waits);
        assert_eq!((seconds(&usage), usage.waiting_us), ([0, 0, 3, 2, 0], 5 * SECOND_US));

        advance(LONG).await;
        lookup.error = Some(Kind::Timeout);
        drop(lookup);
        advance(LONG).await;
        let usage = take(&waits);
        assert_eq!(seconds(&usage), [0, 0, 1, 0, 0]);
        assert_eq!((usage.waiting_us, usage.stall_us, usage.errors), (0, 6 * SECOND_US, 1));
        assert!(waits.take_threads().is_empty());
        assert_eq!(waits.slow_calls()[0].for_leases, 2 * LONG);
    }

    #[tokio::test(start_paused = true)]
    async fn the_overlapping_reads_of_a_thread_count_once() {
        let waits = Arc::new(Waits::default());
        let reads = [1, 1, 2].map(|thread| begin(&waits, "read", thread));
        advance(2 * LONG).await;
        assert_eq!(seconds(&take(&waits)), [4, 0, 0, 0, 0]);
        waits.waited_for(1, ReadTier::Origin, 1);
        drop(reads);
        assert_eq!(take(&waits)[ReadTier::Origin].wait_us, 2 * SECOND_US);
    }

    #[tokio::test(start_paused = true)]
    async fn quick_calls_add_up_until_they_are_old() {
        let waits = Arc::new(Waits::default());
        for operation in ["mkdir", "rmdir"].repeat(1000) {
            let _wait = begin(&waits, operation, 1);
            advance(NOTICEABLE / 2).await;
        }
        let quick = waits.quick_calls();
        assert!(waits.slow_calls().is_empty() && quick.len() == 20);
        assert_eq!(quick.iter().map(|calls| calls.total).sum::<Duration>(), 10 * LONG);
        advance(EVIDENCE_WINDOW).await;
        assert!(waits.quick_calls().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_calls_takes_bounded_memory_and_spares_a_long_one() {
        let waits = Arc::new(Waits::default());
        let close = begin(&waits, "close", 1);
        advance(LONG).await;
        drop(close);
        let flood = Vec::from_iter((0..2 * THREADS_MAX as u32).map(|thread| begin(&waits, "getattr", 2 + thread)));
        advance(NOTICEABLE).await;
        drop(flood);
        let calls = waits.slow_calls();
        assert_eq!((calls.len(), calls[0].call.operation), (ENDED_MAX, "close"));
        assert_eq!(waits.take_threads().iter().filter(|(id, _)| *id != 0).count(), THREADS_MAX);
    }
}
