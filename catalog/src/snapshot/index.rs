//! Finds the entries of a snapshot by name, by rank or by block.
//!
//! Whoever can write the index's store can also choose its hashes. Each page is therefore checked
//! against what its parent says of it, so that every search ends and every position is unique.

use super::damaged;
use super::manifest::Manifest;
use super::page::{IndexEntry, Page, Totals, key_in, key_of};
use super::store::IndexStore;
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::FileKind;
use efc_common::source::SourceSpec;
use efc_proto::index::Place;
use moka::future::Cache;
use std::ops::Range;
use std::sync::Arc;

/// The index of one snapshot. It fetches pages as they are needed.
///
/// Its calls fail with [`efc_common::Kind::Corrupt`] if a page is missing or invalid, or with the
/// error of the store.
pub struct Index {
    store: Arc<IndexStore>,
    source: SourceSpec,
    manifest: Manifest,
    top: Subtree,
    /// By their hashes.
    pages: Cache<Bytes, Arc<Page>>,
}

/// A page, and where it lies in the index.
#[derive(Clone)]
pub(super) struct Subtree {
    pub(super) page: Arc<Page>,
    /// The totals of all earlier entries.
    start: Totals,
    /// The first key after the subtree.
    end: Option<Bytes>,
}

impl Index {
    /// Reads the top page of a snapshot of `source`. The index keeps up to `cache_bytes` of pages.
    pub async fn open(
        store: Arc<IndexStore>,
        source: SourceSpec,
        manifest: Manifest,
        cache_bytes: u64,
    ) -> Result<Index> {
        let hash = manifest.hash()?;
        let place = Place::from(manifest.top);
        let page = Arc::new(store.read_page(&manifest, &place, &hash).await?);
        let weigh = |_: &Bytes, page: &Arc<Page>| page.heap_bytes as u32;
        let pages = Cache::builder().weigher(weigh).max_capacity(cache_bytes);
        let pages = pages.eviction_policy(moka::policy::EvictionPolicy::lru()).build();
        Ok(Index { store, source, manifest, top: Subtree { page, start: Totals::default(), end: None }, pages })
    }

    /// Returns the snapshot's description.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the totals of all entries.
    pub fn totals(&self) -> Totals {
        self.top.page.totals()
    }

    pub(super) fn top(&self) -> Subtree {
        self.top.clone()
    }

    /// Returns the page that the item `at` of `parent` stands for.
    pub(super) async fn child(&self, parent: &Subtree, at: usize) -> Result<Subtree> {
        let above = &parent.page;
        let branch = parent.page.branch(at)?;
        let page = match self.pages.get(&branch.hash).await {
            Some(page) => page,
            None => {
                let read =
                    async { self.store.read_page(&self.manifest, &above.places[at], &branch.hash).await.map(Arc::new) };
                let key = Bytes::copy_from_slice(&branch.hash);
                self.pages.try_get_with(key, Box::pin(read)).await.map_err(|e| e.share())?
            }
        };
        let end = above.keys.get(at + 1).or(parent.end.as_ref()).cloned();
        let is_inside = page.keys[0] == above.keys[at] && end.as_ref().is_none_or(|end| page.keys.last() < Some(end));
        if !is_inside || page.height + 1 != above.height || page.totals() != Totals::of_branch(&branch) {
            return Err(damaged("a page contradicts its parent"));
        }
        Ok(Subtree { page, start: parent.start.plus(above.before[at]), end })
    }

    pub(super) fn entry(&self, leaf: &Subtree, at: usize) -> Result<IndexEntry> {
        leaf.page.entry(&self.source, at, leaf.start)
    }

    /// Returns a leaf and the position of the last entry that `is_reached`, or else of the first
    /// entry. The argument gets an entry's key and the totals before it.
    async fn descend(&self, is_reached: impl Fn(&[u8], Totals) -> bool) -> Result<(Subtree, usize)> {
        let mut tree = self.top();
        loop {
            let page = &tree.page;
            let mut range = 0..tree.page.keys.len();
            while range.len() > 1 {
                let middle = range.start.midpoint(range.end);
                let is_reached = is_reached(&page.keys[middle], tree.start.plus(page.before[middle]));
                range = if is_reached { middle..range.end } else { range.start..middle };
            }
            if page.height == 0 {
                return Ok((tree, range.start));
            }
            tree = self.child(&tree, range.start).await?;
        }
    }

    /// Returns the entry at `path`, which is empty or has the form `/a/b`.
    pub async fn get(&self, path: &[u8]) -> Result<Option<IndexEntry>> {
        let key = key_of(path);
        let (leaf, at) = self.descend(|other, _| other <= &key[..]).await?;
        (leaf.page.keys[at] == key).then(|| self.entry(&leaf, at)).transpose()
    }

    /// Returns the directory at `path`, which an entry has named as its own.
    pub async fn directory(&self, path: &[u8]) -> Result<IndexEntry> {
        let found = self.get(path).await?.filter(|entry| entry.node.attr.kind == FileKind::Directory);
        found.ok_or_else(|| damaged("a directory is missing").with("path", path.escape_ascii()))
    }

    async fn rank_of(&self, key: &[u8]) -> Result<u64> {
        let (leaf, at) = self.descend(|other, _| other <= key).await?;
        Ok(leaf.start.entries.saturating_add(at as u64 + u64::from(&leaf.page.keys[at][..] < key)))
    }

    /// Returns the ranks of the entries of the directory `dir` whose names are `from` or later.
    pub async fn children(&self, dir: &[u8], from: &[u8]) -> Result<Range<u64>> {
        Ok(self.rank_of(&key_in(dir, from)).await?..self.rank_of(&[dir, b"\x01"].concat()).await?)
    }

    /// Returns the entries with these ranks, as far as they exist.
    pub async fn entries(&self, mut ranks: Range<u64>) -> Result<Vec<IndexEntry>> {
        let mut all = Vec::new();
        while ranks.start < ranks.end.min(self.totals().entries) {
            let first = ranks.start;
            let (leaf, at) = self.descend(|_, before| before.entries <= first).await?;
            for (at, _) in (at..leaf.page.keys.len()).zip(&mut ranks) {
                all.push(self.entry(&leaf, at)?);
            }
        }
        Ok(all)
    }

    /// Returns the entry that has `block`, which must be less than [`Totals::blocks`].
    pub async fn entry_at(&self, block: u64) -> Result<IndexEntry> {
        let (leaf, at) = self.descend(|_, before| before.blocks <= block).await?;
        self.entry(&leaf, at)
    }

    /// Calls `each` with the hash and the place of every page. This reads no leaf.
    pub(super) async fn each_page(&self, mut each: impl FnMut(&[u8], Place)) -> Result<()> {
        each(&self.manifest.hash()?, self.manifest.top.into());
        let mut todo = vec![self.top()];
        while let Some(tree) = todo.pop() {
            for (at, place) in tree.page.places.iter().enumerate() {
                each(&tree.page.branch(at)?.hash, *place);
                if tree.page.height > 1 {
                    todo.push(self.child(&tree, at).await?);
                }
            }
        }
        Ok(())
    }
}
