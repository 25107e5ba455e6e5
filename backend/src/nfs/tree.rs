//! Implements [`Tree`], the write interface, for NFS exports.
//!
//! # Creating nodes
//!
//! The server gives a new node to the user of the call, who is normally its intended owner. If the
//! mount acts as itself, it sets the owner in the same call. A SETATTR follows only if the reply
//! shows that something is lacking, such as set-id bits that the change of owner has cleared. If
//! that SETATTR fails permanently, the node is removed.
//!
//! # Protocol limitations
//!
//! - RENAME always replaces its target. [`RenameMode::NoReplace`] looks up the target first, and
//!   the caller's lease (its exclusive right to change the directory) stops other EFC clients from
//!   creating the target in between.
//! - There is no exchange operation. Extended attributes and holes need version 4.2.
//! - Opening sends no request, so removing a file's last name breaks its open handles. The file
//!   system moves such a file to a hidden name instead (a silly rename).

use super::open::NfsFile;
use super::protocol::{CreateReply, Stat};
use super::{Nfs, NfsState, check_name};
use crate::tree::{Change, NewKind, NewNode, OpenFile, RenameMode, Tree};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::acl::{self, Acl, Whom};
use efc_common::node::{FileKind, Node, SET_ID};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result, Retry};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Nobody asks for the directories that background work has changed, so their number needs a limit.
const CHANGED_DIRS_MAX: usize = 1024;

#[async_trait]
impl Tree for Nfs {
    fn has_holes(&self) -> bool {
        self.shared.has_holes.load(Relaxed)
    }

    fn changed_dir(&self, dir: &Bytes) -> Option<Node> {
        let attributes = self.shared.changed_dirs.lock().remove(dir)?;
        Some(self.shared.node(dir.clone(), &attributes))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        check_name(name)?;
        let shared = &self.shared;
        let nfs = self.shared.of(dir);
        let mode = (!matches!(new.kind, NewKind::Symlink(_))).then_some(new.mode);
        let actor = Actor::current();
        let sets_owner = (actor.ids().uid, actor.ids().gid) != (new.uid, new.gid);
        let (uid, gid) = sets_owner.then_some((new.uid, new.gid)).unzip();
        shared.note_dir(dir, None);
        let with = Change { mode, uid, gid, ..Change::default() };
        // The first write would otherwise wait for the sizes. It reports any error.
        let (created, _) = futures::join!(nfs.create((dir, name), &new.kind, &with), shared.io_sizes(dir));
        let is_about_owner = |e: &Error| sets_owner && e.is(Kind::NotPermitted);
        let created = created.map_err(|e| if is_about_owner(&e) { explain_chown_error(e) } else { e })?;
        shared.note_dir(dir, created.parent_attributes.clone());
        match shared.finish(dir, name, new, created, sets_owner).await {
            Ok(node) => Ok(node),
            // A retry finds the node and finishes it. The error may be marked `unsent`, meaning
            // that the server is unchanged. The node does exist, so `share` copies the error
            // without that mark.
            Err(e) if e.retry() == Retry::Later => Err(e.share()),
            Err(e) => {
                let left = nfs.remove(dir, name, new.kind == NewKind::Directory).await;
                Err(match left {
                    Ok(_) => explain_chown_error(e),
                    Err(left) => explain_chown_error(e).with("left_behind", left),
                })
            }
        }
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        check_name(name)?;
        self.shared.note_dir(dir, None);
        let attributes = self.shared.of(file).link(file, dir, name).await?;
        self.shared.fresh(file, attributes).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        check_name(name)?;
        self.shared.note_dir(dir, None);
        self.shared.note_dir(dir, self.shared.of(dir).remove(dir, name, directory).await?);
        Ok(())
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        check_name(from.1)?;
        check_name(to.1)?;
        let nfs = self.shared.of(from.0);
        match mode {
            RenameMode::Replace => {}
            RenameMode::NoReplace => match nfs.lookup(to.0, to.1).await {
                Ok(_) => return Err(Error::new(Kind::AlreadyExists, "the target of the rename exists")),
                Err(e) if e.is(Kind::NotFound) => {}
                Err(e) => return Err(e),
            },
            RenameMode::Exchange => return Err(unsupported("exchanging two names")),
        }
        for dir in [from.0, to.0] {
            self.shared.note_dir(dir, None);
        }
        let after = nfs.rename((from.0, from.1), (to.0, to.1)).await.map_err(|e| match e.kind() {
            // Some servers report a non-empty target directory this way (RFC 1813 section 3.3.14).
            Kind::AlreadyExists => Error::new(Kind::NotEmpty, "the target of the rename is not empty").caused_by(e),
            _ => e,
        })?;
        self.shared.note_dir(to.0, after);
        self.shared.resolve(to.0, to.1).await.map_err(|e| e.share())
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.shared.change(locator, change).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        self.shared.change_xattr(locator, name, Some((value, flags))).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        self.shared.change_xattr(locator, name, None).await
    }

