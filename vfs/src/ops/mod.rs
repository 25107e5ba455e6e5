//! Implements the operations of a file system.
//!
//! [`start`] builds a [`Vfs`], and [`requests`] has one method for each of its operations.
//! They call the parts of [`FsCore`], which are grouped by subject: `meta`, `data`, `names`,
//! `leases` and `takeover`.
//!
//! Two settings affect most operations:
//!
//! - A read-only mount has no [`WritePath::tree`]. It rejects changes and has handles only
//!   for passthrough. Its inodes normally stand for one version of a file, whereas the inodes of a
//!   read-write mount *follow* a file across versions (see [`crate::inodes`]).
//! - With leases, cached metadata is valid only while the masters grant the right to cache it. Each
//!   request holds [`RequestGuards`] until its reply is written, which delays a recall of those
//!   leases. Without leases, only the `ttl` limits caching.

mod announce;
mod answer;
mod attributes;
mod budget;
mod data;
mod dispatch;
mod image;
mod inline;
mod leases;
mod meta;
mod names;
mod open_dirs;
mod permit;
mod readdir;
mod requests;
mod start;
mod takeover;

pub use announce::Announcer;
pub use answer::Answer;
pub use data::authors::Dirty;
pub use image::Image;

use crate::inodes::{Inode, Namespace, ROOT_ID};
use crate::read::Reader;
use crate::read::prefetch::Obstacle;
use crate::read::source::DataSource;
use crate::{Notification, lease};
use data::authors::Authors;
use data::io::FileIo;
use data::locks::Locks;
use data::open::OpenFiles;
use data::pages::KernelView;
use data::passthrough::Passthrough;
use data::reads::Reads;
use data::uploads::WritePath;
use data::versions::Versions;
use efc_common::node::Node;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use leases::freshness::Leasing;
use leases::recall::Recalls;
use meta::Metadata;
use meta::directory::Directories;
use names::change::Edits;
use names::quota::Quota;
use names::removed::SillyDirs;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use takeover::failover::Handover;
use takeover::recovery::Recovery;

/// The file system of one source, which is a directory tree at an origin. Clones share their state.
#[derive(Clone)]
pub struct Vfs {
    shared: Arc<FsCore>,
}

/// The parts of a [`Vfs`], which it shares with its tasks. Each part uses only those above it.
pub(crate) struct FsCore {
    runtime: tokio::runtime::Handle,
    /// Owns the tasks that answer requests.
    tasks: TaskGroup,
    namespace: Arc<Namespace>,
    source: Arc<DataSource>,
    files: Arc<OpenFiles>,
    directories: Arc<Directories>,
    writes: Arc<WritePath>,
    leasing: Arc<Leasing>,
    quota: Arc<Quota>,
    handover: Arc<Handover>,
    kernel: Arc<KernelView>,
    locks: Arc<Locks>,
    meta: Arc<Metadata>,
    silly: Arc<SillyDirs>,
    recovery: Arc<Recovery>,
    reads: Arc<Reads>,
    versions: Arc<Versions>,
    passthrough: Arc<Passthrough>,
    io: Arc<FileIo>,
    edits: Arc<Edits>,
    recalls: Arc<Recalls>,
    /// `None` without `writeback`.
    authors: Option<Authors>,
    /// `None` if no tenant can be watching.
    unreported: Option<leases::news::Unreported>,
    open_dirs: Mutex<open_dirs::OpenDirs>,
    /// The share of the memory budget for names (see `budget.rs`).
    names_bytes: AtomicU64,
}

impl Vfs {
    /// The node id of the top directory.
    pub const ROOT: u64 = ROOT_ID;

    /// Returns whether a volume contains the directory at `path`, and whether there is one at or
    /// below it. `path` has the names from the root.
    pub fn volumes_at(&self, path: &[bytes::Bytes]) -> (bool, bool) {
        let found = |volumes: &Arc<crate::volumes::Volumes>| {
            (volumes.at(|| path.to_vec()).is_some(), volumes.below(path).is_some())
        };
        self.shared.quota.volumes.as_ref().map(found).unwrap_or_default()
    }

    /// Returns whether leases keep its caches valid.
    pub fn is_strict(&self) -> bool {
        self.shared.leasing.strict.is_some()
    }

