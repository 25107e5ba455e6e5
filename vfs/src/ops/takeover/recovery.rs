//! Restores the open files and unfinished requests of the previous mount process (the predecessor).
//! `failover.rs` describes how it has recorded them.

use super::failover::{Handover, TrackedRequest};
use crate::errors::is_gone;
use crate::inodes::change::Update;
use crate::inodes::{Inode, Namespace, ROOT_ID};
use crate::ops::data::open::{OpenFiles, SillyRenamed};
use crate::ops::data::pages::KernelView;
use crate::ops::data::uploads::WritePath;
use crate::ops::leases::freshness::Leasing;
use crate::ops::leases::renamed::FOLLOW_TIMEOUT;
use crate::ops::meta::Metadata;
use crate::ops::meta::replaced::LostFile;
use crate::ops::names::removed::remove_silly_renamed;
use crate::pending::Pending;
use crate::read::source::DataSource;
use crate::validity::Freshness;
use bytes::Bytes;
use efc_backend::tree::OpenFile;
use efc_common::identity::{Identity, is_provisional};
use efc_common::lease::{FileKey, LeaseSpec};
use efc_common::node::{Attr, Node};
use efc_common::{Error, Kind, Result};
use efc_proto::convert;
use efc_proto::state::{self, attempt};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, info, warn};

/// The number of inherited files that are reopened concurrently.
const CONCURRENT_OPENS: usize = 64;
/// How long an append waits for the predecessor's unfinished append to the same file. The wait
/// needs a limit, because the unfinished append is never resent if its caller has exited.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to let the origin finish the predecessor's in-flight requests before checking or
/// repeating them. This is nearly always enough.
const ORIGIN_DRAIN_DELAY: Duration = Duration::from_millis(100);
/// How long to wait before checking whether the kernel holds an inode that it may be about to get.
/// It only creates the inode once the thread that has got the reply is scheduled again.
const PROBE_DELAY: Duration = Duration::from_secs(5);

/// What the predecessor left unfinished.
#[derive(Default)]
pub(crate) struct Unfinished {
    /// The ids of rename requests that already took effect, each with the former locator that other
    /// mounts may not have been told of.
    renamed: Mutex<HashMap<u64, Option<Bytes>>>,
    /// The node id of each unfinished append, by request id.
    appends: Mutex<BTreeMap<u64, u64>>,
    appended: Notify,
    /// The id and lookup count of each inherited inode, and whether a recorded reply has it.
    nodes: Mutex<Vec<(u64, u64, bool)>>,
    /// The highest id of an inherited inode. Newer inodes have exact lookup counts.
    last_inherited: AtomicU64,
    /// When each inode's latest call of [`Recovery::probe_later`] was made.
    probes: Mutex<HashMap<u64, Instant>>,
}

/// Finishes the work that the predecessor left.
pub(crate) struct Recovery {
    pub(crate) left: Unfinished,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) meta: Arc<Metadata>,
}

impl Recovery {
    /// Recovers the predecessor's unfinished requests and open files. `files` holds the descriptors
    /// of open files that were unlinked, by node id.
    ///
    /// # Errors
    /// Fails if the origin does not respond.
    pub(crate) async fn restore(&self, state: state::Checkpoint, files: HashMap<u64, OwnedFd>) -> Result<()> {
        let Some(failover) = &self.handover.failover else { return Ok(()) };
        if let Some(root) = &self.namespace.root().dir
            && !(self.leasing.strict.is_some() && self.namespace.follows())
        {
            root.note_renewal();
        }
        for at in &state.absent {
            let Some(parent) = self.namespace.get(at.parent) else { continue };
            if let Some(dir) = &parent.dir {
                dir.inherit_absent(&at.name, self.leasing.usual.ttl);
            }
        }
        let promised = failover.keeper.promised_nodes();
        *self.left.nodes.lock() = state.inodes.iter().map(|i| (i.id, i.lookups, promised.contains(&i.id))).collect();
        let last = state.inodes.iter().map(|inode| inode.id).max();
        self.left.last_inherited.store(last.unwrap_or(0), Relaxed);
        let begun = failover.keeper.unfinished();
        let behind = HashSet::<&Bytes>::from_iter(state.deferred.iter().flat_map(|d| &d.node).map(|n| &n.locator));
        let is_changed = |locator: &Bytes| is_provisional(locator) || behind.contains(locator);
        let changed = state.inodes.iter().filter(|i| i.node.as_ref().is_some_and(|n| is_changed(&n.locator)));
        for inode in changed.filter_map(|i| self.namespace.get(i.id)) {
            self.writes.changes.follow(&inode);
        }
        if self.writes.quirks.is_remote && !(begun.is_empty() && state.deferred.is_empty()) {
            tokio::time::sleep(ORIGIN_DRAIN_DELAY).await;
        }
        for (unique, attempt) in begun {
            match attempt.what {
                Some(attempt::What::Rename(r)) => self.recover_rename(unique, &r).await?,
                Some(attempt::What::Append(a)) => drop(self.left.appends.lock().insert(unique, a.node)),
                None => {}
            }
        }
        if let Some(leasing) = &self.leasing.strict {
            // A rename hint finds a directory by the key of its lease.
            let inherited = state.inodes.iter().filter_map(|saved| self.namespace.get(saved.id));
            for dir in inherited.filter(|inode| inode.dir.is_some()) {
                drop(leasing.dir(&self.namespace, &dir));
            }
        }
        self.restore_files(state, files).await;
        self.writes.changes.finish_resume(self.leasing.strict.is_some()).await;
        Ok(())
    }

