//! The entry points of `efc mount` and `efc umount`.
//!
//! To mount in the background, the command starts this executable again as a daemon with a pipe as
//! its stdout. The daemon writes one line of JSON when the mount is ready or has failed, so the
//! command only exits with 0 if the mount works.
//!
//! The daemon normally becomes the supervisor, which starts and restarts the mount process. All of
//! these processes run `efc mount`, and [`mount`] selects the role.

use super::MountArgs;
use crate::control::{self, Request};
use crate::embedded::default_data_dir;
use crate::kernel::{self, Mount};
use crate::options::{MountOptions, all_but, escaped, with_absolute_paths};
use crate::shared::SharedMountDir;
use crate::supervisor::{self, StartupReport, SupervisorLink, node};
use crate::upgrade;
use crate::{process, program, resolve};
use efc_backend::object::options_from_env;
use efc_common::cli::absolute_path;
use efc_common::error::Context as _;
use efc_common::log::Format;
use efc_common::{Error, Kind, Result};
use efc_trust::TrustArgs;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigHandler, Signal, signal};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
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

/// Makes `path` absolute and resolves symbolic links in its parent.
///
/// The last component is never accessed, because it may be a dead mount.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    let path = absolute_path(path)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent =
                fs_err::canonicalize(parent).context(format!("mountpoint {} cannot be found", path.display()))?;
            Ok(parent.join(name))
        }
        _ => Ok(path),
    }
}

/// Returns the value of `EFC_MASTER` if it names the mount's cluster, because no option does.
fn masters_from_env(args: &MountArgs) -> Option<String> {
    let has_option = crate::options::split(&args.options).iter().any(|(name, _)| name == "master");
    std::env::var("EFC_MASTER").ok().filter(|masters| !has_option && !masters.trim().is_empty())
}

/// Validates the arguments and makes them independent of the working directory and environment,
/// which later processes of the mount do not share.
fn normalize_args(mut args: MountArgs) -> Result<(MountArgs, MountOptions)> {
    args.mountpoint = absolute(&args.mountpoint)?;
    args.options = with_absolute_paths(&args.options)?;
    args.log.log_file = args.log.log_file.map(absolute_path).transpose()?;
    let who = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    let mut options = MountOptions::parse(&args.options, who)?;
    if let Some(masters) = masters_from_env(&args) {
        args.options.push(format!("master={}", masters.replace(',', ";")));
        options = MountOptions::parse(&args.options, who)?;
    }
    // The trust settings may come from `EFC_PKI` or `EFC_INSECURE`, so record them as an option.
    if !options.masters.is_empty() {
        let option = match &options.trust {
            TrustArgs { pki: Some(dir), .. } => Some(format!("pki={}", escaped(&dir.display().to_string()))),
            TrustArgs { insecure: true, .. } => Some("insecure".into()),
            _ => None,
        };
        args.options.extend(option.filter(|o| !args.options.contains(o)));
    }
    for (name, value) in options_from_env(&args.source, &options.source)? {
        args.options.push(format!("{name}={}", escaped(&value)));
        options.source.insert(name, value);
    }
    resolve::parse_source(&args.source, &options)?;
    Ok((args, options))
}

/// Returns the directory of the shared mount for `args`. All `subpath=` mounts with the same source
/// and options are bind mounts of that one mount.
///
/// # Errors
/// Fails if the arguments are invalid.
pub fn shared_location(args: MountArgs) -> Result<SharedMountDir> {
    let (args, _) = normalize_args(args)?;
    Ok(SharedMountDir::for_source(&args.source, &all_but(&args.options, "subpath")))
}

/// Runs `efc mount`. For a background mount, this returns as soon as the mount is ready.
///
/// # Errors
/// Fails if the mount cannot be started. Nothing is left mounted in that case.
pub fn mount(args: MountArgs) -> Result<()> {
    let Some(masters) = masters_from_env(&args) else { return run_role(args) };
    // The command line does not show that the mount joins a cluster, so an error has to say so.
    run_role(args).context(format!("the mount joins the cluster in EFC_MASTER={masters}, unless you unset that"))
}

/// Runs the part of `efc mount` for which this process was started.
fn run_role(args: MountArgs) -> Result<()> {
    let (args, options) = normalize_args(args)?;
    if std::env::var_os(upgrade::PREFLIGHT).is_some() {
        return process::preflight(&args, &options);
    }
    // A mount outlives its terminal. The processes that this one starts inherit the setting.
    // SAFETY: No handler is installed.
    unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) }.map_err(std::io::Error::from)?;
    kernel::pin_mount_namespace();
    if let Some(done) = supervisor::run_replacement(&args) {
        return done;
    }
    if let (true, Some(service)) = (args.foreground, &args.supervisor) {
        args.log.install()?;
        return supervisor::container::run(&args, &options, service, || println!("mounted"));
    }
    let link = SupervisorLink::inherited()?;
    if link.is_none() && !supervisor::has_inherited_mount() {
        kernel::check(&args.mountpoint)?;
    }
    if let Some(link) = link {
        return serve_supervised(&args, options, link);
    }
    if let Some(sub) = &options.subpath {
        return bind(&args, &options, sub);
    }
    if args.foreground || args.daemon_child {
        return foreground(&args, options);
    }
    start(&args, &options)
}

