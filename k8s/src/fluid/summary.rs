//! `efc fluid mount-ufs` and `report-summary`, which report a dataset's state to Fluid's
//! controller.
//!
//! The controller parses stdout as one JSON object, and expects all numbers to be strings.

use super::config::{FluidMount, RuntimeConfig};
use super::{cluster, count, masters};
use efc_client::cluster::ClusterView;
use efc_common::amount::Amount;
use efc_common::units::scaled;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use futures::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;

/// The time limit for probing a source. Fluid gives up on the command after 20 s.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Serialize)]
struct MountUfsReply {
    /// The dataset paths of the reachable sources.
    mounted: Vec<String>,
}

/// Prints the paths of the reachable sources. Nothing is mounted here, because each client mounts
/// the sources itself.
///
/// # Errors
/// Fails if stdout cannot be written.
pub(super) async fn report_reachable(config: &RuntimeConfig) -> Result<()> {
    let probes =
        join_all(config.sources().map(async |mount| (mount, tokio::time::timeout(SOURCE_TIMEOUT, probe(mount)).await)));
    let mut mounted = Vec::new();
    for (mount, result) in probes.await {
        match result {
            Ok(Ok(())) => mounted.push(mount.dataset_path()),
            Ok(Err(e)) => eprintln!("efc: warning: {} at {}: {e}", mount.mount_point, mount.dataset_path()),
            Err(_) => eprintln!("efc: warning: {} at {} does not answer", mount.mount_point, mount.dataset_path()),
        }
    }
    print(&MountUfsReply { mounted })
}

async fn probe(mount: &FluidMount) -> Result<()> {
    let (spec, keys) = mount.source()?;
    efc_backend::connect(&spec, keys.as_ref()).await?.root().await.map(drop)
}

/// The statistics that Fluid shows for a dataset. An omitted field is shown as empty.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    cached: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cached_percentage: Option<String>,
    cache_capacity: String,
    cache_hit_ratio: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    file_num: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ufs_total: Option<String>,
}

/// Prints the amount of cached data and the total size of the dataset.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if no master or no worker responds.
pub(super) async fn report(config: &RuntimeConfig) -> Result<()> {
    let stats = worker_stats(&cluster(masters(config)).await?).await?;
    // A CacheRuntime's workers cache only this dataset, so their totals can be used.
    print(&summary(&stats, stats.iter().map(cached).sum(), count::total(config)))
}

/// Returns the statistics of the workers that respond.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if no master or no worker responds.
pub(super) async fn worker_stats(cluster: &ClusterView) -> Result<Vec<data::CacheStats>> {
    let all = cluster.ask_workers(&data::CacheStat {}.into()).await?;
    let count = all.len();
    let stats: Vec<data::CacheStats> = all.into_iter().filter_map(|(_, reply)| reply.ok()).collect();
    if stats.is_empty() && count > 0 {
        return Err(Error::new(Kind::Unavailable, "no worker responds"));
    }
    Ok(stats)
}

impl Summary {
    /// Converts the summary to the `status` field of a Dataset resource.
    pub(super) fn status(&self) -> Value {
        json!({
            "fileNum": self.file_num,
            "ufsTotal": self.ufs_total,
            "cacheStates": {
                "cached": self.cached,
                "cachedPercentage": self.cached_percentage,
                "cacheCapacity": self.cache_capacity,
                "cacheHitRatio": self.cache_hit_ratio,
            },
        })
    }
}

/// Builds the summary for a dataset that has `cached` bytes in `workers`.
pub(super) fn summary(workers: &[data::CacheStats], cached: u64, total: Option<Amount>) -> Summary {
    let tiers = || workers.iter().flat_map(|w| &w.tiers);
    let (hits, misses) = workers.iter().fold((0, 0), |(hits, misses), w| (hits + w.hits, misses + w.misses));
    Summary {
        cached: size(cached),
        cached_percentage: total.map(|total| percent(cached.min(total.bytes as u64), total.bytes as u64)),
        cache_capacity: size(tiers().map(|t| t.capacity).sum()),
        cache_hit_ratio: percent(hits, hits + misses),
        file_num: total.map(|total| total.files.to_string()),
        ufs_total: total.map(|total| size(total.bytes as u64)),
    }
}

/// Returns the bytes that a worker has cached. Data in memory is soon copied to disk, so adding the
/// tiers would count it twice.
fn cached(worker: &data::CacheStats) -> u64 {
    let (memory, disks): (Vec<_>, Vec<_>) = worker.tiers.iter().partition(|tier| tier.name == "memory");
    let used = |tiers: Vec<&data::TierStats>| tiers.iter().map(|tier| tier.used).sum::<u64>();
    used(memory).max(used(disks))
}

/// Formats a size in Fluid's style, for example `1.00MiB`.
fn size(bytes: u64) -> String {
    let (value, unit) = scaled(bytes);
    format!("{value:.2}{unit}")
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1}%", if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 })
}

fn print(reply: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string(reply)
        .map_err(|e| Error::new(Kind::Invalid, "cannot encode the reply as JSON").caused_by(e))?;
    efc_common::cli::print_line(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_strings_in_the_format_of_fluid() {
        let tier =
            |name: &str, used| data::TierStats { name: name.into(), used, capacity: 1 << 29, ..Default::default() };
        // The data in memory is also on disk.
        let tiers = |used| vec![tier("memory", used / 2), tier("disk:/a", used)];
        let worker = |used| data::CacheStats { tiers: tiers(used), hits: 7, misses: 1, ..Default::default() };
        let total = Amount { files: 7, bytes: 4 << 20 };
        let text = |summary| serde_json::to_string(&summary).expect("JSON");
        assert_eq!(
            text(summary(&[worker(1 << 19), worker(1 << 19)], 1 << 20, Some(total))),
            r#"{"cached":"1.00MiB","cachedPercentage":"25.0%","cacheCapacity":"2.00GiB","cacheHitRatio":"87.5%","fileNum":"7","ufsTotal":"4.00MiB"}"#
        );
        assert_eq!(text(summary(&[], 0, None)), r#"{"cached":"0.00B","cacheCapacity":"0.00B","cacheHitRatio":"0.0%"}"#);
    }
}