    /// Returns the leases that a bucket's dirty files need after a takeover or a lost session.
    pub(crate) fn unflushed_leases(&self) -> Vec<LeaseSpec> {
        let Some(leasing) = &self.leasing.strict else { return Vec::new() };
        if self.writes.overlay.is_none() {
            return Vec::new();
        }
        let root = self.namespace.root().locator();
        let lease = |file: Pending| {
            let (dir, name) = leasing.split(&[&root[..], &file.path].concat().into());
            let dir = leasing.key_of(&dir).ok()?;
            let files = [name].into_iter().chain(self.writes.changes.order_name()).flat_map(FileKey::new);
            let files = files.map(|file| LeaseSpec::change_file(dir.clone(), file));
            // The directory's lease covers a name that the store lacks.
            Some(Vec::from_iter(files.chain([LeaseSpec::change(dir.clone())])))
        };
        Vec::from_iter(BTreeSet::from_iter(self.writes.changes.pending().into_iter().filter_map(lease).flatten()))
    }

    /// Removes the inherited inodes that the kernel no longer holds. The kernel does not resend a
    /// FORGET that the predecessor read but did not journal.
    ///
    /// This never removes a live inode. One that is open or in a recorded reply is probed again
    /// later, because the kernel may be about to get it. One that was looked up since the takeover
    /// has another lookup count.
    pub(crate) fn forget_lost_nodes(self: &Arc<Self>) {
        let nodes = std::mem::take(&mut *self.left.nodes.lock());
        if nodes.is_empty() {
            return;
        }
        let this = self.clone();
        let look = move || {
            let count = nodes.len();
            let mut forgotten = 0;
            for (id, lookups, is_promised) in nodes {
                let Some(notifier) = this.kernel.notifier() else { return };
                match notifier.holds(id) {
                    Ok(true) => {}
                    Ok(false) if is_promised || this.files.is_open(id) => this.probe_later(id, lookups),
                    Ok(false) => forgotten += usize::from(this.namespace.forget_all(id, lookups)),
                    Err(e) => return debug!(error = %e, "cannot query which inodes the kernel holds"),
                }
            }
            info!(nodes = count, forgotten, "removed inherited inodes that the kernel no longer holds");
        };
        drop(self.runtime.spawn_blocking(look));
    }

    /// Handles FORGET, and removes an inherited inode even if its lookup count is too high.
    ///
    /// The predecessor may have journaled lookups and died before it replied. One READDIRPLUS can
    /// leave hundreds of such lookups, and the kernel never forgets them. If an inherited inode
    /// survives a FORGET, this function therefore probes whether the kernel still holds it.
    pub(crate) fn forget(self: &Arc<Self>, id: u64, count: u64) {
        let left = self.namespace.forget(id, count);
        if left > 0 && id <= self.left.last_inherited.load(Relaxed) {
            self.probe_later(id, left);
        }
    }

    /// Removes an inode after [`PROBE_DELAY`], if the kernel does not hold it then and it still has
    /// that many `lookups`.
    fn probe_later(self: &Arc<Self>, id: u64, lookups: u64) {
        let core = Arc::downgrade(self);
        let asked = Instant::now();
        self.left.probes.lock().insert(id, asked);
        self.runtime.spawn(async move {
            tokio::time::sleep(PROBE_DELAY).await;
            let Some(core) = core.upgrade() else { return };
            let is_gone = core.kernel.notifier().is_some_and(|notifier| notifier.holds(id).is_ok_and(|held| !held));
            let mut pending = core.left.probes.lock();
            // A later probe replaces this one.
            if pending.get(&id) == Some(&asked) {
                pending.remove(&id);
                if is_gone {
                    core.namespace.forget_all(id, lookups);
                }
            }
        });
    }

