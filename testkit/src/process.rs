//! Child processes that cannot outlive their test, and scratch directories that are cleaned up.
//!
//! Dropping a [`Guarded`] sends SIGTERM and, if needed, SIGKILL to the child's process group.
//! `PR_SET_PDEATHSIG` also kills the child if the test process dies for any reason.
//!
//! `PR_SET_PDEATHSIG` takes effect when the *thread* that forked the child exits, but a shared
//! server may have to outlive a test thread. All children are therefore forked on one thread that
//! lives as long as the process.

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Once, OnceLock, mpsc};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long a server may take to become ready.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a process may take to exit after SIGTERM before it is killed.
const TERM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);
const TAIL_BYTES: u64 = 8 * 1024;

/// Returns `$TMPDIR/efc-testkit`, the parent of all scratch directories.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn scratch_root() -> Result<PathBuf> {
    let root = std::env::temp_dir().join("efc-testkit");
    fs::create_dir_all(&root).with_context(|| format!("create {}", root.display()))?;
    Ok(root)
}

/// Creates a directory that is removed on drop. The first call also removes the directories that
/// killed test processes left behind.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn scratch(name: &str) -> Result<TempDir> {
    static SWEEP: Once = Once::new();
    let root = scratch_root()?;
    SWEEP.call_once(|| sweep(&root));
    let prefix = format!("{}-{name}-", std::process::id());
    tempfile::Builder::new().prefix(&prefix).tempdir_in(&root).context("create a scratch directory")
}

/// Removes the scratch directories of dead processes. Each name starts with its owner's pid.
fn sweep(root: &Path) {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|n| n.split_once('-')).and_then(|(pid, _)| pid.parse::<i32>().ok());
        if owner.is_some_and(|pid| kill(Pid::from_raw(pid), None) == Err(nix::errno::Errno::ESRCH)) {
            crate::fuse::release_below(&entry.path());
            // Ignore errors, because another process may be removing it concurrently.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Returns the path of a workspace binary in the running test's target directory.
///
/// # Errors
/// Fails if the binary has not been built.
pub fn program(name: &str) -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    // Cargo does not promise how deep below the binaries it puts a test.
    let found = exe.ancestors().skip(1).map(|d| d.join(name)).find(|p| p.is_file());
    found.with_context(|| format!("{name} is not built: run `cargo build --workspace --bins` (`./run test` does)"))
}

type Job = (Command, mpsc::Sender<std::io::Result<Child>>);

/// Spawns `command` from a thread that never exits. The module docs explain why.
fn spawn_on_lasting_thread(command: Command) -> std::io::Result<Child> {
    static SPAWNER: OnceLock<mpsc::Sender<Job>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (tx, rx) = mpsc::channel::<Job>();
        std::thread::Builder::new()
            .name("spawner".into())
            .spawn(move || {
                for (mut command, reply) in rx {
                    // If the caller is gone, the handle is lost, but PDEATHSIG still kills the
                    // child.
                    let _ = reply.send(command.spawn());
                }
            })
            .expect("start the spawner thread");
        tx
    });
    let (tx, rx) = mpsc::channel();
    spawner.send((command, tx)).map_err(std::io::Error::other)?;
    rx.recv().map_err(std::io::Error::other)?
}

/// A child process that logs to a file and is stopped on drop.
#[derive(Debug)]
pub struct Guarded {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Guarded {
    /// Starts `command` in a new process group, with no input. Its stdout and stderr are appended
    /// to `dir/NAME.log`.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn spawn(name: &str, mut command: Command, dir: &Path) -> Result<Guarded> {
        let log = dir.join(format!("{name}.log"));
        let out = File::options().create(true).append(true).open(&log).with_context(|| format!("{}", log.display()))?;
        let program = command.get_program().to_string_lossy().into_owned();
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out).process_group(0);
        let parent = std::process::id();
        // SAFETY: the closure only calls `prctl` and `getppid`, which are async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                    return Err(std::io::Error::last_os_error());
                }
                // If the parent died before the `prctl`, the signal would never arrive.
                if libc::getppid() as u32 != parent {
                    return Err(std::io::Error::from_raw_os_error(libc::ESRCH));
                }
                Ok(())
            });
        }
        let child = spawn_on_lasting_thread(command).with_context(|| {
            format!("start {program} (is it installed? `./run setup` installs what the tests need)")
        })?;
        Ok(Guarded { name: name.into(), child, log })
    }

    /// Returns the child's pid.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the path of the file that collects stdout and stderr.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Returns the last 8 KiB of the log.
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }

    /// Returns whether the child is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal to the process (not to its group).
    ///
    /// # Errors
    /// Fails if the process no longer exists.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(self.nix_pid(), signal).with_context(|| format!("signal {} ({})", self.name, self.pid()))
    }

    /// Sends SIGKILL to the process group and reaps the child.
    pub fn kill_hard(&mut self) {
        if self.is_running() {
            let _ = killpg(self.nix_pid(), Signal::SIGKILL);
            let _ = self.child.wait();
        }
    }

    /// Sends SIGTERM to the process group, and SIGKILL if the child is still running after three
    /// seconds.
    pub fn stop(&mut self) {
        if !self.is_running() {
            return;
        }
        let _ = killpg(self.nix_pid(), Signal::SIGTERM);
        if self.wait_exit(TERM_TIMEOUT).is_none() {
            self.kill_hard();
        }
    }

    /// Waits for the process to exit. Returns `None` if it is still running after `timeout`.
    pub fn wait_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.child.try_wait() {
                Ok(Some(status)) => return Some(status),
                Ok(None) if Instant::now() < deadline => std::thread::sleep(POLL),
                _ => return None,
            }
        }
    }

    /// Polls `ready` until it returns true.
    ///
    /// # Errors
    /// Fails if the process exits first or `timeout` elapses. The error includes the end of the
    /// log.
    pub fn wait_until(&mut self, what: &str, timeout: Duration, mut ready: impl FnMut() -> bool) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while !ready() {
            if let Ok(Some(status)) = self.child.try_wait() {
                bail!("{} exited ({status}) while we waited for `{what}`:\n{}", self.name, self.log_tail());
            }
            if Instant::now() > deadline {
                bail!("{}: timed out after {timeout:?} waiting for `{what}`:\n{}", self.name, self.log_tail());
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Waits until a loopback TCP port accepts connections.
    ///
    /// # Errors
    /// See [`Guarded::wait_until`].
    pub fn wait_port(&mut self, port: u16) -> Result<()> {
        self.wait_until(&format!("port {port} answered"), START_TIMEOUT, || connects(port))
    }

    fn nix_pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {} ({}), end of its log ---\n{}", self.name, self.pid(), self.log_tail());
        }
        self.stop();
    }
}

