//! Tests prefetching of small files. It must fetch each file only once and never evict data in use.

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, wait_for, within};
use efc_testkit::data::make_flat;
use efc_testkit::{S3Ro, scratch};
use std::time::Duration;
use tempfile::TempDir;

const FILES: u64 = 600;
const BYTES: u64 = 20_000;
const SLOW: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(30);

struct CachedBucket {
    cluster: Cluster,
    s3: S3Ro,
    dir: TempDir,
}

impl CachedBucket {
    /// Starts a bucket and two workers with a memory tier of `memory` each.
    fn start(latency: Duration, memory: &str) -> Result<CachedBucket> {
        Self::with_workers(latency, WorkerSpec { memory: memory.into(), ..WorkerSpec::default() })
    }

    /// Starts a cache that is full, and whose policy cannot tell which data is still in use.
    fn without_room() -> Result<CachedBucket> {
        let args = vec!["--policy".into(), "lru".into()];
        let store = Self::with_workers(SLOW, WorkerSpec { memory: "4MiB".into(), args, ..WorkerSpec::default() })?;
        store.read("s3://data", "prefetch=off", 0..480)?;
        store.s3.reset_stats();
        Ok(store)
    }

    fn with_workers(latency: Duration, worker: WorkerSpec) -> Result<CachedBucket> {
        let dir = scratch("prefetch")?;
        make_flat(&dir.path().join("data"), FILES, BYTES)?;
        let s3 = S3Ro::start(dir.path(), latency)?;
        Ok(CachedBucket { cluster: Cluster::start(1, &[worker.clone(), worker])?, s3, dir })
    }

    /// Reads and verifies files in the given order through a new mount. Returns its stats.
    fn read(&self, source: &str, option: &str, order: impl Iterator<Item = u64>) -> Result<serde_json::Value> {
        let endpoint = format!("endpoint={}", self.s3.endpoint());
        let options: [&str; 3] =
            [&self.cluster.option(), if source.starts_with("s3") { &endpoint } else { "ro" }, option];
        let mount = Mount::start(source, &options, &self.s3.target().env())?;
        let (ours, theirs) = (mount.path.clone(), self.dir.path().join("data"));
        let names = Vec::from_iter(order.map(|i| format!("{i:05}.dat")));
        within(Duration::from_secs(120), move || {
            names.iter().try_for_each(|name| efc_e2e::tree::same_bytes(&theirs.join(name), &ours.join(name)))
        })?;
        let stats = mount.stats()?;
        mount.finish(&[]).map(|()| stats)
    }

    /// Creates `dataset://d` for the bucket, with additional arguments for `efc dataset create`.
    fn create_dataset(&self, args: &[&str]) -> Result<()> {
        let endpoint = format!("endpoint={}", self.s3.endpoint());
        self.cluster.efc(&[&["dataset", "create", "d", "s3://data", "-o", &endpoint], args].concat()).map(drop)
    }

    fn files(&self, outcome: &str) -> Result<u64> {
        Ok(self.cluster.metric("efc_prefetch_bytes_total", outcome)? as u64 / BYTES)
    }
}

fn shuffled() -> impl Iterator<Item = u64> {
    (0..FILES).map(|i| i * 371 % FILES)
}

#[test]
fn an_epoch_is_prefetched_with_one_request_for_each_file() -> Result<()> {
    for (latency, option, order) in [
        (SLOW, "ro", Vec::from_iter(0..FILES)),
        (SLOW, "ro", shuffled().collect()),
        (SLOW, "consistency=strict", shuffled().collect()),
        (Duration::ZERO, "ro", Vec::from_iter(0..FILES)),
        (Duration::ZERO, "ro", shuffled().collect()),
    ] {
        let store = CachedBucket::start(latency, "64MiB")?;
        let from_origin = store.read("s3://data", option, order.into_iter())?["tiers"]["origin"]["bytes"].take();
        assert_eq!(from_origin, FILES * BYTES, "prefetched bytes must count as read from the origin");
        assert_eq!(store.s3.stats().bytes, FILES * BYTES);
        assert_eq!(store.cluster.metric("efc_origin_requests_total", "get")? as u64, FILES);
        let fetched = store.files("fetched")?;
        let is_used = store.files("used")? == fetched;
        ensure!(fetched > FILES / 2 && is_used, "{option}, {latency:?}: {fetched} files were prefetched");
        store.cluster.check_logs(&[])?;
    }
    Ok(())
}

