//! The settings of a file system, and the origin and cluster that it works with.

use crate::attr::Ownership;
use efc_backend::DynBackend;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::objects::DynObjects;
use efc_backend::tree::DynTree;
use efc_catalog::trace::TraceName;
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::RingWatch;
use efc_common::Result;
use efc_common::id::SourceId;
use efc_common::node::Node;
use efc_common::policy::Consistency;
use efc_common::source::{SourceSpec, StaticKeys};
use std::path::PathBuf;
use std::time::Duration;

/// Directory listings get 1/N of the `memory` budget.
const LISTING_SHARE: u64 = 4;
/// Inodes and dentries get at least 1/N of the budget.
const NAMES_SHARE: u64 = 8;
/// Objects' metadata and ACLs get 1/N of the budget.
const ATTRIBUTE_SHARE: u64 = 16;
/// The locations of data in a local worker's memory get 1/N of the budget.
const LOCATION_SHARE: u64 = 32;
/// Writes that the origin lacks get 1/N of the budget.
const STAGING_SHARE: u64 = 4;

/// The settings of a file system. The default is read-only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// How long metadata may be cached, and whether that needs leases.
    pub consistency: Consistency,
    /// Whether a strict read-only file system relies on the TTL while the masters are away.
    /// Otherwise it waits for them.
    pub outlasts_masters: bool,
    /// Whether it asks a NAS at each open and listing, because other hosts share no leases with it.
    pub asks_at_open: bool,
    /// The number by which a NAS that keeps locks knows this mount and its successors. With `None`,
    /// it is not asked.
    pub lock_client: Option<u128>,
    /// Whether locks are refused unless the origin keeps them.
    pub needs_lock_server: bool,
    /// The id of the origin in leases and locks, if other mounts know it under another name.
    pub lease_space: Option<SourceId>,
    /// Whether it reports its changes to the masters, for the tenants that watch them.
    pub tells_changes: bool,
    /// Whether it polls for such reports. One that is no tenant gets only those of tenants.
    pub watches_changes: bool,
    /// How long it may be cached for a file or directory that has just changed.
    pub ttl_min: Duration,
    /// Whether files can be changed.
    pub read_write: bool,
    /// Whether closed files are flushed in the background.
    pub writeback: bool,
    /// How many other hosts hold a closed file until the store has it. 0 means none.
    pub write_replicas: u32,
    /// Whether every change to a NAS is durable when it returns.
    pub is_sync: bool,
    /// Whether the users of the file system check owners and modes, as the kernel does.
    pub checks_permissions: bool,
    /// Whether the origin's ACLs are used, if [`Config::keeps_permissions`] allows that.
    pub uses_acls: bool,
    /// Whether leases keep other mounts from removing open files, even without strict consistency.
    pub protects_open_files: bool,
    /// Whether the masters' volume limits apply.
    pub has_volumes: bool,
    /// Whether reads must never bypass the workers.
    pub workers_only: bool,
    /// Overrides for file owners and modes.
    pub ownership: Ownership,
    /// The memory budget (see [`MemoryShares`]).
    pub memory_bytes: u64,
    /// The directory for dirty data that does not fit in memory.
    pub staging_dir: PathBuf,
    /// The capacity of that directory.
    pub staging_bytes: u64,
    /// The maximum read-ahead of a sequential stream.
    pub readahead_bytes: u64,
    /// The timeout for a read, and for the wait for a lease.
    pub read_timeout: Duration,
    /// The trace in which to record the reads.
    pub record: Option<TraceName>,
    /// The trace to fetch ahead of the reads.
    pub replay: Option<TraceName>,
    /// Whether large files that never change are read without this process.
    pub passthrough: PassthroughMode,
}

/// When the kernel reads a local worker's copy of a file by itself (decision 0056).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PassthroughMode {
    /// Until the opens of small files have cost more than large files can save.
    #[default]
    Auto,
    /// Whenever it can.
    On,
    /// Never.
    Off,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            consistency: Consistency::default(),
            outlasts_masters: false,
            asks_at_open: false,
            lock_client: None,
            needs_lock_server: false,
            lease_space: None,
            tells_changes: false,
            watches_changes: false,
            ttl_min: Duration::MAX,
            read_write: false,
            writeback: false,
            write_replicas: 0,
            is_sync: false,
            checks_permissions: true,
            uses_acls: true,
            protects_open_files: false,
            has_volumes: false,
            workers_only: false,
            ownership: Ownership::default(),
            memory_bytes: 1 << 30,
            staging_dir: "/var/lib/efc/staging".into(),
            staging_bytes: 10 << 30,
            readahead_bytes: 128 << 20,
            read_timeout: Duration::from_secs(150),
            record: None,
            replay: None,
            passthrough: PassthroughMode::Auto,
        }
    }
}

impl Config {
    /// Returns whether a file system of `origin` takes leases. It then keeps its own session with
    /// the masters.
    pub fn takes_leases(&self, origin: &Origin) -> bool {
        self.consistency.is_strict() || self.protects_open_files && self.needs_open_leases(origin)
    }

    /// Returns these settings for a mount that has a TTL without having asked for one. It sees its
    /// cluster's changes at once, and relies on the TTL while the masters are away.
    #[must_use]
    pub fn following_cluster(self) -> Config {
        Config { consistency: Consistency::Strict(self.consistency.ttl()), outlasts_masters: true, ..self }
    }

