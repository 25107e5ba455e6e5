//! Time limits that count only the time without progress.
//!
//! A transfer on a slow line can take any time, and starting it again cannot make it faster. Only a
//! protocol client sees whether bytes move, but the layers above it have time limits too. All
//! layers of a call run in one task, so the client reports progress through a task-local value,
//! and each layer watches that value.

use parking_lot::Mutex;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a waiting call looks for progress.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The time of the current call's last progress.
    static MOVED: Arc<Mutex<Option<Instant>>>;
}

/// Tells the layers that [`watch`] the current call that it has made progress.
pub(crate) fn report() {
    // Nobody watches a client that is used without its decorators.
    let _ = MOVED.try_with(|moved| *moved.lock() = Some(Instant::now()));
}

/// Runs `call` until `end`, or returns `None`. Progress postpones `end` to `patience` after it.
pub(crate) async fn watch<T>(end: &mut Instant, patience: Duration, call: impl Future<Output = T>) -> Option<T> {
    let moved = MOVED.try_with(Arc::clone).unwrap_or_default();
    let mut call = pin!(MOVED.scope(moved.clone(), call));
    loop {
        let answer = timeout_at(*end, &mut call).await.ok();
        *end = moved.lock().map_or(*end, |at| (at + patience).max(*end));
        if answer.is_some() || *end <= Instant::now() {
            return answer;
        }
    }
}

/// Runs `call`, or returns `None` if it has made no progress for `patience` and `gives_up` says so.
pub async fn unless_stalled<T>(
    patience: Duration,
    gives_up: impl Fn() -> bool,
    call: impl Future<Output = T>,
) -> Option<T> {
    let mut call = pin!(call);
    let rounds = async {
        loop {
            let answer = watch(&mut (Instant::now() + patience), patience, &mut call).await;
            if answer.is_some() || gives_up() {
                return answer;
            }
        }
    };
    MOVED.scope(Arc::default(), rounds).await
}

/// Runs `call`, or returns `None` once `delivered` has not changed for `patience`.
///
/// `delivered` tells how much of the request the peer has received, if a connection exists. The
/// first sample only sets the baseline, so a request that is delivered at once makes no progress.
pub(crate) async fn while_sending<T>(
    patience: Duration,
    delivered: impl Fn() -> Option<u64>,
    call: impl Future<Output = T>,
) -> Option<T> {
    let mut call = pin!(call);
    let mut end = Instant::now() + patience;
    let mut before = None;
    loop {
        if let Ok(answer) = timeout_at(end.min(Instant::now() + SAMPLE_EVERY), &mut call).await {
            return Some(answer);
        }
        let now = delivered();
        if before.zip(now).is_some_and(|(before, now)| now > before) {
            end = Instant::now() + patience;
            report();
        } else if end <= Instant::now() {
            return None;
        }
        before = now;
    }
}

/// Waits for our own limits or work. The origin is not to blame, so this counts as progress.
pub(crate) async fn throttled<T>(wait: impl Future<Output = T>) -> T {
    let mut wait = pin!(wait);
    loop {
        match timeout(SAMPLE_EVERY, &mut wait).await {
            Ok(done) => return done,
            Err(_) => report(),
        }
    }
}

/// Measures how many bytes a TCP connection has delivered.
///
/// A completed write proves little, because the socket's buffer holds megabytes. The connection
/// owns its meter and shares only weak references, so the meter does not outlive the socket.
pub(crate) struct SendMeter {
    socket: RawFd,
    written: AtomicU64,
}

impl SendMeter {
    pub(crate) fn new(socket: &impl AsRawFd) -> Arc<SendMeter> {
        Arc::new(SendMeter { socket: socket.as_raw_fd(), written: AtomicU64::new(0) })
    }

    /// Records a write to the socket.
    pub(crate) fn wrote(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the number of bytes written to the socket.
    pub(crate) fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Returns the number of bytes that the peer has acknowledged.
    pub(crate) fn delivered(&self) -> u64 {
        let mut queued: libc::c_int = 0;
        let written = self.written();
        // SAFETY: The request stores one int at the given address. If it fails, `queued` stays 0,
        // and written bytes count as delivered.
        unsafe { libc::ioctl(self.socket, libc::TIOCOUTQ, &raw mut queued) };
        written.saturating_sub(queued as u64)
    }
}
