//! Cgroups that let a test group and kill processes as a container runtime does.

use crate::{kill, wait_for};
use nix::sys::signal::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A container's cgroup. It is one directory with cgroup v2, and one directory per hierarchy with
/// cgroup v1.
pub struct Cgroup(Vec<PathBuf>);

impl Cgroup {
    /// Creates a cgroup with a random name. Pids repeat, because each run has its own namespace.
    ///
    /// # Panics
    /// Panics if the cgroup cannot be created.
    #[expect(clippy::new_without_default, reason = "creating a cgroup has side effects")]
    pub fn new() -> Cgroup {
        Cgroup::named(&format!("efc-test-{:016x}", rand::random::<u64>()))
    }

    /// Creates a cgroup with the given name.
    ///
    /// # Panics
    /// Panics if the cgroup cannot be created.
    pub fn named(name: &str) -> Cgroup {
        let top = Path::new("/sys/fs/cgroup");
        let hierarchies = ["", "memory", "devices", "freezer", "pids", "systemd"].map(|name| top.join(name));
        let roots = hierarchies.iter().filter(|d| d.join("cgroup.procs").exists());
        let dirs: Vec<PathBuf> = roots.map(|root| root.join(name)).collect();
        dirs.iter().for_each(|d| fs::create_dir(d).expect("cgroup"));
        Cgroup(dirs)
    }

    /// Returns shell commands that move the shell into this cgroup. The commands recreate the
    /// cgroup first, because another process may remove an empty cgroup.
    pub fn enter(&self) -> String {
        let enter = |d: &PathBuf| format!("mkdir -p {0} && echo 0 > {0}/cgroup.procs", d.display());
        self.0.iter().map(enter).collect::<Vec<_>>().join(" && ")
    }

    fn processes(&self) -> Vec<u32> {
        let texts: Vec<String> =
            self.0.iter().map(|d| fs::read_to_string(d.join("cgroup.procs")).unwrap_or_default()).collect();
        texts.iter().flat_map(|t| t.lines()).filter_map(|p| p.parse().ok()).collect()
    }

    /// Kills every process in the cgroup, as a runtime does when it stops a container.
    ///
    /// # Panics
    /// Panics if a process does not exit in time.
    pub fn kill(&self) {
        let killed = || {
            let left = self.processes();
            // The process may have exited in the meantime.
            left.iter().for_each(|pid| drop(kill(*pid, Signal::SIGKILL)));
            Ok(left.is_empty())
        };
        wait_for("an empty cgroup", TIMEOUT, killed).expect("all processes in the cgroup should exit");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Ignore errors. The cgroup may be gone, or a failed test may have left processes in it.
        self.0.iter().for_each(|d| drop(fs::remove_dir(d)));
    }
}
