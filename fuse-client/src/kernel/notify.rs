//! Sends the notifications with which the file system invalidates the kernel's caches.
//!
//! A notification may wait for a page or directory lock that an in-flight request holds, so sending
//! it from a request thread could deadlock. Notifications therefore go through a bounded queue to a
//! dedicated thread, which sends them in order. If that thread blocks while a caller is waiting,
//! another thread takes over the queue.
//!
//! For the layouts, see `enum fuse_notify_code` and `struct fuse_notify_*_out` in
//! `include/uapi/linux/fuse.h`.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use efc_vfs::{Abilities, Notification};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::conn::{Conn, is_gone};
use super::encode::{Sink, StackBuf};
use super::init::{InitRecord, page_bytes};

const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const PRUNE: i32 = 9;

/// `FUSE_EXPIRE_ONLY`, a flag of INVAL_ENTRY.
const EXPIRE_ONLY: u32 = 1;

/// The first minor protocol version that supports PRUNE.
pub(super) const PRUNE_ABI_MINOR: u32 = 45;

/// The maximum number of sender threads. Additional threads exist only while others are blocked.
const THREADS_MAX: usize = 32;
/// How long a caller waits before it starts another thread, if all threads are blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(50);
/// How long dropping a notifier waits for its threads to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel's response to a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotifyOutcome {
    /// The kernel applied the notification.
    Done,
    /// The kernel does not have the node or name cached, so there was nothing to do.
    Unknown,
}

struct Job {
    notification: Notification,
    done: Option<oneshot::Sender<Result<NotifyOutcome>>>,
}

/// The state shared by the sender threads.
struct SenderPool {
    conn: Arc<Conn>,
    queue: Mutex<mpsc::Receiver<Job>>,
    threads: AtomicUsize,
    /// The number of threads that are waiting for a job.
    idle: AtomicUsize,
}

/// Sends the notifications of one mount from background threads. It can be called from any thread.
pub struct Notifier {
    queue: Option<mpsc::Sender<Job>>,
    sending: Arc<SenderPool>,
    /// Each thread owns a clone, so `stopped` disconnects when the last thread exits.
    running: Option<std::sync::mpsc::Sender<()>>,
    stopped: Mutex<std::sync::mpsc::Receiver<()>>,
    abilities: Abilities,
    prune: bool,
}

impl Notifier {
    /// Creates a notifier that queues up to `queue` notifications, and starts its first thread.
    pub(super) fn start(conn: Arc<Conn>, record: &InitRecord, queue: usize) -> Result<Notifier> {
        let (tx, rx) = mpsc::channel(queue.max(1));
        let (running, stopped) = std::sync::mpsc::channel();
        let notifier = Notifier {
            queue: Some(tx),
            sending: Arc::new(SenderPool { conn, queue: Mutex::new(rx), threads: 0.into(), idle: 0.into() }),
            running: Some(running),
            stopped: Mutex::new(stopped),
            abilities: Abilities {
                expires_names: record.granted & fuser::InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0,
                maps_direct_files: record.granted & fuser::InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP.bits() != 0,
                page_bytes: page_bytes(),
            },
            prune: record.abi_minor >= PRUNE_ABI_MINOR,
        };
        notifier.start_thread()?;
        Ok(notifier)
    }

    fn start_thread(&self) -> Result<()> {
        let sending = self.sending.clone();
        let running = self.running.clone();
        sending.threads.fetch_add(1, Relaxed);
        let started = std::thread::Builder::new().name("efc-notify".into()).spawn(move || {
            sending.run();
            sending.threads.fetch_sub(1, Relaxed);
            drop(running);
        });
        started.map(drop).map_err(|e| {
            self.sending.threads.fetch_sub(1, Relaxed);
            Error::from(e).with("thread", "efc-notify")
        })
    }

    /// Starts another thread if all existing threads are busy.
    fn add_thread_if_blocked(&self) {
        if self.sending.idle.load(SeqCst) == 0
            && self.sending.threads.load(Relaxed) < THREADS_MAX
            && let Err(e) = self.start_thread()
        {
            tracing::warn!(error = %e, "cannot start another thread; kernel notifications are queued behind a \
                blocked one");
        }
    }

    /// Returns what this kernel's caches can do.
    pub fn abilities(&self) -> Abilities {
        self.abilities
    }

    /// Returns whether the kernel has this node in its inode cache.
    ///
    /// This sends an empty STORE, which never blocks, changes nothing, and fails with ENOENT for an
    /// unknown node (see `fuse_notify_store` in `fs/fuse/dev.c`). Newer kernels return EINVAL if
    /// they find the node but it is not a regular file.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the connection is gone, or any other error from the kernel.
    pub fn holds(&self, node: u64) -> Result<bool> {
        let nothing = Notification::RaiseSize { node, size: 0 };
        match send(&self.sending.conn, &nothing) {
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => Ok(true),
            sent => Ok(to_outcome(&nothing, sent)? == NotifyOutcome::Done),
        }
    }

    /// Queues a notification without waiting. If sending fails later, the error is logged.
    ///
    /// # Errors
    /// Returns [`Kind::Exhausted`] if the queue is full, or [`Kind::Unsupported`] if the kernel
    /// does not support the notification.
    pub fn try_notify(&self, notification: Notification) -> Result<()> {
        self.check(&notification)?;
        let full = |_| Error::new(Kind::Exhausted, "the queue of kernel notifications is full");
        self.queue()?.try_send(Job { notification, done: None }).map_err(full)
    }

