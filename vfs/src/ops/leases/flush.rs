//! Flushes the changes that a recalled lease covers.
//!
//! Other mounts want a directory's lease to list it, or to use any of its names. They must not wait
//! for a checkpoint or for a file that is stuck. Each file is therefore flushed by a task of its
//! own, which goes on under the file's lease if it is slow. A large file is not flushed at all,
//! and nor is an object that is still open, because that would show it half written. See
//! `lease/split.rs`.
//!
//! The recall of a draft's own lease does not flush it either, unless another mount wants to change
//! the file. A reader gets the lease, and reads the former object under it.
//!
//! With `writeback`, one rank's marker must not overtake the files that other ranks have closed. It
//! cannot take those files' leases, because that would flush the open ones too. A mount with such
//! files therefore reports one more unflushed name, its *order name*. The recall of that name's
//! lease flushes only the closed files.

use super::freshness::{LeaseContext, LeaseTarget};
use super::recall::{Recalls, location};
use crate::inodes::Inode;
use crate::lease::LeaseGuard;
use crate::ops::FsCore;
use crate::ops::meta::Metadata;
use crate::pending::{Ahead, Unflushed, WriteState, is_order_name};
use efc_backend::tree::OpenFile;
use efc_common::lease::{DirKey, FileKey, LeaseSpec, Mode, Peeked, Scope};
use efc_common::order::Class;
use efc_common::{Result, Retry};
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::warn;

/// How long the recall of a directory waits for the flush of one file.
const SLOW_FLUSH: Duration = Duration::from_millis(500);
/// Only this many of a directory's dirty files can stay unflushed, beginning with the largest.
const SEPARATE_FILES_MAX: usize = 128;
/// How long to retry a flush while the origin does not respond. The masters end the session of a
/// mount that does not release a recalled lease within 30 s.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
const FLUSH_PAUSE: Duration = Duration::from_millis(500);
/// A delay longer than one tick of a server's clock. It ensures that the next writer's change gets
/// a different timestamp, and therefore a different version.
const NEW_TIMESTAMP_DELAY: Duration = Duration::from_millis(12);
const UNFLUSHED: &str = "cannot flush changes to the origin; other mounts will continue without them";

/// Returns the leases of the order names that other mounts have reported in `dir`.
fn order_names(leasing: &LeaseContext, dir: &DirKey) -> Vec<LeaseSpec> {
    let mut wants = leasing.leases_to_flush(dir.clone(), None);
    wants.retain(|want| is_order_name(&want.scope));
    wants
}

impl FsCore {
    /// Uses the leases of files that are being written. After a writer's pause, their release would
    /// otherwise show the files half written.
    ///
    /// A draft may have given up its lease to a reader. It needs a shared one, whose recall tells
    /// of another writer.
    pub(crate) fn keep_leases_of_writers(self: &Arc<Self>) {
        for (inode, file) in self.files.writers() {
            let progress = self.writes.changes.progress(&*file);
            let is_large = self.writes.is_dirty(&*file) && Class::of_file(inode.size()) == Class::Large;
            if !progress.is_begun && !is_large {
                continue;
            }
            let held = self.leasing.try_guard(|b| Ok(b.target(&self.namespace, &inode)?.spec(Mode::Exclusive)));
            if held.is_none() && progress.is_draft {
                let shared = self.clone();
                self.tasks.spawn(async move { drop(shared.meta.guard_inode(&inode, Mode::Shared).await) });
            }
        }
    }

    /// Publishes the drafts in `scope`, because another mount is about to change it. The recall of
    /// a directory concerns only its names.
    pub(super) async fn publish_drafts(&self, leasing: &LeaseContext, scope: &Scope) {
        let drafts = self.recalls.drafts_in(leasing, scope);
        if matches!(scope, Scope::Dir(_)) || drafts.is_empty() {
            return;
        }
        for (_, file) in drafts {
            self.writes.changes.finish_save(&*file).await;
        }
        self.recalls.flush(leasing, scope, &[]).await;
    }