    /// Returns whether the file system cannot serve without the masters.
    pub fn needs_masters(&self) -> bool {
        self.consistency.is_strict() && !self.outlasts_masters
    }

    /// Returns whether this file system could lose an open file to another mount's unlink.
    pub(crate) fn needs_open_leases(&self, origin: &Origin) -> bool {
        self.read_write && origin.tree.as_ref().is_none_or(|tree| !tree.keeps_removed())
    }

    /// Returns the key space of the open leases, if the mount needs any.
    pub(crate) fn open_lease_space(&self, origin: &Origin, source: SourceId) -> Option<SourceId> {
        self.needs_open_leases(origin).then(|| Config::open_leases_of(source))
    }

    /// Returns the key space in which mounts take their open leases for `source`.
    pub(crate) fn open_leases_of(source: SourceId) -> SourceId {
        SourceId::of(&[b"opens", &source.0])
    }

    /// Returns whether a file system of `origin` holds changes that the origin lacks.
    pub fn holds_changes(&self, origin: &Origin) -> bool {
        self.read_write && !origin.spec.kind.is_local()
    }

    /// Returns [`MemoryShares::locations`], which does not depend on the origin.
    pub fn location_bytes(&self) -> u64 {
        MemoryShares::of(self.memory_bytes, false).locations
    }

    /// Returns how a file system of `origin` divides its memory.
    pub fn shares(&self, origin: &Origin) -> MemoryShares {
        MemoryShares::of(self.memory_bytes, self.holds_changes(origin))
    }
}

/// The directory tree that a file system shows.
#[derive(Clone)]
pub struct Origin {
    /// Where the tree is, and its options.
    pub spec: SourceSpec,
    /// The top directory.
    pub root: Node,
    /// The interface for reads.
    pub backend: DynBackend,
    /// The interface for changes to a NAS or a directory.
    pub tree: Option<DynTree>,
    /// The interface for changes to an object store.
    pub objects: Option<DynObjects>,
}

impl Origin {
    /// Connects to the source `spec`. `keys` replace the credentials that it names.
    ///
    /// # Errors
    /// Fails if an option or credential is invalid, or with the origin's error.
    pub async fn connect(spec: SourceSpec, keys: Option<&StaticKeys>) -> Result<Origin> {
        let connected = connect_counted(&spec, keys).await?;
        Origin::of(spec, connected).await
    }

    /// Fetches the top directory through an existing connection.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn of(spec: SourceSpec, Connected { backend, tree, objects, .. }: Connected) -> Result<Origin> {
        Ok(Origin { spec, root: backend.root().await?, backend, tree, objects })
    }
}

/// The connections from one file system to its cluster.
pub struct Cluster {
    /// The client for the workers.
    pub peers: Peers,
    /// The client for the masters, and the identity of the session. Leases and volumes need it.
    pub masters: Option<(MasterClient, SessionIdentity)>,
}

impl Cluster {
    /// Returns a cluster without members, which leaves all reads to `origin`.
    pub fn empty(origin: &Origin) -> Cluster {
        let ring = RingWatch::fixed(Default::default());
        let peers = Peers::new(ring, origin.spec.clone(), None, Default::default(), PeersOptions::default());
        Cluster { peers, masters: None }
    }
}

/// The division of a memory budget, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryShares {
    /// For directory listings.
    pub listings: u64,
    /// For the inodes and dentries that the kernel knows, and for the names that this mount has
    /// changed in a bucket. Inodes may also use memory that listings and reads leave unused.
    pub names: u64,
    /// For objects' metadata and for ACLs. Half of it is for the cache of the origin's client.
    pub attributes: u64,
    /// For the locations of data in a local worker's memory. This part is fixed at mount time.
    pub locations: u64,
    /// For the staged data of dirty files.
    pub staged: u64,
    /// For data that has been read but not yet delivered to the kernel.
    pub read: u64,
}

impl MemoryShares {
    /// Divides `memory` bytes. `stages` is true if the mount holds writes that the origin lacks.
    pub(crate) fn of(memory: u64, stages: bool) -> MemoryShares {
        let listings = memory / LISTING_SHARE;
        let names = memory / NAMES_SHARE;
        let locations = memory / LOCATION_SHARE;
        let staged = if stages { memory / STAGING_SHARE } else { 0 };
        let attributes = memory / ATTRIBUTE_SHARE;
        let read = memory - listings - names - attributes - locations - staged;
        MemoryShares { listings, names, attributes, locations, staged, read }
    }

    /// Returns the memory for copies of what programs have just written to a NAS.
    pub(crate) fn written(self) -> u64 {
        self.staged / 4
    }

    /// Divides `attributes` among the attribute cache, the origin's client and links' targets.
    pub(crate) fn split_attributes(self) -> (u64, u64, u64) {
        (self.attributes / 2, self.attributes / 16 * 7, self.attributes / 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_to_the_budget() {
        for (memory, stages) in [(32 << 20, true), ((1 << 30) + 7, false), (1 << 40, true)] {
            let s = MemoryShares::of(memory, stages);
            assert_eq!(s.listings + s.names + s.attributes + s.locations + s.staged + s.read, memory);
            assert_eq!(s.staged > 0, stages);
        }
    }
}
