//! Walks the source and the destination together, one directory at a time.

use crate::rights::fill_in;
use crate::side::new_directory;
use crate::transfer::sums_of;
use crate::{SyncAction, SyncRun, Transfer, attributes};
use bytes::Bytes;
use efc_backend::objects::{ATTRIBUTES_FLAG, Condition, DynObjects, marker_of};
use efc_backend::pages;
use efc_backend::tree::{Change, DynTree};
use efc_catalog::Catalog;
use efc_common::error::Context as _;
use efc_common::node::{Entry, FileKind, Node, Time};
use efc_common::own_names::{OWNER_FILE, is_own_name, is_sync_draft};
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering::Relaxed;

const CONCURRENT_DIRS: usize = 16;

/// A directory of the source that has yet to be compared.
struct Pair {
    path: Vec<u8>,
    from: Node,
    /// Its place at the destination, and what is there.
    at: (Bytes, Bytes),
    to: Option<Node>,
    /// Whether this run creates it.
    is_new: bool,
}

/// A name that only the destination has.
pub(crate) struct Extra {
    pub(crate) path: Vec<u8>,
    pub(crate) dir: Bytes,
    pub(crate) entry: Entry,
}

/// What has to wait for the end of the walk.
#[derive(Default)]
struct Later {
    extra: Vec<Extra>,
    /// The paths of those that are in the way of a file or a directory of the source.
    blocked: Vec<Vec<u8>>,
    /// The original and the copy of each directory of a file system that needs its attributes,
    /// by path. Every change in a directory sets its time, and its mode may forbid changes.
    dirs: BTreeMap<Vec<u8>, (Node, Node)>,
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
                // The second walk takes the directories that the first has created for old ones.
                let mut first = std::mem::replace(&mut later, self.compare_all().await?.0);
                later.dirs.append(&mut first.dirs);
                for path in &later.blocked {
                    let text = "the destination has a directory here, which holds files that are not to be deleted";
                    self.note::<()>(path, Err(Error::new(Kind::NotEmpty, text)));
                }
            }
        }
        if let Some(tree) = &self.to.origin.tree {
            for (path, (from, to)) in later.dirs.iter().rev() {
                self.note(path, self.update_in_tree(tree, from, to).await);
            }
        }
        self.finish().await;
        may_delete.map(drop)
    }

    /// Also returns the top of the source.
    async fn compare_all(&self) -> Result<(Later, Node)> {
        let (from, to) = (self.from, self.to);
        let top = async { self.original(from.top().await?).await };
        let top = top.await.context(format!("cannot open {}", from.place().url()))?;
        let found = to.top().await;
        let is_new = found.as_ref().is_err_and(|e| e.is(Kind::NotFound)) && to.origin.tree.is_some();
        let there = match is_new {
            true if self.options.dry_run => Ok(None),
            true => to.create_top(self.first_mode(&top.attr)).await.map(Some),
            false => found.map(Some),
        };
        let there = there.context(format!("cannot open {}", to.place().url()))?;
        let destination = there.as_ref().and_then(|there| to.identity(there));
        let (later, mut running) = (Mutex::new(Later::default()), FuturesUnordered::new());
        let mut todo = vec![Pair { path: Vec::new(), from: top.clone(), at: Default::default(), to: there, is_new }];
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
    /// it has all its attributes. Leaves those that it may get in `pair`, and a tree's new node.
    async fn prepare_dir(&self, pair: &mut Pair) -> Result<(Bytes, bool)> {
        pair.from = self.original(pair.from.clone()).await?;
        if pair.from.attr.mode.is_none() {
            pair.from.attr.mtime = Time::default();
        }
        match (&self.to.origin.tree, &self.to.origin.objects) {
            (Some(tree), _) => self.prepare_in_tree(tree, pair).await,
            (_, Some(objects)) => Ok((self.prepare_in_bucket(objects, pair).await?, true)),
            _ => Err(Error::new(Kind::Unsupported, "the destination is read-only")),
        }
    }

    async fn prepare_in_tree(&self, tree: &DynTree, pair: &mut Pair) -> Result<(Bytes, bool)> {
        let Pair { path, from: Node { attr: from, .. }, at, to, is_new } = pair;
        if let Some(to) = to.as_ref().filter(|_| !*is_new) {
            self.limit_directory(from, &to.attr, path.is_empty());
        }
        let mut is_right = to.as_ref().is_some_and(|to| attributes::agree(from, &to.attr));
        let dir = match to.clone() {
            None if !self.options.dry_run => {
                Some(tree.create(&at.0, &at.1, &new_directory(self.first_mode(from))).await?)
            }
            found => found,
        };
        if !is_right {
            self.observer.acted(SyncAction::Update, path);
        }
        to.clone_from(&dir);
        let Some(Node { locator, attr, .. }) = dir else { return Ok((Bytes::new(), is_right)) };
        let is_root = User::own().uid == 0;
        if *is_new && is_root && self.has_claimed_rights() && from.uid.or(from.gid).is_some() {
            // The run after an interruption could not set the owner. The end of this one retries.
            let owner = Change { uid: from.uid, gid: from.gid, ..Change::default() };
            _ = async { tree.hold(&locator, &attr, false).await?.set_attr(&owner).await }.await;
        }
        // Only root can change what is in a read-only directory.
        if let Some(mode) = attr.mode.filter(|mode| mode & 0o700 != 0o700 && !is_root && !self.options.dry_run)
            && tree.set_attr(&locator, &Change { mode: Some(mode | 0o700), ..Change::default() }).await.is_ok()
        {
            from.mode.get_or_insert(mode);
            is_right = false;
        }
        Ok((locator, is_right))
    }

    async fn prepare_in_bucket(&self, objects: &DynObjects, pair: &mut Pair) -> Result<Bytes> {
        let Pair { path, from, at, to, .. } = pair;
        let locator = to.as_ref().map_or_else(|| objects.child(&at.0, &at.1, true), |to| Ok(to.locator.clone()))?;
        let (marker, has_attributes) = (marker_of(&locator), !locator.is_empty());
        let mut there = None;
        if to.is_some() {
            there = match objects.head(&marker).await {
                Err(e) if e.is(Kind::NotFound) => None,
                found => found.map(|(node, metadata)| metadata.signals_attributes().then(|| metadata.apply(node)))?,
            };
        }
        if let Some(there) = &there {
            self.limit_directory(&mut from.attr, &there.attr, path.is_empty());
            if !has_attributes || attributes::agree(&from.attr, &there.attr) {
                return Ok(locator);
            }
            fill_in(&mut from.attr, &there.attr);
        }
        let write = async {
            let kept_acls = if let Some(there) = &there { self.acls_to_keep(there).await? } else { Vec::new() };
            let mut metadata = match has_attributes {
                true => {
                    let extended = [self.allowed_xattrs(from).await?, kept_acls].concat();
                    attributes::metadata(&self.from.origin, from, &extended, objects).await?
                }
                false => Default::default(),
            };
            metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
            objects.put(&marker, Vec::new(), &metadata, &Condition::Any).await.map(drop)
        };
        self.act(SyncAction::Update, path, write).await.map(|()| locator)
    }

    /// Returns whether the run looks at `path`, on either side.
    pub(crate) fn admits(&self, path: &[u8], entry: &Entry) -> bool {
        !is_own_name(&entry.name) && self.options.filter.admits(path, entry.node.attr.kind == FileKind::Directory)
    }

    pub(crate) async fn list_destination(&self, dir: &Bytes) -> Result<HashMap<Bytes, Node>> {
        let page = Catalog::at_origin(self.to.origin.backend.clone()).list_at_origin(dir, u32::MAX).await?;
        let is_listed = page.entries.iter().any(|entry| entry.name == OWNER_FILE);
        if self.options.delete && (is_listed || self.has_unlisted_marker(dir).await?) {
            let text = "this is the mirror of a dataset, which --delete would destroy; leave it out with --exclude";
            return Err(Error::new(Kind::NotPermitted, text));
        }
        Ok(page.entries.iter().map(|entry| (entry.name, entry.node)).collect())
    }

    /// A local destination may be an EFC mount, which finds a mirror's marker but does not list it.
    async fn has_unlisted_marker(&self, dir: &Bytes) -> Result<bool> {
        if !self.to.spec.kind.is_local() {
            return Ok(false);
        }
        match self.to.origin.backend.lookup(dir, OWNER_FILE).await {
            // Nothing can be deleted in a directory that may not be searched.
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NameTooLong | Kind::PermissionDenied) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Copies the files of one directory, and returns its subdirectories.
    async fn compare_dir(&self, mut pair: Pair, later: &Mutex<Later>) -> Result<Vec<Pair>> {
        let existed = pair.to.is_some();
        let (dir, is_right) = &self.prepare_dir(&mut pair).await?;
        let mut there = if existed { self.list_destination(dir).await? } else { HashMap::new() };
        let (mut below, mut is_changed) = (Vec::new(), !is_right);
        let path_of = |name: &[u8]| [&pair.path[..], b"/", name].concat();
        let mut pages = pages(&self.from.origin.backend, &pair.from.locator);
        while let Some(page) = pages.try_next().await? {
            let mut files = Vec::new();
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
                        let is_new = to.is_none();
                        is_changed |= is_new;
                        below.push(Pair { path, from: entry.node, at: (dir.clone(), entry.name), to, is_new });
                    }
                    to => files.push((path, entry, to)),
                }
            }
            let compare = |(path, entry, to): (Vec<u8>, _, _)| async move {
                self.note(&path, self.compare_file(&path, entry, dir, to).await)
            };
            let outcomes = stream::iter(files).map(compare).buffer_unordered(self.options.concurrency.max(1));
            is_changed |= outcomes.collect::<Vec<_>>().await.iter().any(|outcome| *outcome != Some(SyncAction::Keep));
        }
        for (name, node) in there {
            let extra = Extra { path: path_of(&name), dir: dir.clone(), entry: Entry { name, node } };
            if let Some(tree) =
                self.to.origin.tree.as_ref().filter(|_| is_sync_draft(&extra.entry.name) && !self.options.dry_run)
            {
                is_changed |= tree.remove(dir, &extra.entry.name, false).await.is_ok();
            } else if self.options.delete && self.admits(&extra.path, &extra.entry) {
                later.lock().extra.push(extra);
                is_changed = true;
            }
        }
        if let Some(to) = pair.to.filter(|_| is_changed && self.to.origin.tree.is_some() && !self.options.dry_run) {
            later.lock().dirs.insert(pair.path, (pair.from.clone(), to));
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
        let mut node = self.original(node).await?;
        self.sample(path, &node);
        if let Some(mut to) = to.clone().filter(|to| to.attr.size == node.attr.size) {
            if let Some(objects) = &self.to.origin.objects {
                to = objects.head(&to.locator).await.map(|(to, metadata)| metadata.apply(to))?;
            }
            if self.has_same_content(&node, &to).await? {
                if attributes::agree(&node.attr, &to.attr) {
                    self.observer.acted(SyncAction::Keep, path);
                    return Ok(SyncAction::Keep);
                }
                if let Some(attr) = self.change_in_place(&node.attr, &to.attr) {
                    let update = self.update(Node { attr, ..node }, &to);
                    return self.act(SyncAction::Update, path, update).await.map(|()| SyncAction::Update);
                }
            }
        }
        let kept_acls = self.inherit(&mut node.attr, to).await?;
        let mut order = Transfer::new(node, (dir.clone(), name), false);
        order.kept_acls = kept_acls;
        self.copy(path, order).await.map(|()| SyncAction::Copy)
    }

    /// Gives `to` the attributes of `node`.
    async fn update(&self, mut node: Node, to: &Node) -> Result<()> {
        if let Some(objects) = &self.to.origin.objects {
            fill_in(&mut node.attr, &to.attr);
            let extended = [self.allowed_xattrs(&node).await?, self.acls_to_keep(to).await?].concat();
            let metadata = attributes::metadata(&self.from.origin, &node, &extended, objects).await?;
            objects.copy((&to.locator, &to.version), &to.locator, Some(&metadata), &Condition::Any).await?;
        }
        let Some(tree) = &self.to.origin.tree else { return Ok(()) };
        self.update_in_tree(tree, &node, to).await
    }

    async fn update_in_tree(&self, tree: &DynTree, from: &Node, to: &Node) -> Result<()> {
        attributes::apply(&from.attr, &self.allowed_xattrs(from).await?, tree, (&to.locator, &to.attr)).await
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
