//! Keeps a file of a read-only mount readable when its version is gone (decision 0002).
//!
//! A program has a file open, and another one changes it. Reads that miss the cache now fail at the
//! origin, because they name the former version. Many such changes are harmless: a `chmod`, an
//! append, or a rename.
//!
//! The inode *advances* to the origin's version if `proof.rs` shows that its readers then see one
//! whole file. Otherwise uncached reads get ESTALE. An inode that has advanced gives up its name,
//! so that the next `open` gets a new inode without old pages.

use super::pages::KernelView;
use super::proof::Discovery;
use super::reads::Reads;
use crate::AttrOut;
use crate::errors::{gone, unless_gone};
use crate::inodes::served::{SEGMENT, Witness};
use crate::inodes::{Inode, InodeSnapshot};
use crate::ops::leases::freshness::{LeaseContext, RequestGuards};
use crate::ops::meta::Metadata;
use crate::read::ReadTarget;
use crate::read::activity::ReadCall;
use crate::read::source::DataSource;
use crate::streams::ReadPlan;
use crate::validity::{Freshness, Stamp};
use bytes::Bytes;
use efc_backend::objects::DynObjects;
use efc_backend::tree::DynTree;
use efc_client::peers::FileRef;
use efc_common::id::ContentId;
use efc_common::lease::Mode;
use efc_common::node::{Attr, Node};
use efc_common::{Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::debug;
use xxhash_rust::xxh3::xxh3_64;

/// How often a request starts again because its file has changed once more.
pub(crate) const CHANGES_MAX: usize = 64;
/// How long GETATTR waits for the origin by default. Cached data must outlast an outage.
pub(crate) const STAT_TIMEOUT: Duration = Duration::from_secs(2);
const RECALL_POLL: Duration = Duration::from_millis(5);

/// Serves the files of a read-only mount.
pub(crate) struct Versions {
    /// Reads a NAS without regard to versions. A busy log keeps none for as long as a read takes.
    pub(crate) nas: Option<DynTree>,
    /// Searches a bucket for a renamed file.
    pub(crate) objects: Option<DynObjects>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) meta: Arc<Metadata>,
    pub(crate) reads: Arc<Reads>,
}

