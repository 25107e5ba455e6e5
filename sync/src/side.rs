//! Connects to the source or the destination, and finds its top directory.
//!
//! The user vouches for a source's URL, but whoever writes to a dataset can put a link at a path
//! within it. Such a path is therefore looked up name by name, and never becomes part of a URL that
//! a kernel or a NAS would resolve.

use efc_backend::connect::{Connected, connect_counted};
use efc_backend::tree::{NewKind, NewNode};
use efc_client::peers::Peers;
use efc_common::node::{FileKind, Node};
use efc_common::source::SourceSpec;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use std::sync::atomic::AtomicBool;

/// The mode of a directory that is created only to hold the destination.
const PARENT_MODE: u32 = 0o755;

/// The source or the destination.
pub struct SyncSide {
    /// The source that holds the tree.
    pub spec: SourceSpec,
    /// The connection to it.
    pub origin: Connected,
    /// The workers, if they share the copying.
    pub workers: Option<Peers>,
    /// The names that lead from the top of `spec` to the tree.
    below: Vec<String>,
    /// Whether a directory of a local tree has been on a FUSE mount.
    pub(crate) has_met_fuse: AtomicBool,
}

pub(crate) fn new_directory(mode: u32) -> NewNode {
    NewNode { kind: NewKind::Directory, mode, uid: User::own().uid, gid: User::own().gid }
}

impl SyncSide {
    /// Connects to the tree at the path `below` within `spec`.
    ///
    /// # Errors
    /// Fails if an option or a credential is invalid.
    pub async fn connect(mut spec: SourceSpec, mut below: Vec<String>) -> Result<SyncSide> {
        spec.path = spec.canonical_path();
        if spec.kind.takes_keys() {
            // No store follows links, and a prefix need not exist.
            spec.path.extend(below.drain(..).map(|name| name + "/"));
        }
        let origin = connect_counted(&spec, None).await?;
        Ok(SyncSide { spec, origin, workers: None, below, has_met_fuse: AtomicBool::new(false) })
    }

    /// Returns where the tree is, for messages and comparisons.
    pub(crate) fn place(&self) -> SourceSpec {
        let join = |path: String, name| format!("{}/{name}", path.trim_end_matches('/'));
        SourceSpec { path: self.below.iter().fold(self.spec.path.clone(), join), ..self.spec.clone() }
    }

    /// Returns what tells a directory from others, although one store can have many addresses.
    pub(crate) fn identity(&self, Node { attr, locator, .. }: &Node) -> Option<String> {
        match self.spec.kind.is_object_store() {
            true => Some(format!("{} {locator:?}", self.spec.bucket)),
            false => (attr.fileid != 0).then(|| format!("{} {:?} {:?}", attr.fileid, attr.ctime, attr.mtime)),
        }
    }

    /// Returns a node with the attributes that a bucket's listing lacks.
    pub(crate) async fn complete(&self, node: Node) -> Result<Node> {
        if node.attr.partial { self.origin.backend.getattr(&node.locator).await } else { Ok(node) }
    }

    /// Returns the top directory of the tree.
    pub(crate) async fn top(&self) -> Result<Node> {
        let mut dir = self.origin.backend.root().await?;
        for name in &self.below {
            dir = self.enter(&dir, name).await?;
        }
        Ok(dir)
    }

    async fn enter(&self, dir: &Node, name: &str) -> Result<Node> {
        let node = self.origin.backend.lookup(&dir.locator, name.as_bytes()).await?;
        let text = match node.attr.kind {
            FileKind::Directory => return Ok(node),
            FileKind::Symlink => "is a symbolic link, which could lead out of the dataset; name its target instead",
            _ => "is not a directory",
        };
        Err(Error::new(Kind::NotADirectory, format!("`{name}` {text}")))
    }

    /// Creates the top directory of a file system's tree, and any missing ones above it.
    pub(crate) async fn create_top(&self, mode: u32) -> Result<Node> {
        let (mut spec, mut below) = (self.spec.clone(), self.below.clone());
        let name = match below.pop() {
            Some(name) => name,
            None => {
                let split = self.spec.path.rsplit_once('/').filter(|(_, name)| !name.is_empty());
                let (above, name) = split.ok_or_else(|| Error::new(Kind::NotFound, "no such export"))?;
                spec.path = format!("/{}", above.trim_start_matches('/'));
                name.into()
            }
        };
        let parent = SyncSide::connect(spec, below).await?;
        let dir = match parent.top().await {
            Err(e) if e.is(Kind::NotFound) => Box::pin(parent.create_top(PARENT_MODE)).await?,
            found => found?,
        };
        let tree = parent.origin.tree.ok_or_else(|| Error::new(Kind::Unsupported, "it is read-only"))?;
        tree.create(&dir.locator, name.as_bytes(), &new_directory(mode)).await?;
        self.top().await
    }
}
