//! Implements the operations that change names on read-write mounts.
//!
//! Each operation acquires its lease guards and applies the change at the origin. It then records
//! the result in the namespace and invalidates the affected listings. A guard keeps a lease from
//! passing to another mount, so the operation returns its guards for the caller to hold until the
//! reply is written.
//!
//! The kernel resends unanswered requests when a new mount process takes over. A [`TrackedRequest`]
//! is *in doubt* if the previous process may already have applied it. Such a request skips any
//! check that would fail if the first attempt had succeeded.

use super::defer::{Deferrals, Outcome};
use super::kinds::check_kind;
use super::quota::{ONE_FILE, Quota};
use super::removed::{SillyDirs, remove_silly_renamed};
use crate::inodes::{Inode, Namespace};
use crate::ops::data::io::FileIo;
use crate::ops::data::locks::Locks;
use crate::ops::data::open::{OpenFiles, Opening};
use crate::ops::data::pages::KernelView;
use crate::ops::data::uploads::WritePath;
use crate::ops::leases::freshness::{Leasing, RequestGuards};
use crate::ops::meta::Metadata;
use crate::ops::meta::directory::{Directories, LookupResult};
use crate::ops::meta::invalidate::Outdated;
use crate::ops::takeover::failover::{Handover, TrackedRequest};
use crate::ops::takeover::recovery::Recovery;
use crate::pending::{Ahead, Rename, Replaces};
use crate::read::source::DataSource;
use crate::validity::Stamp;
use crate::{CreateOut, EntryOut};
use bytes::Bytes;
use efc_backend::tree::{DynTree, NewKind, NewNode, RenameMode};
use efc_common::acl::Acls;
use efc_common::amount::Amount;
use efc_common::lease::{FileKey, LeaseSpec};
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Error, Kind, Result};
use efc_proto::state::attempt;
use futures::future::OptionFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::OnceCell;

/// A name in a directory.
pub(crate) struct NameInDir {
    pub(crate) dir: Arc<Inode>,
    pub(crate) name: Bytes,
}

/// Changes names and attributes.
pub(crate) struct Edits {
    /// Set once the mounted directory of a bucket has been found or created.
    pub(crate) root_exists: OnceCell<()>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) directories: Arc<Directories>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) quota: Arc<Quota>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) meta: Arc<Metadata>,
    pub(crate) silly: Arc<SillyDirs>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) io: Arc<FileIo>,
    pub(crate) deferrals: Arc<Deferrals>,
}

impl Edits {
    /// Adds a newly created or found node to the namespace and builds its entry for the kernel.
    pub(super) fn add_entry(
        &self,
        guards: &RequestGuards,
        at: &NameInDir,
        node: &Node,
        stamp: Stamp,
    ) -> (Arc<Inode>, EntryOut) {
        if let Some(state) = &at.dir.dir {
            state.created(&at.name);
        }
        self.meta.entry(guards, &at.dir, &at.name, node, stamp)
    }

    /// Updates what is cached about a directory after the origin has answered a change of names.
    pub(super) fn dir_changed<T>(&self, dir: &Arc<Inode>, outcome: &Result<T>, guards: &RequestGuards) {
        self.deferrals.dir_changed(dir, Outcome::of(outcome, false), guards.freshness.ttl);
    }

