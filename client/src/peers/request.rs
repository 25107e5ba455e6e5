//! Sends a request to a worker, and handles stale connections, silent workers and failover.

use super::pool::Remote;
use super::{PeersState, ReadFlags, count_error, next_owner_may_help, no_worker};
use crate::placement;
use crate::wire::{Connection, Replies};
use efc_common::ring::{Member, Ring, RingKey};
use efc_common::usage::CROSS_ZONE_BYTES;
use efc_common::{Error, Kind, Result};
use efc_proto::data::Via;
use efc_proto::frame::{Frame, Message};
use efc_proto::status::from_fail;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::{Instant, timeout};

/// A worker to try, and what to ask of it.
pub(super) type Hop = (Arc<Remote>, Via);

impl PeersState {
    /// Returns the owners of `key` in `ring` in order of preference, skipping any whose circuit
    /// breaker is open.
    fn owners_in(&self, ring: &Ring, key: RingKey) -> Vec<Arc<Remote>> {
        let owners = placement::owners(ring, key).into_iter();
        owners.map(|m| self.pool.remote(m)).filter(|r| r.check_circuit().is_ok()).collect()
    }

    /// Returns the reachable owners of a block in this client's zone.
    pub(super) fn owners(&self, key: RingKey) -> Vec<Arc<Remote>> {
        self.owners_in(&self.zone.current().ring, key)
    }

    /// Returns the worker to try after the owners of `key`, if one of those has another protocol
    /// version. The origin may refuse this client what it allows the workers. `tried` is the
    /// previous result, which is not repeated.
    pub(super) fn stand_in(&self, ring: &Ring, key: RingKey, tried: &mut Option<Arc<Remote>>) -> Option<Arc<Remote>> {
        let is_foreign = |member: &&Member| self.pool.remote(member).is_foreign();
        if !placement::owners(ring, key).iter().any(is_foreign) {
            return None;
        }
        let mut ranked = ring.owners(key, ring.members().len()).into_iter().map(|member| self.pool.remote(member));
        let next = ranked.find(|remote| remote.check_circuit().is_ok())?;
        let is_repeat = tried.replace(next.clone()).is_some_and(|before| Arc::ptr_eq(&before, &next));
        (!is_repeat).then_some(next)
    }

    /// Returns the worker that keeps this host's copies.
    pub(super) fn host_worker(&self) -> Option<Arc<Remote>> {
        let ring = self.ring.current();
        let member = ring.members().iter().find(|member| self.options.is_beside(member))?;
        Some(self.pool.remote(member)).filter(|remote| remote.check_circuit().is_ok())
    }

    /// Returns the workers that a read of `key` tries, in order.
    pub(super) fn route(&self, key: RingKey, flags: ReadFlags) -> VecDeque<Hop> {
        let mut route = VecDeque::from_iter(self.owners(key).into_iter().map(|owner| (owner, Via::Owner)));
        let has_choice = route.len() > 1 && !flags.cached_only;
        if let Some((_, via)) = route.front_mut().filter(|(owner, _)| has_choice && !owner.is_beside()) {
            let host = self.host_worker();
            *via = if host.is_some() { Via::OwnerOrHost } else { Via::OwnerOrRing };
            if let Some(host) = host {
                route.push_front((host, Via::CopyIfRepeated));
            }
        }
        route
    }

    /// Returns the worker to ask for a copy of `key`, whose owner has had so many other `readers`.
    pub(super) fn relay(&self, key: RingKey, readers: u32) -> Option<Arc<Remote>> {
        let zone = self.zone.current();
        self.host_worker().or_else(|| Some(self.pool.remote(placement::relay(&zone.ring, key, readers)?)))
    }

    /// Sends a request to each owner of `key` in `ring` until one serves it. Returns all frames of
    /// the reply.
    pub(super) async fn request_owners(
        &self,
        ring: &Ring,
        key: RingKey,
        message: &Message,
        bulk_max: usize,
    ) -> Result<Vec<Frame>> {
        let mut last = None;
        let mut owners = VecDeque::from(self.owners_in(ring, key));
        let mut stand_in = None;
        while let Some(remote) = &owners.pop_front().or_else(|| self.stand_in(ring, key, &mut stand_in)) {
            // Other requests are about what one particular worker has cached.
            let next = if matches!(message, Message::List(_)) { owners.front() } else { None };
            let second = next.map(|next| self.request_one(next, message, bulk_max));
            match self.hedged(remote, self.request_one(remote, message, bulk_max), second).await {
                Err(e) if next_owner_may_help(&e) => {
                    count_error(&e);
                    last = Some(e);
                }
                other => return other,
            }
        }
        Err(no_worker(last))
    }

