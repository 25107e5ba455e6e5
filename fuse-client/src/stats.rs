//! The mount statistics that `efc stats` shows. They combine the mount process's metrics with the
//! workers' counters.

use crate::supervisor::channel::Event;
use efc_common::units::show_bytes;
use efc_common::usage::ReadTier;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Counters of one FUSE operation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OpStats {
    /// The number of completed requests.
    pub requests: u64,
    /// The number of requests that failed.
    pub errors: u64,
    /// The mean latency in microseconds.
    pub mean_us: f64,
}

/// Counters for the reads served by one tier.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TierStats {
    /// The number of chunks served.
    pub reads: u64,
    /// The number of bytes served.
    pub bytes: u64,
}

/// The counters reported by one worker.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkerStats {
    /// The worker's id.
    pub id: String,
    /// Bytes stored in all tiers.
    pub used_bytes: u64,
    /// The total capacity of all tiers.
    pub capacity_bytes: u64,
    /// Segment lookups that hit the cache.
    pub hits: u64,
    /// Segment lookups that missed the cache.
    pub misses: u64,
    /// Requests sent to the origin.
    pub origin_requests: u64,
    /// Bytes fetched from origins, including those that nobody has read yet.
    pub origin_bytes: u64,
    /// The worker's prefetches, if it could be queried.
    pub prefetch: Option<PrefetchStats>,
    /// The error, if the worker could not be queried.
    pub error: Option<String>,
}

/// What became of the data that a worker prefetched.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PrefetchStats {
    /// The total size of the files whose prefetch has started.
    pub fetched_bytes: u64,
    /// The part of `fetched_bytes` that has been read. Mounts report their reads with a delay.
    pub used_bytes: u64,
    /// The part of `fetched_bytes` that failed, was read after its eviction, or stayed unread for
    /// 30 to 60 minutes.
    pub wasted_bytes: u64,
}

/// Statistics of a mount.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Stats {
    /// The mountpoint.
    pub mountpoint: String,
    /// The `SOURCE` argument of the mount.
    pub source: String,
    /// The pid of the mount process.
    pub pid: u32,
    /// Seconds since the process started.
    pub uptime_s: u64,
    /// Counters for each FUSE operation.
    pub ops: BTreeMap<String, OpStats>,
    /// Counters for each tier: `client` (read-ahead), `local_worker`, `remote_worker` and `origin`.
    pub tiers: BTreeMap<String, TierStats>,
    /// Bytes that the kernel requested with READ. This excludes hits in the kernel's page cache.
    pub fuse_read_bytes: u64,
    /// The part of `fuse_read_bytes` that went straight from a local worker's memory to the kernel.
    pub fuse_spliced_bytes: u64,
    /// The READs from a local worker that needed no request.
    pub fuse_direct_reads: u64,
    /// The number of inodes that the kernel may reference.
    pub inodes: u64,
    /// The read memory budget, as (used bytes, total bytes, number of waits).
    pub budget: (u64, u64, u64),
    /// The number of held leases and of operations waiting for one. Only set for
    /// `consistency=strict`.
    pub leases: Option<(u64, u64)>,
    /// The epoch (version) of the ring that the mount uses to assign blocks to workers.
    pub ring_epoch: u64,
    /// Requests this process itself sent to the origin, by kind.
    pub origin_requests: BTreeMap<String, u64>,
    /// The directories whose listings were prefetched (`fetched`), and then entered (`used`).
    pub listings_ahead: BTreeMap<String, u64>,
    /// How many times the mount process has been replaced.
    pub takeovers: u64,
    /// The most recent replacement.
    pub last_takeover: Option<Event>,
    /// The counters of each worker.
    pub workers: Vec<WorkerStats>,
}

/// One sample of a Prometheus text exposition.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// The metric name.
    pub name: String,
    /// The label values by name.
    pub labels: BTreeMap<String, String>,
    /// The sample value.
    pub value: f64,
}

/// Parses the Prometheus text format, skipping malformed lines.
pub fn parse_exposition(text: &str) -> Vec<Sample> {
    let sample = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let value = value.parse().ok()?;
        let (name, labels) = match series.split_once('{') {
            Some((name, rest)) => (name, rest.strip_suffix('}')?),
            None => (series, ""),
        };
        let pair = |p: &str| p.split_once('=').map(|(k, v)| (k.to_string(), v.trim_matches('"').to_string()));
        let labels = labels.split(',').filter(|p| !p.is_empty()).filter_map(pair).collect();
        Some(Sample { name: name.into(), labels, value })
    };
    text.lines().filter(|l| !l.starts_with('#') && !l.is_empty()).filter_map(sample).collect()
}

impl Stats {
    /// Fills in the counters from this process's metrics, given in the Prometheus text format.
    pub fn absorb(&mut self, exposition: &str) {
        for s in parse_exposition(exposition) {
            let label = |k: &str| s.labels.get(k).cloned().unwrap_or_default();
            let n = s.value as u64;
            match s.name.as_str() {
                "efc_fuse_requests_total" => self.ops.entry(label("op")).or_default().requests += n,
                "efc_fuse_errors_total" => self.ops.entry(label("op")).or_default().errors += n,
                "efc_fuse_request_seconds_sum" => self.ops.entry(label("op")).or_default().mean_us += s.value * 1e6,
                "efc_read_hits_total" => self.tiers.entry(label("tier")).or_default().reads += n,
                "efc_read_bytes_total" => self.tiers.entry(label("tier")).or_default().bytes += n,
                "efc_fuse_read_bytes_total" => self.fuse_read_bytes = n,
                "efc_fuse_direct_reads_total" => self.fuse_direct_reads = n,
                "efc_fuse_spliced_bytes_total" => self.fuse_spliced_bytes = n,
                "efc_origin_requests_total" => *self.origin_requests.entry(label("kind")).or_default() += n,
                "efc_fuse_listings_ahead_total" => *self.listings_ahead.entry(label("outcome")).or_default() += n,
                "efc_ring_epoch" => self.ring_epoch = n,
                _ => {}
            }
        }
        for op in self.ops.values_mut().filter(|o| o.requests > 0) {
            op.mean_us /= op.requests as f64;
        }
    }

