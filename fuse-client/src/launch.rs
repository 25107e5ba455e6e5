//! Starts a mount that outlives the calling process.
//!
//! The node supervisor starts the mount if there is one. Otherwise this executable runs again as a
//! daemon, with a pipe as its stdout. Both send a report when the mount is ready or has failed, so
//! the caller only succeeds if the mount works.

use crate::control::{self, Request, RunningMount};
use crate::kernel;
use crate::shared::SharedMountDir;
use crate::supervisor::node::NodeSupervisor;
use crate::supervisor::{self, StartupReport};
use efc_common::{Error, Kind, Result};
use efc_source::dirs::default_data_dir;
use efc_source::options::all_but;
use efc_source::program;
use efc_source::spec::MountSpec;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A mount that is ready.
pub struct Mounted {
    /// Where its process has mounted the source. For a bind mount, that is the shared mount.
    pub served_at: PathBuf,
    /// See [`efc_source::review`]. Nobody reads the mount's log yet.
    pub doubts: Vec<String>,
}

/// Mounts `spec`, and returns as soon as the mount is ready. With `subpath` or `erofs`, this
/// bind-mounts a directory of a shared mount, which it starts first if necessary.
///
/// # Errors
/// Fails if the mount cannot be started. Nothing is left mounted in that case.
pub fn mount(spec: &MountSpec, node: Option<&NodeSupervisor>) -> Result<Mounted> {
    kernel::check(&spec.mountpoint)?;
    let served_at = if spec.options.subpath.is_none() && !spec.options.erofs {
        start(spec, node)?;
        spec.mountpoint.clone()
    } else {
        let start = |at: &Path| start(&spec.moved_to(at, &all_but(&spec.option_texts, "subpath"))?, node);
        SharedMountDir::of(spec).bind(&spec.options, &spec.mountpoint, start)?.mountpoint()
    };
    // A sidecar has not started yet, and cannot be trusted to answer.
    let doubts = if spec.options.sidecar.is_none() { doubts_of(&spec.mountpoint) } else { Vec::new() };
    Ok(Mounted { served_at, doubts })
}

/// Returns the doubts of a running mount, or none if it does not answer.
pub(crate) fn doubts_of(mountpoint: &Path) -> Vec<String> {
    control::ask(mountpoint, &Request::Status).map(|mount: RunningMount| mount.doubts).unwrap_or_default()
}

fn start(spec: &MountSpec, node: Option<&NodeSupervisor>) -> Result<()> {
    let Some(node) = node else { return daemon(spec) };
    if !spec.options.failover {
        return Err(Error::new(Kind::Invalid, "no_failover cannot be combined with --supervisor; remove one of them"));
    }
    node.mount(spec)
}

fn daemon(spec: &MountSpec) -> Result<()> {
    let log = match &spec.log.log_file {
        Some(path) => path.clone(),
        None => spec.options.data_dir.clone().unwrap_or_else(|| default_data_dir(&spec.mountpoint)).join("mount.log"),
    };
    if let Some(dir) = log.parent() {
        fs_err::create_dir_all(dir).map_err(|e| Error::from(e).with("log directory", dir.display()))?;
    }
    let errors = fs_err::File::options().create(true).append(true).open(&log)?.into_file();
    let mut command = Command::new(program::to_start());
    let mut child = spec.clone();
    child.log.log_file = Some(log.clone());
    command.args(child.command_line()).arg("--daemon-child");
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
