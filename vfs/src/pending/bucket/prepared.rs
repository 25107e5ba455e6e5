//! Does the slow part of a large file's rename before the rename takes its leases.
//!
//! The store copies the bytes of a renamed file, which can take minutes, and the leases of a rename
//! keep other mounts out of both directories. The parts of a multipart upload are invisible, so
//! they can be copied without any lease. The rename then only completes the upload. If the file
//! has changed meanwhile, the rename copies it as usual.

use super::ledger::{Ledger, Upload};
use super::locked::check_unlocked;
use super::offers::{Proof, describe};
use super::store::Store;
use super::{absent_is_none, meta};
use crate::errors::gone_is_stale;
use crate::pending::HeldLocks;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, NativeRename, UploadedPart};
use efc_backend::upload::{CONCURRENT_COPIES, Parts};
use efc_common::node::Node;
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

/// The largest file that is copied with one request, which takes about a second.
pub(super) const SINGLE_COPY_BYTES_MAX: u64 = 64 << 20;
/// The smallest size of a copied part. A worker holds a whole part while it checks an offer.
const PART_BYTES: u64 = 32 << 20;

/// An upload to the new name that has all its parts.
struct PreparedCopy {
    original: Node,
    /// What the object will get.
    metadata: Metadata,
    /// The same, according to the cache. That lacks what the store has added to this mount's own
    /// upload, such as a content type.
    expected: Option<Metadata>,
    upload: Upload,
    parts: Vec<UploadedPart>,
    proof: Proof,
}

/// Aborts an upload when it is dropped, unless the ledger has forgotten it. The end of a lease can
/// drop a rename or a link at any point.
pub(super) struct UploadGuard {
    all: Arc<PreparedCopies>,
    pub(super) upload: Upload,
    is_kept: bool,
}

impl UploadGuard {
    /// Returns the upload, which the caller must end from now on.
    pub(super) fn keep(mut self) -> Upload {
        self.is_kept = true;
        self.upload.clone()
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        let all = self.all.clone();
        let upload = self.upload.clone();
        all.copies.lock().retain(|_, copy| copy.upload.id != upload.id);
        if !self.is_kept && all.ledger.is_open(&upload) {
            // After a failure, the upload stays in the ledger, and a later mount aborts it.
            self.all.tasks.spawn(async move {
                if all.store.objects.abort(&upload.locator, &upload.id).await.is_ok() {
                    all.ledger.forget(&upload);
                }
            });
        }
    }
}

/// The large files that are about to be renamed.
pub(super) struct PreparedCopies {
    store: Arc<Store>,
    ledger: Arc<Ledger>,
    tasks: TaskGroup,
    /// The copies by their new key.
    copies: Mutex<HashMap<Bytes, PreparedCopy>>,
}

fn for_copy(original: &Node, metadata: Metadata, target: &Bytes) -> Metadata {
    let mut metadata = meta::renamed(original, metadata, target);
    metadata.keep_tags_of(&original.locator);
    metadata
}

impl PreparedCopies {
    pub(super) fn new(store: Arc<Store>, ledger: Arc<Ledger>, tasks: TaskGroup) -> PreparedCopies {
        PreparedCopies { store, ledger, tasks, copies: Mutex::default() }
    }

    /// Copies the object at `source` into an upload to `target`. Returns `None` if the file is
    /// dirty, if the store can move it, or if the parts might come from different versions.
    /// `cached` returns the metadata that this mount knows for a version of the source.
    pub(super) async fn prepare_copy(
        self: &Arc<Self>,
        source: &Bytes,
        target: Bytes,
        is_dirty: impl FnOnce() -> bool,
        cached: impl FnOnce(&Bytes) -> Option<Metadata>,
    ) -> Result<Option<UploadGuard>> {
        let limits = self.store.limits().await?;
        if !limits.compose || is_dirty() {
            return Ok(None);
        }
        let moves_natively = match limits.rename {
            NativeRename::ToFreeNames => absent_is_none(self.store.objects.head(&target).await)?.is_none(),
            other => other == NativeRename::Objects,
        };
        if moves_natively {
            return Ok(None);
        }
        let (original, metadata) = self.store.objects.head(source).await?;
        let metadata = for_copy(&original, metadata, &target);
        let expected = cached(&original.version).map(|cached| for_copy(&original, cached, &target));
        let (prepared, parts, proof) = self.copy_whole(&original, &target, &metadata).await?;
        let upload = prepared.upload.clone();
        self.copies.lock().insert(target, PreparedCopy { original, metadata, expected, upload, parts, proof });
        Ok(Some(prepared))
    }

