//! Walks the source and the destination together, one directory at a time.

use super::transfer::sums_of;
use super::{SyncAction, SyncRun, SyncSide, TEMPORARY_PREFIX, attributes};
use crate::Catalog;
use bytes::Bytes;
use efc_backend::objects::{ATTRIBUTES_FLAG, Condition, INDEX_DIR, marker_of};
use efc_backend::tree::{Change, NewKind, NewNode};
use efc_common::error::Context as _;
use efc_common::node::{Entry, FileKind, HIDDEN_PREFIX, Node, Time};
use efc_common::source::SourceSpec;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

const CONCURRENT_DIRS: usize = 16;

/// A directory of the source that has yet to be compared.
struct Pair {
    path: Vec<u8>,
    from: Node,
    /// Its place at the destination, and what is there.
    at: (Bytes, Bytes),
    to: Option<Node>,
}

/// A name that only the destination has.
pub(super) struct Extra {
    pub(super) path: Vec<u8>,
    pub(super) dir: Bytes,
    pub(super) entry: Entry,
}

/// What has to wait for the end of the walk.
#[derive(Default)]
struct Later {
    extra: Vec<Extra>,
    /// The paths of those that are in the way of a file or a directory of the source.
    blocked: Vec<Vec<u8>>,
    /// The path, the original and the locator of each directory of a file system that needs its
    /// attributes. Every change in a directory sets its time, and its mode may forbid changes.
    dirs: Vec<(Vec<u8>, Node, Bytes)>,
}

/// Returns whether EFC itself uses the path, in a tree that is in a bucket or is to go there.
fn is_internal(path: &[u8], name: &[u8], has_bucket: bool) -> bool {
    let is_own = name.starts_with(TEMPORARY_PREFIX.as_bytes()) || name.starts_with(HIDDEN_PREFIX);
    is_own || name == INDEX_DIR.as_bytes() || has_bucket && (path == b"/.efc" || path.starts_with(b"/.efc-"))
}

fn new_directory(mode: u32) -> NewNode {
    NewNode { kind: NewKind::Directory, mode, uid: User::own().uid, gid: User::own().gid }
}

/// Creates the top directory of a file system's tree, and any missing ones above it.
async fn create_top(spec: &SourceSpec, mode: u32) -> Result<Node> {
    let (above, name) = spec
        .path
        .rsplit_once('/')
        .filter(|(_, name)| !name.is_empty())
        .ok_or_else(|| Error::new(Kind::NotFound, "no such export"))?;
    let parent =
        SyncSide::connect(SourceSpec { path: format!("/{}", above.trim_start_matches('/')), ..spec.clone() }).await?;
    let dir = match parent.origin.backend.root().await {
        Err(e) if e.is(Kind::NotFound) => Box::pin(create_top(&parent.spec, 0o755)).await?,
        found => found?,
    };
    let tree = parent.origin.tree.ok_or_else(|| Error::new(Kind::Unsupported, "it is read-only"))?;
    tree.create(&dir.locator, name.as_bytes(), &new_directory(mode)).await
}