    /// Handles MKNOD, MKDIR and SYMLINK.
    pub(crate) async fn create_node(
        &self,
        at: NameInDir,
        mut new: NewNode,
        umask: u32,
        request: TrackedRequest,
    ) -> Result<(EntryOut, RequestGuards)> {
        self.check_new_name(&at)?;
        match new.kind {
            NewKind::Symlink(_) => self.writes.upload_ahead(Ahead::All, Some((&at.dir, &at.name))).await?,
            _ => self.writes.upload_ahead(Ahead::Large, None).await?,
        }
        if new.kind != NewKind::Directory {
            self.meta.await_closed_elsewhere(&at.dir).await?;
        }
        self.ensure_root(&at.dir).await?;
        let guards = self.guard_new_name(&at).await?;
        self.reveal_draft(&at, &guards).await?;
        let found = self.look_up_before_change(&at, &guards, &request).await?;
        let is_taken = match &found {
            Some(found) => found.node.is_some(),
            None => !request.is_in_doubt() && self.object_exists(&at, &guards).await?,
        };
        if is_taken {
            return Err(self.refuse(&at, already_exists()));
        }
        // A new directory is known to be empty for as long as this mount holds its lease.
        let mut own = match self.writes.tree()?.child(&at.dir.locator(), &at.name) {
            Some(key) if found.is_some() && new.kind == NewKind::Directory => self.leasing.guard_if_quick(&key).await,
            _ => None,
        };
        let acls = self.meta.inherit(&at.dir, &mut new, umask, &guards).await?;
        let reservation = self.quota.reserve_entry(&at.dir).await?;
        let tree = request.begin(&self.handover, None)?;
        self.directories.will_change(&at.dir, Some(&at.name));
        let made = guards.while_valid(tree.create(&at.dir.locator(), &at.name, &new)).await;
        self.dir_changed(&at.dir, &made, &guards);
        let mut node = made?;
        reservation.commit(ONE_FILE);
        // A new object is normally uploaded on close, but MKNOD does not open the file.
        if new.kind == NewKind::File
            && let Some(file) = self.writes.changes.open_unflushed(&node).await?
        {
            node = guards.while_valid(file.sync(false)).await?;
        }
        // Nobody can have found a directory on a NAS while we hold the lease of its parent.
        if new.kind == NewKind::Directory && !self.source.path_locators() && !request.is_in_doubt() {
            own = self.leasing.guard_if_quick(&node.locator).await;
        }
        let stamp = own.as_ref().unwrap_or(&guards).freshness.stamp();
        let (inode, entry) = self.add_entry(&guards, &at, &node, stamp);
        if inode.kind == FileKind::Symlink && self.source.path_locators() && !self.writes.quirks.has_exact_versions {
            // If another mount replaces this symlink within one tick of the clock, the new one can
            // get the same file id and look unchanged. Record a change, so that a recall waits for
            // the next tick.
            inode.begin_change().finish(node.clone(), guards.freshness.ttl);
        }
        let is_leased = own.is_some() || inode.dir.is_none() || self.leasing.strict.is_none();
        self.meta.acls.insert(&node, is_leased.then_some(inode.id), acls, stamp);
        if let Some(own) = own {
            found.inspect(|absent| self.directories.created(&at.dir, absent.stamp, &inode, node.locator, stamp));
            self.directories.made_empty(&inode, own.freshness);
            guards.keep_with(own);
        }
        Ok((entry, guards))
    }

    /// Returns whether a name must be looked up before it is created or removed.
    ///
    /// An object store cannot report EEXIST or ENOENT here. It sees a new file only on close, and
    /// does not say whether a deleted object existed. A lookup fills that gap, but is reliable only
    /// while a lease keeps other mounts from changing the name.
    pub(crate) fn needs_lookup_first(&self) -> bool {
        self.leasing.strict.is_some() && self.writes.quirks.ignores_name_conflicts
    }

    /// Returns what a rename to `at` replaces. The caller holds the lease of its directory.
    fn replaced_at(&self, at: &NameInDir) -> Replaces {
        match self.needs_lookup_first().then(|| self.directories.find_cached(&at.dir, &at.name)) {
            None => Replaces::Anything,
            Some(Some(LookupResult { node: None, .. })) => Replaces::Nothing,
            Some(_) => Replaces::Current,
        }
    }

