//! The mount's link to its cluster: masters, ring, workers, and the session that tells the masters that this mount lives.

use crate::embedded::{Embedded, EmbeddedConfig, Orphaned, Sizes, default_data_dir};
use crate::options::MountOptions;
use crate::resolve::Mounted;
use crate::shared::Place;
use crate::supervisor::Held;
use efc_client::lease::Who;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions, host_name};
use efc_client::ring::{RingWatch, ring_of};
use efc_client::wire::Identity;
use efc_common::error::Context as _;
use efc_common::id::{Incarnation, RingEpoch, SessionId};
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use efc_trust::Trust;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// How long the masters may take to answer at mount.
const CLUSTER_DEADLINE: Duration = Duration::from_secs(15);
/// How long a takeover waits for the embedded worker to take other sizes.
const FIT_PATIENCE: Duration = Duration::from_secs(1);
/// Pause after a session call that failed.
const SESSION_PAUSE: Duration = Duration::from_secs(2);

/// The cluster of a mount.
pub struct Cluster {
    pub(crate) masters: Vec<String>,
    /// What it is shown, and whom this mount believes.
    pub trust: Trust,
    embedded: Option<Embedded>,
}

impl Cluster {
    /// That of `options.masters`, or an embedded one, which `held` keeps; or the one that a predecessor has `left`.
    ///
    /// # Errors
    /// What kept the embedded processes from starting.
    pub async fn start(
        options: &MountOptions,
        mountpoint: &Path,
        log_level: &str,
        (held, left): (Option<Arc<Held>>, Option<Orphaned>),
    ) -> Result<Cluster> {
        let trust = options.trust.load()?;
        if !options.masters.is_empty() {
            return Ok(Cluster { masters: options.masters.clone(), trust, embedded: None });
        }
        let config = EmbeddedConfig {
            data_dir: options.data_dir.clone().unwrap_or_else(|| default_data_dir(mountpoint)),
            cache_memory_bytes: options.cache_memory_bytes,
            disk: options.cache_dir.clone().map(|d| (d, options.cache_size_bytes)),
            log_level: log_level.to_string(),
        };
        let embedded = Embedded::start(&config, held, left).await?;
        Ok(Cluster { masters: vec![embedded.master.clone()], trust, embedded: Some(embedded) })
    }

    /// Sizes of the embedded worker, if there is one.
    pub fn sizes(&self) -> Option<Arc<Sizes>> {
        self.embedded.as_ref().map(|e| e.sizes.clone())
    }

    /// An embedded cluster is stopped in good order.
    pub async fn stop(&self) {
        if let Some(embedded) = &self.embedded {
            embedded.stop().await;
        }
    }
}

/// What one source of the mount has of the cluster.
pub struct ClusterLink {
    /// The ring as it changes.
    pub ring: Arc<RingWatch>,
    /// The workers, as the cache of the mounted source.
    pub peers: Peers,
    /// The masters.
    pub master: MasterClient,
    /// Whose session with the masters this mount has.
    pub who: Who,
}

/// Where users see what is mounted at `mountpoint`, or below it.
pub(crate) fn seen_at(mountpoint: &Path, options: &MountOptions) -> PathBuf {
    let kept = mountpoint.ancestors().find(|dir| Place::at(dir).is_some());
    match kept.and_then(|kept| mountpoint.strip_prefix(kept).ok()).zip(options.known_as.as_ref()) {
        Some((below, top)) => top.components().chain(below.components()).collect(),
        None => mountpoint.into(),
    }
}

