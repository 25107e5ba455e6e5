//! Starts the `fuser` threads that read a session's requests, and stops them between two requests,
//! which `fuser` itself cannot do.
//!
//! The threads read from a descriptor that `fuser` owns. To stop them, `dup3` replaces the file
//! behind that descriptor with a write-only one. A thread that then reads its next request gets
//! EBADF and exits. A thread that is still blocked on the old file is woken by a signal, retries
//! the read, and exits in the same way.
//!
//! No request is lost. An interrupted read consumes nothing, and a request that was already read is
//! either executed or, if the session is draining, left for the successor. Replies use a
//! different descriptor, so in-flight requests are unaffected.

use efc_common::backoff::Backoff;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use efc_common::{Error, Kind, Result};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

use super::adapter::Adapter;
use super::buffers::THREAD_NAME;

/// The signal that wakes blocked threads. It is ignored by default and otherwise unused, so a stray
/// one is harmless.
const WAKE: Signal = Signal::SIGURG;

/// The running request threads of a session.
pub(super) struct Readers {
    /// The descriptor from which `fuser` reads.
    number: RawFd,
    /// Keeps that descriptor open, so that its number is not reused before `stop` replaces it.
    _keep: fuser::Notifier,
    thread: Option<JoinHandle<()>>,
}

impl Readers {
    /// Starts the threads of a session that has completed its handshake. When they exit for any
    /// reason, `ended` is called on the session's thread with `fuser`'s result.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned or the signal handler cannot be installed.
    pub(super) fn start(
        session: fuser::Session<Adapter>,
        ended: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> Result<Readers> {
        install_wake_handler()?;
        let number = session.as_fd().as_raw_fd();
        let keep = session.notifier();
        let thread = std::thread::Builder::new()
            .name("efc-session".into())
            .spawn(move || ended(session.run()))
            .map_err(|e| Error::from(e).with("thread", "efc-session"))?;
        Ok(Readers { number, _keep: keep, thread: Some(thread) })
    }

    /// Stops the threads from reading further requests and waits for them to exit. Returns `false`
    /// if an operation still blocks a thread after `timeout`. That thread exits when the operation
    /// returns.
    ///
    /// # Errors
    /// Fails if the descriptor cannot be replaced. The threads then keep running.
    pub(super) fn stop(&mut self, timeout: Duration) -> Result<bool> {
        let Some(thread) = self.thread.take() else { return Ok(true) };
        if let Err(e) = replace_fd(&unreadable()?, self.number) {
            self.thread = Some(thread);
            return Err(e);
        }
        let deadline = Instant::now() + timeout;
        let mut backoff = Backoff::new(Duration::from_micros(100), Duration::from_millis(5));
        while !thread.is_finished() {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            wake_threads();
            // Poll, because `JoinHandle` cannot join with a timeout.
            std::thread::sleep(backoff.pause());
        }
        let panicked = thread.join().is_err();
        if panicked {
            tracing::error!("the FUSE session thread panicked");
        }
        Ok(true)
    }
}

/// Opens a file that discards writes and fails reads.
fn unreadable() -> Result<OwnedFd> {
    Ok(fs_err::File::options().write(true).open("/dev/null")?.into_file().into())
}

/// Makes the descriptor `number` refer to `file`.
pub(super) fn replace_fd(file: &OwnedFd, number: RawFd) -> Result<()> {
    // SAFETY: Both descriptors are open. The replaced one belongs to a `fuser` session that the
    // caller keeps alive, and all its users tolerate the change (see the module docs).
    if unsafe { libc::dup3(file.as_raw_fd(), number, libc::O_CLOEXEC) } < 0 {
        return Err(Error::new(Kind::Io, "the session's fd cannot be replaced").caused_by(io::Error::last_os_error()));
    }
    Ok(())
}

/// Installs an empty handler, because an ignored signal does not interrupt a blocked read.
fn install_wake_handler() -> Result<()> {
    extern "C" fn nothing(_: libc::c_int) {}
    static INSTALLED: OnceLock<std::result::Result<(), nix::Error>> = OnceLock::new();
    let installed = INSTALLED.get_or_init(|| {
        let action = SigAction::new(SigHandler::Handler(nothing), SaFlags::empty(), SigSet::empty());
        // SAFETY: The handler does nothing, so it is async-signal-safe.
        unsafe { sigaction(WAKE, &action) }.map(drop)
    });
    installed.map_err(|e| {
        Error::new(Kind::Io, "cannot install the signal handler that wakes request threads")
            .caused_by(io::Error::from(e))
    })
}

/// Signals every request thread in this process. Threads of other sessions simply retry their read.
pub(super) fn wake_threads() {
    let Ok(tasks) = fs_err::read_dir("/proc/self/task") else { return };
    for task in tasks.flatten() {
        let is_reader = fs_err::read(task.path().join("comm")).is_ok_and(|name| name.starts_with(THREAD_NAME));
        let tid = task.file_name().to_str().and_then(|t| t.parse::<libc::pid_t>().ok());
        if is_reader && let Some(tid) = tid {
            // SAFETY: The system call takes only integers. It fails harmlessly if the thread has
            // exited.
            unsafe { libc::syscall(libc::SYS_tgkill, std::process::id() as libc::pid_t, tid, WAKE as libc::c_int) };
        }
    }
}
