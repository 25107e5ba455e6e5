//! Connects a mount to its cluster.
//!
//! A mount process has one [`MountCluster`]. This is either the cluster named by the `master`
//! option or an embedded cluster, whose master and worker the mount starts itself. Each source of
//! the mount has a [`ClusterLink`], which holds its connections and can keep its session with the
//! masters alive.

use crate::dirs::default_data_dir;
use crate::embedded::{Embedded, TierSizes};
use crate::options::MountOptions;
use crate::remembered::Remembered;
use crate::{ConnectedSource, Orphaned, SuccessorStore};
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions, host_name};
use efc_client::ring::{RingWatch, ring_of};
use efc_client::wire::Identity;
use efc_common::error::Context as _;
use efc_common::id::RingEpoch;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_trust::{Role, Trust};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// Timeout for calls to the masters while mounting.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a replacement mount process waits for the embedded worker to resize its cache tiers.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(1);

/// The external or embedded cluster that a mount uses.
pub struct MountCluster {
    /// The addresses of the masters.
    pub masters: Vec<String>,
    /// The certificate that this mount presents, and the authority that it trusts.
    pub trust: Trust,
    /// The same for the mount's own HTTP server. An embedded cluster needs no certificate, but that
    /// server may.
    pub http_trust: Trust,
    embedded: Option<Embedded>,
    pub(crate) remembered: Arc<Remembered>,
}

impl MountCluster {
    /// Uses the cluster in `options.masters`, or starts an embedded cluster if that is empty.
    ///
    /// The processes of an embedded cluster are registered with `supervisor`. If this process takes
    /// over from an earlier mount process, it reuses the embedded processes in `orphaned`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be loaded or the embedded processes do not start.
    pub async fn start(
        options: &MountOptions,
        mountpoint: &Path,
        log_level: &str,
        supervisor: Option<Arc<dyn SuccessorStore>>,
        orphaned: Option<Orphaned>,
        remembered: Arc<Remembered>,
    ) -> Result<MountCluster> {
        let trust = options.trust.load()?;
        if !options.masters.is_empty() {
            check_may_mount(&trust)?;
            return Ok(MountCluster { remembered, ..MountCluster::external(options.masters.clone(), trust) });
        }
        let dir = options.data_dir.clone().unwrap_or_else(|| default_data_dir(mountpoint));
        let embedded = Embedded::start(options, &dir, log_level, supervisor, orphaned).await?;
        Ok(MountCluster {
            masters: vec![embedded.master.clone()],
            trust: Trust::host_only(),
            http_trust: trust,
            embedded: Some(embedded),
            remembered,
        })
    }

    /// Uses a cluster that is running already.
    pub fn external(masters: Vec<String>, trust: Trust) -> MountCluster {
        MountCluster { masters, http_trust: trust.clone(), trust, embedded: None, remembered: Arc::default() }
    }

    /// Returns the same cluster for another dataset of this process.
    pub(crate) fn for_another(&self) -> MountCluster {
        let masters = self.masters.clone();
        let trust = self.trust.clone();
        let http_trust = self.http_trust.clone();
        MountCluster { masters, trust, http_trust, embedded: None, remembered: Arc::default() }
    }

    /// Returns a new client for the masters, which speaks for this mount.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub fn master(&self) -> Result<MasterClient> {
        Ok(MasterClient::new(self.masters.clone(), &self.trust)?.with_owner_key(self.remembered.owner_key()))
    }

    /// Returns the tier sizes of the embedded worker, if there is one.
    pub fn sizes(&self) -> Option<Arc<TierSizes>> {
        self.embedded.as_ref().map(|e| e.sizes.clone())
    }

    /// Shuts down the embedded cluster gracefully, if there is one.
    pub async fn stop(&self) {
        if let Some(embedded) = &self.embedded {
            embedded.stop().await;
        }
    }
}

/// Without this check, a mount would mistake the masters' refusals for an outage and bypass the
/// cache.
///
/// # Errors
/// Fails if the certificate in `trust` may not open a session.
pub fn check_may_mount(trust: &Trust) -> Result<()> {
    let Some(own) = trust.own().filter(|own| !own.is_one_of(&[Role::Client, Role::Tenant])) else { return Ok(()) };
    let text = format!("the certificate of {own} cannot mount: pass one with the role client or tenant in -o pki=DIR");
    Err(Error::new(Kind::PermissionDenied, text))
}

