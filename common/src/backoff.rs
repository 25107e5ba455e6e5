//! Delays between attempts that double up to a limit.

use std::time::Duration;

/// A series of pauses, each twice as long as the one before, up to a maximum.
#[derive(Debug, Clone)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Starts a series with the pause `first`.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { next: first, max }
    }

    /// Returns the next pause.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        pause
    }

    /// Returns the pause that follows `earlier` others.
    pub fn after(mut self, earlier: u32) -> Duration {
        for _ in 0..earlier.min(u64::BITS) {
            self.pause();
        }
        self.next
    }

    /// Returns the next pause, shortened at random by up to half. Callers that failed together then
    /// do not retry together.
    pub fn jittered(&mut self) -> Duration {
        self.pause().mul_f64(rand::random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([0, 2, u32::MAX].map(|earlier| backoff.clone().after(earlier).as_secs()), [1, 4, 5]);
        assert_eq!([(); 5].map(|()| backoff.pause().as_secs()), [1, 2, 4, 5, 5]);
        assert!((2.5..=5.0).contains(&backoff.jittered().as_secs_f64()));
    }
}
