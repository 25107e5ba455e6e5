//! Handles leadership changes, and expires workers and sessions that stop sending heartbeats.
//!
//! Every master runs the coordinator task, but only the leader's task acts. The leader keeps the
//! time of each last heartbeat in memory, without replicating it. When a heartbeat is overdue, the
//! leader proposes a Raft command that ends the sender's incarnation (its current lifetime).
//!
//! A worker or session may only expire if this leader was listening for heartbeats throughout the
//! grace period. The timers therefore restart after an election, and after this process was paused
//! or starved of CPU.

use crate::lease::LeaseServer;
use crate::raft::RaftNode;
use crate::state::{Command, CommandOutcome, State};
use crate::telemetry::Telemetry;
use efc_common::events::EventKind;
use efc_common::id::{Incarnation, SessionId, WorkerId};
use efc_common::metrics::gauge;
use efc_common::{Error, Kind, Result};
use efc_proto::control::WorkerLoad;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long heartbeats may be missing before their sender expires.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    /// The grace period for a worker.
    pub(crate) worker: Duration,
    /// The grace period for a session that does not use leases.
    pub(crate) session: Duration,
}

impl Grace {
    /// Returns the interval between checks for overdue heartbeats.
    fn tick(&self) -> Duration {
        (self.worker.min(self.session) / 20).clamp(Duration::from_millis(10), Duration::from_millis(500))
    }

    /// Returns the workers' heartbeat interval. It is short enough that a few heartbeats may be
    /// lost within the grace period.
    pub(crate) fn heartbeat(&self) -> Duration {
        // Workers learn of revocations from the replies, so the interval has an upper bound.
        (self.worker / 4).clamp(Duration::from_millis(20), Duration::from_secs(3))
    }
}

struct LastHeartbeat {
    incarnation: Incarnation,
    at: Instant,
    load: Option<WorkerLoad>,
}

#[derive(Default)]
struct Tables {
    workers: HashMap<WorkerId, LastHeartbeat>,
    sessions: HashMap<SessionId, LastHeartbeat>,
}

/// The last heartbeat of each worker and session. The gRPC services record heartbeats, and the
/// coordinator checks them.
#[derive(Default)]
pub(crate) struct Heartbeats {
    tables: Mutex<Tables>,
}

impl Heartbeats {
    /// Records a heartbeat from a worker.
    pub(crate) fn record_worker(&self, id: &WorkerId, incarnation: Incarnation, load: Option<WorkerLoad>) {
        self.tables.lock().workers.insert(id.clone(), LastHeartbeat { incarnation, at: Instant::now(), load });
    }

    /// Records a heartbeat from a session.
    pub(crate) fn record_session(&self, id: SessionId, incarnation: Incarnation) {
        self.tables.lock().sessions.insert(id, LastHeartbeat { incarnation, at: Instant::now(), load: None });
    }

    /// Returns the time since the last heartbeat of this worker incarnation, and the load that it
    /// reported.
    pub(crate) fn of_worker(&self, id: &WorkerId, incarnation: Incarnation) -> Option<(Duration, Option<WorkerLoad>)> {
        let t = self.tables.lock();
        t.workers.get(id).filter(|b| b.incarnation == incarnation).map(|b| (b.at.elapsed(), b.load))
    }

    /// Returns the sum of the workers' `WorkerLoad.removals`.
    pub(crate) fn removals(&self) -> u64 {
        let tables = self.tables.lock();
        tables.workers.values().filter_map(|beat| beat.load).fold(0, |sum, load| sum.wrapping_add(load.removals))
    }

    /// Returns the time since the last heartbeat of this session incarnation.
    pub(crate) fn of_session(&self, id: SessionId, incarnation: Incarnation) -> Option<Duration> {
        let t = self.tables.lock();
        t.sessions.get(&id).filter(|b| b.incarnation == incarnation).map(|b| b.at.elapsed())
    }

    fn forget_all(&self) {
        *self.tables.lock() = Tables::default();
    }

    /// Returns an expiry command for each overdue worker and session. A worker or session without a
    /// recorded heartbeat starts its grace period now.
    fn expiry_commands(&self, state: &State, grace: Grace, now: Instant) -> Vec<Command> {
        let mut t = self.tables.lock();
        let workers = state.workers().filter(|w| !w.gone).map(|w| (w.id.clone(), w.incarnation));
        let mut out: Vec<Command> = overdue(&mut t.workers, workers, grace.worker, now)
            .into_iter()
            .map(|(id, incarnation)| Command::ExpireWorker { id, incarnation })
            .collect();
        // The lease server expires sessions that use leases, with its own timeout.
        let sessions = state.sessions().values().filter(|s| s.lease_ms == 0).map(|s| (s.id, s.incarnation));
        out.extend(
            overdue(&mut t.sessions, sessions, grace.session, now)
                .into_iter()
                .map(|(session, incarnation)| Command::ExpireSession { session, incarnation, leader_epoch: 0 }),
        );
        out
    }
}