/// The connections from one source of a mount to the cluster.
pub struct ClusterLink {
    /// Tracks the current assignment of blocks to workers.
    pub ring: Arc<RingWatch>,
    /// The client for the workers that cache this source.
    pub peers: Peers,
    /// The client for the masters.
    pub master: MasterClient,
    /// The identity under which this mount opens its session.
    pub who: SessionIdentity,
}

impl ClusterLink {
    /// Connects to the cluster on behalf of the source that users see at `mountpoint`. For
    /// `location_bytes`, see [`PeersOptions::location_bytes`]. A source that `resumes` without the
    /// masters starts with the last known ring.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] or [`Kind::Timeout`] if no master replies, and
    /// [`Kind::PermissionDenied`] if the certificate is rejected.
    pub(crate) async fn new(
        cluster: &MountCluster,
        options: &MountOptions,
        source: &ConnectedSource,
        mountpoint: &Path,
        location_bytes: u64,
        resumes: bool,
        tasks: &TaskGroup,
    ) -> Result<ClusterLink> {
        let masters = &cluster.masters;
        let master = cluster.master()?.with_deadline(CLUSTER_TIMEOUT);
        let (first, cluster_id) = match cluster.remembered.ring() {
            Some(known) if resumes => known,
            _ => {
                master.status().await.context(format!("contact the masters {}", masters.join(", ")))?;
                let reply = master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
                (ring_of(&reply), reply.cluster)
            }
        };
        let host = host_name();
        let me = Identity {
            cluster: cluster_id.clone(),
            peer: format!("{host}:{}", std::process::id()),
            epoch: first.epoch().0,
            trust: cluster.trust.clone(),
        };
        let ring = RingWatch::start(master.clone(), tasks, Some((first, cluster_id)));
        tasks.spawn(cluster.remembered.clone().follow(ring.clone()));
        if ring.current().is_empty() {
            warn!("the cluster has no worker: reads go to the origin until one registers");
        }
        let peers = source.peers(
            ring.clone(),
            me,
            // A read-write mount can change attributes, which would make those in a worker's
            // listing stale. It fetches each file's attributes from the origin instead.
            PeersOptions {
                location_bytes,
                attributes: !options.read_write,
                zone: options.zone.clone(),
                hedge_after: efc_common::hedge::configured_after()?,
                ..Default::default()
            },
        );
        let zone = peers.zone();
        if zone.ring.members().iter().any(|member| zone.excludes(member)) {
            warn!(
                zone = zone.name,
                "this zone has no worker, so reads cross zones until one registers; `efc workers` lists the zones"
            );
        }
        if let Some(embedded) = cluster.embedded.as_ref().filter(|e| e.found_worker)
            && tokio::time::timeout(RESIZE_TIMEOUT, resize_inherited_worker(&peers, embedded.sizes.get()))
                .await
                .is_err()
        {
            warn!("the embedded worker did not report its tier sizes; leaving them unchanged");
        }
        let client = format!("{host}:{}:{}", std::process::id(), mountpoint.display());
        let who = SessionIdentity { client, dataset: source.mounted.session.clone() };
        Ok(ClusterLink { ring, peers, master, who })
    }

    /// Spawns a task that keeps this mount's session alive. A mount that takes leases does not
    /// call this, because the task that manages its leases also renews the session.
    pub fn keep_session(&self, tasks: &TaskGroup) {
        tasks.spawn_graceful(self.who.clone().keep_session(self.master.clone(), tasks.clone()));
    }
}

/// Resizes the tiers of an inherited embedded worker to the given sizes in bytes.
///
/// The worker may run a different EFC version, so the request is only sent if the sizes differ.
async fn resize_inherited_worker(peers: &Peers, (memory, disk): (u64, u64)) {
    for (id, stats) in peers.cache_stat().await {
        let capacity = |is_memory: bool| {
            let all = stats.iter().flat_map(|s| &s.tiers).filter(|t| (t.name == "memory") == is_memory);
            all.map(|t| t.capacity).sum::<u64>()
        };
        if stats.is_err() || (capacity(true), capacity(false)) == (memory, disk) {
            continue;
        }
        if let Err(e) = peers.resize(memory, disk).await {
            warn!(worker = id.0, error = %e, "cannot resize the embedded worker");
        }
    }
}
