//! Moves segments between workers, so that neither a change of the ring nor a copy costs the origin
//! anything (decisions 0039 and 0040).
//!
//! A worker that lacks a segment first asks those that may have owned it before. A worker that
//! leaves *hands over* its segments to their next owners. Both are attempts: after any failure, the
//! data comes from the origin. A copy only ever comes from another worker. Each zone has
//! its own owners, so nothing moves between zones.

mod handover;

use crate::WorkerConfig;
use crate::flight::Flight;
use crate::store::{Store, blocking};
use bytes::Bytes;
use efc_client::peers::{Borrowed, Exchange, Lent, Loan};
use efc_client::placement;
use efc_client::ring::RingWatch;
use efc_client::wire::Identity;
use efc_common::block::SEGMENT_BYTES;
use efc_common::id::{ContentId, RingEpoch, SegmentKey, WorkerId};
use efc_common::metrics::counter;
use efc_common::ring::{Member, Ring, RingKey};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a reader waits for each segment from a former owner.
const BORROW_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a copy, whose lender may be waiting for it too.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// The keeper of a consent may wait a second for the worker that is asking the store.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(2);
const PUT_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many fetches in a row that no former owner could serve, only one in [`SAMPLE`] asks
/// them. Data that is new to the whole pool then costs few requests.
const MISSES_MAX: u32 = 32;
const SAMPLE: u32 = 64;
/// The number of segments that are handed over at the same time.
const PUTS_MAX: usize = 8;
const HITS_EVERY: Duration = Duration::from_millis(250);
/// This many hits fit in one message.
const HITS_MAX: usize = 16_384;

/// The other workers of the cluster.
pub(crate) struct Neighbours {
    id: WorkerId,
    ring: Arc<RingWatch>,
    exchange: Exchange,
    /// How long a mount's request for a copy waits for a new connection.
    connect_wait: Duration,
    store: Arc<Store>,
    /// The fetches in a row that no former owner has served. A new ring makes them worth asking.
    misses: Mutex<(RingEpoch, u32)>,
    departure: handover::Departure,
}

/// Whom a [`CopyRead`] asks.
enum CopyTarget {
    /// The owner, which may name a lender.
    First,
    Lender(data::Lender),
    /// The owner again, because the lender has failed.
    Last,
}

/// Streams the segments of a flight from their owner, or from the lender that it names.
pub(crate) struct CopyRead<'a> {
    neighbours: &'a Neighbours,
    flight: &'a Flight,
    next: u32,
    target: CopyTarget,
    loan: Option<Loan<'a>>,
}

fn ring_key(key: SegmentKey) -> RingKey {
    RingKey::block(key.content, u64::from(key.index) * u64::from(SEGMENT_BYTES))
}

/// Returns a request for the segments of `flight` from `first` on.
fn request(flight: &Flight, first: u32) -> data::Borrow {
    let content = flight.file.content.0.to_vec().into();
    data::Borrow { content, first, count: flight.segments.end - first, ..Default::default() }
}

fn count_moved(how: &'static str, bytes: usize) {
    counter!("efc_cache_moved_bytes_total", "how" => how).increment(bytes as u64);
}

impl Neighbours {
    pub(crate) fn new(me: Identity, ring: Arc<RingWatch>, store: Arc<Store>, config: &WorkerConfig) -> Arc<Neighbours> {
        let id = WorkerId(me.peer.clone());
        let exchange = Exchange::new(ring.clone(), me, config.zone.clone(), config.hedge_after);
        let connect_wait = config.hedge_after.min(COPY_TIMEOUT);
        Arc::new(Neighbours {
            id,
            ring,
            exchange,
            connect_wait,
            store,
            misses: Mutex::default(),
            departure: Default::default(),
        })
    }

    /// Returns whether a fetch should ask the former owners. If not, it counts as a miss.
    fn is_worth_asking(&self) -> bool {
        let (epoch, misses) = &mut *self.misses.lock();
        let now = self.ring.current().epoch();
        if std::mem::replace(epoch, now) != now {
            *misses = 0;
        }
        if *misses < MISSES_MAX {
            return true;
        }
        *misses = misses.wrapping_add(1);
        misses.is_multiple_of(SAMPLE)
    }

