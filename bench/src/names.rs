//! `efc-bench names`: measures how much memory a mount process uses per file name.
//!
//! A mount process tracks every file that the kernel knows, so its memory grows during a `find`.

use crate::proc::descendants;
use crate::tool::{MountEnv, ToolMount, start};
use anyhow::{Context, Result, ensure};
use efc_testkit::FuseGuard;
use efc_testkit::process::program;
use serde::Serialize;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FILES_IN_DIR: u64 = 2000;
/// The time limit for one `find`.
const FIND_TIMEOUT: Duration = Duration::from_secs(1800);

/// The result of the benchmark.
#[derive(Debug, Clone, Serialize)]
pub struct NamesReport {
    /// The number of files that `find` saw.
    pub files: u64,
    /// The duration of `find` in seconds.
    pub find_s: f64,
    /// The number of inodes that the process tracks afterwards. It is less than `files` if they do
    /// not all fit in the `memory=` limit.
    pub known: u64,
    /// The growth of the process's memory in bytes.
    pub grown_bytes: u64,
    /// The growth per added inode in bytes.
    pub bytes_per_name: f64,
}

/// Creates `files` empty files under `dir`, mounts them with `options`, and stats every file.
///
/// # Errors
/// Fails if the mount fails or `find` misses a file.
pub fn run(dir: &Path, files: u64, options: &[String]) -> Result<NamesReport> {
    let (data, node) = (dir.join("origin"), dir.join("node"));
    for i in 0..files {
        let folder = data.join(format!("d{:05}", i / FILES_IN_DIR));
        if i.is_multiple_of(FILES_IN_DIR) {
            fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        }
        File::create(folder.join(format!("sample-{i:08}-with-a-name-of-usual-length.jpg")))?;
    }
    fs::create_dir_all(node.join("mnt"))?;
    let env = MountEnv { dir: node.clone(), endpoint: String::new(), origin: data.clone(), juicefs_meta: dir.into() };
    let guard = Arc::new(FuseGuard::new(&node.join("mnt"))?);
    let mut command = Command::new(program("efc")?);
    command.arg("mount").arg(format!("file://{}", data.display())).arg(guard.path()).arg("-f");
    command.arg("--log-file").arg(node.join("efc.log"));
    command.arg("-o").arg(format!("data_dir={}", node.join("state").display()));
    for option in options {
        command.arg("-o").arg(option);
    }
    let mounted = start("efc", command, guard, &env, descendants())?;
    // Warm up first, so that one-time allocations are not counted.
    find(&mounted, "d00000")?;
    let before = (memory(&mounted)?, inode_count(&mounted)?);
    let begun = Instant::now();
    let seen = find(&mounted, "")?;
    let find_s = begun.elapsed().as_secs_f64();
    ensure!(seen == files, "find saw {seen} files instead of {files}");
    let (grown_bytes, known) = (memory(&mounted)?.saturating_sub(before.0), inode_count(&mounted)?);
    mounted.unmount()?;
    let bytes_per_name = grown_bytes as f64 / known.saturating_sub(before.1).max(1) as f64;
    Ok(NamesReport { files, find_s, known, grown_bytes, bytes_per_name })
}

/// Stats every file under a directory of the mount, and returns the number of files.
fn find(mounted: &ToolMount, below: &str) -> Result<u64> {
    let path = mounted.path().join(below);
    mounted.with_timeout(FIND_TIMEOUT, move || {
        let mut command = Command::new("find");
        // `-size` forces `find` to stat each file.
        command.arg(path).args(["-type", "f", "-size", "-1", "-printf", "."]).stdin(Stdio::null());
        let output = command.output().context("start find")?;
        ensure!(output.status.success(), "find failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(output.stdout.len() as u64)
    })
}

/// Returns the anonymous memory of the mount process in bytes, excluding the embedded cluster.
fn memory(mounted: &ToolMount) -> Result<u64> {
    let statuses = mounted.pids.iter().filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/status")).ok());
    let field = |status: &str, name: &str| status.lines().find_map(|l| Some(l.strip_prefix(name)?.trim().to_string()));
    let status = statuses.into_iter().find(|s| field(s, "Name:").as_deref() == Some("efc-mount"));
    let kib = field(&status.context("no process is called efc-mount")?, "RssAnon:").context("no RssAnon")?;
    Ok(kib.trim_end_matches(" kB").parse::<u64>()? << 10)
}

fn inode_count(mounted: &ToolMount) -> Result<u64> {
    mounted
        .efc_stats()?
        .get("inodes")
        .and_then(serde_json::Value::as_u64)
        .context("the statistics have no `inodes` field")
}
