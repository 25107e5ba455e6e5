//! Decides whether the origin's current version of a file may stand in for the one in a snapshot.
//!
//! A `chmod` gives a file another version, and so does `cp -p` of other bytes with the same size
//! and time. No attribute tells the two apart. Only a checksum of the whole content does.

use super::page::IndexEntry;
use bytes::Bytes;
use efc_backend::checksum::Checksum;
use efc_backend::object::etag_of;
use efc_backend::{ContentOf, DynBackend};
use efc_common::id::ContentId;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Error, Kind, Result};
use moka::future::Cache;

const VERDICTS_MAX: u64 = 65_536;

/// Remembers which versions have been compared, because each comparison reads a whole file.
pub(super) struct StandIns {
    verdicts: Cache<ContentId, bool>,
}

impl Default for StandIns {
    fn default() -> StandIns {
        StandIns { verdicts: Cache::new(VERDICTS_MAX) }
    }
}

fn changed() -> Error {
    Error::new(Kind::Stale, "the file has changed since the snapshot was taken")
}

fn verdict_key(recorded: &Node, version: &[u8]) -> ContentId {
    ContentId::of(&[&recorded.locator, &recorded.version, version])
}

impl StandIns {
    /// Does the work of [`efc_backend::Backend::stand_in`]. `entry` is what the index has at the
    /// path of `file`.
    pub(super) async fn find(
        &self,
        origin: &DynBackend,
        entry: Option<IndexEntry>,
        file: &Node,
        content: &ContentOf<'_>,
    ) -> Result<Bytes> {
        let IndexEntry { node: recorded, checksum, .. } = entry.ok_or_else(changed)?;
        if !self.is_recorded(&recorded, file).await {
            return Err(changed());
        }
        let now = match origin.getattr(&file.locator).await {
            Err(e) if e.is(Kind::NotFound) => return Err(changed().caused_by(e)),
            now => now?,
        };
        let size = recorded.attr.size;
        if now.attr.kind != FileKind::File || now.attr.size != size {
            return Err(changed());
        }
        if now.version == recorded.version || now.version == file.version {
            return Ok(now.version);
        }
        let Some(checksum) = checksum.or_else(|| Checksum::of_etag(&etag_of(&recorded.version)?)) else {
            let text = "the file or its attributes have changed since the snapshot was taken, and the snapshot has \
                        no checksum to tell which; create a new snapshot";
            return Err(Error::new(Kind::Stale, text));
        };
        let version = now.version.clone();
        let compare = async { checksum.is_of(size, content(now)).await };
        let is_same = self.verdicts.try_get_with(verdict_key(&recorded, &version), Box::pin(compare)).await;
        if is_same.map_err(|e| e.share())? { Ok(version) } else { Err(changed()) }
    }

    /// Returns whether `file` is what the index has `recorded`. It may be an open file of an
    /// earlier snapshot, whose content differs.
    async fn is_recorded(&self, recorded: &Node, file: &Node) -> bool {
        // These make up the version of a NAS file, and a stand-in leaves them as they were.
        let facts = |attr: &Attr| (attr.fileid, attr.ctime, attr.mtime, attr.size);
        recorded.locator == file.locator
            && (recorded.version == file.version
                || recorded.attr.fileid != 0 && facts(&recorded.attr) == facts(&file.attr)
                || self.verdicts.get(&verdict_key(recorded, &file.version)).await == Some(true))
    }
}
