//! The embedded cluster: one master and one worker that a mount process starts as its children when
//! it has no cluster to join.
//!
//! The children run `efc master` and `efc worker`, as in a real cluster. They communicate over
//! loopback and a Unix socket, and store their state in the mount's data directory. A child that
//! exits unexpectedly is restarted with exponential backoff. In the meantime, reads go to the
//! origin.
//!
//! The children live as long as the mount. Their standard input is a pipe, the lifeline, and they
//! exit when its write end is closed. Both the mount process and its supervisor keep that end open.
//! A successor (a process that takes the mount over) therefore finds the children still running,
//! with the memory cache intact. It replaces a worker of another protocol version, which it could
//! never use.

use crate::options::MountOptions;
use crate::{Orphaned, SuccessorStore, program};
use efc_common::backoff::Backoff;
use efc_common::error::Context as _;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::frame::PROTOCOL_VERSION;
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tracing::{error, info, warn};

/// The `efc` subcommand that runs a master.
const MASTER: &str = "master";
/// How long a child may take to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a child may take to shut down gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the supervisor of a previous mount to unlock the data directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The sizes of the worker's cache tiers. They can change at run time, and a restarted worker gets
/// the latest values.
#[derive(Debug)]
pub struct TierSizes {
    /// The size of the memory tier in bytes.
    memory: AtomicU64,
    /// The directory of the disk tier and its quota in bytes.
    disk: Option<(PathBuf, AtomicU64)>,
}

impl TierSizes {
    fn new(options: &MountOptions) -> TierSizes {
        let disk = options.cache_dir.clone().map(|dir| (dir, AtomicU64::new(options.cache_size_bytes)));
        TierSizes { memory: AtomicU64::new(options.cache_memory_bytes), disk }
    }

    /// Sets the sizes in bytes for the next start of the worker. Zero leaves a size unchanged.
    pub fn set(&self, memory: u64, disk: u64) {
        if memory > 0 {
            self.memory.store(memory, Relaxed);
        }
        if disk > 0
            && let Some((_, quota)) = &self.disk
        {
            quota.store(disk, Relaxed);
        }
    }

    /// Returns the sizes of the memory and disk tiers in bytes. A missing tier has size zero.
    pub fn get(&self) -> (u64, u64) {
        (self.memory.load(Relaxed), self.disk.as_ref().map_or(0, |(_, quota)| quota.load(Relaxed)))
    }

    fn args(&self) -> Vec<String> {
        let (memory, quota) = self.get();
        let disk = self.disk.iter().flat_map(|(dir, _)| ["--cache-dir".into(), format!("{}:{quota}", dir.display())]);
        ["--cache-memory".into(), memory.to_string()].into_iter().chain(disk).collect()
    }
}

/// A running embedded cluster.
pub struct Embedded {
    /// The address of the master.
    pub master: String,
    master_task: TaskGroup,
    worker_task: TaskGroup,
    handles: Arc<ClusterHandles>,
    /// The sizes of the worker's cache tiers.
    pub sizes: Arc<TierSizes>,
    /// Whether the worker of an earlier mount process goes on, possibly with different tier sizes.
    pub found_worker: bool,
}

/// The master's address and the children's process ids.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct RunningChildren {
    master: String,
    master_pid: u32,
    worker_pid: u32,
    /// The worker's protocol version. Version 1.0 of EFC does not record it.
    worker_protocol: Option<u32>,
}

/// The descriptors and process ids that a successor needs to adopt the cluster. The supervisor, if
/// there is one, keeps a copy of them.
struct ClusterHandles {
    supervisor: Option<Arc<dyn SuccessorStore>>,
    lifeline: OwnedFd,
    /// The read end of the lifeline, which the children get as their standard input.
    input: OwnedFd,
    /// The lock file of the data directory.
    lock: OwnedFd,
    running: Mutex<RunningChildren>,
}

impl ClusterHandles {
    /// Creates the handles for a new cluster.
    fn new(supervisor: Option<Arc<dyn SuccessorStore>>, lock: OwnedFd) -> Result<ClusterHandles> {
        let (input, lifeline) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(std::io::Error::from)?;
        Ok(ClusterHandles { supervisor, lifeline, input, lock, running: Mutex::default() })
    }

