//! Retries transient errors in an object store's write interface, using the policy from
//! [`crate::retry`].
//!
//! A change whose reply was lost may have been applied. Unconditional PUTs, parts, unconditional
//! copies to another key and deletions are safe to repeat. Other changes are repeated too, but the
//! store may reject the retry because our first attempt succeeded. We then send a HEAD and look for
//! evidence of that attempt, usually a random id that we stored with the object (our *mark*):
//!
//! | Change | Evidence that our attempt succeeded |
//! |---|---|
//! | conditional PUT | our mark |
//! | conditional copy with new metadata, or copy onto itself | our mark |
//! | completing an upload that this process started | the mark set at the start |
//! | append | our bytes at the end of the object |
//! | conditional copy that keeps the metadata | the source's version |
//! | rename | the new name has what the old name has lost |
//!
//! The mark is a short text in the user metadata ([`MARK`]). It stays on the
//! object, is hidden from callers and needs no extra request. ETags cannot serve as evidence
//! instead. We cannot predict them, because they are MD5 sums only for some stores and encryption
//! modes. Also, two writers that create an empty file with O_EXCL would produce the same ETag.
//!
//! We do not know the mark of an upload that another process started. If the reply to its
//! completion is lost, the caller gets the store's error and must check the object itself. A lost
//! reply to `begin` leaves an upload behind, which the cleanup of abandoned uploads removes.

use super::window::Window;
use super::{Outage, Policy};
use crate::around::{Around, Call, Request};
use crate::object::copy;
use crate::object::delete::BATCH_KEYS;
use crate::object::multipart::{COMPLETE_EXTRA_TIMEOUT, copy_extra_timeout};
use crate::objects::{
    Body, Condition, DynObjects, MARK, Metadata, ObjectLimits, Objects, OpenUpload, UploadId, UploadedPart, body_bytes,
    new_mark,
};
use crate::payload::Payload;
use crate::revisions::{HistoryCursor, HistoryPage, Revision};
use crate::{DynBackend, ListPage, progress};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result, Retry as Verdict};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of uploads whose marks are remembered. Further uploads are not tracked.
const MARKS_MAX: usize = 1 << 16;
/// The number of objects that are checked and deleted concurrently after a batch has failed.
const CONCURRENT_CHECKS: usize = 16;

/// An [`Objects`] decorator that retries transient errors.
pub(crate) struct Retry {
    inner: DynObjects,
    /// Reads objects, with retries.
    backend: DynBackend,
    policy: Arc<Policy>,
    /// The marks of unfinished uploads.
    marks: Mutex<HashMap<UploadId, String>>,
    window: Window,
    /// Copied parts do not use our link, so uploads need not wait for them.
    copy_window: Window,
}

impl Retry {
    pub(crate) fn new(inner: DynObjects, backend: DynBackend, policy: Arc<Policy>) -> Retry {
        Retry {
            inner,
            backend,
            policy,
            marks: Mutex::default(),
            window: Window::default(),
            copy_window: Window::default(),
        }
    }

    /// Retries a call that must not take effect twice. If a retry fails permanently, `done` checks
    /// whether an earlier attempt succeeded and returns its result. `extra` extends the deadline.
    async fn retry_verified<T, D: Future<Output = Result<Option<T>>>>(
        &self,
        request: Request,
        extra: Duration,
        mut call: impl Call<T>,
        done: impl FnOnce() -> D,
    ) -> Result<T> {
        let mut outage = Outage::new(self.policy.deadline + extra);
        let mut in_doubt = false;
        loop {
            match outage.attempt(call()).await {
                Ok(answer) => return Ok(answer),
                Err(e) if in_doubt && e.retry() == Verdict::Never => return done().await?.ok_or(e),
                Err(e) => {
                    in_doubt = true;
                    outage.failed(&self.policy, request, e).await?;
                }
            }
        }
    }

