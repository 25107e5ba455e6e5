//! Limits hedged requests, which repeat a slow request and take the first answer (Dean and Barroso,
//! "The Tail at Scale", 2013; decision 0038).

use crate::Result;
use crate::error::Context;
use crate::units::parse_duration;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// The environment variable that sets the shortest wait before a hedge.
pub const AFTER_VARIABLE: &str = "EFC_HEDGE_AFTER";
/// Its default. TCP needs 200 ms to repair the loss of a single packet.
pub const AFTER_DEFAULT: Duration = Duration::from_millis(300);

/// This many requests pay for one hedge.
const REQUESTS_PER_HEDGE: u32 = 20;
/// The most hedges that can be saved up.
const BURST: u32 = 10;
/// The range of the number of recent answers from which the usual time is taken.
const SAMPLES: std::ops::RangeInclusive<usize> = 8..=64;
/// The usual time until there are enough samples.
const USUAL_UNKNOWN: Duration = Duration::from_millis(330);

/// Returns the shortest wait before a hedge, which [`AFTER_VARIABLE`] may set.
///
/// # Errors
/// Returns [`crate::Kind::Invalid`] if the setting is not a duration.
pub fn configured_after() -> Result<Duration> {
    let after = std::env::var(AFTER_VARIABLE).map_or(Ok(AFTER_DEFAULT), |text| parse_duration(&text));
    Ok(after.context(AFTER_VARIABLE)?.clamp(Duration::from_millis(10), Duration::from_secs(3600)))
}

/// Keeps hedges to 5% of all requests, so that they cannot turn slowness into an overload.
#[derive(Debug, Default)]
pub struct HedgeBudget {
    /// The requests that have yet to pay for earlier hedges.
    debt: AtomicU32,
}

impl HedgeBudget {
    /// Counts an ordinary request.
    pub fn earn(&self) {
        self.debt.update(Relaxed, Relaxed, |debt| debt.saturating_sub(1));
    }

    /// Counts a hedge, or returns `false` if it must not be sent.
    pub fn try_spend(&self) -> bool {
        let add = |debt| Some(debt + REQUESTS_PER_HEDGE).filter(|debt| *debt <= BURST * REQUESTS_PER_HEDGE);
        self.debt.try_update(Relaxed, Relaxed, add).is_ok()
    }
}

/// The times of a server's recent answers.
#[derive(Debug, Default)]
pub struct AnswerTimes(Mutex<VecDeque<Duration>>);

impl AnswerTimes {
    /// Adds the time of one answer.
    pub fn record(&self, took: Duration) {
        let mut times = self.0.lock();
        times.truncate(SAMPLES.end() - 1);
        times.push_front(took);
    }

    /// Returns from which time on an answer is unusually slow: three times the 90th percentile.
    pub fn unusual(&self) -> Duration {
        let mut times = Vec::from_iter(self.0.lock().iter().copied());
        times.sort_unstable();
        3 * if SAMPLES.contains(&times.len()) { times[(times.len() - 1) * 9 / 10] } else { USUAL_UNKNOWN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_burst_one_request_in_twenty_is_hedged() {
        let budget = HedgeBudget::default();
        (0..1000).for_each(|_| budget.earn());
        assert_eq!((0..1000).filter(|_| budget.try_spend()).count(), 10);
        assert_eq!((0..1000).inspect(|_| budget.earn()).filter(|_| budget.try_spend()).count(), 50);
    }

    #[test]
    fn rare_slow_answers_are_unusual_and_lasting_ones_are_not() {
        let times = AnswerTimes::default();
        (0..200).for_each(|n| times.record(Duration::from_millis(if n % 20 == 0 { 3000 } else { 20 })));
        assert_eq!(times.unusual(), Duration::from_millis(60));
        (0..10).for_each(|_| times.record(Duration::from_secs(3)));
        assert_eq!(times.unusual(), Duration::from_secs(9));
    }
}
