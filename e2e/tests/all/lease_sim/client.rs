//! A simulated mount. It combines the real lease table with a cache of version numbers and a set of
//! pending operations.

use super::net::{Clock, SimRng};
use super::origin::{DIRS, Unit, dir, units};
use efc_common::id::Incarnation;
use efc_common::lease::{LeaseSpec, LeaseTimings, Mode, Moment, Scope};
use efc_vfs::lease::{LeaseTable, OpId, TableConfig};
use std::collections::BTreeMap;
use std::time::Duration;

/// The action that an operation performs once the lease table admits it.
#[derive(Debug, Clone)]
pub(crate) enum OpAction {
    Read(Unit),
    Change(Vec<Unit>),
}

#[derive(Debug)]
pub(crate) struct PendingOp {
    pub(crate) action: OpAction,
    pub(crate) admitted: bool,
    /// The version that a fetch returned, and the client's write count for the unit at that time.
    pub(crate) fetched: Option<(u64, u64)>,
    pub(crate) until: Moment,
}

/// A client's cached state for one unit (a file's content or a directory's entries).
#[derive(Debug, Default)]
pub(crate) struct CachedUnit {
    pub(crate) version: Option<u64>,
    /// The number of this client's changes in flight. Nothing is cached while it is non-zero.
    pub(crate) writing: u32,
    pub(crate) writes: u64,
}

pub(crate) struct SimClient {
    pub(crate) clock: Clock,
    /// The lease table, or `None` after a crash.
    pub(crate) table: Option<LeaseTable>,
    /// The number of restarts. Events that belong to an earlier process are ignored.
    pub(crate) boot: u64,
    pub(crate) paused_until: Duration,
    /// The index of the master that this client considers the leader.
    pub(crate) leader: usize,
    pub(crate) last_incarnation: Incarnation,
    /// The incarnation of the open session, if there is one.
    pub(crate) up: Option<Incarnation>,
    pub(crate) requested_at: Moment,
    pub(crate) replied_at: Moment,
    pub(crate) memory: BTreeMap<Unit, CachedUnit>,
    pub(crate) ops: BTreeMap<OpId, PendingOp>,
    pub(crate) next_op: u64,
    /// Whether the table treats all its leases as open leases.
    has_open_leases: bool,
}

pub(crate) fn config(times: LeaseTimings, has_open_leases: bool, chance: &mut SimRng) -> TableConfig {
    TableConfig {
        times,
        idle: chance.ms(500, 20_000),
        leases_max: if chance.percent(30) { 3 } else { 100 },
        claims_max: 2,
        opens: has_open_leases.then(|| super::origin::dir("").source()),
        ..TableConfig::default()
    }
}

impl SimClient {
    pub(crate) fn new(times: LeaseTimings, has_open_leases: bool, chance: &mut SimRng) -> Self {
        SimClient {
            clock: Clock::new(chance),
            has_open_leases,
            table: Some(LeaseTable::new(config(times, has_open_leases, chance))),
            boot: 0,
            paused_until: Duration::ZERO,
            leader: 0,
            last_incarnation: Incarnation(0),
            up: None,
            requested_at: Moment::ZERO,
            replied_at: Moment::ZERO,
            memory: BTreeMap::new(),
            ops: BTreeMap::new(),
            next_op: 0,
        }
    }

    pub(crate) fn restart(&mut self, times: LeaseTimings, chance: &mut SimRng) {
        self.table = Some(LeaseTable::new(config(times, self.has_open_leases, chance)));
        self.boot += 1;
        self.up = None;
        self.memory.clear();
        self.ops.clear();
    }

    pub(crate) fn memory(&mut self, unit: &Unit) -> &mut CachedUnit {
        self.memory.entry(unit.clone()).or_default()
    }

    pub(crate) fn invalidate(&mut self, scope: Option<&Scope>) {
        for (unit, memory) in &mut self.memory {
            if scope.is_none_or(|s| unit.is_in(s)) {
                memory.version = None;
            }
        }
    }

    /// Returns whether the client holds a lease that lets it serve `unit` from its cache.
    pub(crate) fn has_valid_lease(&mut self, real: Duration, unit: &Unit) -> bool {
        let now = self.clock.at(real);
        let Some(table) = &mut self.table else { return false };
        let Some(guard) = table.try_admit(now, &unit.read()) else { return false };
        let mut effects = Vec::new();
        table.done(now, guard, &mut effects);
        assert!(effects.is_empty(), "releasing the guard of an unrecalled lease had effects: {effects:?}");
        true
    }
}

/// Picks a random operation and returns it with the leases that it needs.
pub(crate) fn choose(chance: &mut SimRng) -> (OpAction, Vec<LeaseSpec>) {
    let units = units();
    let any = |chance: &mut SimRng| units[chance.below(units.len() as u64) as usize].clone();
    let names = |d: usize| Unit { dir: dir(DIRS[d]), file: None };
    let with_names = |want: LeaseSpec, chance: &mut SimRng| {
        let names = LeaseSpec { scope: Scope::Dir(want.scope.dir().clone()), mode: Mode::Shared };
        if chance.percent(50) && matches!(want.scope, Scope::File(..)) { vec![want, names] } else { vec![want] }
    };
    match chance.below(100) {
        0..55 => {
            let unit = any(chance);
            let needs = with_names(unit.read(), chance);
            (OpAction::Read(unit), needs)
        }
        55..88 => {
            let unit = any(chance);
            let needs = with_names(unit.change(), chance);
            (OpAction::Change(vec![unit]), needs)
        }
        88..96 => {
            let (a, b) = (names(chance.below(4) as usize), names(chance.below(4) as usize));
            let needs = vec![b.change(), a.change()];
            (OpAction::Change(if a == b { vec![a] } else { vec![a, b] }), needs)
        }
        _ => {
            // A directory rename changes the whole subtree and the parent's entries. The root is
            // not simulated, so only `a/b/` has a parent to change.
            let prefix = dir(["a/b/", "a/", "d/"][chance.below(3) as usize]);
            let mut changed: Vec<Unit> = units.iter().filter(|u| u.dir.is_in(&prefix)).cloned().collect();
            let mut needs = vec![LeaseSpec::subtree(prefix.clone())];
            if prefix == dir("a/b/") {
                needs.push(names(0).change());
                changed.push(names(0));
            }
            (OpAction::Change(changed), needs)
        }
    }
}
