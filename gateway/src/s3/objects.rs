//! Reads, writes, copies and deletes objects.

use super::checksums::{self, Checksums};
use super::headers::{self, ReadConditions, etag, timestamp};
use super::{OrRefuse, Reply, S3Door, refusal, requester};
use crate::body::pieces;
use crate::buckets::{Requester, ServedBucket};
use crate::files::path::{Names, parse_key};
use crate::files::{
    Attributes, CHECKSUM, ClientId, Draft, Expected, FileBody, FileTree, Status, TAGS, UPLOAD, not_found,
};
use efc_common::{Error, Kind};
use futures::{StreamExt, TryStreamExt, stream};
use http::header::CONTENT_RANGE;
use http::{HeaderName, HeaderValue};
use s3s::dto::*;
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use std::collections::BTreeSet;
use std::ops;
use std::sync::Arc;

/// The MD5 of no bytes, which is the ETag of a directory.
pub(super) const EMPTY_ETAG: &str = "d41d8cd98f00b204e9800998ecf8427e";
const DELETIONS_MAX: usize = 1000;
const CONCURRENT_DELETIONS: usize = 16;

/// Returns whether an error means that a key does not exist.
pub(super) fn is_absent(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::IsADirectory | Kind::NameTooLong)
}

/// Returns the source and the path for writing a key.
pub(super) fn place<'a>(bucket: &'a ServedBucket, key: &str) -> S3Result<(&'a Arc<FileTree>, Vec<String>)> {
    if key.split_terminator('/').any(str::is_empty) || key.contains("%efc-") {
        return Err(s3_error!(InvalidArgument, "a new key cannot have `//` or `%efc-`, or start with a slash"));
    }
    let path = parse_key(key).s3()?;
    let (tree, path) =
        bucket.tree(&path).map_err(|_| s3_error!(AccessDenied, "no source of the dataset has this path"))?;
    Ok((tree, path.into()))
}

/// Reads the part of an object that `pick` chooses, if the conditions hold.
pub(super) async fn open(
    bucket: &ServedBucket,
    by: ClientId,
    key: &str,
    conditions: ReadConditions<'_>,
    pick: impl Fn(u64) -> ops::Range<u64> + Sync,
) -> S3Result<FileBody> {
    let pick = |status: &Status| if conditions.check(status).is_ok() { pick(status.attr.size) } else { 0..0 };
    let read = |path: Vec<String>| async move {
        let (tree, path) = bucket.tree(&path)?;
        tree.read(path, by, &pick).await
    };
    let find = async {
        if !key.ends_with('/') {
            match read(parse_key(key)?).await {
                Err(e) if e.is(Kind::IsADirectory) => {}
                content => return content,
            }
        }
        match bucket.find_key(key).await? {
            (path, mut status) if status.is_dir && key.ends_with('/') => {
                status.attr.size = 0;
                status.etag = EMPTY_ETAG.into();
                let mut attributes = match bucket.tree(&path) {
                    Ok((tree, path)) => tree.dir_attributes(path).await?,
                    Err(_) => Attributes::new(),
                };
                attributes.insert("content-type".into(), "application/x-directory".into());
                Ok(FileBody { status, attributes, bytes: stream::empty().boxed() })
            }
            (path, _) if path == parse_key(key)? => Err(not_found()),
            (path, _) => read(path).await,
        }
    };
    let content =
        find.await.map_err(|e| if is_absent(&e) { s3_error!(NoSuchKey, "no such key") } else { refusal(e) })?;
    conditions.check(&content.status).map(|()| content)
}

/// Returns the bytes of a response, and its Content-Range.
fn extent(range: Option<Range>, size: u64) -> S3Result<(ops::Range<u64>, Option<String>)> {
    // The last bytes of an empty object are all of it (RFC 9110, 14.1.3).
    let range = range.filter(|range| size > 0 || !matches!(range, Range::Suffix { length: 1.. }));
    let Some(range) = range else { return Ok((0..size, None)) };
    let Some(range) = range.check(size).ok().filter(|range| !range.is_empty()) else {
        let mut error = s3_error!(InvalidRange, "the object has {size} bytes");
        error.set_headers(
            HeaderValue::try_from(format!("bytes */{size}")).into_iter().map(|size| (CONTENT_RANGE, size)).collect(),
        );
        return Err(error);
    };
    Ok((range.clone(), Some(format!("bytes {}-{}/{size}", range.start, range.end - 1))))
}