/// Returns the members of `living` whose heartbeat is older than `grace`. Also removes the entries
/// of `table` that are not in `living`.
fn overdue<K: Hash + Eq + Clone>(
    table: &mut HashMap<K, LastHeartbeat>,
    living: impl Iterator<Item = (K, Incarnation)>,
    grace: Duration,
    now: Instant,
) -> Vec<(K, Incarnation)> {
    let mut seen = HashMap::with_capacity(table.len());
    let mut out = Vec::new();
    for (key, incarnation) in living {
        let beat = match table.remove(&key) {
            Some(b) if b.incarnation == incarnation => b,
            // This incarnation has sent no heartbeat to this leader yet, or the table is out of
            // step with the applied state.
            _ => LastHeartbeat { incarnation, at: now, load: None },
        };
        if now.saturating_duration_since(beat.at) > grace {
            out.push((key.clone(), incarnation));
        }
        seen.insert(key, beat);
    }
    *table = seen;
    out
}

/// Runs the coordinator until its task is cancelled.
pub(crate) async fn run(
    telemetry: Arc<Telemetry>,
    heartbeats: Arc<Heartbeats>,
    lease_server: Arc<LeaseServer>,
    grace: Grace,
) {
    let node = telemetry.node.clone();
    let mut ticks = tokio::time::interval(grace.tick());
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut led: Option<u64> = None;
    let mut refused = false;
    let mut last = Instant::now();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            // React to winning an election immediately. After a failed attempt to start the leader
            // epoch, wait for the next tick.
            Ok(_) = node.wait(|v| v.leads), if led.is_none() && !refused => {}
        }
        let now = Instant::now();
        let gap = now - std::mem::replace(&mut last, now);
        let view = node.view();
        export_metrics(&node, view.term, view.applied, view.leads);
        if !view.leads {
            refused = false;
            lease_server.leave(&node.not_leader());
            if led.take().is_some() {
                tracing::info!(node = view.node, "no longer the leader");
            }
            continue;
        }
        if led != Some(view.term) || !lease_server.is_in_epoch(node.read(State::leader_epoch)) {
            // Apply everything that earlier leaders committed before deciding on any expiry.
            let taken = start_leader_epoch(&node, &lease_server).await;
            refused = taken.is_err();
            if let Err(e) = taken {
                tracing::debug!(error = %e, "not yet the leader");
                continue;
            }
            led = Some(view.term);
            heartbeats.forget_all();
            last = Instant::now();
            tracing::info!(node = view.node, term = view.term, "became the leader");
            telemetry.event(EventKind::Failover, &format!("Master {} became the leader.", view.node), "/nodes");
            continue;
        }
        if gap > grace.worker.min(grace.session) / 2 {
            tracing::warn!(
                gap_ms = gap.as_millis() as u64,
                "this master was stalled; restarting the grace period of all workers and clients"
            );
            heartbeats.forget_all();
        }
        let commands = node.read(|s| heartbeats.expiry_commands(s, grace, now));
        for c in commands {
            if !expire(&telemetry, c).await {
                break;
            }
        }
        // Do not mistake the time spent proposing commands for a stall.
        last = Instant::now();
    }
}

/// Prepares this master to act as the leader.
///
/// The first leader names the cluster. Every leader completes any membership change that its
/// predecessor left unfinished. The leader then opens the lease server with a new leader epoch, a
/// number that is unique to this period of leadership.
async fn start_leader_epoch(node: &RaftNode, lease_server: &LeaseServer) -> Result<()> {
    node.linearizable().await?;
    if node.read(|s| s.cluster().is_empty()) {
        let cluster = format!("{:016x}", rand::random::<u64>());
        node.propose(Command::Found { cluster }).await?;
        tracing::info!(cluster = node.read(|s| s.cluster().to_string()), "created the cluster");
    }
    if node.view().joint {
        node.finish_change().await?;
    }
    let CommandOutcome::EpochStarted { leader_epoch } = node.propose(Command::StartEpoch).await? else {
        return Err(Error::new(Kind::Io, "the state machine returned an unexpected outcome"));
    };
    lease_server.open(node, leader_epoch);
    Ok(())
}

/// Proposes an expiry command. Returns false if Raft cannot commit commands right now.
async fn expire(telemetry: &Telemetry, command: Command) -> bool {
    let what = match &command {
        Command::ExpireWorker { id, .. } => format!("worker {id}"),
        Command::ExpireSession { session, .. } => format!("session {session}"),
        other => format!("{other:?}"),
    };
    match telemetry.propose(command, "").await {
        Ok(_) => {
            tracing::warn!(
                epoch = telemetry.node.read(|s| s.epoch().0),
                "{what} expired because it stopped sending heartbeats"
            );
            true
        }
        // The worker or session has left or started a new incarnation in the meantime.
        Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotFound) => true,
        // The next tick retries if this master is still the leader.
        Err(e) => {
            tracing::debug!(error = %e, "{what} could not be expired");
            false
        }
    }
}

