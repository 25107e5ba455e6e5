//! Enforces [`RULES`] in front of a gRPC service, so that no handler can forget them.

use super::{Need, RULES, Rule, TOKEN_MAY_CALL};
use crate::state::State;
use crate::telemetry::Telemetry;
use efc_common::fair::{CallerId, FairShare, Portion};
use efc_common::id::SessionId;
use efc_common::{Error, Kind, Result};
use efc_proto::owner::{KEY_HEADER, owner_of};
use efc_proto::status::{from_status, to_status};
use efc_trust::role::Standing;
use efc_trust::{Peer, Role};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

/// How long the first message of a call may take to arrive.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// A flag and a length precede each message (gRPC over HTTP/2, "Length-Prefixed-Message").
const PREFIX_BYTES: usize = 5;

/// The memory for the messages that are arriving or being answered.
static MESSAGE_MEMORY: LazyLock<FairShare> = LazyLock::new(|| FairShare::new(64 << 20));
/// The memory of a call besides its message.
const CALL_BYTES: u64 = 1 << 10;

/// Counts the latest message of a call towards the share of its caller.
struct MessageMeter {
    caller: CallerId,
    memory: Option<Portion>,
    /// As much of the next message's prefix as has arrived.
    prefix: Vec<u8>,
    /// The bytes of the current message that have not.
    left: usize,
}

impl MessageMeter {
    /// Follows the next bytes of a body. A message counts from its prefix on, because the decoder
    /// allocates for all of it then.
    fn pass(&mut self, mut data: &[u8]) -> Result<()> {
        loop {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return Ok(()) };
            self.prefix.push(*byte);
            data = rest;
            let Ok([_, length @ ..]) = <[u8; PREFIX_BYTES]>::try_from(&self.prefix[..]) else { continue };
            self.prefix.clear();
            self.left = u32::from_be_bytes(length) as usize;
            self.memory = None;
            let bytes = self.left.min(MESSAGE_BYTES_MAX) as u64 + CALL_BYTES;
            let too_many = || Error::new(Kind::Exhausted, "this caller has too many unfinished calls");
            self.memory = Some(MESSAGE_MEMORY.try_take(self.caller, bytes).ok_or_else(too_many)?);
        }
    }
}

/// Returns a body that fails if its caller has too much memory in unfinished calls.
fn metered(body: Body, peer: &Peer) -> Body {
    // Raft must go on, whatever the clients do.
    if peer.is_one_of(&[Role::Master]) {
        return body;
    }
    let mut meter = MessageMeter { caller: peer.caller(), memory: None, prefix: Vec::new(), left: 0 };
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        if let Some(data) = frame.data_ref() {
            meter.pass(data).map_err(|e| to_status(&e))?;
        }
        Ok::<_, tonic::Status>(frame)
    });
    Body::new(StreamBody::new(frames))
}

/// Wraps a gRPC service and rejects the calls that [`RULES`] does not allow.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    service: S,
    telemetry: Arc<Telemetry>,
}

impl<S> Guarded<S> {
    pub(crate) fn new(service: S, telemetry: &Arc<Telemetry>) -> Self {
        Guarded { service, telemetry: telemetry.clone() }
    }
}

/// Returns the first message of `body`, and a body that still begins with it.
async fn peek(mut body: Body) -> Result<(Vec<u8>, Body)> {
    let mut frames = Vec::new();
    let mut bytes = Vec::new();
    loop {
        if let Some(([_, length @ ..], rest)) = bytes.split_first_chunk::<PREFIX_BYTES>() {
            let length = u32::from_be_bytes(*length) as usize;
            if length > MESSAGE_BYTES_MAX {
                return Err(Error::new(Kind::Invalid, "the request is too long").with("bytes", length));
            }
            if let Some(message) = rest.get(..length) {
                let again = stream::iter(frames).map(Ok).chain(BodyStream::new(body));
                return Ok((message.to_vec(), Body::new(StreamBody::new(again))));
            }
        }
        let frame = body.frame().await.ok_or_else(|| Error::new(Kind::Invalid, "the call has no request"))?;
        let frame = frame.map_err(|status| from_status(&status))?;
        if let Some(data) = frame.data_ref().filter(|data| !data.is_empty()) {
            bytes.extend_from_slice(data);
            frames.push(frame);
        }
    }
}

