//! A FUSE session, which ties together a connection, the threads that read its requests, and the
//! file system that answers them.
//!
//! The mount process creates a session with [`Session::start`] for a new mount, or with
//! [`super::adopt`] for a running one. It calls [`Session::drain`] before it hands the mount over
//! to another process (the successor).
//!
//! All threads share one open /dev/fuse file, which must never be cloned with `FUSE_DEV_IOC_CLONE`.
//! A clone would close when the process dies, and the requests read through it would fail. The
//! original file stays open in the supervisor (the process that restarts a crashed mount process),
//! so a successor can answer the requests that were read through it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use efc_common::{Error, Kind, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::FileSystem;
use super::adapter::Adapter;
use super::buffers;
use super::conn::Conn;
use super::init::{InitRecord, InitRequest};
use super::notify::Notifier;
use super::readers::Readers;
use super::relay::NotifyRelay;
use super::requests::{RequestLog, Unanswered};

/// How long the kernel may take to send INIT after mounting.
const INIT_TIMEOUT_MS: u16 = 10_000;
/// The capacity of the notification queue.
const NOTIFY_QUEUE: usize = 1024;

/// The settings of a FUSE session.
#[derive(Debug, Clone)]
pub struct SessionConfig {
    /// The number of threads that read requests. They also answer those that need no wait.
    pub threads: usize,
    /// If set, the mount's read-ahead is raised to this many KiB through `/sys/class/bdi` after
    /// mounting. It is never lowered.
    pub bdi_read_ahead_kb: Option<u32>,
    /// The maximum number of background requests, such as read-ahead, in flight.
    pub max_background: u16,
    /// Whether the file system may answer OPEN with ENOSYS, as read-only mounts do.
    pub no_open: bool,
    /// Whether the file system may name backing files. The mount then counts as a stacked one.
    pub passthrough: bool,
    /// Whether the file system handles advisory locks. If not, the kernel enforces them on this
    /// host only.
    pub locks: bool,
    /// Whether the mount has `default_permissions`. The kernel then checks permissions itself and
    /// allows idmapped mounts for containers.
    pub default_permissions: bool,
    /// Whether the kernel also enforces ACLs. It then leaves the umask to the file system.
    pub acls: bool,
    /// Whether each request must state its caller's ids, which rules out idmapped mounts.
    pub needs_ids: bool,
    /// Set if this process runs in a container, and a process outside created the mount. The
    /// outside process then sends the notifications to the kernel. Requests carry pids from outside
    /// the container, so callers cannot be looked up in `/proc`.
    pub relay: Option<NotifyRelay>,
    /// Whether to decline the features that the kernel has gained since Linux 5.10.
    pub baseline: bool,
    /// Whether umount(2) waits for [`Session::allow_unmount`]. The kernel waits only if the mount
    /// has a block device (see [`super::MountConfig::block_scratch`]).
    pub delays_unmount: bool,
}

impl Default for SessionConfig {
    fn default() -> Self {
        SessionConfig {
            threads: efc_source::options::default_threads(),
            // The kernel takes any read that is larger than this for the start of a stream, and
            // triples it. It must therefore exceed an unaligned read of `st_blksize`.
            bdi_read_ahead_kb: Some(2048),
            max_background: 256,
            no_open: true,
            passthrough: false,
            locks: false,
            default_permissions: false,
            acls: false,
            needs_ids: false,
            relay: None,
            baseline: false,
            delays_unmount: false,
        }
    }
}

/// The reason why a session ended without being drained or dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// The mount was unmounted or aborted, by this process or another.
    Unmounted,
    /// The request threads failed.
    Failed(String),
}

/// The result of [`Session::drain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// The number of requests that were not answered in time. The successor repeats them.
    pub left: u64,
    /// How long the drain took.
    pub took: Duration,
}

/// A running FUSE session. Dropping it stops its threads and closes its descriptor. The kernel then
/// aborts the connection unless another process has it open.
pub struct Session {
    conn: Arc<Conn>,
    record: InitRecord,
    adopted: bool,
    readers: Mutex<Option<Readers>>,
    stopping: Arc<AtomicBool>,
    /// The thread that watches for killed callers.
    watcher: Option<JoinHandle<()>>,
    notifier: Arc<Notifier>,
}

impl Session {
    /// Returns the mount's device number as `(major, minor)`, if it is known.
    pub fn device(&self) -> Option<(u32, u32)> {
        self.record.device
    }

