//! Moves segments between workers, so that a change of the ring costs the origin nothing (decision
//! 0039).
//!
//! A worker that lacks a segment first asks those that may have owned it before. A worker that
//! leaves *hands over* its segments to their next owners. Both are attempts: after any failure, the
//! data comes from the origin.

use crate::service::blocking;
use crate::store::{Segment, Store};
use bytes::Bytes;
use efc_client::ring::RingWatch;
use efc_client::wire::{Connection, Endpoint, Identity};
use efc_common::block::{SEGMENT_BYTES, segment_len};
use efc_common::checksum;
use efc_common::id::{ContentId, RingEpoch, SegmentKey, WorkerId};
use efc_common::metrics::counter;
use efc_common::ring::{Member, Ring, RingKey};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::Message;
use efc_proto::status::from_fail;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How many of the workers that rank below this one may have owned its data.
const FORMER_OWNERS: usize = 2;
/// How long a reader waits for one neighbour.
const BORROW_TIMEOUT: Duration = Duration::from_secs(1);
const PUT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a neighbour is left alone after a failure.
const REST: Duration = Duration::from_secs(10);
/// After this many misses in a row, a neighbour is asked only for one fetch in [`SAMPLE`]. Data
/// that is new to the whole pool then costs few requests.
const MISSES_MAX: u32 = 256;
const SAMPLE: u32 = 16;
/// The number of segments that are handed over at the same time.
const PUTS_MAX: usize = 8;

/// The connection to another worker.
#[derive(Default)]
struct Link {
    conn: tokio::sync::Mutex<Option<Arc<Connection>>>,
    failed_at: Mutex<Option<Instant>>,
    misses: AtomicU32,
}

impl Link {
    /// Runs `work` within `limit`, unless the neighbour has just failed.
    async fn attempt<T>(&self, limit: Duration, work: impl Future<Output = Result<T>>) -> Option<T> {
        if self.failed_at.lock().is_some_and(|at| at.elapsed() < REST) {
            return None;
        }
        let outcome = timeout(limit, work).await.unwrap_or_else(|_| Err(Error::new(Kind::Timeout, "no answer")));
        if let Err(e) = &outcome {
            tracing::debug!(error = %e, "cannot exchange data with another worker");
            *self.failed_at.lock() = Some(Instant::now());
            // The next attempt must not queue behind what is still on its way.
            self.conn.try_lock().into_iter().for_each(|mut conn| *conn = None);
        }
        outcome.ok()
    }
}

/// The other workers of the cluster.
pub(crate) struct Neighbours {
    id: WorkerId,
    me: Identity,
    ring: Arc<RingWatch>,
    store: Arc<Store>,
    /// A new ring can make any neighbour worth asking again, so it starts with new links.
    links: Mutex<(RingEpoch, HashMap<WorkerId, Arc<Link>>)>,
    /// Whether the segments have been handed over since the worker has left the ring.
    has_handed_over: tokio::sync::Mutex<bool>,
}

fn ring_key(key: SegmentKey) -> RingKey {
    RingKey::block(key.content, u64::from(key.index) * u64::from(SEGMENT_BYTES))
}

impl Neighbours {
    pub(crate) fn new(me: Identity, ring: Arc<RingWatch>, store: Arc<Store>) -> Arc<Neighbours> {
        let (id, links, has_handed_over) = (WorkerId(me.peer.clone()), Mutex::default(), Default::default());
        Arc::new(Neighbours { id, me, ring, store, links, has_handed_over })
    }

    fn link(&self, member: &Member) -> Arc<Link> {
        let (mut links, epoch) = (self.links.lock(), self.ring.current().epoch());
        if links.0 != epoch {
            *links = (epoch, HashMap::new());
        }
        links.1.entry(member.id.clone()).or_default().clone()
    }

    async fn connection(&self, member: &Member, link: &Link) -> Result<Arc<Connection>> {
        let mut pooled = link.conn.lock().await;
        if let Some(conn) = pooled.as_ref().filter(|conn| conn.broken().is_none()) {
            return Ok(conn.clone());
        }
        let me = Identity { cluster: self.ring.cluster().as_deref().cloned().unwrap_or_default(), ..self.me.clone() };
        let conn = Connection::open(&Endpoint::Tcp(member.addr.clone()), &me, PUT_TIMEOUT).await?;
        conn.peer().check_worker(&member.id.0)?;
        Ok(pooled.insert(conn).clone())
    }

    /// Returns the workers that may have owned `key` before this one, the likeliest first.
    fn former_owners(&self, key: RingKey) -> Vec<Member> {
        let (ring, all) = (self.ring.current(), self.ring.with_draining());
        let owners = ring.owners(key, 1 + FORMER_OWNERS);
        // Readers come to any other owner only if the first one has failed them.
        if owners.first().is_none_or(|first| first.id != self.id) {
            return Vec::new();
        }
        let draining = all.owners(key, FORMER_OWNERS).into_iter().take_while(|member| member.id != self.id);
        draining.chain(owners.into_iter().skip(1)).cloned().collect()
    }

