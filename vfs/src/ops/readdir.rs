//! Builds the replies to OPENDIR, READDIR and READDIRPLUS from a directory's listing.

use super::FsCore;
use super::freshness::RequestGuards;
use super::removed::HIDDEN_PREFIX;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::{DirPage, EntryOut, NodeAttr, OpenOut, attr};
use efc_common::node::FileKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of directory offsets that `.` and `..` occupy before the entries (see
/// [`Listing::after`]).
const DOTS: u64 = 2;
/// The inode number of a listed name that has no inode yet. A later lookup returns the real one. It
/// has 32 bits, because 32-bit programs fail with EOVERFLOW at a larger one.
const UNKNOWN_INO: u64 = u32::MAX as u64;

impl FsCore {
    pub(super) fn open_dir(&self, listing: Arc<Listing>) -> OpenOut {
        let fh = self.files.next_handle.fetch_add(1, Ordering::Relaxed);
        self.open_dirs.lock().insert(fh, listing);
        OpenOut { fh, ..OpenOut::default() }
    }

    /// Fills one page and commits the journal. Entries include attributes only if the listing is
    /// still valid.
    pub(super) fn fill_page(
        &self,
        dir: &Arc<Inode>,
        listing: &Listing,
        offset: u64,
        page: &mut dyn DirPage,
    ) -> RequestGuards {
        let stamp = listing.stamp();
        let is_outdated = dir.dir.as_ref().is_some_and(|state| state.outdates(stamp));
        let guards = self.leasing.try_guard_names_since(dir, stamp.grants).filter(|_| !is_outdated);
        if let Some(state) = self.meta.bucket_dir(dir).filter(|_| offset == 0) {
            state.times.lock().compare(listing);
        }
        dir.dir.iter().for_each(|state| state.was_listed.store(true, Ordering::Relaxed));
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
        let hint = |name: &[u8], index, mode| {
            let listed = || self.namespace.shows_fileids().then(|| listing.get(index).node.attr.fileid);
            let ino = self.namespace.child(dir, name).map(|known| known.number()).or_else(listed);
            let ino = ino.filter(|ino| *ino != 0).unwrap_or(UNKNOWN_INO);
            EntryOut { attr: NodeAttr { ino, mode, ..NodeAttr::default() }, ..EntryOut::default() }
        };
        let mut name = Vec::new();
        for (next, index) in listing.after(offset.saturating_sub(DOTS), self.namespace.follows()) {
            let (kind, size, partial) = listing.peek(index, &mut name);
            if name.starts_with(HIDDEN_PREFIX) {
                continue;
            }
            // Check for space first, because a lookup must be counted only if the entry is sent.
            if !page.fits(&name) {
                break;
            }
            let entry = if page.plus() || self.writes.tree.is_some() {
                let e = listing.get(index);
                match (self.directories.complete_listed(dir, e.clone(), stamp), &guards) {
                    (Some((node, stamp)), Some(guards))
                        if page.plus() && !self.meta.contradicts(dir, (&e.name, &node), stamp) =>
                    {
                        self.meta.entry(guards, dir, (&e.name, &node), stamp).1
                    }
                    (whole, _) => hint(&name, index, type_hint((kind, size), whole.map(|(node, _)| node.attr.kind))),
                }
            } else {
                hint(&name, index, type_hint((kind, size), (!partial).then_some(kind)))
            };
            page.add(&name, next + DOTS, &entry);
        }
        self.handover.commit_journal();
        guards.unwrap_or_else(RequestGuards::none)
    }
}

/// Returns the type bits for an entry that is sent without attributes. `whole` is the confirmed
/// type, if known. Otherwise a small object may be a symbolic link, so it gets type 0 (unknown).
fn type_hint((kind, size): (FileKind, u64), whole: Option<FileKind>) -> u32 {
    match whole {
        Some(kind) => attr::type_bits(kind),
        None if kind == FileKind::File && size <= libc::PATH_MAX as u64 => 0,
        None => attr::type_bits(kind),
    }
}
