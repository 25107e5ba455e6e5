//! Tracks the advisory locks that a mount holds or waits for.
//!
//! The masters decide who gets a lock (see [`efc_common::lock`]). For each file and lock owner,
//! [`LockTracker`] sends them a versioned state with all held locks and pending requests. It
//! resends the state until the masters have acknowledged it and decided every request. Each
//! decision (a *verdict*) is recorded before the caller continues, so the next state includes it.
//!
//! The session's renewals travel on the same stream, so no program may flood it with states. A
//! [`SendWindow`] decides when each state is sent.
//!
//! The tracker belongs to the mount's [`Leases`](crate::lease::Leases), and locks use the same
//! session as leases. The mount reports both to a new leader and loses both when the session ends.
//! Held locks are journaled, so they survive when a new mount process takes over.

mod descriptions;
mod window;

pub(crate) use descriptions::Descriptions;

use crate::journal::Journal;
use crate::{LockRefusal, LockResult};
use efc_client::lease::LeaseLink;
use efc_common::id::Incarnation;
use efc_common::lease::LeaseRequest;
use efc_common::lock::{
    LOCKS_MAX, Lock, LockFile, LockNotice, LockOwner, LockRequest, LockSet, LockState, Verdict, WaitMode,
};
use efc_common::{Error, Kind, Result};
use efc_proto::lock::{state_in, state_out};
use efc_proto::state;
use parking_lot::{Mutex, RecursiveRwLockReadGuard, RwLock};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use window::SendWindow;

/// The interval for resending a state that is unacknowledged or has pending requests.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long an unlock waits for an acknowledgement. Resending continues after this timeout.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How many ranges a grant can add to those of its owner, by changing the middle of one.
const RANGES_PER_GRANT: usize = 2;

/// Identifies one lock owner on one file.
type Key = (LockFile, LockOwner);

struct PendingLock {
    request: LockRequest,
    reply: oneshot::Sender<Verdict>,
    /// How many of the states that were sent have listed this request.
    times_sent: u32,
}

/// The locks and pending requests of one owner on one file.
#[derive(Default)]
struct OwnerLocks {
    pid: u32,
    /// The locks end when the process closes this descriptor. It is polled through `/proc`, because
    /// the kernel does not report the close.
    watched: Option<Descriptor>,
    version: u64,
    /// The highest version that the masters have acknowledged.
    acked: u64,
    sent_at: Option<Instant>,
    held: LockSet,
    wants: BTreeMap<u64, PendingLock>,
    /// The handles that the owner has locked through. Closing the last one releases its locks.
    handles: BTreeSet<u64>,
    /// Tasks that wait for a version to be acknowledged. Dropping a sender wakes its task.
    listeners: Vec<(u64, oneshot::Sender<()>)>,
}

impl OwnerLocks {
    fn state(&self, key: &Key) -> LockState {
        LockState {
            file: key.0.clone(),
            owner: key.1,
            pid: self.pid,
            version: self.version,
            held: self.held.locks().to_vec(),
            wants: self.wants.values().map(|p| p.request).collect(),
        }
    }

    /// Returns the state, and records that it is being sent.
    fn report(&mut self, key: &Key) -> LockState {
        self.sent_at = Some(Instant::now());
        for want in self.wants.values_mut() {
            want.times_sent = want.times_sent.saturating_add(1);
        }
        self.state(key)
    }

    /// Returns whether the masters would accept the state with `more` ranges, even if they grant
    /// every request. They close a stream that carries a larger one.
    fn has_room_for(&self, more: usize) -> bool {
        self.held.locks().len() + self.wants.len() * RANGES_PER_GRANT + more <= LOCKS_MAX
    }

    fn wire(&self, key: &Key) -> state::Locks {
        let state = LockState { wants: Vec::new(), ..self.state(key) };
        let Descriptor { number, inode } = self.watched.unwrap_or_default();
        let handles = self.handles.iter().copied().collect();
        state::Locks { state: Some(state_out(&state)), handles, descriptor: number, inode }
    }

