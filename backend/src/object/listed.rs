//! A workaround for stores whose listings report different ETags than GET and HEAD.
//!
//! A file's version comes from the listing, so a conditional GET on such a store fails even though
//! the file is unchanged. If the rejected version is still listed, we fetch the ETag that GET uses
//! and cache the mapping. Real changes are still detected. This costs two extra requests per file.

use super::client::StoreRequest;
use super::list::Object;
use super::read::ACCEPT_GZIP;
use super::version::{ParsedLocator, Version, bare_etag, parse_locator};
use super::{ObjectBackend, last_modified};
use bytes::Bytes;
use efc_common::Result;
use http::Method;
use http::header::{self, HeaderValue};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::OnceCell;

/// The maximum number of cached mappings. The cache is cleared when it is full.
const KNOWN_MAX: usize = 16_384;

/// Tracks whether a store's listed ETags differ from its GET ETags, and maps between them.
#[derive(Default)]
pub(super) struct EtagMap {
    /// Whether the two ETags have been compared for at least one object.
    is_checked: AtomicBool,
    /// Set once the first attempt to compare them has ended.
    first_check: OnceCell<()>,
    /// Whether a mismatch has been seen.
    has_mismatch: AtomicBool,
    /// Maps a locator and its listed version to the version that GET expects.
    get_versions: Mutex<HashMap<(Bytes, Bytes), Bytes>>,
}

impl EtagMap {
    /// Returns whether the store is known to list other ETags than it expects in conditions.
    pub(super) fn has_mismatch(&self) -> bool {
        self.has_mismatch.load(Relaxed)
    }

    /// Returns the version to use in a GET for the listed `version`.
    pub(super) fn version_for_get(&self, locator: &Bytes, version: &Bytes) -> Bytes {
        if !self.has_mismatch.load(Relaxed) {
            return version.clone();
        }
        self.get_versions.lock().get(&(locator.clone(), version.clone())).unwrap_or(version).clone()
    }
}

impl ObjectBackend {
    /// Returns the version to try next after GET refused `version`. Returns `None` if the object
    /// has really changed, or if a request fails.
    pub(super) async fn find_get_version(&self, locator: &Bytes, version: &Bytes) -> Option<Bytes> {
        if self.client.is_original() {
            return None;
        }
        let ParsedLocator::File(key) = parse_locator(locator) else { return None };
        let wanted = Version::decode(version).ok()?;
        // GET first, then list. If the listing still shows `version`, the ETag from the GET belongs
        // to that version. In the other order, the object could change after the listing, and we
        // would map the old version to the new content.
        let first_byte = (header::RANGE, HeaderValue::from_static("bytes=0-0"));
        let call = StoreRequest { headers: vec![first_byte, ACCEPT_GZIP], ..StoreRequest::new(Method::GET, key) };
        let answer = self.client.send(&call).await.ok()?;
        let etag = bare_etag(answer.headers().get(header::ETAG)?.as_bytes()).to_vec();
        let listed = self.listed_version(locator, last_modified(answer.headers())?).await?;
        if listed.encode() != *version || etag == wanted.etag {
            return None;
        }
        self.record_etag_mismatch();
        let get_version = Version { etag, ..wanted }.encode();
        let mut known = self.listed.get_versions.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert((locator.clone(), version.clone()), get_version.clone());
        Some(get_version)
    }

    /// Translates a version from HEAD into the version that the listing shows. The first call
    /// compares the two for one object to learn whether they differ, and concurrent ones wait.
    pub(super) async fn as_listed(&self, locator: &Bytes, from_head: Version) -> Version {
        if !matches!(parse_locator(locator), ParsedLocator::File(_)) {
            return from_head;
        }
        let mut first = None;
        self.listed
            .first_check
            .get_or_init(|| async { first = Some(self.translate(locator, from_head.clone()).await) })
            .await;
        match first {
            Some(version) => version,
            None => self.translate(locator, from_head).await,
        }
    }

    async fn translate(&self, locator: &Bytes, from_head: Version) -> Version {
        let knows_enough = self.listed.is_checked.load(Relaxed) && !self.listed.has_mismatch.load(Relaxed);
        if knows_enough || self.client.is_original() {
            return from_head;
        }
        let Some(listed) = self.listed_version(locator, from_head.mtime_secs).await else { return from_head };
        self.listed.is_checked.store(true, Relaxed);
        if listed.size != from_head.size || listed.etag == from_head.etag {
            return from_head;
        }
        self.record_etag_mismatch();
        listed
    }

    /// Returns the version in the listing if its time is within a second of `mtime_secs`. The
    /// margin is for stores that round times up.
    async fn listed_version(&self, locator: &Bytes, mtime_secs: i64) -> Option<Version> {
        let ParsedLocator::File(key) = parse_locator(locator) else { return None };
        let listed = self.listed_object(key).await.ok()??.version;
        (listed.mtime_secs.abs_diff(mtime_secs) <= 1).then_some(listed)
    }

    /// Returns the object `key` as a listing shows it.
    pub(super) async fn listed_object(&self, key: &[u8]) -> Result<Option<Object>> {
        Ok(self.list_from_key(key).await?.objects.into_iter().find(|o| o.key == key))
    }

    fn record_etag_mismatch(&self) {
        if !self.listed.has_mismatch.swap(true, Relaxed) {
            tracing::warn!(
                endpoint = self.client.about.endpoint,
                "the store's listings and GET responses have different ETags; reads still work, but need two \
                 extra requests per file"
            );
        }
    }
}
