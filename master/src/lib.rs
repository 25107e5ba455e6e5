//! The EFC master. A small Raft group of masters tracks datasets, volumes, cache workers and client
//! sessions. Masters never handle file data.
//!
//! [`Master::start`] assembles a master from these modules, and [`cli`] wraps it as `efc master`:
//!
//! - `state` defines the replicated state and the commands that change it.
//! - `raft` replicates that state. It is the only module that uses openraft and RocksDB.
//! - `formation` creates or joins the Raft group, and watches it.
//! - `coordinator` expires workers and sessions that stop sending heartbeats.
//! - [`lease`] decides which mounts may cache or change which files.
//! - `lock` tracks advisory locks, and `allowances` divides volume quotas among mounts.
//! - `service` implements the gRPC API, and `roles` decides who may call it.
//! - [`telemetry`] collects usage reports and stores their history.
//! - `http` serves the metrics and the [`dashboard`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod allowances;
pub mod cli;
mod coordinator;
pub mod dashboard;
mod events;
mod formation;
mod http;
pub mod lease;
mod lock;
mod raft;
mod rules;
mod service;
mod state;
mod status;
pub mod telemetry;

use coordinator::{Grace, Heartbeats};
use dashboard::{Dashboard, Prices};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_trust::Trust;
use efc_trust::authority::Authority;
use formation::Formation;
use futures::StreamExt;
use lease::LeaseServer;
use raft::{RaftNode, RaftService, Tuning};
use rules::Guarded;
pub use rules::{RULES, Rule};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use telemetry::Telemetry;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc};
use tonic::transport::Server;

/// How long in-flight calls may take to finish during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const KEEPALIVE: Duration = Duration::from_secs(10);
/// The maximum number of concurrent calls per connection, including long polls for ring changes.
const STREAMS_MAX: u32 = 1024;

/// The configuration of a master.
#[derive(Debug, Clone)]
pub struct Config {
    /// This master's id, at least 1. It is permanently tied to the data directory.
    pub node_id: u64,
    /// The gRPC listen address, as `host:port`. Port 0 picks a free port.
    pub listen: String,
    /// The `host:port` at which other processes reach this master. Port 0 stands for the bound
    /// port. Defaults to this master's entry in `peers`, or else to the listen address.
    pub advertise: Option<String>,
    /// The HTTP listen address, as `host:port`. Port 0 picks a free port.
    pub http: String,
    /// The token required to post change notifications to `/events`. `None` disables the endpoint.
    pub events_token: Option<String>,
    /// The storage prices from which the dashboard estimates savings.
    pub prices: Prices,
    /// The directory in which this master stores its state.
    pub data_dir: PathBuf,
    /// The ids and addresses of all masters in a new group, including this one. May be empty.
    pub peers: BTreeMap<u64, String>,
    /// The addresses of masters in an existing group to join. May be empty.
    pub join: Vec<String>,
    /// The interval between the leader's heartbeats to the other masters.
    pub heartbeat: Duration,
    /// How long a follower waits for the leader before starting an election. The actual timeout is
    /// up to a third longer.
    pub election: Duration,
    /// The number of log entries between snapshots.
    pub snapshot_logs: u64,
    /// A worker is removed from the ring if it sends no heartbeat for this long.
    pub worker_expire: Duration,
    /// A session that does not use leases expires if it is not renewed for this long.
    pub session_expire: Duration,
    /// A session that uses leases expires, along with its leases, if it is not renewed for this
    /// long.
    pub lease: Duration,
    /// This master's certificate and the authority against which it verifies peers.
    pub trust: Trust,
    /// The authority that issues certificates to processes that present a join token. `None` if
    /// this master does not issue certificates.
    pub authority: Option<Arc<Authority>>,
}

/// A running master.
pub struct Master {
    node: Arc<RaftNode>,
    tasks: TaskGroup,
    /// Receives fatal errors from the master's tasks.
    failures: Mutex<mpsc::Receiver<Error>>,
    http: SocketAddr,
}