    /// Returns whether a thread that has sent a request has received a fatal signal.
    pub fn is_killed(&self, thread: u32) -> bool {
        self.conn.is_killed(thread)
    }

    /// Waits for INIT and starts serving a new mount. `fd` is the mount's /dev/fuse descriptor,
    /// and `device` its number as `(major, minor)`.
    ///
    /// # Errors
    /// Returns [`Kind::Timeout`] if INIT does not arrive, [`Kind::Unsupported`] if the handshake
    /// fails, or the error of a failed system call.
    pub fn start(
        fs: Arc<dyn FileSystem>,
        fd: OwnedFd,
        device: (u32, u32),
        config: &SessionConfig,
    ) -> Result<Arc<Session>> {
        wait_readable(fd.as_fd())?;
        let for_fuser = fd.try_clone().map_err(Error::from)?;
        let log = RequestLog::new(config.threads, &Unanswered::new())?;
        let conn = Arc::new(Conn::new(fd, log, fs.duplicates(), config.relay.clone()));
        let (session, mut record) = handshake(&fs, &conn, config, for_fuser)?;
        record.device = Some(device);
        conn.delay_unmount(config.delays_unmount);
        Self::serve(fs, conn, record, false, session)
    }

    /// Starts serving a new or adopted connection once `fuser` has completed its handshake.
    pub(super) fn serve(
        fs: Arc<dyn FileSystem>,
        conn: Arc<Conn>,
        record: InitRecord,
        adopted: bool,
        session: fuser::Session<Adapter>,
    ) -> Result<Arc<Session>> {
        conn.requests.set_recording(!record.has_resend());
        let notifier = Arc::new(Notifier::start(conn.clone(), &record, NOTIFY_QUEUE)?);
        let abi = (record.abi_major, record.abi_minor);
        tracing::info!(?abi, adopted, max_readahead = record.max_readahead, "kernel session is up");
        let watched = conn.clone();
        let sender = notifier.clone();
        let served = fs.clone();
        let watch = move || watched.interrupts.watch(&watched, &*served, &sender);
        let watcher = std::thread::Builder::new().name("efc-interrupts".into()).spawn(watch)?;
        let this = Arc::new(Session {
            conn,
            record,
            adopted,
            readers: Mutex::new(None),
            stopping: Arc::new(AtomicBool::new(false)),
            watcher: Some(watcher),
            notifier,
        });
        fs.attach(&this);
        this.start_readers(session)?;
        Ok(this)
    }

    fn start_readers(&self, session: fuser::Session<Adapter>) -> Result<()> {
        let stopping = self.stopping.clone();
        let conn = self.conn.clone();
        let ended = move |verdict: io::Result<()>| {
            if stopping.load(SeqCst) {
                return;
            }
            conn.close();
            let why = match verdict {
                Ok(()) => Ended::Unmounted,
                Err(e) => Ended::Failed(e.to_string()),
            };
            conn.ended.send_replace(Some(why));
        };
        buffers::lend(&self.conn.requests.inboxes, || {
            *self.readers.lock() = Some(Readers::start(session, ended)?);
            Ok(())
        })
    }

    /// Returns whether this process took the connection over from another one.
    pub fn is_adopted(&self) -> bool {
        self.adopted
    }

    /// Returns the result of the handshake in the form that a successor needs.
    pub fn init_record(&self) -> &InitRecord {
        &self.record
    }

