//! Keeps multipart uploads as hidden files of the dataset, so that any gateway can continue them.
//!
//! An upload is a directory with the file [`INFO`] and a file `NUMBER-MD5-CHECKSUM` for each part.
//! Its *home* is the highest directory on the way to its key that the user may write, within the
//! key's volume. That is usually the top, where a listing finds all uploads at once. The last
//! digits of an id tell the depth of its home.

use super::checksums::{self, UploadChecksum};
use super::headers;
use super::objects::{is_absent, place};
use super::{OrRefuse, refusal};
use crate::buckets::ServedBucket;
use crate::files::path::{Names, is_public, join};
use crate::files::{Attributes, ClientId, Draft, Expected, FileTree, Status, UPLOAD, begun_at, new_id};
use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use efc_vfs::UPLOAD_PREFIX;
use futures::{StreamExt, TryStreamExt, stream};
use s3s::{S3Error, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const INFO: &str = "info";
const INFO_BYTES_MAX: u64 = 1 << 20;
const PARTS_MAX: i32 = 10_000;
/// The next upload in its home removes one that began this long ago.
const UPLOAD_SECS_MAX: i64 = 7 * 86_400;
const CONCURRENT_LOOKUPS: usize = 16;
/// The most directories in which a listing looks for uploads.
const HOMES_MAX: usize = 1000;

#[derive(Serialize, Deserialize)]
pub(super) struct UploadInfo {
    pub(super) key: String,
    pub(super) attributes: Attributes,
    pub(super) checksum: UploadChecksum,
}

pub(super) struct StoredPart {
    pub(super) number: i32,
    pub(super) md5: String,
    /// In Base64.
    pub(super) sum: String,
}

/// Where an upload is, or has been.
pub(super) struct UploadPlace {
    tree: Arc<FileTree>,
    id: String,
    home: Vec<String>,
    /// Where the file goes.
    path: Vec<String>,
    by: ClientId,
}

/// Each user has a directory of its own in a home, because nobody else may enter it.
fn uploads_in(home: &Names, more: &[&str]) -> Vec<String> {
    join(&join(home, &[&format!("{UPLOAD_PREFIX}s-{}", efc_common::user::User::own().uid)]), more)
}

/// Returns when an upload began, and the depth of its home.
pub(super) fn parse_id(id: &str) -> Option<(Time, usize)> {
    let (start, depth) = id.split_at_checked(32).filter(|(_, depth)| depth.bytes().all(|b| b.is_ascii_digit()))?;
    begun_at(start).zip(depth.parse().ok())
}

fn hour() -> i64 {
    Time::now().secs / 3600
}

fn no_upload() -> S3Error {
    s3_error!(NoSuchUpload, "the upload has been completed or aborted, or has never begun")
}

fn gone(e: Error) -> S3Error {
    if is_absent(&e) { no_upload() } else { refusal(e) }
}

/// Returns the uploads in a home as `ID/`, and their receipts as `ID.HOUR`.
async fn names_in(tree: &FileTree, home: &Names) -> Result<Vec<String>> {
    tree.list(&uploads_in(home, &[]), false).await.or_else(|e| if is_absent(&e) { Ok(Vec::new()) } else { Err(e) })
}

async fn read_small(tree: &Arc<FileTree>, path: &Names, by: ClientId) -> Result<Option<Vec<u8>>> {
    match tree.read(path, by, &|status| 0..status.attr.size.min(INFO_BYTES_MAX)).await {
        Err(e) if is_absent(&e) => Ok(None),
        content => Ok(Some(content?.bytes.try_collect::<Vec<_>>().await?.concat())),
    }
}

async fn read_info(tree: &Arc<FileTree>, home: &Names, id: &str, by: ClientId) -> Result<Option<UploadInfo>> {
    let json = read_small(tree, &uploads_in(home, &[id, INFO]), by).await?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// Returns the key and the id of each upload in `tree` whose key may start with `prefix`.
pub(super) async fn find_all(tree: &Arc<FileTree>, prefix: &str, by: ClientId) -> Result<Vec<(String, String)>> {
    let mut homes = vec![Vec::new()];
    let mut found = Vec::new();
    for _ in 0..HOMES_MAX {
        let Some(home) = homes.pop() else { return Ok(found) };
        let search = async {
            for id in names_in(tree, &home).await?.iter().filter_map(|name| name.strip_suffix('/')) {
                found.extend(read_info(tree, &home, id, by).await?.map(|info| (info.key, id.to_string())));
            }
            let (is_in_volume, has_volumes) = tree.volumes_at(&home);
            let is_last = tree.permit_creation(&home).await.is_ok() && (is_in_volume || !has_volumes);
            let start = String::from_iter(tree.at.iter().chain(&home).map(|name| format!("{name}/")));
            // Only the origin knows for sure where the user may write.
            let next = prefix.strip_prefix(&start).and_then(|rest| Some(format!("{}/", rest.split_once('/')?.0)));
            let below = if is_last || next.is_some() { Vec::from_iter(next) } else { tree.list(&home, false).await? };
            let below = below.iter().filter(|name| {
                prefix.starts_with(&format!("{start}{name}")) || format!("{start}{name}").starts_with(prefix)
            });
            let below = below.filter_map(|name| name.strip_suffix('/')).filter(|name| is_public(name));
            homes.extend(below.map(|name| join(&home, &[name])));
            Ok::<_, Error>(())
        };
        match search.await {
            // No upload can be where the user cannot go.
            Err(e) if is_absent(&e) || e.is(Kind::PermissionDenied) && !home.is_empty() => {}
            searched => searched?,
        }
    }
    Err(Error::new(Kind::Invalid, "the uploads could be in too many directories; name a prefix"))
}

impl UploadPlace {
    pub(super) fn new((bucket, by): (Arc<ServedBucket>, ClientId), key: &str, id: &str) -> S3Result<UploadPlace> {
        let (tree, path) = place(&bucket, key)?;
        let (_, depth) = parse_id(id).filter(|(_, depth)| *depth < path.len()).ok_or_else(no_upload)?;
        Ok(UploadPlace { tree: tree.clone(), id: id.into(), home: path[..depth].into(), path, by })
    }

    /// Begins an upload to `path`, and returns its id.
    pub(super) async fn begin(tree: &Arc<FileTree>, path: &Names, info: &UploadInfo, by: ClientId) -> Result<String> {
        let (_, dir) = path.split_last().ok_or_else(|| Error::new(Kind::IsADirectory, "a directory has this name"))?;
        tree.check_attributes(path, &info.attributes)?;
        tree.permit_creation(dir).await?;
        let mut outcome = Err(Error::new(Kind::PermissionDenied, "no directory can take the parts"));
        for depth in (0..path.len()).filter(|depth| tree.volumes_at(&dir[..*depth]).0 == tree.volumes_at(dir).0) {
            let id = format!("{}{depth}", new_id());
            let home = dir[..depth].into();
            let place = UploadPlace { tree: tree.clone(), id, home, path: path.into(), by };
            outcome = place.create(info).await.map(|()| place.id);
            if !outcome.as_ref().is_err_and(|e| e.is(Kind::PermissionDenied) || e.is(Kind::NotPermitted)) {
                break;
            }
        }
        outcome
    }

    async fn create(&self, info: &UploadInfo) -> Result<()> {
        let is_old = |name: &str| match name.split_once('.') {
            Some((_, written)) => written.parse().is_ok_and(|written: i64| written < hour() - 1),
            None => parse_id(name).is_some_and(|(at, _)| Time::now().secs - at.secs > UPLOAD_SECS_MAX),
        };
        for name in names_in(&self.tree, &self.home).await? {
            if is_old(name.trim_end_matches('/')) {
                // Another gateway may be doing the same.
                _ = self.tree.remove_all(&uploads_in(&self.home, &[name.trim_end_matches('/')])).await;
            }
        }
        self.tree.make_dirs(&self.file(&[]), 0o700).await?;
        self.write_small(&self.file(&[INFO]), serde_json::json!(info).to_string()).await
    }

    async fn write_small(&self, path: &Names, text: String) -> Result<()> {
        let mut draft = self.tree.draft(path, None, self.by).await?;
        draft.write(stream::iter([Ok(Bytes::from(text))])).await?;
        draft.publish(path, &Expected::Anything, false).await.map(drop)
    }

    fn file(&self, name: &[&str]) -> Vec<String> {
        join(&uploads_in(&self.home, &[&self.id]), name)
    }

    fn part_path(&self, StoredPart { number, md5, sum }: &StoredPart) -> Vec<String> {
        self.file(&[&format!("{number:05}-{md5}-{}", sum.replace('/', "_"))])
    }

    /// A source without attributes cannot mark a file with its upload, so it gets this file.
    fn receipt(&self, hour: i64) -> Vec<String> {
        uploads_in(&self.home, &[&format!("{}.{hour}", self.id)])
    }

    /// Fails unless the upload is open, and is for `key`.
    pub(super) async fn info(&self, key: &str) -> S3Result<UploadInfo> {
        let info = read_info(&self.tree, &self.home, &self.id, self.by).await.s3()?;
        info.filter(|info| info.key == key).ok_or_else(no_upload)
    }

    /// Returns the parts in order.
    pub(super) async fn parts(&self) -> S3Result<Vec<StoredPart>> {
        let part = |name: String| {
            let (number, rest) = name.split_once('-')?;
            let (md5, sum) = rest.split_once('-')?;
            Some(StoredPart { number: number.parse().ok()?, md5: md5.into(), sum: sum.replace('_', "/") })
        };
        Ok(self.tree.list(&self.file(&[]), false).await.map_err(gone)?.into_iter().filter_map(part).collect())
    }

    pub(super) async fn statuses(&self, parts: &[StoredPart]) -> S3Result<Vec<Status>> {
        let paths = Vec::from_iter(parts.iter().map(|part| self.part_path(part)));
        let all = stream::iter(paths).map(|path| async move { self.tree.status(&path).await });
        all.buffered(CONCURRENT_LOOKUPS).try_collect().await.map_err(gone)
    }

    pub(super) async fn draft(&self, number: i32) -> S3Result<Draft> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(s3_error!(InvalidArgument, "a part needs a number from 1 to {PARTS_MAX}"));
        }
        self.tree.draft(&self.file(&[INFO]), Some(0o644), self.by).await.s3()
    }

    /// Stores a part, in place of any earlier one with its number. Two that arrive together both
    /// stay, because each would otherwise remove the other.
    pub(super) async fn add(&self, draft: Draft, part: &StoredPart) -> S3Result<()> {
        let earlier = self.parts().await?;
        draft.publish(&self.part_path(part), &Expected::Anything, false).await.map_err(gone)?;
        for old in earlier.iter().filter(|old| old.number == part.number && old.md5 != part.md5) {
            // The end of the upload removes what stays.
            _ = self.tree.remove_file(&self.part_path(old)).await;
        }
        Ok(())
    }

    /// Returns what stands for a completion from the parts with these numbers and MD5s.
    pub(super) fn mark<'a>(&self, parts: impl Iterator<Item = (i32, &'a str)>) -> String {
        let parts = String::from_iter(parts.map(|(number, md5)| format!("{number}-{md5},")));
        ContentId::of(&[self.id.as_bytes(), parts.as_bytes()]).to_string()
    }

    /// Makes the file from `parts`, which have the checksum `sum` together, and ends the upload.
    pub(super) async fn assemble(
        &self,
        UploadInfo { mut attributes, checksum, .. }: UploadInfo,
        (parts, sum): (&[StoredPart], String),
        expected: &Expected,
    ) -> S3Result<(Status, Attributes)> {
        let mut draft = self.tree.draft(&self.path, None, self.by).await.s3()?;
        for part in parts {
            draft.add_file(&self.part_path(part)).await.map_err(gone)?;
        }
        let mark = self.mark(parts.iter().map(|part| (part.number, &part.md5[..])));
        let facts = [(checksums::TYPE, checksum.kind()), (&checksum.name, &sum), (UPLOAD, &mark)];
        attributes.extend(facts.map(|(name, value)| (name.into(), value.into())));
        draft.describe(&self.path, &attributes, headers::mtime(&attributes)).await.s3()?;
        let status = draft.publish(&self.path, expected, true).await.s3()?;
        let end = async {
            if !self.tree.keeps_attributes() {
                self.write_small(&self.receipt(hour()), mark + &status.etag).await?;
            }
            self.remove().await
        };
        if let Err(e) = end.await {
            tracing::warn!(error = %e, "cannot remove the parts of an upload");
        }
        Ok((status, attributes))
    }

    /// Returns the file at the key, if the completion with this `mark` has stored it.
    pub(super) async fn outcome(&self, mark: String) -> Option<(Status, Attributes)> {
        let file = self.tree.read(&self.path, self.by, &|_| 0..0).await.ok()?;
        let mut is_made = file.attributes.get(UPLOAD) == Some(&mark);
        for hour in [hour(), hour() - 1] {
            if self.tree.keeps_attributes() {
                continue;
            }
            let receipt = read_small(&self.tree, &self.receipt(hour), self.by).await.ok()?;
            is_made |= receipt == Some(format!("{mark}{}", file.status.etag).into());
        }
        (is_made && self.tree.is_stored(&file.status)).then_some((file.status, file.attributes))
    }

    async fn remove(&self) -> Result<()> {
        self.tree.remove_file(&self.file(&[INFO])).await?;
        // A part may still be arriving.
        self.tree.remove_all(&self.file(&[])).await.or_else(|e| if e.is(Kind::NotEmpty) { Ok(()) } else { Err(e) })?;
        if !self.home.is_empty() {
            // It would keep its home from being removed. Other uploads may still need it.
            _ = self.tree.remove_dir(&uploads_in(&self.home, &[])).await;
        }
        Ok(())
    }

    pub(super) async fn abort(&self) -> S3Result<()> {
        self.remove().await.map_err(gone)
    }
}
