//! The supervisor of a mount that `efc sidecar` ([`super::sidecar`]) serves from inside a pod.
//!
//! An unprivileged container can neither open /dev/fuse nor mount. This process does both on the
//! host and sends the connection over a socket in an `emptyDir` of the pod. It also keeps the
//! descriptors and texts ([`Item`]s) that the next sidecar needs to resume the mount. Unlike an
//! ordinary supervisor, this process starts no children. When the sidecar dies, this process waits
//! for the next sidecar to connect.
//!
//! The same code supervises a *shared mount* that a trusted container serves for several pods (see
//! [`super::container`]).
//!
//! The pod is not trusted:
//!
//! - No message from the pod can start a program or name a file on the host.
//! - The number and size of the kept items are limited.
//! - Only descriptors that close without blocking are kept. Closing a file on the pod's own volume
//!   would wait for the pod.
//! - The socket is bound relative to an open directory, so the pod cannot redirect it with symbolic
//!   links.

use super::channel::{Channel, Event, FailoverHistory, Item, Message, receive_packet, wait_for_input};
use super::killed::StuckProcessDetector;
use super::manager::{Manager, in_memory};
use super::sidecar::stamp;
use super::signal::signals;
use super::{KeptItems, PAUSE_MAX, RestartBackoff, can_resume, host, is_closed, send_or_log, send_state};
use crate::kernel::{Mount, SIDECAR_SUBTYPE, SessionConfig};
use crate::shared::{SharedMountDir, UsageMonitor};
use efc_common::cli::set_process_name;
use efc_common::source::SecretRef;
use efc_common::{Error, Kind, Result};
use efc_source::options::{self, all_but};
use efc_source::spec::MountSpec;
use efc_trust::authority::{Certificate, CertificateWatcher};
use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::{
    AddressFamily, Backlog, Shutdown, SockFlag, SockType, UnixAddr, UnixCredentials, accept4, bind, getsockopt, listen,
    shutdown, socket, socketpair, sockopt,
};
use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags, fchmod, fchown, fcntl_get_seals, statx};
use rustix::net::SendFlags;
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tracing::{debug, error, info, warn};

/// The interval between checks that the volume is still mounted.
const TICK_MS: u16 = 500;
/// The mount is aborted after this long without a sidecar, because an unserved mount can keep the
/// pod from terminating. Kubelet would have restarted a failing sidecar within 5 minutes.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// How long a killed process may be stuck waiting for a sidecar before the mount is aborted. The
/// first few restarts of a container are faster than this.
const KILLED_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between checks for a renewed node certificate.
const CERTIFICATE_PAUSE: Duration = Duration::from_secs(5);
/// The maximum number of characters that are logged from a sidecar's error message.
const LOGGED_CHARS_MAX: usize = 300;
/// The maximum total length of the options in one message from a sidecar.
const OPTIONS_BYTES_MAX: usize = 4096;
/// The event kind for a sidecar that stopped on request.
const RESTART: &str = "restart";
/// The maximum total length of the texts kept for a pod.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of items kept for a pod. Each large file being written and each open but
/// unlinked file needs one.
const ITEMS_MAX: usize = 10_000;
/// The maximum size of a notification, which holds a name or a few thousand node ids.
const NOTIFICATION_BYTES_MAX: usize = 128 << 10;
/// The maximum number of notification threads for a mount. Further notifications wait.
const NOTIFICATIONS_MAX: usize = 256;

