//! Acquires the leases for a change to names. `docs/design/leases.md` lists them.

use super::change::{Edits, NameInDir};
use crate::errors::unless_gone;
use crate::inodes::{Inode, ROOT_ID};
use crate::ops::leases::freshness::{LeaseContext, Needs, RequestGuards};
use bytes::Bytes;
use efc_common::lease::{FileKey, LeaseSpec};
use efc_common::node::FileKind;
use efc_common::{Error, Kind, Result};
use tokio::sync::OwnedRwLockWriteGuard;

impl Edits {
    /// Returns the leases needed to change both a name and the node that it refers to.
    fn entry_leases(&self, b: &LeaseContext, at: &NameInDir) -> Result<Vec<LeaseSpec>> {
        let mut wants = self.leasing.child_leases(b, &at.dir, &at.name)?;
        wants.push(self.leasing.names_lease(b, &at.dir)?);
        Ok(wants)
    }

    /// Acquires `needs`, which must cover the name `at`, and the lease of the directory that has
    /// this name now. Also returns whether the name refers to what the kernel has looked up.
    ///
    /// On NFS, a directory's lease is keyed by its file handle. After the kernel's lookup, another
    /// mount may replace the directory and defer new files in the new one. With only the old
    /// handle's lease, we would not make it flush them, and would remove a directory that only
    /// looks empty.
    async fn guard_with_holder(&self, at: &NameInDir, needs: &Needs<'_>) -> Result<(RequestGuards, bool)> {
        let mut newer: Option<Bytes> = None;
        loop {
            let all = |b: &LeaseContext| {
                let key = newer.as_ref().map(|locator| b.key_of(locator)).transpose()?;
                let flushes = key.clone().map(|key| b.leases_to_flush(key, None)).unwrap_or_default();
                Ok(needs(b)?.into_iter().chain(key.map(LeaseSpec::change)).chain(flushes).collect())
            };
            let guards = self.meta.acquire(&self.leasing.file_at(&at.dir, &at.name), &all).await?;
            let known = self.namespace.child(&at.dir, &at.name);
            let goes_by_handle = self.leasing.strict.is_some() && !self.source.path_locators();
            if !goes_by_handle || self.meta.is_known_holder(&at.dir, &at.name, known.as_deref()) {
                return Ok((guards, true));
            }
            let found = unless_gone(self.directories.find(&at.dir, &at.name, guards.freshness).await)?;
            let found = found.and_then(|found| found.node).filter(|node| node.attr.kind == FileKind::Directory);
            let is_same = match (&known, &found) {
                (Some(known), Some(found)) => known.compare(found).is_same_file_in_place(),
                (known, found) => known.is_none() && found.is_none(),
            };
            let found = found.map(|dir| dir.locator);
            if is_same || found.is_none() || found == newer {
                return Ok((guards, is_same));
            }
            newer = found;
        }
    }

    /// Creates the mounted directory of a bucket if it does not exist yet.
    pub(crate) async fn ensure_root(&self, dir: &Inode) -> Result<()> {
        if dir.id != ROOT_ID || self.leasing.strict.is_none() {
            return Ok(());
        }
        self.root_exists.get_or_try_init(|| self.io.ensure_dir(dir)).await.copied()
    }

    /// Acquires the guards for removing a directory, and returns whether it is the known one.
    pub(crate) async fn guard_rmdir(&self, at: &NameInDir) -> Result<(RequestGuards, bool)> {
        self.guard_with_holder(at, &|b| self.entry_leases(b, at)).await
    }

    /// Returns the leases needed to add a name.
    pub(super) fn new_name_leases(&self, b: &LeaseContext, at: &NameInDir) -> Result<Vec<LeaseSpec>> {
        let names = self.leasing.names_lease(b, &at.dir)?;
        let dir = names.scope.dir().clone();
        // Only a writer makes another mount publish a draft that has this name.
        let flushes = match self.writes.quirks.identifies_by_key {
            true => vec![LeaseSpec::change_file(dir, FileKey::new(at.name.clone())?)],
            false => b.leases_to_flush(dir, Some(&at.name)),
        };
        Ok([flushes, vec![names]].concat())
    }

