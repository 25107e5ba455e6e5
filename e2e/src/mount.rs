//! Runs `efc mount` for a test and tracks its two processes.
//!
//! The mount process serves FUSE requests. The supervisor keeps the mount open and restarts the
//! mount process when it dies. If the supervisor dies, the mount process starts a new one.

use super::{READY_TIMEOUT, logs, net, program, wait_for};
use anyhow::{Context, Result, bail};
use efc_testkit::process::{Guarded, scratch};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tempfile::TempDir;

/// A mount served by `efc mount --foreground`.
pub struct Mount {
    /// The mount point.
    pub path: PathBuf,
    child: Option<Guarded>,
    /// The pid of the supervisor that replaced the original one, or 0 if there was no replacement.
    supervisor: AtomicU32,
    _dir: TempDir,
}

impl Mount {
    /// Mounts `source`; `env` holds credentials.
    ///
    /// # Errors
    /// Fails if the mount does not become ready. The error includes the end of its log.
    pub fn start(source: &str, options: &[&str], env: &[(&str, &str)]) -> Result<Mount> {
        Mount::start_by(Command::new(program("efc")?), source, options, env)
    }

    /// Like [`Mount::start`], but runs the mount's processes in a network namespace.
    ///
    /// # Errors
    /// See [`Mount::start`].
    pub fn start_in(node: &net::NetNamespace, source: &str, options: &[&str], env: &[(&str, &str)]) -> Result<Mount> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", node.name)).arg(program("efc")?);
        Mount::start_by(command, source, options, env)
    }

    /// Like [`Mount::start`], but the mount's processes see the host name `host`.
    ///
    /// # Errors
    /// See [`Mount::start`].
    pub fn start_on(host: &str, source: &str, options: &[&str], env: &[(&str, &str)]) -> Result<Mount> {
        Mount::start_with(&program("efc")?, host, source, options, env)
    }

    /// Like [`Mount::start_on`], but runs the program `efc`, which may be of another version.
    ///
    /// # Errors
    /// See [`Mount::start`].
    pub fn start_with(efc: &Path, host: &str, source: &str, options: &[&str], env: &[(&str, &str)]) -> Result<Mount> {
        Mount::start_by(crate::cluster::efc_on_host(efc, host), source, options, env)
    }

    fn start_by(mut command: Command, source: &str, options: &[&str], env: &[(&str, &str)]) -> Result<Mount> {
        let dir = scratch("mount")?;
        let path = dir.path().join("mnt");
        std::fs::create_dir(&path)?;
        let mut m = Mount { path, child: None, supervisor: AtomicU32::new(0), _dir: dir };
        command.args(["mount", "--foreground", source]).arg(&m.path).envs([crate::NO_HEDGES]).envs(env.iter().copied());
        let embedded =
            !options.iter().any(|o| o.contains("master=")) && env.iter().all(|(name, _)| *name != "EFC_MASTER");
        if embedded {
            command.arg("-o").arg(format!("data_dir={}", m._dir.path().join("data").display()));
        }
        if std::env::var_os("EFC_E2E_BASELINE").is_some() {
            command.args(["-o", "baseline_kernel"]);
        }
        options.iter().for_each(|o| {
            command.arg("-o").arg(o);
        });
        let child = m.child.insert(Guarded::spawn("mount", command, m._dir.path())?);
        let log = child.log_path().to_path_buf();
        child.wait_until("mounted", READY_TIMEOUT, || {
            std::fs::read_to_string(&log).is_ok_and(|t| t.lines().any(|l| l == "mounted"))
        })?;
        Ok(m)
    }

    /// Kills both the mount process and its supervisor with SIGKILL.
    pub fn kill(&mut self) {
        let pid = self.pid();
        // Freeze the mount process first, or it would start a new supervisor.
        signal(pid, Signal::SIGSTOP);
        if let Some(child) = &mut self.child {
            child.kill_hard();
        }
        signal(pid, Signal::SIGKILL);
    }

    /// Returns the pid of the process that the test spawned.
    pub fn started(&self) -> u32 {
        self.child.as_ref().map_or(0, Guarded::pid)
    }

    /// Waits for the mount to exit on its own.
    ///
    /// # Errors
    /// Fails if it does not exit cleanly.
    pub fn wait_for_exit(mut self) -> Result<()> {
        self.reap()
    }

    /// Returns the pid of the supervisor, or of the mount process if there is no supervisor.
    pub fn supervisor(&self) -> u32 {
        match self.supervisor.load(Relaxed) {
            0 => self.started(),
            pid => pid,
        }
    }

    /// Returns the pid of the mount process. If that process has just died, waits for its
    /// successor.
    ///
    /// # Panics
    /// Panics if no process takes over.
    pub fn pid(&self) -> u32 {
        let mut pid = None;
        let serves = || {
            pid = self.server();
            Ok(pid.is_some())
        };
        wait_for("mount process", READY_TIMEOUT, serves).expect("a process should serve the mount");
        pid.unwrap_or_default()
    }

    /// Finds the mount process, which is normally the supervisor's child. The relationship is
    /// reversed if the mount process has started a replacement supervisor. If there is no
    /// supervisor, the mount process is the one that we spawned.
    fn server(&self) -> Option<u32> {
        let supervisor = self.supervisor();
        let parent = || parent_of(supervisor).filter(|p| supervisor != self.started() && is_mount(*p));
        let alone = || std::fs::read_to_string(format!("/proc/{supervisor}/comm")).is_ok_and(|c| c == "efc-mount\n");
        child_of(supervisor).or_else(parent).or_else(|| alone().then_some(supervisor))
    }

    /// Kills the mount process with SIGKILL. The supervisor, if there is one, starts a successor.
    pub fn kill_server(&self) {
        signal(self.pid(), Signal::SIGKILL);
    }

    /// Kills the supervisor with SIGKILL, and waits until the mount process has handed all its
    /// state to a new one. If the mount process died before that, the mount would be lost.
    ///
    /// # Errors
    /// Fails if no new supervisor takes over.
    pub fn kill_supervisor(&self) -> Result<()> {
        let handovers = || Ok::<_, anyhow::Error>(self.log()?.matches("started a new supervisor").count());
        let (server, supervisor, before) = (self.pid(), self.supervisor(), handovers()?);
        signal(supervisor, Signal::SIGKILL);
        wait_for("another supervisor", READY_TIMEOUT, || {
            let next = child_of(server).filter(|pid| *pid != supervisor);
            self.supervisor.store(next.unwrap_or(supervisor), Relaxed);
            Ok(next.is_some() && handovers()? > before)
        })
    }

    /// Waits until the mount process is more than 2 s old, so that killing it does not count as a
    /// crash loop. A supervisor gives up after ten consecutive processes that each ran for less
    /// than 2 s.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn wait_until_stable(&self) -> Result<()> {
        let started = std::fs::metadata(format!("/proc/{}", self.pid()))?.modified()?;
        wait_for("a stable mount process", READY_TIMEOUT, || Ok(started.elapsed()? > Duration::from_millis(2100)))
    }

    /// Returns the mount's log.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self._dir.path().join("mount.log"))?)
    }

    /// Returns the output of `efc stats --json`.
    ///
    /// # Errors
    /// Fails if the mount process does not reply.
    pub fn stats(&self) -> Result<Value> {
        let out = Command::new(program("efc")?).arg("stats").arg(&self.path).args(["--json"]).output()?;
        if !out.status.success() {
            bail!("efc stats: {}", String::from_utf8_lossy(&out.stderr));
        }
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    /// Returns the number of requests so far for each FUSE operation, and their sum.
    ///
    /// STATFS is left out, because unrelated programs such as `df` or a monitor send it to every
    /// mount on the machine.
    ///
    /// # Errors
    /// See [`Mount::stats`].
    pub fn fuse_requests(&self) -> Result<(BTreeMap<String, u64>, u64)> {
        let stats = self.stats()?;
        let ops = stats["ops"].as_object().context("ops")?.iter().filter(|(op, _)| *op != "statfs");
        let ops: BTreeMap<String, u64> = ops.map(|(k, v)| (k.clone(), v["requests"].as_u64().unwrap_or(0))).collect();
        let sum = ops.values().sum();
        Ok((ops, sum))
    }

    /// Unmounts, waits for the processes to exit and checks their logs.
    ///
    /// # Errors
    /// Fails if the unmount fails, or if the mount or its embedded cluster logged a WARN or ERROR
    /// line that contains none of `expected`.
    pub fn finish(mut self, expected: &[&str]) -> Result<()> {
        self.unmount_and_wait()?;
        logs::check(self._dir.path(), expected)
    }

    /// Unmounts and waits for the processes to exit.
    ///
    /// # Errors
    /// Fails if the unmount fails or the processes do not exit cleanly.
    pub fn unmount(mut self) -> Result<()> {
        self.unmount_and_wait()
    }

    fn unmount_and_wait(&mut self) -> Result<()> {
        let out = Command::new(program("efc")?).arg("umount").arg(&self.path).output()?;
        if !out.status.success() {
            bail!("efc umount: {}", String::from_utf8_lossy(&out.stderr));
        }
        self.reap()
    }

    fn reap(&mut self) -> Result<()> {
        let supervisor = self.supervisor();
        let Some(mut child) = self.child.take() else { return Ok(()) };
        if supervisor != child.pid() {
            return wait_for("the supervisor to exit", READY_TIMEOUT, || Ok(!is_mount(supervisor)));
        }
        match child.wait_exit(Duration::from_secs(20)) {
            Some(s) if s.success() => Ok(()),
            Some(s) => bail!("the mount exited with {s}:\n{}", child.log_tail()),
            None => bail!("the mount did not exit after its unmount:\n{}", child.log_tail()),
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Detach the mount first, so that nothing can block on it while its processes exit.
        let _ = nix::mount::umount2(&self.path, nix::mount::MntFlags::MNT_DETACH);
        drop(self.child.take());
    }
}

/// Returns the fields of `/proc/PID/stat` after the process name. The first two are the state and
/// the parent's pid.
fn stat(pid: u32) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(text.rsplit_once(") ")?.1.split(' ').map(String::from).collect())
}

/// Returns whether `pid` is a live `efc mount` process. Zombies do not count. A killed process can
/// stay a zombie if one of its threads is blocked on its own mount.
fn is_mount(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|b| *b == 0).nth(1) == Some(b"mount") && stat(pid).is_some_and(|s| s[0] != "Z")
}

fn parent_of(pid: u32) -> Option<u32> {
    stat(pid)?.get(1)?.parse().ok()
}

/// Returns a live `efc mount` child of any thread of `pid`.
fn child_of(pid: u32) -> Option<u32> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = threads.filter_map(|t| std::fs::read_to_string(t.path().join("children")).ok());
    let all: Vec<u32> =
        children.flat_map(|c| c.split_whitespace().filter_map(|p| p.parse().ok()).collect::<Vec<_>>()).collect();
    all.into_iter().find(|p| is_mount(*p))
}

fn signal(pid: u32, signal: Signal) {
    // The process may have exited already.
    let _ = kill(Pid::from_raw(pid as i32), signal);
}
