//! Takes the steps of the queue to the server.
//!
//! An operation leaves the journal only when the server has made it durable, and the next one that
//! depends on it starts only after that. A successor therefore repeats at most the operations that
//! were running, none of which depend on each other.
//!
//! A step that the server refuses stays in the queue and is tried again, because the cause may
//! pass. It is dropped if another client has removed or changed the file meanwhile, which this
//! module calls being *overtaken*.

use super::LogCore;
use super::op::{Effect, Operation, Place};
use super::records::{Failure, Records};
use super::state::{ContentStamp, LogState};
use crate::pending::absent_is_none;
use crate::pending::copy_name;
use bytes::Bytes;
use efc_backend::progress::unless_stalled;
use efc_backend::tree::{Change, NewKind, NewNode, RenameMode, SetTime};
use efc_common::backoff::Backoff;
use efc_common::identity::is_provisional;
use efc_common::metrics::counter;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use efc_proto::convert;
use efc_proto::state::{Deferred, deferred};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// How long the changes to an open file may collect.
const BATCH_AGE_MAX: Duration = Duration::from_millis(750);
const TICK: Duration = Duration::from_millis(250);
/// How long a call may make no progress once its lease has ended. The masters wait that long before
/// they grant the lease to another mount.
const STALL_MAX: Duration = Duration::from_secs(2);
/// How many bytes at the server must match ours to show that a large write has partly arrived.
/// Shorter runs, such as headers, are often the same in another client's data.
const TRACE_BYTES: usize = 32 << 10;
/// The pauses before a failed step is tried again.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));

/// The operations of a step that go to the server together.
struct Turn {
    id: u64,
    locator: Bytes,
    /// One operation, or any number of writes that do not overlap.
    operations: Vec<Operation>,
    /// The locator of the file that a rename replaces.
    replaces: Option<Bytes>,
    is_in_doubt: bool,
    is_unleased: bool,
    was_interrupted: bool,
    /// The content that the file had before the first attempt, if others may have changed it since.
    expected: Option<ContentStamp>,
}

impl LogState {
    fn next_turn(&self, number: u64) -> Option<Turn> {
        let step = self.queue.steps.get(&number)?;
        let node = self.nodes.get(&step.id)?;
        let first = step.operations.front()?;
        let mut starts = HashSet::new();
        let joins = |op: &&Operation| {
            op.window().is_some_and(|w| starts.insert(w.start)) && op.actor.user() == first.actor.user()
        };
        let count = step.operations.iter().take_while(joins).count().max(1);
        let replaces = if let Effect::Rename { replaces, .. } = &first.effect { replaces.as_ref() } else { None };
        Some(Turn {
            id: step.id,
            locator: node.locator.clone(),
            operations: step.operations.range(..count).cloned().collect(),
            replaces: replaces.map(|locator| self.resolve(locator)),
            is_in_doubt: step.is_in_doubt || node.is_unleased,
            is_unleased: node.is_unleased,
            was_interrupted: node.was_interrupted,
            expected: if node.is_unleased && !is_provisional(&node.locator) { node.base } else { None },
        })
    }

