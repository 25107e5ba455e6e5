//! Applies the cluster's shares to this worker (decision 0042).
//!
//! The ring spreads each dataset over the workers by their capacity, so a share gets the same
//! fraction of every tier. The bandwidth goes to the shares that have replies waiting, in deficit
//! round robin (Shreedhar and Varghese, 1995).

use crate::catalog::label_of;
use crate::store::{ShareTerms, Store, blocking};
use efc_client::ring::RingWatch;
use efc_common::limit::RateLimit;
use efc_common::metrics::{Total, counter};
use efc_common::source::SourceSpec;
use efc_proto::control::{Dataset, ListDatasetsReply, Share};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// Reservations are scaled down to this part of the pool, so that every job has some cache.
const RESERVED_MAX: f64 = 0.95;
/// The heaviest share's turn lasts 1/N of a second. Shorter turns would be lost in the timer's
/// tick.
const TURNS_PER_SECOND: u64 = 50;

/// The replies of one share that wait for the link.
struct Lane {
    /// The bytes that each turn adds to the credit.
    quantum: u64,
    /// The reply that holds the lock is the share's only waiter for the link.
    credit: Mutex<u64>,
}

/// The shares, and the worker's link to other hosts.
pub(crate) struct Shares {
    /// Each share with the labels of its segments.
    known: watch::Sender<Vec<(Share, Vec<u64>)>>,
    /// The lanes by dataset id. That of id 0 serves all readers outside any share.
    lanes: RwLock<HashMap<u64, Arc<Lane>>>,
    link: RateLimit,
    /// The bytes that were sent to other hosts.
    pub(crate) sent: Total,
}

fn labels(dataset: &Dataset) -> impl Iterator<Item = u64> {
    let specs = dataset.mounts.iter().filter_map(|mount| SourceSpec::from_record(&mount.source_json).ok());
    specs.map(|spec| label_of(spec.id(), &spec))
}

impl Shares {
    /// Creates the state for a link of `bandwidth` bytes per second. 0 means unknown.
    pub(crate) fn new(bandwidth: u64) -> Shares {
        let link = RateLimit::new(bandwidth);
        let sent = Total::new(counter!("efc_cache_sent_bytes_total"));
        let shares = Shares { known: watch::Sender::default(), lanes: RwLock::default(), link, sent };
        shares.update(&ListDatasetsReply::default());
        shares
    }

    pub(crate) fn bandwidth(&self) -> u64 {
        self.link.rate()
    }

    /// Takes the masters' complete list.
    pub(crate) fn update(&self, list: &ListDatasetsReply) {
        let heaviest = list.shares.iter().map(|share| share.weight).fold(1, u32::max);
        let unit = (self.bandwidth() / TURNS_PER_SECOND / u64::from(heaviest)).max(1);
        let lane = |weight: u32| Arc::new(Lane { quantum: unit * u64::from(weight.max(1)), credit: Mutex::new(0) });
        let mut lanes = HashMap::from([(0, lane(1))]);
        let mut known = Vec::new();
        for share in &list.shares {
            let datasets = list.datasets.iter().filter(|d| share.datasets.contains(&d.name));
            let lane = lane(share.weight);
            lanes.extend(datasets.clone().map(|dataset| (dataset.id, lane.clone())));
            known.push((share.clone(), datasets.flat_map(labels).collect()));
        }
        *self.lanes.write() = lanes;
        self.known.send_replace(known);
    }

    /// Waits until `bytes` may go to a reader of `dataset` on another host, and counts them.
    pub(crate) async fn pace(&self, dataset: u64, bytes: u64) {
        let lane = |lanes: &HashMap<u64, Arc<Lane>>| lanes.get(&dataset).or(lanes.get(&0)).cloned();
        if let Some(lane) = (self.bandwidth() > 0).then(|| lane(&self.lanes.read())).flatten() {
            let mut credit = lane.credit.lock().await;
            while *credit < bytes {
                self.link.take(lane.quantum).await;
                *credit += lane.quantum;
            }
            *credit -= bytes;
        }
        self.sent.increment(bytes);
    }

    /// Gives `store` new terms whenever the shares or the capacity of the pool change.
    pub(crate) async fn keep_applying(self: Arc<Self>, ring: Arc<RingWatch>, store: Arc<Store>) {
        let mut known = self.known.subscribe();
        let mut applied = Vec::new();
        loop {
            let pool = ring.current();
            let now = terms(&known.borrow_and_update(), pool.capacity_bytes());
            if now != applied && !pool.is_empty() {
                let store = store.clone();
                applied.clone_from(&now);
                // It fails only while the runtime stops.
                let _ = blocking(move || store.set_shares(&now)).await;
            }
            tokio::select! {
                _ = known.changed() => {}
                _ = ring.changed_since(pool.epoch()) => {}
            }
        }
    }
}

fn terms(known: &[(Share, Vec<u64>)], pool_bytes: u64) -> Vec<ShareTerms> {
    let reserved: f64 = known.iter().map(|(share, _)| share.reserve_bytes as f64).sum();
    let pool = pool_bytes.max(1) as f64;
    let of = |(share, labels): &(Share, Vec<u64>)| ShareTerms {
        name: share.name.clone(),
        labels: labels.clone(),
        reserve: share.reserve_bytes as f64 / pool.max(reserved / RESERVED_MAX),
        limit: (share.limit_bytes > 0).then(|| share.limit_bytes as f64 / pool),
    };
    known.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::time::Duration;

    const RATE: u64 = 100 << 20;

    /// Returns the part of the link that each reader gets. A reader is a dataset id, a number of
    /// concurrent replies, and their size.
    async fn parts<const N: usize>(readers: [(u64, usize, u64); N]) -> [f64; N] {
        let shares = &Shares::new(RATE);
        let sent = &readers.map(|_| AtomicU64::new(0));
        let share = Share { name: "a".into(), datasets: vec!["a".into()], weight: 3, ..Share::default() };
        let dataset = Dataset { name: "a".into(), id: 1, ..Dataset::default() };
        shares.update(&ListDatasetsReply { datasets: vec![dataset], shares: vec![share], pin_tags: Vec::new() });
        shares.link.take(RATE).await;
        let reply = async |n: usize| loop {
            shares.pace(readers[n].0, readers[n].2).await;
            sent[n].fetch_add(readers[n].2, Relaxed);
        };
        let all = (0..N).flat_map(|n| std::iter::repeat_n(n, readers[n].1)).map(reply);
        let _ = tokio::time::timeout(Duration::from_secs(5), join_all(all)).await;
        sent.each_ref().map(|sent| (sent.load(Relaxed) as f64 / (5 * RATE) as f64 * 20.0).round() / 20.0)
    }

    #[tokio::test(start_paused = true)]
    async fn the_link_is_divided_by_weight_and_lent_while_a_share_is_idle() {
        assert_eq!(parts([(1, 2, 100 << 10), (2, 64, 1 << 20)]).await, [0.75, 0.25]);
        assert_eq!(parts([(2, 4, 1 << 20)]).await, [1.0]);
    }
}
