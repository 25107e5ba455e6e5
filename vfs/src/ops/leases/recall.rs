//! Flushes and invalidates the data that a lease covers before the lease is released.
//!
//! A lease is a mount's right to cache or change part of the file system. The masters recall it
//! when another mount needs it. The lease driver, which manages this mount's leases, calls
//! the handler in this module on a recall, and when the mount loses its session. The
//! handler flushes pending writes to the origin, and invalidates the caches of both this process
//! and the kernel. A lease's *scope* is the directory, file or subtree that it covers.
//!
//! Names, attributes and the pages of open files are invalidated individually. A closed file keeps
//! its pages until the next open compares versions. On a read-write mount, the kernel's names
//! must time out (see `inodes/known.rs`). `readers.rs` has the recalls of a read-only mount.

use super::freshness::{LeaseContext, LeaseTarget, Leasing, RequestGuards};
use crate::Notification;
use crate::inodes::{Inode, Namespace};
use crate::lease::LeasedCache;
use crate::ops::FsCore;
use crate::ops::data::open::OpenFiles;
use crate::ops::data::pages::{KERNEL_TIMEOUT, KernelView, attributes_of};
use crate::ops::data::uploads::WritePath;
use crate::ops::data::versions::Versions;
use crate::ops::meta::Metadata;
use crate::ops::meta::invalidate::Outdated;
use crate::ops::names::removed::SillyDirs;
use crate::ops::takeover::failover::Handover;
use crate::pending::{WriteState, split};
use crate::read::source::DataSource;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::tree::DynTree;
use efc_common::hint::{Hint, Renamed};
use efc_common::lease::{DirKey, FileKey, Peeked, Scope};
use efc_common::node::FileKind;
use efc_common::{Kind, Result};
use futures::future::join_all;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tracing::warn;

/// How many notifications are queued at once. On a busy host, each wait costs a time slice.
const BATCH: usize = 256;

/// The reference is weak, because the file system owns the leases.
#[async_trait]
impl LeasedCache for Weak<FsCore> {
    async fn flush(&self, scope: &Scope) {
        let Some(shared) = self.upgrade() else { return };
        match &shared.leasing.strict {
            Some(leasing) if leasing.is_open_lease(scope) => shared.flush_name(scope).await,
            Some(leasing) => shared.flush(leasing, scope).await,
            None => {}
        }
    }

    async fn invalidate(&self, scope: &Scope) {
        let Some(shared) = self.upgrade() else { return };
        if let Some(leasing) = shared.leasing.of_reader() {
            shared.recalls.invalidate_for_reader(leasing, scope).await;
        } else if let Some(leasing) = shared.leasing.strict.as_ref().filter(|b| !b.is_open_lease(scope)) {
            shared.recalls.invalidate_scope(leasing, scope).await;
        }
    }

    async fn preserve(&self, scope: &Scope) {
        let Some(shared) = self.upgrade() else { return };
        if let Some(leasing) = shared.leasing.any().filter(|b| b.is_open_lease(scope)) {
            shared.recalls.preserve_open_files(leasing, scope).await;
        } else if let Some(leasing) = &shared.leasing.strict {
            shared.publish_drafts(leasing, scope).await;
        }
    }

    async fn yielded(&self, scope: &Scope) {
        let Some(shared) = self.upgrade() else { return };
        if shared.leasing.any().is_some_and(|b| b.is_open_lease(scope)) {
            shared.leasing.hold_open_leases(Some(scope)).await;
        } else if matches!(scope, Scope::File(..)) {
            shared.keep_leases_of_writers();
        }
    }

    async fn session_ended(&self) {
        if let Some(shared) = self.upgrade().filter(|shared| shared.leasing.strict.is_some()) {
            shared.fail_drafts().await;
        }
    }

    async fn invalidate_bypassed(&self, scope: &Scope) {
        let Some(shared) = self.upgrade() else { return };
        if shared.namespace.follows() && shared.leasing.strict.as_ref().is_some_and(|b| !b.is_open_lease(scope)) {
            shared.recalls.invalidate_tree(scope).await;
        }
    }

    fn peek(&self, file: &Scope) -> Peeked {
        self.upgrade().map_or(Peeked::Flushed, |shared| shared.recalls.describe(file))
    }