    /// Does the work of [`crate::lease::LeasedCache::flush`].
    pub(super) async fn flush(self: &Arc<Self>, leasing: &LeaseContext, scope: &Scope) {
        if !matches!(timeout(FLUSH_TIMEOUT, self.writes.changes.flush_removals()).await, Ok(Ok(()))) {
            self.writes.changes.lose_leases();
        }
        if let Some((dir, Some(name))) = location(scope)
            && self.writes.changes.order_name().is_some_and(|own| own == name)
        {
            let flushed = self.writes.changes.flush_ahead(Ahead::Below(&dir), None).await;
            return flushed.unwrap_or_else(|e| warn!(error = %e, "{UNFLUSHED}"));
        }
        // Other mounts must not list a draft. They may cache that, until its publication recalls
        // the directory's lease.
        let mut drafts = Vec::new();
        for (inode, _) in self.recalls.drafts_in(leasing, scope) {
            inode.active().may_be_unlisted.store(true, SeqCst);
            drafts.extend(inode.dentry().map(|at| at.name));
        }
        let Scope::Dir(dir) = scope else { return self.recalls.flush(leasing, scope, &[]).await };
        let mut dirty = Vec::from_iter(self.recalls.dirty_files(leasing, dir));
        if dirty.len() > SEPARATE_FILES_MAX {
            dirty.retain(|(_, size)| Class::of_file(*size) == Class::Large);
            dirty.sort_by_key(|(_, size)| Reverse(*size));
            dirty.truncate(SEPARATE_FILES_MAX);
        }
        let guard = |(file, size): (FileKey, u64)| {
            Some((leasing.leases.guard_flush(&Scope::File(dir.clone(), file.clone()))?, file, size))
        };
        let guarded = Vec::from_iter(dirty.into_iter().filter_map(guard));
        let separate = Vec::from_iter(guarded.iter().map(|(_, file, _)| file.clone()));
        let flushes = guarded.into_iter().map(|(guard, file, size)| async move {
            let scope = Scope::File(dir.clone(), file.clone());
            let class = Class::of_file(size);
            let may_overtake = class == Class::Marker && !order_names(leasing, dir).is_empty();
            let is_kept = (class == Class::Large || may_overtake || self.recalls.is_unfinished(leasing, &scope))
                && leasing.leases.split(&scope).await;
            (is_kept || !self.flush_briefly(scope, guard).await).then_some(file)
        });
        let (unflushed, ()) = futures::join!(join_all(flushes), self.recalls.flush(leasing, scope, &separate));
        let order = self.keep_order_name(leasing, dir).await;
        let unflushed = unflushed.into_iter().flatten().filter(|file| !drafts.contains(file.as_bytes()));
        leasing.leases.leave_unflushed(dir, &Vec::from_iter(unflushed.chain(order)));
    }

    /// Flushes the changes to the name of an open lease. Whoever opens a file with several links
    /// takes no other lease on its name, and a deferred removal would give no notice.
    pub(super) async fn flush_name(&self, open: &Scope) {
        if let Some((dir, Some(name))) = location(open)
            && self.writes.needs_silly_rename()
        {
            let wanted = |file| matches!(file, Unflushed::Name(other) if other == name);
            self.writes.changes.flush(&dir, &wanted).await.unwrap_or_else(|e| warn!(error = %e, "{UNFLUSHED}"));
        }
    }

    /// Splits off the order name and returns it, if the origin still lacks a closed file in `dir`.
    async fn keep_order_name(&self, leasing: &LeaseContext, dir: &DirKey) -> Option<FileKey> {
        let changes = &self.writes.changes;
        let name = changes.order_name()?;
        if !changes.has_closed(&dir.key()) {
            return None;
        }
        let name = FileKey::new(name).ok()?;
        let scope = Scope::File(dir.clone(), name.clone());
        let _guard = leasing.leases.guard_flush(&scope)?;
        leasing.leases.split(&scope).await.then_some(name)
    }

