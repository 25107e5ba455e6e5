//! Implements [`Tree`] and [`ChangeLog`] for [`NasLog`].
//!
//! A change through the tree reaches the server before it returns. It first waits for the deferred
//! changes that it must not overtake.

use super::op::{Operation, Place};
use super::queue::{Key, Step};
use super::rules::Deferral;
use super::state::LogState;
use super::view::LoggedFile;
use super::{NasLog, bytes_max};
use crate::errors::absent_is_none;
use crate::inodes::Inode;
use crate::journal::Journal;
use crate::pending::{Ahead, ChangeLog, Lifecycle, LogOwner, Pending, Proposal, Quirks, Rename, WriteState};
use crate::pending::{FINAL_FLUSH_TIMEOUT, RESUME_TIMEOUT, flush_patiently, is_upload};
use crate::pending::{Unflushed, Wanted};
use crate::users::Users;
use crate::{Keeper, MemoryShares, SourceItem};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::tree::{Change, DynTree, NewKind, NewNode, OpenFile, RenameMode, Tree};
use efc_backend::{Backend, Right};
use efc_common::node::{HIDDEN_PREFIX, Node, Time};
use efc_common::order::Class;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tracing::warn;

/// Returns the class of a rename or a link to `name`. Hiding an open file is a part of its removal.
fn naming(name: &[u8]) -> Class {
    if name.starts_with(HIDDEN_PREFIX) && !is_upload(name) { Class::Removal } else { Class::Marker }
}

impl NasLog {
    /// Waits for what a change of this class to these names must not overtake.
    async fn wait_for_names(&self, names: &[(&Bytes, &[u8])], class: Class) -> Result<()> {
        let select = |state: &mut LogState| {
            state.release_all(|node| node.is_closed);
            let mut needs = state.ahead_of(class);
            for at in names.iter().map(|(dir, name)| Place::new(dir, name)) {
                state.find(&at).flatten().and_then(|node| state.id_of(&node.locator)).inspect(|id| state.release(*id));
                needs.extend(Key::for_name(&at));
            }
            needs
        };
        self.shared.wait_as(class == Class::Removal, select).await
    }

    /// Fails once if another client has taken this name from a new file. Its creator would
    /// otherwise remove or publish the other client's file, such as a lock file.
    fn check_not_taken(&self, dir: &Bytes, name: &[u8]) -> Result<()> {
        let at = Place::new(dir, name);
        let mut state = self.shared.state.lock();
        match state.taken.extract_if(.., |(taken, _)| *taken == at).count() {
            0 => Ok(()),
            _ => Err(Error::new(Kind::Io, "another client has taken this name; our file has become a conflict file")),
        }
    }

    /// Defers the creation of a file that could be a marker for a file that has hit a conflict.
    ///
    /// Only an empty file is a marker, and that is not known until it is sent. The caller must
    /// still get EEXIST or EACCES now, so this first checks the name and the permission.
    async fn hold_back(&self, at: Place, new: &NewNode) -> Result<Node> {
        let (holder, may_write, dir) =
            futures::join!(self.lookup(&at.dir, &at.name), self.allows(&at.dir, Right::Write), self.getattr(&at.dir));
        if absent_is_none(holder)?.is_some() || !may_write? {
            return self.tree.create(&at.dir, &at.name, new).await;
        }
        self.shared.make_room(&at.dir).await?;
        self.shared.add(Actor::kept(), 0, dir?, Deferral::Create { at, new })
    }

    /// Waits until the server has every change, also those of open files.
    async fn flush_all(&self) -> Result<()> {
        let select = |state: &mut LogState| {
            state.release_all(|_| true);
            vec![Key::ANY]
        };
        self.shared.wait(select).await
    }

    fn changed_ids(&self) -> Vec<u64> {
        self.shared.state.lock().nodes.iter().filter(|(_, node)| node.view.is_some()).map(|(id, _)| *id).collect()
    }
}

#[async_trait]
impl Tree for NasLog {
    fn has_holes(&self) -> bool {
        self.tree.has_holes()
    }

    fn keeps_removed(&self) -> bool {
        self.tree.keeps_removed()
    }

    fn changed_dir(&self, dir: &Bytes) -> Option<Node> {
        let node = self.tree.changed_dir(dir)?;
        let has_operations = self.shared.state.lock().view(dir).is_some();
        if has_operations { None } else { Some(node) }
    }