    async fn apply_hints(&self, hints: Vec<Hint>) {
        if let Some(shared) = self.upgrade() {
            shared.recalls.apply_hints(hints).await;
        }
    }

    async fn renamed(&self, renamed: &Renamed) {
        if let Some(shared) = self.upgrade() {
            shared.recalls.apply_remote_rename(renamed).await;
        }
    }

    async fn invalidate_all(&self) {
        let Some(shared) = self.upgrade() else { return };
        // Until the next session has these, other mounts can remove the open files without notice.
        let leasing = shared.leasing.clone();
        shared.tasks.spawn(async move { leasing.hold_open_leases(None).await });
        if shared.leasing.strict.is_some() {
            shared.meta.note_missed_hints();
            // Until it has these, they can cache what lacks the dirty files.
            let needs = shared.recovery.unflushed_leases();
            let leasing = shared.leasing.clone();
            shared.recalls.invalidate_everything().await;
            shared.tasks.spawn(async move {
                let Some(leasing) = &leasing.strict else { return };
                for need in needs {
                    drop(leasing.leases.guard(vec![need]).await);
                }
            });
        }
    }
}

/// Returns the locator of a scope's directory in a bucket, and the name of its file. This needs no
/// inode, because dirty files and cached metadata outlive the inodes that the kernel forgets.
pub(super) fn location(scope: &Scope) -> Option<(Bytes, Option<&[u8]>)> {
    match scope {
        Scope::File(dir, file) => Some((dir.key(), Some(file.as_bytes()))),
        Scope::Dir(dir) => Some((dir.key(), None)),
        Scope::Subtree(_) => None,
    }
}

/// A batch of invalidations to send to the kernel.
#[derive(Default)]
pub(super) struct Invalidations {
    /// Pairs of a parent's node id and a name.
    pub(super) names: Vec<(u64, Bytes)>,
    pub(super) attributes: Vec<Arc<Inode>>,
    pages: Vec<Arc<Inode>>,
}

/// Reacts to recalls, and to the news of changes that others have made.
pub(crate) struct Recalls {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) meta: Arc<Metadata>,
    pub(crate) silly: Arc<SillyDirs>,
    pub(crate) versions: Arc<Versions>,
}

impl Recalls {
    /// Returns whether a file is covered by the directory lease `scope` and has no separate lease.
    fn is_covered(&self, leasing: &LeaseContext, inode: &Inode, scope: &Scope) -> bool {
        let Ok(LeaseTarget::InDir(dir, file)) = leasing.target(&self.namespace, inode) else { return false };
        self.includes(leasing, scope, &Scope::File(dir, file))
    }

    /// Returns whether `part` is `scope`, or a file of that directory without a separate lease.
    fn includes(&self, leasing: &LeaseContext, scope: &Scope, part: &Scope) -> bool {
        scope == part || matches!(scope, Scope::Dir(dir) if dir == part.dir()) && !leasing.leases.has(part)
    }

    /// Returns the inodes whose attributes a scope covers.
    pub(super) fn nodes_in(&self, leasing: &LeaseContext, scope: &Scope) -> Vec<Arc<Inode>> {
        let namespace = &self.namespace;
        let of_key = leasing.nodes(namespace, scope.dir());
        match scope {
            Scope::File(_, file) => of_key.iter().filter_map(|d| namespace.child(d, file.as_bytes())).collect(),
            Scope::Dir(_) => {
                let below = of_key.iter().flat_map(|d| namespace.children(d)).filter(|c| c.dir.is_none());
                let below: Vec<_> = below.filter(|c| self.is_covered(leasing, c, scope)).collect();
                of_key.into_iter().chain(below).collect()
            }
            // A subtree lease only permits moving the subtree. It gives no right to cache.
            Scope::Subtree(_) => Vec::new(),
        }
    }

