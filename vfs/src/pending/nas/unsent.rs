//! Gives up changes that the server will never take, and saves their data for the operator.
//!
//! Each file's data goes to a sparse file below `unsent` in the staging directory, at its own
//! offsets. A text file next to it has the path, the error and the written ranges.

use super::op::{Operation, Place};
use super::records::{Failure, Records};
use super::send::is_overtaken;
use super::state::LogState;
use super::{LogCore, STEPS_MAX};
use crate::Config;
use crate::pending::false_marker_error;
use bytes::Bytes;
use efc_common::metrics::counter;
use efc_common::node::{HIDDEN_PREFIX, Time};
use efc_common::order::may_mark_complete;
use efc_common::{Error, Kind, Result};
use efc_proto::convert;
use efc_proto::state::{Deferred, deferred};
use fs_err::os::unix::fs::{FileExt, OpenOptionsExt};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tracing::error;

/// The place for the data of changes that were given up.
pub(super) struct Unsent {
    dir: PathBuf,
    /// How many bytes this process may still save.
    room: AtomicU64,
    /// Each save holds it shared, so that an exit can wait for them.
    pub(super) saving: Arc<RwLock<()>>,
}

/// Operations that have left the log, but whose records and data still exist.
pub(super) struct Abandoned {
    path: String,
    operations: Vec<Operation>,
    _saving: Option<OwnedRwLockReadGuard<()>>,
}

impl Unsent {
    pub(super) fn new(config: &Config) -> Unsent {
        Unsent { dir: config.staging_dir.join("unsent"), room: config.staging_bytes.into(), saving: Arc::default() }
    }

    /// Saves any written data, and returns the path of its file.
    fn save(&self, records: &Records, abandoned: &Abandoned, why: &Error) -> Result<Option<PathBuf>> {
        let windows = Vec::from_iter(abandoned.operations.iter().filter_map(Operation::window));
        if windows.is_empty() {
            return Ok(None);
        }
        let bytes: u64 = abandoned.operations.iter().map(Operation::bytes).sum();
        if self.room.try_update(Relaxed, Relaxed, |room| room.checked_sub(bytes)).is_err() {
            return Err(Error::new(Kind::NoSpace, "the data that was saved earlier has used up `staging_size`"));
        }
        fs_err::create_dir_all(&self.dir)?;
        let path = self.dir.join(format!("{}-{:08x}", Time::now().secs, rand::random::<u32>()));
        let create = |path: &PathBuf| fs_err::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let data = create(&path)?;
        let mut about = format!("path: {}\nerror: {why}\n", abandoned.path);
        for window in windows {
            for (offset, part) in records.read(window, &(0..u64::MAX))? {
                data.write_all_at(&part, offset)?;
                about += &format!("written: {offset}..{}\n", offset + part.len() as u64);
            }
        }
        create(&path.with_extension("txt"))?.write_all(about.as_bytes())?;
        data.sync_all()?;
        Ok(Some(path))
    }
}

impl LogCore {
    /// Returns the path of the node `id` within the mount, for messages.
    pub(super) fn path(&self, state: &LogState, id: u64) -> String {
        let inode = state.nodes.get(&id).map_or(0, |node| node.inode);
        let owner = self.owner.get();
        let place = state.operations(id).flat_map(Operation::names).map(|(at, _)| at).last();
        let by_name = place.and_then(|at| Some((owner?.dir_path(&at.dir)?, String::from_utf8_lossy(&at.name))));
        let by_name = by_name.map(|(dir, name)| format!("{}/{name}", dir.trim_end_matches('/')));
        by_name.or_else(|| owner?.path(inode)).unwrap_or_else(|| format!("/(file {id})"))
    }

    /// Returns whether the server has refused a change to the node at `locator`.
    pub(super) fn has_failed(&self, locator: &Bytes) -> bool {
        let state = self.state.lock();
        let Some(id) = state.id_of(locator) else { return false };
        state.queue.refused > 0 && state.queue.steps.values().any(|step| step.id == id && step.failures > 0)
    }

    /// Arranges for somebody to get the error `e` about the node `id`.
    pub(super) fn report(&self, state: &mut LogState, id: u64, e: &Error) {
        let path = self.path(state, id);
        let number = state.next_number();
        let e = e.share().with("path", &path);
        let Some(node) = state.nodes.get_mut(&id) else { return };
        let wire = node.view.as_ref().map(convert::node_to_wire);
        let what = deferred::What::Failure(e.to_string());
        self.records.put(|| Deferred { number, user: None, node: wire, what: Some(what) });
        let failure = Arc::new(Failure { error: e, number, records: self.records.clone() });
        node.lost = node.is_open().then(|| failure.clone());
        if self.writes_back && (node.is_closed || !node.is_open()) {
            if is_overtaken(&failure.error) && state.overtaken.len() < STEPS_MAX {
                state.overtaken.push((path, Time::now()));
            }
            state.refusal.get_or_insert(failure);
        }
    }

