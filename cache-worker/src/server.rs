//! The state that all data-plane connections of a worker share. It limits their number, and counts
//! the requests in flight so that a shutdown can wait for them.

use crate::datasets::Datasets;
use crate::service::Service;
use efc_common::fair::FairShare;
use efc_common::metrics::{counter, gauge};
use efc_proto::data;
use efc_proto::frame::PROTOCOL_VERSION;
use efc_trust::Trust;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of concurrent requests per connection.
pub(crate) const REQUESTS_MAX: usize = 128;
const REQUEST_MEMORY_BYTES: u64 = 96 << 20;

/// Limits on data-plane connections.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The maximum number of open connections. Further ones are closed immediately.
    pub connections: usize,
    /// How long a connection may stay open without a request.
    pub idle: Duration,
    /// How long a peer may stop reading its replies before it is disconnected.
    pub stall: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { connections: 4096, idle: Duration::from_secs(600), stall: Duration::from_secs(30) }
    }
}

/// The data-plane server, shared by all connections of a worker.
pub(crate) struct Server {
    id: String,
    cluster: RwLock<String>,
    epoch: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) service: Service,
    pub(crate) trust: Trust,
    pub(crate) datasets: Datasets,
    /// Divides [`Limits::connections`] among the peers, once they are known.
    pub(crate) connection_places: FairShare,
    /// The bytes of the requests that are arriving or being served.
    pub(crate) request_memory: FairShare,
    connections: AtomicUsize,
    busy: AtomicUsize,
    quiet: Notify,
}

impl Server {
    pub(crate) fn new(id: String, limits: Limits, service: Service, trust: Trust, datasets: Datasets) -> Arc<Self> {
        Arc::new(Server {
            id,
            cluster: RwLock::default(),
            epoch: AtomicU64::new(0),
            connection_places: FairShare::new(limits.connections as u64),
            request_memory: FairShare::new(REQUEST_MEMORY_BYTES),
            limits,
            service,
            trust,
            datasets,
            connections: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            quiet: Notify::new(),
        })
    }

    pub(crate) fn cluster(&self) -> String {
        self.cluster.read().clone()
    }

    /// Records the cluster id and ring epoch (the hash ring's version) received from the masters.
    pub(crate) fn set_cluster(&self, cluster: &str, epoch: u64) {
        *self.cluster.write() = cluster.into();
        self.set_epoch(epoch);
    }

    pub(crate) fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Relaxed);
        gauge!("efc_ring_epoch").set(epoch as f64);
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Relaxed)
    }

    pub(crate) fn hello(&self) -> data::Hello {
        let cluster = self.cluster();
        let peer = self.id.clone();
        let epoch = self.epoch();
        data::Hello {
            protocol: PROTOCOL_VERSION,
            cluster,
            peer,
            epoch,
            requests: REQUESTS_MAX as u32,
            ..Default::default()
        }
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    /// Counts a request as in flight until the returned guard is dropped.
    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestGuard {
        self.busy.fetch_add(1, Relaxed);
        RequestGuard { server: self.clone() }
    }

    /// Returns whether any request is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.load(Relaxed) > 0
    }

    /// Waits until no request is in flight.
    pub(crate) async fn wait_until_idle(&self) {
        loop {
            let notified = self.quiet.notified();
            if !self.is_busy() {
                return;
            }
            notified.await;
        }
    }

    /// Counts a new connection as open, or returns `None` if there are too many.
    pub(crate) fn begin_connection(self: &Arc<Self>) -> Option<ConnectionGuard> {
        if self.connections.fetch_add(1, Relaxed) >= self.limits.connections {
            self.connections.fetch_sub(1, Relaxed);
            counter!("efc_data_refused_total", "reason" => "connections").increment(1);
            tracing::debug!(most = self.limits.connections, "data-plane connection refused: too many connections");
            return None;
        }
        gauge!("efc_data_connections").increment(1.0);
        Some(ConnectionGuard(self.clone()))
    }
}

/// Counts a request as in flight until this guard is dropped.
pub(crate) struct RequestGuard {
    server: Arc<Server>,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        if self.server.busy.fetch_sub(1, Relaxed) == 1 {
            self.server.quiet.notify_waiters();
        }
    }
}

/// Counts a connection as open until this guard is dropped.
pub(crate) struct ConnectionGuard(Arc<Server>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
        gauge!("efc_data_connections").decrement(1.0);
    }
}
