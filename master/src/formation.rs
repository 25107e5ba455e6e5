//! Brings a starting master into its Raft group, and watches the group afterwards.
//!
//! A new master creates or joins the group. So does one that was stopped while it joined, or that
//! finds a data directory which the group has replaced since. An existing member only reports its
//! address, if the address has changed.
//!
//! This starts after the gRPC services, because the other masters must be able to call `Hello`.
//!
//! A group is only created after every listed master has replied that it has no data. A master that
//! lost its data directory therefore rejoins the others instead of creating a second cluster. No
//! group is created while any peer is unreachable.

use crate::raft::RaftNode;
use efc_client::master::{MasterClient, NO_LEADER_CURE};
use efc_common::backoff::Backoff;
use efc_common::error::Retry;
use efc_common::{Error, Kind, Result};
use efc_proto::control::HelloReply;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial delay between retries. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A member that the leader has not contacted for this long asks to be added.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// A member without a leader logs the cure after this long.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(30);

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

/// Brings `node` into its group, and then watches the group until the task is cancelled.
///
/// # Errors
/// Transient errors are retried. Returns [`Kind::Invalid`] if the other masters reject this one,
/// [`Kind::Stale`] if they were rebuilt without it, or [`Kind::Io`] if Raft has stopped.
pub(crate) async fn form(node: &RaftNode, formation: &Formation) -> Result<()> {
    if matches!(formation, Formation::Single) && !node.is_initialised().await? {
        node.initialise(BTreeMap::from([own_member(node)])).await?;
    }
    let mut outage = Outage::default();
    enter(node, formation, &mut outage).await?;
    loop {
        tokio::time::sleep(PAUSE_MAX).await;
        if node.view().leader.is_none() || node.misses_a_member() {
            greet(node, formation).await?;
        }
        outage.report(node).await;
    }
}

/// Returns once this master is a voter under its current address.
async fn enter(node: &RaftNode, formation: &Formation, outage: &mut Outage) -> Result<()> {
    let mut pauses = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    let mut said = BTreeSet::new();
    let mut led_since = None;
    loop {
        let answers = greet(node, formation).await?;
        let has_data = node.is_initialised().await?;
        let has_contact = node.view().leader.is_some();
        if has_contact && node.is_voter() && node.recorded_addr().as_deref() == Some(node.advertise()) {
            return Ok(());
        }
        if !has_data && let Formation::Peers(peers) = formation {
            create_if_all_are_new(node, peers, &answers).await?;
        }
        led_since = has_leader(&answers).then(|| led_since.unwrap_or_else(Instant::now));
        let is_passed_over = led_since.is_some_and(|since| !has_data || since.elapsed() > CONTACT_TIMEOUT);
        if has_contact || is_passed_over {
            let added = tokio::select! {
                added = ask_to_be_added(node, answers.into_keys().collect()) => added,
                lost = leader_lost(node, formation) => {
                    lost?;
                    continue;
                }
            };
            match added {
                Ok(()) => return Ok(()),
                Err(e) if is_final(&e) => return Err(Error::new(e.kind(), "the masters refuse this node").caused_by(e)),
                Err(e) if said.insert("retrying") => {
                    tracing::warn!(error = %e, "not added to the masters yet; retrying")
                }
                Err(e) => tracing::debug!(error = %e, "not added to the masters yet"),
            }
        } else if !has_data && said.insert("waiting") {
            tracing::info!(answering = answers.len(), "waiting for the other masters");
        }
        outage.report(node).await;
        tokio::time::sleep(pauses.jittered()).await;
    }
}

fn has_leader(answers: &BTreeMap<String, HelloReply>) -> bool {
    answers.values().any(|hello| hello.initialised && !hello.leaderless)
}

/// Returns when no master knows a leader any more. A request to join would go on for a minute.
async fn leader_lost(node: &RaftNode, formation: &Formation) -> Result<()> {
    loop {
        tokio::time::sleep(PAUSE_MAX).await;
        if !has_leader(&greet(node, formation).await?) && node.view().leader.is_none() {
            return Ok(());
        }
    }
}