    async fn invalidate_scope(&self, leasing: &LeaseContext, scope: &Scope) {
        let mut invalidations = Invalidations::default();
        if !matches!(scope, Scope::File(..)) {
            let dirs = leasing.nodes(&self.namespace, scope.dir());
            if matches!(scope, Scope::Dir(_)) {
                self.meta.await_lent_names(&dirs).await;
            }
            for dir in &dirs {
                self.forget_names(dir, &mut invalidations);
            }
        }
        for inode in self.nodes_in(leasing, scope) {
            let was_valid = inode.is_name_verified() || inode.is_fresh();
            self.invalidate_inode(inode, was_valid, &mut invalidations);
        }
        // A lost file is in no directory, and keeps its pages although its attributes are never
        // valid.
        for inode in self.files.lost() {
            if leasing.scope_of_lost(&inode).is_some_and(|own| self.includes(leasing, scope, &own)) {
                self.invalidate_inode(inode, true, &mut invalidations);
            }
        }
        self.invalidate_tree(scope).await;
        self.invalidate_in_kernel(invalidations).await;
    }

    /// Invalidates the metadata of `scope` that is cached without an inode.
    async fn invalidate_tree(&self, scope: &Scope) {
        self.meta.directories.ahead.outdate();
        if let Some((overlay, (dir, name))) = self.writes.overlay.as_ref().zip(location(scope)) {
            overlay.forget(&dir, name).await;
        }
    }

    fn forget_names(&self, dir: &Inode, invalidations: &mut Invalidations) {
        if self.kernel.can_expire_names_in(dir) {
            invalidations.names.extend(self.namespace.names(dir, |_| true).into_iter().map(|name| (dir.id, name)));
        }
        self.meta.invalidate(dir, Outdated::Names);
    }

    /// Invalidates an inode. If the kernel's copy can become stale, also queues its invalidation.
    fn invalidate_inode(&self, inode: Arc<Inode>, was_valid: bool, invalidations: &mut Invalidations) {
        self.meta.invalidate(&inode, Outdated::Identity);
        if !self.namespace.follows() && inode.dir.is_none() {
            // The inode stands for one version, so its pages stay valid. An open file may grow.
            invalidations.attributes.extend(was_valid.then_some(inode));
            return;
        }
        match inode.kind {
            _ if !was_valid => {}
            FileKind::File if self.files.is_open(inode.id) => invalidations.pages.push(inode),
            _ => invalidations.attributes.push(inode),
        }
    }

    async fn invalidate_everything(&self) {
        self.writes.changes.lose_leases();
        self.settle_reader().await;
        for (inode, file) in self.files.writers() {
            let is_pending = matches!(self.writes.changes.content(&*file), WriteState::Dirty | WriteState::Behind);
            inode.active().may_be_unlisted.fetch_or(is_pending, Ordering::SeqCst);
        }
        let mut invalidations = Invalidations::default();
        for inode in self.namespace.all() {
            self.forget_names(&inode, &mut invalidations);
            if self.files.is_open(inode.id) {
                // The kernel will discard the size in the reply to a GETATTR that is waiting now.
                inode.note_stale_pages();
            }
            // Notify the kernel even if the inode is already invalid. This function runs twice when
            // the session with the masters is lost, and a late reply may have refilled the kernel's
            // cache in between.
            self.invalidate_inode(inode, true, &mut invalidations);
        }
        if let Some(overlay) = &self.writes.overlay {
            overlay.forget(&self.namespace.root().locator(), None).await;
        }
        self.invalidate_in_kernel(invalidations).await;
        let lent_for = self.namespace.lent_for();
        if !lent_for.is_zero() {
            tokio::time::sleep(lent_for).await;
        }
    }

    pub(super) async fn invalidate_in_kernel(&self, invalidations: Invalidations) {
        let Some(notifier) = self.kernel.notifier() else { return };
        let names = if self.kernel.can_expire_names() { &invalidations.names[..] } else { &[] };
        for batch in names.chunks(BATCH) {
            let expiries = batch.iter().cloned().map(|(parent, name)| Notification::ExpireEntry { parent, name });
            let outcomes = join_all(expiries.map(|expiry| notifier.notify(expiry, KERNEL_TIMEOUT))).await;
            if outcomes.into_iter().any(is_unmounted) {
                return;
            }
        }
        for batch in invalidations.attributes.chunks(BATCH) {
            let sent = batch.iter().map(|inode| self.kernel.send(inode, attributes_of(inode), KERNEL_TIMEOUT));
            if join_all(sent).await.into_iter().any(is_unmounted) {
                return;
            }
        }
        for inode in &invalidations.pages {
            if is_unmounted(self.kernel.invalidate_all_pages(inode).await) {
                return;
            }
        }
    }

