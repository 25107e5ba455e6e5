//! The TLS 1.3 record layer (RFC 8446, section 5) for the data plane, which carries file data
//! between mounts and workers. It takes over once rustls has completed the handshake.
//!
//! rustls copies the data several times, which on these connections costs more than the encryption.
//! With a [`Sealer`], a worker copies each byte once, from the cache into a record that is then
//! *sealed* (encrypted) in place. An [`Opener`] reads the records of a large reply directly into
//! the caller's buffer, and *opens* (decrypts) them there.
//!
//! Both ends are always EFC processes. Each side decides when to update its own sending key, and
//! never asks the peer to update. A `KeyUpdate` with such a request is treated as an error.

use parking_lot::Mutex;
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use rustls::kernel::KernelConnection;
use rustls::{AlertDescription, ConnectionTrafficSecrets};
use std::io::{self, IoSliceMut};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// The gap between the contents of two records: the first one's type and tag, and the second one's
/// header.
const GAP_BYTES: usize = 1 + TAG_BYTES + HEADER_BYTES;
/// The maximum length of a record's content.
const CONTENT_MAX: usize = 1 << 14;
/// The maximum length after the header, covering content, type, padding and tag (section 5.2).
const SEALED_MAX: usize = CONTENT_MAX + 256;
/// The number of records after which the sending key is updated. AES-GCM may seal at most 2^24.5
/// full records with one key (section 5.5).
const RECORDS_PER_KEY: u64 = if cfg!(test) { 20 } else { 1 << 24 };

/// The minimum free space in the caller's buffer for reading records directly into it. A direct
/// read usually ends in the middle of a record, and that partial record must be copied to the
/// internal buffer. The read therefore pays off only if it covers several records.
const DIRECT_MIN: usize = 4 * CONTENT_MAX;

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
/// Pushed bytes accumulate in full-size records. [`Sealer::finish`] seals the last record. After
/// any error, the connection is unusable.
pub struct Sealer {
    secret: TrafficKey,
    renewal: Renewal,
    /// The records, which occupy `..end`. The rest is free space.
    out: Vec<u8>,
    end: usize,
    /// The offset of the record that is still being filled.
    open: Option<usize>,
}

