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
pub(super) struct RestartBackoff {
    early_exits: u32,
    /// The early exits that were not excused.
    failures: u32,
    is_excused: bool,
}

impl RestartBackoff {
    /// Lets the next exit lengthen the pause, but not count towards the end of the restarts.
    pub(super) fn excuse_next_exit(&mut self) {
        self.is_excused = true;
    }

    /// Records that a process exited after `uptime`, and sleeps for the backoff delay. Returns
    /// `false` if the caller should give up instead of restarting it.
    pub(super) fn wait_before_restart(&mut self, uptime: Duration) -> bool {
        self.pause(uptime).map(std::thread::sleep).is_some()
    }

    fn pause(&mut self, uptime: Duration) -> Option<Duration> {
        let failures = self.failures + u32::from(!self.is_excused);
        let early =
            RestartBackoff { early_exits: EARLY_EXITS_MAX.min(self.early_exits + 1), failures, is_excused: false };
        *self = if uptime > UPTIME_MIN { RestartBackoff::default() } else { early };
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        (self.failures < EARLY_EXITS_MAX)
            .then(|| (1..self.early_exits).map(|_| backoff.pause()).last().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excused_exits_leave_all_restarts_for_real_crashes() {
        let mut backoff = RestartBackoff::default();
        for _ in 0..100 {
            backoff.excuse_next_exit();
            assert!(backoff.pause(Duration::ZERO).is_some());
        }
        let restarts = std::iter::from_fn(|| backoff.pause(Duration::ZERO)).count();
        assert_eq!(restarts as u32, EARLY_EXITS_MAX - 1);
    }
}
