//! Decides which changes may be sent. This module does no I/O.
//!
//! The queue holds *steps*. A step is a list of operations on one node, which run in order. It
//! holds some [`Key`]s and needs others, and waits while an earlier step holds a key that it needs.
//! Steps wait only for earlier ones, so they cannot deadlock.
//!
//! Keys express both what the server requires and, with `writeback`, the order that protects
//! markers and renames (see [`efc_common::order`]). That order holds for each user, so that
//! one user's exhausted quota does not stop the others. `stall` has its one exception.

use super::op::{Effect, Operation, Place};
use efc_common::node::FileKind;
use efc_common::order::Class;
use efc_common::user::Actor;
use efc_common::{Error, Kind};
use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;
use tokio::time::Instant;

/// The most steps that run at the same time.
const RUNNING_MAX: usize = 64;

/// The hash of something that steps contend for. A collision only makes a step wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key(u64);

impl Key {
    /// Every step holds it.
    pub(super) const ANY: Key = Key(0);

    fn of(what: impl std::hash::Hash) -> Key {
        Key(foldhash::fast::FixedState::default().hash_one(what))
    }

    /// The steps of the node with this id in the log hold it.
    pub(super) fn node(id: u64) -> Key {
        Key::of((0u8, id))
    }

    fn name(at: &Place) -> Key {
        Key::of((1u8, at))
    }

    /// Changes to the names in a directory hold it.
    pub(super) fn inside(dir: &[u8]) -> Key {
        Key::of((2u8, dir))
    }

    /// Changes to a directory itself hold it.
    pub(super) fn dir(dir: &[u8]) -> Key {
        Key::of((3u8, dir))
    }

    /// The step with this number holds it.
    pub(super) fn step(number: u64) -> Key {
        Key::of((4u8, number))
    }

    /// Returns what any change to the name `at` needs.
    pub(super) fn for_name(at: &Place) -> [Key; 2] {
        [Key::name(at), Key::dir(&at.dir)]
    }

    /// The steps of one user that are of this class hold it.
    pub(super) fn class(actor: &Actor, class: Class) -> Key {
        Key::of((5u8, actor.ids().uid, class))
    }

    /// Returns what a change of this class needs, for the order of `writeback`.
    pub(super) fn ahead_of(actor: &Actor, class: Class) -> impl Iterator<Item = Key> {
        Class::ALL
            .into_iter()
            .filter(move |earlier| class.waits_for(*earlier))
            .map(|earlier| Key::class(actor, earlier))
    }
}

#[derive(Debug)]
pub(super) enum StepState {
    Waiting,
    Running,
    /// The server has refused the first operation, which is tried again at `retry_at`.
    Failed {
        error: Error,
        retry_at: Instant,
    },
}

#[derive(Debug)]
pub(super) struct Step {
    /// The node's id in the log.
    pub(super) id: u64,
    /// The operations that are left.
    pub(super) operations: VecDeque<Operation>,
    pub(super) holds: Vec<Key>,
    pub(super) needs: Vec<Key>,
    pub(super) progress: StepState,
    pub(super) queued_at: Instant,
    pub(super) failures: u32,
    /// Whether the first operation may have run already, or its names may refer to other files.
    pub(super) is_in_doubt: bool,
    /// Whether a program has got an error for this step.
    pub(super) is_reported: bool,
    /// Whether the server has rejected the last attempt, as opposed to not answering. Only then may
    /// a removal overtake the step (see `stall`).
    is_rejected: bool,
}

