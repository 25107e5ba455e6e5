//! Walks the source and the destination together, one directory at a time.
//!
//! Both trees may change meanwhile, the destination by another run. A path that fails for such a
//! reason is looked up again on both sides, and starts afresh.

use crate::download::{interrupted, stand_in, sums_of};
use crate::gate::UsageAfter;
use crate::links::leaves_tree;
use crate::rights::fill_in;
use crate::side::new_directory;
use crate::transfer::draft_prefix;
use crate::undo::directories_above;
use crate::{Remark, SyncAction, SyncRun, SyncSide, Transfer, attributes, is_race, may_change_unnoticed};
use bytes::Bytes;
use efc_backend::objects::{ATTRIBUTES_FLAG, Body, Condition, DynObjects, Metadata, marker_of};
use efc_backend::tree::{Change, DynTree};
use efc_backend::{ListPage, pages};
use efc_catalog::Catalog;
use efc_common::acl::{self, Acl};
use efc_common::error::Context as _;
use efc_common::identity::Identity;
use efc_common::node::{Attr, Entry, FileKind, Node, Time};
use efc_common::own_names::{OWNER_FILE, is_own_name, is_sync_draft};
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;

const CONCURRENT_DIRS: usize = 16;
/// The largest object that is read together with its attributes.
const EARLY_BYTES_MAX: u64 = 1 << 20;
/// How often a file that keeps changing is tried.
const ATTEMPTS: usize = 3;
/// A temporary file that nobody has written for so long belongs to a run that has died.
const DRAFT_IDLE_SECS: i64 = 3600;
const OTHER_TYPE: &str =
    "one side has a directory here, and the other has not; --delete replaces it, unless a filter protects it";

