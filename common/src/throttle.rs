//! The limits on requests and bytes that an operator gives to a mount, a volume or a command.

use crate::error::Context;
use crate::limit::RateLimit;
use crate::source::SourceSpec;
use crate::units::{parse_bytes, show_bytes};
use crate::{Error, Kind, Result};
use parking_lot::Mutex;
use std::fmt;
use std::pin::pin;
use std::task::{self, Waker};
use std::time::Duration;
use tokio::time::Instant;

/// Short enough that a job of a few seconds stays within a tenth of its limit.
const BURST: Duration = Duration::from_millis(250);
/// A limit counts as the cause of slow calls for this long after one has waited for it.
const EVIDENCE: Duration = Duration::from_secs(3);

/// The most requests and bytes per second. Zero means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    /// Requests per second.
    pub requests: u64,
    /// Bytes per second, sent and received combined.
    pub bytes: u64,
}

impl Rates {
    /// Reads the rates from the options of `spec`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if an option is not a number. The message names the option.
    pub fn of(spec: &SourceSpec) -> Result<Rates> {
        let number = |name| spec.option(name).map_or(Ok(0), |text| parse_bytes(text).context(format!("option {name}")));
        Ok(Rates { requests: number("request_rate")?, bytes: number("bandwidth")? })
    }

    /// Returns whether there is any limit.
    pub fn is_limited(self) -> bool {
        self != Rates::default()
    }

    /// Returns how many bytes may be fetched ahead of their reads.
    pub fn ahead_bytes(self) -> u64 {
        if self.bytes == 0 { u64::MAX } else { (self.bytes as f64 * BURST.as_secs_f64()) as u64 }
    }
}

impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = (self.bytes != 0).then(|| format!("{}/s", show_bytes(self.bytes)));
        let requests = (self.requests != 0).then(|| format!("{} requests/s", self.requests));
        f.write_str(&Vec::from_iter(bytes.into_iter().chain(requests)).join(" and "))
    }
}

/// Parses a rate that a user enters, such as `200MiB` or `1000`.
///
/// # Errors
/// Returns [`Kind::Invalid`] if it is no size, or a fraction that would be rounded down.
pub fn parse_rate(text: &str) -> Result<u64> {
    let rate = parse_bytes(text)?;
    let is_rounded = match text.trim().parse::<f64>() {
        Ok(number) => number.fract() != 0.0,
        Err(_) => rate == 0 && text.contains(|c| ('1'..='9').contains(&c)),
    };
    if is_rounded {
        return Err(Error::new(Kind::Invalid, format!("`{text}` is not a whole number; use 0 for no limit")));
    }
    Ok(rate)
}

/// Holds its callers to some [`Rates`].
#[derive(Debug)]
pub struct Throttle {
    requests: RateLimit,
    bytes: RateLimit,
    /// The number of callers that are waiting, and when the last one stopped.
    waits: Mutex<(usize, Option<Instant>)>,
}

/// One caller's wait for a [`Throttle`].
struct Wait<'a>(&'a Throttle);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let mut waits = self.0.waits.lock();
        *waits = (waits.0 - 1, Some(Instant::now()));
    }
}

impl Throttle {
    /// Creates a throttle.
    pub fn new(rates: Rates) -> Throttle {
        let limit = |rate| RateLimit::with_burst(rate, BURST);
        Throttle { requests: limit(rates.requests), bytes: limit(rates.bytes), waits: Mutex::default() }
    }

    /// Returns the current rates.
    pub fn rates(&self) -> Rates {
        Rates { requests: self.requests.rate(), bytes: self.bytes.rate() }
    }

    /// Changes the rates, also for callers that are waiting.
    pub fn set(&self, rates: Rates) {
        self.requests.set(rates.requests);
        self.bytes.set(rates.bytes);
    }

    /// Waits until this many `requests` and `bytes` are allowed, after all that were taken or owed.
    pub async fn take(&self, requests: u64, bytes: u64) {
        self.wait(async { tokio::join!(self.requests.take(requests), self.bytes.take(bytes)) }).await;
    }

    /// Like [`Throttle::take`], but does not queue behind the bytes of others.
    pub async fn take_requests(&self, requests: u64) {
        self.wait(self.requests.take(requests)).await;
    }

    /// Like [`Throttle::take`], but does not queue behind the requests of others.
    pub async fn take_bytes(&self, bytes: u64) {
        self.wait(self.bytes.take(bytes)).await;
    }

    async fn wait(&self, turn: impl Future) {
        let mut turn = pin!(turn);
        if turn.as_mut().poll(&mut task::Context::from_waker(Waker::noop())).is_pending() {
            self.waits.lock().0 += 1;
            let _wait = Wait(self);
            turn.await;
        }
    }

    /// Counts what has happened without a wait. Later callers wait for it.
    pub fn owe(&self, requests: u64, bytes: u64) {
        self.requests.owe(requests);
        self.bytes.owe(bytes);
    }

    /// Returns whether the limit is making callers wait.
    pub fn is_holding_back(&self) -> bool {
        let (waiting, ended) = *self.waits.lock();
        self.rates().is_limited() && (waiting > 0 || ended.is_some_and(|at| at.elapsed() < EVIDENCE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_never_rounded_down_to_another() {
        for (text, rate) in [("0", 0), ("0MiB", 0), ("7", 7), ("2.0", 2), ("1.5KiB", 1536)] {
            assert_eq!(parse_rate(text).expect(text), rate);
        }
        assert!(["0.5", "2.5", "0.0001KiB", "fast"].into_iter().all(|text| parse_rate(text).is_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_debt_delays_the_next_caller_until_the_limit_is_removed() {
        let throttle = Throttle::new(Rates { requests: 0, bytes: 100 });
        throttle.owe(1, 1025);
        assert!(!throttle.is_holding_back());
        let begun = Instant::now();
        throttle.take(1, 0).await;
        assert_eq!(begun.elapsed().as_secs(), 10);
        assert!(throttle.is_holding_back());

        tokio::join!(throttle.take(1, 1 << 30), async { throttle.set(Rates::default()) });
        assert_eq!(begun.elapsed().as_secs(), 10);
        assert!(!throttle.is_holding_back());
    }
}
