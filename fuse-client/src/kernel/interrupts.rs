//! Lets a killed process exit while its request still waits for the origin.
//!
//! The kernel keeps a process in its system call until the request is answered. It sends INTERRUPT
//! for the first signal only, and does not say which signal that was. Programs do not expect EINTR
//! from file operations, so the mount watches the thread, and acts only once it has been killed.
//!
//! The request is then *abandoned*. The kernel gets EINTR, but the operation runs to its end, so
//! that nothing is left half done. That has three consequences:
//!
//! - The kernel never sees the result, so this module releases the nodes and handles in it.
//! - The kernel may remember that a new name is absent, so this module expires that name.
//! - The kernel has dropped its locks on the request's nodes. This module *holds* the requests that
//!   those locks would have delayed. A killed `rm` could otherwise delete a file written after it.
//!
//! A request that can be withdrawn safely, such as a wait for a lock, is cancelled instead.

use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use bytes::Bytes;
use efc_common::sharded::Sharded;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::FileSystem;
use super::conn::Conn;
use super::encode::{DIRENT_BYTES, ENTRY_BYTES};
use super::metrics::FuseOp;
use super::notify::Notifier;
use super::reply::{PendingRequest, Reply};
use super::types::Caller;
use efc_vfs::Notification;

/// The interval between checks of the waiting threads.
const TICK: Duration = Duration::from_millis(100);
/// How long a request may take before it is abandoned. With a healthy origin, a killed process's
/// last changes therefore arrive before it exits.
const GRACE: Duration = Duration::from_millis(500);

/// An operation and the nodes that it uses. Zero stands for no node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    pub(super) op: FuseOp,
    pub(super) nodes: [u64; 2],
}

impl Access {
    /// Returns whether this request must not overtake the `abandoned` one.
    fn waits_for(self, abandoned: Access) -> bool {
        use FuseOp::*;
        let is_ordered = match self.op {
            // A change may be waiting for pages that a read has locked.
            Read | Statfs => false,
            Release | Releasedir | Forget | Setlk => true,
            _ => abandoned.op.may_be_non_idempotent() || matches!(abandoned.op, Fallocate | CopyFileRange),
        };
        is_ordered && self.nodes.iter().any(|node| *node != 0 && abandoned.nodes.contains(node))
    }
}

/// A request that a thread is waiting for.
struct Waiting {
    access: Access,
    /// The thread's id in the pid namespace in which the mount was created, or 0.
    thread: u32,
    /// The notification that expires the name which the request adds.
    new_name: Option<Notification>,
    since: Instant,
    is_interrupted: bool,
    /// Set if the operation ends early when it is notified. The flag means that any signal does so.
    cancel: Option<(Arc<Notify>, bool)>,
}

impl Waiting {
    /// Returns whether the thread may have been killed.
    ///
    /// A process that closes its files on exit sends no INTERRUPT. Neither does any process on a
    /// connection whose first mount process was too old to accept one.
    fn is_suspect(&self) -> bool {
        self.thread != 0 && (self.is_interrupted || matches!(self.access.op, FuseOp::Flush | FuseOp::Setlk))
    }
}

/// Starts a request. With `None`, it refuses the request instead.
type Start = Box<dyn FnOnce(Option<&dyn FileSystem>) + Send>;

/// A request that waits for an abandoned one.
struct Held {
    unique: u64,
    access: Access,
    start: Start,
}

/// Something that a reply would have given to the kernel.
#[derive(Debug, PartialEq)]
enum Reference {
    Node(u64),
    File { node: u64, fh: u64 },
    Directory { node: u64, fh: u64 },
}

/// What killed threads have left behind.
#[derive(Default)]
struct State {
    abandoned: Vec<(u64, Access)>,
    held: VecDeque<Held>,
    unclaimed: Vec<Reference>,
    /// Recently killed threads. They get no further grace period for each file that they close.
    killed: HashMap<u32, Instant>,
}

impl State {
    fn must_hold(&self, access: Access) -> bool {
        self.abandoned.iter().any(|(_, abandoned)| access.waits_for(*abandoned))
    }
}

