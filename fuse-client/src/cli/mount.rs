//! The entry points of `efc mount` and `efc umount`.
//!
//! The command starts a supervisor, which starts and restarts the mount process. All of these
//! processes run `efc mount`, and [`mount`] selects the role.

use super::MountArgs;
use crate::control::{self, Request};
use crate::kernel::{self, Mount};
use crate::supervisor::node::NodeSupervisor;
use crate::supervisor::{self, StartupReport, SupervisorLink};
use crate::{launch, process, upgrade};
use efc_common::cli::warn;
use efc_common::{Error, Kind, Result};
use efc_source::spec::{MountSpec, Orchestrator, absolute, masters_from_env};
use nix::sys::signal::{SigHandler, Signal, signal};
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// How long `efc umount` retries a busy mount. The supervisor's health check never keeps a mount
/// busy for this long.
const BUSY_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for a status reply from the mount process.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `efc umount` waits before it prints what it is waiting for.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);
/// How long the mount process may take to exit after its final flush.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `efc mount`. For a background mount, this returns as soon as the mount is ready.
///
/// # Errors
/// Fails if the mount cannot be started. Nothing is left mounted in that case.
pub(super) fn mount(args: &MountArgs, orchestrator: &'static dyn Orchestrator) -> Result<()> {
    let done = run_role(args, orchestrator);
    let Some(masters) = masters_from_env(&args.options) else { return done };
    // The command line does not show that the mount joins a cluster, so an error has to say so.
    done.map_err(|e| e.with("EFC_MASTER", masters))
}

/// Runs the part of `efc mount` for which this process was started.
fn run_role(args: &MountArgs, orchestrator: &'static dyn Orchestrator) -> Result<()> {
    let mut spec = MountSpec::new(&args.source, &args.mountpoint, &args.options, args.log.clone(), orchestrator)?;
    if args.fake {
        return Ok(());
    }
    spec.http.clone_from(&args.http);
    if std::env::var_os(upgrade::PREFLIGHT).is_some() {
        return process::preflight(&spec);
    }
    if spec.options.erofs && args.foreground && control::shared_dir_of(&spec.mountpoint).is_none() {
        return Err(Error::new(Kind::Invalid, "an EROFS view has no process of its own; remove --foreground"));
    }
    // A mount outlives its terminal. The processes that this one starts inherit the setting.
    // SAFETY: No handler is installed.
    unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) }.map_err(std::io::Error::from)?;
    kernel::pin_mount_namespace();
    if let Some(done) = supervisor::run_replacement(&spec) {
        return done;
    }
    if args.foreground
        && let Some(service) = &args.supervisor
    {
        spec.log.install()?;
        return supervisor::container::run(&spec, service, || println!("mounted"));
    }
    if let Some(link) = SupervisorLink::inherited()? {
        return serve_supervised(&spec, link);
    }
    if !args.foreground && !args.daemon_child {
        let node =
            args.supervisor.clone().map(|socket| NodeSupervisor { socket, memory_limit: args.memory_limit.clone() });
        for doubt in launch::mount(&spec, node.as_ref())?.doubts {
            warn(&doubt);
        }
        return Ok(());
    }
    if !supervisor::has_inherited_mount() {
        kernel::check(&spec.mountpoint)?;
    }
    if spec.options.subpath.is_some() {
        let text = "a mount with subpath= has no process of its own, so it cannot run in the foreground; remove \
            subpath= or --foreground";
        return Err(Error::new(Kind::Invalid, text));
    }
    foreground(&spec, args.daemon_child)
}

/// Runs the supervisor, or the mount process if there is none. A `child` reports to the command
/// that started it.
fn foreground(spec: &MountSpec, child: bool) -> Result<()> {
    let ready = move || {
        if child {
            send_report(&StartupReport::Ready { pid: std::process::id() });
        } else {
            // The terminal may be gone already.
            let _ = writeln!(std::io::stdout(), "mounted");
        }
    };
    let done = if let Some(socket) = &spec.options.sidecar {
        spec.log.install()?;
        supervisor::pod::run(spec, socket, ready)
    } else if spec.options.failover {
        spec.log.install()?;
        supervisor::run(spec, ready)
    } else {
        process::run(spec, None, ready)
    };
    if child && let Err(e) = &done {
        send_report(&StartupReport::failed(e));
    }
    done
}

/// Runs as a supervised mount process, and reports readiness and the exit status to the supervisor.
fn serve_supervised(spec: &MountSpec, link: SupervisorLink) -> Result<()> {
    let link = Arc::new(link);
    link.spawn_monitor(&spec.mountpoint)?;
    let ready = || link.ready();
    let done = process::run(spec, Some(link.clone()), ready);
    if link.is_sidecar()
        && let Err(e) = &done
    {
        // The supervisor is outside the pod, so also write the error to the container's log.
        eprintln!("efc: {e}");
    }
    link.exit(done.err())
}