impl Step {
    /// Creates a step. `is_ordered` adds the order of `writeback`.
    pub(super) fn new(id: u64, operations: Vec<Operation>, is_ordered: bool) -> Step {
        let mut holds = vec![Key::ANY, Key::node(id)];
        let mut needs = vec![Key::node(id)];
        for (at, _) in operations.iter().flat_map(Operation::names) {
            holds.extend([Key::name(at), Key::inside(&at.dir)]);
            needs.extend(Key::for_name(at));
        }
        if let Some((first, last)) = operations.first().zip(operations.last()) {
            if first.node.attr.kind == FileKind::Directory {
                holds.push(Key::dir(&first.node.locator));
                needs.push(Key::inside(&first.node.locator));
            }
            // A file counts as large only once it is closed.
            let class = match first.effect {
                Effect::Remove(_) => Class::Removal,
                Effect::Rename { .. } => Class::Marker,
                Effect::Create { .. } if last.node.attr.size == 0 => Class::Marker,
                _ => Class::Small,
            };
            holds.push(Key::class(&last.actor, class));
            if is_ordered {
                needs.extend(Key::ahead_of(&last.actor, class));
            }
        }
        let operations = operations.into();
        Step {
            id,
            operations,
            holds,
            needs,
            progress: StepState::Waiting,
            queued_at: Instant::now(),
            failures: 0,
            is_in_doubt: false,
            is_reported: false,
            is_rejected: false,
        }
    }

    pub(super) fn error(&self) -> Option<&Error> {
        if let StepState::Failed { error, .. } = &self.progress { Some(error) } else { None }
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.progress, StepState::Running)
    }
}

/// The steps by their numbers.
#[derive(Debug, Default)]
pub(super) struct StepQueue {
    pub(super) steps: BTreeMap<u64, Step>,
    /// The number of the next step.
    pub(super) end: u64,
    running: usize,
    /// The number of steps that the server has refused at least once.
    pub(super) refused: usize,
}

