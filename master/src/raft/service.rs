//! The `Raft` gRPC service. It receives messages from other masters and passes them to openraft if
//! they are addressed to this node and its data directory.

use super::chunks::{ChunkHeader, PartialSnapshot};
use super::node::RaftNode;
use super::types::TypeConfig;
use crate::state::{decode, encode};
use bytes::Bytes;
use efc_common::{Error, Kind};
use efc_proto::control::raft_server::{Raft as RaftRpc, RaftServer};
use efc_proto::control::{HelloReply, HelloRequest, RaftMessage};
use efc_proto::status::to_status;
use openraft::raft::{AppendEntriesRequest, AppendError, StreamAppendResult, VoteRequest};
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The server side of the Raft protocol between masters.
pub(crate) struct RaftService {
    node: Arc<RaftNode>,
    snapshot: Mutex<PartialSnapshot>,
}

impl RaftService {
    /// Creates the service, ready to be added to a gRPC server.
    pub(crate) fn service(node: Arc<RaftNode>) -> RaftServer<Self> {
        RaftServer::new(RaftService { node, snapshot: Mutex::default() })
            .max_decoding_message_size(super::network::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(super::network::MESSAGE_BYTES_MAX)
    }

    /// Rejects a message addressed to another node that once had this address, or to this node's
    /// previous data directory.
    fn check_recipient(&self, m: &RaftMessage) -> Result<(), Status> {
        let me = self.node.identity();
        if m.to_node == me.node && m.to_store == me.store {
            return Ok(());
        }
        let text = match m.to_node == me.node {
            true => format!("node {} restarted without its data and must be added to the group again", me.node),
            false => format!("this is node {}, not {}", me.node, m.to_node),
        };
        Err(to_status(&Error::new(Kind::Stale, text)))
    }
}

fn bad(e: Error) -> Status {
    to_status(&Error::new(Kind::Invalid, "cannot parse a Raft message").caused_by(e))
}

fn stopped(e: impl std::error::Error + Send + Sync + 'static) -> Status {
    to_status(&Error::new(Kind::Unavailable, "Raft has stopped").caused_by(e))
}

fn reply<T: Serialize>(result: T) -> Result<Response<RaftMessage>, Status> {
    let payload = encode(&result).map_err(|e| to_status(&e))?.into();
    Ok(Response::new(RaftMessage { payload, to_node: 0, to_store: 0, data: Bytes::new() }))
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    async fn hello(&self, _: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let me = self.node.identity();
        Ok(Response::new(HelloReply {
            node: me.node,
            store: me.store,
            initialised: self.node.is_initialised().await.map_err(|e| to_status(&e))?,
            cluster: self.node.read(|s| s.cluster().to_string()),
            term: self.node.term().await.map_err(|e| to_status(&e))?,
            leaderless: self.node.view().leader.is_none(),
        }))
    }

    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let m = request.into_inner();
        self.check_recipient(&m)?;
        let rpc: AppendEntriesRequest<TypeConfig> = decode(&m.payload).map_err(bad)?;
        let committed = rpc.leader_commit.map_or(0, |log_id| log_id.index);
        let answer = self.node.raft.append_entries(rpc).await.map_err(stopped)?;
        if !matches!(answer, Err(AppendError::HigherVote(_))) {
            self.node.note_contact(committed);
        }
        let answer: StreamAppendResult<TypeConfig> = answer.map_err(Into::into);
        reply(answer)
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let m = request.into_inner();
        self.check_recipient(&m)?;
        let rpc: VoteRequest<TypeConfig> = decode(&m.payload).map_err(bad)?;
        reply(self.node.raft.vote(rpc).await.map_err(stopped)?)
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let m = request.into_inner();
        self.check_recipient(&m)?;
        let rpc: VoteRequest<TypeConfig> = decode(&m.payload).map_err(bad)?;
        reply(self.node.raft.pre_vote(rpc).await.map_err(stopped)?)
    }

    async fn snapshot(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let m = request.into_inner();
        self.check_recipient(&m)?;
        let header: ChunkHeader = decode(&m.payload).map_err(bad)?;
        let whole = self.snapshot.lock().add(&header, &m.data).map_err(|e| to_status(&e))?;
        match whole {
            Some(snapshot) => {
                reply(self.node.raft.install_full_snapshot(header.vote, snapshot).await.map_err(stopped)?)
            }
            None => reply(None::<()>),
        }
    }
}
