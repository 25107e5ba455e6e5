//! Implements [`Tree`], the write interface, for NFS exports.
//!
//! # Creating nodes
//!
//! Every call carries this process's identity (AUTH_SYS), usually root. We must therefore set each
//! new node's owner ourselves, normally in the creating call. A follow-up SETATTR is needed if the
//! reply shows a set-group-id parent directory, or if the change of owner cleared the set-id bits.
//! If that SETATTR fails permanently, the node is removed.
//!
//! Regular files use CREATE EXCLUSIVE, which takes no attributes, so they always need a SETATTR.
//! The CREATE carries a token, the verifier, which is a hash of the request with a random key per
//! client. A retry therefore sends the same verifier, and the server recognizes the file. The
//! server stores the verifier in the file's timestamps. Setting the times erases it, so only the
//! *last* SETATTR sets them.
//!
//! # Protocol limitations
//!
//! - RENAME always replaces its target. [`RenameMode::NoReplace`] looks up the target first, and
//!   the caller's lease (its exclusive right to change the directory) stops other EFC clients from
//!   creating the target in between.
//! - There is no exchange operation. Extended attributes need version 4.2.
//! - Opening sends no request, so removing a file's last name breaks its open handles. The file
//!   system moves such a file to a hidden name instead (a silly rename).

use super::open::NfsFile;
use super::protocol::{CreateReply, Stat};
use super::{Nfs, NfsState, check_name};
use crate::tree::{Change, NewKind, NewNode, OpenFile, RenameMode, SetTime, Tree};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result, Retry};
use std::hash::BuildHasher;
use std::sync::Arc;

/// The set-group-id bit.
const SETGID: u32 = 0o2000;
/// The bits that a change of owner clears.
const SETID: u32 = 0o6000;

#[async_trait]
impl Tree for Nfs {
    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        check_name(name)?;
        let (shared, nfs) = (&self.shared, self.shared.of(dir));
        let mode = (!matches!(new.kind, NewKind::Symlink(_))).then_some(new.mode);
        let wanted = Change { mode, uid: Some(new.uid), gid: Some(new.gid), ..Change::default() };
        let verifier = shared.keys.hash_one((&dir[..], name, new.mode, new.uid, new.gid)).to_be_bytes();
        let created = nfs.create((dir, name), &new.kind, &wanted, verifier).await?;
        match shared.finish(dir, name, new, created).await {
            Ok(node) => Ok(node),
            // A retry finds the node and finishes it. The error may be marked `unsent`, meaning
            // that the server is unchanged. The node does exist, so `share` copies the error
            // without that mark.
            Err(e) if e.retry() == Retry::Later => Err(e.share()),
            Err(e) => {
                let left = nfs.remove(dir, name, new.kind == NewKind::Directory).await;
                Err(match left {
                    Ok(()) => explain_chown_error(e),
                    Err(left) => explain_chown_error(e).with("left_behind", left),
                })
            }
        }
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        check_name(name)?;
        let attributes = self.shared.of(file).link(file, dir, name).await?;
        self.shared.fresh(file, attributes).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        check_name(name)?;
        self.shared.of(dir).remove(dir, name, directory).await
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
        nfs.rename((from.0, from.1), (to.0, to.1)).await.map_err(|e| match e.kind() {
            // Some servers report a non-empty target directory this way (RFC 1813 section 3.3.14).
            Kind::AlreadyExists => Error::new(Kind::NotEmpty, "the target of the rename is not empty").caused_by(e),
            _ => e,
        })?;
        self.shared.resolve(to.0, to.1).await.map_err(|e| e.share())
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.shared.change(locator, change).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        self.with_xattrs()?.change_xattr(locator, name, Some((value, flags))).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        self.with_xattrs()?.change_xattr(locator, name, None).await
    }

    async fn open(&self, locator: &Bytes, _write: bool) -> Result<Arc<dyn OpenFile>> {
        Ok(Arc::new(NfsFile::new(self.shared.clone(), locator.clone())))
    }
}

