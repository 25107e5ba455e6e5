//! Reads file data from a *mirror*, which is a bucket near the readers (decision 0045).
//!
//! A copy is named after the source, the locator and the version of its file. Finding one thus
//! proves that it is the right version, and needs no request to the source.

use crate::around::{Around, Call, Decorated, Request};
use crate::{ByteStream, DynBackend};
use bytes::Bytes;
use efc_common::id::{ContentId, SourceId};
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use moka::future::Cache;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a read tries the mirror before it goes to the source.
const PATIENCE: &str = "3s";
/// How long a mirror that has failed is left alone, and how long an answer of it is believed.
const PAUSE: Duration = Duration::from_secs(15);
const COPIES_MAX: u64 = 10_000;

/// Returns the name of the copy of one version of a file, in the top directory of the mirror.
pub fn name_of(source: SourceId, locator: &[u8], version: &[u8]) -> String {
    ContentId::of(&[b"mirror", &source.0, locator, version]).to_string()
}

/// The policy of a source with a mirror. Only `read` uses the mirror.
pub(crate) struct Mirror {
    spec: SourceSpec,
    store: DynBackend,
    copies: Cache<String, Option<Node>>,
    failed_at: Mutex<Option<Instant>>,
}

impl Mirror {
    /// Puts the mirror `spec` in front of `source`. A process that cannot use it reads the source.
    pub(crate) fn wrap(
        source: DynBackend,
        spec: &SourceSpec,
        connect: fn(&SourceSpec) -> Result<DynBackend>,
    ) -> DynBackend {
        let mut spec = spec.clone();
        for name in ["timeout", "retry_timeout"] {
            spec.options.entry(name.into()).or_insert(PATIENCE.into());
        }
        match connect(&spec) {
            Ok(store) => {
                let copies = Cache::builder().max_capacity(COPIES_MAX).time_to_live(PAUSE).build();
                Arc::new(Decorated::new(source, Arc::new(Mirror { spec, store, copies, failed_at: Mutex::default() })))
            }
            Err(e) => {
                tracing::warn!(mirror = spec.url(), error = %e, "cannot use the mirror");
                source
            }
        }
    }

    async fn read_copy(&self, name: &str, range: Range<u64>) -> Result<Option<ByteStream>> {
        let find = async {
            match self.store.getattr(&format!("{}{name}", self.spec.path).into()).await {
                Err(e) if e.is(Kind::NotFound) => Ok(None),
                found => found.map(Some),
            }
        };
        let copy = self.copies.try_get_with_by_ref(name, find).await.map_err(|e: Arc<Error>| e.share())?;
        let Some(copy) = copy.filter(|copy| range.end <= copy.attr.size) else { return Ok(None) };
        self.store.read(&copy.locator, &copy.version, range).await.map(Some)
    }

    fn failed(&self, e: &Error) {
        self.copies.invalidate_all();
        // A copy that has just been deleted says nothing about the others.
        if !e.is(Kind::Stale) && self.failed_at.lock().replace(Instant::now()).is_none_or(|at| at.elapsed() > PAUSE) {
            tracing::warn!(mirror = self.spec.url(), error = %e, "the mirror has failed; reading from the source");
        }
    }
}

impl Around for Mirror {
    async fn around<T: Send>(&self, _: Request, mut call: impl Call<T>) -> Result<T> {
        call().await
    }

    async fn read(
        self: Arc<Self>,
        source: &DynBackend,
        (locator, version): (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<ByteStream> {
        let name = name_of(source.source_id(), locator, version);
        let is_paused = self.failed_at.lock().is_some_and(|at| at.elapsed() < PAUSE);
        let found =
            if is_paused { Err(()) } else { self.read_copy(&name, range.clone()).await.map_err(|e| self.failed(&e)) };
        let outcome = found.as_ref().map_or("failed", |copy| if copy.is_some() { "hit" } else { "miss" });
        counter!("efc_mirror_reads_total", "outcome" => outcome).increment(1);
        let Ok(Some(pieces)) = found else { return source.read(locator, version, range).await };
        let rest = Some((self, source.clone(), locator.clone(), version.clone()));
        let pieces = stream::try_unfold((pieces, range, rest), |(mut pieces, left, mut rest)| async move {
            let mut piece = pieces.try_next().await;
            if let Err(e) = &piece
                && let Some((mirror, source, locator, version)) = rest.take()
            {
                mirror.failed(e);
                pieces = source.read(&locator, &version, left.clone()).await?;
                piece = pieces.try_next().await;
            }
            Ok(piece?.map(|piece| (piece.clone(), (pieces, left.start + piece.len() as u64..left.end, rest))))
        });
        Ok(pieces.boxed())
    }
}
