//! Counts the requests that reads cause, mostly for a directory of small files.
//!
//! Cold reads are measured in origin requests, for one mount and for two concurrent mounts. Warm
//! reads are measured in FUSE requests. With `EFC_E2E_LONG=1`, the directory has 10,000 files.

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, sized, within};
use efc_testkit::data::{make_flat, read_full};
use efc_testkit::process::scratch;
use efc_testkit::{Manifest, S3Ro};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const SIZE: u64 = 112 << 10;
const READERS: usize = 4;
const PASSES: u64 = 6;
const TIMEOUT: Duration = Duration::from_secs(180);

fn files() -> u64 {
    sized(10_000, 2_000)
}

fn worker() -> WorkerSpec {
    WorkerSpec { memory: "700MiB".into(), ..WorkerSpec::default() }
}

fn mount(c: &Cluster, server: &S3Ro) -> Result<Mount> {
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    Mount::start("s3://data", &[&c.option(), &endpoint, "consistency=immutable"], &target.env())
}

/// Opens, reads and closes every file, as a training job does. Returns the elapsed time.
fn read_all(dir: &Path) -> Result<Duration> {
    let begun = Instant::now();
    let work = |reader: usize| -> Result<()> {
        let mut buffer = vec![0; SIZE as usize + 1];
        for i in (reader as u64..files()).step_by(READERS) {
            let mut file = File::open(dir.join(format!("{i:05}.dat")))?;
            let have = read_full(&mut file, &mut buffer)?;
            ensure!(have as u64 == SIZE, "{i:05}.dat: {have} bytes");
        }
        Ok(())
    };
    std::thread::scope(|s| {
        let all: Vec<_> = (0..READERS).map(|r| s.spawn(move || work(r))).collect();
        all.into_iter().try_for_each(|t| t.join().expect("a reader panicked"))
    })?;
    Ok(begun.elapsed())
}

/// Each of the `mounts` sends one HEAD, for the attributes of its top directory.
fn check_cost(server: &S3Ro, mounts: u64) {
    let cost = server.stats();
    assert!(cost.list <= files() / 1000 + 1 && cost.head == mounts && cost.get <= files() * 102 / 100, "{cost:?}");
    assert_eq!(cost.bytes, files() * SIZE, "{cost:?}");
}

fn data() -> Result<(tempfile::TempDir, Manifest, S3Ro)> {
    let dir = scratch("requests")?;
    let manifest = make_flat(&dir.path().join("data"), files(), SIZE)?;
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    Ok((dir, manifest, server))
}

#[test]
fn cold_reads_fetch_each_file_once_and_warm_reads_stay_in_the_kernel() -> Result<()> {
    let (dir, manifest, server) = data()?;
    let c = Cluster::start(1, &[worker(), worker(), worker()])?;
    let m = mount(&c, &server)?;
    let path = m.path.clone();
    within(TIMEOUT, move || manifest.verify(&path, READERS))?;
    check_cost(&server, 1);

    // The mount sees opens until 10,000 small files have shown that passthrough is of no use.
    for _ in 0..10_000 / files() {
        let path = m.path.clone();
        within(TIMEOUT, move || read_all(&path))?;
    }
    // The kernel has now cached every name and page, so it can serve another pass on its own. Under
    // memory pressure it may evict pages, which causes READ requests but nothing else. We therefore
    // judge READ by the best of several passes, and other operations by all passes.
    let plain = dir.path().join("data");
    let (first, _) = m.fuse_requests()?;
    let (mut warm, mut local, mut fewest) = (Duration::MAX, Duration::MAX, u64::MAX);
    for _ in 0..PASSES {
        let (_, before) = m.fuse_requests()?;
        let path = m.path.clone();
        warm = warm.min(within(TIMEOUT, move || read_all(&path))?);
        let (_, after) = m.fuse_requests()?;
        fewest = fewest.min(after - before);
        local = local.min(read_all(&plain)?);
    }
    let (last, _) = m.fuse_requests()?;
    assert!(fewest <= files() / 1000, "{fewest} requests for the warm files in the best of {PASSES} passes");
    for (op, before) in first.iter().filter(|(op, _)| *op != "read") {
        assert!(last[op] - before <= PASSES, "{PASSES} warm passes: {op} {before} became {}", last[op]);
    }
    check_cost(&server, 1);
    println!("warm: {fewest} requests, {warm:?}; the same files in the local page cache: {local:?}");
    m.finish(&[])?;
    c.check_logs(&[])
}

#[test]
fn two_concurrent_mounts_fetch_each_file_only_once() -> Result<()> {
    let (_dir, manifest, server) = data()?;
    let c = Cluster::start(1, &[worker(), worker(), worker()])?;
    let (a, b) = (mount(&c, &server)?, mount(&c, &server)?);
    let paths = [a.path.clone(), b.path.clone()];
    within(TIMEOUT, move || -> Result<()> {
        std::thread::scope(|s| {
            let both: Vec<_> = paths.iter().map(|p| s.spawn(|| manifest.verify(p, READERS))).collect();
            both.into_iter().try_for_each(|t| t.join().expect("a reader panicked").map(|_| ()))
        })
    })?;
    check_cost(&server, 2);
    assert_eq!(c.metric("efc_origin_bytes_total", "")? as u64, files() * SIZE);
    for m in [a, b] {
        let stats = m.stats()?;
        assert_eq!(stats["origin_requests"]["get"].as_u64().unwrap_or(0), 0, "{stats}");
        m.finish(&[])?;
    }
    c.check_logs(&[])
}

#[test]
fn small_neighbouring_reads_of_a_large_file_fetch_only_their_segment() -> Result<()> {
    const PLACES: u64 = 8;
    const SPACING: u64 = 8 << 20;
    let dir = scratch("requests")?;
    make_flat(&dir.path().join("data"), 1, PLACES * SPACING)?;
    let (server, c) = (S3Ro::start(dir.path(), Duration::ZERO)?, Cluster::start(1, &[worker()])?);
    let m = mount(&c, &server)?;
    let path = m.path.join("00000.dat");
    within(TIMEOUT, move || -> Result<()> {
        let file = File::open(path)?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM)?;
        let mut offsets = (0..PLACES).flat_map(|place| [0, 2, 3, 5].map(|page| place * SPACING + page * 4096));
        Ok(offsets.try_for_each(|offset| file.read_exact_at(&mut [0; 4096], offset))?)
    })?;
    assert_eq!(server.stats().bytes, PLACES * u64::from(efc_common::block::SEGMENT_BYTES));
    m.finish(&[])
}
