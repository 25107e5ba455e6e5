//! The TLS handshakes of all connections, and the errors that explain a failed one.
//!
//! One port accepts both TLS and plaintext, because health checks need no certificate, and
//! other callers should learn why they are refused. gRPC and HTTP servers get their connections
//! from [`Trust::listen`], and gRPC clients use [`Trust::channel`].

use crate::files::{Configs, Trust, is_local};
use crate::role::{Peer, Role, Standing};
use crate::strangers::UnauthenticatedPermit;
use crate::stream::{Stream, explain_alert};
use efc_common::error::Context;
use efc_common::fair::FairShare;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, Retry};
use http::Uri;
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{self, Poll};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::{Channel, Endpoint};

/// The first byte of a TLS handshake. None of our plaintext protocols starts with it.
const TLS_FIRST_BYTE: u8 = 22;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The total time for trying all of a server's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after `accept` fails, typically because file descriptors or memory ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Trust {
    /// Secures `socket` if the server's address requires it, and checks that the server has `role`.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if the server is not trusted, [`Kind::Invalid`] if this
    /// process lacks a required certificate, or the connection's I/O error.
    pub async fn connect(&self, socket: TcpStream, role: Role) -> Result<Stream> {
        let ip = socket.peer_addr().context("get the peer's address")?.ip().to_canonical();
        match self.configs_for(ip)? {
            Some(configs) => self.connect_tls(configs, socket, role).await,
            None => Ok(Stream::clear(socket, Peer { ip: Some(ip), ..Peer::LOCAL })),
        }
    }

    async fn connect_tls(&self, configs: Configs, socket: TcpStream, role: Role) -> Result<Stream> {
        let ip = socket.peer_addr().context("get the peer's address")?.ip().to_canonical();
        let tls = TlsConnector::from(configs.client).connect(role.server_name()?, socket).await;
        let tls = tls.map_err(handshake_error)?;
        let peer = Peer::from_certificates(Some(ip), tls.get_ref().1.peer_certificates())?;
        if self.is_revoked(&peer) {
            let e = Error::new(Kind::PermissionDenied, "the peer is not trusted: its certificate has been revoked");
            return Err(e.with_retry(Retry::Later));
        }
        Ok(Stream::tls(tls.into(), peer, self))
    }

    /// Like [`Trust::accept`], but gives up after a while, or when `permit` is needed for a newer
    /// connection. Returns [`Kind::Timeout`] then.
    pub async fn accept_in_time(
        &self,
        socket: TcpStream,
        allow_unauthenticated: bool,
        permit: &mut UnauthenticatedPermit,
    ) -> Result<Stream> {
        let late = || Error::new(Kind::Timeout, "the handshake timed out");
        tokio::select! {
            biased;
            stream = timeout(HANDSHAKE_TIMEOUT, self.accept(socket, allow_unauthenticated)) => {
                stream.map_err(|_| late())?
            }
            () = permit => Err(late()),
        }
    }

    /// Identifies the peer that opened `socket`, and performs the server handshake if it starts
    /// TLS. With `allow_unauthenticated`, that handshake needs no certificate.
    ///
    /// The peer may have no role at all, so the caller must check [`Stream::peer`].
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] for an untrusted certificate, or the connection's I/O
    /// error.
    pub async fn accept(&self, socket: TcpStream, allow_unauthenticated: bool) -> Result<Stream> {
        let ip = socket.peer_addr().context("get the peer's address")?.ip().to_canonical();
        let Some(configs) = self.tls_wanted(&socket).await? else {
            let peer = self.without_certificate(&socket)?;
            return Ok(Stream::clear(socket, peer));
        };
        let config = if allow_unauthenticated { configs.open_server } else { configs.server };
        let tls = TlsAcceptor::from(config).accept(socket).await.map_err(handshake_error)?;
        let (socket, session) = tls.get_ref();
        let mut peer = match session.peer_certificates() {
            None => self.without_certificate(socket)?,
            shown => Peer::from_certificates(Some(ip), shown)?,
        };
        if self.is_revoked(&peer) {
            peer.standing = Standing::Revoked;
        } else if is_local(ip) && peer.issuance == configs.own.issuance {
            // Whoever has this server's own key is its operator, as in `kubectl exec`.
            peer.standing = Standing::Trusted;
        }
        Ok(Stream::tls(tls.into(), peer, self))
    }

    /// Returns the TLS configurations if this process has a certificate and the peer starts a TLS
    /// handshake. Peeks at the first byte without consuming it.
    async fn tls_wanted(&self, socket: &TcpStream) -> Result<Option<Configs>> {
        let Some(configs) = self.configs() else { return Ok(None) };
        let mut first = [0];
        let n = socket.peek(&mut first).await.context("read from the peer")?;
        let is_tls = n == 1 && first[0] == TLS_FIRST_BYTE;
        Ok(is_tls.then_some(configs))
    }

    /// Spawns a task in `tasks` that accepts connections, and yields each one after its handshake.
    ///
    /// Peers that lack a required certificate are refused, unless
    /// `allow_unauthenticated` is set.
    pub fn listen(
        &self,
        listener: TcpListener,
        allow_unauthenticated: bool,
        tasks: &TaskGroup,
    ) -> mpsc::Receiver<Stream> {
        // The server takes each connection immediately, so no queue is needed.
        let (known, accepted) = mpsc::channel(1);
        let trust = self.clone();
        let group = tasks.clone();
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let places = FairShare::new(descriptors.unwrap_or(u64::MAX));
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
                let Ok(ip) = socket.peer_addr().map(|a| a.ip().to_canonical()) else { continue };
                let Some(permit) = trust.admit(&socket) else { continue };
                let trust = trust.clone();
                let known = known.clone();
                let places = places.clone();
                group.spawn(async move {
                    match trust.accept_stream(socket, allow_unauthenticated, permit, &places).await {
                        // Sending fails only if the server is shutting down.
                        Ok(stream) => drop(known.send(stream).await),
                        Err(e) if e.is(Kind::PermissionDenied) => trust.refused(Some(ip), &e),
                        Err(e) => tracing::debug!(%ip, error = %e, "a connection failed during its handshake"),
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
        mut permit: UnauthenticatedPermit,
        places: &FairShare,
    ) -> Result<Stream> {
        // This is best effort. Without `TCP_NODELAY`, small replies wait for an acknowledgement.
        let _ = socket.set_nodelay(true);
        let mut stream = self.accept_in_time(socket, allow_unauthenticated, &mut permit).await?;
        if stream.peer().standing == Standing::Unauthenticated && !allow_unauthenticated {
            return Err(Error::new(Kind::PermissionDenied, "no certificate was presented"));
        }
        if matches!(stream.peer().standing, Standing::Unauthenticated | Standing::Revoked) {
            stream.limit_unauthenticated(permit);
            return Ok(stream);
        }
        let too_many = || Error::new(Kind::PermissionDenied, "it has too many connections").with("peer", stream.peer());
        stream.place = Some(places.try_take(stream.peer().caller(), 1).ok_or_else(too_many)?);
        Ok(stream)
    }

    /// Returns a gRPC channel to a server that must have `role`. It connects on first use.
    pub fn channel(&self, endpoint: &Endpoint, role: Role) -> Channel {
        endpoint.connect_with_connector_lazy(Connector { trust: self.clone(), role })
    }

    async fn connect_stream(&self, uri: Uri, role: Role) -> Result<Stream> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let socket = connect_any(host, uri.port_u16().unwrap_or_default()).await?;
        socket.set_nodelay(true)?;
        let mut stream = self.connect(socket, role).await?;
        // In TLS 1.3, a client learns only on its first read that its certificate was rejected, and
        // the HTTP/2 library would lose that error. So wait for the server's first frame.
        stream.await_tls_data().await.map_err(handshake_error)?;
        Ok(stream)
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

#[derive(Clone)]
struct Connector {
    trust: Trust,
    role: Role,
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Connector { trust, role } = self.clone();
        Box::pin(async move { trust.connect_stream(uri, role).await.map(TokioIo::new) })
    }
}

/// Converts a handshake failure to an EFC error. The error is retryable, because another server may
/// accept the connection, or the certificates may be replaced soon.
fn handshake_error(e: io::Error) -> Error {
    use rustls::CertificateError as Bad;
    let e = match explain_alert(e).downcast::<rustls::Error>() {
        Ok(e) => e,
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
            let text = "the peer closed the connection during the TLS handshake; check that it has a certificate and \
                        does not use --insecure";
            return Error::new(Kind::Unavailable, text).caused_by(e);
        }
        Err(e) => return Error::from(e).with_retry(Retry::Later),
    };
    let why = match &e {
        // All authorities from `efc pki` have the same name, so a certificate from the wrong one
        // fails with a bad signature.
        rustls::Error::InvalidCertificate(Bad::UnknownIssuer | Bad::BadSignature) => {
            "its certificate is from another authority"
        }
        rustls::Error::InvalidCertificate(Bad::Expired | Bad::ExpiredContext { .. }) => "its certificate has expired",
        rustls::Error::InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }) => {
            "its certificate does not have the expected role"
        }
        rustls::Error::NoCertificatesPresented => "it presented no certificate",
        _ => "TLS failed",
    };
    let error = Error::new(Kind::PermissionDenied, format!("the peer is not trusted: {why}")).caused_by(e);
    error.with_retry(Retry::Later)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{Authority, Subject};
    use efc_common::units::now_us;
    use std::path::Path;
    use std::time::Duration;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    const YEAR: Duration = Duration::from_secs(365 * 86_400);

    fn certificate_of(authority: &Authority, role: Role, validity: Duration) -> (TempDir, Trust) {
        let dir = TempDir::new().expect("directory");
        authority.issue(&Subject::new(role, "test"), validity).expect("certificate").write(dir.path()).expect("write");
        let trust = Trust::load(dir.path()).expect("trust");
        (dir, trust)
    }

    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let addr = listener.local_addr().expect("address");
        let (client, server) = tokio::join!(TcpStream::connect(addr), listener.accept());
        (client.expect("connect"), server.expect("accept").0)
    }

    /// Runs a handshake, forcing TLS even on loopback. Returns the client's and the server's
    /// results.
    async fn handshake_pair(client: &Trust, server: &Trust, role: Role) -> (Result<Stream>, Result<Stream>) {
        let (near, far) = sockets().await;
        let configs = client.configs().expect("certificate");
        tokio::join!(client.connect_tls(configs, near, role), server.accept(far, false))
    }

    #[tokio::test]
    async fn a_local_peer_that_has_gone_is_neither_accepted_nor_refused() {
        let (mut near, far) = sockets().await;
        near.write_all(b"a request").await.expect("write");
        assert!(!crate::local::has_hung_up(&far));
        drop(near);
        while !far.ready(tokio::io::Interest::READABLE).await.expect("poll").is_read_closed() {
            tokio::task::yield_now().await;
        }
        let accepted = Trust::host_only().accept(far, false).await;
        assert_eq!(accepted.err().map(|e| e.kind()), Some(Kind::Unavailable));
    }

    #[tokio::test]
    async fn a_revocation_ends_established_connections_and_refuses_new_ones() {
        let authority = Authority::new().expect("authority");
        let (_c, client) = certificate_of(&authority, Role::Client, YEAR);
        let (_s, server) = certificate_of(&authority, Role::Worker, YEAR);
        let (near, far) = handshake_pair(&client, &server, Role::Worker).await;
        let mut near = near.expect("connected");
        let mut far = far.expect("accepted");
        assert_eq!((far.peer().standing, far.peer().name.as_str()), (Standing::Certified(Role::Client), "test"));
        near.write_u8(7).await.expect("write");
        assert_eq!(far.read_u8().await.expect("read"), 7);

        for (trust, role, stream) in [(&server, "client", &mut far), (&client, "worker", &mut near)] {
            let (read, ()) = tokio::join!(biased; stream.read_u8(), async { trust.revoke([(role, "test", now_us())]) });
            for failed in [read.map(drop), stream.read_u8().await.map(drop), stream.write_u8(1).await] {
                assert!(failed.is_err_and(|e| e.to_string().contains("revoked")), "{role}");
            }
        }
        let (near, far) = handshake_pair(&client, &server, Role::Worker).await;
        assert!(near.is_err_and(|e| e.message().contains("revoked")));
        assert_eq!(far.expect("the client must learn why").peer().standing, Standing::Revoked);
    }

    #[tokio::test]
    async fn the_handshake_fails_for_an_untrusted_peer() {
        let ours = Authority::new().expect("authority");
        let other = Authority::new().expect("authority");
        let (_s, server) = certificate_of(&ours, Role::Worker, YEAR);
        let (_e, expired) = certificate_of(&ours, Role::Client, Duration::ZERO);
        let (_o, untrusted) = certificate_of(&other, Role::Client, YEAR);
        let (_c, client) = certificate_of(&ours, Role::Client, YEAR);
        // A certificate with zero validity stays valid until the end of the current second.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        for (who, what) in [(&expired, "expired"), (&untrusted, "authority")] {
            let (_, accepted) = handshake_pair(who, &server, Role::Worker).await;
            let e = accepted.err().expect("the handshake should fail");
            assert!(e.is(Kind::PermissionDenied), "{what}: {e}");
        }
        // A client with a certificate cannot pretend to be a worker.
        let (connected, _) = handshake_pair(&client, &client, Role::Worker).await;
        assert!(connected.err().expect("the handshake should fail").is(Kind::PermissionDenied));
        assert!(handshake_pair(&client, &server, Role::Worker).await.1.is_ok());
    }

    #[tokio::test]
    async fn a_certificate_is_replaced_while_it_is_in_use() {
        let old = Authority::new().expect("authority");
        let new = Authority::new().expect("authority");
        let (dir, server) = certificate_of(&old, Role::Worker, YEAR);
        let (_c, client) = certificate_of(&new, Role::Client, YEAR);
        assert!(handshake_pair(&client, &server, Role::Worker).await.1.is_err());
        new.issue(&Subject::new(Role::Worker, "test"), YEAR).expect("certificate").write(dir.path()).expect("write");
        assert!(handshake_pair(&client, &server, Role::Worker).await.1.is_ok());
        // An invalid replacement is ignored.
        std::fs::write(dir.path().join("tls.key"), "nonsense").expect("write");
        assert!(handshake_pair(&client, &server, Role::Worker).await.1.is_ok());
        assert!(Trust::load(dir.path()).is_err_and(|e| e.to_string().contains("tls.key")));
        assert!(Trust::load(Path::new("/nonexistent")).is_err_and(|e| e.to_string().contains("ca.crt")));
    }
}
