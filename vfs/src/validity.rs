//! Decides how long a cached fact may be believed. All metadata caches follow one rule.
//!
//! Replies can arrive late and out of order, so their arrival says nothing about their age. Each
//! fact therefore carries a [`Stamp`] of the moment when its request was *sent*. An invalidation
//! raises a [`Floor`] to the present. A fact is valid while all of these hold:
//!
//! - It is younger than its TTL, which on a NAS is shorter for what has changed recently.
//! - It is younger than every floor that applies to it.
//! - Any lease that it needs has been held since its request was sent. On a read-only mount, it is
//!   enough that the lease is held now, and that the leader knows of no change since the request.
//!
//! Removing a cached fact is never enough, because a reply in flight would bring it back.

use bytes::Bytes;
use efc_common::node::{Attr, Time};
use efc_common::packed::{put, take};
use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// The instant from which packed stamps are measured. It lies in the past of a paused clock too.
static TIME_BASE: LazyLock<Instant> = LazyLock::new(|| (std::time::Instant::now() - Duration::from_secs(3600)).into());

/// The number of grants that a mount has accepted across all its sessions.
///
/// It serves as a logical clock. Data that was cached when the count was N is still valid if its
/// lease has been held continuously since then. The masters' grant numbers cannot be used, because
/// they restart if the masters lose their state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct GrantCount(pub u64);

/// Records when a fact was requested from the origin, and for how long it may be cached.
#[derive(Debug, Clone, Copy)]
pub struct Stamp {
    /// When the request was sent. For the result of this mount's own change, it is when the change
    /// ended, so that the result outranks every request that overlapped the change.
    pub asked: Instant,
    ttl: Duration,
    /// See [`Freshness::ttl_min`], in milliseconds.
    ttl_min_ms: u32,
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
        Stamp { asked, ttl, ttl_min_ms: u32::MAX, grants: GrantCount::default() }
    }

    /// Returns the stamp of a reply that came from a cache in which it was already `age` old.
    /// It may then be older than any lease.
    pub fn backdated(self, age: Duration) -> Stamp {
        let grants = if age.is_zero() { self.grants } else { GrantCount::default() };
        Stamp { asked: self.asked.checked_sub(age).unwrap_or(self.asked), grants, ..self }
    }

    /// Returns a copy for a request that was sent at `asked`, under no lease.
    pub fn with_asked(self, asked: Instant) -> Stamp {
        Stamp { asked, grants: GrantCount::default(), ..self }
    }

    /// Returns the stamp of a fact about a file or directory with these attributes.
    ///
    /// What has just changed will probably change again. The fact is therefore believed only for as
    /// long as the file had been unchanged. Each revalidation doubles that time, as it does between
    /// `acregmin` and `acregmax` in nfs(5).
    pub fn of(self, attr: &Attr) -> Stamp {
        let least = Duration::from_millis(self.ttl_min_ms.into());
        if self.ttl <= least {
            return self;
        }
        let age = u64::try_from(Time::now().secs.saturating_sub(attr.ctime.secs)).unwrap_or(0);
        let quiet = Duration::from_secs(age).saturating_sub(self.asked.elapsed());
        Stamp { ttl: quiet.clamp(least, self.ttl), ..self }
    }

    /// Returns the stamp of a change that has just ended, which replaces this one.
    pub fn after_change(self, ttl: Duration) -> Stamp {
        Stamp { ttl_min_ms: self.ttl_min_ms, ..Stamp::now(ttl) }
    }

    /// Returns a copy that allows no caching.
    pub fn expired(self) -> Stamp {
        Stamp { ttl: Duration::ZERO, ..self }
    }

    /// Returns the stamp of a fact that also rests on `other`, and so expires with it.
    pub fn limited_by(self, other: Stamp) -> Stamp {
        Stamp { ttl: self.ttl.min((other.asked + other.ttl).saturating_duration_since(self.asked)), ..self }
    }

    /// Returns the whole TTL.
    pub fn ttl(self) -> Duration {
        self.ttl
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

    /// Returns whether this fact was requested after `reply`, and has at most grown old since.
    pub fn follows(self, reply: Stamp) -> bool {
        !self.ttl.is_zero() && reply.asked < self.asked
    }

    /// Appends the stamp without its grants.
    pub(crate) fn pack(self, out: &mut Vec<u8>) {
        put(out, self.asked.saturating_duration_since(*TIME_BASE).as_nanos() as u64);
        put(out, self.ttl.as_millis() as u64);
        put(out, self.ttl_min_ms.wrapping_add(1).into());
    }

    pub(crate) fn unpack(from: &mut &[u8]) -> Stamp {
        let asked = *TIME_BASE + Duration::from_nanos(take(from));
        let stamp = Stamp::at(asked, Duration::from_millis(take(from)));
        Stamp { ttl_min_ms: (take(from) as u32).wrapping_sub(1), ..stamp }
    }
}

/// The caching rule for one metadata request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// How long the reply may be cached. Zero means that the cache is neither read nor filled.
    pub ttl: Duration,
    /// How long it may be cached if the file has just changed (see [`Stamp::of`]).
    pub ttl_min: Duration,
    /// The maximum age of a reply that a worker has already fetched for another mount.
    pub max_age: Duration,
    /// The mount's current grant count, or zero without leases.
    pub since: GrantCount,
}

impl Freshness {
    /// The rule that disables caching.
    pub const NONE: Freshness = Freshness::from_ttl(Duration::ZERO);

