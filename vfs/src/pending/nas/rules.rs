//! Decides which changes to a NAS are acknowledged before the server has them (decision 0036).
//!
//! A program can handle an error only while its call runs. A change is therefore deferred only if
//! we expect the server to take it: its names are known under a lease, and its user is known to
//! have the right. Everything else goes through the tree.

use super::op::Place;
use crate::Config;
use crate::inodes::Inode;
use crate::pending::{KnownName, Proposal};
use crate::users::Users;
use bytes::Bytes;
use efc_backend::Right;
use efc_backend::tree::{Change, NewNode, RenameMode, SetTime};
use efc_common::Result;
use efc_common::node::{Attr, FileKind, Node, SET_ID, Time};
use efc_common::user::Actor;
use parking_lot::Mutex;
use std::collections::HashSet;

/// A write further than this beyond the end of the file is not deferred. It may exceed the server's
/// maximum file size, and the program must get that error.
const HOLE_BYTES_MAX: u64 = 1 << 30;
/// The most users whose files are created in the background.
const CREATORS_MAX: usize = 4096;

/// A change that may be deferred.
pub(super) enum Deferral<'a> {
    Create {
        at: Place,
        new: &'a NewNode,
    },
    Write {
        offset: u64,
        data: Bytes,
    },
    SetAttr(Change),
    Remove(Place),
    /// `replaces` is the locator of the file at `to`.
    Rename {
        from: Place,
        to: Place,
        replaces: Option<Bytes>,
    },
}

pub(super) struct Rules {
    /// Whether every change must be durable before it returns.
    is_sync: bool,
    /// Whether names, and the attributes of closed files, may be deferred too.
    defers_names: bool,
    /// The uids and gids for which the server has created a file with exactly that owner. It may
    /// squash others, so the owner of their files cannot be predicted.
    creators: Mutex<HashSet<(u32, u32)>>,
}

fn place(at: &KnownName<'_>) -> Place {
    Place::new(&at.dir.locator(), at.name)
}

/// Returns whether the server will treat the current actor as the owner of `inode`.
fn owns(users: &Users, inode: &Inode) -> bool {
    let uid = Actor::current().ids().uid;
    users.is_privileged() || uid != 0 && inode.current().attr.uid == Some(uid)
}

fn is_last_name(file: &Inode) -> bool {
    file.current().attr.nlink <= 1
}

/// Returns whether the server will let the current actor change the name `at`.
async fn may_change(users: &Users, at: &KnownName<'_>) -> Result<bool> {
    let dir = at.dir.current();
    let is_sticky = dir.attr.mode.is_some_and(|mode| mode & libc::S_ISVTX != 0);
    let is_known = |holder: &Inode| holder.is_fresh() && !at.is_open && (!is_sticky || owns(users, holder));
    // Some servers take only names in UTF-8.
    let is_usual_name = at.name.len() <= libc::NAME_MAX as usize && str::from_utf8(at.name).is_ok();
    Ok(is_usual_name && at.holder.as_deref().is_none_or(is_known) && users.allows(&dir, Right::Write).await?)
}

/// Returns whether the server will make exactly this change to the attributes of `inode`.
fn may_set(users: &Users, inode: &Inode, change: &Change) -> bool {
    let attr = &inode.current().attr;
    let keeps_owner =
        change.uid.is_none_or(|uid| Some(uid) == attr.uid) && change.gid.is_none_or(|gid| Some(gid) == attr.gid);
    // NFSv3 would clamp other times.
    let is_exact = |time| !matches!(time, Some(SetTime::At(Time { secs, .. })) if u32::try_from(secs).is_err());
    let is_plain = change.size.is_none()
        && is_exact(change.atime)
        && is_exact(change.mtime)
        && matches!(inode.kind, FileKind::File | FileKind::Directory)
        && (change.mode.unwrap_or(0) | attr.mode.unwrap_or(0)) & SET_ID == 0;
    is_plain && inode.is_fresh() && owns(users, inode) && (keeps_owner || users.is_privileged())
}

