//! What the log knows about each node, and how operations pass through it. This module does no I/O
//! at the server.
//!
//! The operations on a file collect in its *batch*, where later writes and attribute changes merge
//! with earlier ones. *Releasing* the batch makes it a step of the queue, which no longer changes.

use super::op::{Effect, Operation, Place};
use super::queue::{Key, Step, StepQueue};
use super::records::{Failure, Records};
use crate::pending::is_dirty_version;
use bytes::Bytes;
use efc_common::Error;
use efc_common::node::{Node, Time};
use efc_common::order::{Class, MARKER_SECS};
use efc_common::user::Actor;
use foldhash::HashMap;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of nodes whose last change is remembered.
const RECENT_MAX: usize = 8192;
/// How long the mount remembers that another client has taken the name of a deferred new file. Its
/// creator still believes that the name refers to its own file.
const TAKEN_FOR: Duration = Duration::from_secs(60);

/// Changes when a file is written. Unlike a version, it survives a new name, link or mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ContentStamp {
    pub(super) mtime: Time,
    pub(super) size: u64,
}

impl ContentStamp {
    pub(super) fn of(node: &Node) -> ContentStamp {
        ContentStamp { mtime: node.attr.mtime, size: node.attr.size }
    }
}

/// A node that is open or has operations.
pub(super) struct Tracked {
    /// The locator at the server, or a provisional one until the file has been created there.
    pub(super) locator: Bytes,
    /// The former provisional locator, with the number of the record that maps it to `locator`.
    pub(super) birth: Option<(Bytes, u64)>,
    /// The node after all of its operations, as long as it has any.
    pub(super) view: Option<Node>,
    /// The server's content before those operations, if it is known.
    pub(super) base: Option<ContentStamp>,
    /// Whether an attempt to send the first of them has broken off, and may have changed `base`.
    pub(super) was_interrupted: bool,
    /// Whether other mounts may have changed the file since `base`, because its lease has ended.
    pub(super) is_unleased: bool,
    pub(super) batch: Vec<Operation>,
    pub(super) batch_since: Instant,
    /// The number of its steps in the queue.
    pub(super) steps: usize,
    /// The number of changes that have gone to the server directly, such as truncations.
    pub(super) direct_changes: u64,
    /// Whether no `close` will follow its latest operation.
    pub(super) is_closed: bool,
    /// Why changes were given up while the file was open.
    pub(super) lost: Option<Arc<Failure>>,
    /// The node id of its inode, or 0.
    pub(super) inode: u64,
    /// Each open file has a clone. Dropping one takes no lock.
    pub(super) pin: Arc<()>,
}

impl Tracked {
    pub(super) fn is_open(&self) -> bool {
        Arc::strong_count(&self.pin) > 1
    }

    pub(super) fn batch_bytes(&self) -> u64 {
        self.batch.iter().map(Operation::bytes).sum()
    }
}

/// The server's nodes after their latest changes. They correct replies that were in flight, and
/// resolve provisional locators.
#[derive(Default)]
pub(super) struct Outcomes {
    /// Under constant turnover, a hash table would grow to four slots for each large value.
    nodes: BTreeMap<Bytes, (u64, Node)>,
    order: VecDeque<(u64, Bytes)>,
    /// The number of outcomes so far.
    pub(super) count: u64,
}

impl Outcomes {
    pub(super) fn insert(&mut self, locator: Bytes, node: Node) {
        self.count += 1;
        self.order.push_back((self.count, locator.clone()));
        self.nodes.insert(locator, (self.count, node));
        if self.order.len() > RECENT_MAX
            && let Some((at, oldest)) = self.order.pop_front()
            && self.nodes.get(&oldest).is_some_and(|(latest, _)| *latest == at)
        {
            self.nodes.remove(&oldest);
        }
    }

    /// Returns the outcome for `locator`, if there has been one since there were `count`.
    pub(super) fn since(&self, count: u64, locator: &Bytes) -> Option<&Node> {
        self.nodes.get(locator).filter(|(at, _)| *at > count).map(|(_, node)| node)
    }

