//! Applies a policy to an object store's write interface, and states the [`Effort`] of each call.
//!
//! Some calls can need several requests, for example to probe preconditions, to delete keys one by
//! one or to list uploads.

use super::{Around, Decorated, Effort, Request};
use crate::ListPage;
use crate::object::copy::size_of;
use crate::object::multipart::{COMPLETE_EXTRA_TIMEOUT, copy_extra_timeout};
use crate::objects::{
    Body, Condition, Metadata, ObjectLimits, Objects, OpenUpload, UploadId, UploadedPart, body_bytes,
};
use crate::payload::Payload;
use crate::revisions::{HistoryCursor, HistoryPage, Revision};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Error, Result};
use std::ops::Range;
use std::time::Duration;

/// Returns the effort of a call that sends no content and needs up to `requests` requests.
fn up_to(requests: u32) -> Effort {
    Effort { bytes: 0, requests, extra: Duration::ZERO }
}

/// Returns how many requests a change may need. The first conditional change and the first copy
/// also send probes to find out which preconditions the store supports.
fn max_requests(condition: &Condition) -> u32 {
    if *condition == Condition::Any { 2 } else { 18 }
}

#[async_trait]
impl<P: Around> Objects for Decorated<dyn Objects, P> {
    async fn limits(&self) -> Result<ObjectLimits> {
        self.policy.around_objects(Request::Other, up_to(18), || self.inner.limits()).await
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        self.inner.child(dir, name, directory)
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        let effort = Effort { bytes: body_bytes(&body), ..up_to(max_requests(condition)) };
        self.policy
            .around_objects(Request::Put, effort, || self.inner.put(locator, body.clone(), metadata, condition))
            .await
    }

    async fn begin(&self, locator: &Bytes, metadata: &Metadata) -> Result<UploadId> {
        self.policy.around_objects(Request::Other, up_to(1), || self.inner.begin(locator, metadata)).await
    }

    async fn part(&self, locator: &Bytes, upload: &UploadId, number: u32, body: Payload) -> Result<UploadedPart> {
        let effort = Effort { bytes: body.bytes(), ..up_to(1) };
        self.policy
            .around_objects(Request::Part, effort, || self.inner.part(locator, upload, number, body.clone()))
            .await
    }

    async fn part_copy(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        let effort = Effort { extra: copy_extra_timeout(range.end.saturating_sub(range.start)), ..up_to(18) };
        self.policy
            .around_objects(Request::Copy, effort, || {
                self.inner.part_copy(locator, upload, number, source, range.clone())
            })
            .await
    }

    async fn complete(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node> {
        let effort = Effort { extra: COMPLETE_EXTRA_TIMEOUT, ..up_to(max_requests(condition)) };
        self.policy
            .around_objects(Request::Complete, effort, || self.inner.complete(locator, upload, parts, condition))
            .await
    }

    async fn abort(&self, locator: &Bytes, upload: &UploadId) -> Result<()> {
        self.policy.around_objects(Request::Other, up_to(1), || self.inner.abort(locator, upload)).await
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        self.policy.around_objects(Request::List, up_to(20), || self.inner.open_uploads()).await
    }

    async fn append(&self, locator: &Bytes, position: u64, body: Body, metadata: &Metadata) -> Result<Node> {
        let effort = Effort { bytes: body_bytes(&body), ..up_to(1) };
        self.policy
            .around_objects(Request::Append, effort, || self.inner.append(locator, position, body.clone(), metadata))
            .await
    }

    async fn copy(
        &self,
        source: (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        let effort = Effort { extra: copy_extra_timeout(size_of(source.1)?), ..up_to(18) };
        self.policy.around_objects(Request::Copy, effort, || self.inner.copy(source, target, metadata, condition)).await
    }

    async fn rename(&self, source: (&Bytes, &Bytes), target: &Bytes, condition: &Condition) -> Result<()> {
        self.policy.around_objects(Request::Rename, up_to(18), || self.inner.rename(source, target, condition)).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        self.policy.around_objects(Request::Delete, up_to(20), || self.inner.delete(locators)).await
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        self.policy.around_objects(Request::Delete, up_to(20), || self.inner.delete_unchanged(nodes)).await
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.policy.around_objects(Request::Getattr, up_to(1), || self.inner.head(locator)).await
    }

    fn clock_secs(&self) -> i64 {
        self.inner.clock_secs()
    }

    async fn keeps_versions(&self) -> Result<bool> {
        self.policy.around_objects(Request::Other, up_to(1), || self.inner.keeps_versions()).await
    }

    async fn revisions(&self, prefix: &[u8], from: Option<&HistoryCursor>) -> Result<HistoryPage> {
        self.policy.around_objects(Request::List, up_to(1), || self.inner.revisions(prefix, from)).await
    }

    async fn hides_directory(&self, key: &[u8]) -> Result<bool> {
        self.policy.around_objects(Request::Getattr, up_to(3), || self.inner.hides_directory(key)).await
    }

    async fn metadata_of(&self, revision: &Revision) -> Result<Metadata> {
        self.policy.around_objects(Request::Getattr, up_to(1), || self.inner.metadata_of(revision)).await
    }

    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.policy.around_objects(Request::List, up_to(1), || self.inner.keys_below(dir, from.clone())).await
    }
}