impl Rules {
    pub(super) fn new(config: &Config) -> Rules {
        let defers_names = config.writeback && config.consistency.is_strict();
        Rules { is_sync: config.is_sync, defers_names, creators: Mutex::default() }
    }

    /// Returns a change that may be deferred, with the id of its inode and the node before it. For
    /// a create, both are those of the directory. Names are deferred only if the log `is_healthy`.
    pub(super) async fn admit<'a>(
        &self,
        change: Proposal<'a>,
        users: &Users,
        is_healthy: bool,
    ) -> Result<Option<(u64, Node, Deferral<'a>)>> {
        let defers_names = self.defers_names && is_healthy;
        let of = |inode: &Inode, change| (inode.id, inode.current().node(), change);
        Ok(match change {
            _ if self.is_sync => None,
            Proposal::Write { inode, file, now, offset, data } => {
                let is_plain = |a: &Attr| a.mode.unwrap_or(0) & SET_ID == 0 && offset <= a.size + HOLE_BYTES_MAX;
                if !is_plain(&inode.current().attr) {
                    return Ok(None);
                }
                let known = match now.or_else(|| inode.is_fresh().then(|| inode.current().node())) {
                    Some(node) => node,
                    None => file.attr().await?,
                };
                Some((inode.id, known, Deferral::Write { offset, data: data.clone() }))
            }
            Proposal::SetAttr { inode, change, has_writer } => ((has_writer || defers_names)
                && may_set(users, inode, change))
            .then(|| of(inode, Deferral::SetAttr(*change))),
            _ if !defers_names => None,
            Proposal::Create { at, new } => {
                let is_expected = users.is_privileged() || self.creators.lock().contains(&(new.uid, new.gid));
                (at.is_free && new.mode & SET_ID == 0 && is_expected && may_change(users, &at).await?)
                    .then(|| of(at.dir, Deferral::Create { at: place(&at), new }))
            }
            Proposal::Remove { at, is_dir, is_empty, .. } => {
                let Some(gone) = at.holder.as_ref().filter(|gone| gone.dir.is_some() == is_dir) else {
                    return Ok(None);
                };
                // If the server squashes root, the directory may hold another mount's silly-renamed
                // file, which listings hide. The RMDIR could then fail.
                let is_empty = is_empty && !users.limits_root();
                (may_change(users, &at).await? && if is_dir { is_empty } else { is_last_name(gone) })
                    .then(|| of(gone, Deferral::Remove(place(&at))))
            }
            // Any other rename than that of a file within its directory can fail in ways that
            // programs handle, such as with EXDEV.
            Proposal::Rename { from, to, mode } => {
                let is_file = |inode: &Inode| inode.kind == FileKind::File;
                let Some(moved) = from.holder.as_ref().filter(|m| is_file(m) && m.is_fresh()) else { return Ok(None) };
                let is_free = to.holder.as_ref().map_or(to.is_free, |target| is_file(target) && is_last_name(target));
                let is_plain = from.dir.id == to.dir.id && mode == RenameMode::Replace && is_free;
                let replaces = to.holder.as_ref().map(|target| target.locator());
                (is_plain && owns(users, moved) && may_change(users, &to).await?)
                    .then(|| of(moved, Deferral::Rename { from: place(&from), to: place(&to), replaces }))
            }
        })
    }

    /// Lets a user's further files be deferred if the server has `made` this one as it was asked.
    pub(super) fn note_created(&self, dir: &Inode, new: &NewNode, made: &Node) {
        let mut creators = self.creators.lock();
        let (gid, mode) = new.group_and_mode(&dir.current().attr);
        let is_as_asked = [made.attr.uid, made.attr.gid, made.attr.mode] == [new.uid, gid, mode].map(Some);
        if self.defers_names && is_as_asked && creators.len() < CREATORS_MAX {
            creators.insert((new.uid, new.gid));
        }
    }
}
