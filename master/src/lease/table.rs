//! The lease engine's data structures for holders and waiters, with queries on them. The decisions
//! are made in `grant`, `subtree` and `claim`.
//!
//! A directory lease also covers the directory's files. A contended file can be *split off*, and
//! then has its own holders and queue.

use efc_common::id::SessionId;
use efc_common::lease::{FileKey, GrantNumber, LeaseSpec, Mode, Moment, RequestId};
use std::collections::{BTreeMap, VecDeque};

/// A pending request for a holder to release or downgrade its lease.
#[derive(Debug, Clone)]
pub(super) struct Recall {
    pub(super) keep_shared: bool,
    /// When the recall was or will be sent for the first time, or when the holder last delayed it.
    pub(super) unanswered_since: Moment,
    /// When to send the recall next.
    pub(super) next: Moment,
}

/// The lease that one session (mount) holds on one directory, file or subtree.
#[derive(Debug, Clone)]
pub(super) struct Hold {
    pub(super) mode: Mode,
    pub(super) number: GrantNumber,
    pub(super) since: Moment,
    /// Whether the session holds this split file only through its directory lease. Such a hold ends
    /// with that lease.
    pub(super) implied: bool,
    pub(super) recall: Option<Recall>,
    /// Whether the session has given up the directory without flushing this file.
    pub(super) is_unflushed: bool,
}

pub(super) type Holders = BTreeMap<SessionId, Hold>;

/// A queued lease request.
#[derive(Debug, Clone)]
pub(super) struct Waiter {
    /// The request's position in the order of arrival across all queues.
    pub(super) arrival: u64,
    pub(super) session: SessionId,
    pub(super) request: RequestId,
    pub(super) want: LeaseSpec,
}

/// The waiting requests for one directory or split file, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) waiters: VecDeque<Waiter>,
    /// The `arrival` of the waiter for which conflicting leases have already been recalled. This
    /// avoids searching the holders for the same conflicts again. It is cleared when any waiter
    /// gets its lease, because only that can add a holder.
    pub(super) recalled_for: Option<u64>,
}

impl Queue {
    /// Inserts a waiter from another queue, preserving the order of arrival.
    pub(super) fn insert(&mut self, waiter: Waiter) {
        let at = self.waiters.partition_point(|w| w.arrival < waiter.arrival);
        self.waiters.insert(at, waiter);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }
}

/// A file that is leased separately from its directory.
#[derive(Debug, Default)]
pub(super) struct Split {
    pub(super) holders: Holders,
    pub(super) queue: Queue,
}

/// A directory with holders or waiters. Its leases cover all its files except the split ones in
/// `files`.
#[derive(Debug, Default)]
pub(super) struct Dir {
    pub(super) holders: Holders,
    pub(super) files: BTreeMap<FileKey, Split>,
    pub(super) queue: Queue,
}

/// Returns whether another session's hold conflicts with `mode`. No scan is needed, because an
/// exclusive holder is always the only holder.
pub(super) fn forbids(holders: &Holders, session: SessionId, mode: Mode) -> bool {
    match mode {
        Mode::Exclusive => others(holders, session),
        Mode::Shared => holders.iter().next().is_some_and(|(&s, h)| s != session && h.mode == Mode::Exclusive),
    }
}

/// Returns whether any session other than `session` is a holder.
pub(super) fn others(holders: &Holders, session: SessionId) -> bool {
    holders.len() > usize::from(holders.contains_key(&session))
}

/// Returns the other sessions whose holds conflict with `mode`.
pub(super) fn conflicting_holders(holders: &Holders, session: SessionId, mode: Mode) -> Vec<SessionId> {
    holders.iter().filter(|&(&s, h)| s != session && !h.mode.compatible(mode)).map(|(&s, _)| s).collect()
}

impl Dir {
    /// Returns whether the directory has no holders, waiters or split files.
    pub(super) fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.queue.is_empty() && self.files.is_empty()
    }

    pub(super) fn exceptions(&self) -> Vec<FileKey> {
        self.files.keys().cloned().collect()
    }

    /// Returns the files that others than `session` have not flushed.
    pub(super) fn unflushed(&self, session: SessionId) -> Vec<FileKey> {
        let is_unflushed =
            |split: &Split| split.holders.iter().next().is_some_and(|(s, h)| *s != session && h.is_unflushed);
        self.files.iter().filter(|(_, split)| is_unflushed(split)).map(|(file, _)| file.clone()).collect()
    }

    /// Splits off a file. Each holder of the directory gets an implied hold on it.
    pub(super) fn split(&mut self, file: &FileKey) {
        let holders =
            self.holders.iter().map(|(&s, h)| (s, Hold { implied: true, recall: None, ..h.clone() })).collect();
        self.files.insert(file.clone(), Split { holders, queue: Queue::default() });
    }

    /// Returns every hold as a session and a file. The file is `None` for a hold on the directory
    /// itself.
    pub(super) fn all_holds(&self) -> impl Iterator<Item = (SessionId, Option<&FileKey>)> {
        let files = self.files.iter().flat_map(|(f, s)| s.holders.keys().map(move |&id| (id, Some(f))));
        self.holders.keys().map(|&id| (id, None)).chain(files)
    }

    /// Returns whether another session holds the directory or one of its files, or requested one
    /// before `arrival`.
    pub(super) fn is_used_by_others(&self, session: SessionId, arrival: u64) -> bool {
        let waits = |q: &Queue| q.waiters.iter().any(|w| w.session != session && w.arrival < arrival);
        others(&self.holders, session)
            || waits(&self.queue)
            || self.files.values().any(|s| others(&s.holders, session) || waits(&s.queue))
    }
}
