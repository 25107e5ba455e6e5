//! Takes the leases for the rename of a directory, and sends rename hints (see
//! `leases/renamed.rs`).
//!
//! An object store renames by copying, which can take minutes. Other mounts must be able to use the
//! parent directories meanwhile, so the rename holds their leases only at its start and its end.

use super::change::{Edits, NameInDir};
use crate::inodes::Inode;
use crate::inodes::change::moved_below;
use crate::ops::leases::freshness::{LeaseContext, RequestGuards};
use crate::ops::leases::renamed::FOLLOW_TIMEOUT;
use bytes::Bytes;
use efc_common::Result;
use efc_common::hint::{Hint, Renamed};
use efc_common::identity::is_provisional;
use efc_common::lease::LeaseSpec;
use efc_common::node::FileKind;
use futures::future::join_all;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::{debug, warn};

/// How long a rename waits for the masters to forward the message.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rename waits for its new parent, and how long it holds it if the store stalls.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// How many notifications are queued for the kernel at once.
const NOTIFICATIONS_MAX: usize = 256;

impl Edits {
    /// Lets the tree copy a large file before its rename keeps other mounts out.
    pub(crate) async fn prepare_rename(&self, from: &NameInDir, to: &NameInDir) -> Option<Box<dyn Send + Sync>> {
        let file = self.leasing.file_at(&from.dir, &from.name).pop()?;
        self.writes.changes.prepare_rename((&file.locator(), file.size()), (&to.dir.locator(), &to.name)).await
    }

    /// Acquires the guards for moving a directory of a bucket, and returns `None` for any other
    /// rename. They cover both trees, so that no other mount sees either of them half done.
    pub(crate) async fn guard_subtrees(&self, from: &NameInDir, to: &NameInDir) -> Result<Option<RequestGuards>> {
        let is_directory = self.namespace.child(&from.dir, &from.name).is_some_and(|moved| moved.dir.is_some());
        if !is_directory || self.leasing.strict.is_none() || !self.writes.quirks.identifies_by_key {
            return Ok(None);
        }
        let tree = self.writes.tree()?;
        let needs = |b: &LeaseContext| {
            let locators = [from, to].into_iter().filter_map(|at| tree.child(&at.dir.locator(), &at.name));
            locators.map(|locator| Ok(LeaseSpec::subtree(b.key_of(&locator)?))).collect()
        };
        self.meta.acquire(&[], &needs).await.map(Some)
    }

    /// Acquires the lease of the new parent of a bucket's directory, so that no other mount creates
    /// a file with the new name.
    ///
    /// The caller already holds the subtree leases. A rename of that parent may be queued ahead of
    /// us and wait for those, which would deadlock. This therefore gives up after a timeout.
    pub(crate) async fn claim_name(&self, to: &NameInDir) -> Option<RequestGuards> {
        tokio::time::timeout(CLAIM_TIMEOUT, self.guard_new_name(to)).await.ok()?.ok()
    }

    /// Runs `rename`, and releases the `claim` once the directory is `shown` under its new name.
    pub(crate) async fn while_claimed<T>(
        claim: Option<RequestGuards>,
        shown: &Notify,
        rename: impl Future<Output = T>,
    ) -> T {
        let mut rename = pin!(rename);
        if claim.is_some() {
            tokio::select! {
                done = &mut rename => return done,
                _ = tokio::time::timeout(CLAIM_TIMEOUT, shown.notified()) => drop(claim),
            }
        }
        rename.await
    }

    /// Adds the exclusive leases of both parents, which makes other mounts drop their listings. The
    /// rename has already happened, so a failure can only delay when they see it.
    pub(crate) async fn add_parent_guards(&self, guards: &RequestGuards, from: &NameInDir, to: &NameInDir) {
        let needs =
            |b: &LeaseContext| Ok(vec![self.leasing.names_lease(b, &from.dir)?, self.leasing.names_lease(b, &to.dir)?]);
        match self.meta.acquire(&[], &needs).await {
            Ok(parents) => guards.keep_with(parents),
            Err(e) => warn!(path = from.dir.path(), error = %e, "other mounts may see a rename late"),
        }
    }

