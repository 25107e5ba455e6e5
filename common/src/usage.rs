//! The dashboard's usage counters, which record how much each workload read from each cache tier
//! and how long it waited.
//!
//! Mounts maintain the counters, and the masters aggregate them over time.

use serde::{Deserialize, Serialize};
use std::ops::{AddAssign, Index, IndexMut};

/// The tier that served a read. The variants are ordered from fastest to slowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum ReadTier {
    /// The kernel's page cache. A mount never sees these reads, so it estimates their bytes.
    PageCache,
    /// The mount's read-ahead. These bytes are also counted in the tier they were fetched from.
    #[default]
    Client,
    /// A worker on the same host.
    LocalWorker,
    /// A worker on another host.
    RemoteWorker,
    /// The NAS or the bucket.
    Origin,
}

impl ReadTier {
    /// All tiers, fastest first.
    pub const ALL: [ReadTier; 5] = [Self::PageCache, Self::Client, Self::LocalWorker, Self::RemoteWorker, Self::Origin];
    /// The tiers that a mount fetches from. Each fetched byte is in exactly one of them.
    pub const FETCHED: [ReadTier; 3] = [Self::LocalWorker, Self::RemoteWorker, Self::Origin];

    /// Returns the name used in metrics and JSON.
    pub fn name(self) -> &'static str {
        ["page_cache", "client", "local_worker", "remote_worker", "origin"][self as usize]
    }

    /// Returns the display name.
    pub fn title(self) -> &'static str {
        ["Page cache", "Read-ahead", "Local worker", "Remote worker", "Origin"][self as usize]
    }
}

/// The counters of one tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TierUsage {
    /// Bytes that the tier served.
    pub bytes: u64,
    /// Requests that the tier served.
    pub requests: u64,
    /// Time that application threads waited for the tier, in microseconds.
    pub wait_us: u64,
}

/// The counters of one workload over a period of time. Index it with a [`ReadTier`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    page_cache: TierUsage,
    client: TierUsage,
    local_worker: TierUsage,
    remote_worker: TierUsage,
    origin: TierUsage,
    /// Operations that failed through no fault of the application.
    pub errors: u64,
    /// How many times the mount process was replaced.
    pub failovers: u64,
    /// Bytes that workers fetched before any application read them. These bytes still cost origin
    /// traffic, so they do not count as savings.
    pub preloaded_bytes: u64,
    /// Requests that workers sent to the origin for those bytes.
    pub preloaded_requests: u64,
    /// The longest single wait, in microseconds.
    pub stall_us: u64,
    /// Bytes that workers read from the dataset's mirrors.
    #[serde(default)]
    pub mirror_bytes: u64,
    /// Bytes that workers read from a source although it has a mirror.
    #[serde(default)]
    pub unmirrored_bytes: u64,
}

impl Usage {
    /// The number of counters.
    pub const WIDTH: usize = 22;

    /// Returns all counters, in the order in which they are stored and sent.
    #[rustfmt::skip]
    pub fn counters(&mut self) -> [&mut u64; Self::WIDTH] {
        let Usage { page_cache: p, client: c, local_worker: l, remote_worker: r, origin: o, .. } = self;
        [
            &mut p.bytes, &mut p.requests, &mut p.wait_us,
            &mut c.bytes, &mut c.requests, &mut c.wait_us,
            &mut l.bytes, &mut l.requests, &mut l.wait_us,
            &mut r.bytes, &mut r.requests, &mut r.wait_us,
            &mut o.bytes, &mut o.requests, &mut o.wait_us,
            &mut self.errors, &mut self.failovers, &mut self.preloaded_bytes, &mut self.preloaded_requests,
            &mut self.stall_us, &mut self.mirror_bytes, &mut self.unmirrored_bytes,
        ]
    }

    /// Returns the bytes that workers served from their cache.
    pub fn cached_bytes(&self) -> u64 {
        self.local_worker.bytes.saturating_add(self.remote_worker.bytes)
    }

