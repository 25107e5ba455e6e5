//! Multipart uploads. Their parts are hidden files of the dataset, so any gateway can take the
//! next.
//!
//! An upload is a directory with the file [`INFO`] and a file `NUMBER-MD5` for each part.

use super::checksums::Checksums;
use super::headers::{self, ReadConditions, etag, timestamp};
use super::objects::{is_absent, open_original, place, receive};
use super::{OrRefuse, Reply, S3Door, refusal, requester};
use crate::buckets::ServedBucket;
use crate::files::path::join;
use crate::files::{Attributes, ClientId, Draft, Expected, FileTree, Status, begun_at, new_id};
use bytes::Bytes;
use efc_common::node::Time;
use efc_common::{Kind, Result};
use efc_vfs::UPLOAD_PREFIX;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const INFO: &str = "info";
const INFO_BYTES_MAX: u64 = 1 << 20;
const PARTS_MAX: i32 = 10_000;
const PART_BYTES_MIN: u64 = 5 << 20;
/// The next upload removes one that began this long ago.
const UPLOAD_SECS_MAX: i64 = 7 * 86_400;
/// Assembling more than this may outlast a client's patience, so the response begins at once.
const PROMPT_BYTES_MAX: u64 = 256 << 20;
const CONCURRENT_LOOKUPS: usize = 16;

#[derive(Serialize, Deserialize)]
struct UploadInfo {
    key: String,
    attributes: Attributes,
}

struct PartUpload {
    tree: Arc<FileTree>,
    dir: Vec<String>,
    /// Where the file goes.
    path: Vec<String>,
    attributes: Attributes,
    by: ClientId,
}

/// Each user has a directory of its own, because nobody else may enter it.
fn all_uploads() -> Vec<String> {
    vec![format!("{UPLOAD_PREFIX}s-{}", efc_common::user::User::own().uid)]
}

fn no_upload() -> S3Error {
    s3_error!(NoSuchUpload, "the upload has been completed or aborted, or has never begun")
}

async fn ids(tree: &FileTree) -> Result<Vec<String>> {
    match tree.list(&all_uploads()).await {
        Err(e) if is_absent(&e) => Ok(Vec::new()),
        names => Ok(names?.iter().map(|name| name.trim_end_matches('/').into()).collect()),
    }
}

async fn read_info(tree: &Arc<FileTree>, id: &str, by: ClientId) -> Result<Option<UploadInfo>> {
    match tree.read(&join(&all_uploads(), &[id, INFO]), by, &|status| 0..status.attr.size.min(INFO_BYTES_MAX)).await {
        Err(e) if is_absent(&e) => Ok(None),
        content => Ok(serde_json::from_slice(&content?.bytes.try_collect::<Vec<_>>().await?.concat()).ok()),
    }
}

impl PartUpload {
    async fn find((bucket, by): (Arc<ServedBucket>, ClientId), key: &str, id: &str) -> S3Result<PartUpload> {
        let (tree, path) = place(&bucket, key)?;
        begun_at(id).ok_or_else(no_upload)?;
        let info = read_info(tree, id, by).await.s3()?.filter(|info| info.key == key).ok_or_else(no_upload)?;
        Ok(PartUpload { tree: tree.clone(), dir: join(&all_uploads(), &[id]), path, attributes: info.attributes, by })
    }

    /// Returns the number and the MD5 of each part, in order.
    async fn parts(&self) -> S3Result<Vec<(i32, String)>> {
        let part =
            |name: String| name.split_once('-').and_then(|(number, md5)| Some((number.parse().ok()?, md5.into())));
        Ok(self.tree.list(&self.dir).await.map_err(Self::gone)?.into_iter().filter_map(part).collect())
    }

    fn gone(e: efc_common::Error) -> S3Error {
        if is_absent(&e) { no_upload() } else { refusal(e) }
    }

    fn part_path(&self, (number, md5): &(i32, String)) -> Vec<String> {
        join(&self.dir, &[&format!("{number:05}-{md5}")])
    }

    async fn statuses(&self, parts: &[(i32, String)]) -> S3Result<Vec<Status>> {
        let paths = Vec::from_iter(parts.iter().map(|part| self.part_path(part)));
        let all =
            stream::iter(paths).map(|path| async move { self.tree.status(&path).await }).buffered(CONCURRENT_LOOKUPS);
        all.try_collect().await.map_err(Self::gone)
    }

