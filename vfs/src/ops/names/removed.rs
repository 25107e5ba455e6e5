//! Keeps open files usable after their last name is removed.
//!
//! An NFSv3 server deletes such a file, and its readers get ESTALE. The file is therefore
//! *silly-renamed*: it gets a hidden name until its last close. Each mount keeps these names in its
//! own silly-rename directory, under [`SILLY_ROOT`] in the mounted root. The file's original
//! directory can then be removed immediately.
//!
//! A mount touches its silly-rename directory regularly as a heartbeat. If the heartbeat stops, any
//! other mount removes the directory.
//!
//! If the server squashes root, only a user can move that user's files. Each user then has a
//! private *area* in place of [`SILLY_ROOT`]. For a user who may not create one, the file is hidden
//! in its own directory, and is lost if another mount removes that directory.
//!
//! Another mount may also unlink a file that is open here. It first recalls this mount's open lease
//! (see `open_leases.rs`), and this module preserves the file before the lease is released.

use super::change::NameInDir;
use crate::inodes::{Inode, Namespace};
use crate::ops::FsCore;
use crate::ops::data::open::{OpenFiles, SillyRenamed};
use crate::ops::leases::freshness::RequestGuards;
use crate::ops::takeover::failover::Handover;
use crate::pending::is_upload;
use crate::read::source::DataSource;
use crate::validity::Freshness;
use bytes::Bytes;
use efc_backend::tree::{Change, DynTree, NewKind, NewNode, RenameMode, SetTime};
use efc_catalog::ENTRIES_MAX;
use efc_common::node::{FileKind, HIDDEN_PREFIX, Node, Time};
use efc_common::user::{Actor, User};
use efc_common::{Error, Kind, Result};
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::{debug, info};

/// The parent of the silly-rename directories of all mounts.
const SILLY_ROOT: &[u8] = b".efc-removed-open";
/// How often a mount touches its silly-rename directories and marks its open leases as in use.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a silly-rename directory must be untouched before its mount is considered dead.
const DEAD_AFTER: Duration = Duration::from_secs(60);
/// After a longer gap between two checks, the server may have been down for the other mount too.
const CHECK_GAP_MAX: Duration = Duration::from_secs(25);
/// The number of fallback locations: a new silly-rename directory, then the file's own directory.
const FALLBACKS_MAX: usize = 2;

fn current_uid() -> u32 {
    Actor::current().ids().uid
}

fn directory() -> NewNode {
    NewNode { kind: NewKind::Directory, mode: 0o700, uid: current_uid(), gid: Actor::current().ids().gid }
}

/// Creates a directory unless it exists.
async fn ensure_directory(tree: &DynTree, source: &DataSource, dir: &Bytes, name: &[u8]) -> Result<Node> {
    match tree.create(dir, name, &directory()).await {
        Err(e) if e.is(Kind::AlreadyExists) => source.lookup(dir, name).await,
        made => made,
    }
}

/// Returns whether EFC may have made a directory of this name.
///
/// Anyone who can write to the root can rename a user's directory to the name of an area. Without
/// this check, its subdirectories would be deleted as the leftovers of dead mounts.
fn is_silly_dir_name(name: &[u8]) -> bool {
    name.len() == 16 && name.iter().all(u8::is_ascii_hexdigit)
}

/// Removes a hidden name. A concurrent close or a previous mount process may already have removed
/// the name and its directory, which is not an error.
pub(crate) async fn remove_silly_renamed(tree: &DynTree, hidden: &SillyRenamed) -> Result<()> {
    match Actor::from(hidden.user.clone()).run(tree.remove(&hidden.dir, &hidden.name, false)).await {
        Err(e) if e.is(Kind::NotFound) || e.is(Kind::Stale) => Ok(()),
        other => other,
    }
}

impl SillyRenamed {
    /// Returns whether the name is in a silly-rename directory, as opposed to the file's original
    /// directory.
    pub(crate) fn is_in_silly_dir(&self) -> bool {
        !self.name.starts_with(HIDDEN_PREFIX)
    }
}

