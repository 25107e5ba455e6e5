//! Shows a snapshot as an origin, so that mounts and warm-ups need no other code for it.
//!
//! A regular file keeps the origin's locator and version, and shares its cached data with live
//! mounts. Everything else is located by its path, which stays valid in a newer snapshot.

use super::index::Index;
use super::page::IndexEntry;
use super::stand_in::StandIns;
use arc_swap::ArcSwap;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::checksum::Verifier;
use efc_backend::{Backend, ByteStream, Capabilities, ContentOf, DynBackend, FsStats, ListPage, Right};
use efc_common::id::SourceId;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::{Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;

/// Starts the locators that are paths in the index.
const TAG: &[u8] = b"\0snapshot";
const PAGE_ENTRIES: u64 = 1000;

/// Answers from an index, and reads only file data from the origin.
pub struct SnapshotBackend {
    index: ArcSwap<Index>,
    origin: DynBackend,
    stand_ins: StandIns,
}

fn shown(entry: IndexEntry) -> Node {
    match entry.node.attr.kind {
        FileKind::File => entry.node,
        _ => Node { locator: [TAG, &entry.path()].concat().into(), ..entry.node },
    }
}

fn path_in(locator: &[u8]) -> Result<&[u8]> {
    locator.strip_prefix(TAG).ok_or_else(|| Error::new(Kind::NotADirectory, "not a directory"))
}

impl SnapshotBackend {
    /// Shows `index`, whose files are at `origin`.
    pub fn new(index: Index, origin: DynBackend) -> Arc<SnapshotBackend> {
        Arc::new(SnapshotBackend { index: ArcSwap::from_pointee(index), origin, stand_ins: StandIns::default() })
    }

    /// Returns the index that is shown now.
    pub fn index(&self) -> Arc<Index> {
        self.index.load_full()
    }

    /// Shows another snapshot of the same source from now on.
    pub fn replace(&self, index: Index) {
        self.index.store(Arc::new(index));
    }

    async fn entry(&self, path: &[u8]) -> Result<IndexEntry> {
        self.index().get(path).await?.ok_or_else(|| Error::new(Kind::NotFound, "the snapshot has no such file"))
    }
}

#[async_trait]
impl Backend for SnapshotBackend {
    fn source_id(&self) -> SourceId {
        self.origin.source_id()
    }

    fn capabilities(&self) -> Capabilities {
        let Capabilities { checks_users, posix_attr, hides_modes, .. } = self.origin.capabilities();
        let own = Capabilities { is_index: true, symlinks: true, statfs: true, ..Capabilities::default() };
        Capabilities { checks_users, posix_attr, hides_modes, ..own }
    }

    async fn root(&self) -> Result<Node> {
        self.index().directory(b"").await.map(shown)
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.entry(&[path_in(dir)?, b"/", name].concat()).await.map(shown)
    }

    /// A regular file is described as the origin has it now, which may differ from the snapshot.
    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        match locator.strip_prefix(TAG) {
            Some(path) => self.entry(path).await.map(shown),
            None => self.origin.getattr(locator).await,
        }
    }

    /// The cursor is the first name of the page.
    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let index = self.index();
        let ranks = index.children(path_in(dir)?, &from.unwrap_or_default()).await?;
        let mut found = index.entries(ranks.start..ranks.end.min(ranks.start.saturating_add(PAGE_ENTRIES + 1))).await?;
        let next = (found.len() as u64 > PAGE_ENTRIES).then(|| found.pop()).flatten().map(|entry| entry.name());
        let entries = found.into_iter().map(|entry| Entry { name: entry.name(), node: shown(entry) }).collect();
        Ok(ListPage { entries, next, ..ListPage::default() })
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        self.origin.read(locator, version, range).await
    }

    async fn verifier(&self, file: &Node) -> Result<Option<Verifier>> {
        self.origin.verifier(file).await
    }

    async fn stand_in(&self, path: &[u8], file: &Node, content: &ContentOf<'_>) -> Result<Bytes> {
        self.stand_ins.find(&self.origin, self.index().get(path).await?, file, content).await
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        Ok(self.entry(path_in(locator)?).await?.target)
    }

    async fn xattrs(&self, _: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(Vec::new())
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        match locator.strip_prefix(TAG) {
            Some(path) => self.origin.allows(&self.entry(path).await?.node.locator, right).await,
            None => self.origin.allows(locator, right).await,
        }
    }

    async fn statfs(&self) -> Result<FsStats> {
        let totals = self.index().totals();
        let total_bytes = totals.blocks.saturating_mul(super::BLOCK_BYTES);
        Ok(FsStats { total_bytes, total_files: totals.entries, ..FsStats::default() })
    }
}
