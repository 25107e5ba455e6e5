//! The record layer of TLS 1.3 (RFC 8446, section 5) for the data plane, after rustls has shaken
//! hands.
//!
//! rustls copies what it sends and receives several times. On the links that carry the cache that
//! costs more than the encryption. Here the worker copies a byte once, from the cache into the record
//! that is sealed in place. Records of a long answer are read into the buffer of their reader, and
//! opened there.
//!
//! Only processes of ours speak here. Each side renews its own keys, so a request for new ones is
//! an error.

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
/// Between the contents of two records: type and tag of the first, and the header of the next.
const BETWEEN_BYTES: usize = 1 + TAG_BYTES + HEADER_BYTES;
/// Most content of a record.
const CONTENT_MAX: usize = 1 << 14;
/// Most bytes after the header: content, its type, padding and tag (section 5.2).
const SEALED_MAX: usize = CONTENT_MAX + 256;
/// AES-GCM may seal 2^24.5 full records with one key (section 5.5).
const RECORDS_PER_KEY: u64 = if cfg!(test) { 20 } else { 1 << 24 };

/// A reader with room for so many bytes gets the records themselves. Each time about half a record
/// is left over and has to be copied, so this pays for several of them only.
const DIRECT_MIN: usize = 4 * CONTENT_MAX;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// A whole `KeyUpdate` message that asks for none in return (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// Gives new keys. The two directions share it.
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

/// The key of one direction, and the number of its next record.
struct Secret {
    key: LessSafeKey,
    iv: [u8; 12],
    next: u64,
}

impl Secret {
    fn new((next, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Secret> {
        let (algorithm, key, iv) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(broken("TLS agreed on a cipher that is not known here")),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| broken("TLS made a key of the wrong length"))?;
        let iv = iv.as_ref().try_into().map_err(|_| broken("TLS made a nonce of the wrong length"))?;
        Ok(Secret { key: LessSafeKey::new(key), iv, next })
    }

    /// Each record has its own nonce (section 5.3).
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

/// Encrypts what one side sends. Bytes gather in full records until [`Sealer::finish`].
pub struct Sealer {
    secret: Secret,
    renewal: Renewal,
    /// Records up to `end`; room for more behind it.
    out: Vec<u8>,
    end: usize,
    /// Where the record begins that is not sealed yet.
    open: Option<usize>,
}

impl Sealer {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets), renewal: Renewal) -> io::Result<Sealer> {
        Ok(Sealer { secret: Secret::new(secrets)?, renewal, out: Vec::new(), end: 0, open: None })
    }

