//! The EFC master. A small Raft group of masters tracks datasets, volumes, cache workers and client
//! sessions. Masters never handle file data.
//!
//! `Master::start` assembles a master from these modules, and [`cli`] wraps it as `efc master`:
//!
//! - `state` defines the replicated state and the commands that change it.
//! - `raft` replicates that state. It is the only module that uses openraft and RocksDB.
//! - `formation` creates or joins the Raft group, and watches it.
//! - `coordinator` expires workers and sessions that stop sending heartbeats.
//! - [`lease`] decides which mounts may cache or change which files.
//! - `lock` tracks advisory locks, and `allowances` divides volume quotas among mounts.
//! - `service` implements the gRPC API, and `roles` decides who may call it.
//! - [`telemetry`] collects usage reports and stores their history. It also has pins and warm-ups
//!   loaded, and raises the alerts.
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

use cli::MasterArgs;
use coordinator::Grace;
use dashboard::Dashboard;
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

/// A running master.
struct Master {
    node: Arc<RaftNode>,
    tasks: TaskGroup,
    /// Receives fatal errors from the master's tasks.
    failures: Mutex<mpsc::Receiver<Error>>,
    http: SocketAddr,
}

impl MasterArgs {
    fn formation(&self) -> Result<Formation> {
        let invalid = |what: String| Err(Error::new(Kind::Invalid, what));
        let mut peers = BTreeMap::new();
        for (id, addr) in &self.peers {
            if peers.insert(*id, addr.clone()).is_some() {
                return invalid(format!("--peers names node {id} twice"));
            }
        }
        if self.node_id == 0 {
            return invalid("--node-id must be 1 or more".into());
        }
        match (peers.is_empty(), self.join.is_empty()) {
            (true, true) => Ok(Formation::Single),
            (true, false) => Ok(Formation::Join(self.join.clone())),
            (false, false) => invalid("give --peers or --join, not both".into()),
            (false, true) => match peers.get(&self.node_id) {
                None => invalid(format!(
                    "--peers does not list this node ({}); pass the same list to every node",
                    self.node_id
                )),
                Some(_) if peers.len() == 1 => Ok(Formation::Single),
                Some(_) => Ok(Formation::Peers(peers)),
            },
        }
    }

    /// Returns the address to advertise, given the address that the gRPC listener is bound to.
    /// An advertised port 0 stands for the bound port.
    fn advertised(&self, bound: SocketAddr) -> Result<String> {
        let given = self.advertise.as_ref().or_else(|| Some(&self.peers.iter().find(|(id, _)| *id == self.node_id)?.1));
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
        efc_common::net::listen(addr).await.map_err(|e| Error::from(e).with("flag", flag).with("address", addr))?;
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
    async fn start(args: &MasterArgs, metrics: Arc<dyn Fn() -> String + Send + Sync>) -> Result<Master> {
        let formation = args.formation()?;
        let trust = &args.trust.load()?;
        let authority = args.authority.as_deref().map(Authority::load).transpose()?.map(Arc::new);
        let (grpc, grpc_addr) = bind("--listen", &args.listen, trust).await?;
        let (http, http_addr) = bind("--http", &args.http, trust).await?;
        let advertise = args.advertised(grpc_addr)?;
        let tuning = Tuning { heartbeat: args.heartbeat, election: args.election, snapshot_logs: args.snapshot_logs };
        let node = RaftNode::start(args.node_id, &args.data_dir, advertise, &tuning, trust).await?;
        let tasks = TaskGroup::new();
        let (failed, failures) = mpsc::channel(4);
        let master = Master { node, tasks, failures: Mutex::new(failures), http: http_addr };
        let dashboard = Dashboard::new(Telemetry::start(master.node.clone(), &master.tasks)?, http_addr, args.prices);
        master.serve_grpc(grpc, &dashboard, args, authority, failed.clone());
        let events = args.events_token.clone();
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

    fn serve_grpc(
        &self,
        listener: TcpListener,
        dashboard: &Arc<Dashboard>,
        args: &MasterArgs,
        authority: Option<Arc<Authority>>,
        failed: mpsc::Sender<Error>,
    ) {
        let heartbeats = dashboard.telemetry.heartbeats.clone();
        let lease_server = Arc::new(LeaseServer::new(args.lease));
        let node = &self.node;
        let tasks = &self.tasks;
        let trust = self.node.trust();
        let leases =
            service::LeaseService::service(node.clone(), lease_server.clone(), heartbeats.clone(), tasks.clone());
        let grace = Grace { worker: args.worker_expire, session: args.session_expire };
        let cluster =
            service::MasterService::service(dashboard.clone(), lease_server.clone(), grace, authority, tasks.clone());
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .max_concurrent_streams(Some(STREAMS_MAX))
            .add_service(Guarded::new(RaftService::service(node.clone()), &dashboard.telemetry))
            .add_service(Guarded::new(leases, &dashboard.telemetry))
            .add_service(Guarded::new(cluster, &dashboard.telemetry));
        let mut accepted = trust.listen(listener, false, tasks);
        let incoming = futures::stream::poll_fn(move |cx| accepted.poll_recv(cx)).map(Ok::<_, std::io::Error>);
        let stop = tasks.token().cancelled_owned();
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

    /// Waits until this master is a member of the group, a leader is known, and the cluster has a
    /// name.
    ///
    /// # Errors
    /// [`Kind::Io`] when Raft has stopped.
    async fn ready(&self) -> Result<()> {
        let named = |n: &RaftNode| n.read(|s| !s.cluster().is_empty());
        // Naming the cluster applies a log entry, which makes `wait` check the condition again.
        self.node
            .wait(|v| v.leader.is_some() && v.masters.iter().any(|m| m.node == v.node) && named(&self.node))
            .await?;
        Ok(())
    }

    /// Waits for a fatal error in one of the master's tasks. The process should then exit.
    async fn failed(&self) -> Error {
        let mut failures = self.failures.lock().await;
        match failures.recv().await {
            Some(e) => e,
            None => std::future::pending().await,
        }
    }

    /// Lets in-flight calls finish, then shuts down Raft.
    async fn stop(self) {
        if !self.tasks.shutdown(STOP_TIMEOUT).await {
            tracing::info!("shutdown timed out; aborting the remaining calls");
        }
        self.node.shutdown().await;
    }
}
