//! Builds the entries and attributes that operations return, and keeps them current.

pub(super) mod acls;
pub(super) mod directory;
pub(super) mod guards;
mod hidden_modes;
pub(super) mod invalidate;
pub(super) mod lending;
pub(super) mod links;
pub(super) mod list_ahead;
pub(super) mod listing_cache;
pub(super) mod lookup;
pub(super) mod peek;
mod renewals;
pub(super) mod replaced;
pub(super) mod rewritten;
pub(super) mod times;
pub(super) mod unread;

use crate::errors::is_gone;
use crate::inodes::change::{PEEKED, Update};
use crate::inodes::{Dentry, DirState, Inode, Namespace, ROOT_ID};
use crate::ops::data::io::VERSIONS_MAX;
use crate::ops::data::open::OpenFiles;
use crate::ops::data::pages::KernelView;
use crate::ops::data::uploads::WritePath;
use crate::ops::data::versions::STAT_TIMEOUT;
use crate::ops::leases::freshness::{Leasing, RequestGuards};
use crate::ops::takeover::failover::Handover;
use crate::read::source::DataSource;
use crate::validity::{Freshness, Stamp};
use crate::{AttrOut, EntryOut, NodeAttr, Ownership, attr};
use acls::AclCache;
use bytes::Bytes;
use directory::{Directories, LookupResult};
use efc_common::identity::rights;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use invalidate::Outdated;
use lending::Lending;
use links::Links;
use std::sync::Arc;
use std::time::Duration;
use unread::UnreadFiles;

/// The attribute TTL on a read-only mount for what cannot grow, because nothing else changes there.
const FILE_ATTR_TTL: Duration = Duration::from_secs(30 * 86400);
/// How long to hold the leases while the kernel repeats a lookup. If another mount changes the name
/// again before that lookup, the application gets ESTALE.
const RELOOKUP_GRACE: Duration = Duration::from_millis(20);
/// The name TTL for kernels that cannot expire a cached name on request (before Linux 6.2).
pub(crate) const FALLBACK_NAME_TTL: Duration = Duration::from_secs(1);
/// How long `stat` waits for the lease of a bucket's directory before it asks the store instead.
const STAT_PATIENCE: Duration = Duration::from_millis(250);

/// Answers what is known about names and attributes, and fetches it again when it is outdated.
pub(crate) struct Metadata {
    pub(crate) ownership: Ownership,
    /// Whether only the names of directories are cached, so that every open asks the origin.
    pub(crate) is_close_to_open: bool,
    pub(crate) acls: AclCache,
    pub(crate) lending: Lending,
    pub(crate) links: Links,
    pub(crate) unread: UnreadFiles,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) directories: Arc<Directories>,
    pub(crate) ttl: Duration,
    pub(crate) tasks: TaskGroup,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) kernel: Arc<KernelView>,
}

impl Metadata {
    fn node_attr(&self, inode: &Inode, attr: &Attr) -> NodeAttr {
        let own = &self.ownership;
        let has_hidden = attr.kind == FileKind::File && self.writes.tree.is_some();
        let hidden = if has_hidden { self.files.hidden_names(inode.id) } else { 0 };
        // No reply can update the attributes of an object that another has replaced.
        let is_replaced = self.writes.quirks.identifies_by_key && inode.is_stale() && inode.is_nameless();
        let (mtime, ctime) = inode.shown_times(attr);
        NodeAttr {
            ino: inode.number(),
            size: attr.size,
            blocks: attr::blocks(attr),
            atime: attr.atime.unwrap_or(attr.mtime),
            mtime,
            ctime,
            mode: attr::type_bits(attr.kind) | own.permissions(attr),
            nlink: if is_replaced { 0 } else { attr::links(attr, &self.source).saturating_sub(hidden) },
            uid: own.uid(attr),
            gid: own.gid(attr),
            rdev: attr.rdev,
            blksize: attr::preferred_io_bytes(attr),
        }
    }