    /// Returns the total bytes fetched from workers and from the origin.
    pub fn fetched_bytes(&self) -> u64 {
        self.cached_bytes().saturating_add(self.origin.bytes)
    }

    /// Returns the fraction of fetched bytes that the cache served, or `None` if nothing was
    /// fetched.
    pub fn hit_rate(&self) -> Option<f64> {
        (self.fetched_bytes() > 0).then(|| self.cached_bytes() as f64 / self.fetched_bytes() as f64)
    }

    /// Returns the total time that applications waited, in microseconds.
    pub fn wait_us(&self) -> u64 {
        ReadTier::ALL.iter().fold(0, |sum, tier| sum.saturating_add(self[*tier].wait_us))
    }

    /// Returns how many origin bytes and origin requests the cache avoided.
    pub fn saved(&self) -> (u64, u64) {
        let requests = self.local_worker.requests.saturating_add(self.remote_worker.requests);
        (self.cached_bytes().saturating_sub(self.preloaded_bytes), requests.saturating_sub(self.preloaded_requests))
    }
}

/// The numbers come from other processes and could be arbitrarily large, so the sums saturate.
/// `stall_us` takes the maximum instead.
impl AddAssign for Usage {
    fn add_assign(&mut self, mut other: Usage) {
        let stall_us = self.stall_us.max(other.stall_us);
        for (sum, more) in self.counters().into_iter().zip(other.counters()) {
            *sum = sum.saturating_add(*more);
        }
        self.stall_us = stall_us;
    }
}

impl Index<ReadTier> for Usage {
    type Output = TierUsage;

    fn index(&self, tier: ReadTier) -> &TierUsage {
        [&self.page_cache, &self.client, &self.local_worker, &self.remote_worker, &self.origin][tier as usize]
    }
}

impl IndexMut<ReadTier> for Usage {
    fn index_mut(&mut self, tier: ReadTier) -> &mut TierUsage {
        match tier {
            ReadTier::PageCache => &mut self.page_cache,
            ReadTier::Client => &mut self.client,
            ReadTier::LocalWorker => &mut self.local_worker,
            ReadTier::RemoteWorker => &mut self.remote_worker,
            ReadTier::Origin => &mut self.origin,
        }
    }
}

/// The labels that identify a reader and the data that it reads. Labels unknown to the mount are
/// empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Workload<Text = String> {
    /// The name of a dataset, or the URL of a source.
    pub dataset: Text,
    /// The host of the mount.
    pub node: Text,
    /// The mount point on that host.
    pub mountpoint: Text,
    /// The namespace of the pod.
    pub namespace: Text,
    /// The pod.
    pub pod: Text,
    /// The PersistentVolume.
    pub pv: Text,
}

/// The names of a workload's labels, in the order of [`Workload::labels`].
pub const LABELS: [&str; 6] = ["dataset", "node", "mountpoint", "namespace", "pod", "pv"];

impl<Text> Workload<Text> {
    /// Returns the label values in the order of [`LABELS`].
    pub fn labels(&self) -> [&Text; 6] {
        [&self.dataset, &self.node, &self.mountpoint, &self.namespace, &self.pod, &self.pv]
    }

    /// The inverse of [`Workload::labels`].
    pub fn from_labels([dataset, node, mountpoint, namespace, pod, pv]: [Text; 6]) -> Self {
        Workload { dataset, node, mountpoint, namespace, pod, pv }
    }

    /// Converts each label.
    pub fn map<'a, Other>(&'a self, convert: impl FnMut(&'a Text) -> Other) -> Workload<Other> {
        Workload::from_labels(self.labels().map(convert))
    }
}

impl Workload {
    /// Returns a short display name, which is the pod if it is known and otherwise the mount.
    pub fn title(&self) -> String {
        match (self.namespace.as_str(), self.pod.as_str()) {
            (_, "") if self.node.is_empty() => "(others)".into(),
            (_, "") => format!("{}:{}", self.node, self.mountpoint),
            ("", pod) => pod.into(),
            (namespace, pod) => format!("{namespace}/{pod}"),
        }
    }
}
