//! Keeps a rename from separating objects from their advisory locks.
//!
//! The lock id of an object goes by its key, and only a note in its metadata makes up for a rename
//! (see [`meta::lock_id`]). A store that moves objects by itself writes no such note, so a locked
//! one is copied instead. If its metadata has no room for the note, the rename fails.

use super::rename_journal::{CONCURRENT_KEYS, marked_directory};
use super::store::Store;
use super::{absent_is_none, meta};
use crate::pending::HeldLocks;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};

/// Returns whether the stored `object` with this `metadata` is locked.
pub(super) async fn is_locked(locks: Option<&dyn HeldLocks>, object: &Node, metadata: &Metadata) -> Result<bool> {
    let Some(locks) = locks else { return Ok(false) };
    let mut metadata = metadata.clone();
    meta::ensure_id(object, &mut metadata);
    locks.is_locked(Some(meta::lock_id(&object.locator, &metadata))).await
}

/// Fails with [`Kind::Busy`] if `object` is locked, for a rename that cannot write the note.
pub(super) async fn check_unlocked(locks: Option<&dyn HeldLocks>, object: &Node, metadata: &Metadata) -> Result<()> {
    if !is_locked(locks, object, metadata).await? {
        return Ok(());
    }
    let text = "a locked object has no room in its metadata to take the lock along; unlock it before the rename";
    Err(Error::new(Kind::Busy, text).with("key", object.locator.escape_ascii().to_string()))
}

impl Store {
    /// Returns whether an object below `dir` is locked. This sends no request to the store unless
    /// some file of the source is.
    pub(super) async fn has_locked_below(&self, locks: Option<&dyn HeldLocks>, dir: &Bytes) -> Result<bool> {
        let Some(held) = locks else { return Ok(false) };
        if !held.is_locked(None).await? {
            return Ok(false);
        }
        let mut objects = self.nodes_below(dir).await?;
        objects.retain(|node| marked_directory(node).is_none());
        let check = |listed: Node| async move {
            match absent_is_none(self.objects.head(&listed.locator).await)? {
                Some((object, metadata)) => is_locked(locks, &object, &metadata).await,
                None => Ok(false),
            }
        };
        let mut checks = stream::iter(objects).map(check).buffer_unordered(CONCURRENT_KEYS);
        while let Some(is_found) = checks.try_next().await? {
            if is_found {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
