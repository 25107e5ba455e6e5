//! Takes byte-range locks at the server (RFC 8881 sections 8 and 9).
//!
//! Locks have a client id of their own, which a successor of this process presents again. The
//! server then still has all state, and asking for the same locks returns their stateids.
//!
//! Each holder opens its file under its own name, so closing it affects no other. All stateids have
//! the sequence number 0, which stands for the latest.

use super::attributes::{STAT, Values, write_bitmap};
use super::compound::{Compound, Op, Results};
use super::owners::Ids;
use super::session::{Channel, SlotTable};
use crate::locks::{LockHolder, LockServer, Outcome};
use crate::nfs::version_of;
use crate::nfs::xdr::{Encoder, Reader, garbled};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::backoff::Backoff;
use efc_common::lock::{Lock, LockSet};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::RwLock;
use tracing::{debug, warn};

const DENIED: u32 = 10010;
const COMPLETE_ALREADY: u32 = 10054;
/// EXPIRED, STALE_STATEID, BAD_STATEID and ADMIN_REVOKED.
const STATE_IS_LOST: [u32; 4] = [10011, 10023, 10025, 10047];
/// The flags of SEQUENCE which say that the server has revoked some or all of our state.
const REVOKED: u32 = 0x8 | 0x10 | 0x20;
const SHARE_READ: u32 = 1;
const SHARE_WRITE: u32 = 2;
const WANT_NO_DELEG: u32 = 0x400;
const CLAIM_PREVIOUS: u32 = 1;
const CLAIM_FH: u32 = 4;
/// The last byte of a lock that extends to the end of any file.
const OFFSET_MAX: u64 = i64::MAX as u64;
const PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The number of holders whose locks are reclaimed concurrently.
const RECLAIMS: usize = 16;

/// A stateid without its sequence number.
type StateId = [u8; 12];

/// What the server keeps for one holder.
#[derive(Default)]
struct HolderState {
    /// Who has opened the file.
    actor: Actor,
    /// The open file, and its access.
    open: Option<(StateId, u32)>,
    locks: Option<StateId>,
    held: LockSet,
}

/// The locks of one client.
pub(in crate::nfs) struct LockClient {
    channel: Channel,
    /// The session in which `holders` is valid. Calls share this lock, and a recovery has it alone.
    recovered: RwLock<Option<Arc<SlotTable>>>,
    /// Whether the server has lost our state, until all of it has been reclaimed.
    is_reclaiming: AtomicBool,
    holders: Mutex<HashMap<LockHolder, HolderState>>,
    lost: Mutex<Vec<LockHolder>>,
}

fn stateid(r: &mut Reader) -> Result<StateId> {
    r.skip(4).and_then(|()| r.array())
}

fn put_stateid<'a>(w: &'a mut Encoder, id: &StateId) -> &'a mut Encoder {
    w.words(&[0]).raw(id)
}

/// Writes a `state_owner4`. A session ignores its client id.
fn put_owner<'a>(w: &'a mut Encoder, holder: &LockHolder) -> &'a mut Encoder {
    w.u64(0).opaque(&holder.owner.0.to_be_bytes())
}

fn put_range(w: &mut Encoder, start: u64, end: u64) -> &mut Encoder {
    w.u64(start).u64(if end >= OFFSET_MAX { u64::MAX } else { end - start + 1 })
}

/// Returns READ_LT or WRITE_LT.
fn type_of(lock: Lock) -> u32 {
    if lock.exclusive { 2 } else { 1 }
}

/// Decodes the conflicting lock in `LOCK4denied`.
pub(super) fn denial(r: &mut Reader) -> Result<Lock> {
    let start = r.u64()?.min(OFFSET_MAX);
    let length = r.u64()?;
    // Some servers say 0 for "to the end".
    let end = start.saturating_add(length.wrapping_sub(1)).min(OFFSET_MAX);
    Ok(Lock { start, end, exclusive: r.u32()?.is_multiple_of(2) })
}