    /// Sends a request to one worker and returns all frames of the reply.
    pub(super) async fn request_one(
        &self,
        remote: &Arc<Remote>,
        message: &Message,
        bulk_max: usize,
    ) -> Result<Vec<Frame>> {
        Ok(self.exchange(remote, message, bulk_max).await?.1)
    }

    /// Like `request_one`, but also returns the connection that carried the reply. Retries once on
    /// a new connection if the pooled one was broken.
    pub(super) async fn exchange(
        &self,
        remote: &Arc<Remote>,
        message: &Message,
        bulk_max: usize,
    ) -> Result<(Arc<Connection>, Vec<Frame>)> {
        let deadline = Instant::now() + self.options.deadline;
        let mut fresh = false;
        loop {
            let (conn, mut replies) = self.send(remote, message, deadline, bulk_max, &mut fresh).await?;
            match self.all_frames(&conn, &mut replies).await {
                Err(e) if conn.broken().is_some() && !fresh => {
                    tracing::debug!(error = %e, "pooled connection was stale; retrying on a new one");
                    fresh = true;
                }
                Err(e) if conn.broken().is_some() => {
                    remote.trip(&e);
                    return Err(e);
                }
                other => return Ok((conn, other?)),
            }
        }
    }

    async fn all_frames(&self, conn: &Arc<Connection>, replies: &mut Replies) -> Result<Vec<Frame>> {
        let mut frames = Vec::new();
        loop {
            let frame = self.next_frame(conn, replies).await?;
            let last = match &frame.message {
                Message::Fail(f) => return Err(from_fail(f)),
                Message::Listing(l) => l.last,
                Message::Data(d) => d.last,
                _ => true,
            };
            frames.push(frame);
            if last {
                return Ok(frames);
            }
        }
    }

    /// Sends a request on a pooled connection, or on a new one if `fresh` is set. On return,
    /// `fresh` indicates whether the connection is new. Opens the circuit breaker if the worker is
    /// unreachable.
    pub(super) async fn send(
        &self,
        remote: &Arc<Remote>,
        message: &Message,
        deadline: Instant,
        bulk_max: usize,
        fresh: &mut bool,
    ) -> Result<(Arc<Connection>, Replies)> {
        self.hedges.earn();
        loop {
            let (conn, new) = remote.connection(*fresh).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            let was_fresh = std::mem::replace(fresh, new);
            match conn.request(message.clone(), left, bulk_max).await {
                Ok(replies) => return Ok((conn, replies)),
                // The pooled connection was already broken, so retry once on a new one.
                Err(_) if conn.broken().is_some() && !was_fresh && !new => *fresh = true,
                Err(e) => {
                    if conn.broken().is_some() {
                        remote.trip(&e);
                    }
                    return Err(e);
                }
            }
        }
    }

    /// Counts `bytes` of data on `conn`, if they cross between zones.
    pub(super) fn count_traffic(&self, conn: &Connection, bytes: usize) {
        if bytes > 0 && self.zone.current().is_left_for(conn.worker()) {
            CROSS_ZONE_BYTES.fetch_add(bytes as u64, Relaxed);
        }
    }

    fn note_frame(&self, conn: &Connection, frame: &Frame) {
        self.count_traffic(conn, frame.bulk.len());
        if let Message::Data(data) = &frame.message {
            // A warm-up has waited for its bytes beforehand.
            let has_data = !frame.bulk.is_empty() || data.shared_len > 0;
            if data.prefetched {
                self.locations.owed.counted_by_worker(frame.bulk.len() as u64 + u64::from(data.shared_len));
            }
            if let Some(throttle) = self.options.throttle.as_ref().filter(|_| data.filled > 0 && has_data) {
                throttle.owe(1, data.filled.into());
            }
            for short in &data.public {
                self.public.lock().insert(*short, ());
            }
        }
    }

    /// Waits for the next reply frame. Pings the worker once it has been silent for `silence_max`.
    /// If the ping fails too, closes the connection and fails the request.
    pub(super) async fn next_frame(&self, conn: &Arc<Connection>, replies: &mut Replies) -> Result<Frame> {
        let max_silence = self.options.silence_max;
        loop {
            match timeout(max_silence, replies.next()).await {
                Ok(frame) => return frame.inspect(|frame| self.note_frame(conn, frame)),
                Err(_) if conn.silent_for() < max_silence => {}
                Err(_) => {
                    if let Err(e) = conn.ping(&self.pool.identity(), max_silence).await {
                        let e = Error::new(Kind::Unavailable, "worker is not responding")
                            .with("worker", conn.worker())
                            .caused_by(e);
                        conn.close(e.share());
                        return Err(e);
                    }
                }
            }
        }
    }
}
