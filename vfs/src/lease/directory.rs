//! The lease table's state for one directory or subtree.
//!
//! [`DirLeases`] holds the leases, recalls, guard counts, pending requests and waiting operations.
//! A directory's lease also covers its files, except those listed in `excluded`. A file can have a
//! separate lease.
//!
//! Messages from the masters can arrive out of order, so each grant has an increasing number. For
//! example, the recall of grant 7 can arrive before grant 7 itself. The mount reports the lease as
//! released and records 7 in `floor`, or in `excluded` for a file. When the grant arrives, its
//! number shows that it must be ignored.

use super::event::{OpId, RecallId};
use crate::validity::GrantCount;
use efc_common::lease::{DirKey, FileKey, GrantNumber, LeaseSpec, Mode, Moment, RequestId, Scope};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A lease that the mount currently holds.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldLease {
    pub(super) mode: Mode,
    pub(super) number: GrantNumber,
    pub(super) since: Tenure,
}

/// Since when no other mount can have changed anything that a lease covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tenure {
    /// The number of grants that the mount had accepted when the lease began.
    pub(super) grants: GrantCount,
    /// When the last change may have happened, as the grant has said. That can be long before the
    /// lease began.
    pub(super) quiet_from: Moment,
}

/// The progress of releasing a lease.
#[derive(Debug, Clone, Default)]
pub(super) struct Recall {
    pub(super) id: RecallId,
    pub(super) number: GrantNumber,
    /// Whether the lease is only downgraded from exclusive to shared.
    pub(super) keep_shared: bool,
    /// Whether the masters demanded the whole lease, as they do for a mount that wants to change
    /// the scope, or may be about to. Otherwise this mount gives it up by itself, or for a reader.
    pub(super) demanded: bool,
    pub(super) flushing: bool,
    pub(super) flushed: bool,
    pub(super) invalidating: bool,
    pub(super) invalidated: bool,
    /// The number of uncached readers, and of cleanups after them, that must finish before the
    /// release.
    pub(super) bypassing: usize,
    /// Whether an uncached reader has been admitted since the last cleanup began.
    pub(super) needs_cleanup: bool,
}

/// The number of outstanding guards in each mode. A running operation holds a guard on each lease
/// that it uses, and a recall waits for those guards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Running {
    pub(super) shared: usize,
    pub(super) exclusive: usize,
}

impl Running {
    pub(super) fn of(&mut self, mode: Mode) -> &mut usize {
        match mode {
            Mode::Shared => &mut self.shared,
            Mode::Exclusive => &mut self.exclusive,
        }
    }
}

/// The lease state of one scope, whether or not the lease is held.
#[derive(Debug, Default)]
pub(super) struct Lease {
    pub(super) held: Option<HeldLease>,
    /// Grants up to this number have been released and must be ignored.
    pub(super) floor: GrantNumber,
    pub(super) recall: Option<Recall>,
    pub(super) running: Running,
    /// When a file's lease was last granted or used. A directory has [`DirLeases::used`] instead.
    pub(super) used: Moment,
    /// Whether this mount has released the file's directory without flushing the file.
    pub(super) is_unflushed: bool,
}

impl Lease {
    fn is_idle(&self) -> bool {
        self.held.is_none() && !self.is_busy()
    }

    fn is_busy(&self) -> bool {
        self.recall.is_some() || self.running.shared > 0 || self.running.exclusive > 0
    }

    /// Returns whether a recall blocks new guards in `mode`.
    fn refuses(&self, mode: Mode) -> bool {
        self.recall.as_ref().is_some_and(|r| !(r.keep_shared && mode == Mode::Shared))
    }

    /// Returns the lease's tenure if it can admit an operation in `mode`.
    fn serves(&self, mode: Mode) -> Option<Tenure> {
        self.held.filter(|h| h.mode.covers(mode) && !self.refuses(mode)).map(|h| h.since)
    }
}