    /// Returns whether no outcome has been forgotten since there were `count`.
    pub(super) fn are_complete_since(&self, count: u64) -> bool {
        self.count - count <= RECENT_MAX as u64
    }
}

/// The number of the last operation on a name, and the id of the node that then has the name.
type NameChange = (u64, Option<u64>);

#[derive(Default)]
pub(super) struct LogState {
    /// Whether the order of `writeback` applies.
    pub(super) is_ordered: bool,
    /// The nodes by id.
    pub(super) nodes: BTreeMap<u64, Tracked>,
    /// The ids by real and by provisional locator.
    pub(super) ids: HashMap<Bytes, u64>,
    /// The changed names of each directory.
    pub(super) names: HashMap<Bytes, BTreeMap<Bytes, NameChange>>,
    pub(super) queue: StepQueue,
    pub(super) outcomes: Outcomes,
    /// The last id or number of an operation.
    pub(super) last_number: u64,
    /// The memory of all operations, in bytes.
    pub(super) bytes: u64,
    /// Why a closed file's change was given up, until somebody has been told.
    pub(super) refusal: Option<Arc<Failure>>,
    /// The names that other clients had taken when new files were to get them, and since when.
    pub(super) taken: Vec<(Place, Instant)>,
    /// The paths of closed files that other clients have overtaken, and when, until somebody has
    /// been told.
    pub(super) overtaken: Vec<(String, Time)>,
    /// Keeps the inherited failures until their files have been reopened.
    pub(super) inherited_pins: Vec<Arc<()>>,
}

impl LogState {
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns the locator that the server knows, unless the file has yet to be created there.
    pub(super) fn resolve(&self, locator: &Bytes) -> Bytes {
        let known = self.ids.get(locator).and_then(|id| self.nodes.get(id)).map(|node| &node.locator);
        known.or_else(|| Some(&self.outcomes.since(0, locator)?.locator)).unwrap_or(locator).clone()
    }

    /// Gives a node that may have a provisional locator the identity that it has now.
    pub(super) fn identify(&self, mut node: Node) -> Node {
        if let Some(made) = self.outcomes.since(0, &node.locator).filter(|made| made.locator != node.locator) {
            node.locator = made.locator.clone();
            node.attr.fileid = made.attr.fileid;
        }
        node
    }

    pub(super) fn id_of(&self, locator: &Bytes) -> Option<u64> {
        self.ids.get(&self.resolve(locator)).copied()
    }

    /// Returns the node at `locator` and its id, and starts to track it if necessary.
    pub(super) fn track(&mut self, locator: &Bytes) -> (u64, &mut Tracked) {
        let locator = self.resolve(locator);
        let new = self.next_number();
        let id = *self.ids.entry(locator.clone()).or_insert(new);
        let batch_since = Instant::now();
        let is_closed = true;
        let new = || Tracked {
            locator,
            birth: None,
            view: None,
            base: None,
            was_interrupted: false,
            is_unleased: false,
            batch: Vec::new(),
            batch_since,
            steps: 0,
            direct_changes: 0,
            is_closed,
            lost: None,
            inode: 0,
            pin: Arc::default(),
        };
        (id, self.nodes.entry(id).or_insert_with(new))
    }

    /// Returns the node at `locator` if it has operations.
    pub(super) fn view(&self, locator: &Bytes) -> Option<&Node> {
        self.nodes.get(&self.id_of(locator)?)?.view.as_ref()
    }

    /// Returns whether the file at `locator` has been written since it was last closed.
    pub(super) fn awaits_close(&self, locator: &Bytes) -> bool {
        self.id_of(locator).and_then(|id| self.nodes.get(&id)).is_some_and(|node| !node.is_closed)
    }