    /// Acquires the guards for adding a name.
    pub(crate) async fn guard_new_name(&self, at: &NameInDir) -> Result<RequestGuards> {
        self.meta.acquire(&[], &|b| self.new_name_leases(b, at)).await
    }

    /// Acquires the guards for creating and opening a file.
    pub(crate) async fn guard_create(&self, at: &NameInDir) -> Result<RequestGuards> {
        let needs = |b: &LeaseContext| {
            let mut wants = self.entry_leases(b, at)?;
            wants.extend(b.open_lease_at(&self.namespace, &at.dir, &at.name));
            Ok(wants)
        };
        self.meta.acquire(&self.leasing.file_at(&at.dir, &at.name), &needs).await
    }

    /// Acquires the guards for removing a file, which other mounts may have open.
    pub(crate) async fn guard_unlink(&self, at: &NameInDir) -> Result<RequestGuards> {
        let needs = |b: &LeaseContext| {
            let mut wants = self.entry_leases(b, at)?;
            wants.extend(b.unlink_lease(&self.namespace, &at.dir, &at.name));
            Ok(wants)
        };
        self.meta.acquire(&self.leasing.file_at(&at.dir, &at.name), &needs).await
    }

    /// Makes opens of the file at `at` wait until the result is dropped, because it is about to be
    /// removed or replaced. The caller holds its leases, and preserves the file if it is open.
    ///
    /// An open inode can have switched to this file after its own was replaced (see `replaced.rs`).
    /// It has no dentry, so the caller does not find it by name. This function gives it a hidden
    /// link instead, so that it survives the removal.
    pub(crate) async fn hold_up_opens(
        &self,
        at: &NameInDir,
        guards: &RequestGuards,
    ) -> Result<OwnedRwLockWriteGuard<()>> {
        let no_opens = self.files.hold_up_opens(&at.dir, &at.name).await;
        let known = self.namespace.child(&at.dir, &at.name).map(|file| file.locator());
        for twin in if self.writes.needs_silly_rename() { self.files.lost() } else { Vec::new() } {
            // Nobody may have looked the name up since its file changed.
            let may_be_here =
                Some(twin.locator()) == known || twin.last_dentry().is_some_and(|last| last.is(&at.dir, &at.name));
            if may_be_here && self.files.hidden_names(twin.id) == 0 {
                let tree = self.writes.tree()?;
                let dir = at.dir.locator();
                self.source.users().housekeeper().run(self.silly.keep(tree, guards, &twin, &dir)).await?;
            }
        }
        Ok(no_opens)
    }

    /// Checks that a name has the `expected` version, if there is one. The caller holds its leases.
    pub(crate) async fn check_version(&self, at: &NameInDir, expected: Option<Bytes>) -> Result<()> {
        let Some(expected) = expected else { return Ok(()) };
        match self.source.lookup(&at.dir.locator(), &at.name).await {
            Ok(node) if node.version == expected => Ok(()),
            Err(e) if !e.is(Kind::NotFound) => Err(e),
            _ => Err(Error::new(Kind::Conflict, "the file no longer has the expected version")),
        }
    }

    pub(crate) async fn guard_rename(&self, from: &NameInDir, to: &NameInDir) -> Result<RequestGuards> {
        let needs = |b: &LeaseContext| {
            let mut wants = Vec::new();
            for at in [from, to] {
                wants.push(self.leasing.names_lease(b, &at.dir)?);
                wants.extend(self.leasing.child_leases(b, &at.dir, &at.name)?);
                wants.extend(self.leasing.subtree_leases(b, &at.dir, &at.name)?);
            }
            wants.extend(b.unlink_lease(&self.namespace, &to.dir, &to.name));
            Ok(wants)
        };
        if self.namespace.child(&from.dir, &from.name).is_some_and(|moved| moved.dir.is_some()) {
            return Ok(self.guard_with_holder(to, &needs).await?.0);
        }
        let mut files = self.leasing.file_at(&from.dir, &from.name);
        files.extend(self.leasing.file_at(&to.dir, &to.name));
        self.meta.acquire(&files, &needs).await
    }
}
