//! This master's node in the Raft group.
//!
//! [`RaftNode`] runs openraft on top of the database and the network. The rest of the master uses
//! it to propose commands, read the replicated state and find the leader.

use super::db::{Db, StoreIdentity};
use super::log_store::LogStore;
use super::machine::Machine;
use super::network::Network;
use super::table::LocalTable;
use super::types::{Peer, Raft, TypeConfig};
use crate::state::{Command, CommandOutcome, SessionChange, State};
use efc_common::{Error, Kind, Result};
use efc_proto::control::{HelloReply, MasterNode};
use efc_trust::Trust;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Config, Instant, Membership, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, broadcast, watch};

/// How long to wait for a quorum to commit a proposal or confirm a read.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for one snapshot chunk, including the receiver's fsync.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Raft's timeouts and log compaction settings.
#[derive(Debug, Clone)]
pub(crate) struct Tuning {
    /// The interval between the leader's heartbeats.
    pub(crate) heartbeat: Duration,
    /// How long a follower waits for the leader before starting an election. The actual timeout is
    /// random and up to a third longer.
    pub(crate) election: Duration,
    /// The number of log entries between snapshots.
    pub(crate) snapshot_logs: u64,
}

/// The status of the group, as this node sees it at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) node: u64,
    /// Whether this node is the leader and a majority has recently confirmed that.
    pub(crate) leads: bool,
    pub(crate) leader: Option<u64>,
    /// Address of the leader.
    pub(crate) leader_addr: Option<String>,
    pub(crate) term: u64,
    pub(crate) last_log: u64,
    pub(crate) applied: u64,
    /// The last log index in this node's snapshot.
    pub(crate) snapshot: u64,
    pub(crate) masters: Vec<MasterNode>,
    /// Whether a change of voters is in progress (joint consensus).
    pub(crate) joint: bool,
}

/// A member of the master group.
pub(crate) struct RaftNode {
    pub(super) id: u64,
    /// The id of the data directory. Only a rebuild of the group changes it.
    pub(super) store: AtomicU64,
    pub(super) dir: PathBuf,
    pub(super) advertise: String,
    pub(super) raft: Raft,
    pub(super) network: Network,
    machine: Machine,
    pub(super) db: Db,
    /// The election timeout. A leader without confirmation from a majority for this long may have
    /// been replaced.
    election: Duration,
    /// The commit index of the first leader that contacted this process. Until this node has
    /// applied that entry, the stored leader and membership may be outdated. A data directory that
    /// the group has replaced would otherwise still take itself for a voter.
    ///
    /// The time is that of the latest contact. A follower that loses its pre-votes keeps its term,
    /// so openraft goes on naming a leader that has long been silent.
    contact: watch::Sender<Option<(u64, std::time::Instant)>>,
    /// Allows only one membership change at a time.
    pub(super) changing: Semaphore,
}

/// Threads for Raft alone, if the process has set some aside. Heartbeats that queue behind the
/// calls of thousands of clients would cause an election.
pub(crate) static RAFT_RUNTIME: OnceLock<Handle> = OnceLock::new();

impl RaftNode {
    /// Opens the data directory and starts openraft. `advertise` is the address at which others
    /// reach this node.
    ///
    /// # Errors
    /// A database error, or [`Kind::Invalid`] if the timeouts are inconsistent.
    pub(crate) async fn start(
        id: u64,
        dir: &Path,
        advertise: String,
        tuning: &Tuning,
        trust: &Trust,
    ) -> Result<Arc<Self>> {
        let (db, identity) = Db::open(dir, id)?;
        let machine = Machine::open(db.clone(), trust.clone())?;
        let network = Network::new(tuning.heartbeat, trust);
        let config = raft_config(tuning)?;
        let election = tuning.election;
        let start = Raft::new(id, Arc::new(config), network.clone(), LogStore::new(db.clone()), machine.clone());
        let failed = || Error::new(Kind::Io, "cannot start Raft");
        // openraft's tasks stay on the runtime on which it starts.
        let started = RAFT_RUNTIME.get().cloned().unwrap_or_else(Handle::current).spawn(start).await;
        let raft = started.map_err(|e| failed().caused_by(e))?.map_err(|e| failed().caused_by(e))?;
        let changing = Semaphore::new(1);
        let (contact, _) = watch::channel(None);
        let store = AtomicU64::new(identity.store);
        let dir = dir.into();
        Ok(Arc::new(RaftNode { id, store, dir, advertise, raft, network, machine, db, election, contact, changing }))
    }

