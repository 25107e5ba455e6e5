//! Tests that processes stay within their memory budgets without failing any request.
//!
//! A worker serves 2 GiB and a mount scans 100,000 files, each with a limit of 256 MiB. Their peak
//! usage, as measured by the kernel, may exceed the limit by 10%. Each file name that a mount
//! remembers may use about 300 bytes. The mount must forget names that exceed its budget.

use anyhow::{Context, Result, ensure};
use efc_e2e::reader::{FileList, check_all};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, run_in, sized, wait_for, within};
use efc_testkit::process::{peak_rss, proc_bytes, scratch};
use efc_testkit::{OssOptions, OssServer, S3Ro};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: u64 = 256 << 20;
const TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the worker's peak resident memory plus the size of its memory tier. Without TLS, the
/// tier is never mapped, so the resident set does not include it.
fn worker_peak(c: &Cluster) -> Result<u64> {
    let pid = c.workers[0].child.as_ref().map_or(0, |p| p.pid());
    let tier = c.workers[0].metric("efc_cache_used_bytes", "tier=\"memory\"")? as u64;
    // The limit reserves 32 MiB for code. That holds a release, but a debug build is twice as big.
    let rss = peak_rss(pid)? - proc_bytes(&format!("/proc/{pid}/status"), "RssFile")?.saturating_sub(32 << 20);
    println!("worker: {} MiB resident at most, {} MiB in its memory tier", rss >> 20, tier >> 20);
    Ok(rss + tier)
}

/// Reads a file of zeros to its end.
fn read_zeros(at: &Path, size: u64) -> Result<()> {
    let mut file = File::open(at)?;
    let (zeros, mut buffer) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    let mut total = 0;
    loop {
        let n = file.read(&mut buffer)?;
        if n == 0 {
            break;
        }
        ensure!(buffer[..n] == zeros[..n], "{}: not zero", at.display());
        total += n as u64;
    }
    ensure!(total == size, "{}: {total} bytes", at.display());
    Ok(())
}

/// Reads files of `size` zeros on eight threads. `name` maps each of `numbers` to a path.
fn read_in_parallel(m: &Mount, numbers: Range<u64>, size: u64, name: fn(u64) -> String) -> Result<()> {
    let (root, next) = (m.path.clone(), AtomicU64::new(numbers.start));
    within(TIMEOUT, move || {
        let work = || {
            let mut mine = std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|i| *i < numbers.end);
            mine.try_for_each(|i| read_zeros(&root.join(name(i)), size))
        };
        std::thread::scope(|s| {
            let all: Vec<_> = (0..8).map(|_| s.spawn(work)).collect();
            all.into_iter().try_for_each(|t| t.join().expect("a reader panicked"))
        })
    })
}

#[test]
fn prefetch_and_streams_from_a_distant_store_fit_in_256_mib() -> Result<()> {
    // The sizes are those of the benchmark's small files, of retinanet's images, and of the largest
    // files that are prefetched.
    read_from_a_distant_store(sized(10_000, 3000), 112 << 10)?;
    read_from_a_distant_store(sized(6000, 3000), 323_000)?;
    read_from_a_distant_store(sized(2000, 1000), 1 << 20)
}

/// Reads `files` shuffled files of `small` bytes and then some large ones, and checks the memory
/// use of the worker and the mount.
fn read_from_a_distant_store(files: u64, small: u64) -> Result<()> {
    const STREAMS: u64 = 4;
    let large = sized(256 << 20, 96 << 20);
    // The names are scattered, so that the files are not read in listing order.
    let small_name = |i: u64| format!("small/{:05}", i * 6181 % 10_000);
    let dir = scratch("memory")?;
    let data = dir.path().join("data");
    std::fs::create_dir_all(data.join("small"))?;
    (0..files).try_for_each(|i| File::create(data.join(small_name(i)))?.set_len(small))?;
    (0..STREAMS).try_for_each(|i| File::create(data.join(i.to_string()))?.set_len(large))?;
    let server = S3Ro::start(dir.path(), Duration::from_millis(20))?;
    let args = vec!["--memory-limit".into(), "256MiB".into()];
    let c = Cluster::start(
        1,
        &[WorkerSpec { memory: "1GiB".into(), disk: "3GiB".into(), args, remote: false, ..Default::default() }],
    )?;
    let endpoint = format!("endpoint={}", server.endpoint());
    let m = Mount::start("s3://data", &[&c.option(), &endpoint, "memory=256MiB"], &server.target().env())?;

    read_in_parallel(&m, 0..files / 100, small, small_name)?;
    let prefetched = c.metric("efc_prefetch_bytes_total", "fetched")? as u64;
    assert!(prefetched <= files / 100 * small * 13 / 100, "reading 1% has led to {prefetched} bytes of prefetches");
    read_in_parallel(&m, files / 100..files, small, small_name)?;
    assert!(c.metric("efc_prefetch_bytes_total", "used")? as u64 > files * small / 2);
    read_in_parallel(&m, 0..STREAMS, large, |i| i.to_string())?;

    for (process, peak) in [("worker", worker_peak(&c)?), ("mount", peak_rss(m.pid())?)] {
        println!("{process}: {} MiB at most", peak >> 20);
        assert!(peak <= LIMIT + LIMIT / 10, "the {process} exceeded its limit with files of {small} bytes");
    }
    m.finish(&[])?;
    c.check_logs(&[])
}