impl SyncRun<'_> {
    /// Makes the destination a copy of the source. Failures of single paths go to the observer.
    ///
    /// # Errors
    /// Fails if either top directory cannot be opened, or if an empty source forbids deleting.
    pub async fn copy_tree(&self) -> Result<()> {
        let (mut later, top) = self.compare_all().await?;
        self.observer.all_found();
        let may_delete = self.may_delete();
        if matches!(may_delete, Ok(true)) {
            self.delete_all(std::mem::take(&mut later.extra), self.from.identity(&top)).await?;
            if !later.blocked.is_empty() && !self.options.dry_run {
                later = self.compare_all().await?.0;
                for path in &later.blocked {
                    let text = "the destination has a directory here, which holds files that are not to be deleted";
                    self.note::<()>(path, Err(Error::new(Kind::NotEmpty, text)));
                }
            }
        }
        if let Some(tree) = &self.to.origin.tree {
            for (path, from, locator) in later.dirs.iter().rev() {
                self.note(path, attributes::apply(&self.from.origin, from, tree, locator).await);
            }
        }
        self.finish().await;
        may_delete.map(drop)
    }

    /// Also returns the top of the source.
    async fn compare_all(&self) -> Result<(Later, Node)> {
        let (from, to) = (self.from, self.to);
        let top = async { from.complete(from.origin.backend.root().await?).await };
        let top = top.await.context(format!("cannot open {}", from.spec.url()))?;
        let open = async {
            match to.origin.backend.root().await {
                Err(e) if e.is(Kind::NotFound) && to.origin.tree.is_some() && self.options.dry_run => Ok(None),
                Err(e) if e.is(Kind::NotFound) && to.origin.tree.is_some() => {
                    create_top(&to.spec, 0o700).await?;
                    to.origin.backend.root().await.map(Some)
                }
                found => found.map(Some),
            }
        };
        let there = open.await.context(format!("cannot open {}", to.spec.url()))?;
        let destination = there.as_ref().and_then(|there| to.identity(there));
        let (later, mut running) = (Mutex::new(Later::default()), FuturesUnordered::new());
        let mut todo = vec![Pair { path: Vec::new(), from: top.clone(), at: Default::default(), to: there }];
        loop {
            while running.len() < CONCURRENT_DIRS
                && let Some(pair) = todo.pop()
            {
                if !pair.path.is_empty() && destination.is_some() && destination == from.identity(&pair.from) {
                    return Err(Error::new(Kind::Invalid, "the destination lies inside the source"));
                }
                let (path, later) = (pair.path.clone(), &later);
                running.push(async move { self.note(&path, self.compare_dir(pair, later).await) });
            }
            let Some(below) = running.next().await else { break };
            todo.extend(below.into_iter().flatten());
        }
        drop(running);
        Ok((later.into_inner(), top))
    }

    /// Creates or updates a directory as far as is possible now. Returns its locator, and whether
    /// it has all its attributes.
    async fn prepare_dir(&self, Pair { path, from, at, to }: &Pair) -> Result<(Bytes, bool)> {
        let mut locator = to.as_ref().map(|to| to.locator.clone());
        let Some(objects) = &self.to.origin.objects else {
            let is_right = to.as_ref().is_some_and(|to| attributes::agree(&from.attr, &to.attr));
            if let Some(tree) = self.to.origin.tree.as_ref().filter(|_| to.is_none() && !self.options.dry_run) {
                locator = Some(tree.create(&at.0, &at.1, &new_directory(0o700)).await?.locator);
            }
            if !is_right {
                self.observer.acted(SyncAction::Update, path);
            }
            // Only root can change what is in a read-only directory.
            let mode =
                to.as_ref().and_then(|to| to.attr.mode).filter(|mode| mode & 0o700 != 0o700 && User::own().uid != 0);
            if let (Some(tree), Some(mode), Some(locator), false) =
                (&self.to.origin.tree, mode, &locator, self.options.dry_run)
            {
                let writable = Change { mode: Some(mode | 0o700), ..Change::default() };
                return Ok((locator.clone(), tree.set_attr(locator, &writable).await.is_err() && is_right));
            }
            return Ok((locator.unwrap_or_default(), is_right));
        };
        let locator = locator.map_or_else(|| objects.child(&at.0, &at.1, true), Ok)?;
        let (marker, has_attributes) = (marker_of(&locator), !locator.is_empty());
        let is_right = to.is_some()
            && match objects.head(&marker).await {
                Err(e) if e.is(Kind::NotFound) => false,
                found => found.map(|(node, there)| {
                    there.signals_attributes()
                        && (!has_attributes || attributes::agree(&from.attr, &there.apply(node).attr))
                })?,
            };
        let write = async {
            let mut metadata = match has_attributes {
                true => attributes::metadata(&self.from.origin, from, objects).await?,
                false => Default::default(),
            };
            metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
            objects.put(&marker, Vec::new(), &metadata, &Condition::Any).await.map(drop)
        };
        if !is_right {
            self.act(SyncAction::Update, path, write).await?;
        }
        Ok((locator, true))
    }

    /// Returns whether the run looks at `path`, on either side.
    pub(super) fn admits(&self, path: &[u8], entry: &Entry) -> bool {
        let has_bucket = self.from.spec.kind.is_object_store() || self.to.spec.kind.is_object_store();
        !is_internal(path, &entry.name, has_bucket)
            && self.options.filter.admits(path, entry.node.attr.kind == FileKind::Directory)
    }

    pub(super) async fn list_destination(&self, dir: &Bytes) -> Result<HashMap<Bytes, Node>> {
        let page = Catalog::at_origin(self.to.origin.backend.clone()).list_at_origin(dir, u32::MAX).await?;
        Ok(page.entries.into_iter().map(|entry| (entry.name, entry.node)).collect())
    }

    /// Copies the files of one directory, and returns its subdirectories.
    async fn compare_dir(&self, mut pair: Pair, later: &Mutex<Later>) -> Result<Vec<Pair>> {
        pair.from = self.from.complete(pair.from).await?;
        if pair.from.attr.mode.is_none() {
            pair.from.attr.mtime = Time::default();
        }
        let (dir, is_right) = &self.prepare_dir(&pair).await?;
        let mut there = if pair.to.is_some() { self.list_destination(dir).await? } else { HashMap::new() };
        let (mut below, mut cursor, mut is_changed) = (Vec::new(), None, !is_right);
        let path_of = |name: &[u8]| [&pair.path[..], b"/", name].concat();
        loop {
            let (page, mut files) = (self.from.origin.backend.list(&pair.from.locator, cursor).await?, Vec::new());
            for (name, why) in page.hidden {
                self.note::<()>(&path_of(&name), Err(Error::new(Kind::Unsupported, why)));
            }
            for entry in page.entries {
                let (path, is_dir) = (path_of(&entry.name), entry.node.attr.kind == FileKind::Directory);
                let to = there.remove(&entry.name);
                match to {
                    _ if !self.admits(&path, &entry) => {}
                    Some(node) if (node.attr.kind == FileKind::Directory) != is_dir => {
                        self.in_the_way(Extra { path, dir: dir.clone(), entry: Entry { node, ..entry } }, later);
                    }
                    to if is_dir => {
                        is_changed |= to.is_none();
                        below.push(Pair { path, from: entry.node, at: (dir.clone(), entry.name), to });
                    }
                    to => files.push((path, entry, to)),
                }
            }
            let compare = |(path, entry, to): (Vec<u8>, _, _)| async move {
                self.note(&path, self.compare_file(&path, entry, dir, to).await)
            };
            let outcomes = stream::iter(files).map(compare).buffer_unordered(self.options.concurrency.max(1));
            is_changed |= outcomes.collect::<Vec<_>>().await.iter().any(|outcome| *outcome != Some(SyncAction::Keep));
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        for (name, node) in there {
            let extra = Extra { path: path_of(&name), dir: dir.clone(), entry: Entry { name, node } };
            if let Some(tree) = self
                .to
                .origin
                .tree
                .as_ref()
                .filter(|_| extra.entry.name.starts_with(TEMPORARY_PREFIX.as_bytes()) && !self.options.dry_run)
            {
                is_changed |= tree.remove(dir, &extra.entry.name, false).await.is_ok();
            } else if self.options.delete && self.admits(&extra.path, &extra.entry) {
                later.lock().extra.push(extra);
                is_changed = true;
            }
        }
        if is_changed && self.to.origin.tree.is_some() && !self.options.dry_run {
            later.lock().dirs.push((pair.path, pair.from, dir.clone()));
        }
        Ok(below)
    }

    fn in_the_way(&self, extra: Extra, later: &Mutex<Later>) {
        if !self.options.delete || !self.admits(&extra.path, &extra.entry) {
            let text = "one side has a directory here, and the other has not; --delete replaces it, unless a filter protects it";
            self.note::<()>(&extra.path, Err(Error::new(Kind::AlreadyExists, text)));
            return;
        }
        let mut later = later.lock();
        self.files.fetch_add(u64::from(extra.entry.node.attr.kind == FileKind::Directory), Relaxed);
        later.blocked.push(extra.path.clone());
        later.extra.push(extra);
    }

    async fn compare_file(
        &self,
        path: &[u8],
        Entry { name, node }: Entry,
        dir: &Bytes,
        to: Option<Node>,
    ) -> Result<SyncAction> {
        // The semaphore is never closed.
        let _turn = self.turns.acquire().await;
        self.files.fetch_add(1, Relaxed);
        let (node, source) = (self.from.complete(node).await?, &self.from.origin);
        self.sample(path, &node);
        let mut same = None;
        if let Some(mut to) = to.filter(|to| to.attr.size == node.attr.size) {
            if let Some(objects) = &self.to.origin.objects {
                to = objects.head(&to.locator).await.map(|(to, metadata)| metadata.apply(to))?;
            }
            same = self.has_same_content(&node, &to).await?.then_some(to);
        }
        let Some(to) = same else { return self.copy(path, node, (dir, &name), false).await.map(|()| SyncAction::Copy) };
        if attributes::agree(&node.attr, &to.attr) {
            self.observer.acted(SyncAction::Keep, path);
            return Ok(SyncAction::Keep);
        }
        let update = async {
            if let Some(objects) = &self.to.origin.objects {
                let metadata = attributes::metadata(source, &node, objects).await?;
                objects.copy((&to.locator, &to.version), &to.locator, Some(&metadata), &Condition::Any).await?;
            }
            let Some(tree) = &self.to.origin.tree else { return Ok(()) };
            attributes::apply(source, &node, tree, &to.locator).await
        };
        self.act(SyncAction::Update, path, update).await.map(|()| SyncAction::Update)
    }

    async fn has_same_content(&self, from: &Node, to: &Node) -> Result<bool> {
        let (source, target) = (&self.from.origin, &self.to.origin);
        Ok(match from.attr.kind {
            kind if kind != to.attr.kind => false,
            FileKind::Symlink => {
                source.backend.readlink(&from.locator).await? == target.backend.readlink(&to.locator).await?
            }
            FileKind::File if self.options.checksum => sums_of(source, from).await? == sums_of(target, to).await?,
            FileKind::File => from.attr.mtime == to.attr.mtime,
            _ => from.attr.rdev == to.attr.rdev,
        })
    }
}