/// The unanswered requests of a connection. The kernel bounds all collections, because their
/// entries belong to waiting threads.
#[derive(Default)]
pub(super) struct Interrupts {
    /// Never lock `state` while holding a part of this.
    waiting: Sharded<HashMap<u64, Waiting, foldhash::fast::FixedState>>,
    state: Mutex<State>,
    /// Whether `state` may have abandoned requests or killed threads. If not, no request locks it.
    has_killed: AtomicBool,
    work: Condvar,
}

impl Interrupts {
    /// Registers a request, and calls `start` as soon as no abandoned request is in its way. A
    /// request without a reply has the id 0. `new_name` is the directory and name that it adds.
    pub(super) fn admit(
        &self,
        fs: &dyn FileSystem,
        unique: u64,
        thread: u32,
        access: Access,
        new_name: Option<(u64, Bytes)>,
        start: impl FnOnce(Option<&dyn FileSystem>) + Send + 'static,
    ) {
        let since = Instant::now();
        let new_name = new_name.map(|(parent, name)| Notification::ExpireEntry { parent, name });
        let mut state = self.has_killed.load(SeqCst).then(|| self.state.lock());
        if unique != 0 {
            let waiting = Waiting { access, thread, new_name, since, is_interrupted: false, cancel: None };
            self.waiting.lock(unique).insert(unique, waiting);
        }
        if let Some(state) = &mut state {
            if state.killed.contains_key(&thread) {
                self.work.notify_one();
            }
            if state.must_hold(access) {
                return state.held.push_back(Held { unique, access, start: Box::new(start) });
            }
        }
        drop(state);
        contain_panic(access.op, || start(Some(fs)));
    }

    /// Handles INTERRUPT.
    pub(super) fn interrupt(&self, unique: u64) {
        if let Some(request) = self.waiting.lock(unique).get_mut(&unique) {
            request.is_interrupted = true;
            if let Some((cancel, true)) = &request.cancel {
                cancel.notify_one();
            }
        }
    }

    /// Makes a request cancellable. The result is notified when its thread is killed or, with
    /// `by_any_signal`, when it is interrupted.
    pub(super) fn cancellation(&self, unique: u64, by_any_signal: bool) -> Arc<Notify> {
        let cancel = Arc::new(Notify::new());
        match self.waiting.lock(unique).get_mut(&unique) {
            Some(request) if !(by_any_signal && request.is_interrupted) => {
                request.cancel = Some((cancel.clone(), by_any_signal));
            }
            _ => cancel.notify_one(),
        }
        cancel
    }

    /// Records that a request has finished with the reply `payload`. Returns `false` if it was
    /// abandoned, so that the reply must not be sent.
    pub(super) fn finish(&self, unique: u64, payload: &[u8]) -> bool {
        if self.waiting.lock(unique).remove(&unique).is_some() {
            return true;
        }
        let mut state = self.state.lock();
        let Some(at) = state.abandoned.iter().position(|(abandoned, _)| *abandoned == unique) else { return true };
        let (_, access) = state.abandoned.swap_remove(at);
        state.unclaimed.extend(references(access, payload));
        self.work.notify_one();
        false
    }

    /// Returns whether an abandoned request may still change the origin.
    pub(super) fn has_abandoned_change(&self) -> bool {
        self.state.lock().abandoned.iter().any(|(_, access)| access.op.may_be_non_idempotent())
    }

    /// Makes [`Interrupts::watch`] check the connection now.
    pub(super) fn wake(&self) {
        self.work.notify_one();
    }

    /// Abandons the requests of killed threads and starts held requests, until `conn` is closed.
    pub(super) fn watch(&self, conn: &Arc<Conn>, fs: &dyn FileSystem, notifier: &Notifier) {
        while !conn.is_closed() {
            let has_worked = conn.serving() && (self.abandon_killed(conn, notifier) | self.resume(conn, fs));
            if !has_worked {
                self.work.wait_for(&mut self.state.lock(), TICK);
            }
        }
        // Held requests refer to the connection, and dropping them locks the state.
        let held = std::mem::take(&mut self.state.lock().held);
        drop(held);
    }