/// Creates the mount and supervises it until it is unmounted. Calls `ready` as soon as a sidecar
/// can connect to `socket`.
///
/// # Errors
/// Fails if mounting or listening fails.
pub(crate) fn run(spec: &MountSpec, socket: &Path, ready: impl FnOnce()) -> Result<()> {
    set_process_name(c"efc-supervisor");
    host::enter()?;
    let signals = signals(&[Signal::SIGTERM, Signal::SIGINT])?;
    // Only the pod can reach its emptyDir, so a socket there can be open to all users. The socket
    // of a shared mount is restricted to its owner.
    let mask = if SharedMountDir::from_mountpoint(&spec.mountpoint).is_some() {
        Mode::RWXG | Mode::RWXO
    } else {
        Mode::empty()
    };
    let (listener, device) = listen_at(socket, mask)?;
    let ours = stamp(socket);
    let mut pod = PodSupervisor::new(spec, device)?;
    pod.manager.ready();
    ready();
    pod.supervise(&listener, &signals)?;
    info!(mountpoint = %spec.mountpoint.display(), "unmounted");
    // The pod may have removed the socket, and another mount may now use its path.
    if stamp(socket) == ours {
        let _ = fs_err::remove_file(socket);
    }
    if let Some(users) = pod.users.take() {
        // An aborted mount is still in the directory tree.
        if pod.mount.is_mounted()? {
            pod.mount.unmount(true)?;
        }
        users.clean_up();
    }
    Ok(())
}

/// A mount and the state that is kept for its next sidecar.
struct PodSupervisor<'a> {
    spec: &'a MountSpec,
    /// The options that were changed at run time.
    changed: Vec<String>,
    mount: Mount,
    kept: KeptItems,
    manager: Manager,
    history: FailoverHistory,
    /// When the last sidecar stopped serving, and why.
    idle: Option<(Instant, &'static str)>,
    backoff: RestartBackoff,
    killed: StuckProcessDetector,
    /// The device number `(major, minor)` of the emptyDir. It is `None` for a shared mount, which
    /// belongs to no pod and is served by a trusted container (see [`super::container`]).
    device: Option<(u32, u32)>,
    /// The monitor that unmounts a shared mount once it is unused.
    users: Option<UsageMonitor>,
    /// The certificate that was passed to the latest sidecar.
    certificate: Option<SidecarCertificate>,
    /// The access key that was passed to the latest sidecar.
    key: Option<SidecarKey>,
    /// The socket on which the latest sidecar's kernel notifications arrive.
    notifications: Option<Arc<OwnedFd>>,
    /// The number of notifications that are being written to the kernel.
    in_flight: Arc<AtomicUsize>,
}