pub(super) async fn get(door: &S3Door, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, false).await?;
    let input = &request.input;
    let GetObjectInput { if_match, if_none_match, if_modified_since, if_unmodified_since, range, .. } = input;
    let conditions = ReadConditions { if_match, if_none_match, if_modified_since, if_unmodified_since };
    let content = open(&bucket, by, &input.key, conditions, |size| extent(*range, size).unwrap_or_default().0).await?;
    let wants_sums = input.checksum_mode.is_some() && range.is_none();
    let mut headers = headers::stored(content.attributes, &content.status, wants_sums);
    let (range, content_range) = extent(*range, content.status.attr.size)?;
    let query: Vec<(String, String)> =
        serde_urlencoded::from_str(request.uri.query().unwrap_or_default()).unwrap_or_default();
    let wanted = |(name, value): (String, String)| {
        Some((HeaderName::try_from(name.strip_prefix("response-")?).ok()?, HeaderValue::try_from(value).ok()?))
    };
    let wanted = headers::to_store(&query.into_iter().filter_map(wanted).collect());
    headers.extend(
        headers::stored(wanted.clone(), &content.status, false)
            .into_iter()
            .filter(|(name, _)| name.as_ref().is_some_and(|name| wanted.contains_key(name.as_str()))),
    );
    let bytes = content.bytes.inspect_err(|e| tracing::warn!(error = %e, "breaking off a response"));
    let output = GetObjectOutput {
        body: Some(Body::http_body_unsync(axum::body::Body::from_stream(bytes)).into()),
        accept_ranges: Some("bytes".into()),
        content_length: Some((range.end - range.start) as i64),
        content_range,
        e_tag: etag(&content.status),
        last_modified: Some(timestamp(content.status.last_modified())),
        ..Default::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

pub(super) async fn head(door: &S3Door, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, false).await?;
    let input = &request.input;
    let HeadObjectInput { if_match, if_none_match, if_modified_since, if_unmodified_since, range, .. } = input;
    let conditions = ReadConditions { if_match, if_none_match, if_modified_since, if_unmodified_since };
    let FileBody { status, attributes, .. } = open(&bucket, by, &input.key, conditions, |_| 0..0).await?;
    let headers = headers::stored(attributes, &status, input.checksum_mode.is_some() && range.is_none());
    let (range, content_range) = extent(*range, status.attr.size)?;
    let output = HeadObjectOutput {
        accept_ranges: Some("bytes".into()),
        content_length: Some((range.end - range.start) as i64),
        content_range,
        e_tag: etag(&status),
        last_modified: Some(timestamp(status.last_modified())),
        ..Default::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

/// Writes a request's body into a draft. Returns the result of [`Checksums::verify`].
pub(super) async fn receive<T>(
    draft: &mut Draft,
    body: Option<StreamingBlob>,
    request: &S3Request<T>,
    mut sums: Checksums,
) -> S3Result<(Attributes, String)> {
    let mut bytes = 0;
    let body = pieces(body.unwrap_or_else(|| Body::empty().into())).inspect_ok(|piece| {
        sums.update(piece);
        bytes += piece.len();
    });
    draft.write(body).await.s3()?;
    if request.headers.get(http::header::CONTENT_LENGTH).is_some_and(|length| *length != HeaderValue::from(bytes)) {
        return Err(s3_error!(IncompleteBody, "the body has {bytes} bytes, unlike its header"));
    }
    sums.verify(request.trailing_headers.as_ref())
}

pub(super) async fn put(door: &S3Door, mut request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, true).await?;
    let body = request.input.body.take();
    let input = &request.input;
    let mut attributes = headers::to_store(&request.headers);
    let (tree, path) = place(&bucket, &input.key)?;
    let expected = headers::expected(&input.if_match, &input.if_none_match)?;
    if input.key.ends_with('/') {
        if pieces(body.unwrap_or_else(|| Body::empty().into()))
            .try_any(|piece| async move { !piece.is_empty() })
            .await
            .s3()?
        {
            return Err(s3_error!(InvalidArgument, "a key that ends in a slash is a directory, and has no content"));
        }
        if expected == Expected::Nothing && tree.status(&path).await.is_ok() {
            return Err(s3_error!(PreconditionFailed, "the directory exists"));
        }
        tree.put_dir(&path, attributes, by).await.s3()?;
        return Ok(S3Response::new(PutObjectOutput {
            e_tag: Some(ETag::Strong(EMPTY_ETAG.into())),
            ..Default::default()
        }));
    }
    tree.check_attributes(&path, &attributes).s3()?;
    let mut draft = tree.draft(&path, None, by).await.s3()?;
    let mut sums = receive(&mut draft, body, &request, Checksums::new(&request.headers, None)).await?.0;
    sums.extend((!sums.is_empty()).then(|| (checksums::TYPE.into(), ChecksumType::FULL_OBJECT.into())));
    attributes.extend(sums.clone());
    draft.describe(&path, &attributes, headers::mtime(&attributes)).await.s3()?;
    let status = draft.publish(&path, &expected, true).await.s3()?;
    Ok(S3Response::with_headers(PutObjectOutput { e_tag: etag(&status), ..Default::default() }, headers::encode(sums)))
}

/// Returns the source of a copy. Amazon S3 reads a `+` in it as a space, and the library does not.
pub(super) fn copy_source<T>(request: &S3Request<T>) -> S3Result<CopySource> {
    let header = request.headers.get("x-amz-copy-source").map(HeaderValue::as_bytes).unwrap_or_default();
    let escaped = String::from_utf8_lossy(header).replace('+', "%20");
    CopySource::parse(&escaped).map_err(|_| s3_error!(InvalidArgument, "x-amz-copy-source is malformed"))
}

/// Opens the source of a copy. `pick` works as in [`open`].
pub(super) async fn open_original(
    door: &S3Door,
    who: Requester,
    source: &CopySource,
    conditions: ReadConditions<'_>,
    pick: impl Fn(u64) -> ops::Range<u64> + Sync,
) -> S3Result<FileBody> {
    let CopySource::Bucket { bucket, key, version_id: None } = source else {
        return Err(s3_error!(NotImplemented, "the source of a copy must be BUCKET/KEY"));
    };
    let (bucket, by) = door.open(who, bucket, false).await?;
    match open(&bucket, by, key, conditions, pick).await {
        Err(e) if *e.code() == S3ErrorCode::NotModified => {
            Err(s3_error!(PreconditionFailed, "the source has not changed"))
        }
        opened => opened,
    }
}

pub(super) async fn copy(door: &S3Door, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, true).await?;
    let input = &request.input;
    let conditions = ReadConditions {
        if_match: &input.copy_source_if_match,
        if_none_match: &input.copy_source_if_none_match,
        if_modified_since: &input.copy_source_if_modified_since,
        if_unmodified_since: &input.copy_source_if_unmodified_since,
    };
    let condition =
        |name| request.headers.get(name).map(|value| ETagCondition::parse_http_header(value.as_bytes())).transpose();
    let [if_match, if_none_match] = ["if-match", "if-none-match"]
        .map(|name| condition(name).map_err(|_| s3_error!(InvalidArgument, "{name} is malformed")));
    let (tree, path) = place(&bucket, &input.key)?;
    let expected = headers::expected(&if_match?, &if_none_match?)?;
    let source = copy_source(&request)?;
    let original = open_original(door, requester(&request), &source, conditions, |size| 0..size).await?;
    let replaces =
        input.metadata_directive.as_ref().is_some_and(|directive| directive.as_str() == MetadataDirective::REPLACE);
    let is_itself =
        matches!(&source, CopySource::Bucket { bucket, key, .. } if **bucket == input.bucket && **key == input.key);
    if is_itself && !replaces {
        return Err(s3_error!(InvalidRequest, "a copy onto itself must replace the metadata"));
    }
    let retags =
        input.tagging_directive.as_ref().is_some_and(|directive| directive.as_str() == TaggingDirective::REPLACE);
    let is_replaced = |name: &str| if name == TAGS { retags } else { replaces && !name.starts_with(CHECKSUM) };
    let mut attributes = original.attributes;
    attributes.retain(|name, _| name != UPLOAD && !is_replaced(name));
    attributes.extend(headers::to_store(&request.headers).into_iter().filter(|(name, _)| is_replaced(name)));
    let copy = async {
        if input.key.ends_with('/') && original.status.attr.size == 0 {
            return tree.put_dir(&path, attributes, by).await.map(|()| original.status);
        } else if input.key.ends_with('/') {
            return Err(Error::new(Kind::Invalid, "a key that ends in a slash is a directory, and has no content"));
        }
        tree.check_attributes(&path, &attributes)?;
        let mut draft = tree.draft(&path, None, by).await?;
        draft.write(original.bytes).await?;
        draft.describe(&path, &attributes, headers::mtime(&attributes)).await?;
        draft.publish(&path, &expected, true).await
    };
    let status = copy.await.s3()?;
    let result = CopyObjectResult {
        e_tag: etag(&status),
        last_modified: Some(timestamp(status.last_modified())),
        ..Default::default()
    };
    Ok(S3Response::new(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() }))
}

