//! The four read workloads that run on a mount.
//!
//! Each workload times itself, verifies every byte or size that it reads, and fails on the first
//! mismatch. The total time of a workload includes verifying the bytes (XXH3, about 0.1 s per GiB),
//! which costs the same on every file system. The latencies of single operations exclude it.
//!
//! The workloads have no timeouts. Callers run them under [`efc_testkit::FuseGuard::with_timeout`].

use crate::buffer::ReadBuffer;
use crate::data::{BIG, BenchData, SMALL, TREE, tree_file};
use anyhow::{Context, Result, bail, ensure};
use efc_testkit::data::read_full;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// The size of each read in the sequential test.
const SEQUENTIAL_BYTES: usize = 1 << 20;
/// The buffer size for reading small files. Every small file fits in it.
const SMALL_BUFFER_BYTES: usize = 128 << 10;

/// The totals of one workload run.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Tally {
    /// The number of files read or listed, or the number of random reads.
    pub ops: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Wall-clock seconds.
    pub seconds: f64,
    /// The 99th percentile latency in microseconds of a random read, or of a small file from open
    /// to close. It is 0 for the other workloads.
    pub p99_us: u64,
}

/// Reads the large file from start to end.
///
/// # Errors
/// Fails if a read fails or returns wrong data.
pub fn sequential(mount: &Path, data: &BenchData) -> Result<Tally> {
    let path = mount.join(BIG);
    let mut buffer = ReadBuffer::new(SEQUENTIAL_BYTES);
    let start = Instant::now();
    let mut file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
    let mut at = 0;
    loop {
        let size = read_full(&mut file, &mut buffer).with_context(|| format!("read {BIG} at {at}"))?;
        if size == 0 {
            break;
        }
        ensure!(
            data.matches_large_file(at, &buffer[..size]),
            "wrong bytes in {BIG} between {at} and {}",
            at + size as u64
        );
        at += size as u64;
    }
    ensure!(at == data.plan.big_bytes, "{BIG} has {at} bytes instead of {}", data.plan.big_bytes);
    Ok(Tally { ops: 1, bytes: at, seconds: start.elapsed().as_secs_f64(), p99_us: 0 })
}

/// Runs `job(index, latencies)` on `jobs` threads. Each job returns the number of bytes it read. An
/// error sets `failed`, which the other jobs must poll in order to stop.
fn threads(
    jobs: usize,
    failed: &AtomicBool,
    job: impl Fn(usize, &mut Vec<u32>) -> Result<u64> + Sync,
) -> Result<Tally> {
    let start = Instant::now();
    let all = Mutex::new((0, Vec::new(), None));
    std::thread::scope(|s| {
        for i in 0..jobs {
            let (job, all) = (&job, &all);
            s.spawn(move || {
                let mut latencies = Vec::new();
                let done = job(i, &mut latencies);
                failed.fetch_or(done.is_err(), Relaxed);
                let mut all = all.lock().unwrap_or_else(|e| e.into_inner());
                all.1.append(&mut latencies);
                match done {
                    Ok(bytes) => all.0 += bytes,
                    Err(e) => all.2 = Some(e),
                }
            });
        }
    });
    let seconds = start.elapsed().as_secs_f64();
    let (bytes, mut latencies, error) = all.into_inner().unwrap_or_else(|e| e.into_inner());
    if let Some(e) = error {
        return Err(e);
    }
    latencies.sort_unstable();
    let p99_us = latencies.get(latencies.len().saturating_sub(1) * 99 / 100).copied().unwrap_or(0);
    Ok(Tally { ops: latencies.len() as u64, bytes, seconds, p99_us: p99_us.into() })
}