    async fn open(&self, locator: &Bytes, _write: bool) -> Result<Arc<dyn OpenFile>> {
        Ok(Arc::new(NfsFile { shared: self.shared.clone(), file: locator.clone() }))
    }
}

impl NfsState {
    /// Sets an extended attribute or an ACL to a value, with its flags, or removes it.
    pub(super) async fn change_xattr(&self, object: &Bytes, name: &[u8], to: Option<(&[u8], i32)>) -> Result<()> {
        if acl::is_acl(name) {
            return self.change_acl(object, name, to.map(|(value, _)| Acl::decode(value)).transpose()?).await;
        }
        self.with_xattrs()?.change_xattr(object, name, to).await
    }

    /// Builds a node from `attributes`, or fetches them if the server omitted them.
    pub(super) async fn fresh(&self, locator: &Bytes, attributes: Option<Stat>) -> Result<Node> {
        let attributes = self.or_fetch(locator, attributes).await.map_err(|e| e.share())?;
        Ok(self.node(locator.clone(), &attributes))
    }

    /// Records the attributes of a directory after a change, or that they are unknown.
    fn note_dir(&self, dir: &Bytes, attributes: Option<Stat>) {
        let mut dirs = self.changed_dirs.lock();
        if dirs.len() >= CHANGED_DIRS_MAX {
            dirs.clear();
        }
        match attributes {
            Some(attributes) => dirs.insert(dir.clone(), attributes),
            None => dirs.remove(dir),
        };
    }

    /// Sets or removes the ACL `name`. Servers replace both lists together.
    async fn change_acl(&self, object: &Bytes, name: &[u8], to: Option<Acl>) -> Result<()> {
        let nfs = self.of(object);
        let (mut acls, stat) = futures::try_join!(nfs.acls(object), nfs.getattr(object))?;
        let mode = stat.attr.mode.unwrap_or(0);
        acls.access = acls.access.map(|acl| acl.with_mode(mode));
        *(if name == acl::ACCESS { &mut acls.access } else { &mut acls.default }) = to;
        let access = acls.access.unwrap_or_else(|| Acl::of_mode(mode));
        let is_dir = stat.attr.kind == FileKind::Directory;
        nfs.set_acls(object, is_dir, &access, acls.default.as_ref()).await?;
        // NFS-Ganesha accepts lists that it does not keep. Over NFSv4, some versions of Linux's
        // server ignore the removal of a default ACL.
        let kept = nfs.acls(object).await?;
        let names_somebody = access.rules().iter().any(|(whom, _)| matches!(whom, Whom::User(_) | Whom::Group(_)));
        if names_somebody && kept.access.is_none() || kept.default.is_some() != acls.default.is_some() {
            return Err(unsupported("this change to an ACL on this server"));
        }
        Ok(())
    }

    /// Sets attributes and returns the updated node.
    pub(super) async fn change(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        let attributes = self.set(locator, change).await?;
        self.fresh(locator, attributes).await
    }

