//! Shows a symbolic link of OSS as the file that it points to, as OSS does for its other clients.
//!
//! GET and HEAD follow a link, but a listing describes the link itself. Each listed link therefore
//! costs a HEAD. One that cannot be followed stays in the listing, with a version that no read
//! can get.
//!
//! OSS may copy a link instead of its content. Renaming a link over its own target would then
//! destroy the data, so the content of a link is downloaded and uploaded again.

use super::client::StoreRequest;
use super::list::{ListResponse, Object};
use super::probe::resent;
use super::{ObjectBackend, copy, head_version};
use crate::objects::{Body, Condition, Metadata, UploadId, UploadedPart, is_forbidden};
use crate::upload::PART_BYTES_MIN;
use crate::{Backend, progress};
use bytes::Bytes;
use efc_common::limit::ByteBudget;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use std::ops::Range;
use std::sync::LazyLock;

const OBJECT_TYPE: HeaderName = HeaderName::from_static("x-oss-object-type");
const LINK_TYPE: &str = "Symlink";
const CONCURRENT_HEADS: usize = 64;
/// The memory for the content of all links that this process is copying.
static MEMORY: LazyLock<ByteBudget> = LazyLock::new(|| ByteBudget::new(128 << 20));

/// Returns whether a response is for a link.
pub(super) fn is_followed(headers: &HeaderMap) -> bool {
    headers.get(OBJECT_TYPE).is_some_and(|kind| kind == LINK_TYPE)
}

/// Says what is wrong with the target, if that is why a request for a link has failed.
fn fault_of_target(e: &Error) -> Option<&'static str> {
    match e.context("code")? {
        "SymlinkTargetNotExist" => Some("does not exist"),
        "InvalidTargetType" => Some("is a link too"),
        _ => None,
    }
}

/// Explains why a GET of a broken link has failed. No other version of the file would do better.
pub(super) fn explain(e: Error) -> Error {
    let Some(fault) = fault_of_target(&e) else { return e };
    Error::new(Kind::Io, format!("the object is a symbolic link of OSS, and its target {fault}")).caused_by(e)
}

impl ObjectBackend {
    /// Gives each link in `page` the version of its target.
    pub(super) async fn follow_links(&self, page: &mut ListResponse) -> Result<()> {
        let links = Vec::from_iter(page.objects.iter_mut().filter(|object| object.version.is_broken_link()));
        stream::iter(links).map(Ok).try_for_each_concurrent(CONCURRENT_HEADS, |link| self.follow(link)).await
    }

    async fn follow(&self, link: &mut Object) -> Result<()> {
        let call = StoreRequest::new(Method::HEAD, &link.key);
        match resent(|| self.client.send(&call)).await {
            Ok(answer) => link.version = head_version(answer.headers())?,
            Err(e) if e.is(Kind::NotFound) || e.is(Kind::Invalid) || is_forbidden(&e) => {}
            Err(e) => return Err(e),
        }
        progress::report();
        Ok(())
    }

    /// Answers a HEAD of `key` that has failed with `e`, if that is a broken link. Such a link can
    /// then be examined, replaced and removed like any file.
    pub(super) async fn head_of_broken_link(&self, key: &[u8], e: Error) -> Result<HeaderMap> {
        if fault_of_target(&e).is_none() {
            return Err(e);
        }
        let Some(Object { version, .. }) = self.listed_object(key).await? else { return Err(e) };
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_LENGTH, version.size.into());
        headers.extend(HeaderValue::from_bytes(version.store_etag()).ok().map(|etag| (header::ETAG, etag)));
        headers.extend(copy::http_date(version.mtime_secs).map(|date| (header::LAST_MODIFIED, date)));
        headers.extend(version.is_link().then_some((OBJECT_TYPE, HeaderValue::from_static(LINK_TYPE))));
        Ok(headers)
    }

    /// Does the work of [`crate::objects::Objects::copy`] for a link.
    pub(super) async fn copy_link(
        &self,
        source: (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        let size = copy::size_of(source.1)?;
        if size > PART_BYTES_MIN {
            return copy::by_parts(self, source, target, metadata, condition, PART_BYTES_MIN).await;
        }
        let _memory = MEMORY.reserve(size).await;
        let body = self.download(source, 0..size).await?;
        let metadata = match metadata {
            Some(metadata) => metadata.clone(),
            None => self.head_object(source.0).await?.1,
        };
        self.put_object(target, body, &metadata, condition).await
    }

    /// Does the work of [`crate::objects::Objects::part_copy`] for a link.
    pub(super) async fn copy_part_of_link(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        let _memory = MEMORY.reserve(range.end.saturating_sub(range.start).min(MEMORY.total())).await;
        let body = self.download(source, range).await?;
        self.upload_part(locator, upload, number, body.into()).await
    }

    async fn download(&self, (locator, version): (&Bytes, &Bytes), range: Range<u64>) -> Result<Body> {
        self.read(locator, version, range).await?.inspect_ok(|_| progress::report()).try_collect().await
    }
}