    /// Returns as many of the first `segments` of a file of `size` bytes as former owners have.
    pub(crate) async fn borrow(&self, (content, size): (ContentId, u64), segments: Range<u32>) -> Vec<Bytes> {
        let mut found = Vec::new();
        for member in self.former_owners(ring_key(SegmentKey { content, index: segments.start })) {
            let (link, had) = (self.link(&member), found.len());
            let left = segments.start + had as u32..segments.end;
            if left.is_empty() {
                break;
            }
            let misses = link.misses.fetch_add(1, Relaxed);
            if misses < MISSES_MAX || misses.is_multiple_of(SAMPLE) {
                link.attempt(BORROW_TIMEOUT, self.borrow_from(&member, &link, (content, size), left, &mut found)).await;
            }
            if found.len() > had {
                link.misses.store(0, Relaxed);
            }
        }
        let bytes = found.iter().map(|segment| segment.len() as u64).sum();
        counter!("efc_cache_moved_bytes_total", "how" => "borrowed").increment(bytes);
        found
    }

    async fn borrow_from(
        &self,
        member: &Member,
        link: &Link,
        (content, size): (ContentId, u64),
        segments: Range<u32>,
        found: &mut Vec<Bytes>,
    ) -> Result<()> {
        let (first, count) = (segments.start, segments.len() as u32);
        let request = data::Borrow { content: content.0.to_vec().into(), first, count };
        let conn = self.connection(member, link).await?;
        let mut replies = conn.request(request.into(), BORROW_TIMEOUT, (count * SEGMENT_BYTES) as usize).await?;
        for index in segments {
            let frame = replies.next().await?;
            let offset = u64::from(index) * u64::from(SEGMENT_BYTES);
            match frame.message {
                Message::Data(_) if frame.bulk.is_empty() => break,
                Message::Data(d) if d.offset == offset && frame.bulk.len() == segment_len(size, index) as usize => {
                    checksum::verify(&frame.bulk, &d.sums)?;
                    found.push(frame.bulk);
                }
                Message::Fail(fail) => return Err(from_fail(&fail)),
                _ => return Err(Error::new(Kind::Corrupt, "a worker has sent another segment than requested")),
            }
        }
        Ok(())
    }

    /// Hands the segments over whenever the worker is drained.
    pub(crate) async fn watch_for_drains(self: Arc<Self>) {
        let mut ring = self.ring.current();
        let has_me = |ring: &Ring| ring.members().iter().any(|member| member.id == self.id);
        loop {
            let was_member = has_me(&ring);
            ring = self.ring.changed_since(ring.epoch()).await;
            if has_me(&ring) {
                *self.has_handed_over.lock().await = false;
            } else if was_member && has_me(&self.ring.with_draining()) {
                self.hand_over().await;
            }
        }
    }

    /// Sends each segment to its owner in the ring without this worker, the hottest first. Does
    /// nothing if that has been done already.
    pub(crate) async fn hand_over(&self) {
        let mut is_done = self.has_handed_over.lock().await;
        if *is_done || self.ring.current().members().iter().all(|member| member.id == self.id) {
            return;
        }
        let store = self.store.clone();
        let keys = blocking(move || store.hottest_first()).await.unwrap_or_default();
        let (all, sent) = (keys.len(), futures::stream::iter(keys).map(|key| self.put(key)).buffer_unordered(PUTS_MAX));
        let taken = sent.filter(|is_taken| std::future::ready(is_taken.is_some())).count().await;
        tracing::info!(segments = all, taken, "handed the cache over to the other workers");
        *is_done = true;
    }

    /// Returns `None` unless the next owner has the segment afterwards.
    async fn put(&self, key: SegmentKey) -> Option<()> {
        let ring = self.ring.current();
        let member = ring.owners(ring_key(key), 2).into_iter().find(|member| member.id != self.id)?;
        let link = self.link(member);
        let send = async {
            let store = self.store.clone();
            let read = move || store.peek(&key).and_then(|segment: Segment| store.export(&segment));
            let Some(request) = blocking(read).await? else { return Ok(None) };
            let (bytes, conn) = (request.data.len() as u64, self.connection(member, &link).await?);
            let reply = conn.request(request.into(), PUT_TIMEOUT, 0).await?.next().await?;
            Ok(matches!(reply.message, Message::Data(_)).then_some(bytes))
        };
        let bytes = link.attempt(PUT_TIMEOUT, send).await??;
        counter!("efc_cache_moved_bytes_total", "how" => "handed_over").increment(bytes);
        Some(())
    }
}
