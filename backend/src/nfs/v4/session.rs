//! Sends calls within a session (RFC 8881 section 2.10).
//!
//! A session has slots, each of which carries one call at a time and numbers its calls. The session
//! holds nothing else that we need. When the server has forgotten it, after a restart or an idle
//! lease period, the next call simply opens another.
//!
//! After a call without a reply, we cannot know whether the server has seen its number. Another
//! call under that number might get the first call's reply. The slot therefore repeats the number
//! with an empty call, after which the server has seen it either way. No other call starts before
//! that, because a delayed change could otherwise run after its retry and undo later changes.

use super::compound::{Compound, Op, Results};
use crate::nfs::rpc::{Program, REPLY_BYTES_MAX, RpcClient};
use crate::nfs::xdr::{Encoder, garbled};
use crate::tree::unsent;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

const NFS: Program = Program { number: 100_003, version: 4, name: "NFSv4" };
const COMPOUND: u32 = 1;
const SLOTS_MAX: u32 = 64;
/// The number of operations in our longest call.
const OPERATIONS_MAX: u32 = 8;
/// The room in a call or a reply for everything but the data of a READ or WRITE.
const OVERHEAD_BYTES: u32 = 1024;
const EXCHGID4_FLAG_USE_NON_PNFS: u32 = 0x1_0000;

const MINOR_VERS_MISMATCH: u32 = 10021;
/// RETRY_UNCACHED_REP and SEQ_FALSE_RETRY, which say that the server has seen a slot's number.
const ALREADY_SEEN: [u32; 2] = [10068, 10076];
/// EXPIRED, STALE_CLIENTID, BADSESSION, BADSLOT, SEQ_MISORDERED, BAD_HIGH_SLOT and DEADSESSION.
const SESSION_IS_LOST: [u32; 7] = [10011, 10022, 10052, 10053, 10063, 10077, 10078];

/// The connections to a server, and the current session with it.
pub(super) struct Channel {
    rpc: RpcClient,
    minor_versions: RangeInclusive<u32>,
    /// Tells this client from all others. The server drops our old session when we open a new one.
    owner: String,
    session: tokio::sync::Mutex<Option<Arc<SlotTable>>>,
}

/// One session.
pub(super) struct SlotTable {
    id: [u8; 16],
    pub(super) minor_version: u32,
    /// The most data that fits in a call and in a reply.
    pub(super) data_bytes_max: u32,
    highest_slot: u32,
    /// Has a permit for each slot in `free`.
    permits: Semaphore,
    /// The slots that are in doubt come first.
    free: Mutex<VecDeque<SlotState>>,
    /// Held while a call looks for a slot.
    turn: tokio::sync::Mutex<()>,
    is_lost: AtomicBool,
}

#[derive(Clone, Copy)]
struct SlotState {
    index: u32,
    /// The number of the next call, unless `is_in_doubt`.
    sequence: u32,
    is_in_doubt: bool,
}

/// A slot in use. It becomes free on drop, also if its caller is cancelled.
struct BusySlot<'a> {
    session: &'a SlotTable,
    state: SlotState,
    _permit: SemaphorePermit<'a>,
}

impl Drop for BusySlot<'_> {
    fn drop(&mut self) {
        let mut free = self.session.free.lock();
        if self.state.is_in_doubt { free.push_front(self.state) } else { free.push_back(self.state) }
    }
}

impl Channel {
    pub(super) fn new(address: &str, connections: usize, timeout: Duration, minors: RangeInclusive<u32>) -> Channel {
        let (rpc, owner) = (RpcClient::new(NFS, address, connections, timeout), rand::random::<u128>());
        Channel { rpc, minor_versions: minors, owner: format!("efc-{owner:x}"), session: Default::default() }
    }

    /// Runs `compound` at most once.
    pub(super) async fn call(&self, compound: &Compound) -> Result<Results> {
        for _ in 0..2 {
            if let Some(results) = self.call_in(&*self.session().await?, compound).await? {
                return Ok(results);
            }
        }
        Err(self.unsteady())
    }

    /// Returns the current session, and opens one if necessary.
    pub(super) async fn session(&self) -> Result<Arc<SlotTable>> {
        let mut current = self.session.lock().await;
        match current.as_ref().filter(|session| !session.is_lost.load(Relaxed)) {
            Some(session) => Ok(session.clone()),
            None => Ok(current.insert(Arc::new(Actor::default().run(self.open()).await.map_err(unsent)?)).clone()),
        }
    }

    fn unsteady(&self) -> Error {
        unsent(Error::new(Kind::Unavailable, format!("{} has dropped a new NFSv4 session", self.rpc.address())))
    }