    /// Builds a directory entry for the kernel and counts one lookup of its inode.
    pub(crate) fn entry(
        &self,
        guards: &RequestGuards,
        dir: &Arc<Inode>,
        name: &Bytes,
        node: &Node,
        stamp: Stamp,
    ) -> (Arc<Inode>, EntryOut) {
        let cacheable = self.leasing.guard_entry(guards, dir, name, node, stamp);
        // The overlay caches an object's attributes too. If this request does not hold the entry's
        // lease, no recall would invalidate them.
        if !cacheable
            && let Some(overlay) = self.writes.overlay.as_ref()
            && !self.leasing.guard_entry(guards, dir, name, node, guards.freshness.stamp())
        {
            overlay.forget_attributes(node);
        }
        let of_attr = if cacheable { stamp } else { stamp.expired() };
        if self.writes.quirks.identifies_by_key
            && let Some(known) = self.namespace.child(dir, name).filter(|known| self.files.is_open(known.id))
            && !known.is_outdated(of_attr)
        {
            self.notice_replacement(&known, node);
        }
        if self.writes.quirks.identifies_by_key && cacheable {
            let is_there = |file: Node| file.attr.nlink > 0 && !dir.identity.compare(&file, node).has_moved;
            let is_open =
                |lost: &Inode| self.files.any(lost.id).and_then(|file| file.staged_node()).is_some_and(is_there);
            self.namespace.rejoin(dir, name, node, is_open);
        }
        let (inode, moved) = self.namespace.intern(dir, name, node, of_attr);
        if moved {
            self.kernel.mark_pages_stale(&inode);
        }
        if self.writes.changes.is_placeholder(&node.version) {
            self.writes.changes.follow(&inode);
        }
        if cacheable && let Some(leasing) = &self.leasing.strict {
            inode.set_name_verified(true);
            // `target` indexes an inode with a lease key of its own, so that a recall finds it.
            if inode.dir.is_some() || node.attr.nlink > 1 {
                drop(leasing.target(&self.namespace, &inode));
            }
        }
        // If an inode stands for one version, any write makes the name refer to a new inode. The
        // name can then be cached only under a lease on the file.
        let holds = cacheable || inode.dir.is_some() || self.namespace.follows();
        let of_name = stamp.of(&dir.current().attr);
        let of_name = if self.leasing.is_version(&inode) { of_name.of(&node.attr) } else { of_name };
        let differs_by_user = self.source.users().acts_for_callers() && self.is_guarded(dir, name);
        if holds
            && !guards.is_uncached()
            && (self.remembers_names() || differs_by_user && self.remembers_guarded_names())
            && let Some(state) = &dir.dir
        {
            state.note_name(name, true);
            state.cache_present(&inode, stamp.asked, of_name.ttl());
        }
        let mut entry = self.entry_out(dir, &inode, cacheable || self.guard_cached_attr(guards, &inode), of_name);
        if !holds || differs_by_user || self.is_close_to_open && inode.dir.is_none() {
            entry.entry_ttl = Duration::ZERO;
        }
        // A recall misses an inode that the kernel has not made yet. For a file, OPEN mends that.
        if self.leasing.strict.is_some() && inode.dir.is_some() && !inode.was_known() {
            entry.attr_ttl = Duration::ZERO;
        }
        if dir.dir.as_ref().is_some_and(|state| state.outdates(stamp)) {
            entry.entry_ttl = Duration::ZERO;
            entry.attr_ttl = Duration::ZERO;
        }
        self.unread.watch(&inode, entry.attr.size, entry.attr_ttl);
        (inode, entry)
    }

    /// Returns whether the inode's cached attributes are still valid. If so, adds the guard of its
    /// lease to `guards`.
    fn guard_cached_attr(&self, guards: &RequestGuards, inode: &Inode) -> bool {
        if guards.is_uncached() || !inode.is_fresh() {
            return false;
        }
        self.leasing.guard_if_held(inode).map(|own| guards.keep_with(own)).is_some()
    }

    fn entry_out(&self, dir: &Inode, inode: &Inode, cacheable: bool, stamp: Stamp) -> EntryOut {
        let (attr, attr_ttl) = self.attr_and_ttl(inode, stamp.remaining());
        let attr_ttl = if cacheable { attr_ttl } else { Duration::ZERO };
        EntryOut { node: inode.id, attr, entry_ttl: self.name_ttl(dir, stamp), attr_ttl }
    }

