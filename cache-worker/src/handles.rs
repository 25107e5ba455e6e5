//! Finds out whether an NFS file handle belongs to a tenant's source.
//!
//! A handle reveals no path, and the server honours it anywhere in its export. A tenant therefore
//! sends a [`Place`] with each one. The worker climbs from the place's directory to the top of the
//! source, and follows the place's path down to the handle.

use crate::source::AttachedSource;
use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::node::Node;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::data::Place;
use moka::future::Cache;
use moka::policy::EvictionPolicy;
use std::time::Duration;

const FILES_MAX: u64 = 65_536;
const DIRS_MAX: u64 = 8192;
/// A directory that has been moved out of a source opens no more files after this long.
const DIR_TTL: Duration = Duration::from_secs(60);
const DEPTH_MAX: usize = 2048;

/// The handles that are known to be inside their sources.
pub(crate) struct Handles {
    files: moka::sync::Cache<ContentId, ()>,
    dirs: Cache<ContentId, Node>,
}

impl Default for Handles {
    fn default() -> Handles {
        // The default policy may refuse a new entry, and with it the read that has just proven it.
        let files = moka::sync::Cache::builder().max_capacity(FILES_MAX).eviction_policy(EvictionPolicy::lru());
        Handles { files: files.build(), dirs: Cache::builder().max_capacity(DIRS_MAX).time_to_live(DIR_TTL).build() }
    }
}

fn key(source: &AttachedSource, handle: &[u8]) -> ContentId {
    ContentId::of(&[&source.id.0, source.spec.path.as_bytes(), handle])
}

fn outside() -> Error {
    Error::new(Kind::PermissionDenied, "the file is not at that place in the source")
}

impl Handles {
    /// Returns whether [`Handles::find`] has found the file `handle` in `source`.
    pub(crate) fn contains(&self, source: &AttachedSource, handle: &[u8]) -> bool {
        self.files.get(&key(source, handle)).is_some()
    }

    /// Looks for the file `handle` at `place`, and remembers it.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if it is not there or not in `source`, or the server's
    /// error.
    pub(crate) async fn find(&self, source: &AttachedSource, handle: &Bytes, place: &Place) -> Result<()> {
        let dir = self.dirs.try_get_with(key(source, &place.dir), self.climb(source, &place.dir));
        let mut node = dir.await.map_err(|e| e.share())?;
        for name in place.path.split(|b| *b == b'/').filter(|name| !matches!(*name, b"" | b".")).take(DEPTH_MAX) {
            node = Actor::owning(&node.attr).run(source.backend.lookup(&node.locator, name)).await?;
        }
        (node.locator == handle).then(|| self.files.insert(key(source, handle), ())).ok_or_else(outside)
    }

    /// Returns the directory `dir` if it is in `source`.
    async fn climb(&self, source: &AttachedSource, dir: &Bytes) -> Result<Node> {
        let (top, start) = futures::try_join!(source.backend.root(), source.backend.getattr(dir))?;
        let mut at = start.clone();
        for _ in 0..DEPTH_MAX {
            if at.locator == top.locator {
                // The handle must not keep the request's frame alive.
                return Ok(Node { locator: Bytes::copy_from_slice(dir), ..start });
            }
            let above = Actor::owning(&at.attr).run(source.backend.parent(&at.locator)).await?;
            if above.locator == std::mem::replace(&mut at, above.clone()).locator {
                break;
            }
        }
        Err(outside())
    }
}
