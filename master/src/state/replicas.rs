//! Tracks which workers hold the files that a mount has acknowledged but not uploaded (decision
//! 0041).
//!
//! A *replica set* belongs to a session. When that session ends, the set becomes an *orphan*. One
//! of its workers at a time uploads it, and nobody gets a lease below its prefix meanwhile.

use super::command::RefusalKind;
use super::{CommandOutcome, SessionRecord, State};
use efc_common::id::{Incarnation, SessionId, WorkerId};
use efc_common::lease::DirKey;
use serde::{Deserialize, Serialize};

/// Beyond this many orphans, no session gets a new set. As many uploaded ones are remembered.
const ORPHANS_MAX: usize = 10_000;

/// The workers that hold the unflushed files of one session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaSet {
    pub(crate) id: u64,
    /// The bytes of the mounted directory's [`DirKey`].
    pub(crate) prefix: Vec<u8>,
    /// The first one that is alive uploads an orphan.
    pub(crate) workers: Vec<WorkerId>,
}

impl ReplicaSet {
    /// Returns the mounted directory.
    pub(crate) fn dir(&self) -> Option<DirKey> {
        DirKey::from_bytes(self.prefix.clone().into()).ok()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Orphan {
    set: ReplicaSet,
    /// The workers that cannot upload the set until somebody helps.
    refused: Vec<WorkerId>,
}

/// How a worker's attempt to upload an orphan has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UploadOutcome {
    Uploaded,
    /// The store did not answer.
    Failed,
    Refused,
    /// The worker does not have the set.
    Absent,
}

impl State {
    fn is_alive(&self, id: &WorkerId) -> bool {
        self.worker(id).is_some_and(|worker| !worker.gone)
    }

    /// Returns the number of orphans.
    pub(crate) fn orphan_count(&self) -> usize {
        self.orphans.len()
    }

    /// Returns the ids of the orphans that `worker` must upload now.
    pub(crate) fn orphans_of<'a>(&'a self, worker: &'a WorkerId) -> impl Iterator<Item = u64> + 'a {
        let uploads = move |set: &&ReplicaSet| set.workers.iter().find(|id| self.is_alive(id)) == Some(worker);
        self.orphans.values().map(|orphan| &orphan.set).filter(uploads).map(|set| set.id)
    }

    /// Returns whether workers have uploaded the set `id`. Its mount may come back and ask.
    pub(crate) fn was_uploaded(&self, id: u64) -> bool {
        self.uploaded.contains(&id)
    }

    /// Returns whether `worker` must keep the set `id` of `session`.
    pub(crate) fn needs_replicas(&self, worker: &WorkerId, session: SessionId, id: u64) -> bool {
        let living = self.sessions.get(&session).and_then(|s| s.replicas.as_ref()).filter(|set| set.id == id);
        living.or(self.orphans.get(&id).map(|orphan| &orphan.set)).is_some_and(|set| set.workers.contains(worker))
    }

    /// Returns the directories below which no lease may be granted. An orphan that no worker can
    /// upload bars nothing, because the wait would have no end.
    pub(crate) fn barred(&self) -> Vec<DirKey> {
        let has_hope = |o: &&Orphan| o.set.workers.iter().any(|id| self.is_alive(id) && !o.refused.contains(id));
        self.orphans.values().filter(has_hope).filter_map(|orphan| orphan.set.dir()).collect()
    }

    pub(super) fn set_replicas(&mut self, id: SessionId, incarnation: Incarnation, set: &ReplicaSet) -> CommandOutcome {
        let is_full = self.orphans.len() >= ORPHANS_MAX;
        // Whoever ends a session with the id of another's set would decide what becomes of it.
        let is_used_by =
            |other: &SessionRecord| other.id != id && other.replicas.as_ref().is_some_and(|s| s.id == set.id);
        if !set.workers.is_empty() && (self.orphans.contains_key(&set.id) || self.sessions.values().any(is_used_by)) {
            return CommandOutcome::refused(RefusalKind::AlreadyExists, "another mount has a replica set with this id");
        }
        match self.sessions.get_mut(&id) {
            None => CommandOutcome::refused(RefusalKind::NotFound, format!("session {id} is not open")),
            Some(s) if s.incarnation != incarnation => {
                CommandOutcome::refused(RefusalKind::Stale, format!("session {id} was taken over"))
            }
            Some(s) if is_full && s.replicas.is_none() && !set.workers.is_empty() => {
                CommandOutcome::refused(RefusalKind::Exhausted, "too many dead mounts have files that wait for upload")
            }
            Some(s) => {
                s.replicas = (!set.workers.is_empty()).then(|| set.clone());
                CommandOutcome::Done
            }
        }
    }

