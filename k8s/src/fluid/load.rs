//! Runs a Fluid DataLoad, which tells the workers to load the given paths into the cache.
//!
//! The DataLoad's Pod has no credentials, so it also gets directory listings from the workers.

use super::config::{FluidMount, RuntimeConfig};
use super::{courier, masters};
use bytes::Bytes;
use efc_catalog::Catalog;
use efc_catalog::warm::{Walk, WarmTarget};
use efc_client::cluster::ClusterView;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions, Replicas};
use efc_common::node::{Attr, Node, Time};
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_trust::TrustArgs;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The environment variable with the colon-separated dataset paths to load.
const PATHS: &str = "FLUID_DATALOAD_DATA_PATH";
/// The environment variable with the `replicas` of each of those paths.
const REPLICAS: &str = "FLUID_DATALOAD_PATH_REPLICAS";
/// How often the progress goes to the Pod's log.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the paths, and returns once all their files are cached.
///
/// # Errors
/// Returns [`Kind::NotFound`] for a path outside the dataset. Also fails if any file cannot be
/// cached.
pub(super) async fn load(config: &RuntimeConfig) -> Result<()> {
    let [paths, counts] = [PATHS, REPLICAS].map(|name| std::env::var(name).unwrap_or_default());
    // A master's Pod has a certificate, and a DataLoad's has none.
    let (trust, _file) = match TrustArgs::from_env() {
        TrustArgs { pki: None, insecure: false } => {
            courier::receive().await.map(|(trust, file)| (trust, Some(file)))?
        }
        given => (given.load()?, None),
    };
    let cluster = ClusterView::connect(MasterClient::new(masters(config), &trust)?).await?;
    let tasks = TaskGroup::new();
    let ring = cluster.watch(&tasks);
    let mut walks = BTreeMap::<Replicas, Vec<WarmTarget>>::new();
    for (path, replicas) in targets(&paths, &counts) {
        let trees = walks.entry(replicas).or_default();
        let before = trees.len();
        for (mount, below) in config.sources().filter_map(|mount| Some((mount, mount.part_of(path)?))) {
            let (spec, keys) = mount.source()?;
            let backend = efc_backend::connect(&spec, keys.as_ref()).await?;
            let root = if spec.kind.is_object_store() { directory(spec.path.clone()) } else { backend.root().await? };
            let peers = Peers::new(ring.clone(), spec, keys, cluster.me.clone(), PeersOptions::for_management());
            let names = Catalog::shared(backend, &peers, true);
            trees.push(WarmTarget { names, peers, root, at: mount.dataset_path(), path: below });
        }
        if trees.len() == before {
            let all: Vec<String> = config.sources().map(FluidMount::dataset_path).collect();
            let text = format!("{path} is not in the dataset, which has {}", all.join(", "));
            return Err(Error::new(Kind::NotFound, text));
        }
    }
    let mut failed = 0;
    for (replicas, trees) in walks {
        failed += run(&Walk::of(None, replicas), &trees).await;
    }
    match failed {
        0 => Ok(()),
        n => Err(Error::new(Kind::Io, format!("{n} paths could not be loaded, for the reasons above"))),
    }
}

/// Pairs the two colon-separated lists. Fluid writes 0 for a target without `replicas`.
fn targets<'a>(paths: &'a str, counts: &str) -> Vec<(&'a str, Replicas)> {
    let mut counts = counts.split(':').map(|count| count.trim().parse().unwrap_or(1).max(1));
    let pairs = paths.split(':').map(|path| (path, Replicas(counts.next().unwrap_or(1))));
    let targets = Vec::from_iter(pairs.filter(|(path, _)| !path.is_empty()));
    if targets.is_empty() { vec![("/", Replicas(1))] } else { targets }
}

/// Runs a walk and logs its progress. Returns the number of paths that have failed.
async fn run(walk: &Walk, trees: &[WarmTarget]) -> u64 {
    let mut printed = Instant::now();
    walk.run_showing(trees, |so_far| {
        if printed.elapsed() >= PRINT_INTERVAL {
            printed = Instant::now();
            let bytes = show_bytes(so_far.bytes);
            let total = show_bytes(so_far.bytes_total);
            eprintln!("efc: {} of {} files, {bytes} of {total}", so_far.files, so_far.files_total);
        }
    })
    .await;
    let done = walk.progress();
    eprintln!("efc: {} files ({}) are cached", done.files, show_bytes(done.bytes));
    for error in &done.errors {
        eprintln!("efc: failed: {}", error.escape_debug());
    }
    done.failed
}

fn directory(path: String) -> Node {
    Node { locator: path.into(), version: Bytes::new(), attr: Attr::prefix(Time::default()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_gets_its_own_replicas() {
        assert_eq!(targets("/a:/b:/c", "3:0"), [("/a", Replicas(3)), ("/b", Replicas(1)), ("/c", Replicas(1))]);
        assert_eq!(targets("", ""), [("/", Replicas(1))]);
    }
}
