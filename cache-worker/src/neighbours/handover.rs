//! Hands a worker's segments to their next owners when it is drained or stops.
//!
//! A drained worker then removes what the others have taken, so that it looks as empty as it is.
//! One that stops keeps its segments, because it may be back in a moment.

use super::{Neighbours, PUTS_MAX, count_moved, ring_key};
use crate::store::blocking;
use efc_client::placement;
use efc_common::id::SegmentKey;
use efc_common::ring::Ring;
use efc_proto::control::Handover;
use efc_proto::data::TierStats;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The state of a worker that is outside the ring.
#[derive(Default)]
pub(super) struct Departure {
    /// Held during a handover.
    turn: tokio::sync::Mutex<()>,
    progress: Mutex<Option<Handover>>,
    is_stopping: AtomicBool,
}

/// Returns the space of a worker's slowest tiers that is free, or holds only copies.
fn free_bytes(tiers: &[TierStats]) -> u64 {
    let usable = || tiers.iter().filter(|tier| !tier.ejected);
    let has_disk = usable().any(|tier| tier.name != "memory");
    let slowest = usable().filter(|tier| !has_disk || tier.name != "memory");
    slowest.map(|tier| (tier.capacity + tier.copies).saturating_sub(tier.used + tier.lacking)).sum()
}

impl Neighbours {
    /// Returns how far the handover has come, if it has begun.
    pub(crate) fn handover(&self) -> Option<Handover> {
        *self.departure.progress.lock()
    }

    /// Says that the worker is about to leave the ring by itself.
    pub(crate) fn prepare_to_stop(&self) {
        self.departure.is_stopping.store(true, Relaxed);
    }

    fn is_in(&self, ring: &Ring) -> bool {
        ring.member(&self.id.0).is_some()
    }

    /// Hands the segments over whenever the worker is drained.
    pub(crate) async fn watch_for_drains(self: Arc<Self>) {
        loop {
            let ring = self.ring.current();
            if self.is_in(&ring) {
                let _turn = self.departure.turn.lock().await;
                *self.departure.progress.lock() = None;
            } else if self.is_in(&self.ring.draining()) {
                self.hand_over().await;
            }
            self.ring.changed_since(ring.epoch()).await;
        }
    }

    /// Sends each segment to its owner in the ring without this worker, the hottest first. Does
    /// nothing if that has been done already. Ends early if the worker is undrained.
    pub(crate) async fn hand_over(&self) {
        let _turn = self.departure.turn.lock().await;
        if self.handover().is_some_and(|handover| handover.is_done) {
            return;
        }
        let store = self.store.clone();
        let keys = blocking(move || store.hottest_first()).await.unwrap_or_default();
        let mut progress = Handover { segments: keys.len() as u64, ..Handover::default() };
        let is_stopping = || self.departure.is_stopping.load(Relaxed);
        if !is_stopping() {
            progress.shortfall_bytes = self.shortfall_bytes().await;
        }
        *self.departure.progress.lock() = Some(progress);
        let mut taken = HashSet::new();
        let mut sent = futures::stream::iter(keys).map(|key| self.put(key)).buffer_unordered(PUTS_MAX);
        let is_undrained = || !is_stopping() && self.is_in(&self.ring.current());
        while let Some(key) = sent.next().await {
            if is_undrained() {
                *self.departure.progress.lock() = None;
                return;
            }
            taken.extend(key);
            progress.offered += 1;
            progress.taken = taken.len() as u64;
            *self.departure.progress.lock() = Some(progress);
        }
        tracing::info!(
            segments = progress.segments,
            taken = progress.taken,
            "handed the cache over to the other workers"
        );
        if !is_stopping() && !is_undrained() {
            let store = self.store.clone();
            // The segments are only a waste of space if this fails.
            let _ = blocking(move || store.remove_handed_over(&taken)).await;
        }
        *self.departure.progress.lock() = Some(Handover { is_done: true, ..progress });
    }

    /// Returns by how much this worker's data exceeds the free space of the others in its zone.
    async fn shortfall_bytes(&self) -> u64 {
        let zone = self.exchange.zone();
        let mut free = 0;
        for (id, stats) in self.exchange.cache_stat().await {
            if id != self.id && zone.ring.member(&id.0).is_some_and(|member| !zone.excludes(member)) {
                free += stats.map_or(0, |stats| free_bytes(&stats.tiers));
            }
        }
        let store = self.store.clone();
        blocking(move || store.owned_bytes()).await.unwrap_or(0).saturating_sub(free)
    }

    /// Returns `key` if its next owner has the segment afterwards.
    async fn put(&self, key: SegmentKey) -> Option<SegmentKey> {
        let zone = self.exchange.zone();
        let next = placement::owners(&zone.ring, ring_key(key)).into_iter().find(|member| member.id != self.id);
        let member = next.filter(|member| !zone.excludes(member) && self.exchange.is_reachable(member))?;
        let store = self.store.clone();
        let request = blocking(move || store.export(&store.peek(&key)?)).await.ok()??;
        let bytes = request.data.len();
        self.give(member, request).await.ok()?;
        count_moved("handed_over", bytes);
        Some(key)
    }
}
