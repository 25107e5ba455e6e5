//! Lists a tree as keys in byte order. A listing fails rather than leave out a file.
//!
//! A token holds the last key, so any gateway can continue a listing. The one that has sent it also
//! keeps its place for a minute, which saves reading and sorting a large directory for every page.

use super::headers::{etag, owner, timestamp};
use super::objects::{EMPTY_ETAG, is_absent};
use super::{OrRefuse, Reply, S3Door, requester};
use crate::buckets::ServedBucket;
use crate::files::is_no_file;
use crate::files::path::{parse_key, segment_of, unlistable};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use efc_common::error::Context as _;
use efc_common::{Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use moka::sync::Cache;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

const KEYS_MAX: i32 = 1000;
const WALK_KEYS_MIN: i32 = 100;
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
    shows_owners: bool,
}

#[derive(Default)]
struct KeyPage {
    contents: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    next: Option<String>,
}

pub(super) fn shown(key: &str, encodes: bool) -> String {
    if encodes { utf8_percent_encode(key, ESCAPED).to_string() } else { key.into() }
}

impl OpenDirectory {
    /// Lists the directory `prefix`. An empty one has the empty name, which makes it a key.
    async fn list(bucket: &ServedBucket, prefix: &str, walks: bool) -> Result<OpenDirectory> {
        let names = match async { bucket.list(&parse_key(prefix)?, walks).await }.await {
            Err(e) if is_absent(&e) || e.is(Kind::Invalid) => None,
            // Every ext4 has this directory, which only root may read.
            Err(e) if e.is(Kind::PermissionDenied) && prefix == "lost+found/" => None,
            names => Some(names.context(format!("cannot list {prefix:?}"))?),
        };
        // On a NAS, such a name can lack the directory through which its key is found.
        let is_stray = |name: &str| {
            let dir = name.strip_suffix("%efc-file").map(|dir| format!("{dir}/"));
            names.as_ref().zip(dir).is_some_and(|(names, dir)| names.binary_search(&dir).is_err())
        };
        let segment = |name: &String| match name.strip_suffix('/') {
            _ if is_stray(name) => format!("{name}\0"),
            Some(dir) => segment_of(dir) + "/",
            None => segment_of(name),
        };
        let mut segments = Vec::from_iter(names.iter().flatten().map(segment));
        segments.extend(names.is_some_and(|names| names.is_empty() && !prefix.is_empty()).then(String::new));
        segments.sort_unstable();
        Ok(OpenDirectory { prefix: prefix.into(), names: segments.into(), next: 0 })
    }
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
        Ok(KeyQuery {
            prefix,
            delimiter,
            after: String::new(),
            token: None,
            max,
            encodes: encoding.is_some(),
            shows_owners: true,
        })
    }

    /// Returns whether the client is going through a whole tree, and not merely probing it.
    fn walks(&self) -> bool {
        self.delimiter != "/" && self.max >= WALK_KEYS_MIN
    }

    fn shown(&self, text: &str) -> Option<String> {
        Some(shown(text, self.encodes))
    }

    /// Returns the next keys and common prefixes, each with whether it is such a prefix. `levels`
    /// is empty afterwards if there are no more.
    async fn advance(&self, bucket: &ServedBucket, levels: &mut Vec<OpenDirectory>) -> Result<Vec<(String, bool)>> {
        let mut found = Vec::<(String, bool)>::new();
        let check = |key: &str| parse_key(key).map_err(|_| unlistable(key));
        while let Some(here) = levels.last_mut() {
            let Some(name) = here.names.get(here.next) else {
                levels.pop();
                continue;
            };
            let key = format!("{}{name}", here.prefix);
            let is_dir = name.ends_with('/');
            here.next += 1;
            let Some(rest) = key.strip_prefix(&self.prefix) else { continue };
            let end = if self.delimiter.is_empty() { None } else { rest.find(&self.delimiter) };
            let item = end.map_or(&key[..], |at| &key[..self.prefix.len() + at + self.delimiter.len()]);
            let last = found.last().map_or(&self.after, |(last, _)| last);
            if is_dir && end.is_none() {
                if key > *last || last.starts_with(&key) {
                    check(&key)?;
                    levels.push(OpenDirectory::list(bucket, &key, self.walks()).await?);
                }
            } else if item > last.as_str() {
                if found.len() >= self.max.min(KEYS_MAX) as usize {
                    here.next -= 1;
                    break;
                }
                check(&key)?;
                found.push((item.into(), end.is_some()));
            }
        }
        Ok(found)
    }

    /// Returns `None` for what is neither a file nor an empty directory, or has just gone.
    async fn describe(&self, bucket: &ServedBucket, key: String) -> Result<Option<Object>> {
        let mut status = match bucket.find_key(&key).await.map(|(_, status)| status) {
            Err(e) if is_no_file(&e) => return Ok(None),
            Ok(status) if status.is_dir && !key.ends_with('/') => return Ok(None),
            status => status.context(format!("cannot list {key:?}"))?,
        };
        if status.is_dir {
            status.attr.size = 0;
            status.etag = EMPTY_ETAG.into();
        }
        Ok(Some(Object {
            key: self.shown(&key),
            size: Some(status.attr.size as i64),
            e_tag: etag(&status),
            last_modified: Some(timestamp(status.last_modified())),
            owner: if self.shows_owners { owner(status.attr.uid) } else { None },
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            ..Default::default()
        }))
    }

    async fn page(&self, door: &S3Door, bucket: Arc<ServedBucket>, token_of: fn(String) -> String) -> Result<KeyPage> {
        let cursors = &door.cursors;
        let bucket = &*if self.walks() { door.gateway.for_walks(bucket).await? } else { bucket };
        let top = &self.prefix[..self.prefix.rfind('/').map_or(0, |at| at + 1)];
        let cursor = |token: &String| [&bucket.name, &self.prefix, &self.delimiter, token].map(String::clone);
        let mut levels = match self.token.as_ref().and_then(|token| cursors.remove(&cursor(token))) {
            Some(levels) => levels,
            None => vec![OpenDirectory::list(bucket, top, self.walks() && top == self.prefix).await?],
        };
        let found = self.advance(bucket, &mut levels).await?;
        let is_beyond_xml = |c: char| c < ' ' && !"\t\n\r".contains(c) || matches!(c, '\u{fffe}' | '\u{ffff}');
        if let Some((key, _)) = found.iter().find(|(key, _)| !self.encodes && key.contains(is_beyond_xml)) {
            let text = format!("XML cannot hold the key `{}`; list with encoding-type=url", key.escape_default());
            return Err(efc_common::Error::new(Kind::Invalid, text));
        }
        let next = if levels.is_empty() { None } else { found.last().map(|(last, _)| token_of(last.clone())) };
        if let Some(token) = &next {
            cursors.insert(cursor(token), levels.clone());
        }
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
    let (bucket, _) = door.open(requester(&request), &request.input.bucket, false).await?;
    let input = request.input;
    let mut query = KeyQuery::new(&input.prefix, &input.delimiter, input.max_keys, &input.encoding_type)?;
    query.after = input.marker.clone().unwrap_or_default();
    query.token = input.marker;
    let page = query.page(door, bucket, |last| last).await.s3()?;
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
    let (bucket, _) = door.open(requester(&request), &request.input.bucket, false).await?;
    let input = request.input;
    let mut query = KeyQuery::new(&input.prefix, &input.delimiter, input.max_keys, &input.encoding_type)?;
    query.shows_owners = input.fetch_owner == Some(true);
    query.token = input.continuation_token.clone().filter(|token| !token.is_empty());
    let last_in = |token: &String| String::from_utf8(BASE64.decode(token).ok()?.get(TOKEN_ID_BYTES..)?.into()).ok();
    query.after = match &query.token {
        Some(token) => {
            last_in(token).ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is malformed"))?
        }
        None => input.start_after.clone().unwrap_or_default(),
    };
    let token_of = |last: String| BASE64.encode([&rand::random::<[u8; TOKEN_ID_BYTES]>(), last.as_bytes()].concat());
    let page = query.page(door, bucket, token_of).await.s3()?;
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