    /// Returns how long the kernel may cache a name. `inodes/known.rs` explains the cases.
    fn name_ttl(&self, dir: &Inode, stamp: Stamp) -> Duration {
        if self.kernel.can_expire_names_in(dir) {
            return stamp.remaining();
        }
        let short = stamp.remaining().min(FALLBACK_NAME_TTL);
        if self.leasing.strict.is_none() {
            return short;
        }
        let is_old_kernel = self.kernel.notifier().is_some() && !self.kernel.can_expire_names();
        let can_wait = is_old_kernel && self.leasing.of_reader().is_some();
        if can_wait && dir.dir.as_ref().is_some_and(|state| state.try_renew(short)) { short } else { Duration::ZERO }
    }

    /// Returns the `lifetime` for a name that the kernel may know already, or else zero.
    fn renew_name(&self, dir: &DirState, lifetime: Duration, stamp: Stamp) -> Duration {
        if lifetime.is_zero() {
            return lifetime;
        }
        // This comes first, so that a refresh waits for the reply or outdates it.
        if self.leasing.strict.is_none() {
            dir.note_renewal();
        } else if !dir.try_renew(Duration::ZERO) {
            return Duration::ZERO;
        }
        if dir.outdates(stamp) { Duration::ZERO } else { lifetime }
    }

    /// Returns whether lookups use individually cached names. Sources whose listings are shared
    /// between mounts use the listings instead.
    fn remembers_names(&self) -> bool {
        self.leasing.strict.is_some() && !self.source.shared_listing()
    }

    /// Returns whether the names that the kernel must not cache are cached here, even without a
    /// lease. Each use of such a file would otherwise cost a round trip.
    fn remembers_guarded_names(&self) -> bool {
        self.source.users().limits_root() && self.source.users().has_server()
    }

    /// Answers a lookup from the names cached in `dir`. The caller must hold the returned guards
    /// until the reply is written.
    pub(crate) fn lookup_cached(&self, dir: &Arc<Inode>, name: &Bytes) -> Option<(EntryOut, Option<RequestGuards>)> {
        if !self.remembers_names() && !self.remembers_guarded_names() {
            return None;
        }
        let is_ready = |inode: &Inode| {
            // Without a lease, the lookup of one hard link must not vouch for another.
            (self.remembers_names() || inode.is_fresh() && inode.dentries().len() == 1)
                && (inode.kind != FileKind::Symlink || !self.lacks_target(&inode.current().node()))
        };
        if let Some(inode) = self.namespace.find_known(dir, name, self.ttl, is_ready) {
            let guards = self.leasing.guard_if_held(&inode);
            let stamp = inode.current().stamp;
            let entry = self.entry_out(dir, &inode, guards.is_some(), stamp);
            let differs_by_user = self.source.users().acts_for_callers() && self.is_guarded(dir, name);
            let entry_ttl = match &dir.dir {
                Some(state) if self.leasing.of_reader().is_some() && guards.is_some() && !differs_by_user => {
                    self.renew_name(state, entry.entry_ttl.min(state.names_remaining()), stamp)
                }
                Some(state) if inode.dir.is_some() && self.lends_names() => {
                    self.lend_name(state, state.names_remaining())
                }
                _ => Duration::ZERO,
            };
            return Some((EntryOut { entry_ttl, ..entry }, guards));
        }
        // A mount that is making one file after another would otherwise wait twice for each.
        let must_ask = self.leasing.asks_at_open && !self.directories.is_filling();
        (!must_ask && self.is_known_absent(dir, name)).then(|| (EntryOut::default(), None))
    }

    /// Returns whether `name` is cached as absent under the lease on `dir`.
    pub(crate) fn is_known_absent(&self, dir: &Inode, name: &[u8]) -> bool {
        let Some(state) = &dir.dir else { return false };
        if !self.remembers_names() {
            return false;
        }
        let is_valid = name.len() <= libc::NAME_MAX as usize;
        state.is_absent(name, self.ttl) || is_valid && state.lacks(Some(name)) && self.directories.is_filling()
    }

    /// Returns whether `name` is cached under the lease on `dir` as `holder`, or else as absent.
    pub(crate) fn is_known_holder(&self, dir: &Inode, name: &[u8], holder: Option<&Inode>) -> bool {
        let Some(holder) = holder else { return self.is_known_absent(dir, name) };
        dir.dir.as_ref().is_some_and(|state| state.is_known(holder, self.ttl))
    }