    /// Formats the statistics as a human-readable table.
    pub fn table(&self) -> String {
        let mut t = String::new();
        // Writing to a String cannot fail.
        let mut line = |text: String| {
            let _ = writeln!(t, "{text}");
        };
        line(format!("{} on {} (pid {}, up {} s)", self.source, self.mountpoint, self.pid, self.uptime_s));
        if let Some(e) = &self.last_takeover {
            let what = &e.what;
            let pause_ms = e.pause_ms;
            let n = self.takeovers;
            line(format!(
                "process replaced {n} times, the last time after a pause of {pause_ms} ms: {what} {}",
                e.text
            ));
        }
        line(format!("{:<16}{:>12}{:>14}{:>8}", "tier", "reads", "bytes", "share"));
        let of = |tier: ReadTier| self.tiers.get(tier.name()).cloned().unwrap_or_default();
        let total: u64 = ReadTier::FETCHED.map(|tier| of(tier).bytes).iter().sum();
        for (tier, s) in ReadTier::FETCHED.map(|tier| (tier.name(), of(tier))) {
            let share = if total == 0 { 0.0 } else { 100.0 * s.bytes as f64 / total as f64 };
            line(format!("{tier:<16}{:>12}{:>14}{share:>7.1}%", s.reads, show_bytes(s.bytes)));
        }
        line(format!(
            "kernel requested {}, and read-ahead had {} of it ready; reads from its page cache are not counted",
            show_bytes(self.fuse_read_bytes),
            show_bytes(of(ReadTier::Client).bytes)
        ));
        if let Some(fetched) = self.listings_ahead.get("fetched") {
            line(format!(
                "listed ahead: {fetched} directories, {} used",
                self.listings_ahead.get("used").unwrap_or(&0)
            ));
        }
        line(format!("{:<16}{:>12}{:>10}{:>12}", "operation", "requests", "errors", "mean us"));
        for (op, s) in self.ops.iter().filter(|(_, s)| s.requests > 0) {
            line(format!("{op:<16}{:>12}{:>10}{:>12.0}", s.requests, s.errors, s.mean_us));
        }
        for w in &self.workers {
            match &w.error {
                Some(e) => line(format!("worker {}: {e}", w.id)),
                None => line(format!(
                    "worker {}: {} of {} used, {} hits, {} misses, {} origin requests, {} from the origin",
                    w.id,
                    show_bytes(w.used_bytes),
                    show_bytes(w.capacity_bytes),
                    w.hits,
                    w.misses,
                    w.origin_requests,
                    show_bytes(w.origin_bytes)
                )),
            }
            if let Some(p) = w.prefetch.as_ref().filter(|p| p.fetched_bytes > 0) {
                let [fetched, used, wasted] = [p.fetched_bytes, p.used_bytes, p.wasted_bytes].map(show_bytes);
                line(format!("  prefetch: {fetched} fetched, {used} used, {wasted} wasted"));
            }
        }
        let origin: Vec<String> =
            self.origin_requests.iter().filter(|(_, n)| **n > 0).map(|(k, n)| format!("{k} {n}")).collect();
        if let Some((held, waiting)) = self.leases {
            line(format!("leases {held}, operations waiting for a lease {waiting}"));
        }
        line(format!(
            "inodes {}, ring epoch {}, memory {} of {}, waits {}, own origin requests: {}",
            self.inodes,
            self.ring_epoch,
            show_bytes(self.budget.0),
            show_bytes(self.budget.1),
            self.budget.2,
            if origin.is_empty() { "none".into() } else { origin.join(", ") }
        ));
        t
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_come_from_the_exposition() {
        let text = "# HELP x y\nefc_fuse_requests_total{op=\"read\"} 4\nefc_fuse_request_seconds_sum{op=\"read\"} 0.002\n\
                    efc_read_bytes_total{tier=\"origin\"} 300\nefc_read_bytes_total{tier=\"client\"} 100\nbroken line\n\
                    efc_read_bytes_total{tier=\"local_worker\"} 100\n\
                    efc_ring_epoch 7\nefc_origin_requests_total{kind=\"list\"} 2\n";
        let mut s = Stats::default();
        s.absorb(text);
        assert_eq!(s.ops["read"], OpStats { requests: 4, errors: 0, mean_us: 500.0 });
        assert_eq!((s.ring_epoch, s.origin_requests["list"]), (7, 2));
        let table = s.table();
        assert!(table.contains("75.0%") && table.contains("list 2"), "{table}");
        let shares = table.split_whitespace().filter_map(|word| word.strip_suffix('%')?.parse::<f64>().ok());
        assert_eq!(shares.sum::<f64>(), 100.0, "{table}");
    }
}