    /// Returns this node's TLS configuration.
    pub(crate) fn trust(&self) -> &Trust {
        self.network.trust()
    }

    /// Returns the part of the database that Raft does not replicate.
    pub(crate) fn local_table(&self) -> LocalTable {
        LocalTable(self.db.clone())
    }

    /// Returns the ids of this node and of its data directory.
    pub(crate) fn identity(&self) -> StoreIdentity {
        StoreIdentity { node: self.id, store: self.store.load(SeqCst) }
    }

    /// Returns the address at which others reach this node.
    pub(crate) fn advertise(&self) -> &str {
        &self.advertise
    }

    /// Records that a leader has contacted this node, and which log index it has committed.
    pub(super) fn note_contact(&self, committed: u64) {
        self.contact.send_if_modified(|contact| {
            let was_silent = contact.is_none_or(|(_, latest)| latest.elapsed() >= self.election);
            *contact = Some((contact.map_or(committed, |(first, _)| first), std::time::Instant::now()));
            was_silent
        });
    }

    /// Returns the members of the group, as this master knows them.
    pub(super) fn membership(&self) -> Membership<u64, Peer> {
        self.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    /// Calls `f` with the applied state. `f` must be quick, because it runs under a lock.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&State) -> R) -> R {
        self.machine.read(f)
    }

    /// Like `read`, but also returns a receiver for all session changes after the state that `f`
    /// saw.
    pub(crate) fn read_and_follow<R>(&self, f: impl FnOnce(&State) -> R) -> (R, broadcast::Receiver<SessionChange>) {
        self.machine.read_and_follow(f)
    }

    /// Subscribes to the epoch of the workers' hash ring.
    pub(crate) fn epochs(&self) -> watch::Receiver<u64> {
        self.machine.epochs()
    }

    /// Subscribes to the changes of datasets.
    pub(crate) fn dataset_changes(&self) -> watch::Receiver<u64> {
        self.machine.dataset_changes()
    }

    /// Returns whether this node has the group's member list, either because it created the group
    /// or because a leader sent the list.
    ///
    /// Having voted is not enough. The group's creator may win this node's vote and then lose its
    /// own data before replicating the membership. No group exists in that case.
    ///
    /// The function reads openraft's state, because openraft's metrics are empty just after
    /// startup.
    ///
    /// # Errors
    /// [`Kind::Io`] when Raft has stopped.
    pub(crate) async fn is_initialised(&self) -> Result<bool> {
        let asked = self.raft.with_raft_state(|s| s.membership_state.effective().log_id().is_some()).await;
        asked.map_err(|e| Error::new(Kind::Io, "Raft has stopped").caused_by(e))
    }

    /// Returns this node's address in the membership, or `None` if it is not a member.
    pub(crate) fn recorded_addr(&self) -> Option<String> {
        self.membership().get_node(&self.id).map(|p| p.addr.clone())
    }

    /// Returns whether the group counts on this node's vote. A node that has lost its data is no
    /// voter until it has caught up, although older membership entries list its id as one.
    pub(crate) fn is_voter(&self) -> bool {
        let membership = self.membership();
        membership.get_node(&self.id).is_some_and(|peer| peer.store == self.identity().store)
            && membership.get_joint_config().iter().all(|voters| voters.contains(&self.id))
    }

    /// Returns the Raft term. Unlike that of a [`View`], it is right from the start.
    ///
    /// # Errors
    /// [`Kind::Io`] when Raft has stopped.
    pub(super) async fn term(&self) -> Result<u64> {
        let asked = self.raft.with_raft_state(|s| s.vote_ref().leader_id().term).await;
        asked.map_err(|e| Error::new(Kind::Io, "Raft has stopped").caused_by(e))
    }

