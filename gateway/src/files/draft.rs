//! Writes files, which appear whole or not at all.
//!
//! A *draft* is a hidden file that is renamed when it is complete. It lies in the deepest existing
//! directory of its path, so that it has the volume, the group and the ACL of its place. In a
//! bucket it is renamed before it is uploaded, which saves the copy.

use super::change::{new_node, split};
use super::path::Names;
use super::read::OpenHandle;
use super::{Attributes, ClientId, DIR_MODE, FileTree, IfMissing, Pinned, Status, new_id, not_found, while_stale};
use crate::body::BodyReader;
use bytes::Bytes;
use efc_backend::Right;
use efc_backend::tree::{Change, NewKind, RenameMode};
use efc_common::acl;
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use efc_vfs::{IO_BYTES, NodeAttr, UPLOAD_PREFIX, WriteAt};
use futures::Stream;
use std::sync::Arc;

/// A draft has these rights until it is complete, because only root could write it otherwise.
const OWNER_RIGHTS: u32 = 0o600;

/// What a write may replace.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Expected {
    Anything,
    Nothing,
    /// A file, which must have this ETag if there is one.
    File(Option<String>),
    /// Anything but a file with this ETag.
    Other(String),
}

/// A file that is being written. Dropping it removes it.
pub(crate) struct Draft {
    file: Arc<OpenHandle>,
    dir: Pinned,
    /// `None` once it has its real name.
    name: Option<String>,
    size: u64,
    mode: u32,
    /// The ACL of the file that it replaces. Without that, the same mode would admit other users.
    acl: Option<Bytes>,
}

impl Drop for Draft {
    fn drop(&mut self) {
        let Some(name) = self.name.take() else { return };
        let file = self.file.clone();
        let dir = self.dir.clone();
        // A close before the removal would upload the draft. A later listing removes what stays.
        tokio::spawn(async move { file.tree.remove_in(&dir, &name).await });
    }
}

impl OpenHandle {
    /// Writes at `offset`, or at the end.
    async fn write(&self, offset: Option<u64>, data: Bytes) -> Result<()> {
        let at = WriteAt { offset: offset.unwrap_or(0), appends: offset.is_none(), ..WriteAt::default() };
        if data.is_empty() {
            Ok(())
        } else {
            self.tree.vfs.write(&self.by.call(), self.node.id, self.fh, at, data).for_thread(self.by.0).await
        }
    }

    pub(super) async fn change(&self, change: Change) -> Result<()> {
        self.tree.vfs.setattr(&self.by.call(), self.node.id, change, Some(self.fh)).await.map(drop)
    }

    /// Gives a new file the owner and the group of the one that it will replace, as far as the
    /// gateway's user may. Fails if the former owner could not read the file afterwards.
    async fn take_owner_of(&self, old: &NodeAttr) -> Result<()> {
        let keep = async |change: Change| match self.change(change).await {
            Ok(()) => Ok(true),
            Err(e) if matches!(e.kind(), Kind::NotPermitted | Kind::PermissionDenied) => Ok(false),
            Err(e) => Err(e),
        };
        let new = &self.node.attr;
        let has_group = new.gid == old.gid || keep(Change { gid: Some(old.gid), ..Change::default() }).await?;
        let has_owner = new.uid == old.uid || keep(Change { uid: Some(old.uid), ..Change::default() }).await?;
        let readers = if has_group { 0o044 } else { 0o004 };
        if has_owner || old.mode & readers != 0 {
            return Ok(());
        }
        let text = format!("the file is private to user {}, to whom this gateway cannot give a new one", old.uid);
        Err(Error::new(Kind::PermissionDenied, text))
    }

    async fn sync(&self) -> Result<()> {
        self.tree.vfs.fsync(self.node.id, self.fh, false).for_thread(self.by.0).await
    }
}

