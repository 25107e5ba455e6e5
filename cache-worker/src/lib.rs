//! The cache worker, which stores immutable segments of origin files and serves them to clients.
//!
//! - `listener` accepts connections, and `conn` reads their requests and writes the replies.
//! - `grant` decides which sources and credentials a caller may use.
//! - `service` serves each request from the cache or from the origin.
//! - `flight` and `fetch` fetch missing segments, and `store` caches them in memory and on disk.
//! - `origin` reads from the origin, and `neighbours` exchanges segments with other workers.
//! - `spread` decides about copies, and `shares` divides the cache and the link between jobs.
//! - `replicas` holds the files that mounts on other hosts have yet to upload.
//! - `listing` caches directory listings for all clients.
//! - `membership` keeps the worker in the ring, which assigns blocks of files to workers.
//!
//! [`Worker`] wires these modules together, and [`cli`] implements the `efc worker` command.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod agent;
mod catalog;
pub mod cli;
mod conn;
mod consent;
mod datasets;
mod fetch;
mod fetched;
mod flight;
mod grant;
mod handles;
mod http;
mod listener;
mod listing;
mod membership;
mod neighbours;
mod origin;
mod replicas;
mod reply;
mod server;
mod service;
mod shares;
mod socket;
mod source;
mod spread;
pub mod store;

pub use datasets::ConfiguredSources;
pub use server::Limits;
pub use source::Connector;

use agent::WorkerSubject;
use datasets::Datasets;
use efc_client::agent::Agent;
use efc_client::master::MasterClient;
use efc_client::peers::host_name;
use efc_client::ring::RingWatch;
use efc_client::wire::Identity;
use efc_common::error::Context;
use efc_common::limit::ByteBudget;
use efc_common::metrics::{counter, gauge};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::WorkerInfo;
use efc_proto::telemetry::Reporter;
use efc_trust::Trust;
use fetch::Fetcher;
use futures::FutureExt;
use futures::future::join;
use listener::{UnixSocketFile, bind_tcp, bind_unix};
use listing::Listings;
use membership::Membership;
use neighbours::Neighbours;
use replicas::Replicas;
use server::Server;
use service::Service;
use source::Sources;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use store::{Store, StoreConfig};
use tokio::net::TcpListener;
use tokio::time::timeout;

/// The interval at which sampled gauges are refreshed.
const GAUGES_EVERY: Duration = Duration::from_secs(5);
/// How long a graceful shutdown waits for tasks to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration of a [`Worker`].
#[derive(Debug, Clone)]
pub struct WorkerConfig {
    /// The worker's stable name in the cluster.
    pub id: String,
    /// The masters to register with. If empty, the worker runs standalone.
    pub masters: Vec<String>,
    /// The `host:port` of the data plane. Port 0 picks a free port.
    pub listen: String,
    /// The data-plane address advertised to clients. Defaults to the listen address.
    pub advertise: Option<String>,
    /// The path of the data plane's Unix socket.
    pub unix: Option<PathBuf>,
    /// The `host:port` of the metrics and health endpoints.
    pub http: Option<String>,
    /// The availability zone. If it is empty, [`efc_common::host::zone`] counts.
    pub zone: String,
    /// The configuration of the cache tiers.
    pub store: StoreConfig,
    /// The memory budget for data in flight from origins and disks to clients.
    pub inflight_bytes: u64,
    /// The memory budget for directory listings.
    pub listing_bytes: u64,
    /// How long a range request may stall, and how long one page of a listing may take.
    pub fetch_timeout: Duration,
    /// How long a bucket must be silent before a range request is repeated.
    pub hedge_after: Duration,
    /// The bytes per second that the shares divide between them, or 0 for no limit.
    pub bandwidth: u64,
    /// Whether TCP clients may attach sources that read files on this host (`file://`).
    pub allow_local_sources: bool,
    /// The sources, other than datasets, for which the worker uses its own credentials.
    pub configured_sources: Option<ConfiguredSources>,
    /// The connection limits of the data plane.
    pub limits: Limits,
    /// The worker's certificate and the authority that it trusts.
    pub trust: Trust,
}