    async fn draft(&self, number: i32) -> S3Result<Draft> {
        if !(1..=PARTS_MAX).contains(&number) {
            return Err(s3_error!(InvalidArgument, "a part needs a number from 1 to {PARTS_MAX}"));
        }
        self.tree.draft(&join(&self.dir, &[INFO]), Some(0o644), self.by).await.s3()
    }

    /// Stores a part, in place of any earlier one with its number.
    async fn add(&self, draft: Draft, part: (i32, String)) -> S3Result<Option<ETag>> {
        draft.publish(&self.part_path(&part), &Expected::Anything, false).await.map_err(Self::gone)?;
        for old in self.parts().await?.iter().filter(|old| old.0 == part.0 && old.1 != part.1) {
            // The end of the upload removes what stays.
            _ = self.tree.remove_file(&self.part_path(old)).await;
        }
        Ok(Some(ETag::Strong(part.1)))
    }

    async fn assemble(
        self,
        parts: Vec<(i32, String)>,
        mut sums: Checksums,
        expected: Expected,
    ) -> S3Result<(Status, HeaderMap)> {
        let mut draft = self.tree.draft(&self.path, None, self.by).await.s3()?;
        for part in &parts {
            let (content, mut own) = (
                self.tree.read_all(&self.part_path(part), self.by).await.map_err(Self::gone)?,
                Checksums::new(&HeaderMap::new(), true),
            );
            draft
                .write(
                    content
                        .bytes
                        .inspect_ok(|piece| [&mut sums, &mut own].into_iter().for_each(|sum| sum.update(piece))),
                )
                .await
                .s3()?;
            if own.verify(None)?.1 != part.1 {
                return Err(s3_error!(InvalidPart, "part {} has been damaged; upload it again", part.0));
            }
        }
        let confirmed = sums.verify(None)?.0;
        draft.describe(&self.attributes, headers::mtime(&self.attributes)).await.s3()?;
        let status = draft.publish(&self.path, &expected, true).await.s3()?;
        if let Err(e) = self.remove().await {
            tracing::warn!(error = %e, "cannot remove the parts of an upload");
        }
        Ok((status, confirmed))
    }

    async fn remove(&self) -> Result<()> {
        self.tree.remove_file(&join(&self.dir, &[INFO])).await?;
        // A part may still be arriving.
        self.tree.remove_all(&self.dir).await.or_else(|e| if e.is(Kind::NotEmpty) { Ok(()) } else { Err(e) })
    }
}

pub(super) async fn begin(
    door: &S3Door,
    request: S3Request<CreateMultipartUploadInput>,
) -> Reply<CreateMultipartUploadOutput> {
    let ((bucket, by), input) = (door.open(requester(&request), &request.input.bucket, true).await?, request.input);
    let ((tree, _), id) = (place(&bucket, &input.key)?, new_id());
    if input.key.ends_with('/') {
        return Err(s3_error!(InvalidArgument, "a key that ends in a slash is a directory, and has no content"));
    }
    let info =
        serde_json::json!(UploadInfo { key: input.key.clone(), attributes: headers::to_store(&request.headers) });
    let create = async {
        let is_old = |id: &&String| begun_at(id).is_some_and(|at| Time::now().secs - at.secs > UPLOAD_SECS_MAX);
        for old in ids(tree).await?.iter().filter(is_old).cloned().collect::<Vec<_>>() {
            // Another gateway may be doing the same.
            _ = tree.remove_all(&join(&all_uploads(), &[&old])).await;
        }
        let path = join(&all_uploads(), &[&id, INFO]);
        tree.make_dirs(&path[..2], 0o700).await?;
        let mut draft = tree.draft(&path, None, by).await?;
        draft.write(stream::iter([Ok(Bytes::from(info.to_string()))])).await?;
        draft.publish(&path, &Expected::Anything, false).await
    };
    create.await.s3()?;
    let (checksum_algorithm, checksum_type) = (input.checksum_algorithm, input.checksum_type);
    let (bucket, key, upload_id) = (Some(input.bucket), Some(input.key), Some(id));
    Ok(S3Response::new(CreateMultipartUploadOutput {
        bucket,
        key,
        upload_id,
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    }))
}