    /// Sends a HEAD. Returns `None` if the object does not exist.
    async fn head_if_exists(&self, locator: &Bytes) -> Result<Option<(Node, Metadata)>> {
        match self.policy.around(Request::Getattr, || self.inner.head(locator)).await {
            Ok(found) => Ok(Some(found)),
            Err(e) if e.is(Kind::NotFound) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns the object if it has `mark`.
    async fn marked(&self, locator: &Bytes, mark: Option<&str>) -> Result<Option<Node>> {
        let Some(mark) = mark else { return Ok(None) };
        Ok(<dyn Objects>::made_by(self, locator, &[mark.into()]).await?.map(|(node, _)| node))
    }

    /// Deletes one version of an object, and returns the reason if it stays. Each attempt checks
    /// the version anew, because the store may ignore the condition and an outage can be long.
    async fn check_and_delete(&self, node: &Node) -> Result<Option<Error>> {
        let attempt = || async {
            match self.inner.head(&node.locator).await {
                Err(e) if e.is(Kind::NotFound) => return Ok(None),
                Err(e) => return Err(e),
                Ok((now, _)) if now.version != node.version => {
                    return Ok(Some(Error::new(Kind::Conflict, "somebody else changed the object meanwhile")));
                }
                Ok(_) => {}
            }
            match self.inner.delete_unchanged(std::slice::from_ref(node)).await?.pop() {
                Some((_, e)) if e.retry() == Verdict::Later => Err(e),
                failed => Ok(failed.map(|(_, e)| e)),
            }
        };
        self.policy.around(Request::Delete, attempt).await
    }

    /// Deletes one batch, retrying the keys that failed with a transient error.
    async fn delete_batch(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        let mut outage = Outage::new(self.policy.deadline);
        let mut open: Vec<usize> = (0..locators.len()).collect();
        let mut failed = Vec::new();
        loop {
            let keys: Vec<Bytes> = open.iter().map(|i| locators[*i].clone()).collect();
            let e = match outage.attempt(self.inner.delete(&keys)).await {
                Ok(answer) => {
                    let (later, never): (Vec<_>, Vec<_>) =
                        answer.into_iter().partition(|(_, e)| e.retry() == Verdict::Later);
                    failed.extend(never.into_iter().map(|(i, e)| (open[i], e)));
                    open = later.iter().map(|(i, _)| open[*i]).collect();
                    match later.into_iter().next() {
                        None => {
                            failed.sort_by_key(|(i, _)| *i);
                            return Ok(failed);
                        }
                        Some((_, e)) => e,
                    }
                }
                Err(e) => e,
            };
            outage.failed(&self.policy, Request::Delete, e).await?;
        }
    }
}

/// Returns a mark and a copy of `metadata` that contains it. A mark supplied by the caller is
/// reused.
fn mark(metadata: &Metadata) -> (String, Metadata) {
    let mut marked = metadata.clone();
    let mark = marked.other.entry(MARK.to_string()).or_insert_with(new_mark).clone();
    (mark, marked)
}

#[async_trait]
impl Objects for Retry {
    async fn limits(&self) -> Result<ObjectLimits> {
        self.policy.retry(Request::Other, 2 * self.policy.deadline, || self.inner.limits()).await
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        self.inner.child(dir, name, directory)
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        if *condition == Condition::Any {
            return self
                .policy
                .around(Request::Put, || self.inner.put(locator, body.clone(), metadata, condition))
                .await;
        }
        let (mark, metadata) = mark(metadata);
        let call = || self.inner.put(locator, body.clone(), &metadata, condition);
        self.retry_verified(Request::Put, Duration::ZERO, call, || self.marked(locator, Some(&mark))).await
    }

    async fn begin(&self, locator: &Bytes, metadata: &Metadata) -> Result<UploadId> {
        let (mark, metadata) = mark(metadata);
        let id = self.policy.around(Request::Other, || self.inner.begin(locator, &metadata)).await?;
        let mut marks = self.marks.lock();
        if marks.len() < MARKS_MAX {
            marks.insert(id.clone(), mark);
        }
        Ok(id)
    }

    async fn part(&self, locator: &Bytes, upload: &UploadId, number: u32, body: Payload) -> Result<UploadedPart> {
        let slot = progress::throttled(self.window.enter()).await;
        let attempt = || slot.observe(self.inner.part(locator, upload, number, body.clone()));
        self.policy.around(Request::Part, attempt).await
    }

    async fn part_copy(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        let extra = copy_extra_timeout(range.end.saturating_sub(range.start));
        let slot = self.copy_window.enter().await;
        let call = || slot.observe(self.inner.part_copy(locator, upload, number, source, range.clone()));
        self.policy.retry(Request::Copy, self.policy.deadline + extra, call).await
    }

    async fn complete(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node> {
        let mark = self.marks.lock().get(upload).cloned();
        let call = || self.inner.complete(locator, upload, parts, condition);
        let done = || self.marked(locator, mark.as_deref());
        let node = self.retry_verified(Request::Complete, COMPLETE_EXTRA_TIMEOUT, call, done).await?;
        self.marks.lock().remove(upload);
        Ok(node)
    }

    async fn abort(&self, locator: &Bytes, upload: &UploadId) -> Result<()> {
        self.marks.lock().remove(upload);
        self.policy.around(Request::Other, || self.inner.abort(locator, upload)).await
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        self.policy.around(Request::List, || self.inner.open_uploads()).await
    }

    async fn append(&self, locator: &Bytes, position: u64, body: Body, metadata: &Metadata) -> Result<Node> {
        let bytes = body_bytes(&body);
        let call = || self.inner.append(locator, position, body.clone(), metadata);
        let done = || async {
            let found = self.head_if_exists(locator).await?.map(|(node, _)| node);
            let Some(node) = found.filter(|node| bytes > 0 && node.attr.size == position + bytes) else {
                return Ok(None);
            };
            // The lines of a log often have one length, so the size may be another writer's work.
            let end = self.backend.read(locator, &node.version, position..node.attr.size).await?;
            Ok((end.try_collect::<Vec<_>>().await?.concat() == body.concat()).then_some(node))
        };
        self.retry_verified(Request::Append, Duration::ZERO, call, done).await
    }

    async fn copy(
        &self,
        source: (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        let size = copy::size_of(source.1)?;
        if size > copy::SINGLE_BYTES_MAX && size > self.limits().await?.copy_bytes_max {
            return copy::by_parts(self, source, target, metadata, condition, copy::PART_BYTES).await;
        }
        let extra = copy_extra_timeout(size);
        if *condition == Condition::Any && source.0 != target {
            let call = || self.inner.copy(source, target, metadata, condition);
            return self.policy.retry(Request::Copy, self.policy.deadline + extra, call).await;
        }
        let marked = metadata.map(mark);
        let given = marked.as_ref().map(|(_, m)| m);
        let call = || self.inner.copy(source, target, given, condition);
        let done = || async {
            match &marked {
                Some((mark, _)) => self.marked(target, Some(mark)).await,
                None => Ok(self
                    .head_if_exists(target)
                    .await?
                    .map(|(node, _)| node)
                    .filter(|node| node.version == *source.1)),
            }
        };
        self.retry_verified(Request::Copy, extra, call, done).await
    }

    async fn rename(&self, source: (&Bytes, &Bytes), target: &Bytes, condition: &Condition) -> Result<()> {
        let done = || async {
            if !source.1.is_empty() {
                let old = self.head_if_exists(source.0).await?;
                let new = self.head_if_exists(target).await?;
                let [old, new] = [old, new].map(|found| found.is_some_and(|(node, _)| node.version == source.1));
                return Ok((new && !old).then_some(()));
            }
            match self.backend.getattr(source.0).await {
                Err(e) if e.is(Kind::NotFound) => self.backend.getattr(target).await.map(|_| Some(())),
                other => other.map(|_| None),
            }
        };
        let call = || self.inner.rename(source, target, condition);
        self.retry_verified(Request::Rename, Duration::ZERO, call, done).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        let mut failed = Vec::new();
        for (n, batch) in locators.chunks(BATCH_KEYS).enumerate() {
            let of_batch = self.delete_batch(batch).await?;
            failed.extend(of_batch.into_iter().map(|(i, e)| (n * BATCH_KEYS + i, e)));
        }
        Ok(failed)
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        let mut failed = Vec::new();
        for (n, batch) in nodes.chunks(BATCH_KEYS).enumerate() {
            let of_batch = match Outage::new(self.policy.deadline).attempt(self.inner.delete_unchanged(batch)).await {
                Ok(failed) if failed.iter().all(|(_, e)| e.retry() == Verdict::Never) => failed,
                Err(e) if e.retry() == Verdict::Never => return Err(e),
                _ => {
                    let each: Vec<_> = batch.iter().map(|node| self.check_and_delete(node)).collect();
                    let done: Vec<_> = stream::iter(each).buffered(CONCURRENT_CHECKS).try_collect().await?;
                    done.into_iter().enumerate().filter_map(|(i, e)| Some((i, e?))).collect()
                }
            };
            failed.extend(of_batch.into_iter().map(|(i, e)| (n * BATCH_KEYS + i, e)));
        }
        Ok(failed)
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.head_marked(locator).await.map(|(node, metadata, _)| (node, metadata))
    }

    async fn head_marked(&self, locator: &Bytes) -> Result<(Node, Metadata, Option<String>)> {
        self.policy.around(Request::Getattr, || self.inner.head_marked(locator)).await
    }

    fn clock_secs(&self) -> i64 {
        self.inner.clock_secs()
    }

    async fn keeps_versions(&self) -> Result<bool> {
        self.policy.around(Request::Other, || self.inner.keeps_versions()).await
    }

    async fn revisions(&self, prefix: &[u8], from: Option<&HistoryCursor>) -> Result<HistoryPage> {
        self.policy.around(Request::List, || self.inner.revisions(prefix, from)).await
    }

    async fn hides_directory(&self, key: &[u8]) -> Result<bool> {
        self.policy.around(Request::Getattr, || self.inner.hides_directory(key)).await
    }

    async fn metadata_of(&self, revision: &Revision) -> Result<Metadata> {
        self.policy.around(Request::Getattr, || self.inner.metadata_of(revision)).await
    }

    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.policy.around(Request::List, || self.inner.keys_below(dir, from.clone())).await
    }
}