impl LockClient {
    pub(super) fn new(channel: Channel) -> LockClient {
        LockClient {
            channel,
            recovered: RwLock::default(),
            is_reclaiming: AtomicBool::new(false),
            holders: Mutex::default(),
            lost: Mutex::default(),
        }
    }

    fn with_state<T>(&self, holder: &LockHolder, work: impl FnOnce(&mut HolderState) -> T) -> T {
        work(self.holders.lock().entry(holder.clone()).or_default())
    }

    async fn call(&self, session: &Arc<SlotTable>, compound: &Compound) -> Result<Results> {
        let ended = || Error::new(Kind::Unavailable, "the server has ended the session of the locks");
        self.channel.call_in(session, compound).await?.ok_or_else(ended)
    }

    /// Runs `work` until the server has answered it. It must be safe to repeat.
    async fn insist<T, F: Future<Output = Result<T>>>(&self, work: impl Fn(Arc<SlotTable>) -> F) -> Result<T> {
        let mut pauses = PAUSES;
        loop {
            match self.attempt(&work).await {
                Err(e) if e.retry() == Retry::Later => debug!(error = %e, "a call about locks is repeated"),
                done => return done,
            }
            tokio::time::sleep(pauses.pause()).await;
        }
    }

    async fn attempt<T, F: Future<Output = Result<T>>>(&self, work: &impl Fn(Arc<SlotTable>) -> F) -> Result<T> {
        let session = self.channel.session().await?;
        let is_recovered = |known: &Option<Arc<SlotTable>>| known.as_ref().is_some_and(|s| Arc::ptr_eq(s, &session));
        let mut recovered = self.recovered.read().await;
        if !is_recovered(&recovered) {
            drop(recovered);
            let mut alone = self.recovered.write().await;
            if !is_recovered(&alone) {
                self.recover(&session).await?;
                *alone = Some(session.clone());
            }
            recovered = alone.downgrade();
        }
        let outcome = work(session.clone()).await;
        drop(recovered);
        outcome
    }

    /// Makes `holders` true for a new session.
    async fn recover(&self, session: &Arc<SlotTable>) -> Result<()> {
        self.is_reclaiming.fetch_or(!session.is_resumed, Relaxed);
        let is_reclaim = self.is_reclaiming.load(Relaxed);
        // If the predecessor has died during a reclaim, nobody knows which locks it has got back.
        if !is_reclaim && self.end_reclaim(session).await? {
            let holders = Vec::from_iter(self.holders.lock().keys().cloned());
            for holder in &holders {
                self.lose(holder);
            }
        }
        let holders = {
            let mut holders = self.holders.lock();
            let unknown = holders.iter_mut().filter(|(_, state)| is_reclaim || state.locks.is_none());
            Vec::from_iter(unknown.map(|(holder, state)| {
                state.open = None;
                state.locks = None;
                (holder.clone(), state.actor.clone())
            }))
        };
        let restore =
            async |(holder, actor): (LockHolder, Actor)| actor.run(self.restore(session, &holder, is_reclaim)).await;
        stream::iter(holders).map(restore).buffer_unordered(RECLAIMS).try_collect::<()>().await?;
        if is_reclaim {
            self.end_reclaim(session).await?;
            self.is_reclaiming.store(false, Relaxed);
        }
        Ok(())
    }

    /// Tells the server that we reclaim no more, and returns whether that was news.
    async fn end_reclaim(&self, session: &Arc<SlotTable>) -> Result<bool> {
        let mut c = Compound::default();
        c.add(Op::ReclaimComplete).words(&[0]);
        let mut results = Actor::default().run(self.call(session, &c)).await?;
        results.of_either(Op::ReclaimComplete, COMPLETE_ALREADY)?;
        Ok(results.status == 0)
    }

