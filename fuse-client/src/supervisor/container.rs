//! Implements `efc mount --foreground --supervisor SOCKET`, which serves a mount that outlives this
//! process and its container.
//!
//! A container that provides a mount to other pods can be OOM-killed or replaced at any time. One
//! example is the client container of Fluid, a Kubernetes operator. To shield the mount's users
//! from errors, a service on the host (the node supervisor, `efc supervisor`) creates the mount.
//! The mount is in a private directory that the container can also see ([`SharedMountDir`]).
//!
//! The node supervisor starts a separate supervisor for the mount ([`super::pod`]), which keeps the
//! FUSE connection and the mount's state. The process in the container serves the mount and
//! bind-mounts it at the requested mount point. The next container resumes where this one stopped.
//!
//! When this process gets a stop signal, pods may be stopping too, and some write their most
//! important data just then. The process therefore keeps serving until no pod uses the mount,
//! unless it is killed first. The mount's own supervisor then unmounts it.

use super::channel::wait_for_input;
use super::node::NodeSupervisor;
use super::sidecar::{self, VOLUME};
use super::signal::{block, signals};
use crate::dirs::run_dir;
use crate::kernel::{self, Mount};
use crate::shared::SharedMountDir;
use efc_common::{Error, Kind, Result};
use efc_source::dirs::default_data_dir;
use efc_source::options::{MountOptions, all_but, escaped};
use efc_source::spec::MountSpec;
use efc_trust::authority::CertificateWatcher;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// How long to wait when checking for a dead mount. A dead mount returns an error immediately. A
/// timeout means that the mount is alive, even if no process serves it yet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the mount may take to answer its first request.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks of the mount table.
const TICK_MS: u16 = 250;
/// The number of ticks between checks of the connection and the certificate.
const TICKS_PER_PROBE: u32 = 20;
/// The default directory for written data that has not been flushed yet. [`sidecar::run`] would
/// otherwise store that data next to the supervisor's socket, which is on a memory file system.
const STAGING: &str = "/var/lib/efc/staging";

/// Returns the socket on which the supervisor of the shared mount at `mountpoint` listens.
pub(super) fn socket(mountpoint: &Path) -> PathBuf {
    mountpoint.with_extension(VOLUME)
}

fn shared_dir(source: &str, target: &Path) -> Result<SharedMountDir> {
    Ok(SharedMountDir::for_source(source, &[kernel::location_on_host(target)?]))
}

/// Returns whether the host keeps a mount of `source` for the next process that serves `target`.
pub fn is_kept(source: &str, target: &Path) -> bool {
    shared_dir(source, target).is_ok_and(|shared| Mount::existing(&shared.mountpoint()).is_ok())
}

/// Serves the mount until a stop signal has arrived and the mount is unused. Calls `ready` when the
/// mount first responds.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if no node supervisor listens at `service`, or the reason why
/// serving failed. Exits the process if the bind mount fails, for example because something else
/// is mounted at the mount point.
pub(crate) fn run(spec: &MountSpec, service: &Path, ready: impl FnOnce() + Send + 'static) -> Result<()> {
    if spec.http.is_some() {
        let text = "--http cannot be combined with both --foreground and --supervisor: remove one of them";
        return Err(Error::new(Kind::Invalid, text));
    }
    let shared = shared_dir(&spec.source, &spec.mountpoint)?;
    // Two processes that served one connection would assign conflicting inode numbers. The lock
    // also keeps the supervisor from unmounting.
    let _alone = match shared.try_acquire()? {
        Some(alone) => alone,
        None => {
            info!("the mount is still served by another process, or is being unmounted; waiting");
            shared.acquire()?
        }
    };
    let certificate = CertificateCopy::create(&spec.options, &shared)?;
    if !is_alive(&shared) {
        start(spec, &shared, service, certificate.as_ref()).inspect_err(|_| {
            // There is no supervisor that would remove the copy.
            let _ = fs_err::remove_dir_all(shared.certificate());
        })?;
    }
    // Block the signals before spawning a thread, which would otherwise receive them.
    block(&[Signal::SIGTERM, Signal::SIGINT])?;
    let binding =
        Arc::new(Binding { target: spec.mountpoint.clone(), kept: shared.mountpoint(), stopped: Mutex::default() });
    let bound = binding.clone();
    std::thread::Builder::new().name("efc-bind".into()).spawn(move || {
        if let Err(e) = bound.maintain(ready, certificate) {
            // Exit so that the container restarts, and print the error to its log.
            eprintln!("efc: {e}");
            std::process::exit(e.kind().exit_code().into());
        }
    })?;
    sidecar::run(shared.dir(), &spec.log, || {
        binding.stop();
        !shared.is_used()
    })
}

