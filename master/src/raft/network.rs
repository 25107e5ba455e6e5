//! Sends openraft's messages to other masters over gRPC.
//!
//! There is one shared channel per address, and it reconnects automatically. The channel is
//! discarded if the wrong master replies, because the host name may have resolved to an outdated
//! address.
//!
//! Every message is addressed to a node id and a store (the id of that node's data directory). An
//! outage of a peer is logged once when it starts and once when it ends.

use super::chunks;
use super::types::{Peer, Snapshot, TypeConfig, Vote};
use crate::rules::UNKNOWN_CALL;
use crate::state::{decode, encode};
use bytes::Bytes;
use efc_client::channel::to_master;
use efc_common::{Error, Kind, Result};
use efc_proto::control::raft_client::RaftClient;
use efc_proto::control::{HelloReply, HelloRequest, RaftMessage};
use efc_proto::status::from_status;
use efc_trust::Trust;
use openraft::RaftNetworkFactory;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// The maximum message size in either direction. An append is at most 1 MiB plus one entry, and a
/// snapshot chunk is smaller.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The maximum number of cached channels. Old ones accumulate when peers change their addresses.
const CHANNELS_MAX: usize = 64;
/// How long a peer's RPCs must fail before a warning. A busy host misses single heartbeats.
const WARN_AFTER: Duration = Duration::from_secs(2);

type RpcResult<T> = std::result::Result<T, RPCError<TypeConfig>>;

/// Creates a [`Link`] for each peer. Clones share the channels.
#[derive(Clone)]
pub(crate) struct Network {
    shared: Arc<NetworkState>,
}

/// A series of failed RPCs to one peer.
struct Outage {
    since: Instant,
    is_logged: bool,
}

struct NetworkState {
    channels: Mutex<HashMap<String, Channel>>,
    trust: Trust,
    /// The peers whose last RPC failed.
    down: Mutex<HashMap<u64, Outage>>,
    /// The delay before retrying an unreachable peer.
    backoff: Duration,
}

/// openraft's client for one peer.
pub(crate) struct Link {
    target: u64,
    peer: Peer,
    network: Network,
}

impl Network {
    /// Creates a network that waits for `backoff` before retrying an unreachable peer.
    pub(crate) fn new(backoff: Duration, trust: &Trust) -> Self {
        Network {
            shared: Arc::new(NetworkState {
                channels: Mutex::default(),
                trust: trust.clone(),
                down: Mutex::default(),
                backoff,
            }),
        }
    }

    pub(super) fn trust(&self) -> &Trust {
        &self.shared.trust
    }

