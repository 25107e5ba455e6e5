//! Keeps this process's copy of the ring up to date by long-polling the masters.
//!
//! The ring assigns blocks of files to cache workers, and its epoch increases with every change.
//! Each version is an immutable snapshot that is swapped in atomically, so readers never block.
//! While the masters are unreachable, reads continue with the last known ring.

use crate::master::MasterClient;
use arc_swap::ArcSwap;
use efc_common::id::{RingEpoch, WorkerId};
use efc_common::metrics::gauge;
use efc_common::ring::{Member, Ring};
use efc_common::task::TaskGroup;
use efc_proto::control::{RingReply, WorkerInfo, WorkerState};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a master keeps a poll open.
const POLL: Duration = Duration::from_secs(20);
/// How long to look for a reachable master before logging an outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a failed poll.
const PAUSE: Duration = Duration::from_millis(500);

/// Holds the current ring and notifies waiters when it changes.
#[derive(Debug)]
pub struct RingWatch {
    ring: ArcSwap<Ring>,
    /// The ring of each zone. Building one costs more than a request.
    zones: ArcSwap<HashMap<String, Arc<Ring>>>,
    draining: ArcSwap<Ring>,
    draining_zones: ArcSwap<HashMap<String, Arc<Ring>>>,
    /// The id of the ring's cluster. It is empty until a master has reported it.
    cluster: ArcSwap<String>,
    epoch: watch::Sender<RingEpoch>,
}

impl RingWatch {
    /// Spawns a task in `tasks` that polls `master` for ring changes. `initial` is a ring and
    /// cluster id received earlier. Without it, the watch starts with an empty ring at epoch 0.
    pub fn start(master: MasterClient, tasks: &TaskGroup, initial: Option<(Ring, String)>) -> Arc<RingWatch> {
        let (ring, cluster) = initial.unwrap_or_default();
        let watch = Self::fixed(ring);
        watch.cluster.store(Arc::new(cluster));
        tasks.spawn(follow(watch.clone(), master.with_deadline(OUTAGE_TIMEOUT), true));
        watch
    }

    /// Like [`RingWatch::start`], for a process that reports trouble with the masters by itself.
    pub fn start_quietly(master: MasterClient, tasks: &TaskGroup) -> Arc<RingWatch> {
        let watch = Self::fixed(Ring::default());
        tasks.spawn(follow(watch.clone(), master.with_deadline(OUTAGE_TIMEOUT), false));
        watch
    }

    /// Creates a watch whose ring never changes, for tests and for processes without a master.
    pub fn fixed(ring: Ring) -> Arc<RingWatch> {
        let (epoch, _) = watch::channel(ring.epoch());
        Arc::new(RingWatch {
            zones: ArcSwap::from_pointee(zones_of(&ring)),
            ring: ArcSwap::from_pointee(ring),
            draining: ArcSwap::default(),
            draining_zones: ArcSwap::default(),
            cluster: ArcSwap::default(),
            epoch,
        })
    }

    /// Returns the current ring.
    pub fn current(&self) -> Arc<Ring> {
        self.ring.load_full()
    }

    /// Returns [`Ring::in_zone`] of the current ring.
    pub fn zone_ring(&self, zone: &str) -> Arc<Ring> {
        self.zones.load().get(zone).cloned().unwrap_or_else(|| self.current())
    }

    /// Returns a ring of the workers that were draining at the last change.
    pub fn draining(&self) -> Arc<Ring> {
        self.draining.load_full()
    }

    /// Returns [`Ring::in_zone`] of [`RingWatch::draining`].
    pub fn draining_in(&self, zone: &str) -> Arc<Ring> {
        self.draining_zones.load().get(zone).cloned().unwrap_or_else(|| self.draining())
    }

    /// Returns the cluster id, once a master has reported it. The id changes if the masters lose
    /// their state.
    pub fn cluster(&self) -> Option<Arc<String>> {
        Some(self.cluster.load_full()).filter(|cluster| !cluster.is_empty())
    }

    /// Returns the ring as soon as its epoch differs from `known`, which may be immediately.
    pub async fn changed_since(&self, known: RingEpoch) -> Arc<Ring> {
        let mut epochs = self.epoch.subscribe();
        // The sender lives as long as `self`.
        let _ = epochs.wait_for(|e| *e != known).await;
        self.current()
    }

    fn apply(&self, reply: &RingReply) {
        let old = self.current();
        let changed = ring_of(reply);
        let kept = old.members().iter().filter(|member| reply.is_change && !reply.removed.contains(&member.id.0));
        // Of two members with one id, the first counts.
        let ring = Ring::new(changed.epoch(), changed.members().iter().chain(kept).cloned().collect());
        tracing::info!(epoch = reply.epoch, members = ring.members().len(), "new ring");
        let draining = Ring::new(ring.epoch(), reply.draining.iter().map(member_of).collect());
        self.draining_zones.store(Arc::new(zones_of(&draining)));
        self.draining.store(Arc::new(draining));
        self.swap(ring);
    }

