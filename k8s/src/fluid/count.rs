//! Counts the files and bytes in the sources of a Fluid dataset.
//!
//! Fluid polls a CacheRuntime for these totals every minute and waits for the reply. Each master
//! therefore counts in the background and saves the result in a file, which
//! `efc fluid report-summary` reads. For a ThinRuntime, [`super::columns`] uses the same walk.

use super::config::{FluidMount, RuntimeConfig};
use efc_backend::DynBackend;
use efc_catalog::{Catalog, Walker};
use efc_common::amount::Amount;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use efc_fuse::dirs::run_dir;
use futures::{Stream, StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::warn;

/// The maximum number of directories to list concurrently.
const CONCURRENT_LISTINGS: usize = 16;
/// How often the configuration is reread.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum delay between two counts of a source.
const RECOUNT_DELAY_MIN: Duration = Duration::from_secs(60);
/// The delay is also at least this multiple of the time that the last count took.
const RECOUNT_DELAY_FACTOR: u32 = 20;

/// Returns the delay before the next count, given the duration of the last one.
pub(super) fn recount_delay(took: Duration) -> Duration {
    RECOUNT_DELAY_MIN.max(took * RECOUNT_DELAY_FACTOR)
}

/// The number of files and bytes in each source, keyed by URL.
pub(super) type Counts = BTreeMap<String, Amount>;

fn file() -> PathBuf {
    run_dir().join("sources.json")
}

/// Returns the sum of the latest counts, or `None` until every source has been counted.
pub(super) fn total(config: &RuntimeConfig) -> Option<Amount> {
    let text = fs_err::read(file()).ok()?;
    sum(config, &serde_json::from_slice(&text).ok()?)
}

fn sum(config: &RuntimeConfig, counts: &Counts) -> Option<Amount> {
    let count = |mount: &FluidMount| Some(*counts.get(&mount.source_as_written().ok()?.0.url())?);
    config.sources().try_fold(Amount::ZERO, |sum, mount| Some(sum + count(mount)?))
}

fn write(counts: &Counts) -> Result<()> {
    let text = serde_json::to_vec(counts)
        .map_err(|e| Error::new(Kind::Invalid, "cannot encode the counts as JSON").caused_by(e))?;
    let new = file().with_extension("new");
    fs_err::create_dir_all(run_dir())?;
    fs_err::write(&new, text)?;
    Ok(fs_err::rename(new, file())?)
}

/// Starts a thread that counts the sources periodically.
///
/// # Errors
/// Fails if the thread cannot be started.
pub(super) fn start(config: PathBuf) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("efc-count".into()).spawn(move || runtime.block_on(keep_counting(&config)))?;
    Ok(())
}

async fn keep_counting(path: &Path) {
    let mut counts = Counts::new();
    let mut due: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        let config = RuntimeConfig::read(path).unwrap_or_default();
        let sources = config.sources().filter_map(|m| m.source().ok());
        let sources: BTreeMap<String, _> = sources.map(|(spec, keys)| (spec.url(), (spec, keys))).collect();
        let before = counts.clone();
        counts.retain(|url, _| sources.contains_key(url));
        for (url, (spec, keys)) in sources {
            if due.get(&url).is_some_and(|at| Instant::now() < *at) {
                continue;
            }
            let begun = Instant::now();
            let counted = match efc_backend::connect(&spec, keys.as_ref()).await {
                Ok(backend) => count(&backend).await,
                Err(e) => Err(e),
            };
            due.insert(url.clone(), Instant::now() + recount_delay(begun.elapsed()));
            match counted {
                Ok(count) => drop(counts.insert(url, count)),
                Err(e) => warn!(source = url, error = %e, "cannot count the files; keeping the previous count"),
            }
        }
        if counts != before
            && let Err(e) = write(&counts)
        {
            warn!(error = %e, "cannot save the file counts for Fluid");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn count(backend: &DynBackend) -> Result<Amount> {
    let catalog = Catalog::at_origin(backend.clone());
    files(&catalog, backend.root().await?).try_fold(Amount::ZERO, async |sum, file| Ok(sum + amount(&file))).await
}

/// Returns what one file adds to a count.
pub(super) fn amount(file: &Node) -> Amount {
    Amount { files: 1, bytes: file.attr.size as i64 }
}

/// Streams all files below `root` in arbitrary order.
pub(super) fn files(catalog: &Catalog, root: Node) -> impl Stream<Item = Result<Node>> {
    let walker = Walker { catalog, max_age: Duration::ZERO, concurrency: CONCURRENT_LISTINGS };
    walker.walk(root).filter_map(async |(_, found)| match found {
        Ok(node) => (node.attr.kind == FileKind::File).then_some(Ok(node)),
        // The directory was removed during the walk.
        Err(e) if e.is(Kind::NotFound) => None,
        Err(e) => Some(Err(e)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_needs_every_source() {
        let config = r#"{"mounts":[{"mountPoint":"file:///a","name":"a"},{"mountPoint":"pvc://p","name":"p"},
            {"mountPoint":"file:///b","name":"b"}]}"#;
        let config = RuntimeConfig::parse(config).expect("config");
        let mut counts = Counts::from([("file:///a".into(), Amount { files: 3, bytes: 5 })]);
        assert_eq!(sum(&config, &counts), None);
        counts.insert("file:///b".into(), Amount { files: 4, bytes: 7 });
        assert_eq!(sum(&config, &counts), Some(Amount { files: 7, bytes: 12 }));
    }
}
