//! The status of a master, which its gRPC service, HTTP server and dashboard all report.

use crate::raft::RaftNode;
use efc_proto::control::StatusReply;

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
        knows_mirror_runs: true,
        certificates_end: 0,
        is_disk_stuck: node.is_disk_stuck(),
    })
}