#[test]
fn a_worker_of_256_mib_serves_2_gib() -> Result<()> {
    const FILES: u64 = 16;
    const SIZE: u64 = 128 << 20;
    let dir = scratch("memory")?;
    std::fs::create_dir(dir.path().join("data"))?;
    for i in 0..FILES {
        File::create(dir.path().join(format!("data/{i:02}")))?.set_len(SIZE)?;
    }
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let spec = WorkerSpec {
        memory: "1GiB".into(),
        args: vec!["--memory-limit".into(), "256MiB".into()],
        ..Default::default()
    };
    let c = Cluster::start(1, &[spec])?;
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    let m = Mount::start("s3://data", &[&c.option(), &endpoint, "workers_only"], &target.env())?;
    // Run eight concurrent streams, each with a large read-ahead.
    read_in_parallel(&m, 0..FILES, SIZE, |i| format!("{i:02}"))?;
    let peak = worker_peak(&c)?;
    assert!(peak <= LIMIT + LIMIT / 10, "the worker took {} MiB", peak >> 20);
    m.finish(&[])?;
    c.check_logs(&[])
}

#[test]
fn a_mount_of_256_mib_scans_100_000_files() -> Result<()> {
    const DIRS: u64 = 20;
    const PER_DIR: u64 = 5000;
    let server = OssServer::start_with(OssOptions::s3())?;
    server.create_bucket("data");
    let mut files = Vec::new();
    for i in 0..DIRS * PER_DIR {
        let path = format!("dir-{:02}/a-name-as-long-as-those-of-images-{i:06}.jpg", i / PER_DIR);
        let mut bytes = vec![0; 16];
        efc_testkit::data::fill(efc_testkit::data::seed_of(path.as_ref()), 0, &mut bytes);
        server.put("data", &path, bytes);
        files.push((path.into(), 16));
    }
    // Stat every file, and read every tenth one of some directories, which prefetches all of those.
    let some = &files[..(sized(DIRS, 2) * PER_DIR) as usize];
    let read: FileList = std::sync::Arc::new(some.iter().step_by(10).cloned().collect());
    let spec = WorkerSpec { memory: "256MiB".into(), ..WorkerSpec::default() };
    let c = Cluster::start(1, &[spec])?;
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    let m = Mount::start("s3://data", &[&c.option(), &endpoint, "memory=256MiB"], &target.env())?;
    let root = m.path.clone();
    let seen = within(sized(4, 1) * TIMEOUT, move || -> Result<u64> {
        let mut seen = 0;
        for dir in std::fs::read_dir(&root)? {
            for file in std::fs::read_dir(dir?.path())? {
                let meta = file?.metadata()?;
                ensure!(meta.is_file() && meta.len() == 16, "{meta:?}");
                seen += 1;
            }
        }
        check_all(&root, &read, 4)?;
        Ok(seen)
    })?;
    assert_eq!(seen, DIRS * PER_DIR);
    let peak = peak_rss(m.pid())?;
    println!("mount: {} MiB resident at most", peak >> 20);
    assert!(peak <= LIMIT + LIMIT / 10, "the mount took {} MiB", peak >> 20);
    m.finish(&[])?;
    c.check_logs(&[])
}