/// The areas that this mount looks after, by user id.
#[derive(Default)]
pub(crate) struct SillyState(parking_lot::Mutex<HashMap<u32, Arc<Area>>>);

/// The silly-rename directories that this mount knows in one area.
#[derive(Default)]
struct Area {
    actor: Actor,
    /// The name and locator of this mount's directory, once it has been created.
    own: Mutex<Option<(Bytes, Bytes)>>,
    /// For each directory of another mount, its mtime and the local times when that mtime was first
    /// and last seen.
    others: parking_lot::Mutex<HashMap<Bytes, (Time, Instant, Instant)>>,
    /// Whether neither this nor a previous mount process has left an empty directory behind.
    is_clean: AtomicBool,
}

/// Manages the silly-rename directories of this mount, and watches those of other mounts.
pub(crate) struct SillyDirs {
    pub(crate) state: SillyState,
    /// The origin's tree. Heartbeats must not wait behind a refused file in the order of
    /// `writeback`, or other mounts would take this one for dead.
    pub(crate) unordered: Option<DynTree>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) ttl: Duration,
    pub(crate) handover: Arc<Handover>,
}

impl SillyDirs {
    fn area(&self, actor: Actor) -> Arc<Area> {
        let uid = actor.ids().uid;
        self.state.0.lock().entry(uid).or_insert_with(|| Arc::new(Area { actor, ..Area::default() })).clone()
    }

    /// Returns the areas that need care, including those of inherited files.
    fn areas(&self) -> Vec<Arc<Area>> {
        if !self.source.users().limits_root() {
            return vec![self.area(Actor::default())];
        }
        for user in self.files.silly_dirs().into_values() {
            drop(self.area(user.into()));
        }
        let mut areas = self.state.0.lock();
        areas.retain(|_, area| {
            Arc::strong_count(area) > 1 || !area.is_clean.load(Relaxed) || !area.others.lock().is_empty()
        });
        areas.values().cloned().collect()
    }

    /// Returns the name of the current actor's area.
    fn area_name(&self) -> Vec<u8> {
        let suffix = if self.source.users().limits_root() { format!("-{}", current_uid()) } else { String::new() };
        [SILLY_ROOT, suffix.as_bytes()].concat()
    }

    /// Returns the locator of an area, unless another user has made it or could look into it.
    fn check_area(&self, Node { locator, attr, .. }: Node) -> Result<Bytes> {
        let is_private = attr.kind == FileKind::Directory
            && attr.uid == Some(current_uid())
            && attr.mode.is_some_and(|mode| mode & 0o077 == 0);
        if self.source.users().limits_root() && !is_private {
            return Err(Error::new(Kind::PermissionDenied, "the directory for removed open files is not private"));
        }
        Ok(locator)
    }

    async fn find_area(&self) -> Result<Bytes> {
        self.check_area(self.source.lookup(&self.namespace.root().locator(), &self.area_name()).await?)
    }

    async fn ensure_area(&self, tree: &DynTree) -> Result<Bytes> {
        let root = self.namespace.root().locator();
        let name = self.area_name();
        let area = self.check_area(ensure_directory(tree, &self.source, &root, &name).await?);
        if area.is_err() {
            // The server may have given our new directory to an anonymous user.
            let _ = tree.remove(&root, &name, true).await;
        }
        area
    }

    /// Returns the directories in the current actor's area that hold this mount's open files.
    fn used_dirs(&self) -> Vec<Bytes> {
        let is_own = |user: Option<User>| Actor::from(user).ids().uid == current_uid();
        self.files.silly_dirs().into_iter().filter_map(|(dir, user)| is_own(user).then_some(dir)).collect()
    }

    /// Returns this mount's silly-rename directory, creating it if necessary. Returns `None` if
    /// that fails, in which case files are hidden in their own directories.
    async fn silly_dir(&self, tree: &DynTree) -> Option<Bytes> {
        let area = self.area(Actor::current());
        let mut own = area.own.lock().await;
        if let Some((_, locator)) = &*own {
            return Some(locator.clone());
        }
        let name = Bytes::from(format!("{:016x}", rand::random::<u64>()));
        let made = async {
            let all = self.ensure_area(tree).await?;
            ensure_directory(tree, &self.source, &all, &name).await
        };
        area.is_clean.store(false, Relaxed);
        match made.await {
            Ok(Node { locator, .. }) => {
                *own = Some((name, locator.clone()));
                Some(locator)
            }
            // Few users may change the top of an export.
            Err(e) if e.is(Kind::PermissionDenied) && self.source.users().limits_root() => None,
            Err(e) => {
                info!(error = %e, "cannot create a silly-rename directory; unlinked open files stay in their \
                    directories until they are closed");
                None
            }
        }
    }

