//! Repeats a mount's advisory locks at its NAS, so that they hold against every client of that
//! (decision 0035).
//!
//! The [`LockTracker`] says what each owner has. A lock is first granted there and then at the
//! server, and released in the opposite order. The masters thus order the waiters of a cluster, and
//! only a wait for another client polls the server.
//!
//! Locks also end in the background, as when a request is cancelled. The server then has too much,
//! which is safe until it is *trimmed*.

use crate::LockTable;
use crate::lock::{Key, LockTracker};
use crate::ops::leases::freshness::Leasing;
use crate::ops::takeover::failover::Handover;
use bytes::Bytes;
use efc_backend::locks::{LockHolder, LockServer, Outcome};
use efc_common::lock::{Lock, LockFile};
use efc_common::task::TaskGroup;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

const TRIM_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest lease that servers allow is 10 s.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How long a file stays open at the server after its last unlock, in case it is locked again.
const LINGER: Duration = Duration::from_secs(2);

/// The locks that a mount has at its NAS.
pub(crate) struct ServerLocks {
    server: Arc<dyn LockServer>,
    leasing: Arc<Leasing>,
    handover: Arc<Handover>,
    tasks: TaskGroup,
    turns: LockTable<(Bytes, u64)>,
    /// The holders that the server knows, and when each has last asked for a lock.
    holders: Mutex<HashMap<LockHolder, (LockFile, Instant)>>,
}

impl ServerLocks {
    /// Adopts the locks that the tracker has inherited.
    pub(crate) fn new(server: Arc<dyn LockServer>, handover: Arc<Handover>, tasks: TaskGroup) -> Arc<ServerLocks> {
        let leasing = handover.leasing.clone();
        let mut holders = HashMap::new();
        if let Some(tracker) = leasing.locks() {
            for (key, (locator, actor)) in tracker.at_server() {
                let holder = LockHolder { locator, owner: key.1 };
                server.inherit(holder.clone(), actor, tracker.held(&key, Lock::WHOLE));
                holders.insert(holder, (key.0, Instant::now()));
            }
        }
        let holders = Mutex::new(holders);
        Arc::new(ServerLocks { server, leasing, handover, tasks, turns: LockTable::default(), holders })
    }

    fn tracker(&self) -> Result<&LockTracker> {
        self.leasing.locks().ok_or_else(|| Error::new(Kind::Unsupported, "the mount takes no locks"))
    }

    /// Runs `work` alone for `holder`, and to its end even if the caller is cancelled.
    async fn in_turn<T, F>(
        self: &Arc<Self>,
        holder: &LockHolder,
        work: impl FnOnce(Arc<Self>, LockHolder) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let turn = self.turns.of((holder.locator.clone(), holder.owner.0)).write_owned().await;
        let (done, outcome) = oneshot::channel();
        let work = work(self.clone(), holder.clone());
        self.tasks.spawn(async move {
            _ = done.send(work.await);
            drop(turn);
        });
        outcome.await.map_err(|_| Error::new(Kind::Cancelled, "the mount is shutting down"))?
    }

    /// Asks once for a `lock` that the tracker has granted. The server opens the file for `actor`.
    pub(crate) async fn lock(self: &Arc<Self>, key: &Key, locator: Bytes, actor: Actor, lock: Lock) -> Result<Outcome> {
        let holder = LockHolder { locator, owner: key.1 };
        let key = key.clone();
        let ask = async move |this: Arc<Self>, holder: LockHolder| {
            this.holders.lock().insert(holder.clone(), (key.0.clone(), Instant::now()));
            if this.tracker()?.enter_server(&key, &holder.locator, &actor) {
                this.handover.commit_journal();
            }
            let outcome = actor.run(this.server.lock(&holder, lock)).await;
            // A restart of the server may just have cost this owner its earlier locks.
            match this.note_losses().contains(&holder) {
                true => Err(Error::new(Kind::Fenced, "the NAS has lost the locks on this file")),
                false => outcome,
            }
        };
        self.in_turn(&holder, ask).await
    }