    /// Returns the operations of a node in order.
    pub(super) fn operations(&self, id: u64) -> impl Iterator<Item = &Operation> {
        let node = self.nodes.get(&id);
        let steps = self.queue.steps.values().filter(move |step| step.id == id).take(node.map_or(0, |n| n.steps));
        steps.flat_map(|step| &step.operations).chain(node.into_iter().flat_map(|node| &node.batch))
    }

    /// Returns the error of a node's failed step.
    pub(super) fn failure(&self, id: u64) -> Option<&Error> {
        let steps = self.queue.steps.values().take_while(|_| self.queue.refused > 0);
        steps.filter(|step| step.id == id).find_map(Step::error)
    }

    /// Adds an operation to the batch of the node `id`, or replaces the one with its number. The
    /// node was `before` until then.
    pub(super) fn put(&mut self, id: u64, before: Option<&Node>, operation: Operation) {
        for (at, is_present) in operation.names() {
            let change = (operation.number, is_present.then_some(id));
            self.names.entry(at.dir.clone()).or_default().insert(at.name.clone(), change);
        }
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.view.replace(Node { locator: node.locator.clone(), ..operation.node.clone() }).is_none() {
            node.base = before.filter(|node| !is_dirty_version(&node.version)).map(ContentStamp::of);
        }
        if node.batch.is_empty() {
            node.batch_since = Instant::now();
        }
        self.bytes += operation.bytes();
        match node.batch.iter_mut().rfind(|known| known.number == operation.number) {
            Some(known) => self.bytes -= std::mem::replace(known, operation).bytes(),
            None => node.batch.push(operation),
        }
    }

