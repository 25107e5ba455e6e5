//! Keeps one busy file from delaying the recall of its directory.
//!
//! A directory's lease covers its files, so its recall waits for their guards and their flushes. If
//! that takes long, the mount has those files *split off*. Their guards then rely on their own
//! leases, and the directory is released without them.
//!
//! A new file that is left *unflushed* does not exist at the origin yet, so other mounts would not
//! list it. The release therefore carries its name, and later grants of the directory pass the name
//! on.
//!
//! Another mount lists that name, and must take the file's lease to use it. That flushes the file.
//! The other mount's cached listing still lacks the file, so it then releases the directory's lease
//! to drop that listing.

use super::directory::DirLeasesKey;
use super::event::Effect;
use super::table::{LeaseTable, LeaseUse};
use efc_common::lease::{DirKey, FileKey, GrantNumber, LeaseRequest, LeaseSpec, Mode, Moment, Scope};

impl LeaseTable {
    /// Asks for the leases of the files whose guards delay the recall of `scope`.
    pub(super) fn split_busy_files(&self, scope: &Scope, out: &mut Vec<Effect>) {
        let (Scope::Dir(dir), Some(leases)) = (scope, self.dirs.get(&DirLeasesKey::of(scope))) else { return };
        let only_changes = leases.lease.recall.as_ref().is_some_and(|recall| recall.keep_shared);
        for (file, _) in leases.busy_files().filter(|(_, running)| running.exclusive > 0 || !only_changes) {
            out.push(Effect::Send(LeaseRequest::Split { scope: Scope::File(dir.clone(), file.clone()) }));
        }
    }

    /// Returns an exclusive guard for the flush of a file, although its lease may be recalled.
    /// Returns `None` if the mount lacks that lease.
    pub(super) fn guard_flush(&mut self, now: Moment, file: &Scope) -> Option<LeaseUse> {
        let held = self.dirs.get(&DirLeasesKey::of(file))?.effective_lease(file)?;
        let need = (held.mode == Mode::Exclusive).then(|| LeaseSpec { scope: file.clone(), mode: held.mode })?;
        self.use_lease(now, &need, held.since)
    }

    /// Asks for a file's own lease, unless the mount has it. Returns false if the file is recalled.
    pub(super) fn split(&self, file: &Scope, out: &mut Vec<Effect>) -> bool {
        let lease = self.dirs.get(&DirLeasesKey::of(file)).and_then(|leases| leases.lease(file));
        let Some(lease) = lease.filter(|lease| lease.recall.is_none()) else { return false };
        out.extend(lease.held.is_none().then(|| Effect::Send(LeaseRequest::Split { scope: file.clone() })));
        true
    }

    /// Returns whether `scope` is a file's open lease that the mount holds only through the
    /// directory, and is not giving up.
    pub(super) fn is_implied_open_lease(&self, scope: &Scope) -> bool {
        let leases = self.dirs.get(&DirLeasesKey::of(scope)).filter(|leases| leases.effective_lease(scope).is_some());
        matches!(scope, Scope::File(dir, _) if Some(dir.source()) == self.config.opens)
            && leases.is_some_and(|leases| leases.lease(scope).is_none_or(|l| l.held.is_none() && l.recall.is_none()))
    }

    /// Returns whether a recall is answered by a request for the file's own lease, which the
    /// masters then recall in its place.
    ///
    /// This concerns a file's open lease that the mount holds only through its directory. Such a
    /// lease cannot be downgraded, only released. Another mount could then remove the file before
    /// this mount has the lease again, and the open file would not be preserved.
    ///
    /// The same applies if the recall names an older grant of the directory, and the mount still
    /// holds the file through a newer one.
    pub(super) fn splits_on_recall(&self, scope: &Scope, number: GrantNumber, keep_shared: bool) -> bool {
        let held = || self.dirs.get(&DirLeasesKey::of(scope))?.effective_lease(scope);
        self.is_implied_open_lease(scope) && (keep_shared || held().is_some_and(|held| held.number > number))
    }

    /// Records which files the flush of the directory `dir` has not waited for.
    pub(super) fn leave_unflushed(&mut self, dir: &DirKey, files: &[FileKey]) {
        let Some(leases) = self.dirs.get_mut(&DirLeasesKey::of(&Scope::Dir(dir.clone()))) else { return };
        for (file, lease) in &mut leases.files {
            lease.is_unflushed = files.contains(file);
        }
    }

    /// Returns the files in `dir` that others have left unflushed, except those that were known to
    /// be flushed by the time `at`.
    pub(super) fn unflushed_elsewhere(&self, dir: &DirKey, at: Moment) -> Vec<FileKey> {
        let all =
            self.dirs.get(&DirLeasesKey::of(&Scope::Dir(dir.clone()))).into_iter().flat_map(|l| &l.unflushed_elsewhere);
        all.filter(|(_, flushed)| flushed.is_none_or(|flushed| flushed > at)).map(|(file, _)| file.clone()).collect()
    }

    /// Takes in an accepted grant of `scope`, which names these `unflushed` files.
    pub(super) fn note_unflushed(
        &mut self,
        now: Moment,
        scope: &Scope,
        unflushed: Vec<FileKey>,
        out: &mut Vec<Effect>,
    ) {
        let key = DirLeasesKey::of(scope);
        let Some(leases) = self.dirs.get_mut(&key) else { return };
        let of = |file: &FileKey| Scope::File(scope.dir().clone(), file.clone());
        for file in unflushed {
            match scope {
                // This process has inherited the file.
                Scope::File(..) => leases.lease_mut(scope).is_unflushed = true,
                _ if leases.effective_lease(&of(&file)).is_none() => {
                    leases.unflushed_elsewhere.entry(file).or_default();
                }
                _ => {}
            }
        }
        let awaited =
            leases.unflushed_elsewhere.iter().filter(|(_, flushed)| flushed.is_none()).map(|(file, _)| file.clone());
        let flushed = Vec::from_iter(awaited.filter(|file| leases.effective_lease(&of(file)).is_some()));
        let outdated = if flushed.is_empty() { None } else { leases.lease.held };
        leases.unflushed_elsewhere.extend(flushed.into_iter().map(|file| (file, Some(now))));
        match outdated {
            Some(held) => self.begin_release(now, &key.scope(), held.number, false, out),
            // The guards of a file that has got its own lease no longer delay the directory.
            None => self.advance(now, &key.scope(), out),
        }
    }
}