    fn client(&self, addr: &str) -> Result<RaftClient<Channel>> {
        let mut channels = self.shared.channels.lock();
        if channels.len() >= CHANNELS_MAX && !channels.contains_key(addr) {
            channels.clear();
        }
        let channel = match channels.get(addr) {
            Some(c) => c.clone(),
            None => {
                let _entered = super::RAFT_RUNTIME.get().map(tokio::runtime::Handle::enter);
                let channel = to_master(addr, &self.shared.trust)?;
                channels.insert(addr.to_string(), channel.clone());
                channel
            }
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Discards the channel to `addr`, so that the next message resolves the name again.
    fn forget(&self, addr: &str) {
        self.shared.channels.lock().remove(addr);
    }

    /// Requests the identity of the master at `addr` over a new connection.
    ///
    /// # Errors
    /// [`Kind::Unavailable`] or [`Kind::Timeout`] if there is no reply.
    pub(crate) async fn hello(&self, addr: &str, deadline: Duration) -> Result<HelloReply> {
        self.forget(addr);
        let mut request = Request::new(HelloRequest {});
        request.set_timeout(deadline);
        let reply = self.client(addr)?.hello(request).await;
        Ok(reply.map_err(|s| from_status(&s).with("master", addr))?.into_inner())
    }

    /// Returns whether the last message to `node` failed.
    pub(super) fn is_down(&self, node: u64) -> bool {
        self.shared.down.lock().contains_key(&node)
    }

    fn record_reachability(&self, link: &Link, failure: Option<&Error>) {
        let mut down = self.shared.down.lock();
        let Some(e) = failure else {
            if down.remove(&link.target).is_some_and(|outage| outage.is_logged) {
                tracing::info!(node = link.target, addr = %link.peer.addr, "the master is reachable again");
            }
            return;
        };
        let outage = down.entry(link.target).or_insert_with(|| Outage { since: Instant::now(), is_logged: false });
        let is_lasting = outage.since.elapsed() >= WARN_AFTER;
        if is_lasting && !std::mem::replace(&mut outage.is_logged, true) {
            tracing::warn!(node = link.target, addr = %link.peer.addr, error = %e, "a master is unreachable");
        }
    }
}

enum RaftMethod {
    Append,
    Vote,
    PreVote,
    Snapshot,
}

fn rpc_error(e: Error) -> RPCError<TypeConfig> {
    match e.kind() {
        // openraft backs off after `Unreachable`, but retries other errors immediately.
        Kind::Unavailable | Kind::Stale | Kind::Invalid => RPCError::Unreachable(Unreachable::new(&e)),
        _ => RPCError::Network(NetworkError::new(&e)),
    }
}

impl Link {
    async fn send(&self, call: RaftMethod, message: RaftMessage, deadline: Duration) -> Result<Bytes> {
        let mut client = self.network.client(&self.peer.addr)?;
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        let reply: std::result::Result<Response<RaftMessage>, Status> = match call {
            RaftMethod::Append => client.append(request).await,
            RaftMethod::Vote => client.vote(request).await,
            RaftMethod::PreVote => client.pre_vote(request).await,
            RaftMethod::Snapshot => client.snapshot(request).await,
        };
        let answer = reply.map(|r| r.into_inner().payload).map_err(|s| from_status(&s));
        if answer.as_ref().is_err_and(|e| e.is(Kind::Stale)) {
            self.network.forget(&self.peer.addr);
        }
        self.network.record_reachability(self, answer.as_ref().err());
        answer
    }

    async fn exchange<Q: Serialize, A: DeserializeOwned>(
        &self,
        call: RaftMethod,
        body: &Q,
        data: Bytes,
        option: &RPCOption,
    ) -> Result<A> {
        let payload = encode(body)?.into();
        let message = RaftMessage { payload, to_node: self.target, to_store: self.peer.store, data };
        decode(&self.send(call, message, option.hard_ttl()).await?)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        option: &RPCOption,
    ) -> RpcResult<SnapshotResponse<TypeConfig>> {
        for (header, data) in chunks::split(vote, snapshot) {
            if let Some(response) =
                self.exchange(RaftMethod::Snapshot, &header, data, option).await.map_err(rpc_error)?
            {
                return Ok(response);
            }
        }
        Err(RPCError::Unreachable(Unreachable::from_string("the master has not confirmed the snapshot")))
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Link {
        Link { target, peer: node.clone(), network: self.clone() }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let answer: StreamAppendResult<TypeConfig> =
            self.exchange(RaftMethod::Append, &rpc, Bytes::new(), &option).await.map_err(rpc_error)?;
        Ok(answer.map_err(Into::into))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> std::result::Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot, &option) => Ok(sent?),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        self.exchange(RaftMethod::Vote, &rpc, Bytes::new(), &option).await.map_err(rpc_error)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.exchange(RaftMethod::PreVote, &rpc, Bytes::new(), &option).await {
            // A master that does not know the call leaves the decision to the vote itself. The
            // group could otherwise elect nobody in the middle of an upgrade.
            Err(e) if e.is(Kind::PermissionDenied) && e.to_string().contains(UNKNOWN_CALL) => {
                Ok(VoteResponse::new(rpc.vote, None, true))
            }
            answer => answer.map_err(rpc_error),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.network.shared.backoff)))
    }
}