    /// Returns the attributes for the kernel and how long it may cache them. On a read-only mount,
    /// `dir_ttl` applies to directories and to everything in an object store.
    fn attr_and_ttl(&self, inode: &Inode, dir_ttl: Duration) -> (NodeAttr, Duration) {
        inode.tell_owner();
        let now = inode.current();
        let ttl = match (self.namespace.follows(), inode.kind) {
            // Other mounts' writes can outdate the size of a file that several mounts use, or that
            // is read with direct I/O. The kernel must not cache that size.
            (true, FileKind::File) if self.files.is_read_directly(inode.id) || self.leasing.is_contended(inode) => {
                Duration::ZERO
            }
            (true, _) => now.stamp.remaining(),
            // An object's attributes can change while its version stays the same.
            (false, _) if self.source.shared_listing() && self.leasing.needs_name_check(inode) => Duration::ZERO,
            (false, _) if self.may_grow(inode) => now.stamp.remaining(),
            (false, _) if self.source.shared_listing() => dir_ttl,
            (false, FileKind::Directory) if self.leasing.strict.is_some() => now.stamp.remaining(),
            (false, FileKind::Directory) => dir_ttl.min(self.leasing.usual.stamp().of(&now.attr).ttl()),
            (false, _) => FILE_ATTR_TTL,
        };
        match self.dir_times(inode, &now.attr) {
            Some((attr, valid)) => (self.node_attr(inode, &attr), ttl.min(valid)),
            None => (self.node_attr(inode, &now.attr), ttl),
        }
    }

    /// Builds the reply to a lookup. The caller must commit the failover journal before sending it.
    pub(crate) fn lookup_reply(
        &self,
        guards: &RequestGuards,
        dir: &Arc<Inode>,
        name: &Bytes,
        found: LookupResult,
    ) -> EntryOut {
        match found.node {
            Some(node) => {
                let (inode, mut entry) = self.entry(guards, dir, name, &node, found.stamp);
                if let Some(state) = &dir.dir
                    && inode.was_known()
                {
                    let may_lend = inode.dir.is_some() && self.lends_names() && !guards.is_uncached();
                    entry.entry_ttl = if may_lend && !state.outdates(found.stamp) {
                        self.lend_name(state, found.stamp.of(&dir.current().attr).remaining())
                    } else {
                        self.renew_name(state, entry.entry_ttl, found.stamp)
                    };
                }
                entry
            }
            None => {
                let stamp = found.stamp.of(&dir.current().attr);
                // A successor could not take the absence back when it moves to a newer snapshot.
                let kernels = if self.source.is_index() { Duration::ZERO } else { self.name_ttl(dir, stamp) };
                let asked = stamp.asked;
                let ours = stamp.ttl();
                let may_cache = !guards.is_uncached() && !self.is_close_to_open;
                let entry_ttl = match &dir.dir {
                    Some(names) if may_cache => names.cache_absent(name, asked, ours, kernels),
                    _ => Duration::ZERO,
                };
                if !entry_ttl.is_zero() {
                    self.namespace.record_absent(dir, name);
                }
                EntryOut { entry_ttl, ..EntryOut::default() }
            }
        }
    }

    /// Returns whether the inode is a live file of a read-only mount (see `data/versions.rs`).
    pub(crate) fn may_grow(&self, inode: &Inode) -> bool {
        !self.namespace.follows() && inode.kind == FileKind::File && !self.source.is_index()
    }

    /// Returns whether GETATTR can be answered without a request to the origin.
    pub(crate) fn attr_is_known(&self, inode: &Inode) -> bool {
        self.has_stored_attr(inode)
            && !self.is_expired_root(inode)
            && !self.needs_comparing(inode)
            && !self.kernel.may_lose_size(inode)
    }

    /// Returns whether `inode` is the root of a read-only mount, and its mode or owner may have
    /// changed. Lookups renew those of other directories.
    fn is_expired_root(&self, inode: &Inode) -> bool {
        let keeps_rights = self.source.shared_listing() && self.source.has_acls();
        inode.id == ROOT_ID && !self.namespace.follows() && keeps_rights && !inode.is_fresh()
    }

    /// Fetches the root's attributes again. Every path leads through the root, so it keeps the old
    /// ones for another TTL if the store does not answer.
    async fn renew_root(&self, root: &Inode, stamp: Stamp) {
        let fetched = tokio::time::timeout(STAT_TIMEOUT, self.source.getattr(&root.locator())).await;
        match fetched {
            Ok(Ok(node)) => root.set_attr(node.attr, stamp),
            _ => root.set_attr(root.attr(), stamp),
        }
    }