    /// Returns whether a request was abandoned.
    fn abandon_killed(&self, conn: &Conn, notifier: &Notifier) -> bool {
        let mut suspects = Vec::new();
        let mut state = self.state.lock();
        state.killed.retain(|_, at| at.elapsed() < GRACE);
        self.has_killed.store(!state.killed.is_empty() || !state.abandoned.is_empty(), SeqCst);
        for waiting in self.waiting.each() {
            let is_due = |w: &Waiting| w.since.elapsed() >= GRACE || state.killed.contains_key(&w.thread);
            let due = waiting.iter().filter(|(_, w)| w.is_suspect() && is_due(w));
            suspects.extend(due.map(|(unique, w)| (*unique, w.thread)));
        }
        drop(state);
        let killed = suspects.into_iter().filter(|(_, thread)| conn.is_killed(*thread));
        killed.filter(|(unique, _)| self.abandon(conn, notifier, *unique)).count() > 0
    }

    /// Returns `false` if the request has finished in the meantime.
    fn abandon(&self, conn: &Conn, notifier: &Notifier, unique: u64) -> bool {
        let mut state = self.state.lock();
        let Some(request) = self.waiting.lock(unique).remove(&unique) else { return false };
        self.has_killed.store(true, SeqCst);
        state.killed.insert(request.thread, Instant::now());
        // A request that has not started need not run, except that FLUSH releases locks.
        let unstarted = state.held.iter().position(|h| h.unique == unique && h.access.op != FuseOp::Flush);
        if let Some(held) = unstarted.and_then(|at| state.held.remove(at)) {
            drop(state);
            (held.start)(None);
        } else if let Some((cancel, _)) = request.cancel {
            cancel.notify_one();
        } else {
            state.abandoned.push((unique, request.access));
            drop(state);
            tracing::debug!(op = request.access.op.name(), "a killed process stopped waiting for its request");
            if let Err(e) = conn.reply(unique, libc::EINTR, &[]) {
                tracing::error!(error = %e, "the kernel refused EINTR; a killed process cannot exit");
            }
            if let Some(name) = request.new_name
                && notifier.abilities().expires_names
                && let Err(e) = notifier.try_notify(name)
            {
                tracing::warn!(error = %e, "cannot expire a name; it may look absent until its TTL expires");
            }
        }
        true
    }

    /// Releases unclaimed references, and starts one held request. Returns whether there was one.
    fn resume(&self, conn: &Arc<Conn>, fs: &dyn FileSystem) -> bool {
        let (unclaimed, next) = {
            let mut state = self.state.lock();
            let next = state.held.iter().position(|held| !state.must_hold(held.access));
            (std::mem::take(&mut state.unclaimed), next.and_then(|at| state.held.remove(at)))
        };
        let nobody = Caller::default();
        let reply = |op| Reply::new(PendingRequest::unwanted(conn.clone(), op));
        for reference in unclaimed {
            contain_panic(FuseOp::Release, || match reference {
                Reference::Node(node) => fs.forget(node, 1),
                Reference::File { node, fh } => fs.release(&nobody, node, fh, 0, reply(FuseOp::Release)),
                Reference::Directory { node, fh } => fs.releasedir(&nobody, node, fh, reply(FuseOp::Releasedir)),
            });
        }
        let Some(Held { access, start, .. }) = next else { return false };
        contain_panic(access.op, || start(Some(fs)));
        true
    }
}

/// Catches a panic, so that the mount does not lose a thread. Only the current request fails,
/// because its reply sends EIO when dropped.
fn contain_panic(op: FuseOp, run: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(run)).is_err() {
        tracing::error!(op = op.name(), "the file system panicked on a request");
    }
}

