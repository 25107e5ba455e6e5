//! Divides permits or memory among callers, so that one of them cannot starve the others.
//!
//! A caller whose store has stopped answering never gives back what it holds, and nothing can take
//! it away. So some of the resource must stay free for whoever comes next. The rule is that a
//! caller may hold at most [`HELD_PER_FREE`] times as much as is left free. One caller thus gets
//! seven eighths, and busy callers end up with equal parts.
//!
//! Network switches divide their buffers this way. See Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches" (1998).

use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, LazyLock};
use tokio::sync::oneshot;

const HELD_PER_FREE: u64 = 7;

/// Whoever has one share. It is valid only within this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct CallerId(u64);

impl CallerId {
    /// Returns the caller with this `identity`. The hash has a secret key, so nobody can choose a
    /// name that takes another's share.
    pub fn of(identity: impl Hash) -> CallerId {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        CallerId(KEY.hash_one(identity))
    }
}

struct Waiter {
    units: u64,
    /// Decides between callers that hold the same.
    arrival: u64,
    grant: oneshot::Sender<Portion>,
}

#[derive(Default)]
struct Ledger {
    free: u64,
    held: HashMap<CallerId, u64>,
    waiting: HashMap<CallerId, VecDeque<Waiter>>,
    arrivals: u64,
}

impl Ledger {
    fn held_by(&self, caller: CallerId) -> u64 {
        self.held.get(&caller).copied().unwrap_or(0)
    }

    /// A caller that holds nothing may take all that is free, so that each makes progress.
    fn admits(&self, caller: CallerId, units: u64) -> bool {
        let Some(left) = self.free.checked_sub(units) else { return false };
        let held = self.held_by(caller);
        held == 0 || held + units <= left.saturating_mul(HELD_PER_FREE)
    }

    fn take(&mut self, caller: CallerId, units: u64) {
        self.free -= units;
        *self.held.entry(caller).or_default() += units;
    }

    fn give_back(&mut self, caller: CallerId, units: u64) {
        self.free += units;
        match self.held_by(caller) - units {
            0 => self.held.remove(&caller),
            left => self.held.insert(caller, left),
        };
    }

    /// Returns the caller whose first waiter is next: the one that holds least, of those that fit.
    fn next_caller(&self) -> Option<CallerId> {
        // Small requests must not use up the room for which a caller without anything waits.
        let is_any_starved = self.waiting.keys().any(|caller| self.held_by(*caller) == 0);
        let mut fitting = Vec::new();
        for (caller, waiters) in &self.waiting {
            let Some(first) = waiters.front() else { continue };
            let held = self.held_by(*caller);
            let may_go = self.admits(*caller, first.units) && (held == 0 || !is_any_starved);
            if may_go || first.grant.is_closed() {
                fitting.push((held, first.arrival, *caller));
            }
        }
        fitting.into_iter().min_by_key(|(held, arrival, _)| (*held, *arrival)).map(|(.., caller)| caller)
    }

    /// Takes the units for the next waiter that is still there, and returns it.
    fn admit_next(&mut self) -> Option<(CallerId, Waiter)> {
        loop {
            let caller = self.next_caller()?;
            let waiters = self.waiting.get_mut(&caller)?;
            let waiter = waiters.pop_front()?;
            if waiters.is_empty() {
                self.waiting.remove(&caller);
            }
            if !waiter.grant.is_closed() {
                self.take(caller, waiter.units);
                return Some((caller, waiter));
            }
        }
    }
}

/// A number of permits or bytes, of which each caller gets a fair part. Clones share the units.
#[derive(Clone)]
pub struct FairShare {
    total: u64,
    ledger: Arc<Mutex<Ledger>>,
}

/// Units of a [`FairShare`], which go back when this is dropped.
#[must_use]
pub struct Portion {
    of: FairShare,
    caller: CallerId,
    units: u64,
}

impl FairShare {
    /// Creates a resource of `total` units, and at least one.
    pub fn new(total: u64) -> FairShare {
        let total = total.max(1);
        FairShare { total, ledger: Arc::new(Mutex::new(Ledger { free: total, ..Ledger::default() })) }
    }

    /// Returns a portion without units, for a caller that learns its need bit by bit. See
    /// [`Portion::try_grow`].
    pub fn nothing(&self, caller: CallerId) -> Portion {
        Portion { of: self.clone(), caller, units: 0 }
    }