impl Versions {
    /// Handles a READ that has to wait. `plan` is that of an attempt which has just missed.
    pub(crate) async fn read<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Arc<Inode>,
        wanted: Range<u64>,
        mut plan: Option<ReadPlan>,
    ) -> Result<R::Data> {
        let active = inode.active();
        let mut _guards = None;
        for attempt in 0..CHANGES_MAX {
            let old = inode.current();
            let range = wanted.start..wanted.end.min(old.attr.size);
            match self.reads.read_cached(call, inode, range.clone(), plan.take()).await {
                Ok(data) if range.is_empty() || inode.note_served(&old, &range) => return Ok(data),
                Err(e) if inode.is_still(&old) && !e.is(Kind::Stale) => return Err(e),
                _ => _guards = None,
            }
            let _alone = active.following.lock().await;
            if !inode.is_still(&old) {
                continue;
            }
            if self.source.is_index() {
                super::snapshots::renew(&self.source, &self.reads.reader, inode).await?;
                continue;
            }
            let how =
                Discovery { is_copy: false, is_at_end: wanted.end >= old.attr.size, is_expected: !inode.is_fresh() };
            self.meta.expire_stale_inode(inode);
            // The lease keeps other mounts from changing the file again before it has been read.
            _guards = Some(self.guard(inode).await?);
            let is_log = attempt > 0 || active.served.lock().is_log;
            if let Some(data) = Box::pin(self.catch_up(inode, &old, how, is_log.then_some(&wanted))).await? {
                return Ok(R::copied(vec![data]));
            }
        }
        gone()
    }

    /// Tries once to advance an inode whose version `old` is gone. If the file has grown, this may
    /// also return the data that is `wanted`.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if another attempt is futile.
    async fn catch_up(
        &self,
        inode: &Arc<Inode>,
        old: &InodeSnapshot,
        how: Discovery,
        wanted: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        let has_failed_before = inode.active().served.lock().missing.is_some();
        if let Some(new) = self.successor(inode, old).await?
            && let Some(data) = unless_gone(self.advance_to(inode, old, new, how, wanted).await)?
        {
            return Ok(data);
        }
        let how = Discovery { is_copy: old.attr.fileid == 0, ..how };
        if let Some(moved) = self.find_moved(inode, old).await
            && let Some(data) = unless_gone(self.advance_to(inode, old, moved, how, wanted).await)?
        {
            return Ok(data);
        }
        inode.active().served.lock().missing = Some(old.version.clone());
        if !has_failed_before {
            self.meta.expire_lost_version(inode);
        }
        gone()
    }

    /// Does the work of `catch_up` with the file `new`.
    async fn advance_to(
        &self,
        inode: &Arc<Inode>,
        old: &InodeSnapshot,
        new: Node,
        how: Discovery,
        wanted: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        inode.active().served.lock().may_be_twin |= how.is_copy;
        let has_grown =
            self.nas.is_some() && inode.identity.compare(old, &new).is_same_file() && new.attr.size > old.attr.size;
        let wanted = match wanted {
            Some(r) if has_grown => r.start..r.end.min(new.attr.size),
            _ => 0..0,
        };
        let whole = wanted.start / SEGMENT * SEGMENT..wanted.end.next_multiple_of(SEGMENT).min(new.attr.size);
        // The data comes first, so that the comparison vouches for it.
        let data = if whole.is_empty() { None } else { unless_gone(self.fetch(inode, &new, whole.clone()).await)? };
        match unless_gone(self.advance(inode, &new, how, Freshness::NONE.stamp()).await)? {
            Some(true) => self.kernel.change_under_read(inode, old.attr.size).await,
            Some(false) => return gone(),
            None => return Ok(None),
        }
        Ok(data.map(|data| {
            let starts = whole.clone().step_by(SEGMENT as usize);
            let hash = |(at, bytes): (u64, &[u8])| (at, (at + bytes.len() as u64, Witness::Hash(xxh3_64(bytes))));
            inode.active().served.lock().witnesses.extend(starts.zip(data.chunks(SEGMENT as usize)).map(hash));
            inode.note_read();
            data.slice((wanted.start - whole.start) as usize..(wanted.end - whole.start) as usize)
        }))
    }

    /// Handles GETATTR, which the kernel also sends for a read at the end of the file.
    pub(crate) async fn getattr(&self, inode: &Arc<Inode>) -> Result<(AttrOut, RequestGuards)> {
        let active = inode.active();
        let alone = active.following.lock().await;
        let guards = self.guard(inode).await?;
        self.meta.leasing.confirm_attributes(inode);
        if guards.is_uncached() || !inode.is_fresh() {
            match self.look_for_growth(inode, guards.freshness.stamp()).await {
                Err(e) if self.must_be_current() && !e.is(Kind::PermissionDenied) => return Err(e),
                Err(e) => debug!(path = inode.path(), error = %e, "cannot tell whether a file has grown"),
                Ok(()) => {}
            }
        }
        // A read that has locked a page may be waiting for either.
        drop(alone);
        if inode.has_stale_pages() {
            drop(guards);
            self.kernel.show_growth(inode).await;
            return Ok((self.meta.attr_out(inode, &RequestGuards::none()), RequestGuards::none()));
        }
        Ok((self.meta.attr_out(inode, &guards), guards))
    }

    /// Returns whether the mount would rather wait or fail than show what it has cached.
    fn must_be_current(&self) -> bool {
        self.meta.leasing.strict.as_ref().is_some_and(|leasing| !leasing.outlasts_masters)
    }

    async fn look_for_growth(&self, inode: &Arc<Inode>, stamp: Stamp) -> Result<()> {
        let mut old = inode.current();
        let is_strict = self.meta.leasing.strict.is_some();
        // A recall finds only the inode that has the name.
        let nameless = if is_strict { stamp.expired() } else { stamp };
        let patience = if self.must_be_current() { Duration::MAX } else { STAT_TIMEOUT };
        let mut attr = old.attr.clone();
        let mut is_current = false;
        for _ in 0..CHANGES_MAX {
            let Ok(found) = timeout(patience, self.source.getattr(&old.locator)).await else { break };
            let found = match unless_gone(found)?.filter(|new| inode.identity.compare(&*old, new).is_same_file()) {
                None if old.attr.fileid != 0 && inode.was_read() => self.find_moved(inode, &old).await,
                found => found,
            };
            let Some(new) = found else {
                if is_strict {
                    self.meta.expire_stale_inode(inode);
                }
                break;
            };
            if inode.identity.compare(&*old, &new).has_moved {
                self.meta.expire_stale_inode(inode);
                // The workers have the served bytes under the former path.
                drop(inode.witnesses(self.source.file(inode)));
                self.meta.namespace.relocate(inode, new.locator.clone());
                old = inode.current();
            }
            if new.attr.size > old.attr.size {
                self.meta.expire_stale_inode(inode);
                let how = Discovery { is_copy: false, is_at_end: true, is_expected: true };
                match unless_gone(self.advance(inode, &new, how, nameless).await)? {
                    Some(true) => return Ok(()),
                    Some(false) => break,
                    None => continue,
                }
            }
            if !self.source.shared_listing() {
                attr = Attr { size: attr.size, mtime: attr.mtime, ..new.attr.clone() };
            }
            is_current = new.version == old.version && self.meta.shows_alike(&old.attr, &new.attr);
            if is_current {
                // A program that waits at the end of a file may be following a log.
                self.identify_soon(inode).await;
            } else if is_strict {
                self.meta.expire_stale_inode(inode);
            }
            break;
        }
        let has_name = is_current && self.meta.namespace.has_name(inode);
        inode.renew(&old.version, attr, if has_name { stamp } else { nameless });
        Ok(())
    }

    /// Guards the file's lease, which makes other mounts flush it. No recall of a read-only mount
    /// waits for pages, so this need not bypass one.
    pub(super) async fn guard(&self, inode: &Inode) -> Result<RequestGuards> {
        let needs = |b: &LeaseContext| Ok(Vec::from_iter(b.target(&self.meta.namespace, inode)?.spec(Mode::Shared)));
        for _ in 1..CHANGES_MAX {
            if let Some(guards) = Some(self.meta.acquire(&[], &needs).await?).filter(|guards| !guards.bypassing) {
                return Ok(guards);
            }
            sleep(RECALL_POLL).await;
        }
        self.meta.acquire(&[], &needs).await
    }

    /// Returns the file at the locator of `old`. If that is gone and nobody has read it, the one
    /// that has its name will do.
    async fn successor(&self, inode: &Inode, old: &InodeSnapshot) -> Result<Option<Node>> {
        let there = unless_gone(self.source.getattr(&old.locator).await)?;
        match inode.dentry() {
            Some(d) if there.is_none() && !inode.was_read() && !self.source.path_locators() => {
                unless_gone(self.meta.find_newer(&d).await)
            }
            _ => Ok(there),
        }
    }

    /// Advances an inode to `new` if its readers may see that, and returns whether it did.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if `new` is gone too, or the origin's error.
    async fn advance(&self, inode: &Arc<Inode>, new: &Node, how: Discovery, stamp: Stamp) -> Result<bool> {
        let old_size = inode.size();
        let active = inode.active();
        if active.served.lock().rejected.as_ref() == Some(&new.version) {
            return Ok(false);
        }
        let served = inode.witnesses(self.source.file(inode));
        let has_grown = new.attr.size > old_size && !served.is_empty();
        let Some(proof) = self.prove(inode, new, served, how).await? else { return Ok(false) };
        if has_grown {
            active.served.lock().former_end.get_or_insert(old_size);
            inode.note_stale_pages();
        }
        if !self.meta.namespace.advance(inode, new.clone(), stamp) {
            return gone();
        }
        inode.set_name_verified(false);
        let was_log = {
            let mut served = active.served.lock();
            served.identity = proof.identity;
            let is_log = served.is_log || has_grown;
            std::mem::replace(&mut served.is_log, is_log)
        };
        if !proof.has_equal_bytes && !was_log {
            // Linux's NFS client does the same, so that no page outlives a rewrite.
            self.kernel.mark_pages_stale(inode);
        }
        self.meta.handover.commit_journal();
        Ok(true)
    }

    /// Makes an inode show its file as it is now, to a program that has just locked it.
    ///
    /// # Errors
    /// Returns the origin's error.
    /// `has_changed` means that the NAS has reported another version.
    pub(crate) async fn follow_under_lock(&self, inode: &Arc<Inode>, has_changed: bool) -> Result<()> {
        let active = inode.active();
        let alone = active.following.lock().await;
        let guards = self.guard(inode).await?;
        self.meta.leasing.confirm_attributes(inode);
        if !has_changed && !guards.is_uncached() && inode.is_fresh() {
            return Ok(());
        }
        let old = inode.current();
        let found = unless_gone(self.source.getattr(&old.locator).await)?;
        let Some(new) = found.filter(|new| new.version != old.version) else { return Ok(()) };
        if !self.kinship(inode, &new).await?.is_same_file || !self.has_right(inode, &new, true).await? {
            return Ok(());
        }
        self.restart(inode, new);
        // A read that has locked a page may be waiting for either.
        drop((alone, guards));
        self.kernel.invalidate_all_pages(inode).await
    }

    /// Gives an inode the version `new`, whatever it has served.
    pub(super) fn restart(&self, inode: &Arc<Inode>, new: Node) {
        self.meta.expire_stale_inode(inode);
        if new.attr.size > inode.size() {
            inode.note_stale_pages();
        }
        self.meta.namespace.restart(inode, new, Freshness::NONE.stamp());
        inode.set_name_verified(false);
        self.meta.handover.commit_journal();
    }

    /// Reads a range of `new`. A NAS returns what the file holds by now.
    pub(super) async fn fetch(&self, inode: &Inode, new: &Node, range: Range<u64>) -> Result<Bytes> {
        let Node { locator, version, attr } = new.clone();
        let length = range.end - range.start;
        let reader = self.source.users().reader(&attr, Some(inode));
        if let Some(nas) = &self.nas {
            let data = reader.run(async { self.meta.open_node(inode, nas, new).await?.read(range).await }).await?;
            return if data.len() as u64 == length { Ok(data) } else { gone() };
        }
        let content = ContentId::new(self.source.id(), &locator, &version, attr.size);
        let file = FileRef { content, locator, version, size: attr.size, reader, ..self.source.file(inode) };
        self.reads.reader.copy(&file, range).await
    }
}
