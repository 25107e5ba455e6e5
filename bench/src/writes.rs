//! `efc-bench writes`: measures writes to a bucket.
//!
//! There are three tests:
//!
//! - Create small files one after another, with and without write-back.
//! - Unpack an archive with EFC and with each peer (another file system).
//! - Write a large file through EFC, and upload the same file with boto3.
//!
//! The object store is the testkit's in-memory server. The first two tests add latency to it to
//! simulate a remote store.

use crate::ballast::Ballast;
use crate::tool::{MountEnv, Tool, ToolMount, mount};
use anyhow::{Context, Result, ensure};
use efc_testkit::oss::{Action, Fault, OssOptions, OssServer};
use efc_testkit::process::run_to_end;
use serde::Serialize;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const SMALL_BYTES: usize = 4096;
const BUCKET: &str = "data";
/// The size of the [`Ballast`] (pre-faulted memory) for one upload, as a multiple of the large
/// file's size. It covers the server's copy, staging and buffers.
const BALLAST: u64 = 4;
/// The time limit for one phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(1800);
const FILES_IN_DIR: usize = 100;
/// The maximum number of files to create without write-back. Each costs a round trip to the store.
const SYNC_CREATES: usize = 200;
/// The number of times to run the small file and large file tests.
const ROUNDS: usize = 3;

/// The settings of the write benchmark.
#[derive(Debug, Clone)]
pub struct WritePlan {
    /// Working directory.
    pub dir: PathBuf,
    /// EFC and its mount options.
    pub efc: Tool,
    /// Other file systems to compare with. Each unpacks an archive of `peer_files` files.
    pub peers: Vec<Tool>,
    /// The delay before each server response in the small file and archive tests.
    pub latency: Duration,
    /// The number of small files to create.
    pub creates: usize,
    /// The number of files in the archive that EFC unpacks.
    pub tar_files: usize,
    /// The number of files in the archive that peers unpack.
    pub peer_files: usize,
    /// The size of the large file in bytes.
    pub large_bytes: usize,
}

/// The cost of creating a file, writing 4 KiB and closing it.
#[derive(Debug, Clone, Serialize)]
pub struct CreateStats {
    /// The median time per file in microseconds.
    pub median_us: f64,
    /// The 99th percentile in microseconds.
    pub p99_us: f64,
    /// Files created per second.
    pub files_per_s: f64,
}

/// The cost of unpacking an archive.
#[derive(Debug, Clone, Serialize)]
pub struct UnpackStats {
    /// The name of the file system.
    pub tool: String,
    /// The number of files in the archive.
    pub files: usize,
    /// Seconds until `tar` exited.
    pub tar_s: f64,
    /// Seconds until the mount process had uploaded everything and exited.
    pub all_s: f64,
    /// Files per second, based on `all_s`.
    pub files_per_s: f64,
    /// Requests to the store per file.
    pub requests_per_file: f64,
}

/// The results of the write benchmark.
#[derive(Debug, Clone, Serialize)]
pub struct WriteReport {
    /// Each round of small files without write-back, where `close` waits for the store.
    pub create_sync: Vec<CreateStats>,
    /// Each round of small files with write-back.
    pub create_writeback: Vec<CreateStats>,
    /// The rate with write-back divided by the rate without it, using the median rounds.
    pub create_ratio: f64,
    /// The archive results, with EFC first.
    pub unpack: Vec<UnpackStats>,
    /// EFC's unpacking rate divided by each peer's.
    pub unpack_ratio: Vec<(String, f64)>,
    /// Seconds per round to write the large file through the mount, including `fsync` and `close`.
    pub large_efc_s: Vec<f64>,
    /// Seconds per round for boto3 to upload the same file in parts.
    pub large_client_s: Vec<f64>,
    /// The best time of boto3 divided by the best time of EFC.
    pub large_ratio: f64,
}

pub(crate) fn server(latency: Duration) -> Result<OssServer> {
    let server = OssServer::start_with(OssOptions::s3())?;
    server.create_bucket(BUCKET);
    if !latency.is_zero() {
        let action = Action::Latency { ms: u64::try_from(latency.as_millis())? };
        server.fault(Fault {
            op: String::new(),
            key_prefix: String::new(),
            skip: 0,
            count: None,
            for_ms: None,
            action,
        });
    }
    Ok(server)
}

