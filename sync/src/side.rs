//! Connects to the source or the destination, and finds its top directory.
//!
//! The user vouches for a source's URL, but whoever writes to a dataset can put a link at a path
//! within it. Such a path is therefore looked up name by name, and never becomes part of a URL that
//! a kernel or a NAS would resolve.

use crate::gate::UsageAfter;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::direct::ChangeAdmitter;
use efc_backend::tree::{NewKind, NewNode};
use efc_client::peers::Peers;
use efc_common::error::Context as _;
use efc_common::node::{FileKind, Node};
use efc_common::source::SourceSpec;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The mode of a directory that is created only to hold the destination.
const PARENT_MODE: u32 = 0o755;

/// Where a tree is.
#[derive(Debug, Clone)]
pub struct TreeAddress {
    /// The source that holds the tree.
    pub spec: SourceSpec,
    /// The names that lead from the top of `spec` to the tree.
    pub below: Vec<String>,
    /// Whether `spec` is that of a dataset, which no path may leave.
    pub is_dataset: bool,
}

impl TreeAddress {
    /// Returns the address of the directory above, and the last name.
    pub fn split(&self) -> Option<(TreeAddress, String)> {
        let mut above = self.clone();
        if let Some(name) = above.below.pop() {
            return Some((above, name));
        }
        if self.is_dataset {
            return None;
        }
        let name = self.spec.names().last()?;
        above.spec.path.truncate(self.spec.path.trim_end_matches('/').len() - name.len());
        if !self.spec.kind.takes_keys() {
            above.spec.path = format!("/{}", above.spec.path.trim_matches('/'));
        }
        Some((above, name.into()))
    }
}

/// The source or the destination.
pub struct SyncSide {
    /// The source that holds the tree.
    pub spec: SourceSpec,
    /// The connection to it.
    pub origin: Connected,
    /// The workers, if they share the copying.
    pub workers: Option<Peers>,
    /// Holds the leases and keeps the quotas of the dataset, if the tree is changed in one.
    pub admitter: Option<Arc<dyn ChangeAdmitter>>,
    /// The names that lead from the top of `spec` to the tree.
    below: Vec<String>,
    /// Those from the top of the address that it was given by.
    pub(crate) within: Vec<String>,
    /// The path of the dataset's source, if the tree is in a dataset.
    pub(crate) dataset_path: Option<String>,
    /// Whether links stand for their targets.
    pub(crate) follows_links: bool,
    /// The name of the only file to look at in the top directory.
    pub only: Option<String>,
    /// Whether a directory of a local tree has been on a FUSE mount.
    pub(crate) has_met_fuse: AtomicBool,
}

pub(crate) fn new_directory(mode: u32) -> NewNode {
    NewNode { kind: NewKind::Directory, mode, uid: User::own().uid, gid: User::own().gid }
}

impl SyncSide {
    /// Connects to a tree, which need not exist.
    ///
    /// # Errors
    /// Fails if an option or a credential is invalid.
    pub async fn connect(address: TreeAddress, follows_links: bool) -> Result<SyncSide> {
        let TreeAddress { mut spec, mut below, is_dataset } = address;
        let within = below.clone();
        spec.path = spec.canonical_path();
        let dataset_path = is_dataset.then(|| spec.path.clone());
        if spec.kind.takes_keys() {
            // No store follows links, and a prefix need not exist.
            spec.path.extend(below.drain(..).map(|name| name + "/"));
        }
        let reaches_all = follows_links && spec.kind.is_local() && !is_dataset;
        let reach = SourceSpec { path: if reaches_all { "/".into() } else { spec.path.clone() }, ..spec.clone() };
        let origin = connect_counted(&reach, None).await?;
        Ok(SyncSide {
            spec,
            origin,
            workers: None,
            admitter: None,
            below,
            within,
            dataset_path,
            follows_links,
            only: None,
            has_met_fuse: AtomicBool::default(),
        })
    }