    /// Sends SETATTR. Changing the owner clears the set-id bits, so a change to both takes two
    /// calls.
    async fn set(&self, object: &[u8], change: &Change) -> Result<Option<Stat>> {
        let owned = change.uid.is_some() || change.gid.is_some();
        if owned && change.mode.is_some_and(|m| m & SET_ID != 0) {
            let first = Change { mode: None, atime: None, mtime: None, ..*change };
            self.of(object).setattr(object, &first).await?;
            let second = Change { mode: change.mode, atime: change.atime, mtime: change.mtime, ..Change::default() };
            return self.of(object).setattr(object, &second).await;
        }
        self.of(object).setattr(object, change).await
    }

    /// Sets any attributes of a new node that the creating call could not set.
    async fn finish(
        &self,
        dir: &Bytes,
        name: &[u8],
        new: &NewNode,
        created: CreateReply,
        sets_owner: bool,
    ) -> Result<Node> {
        let handle = match created.handle {
            Some(handle) => handle,
            None => self.of(dir).lookup(dir, name).await?.handle,
        };
        let current = self.or_fetch(&handle, created.attributes).await?;
        let parent = self.or_fetch(dir, created.parent_attributes).await?;
        let change = new.lacking(&current.attr, &parent.attr, sets_owner);
        if change == Change::default() {
            return Ok(self.node(handle, &current));
        }
        let attributes = self.set(&handle, &change).await?;
        self.fresh(&handle, attributes).await
    }
}

/// Adds advice to a permission error from setting a new node's owner.
fn explain_chown_error(e: Error) -> Error {
    match e.kind() {
        Kind::NotPermitted | Kind::PermissionDenied => Error::new(
            Kind::PermissionDenied,
            "the server does not allow setting the owner of a new file; export with no_root_squash",
        )
        .caused_by(e),
        _ => e,
    }
}

pub(super) fn unsupported(what: &str) -> Error {
    Error::new(Kind::Unsupported, format!("{what} is not supported over NFS"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backend;
    use crate::connect::connect_counted;
    use efc_common::source::{SecretRef, SourceSpec};

    /// Simulates a process that crashed between CREATE and SETATTR.
    #[tokio::test]
    async fn a_file_that_another_process_left_without_attributes_is_finished() {
        for version in ["3", "4"] {
            let dir = efc_testkit::scratch("unfinished").expect("scratch");
            let server = efc_testkit::Ganesha::start(dir.path()).expect("ganesha");
            let options = [("mount_port".into(), server.mount_port().to_string()), ("vers".into(), version.into())];
            let spec = SourceSpec::parse(&server.url(), options.into(), SecretRef::Anonymous).expect("a source");
            let tree = connect_counted(&spec, None).await.expect("connect").tree.expect("a tree");
            let doubt = tree.in_doubt().expect("a tree for retries");
            let dead = Nfs::new(&spec, std::time::Duration::from_secs(5)).expect("a client");
            let root = dead.root().await.expect("root").locator;
            for (name, mode, uid) in [(&b"root"[..], 0o600, 0), (b"user", 0o4711, 1234), (b"object", 0o444, 1234)] {
                let wanted = NewNode { kind: NewKind::File, mode, uid, gid: uid };
                let first = Change { mode: Some(mode & 0o700), ..Change::default() };
                let made = dead.shared.of(&root).create((&root, name), &wanted.kind, &first).await;
                let left = made.expect("create").attributes.expect("attributes").attr;
                assert!(tree.create(&root, name, &wanted).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
                let made = doubt.create(&root, name, &wanted).await.expect("finished").attr;
                assert_eq!(made.fileid, left.fileid);
                assert_eq!((made.mode, made.uid, made.gid), (Some(mode), Some(uid), Some(uid)), "{left:?}");
                let again = doubt.create(&root, name, &wanted).await.expect("retry the create").attr;
                assert_eq!(again.fileid, left.fileid);
                if uid != 0 {
                    let other = NewNode { uid: 99, ..wanted };
                    let refused = doubt.create(&root, name, &other).await;
                    assert!(refused.is_err_and(|e| e.is(Kind::AlreadyExists)), "the file belongs to another user");
                }
            }
        }
    }
}