fn fresh_mount(plan: &WritePlan, tool: &Tool, server: &OssServer, options: &[&str]) -> Result<(ToolMount, PathBuf)> {
    let dir = plan.dir.join("node");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    let env = MountEnv {
        dir: dir.clone(),
        endpoint: server.endpoint(),
        origin: plan.dir.join("origin"),
        juicefs_meta: plan.dir.join("juicefs.db"),
    };
    Ok((mount(&tool.with(options), &env)?, dir))
}

fn create(dir: &Path, files: usize) -> Result<CreateStats> {
    let data = vec![7; SMALL_BYTES];
    let mut times = Vec::with_capacity(files);
    let begun = Instant::now();
    for i in 0..files {
        let one = Instant::now();
        let mut file = File::create(dir.join(format!("f{i}")))?;
        file.write_all(&data)?;
        // Close explicitly, because dropping the file would hide an error.
        nix::unistd::close(file)?;
        times.push(one.elapsed().as_secs_f64() * 1e6);
    }
    let files_per_s = files as f64 / begun.elapsed().as_secs_f64();
    times.sort_by(f64::total_cmp);
    let at = |share: f64| times.get((times.len() as f64 * share) as usize).copied().unwrap_or(0.0);
    Ok(CreateStats { median_us: at(0.5), p99_us: at(0.99), files_per_s })
}

fn creates(plan: &WritePlan, options: &[&str], files: usize) -> Result<CreateStats> {
    let server = server(plan.latency)?;
    let (m, dir) = fresh_mount(plan, &plan.efc, &server, options)?;
    let path = m.path().join("d");
    let found = m.with_timeout(PHASE_TIMEOUT, move || {
        fs::create_dir(&path)?;
        create(&path, files)
    })?;
    m.unmount()?;
    let there = server.keys(BUCKET).iter().filter(|k| k.starts_with(b"d/f")).count();
    ensure!(there == files, "{there} of {files} files reached the store");
    fs::remove_dir_all(dir)?;
    Ok(found)
}

/// Returns the middle round when the rounds are sorted by median latency.
pub(crate) fn median_round(rounds: &[CreateStats]) -> &CreateStats {
    let mut all: Vec<&CreateStats> = rounds.iter().collect();
    all.sort_by(|a, b| f64::total_cmp(&a.median_us, &b.median_us));
    all[all.len() / 2]
}

/// Creates an archive of small files, with a hundred files per directory.
fn archive(plan: &WritePlan, files: usize) -> Result<PathBuf> {
    let tree = plan.dir.join("origin").join("tree");
    for i in 0..files {
        let dir = tree.join(format!("d{:04}", i / FILES_IN_DIR));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(format!("f{i:06}")), vec![(i % 251) as u8; 512 + i * 37 % 7000])?;
    }
    let tar = plan.dir.join("origin").join(format!("{files}.tar"));
    let mut command = Command::new("tar");
    command.arg("-C").arg(&tree).arg("-cf").arg(&tar).arg(".");
    run_to_end("tar", command, PHASE_TIMEOUT)?;
    fs::remove_dir_all(tree)?;
    Ok(tar)
}

fn unpack(plan: &WritePlan, tool: &Tool, options: &[&str], files: usize) -> Result<UnpackStats> {
    let tar = archive(plan, files)?;
    let server = server(plan.latency)?;
    let (m, dir) = fresh_mount(plan, tool, &server, options)?;
    let before: u64 = server.stats().total();
    // Unpack into a subdirectory. `tar` restores the owner and times of `.`, and the root of a
    // bucket cannot store them.
    let (path, archive) = (m.path().join("unpacked"), tar.clone());
    let begun = Instant::now();
    let tar_s = m.with_timeout(PHASE_TIMEOUT, move || {
        fs::create_dir(&path)?;
        let mut command = Command::new("tar");
        command.arg("-C").arg(path).arg("-xf").arg(archive);
        run_to_end("tar", command, PHASE_TIMEOUT)?;
        Ok(begun.elapsed().as_secs_f64())
    })?;
    m.unmount()?;
    let all_s = begun.elapsed().as_secs_f64();
    let there = server.keys(BUCKET).iter().filter(|k| k.windows(2).any(|w| w == b"/f")).count();
    ensure!(there == files, "{}: {there} of {files} files reached the store", tool.name);
    fs::remove_file(tar)?;
    fs::remove_dir_all(dir)?;
    Ok(UnpackStats {
        tool: tool.name.clone(),
        files,
        tar_s,
        all_s,
        files_per_s: files as f64 / all_s,
        requests_per_file: (server.stats().total() - before) as f64 / files as f64,
    })
}

