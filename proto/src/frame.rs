//! The frame format of the data plane, which carries file data and listings between clients and
//! workers.
//!
//! A frame consists of a 32-byte header, a small protobuf message (`meta`) and a raw payload
//! (`bulk`). All numbers are little-endian.
//!
//! ```text
//!  0  u32  magic "EFC1"              16  u32  remaining timeout in ms (0 in replies)
//!  4  u8   format, 1                 20  u32  meta length, at most META_BYTES_MAX
//!  5  u8   kind, see Message         24  u32  bulk length, at most BULK_BYTES_MAX
//!  6  u16  0                         28  u32  combined CRC-32Cs of bytes 0..28 and meta
//!  8  u64  request number            32  meta, then bulk
//! ```
//!
//! The header's checksum excludes the payload, so that a payload can be sent with `sendfile`
//! without being read. The payload's checksums are in the message instead: `Data` has one per
//! granule (16 KiB), and `Listing` has `bulk_sum`.
//!
//! The decoder checks every length before allocating, and verifies the checksum before decoding the
//! message. `docs/reference/formats.md` also describes this format.

use crate::data;
use bytes::{Bytes, BytesMut};
use efc_common::checksum::crc32c;
use efc_common::{Error, Kind, Result};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The protocol version, which must match on both sides. Increase it for any change that an older
/// peer would misinterpret.
pub const PROTOCOL_VERSION: u32 = 2;
/// The size of a frame header.
pub const HEADER_BYTES: usize = 32;
/// The maximum size of an encoded message. It fits a `ReadMany` with [`ITEMS_MAX`] items and the
/// longest locators.
pub const META_BYTES_MAX: u32 = 1 << 20;
/// The maximum size of a payload, which is one block.
pub const BULK_BYTES_MAX: u32 = efc_common::block::BLOCK_BYTES;
/// The maximum number of items in a `ReadMany` or a `Prefetch`.
pub const ITEMS_MAX: usize = 128;

const MAGIC: [u8; 4] = *b"EFC1";
const FORMAT: u8 = 1;

macro_rules! messages {
    ($($code:literal $name:ident: $doc:literal;)*) => {
        /// The message in a frame. The header's `kind` field selects the variant.
        #[derive(Debug, Clone, PartialEq)]
        #[allow(clippy::large_enum_variant, reason = "messages are moved once")]
        pub enum Message { $(#[doc = $doc] $name(data::$name)),* }

        impl Message {
            /// The names of all message types.
            pub const NAMES: &[&str] = &[$(stringify!($name)),*];
            fn kind(&self) -> u8 { match self { $(Message::$name(_) => $code),* } }
            /// Returns the name of the message type, for logs and metrics.
            pub fn name(&self) -> &'static str { match self { $(Message::$name(_) => stringify!($name)),* } }
            fn encoded_len(&self) -> usize { match self { $(Message::$name(m) => m.encoded_len()),* } }
            fn encode(&self, out: &mut BytesMut) -> std::result::Result<(), prost::EncodeError> {
                match self { $(Message::$name(m) => m.encode(out)),* }
            }
            fn decode(kind: u8, meta: Bytes) -> Result<Self> {
                let message = match kind {
                    $($code => data::$name::decode(meta).map(Message::$name),)*
                    _ => return Err(corrupt("unknown message kind").with("kind", kind)),
                };
                message.map_err(|e| corrupt("malformed message").with("kind", kind).caused_by(e))
            }
        }
        $(impl From<data::$name> for Message { fn from(m: data::$name) -> Self { Message::$name(m) } })*
    };
}

messages! {
    1 Hello: "The handshake, sent by both sides. Clients also resend it as a ping.";
    2 Attach: "Attaches a source to the connection.";
    3 Attached: "The reply to `Attach`.";
    4 Read: "Requests a range of a file.";
    5 ReadMany: "Requests ranges of several files.";
    6 Data: "A reply to a read. The payload holds the file data.";
    7 List: "Requests a directory listing.";
    8 Listing: "A reply to `List`. The payload holds the entries.";
    9 Manage: "Evicts, pins, unpins or counts one file's cached segments.";
    10 Managed: "The reply to `Manage`.";
    11 CacheStat: "Requests the worker's cache statistics.";
    12 CacheStats: "The reply to `CacheStat`, `EvictAll`, `Release` and `Resize`.";
    13 EvictAll: "Evicts all unpinned data.";
    14 Fail: "The request, or one item of it, failed.";
    15 Touched: "Reports the client's reads from shared memory. It has no reply.";
    16 Resize: "Changes the sizes of the cache tiers.";
    17 Borrow: "Requests cached segments from their former owner.";
    18 Put: "Hands a segment over to its next owner.";
    19 Offer: "Gives the pool a segment that the client has uploaded.";
    20 Replicate: "Changes the files that a worker holds until the store has them.";
    21 Scan: "Requests one page of a listing from the origin.";
    22 Transfer: "Copies a file from one origin to another.";
    23 Consent: "Asks or tells whether the store has let an identity read a directory.";
    24 Prefetch: "Names data that will probably be read soon.";
    25 Tally: "Adds to the count of what all clients have read of some data.";
    26 Release: "Unpins the data that a pin no longer covers.";
}

/// A complete frame, including its payload.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    /// The request id, which the client chooses and each reply repeats.
    pub request: u64,
    /// The request's remaining timeout in milliseconds, or 0 in a reply.
    pub deadline_ms: u32,
    /// The decoded message.
    pub message: Message,
    /// The raw payload.
    pub bulk: Bytes,
}

/// A header whose magic, format and lengths have been validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    kind: u8,
    request: u64,
    deadline_ms: u32,
    meta_len: u32,
    bulk_len: u32,
    sum: u32,
}

