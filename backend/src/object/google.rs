//! Reads Google Cloud Storage through its JSON API (cloud.google.com/storage/docs/json_api).
//!
//! An object's *generation* changes with its content, and takes the place of the ETag. Nothing here
//! writes, because we know no emulator that checks the preconditions of a write.

use super::client::{BucketClient, StoreRequest};
use super::list::{ListResponse, Object};
use super::sign::{encode_query, header_value};
use super::version::Version;
use efc_common::{Error, Kind, Result, Retry};
use http::header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName, HeaderValue};
use reqsign_core::time::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The parameter that asks for an object's content instead of its description.
pub(super) const CONTENT: (&str, &[u8]) = ("alt", b"media");

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ObjectsPage {
    items: Vec<Resource>,
    prefixes: Vec<String>,
    next_page_token: Option<String>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
    size: String,
    generation: String,
    updated: String,
    crc32c: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
}

impl Resource {
    fn version(&self) -> Option<Version> {
        let etag = self.generation.parse::<u64>().ok()?.to_string();
        let time = self.updated.parse::<Timestamp>().ok()?;
        Some(Version {
            size: self.size.parse().ok()?,
            mtime_secs: time.as_second().clamp(0, u32::MAX.into()),
            etag: etag.into(),
        })
    }
}

/// Returns the path of a request, relative to the endpoint.
pub(super) fn path(bucket: &str, call: &StoreRequest<'_>) -> String {
    let service = if call.query.contains(&CONTENT) { "download/storage" } else { "storage" };
    format!("{service}/v1/b/{bucket}/o{}{}", if call.key.is_empty() { "" } else { "/" }, encode_query(call.key))
}

fn malformed() -> Error {
    Error::new(Kind::Corrupt, "the response is malformed: is this a Google Cloud Storage endpoint?")
        .with_retry(Retry::Later)
}

async fn get<T: DeserializeOwned>(client: &BucketClient, key: &[u8], query: &[(&'static str, &[u8])]) -> Result<T> {
    serde_json::from_slice(&client.get(key, query).await?).map_err(|e| malformed().caused_by(e))
}

/// See [`super::ObjectBackend::list_keys`].
pub(super) async fn list(
    client: &BucketClient,
    prefix: &[u8],
    fold: bool,
    max: usize,
    token: &str,
) -> Result<ListResponse> {
    let max = max.to_string();
    let fields = b"nextPageToken,prefixes,items(name,size,generation,updated)";
    let delimiter = if fold { &b"/"[..] } else { b"" };
    let mut query = vec![
        ("maxResults", max.as_bytes()),
        ("fields", fields),
        ("prefix", prefix),
        ("delimiter", delimiter),
        ("pageToken", token.as_bytes()),
    ];
    query.retain(|(_, value)| !value.is_empty());
    let page: ObjectsPage = get(client, b"", &query).await.map_err(|e| match e.kind() {
        Kind::NotFound => {
            let text =
                format!("bucket `{}` does not exist at {}: check the name", client.about.bucket, client.about.endpoint);
            Error::new(Kind::NotFound, text).with("code", "NoSuchBucket")
        }
        _ => e,
    })?;
    listing(page)
}

pub(super) fn listing(page: ObjectsPage) -> Result<ListResponse> {
    let object = |item: Resource| Ok(Object { version: item.version().ok_or_else(malformed)?, key: item.name.into() });
    Ok(ListResponse {
        objects: page.items.into_iter().map(object).collect::<Result<_>>()?,
        prefixes: page.prefixes.into_iter().map(Into::into).collect(),
        next: page.next_page_token.filter(|token| !token.is_empty()),
        unusable: Vec::new(),
    })
}

/// Describes an object with the headers that S3 would send for it.
pub(super) async fn head(client: &BucketClient, key: &[u8]) -> Result<HeaderMap> {
    let object: Resource = get(client, key, &[]).await?;
    let version = object.version().ok_or_else(malformed)?;
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(version.mtime_secs.unsigned_abs());
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_LENGTH, version.size.into());
    headers.insert(ETAG, HeaderValue::try_from(version.etag).map_err(|_| malformed())?);
    headers.insert(LAST_MODIFIED, header_value(&httpdate::fmt_http_date(time))?);
    if let Some(sum) = &object.crc32c {
        headers.insert(super::sums::CRC32C, header_value(sum)?);
    }
    let header = |(name, value): (String, String)| {
        Some((HeaderName::try_from(format!("x-amz-meta-{name}")).ok()?, HeaderValue::try_from(value).ok()?))
    };
    headers.extend(object.metadata.into_iter().flatten().filter_map(header));
    Ok(headers)
}

/// Returns the generation that a response with these `headers` holds, or a later one. Generations
/// never repeat, so a server that names none can be asked afterwards.
pub(super) async fn generation(client: &BucketClient, key: &[u8], headers: &HeaderMap) -> Result<HeaderValue> {
    if let Some(generation) = headers.get("x-goog-generation") {
        return Ok(generation.clone());
    }
    match head(client, key).await {
        Err(e) if e.is(Kind::NotFound) => Ok(HeaderValue::from_static("removed")),
        found => found?.remove(ETAG).ok_or_else(malformed),
    }
}
