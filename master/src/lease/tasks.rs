//! The lease server's background tasks.
//!
//! One task drives the timers, one proves that this master is still the leader, and one fences
//! (ends) unresponsive sessions through Raft. They run separately so that waiting for other masters
//! never blocks the lease server.

use super::server::LeaseServer;
use crate::raft::RaftNode;
use crate::state::{Command, State};
use crate::telemetry::Telemetry;
use efc_common::Kind;
use efc_common::metrics::counter;
use efc_common::task::TaskGroup;
use std::sync::Arc;

/// Drives the lease server's timers. Closes the server and its streams on shutdown.
pub(crate) async fn run_timers(server: Arc<LeaseServer>, tasks: TaskGroup) {
    loop {
        let delay = server.tick();
        tokio::select! {
            () = tasks.stopped() => return server.close(),
            () = server.timers.notified() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Proves with a linearizable read that this master still leads. One proof covers all pending
/// session renewals and any request from the engine, the state machine that grants leases. If a
/// proof fails, the sessions or the engine request another.
pub(crate) async fn prove(server: Arc<LeaseServer>, node: Arc<RaftNode>) {
    loop {
        server.proofs.notified().await;
        let Some(batch) = server.to_prove() else { continue };
        match node.linearizable().await {
            Ok(()) if node.read(State::leader_epoch) == batch.epoch => server.proved(batch),
            Ok(()) => tracing::debug!(leader_epoch = batch.epoch, "the leader epoch has ended"),
            Err(e) => tracing::debug!(error = %e, "cannot prove that this master leads"),
        }
    }
}

/// Commits the expiry of the sessions that the engine wants fenced. The engine repeats its request
/// after a failure.
pub(crate) async fn fence(server: Arc<LeaseServer>, telemetry: Arc<Telemetry>) {
    loop {
        server.fences.notified().await;
        let Some((leader_epoch, sessions)) = server.to_fence() else { continue };
        for (session, incarnation) in sessions {
            match telemetry.propose(Command::ExpireSession { session, incarnation, leader_epoch }, "").await {
                Ok(_) => {
                    counter!("efc_master_fences_total").increment(1);
                    tracing::warn!(%session, "fenced a session that stopped responding or ignored a recall");
                }
                // The session or this leader epoch has already ended.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {}
                Err(e) => {
                    tracing::debug!(%session, error = %e, "cannot fence the session");
                    break;
                }
            }
            server.follow_sessions();
        }
    }
}
