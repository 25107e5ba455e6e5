//! The calls of multipart uploads. `uploads` keeps their state.

use super::checksums::{Checksums, NAMES, TYPE};
use super::headers::{self, ReadConditions, etag, timestamp};
use super::objects::{copy_source, open_original, place, receive};
use super::uploads::{StoredPart, UploadInfo, UploadPlace, find_all, parse_id};
use super::{OrRefuse, Reply, S3Door, checksums, list, requester};
use crate::files::{Attributes, Status};
use efc_common::node::Time;
use efc_common::user::User;
use futures::{FutureExt, TryStreamExt};
use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};
use std::time::Duration;

const PART_BYTES_MIN: u64 = 5 << 20;
/// After this, the response to a completion begins, and blanks keep the client waiting. An error
/// can then only be in its body.
const PROMPT_TIME: Duration = Duration::from_secs(2);

async fn find<T>(
    door: &S3Door,
    request: &S3Request<T>,
    [bucket, key, id]: [&str; 3],
) -> S3Result<(UploadPlace, UploadInfo)> {
    let upload = UploadPlace::new(door.open(requester(request), bucket, true).await?, key, id)?;
    upload.info(key).await.map(|info| (upload, info))
}

pub(super) async fn begin(
    door: &S3Door,
    request: S3Request<CreateMultipartUploadInput>,
) -> Reply<CreateMultipartUploadOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, true).await?;
    let input = request.input;
    let (tree, path) = place(&bucket, &input.key)?;
    if input.key.ends_with('/') {
        return Err(s3_error!(InvalidArgument, "a key that ends in a slash is a directory, and has no content"));
    }
    let checksum = checksums::UploadChecksum::new(
        input.checksum_algorithm.as_ref().map(ChecksumAlgorithm::as_str),
        input.checksum_type.as_ref().map(ChecksumType::as_str),
    )?;
    let info = UploadInfo { key: input.key.clone(), attributes: headers::to_store(&request.headers), checksum };
    Ok(S3Response::new(CreateMultipartUploadOutput {
        upload_id: Some(UploadPlace::begin(tree, &path, &info, by).await.s3()?),
        bucket: Some(input.bucket),
        key: in_xml(input.key),
        checksum_type: input.checksum_algorithm.as_ref().map(|_| ChecksumType::from_static(info.checksum.kind())),
        checksum_algorithm: input.checksum_algorithm,
        ..Default::default()
    }))
}

/// XML has no control characters, and a response must not fail after its work is done.
fn in_xml(key: String) -> Option<String> {
    Some(key).filter(|key| !key.contains(char::is_control))
}

fn initiator() -> Option<Initiator> {
    headers::owner(User::own().uid).map(|Owner { id, display_name }| Initiator { id, display_name })
}

fn stored_part(number: i32, info: &UploadInfo, (sums, md5): &(Attributes, String)) -> StoredPart {
    StoredPart { number, md5: md5.clone(), sum: sums.get(&info.checksum.name).cloned().unwrap_or_default() }
}

pub(super) async fn upload(door: &S3Door, mut request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
    let body = request.input.body.take();
    let input = &request.input;
    let (upload, info) = find(door, &request, [&input.bucket, &input.key, &input.upload_id]).await?;
    let mut draft = upload.draft(input.part_number).await?;
    let sums = receive(&mut draft, body, &request, Checksums::new(&request.headers, Some(&info.checksum))).await?;
    upload.add(draft, &stored_part(input.part_number, &info, &sums)).await?;
    let output = UploadPartOutput { e_tag: Some(ETag::Strong(sums.1)), ..Default::default() };
    Ok(S3Response::with_headers(output, headers::encode(sums.0)))
}

pub(super) async fn copy(door: &S3Door, request: S3Request<UploadPartCopyInput>) -> Reply<UploadPartCopyOutput> {
    let input = &request.input;
    let (upload, info) = find(door, &request, [&input.bucket, &input.key, &input.upload_id]).await?;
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
    let original = open_original(door, requester(&request), &copy_source(&request)?, conditions, |size| {
        within(size).unwrap_or_default()
    })
    .await?;
    within(original.status.attr.size).ok_or_else(|| s3_error!(InvalidRange, "the range ends after the source"))?;
    let mut draft = upload.draft(input.part_number).await?;
    let mut sums = Checksums::new(&HeaderMap::new(), Some(&info.checksum));
    draft.write(original.bytes.inspect_ok(|piece| sums.update(piece))).await.s3()?;
    let part = stored_part(input.part_number, &info, &sums.verify(None)?);
    upload.add(draft, &part).await?;
    let [checksum_crc32, checksum_crc32c, checksum_crc64nvme, checksum_sha1, checksum_sha256] =
        info.checksum.fields(&part.sum);
    let e_tag = Some(ETag::Strong(part.md5));
    let last_modified = Some(timestamp(Time::now()));
    let result = CopyPartResult {
        e_tag,
        last_modified,
        checksum_crc32,
        checksum_crc32c,
        checksum_crc64nvme,
        checksum_sha1,
        checksum_sha256,
        ..Default::default()
    };
    Ok(S3Response::new(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() }))
}

