//! `efc mount --foreground --supervisor SOCKET`: serves a mount that outlives this process and its
//! container.
//!
//! A container that mounts for others, as a client of Fluid does, may be killed for its memory or
//! replaced at any time, and whoever uses the mount would get errors. So the node's service mounts
//! at a place of EFC's own that both see ([`Place`]), and keeps the mount as it does for a sidecar
//! ([`super::pod`]). This process binds it to the mountpoint and serves it. The next one goes on
//! from there.
//!
//! When this process is told to end, pods may be ending as well, and some write what matters most
//! just then. So it serves on while pods use the mount, until it is killed. When nobody uses the
//! mount any more, the service unmounts it.

use super::sidecar::{self, VOLUME};
use super::{block, node, said, signals};
use crate::cli::MountArgs;
use crate::cli::mount::Report;
use crate::control::run_dir;
use crate::embedded::default_data_dir;
use crate::kernel::{self, Mount};
use crate::options::{MountOptions, all_but, escaped};
use crate::shared::Place;
use efc_common::cli::LogArgs;
use efc_common::{Error, Kind, Result};
use efc_trust::authority::Followed;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// A connection that has ended says so at once. One that lives may have nobody to answer yet.
const DEATH_PATIENCE: Duration = Duration::from_millis(100);
/// For the mount to answer for the first time.
const ANSWER_DEADLINE: Duration = Duration::from_secs(60);
/// How often it is looked what is mounted, and after how many looks whether the mount lives.
const TICK_MS: u16 = 250;
const LOOKS: u32 = 20;
/// Where files wait that are being written, unless an option names another place. By default a
/// sidecar has them beside its socket, which is in memory here.
const STAGING: &str = "/var/tmp/efc";

/// Where the process that serves the shared mount at `mountpoint` meets the one that keeps it.
pub(super) fn socket(mountpoint: &Path) -> PathBuf {
    mountpoint.with_extension(VOLUME)
}

fn place_of(source: &str, target: &Path) -> Result<Place> {
    Ok(Place::of(source, &[kernel::place_on_host(target)?]))
}

/// Does the node keep a mount of `source` for whoever serves it at `target` next?
pub fn is_kept(source: &str, target: &Path) -> bool {
    place_of(source, target).is_ok_and(|place| Mount::existing(&place.mountpoint()).is_ok())
}

/// Serves until it is told to end and nobody uses the mount. `ready` is called when the mount
/// answers.
///
/// # Errors
/// [`Kind::Unavailable`] without a service; [`Kind::Busy`] when something else is mounted there;
/// why it cannot be served.
pub(crate) fn run(
    args: &MountArgs,
    options: &MountOptions,
    service: &Path,
    ready: impl FnOnce() + Send + 'static,
) -> Result<()> {
    if args.http.is_some() {
        let text = "--http is not possible with both --foreground and --supervisor: leave one of them out";
        return Err(Error::new(Kind::Invalid, text));
    }
    let place = place_of(&args.source, &args.mountpoint)?;
    // Two that served one connection would give out the same inode numbers. It also keeps others
    // from ending the mount.
    let _alone = match place.take()? {
        Some(alone) => alone,
        None => {
            info!("the mount is still served by another process, or is being ended; waiting");
            place.wait()?
        }
    };
    let certificate = Copied::of(options, &place)?;
    if !is_alive(&place) {
        start(args, options, &place, service, certificate.as_ref()).inspect_err(|_| {
            // Nobody would clear it away.
            let _ = std::fs::remove_dir_all(place.certificate());
        })?;
    }
    // Before there is another thread: it would get them.
    block(&[Signal::SIGTERM, Signal::SIGINT])?;
    let binding =
        Arc::new(Binding { target: args.mountpoint.clone(), kept: place.mountpoint(), ends: Mutex::default() });
    let bound = binding.clone();
    std::thread::Builder::new().name("efc-bind".into()).spawn(move || {
        if let Err(e) = bound.keep(ready, certificate) {
            // The container is started again, and its log is where people look.
            eprintln!("efc: {e}");
            std::process::exit(e.kind().exit_code().into());
        }
    })?;
    sidecar::run(place.dir(), &args.log, || {
        binding.end();
        !place.is_used()
    })
}

fn is_alive(place: &Place) -> bool {
    let asked = Mount::existing(&place.mountpoint()).map(|kept| kept.answers(DEATH_PATIENCE));
    asked.is_ok_and(|said| !said.is_err_and(|e| e.is(Kind::Unavailable)))
}

/// The certificate of this container, where the service finds it as well.
struct Copied {
    own: Followed,
    to: PathBuf,
}

impl Copied {
    /// None if there is no certificate, or the service sees it where it is.
    fn of(options: &MountOptions, place: &Place) -> Result<Option<Copied>> {
        let Some(dir) = options.trust.pki.as_ref().filter(|dir| !dir.starts_with(run_dir())) else { return Ok(None) };
        let copied = Copied { own: Followed::new(dir)?, to: place.certificate() };
        copied.own.last().write(&copied.to)?;
        Ok(Some(copied))
    }

    fn renew(&mut self) {
        let to = &self.to;
        if let Err(e) = self.own.follow(|new| new.write(to)) {
            warn!(error = %e, "the mount keeps its certificate");
        }
    }
}