    /// Returns whether this node's last message to another member failed.
    pub(crate) fn misses_a_member(&self) -> bool {
        self.view().masters.iter().any(|m| self.network.is_down(m.node))
    }

    /// Returns whether a write to this node's database has not returned for a long time.
    pub(crate) fn is_disk_stuck(&self) -> bool {
        self.db.is_stuck()
    }

    /// Returns the current status of the group.
    pub(crate) fn view(&self) -> View {
        self.view_of(&self.raft.metrics().borrow_watched())
    }

    fn view_of(&self, m: &RaftMetrics<TypeConfig>) -> View {
        let membership = m.membership_config.membership();
        let configs = membership.get_joint_config();
        let voters: Vec<u64> = membership.voter_ids().collect();
        // openraft waits for the disk, and its metrics stay as they were meanwhile.
        let is_current = !self.is_disk_stuck();
        let has_quorum = m.last_quorum_acked.is_some_and(|at| at.elapsed() < self.election);
        let confirmed = voters == [self.id] || is_current && has_quorum;
        let leads = m.state == ServerState::Leader && confirmed;
        let applied = m.last_applied.map_or(0, |l| l.index);
        let is_led =
            |(committed, latest): (u64, std::time::Instant)| applied >= committed && latest.elapsed() < self.election;
        let has_contact = is_current && self.contact.borrow().is_some_and(is_led);
        // A leader that has lost its quorum does not report itself as the leader.
        let leader = m.current_leader.filter(|l| if *l == self.id { leads } else { has_contact });
        let addr = |id: u64, peer: &Peer| match id == self.id {
            true => self.advertise.clone(),
            false => peer.addr.clone(),
        };
        let matched = |id: u64| match &m.replication {
            _ if id == self.id && leads => m.last_log_index.unwrap_or(0),
            Some(r) => r.get(&id).copied().flatten().map_or(0, |l| l.index),
            None => 0,
        };
        let masters = membership.nodes().map(|(id, peer)| MasterNode {
            node: *id,
            addr: addr(*id, peer),
            // During a membership change, a master counts as a voter only if it is in both the old
            // and the new configuration.
            voter: configs.iter().all(|c| c.contains(id)),
            matched: matched(*id),
        });
        View {
            node: self.id,
            leads,
            leader,
            leader_addr: leader.and_then(|l| membership.get_node(&l).map(|p| addr(l, p))),
            term: m.current_term,
            last_log: m.last_log_index.unwrap_or(0),
            applied,
            snapshot: m.snapshot.map_or(0, |l| l.index),
            masters: masters.collect(),
            joint: configs.len() > 1,
        }
    }

    /// Returns a [`Kind::NotLeader`] error that carries the leader's address, if it is known.
    pub(crate) fn not_leader(&self) -> Error {
        let view = self.view();
        let leader = if view.leads { None } else { view.leader_addr };
        Error::new(Kind::NotLeader, "this master is not the leader").with("leader", leader.unwrap_or_default())
    }

    /// Fails with [`Kind::NotLeader`] unless this node is the leader.
    pub(crate) fn require_leader(&self) -> Result<()> {
        match self.view().leads {
            true => Ok(()),
            false => Err(self.not_leader()),
        }
    }

    /// Waits until the view satisfies `good`.
    ///
    /// # Errors
    /// [`Kind::Io`] when Raft has stopped.
    pub(crate) async fn wait(&self, mut good: impl FnMut(&View) -> bool) -> Result<View> {
        let mut metrics = self.raft.metrics();
        let mut contact = self.contact.subscribe();
        loop {
            let view = {
                let m = metrics.borrow_and_update();
                m.running_state.clone().map_err(|e| Error::new(Kind::Io, "Raft has stopped").caused_by(e))?;
                self.view_of(&m)
            };
            if good(&view) {
                return Ok(view);
            }
            tokio::select! {
                r = metrics.changed() => r.map_err(|_| Error::new(Kind::Cancelled, "Raft has stopped"))?,
                // The sender lives as long as `self`.
                _ = contact.changed() => {}
            }
        }
    }

