//! The HTTP server that all EFC processes use, with its access control.
//!
//! Remote peers need an admin or read-only certificate to see metrics and state. The caller of
//! [`serve`] can open selected paths, such as health checks, to everyone.

use crate::files::{Trust, is_local};
use crate::role::{Peer, Role};
use crate::stream::Stream;
use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::CONNECTION;
use axum::http::{Method, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::serve::{IncomingStream, Listener};
use efc_common::task::TaskGroup;
use efc_common::{Error, Result};
use std::io;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

/// The roles that may see metrics and state.
pub const MONITORING_ROLES: &[Role] = &[Role::Admin, Role::ReadOnly];

/// The other end of an HTTP connection. Handlers get it as [`ConnectInfo`].
#[derive(Debug, Clone)]
pub struct HttpPeer {
    /// The peer's identity.
    pub peer: Peer,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
}

/// Serves `app` until `tasks` is cancelled, and then finishes the requests in flight.
///
/// Paths that start with an entry of `open` need no certificate. As an exception, the entry `/`
/// matches only the root path. `/livez` always answers, which shows that the process still runs.
///
/// # Errors
/// Returns the listener's I/O error.
pub async fn serve(
    app: Router,
    listener: TcpListener,
    trust: &Trust,
    mut open: Vec<&'static str>,
    tasks: &TaskGroup,
) -> Result<()> {
    let incoming = StreamListener { accepted: trust.listen(listener, true, tasks) };
    open.push("/livez");
    let app = app.route("/livez", axum::routing::get(async || "ok\n"));
    let app = app.layer(middleware::from_fn_with_state((trust.clone(), open), check));
    let stop = tasks.token().cancelled_owned();
    let served =
        axum::serve(incoming, app.into_make_service_with_connect_info::<HttpPeer>()).with_graceful_shutdown(stop);
    served.await.map_err(Error::from)
}

async fn check(
    State((trust, open)): State<(Trust, Vec<&'static str>)>,
    ConnectInfo(HttpPeer { peer, .. }): ConnectInfo<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    if peer.is_one_of(MONITORING_ROLES) {
        return next.run(request).await;
    }
    let is_open = open.iter().any(|entry| path == *entry || (*entry != "/" && path.starts_with(entry)));
    // A node's own monitoring may read metrics. Their handlers leave out all names for it.
    let is_local_monitor = request.method() == Method::GET && path == "/metrics" && peer.ip.is_some_and(is_local);
    if is_open || is_local_monitor {
        // Prevent reuse of the connection. Unauthenticated connections are closed after a few
        // seconds, which could interrupt a later request.
        return ([(CONNECTION, "close")], next.run(request).await).into_response();
    }
    let e = trust.refused_role(&peer, "metrics and state");
    (StatusCode::FORBIDDEN, format!("{e}: present a certificate with the role admin or read-only\n")).into_response()
}

/// Passes the connections from [`Trust::listen`] to axum.
struct StreamListener {
    accepted: mpsc::Receiver<Stream>,
}

impl Listener for StreamListener {
    type Io = Stream;
    type Addr = Peer;

    async fn accept(&mut self) -> (Stream, Peer) {
        match self.accepted.recv().await {
            Some(stream) => {
                let peer = stream.peer().clone();
                (stream, peer)
            }
            // The accept task has stopped, so the process is shutting down.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<Peer> {
        Ok(Peer::LOCAL)
    }
}

impl Connected<IncomingStream<'_, StreamListener>> for HttpPeer {
    fn connect_info(stream: IncomingStream<'_, StreamListener>) -> HttpPeer {
        HttpPeer { peer: stream.remote_addr().clone(), encrypted: stream.io().is_encrypted() }
    }
}