/// Returns the peak resident set size of a process, in bytes.
///
/// # Errors
/// Fails if the process has exited.
pub fn peak_rss(pid: u32) -> Result<u64> {
    proc_bytes(&format!("/proc/{pid}/status"), "VmHWM")
}

/// Returns a field in bytes from a file that gives sizes in KiB, such as `/proc/meminfo`.
///
/// # Errors
/// Fails if the file cannot be read or lacks the field.
pub fn proc_bytes(path: &str, field: &str) -> Result<u64> {
    let text = fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let kib = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.split_whitespace().next());
    Ok(kib.with_context(|| format!("{path} has no {field}"))?.parse::<u64>()? << 10)
}

/// Returns whether a loopback TCP port accepts connections.
pub fn connects(port: u16) -> bool {
    TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], port)), Duration::from_secs(1)).is_ok()
}

fn tail(path: &Path) -> String {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        let size = file.metadata()?.len();
        file.seek(SeekFrom::Start(size.saturating_sub(TAIL_BYTES)))?;
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    };
    read().unwrap_or_else(|e| format!("({}: {e})", path.display()))
}

/// Runs a command to completion and returns its combined stdout and stderr.
///
/// # Errors
/// Fails if the command cannot start, exits with an error or exceeds `timeout`, in which case it is
/// killed. The error includes its output.
pub fn run_to_end(name: &str, command: Command, timeout: Duration) -> Result<String> {
    let dir = scratch(name)?;
    let mut child = Guarded::spawn(name, command, dir.path())?;
    let status = child.wait_exit(timeout);
    let output = fs::read(child.log_path()).map(|b| String::from_utf8_lossy(&b).into_owned())?;
    match status {
        Some(s) if s.success() => Ok(output),
        Some(s) => Err(anyhow!("{name} failed ({s}):\n{output}")),
        None => Err(anyhow!("{name} did not exit within {timeout:?}:\n{output}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper() -> Command {
        let mut c = Command::new("sleep");
        c.arg("1000");
        c
    }

    fn alive(pid: u32) -> bool {
        kill(Pid::from_raw(pid as i32), None).is_ok()
    }

    #[test]
    fn drop_kills_the_child_and_its_children() {
        let dir = scratch("guard").unwrap();
        let mut c = Command::new("sh");
        c.args(["-c", "sleep 1000 & echo $!; wait"]);
        let mut g = Guarded::spawn("sh", c, dir.path()).unwrap();
        let log = g.log_path().to_path_buf();
        g.wait_until("the grandchild's pid", START_TIMEOUT, || {
            fs::read_to_string(&log).is_ok_and(|t| t.ends_with('\n'))
        })
        .unwrap();
        let grandchild: u32 = fs::read_to_string(&log).unwrap().trim().parse().unwrap();
        let pid = g.pid();
        drop(g);
        assert!(!alive(pid));
        // Init may take a while to reap the orphan.
        let deadline = Instant::now() + Duration::from_secs(10);
        while alive(grandchild) && Instant::now() < deadline {
            let stat = fs::read_to_string(format!("/proc/{grandchild}/stat")).unwrap_or_default();
            if stat.contains(") Z ") {
                return;
            }
            std::thread::sleep(POLL);
        }
        assert!(!alive(grandchild));
    }

    #[test]
    fn a_child_outlives_the_thread_that_spawned_it() {
        let dir = scratch("guard").unwrap();
        let path = dir.path().to_path_buf();
        let mut g = std::thread::spawn(move || Guarded::spawn("sleep", sleeper(), &path).unwrap()).join().unwrap();
        assert!(g.wait_exit(Duration::from_millis(200)).is_none());
        assert!(g.is_running());
    }

    #[test]
    fn an_early_exit_is_reported_with_the_log() {
        let dir = scratch("guard").unwrap();
        let mut c = Command::new("sh");
        c.args(["-c", "echo the reason >&2; exit 3"]);
        let mut g = Guarded::spawn("sh", c, dir.path()).unwrap();
        let e = g.wait_until("readiness", START_TIMEOUT, || false).unwrap_err().to_string();
        assert!(e.contains("the reason") && e.contains("3"), "{e}");
    }

    #[test]
    fn scratch_of_dead_processes_is_swept() {
        let mut child = sleeper().spawn().unwrap();
        let root = tempfile::tempdir().unwrap();
        let dead = root.path().join(format!("{}-x-1", child.id()));
        let live = root.path().join(format!("{}-x-1", std::process::id()));
        fs::create_dir(&dead).unwrap();
        fs::create_dir(&live).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        sweep(root.path());
        assert!(!dead.exists() && live.exists());
    }
}
