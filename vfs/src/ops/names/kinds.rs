//! Keeps a change from treating a directory of a bucket as a file, or a file as a directory.
//!
//! The kernel checks the kinds of what it has looked up, but another mount can change them before
//! the request has its leases. A NAS checks again. A store would keep both `x` and `x/`, and the
//! directory would hide the file.

use super::change::{Edits, NameInDir, already_exists};
use crate::ops::leases::freshness::RequestGuards;
use efc_backend::tree::RenameMode;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use futures::future::OptionFuture;

/// Fails if an entry was `found` that a change for a directory, or for anything else, cannot take.
pub(crate) fn check_kind(found: Option<&Node>, is_dir: bool) -> Result<()> {
    match found.map(|node| node.attr.kind == FileKind::Directory) {
        Some(true) if !is_dir => Err(Error::new(Kind::IsADirectory, "the name belongs to a directory")),
        Some(false) if is_dir => Err(Error::new(Kind::NotADirectory, "the name does not belong to a directory")),
        _ => Ok(()),
    }
}

impl Edits {
    /// Returns the error `e` about the name `at`. Without leases, the caches still lack its cause,
    /// so the kernel must look the name up again and find the error by itself.
    pub(crate) fn refuse(&self, at: &NameInDir, e: Error) -> Error {
        if self.leasing.strict.is_some() { e } else { self.meta.retry_lookup(&at.dir, RequestGuards::none()) }
    }

    /// Checks the kinds of both ends of a rename. `has_parents` says whether `guards` cover their
    /// directories.
    pub(crate) async fn check_rename_kinds(
        &self,
        from: &NameInDir,
        to: &NameInDir,
        mode: RenameMode,
        guards: &RequestGuards,
        has_parents: bool,
    ) -> Result<()> {
        if !self.writes.quirks.ignores_name_conflicts || mode == RenameMode::Exchange {
            return Ok(());
        }
        let is_leased = self.needs_lookup_first() && has_parents;
        let find = async |at: &NameInDir| match self.namespace.child(&at.dir, &at.name) {
            Some(file) if is_leased && file.dir.is_none() && file.is_name_verified() => Ok(Some(file.current().node())),
            _ if is_leased => self.directories.find(&at.dir, &at.name, guards.freshness).await.map(|found| found.node),
            _ => self.directories.find_at_origin(&at.dir, &at.name, guards.freshness).await.map(|found| found.node),
        };
        let is_dir = self.namespace.child(&from.dir, &from.name).is_some_and(|moved| moved.dir.is_some());
        // The kind of the source has decided which leases the rename holds.
        let is_uncertain = is_leased || is_dir;
        let (moved, replaced) = futures::join!(OptionFuture::from(is_uncertain.then(|| find(from))), find(to));
        if check_kind(moved.transpose()?.flatten().as_ref(), is_dir).is_err() {
            return Err(self.meta.retry_lookup(&from.dir, RequestGuards::none()));
        }
        check_kind(replaced?.as_ref(), is_dir)
            .map_err(|e| self.refuse(to, if mode == RenameMode::NoReplace { already_exists() } else { e }))
    }
}
