//! Keeps the sizes in a request from deciding how much memory `s3s` takes.
//!
//! The library holds a whole chunk of an `aws-chunked` body, and a whole XML document. Unsigned
//! chunks are therefore cut into small ones. Signed chunks and documents cannot be cut. They have a
//! limit, and only a few requests at a time may hold a large one.

use crate::body::{BodyReader, pieces};
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use efc_common::fair::{CallerId, FairShare, Portion};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, Method};
use parking_lot::Mutex;
use s3s::{S3Result, s3_error};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The library gets a body in pieces of this size. A larger document needs a turn.
const PIECE_BYTES: usize = 64 << 10;
/// A larger signed chunk needs a turn. Every upload holds this much anyway.
const SMALL_CHUNK_BYTES: usize = efc_vfs::IO_BYTES as usize;
const SIGNED_CHUNK_BYTES_MAX: usize = 16 << 20;
const CHUNK_LINE_BYTES_MAX: usize = 1024;
/// The longest valid documents name 10,000 parts or 1,000 keys.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// An empty element takes thirty times more memory than text.
const DOCUMENT_TAGS_MAX: usize = 120_000;
/// The library copies a header as often as the signature names it.
const SIGNED_HEADERS_MAX: usize = 100;

/// A slow client must not keep the others waiting for ever.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);

/// One caller can have three turns, and the fourth stays free for the next caller.
static TURNS: LazyLock<FairShare> = LazyLock::new(|| FairShare::new(4));

/// What must outlast the body of a request.
#[derive(Default)]
pub(super) struct Admission {
    /// Whether the body is the content of a file. Only the library can tell, because a request may
    /// name its bucket in the host. Any other body is a document, and has a limit.
    pub(super) is_upload: bool,
    /// Whose share of the turns the request uses.
    pub(super) caller: CallerId,
    /// With the time by which the client must have sent what it is for.
    turn: Option<(Portion, Instant)>,
    /// The limit that the body has exceeded. The library would report an internal error.
    pub(super) excess: Option<String>,
}

/// Looks at every value, because the library skips those that are not UTF-8.
fn has_value(headers: &HeaderMap, name: &str, start: &[u8]) -> bool {
    headers.get_all(name).iter().any(|value| value.as_bytes().to_ascii_lowercase().starts_with(start))
}

/// Returns whether the body is `aws-chunked`.
pub(super) fn is_framed(headers: &HeaderMap) -> bool {
    has_value(headers, "x-amz-content-sha256", b"streaming-")
}

/// Refuses what would cost the library much memory even before it checks the signature.
pub(super) fn check(head: &Parts) -> S3Result<()> {
    if head.method == Method::POST && has_value(&head.headers, CONTENT_TYPE.as_str(), b"multipart/form-data") {
        return Err(s3_error!(NotImplemented, "use PUT instead of a form"));
    }
    let query: Vec<(String, String)> =
        serde_urlencoded::from_str(head.uri.query().unwrap_or_default()).unwrap_or_default();
    let in_query = query.iter().filter(|(name, _)| name == "X-Amz-SignedHeaders").map(|(_, names)| names.as_bytes());
    let lists = in_query.chain(head.headers.get_all(AUTHORIZATION).iter().map(|value| value.as_bytes()));
    if lists.flatten().filter(|byte| **byte == b';').count() >= SIGNED_HEADERS_MAX {
        return Err(s3_error!(InvalidRequest, "a signature may name at most {SIGNED_HEADERS_MAX} headers"));
    }
    Ok(())
}

/// Returns `body` within the limits. Nothing is read until the library asks for it, and by then it
/// has filled in `admission`.
pub(super) fn bounded(head: &Parts, body: Body, admission: &Arc<Mutex<Admission>>) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let document_bytes = if head.method == Method::POST { DOCUMENT_BYTES_MAX } else { PIECE_BYTES };
    let is_framed = is_framed(&head.headers);
    let admission = admission.clone();
    let begin = async move {
        let is_upload = admission.lock().is_upload;
        let received = pieces(body.into_data_stream());
        if is_upload && !is_framed {
            return received.boxed();
        }
        let room = if is_upload { None } else { Some(document_bytes) };
        let place = if is_framed { Frame::Between } else { Frame::None };
        let body = BoundedBody { reader: BodyReader::new(received), admission, place, room, bytes: 0, tags: 0 };
        let next = |mut body: BoundedBody| async move {
            let piece = body.next().await?;
            Ok::<_, Error>((!piece.is_empty()).then_some((piece, body)))
        };
        stream::try_unfold(body, next).boxed()
    };
    Body::from_stream(stream::once(begin).flatten())
}

/// Where a body has been read to.
#[derive(Clone, Copy)]
enum Frame {
    /// No chunk follows. The library limits the trailer after the last one.
    None,
    Between,
    /// In a chunk, of which this many bytes are left.
    Signed(usize),
    Unsigned(usize),
}

