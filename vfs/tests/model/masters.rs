//! The masters: the real lease engine behind the real gRPC interface, without Raft or a network.

use crate::chance::{elapsed, event, pause};
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, SessionId};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind};
use efc_master::lease::{Bounds, Effect, Engine, Event};
use efc_proto::control::{
    CloseSessionReply, HintReply, HintRequest, KeepSessionReply, LeaseClientMessage, LeaseServerMessage,
    OpenSessionReply, OpenSessionRequest, SessionRef,
};
use efc_proto::lease::{ClientMessage, ServerMessage, Welcome, down_to_wire, hint_from_wire, up_from_wire};
use efc_proto::status::to_status;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::ready;
use futures::stream::{self, BoxStream, StreamExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

pub(crate) const LEASE: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(250);
/// The limits for the delay of one message, in milliseconds. Later messages wait for it.
const DELAYS: [u64; 8] = [1, 1, 1, 2, 2, 5, 20, 100];

pub(crate) struct Leader {
    engine: Engine,
    welcome: Welcome,
    sessions: BTreeMap<SessionId, Incarnation>,
    streams: BTreeMap<SessionId, (Incarnation, UnboundedSender<ServerMessage>)>,
    /// The number of the latest incarnation of any session.
    incarnations: u64,
    /// Whether mounts hear of each other's renames. They must be correct without that too.
    pub(crate) passes_hints: bool,
}

impl Leader {
    pub(crate) fn start() -> Arc<Mutex<Leader>> {
        let welcome = Welcome { term: 0, lease: LEASE, margin: LEASE / 5 };
        let engine = Engine::new(welcome.times(), Bounds::default());
        let mut leader = Leader {
            engine,
            welcome,
            sessions: BTreeMap::new(),
            streams: BTreeMap::new(),
            incarnations: 0,
            passes_hints: false,
        };
        leader.replace();
        let leader = Arc::new(Mutex::new(leader));
        let ticking = leader.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TICK).await;
                ticking.lock().feed(Event::Tick, 0);
            }
        });
        leader
    }

    /// Makes way for a new leader, which knows the sessions but not their leases.
    pub(crate) fn replace(&mut self) {
        self.welcome.term += 1;
        self.streams.clear();
        let sessions = self.sessions.clone().into_iter().collect();
        self.feed(Event::EpochStarted { term: self.welcome.term, sessions }, 0);
    }

    fn feed(&mut self, event: Event, renewal: u64) {
        let mut effects = Vec::new();
        self.engine.on(elapsed(), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Notify { session, incarnation, notice } => {
                    self.send(session, incarnation, ServerMessage::Lease(notice));
                }
                Effect::Renew { session, incarnation } => {
                    self.send(session, incarnation, ServerMessage::Renewed { renewal })
                }
                Effect::RefuseRenewal { session, incarnation, reason } => {
                    self.send(session, incarnation, ServerMessage::NotRenewed { renewal, reason });
                }
                Effect::Fence { session, incarnation } => {
                    event!("the leader fences session {session}");
                    self.end(session, incarnation);
                }
                Effect::Prove { term } => self.feed(Event::Proved { term }, 0),
            }
        }
    }

    fn send(&self, session: SessionId, incarnation: Incarnation, message: ServerMessage) {
        if let Some((_, stream)) = self.streams.get(&session).filter(|(current, _)| *current == incarnation) {
            let _ = stream.unbounded_send(message);
        }
    }

    fn end(&mut self, session: SessionId, incarnation: Incarnation) {
        self.sessions.retain(|id, current| (*id, *current) != (session, incarnation));
        self.feed(Event::SessionEnded { session, incarnation }, 0);
    }

    fn check(&self, session: SessionId, incarnation: Incarnation) -> Result<(), Status> {
        match self.sessions.get(&session) {
            Some(current) if *current == incarnation => Ok(()),
            Some(_) => Err(to_status(&Error::new(Kind::Stale, "the session has another incarnation"))),
            None => Err(to_status(&Error::new(Kind::NotFound, "the session is not open"))),
        }
    }
}

/// Prints a message up to a file's times, whose nanoseconds differ between two runs of a seed.
fn timeless(message: &impl std::fmt::Debug) -> String {
    format!("{message:?}").split(", atime").take(1).collect()
}

/// One mount process's connection to the leader.
#[derive(Clone)]
pub(crate) struct LeaderLink {
    pub(crate) mount: usize,
    pub(crate) leader: Arc<Mutex<Leader>>,
    /// The tasks of the process, which stop when it dies.
    pub(crate) process: TaskGroup,
    /// Whether all messages are lost.
    pub(crate) is_cut: Arc<AtomicBool>,
}

impl LeaderLink {
    pub(crate) fn client(self) -> MasterClient {
        let connect = service_fn(move |_| {
            let ((near, far), link) = (tokio::io::duplex(1 << 16), self.clone());
            let incoming = stream::iter([Ok::<_, Infallible>(far)]).chain(stream::pending());
            let service = service_fn(move |request| link.clone().route(request));
            tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
            ready(Ok::<_, Infallible>(TokioIo::new(near)))
        });
        let client = MasterClient::new(vec!["leader:1".into()], &Default::default()).expect("an address");
        client.set_channel("leader:1", Endpoint::from_static("http://leader:1").connect_with_connector_lazy(connect));
        client
    }

