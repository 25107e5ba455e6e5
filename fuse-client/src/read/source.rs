//! Where metadata and bytes come from: the pool of workers first, the origin itself when no worker can answer.

use super::capacity::Capacity;
use crate::namespace::listing::Listing;
use crate::namespace::{Belief, Inode, Seen};
use crate::telemetry::activity::Activity;
use bytes::Bytes;
use efc_backend::{DynBackend, FsStats, ListPage};
use efc_client::peers::{FileRef, Peers};
use efc_client::warm::Names;
use efc_common::id::{ContentId, SourceId};
use efc_common::metrics::counter;
use efc_common::node::{Entry, Node};
use efc_common::{Error, Kind, Result};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tracing::{info, warn};

/// Largest directory this process lists by itself, entries.
const ENTRIES_MAX: usize = 2_000_000;
/// Hidden names of one listing that are logged; the rest is only counted.
const HIDDEN_LOGGED_MAX: usize = 10;

/// A version of a file, ready to be asked for.
#[derive(Debug, Clone)]
pub struct File {
    /// Its identity in the cache.
    pub content: ContentId,
    /// How backend and workers find it.
    pub reference: FileRef,
    /// Length of this version, bytes.
    pub size: u64,
}

/// Names and bytes of one mounted source.
pub struct DataSource {
    pub(super) backend: DynBackend,
    peers: Peers,
    workers_only: bool,
    /// What its reads did lately.
    pub activity: Activity,
    /// Reads go past the workers at the moment: said once, not once a read.
    degraded: AtomicBool,
    capacity: Capacity,
}

impl DataSource {
    /// A source read through `peers`; with `workers_only` never past them.
    pub fn new(backend: DynBackend, peers: Peers, workers_only: bool) -> Self {
        DataSource {
            capacity: Capacity::of(backend.clone()),
            backend,
            peers,
            workers_only,
            activity: Activity::default(),
            degraded: AtomicBool::new(false),
        }
    }

    /// The workers.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Do listings carry all attributes, so that workers share them?
    pub fn shared_listing(&self) -> bool {
        self.backend.capabilities().shared_listing
    }

    /// Has the origin extended attributes?
    pub fn has_xattrs(&self) -> bool {
        self.backend.capabilities().xattr
    }

    /// The version that a file's node names at the moment.
    pub fn file(&self, inode: &Inode) -> File {
        let now = inode.now();
        let size = now.attr.size;
        File {
            content: now.id(self.backend.source_id()),
            reference: FileRef { locator: now.locator.clone(), version: now.version.clone(), size },
            size,
        }
    }

    /// Decides whether a read goes to the origin after the workers failed with `e`.
    ///
    /// # Errors
    /// `e`, if the origin would say the same or must not be asked.
    pub(super) fn bypass_workers(&self, e: Error) -> Result<()> {
        if e.is(Kind::Stale) || self.workers_only {
            return Err(e);
        }
        if !self.degraded.swap(true, Relaxed) {
            warn!(error = %e, "reads go past the workers to the origin");
        }
        Ok(())
    }

    pub(super) fn workers_answer(&self) {
        if self.degraded.load(Relaxed) && self.degraded.swap(false, Relaxed) {
            info!("workers answer again");
        }
    }

    /// Are locators paths?
    pub fn path_locators(&self) -> bool {
        self.backend.capabilities().path_locators
    }

    /// The store's identity.
    pub fn id(&self) -> SourceId {
        self.backend.source_id()
    }

    /// A directory, believed for as long from the moment the origin was asked as `belief` says, but which must not be longer ago than `max_age`.
    ///
    /// # Errors
    /// [`Kind::Exhausted`] for a directory too large to hold; else what workers and origin said.
    pub async fn list(
        &self,
        dir: &Bytes,
        belief: Belief,
        max_age: Duration,
        known: Option<&Listing>,
    ) -> Result<Listing> {
        let seen = belief.seen();
        if self.shared_listing() {
            match self.peers.list(dir, max_age, known.map_or(0, |k| k.version)).await {
                Ok(answer) => {
                    // A listing that is older than `max_age` was begun after this request.
                    let asked = seen.asked.checked_sub(answer.age.min(max_age)).unwrap_or(seen.asked);
                    let seen = Seen { asked, fresh_until: asked + belief.ttl, ..seen };
                    report_hidden(&answer.hidden);
                    return Ok(match known {
                        Some(known) if answer.unchanged => known.renewed(seen),
                        _ => Listing::new(answer.entries, answer.version, seen),
                    });
                }
                Err(e)
                    if self.workers_only
                        || matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::Exhausted) =>
                {
                    return Err(e);
                }
                Err(e) => info!(error = %e, "listing goes past the workers to the origin"),
            }
        }
        let seen = belief.seen();
        Ok(Listing::new(self.list_origin(dir).await?, 0, seen))
    }

    async fn list_origin(&self, dir: &Bytes) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut from = None;
        loop {
            let ListPage { entries: page, next, hidden } = self.backend.list(dir, from).await?;
            entries.extend(page);
            report_hidden(&hidden);
            if entries.len() > ENTRIES_MAX {
                return Err(
                    Error::new(Kind::Exhausted, "directory has too many entries to list").with("max", ENTRIES_MAX)
                );
            }
            match next {
                Some(n) => from = Some(n),
                None => return Ok(entries),
            }
        }
    }

    /// One name, asked of the origin.
    ///
    /// # Errors
    /// [`Kind::NotFound`] when there is none; else what the origin said.
    pub async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.complete(self.backend.lookup(dir, name).await?).await
    }

    /// A node with all attributes.
    ///
    /// # Errors
    /// As [`DataSource::getattr`].
    pub async fn complete(&self, node: Node) -> Result<Node> {
        if !node.attr.partial {
            return Ok(node);
        }
        let told = self.getattr(&node.locator).await?;
        Ok(node.with_attributes(told))
    }

    /// Fresh attributes from the origin.
    ///
    /// # Errors
    /// What the origin said.
    pub async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.backend.getattr(locator).await
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// What the origin said.
    pub async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.backend.readlink(locator).await
    }

    /// Extended attributes.
    ///
    /// # Errors
    /// What the origin said.
    pub async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.backend.xattrs(locator).await
    }

    /// Space of the origin, of a moment ago; an object store, which has no capacity, is shown as 1 PiB free.
    ///
    /// # Errors
    /// What the origin said.
    pub async fn statfs(&self) -> Result<FsStats> {
        self.capacity.get().await
    }
}

fn report_hidden(hidden: &[(Bytes, impl AsRef<str>)]) {
    for (i, (name, reason)) in hidden.iter().enumerate() {
        counter!("efc_fuse_hidden_names_total", "reason" => reason.as_ref().to_string()).increment(1);
        if i < HIDDEN_LOGGED_MAX {
            warn!(name = %name.escape_ascii(), reason = reason.as_ref(), "a name of the origin cannot be shown");
        }
    }
}

/// A warm-up sees the current entries, because its files may just have been written.
#[async_trait::async_trait]
impl Names for DataSource {
    async fn entries(&self, dir: &Bytes) -> Result<Vec<Entry>> {
        Ok(self.list(dir, Belief::NONE, Duration::ZERO, None).await?.entries().collect())
    }

    async fn child(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        if !self.shared_listing() {
            return self.lookup(dir, name).await;
        }
        let found = self.list(dir, Belief::NONE, Duration::ZERO, None).await?.find(name);
        found.map(|e| e.node).ok_or_else(|| Error::new(Kind::NotFound, "no such file or directory"))
    }
}
