//! The tags of an object, which are one of its stored headers.

use super::headers::ReadConditions;
use super::objects::{open, place};
use super::{OrRefuse, Reply, S3Door, requester};
use crate::files::TAGS;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use std::collections::BTreeMap;

pub(super) fn decode(text: &str) -> BTreeMap<String, String> {
    serde_urlencoded::from_str(text).unwrap_or_default()
}

/// Checks the limits of S3.
pub(super) fn check(text: &str) -> S3Result<()> {
    let tags = decode(text);
    let fits = |text: &String, max| text.chars().count() <= max;
    let is_valid = tags.iter().all(|(key, value)| !key.is_empty() && fits(key, 128) && fits(value, 256));
    match is_valid && tags.len() <= 10 && tags.len() == text.split_terminator('&').count() {
        true => Ok(()),
        false => Err(s3_error!(InvalidTag, "an object has up to 10 keys of 128 characters, with values of 256")),
    }
}

pub(super) async fn get(door: &S3Door, request: S3Request<GetObjectTaggingInput>) -> Reply<GetObjectTaggingOutput> {
    let (bucket, by) = door.open(requester(&request), &request.input.bucket, false).await?;
    let content = open(&bucket, by, &request.input.key, ReadConditions::NONE, |_| 0..0).await?;
    let tags = content.attributes.get(TAGS).map(|text| decode(text)).unwrap_or_default();
    let tag_set = tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect();
    Ok(S3Response::new(GetObjectTaggingOutput { tag_set, ..Default::default() }))
}

/// Replaces all tags.
pub(super) async fn set<T, R: Default>(
    door: &S3Door,
    request: &S3Request<T>,
    [bucket, key]: [&str; 2],
    tags: &[Tag],
) -> Reply<R> {
    let (bucket, by) = door.open(requester(request), bucket, true).await?;
    let pairs =
        Vec::from_iter(tags.iter().map(|tag| [&tag.key, &tag.value].map(|text| text.as_deref().unwrap_or_default())));
    let text = serde_urlencoded::to_string(pairs).unwrap_or_default();
    let (tree, path) = place(&bucket, key)?;
    check(&text)?;
    tree.set_tags(&path, &text, by).await.s3().map(|()| S3Response::new(R::default()))
}
