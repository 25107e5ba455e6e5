//! Tracks the advisory locks that a mount holds or waits for.
//!
//! The masters decide who gets a lock (see [`efc_common::lock`]). For each file and lock owner,
//! [`LockTracker`] sends them a versioned state with the held locks and pending requests. It
//! resends the state until the masters have acknowledged it and decided every request. Each
//! decision (a *verdict*) is recorded before the caller continues, so the next state includes it.
//!
//! The session's renewals travel on the same stream, so no program may flood it with states. A
//! [`SendWindow`] decides when each state is sent.
//!
//! The tracker belongs to the mount's [`Leases`](crate::lease::Leases), and locks use the same
//! session as leases. The mount reports both to a new leader and loses both when the session ends.
//! Held locks are journaled, so they survive when a new mount process takes over.
//!
//! A mount without leases has a tracker only if its NAS keeps locks. That one grants everything,
//! and leaves the decision to the server (see `ops/data/server_locks.rs`).

mod descriptions;
mod descriptor;
mod owner;
mod window;

pub(crate) use descriptions::Descriptions;
pub use descriptor::Descriptor;
pub(crate) use owner::{InheritedLocks, Key};

use crate::journal::Journal;
use crate::{LockRefusal, LockResult};
use bytes::Bytes;
use efc_client::lease::LeaseLink;
use efc_common::id::Incarnation;
use efc_common::lease::LeaseRequest;
use efc_common::lock::{Lock, LockFile, LockNotice, LockOwner, LockRequest, LockSet, Verdict, WaitMode};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::state;
use owner::{OwnerLocks, PendingLock, RANGES_PER_GRANT};
use parking_lot::{Mutex, RecursiveRwLockReadGuard, RwLock};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use window::SendWindow;

/// The interval for resending a state that is unacknowledged or has pending requests.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long an unlock waits for an acknowledgement. Resending continues after this timeout.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);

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
    link: Option<Arc<LeaseLink>>,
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

impl Requester {
    pub(crate) fn key(&self) -> Key {
        (self.file.clone(), self.owner)
    }
}

impl LockTracker {
    /// Creates a tracker with the locks of the previous mount process, if any. Held locks are
    /// recorded in `journal`.
    pub(crate) fn new(
        link: Option<Arc<LeaseLink>>,
        journal: Option<Arc<Journal>>,
        left: Vec<InheritedLocks>,
    ) -> LockTracker {
        // Start from the current time to avoid reusing the numbers of the previous process.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut inner = TrackerState { last: (since.as_millis() as u64) << 20, ..TrackerState::default() };
        inner.owners = left.into_iter().map(|l| (l.key, l.owner)).collect();
        LockTracker { link, journal, inner: Mutex::new(inner), lost: RwLock::default(), descriptions: OnceLock::new() }
    }

    /// Returns a journal record for every owner that holds locks.
    pub(crate) fn checkpoint(&self) -> Vec<state::Locks> {
        let inner = self.inner.lock();
        let held = inner.owners.iter().filter(|(_, o)| !o.held.is_empty() || o.at_server.is_some());
        held.map(|(key, owner)| owner.wire(key, &[Lock::WHOLE])).collect()
    }

