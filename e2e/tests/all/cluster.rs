//! Tests the whole system with three masters, three workers and two mounts, over S3 and over NFS.
//!
//! The first mount reads and verifies every byte. The second mount must then read everything from
//! the cache. With `EFC_E2E_LONG=1`, the data set has more than 10,000 files of up to 1 GiB.

use anyhow::{Context, Result};
use efc_e2e::{Cluster, Mount, WorkerSpec, sized, wait_for, within};
use efc_testkit::process::scratch;
use efc_testkit::{Ganesha, GaneshaOptions, Manifest, Profile, S3Ro, make_tree};
use std::time::Duration;

const READERS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(240);

/// Reads the whole tree of a mount and compares names and bytes.
fn read_all(m: &Mount, manifest: &Manifest) -> Result<()> {
    let (path, want) = (m.path.clone(), manifest.clone());
    let done = within(TIMEOUT, move || want.verify(&path, READERS))?;
    assert_eq!((done.files, done.bytes), (manifest.files.len(), manifest.bytes()));
    Ok(())
}

/// Returns the number of bytes that a process has read, according to `/proc/PID/io`.
fn bytes_read(pid: u32) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let line = text.lines().find_map(|l| l.strip_prefix("rchar: ")).context("rchar")?;
    Ok(line.parse()?)
}

/// Returns the number of bytes that the workers fetched from origins. Asserts that the mount
/// fetched no content itself.
fn origin_bytes(c: &Cluster, m: &Mount) -> Result<u64> {
    let stats = m.stats()?;
    for kind in ["get", "read"] {
        assert_eq!(stats["origin_requests"][kind].as_u64().unwrap_or(0), 0, "{stats}");
    }
    Ok(c.metric("efc_origin_bytes_total", "")? as u64)
}

/// Returns the number of bytes that the mount served from the origin, directly or through a worker.
fn from_origin(m: &Mount) -> Result<u64> {
    Ok(m.stats()?["tiers"]["origin"]["bytes"].as_u64().unwrap_or(0))
}

/// Waits until the workers know that all prefetched files have been read. A mount reports its reads
/// with a delay. Until then, another mount's read would count as the first, and so as a miss.
fn wait_for_read_reports(c: &Cluster) -> Result<()> {
    let prefetched = |outcome| c.metric("efc_prefetch_bytes_total", outcome);
    wait_for("the reports of all reads", TIMEOUT, || {
        Ok(prefetched("used")? + prefetched("wasted")? == prefetched("fetched")?)
    })
}

#[test]
fn a_second_mount_reads_everything_from_the_cache() -> Result<()> {
    let dir = scratch("cluster-data")?;
    let tree = dir.path().join("data");
    std::fs::create_dir(&tree)?;
    let manifest = make_tree(&tree, sized(Profile::E2e, Profile::Small))?;
    // The tree is cached twice, once from S3 and once from NFS. Both copies fit on the workers'
    // disks, but not in their memory.
    let (memory, disk) = sized(("256MiB", "3GiB"), ("16MiB", "256MiB"));
    let spec = WorkerSpec { memory: memory.into(), disk: disk.into(), ..WorkerSpec::default() };
    let c = Cluster::start(3, &[spec.clone(), spec.clone(), spec])?;

    let s3 = S3Ro::start(dir.path(), Duration::ZERO)?;
    let (endpoint, keys) = (format!("endpoint={}", s3.endpoint()), s3.target());
    let options = [c.option(), endpoint, "consistency=immutable".into()];
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let a = Mount::start("s3://data", &options, &keys.env())?;
    read_all(&a, &manifest)?;
    // The cluster fetches every byte exactly once. The only HEAD is for the top's attributes.
    assert_eq!((s3.stats().bytes, s3.stats().head), (manifest.bytes(), 1), "{:?}", s3.stats());
    let before = (s3.stats().get, origin_bytes(&c, &a)?);
    assert_eq!(before.1, manifest.bytes());
    assert_eq!(from_origin(&a)?, manifest.bytes(), "{}", a.stats()?);
    wait_for_read_reports(&c)?;
    let b = Mount::start("s3://data", &options, &keys.env())?;
    read_all(&b, &manifest)?;
    assert_eq!((s3.stats().get, s3.stats().bytes), (before.0, manifest.bytes()));
    assert_eq!((origin_bytes(&c, &b)?, from_origin(&b)?), (before.1, 0));
    [a, b].into_iter().try_for_each(|m| m.finish(&[]))?;
    drop(s3);

    let nas = Ganesha::start_with(&tree, &GaneshaOptions { read_only: true, ..GaneshaOptions::default() })?;
    let options = [c.option(), format!("mount_port={}", nas.mount_port()), "consistency=immutable".into()];
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let a = Mount::start(&nas.url(), &options, &[])?;
    read_all(&a, &manifest)?;
    let after_a = (bytes_read(nas.pid())?, origin_bytes(&c, &a)?);
    assert_eq!(after_a.1, 2 * manifest.bytes());
    assert!(after_a.0 > manifest.bytes(), "{after_a:?}");
    wait_for_read_reports(&c)?;
    let b = Mount::start(&nas.url(), &options, &[])?;
    read_all(&b, &manifest)?;
    assert_eq!((origin_bytes(&c, &b)?, from_origin(&b)?), (after_a.1, 0));
    // The NFS server still reads some directories to serve attributes, but no file content.
    let read = bytes_read(nas.pid())? - after_a.0;
    assert!(read < manifest.bytes() / 100, "the NFS server read {read} bytes for the second mount");
    [a, b].into_iter().try_for_each(|m| m.finish(&[]))?;
    c.check_logs(&[])
}
