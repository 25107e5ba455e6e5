//! Gets the checksums that a snapshot records, as cheaply as possible (decision 0043).
//!
//! An ETag that is an MD5 costs nothing, and neither does a file that the previous snapshot has in
//! the same version. Next comes a checksum that the store keeps. Only the other files are read.

use super::build::{BuildProgress, SnapshotBuilder};
use super::index::Index;
use efc_backend::checksum::{Checksum, Verifier};
use efc_backend::object::etag_of;
use efc_backend::{DynBackend, content_of};
use efc_common::node::{FileKind, Node};
use efc_common::source::SourceKind;
use efc_common::{Kind, Result};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::Semaphore;

/// The limits of [`Checksums::IfQuick`].
const QUICK_FILES_MAX: u64 = 10_000;
const QUICK_BYTES_MAX: u64 = 1 << 30;
/// How often a file is read that keeps changing meanwhile.
const ATTEMPTS: usize = 3;
/// Larger files take turns, because each stream of one holds several buffers.
const SMALL_BYTES_MAX: u64 = 1 << 20;
const CONCURRENT_LARGE: usize = 8;

/// Which files of a snapshot get a checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksums {
    /// Those whose version can change while their content stays, and does not reveal a checksum.
    Needed,
    /// Like `Needed` for a small source, and otherwise like `None`. A mount must start soon.
    IfQuick,
    /// All. Each is read, whatever its store says.
    All,
    /// None.
    None,
}

/// Finds the checksums for one build.
pub(super) struct Recorder<'a> {
    origin: &'a DynBackend,
    wanted: Checksums,
    base: Option<Index>,
    /// Whether the store keeps the recorded versions, so that no download is worth its price.
    is_versioned: bool,
    large: Semaphore,
    /// The bytes that the build has dealt with.
    bytes: &'a AtomicU64,
}

fn is_quick(listed: &BuildProgress) -> bool {
    listed.found_files.load(Relaxed) <= QUICK_FILES_MAX && listed.found_bytes.load(Relaxed) <= QUICK_BYTES_MAX
}

impl<'a> Recorder<'a> {
    /// Starts once `builder` has listed its source. `base` is the previous snapshot.
    pub(super) fn new(builder: &SnapshotBuilder<'a>, base: Option<Index>, is_versioned: bool) -> Recorder<'a> {
        let wanted = match builder.checksums {
            // There, only new content makes a new version.
            _ if matches!(builder.source.kind, SourceKind::Google | SourceKind::Hub) => Checksums::None,
            Checksums::IfQuick if is_quick(builder.progress) => Checksums::Needed,
            Checksums::IfQuick => Checksums::None,
            other => other,
        };
        let large = Semaphore::new(CONCURRENT_LARGE);
        Recorder { origin: &builder.origin.backend, wanted, base, is_versioned, large, bytes: &builder.progress.bytes }
    }

    /// Returns whether `node` should get a checksum.
    pub(super) fn wants(&self, node: &Node) -> bool {
        let has_content = node.attr.kind == FileKind::File && node.attr.size > 0;
        match self.wanted {
            Checksums::None => false,
            Checksums::All => has_content,
            _ => has_content && etag_of(&node.version).and_then(|etag| Checksum::of_etag(&etag)).is_none(),
        }
    }

    /// Returns the checksum for the `node` at `path`. If the file changes meanwhile, `node` becomes
    /// its new version. A file that cannot be read stays in the snapshot, without a checksum.
    ///
    /// # Errors
    /// Fails if the file is gone, or if the origin does not answer.
    pub(super) async fn checksum(&self, path: &[u8], node: &mut Node) -> Result<Option<Checksum>> {
        for _ in 0..ATTEMPTS {
            if !self.wants(node) {
                break;
            }
            match self.of_version(path, node).await {
                Err(e) if e.is(Kind::Stale) => {}
                Err(e)
                    if matches!(e.kind(), Kind::PermissionDenied | Kind::NotPermitted | Kind::Invalid | Kind::Io) =>
                {
                    tracing::debug!(path = %path.escape_ascii(), error = %e, "a file gets no checksum");
                    break;
                }
                found => return found,
            }
            let now = self.origin.getattr(&node.locator).await?;
            if now.attr.kind != FileKind::File {
                break;
            }
            *node = now;
        }
        Ok(None)
    }

    async fn of_version(&self, path: &[u8], file: &Node) -> Result<Option<Checksum>> {
        if let Some(base) = &self.base
            && let Some(earlier) = base.get(path).await?
            && (&earlier.node.locator, &earlier.node.version) == (&file.locator, &file.version)
            && earlier.checksum.is_some()
        {
            return Ok(earlier.checksum);
        }
        if self.wanted != Checksums::All {
            let kept = self.origin.verifier(file).await?.and_then(Verifier::into_checksum);
            if kept.is_some() || self.is_versioned {
                return Ok(kept);
            }
        }
        // The semaphore is never closed.
        let _turn = if file.attr.size > SMALL_BYTES_MAX { self.large.acquire().await.ok() } else { None };
        let content = content_of(self.origin, file.clone());
        let checksum = Checksum::of(content).await?;
        self.bytes.fetch_add(file.attr.size, Relaxed);
        Ok(Some(checksum))
    }
}