    /// Makes a step of the node's batch.
    pub(super) fn release(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.batch.is_empty()) else { return };
        node.steps += 1;
        self.queue.push(Step::new(id, std::mem::take(&mut node.batch), self.is_ordered));
    }

    /// Releases the batches that `wanted` selects.
    pub(super) fn release_all(&mut self, wanted: impl Fn(&Tracked) -> bool) {
        let ids = self.nodes.iter().filter(|(_, node)| !node.batch.is_empty() && wanted(node)).map(|(id, _)| *id);
        for id in Vec::from_iter(ids) {
            self.release(id);
        }
    }

    /// Releases the files that are about to be created in `dir`.
    pub(super) fn release_inside(&mut self, dir: &Bytes) {
        let ids = self.names.get(dir).into_iter().flat_map(|names| names.values().filter_map(|(_, id)| *id));
        for id in Vec::from_iter(ids) {
            self.release(id);
        }
    }

    /// Releases the batch of a file that has been closed.
    pub(super) fn close(&mut self, id: u64) {
        self.release(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let is_large = node.view.as_ref().is_some_and(|view| Class::of_file(view.attr.size) == Class::Large);
        if !std::mem::replace(&mut node.is_closed, true)
            && is_large
            && self.is_ordered
            && let Some(last) = self.queue.steps.values_mut().rfind(|step| step.id == id)
        {
            last.holds.extend(last.operations.back().map(|operation| Key::class(&operation.actor, Class::Large)));
        }
    }

    /// Returns whether a program may have to learn of a conflict when it changes a name.
    pub(super) fn has_conflicts(&self) -> bool {
        !self.taken.is_empty() || !self.overtaken.is_empty()
    }

    /// Returns what a change of the current actor needs for the order of `writeback`.
    pub(super) fn ahead_of(&self, class: Class) -> Vec<Key> {
        if self.is_ordered { Key::ahead_of(&Actor::current(), class).collect() } else { Vec::new() }
    }

    /// Returns what the name `at` refers to, if an operation changes that.
    pub(super) fn find(&self, at: &Place) -> Option<Option<Node>> {
        let (_, id) = self.names.get(&at.dir)?.get(&at.name)?;
        Some(id.and_then(|id| self.nodes.get(&id)?.view.clone()))
    }

    /// Forgets an operation that has left its step. The caller frees its data.
    pub(super) fn retire(&mut self, operation: &Operation) {
        for (at, _) in operation.names() {
            let Some(names) = self.names.get_mut(&at.dir) else { continue };
            if names.get(&at.name).is_some_and(|(number, _)| *number == operation.number) {
                names.remove(&at.name);
            }
            if names.is_empty() {
                self.names.remove(&at.dir);
            }
        }
        self.bytes -= operation.bytes();
    }

    /// Returns the number of a node's first step, and the bytes of all its operations.
    pub(super) fn oldest_step_of(&self, locator: &Bytes) -> Option<(u64, u64)> {
        let id = self.id_of(locator)?;
        let node = self.nodes.get(&id).filter(|node| node.steps > 0)?;
        let mut own = self.queue.steps.iter().filter(|(_, step)| step.id == id);
        let queued: u64 = own.clone().flat_map(|(_, step)| &step.operations).map(Operation::bytes).sum();
        Some((*own.next()?.0, queued + node.batch_bytes()))
    }

    /// Records that the server has created a file as `made`. The record `number` says so.
    pub(super) fn created(&mut self, id: u64, made: &Node, number: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.birth = Some((std::mem::replace(&mut node.locator, made.locator.clone()), number));
        if let Some(view) = &mut node.view {
            view.locator = made.locator.clone();
            view.attr.fileid = made.attr.fileid;
        }
        self.ids.insert(made.locator.clone(), id);
    }

    /// Removes a step, and returns whether its node has no operations left. `outcome` is the node
    /// as the server has it now.
    pub(super) fn finish(&mut self, number: u64, outcome: Option<&Node>, records: &Records) -> bool {
        let Some(step) = self.queue.remove(number) else { return false };
        let Some(node) = self.nodes.get_mut(&step.id) else { return false };
        node.steps -= 1;
        if node.steps > 0 || !node.batch.is_empty() {
            return false;
        }
        let view = node.view.take();
        node.is_unleased = false;
        node.was_interrupted = false;
        let provisional = node.birth.as_ref().map(|(provisional, number)| {
            records.remove(*number);
            provisional.clone()
        });
        let recent = outcome.map(|outcome| (outcome.locator.clone(), outcome.clone()));
        let resolved = provisional.zip(outcome.cloned().or(view));
        for (locator, node) in recent.into_iter().chain(resolved) {
            self.outcomes.insert(locator, node);
        }
        true
    }

    /// Takes away the operations of a node that has no running step, except for its removals.
    pub(super) fn take(&mut self, id: u64, records: &Records) -> Vec<Operation> {
        self.release(id);
        let is_kept = |step: &Step| step.operations.iter().all(|op| matches!(op.effect, Effect::Remove(_)));
        let numbers = self.queue.steps.iter().filter(|(_, step)| step.id == id && !is_kept(step)).map(|(n, _)| *n);
        let mut taken = Vec::new();
        for number in Vec::from_iter(numbers) {
            taken.extend(self.queue.steps.get_mut(&number).into_iter().flat_map(|step| step.operations.drain(..)));
            self.finish(number, None, records);
        }
        for operation in &taken {
            self.retire(operation);
        }
        self.doubt_names();
        taken
    }

    /// Makes every step check its names, because they may not refer to the expected files.
    pub(super) fn doubt_names(&mut self) {
        for step in self.queue.steps.values_mut() {
            step.is_in_doubt = true;
        }
    }

    /// Forgets the nodes that are neither open nor changed.
    pub(super) fn sweep(&mut self) {
        self.taken.retain(|(_, since)| since.elapsed() < TAKEN_FOR);
        if self.queue.steps.is_empty() {
            self.overtaken.retain(|(_, at)| Time::now().secs <= at.secs + MARKER_SECS);
        }
        for (id, node) in self.nodes.extract_if(.., |_, node| node.view.is_none() && !node.is_open()) {
            for locator in [node.locator].into_iter().chain(node.birth.map(|(provisional, _)| provisional)) {
                if self.ids.get(&locator) == Some(&id) {
                    self.ids.remove(&locator);
                }
            }
        }
    }
}
