//! Creates directories, and removes, renames and changes what exists.

use super::path::{Names, is_public, join};
use super::{ClientId, DIR_MODE, FileTree, IfMissing, Pinned, not_found, while_stale};
use efc_backend::Right;
use efc_backend::tree::{Change, NewKind, NewNode, RenameMode};
use efc_common::acl;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use efc_vfs::UPLOAD_PREFIX;
use futures::{StreamExt, stream};
use tokio::sync::OwnedRwLockWriteGuard;

pub(super) fn new_node(kind: NewKind, mode: u32) -> NewNode {
    NewNode { kind, mode, uid: User::own().uid, gid: User::own().gid }
}

/// Returns the directory and the last name of a path.
pub(super) fn split(path: &Names) -> Result<(&Names, &str)> {
    let (name, dir) =
        path.split_last().ok_or_else(|| Error::new(Kind::IsADirectory, "the top of a source cannot be changed"))?;
    Ok((dir, name))
}

fn unless_gone(outcome: Result<()>) -> Result<()> {
    outcome.or_else(|e| if e.is(Kind::NotFound) { Ok(()) } else { Err(e) })
}

impl FileTree {
    pub(super) async fn lock_dirs(&self, one: &Pinned, other: &Pinned) -> Vec<OwnedRwLockWriteGuard<()>> {
        let ids = std::collections::BTreeSet::from([one.id, other.id]);
        stream::iter(ids).then(|id| self.dirs.of(id).write_owned()).collect().await
    }

    /// Creates a directory, or returns what has its name by now.
    pub(super) async fn make_dir(&self, dir: &Pinned, name: &str, mode: u32) -> Result<Pinned> {
        let _alone = self.dirs.of(dir.id).write_owned().await;
        if let Some(made) = self.child(dir, name).await? {
            return Ok(made);
        }
        self.vfs.permit(dir.id, Right::Write).await?;
        match self
            .vfs
            .make(&ClientId::default().call(), dir.id, name.as_bytes(), new_node(NewKind::Directory, mode))
            .await
        {
            Err(e) if e.is(Kind::AlreadyExists) => {
                Err(Error::new(Kind::Stale, "another client has created the directory"))
            }
            made => Ok(self.pin(made?)),
        }
    }

    /// Creates a directory and any missing ones above it.
    pub(crate) async fn make_dirs(&self, path: &Names, mode: u32) -> Result<()> {
        let _kept = self.removals.read().await;
        while_stale(|| self.walk_to_dir(path, IfMissing::Create(mode))).await.map(drop)
    }

    /// Removes a name that is no directory.
    pub(super) async fn remove_in(&self, dir: &Pinned, name: &str) -> Result<()> {
        let _alone = self.dirs.of(dir.id).write_owned().await;
        let node = self.child(dir, name).await?.ok_or_else(not_found)?;
        if node.is(libc::S_IFDIR) {
            return Err(Error::new(Kind::IsADirectory, "the path is a directory"));
        }
        self.vfs.permit_removal(dir.id, node.id).await?;
        self.vfs
            .remove(&ClientId::default().call(), dir.id, name.as_bytes(), false)
            .await
            .map(|()| self.recent.invalidate(&node.id))
    }

    /// Removes a file, or a symbolic link itself.
    pub(crate) async fn remove_file(&self, path: &Names) -> Result<()> {
        let (parent, name) = split(path)?;
        let _alone = self.files.of(path.into()).write_owned().await;
        while_stale(|| async { self.remove_in(&self.walk_to_dir(parent, IfMissing::Fail).await?, name).await }).await
    }

    /// Returns whether `path` is known to be a directory that holds nothing.
    pub(crate) async fn is_empty_dir(&self, path: &Names) -> bool {
        let first = || async { self.all_names(&self.walk_to_dir(path, IfMissing::Fail).await?, 1).await };
        while_stale(first).await.is_ok_and(|names| names.is_empty())
    }

    /// Removes a directory that holds nothing, not even an upload.
    pub(crate) async fn remove_dir(&self, path: &Names) -> Result<()> {
        self.remove_empty(path, false).await
    }

    /// Like [`FileTree::remove_dir`], but only if the next upload would create it again as it is.
    pub(crate) async fn remove_implied_dir(&self, path: &Names) -> Result<()> {
        self.remove_empty(path, true).await
    }

    /// Returns whether `dir` has the owner, the mode and the attributes of a new directory.
    async fn is_implied(&self, parent: &Pinned, dir: &Pinned) -> Result<bool> {
        let attr_of = |node: &Pinned| self.vfs.known(node.id).map(|node| node.attr).ok_or_else(not_found);
        // The system labels every file by itself.
        let has_xattrs = self.vfs.xattr_names(dir.id).await?.iter().any(|name| !name.starts_with(b"security."));
        let new = new_node(NewKind::Directory, DIR_MODE);
        let attr = attr_of(dir)?;
        let (gid, mode) = new.group_and_mode(&attr_of(parent)?);
        let is_alike = [(attr.uid, new.uid), (attr.gid, gid), (attr.mode, mode)]
            .into_iter()
            .all(|(stored, new)| stored.is_none_or(|stored| stored == new));
        Ok(is_alike && !has_xattrs && self.vfs.xattr(parent.id, acl::DEFAULT).await?.is_none())
    }