impl NfsState {
    /// Builds a node from `attributes`, or fetches them if the server omitted them.
    pub(super) async fn fresh(&self, locator: &Bytes, attributes: Option<Stat>) -> Result<Node> {
        let attributes = match attributes {
            Some(a) => a,
            None => self.of(locator).getattr(locator).await.map_err(|e| e.share())?,
        };
        Ok(self.node(locator.clone(), &attributes))
    }

    /// Sets attributes and returns the updated node.
    pub(super) async fn change(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        if change.size.is_some()
            && let Some(kept) = self.uncommitted.of(locator)
        {
            // Commit first. Otherwise, writes resent after a server restart could undo the size
            // change.
            kept.commit(self, locator).await?;
        }
        let attributes = self.set(locator, change).await?;
        self.fresh(locator, attributes).await
    }

    /// Sends SETATTR. Changing the owner clears the set-id bits, so a change to both takes two
    /// calls.
    async fn set(&self, object: &[u8], change: &Change) -> Result<Option<Stat>> {
        let owned = change.uid.is_some() || change.gid.is_some();
        if owned && change.mode.is_some_and(|m| m & SETID != 0) {
            let first = Change { mode: None, atime: None, mtime: None, ..*change };
            self.of(object).setattr(object, &first).await?;
            let second = Change { mode: change.mode, atime: change.atime, mtime: change.mtime, ..Change::default() };
            return self.of(object).setattr(object, &second).await;
        }
        self.of(object).setattr(object, change).await
    }

    /// Sets any attributes of a new node that the creating call could not set.
    async fn finish(&self, dir: &Bytes, name: &[u8], new: &NewNode, created: CreateReply) -> Result<Node> {
        let handle = match created.handle {
            Some(handle) => handle,
            None => self.of(dir).lookup(dir, name).await?.handle,
        };
        let current = match created.attributes {
            Some(a) => a,
            None => self.of(&handle).getattr(&handle).await?,
        };
        let parent = match created.parent_attributes {
            Some(a) => a,
            None => self.of(dir).getattr(dir).await?,
        };
        let inherits = parent.attr.mode.unwrap_or(0) & SETGID != 0;
        let gid = parent.attr.gid.filter(|_| inherits).unwrap_or(new.gid);
        let mode = new.mode & 0o7777 | if inherits && new.kind == NewKind::Directory { SETGID } else { 0 };
        let has_mode = !matches!(new.kind, NewKind::Symlink(_));
        let times = (new.kind == NewKind::File).then_some(SetTime::Now);
        let change = Change {
            uid: (current.attr.uid != Some(new.uid)).then_some(new.uid),
            gid: (current.attr.gid != Some(gid)).then_some(gid),
            mode: (has_mode && current.attr.mode != Some(mode)).then_some(mode),
            size: None,
            atime: times,
            mtime: times,
        };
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
            let (root, now) = (dead.root().await.expect("root").locator, efc_common::node::Time::now().secs);
            for (name, mode, uid) in [(&b"root"[..], 0o600, 0), (b"user", 0o4711, 1234), (b"object", 0o444, 1234)] {
                let wanted = NewNode { kind: NewKind::File, mode, uid, gid: uid };
                let create = async || {
                    let made =
                        dead.shared.of(&root).create((&root, name), &wanted.kind, &Change::default(), [7; 8]).await;
                    made.expect("create").attributes.expect("attributes").attr
                };
                let left = create().await;
                assert_eq!(create().await.fileid, left.fileid, "the same verifier should return the same file");
                assert!((left.mtime.secs - now).abs() > 3600, "no verifier in mtime: {:?}", left.mtime);
                assert!(tree.create(&root, name, &wanted).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
                let made = doubt.create(&root, name, &wanted).await.expect("finished").attr;
                assert_eq!(made.fileid, left.fileid);
                assert_eq!((made.mode, made.uid, made.gid), (Some(mode), Some(uid), Some(uid)), "{left:?}");
                assert!((made.mtime.secs - now).abs() < 3600, "{:?}", made.mtime);
                // The file is now complete, and is recognized even though the verifier differs.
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
