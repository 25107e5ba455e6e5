//! Names the part of a source that a warm-up or a replay works on.

use crate::Catalog;
use efc_client::peers::Peers;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};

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
        let mut node = self.root.clone();
        for name in self.path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            if name == ".." {
                return Err(Error::new(Kind::Invalid, "write the path without `..`"));
            }
            node = self.names.lookup(&node.locator, name.as_bytes()).await?;
        }
        Ok(node)
    }
}
