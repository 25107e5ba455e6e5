//! Sends calls within a session (RFC 8881 section 2.10).
//!
//! A session has slots, each of which carries one call at a time and numbers its calls. The session
//! holds nothing else that we need. When the server has forgotten it, after a restart or an idle
//! lease period, the next call simply opens another.
//!
//! A session begins on the first connection. Another one carries its calls only once the server has
//! accepted that, because each connection may lead to another node.
//!
//! After a call without a reply, we cannot know whether the server has seen its number. Another
//! call under that number might get the first call's reply. The slot therefore repeats the number
//! with an empty call, after which the server has seen it either way. That happens in the
//! background, and lasts as long as the server works on the first call. Calls about the same file
//! or name wait for it, because a delayed change could otherwise run after its retry.

use super::compound::{Compound, Op, Results};
use crate::nfs::host::Endpoint;
use crate::nfs::rpc::{Program, REPLY_BYTES_MAX, RpcClient};
use crate::nfs::turns::{Turn, Turns};
use crate::nfs::xdr::{Encoder, garbled};
use crate::tree::{in_doubt, unsent};
use efc_common::backoff::Backoff;
use efc_common::task::TaskGroup;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result, Retry};
use futures::StreamExt;
use futures::channel::mpsc;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const NFS: Program = Program { number: 100_003, version: 4, name: "NFSv4" };
const COMPOUND: u32 = 1;
const SLOTS_MAX: u32 = 64;
/// The number of operations in our longest call.
const OPERATIONS_MAX: u32 = 8;
/// The room in a call or a reply for everything but the data of a READ or WRITE.
const OVERHEAD_BYTES: u32 = 1024;
const EXCHGID4_FLAG_USE_NON_PNFS: u32 = 0x1_0000;
const EXCHGID4_FLAG_CONFIRMED_R: u32 = 0x8000_0000;
const CDFC4_FORE: u32 = 1;
/// The pauses between the attempts to settle a slot.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The longest wait for one such attempt, as a multiple of the usual timeout.
const PATIENCE_MAX: u32 = 64;

const MINOR_VERS_MISMATCH: u32 = 10021;
/// RETRY_UNCACHED_REP and SEQ_FALSE_RETRY, which say that the server has seen a slot's number.
const ALREADY_SEEN: [u32; 2] = [10068, 10076];
/// BADSESSION and CONN_NOT_BOUND_TO_SESSION.
const WRONG_CONNECTION: [u32; 2] = [10052, 10055];
/// EXPIRED, STALE_CLIENTID, BADSESSION, BADSLOT, SEQ_MISORDERED, BAD_HIGH_SLOT and DEADSESSION.
/// On the first connection, CONN_NOT_BOUND_TO_SESSION means the same.
const SESSION_IS_LOST: [u32; 8] = [10011, 10022, 10052, 10053, 10055, 10063, 10077, 10078];

/// The connections to a server, and the current session with it.
pub(super) struct Channel {
    rpc: Arc<RpcClient>,
    /// The number of slots bounds this queue.
    doubts: mpsc::UnboundedSender<Doubt>,
    tasks: TaskGroup,
    minor_versions: RangeInclusive<u32>,
    /// Tells this client from all others. The server drops our old session when we open a new one.
    owner: String,
    /// Set for a client with state, which the server keeps while this number stays the same.
    verifier: Option<u64>,
    session: tokio::sync::Mutex<Option<Arc<SlotTable>>>,
}

/// One session.
pub(super) struct SlotTable {
    id: [u8; 16],
    pub(super) minor_version: u32,
    /// Whether the server knew this client before, and so still has its state.
    pub(super) is_resumed: bool,
    /// The connections that the server has accepted, in the order of their turns.
    connections: Mutex<VecDeque<usize>>,
    /// The most data that fits in a call and in a reply.
    pub(super) data_bytes_max: u32,
    highest_slot: u32,
    /// Has room for as many calls as there are slots.
    turns: Turns,
    free: Mutex<VecDeque<SlotState>>,
    is_lost: AtomicBool,
}

#[derive(Clone, Copy)]
struct SlotState {
    index: u32,
    /// The number of the next call, unless `is_in_doubt`.
    sequence: u32,
    is_in_doubt: bool,
}

/// A slot in use. On drop it becomes free or a [`Doubt`], also if its caller is cancelled.
struct BusySlot<'a> {
    channel: &'a Channel,
    session: &'a Arc<SlotTable>,
    state: SlotState,
    turn: Turn,
}

impl Drop for BusySlot<'_> {
    fn drop(&mut self) {
        if self.state.is_in_doubt {
            self.turn.doubt();
            let session = self.session.clone();
            let turn = std::mem::take(&mut self.turn);
            // This fails only while the runtime stops.
            _ = self.channel.doubts.unbounded_send(Doubt { session, state: self.state, turn });
        } else {
            self.session.free.lock().push_back(self.state);
        }
    }
}

