//! TLS for gRPC and HTTP, whose libraries need an ordinary `AsyncRead + AsyncWrite` stream.
//!
//! Servers get their connections from [`Trust::listen`], and gRPC clients use [`Trust::channel`].
//! One port accepts both TLS and plaintext, because peers on the same host need no certificate.

use crate::files::{Trust, UnauthenticatedPermit};
use crate::link::handshake_error;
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
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unauthenticated peer may stay connected, for example for a health check.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
/// The total time for trying all of a server's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after `accept` fails, typically because file descriptors or memory ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A TLS or plaintext connection, together with the identity of its peer.
pub struct Stream {
    io: Io,
    peer: Peer,
    /// Set if the peer is unauthenticated. The permit counts the connection against the limit for
    /// its address, and reads fail once the timer expires.
    unauthenticated: Option<(UnauthenticatedPermit, Pin<Box<Sleep>>)>,
}

enum Io {
    Clear(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns the identity of the peer.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns whether the connection uses TLS.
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
        if let Some((_, end)) = &mut me.unauthenticated
            && end.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        poll!(me, io => io.poll_read(cx, buf))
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
    /// Spawns a task in `tasks` that accepts connections, and yields each one after its handshake.
    ///
    /// Peers on other hosts that lack a required certificate are refused, unless
    /// `allow_unauthenticated` is set.
    pub fn listen(
        &self,
        listener: TcpListener,
        allow_unauthenticated: bool,
        tasks: &TaskGroup,
    ) -> mpsc::Receiver<Stream> {
        // The server takes each connection immediately, so no queue is needed.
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
                // The peer may already have disconnected.
                let Ok(ip) = socket.peer_addr().map(|a| a.ip()) else { continue };
                let Some(permit) = trust.admit(ip) else { continue };
                let (trust, known) = (trust.clone(), known.clone());
                group.spawn(async move {
                    match timeout(HANDSHAKE_TIMEOUT, trust.accept_stream(socket, allow_unauthenticated, permit)).await {
                        // Sending fails only if the server is shutting down.
                        Ok(Ok(stream)) => drop(known.send(stream).await),
                        Ok(Err(e)) if e.is(Kind::PermissionDenied) => trust.refused(Some(ip), &e),
                        Ok(Err(e)) => tracing::debug!(%ip, error = %e, "a connection failed during its handshake"),
                        Err(_) => tracing::debug!(%ip, "a connection timed out during its handshake"),
                    }
                });
            }
        });
        accepted
    }

    async fn accept_stream(
        &self,
        socket: TcpStream,
        allow_unauthenticated: bool,
        permit: UnauthenticatedPermit,
    ) -> Result<Stream> {
        // This is best effort. Without `TCP_NODELAY`, small replies wait for an acknowledgement.
        let _ = socket.set_nodelay(true);
        let ip = socket.peer_addr().context("get the peer's address")?.ip();
        let (peer, io) = match self.tls_wanted(&socket).await? {
            None => (self.without_certificate(&socket)?, Io::Clear(socket)),
            Some(configs) => {
                let config = if allow_unauthenticated { configs.open_server } else { configs.server };
                let tls = TlsAcceptor::from(config).accept(socket).await.map_err(convert_tls_error)?;
                let (socket, session) = tls.get_ref();
                let peer = match session.peer_certificates() {
                    None => self.without_certificate(socket)?,
                    shown => Peer::from_certificates(Some(ip), shown)?,
                };
                (peer, Io::Tls(Box::new(tls.into())))
            }
        };
        let is_unauthenticated = peer.standing == Standing::Unauthenticated;
        if is_unauthenticated && !allow_unauthenticated {
            return Err(Error::new(Kind::PermissionDenied, "no certificate was presented"));
        }
        Ok(Stream {
            io,
            peer,
            unauthenticated: is_unauthenticated.then(|| (permit, Box::pin(sleep(UNAUTHENTICATED_TIMEOUT)))),
        })
    }

    /// Returns a gRPC channel to a server that must have `role`. It connects on first use.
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
            return Ok(Stream { io: Io::Clear(socket), peer, unauthenticated: None });
        };
        let tls = TlsConnector::from(configs.client).connect(role.server_name()?, socket).await;
        let mut tls = tls.map_err(convert_tls_error)?;
        // In TLS 1.3, a client learns only on its first read that its certificate was rejected, and
        // the HTTP/2 library would lose that error. So wait here for the server's first frame.
        tls.fill_buf().await.map_err(convert_tls_error)?;
        let peer = Peer::from_certificates(Some(ip), tls.get_ref().1.peer_certificates())?;
        Ok(Stream { io: Io::Tls(Box::new(tls.into())), peer, unauthenticated: None })
    }
}

/// Connects to the first address of `host` that accepts. The timeout is split evenly between the
/// addresses, so that a dead one cannot use it all.
async fn connect_any(host: &str, port: u16) -> io::Result<TcpStream> {
    let addrs: Vec<SocketAddr> = lookup_host((host, port)).await?.collect();
    let share = CONNECT_TIMEOUT / u32::try_from(addrs.len()).unwrap_or(u32::MAX).max(1);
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

/// Converts a handshake error, unwrapping the rustls error that tokio-rustls puts inside it.
fn convert_tls_error(e: io::Error) -> Error {
    match e.downcast::<rustls::Error>() {
        Ok(e) => handshake_error(e),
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