    /// Returns the workers that may have owned `key` before this one, the likeliest first.
    fn former_owners(&self, key: RingKey) -> Vec<Member> {
        let zone = self.exchange.zone();
        let mut former = placement::former_owners(&zone.ring, &self.ring.draining_in(&zone.name), key, &self.id);
        former.retain(|member| !zone.excludes(member));
        former
    }

    /// Returns the workers that share the blocks with this one.
    fn zone_ring(&self) -> Arc<Ring> {
        self.exchange.zone().ring.clone()
    }

    /// Returns whether a lender has lately said that everybody may read a file.
    pub(crate) fn has_seen_public(&self, content: ContentId) -> bool {
        self.exchange.is_public(content)
    }

    /// Sends `request` to the owner of `key`, and returns whether that knows the consent. Returns
    /// `None` if this worker is the owner, or has to do without it.
    pub(crate) async fn consult(&self, key: RingKey, request: data::Consent) -> Option<bool> {
        let ring = self.ring.current();
        let owner = placement::first_owner(&ring, key)?;
        if owner.id == self.id || !self.exchange.is_reachable(owner) {
            return None;
        }
        self.exchange.consent(owner, request, CONSENT_TIMEOUT).await.ok()
    }

    /// Returns as many of the first segments of `flight` as former owners have.
    pub(crate) async fn borrow(&self, flight: &Flight) -> Vec<Bytes> {
        let mut found = Vec::new();
        if !self.is_worth_asking() {
            return found;
        }
        for member in self.former_owners(ring_key(flight.file.key(flight.segments.start))) {
            if found.len() < flight.segments.len()
                && let Err(e) = self.borrow_from(&member, flight, &mut found).await
            {
                tracing::debug!(error = %e, "cannot borrow from a former owner");
            }
        }
        let misses = &mut self.misses.lock().1;
        *misses = if found.is_empty() { misses.saturating_add(1) } else { 0 };
        count_moved("borrowed", found.iter().map(Bytes::len).sum());
        found
    }

    async fn borrow_from(&self, member: &Member, flight: &Flight, found: &mut Vec<Bytes>) -> Result<()> {
        let request = request(flight, flight.segments.start + found.len() as u32);
        let mut loan = self.exchange.borrow(member, request, flight.file.size, BORROW_TIMEOUT).await?;
        while found.len() < flight.segments.len()
            && let Lent::Segment(bytes) = loan.next(BORROW_TIMEOUT).await?
        {
            found.push(bytes);
        }
        Ok(())
    }

    /// Prepares to copy the segments of `flight`.
    pub(crate) fn copy<'a>(&'a self, flight: &'a Flight) -> CopyRead<'a> {
        CopyRead { neighbours: self, flight, next: flight.segments.start, target: CopyTarget::First, loan: None }
    }

    /// Returns those of the `segments` that the owner of the first one has.
    ///
    /// # Errors
    /// Fails if that worker does not supply them.
    pub(crate) async fn copy_batch(&self, segments: &[(SegmentKey, u32)]) -> Result<Vec<Borrowed>> {
        let owner = segments.first().and_then(|(key, _)| self.other_owner(*key)).ok_or_else(no_copy)?;
        let copies = self.exchange.borrow_batch(&owner, segments, COPY_TIMEOUT).await?;
        count_moved("copied", copies.iter().map(|copy| copy.bytes.len()).sum());
        Ok(copies)
    }