impl WorkerConfig {
    /// Returns the default configuration for a worker with the given id and tiers. The worker
    /// listens on a free loopback port.
    pub fn new(id: impl Into<String>, store: StoreConfig) -> Self {
        WorkerConfig {
            id: id.into(),
            masters: Vec::new(),
            listen: "127.0.0.1:0".into(),
            advertise: None,
            unix: None,
            http: None,
            zone: String::new(),
            store,
            inflight_bytes: 256 << 20,
            listing_bytes: 128 << 20,
            fetch_timeout: Duration::from_secs(90),
            hedge_after: efc_common::hedge::AFTER_DEFAULT,
            bandwidth: 0,
            allow_local_sources: false,
            configured_sources: None,
            limits: Limits::default(),
            trust: Trust::default(),
        }
    }

    /// Returns the most concurrent range requests to origins, which is one for each MiB that may be
    /// in flight. Small files need that many to fill a link.
    fn fetches_max(&self) -> u64 {
        (self.inflight_bytes >> 20).clamp(256, 2048)
    }

    fn capacity(&self) -> u64 {
        let memory = self.store.memory.as_ref().map_or(0, |m| m.quota_bytes);
        // With disks, the memory tier only holds copies and adds no capacity.
        if self.store.disks.is_empty() { memory } else { self.store.disks.iter().map(|d| d.quota_bytes).sum() }
    }
}

/// A running worker. Dropping it stops the worker without notifying the masters.
pub struct Worker {
    server: Arc<Server>,
    store: Arc<Store>,
    membership: Option<Arc<Membership>>,
    advertise: String,
    agent: Option<Arc<Agent>>,
    unix: Option<UnixSocketFile>,
    http: Option<SocketAddr>,
    listeners: TaskGroup,
    /// These tasks must stop before the worker leaves the cluster, or they would register it again.
    heartbeats: TaskGroup,
    tasks: TaskGroup,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.listeners.cancel();
        self.heartbeats.cancel();
        self.tasks.cancel();
    }
}

impl Worker {
    /// Opens the tiers and starts serving. If masters are configured, waits until they respond and
    /// joins the ring. `metrics` renders the body of `/metrics`.
    ///
    /// # Errors
    /// Fails if a tier cannot be opened, an address cannot be bound, or the masters reject the
    /// worker.
    pub async fn start(
        config: WorkerConfig,
        connect: Connector,
        metrics: Option<Arc<dyn Fn() -> String + Send + Sync>>,
    ) -> Result<Worker> {
        let listener = bind_tcp(&config.listen).await?;
        let data = listener.local_addr().context("address of the data plane")?;
        config.trust.check_listener(data).context("--listen")?;
        let unix = match &config.unix {
            Some(path) => Some(bind_unix(path).await?),
            None => None,
        };
        let http = match &config.http {
            Some(addr) => Some(bind_tcp(addr).await?),
            None => None,
        };
        let http_addr = http.as_ref().map(TcpListener::local_addr).transpose().context("address of the http server")?;
        http_addr.map_or(Ok(()), |addr| config.trust.check_listener(addr)).context("--http")?;
        let tiers = config.store.clone();
        let open =
            move || Store::open(tiers.clone()).map(|store| (Replicas::open(tiers.disks.first(), store.clone()), store));
        let (replicas, store) = store::blocking(open).await??;
        let listeners = TaskGroup::new();
        let tasks = TaskGroup::new();
        let budget = ByteBudget::new(config.inflight_bytes);
        let deadline = config.fetch_timeout;
        let fetcher = Fetcher::new(store.clone(), budget.clone(), &config, tasks.clone());
        let listings = Listings::new(config.listing_bytes, deadline, tasks.clone());
        let sources = Sources::new(connect, config.allow_local_sources);
        let service = Service::new(store.clone(), fetcher, sources, listings, budget, replicas, &config);
        let masters = config.masters.clone();
        let master = (!masters.is_empty()).then(|| MasterClient::new(masters, &config.trust)).transpose()?;
        let datasets = Datasets::new(master.clone(), config.configured_sources.clone());
        let server = Server::new(config.id.clone(), config.limits.clone(), service, config.trust.clone(), datasets);
        let advertise = advertised(&config, data)?;
        server.listen_tcp(listener, &listeners);
        let unix = unix.map(|(listener, socket_file)| {
            server.listen_unix(listener, &listeners);
            socket_file
        });
        if let Some(listener) = http {
            http::serve(server.clone(), listener, metrics, &tasks);
        }
        tasks.spawn(refresh_gauges(server.clone()));
        let assembler = server.clone();
        tasks.spawn(async move { assembler.service.keep_assembling().await });
        let mut worker = Worker {
            server,
            store,
            membership: None,
            advertise,
            agent: None,
            unix,
            http: http_addr,
            listeners,
            heartbeats: TaskGroup::new(),
            tasks,
        };
        if let Some(master) = master {
            worker.join(master, &config).await?;
        }
        Ok(worker)
    }