    fn has_closed(&self) -> bool {
        !self.held.is_empty() && self.watched.is_some_and(|descriptor| descriptor.is_closed_in(self.pid))
    }

    fn is_idle(&self) -> bool {
        self.held.is_empty() && self.wants.is_empty() && self.acked >= self.version
    }
}

/// The locks that the previous mount process held for one owner on one file.
pub struct InheritedLocks {
    key: Key,
    owner: OwnerLocks,
}

impl InheritedLocks {
    /// Decodes a journal record.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the record is malformed.
    pub fn new(locks: &state::Locks) -> Result<InheritedLocks> {
        let bad = || Error::new(Kind::Corrupt, "cannot decode the locks of the previous mount process");
        let state = state_in(locks.state.clone().ok_or_else(bad)?).map_err(|e| bad().caused_by(e))?;
        let mut held = LockSet::default();
        for lock in state.held {
            held.set(lock);
        }
        let handles = locks.handles.iter().copied().collect();
        let closes = Some(Descriptor { number: locks.descriptor, inode: locks.inode }).filter(|d| d.inode != 0);
        let owner = OwnerLocks { pid: state.pid, watched: closes, held, handles, ..OwnerLocks::default() };
        Ok(InheritedLocks { key: (state.file, state.owner), owner })
    }
}

/// A file descriptor in another process, and the inode number of the file that it refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Descriptor {
    number: u32,
    inode: u64,
}

impl Descriptor {
    /// Inspects descriptor `number` of `thread`. Returns `None` if `/proc` does not show its inode.
    pub fn of(thread: u32, number: u32) -> Option<Descriptor> {
        let inode = inode_of(&PathBuf::from(format!("/proc/{thread}")), number).ok()?;
        (inode != 0).then_some(Descriptor { number, inode })
    }

    /// Returns whether `process` has closed this descriptor. A process can outlive its main thread,
    /// so all threads are checked.
    #[expect(clippy::disallowed_methods, reason = "fs_err hides the errno")]
    fn is_closed_in(self, process: u32) -> bool {
        let gone = |e: &io::Error| matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH));
        let still_open = |thread: io::Result<fs::DirEntry>| match thread.and_then(|t| inode_of(&t.path(), self.number))
        {
            Ok(inode) => inode == self.inode,
            Err(e) => !gone(&e),
        };
        match fs::read_dir(format!("/proc/{process}/task")) {
            Ok(mut threads) => !threads.any(still_open),
            Err(e) => gone(&e),
        }
    }
}

/// Returns the inode number of a descriptor without sending a request to the file system. `thread`
/// is the thread's directory in `/proc`.
#[expect(clippy::disallowed_methods, reason = "fs_err hides the errno")]
fn inode_of(thread: &Path, number: u32) -> io::Result<u64> {
    let info = fs::read_to_string(thread.join(format!("fdinfo/{number}")))?;
    // Linux has reported this field since 5.14.
    Ok(info.lines().find_map(|l| l.strip_prefix("ino:")?.trim().parse().ok()).unwrap_or_default())
}

#[derive(Default)]
struct TrackerState {
    /// The handles that count as lost only until the session is resumed.
    doubted: Vec<u64>,
    incarnation: Option<Incarnation>,
    owners: HashMap<Key, OwnerLocks>,
    /// The file and owner of each pending request, by request id.
    wants: HashMap<u64, Key>,
    window: SendWindow<Key>,
    /// The last number used as a request id or state version. Numbers are never reused.
    last: u64,
}

/// Keeps a mount's advisory locks in sync with the masters.
pub(crate) struct LockTracker {
    link: Arc<LeaseLink>,
    journal: Option<Arc<Journal>>,
    inner: Mutex<TrackerState>,
    /// The open handles whose locks were lost. Every read and write checks this.
    lost: RwLock<BTreeSet<u64>>,
    /// The open files that own locks on a read-only mount, once there have been any.
    pub(crate) descriptions: OnceLock<Arc<Descriptions>>,
}

