//! Records what each path has held, and decides how old an answer may be.
//!
//! Changes to one path never overlap, so its states have an order. A state *may* be seen from the
//! moment its change begins. An older state must no longer be seen once a promise applies.

use crate::chance::moment;
use crate::kernel::Place;
use bytes::Bytes;
use efc_common::node::FileKind;
use efc_vfs::Config;
use std::collections::BTreeSet;
use std::time::Duration;

const CLEANUP_TIME: Duration = Duration::from_secs(3);

/// The state of a file, of an empty directory, or of a symbolic link whose target is `data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    /// Identifies the file through renames and changes in place.
    pub(crate) file: u64,
    pub(crate) kind: FileKind,
    pub(crate) data: Bytes,
    pub(crate) mode: u32,
}

#[derive(Debug)]
struct Step {
    at: Place,
    state: Option<Contents>,
    /// Whether the change gives the name to another file, or to none.
    changes_name: bool,
    /// The mount that made the change, or `None` for another program.
    by: Option<usize>,
    /// When the system call returned.
    returned: Option<Duration>,
    /// When the caller knew that the origin has the change.
    stored: Option<Duration>,
}

/// What the promises to one mount depend on.
pub(crate) struct Observer {
    pub(crate) config: Config,
    /// The path, start and end of each refresh. An empty name stands for the whole directory.
    pub(crate) refreshes: Vec<(Place, Duration, Duration)>,
    /// Until when the mount may be without its leases.
    pub(crate) cut_off_until: Duration,
    /// Until when its lookups may bypass the leases, after a takeover.
    pub(crate) resumes_until: Duration,
}

impl Observer {
    /// Returns whether the mount may still be cleaning up after its last session at this `time`.
    /// That waits for the replies that the origin holds back.
    pub(crate) fn may_lack_session(&self, time: Duration) -> bool {
        let until = self.resumes_until.max(self.cut_off_until);
        !until.is_zero() && time < until + CLEANUP_TIME
    }
}

#[derive(Default)]
pub(crate) struct History {
    steps: Vec<Step>,
    pub(crate) mounts: Vec<Observer>,
    /// The paths whose state is unknown, because a change has failed.
    pub(crate) unknown: BTreeSet<Place>,
}

/// The states that a call may see.
#[derive(Debug)]
pub(crate) struct Allowed {
    /// The states of the path, oldest first.
    pub(crate) states: Vec<Option<Contents>>,
    /// Whether the name may appear absent. Writing to a file does not tell others of its creation.
    pub(crate) may_be_absent: bool,
    /// Whether the name may still lead to a file that has been removed.
    pub(crate) may_be_replaced: bool,
    /// Whether one of the later states comes from a writer that recalls no lease of this mount.
    pub(crate) has_unnotified_change: bool,
    /// What else a cached name leads to: the former holders of that name, and later states of the
    /// paths to which those files have moved.
    moved: Vec<Contents>,
}

impl Allowed {
    pub(crate) fn any(&self, matches: impl Fn(&Contents) -> bool) -> bool {
        self.contents().any(matches)
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = &Contents> {
        self.states.iter().flatten().chain(&self.moved)
    }

    /// Returns whether only one answer is right.
    pub(crate) fn is_settled(&self) -> bool {
        matches!(&self.states[..], [only] if only.is_none() == self.may_be_absent) && !self.may_be_replaced
    }

    /// Returns whether the path has named one file, or none, all the time.
    pub(crate) fn is_one_file(&self) -> bool {
        self.states.windows(2).all(|pair| pair[0].as_ref().map(|c| c.file) == pair[1].as_ref().map(|c| c.file))
    }
}

impl History {
    pub(crate) fn latest(&self, at: Place) -> Option<Contents> {
        self.steps.iter().rfind(|step| step.at == at)?.state.clone()
    }

    pub(crate) fn begin(&mut self, at: Place, state: Option<Contents>, by: Option<usize>) {
        let changes_name = self.latest(at).map(|old| old.file) != state.as_ref().map(|new| new.file);
        self.steps.push(Step { at, state, changes_name, by, returned: None, stored: None });
    }