impl StepQueue {
    pub(super) fn push(&mut self, mut step: Step) {
        step.holds.push(Key::step(self.end));
        self.steps.insert(self.end, step);
        self.end += 1;
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Step> {
        let step = self.steps.remove(&number)?;
        self.running -= usize::from(step.is_running());
        self.refused -= usize::from(step.failures > 0);
        Some(step)
    }

    /// Marks the steps that may start as running, and returns their numbers.
    pub(super) fn start(&mut self) -> Vec<u64> {
        let mut held = foldhash::HashSet::default();
        let mut started = Vec::new();
        for (number, step) in &mut self.steps {
            if self.running >= RUNNING_MAX {
                break;
            }
            if matches!(step.progress, StepState::Waiting) && !step.needs.iter().any(|key| held.contains(key)) {
                step.progress = StepState::Running;
                self.running += 1;
                started.push(*number);
            }
            held.extend(step.holds.iter().copied());
        }
        started
    }

    /// Returns whether a step of the node `id` is running.
    pub(super) fn is_sending(&self, id: u64) -> bool {
        self.steps.values().any(|step| step.id == id && step.is_running())
    }

    /// Returns whether a step of another node that is `wanted` waits for one of the node `id`.
    pub(super) fn holds_up(&self, id: u64, wanted: impl Fn(&Step) -> bool) -> bool {
        let mut held = foldhash::HashSet::<Key>::default();
        for step in self.steps.values() {
            if step.id == id {
                held.extend(step.holds.iter().copied());
            } else if step.failures == 0 && wanted(step) && step.needs.iter().any(|key| held.contains(key)) {
                return true;
            }
        }
        false
    }

    /// Stops a running step until `retry_at`.
    pub(super) fn fail(&mut self, number: u64, error: Error, retry_at: Instant) {
        let Some(step) = self.steps.get_mut(&number) else { return };
        self.running -= 1;
        self.refused += usize::from(step.failures == 0);
        step.is_rejected = !matches!(error.kind(), Kind::Timeout | Kind::Unavailable);
        step.progress = StepState::Failed { error, retry_at };
        step.is_in_doubt = true;
        step.failures += 1;
    }

    /// Lets the failed steps start again, if they are due by `until`.
    pub(super) fn retry(&mut self, until: Option<Instant>) {
        for step in self.steps.values_mut().take_while(|_| self.refused > 0) {
            if matches!(step.progress, StepState::Failed { retry_at, .. } if until.is_none_or(|until| retry_at <= until))
            {
                step.progress = StepState::Waiting;
            }
        }
    }

    /// Returns whether a step before `end` holds one of the keys `needs`. While the server rejects
    /// a step, the key `waived` does not count for the steps that have been reported.
    ///
    /// # Errors
    /// Returns the error of a failed step that such a step is, or waits for.
    pub(super) fn is_held(&self, end: u64, needs: &[Key], waived: Option<Key>) -> Result<bool, Error> {
        let can_waive = waived.is_some() && self.refused > 0 && self.steps.values().any(|step| step.is_rejected);
        let mut waived = if can_waive { waived } else { None };
        let mut needs = foldhash::HashSet::from_iter(needs.iter().copied());
        let mut is_held = false;
        for step in self.steps.range(..end).map(|(_, step)| step).rev() {
            let passed = if step.is_reported { waived } else { None };
            if !step.holds.iter().any(|key| needs.contains(key) && Some(*key) != passed) {
                continue;
            }
            match step.error() {
                Some(error) => return Err(error.share()),
                None if self.refused == 0 => return Ok(true),
                None => needs.extend(step.needs.iter().copied()),
            }
            // This step waives nothing, so the call now waits for all that the step needs.
            waived = waived.filter(|key| !step.needs.contains(key));
            is_held = true;
        }
        Ok(is_held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::tests::{dir, file};
    use efc_backend::tree::Change;
    use efc_common::node::Node;

    fn at(name: &str) -> Place {
        Place::new(&"d".into(), name.as_bytes())
    }

    fn step(id: u64, size: u64, effect: Effect) -> Step {
        let mut node = file("f", "1");
        node.attr.size = size;
        step_of(id, node, effect)
    }

    fn step_of(id: u64, node: Node, effect: Effect) -> Step {
        Step::new(id, vec![Operation { number: 0, actor: Default::default(), node, effect }], true)
    }

    fn create(id: u64, size: u64) -> Step {
        step(id, size, Effect::Create { at: at(&id.to_string()), gid: 0 })
    }

    /// Returns the numbers of the steps that run together, round by round.
    fn rounds(steps: impl IntoIterator<Item = Step>) -> Vec<Vec<u64>> {
        let mut queue = StepQueue::default();
        steps.into_iter().for_each(|step| queue.push(step));
        let round = || {
            let started = queue.start();
            started.iter().for_each(|number| drop(queue.remove(*number)));
            Some(started).filter(|started| !started.is_empty())
        };
        std::iter::from_fn(round).collect()
    }

    #[test]
    fn markers_renames_and_large_files_keep_their_order() {
        assert_eq!(rounds([create(1, 5), create(2, 5), create(3, 0), create(4, 5)]), [vec![0, 1, 3], vec![2]]);
        let rename = step(2, 5, Effect::Rename { from: at("2"), to: at("9"), replaces: None });
        assert_eq!(rounds([create(1, 5), rename, create(9, 5)]), [[0], [1], [2]]);
        let mut large = create(1, 2 << 20);
        large.holds.push(Key::class(&Actor::default(), Class::Large));
        let remove = |id| step(id, 5, Effect::Remove(at(&id.to_string())));
        assert_eq!(rounds([large, remove(2), remove(3), create(4, 5)]), [vec![0], vec![1, 2], vec![3]]);
    }

    #[test]
    fn a_directory_and_its_names_wait_for_each_other() {
        let chmod = step_of(7, dir("d"), Effect::SetAttr(Change::default()));
        assert_eq!(rounds([create(1, 5), create(2, 5), chmod, create(3, 5)]), [vec![0, 1], vec![2], vec![3]]);
    }

    #[test]
    fn a_failure_reaches_only_those_who_wait_for_it() {
        let mut queue = StepQueue::default();
        [create(1, 5), create(2, 0), create(3, 5)].into_iter().for_each(|step| queue.push(step));
        assert_eq!(queue.start(), [0, 2]);
        queue.fail(0, Error::new(Kind::NoSpace, "full"), Instant::now());
        assert!(queue.is_held(3, &[Key::node(2)], None).is_err_and(|e| e.is(Kind::NoSpace)));
        assert_eq!((queue.is_held(3, &[Key::node(3)], None).ok(), queue.start()), (Some(true), vec![]));
        queue.retry(None);
        assert_eq!(queue.start(), [0]);
    }
}