/// Removes the file of a key. Returns the directory that may have to go too, and whether the key
/// names it.
async fn remove(bucket: &ServedBucket, key: &str) -> efc_common::Result<Option<(Vec<String>, bool)>> {
    let unlink = |mut path: Vec<String>| async move {
        bucket.tree(&path).map(|(tree, path)| tree.remove_file(path))?.await?;
        Ok(path.pop().map(|_| (path, false)))
    };
    let path = parse_key(key)?;
    let is_dir = key.ends_with('/');
    let removal = async {
        if !is_dir {
            match unlink(path.clone()).await {
                Err(e) if Error::is(&e, Kind::IsADirectory) => {}
                removed => return removed,
            }
        }
        match bucket.find_key(key).await?.0 {
            object if object != path => unlink(object).await,
            dir => Ok(is_dir.then_some((dir, true))),
        }
    };
    removal.await.or_else(|e| if is_absent(&e) { Ok(None) } else { Err(e) })
}

/// Removes a directory and those above it, as long as they are empty and nobody depends on them.
/// One that the client has not named stays if its owner, mode or attributes would be lost.
async fn prune(bucket: &ServedBucket, dir: &Names, mut is_named: bool) {
    let Ok((tree, mut path)) = bucket.tree(dir) else { return };
    while let Some((_, parent)) = path.split_last() {
        if !tree.is_empty_dir(path).await || bucket.is_needed(tree, path).await {
            return;
        }
        let removal = if is_named { tree.remove_dir(path).await } else { tree.remove_implied_dir(path).await };
        if removal.is_err() {
            return;
        }
        path = parent;
        is_named = false;
    }
}