/// A slot whose last call may still run.
struct Doubt {
    session: Arc<SlotTable>,
    state: SlotState,
    turn: Turn,
}

impl Doubt {
    /// Frees the slot once its call has ended, or can no longer start.
    async fn settle(mut self, rpc: Arc<RpcClient>) {
        let mut pauses = PAUSES;
        let mut timeouts = 0;
        let empty = Compound::default();
        while !self.session.is_lost.load(Relaxed) {
            let patience = Backoff::new(rpc.timeout(), rpc.timeout() * PATIENCE_MAX).after(timeouts);
            match self.session.call_on(&rpc, &mut self.state, &empty, patience).await {
                Ok(_) => break,
                // The next caller opens a session, and so learns what is wrong.
                Err(e) if e.retry() == Retry::Never => self.session.is_lost.store(true, Relaxed),
                // With NFS-Ganesha, each attempt occupies a thread until the first call has ended.
                Err(e) if e.is(Kind::Timeout) => timeouts += 1,
                Err(_) => {}
            }
            tokio::time::sleep(pauses.pause()).await;
        }
        if !self.state.is_in_doubt {
            self.session.free.lock().push_back(self.state);
        }
        drop(self.turn);
    }
}

impl SlotTable {
    fn next_connection(&self) -> usize {
        let mut connections = self.connections.lock();
        connections.rotate_left(1);
        connections[0]
    }

    /// Offers the server another connection for this session.
    async fn bind(self: Arc<Self>, rpc: Arc<RpcClient>, connection: usize) {
        let mut c = Compound::default();
        c.add(Op::BindConnToSession).raw(&self.id).words(&[CDFC4_FORE, 0]);
        match send(&rpc, connection, self.minor_version, &c, &Compound::default(), rpc.timeout()).await {
            Ok(Results { status: 0, .. }) => self.connections.lock().push_back(connection),
            _ => tracing::debug!(server = %rpc.address(), connection, "the session does without a connection"),
        }
    }

    /// Returns `None` if the session is lost. The call has not run then.
    async fn call_on(
        &self,
        rpc: &RpcClient,
        slot: &mut SlotState,
        compound: &Compound,
        patience: Duration,
    ) -> Result<Option<Results>> {
        let SlotState { index, sequence, is_in_doubt } = *slot;
        let mut first = Compound::default();
        // The last word declines the server's cache of replies, because `retry` settles lost ones.
        first.add(Op::Sequence).raw(&self.id).words(&[sequence, index, self.highest_slot, 0]);
        let mut results = loop {
            let connection = self.next_connection();
            slot.is_in_doubt = true;
            let results = match send(rpc, connection, self.minor_version, &first, compound, patience).await {
                // There was no connection, so the server has not seen this call.
                Err(e) if e.retry() == Retry::Later && !in_doubt(&e) => {
                    slot.is_in_doubt = is_in_doubt;
                    return Err(e);
                }
                results => results?,
            };
            if connection == 0 || !WRONG_CONNECTION.contains(&results.status) {
                break results;
            }
            self.connections.lock().retain(|other| *other != connection);
        };
        // The result repeats the arguments, and adds hints about slots before its flags.
        match results.of(Op::Sequence).and_then(|r| r.skip(32).and_then(|()| r.u32())) {
            Ok(flags) => results.flags = flags,
            Err(_) if is_in_doubt && ALREADY_SEEN.contains(&results.status) => {}
            Err(_) if SESSION_IS_LOST.contains(&results.status) => {
                self.is_lost.store(true, Relaxed);
                return Ok(None);
            }
            Err(e) => return Err(e),
        }
        *slot = SlotState { index, sequence: sequence.wrapping_add(1), is_in_doubt: false };
        Ok(Some(results))
    }
}

