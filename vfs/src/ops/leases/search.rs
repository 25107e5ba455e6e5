//! Searches the origin for an open file whose rename hint a read-write mount has missed.
//!
//! The search lists the directories above the file's last place, and then those below them. Where
//! locators are paths, it also tries the file's own path below the likeliest new names of each
//! directory above it. That finds a file in a renamed tree of any size.
//!
//! Likeness only decides what is tried first. A file counts as found by its identity alone.

use super::freshness::LeaseContext;
use super::renamed::FoundFile;
use crate::inodes::change::moved_below;
use crate::inodes::{Inode, InodeSnapshot};
use crate::ops::meta::Metadata;
use crate::pending::was_at;
use bytes::Bytes;
use efc_common::identity::Identity;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::own_names::is_own_name;
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};
use std::iter::{successors, zip};

/// How many pages of listings one search reads.
const PAGES_MAX: usize = 64;
/// How many paths one search asks the origin for.
const PROBES_MAX: usize = 64;
/// The same for the files of one page, and for its directories.
const PAGE_PROBES_MAX: usize = 8;

/// A page of a directory that has yet to be searched.
struct Page {
    dir: Bytes,
    cursor: Option<Bytes>,
    /// The subdirectory that has led to the file, if any did.
    former_way: Option<Bytes>,
}

impl Metadata {
    /// Returns where the origin has the file of `inode`, or `None` if it is not nearby.
    pub(super) async fn search(&self, leasing: &LeaseContext, inode: &Inode) -> Option<FoundFile> {
        let old = inode.current();
        // The other files of a renamed directory are found with one request each.
        let last_found = leasing.others.last_found.lock().clone();
        let beside = last_found.and_then(|(from, to)| moved_below(&old.locator, &from, &to));
        if let Some(place) = self.probe(leasing, inode, Vec::from_iter(beside)).await {
            return Some(place);
        }
        let above = self.directories_above(leasing, inode);
        let mut seen = HashSet::<Bytes>::from_iter(above.clone());
        let ways = [None].into_iter().chain(above.clone().into_iter().map(Some));
        let mut pages: VecDeque<_> =
            zip(above, ways).map(|(dir, former_way)| Page { dir, cursor: None, former_way }).collect();
        let mut probes_left = PROBES_MAX;
        for _ in 0..PAGES_MAX {
            let page = pages.pop_front()?;
            // The directory may be gone, or closed to the user.
            let Ok((mut entries, next)) = self.source.list_page(&page.dir, page.cursor.clone()).await else { continue };
            entries.retain(|entry| !is_own_name(&entry.name));
            // The listing of a bucket has no ids.
            if let Some(Entry { name, node }) = entries.iter().find(|entry| self.has_same_id(inode, &entry.node)) {
                return Some(FoundFile { dir: page.dir, name: name.clone(), node: node.clone() });
            }
            let mut paths = self.likely_paths(leasing, &old, &page, &entries);
            paths.truncate(probes_left);
            probes_left -= paths.len();
            if let Some(place) = self.probe(leasing, inode, paths).await {
                let dirs = (leasing.split(&old.locator).0, place.dir.clone());
                *leasing.others.last_found.lock() = Some(dirs);
                return Some(place);
            }
            pages.extend(next.map(|next| Page { cursor: Some(next), ..page }));
            let below = entries.into_iter().map(|entry| entry.node).filter(is_directory);
            let unseen = below.filter(|node| seen.insert(node.locator.clone())).take(PAGES_MAX);
            pages.extend(unseen.map(|node| Page { dir: node.locator, cursor: None, former_way: None }));
        }
        None
    }

    /// Returns the locators of the directories from the file's last place up to the mount's root.
    fn directories_above(&self, leasing: &LeaseContext, inode: &Inode) -> Vec<Bytes> {
        let root = self.namespace.root().locator();
        if self.source.path_locators() {
            let parent = |path: &Bytes| (path.len() > root.len()).then(|| leasing.split(path).0);
            return successors(parent(&inode.locator()), parent).collect();
        }
        let hinted = inode.active().moved_to.lock().clone().filter(|_| inode.is_lost()).map(|(dir, _)| dir);
        let known = successors(inode.last_dentry(), |at| at.parent.dentry()).map(|at| at.parent.locator());
        let mut above = Vec::from_iter(hinted.into_iter().chain(known).chain([root]));
        above.dedup();
        above
    }