    /// Returns whether unlinking an open file may delete it, so that it needs a silly rename.
    ///
    /// A link count above one does not rule that out. The other link may be another mount's hidden
    /// name, which goes away when that mount closes the file.
    pub(crate) async fn may_be_last_name(&self, file: &Inode) -> bool {
        // No lease covers the removal of a hidden link, so the cached count may still include one.
        let is_single = async { !self.source.getattr(&file.locator()).await.is_ok_and(|now| now.attr.nlink > 1) };
        let may_be_hidden = async { self.find_area().await.is_ok() || is_single.await };
        file.attr().nlink < 2 || file.dentries().len() < 2 && self.source.users().housekeeper().run(may_be_hidden).await
    }

    /// Unlinks an open file by moving it to a hidden name, which is removed on the last close.
    pub(crate) async fn silly_rename(
        &self,
        tree: &DynTree,
        guards: &RequestGuards,
        at: &NameInDir,
        inode: &Arc<Inode>,
    ) -> Result<()> {
        let mut silly_dir = self.silly_dir(tree).await;
        let mut outcome = self.silly_rename_into(tree, guards, at, inode, silly_dir.as_ref()).await;
        for _ in 0..FALLBACKS_MAX {
            if silly_dir.is_none() || !outcome.as_ref().is_err_and(is_destination_error) {
                break;
            }
            silly_dir = self.replace_silly_dir(tree, silly_dir).await;
            outcome = self.silly_rename_into(tree, guards, at, inode, silly_dir.as_ref()).await;
        }
        outcome
    }

    /// Chooses a fallback after a file could not be moved to `old`. Creates a new directory if
    /// `old` was removed. Otherwise, for example if `old` is on another file system, returns
    /// `None`, which selects the file's own directory.
    async fn replace_silly_dir(&self, tree: &DynTree, old: Option<Bytes>) -> Option<Bytes> {
        let gone = self.source.getattr(&old?).await.is_err();
        self.area(Actor::current()).own.lock().await.take_if(|_| gone)?;
        self.silly_dir(tree).await
    }

    async fn silly_rename_into(
        &self,
        tree: &DynTree,
        guards: &RequestGuards,
        at: &NameInDir,
        inode: &Arc<Inode>,
        silly_dir: Option<&Bytes>,
    ) -> Result<()> {
        let dir = at.dir.locator();
        let hidden = self.begin_silly_rename(inode, silly_dir, &dir);
        let moved = tree.rename((&dir, &at.name), (&hidden.dir, &hidden.name), RenameMode::NoReplace);
        let moved = guards.while_valid(moved).await;
        let removed = self.finish_silly_rename(tree, inode, &hidden, moved.is_ok()).await;
        inode.begin_change().finish(moved?, self.ttl);
        removed
    }

    /// Chooses a hidden name and journals it. [`SillyDirs::finish_silly_rename`] must follow.
    fn begin_silly_rename(&self, inode: &Inode, silly_dir: Option<&Bytes>, dir: &Bytes) -> SillyRenamed {
        let name = format!("{:x}-{:016x}", inode.id, rand::random::<u64>());
        let user = Actor::current().user().cloned();
        let hidden = match silly_dir {
            Some(silly_dir) => SillyRenamed { dir: silly_dir.clone(), name: name.into(), user },
            None => SillyRenamed { dir: dir.clone(), name: [HIDDEN_PREFIX, name.as_bytes()].concat().into(), user },
        };
        // The hidden name keeps its directory from being empty.
        if silly_dir.is_none()
            && let Some(d) = inode.dentry()
            && let Some(dir) = &d.parent.dir
        {
            dir.forget_names();
        }
        self.files.begin_silly_rename(inode.id, &hidden);
        self.handover.commit_journal();
        hidden
    }