    /// Returns the rule for a mount without leases.
    pub const fn from_ttl(ttl: Duration) -> Freshness {
        Freshness { ttl, ttl_min: Duration::MAX, max_age: ttl, since: GrantCount(0) }
    }

    /// Returns the stamp of a request that is sent now.
    pub fn stamp(self) -> Stamp {
        let ttl_min_ms = u32::try_from(self.ttl_min.as_millis()).unwrap_or(u32::MAX);
        Stamp { grants: self.since, ttl_min_ms, ..Stamp::now(self.ttl) }
    }
}

/// The time of the latest invalidation of some facts. The default has never been raised.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Floor(Option<Instant>);

impl From<Option<Instant>> for Floor {
    fn from(raised: Option<Instant>) -> Floor {
        Floor(raised)
    }
}

impl Floor {
    /// Outdates every request that has been sent so far.
    pub fn raise(&mut self) {
        self.0 = Some(Instant::now());
    }

    /// Returns whether a request that was sent at `asked` is younger than the floor.
    pub fn admits(self, asked: Instant) -> bool {
        self.0.is_none_or(|at| asked > at)
    }

    /// Returns when the floor was last raised.
    pub fn raised(self) -> Option<Instant> {
        self.0
    }

    /// Returns the time since the floor was raised, which is the greatest age of a valid fact.
    pub fn age(self) -> Duration {
        self.0.map_or(Duration::MAX, |at| at.elapsed())
    }
}

/// Floors for locators, which need no inode. A floor can cover all locators that start with its
/// own, which is a subtree if locators are paths.
#[derive(Debug)]
pub(crate) struct Floors {
    /// The locator of each floor and whether it is a prefix, oldest first.
    raised: VecDeque<(Bytes, bool, Floor)>,
    /// Covers all locators. It stands in for the floors that exceed `capacity`.
    everything: Floor,
    /// A floor that is older than this could only reject facts that have expired anyway.
    ttl: Duration,
    capacity: usize,
}

impl Floors {
    pub(crate) fn new(ttl: Duration, capacity: usize) -> Floors {
        Floors { raised: VecDeque::new(), everything: Floor::default(), ttl, capacity }
    }

    /// Raises the floor of `locator`, and with `below` of all locators that start with it.
    pub(crate) fn raise(&mut self, locator: &Bytes, below: bool) {
        let mut floor = Floor::default();
        floor.raise();
        self.sweep();
        self.raised.retain(|(l, b, _)| (l, *b) != (locator, below));
        self.raised.push_back((locator.clone(), below, floor));
        if self.raised.len() > self.capacity {
            self.everything = self.raised.pop_front().map_or(floor, |(.., oldest)| oldest);
        }
    }

    /// Drops the floors that are older than the TTL.
    pub(crate) fn sweep(&mut self) {
        let expired = self.raised.partition_point(|(.., floor)| floor.age() > self.ttl);
        self.raised.drain(..expired);
    }

    /// Returns the highest floor that covers `locator`.
    pub(crate) fn of(&self, locator: &[u8]) -> Floor {
        self.highest(|l, below| if below { locator.starts_with(l) } else { locator == l })
    }

    /// Returns the highest floor of any locator that starts with `prefix`.
    pub(crate) fn within(&self, prefix: &[u8]) -> Floor {
        self.highest(|l, _| l.starts_with(prefix))
    }

    fn highest(&self, counts: impl Fn(&[u8], bool) -> bool) -> Floor {
        self.raised.iter().rfind(|(l, below, _)| counts(l, *below)).map_or(self.everything, |(.., floor)| *floor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fact_is_believed_for_as_long_as_its_file_had_been_unchanged() {
        let ttl = |ttl_min: Duration, age: i64| {
            let attr = Attr::object(0, Time { secs: Time::now().secs - age, nanos: 0 });
            let stamp = Freshness { ttl_min, ..Freshness::from_ttl(Duration::from_secs(60)) }.stamp();
            let mut packed = vec![];
            stamp.pack(&mut packed);
            Stamp::unpack(&mut &packed[..]).of(&attr).ttl().as_secs_f32().round() as u64
        };
        let least = Duration::from_secs(3);
        assert_eq!([-500, 0, 500].map(|age| ttl(least, age)), [3, 3, 60]);
        assert!((19..=21).contains(&ttl(least, 20)));
        assert_eq!(ttl(Duration::MAX, 0), 60);
    }
    use tokio::time::advance;

    const TTL: Duration = Duration::from_secs(60);
    const MOMENT: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn the_ttl_counts_from_the_request() {
        let stamp = Stamp::now(TTL).backdated(TTL / 4);
        advance(TTL / 4).await;
        let mut packed = Vec::new();
        stamp.pack(&mut packed);
        assert_eq!([stamp, Stamp::unpack(&mut &packed[..])].map(Stamp::remaining), [TTL / 2; 2]);
        advance(TTL / 2).await;
        assert!(!stamp.is_fresh());
    }

    #[tokio::test(start_paused = true)]
    async fn a_floor_rejects_earlier_requests_even_after_it_has_left_the_list() {
        let mut floors = Floors::new(TTL, 2);
        let asked = Instant::now();
        let admitted = |floors: &Floors| ["a/", "a/x/", "b/", "b/x/"].map(|l| floors.of(l.as_bytes()).admits(asked));
        floors.raise(&"a/".into(), true);
        floors.raise(&"b/".into(), false);
        assert_eq!(admitted(&floors), [false, false, false, true]);
        floors.raise(&"c/".into(), false);
        assert_eq!(admitted(&floors), [false; 4]);
        advance(MOMENT).await;
        assert!(floors.of(b"a/").admits(Instant::now()));
    }
}