fn export_metrics(node: &RaftNode, term: u64, applied: u64, leads: bool) {
    let (live, draining, gone, sessions, epoch) = node.read(|s| {
        let count = |f: fn(&crate::state::WorkerRecord) -> bool| s.workers().filter(|w| f(w)).count();
        let live = count(|w| w.in_ring());
        let gone = count(|w| w.gone);
        (live, count(|w| !w.gone && w.is_draining()), gone, s.sessions().len(), s.epoch().0)
    });
    gauge!("efc_master_is_leader").set(if leads { 1.0 } else { 0.0 });
    gauge!("efc_master_term").set(term as f64);
    gauge!("efc_master_applied_index").set(applied as f64);
    for (state, n) in [("live", live), ("draining", draining), ("gone", gone)] {
        gauge!("efc_master_workers", "state" => state).set(n as f64);
    }
    gauge!("efc_master_orphaned_writes").set(node.read(State::orphan_count) as f64);
    gauge!("efc_master_sessions").set(sessions as f64);
    gauge!("efc_ring_epoch").set(epoch as f64);
}

/// Checks that a heartbeat comes from the worker's current incarnation. Returns whether the worker
/// is draining.
///
/// # Errors
/// [`Kind::NotFound`] or [`Kind::Stale`] if the worker must register again.
pub(crate) fn check_incarnation(state: &State, id: &WorkerId, incarnation: Incarnation) -> Result<bool> {
    let again = "register again";
    match state.worker(id) {
        None => Err(Error::new(Kind::NotFound, format!("worker `{id}` is unknown; {again}"))),
        Some(w) if w.incarnation != incarnation => Err(Error::new(
            Kind::Stale,
            format!("worker `{id}` has incarnation {}, not {incarnation}; {again}", w.incarnation),
        )),
        Some(w) if w.gone => Err(Error::new(Kind::Stale, format!("worker `{id}` was expired; {again}"))),
        Some(w) => Ok(w.is_draining()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Registration;

    fn state(workers: &[&str]) -> State {
        let mut s = State::default();
        for id in workers {
            s.apply(&Command::RegisterWorker(Registration {
                id: WorkerId((*id).into()),
                addr: "h:1".into(),
                unix: String::new(),
                host: String::new(),
                zone: String::new(),
                capacity_bytes: 1,
                metrics_addr: String::new(),
            }));
        }
        s
    }

    #[tokio::test(start_paused = true)]
    async fn silent_workers_and_sessions_expire_after_the_full_grace_period() {
        let grace = Grace { worker: Duration::from_secs(10), session: Duration::from_secs(30) };
        let heartbeats = Heartbeats::default();
        let mut s = state(&["a", "b"]);
        for lease_ms in [0, 1000] {
            s.apply(&Command::OpenSession {
                client: "c".into(),
                dataset: "d".into(),
                resume: SessionId(0),
                incarnation: Incarnation(0),
                lease_ms,
                owner: String::new(),
                export: String::new(),
            });
        }
        // Without any heartbeat, the grace period starts at the first check.
        assert_eq!(heartbeats.expiry_commands(&s, grace, Instant::now()), []);
        tokio::time::advance(Duration::from_secs(9)).await;
        heartbeats.record_worker(&WorkerId("a".into()), Incarnation(1), None);
        tokio::time::advance(Duration::from_secs(2)).await;
        let b = Command::ExpireWorker { id: WorkerId("b".into()), incarnation: Incarnation(2) };
        assert_eq!(heartbeats.expiry_commands(&s, grace, Instant::now()), std::slice::from_ref(&b));
        // An expired worker is not reported again.
        s.apply(&b);
        tokio::time::advance(Duration::from_secs(20)).await;
        let c = Command::ExpireSession { session: SessionId(1), incarnation: Incarnation(3), leader_epoch: 0 };
        let a = Command::ExpireWorker { id: WorkerId("a".into()), incarnation: Incarnation(1) };
        assert_eq!(heartbeats.expiry_commands(&s, grace, Instant::now()), [a, c]);
        // A new leader restarts all grace periods.
        heartbeats.forget_all();
        assert_eq!(heartbeats.expiry_commands(&s, grace, Instant::now()), []);
    }

    #[test]
    fn heartbeats_need_the_current_incarnation() {
        let mut s = state(&["a"]);
        let a = WorkerId("a".into());
        assert!(check_incarnation(&s, &a, Incarnation(1)).is_ok_and(|draining| !draining));
        assert!(check_incarnation(&s, &a, Incarnation(2)).is_err_and(|e| e.is(Kind::Stale)));
        assert!(check_incarnation(&s, &WorkerId("b".into()), Incarnation(1)).is_err_and(|e| e.is(Kind::NotFound)));
        s.apply(&Command::ExpireWorker { id: a.clone(), incarnation: Incarnation(1) });
        assert!(check_incarnation(&s, &a, Incarnation(1)).is_err_and(|e| e.is(Kind::Stale)));
    }
}
