//! Stores the dashboard's history on one master, within a fixed size budget.
//!
//! A record is an event, a job or a *frame* (the usage counters for one time span). It is keyed by
//! its series and time. Records are stored on disk, and only their index is in memory.
//!
//! The history bypasses the Raft log. Instead, masters copy each other's changes. Each record has a
//! *weight* that grows as it becomes more complete or more recent, and the higher weight wins for a
//! given key. All masters therefore converge, regardless of the order of copying.

use super::frames::{DAY_US, LEVELS};
use crate::raft::LocalTable;
use efc_common::Result;
use efc_proto::telemetry::{HistoryChanges, HistoryCursor, HistoryRecord};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use tokio::sync::watch;

/// The limit on the total size of all records.
const BUDGET_BYTES: u64 = 56 << 20;
/// The approximate size of one batch of records sent to another master.
const COPY_BYTES: u64 = 1 << 20;

/// A kind of record. For frames, the field selects the resolution as an index into [`LEVELS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Series {
    /// Frames with a row for each workload.
    Workloads(usize),
    /// Frames with a row for each dataset.
    Datasets(usize),
    /// Changes made by operators. They are separate so that a flood of other events cannot evict
    /// them.
    Changes,
    /// All other events.
    Events,
    /// Jobs that a user started.
    Jobs,
    /// Holds nothing. Its number is taken, because stored histories have records under it.
    Surveys,
}

impl Series {
    fn all() -> impl Iterator<Item = Series> {
        let frames = (0..LEVELS.len()).flat_map(|level| [Series::Workloads(level), Series::Datasets(level)]);
        [Series::Changes, Series::Events, Series::Jobs, Series::Surveys].into_iter().chain(frames)
    }

    /// Returns the number that identifies the series on disk and on the wire.
    fn number(self) -> usize {
        match self {
            Series::Changes => 0,
            Series::Events => 1,
            Series::Jobs => 2,
            Series::Surveys => 3,
            Series::Workloads(level) => 4 + 2 * level,
            Series::Datasets(level) => 5 + 2 * level,
        }
    }

    /// Returns the time of the oldest record to keep, and the maximum number of records.
    fn limits(self, now: u64) -> (u64, usize) {
        let (age, count) = match self {
            Series::Workloads(level) | Series::Datasets(level) => {
                (LEVELS[level].keep_us + LEVELS[level].span_us, usize::MAX)
            }
            Series::Changes | Series::Events => (30 * DAY_US, 5000),
            Series::Jobs => (30 * DAY_US, 1000),
            Series::Surveys => (0, 0),
        };
        (now.saturating_sub(age), count)
    }

