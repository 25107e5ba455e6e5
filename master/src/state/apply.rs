//! Applies committed Raft commands to the replicated state.
//!
//! Applying is deterministic and never fails. Every command has an outcome, including commands that
//! older versions wrote. A refused command changes nothing.
//!
//! An incarnation is one lifetime of a worker or session. A command that names an outdated
//! incarnation is refused, and incarnation 0 matches any.

use super::command::RefusalKind;
use super::{Command, CommandOutcome, Dataset, Registration, SessionChange, SessionRecord, State, WorkerRecord};
use efc_common::id::{Incarnation, SessionId, WorkerId};
use efc_trust::Role;

/// These limits keep the state small. The state is held in memory and sent whole in snapshots.
const WORKERS_MAX: usize = 10_000;
const DATASETS_MAX: usize = 10_000;
const SESSIONS_MAX: usize = 100_000;
/// The number of departed workers that stay visible to administrators.
const GONE_MAX: usize = 256;

impl State {
    /// Applies one command.
    pub(crate) fn apply(&mut self, command: &Command) -> CommandOutcome {
        match command {
            Command::Found { cluster } => self.found(cluster),
            Command::RegisterWorker(r) => self.register(r),
            Command::DrainWorker { id, incarnation, draining } => self.drain(id, *incarnation, *draining),
            Command::LeaveWorker { id, incarnation } => self.leave(id, *incarnation, false),
            Command::ExpireWorker { id, incarnation } => self.leave(id, *incarnation, true),
            Command::ForgetWorker { id, at_us } => self.forget(id, *at_us),
            Command::CreateDataset(d) => self.create_dataset(d),
            Command::DeleteDataset { name } => self.delete_dataset(name),
            Command::MakeSecrets(made) => {
                let wanted = self.without_secret();
                for (id, secret) in made.iter().filter(|(id, _)| wanted.contains(id)) {
                    self.secrets.entry(*id).or_insert_with(|| secret.clone());
                }
                CommandOutcome::Done
            }
            Command::OpenSession { client, dataset, resume, incarnation, lease_ms, owner, export } => {
                let opened = SessionRecord {
                    id: *resume,
                    incarnation: *incarnation,
                    client: client.clone(),
                    dataset: dataset.clone(),
                    lease_ms: *lease_ms,
                    owner: owner.clone(),
                    export: export.clone(),
                    replicas: None,
                };
                self.open_session(opened)
            }
            Command::CloseSession { session, incarnation } => self.end_session(*session, *incarnation),
            Command::ExpireSession { leader_epoch, .. } if *leader_epoch != 0 && *leader_epoch != self.leader_epoch => {
                CommandOutcome::refused(
                    RefusalKind::Stale,
                    format!("leader epoch {leader_epoch} has ended; the current one is {}", self.leader_epoch),
                )
            }
            Command::ExpireSession { session, incarnation, .. } => self.end_session(*session, *incarnation),
            Command::CreateVolume(volume) => self.create_volume(volume),
            Command::ChangeVolume { name, limit, io_limits } => self.change_volume(name, *limit, *io_limits),
            Command::DeleteVolume { name } => self.delete_volume(name),
            Command::CountVolumes(reports) => self.count_volumes(reports),
            Command::Revoke { roles, name, at_us } => self.revoke(roles, name, *at_us),
            Command::SpendToken { token, now } => self.spend_token(token, *now),
            Command::Restore { progress, items } => self.restore(progress, items),
            Command::SetShare(share) => self.set_share(share),
            Command::DeleteShare { name } => self.delete_share(name),
            Command::SetReplicas { session, incarnation, set } => self.set_replicas(*session, *incarnation, set),
            Command::EndUpload { set, worker, outcome } => self.end_upload(*set, worker, *outcome),
            Command::CreateSnapshot(snapshot) => self.create_snapshot(snapshot),
            Command::DeleteSnapshot { dataset, name } => self.delete_snapshot(dataset, name),
            Command::RecordMirrorRun(run) => self.record_mirror_run(run),
            Command::ChangeDataset(d) => self.change_dataset(d),
            Command::AddPin(pin) => self.add_pin(pin),
            Command::RemovePins(place) => self.remove_pins(place),
            Command::Rebuilt => self.skip_lost_numbers(),
            Command::StartEpoch => {
                self.leader_epoch += 1;
                CommandOutcome::EpochStarted { leader_epoch: self.leader_epoch }
            }
        }
    }

    /// Returns the session change that a just-applied command caused, for the lease server. The
    /// lease server tracks only sessions that use leases, so a session opened without leases is
    /// reported as ended.
    pub(crate) fn session_change(&self, command: &Command, outcome: &CommandOutcome) -> Option<SessionChange> {
        match (command, outcome) {
            (Command::OpenSession { lease_ms: 0, .. }, CommandOutcome::Session { session, incarnation }) => {
                Some(SessionChange::Ended(*session, *incarnation))
            }
            (Command::OpenSession { .. }, CommandOutcome::Session { session, incarnation }) => {
                Some(SessionChange::Begun(*session, *incarnation))
            }
            // The session's record is gone, so report the highest incarnation issued so far. The
            // session's own incarnation cannot be higher.
            (Command::CloseSession { session, .. } | Command::ExpireSession { session, .. }, CommandOutcome::Done) => {
                Some(SessionChange::Ended(*session, Incarnation(self.last_incarnation)))
            }
            _ => None,
        }
    }

