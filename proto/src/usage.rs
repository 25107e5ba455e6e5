//! Counters by workload, in memory and as a [`UsageTable`].
//!
//! Thousands of workloads share a few hundred label values, so both forms store each value once.

use crate::telemetry::{Stages, UsageTable};
use efc_common::usage::{LABELS, Usage, Workload};
use efc_common::{Error, Kind, Result};
use foldhash::HashMap;
use prost::Message;

const ROW_WIDTH: usize = LABELS.len() + Usage::WIDTH;

/// Chooses rows by their labels.
#[derive(Debug, Clone, Copy)]
pub struct RowFilter<'a> {
    /// The value that each of [`LABELS`] must have. An empty one matches all.
    pub exact: [&'a str; LABELS.len()],
    /// Some label must contain this, or `NAMESPACE/POD` must begin with it.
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
    /// [`Kind::Corrupt`] if the bytes are not one.
    pub fn parse(bytes: &[u8]) -> Result<UsageTable> {
        Self::decode(bytes).map_err(|e| Error::new(Kind::Corrupt, "a usage table does not parse").caused_by(e))
    }

    /// Its rows. Malformed ones are skipped.
    pub fn rows(&self) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        self.matching(RowFilter::ALL)
    }

    /// The rows that match a filter.
    pub fn matching(&self, filter: RowFilter<'_>) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        // There are far fewer strings than labels, so each string is searched only once.
        let has_text: Vec<bool> = self.strings.iter().map(|string| string.contains(filter.text)).collect();
        let pod = filter.text.split_once('/');
        self.cells.chunks_exact((self.width as usize).max(LABELS.len())).filter_map(move |row| {
            let (indexes, values) = row.split_at(LABELS.len());
            let mut labels = [""; LABELS.len()];
            for ((label, index), wanted) in labels.iter_mut().zip(indexes).zip(filter.exact) {
                *label =
                    self.strings.get(usize::try_from(*index).ok()?).filter(|s| wanted.is_empty() || *s == wanted)?;
            }
            let w = Workload::from_labels(labels);
            let is_match = indexes.iter().any(|index| has_text[*index as usize])
                || pod.is_some_and(|(namespace, pod)| w.namespace == namespace && w.pod.starts_with(pod));
            let mut usage = is_match.then(Usage::default)?;
            usage.counters().into_iter().zip(values).for_each(|(counter, value)| *counter = *value);
            Some((w, usage))
        })
    }
}

/// Adds up counters by workload, in bounded memory.
///
/// Once it has [`UsageSums::ROWS_MAX`] rows or very long labels, further workloads keep only
/// their dataset. With too many datasets they lose that too. The grand total is always exact.
#[derive(Debug, Default)]
pub struct UsageSums {
    strings: Vec<String>,
    string_bytes: usize,
    indexes: HashMap<String, u32>,
    rows: HashMap<Workload<u32>, Usage>,
}

impl UsageSums {
    /// The number of workloads that are kept apart.
    pub const ROWS_MAX: usize = 6000;
    const STRING_BYTES_MAX: usize = 512 << 10;
    const DATASETS_MAX: usize = 1000;

    /// Adds to the row of a workload.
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

    /// Whether it has a row for this workload.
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

    /// Whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Its rows, in any order.
    pub fn rows(&self) -> impl Iterator<Item = (Workload<&str>, Usage)> {
        self.rows.iter().map(|(key, usage)| (key.map(|index| self.strings[*index as usize].as_str()), *usage))
    }

    /// The sum of all rows.
    pub fn total(&self) -> Usage {
        let mut total = Usage::default();
        self.rows.values().for_each(|usage| total += *usage);
        total
    }

    /// The form in which it is sent and stored. The workloads that waited longest come first, so
    /// they are the ones that stay apart when tables are added up.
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
        rows.into_iter().for_each(|(workload, usage)| sums.add(workload, usage));
        sums
    }
}

impl Stages {
    /// The names of the stages, in the order of [`Stages::times`].
    pub const TITLES: [&str; 7] = ["Kernel queue", "Client", "Ring", "Worker memory", "Disk", "Origin", "Retries"];

    /// The time in each stage, in microseconds.
    pub fn times(&self) -> [u64; 7] {
        [self.kernel_us, self.client_us, self.ring_us, self.memory_us, self.disk_us, self.origin_us, self.retries_us]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[test]
    fn totals_stay_exact_when_there_are_too_many_workloads() {
        let (mut sums, mut one) = (UsageSums::default(), Usage::default());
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
        fn a_table_keeps_its_row(labels: [String; 6], counters: [u64; Usage::WIDTH]) {
            let (workload, mut usage) = (Workload::from_labels(labels), Usage::default());
            usage.counters().into_iter().zip(counters).for_each(|(counter, value)| *counter = value);
            let row = (workload.map(String::as_str), usage);
            let table = UsageTable::parse(&UsageSums::from_iter([row]).into_table().encode_to_vec())?;
            prop_assert_eq!(table.rows().collect::<Vec<_>>(), [row]);
        }

        #[test]
        fn a_malformed_table_yields_only_its_own_labels(width in 0u32..40, cells in vec(0u64..3, 0..100)) {
            let table = UsageTable { strings: vec!["a".into(), "a".into()], width, cells };
            prop_assert!(table.rows().all(|(workload, _)| workload.labels() == [&"a"; 6]));
        }
    }
}
