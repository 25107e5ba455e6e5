//! Lists a tree as keys in byte order.
//!
//! A token holds the last key, so any gateway can continue a listing. The one that has sent it also
//! keeps its place for a minute, which saves reading and sorting a large directory for every page.

use super::headers::{etag, timestamp};
use super::objects::{EMPTY_ETAG, is_absent};
use super::{OrRefuse, Reply, S3Door, requester};
use crate::buckets::ServedBucket;
use crate::files::path::parse;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use efc_common::{Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use moka::sync::Cache;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

const KEYS_MAX: i32 = 1000;
const CONCURRENT_LOOKUPS: usize = 32;
const CURSOR_TTL: Duration = Duration::from_secs(60);
/// The most names in all cursors.
const CURSOR_NAMES_MAX: u64 = 4_000_000;
/// The random start of a token, which keeps one listing from continuing at the place of another.
const TOKEN_ID_BYTES: usize = 8;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A directory that a listing is in.
#[derive(Clone)]
pub(super) struct OpenDirectory {
    prefix: String,
    names: Arc<[String]>,
    next: usize,
}

/// By bucket, prefix, delimiter and token.
pub(super) type Cursors = Cache<[String; 4], Vec<OpenDirectory>>;

pub(super) fn new_cursors() -> Cursors {
    let weight = |query: &[String; 4], levels: &Vec<OpenDirectory>| {
        // The client chooses the length of the query.
        let names = levels.iter().map(|level| level.names.len() + 100);
        names.chain(query.iter().map(String::len)).sum::<usize>() as u32
    };
    Cache::builder().max_capacity(CURSOR_NAMES_MAX).weigher(weight).time_to_live(CURSOR_TTL).build()
}

struct KeyQuery {
    prefix: String,
    delimiter: String,
    after: String,
    /// What the client has sent to continue a listing.
    token: Option<String>,
    max: i32,
    encodes: bool,
}

#[derive(Default)]
struct KeyPage {
    contents: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    next: Option<String>,
}

/// Returns whether a file system denies access to one path. A store's refusal may concern all.
fn is_hidden(e: &efc_common::Error) -> bool {
    e.is(Kind::PermissionDenied) && !matches!(e.context("status"), Some("401" | "403"))
}

/// Lists the directory `prefix`. An empty one has the empty name, which makes it a key.
async fn level(bucket: &ServedBucket, prefix: &str) -> Result<OpenDirectory> {
    let names = match async { bucket.list(&parse(prefix)?).await }.await {
        Err(e) if is_absent(&e) || e.is(Kind::Invalid) => Vec::new(),
        Ok(names) if names.is_empty() && !prefix.is_empty() => vec![String::new()],
        names => names?,
    };
    Ok(OpenDirectory { prefix: prefix.into(), names: names.into(), next: 0 })
}

impl KeyQuery {
    fn new(
        prefix: &Option<String>,
        delimiter: &Option<String>,
        max: Option<i32>,
        encoding: &Option<EncodingType>,
    ) -> S3Result<KeyQuery> {
        let max = Some(max.unwrap_or(KEYS_MAX))
            .filter(|max| *max >= 0)
            .ok_or_else(|| s3_error!(InvalidArgument, "max-keys is negative"))?;
        let [prefix, delimiter] = [prefix, delimiter].map(|text| text.clone().unwrap_or_default());
        Ok(KeyQuery { prefix, delimiter, after: String::new(), token: None, max, encodes: encoding.is_some() })
    }

    fn shown(&self, text: &str) -> Option<String> {
        Some(if self.encodes { utf8_percent_encode(text, ESCAPED).to_string() } else { text.into() })
    }

    /// Returns the next keys and common prefixes, each with whether it is such a prefix. `levels`
    /// is empty afterwards if there are no more.
    async fn advance(&self, bucket: &ServedBucket, levels: &mut Vec<OpenDirectory>) -> Result<Vec<(String, bool)>> {
        let mut found = Vec::<(String, bool)>::new();
        while let Some(here) = levels.last_mut() {
            let Some(name) = here.names.get(here.next) else {
                levels.pop();
                continue;
            };
            let (key, is_dir) = (format!("{}{name}", here.prefix), name.ends_with('/'));
            here.next += 1;
            let Some(rest) = key.strip_prefix(&self.prefix) else { continue };
            let end = rest.find(&self.delimiter).filter(|_| !self.delimiter.is_empty());
            let item = end.map_or(&key[..], |at| &key[..self.prefix.len() + at + self.delimiter.len()]);
            let last = found.last().map_or(&self.after, |(last, _)| last);
            if is_dir && end.is_none() {
                if key > *last || last.starts_with(&key) {
                    match level(bucket, &key).await {
                        // A directory such as `lost+found` must not hide the rest.
                        Err(e) if is_hidden(&e) => {}
                        below => levels.push(below?),
                    }
                }
            } else if item > last.as_str() {
                if found.len() >= self.max.min(KEYS_MAX) as usize {
                    here.next -= 1;
                    break;
                }
                found.push((item.into(), end.is_some()));
            }
        }
        Ok(found)
    }

    /// Returns `None` for what is neither a file nor an empty directory, or has just gone.
    async fn describe(&self, bucket: &ServedBucket, key: String) -> Result<Option<Object>> {
        let mut status = match bucket.status(&parse(&key)?).await {
            Err(e) if is_absent(&e) || is_hidden(&e) => return Ok(None),
            Ok(status) if status.is_dir != key.ends_with('/') => return Ok(None),
            status => status?,
        };
        if status.is_dir {
            (status.attr.size, status.etag) = (0, EMPTY_ETAG.into());
        }
        Ok(Some(Object {
            key: self.shown(&key),
            size: Some(status.attr.size as i64),
            e_tag: etag(&status),
            last_modified: Some(timestamp(status.attr.mtime)),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            ..Default::default()
        }))
    }

    async fn page(&self, cursors: &Cursors, bucket: &ServedBucket, token_of: fn(String) -> String) -> Result<KeyPage> {
        let cursor = |token: &String| [&bucket.name, &self.prefix, &self.delimiter, token].map(String::clone);
        let mut levels = match self.token.as_ref().and_then(|token| cursors.remove(&cursor(token))) {
            Some(levels) => levels,
            None => vec![level(bucket, &self.prefix[..self.prefix.rfind('/').map_or(0, |at| at + 1)]).await?],
        };
        let found = self.advance(bucket, &mut levels).await?;
        let next = found.last().filter(|_| !levels.is_empty()).map(|(last, _)| token_of(last.clone()));
        next.iter().for_each(|token| cursors.insert(cursor(token), levels.clone()));
        let (prefixes, keys): (Vec<_>, Vec<_>) = found.into_iter().partition(|(_, is_prefix)| *is_prefix);
        let objects = stream::iter(keys).map(|(key, _)| self.describe(bucket, key)).buffered(CONCURRENT_LOOKUPS);
        let contents = objects.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
        Ok(KeyPage {
            contents,
            prefixes: prefixes.iter().map(|(prefix, _)| CommonPrefix { prefix: self.shown(prefix) }).collect(),
            next,
        })
    }
}

pub(super) async fn first_version(door: &S3Door, request: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
    let ((bucket, _), input) = (door.open(requester(&request), &request.input.bucket, false).await?, request.input);
    let mut query = KeyQuery::new(&input.prefix, &input.delimiter, input.max_keys, &input.encoding_type)?;
    (query.after, query.token) = (input.marker.clone().unwrap_or_default(), input.marker);
    let page = query.page(&door.cursors, &bucket, |last| last).await.s3()?;
    Ok(S3Response::new(ListObjectsOutput {
        name: Some(input.bucket),
        // Clients do not decode the prefix of this version.
        prefix: Some(query.prefix.clone()),
        delimiter: query.shown(&query.delimiter).filter(|text| !text.is_empty()),
        marker: query.shown(&query.after),
        max_keys: Some(query.max),
        is_truncated: Some(page.next.is_some()),
        next_marker: page.next.and_then(|next| query.shown(&next)),
        contents: Some(page.contents),
        common_prefixes: Some(page.prefixes),
        encoding_type: input.encoding_type,
        ..Default::default()
    }))
}

pub(super) async fn second_version(
    door: &S3Door,
    request: S3Request<ListObjectsV2Input>,
) -> Reply<ListObjectsV2Output> {
    let ((bucket, _), input) = (door.open(requester(&request), &request.input.bucket, false).await?, request.input);
    let mut query = KeyQuery::new(&input.prefix, &input.delimiter, input.max_keys, &input.encoding_type)?;
    query.token = input.continuation_token.clone().filter(|token| !token.is_empty());
    let last_in = |token: &String| String::from_utf8(BASE64.decode(token).ok()?.get(TOKEN_ID_BYTES..)?.into()).ok();
    query.after = match &query.token {
        Some(token) => {
            last_in(token).ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is malformed"))?
        }
        None => input.start_after.clone().unwrap_or_default(),
    };
    let token_of = |last: String| BASE64.encode([&rand::random::<[u8; TOKEN_ID_BYTES]>(), last.as_bytes()].concat());
    let page = query.page(&door.cursors, &bucket, token_of).await.s3()?;
    Ok(S3Response::new(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: query.shown(&query.prefix),
        delimiter: query.shown(&query.delimiter).filter(|text| !text.is_empty()),
        start_after: input.start_after.and_then(|key| query.shown(&key)),
        max_keys: Some(query.max),
        key_count: Some((page.contents.len() + page.prefixes.len()) as i32),
        is_truncated: Some(page.next.is_some()),
        continuation_token: input.continuation_token,
        next_continuation_token: page.next,
        contents: Some(page.contents),
        common_prefixes: Some(page.prefixes),
        encoding_type: input.encoding_type,
        ..Default::default()
    }))
}