    /// Returns the paths that the `entries` of a page suggest for the file `old`.
    fn likely_paths(&self, leasing: &LeaseContext, old: &InodeSnapshot, page: &Page, entries: &[Entry]) -> Vec<Bytes> {
        let mut paths = Vec::new();
        if let Some(way) = page.former_way.as_ref().filter(|_| self.source.path_locators()) {
            let (_, name) = leasing.split(way);
            let mut dirs = Vec::from_iter(entries.iter().filter(|e| is_directory(&e.node) && e.node.locator != *way));
            dirs.sort_by_key(|entry| Reverse(likeness(&entry.name, &name)));
            let below = |entry: &&Entry| moved_below(&old.locator, way, &entry.node.locator);
            paths.extend(dirs.iter().take(PAGE_PROBES_MAX).filter_map(below));
        }
        if self.writes.quirks.identifies_by_key {
            let (dir, name) = leasing.split(&old.locator);
            let is_alike = |entry: &Entry| entry.node.attr.size == old.attr.size || entry.name == name;
            // The file may have been written under its new name.
            let is_likely = |entry: &Entry| page.dir == dir || is_alike(entry);
            let is_other_file = |entry: &Entry| !is_directory(&entry.node) && entry.node.locator != old.locator;
            let mut files = Vec::from_iter(entries.iter().filter(|entry| is_other_file(entry) && is_likely(entry)));
            files
                .sort_by_key(|e| Reverse((e.node.version == old.version, likeness(&e.name, &name), e.node.attr.mtime)));
            paths.extend(files.iter().take(PAGE_PROBES_MAX).map(|entry| entry.node.locator.clone()));
        }
        paths
    }

    /// Returns the first of the `paths` that has the file of `inode`.
    async fn probe(&self, leasing: &LeaseContext, inode: &Inode, paths: Vec<Bytes>) -> Option<FoundFile> {
        let probes = Vec::from_iter(paths.iter().map(|path| self.find_at(leasing, inode, path)));
        let node = join_all(probes).await.into_iter().flatten().next()?;
        let (dir, name) = leasing.split(&node.locator);
        Some(FoundFile { dir, name, node })
    }

    async fn find_at(&self, leasing: &LeaseContext, inode: &Inode, path: &Bytes) -> Option<Node> {
        let node = self.source.getattr(path).await.ok()?;
        let Some(((objects, _), overlay)) = leasing.others.bucket.as_ref().zip(self.writes.overlay.as_ref()) else {
            let is_it = self.has_same_id(inode, &node) || self.has_moved_with_parent(leasing, inode, &node).await;
            return is_it.then_some(node);
        };
        // No lease covers the reply.
        overlay.forget_attributes(&node);
        if !inode.compare(&node).is_proven_same_file() || self.writes.changes.is_placeholder(&node.version) {
            return None;
        }
        // Identical uploads share an id, and other programs copy one.
        let (_, metadata) = objects.head(path).await.ok()?;
        was_at(&metadata, path, &inode.locator()).then_some(node)
    }

    /// Returns whether the local file `node` has the id, the name and the directory of `inode`.
    async fn has_moved_with_parent(&self, leasing: &LeaseContext, inode: &Inode, node: &Node) -> bool {
        let (dir, name) = leasing.split(&node.locator);
        let at = inode.dentry().filter(|at| at.name == name && inode.compare(node).is_proven_same_file());
        let Some(at) = at else { return false };
        self.source.getattr(&dir).await.is_ok_and(|dir| at.parent.compare(&dir).is_proven_same_file())
    }

    /// Returns whether `node` is the file of `inode` in a file system.
    fn has_same_id(&self, inode: &Inode, node: &Node) -> bool {
        let comparison = inode.compare(node);
        match inode.identity {
            Identity::Handle => comparison.is_proven_same_file(),
            // Only an open descriptor keeps a local file's id from going to a new file.
            Identity::PathAndId if self.files.is_open(inode.id) => comparison.is_proven_same_file(),
            Identity::PathAndId => comparison.has_same_content(),
            Identity::Key => false,
        }
    }
}

fn is_directory(node: &Node) -> bool {
    node.attr.kind == FileKind::Directory
}

/// Returns how many bytes two names share at their starts and their ends.
fn likeness(one: &[u8], other: &[u8]) -> usize {
    let start = zip(one, other).take_while(|(a, b)| a == b).count();
    let end = zip(one.iter().rev(), other.iter().rev()).take_while(|(a, b)| a == b).count();
    start + end
}