impl Config {
    fn formation(&self) -> Result<Formation> {
        let invalid = |what: String| Err(Error::new(Kind::Invalid, what));
        if self.node_id == 0 {
            return invalid("--node-id must be 1 or more".into());
        }
        match (self.peers.is_empty(), self.join.is_empty()) {
            (true, true) => Ok(Formation::Single),
            (true, false) => Ok(Formation::Join(self.join.clone())),
            (false, false) => invalid("give --peers or --join, not both".into()),
            (false, true) => match self.peers.get(&self.node_id) {
                None => invalid(format!(
                    "--peers does not list this node ({}); pass the same list to every node",
                    self.node_id
                )),
                Some(_) if self.peers.len() == 1 => Ok(Formation::Single),
                Some(_) => Ok(Formation::Peers(self.peers.clone())),
            },
        }
    }

    /// Returns the address to advertise, given the address that the gRPC listener is bound to.
    fn advertised(&self, bound: SocketAddr) -> Result<String> {
        let given = self.advertise.as_ref().or_else(|| self.peers.get(&self.node_id));
        match given {
            Some(a) => match a.rsplit_once(':') {
                Some((host, "0")) if !host.is_empty() => Ok(format!("{host}:{}", bound.port())),
                Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(a.clone()),
                _ => Err(Error::new(Kind::Invalid, format!("--advertise `{a}` must be host:port"))),
            },
            None if bound.ip().is_unspecified() => Err(Error::new(
                Kind::Invalid,
                format!(
                    "--listen {bound} is a wildcard address; use --advertise host:port to set the address at \
                     which others reach this master"
                ),
            )),
            None => Ok(bound.to_string()),
        }
    }
}

async fn bind(flag: &'static str, addr: &str, trust: &Trust) -> Result<(TcpListener, SocketAddr)> {
    let listener =
        TcpListener::bind(addr).await.map_err(|e| Error::from(e).with("flag", flag).with("address", addr))?;
    let bound = listener.local_addr()?;
    trust.check_listener(bound).map_err(|e| e.with("flag", flag))?;
    Ok((listener, bound))
}

impl Master {
    /// Opens the data directory, starts listening, and begins to form or join the Raft group.
    /// `metrics` renders the process's Prometheus metrics.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for a bad configuration, or the error from binding a listener or opening
    /// the data directory.
    pub async fn start(config: Config, metrics: Arc<dyn Fn() -> String + Send + Sync>) -> Result<Master> {
        let formation = config.formation()?;
        let trust = &config.trust;
        let (grpc, grpc_addr) = bind("--listen", &config.listen, trust).await?;
        let (http, http_addr) = bind("--http", &config.http, trust).await?;
        let advertise = config.advertised(grpc_addr)?;
        let tuning = Tuning {
            heartbeat: config.heartbeat,
            election: config.election,
            snapshot_logs: config.snapshot_logs.max(1),
        };
        let node = RaftNode::start(config.node_id, &config.data_dir, advertise, &tuning, trust).await?;
        let tasks = TaskGroup::new();
        let (failed, failures) = mpsc::channel(4);
        let master = Master { node, tasks, failures: Mutex::new(failures), http: http_addr };
        let grace = Grace { worker: config.worker_expire, session: config.session_expire };
        let dashboard = Dashboard::new(Telemetry::start(master.node.clone(), &master.tasks)?, http_addr, config.prices);
        master.serve_grpc(grpc, &dashboard, grace, &config, failed.clone());
        let events = config.events_token.clone();
        let events = events.map(|token| http::Events::new(token, &grpc_addr.to_string(), trust)).transpose()?;
        let served = http::serve(http, dashboard, metrics, events, trust.clone(), master.tasks.clone());
        master.spawn_part("http", served, failed.clone());
        let node = master.node.clone();
        let formed = async move { formation::form(&node, &formation).await };
        master.spawn_part("formation", formed, failed.clone());
        let node = master.node.clone();
        // The condition is never true, so this only returns when Raft stops.
        master.spawn_part("raft", async move { node.wait(|_| false).await.map(|_| ()) }, failed);
        Ok(master)
    }