    /// Checks whether an unfinished rename took effect at the origin, and updates the namespace if
    /// so.
    async fn recover_rename(&self, unique: u64, r: &attempt::Rename) -> Result<()> {
        let namespace = &self.namespace;
        let (Some(from), Some(to)) = (namespace.get(r.from), namespace.get(r.to)) else { return Ok(()) };
        self.writes.changes.recover_own_renames(&from.locator(), &to.locator()).await?;
        // A rename can change an object's file id, so it is enough that only the new name exists.
        let has_id = |n: &Node, id| {
            let moved = Attr { fileid: id, ..n.attr.clone() };
            from.identity == Identity::Key || from.identity.compare(&moved, &n.attr).ids_match
        };
        // If the file's creation was still deferred, the attempt has no file id. Compare with the
        // inode that has the name instead.
        let is_known_as = |dir: &Inode, name: &Bytes, n: &Node| {
            r.fileid == 0 && namespace.child(dir, name).is_some_and(|known| known.may_follow(n))
        };
        let is_it =
            |n: &Node| has_id(n, r.fileid) || is_known_as(&from, &r.name, n) || is_known_as(&to, &r.new_name, n);
        let at_target = self.lookup_if_exists(&to, &r.new_name).await?;
        let Some(moved) = at_target.filter(is_it) else { return Ok(()) };
        let at_source = self.lookup_if_exists(&from, &r.name).await?;
        if at_source.as_ref().is_some_and(is_it) {
            return Ok(());
        }
        info!(
            path = format!("{}/{}", to.path(), r.new_name.escape_ascii()),
            "a rename by the previous mount process had already taken effect"
        );
        let is_known = namespace.child(&from, &r.name).is_some_and(|i| has_id(&moved, i.attr().fileid))
            || is_known_as(&from, &r.name, &moved);
        let former = namespace.child(&from, &r.name).filter(|_| is_known && !r.exchange).map(|known| known.locator());
        self.left.renamed.lock().insert(unique, former.filter(|locator| !is_provisional(locator)));
        match at_source {
            _ if !is_known => {}
            Some(back) if r.exchange => {
                namespace.exchanged((&from, &r.name, back.locator), (&to, &r.new_name, moved.locator));
            }
            _ => namespace.renamed((&from, &r.name), (&to, &r.new_name), moved.locator),
        }
        Ok(())
    }