    /// Adopts the handles of a cluster that a predecessor started.
    fn adopt(supervisor: Option<Arc<dyn SuccessorStore>>, orphaned: Orphaned) -> Result<ClusterHandles> {
        let running = serde_json::from_str(&orphaned.running).map_err(|e| {
            Error::new(Kind::Corrupt, "the saved state of the embedded cluster is invalid").caused_by(e)
        })?;
        // Reopening the write end through /proc yields a read end of the same pipe.
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&orphaned.lifeline));
        let input = fs_err::File::open(path)?.into_file().into();
        let lifeline = orphaned.lifeline;
        let lock = orphaned.lock;
        Ok(ClusterHandles { supervisor, lifeline, input, lock, running: Mutex::new(running) })
    }

    /// Sends all handles to the supervisor, which keeps them for a successor.
    fn keep(&self) -> Result<()> {
        let Some(supervisor) = &self.supervisor else { return Ok(()) };
        supervisor.keep_cluster(self.lifeline.as_fd(), self.lock.as_fd())?;
        self.keep_running()
    }

    /// Sends the current address and process ids to the supervisor.
    fn keep_running(&self) -> Result<()> {
        let running = self.running.lock();
        let Some(supervisor) = &self.supervisor else { return Ok(()) };
        let text = serde_json::to_string(&*running)
            .map_err(|e| Error::new(Kind::Io, "cannot encode the state of the embedded cluster").caused_by(e))?;
        supervisor.keep_running(&text)
    }
}

/// The embedded master or worker.
enum EmbeddedProcess {
    /// A child of this process.
    Child(Child),
    /// A process that a predecessor started, identified by its pidfd.
    Adopted(AsyncFd<OwnedFd>),
}

