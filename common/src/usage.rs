//! The dashboard's usage counters, which record how much each workload read and wrote, and how long
//! it waited.
//!
//! Mounts maintain the counters, and the masters aggregate them over time.

use serde::{Deserialize, Serialize};
use std::ops::{AddAssign, Index, IndexMut};
use std::sync::atomic::AtomicU64;

/// The content bytes that this process has read from origins since its last report, for any reason.
pub static DOWNLOADED_BYTES: AtomicU64 = AtomicU64::new(0);
/// The requests for [`DOWNLOADED_BYTES`].
pub static DOWNLOADS: AtomicU64 = AtomicU64::new(0);
/// The HEAD requests that this process has sent to object stores since its last report.
pub static STORE_HEADS: AtomicU64 = AtomicU64::new(0);
/// Like [`STORE_HEADS`], for listings.
pub static STORE_LISTS: AtomicU64 = AtomicU64::new(0);
/// Like [`STORE_HEADS`], for uploads, parts, copies and deletions.
pub static STORE_WRITES: AtomicU64 = AtomicU64::new(0);
/// The bytes that this process has exchanged with workers of other zones since its last report.
pub static CROSS_ZONE_BYTES: AtomicU64 = AtomicU64::new(0);

/// What an application waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitKind {
    /// File data.
    Read,
    /// A write, or the `close` or `fsync` that stores it.
    Write,
    /// A lookup, a listing, an open, or a change to names or attributes.
    Metadata,
    /// A lease, in a call of any other kind.
    Lease,
    /// An advisory lock.
    Lock,
}

impl WaitKind {
    /// All kinds, in the order of their declaration.
    pub const ALL: [WaitKind; 5] = [Self::Read, Self::Write, Self::Metadata, Self::Lease, Self::Lock];

    /// Returns the name used in metrics and JSON.
    pub const fn name(self) -> &'static str {
        ["read", "write", "metadata", "lease", "lock"][self as usize]
    }

    /// Returns the display name.
    pub const fn title(self) -> &'static str {
        ["Reads", "Writes", "Metadata", "Leases", "Locks"][self as usize]
    }
}

/// The time that application threads waited, in microseconds. Index it with a [`WaitKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Waited {
    read_us: u64,
    write_us: u64,
    metadata_us: u64,
    lease_us: u64,
    lock_us: u64,
}

impl Index<WaitKind> for Waited {
    type Output = u64;

    fn index(&self, kind: WaitKind) -> &u64 {
        [&self.read_us, &self.write_us, &self.metadata_us, &self.lease_us, &self.lock_us][kind as usize]
    }
}

impl IndexMut<WaitKind> for Waited {
    fn index_mut(&mut self, kind: WaitKind) -> &mut u64 {
        match kind {
            WaitKind::Read => &mut self.read_us,
            WaitKind::Write => &mut self.write_us,
            WaitKind::Metadata => &mut self.metadata_us,
            WaitKind::Lease => &mut self.lease_us,
            WaitKind::Lock => &mut self.lock_us,
        }
    }
}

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
    pub const fn name(self) -> &'static str {
        ["page_cache", "client", "local_worker", "remote_worker", "origin"][self as usize]
    }

    /// Returns the display name.
    pub const fn title(self) -> &'static str {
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
    /// The part of the wait for reads that the tier has ended, in microseconds.
    pub wait_us: u64,
}

/// The counters of one workload over a period of time. Index it with a [`ReadTier`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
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
    /// All content that workers, mounts and gateways read from origins, in bytes. It includes
    /// prefetch and warm-ups, so it belongs to no workload.
    pub downloaded_bytes: u64,
    /// The requests for those bytes.
    pub downloads: u64,
    /// The longest single wait, except for locks, in microseconds.
    pub stall_us: u64,
    /// Bytes that workers read from the dataset's mirrors.
    pub mirror_bytes: u64,
    /// Bytes that workers read from a source although it has a mirror.
    pub unmirrored_bytes: u64,
    /// The time that applications waited, including the calls that have not ended.
    pub waited: Waited,
    /// Bytes that applications wrote.
    pub written_bytes: u64,
    /// The age of the oldest call that was still waiting at a report, in microseconds. Calls
    /// younger than a second do not count.
    pub waiting_us: u64,
    /// Bytes that have crossed between zones, or have reached a mount without a zone in a cluster
    /// that has several. They belong to no workload.
    pub cross_zone_bytes: u64,
    /// The HEAD requests of all processes to object stores.
    pub store_heads: u64,
    /// Their listings.
    pub store_lists: u64,
    /// Their uploads, parts, copies and deletions.
    pub store_writes: u64,
}

impl Usage {
    /// The number of counters.
    pub const WIDTH: usize = 33;

    /// Returns all counters, in the order in which they are stored and sent.
    #[rustfmt::skip]
    pub fn counters(&mut self) -> [&mut u64; Self::WIDTH] {
        let Usage { page_cache: p, client: c, local_worker: l, remote_worker: r, origin: o, waited: w, .. } = self;
        [
            &mut p.bytes, &mut p.requests, &mut p.wait_us,
            &mut c.bytes, &mut c.requests, &mut c.wait_us,
            &mut l.bytes, &mut l.requests, &mut l.wait_us,
            &mut r.bytes, &mut r.requests, &mut r.wait_us,
            &mut o.bytes, &mut o.requests, &mut o.wait_us,
            &mut self.errors, &mut self.failovers, &mut self.downloaded_bytes, &mut self.downloads,
            &mut self.stall_us, &mut self.mirror_bytes, &mut self.unmirrored_bytes,
            &mut w.read_us, &mut w.write_us, &mut w.metadata_us, &mut w.lease_us, &mut w.lock_us,
            &mut self.written_bytes, &mut self.waiting_us, &mut self.cross_zone_bytes,
            &mut self.store_heads, &mut self.store_lists, &mut self.store_writes,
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
        WaitKind::ALL.iter().fold(0, |sum, kind| sum.saturating_add(self.waited[*kind]))
    }

    /// Returns how many origin bytes and origin requests the cache avoided. Those are its hits,
    /// minus what was downloaded although no read asked for it.
    pub fn saved(&self) -> (u64, u64) {
        let requests = self.local_worker.requests.saturating_add(self.remote_worker.requests);
        (
            self.cached_bytes().saturating_sub(self.downloaded_bytes.saturating_sub(self.origin.bytes)),
            requests.saturating_sub(self.downloads.saturating_sub(self.origin.requests)),
        )
    }
}

/// The numbers come from other processes and could be arbitrarily large, so the sums saturate.
/// `stall_us` and `waiting_us` take the maximum instead.
impl AddAssign for Usage {
    fn add_assign(&mut self, mut other: Usage) {
        let longest = (self.stall_us.max(other.stall_us), self.waiting_us.max(other.waiting_us));
        for (sum, more) in self.counters().into_iter().zip(other.counters()) {
            *sum = sum.saturating_add(*more);
        }
        (self.stall_us, self.waiting_us) = longest;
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

/// The labels that identify a program and the data that it uses. Labels unknown to the mount are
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
