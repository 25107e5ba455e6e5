//! Memory budgets and rate limits. A caller that exceeds a limit waits instead of failing.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// A [`ByteBudget`] rounds every reservation up to a multiple of this many bytes.
const UNIT: u64 = 4096;

/// A hard limit on the number of bytes in use. When the budget is exhausted, callers wait in FIFO
/// order.
#[derive(Debug, Clone)]
pub struct ByteBudget {
    slots: Arc<Semaphore>,
    total: Arc<AtomicU64>,
    waits: Arc<AtomicU64>,
}

/// Bytes reserved from a [`ByteBudget`]. Dropping the reservation releases them.
#[derive(Debug)]
pub struct Reservation {
    _permit: OwnedSemaphorePermit,
    bytes: u64,
}

impl Reservation {
    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl ByteBudget {
    /// Creates a budget of `total` bytes. The minimum is 4 KiB.
    pub fn new(total: u64) -> Self {
        let units = units_of(total);
        let total = Arc::new(AtomicU64::new(units * UNIT));
        ByteBudget { slots: Arc::new(Semaphore::new(units as usize)), total, waits: Arc::default() }
    }

    /// Changes the budget to `total` bytes. Requires a tokio runtime.
    ///
    /// If more than `total` bytes are reserved, new reservations wait until the excess has been
    /// released. The new total must be at least as large as any reservation that is already
    /// waiting, or that reservation may wait forever.
    pub fn resize(&self, total: u64) {
        let units = units_of(total);
        let before = self.total.swap(units * UNIT, Relaxed) / UNIT;
        if units >= before {
            return self.slots.add_permits((units - before) as usize);
        }
        let slots = self.slots.clone();
        let taken = (before - units) as u32;
        tokio::spawn(async move {
            match slots.acquire_many_owned(taken).await {
                Ok(permits) => permits.forget(),
                Err(_) => unreachable!("a ByteBudget's semaphore is never closed"),
            }
        });
    }

    fn units(&self, bytes: u64) -> u32 {
        // A request larger than the whole budget would wait forever. Reserve the whole budget for
        // it instead.
        bytes.div_ceil(UNIT).clamp(1, self.total() / UNIT) as u32
    }

    /// Waits until `bytes` are available and reserves them.
    pub async fn reserve(&self, bytes: u64) -> Reservation {
        if let Some(h) = self.try_reserve(bytes) {
            return h;
        }
        self.waits.fetch_add(1, Relaxed);
        match self.slots.clone().acquire_many_owned(self.units(bytes)).await {
            Ok(permit) => Reservation { _permit: permit, bytes },
            Err(_) => unreachable!("a ByteBudget's semaphore is never closed"),
        }
    }

    /// Reserves `bytes` if they are available without waiting.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let permit = self.slots.clone().try_acquire_many_owned(self.units(bytes)).ok()?;
        Some(Reservation { _permit: permit, bytes })
    }

    /// Returns the size of the budget in bytes.
    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns the number of bytes currently reserved.
    pub fn used(&self) -> u64 {
        self.total().saturating_sub(self.slots.available_permits() as u64 * UNIT)
    }

    /// Returns whether `other` is a clone of this budget.
    pub fn is(&self, other: &ByteBudget) -> bool {
        Arc::ptr_eq(&self.slots, &other.slots)
    }

    /// Returns how many reservations have had to wait.
    pub fn waits(&self) -> u64 {
        self.waits.load(Relaxed)
    }
}

fn units_of(total: u64) -> u64 {
    (total / UNIT).clamp(1, u32::MAX as u64)
}

/// A token bucket that allows `rate` units per second. A rate of 0 means unlimited. The rate can
/// change at any time.
#[derive(Debug)]
pub struct RateLimit {
    /// For how many seconds unused units accumulate.
    burst_seconds: f64,
    /// Only modified while `state` is locked.
    rate: AtomicU64,
    state: Mutex<Bucket>,
    changed: Notify,
}

/// The running totals of a [`RateLimit`]. A caller adds its units to `taken`, then waits until
/// `allowed` reaches that sum.
#[derive(Debug)]
struct Bucket {
    /// The total number of units requested so far.
    taken: f64,
    /// The total number of units allowed so far. It exceeds `taken` by at most a burst.
    allowed: f64,
    /// The time of the last refill.
    at: Instant,
}

impl RateLimit {
    /// Creates a limit of `rate` units (bytes or requests) per second, with a burst of one second's
    /// worth. 0 means unlimited.
    pub fn new(rate: u64) -> Self {
        RateLimit::with_burst(rate, Duration::from_secs(1))
    }

    pub(crate) fn with_burst(rate: u64, burst: Duration) -> Self {
        let state = Mutex::new(Bucket { taken: 0.0, allowed: 0.0, at: Instant::now() });
        let burst_seconds = burst.as_secs_f64();
        let limit = RateLimit { burst_seconds, rate: AtomicU64::new(0), state, changed: Notify::new() };
        limit.set(rate);
        limit
    }

    fn burst(&self, rate: u64) -> f64 {
        (rate as f64 * self.burst_seconds).ceil()
    }

    fn refill(&self, bucket: &mut Bucket, rate: u64) {
        let now = Instant::now();
        let allowed = bucket.allowed + now.duration_since(bucket.at).as_secs_f64() * rate as f64;
        bucket.allowed = allowed.min(bucket.taken + self.burst(rate));
        bucket.at = now;
    }