/// Returns the stored parts that a client has named.
fn select(mut stored: Vec<StoredPart>, named: &[CompletedPart], info: &UploadInfo) -> S3Result<Vec<StoredPart>> {
    if named.is_empty() {
        return Err(s3_error!(MalformedXML, "an upload needs a part"));
    } else if !named.is_sorted_by(|a, b| a.part_number < b.part_number) {
        return Err(s3_error!(InvalidPartOrder, "the parts must be in ascending order"));
    }
    let find = |part: &StoredPart| named.binary_search_by_key(&Some(part.number), |named| named.part_number).ok();
    stored.retain(|part| {
        find(part).map(|at| &named[at]).is_some_and(|named| {
            let sums = [
                &named.checksum_crc32,
                &named.checksum_crc32c,
                &named.checksum_crc64nvme,
                &named.checksum_sha1,
                &named.checksum_sha256,
            ];
            let agrees =
                |(stated, own): (&Option<String>, Option<String>)| stated.is_none() || own.is_none() || *stated == own;
            named.e_tag.as_ref().is_some_and(|etag| etag.value() == part.md5)
                && sums.into_iter().zip(info.checksum.fields(&part.sum)).all(agrees)
        })
    });
    let is_missing =
        |(at, named): &(usize, &CompletedPart)| stored.get(*at).map(|part| part.number) != named.part_number;
    match named.iter().enumerate().find(is_missing).map(|(_, named)| named.part_number.unwrap_or(0)) {
        None if stored.len() == named.len() => Ok(stored),
        number => {
            Err(s3_error!(InvalidPart, "part {} is missing, or has another ETag or checksum", number.unwrap_or(0)))
        }
    }
}

async fn finish(
    upload: &UploadPlace,
    request: &S3Request<CompleteMultipartUploadInput>,
) -> S3Result<(Status, Attributes)> {
    let input = &request.input;
    let info = upload.info(&request.input.key).await?;
    let named = input.multipart_upload.as_ref().and_then(|all| all.parts.as_deref()).unwrap_or_default();
    let parts = select(upload.parts().await?, named, &info)?;
    let sizes = Vec::from_iter(upload.statuses(&parts).await?.iter().map(|status| status.attr.size));
    let size = sizes.iter().sum::<u64>();
    if sizes.iter().rev().skip(1).any(|size| *size < PART_BYTES_MIN) {
        return Err(s3_error!(EntityTooSmall, "each part but the last needs 5 MiB"));
    } else if input.mpu_object_size.is_some_and(|stated| stated as u64 != size) {
        return Err(s3_error!(InvalidRequest, "the parts have {size} bytes"));
    }
    let sum = info.checksum.join(parts.iter().map(|part| &part.sum[..]).zip(sizes))?;
    for (name, stated) in NAMES.into_iter().filter_map(|name| Some((name, request.headers.get(name)?))) {
        if name != info.checksum.name {
            return Err(s3_error!(InvalidRequest, "the upload has not begun with the algorithm of {name}"));
        } else if *stated != sum && sum.split('-').next().is_none_or(|bare| stated != bare) {
            return Err(s3_error!(BadDigest, "the parts do not match {name}"));
        }
    }
    upload.assemble(info, (&parts, sum), &headers::expected(&input.if_match, &input.if_none_match)?).await
}

pub(super) async fn complete(
    door: &S3Door,
    request: S3Request<CompleteMultipartUploadInput>,
) -> Reply<CompleteMultipartUploadOutput> {
    let CompleteMultipartUploadInput { bucket, key, upload_id, .. } = &request.input;
    let upload = UploadPlace::new(door.open(requester(&request), bucket, true).await?, key, upload_id)?;
    let named = request.input.multipart_upload.iter().flat_map(|all| all.parts.iter().flatten());
    let mark =
        upload.mark(named.map(|part| (part.part_number.unwrap_or(0), part.e_tag.as_ref().map_or("", ETag::value))));
    let turn = door.completions.of(upload_id.clone()).write_owned();
    let mut work = tokio::spawn(async move {
        let _alone = turn.await;
        let (status, facts) = match finish(&upload, &request).await {
            // The client has repeated its request, here or at another gateway.
            Err(e) => upload.outcome(mark).await.ok_or(e)?,
            Ok(file) => file,
        };
        let [checksum_crc32, checksum_crc32c, checksum_crc64nvme, checksum_sha1, checksum_sha256] =
            NAMES.map(|name| facts.get(name).cloned());
        let CompleteMultipartUploadInput { bucket, key, .. } = request.input;
        Ok(CompleteMultipartUploadOutput {
            location: Some(format!("/{bucket}")),
            bucket: Some(bucket),
            key: in_xml(key),
            e_tag: etag(&status),
            checksum_type: facts.get(TYPE).cloned().map(Into::into),
            checksum_crc32,
            checksum_crc32c,
            checksum_crc64nvme,
            checksum_sha1,
            checksum_sha256,
            ..Default::default()
        })
    })
    .map(|outcome| outcome.map_err(S3Error::internal_error)?);
    Ok(S3Response::new(match tokio::time::timeout(PROMPT_TIME, &mut work).await {
        Ok(output) => output?,
        Err(_) => CompleteMultipartUploadOutput { future: Some(work.boxed()), ..Default::default() },
    }))
}

