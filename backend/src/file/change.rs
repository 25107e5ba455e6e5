//! Implements [`Tree`], the write interface, for local directories (`file` sources).
//!
//! No change may escape the source's root. Operations on names therefore use a descriptor for the
//! parent directory and a name without `/`. Other operations use an `O_PATH` descriptor or its
//! `/proc/self/fd` entry, because such an open has no side effects on devices or FIFOs. For a
//! symbolic link, they affect the link itself and never its target.
//!
//! Creating a node takes three steps: create it, set its owner, and set its mode. The mode comes
//! last because chown(2) clears the set-id bits. If the owner or mode cannot be set, the node is
//! removed.

use super::open::LocalFile;
use super::{File, Root, error, node, show, stat};
use crate::tree::{Change, NewKind, NewNode, OpenFile, RenameMode, SetTime, Tree};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::identity::{Identity, Relation};
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Error, Kind, Result};
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, RenameFlags, Statx, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, Uid,
    XattrFlags,
};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

#[async_trait]
impl Tree for File {
    fn has_holes(&self) -> bool {
        true
    }

    fn keeps_removed(&self) -> bool {
        true
    }

    fn child(&self, dir: &Bytes, name: &[u8]) -> Option<Bytes> {
        Some(self.root.join(dir, name))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let dir = dir.clone();
        let name = name.to_vec();
        let new = new.clone();
        self.run(move |root| root.create(&dir, &name, &new)).await
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let file = file.clone();
        let dir = dir.clone();
        let name = name.to_vec();
        self.run(move |root| root.link(&file, &dir, &name)).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        let dir = dir.clone();
        let name = name.to_vec();
        self.run(move |root| {
            let locator = root.child(&dir, &name)?;
            let flags = if directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            rustix::fs::unlinkat(root.dir(&dir)?, OsStr::from_bytes(&name), flags).map_err(|e| error(e, &locator))
        })
        .await
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        let from = (from.0.clone(), from.1.to_vec());
        let to = (to.0.clone(), to.1.to_vec());
        self.run(move |root| root.rename((&from.0, &from.1), (&to.0, &to.1), mode)).await
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        let locator = locator.clone();
        let change = *change;
        self.run(move |root| {
            let fd = root.open(&locator, OFlags::PATH)?;
            let stat = apply(fd.as_fd(), &change, &locator)?;
            Ok(node(locator, &stat))
        })
        .await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        let locator = locator.clone();
        let name = name.to_vec();
        let value = value.to_vec();
        self.run(move |root| {
            let fd = root.open(&locator, OFlags::PATH)?;
            set_xattr(&fd, &name, &value, flags).map_err(|e| error(e, &locator))
        })
        .await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        let locator = locator.clone();
        let name = name.to_vec();
        self.run(move |root| {
            let fd = root.open(&locator, OFlags::PATH)?;
            rustix::fs::removexattr(proc_path(fd.as_fd()), OsStr::from_bytes(&name)).map_err(|e| error(e, &locator))
        })
        .await
    }

    async fn sync(&self, dir: Option<&[u8]>) -> Result<()> {
        let dir = dir.map(<[u8]>::to_vec);
        self.run(move |root| {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY;
            match dir.and_then(|dir| Some((root.open(&dir, flags).ok()?, dir))) {
                Some((fd, dir)) => rustix::fs::fsync(fd).map_err(|e| error(e, &dir)),
                // This also reaches a directory that another client has moved.
                None => rustix::fs::syncfs(root.open(&root.path, flags)?).map_err(|e| error(e, &root.path)),
            }
        })
        .await
    }

    async fn open(&self, locator: &Bytes, write: bool) -> Result<Arc<dyn OpenFile>> {
        let at = locator.clone();
        let (fd, found) = self.run(move |root| root.open_file(&at, write)).await?;
        Ok(Arc::new(LocalFile::new(fd, locator.clone(), self.permits.clone()).opened_as(found)))
    }

    async fn hold(&self, locator: &Bytes, seen: &Attr, write: bool) -> Result<Arc<dyn OpenFile>> {
        let at = locator.clone();
        let seen = seen.clone();
        let fd = self.run(move |root| root.hold(&at, &seen, write)).await?;
        Ok(Arc::new(LocalFile::new(fd, locator.clone(), self.permits.clone())))
    }

    fn reopen(&self, fd: OwnedFd, locator: &Bytes) -> Option<Arc<dyn OpenFile>> {
        Some(Arc::new(LocalFile::new(fd, locator.clone(), self.permits.clone())))
    }
}

impl Root {
    /// Opens a directory for use with the `*at` system calls.
    fn dir(&self, locator: &[u8]) -> Result<OwnedFd> {
        self.open(locator, OFlags::PATH | OFlags::DIRECTORY)
    }

