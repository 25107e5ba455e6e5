//! Remembers how the kernel reads each open large file of a read-only mount (decision 0056).
//!
//! The kernel reads an open inode either through its page cache or from one backing file. An open
//! that disagrees fails with EIO. The first open therefore chooses for all others until the last
//! close, and the journal tells a successor.

use crate::journal::Journal;
use efc_proto::state;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A backing file that the kernel knows.
#[derive(Clone)]
pub(crate) struct OpenBacking {
    pub(crate) id: u32,
    /// It is `None` if the supervisor has lost the descriptor.
    pub(crate) file: Option<Arc<File>>,
}

#[derive(Default)]
struct Tables {
    /// The node id of each handle.
    handles: HashMap<u64, u64>,
    /// The number of handles of each node, and what they read instead of the page cache.
    nodes: HashMap<u64, (u32, Option<OpenBacking>)>,
}

impl Tables {
    fn insert(&mut self, fh: u64, node: u64, choose: impl FnOnce() -> Option<OpenBacking>) -> Option<OpenBacking> {
        let (count, backing) = self.nodes.entry(node).or_insert_with(|| (0, choose()));
        *count += u32::from(self.handles.insert(fh, node).is_none());
        backing.clone()
    }

    fn record(&self, fh: u64, node: u64) -> state::Handle {
        let backing = self.nodes.get(&node).and_then(|(_, backing)| backing.as_ref()).map_or(0, |open| open.id);
        state::Handle { fh, node, backing, ..Default::default() }
    }
}

/// The handles of large files, each of which is the id of its OPEN. A resent request thus changes
/// nothing.
pub(crate) struct OpenModes {
    tables: Mutex<Tables>,
    journal: Option<Arc<Journal>>,
    has_ended: AtomicBool,
}

impl OpenModes {
    pub(crate) fn new(journal: Option<Arc<Journal>>) -> OpenModes {
        OpenModes { tables: Mutex::default(), journal, has_ended: AtomicBool::new(false) }
    }

    /// Returns `None` if `node` is closed, and otherwise its backing file, if it has one.
    pub(crate) fn of(&self, node: u64) -> Option<Option<OpenBacking>> {
        self.tables.lock().nodes.get(&node).map(|(_, backing)| backing.clone())
    }

    /// Adds a handle, and returns its backing file. The first handle of `node` may `choose` one.
    pub(crate) fn open(&self, fh: u64, node: u64, choose: impl FnOnce() -> Option<OpenBacking>) -> Option<OpenBacking> {
        let _changing = self.journal.as_ref().map(|journal| journal.changing());
        let mut tables = self.tables.lock();
        let backing = tables.insert(fh, node, choose);
        if let Some(journal) = &self.journal {
            journal.opened(&tables.record(fh, node));
        }
        backing
    }

    /// Removes a handle. If it was the last one of a backing file, calls `on_last` with the node id
    /// before any further open, and returns the file's id.
    pub(crate) fn close(&self, fh: u64, on_last: impl FnOnce(u64)) -> Option<u32> {
        let _changing = self.journal.as_ref().map(|journal| journal.changing());
        let mut tables = self.tables.lock();
        let node = tables.handles.remove(&fh)?;
        if let Some(journal) = &self.journal {
            journal.closed(fh);
        }
        let (count, _) = tables.nodes.get_mut(&node)?;
        *count -= 1;
        if *count != 0 {
            return None;
        }
        let (_, backing) = tables.nodes.remove(&node)?;
        backing.map(|open| open.id).inspect(|_| on_last(node))
    }

    /// Returns whether no large file is open.
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.lock().nodes.is_empty()
    }

    /// Returns the ids of the backing files in use.
    pub(crate) fn backing_ids(&self) -> Vec<u32> {
        self.tables.lock().nodes.values().filter_map(|(_, backing)| Some(backing.as_ref()?.id)).collect()
    }

    /// Returns whether the kernel has been told to send no more opens.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(SeqCst)
    }

    /// Records that the kernel is about to be told so, unless a large file is open.
    pub(crate) fn end(&self) {
        let _changing = self.journal.as_ref().map(|journal| journal.changing());
        let tables = self.tables.lock();
        if tables.nodes.is_empty()
            && !self.has_ended.swap(true, SeqCst)
            && let Some(journal) = &self.journal
        {
            journal.ended_opens();
        }
    }

    /// Returns the journal's records of all handles.
    pub(crate) fn checkpoint(&self) -> Vec<state::Handle> {
        let tables = self.tables.lock();
        tables.handles.iter().map(|(fh, node)| tables.record(*fh, *node)).collect()
    }

    /// Restores the predecessor's state. `file` yields the kept descriptor of a node.
    pub(crate) fn restore(&self, state: &state::Checkpoint, mut file: impl FnMut(u64) -> Option<File>) {
        self.has_ended.store(state.has_ended_opens, SeqCst);
        for &state::Handle { fh, node, backing: id, .. } in &state.handles {
            self.tables
                .lock()
                .insert(fh, node, || (id != 0).then(|| OpenBacking { id, file: file(node).map(Arc::new) }));
        }
    }
}