fn corrupt(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, what)
}

/// Encodes a frame's header and message. The caller sends the `bulk_len` payload bytes separately,
/// with a vectored write or `sendfile`.
///
/// # Errors
/// Returns a non-retryable [`Kind::Exhausted`] if the message or payload is too long.
pub fn encode_head(request: u64, deadline_ms: u32, message: &Message, bulk_len: usize) -> Result<BytesMut> {
    let meta_len = message.encoded_len();
    if meta_len > META_BYTES_MAX as usize || bulk_len > BULK_BYTES_MAX as usize {
        return Err(Error::new(Kind::Exhausted, "message is too long for a frame")
            .with_retry(efc_common::Retry::Never)
            .with("message", message.name())
            .with("meta", meta_len)
            .with("bulk", bulk_len));
    }
    let mut out = BytesMut::with_capacity(HEADER_BYTES + meta_len);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&[FORMAT, message.kind(), 0, 0]);
    out.extend_from_slice(&request.to_le_bytes());
    out.extend_from_slice(&deadline_ms.to_le_bytes());
    out.extend_from_slice(&(meta_len as u32).to_le_bytes());
    out.extend_from_slice(&(bulk_len as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    message.encode(&mut out).map_err(|e| corrupt("cannot encode a message").caused_by(e))?;
    let sum = head_sum(&out[..28], &out[HEADER_BYTES..]);
    out[28..32].copy_from_slice(&sum.to_le_bytes());
    Ok(out)
}

/// Combines the checksums of the header and the message. The rotation prevents equal checksums from
/// cancelling out.
fn head_sum(header: &[u8], meta: &[u8]) -> u32 {
    crc32c(meta) ^ crc32c(header).rotate_left(1)
}

impl Header {
    /// Decodes and validates a header without allocating.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the magic or format is wrong, or a length exceeds its limit.
    pub fn decode(raw: &[u8; HEADER_BYTES]) -> Result<Self> {
        let u32_at = |i: usize| u32::from_le_bytes([raw[i], raw[i + 1], raw[i + 2], raw[i + 3]]);
        if raw[..4] != MAGIC {
            return Err(corrupt("not an EFC frame"));
        }
        if raw[4] != FORMAT || raw[6] != 0 || raw[7] != 0 {
            return Err(corrupt("frame format is not supported").with("format", raw[4]));
        }
        let h = Header {
            kind: raw[5],
            request: u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32,
            deadline_ms: u32_at(16),
            meta_len: u32_at(20),
            bulk_len: u32_at(24),
            sum: u32_at(28),
        };
        if h.meta_len > META_BYTES_MAX || h.bulk_len > BULK_BYTES_MAX {
            return Err(corrupt("frame is too long").with("meta", h.meta_len).with("bulk", h.bulk_len));
        }
        Ok(h)
    }

    /// Verifies the checksum and decodes the message.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the checksum does not match or the message is malformed.
    pub fn message(&self, raw: &[u8; HEADER_BYTES], meta: Bytes) -> Result<Message> {
        if head_sum(&raw[..28], &meta) != self.sum {
            return Err(corrupt("frame checksum does not match"));
        }
        Message::decode(self.kind, meta)
    }
}

/// A frame whose payload has not been read yet. The caller must read or skip the payload next.
#[derive(Debug, Clone, PartialEq)]
pub struct Head {
    /// The request id, which the client chooses and each reply repeats.
    pub request: u64,
    /// The request's remaining timeout in milliseconds, or 0 in a reply.
    pub deadline_ms: u32,
    /// The decoded message.
    pub message: Message,
    /// The length of the payload that follows on the stream.
    pub bulk_len: usize,
}

/// Reads a frame's header and message. Returns `None` if the stream ends cleanly between frames.
/// Pass 0 as `bulk_max` to reject all payloads.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the frame is malformed or its payload exceeds `bulk_max`. Nothing
/// is allocated for such a payload. Returns [`Kind::Unavailable`] if the stream ends within the
/// frame.
pub async fn read_head<R: AsyncRead + Unpin>(from: &mut R, bulk_max: u32) -> Result<Option<Head>> {
    match begin_head(from, bulk_max).await? {
        Some(begun) => begun.finish(from).await.map(Some),
        None => Ok(None),
    }
}

/// A frame of which only the header has been read.
pub struct BegunHead {
    raw: [u8; HEADER_BYTES],
    header: Header,
}

impl BegunHead {
    /// Returns the length of the message that follows.
    pub fn bytes(&self) -> u64 {
        self.header.meta_len.into()
    }

    /// Reads the message.
    ///
    /// # Errors
    /// See [`read_head`].
    pub async fn finish<R: AsyncRead + Unpin>(self, from: &mut R) -> Result<Head> {
        let meta = read_bulk(from, self.header.meta_len as usize).await?;
        let message = self.header.message(&self.raw, meta)?;
        let Header { request, deadline_ms, bulk_len, .. } = self.header;
        Ok(Head { request, deadline_ms, message, bulk_len: bulk_len as usize })
    }
}

/// Like [`read_head`], but stops before anything is allocated.
///
/// # Errors
/// See [`read_head`].
pub async fn begin_head<R: AsyncRead + Unpin>(from: &mut R, bulk_max: u32) -> Result<Option<BegunHead>> {
    let mut raw = [0u8; HEADER_BYTES];
    let mut have = 0;
    while have < HEADER_BYTES {
        match from.read(&mut raw[have..]).await? {
            0 if have == 0 => return Ok(None),
            0 => return Err(Error::new(Kind::Unavailable, "connection closed inside a frame")),
            n => have += n,
        }
    }
    let header = Header::decode(&raw)?;
    if header.bulk_len > bulk_max {
        return Err(corrupt("frame payload is longer than allowed").with("bulk", header.bulk_len));
    }
    Ok(Some(BegunHead { raw, header }))
}

/// Reads a payload of `len` bytes directly into a new buffer.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if the stream ends early, or the socket's error.
pub async fn read_bulk<R: AsyncRead + Unpin>(from: &mut R, len: usize) -> Result<Bytes> {
    // `take` with `read_buf` fills the buffer without zeroing it first.
    let mut buf = BytesMut::with_capacity(len);
    let mut limited = from.take(len as u64);
    while buf.len() < len {
        if limited.read_buf(&mut buf).await? == 0 {
            return Err(Error::new(Kind::Unavailable, "connection closed inside a frame"));
        }
    }
    Ok(buf.freeze())
}

/// Reads and discards a payload of `len` bytes.
///
/// # Errors
/// See [`read_bulk`].
pub async fn skip_bulk<R: AsyncRead + Unpin>(from: &mut R, len: usize) -> Result<()> {
    let mut scratch = [0u8; 4096];
    let mut left = len;
    while left > 0 {
        let want = left.min(scratch.len());
        match from.read(&mut scratch[..want]).await? {
            0 => return Err(Error::new(Kind::Unavailable, "connection closed inside a frame")),
            n => left -= n,
        }
    }
    Ok(())
}

/// Reads a complete frame. Returns `None` if the stream ends cleanly between frames.
///
/// # Errors
/// See [`read_head`] and [`read_bulk`].
pub async fn read_frame<R: AsyncRead + Unpin>(from: &mut R) -> Result<Option<Frame>> {
    let Some(head) = read_head(from, BULK_BYTES_MAX).await? else { return Ok(None) };
    let bulk = read_bulk(from, head.bulk_len).await?;
    Ok(Some(Frame { request: head.request, deadline_ms: head.deadline_ms, message: head.message, bulk }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode(f: &Frame) -> Vec<u8> {
        let mut v = encode_head(f.request, f.deadline_ms, &f.message, f.bulk.len()).expect("encode").to_vec();
        v.extend_from_slice(&f.bulk);
        v
    }

    fn decode(mut bytes: &[u8]) -> Result<Option<Frame>> {
        let rt = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
        rt.block_on(read_frame(&mut bytes))
    }

    fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
    }

    fn message() -> impl Strategy<Value = Message> {
        prop_oneof![
            read().prop_map(Message::from),
            proptest::collection::vec(read(), 0..5).prop_map(|items| data::ReadMany { items }.into()),
            (any::<u32>(), any::<u64>(), proptest::collection::vec(any::<u32>(), 0..16), any::<bool>()).prop_map(
                |(item, offset, sums, last)| {
                    let places = vec![data::Location {
                        at: offset,
                        seal: 3,
                        len: 7,
                        sums: sums.clone(),
                        appended_at: 9,
                        directory: 0,
                    }];
                    let placed = 5;
                    data::Data {
                        item,
                        offset,
                        sums,
                        last,
                        tier: 1,
                        locations: places,
                        shared_len: placed,
                        ..Default::default()
                    }
                    .into()
                }
            ),
            (any::<u64>(), any::<u64>(), any::<u32>()).prop_map(|(version, age_ms, bulk_sum)| data::Listing {
                version,
                age_ms,
                unchanged: false,
                last: true,
                origin: false,
                bulk_sum
            }
            .into()),
            (any::<u32>(), ".{0,20}")
                .prop_map(|(code, message)| data::Fail { item: 0, code, retry: true, message }.into()),
        ]
    }

    fn read() -> impl Strategy<Value = data::Read> {
        (any::<u32>(), bytes(40), bytes(40), any::<u64>(), any::<u64>(), any::<u32>(), any::<bool>()).prop_map(
            |(slot, locator, version, size, offset, length, fill_only)| data::Read {
                pin: None,
                user: None,
                slot,
                locator,
                version,
                size,
                offset,
                length,
                fill_only,
                cached_only: false,
                by_location: fill_only,
                via: fill_only.into(),
                place: None,
            },
        )
    }

    proptest! {
        #[test]
        fn round_trip(request: u64, deadline_ms: u32, message in message(), bulk in bytes(2000)) {
            let f = Frame { request, deadline_ms, message, bulk };
            prop_assert_eq!(decode(&encode(&f)).expect("decode"), Some(f));
        }

        #[test]
        fn a_flipped_bit_before_the_bulk_is_refused(message in message(), at: prop::sample::Index, bit in 0u8..8) {
            let f = Frame { request: 7, deadline_ms: 1, message, bulk: Bytes::new() };
            let mut raw = encode(&f);
            let i = at.index(raw.len());
            raw[i] ^= 1 << bit;
            prop_assert!(decode(&raw).is_err());
        }

        #[test]
        fn truncation_is_refused(message in message(), cut: prop::sample::Index) {
            let f = Frame { request: 7, deadline_ms: 1, message, bulk: Bytes::from_static(b"0123456789") };
            let raw = encode(&f);
            let n = cut.index(raw.len());
            prop_assert_eq!(decode(&raw[..n]).is_ok(), n == 0);
        }
    }

    #[test]
    fn oversized_lengths_are_refused_from_the_header_alone() {
        let f = Frame { request: 1, deadline_ms: 0, message: data::EvictAll {}.into(), bulk: Bytes::new() };
        for at in [20, 24] {
            let mut raw = encode(&f);
            raw[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
            let head: [u8; HEADER_BYTES] = raw[..HEADER_BYTES].try_into().expect("header");
            assert!(Header::decode(&head).is_err_and(|e| e.to_string().contains("too long")));
        }
        assert!(encode_head(1, 0, &f.message, BULK_BYTES_MAX as usize + 1).is_err());
    }

    #[tokio::test]
    async fn payload_can_be_rejected_or_skipped() {
        let message = Message::from(data::EvictAll {});
        let f = Frame { request: 1, deadline_ms: 0, message, bulk: Bytes::from(vec![1; 10_000]) };
        let raw = [encode(&f), encode(&f)].concat();
        assert!(read_head(&mut raw.as_slice(), 0).await.is_err_and(|e| e.is(Kind::Corrupt)));
        let mut rest = raw.as_slice();
        let head = read_head(&mut rest, BULK_BYTES_MAX).await.expect("head").expect("frame");
        skip_bulk(&mut rest, head.bulk_len).await.expect("skip");
        assert_eq!(read_frame(&mut rest).await.expect("second"), Some(f));
    }
}