    fn in_doubt(&self) -> Option<DynTree> {
        Some(Arc::new(NasLog { shared: self.shared.clone(), tree: self.tree.in_doubt()? }))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        // A file is empty at first, so it could pass for a marker.
        let is_link = matches!(new.kind, NewKind::Symlink(_));
        let class = if is_link || new.kind == NewKind::File { Class::Marker } else { Class::Small };
        self.wait_for_names(&[(dir, name)], class).await?;
        let at = Place::new(dir, name);
        match self.shared.check_marker(&at, Time::now()) {
            Err(e) if is_link => Err(e),
            Err(_) if new.kind == NewKind::File => self.hold_back(at, new).await,
            _ => self.tree.create(dir, name, new).await,
        }
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let file = self.shared.flushed(file).await?;
        self.wait_for_names(&[(dir, name)], naming(name)).await?;
        self.shared.check_marker(&Place::new(dir, name), Time::now())?;
        self.tree.link(&file, dir, name).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        self.wait_for_names(&[(dir, name)], Class::Removal).await?;
        self.check_not_taken(dir, name)?;
        self.tree.remove(dir, name, directory).await
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        self.wait_for_names(&[from, to], naming(to.1)).await?;
        self.check_not_taken(from.0, from.1)?;
        self.shared.check_marker(&Place::new(to.0, to.1), Time::now())?;
        let node = self.tree.rename(from, to, mode).await?;
        // An open file can have got new writes meanwhile.
        Ok(self.shared.state.lock().view(&node.locator).cloned().unwrap_or(node))
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.shared.wait_for_change(locator, change.size).await?;
        self.tree.set_attr(&self.shared.real(locator)?, change).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        self.shared.wait_for_change(locator, None).await?;
        self.tree.set_xattr(&self.shared.real(locator)?, name, value, flags).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        self.shared.wait_for_change(locator, None).await?;
        self.tree.remove_xattr(&self.shared.real(locator)?, name).await
    }

    async fn open(&self, locator: &Bytes, _write: bool) -> Result<Arc<dyn OpenFile>> {
        self.shared.give_up_released().await;
        let mut state = self.shared.state.lock();
        let (id, node) = state.track(locator);
        if !node.is_open() {
            node.lost = None;
        }
        let log = NasLog { shared: self.shared.clone(), tree: self.shared.tree.clone() };
        Ok(Arc::new(LoggedFile { log, id, locator: node.locator.clone(), pin: node.pin.clone() }))
    }
}

#[async_trait]
impl ChangeLog for NasLog {
    fn tree(&self) -> Option<DynTree> {
        Some(Arc::new(self.clone()))
    }

    fn quirks(&self) -> Quirks {
        Quirks { is_remote: true, ..Quirks::default() }
    }

    async fn offer(&self, change: Proposal<'_>, users: &Users) -> Result<Option<Node>> {
        match self.shared.rules.admit(change, users, self.shared.is_healthy()).await? {
            Some((inode, known, change)) => self.shared.defer(inode, known, change).await,
            None => Ok(None),
        }
    }

    fn note_created(&self, dir: &Inode, new: &NewNode, made: &Node) {
        self.shared.rules.note_created(dir, new, made);
    }

    fn follow(&self, inode: &Inode) {
        let mut state = self.shared.state.lock();
        let now = inode.current();
        let id = state.id_of(&now.locator);
        if let Some(node) = id.and_then(|id| state.nodes.get_mut(&id)) {
            node.inode = inode.id;
        }
        let stored = state.view(&now.locator).or_else(|| state.outcomes.since(0, &now.locator));
        if let Some((owner, stored)) = self.shared.owner.get().zip(stored.filter(|node| node.locator != now.locator)) {
            owner.stored(inode.id, stored, None);
        }
    }

    async fn flush_node(&self, locator: &Bytes, is_doomed: bool) -> Result<()> {
        let flushed = self.shared.flush_node(locator).await;
        let failed = {
            let state = self.shared.state.lock();
            let is_last_name = is_doomed && state.view(locator).is_some_and(|view| view.attr.nlink <= 1);
            let doomed = state.id_of(locator).filter(|id| is_last_name && !state.is_relied_on(*id));
            let doomed = doomed.map(|id| (id, state.is_reported(id)));
            doomed.filter(|(id, is_reported)| *is_reported || state.failure(*id).is_some())
        };
        match (flushed, failed) {
            (Err(e), Some((id, is_reported))) => self.shared.give_up(id, e, is_reported).await?,
            (flushed, _) => flushed?,
        }
        // The order of write-back is kept for each user. A silly rename may run as the mount's own
        // user, and would then overtake the caller's files. Wait for those here.
        if is_doomed { self.wait_for_names(&[], Class::Removal).await } else { Ok(()) }
    }