    /// Records a hidden name. Pass false for `is_there` if it is unknown whether the name exists,
    /// for example because creating it failed. Removes the name if the file was closed in the
    /// meantime.
    pub(crate) async fn finish_silly_rename(
        &self,
        tree: &DynTree,
        inode: &Inode,
        renamed: &SillyRenamed,
        is_there: bool,
    ) -> Result<()> {
        if self.files.finish_silly_rename(inode.id, renamed, is_there) {
            return Ok(());
        }
        let removed = remove_silly_renamed(tree, renamed).await;
        self.files.cleared(inode.id);
        removed
    }

    /// Keeps an open file in `dir` until its last close, whatever happens to its names.
    pub(crate) async fn keep(
        &self,
        tree: &DynTree,
        guards: &RequestGuards,
        file: &Arc<Inode>,
        dir: &Bytes,
    ) -> Result<()> {
        match self.keep_replaced(tree, guards, file, dir).await? {
            Some(hidden) => self.finish_silly_rename(tree, file, &hidden, true).await,
            None => Ok(()),
        }
    }

    /// Adds a hidden hard link to an open file in `dir` before the file is replaced.
    pub(crate) async fn keep_replaced(
        &self,
        tree: &DynTree,
        guards: &RequestGuards,
        target: &Arc<Inode>,
        dir: &Bytes,
    ) -> Result<Option<SillyRenamed>> {
        let mut silly_dir = self.silly_dir(tree).await;
        let mut hidden = self.begin_silly_rename(target, silly_dir.as_ref(), dir);
        let mut linked = guards.while_valid(tree.link(&target.locator(), &hidden.dir, &hidden.name)).await;
        for _ in 0..FALLBACKS_MAX {
            if silly_dir.is_none() || !linked.as_ref().is_err_and(is_destination_error) {
                break;
            }
            let _ = self.finish_silly_rename(tree, target, &hidden, false).await;
            silly_dir = self.replace_silly_dir(tree, silly_dir).await;
            hidden = self.begin_silly_rename(target, silly_dir.as_ref(), dir);
            linked = guards.while_valid(tree.link(&target.locator(), &hidden.dir, &hidden.name)).await;
        }
        let Err(e) = linked else { return Ok(Some(hidden)) };
        // The link may have been created despite the error.
        let _ = self.finish_silly_rename(tree, target, &hidden, false).await;
        match e.kind() {
            // Directories cannot be hard-linked, and a file that is already gone needs no link.
            Kind::NotPermitted | Kind::IsADirectory | Kind::NotFound | Kind::Stale | Kind::Unsupported => Ok(None),
            _ => Err(e),
        }
    }

    /// Empties a directory that contains only hidden names. Returns true if a failed RMDIR should
    /// be retried.
    pub(crate) async fn clear_hidden(&self, tree: &DynTree, at: &NameInDir) -> Result<bool> {
        let dir = self.source.lookup(&at.dir.locator(), &at.name).await?.locator;
        let names = self.names_in(&dir).await?;
        if names.is_empty() || !names.iter().all(|name| name.starts_with(HIDDEN_PREFIX)) {
            return Ok(false);
        }
        if self.source.users().limits_root() {
            return self.remove_hidden(tree, &dir, names).await;
        }
        let all = self.ensure_area(tree).await?;
        for name in names {
            // Moving is safe, because open files are accessed by their NFS file handles.
            if name.starts_with(SILLY_ROOT) {
                let inner = self.source.lookup(&dir, &name).await?.locator;
                for silly_dir in self.names_in(&inner).await? {
                    move_aside(tree, (&inner, &silly_dir), (&all, &silly_dir)).await?;
                }
                tree.remove(&dir, &name, true).await?;
            } else {
                // The new silly-rename directory gets no heartbeat, so it is removed with the file
                // after a minute or two.
                let silly_dir = Bytes::from(format!("{:016x}", rand::random::<u64>()));
                let silly_dir = ensure_directory(tree, &self.source, &all, &silly_dir).await?.locator;
                move_aside(tree, (&dir, &name), (&silly_dir, &name)).await?;
            }
        }
        Ok(true)
    }

