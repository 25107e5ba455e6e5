//! Defines all metrics and installs the Prometheus recorder.
//!
//! [`TABLE`] lists every metric that any EFC process exports. `docs/reference/metrics.md` is
//! generated from it.

pub use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
pub use metrics_exporter_prometheus::PrometheusHandle;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::{Error, Kind, Result};

/// A counter whose owner can also read it, which a [`Counter`] does not allow.
pub struct Total {
    exported: Counter,
    value: AtomicU64,
}

impl Total {
    /// Creates a total of zero that also adds its increments to `exported`.
    pub fn new(exported: Counter) -> Total {
        Total { exported, value: AtomicU64::new(0) }
    }

    /// Adds `amount` to the total and to the metric.
    pub fn increment(&self, amount: u64) {
        self.exported.increment(amount);
        self.value.fetch_add(amount, Relaxed);
    }

    /// Returns the sum of this total's increments. The metric may also include those of others.
    pub fn get(&self) -> u64 {
        self.value.load(Relaxed)
    }
}

/// The Prometheus type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Series {
    /// A value that only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of durations in seconds.
    Histogram,
}

/// One exported metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// The exported name.
    pub name: &'static str,
    /// The type of the metric.
    pub series: Series,
    /// The label names, separated by commas.
    pub labels: &'static str,
    /// A description of the metric, including its unit.
    pub help: &'static str,
}

const fn m(name: &'static str, series: Series, labels: &'static str, help: &'static str) -> Metric {
    Metric { name, series, labels, help }
}

