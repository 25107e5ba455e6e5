//! Decides who lists a directory.
//!
//! Listing a bucket is slow and costs money, so one worker does it for the whole cluster. Every
//! client lists a NAS itself.

use bytes::Bytes;
use efc_backend::{DynBackend, ListPage, pages};
use efc_client::peers::{ListAhead, Peers, SharedListing};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tracing::info;

/// The maximum number of entries in a directory that is listed as a whole.
pub const ENTRIES_MAX: u32 = 2_000_000;

/// A reader that can take a larger directory page by page does so.
pub const WHOLE_MAX: u32 = 200_000;
/// The most entries that a bucket lists with one request.
pub const PAGE_ENTRIES: u32 = 1000;

/// The names of one source. A directory is identified by its locator.
#[derive(Clone)]
pub struct Catalog {
    pub(crate) backend: DynBackend,
    /// The workers, if they share this source's listings.
    workers: Option<Peers>,
    workers_only: bool,
    in_flight: Arc<AtomicUsize>,
}

/// The bytes that one listing has added to [`Catalog::bytes_in_flight`].
struct Counted<'a>(&'a AtomicUsize, usize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Catalog {
    /// Creates a catalog that always asks the origin.
    pub fn at_origin(backend: DynBackend) -> Catalog {
        Catalog { backend, workers: None, workers_only: false, in_flight: Arc::default() }
    }

    /// Creates a catalog that asks `peers`, if workers share listings of this kind of origin.
    /// `workers_only` disables the fallback to the origin.
    pub fn shared(backend: DynBackend, peers: &Peers, workers_only: bool) -> Catalog {
        let workers = backend.capabilities().shared_listing.then(|| peers.clone());
        Catalog { workers, workers_only, ..Catalog::at_origin(backend) }
    }

    /// Returns the memory of the listings that are arriving from the origin.
    pub fn bytes_in_flight(&self) -> u64 {
        self.in_flight.load(Relaxed) as u64
    }

    /// Returns the workers' listing of `dir`, which is at most `max_age` old. It has no entries if
    /// its version is still `known`. Returns `None` if the caller must ask the origin instead.
    /// If it `is_brief`, the workers fetch no attributes that the origin's listing lacks.
    ///
    /// # Errors
    /// Returns [`Kind::TooLarge`] if more than about `max` entries would have to be fetched, or the
    /// workers' error if the origin would fail too, or must not be asked.
    pub async fn list_at_workers(
        &self,
        dir: &Bytes,
        max_age: Duration,
        known: u64,
        (max, is_brief): (u32, bool),
    ) -> Result<Option<SharedListing>> {
        let Some(workers) = &self.workers else { return Ok(None) };
        match workers.list_within(dir, max_age, known, (max, is_brief)).await {
            Ok(listing) => Ok(Some(listing)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::TooLarge) => Err(e),
            Err(e) if self.workers_only => Err(e),
            Err(e) => {
                info!(error = %e, "bypassing the workers to list at the origin");
                Ok(None)
            }
        }
    }

    /// Returns the origin's listing of `dir`, which has no version.
    ///
    /// # Errors
    /// Returns [`Kind::TooLarge`] if it has more than about `max` entries, or the origin's error.
    pub async fn list_at_origin(&self, dir: &Bytes, max: u32) -> Result<SharedListing> {
        let mut all = SharedListing::default();
        let mut pages = pages(&self.backend, dir);
        let mut _counted;
        while let Some(page) = pages.try_next().await? {
            all.entries.extend(page.entries);
            all.is_private |= page.is_private;
            self.in_flight.fetch_add(all.entries.bytes(), Relaxed);
            _counted = Counted(&self.in_flight, all.entries.bytes());
            all.hidden.extend(page.hidden.into_iter().map(|(name, reason)| (name, reason.into())));
            if page.next.is_some() && all.entries.len() >= max.min(ENTRIES_MAX) as usize {
                return Err(Error::new(Kind::TooLarge, "directory has too many entries to list").with("max", max));
            }
        }
        Ok(all)
    }

    /// Returns listings that nobody needs yet, which are at most `max_age` old. Only workers list
    /// subtrees. A prefetch is no reason to bypass them.
    ///
    /// # Errors
    /// Fails if the directory is too large, or with the error from the workers or the origin.
    pub async fn list_ahead(&self, dir: &Bytes, max_age: Duration, what: ListAhead) -> Result<SharedListing> {
        match (&self.workers, what) {
            (Some(workers), _) => workers.list_ahead(dir, max_age, what).await,
            (None, ListAhead::Subtree) => Ok(SharedListing::default()),
            (None, ListAhead::UpTo(max)) => self.list_at_origin(dir, max).await,
        }
    }

    /// Returns the workers' listing of `dir`, unless they have none or it has over `max` entries.
    ///
    /// # Errors
    /// Fails like [`Catalog::list_at_workers`].
    pub async fn list_if_small(&self, dir: &Bytes, max_age: Duration, max: u32) -> Result<Option<SharedListing>> {
        self.list_at_workers(dir, max_age, 0, (max, false))
            .await
            .or_else(|e| if e.is(Kind::TooLarge) { Ok(None) } else { Err(e) })
    }

    /// Returns the page of `dir` that starts at `from`, or its first page. A listing from the
    /// workers is a single page, which is at most `max_age` old.
    ///
    /// # Errors
    /// Returns the error from the workers or the origin.
    pub async fn page(&self, dir: &Bytes, from: Option<Bytes>, max_age: Duration) -> Result<ListPage> {
        if from.is_none()
            && let Some(listing) = self.list_if_small(dir, max_age, WHOLE_MAX).await?
        {
            return Ok(ListPage { entries: listing.entries.iter().collect(), ..ListPage::default() });
        }
        self.backend.list(dir, from).await
    }

    /// Returns what `name` in `dir` stands for now. This uses the workers where it can, because the
    /// caller may have no credentials for the origin.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if there is no such name, or the error from the workers or the
    /// origin.
    pub async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let Some(listing) = self.list_if_small(dir, Duration::ZERO, PAGE_ENTRIES).await? else {
            return self.backend.lookup(dir, name).await;
        };
        let found = listing.entries.iter().find(|entry| entry.name == name);
        found.map(|entry| entry.node).ok_or_else(|| Error::new(Kind::NotFound, "no such file or directory"))
    }
}