    fn create(&self, dir: &[u8], name: &[u8], new: &NewNode) -> Result<Node> {
        let locator = self.child(dir, name)?;
        let fail = |e| error(e, &locator);
        let parent = self.dir(dir)?;
        let parent_stat = stat(&parent).map_err(fail)?;
        let name = OsStr::from_bytes(name);
        let made = create_entry(&parent, name, new).map_err(fail)?;
        let finished = (|| {
            let fd = match made {
                Some(fd) => fd,
                None => {
                    rustix::fs::openat(&parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
                        .map_err(fail)?
                }
            };
            finish(&fd, new, &parent_stat, &locator)
        })();
        match finished {
            Ok(stat) => Ok(node(locator, &stat)),
            // The name is somebody else's now.
            Err(e) if e.is(Kind::Stale) => Err(e),
            Err(e) => {
                let flags = if new.kind == NewKind::Directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
                match rustix::fs::unlinkat(&parent, name, flags) {
                    Ok(()) | Err(Errno::NOENT) => Err(e),
                    Err(left) => Err(e.with("left_behind", left)),
                }
            }
        }
    }

    fn link(&self, file: &[u8], dir: &[u8], name: &[u8]) -> Result<Node> {
        let locator = self.child(dir, name)?;
        let fd = self.open(file, OFlags::PATH)?;
        let name = OsStr::from_bytes(name);
        rustix::fs::linkat(CWD, proc_path(fd.as_fd()), self.dir(dir)?, name, AtFlags::SYMLINK_FOLLOW)
            .map_err(|e| error(e, &locator))?;
        let stat = stat(&fd).map_err(|e| error(e, &locator))?;
        Ok(node(locator, &stat))
    }

    fn rename(&self, from: (&[u8], &[u8]), to: (&[u8], &[u8]), mode: RenameMode) -> Result<Node> {
        let source = self.child(from.0, from.1)?;
        let target = self.child(to.0, to.1)?;
        let flags = match mode {
            RenameMode::Replace => RenameFlags::empty(),
            RenameMode::NoReplace => RenameFlags::NOREPLACE,
            RenameMode::Exchange => RenameFlags::EXCHANGE,
        };
        let from_dir = self.dir(from.0)?;
        let to_dir = self.dir(to.0)?;
        let from = OsStr::from_bytes(from.1);
        let to = OsStr::from_bytes(to.1);
        rustix::fs::renameat_with(from_dir, from, to_dir, to, flags)
            .map_err(|e| error(e, &source).with("to", show(&target)))?;
        self.node(&target)
    }

    fn hold(&self, locator: &[u8], seen: &Attr, write: bool) -> Result<OwnedFd> {
        let fd = self.open(locator, OFlags::PATH)?;
        let now = node(Bytes::new(), &stat(&fd).map_err(|e| error(e, locator))?).attr;
        let is_same = match Identity::PathAndId.compare(seen, &now).relation {
            Relation::Incompatible => false,
            // FUSE may number a directory anew once the kernel has forgotten it.
            Relation::OtherFile => {
                now.kind == FileKind::Directory
                    && rustix::fs::fstatfs(&fd).is_ok_and(|fs| fs.f_type == libc::FUSE_SUPER_MAGIC)
            }
            // Another user's new file can get the number of a removed one, but not its owner.
            Relation::Unchanged | Relation::NewVersion => now.kind == FileKind::Directory || now.uid == seen.uid,
        };
        if !is_same {
            return Err(replaced(locator));
        }
        if write { reopen(fd.as_fd(), OFlags::RDWR, locator) } else { Ok(fd) }
    }

    fn open_file(&self, locator: &[u8], write: bool) -> Result<(OwnedFd, Node)> {
        let fd = self.open(locator, OFlags::PATH)?;
        let stat = require_regular_file(fd.as_fd(), locator)?;
        let found = node(Bytes::copy_from_slice(locator), &stat);
        let flags = if write { OFlags::RDWR } else { OFlags::RDONLY };
        Ok((reopen(fd.as_fd(), flags, locator)?, found))
    }
}

fn replaced(locator: &[u8]) -> Error {
    Error::new(Kind::Stale, "another process has replaced the file").with("path", show(locator))
}

/// Creates the node, still without its owner and set-id bits. Returns a descriptor for regular
/// files only.
fn create_entry(parent: &OwnedFd, name: &OsStr, new: &NewNode) -> rustix::io::Result<Option<OwnedFd>> {
    let mode = Mode::from_raw_mode(new.mode & 0o777);
    let node = |kind, number: u32| rustix::fs::mknodat(parent, name, kind, mode, number.into());
    match &new.kind {
        NewKind::File => {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
            return rustix::fs::openat(parent, name, flags, mode).map(Some);
        }
        NewKind::Directory => rustix::fs::mkdirat(parent, name, mode),
        NewKind::Symlink(target) => rustix::fs::symlinkat(OsStr::from_bytes(target), parent, name),
        NewKind::Fifo => node(FileType::Fifo, 0),
        NewKind::Socket => node(FileType::Socket, 0),
        NewKind::CharDevice(number) => node(FileType::CharacterDevice, *number),
        NewKind::BlockDevice(number) => node(FileType::BlockDevice, *number),
    }?;
    Ok(None)
}

/// Sets the owner and mode of a new node, honouring the parent's set-group-id bit.
fn finish(fd: &OwnedFd, new: &NewNode, parent_stat: &Statx, locator: &[u8]) -> Result<Statx> {
    let stat = stat(fd).map_err(|e| error(e, locator))?;
    let attr = |stat| node(Bytes::new(), stat).attr;
    let made = attr(&stat);
    // Only a regular file is opened by the call that creates it. Others can be swapped meanwhile.
    if !new.kind.describes(&made) || made.nlink > 1 && !matches!(new.kind, NewKind::File | NewKind::Directory) {
        return Err(replaced(locator));
    }
    let change = new.lacking(&made, &attr(parent_stat), true);
    if change == Change::default() { Ok(stat) } else { apply(fd.as_fd(), &change, locator) }
}

/// Sets an extended attribute. Unlike `fsetxattr(2)`, this accepts an `O_PATH` descriptor.
pub(super) fn set_xattr(fd: &OwnedFd, name: &[u8], value: &[u8], flags: i32) -> rustix::io::Result<()> {
    let flags = XattrFlags::from_bits_retain(flags as u32);
    rustix::fs::setxattr(proc_path(fd.as_fd()), OsStr::from_bytes(name), value, flags)
}

/// Applies `change` and returns the resulting attributes. `fd` may refer to any file type and may
/// be an `O_PATH` descriptor.
pub(super) fn apply(fd: BorrowedFd<'_>, change: &Change, locator: &[u8]) -> Result<Statx> {
    let fail = |e| error(e, locator);
    if let Some(size) = change.size {
        require_regular_file(fd, locator)?;
        let file = reopen(fd, OFlags::WRONLY, locator)?;
        rustix::io::retry_on_intr(|| rustix::fs::ftruncate(&file, size)).map_err(fail)?;
    }
    if change.uid.is_some() || change.gid.is_some() {
        // chown(2) would treat this value as "leave unchanged".
        if change.uid == Some(u32::MAX) || change.gid == Some(u32::MAX) {
            return Err(Error::new(Kind::Invalid, format!("{} is not a valid user or group id", u32::MAX)));
        }
        let uid = change.uid.map(Uid::from_raw);
        let gid = change.gid.map(Gid::from_raw);
        rustix::fs::chownat(fd, c"", uid, gid, AtFlags::EMPTY_PATH).map_err(fail)?;
    }
    if let Some(mode) = change.mode {
        let stat = stat(fd).map_err(fail)?;
        if FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Symlink {
            return Err(Error::new(Kind::Unsupported, "symbolic links have no mode").with("path", show(locator)));
        }
        rustix::fs::chmod(proc_path(fd), Mode::from_raw_mode(mode & 0o7777)).map_err(fail)?;
    }
    if change.atime.is_some() || change.mtime.is_some() {
        let times = Timestamps { last_access: timespec(change.atime), last_modification: timespec(change.mtime) };
        rustix::fs::utimensat(CWD, proc_path(fd), &times, AtFlags::empty()).map_err(fail)?;
    }
    stat(fd).map_err(fail)
}

fn timespec(time: Option<SetTime>) -> Timespec {
    match time {
        None => Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        Some(SetTime::Now) => Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
        Some(SetTime::At(t)) => Timespec { tv_sec: t.secs, tv_nsec: t.nanos.min(999_999_999).into() },
    }
}

/// Returns a path that resolves to the file behind `fd`, even if that file is a symbolic link.
fn proc_path(fd: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// Opens the regular file behind `fd` again with different flags.
fn reopen(fd: BorrowedFd<'_>, flags: OFlags, locator: &[u8]) -> Result<OwnedFd> {
    rustix::fs::open(proc_path(fd), flags | OFlags::CLOEXEC, Mode::empty()).map_err(|e| error(e, locator))
}

fn require_regular_file(fd: BorrowedFd<'_>, locator: &[u8]) -> Result<Statx> {
    let stat = stat(fd).map_err(|e| error(e, locator))?;
    match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::RegularFile => Ok(stat),
        FileType::Directory => Err(Error::new(Kind::IsADirectory, format!("`{}` is a directory", show(locator)))),
        _ => Err(Error::new(Kind::Invalid, format!("`{}` is not a regular file", show(locator)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backend;
    use efc_common::source::{SecretRef, SourceSpec};

    fn tree(dir: &std::path::Path) -> File {
        let url = format!("file://{}", dir.display());
        File::new(&SourceSpec::parse(&url, Default::default(), SecretRef::Anonymous).expect("a source"))
    }

    fn locator(dir: &std::path::Path, below: &str) -> Bytes {
        Bytes::from(dir.join(below).into_os_string().into_encoded_bytes())
    }

    fn new(what: NewKind) -> NewNode {
        NewNode { kind: what, mode: 0o600, uid: 0, gid: 0 }
    }

    #[tokio::test]
    async fn nothing_is_changed_through_a_symbolic_link() {
        let outside = tempfile::tempdir().expect("outside");
        std::fs::write(outside.path().join("file"), "content").expect("file");
        let before = std::fs::metadata(outside.path().join("file")).expect("metadata");
        let dir = tempfile::tempdir().expect("dir");
        std::os::unix::fs::symlink(outside.path(), dir.path().join("door")).expect("link");
        std::os::unix::fs::symlink(outside.path().join("file"), dir.path().join("link")).expect("link");
        std::fs::write(dir.path().join("own"), "own").expect("file");
        let t = tree(dir.path());
        let root = t.root().await.expect("root").locator;
        let dir_link = locator(dir.path(), "door");
        let link = locator(dir.path(), "link");
        let through = locator(dir.path(), "door/file");
        let mode = Change { mode: Some(0o777), size: Some(0), ..Change::default() };
        for what in [NewKind::File, NewKind::Directory, NewKind::Fifo] {
            assert!(t.create(&dir_link, b"x", &new(what)).await.is_err());
        }
        assert!(t.remove(&dir_link, b"file", false).await.is_err());
        assert!(t.rename((&dir_link, b"file"), (&root, b"x"), RenameMode::Replace).await.is_err());
        assert!(t.rename((&root, b"own"), (&dir_link, b"x"), RenameMode::Replace).await.is_err());
        assert!(t.link(&through, &root, b"x").await.is_err());
        assert!(t.set_attr(&through, &mode).await.is_err_and(|e| e.is(Kind::Stale)));
        assert!(t.set_attr(&link, &mode).await.is_err());
        assert!(t.set_xattr(&through, b"user.x", b"", 0).await.is_err());
        for bad in [&through, &link, &dir_link] {
            assert!(t.open(bad, true).await.is_err());
        }
        // Create must not follow an existing symbolic link.
        assert!(t.create(&root, b"link", &new(NewKind::File)).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
        let after = std::fs::metadata(outside.path().join("file")).expect("metadata");
        assert_eq!(std::fs::read_dir(outside.path()).expect("list").count(), 1);
        assert_eq!((after.len(), after.permissions()), (before.len(), before.permissions()));
        t.remove(&root, b"door", false).await.expect("the link itself");
        assert!(outside.path().exists());
    }

    #[tokio::test]
    async fn a_new_node_is_removed_if_setting_its_owner_fails() {
        let dir = tempfile::tempdir().expect("dir");
        let t = tree(dir.path());
        let root = t.root().await.expect("root").locator;
        for what in [NewKind::File, NewKind::Directory, NewKind::Symlink("x".into()), NewKind::Fifo] {
            let nobody = NewNode { uid: u32::MAX, ..new(what) };
            assert!(t.create(&root, b"half", &nobody).await.is_err_and(|e| e.is(Kind::Invalid)));
            assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 0);
        }
    }

    #[tokio::test]
    async fn an_open_file_stays_usable_after_unlink() {
        let dir = tempfile::tempdir().expect("dir");
        let t = tree(dir.path());
        let root = t.root().await.expect("root").locator;
        let made = t.create(&root, b"file", &new(NewKind::File)).await.expect("create");
        let open = t.open(&made.locator, true).await.expect("open");
        t.remove(&root, b"file", false).await.expect("remove");
        let node = open.write(0, Bytes::from_static(b"content")).await.expect("write");
        assert_eq!((node.attr.nlink, node.attr.size, node.locator), (0, 7, made.locator));
        let change = Change { size: Some(3), mode: Some(0o640), uid: Some(5), ..Change::default() };
        let attr = open.set_attr(&change).await.expect("set").attr;
        assert_eq!((attr.size, attr.mode, attr.uid), (3, Some(0o640), Some(5)));
        assert_eq!(open.read(0..10).await.expect("read"), &b"con"[..]);
        open.sync(false).await.expect("sync");
    }
}