    async fn join(&mut self, master: MasterClient, config: &WorkerConfig) -> Result<()> {
        let info = WorkerInfo {
            id: config.id.clone(),
            addr: self.advertise.clone(),
            unix: self.unix.as_ref().map(|d| d.path.display().to_string()).unwrap_or_default(),
            host: host_name(),
            zone: config.zone.clone(),
            capacity_bytes: config.capacity(),
            metrics_addr: self.http.map(|a| a.to_string()).unwrap_or_default(),
            ..Default::default()
        };
        let me = Identity { peer: config.id.clone(), trust: config.trust.clone(), ..Identity::default() };
        let service = &self.server.service;
        let ring = RingWatch::start_quietly(master.clone(), &self.tasks);
        let neighbours = Neighbours::new(me, ring.clone(), self.store.clone(), config);
        self.tasks.spawn(service.shares.clone().keep_applying(ring, self.store.clone()));
        self.tasks.spawn(service.replicas.clone().watch_orphans(master.clone(), config.id.clone(), self.tasks.clone()));
        service.fetcher.neighbours.get_or_init(|| neighbours.clone());
        self.tasks.spawn(neighbours.clone().keep_reporting_hits());
        self.tasks.spawn(neighbours.watch_for_drains());
        let membership = Membership::new(master.clone(), self.server.clone(), info);
        // The worker is already serving requests while it waits for the masters, because a client's
        // copy of the ring may still list this worker.
        membership.register_until_done().await?;
        membership.spawn_heartbeats(&self.heartbeats);
        let reporter = Reporter { node: host_name(), worker: config.id.clone(), ..Reporter::default() };
        let subject = Arc::new(WorkerSubject { server: self.server.clone(), master: master.clone() });
        self.agent = Some(Agent::start(master, reporter, subject, &self.heartbeats));
        self.membership = Some(membership);
        Ok(())
    }

    /// Returns the data-plane address advertised to clients.
    pub fn addr(&self) -> &str {
        &self.advertise
    }

    /// Returns the path of the data plane's Unix socket.
    pub fn unix(&self) -> Option<&std::path::Path> {
        self.unix.as_ref().map(|d| d.path.as_path())
    }

    /// Returns the address of the HTTP server.
    pub fn http(&self) -> Option<SocketAddr> {
        self.http
    }

    /// Shuts down gracefully. The worker leaves the ring, hands its segments over and keeps serving
    /// until it is idle or `drain_timeout` elapses. It then deregisters, completes its pending
    /// disk writes and unlocks its cache directories.
    pub async fn stop(self, drain_timeout: Duration) {
        self.prepare_to_stop();
        if let Some(m) = &self.membership {
            match m.drain().await {
                // Keep serving during the short time that clients need to see the new ring.
                Ok(()) => {
                    let _ = timeout(drain_timeout, join(self.hand_over(), self.drained())).await;
                }
                Err(e) => tracing::warn!(error = %e, "cannot notify the masters of the shutdown; stopping anyway"),
            }
        } else {
            let _ = timeout(drain_timeout, self.server.wait_until_idle()).await;
        }
        self.heartbeats.shutdown(STOP_TIMEOUT).await;
        self.report_stop().await;
        if let Some(m) = &self.membership
            && let Err(e) = m.leave().await
        {
            tracing::warn!(error = %e, "cannot deregister from the masters; they will notice the missing heartbeats");
        }
        self.close().await;
    }

    /// Stops quickly but stays in the ring, so that a new process with the same id can replace this
    /// one before the masters notice.
    ///
    /// Clients use the second owners until the new process is ready. Those get the hottest segments
    /// during `drain_timeout`, which is also the time for requests in flight to finish.
    pub async fn stop_for_replacement(self, drain_timeout: Duration) {
        self.prepare_to_stop();
        self.heartbeats.shutdown(STOP_TIMEOUT).await;
        let finish = timeout(drain_timeout, self.hand_over().then(|()| self.server.wait_until_idle()));
        let _ = join(finish, self.report_stop()).await;
        self.close().await;
    }

    /// Tells the dashboard that this is no failure, in case the worker never returns.
    async fn report_stop(&self) {
        if let Some(agent) = &self.agent {
            let _ = timeout(LAST_REPORT_TIMEOUT, agent.report(true)).await;
        }
    }

    fn prepare_to_stop(&self) {
        if let Some(neighbours) = self.server.service.fetcher.neighbours.get() {
            neighbours.prepare_to_stop();
        }
    }

