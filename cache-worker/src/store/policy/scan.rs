//! The default eviction policy, which evicts the data that no reader comes back for (decision
//! 0025).
//!
//! On its first pass, a new job looks exactly like a scan. The policy therefore judges the resident
//! entries instead of the new ones. An entry's own age says little, because a job reads each file
//! only once per epoch. But a job that is still running keeps requesting *other* data of the same
//! age. Each repeated request therefore *renews* all entries that are not older than its data.
//!
//! A new entry starts in a small window. It displaces a resident in two cases, and otherwise the
//! window evicts its own oldest entry:
//! - Nothing has renewed the resident while half a window of new data arrived.
//! - The new key was requested three times since the resident's last request. Epochs over one
//!   dataset never cause that, whatever their order, so a dataset that is too large keeps a fixed
//!   part of itself cached.
//!
//! Residents are listed by how often they were read. A request renews only its own list and the
//! higher ones, so the readers of a hot set do not keep the leftovers of a scan alive.
//!
//! Time is measured in requested bytes. Closely spaced requests for a key count once, because a
//! client that reads a segment in 16 pieces has read it only once.

use super::history::History;
use super::list::Lists;
use super::{Candidate, EvictionPolicy, VICTIM_SCAN_MAX};

const WINDOW: u8 = 0;
/// Entries that a warm-up asked for. Nobody reads them yet, so they only leave in LRU order.
const WARMED: u8 = 1;
const ONCE: u8 = 2;
const TWICE: u8 = 3;
const OFTEN: u8 = 4;
const LISTS: usize = 5;

/// The clock advances by this many ticks while requests add up to the tier's capacity.
const TICKS_PER_CAPACITY: u64 = 1 << 20;
/// The window is normally 1% of the capacity. To leave space for read-ahead, a small window is
/// enlarged to this size, but never beyond a sixteenth of the capacity.
const WINDOW_BYTES_MIN: u64 = 16 << 20;
/// Two requests for a key count once unless this many bytes were requested between them. Small
/// tiers use a 32nd of their capacity.
const CORRELATED_BYTES_MAX: u64 = 16 << 20;
/// A hot set of up to this fraction of the capacity outlasts a scan even while its readers pause.
const RESERVE_DIVISOR: u64 = 4;
/// Even a tiny tier needs this many misses in a row as evidence that a resident is abandoned.
const MARK_MISSES_MIN: u64 = 4;
/// The number of classes of ages. There are four for each power of two.
const AGE_CLASSES: usize = 4 * 32;

/// At time `at`, a request renewed the entries that were last requested at time `from` or later.
#[derive(Clone, Copy, Default)]
struct Renewal {
    at: u64,
    from: u64,
}

/// The oldest usable entry of a list. Its times are 0 if the event never happened.
#[derive(Clone, Copy)]
struct Tail {
    id: u32,
    list: u8,
    /// When the entry was last requested.
    last: u64,
    /// When it was requested before that.
    previous: u64,
}

/// The policy's state for one tier.
pub(super) struct ScanResistant {
    lists: Lists<LISTS>,
    history: History,
    /// The latest renewal of each list, for each class of ages.
    renewals: [[Renewal; AGE_CLASSES]; LISTS],
    capacity: u64,
    /// The clock, in ticks. It starts at 2^32, so that no stamp refers to a time before 0.
    now: u64,
    /// The fraction of a tick that `now` lacks, in units of `1 / capacity`.
    fraction: u64,
    /// Two times that a quarter of a window of misses separates, and the bytes missed since the
    /// later one. A resident is abandoned if nothing has renewed it since the earlier one.
    marks: ([u64; 2], u64),
    /// When an entry that is read often was last requested.
    often_at: u64,
}

