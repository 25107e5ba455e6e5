//! The log of a NAS, which acknowledges changes first and sends them in the background
//! (write-behind, decision 0036).
//!
//! An exclusive lease keeps other mounts from looking, so a change need not wait for the server.
//! The file system offers each change to the log. Those that it does not take go through its tree,
//! which first waits for the deferred changes that they depend on.
//!
//! - `rules` decides which changes are deferred.
//! - `op` describes a change, and `records` keeps it for a successor.
//! - `state` collects the changes of each node, and `queue` puts them in order.
//! - `send` takes them to the server, and `unsent` saves those that it refuses.
//! - `stall` lets a user make room for the refused ones.
//! - `view` applies them to what the server says, and `tree` takes the changes that wait.
//!
//! A file that the server has not created yet has a *provisional* locator. Directories are always
//! created at once, because other mounts lease them by their real locators.
//!
//! The lock order is `state`, then the locks of the [`LogOwner`] and of the journal.

mod op;
mod queue;
mod records;
mod rules;
mod send;
mod stall;
mod state;
mod tree;
mod unsent;
mod view;

use super::DIRTY_VERSION_PREFIX;
use super::log::LogOwner;
use super::slots::{SLOT_BYTES, Slots};
use crate::pending::edition;
use crate::{Config, Origin};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::tree::{Change, DynTree, SetTime};
use efc_common::Result;
use efc_common::identity::PROVISIONAL_PREFIX;
use efc_common::node::{Attr, FileKind, Node, Time};
use efc_common::order::Class;
use efc_common::task::TaskGroup;
use efc_common::user::Actor;
use efc_proto::state::{Checkpoint, deferred};
use op::{Effect, Operation, Window};
use parking_lot::Mutex;
use queue::Key;
use records::Records;
use rules::{Deferral, Rules};
use state::LogState;
use std::collections::HashSet;
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use unsent::Unsent;

/// The most memory for unsent changes. A recall and a takeover must be able to wait for them.
const BYTES_MAX: u64 = 128 << 20;
/// The most steps in the queue, for the same reason.
const STEPS_MAX: usize = 1024;
/// These limits keep it cheap to find an operation in a batch, and to record it.
const BATCH_OPERATIONS_MAX: usize = 256;
const EXTENTS_MAX: usize = 128;

/// The log. Clones share their state.
#[derive(Clone)]
pub(super) struct NasLog {
    shared: Arc<LogCore>,
    /// The server's tree, or its view for changes that are in doubt.
    tree: DynTree,
}

struct LogCore {
    tree: DynTree,
    backend: DynBackend,
    state: Mutex<LogState>,
    records: Arc<Records>,
    unsent: Unsent,
    rules: Rules,
    /// Signalled when a step ends or fails.
    progress: watch::Sender<()>,
    /// Nothing is sent before it is set.
    owner: OnceLock<Box<dyn LogOwner>>,
    tasks: TaskGroup,
    writes_back: bool,
    bytes_max: AtomicU64,
    /// A random id of this process, which makes provisional locators and versions unique.
    instance: u64,
}

/// Returns how much of the `staged` share of memory may hold unsent changes. Sending needs a copy.
fn bytes_max(staged: u64) -> u64 {
    BYTES_MAX.min(staged / 2)
}

impl NasLog {
    /// Creates the log of `tree`. After a takeover, `before` holds the predecessor's memory and its
    /// checkpoint.
    ///
    /// # Errors
    /// Fails if there is no memory, or if the checkpoint is corrupt.
    pub(super) fn new(
        config: &Config,
        origin: &Origin,
        tree: DynTree,
        before: Option<(&File, &Checkpoint)>,
        tasks: &TaskGroup,
    ) -> Result<NasLog> {
        let inherited = before.map_or(&[][..], |(_, state)| &state.deferred);
        let slot = |what: &deferred::What| if let deferred::What::Write(w) = what { Some(w.slot) } else { None };
        let used: HashSet<u32> = inherited.iter().filter_map(|record| slot(record.what.as_ref()?)).collect();
        let slots = before.map_or_else(Slots::new, |(file, _)| Slots::inherited(file.try_clone()?, &used))?;
        let all = Mutex::new(inherited.iter().map(|record| (record.number, record.clone())).collect());
        let records = Arc::new(Records { slots, journal: OnceLock::new(), all });
        let shared = Arc::new(LogCore {
            tree: tree.clone(),
            backend: origin.backend.clone(),
            state: Mutex::new(send::restore(inherited, &records, config.writeback)?),
            records,
            unsent: Unsent::new(config),
            rules: Rules::new(config),
            progress: watch::Sender::new(()),
            owner: OnceLock::new(),
            tasks: tasks.clone(),
            writes_back: config.writeback,
            bytes_max: bytes_max(config.shares(origin).staged).into(),
            instance: rand::random(),
        });
        Ok(NasLog { shared, tree })
    }
}

