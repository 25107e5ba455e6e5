//! The history of one master: records by series and time, within a fixed budget.
//!
//! The records are on disk, and only their index is in memory. Masters copy each other's changes,
//! and the heavier of two records with the same key wins. So they agree in the end, whatever the
//! order of copying, and the Raft log carries none of it.

use super::frames::{DAY_US, LEVELS};
use crate::raft::LocalTable;
use efc_common::Result;
use efc_proto::telemetry::{HistoryChanges, HistoryCursor, HistoryRecord};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

/// The size of all records together.
const BUDGET_BYTES: u64 = 56 << 20;
/// One answer to another master carries about this much.
const COPY_BYTES: u64 = 1 << 20;

/// A kind of record. The number of a frame series is an index into [`LEVELS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Series {
    /// Frames with a row for each workload.
    Workloads(usize),
    /// Frames with a row for each dataset.
    Datasets(usize),
    /// What operators changed. A flood of other events must not push these out.
    Changes,
    /// All other events.
    Events,
    /// Jobs that somebody asked for.
    Jobs,
    /// Measurements that the dashboard starts by itself.
    Surveys,
}

impl Series {
    fn all() -> impl Iterator<Item = Series> {
        let frames = (0..LEVELS.len()).flat_map(|level| [Series::Workloads(level), Series::Datasets(level)]);
        [Series::Changes, Series::Events, Series::Jobs, Series::Surveys].into_iter().chain(frames)
    }

    /// Its number on disk and on the wire.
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

    /// The start of its oldest record to keep, and the largest number of records.
    fn limits(self, now: u64) -> (u64, usize) {
        let (age, count) = match self {
            Series::Workloads(level) | Series::Datasets(level) => {
                (LEVELS[level].keep_us + LEVELS[level].span_us, usize::MAX)
            }
            Series::Changes | Series::Events => (30 * DAY_US, 5000),
            Series::Jobs | Series::Surveys => (30 * DAY_US, 1000),
        };
        (now.saturating_sub(age), count)
    }

    /// Frames from this time on are in no coarser frame yet, so the budget must not evict them.
    /// Other records are limited by their number.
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
    /// Series of later versions are not wanted.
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

    /// The series whose oldest record has to go. Over budget that is the largest one, so a large
    /// cluster loses old detail about single workloads long before anything else. A small series
    /// is never evicted, so a flood of labels cannot erase it.
    fn victim(&self, now: u64, budget: u64) -> Option<Series> {
        let of = |series: &Series| &self.series[series.number()];
        let starts_before = |series: &Series, time| of(series).records.range(..time).next().is_some();
        let expired =
            Series::all().find(|s| starts_before(s, s.limits(now).0) || of(s).records.len() > s.limits(now).1);
        let evictable = Series::all()
            .filter(|s| self.bytes() > budget && of(s).bytes > budget / 16 && starts_before(s, s.needed_from(now)));
        // The daily frames are the last copy of a workload's counts, so they get a larger share.
        let is_detail = |s: &Series| matches!(s, Series::Workloads(level) if level + 1 < LEVELS.len());
        expired.or_else(|| evictable.max_by_key(|s| of(s).bytes * if is_detail(s) { 4 } else { 1 }))
    }
}

/// The history of one master. All calls block.
pub struct History {
    table: LocalTable,
    index: Mutex<HistoryIndex>,
    boot: u64,
    pub(super) budget: u64,
}

/// Time comes first, so the database appends at one end and deletes near the other.
fn key(series: usize, at_us: u64) -> Vec<u8> {
    [&at_us.to_be_bytes()[..], &[series as u8]].concat()
}

impl History {
    /// Opens the history in the data directory of a master that is not running.
    ///
    /// # Errors
    /// Those of the database.
    pub fn open(dir: &Path, node: u64) -> Result<History> {
        History::load(LocalTable::open(dir, node)?)
    }

    pub(crate) fn load(table: LocalTable) -> Result<History> {
        let mut index = HistoryIndex { series: Series::all().map(|_| SeriesIndex::default()).collect(), changes: 0 };
        table.scan(|bytes| HistoryRecord::decode(bytes).iter().for_each(|record| index.insert(record)))?;
        Ok(History { table, index: Mutex::new(index), boot: rand::random(), budget: BUDGET_BYTES })
    }

    /// The size of all records.
    pub fn bytes(&self) -> u64 {
        self.index.lock().bytes()
    }

    /// Stores a record, unless a heavier one has its key.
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

    /// The value of a record.
    pub(crate) fn get<T: Message + Default>(&self, series: Series, at_us: u64) -> Result<Option<T>> {
        Ok(self.record(series, at_us)?.and_then(|record| T::decode(record.value).ok()))
    }

    /// The values of two series together, newest first.
    pub(crate) fn newest_first<T: Message + Default>(&self, both: [Series; 2]) -> Result<Vec<T>> {
        let keys = both.into_iter().flat_map(|s| self.weights(s, 0..u64::MAX).into_keys().map(move |at| (s, at)));
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(|(_, at)| std::cmp::Reverse(*at));
        keys.into_iter().filter_map(|(series, at)| self.get(series, at).transpose()).collect()
    }

    /// The weights of the records within `times`, by time.
    pub(crate) fn weights(&self, series: Series, times: Range<u64>) -> BTreeMap<u64, u64> {
        self.index.lock().series[series.number()].records.range(times).map(|(at, r)| (*at, r.weight)).collect()
    }

    /// Deletes what is too old at `now` (Unix microseconds), and what is over budget.
    ///
    /// # Errors
    /// Those of the database.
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

    /// The next records that changed after `cursor`. A cursor from before a restart gets them all.
    pub(crate) fn changes(&self, cursor: HistoryCursor) -> Result<HistoryChanges> {
        let mut next =
            HistoryCursor { boot: self.boot, change: if cursor.boot == self.boot { cursor.change } else { 0 } };
        let mut changed = Vec::new();
        for (number, series) in self.index.lock().series.iter().enumerate() {
            let newer = series.records.iter().filter(|(_, r)| r.change > next.change);
            changed.extend(newer.map(|(at_us, r)| (r.change, number, *at_us, r.bytes)));
        }
        changed.sort_unstable();
        let (mut records, mut total) = (Vec::new(), 0);
        for (change, series, at_us, bytes) in changed {
            records.extend(self.read(series, at_us)?);
            (next.change, total) = (change, total + bytes);
            if total >= COPY_BYTES {
                break;
            }
        }
        Ok(HistoryChanges { records, next: Some(next) })
    }
}
