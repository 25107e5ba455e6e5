//! Decides which owners, modes and ACLs a copy may have.
//!
//! On a file system, the kernel decides who may set them. In a bucket, they are metadata that every
//! writer can choose, and root may be the one who copies it. They therefore apply only to what the
//! run creates, and never include set-id bits. What exists at the destination can only lose rights.

use crate::{SyncRun, attributes};
use bytes::Bytes;
use efc_common::Result;
use efc_common::acl::{ACCESS, DEFAULT, is_acl};
use efc_common::node::{Attr, FileKind, Node, SET_ID};
use rustix::fs::{FsWord, StatVfsMountFlags, statfs, statvfs};
use std::sync::Once;
use std::sync::atomic::Ordering::SeqCst;

const CLOCKS_DIFFER_SECS: i64 = 300;
const STICKY: u32 = 0o1000;
const FUSE_SUPER_MAGIC: FsWord = 0x6573_5546;

pub(crate) fn is_on_fuse(path: &[u8]) -> bool {
    statfs(path).is_ok_and(|fs| fs.f_type == FUSE_SUPER_MAGIC)
}

/// Gives `attr` the owner and the mode of `there`, as far as it has none.
pub(crate) fn fill_in(attr: &mut Attr, there: &Attr) {
    attr.mode = attr.mode.or(there.mode);
    attr.uid = attr.uid.or(there.uid);
    attr.gid = attr.gid.or(there.gid);
}