impl LogCore {
    /// Returns bytes that start with `prefix`, and that no process of this mount has used before.
    fn unique(&self, prefix: &[u8]) -> Bytes {
        [prefix, &self.instance.to_be_bytes(), &edition().to_be_bytes()].concat().into()
    }

    /// Waits for the steps that hold any of the keys which `select` returns. It may first release
    /// batches. Failed steps get another attempt.
    ///
    /// # Errors
    /// Returns the error of a step that stands in the way.
    async fn wait(self: &Arc<Self>, select: impl FnOnce(&mut LogState) -> Vec<Key>) -> Result<()> {
        self.wait_as(false, select).await
    }

    /// Like `wait`. A removal or truncation sets `makes_room`, and then does not wait for a refused
    /// large file whose error a program has already received. See `stall`.
    async fn wait_as(self: &Arc<Self>, makes_room: bool, select: impl FnOnce(&mut LogState) -> Vec<Key>) -> Result<()> {
        let (needs, end, was_healthy) = {
            let mut state = self.state.lock();
            let needs = select(&mut state);
            self.start_steps(&mut state);
            (needs, state.queue.end, state.queue.refused == 0)
        };
        let waived = makes_room.then(|| Key::class(&Actor::current(), Class::Large));
        let outcome = self.wait_until(end, &needs, waived).await;
        if outcome.is_ok() || was_healthy {
            return outcome;
        }
        // The failed attempt may have begun before somebody made room.
        {
            let mut state = self.state.lock();
            state.queue.retry(None);
            self.start_steps(&mut state);
        }
        self.wait_until(end, &needs, waived).await
    }

    /// Waits for the steps before `end` that hold any of the keys `needs`, unless one has failed.
    async fn wait_until(&self, end: u64, needs: &[Key], waived: Option<Key>) -> Result<()> {
        let mut progress = self.progress.subscribe();
        while self.state.lock().queue.is_held(end, needs, waived)? {
            // The sender lives as long as `self`.
            let _ = progress.changed().await;
        }
        Ok(())
    }

    /// Waits until the server has all changes to the node at `locator`.
    async fn flush_node(self: &Arc<Self>, locator: &Bytes) -> Result<()> {
        let select = |state: &mut LogState| {
            let id = state.id_of(locator).inspect(|id| state.release(*id));
            state.release_inside(locator);
            id.map(Key::node).into_iter().chain([Key::inside(locator)]).collect()
        };
        self.wait(select).await
    }

    /// Waits until there is room for another operation on the node at `locator`. One file may take
    /// only three quarters of the memory, because it could be stuck at the server.
    async fn make_room(self: &Arc<Self>, locator: &Bytes) -> Result<()> {
        loop {
            let oldest = {
                let mut state = self.state.lock();
                let most = self.bytes_max.load(Relaxed);
                let own = (state.bytes >= most / 4 * 3).then(|| state.oldest_step_of(locator)).flatten();
                let is_greedy = own.is_some_and(|(_, bytes)| bytes >= most / 4 * 3);
                if state.bytes < most && state.queue.steps.len() < STEPS_MAX && !is_greedy {
                    return Ok(());
                }
                if state.queue.steps.len() <= state.queue.refused {
                    state.release_all(|_| true);
                }
                let mut steps = state.queue.steps.iter();
                let any = steps.clone().find(|(_, step)| step.failures == 0).or_else(|| steps.next());
                own.map(|(number, _)| number).or(any.map(|(number, _)| *number))
            };
            let Some(oldest) = oldest else { return Ok(()) };
            self.wait(|_| vec![Key::step(oldest)]).await?;
        }
    }

    /// Journals an operation, and adds it to the batch of the node `id`.
    fn put(&self, state: &mut LogState, id: u64, before: &Node, operation: Operation) {
        self.records.put(|| operation.to_wire());
        state.put(id, Some(before), operation);
    }

