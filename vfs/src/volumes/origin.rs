//! Creates, measures, archives and removes the directories of volumes directly at the origin.
//!
//! A volume is a directory with a quota. This code runs without a mount, so it does not tell mounts
//! to invalidate their caches. That is safe because a volume is not mounted while it is created or
//! removed. Mounts of the parent directory see the change after their `ttl`, or when a pod binds
//! the volume.

use crate::errors::absent_is_none;
use bytes::Bytes;
use efc_backend::connect::connect_counted;
use efc_backend::objects::{Condition, DynObjects, Metadata, marker_of};
use efc_backend::tree::{DynTree, NewKind, NewNode, RenameMode};
use efc_backend::{DynBackend, pages};
use efc_catalog::{Catalog, Walker};
use efc_common::amount::Amount;
use efc_common::node::{FileKind, Node};
use efc_common::source::{SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashSet;
use std::time::Duration;

/// The number of entries that are removed concurrently in each directory.
const CONCURRENT_REMOVALS: usize = 32;

/// A connection to the origin that stores the directories of volumes.
pub struct VolumeOrigin {
    backend: DynBackend,
    writer: OriginWriter,
    url: String,
}

/// The interface for changing the origin, which is either a file system or an object store.
enum OriginWriter {
    Tree(DynTree),
    Objects(DynObjects),
}

/// Splits a path into its components.
///
/// # Errors
/// Returns [`Kind::Invalid`] if the path has no components, or contains `.` or `..`.
fn names_in(path: &str) -> Result<Vec<&str>> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    match names.is_empty() || names.iter().any(|name| matches!(*name, "." | "..")) {
        true => Err(Error::new(Kind::Invalid, format!("`{path}` is not a valid directory path below the source"))),
        false => Ok(names),
    }
}

impl VolumeOrigin {
    /// Connects to the origin of a source.
    ///
    /// # Errors
    /// Fails if the source or its credentials are invalid, or if the source cannot be written to.
    pub async fn connect(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<VolumeOrigin> {
        let origin = connect_counted(spec, keys).await?;
        let how = match (origin.tree, origin.objects) {
            (Some(tree), _) => OriginWriter::Tree(tree),
            (None, Some(objects)) => OriginWriter::Objects(objects),
            (None, None) => return Err(Error::new(Kind::Unsupported, "sources of this kind cannot be written to")),
        };
        Ok(VolumeOrigin { backend: origin.backend, writer: how, url: spec.url() })
    }

    /// Creates a directory with permission bits `mode`, and any missing parents. Returns false and
    /// changes nothing if the directory exists.
    ///
    /// # Errors
    /// Fails if the path is invalid, a component is a file, or the origin returns an error.
    pub async fn create(&self, path: &str, mode: u32) -> Result<bool> {
        let mut is_new = false;
        let mut dir = self.backend.root().await.map_err(|e| e.with("source", &self.url))?;
        let names = names_in(path)?;
        for (i, name) in names.iter().enumerate() {
            let mode = if i + 1 == names.len() { mode } else { 0o755 };
            dir = match absent_is_none(self.backend.lookup(&dir.locator, name.as_bytes()).await)? {
                Some(there) if there.attr.kind == FileKind::Directory => there,
                Some(_) => {
                    return Err(Error::new(Kind::NotADirectory, format!("component `{name}` of {path} is a file")));
                }
                None => {
                    is_new = true;
                    self.create_one(&dir.locator, name, mode).await?
                }
            };
        }
        Ok(is_new)
    }

    /// Returns false if the directory exists but has no stored mode. A bucket can have such
    /// directories, and some stores never keep a directory's mode.
    ///
    /// # Errors
    /// Fails if the path is invalid or the origin returns an error.
    pub async fn has_mode(&self, path: &str) -> Result<bool> {
        let OriginWriter::Objects(objects) = &self.writer else { return Ok(true) };
        let Some((_, _, dir)) = self.find(path).await? else { return Ok(true) };
        let marker = absent_is_none(objects.head(&marker_of(&dir.locator)).await)?;
        Ok(marker.is_some_and(|(_, metadata)| metadata.mode.is_some()))
    }

    async fn create_one(&self, dir: &Bytes, name: &str, mode: u32) -> Result<Node> {
        let made = match &self.writer {
            OriginWriter::Tree(tree) => {
                let new = NewNode { kind: NewKind::Directory, mode, uid: 0, gid: 0 };
                tree.create(dir, name.as_bytes(), &new).await
            }
            OriginWriter::Objects(objects) => {
                let metadata = Metadata { mode: Some(libc::S_IFDIR | mode), ..Metadata::default() };
                let marker = objects.child(dir, name.as_bytes(), true)?;
                objects.put(&marker, Vec::new(), &metadata, &Condition::Absent).await
            }
        };
        match made {
            Err(e) if !e.is(Kind::AlreadyExists) && !e.is(Kind::Conflict) => Err(e),
            // Another client may have created the directory first.
            _ => self.backend.lookup(dir, name.as_bytes()).await,
        }
    }

    /// Resolves `path` to its parent, name and node. Returns `None` if it does not exist.
    async fn find<'p>(&self, path: &'p str) -> Result<Option<(Node, &'p str, Node)>> {
        let names = names_in(path)?;
        let mut node = self.backend.root().await?;
        let mut place = None;
        for name in names {
            let found = absent_is_none(self.backend.lookup(&node.locator, name.as_bytes()).await)?;
            let Some(child) = found else { return Ok(None) };
            place = Some((node, name));
            node = child;
        }
        Ok(place.map(|(above, name)| (above, name, node)))
    }

