//! Tests a rolling restart of all workers and masters while mounts read and write. Applications
//! must see no errors, and cached data must stay cached.

use anyhow::{Context, Result};
use efc_e2e::reader::{FileList, ReadLoop, check_all};
use efc_e2e::{Cluster, Mount, WorkerSpec, wait_for, within};
use efc_testkit::process::scratch;
use efc_testkit::{Profile, S3Ro, data};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Warnings that are expected while a peer is briefly unavailable.
pub(crate) const RESTART_WARNINGS: &[&str] = &[
    "heartbeat failed; continuing to serve",
    "no master is reachable; using the last known ring",
    "masters do not answer; reads continue",
    "a master is unreachable",
    "no leader yet",
    "client::peers::pool: ",
];

fn mount(c: &Cluster, server: &S3Ro) -> Result<Mount> {
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    Mount::start("s3://data", &[&c.option(), &endpoint, "consistency=immutable"], &target.env())
}

/// Creates and renames files on one mount, then reads and removes them on the other. Runs until
/// `stop` is set and counts the rounds in `done`.
fn change(ours: &Path, others: &Path, stop: &AtomicBool, done: &AtomicU64) {
    let mut n = 0u64;
    while !stop.load(SeqCst) {
        let (new, named) = (ours.join("new"), format!("f{n}"));
        fs::write(&new, named.repeat(100)).expect("write");
        fs::rename(&new, ours.join(&named)).expect("rename");
        assert_eq!(fs::read_to_string(others.join(&named)).expect("read by the other"), named.repeat(100));
        fs::remove_file(others.join(&named)).expect("remove by the other");
        assert!(!ours.join(&named).exists());
        n = done.fetch_add(1, SeqCst) + 1;
    }
}

#[test]
fn a_rolling_restart_causes_no_errors_and_keeps_the_cache() -> Result<()> {
    let (dir, written) = (scratch("rolling")?, scratch("rolling")?);
    // Back the memory tiers with files in tmpfs, so that they survive a restart.
    let memory = tempfile::tempdir_in("/dev/shm").context("tmpfs")?;
    data::make_tree(&dir.path().join("data"), Profile::Small)?;
    let files: FileList = Arc::new(data::plan(Profile::Small).into_iter().collect());
    let bytes: u64 = files.iter().map(|(_, size)| size).sum();
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let spec = |n: u32| WorkerSpec {
        memory: format!("{}:{}", 2 * bytes + (32 << 20), memory.path().join(format!("w{n}")).display()),
        ..WorkerSpec::default()
    };
    let mut c = Cluster::start(3, &[spec(1), spec(2), spec(3)])?;
    let served = |c: &Cluster| -> Result<[f64; 2]> {
        let of = |tier: &str| c.metric("efc_cache_served_bytes_total", &format!("tier=\"{tier}\""));
        Ok([of("memory")?, of("origin")?])
    };
    let pass = |c: &Cluster| -> Result<[f64; 2]> {
        let before = served(c)?;
        let m = mount(c, &server)?;
        let (root, all) = (m.path.clone(), files.clone());
        within(TIMEOUT, move || check_all(&root, &all, 2))?;
        // A mount that reads the memory in place reports those reads a moment later.
        let total = |tiers: [f64; 2]| tiers[0] + tiers[1];
        wait_for("the reports", TIMEOUT, || Ok(total(served(c)?) >= total(before) + bytes as f64))?;
        let after = served(c)?;
        m.finish(&[])?;
        Ok([after[0] - before[0], after[1] - before[1]])
    };
    pass(&c)?;
    let warm = pass(&c)?;
    assert!(warm[0] >= bytes as f64 && warm[1] == 0.0, "memory and origin: {warm:?} of {bytes}");

    let reads = mount(&c, &server)?;
    let reader = ReadLoop::start(&reads.path, &files, 2);
    let source = format!("file://{}", written.path().display());
    let writes = [(); 2].map(|()| Mount::start(&source, &["rw", &c.option()], &[]));
    let [ours, others] = writes;
    let (ours, others) = (ours?, others?);
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let changer = {
        let (a, b, stop, done) = (ours.path.clone(), others.path.clone(), stop.clone(), done.clone());
        std::thread::spawn(move || change(&a, &b, &stop, &done))
    };
    let await_progress = |what: &str| -> Result<()> {
        let (changes, is_over) = (done.load(SeqCst) + 5, || changer.is_finished());
        wait_for(&format!("changes after {what}"), TIMEOUT, || Ok(done.load(SeqCst) >= changes || is_over()))?;
        assert!(!changer.is_finished(), "the writer failed at {what}");
        reader.advance(20, TIMEOUT)
    };
    await_progress("the start")?;
    let epoch = |c: &Cluster| -> Result<u64> { c.efc(&["ring", "show"])?["epoch"].as_u64().context("epoch") };
    let began = epoch(&c)?;
    for n in 0..3 {
        c.workers[n].replace()?;
        c.wait_ring(&["w1", "w2", "w3"])?;
        await_progress(&format!("worker {n}"))?;
    }
    for n in 0..3 {
        c.masters[n].kill();
        c.start_masters()?;
        wait_for("a leader", TIMEOUT, || Ok(c.leader().is_ok()))?;
        await_progress(&format!("master {n}"))?;
    }
    stop.store(true, SeqCst);
    changer.join().expect("the writer saw an error");
    let looped = reader.stop(TIMEOUT)?;
    let changes = done.load(SeqCst);
    println!(
        "{} files read, slowest {:?}; {changes} rounds of changes; ring epochs {}",
        looped.files,
        looped.slowest,
        epoch(&c)? - began
    );
    let after = pass(&c)?;
    assert_eq!(after[1], 0.0, "bytes from the origin, {warm:?} before and {after:?} after");
    assert!(after[0] >= bytes as f64, "{after:?} of {bytes}");
    for m in [reads, ours, others] {
        let stats = m.stats()?;
        let errors = |op: &str| stats["ops"][op]["errors"].as_u64().unwrap_or(0);
        assert_eq!(["read", "write", "create", "rename", "unlink", "open"].map(errors), [0; 6], "{stats}");
        m.finish(RESTART_WARNINGS)?;
    }
    c.check_logs(RESTART_WARNINGS)
}