impl FileTree {
    /// Begins a file for `path`. Without a `mode`, it gets the owner and the rights of the one it
    /// replaces.
    pub(crate) async fn draft(self: &Arc<Self>, path: &Names, mode: Option<u32>, by: ClientId) -> Result<Draft> {
        let (parent, last) = split(path)?;
        while_stale(|| async {
            let _kept = self.removals.read().await;
            let dir = self.walk_to_dir(parent, IfMissing::Stop).await?;
            let name = format!("{UPLOAD_PREFIX}{}", new_id());
            let old = match self.walk_to_dir(parent, IfMissing::Fail).await {
                Ok(parent) => self.child(&parent, last).await?.filter(|old| old.is(libc::S_IFREG)),
                Err(_) => None,
            };
            let acl = match &old {
                Some(old) if mode.is_none() && self.vfs.has_acls() => self.vfs.xattr(old.id, acl::ACCESS).await?,
                _ => None,
            };
            let inherited = if mode.is_none() { old.map(|old| old.attr) } else { None };
            let mode = mode.or(inherited.map(|old| old.mode & 0o777)).unwrap_or(0o644);
            self.vfs.permit(dir.id, Right::Write).await?;
            let new = new_node(NewKind::File, if acl.is_some() { OWNER_RIGHTS } else { mode | OWNER_RIGHTS });
            let alone = self.dirs.of(dir.id).write_owned().await;
            let made = self.vfs.create(&by.call(), dir.id, name.as_bytes(), new, libc::O_RDWR | libc::O_EXCL).await?;
            drop(alone);
            let file = Arc::new(OpenHandle { tree: self.clone(), node: self.pin(made.entry), fh: made.open.fh, by });
            let draft = Draft { file, dir, name: Some(name), size: 0, mode, acl };
            if let Some(old) = inherited {
                draft.file.take_owner_of(&old).await?;
            }
            Ok(draft)
        })
        .await
    }

    /// Adds `body` to the end of a file, once all of it has arrived.
    pub(crate) async fn append(
        self: &Arc<Self>,
        path: &Names,
        body: impl Stream<Item = Result<Bytes>> + Send,
        by: ClientId,
    ) -> Result<()> {
        let mut body = BodyReader::new(body);
        let first = body.take(IO_BYTES as usize).await?;
        let mut spool = None;
        if first.len() == IO_BYTES as usize {
            spool.insert(self.draft(path, Some(0o600), by).await?).write_rest(body).await?;
        }
        let _alone = self.files.of(path.into()).write_owned().await;
        let open = || async {
            OpenHandle::open(self, self.walk(path, IfMissing::Fail).await?, libc::O_WRONLY | libc::O_APPEND, by).await
        };
        let file = while_stale(open).await?;
        file.write(None, first).await?;
        if let Some(spool) = spool {
            for start in (0..spool.size).step_by(IO_BYTES as usize) {
                file.write(None, spool.file.read(&(start..spool.size)).await?.concat().into()).await?;
            }
        }
        file.sync().await
    }
}

impl Draft {
    /// Adds all of `body`.
    pub(crate) async fn write(&mut self, body: impl Stream<Item = Result<Bytes>> + Send) -> Result<()> {
        self.write_rest(BodyReader::new(body)).await
    }

    async fn write_rest(&mut self, mut body: BodyReader<'_>) -> Result<()> {
        while let data = body.take(IO_BYTES as usize).await?
            && !data.is_empty()
        {
            let offset = self.size;
            self.size += data.len() as u64;
            self.file.write(Some(offset), data).await?;
        }
        Ok(())
    }