impl<'a> PodSupervisor<'a> {
    /// Creates the mount, or resumes it from the items that a previous supervisor stored with the
    /// service manager.
    fn new(spec: &'a MountSpec, device: (u32, u32)) -> Result<PodSupervisor<'a>> {
        let users = UsageMonitor::for_mountpoint(&spec.mountpoint)?;
        let (mut manager, kept) = Manager::of_this_process()?;
        let (mount, kept) = match kept.contains_key(&Item::Connection) {
            true => (Mount::existing(&spec.mountpoint)?, kept),
            false => create_mount(spec, &mut manager)?,
        };
        Ok(PodSupervisor {
            spec,
            changed: Vec::new(),
            mount,
            kept,
            manager,
            history: FailoverHistory::default(),
            idle: None,
            backoff: RestartBackoff::default(),
            killed: StuckProcessDetector::default(),
            device: users.is_none().then_some(device),
            users,
            certificate: None,
            key: None,
            notifications: None,
            in_flight: Arc::default(),
        })
    }

    /// Runs the event loop until the volume is unmounted.
    fn supervise(&mut self, listener: &OwnedFd, signals: &SignalFd) -> Result<()> {
        let mut channel: Option<(Channel, Instant)> = None;
        // Wait for a connected sidecar even after the unmount, because it may still be flushing.
        while channel.is_some() || !is_closed(&self.kept)? {
            let sockets = [listener.as_fd(), signals.as_fd()].into_iter();
            let sockets = sockets.chain(channel.iter().map(|(channel, _)| channel.socket().as_fd()));
            let events = wait_for_input(&Vec::from_iter(sockets), TICK_MS)?;
            let is_over =
                events.get(2) == Some(&true) && channel.as_ref().is_some_and(|(at, _)| !self.handle_message(at));
            // A new connection also ends the previous one. A dead sidecar's socket stays open as
            // long as one of its threads is stuck in the kernel.
            if (is_over || events[0])
                && let Some((last, since)) = channel.take()
            {
                while !is_over && last.has_more()? && self.handle_message(&last) {}
                drop(last);
                self.handle_disconnect(since.elapsed())?;
            }
            if events[0] {
                match self.accept_sidecar(listener) {
                    Ok(new) => channel = Some((new, Instant::now())),
                    Err(e) => warn!(error = %e, "cannot send the mount's state to a new sidecar"),
                }
            }
            if let Some(Err(e)) = self.certificate.as_mut().map(SidecarCertificate::follow) {
                debug!(error = %e, "cannot renew the sidecar's certificate; keeping the old one");
            }
            if let Some(Err(e)) = self.key.as_mut().map(SidecarKey::follow) {
                debug!(error = %e, "cannot renew the sidecar's access key; keeping the old one");
            }
            if channel.is_none() && self.idle.is_some_and(|(since, _)| since.elapsed() > IDLE_MAX) {
                error!("no sidecar has connected to serve the volume; aborting the mount");
                self.mount.abort()?;
            }
            if channel.is_some() {
                self.killed = StuckProcessDetector::default();
            } else if self.device.is_some() && self.killed.stuck_for(self.mount.device()) > KILLED_TIMEOUT {
                warn!(
                    "a killed process of the pod is waiting for the volume and no sidecar has connected; \
                     aborting the mount"
                );
                self.mount.abort()?;
            }
            if let Some(Err(e)) = self.users.as_mut().map(UsageMonitor::update_marker) {
                debug!(error = %e, "cannot determine whether the mount is in use");
            }
            // A crashed sidecar will be restarted, so keep the mount for it even if no pod uses the
            // mount. A sidecar that stopped on request is not expected back.
            let is_awaited = channel.is_some() || self.idle.is_some_and(|(_, how)| how != RESTART);
            if let Some(users) = &mut self.users
                && !is_awaited
            {
                users.check();
            }
            if events[1] && signals.read_signal().is_ok_and(|s| s.is_some()) {
                info!("received a stop signal; unmounting the volume");
                self.mount.unmount(true)?;
            }
        }
        Ok(())
    }

    /// Accepts a sidecar and sends it the source, the credentials and the state of its predecessor.
    fn accept_sidecar(&mut self, listener: &OwnedFd) -> Result<Channel> {
        let fd = accept4(listener, SockFlag::SOCK_CLOEXEC).map_err(std::io::Error::from)?;
        let channel = Channel::new(fd);
        let who = getsockopt(channel.socket(), sockopt::PeerCredentials).map_err(std::io::Error::from)?;
        let mut options = all_but(&all_but(&self.spec.option_texts, "sidecar"), "passwd_file");
        options::replace(&mut options, &self.changed);
        // The container that serves a shared mount has its own certificate.
        if let Some(dir) = &self.spec.options.trust.pki
            && self.device.is_some()
        {
            options = all_but(&options, "pki");
            let given = SidecarCertificate::new(dir, who)?;
            channel.send(&Message::Certificate, Some(given.file.as_fd()))?;
            self.certificate = Some(given);
        }
        if let SecretRef::Passwd(path) = &self.spec.options.secret {
            let mut key = SidecarKey { path: path.clone(), text: String::new(), file: private_memfd(who, "")?.into() };
            key.follow()?;
            self.key = Some(key);
        }
        let serve = Message::Serve { source: self.spec.source.clone(), options };
        channel.send(&serve, self.key.as_ref().map(|key| key.file.as_fd()))?;
        let relay = self.start_relay()?;
        send_state(&channel, &self.kept, &self.history, Some(relay.as_fd()))?;
        Ok(channel)
    }

    /// Starts relaying a sidecar's FUSE notifications to the kernel and returns the sidecar's end
    /// of the socket. The relay runs until that sidecar exits or is replaced.
    ///
    /// Writing a notification can block until the sidecar answers a pending READ. A sidecar that
    /// was killed during such a write would never answer, so it could never exit. This process
    /// therefore writes the notifications, each on its own thread.
    fn start_relay(&mut self) -> Result<OwnedFd> {
        let Some((_, Some(connection))) = self.kept.get(&Item::Connection) else {
            return Err(Error::new(Kind::Unavailable, "the volume is not mounted any more"));
        };
        let connection = Arc::new(connection.try_clone()?);
        let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
        let (ours, theirs) = pair.map_err(std::io::Error::from)?;
        let ours = Arc::new(ours);
        let in_flight = self.in_flight.clone();
        if let Some(last) = self.notifications.replace(ours.clone()) {
            // Shut the old socket down, because the pod may still have its other end open.
            shutdown(last.as_raw_fd(), Shutdown::Both).map_err(std::io::Error::from)?;
        }
        let relay = move || {
            while let Ok((message, mut fds)) = receive_packet(ours.as_fd(), NOTIFICATION_BYTES_MAX)
                && let Some(reply_socket) = fds.pop()
            {
                let connection = connection.clone();
                let done = in_flight.clone();
                let send = move || {
                    let errno = notify(&connection, &message);
                    // The sidecar may have exited.
                    let _ = reply(&reply_socket, errno);
                    // Closing may block, so close while this thread still counts against the limit.
                    drop(reply_socket);
                    done.fetch_sub(1, Relaxed);
                };
                if in_flight.fetch_add(1, Relaxed) >= NOTIFICATIONS_MAX {
                    send();
                } else if let Err(e) = std::thread::Builder::new().name("efc-notify".into()).spawn(send) {
                    in_flight.fetch_sub(1, Relaxed);
                    warn!(error = %e, "cannot spawn a thread to relay a sidecar's notification");
                }
            }
        };
        std::thread::Builder::new().name("efc-relay".into()).spawn(relay)?;
        Ok(theirs)
    }

    /// Handles one message from the sidecar. Returns `false` if the sidecar has exited or must be
    /// disconnected.
    fn handle_message(&mut self, channel: &Channel) -> bool {
        match channel.receive() {
            Ok(Some((Message::Keep { item, text }, fd))) if is_sidecar_item(item) => {
                if !self.may_keep(item, &text, fd.as_ref()) {
                    warn!(
                        ?item,
                        "the sidecar sent too much state or a descriptor that cannot be kept; disconnecting it"
                    );
                    return false;
                }
                self.manager.keep(item, &text, fd.as_ref().map(AsFd::as_fd));
                self.kept.insert(item, (text, fd));
            }
            Ok(Some((Message::Drop { item }, _))) if is_sidecar_item(item) => {
                self.manager.drop_item(item);
                self.kept.remove(&item);
            }
            Ok(Some((Message::Options(options), _))) => {
                let length: usize = options.iter().map(String::len).sum();
                if length <= OPTIONS_BYTES_MAX && options::check_live(&options).is_ok() {
                    options::replace(&mut self.changed, &options);
                }
            }
            Ok(Some((Message::Left, _))) => self.idle = Some((Instant::now(), RESTART)),
            Ok(Some((Message::Bye { code, text, .. }, _))) if code != 0 => {
                let text: String = text.unwrap_or_default().chars().take(LOGGED_CHARS_MAX).collect();
                warn!(code, text, "the sidecar cannot serve");
                return false;
            }
            Ok(Some((Message::Ready, _))) => {
                // The sidecar cannot raise the kernel's read-ahead, because that needs root. Do it
                // now, because FUSE INIT would have overwritten an earlier setting.
                self.mount.apply_read_ahead(&SessionConfig::default());
                if let Some((since, what)) = self.idle.take() {
                    self.history.count(what);
                    let event = Event::new(what, 0, since.elapsed(), "served again", 0);
                    self.history.remember(event.clone());
                    send_or_log(channel, &Message::Event(event));
                }
            }
            Ok(Some(_)) => {}
            Ok(None) => return false,
            Err(e) => {
                warn!(error = %e, "cannot read a message from the sidecar");
                return false;
            }
        }
        true
    }

    /// Returns whether the item is within the limits and safe to keep. Closing a pod's descriptor
    /// must never block, so only files in memory or in the emptyDir are accepted.
    fn may_keep(&self, item: Item, text: &str, fd: Option<&OwnedFd>) -> bool {
        let others = self.kept.iter().filter(|(kept, _)| **kept != item);
        let (count, bytes) = others.fold((0, text.len()), |(count, bytes), (_, (t, _))| (count + 1, bytes + t.len()));
        let closes = |fd: &OwnedFd| {
            // With these flags, statx does not contact the file system, which might hang.
            let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            let is_here = |s: Statx| Some((s.stx_dev_major, s.stx_dev_minor)) == self.device;
            fcntl_get_seals(fd).is_ok() || statx(fd, "", flags, StatxFlags::TYPE).is_ok_and(is_here)
        };
        count < ITEMS_MAX && bytes <= TEXT_BYTES_MAX && (self.device.is_none() || fd.is_none_or(closes))
    }

    /// Handles the loss of the sidecar. Recreates the mount if there is too little state to resume
    /// it.
    fn handle_disconnect(&mut self, uptime: Duration) -> Result<()> {
        self.idle.get_or_insert_with(|| (Instant::now(), "crash"));
        if !self.backoff.wait_before_restart(uptime) {
            std::thread::sleep(PAUSE_MAX);
        }
        if can_resume(&self.kept) || is_closed(&self.kept)? {
            return Ok(());
        }
        // The sidecar may have consumed INIT, which the kernel sends only once. Remounting is safe,
        // because no container uses the volume before it is served.
        self.mount.unmount(true)?;
        for item in self.kept.keys().filter(|item| **item != Item::Connection) {
            self.manager.drop_item(*item);
        }
        (self.mount, self.kept) = create_mount(self.spec, &mut self.manager)?;
        self.idle = None;
        Ok(())
    }
}

/// Creates a mount that no process serves yet.
fn create_mount(spec: &MountSpec, manager: &mut Manager) -> Result<(Mount, KeptItems)> {
    let keep = |fd: BorrowedFd<'_>| {
        manager.keep(Item::Connection, "", Some(fd));
        Ok(())
    };
    let mut config = crate::kernel::MountConfig::of(spec);
    if SharedMountDir::from_mountpoint(&spec.mountpoint).is_none() {
        config.subtype = SIDECAR_SUBTYPE.into();
    }
    let (mount, connection) = Mount::new(&config, keep)?;
    Ok((mount, KeptItems::from([(Item::Connection, (String::new(), Some(connection)))])))
}