    /// Adds a write to the batch of the node `id`. `template` has everything but the effect.
    fn write(
        &self,
        state: &mut LogState,
        id: u64,
        before: &Node,
        template: Operation,
        mut offset: u64,
        mut data: Bytes,
    ) -> Result<()> {
        while !data.is_empty() {
            let start = offset - offset % SLOT_BYTES;
            let part = data.split_to(data.len().min((start + SLOT_BYTES - offset) as usize));
            let batch = state.nodes.get(&id).map_or(&[][..], |node| &node.batch);
            let mut windows = batch.iter().rev().map_while(|known| Some((known.number, known.window()?)));
            let known = windows.find(|(_, window)| window.start == start).map(|(n, window)| (n, window.clone()));
            let (number, mut window) = known.unwrap_or_else(|| {
                (state.next_number(), Window { start, slot: self.records.slots.take(), extents: Default::default() })
            });
            let is_new = window.extents.size() == 0;
            self.records.write(&mut window, offset, &part).inspect_err(|_| {
                is_new.then(|| self.records.slots.release(window.slot));
            })?;
            let is_full = window.extents.extents().count() >= EXTENTS_MAX;
            self.put(state, id, before, Operation { number, effect: Effect::Write(window), ..template.clone() });
            if is_full {
                state.release(id);
            }
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Adds a change of attributes to the batch of the node `id`, merged with the last if it can.
    fn set_attr(&self, state: &mut LogState, id: u64, before: &Node, template: Operation, new: Change) {
        let last = state.nodes.get(&id).and_then(|node| node.batch.last());
        let (number, old) = match last.filter(|last| last.actor.user() == template.actor.user()) {
            Some(Operation { number, effect: Effect::SetAttr(old), .. }) => (*number, *old),
            _ => (template.number, Change::default()),
        };
        let mode = new.mode.or(old.mode);
        let uid = new.uid.or(old.uid);
        let gid = new.gid.or(old.gid);
        let both =
            Change { mode, uid, gid, size: None, atime: new.atime.or(old.atime), mtime: new.mtime.or(old.mtime) };
        self.put(state, id, before, Operation { number, effect: Effect::SetAttr(both), ..template });
    }

    /// Releases the node's batch if it is worth sending, or has to be.
    fn release_if_due(self: &Arc<Self>, state: &mut LogState, id: u64) {
        let Some(node) = state.nodes.get(&id) else { return };
        // Each batch costs a COMMIT, for which the next one waits.
        let enough = self.bytes_max.load(Relaxed) / 4;
        if node.is_closed || node.batch.len() >= BATCH_OPERATIONS_MAX || node.batch_bytes() >= enough {
            state.release(id);
            self.start_steps(state);
        }
    }

    /// Returns `before` as `change` leaves it.
    fn after(&self, before: &Node, change: &Deferral<'_>) -> Node {
        let mut attr = before.attr.clone();
        let now = Time::now();
        let time = |set| if let SetTime::At(time) = set { time } else { now };
        attr.ctime = now;
        match change {
            Deferral::Write { offset, data } => {
                let size = attr.size.max(offset + data.len() as u64);
                attr.used = attr.used.map(|used| used + size - attr.size);
                attr.size = size;
                attr.mtime = now;
            }
            Deferral::SetAttr(set) => {
                attr.mode = set.mode.or(attr.mode);
                attr.uid = set.uid.or(attr.uid);
                attr.gid = set.gid.or(attr.gid);
                attr.atime = set.atime.map(time).or(attr.atime);
                attr.mtime = set.mtime.map_or(attr.mtime, time);
            }
            Deferral::Remove(_) if attr.kind == FileKind::Directory => attr.nlink = 0,
            Deferral::Remove(_) => attr.nlink = attr.nlink.saturating_sub(1),
            Deferral::Create { new, .. } => {
                let (gid, mode) = new.group_and_mode(&before.attr);
                let mode = Some(mode);
                let uid = Some(new.uid);
                let gid = Some(gid);
                let atime = Some(now);
                attr = Attr { mode, uid, gid, atime, ..Attr::object(0, now) };
            }
            Deferral::Rename { .. } => {}
        }
        let is_new = matches!(change, Deferral::Create { .. });
        let locator = if is_new { self.unique(PROVISIONAL_PREFIX) } else { before.locator.clone() };
        let version = if attr.kind == FileKind::Directory { Bytes::new() } else { self.unique(DIRTY_VERSION_PREFIX) };
        Node { locator, version, attr }
    }

    /// Adds a change to the log, which must have room, and returns the changed node.
    fn add(self: &Arc<Self>, actor: Actor, inode: u64, known: Node, change: Deferral<'_>) -> Result<Node> {
        let state = &mut *self.state.lock();
        let is_new = matches!(change, Deferral::Create { .. });
        let before = state.view(&known.locator).cloned();
        let before = before.unwrap_or_else(|| state.identify(known));
        let node = self.after(&before, &change);
        let number = state.next_number();
        if node.attr.kind == FileKind::Directory {
            state.release_inside(&node.locator);
        }
        let (id, tracked) = state.track(&node.locator);
        if let Some(lost) = &tracked.lost
            && tracked.is_open()
        {
            return Err(lost.error.share());
        }
        // The times of a file that was closed while empty are set again after its writes.
        if let ([first, last], Deferral::Write { .. }) = (&tracked.batch[..], &change)
            && tracked.is_closed
            && first.creates()
            && matches!(last.effect, Effect::SetAttr(Change { mode: None, uid: None, gid: None, .. }))
        {
            self.forget_last(state, id);
        }
        let tracked = state.track(&node.locator).1;
        tracked.inode = if is_new { 0 } else { inode };
        tracked.is_closed &= !is_new && !matches!(change, Deferral::Write { .. });
        let operation = |effect| Operation { number, actor, node: node.clone(), effect };
        match change {
            Deferral::Write { offset, data } => {
                self.write(state, id, &before, operation(Effect::SetAttr(Change::default())), offset, data)?;
            }
            Deferral::SetAttr(set) => self.set_attr(state, id, &before, operation(Effect::SetAttr(set)), set),
            Deferral::Create { at, new } => self.put(state, id, &node, operation(Effect::Create { at, gid: new.gid })),
            Deferral::Remove(at) => self.put_alone(state, id, &before, operation(Effect::Remove(at))),
            Deferral::Rename { from, to, replaces } => {
                replaces.iter().filter_map(|old| state.id_of(old)).next().inspect(|old| state.release(*old));
                self.put_alone(state, id, &before, operation(Effect::Rename { from, to, replaces }));
            }
        }
        self.release_if_due(state, id);
        Ok(node)
    }

    /// Drops the last operation of the batch of the node `id`. It must hold no data.
    fn forget_last(&self, state: &mut LogState, id: u64) {
        if let Some(operation) = state.nodes.get_mut(&id).and_then(|node| node.batch.pop()) {
            state.retire(&operation);
            self.records.remove(operation.number);
        }
    }

    /// Like `put`, for an operation that is a step of its own.
    fn put_alone(self: &Arc<Self>, state: &mut LogState, id: u64, before: &Node, operation: Operation) {
        state.release_all(|node| node.is_closed);
        state.release(id);
        self.put(state, id, before, operation);
        state.release(id);
        self.start_steps(state);
    }

    /// Takes a change to the node `inode`, which the server describes as `known`. For a create,
    /// both are the directory. Returns `None` if the caller must use the tree after all.
    async fn defer(self: &Arc<Self>, inode: u64, known: Node, change: Deferral<'_>) -> Result<Option<Node>> {
        // Nothing would wait for the attributes of a file that has been closed.
        if !self.writes_back
            && matches!(change, Deferral::SetAttr(_))
            && !self.state.lock().awaits_close(&known.locator)
        {
            return Ok(None);
        }
        if matches!(change, Deferral::Remove(_) | Deferral::Rename { .. }) && self.state.lock().has_conflicts() {
            return Ok(None);
        }
        // A writer must learn that the server refuses its data, or it would go on for hours.
        if self.has_failed(&known.locator)
            && let Err(e) = self.flush_node(&known.locator).await
        {
            if matches!(change, Deferral::Write { .. }) {
                self.reported(&known.locator);
            }
            return Err(e);
        }
        // Another file's failure is no reason to refuse this change.
        if self.make_room(&known.locator).await.is_err() {
            return Ok(None);
        }
        self.add(Actor::kept(), inode, known, change).map(Some)
    }

    /// Returns whether no change is waiting because the server has refused it.
    fn is_healthy(&self) -> bool {
        self.state.lock().queue.refused == 0
    }
}
