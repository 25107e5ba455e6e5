//! Names the part of a source that a warm-up or a replay works on.

use crate::{Catalog, WHOLE_MAX};
use bytes::Bytes;
use efc_client::peers::Peers;
use efc_common::entries::Entries;
use efc_common::id::SourceId;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

const RECENT_DIRS_MAX: usize = 32;

/// A sorted listing, or `None` if the workers have none for the directory.
type Names = Arc<OnceCell<Option<Entries>>>;

/// The latest directories that a list of paths has passed. A lookup of each path would list them
/// again.
#[derive(Default)]
pub(crate) struct RecentDirs(Mutex<HashMap<(SourceId, Bytes), Names>>);

impl RecentDirs {
    async fn lookup(&self, tree: &WarmTarget, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let names = {
            let mut dirs = self.0.lock();
            if dirs.len() > RECENT_DIRS_MAX {
                dirs.clear();
            }
            dirs.entry((tree.peers.source(), dir.clone())).or_default().clone()
        };
        let list = async || {
            let mut listing = tree.names.list_if_small(dir, Duration::ZERO, WHOLE_MAX).await?;
            if let Some(listing) = &mut listing {
                listing.entries.sort();
            }
            Ok::<_, Error>(listing.map(|listing| listing.entries))
        };
        let Some(entries) = names.get_or_try_init(list).await? else {
            return tree.names.backend.lookup(dir, name).await;
        };
        let found = entries.index_of(name).map(|index| entries.get(index).node);
        found.ok_or_else(|| Error::new(Kind::NotFound, "no such file or directory"))
    }
}

/// A file or directory tree to walk, within one source.
pub struct WarmTarget {
    /// Reads the source's directories.
    pub names: Catalog,
    /// The workers that cache the source.
    pub peers: Peers,
    /// The root of the source.
    pub root: Node,
    /// Where the source appears in its mount or dataset, for messages.
    pub at: String,
    /// The path to walk, relative to `root`.
    pub path: String,
}

impl WarmTarget {
    /// Returns the path in the mount or dataset.
    pub fn shown(&self) -> String {
        format!("{}{}", self.at, self.path.trim_end_matches('/'))
    }

    /// Resolves `path` to a node.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the path does not exist, [`Kind::Invalid`] if it contains
    /// `..`, or the origin's error.
    pub async fn resolve(&self) -> Result<Node> {
        self.resolve_with(None).await
    }

    pub(crate) async fn resolve_with(&self, recent: Option<&RecentDirs>) -> Result<Node> {
        let mut node = self.root.clone();
        for name in self.path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            if name == ".." {
                return Err(Error::new(Kind::Invalid, "write the path without `..`"));
            }
            node = match recent {
                Some(recent) => recent.lookup(self, &node.locator, name.as_bytes()).await?,
                None => self.names.lookup(&node.locator, name.as_bytes()).await?,
            };
        }
        Ok(node)
    }
}
