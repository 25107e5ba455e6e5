//! The directory of a run, which is cleaned up after success, failure or a signal.

use crate::proc;
use crate::tool::clean_up;
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::fs;
use std::path::{Path, PathBuf};

/// Claims the working directory and ensures that no mount or process outlives the run.
pub(super) fn prepare(dir: &Path, keep: bool) -> Result<WorkDirGuard> {
    ensure!(nix::unistd::geteuid().is_root(), "mounting and dropping the kernel's caches need root");
    let dir = WorkDirGuard(WorkDir::new(dir, keep)?);
    clean_up_on_signals(&dir)?;
    proc::become_subreaper()?;
    Ok(dir)
}

/// The working directory. If `keep` is set, cleanup leaves the generated data in it.
#[derive(Clone)]
pub(super) struct WorkDir {
    pub(super) path: PathBuf,
    keep: bool,
}

impl WorkDir {
    fn new(path: &Path, keep: bool) -> Result<WorkDir> {
        fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        let path = path.canonicalize()?;
        // The directory is deleted later, so reject it if it contains anyone else's files.
        let known = ["origin", "origin.plan.json", "juicefs.db", "juicefs.plan.json", "node", "node2", "import"];
        for entry in fs::read_dir(&path)? {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            ensure!(
                known.iter().any(|k| name == *k || name.starts_with("juicefs.db")),
                "{} contains `{name}`, which efc-bench did not create; pass an empty directory as --dir",
                path.display()
            );
        }
        ensure!(
            statfs(&path)?.filesystem_type() == TMPFS_MAGIC,
            "{} is not on tmpfs, so disk speed would affect the results; choose another --dir",
            path.display()
        );
        Ok(WorkDir { path, keep })
    }

    fn remove(&self) {
        // Never delete recursively through a live mount.
        let mounted = ["node", "node2", "import"].iter().any(|n| proc::is_mounted(&self.path.join(n).join("mnt")));
        if mounted {
            return;
        }
        let remove_subdir = |name: &str| drop(fs::remove_dir_all(self.path.join(name)));
        ["node", "node2", "import"].into_iter().for_each(remove_subdir);
        if !self.keep {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Cleans up the working directory on drop, whether or not the run succeeded.
pub(super) struct WorkDirGuard(WorkDir);

impl Drop for WorkDirGuard {
    fn drop(&mut self) {
        self.0.remove();
    }
}

impl std::ops::Deref for WorkDirGuard {
    type Target = WorkDir;
    fn deref(&self) -> &WorkDir {
        &self.0
    }
}

/// Starts a thread that handles SIGINT, SIGTERM and SIGHUP. It unmounts, stops the child processes,
/// removes the files and exits.
///
/// Call this before starting any other thread, so that all threads inherit the signal mask.
fn clean_up_on_signals(dir: &WorkDir) -> Result<()> {
    let mut signals = SigSet::empty();
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().for_each(|s| signals.add(s));
    signals.thread_block()?;
    let dir = dir.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        if let Ok(signal) = signals.wait() {
            eprintln!("efc-bench: {signal}: cleaning up");
            clean_up();
            dir.remove();
            std::process::exit(128 + signal as i32);
        }
    })?;
    Ok(())
}
