//! Runs a Fluid DataLoad, which tells the workers to load the given paths into the cache.
//!
//! The DataLoad's Pod has no credentials, so it also gets directory listings from the workers.

use super::config::{FluidMount, RuntimeConfig};
use super::{cluster, masters};
use bytes::Bytes;
use efc_catalog::Catalog;
use efc_catalog::warm::{Walk, WarmTarget};
use efc_client::peers::{Peers, PeersOptions};
use efc_common::node::{Attr, Node, Time};
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use std::time::{Duration, Instant};

/// The environment variable with the colon-separated dataset paths to load.
const PATHS: &str = "FLUID_DATALOAD_DATA_PATH";
/// How often the progress goes to the Pod's log.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the paths, and returns once all their files are cached.
///
/// # Errors
/// Returns [`Kind::NotFound`] for a path outside the dataset. Also fails if any file cannot be
/// cached.
pub(super) async fn load(config: &RuntimeConfig) -> Result<()> {
    let path_list = std::env::var(PATHS).unwrap_or_default();
    let mut paths: Vec<&str> = path_list.split(':').filter(|path| !path.is_empty()).collect();
    if paths.is_empty() {
        paths.push("/");
    }
    let cluster = cluster(masters(config)).await?;
    let tasks = TaskGroup::new();
    let ring = cluster.watch(&tasks);
    let mut trees = Vec::new();
    for path in paths {
        let before = trees.len();
        for (mount, below) in config.sources().filter_map(|mount| Some((mount, mount.part_of(path)?))) {
            let (spec, keys) = mount.source()?;
            let backend = efc_backend::connect(&spec, keys.as_ref()).await?;
            let root = if spec.kind.is_object_store() { directory(spec.path.clone()) } else { backend.root().await? };
            let peers = Peers::new(ring.clone(), spec, keys, cluster.me.clone(), PeersOptions::default());
            let names = Catalog::shared(backend, &peers, true);
            trees.push(WarmTarget { names, peers, root, at: mount.dataset_path(), path: below });
        }
        if trees.len() == before {
            let all: Vec<String> = config.sources().map(FluidMount::dataset_path).collect();
            let text = format!("{path} is not in the dataset, which has {}", all.join(", "));
            return Err(Error::new(Kind::NotFound, text));
        }
    }
    let (walk, mut printed) = (Walk::default(), Instant::now());
    walk.run_showing(&trees, |so_far| {
        if printed.elapsed() >= PRINT_INTERVAL {
            printed = Instant::now();
            let (bytes, total) = (show_bytes(so_far.bytes), show_bytes(so_far.bytes_total));
            eprintln!("efc: {} of {} files, {bytes} of {total}", so_far.files, so_far.files_total);
        }
    })
    .await;
    let done = walk.progress();
    eprintln!("efc: {} files ({}) are cached", done.files, show_bytes(done.bytes));
    done.errors.iter().for_each(|error| eprintln!("efc: failed: {}", error.escape_debug()));
    match done.failed {
        0 => Ok(()),
        n => Err(Error::new(Kind::Io, format!("{n} paths could not be loaded, for the reasons above"))),
    }
}

fn directory(path: String) -> Node {
    Node { locator: path.into(), version: Bytes::new(), attr: Attr::prefix(Time::default()) }
}