    /// Removes hidden names whose mounts have found no better place for them. Their readers get
    /// ESTALE, as they do when a kernel's client removes a file.
    async fn remove_hidden(&self, tree: &DynTree, dir: &Bytes, names: Vec<Bytes>) -> Result<bool> {
        // A gateway's unfinished upload is hidden but not removed, so it keeps the directory. So do
        // this mount's own open files, as with the kernel's NFS client.
        if names.iter().any(|name| is_upload(name)) || self.files.hides_in(dir) {
            return Ok(false);
        }
        for name in names {
            if name.starts_with(SILLY_ROOT) {
                let inner = self.source.lookup(dir, &name).await?.locator;
                for silly_dir in self.silly_dirs_in(&inner).await? {
                    self.remove_silly_dir(tree, &inner, &silly_dir).await?;
                }
                tree.remove(dir, &name, true).await?;
            } else {
                let user = Actor::current().user().cloned();
                remove_silly_renamed(tree, &SillyRenamed { dir: dir.clone(), name, user }).await?;
            }
        }
        Ok(true)
    }

    async fn silly_dirs_in(&self, area: &Bytes) -> Result<Vec<Bytes>> {
        let mut names = self.names_in(area).await?;
        names.retain(|name| is_silly_dir_name(name));
        Ok(names)
    }

    async fn names_in(&self, dir: &Bytes) -> Result<Vec<Bytes>> {
        let listing = self.source.list(dir, Freshness::NONE, Duration::ZERO, None, ENTRIES_MAX.into()).await?;
        Ok(listing.names().collect())
    }

    async fn heartbeat(&self, area: &Area) -> Result<()> {
        let Some(tree) = &self.unordered else { return Ok(()) };
        for silly_dir in self.used_dirs() {
            touch(tree, &silly_dir).await?;
        }
        self.remove_own_silly_dir(tree, area).await;
        self.remove_dead_silly_dirs(tree, area).await
    }

    /// Removes this mount's silly-rename directory once it is empty.
    async fn remove_own_silly_dir(&self, tree: &DynTree, area: &Area) {
        let mut own = area.own.lock().await;
        if self.used_dirs().is_empty() && !area.is_clean.swap(true, Relaxed) {
            *own = None;
            self.remove_empty_silly_dirs(tree).await;
        }
    }

    /// Removes the empty directories of all areas.
    pub(crate) async fn tidy_up(&self, tree: &DynTree) {
        for area in self.areas() {
            area.actor.clone().run(self.remove_empty_silly_dirs(tree)).await;
        }
    }

    /// Removes all empty silly-rename directories, including those of previous mount processes. If
    /// a live mount loses its directory this way, its next silly rename creates another.
    async fn remove_empty_silly_dirs(&self, tree: &DynTree) {
        let root = self.namespace.root().locator();
        let removed = async {
            let all = self.find_area().await?;
            for name in self.silly_dirs_in(&all).await? {
                match tree.remove(&all, &name, true).await {
                    Err(e) if !matches!(e.kind(), Kind::NotEmpty | Kind::NotFound) => return Err(e),
                    _ => {}
                }
            }
            tree.remove(&root, &self.area_name(), true).await
        };
        if let Err(e) = removed.await
            && !matches!(e.kind(), Kind::NotEmpty | Kind::NotFound | Kind::Stale)
        {
            debug!(error = %e, "cannot remove an empty silly-rename directory");
        }
    }

