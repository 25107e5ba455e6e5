//! `efc-bench warm-vs-tmpfs`: compares a warm read-only mount with tmpfs.
//!
//! Both hold the same small files. Once the kernel has cached them, opening, reading and closing a
//! file on the mount should not reach the mount process at all.

use crate::buffer::ReadBuffer;
use crate::data::BenchData;
use crate::run::{RunSettings, mount_env};
use crate::tool::{Tool, ToolMount, mount};
use crate::work;
use anyhow::{Result, ensure};
use efc_testkit::S3Ro;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time limit for one pass over the files.
const PASS_TIMEOUT: Duration = Duration::from_secs(300);

/// The result of the comparison.
#[derive(Debug, Clone, Serialize)]
pub struct WarmReport {
    /// Files per second in the median pass on tmpfs.
    pub tmpfs_files_per_s: f64,
    /// Files per second in the median pass on the mount.
    pub mount_files_per_s: f64,
    /// The mount's rate divided by the rate of tmpfs.
    pub ratio: f64,
    /// FUSE requests per file and pass, excluding the warm-up pass.
    pub fuse_per_file: f64,
    /// FUSE requests by operation, excluding the warm-up pass.
    pub fuse_requests: BTreeMap<String, u64>,
    /// The number of measured passes on each file system.
    pub passes: usize,
    /// The duration of each pass on tmpfs in seconds.
    pub tmpfs_s: Vec<f64>,
    /// The duration of each pass on the mount in seconds.
    pub mount_s: Vec<f64>,
}

/// Opens, reads and closes every small file under `root` on one thread, and returns the elapsed
/// seconds. Checks only the lengths, because the warm-up pass has verified the content.
fn pass(root: &Path, data: &BenchData) -> Result<f64> {
    let mut buffer = ReadBuffer::new(128 << 10);
    // Build the paths before starting the clock.
    let files: Vec<_> = data.small.iter().map(|f| (root.join(&f.path), f.size)).collect();
    let start = Instant::now();
    for (path, size) in &files {
        let got = File::open(path)?.read(&mut buffer)?;
        ensure!(got as u64 == *size, "reading {} returned {got} of {size} bytes", path.display());
    }
    Ok(start.elapsed().as_secs_f64())
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// Returns whether `dir` is on tmpfs.
///
/// # Errors
/// Fails if `statfs` fails.
pub fn is_tmpfs(dir: &Path) -> Result<bool> {
    Ok(nix::sys::statfs::statfs(dir)?.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
}

/// Warms up a mount, then alternates between tmpfs and the mount for `passes` passes each.
///
/// # Errors
/// Fails if the mount fails or returns wrong data.
pub fn run(
    settings: &RunSettings,
    efc: &Tool,
    server: &S3Ro,
    data: &Arc<BenchData>,
    passes: usize,
) -> Result<WarmReport> {
    let dir = settings.dir.join("node");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    let mounted = mount(efc, &mount_env(settings, server, dir.clone()))?;
    // The warm-up pass fills the caches and verifies every byte. Later passes read the same pages
    // from the kernel's cache.
    let (path, source) = (mounted.path().to_path_buf(), data.clone());
    mounted.with_timeout(PASS_TIMEOUT, move || work::small(&path, &source, 4, false))?;
    pass(&data.dir, data)?;
    let warm = measure(&mounted, data, passes)?;
    mounted.unmount()?;
    fs::remove_dir_all(&dir)?;
    Ok(warm)
}

fn measure(mounted: &ToolMount, data: &Arc<BenchData>, passes: usize) -> Result<WarmReport> {
    let before = mounted.fuse_requests()?;
    let (mut tmpfs_s, mut mount_s) = (Vec::new(), Vec::new());
    for _ in 0..passes {
        tmpfs_s.push(pass(&data.dir, data)?);
        let (path, source) = (mounted.path().to_path_buf(), data.clone());
        mount_s.push(mounted.with_timeout(PASS_TIMEOUT, move || pass(&path, &source))?);
    }
    let since = |(op, n): (String, u64)| Some((n - before.get(&op).copied().unwrap_or(0).min(n), op));
    let fuse_requests: BTreeMap<String, u64> =
        mounted.fuse_requests()?.into_iter().filter_map(since).filter(|(n, _)| *n > 0).map(|(n, op)| (op, n)).collect();
    let files = data.small.len() as f64;
    let (tmpfs, mount) = (files / median(&tmpfs_s), files / median(&mount_s));
    Ok(WarmReport {
        tmpfs_files_per_s: tmpfs,
        mount_files_per_s: mount,
        ratio: mount / tmpfs,
        fuse_per_file: fuse_requests.values().sum::<u64>() as f64 / (files * passes as f64),
        fuse_requests,
        passes,
        tmpfs_s,
        mount_s,
    })
}