    /// Flushes a file in the background. Returns false if that is slow.
    async fn flush_briefly(self: &Arc<Self>, file: Scope, guard: LeaseGuard) -> bool {
        let shared = self.clone();
        let (running, ended) = oneshot::channel::<()>();
        self.tasks.spawn(async move {
            if let Some(leasing) = &shared.leasing.strict {
                shared.recalls.flush(leasing, &file, &[]).await;
            }
            drop((guard, running));
        });
        timeout(SLOW_FLUSH, ended).await.is_ok()
    }
}

impl Metadata {
    /// Makes the next recall of `dir` report the order name, after a file was closed there.
    pub(crate) async fn note_closed(&self, dir: &Inode) -> Result<()> {
        let Some(name) = self.writes.changes.order_name() else { return Ok(()) };
        if self.leasing.strict.is_none() {
            return Ok(());
        }
        let needs = |b: &LeaseContext| {
            let key = b.dir(&self.namespace, dir)?;
            Ok(vec![LeaseSpec::change(key.clone()), LeaseSpec::change_file(key, FileKey::new(name.clone())?)])
        };
        self.acquire(&[], &needs).await.map(drop)
    }

    /// Waits until the origin has the files that other mounts have closed in `dir`. The
    /// caller must hold no guards.
    pub(crate) async fn await_closed_elsewhere(&self, dir: &Inode) -> Result<()> {
        let Some(leasing) = &self.leasing.strict else { return Ok(()) };
        if self.writes.changes.order_name().is_none() {
            return Ok(());
        }
        let names = self.acquire(&[], &|b| Ok(vec![self.leasing.names_lease(b, dir)?])).await?;
        let wants = order_names(leasing, &leasing.dir(&self.namespace, dir)?);
        drop(names);
        self.leasing.wait_for_leases(leasing, wants).await.map(drop)
    }
}

impl Recalls {
    /// Returns whether the file `scope` is an object that is open for writing.
    fn is_unfinished(&self, leasing: &LeaseContext, scope: &Scope) -> bool {
        self.writes.quirks.publishes_on_close
            && self.nodes_in(leasing, scope).iter().any(|inode| self.files.has_writer(inode.id))
    }

    /// Returns the drafts within `scope`.
    fn drafts_in(&self, leasing: &LeaseContext, scope: &Scope) -> Vec<(Arc<Inode>, Arc<dyn OpenFile>)> {
        let mut drafts = Vec::from_iter(self.files.writers());
        drafts.retain(|(inode, file)| {
            self.writes.changes.progress(&**file).is_draft && self.is_in(leasing, inode, scope)
        });
        drafts
    }

    /// Answers a peek at the file `scope`. A draft does not show at all. Only a large or unfinished
    /// object shows its attributes. Any other may be a marker, which must be stored before it is
    /// seen.
    pub(super) fn describe(&self, scope: &Scope) -> Peeked {
        let (Some(leasing), Scope::File(dir, file)) = (&self.leasing.strict, scope) else { return Peeked::Flushed };
        if !self.drafts_in(leasing, scope).is_empty() {
            return Peeked::Flushed;
        }
        let overlay = if self.writes.quirks.identifies_by_key { self.writes.overlay.as_ref() } else { None };
        let node = overlay.and_then(|overlay| overlay.find_overlay(&dir.key(), file.as_bytes(), Instant::now())?);
        let is_shown = |size| Class::of_file(size) == Class::Large || self.is_unfinished(leasing, scope);
        match node.filter(|node| self.writes.changes.is_placeholder(&node.version) && is_shown(node.attr.size)) {
            Some(node) => Peeked::Dirty(Some(Box::new(node.attr))),
            None if self.dirty_files(leasing, dir).contains_key(file) => Peeked::Dirty(None),
            None => Peeked::Flushed,
        }
    }