pub(super) async fn upload(door: &S3Door, mut request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
    let (body, input) = (request.input.body.take(), &request.input);
    let upload =
        PartUpload::find(door.open(requester(&request), &input.bucket, true).await?, &input.key, &input.upload_id)
            .await?;
    let mut draft = upload.draft(input.part_number).await?;
    let (confirmed, md5) = receive(&mut draft, body, &request, true).await?;
    Ok(S3Response::with_headers(
        UploadPartOutput { e_tag: upload.add(draft, (input.part_number, md5)).await?, ..Default::default() },
        confirmed,
    ))
}

pub(super) async fn copy(door: &S3Door, request: S3Request<UploadPartCopyInput>) -> Reply<UploadPartCopyOutput> {
    let input = &request.input;
    let upload =
        PartUpload::find(door.open(requester(&request), &input.bucket, true).await?, &input.key, &input.upload_id)
            .await?;
    let wanted = match input.copy_source_range.as_deref().map(Range::parse) {
        None => None,
        Some(Ok(Range::Int { first, last: Some(last) })) => Some(first..last.saturating_add(1)),
        Some(_) => return Err(s3_error!(InvalidArgument, "the range of a copy must be bytes=FIRST-LAST")),
    };
    let conditions = ReadConditions {
        if_match: &input.copy_source_if_match,
        if_none_match: &input.copy_source_if_none_match,
        if_modified_since: &input.copy_source_if_modified_since,
        if_unmodified_since: &input.copy_source_if_unmodified_since,
    };
    let within = |size| Some(wanted.clone().unwrap_or(0..size)).filter(|range| range.end <= size);
    let original = open_original(door, requester(&request), &input.copy_source, conditions, |size| {
        within(size).unwrap_or_default()
    })
    .await?;
    within(original.status.attr.size).ok_or_else(|| s3_error!(InvalidRange, "the range ends after the source"))?;
    let (mut draft, mut sums) = (upload.draft(input.part_number).await?, Checksums::new(&HeaderMap::new(), true));
    draft.write(original.bytes.inspect_ok(|piece| sums.update(piece))).await.s3()?;
    let e_tag = upload.add(draft, (input.part_number, sums.verify(None)?.1)).await?;
    let result = CopyPartResult { e_tag, last_modified: Some(timestamp(Time::now())), ..Default::default() };
    Ok(S3Response::new(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() }))
}

pub(super) async fn complete(
    door: &S3Door,
    request: S3Request<CompleteMultipartUploadInput>,
) -> Reply<CompleteMultipartUploadOutput> {
    let (opened, input) = (door.open(requester(&request), &request.input.bucket, true).await?, request.input);
    let upload = PartUpload::find(opened, &input.key, &input.upload_id).await?;
    let named =
        |part: CompletedPart| (part.part_number.unwrap_or(0), part.e_tag.map(ETag::into_value).unwrap_or_default());
    let parts = Vec::from_iter(input.multipart_upload.and_then(|all| all.parts).into_iter().flatten().map(named));
    let stored = upload.parts().await?;
    if parts.is_empty() {
        return Err(s3_error!(MalformedXML, "an upload needs a part"));
    } else if !parts.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(s3_error!(InvalidPartOrder, "the parts must be in ascending order"));
    } else if let Some((number, _)) = parts.iter().find(|part| stored.binary_search(part).is_err()) {
        return Err(s3_error!(InvalidPart, "part {number} is missing, or has another ETag"));
    }
    let sizes = Vec::from_iter(upload.statuses(&parts).await?.iter().map(|status| status.attr.size));
    let size = sizes.iter().sum::<u64>();
    if sizes.iter().rev().skip(1).any(|size| *size < PART_BYTES_MIN) {
        return Err(s3_error!(EntityTooSmall, "each part but the last needs 5 MiB"));
    } else if input.mpu_object_size.is_some_and(|stated| stated as u64 != size) {
        return Err(s3_error!(InvalidRequest, "the parts have {size} bytes"));
    }
    // Any other checksum is one of the parts' checksums, which have been verified.
    let mut stated = request.headers;
    stated.remove("content-md5");
    if input.checksum_type.is_none_or(|kind| kind.as_str() != ChecksumType::FULL_OBJECT) {
        stated.clear();
    }
    let work = tokio::spawn(upload.assemble(
        parts,
        Checksums::new(&stated, false),
        headers::expected(&input.if_match, &input.if_none_match)?,
    ));
    let output = async move {
        let (status, confirmed) = work.await.map_err(S3Error::internal_error)??;
        let [checksum_crc32, checksum_crc32c, checksum_crc64nvme] = ["crc32", "crc32c", "crc64nvme"]
            .map(|name| Some(confirmed.get(format!("x-amz-checksum-{name}"))?.to_str().ok()?.into()));
        let (location, bucket, key) = (Some(format!("/{}", input.bucket)), Some(input.bucket), Some(input.key));
        Ok(CompleteMultipartUploadOutput {
            location,
            bucket,
            key,
            e_tag: etag(&status),
            checksum_crc32,
            checksum_crc32c,
            checksum_crc64nvme,
            ..Default::default()
        })
    };
    Ok(S3Response::new(match size > PROMPT_BYTES_MAX {
        true => CompleteMultipartUploadOutput { future: Some(output.boxed()), ..Default::default() },
        false => output.await?,
    }))
}