/// Parses the line that starts a chunk, and returns its size and the rest of the line.
fn parse_line(line: &[u8]) -> Option<(usize, &str)> {
    let line = str::from_utf8(line).ok().filter(|line| line.ends_with("\r\n"))?;
    let (size, rest) = line.split_at(line.find([';', '\r'])?);
    Some((usize::from_str_radix(size, 16).ok()?, rest))
}

struct BoundedBody {
    reader: BodyReader<'static>,
    admission: Arc<Mutex<Admission>>,
    place: Frame,
    /// The limit in bytes, if the body is a document.
    room: Option<usize>,
    bytes: usize,
    tags: usize,
}

impl BoundedBody {
    /// Returns the next piece, which is empty at the end.
    async fn next(&mut self) -> Result<Bytes> {
        // The library has passed on the previous chunk, unless it collects a document.
        if self.room.is_none() && matches!(self.place, Frame::Between) {
            self.admission.lock().turn = None;
        }
        let deadline = self.admission.lock().turn.as_ref().map(|(_, deadline)| *deadline);
        let too_slow = |_| Error::new(Kind::Timeout, "a large chunk or document arrives too slowly");
        let piece = match deadline {
            Some(deadline) => timeout_at(deadline, self.next_of_frame()).await.map_err(too_slow)??,
            None => self.next_of_frame().await?,
        };
        let Some(room) = self.room else { return Ok(piece) };
        self.bytes += piece.len();
        self.tags += piece.iter().filter(|byte| **byte == b'<').count();
        if self.bytes > room || self.tags > DOCUMENT_TAGS_MAX {
            return Err(self.exceeds(format!("this body may have {room} bytes and {DOCUMENT_TAGS_MAX} tags")));
        }
        if self.bytes > PIECE_BYTES {
            self.wait_for_turn().await;
        }
        Ok(piece)
    }

    async fn next_of_frame(&mut self) -> Result<Bytes> {
        let malformed = || Error::new(Kind::Invalid, "a chunk of the body is malformed");
        loop {
            let (left, is_signed) = match self.place {
                Frame::None => return self.reader.take(PIECE_BYTES).await,
                Frame::Signed(left) => (left, true),
                Frame::Unsigned(left) => (left, false),
                Frame::Between => {
                    let line = self.reader.line(CHUNK_LINE_BYTES_MAX).await?;
                    let (size, rest) = parse_line(&line).ok_or_else(malformed)?;
                    if size > 0 && rest == "\r\n" {
                        self.place = Frame::Unsigned(size);
                        continue;
                    }
                    self.begin_signed(size).await?;
                    // The library must not find another size in the line than we did.
                    return Ok(format!("{size:x}{rest}").into());
                }
            };
            let size = left.min(PIECE_BYTES);
            let data = self.reader.take(size).await?;
            if data.len() < size || size == left && self.reader.take(2).await? != "\r\n" {
                return Err(malformed());
            }
            self.place = match left - size {
                0 => Frame::Between,
                left if is_signed => Frame::Signed(left),
                left => Frame::Unsigned(left),
            };
            let start = if is_signed { String::new() } else { format!("{size:x}\r\n") };
            let end = if is_signed && size < left { "" } else { "\r\n" };
            return Ok([start.as_bytes(), &data[..], end.as_bytes()].concat().into());
        }
    }

    /// Admits a chunk that keeps its size, because it is signed or the last one.
    async fn begin_signed(&mut self, size: usize) -> Result<()> {
        if size > SIGNED_CHUNK_BYTES_MAX {
            return Err(self.exceeds(format!("a signed chunk may have {SIGNED_CHUNK_BYTES_MAX} bytes")));
        }
        if size > SMALL_CHUNK_BYTES && self.room.is_none() {
            self.wait_for_turn().await;
        }
        self.place = if size == 0 { Frame::None } else { Frame::Signed(size) };
        Ok(())
    }

    async fn wait_for_turn(&mut self) {
        if self.admission.lock().turn.is_none() {
            let caller = self.admission.lock().caller;
            let turn = TURNS.take(caller, 1).await;
            self.admission.lock().turn = Some((turn, Instant::now() + TURN_TIMEOUT));
        }
    }

    fn exceeds(&self, limit: String) -> Error {
        self.admission.lock().excess = Some(limit.clone());
        Error::new(Kind::TooLarge, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, TryStreamExt};

    #[tokio::test]
    async fn fuzz_chunked_bodies() {
        let runtime = tokio::runtime::Handle::current();
        efc_samples::fuzz(
            &["3\r\nabc\r\n02;chunk-signature=0\r\nde\r\n0\r\nx-amz-checksum-crc32:0\r\n\r\n"],
            |bytes| {
                let request = http::Request::put("/b/k").header("x-amz-content-sha256", "STREAMING-").body(());
                let head = request.expect("a request").into_parts().0;
                let _entered = runtime.enter();
                let body = bounded(&head, Body::from(bytes.to_vec()), &Arc::default()).into_data_stream();
                if let Some(Ok(pieces)) = body.try_collect::<Vec<_>>().now_or_never() {
                    assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES + 16));
                }
            },
        );
    }
}
