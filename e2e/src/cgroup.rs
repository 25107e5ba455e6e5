//! A cgroup in which a test runs what a container would run.

use crate::{kill, wait_for};
use nix::sys::signal::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// A cgroup as a container runtime makes it: one directory with cgroup v2, one in each hierarchy
/// with v1.
pub struct Cgroup(Vec<PathBuf>);

impl Cgroup {
    /// A new one.
    ///
    /// # Panics
    /// When the system refuses.
    #[expect(clippy::new_without_default, reason = "it makes something")]
    pub fn new() -> Cgroup {
        Cgroup::named(&format!("efc-test-{}", std::process::id()))
    }

    /// A new one with this name.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn named(name: &str) -> Cgroup {
        let top = Path::new("/sys/fs/cgroup");
        let hierarchies = ["", "memory", "devices", "freezer", "pids", "systemd"].map(|name| top.join(name));
        let roots = hierarchies.iter().filter(|d| d.join("cgroup.procs").exists());
        let dirs: Vec<PathBuf> = roots.map(|root| root.join(name)).collect();
        dirs.iter().for_each(|d| fs::create_dir(d).expect("cgroup"));
        Cgroup(dirs)
    }

    /// Shell commands by which a process enters it. While it is empty, others may have cleared it
    /// away.
    pub fn enter(&self) -> String {
        let enter = |d: &PathBuf| format!("mkdir -p {0} && echo 0 > {0}/cgroup.procs", d.display());
        self.0.iter().map(enter).collect::<Vec<_>>().join(" && ")
    }

    fn processes(&self) -> Vec<u32> {
        let texts: Vec<String> =
            self.0.iter().map(|d| fs::read_to_string(d.join("cgroup.procs")).unwrap_or_default()).collect();
        texts.iter().flat_map(|t| t.lines()).filter_map(|p| p.parse().ok()).collect()
    }

    /// Ends a container as its runtime does.
    ///
    /// # Panics
    /// When somebody in it does not end.
    pub fn kill(&self) {
        let killed = || {
            let left = self.processes();
            // One that has ended by now needs no signal.
            left.iter().for_each(|pid| drop(kill(*pid, Signal::SIGKILL)));
            Ok(left.is_empty())
        };
        wait_for("an empty cgroup", PATIENCE, killed).expect("killed");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Nobody is in it when all went well.
        self.0.iter().for_each(|d| drop(fs::remove_dir(d)));
    }
}