    /// Asks for a holder's locks again.
    async fn restore(&self, session: &Arc<SlotTable>, holder: &LockHolder, is_reclaim: bool) -> Result<()> {
        let held = self.with_state(holder, |state| state.held.clone());
        if held.is_empty() && !is_reclaim {
            // The predecessor may have died before its last unlock, which a CLOSE then replaces.
            return self.open(session, holder, SHARE_READ, false).await.or_else(unless_final);
        }
        for lock in held.locks() {
            match self.take(session, holder, *lock, is_reclaim).await {
                Ok(Outcome::Granted(_)) => {}
                Err(e) if e.retry() == Retry::Later => return Err(e),
                // The server has kept our state, so the predecessor was only waiting for this one.
                Ok(Outcome::Denied) if !is_reclaim => self.with_state(holder, |s| s.held.clear(lock.start, lock.end)),
                refusal => {
                    warn!(?refusal, "the server does not give a lock back");
                    self.lost.lock().push(holder.clone());
                    break;
                }
            }
        }
        Ok(())
    }

    /// Opens the holder's file, unless it has this `access` already.
    async fn open(&self, session: &Arc<SlotTable>, holder: &LockHolder, access: u32, is_reclaim: bool) -> Result<()> {
        let had = self.with_state(holder, |state| state.open.map_or(0, |(_, had)| had));
        if had & access == access {
            return Ok(());
        }
        let mut c = Compound::on(&holder.locator)?;
        let w = put_owner(c.add(Op::Open).words(&[0, had | access | WANT_NO_DELEG, 0]), holder);
        // The first word is OPEN4_NOCREATE, and the last of a reclaim is OPEN_DELEGATE_NONE.
        w.words(if is_reclaim { &[0, CLAIM_PREVIOUS, 0] } else { &[0, CLAIM_FH] });
        let id = stateid(self.call(session, &c).await?.of(Op::Open)?)?;
        self.with_state(holder, |state| {
            state.open = Some((id, had | access));
            state.actor = Actor::kept();
        });
        Ok(())
    }

    async fn take(
        &self,
        session: &Arc<SlotTable>,
        holder: &LockHolder,
        lock: Lock,
        is_reclaim: bool,
    ) -> Result<Outcome> {
        self.open(session, holder, if lock.exclusive { SHARE_WRITE } else { SHARE_READ }, is_reclaim).await?;
        let mut c = Compound::on(&holder.locator)?;
        let w = put_range(c.add(Op::Lock).words(&[type_of(lock), is_reclaim.into()]), lock.start, lock.end);
        match self.with_state(holder, |state| (state.locks, state.open)) {
            (Some(locks), _) => put_stateid(w.words(&[0]), &locks).words(&[0]),
            (None, Some((open, _))) => put_owner(put_stateid(w.words(&[1, 0]), &open).words(&[0]), holder),
            (None, None) => return Err(garbled("a file that was opened is closed")),
        };
        write_bitmap(c.add(Op::Getattr), STAT);
        let mut results = self.call(session, &c).await?;
        if results.status == DENIED {
            return Ok(Outcome::Denied);
        }
        if STATE_IS_LOST.contains(&results.status) {
            self.lose(holder);
        }
        let id = stateid(results.of(Op::Lock)?)?;
        self.with_state(holder, |state| {
            state.locks = Some(id);
            state.held.set(lock);
        });
        let stat = results.of(Op::Getattr).and_then(|r| Values::decode(r, &Ids::default())).and_then(Values::stat);
        Ok(Outcome::Granted(stat.map(|stat| Bytes::copy_from_slice(&version_of(&stat.attr))).unwrap_or_default()))
    }

    /// Forgets the state of a holder, because the server has.
    fn lose(&self, holder: &LockHolder) {
        let state = self
            .with_state(holder, |s| std::mem::replace(s, HolderState { actor: s.actor.clone(), ..Default::default() }));
        if !state.held.is_empty() {
            self.lost.lock().push(holder.clone());
        }
    }

    async fn release(&self, session: Arc<SlotTable>, holder: &LockHolder, start: u64, end: u64) -> Result<()> {
        if let Some(locks) = self.with_state(holder, |state| state.locks) {
            let mut c = Compound::on(&holder.locator)?;
            put_range(put_stateid(c.add(Op::Locku).words(&[2, 0]), &locks), start, end);
            self.call(&session, &c).await?.of(Op::Locku)?;
        }
        Ok(())
    }