impl Sealer {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets), renewal: Renewal) -> io::Result<Sealer> {
        Ok(Sealer { secret: TrafficKey::new(secrets)?, renewal, out: Vec::new(), end: 0, open: None })
    }

    /// Appends `bytes` to the outgoing data.
    ///
    /// # Errors
    /// Fails if a key update is due and the new key cannot be derived.
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, rest) = bytes.split_at(bytes.len().min(self.ensure_space()?));
            self.append(now);
            bytes = rest;
        }
        Ok(())
    }

    /// Appends `len` bytes that `read` writes directly into the records.
    ///
    /// `read` may be called several times. It receives the number of bytes written so far, and must
    /// fill all the slices.
    ///
    /// # Errors
    /// Returns the error from `read`, or fails like [`Sealer::push`].
    pub fn push_from(
        &mut self,
        len: usize,
        mut read: impl FnMut(usize, &mut [IoSliceMut<'_>]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < len {
            // Fill the rest of the current record, and as many more as the current key allows.
            let first = self.ensure_space()?.min(len - done);
            let others = (len - done - first).div_ceil(CONTENT_MAX);
            let others = others.min((RECORDS_PER_KEY - self.secret.next - 1) as usize);
            let n = (first + others * CONTENT_MAX).min(len - done);
            self.grow(n + (others + 1) * GAP_BYTES);

            let (mut slices, mut left) = (Vec::with_capacity(others + 1), n);
            let mut rest = &mut self.out[self.end..];
            for record in 0..=others {
                let content = if record == 0 { first } else { left.min(CONTENT_MAX) };
                let (slice, behind) = std::mem::take(&mut rest).split_at_mut(content);
                slices.push(IoSliceMut::new(slice));
                left -= content;
                rest = &mut behind[GAP_BYTES..];
            }
            read(done, &mut slices)?;
            drop(slices);

            self.end += first;
            for record in 0..others {
                self.finish()?;
                self.open = Some(self.end);
                self.end += HEADER_BYTES + (n - first - record * CONTENT_MAX).min(CONTENT_MAX);
            }
            done += n;
        }
        Ok(())
    }

    /// Returns the records that are ready to send. Call [`Sealer::finish`] first to include all
    /// pushed data.
    pub fn sealed(&self) -> &[u8] {
        &self.out[..self.open.unwrap_or(self.end)]
    }

    /// Seals the last record.
    ///
    /// # Errors
    /// Fails if the record cannot be encrypted.
    pub fn finish(&mut self) -> io::Result<()> {
        match self.open.take() {
            Some(begin) => self.seal(begin, APPLICATION_DATA),
            None => Ok(()),
        }
    }

    /// Discards the records returned by [`Sealer::sealed`], after the caller has sent them.
    pub fn clear(&mut self) {
        let sealed = self.sealed().len();
        self.out.copy_within(sealed..self.end, 0);
        self.end -= sealed;
        self.open = self.open.map(|_| 0);
    }

    /// Frees the buffer if everything has been sent. Most connections are idle most of the time.
    pub fn release_buffer(&mut self) {
        if self.end == 0 {
            self.out = Vec::new();
        }
    }

    /// Returns the free space in the current record. Starts a new record if necessary, after
    /// updating the key if that is due.
    fn ensure_space(&mut self) -> io::Result<usize> {
        if let Some(begin) = self.open {
            let has = self.end - begin - HEADER_BYTES;
            if has < CONTENT_MAX {
                return Ok(CONTENT_MAX - has);
            }
            self.finish()?;
        }
        if self.secret.next >= RECORDS_PER_KEY {
            self.renew()?;
        }
        self.open = Some(self.end);
        self.append(&[0; HEADER_BYTES]);
        Ok(CONTENT_MAX)
    }

    fn renew(&mut self) -> io::Result<()> {
        let begin = self.end;
        self.append(&[0; HEADER_BYTES]);
        self.append(&KEY_UPDATE);
        self.seal(begin, HANDSHAKE)?;
        let secrets = self.renewal.lock().sending().map_err(io::Error::other)?;
        self.secret = TrafficKey::new(secrets)?;
        Ok(())
    }

    /// Ensures that the buffer has `bytes` of free space after `end`.
    fn grow(&mut self, bytes: usize) {
        if self.out.len() < self.end + bytes {
            self.out.resize(self.end + bytes, 0);
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        self.grow(bytes.len());
        self.out[self.end..][..bytes.len()].copy_from_slice(bytes);
        self.end += bytes.len();
    }

    /// Seals the record in `begin..self.end`.
    fn seal(&mut self, begin: usize, kind: u8) -> io::Result<()> {
        self.append(&[kind]);
        let content = begin + HEADER_BYTES;
        let header = header(self.end - content + TAG_BYTES);
        self.out[begin..content].copy_from_slice(&header);
        let nonce = self.secret.nonce();
        let record = &mut self.out[content..self.end];
        let sealed = self.secret.key.seal_in_place_separate_tag(nonce, Aad::from(header), record);
        let tag: Tag = sealed.map_err(|_| broken("a record is too long to be encrypted"))?;
        self.append(tag.as_ref());
        Ok(())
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

    /// Handles a decrypted record, given without its header. Returns the length of its application
    /// data, which is 0 for a control message.
    fn handle_record(&mut self, record: &[u8]) -> io::Result<usize> {
        // The type byte follows the content, and may itself be followed by zero padding.
        let Some(last) = record.iter().rposition(|b| *b != 0) else { return Err(broken("a TLS record has no type")) };
        let (content, kind) = (&record[..last], record[last]);
        match kind {
            APPLICATION_DATA => return Ok(last),
            HANDSHAKE if *content == KEY_UPDATE => {
                let secrets = self.renewal.lock().receiving().map_err(io::Error::other)?;
                self.secret = TrafficKey::new(secrets)?;
            }
            ALERT => match content {
                [_, 0] => self.ended = true,
                [_, alert] => return Err(alert_error((*alert).into())),
                _ => return Err(broken("malformed TLS alert")),
            },
            _ => return Err(broken("unexpected TLS message")),
        }
        Ok(0)
    }

    /// Decrypts all complete records in `buffer[sealed..]`, and stores their content contiguously
    /// from offset `plain`. Returns the end of the content and the start of the unprocessed bytes.
    fn open_all(&mut self, buffer: &mut [u8], mut plain: usize, mut sealed: usize) -> io::Result<(usize, usize)> {
        while !self.ended
            && let Some(len) = whole_record(&buffer[sealed..])?
        {
            let header: [u8; HEADER_BYTES] = std::array::from_fn(|i| buffer[sealed + i]);
            let nonce = self.secret.nonce();
            let into = &mut buffer[plain..sealed + len];
            let opened = self.secret.key.open_within(nonce, Aad::from(header), into, sealed + HEADER_BYTES - plain..);
            plain += self.handle_record(opened.map_err(|_| broken("a TLS record was modified in transit"))?)?;
            sealed += len;
        }
        Ok((plain, sealed))
    }

    /// Reads records directly into the caller's buffer and decrypts them there. Returns the number
    /// of bytes read from the socket. `buf` gains no data until a record is complete.
    fn poll_direct(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let begin = buf.filled().len();
        buf.put_slice(&self.buffer[self.sealed.clone()]);
        let had = buf.filled().len();
        let read = Pin::new(&mut self.from).poll_read(cx, buf);
        let end = buf.filled().len();
        // Hide the bytes from the caller until they are decrypted.
        buf.set_filled(begin);
        ready!(read)?;
        let all = &mut buf.initialized_mut()[begin..end];
        let (plain, rest) = self.open_all(all, 0, 0)?;
        // Ignore any data after the `close_notify` alert.
        let rest = if self.ended { &[] } else { &all[rest..] };
        self.buffer[..rest.len()].copy_from_slice(rest);
        self.sealed = 0..rest.len();
        buf.set_filled(begin + plain);
        Poll::Ready(Ok(end - had))
    }

    /// Decrypts the next record in the internal buffer. Returns `false` if it is incomplete.
    fn open_next(&mut self) -> io::Result<bool> {
        let Some(len) = whole_record(&self.buffer[self.sealed.clone()])? else { return Ok(false) };
        let begin = self.sealed.start;
        self.sealed.start += len;
        let mut buffer = std::mem::take(&mut self.buffer);
        let opened = self.open_all(&mut buffer[..begin + len], begin, begin);
        self.buffer = buffer;
        self.plain = begin..opened?.0;
        Ok(true)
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
        while me.plain.is_empty() && !me.ended {
            if me.open_next()? {
                continue;
            }
            let had = buf.filled().len();
            let read = match buf.remaining() >= DIRECT_MIN {
                true => ready!(me.poll_direct(cx, buf))?,
                false => ready!(me.poll_fill(cx))?,
            };
            if buf.filled().len() > had {
                return Poll::Ready(Ok(()));
            }
            match read {
                0 if me.sealed.is_empty() => me.ended = true,
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                _ => {}
            }
        }
        let n = me.plain.len().min(buf.remaining());
        buf.put_slice(&me.buffer[me.plain.start..me.plain.start + n]);
        me.plain.start += n;
        Poll::Ready(Ok(()))
    }
}