    /// Records that an attempt to change the node `id` has ended without a known outcome.
    fn interrupted(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.was_interrupted = true;
        }
    }

    /// Restores a record that is not an operation.
    fn restore_note(&mut self, record: &Deferred, records: &Arc<Records>) -> Result<()> {
        let Some(node) = record.node.clone().map(convert::node_from_wire).transpose()? else { return Ok(()) };
        match &record.what {
            Some(deferred::What::Created(provisional)) => {
                let id = self.track(provisional).0;
                self.created(id, &node, record.number);
                self.outcomes.insert(provisional.clone(), node);
            }
            Some(deferred::What::Failure(text)) => {
                let error = Error::new(Kind::Io, text.clone());
                let failure = Arc::new(Failure { error, number: record.number, records: records.clone() });
                let tracked = self.track(&node.locator).1;
                tracked.lost = Some(failure.clone());
                let pin = tracked.pin.clone();
                self.inherited_pins.push(pin);
                self.refusal = self.is_ordered.then_some(failure);
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that other mounts may change the nodes whose ids `wanted` selects.
    pub(super) fn lose_leases(&mut self, wanted: impl Fn(&LogState, u64) -> bool) {
        let changed = self.nodes.iter().filter(|(id, node)| node.view.is_some() && wanted(self, **id));
        for id in Vec::from_iter(changed.map(|(id, _)| *id)) {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.is_unleased = true;
            }
            self.release(id);
        }
    }
}

/// Rebuilds the state of a predecessor from its records.
///
/// The journal does not say when a file was closed. Between two changes of names, large files
/// therefore go first and empty ones last.
pub(super) fn restore(inherited: &[Deferred], records: &Arc<Records>, is_ordered: bool) -> Result<LogState> {
    let last_number = inherited.last().map_or(0, |record| record.number);
    let mut state = LogState { is_ordered, last_number, ..LogState::default() };
    let close_all = |state: &mut LogState| {
        let open = state.nodes.iter().filter(|(_, node)| !node.batch.is_empty());
        let mut sizes = Vec::from_iter(open.map(|(id, node)| (Reverse(node.view.as_ref().map(|v| v.attr.size)), *id)));
        sizes.sort_unstable();
        for (_, id) in sizes {
            state.close(id);
        }
    };
    for record in inherited {
        let Some(mut operation) = Operation::from_wire(record)? else {
            state.restore_note(record, records)?;
            continue;
        };
        let is_alone =
            operation.node.attr.kind == FileKind::Directory || !operation.creates() && !operation.names().is_empty();
        if is_alone {
            close_all(&mut state);
        }
        let (id, node) = state.track(&operation.node.locator);
        node.is_closed = is_alone;
        // A write can have joined an older operation than the last.
        let size = node.view.as_ref().map_or(0, |view| view.attr.size);
        operation.node.attr.size = operation.node.attr.size.max(size);
        operation.node = state.identify(operation.node);
        state.put(id, None, operation);
        if is_alone {
            state.release(id);
        }
    }
    close_all(&mut state);
    state.doubt_names();
    Ok(state)
}

/// Returns whether the later operations on a node can do without one that has failed with `e`.
fn is_dispensable(operation: &Operation, e: &Error) -> bool {
    let is_refusal = matches!(e.kind(), Kind::NotPermitted | Kind::Invalid | Kind::Unsupported);
    matches!(operation.effect, Effect::Remove(_)) || matches!(operation.effect, Effect::SetAttr(_)) && is_refusal
}

/// Returns whether `e` means that another client has removed or changed the file.
pub(super) fn is_overtaken(e: &Error) -> bool {
    matches!(e.kind(), Kind::Stale | Kind::NotFound | Kind::Conflict)
}

fn changed_by_others() -> Error {
    Error::new(Kind::Conflict, "another client has changed the file since this mount acknowledged its own change")
}

impl LogCore {
    /// Starts every step that may run.
    pub(super) fn start_steps(self: &Arc<Self>, state: &mut LogState) {
        let Some(owner) = self.owner.get() else { return };
        if state.queue.steps.is_empty() {
            return;
        }
        if !owner.has_leases() {
            state.lose_leases(|_, _| true);
        }
        for number in state.queue.start() {
            self.tasks.spawn(self.clone().run(number));
        }
    }

    /// Sends the batches that have waited long enough, and looks after failed steps.
    pub(super) async fn keep_sending(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            self.give_up_released().await;
            let mut state = self.state.lock();
            state.sweep();
            state.release_all(|node| node.batch_since.elapsed() >= BATCH_AGE_MAX);
            state.queue.retry(Some(Instant::now()));
            self.start_steps(&mut state);
        }
    }

    async fn run(self: Arc<Self>, number: u64) {
        let mut next = self.state.lock().next_turn(number);
        while let Some(turn) = next {
            let Some(first) = turn.operations.first() else { break };
            let send = async {
                let is_changed = self.is_changed_by_others(&turn, first).await?;
                Ok::<_, Error>((self.send(&turn, first, is_changed).await?, is_changed))
            };
            // A call can hang for hours while the server is down. The lease expires meanwhile, and
            // another mount writes the file. The old call would then overwrite that data. A stalled
            // call is therefore cancelled when its lease ends, and repeated with the check above. A
            // call that makes progress may finish, because its bytes cannot be taken back.
            let lacks_checks =
                || !turn.is_unleased && self.state.lock().nodes.get(&turn.id).is_some_and(|node| node.is_unleased);
            next = match unless_stalled(STALL_MAX, lacks_checks, Box::pin(first.actor.clone().run(send))).await {
                None => {
                    let mut state = self.state.lock();
                    state.interrupted(turn.id);
                    state.next_turn(number)
                }
                Some(Ok((outcome, is_changed))) => self.sent(number, &turn, outcome, is_changed),
                Some(Err(e)) if is_dispensable(first, &e) => self.skip(number, &turn, &e),
                Some(Err(e)) => return self.refused(number, &turn, e).await,
            };
        }
    }

    /// Returns whether another client has written to a file since its lease has ended.
    ///
    /// A server does not say who has changed a file. If an attempt of ours was interrupted, the new
    /// mtime may be our own. Taking that for a conflict would leave the file half written, so this
    /// looks for our own bytes in the file.
    async fn is_changed_by_others(&self, turn: &Turn, first: &Operation) -> Result<bool> {
        let Some(expected) = turn.expected else { return Ok(false) };
        if matches!(first.effect, Effect::Remove(_)) {
            return Ok(false);
        }
        let now = ContentStamp::of(&self.backend.getattr(&turn.locator).await?);
        if now == expected || !turn.was_interrupted {
            return Ok(now != expected);
        }
        match first.effect {
            Effect::SetAttr(Change { mtime: Some(SetTime::At(time)), .. }) => {
                Ok((now.mtime.secs, now.size) != (time.secs, expected.size))
            }
            Effect::Write(_) if self.has_partly_arrived(turn).await? => Ok(false),
            Effect::Write(_) => {
                // A server updates the mtime before it stores the bytes. Our write may be between
                // those steps, so wait and look again.
                tokio::time::sleep(STALL_MAX).await;
                Ok(!self.has_partly_arrived(turn).await?)
            }
            _ => Ok(true),
        }
    }

    /// Returns whether the server has any of the data of `turn`.
    async fn has_partly_arrived(&self, turn: &Turn) -> Result<bool> {
        let file = self.tree.open(&turn.locator, true).await?;
        for window in turn.operations.iter().filter_map(Operation::window) {
            for (offset, data) in self.records.read(window, &(0..u64::MAX))? {
                let there = match file.read(offset..offset + data.len() as u64).await {
                    // The user may not read the file, so we cannot tell. Assume that the change is
                    // ours, because a half-written file is the greater harm.
                    Err(e) if e.is(Kind::PermissionDenied) => return Ok(true),
                    there => there?,
                };
                if there.chunks(TRACE_BYTES).zip(data.chunks(TRACE_BYTES)).any(|(theirs, ours)| theirs == ours) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Runs one turn at the server, and returns the node afterwards unless it was removed.
    async fn send(&self, turn: &Turn, first: &Operation, is_changed: bool) -> Result<Option<Node>> {
        let tree = &self.tree;
        let attr = &first.node.attr;
        let holder = async |at: &Place| absent_is_none(self.backend.lookup(&at.dir, &at.name).await);
        let has = |found: &Option<Node>, locator: &Bytes| found.as_ref().is_some_and(|node| node.locator == locator);
        match &first.effect {
            Effect::Create { at, gid } => {
                let mode = attr.mode.unwrap_or(0);
                let uid = attr.uid.unwrap_or(0);
                self.create(turn, at, &NewNode { kind: NewKind::File, mode, uid, gid: *gid }).await.map(Some)
            }
            Effect::Remove(at) if turn.is_in_doubt && !has(&holder(at).await?, &turn.locator) => Ok(None),
            Effect::Remove(at) => {
                absent_is_none(tree.remove(&at.dir, &at.name, attr.kind == FileKind::Directory).await).map(|_| None)
            }
            _ if is_provisional(&turn.locator) => Err(Error::new(Kind::Stale, "the file could not be created")),
            Effect::Write(_) => self.write_windows(turn, is_changed).await.map(Some),
            Effect::SetAttr(change) => tree.set_attr(&turn.locator, change).await.map(Some),
            Effect::Rename { from, to, .. } => {
                if turn.is_in_doubt {
                    let (source, target) = futures::try_join!(holder(from), holder(to))?;
                    if has(&target, &turn.locator) {
                        return Ok(target);
                    }
                    // The replaced file may be known only by its provisional locator. After a
                    // takeover, the mapping to its real one can be gone, so accept any target.
                    let is_expected = |old: &Bytes| has(&target, old) || is_provisional(old);
                    let is_replaceable = target.is_none() || turn.replaces.as_ref().is_some_and(is_expected);
                    if !has(&source, &turn.locator) || !is_replaceable {
                        return Err(changed_by_others());
                    }
                }
                self.check_marker(to, attr.ctime).map_err(|e| changed_by_others().caused_by(e))?;
                tree.rename((&from.dir, &from.name), (&to.dir, &to.name), RenameMode::Replace).await.map(Some)
            }
        }
    }

    /// Creates a file. If another client has taken its name, it becomes a conflict file. An empty
    /// file that may mark an overtaken file as complete also gets another name.
    async fn create(&self, turn: &Turn, at: &Place, new: &NewNode) -> Result<Node> {
        let doubtful = if turn.is_in_doubt { self.tree.in_doubt() } else { None };
        let is_held_back = self.is_false_marker(turn.id, at);
        let (reason, e) = if is_held_back {
            ("unordered", Error::new(Kind::Io, "another client has overtaken a file that was closed earlier"))
        } else {
            match doubtful.as_ref().unwrap_or(&self.tree).create(&at.dir, &at.name, new).await {
                Err(e) if e.is(Kind::AlreadyExists) => {}
                made => return made,
            }
            ("conflict", Error::new(Kind::Conflict, "another client has taken the name of a new file"))
        };
        let name = copy_name(&at.name, reason, libc::NAME_MAX as usize);
        let made = self.tree.create(&at.dir, &name, new).await?;
        let mut state = self.state.lock();
        let e = e.with("saved_as", name.escape_ascii());
        warn!(path = self.path(&state, turn.id), error = %e, "a new file is stored under another name");
        counter!("efc_nfs_delayed_errors_total", "outcome" => "conflict").increment(1);
        state.doubt_names();
        state.taken.extend((!is_held_back).then(|| (at.clone(), Instant::now())));
        self.report(&mut state, turn.id, &e);
        Ok(made)
    }

    /// Sends written data. If the file `is_changed` by another client, the data is refused if it
    /// would overwrite other bytes.
    async fn write_windows(&self, turn: &Turn, is_changed: bool) -> Result<Node> {
        let file = self.tree.open(&turn.locator, true).await?;
        let mut writes = Vec::new();
        for window in turn.operations.iter().filter_map(Operation::window) {
            writes.extend(self.records.read(window, &(0..u64::MAX))?);
            tokio::task::coop::consume_budget().await;
        }
        if is_changed {
            for (offset, data) in &writes {
                let there = file.read(*offset..offset + data.len() as u64).await?;
                if there.iter().zip(data).any(|(theirs, ours)| theirs != ours && *theirs != 0) {
                    return Err(changed_by_others());
                }
            }
        }
        file.write_durably(&writes).await
    }

    /// Gives up a turn that has failed with `e`, and returns the step's next one.
    fn skip(self: &Arc<Self>, number: u64, turn: &Turn, e: &Error) -> Option<Turn> {
        let inode = {
            let mut state = self.state.lock();
            warn!(path = self.path(&state, turn.id), error = %e, "giving up a change that the server refuses");
            counter!("efc_nfs_delayed_errors_total", "outcome" => "given_up").increment(1);
            state.doubt_names();
            self.report(&mut state, turn.id, e);
            state.nodes.get(&turn.id).map_or(0, |node| node.inode)
        };
        let next = self.sent(number, turn, None, true);
        self.outdate(inode, &turn.operations);
        next
    }

    /// Ends a turn that the server has made durable, and returns the step's next one. `keeps_base`
    /// means that the version of `outcome` may include the changes of others.
    fn sent(self: &Arc<Self>, number: u64, turn: &Turn, outcome: Option<Node>, keeps_base: bool) -> Option<Turn> {
        let state = &mut *self.state.lock();
        state.queue.steps.get_mut(&number)?.operations.drain(..turn.operations.len());
        for operation in &turn.operations {
            state.retire(operation);
            match &outcome {
                Some(made) if operation.creates() => {
                    let node = Some(convert::node_to_wire(made));
                    let what = deferred::What::Created(turn.locator.clone());
                    self.records.put(|| Deferred { number: operation.number, user: None, node, what: Some(what) });
                    state.created(turn.id, made, operation.number);
                }
                _ => self.records.remove(operation.number),
            }
        }
        let node = state.nodes.get_mut(&turn.id)?;
        node.was_interrupted = false;
        if !keeps_base {
            node.base = outcome.as_ref().map(ContentStamp::of);
        }
        let is_unleased = node.is_unleased;
        let ctime = node.view.as_ref().map(|view| view.attr.ctime);
        let inode = node.inode;
        let was_displaced = node.lost.is_some() || state.refusal.is_some();
        let next = state.next_turn(number);
        let is_clean = next.is_none() && state.finish(number, outcome.as_ref(), &self.records);
        if let Some(owner) = self.owner.get() {
            outcome.inspect(|outcome| owner.stored(inode, outcome, if is_clean { ctime } else { None }));
            // A predecessor does not record whether its leases had ended.
            if is_unleased || turn.is_in_doubt {
                owner.recall(inode, &Operation::dirs(&turn.operations));
            }
            if was_displaced && turn.operations.iter().any(Operation::creates) {
                self.outdate(inode, &turn.operations);
            }
        }
        self.records.commit(&turn.operations);
        if next.is_none() {
            self.release_if_due(state, turn.id);
            self.start_steps(state);
            self.progress.send_replace(());
        }
        next
    }

    /// Handles a turn that has failed with `e`.
    async fn refused(self: &Arc<Self>, number: u64, turn: &Turn, e: Error) {
        let is_final = is_overtaken(&e);
        // Some of the data may have been written, which must not pass for another client's change.
        let is_worth_asking = !is_final && !turn.is_unleased && !e.is(Kind::Timeout) && !is_provisional(&turn.locator);
        let now = if is_worth_asking { self.backend.getattr(&turn.locator).await.ok() } else { None };
        let abandoned = {
            let mut state = self.state.lock();
            let failures = state.queue.steps.get(&number).map_or(0, |step| step.failures);
            state.queue.fail(number, e.share(), Instant::now() + RETRY_PAUSES.after(failures));
            if let Some((node, now)) = state.nodes.get_mut(&turn.id).zip(now) {
                node.base = Some(ContentStamp::of(&now));
            } else {
                state.interrupted(turn.id);
            }
            if !is_final && failures == 0 {
                warn!(path = self.path(&state, turn.id), error = %e, "the server refuses a change, which will be \
                    tried again");
                counter!("efc_nfs_delayed_errors_total", "outcome" => "retried").increment(1);
            }
            let abandoned = is_final.then(|| {
                self.report(&mut state, turn.id, &e);
                self.abandon(&mut state, turn.id)
            });
            self.start_steps(&mut state);
            abandoned
        };
        self.progress.send_replace(());
        if let Some(abandoned) = abandoned {
            self.set_aside(abandoned, e).await;
        }
    }
}
