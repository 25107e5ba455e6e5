//! Finds the keys that differ from what they were at one time. This module does no I/O.

use bytes::Bytes;
use efc_backend::revisions::Revision;
use efc_common::node::{Attr, FileKind, Node, Time};
use efc_common::own_names::{DIRECTORY_RECORD, is_own_name};
use std::collections::BTreeMap;

/// Returns the prefixes of the directories above `key`, from the bucket's root down.
pub(crate) fn directories_above(key: &Bytes) -> impl DoubleEndedIterator<Item = Bytes> {
    (0..key.len()).filter(|at| *at == 0 || key[at - 1] == b'/').map(|end| key.slice(..end))
}

/// The two states of one key.
#[derive(Default)]
pub(super) struct Span {
    pub(super) then: Option<Revision>,
    pub(super) now: Option<Revision>,
    /// What a directory was when it was first removed after the time.
    record: Option<Revision>,
    /// Whether a directory had any key at the time.
    pub(super) had_content: bool,
    /// Whether it has one now.
    has_content: bool,
}

fn node_in(revision: Option<&Revision>) -> Option<&Node> {
    revision?.object.as_ref().map(|(node, _)| node)
}

impl Span {
    pub(super) fn then(&self) -> Option<&Node> {
        node_in(self.then.as_ref())
    }

    pub(super) fn now(&self) -> Option<&Node> {
        node_in(self.now.as_ref())
    }

    pub(super) fn is_directory(&self) -> bool {
        self.then().or(self.now()).is_some_and(|node| node.attr.kind == FileKind::Directory)
    }

    fn needs_change(&self, deletes: bool) -> bool {
        match self.then() {
            Some(_) => self.then.as_ref().is_some_and(|then| !then.is_latest),
            None => deletes && self.now().is_some() && !self.had_content,
        }
    }
}

/// Keeps all directories, but only those files that have changed.
pub(super) struct Plan {
    time: Time,
    deletes: bool,
    /// The files of the current page.
    open: BTreeMap<Bytes, Span>,
    files: BTreeMap<Bytes, Span>,
    directories: BTreeMap<Bytes, Span>,
    /// The keys of all files that have been written or removed since the time.
    pub(super) touched: Vec<Bytes>,
    pub(super) has_existed: bool,
}

impl Plan {
    pub(super) fn new(time: Time, deletes: bool) -> Plan {
        let [open, files, directories] = Default::default();
        Plan { time, deletes, open, files, directories, touched: Vec::new(), has_existed: false }
    }

    pub(super) fn add(&mut self, mut revision: Revision) {
        let key = revision.key.clone();
        let dir = directories_above(&key).next_back().unwrap_or_default();
        if &key[dir.len()..] == DIRECTORY_RECORD {
            let Some((node, _)) = revision.object.as_mut().filter(|_| revision.made > self.time) else { return };
            *node = Node { locator: dir.clone(), version: Bytes::new(), attr: Attr::prefix(revision.made) };
            self.directories.entry(dir).or_default().record = Some(revision);
            return;
        }
        if key.split(|byte| *byte == b'/').any(is_own_name) {
            return;
        }
        let spans = if key.ends_with(b"/") { &mut self.directories } else { &mut self.open };
        let span = spans.entry(key).or_default();
        if revision.made <= self.time && span.then.as_ref().is_none_or(|then| then.made < revision.made) {
            span.then = Some(revision.clone());
        }
        if revision.is_latest {
            span.now = Some(revision);
        }
    }

    /// Decides on the files of a page, except the last if the listing `goes_on`. Returns those that
    /// stay as they are.
    pub(super) fn end_page(&mut self, goes_on: bool) -> Vec<Bytes> {
        let mut unchanged = Vec::new();
        while self.open.len() > usize::from(goes_on)
            && let Some((key, span)) = self.open.pop_first()
        {
            self.has_existed |= span.then().is_some();
            for dir in directories_above(&key) {
                let above = self.directories.entry(dir).or_default();
                above.had_content |= span.then().is_some();
                above.has_content |= span.now().is_some();
            }
            if span.now.as_ref().is_some_and(|now| now.made > self.time) {
                self.touched.push(key.clone());
            }
            if span.needs_change(self.deletes) {
                self.files.insert(key, span);
            } else if span.now().is_some() {
                unchanged.push(key);
            }
        }
        self.has_existed |= !goes_on && self.directories.values().any(|span| span.then().is_some());
        unchanged
    }

    /// Returns the records of the directories that have been removed since the time.
    pub(super) fn records(&self) -> impl Iterator<Item = &Revision> {
        self.directories.values().filter_map(|span| span.record.as_ref())
    }

    /// Returns whether the file `key` would come back beside a directory of the same name.
    pub(super) fn is_blocked(&self, key: &Bytes) -> bool {
        let dir = self.directories.get(&[key, &b"/"[..]].concat()[..]);
        dir.is_some_and(|dir| dir.has_content || dir.now().is_some())
            && self.files.get(key).is_some_and(|file| file.then().is_some())
    }

    /// Leaves a file as it is.
    pub(super) fn skip(&mut self, key: &Bytes) {
        self.files.remove(key);
    }

    /// Returns the keys to change. A directory above `top` only comes back if it is gone.
    pub(super) fn finish(mut self, top: &Bytes) -> BTreeMap<Bytes, Span> {
        for (key, mut span) in self.directories {
            let is_above = key.len() < top.len();
            span.had_content |= is_above;
            if span.then().is_none() {
                span.then = span.record.take();
            }
            if span.needs_change(self.deletes) && !(is_above && span.now().is_some()) {
                self.files.insert(key, span);
            }
        }
        self.files
    }
}
