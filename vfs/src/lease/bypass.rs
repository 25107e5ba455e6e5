//! Lets readers bypass a lease that is being recalled, by reading from the origin without caching.
//!
//! The masters recall a lease when another mount needs it, and this mount must then invalidate what
//! it has cached. A reader that waited for the recall could deadlock:
//!
//! 1. The kernel locks pages and sends a READ for them.
//! 2. The READ waits for the recall to finish.
//! 3. The recall invalidates the pages, and waits for their locks.
//!
//! The lease is released only after all bypassing readers have finished. Once the cached data is
//! invalidated, new readers wait instead of bypassing, so they cannot delay the release forever.
//!
//! On an object store, a bypassing reader still loads metadata into this process. A cleanup removes
//! that metadata before the release. It does not involve the kernel, so it cannot deadlock.

use super::directory::DirLeasesKey;
use super::event::{Admission, Effect, OpId, RecallId};
use super::table::{LeaseOp, LeaseTable};
use efc_common::lease::{LeaseSpec, Moment, RequestId, Scope};

impl LeaseTable {
    /// Admits a reader as uncached and registers it with each recall that it bypasses.
    pub(super) fn admit_bypass(&mut self, now: Moment, id: OpId, op: LeaseOp, out: &mut Vec<Effect>) {
        let mut bypassed = Vec::new();
        for (key, needs) in op.missing() {
            let Some(dir_leases) = self.dirs.get_mut(key) else { continue };
            let recalled: Vec<Scope> = needs.iter().flat_map(|n| dir_leases.recalled_scopes(n)).collect();
            for scope in recalled {
                if let Some(recall) = &mut dir_leases.lease_mut(&scope).recall {
                    recall.bypassing += 1;
                    recall.needs_cleanup = true;
                    bypassed.push((scope, recall.id));
                }
            }
        }
        self.bypassing.insert(id, Some(bypassed));
        self.waiting -= 1;
        out.push(Effect::Admit { op: id, how: Admission::Uncached });
        self.release_guards(now, op.guards, out);
    }

    /// Finishes an uncached read, which may complete a recall or the cleanup of a lost session.
    pub(super) fn finish_bypass(&mut self, now: Moment, id: OpId, out: &mut Vec<Effect>) {
        match self.bypassing.remove(&id) {
            Some(Some(bypassed)) => {
                for (scope, recall) in bypassed {
                    self.leave_recall(now, recall, &scope, out);
                }
            }
            Some(None) => {
                self.running_old = self.running_old.saturating_sub(1);
                self.advance_cleanup(out);
            }
            None => {}
        }
    }

    /// Records that a bypassing reader, or the cleanup after such readers, has finished.
    pub(super) fn leave_recall(&mut self, now: Moment, id: RecallId, scope: &Scope, out: &mut Vec<Effect>) {
        if let Some(recall) = self.recall_mut(id, scope) {
            recall.bypassing -= 1;
            self.release(now, scope, out);
        }
    }

    /// Lets the readers that wait for a session with the masters run uncached. If they kept
    /// waiting, their locked pages could block the invalidation of the whole cache.
    pub(super) fn bypass_without_session(&mut self, out: &mut Vec<Effect>) {
        for id in std::mem::take(&mut self.awaiting_session) {
            if !self.only_reads(id) {
                self.awaiting_session.insert(id);
                continue;
            }
            self.ops.remove(&id);
            self.waiting -= 1;
            self.running_old += 1;
            self.bypassing.insert(id, None);
            out.push(Effect::Admit { op: id, how: Admission::Uncached });
        }
    }

    /// Admits a directory's waiting readers as uncached after the masters refused a pending
    /// request.
    pub(super) fn bypass_refused(&mut self, now: Moment, request: RequestId, asked: &Scope, out: &mut Vec<Effect>) {
        let key = DirLeasesKey::of(asked);
        let Some(dir_leases) = self.dirs.get_mut(&key) else { return };
        if !dir_leases.pending.iter().any(|(want, q)| want.scope == *asked && q.request == request) {
            return;
        }
        for op in dir_leases.waiters.clone() {
            self.bypass_if_reader(now, op, out);
        }
    }

    /// Admits each of a directory's waiting readers that can now bypass a recall.
    pub(super) fn bypass_recalled(&mut self, now: Moment, key: &DirLeasesKey, out: &mut Vec<Effect>) {
        let queued = self.dirs.get(key).map(|r| r.waiters.clone()).unwrap_or_default();
        for op in queued {
            if self.ops.get(&op).is_some_and(|op| op.missing().iter().any(|n| self.may_bypass(n))) {
                self.bypass_if_reader(now, op, out);
            }
        }
    }

    fn bypass_if_reader(&mut self, now: Moment, op: OpId, out: &mut Vec<Effect>) {
        if self.waits(op) && self.only_reads(op) {
            self.unpin(now, op, out);
            if let Some(waits) = self.ops.remove(&op) {
                self.admit_bypass(now, op, waits, out);
            }
        }
    }

    pub(super) fn may_bypass(&self, (key, needs): &(DirLeasesKey, Vec<LeaseSpec>)) -> bool {
        let Some(dir_leases) = self.dirs.get(key) else { return false };
        let dropped = |s: &Scope| dir_leases.lease(s).and_then(|l| l.recall.as_ref()).is_some_and(|r| r.invalidated);
        let mut recalled = needs.iter().flat_map(|n| dir_leases.recalled_scopes(n)).peekable();
        // The origin cannot answer for a file that another mount has yet to flush.
        let is_awaited = |need: &LeaseSpec| matches!(&need.scope, Scope::File(_, f) if dir_leases.unflushed_elsewhere.get(f) == Some(&None));
        recalled.peek().is_some() && !recalled.any(|s| dropped(&s)) && !needs.iter().any(is_awaited)
    }
}