    async fn rename_then(&self, rename: Rename<'_>, then: &(dyn for<'n> Fn(&'n Node) + Send + Sync)) -> Result<Node> {
        let doubtful = if rename.is_in_doubt { Tree::in_doubt(self) } else { None };
        doubtful.as_deref().unwrap_or(self).rename(rename.from, rename.to, rename.mode).await.inspect(then)
    }

    fn content(&self, file: &dyn OpenFile) -> WriteState {
        let is_behind = file.as_any().downcast_ref().is_some_and(LoggedFile::has_changes);
        if is_behind { WriteState::Behind } else { WriteState::Clean }
    }

    fn is_placeholder(&self, version: &Bytes) -> bool {
        crate::pending::is_dirty_version(version)
    }

    fn unflushed(&self, _dir: &Bytes) -> Vec<(Unflushed, u64)> {
        let state = self.shared.state.lock();
        state
            .nodes
            .values()
            .filter_map(|node| Some((Unflushed::Inode(node.inode), node.view.as_ref()?.attr.size)))
            .collect()
    }

    /// Waits for closed files and for names. The caller flushes the open files.
    async fn flush(&self, dir: &Bytes, wanted: Wanted<'_>) -> Result<()> {
        let steps = {
            let state = self.shared.state.lock();
            let describe = |(number, step): (&u64, &Step)| {
                let names = Vec::from_iter(step.operations.iter().flat_map(|op| op.names()).map(|(at, _)| at.clone()));
                let node = state.nodes.get(&step.id).filter(|node| node.is_closed || !names.is_empty())?;
                Some((step.id, *number, node.inode, names))
            };
            Vec::from_iter(state.queue.steps.iter().filter_map(describe))
        };
        let is_due = |(_, _, inode, names): &(u64, u64, u64, Vec<Place>)| {
            let is_wanted = |at: &Place| at.dir == *dir && wanted(Unflushed::Name(at.name.clone()));
            wanted(Unflushed::Inode(*inode)) || names.iter().any(is_wanted)
        };
        let due = BTreeMap::from_iter(steps.into_iter().filter(is_due).map(|(id, number, ..)| (id, number)));
        // One file's failure must not keep the others from being waited for.
        let mut failed = HashSet::new();
        let mut outcome = Ok(());
        for (id, last) in due {
            if let Err(e) = self.shared.wait_until(last + 1, &[Key::node(id)], None).await {
                failed.insert(id);
                outcome = Err(e);
            }
        }
        if !self.shared.is_healthy() {
            // An open file can wait behind a refused one, without a failure of its own.
            let inodes = Vec::from_iter(self.shared.state.lock().nodes.iter().map(|(id, node)| (*id, node.inode)));
            failed.extend(inodes.into_iter().filter(|(_, inode)| wanted(Unflushed::Inode(*inode))).map(|(id, _)| id));
            self.shared.state.lock().lose_leases(|state, id| failed.contains(&id) || state.failure(id).is_some());
        }
        outcome
    }

    /// The tree keeps the order by itself, so this waits only for `sync`. That covers all users.
    async fn flush_ahead(&self, ahead: Ahead<'_>, own: Option<(Bytes, &[u8])>) -> Result<()> {
        if ahead == Ahead::Large || own.is_some() {
            return Ok(());
        }
        let select = |state: &mut LogState| {
            state.release_all(|node| node.batch.first().is_some_and(Operation::creates));
            Vec::from_iter(state.is_ordered.then_some(Key::ANY))
        };
        match (self.shared.wait(select).await, ahead) {
            // The refused file may be elsewhere.
            (Err(_), Ahead::Below(dir)) => self.shared.sync_below(&Bytes::copy_from_slice(dir)).await,
            (outcome, _) => outcome,
        }
    }

    fn pending(&self) -> Vec<Pending> {
        let state = self.shared.state.lock();
        let mut queued = HashMap::new();
        for step in state.queue.steps.values() {
            let bytes: u64 = step.operations.iter().map(Operation::bytes).sum();
            queued.entry(step.id).or_insert((step.queued_at, 0)).1 += bytes;
        }
        let changed = state.nodes.iter().filter_map(|(id, node)| {
            let (since, queued_bytes) = queued.get(id).copied().unwrap_or((node.batch_since, 0));
            Some(Pending {
                unsent_bytes: queued_bytes + node.batch_bytes(),
                since: Some(since),
                closed_at: None,
                bytes: node.view.as_ref()?.attr.size,
                path: self.shared.path(&state, *id).trim_start_matches('/').to_string().into(),
                error: state.failure(*id).map(Error::to_string),
                is_closed: node.is_closed || !node.is_open(),
                is_replicated: false,
            })
        });
        changed.collect()
    }

    fn lost(&self) -> Vec<Pending> {
        let state = self.shared.state.lock();
        let first = state.refusal.iter().map(|f| (f.error.context("path").unwrap_or_default(), f.error.to_string()));
        let overtaken = state.overtaken.iter().map(|(path, _)| (&path[..], "another client has changed it".into()));
        let all = std::collections::BTreeMap::from_iter(overtaken.chain(first)).into_iter();
        all.map(|(path, error)| Pending::without_data(path.trim_start_matches('/').as_bytes(), Some(error))).collect()
    }

    async fn discard(&self, path: &[u8]) -> Result<()> {
        let is_it = |id: &u64| self.shared.path(&self.shared.state.lock(), *id).as_bytes().get(1..) == Some(path);
        let none = || Error::new(Kind::NotFound, "no file of this name has pending changes");
        let id = self.changed_ids().into_iter().find(is_it).ok_or_else(none)?;
        self.shared.give_up(id, Error::new(Kind::Io, "an operator has discarded the changes"), true).await
    }

    fn lose_leases(&self) {
        self.shared.state.lock().lose_leases(|_, _| true);
    }

    fn take_refusal(&self, _files: Ahead<'_>) -> Result<()> {
        let mut state = self.shared.state.lock();
        state.overtaken.clear();
        state.refusal.take().map_or(Ok(()), |failure| Err(failure.error.share()))
    }
}

#[async_trait]
impl Lifecycle for NasLog {
    fn checkpoint(&self, state: Checkpoint) -> Checkpoint {
        Checkpoint { deferred: self.shared.records.all.lock().values().cloned().collect(), ..state }
    }

