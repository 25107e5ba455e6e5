//! Per-workload usage counters for the dashboard.
//!
//! A workload is a combination of labels, such as dataset, namespace and pod. [`UsageSums`]
//! accumulates the counters in memory, and [`UsageTable`] is the form in which they are sent and
//! stored. Thousands of workloads share a few hundred label values, so both forms store each value
//! only once.

use crate::telemetry::{Backlog, CallSample, Stages, UsageTable};
use efc_common::units::{show_bytes, show_micros};
use efc_common::usage::{LABELS, Usage, Workload};
use efc_common::{Error, Kind, Result};
use foldhash::HashMap;
use prost::Message;
use std::fmt;

const ROW_WIDTH: usize = LABELS.len() + Usage::WIDTH;

/// Selects rows by their labels.
#[derive(Debug, Clone, Copy)]
pub struct RowFilter<'a> {
    /// The required value for each of [`LABELS`]. An empty string matches any value.
    pub exact: [&'a str; LABELS.len()],
    /// Search text, in any case. A label must contain it, or `NAMESPACE/POD` must start with it.
    pub text: &'a str,
}

impl RowFilter<'_> {
    /// Matches every row.
    pub const ALL: Self = RowFilter { exact: [""; LABELS.len()], text: "" };
}

impl UsageTable {
    /// Decodes a table.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the bytes are not a valid table.
    pub fn parse(bytes: &[u8]) -> Result<UsageTable> {
        Self::decode(bytes).map_err(|e| Error::new(Kind::Corrupt, "cannot decode a usage table").caused_by(e))
    }

    /// Returns all rows, skipping malformed ones.
    pub fn rows(&self) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        self.matching(RowFilter::ALL)
    }

    /// Returns the rows that match `filter`.
    pub fn matching(&self, filter: RowFilter<'_>) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        // Many rows share the same strings, so search each string only once.
        let text = filter.text.to_lowercase();
        let has_text = Vec::from_iter(self.strings.iter().map(|s| text.is_empty() || s.to_lowercase().contains(&text)));
        let pod = text.split_once('/').map(|(namespace, pod)| (namespace.to_string(), pod.to_string()));
        self.cells.chunks_exact((self.width as usize).max(LABELS.len())).filter_map(move |row| {
            let (indexes, values) = row.split_at(LABELS.len());
            let mut labels = [""; LABELS.len()];
            for ((label, index), wanted) in labels.iter_mut().zip(indexes).zip(filter.exact) {
                *label =
                    self.strings.get(usize::try_from(*index).ok()?).filter(|s| wanted.is_empty() || *s == wanted)?;
            }
            let w = Workload::from_labels(labels);
            let is_match = indexes.iter().any(|index| has_text[*index as usize])
                || pod.as_ref().is_some_and(|(namespace, pod)| w.namespace == namespace && w.pod.starts_with(pod));
            let mut usage = is_match.then(Usage::default)?;
            for (counter, value) in usage.counters().into_iter().zip(values) {
                *counter = *value;
            }
            Some((w, usage))
        })
    }
}

/// Sums counters per workload in bounded memory.
///
/// Once there are [`UsageSums::ROWS_MAX`] rows or the labels use too much memory, new workloads are
/// merged into one row per dataset. If there are also too many datasets, further ones are merged
/// into a single unlabelled row. The grand total is always exact.
#[derive(Debug, Default)]
pub struct UsageSums {
    strings: Vec<String>,
    string_bytes: usize,
    indexes: HashMap<String, u32>,
    rows: HashMap<Workload<u32>, Usage>,
}

impl UsageSums {
    /// The maximum number of workloads that get their own row.
    pub const ROWS_MAX: usize = 6000;
    const STRING_BYTES_MAX: usize = 512 << 10;
    const DATASETS_MAX: usize = 1000;

    /// Adds `usage` to a workload's row.
    pub fn add(&mut self, mut workload: Workload<&str>, usage: Usage) {
        if (self.rows.len() >= Self::ROWS_MAX || self.string_bytes >= Self::STRING_BYTES_MAX)
            && !self.contains(workload)
        {
            workload = Workload { dataset: workload.dataset, ..Workload::default() };
        }
        if self.rows.len() >= Self::ROWS_MAX + Self::DATASETS_MAX && !self.contains(workload) {
            workload = Workload::default();
        }
        let key = workload.map(|label| self.intern(label));
        *self.rows.entry(key).or_default() += usage;
    }

    /// Returns whether the workload has its own row.
    pub fn contains(&self, workload: Workload<&str>) -> bool {
        self.rows.contains_key(&workload.map(|label| self.indexes.get(*label).copied().unwrap_or(u32::MAX)))
    }

    fn intern(&mut self, label: &str) -> u32 {
        if let Some(index) = self.indexes.get(label) {
            return *index;
        }
        let index = self.strings.len() as u32;
        self.string_bytes += label.len();
        self.strings.push(label.into());
        self.indexes.insert(label.into(), index);
        index
    }

