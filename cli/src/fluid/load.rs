//! Runs a Fluid DataLoad, which tells the workers to load the given paths into the cache.
//!
//! The DataLoad's Pod has no credentials, so it also gets directory listings from the workers.

use super::cluster;
use crate::cmd::WarmupTracker;
use crate::mounts::WarmupUpdate;
use crate::progress::Progress;
use bytes::Bytes;
use efc_catalog::Catalog;
use efc_catalog::warm::{Walk, WarmTarget};
use efc_client::peers::{Peers, PeersOptions};
use efc_common::node::{Attr, Node, Time};
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::fluid::{Config, FluidMount};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// The environment variable with the colon-separated dataset paths to load.
const PATHS: &str = "FLUID_DATALOAD_DATA_PATH";

/// Loads the paths, and returns once all their files are cached.
///
/// # Errors
/// Returns [`Kind::NotFound`] for a path outside the dataset. Also fails if any file cannot be
/// cached.
pub(super) async fn load(config: &Config) -> Result<()> {
    let path_list = std::env::var(PATHS).unwrap_or_default();
    let mut paths: Vec<&str> = path_list.split(':').filter(|path| !path.is_empty()).collect();
    if paths.is_empty() {
        paths.push("/");
    }
    let cluster = cluster(config).cluster().await?;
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
    let progress = Progress::new();
    let work = async {
        let (walk, mut tracker) = (Walk::default(), WarmupTracker::new(Path::new("/"), &progress));
        walk.run_showing(&trees, |so_far| tracker.add(so_far.into())).await;
        tracker.add(WarmupUpdate { done: true, ..walk.progress().into() });
        Ok(())
    };
    let cancelled = progress.drive(work).await?;
    let (files, bytes) = (progress.files.load(Relaxed), progress.bytes.load(Relaxed));
    eprintln!("efc: {files} files ({}) are cached", show_bytes(bytes));
    progress.verdict(cancelled, "loaded")
}

fn directory(path: String) -> Node {
    Node { locator: path.into(), version: Bytes::new(), attr: Attr::prefix(Time::default()) }
}