    async fn close_file(&self, session: Arc<SlotTable>, holder: &LockHolder) -> Result<()> {
        if let Some((open, _)) = self.with_state(holder, |state| state.open) {
            let mut c = Compound::on(&holder.locator)?;
            put_stateid(c.add(Op::Close).words(&[0]), &open);
            self.call(&session, &c).await?.of(Op::Close)?;
        }
        Ok(())
    }

    /// Renews the lease, and finds out which locks the server has revoked.
    async fn check(&self, session: Arc<SlotTable>) -> Result<()> {
        if self.call(&session, &Compound::default()).await?.flags & REVOKED == 0 {
            return Ok(());
        }
        let ids = Vec::from_iter(self.holders.lock().iter().filter_map(|(h, state)| Some((h.clone(), state.locks?))));
        for (holder, id) in ids {
            let mut c = Compound::default();
            put_stateid(c.add(Op::TestStateid).words(&[1]), &id);
            let mut results = self.call(&session, &c).await?;
            let r = results.of(Op::TestStateid)?;
            if STATE_IS_LOST.contains(&r.skip(4).and_then(|()| r.u32())?) {
                self.lose(&holder);
                let mut c = Compound::default();
                put_stateid(c.add(Op::FreeStateid), &id);
                self.call(&session, &c).await?;
            }
        }
        Ok(())
    }
}

/// Keeps only an error that another attempt may cure.
fn unless_final(e: Error) -> Result<()> {
    if e.retry() == Retry::Later { Err(e) } else { Ok(()) }
}

#[async_trait]
impl LockServer for LockClient {
    async fn lock(&self, holder: &LockHolder, lock: Lock) -> Result<Outcome> {
        self.insist(async |session| self.take(&session, holder, lock, false).await).await
    }

    async fn test(&self, holder: &LockHolder, lock: Lock) -> Result<Option<Lock>> {
        let mut c = Compound::on(&holder.locator)?;
        put_owner(put_range(c.add(Op::Lockt).words(&[type_of(lock)]), lock.start, lock.end), holder);
        let ask = async |session| {
            let mut results = self.call(&session, &c).await?;
            let is_denied = results.status == DENIED;
            let r = results.of_either(Op::Lockt, DENIED)?;
            is_denied.then(|| denial(r)).transpose()
        };
        self.insist(ask).await
    }

    async fn unlock(&self, holder: &LockHolder, start: u64, end: u64) {
        let all = Lock { start, end, exclusive: false };
        let holds = |state: &HolderState| state.held.parts_of(all).next().is_some().then(|| state.actor.clone());
        let Some(actor) = self.holders.lock().get(holder).and_then(holds) else { return };
        // This comes first, so that a restart of the server in between does not bring it back.
        self.with_state(holder, |state| state.held.clear(start, end));
        if let Err(e) = actor.run(self.insist(|session| self.release(session, holder, start, end))).await {
            debug!(error = %e, "the server no longer has a lock that is released");
        }
    }

    async fn close(&self, holder: &LockHolder) {
        let Some(actor) = self.holders.lock().get(holder).map(|state| state.actor.clone()) else { return };
        self.unlock(holder, 0, u64::MAX).await;
        if let Err(e) = actor.run(self.insist(|session| self.close_file(session, holder))).await {
            debug!(error = %e, "the server no longer has a file that is closed");
        }
        let _no_recovery = self.recovered.read().await;
        self.holders.lock().remove(holder);
    }

    fn held(&self, holder: &LockHolder) -> LockSet {
        self.holders.lock().get(holder).map(|state| state.held.clone()).unwrap_or_default()
    }

    fn inherit(&self, holder: LockHolder, actor: Actor, held: LockSet) {
        self.holders.lock().insert(holder, HolderState { actor, held, ..HolderState::default() });
    }

    async fn renew(&self) {
        if !self.holders.lock().is_empty()
            && let Err(e) = self.insist(|session| self.check(session)).await
        {
            warn!(error = %e, "cannot renew the locks at the server");
        }
    }

    fn take_lost(&self) -> Vec<LockHolder> {
        std::mem::take(&mut self.lost.lock())
    }
}