    /// Counts the bytes and files below `path`, or in the whole source if `path` is empty. A
    /// missing directory counts as zero.
    ///
    /// # Errors
    /// Fails if the path is invalid or the origin returns an error.
    pub async fn count(&self, path: &str) -> Result<Amount> {
        let dir = match path {
            "" => self.backend.root().await.map_err(|e| e.with("source", &self.url))?,
            path => match self.find(path).await? {
                Some((_, _, dir)) => dir,
                None => return Ok(Amount::ZERO),
            },
        };
        match &self.writer {
            OriginWriter::Tree(_) => self.count_below(dir).await,
            OriginWriter::Objects(objects) => {
                // Start at -1 to exclude the marker object that represents the directory itself.
                let mut sum = Amount { bytes: 0, files: -1 };
                let mut from = None;
                loop {
                    let page = objects.keys_below(&dir.locator, from).await?;
                    for entry in page.entries {
                        sum += Amount { bytes: entry.node.attr.size as i64, files: 1 };
                    }
                    from = page.next;
                    if from.is_none() {
                        return Ok(sum.zip(Amount::ZERO, i64::max));
                    }
                }
            }
        }
    }

    async fn count_below(&self, top: Node) -> Result<Amount> {
        let mut sum = Amount::ZERO;
        let mut linked = HashSet::new();
        let catalog = Catalog::at_origin(self.backend.clone());
        // The first name is that of the directory itself.
        let mut names = Walker { catalog: &catalog, max_age: Duration::ZERO, concurrency: 1 }.walk(top).skip(1);
        while let Some((_, node)) = names.next().await {
            let attr = node?.attr;
            // A file counts once, however many names it has.
            if attr.nlink <= 1 || attr.kind == FileKind::Directory || linked.insert(attr.fileid) {
                sum += Amount { bytes: if attr.kind == FileKind::File { attr.size as i64 } else { 0 }, files: 1 };
            }
        }
        Ok(sum)
    }

    /// Removes a directory recursively. A missing directory is not an error.
    ///
    /// # Errors
    /// Returns the origin's error. The directory may then be partly removed, and another call
    /// continues the removal.
    pub async fn remove(&self, path: &str) -> Result<()> {
        let Some((above, name, dir)) = self.find(path).await? else { return Ok(()) };
        match &self.writer {
            OriginWriter::Tree(tree) => {
                self.remove_below(tree, dir.locator).await?;
                absent_is_none(tree.remove(&above.locator, name.as_bytes(), true).await).map(drop)
            }
            OriginWriter::Objects(objects) => loop {
                let page = objects.keys_below(&dir.locator, None).await?;
                let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.node.locator).collect();
                if let Some((_, e)) = objects.delete(&keys).await?.pop() {
                    return Err(e);
                }
                if page.next.is_none() {
                    return Ok(());
                }
            },
        }
    }

    fn remove_below<'a>(&'a self, tree: &'a DynTree, dir: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut listing = pages(&self.backend, &dir);
            while let Some(page) = listing.try_next().await? {
                let removals = page.entries.into_iter().map(|entry| {
                    let dir = &dir;
                    async move {
                        let is_directory = entry.node.attr.kind == FileKind::Directory;
                        if is_directory {
                            self.remove_below(tree, entry.node.locator).await?;
                        }
                        absent_is_none(tree.remove(dir, &entry.name, is_directory).await)
                    }
                });
                let removed: Vec<_> =
                    stream::iter(removals).buffer_unordered(CONCURRENT_REMOVALS).try_collect().await?;
                if page.next.is_some() && removed.iter().any(Option::is_some) {
                    // Restart the listing, because a cursor can skip names after a removal.
                    listing = pages(&self.backend, &dir);
                }
            }
            Ok(())
        })
    }

    /// Renames a directory to `archived-NAME`, adding `-2`, `-3` and so on if that name is taken. A
    /// missing directory is not an error.
    ///
    /// # Errors
    /// Returns the origin's error, or [`Kind::Unsupported`] for an object store, where a rename
    /// would copy every object.
    pub async fn archive(&self, path: &str) -> Result<()> {
        let OriginWriter::Tree(tree) = &self.writer else { return Err(no_archive()) };
        let Some((above, name, _)) = self.find(path).await? else { return Ok(()) };
        let mut aside = format!("archived-{name}");
        for n in 2.. {
            let from = (&above.locator, name.as_bytes());
            let to = (&above.locator, aside.as_bytes());
            match tree.rename(from, to, RenameMode::NoReplace).await {
                // An earlier volume with the same name was already archived.
                Err(e) if e.is(Kind::AlreadyExists) => aside = format!("archived-{name}-{n}"),
                done => return done.map(drop),
            }
        }
        Ok(())
    }
}

/// Returns the error for an attempt to archive a volume in an object store.
pub fn no_archive() -> Error {
    let text =
        "cannot archive a directory in a bucket without copying it; use keep, or use delete with a versioned bucket";
    Error::new(Kind::Unsupported, text)
}