impl EmbeddedProcess {
    /// Finds a process that a predecessor started. The pid may have been reused, so the command
    /// line must match `role` and `data_dir`.
    fn find(role: &str, pid: u32, data_dir: &Path) -> Option<EmbeddedProcess> {
        let fd = pidfd_open(Pid::from_raw(i32::try_from(pid).ok()?)?, PidfdFlags::NONBLOCK).ok()?;
        let line = fs_err::read(format!("/proc/{pid}/cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line);
        let is_it = line.split('\0').nth(1)? == role && line.contains(&*data_dir.to_string_lossy());
        // SAFETY: The `AsyncFd` owns the `OwnedFd`, so the descriptor stays open and unchanged for
        // as long as it is registered.
        is_it.then(|| unsafe { AsyncFd::register(fd) }.ok().map(EmbeddedProcess::Adopted))?
    }

    /// Waits for the process to exit and returns a description of its exit status.
    async fn wait(&mut self) -> String {
        match self {
            EmbeddedProcess::Child(child) => {
                child.wait().await.map(|s| s.to_string()).unwrap_or_else(|e| e.to_string())
            }
            EmbeddedProcess::Adopted(process) => {
                let ended = process.readable().await.map(|_| "unknown (adopted process)".to_string());
                ended.unwrap_or_else(|e| e.to_string())
            }
        }
    }

    fn signal(&self, signal: Signal) {
        // The process may have just exited, so errors are ignored.
        let _ = match self {
            EmbeddedProcess::Child(child) => match child.id().and_then(|p| Pid::from_raw(p as i32)) {
                Some(pid) => kill_process(pid, signal),
                None => Ok(()),
            },
            EmbeddedProcess::Adopted(process) => pidfd_send_signal(process.get_ref(), signal),
        };
    }

    async fn stop(&mut self, role: &str) {
        self.signal(Signal::TERM);
        if tokio::time::timeout(STOP_TIMEOUT, self.wait()).await.is_err() {
            warn!(role, "embedded process did not stop after SIGTERM; killing it");
            self.signal(Signal::KILL);
            self.wait().await;
        }
    }
}

#[derive(Debug, Deserialize)]
struct MasterReady {
    grpc: String,
}

impl Embedded {
    /// Starts the master and the worker and waits until both are ready. Processes of an `orphaned`
    /// cluster that are still running are adopted instead.
    ///
    /// # Errors
    /// Returns [`Kind::Busy`] if another mount uses the data directory. If a child exits during
    /// startup, the error quotes its log.
    pub async fn start(
        options: &MountOptions,
        dir: &Path,
        log_level: &str,
        supervisor: Option<Arc<dyn SuccessorStore>>,
        orphaned: Option<Orphaned>,
    ) -> Result<Embedded> {
        fs_err::create_dir_all(dir).map_err(|e| Error::from(e).with("data_dir", dir.display()))?;
        let handles = Arc::new(match orphaned {
            Some(orphaned) => ClusterHandles::adopt(supervisor, orphaned)?,
            None => ClusterHandles::new(supervisor, lock(dir)?.into())?,
        });
        let before = handles.running.lock().clone();
        let arg = |p: &Path| p.to_string_lossy().into_owned();
        let log = |name: &str| vec!["--log-level".into(), log_level.into(), "--log-file".into(), arg(&dir.join(name))];
        // A restarted master must listen on the address that the worker and this process already
        // know.
        let listen = if before.master.is_empty() { "127.0.0.1:0" } else { &before.master };
        let mut args: Vec<String> = vec!["--node-id".into(), "1".into(), "--listen".into(), listen.into()];
        args.extend(["--http".into(), "127.0.0.1:0".into(), "--data-dir".into(), arg(&dir.join("master"))]);
        args.extend(log("master.log"));
        let mut master =
            Supervised { role: MASTER, args, log: dir.join("master.log"), handles: handles.clone(), sizes: None };
        let process = match EmbeddedProcess::find(MASTER, before.master_pid, dir) {
            Some(found) => found,
            None => {
                let (child, ready) = master.spawn().await?;
                let ready: MasterReady = serde_json::from_str(&ready).map_err(|e| {
                    Error::new(
                        Kind::Corrupt,
                        format!("the embedded master printed an invalid ready message: `{ready}`"),
                    )
                    .caused_by(e)
                })?;
                master.args[3] = ready.grpc.clone();
                handles.running.lock().master = ready.grpc;
                child
            }
        };
        let master_task = TaskGroup::new();
        master.supervise(&master_task, Supervision::Watch(process));

        let address = handles.running.lock().master.clone();
        let mut args: Vec<String> = vec!["--id".into(), "embedded".into(), "--master".into(), address.clone()];
        args.extend(["--listen".into(), "127.0.0.1:0".into(), "--http".into(), "127.0.0.1:0".into()]);
        args.extend(["--unix".into(), arg(&dir.join("worker.sock"))]);
        args.extend(log("worker.log"));
        let sizes = Arc::new(TierSizes::new(options));
        let log = dir.join("worker.log");
        let worker_handles = handles.clone();
        let tier_sizes = Some(sizes.clone());
        let worker = Supervised { role: "worker", args, log, handles: worker_handles, sizes: tier_sizes };
        let found = EmbeddedProcess::find("worker", before.worker_pid, dir);
        let is_usable = before.worker_protocol == Some(PROTOCOL_VERSION);
        let found_worker = found.is_some() && is_usable;
        let process = match found {
            Some(found) if is_usable => Supervision::Watch(found),
            Some(found) => Supervision::Replace(found),
            None => Supervision::Watch(worker.spawn().await?.0),
        };
        let worker_task = TaskGroup::new();
        worker.supervise(&worker_task, process);
        handles.keep()?;
        info!(master = address, data_dir = %dir.display(), "embedded cluster is up");
        Ok(Embedded { master: address, master_task, worker_task, handles, sizes, found_worker })
    }

    /// Stops both children gracefully. The worker stops first so that it can still deregister from
    /// the master. After this call, a successor has no cluster to adopt.
    pub async fn stop(&self) {
        for task in [&self.worker_task, &self.master_task] {
            if !task.shutdown(STOP_TIMEOUT * 2).await {
                warn!("embedded cluster did not stop in time; its processes were killed");
            }
        }
        if let Some(supervisor) = &self.handles.supervisor {
            supervisor.release_cluster();
        }
    }
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("lock");
    let file = fs_err::File::create(&path).map_err(|e| Error::from(e).with("data_dir", dir.display()))?.into_file();
    let begun = Instant::now();
    // The supervisor of a mount that was just unmounted releases the lock a moment later.
    while rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_err() {
        if begun.elapsed() > LOCK_TIMEOUT {
            let text = format!(
                "data directory {} is in use by another mount; choose another one with `-o data_dir=`",
                dir.display()
            );
            return Err(Error::new(Kind::Busy, text));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(file)
}

/// What to do with a running child.
enum Supervision {
    /// Restart it if it exits.
    Watch(EmbeddedProcess),
    /// Replace it in the background, because a takeover cannot wait that long.
    Replace(EmbeddedProcess),
}

/// Describes how to start a child that must run for as long as the mount exists.
struct Supervised {
    /// The `efc` subcommand to run.
    role: &'static str,
    args: Vec<String>,
    log: PathBuf,
    handles: Arc<ClusterHandles>,
    /// The tier sizes, which are read again at each start. Only the worker has them.
    sizes: Option<Arc<TierSizes>>,
}

impl Supervised {
    /// Starts the child and returns it with the line that it prints to stdout when it is ready.
    async fn spawn(&self) -> Result<(EmbeddedProcess, String)> {
        let role = self.role;
        let path = program::to_start();
        let stderr = fs_err::File::options().create(true).append(true).open(&self.log)?.into_file();
        let mut child = Command::new(&path)
            .arg(role)
            .args(&self.args)
            .args(self.sizes.iter().flat_map(|s| s.args()))
            .arg("--lifeline")
            // These are meant for another cluster. `insecure` would admit every user of this host.
            .env_remove("EFC_PKI")
            .env_remove("EFC_INSECURE")
            .stdin(self.handles.input.try_clone()?)
            .stdout(Stdio::piped())
            .stderr(stderr)
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| Error::from(e).with("program", path.display()))
            .context(format!("the embedded {role} could not be started"))?;
        let stdout = child.stdout.take().ok_or_else(|| Error::new(Kind::Io, "the child process has no stdout"))?;
        let mut line = String::new();
        let mut reader = BufReader::new(stdout);
        let result = tokio::time::timeout(READY_TIMEOUT, reader.read_line(&mut line)).await;
        match result {
            Ok(Ok(n)) if n > 0 => {
                let pid = child.id().unwrap_or_default();
                let mut running = self.handles.running.lock();
                if role == MASTER {
                    running.master_pid = pid;
                } else {
                    running.worker_pid = pid;
                    running.worker_protocol = Some(PROTOCOL_VERSION);
                }
                Ok((EmbeddedProcess::Child(child), line.trim().to_string()))
            }
            Ok(_) => {
                let status = child.wait().await.map(|s| s.to_string()).unwrap_or_default();
                let text = format!(
                    "the embedded {role} exited before it was ready ({status}): {}",
                    last_error_line(&self.log)
                );
                Err(Error::new(Kind::Unavailable, text))
            }
            Err(_) => Err(Error::new(
                Kind::Timeout,
                format!(
                    "the embedded {role} was not ready within {}s; see {}",
                    READY_TIMEOUT.as_secs(),
                    self.log.display()
                ),
            )),
        }
    }

    /// Restarts the child whenever it exits, until `tasks` is stopped.
    fn supervise(self, tasks: &TaskGroup, mut current: Supervision) {
        let group = tasks.clone();
        let role = self.role;
        tasks.spawn_graceful(async move {
            let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
            loop {
                match current {
                    Supervision::Watch(mut process) => tokio::select! {
                        _ = group.stopped() => return process.stop(role).await,
                        status = process.wait() => {
                            error!(role, status, "embedded process exited unexpectedly; restarting it");
                        }
                    },
                    Supervision::Replace(mut process) => {
                        info!(role, "embedded process has another protocol version; replacing it");
                        process.stop(role).await;
                    }
                }
                current = loop {
                    tokio::select! {
                        _ = group.stopped() => return,
                        _ = tokio::time::sleep(backoff.pause()) => {}
                    }
                    match self.spawn().await {
                        Ok((process, _)) => break Supervision::Watch(process),
                        Err(e) => error!(role, error = %e, "cannot restart the embedded process"),
                    }
                };
                if let Err(e) = self.handles.keep_running() {
                    warn!(error = %e, "cannot send the new pid to the supervisor; a successor would not adopt \
                        the process");
                }
            }
        });
    }
}

/// Returns the last line of `log` that mentions an error, or else its last non-empty line.
fn last_error_line(log: &Path) -> String {
    let text = fs_err::read_to_string(log).unwrap_or_default();
    let lines = || text.lines().rev().filter(|l| !l.trim().is_empty());
    let line = lines().find(|l| l.to_lowercase().contains("error")).or_else(|| lines().next());
    line.unwrap_or("its log is empty").to_string()
}