/// A lease request that has been sent but not granted yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingRequest {
    pub(super) request: RequestId,
    /// When to resend the request.
    pub(super) next: Moment,
}

/// The key of a [`DirLeases`] entry. A subtree has a separate entry, which sorts before the entries
/// of all its directories.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct DirLeasesKey {
    pub(super) key: DirKey,
    pub(super) is_dir: bool,
}

impl DirLeasesKey {
    pub(super) fn of(scope: &Scope) -> DirLeasesKey {
        DirLeasesKey { key: scope.dir().clone(), is_dir: !matches!(scope, Scope::Subtree(_)) }
    }

    pub(super) fn scope(&self) -> Scope {
        if self.is_dir { Scope::Dir(self.key.clone()) } else { Scope::Subtree(self.key.clone()) }
    }
}

/// The lease state of one directory and its files, or of one subtree.
#[derive(Debug, Default)]
pub(super) struct DirLeases {
    pub(super) lease: Lease,
    /// Files with leases, recalls or guards of their own.
    pub(super) files: BTreeMap<FileKey, Lease>,
    /// The number of shared guards on the directory's lease that guard all its files too.
    pub(super) guards_of_all: usize,
    /// The files excluded from the directory's lease. Each exclusion applies to grants up to the
    /// given number.
    pub(super) excluded: BTreeMap<FileKey, GrantNumber>,
    /// The files that other mounts had not flushed when the directory's lease was granted, each
    /// with the time at which this mount got its lease, if it has since.
    pub(super) unflushed_elsewhere: BTreeMap<FileKey, Option<Moment>>,
    pub(super) pending: BTreeMap<LeaseSpec, PendingRequest>,
    pub(super) waiters: VecDeque<OpId>,
    /// When an operation was last admitted.
    pub(super) used: Moment,
    /// The timestamp of this entry in the LRU order. It is updated only when the entry becomes the
    /// oldest.
    pub(super) lru_time: Option<Moment>,
}

impl DirLeases {
    /// Returns whether the directory's lease is held and covers `file`.
    pub(super) fn has_file(&self, file: &FileKey) -> bool {
        self.lease.held.is_some() && !self.excluded.contains_key(file)
    }

    /// Returns whether no file is treated apart from the directory.
    pub(super) fn has_all_files(&self) -> bool {
        self.excluded.is_empty() && self.files.values().all(|lease| lease.held.is_none() && lease.recall.is_none())
    }

    /// Returns since when a usable lease covers `want`, if one does.
    pub(super) fn cover(&self, want: &LeaseSpec) -> Option<Tenure> {
        let Scope::File(_, file) = &want.scope else { return self.lease.serves(want.mode) };
        let own = self.files.get(file);
        if own.is_some_and(|l| l.refuses(want.mode)) {
            return None;
        }
        match own.and_then(|l| l.serves(want.mode)) {
            None if self.has_file(file) => self.lease.serves(want.mode),
            served => served,
        }
    }

    /// Returns the files whose guards rely on the directory's lease.
    pub(super) fn busy_files(&self) -> impl Iterator<Item = (&FileKey, Running)> {
        let relying = self.files.iter().filter(|(_, l)| l.held.is_none() && l.running.shared + l.running.exclusive > 0);
        relying.map(|(file, lease)| (file, lease.running))
    }

    /// Returns the guards that a recall of `scope` must wait for.
    pub(super) fn running(&self, scope: &Scope) -> Running {
        let add =
            |a: Running, b: Running| Running { shared: a.shared + b.shared, exclusive: a.exclusive + b.exclusive };
        match scope {
            Scope::File(..) => {
                let own = self.lease(scope).map(|lease| lease.running).unwrap_or_default();
                add(own, Running { shared: self.guards_of_all, exclusive: 0 })
            }
            _ => self.busy_files().map(|(_, running)| running).fold(self.lease.running, add),
        }
    }