    async fn hand_over(&self) {
        if let Some(neighbours) = self.server.service.fetcher.neighbours.get() {
            neighbours.hand_over().await;
        }
    }

    /// Releases the addresses and the cache directories, so that another worker can use them.
    async fn close(self) {
        let has_disconnected = self.listeners.shutdown(STOP_TIMEOUT).await;
        let store = self.store.clone();
        if let Err(e) = store::blocking(move || store.flush()).await {
            tracing::warn!(error = %e, "flushing the disk tiers failed");
        }
        let has_stopped = self.tasks.shutdown(STOP_TIMEOUT).await;
        let store = self.store.clone();
        drop(self);
        // Work on a blocking thread outlives the task that started it.
        let is_released = timeout(STOP_TIMEOUT, store.release()).await.is_ok();
        if !(has_disconnected && has_stopped && is_released) {
            tracing::warn!("some tasks did not stop in time");
        }
    }

    /// Waits until the worker has been idle for [`DRAIN_QUIET`].
    async fn drained(&self) {
        loop {
            self.server.wait_until_idle().await;
            let before = self.server.service.served.frames();
            tokio::time::sleep(DRAIN_QUIET).await;
            if self.server.service.served.frames() == before && !self.server.is_busy() {
                return;
            }
        }
    }
}

/// After this much idle time, a draining worker assumes that all clients have the new ring.
const DRAIN_QUIET: Duration = Duration::from_millis(500);
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

fn advertised(config: &WorkerConfig, data: SocketAddr) -> Result<String> {
    match &config.advertise {
        // The last group of an IPv6 address can look like a port.
        Some(a) if let Ok(ip) = a.parse::<std::net::Ipv6Addr>() => Ok(SocketAddr::from((ip, data.port())).to_string()),
        // The value has no port, so use the listener's.
        Some(a) if a.rsplit_once(':').is_none_or(|(_, p)| p.parse::<u16>().is_err()) => {
            Ok(format!("{a}:{}", data.port()))
        }
        Some(a) => Ok(a.clone()),
        None if data.ip().is_unspecified() && !config.masters.is_empty() => Err(Error::new(
            Kind::Invalid,
            format!("listening on {data}, which clients cannot connect to; add --advertise HOST[:PORT]"),
        )),
        None => Ok(data.to_string()),
    }
}

async fn refresh_gauges(server: Arc<Server>) {
    let mut sent = 0;
    loop {
        let service = &server.service;
        let store = server.service.store.clone();
        let before = std::mem::replace(&mut sent, service.shares.sent.get());
        gauge!("efc_cache_sent_bytes_per_second").set((sent - before) as f64 / GAUGES_EVERY.as_secs_f64());
        let tidy = move || {
            store.drop_expired();
            store.drop_cooled();
            store.drop_doubled_pages();
            store.regrow();
        };
        // It fails only while the runtime stops.
        let _ = store::blocking(tidy).await;
        gauge!("efc_budget_used_bytes", "budget" => "inflight").set(service.budget.used() as f64);
        gauge!("efc_budget_total_bytes", "budget" => "inflight").set(service.budget.total() as f64);
        counter!("efc_budget_waits_total", "budget" => "inflight").absolute(service.budget.waits());
        gauge!("efc_budget_used_bytes", "budget" => "listings").set(service.listings.bytes() as f64);
        gauge!("efc_budget_total_bytes", "budget" => "listings").set(service.listings.budget_bytes() as f64);
        service.prefetches.expire();
        service.arrivals.expire();
        // This updates the tier gauges as a side effect.
        service.cache_stats().await;
        tokio::time::sleep(GAUGES_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stopped_worker_has_unlocked_its_directories() {
        let dir = tempfile::tempdir().expect("dir");
        let disks = vec![store::DiskTier { path: dir.path().into(), quota_bytes: 64 << 20 }];
        let tiers = StoreConfig { disks, ..Default::default() };
        let connect: Connector = Arc::new(|_, _| unreachable!("nothing is read"));
        let worker = Worker::start(WorkerConfig::new("w", tiers.clone()), connect, None).await.expect("start");
        let store = worker.store.clone();
        let slow_job = move || (std::thread::sleep(Duration::from_millis(300)), store).0;
        worker.tasks.spawn(tokio::task::spawn_blocking(slow_job).map(drop));
        worker.stop(Duration::ZERO).await;
        Store::open(tiers).expect("the directory is free");
    }
}
