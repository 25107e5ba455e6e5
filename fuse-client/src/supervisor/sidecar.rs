//! Implements `efc sidecar`, which serves a pod's volumes from an unprivileged container.
//!
//! A supervisor on the host ([`super::pod`]) mounts each volume and listens on the socket
//! `NAME.volume` in a shared directory. Over that socket, it sends the FUSE connection and the
//! state of the previous mount process. The sidecar starts a mount process for each volume and
//! restarts it if it dies. On shutdown, the mount processes flush written data to the origin before
//! they exit.

use super::RestartBackoff;
use super::channel::{Channel, Message};
use super::child::{CHANNEL_FD, CHANNEL_FD_VAR};
use super::signal::block;
use super::spawn::{Spawned, describe_exit, spawn, start_orphan_reaper};
use crate::control;
use efc_common::cli::LogArgs;
use efc_common::error::{Context as _, Gist};
use efc_common::{Error, Kind, Result};
use efc_source::options::{escaped, split};
use efc_source::program;
use nix::sys::signal::Signal;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use nix::sys::wait::WaitStatus;
use parking_lot::Mutex;
use rustix::process::pidfd_send_signal;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// The file extension of the volumes' sockets.
pub const VOLUME: &str = "volume";
/// A warning is logged if a volume's supervisor is unreachable for this long.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// The polling interval, for example while waiting for a supervisor.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves the volumes in `dir`. After SIGTERM or SIGINT, it stops as soon as `may_stop` returns
/// `true`.
///
/// # Errors
/// Returns [`Kind::NotFound`] if `dir` has no volumes. Also fails if a volume cannot be served or
/// flushed.
pub fn run(dir: &Path, log: &LogArgs, may_stop: impl Fn() -> bool) -> Result<()> {
    let volumes = volumes(dir)?;
    let end = block(&[Signal::SIGTERM, Signal::SIGINT])?;
    start_orphan_reaper()?;
    let sidecar = Arc::new(Sidecar { level: log.log_level.clone(), children: Mutex::new(Some(BTreeMap::new())) });
    let serve = |volume: PathBuf| {
        let sidecar = sidecar.clone();
        std::thread::Builder::new().name("efc-volume".into()).spawn(move || {
            let served = sidecar.keep_serving(&volume);
            if let Err(e) = &served
                && !sidecar.is_stopping()
            {
                // Exit so that the container restarts, and print the error to its log.
                eprintln!("efc: volume {}: {e}", name_of(&volume));
                std::process::exit(e.kind().exit_code().into());
            }
            served
        })
    };
    let threads = volumes.into_iter().map(serve).collect::<std::io::Result<Vec<_>>>()?;
    let signal = end.wait().map_err(std::io::Error::from)?;
    info!(?signal, "received a stop signal");
    while !may_stop() {
        std::thread::sleep(PAUSE);
    }
    info!("flushing written data to the origin");
    sidecar.stop();
    let failed = || Error::new(Kind::Io, "a thread of the sidecar failed");
    let served: Vec<Result<()>> =
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(failed()))).collect();
    served.into_iter().collect()
}

/// Checks that all volumes in `dir` are served. This is the sidecar's startup probe.
///
/// # Errors
/// Returns [`Kind::NotFound`] if there are no volumes, or [`Kind::Unavailable`] if one is not
/// served yet.
pub fn check(dir: &Path) -> Result<()> {
    let volumes = volumes(dir)?.len();
    let served = control::mounts().into_iter().flatten().count();
    if served < volumes {
        return Err(Error::new(Kind::Unavailable, format!("{served} of {volumes} volumes are served")));
    }
    Ok(())
}

/// Lists the volume sockets in `dir`.
fn volumes(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs_err::read_dir(dir).map_err(Error::from).context(format!("{} cannot be read", dir.display()))?;
    let paths = entries.map(|e| Ok(e?.path())).collect::<std::io::Result<Vec<_>>>()?;
    let volumes: Vec<_> = paths.into_iter().filter(|p| p.extension().is_some_and(|e| e == VOLUME)).collect();
    if volumes.is_empty() {
        let text = format!(
            "no volume of this pod waits in {} for a sidecar: a volume of csi.efc.io needs the attribute \
             sidecar: \"true\", and the pod needs an emptyDir called efc-sidecar mounted there",
            dir.display()
        );
        return Err(Error::new(Kind::NotFound, text));
    }
    Ok(volumes)
}