fn start(
    args: &MountArgs,
    options: &MountOptions,
    place: &Place,
    service: &Path,
    certificate: Option<&Copied>,
) -> Result<()> {
    let mountpoint = place.mountpoint();
    if Mount::existing(&mountpoint).is_err() {
        std::fs::create_dir_all(&mountpoint).map_err(|e| Error::from(e).with("path", mountpoint.display()))?;
    }
    // Options of the user come later, and count.
    let mut all = vec![format!("staging={STAGING}")];
    if options.masters.is_empty() {
        all.push(format!("data_dir={}", escaped(&default_data_dir(&args.mountpoint).to_string_lossy())));
    }
    all.push(format!("known_as={}", escaped(&args.mountpoint.to_string_lossy())));
    match certificate {
        None => all.extend(args.options.iter().cloned()),
        Some(copied) => {
            all.extend(all_but(&args.options, "pki"));
            all.push(format!("pki={}", escaped(&copied.to.to_string_lossy())));
        }
    }
    all.push(format!("sidecar={}", escaped(&socket(&mountpoint).to_string_lossy())));
    let log = LogArgs { log_file: None, ..args.log.clone() };
    let args = MountArgs { mountpoint, options: all, foreground: false, memory_limit: None, log, ..args.clone() };
    match node::mount(service, &args)? {
        Report::Ready { .. } => Ok(()),
        Report::Failed { code, message } => Err(said(code, Some(message))),
    }
}

/// Shows at its mountpoint what the node keeps at a place of its own.
struct Binding {
    target: PathBuf,
    kept: PathBuf,
    ends: Mutex<bool>,
}

impl Binding {
    /// Binds it as soon as it answers, and again when somebody has unmounted it, until
    /// [`Binding::end`].
    fn keep(&self, ready: impl FnOnce(), mut certificate: Option<Copied>) -> Result<()> {
        Mount::existing(&self.kept)?.answers(ANSWER_DEADLINE)?;
        let mut ready = Some(ready);
        for look in 1_u32.. {
            let none = || Error::new(Kind::Unavailable, "the node does not keep the mount any more");
            let kept = kernel::mounted_at(&self.kept)?.ok_or_else(none)?;
            {
                let ends = self.ends.lock();
                if *ends {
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
            if look % LOOKS == 0 {
                certificate.iter_mut().for_each(Copied::renew);
                if let Err(e) = Mount::existing(&self.kept)?.answers(DEATH_PATIENCE)
                    && e.is(Kind::Unavailable)
                {
                    return Err(e);
                }
            }
            std::thread::sleep(Duration::from_millis(TICK_MS.into()));
        }
        Ok(())
    }

    /// Unmounts it for those who come. Pods that have it keep it.
    fn end(&self) {
        let mut ends = self.ends.lock();
        *ends = true;
        let [at, kept] = [&self.target, &self.kept].map(|path| kernel::mounted_at(path).unwrap_or(None));
        if kept.is_some()
            && at == kept
            && let Err(e) = Mount::existing(&self.target).and_then(|there| there.unmount(true))
        {
            // Fluid unmounts it as well.
            info!(error = %e, "not unmounted");
        }
    }
}

/// Unmounts below `top` what the containers of dead clients have left, until SIGTERM or SIGINT.
///
/// Fluid gives the client of a CacheRuntime its mountpoint as a volume. No container runtime starts
/// a container with a volume that does not answer, so the next client could not come while the
/// mount of the last one is there. Pods that have the mount keep it.
///
/// # Errors
/// When the mounts cannot be read.
pub fn clear_mounts(top: &Path) -> Result<()> {
    let end = signals(&[Signal::SIGTERM, Signal::SIGINT])?;
    let watched: Arc<Mutex<BTreeSet<PathBuf>>> = Arc::default();
    loop {
        let all = kernel::efc_mounts()?;
        for mount in left_below(top, &all) {
            let place = all.iter().filter(|m| m.device() == mount.device()).find_map(|m| Place::at(m.mountpoint()));
            let Some(place) = place else {
                if mount.answers(DEATH_PATIENCE).is_err_and(|e| e.is(Kind::Unavailable)) {
                    clear(mount);
                }
                continue;
            };
            if !watched.lock().insert(place.dir().into()) {
                continue;
            }
            let (top, device, watched) = (top.to_path_buf(), mount.device(), watched.clone());
            // It wakes at the moment in which the client dies. The next container may be started
            // right after that.
            std::thread::Builder::new().name("efc-wait".into()).spawn(move || {
                if let Ok(Some(_alone)) = place.wait_for_end() {
                    let all = kernel::efc_mounts().unwrap_or_default();
                    left_below(&top, &all).filter(|m| m.device() == device).for_each(clear);
                }
                watched.lock().remove(place.dir());
            })?;
        }
        let mut fds = [PollFd::new(end.as_fd(), PollFlags::POLLIN)];
        if poll(&mut fds, PollTimeout::from(TICK_MS)).is_ok_and(|n| n > 0) {
            return Ok(());
        }
    }
}

fn left_below<'a>(top: &'a Path, all: &'a [Mount]) -> impl Iterator<Item = &'a Mount> {
    all.iter().filter(move |m| m.mountpoint().starts_with(top) && Place::at(m.mountpoint()).is_none())
}

fn clear(mount: &Mount) {
    match mount.unmount(true) {
        Ok(_) => info!(mountpoint = %mount.mountpoint().display(), "its client is gone; unmounted"),
        Err(e) => warn!(error = %e, "what a dead client has left cannot be unmounted"),
    }
}