    async fn remove_dead_silly_dirs(&self, tree: &DynTree, area: &Area) -> Result<()> {
        let all = match self.find_area().await {
            Err(e) if e.is(Kind::NotFound) => {
                area.others.lock().clear();
                return Ok(());
            }
            found => found?,
        };
        let listing = self.source.list(&all, Freshness::NONE, Duration::ZERO, None, ENTRIES_MAX.into()).await?;
        let mine = self.used_dirs();
        let others =
            Vec::from_iter(listing.entries().filter(|e| is_silly_dir_name(&e.name) && !mine.contains(&e.node.locator)));
        // During its grace period, a restarted server may answer listings but refuse heartbeats.
        // Live mounts would then look dead. Go on only if the server accepts a change from us.
        if !others.is_empty() {
            touch(tree, &all).await?;
        }
        let mut dead = Vec::new();
        let now = Instant::now();
        {
            let mut known = area.others.lock();
            let before = std::mem::take(&mut *known);
            for entry in others {
                let touched = entry.node.attr.mtime;
                let seen =
                    before.get(&entry.name).filter(|(at, _, last)| *at == touched && now - *last <= CHECK_GAP_MAX);
                let first = seen.map_or(now, |(_, first, _)| *first);
                known.insert(entry.name.clone(), (touched, first, now));
                dead.extend((now - first >= DEAD_AFTER).then_some(entry.name));
            }
        }
        let is_last = dead.len() == listing.names().count();
        for name in dead {
            info!(directory = %name.escape_ascii(), "removing the silly-renamed files of a dead mount");
            match self.remove_silly_dir(tree, &all, &name).await {
                // Another mount may have removed it first.
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Err(e),
                _ => {}
            }
        }
        if is_last {
            // This fails harmlessly if another mount has just created its directory.
            let _ = tree.remove(&self.namespace.root().locator(), &self.area_name(), true).await;
        }
        Ok(())
    }

    async fn remove_silly_dir(&self, tree: &DynTree, all: &Bytes, name: &Bytes) -> Result<()> {
        let silly_dir = self.source.lookup(all, name).await?.locator;
        for file in self.names_in(&silly_dir).await? {
            let user = Actor::current().user().cloned();
            remove_silly_renamed(tree, &SillyRenamed { dir: silly_dir.clone(), name: file, user }).await?;
        }
        tree.remove(all, name, true).await
    }
}

impl FsCore {
    /// Maintains the open leases, stores logs, sends heartbeats and cleans up after dead mounts
    /// until shutdown.
    pub(crate) async fn maintain_open_files(this: Weak<FsCore>) {
        // The leases must not wait for the heartbeat, which waits for a server that is down.
        let leases = repeat(&this, |shared| async move {
            shared.keep_leases_of_writers();
            shared.leasing.hold_open_leases(None).await;
        });
        let logs = repeat(&this, |shared| async move { shared.io.store_logs().await });
        let heartbeats = repeat(&this, |shared| async move {
            if !shared.writes.needs_silly_rename() {
                return;
            }
            for area in shared.silly.areas() {
                if let Err(e) = area.actor.clone().run(shared.silly.heartbeat(&area)).await {
                    debug!(error = %e, "cannot maintain the silly-rename directories");
                }
            }
        });
        let unplaced = repeat(&this, |shared| async move { shared.meta.revalidate_unplaced().await });
        futures::join!(leases, logs, heartbeats, unplaced);
    }
}

/// Runs `work` once for each heartbeat, until the file system is dropped.
async fn repeat<F: Future<Output = ()>>(core: &Weak<FsCore>, work: impl Fn(Arc<FsCore>) -> F) {
    let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(shared) = core.upgrade() else { return };
        work(shared).await;
    }
}

async fn touch(tree: &DynTree, dir: &Bytes) -> Result<()> {
    tree.set_attr(dir, &Change { mtime: Some(SetTime::Now), ..Change::default() }).await.map(drop)
}

async fn move_aside(tree: &DynTree, from: (&Bytes, &Bytes), to: (&Bytes, &Bytes)) -> Result<()> {
    match tree.rename((from.0, from.1), (to.0, to.1), RenameMode::NoReplace).await {
        // The file has just been closed and removed.
        Err(e) if e.is(Kind::NotFound) => Ok(()),
        moved => moved.map(drop),
    }
}

/// Returns whether the destination may have caused the error, in which case another location could
/// work.
fn is_destination_error(e: &Error) -> bool {
    matches!(e.kind(), Kind::CrossDevice | Kind::Stale | Kind::NotFound | Kind::PermissionDenied | Kind::NotPermitted)
        || matches!(e.kind(), Kind::NoSpace | Kind::NoQuota)
}
