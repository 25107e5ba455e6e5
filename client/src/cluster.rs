//! A short-lived view of a whole cluster, for commands that talk to both masters and workers.

use crate::master::MasterClient;
use crate::ring::{RingWatch, ring_of};
use crate::wire::{Connection, Endpoint, Identity};
use efc_common::id::RingEpoch;
use efc_common::ring::Ring;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{WorkerInfo, WorkerState};
use efc_proto::data::CacheStats;
use efc_proto::frame::Message;
use efc_proto::status::from_fail;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// The time limit for connecting to a worker.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for a request to a worker. It must cover `evict --all`, the slowest request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Everything that a command needs to talk to both masters and workers.
pub struct ClusterView {
    /// The client for the masters.
    pub master: MasterClient,
    /// A snapshot of the ring, which assigns blocks to workers.
    pub ring: Ring,
    /// The identity that this process presents to workers.
    pub me: Identity,
}

impl ClusterView {
    /// Fetches the current ring.
    ///
    /// # Errors
    /// Fails if no master responds.
    pub async fn connect(master: MasterClient) -> Result<ClusterView> {
        let reply = master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
        let ring = ring_of(&reply);
        let peer = format!("efc:{}", std::process::id());
        let me = Identity { cluster: reply.cluster, peer, epoch: reply.epoch, trust: master.trust().clone() };
        Ok(ClusterView { master, ring, me })
    }

    /// Watches the ring for changes until `tasks` is stopped.
    pub fn watch(&self, tasks: &TaskGroup) -> Arc<RingWatch> {
        RingWatch::start(self.master.clone(), tasks, Some((self.ring.clone(), self.me.cluster.clone())))
    }

    /// Sends `request` to every running worker, and returns the statistics that each replies with.
    ///
    /// # Errors
    /// Fails if no master responds.
    pub async fn ask_workers(&self, request: &Message) -> Result<Vec<(WorkerInfo, Result<CacheStats>)>> {
        let mut known = self.master.list_workers().await?.workers;
        known.retain(|w| matches!(w.state(), WorkerState::WorkerLive | WorkerState::WorkerDraining));
        known.sort_by(|a, b| a.id.cmp(&b.id));
        let replies = join_all(known.iter().map(|w| self.ask(w, request))).await;
        Ok(known.into_iter().zip(replies).collect())
    }

    async fn ask(&self, worker: &WorkerInfo, request: &Message) -> Result<CacheStats> {
        let conn = Connection::open(&Endpoint::Tcp(worker.addr.clone()), &self.me, CONNECT_TIMEOUT).await?;
        let mut replies = conn.request(request.clone(), REQUEST_TIMEOUT, 0).await?;
        match replies.next().await?.message {
            Message::CacheStats(stats) => Ok(stats),
            Message::Fail(f) => Err(from_fail(&f)),
            m => Err(Error::new(Kind::Corrupt, "the worker sent an unexpected reply").with("message", m.name())),
        }
    }
}
