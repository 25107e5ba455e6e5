//! Rebuilds the lease table after a leader change.
//!
//! Each session (mount) sends *claims* for the leases that earlier leaders granted to it. Valid
//! claims never conflict. If two claims do conflict, one is out of date, and the engine refuses the
//! one that arrives second.
//!
//! A directory lease covers the directory's files, except those that were *split off* to be leased
//! separately. A claim lists these files as exceptions.

use super::engine::{Engine, EventContext, Phase};
use super::table::{Hold, forbids};
use efc_common::id::SessionId;
use efc_common::lease::{Claim, DirKey, FileKey, Mode, RefusalReason, RequestId, Scope};
use std::collections::BTreeSet;

impl Engine {
    /// Confirms each valid claim with a new grant, and refuses the others.
    pub(super) fn reclaim(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        request: RequestId,
        claims: Vec<Claim>,
    ) {
        for claim in claims {
            if let Some(held) = self.hold(session, &claim.scope).filter(|h| !h.implied) {
                // The claim is a duplicate or arrived late. Confirm the lease in its current mode.
                // If the lease is being recalled, the recall serves as the reply.
                if held.recall.is_none() {
                    let scope = claim.scope;
                    let mode = held.mode;
                    self.grant(t, session, request, scope.clone(), scope, mode);
                }
                continue;
            }
            let open = self.phase == Phase::Claims && claim.number.term() < self.term;
            if !(open && self.admit(session, &claim)) {
                self.refuse(t, session, request, claim.scope, RefusalReason::Conflict);
                continue;
            }
            let scope = claim.scope.clone();
            self.grant(t, session, request, scope.clone(), scope, claim.mode);
            if let Some(hold) = self.hold_mut(session, &claim.scope) {
                hold.is_unflushed = claim.is_unflushed && matches!(claim.scope, Scope::File(..));
            }
            if let Scope::Dir(key) = &claim.scope {
                self.add_implied_holds(session, key, &claim.exceptions);
            }
        }
    }

    /// Records the arrival of one part of a *reclaim*, the request that carries a session's claims.
    ///
    /// A missing part may list leases that the session still uses. The session has therefore
    /// finished reclaiming only when all parts of its latest request have arrived.
    pub(super) fn note_part(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        request: RequestId,
        part: usize,
        parts: usize,
    ) {
        let Some((latest, came)) = self.pending_reclaims.get_mut(&session) else { return };
        if request > *latest {
            *latest = request;
            *came = BTreeSet::new();
        }
        if request == *latest && part < parts {
            came.insert(part);
        }
        if request == *latest && came.len() >= parts {
            self.pending_reclaims.remove(&session);
            self.close_claims_if_complete(t);
        }
    }

    /// Returns whether `claim` is within the limits and compatible with other sessions' claims.
    /// Splits off the files that the claim mentions.
    fn admit(&mut self, session: SessionId, claim: &Claim) -> bool {
        if self.grants.len() >= 2 * self.bounds.leases {
            return false;
        }
        let foreign = |s: &super::subtree::Subtree| s.held().is_some() && s.session != session;
        if self.subtrees.iter().any(|s| foreign(s) && claim.scope.dir().is_in(&s.prefix)) {
            return false;
        }
        match &claim.scope {
            Scope::Dir(key) => self.admit_dir(session, key, claim.mode, &claim.exceptions),
            Scope::File(key, file) => {
                let dir = self.dirs.entry(key.clone()).or_default();
                if !dir.files.contains_key(file) {
                    if forbids(&dir.holders, session, claim.mode) || dir.files.len() >= self.bounds.splits {
                        return false;
                    }
                    dir.split(file);
                }
                dir.files.get(file).is_some_and(|s| !forbids(&s.holders, session, claim.mode))
            }
            Scope::Subtree(prefix) => {
                let mut below = self.dirs.range(prefix.clone()..).take_while(|(k, _)| k.is_in(prefix));
                let nested = self.subtrees.iter().any(|s| foreign(s) && s.prefix.is_in(prefix));
                !nested
                    && self.subtrees.len() < self.bounds.subtrees
                    && below.all(|(_, d)| !d.is_used_by_others(session, 0))
            }
        }
    }

    fn admit_dir(&mut self, session: SessionId, key: &DirKey, mode: Mode, exceptions: &[FileKey]) -> bool {
        let dir = self.dirs.entry(key.clone()).or_default();
        let covered = |f: &FileKey| !exceptions.contains(f);
        if forbids(&dir.holders, session, mode)
            || dir.files.iter().any(|(f, s)| covered(f) && forbids(&s.holders, session, mode))
            || dir.files.len() + exceptions.len() > 2 * self.bounds.splits
        {
            return false;
        }
        for file in exceptions {
            if !dir.files.contains_key(file) {
                dir.split(file);
            }
        }
        true
    }

    /// Records the session as a holder of each split file that its directory claim covers. These
    /// holds are *implied*: they follow from the directory lease and have no grant of their own.
    ///
    /// Sessions can disagree about which files are split. For example, session A gets a directory
    /// lease that excludes file F. The old leader then merges F back into the directory without
    /// telling A, and session B gets a lease that includes F. A's claim now splits F off again,
    /// although B's lease still covers F.
    fn add_implied_holds(&mut self, session: SessionId, key: &DirKey, exceptions: &[FileKey]) {
        let Some(dir) = self.dirs.get_mut(key) else { return };
        let Some(whole) = dir.holders.get(&session) else { return };
        let implied = Hold { implied: true, recall: None, ..whole.clone() };
        for (file, split) in &mut dir.files {
            if !exceptions.contains(file) {
                split.holders.entry(session).or_insert_with(|| implied.clone());
            }
        }
    }
}