    /// Returns whether the cached copy of the origin's attributes is complete and valid.
    fn has_stored_attr(&self, inode: &Inode) -> bool {
        if self.namespace.follows() {
            return inode.is_fresh();
        }
        // One version of a file never changes, but a NAS directory can.
        if inode.kind != FileKind::Directory {
            return true;
        }
        if !self.source.shared_listing() {
            return self.leasing.strict.is_some() && inode.is_fresh();
        }
        // A directory in an object store has all its attributes after a lookup. The root is never
        // looked up, so its attributes may still be partial.
        !inode.current().attr.partial
    }

    pub(crate) async fn getattr(&self, inode: &Arc<Inode>) -> Result<(AttrOut, RequestGuards)> {
        if let Some(attr) = self.peek_attr(inode).await? {
            return Ok((AttrOut { attr, ttl: Duration::ZERO }, RequestGuards::none()));
        }
        let guards = tokio::select! {
            biased;
            guards = self.guard_without_pages(inode) => guards,
            attr = self.attributes_without_lease(inode) => return Ok((attr, RequestGuards::none())),
        };
        let guards = match guards {
            Ok(guards) if self.leasing.strict.is_none() && self.namespace.follows() && !inode.is_fresh() => {
                self.refresh(inode, guards.freshness).await.map(|()| guards)
            }
            guards => guards,
        };
        let guards = match guards {
            // Another client removed the file after the lookup. Report a link count of zero, as
            // other file systems do for an unlinked file.
            Err(e)
                if is_gone(&e)
                    && (self.leasing.strict.is_some() || self.files.is_open(inode.id))
                    && inode.id != ROOT_ID
                    && inode.current().version != PEEKED =>
            {
                if self.leasing.strict.is_none() {
                    self.give_up_name(inode);
                }
                let attr = Attr { nlink: 0, ..inode.attr() };
                let gone = AttrOut { attr: self.node_attr(inode, &attr), ttl: Duration::ZERO };
                return Ok((gone, RequestGuards::none()));
            }
            guards => guards?,
        };
        if !self.namespace.follows() && !self.has_stored_attr(inode) {
            let stamp = guards.freshness.stamp();
            let fresh = self.source.getattr(&inode.locator()).await?;
            if fresh.attr.kind == FileKind::Directory {
                inode.set_attr(fresh.attr, stamp);
            }
        } else if self.is_expired_root(inode) {
            self.renew_root(inode, guards.freshness.stamp()).await;
        }
        self.compare_names(inode, &guards).await;
        if self.kernel.may_lose_size(inode) {
            self.kernel.push_size(inode).await;
        }
        Ok((self.attr_out(inode, &guards), guards))
    }

    pub(crate) fn attr_out(&self, inode: &Inode, guards: &RequestGuards) -> AttrOut {
        let (attr, ttl) = self.attr_and_ttl(inode, self.ttl);
        let ttl = if guards.is_uncached() { Duration::ZERO } else { ttl };
        self.unread.watch(inode, attr.size, ttl);
        AttrOut { attr, ttl }
    }

    /// Returns the attributes of a bucket's directory whose lease is slow to come, because `ls -l`
    /// must not wait for another mount's rename. No mount stages changes to a directory, so the
    /// store is up to date. Never returns for other inodes, or if the store has no answer.
    pub(crate) async fn attributes_without_lease(&self, inode: &Inode) -> AttrOut {
        if self.leasing.strict.is_some() && inode.dir.is_some() && self.source.shared_listing() {
            tokio::time::sleep(STAT_PATIENCE).await;
            if let Ok(node) = self.source.getattr(&inode.locator()).await {
                if let Some(overlay) = &self.writes.overlay {
                    overlay.forget_attributes(&node);
                }
                let attr = self.dir_times(inode, &node.attr).map_or(node.attr, |(attr, _)| attr);
                return AttrOut { attr: self.node_attr(inode, &attr), ttl: Duration::ZERO };
            }
        }
        std::future::pending().await
    }