fn name_of(volume: &Path) -> String {
    volume.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// The socket of a volume's supervisor. A mount process watches it to detect a new supervisor.
pub(super) struct VolumeSocket {
    socket: PathBuf,
    stamp: Option<(u64, i64, i64)>,
}

impl VolumeSocket {
    /// Records the identity of the current socket of the volume at `mountpoint`.
    pub(super) fn new(mountpoint: &Path) -> VolumeSocket {
        let mut socket = mountpoint.as_os_str().to_os_string();
        socket.push(format!(".{VOLUME}"));
        let socket = PathBuf::from(socket);
        VolumeSocket { stamp: stamp(&socket), socket }
    }

    /// Waits until a new supervisor has replaced the socket.
    pub(super) fn wait_for_another(&self) {
        while stamp(&self.socket).is_none_or(|now| Some(now) == self.stamp) {
            std::thread::sleep(PAUSE);
        }
    }
}

/// Returns the inode number and ctime, which distinguish a socket from an earlier one at the same
/// path.
pub(super) fn stamp(socket: &Path) -> Option<(u64, i64, i64)> {
    fs_err::symlink_metadata(socket).ok().map(|m| (m.ino(), m.ctime(), m.ctime_nsec()))
}

struct Sidecar {
    /// The log level of the mount processes.
    level: String,
    /// The pidfds of the running mount processes, keyed by pid. It is `None` once shutdown has
    /// begun.
    children: Mutex<Option<BTreeMap<u32, OwnedFd>>>,
}

impl Sidecar {
    /// Sends SIGTERM to all mount processes and prevents new ones from starting.
    fn stop(&self) {
        for child in self.children.lock().take().unwrap_or_default().values() {
            // The process may have exited already.
            let _ = pidfd_send_signal(child, rustix::process::Signal::TERM);
        }
    }

    fn is_stopping(&self) -> bool {
        self.children.lock().is_none()
    }

    /// Runs and restarts the mount process of a volume until the sidecar stops.
    fn keep_serving(&self, volume: &Path) -> Result<()> {
        let mut backoff = RestartBackoff::default();
        while let Some(channel) = self.connect_to_supervisor(volume)? {
            let begun = Instant::now();
            // If the supervisor is being replaced right now, no `Serve` arrives and the loop
            // reconnects.
            let mut first = channel.receive()?;
            let certificate = first.take_if(|(message, _)| *message == Message::Certificate).and_then(|(_, file)| file);
            if certificate.is_some() {
                first = channel.receive()?;
            }
            let Some((Message::Serve { source, options }, key)) = first else { continue };
            let files = [("passwd_file", key), ("pki", certificate)];
            let Some(child) = self.start(volume, &source, options, channel, files)? else { return Ok(()) };
            let status = child.wait()?;
            if let Some(children) = &mut *self.children.lock() {
                children.remove(&child.pid);
            }
            match status {
                WaitStatus::Exited(_, 0) if self.is_stopping() => return Ok(()),
                _ if self.is_stopping() => {
                    let text = format!("volume {}: some written data was not flushed to the origin", name_of(volume));
                    return Err(Error::new(Kind::Io, text));
                }
                WaitStatus::Exited(_, 0) => info!(volume = name_of(volume), "unmounted"),
                _ => warn!(
                    volume = name_of(volume),
                    status = describe_exit(&status),
                    "the mount process is gone; starting a successor"
                ),
            }
            if !backoff.wait_before_restart(begun.elapsed()) {
                let code = if let WaitStatus::Exited(_, code) = status { code as u8 } else { 1 };
                let text = "its mount process keeps exiting immediately; see the messages above";
                return Err(Error::from_exit(code, text, Gist::default()));
            }
        }
        Ok(())
    }

    /// Connects to the volume's supervisor, retrying as needed. Returns `None` if the sidecar stops
    /// first.
    fn connect_to_supervisor(&self, volume: &Path) -> Result<Option<Channel>> {
        let address = UnixAddr::new(volume).map_err(std::io::Error::from)?;
        let begun = Instant::now();
        let mut warned = false;
        while !self.is_stopping() {
            if !warned && begun.elapsed() > WARN_AFTER {
                warned = true;
                warn!(volume = name_of(volume), "this volume has no supervisor on the node; waiting");
            }
            let fd = socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None);
            let fd = fd.map_err(std::io::Error::from)?;
            if connect(fd.as_raw_fd(), &address).is_ok() {
                return Ok(Some(Channel::new(fd)));
            }
            std::thread::sleep(PAUSE);
        }
        Ok(None)
    }

    /// Starts the mount process of a volume. Each entry of `given` passes an open file as the value
    /// of a mount option. Returns `None` if the sidecar is stopping.
    fn start(
        &self,
        volume: &Path,
        source: &str,
        mut options: Vec<String>,
        channel: Channel,
        given: [(&str, Option<OwnedFd>); 2],
    ) -> Result<Option<Spawned>> {
        let mountpoint = volume.with_extension("");
        let is_set: Vec<String> = split(&options).into_iter().map(|(name, _)| name).collect();
        // A sidecar can only write to the shared directory, so the default paths are in it.
        for (name, others) in [("staging", &[][..]), ("data_dir", &["master"])] {
            if !is_set.iter().any(|n| n == name || others.contains(&n.as_str())) {
                options.push(format!("{name}={}.{name}", escaped(&mountpoint.to_string_lossy())));
            }
        }
        let mut files = vec![channel.socket()];
        for (option, file) in &given {
            if let Some(file) = file {
                options.push(format!("{option}=/proc/self/fd/{}", CHANNEL_FD + files.len() as i32));
                files.push(file);
            }
        }
        let mut args: Vec<OsString> = ["efc", "mount", source].map(Into::into).into();
        args.extend([mountpoint.into(), "--log-level".into(), self.level.clone().into()]);
        args.extend(options.into_iter().flat_map(|o| ["-o".into(), o.into()]));
        let env = std::env::vars_os().chain([(CHANNEL_FD_VAR.into(), CHANNEL_FD.to_string().into())]);
        let mut children = self.children.lock();
        let Some(running) = &mut *children else { return Ok(None) };
        let child = spawn(&program::to_start(), args, env, &files, CHANNEL_FD, None, false)?;
        running.insert(child.pid, child.pidfd.try_clone()?);
        Ok(Some(child))
    }
}
