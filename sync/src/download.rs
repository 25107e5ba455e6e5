//! Reads a file in chunks, and compares them with the checksum that its source keeps.
//!
//! Chunks arrive concurrently, but a checksum takes them in order. The last one is handed on only
//! after the comparison, so no copy of a damaged download can be completed.

use efc_backend::checksum::Verifier;
use efc_backend::connect::Connected;
use efc_backend::object::etag_of;
use efc_backend::objects::{Body, body_bytes};
use efc_backend::upload::{PART_BYTES_MIN, Parts};
use efc_backend::{DynBackend, content_of};
use efc_common::id::hex;
use efc_common::limit::ByteBudget;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest, Md5};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) const CHUNK_BYTES: u64 = PART_BYTES_MIN;
pub(crate) const CONCURRENT_CHUNKS: usize = 8;
/// Hashing fewer bytes costs less than a change of threads.
const INLINE_BYTES_MAX: u64 = 64 << 10;
/// The memory for the chunks of all transfers in this process.
static MEMORY: LazyLock<ByteBudget> = LazyLock::new(|| ByteBudget::new(128 << 20));

/// Gives the file of a `snapshot` at `path` the version that the origin has its content under now.
pub(crate) async fn stand_in(snapshot: &DynBackend, path: &[u8], file: Node) -> Result<Node> {
    let version = snapshot.stand_in(path, &file, &|file| content_of(snapshot, file)).await?;
    Ok(Node { version, ..file })
}

pub(crate) fn interrupted() -> Error {
    Error::new(Kind::Cancelled, "the run was interrupted")
}

/// Computes something from all of `body`, on a blocking thread if that is large.
pub(crate) async fn hashed<T: Send + 'static>(
    body: &Body,
    hash: impl FnOnce(&Body) -> T + Send + 'static,
) -> Result<T> {
    if body_bytes(body) <= INLINE_BYTES_MAX {
        return Ok(hash(body));
    }
    let body = body.clone();
    tokio::task::spawn_blocking(move || hash(&body)).await.map_err(|e| interrupted().caused_by(e))
}

pub(crate) async fn md5(body: Body) -> Result<[u8; 16]> {
    hashed(&body, |body| body.iter().fold(Md5::new(), Md5::chain_update).finalize().into()).await
}

pub(crate) async fn crc(body: Body) -> Result<u32> {
    let hash = |body: &Body| {
        let mut sum = efc_crc::Crc32c::default();
        for piece in body {
            sum.update(piece);
        }
        sum.finish()
    };
    hashed(&body, hash).await
}

async fn feed(mut verifier: Verifier, body: &Body) -> Result<Verifier> {
    let hash = move |body: &Body| {
        for piece in body {
            verifier.update(piece);
        }
        verifier
    };
    hashed(body, hash).await
}

/// Runs `work` once `position` has reached `range`, and then moves it to the end.
async fn in_turn<T>(position: &watch::Sender<u64>, range: &Range<u64>, work: impl Future<Output = T>) -> T {
    // The sender outlives this call.
    drop(position.subscribe().wait_for(|position| *position == range.start).await);
    let outcome = work.await;
    position.send_replace(range.end);
    outcome
}

/// One read of a whole file.
pub(crate) struct FileDownload<'a> {
    from: &'a Connected,
    file: &'a Node,
    stop: &'a CancellationToken,
    verifies: bool,
    /// The only chunk, if it has come with the attributes.
    pub(crate) content: Option<&'a Body>,
    /// Chunks get their memory in order too, because each waits for those before it.
    reserved: watch::Sender<u64>,
    checked: watch::Sender<u64>,
    verifier: Mutex<Option<Verifier>>,
    is_verified: AtomicBool,
}

impl<'a> FileDownload<'a> {
    pub(crate) fn new(from: &'a Connected, file: &'a Node, stop: &'a CancellationToken, verifies: bool) -> Self {
        FileDownload {
            from,
            file,
            stop,
            verifies,
            content: None,
            reserved: watch::Sender::default(),
            checked: watch::Sender::default(),
            verifier: Mutex::default(),
            is_verified: AtomicBool::default(),
        }
    }

    /// Returns whether all chunks have been read, and have had the source's checksum.
    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Relaxed)
    }

    async fn check(&self, range: &Range<u64>, body: &Body) -> Result<()> {
        let is_last = range.end == self.file.attr.size;
        if range.start == 0 {
            // This saves most small objects a request.
            let guess = is_last.then(|| Verifier::of_etag(&etag_of(&self.file.version)?)).flatten();
            if let Some(guess) = guess
                && feed(guess, body).await?.matches()
            {
                self.is_verified.store(true, Relaxed);
                return Ok(());
            }
            let verifier = self.from.backend.verifier(self.file).await?;
            *self.verifier.lock() = verifier;
        }
        let Some(verifier) = self.verifier.lock().take() else { return Ok(()) };
        let verifier = feed(verifier, body).await?;
        let name = verifier.name;
        if !is_last {
            *self.verifier.lock() = Some(verifier);
        } else if verifier.matches() {
            self.is_verified.store(true, Relaxed);
        } else {
            let text = format!("the download differs from its {name} at the source; --ignore-checksums accepts that");
            return Err(Error::new(Kind::Corrupt, text));
        }
        Ok(())
    }

    /// Reads `range` and gives it to `take`. The ranges of all calls must cover the file once.
    pub(crate) async fn chunk<T, F>(&self, range: Range<u64>, take: impl FnOnce(Body) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let work = async {
            let bytes = (range.end - range.start).min(MEMORY.total());
            let _memory = in_turn(&self.reserved, &range, MEMORY.reserve(bytes)).await;
            let Node { locator, version, .. } = self.file;
            let body: Body = match self.content {
                Some(body) => body.clone(),
                None if range.is_empty() => Vec::new(),
                None => self.from.backend.read(locator, version, range.clone()).await?.try_collect().await?,
            };
            if self.verifies && !range.is_empty() {
                in_turn(&self.checked, &range, self.check(&range, &body)).await?;
            }
            take(body).await
        };
        self.stop.run_until_cancelled(work).await.ok_or_else(interrupted)?
    }

    /// Gives each chunk to `take` with its offset, and returns the results. An empty file has one
    /// empty chunk.
    pub(crate) async fn each<T, F>(&self, take: impl Fn(u64, Body) -> F) -> Result<Vec<T>>
    where
        F: Future<Output = Result<T>>,
    {
        let take = &take;
        let size = self.file.attr.size;
        let ranges = Parts::new(size, CHUNK_BYTES).iter().map(|(_, range)| range).chain((size == 0).then_some(0..0));
        let chunk = |range: Range<u64>| async move { self.chunk(range.clone(), |body| take(range.start, body)).await };
        stream::iter(Vec::from_iter(ranges)).map(chunk).buffered(CONCURRENT_CHUNKS).try_collect().await
    }
}

/// Returns the MD5 of each chunk of a file.
pub(crate) async fn sums_of(from: &Connected, file: &Node, stop: &CancellationToken) -> Result<Vec<String>> {
    FileDownload::new(from, file, stop, false)
        .each(|_, body| md5(body))
        .await
        .map(|sums| sums.iter().map(|sum| hex(sum)).collect())
}