    /// Returns the name and the size of each dirty file in `dir`.
    fn dirty_files(&self, leasing: &LeaseContext, dir: &DirKey) -> BTreeMap<FileKey, u64> {
        let name = |file| match file {
            Unflushed::Name(name) => FileKey::new(name).ok(),
            Unflushed::Inode(id) => match leasing.target(&self.namespace, &*self.namespace.get(id)?) {
                Ok(LeaseTarget::InDir(parent, name)) if parent == *dir => Some(name),
                _ => None,
            },
        };
        self.writes
            .changes
            .unflushed(&dir.key())
            .into_iter()
            .filter_map(|(file, size)| Some((name(file)?, size)))
            .collect()
    }

    /// Flushes all changes in `scope`, except those to the files `apart`.
    async fn flush(&self, leasing: &LeaseContext, scope: &Scope, apart: &[FileKey]) {
        let is_apart = |inode: &Inode| matches!(leasing.target(&self.namespace, inode), Ok(LeaseTarget::InDir(_, file)) if apart.contains(&file));
        let begun = Instant::now();
        let mut changed = false;
        for (inode, file) in self.files.writers() {
            if !self.is_in(leasing, &inode, scope) || is_apart(&inode) {
                continue;
            }
            changed |= inode.is_racy(NEW_TIMESTAMP_DELAY);
            while let Err(e) = self.flush_file(&inode, &*file).await {
                if !self.files.is_open(inode.id) {
                    // The file was either closed, which reported the outcome, or removed, which
                    // makes a flush unnecessary.
                    break;
                }
                if e.retry() != Retry::Later || begun.elapsed() > FLUSH_TIMEOUT {
                    // The data stays with the open file. The next fsync or close reports the error.
                    warn!(path = inode.path(), error = %e, "{UNFLUSHED}");
                    break;
                }
                tokio::time::sleep(FLUSH_PAUSE).await;
            }
        }
        let wanted = |own: Option<&[u8]>, file| match file {
            Unflushed::Name(name) => {
                own.is_none_or(|own| own == name) && !apart.iter().any(|file| *file.as_bytes() == name)
            }
            // A file whose place is unknown may be anywhere.
            Unflushed::Inode(id) => self.namespace.get(id).is_none_or(|inode| {
                inode.is_lost() || inode.is_nameless() || self.is_in(leasing, &inode, scope) && !is_apart(&inode)
            }),
        };
        if let Some((dir, own)) = location(scope)
            && let Err(e) = self.writes.changes.flush(&dir, &|file| wanted(own, file)).await
        {
            warn!(error = %e, "{UNFLUSHED}");
        }
        changed = changed || self.nodes_in(leasing, scope).iter().any(|i| i.is_racy(NEW_TIMESTAMP_DELAY));
        if changed && !self.writes.quirks.has_exact_versions {
            tokio::time::sleep(NEW_TIMESTAMP_DELAY).await;
        }
    }

    pub(crate) async fn flush_file(&self, inode: &Arc<Inode>, file: &dyn OpenFile) -> Result<()> {
        if self.writes.changes.content(file) == WriteState::Clean {
            return Ok(());
        }
        let change = inode.begin_change();
        // Do not cache the attributes, because they may depend on a lease other than the recalled
        // one, and that lease may be gone by now.
        change.finish(file.sync(true).await?, Duration::ZERO);
        Ok(())
    }

    /// Returns whether an inode is within `scope`.
    fn is_in(&self, leasing: &LeaseContext, inode: &Inode, scope: &Scope) -> bool {
        let Ok(own) = leasing.target(&self.namespace, inode) else { return false };
        match (own, scope) {
            (LeaseTarget::Lost, Scope::Dir(key)) => leasing.scope_of_lost(inode).is_some_and(|own| own.dir() == key),
            (LeaseTarget::Lost, _) => leasing.scope_of_lost(inode).as_ref() == Some(scope),
            (LeaseTarget::InDir(dir, file), Scope::File(in_dir, in_file)) => dir == *in_dir && file == *in_file,
            (LeaseTarget::InDir(dir, _) | LeaseTarget::Key(dir), Scope::Dir(key)) => dir == *key,
            (LeaseTarget::InDir(dir, _) | LeaseTarget::Key(dir), Scope::Subtree(prefix)) => dir.is_in(prefix),
            _ => false,
        }
    }
}