    /// Queues a notification and waits up to `timeout` for the kernel to apply it.
    ///
    /// # Errors
    /// - [`Kind::Timeout`] if the time runs out.
    /// - [`Kind::Unsupported`] if the kernel does not support the notification.
    /// - [`Kind::Unavailable`] if the connection is gone.
    /// - Any other error from the kernel.
    pub async fn notify(&self, notification: Notification, timeout: Duration) -> Result<NotifyOutcome> {
        self.check(&notification)?;
        let (done, outcome) = oneshot::channel();
        let queue = self.queue()?;
        let sent = async {
            let gone = || Error::new(Kind::Unavailable, "the kernel notifier has stopped");
            queue.send(Job { notification, done: Some(done) }).await.map_err(|_| gone())?;
            outcome.await.map_err(|_| gone())?
        };
        let late = |_| Error::new(Kind::Timeout, "the kernel did not act on a notification in time");
        let relieved = async {
            let mut sent = std::pin::pin!(sent);
            loop {
                match tokio::time::timeout(BLOCKED_AFTER, &mut sent).await {
                    Ok(sent) => return sent,
                    Err(_) => self.add_thread_if_blocked(),
                }
            }
        };
        tokio::time::timeout(timeout, relieved).await.map_err(late)?
    }

    fn queue(&self) -> Result<&mpsc::Sender<Job>> {
        self.queue.as_ref().ok_or_else(|| Error::new(Kind::Unavailable, "the kernel notifier has stopped"))
    }

    fn check(&self, notification: &Notification) -> Result<()> {
        let missing = match notification {
            Notification::ExpireEntry { .. } if !self.abilities.expires_names => "EXPIRE_ONLY (Linux 6.2)",
            Notification::Prune { .. } if !self.prune => "PRUNE (Linux 6.18)",
            _ => return Ok(()),
        };
        Err(Error::new(Kind::Unsupported, format!("this kernel has no {missing}")))
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        self.queue = None;
        self.running = None;
        // Nothing is ever sent on this channel. It disconnects when the last thread exits.
        if self.stopped.lock().recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("a kernel notification is still waiting for a lock while its session closes");
        }
    }
}

impl SenderPool {
    /// Sends queued notifications. Returns when the queue is closed, or when another thread took
    /// over while this one was blocked.
    fn run(&self) {
        loop {
            self.idle.fetch_add(1, SeqCst);
            let job = self.queue.lock().blocking_recv();
            self.idle.fetch_sub(1, SeqCst);
            let Some(job) = job else { return };
            self.execute(job);
            if self.idle.load(SeqCst) > 0 {
                return;
            }
        }
    }

    fn execute(&self, job: Job) {
        let result = to_outcome(&job.notification, send(&self.conn, &job.notification));
        tracing::debug!(target: efc_common::span::TARGET, notification = ?job.notification, "notified the kernel");
        match job.done {
            // If the caller has stopped waiting, it has already reported a timeout.
            Some(done) => drop(done.send(result)),
            None => match result {
                Err(e) if !e.is(Kind::Unavailable) => tracing::error!(error = %e, "the kernel refused a notification"),
                _ => {}
            },
        }
    }
}

fn to_outcome(n: &Notification, sent: io::Result<()>) -> Result<NotifyOutcome> {
    match sent {
        Ok(()) => Ok(NotifyOutcome::Done),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(NotifyOutcome::Unknown),
        Err(e) if is_gone(&e) => Err(Error::new(Kind::Unavailable, "the FUSE connection is gone").caused_by(e)),
        Err(e) => Err(Error::from(e).with("notification", kind_name(n))),
    }
}

fn kind_name(n: &Notification) -> &'static str {
    match n {
        Notification::InvalidateInode { .. } => "inval_inode",
        Notification::ExpireEntry { .. } => "expire_entry",
        Notification::DropEntry { .. } => "inval_entry",
        Notification::RaiseSize { .. } => "store",
        Notification::Prune { .. } => "prune",
    }
}

fn send(conn: &Conn, n: &Notification) -> io::Result<()> {
    let mut head = StackBuf::new();
    let ids: Vec<u8>;
    let length = |b: &Bytes| u32::try_from(b.len()).map_err(|_| io::Error::from_raw_os_error(libc::E2BIG));
    let (code, tail): (i32, &[IoSlice<'_>]) = match n {
        Notification::InvalidateInode { node, offset, length } => {
            head.u64(*node);
            head.put(&offset.to_ne_bytes());
            head.put(&length.to_ne_bytes());
            (INVAL_INODE, &[])
        }
        Notification::ExpireEntry { parent, name } | Notification::DropEntry { parent, name } => {
            head.u64(*parent);
            head.u32(length(name)?);
            head.u32(if matches!(n, Notification::ExpireEntry { .. }) { EXPIRE_ONLY } else { 0 });
            (INVAL_ENTRY, &[IoSlice::new(name), IoSlice::new(b"\0")])
        }
        // FUSE has no such message. This is a STORE of the file's last byte, from an address that
        // cannot be read. The kernel extends the file before it copies, so no page changes (see
        // `fuse_notify_store` in `fs/fuse/dev.c`).
        Notification::RaiseSize { node, size } => {
            head.u64(*node);
            head.u64(size.saturating_sub(1));
            head.u32(u32::from(*size > 0));
            head.u32(0);
            return conn.notify(STORE, &[IoSlice::new(head.as_slice())], *size > 0);
        }
        Notification::Prune { nodes } => {
            head.u32(nodes.len() as u32);
            head.u32(0);
            head.u64(0);
            ids = nodes.iter().flat_map(|id| id.to_ne_bytes()).collect();
            (PRUNE, &[IoSlice::new(&ids)])
        }
    };
    let mut payload = vec![IoSlice::new(head.as_slice())];
    payload.extend_from_slice(tail);
    conn.notify(code, &payload, false)
}