/// Returns the references in an encoded reply, with handles before their nodes.
fn references(access: Access, payload: &[u8]) -> Vec<Reference> {
    use FuseOp::*;
    let word = |at: usize| payload.get(at..)?.first_chunk().map(|bytes| u64::from_ne_bytes(*bytes));
    let node_at = |at: usize| word(at).filter(|node| *node != 0).map(Reference::Node);
    let [node, _] = access.nodes;
    match access.op {
        Lookup | Mknod | Mkdir | Symlink | Link => node_at(0).into_iter().collect(),
        Open => word(0).map(|fh| Reference::File { node, fh }).into_iter().collect(),
        Opendir => word(0).map(|fh| Reference::Directory { node, fh }).into_iter().collect(),
        Create => {
            let file = word(0).zip(word(ENTRY_BYTES)).map(|(node, fh)| Reference::File { node, fh });
            file.into_iter().chain(node_at(0)).collect()
        }
        Readdirplus => {
            // The name's length is the third field of `fuse_dirent`.
            let next = |at: &usize| {
                let length = u32::from_ne_bytes(*payload.get(at + ENTRY_BYTES + 16..)?.first_chunk()?);
                Some(at + (ENTRY_BYTES + DIRENT_BYTES + length as usize).next_multiple_of(8))
            };
            std::iter::successors(Some(0), next).filter_map(node_at).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns whether a thread has received a fatal signal, including while it exits because of one.
pub(crate) fn is_killed(thread: u32) -> bool {
    let read = |name: &str| fs_err::read_to_string(format!("/proc/{thread}/{name}")).unwrap_or_default();
    let status = read("status");
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    if field("VmSize:").is_some() {
        use libc::{SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH};
        let mask = |name| field(name).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0);
        let by_default = [SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH];
        let by_choice = mask("SigBlk:") | mask("SigIgn:") | mask("SigCgt:");
        let harmless = by_default.iter().fold(by_choice, |mask, signal| mask | 1 << (signal - 1));
        return (mask("SigPnd:") | mask("ShdPnd:")) & !harmless != 0;
    }
    // A thread without memory is exiting. Only then is `stat` safe to read, because it blocks while
    // execve(2) closes files. Field 52 is the exit status, and field 3 follows the command name.
    let stat = read("stat");
    let exit = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split_whitespace().nth(52 - 3)?.parse().ok());
    exit.is_some_and(|status| libc::WIFSIGNALED(status))
}

#[cfg(test)]
mod tests {
    use super::super::encode;
    use super::super::types::{CreateOut, EntryOut, NodeSpace, OpenOut};
    use super::*;

    #[test]
    fn the_references_in_a_reply_are_found() {
        let entry = |node| EntryOut { node, ..EntryOut::default() };
        let found = |op, payload: &[u8]| references(Access { op, nodes: [1, 0] }, payload);
        let mut page = Vec::new();
        for (node, name) in [(0, "."), (5, "eight---"), (6, "nine-----"), (7, "x")] {
            encode::entry(&mut page, &entry(node), NodeSpace::default());
            encode::dirent(&mut page, node, 0, 0, name.as_bytes());
        }
        assert_eq!(found(FuseOp::Readdirplus, &page), [5, 6, 7].map(Reference::Node));
        let mut created = Vec::new();
        let open = OpenOut { fh: 9, ..OpenOut::default() };
        encode::create(&mut created, &CreateOut { entry: entry(5), open }, NodeSpace::default());
        assert_eq!(found(FuseOp::Create, &created), [Reference::File { node: 5, fh: 9 }, Reference::Node(5)]);
        assert_eq!(found(FuseOp::Create, &[]), []);
    }

    #[test]
    fn only_an_exit_by_a_signal_counts_as_a_kill() {
        use nix::sys::wait::{Id, WaitPidFlag, waitid};
        for (script, expected) in [("exit 9", false), ("kill -TERM $$", true)] {
            let mut child = std::process::Command::new("sh").args(["-c", script]).spawn().expect("sh");
            let pid = nix::unistd::Pid::from_raw(child.id() as i32);
            waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).expect("exited");
            assert_eq!(is_killed(child.id()), expected, "{script}");
            child.wait().expect("reaped");
        }
        assert!(!is_killed(std::process::id()));
    }
}