    /// Records that the latest change to `at` has returned, and whether the origin must have it.
    pub(crate) fn finish(&mut self, at: Place, is_stored: bool) {
        let step = self.steps.iter_mut().rfind(|step| step.at == at).expect("a change");
        step.returned.get_or_insert(moment());
        step.stored = step.stored.or(is_stored.then(moment));
    }

    /// Returns whether a call that began on `mount` at `begun` must see `step` or a later one. A
    /// change in place takes no lease on the directory, so it promises less `of_name`.
    fn is_promised(&self, step: &Step, mount: usize, begun: Duration, of_name: bool) -> bool {
        let (me, before) = (&self.mounts[mount], |time: Option<Duration>| time.is_some_and(|time| time < begun));
        let is_first = step.stored.is_some_and(|time| time < Duration::from_millis(1));
        let is_own = step.by == Some(mount) && before(step.returned);
        let has_expired = before(step.stored.map(|time| time + me.config.consistency.ttl()));
        let is_refreshed = me.refreshes.iter().any(|((dir, name), start, end)| {
            let covers = (*dir, *name) == step.at || name.is_empty() && (dir.is_empty() || *dir == step.at.0);
            covers && step.stored.is_some_and(|time| time < *start) && *end <= begun
        });
        let strict_writer = step.by.map(|by| &self.mounts[by]).filter(|writer| writer.config.consistency.is_strict());
        // Only a recall makes a writer flush, and a read-only mount can miss what that brings.
        let is_recalled = |writer: &Observer| {
            let recalls = me.config.read_write && !(of_name && begun < me.resumes_until);
            recalls && before(step.returned) && Some(writer.cut_off_until) < step.returned
        };
        let falls_back = me.config.outlasts_masters && begun < me.cut_off_until;
        let is_leased = me.config.consistency.is_strict()
            && !falls_back
            && strict_writer.is_some_and(|writer| before(step.stored) || is_recalled(writer));
        is_first || has_expired || is_refreshed || (is_own || is_leased) && (step.changes_name || !of_name)
    }

    /// Returns what a call that began on `mount` at `begun`, and ends now, may see at a path.
    pub(crate) fn allowed(&self, at: Place, mount: usize, begun: Duration) -> Allowed {
        let since = |of_name| {
            let is_promised = |step: &Step| step.at == at && self.is_promised(step, mount, begun, of_name);
            &self.steps[self.steps.iter().rposition(is_promised).expect("the first state")..]
        };
        let may_be_absent = since(true).iter().any(|step| step.at == at && step.state.is_none());
        let may_be_replaced = since(true)[1..].iter().any(|step| step.at == at && step.changes_name);
        let (here, elsewhere): (Vec<_>, Vec<_>) = since(false).iter().partition(|step| step.at == at);
        let states = Vec::from_iter(here.iter().map(|step| step.state.clone()));
        let was_here = |moved: &Contents| states.iter().flatten().any(|contents| contents.file == moved.file);
        let (mut moved, mut reached) = (Vec::new(), BTreeSet::new());
        for step in elsewhere {
            reached.extend(step.state.iter().filter(|state| was_here(state)).map(|_| step.at));
            moved.extend(step.state.clone().filter(|_| reached.contains(&step.at)));
        }
        let former = since(true).iter().filter(|step| step.at == at).filter_map(|step| step.state.clone());
        moved.extend(former.filter(|contents| contents.kind != FileKind::File || !was_here(contents)));
        let is_strict = |mount: usize| self.mounts[mount].config.consistency.is_strict();
        let is_notified = |by: usize| by == mount || is_strict(by) && is_strict(mount);
        let has_unnotified_change = here[1..].iter().any(|step| !step.by.is_some_and(is_notified));
        Allowed { states, may_be_absent, may_be_replaced, has_unnotified_change, moved }
    }

    /// Returns whether one file has held both contents.
    pub(crate) fn is_same_file(&self, one: &Bytes, other: &Bytes) -> bool {
        let holding = |data: &Bytes| {
            let all = self.steps.iter().filter_map(|step| step.state.as_ref());
            BTreeSet::from_iter(all.filter(|contents| contents.data == data).map(|contents| contents.file))
        };
        !holding(one).is_disjoint(&holding(other))
    }
}
