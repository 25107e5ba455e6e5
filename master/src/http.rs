//! The master's HTTP server.
//!
//! It serves the dashboard, `/metrics` (Prometheus), `/healthz` and `/status` (JSON). It also
//! accepts change notifications from object stores at `/events`.

use crate::dashboard::{Dashboard, web};
use crate::events::{self, Notification};
use crate::raft::RaftNode;
use crate::status::status_reply;
use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use efc_client::master::MasterClient;
use efc_common::metrics::counter;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind};
use efc_trust::Trust;
use efc_trust::http::{HttpPeer, MONITORING_ROLES};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::net::TcpListener;

/// The maximum size of a request to `/events`.
const EVENT_BYTES_MAX: usize = 2 << 20;

/// Serves HTTP until `tasks` is stopped. `metrics` renders the Prometheus text.
///
/// # Errors
/// The I/O error of the listener.
pub(crate) async fn serve(
    listener: TcpListener,
    dashboard: Arc<Dashboard>,
    metrics: Arc<dyn Fn() -> String + Send + Sync>,
    events: Option<Events>,
    trust: Trust,
    tasks: TaskGroup,
) -> Result<(), Error> {
    let health = dashboard.telemetry.node.clone();
    let status = dashboard.telemetry.node.clone();
    let pages = web::routes(dashboard.clone());
    // The dashboard's metrics name datasets and pods.
    let exposition = move |ConnectInfo(from): ConnectInfo<HttpPeer>| async move {
        if from.peer.is_one_of(MONITORING_ROLES) { dashboard.metrics(metrics()).await } else { metrics() }
    };
    let app = pages
        .route("/metrics", get(exposition))
        .route("/healthz", get(move || std::future::ready(healthz(&health))))
        .route("/status", get(move || std::future::ready(axum::Json(status_json(&status)))))
        .route("/events", post(take_events).with_state(events.map(Arc::new)));
    // These paths need no client certificate. `/events` checks a token, and the dashboard has its
    // own login.
    efc_trust::http::serve(app, listener, &trust, [&["/healthz", "/events"], &web::paths()[..]].concat(), &tasks).await
}

/// The state of the `/events` endpoint, which forwards change notifications to the leader.
pub(crate) struct Events {
    token: String,
    /// A client that finds the leader, starting at this master.
    leader: MasterClient,
}

impl Events {
    /// Creates an endpoint that requires `token`. `own` is this master's gRPC address.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for an empty token.
    pub(crate) fn new(token: String, own: &str, trust: &Trust) -> Result<Events, Error> {
        if token.is_empty() {
            return Err(Error::new(Kind::Invalid, "--events-token is empty; set it to a secret value"));
        }
        Ok(Events { token, leader: MasterClient::new(vec![own.to_string()], trust)? })
    }
}

async fn take_events(
    State(events): State<Option<Arc<Events>>>,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: Body,
) -> (StatusCode, String) {
    let Some(events) = events else {
        return (StatusCode::NOT_FOUND, "this master does not accept events: start it with --events-token\n".into());
    };
    let bearer = headers.get("authorization").and_then(|v| v.to_str().ok()?.strip_prefix("Bearer "));
    let given = bearer.or(query.get("token").map(String::as_str)).unwrap_or_default();
    if !constant_time_eq(given.as_bytes(), events.token.as_bytes()) {
        return (StatusCode::FORBIDDEN, "the token does not match --events-token\n".into());
    }
    // Read the body only after checking the token, so that unauthenticated peers cannot fill our
    // memory.
    let Ok(body) = axum::body::to_bytes(body, EVENT_BYTES_MAX).await else {
        return (StatusCode::PAYLOAD_TOO_LARGE, format!("more than {EVENT_BYTES_MAX} bytes of events\n"));
    };
    match events::read(&body) {
        Err(e) => (StatusCode::BAD_REQUEST, format!("{e}\n")),
        Ok(Notification::Confirm(url)) => {
            tracing::warn!(url, "visit this URL to confirm the SNS subscription");
            (StatusCode::OK, "visit the address in the master's log\n".into())
        }
        Ok(Notification::Changes(hints)) => {
            let keys: usize = hints.iter().map(|h| h.keys.len()).sum();
            counter!("efc_master_event_keys_total").increment(keys as u64);
            match events.leader.hint(&hints).await {
                Ok(sessions) => (StatusCode::OK, format!("{keys} keys, {sessions} mounts\n")),
                Err(e) => (StatusCode::SERVICE_UNAVAILABLE, format!("{e}\n")),
            }
        }
    }
}

/// Compares two byte strings in a time that depends only on their lengths.
pub(crate) fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |all, (x, y)| all | (x ^ y)) == 0
}

/// Reports the master as healthy if it knows a leader and votes. Kubernetes may then take
/// another master away.
fn healthz(node: &RaftNode) -> (StatusCode, &'static str) {
    match node.view().leader {
        _ if node.is_disk_stuck() => (StatusCode::SERVICE_UNAVAILABLE, "the disk does not answer\n"),
        Some(_) if node.is_voter() => (StatusCode::OK, "ok\n"),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "not a voter\n"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "no leader\n"),
    }
}

fn status_json(node: &RaftNode) -> serde_json::Value {
    let s = status_reply(node);
    let masters: Vec<_> = s
        .masters
        .iter()
        .map(|m| serde_json::json!({"node": m.node, "addr": m.addr, "voter": m.voter, "matched": m.matched}))
        .collect();
    serde_json::json!({
        "cluster": s.cluster, "node": s.node, "leader": s.leader, "leader_node": s.leader_node,
        "leader_addr": s.leader_addr, "term": s.term, "last_log": s.last_log, "applied": s.applied,
        "masters": masters, "ring_epoch": s.ring_epoch, "workers": s.workers, "datasets": s.datasets,
        "sessions": s.sessions, "version": s.version,
    })
}
