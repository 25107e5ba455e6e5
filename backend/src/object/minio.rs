//! Makes up for what MinIO does with the directories of a bucket with versioning.
//!
//! It goes on listing a prefix whose objects have all been deleted. It also erases a directory's
//! marker for good, so that `efc undo` would find neither its mode nor an empty directory. And it
//! lists nothing below a name that a file has ever had.

use super::ObjectBackend;
use super::delete::CONCURRENT_DELETES;
use super::version::key_of;
use crate::objects::Condition;
use crate::revisions::RECORDED_SINCE;
use bytes::Bytes;
use efc_common::node::split_prefix;
use efc_common::own_names::{DIRECTORY_RECORD, is_own_name};
use efc_common::{Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, header};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::OnceCell;

const CONCURRENT_CHECKS: usize = 32;
/// The context of an error about a key that has only earlier versions.
pub(super) const DELETED: &str = "deleted";

/// What a client has found out about its store.
#[derive(Default)]
pub(super) struct MinioSigns {
    is_minio: AtomicBool,
    /// Shows versioning that was turned on later, or that the keys may not ask about.
    has_seen_version: AtomicBool,
    had_versioning: OnceCell<bool>,
}

impl MinioSigns {
    pub(super) fn note(&self, response: &HeaderMap) {
        if response.get(header::SERVER).is_some_and(|name| name.as_bytes().starts_with(b"MinIO")) {
            self.is_minio.store(true, Relaxed);
            self.has_seen_version.fetch_or(response.get("x-amz-version-id").is_some_and(|id| id != "null"), Relaxed);
        }
    }
}

impl ObjectBackend {
    async fn is_minio_with_versions(&self) -> Result<bool> {
        let MinioSigns { is_minio, has_seen_version, had_versioning } = &self.client.minio;
        if !is_minio.load(Relaxed) || has_seen_version.load(Relaxed) {
            return Ok(is_minio.load(Relaxed));
        }
        let ask = async || match self.has_versioning().await {
            Err(e) if e.is(Kind::PermissionDenied) || e.is(Kind::Unsupported) => Ok(false),
            answer => answer,
        };
        had_versioning.get_or_try_init(ask).await.copied()
    }

    /// Removes the `prefixes` that no key has any more. That costs a request for each.
    pub(super) async fn drop_empty_prefixes(&self, prefixes: &mut Vec<Vec<u8>>) -> Result<()> {
        if prefixes.is_empty() || !self.is_minio_with_versions().await? {
            return Ok(());
        }
        let check = |prefix: Vec<u8>| async move {
            match self.list_like_s3(&prefix, false, 1, "").await {
                Ok(first) => Ok((first.len() > 0 || first.next.is_some()).then_some(prefix)),
                Err(e) if e.is(Kind::PermissionDenied) => Ok(Some(prefix)),
                Err(e) => Err(e),
            }
        };
        let checked: Vec<_> =
            stream::iter(std::mem::take(prefixes)).map(check).buffered(CONCURRENT_CHECKS).try_collect().await?;
        prefixes.extend(checked.into_iter().flatten());
        Ok(())
    }

    /// See [`crate::objects::Objects::hides_directory`].
    pub(super) async fn has_hidden_directory(&self, key: &[u8]) -> Result<bool> {
        if !self.is_minio_with_versions().await? {
            return Ok(false);
        }
        let has_existed = async |name: &[u8]| match self.head_raw(&[key, b"/", name].concat()).await {
            Err(e) if e.is(Kind::NotFound) => Ok(e.context(DELETED).is_some()),
            Err(e) if e.is(Kind::NameTooLong) || e.is(Kind::Invalid) => Ok(false),
            found => found.map(|_| true),
        };
        let (marker, record) = futures::try_join!(has_existed(b""), has_existed(DIRECTORY_RECORD))?;
        Ok(marker || record)
    }

    /// Leaves the markers among `locators` in the bucket's history, before they are deleted.
    pub(super) async fn record_directories(&self, locators: &[Bytes]) -> Result<()> {
        let is_marker = |key: &&[u8]| key.strip_suffix(b"/").is_some_and(|dir| !is_own_name(split_prefix(dir).1));
        let markers = Vec::from_iter(locators.iter().filter_map(|locator| key_of(locator).ok()).filter(is_marker));
        if markers.is_empty() || !self.is_minio_with_versions().await? {
            return Ok(());
        }
        let records = Vec::from_iter(markers.into_iter().map(|marker| self.record_directory(marker)));
        stream::iter(records).buffer_unordered(CONCURRENT_DELETES).try_collect().await
    }

    async fn record_directory(&self, marker: &[u8]) -> Result<()> {
        let record = Bytes::from([marker, DIRECTORY_RECORD].concat());
        let write = async {
            let (node, mut metadata) = self.head_object(&Bytes::copy_from_slice(marker)).await?;
            metadata.other.insert(RECORDED_SINCE.into(), node.attr.mtime.secs.to_string());
            self.put_object(&record, Vec::new(), &metadata, &Condition::Any).await
        };
        match write.await {
            Ok(_) => self.delete_one(&record).await,
            Err(e) if e.is(Kind::Timeout) || e.is(Kind::Unavailable) => Err(e),
            // A full bucket, or keys that may only delete, must not keep a directory.
            Err(_) => Ok(()),
        }
    }
}
