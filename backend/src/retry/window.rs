//! Limits the number of parts that are on their way to one store.
//!
//! One connection carries about 100 MB/s, so a fast link needs dozens. A store that throttles, or a
//! link that is too slow for so many, needs fewer. The limit therefore follows TCP's congestion
//! window (RFC 5681): it doubles with each round of parts until one fails, halves then, and grows
//! by one for each round afterwards.

use efc_common::{Result, Retry};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::{Mutex, watch};

const START: f64 = 64.0;
const LEAST: f64 = 2.0;
const MOST: f64 = 512.0;

struct WindowState {
    limit: f64,
    in_flight: u32,
    /// How often the limit has been halved.
    cuts: u64,
}

/// The limit of one store.
pub(super) struct Window {
    state: watch::Sender<WindowState>,
    /// Lets the parts enter in the order of their arrival.
    queue: Mutex<()>,
}

/// One part's slot in the window.
pub(super) struct WindowSlot<'a> {
    window: &'a Window,
    /// The value of [`WindowState::cuts`] when the part's latest attempt began.
    cuts: AtomicU64,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            state: watch::Sender::new(WindowState { limit: START, in_flight: 0, cuts: 0 }),
            queue: Mutex::default(),
        }
    }
}

impl Window {
    /// Waits until another part may be sent.
    pub(super) async fn enter(&self) -> WindowSlot<'_> {
        let _first = self.queue.lock().await;
        // The sender lives as long as `self`.
        drop(self.state.subscribe().wait_for(|state| f64::from(state.in_flight + 1) <= state.limit).await);
        self.state.send_modify(|state| state.in_flight += 1);
        WindowSlot { window: self, cuts: self.state.borrow().cuts.into() }
    }
}

impl WindowSlot<'_> {
    /// Runs one `attempt` to send the part, and adapts the limit to its outcome.
    pub(super) async fn observe<T>(&self, attempt: impl Future<Output = Result<T>>) -> Result<T> {
        let outcome = attempt.await;
        match &outcome {
            Ok(_) => self.succeeded(),
            Err(e) if e.retry() == Retry::Later => self.failed(),
            Err(_) => {}
        }
        outcome
    }

    /// Records that the store has taken the part.
    fn succeeded(&self) {
        self.window.state.send_modify(|state| {
            // A window that is mostly unused says nothing about the store.
            if f64::from(2 * state.in_flight) >= state.limit {
                state.limit = MOST.min(state.limit + if state.cuts == 0 { 1.0 } else { 1.0 / state.limit });
            }
        });
    }

    /// Records a transient failure. All attempts that were under way at that time count as one.
    fn failed(&self) {
        self.window.state.send_modify(|state| {
            if self.cuts.load(Relaxed) == state.cuts {
                state.limit = LEAST.max(state.limit / 2.0);
                state.cuts += 1;
            }
            self.cuts.store(state.cuts, Relaxed);
        });
    }
}

impl Drop for WindowSlot<'_> {
    fn drop(&mut self) {
        self.window.state.send_modify(|state| {
            state.in_flight -= 1;
            // The next checkpoint must not pay for an outage that has long ended.
            if state.in_flight == 0 && self.window.queue.try_lock().is_ok() && state.limit < START {
                state.limit = START.min(2.0 * state.limit);
                state.cuts = 0;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn fill(window: &Window) -> Vec<WindowSlot<'_>> {
        Vec::from_iter(std::iter::from_fn(|| tokio::task::unconstrained(window.enter()).now_or_never()))
    }

    #[tokio::test]
    async fn the_window_doubles_until_a_round_fails_and_then_grows_slowly() {
        let window = Window::default();
        let mut slots = fill(&window);
        assert_eq!(slots.len(), 64);
        slots.iter().for_each(WindowSlot::succeeded);
        slots.extend(fill(&window));
        assert_eq!(slots.len(), 128);
        slots.iter().for_each(WindowSlot::failed);
        slots.truncate(1);
        slots.extend(fill(&window));
        assert_eq!(slots.len(), 64, "the failures of one round should count once");
        slots.iter().chain(&slots[..2]).for_each(WindowSlot::succeeded);
        assert_eq!(fill(&window).len(), 1);
        (0..10).for_each(|_| slots[0].failed());
        slots.truncate(1);
        assert_eq!(fill(&window).len(), 1);
        drop(slots);
        assert_eq!(fill(&window).len(), 4, "an idle window should recover");
    }
}