fn is_alive(shared: &SharedMountDir) -> bool {
    let probed = Mount::existing(&shared.mountpoint()).map(|kept| kept.probe(PROBE_TIMEOUT));
    probed.is_ok_and(|result| !result.is_err_and(|e| e.is(Kind::Unavailable)))
}

/// A copy of this container's certificate in a directory that the supervisor can also read.
struct CertificateCopy {
    own: CertificateWatcher,
    to: PathBuf,
}

impl CertificateCopy {
    /// Copies the certificate. Returns `None` if there is none or the supervisor can already read
    /// it.
    fn create(options: &MountOptions, shared: &SharedMountDir) -> Result<Option<CertificateCopy>> {
        let Some(dir) = options.trust.pki.as_ref().filter(|dir| !dir.starts_with(run_dir())) else { return Ok(None) };
        let copied = CertificateCopy { own: CertificateWatcher::new(dir)?, to: shared.certificate() };
        copied.own.last().write(&copied.to)?;
        Ok(Some(copied))
    }

    fn renew(&mut self) {
        let to = &self.to;
        if let Err(e) = self.own.copy_if_changed(|new| new.write(to)) {
            warn!(error = %e, "cannot renew the mount's certificate; keeping the old one");
        }
    }
}

/// Requests a new mount from the node supervisor at `service`.
fn start(
    spec: &MountSpec,
    shared: &SharedMountDir,
    service: &Path,
    certificate: Option<&CertificateCopy>,
) -> Result<()> {
    let mountpoint = shared.mountpoint();
    if Mount::existing(&mountpoint).is_err() {
        fs_err::create_dir_all(&mountpoint)?;
    }
    // The user's options come after these defaults and override them.
    let mut all = vec![format!("staging={STAGING}")];
    if spec.options.masters.is_empty() {
        all.push(format!("data_dir={}", escaped(&default_data_dir(&spec.mountpoint).to_string_lossy())));
    }
    all.push(format!("known_as={}", escaped(&spec.mountpoint.to_string_lossy())));
    match certificate {
        None => all.extend(spec.option_texts.iter().cloned()),
        Some(copied) => {
            all.extend(all_but(&spec.option_texts, "pki"));
            all.push(format!("pki={}", escaped(&copied.to.to_string_lossy())));
        }
    }
    all.push(format!("sidecar={}", escaped(&socket(&mountpoint).to_string_lossy())));
    let mut kept = spec.moved_to(&mountpoint, &all)?;
    kept.log.log_file = None;
    NodeSupervisor { socket: service.into(), memory_limit: None }.mount(&kept)
}

/// The bind mount of the supervisor's private mount (`kept`) at the requested mount point
/// (`target`).
struct Binding {
    target: PathBuf,
    kept: PathBuf,
    stopped: Mutex<bool>,
}

