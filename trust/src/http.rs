//! The HTTP servers of all processes: metrics and state for whoever has a certificate, and health
//! for everybody.

use crate::files::Trust;
use crate::role::{Peer, Role};
use crate::stream::Stream;
use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::serve::{IncomingStream, Listener};
use efc_common::task::TaskGroup;
use efc_common::{Error, Result};
use std::io;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

/// Who may see metrics and state.
pub const MAY_LOOK: &[Role] = &[Role::Admin, Role::ReadOnly];

/// The other end of an HTTP connection. Handlers get it as [`ConnectInfo`].
#[derive(Debug, Clone)]
pub struct HttpPeer {
    /// Who it is.
    pub peer: Peer,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
}

/// Serves `app` until `tasks` stop. Requests under way are answered then. Paths that start with
/// an entry of `open` need no certificate. The entry `/` stands for that path alone.
///
/// # Errors
/// The I/O error of the listener.
pub async fn serve(
    app: Router,
    listener: TcpListener,
    trust: &Trust,
    open: Vec<&'static str>,
    tasks: &TaskGroup,
) -> Result<()> {
    let door = Door { accepted: trust.listen(listener, true, tasks) };
    let app = app.layer(middleware::from_fn_with_state((trust.clone(), open), check));
    let stop = tasks.token().cancelled_owned();
    let served = axum::serve(door, app.into_make_service_with_connect_info::<HttpPeer>()).with_graceful_shutdown(stop);
    served.await.map_err(Error::from)
}

async fn check(
    State((trust, open)): State<(Trust, Vec<&'static str>)>,
    ConnectInfo(HttpPeer { peer, .. }): ConnectInfo<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    if peer.is_one_of(MAY_LOOK) {
        return next.run(request).await;
    }
    if open.iter().any(|entry| path == *entry || (*entry != "/" && path.starts_with(entry))) {
        // A stranger's connection is cut after a few seconds, which could hit its next request.
        return ([(CONNECTION, "close")], next.run(request).await).into_response();
    }
    let e = trust.refused_role(&peer, "metrics and state");
    (StatusCode::FORBIDDEN, format!("{e}: show a certificate of the role admin or read-only\n")).into_response()
}

struct Door {
    accepted: mpsc::Receiver<Stream>,
}

impl Listener for Door {
    type Io = Stream;
    type Addr = Peer;

    async fn accept(&mut self) -> (Stream, Peer) {
        match self.accepted.recv().await {
            Some(stream) => {
                let peer = stream.peer().clone();
                (stream, peer)
            }
            // Nobody accepts any more: the process is about to end.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<Peer> {
        Ok(Peer::LOCAL)
    }
}

impl Connected<IncomingStream<'_, Door>> for HttpPeer {
    fn connect_info(stream: IncomingStream<'_, Door>) -> HttpPeer {
        HttpPeer { peer: stream.remote_addr().clone(), encrypted: stream.io().is_encrypted() }
    }
}