    /// Returns the scopes of the leases that would cover `want` but are being recalled.
    pub(super) fn recalled_scopes(&self, want: &LeaseSpec) -> Vec<Scope> {
        let mut recalled = Vec::new();
        let mut whole = true;
        if let Scope::File(_, file) = &want.scope {
            let own = self.files.get(file);
            if own.is_some_and(|l| l.refuses(want.mode)) {
                recalled.push(want.scope.clone());
            }
            // Another mount may hold an excluded file, and have unflushed changes to it.
            whole = own.is_none_or(|l| l.held.is_none()) && !self.excluded.contains_key(file);
        }
        if whole && self.lease.refuses(want.mode) {
            recalled.push(DirLeasesKey::of(&want.scope).scope());
        }
        recalled
    }

    /// Returns whether a lease that would cover `want` is being recalled.
    pub(super) fn is_being_recalled(&self, want: &LeaseSpec) -> bool {
        !self.recalled_scopes(want).is_empty()
    }

    /// Increments the guard counts if `entered` is true, and decrements them otherwise.
    pub(super) fn count(&mut self, now: Moment, want: &LeaseSpec, entered: bool) {
        let mode = want.mode;
        let change = |r: &mut Running| {
            let n = r.of(mode);
            *n = if entered { *n + 1 } else { n.saturating_sub(1) };
        };
        let Scope::File(_, file) = &want.scope else { return change(&mut self.lease.running) };
        let lease = self.files.entry(file.clone()).or_default();
        change(&mut lease.running);
        lease.used = now;
        if lease.is_idle() {
            self.files.remove(file);
        }
    }

    pub(super) fn lease(&self, scope: &Scope) -> Option<&Lease> {
        match scope {
            Scope::File(_, file) => self.files.get(file),
            _ => Some(&self.lease),
        }
    }

    pub(super) fn lease_mut(&mut self, scope: &Scope) -> &mut Lease {
        match scope {
            Scope::File(_, file) => self.files.entry(file.clone()).or_default(),
            _ => &mut self.lease,
        }
    }

    /// Returns the held lease that covers `scope`. For a file, this may be the directory's lease.
    pub(super) fn effective_lease(&self, scope: &Scope) -> Option<HeldLease> {
        match scope {
            Scope::File(_, file) => {
                let own = self.files.get(file).and_then(|l| l.held);
                if self.has_file(file) { own.or(self.lease.held) } else { own }
            }
            _ => self.lease.held,
        }
    }

    /// Returns all held leases with their scopes.
    pub(super) fn held<'a>(&'a self, key: &'a DirLeasesKey) -> impl Iterator<Item = (Scope, HeldLease)> + 'a {
        let files = self.files.iter().filter_map(|(f, l)| Some((Scope::File(key.key.clone(), f.clone()), l.held?)));
        self.lease.held.map(|h| (key.scope(), h)).into_iter().chain(files)
    }

    /// Returns whether there are any guards, recalls, pending requests or waiting operations.
    pub(super) fn is_busy(&self) -> bool {
        let waits = !self.waiters.is_empty() || !self.pending.is_empty();
        waits || self.lease.is_busy() || self.files.values().any(Lease::is_busy)
    }

    /// Returns the files whose own leases have been unused for `idle`, with their grant numbers.
    pub(super) fn unused_files(&self, now: Moment, idle: Duration) -> Vec<(FileKey, GrantNumber)> {
        let unused = self.files.iter().filter(|(_, lease)| !lease.is_busy() && lease.used + idle <= now);
        unused.filter_map(|(file, lease)| Some((file.clone(), lease.held?.number))).collect()
    }

    /// Removes obsolete state. Returns true if the whole entry can be removed.
    pub(super) fn tidy(&mut self) -> bool {
        if self.pending.is_empty() && self.lease.held.is_none() {
            self.excluded.clear();
        }
        self.files.retain(|_, l| !l.is_idle());
        self.lease.is_idle() && self.files.is_empty() && self.waiters.is_empty() && self.pending.is_empty()
    }
}
