//! Commits the appends to a log that another program has removed or emptied meanwhile.
//!
//! A collector does that once it has the old lines, so they must not come back. The new object
//! consists of what the key holds now, and the appended bytes.
//!
//! The file's extents do not describe that object. Its attempt is therefore recorded with the size
//! of the file, which tells a later commit what is left to append.

use super::file::FileInner;
use super::layout::PUT_BYTES_MAX;
use super::{Core, absent_is_none};
use bytes::Bytes;
use efc_backend::objects::Condition;
use efc_common::Result;
use efc_common::node::Node;
use std::ops::Range;

const ATTEMPT_PREFIX: &str = "remains-";

/// Returns the size that the file had at an `attempt`, if that has made the object with `mark`.
fn size_at(attempt: &str, mark: &str) -> Option<u64> {
    let (size, its_mark) = attempt.strip_prefix(ATTEMPT_PREFIX)?.split_once('-')?;
    if its_mark == mark { size.parse().ok() } else { None }
}

impl FileInner {
    /// Returns the range that has been appended to a stored log, if nothing else has changed.
    pub(super) fn appended(&self) -> Option<Range<u64>> {
        self.added().filter(|added| self.is_opened_to_append && added.start > 0)
    }
}

impl Core {
    /// Makes one commit attempt after a conflict. Returns `None` if the file is no such log.
    pub(super) async fn append_to_remains(&self, inner: &mut FileInner) -> Result<Option<Node>> {
        let Some(mut added) = inner.appended() else {
            return Ok(None);
        };
        let objects = &self.store.objects;
        let found = absent_is_none(objects.head_marked(&inner.locator).await)?;
        let mut kept_bytes = 0;
        if let Some((node, metadata, mark)) = &found {
            kept_bytes = node.attr.size;
            match inner.attempts.iter().find_map(|attempt| size_at(attempt, mark.as_deref()?)) {
                Some(size) => added.start = size.min(added.end),
                None if kept_bytes < added.start && inner.may_read(metadata) => {}
                None => return Ok(None),
            }
        }
        let bytes = kept_bytes + added.end - added.start;
        if bytes > PUT_BYTES_MAX || inner.extents.has_released() {
            return Ok(None);
        }
        self.abort_upload(inner).await;
        let _memory = self.reserve_upload(bytes).await;
        let mut body = Vec::new();
        let mut condition = Condition::Absent;
        if let Some((node, ..)) = found {
            if kept_bytes > 0 {
                body = self.read_stored(&node.locator, &node.version, 0..kept_bytes).await?;
            }
            condition = Condition::Version(node.version);
        }
        self.put_remains(inner, body, added, &condition).await.map(Some)
    }

    /// Stores `body`, followed by the `added` range of the file.
    pub(super) async fn put_remains(
        &self,
        inner: &mut FileInner,
        mut body: Vec<Bytes>,
        added: Range<u64>,
        condition: &Condition,
    ) -> Result<Node> {
        body.extend(inner.content(self, added.clone()).await?);
        let metadata = inner.begin_attempt();
        if let Some(mark) = inner.attempts.last_mut() {
            *mark = format!("{ATTEMPT_PREFIX}{}-{mark}", added.end);
        }
        self.record_now(inner);
        let node = self.store.objects.put(&inner.locator, body.clone(), &metadata, condition).await?;
        self.written.keep_whole(&node, &body);
        Ok(node)
    }
}