    fn preserve(
        &self,
        keeper: &Arc<dyn Keeper>,
        journal: &Arc<Journal>,
        _before: (&Checkpoint, HashMap<u64, OwnedFd>),
    ) -> Result<()> {
        let records = &self.shared.records;
        records.journal.get_or_init(|| journal.clone());
        keeper.keep(SourceItem::Staging, "", Some(records.slots.file.as_fd()))
    }

    fn begin(&self, owner: Box<dyn LogOwner>) {
        if self.shared.owner.set(owner).is_ok() {
            self.shared.tasks.spawn(self.shared.clone().keep_sending());
        }
    }

    async fn finish_resume(&self, _all: bool) {
        self.shared.state.lock().inherited_pins.clear();
        match tokio::time::timeout(RESUME_TIMEOUT, self.flush_all()).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => warn!(error = %e, "an inherited change is not at the server yet"),
            Err(_) => warn!("inherited changes are slow to reach the server; other mounts may miss them for now"),
        }
    }

    fn resize(&self, memory_bytes: u64, _staging_bytes: u64) -> MemoryShares {
        let shares = MemoryShares::of(memory_bytes, true);
        self.shared.bytes_max.store(bytes_max(shares.staged), Relaxed);
        shares
    }

    async fn flush_before_exit(&self) -> Result<()> {
        // Without write-back, `close` has reported the errors.
        let mut patience = if self.shared.writes_back { FINAL_FLUSH_TIMEOUT } else { Duration::ZERO };
        let mut outcome = Ok(());
        while let Err(e) = flush_patiently(patience, || self.flush_all(), || self.changed_ids().len()).await {
            patience = Duration::ZERO;
            // The last ones go first, so that none of them is sent without those ahead of it.
            let queued = Vec::from_iter(self.shared.state.lock().queue.steps.values().rev().map(|step| step.id));
            for id in queued.into_iter().filter(|id| self.changed_ids().contains(id)) {
                // One that is being sent ends in the next round.
                let _ = self.shared.give_up(id, e.share(), false).await;
            }
            outcome = if self.shared.writes_back { Err(e) } else { Ok(()) };
        }
        drop(self.shared.unsent.saving.write().await);
        outcome.and(self.take_refusal(Ahead::All))
    }
}