/// Identifies who requests a lock, and through which open file.
#[derive(Debug, Clone)]
pub(crate) struct Requester {
    pub(crate) file: LockFile,
    pub(crate) owner: LockOwner,
    pub(crate) handle: u64,
    pub(crate) pid: u32,
    /// The descriptor used for locking, if FUSE will not report when the process closes it.
    pub(crate) watched: Option<Descriptor>,
    /// Whether to release the owner's current locks first, as `flock` does when it converts a lock.
    pub(crate) release_first: bool,
}

impl LockTracker {
    /// Creates a tracker with the locks of the previous mount process, if any. Held locks are
    /// recorded in `journal`.
    pub(crate) fn new(link: Arc<LeaseLink>, journal: Option<Arc<Journal>>, left: Vec<InheritedLocks>) -> LockTracker {
        // Start from the current time to avoid reusing the numbers of the previous process.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut inner = TrackerState { last: (since.as_millis() as u64) << 20, ..TrackerState::default() };
        inner.owners = left.into_iter().map(|l| (l.key, l.owner)).collect();
        LockTracker { link, journal, inner: Mutex::new(inner), lost: RwLock::default(), descriptions: OnceLock::new() }
    }

    /// Returns a journal record for every owner that holds locks.
    pub(crate) fn checkpoint(&self) -> Vec<state::Locks> {
        let inner = self.inner.lock();
        let held = inner.owners.iter().filter(|(_, o)| !o.held.is_empty());
        held.map(|(key, owner)| owner.wire(key)).collect()
    }