fn write_large_file(plan: &WritePlan, server: &OssServer, source: &Path) -> Result<f64> {
    let (m, dir) = fresh_mount(plan, &plan.efc, server, &["rw"])?;
    let (path, source) = (m.path().join("long"), source.to_path_buf());
    let seconds = m.with_timeout(PHASE_TIMEOUT, move || {
        let data = fs::read(source)?;
        let begun = Instant::now();
        let mut file = File::create(path)?;
        for piece in data.chunks(1 << 20) {
            file.write_all(piece)?;
        }
        file.sync_all()?;
        nix::unistd::close(file)?;
        Ok(begun.elapsed().as_secs_f64())
    })?;
    m.unmount()?;
    fs::remove_dir_all(dir)?;
    Ok(seconds)
}

/// Times a multipart upload by boto3 with its defaults (8 MiB parts, ten threads).
fn upload_with_boto3(server: &OssServer, source: &Path) -> Result<f64> {
    let keys = server.target();
    let script = "import sys,time,boto3\nfrom botocore.config import Config\n\
        s=boto3.client('s3',endpoint_url=sys.argv[1],region_name='us-east-1',config=Config(s3={'addressing_style':'path'}))\n\
        t=time.time(); s.upload_file(sys.argv[2],'data','client'); print(time.time()-t)";
    let mut command = Command::new(efc_testkit::venv::program("python").context("boto3 (./run setup)")?);
    command.args(["-c", script, &server.endpoint()]).arg(source).envs(keys.env());
    let text = run_to_end("boto3", command, PHASE_TIMEOUT)?;
    text.trim().parse().with_context(|| format!("boto3 printed `{text}`"))
}

/// Runs all three tests.
///
/// # Errors
/// Fails if a mount fails or if any data does not reach the store.
pub fn run(plan: &WritePlan) -> Result<WriteReport> {
    fs::create_dir_all(plan.dir.join("origin"))?;
    // Sync now, so that dirty pages from a recent build are not written during the measurement.
    nix::unistd::sync();
    let progress = |what: &str| eprintln!("writes: {what}");
    progress("small files");
    let (mut create_sync, mut create_writeback) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        create_sync.push(creates(plan, &["rw"], plan.creates.min(SYNC_CREATES))?);
        create_writeback.push(creates(plan, &["rw", "writeback"], plan.creates)?);
    }
    progress("archives");
    let mut all = vec![unpack(plan, &plan.efc, &["rw", "writeback"], plan.tar_files)?];
    for peer in &plan.peers {
        all.push(unpack(plan, peer, &[], plan.peer_files)?);
    }
    progress("the large file");
    let source = plan.dir.join("origin").join("long");
    let bytes: Vec<u8> =
        (0..plan.large_bytes / 8).flat_map(|i| (i as u64).wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
    fs::write(&source, &bytes)?;
    let (mut large_efc_s, mut large_client_s) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        for turn in 0..2 {
            // Start a new server each time, so that the memory held by one upload does not slow
            // down the next.
            let server = server(Duration::ZERO)?;
            let _ballast = Ballast::new(BALLAST * plan.large_bytes as u64);
            if (round + turn) % 2 == 0 {
                large_efc_s.push(write_large_file(plan, &server, &source)?);
                ensure!(
                    server.get(BUCKET, "long").is_some_and(|b| b[..] == bytes[..]),
                    "the large file has the wrong content"
                );
            } else {
                large_client_s.push(upload_with_boto3(&server, &source)?);
                ensure!(server.get(BUCKET, "client").is_some_and(|b| b[..] == bytes[..]), "boto3's file is wrong");
            }
        }
    }
    fs::remove_file(source)?;
    let best = |all: &[f64]| all.iter().copied().fold(f64::INFINITY, f64::min);
    let ours = all[0].files_per_s;
    Ok(WriteReport {
        create_ratio: median_round(&create_writeback).files_per_s / median_round(&create_sync).files_per_s,
        create_sync,
        create_writeback,
        unpack_ratio: all[1..].iter().map(|u| (u.tool.clone(), ours / u.files_per_s)).collect(),
        unpack: all,
        large_ratio: best(&large_client_s) / best(&large_efc_s),
        large_efc_s,
        large_client_s,
    })
}
