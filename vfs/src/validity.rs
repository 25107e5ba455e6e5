//! Describes how long metadata from the origin may be cached.
//!
//! [`Freshness`] is the caching rule for a request that is about to be sent. A [`Stamp`] is stored
//! with the reply, and records when the request was sent and how long the reply is valid.

use crate::lease::GrantCount;
use std::time::Duration;
use tokio::time::Instant;

/// Records when metadata was requested from the origin and how long it is valid.
#[derive(Debug, Clone, Copy)]
pub struct Stamp {
    /// When the request was sent. Local changes that finished later take precedence.
    pub requested_at: Instant,
    /// When the metadata expires.
    pub fresh_until: Instant,
    /// The number of lease grants that the mount had accepted at the time of the request. With
    /// leases, the metadata is valid only if its lease has been held continuously since then.
    pub since: GrantCount,
}

impl Stamp {
    /// Creates a record for a request sent at `asked`, valid for `ttl` from that time.
    pub fn at(asked: Instant, ttl: Duration) -> Stamp {
        Stamp { requested_at: asked, fresh_until: asked + ttl, since: GrantCount::default() }
    }

    /// Returns a copy that has already expired.
    pub fn expired(self) -> Stamp {
        Stamp { fresh_until: self.requested_at, ..self }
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
    /// Returns the rule for a mount without leases.
    pub fn from_ttl(ttl: Duration) -> Freshness {
        Freshness { ttl, max_age: ttl, since: GrantCount::default() }
    }

    /// The rule that disables caching.
    pub const NONE: Freshness = Freshness { ttl: Duration::ZERO, max_age: Duration::ZERO, since: GrantCount(0) };

    /// Returns the record for a request that is sent now.
    pub fn stamp(self) -> Stamp {
        Stamp { since: self.since, ..Stamp::at(Instant::now(), self.ttl) }
    }
}