    /// Returns the guard to hold while changing and journaling state.
    fn changing(&self) -> Option<RecursiveRwLockReadGuard<'_, ()>> {
        self.journal.as_ref().map(|j| j.changing())
    }

    /// Journals the locks that an owner holds.
    fn record(&self, inner: &TrackerState, key: &Key) {
        if let (Some(journal), Some(owner)) = (&self.journal, inner.owners.get(key)) {
            journal.locks(&owner.wire(key));
        }
    }

    /// Requests or tests a lock and waits for the verdict of the masters. The wait mode decides
    /// what happens on a conflict. Dropping the future withdraws the request.
    ///
    /// # Errors
    /// Returns [`Kind::Cancelled`] if the mount shuts down.
    pub(crate) async fn lock(&self, by: &Requester, lock: Lock, wait_mode: WaitMode) -> Result<Verdict> {
        let key = (by.file.clone(), by.owner);
        let (tx, rx) = oneshot::channel();
        let (id, held_before) = {
            let _changing = self.changing();
            let mut inner = self.inner.lock();
            let id = inner.next();
            let owner = inner.owners.entry(key.clone()).or_default();
            if !owner.has_room_for(RANGES_PER_GRANT) {
                return Ok(Verdict::TooMany);
            }
            // The kernel does not pass a process id with F_GETLK.
            if wait_mode != WaitMode::Test {
                owner.pid = by.pid;
                owner.handles.insert(by.handle);
                // Replace the watched descriptor, so that an earlier close cannot end the new lock.
                owner.watched = by.watched;
            }
            if by.release_first {
                owner.held = LockSet::default();
            }
            let held_before = (wait_mode != WaitMode::Test).then(|| owner.held.clone());
            let request = LockRequest { id, lock, wait_mode };
            owner.wants.insert(id, PendingLock { request, reply: tx, times_sent: 0 });
            inner.wants.insert(id, key.clone());
            if by.release_first {
                self.record(&inner, &key);
            }
            self.send_update(&mut inner, &key);
            (id, held_before)
        };
        let mut wait = LockWaiter { tracker: self, key, id, lock, held_before, reply: rx, finished: false };
        let verdict = (&mut wait.reply).await;
        wait.finished = true;
        verdict.map_err(|_| Error::new(Kind::Cancelled, "the mount is shutting down"))
    }

    /// Returns whether `lock` is exclusive and the owner's only lock is a shared one on the same
    /// range.
    pub(crate) fn is_upgrade(&self, by: &Requester, lock: &Lock) -> bool {
        let inner = self.inner.lock();
        let held = inner.owners.get(&(by.file.clone(), by.owner)).map_or(&[][..], |o| o.held.locks());
        lock.exclusive && *held == [Lock { exclusive: false, ..*lock }]
    }

    /// Releases all locks that the owner has on a file.
    pub(crate) async fn unlock_all(&self, file: &LockFile, owner: LockOwner) {
        // This splits no range, so it cannot fail.
        let _ = self.unlock(file, owner, 0, u64::MAX).await;
    }

    /// Releases the owner's locks on a byte range.
    ///
    /// # Errors
    /// Returns [`LockRefusal::Unavailable`] if that would leave the owner with too many ranges.
    pub(crate) async fn unlock(&self, file: &LockFile, owner: LockOwner, start: u64, end: u64) -> LockResult<()> {
        let key = (file.clone(), owner);
        let acked = {
            let _changing = self.changing();
            let mut inner = self.inner.lock();
            let Some(entry) = inner.owners.get_mut(&key) else { return Ok(()) };
            if entry.held.would_split(start, end) && !entry.has_room_for(1) {
                return Err(LockRefusal::Unavailable);
            }
            entry.held.clear(start, end);
            self.record(&inner, &key);
            self.send_update(&mut inner, &key);
            inner.listen(&key)
        };
        // A timeout is harmless, because `tick` resends the state until it is acknowledged.
        let _ = timeout(UNLOCK_TIMEOUT, acked).await;
        Ok(())
    }

    /// Removes a closed handle, and releases the locks of owners that have no other handle.
    pub(crate) async fn close(&self, file: &LockFile, handle: u64) {
        let owners: Vec<LockOwner> = {
            let _changing = self.changing();
            let mut inner = self.inner.lock();
            let of_file = inner.owners.iter_mut().filter(|((f, _), _)| f == file);
            let by: Vec<Key> = of_file.filter_map(|(key, o)| o.handles.remove(&handle).then(|| key.clone())).collect();
            for key in &by {
                self.record(&inner, key);
            }
            let by_none = |key: &&Key| inner.owners.get(*key).is_some_and(|o| o.handles.is_empty());
            by.iter().filter(by_none).map(|(_, owner)| *owner).collect()
        };
        for owner in owners {
            self.unlock_all(file, owner).await;
        }
    }

    /// Returns whether no lock is held, requested or still being released.
    pub(crate) fn is_empty(&self) -> bool {
        self.inner.lock().owners.is_empty()
    }

    /// Returns each handle through which a lock is held or awaited, with the file that the masters
    /// know.
    pub(crate) fn holders(&self) -> Vec<(u64, LockFile)> {
        let inner = self.inner.lock();
        let holding = inner.owners.iter().filter(|(_, owner)| !owner.held.is_empty() || !owner.wants.is_empty());
        holding.flat_map(|((file, _), owner)| owner.handles.iter().map(|fh| (*fh, file.clone()))).collect()
    }

    /// Sends a lease request. A reclaim reports the held leases to a new leader, and its first
    /// message also carries all lock states. The mutex stays locked during the send, so that a
    /// newer lock state cannot overtake that message.
    pub(crate) fn send_with_locks(&self, incarnation: Incarnation, mut request: LeaseRequest) {
        let mut inner = self.inner.lock();
        if let LeaseRequest::Reclaim { part: 0, locks, .. } = &mut request {
            *locks = inner.owners.iter_mut().map(|(key, owner)| owner.report(key)).collect();
        }
        self.link.send(incarnation, request);
    }

    /// Resends all states after the session was opened or reopened. `incarnation` identifies this
    /// new lifetime of the session.
    pub(crate) fn opened(&self, incarnation: Incarnation) {
        let mut inner = self.inner.lock();
        inner.incarnation = Some(incarnation);
        inner.window = SendWindow::default();
        for handle in std::mem::take(&mut inner.doubted) {
            self.forget_loss(handle);
        }
        let keys: Vec<Key> = inner.owners.keys().cloned().collect();
        for key in &keys {
            self.send_update(&mut inner, key);
        }
    }

    /// Treats all held locks as lost until the masters say whether the session has ended. It has
    /// not if they were away themselves, and then nobody else can have taken the locks.
    pub(crate) fn doubt(&self) {
        let inner = &mut *self.inner.lock();
        inner.incarnation = None;
        let handles = inner.owners.values().filter(|owner| !owner.held.is_empty()).flat_map(|owner| &owner.handles);
        let mut lost = self.lost.write();
        inner.doubted.extend(handles.filter(|handle| lost.insert(**handle)));
    }

    /// Discards all held locks, because the session has ended.
    pub(crate) fn lost(&self) {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        inner.incarnation = None;
        inner.doubted.clear();
        let mut lost = 0;
        let keys: Vec<Key> = inner.owners.keys().cloned().collect();
        for key in &keys {
            if let Some(owner) = inner.owners.get_mut(key).filter(|owner| !owner.held.is_empty()) {
                self.lost.write().extend(&owner.handles);
                lost += std::mem::take(&mut owner.held).locks().len();
            }
            self.record(&inner, key);
        }
        if lost > 0 {
            tracing::error!(
                locks = lost,
                "advisory locks were lost with the session; their owners get EIO, and other processes may \
                 now acquire them"
            );
        }
    }

    /// Returns the handles through which locks were taken that have been lost.
    pub(crate) fn lost_handles(&self) -> Vec<u64> {
        self.lost.read().iter().copied().collect()
    }

    /// Records that the owner no longer relies on the lost locks of `handle`.
    pub(crate) fn forget_loss(&self, handle: u64) {
        self.lost.write().remove(&handle);
    }

    /// Handles a notice from the masters. Notices for other incarnations are ignored.
    pub(crate) fn on_notice(&self, incarnation: Incarnation, notice: LockNotice) {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        if inner.incarnation != Some(incarnation) {
            return;
        }
        match notice {
            LockNotice::Acknowledged { file, owner, version } => {
                let key = (file, owner);
                inner.window.acknowledge(&key, version);
                if let Some(owner) = inner.owners.get_mut(&key) {
                    owner.acked = owner.acked.max(version);
                    let acked = owner.acked;
                    owner.listeners.retain(|(at, tx)| *at > acked && !tx.is_closed());
                }
                inner.tidy(&key);
                self.send_queued(&mut inner);
            }
            // A verdict for an unknown request repeats an earlier one, or follows a cancellation.
            LockNotice::Resolved { id, verdict, .. } => {
                if let Some(key) = inner.wants.remove(&id) {
                    self.apply_verdict(&mut inner, &key, id, verdict);
                }
            }
        }
    }

    fn apply_verdict(&self, inner: &mut TrackerState, key: &Key, id: u64, verdict: Verdict) {
        let Some(owner) = inner.owners.get_mut(key) else { return };
        let Some(PendingLock { request, reply, times_sent }) = owner.wants.remove(&id) else { return };
        let is_granted = verdict == Verdict::Granted;
        if is_granted && request.wait_mode != WaitMode::Test {
            owner.held.set(request.lock);
            self.record(inner, key);
        }
        // A caller that has just given up still has its `LockWaiter`, which undoes a grant.
        let _ = reply.send(verdict);
        // The masters forget a request that they refuse. If a second state has listed it, they
        // decide it again and may grant it. A state without the request takes that grant back.
        if !is_granted && times_sent > 1 {
            self.send_update(inner, key);
        }
        inner.tidy(key);
    }

    /// Releases the locks of the owners that have ended, and returns whether there were any.
    /// `ended` gets the owners that hold locks, each with its handles, and returns their positions.
    /// No lock is requested meanwhile.
    pub(crate) fn release_ended(&self, ended: impl FnOnce(&[(LockOwner, &BTreeSet<u64>)]) -> Vec<usize>) -> bool {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let holding = Vec::from_iter(inner.owners.iter().filter(|(_, owner)| !owner.held.is_empty()));
        let owners = Vec::from_iter(holding.iter().map(|((_, id), owner)| (*id, &owner.handles)));
        let keys = Vec::from_iter(ended(&owners).into_iter().map(|at| holding[at].0.clone()));
        for key in &keys {
            self.release(&mut inner, key);
        }
        !keys.is_empty()
    }

    fn release(&self, inner: &mut TrackerState, key: &Key) {
        if let Some(owner) = inner.owners.get_mut(key) {
            owner.held = LockSet::default();
        }
        self.record(inner, key);
        self.send_update(inner, key);
    }

    /// Releases the locks of processes that have closed their watched descriptor, and returns
    /// whether there were any.
    pub(crate) fn release_closed(&self) -> bool {
        let closed: Vec<Key> = {
            let inner = self.inner.lock();
            inner.owners.iter().filter(|(_, o)| o.has_closed()).map(|(key, _)| key.clone()).collect()
        };
        if closed.is_empty() {
            return false;
        }
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        for key in &closed {
            // Check again, because the process may have taken a new lock in the meantime.
            if inner.owners.get(key).is_some_and(OwnerLocks::has_closed) {
                self.release(&mut inner, key);
            }
        }
        true
    }

    /// Polls watched descriptors, and resends states that are unacknowledged or have pending
    /// requests.
    pub(crate) fn tick(&self) {
        self.release_closed();
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        inner.window.expire(Instant::now(), RESEND_INTERVAL);
        for (key, owner) in &inner.owners {
            let is_unsettled = owner.acked < owner.version || !owner.wants.is_empty();
            if is_unsettled && owner.sent_at.is_none_or(|at| at.elapsed() >= RESEND_INTERVAL) {
                inner.window.enqueue(key);
            }
        }
        self.send_queued(inner);
    }

    /// Gives an owner's state a new version, and sends it as soon as the window allows.
    fn send_update(&self, inner: &mut TrackerState, key: &Key) {
        let version = inner.next();
        if let Some(owner) = inner.owners.get_mut(key) {
            owner.version = version;
            inner.window.enqueue(key);
        }
        self.send_queued(inner);
    }

    fn send_queued(&self, inner: &mut TrackerState) {
        let Some(incarnation) = inner.incarnation else { return };
        while let Some(key) = inner.window.take_next() {
            let Some(owner) = inner.owners.get_mut(&key) else { continue };
            let state = owner.report(&key);
            let ranges = state.held.len() + state.wants.len();
            inner.window.sent(key, state.version, ranges, Instant::now());
            self.link.send_locks(incarnation, state);
        }
    }
}