    /// Returns whether the new file `id`, at `at`, may be a marker for one that another client has
    /// overtaken.
    pub(super) fn is_false_marker(&self, id: u64, at: &Place) -> bool {
        let view = self.state.lock().nodes.get(&id).and_then(|node| node.view.clone());
        view.is_some_and(|view| view.attr.size == 0 && self.check_marker(at, view.attr.ctime).is_err())
    }

    /// Fails if a name that a program has `made` may mark a file as complete that another client
    /// has overtaken.
    pub(super) fn check_marker(&self, at: &Place, made: Time) -> Result<()> {
        let state = self.state.lock();
        if state.overtaken.is_empty() || at.name.starts_with(HIDDEN_PREFIX) {
            return Ok(());
        }
        let path = self.owner.get().and_then(|owner| owner.dir_path(&at.dir)).unwrap_or_default();
        let dir = format!("{}/", path.trim_end_matches('/')).into_bytes();
        match state.overtaken.iter().any(|(lost, at)| may_mark_complete((&dir, made.secs), (lost.as_bytes(), at.secs)))
        {
            true => Err(false_marker_error(&dir)),
            false => Ok(()),
        }
    }

    /// Makes the file system fetch again what `operations` were expected to change.
    pub(super) fn outdate(&self, inode: u64, operations: &[Operation]) {
        self.owner.get().inspect(|owner| owner.outdate(inode, &Operation::dirs(operations)));
    }

    /// Takes the operations of the node `id` out of the log. None of them may be running.
    pub(super) fn abandon(&self, state: &mut LogState, id: u64) -> Abandoned {
        let path = self.path(state, id);
        let operations = state.take(id, &self.records);
        state.nodes.get(&id).inspect(|node| self.outdate(node.inode, &operations));
        Abandoned { path, operations, _saving: self.unsent.saving.clone().try_read_owned().ok() }
    }

    /// Saves the data of abandoned operations, and then frees them.
    pub(super) async fn set_aside(self: &Arc<Self>, abandoned: Abandoned, why: Error) {
        counter!("efc_nfs_delayed_errors_total", "outcome" => "given_up").increment(1);
        let log = self.clone();
        let work = move || {
            let path = &abandoned.path;
            match log.unsent.save(&log.records, &abandoned, &why) {
                Ok(None) => error!(path, error = %why, "giving up a change that the server lacks"),
                Ok(Some(saved)) => error!(path, error = %why, ?saved, "giving up data that the server lacks"),
                Err(e) => error!(path, error = %why, cause = %e, "losing data that the server lacks"),
            }
            for operation in &abandoned.operations {
                log.records.remove(operation.number);
            }
            log.records.commit(&abandoned.operations);
        };
        // It fails only while the runtime stops.
        let _ = tokio::task::spawn_blocking(work).await;
    }

    /// Gives up the operations of the node `id`. If their loss `is_known`, only a program that has
    /// the file open is told.
    ///
    /// # Errors
    /// Returns [`Kind::Busy`] if one of them is being sent.
    pub(super) async fn give_up(self: &Arc<Self>, id: u64, why: Error, is_known: bool) -> Result<()> {
        let abandoned = {
            let mut state = self.state.lock();
            if state.queue.is_sending(id) {
                return Err(Error::new(Kind::Busy, "the changes to the file are being sent; try again"));
            }
            let was_refused = state.refusal.is_some();
            self.report(&mut state, id, &why);
            if is_known && !was_refused {
                state.refusal = None;
            }
            let abandoned = self.abandon(&mut state, id);
            self.start_steps(&mut state);
            abandoned
        };
        self.progress.send_replace(());
        self.set_aside(abandoned, why).await;
        Ok(())
    }

    /// Without `writeback`, gives up the failed files that are no longer open. Their `close` has
    /// reported the error, so nobody expects the data to arrive later.
    pub(super) async fn give_up_released(self: &Arc<Self>) {
        let failed = {
            let state = self.state.lock();
            let steps = state.queue.steps.values().take_while(|_| !self.writes_back && state.queue.refused > 0);
            let released = steps.filter(|step| state.nodes.get(&step.id).is_some_and(|node| !node.is_open()));
            Vec::from_iter(released.filter_map(|step| Some((step.id, step.error()?.share()))))
        };
        for (id, e) in failed {
            // If it has started again, it ends by itself or comes back here.
            let _ = self.give_up(id, e, true).await;
        }
    }
}
