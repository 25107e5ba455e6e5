//! Keeps the log's operations and their data for the next mount process.
//!
//! The journal must never refer to missing data. Data is therefore written before its record, and
//! freed only after the removal of that record has been committed.

use super::op::{Operation, Window};
use crate::journal::Journal;
use crate::pending::slots::{Slots, slot_offset};
use crate::pending::staged_file::read_whole;
use bytes::Bytes;
use efc_common::{Error, Result};
use efc_proto::state::Deferred;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

pub(super) struct Records {
    pub(super) slots: Slots,
    /// It is not set without failover.
    pub(super) journal: OnceLock<Arc<Journal>>,
    /// A copy for snapshots, which cannot wait for the log's lock.
    pub(super) all: Mutex<BTreeMap<u64, Deferred>>,
}

/// The error of a change that was given up. It stays in the journal until it is dropped.
pub(super) struct Failure {
    pub(super) error: Error,
    pub(super) number: u64,
    pub(super) records: Arc<Records>,
}

impl Drop for Failure {
    fn drop(&mut self) {
        self.records.remove(self.number);
    }
}

impl Records {
    /// Adds or replaces a record. The reply to the request commits it.
    pub(super) fn put(&self, record: impl FnOnce() -> Deferred) {
        let Some(journal) = self.journal.get() else { return };
        let record = record();
        let _changing = journal.changing();
        journal.deferred(&record);
        self.all.lock().insert(record.number, record);
    }

    pub(super) fn remove(&self, number: u64) {
        let Some(journal) = self.journal.get() else { return };
        let _changing = journal.changing();
        if self.all.lock().remove(&number).is_some() {
            journal.sent(number);
        }
    }

    /// Commits the journal, and then frees the data of operations whose records have been removed.
    pub(super) fn commit(&self, ended: &[Operation]) {
        if let Some(Err(e)) = self.journal.get().map(|journal| journal.commit()) {
            return tracing::error!(error = %e, "cannot write the journal; a successor would repeat changes");
        }
        for window in ended.iter().filter_map(Operation::window) {
            self.slots.release(window.slot);
        }
    }

    /// Stores `data`, which belongs at `offset` in the file.
    pub(super) fn write(&self, window: &mut Window, offset: u64, data: &[u8]) -> Result<()> {
        let at = offset - window.start;
        self.slots.file.write_all_at(data, slot_offset(window.slot) + at)?;
        window.extents.write(at..at + data.len() as u64);
        Ok(())
    }

    /// Returns the written parts of the file's range `within`, each with its offset.
    pub(super) fn read(&self, window: &Window, within: &Range<u64>) -> Result<Vec<(u64, Bytes)>> {
        let ranges = window.ranges().map(|r| r.start.max(within.start)..r.end.min(within.end));
        let at = |offset: u64| slot_offset(window.slot) + (offset - window.start);
        let read = |r: Range<u64>| Ok((r.start, read_whole(&self.slots.file, at(r.start)..at(r.end))?.into()));
        ranges.filter(|r| r.start < r.end).map(read).collect()
    }
}