    /// Returns the guard to hold while changing and journaling state.
    fn changing(&self) -> Option<RecursiveRwLockReadGuard<'_, ()>> {
        self.journal.as_ref().map(|j| j.changing())
    }

    /// Journals an owner whose locks have changed within `spans`.
    fn record(&self, inner: &mut TrackerState, key: &Key, spans: &[Lock]) {
        let Some(owner) = inner.owners.get_mut(key) else { return };
        for span in spans {
            owner.note_change(*span);
        }
        if let Some(journal) = &self.journal {
            journal.locks(&owner.wire(key, spans));
        }
    }

    /// Returns the locks that an owner has within `span`.
    pub(crate) fn held(&self, key: &Key, span: Lock) -> LockSet {
        self.inner.lock().owners.get(key).map_or_default(|owner| owner.held.within(&[span]).into_iter().collect())
    }

    /// Takes back the grant of `lock`. The owner had the locks `before` there.
    pub(crate) fn take_back(&self, key: &Key, lock: Lock, before: &LockSet) {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let Some(owner) = inner.owners.get_mut(key) else { return };
        owner.held.undo(lock, before);
        self.record(&mut inner, key, &[lock]);
        self.send_update(&mut inner, key);
    }

    /// Journals that the NAS may have locks of an owner on the file at `locator`. Returns whether
    /// that is new.
    pub(crate) fn enter_server(&self, key: &Key, locator: &Bytes, actor: &Actor) -> bool {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let owner = inner.owners.entry(key.clone()).or_default();
        let is_new = owner.at_server.replace((locator.clone(), actor.clone())).is_none_or(|(old, _)| old != locator);
        if is_new {
            self.record(&mut inner, key, &[]);
        }
        is_new
    }

    /// Returns the locks that an owner must keep on the file at `locator`. The number of a removed
    /// file may belong to another by now.
    pub(crate) fn held_at_server(&self, key: &Key, locator: &Bytes) -> LockSet {
        let inner = self.inner.lock();
        let owner = inner.owners.get(key).filter(|owner| owner.at_server.as_ref().is_some_and(|at| at.0 == locator));
        owner.map_or_default(|owner| owner.held.clone())
    }

    /// Undoes [`LockTracker::enter_server`], once the server has nothing of the owner.
    pub(crate) fn leave_server(&self, key: &Key, locator: &Bytes) {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let Some(owner) = inner.owners.get_mut(key) else { return };
        if owner.at_server.take_if(|at| at.0 == locator).is_some() {
            self.record(&mut inner, key, &[]);
            inner.tidy(key);
        }
    }

    /// Returns the owners that have entered the server, each with its file and its user.
    pub(crate) fn at_server(&self) -> Vec<(Key, (Bytes, Actor))> {
        let inner = self.inner.lock();
        inner.owners.iter().filter_map(|(key, owner)| Some((key.clone(), owner.at_server.clone()?))).collect()
    }

    /// Discards the locks of one owner, because the NAS has.
    pub(crate) fn lose(&self, key: &Key) {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let Some(owner) = inner.owners.get(key).filter(|owner| !owner.held.is_empty()) else { return };
        self.lost.write().extend(&owner.handles);
        tracing::error!(pid = owner.pid, "the NAS has lost advisory locks; their owner gets EIO");
        self.release(&mut inner, key);
    }

    /// Requests or tests a lock and waits for the verdict of the masters. The wait mode decides
    /// what happens on a conflict. Dropping the future withdraws the request.
    ///
    /// # Errors
    /// Returns [`Kind::Cancelled`] if the mount shuts down.
    pub(crate) async fn lock(&self, by: &Requester, lock: Lock, wait_mode: WaitMode) -> Result<Verdict> {
        let key = by.key();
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
            let held_before = (wait_mode != WaitMode::Test).then(|| owner.held.within(&[lock]).into_iter().collect());
            let request = LockRequest { id, lock, wait_mode };
            owner.wants.insert(id, PendingLock { request, reply: tx, times_sent: 0 });
            if by.release_first {
                self.record(&mut inner, &key, &[Lock::WHOLE]);
            }
            if self.link.is_some() {
                inner.wants.insert(id, key.clone());
                self.send_update(&mut inner, &key);
            } else {
                self.apply_verdict(&mut inner, &key, id, Verdict::Granted);
            }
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
        let held = inner.owners.get(&by.key()).map_or(&[][..], |o| o.held.locks());
        lock.exclusive && *held == [Lock { exclusive: false, ..*lock }]
    }

    /// Returns whether [`LockTracker::unlock`] would succeed.
    pub(crate) fn may_unlock(&self, key: &Key, start: u64, end: u64) -> bool {
        self.inner.lock().owners.get(key).is_none_or(|owner| owner.may_unlock(start, end))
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
            if !entry.may_unlock(start, end) {
                return Err(LockRefusal::Unavailable);
            }
            entry.held.clear(start, end);
            self.record(&mut inner, &key, &[Lock::span(start, end)]);
            self.send_update(&mut inner, &key);
            if self.link.is_none() {
                return Ok(());
            }
            inner.listen(&key)
        };
        // A timeout is harmless, because `tick` resends the state until it is acknowledged.
        let _ = timeout(UNLOCK_TIMEOUT, acked).await;
        Ok(())
    }

    /// Removes a closed handle, and returns the owners that have no other. Their locks must end.
    pub(crate) fn close(&self, file: &LockFile, handle: u64) -> Vec<LockOwner> {
        let _changing = self.changing();
        let mut inner = self.inner.lock();
        let of_file = inner.owners.iter_mut().filter(|((f, _), _)| f == file);
        let by: Vec<Key> = of_file.filter_map(|(key, o)| o.handles.remove(&handle).then(|| key.clone())).collect();
        for key in &by {
            self.record(&mut inner, key, &[]);
        }
        let by_none = |key: &&Key| inner.owners.get(*key).is_some_and(|o| o.handles.is_empty());
        by.iter().filter(by_none).map(|(_, owner)| *owner).collect()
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
            for owner in inner.owners.values_mut() {
                owner.report_whole();
            }
            *locks = inner.owners.iter_mut().map(|(key, owner)| owner.report(key)).collect();
        }
        if let Some(link) = &self.link {
            link.send(incarnation, request);
        }
    }

    /// Resends all states after the session was opened or reopened. `incarnation` identifies this
    /// new lifetime of the session.
    pub(crate) fn opened(&self, incarnation: Incarnation) {
        let mut inner = self.inner.lock();
        inner.incarnation = Some(incarnation);
        inner.window = SendWindow::default();
        for owner in inner.owners.values_mut() {
            owner.report_whole();
        }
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
            self.record(&mut inner, key, &[Lock::WHOLE]);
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
            LockNotice::Acknowledged { file, owner, version, takes_spans } => {
                let key = (file, owner);
                inner.window.acknowledge(&key, version);
                if let Some(owner) = inner.owners.get_mut(&key) {
                    owner.acknowledge(version, takes_spans);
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
            self.record(inner, key, &[request.lock]);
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
        self.record(inner, key, &[Lock::WHOLE]);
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
        if self.link.is_none() {
            return inner.tidy(key);
        }
        let version = inner.next();
        if let Some(owner) = inner.owners.get_mut(key) {
            owner.version = version;
            inner.window.enqueue(key);
        }
        self.send_queued(inner);
    }

    fn send_queued(&self, inner: &mut TrackerState) {
        let Some((incarnation, link)) = inner.incarnation.zip(self.link.as_ref()) else { return };
        while let Some(key) = inner.window.take_next() {
            let Some(owner) = inner.owners.get_mut(&key) else { continue };
            let state = owner.report(&key);
            let ranges = state.held.len() + state.wants.len();
            inner.window.sent(key, state.version, ranges, Instant::now());
            link.send_locks(incarnation, state);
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
    /// The owner's locks within `lock` before the request, or `None` if that is only a test.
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
            self.tracker.record(&mut inner, &self.key, &[self.lock]);
        }
        if waited || granted {
            self.tracker.send_update(&mut inner, &self.key);
        }
    }
}
