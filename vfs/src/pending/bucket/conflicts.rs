//! Keeps the conflicts of closed files until a program has been told.
//!
//! With write-back, this can happen:
//!
//! 1. A program closes `data`, and `close` succeeds before the upload.
//! 2. Another writer stores its own `data`, so ours becomes a conflict file. It has *lost its
//!    name*.
//! 3. The program creates `_SUCCESS`, which would mark the other writer's content as complete.
//!
//! Such a *false marker* is therefore stored under another name, and a rename fails. That ends when
//! a `sync` above the file or an unmount has reported the conflict.

use super::file::FileInner;
use super::{false_marker_error, meta};
use crate::journal::Journal;
use crate::pending::Pending;
use bytes::Bytes;
use efc_common::node::{Attr, Node};
use efc_common::order::may_mark_complete;
use efc_common::{Error, Kind, Result};
use efc_proto::convert;
use efc_proto::state::{Deferred, deferred};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// Further conflicts share one entry without a key, which concerns every directory.
const CONFLICTS_MAX: usize = 1024;
const TEXT: &str =
    "another writer has taken the name of a closed file; a conflict file beside it has one of the versions";

/// The conflicts that no program knows of.
#[derive(Default)]
pub(super) struct Conflicts {
    /// By file number, the key that the file has lost. The node's mtime says when.
    all: Mutex<BTreeMap<u64, Node>>,
    /// It is not set without failover.
    journal: OnceLock<Arc<Journal>>,
}

fn record(number: u64, node: &Node) -> Deferred {
    let what = Some(deferred::What::Failure(TEXT.into()));
    Deferred { number, user: None, node: Some(convert::node_to_wire(node)), what }
}

/// Returns whether a conflict at `key` concerns the directory `dir`.
pub(super) fn is_below(key: &[u8], dir: &[u8]) -> bool {
    key.is_empty() || key.starts_with(dir)
}

impl Conflicts {
    /// Starts to use `journal`, and restores the predecessor's conflicts, which it already has.
    pub(super) fn preserve(&self, journal: &Arc<Journal>, before: &[Deferred]) {
        self.journal.get_or_init(|| journal.clone());
        let restore = |record: &Deferred| Some((record.number, convert::node_from_wire(record.node.clone()?).ok()?));
        self.all.lock().extend(before.iter().filter_map(restore));
    }

    pub(super) fn checkpoint(&self) -> Vec<Deferred> {
        self.all.lock().iter().map(|(number, node)| record(*number, node)).collect()
    }

    /// Records that a file has lost its name. The commit of its conflict file commits the journal.
    pub(super) fn insert(&self, inner: &FileInner) {
        let _changing = self.journal.get().map(|journal| journal.changing());
        let mut all = self.all.lock();
        let (number, locator) =
            if all.len() < CONFLICTS_MAX { (inner.number, inner.locator.clone()) } else { Default::default() };
        let node = Node { locator, version: Bytes::new(), attr: Attr::object(0, meta::now()) };
        self.journal.get().inspect(|journal| journal.deferred(&record(number, &node)));
        all.insert(number, node);
    }

    /// Lists the conflicts, with their paths below `root`.
    pub(super) fn describe(&self, root: &[u8]) -> Vec<Pending> {
        let path = |node: &Node| node.locator.strip_prefix(root).unwrap_or_default().to_vec();
        self.all.lock().values().map(|node| Pending::without_data(&path(node), Some(TEXT.into()))).collect()
    }

    /// Fails once for the conflicts that `wanted` selects by file number and key.
    pub(super) fn take(&self, wanted: impl Fn(u64, &[u8]) -> bool) -> Result<()> {
        let _changing = self.journal.get().map(|journal| journal.changing());
        let mut all = self.all.lock();
        let taken = Vec::from_iter(all.extract_if(.., |number, node| wanted(*number, &node.locator)));
        if let Some(journal) = self.journal.get() {
            for (number, _) in &taken {
                journal.sent(*number);
            }
        }
        let Some((_, last)) = taken.last() else { return Ok(()) };
        Err(Error::new(Kind::Conflict, TEXT).with("key", last.locator.escape_ascii()).with("files", taken.len()))
    }

    /// Returns whether this is a new empty file that may mark a conflicting file as complete.
    pub(super) fn is_false_marker(&self, inner: &FileInner) -> bool {
        let Some(made) = inner.changed else { return false };
        inner.base.is_none() && inner.extents.size() == 0 && self.precedes(&inner.dir, made.secs, Some(inner.number))
    }

    /// Fails if a rename or a link in `dir` could now mark a conflicting file as complete.
    pub(super) fn check_marker(&self, dir: &[u8]) -> Result<()> {
        if self.precedes(dir, meta::now().secs, None) { Err(false_marker_error(dir)) } else { Ok(()) }
    }

    /// Returns whether a marker that was made in `dir` at the time `secs` may refer to a
    /// conflicting file. The conflict of the file number `own` does not count.
    fn precedes(&self, dir: &[u8], secs: i64, own: Option<u64>) -> bool {
        let is_marked = |lost: &Node| may_mark_complete((dir, secs), (&lost.locator, lost.attr.mtime.secs));
        self.all.lock().iter().any(|(number, lost)| Some(*number) != own && is_marked(lost))
    }
}