pub(super) async fn abort(
    door: &S3Door,
    request: S3Request<AbortMultipartUploadInput>,
) -> Reply<AbortMultipartUploadOutput> {
    let input = &request.input;
    let upload =
        PartUpload::find(door.open(requester(&request), &input.bucket, true).await?, &input.key, &input.upload_id)
            .await?;
    upload.remove().await.map_err(PartUpload::gone).map(|()| S3Response::new(Default::default()))
}

pub(super) async fn list_parts(door: &S3Door, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
    let (opened, input) = (door.open(requester(&request), &request.input.bucket, true).await?, request.input);
    let (upload, max) =
        (PartUpload::find(opened, &input.key, &input.upload_id).await?, input.max_parts.unwrap_or(1000).clamp(0, 1000));
    let mut parts = upload.parts().await?;
    parts.retain(|(number, _)| *number > input.part_number_marker.unwrap_or(0));
    let is_truncated = parts.len() > max as usize;
    parts.truncate(max as usize);
    let part = |((number, md5), status): (&(i32, String), Status)| Part {
        part_number: Some(*number),
        e_tag: Some(ETag::Strong(md5.clone())),
        size: Some(status.attr.size as i64),
        last_modified: Some(timestamp(status.attr.mtime)),
        ..Default::default()
    };
    let statuses = upload.statuses(&parts).await?;
    Ok(S3Response::new(ListPartsOutput {
        parts: Some(parts.iter().zip(statuses).map(part).collect()),
        next_part_number_marker: parts.last().map(|(number, _)| *number),
        is_truncated: Some(is_truncated),
        max_parts: Some(max),
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        ..Default::default()
    }))
}

pub(super) async fn list(
    door: &S3Door,
    request: S3Request<ListMultipartUploadsInput>,
) -> Reply<ListMultipartUploadsOutput> {
    let ((bucket, by), input) = (door.open(requester(&request), &request.input.bucket, false).await?, request.input);
    let (mut all, max) = (Vec::new(), input.max_uploads.unwrap_or(1000).clamp(0, 1000));
    for tree in bucket.trees.iter().filter(|tree| !tree.is_read_only()) {
        for id in ids(tree).await.s3()? {
            all.extend(read_info(tree, &id, by).await.s3()?.map(|info| (info.key, id)));
        }
    }
    // Without an id, the marker skips all uploads of its key.
    let after = (input.key_marker.clone().unwrap_or_default(), input.upload_id_marker.clone().unwrap_or("~".into()));
    all.retain(|upload| upload.0.starts_with(input.prefix.as_deref().unwrap_or_default()) && *upload > after);
    all.sort();
    let is_truncated = all.len() > max as usize;
    all.truncate(max as usize);
    let (next_key_marker, next_upload_id_marker) = all.last().cloned().unzip();
    let upload = |(key, id): (String, String)| MultipartUpload {
        key: Some(key),
        initiated: begun_at(&id).map(timestamp),
        upload_id: Some(id),
        ..Default::default()
    };
    Ok(S3Response::new(ListMultipartUploadsOutput {
        uploads: Some(all.into_iter().map(upload).collect()),
        next_key_marker,
        next_upload_id_marker,
        is_truncated: Some(is_truncated),
        max_uploads: Some(max),
        bucket: Some(input.bucket),
        prefix: input.prefix,
        ..Default::default()
    }))
}