    pub(crate) fn swap(&self, ring: Ring) {
        let epoch = ring.epoch();
        gauge!("efc_ring_epoch").set(epoch.0 as f64);
        self.zones.store(Arc::new(zones_of(&ring)));
        self.ring.store(Arc::new(ring));
        self.epoch.send_replace(epoch);
    }
}

fn zones_of(ring: &Ring) -> HashMap<String, Arc<Ring>> {
    let named = ring.zones().into_iter().filter(|zone| !zone.is_empty());
    named.map(|zone| (zone.to_string(), Arc::new(ring.in_zone(zone)))).collect()
}

/// Builds a ring from the live workers in a master's reply, weighted by their capacity in MiB.
pub fn ring_of(reply: &RingReply) -> Ring {
    let live = reply.members.iter().filter(|w| w.state() == WorkerState::WorkerLive);
    Ring::new(RingEpoch(reply.epoch), live.map(member_of).collect())
}

/// Converts a worker's registration to a ring member.
pub fn member_of(w: &WorkerInfo) -> Member {
    Member {
        id: WorkerId(w.id.clone()),
        addr: w.addr.clone(),
        unix: w.unix.clone(),
        host: w.host.clone(),
        zone: w.zone.clone(),
        weight: (w.capacity_bytes >> 20).max(1),
    }
}

async fn follow(watch: Arc<RingWatch>, master: MasterClient, warns: bool) {
    let mut in_outage = false;
    loop {
        let known = watch.current().epoch();
        let cluster = watch.cluster.load_full();
        match master.get_ring_changes(known, &cluster, POLL).await {
            Ok(reply) => {
                if in_outage {
                    tracing::info!(epoch = reply.epoch, "the masters are reachable again");
                    in_outage = false;
                }
                if reply.cluster.is_empty() {
                    // The masters have not formed a cluster yet.
                    continue;
                }
                let is_other = !cluster.is_empty() && *cluster != reply.cluster;
                if is_other && warns {
                    tracing::warn!(was = %cluster, now = %reply.cluster, "the masters belong to another cluster now");
                }
                watch.cluster.store(Arc::new(reply.cluster.clone()));
                // Epochs of different clusters are not comparable, even if they are equal.
                if is_other || RingEpoch(reply.epoch) > known {
                    watch.apply(&reply);
                }
            }
            Err(e) => {
                if !in_outage && warns {
                    tracing::warn!(epoch = %known, error = %e, "no master is reachable; using the last known ring");
                    in_outage = true;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str, state: WorkerState, mib: u64) -> WorkerInfo {
        WorkerInfo { id: id.into(), state: state.into(), capacity_bytes: mib << 20, ..Default::default() }
    }

    #[test]
    fn only_live_workers_own_keys() {
        let reply = RingReply {
            epoch: 7,
            members: vec![
                worker("a", WorkerState::WorkerLive, 5),
                worker("b", WorkerState::WorkerDraining, 5),
                worker("c", WorkerState::WorkerLive, 0),
                worker("d", WorkerState::WorkerGone, 5),
            ],
            ..RingReply::default()
        };
        let ring = ring_of(&reply);
        let got: Vec<_> = ring.members().iter().map(|m| (m.id.0.as_str(), m.weight)).collect();
        assert_eq!((ring.epoch().0, got), (7, vec![("a", 5), ("c", 1)]));
    }

    #[test]
    fn a_change_is_applied_to_the_known_ring() {
        let w = RingWatch::fixed(Ring::default());
        let live = |id, mib| worker(id, WorkerState::WorkerLive, mib);
        let after = |reply: RingReply| {
            w.apply(&reply);
            Vec::from_iter(w.current().members().iter().map(|m| format!("{}{}", m.id, m.weight))).concat()
        };
        let whole = |members| RingReply { members, ..RingReply::default() };
        assert_eq!(after(whole(vec![live("a", 1), live("b", 1), live("c", 1)])), "a1b1c1");
        let change = whole(vec![live("c", 2), live("d", 1)]);
        assert_eq!(after(RingReply { is_change: true, removed: vec!["a".into()], ..change }), "b1c2d1");
        assert_eq!(after(whole(vec![live("e", 1)])), "e1");
    }

    #[tokio::test]
    async fn waiters_see_every_ring_change() {
        let w = RingWatch::fixed(Ring::default());
        let before = w.current().epoch();
        w.swap(Ring::new(RingEpoch(3), vec![]));
        assert_eq!(w.changed_since(before).await.epoch(), RingEpoch(3));
        let (next, ()) =
            tokio::join!(w.changed_since(w.current().epoch()), async { w.swap(Ring::new(RingEpoch(4), vec![])) });
        assert_eq!(next.epoch(), RingEpoch(4));
    }
}