    /// Returns whether all changes are refused.
    pub fn is_read_only(&self) -> bool {
        self.shared.writes.tree.is_none()
    }

    /// Returns whether any file has a handle.
    pub fn has_open_files(&self) -> bool {
        !self.shared.files.inodes().is_empty()
    }

    /// Returns whether no file is open and the kernel has forgotten the root. No process can then
    /// have its working directory in this source.
    pub fn is_unused(&self) -> bool {
        let Some(notifier) = self.shared.kernel.notifier() else { return false };
        if !self.shared.files.is_empty() {
            return false;
        }
        // A file that was open when the source was removed stays cached, and keeps the root.
        let nodes = self.shared.namespace.all().iter().map(|inode| inode.id).take(budget::BATCH as usize).collect();
        self.shared.kernel.notify(Notification::Prune { nodes });
        notifier.holds(ROOT_ID).is_ok_and(|held| !held)
    }

    /// Returns the lease statistics, or `None` without strict consistency.
    pub fn leases(&self) -> Option<lease::Counts> {
        self.shared.leasing.strict.as_ref().map(|b| b.leases.counts())
    }

    /// Returns the number of inodes that have not been forgotten.
    pub fn inode_count(&self) -> u64 {
        self.shared.namespace.len()
    }

    /// Returns the top directory as the origin describes it.
    pub fn root(&self) -> Node {
        let now = self.shared.namespace.root().current();
        Node { locator: now.locator.clone(), version: now.version.clone(), attr: now.attr.clone() }
    }

    /// Returns what is known about a node now, without checking whether that is still valid.
    pub fn known(&self, node: u64) -> Option<Node> {
        Some(self.shared.namespace.get(node)?.current().node())
    }

    /// Returns the path of a node, which starts with a slash.
    pub fn path_of(&self, node: u64) -> Option<String> {
        Some(self.shared.namespace.get(node)?.path())
    }

    /// Returns the way to the workers and the origin, which bypasses this file system's caches.
    pub fn source(&self) -> &Arc<DataSource> {
        &self.shared.source
    }

    /// Returns the group of a node at the origin.
    pub fn group_of(&self, node: u64) -> Option<u32> {
        self.shared.namespace.get(node)?.current().attr.gid
    }

    /// Returns the reader that serves file data.
    pub fn reader(&self) -> &Reader {
        &self.shared.reads.reader
    }

    /// Returns the name and the rate limits of each volume for which calls are waiting.
    pub fn volume_limits_in_the_way(&self) -> Vec<(String, efc_common::throttle::Rates)> {
        self.shared.quota.volumes.as_ref().map_or_default(|volumes| volumes.limits_in_the_way())
    }

    /// Returns the version of a file that the workers could cache, unless only this mount has it.
    pub fn stored_file(&self, node: u64) -> Option<efc_client::peers::FileRef> {
        let inode = self.shared.inode(node).ok().filter(|inode| inode.kind == efc_common::node::FileKind::File)?;
        Some(self.shared.source.file(&inode)).filter(|file| !self.shared.source.is_placeholder(&file.version))
    }

    /// Waits until the volume of `node` allows the `bytes` that a user's warm-up has fetched.
    pub async fn pay_for_warm_up(&self, node: u64, bytes: u64) {
        if let Some(volume) =
            self.shared.inode(node).ok().and_then(|inode| self.shared.quota.volume_with_io_limits(&inode))
        {
            volume.throttle(bytes).await;
        }
    }

    /// Returns why the latest misses were not prefetched, if anything is in the way.
    pub fn prefetch_obstacle(&self) -> Option<Obstacle> {
        self.shared.reads.prefetcher.obstacle()
    }

    /// Stores what `record` has collected so far, and logs a failure.
    pub async fn save_trace(&self) {
        self.shared.reads.traces.save().await;
    }

    /// Commits the journal for a successor, after this process has stopped answering requests.
    pub fn commit_journal(&self) {
        self.shared.handover.commit_journal();
    }
}

impl FsCore {
    fn inode(&self, id: u64) -> Result<Arc<Inode>> {
        self.namespace.in_use(id).ok_or_else(|| Error::new(Kind::Stale, "unknown node id").with("node", id))
    }
}
