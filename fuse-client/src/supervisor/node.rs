//! The node supervisor (`efc supervisor --listen SOCKET`). This service owns the mounts of a host,
//! so that they outlive the CSI plugin container or login session that requested them.
//!
//! Each mount has a mount process, which answers FUSE requests, and a supervisor, which restarts
//! the mount process. This service starts the supervisors and plays the role of systemd for them
//! (see [`super::manager`]). It stores a copy of each supervisor's descriptors, so that it can
//! restart a killed supervisor without losing the mount. The old mount process is killed first,
//! because the new supervisor starts its own.
//!
//! If this service exits, the mounts keep running. A mount's supervisor and mount process then
//! restart each other as needed.
//!
//! `efc mount --supervisor SOCKET` sends a [`MountRequest`] and receives a [`StartupReport`], each
//! as one line of JSON. Only root and the service's own user may send requests.

use super::channel::{Item, is_readable, receive_packet, wait_for_input};
use super::child::reap_later;
use super::host::{CGROUP, Host};
use super::manager::{
    FDSTORE, FIRST_FD, GIST, LISTEN_FDNAMES, LISTEN_FDS, MANAGER_ENV_VARS, NOTIFY_SOCKET, SERVER, item_of,
};
use super::signal::block;
use super::spawn::{Spawned, describe_exit, spawn, start_orphan_reaper};
use super::{EARLY_EXITS_MAX, PAUSE, RestartBackoff, StartupReport, TICK_MS, watch};
use crate::control::socket_path;
use crate::dirs::{close_to_other_users, run_dir};
use efc_common::cli::absolute_path;
use efc_common::error::Gist;
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result};
use efc_source::options::split;
use efc_source::program;
use efc_source::spec::MountSpec;
use nix::sys::signal::Signal;
use nix::sys::socket::{getsockopt, sockopt};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tracing::{error, info, warn};

/// The maximum size of a request, including its arguments and environment.
const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// How long a client may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a message from a supervisor.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of descriptors stored for one mount.
const STORED_MAX: usize = 100_000;
/// The polling interval while waiting for a killed process to exit.
const TICK: Duration = Duration::from_millis(5);

/// A request to run `efc mount` with the given arguments and environment.
#[derive(Debug, Serialize, Deserialize)]
pub struct MountRequest {
    args: Vec<String>,
    env: Vec<(String, String)>,
    /// The combined memory limit of the mount's processes in bytes.
    memory_limit: Option<u64>,
}

/// How to reach the service, and what to ask of it.
#[derive(Debug, Clone)]
pub struct NodeSupervisor {
    /// The service's socket.
    pub socket: PathBuf,
    /// The memory limit for all processes of a mount combined, such as `4GiB`.
    pub memory_limit: Option<String>,
}

impl NodeSupervisor {
    /// Requests a mount, and waits until it is ready or has failed.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the service is not running or exits before it replies.
    /// Otherwise returns the mount's error.
    pub(crate) fn mount(&self, spec: &MountSpec) -> Result<()> {
        let socket = &self.socket;
        let memory_limit = self.memory_limit.as_deref().map(parse_bytes).transpose()?;
        let text = |s: OsString| {
            s.into_string().map_err(|s| Error::new(Kind::Invalid, format!("{} is not UTF-8", s.display())))
        };
        let args = spec.command_line().into_iter().map(text).collect::<Result<_>>()?;
        let env =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let request = MountRequest { args, env: env.collect(), memory_limit };
        let none = |e: std::io::Error| {
            let text = format!("no `efc supervisor --listen {0}` answers at {0}", socket.display());
            Error::new(Kind::Unavailable, text).caused_by(e)
        };
        let mut stream = UnixStream::connect(socket).map_err(none)?;
        let line = serde_json::to_string(&request)
            .map_err(|e| Error::new(Kind::Invalid, "cannot encode the mount request").caused_by(e))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        let mut reply = String::new();
        BufReader::new(stream).take(REQUEST_BYTES_MAX).read_line(&mut reply)?;
        let report: StartupReport = serde_json::from_str(&reply).map_err(|e| {
            let text = format!("the service at {} exited before the mount was ready", socket.display());
            Error::new(Kind::Unavailable, text).caused_by(e)
        })?;
        report.into_result()
    }
}

