//! Finds a file that was renamed under the readers of a read-only mount.
//!
//! An object or a local file has no address but its path, and nobody knows of these readers. The
//! mount therefore searches for the file, from its former directory outwards.

use super::versions::Versions;
use crate::inodes::{Inode, InodeSnapshot};
use crate::pending::is_renamed_copy;
use crate::validity::Freshness;
use bytes::Bytes;
use efc_catalog::WHOLE_MAX;
use efc_common::identity::Identity;
use efc_common::node::{Entry, FileKind, Node};
use futures::future::join_all;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

/// How many pages of a store's listing are searched beyond the file's own directory.
const PAGES_MAX: usize = 16;
/// The same for a local directory, whose pages are cheap and cover no subdirectories.
const LOCAL_PAGES_MAX: usize = 1024;
/// How many objects of the right size are examined in one listing. Those with the same name come
/// first, and then the newest.
const CANDIDATES_MAX: usize = 8;
/// The same for a whole search.
const HEADS_MAX: usize = 40;
/// A shorter ETag is no hash of the content, so two different objects can share it.
const HASH_BYTES_MIN: usize = 32;

impl Versions {
    /// Returns the file that was `old` under its new name. A failed search is not repeated.
    pub(super) async fn find_moved(&self, inode: &Inode, old: &InodeSnapshot) -> Option<Node> {
        let active = inode.active();
        if !self.source.path_locators() || active.served.lock().missing.as_ref() == Some(&old.version) {
            return None;
        }
        let moved = self.search(inode, old).await;
        active.served.lock().missing = moved.is_none().then(|| old.version.clone());
        moved
    }

    async fn search(&self, inode: &Inode, old: &InodeSnapshot) -> Option<Node> {
        let parent = inode.dentry()?.parent;
        let mut heads = HEADS_MAX;
        let own = self.source.list(&parent.locator(), Freshness::NONE, Duration::ZERO, None, WHOLE_MAX.into()).await;
        if let Some(found) =
            self.pick(old, own.iter().flat_map(|listing| listing.entries()), inode.was_read(), &mut heads).await
        {
            return Some(found);
        }
        let mut pages =
            0..if self.objects.is_some() { PAGES_MAX } else { self.nas.as_ref().map(|_| LOCAL_PAGES_MAX)? };
        let mut searched = None;
        for top in std::iter::successors(Some(parent), |dir| Some(dir.dentry()?.parent)) {
            let mut queue = VecDeque::from([(top.locator(), None)]);
            while let Some((dir, from)) = queue.pop_front() {
                pages.next()?;
                let Some((entries, next)) = self.page(&dir, from).await else { continue };
                let below =
                    entries.iter().map(|entry| &entry.node).filter(|node| node.attr.kind == FileKind::Directory);
                let below = below.filter(|node| self.objects.is_none() && Some(&node.locator) != searched.as_ref());
                queue.extend(next.map(|next| (dir, Some(next))));
                queue.extend(below.take(pages.len()).map(|node| (node.locator.clone(), None)));
                if let Some(found) = self.pick(old, entries.into_iter(), false, &mut heads).await {
                    return Some(found);
                }
            }
            searched = Some(top.locator());
        }
        None
    }

    /// Returns a page of `dir` with the cursor of the next. A bucket's pages cover the whole tree.
    async fn page(&self, dir: &Bytes, from: Option<Bytes>) -> Option<(Vec<Entry>, Option<Bytes>)> {
        match &self.objects {
            Some(objects) => objects.keys_below(dir, from).await.ok().map(|page| (page.entries, page.next)),
            None => self.source.list_page(dir, from).await.ok(),
        }
    }

    /// Returns the entry that is the file `old`. A local one must have the same time, unless it
    /// `may_be_written`. This sends at most `heads` requests, and subtracts them.
    async fn pick(
        &self,
        old: &InodeSnapshot,
        entries: impl Iterator<Item = Entry>,
        may_be_written: bool,
        heads: &mut usize,
    ) -> Option<Node> {
        let mut files = entries.filter(|entry| entry.node.attr.kind == FileKind::File);
        if old.attr.fileid != 0 {
            // Some file systems reuse an id at once. Only served bytes or the time would show that.
            let is_it = |entry: &Entry| {
                let comparison = Identity::PathAndId.compare(old, &entry.node);
                comparison.is_proven_same_file() && (may_be_written || !comparison.was_written)
            };
            return files.find(is_it).map(|entry| entry.node);
        }
        let mut alike = Vec::from_iter(files.filter(|entry| entry.node.attr.size == old.attr.size));
        let same = alike.iter().find(|entry| entry.node.version == old.version && old.version.len() >= HASH_BYTES_MIN);
        let node = match same {
            Some(entry) => entry.node.clone(),
            None => {
                alike.retain(|entry| Identity::Key.compare(old, &entry.node).has_moved);
                alike.sort_by_key(|entry| Reverse((old.locator.ends_with(&entry.name), entry.node.attr.mtime)));
                let objects = self.objects.as_ref()?;
                alike.truncate(CANDIDATES_MAX.min(*heads));
                *heads -= alike.len();
                let asked = Vec::from_iter(alike.iter().map(|entry| objects.head(&entry.node.locator)));
                let mut found = join_all(asked).await.into_iter().flatten();
                found.find(|(node, m)| node.attr.size == old.attr.size && is_renamed_copy(m, &old.version))?.0
            }
        };
        Some(Node { attr: old.attr.clone(), ..node })
    }
}
