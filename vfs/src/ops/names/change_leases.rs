//! Acquires the leases for a change to names. `docs/design/leases.md` lists them.

use super::change::{Edits, NameInDir};
use crate::ops::leases::freshness::{LeaseContext, RequestGuards};
use bytes::Bytes;
use efc_common::lease::LeaseSpec;
use efc_common::{Error, Kind, Result};

impl Edits {
    /// Returns the leases needed to change both a name and the node that it refers to.
    fn entry_leases(&self, b: &LeaseContext, at: &NameInDir) -> Result<Vec<LeaseSpec>> {
        let mut wants = self.leasing.child_leases(b, &at.dir, &at.name)?;
        wants.push(self.leasing.names_lease(b, &at.dir)?);
        Ok(wants)
    }

    pub(crate) async fn guard_name_change(&self, at: &NameInDir) -> Result<RequestGuards> {
        self.meta.acquire(&self.leasing.file_at(&at.dir, &at.name), &|b| self.entry_leases(b, at)).await
    }

    /// Acquires the guards for adding a name.
    pub(crate) async fn guard_new_name(&self, at: &NameInDir) -> Result<RequestGuards> {
        self.meta.acquire(&[], &|b| Ok(vec![self.leasing.names_lease(b, &at.dir)?])).await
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
        let mut files = self.leasing.file_at(&from.dir, &from.name);
        files.extend(self.leasing.file_at(&to.dir, &to.name));
        self.meta.acquire(&files, &needs).await
    }
}