    /// Returns a cutoff time. Records at or after that time must not be evicted to meet the budget.
    ///
    /// Frames are protected until they have been summed into a coarser level. Other records are
    /// always protected, because their number is limited.
    fn needed_from(self, now: u64) -> u64 {
        match self {
            Series::Workloads(level) | Series::Datasets(level) => {
                LEVELS.get(level + 1).map_or(now, |coarser| coarser.start_of(now))
            }
            _ => 0,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Indexed {
    weight: u64,
    bytes: u64,
    change: u64,
}

#[derive(Default)]
struct SeriesIndex {
    records: BTreeMap<u64, Indexed>,
    bytes: u64,
}

struct HistoryIndex {
    series: Vec<SeriesIndex>,
    changes: u64,
}

impl HistoryIndex {
    /// Returns whether `record` is new or outweighs the stored one. Unknown series from newer
    /// versions are ignored.
    fn wants(&self, record: &HistoryRecord) -> bool {
        let is_lighter = |had: &Indexed| (had.weight, had.bytes) < (record.weight, record.encoded_len() as u64);
        self.series.get(record.series as usize).is_some_and(|s| s.records.get(&record.at_us).is_none_or(is_lighter))
    }

    fn insert(&mut self, record: &HistoryRecord) {
        let Some(series) = self.series.get_mut(record.series as usize) else { return };
        self.changes += 1;
        let new = Indexed { weight: record.weight, bytes: record.encoded_len() as u64, change: self.changes };
        series.bytes += new.bytes;
        series.bytes -= series.records.insert(record.at_us, new).map_or(0, |old| old.bytes);
    }

    fn bytes(&self) -> u64 {
        self.series.iter().map(|s| s.bytes).sum()
    }

    /// Returns the series whose oldest record should be deleted next, if any.
    ///
    /// Expired records go first. If the history is over budget, the largest series is next. In a
    /// large cluster, the per-workload frames are by far the largest, so they shrink first. A
    /// series below 1/16 of the budget is exempt, so that a flood of new workloads cannot erase it.
    fn victim(&self, now: u64, budget: u64) -> Option<Series> {
        let of = |series: &Series| &self.series[series.number()];
        let starts_before = |series: &Series, time| of(series).records.range(..time).next().is_some();
        let expired =
            Series::all().find(|s| starts_before(s, s.limits(now).0) || of(s).records.len() > s.limits(now).1);
        let evictable = Series::all()
            .filter(|s| self.bytes() > budget && of(s).bytes > budget / 16 && starts_before(s, s.needed_from(now)));
        // The daily frames are the last copy of a workload's counts, so they should survive
        // longest. The finer per-workload series therefore count as four times their size.
        let is_detail = |s: &Series| matches!(s, Series::Workloads(level) if level + 1 < LEVELS.len());
        expired.or_else(|| evictable.max_by_key(|s| of(s).bytes * if is_detail(s) { 4 } else { 1 }))
    }
}

/// One master's copy of the history. Its methods block on disk I/O.
pub struct History {
    table: LocalTable,
    index: Mutex<HistoryIndex>,
    /// A random id of this process, used to detect cursors from before a restart.
    boot: u64,
    /// The last change that another master is known to have copied.
    copied: watch::Sender<u64>,
    pub(super) budget: u64,
}

/// Returns the database key of a record. The time comes first, so that inserts happen at one end of
/// the key space and deletes near the other.
fn key(series: usize, at_us: u64) -> Vec<u8> {
    [&at_us.to_be_bytes()[..], &[series as u8]].concat()
}

impl History {
    /// Opens the history in the data directory of a master that is not running.
    ///
    /// # Errors
    /// Fails if the database cannot be opened or read.
    pub fn open(dir: &Path, node: u64) -> Result<History> {
        History::load(LocalTable::open(dir, node)?)
    }

    pub(crate) fn load(table: LocalTable) -> Result<History> {
        let mut index = HistoryIndex { series: Series::all().map(|_| SeriesIndex::default()).collect(), changes: 0 };
        table.scan(|bytes| {
            if let Ok(record) = HistoryRecord::decode(bytes) {
                index.insert(&record);
            }
        })?;
        Ok(History {
            table,
            index: Mutex::new(index),
            boot: rand::random(),
            copied: watch::Sender::new(0),
            budget: BUDGET_BYTES,
        })
    }

    /// Returns the total size of all records.
    pub fn bytes(&self) -> u64 {
        self.index.lock().bytes()
    }

    /// Stores a record, unless the existing record with its key outweighs it.
    pub(crate) fn merge(&self, record: &HistoryRecord) -> Result<()> {
        let mut index = self.index.lock();
        if index.wants(record) {
            self.table.set(&key(record.series as usize, record.at_us), Some(&record.encode_to_vec()))?;
            index.insert(record);
        }
        Ok(())
    }

    pub(crate) fn put(&self, series: Series, at_us: u64, weight: u64, value: &impl Message) -> Result<()> {
        self.merge(&HistoryRecord {
            series: series.number() as u32,
            at_us,
            weight,
            value: value.encode_to_vec().into(),
        })
    }

    fn read(&self, series: usize, at_us: u64) -> Result<Option<HistoryRecord>> {
        Ok(self.table.get(&key(series, at_us))?.and_then(|bytes| HistoryRecord::decode(bytes::Bytes::from(bytes)).ok()))
    }

    pub(crate) fn record(&self, series: Series, at_us: u64) -> Result<Option<HistoryRecord>> {
        self.read(series.number(), at_us)
    }

    /// Reads and decodes the value of a record.
    pub(crate) fn get<T: Message + Default>(&self, series: Series, at_us: u64) -> Result<Option<T>> {
        Ok(self.record(series, at_us)?.and_then(|record| T::decode(record.value).ok()))
    }

    /// Returns the values of several series in one list, newest first.
    pub(crate) fn newest_first<T: Message + Default>(&self, all: impl IntoIterator<Item = Series>) -> Result<Vec<T>> {
        let keys = all.into_iter().flat_map(|s| self.weights(s, 0..u64::MAX).into_keys().map(move |at| (s, at)));
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(|(_, at)| std::cmp::Reverse(*at));
        keys.into_iter().filter_map(|(series, at)| self.get(series, at).transpose()).collect()
    }

    /// Returns the weights of the records within `times`, keyed by time.
    pub(crate) fn weights(&self, series: Series, times: Range<u64>) -> BTreeMap<u64, u64> {
        self.index.lock().series[series.number()].records.range(times).map(|(at, r)| (*at, r.weight)).collect()
    }

    /// Deletes the records that have expired by `now` (Unix microseconds) or that exceed the
    /// budget.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub fn trim(&self, now: u64) -> Result<()> {
        let mut index = self.index.lock();
        while let Some(victim) = index.victim(now, self.budget) {
            let series = &mut index.series[victim.number()];
            if let Some((at_us, oldest)) = series.records.pop_first() {
                series.bytes -= oldest.bytes;
                self.table.set(&key(victim.number(), at_us), None)?;
            }
        }
        Ok(())
    }

    /// Waits until another master has copied all changes so far.
    pub(super) async fn await_copy(&self) {
        let latest = self.index.lock().changes;
        // The sender lives as long as `self`.
        let _ = self.copied.subscribe().wait_for(|copied| *copied >= latest).await;
    }

    /// Returns the next batch of records that changed after `cursor`. A cursor from before a
    /// restart starts over from the beginning.
    pub(crate) fn changes(&self, cursor: HistoryCursor) -> Result<HistoryChanges> {
        let mut next =
            HistoryCursor { boot: self.boot, change: if cursor.boot == self.boot { cursor.change } else { 0 } };
        self.copied.send_modify(|copied| *copied = next.change.max(*copied));
        let mut changed = Vec::new();
        for (number, series) in self.index.lock().series.iter().enumerate() {
            let newer = series.records.iter().filter(|(_, r)| r.change > next.change);
            changed.extend(newer.map(|(at_us, r)| (r.change, number, *at_us, r.bytes)));
        }
        changed.sort_unstable();
        let mut records = Vec::new();
        let mut total = 0;
        for (change, series, at_us, bytes) in changed {
            records.extend(self.read(series, at_us)?);
            next.change = change;
            total += bytes;
            if total >= COPY_BYTES {
                break;
            }
        }
        Ok(HistoryChanges { records, next: Some(next) })
    }
}