    /// Connects to a tree that exists, or to a single file.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the address names nothing, or the error of the origin.
    pub async fn find(address: TreeAddress, follows_links: bool) -> Result<SyncSide> {
        let side = SyncSide::connect(address.clone(), follows_links).await?;
        let refusal = match side.check_top().await.context(format!("cannot open {}", side.place().url())) {
            Err(e) if e.is(Kind::NotFound) || e.is(Kind::NotADirectory) => e,
            checked => return checked.map(|()| side),
        };
        let Some((above, name)) = address.split() else { return Err(refusal) };
        // A local path means whatever the host resolves it to.
        let above = SyncSide::connect(above, follows_links || side.spec.kind.is_local() && !address.is_dataset).await?;
        let look = async {
            above.complete(above.origin.backend.lookup(&above.top().await?.locator, name.as_bytes()).await?).await
        };
        match look.await.map(|node| node.attr.kind) {
            Ok(FileKind::Directory) if side.spec.kind.is_object_store() => Ok(side),
            Ok(FileKind::Symlink) if address.is_dataset => Err(refusal),
            Ok(FileKind::Directory) | Err(_) => Err(refusal),
            Ok(_) => Ok(SyncSide { only: Some(name), ..above }),
        }
    }

    /// Fails if the top is no directory, or if it is a prefix that lists nothing.
    async fn check_top(&self) -> Result<()> {
        let top = self.top().await?;
        if self.spec.kind.is_object_store() && !self.spec.path.is_empty() {
            let page = self.origin.backend.list(&top.locator, None).await?;
            if page.entries.is_empty() && page.hidden.is_empty() && page.next.is_none() {
                return Err(Error::new(Kind::NotFound, "no object has this key or prefix; check the name"));
            }
        }
        Ok(())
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

    /// Returns a node with the attributes that a bucket's listing lacks. A gateway lists no marker
    /// that would tell of them.
    pub(crate) async fn complete(&self, node: Node) -> Result<Node> {
        if node.attr.partial || self.origin.backend.capabilities().is_gateway {
            self.origin.backend.getattr(&node.locator).await
        } else {
            Ok(node)
        }
    }

    /// Returns the top directory of the tree.
    pub(crate) async fn top(&self) -> Result<Node> {
        let mut dir = match self.spec.kind.is_local() && !self.origin.backend.capabilities().is_index {
            // Links may lead elsewhere, so the backend can start further up.
            true => self.origin.backend.getattr(&self.spec.path.clone().into()).await?,
            false => self.origin.backend.root().await?,
        };
        if dir.attr.kind != FileKind::Directory {
            return Err(Error::new(Kind::NotADirectory, "it is not a directory"));
        }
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

    /// Creates the top directory of a file system's tree, and any missing ones above it. Also
    /// returns whether it is new, because another run may have been faster.
    pub(crate) async fn create_top(&self, mode: u32) -> Result<(Node, bool)> {
        let address = TreeAddress { spec: self.spec.clone(), below: self.below.clone(), is_dataset: false };
        let (above, name) = address.split().ok_or_else(|| Error::new(Kind::NotFound, "no such export"))?;
        let parent = SyncSide { admitter: self.admitter.clone(), ..SyncSide::connect(above, false).await? };
        let dir = match parent.top().await {
            Err(e) if e.is(Kind::NotFound) => Box::pin(parent.create_top(PARENT_MODE)).await?.0,
            found => found?,
        };
        let tree = parent.origin.tree.ok_or_else(|| Error::new(Kind::Unsupported, "it is read-only"))?;
        let gate = self.gate(b"", Some(&dir.locator), None, UsageAfter::Like(&dir.attr));
        let is_new = match gate.pass(tree.create(&dir.locator, name.as_bytes(), &new_directory(mode))).await {
            Err(e) if e.is(Kind::AlreadyExists) => false,
            created => created.map(|_| true)?,
        };
        Ok((self.top().await?, is_new))
    }
}