/// Returns the resident anonymous memory of a process, in bytes.
fn anonymous(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|l| l.strip_prefix("RssAnon:")).context("RssAnon")?;
    Ok(line.trim().trim_end_matches("kB").trim().parse::<u64>()? << 10)
}

/// Calls `stat` on every file in the given directories and returns the number of files.
fn stat_all(root: &Path, dirs: Range<u64>) -> Result<u64> {
    let root = root.to_path_buf();
    within(TIMEOUT, move || {
        let mut seen = 0;
        for dir in dirs {
            for file in std::fs::read_dir(root.join(format!("d{dir}")))? {
                ensure!(file?.metadata()?.is_file(), "not a regular file");
                seen += 1;
            }
        }
        Ok(seen)
    })
}

/// Creates the directories that [`stat_all`] visits.
fn make_names(dirs: u64, per_dir: u64) -> Result<TempDir> {
    let dir = scratch("names")?;
    for d in 0..dirs {
        std::fs::create_dir(dir.path().join(format!("d{d}")))?;
        for i in 0..per_dir {
            File::create(dir.path().join(format!("d{d}/sample-{i:08}-with-a-name-of-usual-length.jpg")))?;
        }
    }
    Ok(dir)
}

#[test]
fn listings_in_flight_are_part_of_the_budget() -> Result<()> {
    const DIRS: u64 = 30;
    const PER_DIR: u64 = 2000;
    let dir = make_names(DIRS, PER_DIR)?;
    let m = Mount::start(&format!("file://{}", dir.path().display()), &["memory=64MiB", "cache_memory=64MiB"], &[])?;
    stat_all(&m.path, 0..1)?;
    let (before, root) = (anonymous(m.pid())?, m.path.clone());
    within(TIMEOUT, move || run_in(&root, "find", &["-size", "+1"]));
    let each = (anonymous(m.pid())? - before) / ((DIRS - 1) * PER_DIR);
    let ahead = m.stats()?["listings_ahead"].take();
    assert!(ahead["used"].as_u64() > Some(DIRS / 2), "{ahead}");
    println!("{each} bytes for each name");
    // A name takes about 320 bytes. The few listings that may be in flight add up to 100.
    assert!(each <= 450, "{each} bytes for each name");
    m.finish(&[])
}

#[test]
fn names_are_part_of_the_budget() -> Result<()> {
    const DIRS: u64 = 60;
    const PER_DIR: u64 = 2500;
    const NAME_BYTES: u64 = 300;
    const OVER_BUDGET: &str = "cached names have filled";
    let dir = make_names(DIRS, PER_DIR)?;
    let c = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    let source = format!("file://{}", dir.path().display());
    let known = |m: &Mount| m.stats()?["inodes"].as_u64().context("inodes");

    for mode in ["consistency=ttl=60", "ro"] {
        let m = Mount::start(&source, &[&c.option(), "memory=1GiB", mode], &[])?;
        // Keep the one-time allocations of the first access out of the measurement.
        stat_all(&m.path, 0..1)?;
        let before = anonymous(m.pid())?;
        assert_eq!(stat_all(&m.path, 1..DIRS)?, (DIRS - 1) * PER_DIR);
        let each = (anonymous(m.pid())? - before) / ((DIRS - 1) * PER_DIR);
        println!("{each} bytes for each name with {mode}");
        assert!(each <= NAME_BYTES + NAME_BYTES / 10, "{each} bytes for each name with {mode}");
        // The number of known names proves nothing, because the host may reclaim inodes.
        assert!(!m.log()?.contains(OVER_BUDGET), "all names should fit in the budget");
        m.finish(&[])?;
    }

    let budget = 32 << 20;
    let m = Mount::start(&source, &[&c.option(), "memory=32MiB", "no_failover"], &[])?;
    let first = m.path.join("d0/sample-00000000-with-a-name-of-usual-length.jpg");
    let open = within(TIMEOUT, move || File::open(first))?;
    // If the host reclaims inodes during a scan, that scan may never fill the budget.
    wait_for("the mount to say that names have filled its budget", TIMEOUT, || {
        assert_eq!(stat_all(&m.path, 0..DIRS)?, DIRS * PER_DIR);
        Ok(m.log()?.contains(OVER_BUDGET))
    })?;
    if m.log()?.contains("this kernel has no PRUNE") {
        println!("this kernel cannot be asked to forget names");
        return m.finish(&[]);
    }
    wait_for("names to be forgotten", TIMEOUT, || Ok(known(&m)? * NAME_BYTES <= budget))?;
    within(TIMEOUT, move || open.metadata().map(|meta| meta.len()))?;
    assert_eq!(stat_all(&m.path, 0..DIRS)?, DIRS * PER_DIR, "evicted names must be found again");
    m.finish(&[])?;
    c.check_logs(&[])
}

