//! Decides who lists a directory.
//!
//! Listing a bucket is slow and costs money, so one worker does it for the whole cluster. Every
//! client lists a NAS itself.

use bytes::Bytes;
use efc_backend::{DynBackend, ListPage};
use efc_client::peers::{ListAhead, Peers, SharedListing};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::time::Duration;
use tracing::info;

/// The maximum number of entries in a directory that is listed as a whole at the origin.
const ENTRIES_MAX: usize = 2_000_000;

/// The names of one source. A directory is identified by its locator.
#[derive(Clone)]
pub struct Catalog {
    backend: DynBackend,
    /// The workers, if they share this source's listings.
    workers: Option<Peers>,
    workers_only: bool,
}

impl Catalog {
    /// Creates a catalog that always asks the origin.
    pub fn at_origin(backend: DynBackend) -> Catalog {
        Catalog { backend, workers: None, workers_only: false }
    }

    /// Creates a catalog that asks `peers`, if workers share listings of this kind of origin.
    /// `workers_only` disables the fallback to the origin.
    pub fn shared(backend: DynBackend, peers: &Peers, workers_only: bool) -> Catalog {
        Catalog { workers: backend.capabilities().shared_listing.then(|| peers.clone()), backend, workers_only }
    }

    /// Returns the workers' listing of `dir`, which is at most `max_age` old. It has no entries if
    /// its version is still `known`. Returns `None` if the caller must ask the origin instead.
    ///
    /// # Errors
    /// Returns the workers' error if the origin would fail too, or must not be asked.
    pub async fn list_at_workers(&self, dir: &Bytes, max_age: Duration, known: u64) -> Result<Option<SharedListing>> {
        let Some(workers) = &self.workers else { return Ok(None) };
        match workers.list(dir, max_age, known).await {
            Ok(listing) => Ok(Some(listing)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::Exhausted) => Err(e),
            Err(e) if self.workers_only => Err(e),
            Err(e) => {
                info!(error = %e, "bypassing the workers to list at the origin");
                Ok(None)
            }
        }
    }

    /// Returns the origin's listing of `dir` as a single page.
    ///
    /// # Errors
    /// Returns [`Kind::Exhausted`] if the directory is too large, or the origin's error.
    pub async fn list_at_origin(&self, dir: &Bytes) -> Result<ListPage> {
        self.list_up_to(dir, ENTRIES_MAX).await
    }

    /// Returns listings that nobody needs yet, which are at most `max_age` old. Only workers list
    /// subtrees. A guess is no reason to bypass them.
    ///
    /// # Errors
    /// Fails if the directory is too large, or with the error from the workers or the origin.
    pub async fn list_ahead(&self, dir: &Bytes, max_age: Duration, what: ListAhead) -> Result<SharedListing> {
        match (&self.workers, what) {
            (Some(workers), _) => workers.list_ahead(dir, max_age, what).await,
            (None, ListAhead::Subtree) => Ok(SharedListing::default()),
            (None, ListAhead::UpTo(max)) => {
                let ListPage { entries, hidden, .. } = self.list_up_to(dir, max as usize).await?;
                let hidden = hidden.into_iter().map(|(name, reason)| (name, reason.into())).collect();
                Ok(SharedListing { entries, hidden, ..SharedListing::default() })
            }
        }
    }

    async fn list_up_to(&self, dir: &Bytes, entries_max: usize) -> Result<ListPage> {
        let mut all = ListPage::default();
        loop {
            let page = self.backend.list(dir, all.next).await?;
            all.entries.extend(page.entries);
            all.hidden.extend(page.hidden);
            all.next = page.next;
            if all.entries.len() > entries_max {
                let error = Error::new(Kind::Exhausted, "directory has too many entries to list");
                return Err(error.with("max", entries_max));
            }
            if all.next.is_none() {
                return Ok(all);
            }
        }
    }

    /// Returns the page of `dir` that starts at `from`, or its first page. A listing from the
    /// workers is a single page, which is at most `max_age` old.
    ///
    /// # Errors
    /// Returns the error from the workers or the origin.
    pub async fn page(&self, dir: &Bytes, from: Option<Bytes>, max_age: Duration) -> Result<ListPage> {
        if from.is_none()
            && let Some(listing) = self.list_at_workers(dir, max_age, 0).await?
        {
            return Ok(ListPage { entries: listing.entries, ..ListPage::default() });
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
        let Some(listing) = self.list_at_workers(dir, Duration::ZERO, 0).await? else {
            return self.backend.lookup(dir, name).await;
        };
        let found = listing.entries.into_iter().find(|entry| entry.name == name);
        found.map(|entry| entry.node).ok_or_else(|| Error::new(Kind::NotFound, "no such file or directory"))
    }
}