pub(super) async fn abort(
    door: &S3Door,
    request: S3Request<AbortMultipartUploadInput>,
) -> Reply<AbortMultipartUploadOutput> {
    let input = &request.input;
    let _alone = door.completions.of(input.upload_id.clone()).write_owned().await;
    let (upload, _) = find(door, &request, [&input.bucket, &input.key, &input.upload_id]).await?;
    upload.abort().await.map(|()| S3Response::new(Default::default()))
}

pub(super) async fn list_parts(door: &S3Door, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
    let ListPartsInput { bucket, key, upload_id, max_parts, part_number_marker, .. } = &request.input;
    let (upload, info) = find(door, &request, [bucket, key, upload_id]).await?;
    let mut parts = upload.parts().await?;
    let max = max_parts.unwrap_or(1000).clamp(0, 1000);
    parts.retain(|part| part.number > part_number_marker.unwrap_or(0));
    parts.dedup_by_key(|part| part.number);
    let is_truncated = parts.len() > max as usize;
    parts.truncate(max as usize);
    let part = |(part, status): (&StoredPart, Status)| {
        let [checksum_crc32, checksum_crc32c, checksum_crc64nvme, checksum_sha1, checksum_sha256] =
            info.checksum.fields(&part.sum);
        Part {
            part_number: Some(part.number),
            e_tag: Some(ETag::Strong(part.md5.clone())),
            size: Some(status.attr.size as i64),
            last_modified: Some(timestamp(status.last_modified())),
            checksum_crc32,
            checksum_crc32c,
            checksum_crc64nvme,
            checksum_sha1,
            checksum_sha256,
            ..Default::default()
        }
    };
    let statuses = upload.statuses(&parts).await?;
    Ok(S3Response::new(ListPartsOutput {
        parts: Some(parts.iter().zip(statuses).map(part).collect()),
        next_part_number_marker: parts.last().map(|part| part.number),
        is_truncated: Some(is_truncated),
        max_parts: Some(max),
        bucket: Some(bucket.clone()),
        key: in_xml(key.clone()),
        upload_id: Some(upload_id.clone()),
        part_number_marker: Some(part_number_marker.unwrap_or(0)),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        owner: headers::owner(User::own().uid),
        initiator: initiator(),
        ..Default::default()
    }))
}

pub(super) async fn list(
    door: &S3Door,
    request: S3Request<ListMultipartUploadsInput>,
) -> Reply<ListMultipartUploadsOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, false).await?;
    let input = request.input;
    let mut all = Vec::new();
    let max = input.max_uploads.unwrap_or(1000).clamp(0, 1000);
    for tree in bucket.trees.iter().filter(|tree| !tree.is_read_only()) {
        all.extend(find_all(tree, input.prefix.as_deref().unwrap_or_default(), by).await.s3()?);
    }
    // Without an id, the marker skips all uploads of its key.
    let after = (input.key_marker.clone().unwrap_or_default(), input.upload_id_marker.clone().unwrap_or("~".into()));
    let [prefix, delimiter] = [&input.prefix, &input.delimiter].map(|text| text.as_deref().unwrap_or_default());
    all.retain(|(key, _)| key.starts_with(prefix));
    for (key, id) in &mut all {
        // A common prefix has no id.
        if let Some(at) = key[prefix.len()..].find(delimiter)
            && !delimiter.is_empty()
        {
            *key = key[..prefix.len() + at + delimiter.len()].into();
            *id = String::new();
        }
    }
    all.retain(|upload| *upload > after);
    all.sort();
    all.dedup();
    let is_truncated = all.len() > max as usize;
    all.truncate(max as usize);
    let shown = |key: &str| Some(list::shown(key, input.encoding_type.is_some() || key.contains(char::is_control)));
    let (next_key_marker, next_upload_id_marker) = all.last().map(|(key, id)| (shown(key), id.clone())).unzip();
    let (prefixes, uploads): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, id)| id.is_empty());
    let upload = |(key, id): (String, String)| MultipartUpload {
        key: shown(&key),
        initiated: parse_id(&id).map(|(at, _)| timestamp(at)),
        upload_id: Some(id),
        owner: headers::owner(User::own().uid),
        initiator: initiator(),
        ..Default::default()
    };
    Ok(S3Response::new(ListMultipartUploadsOutput {
        uploads: Some(uploads.into_iter().map(upload).collect()),
        common_prefixes: Some(prefixes.iter().map(|(prefix, _)| CommonPrefix { prefix: shown(prefix) }).collect()),
        next_key_marker: next_key_marker.flatten(),
        next_upload_id_marker,
        is_truncated: Some(is_truncated),
        max_uploads: Some(max),
        prefix: input.prefix.as_deref().and_then(shown),
        delimiter: input.delimiter.as_deref().and_then(shown),
        bucket: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    }))
}