    async fn remove_empty(&self, path: &Names, must_be_implied: bool) -> Result<()> {
        let (parent, name) = split(path)?;
        let find = || async {
            let parent = self.walk_to_dir(parent, IfMissing::Fail).await?;
            let dir = self.child(&parent, name).await?.filter(|dir| dir.is(libc::S_IFDIR)).ok_or_else(not_found)?;
            let is_empty = self.all_names(&dir, 1).await?.is_empty();
            if !is_empty || must_be_implied && !self.is_implied(&parent, &dir).await? {
                return Err(Error::new(Kind::NotEmpty, "the directory is not empty"));
            }
            self.vfs.permit_removal(parent.id, dir.id).await.map(|()| (parent, dir))
        };
        // Most directories are not empty, and that must not stop other requests.
        while_stale(find).await?;
        let _alone = self.removals.write().await;
        let (parent, dir) = while_stale(find).await?;
        let _both = self.lock_dirs(&parent, &dir).await;
        self.vfs.remove(&ClientId::default().call(), parent.id, name.as_bytes(), true).await
    }

    /// Removes a file or a whole tree with its uploads, without following a symbolic link.
    pub(crate) async fn remove_all(&self, top: &Names) -> Result<()> {
        match self.remove_file(top).await {
            Err(e) if e.is(Kind::IsADirectory) && !top.is_empty() => {}
            removed => return removed,
        }
        // Each directory comes after its parent.
        let mut dirs = vec![top.to_vec()];
        let mut next = 0;
        while let Some(path) = dirs.get(next).cloned() {
            let clear = async {
                for (name, is_dir) in self.entries(&path).await?.0 {
                    if is_dir && is_public(&name) {
                        dirs.push(join(&path, &[&name]));
                    } else if is_public(&name) || name.starts_with(UPLOAD_PREFIX) {
                        unless_gone(self.remove_file(&join(&path, &[&name])).await)?;
                    }
                }
                Ok(())
            };
            unless_gone(clear.await)?;
            next += 1;
        }
        for path in dirs.iter().rev() {
            unless_gone(self.remove_dir(path).await)?;
        }
        Ok(())
    }

    /// Renames a file or a directory. The directory of `to` must exist.
    pub(crate) async fn rename(&self, from: &Names, to: &Names, mode: RenameMode) -> Result<()> {
        let (from_dir, from_name) = split(from)?;
        let (to_dir, to_name) = split(to)?;
        while_stale(|| async {
            let _kept = self.removals.read().await;
            let source = self.walk_to_dir(from_dir, IfMissing::Fail).await?;
            let target = self.walk_to_dir(to_dir, IfMissing::Fail).await?;
            let _both = self.lock_dirs(&source, &target).await;
            let moved = self.child(&source, from_name).await?.ok_or_else(not_found)?;
            // A second lookup of the same name could find a file that another mount has put there.
            if to == from {
                return Ok(());
            }
            match self.child(&target, to_name).await? {
                Some(same) if same.id == moved.id => return Ok(()),
                Some(old) if mode == RenameMode::NoReplace || old.is(libc::S_IFDIR) || moved.is(libc::S_IFDIR) => {
                    return Err(Error::new(Kind::AlreadyExists, "the destination exists"));
                }
                _ if to.starts_with(from) => {
                    return Err(Error::new(Kind::Invalid, "a directory cannot be moved below itself"));
                }
                Some(old) => self.vfs.permit_removal(target.id, old.id).await?,
                None => self.vfs.permit(target.id, Right::Write).await?,
            }
            self.vfs.permit_removal(source.id, moved.id).await?;
            if moved.is(libc::S_IFDIR) && source.id != target.id {
                self.vfs.permit(moved.id, Right::Write).await?;
            }
            self.vfs
                .rename(
                    &ClientId::default().call(),
                    (source.id, from_name.as_bytes()),
                    (target.id, to_name.as_bytes()),
                    mode,
                )
                .await
        })
        .await
    }

    /// Changes attributes, and waits until the origin has them.
    pub(crate) async fn change(&self, path: &Names, change: Change) -> Result<()> {
        let _alone = self.files.of(path.into()).write_owned().await;
        let parent = path.split_last().map_or(path, |(_, parent)| parent);
        while_stale(|| async {
            let node = self.walk(path, IfMissing::Fail).await?;
            self.vfs.permit_owner(node.id).await?;
            self.vfs.setattr(&ClientId::default().call(), node.id, change, None).await?;
            self.vfs.fsyncdir(self.walk(parent, IfMissing::Fail).await?.id).await
        })
        .await
    }
}