    /// Begins an upload to `target`.
    pub(super) async fn begin(self: &Arc<Self>, target: &Bytes, metadata: &Metadata) -> Result<UploadGuard> {
        let upload = self.ledger.begin(target, metadata).await?;
        Ok(UploadGuard { all: self.clone(), upload, is_kept: false })
    }

    /// Copies `original` into a new upload to `target`, which only needs to be completed.
    async fn copy_whole(
        self: &Arc<Self>,
        original: &Node,
        target: &Bytes,
        metadata: &Metadata,
    ) -> Result<(UploadGuard, Vec<UploadedPart>, Proof)> {
        let (mut proof, marked) = Proof::for_object(metadata);
        let prepared = self.begin(target, &marked).await?;
        let ranges = Parts::new(original.attr.size, PART_BYTES);
        let parts = self.store.copy_parts(original, &prepared.upload, ranges.iter().collect()).await?;
        proof.parts = describe(ranges.iter(), &parts);
        Ok((prepared, parts, proof))
    }

    /// Copies the object `original` to `target`. A large one is copied in many parts at once.
    pub(super) async fn copy(
        self: &Arc<Self>,
        original: &Node,
        target: &Bytes,
        metadata: &Metadata,
        condition: &Condition,
    ) -> Result<(Node, Proof)> {
        if original.attr.size <= SINGLE_COPY_BYTES_MAX || !self.store.limits().await?.compose {
            let from = (&original.locator, &original.version);
            let (proof, marked) = Proof::for_object(metadata);
            return Ok((self.store.objects.copy(from, target, Some(&marked), condition).await?, proof));
        }
        let (prepared, parts, proof) = self.copy_whole(original, target, metadata).await?;
        let node = self.store.objects.complete(target, &prepared.upload.id, &parts, condition).await?;
        self.ledger.forget(&prepared.upload);
        Ok((node, proof))
    }

    /// Copies a file that is being renamed, by completing its prepared upload if there is one.
    /// The object's `current` metadata saves a request. The proof is missing if the copy has not
    /// got the metadata of [`meta::renamed`].
    pub(super) async fn copy_renamed(
        self: &Arc<Self>,
        node: &Node,
        target: &Bytes,
        current: Option<&Metadata>,
        condition: &Condition,
        locks: Option<&dyn HeldLocks>,
    ) -> Result<(Node, Option<Proof>)> {
        let prepared = self.copies.lock().remove(target);
        let from = (&node.locator, &node.version);
        let now = match current {
            Some(metadata) => metadata.clone(),
            None => self.store.objects.head(from.0).await.map_err(gone_is_stale)?.1,
        };
        let metadata = for_copy(node, now.clone(), target);
        // The access time in `current` may be only a local one.
        let is_unchanged = |then: Metadata| metadata == Metadata { atime: metadata.atime, ..then };
        if let Some(PreparedCopy { original, metadata: given, expected, upload, parts, proof }) = prepared
            && (&original.locator, &original.version) == from
            && (is_unchanged(given) || expected.is_some_and(is_unchanged))
        {
            let node = self.store.objects.complete(target, &upload.id, &parts, condition).await?;
            self.ledger.forget(&upload);
            return Ok((node, Some(proof)));
        }
        match self.copy(node, target, &metadata, condition).await {
            // The object's metadata may leave no room for ours.
            Err(e) if e.is(Kind::Invalid) => {
                check_unlocked(locks, node, &now).await?;
                Ok((self.store.objects.copy(from, target, None, condition).await?, None))
            }
            copied => copied.map(|(node, proof)| (node, Some(proof))),
        }
    }
}

impl Store {
    /// Has the store copy ranges of `original` into `upload`, each as the part with its number.
    pub(super) async fn copy_parts(
        &self,
        original: &Node,
        upload: &Upload,
        parts: Vec<(u32, Range<u64>)>,
    ) -> Result<Vec<UploadedPart>> {
        let from = (&original.locator, &original.version);
        let mut copies = Vec::new();
        for (number, range) in parts {
            copies.push(self.objects.part_copy(&upload.locator, &upload.id, number, from, range));
        }
        let copies = stream::iter(copies).buffer_unordered(CONCURRENT_COPIES);
        let mut copied: Vec<UploadedPart> = copies.try_collect().await?;
        copied.sort_by_key(|part| part.number);
        Ok(copied)
    }
}
