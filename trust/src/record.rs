//! The TLS 1.3 record layer (RFC 8446, section 5) for the data plane, which carries file data
//! between mounts and workers. It takes over once rustls has completed the handshake.
//!
//! rustls copies the data several times, which on these connections costs more than the encryption.
//! Here, the cipher does the copying. A [`Sealer`] encrypts ("seals") data straight from the cache
//! into the outgoing records. An [`Opener`] decrypts ("opens") records straight into the caller's
//! buffer.
//!
//! Both ends are always EFC processes. Each side decides when to update its own sending key, and
//! never asks the peer to update. A `KeyUpdate` with such a request is treated as an error.

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use parking_lot::Mutex;
use rustls::kernel::KernelConnection;
use rustls::{AlertDescription, ConnectionTrafficSecrets};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// The maximum length of a record's content.
const CONTENT_MAX: usize = 1 << 14;
/// The maximum length after the header, covering content, type, padding and tag (section 5.2).
const SEALED_MAX: usize = CONTENT_MAX + 256;
/// The number of records after which the sending key is updated. AES-GCM may seal at most 2^24.5
/// full records with one key (section 5.5).
const RECORDS_PER_KEY: u64 = if cfg!(test) { 20 } else { 1 << 24 };

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// A complete `KeyUpdate` message that does not request an update in return (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// Derives the next traffic keys. Both directions of a connection share one instance.
pub(crate) trait Renew: Send {
    fn sending(&mut self) -> Result<(u64, ConnectionTrafficSecrets), rustls::Error>;
    fn receiving(&mut self) -> Result<(u64, ConnectionTrafficSecrets), rustls::Error>;
}

impl<Side: Send> Renew for KernelConnection<Side> {
    fn sending(&mut self) -> Result<(u64, ConnectionTrafficSecrets), rustls::Error> {
        self.update_tx_secret()
    }

    fn receiving(&mut self) -> Result<(u64, ConnectionTrafficSecrets), rustls::Error> {
        self.update_rx_secret()
    }
}

pub(crate) type Renewal = Arc<Mutex<Box<dyn Renew>>>;

fn broken(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// The key for one direction, and the sequence number of its next record.
struct TrafficKey {
    key: LessSafeKey,
    iv: [u8; 12],
    next: u64,
}

impl TrafficKey {
    fn new((next, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<TrafficKey> {
        let (algorithm, key, iv) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(broken("TLS negotiated an unsupported cipher")),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| broken("the TLS key has the wrong length"))?;
        let iv = iv.as_ref().try_into().map_err(|_| broken("the TLS nonce has the wrong length"))?;
        Ok(TrafficKey { key: LessSafeKey::new(key), iv, next })
    }

    /// Returns the nonce for the next record, and advances the sequence number (section 5.3).
    fn nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        for (byte, number) in nonce[4..].iter_mut().zip(self.next.to_be_bytes()) {
            *byte ^= number;
        }
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

fn header(sealed: usize) -> [u8; HEADER_BYTES] {
    let [high, low] = (sealed as u16).to_be_bytes();
    [APPLICATION_DATA, 3, 3, high, low]
}

/// Encrypts outgoing data into a buffer of records, which the caller writes to the socket.
///
/// Small pieces of data are collected until they fill a record or [`Sealer::finish`] is called.
/// After any error, the connection is unusable.
pub struct Sealer {
    secret: TrafficKey,
    renewal: Renewal,
    records: Vec<u8>,
    /// Data that has been pushed but not yet encrypted. It always fits in one record.
    pending: Vec<u8>,
}

impl Sealer {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets), renewal: Renewal) -> io::Result<Sealer> {
        Ok(Sealer { secret: TrafficKey::new(secrets)?, renewal, records: Vec::new(), pending: Vec::new() })
    }

    /// Appends `bytes` to the outgoing data.
    ///
    /// # Errors
    /// Fails if a key update is due and the new key cannot be derived.
    pub fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.pending.len() + bytes.len() >= CONTENT_MAX {
            self.finish()?;
        }
        if bytes.len() < CONTENT_MAX {
            self.pending.extend_from_slice(bytes);
            return Ok(());
        }
        bytes.chunks(CONTENT_MAX).try_for_each(|content| self.seal_data(content))
    }

    /// Returns the records that are ready to send. Call [`Sealer::finish`] first to include all
    /// pushed data.
    pub fn sealed(&self) -> &[u8] {
        &self.records
    }

    /// Encrypts the data that has been collected so far.
    ///
    /// # Errors
    /// See [`Sealer::push`].
    pub fn finish(&mut self) -> io::Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        if !pending.is_empty() {
            self.seal_data(&pending)?;
        }
        pending.clear();
        self.pending = pending;
        Ok(())
    }

    /// Discards the records returned by [`Sealer::sealed`], after the caller has sent them.
    pub fn clear(&mut self) {
        self.records.clear();
    }

    /// Frees the unused parts of the buffers. Most connections are idle most of the time.
    pub fn release_buffer(&mut self) {
        self.records.shrink_to_fit();
        self.pending.shrink_to_fit();
    }

    /// Appends a record of application data, after updating the key if that is due.
    fn seal_data(&mut self, content: &[u8]) -> io::Result<()> {
        if self.secret.next >= RECORDS_PER_KEY {
            self.seal(&KEY_UPDATE, HANDSHAKE)?;
            let secrets = self.renewal.lock().sending().map_err(io::Error::other)?;
            self.secret = TrafficKey::new(secrets)?;
        }
        self.seal(content, APPLICATION_DATA)
    }

    fn seal(&mut self, content: &[u8], kind: u8) -> io::Result<()> {
        let header = header(content.len() + 1 + TAG_BYTES);
        self.records.extend_from_slice(&header);
        let (nonce, aad) = (self.secret.nonce(), Aad::from(header));
        let sealed = self.secret.key.seal_out_of_place_append(nonce, aad, content, &[kind], &mut self.records);
        sealed.map_err(|_| broken("a TLS record cannot be encrypted"))
    }
}

