//! Decides when a process that has exited is started again.

use efc_common::backoff::Backoff;
use std::time::Duration;

/// A process that exits sooner than this may be in a crash loop.
pub(super) const UPTIME_MIN: Duration = Duration::from_secs(2);
/// The number of consecutive early exits after which the mount is aborted. Errors are better than a
/// mount that blocks forever.
pub(super) const EARLY_EXITS_MAX: u32 = 10;
/// The delay after the second early exit. It doubles each time, up to `PAUSE_MAX`.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Counts consecutive early exits to slow down, and eventually stop, a crash loop.
#[derive(Default)]
pub(super) struct RestartBackoff(u32);

impl RestartBackoff {
    /// Lets the next exit lengthen the pause, but not end the restarts.
    pub(super) fn excuse_next_exit(&mut self) {
        self.0 = self.0.min(EARLY_EXITS_MAX - 2);
    }

    /// Records that a process exited after `uptime`, and sleeps for the backoff delay. Returns
    /// `false` if the caller should give up instead of restarting it.
    pub(super) fn wait_before_restart(&mut self, uptime: Duration) -> bool {
        self.0 = if uptime > UPTIME_MIN { 0 } else { self.0 + 1 };
        if self.0 >= EARLY_EXITS_MAX {
            return false;
        }
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        if let Some(pause) = (1..self.0).map(|_| backoff.pause()).last() {
            std::thread::sleep(pause);
        }
        true
    }
}
