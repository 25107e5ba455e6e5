//! The status of a master and of a worker, which the gRPC service and the dashboard both report.

use crate::raft::RaftNode;
use crate::state::WorkerRecord;
use efc_proto::control::{StatusReply, WorkerInfo, WorkerState};

/// Returns the status of this master and its group.
pub(crate) fn status_reply(node: &RaftNode) -> StatusReply {
    let view = node.view();
    node.read(|s| StatusReply {
        cluster: s.cluster().to_string(),
        node: view.node,
        leader: view.leads,
        leader_node: view.leader.unwrap_or(0),
        leader_addr: view.leader_addr.unwrap_or_default(),
        term: view.term,
        last_log: view.last_log,
        applied: view.applied,
        snapshot: view.snapshot,
        http: String::new(),
        local_ticket: String::new(),
        masters: view.masters,
        ring_epoch: s.epoch().0,
        workers: s.workers().filter(|w| w.in_ring()).count() as u64,
        datasets: s.datasets().len() as u64,
        sessions: s.sessions().len() as u64,
        version: env!("CARGO_PKG_VERSION").into(),
        certificates_end: 0,
        is_disk_stuck: node.is_disk_stuck(),
    })
}

/// Converts a worker to its wire format, without what only the leader knows.
pub(crate) fn worker_info(w: &WorkerRecord) -> WorkerInfo {
    let state = match (w.gone, w.is_draining()) {
        (true, _) => WorkerState::WorkerGone,
        (false, true) => WorkerState::WorkerDraining,
        (false, false) => WorkerState::WorkerLive,
    };
    WorkerInfo {
        id: w.id.0.clone(),
        incarnation: w.incarnation.0,
        addr: w.addr.clone(),
        unix: w.unix.clone(),
        host: w.host.clone(),
        zone: w.zone.clone(),
        capacity_bytes: w.capacity_bytes,
        metrics_addr: w.metrics_addr.clone(),
        state: state.into(),
        ..WorkerInfo::default()
    }
}
