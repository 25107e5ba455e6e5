//! The `Leases` gRPC service.
//!
//! Each session (mount) that uses leases keeps one bidirectional stream open to the leader. This
//! module decodes the incoming messages, passes them to the lease server, and streams the server's
//! messages back.

use crate::coordinator::Heartbeats;
use crate::lease::{LeaseServer, OutgoingMessage, StreamHandle};
use crate::raft::RaftNode;
use efc_common::id::{Incarnation, SessionId};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::LeaseClientMessage;
use efc_proto::control::leases_server::{Leases, LeasesServer};
use efc_proto::lease::{ClientMessage, MESSAGE_BYTES_MAX, up_from_wire};
use efc_proto::status::{from_status, to_status};
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

/// How long to wait for the first message on a stream.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Implements the `Leases` gRPC service.
pub(crate) struct LeaseService {
    node: Arc<RaftNode>,
    server: Arc<LeaseServer>,
    heartbeats: Arc<Heartbeats>,
    tasks: TaskGroup,
}

impl LeaseService {
    /// Creates the service, ready to be added to a gRPC server.
    pub(crate) fn service(
        node: Arc<RaftNode>,
        server: Arc<LeaseServer>,
        heartbeats: Arc<Heartbeats>,
        tasks: TaskGroup,
    ) -> LeasesServer<Self> {
        LeasesServer::new(LeaseService { node, server, heartbeats, tasks }).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Reads the initial `Hello`, and checks that it names a session that was opened for leases and
    /// carries that session's current incarnation number.
    async fn handshake(&self, incoming: &mut Streaming<LeaseClientMessage>) -> Result<(SessionId, Incarnation)> {
        self.node.require_leader()?;
        let first = timeout(HELLO_TIMEOUT, incoming.message()).await;
        let first =
            first.map_err(|_| Error::new(Kind::Timeout, "timed out waiting for Hello on a new lease stream"))?;
        let first = first.map_err(|s| from_status(&s))?;
        let Some(ClientMessage::Hello { session, incarnation }) = first.map(up_from_wire).transpose()? else {
            return Err(Error::new(Kind::Invalid, "a lease stream must begin with Hello"));
        };
        self.node.read(|s| match s.sessions().get(&session) {
            None => Err(Error::new(Kind::NotFound, format!("session {session} is not open; open a new one"))),
            Some(x) if x.incarnation != incarnation => {
                Err(Error::new(Kind::Stale, format!("session {session} has incarnation {}", x.incarnation)))
            }
            Some(x) if x.lease_ms == 0 => Err(Error::new(Kind::Invalid, "the session was not opened for leases")),
            Some(_) => Ok((session, incarnation)),
        })
    }
}

#[tonic::async_trait]
impl Leases for LeaseService {
    type TalkStream = BoxStream<'static, OutgoingMessage>;

    async fn talk(
        &self,
        r: Request<Streaming<LeaseClientMessage>>,
    ) -> std::result::Result<Response<Self::TalkStream>, Status> {
        let mut incoming = r.into_inner();
        let entered = match self.handshake(&mut incoming).await {
            Ok((session, incarnation)) => self.server.connect(session, incarnation),
            Err(e) => Err(e),
        };
        let (handle, outgoing) = entered.map_err(|e| to_status(&e))?;
        let server = self.server.clone();
        let heartbeats = self.heartbeats.clone();
        self.tasks.spawn(async move {
            let error = listen(&server, &heartbeats, &handle, incoming).await.err();
            if let Some(e) = &error {
                tracing::debug!(session = %handle.session, error = %e, "a lease stream failed");
            }
            server.disconnect(&handle, error.as_ref());
        });
        Ok(Response::new(outgoing))
    }
}

/// Forwards a session's messages to the lease server until the stream ends or stalls for one lease
/// period.
async fn listen(
    server: &LeaseServer,
    heartbeats: &Heartbeats,
    handle: &StreamHandle,
    mut incoming: Streaming<LeaseClientMessage>,
) -> Result<()> {
    let silence = server.welcome()?.lease;
    let slow = |_| Error::new(Kind::Timeout, "the session stopped sending or reading messages");
    loop {
        if !timeout(silence, handle.backlog.wait_for_room()).await.map_err(slow)? {
            return Ok(());
        }
        let next = timeout(silence, incoming.message()).await.map_err(slow)?;
        let Some(message) = next.map_err(|s| from_status(&s))? else { return Ok(()) };
        let up = up_from_wire(message)?;
        if matches!(up, ClientMessage::Renew { .. }) {
            heartbeats.record_session(handle.session, handle.incarnation);
        }
        server.receive(handle, up)?;
    }
}
