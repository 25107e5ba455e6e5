//! TLS for gRPC and HTTP, which bring their own way of reading and writing.

use crate::files::{Arrival, Trust};
use crate::link::refused;
use crate::role::{Peer, Role, Standing};
use efc_common::error::Context as _;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use http::Uri;
use hyper_util::rt::TokioIo;
use std::future::Future;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);
/// How long somebody without a certificate may stay, for example to ask for the health of a
/// process.
const STRANGER_LIFE: Duration = Duration::from_secs(10);
/// For finding one of a server's addresses that answers.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);
/// Pause after `accept` failed for want of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection that is encrypted where it has to be.
pub struct Stream {
    io: Io,
    peer: Peer,
    /// Of a stranger: he is counted, and cut off in the end.
    stranger: Option<(Arrival, Pin<Box<Sleep>>)>,
}

enum Io {
    Clear(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Who is at the other end.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Whether it uses TLS.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }
}

impl Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

macro_rules! poll {
    ($self:ident, $io:ident => $call:expr) => {
        match &mut $self.get_mut().io {
            Io::Clear(s) => {
                let $io = Pin::new(s);
                $call
            }
            Io::Tls(s) => {
                let $io = Pin::new(&mut **s);
                $call
            }
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut me = self;
        if let Some((_, end)) = &mut me.stranger
            && end.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        // A client hears only now that its certificate was not accepted.
        poll!(me, io => io.poll_read(cx, buf)).map_err(|e| match e.downcast::<rustls::Error>() {
            Ok(e) => io::Error::new(io::ErrorKind::PermissionDenied, refused(e)),
            Err(e) => e,
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        poll!(self, io => io.poll_write(cx, buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll!(self, io => io.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll!(self, io => io.poll_shutdown(cx))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        poll!(self, io => io.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Clear(s) => s.is_write_vectored(),
            Io::Tls(s) => s.is_write_vectored(),
        }
    }
}

impl Trust {
    /// Accepts connections in a task of `tasks`, and gives those whose other side is known.
    /// `strangers`: gives also those that come from other hosts without a certificate.
    pub fn listen(&self, listener: TcpListener, strangers: bool, tasks: &TaskGroup) -> mpsc::Receiver<Stream> {
        // Each waits to be taken at once, so there is no need for a queue.
        let (known, accepted) = mpsc::channel(1);
        let (trust, group) = (self.clone(), tasks.clone());
        tasks.spawn(async move {
            loop {
                let socket = match listener.accept().await {
                    Ok((socket, _)) => socket,
                    Err(e) => {
                        tracing::warn!(error = %e, "cannot accept a connection; are file descriptors exhausted?");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                        continue;
                    }
                };
                // He may have gone already.
                let Ok(ip) = socket.peer_addr().map(|a| a.ip()) else { continue };
                let Some(arrival) = trust.arrival(ip) else { continue };
                let (trust, known) = (trust.clone(), known.clone());
                group.spawn(async move {
                    match timeout(HANDSHAKE_DEADLINE, trust.accept_stream(socket, strangers, arrival)).await {
                        // The server may be about to end.
                        Ok(Ok(stream)) => drop(known.send(stream).await),
                        Ok(Err(e)) if e.is(Kind::PermissionDenied) => trust.refused(Some(ip), &e),
                        Ok(Err(e)) => tracing::debug!(%ip, error = %e, "a connection ended in its handshake"),
                        Err(_) => tracing::debug!(%ip, "a connection said nothing"),
                    }
                });
            }
        });
        accepted
    }

    async fn accept_stream(&self, socket: TcpStream, strangers: bool, arrival: Arrival) -> Result<Stream> {
        // Best effort: without it small answers wait for an acknowledgement.
        let _ = socket.set_nodelay(true);
        let ip = socket.peer_addr().context("address of the other side")?.ip();
        let (io, certified) = match self.tls_wanted(&socket).await? {
            None => (Io::Clear(socket), None),
            Some(configs) => {
                let config = if strangers { configs.open_server } else { configs.server };
                let tls = TlsAcceptor::from(config).accept(socket).await.map_err(of_handshake)?;
                let shown = tls.get_ref().1.peer_certificates();
                let certified = shown.is_some().then(|| Peer::of_certificates(Some(ip), shown)).transpose()?;
                (Io::Tls(Box::new(tls.into())), certified)
            }
        };
        let peer = certified.unwrap_or_else(|| self.without_certificate(ip));
        let is_stranger = peer.standing == Standing::Stranger;
        if is_stranger && !strangers {
            return Err(Error::new(Kind::PermissionDenied, "no certificate was shown"));
        }
        Ok(Stream { io, peer, stranger: is_stranger.then(|| (arrival, Box::pin(sleep(STRANGER_LIFE)))) })
    }

    /// A channel to a server that has to have `role`. Connects when first used.
    pub fn channel(&self, endpoint: &Endpoint, role: Role) -> Channel {
        endpoint.connect_with_connector_lazy(Connector { trust: self.clone(), role })
    }

    async fn connect_stream(&self, uri: Uri, role: Role) -> Result<Stream> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let socket = connect_any(host, uri.port_u16().unwrap_or_default()).await?;
        socket.set_nodelay(true)?;
        let ip = socket.peer_addr()?.ip();
        let Some(configs) = self.configs_for(ip)? else {
            let peer = Peer { ip: Some(ip), ..Peer::LOCAL };
            return Ok(Stream { io: Io::Clear(socket), peer, stranger: None });
        };
        let tls = TlsConnector::from(configs.client).connect(role.server_name()?, socket).await;
        let tls = tls.map_err(of_handshake)?;
        let peer = Peer::of_certificates(Some(ip), tls.get_ref().1.peer_certificates())?;
        Ok(Stream { io: Io::Tls(Box::new(tls.into())), peer, stranger: None })
    }
}

/// Connects to the first address of `host` that answers. Each has its share of the time, so that a
/// dead one does not use it up.
async fn connect_any(host: &str, port: u16) -> io::Result<TcpStream> {
    let addrs: Vec<SocketAddr> = lookup_host((host, port)).await?.collect();
    let share = CONNECT_DEADLINE / u32::try_from(addrs.len()).unwrap_or(u32::MAX).max(1);
    let mut last = io::ErrorKind::NotFound.into();
    for addr in addrs {
        match timeout(share, TcpStream::connect(addr)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(e)) => last = e,
            Err(_) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last)
}

/// tokio-rustls wraps what rustls says.
fn of_handshake(e: io::Error) -> Error {
    match e.downcast::<rustls::Error>() {
        Ok(e) => refused(e),
        Err(e) => Error::from(e),
    }
}

#[derive(Clone)]
struct Connector {
    trust: Trust,
    role: Role,
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector { trust, role } = self.clone();
        Box::pin(async move { trust.connect_stream(uri, role).await.map(TokioIo::new) })
    }
}