/// All metrics of all processes.
pub const TABLE: &[Metric] = &[
    m("efc_fuse_requests_total", Series::Counter, "op", "FUSE requests answered"),
    m(
        "efc_failover_total",
        Series::Counter,
        "reason",
        "mount processes that the supervisor replaced, by reason: crash, hang, failed (could not take over), \
         upgrade, upgrade_failed",
    ),
    m(
        "efc_failover_seconds",
        Series::Histogram,
        "",
        "seconds for which the mount was unavailable during each takeover",
    ),
    m(
        "efc_failover_resent_total",
        Series::Counter,
        "how",
        "requests resent after a takeover: `received` (all of them), `answered` (reused the previous process's \
         reply), `in_doubt` (needed a check at the origin)",
    ),
    m(
        "efc_fuse_errors_total",
        Series::Counter,
        "op,errno",
        "FUSE requests that failed, except lookups that returned ENOENT",
    ),
    m("efc_fuse_request_seconds", Series::Histogram, "op", "seconds from decoding a request to sending its reply"),
    m("efc_fuse_read_bytes_total", Series::Counter, "", "bytes handed to the kernel by READ"),
    m("efc_fuse_direct_reads_total", Series::Counter, "", "READs from a local worker that needed no request"),
    m("efc_fuse_spliced_bytes_total", Series::Counter, "", "bytes of READ that went straight from a local worker"),
    m("efc_fuse_passthrough_opens_total", Series::Counter, "", "opens of files that the kernel reads by itself"),
    m("efc_fuse_inodes", Series::Gauge, "", "inodes that the kernel may still reference"),
    m("efc_fuse_hidden_names_total", Series::Counter, "reason", "origin names that cannot be shown, with the reason"),
    m(
        "efc_fuse_listings_ahead_total",
        Series::Counter,
        "outcome",
        "prefetched directory listings: fetched, used, renewed",
    ),
    m(
        "efc_read_hits_total",
        Series::Counter,
        "tier",
        "segment reads answered, by tier: client, local_worker, remote_worker, origin",
    ),
    m(
        "efc_read_bytes_total",
        Series::Counter,
        "tier",
        "bytes read by the client, by tier: client, local_worker, remote_worker, origin",
    ),
    m("efc_consent_requests_total", Series::Counter, "", "checks at a store whether a key may have cached data"),
    m("efc_hedges_total", Series::Counter, "against,outcome", "hedges `sent` and `won` against a `worker` or `origin`"),
    m(
        "efc_mirror_reads_total",
        Series::Counter,
        "outcome",
        "reads that tried a mirror: `hit`, `miss` or `failed`, and hits that turn out `damaged`",
    ),
    m("efc_gateway_requests_total", Series::Counter, "protocol,status", "requests that a gateway has answered"),
    m("efc_transfers_total", Series::Counter, "", "files that a worker has copied for `efc sync`"),
    m("efc_replicated_writes_total", Series::Counter, "outcome", "calls that waited for the `replicas` or the `store`"),
    m("efc_conflict_files_total", Series::Counter, "", "conflict files that the mount has stored (`efc conflicts`)"),
    m("efc_failed_saves_total", Series::Counter, "", "unfinished files that the mount has kept out of a bucket"),
    m("efc_peer_errors_total", Series::Counter, "kind", "data-plane calls that failed, by error kind"),
    m("efc_budget_used_bytes", Series::Gauge, "budget", "bytes currently reserved, by budget"),
    m("efc_budget_total_bytes", Series::Gauge, "budget", "size of each budget in bytes"),
    m("efc_budget_waits_total", Series::Counter, "budget", "callers that had to wait for a budget"),
    m("efc_heap_used_bytes", Series::Gauge, "", "bytes that the process has allocated, up to a minute ago"),
    m("efc_leases", Series::Gauge, "", "leases that the mount holds (consistency=strict)"),
    m("efc_leases_waiting", Series::Gauge, "", "operations of the mount that wait for a lease"),
    m("efc_ring_epoch", Series::Gauge, "", "epoch of the ring in use"),
    m(
        "efc_cache_requests_total",
        Series::Counter,
        "tier,outcome",
        "segment lookups in a worker, by tier (memory or disk) and outcome (hit or miss)",
    ),
    m(
        "efc_cache_served_bytes_total",
        Series::Counter,
        "tier",
        "bytes a worker sent, by where they came from: memory, disk, origin",
    ),
    m("efc_cache_used_bytes", Series::Gauge, "tier", "bytes stored in a tier"),
    m("efc_cache_capacity_bytes", Series::Gauge, "tier", "capacity of each tier in bytes"),
    m(
        "efc_cache_evictions_total",
        Series::Counter,
        "tier,reason",
        "segments removed: capacity, ttl, corrupt, requested, io_error",
    ),
    m("efc_cache_corrupt_total", Series::Counter, "tier", "segments discarded because of a checksum mismatch"),
    m("efc_cache_bypass_total", Series::Counter, "reason", "fetched segments that were served but not stored"),
    m(
        "efc_prefetch_bytes_total",
        Series::Counter,
        "outcome",
        "bytes that a worker prefetched: fetched, used, wasted (failed, read after eviction, or \
         unread for 30 to 60 minutes)",
    ),
    m(
        "efc_cache_moved_bytes_total",
        Series::Counter,
        "how",
        "data `borrowed` or `copied` from other workers, `handed_over` to them, or `uploaded` by mounts",
    ),
    m("efc_cache_copy_bytes", Series::Gauge, "", "space that copies of other workers' data use"),
    m("efc_cache_replica_bytes", Series::Gauge, "", "space that holds files which mounts have yet to upload"),
    m("efc_cache_sent_bytes_total", Series::Counter, "", "data sent over the network"),
    m("efc_cache_sent_bytes_per_second", Series::Gauge, "", "its rate over five seconds, for an autoscaler"),
    m("efc_flight_waiters_total", Series::Counter, "", "reads that joined a fetch already in flight"),
    m(
        "efc_origin_requests_total",
        Series::Counter,
        "kind",
        "requests sent to an origin: get, head, list, lookup, getattr, readdir, read, create, link, remove, \
         rename, setattr, write, sync, put, part, complete, append, copy, delete, other",
    ),
    m(
        "efc_origin_errors_total",
        Series::Counter,
        "kind,error",
        "failed origin requests, including lookups of missing names",
    ),
    m("efc_origin_retries_total", Series::Counter, "kind", "origin requests that were retried"),
    m("efc_origin_bytes_total", Series::Counter, "", "content bytes received from an origin"),
    m(
        "efc_origin_sent_bytes_total",
        Series::Counter,
        "",
        "content bytes sent to an origin, in requests that succeeded",
    ),
    m(
        "efc_nfs_resent_total",
        Series::Counter,
        "",
        "pieces of uncommitted data sent again after an NFS server restarted",
    ),
    m(
        "efc_nfs_delayed_errors_total",
        Series::Counter,
        "outcome",
        "acknowledged changes that an NFS server refused: `retried`, `conflict` (stored under another name) or \
         `given_up`",
    ),
    m("efc_origin_request_seconds", Series::Histogram, "kind", "seconds until the first byte of the origin's response"),
    m(
        "efc_listing_requests_total",
        Series::Counter,
        "outcome",
        "directory listings requested from a worker, by outcome (hit or miss)",
    ),
    m("efc_data_connections", Series::Gauge, "", "open data-plane connections of a worker"),
    m(
        "efc_auth_refusals_total",
        Series::Counter,
        "",
        "connections and calls rejected because of a missing certificate or role",
    ),
    m("efc_certificate_expires", Series::Gauge, "", "expiry of this process's certificate, as Unix time in seconds"),
    m("efc_data_requests_total", Series::Counter, "op", "requests that a worker has received"),
    m("efc_data_refused_total", Series::Counter, "reason", "data-plane frames or handshakes refused"),
    m("efc_master_is_leader", Series::Gauge, "", "1 on the leader"),
    m("efc_master_term", Series::Gauge, "", "Raft term"),
    m("efc_master_applied_index", Series::Gauge, "", "last applied Raft log index"),
    m("efc_master_workers", Series::Gauge, "state", "workers by state: live, draining, gone"),
    m("efc_master_orphaned_writes", Series::Gauge, "", "dead mounts whose files the workers have yet to upload"),
    m("efc_master_sessions", Series::Gauge, "", "open client sessions"),
    m("efc_master_leases", Series::Gauge, "", "leases held (exported by the leader)"),
    m("efc_master_event_keys_total", Series::Counter, "", "changed keys that object stores reported to /events"),
    m("efc_master_lease_waits", Series::Gauge, "", "lease requests that are waiting (exported by the leader)"),
    m("efc_master_lock_waits", Series::Gauge, "", "advisory lock requests that are waiting (exported by the leader)"),
    m("efc_master_locks", Series::Gauge, "", "advisory locks that are held (exported by the leader)"),
    m("efc_master_lease_grants_total", Series::Counter, "", "lease grants sent, including resends"),
    m("efc_master_lease_recalls_total", Series::Counter, "", "lease recalls sent, including resends"),
    m(
        "efc_master_fences_total",
        Series::Counter,
        "",
        "sessions ended because they stopped responding or ignored a recall",
    ),
    m(
        "efc_workload_bytes_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv,tier",
        "bytes read by tier (exported by the leader): page_cache (estimated), client, local_worker, remote_worker, origin",
    ),
    m(
        "efc_workload_requests_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv,tier",
        "requests answered by tier (exported by the leader)",
    ),
    m(
        "efc_workload_wait_seconds_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv,kind",
        "time that application threads waited, also in calls that still wait, by kind (exported by the leader): \
         read, write, metadata, lease, lock",
    ),
    m(
        "efc_workload_written_bytes_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv",
        "bytes that applications wrote (exported by the leader)",
    ),
    m(
        "efc_workload_errors_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv",
        "operations that failed through no fault of the application (exported by the leader)",
    ),
    m(
        "efc_workload_failovers_total",
        Series::Counter,
        "dataset,node,mountpoint,namespace,pod,pv",
        "mount processes that were replaced (exported by the leader)",
    ),
    m(
        "efc_workload_stall_seconds_max",
        Series::Gauge,
        "dataset,node,mountpoint,namespace,pod,pv",
        "the longest call of the last minute, even if it still waits, except for locks (exported by the leader)",
    ),
    m(
        "efc_mount_pending_bytes",
        Series::Gauge,
        "node,mountpoint,pod",
        "size of the changes that the origin lacks (exported by the leader)",
    ),
    m(
        "efc_mount_pending_seconds_max",
        Series::Gauge,
        "node,mountpoint,pod",
        "age of the oldest change that the origin lacks (exported by the leader)",
    ),
    m(
        "efc_downloaded_bytes_total",
        Series::Counter,
        "",
        "content that the whole cluster read from origins, including prefetch and warm-ups (exported by the leader)",
    ),
    m("efc_downloads_total", Series::Counter, "", "origin requests for those bytes (exported by the leader)"),
    m("efc_cross_zone_bytes_total", Series::Counter, "", "data that crossed between zones (exported by the leader)"),
    m(
        "efc_dataset_cached_ratio",
        Series::Gauge,
        "dataset",
        "cached share, up to 5 minutes old (exported by the leader)",
    ),
    m("efc_pin_cached_ratio", Series::Gauge, "dataset,pin", "cached share of a pin (exported by the leader)"),
    m("efc_pinned_bytes", Series::Gauge, "worker", "space that pinned data takes (exported by the leader)"),
    m("efc_volume_used_bytes", Series::Gauge, "volume", "size of a volume's files (exported by the leader)"),
    m("efc_volume_used_files", Series::Gauge, "volume", "files and directories in a volume (exported by the leader)"),
    m("efc_volume_quota_bytes", Series::Gauge, "volume", "quota of a volume, if it has one (exported by the leader)"),
    m("efc_volume_quota_files", Series::Gauge, "volume", "the same for its files (exported by the leader)"),
    m(
        "efc_master_alerts",
        Series::Gauge,
        "cause",
        "alerts that the dashboard and `efc status` show (exported by the leader)",
    ),
    m("efc_master_history_bytes", Series::Gauge, "", "size of the history that this master keeps"),
];