async fn send(
    rpc: &RpcClient,
    connection: usize,
    minor: u32,
    first: &Compound,
    rest: &Compound,
    patience: Duration,
) -> Result<Results> {
    let mut head = Encoder::default();
    head.opaque(b"").words(&[minor, first.count + rest.count]).raw(&first.head.0).raw(&rest.head.0);
    Results::new(rpc.call_over(connection, COMPOUND, &head, rest.payload.clone(), &rest.tail.0, patience).await?)
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Channel {
    /// A numbered `client` keeps its state at the server from one session to the next.
    /// Its user must send RECLAIM_COMPLETE.
    pub(super) fn new(
        address: &Endpoint,
        connections: usize,
        timeout: Duration,
        minors: RangeInclusive<u32>,
        client: Option<u128>,
    ) -> Channel {
        let rpc = Arc::new(RpcClient::new(NFS, address, connections, timeout));
        let (doubts, unsettled) = mpsc::unbounded::<Doubt>();
        let tasks = TaskGroup::new();
        let shared = rpc.clone();
        tasks.spawn(unsettled.for_each_concurrent(None, move |doubt| doubt.settle(shared.clone())));
        let owner = format!("efc-{:x}", client.unwrap_or_else(rand::random));
        let verifier = client.map(|_| 0);
        Channel { rpc, doubts, tasks, minor_versions: minors, owner, verifier, session: Default::default() }
    }

    /// Returns another channel to the same node.
    pub(super) fn for_client(&self, client: u128) -> Channel {
        Channel::new(self.rpc.address(), 1, self.rpc.timeout(), self.minor_versions.clone(), Some(client))
    }

    /// Runs `compound` at most once.
    pub(super) async fn call(&self, compound: &Compound) -> Result<Results> {
        for _ in 0..2 {
            if let Some(results) = self.call_in(&self.session().await?, compound).await? {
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
            None => Ok(current.insert(Actor::default().run(self.open()).await.map_err(unsent)?).clone()),
        }
    }

    fn unsteady(&self) -> Error {
        unsent(Error::new(Kind::Unavailable, format!("{} has dropped a new NFSv4 session", self.rpc.address())))
    }

    /// Returns `None` if the session is lost. The call has not run then.
    pub(super) async fn call_in(&self, session: &Arc<SlotTable>, compound: &Compound) -> Result<Option<Results>> {
        let turn = session.turns.take(compound.subjects.clone()).await?;
        if session.is_lost.load(Relaxed) {
            return Ok(None);
        }
        let Some(state) = session.free.lock().pop_front() else { return Ok(None) };
        let mut slot = BusySlot { channel: self, session, state, turn };
        session.call_on(&self.rpc, &mut slot.state, compound, self.rpc.timeout()).await
    }

    async fn call_without_session(&self, minor_version: u32, compound: &Compound) -> Result<Results> {
        send(&self.rpc, 0, minor_version, compound, &Compound::default(), self.rpc.timeout()).await
    }

    /// Returns the highest common minor version, our client id, the number for CREATE_SESSION
    /// and the server's flags.
    async fn introduce(&self) -> Result<(u32, u64, u32, u32)> {
        let mut c = Compound::default();
        c.add(Op::ExchangeId).u64(self.verifier.unwrap_or_else(rand::random)).opaque(self.owner.as_bytes());
        // No protection of state, and no name of the implementation.
        c.head.words(&[EXCHGID4_FLAG_USE_NON_PNFS, 0, 0]);
        for minor_version in self.minor_versions.clone().rev() {
            let mut results = self.call_without_session(minor_version, &c).await?;
            if results.status != MINOR_VERS_MISMATCH {
                let r = results.of(Op::ExchangeId)?;
                return Ok((minor_version, r.u64()?, r.u32()?, r.u32()?));
            }
        }
        let server = self.rpc.address();
        let least = self.minor_versions.start();
        Err(Error::new(Kind::Unsupported, format!("{server} does not speak NFSv4.{least}; try another `vers`")))
    }

    async fn open(&self) -> Result<Arc<SlotTable>> {
        let (minor_version, client, sequence, flags) = self.introduce().await?;
        let limits = |bytes, operations, slots| [0, bytes, bytes, OVERHEAD_BYTES, operations, slots, 0];
        let mut c = Compound::default();
        let w = c.add(Op::CreateSession).u64(client).words(&[sequence, 0]);
        w.words(&limits(REPLY_BYTES_MAX as u32, OPERATIONS_MAX, SLOTS_MAX));
        // We take no callbacks, but must state their limits, program and one flavor, AUTH_NONE.
        w.words(&limits(4096, 2, 1)).words(&[0x4000_0000, 1, 0]);
        let mut results = self.call_without_session(minor_version, &c).await?;
        let r = results.of(Op::CreateSession)?;
        let id = r.array()?;
        r.skip(12)?;
        let bytes = r.u32()?.min(r.u32()?);
        let _cached = r.u32()?;
        let _operations = r.u32()?;
        let slots = r.u32()?.min(SLOTS_MAX);
        let session = Arc::new(SlotTable {
            id,
            minor_version,
            is_resumed: flags & EXCHGID4_FLAG_CONFIRMED_R != 0,
            connections: Mutex::new([0].into()),
            data_bytes_max: 1 << bytes.saturating_sub(OVERHEAD_BYTES).max(1).ilog2(),
            highest_slot: slots.checked_sub(1).ok_or_else(|| garbled("a session without slots"))?,
            turns: Turns::new(slots as usize, self.rpc.timeout()),
            free: Mutex::new((0..slots).map(|index| SlotState { index, sequence: 1, is_in_doubt: false }).collect()),
            is_lost: AtomicBool::new(false),
        });
        if self.verifier.is_some() {
            return Ok(session);
        }
        // The server refuses OPEN until we have said that we reclaim nothing.
        let mut c = Compound::default();
        c.add(Op::ReclaimComplete).words(&[0]);
        self.call_in(&session, &c).await?.ok_or_else(|| self.unsteady())?.of(Op::ReclaimComplete)?;
        for connection in 1..self.rpc.connections() {
            self.tasks.spawn(session.clone().bind(self.rpc.clone(), connection));
        }
        Ok(session)
    }
}