/// Writes a notification to the kernel and returns the errno, or 0 on success. Messages with a
/// request id are rejected, because the sidecar must write replies itself. A message that is
/// only a thread id succeeds if that thread has been killed.
fn notify(connection: &OwnedFd, message: &[u8]) -> i32 {
    if let Ok(thread) = message.try_into() {
        return if crate::kernel::is_killed(u32::from_ne_bytes(thread)) { 0 } else { libc::ESRCH };
    }
    if message.get(8..16) != Some(&[0; 8]) {
        return nix::errno::Errno::EINVAL as i32;
    }
    crate::kernel::write_notification(connection, message)
        .map_or_else(|e| e.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}

/// Sends the result of a notification without blocking. The pod chose the descriptor, so anything
/// but a Unix socket is refused: a write to it could hang, or take effect with root's privileges.
fn reply(to: &OwnedFd, errno: i32) -> rustix::io::Result<usize> {
    if rustix::net::sockopt::socket_domain(to)? != rustix::net::AddressFamily::UNIX {
        return Err(rustix::io::Errno::INVAL);
    }
    rustix::net::send(to, &errno.to_ne_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL)
}

/// Returns whether a sidecar may store or discard this item. The connection belongs to the
/// supervisor. The items of an embedded cluster (a master and worker that the sidecar starts) are
/// useless to a successor, because that cluster exits with the sidecar's container.
fn is_sidecar_item(item: Item) -> bool {
    matches!(item, Item::Init | Item::Duplicates | Item::Sources | Item::Of(..))
}

/// Creates a memfd with `text` that only the user `who` can read.
fn private_memfd(who: UnixCredentials, text: &str) -> Result<OwnedFd> {
    let file = in_memory(text)?;
    fchmod(&file, Mode::RUSR).map_err(std::io::Error::from)?;
    let owner = (rustix::fs::Uid::from_raw(who.uid()), rustix::fs::Gid::from_raw(who.gid()));
    fchown(&file, Some(owner.0), Some(owner.1)).map_err(std::io::Error::from)?;
    Ok(file)
}

/// A copy of `passwd_file` in a file that a sidecar has open.
struct SidecarKey {
    path: String,
    text: String,
    file: File,
}

impl SidecarKey {
    fn follow(&mut self) -> Result<()> {
        let text = fs_err::read_to_string(&self.path).map_err(|e| Error::from(e).with("passwd_file", &self.path))?;
        // Spaces cover the rest of a longer key, so that one write replaces it.
        let text = format!("{text}{}", " ".repeat(self.text.len().saturating_sub(text.len())));
        if text != self.text {
            self.file.write_all_at(text.as_bytes(), 0)?;
            self.text = text;
        }
        Ok(())
    }
}

/// A copy of the node's certificate in a file that a sidecar has open. The file is rewritten when
/// the certificate is renewed.
struct SidecarCertificate {
    certificate: CertificateWatcher,
    file: File,
    last_check: Instant,
}

impl SidecarCertificate {
    fn new(dir: &Path, who: UnixCredentials) -> Result<SidecarCertificate> {
        let certificate = CertificateWatcher::new(dir)?;
        let file = private_memfd(who, &certificate.last().text())?.into();
        Ok(SidecarCertificate { certificate, file, last_check: Instant::now() })
    }

    fn follow(&mut self) -> Result<()> {
        if self.last_check.elapsed() < CERTIFICATE_PAUSE {
            return Ok(());
        }
        self.last_check = Instant::now();
        let rewrite = |new: &Certificate| {
            let text = new.text();
            self.file.set_len(text.len() as u64)?;
            Ok(self.file.write_all_at(text.as_bytes(), 0)?)
        };
        self.certificate.copy_if_changed(rewrite).map(drop)
    }
}

/// Listens on a socket at `path`, created with the umask `mask`. Also returns the device number of
/// its directory.
fn listen_at(path: &Path, mask: Mode) -> Result<(OwnedFd, (u32, u32))> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(Error::new(
            Kind::Invalid,
            format!("option `sidecar`: {} is not a valid socket path", path.display()),
        ));
    };
    let with = |e: std::io::Error| Error::from(e).with("sidecar", path.display());
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = rustix::fs::open(dir, flags, Mode::empty()).map_err(|e| with(e.into()))?;
    let bind_path = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
    match fs_err::remove_file(&bind_path) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(with(e)),
        _ => {}
    }
    let bound = || {
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
        let address = UnixAddr::new(&bind_path)?;
        // Use the umask rather than chmod, because the pod could swap the socket for a symbolic
        // link.
        let mask = rustix::process::umask(mask);
        let done = bind(fd.as_raw_fd(), &address);
        rustix::process::umask(mask);
        done.and_then(|()| listen(&fd, Backlog::new(4)?)).map(|()| fd)
    };
    let device = statx(&dir, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE).map_err(|e| with(e.into()))?;
    let listener = bound().map_err(|e| with(std::io::Error::from(e)))?;
    Ok((listener, (device.stx_dev_major, device.stx_dev_minor)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_go_only_to_unix_sockets_and_never_block() {
        assert!(reply(&tempfile::tempfile().expect("file").into(), 0).is_err());
        let (ours, _unread) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC).expect("pair");
        assert_eq!(reply(&ours, 0), Ok(4));
        assert_eq!((0..1_000_000).find_map(|_| reply(&ours, 0).err()), Some(rustix::io::Errno::AGAIN));
    }
}
