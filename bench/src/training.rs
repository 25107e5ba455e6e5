//! Measures how busy a mount keeps the accelerators of an MLPerf-style training job.
//!
//! The file sizes, batch sizes and compute times are those of MLPerf Storage. Accelerators are
//! emulated by sleeping and the datasets are far smaller, so these are not MLPerf results.

use crate::ballast::Ballast;
use crate::data::BUCKET;
use crate::proc::{cpu_seconds, drop_caches};
use crate::tool::{MountEnv, Tool, ToolMount, mount};
use anyhow::{Context, Result, ensure};
use efc_testkit::S3Ro;
use efc_testkit::data::fill;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use rand::seq::SliceRandom;
use serde::Serialize;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const TIMEOUT: Duration = Duration::from_secs(1800);
/// The maximum number of steps by which the readers run ahead of the accelerators, as in PyTorch.
const STEPS_AHEAD: usize = 2;

/// A model's input files and the speed at which one accelerator consumes them.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// The sizes of the first files. All further files are hard links to these, assigned
    /// round-robin, so a large dataset uses little memory at the origin.
    pub file_bytes: &'static [usize],
    /// The number of files in an epoch.
    pub files: usize,
    /// The number of files in one accelerator's batch.
    pub batch: usize,
    /// The time that an accelerator needs for a batch.
    pub compute: Duration,
    /// The number of reader threads, which all accelerators share.
    pub readers: usize,
}

impl Shape {
    /// Object detection on JPEG files.
    pub const RETINANET: Shape = Shape {
        file_bytes: &[323_000; 256],
        files: 5000,
        batch: 24,
        compute: Duration::from_micros(47_600),
        readers: 8,
    };
    /// Segmentation of 3D images of 147 ± 68 MB.
    pub const UNET3D: Shape = Shape {
        file_bytes: &[64_000_000, 147_000_000, 230_000_000],
        files: 56,
        batch: 7,
        compute: Duration::from_millis(323),
        readers: 4,
    };
}

/// The sample files generated at the origin for a [`Shape`].
#[derive(Debug, Clone)]
pub struct Samples {
    shape: Shape,
    digests: Arc<[u64]>,
}

/// One measured pass over all samples.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Epoch {
    /// The fraction of the epoch that the accelerators spent computing, from 0 to 1.
    pub utilisation: f64,
    /// Files read per second.
    pub files_per_s: f64,
    /// CPU seconds used by all processes that serve the mount.
    pub daemon_cpu_s: f64,
    /// GET requests to the origin per file.
    pub gets_per_file: f64,
}

fn name(index: usize) -> String {
    format!("{index:07}.sample")
}

fn content(index: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fill(index as u64, 0, &mut bytes);
    bytes
}

/// Reads and verifies a file, and returns it still open.
fn verify(path: &Path, digest: u64) -> Result<File> {
    let (file, mut hash) = (File::open(path).with_context(|| format!("open {}", path.display()))?, Xxh3::new());
    let mut reader = BufReader::with_capacity(1 << 20, file);
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    ensure!(hash.digest() == digest, "wrong bytes in {}", path.display());
    Ok(reader.into_inner())
}