    /// Forgets that a name is absent, if this mount's request for its lease has just published
    /// another mount's draft. No listing shows a draft, and no recall tells of that publication.
    pub(super) async fn reveal_draft(&self, at: &NameInDir, guards: &RequestGuards) -> Result<()> {
        let Some(leasing) = self.leasing.strict.as_ref().filter(|_| self.needs_lookup_first()) else { return Ok(()) };
        let cached = self.directories.find_cached(&at.dir, &at.name);
        let Some(absent) = cached.filter(|found| found.node.is_none()) else { return Ok(()) };
        let lease = LeaseSpec::read_file(leasing.dir(&self.namespace, &at.dir)?, FileKey::new(at.name.clone())?);
        if leasing.leases.try_guard_since(&lease, absent.stamp.grants).is_some() {
            return Ok(());
        }
        if self.directories.find_at_origin(&at.dir, &at.name, guards.freshness).await?.node.is_some() {
            self.meta.invalidate(&at.dir, Outdated::Names);
        }
        Ok(())
    }

    /// Looks a name up before it is changed, if that is necessary.
    async fn look_up_before_change(
        &self,
        at: &NameInDir,
        guards: &RequestGuards,
        request: &TrackedRequest,
    ) -> Result<Option<LookupResult>> {
        if request.is_in_doubt() || !self.needs_lookup_first() {
            return Ok(None);
        }
        self.directories.find(&at.dir, &at.name, guards.freshness).await.map(Some)
    }