/// Calls `Hello` on every other master that this one knows of. Returns the answers by address.
async fn greet(node: &RaftNode, formation: &Formation) -> Result<BTreeMap<String, HelloReply>> {
    let view = node.view();
    let mut addrs: BTreeSet<&String> = view.masters.iter().map(|m| &m.addr).collect();
    match formation {
        Formation::Single => {}
        Formation::Peers(peers) => addrs.extend(peers.iter().filter(|(id, _)| **id != view.node).map(|(_, addr)| addr)),
        Formation::Join(seeds) => addrs.extend(seeds),
    }
    addrs.retain(|addr| *addr != node.advertise());
    let replies = join_all(addrs.iter().map(|addr| node.hello(addr, HELLO_TIMEOUT))).await;
    let mut answers = BTreeMap::new();
    for (addr, reply) in addrs.into_iter().zip(replies) {
        match reply {
            Ok(hello) => {
                node.check_generation(&hello).await?;
                answers.insert(addr.clone(), hello);
            }
            Err(e) if is_final(&e) && matches!(formation, Formation::Join(_)) && view.masters.is_empty() => {
                return Err(Error::new(e.kind(), "the masters refuse this node").caused_by(e));
            }
            Err(e) => tracing::debug!(error = %e, "a master does not answer"),
        }
    }
    Ok(answers)
}

/// Logs the cure once for each long or hopeless time without a leader.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    is_logged: bool,
}

impl Outage {
    async fn report(&mut self, node: &RaftNode) {
        let view = node.view();
        if view.leader.is_some() || view.masters.is_empty() {
            *self = Outage::default();
            return;
        }
        let elapsed = self.since.get_or_insert_with(Instant::now).elapsed();
        if self.is_logged || elapsed < CONTACT_TIMEOUT {
            return;
        }
        if node.census().await.is_majority_lost() {
            tracing::error!("a majority of the masters has lost its data; give it back, or run `efc masters rebuild`");
        } else if elapsed > NO_LEADER_WARNING_DELAY {
            tracing::warn!("no leader yet. {NO_LEADER_CURE}");
        } else {
            return;
        }
        self.is_logged = true;
    }
}

/// Returns this master's node id, with its address and the id of its data directory.
fn own_member(node: &RaftNode) -> (u64, (String, u64)) {
    let identity = node.identity();
    (identity.node, (node.advertise().to_string(), identity.store))
}

/// Creates the group if all peers have answered that they have no data, and this master has the
/// lowest id.
async fn create_if_all_are_new(
    node: &RaftNode,
    peers: &BTreeMap<u64, String>,
    answers: &BTreeMap<String, HelloReply>,
) -> Result<()> {
    let mut members = BTreeMap::from([own_member(node)]);
    for (id, addr) in peers {
        let Some(hello) = answers.get(addr) else { continue };
        if hello.node != *id {
            let text = format!("--peers says that node {id} is at `{addr}`, but node {} answers there", hello.node);
            return Err(Error::new(Kind::Invalid, text));
        }
        if !hello.initialised {
            members.insert(*id, (addr.clone(), hello.store));
        }
    }
    if members.len() < peers.len() || peers.keys().next() != Some(&node.identity().node) {
        return Ok(());
    }
    tracing::info!(nodes = members.len(), "all masters are reachable and none has data; forming the group");
    node.initialise(members).await
}

/// Calls `AddMaster` on the leader, which is one of `addrs` or this master itself.
async fn ask_to_be_added(node: &RaftNode, mut addrs: Vec<String>) -> Result<()> {
    addrs.push(node.advertise().to_string());
    let masters = MasterClient::new(addrs, node.trust())?.with_deadline(JOIN_TIMEOUT);
    tracing::info!(masters = masters.addrs().join(","), "asking to join");
    masters.add_master(node.identity().node, node.advertise()).await.map(drop)
}

/// Returns whether asking again cannot help. A certificate that fails in the TLS handshake may be
/// renewed at any time, so that error is not final.
fn is_final(e: &Error) -> bool {
    matches!(e.kind(), Kind::Invalid | Kind::Unsupported) || (e.is(Kind::PermissionDenied) && e.retry() == Retry::Never)
}