/// Data that was read together with the end of the handshake. rustls has decrypted the complete
/// records into `plain`, and `sealed` holds the rest.
#[derive(Default)]
pub(crate) struct HandshakeLeftover {
    pub(crate) plain: Vec<u8>,
    pub(crate) sealed: Vec<u8>,
}

/// Reads records from a socket and decrypts them.
pub struct Opener {
    from: OwnedReadHalf,
    secret: TrafficKey,
    renewal: Renewal,
    buffer: Vec<u8>,
    /// The part of `buffer` that has been received but not yet decrypted.
    sealed: std::ops::Range<usize>,
    /// The part of `buffer` that has been decrypted but not yet returned to the caller.
    plain: std::ops::Range<usize>,
    ended: bool,
}

impl Opener {
    /// Creates a reader with a buffer of `buffer_bytes`, enlarged if needed to hold one record.
    pub(crate) fn new(
        from: OwnedReadHalf,
        secrets: (u64, ConnectionTrafficSecrets),
        renewal: Renewal,
        early: HandshakeLeftover,
        buffer_bytes: usize,
    ) -> io::Result<Opener> {
        let HandshakeLeftover { plain, sealed } = early;
        let (plain, sealed, mut buffer) =
            (0..plain.len(), plain.len()..plain.len() + sealed.len(), [plain, sealed].concat());
        buffer.resize(buffer_bytes.max(HEADER_BYTES + SEALED_MAX).max(buffer.len()), 0);
        let secret = TrafficKey::new(secrets)?;
        Ok(Opener { from, secret, renewal, buffer, sealed, plain, ended: false })
    }

    /// Acts on a control message. Returns the length of the record's application data, if any.
    fn handle(&mut self, content: Content) -> io::Result<usize> {
        match content {
            Content::Data(len) => return Ok(len),
            Content::KeyUpdate => {
                let secrets = self.renewal.lock().receiving().map_err(io::Error::other)?;
                self.secret = TrafficKey::new(secrets)?;
            }
            Content::Close => self.ended = true,
        }
        Ok(0)
    }

