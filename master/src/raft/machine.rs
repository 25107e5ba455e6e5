//! The Raft state machine. It applies committed entries to the in-memory [`State`] and stores
//! snapshots on disk.
//!
//! Applying an entry does no disk I/O. After a crash, the state is rebuilt from the last snapshot
//! and the committed entries after it. Entries are only purged once a snapshot that covers them has
//! been synced.

use super::db::Db;
use super::types::{LogEntry, LogId, Snapshot, SnapshotMeta, Stored, TypeConfig};
use crate::state::{CommandOutcome, SessionChange, State, decode, encode};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use efc_trust::Trust;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use rocksdb::WriteBatch;
use std::io;
use std::sync::Arc;
use tokio::sync::{broadcast, watch};

/// The number of session changes buffered for the lease server. If the server falls further behind,
/// it restarts with a new leader epoch.
const SESSION_CHANGES_QUEUE: usize = 4096;

#[derive(Default)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: Stored,
}

struct MachineState {
    db: Db,
    applied: RwLock<Applied>,
    /// The last log id in the stored snapshot. The lock is held while a snapshot is written, on a
    /// blocking thread.
    ///
    /// This field prevents a race. This master starts to build a snapshot. Meanwhile, it installs a
    /// newer snapshot from the leader and purges the log up to that point. If the older snapshot
    /// then overwrote the newer one, the entries between the two would be lost.
    stored: Mutex<Option<LogId>>,
    /// The epoch of the workers' hash ring. A change wakes the long polls for the ring.
    epoch: watch::Sender<u64>,
    /// See [`State::dataset_changes`]. A change wakes the long polls for datasets.
    dataset_changes: watch::Sender<u64>,
    /// Reports the starts and ends of sessions to the lease server, in log order. Changes are sent
    /// while `applied` is locked.
    session_changes: broadcast::Sender<SessionChange>,
    /// Learns each revocation as soon as it is applied.
    trust: Trust,
}

/// A shared handle to the state machine.
#[derive(Clone)]
pub(crate) struct Machine {
    shared: Arc<MachineState>,
}

/// Encodes a snapshot for storage, as length-prefixed metadata followed by the state.
fn pack(meta: &SnapshotMeta, state: &[u8]) -> Result<Vec<u8>> {
    let head = encode(meta)?;
    let mut out = Vec::with_capacity(4 + head.len() + state.len());
    out.extend_from_slice(&(head.len() as u32).to_le_bytes());
    out.extend_from_slice(&head);
    out.extend_from_slice(state);
    Ok(out)
}

fn unpack(bytes: &[u8]) -> Result<(SnapshotMeta, &[u8])> {
    let cut = || Error::new(Kind::Corrupt, "the stored snapshot is truncated");
    let (len, rest) = bytes.split_first_chunk::<4>().ok_or_else(cut)?;
    let (head, state) = rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(cut)?;
    Ok((decode(head)?, state))
}

impl Machine {
    /// Loads the last snapshot from `db`, or starts with an empty state if there is none.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] if the snapshot does not parse.
    pub(crate) fn open(db: Db, trust: Trust) -> Result<Self> {
        let applied = match db.get_bytes("snapshot", b"current")? {
            None => Applied::default(),
            Some(bytes) => {
                let (meta, state) = unpack(&bytes)?;
                Applied { state: State::decode(state)?, last: meta.last_log_id, membership: meta.last_membership }
            }
        };
        let (epoch, _) = watch::channel(applied.state.epoch().0);
        let dataset_changes = watch::Sender::new(applied.state.dataset_changes());
        let stored = Mutex::new(applied.last);
        let (session_changes, _) = broadcast::channel(SESSION_CHANGES_QUEUE);
        trust.revoke(applied.state.certificates().revocations());
        let applied = RwLock::new(applied);
        Ok(Machine {
            shared: Arc::new(MachineState { db, applied, stored, epoch, dataset_changes, session_changes, trust }),
        })
    }