/// Runs the service until SIGTERM or SIGINT. The mounts keep running afterwards.
///
/// With `host_dir`, a directory on the host, the mounts also outlive this process's container. The
/// next container upgrades them to its own program.
///
/// # Errors
/// Returns [`Kind::Busy`] if another service listens at `socket`, [`Kind::Unsupported`] if mounts
/// cannot outlive the container, or the error of a failed system call.
pub fn listen(socket: &Path, host_dir: Option<&Path>) -> Result<()> {
    close_to_other_users()?;
    let host = host_dir.map(Host::new).transpose()?.map(Arc::new);
    let socket = absolute_path(socket)?;
    let with = |e: std::io::Error| Error::from(e).with("listen", socket.display());
    if let Some(dir) = socket.parent() {
        fs_err::create_dir_all(dir).map_err(with)?;
    }
    if UnixStream::connect(&socket).is_ok() {
        return Err(Error::new(Kind::Busy, format!("another service listens at {}", socket.display())));
    }
    match fs_err::remove_file(&socket) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(with(e)),
        _ => {}
    }
    // Adopt and reap the orphaned processes of mounts, as a container's init process would.
    nix::sys::prctl::set_child_subreaper(true).map_err(std::io::Error::from)?;
    std::env::set_current_dir("/")?;
    crate::kernel::pin_mount_namespace();
    remove_stale_sockets()?;
    start_orphan_reaper()?;
    let listener = UnixListener::bind(&socket).map_err(with)?;
    // Handle the signals explicitly, because pid 1 of a container ignores them by default.
    let end = block(&[Signal::SIGTERM, Signal::SIGINT])?;
    let ours = socket.clone();
    std::thread::Builder::new().name("efc-signals".into()).spawn(move || {
        let signal = end.wait();
        info!(?signal, "exiting; the mounts keep running");
        let _ = fs_err::remove_file(ours);
        std::process::exit(0);
    })?;
    fs_err::set_permissions(&socket, std::fs::Permissions::from_mode(0o600)).map_err(with)?;
    println!("listening");
    info!(socket = %socket.display(), "supervising the mounts of this node");
    if let Some(host) = host.clone() {
        std::thread::Builder::new().name("efc-upgrade".into()).spawn(move || host.upgrade_mounts())?;
    }
    for stream in listener.incoming() {
        let stream = match stream {
            Ok(stream) => stream,
            Err(e) => {
                error!(error = %e, "cannot accept a connection");
                std::thread::sleep(PAUSE);
                continue;
            }
        };
        let host = host.clone();
        let started = std::thread::Builder::new().name("efc-mount".into()).spawn(move || {
            if let Err(e) = handle_client(&stream, host) {
                report(&stream, &StartupReport::failed(&e));
            }
        });
        if let Err(e) = started {
            error!(error = %e, "cannot spawn a thread for a new mount");
        }
    }
    Ok(())
}

/// Removes the notification sockets that earlier instances of this service left behind.
fn remove_stale_sockets() -> Result<()> {
    let unbound = UnixDatagram::unbound()?;
    for entry in fs_err::read_dir(run_dir())? {
        let path = entry?.path();
        let name = path.file_name().and_then(|n| n.to_str());
        let is_ours = name.is_some_and(|n| n.starts_with("supervisor-") && n.ends_with(".sock"));
        // Test the socket by connecting. A pid would be meaningless across containers.
        if is_ours && unbound.connect(&path).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused) {
            fs_err::remove_file(&path)?;
        }
    }
    Ok(())
}

fn report(mut stream: &UnixStream, report: &StartupReport) {
    if let Ok(line) = serde_json::to_string(report)
        && let Err(e) = stream.write_all(format!("{line}\n").as_bytes())
    {
        warn!(error = %e, "the client disconnected before it received the result of its mount request");
    }
}

/// Reads a client's request and supervises the resulting mount until it stops.
fn handle_client(stream: &UnixStream, host: Option<Arc<Host>>) -> Result<()> {
    let who = getsockopt(&stream, sockopt::PeerCredentials).map_err(std::io::Error::from)?.uid();
    if who != 0 && who != rustix::process::getuid().as_raw() {
        let text = format!("user {who} may not request mounts from this service");
        return Err(Error::new(Kind::PermissionDenied, text));
    }
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut line = String::new();
    if BufReader::new(stream).take(REQUEST_BYTES_MAX).read_line(&mut line)? == 0 {
        // The client only checked that this service is running.
        return Ok(());
    }
    let request: MountRequest = serde_json::from_str(&line)
        .map_err(|e| Error::new(Kind::Invalid, "the mount request is invalid").caused_by(e))?;
    let mut mount = ManagedMount::new(request, host)?;
    mount.supervise(stream)
}

/// Extracts `--log-file` from the arguments that [`MountSpec::command_line`] built.
fn log_file(args: &[String]) -> Option<PathBuf> {
    args.iter().position(|a| a == "--log-file").and_then(|at| args.get(at + 1)).map(PathBuf::from)
}