    /// Takes `units` if the caller may have them now.
    pub fn try_take(&self, caller: CallerId, units: u64) -> Option<Portion> {
        let mut portion = self.nothing(caller);
        portion.try_grow(units).then_some(portion)
    }

    /// Waits until the caller may have `units`, and takes them. A request for more than the total
    /// gets the total. The requests of one caller are granted in order.
    pub async fn take(&self, caller: CallerId, units: u64) -> Portion {
        let units = units.clamp(1, self.total);
        let (grant, granted) = oneshot::channel();
        {
            let mut ledger = self.ledger.lock();
            if ledger.waiting.is_empty() && ledger.admits(caller, units) {
                ledger.take(caller, units);
                return Portion { of: self.clone(), caller, units };
            }
            ledger.arrivals += 1;
            let arrival = ledger.arrivals;
            ledger.waiting.entry(caller).or_default().push_back(Waiter { units, arrival, grant });
        }
        self.serve_waiters();
        match granted.await {
            Ok(portion) => portion,
            Err(_) => unreachable!("a waiter is dropped only after its receiver"),
        }
    }

    fn serve_waiters(&self) {
        loop {
            let Some((caller, waiter)) = self.ledger.lock().admit_next() else { return };
            let portion = Portion { of: self.clone(), caller, units: waiter.units };
            if let Err(mut unwanted) = waiter.grant.send(portion) {
                self.ledger.lock().give_back(caller, std::mem::take(&mut unwanted.units));
            }
        }
    }

    /// Returns the units that all callers hold together.
    pub fn used(&self) -> u64 {
        self.total - self.ledger.lock().free
    }
}

impl Portion {
    /// Adds `units` if the caller may have them now, and returns whether it did. This never waits,
    /// because callers that wait while they hold something could block each other for ever.
    #[must_use]
    pub fn try_grow(&mut self, units: u64) -> bool {
        if units == 0 {
            return true;
        }
        let mut ledger = self.of.ledger.lock();
        if !ledger.admits(self.caller, units) {
            return false;
        }
        ledger.take(self.caller, units);
        self.units += units;
        true
    }

    /// Returns the units that this holds.
    pub fn units(&self) -> u64 {
        self.units
    }
}

impl Drop for Portion {
    fn drop(&mut self) {
        if self.units > 0 {
            self.of.ledger.lock().give_back(self.caller, self.units);
            self.of.serve_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn take_all(share: &FairShare, name: &str) -> Vec<Portion> {
        std::iter::from_fn(|| share.try_take(CallerId::of(name), 1)).collect()
    }

    #[test]
    fn a_lone_caller_gets_nearly_everything_and_leaves_room_for_the_next() {
        let share = FairShare::new(256);
        let held = ["stuck", "second", "third"].map(|name| take_all(&share, name));
        assert_eq!(held.each_ref().map(Vec::len), [224, 28, 3]);
        drop(held);
        assert_eq!(share.used(), 0);
    }

    #[test]
    fn busy_callers_end_up_with_equal_parts() {
        let share = FairShare::new(150);
        let names = ["first", "second"];
        let mut held = names.map(|name| VecDeque::from(take_all(&share, name)));
        let wait = |name| share.take(CallerId::of(name), 1).boxed();
        let mut waiting = names.map(wait);
        for turn in 0..1000 {
            held[turn % 2].pop_front();
            for caller in 0..2 {
                while let Some(portion) = (&mut waiting[caller]).now_or_never() {
                    held[caller].push_back(portion);
                    waiting[caller] = wait(names[caller]);
                }
            }
        }
        assert!(held.iter().all(|portions| (68..=72).contains(&portions.len())), "{:?}", held.map(|h| h.len()));
    }

    #[tokio::test]
    async fn a_large_request_is_not_starved_and_a_cancelled_one_costs_nothing() {
        let share = FairShare::new(16);
        let [small, large] = ["small", "large"].map(CallerId::of);
        let mut held = take_all(&share, "small");
        let mut whole = share.take(large, 1000).boxed();
        assert!((&mut whole).now_or_never().is_none());
        held.truncate(1);
        assert!(share.take(small, 1).now_or_never().is_none());
        held.clear();
        assert_eq!(whole.await.units(), 16);
        assert_eq!(share.used(), 0);
    }
}