    /// Calls `f` with the applied state. `f` must be quick, because no entry can be applied while
    /// it runs.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&State) -> R) -> R {
        f(&self.shared.applied.read().state)
    }

    /// Subscribes to the ring epoch.
    pub(crate) fn epochs(&self) -> watch::Receiver<u64> {
        self.shared.epoch.subscribe()
    }

    /// Subscribes to the changes of datasets.
    pub(crate) fn dataset_changes(&self) -> watch::Receiver<u64> {
        self.shared.dataset_changes.subscribe()
    }

    /// Like `read`, but also returns a receiver for all session changes after the state that `f`
    /// saw.
    pub(crate) fn read_and_follow<R>(&self, f: impl FnOnce(&State) -> R) -> (R, broadcast::Receiver<SessionChange>) {
        let applied = self.shared.applied.read();
        (f(&applied.state), self.shared.session_changes.subscribe())
    }

    fn apply_entry(&self, entry: LogEntry) -> CommandOutcome {
        let mut a = self.shared.applied.write();
        a.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => CommandOutcome::Done,
            EntryPayload::Normal(command) => {
                let before = a.state.barred();
                let outcome = a.state.apply(&command);
                let barred = Some(a.state.barred()).filter(|now| *now != before).map(SessionChange::Barred);
                for change in barred.into_iter().chain(a.state.session_change(&command, &outcome)) {
                    // A follower has no receiver, so ignore the error.
                    let _ = self.shared.session_changes.send(change);
                }
                outcome
            }
            EntryPayload::Membership(membership) => {
                a.membership = Stored::new(Some(entry.log_id), membership);
                CommandOutcome::Done
            }
        }
    }

    /// Passes the applied revocations, ring epoch and datasets on to those who follow them.
    fn publish(&self) {
        let trust = &self.shared.trust;
        let epoch = self.read(|state| {
            if state.certificates().last_revocation_us() != trust.last_revocation_us() {
                trust.revoke(state.certificates().revocations());
            }
            state.epoch().0
        });
        self.shared.epoch.send_if_modified(|e| std::mem::replace(e, epoch) != epoch);
        let changes = self.read(State::dataset_changes);
        self.shared.dataset_changes.send_if_modified(|known| std::mem::replace(known, changes) != changes);
    }

    async fn store_snapshot(&self, meta: &SnapshotMeta, state: &[u8]) -> Result<()> {
        let bytes = pack(meta, state)?;
        let shared = self.shared.clone();
        let covers = meta.last_log_id;
        let write = move || {
            let mut stored = shared.stored.lock();
            if *stored > covers {
                return Ok(());
            }
            let mut batch = WriteBatch::default();
            batch.put_cf(shared.db.family("snapshot")?, b"current", bytes);
            shared.db.write(batch, true)?;
            *stored = covers;
            Ok(())
        };
        let ended = |e| Error::new(Kind::Io, "a snapshot write was aborted").caused_by(e);
        tokio::task::spawn_blocking(write).await.map_err(ended)?
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, bytes) = {
            let a = self.shared.applied.read();
            let meta = SnapshotMeta { last_log_id: a.last, last_membership: a.membership.clone() };
            (meta, a.state.encode().map_err(io::Error::other)?)
        };
        self.store_snapshot(&meta, &bytes).await.map_err(io::Error::other)?;
        Ok(Snapshot { meta, snapshot: bytes.into() })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Self;
    type SnapshotData = Bytes;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Stored)> {
        let a = self.shared.applied.read();
        Ok((a.last, a.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_entry(entry);
            // The proposer relies on the new ring and on a revocation as soon as it has its reply.
            self.publish();
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Bytes) -> io::Result<()> {
        let state = State::decode(&bytes).map_err(io::Error::other)?;
        self.store_snapshot(meta, &bytes).await.map_err(io::Error::other)?;
        tracing::info!(upto = meta.last_log_id.map_or(0, |l| l.index), "installed a snapshot from the leader");
        *self.shared.applied.write() =
            Applied { state, last: meta.last_log_id, membership: meta.last_membership.clone() };
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(bytes) = self.shared.db.get_bytes("snapshot", b"current").map_err(io::Error::other)? else {
            return Ok(None);
        };
        let (meta, state) = unpack(&bytes).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta, snapshot: Bytes::copy_from_slice(state) }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_store::LogStore;
    use super::*;
    use openraft::StorageError;
    use openraft::testing::log::{StoreBuilder, Suite};

    struct Stores;

    impl StoreBuilder<TypeConfig, LogStore, Machine, tempfile::TempDir> for Stores {
        async fn build(&self) -> std::result::Result<(tempfile::TempDir, LogStore, Machine), StorageError<TypeConfig>> {
            let dir = tempfile::tempdir().expect("dir");
            let (db, _) = Db::open(dir.path(), 1).expect("open");
            Ok((dir, LogStore::new(db.clone()), Machine::open(db, Trust::default()).expect("machine")))
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_storage_passes_the_openraft_suite() {
        Suite::test_all(Stores).await.expect("openraft's storage suite");
    }

    #[test]
    fn a_damaged_snapshot_is_an_error() {
        let meta = SnapshotMeta::default();
        let bytes = pack(&meta, b"x").expect("pack");
        assert_eq!(unpack(&bytes).expect("unpack"), (meta, &b"x"[..]));
        for n in 0..4 {
            assert!(unpack(&bytes[..n]).is_err());
        }
        assert!(unpack(&bytes[..10]).is_err());
    }
}
