//! Owns every change that the origin lacks (see docs/design/leases.md).
//!
//! The rest of the file system sees only the [`ChangeLog`] in `log`. A local directory takes each
//! change at once. `bucket` is the log for object stores, and `nas` is the one for NFS.
//!
//! Both keep written data in `slots` of memory, and note its ranges in `extents`. `staged_file`
//! reads and writes such data.

mod bucket;
mod extents;
mod lane;
mod log;
mod nas;
mod slots;
mod staged_file;

pub(crate) use bucket::{ObjectIdentity, Replication, has_moved, is_renamed_copy, is_upload, split, was_at};
pub(crate) use lane::Lane;
pub(crate) use log::{
    Ahead, ChangeLog, Failure, HeldLocks, KnownName, Lifecycle, LogOwner, Overlay, Pending, Proposal, Quirks, Rename,
    Replaces, SaveProgress, Unflushed, Wanted, WriteState,
};

use crate::attribute_cache::AttributeCache;
use crate::errors::absent_is_none;
use crate::{Config, Origin};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_common::lease::Scope;
use efc_common::node::Time;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use log::WriteThrough;
use nas::NasLog;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// How long a new mount process waits for inherited dirty files to be committed. The predecessor's
/// leases keep other mounts from changing those files, but expire 10 s after their last renewal.
const RESUME_TIMEOUT: Duration = Duration::from_secs(4);
/// How long shutdown keeps retrying while no dirty file reaches the origin.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
const FINAL_FLUSH_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The prefix of a dirty file's version. No store produces versions that start with it.
const DIRTY_VERSION_PREFIX: &[u8] = b"\xffdraft-";
/// Starts each [`ChangeLog::order_name`]. No file can have such a name, so no listing shows it.
const ORDER_PREFIX: &str = "/closed-";

/// Returns whether `scope` is some mount's [`ChangeLog::order_name`].
pub(crate) fn is_order_name(scope: &Scope) -> bool {
    matches!(scope, Scope::File(_, file) if file.as_bytes().starts_with(ORDER_PREFIX.as_bytes()))
}

/// Returns the log that suits `origin`, and a backend whose reads include the log's changes. After
/// a takeover, `before` holds the predecessor's staging memory and its checkpoint.
///
/// # Errors
/// Fails if the origin cannot be written to, or if there is no room for staging.
pub(crate) fn open(
    config: &Config,
    origin: &Origin,
    attributes: &Arc<AttributeCache>,
    before: Option<(&File, &Checkpoint)>,
    tasks: &TaskGroup,
) -> Result<(Arc<dyn ChangeLog>, DynBackend)> {
    let can_replicate = config.writeback && config.consistency.is_strict() && origin.objects.is_some();
    if config.write_replicas > 0 && config.read_write && !can_replicate {
        let text = "write_replicas is for s3:// and oss:// mounts with -o writeback and consistency=strict";
        return Err(Error::new(Kind::Invalid, text));
    }
    if let Some(tree) = origin.tree.clone()
        && config.holds_changes(origin)
    {
        let log = NasLog::new(config, origin, tree, before, tasks)?;
        return Ok((Arc::new(log.clone()), Arc::new(log)));
    }
    if !config.holds_changes(origin) {
        let tree = if config.read_write { origin.tree.clone() } else { None };
        return Ok((Arc::new(WriteThrough(tree)), origin.backend.clone()));
    }
    bucket::open(config, origin, attributes, before, tasks)
}

/// Repeats the last `flush` of a process until it succeeds. Gives up once the number of changes
/// that are `left` has not fallen for `patience`.
async fn flush_patiently<F: Future<Output = Result<()>>>(
    patience: Duration,
    flush: impl Fn() -> F,
    left: impl Fn() -> usize,
) -> Result<()> {
    let mut fewest = usize::MAX;
    let mut since = Instant::now();
    while let Err(e) = flush().await {
        if left() < fewest {
            fewest = left();
            since = Instant::now();
        }
        if since.elapsed() >= patience {
            return Err(e);
        }
        warn!(error = %e, "cannot flush all changes to the origin; retrying before the mount process exits");
        tokio::time::sleep(FINAL_FLUSH_RETRY_DELAY).await;
    }
    Ok(())
}

/// Returns whether `version` identifies local content that the store does not have yet.
fn is_dirty_version(version: &Bytes) -> bool {
    version.starts_with(DIRTY_VERSION_PREFIX)
}

/// The refusal of a rename or a link in `dir` that may mark a lost file as complete. See
/// [`efc_common::order::may_mark_complete`].
fn false_marker_error(dir: &[u8]) -> Error {
    let cure = "the new name could mark another writer's file as complete; `sync` on the directory reports that once";
    Error::new(Kind::Io, cure).with("directory", dir.escape_ascii())
}

/// Returns a new number that is unique in this process, to identify one state of a file's content.
fn edition() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

/// Returns the error for a directory that only looks empty, and logs what an errno cannot say.
pub(crate) fn kept_by(hidden: &[u8]) -> Error {
    tracing::info!(hidden = %hidden.escape_ascii(), "a hidden entry keeps its directory from being removed; \
        use `efc snapshot delete` for an index, or remove the entry at the source");
    Error::new(Kind::NotEmpty, "the directory holds a hidden entry")
}

/// Returns a name of at most `bytes_max` bytes for a copy of the file `name`. Its end is random,
/// because several mounts of one host can lose the same name in the same second.
fn copy_name(name: &Bytes, reason: &str, bytes_max: usize) -> Bytes {
    let host = fs_err::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host = host.trim();
    let end = format!(".efc-{reason}-{host}-{}-{:08x}", Time::now().secs, rand::random::<u32>());
    let room = bytes_max.saturating_sub(end.len());
    // A store would refuse a name that is cut within a character.
    let keep = str::from_utf8(name).map_or(name.len().min(room), |text| text.floor_char_boundary(room));
    [&name[..keep], end.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_of_a_long_name_is_still_a_valid_name() {
        for shift in ["", "a", "ab"] {
            let name = Bytes::from(format!("{shift}{}", "語".repeat(84)));
            let copy = copy_name(&name, "conflict", 255);
            efc_backend::names::check_new(b"", &copy).expect("a name that stores take");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_flush_gives_up_two_minutes_after_its_last_progress() {
        let begun = Instant::now();
        let refused = || async { Err(Error::new(Kind::PermissionDenied, "refused")) };
        let left = || 3 - (begun.elapsed().as_secs() / 100).min(2) as usize;
        assert!(flush_patiently(FINAL_FLUSH_TIMEOUT, refused, left).await.is_err());
        assert_eq!(begun.elapsed().as_secs(), 200 + 120);
    }
}