    /// Tells the owners which of their segments this host reads from copies. They would otherwise
    /// take their most popular data for unused, and evict it.
    pub(crate) async fn keep_reporting_hits(self: Arc<Self>) {
        loop {
            tokio::time::sleep(HITS_EVERY).await;
            let ring = self.zone_ring();
            let store = self.store.clone();
            let by_owner = move || {
                let mut owners = HashMap::new();
                let mut all = HashMap::<_, (Member, Vec<_>)>::new();
                for key in store.take_copy_hits().into_iter().take(HITS_MAX) {
                    let block = ring_key(key);
                    let owner = *owners.entry(block.0).or_insert_with(|| placement::first_owner(&ring, block));
                    let Some(owner) = owner else { continue };
                    let hit = data::SegmentId { content: key.content.0.to_vec().into(), index: key.index };
                    all.entry(owner.id.clone()).or_insert_with(|| (owner.clone(), Vec::new())).1.push(hit);
                }
                all
            };
            let all = blocking(by_owner).await.unwrap_or_default();
            let me = &self;
            let tell = |(_, (owner, hits))| async move {
                let message = data::Borrow { hits, ..Default::default() }.into();
                if let Err(e) = me.exchange.tell(&owner, message, PUT_TIMEOUT).await {
                    tracing::debug!(error = %e, "cannot report the hits on copies");
                }
            };
            futures::stream::iter(all).for_each_concurrent(PUTS_MAX, tell).await;
        }
    }

    /// Returns the first reachable owner of `key`, unless that is this worker.
    pub(crate) fn other_owner(&self, key: SegmentKey) -> Option<Member> {
        let ring = self.zone_ring();
        let mut owners = placement::owners(&ring, ring_key(key)).into_iter();
        owners.find(|m| m.id == self.id || self.exchange.is_reachable(m)).filter(|m| m.id != self.id).cloned()
    }

    /// Has `member` store a segment.
    pub(crate) async fn give(&self, member: &Member, segment: data::Put) -> Result<()> {
        self.exchange.tell(member, segment.into(), PUT_TIMEOUT).await
    }
}

impl<'a> CopyRead<'a> {
    /// Returns the next segment, or `None` after the last.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the owner does not supply it.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        while self.next < self.flight.segments.end {
            self.target = match (self.ask().await, &self.target) {
                (Ok(Lent::Segment(bytes)), _) => {
                    self.next += 1;
                    count_moved("copied", bytes.len());
                    return Ok(Some(bytes));
                }
                (Ok(Lent::Elsewhere(lender)), CopyTarget::First) => CopyTarget::Lender(lender),
                (_, CopyTarget::Lender(_)) => CopyTarget::Last,
                (Ok(_), _) => return Err(no_copy()),
                (Err(e), _) => return Err(no_copy().caused_by(e)),
            };
            self.loan = None;
        }
        Ok(None)
    }

    async fn ask(&mut self) -> Result<Lent> {
        let loan = match self.loan.take() {
            Some(loan) => loan,
            None => self.begin().await?,
        };
        self.loan.insert(loan).next(COPY_TIMEOUT).await
    }

    async fn begin(&mut self) -> Result<Loan<'a>> {
        let all = self.neighbours;
        let flight = self.flight;
        let ring = all.zone_ring();
        let key = flight.file.key(self.next);
        let mut request = request(flight, self.next);
        let is_usable = |member: &&Member| member.id != all.id && all.exchange.is_reachable(member);
        let mut member = placement::owners(&ring, ring_key(key)).into_iter().find(is_usable);
        let terms = flight.file.keep.copy;
        let range = flight.range();
        match &self.target {
            CopyTarget::First => {
                let keeps = terms.is_none_or(|terms| all.store.takes_copy(&key, terms, range.end - range.start));
                request.borrower = Some(data::Lender { worker: all.id.0.clone(), flight: flight.id, keeps });
                request.is_warmup = flight.file.keep.warmed;
            }
            CopyTarget::Lender(lender) => (member, request.flight) = (ring.member(&lender.worker), lender.flight),
            CopyTarget::Last => {}
        }
        // A mount can ask the owner itself, whereas a warm-up has no other way.
        let wait = if terms.is_some() { all.connect_wait } else { COPY_TIMEOUT };
        all.exchange.borrow(member.ok_or_else(no_copy)?, request, flight.file.size, wait).await
    }
}

/// Returns the error for a copy that cannot be made.
pub(crate) fn no_copy() -> Error {
    Error::new(Kind::Unavailable, "the data cannot be copied from its owner")
}