    /// Returns an ESTALE error, which makes the kernel repeat its lookup and retry once. `guards`
    /// are held briefly, so that no other mount changes `dir` before the retry.
    pub(crate) fn retry_lookup(&self, dir: &Inode, guards: RequestGuards) -> Error {
        self.invalidate(dir, Outdated::Names);
        self.tasks.spawn(async move {
            tokio::time::sleep(RELOOKUP_GRACE).await;
            drop(guards);
        });
        Error::new(Kind::Stale, "the file has changed at the origin since it was looked up")
    }

    /// Verifies that the kernel based its permission check on the current name, owner and mode of
    /// `inode`. Changes made outside EFC or without leases can otherwise go unnoticed for the
    /// `ttl`.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if any of them has changed, which makes the kernel check again.
    pub(crate) async fn check_permissions(&self, inode: &Arc<Inode>, guards: &RequestGuards) -> Result<()> {
        let before = rights(&inode.attr());
        if self.revalidate(inode, guards.freshness).await? && rights(&inode.attr()) == before {
            return Ok(());
        }
        // The kernel retries only once, so a successor must not find the same difference again.
        self.namespace.record_identity(inode);
        self.handover.commit_journal();
        let dir = inode.dentry().map_or_else(|| inode.clone(), |d| d.parent);
        Err(self.retry_lookup(&dir, RequestGuards::none()))
    }