pub(super) async fn delete(door: &S3Door, request: S3Request<DeleteObjectInput>) -> Reply<DeleteObjectOutput> {
    let (bucket, _) = door.open(requester(&request), &request.input.bucket, true).await?;
    let input = &request.input;
    if input.if_match.is_some() || input.if_match_size.is_some() || input.if_match_last_modified_time.is_some() {
        return Err(s3_error!(NotImplemented, "a deletion takes no condition"));
    }
    if let Some((dir, is_named)) = remove(&bucket, &input.key).await.s3()? {
        prune(&bucket, &dir, is_named).await;
    }
    Ok(S3Response::new(Default::default()))
}

pub(super) async fn delete_many(door: &S3Door, request: S3Request<DeleteObjectsInput>) -> Reply<DeleteObjectsOutput> {
    let (bucket, _) = door.open(requester(&request), &request.input.bucket, true).await?;
    let Delete { objects, quiet } = request.input.delete;
    if objects.len() > DELETIONS_MAX {
        return Err(s3_error!(MalformedXML, "a request may delete at most {DELETIONS_MAX} keys"));
    }
    let bucket = &bucket;
    let one = |object: ObjectIdentifier| async move {
        let is_plain = object.e_tag.is_none()
            && object.size.is_none()
            && object.last_modified_time.is_none()
            && object.version_id.is_none_or(|id| id == "null");
        let outcome = if is_plain {
            remove(bucket, &object.key).await
        } else {
            Err(Error::new(Kind::Unsupported, "a deletion takes no condition"))
        };
        (Some(object.key), outcome.s3())
    };
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    let mut dirs = BTreeSet::new();
    for (key, outcome) in stream::iter(objects).map(one).buffered(CONCURRENT_DELETIONS).collect::<Vec<_>>().await {
        match outcome {
            Ok(dir) => {
                dirs.extend(dir);
                deleted.extend((quiet != Some(true)).then(|| DeletedObject { key, ..Default::default() }));
            }
            Err(e) => errors.push(s3s::dto::Error {
                key,
                code: Some(e.code().as_str().into()),
                message: e.message().map(Into::into),
                version_id: None,
            }),
        }
    }
    for (dir, is_named) in dirs.iter().rev() {
        prune(bucket, dir, *is_named).await;
    }
    Ok(S3Response::new(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() }))
}