    /// Returns whether an object store already has the name that is about to be created. Other
    /// origins detect the conflict themselves.
    ///
    /// Without leases, this bypasses the cache, which may be as old as the `ttl`. Another client's
    /// file must not be mistaken for a new one.
    pub(super) async fn object_exists(&self, at: &NameInDir, guards: &RequestGuards) -> Result<bool> {
        if self.needs_lookup_first() {
            return Ok(self.directories.find(&at.dir, &at.name, guards.freshness).await?.node.is_some());
        }
        if !self.writes.quirks.ignores_name_conflicts {
            return Ok(false);
        }
        match self.source.lookup(&at.dir.locator(), &at.name).await {
            Err(e) if e.is(Kind::NotFound) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Handles CREATE, which creates a file and opens it.
    ///
    /// The kernel sends CREATE when it assumes that the name is free, and does not check the
    /// permissions of the returned file. An existing file must therefore not be opened here.
    /// Returning ESTALE makes the kernel look the name up, check permissions and open the file
    /// normally.
    pub(crate) async fn create(
        &self,
        at: NameInDir,
        mut new: NewNode,
        umask: u32,
        how: Opening,
        request: TrackedRequest,
    ) -> Result<(CreateOut, RequestGuards)> {
        self.check_new_name(&at)?;
        if !how.writes() {
            // The file stays empty, so it is a marker.
            self.meta.await_closed_elsewhere(&at.dir).await?;
        }
        self.ensure_root(&at.dir).await?;
        let guards = self.guard_create(&at).await?;
        self.reveal_draft(&at, &guards).await?;
        let must_be_new = how.flags & libc::O_EXCL != 0;
        let sure = !(request.is_in_doubt() && must_be_new);
        let is_taken = sure && self.object_exists(&at, &guards).await?;
        let acls = self.meta.inherit(&at.dir, &mut new, umask, &guards).await?;
        let reservation = self.quota.reserve_entry(&at.dir).await?;
        let tree = request.begin(&self.handover, None)?;
        let may_defer =
            !request.is_in_doubt() && acls == Acls::default() && self.meta.is_known_absent(&at.dir, &at.name);
        self.directories.will_change(&at.dir, Some(&at.name));
        let made = match is_taken {
            true => Err(already_exists()),
            false => guards.while_valid(self.deferrals.create(&tree, &at, &new, may_defer)).await,
        };
        self.deferrals.dir_changed(&at.dir, Outcome::of(&made, matches!(made, Ok((_, true)))), guards.freshness.ttl);
        if made.is_ok() {
            reservation.commit(ONE_FILE);
        }
        let mut node = match made {
            Err(e) if e.is(Kind::AlreadyExists) && !must_be_new => {
                let there = match request.is_in_doubt() {
                    true => Some(self.source.lookup(&at.dir.locator(), &at.name).await?),
                    false => None,
                };
                match there.filter(|node| matches_new_file(node, &new)) {
                    Some(node) => node,
                    None => return Err(self.meta.retry_lookup(&at.dir, guards)),
                }
            }
            other => other?.0,
        };
        if node.attr.kind != FileKind::File {
            return Err(already_exists());
        }
        // The creator gets the requested access even if the new file's mode forbids it.
        let write = how.writes();
        let file = tree.open(&node.locator, write).await?;
        if how.appends() {
            file.expect_appends(true).await;
        }
        if !write && let Some(made) = file.close().await? {
            // A read-only handle does not flush when it is closed, so the call above flushed the
            // new file right away.
            node = made;
        }
        let (inode, mut entry) = self.add_entry(&guards, &at, &node, guards.freshness.stamp());
        self.meta.acls.insert(&node, Some(inode.id), acls, guards.freshness.stamp());
        let how = Opening { direct: self.kernel.is_direct(&inode, how, false), ..how };
        if how.reads_directly() {
            entry.attr_ttl = Duration::ZERO;
        }
        let file = self.files.share(inode.id, write).unwrap_or(file);
        Ok((CreateOut { entry, open: self.io.register_handle(&inode, how, file) }, guards))
    }

    /// Runs [`Metadata::check_permissions`] on a sticky directory and its entry, if the mount has
    /// no leases. The right to remove or replace the entry depends on the owners of both.
    async fn check_sticky(&self, at: &NameInDir, guards: &RequestGuards) -> Result<()> {
        if self.leasing.strict.is_some() || at.dir.attr().mode.is_none_or(|mode| mode & libc::S_ISVTX == 0) {
            return Ok(());
        }
        self.meta.check_permissions(&at.dir, guards).await?;
        match self.namespace.child(&at.dir, &at.name) {
            Some(inode) => self.meta.check_permissions(&inode, guards).await,
            None => Ok(()),
        }
    }

    /// Handles UNLINK and RMDIR.
    pub(crate) async fn remove(
        &self,
        at: NameInDir,
        directory: bool,
        request: TrackedRequest,
    ) -> Result<((), RequestGuards)> {
        self.writes.upload_ahead(Ahead::Large, Some((&at.dir, &at.name))).await?;
        self.meta.await_closed_elsewhere(&at.dir).await?;
        let (guards, is_known) =
            if directory { self.guard_rmdir(&at).await? } else { (self.guard_unlink(&at).await?, true) };
        let found = self.look_up_before_change(&at, &guards, &request).await?;
        if found.as_ref().is_some_and(|found| found.node.is_none()) {
            return Err(Error::new(Kind::NotFound, "the name no longer exists"));
        }
        check_kind(found.as_ref().and_then(|found| found.node.as_ref()), directory)?;
        if !request.is_in_doubt() {
            self.check_sticky(&at, &guards).await?;
        }
        if directory {
            self.quota.check_no_volume(&at)?;
        }
        let freed = self.quota.freed_usage_at(&at);
        let _no_opens = self.hold_up_opens(&at, &guards).await?;
        let known = self.namespace.child(&at.dir, &at.name);
        let open = known.as_ref().filter(|i| !directory && self.files.is_open(i.id));
        if let Some(inode) = open {
            self.handover.keep_file(inode.id);
        }
        let tree = request.begin(&self.handover, None)?;
        self.directories.will_change(&at.dir, None);
        let found = found.and_then(|found| found.node);
        let offer = self.deferrals.remove(&at, directory, found.as_ref(), is_known && !request.is_in_doubt());
        let is_deferred = guards.while_valid(offer).await?;
        let removed = match open {
            _ if is_deferred => Ok(()),
            _ if directory => guards.while_valid(self.remove_dir(&tree, &at)).await,
            Some(inode) if !tree.keeps_removed() && self.silly.may_be_last_name(inode).await => {
                self.source.users().housekeeper().run(self.silly.silly_rename(&tree, &guards, &at, inode)).await
            }
            _ => guards.while_valid(tree.remove(&at.dir.locator(), &at.name, directory)).await,
        };
        let removed = match removed {
            Err(e) if directory && e.is(Kind::NotEmpty) && self.writes.needs_silly_rename() => {
                match self.source.users().housekeeper().run(self.silly.clear_hidden(&tree, &at)).await {
                    Ok(true) => guards.while_valid(tree.remove(&at.dir.locator(), &at.name, directory)).await,
                    _ => Err(e),
                }
            }
            other => other,
        };
        self.deferrals.dir_changed(&at.dir, Outcome::of(&removed, is_deferred), guards.freshness.ttl);
        if let Some(now) = Some(at.dir.current()).filter(|now| is_deferred && directory && now.attr.nlink > 2) {
            at.dir.set_attr(Attr { nlink: now.attr.nlink - 1, ..now.attr.clone() }, now.stamp);
        }
        match removed {
            // The previous mount process already moved the open file to a hidden name (a silly
            // rename).
            Err(e) if e.is(Kind::NotFound) && request.is_in_doubt() => {}
            Err(e) if e.is(Kind::Stale) && self.directories.is_removed(&at.dir).await => {
                return Err(Error::new(Kind::NotFound, "another client has removed the directory").caused_by(e));
            }
            other => other?,
        }
        self.quota.credit_removal(&at.dir, freed);
        if let Some(state) = &at.dir.dir {
            state.note_name(&at.name, false);
        }
        let gone = self.namespace.removed(&at.dir, &at.name, |dir, name| tree.child(dir, name));
        if let Some(inode) = gone {
            // The link count and ctime have changed, and so may the lease key of a hard link. For a
            // directory, invalidate only the attributes. `Identity` would also invalidate the
            // listings of its siblings.
            self.meta.invalidate(&inode, if directory { Outdated::Attributes } else { Outdated::Identity });
            self.outdate_links(&inode);
        }
        Ok(((), guards))
    }

    /// Makes the inode ignore attributes that were fetched before now. A cached listing with
    /// another hard link to the file would otherwise restore the old link count.
    fn outdate_links(&self, inode: &Arc<Inode>) {
        if inode.dir.is_none() && inode.attr().nlink > 1 {
            drop(inode.begin_change());
        }
    }

    /// Handles RENAME.
    pub(crate) async fn rename(
        &self,
        from: NameInDir,
        to: NameInDir,
        mode: RenameMode,
        expected: Option<Bytes>,
        request: TrackedRequest,
    ) -> Result<((), RequestGuards)> {
        self.check_new_name(&to)?;
        self.writes.upload_ahead(Ahead::All, Some((&from.dir, &from.name))).await?;
        self.meta.await_closed_elsewhere(&to.dir).await?;
        if let Some(former) = self.recovery.was_renamed(&request) {
            let guards = self.guard_rename(&from, &to).await?;
            self.directories.will_change(&to.dir, Some(&to.name));
            self.dir_changed(&from.dir, &Ok(()), &RequestGuards::none());
            self.dir_changed(&to.dir, &Ok(()), &RequestGuards::none());
            if let Some((former, moved)) = former.zip(self.namespace.child(&to.dir, &to.name)) {
                self.send_rename_hint(former, moved.locator(), &to.dir, &to.name).await;
            }
            return Ok(((), guards));
        }
        self.quota.check_one_volume(&from, &to)?;
        let _prepared = self.prepare_rename(&from, &to).await;
        let (guards, has_parents) = match self.guard_subtrees(&from, &to).await? {
            Some(guards) => (guards, false),
            None => (self.guard_rename(&from, &to).await?, true),
        };
        let claim = if has_parents { None } else { self.claim_name(&to).await };
        self.reveal_draft(&to, &guards).await?;
        self.check_version(&to, expected).await?;
        let replaced = if mode == RenameMode::Replace { self.quota.freed_usage_at(&to) } else { Amount::ZERO };
        if !request.is_in_doubt() {
            self.check_sticky(&from, &guards).await?;
            self.check_sticky(&to, &guards).await?;
            self.check_rename_kinds(&from, &to, mode, &guards, has_parents).await?;
        }
        let from_dir = from.dir.locator();
        let to_dir = to.dir.locator();
        let no_opens = self.hold_up_opens(&to, &guards).await?;
        let target = self.namespace.child(&to.dir, &to.name);
        if mode == RenameMode::Replace
            && let Some(t) = &target
        {
            self.handover.keep_file(t.id);
        }
        let moved = self.namespace.child(&from.dir, &from.name).filter(|i| i.dir.is_some()).map(|i| i.locator());
        let to_hint = moved.clone().or_else(|| self.file_open_elsewhere(&from));
        let tree = self.begin_rename(&request, &from, &to, mode)?;
        // The receivers of a rename hint confirm it at the origin, so such a rename must be there
        // before the hint is sent.
        let may_defer = !request.is_in_doubt() && to_hint.is_none();
        let deferred = guards.while_valid(self.deferrals.rename(&from, &to, mode, may_defer)).await?;
        self.directories.will_change(&from.dir, None);
        self.directories.will_change(&to.dir, Some(&to.name));
        let kept = match &target {
            Some(t)
                if mode == RenameMode::Replace
                    && deferred.is_none()
                    && !tree.keeps_removed()
                    && self.files.is_open(t.id) =>
            {
                self.source.users().housekeeper().run(self.silly.keep_replaced(&tree, &guards, t, &to_dir)).await?
            }
            _ => None,
        };
        let enter = |node: &Node| {
            // Do this first, so that a lookup in flight cannot cache the old name again.
            match deferred {
                Some(_) => self.deferrals.dir_changed(&from.dir, Outcome::Deferred, guards.freshness.ttl),
                None => self.meta.invalidate(&from.dir, Outdated::OwnChange { failed: false }),
            }
            if let Some(state) = &to.dir.dir {
                state.created(&to.name);
            }
            if mode != RenameMode::Exchange {
                if let Some(state) = &from.dir.dir {
                    state.note_name(&from.name, false);
                }
                self.meta.renamed((&from.dir, &from.name), (&to.dir, &to.name), node);
            }
        };
        let is_dir = moved.is_some();
        let is_in_doubt = request.is_in_doubt();
        let replaces = self.replaced_at(&to);
        let old = (&from_dir, &from.name[..]);
        let new = (&to_dir, &to.name[..]);
        let shown = Notify::new();
        let locks = Some(&*self.locks as _);
        let rename = Rename { from: old, to: new, mode, is_dir, is_in_doubt, replaces, shown: Some(&shown), locks };
        let active = self.namespace.child(&from.dir, &from.name).map(|inode| inode.active());
        let renamed = guards.while_valid(async {
            let _renaming = OptionFuture::from(active.as_ref().map(|active| active.renaming.lock())).await;
            match deferred.clone() {
                Some(node) => Ok(node).inspect(enter),
                None => self.writes.changes.rename_then(rename, &enter).await,
            }
        });
        let renamed = Edits::while_claimed(claim, &shown, renamed).await;
        if !has_parents {
            self.add_parent_guards(&guards, &from, &to).await;
        }
        let outcome = Outcome::of(&renamed, deferred.is_some());
        for dir in [&from.dir, &to.dir].into_iter().skip(usize::from(from.dir.id == to.dir.id)) {
            self.deferrals.dir_changed(dir, outcome, guards.freshness.ttl);
        }
        // A bucket may have replaced the target before it failed.
        if renamed.is_err()
            && let Some(t) = &target
        {
            self.meta.invalidate(t, Outdated::Identity);
        }
        let node = match (renamed, kept, &target) {
            (Ok(node), Some(hidden), Some(t)) => {
                self.silly.finish_silly_rename(&tree, t, &hidden, true).await?;
                node
            }
            (Err(e), Some(hidden), Some(t)) => {
                // The rename failed, so the open target does not need the hidden link that
                // `keep_replaced` added. If the removal fails, the link stays until the last close.
                let _ = remove_silly_renamed(&tree, &hidden).await;
                let _ = self.silly.finish_silly_rename(&tree, t, &hidden, false).await;
                return Err(e);
            }
            (outcome, ..) => outcome?,
        };
        drop(no_opens);
        self.quota.credit_removal(&to.dir, replaced);
        if let Some((old, new)) = from.dir.dir.as_ref().zip(to.dir.dir.as_ref())
            && (node.attr.kind == FileKind::Directory || mode == RenameMode::Exchange)
        {
            new.take_lent(old);
            old.take_lent(new);
        }
        if mode == RenameMode::Exchange {
            let back = self.source.lookup(&from_dir, &from.name).await?;
            self.namespace.exchanged((&from.dir, &from.name, back.locator), (&to.dir, &to.name, node.locator.clone()));
            Box::pin(self.forget_moved_tree(&from)).await;
        }
        Box::pin(self.forget_moved_tree(&to)).await;
        if mode != RenameMode::Exchange
            && let Some(moved) = to_hint
            && self.send_rename_hint(moved, node.locator.clone(), &to.dir, &to.name).await
            && !is_dir
        {
            self.await_followers(&from, &guards).await;
        }
        self.invalidate_renamed(target, &to, node, &guards);
        Ok(((), guards))
    }

    /// Invalidates the attributes of a rename's previous target and of the `node` that is now at
    /// `to`.
    fn invalidate_renamed(&self, target: Option<Arc<Inode>>, to: &NameInDir, node: Node, guards: &RequestGuards) {
        if let Some(t) = target {
            self.meta.invalidate(&t, Outdated::Identity);
            self.outdate_links(&t);
        }
        if let Some(moved) = self.namespace.child(&to.dir, &to.name) {
            // A rename updates the ctime, and therefore the version.
            moved.keeping_written(&node, || self.meta.invalidate(&moved, Outdated::Identity));
            let is_object = self.writes.quirks.identifies_by_key && moved.dir.is_none();
            if is_object && !self.files.is_open(moved.id) && moved.current().version == node.version {
                // The rename has just returned all attributes of the object, so cache them.
                moved.begin_change().finish(node, guards.freshness.ttl);
            }
        }
    }

    /// Records a rename attempt for failover and returns the tree to run it on.
    ///
    /// [`Recovery::was_renamed`] detects renames that were complete when this process took over. An
    /// attempt by the previous process can still reach the origin later, so such a request remains
    /// in doubt.
    fn begin_rename(
        &self,
        request: &TrackedRequest,
        from: &NameInDir,
        to: &NameInDir,
        mode: RenameMode,
    ) -> Result<DynTree> {
        let moved = self.namespace.child(&from.dir, &from.name);
        let what = attempt::Rename {
            from: from.dir.id,
            name: from.name.clone(),
            to: to.dir.id,
            new_name: to.name.clone(),
            fileid: moved.map_or(0, |i| i.attr().fileid),
            exchange: mode == RenameMode::Exchange,
        };
        request.begin(&self.handover, Some(attempt::What::Rename(what)))
    }
}

/// Returns whether the previous mount process could have created `node` for the request `new`.
fn matches_new_file(node: &Node, new: &NewNode) -> bool {
    let attr = &node.attr;
    let mode = node.attr.mode.map(|mode| mode & 0o777);
    attr.kind == FileKind::File && attr.size == 0 && attr.uid == Some(new.uid) && mode == Some(new.mode & 0o777)
}

pub(crate) fn already_exists() -> Error {
    Error::new(Kind::AlreadyExists, "the name already exists")
}