impl Binding {
    /// Creates the bind mount once the mount responds, and recreates it whenever it is unmounted,
    /// until [`Binding::stop`] is called.
    fn maintain(&self, ready: impl FnOnce(), mut certificate: Option<CertificateCopy>) -> Result<()> {
        Mount::existing(&self.kept)?.probe(READY_TIMEOUT)?;
        let mut ready = Some(ready);
        for tick in 1_u32.. {
            let none = || Error::new(Kind::Unavailable, "the node supervisor no longer keeps the mount");
            let kept = kernel::mounted_at(&self.kept)?.ok_or_else(none)?;
            {
                let stopped = self.stopped.lock();
                if *stopped {
                    break;
                }
                if kernel::mounted_at(&self.target)? != Some(kept) {
                    kernel::check(&self.target)?;
                    mount(Some(&self.kept), &self.target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                        .map_err(|e| Error::from(std::io::Error::from(e)).with("mountpoint", self.target.display()))?;
                }
            }
            if let Some(ready) = ready.take() {
                ready();
            }
            if tick % TICKS_PER_PROBE == 0 {
                if let Some(certificate) = &mut certificate {
                    certificate.renew();
                }
                if let Err(e) = Mount::existing(&self.kept)?.probe(PROBE_TIMEOUT)
                    && e.is(Kind::Unavailable)
                {
                    return Err(e);
                }
            }
            std::thread::sleep(Duration::from_millis(TICK_MS.into()));
        }
        Ok(())
    }

    /// Removes the bind mount so that no new pod can use it. Running pods are unaffected.
    fn stop(&self) {
        let mut stopped = self.stopped.lock();
        *stopped = true;
        let [at, kept] = [&self.target, &self.kept].map(|path| kernel::mounted_at(path).unwrap_or(None));
        if kept.is_some()
            && at == kept
            && let Err(e) = Mount::existing(&self.target).and_then(|there| there.unmount(true))
        {
            // Fluid also unmounts the target and may have done so first.
            info!(error = %e, "cannot remove the bind mount");
        }
    }
}

/// Unmounts the mounts that dead client containers leave below `top`, until SIGTERM or SIGINT.
///
/// When Fluid runs EFC as a CacheRuntime resource, the mount point is a volume of the client
/// container. Container runtimes cannot start a container whose volume does not respond, so the old
/// mount would block the next client. Pods that already use the mount are unaffected.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn clear_mounts(top: &Path) -> Result<()> {
    let end = signals(&[Signal::SIGTERM, Signal::SIGINT])?;
    let watched: Arc<Mutex<BTreeSet<PathBuf>>> = Arc::default();
    loop {
        let all = kernel::efc_mounts()?;
        for mount in client_mounts_below(top, &all) {
            let shared = all
                .iter()
                .filter(|m| m.device() == mount.device())
                .find_map(|m| SharedMountDir::from_mountpoint(m.mountpoint()));
            let Some(shared) = shared else {
                if mount.probe(PROBE_TIMEOUT).is_err_and(|e| e.is(Kind::Unavailable)) {
                    clear(mount);
                }
                continue;
            };
            if !watched.lock().insert(shared.dir().into()) {
                continue;
            }
            let top = top.to_path_buf();
            let device = mount.device();
            let watched = watched.clone();
            // The client holds the mount's lock for as long as it lives, so this thread wakes as
            // soon as the client dies. Polling would be too slow, because the next container may
            // start immediately.
            std::thread::Builder::new().name("efc-wait".into()).spawn(move || {
                if let Ok(Some(_alone)) = shared.acquire_if_exists() {
                    let all = kernel::efc_mounts().unwrap_or_default();
                    for mount in client_mounts_below(&top, &all).filter(|m| m.device() == device) {
                        clear(mount);
                    }
                }
                watched.lock().remove(shared.dir());
            })?;
        }
        if wait_for_input(&[end.as_fd()], TICK_MS).is_ok_and(|events| events[0]) {
            return Ok(());
        }
    }
}

fn client_mounts_below<'a>(top: &'a Path, all: &'a [Mount]) -> impl Iterator<Item = &'a Mount> {
    all.iter()
        .filter(move |m| m.mountpoint().starts_with(top) && SharedMountDir::from_mountpoint(m.mountpoint()).is_none())
}

fn clear(mount: &Mount) {
    match mount.unmount(true) {
        Ok(_) => info!(mountpoint = %mount.mountpoint().display(), "unmounted the mount of a dead client"),
        Err(e) => warn!(error = %e, "cannot unmount the mount of a dead client"),
    }
}
