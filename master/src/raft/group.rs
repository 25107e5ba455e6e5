//! Adds, replaces and removes masters. Only the leader does this, one change at a time.
//!
//! A voter that lost its data directory must not vote under its old identity, because it has
//! forgotten its votes and the entries that it acknowledged. Each data directory therefore has a
//! random *store* id. The membership records this id, and every Raft message names the store id of
//! its recipient.
//!
//! A wiped node has a new store id. It rejects messages for the old id and is not a member, so it
//! neither votes nor starts elections. `add_master` removes the old voter using only the other
//! masters' votes. The wiped node is then added as a learner, and promoted once it has caught up.
//! To Raft, this is an ordinary removal and addition of two different servers (Ongaro's thesis,
//! chapter 4).

use super::node::RaftNode;
use super::rebuild::generation;
use super::types::Peer;
use efc_common::{Error, Kind, Result};
use futures::future::join_all;
use openraft::{ChangeMembers, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for a whole membership change, which may include sending a large snapshot.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Adds the master at `addr` as a voter. Does nothing if it already is one.
    ///
    /// # Errors
    /// - [`Kind::NotLeader`] on a follower.
    /// - [`Kind::Invalid`] if `addr` belongs to a different node or to another cluster.
    /// - [`Kind::Unavailable`] if `addr` is unreachable or another change is in progress.
    /// - [`Kind::Timeout`] if the master has not caught up in time. The call can be retried.
    pub(crate) async fn add_master(&self, id: u64, addr: &str) -> Result<()> {
        let _turn = self.begin_change()?;
        with_timeout(self.add(id, addr)).await
    }

    /// Removes a master from the group.
    ///
    /// # Errors
    /// [`Kind::NotFound`] for an unknown master, [`Kind::Invalid`] for the last voter, or
    /// [`Kind::Busy`] if the remaining masters would have no quorum. See also
    /// [`RaftNode::add_master`].
    pub(crate) async fn remove_master(&self, id: u64) -> Result<()> {
        let _turn = self.begin_change()?;
        with_timeout(self.remove(id)).await
    }

    /// Completes a membership change that an earlier leader started.
    ///
    /// # Errors
    /// See [`RaftNode::add_master`].
    pub(crate) async fn finish_change(&self) -> Result<()> {
        let _turn = self.begin_change()?;
        with_timeout(self.finish()).await
    }

    async fn finish(&self) -> Result<()> {
        let membership = self.membership();
        let [_, .., goal] = &membership.get_joint_config()[..] else { return Ok(()) };
        self.change(ChangeMembers::ReplaceAllVoters(goal.clone())).await
    }

    fn begin_change(&self) -> Result<tokio::sync::SemaphorePermit<'_>> {
        self.require_leader()?;
        self.changing
            .try_acquire()
            .map_err(|_| Error::new(Kind::Unavailable, "another membership change is in progress; try again"))
    }

    fn member(&self, id: u64) -> Option<(Peer, bool)> {
        let membership = self.membership();
        let peer = membership.get_node(&id)?.clone();
        let voter = membership.voter_ids().any(|v| v == id);
        Some((peer, voter))
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<()> {
        self.raft.change_membership(change, false).await.map_err(|e| self.write_error(e))?;
        Ok(())
    }

    async fn add(&self, id: u64, addr: &str) -> Result<()> {
        let who = self.identify(id, addr).await?;
        // An earlier attempt may have stopped halfway.
        self.finish().await?;
        let peer = Peer { addr: addr.to_string(), store: who };
        match self.member(id) {
            Some((old, true)) if old == peer => return Ok(()),
            Some((old, _)) if old.store == peer.store => {
                if old.addr != peer.addr {
                    tracing::info!(node = id, from = %old.addr, to = %addr, "a master has a new address");
                    self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]))).await?;
                }
            }
            Some(_) if id == self.id => {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("node {id} is this leader and cannot also be at `{addr}`"),
                ));
            }
            Some((old, voter)) => {
                self.replaceable(id, &old).await?;
                tracing::warn!(node = id, addr, "a master came back without its data; adding it again");
                self.expel(id, voter).await?;
                self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, peer)]))).await?;
            }
            None => {
                tracing::info!(node = id, addr, "adding a master");
                self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, peer)]))).await?;
            }
        }
        if self.member(id).is_some_and(|(_, voter)| voter) {
            return Ok(());
        }
        self.caught_up(id).await?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
        tracing::info!(node = id, addr, "the master is now a voter");
        Ok(())
    }

    /// Checks that the master at `addr` may join this cluster as node `id`, and returns its store
    /// id.
    async fn identify(&self, id: u64, addr: &str) -> Result<u64> {
        if id == 0 {
            return Err(Error::new(Kind::Invalid, "node ids begin at 1"));
        }
        if id == self.id && addr == self.advertise {
            return Ok(self.identity().store);
        }
        let who = self.hello(addr, HELLO_TIMEOUT).await?;
        if who.node != id {
            return Err(Error::new(Kind::Invalid, format!("the master at `{addr}` is node {}, not {id}", who.node)));
        }
        let cluster = self.read(|s| s.cluster().to_string());
        if !who.cluster.is_empty() && who.cluster != cluster {
            return Err(Error::new(
                Kind::Invalid,
                format!(
                    "node {id} has data of cluster {}; empty its data directory to add it to {cluster}",
                    who.cluster
                ),
            ));
        }
        if who.initialised && generation(who.term) != generation(self.term().await?) {
            let text = format!("node {id} has data from before the group was rebuilt, and must start again without it");
            return Err(Error::new(Kind::Stale, text));
        }
        Ok(who.store)
    }

    /// Fails if the existing member with this id is still running, so that a duplicate id cannot
    /// displace it.
    async fn replaceable(&self, id: u64, old: &Peer) -> Result<()> {
        match self.hello(&old.addr, HELLO_TIMEOUT).await {
            Ok(h) if h.node == id && h.store == old.store => Err(Error::new(
                Kind::Invalid,
                format!("node id {id} is in use by the master at `{}`; give the new one another --node-id", old.addr),
            )),
            _ => Ok(()),
        }
    }

    /// Waits until the learner has replicated the log up to its current end.
    async fn caught_up(&self, id: u64) -> Result<()> {
        let goal = self.view().last_log;
        let view = self.wait(|v| !v.leads || v.masters.iter().any(|m| m.node == id && m.matched >= goal)).await?;
        if view.leads { Ok(()) } else { Err(self.not_leader()) }
    }

    async fn expel(&self, id: u64, voter: bool) -> Result<()> {
        if !voter {
            return self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        self.check_remaining_quorum(id).await?;
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    async fn remove(&self, id: u64) -> Result<()> {
        let (peer, _) = self
            .member(id)
            .ok_or_else(|| Error::new(Kind::NotFound, format!("node {id} is not a master of this cluster")))?;
        // The unfinished change may be an earlier attempt at this same removal.
        self.finish().await?;
        if let Some((_, voter)) = self.member(id) {
            self.expel(id, voter).await?;
        }
        tracing::info!(node = id, addr = %peer.addr, "a master was removed");
        Ok(())
    }

    /// Checks that a majority of the other voters is reachable. Otherwise the removal could be
    /// neither completed nor undone.
    async fn check_remaining_quorum(&self, without: u64) -> Result<()> {
        let mut rest = voters_of(&self.membership());
        rest.retain(|(id, _)| *id != without);
        if rest.is_empty() {
            return Err(Error::new(Kind::Invalid, format!("node {without} is the only voter; add another first")));
        }
        let alive = join_all(rest.iter().map(|(id, peer)| async move {
            *id == self.id
                || self.hello(&peer.addr, HELLO_TIMEOUT).await.is_ok_and(|h| h.node == *id && h.store == peer.store)
        }))
        .await;
        let alive = alive.into_iter().filter(|a| *a).count();
        if alive * 2 > rest.len() {
            return Ok(());
        }
        Err(Error::new(
            Kind::Busy,
            format!(
                "without node {without} only {alive} of {} masters would be reachable, which is no majority; \
                 start the others first",
                rest.len()
            ),
        ))
    }
}

async fn with_timeout(change: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::time::timeout(CHANGE_TIMEOUT, change)
        .await
        .unwrap_or_else(|_| Err(Error::new(Kind::Timeout, "the membership change is still in progress; try again")))
}

pub(super) fn voters_of(membership: &Membership<u64, Peer>) -> Vec<(u64, Peer)> {
    membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?.clone()))).collect()
}