    /// Preserves the content of the open files in `scope`, which another mount is about to remove
    /// or replace.
    pub(crate) async fn preserve_open_files(&self, leasing: &LeaseContext, scope: &Scope) {
        let Ok(tree) = self.writes.tree() else { return };
        leasing.finish_following().await;
        let key = leasing.regular_key(scope.dir());
        let mut open = Vec::new();
        let name = if let Scope::File(_, file) = scope { Some(file.as_bytes()) } else { None };
        for dir in leasing.nodes(&self.namespace, &key) {
            match name {
                Some(name) => open.extend(self.namespace.child(&dir, name)),
                None => open.extend(self.namespace.children(&dir)),
            }
            open.extend(self.find_lost_files(leasing, &dir, name).await);
        }
        let is_there = |(dir, file): (DirKey, FileKey)| dir == key && name.is_none_or(|name| name == file.as_bytes());
        open.extend(self.files.lost().into_iter().filter(|lost| leasing.place_of_lost(lost).is_some_and(is_there)));
        if self.leasing.strict.is_none() {
            for inode in &open {
                inode.set_name_verified(false);
            }
        }
        for inode in open.into_iter().filter(|i| i.kind == FileKind::File && self.files.is_open(i.id)) {
            // This recall follows a rename. An object that passed for removed would lose writes.
            if self.writes.quirks.identifies_by_key && inode.active().has_missed_rename.swap(false, Ordering::SeqCst) {
                continue;
            }
            let actor =
                if self.source.users().limits_root() { self.files.opener(inode.id) } else { Default::default() };
            if let Err(e) = actor.run(self.preserve_open_file(tree, &key.key(), &inode)).await {
                warn!(path = inode.path(), error = %e, "cannot preserve an open file that another mount is \
                    removing; its readers may lose access");
            }
        }
        self.handover.commit_journal();
    }

    /// Returns the open files whose place is unknown, and that have `name` in `dir`, or else their
    /// last name there.
    async fn find_lost_files(&self, leasing: &LeaseContext, dir: &Inode, name: Option<&Bytes>) -> Vec<Arc<Inode>> {
        let mut found = Vec::new();
        for inode in self.files.lost().into_iter().filter(|i| leasing.place_of_lost(i).is_none()) {
            let last = inode.last_dentry().filter(|d| d.parent.id == dir.id).map(|d| d.name);
            let Some(name) = name.or(last.as_ref()) else { continue };
            if let Ok(node) = self.source.lookup(&dir.locator(), name).await {
                found.extend(inode.may_follow(&node).then_some(inode));
            }
        }
        found
    }

    async fn preserve_open_file(&self, tree: &DynTree, dir: &Bytes, inode: &Arc<Inode>) -> Result<()> {
        let at = inode.dentry();
        let name = at.as_ref().map_or_else(|| split(&inode.locator()).1, |d| d.name.clone());
        if self.writes.changes.detach_file(dir, &name).await? {
            match (&self.leasing.strict, at) {
                // The kernel caches no names of files, and the directory's lease is recalled too.
                (Some(_), Some(d)) => drop(self.namespace.removed(&d.parent, &name, |_, _| None)),
                (Some(_), None) => {}
                (None, _) => self.meta.give_up_name(inode),
            }
            return Ok(());
        }
        if self.files.hidden_names(inode.id) > 0 {
            return Ok(());
        }
        self.silly.keep(tree, &RequestGuards::none(), inode, dir).await?;
        self.meta.invalidate(inode, Outdated::Identity);
        Ok(())
    }
}

/// Returns whether a notification failed because the kernel session has ended. Logs any other
/// failure.
fn is_unmounted<T>(result: Result<T>) -> bool {
    match result {
        Err(e) if e.is(Kind::Unavailable) => true,
        Err(e) => {
            warn!(error = %e, "cannot invalidate the kernel's cache; it may be stale until its TTL expires");
            false
        }
        Ok(_) => false,
    }
}
