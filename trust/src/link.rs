//! The TLS handshake for the data plane, which carries file data between mounts and workers.
//!
//! The unbuffered API of rustls performs the handshake. The session keys then pass to
//! [`crate::record`], which encrypts the traffic with fewer copies than rustls would make.

use crate::files::Trust;
use crate::record::{HandshakeLeftover, Opener, Renewal, Sealer};
use crate::role::{Peer, Role};
use efc_common::error::Context;
use efc_common::{Error, Kind, Result, Retry};
use parking_lot::Mutex;
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{ClientConfig, ExtractedSecrets};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;

/// The first byte of a TLS handshake. None of our plaintext protocols starts with it.
pub(crate) const TLS_FIRST_BYTE: u8 = 22;
/// The limit on buffered handshake data from an unauthenticated peer. It allows for a long
/// certificate chain.
const HANDSHAKE_BYTES_MAX: usize = 16 << 10;
const READ_BYTES: usize = 4096;

/// The session keys of an authenticated connection.
pub struct Keys {
    secrets: ExtractedSecrets,
    renewal: Renewal,
    early: HandshakeLeftover,
}

impl Keys {
    /// Returns the decrypting reader and the encrypter for the connection. `buffer_bytes` is the
    /// size of the read buffer.
    ///
    /// # Errors
    /// Fails if the negotiated cipher is not supported.
    pub fn split(self, reader: OwnedReadHalf, buffer_bytes: usize) -> Result<(Opener, Sealer)> {
        let ExtractedSecrets { tx, rx } = self.secrets;
        let opener = Opener::new(reader, rx, self.renewal.clone(), self.early, buffer_bytes)?;
        Ok((opener, Sealer::new(tx, self.renewal)?))
    }

    fn new<Side: Send + 'static>(
        (secrets, renewal): (ExtractedSecrets, KernelConnection<Side>),
        early: HandshakeLeftover,
    ) -> Keys {
        Keys { secrets, renewal: Arc::new(Mutex::new(Box::new(renewal))), early }
    }
}

impl Trust {
    /// Performs the client handshake on `socket`, and checks that the server has `role`. Returns
    /// `None` if the connection should use plaintext.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if the server is not trusted, [`Kind::Invalid`] if this
    /// process lacks a required certificate, or the connection's I/O error.
    pub async fn connect(&self, socket: &mut TcpStream, role: Role) -> Result<Option<Keys>> {
        let ip = socket.peer_addr().context("get the peer's address")?.ip();
        match self.configs_for(ip)? {
            Some(configs) => connect(configs.client, socket, role).await.map(Some),
            None => Ok(None),
        }
    }

    /// Identifies the peer that opened `socket`, and performs the server handshake if it starts
    /// TLS. Returns no keys for a plaintext connection.
    ///
    /// If the peer is [unauthenticated](crate::role::Standing::Unauthenticated), the caller must
    /// reply only that a certificate is required.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] for an untrusted certificate, or the connection's I/O
    /// error.
    pub async fn accept(&self, socket: &mut TcpStream) -> Result<(Peer, Option<Keys>)> {
        let ip = socket.peer_addr().context("get the peer's address")?.ip();
        let Some(configs) = self.tls_wanted(socket).await? else {
            return Ok((self.without_certificate(socket)?, None));
        };
        let mut tls = UnbufferedServerConnection::new(configs.server).map_err(handshake_error)?;
        let early = handshake(&mut tls, socket).await?;
        let peer = Peer::from_certificates(Some(ip), tls.peer_certificates())?;
        Ok((peer, Some(Keys::new(tls.dangerous_into_kernel_connection().map_err(handshake_error)?, early))))
    }

    /// Returns the TLS configurations if this process has a certificate and the peer starts a TLS
    /// handshake. Peeks at the first byte without consuming it.
    pub(crate) async fn tls_wanted(&self, socket: &TcpStream) -> Result<Option<crate::files::Configs>> {
        let Some(configs) = self.configs() else { return Ok(None) };
        let mut first = [0];
        let n = socket.peek(&mut first).await.context("read from the peer")?;
        Ok(Some(configs).filter(|_| n == 1 && first[0] == TLS_FIRST_BYTE))
    }
}