impl TrackerState {
    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Returns a receiver that resolves when the masters acknowledge the owner's latest state.
    fn listen(&mut self, key: &Key) -> oneshot::Receiver<()> {
        let (tx, rx) = oneshot::channel();
        if let Some(owner) = self.owners.get_mut(key) {
            owner.listeners.push((owner.version, tx));
        }
        rx
    }

    fn tidy(&mut self, key: &Key) {
        if self.owners.get(key).is_some_and(OwnerLocks::is_idle) {
            self.owners.remove(key);
        }
    }
}

/// Withdraws a lock request if the caller is cancelled before it receives the verdict.
struct LockWaiter<'a> {
    tracker: &'a LockTracker,
    key: Key,
    id: u64,
    lock: Lock,
    /// The owner's locks before the request, or `None` if the request only tests for a conflict.
    held_before: Option<LockSet>,
    reply: oneshot::Receiver<Verdict>,
    finished: bool,
}

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let _changing = self.tracker.changing();
        let mut inner = self.tracker.inner.lock();
        let waited = inner.wants.remove(&self.id).is_some();
        // If the grant raced with the cancellation, the lock must be released.
        let granted = !waited && self.reply.try_recv() == Ok(Verdict::Granted);
        let Some(owner) = inner.owners.get_mut(&self.key) else { return };
        owner.wants.remove(&self.id);
        if granted && let Some(before) = &self.held_before {
            owner.held.undo(self.lock, before);
            self.tracker.record(&inner, &self.key);
        }
        if waited || granted {
            self.tracker.send_update(&mut inner, &self.key);
        }
    }
}