    /// Returns `None` if the session is lost. The call has not run then.
    async fn call_in(&self, session: &SlotTable, compound: &Compound) -> Result<Option<Results>> {
        let turn = session.turn.lock().await;
        while !session.is_lost.load(Relaxed) {
            let Ok(permit) = session.permits.acquire().await else { break };
            let Some(state) = session.free.lock().pop_front() else { break };
            let mut slot = BusySlot { session, state, _permit: permit };
            if !state.is_in_doubt {
                drop(turn);
                return self.call_on(&mut slot, compound).await;
            }
            self.call_on(&mut slot, &Compound::default()).await.map_err(unsent)?;
        }
        Ok(None)
    }

    async fn call_on(&self, slot: &mut BusySlot<'_>, compound: &Compound) -> Result<Option<Results>> {
        let (session, SlotState { index, sequence, is_in_doubt }) = (slot.session, slot.state);
        let mut first = Compound::default();
        // The last word declines the server's cache of replies, because `retry` settles lost ones.
        first.add(Op::Sequence).raw(&session.id).words(&[sequence, index, session.highest_slot, 0]);
        slot.state.is_in_doubt = true;
        let mut results = self.send(session.minor_version, &first, compound).await?;
        // The result repeats the arguments, and adds hints about slots and state that we lack.
        match results.of(Op::Sequence).and_then(|r| r.skip(36)) {
            Ok(()) => {}
            Err(_) if is_in_doubt && ALREADY_SEEN.contains(&results.status) => {}
            Err(_) if SESSION_IS_LOST.contains(&results.status) => {
                session.is_lost.store(true, Relaxed);
                return Ok(None);
            }
            Err(e) => return Err(e),
        }
        slot.state = SlotState { index, sequence: sequence.wrapping_add(1), is_in_doubt: false };
        Ok(Some(results))
    }

    async fn send(&self, minor_version: u32, first: &Compound, rest: &Compound) -> Result<Results> {
        let mut head = Encoder::default();
        head.opaque(b"").words(&[minor_version, first.count + rest.count]).raw(&first.head.0).raw(&rest.head.0);
        Results::new(self.rpc.call_with(COMPOUND, &head, rest.payload.clone(), &rest.tail.0).await?)
    }

    /// Returns the highest common minor version, our client id and the number for CREATE_SESSION.
    async fn introduce(&self) -> Result<(u32, u64, u32)> {
        let mut c = Compound::default();
        c.add(Op::ExchangeId).u64(rand::random()).opaque(self.owner.as_bytes());
        // No protection of state, and no name of the implementation.
        c.head.words(&[EXCHGID4_FLAG_USE_NON_PNFS, 0, 0]);
        for minor_version in self.minor_versions.clone().rev() {
            let mut results = self.send(minor_version, &c, &Compound::default()).await?;
            if results.status != MINOR_VERS_MISMATCH {
                let r = results.of(Op::ExchangeId)?;
                return Ok((minor_version, r.u64()?, r.u32()?));
            }
        }
        let (server, least) = (self.rpc.address(), self.minor_versions.start());
        Err(Error::new(Kind::Unsupported, format!("{server} does not speak NFSv4.{least}; try another `vers`")))
    }

    async fn open(&self) -> Result<SlotTable> {
        let (minor_version, client, sequence) = self.introduce().await?;
        let limits = |bytes, operations, slots| [0, bytes, bytes, OVERHEAD_BYTES, operations, slots, 0];
        let mut c = Compound::default();
        let w = c.add(Op::CreateSession).u64(client).words(&[sequence, 0]);
        w.words(&limits(REPLY_BYTES_MAX as u32, OPERATIONS_MAX, SLOTS_MAX));
        // We take no callbacks, but must state their limits, program and one flavor, AUTH_NONE.
        w.words(&limits(4096, 2, 1)).words(&[0x4000_0000, 1, 0]);
        let mut results = self.send(minor_version, &c, &Compound::default()).await?;
        let r = results.of(Op::CreateSession)?;
        let id = r.array()?;
        r.skip(12)?;
        let (bytes, _cached, _operations, slots) =
            (r.u32()?.min(r.u32()?), r.u32()?, r.u32()?, r.u32()?.min(SLOTS_MAX));
        let session = SlotTable {
            id,
            minor_version,
            data_bytes_max: 1 << bytes.saturating_sub(OVERHEAD_BYTES).max(1).ilog2(),
            highest_slot: slots.checked_sub(1).ok_or_else(|| garbled("a session without slots"))?,
            permits: Semaphore::new(slots as usize),
            free: Mutex::new((0..slots).map(|index| SlotState { index, sequence: 1, is_in_doubt: false }).collect()),
            turn: Default::default(),
            is_lost: AtomicBool::new(false),
        };
        // The server refuses OPEN until we have said that we reclaim nothing.
        let mut c = Compound::default();
        c.add(Op::ReclaimComplete).words(&[0]);
        self.call_in(&session, &c).await?.ok_or_else(|| self.unsteady())?.of(Op::ReclaimComplete)?;
        Ok(session)
    }
}