    /// Adds the file at `path`. The origin copies it if it can.
    pub(crate) async fn add_file(&mut self, path: &Names) -> Result<()> {
        let OpenHandle { tree, node, fh, by } = &*self.file;
        let open =
            || async { OpenHandle::open(tree, tree.walk(path, IfMissing::Fail).await?, libc::O_RDONLY, *by).await };
        let file = while_stale(open).await?;
        let mut left = 0..tree.status_of(&file.node).await?.attr.size;
        let mut may_copy = true;
        while !left.is_empty() {
            let added = if may_copy {
                let from = (file.fh, left.start);
                let to = (*fh, self.size);
                match tree.vfs.copy(&by.call(), node.id, from, to, left.end - left.start).await {
                    Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::CrossDevice) => {
                        may_copy = false;
                        continue;
                    }
                    copied => copied?.into(),
                }
            } else {
                let data = Bytes::from(file.read(&left).await?.concat());
                self.file.write(Some(self.size), data.clone()).await.map(|()| data.len() as u64)?
            };
            if added == 0 {
                return Err(Error::new(Kind::Stale, "the file has changed while it was read"));
            }
            left.start += added;
            self.size += added;
        }
        Ok(())
    }

    /// Stores `attributes` and sets the time of a file for `path`. Call this after the last write.
    pub(crate) async fn describe(&self, path: &Names, attributes: &Attributes, mtime: Option<Time>) -> Result<()> {
        if !self.file.tree.kind.is_object_store() && !attributes.is_empty() && self.file.tree.keeps_attributes() {
            // A write that is still on its way would change the time.
            self.file.sync().await?;
        }
        self.file.describe(path, attributes, mtime).await
    }

    /// Gives the file its name, and waits until the origin has it. Creates missing directories if
    /// `creates_dirs` is set. Fails with [`Kind::Conflict`] if it would replace something
    /// unexpected.
    pub(crate) async fn publish(mut self, path: &Names, expected: &Expected, creates_dirs: bool) -> Result<Status> {
        let file = self.file.clone();
        if !file.tree.kind.is_object_store() {
            file.sync().await?;
        }
        if let Some(acl) = &self.acl {
            file.tree.vfs.set_xattr(&file.by.call(), file.node.id, acl::ACCESS, Some((acl, 0))).await?;
        } else if self.mode & OWNER_RIGHTS != OWNER_RIGHTS {
            file.change(Change { mode: Some(self.mode), ..Change::default() }).await?;
        }
        let _alone = file.tree.files.of(path.into()).write_owned().await;
        let creates_dirs = creates_dirs && !matches!(expected, Expected::File(_));
        while_stale(|| {
            self.rename(path, expected, if creates_dirs { IfMissing::Create(DIR_MODE) } else { IfMissing::Fail })
        })
        .await?;
        self.name = None;
        if file.tree.kind.is_object_store()
            && let Err(e) = file.sync().await
        {
            file.tree.vfs.forget_below(path.join("/").as_bytes()).await?;
            return Err(e);
        }
        file.tree.status_of(&file.node).await
    }

    async fn rename(&self, path: &Names, expected: &Expected, if_missing: IfMissing) -> Result<()> {
        let OpenHandle { tree, by, .. } = &*self.file;
        let (parent, name) = split(path)?;
        let unexpected = || Error::new(Kind::Conflict, "the file exists, or has another version than expected");
        let _kept = tree.removals.read().await;
        let dir = tree.walk_to_dir(parent, if_missing).await?;
        let _alone = tree.lock_dirs(&self.dir, &dir).await;
        let old = tree.child(&dir, name).await?;
        match &old {
            Some(old) => tree.vfs.permit_removal(dir.id, old.id).await?,
            None => tree.vfs.permit(dir.id, Right::Write).await?,
        }
        let from = (self.dir.id, self.name.as_deref().unwrap_or_default().as_bytes());
        let to = (dir.id, name.as_bytes());
        let renamed = match (&old, expected) {
            (Some(old), _) if old.is(libc::S_IFDIR) => Err(Error::new(Kind::IsADirectory, "a directory has this name")),
            (Some(_), Expected::Nothing) => Err(unexpected()),
            (None, Expected::File(_)) => Err(not_found()),
            (None, Expected::Nothing | Expected::Other(_)) => {
                tree.vfs.rename(&by.call(), from, to, RenameMode::NoReplace).await
            }
            (Some(old), Expected::File(Some(etag)) | Expected::Other(etag)) => match tree.status_of(old).await? {
                status if (status.etag == *etag) == matches!(expected, Expected::File(_)) => {
                    tree.vfs.replace(&by.call(), from, to, status.version).await
                }
                _ => Err(unexpected()),
            },
            _ => tree.vfs.rename(&by.call(), from, to, RenameMode::Replace).await,
        };
        renamed.map_err(|e| if e.is(Kind::AlreadyExists) { unexpected() } else { e })?;
        if tree.kind.is_local() { tree.vfs.fsyncdir(dir.id).await } else { Ok(()) }
    }
}
