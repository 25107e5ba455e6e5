//! The object store as one mount uses it.

use super::journal::TEMPORARY;
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::objects::{Condition, DynObjects, Metadata, ObjectLimits, check_deletable};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use serde::Serialize;
use tokio::sync::OnceCell;

/// The interfaces of a bucket, and the mount's place in it.
pub(super) struct Store {
    pub(super) objects: DynObjects,
    pub(super) backend: DynBackend,
    pub(super) root: Bytes,
    /// A random id of the mount, which is preserved across takeovers.
    pub(super) owner: u64,
    limits: OnceCell<ObjectLimits>,
    /// Set once the store has accepted a deletion among the journals of the root.
    may_delete: OnceCell<()>,
    /// The same for a deletion beside a file.
    may_rename: OnceCell<()>,
}

impl Store {
    pub(super) fn new(objects: DynObjects, backend: DynBackend, root: Bytes, owner: u64) -> Store {
        Store {
            objects,
            backend,
            root,
            owner,
            limits: OnceCell::new(),
            may_delete: OnceCell::new(),
            may_rename: OnceCell::new(),
        }
    }

    pub(super) async fn limits(&self) -> Result<ObjectLimits> {
        self.limits.get_or_try_init(|| self.objects.limits()).await.copied()
    }

    /// Like [`Store::new_journal`], but fails with [`Kind::PermissionDenied`] if the credentials
    /// could not delete that object again.
    pub(super) async fn removable_journal(&self, home: &Bytes, kind: &str) -> Result<Bytes> {
        let unused = self.new_journal(home, TEMPORARY);
        if *home != self.root {
            check_deletable(&*self.objects, &unused).await?;
        } else if !self.limits().await?.has_deleted {
            self.may_delete.get_or_try_init(|| check_deletable(&*self.objects, &unused)).await?;
        }
        Ok(self.new_journal(home, kind))
    }

    /// Fails with [`Kind::PermissionDenied`] if the credentials could not finish a rename out of
    /// `dir`. Its copy would already have replaced the target by then.
    pub(super) async fn check_renamable(&self, dir: &Bytes) -> Result<()> {
        if !self.limits().await?.has_deleted {
            let unused = self.new_journal(dir, TEMPORARY);
            self.may_rename.get_or_try_init(|| check_deletable(&*self.objects, &unused)).await?;
        }
        Ok(())
    }

    /// Returns a unique key that starts with [`Store::own_journals`].
    pub(super) fn new_journal(&self, home: &Bytes, kind: &str) -> Bytes {
        let own = self.own_journals(home, kind);
        [&own[..], format!("{:016x}", rand::random::<u64>()).as_bytes()].concat().into()
    }

    /// Returns the key prefix of this mount's journals. The prefix stays the same when the mount
    /// process is replaced.
    pub(super) fn own_journals(&self, home: &Bytes, kind: &str) -> Bytes {
        journals(home, &format!("{kind}{:016x}-", self.owner))
    }

    /// Writes a journal and returns its new version. Fails with [`Kind::Conflict`] if another mount
    /// has claimed it.
    pub(super) async fn put_journal(
        &self,
        locator: &Bytes,
        record: &impl Serialize,
        condition: &Condition,
    ) -> Result<Bytes> {
        let text = serde_json::to_vec(record)
            .map_err(|e| Error::new(Kind::Corrupt, "a journal cannot be written").caused_by(e))?;
        Ok(self.objects.put(locator, vec![text.into()], &Metadata::default(), condition).await?.version)
    }

    /// Returns the content of a journal.
    pub(super) async fn read_journal(&self, node: &Node) -> Result<Vec<u8>> {
        let read = self.backend.read(&node.locator, &node.version, 0..node.attr.size).await?;
        Ok(read.try_collect::<Vec<_>>().await?.concat())
    }

    /// Lists all objects below a directory, recursively.
    pub(super) async fn nodes_below(&self, dir: &Bytes) -> Result<Vec<Node>> {
        let mut all = Vec::new();
        let mut from = None;
        loop {
            let page = self.objects.keys_below(dir, from).await?;
            all.extend(page.entries.into_iter().map(|e| e.node));
            from = page.next;
            if from.is_none() {
                return Ok(all);
            }
        }
    }
}

/// Returns the key prefix of the journals of this kind that are kept in the directory `home`.
pub(super) fn journals(home: &[u8], kind: &str) -> Bytes {
    [home, b".efc/", kind.as_bytes()].concat().into()
}

/// Turns the per-key failures of a batch delete into a single result.
pub(super) fn check_deleted(mut failures: Vec<(usize, Error)>) -> Result<()> {
    failures.pop().map_or(Ok(()), |(_, e)| Err(e))
}