    /// Returns the lock of another owner that conflicts with `lock`.
    pub(crate) async fn test(self: &Arc<Self>, holder: &LockHolder, actor: Actor, lock: Lock) -> Result<Option<Lock>> {
        self.trim_file(&holder.locator).await;
        self.in_turn(holder, async move |this, holder| actor.run(this.server.test(&holder, lock)).await).await
    }

    /// Releases `span`, which the tracker is about to release too.
    pub(crate) async fn unlock(self: &Arc<Self>, holder: &LockHolder, span: Lock) {
        let release = async move |this: Arc<Self>, holder: LockHolder| {
            this.server.unlock(&holder, span.start, span.end).await;
            Ok(())
        };
        if self.holders.lock().contains_key(holder) {
            drop(self.in_turn(holder, release).await);
        }
    }

    /// Trims all holders of one file, and returns whether that has freed anything.
    pub(crate) async fn trim_file(self: &Arc<Self>, locator: &Bytes) -> bool {
        let holders = Vec::from_iter(self.holders.lock().keys().filter(|holder| holder.locator == locator).cloned());
        let trimmed = join_all(holders.iter().map(|holder| self.in_turn(holder, Self::trim))).await;
        trimmed.into_iter().any(|has_freed| has_freed.unwrap_or(false))
    }

    /// Gives up what the tracker no longer has, and returns whether there was any.
    async fn trim(self: Arc<Self>, holder: LockHolder) -> Result<bool> {
        let Some((file, asked)) = self.holders.lock().get(&holder).cloned() else { return Ok(false) };
        let key = (file, holder.owner);
        let kept = self.tracker()?.held_at_server(&key, &holder.locator);
        let mut excess = self.server.held(&holder);
        let is_lowered = |lock: &&Lock| !lock.exclusive;
        let lowered = kept.locks().iter().filter(is_lowered).flat_map(|lock| excess.within(&[*lock]));
        let lowered = Vec::from_iter(lowered.filter(|lock| lock.exclusive));
        // From the back, each removal moves nothing.
        for lock in kept.locks().iter().rev() {
            excess.clear(lock.start, lock.end);
        }
        for lock in &lowered {
            self.server.lock(&holder, Lock { exclusive: false, ..*lock }).await?;
        }
        let gaps = if kept.is_empty() { &[Lock::WHOLE] } else { excess.locks() };
        for gap in gaps {
            self.server.unlock(&holder, gap.start, gap.end).await;
        }
        if kept.is_empty() && asked.elapsed() >= LINGER {
            self.server.close(&holder).await;
            self.holders.lock().remove(&holder);
            self.tracker()?.leave_server(&key, &holder.locator);
        }
        Ok(!excess.is_empty() || !lowered.is_empty())
    }

    /// Tells the tracker of the locks that the server has lost, and returns their holders.
    fn note_losses(&self) -> Vec<LockHolder> {
        let lost = self.server.take_lost();
        for holder in &lost {
            let file = self.holders.lock().get(holder).map(|(file, _)| file.clone());
            if let Some((tracker, file)) = self.leasing.locks().zip(file) {
                tracker.lose(&(file, holder.owner));
            }
        }
        lost
    }

    /// Renews and trims the locks until the file system stops.
    pub(crate) async fn maintain(locks: Weak<ServerLocks>) {
        let renew = async {
            while let Some(this) = locks.upgrade() {
                this.server.renew().await;
                this.note_losses();
                drop(this);
                sleep(RENEW_INTERVAL).await;
            }
        };
        let trim = async {
            while let Some(this) = locks.upgrade() {
                this.note_losses();
                if let Some(tracker) = &this.leasing.own_locks {
                    tracker.release_closed();
                }
                let holders = Vec::from_iter(this.holders.lock().keys().cloned());
                join_all(holders.iter().map(|holder| this.in_turn(holder, Self::trim))).await;
                drop(this);
                sleep(TRIM_INTERVAL).await;
            }
        };
        tokio::join!(renew, trim);
    }
}
