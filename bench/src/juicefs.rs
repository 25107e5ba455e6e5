//! Sets up JuiceFS for comparison with EFC.
//!
//! JuiceFS stores files in its own chunk format and keeps their names in a database (SQLite here),
//! so it cannot read the bucket that the other tools use. The benchmark first imports the same
//! files into a JuiceFS volume that uses a local directory as its object store. The read-only S3
//! server then serves that directory as a second bucket.

use crate::data::{BenchData, SMALL, tree_file};
use crate::proc::descendants;
use crate::tool::{MountEnv, ToolMount, start};
use anyhow::{Context, Result};
use efc_testkit::FuseGuard;
use efc_testkit::process::run_to_end;
use efc_testkit::venv;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The bucket that holds the JuiceFS chunks.
const BUCKET: &str = "juicefs";
/// The number of threads that import files.
const IMPORTERS: usize = 4;
/// The time limit for the whole import.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(1200);

/// Returns the path of the `juicefs` executable.
///
/// # Errors
/// Fails if JuiceFS is not installed. `./run setup --bench` installs it.
pub fn program() -> Result<PathBuf> {
    venv::program("juicefs").context("install JuiceFS with `./run setup --bench`")
}

fn url(meta: &Path) -> String {
    format!("sqlite3://{}", meta.display())
}

/// Builds the command that mounts the volume read-only through the S3 server.
///
/// # Errors
/// Fails if JuiceFS is not installed.
pub fn mount(meta: &Path, endpoint: &str, cache: &Path, mountpoint: &Path) -> Result<Command> {
    let mut c = Command::new(program()?);
    c.args(["mount", "--read-only", "--no-bgjob", "--no-usage-report", "--storage", "s3", "--bucket"]);
    c.arg(format!("{endpoint}/{BUCKET}")).arg("--cache-dir").arg(cache).arg(url(meta)).arg(mountpoint);
    Ok(c)
}

/// Creates the volume and copies all files into it. Does nothing if an earlier run has imported the
/// same data.
///
/// # Errors
/// Fails if the volume cannot be formatted, mounted or written.
pub fn import(env: &MountEnv, data: &Arc<BenchData>) -> Result<()> {
    let stamp = env.juicefs_meta.with_extension("plan.json");
    let plan = serde_json::to_vec(&data.plan)?;
    if fs::read(&stamp).is_ok_and(|have| have == plan) {
        return Ok(());
    }
    let bucket = env.origin.join(BUCKET);
    for (path, is_dir) in [(&bucket, true), (&env.juicefs_meta, false)] {
        if path.exists() {
            if is_dir { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
    }
    fs::create_dir_all(&bucket)?;
    let mut format = Command::new(program()?);
    format.args(["format", "--storage", "file", "--no-update", "--trash-days", "0", "--bucket"]);
    // JuiceFS treats the path as a name prefix, so a directory needs the trailing slash.
    format.arg(format!("{}/", bucket.display())).arg(url(&env.juicefs_meta)).arg("bench");
    run_to_end("juicefs-format", format, Duration::from_secs(60))?;
    let mounted = mount_for_import(env)?;
    let (target, source) = (mounted.path().to_path_buf(), data.clone());
    mounted.with_timeout(IMPORT_TIMEOUT, move || copy(&source, &target))?;
    mounted.unmount()?;
    fs::write(&stamp, plan)?;
    Ok(())
}

fn mount_for_import(env: &MountEnv) -> Result<ToolMount> {
    let mountpoint = env.dir.join("mnt");
    let guard = Arc::new(FuseGuard::new(&mountpoint)?);
    let mut c = Command::new(program()?);
    c.args(["mount", "--no-usage-report", "--backup-meta", "0", "--cache-size", "0", "--cache-dir"]);
    c.arg(env.dir.join("cache")).arg(url(&env.juicefs_meta)).arg(guard.path());
    start("juicefs-import", c, guard, env, descendants())
}

fn copy(data: &BenchData, target: &Path) -> Result<()> {
    fs::create_dir_all(target.join(SMALL))?;
    let big = Path::new(crate::data::BIG);
    fs::create_dir_all(target.join(big).parent().context("parent")?)?;
    fs::copy(data.dir.join(big), target.join(big)).context("copy the large file")?;
    for i in 0..data.plan.tree_files {
        let path = target.join(tree_file(i).0);
        let dir = path.parent().context("parent")?;
        if i % 1000 == 0 {
            fs::create_dir_all(dir)?;
        }
    }
    let next = AtomicUsize::new(0);
    let total = data.small.len() + data.plan.tree_files as usize;
    let one = |i: usize| -> Result<()> {
        if let Some(f) = data.small.get(i) {
            fs::copy(data.dir.join(&f.path), target.join(&f.path))
                .with_context(|| format!("copy {}", f.path.display()))?;
            return Ok(());
        }
        let (path, size) = tree_file((i - data.small.len()) as u64);
        let file = File::create(target.join(&path)).with_context(|| format!("create {}", path.display()))?;
        if size > 0 {
            file.set_len(size)?;
        }
        Ok(())
    };
    let worker = || -> Result<()> {
        loop {
            let i = next.fetch_add(1, Relaxed);
            if i >= total {
                return Ok(());
            }
            one(i).inspect_err(|_| next.store(total, Relaxed))?;
        }
    };
    std::thread::scope(|s| {
        let threads: Vec<_> = (0..IMPORTERS).map(|_| s.spawn(worker)).collect();
        threads.into_iter().try_for_each(|t| t.join().unwrap_or_else(|p| std::panic::resume_unwind(p)))
    })
}
