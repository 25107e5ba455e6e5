//! A connection after its handshake, as an ordinary `AsyncRead + AsyncWrite` stream.
//!
//! A stream fails as soon as its peer's certificate is revoked.

use crate::files::Trust;
use crate::role::Peer;
use crate::strangers::UnauthenticatedPermit;
use efc_common::fair::Portion;
use rustls::AlertDescription;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

/// How long an unauthenticated peer may stay connected, for example for a health check.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);

/// A TLS or plaintext connection, together with the identity of its peer.
pub struct Stream {
    io: Io,
    peer: Peer,
    /// Set if the peer is unauthenticated or revoked. The permit counts the connection against the
    /// limit for its address, and reads fail once the timer expires.
    unauthenticated: Option<(UnauthenticatedPermit, Pin<Box<Sleep>>)>,
    /// Counts an accepted connection towards the share of its peer.
    pub(crate) place: Option<Portion>,
}

enum Io {
    Clear(TcpStream),
    Tls(Box<TlsSession>),
}

struct TlsSession {
    tls: TlsStream<TcpStream>,
    trust: Trust,
    /// Wakes a waiting reader when the peer is revoked. `None` once that has happened.
    revoked: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

fn revoked_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the peer's certificate has been revoked")
}

impl Stream {
    pub(crate) fn clear(socket: TcpStream, peer: Peer) -> Stream {
        Stream { io: Io::Clear(socket), peer, unauthenticated: None, place: None }
    }

    pub(crate) fn tls(tls: TlsStream<TcpStream>, peer: Peer, trust: &Trust) -> Stream {
        let revoked = Box::pin(trust.clone().until_revoked(peer.clone()));
        let session = TlsSession { tls, trust: trust.clone(), revoked: Some(revoked) };
        Stream { io: Io::Tls(Box::new(session)), peer, unauthenticated: None, place: None }
    }

    /// Limits how long a peer without a valid certificate may stay connected.
    pub(crate) fn limit_unauthenticated(&mut self, permit: UnauthenticatedPermit) {
        self.unauthenticated = Some((permit, Box::pin(sleep(UNAUTHENTICATED_TIMEOUT))));
    }

    /// Waits until a TLS peer has sent something, without consuming it.
    pub(crate) async fn await_tls_data(&mut self) -> io::Result<()> {
        if let Io::Tls(session) = &mut self.io {
            session.tls.fill_buf().await?;
        }
        Ok(())
    }

    /// Separates the two directions. A plaintext connection yields its bare socket, which supports
    /// `sendfile`.
    pub fn split(self) -> Halves {
        if let Io::Clear(socket) = self.io {
            let (reader, writer) = socket.into_split();
            return Halves::Clear(reader, writer);
        }
        let (reader, writer) = tokio::io::split(self);
        Halves::Tls(reader, writer)
    }

    /// Returns the identity of the peer.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }
}

/// The two directions of a [`Stream`].
pub enum Halves {
    /// The halves of a plaintext connection.
    Clear(OwnedReadHalf, OwnedWriteHalf),
    /// The halves of a TLS connection. The writer buffers, so it must be flushed.
    Tls(ReadHalf<Stream>, WriteHalf<Stream>),
}

impl Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

macro_rules! poll {
    ($self:ident, $io:ident => $call:expr) => {{
        let me = $self.get_mut();
        match &mut me.io {
            Io::Clear(s) => {
                let $io = Pin::new(s);
                $call
            }
            Io::Tls(s) if s.trust.is_revoked(&me.peer) => Poll::Ready(Err(revoked_error())),
            Io::Tls(s) => {
                let $io = Pin::new(&mut s.tls);
                $call
            }
        }
    }};
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let me = self.get_mut();
        if let Some((permit, end)) = &mut me.unauthenticated
            && (end.as_mut().poll(cx).is_ready() || Pin::new(permit).poll(cx).is_ready())
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let session = match &mut me.io {
            Io::Clear(socket) => return Pin::new(socket).poll_read(cx, buf),
            Io::Tls(session) => session,
        };
        if session.revoked.as_mut().is_none_or(|revoked| revoked.as_mut().poll(cx).is_ready()) {
            session.revoked = None;
            return Poll::Ready(Err(revoked_error()));
        }
        Poll::Ready(match ready!(Pin::new(&mut session.tls).poll_read(cx, buf)) {
            // Peers rarely send `close_notify`. All our messages state their length, so the
            // protocols detect a truncated one themselves.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read.map_err(explain_alert),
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
            Io::Tls(s) => s.tls.is_write_vectored(),
        }
    }
}

/// Replaces a TLS alert from the peer with an error that explains its cause.
pub(crate) fn explain_alert(e: io::Error) -> io::Error {
    let Some(rustls::Error::AlertReceived(alert)) = e.get_ref().and_then(|inner| inner.downcast_ref()) else {
        return e;
    };
    let why = match alert {
        AlertDescription::CertificateExpired => "our certificate has expired, or the clocks differ",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => "our certificate is from another authority",
        AlertDescription::CertificateRequired => "it requires a certificate",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => "it does not accept our certificate",
        AlertDescription::AccessDenied => "the role of our certificate is not allowed",
        other => return io::Error::other(format!("the peer closed the TLS connection: {other:?}")),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, format!("the peer refused the connection: {why}"))
}