    async fn lookup_if_exists(&self, dir: &Inode, name: &Bytes) -> Result<Option<Node>> {
        match self.source.lookup(&dir.locator(), name).await {
            Ok(node) => Ok(Some(node)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::Stale) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns `Some` if the predecessor completed this rename, and clears that record. It has the
    /// former locator if a rename hint may still be due.
    pub(crate) fn was_renamed(&self, request: &TrackedRequest) -> Option<Option<Bytes>> {
        request.is_in_doubt().then(|| self.left.renamed.lock().remove(&request.unique))?
    }

    /// Waits for the predecessor's unfinished appends to `node`, other than this request itself.
    pub(crate) async fn wait_for_inherited_appends(&self, request: &TrackedRequest, node: u64) {
        let others = || self.left.appends.lock().iter().any(|(unique, n)| *n == node && *unique != request.unique);
        let ended = async {
            loop {
                let appended = self.left.appended.notified();
                if !others() {
                    return;
                }
                appended.await;
            }
        };
        if tokio::time::timeout(APPEND_TIMEOUT, ended).await.is_err() {
            // The requests were not resent in time, so later appends should not wait for them.
            self.left.appends.lock().retain(|unique, n| *n != node || *unique == request.unique);
        }
    }

    /// Marks an inherited append as finished and wakes the appends that wait for it.
    pub(crate) fn appended(&self, request: &TrackedRequest) {
        if request.is_in_doubt() && self.left.appends.lock().remove(&request.unique).is_some() {
            self.left.appended.notify_waiters();
        }
    }

    async fn restore_files(&self, mut state: state::Checkpoint, mut files: HashMap<u64, OwnedFd>) {
        if self.writes.tree.is_none() {
            if let Some((tracker, descriptions)) = self.leasing.locks().zip(files.remove(&ROOT_ID)) {
                tracker.descriptions.get_or_init(|| Arc::new(descriptions.into()));
            }
            self.handover.modes.restore(&state, |node| files.remove(&node).map(Into::into));
            state.handles.clear();
        }
        let mut by_node: BTreeMap<u64, Vec<state::Handle>> = BTreeMap::new();
        for h in state.handles {
            by_node.entry(h.node).or_default().push(h);
        }
        let last = by_node.values().flatten().map(|h| h.fh).max().unwrap_or(0);
        self.files.next_handle.fetch_max(last + 1, Relaxed);
        let opened: Vec<_> = by_node.into_iter().map(|(node, handles)| (node, handles, files.remove(&node))).collect();
        let count = opened.len();
        let mut lost = 0;
        let search_end = Instant::now() + FOLLOW_TIMEOUT;
        let opened = stream::iter(opened).map(|(node, handles, fd)| async move {
            let inode = self.namespace.get(node)?;
            let write = handles.iter().any(|h| h.flags & libc::O_ACCMODE != libc::O_RDONLY);
            let kept = fd.is_some();
            let file = match handles.iter().find_map(|h| self.writes.changes.resume(h.dirty_file)) {
                Some(file) => {
                    // If another file had replaced this one at its key, the staged state may
                    // describe that file. A reader's inode must not take its attributes.
                    let own = file.staged_node().filter(|node| write || inode.compare(node).is_same_file());
                    own.inspect(|node| self.catch_up(&inode, node));
                    Ok(file)
                }
                None => match self.open_again(&inode, fd, write).await {
                    // No process has heard of the renames during the takeover.
                    Err(e) if is_gone(&e) && self.meta.follow_inherited(&inode, search_end).await => {
                        self.open_again(&inode, None, write).await
                    }
                    opened => opened,
                },
            };
            Some((inode, handles, file, kept))
        });
        let mut opened = opened.buffer_unordered(CONCURRENT_OPENS);
        while let Some(one) = opened.next().await {
            // If the kernel has forgotten the inode, its handles are closed or about to be closed.
            let Some((inode, handles, file, kept)) = one else { continue };
            let file = file.unwrap_or_else(|e| {
                lost += 1;
                warn!(path = inode.path(), error = %e, "cannot reopen a file after the takeover");
                Arc::new(LostFile(None))
            });
            // The journal does not record reads, so assume that the kernel has pages of the file.
            inode.note_read();
            inode.active().pages.lock().left_incomplete(0..u64::MAX);
            for handle in &handles {
                self.files.restore(handle, inode.clone(), file.clone());
                if handle.flags & libc::O_ACCMODE != libc::O_WRONLY {
                    self.source.users().note_reader(&inode, convert::actor_from_wire(handle.user.as_ref()));
                }
            }
            if kept {
                self.files.keep(inode.id);
            }
        }
        drop(opened);
        if count > 0 {
            info!(files = count, lost, "reopened the files of the previous mount process");
        }
        for hidden in &state.silly_renamed {
            if self.files.is_open(hidden.node) {
                self.files.restore_silly_renamed(hidden);
            } else if let Ok(tree) = self.writes.tree()
                && let Err(e) = remove_silly_renamed(tree, &SillyRenamed::from(hidden)).await
            {
                warn!(name = %hidden.name.escape_ascii(), error = %e, "a removed file stays at the origin \
                    because its hidden name cannot be deleted");
            }
        }
        for node in files.into_keys() {
            self.handover.drop_file(node);
        }
    }

    /// Updates an inherited inode. The journal does not record writes, and a read without a lease
    /// trusts the inode's size and version.
    fn catch_up(&self, inode: &Arc<Inode>, node: &Node) {
        if self.namespace.refresh(inode, node, Freshness::NONE.stamp()) == Update::NewVersion {
            inode.note_stale_pages();
        }
    }

    /// Reopens an inherited file, using the descriptor from the supervisor if there is one.
    async fn open_again(&self, inode: &Arc<Inode>, fd: Option<OwnedFd>, write: bool) -> Result<Arc<dyn OpenFile>> {
        let tree = self.writes.tree()?;
        if let Some(file) = fd.and_then(|fd| tree.reopen(fd, &inode.locator())) {
            if self.leasing.strict.is_none() {
                self.catch_up(inode, &file.attr().await?);
            }
            return Ok(file);
        }
        if inode.is_stale() {
            return Ok(Arc::new(LostFile::like(inode)));
        }
        let file = tree.open(&inode.locator(), write).await?;
        let node = file.attr().await?;
        if !inode.compare(&node).is_same_file() {
            return Err(Error::new(Kind::Stale, "the file has been replaced by another file"));
        }
        if self.leasing.strict.is_none() {
            self.catch_up(inode, &node);
        }
        Ok(file)
    }
}