    /// Returns whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns all rows in arbitrary order.
    pub fn rows(&self) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        self.rows.iter().map(|(key, usage)| (key.map(|index| self.strings[*index as usize].as_str()), *usage))
    }

    /// Returns the sum of all rows.
    pub fn total(&self) -> Usage {
        let mut total = Usage::default();
        for usage in self.rows.values() {
            total += *usage;
        }
        total
    }

    /// Converts the sums to a table. Workloads with the longest wait time come first, so that they
    /// keep their own rows when tables are merged.
    pub fn into_table(self) -> UsageTable {
        let mut rows: Vec<_> = self.rows.into_iter().collect();
        rows.sort_by_cached_key(|(_, usage)| std::cmp::Reverse(usage.wait_us()));
        let mut cells = Vec::with_capacity(rows.len() * ROW_WIDTH);
        for (key, mut usage) in rows {
            cells.extend(key.labels().map(|index| u64::from(*index)));
            cells.extend(usage.counters().map(|counter| *counter));
        }
        UsageTable { strings: self.strings, width: ROW_WIDTH as u32, cells }
    }
}

impl<'a> FromIterator<(Workload<&'a str>, Usage)> for UsageSums {
    fn from_iter<I: IntoIterator<Item = (Workload<&'a str>, Usage)>>(rows: I) -> Self {
        let mut sums = UsageSums::default();
        for (workload, usage) in rows {
            sums.add(workload, usage);
        }
        sums
    }
}

impl Stages {
    /// The names of the stages of a read, in the order of [`Stages::times`].
    pub const TITLES: [&str; 7] = ["Kernel queue", "Client", "Ring", "Worker memory", "Disk", "Origin", "Retries"];

    /// Returns the time spent in each stage, in microseconds.
    pub fn times(&self) -> [u64; 7] {
        [self.kernel_us, self.client_us, self.ring_us, self.memory_us, self.disk_us, self.origin_us, self.retries_us]
    }
}

impl CallSample {
    /// Returns the pod that made the call, or else its thread.
    pub fn caller(&self) -> String {
        match (self.pod.as_str(), self.thread) {
            ("", 0) => "unknown".into(),
            ("", thread) => format!("thread {thread}"),
            (pod, _) => pod.into(),
        }
    }

    /// Says whether the call has ended, and how.
    pub fn outcome(&self) -> String {
        match self.error.as_str() {
            _ if self.is_waiting => "still waiting".into(),
            "" => "done".into(),
            error => format!("failed ({error})"),
        }
    }
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = show_bytes(self.bytes);
        let age = show_micros(self.age_us);
        write!(f, "Dirty files: {}. The origin lacks {bytes}, and the oldest change is {age} old.", self.files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[test]
    fn totals_stay_exact_when_there_are_too_many_workloads() {
        let mut sums = UsageSums::default();
        let mut one = Usage::default();
        one.errors = 1;
        for i in 0..20_000 {
            sums.add(Workload { dataset: &format!("d{}", i % 2000), pod: &format!("p{i}"), ..Default::default() }, one);
        }
        assert_eq!(sums.total().errors, 20_000);
        assert_eq!(sums.rows().count(), UsageSums::ROWS_MAX + UsageSums::DATASETS_MAX + 1);
    }

    #[test]
    fn a_filter_matches_text_pods_and_whole_labels() {
        let row = |(namespace, pod)| (Workload { namespace, pod, ..Workload::default() }, Usage::default());
        let table = UsageSums::from_iter([("a", "job-1"), ("a", "job-12"), ("b", "job-2")].map(row)).into_table();
        let count = |text| table.matching(RowFilter { text, ..RowFilter::ALL }).count();
        assert_eq!(["", "2", "b/job", "b/job-1"].map(count), [3, 2, 1, 0]);
        let exact = LABELS.map(|name| if name == "pod" { "job-1" } else { "" });
        assert_eq!(table.matching(RowFilter { exact, text: "job" }).count(), 1);
    }

    proptest! {
        #[test]
        fn row_round_trips_through_an_encoded_table(labels: [String; 6], counters: [u64; Usage::WIDTH]) {
            let workload = Workload::from_labels(labels);
            let mut usage = Usage::default();
            usage.counters().into_iter().zip(counters).for_each(|(counter, value)| *counter = value);
            let row = (workload.map(String::as_str), usage);
            let table = UsageTable::parse(&UsageSums::from_iter([row]).into_table().encode_to_vec())?;
            prop_assert_eq!(table.rows().collect::<Vec<_>>(), [row]);
        }

        #[test]
        fn rows_with_out_of_range_label_indexes_are_skipped(width in 0u32..40, cells in vec(0u64..3, 0..100)) {
            let table = UsageTable { strings: vec!["a".into(), "a".into()], width, cells };
            prop_assert!(table.rows().all(|(workload, _)| workload.labels() == [&"a"; 6]));
        }
    }
}
