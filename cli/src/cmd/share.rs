//! `efc share`: divides the cache and the workers' bandwidth between groups of datasets.

use crate::context::Context;
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_common::Result;
use efc_common::cli::warn;
use efc_common::units::{parse_bytes, show_bytes};
use efc_proto::control::Share;
use efc_proto::data::{CacheStat, CacheStats};
use serde::Serialize;

const EXAMPLES: &str = "Examples:\n  efc share set images --reserve 500GiB\n  efc share set team-b --dataset \
    logs,crawl --limit 1TiB --weight 2\n\nOptions that are left out keep their values.";

#[derive(Debug, Subcommand)]
pub(crate) enum ShareCommand {
    /// Create or change a share.
    #[command(after_help = EXAMPLES)]
    Set(SetArgs),
    /// List the shares, and how much of the cache each one uses.
    #[command(after_help = "Example: efc share list --json")]
    List,
    /// Delete a share. Its data stays in the cache.
    #[command(after_help = "Example: efc share delete images")]
    Delete {
        /// The name of the share.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The name of the share.
    name: String,
    /// The datasets that belong to it. A new share has the dataset of its own name by default.
    #[arg(long = "dataset", value_name = "NAME", value_delimiter = ',', value_parser = crate::data_path::dataset_name)]
    datasets: Vec<String>,
    /// How much of its data other jobs cannot evict. They may use what it leaves idle.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    reserve: Option<u64>,
    /// The most that it may keep in the cache; 0 means unlimited.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    limit: Option<u64>,
    /// Its part of a busy worker's bandwidth. All readers outside any share have 1 together.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    weight: Option<u32>,
}

/// The JSON output of `efc share list` and `efc share set`.
#[derive(Debug, Serialize)]
struct SharesReport {
    /// Sorted by name.
    shares: Vec<ShareRow>,
}

#[derive(Debug, Serialize)]
struct ShareRow {
    name: String,
    datasets: Vec<String>,
    reserve_bytes: u64,
    /// 0 means unlimited.
    limit_bytes: u64,
    weight: u32,
    /// What the share's data takes in the workers that replied.
    used_bytes: u64,
}

pub(crate) async fn run(context: &Context, command: ShareCommand) -> Result<()> {
    let master = context.master()?;
    let mut shares = master.list_datasets_and_shares().await?.shares;
    match command {
        ShareCommand::List => {}
        ShareCommand::Set(args) => {
            let known = shares.iter().position(|share| share.name == args.name).map(|at| shares.remove(at));
            shares.push(master.set_share(&args.applied_to(known)).await?);
            shares.sort_by(|a, b| a.name.cmp(&b.name));
        }
        ShareCommand::Delete { name } => {
            master.delete_share(&name).await?;
            return context.print(&serde_json::json!({ "deleted": name }), |_| format!("share {name} is deleted"));
        }
    }
    let cluster = context.cluster().await?;
    let mut workers = Vec::new();
    for (worker, reply) in cluster.ask_workers(&CacheStat {}.into()).await? {
        workers.extend(reply.inspect_err(|e| warn(&format!("worker {}: {e}", worker.id))));
    }
    warn_of_limits(&shares, &workers, cluster.ring.capacity_bytes());
    let row = |Share { name, datasets, reserve_bytes, limit_bytes, weight }| {
        let used_bytes = workers.iter().filter_map(|worker| worker.share_bytes.get(&name)).sum();
        ShareRow { name, datasets, reserve_bytes, limit_bytes, weight, used_bytes }
    };
    context.print(&SharesReport { shares: shares.into_iter().map(row).collect() }, table)
}

impl SetArgs {
    fn applied_to(self, known: Option<Share>) -> Share {
        let new = || Share { datasets: vec![self.name.clone()], weight: 1, ..Share::default() };
        let known = known.unwrap_or_else(new);
        Share {
            name: self.name,
            datasets: if self.datasets.is_empty() { known.datasets } else { self.datasets },
            reserve_bytes: self.reserve.unwrap_or(known.reserve_bytes),
            limit_bytes: self.limit.unwrap_or(known.limit_bytes),
            weight: self.weight.unwrap_or(known.weight),
        }
    }
}

/// Says which promises of the shares the workers cannot keep.
fn warn_of_limits(shares: &[Share], workers: &[CacheStats], capacity: u64) {
    let reserved = shares.iter().fold(0, |sum, share| share.reserve_bytes.saturating_add(sum));
    if reserved > capacity {
        let reserved = show_bytes(reserved);
        let capacity = show_bytes(capacity);
        warn(&format!("the shares reserve {reserved} of a cache of {capacity}, so each gets less; add workers"));
    }
    let unpaced = workers.iter().filter(|worker| worker.bandwidth == 0).count();
    if unpaced > 0 && shares.iter().any(|share| share.weight > 1) {
        warn(&format!("weights have no effect on {unpaced} workers; start them with --bandwidth"));
    }
}

fn table(report: &SharesReport) -> String {
    let mut table = TextTable::new(&["SHARE", "USED", "RESERVED", "LIMIT", "WEIGHT", "DATASETS"]);
    let size = |bytes| if bytes == 0 { "-".into() } else { show_bytes(bytes) };
    for share in &report.shares {
        let used = show_bytes(share.used_bytes);
        let reserved = size(share.reserve_bytes);
        let limit = size(share.limit_bytes);
        table.row([share.name.clone(), used, reserved, limit, share.weight.to_string(), share.datasets.join(",")]);
    }
    table.to_string()
}
