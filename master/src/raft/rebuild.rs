//! Rebuilds a group that has lost its majority, from one survivor (decision 0029).
//!
//! Raft cannot do this safely, because the other masters may only be cut off. An administrator must
//! therefore ask for it. The survivor then plays a leader to itself, and commits its whole log and
//! a membership in which it is alone. The others join it like new masters.
//!
//! The old members may come back with data that the survivor never saw. Two rules keep them out:
//!
//! - The survivor takes a new store id, so it rejects all messages of the old group.
//! - Its term jumps into a later *generation*. The leader adds no master that has data of another
//!   generation, and a master that hears of a later generation sets its data aside.

use super::db::{DIRECTORY, StoreIdentity};
use super::group::{HELLO_TIMEOUT, voters_of};
use super::log_store::LogStore;
use super::node::RaftNode;
use super::types::{LogEntry, LogId, Peer, TypeConfig, Vote};
use crate::state::Command;
use efc_common::{Error, Kind, Result};
use efc_proto::control::HelloReply;
use futures::future::join_all;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogStorage;
use openraft::vote::leader_id_adv::CommittedLeaderId;
use openraft::{EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::timeout;

/// One election per second uses this many terms in thirty years.
const TERMS_PER_GENERATION: u64 = 1_000_000_000;
/// A rebuild skips a random number of generations, so that two rebuilds of one group differ.
const GENERATIONS_SKIPPED_MAX: u64 = 1000;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a number that only a rebuild increases.
pub(super) fn generation(term: u64) -> u64 {
    term / TERMS_PER_GENERATION
}

/// What has become of a group's voters.
#[derive(Default)]
pub(crate) struct Census {
    /// The voters that answer with the data directory that the group knows.
    intact: BTreeSet<u64>,
    /// The voters that do not answer.
    silent: BTreeSet<u64>,
    /// The sets of voters. There are two during a change, and a leader needs a majority of each.
    configurations: Vec<BTreeSet<u64>>,
    has_leader: bool,
}

impl Census {
    fn is_quorum(&self, nodes: &BTreeSet<u64>) -> bool {
        self.configurations.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }

    /// Returns whether there can be no leader, even if all silent masters come back.
    pub(crate) fn is_majority_lost(&self) -> bool {
        !self.has_leader && !self.is_quorum(&(&self.intact | &self.silent))
    }

    fn allow_rebuild(&self, assume_lost: bool) -> Result<()> {
        let refuse = |text: String| Err(Error::new(Kind::Busy, text));
        if self.has_leader || self.is_quorum(&self.intact) {
            return refuse("a majority of the masters has its data, so the group needs no rebuild".into());
        }
        if !self.is_majority_lost() && !assume_lost {
            return refuse(format!(
                "the masters {:?} do not answer and may still have a leader; start them, or make sure that they are \
                 switched off and add --assume-lost",
                self.silent
            ));
        }
        Ok(())
    }
}

impl RaftNode {
    /// Asks all voters that this node knows whether they still have their data.
    pub(crate) async fn census(&self) -> Census {
        let membership = self.membership();
        let peers = voters_of(&membership);
        let addr = |id: u64, peer: &Peer| if id == self.id { self.advertise.clone() } else { peer.addr.clone() };
        let addrs: Vec<String> = peers.iter().map(|(id, peer)| addr(*id, peer)).collect();
        let answers = join_all(addrs.iter().map(|addr| self.hello(addr, HELLO_TIMEOUT))).await;
        let mut census = Census { configurations: membership.get_joint_config().clone(), ..Census::default() };
        for ((id, peer), answer) in peers.iter().zip(answers) {
            let Some(hello) = answer.ok().filter(|hello| hello.node == *id) else {
                census.silent.insert(*id);
                continue;
            };
            census.has_leader |= hello.initialised && !hello.leaderless;
            census.intact.extend((hello.store == peer.store).then_some(*id));
        }
        census
    }

    /// Makes this node the only member of its group, and waits until it leads. `lease` is the
    /// lease period.
    ///
    /// # Errors
    /// [`Kind::Busy`] unless the group has lost its majority. Silent masters count as lost only if
    /// `assume_lost` is set.
    pub(crate) async fn rebuild(&self, assume_lost: bool, lease: Duration) -> Result<()> {
        let _turn = self.changing.try_acquire().map_err(|_| Error::new(Kind::Busy, "the group is being changed"))?;
        if self.read(|s| s.cluster().is_empty()) {
            return Err(Error::new(Kind::Invalid, "this master has no data to rebuild the group from"));
        }
        // Raft reports no members for a moment after its start, which would pass for a majority.
        let loaded = timeout(ELECTION_TIMEOUT, self.wait(|view| !view.masters.is_empty())).await;
        loaded.map_err(|_| Error::new(Kind::Timeout, "this master has not loaded its group"))??;
        self.census().await.allow_rebuild(assume_lost)?;
        // The old leader may have granted leases to sessions that this node has never heard of.
        tokio::time::sleep(lease).await;
        self.census().await.allow_rebuild(assume_lost)?;

        let identity = StoreIdentity::new(self.id);
        tokio::task::block_in_place(|| self.db.put("meta", b"identity", &identity, true))?;
        self.store.store(identity.store, SeqCst);
        let request = self.first_entries().await?;
        match self.raft.append_entries(request).await {
            Ok(Ok(_)) => {}
            other => return Err(Error::new(Kind::Io, format!("Raft refused the new group: {other:?}"))),
        }
        tracing::warn!(node = self.id, "an administrator has rebuilt the group from this master");
        let led = timeout(ELECTION_TIMEOUT, self.wait(|view| view.leads)).await;
        led.map_err(|_| Error::new(Kind::Timeout, "the group was rebuilt, but has no leader yet"))?.map(drop)
    }

    /// Returns the message with which a leader of a later generation would leave this node alone.
    async fn first_entries(&self) -> Result<AppendEntriesRequest<TypeConfig>> {
        let skipped = rand::random_range(1..=GENERATIONS_SKIPPED_MAX);
        let term = (generation(self.term().await?) + skipped) * TERMS_PER_GENERATION;
        let log = LogStore::new(self.db.clone()).get_log_state().await;
        let prev_log_id = log.map_err(|e| Error::new(Kind::Io, "cannot read the log").caused_by(e))?.last_log_id;
        let me = Peer { addr: self.advertise.clone(), store: self.identity().store };
        let alone = Membership::from(BTreeMap::from([(self.id, me)]));
        let payloads = [EntryPayload::Normal(Command::Rebuilt), EntryPayload::Membership(alone)];
        // No master has the id 0.
        let entry =
            |(payload, index)| LogEntry { log_id: LogId::new(CommittedLeaderId { term, node_id: 0 }, index), payload };
        let entries: Vec<LogEntry> =
            payloads.into_iter().zip(prev_log_id.map_or(0, |l| l.index + 1)..).map(entry).collect();
        let leader_commit = entries.last().map(|entry| entry.log_id);
        Ok(AppendEntriesRequest { vote: Vote::new_committed(term, 0), prev_log_id, entries, leader_commit })
    }

    /// Checks that the sender of `hello` has not rebuilt the group without this node. If it has,
    /// this sets the database aside, so that the next start begins empty.
    ///
    /// # Errors
    /// [`Kind::Stale`] in that case. The process must then exit.
    pub(crate) async fn check_generation(&self, hello: &HelloReply) -> Result<()> {
        let is_ours = self.read(|s| s.cluster().is_empty() || s.cluster() == hello.cluster);
        // A leader's first message raises the term, so check for data before reading the term.
        if !is_ours || !self.is_initialised().await? || generation(hello.term) <= generation(self.term().await?) {
            return Ok(());
        }
        let aside = self.dir.join(format!("{DIRECTORY}.superseded-{:016x}", self.identity().store));
        fs_err::rename(self.dir.join(DIRECTORY), &aside)?;
        let text = "the group was rebuilt without this master, so its old data was set aside; start it again to rejoin";
        Err(Error::new(Kind::Stale, text).with("path", aside.display()))
    }
}