    /// Changes the rate. The new rate also applies to callers that are already waiting.
    pub fn set(&self, rate: u64) {
        let mut bucket = self.state.lock();
        let before = self.rate.swap(rate, Relaxed);
        self.refill(&mut bucket, before);
        // If there was no limit before, start with a full bucket.
        let credit = if before == 0 { self.burst(rate) } else { bucket.allowed - bucket.taken };
        bucket.allowed = bucket.taken + credit.min(self.burst(rate));
        drop(bucket);
        self.changed.notify_waiters();
    }

    /// Returns the rate in units per second. 0 means unlimited.
    pub fn rate(&self) -> u64 {
        self.rate.load(Relaxed)
    }

    /// Takes `units` without waiting. Any deficit delays later callers.
    pub fn owe(&self, units: u64) {
        if self.rate() == 0 {
            return;
        }
        let mut bucket = self.state.lock();
        self.refill(&mut bucket, self.rate());
        bucket.taken += units as f64;
    }

    /// Takes `units`, waiting until the bucket allows them.
    ///
    /// A request larger than the burst leaves a deficit that also delays later callers. The average
    /// rate therefore holds for requests of any size.
    pub async fn take(&self, units: u64) {
        if self.rate() == 0 {
            return;
        }
        let mine = {
            let mut bucket = self.state.lock();
            self.refill(&mut bucket, self.rate());
            bucket.taken += units as f64;
            bucket.taken
        };
        loop {
            let changed = self.changed.notified();
            let wait = {
                let mut bucket = self.state.lock();
                let rate = self.rate();
                self.refill(&mut bucket, rate);
                if rate == 0 || bucket.allowed >= mine {
                    return;
                }
                Duration::from_secs_f64((mine - bucket.allowed) / rate as f64)
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = changed => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn over_budget_waits_until_bytes_return() {
        let b = ByteBudget::new(1 << 20);
        let first = b.reserve(1 << 20).await;
        assert_eq!(b.used(), 1 << 20);
        assert!(b.try_reserve(1).is_none());
        let waiter = tokio::spawn({
            let b = b.clone();
            async move { b.reserve(4096).await.bytes() }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        drop(first);
        assert_eq!(waiter.await.expect("waiter"), 4096);
        assert_eq!((b.used(), b.waits()), (0, 1));
    }

    #[tokio::test]
    async fn a_request_larger_than_the_budget_runs_alone() {
        let b = ByteBudget::new(8192);
        let h = b.reserve(1 << 30).await;
        assert_eq!((h.bytes(), b.used()), (1 << 30, 8192));
    }

    #[tokio::test]
    async fn a_budget_grows_immediately_and_shrinks_as_bytes_are_released() {
        let b = ByteBudget::new(1 << 20);
        let first = b.reserve(512 << 10).await;
        let second = b.reserve(512 << 10).await;
        b.resize(256 << 10);
        tokio::task::yield_now().await;
        assert_eq!((b.total(), b.used()), (256 << 10, 256 << 10));
        drop(first);
        tokio::task::yield_now().await;
        assert!(b.try_reserve(4096).is_none(), "reservations still exceed the budget by 256 KiB");
        drop(second);
        tokio::task::yield_now().await;
        assert_eq!(b.used(), 0);
        let whole = b.reserve(1 << 20).await;
        assert_eq!(b.used(), 256 << 10);
        b.resize(1 << 20);
        assert_eq!((b.total(), b.used()), (1 << 20, 256 << 10));
        let rest = b.try_reserve(768 << 10).expect("the rest is free");
        drop((whole, rest));
        assert_eq!(b.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn long_run_rate_holds() {
        let l = RateLimit::new(1000);
        let t = Instant::now();
        for _ in 0..50 {
            l.take(100).await;
        }
        // 5000 units: 1000 of burst, then 4 s at 1000/s.
        let s = t.elapsed().as_secs_f64();
        assert!((3.9..4.2).contains(&s), "{s}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_rate_applies_immediately_to_waiting_callers() {
        let l = Arc::new(RateLimit::new(10));
        let t = Instant::now();
        let seconds = || t.elapsed().as_secs_f64();
        l.take(10).await;
        let waiters: Vec<_> = [600, 400]
            .map(|units| {
                tokio::spawn({
                    let l = l.clone();
                    async move { l.take(units).await }
                })
            })
            .into();
        // After one second, 10 of the 1,000 units are allowed. The rest follow at 100 per second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        l.set(100);
        assert_eq!(l.rate(), 100);
        let mut waiters = waiters.into_iter();
        waiters.next().expect("first").await.expect("first");
        assert!((6.8..7.1).contains(&seconds()), "{}", seconds());
        waiters.next().expect("second").await.expect("second");
        assert!((10.8..11.1).contains(&seconds()), "{}", seconds());
        // Removing the limit wakes all waiters and leaves no deficit for the next limit.
        let waiter = tokio::spawn({
            let l = l.clone();
            async move { l.take(1_000_000).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        l.set(0);
        waiter.await.expect("waiter");
        l.take(1_000_000).await;
        assert!((10.8..11.2).contains(&seconds()), "{}", seconds());
        l.set(10);
        l.take(10).await;
        assert!((10.8..11.2).contains(&seconds()), "{}", seconds());
        l.take(10).await;
        assert!((11.8..12.2).contains(&seconds()), "{}", seconds());
    }
}
