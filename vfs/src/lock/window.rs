//! Limits the lock states that are on their way to the masters. This module does no I/O.
//!
//! A state lists all the requests of its owner, and the masters answer each of them. If every
//! change were sent at once, the traffic would grow with the square of a program's threads. The
//! session's renewals would wait behind it, until the session expired.
//!
//! So an owner has one unacknowledged state at most, and its next state carries all the changes
//! that it has made meanwhile. Owners take turns, and share a window of fixed size.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;
use tokio::time::Instant;

/// No state is sent while those in flight weigh this much. A state weighs one for each range.
const WINDOW_WEIGHT: usize = 4096;
/// The weight of a state without its ranges. It limits the states in flight to 128.
const MESSAGE_WEIGHT: usize = 32;

/// A state that the masters have not acknowledged.
struct InFlight {
    version: u64,
    weight: usize,
    sent_at: Instant,
}

/// Decides whose state is sent next. `K` identifies an owner.
pub(super) struct SendWindow<K> {
    /// The owners that have something to send.
    changed: HashSet<K>,
    /// Those of them that have no state in flight, in the order of their turns.
    turns: VecDeque<K>,
    in_flight: HashMap<K, InFlight>,
    /// The sum of the weights in flight.
    weight: usize,
}

impl<K> Default for SendWindow<K> {
    fn default() -> Self {
        SendWindow { changed: HashSet::new(), turns: VecDeque::new(), in_flight: HashMap::new(), weight: 0 }
    }
}

impl<K: Clone + Eq + Hash> SendWindow<K> {
    /// Records that `owner` has a state to send.
    pub(super) fn enqueue(&mut self, owner: &K) {
        let is_new = self.changed.insert(owner.clone());
        if is_new && !self.in_flight.contains_key(owner) {
            self.turns.push_back(owner.clone());
        }
    }

    /// Returns an owner whose state may be sent now. Call [`SendWindow::sent`] if it is sent.
    pub(super) fn take_next(&mut self) -> Option<K> {
        if self.weight >= WINDOW_WEIGHT {
            return None;
        }
        let owner = self.turns.pop_front()?;
        self.changed.remove(&owner);
        Some(owner)
    }

    /// Records that a state with this many held and requested `ranges` has been sent.
    pub(super) fn sent(&mut self, owner: K, version: u64, ranges: usize, now: Instant) {
        let weight = MESSAGE_WEIGHT + ranges;
        self.weight += weight;
        self.in_flight.insert(owner, InFlight { version, weight, sent_at: now });
    }

    /// Records that the masters have the state of `owner` with this `version`.
    pub(super) fn acknowledge(&mut self, owner: &K, version: u64) {
        if self.in_flight.get(owner).is_some_and(|state| state.version <= version) {
            self.free(owner);
        }
    }

    /// Treats the states that have been in flight for `timeout` as lost.
    pub(super) fn expire(&mut self, now: Instant, timeout: Duration) {
        let lost = self.in_flight.iter().filter(|(_, state)| now >= state.sent_at + timeout);
        let owners: Vec<K> = lost.map(|(owner, _)| owner.clone()).collect();
        for owner in &owners {
            self.free(owner);
        }
    }

    fn free(&mut self, owner: &K) {
        let Some(state) = self.in_flight.remove(owner) else { return };
        self.weight -= state.weight;
        if self.changed.contains(owner) {
            self.turns.push_back(owner.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends all that the window allows, and returns the owners.
    fn send(window: &mut SendWindow<u32>, version: u64, ranges: usize, now: Instant) -> Vec<u32> {
        let mut owners = Vec::new();
        while let Some(owner) = window.take_next() {
            window.sent(owner, version, ranges, now);
            owners.push(owner);
        }
        owners
    }

    #[test]
    fn the_changes_of_an_owner_share_its_next_state() {
        let mut window = SendWindow::default();
        let now = Instant::now();
        window.enqueue(&1);
        assert_eq!(send(&mut window, 5, 1, now), [1]);
        for _ in 0..100 {
            window.enqueue(&1);
        }
        window.enqueue(&2);
        window.acknowledge(&1, 4);
        assert_eq!(send(&mut window, 6, 1, now), [2]);
        window.acknowledge(&1, 5);
        assert_eq!(send(&mut window, 7, 1, now), [1]);
        window.acknowledge(&1, 7);
        assert!(send(&mut window, 8, 1, now).is_empty());
    }

    #[test]
    fn owners_take_turns_in_a_full_window() {
        let mut window = SendWindow::default();
        let now = Instant::now();
        for owner in 0..1000 {
            window.enqueue(&owner);
        }
        assert_eq!(send(&mut window, 1, 0, now), Vec::from_iter(0..128));
        window.enqueue(&0);
        window.acknowledge(&0, 1);
        assert_eq!(send(&mut window, 1, 0, now), [128]);
    }

    #[test]
    fn a_large_state_fills_the_window_until_it_counts_as_lost() {
        let mut window = SendWindow::default();
        let now = Instant::now();
        let timeout = Duration::from_secs(1);
        window.enqueue(&1);
        window.enqueue(&2);
        assert_eq!(send(&mut window, 1, WINDOW_WEIGHT, now), [1]);
        window.expire(now + timeout / 2, timeout);
        assert!(send(&mut window, 1, 0, now).is_empty());
        window.expire(now + timeout, timeout);
        assert_eq!(send(&mut window, 1, 0, now), [2]);
    }
}