/// A directory of the source that has yet to be compared.
#[derive(Clone)]
struct Pair {
    path: Vec<u8>,
    from: Node,
    /// The locators of the source's directories on the way to it.
    above: Vec<Bytes>,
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

fn if_present<T>(found: Result<T>) -> Result<Option<T>> {
    found.map(Some).or_else(|e| if e.is(Kind::NotFound) { Ok(None) } else { Err(e) })
}

fn is_dir(node: &Node) -> bool {
    node.attr.kind == FileKind::Directory
}

impl SyncRun<'_> {
    /// Makes the destination a copy of the source. Failures of single paths go to the observer.
    ///
    /// # Errors
    /// Fails if either top directory cannot be opened, or if an empty source forbids deleting.
    pub async fn copy_tree(&self) -> Result<()> {
        let (mut later, top) = self.compare_all().await?;
        self.observer.all_found();
        // All files vanish when a source is unmounted.
        let is_there = async || {
            self.from.only.is_none()
                && self.from.top().await.is_ok_and(|now| Identity::PathAndId.compare(&top, &now).is_same_file())
        };
        if self.has_missed.load(Relaxed) && !is_there().await {
            self.note::<()>(b"", Err(Error::new(Kind::Stale, "the source has gone during the run")));
        }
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
                let gate = self.to.gate(path, None, Some(to), UsageAfter::Same);
                self.note(path, gate.pass(self.update_in_tree(tree, from, to)).await);
            }
        }
        self.finish().await;
        may_delete.map(drop)
    }

    /// Also returns the top of the source.
    async fn compare_all(&self) -> Result<(Later, Node)> {
        let from = self.from;
        let to = self.to;
        let top = async { self.original_dir(from.top().await?).await };
        let top = top.await.context(format!("cannot open {}", from.place().url()))?;
        let there = match to.top().await {
            Err(e) if !e.is(Kind::NotFound) || to.origin.tree.is_none() => Err(e),
            Err(_) if self.options.dry_run => Ok((None, true)),
            Err(_) => to.create_top(self.first_mode(&top.attr)).await.map(|(dir, is_new)| (Some(dir), is_new)),
            Ok(dir) => Ok((Some(dir), false)),
        };
        let (there, is_new) = there.context(format!("cannot open {}", to.place().url()))?;
        let is_live = !from.origin.backend.capabilities().is_index;
        let destination = if is_live { there.as_ref().and_then(|there| to.identity(there)) } else { None };
        let later = Mutex::new(Later::default());
        let mut running = FuturesUnordered::new();
        let mut todo = vec![Pair {
            path: Vec::new(),
            from: top.clone(),
            above: Vec::new(),
            at: Default::default(),
            to: there,
            is_new,
        }];
        loop {
            while running.len() < CONCURRENT_DIRS
                && let Some(pair) = todo.pop()
            {
                if !pair.path.is_empty() && destination.is_some() && destination == from.identity(&pair.from) {
                    return Err(Error::new(Kind::Invalid, "the destination lies inside the source"));
                }
                let path = pair.path.clone();
                let later = &later;
                running.push(async move { self.note(&path, self.sync_dir(pair, later).await) });
            }
            let Some(below) = running.next().await else { break };
            todo.extend(below.into_iter().flatten());
        }
        drop(running);
        Ok((later.into_inner(), top))
    }

    /// Like [`SyncRun::original`]. The directory of a single file passes no attributes on.
    async fn original_dir(&self, dir: Node) -> Result<Node> {
        let mut dir = self.original(dir).await?;
        if self.from.only.is_some() {
            dir.attr = Attr { fileid: dir.attr.fileid, ..Attr::prefix(Time::default()) };
        }
        Ok(dir)
    }

    /// Creates or updates a directory as far as is possible now. Returns its locator, and whether
    /// it has all its attributes. Leaves those that it may get in `pair`, and a tree's new node.
    async fn prepare_dir(&self, pair: &mut Pair) -> Result<(Bytes, bool)> {
        pair.from = self.original_dir(pair.from.clone()).await?;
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
        let has_its_acls = match &pair.to {
            Some(to) => self.outdated_acls(&pair.from, to).await?.is_empty(),
            None => false,
        };
        let Pair { path, from: Node { attr: from, .. }, at, to, is_new, .. } = pair;
        if let Some(to) = to.as_ref()
            && !*is_new
        {
            self.limit_directory(from, &to.attr, path.is_empty());
        }
        let mut is_right = has_its_acls && to.as_ref().is_some_and(|to| attributes::agree(from, &to.attr));
        let dir = match to.clone() {
            None if !self.options.dry_run => {
                let gate = self.to.gate(path, Some(&at.0), None, UsageAfter::Like(from));
                Some(gate.pass(tree.create(&at.0, &at.1, &new_directory(self.first_mode(from)))).await?)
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
        let marker = marker_of(&locator);
        let mut there = None;
        let mut kept = None;
        if to.is_some()
            && let Some((node, metadata)) = if_present(objects.head(&marker).await)?
        {
            there = metadata.signals_attributes().then(|| metadata.apply(node));
            kept = Some(metadata);
        }
        if let Some(there) = &there {
            self.limit_directory(&mut from.attr, &there.attr, path.is_empty());
            if attributes::agree(&from.attr, &there.attr) && self.outdated_acls(from, there).await?.is_empty() {
                return Ok(locator);
            }
            fill_in(&mut from.attr, &there.attr);
        }
        let write = async {
            let kept_acls = if let Some(there) = &there { self.acls_to_keep(there).await? } else { Vec::new() };
            let extended = [self.allowed_xattrs(from).await?, kept_acls].concat();
            let mut metadata = attributes::metadata(&self.from.origin, from, &extended, objects, kept).await?;
            metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
            let dir = if path.is_empty() { None } else { Some(&at.0) };
            let gate = self.to.gate(path, dir, to.as_ref(), UsageAfter::Like(&from.attr));
            gate.pass(objects.put(&marker, Vec::new(), &metadata, &Condition::Any)).await?;
            // The first key below the top can make each directory above it appear.
            if dir.is_none() {
                for above in directories_above(&locator) {
                    self.to.gate(b"", Some(&above), None, UsageAfter::Same).pass(async { Ok(()) }).await?;
                }
            }
            Ok(())
        };
        match self.act(SyncAction::Update, path, write).await {
            // Keys can cover all of a bucket's data but not EFC's own directory, which has the
            // top's marker. The files need only the flag that it has already.
            Err(e) if e.is(Kind::PermissionDenied) && locator.is_empty() && there.is_some() => {
                tracing::warn!(error = %e, "the top of the bucket keeps its attributes; allow writing `.efc/`");
                Ok(locator)
            }
            written => written.map(|()| locator),
        }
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

    /// Gives a link the node of its target, if the run follows links and looks at `path`.
    async fn resolved(&self, path: &[u8], Entry { name, mut node }: Entry) -> Result<Entry> {
        if self.from.follows_links && !is_dir(&node) && !is_own_name(&name) && self.options.filter.admits(path, true) {
            node = self.from.complete(node).await?;
            if node.attr.kind == FileKind::Symlink {
                node = self.from.follow(path).await.context("cannot follow the link")?;
            }
        }
        Ok(Entry { name, node })
    }

    /// Returns what the source's directory `dir` has at `path` now, if it is of the wanted type.
    async fn look_up_again(&self, path: &[u8], dir: &Bytes, name: &Bytes, wants_dir: bool) -> Result<Option<Entry>> {
        let found = match self.from.origin.backend.lookup(dir, name).await {
            Err(e) if is_race(&e) => None,
            node => Some(self.resolved(path, Entry { name: name.clone(), node: node? }).await?),
        };
        let found = found.filter(|entry| is_dir(&entry.node) == wants_dir);
        if found.is_none() {
            self.vanished(path);
        }
        Ok(found)
    }

    /// Returns what the destination has at a name now. Fails if that is not of the wanted type.
    async fn find_copy(&self, dir: &Bytes, name: &[u8], wants_dir: bool) -> Result<Option<Node>> {
        // A dry run has not created the directory.
        if dir.is_empty() && self.to.origin.tree.is_some() {
            return Ok(None);
        }
        match if_present(self.to.origin.backend.lookup(dir, name).await)? {
            Some(node) if is_dir(&node) != wants_dir => Err(Error::new(Kind::AlreadyExists, OTHER_TYPE)),
            found => Ok(found),
        }
    }

    async fn sync_dir(&self, mut pair: Pair, later: &Mutex<Later>) -> Result<Vec<Pair>> {
        let outcome = self.compare_dir(pair.clone(), later).await;
        let Some(above) = pair.above.last() else { return outcome };
        if !outcome.as_ref().is_err_and(is_race) {
            return outcome;
        }
        let Some(now) = self.look_up_again(&pair.path, above, &pair.at.1, true).await? else { return Ok(Vec::new()) };
        pair.to = self.find_copy(&pair.at.0, &pair.at.1, true).await?;
        pair.from = now.node;
        pair.is_new = pair.to.is_none();
        self.compare_dir(pair, later).await
    }

    /// Copies the files of one directory, and returns its subdirectories.
    async fn compare_dir(&self, mut pair: Pair, later: &Mutex<Later>) -> Result<Vec<Pair>> {
        self.check_stop()?;
        if self.from.follows_links && pair.above.contains(&pair.from.locator) {
            return Err(Error::new(Kind::Invalid, "a link leads back to this directory; leave it out with --exclude"));
        }
        let existed = pair.to.is_some();
        let (dir, is_right) = &self.prepare_dir(&mut pair).await?;
        let source = &pair.from.locator;
        let backend = &self.from.origin.backend;
        let mut there = match &self.from.only {
            _ if !existed => HashMap::new(),
            // A bucket has no temporary files to look for.
            Some(name) if self.to.origin.objects.is_some() => HashMap::from_iter(
                self.find_copy(dir, name.as_bytes(), false).await?.map(|to| (name.clone().into(), to)),
            ),
            _ => self.list_destination(dir).await?,
        };
        let mut pages = match &self.from.only {
            Some(name) => {
                let entry = Entry { name: name.clone().into(), node: backend.lookup(source, name.as_bytes()).await? };
                stream::iter([Ok(ListPage { entries: vec![entry], ..ListPage::default() })]).boxed()
            }
            None => pages(backend, source),
        };
        let mut below = Vec::new();
        let mut is_changed = !is_right;
        let mut done = HashSet::new();
        let has_drafts = there.keys().any(|name| is_sync_draft(name));
        let width = self.options.concurrency.max(1);
        let path_of = |name: &[u8]| [&pair.path[..], b"/", name].concat();
        while let Some(page) = pages.try_next().await? {
            self.check_stop()?;
            let mut files = Vec::new();
            for (name, why) in page.hidden {
                self.note::<()>(&path_of(&name), Err(Error::new(Kind::Unsupported, why)));
            }
            let resolve = |entry: Entry| async move {
                let path = path_of(&entry.name);
                // A link that cannot be followed counts as a file, whose copy reports the reason.
                (self.resolved(&path, entry.clone()).await.unwrap_or(entry), path)
            };
            for (entry, path) in stream::iter(page.entries).map(resolve).buffered(width).collect::<Vec<_>>().await {
                match there.remove(&entry.name) {
                    _ if !self.admits(&path, &entry) => {}
                    Some(node) if is_dir(&node) != is_dir(&entry.node) => {
                        self.in_the_way(Extra { path, dir: dir.clone(), entry: Entry { node, ..entry } }, later);
                    }
                    to if is_dir(&entry.node) => {
                        let is_new = to.is_none();
                        let above = [&pair.above[..], std::slice::from_ref(source)].concat();
                        is_changed |= is_new;
                        below.push(Pair { path, from: entry.node, above, at: (dir.clone(), entry.name), to, is_new });
                    }
                    to => files.push((path, entry, to)),
                }
            }
            let sync = |(path, entry, to): (Vec<u8>, Entry, _)| async move {
                (entry.name.clone(), self.note(&path, self.sync_file(&path, entry, (source, dir), to).await))
            };
            // Some files are compared while as many others are copied.
            let mut outcomes = stream::iter(files).map(sync).buffer_unordered(2 * width);
            while let Some((name, has_changed)) = outcomes.next().await {
                is_changed |= has_changed != Some(false);
                done.extend((has_drafts && has_changed.is_some()).then(|| draft_prefix(&name).into_bytes()));
            }
        }
        drop(pages);
        for (name, node) in there {
            let extra = Extra { path: path_of(&name), dir: dir.clone(), entry: Entry { name, node } };
            let Entry { name, node } = &extra.entry;
            if let Some(tree) = &self.to.origin.tree
                && is_sync_draft(name)
                && !self.options.dry_run
            {
                // Another run that still writes a needless copy will find the finished one.
                let is_idle = Time::now().secs.saturating_sub(node.attr.mtime.secs) > DRAFT_IDLE_SECS;
                if is_idle || done.contains(&name[..draft_prefix(b"").len()]) {
                    is_changed |= tree.remove(dir, name, false).await.is_ok();
                }
            } else if self.options.delete && self.admits(&extra.path, &extra.entry) {
                later.lock().extra.push(extra);
                is_changed = true;
            }
        }
        if let Some(to) = pair.to
            && is_changed
            && self.to.origin.tree.is_some()
            && !self.options.dry_run
        {
            later.lock().dirs.insert(pair.path, (pair.from, to));
        }
        Ok(below)
    }

    fn in_the_way(&self, extra: Extra, later: &Mutex<Later>) {
        if !self.options.delete || !self.admits(&extra.path, &extra.entry) {
            self.note::<()>(&extra.path, Err(Error::new(Kind::AlreadyExists, OTHER_TYPE)));
            return;
        }
        let mut later = later.lock();
        self.files.fetch_add(u64::from(extra.entry.node.attr.kind == FileKind::Directory), Relaxed);
        later.blocked.push(extra.path.clone());
        later.extra.push(extra);
    }

    /// Makes the copy of a file right. `dirs` are those of the source and of the destination.
    /// Returns whether the latter may have changed.
    async fn sync_file(
        &self,
        path: &[u8],
        mut entry: Entry,
        dirs: (&Bytes, &Bytes),
        mut to: Option<Node>,
    ) -> Result<bool> {
        let mut attempts = 1;
        loop {
            match self.compare_file(path, entry.clone(), dirs, to).await {
                Err(e) if is_race(&e) && attempts < ATTEMPTS => attempts += 1,
                outcome => {
                    self.files.fetch_add(1, Relaxed);
                    return outcome.map(|action| action != SyncAction::Keep || attempts > 1);
                }
            }
            let Some(now) = self.look_up_again(path, dirs.0, &entry.name, false).await? else { return Ok(true) };
            to = self.find_copy(dirs.1, &now.name, false).await?;
            entry = now;
            if self.from.origin.backend.capabilities().is_index && entry.node.attr.kind == FileKind::File {
                entry.node = stand_in(&self.from.origin.backend, path, entry.node).await?;
            }
        }
    }

    async fn compare_file(
        &self,
        path: &[u8],
        entry: Entry,
        (source, dir): (&Bytes, &Bytes),
        to: Option<Node>,
    ) -> Result<SyncAction> {
        // The semaphore is never closed.
        let turn = self.turns.acquire().await;
        self.check_stop()?;
        let Entry { name, node } = self.resolved(path, entry).await?;
        let (node, content) = if to.is_none() { self.read_early(node).await? } else { (node, None) };
        let mut node = self.original(node).await?;
        let mut target = Bytes::new();
        self.sample(path, source, &node);
        if node.attr.kind == FileKind::Symlink {
            target = self.from.origin.backend.readlink(&node.locator).await?;
            if leaves_tree(path, &target) {
                self.observer.remarked(Remark::LeavesTree, path);
            }
        }
        if let Some(mut to) = to.clone().filter(|to| to.attr.size == node.attr.size) {
            let mut metadata = None;
            if let Some(objects) = &self.to.origin.objects {
                let (stored, all) = objects.head(&to.locator).await?;
                to = all.apply(stored);
                metadata = Some(all);
            }
            if self.has_same_content(&node, &target, &to, metadata.as_ref()).await? {
                if attributes::agree(&node.attr, &to.attr) && self.outdated_acls(&node, &to).await?.is_empty() {
                    self.observer.acted(SyncAction::Keep, path);
                    return Ok(SyncAction::Keep);
                }
                if let Some(attr) = self.change_in_place(&node.attr, &to.attr) {
                    let gate = self.to.gate(path, Some(dir), Some(&to), UsageAfter::Same);
                    let update = gate.pass(self.update(Node { attr, ..node }, &to, metadata));
                    return self.act(SyncAction::Update, path, update).await.map(|()| SyncAction::Update);
                }
            }
        }
        let gate = self.to.gate(path, Some(dir), to.as_ref(), UsageAfter::Like(&node.attr));
        let kept_acls = self.inherit(&mut node.attr, to).await?;
        let mut order = Transfer::new(node, dir.clone(), name, false);
        // The turns also limit the contents in memory.
        let _turn = content.is_some().then_some(turn);
        order.kept_acls = kept_acls;
        order.gate = gate;
        order.content = content;
        self.copy(path, order).await.map(|()| SyncAction::Copy)
    }

    /// Reads a small object that is certain to be copied, because its attributes then need no
    /// request of their own. Workers and mirrors read in other ways.
    async fn read_early(&self, node: Node) -> Result<(Node, Option<Body>)> {
        let SyncSide { origin, workers, spec, .. } = self.from;
        let is_direct = workers.is_none() && spec.mirror.is_none() && !origin.backend.capabilities().is_gateway;
        let is_small = (1..=EARLY_BYTES_MAX).contains(&node.attr.size);
        if !is_direct || !is_small || !node.attr.partial || self.options.dry_run {
            return Ok((node, None));
        }
        let began = Time::now();
        let read = origin.backend.read_with_attributes(&node);
        let found = self.options.stop.run_until_cancelled(read).await.ok_or_else(interrupted)??;
        Ok(match found {
            Some((node, _)) if may_change_unnoticed(&node, began) => (node, None),
            Some((node, content)) => (node, Some(content)),
            None => (node, None),
        })
    }

    /// Gives `to` the attributes of `node`. An object keeps the rest of its metadata.
    async fn update(&self, mut node: Node, to: &Node, kept: Option<Metadata>) -> Result<()> {
        if let Some(objects) = &self.to.origin.objects {
            fill_in(&mut node.attr, &to.attr);
            let extended = [self.allowed_xattrs(&node).await?, self.acls_to_keep(to).await?].concat();
            let metadata = attributes::metadata(&self.from.origin, &node, &extended, objects, kept).await?;
            objects.copy((&to.locator, &to.version), &to.locator, Some(&metadata), &Condition::Any).await?;
        }
        let Some(tree) = &self.to.origin.tree else { return Ok(()) };
        self.update_in_tree(tree, &node, to).await
    }

    async fn update_in_tree(&self, tree: &DynTree, from: &Node, to: &Node) -> Result<()> {
        let mut extended = self.allowed_xattrs(from).await?;
        for acl in self.outdated_acls(from, to).await? {
            if extended.iter().any(|(name, _)| name == acl) {
                continue;
            }
            // An ACL that only repeats the mode takes the place of the withdrawn one.
            match from.attr.mode.filter(|_| acl == acl::ACCESS) {
                Some(mode) => extended.push((Bytes::from_static(acl), Acl::of_mode(mode).encode())),
                None => tree.remove_xattr(&to.locator, acl).await?,
            }
        }
        attributes::apply(&from.attr, &extended, tree, &to.locator, &to.attr).await
    }

    /// `target` is that of a link, and `metadata` that of an object.
    async fn has_same_content(
        &self,
        from: &Node,
        target: &Bytes,
        to: &Node,
        metadata: Option<&Metadata>,
    ) -> Result<bool> {
        let source = &self.from.origin;
        let destination = &self.to.origin;
        let stop = &self.options.stop;
        Ok(match from.attr.kind {
            kind if kind != to.attr.kind => false,
            FileKind::Symlink => *target == destination.backend.readlink(&to.locator).await?,
            FileKind::File if self.options.checksum => {
                sums_of(source, from, stop).await? == sums_of(destination, to, stop).await?
            }
            FileKind::File => {
                let metadata = if self.from.spec.kind.takes_keys() { metadata } else { None };
                from.attr.mtime == to.attr.mtime
                    && !metadata.is_some_and(|all| attributes::is_other_version(from, to, all))
            }
            _ => from.attr.rdev == to.attr.rdev,
        })
    }
}