/// Sends `report` to the parent process through stdout.
fn send_report(report: &StartupReport) {
    if let Ok(line) = serde_json::to_string(report) {
        let mut out = std::io::stdout();
        // The mount keeps running even if the parent has exited.
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

/// A handle for waiting until a mount process exits.
struct Server {
    pid: u64,
    /// A pidfd, which becomes readable when the process exits.
    process: OwnedFd,
    /// Yields the reason if the final flush fails.
    flush_error: JoinHandle<Option<String>>,
    runtime: Runtime,
}

impl Server {
    /// Finds the process that serves `mountpoint`, or returns `None` if it does not reply. Call
    /// this before unmounting, because the unmount itself may last until the process has flushed.
    fn of(mountpoint: &Path) -> Option<Server> {
        let mut pid = None;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().ok()?;
        let request =
            async { control::send_request(mountpoint, &Request::Status, |reply| pid = reply["pid"].as_u64()).await };
        runtime.block_on(async { tokio::time::timeout(STATUS_TIMEOUT, request).await }).ok()?.ok()?;
        let process = rustix::process::Pid::from_raw(i32::try_from(pid?).ok()?)?;
        let process = rustix::process::pidfd_open(process, rustix::process::PidfdFlags::empty()).ok()?;
        let flush_error = runtime.spawn(Server::flush_error(mountpoint.into(), pid?));
        Some(Server { pid: pid?, process, flush_error, runtime })
    }

    async fn flush_error(mountpoint: PathBuf, pid: u64) -> Option<String> {
        let mut missing = None;
        let shown = mountpoint.display();
        let note = |reply: serde_json::Value| missing = reply["missing"].as_str().map(String::from);
        let explain = async {
            tokio::time::sleep(PROGRESS_DELAY).await;
            eprintln!(
                "efc: unmounted; waiting for its process ({pid}) to flush pending writes (list them with efc \
                 dirty {shown})"
            );
            std::future::pending().await
        };
        tokio::select! {
            // Ignore errors. A process with nothing to flush may have exited already.
            _ = control::send_request(&mountpoint, &Request::End, note) => {}
            () = explain => {}
        }
        missing
    }

    /// Waits for the process to exit after an unmount.
    ///
    /// # Errors
    /// Fails if some writes did not reach the origin, or with [`Kind::Timeout`] if the process does
    /// not exit.
    fn wait(self, mountpoint: &Path) -> Result<()> {
        let mut flushing_at = Instant::now();
        let shown = mountpoint.display();
        let pid = self.pid;
        while !has_exited(&self.process)? {
            if !self.flush_error.is_finished() {
                flushing_at = Instant::now();
            }
            if flushing_at.elapsed() > EXIT_TIMEOUT {
                let text = format!("{shown} is unmounted, but its process ({pid}) has not exited; see its log");
                return Err(Error::new(Kind::Timeout, text));
            }
        }
        // The reply is ready by now, unless the request reached a new mount at the same path.
        match self.runtime.block_on(async { tokio::time::timeout(STATUS_TIMEOUT, self.flush_error).await }) {
            Ok(Ok(Some(why))) => {
                let text = format!("{shown} is unmounted, but some writes did not reach the source: {why}");
                Err(Error::new(Kind::Io, text))
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether the process has exited, waiting for up to 100 ms.
fn has_exited(process: &OwnedFd) -> Result<bool> {
    Ok(supervisor::channel::wait_for_input(&[process.as_fd()], 100)?[0])
}

/// Runs `efc umount`. Unless `lazy` is set, this waits for the mount process to flush and exit.
pub fn umount(mountpoint: &Path, lazy: bool, force: bool) -> Result<()> {
    let mountpoint = absolute(mountpoint)?;
    let mount = Mount::existing(&mountpoint)?;
    if force {
        mount.abort()?;
    }
    // A `subpath=` mount is a bind mount and has no control socket. Its mount process may keep
    // serving other bind mounts, so do not wait for that process to exit.
    let server = (!lazy && control::socket_path(&mountpoint).exists()).then(|| Server::of(&mountpoint)).flatten();
    let begun = Instant::now();
    // The supervisor's health check calls statfs every second, which briefly makes the mount busy.
    // The first check can take up to a second if the origin is slow.
    while let Err(e) = mount.unmount(lazy || force) {
        if !e.is(Kind::Busy) || begun.elapsed() > BUSY_TIMEOUT {
            return Err(e);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    server.map_or(Ok(()), |s| s.wait(&mountpoint))
}