    fn found(&mut self, cluster: &str) -> CommandOutcome {
        if self.cluster.is_empty() {
            self.cluster = cluster.into();
            // Every cluster numbers its sessions from 1. A client from another cluster (or from
            // before the masters lost their state) could therefore name someone else's session.
            // Resuming also needs the right incarnation, so each cluster starts its incarnations at
            // a random offset below 2^52.
            self.last_incarnation += u64::from_str_radix(cluster, 16).unwrap_or(0) >> 12;
        }
        CommandOutcome::Done
    }

    fn next_incarnation(&mut self) -> Incarnation {
        self.last_incarnation += 1;
        Incarnation(self.last_incarnation)
    }

    /// Inserts, replaces or removes a worker, and increases the ring epoch if the ring changed. All
    /// changes to `workers` go through here.
    pub(super) fn put_worker(&mut self, id: &WorkerId, new: Option<WorkerRecord>) -> CommandOutcome {
        let incarnation = new.as_ref().map_or(Incarnation(0), |w| w.incarnation);
        let old = match new.clone() {
            Some(w) => self.workers.insert(id.clone(), w),
            None => self.workers.remove(id),
        };
        if old.filter(WorkerRecord::in_ring) != new.filter(WorkerRecord::in_ring) {
            self.epoch.0 += 1;
            self.ring_log.push(self.epoch, id);
        }
        CommandOutcome::Worker { incarnation, epoch: self.epoch }
    }

    fn register(&mut self, r: &Registration) -> CommandOutcome {
        let draining = match self.workers.get(&r.id) {
            Some(old) => old.draining,
            None if self.workers.len() >= WORKERS_MAX => {
                return CommandOutcome::refused(
                    RefusalKind::Exhausted,
                    format!("the cluster has {WORKERS_MAX} workers already"),
                );
            }
            None => false,
        };
        let worker = WorkerRecord {
            id: r.id.clone(),
            incarnation: self.next_incarnation(),
            addr: r.addr.clone(),
            unix: r.unix.clone(),
            host: r.host.clone(),
            zone: r.zone.clone(),
            capacity_bytes: r.capacity_bytes,
            metrics_addr: r.metrics_addr.clone(),
            gone: false,
            draining,
            leaving: false,
            has_expired: false,
        };
        self.put_worker(&r.id, Some(worker))
    }

    /// Returns a copy of the worker, or a refusal if it is unknown or has a different incarnation.
    fn current_worker(&self, id: &WorkerId, incarnation: Incarnation) -> Result<WorkerRecord, CommandOutcome> {
        let Some(w) = self.workers.get(id) else {
            return Err(CommandOutcome::refused(
                RefusalKind::NotFound,
                format!("worker `{id}` is unknown; `efc workers` lists all"),
            ));
        };
        if incarnation.0 != 0 && w.incarnation != incarnation {
            return Err(CommandOutcome::refused(
                RefusalKind::Stale,
                format!("worker `{id}` has incarnation {}, not {incarnation}: register again", w.incarnation),
            ));
        }
        Ok(w.clone())
    }

    fn drain(&mut self, id: &WorkerId, incarnation: Incarnation, draining: bool) -> CommandOutcome {
        match self.current_worker(id, incarnation) {
            Err(refused) => refused,
            Ok(w) if incarnation.0 == 0 => self.put_worker(id, Some(WorkerRecord { draining, ..w })),
            Ok(w) => self.put_worker(id, Some(WorkerRecord { leaving: draining, ..w })),
        }
    }

    fn leave(&mut self, id: &WorkerId, incarnation: Incarnation, has_expired: bool) -> CommandOutcome {
        match self.current_worker(id, incarnation) {
            Err(refused) => refused,
            Ok(w) => {
                let outcome = self.put_worker(id, Some(WorkerRecord { gone: true, has_expired, ..w }));
                self.prune_gone();
                outcome
            }
        }
    }

    fn forget(&mut self, id: &WorkerId, at_us: u64) -> CommandOutcome {
        match self.current_worker(id, Incarnation(0)) {
            Err(refused) => refused,
            Ok(w) if !w.gone => CommandOutcome::refused(
                RefusalKind::Busy,
                format!("worker `{id}` is alive; stop it, or wait until it expires, then forget it"),
            ),
            Ok(_) if at_us == 0 => self.put_worker(id, None),
            Ok(_) => match self.certificates.revoke(&[Role::Worker.to_string()], &id.0, at_us) {
                Ok(()) => {
                    self.forget_replicas(id);
                    self.put_worker(id, None)
                }
                Err(refused) => refused,
            },
        }
    }

