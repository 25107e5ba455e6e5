//! Finds the processes that serve a mount, measures their CPU time, and stops them.
//!
//! The benchmark is a child subreaper (`PR_SET_CHILD_SUBREAPER`), so a daemon remains its
//! descendant after detaching. Only one file system is mounted at a time, although EFC may have two
//! mounts. All descendants therefore belong to that file system, no matter how they were started.

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// How often to check whether processes have exited.
const POLL: Duration = Duration::from_millis(20);

/// Makes this process adopt its orphaned descendants.
///
/// # Errors
/// Fails if the kernel rejects the `prctl` call.
pub fn become_subreaper() -> Result<()> {
    nix::sys::prctl::set_child_subreaper(true).context("become a child subreaper")
}

/// Maps each process id to its parent, its state and the CPU ticks that it has used.
fn table() -> BTreeMap<i32, (i32, char, u64)> {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|e| e.file_name().to_str()?.parse::<i32>().ok());
    pids.filter_map(|pid| Some((pid, stat(pid)?))).collect()
}

fn stat(pid: i32) -> Option<(i32, char, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name may contain spaces and parentheses, but the later fields cannot.
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some((fields.get(1)?.parse().ok()?, fields.first()?.chars().next()?, ticks))
}

/// Returns the descendants of this process, excluding zombies.
pub fn descendants() -> BTreeSet<i32> {
    let table = table();
    let mut found = BTreeSet::new();
    let mut new = vec![std::process::id() as i32];
    while let Some(parent) = new.pop() {
        let children = table.iter().filter(|(_, (p, _, _))| *p == parent).map(|(pid, _)| *pid);
        new.extend(children.filter(|c| found.insert(*c)).collect::<Vec<_>>());
    }
    found.retain(|pid| table.get(pid).is_some_and(|(_, state, _)| *state != 'Z'));
    found
}

/// Returns the total user and system CPU time of `pids` in seconds. Processes that no longer exist
/// count as zero.
pub fn cpu_seconds(pids: &BTreeSet<i32>) -> f64 {
    ticks_to_seconds(pids.iter().filter_map(|p| stat(*p)).map(|(_, _, ticks)| ticks).sum())
}

/// Returns how long this virtual machine's CPUs have waited for the host since boot, in seconds
/// (`steal` in proc_stat(5)). Returns 0 if the kernel does not report it.
pub fn stolen_seconds() -> f64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    ticks_to_seconds(text.split_whitespace().nth(8).and_then(|ticks| ticks.parse().ok()).unwrap_or(0))
}

fn ticks_to_seconds(ticks: u64) -> f64 {
    // SAFETY: sysconf only reads a constant of the system.
    ticks as f64 / unsafe { libc::sysconf(libc::_SC_CLK_TCK) }.max(1) as f64
}

/// Waits for all `pids` to exit. After `timeout`, the remaining ones get SIGTERM and then SIGKILL.
///
/// # Errors
/// Fails if a process survives SIGKILL, which means that it is stuck in the kernel.
pub fn wait_for_exit(pids: &BTreeSet<i32>, timeout: Duration) -> Result<()> {
    for (signal, timeout) in [
        (None, timeout),
        (Some(Signal::SIGTERM), Duration::from_secs(3)),
        (Some(Signal::SIGKILL), Duration::from_secs(5)),
    ] {
        let deadline = Instant::now() + timeout;
        let mut left = living(pids);
        if let Some(signal) = signal {
            for pid in &left {
                // The process may have just exited.
                let _ = kill(Pid::from_raw(*pid), signal);
            }
        }
        while !left.is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL);
            reap(pids);
            left = living(pids);
        }
        if left.is_empty() {
            return Ok(());
        }
    }
    bail!("processes {:?} did not exit", living(pids))
}

fn living(pids: &BTreeSet<i32>) -> BTreeSet<i32> {
    pids.iter().copied().filter(|p| stat(*p).is_some_and(|(_, state, _)| state != 'Z')).collect()
}

/// Reaps the processes that have exited. Nobody else waits for the orphans that we adopted.
fn reap(pids: &BTreeSet<i32>) {
    for pid in pids {
        // An error means that the process is not our child or was already reaped.
        let _: nix::Result<WaitStatus> = waitpid(Pid::from_raw(*pid), Some(WaitPidFlag::WNOHANG));
    }
}

/// Empties the kernel's page, dentry and inode caches.
///
/// # Errors
/// Fails unless the caller is root.
pub fn drop_caches() -> Result<()> {
    // Sync first, because the kernel cannot drop dirty pages.
    nix::unistd::sync();
    fs::write("/proc/sys/vm/drop_caches", "3").context("drop the kernel's caches (needs root)")
}

/// Returns whether `path` is a mountpoint. Reads only mountinfo, and never touches the mount.
pub fn is_mounted(path: &Path) -> bool {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let path = path.to_string_lossy();
    text.lines().any(|l| l.split(' ').nth(4) == Some(&path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountpoints_are_found() {
        assert!(is_mounted(Path::new("/proc")));
        assert!(!is_mounted(Path::new("/proc/self")));
    }
}