#[test]
fn cached_files_on_this_host_are_located_in_groups() -> Result<()> {
    let store = CachedBucket::start(Duration::ZERO, "64MiB")?;
    store.read("s3://data", "prefetch=off", 0..FILES - 10)?;
    for order in [Vec::from_iter(0..FILES), shuffled().collect()] {
        let stats = store.read("s3://data", "ro", order.into_iter().filter(|n| *n < FILES - 10))?;
        let direct = stats["fuse_direct_reads"].as_u64().unwrap_or(0);
        ensure!(direct > FILES / 2, "only {direct} reads needed no request");
        assert_eq!(stats["tiers"]["local_worker"]["bytes"], (FILES - 10) * BYTES);
    }
    assert_eq!(store.s3.stats().bytes, (FILES - 10) * BYTES, "locating a file must not fetch it");
    store.cluster.check_logs(&[])
}

#[test]
fn prefetch_respects_sparse_access_rate_limits_and_its_option() -> Result<()> {
    let store = CachedBucket::start(SLOW, "64MiB")?;
    store.create_dataset(&["-o", "prefetch=off"])?;
    store.read("s3://data", "ro", shuffled().take(FILES as usize / 100))?;
    store.read("s3://data", "prefetch=off", 0..40)?;
    store.read("s3://data", "request_rate=1000", 100..140)?;
    store.read("dataset://d", "ro", 200..240)?;
    assert_eq!(store.files("fetched")?, 0);
    store.read("dataset://d", "prefetch=100KB", 300..340)?;
    let (fetched, used) = (store.files("fetched")?, store.files("used")?);
    ensure!(used > 0 && fetched <= used + 5, "{fetched} files were prefetched and {used} read");
    Ok(())
}

#[test]
fn the_stats_of_a_mount_include_prefetched_files_that_nobody_has_read() -> Result<()> {
    const READ: u64 = 60;
    let dir = scratch("prefetch")?;
    make_flat(&dir.path().join("data"), FILES, BYTES)?;
    let s3 = S3Ro::start(dir.path(), SLOW)?;
    let mount = Mount::start("s3://data", &[&format!("endpoint={}", s3.endpoint())], &s3.target().env())?;
    let paths = Vec::from_iter((0..READ).map(|index| mount.path.join(format!("{index:05}.dat"))));
    within(TIMEOUT, move || paths.iter().try_for_each(|path| std::fs::read(path).map(drop)))?;
    // The last prefetches are still running, and the mount reports its reads in batches.
    wait_for("the stats to account for all bytes", TIMEOUT, || {
        let (stats, sent) = (mount.stats()?, s3.stats().bytes);
        let [origin, fetched, used] = ["origin_bytes", "prefetch/fetched_bytes", "prefetch/used_bytes"]
            .map(|name| stats.pointer(&format!("/workers/0/{name}")).and_then(|n| n.as_u64()).unwrap_or(0));
        Ok(origin == sent && 0 < used && used < fetched && sent == READ * BYTES + fetched - used)
    })?;
    mount.finish(&[])
}

#[test]
fn prefetch_does_not_evict_a_hot_set() -> Result<()> {
    let store = CachedBucket::start(SLOW, "4MiB")?;
    let read_hot = || store.read("s3://data", "prefetch=off", 0..50);
    (0..4).try_for_each(|_| read_hot().map(drop))?;
    store.read("s3://data", "ro", shuffled().filter(|n| *n >= 50).take(80))?;
    ensure!(store.files("fetched")? > 40);
    assert_eq!(read_hot()?["tiers"]["origin"]["bytes"], 0);
    Ok(())
}

#[test]
fn an_epoch_is_prefetched_into_the_space_of_a_finished_job() -> Result<()> {
    let store = CachedBucket::start(SLOW, "32MiB")?;
    let dir = scratch("prefetch")?;
    make_flat(&dir.path().join("old"), 96, 1 << 20)?;
    let s3 = S3Ro::start(dir.path(), Duration::ZERO)?;
    let options = [&store.cluster.option(), &format!("endpoint={}", s3.endpoint()), "prefetch=off"];
    let earlier = Mount::start("s3://old", &options, &s3.target().env())?;
    let files = Vec::from_iter((0..96).map(|n| earlier.path.join(format!("{n:05}.dat"))));
    within(TIMEOUT, move || files.iter().try_for_each(|path| std::fs::read(path).map(drop)))?;
    earlier.finish(&[])?;
    ensure!(store.cluster.metric("efc_cache_evictions_total", "")? > 0.0, "the cache is not full");
    store.read("s3://data", "ro", shuffled())?;
    let used = store.files("used")?;
    ensure!(used > FILES * 3 / 4, "only {used} files were prefetched");
    assert_eq!(store.s3.stats().bytes, FILES * BYTES);
    Ok(())
}

