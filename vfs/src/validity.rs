//! Decides how long a cached fact may be believed. All metadata caches follow one rule.
//!
//! Replies can arrive late and out of order, so their arrival says nothing about their age. Each
//! fact therefore carries a [`Stamp`] of the moment when its request was *sent*. An invalidation
//! raises a [`Floor`] to the present. A fact is valid while all of these hold:
//!
//! - It is younger than its TTL.
//! - It is younger than every floor that applies to it.
//! - Any lease that it needs has been held since its request was sent.
//!
//! Removing a cached fact is never enough, because a reply in flight would bring it back.

use crate::lease::GrantCount;
use efc_common::packed::{put, take};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// The instant from which packed stamps are measured. It lies in the past of a paused clock too.
static TIME_BASE: LazyLock<Instant> = LazyLock::new(|| (std::time::Instant::now() - Duration::from_secs(3600)).into());

/// Records when a fact was requested from the origin, and for how long it may be cached.
#[derive(Debug, Clone, Copy)]
pub struct Stamp {
    /// When the request was sent. For the result of this mount's own change, it is when the change
    /// ended, so that the result outranks every request that overlapped the change.
    pub asked: Instant,
    ttl: Duration,
    /// The number of lease grants that the mount had accepted at the time of the request.
    pub grants: GrantCount,
}

impl Stamp {
    /// Returns the stamp of a request that is sent now and needs no lease.
    pub fn now(ttl: Duration) -> Stamp {
        Stamp::at(Instant::now(), ttl)
    }

    /// Like [`Stamp::now`], for a request that was sent at `asked`.
    pub fn at(asked: Instant, ttl: Duration) -> Stamp {
        Stamp { asked, ttl, grants: GrantCount::default() }
    }

    /// Returns the stamp of a reply that came from a cache in which it was already `age` old.
    pub fn backdated(self, age: Duration) -> Stamp {
        Stamp { asked: self.asked.checked_sub(age).unwrap_or(self.asked), ..self }
    }

    /// Returns a copy that allows no caching.
    pub fn expired(self) -> Stamp {
        Stamp { ttl: Duration::ZERO, ..self }
    }

    /// Returns what is left of the TTL.
    pub fn remaining(self) -> Duration {
        self.ttl.saturating_sub(self.asked.elapsed())
    }

    /// Returns whether the fact is younger than its TTL.
    pub fn is_fresh(self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns whether this fact expires later than `other`.
    pub fn outlasts(self, other: Stamp) -> bool {
        self.asked + self.ttl > other.asked + other.ttl
    }

    /// Returns whether this fact wins over a `reply` that was requested earlier or must not be
    /// cached, provided that it is fresh.
    pub fn outranks(self, reply: Stamp) -> bool {
        reply.ttl.is_zero() || reply.asked < self.asked
    }

    /// Appends the stamp without its grants.
    pub(crate) fn pack(self, out: &mut Vec<u8>) {
        put(out, self.asked.saturating_duration_since(*TIME_BASE).as_nanos() as u64);
        put(out, self.ttl.as_millis() as u64);
    }

    pub(crate) fn unpack(from: &mut &[u8]) -> Stamp {
        let asked = *TIME_BASE + Duration::from_nanos(take(from));
        Stamp::at(asked, Duration::from_millis(take(from)))
    }
}

/// The caching rule for one metadata request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// How long the reply may be cached. Zero means that the cache is neither read nor filled.
    pub ttl: Duration,
    /// The maximum age of a reply that a worker has already fetched for another mount.
    pub max_age: Duration,
    /// The mount's current grant count, or zero without leases.
    pub since: GrantCount,
}

impl Freshness {
    /// The rule that disables caching.
    pub const NONE: Freshness = Freshness { ttl: Duration::ZERO, max_age: Duration::ZERO, since: GrantCount(0) };

    /// Returns the rule for a mount without leases.
    pub fn from_ttl(ttl: Duration) -> Freshness {
        Freshness { ttl, max_age: ttl, since: GrantCount::default() }
    }

    /// Returns the stamp of a request that is sent now.
    pub fn stamp(self) -> Stamp {
        Stamp { grants: self.since, ..Stamp::now(self.ttl) }
    }
}

/// The time of the latest invalidation of some facts. The default has never been raised.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Floor(Option<Instant>);

impl Floor {
    /// Outdates every request that has been sent so far.
    pub fn raise(&mut self) {
        self.0 = Some(Instant::now());
    }

    /// Returns whether a request that was sent at `asked` is younger than the floor.
    pub fn admits(self, asked: Instant) -> bool {
        self.0.is_none_or(|at| asked > at)
    }

    /// Returns the time since the floor was raised, which is the greatest age of a valid fact.
    pub fn age(self) -> Duration {
        self.0.map_or(Duration::MAX, |at| at.elapsed())
    }
}
