//! Builds the replies to OPENDIR, READDIR and READDIRPLUS from a directory's listing.
//!
//! A read-only mount *streams* a huge directory, and holds only one of the origin's pages at a
//! time. Its entries then carry no attributes, which would fill the kernel's memory with inodes.

use super::FsCore;
use super::leases::freshness::RequestGuards;
use super::open_dirs::Holder;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::ops::meta::invalidate::Outdated;
use crate::pending::is_upload;
use crate::validity::Freshness;
use crate::{DirPage, EntryOut, NodeAttr, OpenOut, attr};
use bytes::Bytes;
use efc_backend::ListPage;
use efc_catalog::WHOLE_MAX;
use efc_common::node::{FileKind, Time};
use efc_common::own_names::is_own_name;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The number of directory offsets that `.` and `..` occupy before the entries (see
/// [`Listing::after`]).
const DOTS: u64 = 2;
/// The inode number of a streamed name that has no inode yet, for which a promise would take too
/// much memory. It has 32 bits, because 32-bit programs fail with EOVERFLOW at a larger one.
const UNKNOWN_INO: u64 = u32::MAX as u64;

/// The position before the first entry of a stream. A successor can then tell from an offset how
/// the directory was being read.
const STREAM_START: u64 = 1 << 48;

/// The entries that a directory handle can return without a request.
#[derive(Clone)]
pub(crate) struct OpenDir {
    pub(crate) listing: Arc<Listing>,
    /// The position before the first entry of `listing`. It is 0 unless the directory is streamed.
    start: u64,
    /// The origin's cursor for the next page.
    next: Option<Bytes>,
}

impl From<Arc<Listing>> for OpenDir {
    fn from(listing: Arc<Listing>) -> OpenDir {
        OpenDir { listing, start: 0, next: None }
    }
}

impl OpenDir {
    fn end(&self) -> u64 {
        self.start + self.listing.count() as u64
    }

    /// Returns the position after which a read at `offset` goes on.
    fn position(&self, offset: u64) -> u64 {
        if offset > DOTS { offset - DOTS } else { self.start.min(STREAM_START) }
    }

    /// Returns whether a read at `offset` finds its first entry here, or the end of the directory.
    pub(crate) fn covers(&self, offset: u64) -> bool {
        self.position(offset) >= self.start && (self.position(offset) < self.end() || self.next.is_none())
    }
}

impl FsCore {
    /// Fails a read at `offset` that would report the end of a directory although names are
    /// missing. A job must not take the others for all of its data.
    pub(crate) fn check_end(&self, open: &OpenDir, offset: u64) -> Result<()> {
        if !open.listing.lacks_names || offset < DOTS || open.next.is_some() {
            return Ok(());
        }
        let mut rest = open.listing.after(open.position(offset) - open.start, self.namespace.follows());
        if rest.any(|(_, index)| !is_own_name(&open.listing.get(index).name)) {
            return Ok(());
        }
        Err(Error::new(Kind::Io, "the directory has names that cannot be shown; rename them at the origin"))
    }

    /// Returns a number that is larger than that of any listing which was asked for earlier.
    pub(crate) fn next_listing(&self) -> u64 {
        self.files.next_handle.fetch_add(1, Ordering::Relaxed)
    }

    /// Gives a handle the entries that it has asked for with this `number`.
    pub(crate) fn keep_open_dir(&self, fh: u64, dir: &Inode, number: u64, open: OpenDir) {
        let key = if self.namespace.follows() { Holder::Directory(dir.id) } else { Holder::Handle(fh) };
        self.open_dirs.lock().insert(fh, key, number, open);
    }

    pub(crate) fn open_dir(&self, dir: &Inode, fh: u64, open: OpenDir) -> OpenOut {
        self.keep_open_dir(fh, dir, fh, open);
        OpenOut { fh, ..OpenOut::default() }
    }

    /// Fetches the first entries for a new handle. A close-to-open mount checks a cached listing.
    pub(crate) async fn read_dir_at_open(&self, dir: &Inode, freshness: Freshness) -> Result<OpenDir> {
        let known = dir.current();
        let begun = freshness.stamp().asked;
        let open = self.read_dir(dir, 0, None, freshness).await?;
        let Some(state) = dir.dir.as_ref().filter(|_| self.leasing.asks_at_open) else { return Ok(open) };
        let listed = open.listing.stamp().asked;
        let own = (known.attr.ctime, known.stamp.asked);
        // A listing that was fetched ahead is older than the inode, but not than its parent's.
        let mut seen = [Some(own), self.ctime_in_parent(dir)].into_iter().flatten();
        let before = seen.find_map(|(ctime, at)| state.ctime_before(listed, ctime, at));
        if listed >= begun {
            return Ok(open);
        }
        let mut latest = own;
        if let Some(before) = before {
            let asked = freshness.stamp().asked;
            let ctime = self.source.getattr(&known.locator).await?.attr.ctime;
            latest = (ctime, asked);
            if ctime == before {
                return Ok(open);
            }
        }
        self.meta.invalidate(dir, Outdated::Names);
        self.meta.invalidate(dir, Outdated::Attributes);
        let open = self.read_dir(dir, 0, None, freshness).await?;
        let (ctime, seen) = latest;
        state.ctime_before(open.listing.stamp().asked, ctime, seen);
        Ok(open)
    }

    /// Returns the ctime of `dir` in its parent's listing, and when that was requested.
    fn ctime_in_parent(&self, dir: &Inode) -> Option<(Time, Instant)> {
        let at = dir.dentry()?;
        let listing = self.directories.cache.get(&at.parent.locator())?.listing;
        let entry = listing.find(&at.name).filter(|entry| entry.node.locator == dir.locator())?;
        Some((entry.node.attr.ctime, listing.stamp().asked))
    }

    /// Fetches the entries for a read at `offset`. `earlier` is what the handle has had so far.
    pub(crate) async fn read_dir(
        &self,
        dir: &Inode,
        offset: u64,
        earlier: Option<OpenDir>,
        freshness: Freshness,
    ) -> Result<OpenDir> {
        if self.namespace.follows() || (DOTS + 1..STREAM_START).contains(&offset) {
            return Ok(self.directories.list(dir, freshness).await?.into());
        }
        if offset <= DOTS
            && let Some(whole) = self.directories.list_within(dir, freshness, WHOLE_MAX).await?
        {
            return Ok(whole.into());
        }
        let earlier =
            earlier.filter(|open| offset > DOTS && (STREAM_START..=open.position(offset)).contains(&open.start));
        let mut lacks_names = earlier.as_ref().is_some_and(|open| open.listing.lacks_names);
        let (mut start, mut from) = earlier.map_or((STREAM_START, None), |open| (open.end(), open.next));
        loop {
            let stamp = freshness.stamp();
            let ListPage { entries, next, hidden, .. } = self.source.whole_page(&dir.locator(), from).await?;
            lacks_names |= !hidden.is_empty();
            let entries = entries.into_iter().filter(|e| !is_own_name(&e.name)).collect();
            let open =
                OpenDir { listing: Arc::new(Listing::new(entries, 0, stamp).lacking_names(lacks_names)), start, next };
            if open.next.is_none()
                && open.end() - STREAM_START < WHOLE_MAX.into()
                && let Some(shrunk) = &dir.dir
            {
                shrunk.entries_min.store(0, Ordering::Relaxed);
            }
            if open.covers(offset) {
                return Ok(open);
            }
            start = open.end();
            from = open.next;
        }
    }

    /// Fills one page and commits the journal. Entries include attributes only if the listing is
    /// still valid.
    pub(crate) fn fill_page(
        &self,
        dir: &Arc<Inode>,
        open: &OpenDir,
        offset: u64,
        page: &mut dyn DirPage,
    ) -> RequestGuards {
        let listing = &*open.listing;
        let is_whole = open.start == 0;
        let stamp = listing.stamp();
        let is_outdated = dir.dir.as_ref().is_some_and(|state| state.outdates(stamp));
        let mut guards = self.leasing.try_guard_names_since(dir, stamp);
        if is_outdated {
            guards = None;
        }
        if let Some(state) = self.meta.bucket_dir(dir)
            && offset == 0
            && is_whole
        {
            state.times.lock().compare(listing);
        }
        if let Some(state) = &dir.dir {
            state.was_listed.store(true, Ordering::Relaxed);
            if offset == 0 {
                state.failed_ahead.store(0, Ordering::Relaxed);
            }
        }
        let parent = dir.dentry().map_or(dir.number(), |d| d.parent.number());
        // `.` and `..` carry only an inode number and a type. Node id 0 keeps the kernel from
        // counting them as lookups.
        let dot = |ino| EntryOut {
            attr: NodeAttr { ino, mode: libc::S_IFDIR, ..NodeAttr::default() },
            ..EntryOut::default()
        };
        let dots = [(b".".as_slice(), dir.number()), (b"..".as_slice(), parent)];
        for (i, (name, id)) in dots.into_iter().enumerate().skip(offset.min(DOTS) as usize) {
            if !page.fits(name) {
                return guards.unwrap_or_else(RequestGuards::none);
            }
            page.add(name, i as u64 + 1, &dot(id));
        }
        let promises = is_whole && page.plus() && !self.namespace.shows_fileids();
        if promises && offset == 0 {
            self.namespace.trim_promises(dir, Some(listing));
        }
        let hint = |name: &[u8], index, mode| {
            let listed = || self.namespace.shows_fileids().then(|| listing.get(index).node.attr.fileid);
            let ino = match promises {
                true => self.namespace.promise_number(dir, name),
                false => self.namespace.child(dir, name).map(|known| known.number()).or_else(listed),
            };
            let ino = ino.filter(|ino| *ino != 0).unwrap_or(UNKNOWN_INO);
            EntryOut { attr: NodeAttr { ino, mode, ..NodeAttr::default() }, ..EntryOut::default() }
        };
        let mut name = Vec::new();
        for (next, index) in listing.after(open.position(offset) - open.start, self.namespace.follows()) {
            let (kind, size, partial) = listing.peek(index, &mut name);
            if is_own_name(&name) && !(page.shows_uploads() && is_upload(&name)) {
                continue;
            }
            // Check for space first, because a lookup must be counted only if the entry is sent.
            if !page.fits(&name) {
                break;
            }
            let entry = if page.plus() && is_whole || self.writes.tree.is_some() {
                let e = listing.get(index);
                match (self.directories.complete_listed(dir, e.clone(), stamp), &guards) {
                    (Some((node, stamp)), Some(guards))
                        if page.plus() && !self.meta.contradicts(dir, &e.name, &node, stamp) =>
                    {
                        self.meta.entry(guards, dir, &e.name, &node, stamp).1
                    }
                    (whole, _) => hint(&name, index, type_hint(kind, size, whole.map(|(node, _)| node.attr.kind))),
                }
            } else {
                hint(&name, index, type_hint(kind, size, (!partial).then_some(kind)))
            };
            page.add(&name, open.start + next + DOTS, &entry);
        }
        self.handover.commit_journal();
        guards.unwrap_or_else(RequestGuards::none)
    }
}

/// Returns the type bits for an entry that is sent without attributes. `whole` is the confirmed
/// type, if known. Otherwise a small object may be a symbolic link, so it gets type 0 (unknown).
fn type_hint(kind: FileKind, size: u64, whole: Option<FileKind>) -> u32 {
    match whole {
        Some(kind) => attr::type_bits(kind),
        None if kind == FileKind::File && size <= libc::PATH_MAX as u64 => 0,
        None => attr::type_bits(kind),
    }
}
