//! The calls about the pool of workers: its ring, its shares and its replicated writes.

use super::MasterService;
use super::convert::worker_id;
use crate::state::{self, Command, State, UploadOutcome, dataset::check_name};
use crate::status::worker_info;
use efc_common::id::{Incarnation, RingEpoch, SessionId};
use efc_common::lease::DirKey;
use efc_common::{Error, Kind, Result};
use efc_proto::control::check_replicas_request::Outcome;
use efc_proto::control::{
    CheckReplicasReply, CheckReplicasRequest, GetRingRequest, ReplicaSet, Revocation, RingReply, Share,
};
use std::time::Duration;

/// The maximum duration of a long poll for ring changes.
const POLL_MAX: Duration = Duration::from_secs(60);
/// How many waiting polls a change ends in a second. A thousand workers that restart would
/// otherwise keep the master from renewing sessions.
pub(super) const RING_NEWS_PER_SECOND: u64 = 4000;
const WEIGHT_MAX: u32 = 100;
const SHARE_DATASETS_MAX: usize = 1000;
const REPLICAS_MAX: usize = 16;

/// Returns the current ring in its wire format. If the caller has the epoch `known`, the reply may
/// hold only the changes.
pub(super) fn ring_reply(s: &State, known: Option<RingEpoch>) -> RingReply {
    let revocation =
        |(role, name, at_us): (&str, &str, u64)| Revocation { role: role.into(), name: name.into(), at_us };
    let mut reply = RingReply {
        revocations: s.certificates().revocations().map(revocation).collect(),
        epoch: s.epoch().0,
        draining: s.workers().filter(|w| !w.gone && w.is_draining()).map(worker_info).collect(),
        cluster: s.cluster().to_string(),
        ..RingReply::default()
    };
    let Some(changed) = known.and_then(|known| s.ring_changes(known)) else {
        return RingReply { members: s.workers().filter(|w| w.in_ring()).map(worker_info).collect(), ..reply };
    };
    for id in changed {
        match s.worker(id).filter(|w| w.in_ring()) {
            Some(worker) => reply.members.push(worker_info(worker)),
            None => reply.removed.push(id.0.clone()),
        }
    }
    RingReply { is_change: true, ..reply }
}

pub(super) fn share_wire(share: &state::Share) -> Share {
    let state::Share { name, datasets, reserve_bytes, limit_bytes, weight } = share.clone();
    Share { name, datasets, reserve_bytes, limit_bytes, weight }
}

impl MasterService {
    pub(super) async fn poll_ring(&self, r: GetRingRequest) -> Result<RingReply> {
        let mut epochs = self.node.epochs();
        let is_other = |s: &State| !r.cluster.is_empty() && !s.cluster().is_empty() && s.cluster() != r.cluster;
        let news = async {
            let _ = epochs.wait_for(|epoch| *epoch > r.known_epoch || self.node.read(is_other)).await;
            self.ring_news.take(1).await;
        };
        // A change ends all polls together, and the next ones should drift apart.
        let wait = Duration::from_millis(r.wait_ms).min(POLL_MAX);
        let wait = wait - wait.saturating_sub(POLL_MAX / 4).mul_f64(rand::random());
        tokio::select! {
            () = news => {}
            () = tokio::time::sleep(wait) => {}
            () = self.stop.stopped() => return Err(Error::new(Kind::Unavailable, "this master is stopping")),
        }
        // A whole ring is large, so a storm of new mounts takes turns with Raft's heartbeats.
        if r.known_epoch == 0 {
            let _turn = self.ring_turn.lock().await;
            tokio::task::yield_now().await;
        }
        let known = |s: &State| (r.takes_changes && r.cluster == s.cluster()).then_some(RingEpoch(r.known_epoch));
        Ok(self.node.read(|s| ring_reply(s, known(s))))
    }

    pub(super) async fn put_share(&self, author: &str, wire: Share) -> Result<Share> {
        self.node.require_leader()?;
        let Share { name, mut datasets, reserve_bytes, limit_bytes, weight } = wire;
        check_name("share", &name)?;
        datasets.sort_unstable();
        datasets.dedup();
        let invalid = |text: String| Err(Error::new(Kind::Invalid, text).with("share", &name));
        if datasets.len() > SHARE_DATASETS_MAX {
            return invalid(format!("a share has at most {SHARE_DATASETS_MAX} datasets"));
        }
        if !(1..=WEIGHT_MAX).contains(&weight) {
            return invalid(format!("the weight must be from 1 to {WEIGHT_MAX}"));
        }
        if limit_bytes != 0 && limit_bytes < reserve_bytes {
            return invalid("the limit must not be below the reservation".into());
        }
        let share = state::Share { name, datasets, reserve_bytes, limit_bytes, weight };
        self.telemetry.propose(Command::SetShare(share.clone()), author).await?;
        Ok(share_wire(&share))
    }

    pub(super) async fn put_replicas(&self, wire: ReplicaSet) -> Result<ReplicaSet> {
        self.node.require_leader()?;
        if wire.workers.len() > REPLICAS_MAX {
            return Err(Error::new(Kind::Invalid, format!("a replica set has at most {REPLICAS_MAX} workers")));
        }
        let prefix = DirKey::from_bytes(wire.prefix.clone())?.as_bytes().to_vec();
        let workers = wire.workers.iter().cloned().map(worker_id).collect::<Result<_>>()?;
        let session = SessionId(wire.session);
        let incarnation = Incarnation(wire.incarnation);
        let set = state::ReplicaSet { id: wire.id, prefix, workers };
        self.node.propose(Command::SetReplicas { session, incarnation, set }).await?;
        Ok(wire)
    }

    pub(super) async fn find_replicas(&self, asked: ReplicaSet) -> Result<ReplicaSet> {
        self.node.require_leader()?;
        self.node.linearizable().await?;
        Ok(self.node.read(|s| {
            let set = s.sessions().get(&SessionId(asked.session)).and_then(|session| session.replicas.as_ref());
            let workers = set.iter().flat_map(|set| &set.workers).map(|id| id.0.clone()).collect();
            ReplicaSet { id: set.map_or(0, |set| set.id), workers, uploaded: s.was_uploaded(asked.id), ..asked }
        }))
    }

    pub(super) async fn judge_replicas(&self, r: CheckReplicasRequest) -> Result<CheckReplicasReply> {
        self.node.require_leader()?;
        let worker = worker_id(r.worker)?;
        for set in &r.sets {
            let outcome = match set.outcome() {
                Outcome::Held => continue,
                Outcome::Uploaded => UploadOutcome::Uploaded,
                Outcome::Failed => UploadOutcome::Failed,
                Outcome::Refused => UploadOutcome::Refused,
                Outcome::Absent => UploadOutcome::Absent,
            };
            match self.telemetry.propose(Command::EndUpload { set: set.id, worker: worker.clone(), outcome }, "").await
            {
                Err(e) if !e.is(Kind::NotFound) => return Err(e),
                _ => self.lease_server.follow_sessions(),
            }
        }
        // The worker deletes data on this answer.
        self.node.linearizable().await?;
        Ok(self.node.read(|s| {
            let unneeded = r.sets.iter().filter(|set| !s.needs_replicas(&worker, SessionId(set.session), set.id));
            let upload = s.orphans_of(&worker).collect();
            let discard = unneeded.map(|set| set.id).collect();
            CheckReplicasReply { upload, discard, cluster: s.cluster().into() }
        }))
    }
}