    /// Decrypts the next record, which has `len` bytes. Its data goes to `buf` if it fits there,
    /// and otherwise stays in the internal buffer.
    fn open(&mut self, len: usize, buf: &mut ReadBuf<'_>) -> io::Result<()> {
        let modified = |_| broken("a TLS record was modified in transit");
        let begin = self.sealed.start;
        let (header, rest) = self.buffer[begin..begin + len].split_at_mut(HEADER_BYTES);
        let (body, tag) = rest.split_at_mut(rest.len() - TAG_BYTES);
        let (nonce, aad) = (self.secret.nonce(), Aad::from(header));
        if body.len() <= buf.remaining() {
            let into = buf.initialize_unfilled_to(body.len());
            self.secret.key.open_separate_gather(nonce, aad, body, tag, into).map_err(modified)?;
            let content = parse(into)?;
            buf.advance(self.handle(content)?);
        } else {
            self.secret.key.open_in_place_separate_tag(nonce, aad, tag, body).map_err(modified)?;
            let content = parse(body)?;
            self.plain = begin + HEADER_BYTES..begin + HEADER_BYTES + self.handle(content)?;
        }
        // Advance only after success. A bad record then fails every later read too.
        self.sealed.start += len;
        Ok(())
    }

    /// Reads more data into the internal buffer. Returns the number of bytes read, or 0 at the end
    /// of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.buffer.copy_within(self.sealed.clone(), 0);
        self.sealed = 0..self.sealed.len();
        let mut into = ReadBuf::new(&mut self.buffer[self.sealed.end..]);
        ready!(Pin::new(&mut self.from).poll_read(cx, &mut into))?;
        let n = into.filled().len();
        self.sealed.end += n;
        Poll::Ready(Ok(n))
    }
}

/// What a record contains.
enum Content {
    /// This many bytes of application data, at the start of the record.
    Data(usize),
    KeyUpdate,
    /// The `close_notify` alert.
    Close,
}

/// Parses a decrypted record, given without its header and tag.
fn parse(record: &[u8]) -> io::Result<Content> {
    // The type byte follows the content, and may itself be followed by zero padding.
    let Some(last) = record.iter().rposition(|b| *b != 0) else { return Err(broken("a TLS record has no type")) };
    match (record[last], &record[..last]) {
        (APPLICATION_DATA, _) => Ok(Content::Data(last)),
        (HANDSHAKE, message) if *message == KEY_UPDATE => Ok(Content::KeyUpdate),
        (ALERT, [_, 0]) => Ok(Content::Close),
        (ALERT, [_, alert]) => Err(alert_error((*alert).into())),
        _ => Err(broken("unexpected TLS message")),
    }
}

/// Returns the length of the first record in `bytes` including its header, or `None` if the record
/// is incomplete.
fn whole_record(bytes: &[u8]) -> io::Result<Option<usize>> {
    let &[kind, _, _, high, low, ..] = bytes else { return Ok(None) };
    let len = u16::from_be_bytes([high, low]) as usize;
    if kind != APPLICATION_DATA || !(TAG_BYTES + 1..=SEALED_MAX).contains(&len) {
        return Err(broken("not a TLS record"));
    }
    Ok(Some(HEADER_BYTES + len).filter(|len| *len <= bytes.len()))
}

/// Converts a TLS alert from the peer to an error that explains the cause.
pub(crate) fn alert_error(alert: AlertDescription) -> io::Error {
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

impl AsyncRead for Opener {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let me = &mut *self;
        let had = buf.filled().len();
        // Decrypt one record per call. An error then never follows data in the same call, which
        // `AsyncRead` has no way to report.
        while me.plain.is_empty() && !me.ended && buf.filled().len() == had {
            match whole_record(&me.buffer[me.sealed.clone()])? {
                Some(len) => me.open(len, buf)?,
                None if ready!(me.poll_fill(cx))? > 0 => {}
                None if me.sealed.is_empty() => me.ended = true,
                None => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            }
        }
        let n = me.plain.len().min(buf.remaining());
        buf.put_slice(&me.buffer[me.plain.start..me.plain.start + n]);
        me.plain.start += n;
        Poll::Ready(Ok(()))
    }
}