    pub(super) fn add_orphan(&mut self, set: ReplicaSet) {
        self.orphans.insert(set.id, Orphan { set, refused: Vec::new() });
    }

    /// Records the end of an attempt. After a failure, it is the next worker's turn.
    pub(super) fn end_upload(&mut self, id: u64, worker: &WorkerId, outcome: UploadOutcome) -> CommandOutcome {
        let Some(orphan) = self.orphans.get_mut(&id).filter(|orphan| orphan.set.workers.contains(worker)) else {
            return CommandOutcome::refused(RefusalKind::NotFound, "the worker does not hold such a replica set");
        };
        orphan.set.workers.retain(|other| other != worker);
        orphan.refused.retain(|other| other != worker);
        match outcome {
            UploadOutcome::Uploaded => orphan.set.workers.clear(),
            UploadOutcome::Failed | UploadOutcome::Refused => orphan.set.workers.push(worker.clone()),
            UploadOutcome::Absent => {}
        }
        orphan.refused.extend((outcome == UploadOutcome::Refused).then(|| worker.clone()));
        if orphan.set.workers.is_empty() {
            self.orphans.remove(&id);
        }
        if outcome == UploadOutcome::Uploaded {
            self.uploaded.push_back(id);
            self.uploaded.drain(..self.uploaded.len().saturating_sub(ORPHANS_MAX));
        }
        CommandOutcome::Done
    }

    /// Gives up on what `worker` holds of any orphan.
    pub(super) fn forget_replicas(&mut self, worker: &WorkerId) {
        for id in Vec::from_iter(self.orphans.keys().copied()) {
            self.end_upload(id, worker, UploadOutcome::Absent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Registration};

    #[test]
    fn an_orphan_has_one_uploader_and_bars_its_prefix_while_there_is_hope() {
        let mut s = State::default();
        let [a, b] = ["a", "b"].map(|id| WorkerId(id.into()));
        let register = |id: &WorkerId| {
            let (addr, unix, host, zone, metrics_addr) = Default::default();
            let id = id.clone();
            Command::RegisterWorker(Registration { id, addr, unix, host, zone, capacity_bytes: 1, metrics_addr })
        };
        let (client, dataset, resume, incarnation, owner) = Default::default();
        let session = SessionId(1);
        let set = ReplicaSet { id: 7, prefix: vec![0; 16], workers: vec![a.clone(), b.clone()] };
        s.apply(&Command::OpenSession {
            client,
            dataset,
            resume,
            incarnation,
            lease_ms: 1,
            owner,
            export: String::new(),
        });
        s.apply(&Command::SetReplicas { session, incarnation: Incarnation(1), set });
        let mut after = |command: Command| {
            s.apply(&command);
            ([&a, &b].map(|id| s.orphans_of(id).count()), s.barred().len(), s.needs_replicas(&b, session, 7))
        };
        let end = |worker: &WorkerId, outcome| Command::EndUpload { set: 7, worker: worker.clone(), outcome };
        after(register(&a));
        assert_eq!(after(register(&b)), ([0, 0], 0, true));
        assert_eq!(after(Command::ExpireSession { session, incarnation, leader_epoch: 0 }), ([1, 0], 1, true));
        assert_eq!(after(end(&a, UploadOutcome::Refused)), ([0, 1], 1, true));
        assert_eq!(after(Command::ExpireWorker { id: b.clone(), incarnation }), ([1, 0], 0, true));
        assert_eq!(after(register(&b)), ([0, 1], 1, true));
        assert_eq!(after(end(&b, UploadOutcome::Failed)), ([1, 0], 1, true));
        assert_eq!(after(end(&a, UploadOutcome::Uploaded)), ([0, 0], 0, false));
    }
}