impl SyncRun<'_> {
    /// Returns whether the owners and modes of the source may be only claims of its writers.
    pub(crate) fn has_claimed_rights(&self) -> bool {
        self.from.spec.kind.takes_keys() || self.from.has_met_fuse.load(SeqCst)
    }

    /// Returns whether a set-id program of the source is what its owner has made it.
    fn is_authentic_program(&self, file: &Node) -> bool {
        // A mount of a bucket is `nosuid`, and a writer of a mirror decides what its files hold.
        let is_suid = || statvfs(&file.locator[..]).is_ok_and(|fs| !fs.f_flag.contains(StatVfsMountFlags::NOSUID));
        let spec = &self.from.spec;
        spec.mirror.is_none() && (spec.kind.is_nas() || spec.kind.is_local() && is_suid())
    }

    /// Returns a node of the source, with the attributes that a new copy of it gets.
    pub(crate) async fn original(&self, node: Node) -> Result<Node> {
        let mut node = self.from.complete(node).await?;
        let is_dir = node.attr.kind == FileKind::Directory;
        // A FUSE mount does not say whether a bucket is behind it, and it can appear at any depth.
        if is_dir && self.from.spec.kind.is_local() && !self.has_claimed_rights() && is_on_fuse(&node.locator) {
            self.from.has_met_fuse.store(true, SeqCst);
        }
        if self.from.origin.backend.capabilities().posix_attr {
            // A file system does not tell. The truth is worth a call only where it limits the copy.
            node.attr.has_xattrs =
                !self.has_claimed_rights() || !attributes::extended(&self.from.origin, &node).await?.is_empty();
        }
        let keeps_set_id = || if is_dir { !self.has_claimed_rights() } else { self.is_authentic_program(&node) };
        if let Some(mode) = node.attr.mode.filter(|mode| mode & SET_ID != 0 && !keeps_set_id()) {
            static WARNING: Once = Once::new();
            WARNING
                .call_once(|| tracing::warn!("set-id bits are not copied from a bucket, a mirror or a nosuid mount"));
            node.attr.mode = Some(mode & !SET_ID);
        }
        Ok(node)
    }

    /// Returns the mode that a directory has while it is filled.
    ///
    /// The run after an interruption could not widen it for a bucket, so it must be right at once.
    /// An ACL has to wait for the end, and a mode without its ACL could admit too many.
    pub(crate) fn first_mode(&self, from: &Attr) -> u32 {
        match from.mode {
            None => 0o755,
            Some(mode) if self.has_claimed_rights() && !from.has_xattrs => mode | 0o700,
            Some(_) => 0o700,
        }
    }

    /// Returns the part of `from` that may be applied to what is `there`. `None` changes nothing.
    fn narrowed(&self, from: &Attr, there: &Attr) -> Attr {
        let old = match there.mode {
            Some(mode) if self.has_claimed_rights() => mode,
            _ => return from.clone(),
        };
        let kept = if there.kind == FileKind::Directory { SET_ID | STICKY } else { 0 };
        // Linux ignores an ACL whose mask is empty, so whom it has denied would count as others.
        let closed = |mode: u32| if mode & 0o070 == 0 && old & 0o070 != 0 { mode & !0o007 } else { mode };
        let mode = from.mode.map(|mode| closed(old & (mode | kept))).filter(|mode| *mode != old);
        Attr { mode, uid: None, gid: None, has_xattrs: false, ..from.clone() }
    }

    /// Limits `from` to what it may change in a directory that existed before the run.
    pub(crate) fn limit_directory(&self, from: &mut Attr, there: &Attr, is_top: bool) {
        let mut allowed = self.narrowed(from, there);
        // A mount shows this mode for a directory that has none.
        let is_default = self.from.spec.kind.is_local() && from.mode == Some(0o755);
        if (is_top || is_default) && self.has_claimed_rights() && there.mode.is_some() {
            allowed.mode = None;
        }
        if !reaches(&allowed, there, from) {
            static WARNING: Once = Once::new();
            let text = "some existing directories keep an owner or a mode that differs from the bucket's";
            WARNING.call_once(|| tracing::warn!("{text}; change them yourself if you trust its writers"));
        }
        *from = allowed;
    }

    /// Returns the attributes to set on a file that seems to have the right content. Returns `None`
    /// if only a new copy may have them.
    ///
    /// A size and a time are easy to forge, so the file may well hold a secret, or a stranger's
    /// program. It may also have another name outside the destination.
    pub(crate) fn change_in_place(&self, from: &Attr, there: &Attr) -> Option<Attr> {
        let allowed = self.narrowed(from, there);
        let is_harmless = there.nlink <= 1 && from.mode.is_none_or(|mode| mode & SET_ID == 0);
        (is_harmless && allowed.has_xattrs == from.has_xattrs && reaches(&allowed, there, from)).then_some(allowed)
    }

    /// Gives `from` the rights of the file that it replaces, if it has none. Returns the ACLs.
    pub(crate) async fn inherit(&self, from: &mut Attr, former: Option<Node>) -> Result<Vec<(Bytes, Bytes)>> {
        let Some(former) = former.filter(|former| from.mode.is_none() && former.attr.kind == FileKind::File) else {
            return Ok(Vec::new());
        };
        let former = self.to.complete(former).await?;
        // A listing shows a bucket's links as files.
        if former.attr.kind == FileKind::File {
            fill_in(from, &Attr { mode: former.attr.mode.map(|mode| mode & !SET_ID), ..former.attr.clone() });
        }
        self.acls_to_keep(&former).await
    }

    /// Returns the extended attributes of an original, unless its limits have taken them away.
    pub(crate) async fn allowed_xattrs(&self, from: &Node) -> Result<Vec<(Bytes, Bytes)>> {
        if from.attr.has_xattrs { attributes::extended(&self.from.origin, from).await } else { Ok(Vec::new()) }
    }

    /// Returns the names of the ACLs in which the copy `there` is behind its original.
    ///
    /// Reading ACLs costs requests on both sides, so that is done only if the original's `ctime`
    /// allows a change since the copy. A copy keeps inherited ACLs until its original changes.
    pub(crate) async fn outdated_acls(&self, from: &Node, there: &Node) -> Result<Vec<&'static [u8]>> {
        let may_have_changed = from.attr.ctime.secs.saturating_add(CLOCKS_DIFFER_SECS) >= there.attr.ctime.secs;
        if self.has_claimed_rights() || !from.attr.has_xattrs || !may_have_changed {
            return Ok(Vec::new());
        }
        let wanted = attributes::extended(&self.from.origin, from).await?;
        let has_changed = from.attr.ctime > there.attr.ctime;
        if !has_changed && !wanted.iter().any(|(name, _)| is_acl(name)) {
            return Ok(Vec::new());
        }
        let present = attributes::extended(&self.to.origin, there).await?;
        let value = |all: &[(Bytes, Bytes)], acl: &[u8]| {
            all.iter().find(|(name, _)| name == acl).map(|(_, value)| value.clone())
        };
        Ok(Vec::from_iter([ACCESS, DEFAULT].into_iter().filter(|acl| value(&wanted, acl) != value(&present, acl))))
    }

    /// Returns the ACLs of the destination's node that its new version must keep.
    pub(crate) async fn acls_to_keep(&self, there: &Node) -> Result<Vec<(Bytes, Bytes)>> {
        if !self.has_claimed_rights() {
            return Ok(Vec::new());
        }
        let all = attributes::extended(&self.to.origin, there).await?;
        Ok(Vec::from_iter(all.into_iter().filter(|(name, _)| is_acl(name))))
    }
}

/// Returns whether applying `allowed` to `there` gives it all that is `wanted`.
fn reaches(allowed: &Attr, there: &Attr, wanted: &Attr) -> bool {
    let mut result = allowed.clone();
    fill_in(&mut result, there);
    attributes::agree(wanted, &result)
}