/// Returns the index of the `i`th file to read, out of `count`.
fn order(i: usize, count: usize, shuffled: bool) -> usize {
    // A step that is coprime to `count` visits every file exactly once.
    let step = (count * 618 / 1000..).find(|s| *s > 0 && gcd(*s, count) == 1).unwrap_or(1);
    if shuffled { i * step % count } else { i }
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Lists the small files, as a data loader does, and then reads them. Each of `readers` threads
/// repeatedly opens, reads and closes the next unread file. The total time includes the listing.
///
/// # Errors
/// Fails if the listing has the wrong length, or if a read fails or returns wrong data.
pub fn small(mount: &Path, data: &BenchData, readers: usize, shuffled: bool) -> Result<Tally> {
    let start = Instant::now();
    let listed = std::fs::read_dir(mount.join(SMALL))
        .and_then(|mut entries| entries.try_fold(0, |count, entry| entry.map(|_| count + 1)))
        .with_context(|| format!("list {SMALL}"))?;
    ensure!(listed == data.small.len(), "{SMALL} lists {listed} files instead of {}", data.small.len());
    let (next, failed) = (AtomicUsize::new(0), AtomicBool::new(false));
    let reads = threads(readers, &failed, |_, latencies| {
        let mut buffer = ReadBuffer::new(SMALL_BUFFER_BYTES);
        let mut bytes = 0;
        while !failed.load(Relaxed) {
            let i = next.fetch_add(1, Relaxed);
            if i >= data.small.len() {
                break;
            }
            let want = &data.small[order(i, data.small.len(), shuffled)];
            let start = Instant::now();
            let mut file =
                File::open(mount.join(&want.path)).with_context(|| format!("open {}", want.path.display()))?;
            let size = read_full(&mut file, &mut buffer).with_context(|| format!("read {}", want.path.display()))?;
            drop(file);
            latencies.push(start.elapsed().as_micros() as u32);
            let right = size as u64 == want.size && xxh3_64(&buffer[..size]) == want.digest;
            ensure!(right, "wrong bytes in {} ({size} of {} bytes read)", want.path.display(), want.size);
            bytes += size as u64;
        }
        Ok(bytes)
    })?;
    Ok(Tally { seconds: start.elapsed().as_secs_f64(), ..reads })
}

/// Issues reads of `size` bytes at random aligned offsets in the large file. Runs on `jobs` threads
/// until `time` has passed. `seed` determines the offsets.
///
/// # Errors
/// Fails if a read fails or returns wrong data.
pub fn random(mount: &Path, data: &BenchData, size: usize, jobs: usize, time: Duration, seed: u64) -> Result<Tally> {
    let failed = AtomicBool::new(false);
    let path = mount.join(BIG);
    let slots = (data.plan.big_bytes / size as u64).max(1);
    let deadline = Instant::now() + time;
    threads(jobs, &failed, |job, latencies| {
        let file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
        let mut buffer = ReadBuffer::new(size);
        let mut state = seed ^ (job as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut bytes = 0;
        // Read at least once, even if the thread started after the deadline.
        while (latencies.is_empty() || Instant::now() < deadline) && !failed.load(Relaxed) {
            // Xorshift64* (Vigna 2016).
            state ^= state >> 12;
            state ^= state << 25;
            state ^= state >> 27;
            let at = (state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11) % slots * size as u64;
            let start = Instant::now();
            file.read_exact_at(&mut buffer, at).with_context(|| format!("read {size} bytes of {BIG} at {at}"))?;
            latencies.push(start.elapsed().as_micros() as u32);
            ensure!(data.matches_large_file(at, &buffer), "wrong bytes in {BIG} at {at}");
            bytes += size as u64;
        }
        Ok(bytes)
    })
}

/// Runs `find -type f -printf '%s %f\n'` over the small files or the tree and checks every size.
///
/// # Errors
/// Fails if `find` fails, or if a file is missing, unexpected or has the wrong size.
pub fn find(mount: &Path, data: &BenchData, tree: bool) -> Result<Tally> {
    let root = mount.join(if tree { TREE } else { SMALL });
    let start = Instant::now();
    let mut command = Command::new("find");
    command.arg(&root).args(["-type", "f", "-printf", "%s %f\\n"]);
    let output = command.stdin(Stdio::null()).stderr(Stdio::piped()).output().context("start find")?;
    let seconds = start.elapsed().as_secs_f64();
    if !output.status.success() {
        bail!("find failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let found: BTreeMap<&str, &str> = text.lines().filter_map(|l| l.split_once(' ').map(|(s, n)| (n, s))).collect();
    let name = |p: &Path| p.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let want: BTreeMap<String, u64> = match tree {
        true => (0..data.plan.tree_files).map(tree_file).map(|(p, s)| (name(&p), s)).collect(),
        false => data.small.iter().map(|f| (name(&f.path), f.size)).collect(),
    };
    ensure!(found.len() == want.len(), "find saw {} files instead of {}", found.len(), want.len());
    for (name, size) in &want {
        let seen = found.get(name.as_str()).with_context(|| format!("find did not see {name}"))?;
        ensure!(**seen == size.to_string(), "find reported {seen} as the size of {name} instead of {size}");
    }
    Ok(Tally { ops: want.len() as u64, bytes: 0, seconds, p99_us: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::DataPlan;

    #[test]
    fn every_workload_accepts_the_data_and_refuses_a_wrong_byte() {
        let dir = efc_testkit::scratch("bench-work").unwrap();
        let plan = DataPlan { big_bytes: 2 << 20, small_files: 9, tree_files: 11 };
        let data = BenchData::generate(&dir.path().join("origin"), plan).unwrap();
        let at = data.dir.clone();
        let time = Duration::from_millis(30);
        assert_eq!(sequential(&at, &data).unwrap().bytes, 2 << 20);
        let done = small(&at, &data, 4, true).unwrap();
        assert_eq!((done.ops, done.bytes), (9, data.small.iter().map(|f| f.size).sum()));
        let done = random(&at, &data, 262_144, 2, time, 1).unwrap();
        assert!(done.ops > 0 && done.bytes == done.ops * 262_144);
        assert_eq!(find(&at, &data, true).unwrap().ops, 11);
        assert_eq!(find(&at, &data, false).unwrap().ops, 9);

        let big = File::options().write(true).open(at.join(BIG)).unwrap();
        (0..512).for_each(|page| big.write_all_at(b"?", page * 4096 + 77).unwrap());
        assert!(sequential(&at, &data).unwrap_err().to_string().contains("wrong bytes"));
        assert!(random(&at, &data, 4096, 2, time, 1).unwrap_err().to_string().contains("wrong bytes"));
        let third = File::options().write(true).open(at.join(&data.small[3].path)).unwrap();
        third.write_all_at(b"?", 100_000 - 5_000).unwrap();
        assert!(small(&at, &data, 2, false).unwrap_err().to_string().contains("00003.dat"));
        third.set_len(5).unwrap();
        assert!(find(&at, &data, false).unwrap_err().to_string().contains("00003.dat"));
        std::fs::remove_file(at.join(tree_file(4).0)).unwrap();
        assert!(find(&at, &data, true).is_err());
    }

    #[test]
    fn shuffling_visits_every_file_once() {
        for count in [1, 2, 9, 1000] {
            let mut seen: Vec<usize> = (0..count).map(|i| order(i, count, true)).collect();
            seen.sort_unstable();
            assert_eq!(seen, (0..count).collect::<Vec<_>>());
        }
        assert_ne!(order(1, 1000, true), 1);
    }
}