/// A mount that this service manages.
struct ManagedMount {
    request: MountRequest,
    /// The name of the mount's log file and cgroup.
    name: String,
    /// The host resources, if the mount's processes run outside this service's container.
    host: Option<Arc<Host>>,
    notify_path: PathBuf,
    notify: UnixDatagram,
    /// The named descriptors that the supervisor has stored, oldest first.
    stored: Vec<(String, OwnedFd)>,
    /// The pid and pidfd of the mount process.
    server: Option<(u32, OwnedFd)>,
    is_ready: bool,
    /// The last status that the supervisor reported.
    status: String,
    /// The gist of the error in `status`.
    gist: Gist,
}

impl Drop for ManagedMount {
    fn drop(&mut self) {
        // The socket's path is never reused, so a leftover socket is harmless.
        let _ = fs_err::remove_file(&self.notify_path);
        if let Some(host) = &self.host {
            host.remove_cgroup(&self.name);
        }
    }
}

impl ManagedMount {
    fn new(request: MountRequest, host: Option<Arc<Host>>) -> Result<ManagedMount> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let [command, _, mountpoint, ..] = &*request.args else {
            return Err(Error::new(Kind::Invalid, "a mount request needs a source and a mountpoint"));
        };
        if command != "mount" {
            return Err(Error::new(Kind::Invalid, "this service accepts only mount requests"));
        }
        if host.is_none() && request.memory_limit.is_some() {
            let text = "--memory-limit needs a service that was started with --host-dir";
            return Err(Error::new(Kind::Unsupported, text));
        }
        let name = socket_path(Path::new(mountpoint)).file_stem().unwrap_or_default().to_string_lossy().into_owned();
        // Never reuse a socket path, because supervisors that an earlier instance of this service
        // started may still send to it.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let notify_path = run_dir().join(format!("supervisor-{now:x}-{}.sock", COUNT.fetch_add(1, Relaxed)));
        let notify =
            UnixDatagram::bind(&notify_path).map_err(|e| Error::from(e).with("socket", notify_path.display()))?;
        let stored = Vec::new();
        let server = None;
        Ok(ManagedMount {
            request,
            name,
            host,
            notify_path,
            notify,
            stored,
            server,
            is_ready: false,
            status: String::new(),
            gist: Gist::default(),
        })
    }

    /// Starts the supervisor and restarts it whenever it is killed, until the mount stops.
    fn supervise(&mut self, stream: &UnixStream) -> Result<()> {
        let mut backoff = RestartBackoff::default();
        loop {
            let begun = Instant::now();
            let process = self.start()?;
            let status = self.monitor(stream, process)?;
            let what = self.request.args.join(" ");
            match status {
                WaitStatus::Exited(_, 0) => return Ok(()),
                WaitStatus::Exited(_, code) if !self.is_ready => {
                    let message = match std::mem::take(&mut self.status) {
                        error_text if error_text.is_empty() => {
                            "the supervisor did not start; see the service's log".into()
                        }
                        error_text => error_text,
                    };
                    report(stream, &StartupReport::Failed { code: code as u8, message, gist: self.gist.clone() });
                    return Ok(());
                }
                WaitStatus::Exited(_, code) => {
                    error!(code, status = self.status, mount = what, "a mount's supervisor exited with an error");
                    return Ok(());
                }
                _ if !self.can_resume() => {
                    let text = format!(
                        "the supervisor was killed before it stored enough state to resume the mount ({})",
                        describe_exit(&status)
                    );
                    error!(mount = what, text);
                    return Err(Error::new(Kind::Io, text));
                }
                _ => error!(status = describe_exit(&status), mount = what, "a supervisor was killed; restarting it"),
            }
            if !backoff.wait_before_restart(begun.elapsed()) {
                let text = format!("{EARLY_EXITS_MAX} supervisors in a row exited immediately");
                error!(mount = what, text);
                return Err(Error::new(Kind::Io, text));
            }
            self.kill_mount_process();
        }
    }

    fn can_resume(&self) -> bool {
        let has = |item| self.stored.iter().any(|(name, _)| item_of(name).is_some_and(|(_, i)| i == item));
        // With the `sidecar` option, a container in a pod serves the mount. Until that container
        // connects, the FUSE connection is the only state to resume.
        let has_sidecar = split(&self.request.args).iter().any(|(name, _)| name == "sidecar");
        if has_sidecar { has(Item::Connection) } else { Item::are_enough(has) }
    }

    /// Kills the mount process, which must not be running when a new supervisor starts.
    fn kill_mount_process(&mut self) {
        let Some((pid, process)) = self.server.take() else { return };
        // The process may have exited already.
        let _ = pidfd_send_signal(&process, rustix::process::Signal::KILL);
        while is_readable(process.as_fd()).is_ok_and(|exited| !exited) && !watch::is_dying(pid) {
            std::thread::sleep(TICK);
        }
        // Reap the orphan if it has exited and was reparented to this service.
        let _ = waitid(Id::PIDFd(process.as_fd()), WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG);
    }

    /// Handles a supervisor's messages until it exits, and returns its exit status.
    fn monitor(&mut self, stream: &UnixStream, process: Spawned) -> Result<WaitStatus> {
        loop {
            let events = wait_for_input(&[self.notify.as_fd(), process.pidfd.as_fd()], TICK_MS)?;
            let readable = events[0];
            let exited = events[1];
            if readable {
                let was_ready = self.is_ready;
                self.take_message()?;
                if self.is_ready && !was_ready {
                    report(stream, &StartupReport::Ready { pid: process.pid });
                    // The client has its reply.
                    let _ = stream.shutdown(std::net::Shutdown::Both);
                }
            } else if exited || watch::is_dying(process.pid) {
                // A final message may have arrived after the poll.
                if is_readable(self.notify.as_fd())? {
                    continue;
                }
                // A process that has just exited by itself also looks as if it were dying.
                if exited || wait_for_input(&[process.pidfd.as_fd()], TICK_MS)?[0] {
                    return process.wait();
                }
                // The supervisor was killed, but one of its threads is stuck probing the mount.
                // Only a new mount process can answer the probe, so do not wait for the exit.
                let killed = nix::unistd::Pid::from_raw(process.pid as i32);
                reap_later(process)?;
                return Ok(WaitStatus::Signaled(killed, Signal::SIGKILL, false));
            }
        }
    }

    fn take_message(&mut self) -> Result<()> {
        let packet = receive_packet(self.notify.as_fd(), MESSAGE_BYTES_MAX);
        let (bytes, mut fds) = packet.map_err(std::io::Error::from)?;
        let text = String::from_utf8_lossy(&bytes);
        let field = |name: &str| text.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix('='));
        let name = field("FDNAME").unwrap_or_default();
        if field("FDSTORE") == Some("1") {
            match fds.pop() {
                Some(fd) if self.stored.len() < STORED_MAX => self.stored.push((name.into(), fd)),
                _ => warn!(name, "cannot store a descriptor: it is missing or the store is full"),
            }
        }
        if field("FDSTOREREMOVE") == Some("1") {
            self.stored.retain(|(n, _)| n != name);
        }
        if let Some(pid) = field(SERVER).and_then(|p| p.parse::<i32>().ok()).and_then(rustix::process::Pid::from_raw) {
            // If the process has already exited, there is nothing to track.
            let process = pidfd_open(pid, PidfdFlags::empty()).ok();
            self.server = process.map(|p| (pid.as_raw_nonzero().get() as u32, p));
        }
        if let Some(status) = field("STATUS") {
            self.status = status.into();
            self.gist = field(GIST).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
        }
        self.is_ready |= field("READY") == Some("1");
        Ok(())
    }

    /// Starts a supervisor and passes it the stored descriptors.
    fn start(&self) -> Result<Spawned> {
        let names: Vec<&str> = self.stored.iter().map(|(name, _)| name.as_str()).collect();
        let ours = [
            (NOTIFY_SOCKET, self.notify_path.display().to_string()),
            (FDSTORE, STORED_MAX.to_string()),
            (LISTEN_FDS, self.stored.len().to_string()),
            (LISTEN_FDNAMES, names.join(":")),
        ];
        let host = self.host.as_ref();
        let outside = host.map(|host| host.environment(&self.name, self.request.memory_limit)).transpose()?;
        let ours: BTreeMap<&str, String> = outside.into_iter().flatten().chain(ours).collect();
        let is_ours = |name: &str| MANAGER_ENV_VARS.contains(&name) || name == CGROUP;
        let theirs: BTreeMap<&str, String> =
            self.request.env.iter().map(|(n, v)| (n.as_str(), v.clone())).filter(|(n, _)| !is_ours(n)).collect();
        // The client's variables take precedence, because the client may use a different CA bundle.
        let env = ours.into_iter().chain(theirs).collect::<BTreeMap<_, _>>();
        let args = ["efc"].into_iter().chain(self.request.args.iter().map(String::as_str)).chain(["--foreground"]);
        let files: Vec<&OwnedFd> = self.stored.iter().map(|(_, fd)| fd).collect();
        let env = env.into_iter().map(|(name, value)| (name.into(), value.into()));
        // Log to a file, because a container cannot stop while another process holds its output
        // open.
        let log = log_file(&self.request.args).or_else(|| host.map(|host| host.log(&self.name)));
        let log =
            log.map(|path| fs_err::File::options().create(true).append(true).open(path)).transpose()?.map(File::from);
        // Use a separate process group, so that Ctrl-C on the service does not stop its mounts.
        let program = host.map_or(Path::new(program::RUNNING), |host| &host.program);
        spawn(program, args.map(Into::into), env, &files, FIRST_FD, log.as_ref(), true)
    }
}