impl ScanResistant {
    /// Creates the policy for a tier of `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        ScanResistant {
            lists: Lists::default(),
            history: History::default(),
            renewals: [[Renewal::default(); AGE_CLASSES]; LISTS],
            capacity: capacity.max(1),
            now: 1 << 32,
            fraction: 0,
            marks: Default::default(),
            often_at: 0,
        }
    }

    fn window_bytes(&self) -> u64 {
        (self.capacity / 100).max(WINDOW_BYTES_MIN.min(self.capacity / 16))
    }

    fn advance(&mut self, bytes: u32) {
        self.fraction += u64::from(bytes) * TICKS_PER_CAPACITY;
        self.now += self.fraction / self.capacity;
        self.fraction %= self.capacity;
    }

    /// Returns the current time in the short form that entries store, which is never 0.
    fn stamp(&self) -> u32 {
        self.now as u32 | u32::from(self.now as u32 == 0)
    }

    /// Returns the time of a stamp, or 0 for the stamp 0. Stamps wrap around after 4,096 times the
    /// capacity, which can only make an old entry look younger.
    fn time(&self, stamp: u32) -> u64 {
        if stamp == 0 { 0 } else { self.now - u64::from(self.stamp().wrapping_sub(stamp)) }
    }

    /// Returns whether a request continues the one at time `last`.
    fn is_correlated(&self, last: u64) -> bool {
        let bytes = CORRELATED_BYTES_MAX.min(self.capacity / 32);
        self.now - last < (bytes * TICKS_PER_CAPACITY).div_ceil(self.capacity)
    }

    /// Renews the entries of `list` after a request for data that was last requested at `last`. The
    /// renewal reaches a quarter further back, because a random request rarely picks the oldest.
    fn renew(&mut self, list: u8, last: u64) {
        let age = (self.now - last).max(4);
        let class = (4 * age.ilog2() as usize + (age >> (age.ilog2() - 2)) as usize % 4).min(AGE_CLASSES - 1);
        self.renewals[list as usize][class] = Renewal { at: self.now, from: last.saturating_sub(age / 4) };
    }

    /// Returns when an entry was last requested or renewed.
    fn renewed(&self, tail: &Tail) -> u64 {
        let covering = self.renewals[tail.list as usize].iter().filter(|r| r.from <= tail.last);
        covering.map(|r| r.at).fold(tail.last, u64::max)
    }

    fn tail(&self, list: u8, usable: &mut dyn FnMut(u32) -> bool) -> Option<Tail> {
        let id = self.lists.oldest(list, VICTIM_SCAN_MAX, usable)?;
        let [last, previous] = self.lists.get(id)?.stamps.map(|stamp| self.time(stamp));
        Some(Tail { id, list, last, previous })
    }

    /// Returns the residents that could be evicted next for `c`.
    fn tails(&self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> [Option<Tail>; 4] {
        let [warmed, once, twice, often] = [WARMED, ONCE, TWICE, OFTEN].map(|list| self.tail(list, usable));
        let often = if c.spares_hot { None } else { often };
        let is_oldest =
            |w: &Tail| [once, twice, often].iter().flatten().all(|t| t.last > w.last || self.is_reserved(t));
        [warmed.filter(is_oldest), once, twice, often]
    }

    /// Returns whether an entry and a key with the given past requests may belong to one dataset
    /// that is read in epochs. They do not if one was read again and again without the other, or if
    /// the entry's readers were silent for most of the key's epoch.
    fn take_turns(&self, tail: &Tail, last: u64, previous: u64) -> bool {
        match tail.list {
            TWICE | OFTEN => last > tail.previous && self.renewed(tail) >= last.midpoint(self.now),
            _ => last != 0 && previous == 0,
        }
    }

    /// Returns whether an entry belongs to a small hot set.
    fn is_reserved(&self, tail: &Tail) -> bool {
        // In a shuffled order, two requests for a key are up to twice the size of the set apart.
        tail.list == OFTEN
            && self.lists.bytes(OFTEN) <= self.capacity / RESERVE_DIVISOR
            && tail.last.saturating_sub(tail.previous) <= 2 * TICKS_PER_CAPACITY / RESERVE_DIVISOR
    }

    /// Returns the resident that was not requested during the last three requests for `c`.
    fn outrun(&self, c: Candidate, tails: &[Option<Tail>]) -> Option<u32> {
        let third_last = self.time(self.history.get(c.hash)[2]);
        tails.iter().flatten().filter(|t| t.last < third_last).min_by_key(|t| t.last).map(|t| t.id)
    }

    /// Returns the resident that `c` deserves to displace, if there is one.
    fn displaced(&self, c: Candidate, tails: &[Option<Tail>]) -> Option<u32> {
        let [_, last, previous] = self.history.get(c.hash).map(|stamp| self.time(stamp));
        if c.promoted && last == 0 {
            return None;
        }
        self.outrun(c, tails).or_else(|| self.abandoned(tails, last, previous))
    }

    /// Returns a resident that has lost its readers, and may give way to a key with the given past
    /// requests.
    fn abandoned(&self, tails: &[Option<Tail>], last: u64, previous: u64) -> Option<u32> {
        // A scan repeats a few requests, which must not displace a hot set that is in use.
        let may_go = |t: &&Tail| {
            if self.is_reserved(t) { last > t.last.max(self.often_at) } else { !self.take_turns(t, last, previous) }
        };
        let oldest = tails.iter().flatten().filter(may_go).map(|t| (self.renewed(t), t.list, t.id)).min();
        oldest.filter(|(at, ..)| *at < self.marks.0[0]).map(|(.., id)| id)
    }

    fn choose(&self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let tails = self.tails(c, usable);
        let window = self.tail(WINDOW, usable);
        if c.warmed {
            // The user asked for this data, so only a hot set that is in use takes precedence.
            let used = |t: &Tail| if self.is_reserved(t) { self.renewed(t) } else { t.last };
            return tails.into_iter().chain([window]).flatten().min_by_key(used).map(|t| t.id);
        }
        // Compare with half the window, because inserts in progress are not in the list yet.
        let is_window_full = c.trial && self.lists.bytes(WINDOW) + u64::from(c.cost) > self.window_bytes() / 2;
        let least_used = || tails.into_iter().flatten().min_by_key(|t| (self.is_reserved(t), self.renewed(t)));
        let overflow = if is_window_full { window } else { None };
        self.displaced(c, &tails).or_else(|| overflow.or_else(least_used).or(window).map(|t| t.id))
    }

    /// Returns the list for an entry that leaves or skips the window.
    fn list_for([_, previous]: [u32; 2]) -> u8 {
        if previous == 0 { ONCE } else { TWICE }
    }

    /// Makes residents of the window's oldest entries until the window has its size.
    fn spill(&mut self) {
        while self.lists.bytes(WINDOW) > self.window_bytes() {
            let id = self.lists.tail(WINDOW);
            let Some(node) = self.lists.get(id) else { return };
            self.lists.move_to(id, Self::list_for(node.stamps));
        }
    }
}