    async fn route(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let path = request.uri().path().to_owned();
        Ok(match path.rsplit('/').next() {
            _ if !self.is_up() => Status::unavailable("the network is down").into_http(),
            Some("OpenSession") => {
                Grpc::new(ProstCodec::default()).unary(service_fn(|r| ready(self.open(r))), request).await
            }
            Some("KeepSession") => {
                Grpc::new(ProstCodec::default()).unary(service_fn(|r| ready(self.keep(r))), request).await
            }
            Some("CloseSession") => {
                Grpc::new(ProstCodec::default()).unary(service_fn(|r| ready(self.close(r))), request).await
            }
            Some("Hint") if self.leader.lock().passes_hints => {
                Grpc::new(ProstCodec::default()).unary(service_fn(|r| ready(self.hint(r))), request).await
            }
            Some("Talk") => {
                Grpc::new(ProstCodec::default()).streaming(service_fn(|r| self.clone().talk(r)), request).await
            }
            _ => Status::unimplemented(path).into_http(),
        })
    }

    fn is_up(&self) -> bool {
        !self.is_cut.load(Relaxed) && !self.process.is_stopped()
    }

    fn open(&self, request: Request<OpenSessionRequest>) -> Result<Response<OpenSessionReply>, Status> {
        let (request, mut leader) = (request.into_inner(), self.leader.lock());
        if request.resume != 0 {
            leader.check(SessionId(request.resume), Incarnation(request.incarnation))?;
        }
        leader.incarnations += 1;
        let incarnation = Incarnation(leader.incarnations);
        let session = SessionId(if request.resume == 0 { incarnation.0 } else { request.resume });
        event!("m{} opens session {session}", self.mount);
        leader.sessions.insert(session, incarnation);
        leader.feed(Event::SessionUp { session, incarnation }, 0);
        Ok(Response::new(OpenSessionReply {
            session: session.0,
            incarnation: incarnation.0,
            expire_ms: leader.welcome.lease.as_millis() as u64,
            margin_ms: leader.welcome.margin.as_millis() as u64,
            term: leader.welcome.term,
            ..Default::default()
        }))
    }

    fn keep(&self, request: Request<SessionRef>) -> Result<Response<KeepSessionReply>, Status> {
        let request = request.into_inner();
        self.leader.lock().check(SessionId(request.session), Incarnation(request.incarnation))?;
        Ok(Response::new(KeepSessionReply::default()))
    }

    fn close(&self, request: Request<SessionRef>) -> Result<Response<CloseSessionReply>, Status> {
        let request = request.into_inner();
        self.leader.lock().end(SessionId(request.session), Incarnation(request.incarnation));
        Ok(Response::new(CloseSessionReply {}))
    }

    fn hint(&self, request: Request<HintRequest>) -> Result<Response<HintReply>, Status> {
        let leader = self.leader.lock();
        for hint in request.into_inner().hints {
            let hint = hint_from_wire(hint).expect("a valid hint");
            for (session, incarnation) in &leader.sessions {
                leader.send(*session, *incarnation, ServerMessage::Hint(hint.clone()));
            }
        }
        Ok(Response::new(HintReply { sessions: leader.sessions.len() as u64 }))
    }

    async fn talk(
        self,
        request: Request<Streaming<LeaseClientMessage>>,
    ) -> Result<Response<BoxStream<'static, Result<LeaseServerMessage, Status>>>, Status> {
        let mut incoming = request.into_inner();
        let Some(Ok(ClientMessage::Hello { session, incarnation })) = incoming.message().await?.map(up_from_wire)
        else {
            return Err(Status::unavailable("the stream has ended"));
        };
        let (stream, outgoing) = unbounded();
        let mut leader = self.leader.lock();
        leader.check(session, incarnation)?;
        leader.streams.insert(session, (incarnation, stream));
        leader.send(session, incarnation, ServerMessage::Welcome(leader.welcome));
        tokio::spawn(self.clone().listen((session, incarnation), leader.welcome.term, incoming));
        let link = self.clone();
        let delayed = outgoing.then(async |message| (pause(&DELAYS).await, message));
        let arriving = delayed.filter_map(move |((), message)| {
            if let (ServerMessage::Lease(notice), true) = (&message, link.is_up()) {
                event!("    m{} gets {}", link.mount, timeless(notice));
            }
            ready(link.is_up().then(|| Ok(down_to_wire(&message))))
        });
        Ok(Response::new(arriving.boxed()))
    }

    async fn listen(self, from: (SessionId, Incarnation), term: u64, mut incoming: Streaming<LeaseClientMessage>) {
        let (session, incarnation) = from;
        while let Ok(Some(message)) = incoming.message().await {
            pause(&DELAYS).await;
            let mut leader = self.leader.lock();
            match up_from_wire(message).expect("a valid message") {
                _ if !self.is_up() || leader.welcome.term != term => {}
                ClientMessage::Renew { renewal } => leader.feed(Event::Renewed { session, incarnation }, renewal),
                ClientMessage::Lease(message) => {
                    event!("    m{} sends {}", self.mount, timeless(&message));
                    leader.feed(Event::Received { session, incarnation, message }, 0);
                }
                _ => {}
            }
        }
    }
}