/// Creates, lists and removes more files than the budget has room for.
fn churn(kind: &str) -> Result<()> {
    /// What the sizing guide allows beside the budget.
    const FIXED: u64 = 32 << 20;
    let (files, budget) = (sized(300_000, 12_000), sized(64u64, 32) << 20);
    let source = Source::new(kind);
    let m = source.mount(&["rw", "writeback", &format!("memory={budget}")]);
    let (root, pid) = (m.path.clone(), m.pid());
    let peak = within(sized(30, 4) * TIMEOUT, move || -> Result<u64> {
        // Half of the files share one directory.
        let dir = |n: u64| root.join(if n < files / 2 { "flat".into() } else { format!("d{}", n / 100) });
        let path = |n: u64| dir(n).join(format!("sample-{n:08}-with-a-name-of-usual-length.jpg"));
        let mut peak = 0;
        let mut each = |what: &str, work: &dyn Fn(u64) -> Result<()>| {
            for hundred in (0..files).step_by(100) {
                (hundred..hundred + 100).try_for_each(|n| work(n).with_context(|| format!("{what} {n}")))?;
                peak = peak.max(anonymous(pid)?);
            }
            println!("{what}: {} MiB at most", peak >> 20);
            anyhow::Ok(())
        };
        each("create", &|n| {
            if n % 100 == 0 {
                std::fs::create_dir_all(dir(n))?;
            }
            Ok(std::fs::write(path(n), "x")?)
        })?;
        each("list", &|n| {
            if n == 0 || n >= files / 2 && n % 100 == 0 {
                let count = std::fs::read_dir(dir(n))?.count() as u64;
                ensure!(count == if n == 0 { files / 2 } else { 100 }, "{count} names");
            }
            Ok(())
        })?;
        each("remove", &|n| {
            std::fs::remove_file(path(n))?;
            if n + 1 >= files / 2 && n % 100 == 99 {
                std::fs::remove_dir(dir(n))?;
            }
            Ok(())
        })?;
        Ok(peak)
    })?;
    let can_forget = !m.log()?.contains("this kernel has no PRUNE");
    assert!(peak <= budget + FIXED || !can_forget, "the mount took {} MiB", peak >> 20);
    m.finish(&[])
}

#[test]
fn churn_on_nfs_stays_within_the_budget() -> Result<()> {
    churn("nfs")
}

#[test]
fn churn_on_a_bucket_stays_within_the_budget() -> Result<()> {
    churn("s3")
}

#[test]
fn filling_a_large_nfs_directory_does_not_list_it_again_and_again() -> Result<()> {
    const OLD: usize = 10_000;
    let source = Source::new("nfs");
    (0..OLD).try_for_each(|n| File::create(source.dir.path().join(format!("old-{n}"))).map(drop))?;
    let m = source.mount(&["rw", "writeback"]);
    let readdirs = || m.stats()?["origin_requests"]["readdir"].as_u64().context("readdir");
    let root = m.path.clone();
    let open = within(TIMEOUT, move || {
        for n in 0..5 * 140 {
            // After a pause, the mount counts its lookups anew.
            std::thread::sleep(Duration::from_millis(if n % 140 == 0 { 1100 } else { 0 }));
            std::fs::write(root.join(format!("new-{n}")), "x")?;
        }
        File::create(root.join("open"))
    })?;
    let (prefetched, root) = (readdirs()?, m.path.clone());
    // The server lacks the open file, which must be on exactly one page.
    assert_eq!(within(TIMEOUT, move || std::fs::read_dir(root).map(Iterator::count))?, OLD + 5 * 140 + 1);
    let listed = readdirs()? - prefetched;
    assert!(prefetched <= 4 * listed, "prefetches took {prefetched} requests, and a listing takes {listed}");
    within(TIMEOUT, move || drop(open));
    m.finish(&[])
}