impl EvictionPolicy for ScanResistant {
    fn resize(&mut self, capacity: u64) {
        self.capacity = capacity.max(1);
        self.fraction = 0;
        self.spill();
    }

    fn admit(&mut self, c: Candidate) -> bool {
        if !c.full || c.trial || c.warmed {
            return true;
        }
        let tails = self.tails(c, &mut |_| true);
        tails.iter().all(Option::is_none) || self.displaced(c, &tails).is_some()
    }

    fn abandoned_for(&self, c: Candidate) -> Option<u32> {
        let [last, previous, _] = self.history.get(c.hash).map(|stamp| self.time(stamp));
        self.abandoned(&self.tails(c, &mut |_| true), last, previous)
    }

    fn insert(&mut self, id: u32, c: Candidate) {
        let is_on_trial = c.trial && self.outrun(c, &self.tails(c, &mut |_| true)).is_none();
        let [last, previous, third_last] = self.history.take(c.hash);
        if last == 0 {
            // No request preceded a recovered entry, but the entries still need different ages.
            self.advance(c.cost);
        }
        let (list, previous) = match (c.warmed, is_on_trial) {
            (true, _) => (WARMED, 0),
            (false, true) => (WINDOW, previous),
            // Those hits were recent, because the entry still had to be copied.
            (false, false) if c.hits > 0 => (if c.hits > 1 || previous != 0 { OFTEN } else { TWICE }, self.stamp()),
            (false, false) if third_last != 0 => (OFTEN, previous),
            (false, false) => (Self::list_for([last, previous]), previous),
        };
        self.lists.add(id, list, c.hash, c.cost, [self.stamp(), previous]);
        if c.prefetched {
            self.lists.mark_as_prefetch(id);
        }
        self.history.fit(self.lists.len());
        self.spill();
    }

    fn hit(&mut self, id: u32) -> bool {
        let Some(&node) = self.lists.get(id) else { return false };
        let last = self.time(node.stamps[0]);
        if self.is_correlated(last) {
            return false;
        }
        self.advance(node.cost);
        let list = if node.list == WINDOW { Self::list_for(node.stamps) } else { node.list };
        self.often_at = if list == OFTEN { self.now } else { self.often_at };
        for list in list..=OFTEN {
            self.renew(list, last);
        }
        self.lists.add(id, (list + 1).clamp(TWICE, OFTEN), node.hash, node.cost, [self.stamp(), node.stamps[0]]);
        true
    }

    fn heat(&self, id: u32) -> u64 {
        let age = |stamp| self.stamp().wrapping_sub(stamp);
        self.lists.get(id).map_or(0, |node| u64::from(node.list.max(ONCE)) << 32 | u64::from(!age(node.stamps[0])))
    }

    fn remove(&mut self, id: u32) {
        self.lists.unlink(id);
    }

    fn victim(&mut self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let id = self.choose(c, usable)?;
        let node = *self.lists.get(id)?;
        // The candidate's own record is still needed for its insert.
        let stamps = self.history.get(c.hash);
        // The first read of a lost prefetch must not pass for a repeated request.
        let [last, previous] = node.stamps;
        self.history.set(node.hash, if node.is_prefetch { [previous, 0, 0] } else { [last, previous, 0] });
        self.history.set(c.hash, stamps);
        self.lists.unlink(id).then_some(id)
    }

    fn seen(&mut self, c: Candidate) {
        let [last_stamp, previous_stamp, _] = self.history.get(c.hash);
        let last = self.time(last_stamp);
        let previous = self.time(previous_stamp);
        if self.is_correlated(last) {
            return;
        }
        self.advance(c.cost);
        self.history.set(c.hash, [self.stamp(), last_stamp, previous_stamp]);
        // A miss within a resident's own dataset shows that its job goes on. In a large dataset,
        // such misses are more frequent than hits.
        for list in WARMED..=OFTEN {
            let Some(t) = self.tail(list, &mut |_| true) else { continue };
            if !c.warmed && self.take_turns(&t, last, previous) && previous < t.last && !self.is_reserved(&t) {
                self.renew(list, last.min(t.last));
            }
        }
        // Prefetches and warm-ups come in bursts, during which even a busy job renews nothing.
        self.marks.1 += if c.prefetched || c.warmed { 0 } else { u64::from(c.cost) };
        if self.marks.1 >= (self.window_bytes() / 4).max(MARK_MISSES_MIN * u64::from(c.cost)) {
            self.marks = ([self.marks.0[1], self.now], 0);
        }
    }

    #[cfg(test)]
    fn memory_bytes(&self) -> usize {
        self.lists.memory_bytes() + self.history.memory_bytes()
    }
}