    /// Adds bytes to what is to be sent.
    ///
    /// # Errors
    /// When new keys are due and cannot be made: the connection is of no more use, as for all
    /// errors here.
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, rest) = bytes.split_at(bytes.len().min(self.room()?));
            self.append(now);
            bytes = rest;
        }
        Ok(())
    }

    /// Adds `len` bytes that `read` writes in place: it fills all slices, and is told how many
    /// bytes came before.
    ///
    /// # Errors
    /// Those of `read`, and as [`Sealer::push`].
    pub fn push_from(
        &mut self,
        len: usize,
        mut read: impl FnMut(usize, &mut [IoSliceMut<'_>]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < len {
            // The rest of the open record, and whole ones behind it.
            let first = self.room()?.min(len - done);
            let others = (len - done - first).div_ceil(CONTENT_MAX);
            let others = others.min((RECORDS_PER_KEY - self.secret.next - 1) as usize);
            let n = (first + others * CONTENT_MAX).min(len - done);
            self.grow(n + (others + 1) * BETWEEN_BYTES);

            let (mut slices, mut left) = (Vec::with_capacity(others + 1), n);
            let mut rest = &mut self.out[self.end..];
            for record in 0..=others {
                let content = if record == 0 { first } else { left.min(CONTENT_MAX) };
                let (slice, behind) = std::mem::take(&mut rest).split_at_mut(content);
                slices.push(IoSliceMut::new(slice));
                left -= content;
                rest = &mut behind[BETWEEN_BYTES..];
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

    /// What is to be sent so far. Complete after [`Sealer::finish`].
    pub fn sealed(&self) -> &[u8] {
        &self.out[..self.open.unwrap_or(self.end)]
    }

    /// Seals the last record.
    ///
    /// # Errors
    /// As [`Sealer::push`].
    pub fn finish(&mut self) -> io::Result<()> {
        match self.open.take() {
            Some(begin) => self.seal(begin, APPLICATION_DATA),
            None => Ok(()),
        }
    }

    /// Forgets what [`Sealer::sealed`] gave: it was sent.
    pub fn clear(&mut self) {
        let sealed = self.sealed().len();
        self.out.copy_within(sealed..self.end, 0);
        self.end -= sealed;
        self.open = self.open.map(|_| 0);
    }

    /// Gives the memory back, if everything was sent. Most connections are idle most of the time.
    pub fn rest(&mut self) {
        if self.end == 0 {
            self.out = Vec::new();
        }
    }

    /// Has room in an open record; how much?
    fn room(&mut self) -> io::Result<usize> {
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
        self.secret = Secret::new(secrets)?;
        Ok(())
    }

    /// Makes room for so many bytes behind `end`.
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

    /// Seals the record from `begin` to the end.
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

/// What came behind the handshake. rustls has opened the records that it found whole.
#[derive(Default)]
pub(crate) struct Early {
    pub(crate) plain: Vec<u8>,
    pub(crate) sealed: Vec<u8>,
}

/// Decrypts what the other side sends.
pub struct Opener {
    from: OwnedReadHalf,
    secret: Secret,
    renewal: Renewal,
    buffer: Vec<u8>,
    /// Read and not opened.
    sealed: std::ops::Range<usize>,
    /// Opened and not taken by the reader.
    plain: std::ops::Range<usize>,
    ended: bool,
}

impl Opener {
    /// `buffer_bytes` are taken from `from` at once; at least one record is.
    pub(crate) fn new(
        from: OwnedReadHalf,
        secrets: (u64, ConnectionTrafficSecrets),
        renewal: Renewal,
        early: Early,
        buffer_bytes: usize,
    ) -> io::Result<Opener> {
        let Early { plain, sealed } = early;
        let (plain, sealed, mut buffer) =
            (0..plain.len(), plain.len()..plain.len() + sealed.len(), [plain, sealed].concat());
        buffer.resize(buffer_bytes.max(HEADER_BYTES + SEALED_MAX).max(buffer.len()), 0);
        let secret = Secret::new(secrets)?;
        Ok(Opener { from, secret, renewal, buffer, sealed, plain, ended: false })
    }

    /// Acts on a record that was opened, and gives the length of its content. `record`: without its
    /// header.
    fn take(&mut self, record: &[u8]) -> io::Result<usize> {
        // The type stands behind the content, and zeros may follow it.
        let Some(last) = record.iter().rposition(|b| *b != 0) else { return Err(broken("a TLS record has no type")) };
        let (content, kind) = (&record[..last], record[last]);
        match kind {
            APPLICATION_DATA => return Ok(last),
            HANDSHAKE if *content == KEY_UPDATE => {
                let secrets = self.renewal.lock().receiving().map_err(io::Error::other)?;
                self.secret = Secret::new(secrets)?;
            }
            ALERT => match content {
                [_, 0] => self.ended = true,
                [_, alert] => return Err(alerted((*alert).into())),
                _ => return Err(broken("a TLS alert does not parse")),
            },
            _ => return Err(broken("a TLS message that is not expected here")),
        }
        Ok(0)
    }

    /// Opens the whole records that `buffer` has from `sealed` on, and puts their content together
    /// from `plain` on. Gives where the content ends, and where the rest begins.
    fn open_all(&mut self, buffer: &mut [u8], mut plain: usize, mut sealed: usize) -> io::Result<(usize, usize)> {
        while let Some(len) = whole_record(&buffer[sealed..])?
            && !self.ended
        {
            let header: [u8; HEADER_BYTES] = std::array::from_fn(|i| buffer[sealed + i]);
            let nonce = self.secret.nonce();
            let into = &mut buffer[plain..sealed + len];
            let opened = self.secret.key.open_within(nonce, Aad::from(header), into, sealed + HEADER_BYTES - plain..);
            plain += self.take(opened.map_err(|_| broken("a TLS record was changed on its way"))?)?;
            sealed += len;
        }
        Ok((plain, sealed))
    }

    /// Reads records into the buffer of a reader. It gets nothing if no record is whole yet.
    fn poll_direct(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let begin = buf.filled().len();
        buf.put_slice(&self.buffer[self.sealed.clone()]);
        let had = buf.filled().len();
        let read = Pin::new(&mut self.from).poll_read(cx, buf);
        let end = buf.filled().len();
        // Nothing of this is the reader's yet.
        buf.set_filled(begin);
        ready!(read)?;
        let all = &mut buf.initialized_mut()[begin..end];
        let (plain, rest) = self.open_all(all, 0, 0)?;
        // Nothing counts that comes after the end.
        let rest = if self.ended { &[] } else { &all[rest..] };
        self.buffer[..rest.len()].copy_from_slice(rest);
        self.sealed = 0..rest.len();
        buf.set_filled(begin + plain);
        Poll::Ready(Ok(end - had))
    }

    /// Opens the next record of our own buffer. False if none is whole.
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

    /// Reads more behind what is there. At the end of the stream nothing is added.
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

/// The length of the record that `bytes` begin with, its header included, if it is there as a
/// whole.
fn whole_record(bytes: &[u8]) -> io::Result<Option<usize>> {
    let &[kind, _, _, high, low, ..] = bytes else { return Ok(None) };
    let len = u16::from_be_bytes([high, low]) as usize;
    if kind != APPLICATION_DATA || !(TAG_BYTES + 1..=SEALED_MAX).contains(&len) {
        return Err(broken("not a TLS record"));
    }
    Ok(Some(HEADER_BYTES + len).filter(|len| *len <= bytes.len()))
}

/// The other side's reason to refuse us.
pub(crate) fn alerted(alert: AlertDescription) -> io::Error {
    let why = match alert {
        AlertDescription::CertificateExpired => "our certificate has expired, or the clocks differ",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => "our certificate is of another authority",
        AlertDescription::CertificateRequired => "it wants a certificate",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => "it does not accept our certificate",
        AlertDescription::AccessDenied => "the role of our certificate is not enough",
        other => return io::Error::other(format!("the other side ended TLS: {other:?}")),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, format!("the other side refuses us: {why}"))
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