    /// Returns the connection's descriptor for a successor or supervisor. Copies must be
    /// close-on-exec.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.conn.fd().as_fd()
    }

    /// Returns the file that holds the unanswered requests for a successor. There is none if the
    /// kernel can resend them.
    pub fn request_log(&self) -> Option<BorrowedFd<'_>> {
        (!self.record.has_resend()).then(|| self.conn.requests.fd())
    }

    /// Returns the number of requests accepted so far. A growing count shows that the mount is in
    /// use.
    pub fn total_requests(&self) -> u64 {
        self.conn.total_requests()
    }

    /// Returns the sender of this mount's kernel notifications.
    pub fn notifier(&self) -> &Notifier {
        &self.notifier
    }

    /// Returns a channel that becomes `Some` when the mount is unmounted or aborted, or the session
    /// fails. Draining or dropping the session does not set it.
    pub fn ended(&self) -> watch::Receiver<Option<Ended>> {
        self.conn.ended.subscribe()
    }

    /// Lets a current or future umount(2) return (see [`SessionConfig::delays_unmount`]).
    pub fn allow_unmount(&self) {
        self.conn.delay_unmount(false);
    }

    /// Waits for the changes whose callers were killed. They do not keep the mount busy.
    ///
    /// The wait has a limit, because a hard mount would retry them for as long as its server is
    /// down. No caller has been told that they succeeded.
    pub async fn finish_abandoned_changes(&self) {
        const TIMEOUT: Duration = Duration::from_secs(120);
        let begun = Instant::now();
        while self.conn.interrupts.has_abandoned_change() {
            if begun.elapsed() > TIMEOUT {
                return tracing::warn!("giving up the changes of killed processes, because the origin does not answer");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops accepting requests and blocks for up to `timeout` until the in-flight ones are
    /// answered.
    ///
    /// Afterwards, this process sends nothing more to the kernel, and late replies are discarded.
    /// It is then safe to save state and start a successor.
    ///
    /// # Errors
    /// Fails if the threads cannot be stopped. The session then keeps serving.
    pub fn drain(&self, timeout: Duration) -> Result<Drained> {
        let begun = Instant::now();
        self.conn.start_draining();
        if let Err(e) = self.stop_readers(timeout) {
            self.conn.serve_again();
            self.stopping.store(false, SeqCst);
            return Err(e);
        }
        let rest = timeout.saturating_sub(begun.elapsed());
        self.conn.wait_idle(rest);
        self.conn.close();
        Ok(Drained { left: self.conn.in_flight(), took: begun.elapsed() })
    }

    fn stop_readers(&self, timeout: Duration) -> Result<bool> {
        self.stopping.store(true, SeqCst);
        let mut slot = self.readers.lock();
        let Some(mut readers) = slot.take() else { return Ok(true) };
        match readers.stop(timeout) {
            Ok(all) => Ok(all),
            Err(e) => {
                *slot = Some(readers);
                Err(e)
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.conn.start_draining();
        self.conn.delay_unmount(false);
        match self.stop_readers(Duration::from_secs(2)) {
            Ok(true) => {}
            Ok(false) => tracing::warn!("a FUSE request thread is still busy while its session is closed"),
            Err(e) => tracing::error!(error = %e, "FUSE request threads could not be stopped"),
        }
        self.conn.close();
        // The watcher itself drops the session if an operation that it started had the last use.
        let watcher = self.watcher.take().filter(|w| w.thread().id() != std::thread::current().id());
        if watcher.is_some_and(|watcher| watcher.join().is_err()) {
            tracing::error!("the thread that watches for killed callers panicked");
        }
    }
}

/// Lets `fuser` reply to the INIT request that is pending on `fd`.
pub(super) fn handshake(
    fs: &Arc<dyn FileSystem>,
    conn: &Arc<Conn>,
    config: &SessionConfig,
    fd: OwnedFd,
) -> Result<(fuser::Session<Adapter>, InitRecord)> {
    let agreed = Arc::new(Mutex::new(None));
    let adapter = Adapter {
        fs: fs.clone(),
        conn: conn.clone(),
        want: InitRequest::new(config),
        agreed: agreed.clone(),
        sees_callers: config.relay.is_none(),
    };
    let mut threads = fuser::Config::default();
    // Never set `clone_fd` (see the module docs). The kernel already restricts access according to
    // `allow_other`, so `fuser` need not check again.
    threads.n_threads = Some(config.threads);
    threads.acl = fuser::SessionACL::All;
    if config.default_permissions {
        threads.mount_options.push(fuser::MountOption::DefaultPermissions);
    }
    let session = fuser::Session::from_fd(adapter, fd, threads.acl, threads)
        .map_err(|e| Error::new(Kind::Unsupported, "the FUSE handshake failed").caused_by(e))?;
    let record = agreed.lock().take();
    let record = record.ok_or_else(|| Error::new(Kind::Io, "the FUSE handshake finished without a result"))?;
    Ok((session, record))
}

/// Waits for INIT to arrive, because `fuser` would read it without a timeout.
fn wait_readable(fd: BorrowedFd<'_>) -> Result<()> {
    let mut fds = [PollFd::new(fd, PollFlags::POLLIN)];
    loop {
        match poll(&mut fds, PollTimeout::from(INIT_TIMEOUT_MS)) {
            Ok(0) => return Err(Error::new(Kind::Timeout, "the kernel sent no INIT request on the FUSE fd")),
            Ok(_) => return Ok(()),
            Err(nix::errno::Errno::EINTR) => {}
            Err(e) => return Err(io::Error::from(e).into()),
        }
    }
}