impl ClusterLink {
    /// Reaches the cluster, for a source that is mounted at `mountpoint`.
    ///
    /// # Errors
    /// [`Kind::Unavailable`] or [`Kind::Timeout`] naming the masters.
    pub async fn new(
        cluster: &Cluster,
        options: &MountOptions,
        what: &Mounted,
        mountpoint: &Path,
        tasks: &TaskGroup,
    ) -> Result<ClusterLink> {
        let masters = &cluster.masters;
        let master = MasterClient::new(masters.clone(), &cluster.trust)?.with_deadline(CLUSTER_DEADLINE);
        let status = master.status().await.context(format!("no master of {} answers", masters.join(", ")))?;
        let host = host_name();
        let me = Identity {
            cluster: status.cluster.clone(),
            peer: format!("{host}:{}", std::process::id()),
            epoch: status.ring_epoch,
            trust: cluster.trust.clone(),
        };
        let first = master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
        let ring = RingWatch::start(master.clone(), tasks, Some((ring_of(&first), first.cluster)));
        if ring.current().is_empty() {
            warn!("the cluster has no worker: reads go to the origin until one registers");
        }
        // About two percent of the budget.
        let places = options.memory_bytes / 16_384;
        let peers = Peers::new(
            ring.clone(),
            what.spec.clone(),
            what.keys.clone(),
            me,
            // A read-write mount knows its own changes better, so it asks for each name it needs.
            PeersOptions { places, cache: what.cache, attributes: !options.read_write, ..Default::default() },
        );
        if let Some(embedded) = cluster.embedded.as_ref().filter(|e| e.found_worker)
            && tokio::time::timeout(FIT_PATIENCE, fit(&peers, embedded.sizes.get())).await.is_err()
        {
            warn!("the embedded worker does not say how large its tiers are; they stay as they are");
        }
        let client = format!("{host}:{}:{}", std::process::id(), seen_at(mountpoint, options).display());
        let who = Who { client, dataset: what.session.clone() };
        Ok(ClusterLink { ring, peers, master, who })
    }

    /// Tells the masters that this mount lives, where leases do not do that.
    pub fn keep_session(&self, tasks: &TaskGroup) {
        tasks.spawn_graceful(keep_session(self.master.clone(), self.who.clone(), tasks.clone()));
    }
}

/// Has a worker of a predecessor take the sizes of its tiers that this mount has by now, bytes. A worker of another version is asked only if they differ.
async fn fit(peers: &Peers, (memory, disk): (u64, u64)) {
    for (id, stats) in peers.cache_stat().await {
        let capacity = |is_memory: bool| {
            let all = stats.iter().flat_map(|s| &s.tiers).filter(|t| (t.name == "memory") == is_memory);
            all.map(|t| t.capacity).sum::<u64>()
        };
        if stats.is_err() || (capacity(true), capacity(false)) == (memory, disk) {
            continue;
        }
        if let Err(e) = peers.resize(memory, disk).await {
            warn!(worker = id.0, error = %e, "the embedded worker keeps its sizes");
        }
    }
}

/// Opens a session and keeps it until the mount ends. Without masters nothing depends on it, so failures are told once per outage.
async fn keep_session(master: MasterClient, who: Who, tasks: TaskGroup) {
    let mut session: Option<(SessionId, Incarnation, Duration)> = None;
    let mut failing = false;
    loop {
        let outcome = match session {
            None => open(&master, &who).await.map(Some),
            Some((id, life, every)) => match master.keep_session(id, life).await {
                Ok(_) => Ok(Some((id, life, every))),
                // Expired while nobody could be reached: open a new one.
                Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotFound) => Ok(None),
                Err(e) => Err(e),
            },
        };
        let pause = match outcome {
            Ok(s) => {
                if std::mem::take(&mut failing) {
                    info!("masters answer again");
                }
                session = s;
                session.map_or(Duration::ZERO, |(_, _, every)| every)
            }
            Err(e) => {
                if !std::mem::replace(&mut failing, true) {
                    warn!(error = %e, "masters do not answer; reads go on");
                }
                SESSION_PAUSE
            }
        };
        tokio::select! {
            _ = tasks.stopped() => break,
            _ = tokio::time::sleep(pause) => {}
        }
    }
    if let Some((id, life, _)) = session {
        // A goodbye that is not heard only costs the masters the wait for its expiry.
        let _ = tokio::time::timeout(SESSION_PAUSE, master.close_session(id, life)).await;
    }
}

async fn open(master: &MasterClient, who: &Who) -> Result<(SessionId, Incarnation, Duration)> {
    let s = master.open_session(&who.client, &who.dataset, None, false).await?;
    // Three tries before the masters give the session up.
    let every = Duration::from_millis(s.expire_ms.max(300)) / 3;
    Ok((SessionId(s.session), Incarnation(s.incarnation), every))
}
