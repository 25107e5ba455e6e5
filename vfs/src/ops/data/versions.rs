//! Keeps a file of a read-only mount readable when its version is gone (decision 0002).
//!
//! A program has a file open, and another one changes it. Reads that miss the cache now fail at the
//! origin, because they name the former version. Many such changes are harmless: a `chmod`, an
//! append, or any change to a file that nobody has read yet.
//!
//! The mount therefore compares the bytes that it has served with the origin's version. If they
//! agree, the inode *advances* to that version, and its readers have seen nothing else. After a
//! rewrite they differ, and uncached reads get ESTALE.
//!
//! A comparison may be only a sample. An inode that has advanced therefore gives up its name, so
//! that the next `open` gets a new inode without old pages.

use super::pages::KernelView;
use super::reads::Reads;
use crate::AttrOut;
use crate::errors::{gone, unless_gone};
use crate::inodes::ends::Fingerprint;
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
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::debug;
use xxhash_rust::xxh3::xxh3_64;

/// How often a request starts again because its file has changed once more.
pub(crate) const CHANGES_MAX: usize = 64;
/// How many segments are compared if a file keeps growing, or if its size and mtime have stayed.
const SAMPLE: usize = 16;
const CONCURRENT_SEGMENTS: usize = 8;
/// How long GETATTR waits for the origin without leases. Cached data must outlast an outage.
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
                self.renew_version(inode, &old).await?;
                continue;
            }
            self.meta.expire_stale_inode(inode);
            // The lease keeps other mounts from changing the file again before it has been read.
            _guards = Some(self.guard(inode).await?);
            let is_log = attempt > 0 || active.served.lock().is_log;
            if let Some(data) = Box::pin(self.catch_up(inode, &old, is_log.then_some(&wanted))).await? {
                return Ok(R::copied(vec![data]));
            }
        }
        gone()
    }

    /// Gives a file of a snapshot the origin's version, if only its ctime has changed. A `chmod` or
    /// a new link does that on a NAS. The file keeps the attributes that the snapshot has recorded.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the file has been written or removed, or the origin's error.
    async fn renew_version(&self, inode: &Inode, old: &InodeSnapshot) -> Result<()> {
        match unless_gone(self.source.getattr(&old.locator).await)? {
            Some(new) if inode.compare(&new).has_same_content() && new.version != old.version => {
                inode.set_version(new.version);
                Ok(())
            }
            _ => Err(Error::new(Kind::Stale, "the file has changed since the snapshot was taken")),
        }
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
        wanted: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        if let Some(new) = self.successor(inode, old).await?
            && let Some(data) = unless_gone(self.advance_to(inode, old, new, false, wanted).await)?
        {
            return Ok(data);
        }
        if let Some(moved) = self.find_moved(inode, old).await
            && let Some(data) = unless_gone(self.advance_to(inode, old, moved, old.attr.fileid == 0, wanted).await)?
        {
            return Ok(data);
        }
        inode.active().served.lock().missing = Some(old.version.clone());
        gone()
    }

    /// Does the work of `catch_up` with the file `new`, which may be known as a copy of `old`.
    async fn advance_to(
        &self,
        inode: &Arc<Inode>,
        old: &InodeSnapshot,
        new: Node,
        is_copy: bool,
        wanted: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        inode.active().served.lock().may_be_twin |= is_copy;
        let has_grown =
            self.nas.is_some() && inode.identity.compare(old, &new).is_same_file() && new.attr.size > old.attr.size;
        let wanted = match wanted {
            Some(r) if has_grown => r.start..r.end.min(new.attr.size),
            _ => 0..0,
        };
        let whole = wanted.start / SEGMENT * SEGMENT..wanted.end.next_multiple_of(SEGMENT).min(new.attr.size);
        // The data comes first, so that the comparison vouches for it.
        let data = if whole.is_empty() { None } else { unless_gone(self.fetch(inode, &new, whole.clone()).await)? };
        match unless_gone(self.advance(inode, &new, is_copy, Freshness::NONE.stamp()).await)? {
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
        if guards.is_uncached() || !inode.is_fresh() {
            match self.look_for_growth(inode, guards.freshness.stamp()).await {
                Err(e) if self.meta.leasing.strict.is_some() && !e.is(Kind::PermissionDenied) => return Err(e),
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

    async fn look_for_growth(&self, inode: &Arc<Inode>, stamp: Stamp) -> Result<()> {
        let mut old = inode.current();
        let is_strict = self.meta.leasing.strict.is_some();
        // A recall finds only the inode that has the name.
        let nameless = if is_strict { stamp.expired() } else { stamp };
        let patience = if is_strict { Duration::MAX } else { STAT_TIMEOUT };
        let mut attr = old.attr.clone();
        let mut is_current = false;
        for _ in 0..CHANGES_MAX {
            let Ok(found) = timeout(patience, self.source.getattr(&old.locator)).await else { break };
            let found = match unless_gone(found)?.filter(|new| inode.identity.compare(&*old, new).is_same_file()) {
                None if old.attr.fileid != 0 && inode.was_read() => self.find_moved(inode, &old).await,
                found => found,
            };
            let Some(new) = found else { break };
            if inode.identity.compare(&*old, &new).has_moved {
                self.meta.expire_stale_inode(inode);
                // The workers have the served bytes under the former path.
                drop(inode.witnesses(self.source.file(inode)));
                self.meta.namespace.relocate(inode, new.locator.clone());
                old = inode.current();
            }
            if new.attr.size > old.attr.size {
                self.meta.expire_stale_inode(inode);
                match unless_gone(self.advance(inode, &new, false, nameless).await)? {
                    Some(true) => return Ok(()),
                    Some(false) => break,
                    None => continue,
                }
            }
            if !self.source.shared_listing() {
                attr = Attr { size: attr.size, mtime: attr.mtime, ..new.attr.clone() };
            }
            is_current = new.version == old.version && self.meta.shows_alike(&old.attr, &new.attr);
            break;
        }
        let named = inode.dentry().and_then(|d| self.meta.namespace.child(&d.parent, &d.name));
        let has_name = is_current && !inode.is_stale() && named.is_some_and(|named| named.id == inode.id);
        inode.renew(&old.version, attr, if has_name { stamp } else { nameless });
        Ok(())
    }

    /// Guards the file's lease, which makes other mounts flush it. No recall of a read-only mount
    /// waits for pages, so this need not bypass one.
    async fn guard(&self, inode: &Inode) -> Result<RequestGuards> {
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
    async fn advance(&self, inode: &Inode, new: &Node, is_copy: bool, stamp: Stamp) -> Result<bool> {
        let old = inode.current();
        let active = inode.active();
        let comparison = inode.identity.compare(&*old, new);
        let is_untouched = comparison.has_same_content() || is_copy || old.version == new.version;
        let may_be_twin = active.served.lock().may_be_twin;
        let has_right = is_untouched
            || comparison.is_proven_same_file() && inode.was_read()
            || !may_be_twin && self.meta.may_show(inode, new).await?;
        if !has_right || active.served.lock().rejected.as_ref() == Some(&new.version) {
            return Ok(false);
        }
        let has_grown = new.attr.size > old.attr.size;
        let sample = if is_untouched || has_grown && active.served.lock().is_log { SAMPLE } else { usize::MAX };
        let all = inode.witnesses(self.source.file(inode));
        let count = all.len();
        let may_match = comparison.is_same_file() && new.attr.size >= old.attr.size;
        let chosen = all.into_iter().enumerate().filter(|(n, _)| n % count.div_ceil(sample) == 0 || n + 1 == count);
        let checks = Vec::from_iter(chosen.map(|(n, (range, witness))| async move {
            Ok::<_, Error>(match self.served_hash(inode, &range, witness).await? {
                Some(hash) => hash == xxh3_64(&self.fetch(inode, new, range).await?),
                None if is_untouched || !has_grown => is_untouched,
                None => self.has_served_ends(inode, new, range, n + 1 == count).await?,
            })
        }));
        if count > 0 && !(may_match && stream::iter(checks).buffered(CONCURRENT_SEGMENTS).try_all(ready).await?) {
            active.served.lock().rejected = Some(new.version.clone());
            return Ok(false);
        }
        if has_grown && count > 0 {
            active.served.lock().former_end.get_or_insert(old.attr.size);
            inode.note_stale_pages();
        }
        if !self.meta.namespace.advance(inode, new.clone(), stamp) {
            return gone();
        }
        inode.set_name_verified(false);
        active.served.lock().is_log |= has_grown && count > 0;
        self.meta.handover.commit_journal();
        Ok(true)
    }

    /// Stands in for the comparison of a `segment` whose served bytes are lost. Only the first
    /// bytes of the file can still be checked, and the last ones if the segment `is_last` of those
    /// served.
    async fn has_served_ends(&self, inode: &Inode, new: &Node, segment: Range<u64>, is_last: bool) -> Result<bool> {
        let mut ends = Vec::new();
        if segment.start == 0 {
            ends.extend(inode.ends.head());
        }
        if is_last {
            // The follower of a log may be on its way to the new end, so a former one will do.
            let is_log = inode.active().served.lock().is_log;
            match inode.ends.tail() {
                Some((range, fingerprint)) if is_log || range.end == segment.end => ends.push((range, fingerprint)),
                _ => return Ok(false),
            }
        }
        for (range, fingerprint) in ends {
            if Fingerprint::of(&self.fetch(inode, new, range).await?) != fingerprint {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the hash of a segment as it was served, unless those bytes are lost.
    async fn served_hash(&self, inode: &Inode, range: &Range<u64>, witness: Witness) -> Result<Option<u64>> {
        let hash = match witness {
            Witness::Version(file) => unless_gone(self.reads.reader.copy(&file, range.clone()).await)?,
            Witness::Hash(hash) => return Ok(Some(hash)),
            Witness::Lost => return Ok(None),
        }
        .map(|bytes| xxh3_64(&bytes));
        let known = (range.end, hash.map_or(Witness::Lost, Witness::Hash));
        inode.active().served.lock().witnesses.insert(range.start, known);
        Ok(hash)
    }

    /// Reads a range of `new`. A NAS returns what the file holds by now.
    async fn fetch(&self, inode: &Inode, new: &Node, range: Range<u64>) -> Result<Bytes> {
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