/// Reads a sample and drops it from the page cache. MLPerf Storage gets the same effect by
/// requiring a dataset that is five times as large as the host's memory.
fn read_sample(path: &Path, digest: u64) -> Result<()> {
    Ok(posix_fadvise(verify(path, digest)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Runs `work` on a new mount with an empty cache below `dir`.
fn on_fresh_mount<T>(
    dir: &Path,
    tool: &Tool,
    endpoint: String,
    work: impl FnOnce(&ToolMount) -> Result<T>,
) -> Result<T> {
    let env =
        MountEnv { dir: dir.join("node"), endpoint, origin: dir.join("origin"), juicefs_meta: dir.join("juicefs.db") };
    let mounted = mount(tool, &env)?;
    let result = work(&mounted).with_context(|| tool.name.clone())?;
    mounted.unmount()?;
    fs::remove_dir_all(env.dir)?;
    Ok(result)
}

impl Samples {
    /// Writes the samples to the bucket under `dir`, replacing its content.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn generate(dir: &Path, shape: Shape) -> Result<Samples> {
        let (bucket, mut digests) = (dir.join("origin").join(BUCKET), Vec::new());
        if bucket.exists() {
            fs::remove_dir_all(&bucket)?;
        }
        fs::create_dir_all(&bucket)?;
        for index in 0..shape.files {
            if let Some(len) = shape.file_bytes.get(index) {
                let bytes = content(index, *len);
                digests.push(xxh3_64(&bytes));
                fs::write(bucket.join(name(index)), bytes)?;
            } else {
                fs::hard_link(bucket.join(name(index % digests.len())), bucket.join(name(index)))?;
            }
        }
        Ok(Samples { shape, digests: digests.into() })
    }

    /// Trains for two epochs on a fresh mount. The kernel's caches are dropped before each.
    ///
    /// # Errors
    /// Fails if the mount fails or returns wrong data.
    pub fn train(&self, dir: &Path, tool: &Tool, server: &S3Ro, accelerators: usize) -> Result<[Epoch; 2]> {
        let bytes: usize = self.shape.file_bytes.iter().cycle().take(self.shape.files).sum();
        let measure = |mounted: &ToolMount, ballast_bytes: usize| -> Result<Epoch> {
            drop_caches()?;
            let _ballast = Ballast::new(ballast_bytes as u64);
            server.reset_stats();
            let (samples, path, cpu) = (self.clone(), mounted.path().to_path_buf(), cpu_seconds(&mounted.pids));
            let epoch = mounted.with_timeout(TIMEOUT, move || samples.epoch(&path, accelerators))?;
            let gets_per_file = server.stats().get as f64 / self.shape.files as f64;
            Ok(Epoch { daemon_cpu_s: cpu_seconds(&mounted.pids) - cpu, gets_per_file, ..epoch })
        };
        // Only the first epoch needs new memory, which is for up to two cache tiers.
        on_fresh_mount(dir, tool, server.endpoint(), |mounted| Ok([measure(mounted, 2 * bytes)?, measure(mounted, 0)?]))
    }

    /// Runs one epoch. The accelerators are data-parallel, so a step starts only when each of them
    /// has its batch.
    fn epoch(&self, root: &Path, accelerators: usize) -> Result<Epoch> {
        let Shape { files, batch, compute, readers, .. } = self.shape;
        let (step_files, next, mut order) = (batch * accelerators, AtomicUsize::new(0), Vec::from_iter(0..files));
        order.shuffle(&mut rand::rng());
        let begun = Instant::now();
        ensure!(fs::read_dir(root)?.count() == files, "the listing of {} is wrong", root.display());
        let read_next = || {
            let index = *order.get(next.fetch_add(1, Relaxed))?;
            Some(read_sample(&root.join(name(index)), self.digests[index % self.digests.len()]))
        };
        let compute_for = |files: usize| compute.mul_f64(files as f64 / step_files as f64);
        thread::scope(|scope| -> Result<()> {
            let (queue, loaded) = mpsc::sync_channel(STEPS_AHEAD * step_files);
            for queue in std::iter::repeat_n(queue, readers) {
                scope.spawn(move || std::iter::from_fn(read_next).try_for_each(|sample| queue.send(sample)));
            }
            for step in order.chunks(step_files) {
                step.iter().try_for_each(|_| loaded.recv()?)?;
                thread::sleep(compute_for(step.len()));
            }
            Ok(())
        })?;
        let seconds = begun.elapsed().as_secs_f64();
        Ok(Epoch {
            utilisation: compute_for(files).as_secs_f64() / seconds,
            files_per_s: files as f64 / seconds,
            ..Epoch::default()
        })
    }
}

/// Writes and syncs all shards (files) of a model checkpoint concurrently, drops the kernel's
/// caches, and reads the shards back concurrently. Returns the write time and the read time in
/// seconds.
///
/// # Errors
/// Fails if the mount fails or returns wrong data.
pub fn checkpoint(dir: &Path, tool: &Tool, latency: Duration, shards: usize, shard_bytes: usize) -> Result<[f64; 2]> {
    let server = crate::writes::server(latency)?;
    let contents = Vec::from_iter((0..shards).map(|index| content(index, shard_bytes)));
    let digests = Vec::from_iter(contents.iter().map(|bytes| xxh3_64(bytes)));
    on_fresh_mount(dir, &tool.with(&["rw"]), server.endpoint(), |mounted| {
        let root = mounted.path().to_path_buf();
        mounted.with_timeout(TIMEOUT, move || {
            let write_s = time_in_parallel(shards, &|index| {
                let mut file = File::create(root.join(name(index)))?;
                file.write_all(&contents[index])?;
                file.sync_all()?;
                Ok(nix::unistd::close(file)?)
            })?;
            drop_caches()?;
            Ok([write_s, time_in_parallel(shards, &|index| verify(&root.join(name(index)), digests[index]).map(drop))?])
        })
    })
}

fn time_in_parallel(count: usize, work: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<f64> {
    let begun = Instant::now();
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|index| scope.spawn(move || work(index))));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(begun.elapsed().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_verifies_every_file_and_counts_its_compute_time() -> Result<()> {
        let dir = efc_testkit::scratch("training")?;
        let shape =
            Shape { file_bytes: &[10, 20], files: 101, batch: 5, compute: Duration::from_millis(1), readers: 3 };
        let (samples, root) = (Samples::generate(dir.path(), shape)?, dir.path().join("origin").join(BUCKET));
        let epoch = samples.epoch(&root, 2)?;
        // Two accelerators that never wait consume 10,000 files a second.
        assert!(epoch.utilisation <= 1.0 && (epoch.files_per_s / epoch.utilisation - 10_000.0).abs() < 1.0);
        fs::remove_file(root.join(name(100)))?;
        fs::write(root.join(name(100)), [0; 10])?;
        assert!(samples.epoch(&root, 2).is_err_and(|e| e.to_string().contains(&name(100))));
        Ok(())
    }
}