async fn connect(config: Arc<ClientConfig>, socket: &mut TcpStream, role: Role) -> Result<Keys> {
    let mut tls = UnbufferedClientConnection::new(config, role.server_name()?).map_err(handshake_error)?;
    let early = handshake(&mut tls, socket).await?;
    Peer::from_certificates(None, tls.peer_certificates())?;
    Ok(Keys::new(tls.dangerous_into_kernel_connection().map_err(handshake_error)?, early))
}

/// Converts a handshake failure to an EFC error. The error is retryable, because another server may
/// accept the connection, or the certificates may be replaced soon.
pub(crate) fn handshake_error(e: rustls::Error) -> Error {
    use rustls::CertificateError as Bad;
    let why = match &e {
        rustls::Error::AlertReceived(alert) => {
            return Error::from(crate::record::alert_error(*alert)).with_retry(Retry::Later);
        }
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

/// Abstracts over the client and server connections of rustls, which share no trait for this.
trait Side {
    type ConnectionData;
    fn step<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::ConnectionData>;
}

impl Side for UnbufferedClientConnection {
    type ConnectionData = ClientConnectionData;
    fn step<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::ConnectionData> {
        self.process_tls_records(incoming)
    }
}

impl Side for UnbufferedServerConnection {
    type ConnectionData = ServerConnectionData;
    fn step<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::ConnectionData> {
        self.process_tls_records(incoming)
    }
}

/// Runs the handshake, and returns any data that was read beyond its end.
async fn handshake<S: Side>(tls: &mut S, socket: &mut TcpStream) -> Result<HandshakeLeftover> {
    enum Next {
        Step,
        Send,
        Read,
        Done,
    }
    let mut incoming = Vec::new();
    let mut outgoing = Vec::new();
    let mut plain = Vec::new();
    loop {
        let UnbufferedStatus { mut discard, state, .. } = tls.step(&mut incoming);
        let next = match state {
            Ok(ConnectionState::EncodeTlsData(mut message)) => {
                append(&mut outgoing, |into| message.encode(into))?;
                Next::Step
            }
            Ok(ConnectionState::TransmitTlsData(sent)) => {
                sent.done();
                Next::Send
            }
            Ok(ConnectionState::BlockedHandshake) => Next::Read,
            Ok(ConnectionState::WriteTraffic(_)) => Next::Done,
            Ok(ConnectionState::ReadTraffic(mut records)) => {
                while let Some(record) = records.next_record() {
                    let record = record.map_err(handshake_error)?;
                    discard += record.discard;
                    plain.extend_from_slice(record.payload);
                }
                Next::Step
            }
            Ok(_) => return Err(Error::new(Kind::Corrupt, "the peer aborted the TLS handshake")),
            Err(e) => {
                // rustls has queued an alert for the peer. To get the alert, call rustls again with
                // the same input.
                if let Ok(ConnectionState::EncodeTlsData(mut alert)) = tls.step(&mut incoming).state {
                    append(&mut outgoing, |into| alert.encode(into))?;
                    // The peer may already have disconnected.
                    let _ = socket.write_all(&outgoing).await;
                }
                return Err(handshake_error(e));
            }
        };
        incoming.drain(..discard);
        match next {
            Next::Step => {}
            Next::Send => {
                socket.write_all(&outgoing).await.context("TLS handshake")?;
                outgoing.clear();
            }
            Next::Done => return Ok(HandshakeLeftover { plain, sealed: incoming }),
            Next::Read => {
                if incoming.len() > HANDSHAKE_BYTES_MAX {
                    return Err(Error::new(Kind::Corrupt, "the peer's TLS handshake is too long"));
                }
                let had = incoming.len();
                incoming.resize(had + READ_BYTES, 0);
                let n = socket.read(&mut incoming[had..]).await.context("TLS handshake")?;
                incoming.truncate(had + n);
                if n == 0 {
                    return Err(Error::from(io::Error::from(io::ErrorKind::UnexpectedEof))).context(
                        "the peer closed the connection during the TLS handshake; check that it has a certificate and does not use --insecure",
                    );
                }
            }
        }
    }
}

fn append(
    out: &mut Vec<u8>,
    mut encode: impl FnMut(&mut [u8]) -> std::result::Result<usize, EncodeError>,
) -> Result<()> {
    let had = out.len();
    let n = match encode(&mut []) {
        Err(EncodeError::InsufficientSize(needed)) => {
            out.resize(had + needed.required_size, 0);
            encode(&mut out[had..])
        }
        other => other,
    };
    let n = n.map_err(|e| Error::new(Kind::Io, "cannot encode a TLS message").caused_by(e))?;
    out.truncate(had + n);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{Authority, Subject};
    use crate::role::Standing;
    use std::path::Path;
    use std::time::Duration;
    use tempfile::TempDir;
    use tokio::io::AsyncRead;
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
    async fn handshake_pair(
        client: &Trust,
        server: &Trust,
        role: Role,
    ) -> (Result<Keys>, Result<(Peer, Option<Keys>)>) {
        let (mut near, mut far) = sockets().await;
        let config = client.configs().expect("certificate").client;
        tokio::join!(connect(config, &mut near, role), async {
            let accepted = server.accept(&mut far).await;
            // Let the client read the alert before the socket closes.
            tokio::time::sleep(Duration::from_millis(50)).await;
            accepted
        })
    }

    async fn expect(from: &mut (impl AsyncRead + Unpin), wanted: &[u8]) {
        let mut got = vec![0; wanted.len()];
        from.read_exact(&mut got).await.expect("read");
        assert!(got == wanted, "the {} bytes received do not match those sent", wanted.len());
    }

    #[tokio::test]
    async fn bytes_arrive_both_ways_and_keys_are_renewed() {
        let authority = Authority::new().expect("authority");
        let ((_c, client), (_s, server)) =
            (certificate_of(&authority, Role::Client, YEAR), certificate_of(&authority, Role::Worker, YEAR));
        let (mut near, mut far) = sockets().await;
        let config = client.configs().expect("certificate").client;
        // The client sends immediately, so its first data arrives with the end of the handshake.
        let connected = async {
            let keys = connect(config, &mut near, Role::Worker).await.expect("connected");
            let (r, mut w) = near.into_split();
            let (r, mut sealer) = keys.split(r, 0).expect("split");
            sealer.push(b"hello").expect("push");
            sealer.finish().expect("finish");
            w.write_all(sealer.sealed()).await.expect("write");
            sealer.clear();
            (r, w, sealer)
        };
        let ((mut near_r, mut near_w, mut near_s), theirs) = tokio::join!(connected, server.accept(&mut far));
        let (peer, theirs) = theirs.expect("accepted");
        assert_eq!((peer.standing, peer.name.as_str()), (Standing::Certified(Role::Client), "test"));
        let (far_r, mut far_w) = far.into_split();
        let (mut far_r, mut far_s) = theirs.expect("keys").split(far_r, 1 << 20).expect("split");
        expect(&mut far_r, b"hello").await;

        // In tests, a key lasts 20 records (at most 320 KiB), so the longest message renews it.
        for len in [1, 5, 16_383, 16_384, 16_385, 100_000, 3_000_000, 7] {
            let bytes: Vec<u8> = (0..len).map(|i: usize| (i * 31 + len) as u8).collect();
            near_s.push(&bytes).expect("push");
            near_s.finish().expect("finish");
            let (sent, ()) = tokio::join!(near_w.write_all(near_s.sealed()), expect(&mut far_r, &bytes));
            sent.expect("sent");
            near_s.clear();

            // Mix pieces that are collected with pieces that are encrypted directly.
            let (small, large) = bytes.split_at(len / 2);
            small.chunks(5_000).chain(large.chunks(40_000)).try_for_each(|piece| far_s.push(piece)).expect("push");
            far_s.finish().expect("finish");
            let (sent, ()) = tokio::join!(far_w.write_all(far_s.sealed()), expect(&mut near_r, &bytes));
            sent.expect("sent");
            far_s.clear();
        }

        // A modified record fails, and the valid record behind it must stay out of reach.
        far_s.push(&[7; 2 * 16_384]).expect("push");
        let mut records = far_s.sealed().to_vec();
        records[100] ^= 1;
        far_w.write_all(&records).await.expect("write");
        for len in [20_000, 10, 20_000] {
            let e = near_r.read(&mut vec![0; len]).await.expect_err("the read should fail");
            assert!(e.to_string().contains("modified in transit"), "{e}");
        }
    }

    #[tokio::test]
    async fn the_handshake_fails_for_an_untrusted_peer() {
        let (ours, other) = (Authority::new().expect("authority"), Authority::new().expect("authority"));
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
        let (old, new) = (Authority::new().expect("authority"), Authority::new().expect("authority"));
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