    /// Spawns a task whose failure is fatal to the master.
    fn spawn_part(
        &self,
        name: &'static str,
        part: impl Future<Output = Result<()>> + Send + 'static,
        failed: mpsc::Sender<Error>,
    ) {
        let stop = self.tasks.clone();
        let run = async move {
            if let Err(e) = part.await
                && !stop.is_stopped()
            {
                // Only the first failure matters, so a full channel is fine.
                let _ = failed.try_send(Error::new(e.kind(), format!("{name} failed")).caused_by(e));
            }
        };
        match name {
            // The servers watch the stop signal and shut down gracefully.
            "grpc" | "http" => self.tasks.spawn_graceful(run),
            _ => self.tasks.spawn(run),
        }
    }

    fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        self.tasks.token().cancelled_owned()
    }

    fn serve_grpc(
        &self,
        listener: TcpListener,
        dashboard: &Arc<Dashboard>,
        grace: Grace,
        config: &Config,
        failed: mpsc::Sender<Error>,
    ) {
        let heartbeats = Arc::new(Heartbeats::default());
        let lease_server = Arc::new(LeaseServer::new(config.lease));
        let (node, tasks, trust) = (&self.node, &self.tasks, &config.trust);
        let leases =
            service::LeaseService::service(node.clone(), lease_server.clone(), heartbeats.clone(), tasks.clone());
        let authority = config.authority.clone();
        let cluster = service::MasterService::service(
            dashboard.clone(),
            heartbeats.clone(),
            lease_server.clone(),
            grace,
            authority,
            tasks.clone(),
        );
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .max_concurrent_streams(Some(STREAMS_MAX))
            .add_service(Guarded::new(RaftService::service(node.clone()), &dashboard.telemetry))
            .add_service(Guarded::new(leases, &dashboard.telemetry))
            .add_service(Guarded::new(cluster, &dashboard.telemetry));
        let mut accepted = trust.listen(listener, false, tasks);
        let incoming = futures::stream::poll_fn(move |cx| accepted.poll_recv(cx)).map(Ok::<_, std::io::Error>);
        let stop = self.stopped();
        let served = async move {
            server
                .serve_with_incoming_shutdown(incoming, stop)
                .await
                .map_err(|e| Error::new(Kind::Io, "the gRPC server stopped").caused_by(e))
        };
        self.spawn_part("grpc", served, failed);
        self.tasks.spawn_graceful(lease::run_timers(lease_server.clone(), self.tasks.clone()));
        self.tasks.spawn(lease::prove(lease_server.clone(), self.node.clone()));
        self.tasks.spawn(lease::fence(lease_server.clone(), dashboard.telemetry.clone()));
        self.tasks.spawn(coordinator::run(dashboard.telemetry.clone(), heartbeats, lease_server, grace));
    }

    /// Returns the advertised gRPC address as `host:port`.
    pub fn grpc_addr(&self) -> &str {
        self.node.advertise()
    }

    /// Returns the HTTP address as `host:port`.
    pub fn http_addr(&self) -> String {
        self.http.to_string()
    }

    /// Waits until this master is a member of the group, a leader is known, and the cluster has a
    /// name.
    ///
    /// # Errors
    /// [`Kind::Io`] when Raft has stopped.
    pub async fn ready(&self) -> Result<()> {
        let named = |n: &RaftNode| n.read(|s| !s.cluster().is_empty());
        // Naming the cluster applies a log entry, which makes `wait` check the condition again.
        self.node
            .wait(|v| v.leader.is_some() && v.masters.iter().any(|m| m.node == v.node) && named(&self.node))
            .await?;
        Ok(())
    }

    /// Waits for a fatal error in one of the master's tasks. The process should then exit.
    pub async fn failed(&self) -> Error {
        let mut failures = self.failures.lock().await;
        match failures.recv().await {
            Some(e) => e,
            None => std::future::pending().await,
        }
    }

    /// Lets in-flight calls finish, then shuts down Raft.
    pub async fn stop(self) {
        if !self.tasks.shutdown(STOP_TIMEOUT).await {
            tracing::info!("shutdown timed out; aborting the remaining calls");
        }
        self.node.shutdown().await;
    }
}