    /// Fetches an inode's attributes from the origin. A new version invalidates the inode's pages.
    pub(crate) async fn refresh(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<()> {
        let was_expired = !inode.is_fresh();
        for _ in 0..VERSIONS_MAX {
            match self.refresh_once(inode, freshness).await? {
                // The fetch raced with a local change, so try again.
                Update::Ignored if !inode.is_fresh() => {}
                Update::Ignored | Update::Superseded | Update::SameVersion => return Ok(()),
                Update::NewVersion if was_expired && self.leasing.strict.is_some() => {
                    // The kernel's attributes have expired too, and the next open drops the pages.
                    // A needless invalidation would make the kernel discard the new size.
                    inode.note_stale_pages();
                    if self.files.is_open(inode.id) && !inode.active().pages.lock().is_empty() {
                        self.kernel.mark_pages_stale(inode);
                    }
                    return Ok(());
                }
                Update::NewVersion => {
                    self.kernel.mark_pages_stale(inode);
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Replaces the placeholder version of a dirty file that has been flushed since. The overlay
    /// has the result of this process's own upload, which is as valid as the inode's attributes.
    pub(crate) async fn resolve_placeholder(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<()> {
        let stamp = inode.current().stamp;
        let stored = if let Some(overlay) = &self.writes.overlay
            && let Some(d) = inode.dentry()
            && stamp.is_fresh()
        {
            overlay.find_overlay(&d.parent.locator(), &d.name, stamp.asked).flatten()
        } else {
            None
        };
        let is_same = |node: &Node| {
            inode.compare(node).is_proven_same_file() && !self.writes.changes.is_placeholder(&node.version)
        };
        match stored.filter(is_same).map(|n| self.namespace.refresh(inode, &n, freshness.stamp().limited_by(stamp))) {
            Some(Update::NewVersion) => self.kernel.mark_pages_stale(inode),
            _ => self.refresh(inode, freshness).await?,
        }
        Ok(())
    }

    async fn refresh_once(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<Update> {
        let stamp = freshness.stamp();
        let leased = inode.dentry();
        let placed =
            if self.leasing.needs_name_check(inode) { self.verify_name(inode, freshness).await? } else { None };
        let open = self.files.any(inode.id);
        let node = match (placed, self.files.direct(inode)) {
            (_, Some(file)) => file.attr().await?,
            (Some(node), None) => node,
            (None, None) => match self.source.getattr(&inode.locator()).await {
                Ok(node) if !inode.may_follow(&node) => match self.files.any(inode.id) {
                    Some(file) => file.attr().await?,
                    None => return Err(Error::new(Kind::Stale, "the file has been replaced by another file")),
                },
                Err(e) if is_gone(&e) => match self.files.any(inode.id) {
                    // Another client removed the file, but it is still open here.
                    Some(file) => file.attr().await?,
                    None => return Err(e),
                },
                other => other?,
            },
        };
        let stamp = self.unless_moved(inode, leased, stamp);
        // The overlay has cached the reply too, and without a lease no recall would invalidate it.
        if let Some(overlay) = &self.writes.overlay
            && stamp.ttl().is_zero()
        {
            overlay.forget_attributes(&node);
        }
        // An open file has just moved on to `node`, so that reply counts even if it is outdated.
        // That does not hold if the inode has turned into a newer file meanwhile.
        let has_answered = self.files.direct(inode).zip(open).is_some_and(|(now, then)| Arc::ptr_eq(&now, &then));
        let counts = has_answered || !inode.is_outdated(stamp);
        if counts && self.notice_replacement(inode, &node) {
            return Ok(Update::Ignored);
        }
        let has_new_id = !inode.compare(&node).ids_match;
        let update = self.namespace.refresh(inode, &node, stamp);
        if has_new_id && self.files.is_open(inode.id) {
            self.handover.commit_journal();
        }
        Ok(update)
    }

    /// Returns the stamp for a reply about a file that had the name `leased` when it was requested.
    /// The lease on that name does not cover a file that any mount has moved since.
    fn unless_moved(&self, inode: &Inode, leased: Option<Dentry>, stamp: Stamp) -> Stamp {
        let is_moved = || inode.dentry().is_some_and(|now| !leased.is_some_and(|d| d.is(&now.parent, &now.name)));
        if self.leasing.strict.is_some() && (inode.is_lost() || inode.dir.is_none() && is_moved()) {
            inode.set_name_verified(false);
            return stamp.expired();
        }
        stamp
    }

    /// Looks up a file by its known name, and returns `None` if it is no longer there. The file's
    /// lease depends on that name, and another client may have moved it.
    async fn verify_name(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<Option<Node>> {
        let place = || inode.dentry().map(|d| (d.parent.locator(), d.name));
        let found = loop {
            let Some((dir, name)) = place() else { return Ok(None) };
            let there = match self.name_checker(inode).run(self.source.lookup(&dir, &name)).await {
                Ok(node) if inode.may_follow(&node) => break Some(node),
                // A user who cannot reach this name may have the file open, or use another link.
                Err(e)
                    if e.is(Kind::PermissionDenied)
                        && self.source.users().limits_root()
                        && (self.files.is_open(inode.id) || inode.attr().nlink > 1) =>
                {
                    None
                }
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotADirectory) => return Err(e),
                there => there.ok(),
            };
            // This mount may have renamed the file meanwhile.
            drop(inode.active().renaming.lock().await);
            if place() == Some((dir, name)) {
                // The stored locator may be the path of another hard link, which has been removed.
                let linked = there.filter(|node| inode.compare(node).is_proven_same_file());
                break linked.inspect(|node| self.namespace.relocate(inode, node.locator.clone()));
            }
        };
        if Box::pin(self.follow_unless_found(inode, found.as_ref(), freshness)).await {
            return Ok(None);
        }
        match &found {
            Some(_) => inode.set_name_verified(!freshness.ttl.is_zero()),
            // The file was created here and has not been flushed yet.
            None if self.files.direct(inode).is_some_and(|f| self.writes.is_dirty(&*f)) => {}
            None => {
                tracing::debug!(node = inode.id, path = inode.path(), "a file is no longer at its name");
                // A cached listing would give the name back to this inode.
                self.invalidate_path(inode);
                self.namespace.detach_name(inode);
            }
        }
        Ok(found)
    }

    /// Returns as whom to look up a known file. Whoever has opened it could reach it then.
    pub(crate) fn name_checker(&self, inode: &Inode) -> Actor {
        let users = self.source.users();
        if users.limits_root() && self.files.is_open(inode.id) {
            self.files.opener(inode.id)
        } else {
            users.housekeeper()
        }
    }

    /// Refreshes an inode from the origin. Returns false if its name no longer refers to it.
    pub(crate) async fn revalidate(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<bool> {
        if inode.dentry().is_none() || self.writes.quirks.identifies_by_key {
            // The overlay would answer for a directory from its own cache.
            if inode.dir.is_some()
                && let Some(overlay) = &self.writes.overlay
            {
                overlay.forget_attributes(&inode.current().node());
            }
            self.refresh(inode, freshness).await?;
            return Ok(true);
        }
        let stamp = freshness.stamp();
        let leased = inode.dentry();
        let Some(node) = self.verify_name(inode, freshness).await? else { return Ok(false) };
        if self.namespace.refresh(inode, &node, self.unless_moved(inode, leased, stamp)) == Update::NewVersion {
            self.kernel.mark_pages_stale(inode);
        }
        Ok(true)
    }
}