/// Installs the Prometheus recorder of this process. The returned handle renders the metrics as
/// text.
///
/// # Errors
/// [`Kind::AlreadyExists`] if a recorder is already installed.
pub fn install() -> Result<PrometheusHandle> {
    const BUCKETS: [f64; 12] = [1e-5, 5e-5, 1e-4, 5e-4, 1e-3, 5e-3, 2e-2, 0.1, 0.5, 2.0, 10.0, 60.0];
    let builder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS)
        .map_err(|e| Error::new(Kind::Invalid, "invalid histogram buckets").caused_by(e))?;
    let handle = builder
        .install_recorder()
        .map_err(|e| Error::new(Kind::AlreadyExists, "a metrics recorder is already installed").caused_by(e))?;
    for x in TABLE {
        match x.series {
            Series::Counter => metrics::describe_counter!(x.name, x.help),
            Series::Gauge => metrics::describe_gauge!(x.name, x.help),
            Series::Histogram => metrics::describe_histogram!(x.name, x.help),
        }
    }
    // The recorder keeps every histogram sample until a scrape or `run_upkeep` folds it into the
    // buckets. Without this thread, a process that is never scraped would grow with each request.
    let upkeep = handle.clone();
    std::thread::Builder::new().name("efc-metrics".into()).spawn(move || {
        loop {
            std::thread::sleep(std::time::Duration::from_secs(5));
            upkeep.run_upkeep();
        }
    })?;
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_carry_their_unit() {
        let mut seen = std::collections::HashSet::new();
        for x in TABLE {
            assert!(seen.insert(x.name), "{} is listed twice", x.name);
            assert_eq!(x.series == Series::Counter, x.name.ends_with("_total"), "{}", x.name);
            assert_eq!(x.series == Series::Histogram, x.name.ends_with("_seconds"), "{}", x.name);
        }
    }
}