/// Returns the request if its caller may make it.
async fn admit(telemetry: &Telemetry, request: Request<Body>) -> Result<Request<Body>> {
    let (head, body) = request.into_parts();
    let Some(peer) = head.extensions.get::<Peer>() else {
        return Err(Error::new(Kind::PermissionDenied, "the caller's identity is unknown"));
    };
    let call = head.uri.path().strip_prefix("/efc.control.").unwrap_or_default();
    let unknown = &Rule { call: super::UNKNOWN_CALL, roles: &[], needs: None };
    let rule = RULES.iter().find(|rule| rule.call == call).unwrap_or(unknown);
    let is_joining = matches!(peer.standing, Standing::Token(_)) && TOKEN_MAY_CALL.contains(&call);
    if !peer.is_one_of(rule.roles) && !is_joining {
        return Err(telemetry.node.trust().refused_role(peer, rule.call));
    }
    let body = metered(body, peer);
    let Some(needs) = rule.needs else { return Ok(Request::from_parts(head, body)) };
    let late = |_| Error::new(Kind::Timeout, "the request did not arrive in time");
    let (message, body) = tokio::time::timeout(MESSAGE_TIMEOUT, peek(body)).await.map_err(late)??;
    let key = head.headers.get(KEY_HEADER).map_or(&[][..], |key| key.as_bytes());
    for need in needs(&message).map_err(|e| Error::new(Kind::Invalid, "the request is malformed").caused_by(e))? {
        check(telemetry, peer, key, need).await?;
    }
    Ok(Request::from_parts(head, body))
}

async fn check(telemetry: &Telemetry, peer: &Peer, key: &[u8], need: Need) -> Result<()> {
    let node = &telemetry.node;
    let denied = |text| Err(Error::new(Kind::PermissionDenied, text).with("peer", peer));
    let logged = |outcome: Result<()>| outcome.inspect_err(|e| node.trust().refused(peer.ip, e));
    match need {
        Need::OwnerKey => logged(owner_of(key).map(drop)),
        Need::Worker(id) => logged(peer.check_worker(&id)),
        Need::Dataset(name) => peer.check_dataset(&name, false),
        Need::RoleFor(roles, _) if peer.is_one_of(roles) => Ok(()),
        Need::RoleFor(_, refusal) => logged(denied(refusal)),
        Need::Job(_) if peer.is_one_of(&[Role::Admin]) => Ok(()),
        Need::Job(job) => {
            let owner = owner_of(key)?;
            node.require_leader()?;
            match job.id == 0 || tokio::task::block_in_place(|| telemetry.stored_job(&job))?.owner == owner {
                true => Ok(()),
                false => logged(denied("only the process that runs a job may report on it")),
            }
        }
        Need::Session(0) => Ok(()),
        Need::Session(id) => {
            let owner = owner_of(key)?;
            let is_own = |s: &State| s.sessions().get(&SessionId(id)).is_some_and(|session| session.owner == owner);
            node.require_leader()?;
            // A new leader may not have applied the session yet.
            if node.read(is_own) || node.linearizable().await.map(|()| node.read(is_own))? {
                return Ok(());
            }
            // An honest mount asks for somebody else's session once the masters have lost their
            // state, and must then open a new one.
            Err(Error::new(Kind::NotFound, format!("session {id} is not open; open a new one")))
        }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Guarded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, std::result::Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<std::result::Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The services that tonic generates are always ready, and so are their clones.
        let Guarded { mut service, telemetry } = self.clone();
        Box::pin(async move {
            match admit(&telemetry, request).await {
                Ok(request) => service.call(request).await,
                Err(e) => Ok(to_status(&e).into_http()),
            }
        })
    }
}