    /// Removes the oldest departed workers, so that workers with ever-changing names cannot fill up
    /// the state.
    fn prune_gone(&mut self) {
        while self.workers.values().filter(|w| w.gone).count() > GONE_MAX {
            let oldest = self.workers.values().filter(|w| w.gone).min_by_key(|w| w.incarnation).map(|w| w.id.clone());
            match oldest {
                Some(id) => self.put_worker(&id, None),
                None => return,
            };
        }
    }

    fn create_dataset(&mut self, d: &Dataset) -> CommandOutcome {
        if let Some(old) = self.datasets.get(&d.name) {
            let same = Dataset { id: old.id, created_ms: old.created_ms, revision: old.revision, ..d.clone() } == *old;
            return match same {
                true => CommandOutcome::Dataset(old.clone()),
                false => CommandOutcome::refused(
                    RefusalKind::AlreadyExists,
                    format!(
                        "dataset `{}` exists with other contents; change it with `efc dataset set`, or delete it first",
                        d.name
                    ),
                ),
            };
        }
        if self.datasets.len() >= DATASETS_MAX {
            return CommandOutcome::refused(
                RefusalKind::Exhausted,
                format!("the cluster has {DATASETS_MAX} datasets already"),
            );
        }
        self.last_dataset += 1;
        let made = Dataset { id: self.last_dataset, ..d.clone() };
        self.datasets.insert(made.name.clone(), made.clone());
        CommandOutcome::Dataset(made)
    }

    fn change_dataset(&mut self, d: &Dataset) -> CommandOutcome {
        let Some(old) = self.datasets.get_mut(&d.name).filter(|old| old.id == d.id) else {
            return CommandOutcome::refused(RefusalKind::NotFound, format!("dataset `{}` does not exist", d.name));
        };
        let new = Dataset { created_ms: old.created_ms, revision: old.revision, ..d.clone() };
        // That also covers a retry whose first attempt has succeeded.
        if new == *old {
            return CommandOutcome::Dataset(new);
        }
        if old.revision != d.revision {
            let text = format!("somebody has changed dataset `{}` meanwhile; look at it, and try again", d.name);
            return CommandOutcome::refused(RefusalKind::Stale, text);
        }
        *old = Dataset { revision: new.revision + 1, ..new };
        self.edits += 1;
        CommandOutcome::Dataset(old.clone())
    }

    fn delete_dataset(&mut self, name: &str) -> CommandOutcome {
        let users = self.sessions.values().filter(|s| efc_common::snapshot::split(&s.dataset).0 == name).count();
        if users > 0 {
            return CommandOutcome::refused(
                RefusalKind::Busy,
                format!("dataset `{name}` is mounted by {users} clients; unmount them"),
            );
        }
        match self.datasets.remove(name) {
            Some(d) => {
                self.secrets.remove(&d.id);
                self.mirror_runs.remove(&d.id);
                self.snapshots.remove(name);
                self.leave_share(name);
                self.remove_pins_if(|pin| pin.target.dataset == name);
                CommandOutcome::Dataset(d)
            }
            None => CommandOutcome::refused(RefusalKind::NotFound, format!("dataset `{name}` does not exist")),
        }
    }

    /// Opens or resumes a session. When resuming, `opened.incarnation` is the incarnation that the
    /// caller expects to replace.
    fn open_session(&mut self, opened: SessionRecord) -> CommandOutcome {
        let resume = opened.id;
        let knows = opened.incarnation;
        let known = match self.sessions.get(&resume) {
            Some(s) if knows.0 != 0 && s.incarnation != knows => {
                return CommandOutcome::refused(
                    RefusalKind::Stale,
                    format!("session {resume} has incarnation {}, not {knows}", s.incarnation),
                );
            }
            None if knows.0 != 0 => {
                return CommandOutcome::refused(RefusalKind::NotFound, format!("session {resume} is not open"));
            }
            found => found.is_some(),
        };
        if !known && self.sessions.len() >= SESSIONS_MAX {
            return CommandOutcome::refused(
                RefusalKind::Exhausted,
                format!("the cluster has {SESSIONS_MAX} client sessions already"),
            );
        }
        let id = match known {
            true => resume,
            false => {
                self.last_session += 1;
                SessionId(self.last_session)
            }
        };
        let incarnation = self.next_incarnation();
        let replicas = self.sessions.remove(&id).and_then(|old| old.replicas);
        self.sessions.insert(id, SessionRecord { id, incarnation, replicas, ..opened });
        CommandOutcome::Session { session: id, incarnation }
    }

    fn end_session(&mut self, id: SessionId, incarnation: Incarnation) -> CommandOutcome {
        match self.sessions.get(&id) {
            None => CommandOutcome::refused(RefusalKind::NotFound, format!("session {id} is not open")),
            Some(s) if incarnation.0 != 0 && s.incarnation != incarnation => {
                CommandOutcome::refused(RefusalKind::Stale, format!("session {id} was taken over"))
            }
            Some(_) => {
                if let Some(set) = self.sessions.remove(&id).and_then(|ended| ended.replicas) {
                    self.add_orphan(set);
                }
                CommandOutcome::Done
            }
        }
    }
}
