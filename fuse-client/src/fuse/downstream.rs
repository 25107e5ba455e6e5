//! Lets a source's file system update the kernel's caches.

use super::binds::BoundDirectories;
use super::callers;
use super::holders::{self, FileId};
use crate::kernel::{NodeSpace, Session, drop_thread_fds};
use async_trait::async_trait;
use efc_common::{Error, Kind, Result};
use efc_vfs::{Abilities, Closing, Downstream, Holders, Locking, Notification, SetIdRights};
use fs_err::File;
use fs_err::os::unix::fs::OpenOptionsExt;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tracing::warn;

/// How long a close waits for the search for other descriptors. Parts of `/proc` block while a
/// process calls `exec`, which may itself be waiting for that close.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel as seen by one source, which uses its own node numbers.
pub(crate) struct KernelCache {
    /// The reference is weak, because the session owns the file system.
    session: OnceLock<(Weak<Session>, Abilities)>,
    space: NodeSpace,
    mountpoint: PathBuf,
    binds: parking_lot::Mutex<BoundDirectories>,
}

impl KernelCache {
    /// Creates the cache of the source that appears at `mountpoint`, with its nodes in `space`.
    pub(crate) fn new(space: NodeSpace, mountpoint: PathBuf) -> KernelCache {
        KernelCache { session: OnceLock::new(), space, mountpoint, binds: Default::default() }
    }

    pub(super) fn attach(&self, session: &Arc<Session>) {
        if self.session.set((Arc::downgrade(session), session.notifier().abilities())).is_err() {
            warn!("ignoring a second kernel session");
        }
    }

    fn session(&self) -> Result<Arc<Session>> {
        let session = self.session.get().and_then(|(session, _)| session.upgrade());
        session.ok_or_else(|| Error::new(Kind::Unavailable, "the kernel session is not running"))
    }

    /// Converts the source's node numbers to the mount-wide ids that the kernel uses.
    fn for_kernel(&self, mut what: Notification) -> Notification {
        let nodes = match &mut what {
            Notification::InvalidateInode { node, .. }
            | Notification::ExpireEntry { parent: node, .. }
            | Notification::DropEntry { parent: node, .. }
            | Notification::RaiseSize { node, .. } => std::slice::from_mut(node),
            Notification::Prune { nodes } => &mut nodes[..],
        };
        for node in nodes {
            *node = self.space.node(*node);
        }
        what
    }
}

#[async_trait]
impl Downstream for KernelCache {
    fn abilities(&self) -> Option<Abilities> {
        self.session.get().filter(|(session, _)| session.strong_count() > 0).map(|(_, abilities)| *abilities)
    }

    fn try_notify(&self, what: Notification) -> Result<()> {
        self.session()?.notifier().try_notify(self.for_kernel(what))
    }

    async fn notify(&self, what: Notification, timeout: Duration) -> Result<()> {
        self.session()?.notifier().notify(self.for_kernel(what), timeout).await.map(drop)
    }

    fn holds(&self, node: u64) -> Result<bool> {
        self.session()?.notifier().holds(self.space.node(node))
    }

    fn follow_rename(&self, path: PathBuf, rename: Box<dyn FnOnce() + Send>) {
        let path = self.mountpoint.join(path);
        // The lookup blocks until this same process answers it, so it needs its own thread.
        if let Err(e) = std::thread::Builder::new().name("efc-lookup".into()).spawn(move || look_up(&path, rename)) {
            warn!(error = %e, "cannot start a thread to look up a renamed directory");
        }
    }

    /// A successor has its opens before it has a session, and must not end them then.
    fn passes_through(&self) -> bool {
        self.session().ok().is_none_or(|session| session.passes_through())
    }

    fn open_backing(&self, file: BorrowedFd<'_>) -> Result<u32> {
        self.session()?.open_backing(file)
    }

    fn close_backing(&self, id: u32) {
        if let Ok(session) = self.session() {
            session.close_backing(id);
        }
    }

    fn bound_directories(&self) -> Arc<[PathBuf]> {
        let Some(device) = self.session().ok().and_then(|session| session.device()) else { return Arc::default() };
        self.binds.lock().below(&self.mountpoint, device)
    }

    fn uid_of(&self, thread: u32) -> Option<u32> {
        callers::uid_of(thread)
    }

    fn process_of(&self, thread: u32) -> Option<u32> {
        callers::process_of(thread)
    }

    fn pods_of(&self, thread: u32) -> Vec<String> {
        crate::telemetry::pods::uids_of(thread).unwrap_or_default()
    }

    fn is_same_process(&self, one: u32, other: u32) -> Option<bool> {
        callers::is_same_process(one, other)
    }

    fn is_killed(&self, thread: u32) -> bool {
        self.session().is_ok_and(|session| session.is_killed(thread))
    }

    async fn holders(&self, closing: Closing) -> Holders {
        let Some(device) = self.session().ok().and_then(|session| session.device()) else { return Holders::Unknown };
        if closing.thread == 0 {
            return Holders::Unknown;
        }
        let file = FileId { device, ino: self.space.node(closing.ino) };
        let search = tokio::task::spawn_blocking(move || holders::search(file, &closing));
        match tokio::time::timeout(SEARCH_TIMEOUT, search).await {
            Ok(Ok(holders)) => holders,
            _ => Holders::Unknown,
        }
    }

    fn set_id_rights(&self, thread: u32, gid: u32) -> SetIdRights {
        callers::set_id_rights(thread, gid)
    }

    fn lacks_owner_rights(&self, thread: u32, uid: u32) -> bool {
        callers::lacks_owner_rights(thread, uid)
    }

    async fn is_writing(&self, thread: u32) -> bool {
        callers::is_writing(thread).await
    }

    async fn is_opening(&self, thread: u32) -> bool {
        callers::is_opening(thread).await
    }

    async fn may_open_existing(&self, thread: u32) -> bool {
        callers::may_open_existing(thread).await
    }

    async fn is_creating(&self, thread: u32) -> bool {
        callers::is_creating(thread).await
    }

    async fn is_getting_xattr(&self, thread: u32) -> bool {
        callers::is_getting_xattr(thread).await
    }

    async fn locking(&self, thread: u32) -> Option<Locking> {
        callers::locking(thread).await
    }
}

/// Looks up a directory's new path through the mount, which makes the kernel move its dentry. Until
/// then, `getcwd` returns the old name.
fn look_up(path: &Path, rename: impl FnOnce()) -> std::io::Result<()> {
    drop_thread_fds()?;
    // Keep the new parent open, so that the kernel cannot forget its inode.
    let parent = path.parent().unwrap_or(path);
    let _open = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(parent)?;
    rename();
    fs_err::symlink_metadata(path).map(drop)
}
