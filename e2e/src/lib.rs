//! The harness for end-to-end tests. It runs masters, workers and mounts as real processes, using
//! the programs that the workspace built.
//!
//! Dropping a handle stops its process. After a panic, it also prints the process's log. Tests
//! access mounts from a separate thread with a timeout (see [`within`]), because a hung mount would
//! otherwise block the test forever.

pub mod account;
mod caller;
pub mod cgroup;
mod cluster;
mod gateway;
pub mod kernel;
pub mod load;
pub mod logs;
mod mount;
pub mod net;
pub mod reader;
pub mod relay;
mod source;
pub mod tree;

pub use caller::Caller;
pub use cluster::{Cluster, EVENTS_TOKEN, Master, Pki, Worker, WorkerSpec, metric};
pub use gateway::Gateway;
pub use mount::Mount;
pub use source::{Source, s3_with_bucket};

pub use efc_testkit::process::program;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// How long a process may take to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(40);
/// A busy machine would cause hedges, which spoil the counts of requests.
const NO_HEDGES: (&str, &str) = (efc_common::hedge::AFTER_VARIABLE, "1h");

/// Returns the pid of the mount process that runs under `supervisor`.
///
/// Skips killed children that have not been reaped yet. Also skips the `efc-follow` child, which
/// tracks the master of a Fluid EFCRuntime.
pub fn server_of(supervisor: u32) -> Option<u32> {
    let children = std::fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/children")).ok()?;
    let is_mount_process = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|s| ![") Z ", ") X ", "(efc-follow)"].iter().any(|other| s.contains(other)))
    };
    children.split_whitespace().rev().filter_map(|pid| pid.parse().ok()).find(is_mount_process)
}

/// Sends a signal to a process.
///
/// This avoids spawning `kill(1)`. A new program closes its inherited copies of our open files, and
/// closing a file blocks forever if no process is serving its mount.
///
/// # Errors
/// Fails if there is no such process.
pub fn kill(pid: u32, signal: Signal) -> Result<()> {
    nix::sys::signal::kill(Pid::from_raw(i32::try_from(pid)?), signal).with_context(|| format!("process {pid}"))
}

/// Chooses the size of a test. Returns `full` if `EFC_E2E_LONG` is set, as it is for acceptance
/// runs, and `short` otherwise.
pub fn sized<T>(full: T, short: T) -> T {
    if std::env::var_os("EFC_E2E_LONG").is_some() { full } else { short }
}

/// Polls `done` until it returns true. `what` names the awaited condition in the error message.
///
/// # Errors
/// Fails if `done` fails or `timeout` elapses.
pub fn wait_for(what: &str, timeout: Duration, mut done: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + timeout;
    while !done()? {
        if Instant::now() > deadline {
            bail!("timed out after {timeout:?} waiting for {what}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Returns the path of a test tool that `./run setup` has installed.
///
/// # Panics
/// Panics if the tool is missing.
pub fn tool(name: &str) -> PathBuf {
    efc_testkit::venv::tool(name).expect("a test tool")
}

/// Runs a command that must succeed, and returns its output.
///
/// # Panics
/// Panics if the command cannot start or fails. The message includes its output.
#[track_caller]
pub fn run(command: &mut Command) -> Output {
    // A missing working directory also prevents the start, and the message shows that directory.
    let out = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let (stdout, stderr) = (String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
    assert!(out.status.success(), "{command:?}: {}\n{stdout}{stderr}", out.status);
    out
}

/// Like [`run`], with `dir` as the working directory and the home directory.
#[track_caller]
pub fn run_in(dir: &Path, program: impl AsRef<std::ffi::OsStr>, args: &[&str]) -> Output {
    run(Command::new(program).args(args).current_dir(dir).env("HOME", dir))
}

/// Runs `efc refresh` on `path`, which must succeed.
#[track_caller]
pub fn refresh(path: &Path) {
    run(Command::new(program("efc").expect("built")).arg("refresh").arg(path));
}

/// Lazily unmounts everything below `dir`, to clean up after a test. Ignores errors.
pub fn unmount_below(dir: &Path) {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    for mountpoint in table.lines().filter_map(|l| l.split(' ').nth(4)).filter(|p| Path::new(p).starts_with(dir)) {
        let _ = Command::new("timeout").args(["10", "umount", "-l", mountpoint]).output();
    }
}

/// Runs `work` on a new thread and panics if it takes longer than `timeout`.
pub fn within<T: Send + 'static>(timeout: Duration, work: impl FnOnce() -> T + Send + 'static) -> T {
    let (tx, rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // The receiver is only gone if it timed out, and then it has already panicked.
        let _ = tx.send(work());
    });
    match rx.recv_timeout(timeout) {
        Ok(v) => v,
        Err(std::sync::mpsc::RecvTimeoutError::Timeout) => panic!("not done within {timeout:?}"),
        Err(_) => panic!("the closure passed to `within` panicked"),
    }
}