/// Starts a mount that outlives this process, either as a daemon or through `--supervisor`.
fn start(args: &MountArgs, options: &MountOptions) -> Result<()> {
    let Some(socket) = &args.supervisor else { return daemon(args, options) };
    if !options.failover {
        return Err(Error::new(Kind::Invalid, "no_failover cannot be combined with --supervisor; remove one of them"));
    }
    node::mount(socket, args)
}

/// Returns the command line for another process of the same mount.
pub fn child_args(args: &MountArgs) -> Vec<OsString> {
    let mut all: Vec<OsString> = vec!["mount".into(), args.source.clone().into(), args.mountpoint.clone().into()];
    let mut with = |name: &str, value: OsString| all.extend([name.into(), value]);
    with("--log-level", args.log.log_level.clone().into());
    with("--log-format", if args.log.log_format == Format::Json { "json" } else { "text" }.into());
    args.log.log_file.iter().for_each(|file| with("--log-file", file.into()));
    args.http.iter().for_each(|address| with("--http", address.into()));
    args.options.iter().for_each(|o| with("-o", o.into()));
    all
}

/// Bind-mounts the directory `sub` of a shared mount, and starts that mount first if necessary.
fn bind(args: &MountArgs, options: &MountOptions, sub: &str) -> Result<()> {
    if args.foreground {
        let text = "a mount with subpath= has no process of its own, so it cannot run in the foreground; remove \
            subpath= or --foreground";
        return Err(Error::new(Kind::Invalid, text));
    }
    let of_source = MountArgs { options: all_but(&args.options, "subpath"), ..args.clone() };
    SharedMountDir::for_source(&args.source, &of_source.options).bind(sub, &args.mountpoint, |mountpoint| {
        start(&MountArgs { mountpoint: mountpoint.into(), ..of_source }, options)
    })
}

fn foreground(args: &MountArgs, options: MountOptions) -> Result<()> {
    let child = args.daemon_child;
    let ready = move || {
        if child {
            send_report(&StartupReport::Ready { pid: std::process::id() });
        } else {
            // The terminal may be gone already.
            let _ = writeln!(std::io::stdout(), "mounted");
        }
    };
    let done = if let Some(socket) = &options.sidecar {
        args.log.install()?;
        supervisor::pod::run(args, &options, socket, ready)
    } else if options.failover {
        args.log.install()?;
        supervisor::run(args, ready)
    } else {
        process::run(args, options, None, ready)
    };
    if let (true, Err(e)) = (child, &done) {
        send_report(&StartupReport::failed(e));
    }
    done
}

/// Runs as a supervised mount process, and reports readiness and the exit status to the supervisor.
fn serve_supervised(args: &MountArgs, options: MountOptions, link: SupervisorLink) -> Result<()> {
    let link = Arc::new(link);
    link.spawn_monitor(&args.mountpoint)?;
    let ready = || link.ready();
    let done = process::run(args, options, Some(link.clone()), ready);
    if let (Err(e), true) = (&done, link.is_sidecar()) {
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

fn daemon(args: &MountArgs, options: &MountOptions) -> Result<()> {
    let log = match &args.log.log_file {
        Some(path) => path.clone(),
        None => options.data_dir.clone().unwrap_or_else(|| default_data_dir(&args.mountpoint)).join("mount.log"),
    };
    if let Some(dir) = log.parent() {
        fs_err::create_dir_all(dir).map_err(|e| Error::from(e).with("log directory", dir.display()))?;
    }
    let errors = fs_err::File::options().create(true).append(true).open(&log)?.into_file();
    let mut command = Command::new(program::to_start());
    let mut child = args.clone();
    child.log.log_file = Some(log.clone());
    command.args(child_args(&child)).arg("--daemon-child");
    // A service manager such as systemd set these variables for this command, not for the daemon.
    for name in supervisor::MANAGER_ENV_VARS {
        command.env_remove(name);
    }
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
    // SAFETY: `setsid` is async-signal-safe and accesses no memory. It only fails for a process
    // group leader, which a new child never is.
    unsafe {
        command.pre_exec(|| rustix::process::setsid().map(|_| ()).map_err(Into::into));
    }
    let mut child = command.spawn()?;
    let stdout = child.stdout.take().ok_or_else(|| Error::new(Kind::Io, "daemon without stdout"))?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    match serde_json::from_str::<StartupReport>(&line) {
        Ok(report) => report.into_result().inspect_err(|_| drop(child.wait())),
        Err(_) => {
            let status = child.wait()?;
            let text = fs_err::read_to_string(&log).unwrap_or_default();
            let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("nothing");
            eprintln!(
                "efc: the mount process exited before the mount was ready ({status}); last line of {}: {last}",
                log.display()
            );
            std::process::exit(status.code().filter(|code| *code != 0).unwrap_or(1));
        }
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
        let (mut missing, shown) = (None, mountpoint.display());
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
            // Ignore errors. A process with nothing to flush may have exited already, and older
            // versions do not support this request.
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
        let (mut flushing_at, shown, pid) = (Instant::now(), mountpoint.display(), self.pid);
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
    let mut fds = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
    match poll(&mut fds, PollTimeout::from(100u8)) {
        Ok(ready) => Ok(ready > 0),
        Err(Errno::EINTR) => Ok(false),
        Err(e) => Err(std::io::Error::from(e).into()),
    }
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