    /// Proposes a command and waits until it is applied here.
    ///
    /// # Errors
    /// [`Kind::NotLeader`], [`Kind::Timeout`], or the state machine's reason for refusing the
    /// command. After the first two, the command may still be applied.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandOutcome> {
        match tokio::time::timeout(PROPOSE_TIMEOUT, self.raft.client_write(command)).await {
            Err(_) => Err(Error::new(Kind::Timeout, "no majority of the masters agreed in time")),
            Ok(Ok(written)) => written.data.into_result(),
            Ok(Err(e)) => Err(self.write_error(e)),
        }
    }

    /// Converts an openraft write error into an [`Error`].
    pub(super) fn write_error(&self, e: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Error {
        match e {
            RaftError::APIError(ClientWriteError::ForwardToLeader(f) | ClientWriteError::LogEntryDiscarded(f)) => {
                let leader = f.leader_node.map(|p| p.addr).unwrap_or_default();
                Error::new(Kind::NotLeader, "this master is not the leader").with("leader", leader)
            }
            RaftError::APIError(
                e @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)),
            ) => Error::new(Kind::Unavailable, "the masters cannot be changed now").caused_by(e),
            RaftError::Fatal(e) => Error::new(Kind::Io, "Raft has stopped").caused_by(e),
        }
    }

    /// Confirms with a majority that this node is the leader, and waits until it has applied
    /// everything committed before the call.
    ///
    /// # Errors
    /// [`Kind::NotLeader`], [`Kind::Timeout`], or [`Kind::Io`] when Raft has stopped.
    pub(crate) async fn linearizable(&self) -> Result<()> {
        match tokio::time::timeout(PROPOSE_TIMEOUT, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Err(_) => Err(Error::new(Kind::Timeout, "no majority of the masters answered in time")),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(e))) => Err(Error::new(Kind::Io, "Raft has stopped").caused_by(e)),
            Ok(Err(RaftError::APIError(_))) => Err(self.not_leader()),
        }
    }

    /// Creates a new group. `members` maps each node id to its address and the id of its data
    /// directory.
    ///
    /// # Errors
    /// [`Kind::AlreadyExists`] if this node is already initialised.
    pub(crate) async fn initialise(&self, members: BTreeMap<u64, (String, u64)>) -> Result<()> {
        let nodes: BTreeMap<u64, Peer> =
            members.into_iter().map(|(id, (addr, store))| (id, Peer { addr, store })).collect();
        match self.raft.initialize(nodes).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(e)) => {
                Err(Error::new(Kind::AlreadyExists, "the group already exists").caused_by(e))
            }
            Err(RaftError::Fatal(e)) => Err(Error::new(Kind::Io, "Raft has stopped").caused_by(e)),
        }
    }

    /// Requests the identity of the master at `addr`.
    ///
    /// # Errors
    /// See [`Network::hello`].
    pub(crate) async fn hello(&self, addr: &str, deadline: Duration) -> Result<HelloReply> {
        self.network.hello(addr, deadline).await
    }

    /// Stops openraft.
    pub(crate) async fn shutdown(&self) {
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!(error = %e, "Raft did not shut down cleanly");
        }
    }
}

fn raft_config(tuning: &Tuning) -> Result<Config> {
    let ms = |d: Duration| d.as_millis() as u64;
    // An openraft follower first waits out the leader's lease (`election_timeout_max`), and then a
    // random time between the minimum and the maximum. With these values, the total is between 1
    // and 4/3 times `election`.
    let config = Config {
        cluster_name: "efc".into(),
        heartbeat_interval: ms(tuning.heartbeat),
        election_timeout_min: ms(tuning.election) / 3,
        election_timeout_max: ms(tuning.election) * 2 / 3,
        install_snapshot_timeout: ms(SNAPSHOT_TIMEOUT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_logs),
        // Keep some entries so that a follower that was briefly away needs no snapshot.
        max_in_snapshot_log_to_keep: tuning.snapshot_logs / 2,
        max_payload_entries: 256,
        // A former leader that campaigned as soon as it restarts would depose its successor.
        enable_leader_restore: Some(false),
        // So would a follower that has been paused or cut off.
        enable_pre_vote: Some(true),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|e| Error::new(Kind::Invalid, "--election must be above 3 times --heartbeat").caused_by(e))
}