#[test]
fn a_full_cache_still_reads_ahead_in_listing_order() -> Result<()> {
    let store = CachedBucket::without_room()?;
    store.read("s3://data", "ro", 480..540)?;
    assert_eq!(store.files("fetched")?, 0, "the workers have no space to prefetch");
    let files = store.s3.stats().bytes / BYTES;
    ensure!((90..=120).contains(&files), "reading 60 of the last 120 files fetched {files}");
    Ok(())
}

#[test]
fn prefetches_from_a_hung_origin_do_not_block_reads_from_another() -> Result<()> {
    const LARGE: u64 = 1 << 20;
    const JOBS: u64 = 3;
    let dir = scratch("prefetch")?;
    let name = |job: u64, index: u64| format!("{job}/{index:05}.dat");
    (0..JOBS).try_for_each(|job| make_flat(&dir.path().join(format!("data/{job}")), 24, LARGE).map(drop))?;
    let args = vec!["--inflight".into(), "8MiB".into()];
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "256MiB".into(), args, ..WorkerSpec::default() }])?;
    let (healthy, hung) = (S3Ro::start(dir.path(), Duration::ZERO)?, S3Ro::start(dir.path(), SLOW)?);
    let read_first_half = |s3: &S3Ro, job: u64| {
        let endpoint = format!("endpoint={}", s3.endpoint());
        let mount = Mount::start("s3://data", &[&cluster.option(), &endpoint, "workers_only"], &s3.target().env())?;
        let paths = Vec::from_iter((0..12).map(|index| mount.path.join(name(job, index))));
        within(TIMEOUT, move || paths.iter().try_for_each(|path| std::fs::read(path).map(drop)))?;
        mount.finish(&[])
    };
    // Each job leaves hung prefetches behind. Together, they would exceed the worker's memory.
    for job in 0..JOBS {
        // The server hangs when it opens a FIFO, so it never answers for the second half.
        for path in (12..24).map(|index| dir.path().join("data").join(name(job, index))) {
            std::fs::remove_file(&path)?;
            nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU)?;
        }
        read_first_half(&hung, job)?;
    }
    let in_flight =
        cluster.metric("efc_prefetch_bytes_total", "fetched")? - cluster.metric("efc_prefetch_bytes_total", "used")?;
    // The memory for prefetches holds three of these, and one source must leave room for another.
    ensure!(in_flight as u64 == 2 * LARGE, "{in_flight} bytes of prefetches hang, but their share is 2 MiB");
    read_first_half(&healthy, 0)
}

#[test]
fn skipped_files_are_prefetched_only_while_the_cache_has_space() -> Result<()> {
    let store = CachedBucket::start(SLOW, "64MiB")?;
    store.read("s3://data", "ro", (0..FILES).step_by(4))?;
    ensure!(store.files("used")? > FILES / 8, "one of four ranks should get a window");

    let store = CachedBucket::without_room()?;
    store.read("s3://data", "ro", (480..FILES).step_by(4))?;
    assert_eq!(store.s3.stats().bytes / BYTES, 30);
    Ok(())
}

#[test]
fn files_that_are_already_cached_do_not_use_up_the_size_limit() -> Result<()> {
    let store = CachedBucket::start(SLOW, "64MiB")?;
    store.read("s3://data", "prefetch=off", (0..FILES).step_by(10))?;
    store.read("s3://data", "prefetch=200KB", 0..FILES)?;
    let used = store.files("used")?;
    ensure!(used > FILES / 2, "only {used} files were prefetched");
    Ok(())
}

#[test]
fn cache_hits_do_not_look_like_skipped_files() -> Result<()> {
    // The workers refuse to prefetch, so only the mount can read ahead.
    let store = CachedBucket::without_room()?;
    store.read("s3://data", "prefetch=off", (480..560).step_by(2))?;
    store.s3.reset_stats();
    store.read("s3://data", "prefetch=400KB", 480..560)?;
    assert_eq!(store.files("fetched")?, 0);
    let files = store.s3.stats().bytes / BYTES;
    ensure!((45..=60).contains(&files), "40 misses and a window of 20 fetched {files} files");
    Ok(())
}
