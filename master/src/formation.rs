//! Brings a starting master into its Raft group. A new master creates or joins the group. An
//! existing member only reports its address, if the address has changed.
//!
//! This runs once, after the gRPC services have started, because the other masters must be able to
//! call `Hello`.
//!
//! A group is only created after every listed master has replied that it has no data. A master that
//! lost its data directory therefore rejoins the others instead of creating a second cluster. No
//! group is created while any peer is unreachable.

use crate::raft::RaftNode;
use efc_client::master::MasterClient;
use efc_common::error::Retry;
use efc_common::{Error, Kind, Result};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial delay between retries. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How this master finds its group, according to `--peers` and `--join`.
#[derive(Debug, Clone)]
pub(crate) enum Formation {
    /// This master is the only member.
    Single,
    /// The ids and addresses of all members. Every master has the same list.
    Peers(BTreeMap<u64, String>),
    /// The addresses of some members of an existing group.
    Join(Vec<String>),
}

/// Brings `node` into its group.
///
/// # Errors
/// Transient errors are retried. Returns [`Kind::Invalid`] if the other masters reject this one, or
/// [`Kind::Io`] if Raft has stopped.
pub(crate) async fn form(node: &RaftNode, formation: &Formation) -> Result<()> {
    if !node.is_initialised().await? {
        match formation {
            Formation::Single => node.initialise(BTreeMap::from([own_member(node)])).await?,
            Formation::Peers(peers) => create_or_join(node, peers).await?,
            Formation::Join(addrs) => join(node, addrs.clone()).await?,
        }
    }
    announce_address(node).await
}

/// Returns this master's node id, with its address and the id of its data directory.
fn own_member(node: &RaftNode) -> (u64, (String, u64)) {
    let identity = node.identity();
    (identity.node, (node.advertise().to_string(), identity.store))
}

/// Exponential backoff with jitter.
struct Backoff(Duration);

impl Backoff {
    fn new() -> Self {
        Backoff(PAUSE_MIN)
    }

    async fn next(&mut self) {
        tokio::time::sleep(self.0.mul_f64(rand::random_range(0.5..1.0))).await;
        self.0 = (self.0 * 2).min(PAUSE_MAX);
    }
}

/// Polls the peers until a group exists. If no peer has data, the master with the lowest id creates
/// the group.
async fn create_or_join(node: &RaftNode, peers: &BTreeMap<u64, String>) -> Result<()> {
    let mine = node.identity().node;
    let others: Vec<(u64, String)> =
        peers.iter().filter(|(id, _)| **id != mine).map(|(i, a)| (*i, a.clone())).collect();
    let mut pauses = Backoff::new();
    let mut logged = false;
    // A leader may add this master to the group during the loop.
    while !node.is_initialised().await? {
        let answers = join_all(others.iter().map(|(_, addr)| node.hello(addr, HELLO_TIMEOUT))).await;
        let mut members = BTreeMap::from([own_member(node)]);
        let mut formed = false;
        for ((id, addr), answer) in others.iter().zip(answers) {
            let Ok(hello) = answer else { continue };
            if hello.node != *id {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("--peers says that node {id} is at `{addr}`, but node {} answers there", hello.node),
                ));
            }
            formed |= hello.initialised;
            members.insert(*id, (addr.clone(), hello.store));
        }
        if formed {
            return join(node, others.into_iter().map(|(_, addr)| addr).collect()).await;
        }
        if members.len() == peers.len() && peers.keys().next() == Some(&mine) {
            tracing::info!(nodes = members.len(), "all masters are reachable and none has data; forming the group");
            return node.initialise(members).await;
        }
        if !logged {
            logged = true;
            tracing::info!(answering = members.len(), of = peers.len(), "waiting for the other masters");
        }
        pauses.next().await;
    }
    Ok(())
}

async fn join(node: &RaftNode, addrs: Vec<String>) -> Result<()> {
    let masters = MasterClient::new(addrs, node.trust())?.with_deadline(JOIN_TIMEOUT);
    tracing::info!(masters = masters.addrs().join(","), "asking to join");
    ask_to_be_added(node, &masters).await
}

/// Calls `AddMaster` on the leader until this master is a voter.
async fn ask_to_be_added(node: &RaftNode, masters: &MasterClient) -> Result<()> {
    let mut pauses = Backoff::new();
    let mut logged = false;
    loop {
        match masters.add_master(node.identity().node, node.advertise()).await {
            Ok(_) => return Ok(()),
            Err(e) if is_final(&e) => {
                return Err(Error::new(e.kind(), "the masters refuse this node").caused_by(e));
            }
            Err(e) if !logged => {
                logged = true;
                tracing::warn!(error = %e, "not added to the masters yet; retrying");
            }
            Err(e) => tracing::debug!(error = %e, "not added to the masters yet"),
        }
        pauses.next().await;
    }
}

/// Returns whether asking again cannot help. A certificate that fails in the TLS handshake may be
/// renewed at any time, so that error is not final.
fn is_final(e: &Error) -> bool {
    matches!(e.kind(), Kind::Invalid | Kind::Unsupported) || (e.is(Kind::PermissionDenied) && e.retry() == Retry::Never)
}

/// Updates the group's record of this master's address if the host or port has changed.
async fn announce_address(node: &RaftNode) -> Result<()> {
    let view = node.wait(|v| v.leader.is_some()).await?;
    if node.recorded_addr().as_deref() == Some(node.advertise()) || node.recorded_addr().is_none() {
        return Ok(());
    }
    let mut addrs: Vec<String> = view.masters.iter().map(|m| m.addr.clone()).collect();
    // This master may itself be the leader, so try its new address too.
    addrs.push(node.advertise().to_string());
    ask_to_be_added(node, &MasterClient::new(addrs, node.trust())?.with_deadline(JOIN_TIMEOUT)).await
}