    /// Drops all that is cached below a directory that this mount has just renamed to `at`.
    ///
    /// Where locators are paths, the leases go by them. What was cached under the old ones would
    /// pass for valid under the new ones, which no other mount has to recall. Call this before any
    /// other mount can reach the new location.
    pub(crate) async fn forget_moved_tree(&self, at: &NameInDir) {
        let is_rekeyed = self.leasing.strict.is_some() && self.source.path_locators();
        let Some(top) = self.namespace.child(&at.dir, &at.name).filter(|top| is_rekeyed && top.dir.is_some()) else {
            return;
        };
        let mut open = self.files.inodes();
        open.retain(|file| moved_below(&file.locator(), &top.locator(), b"").is_some());
        for file in &open {
            // A change that has begun under an old lease must not cache its result.
            drop(file.active().content.read().await);
            drop(file.begin_change());
        }
        for batch in self.meta.outdate_tree(&top).chunks(NOTIFICATIONS_MAX) {
            join_all(batch.iter().map(|inode| self.kernel.invalidate_size(inode))).await;
        }
        self.meta.protect_lent_names(&top).await;
        for file in &open {
            if let Err(e) = self.kernel.invalidate_all_pages(file).await {
                warn!(path = file.path(), error = %e, "cannot invalidate the kernel's pages; they may be stale");
            }
        }
    }

    /// Returns the locator of the file `at`, if another mount may have it open.
    pub(crate) fn file_open_elsewhere(&self, at: &NameInDir) -> Option<Bytes> {
        let leasing = self.leasing.strict.as_ref()?;
        let alone =
            leasing.unlink_lease(&self.namespace, &at.dir, &at.name).and_then(|all| leasing.leases.try_guard(&all));
        let is_alone = alone.is_some() && leasing.others.directory_moved.lock().age() > FOLLOW_TIMEOUT;
        let file = self.namespace.child(&at.dir, &at.name).filter(|file| !is_alone && file.kind == FileKind::File);
        file.map(|file| file.locator()).filter(|locator| !is_provisional(locator))
    }

    /// Waits until the other mounts that have a renamed file open hold the open lease of its new
    /// name.
    ///
    /// Otherwise a removal of the new name right after the rename would recall nothing, and they
    /// would lose the open file. They release the open lease of the old name `from` only once they
    /// hold the new one, so this waits for that lease.
    ///
    /// They take that recall for the removal of whatever has the old name. The rename's `guards`
    /// must therefore keep that name free.
    pub(crate) async fn await_followers(&self, from: &NameInDir, guards: &RequestGuards) {
        let Some(leasing) = &self.leasing.strict else { return };
        guards.narrow(|scope| leasing.is_open_lease(scope));
        let old = Vec::from_iter(leasing.unlink_lease(&self.namespace, &from.dir, &from.name));
        drop(tokio::time::timeout(FOLLOW_TIMEOUT, self.leasing.wait_for_leases(leasing, old)).await);
    }

    /// Notifies other mounts that the node with locator `from` is now `name` in `dir`, with
    /// locator `to`. Returns whether the masters have passed that on.
    pub(crate) async fn send_rename_hint(&self, from: Bytes, to: Bytes, dir: &Inode, name: &Bytes) -> bool {
        let Some(leasing) = &self.leasing.strict else { return false };
        if self.writes.quirks.identifies_by_key && to.ends_with(b"/") {
            leasing.others.directory_moved.lock().raise();
            self.leasing.hold_open_leases_below(&to);
        }
        let source = self.source.origin();
        let by = leasing.others.me;
        let renamed = Renamed { source, by, from, to, dir: dir.locator(), name: name.clone() };
        let hints = [Hint { renamed: Some(renamed), ..Hint::default() }];
        let sent = tokio::time::timeout(HINT_TIMEOUT, leasing.others.master.hint(&hints)).await;
        match &sent {
            Ok(Ok(sessions)) => debug!(sessions, "notified other mounts of a rename"),
            Ok(Err(e)) => debug!(error = %e, "cannot notify other mounts of a rename"),
            Err(_) => debug!("timed out notifying other mounts of a rename"),
        }
        matches!(sent, Ok(Ok(_)))
    }
}
