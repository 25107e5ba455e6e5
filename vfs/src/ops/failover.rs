//! Lets a new mount process (the successor) resume the requests and open files of the previous one
//! (the predecessor). See `docs/design/failover.md`.
//!
//! The kernel resends unanswered requests after a takeover, but some changes must not run twice.
//! [`TrackedRequest::begin`] therefore records each such attempt before it goes to the origin. The
//! reply is also recorded before it is sent.
//!
//! If the successor finds a recorded reply, it sends that reply again. If it finds only an attempt,
//! the request is *in doubt*. The successor repeats the request and checks whether the first
//! attempt explains any error. For example, a repeated MKDIR may find the directory that the first
//! attempt created (see [`efc_backend::tree::Tree::in_doubt`]).

use super::FsCore;
use super::open::SillyRenamed;
use super::removed::remove_silly_renamed;
use super::replaced::LostFile;
use crate::inodes::change::Update;
use crate::inodes::{Freshness, Inode, Namespace};
use crate::journal::{Journal, Snapshot};
use crate::lease::Succession;
use crate::lock::InheritedLocks;
use crate::pending::ChangeLog;
use crate::{Caller, Keeper, SourceItem};
use bytes::Bytes;
use efc_backend::tree::{DynTree, OpenFile};
use efc_common::id::{Incarnation, SessionId};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_proto::state::{self, attempt};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::Release};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

/// The number of inherited files that are reopened concurrently.
const CONCURRENT_OPENS: usize = 64;
/// How long an append waits for the predecessor's unfinished append to the same file. The wait
/// needs a limit, because the unfinished append is never resent if its caller has exited.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to let the origin finish the predecessor's in-flight requests before checking or
/// repeating them. This is nearly always enough.
const ORIGIN_DRAIN_DELAY: Duration = Duration::from_millis(100);
/// How long to wait after a FORGET before checking whether the kernel still holds the inode. A
/// lookup may just have been answered, and the kernel only creates its inode once the calling
/// thread is scheduled again.
const PROBE_DELAY: Duration = Duration::from_secs(5);

/// The state that lets the mount outlive this process.
pub(super) struct Journaling {
    /// Records inodes, open files and locks.
    pub(super) journal: Arc<Journal>,
    keeper: Arc<dyn Keeper>,
}

/// Tracks the work that the predecessor left unfinished.
#[derive(Default)]
pub(super) struct Recovery {
    /// The ids of rename requests that already took effect.
    renamed: Mutex<HashSet<u64>>,
    /// The node id of each unfinished append, by request id.
    appends: Mutex<BTreeMap<u64, u64>>,
    appended: Notify,
    /// The id and lookup count of each inherited inode.
    nodes: Mutex<Vec<(u64, u64)>>,
    /// The highest id of an inherited inode. Newer inodes have exact lookup counts.
    last_inherited: AtomicU64,
    /// The time of the latest FORGET for each inode that [`FsCore::forget`] is about to probe.
    partly_forgotten: Mutex<HashMap<u64, Instant>>,
}

/// A request that must take effect only once, even if the kernel resends it.
pub(super) struct TrackedRequest {
    /// The kernel's id for the request.
    unique: u64,
    /// The attempt that the predecessor recorded for this request.
    prior_attempt: Option<state::Attempt>,
}

impl TrackedRequest {
    /// Returns whether the predecessor may already have applied the request.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.prior_attempt.is_some()
    }

    /// Returns the offset at which the predecessor was going to append.
    pub(super) fn appended_at(&self) -> Option<u64> {
        match self.prior_attempt.as_ref()?.what.as_ref()? {
            attempt::What::Append(a) => Some(a.offset),
            attempt::What::Rename(_) => None,
        }
    }

    /// Records the attempt and returns the tree to run it on. Call this just before the change,
    /// when the request has nothing left to wait for.
    ///
    /// # Errors
    /// Fails if the mount is read-only or there is no memory for the record.
    pub(super) fn begin(&self, shared: &FsCore, what: Option<attempt::What>) -> Result<DynTree> {
        let tree = shared.tree()?;
        if let Some(failover) = &shared.parts.failover {
            failover.keeper.begin(self.unique, state::Attempt { what, ..Default::default() })?;
        }
        let doubtful = if self.is_in_doubt() { tree.in_doubt() } else { None };
        Ok(doubtful.unwrap_or_else(|| tree.clone()))
    }
}

impl Journaling {
    /// Starts the journal of `namespace` and `changes`. After a takeover, it continues from
    /// `inherited`, and `staged` holds the predecessor's staging files.
    pub(super) fn start(
        keeper: Arc<dyn Keeper>,
        namespace: &mut Namespace,
        changes: &dyn ChangeLog,
        inherited: Option<&state::Checkpoint>,
        staged: HashMap<u64, OwnedFd>,
    ) -> Result<Journaling> {
        let (state, staged) = match inherited {
            Some(state) => (state, staged),
            None => (&changes.checkpoint(namespace.checkpoint()), HashMap::new()),
        };
        let nodes = keeper.clone();
        let keep = move |fd: BorrowedFd<'_>| nodes.keep(SourceItem::Nodes, "", Some(fd));
        let journal = Arc::new(Journal::new(state, Box::new(keep))?);
        changes.preserve(&keeper, &journal, (state, staged))?;
        namespace.set_journal(journal.clone());
        Ok(Journaling { journal, keeper })
    }

    /// Returns the state and callback that carry the lease session across takeovers.
    pub(super) fn succession(&self, last: Option<(SessionId, Incarnation)>, locks: Vec<InheritedLocks>) -> Succession {
        let keeper = self.keeper.clone();
        let keep = move |session: SessionId, incarnation: Incarnation| {
            if let Err(e) = keeper.keep(SourceItem::Session, &session_text(session, incarnation), None) {
                warn!(error = %e, "cannot save the session in the supervisor; a successor would have to open a \
                    new one");
            }
        };
        Succession { last, keep: Box::new(keep), journal: self.journal.clone(), locks }
    }
}

/// Encodes a session and its incarnation for the supervisor.
fn session_text(session: SessionId, incarnation: Incarnation) -> String {
    format!("{} {}", session.0, incarnation.0)
}

/// Parses the session and incarnation that the supervisor has kept.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the text is malformed.
pub(super) fn session_from(text: &str) -> Result<(SessionId, Incarnation)> {
    let numbers = text.split_once(' ').and_then(|(s, i)| Some((s.parse().ok()?, i.parse().ok()?)));
    let (session, incarnation) =
        numbers.ok_or_else(|| Error::new(Kind::Corrupt, "cannot parse the session of the previous mount process"))?;
    Ok((SessionId(session), Incarnation(incarnation)))
}

impl FsCore {
    /// Starts tracking a request. For a resent request, loads the predecessor's attempt.
    pub(super) fn track(&self, by: &Caller) -> TrackedRequest {
        let failover = self.parts.failover.as_ref().filter(|_| by.resent);
        TrackedRequest { unique: by.unique, prior_attempt: failover.and_then(|f| f.keeper.begun_before(by.unique)) }
    }

    /// Recovers the predecessor's unfinished requests and open files. `files` holds the descriptors
    /// of open files that were unlinked, by node id.
    ///
    /// # Errors
    /// Fails if the origin does not respond.
    pub(super) async fn restore(&self, state: state::Checkpoint, files: HashMap<u64, OwnedFd>) -> Result<()> {
        let Some(failover) = &self.parts.failover else { return Ok(()) };
        // `forget_lost_nodes` later removes the inodes that the kernel does not hold. Exempt the
        // inodes in recorded replies, because the kernel may be about to receive them.
        let to_give = failover.keeper.promised_nodes();
        let held = state.inodes.iter().filter(|i| !to_give.contains(&i.id));
        *self.recovery.nodes.lock() = held.map(|i| (i.id, i.lookups)).collect();
        let last = state.inodes.iter().map(|inode| inode.id).max();
        self.recovery.last_inherited.store(last.unwrap_or(0), Relaxed);
        let begun = failover.keeper.unfinished();
        if self.parts.quirks.is_remote && !begun.is_empty() {
            tokio::time::sleep(ORIGIN_DRAIN_DELAY).await;
        }
        for (unique, attempt) in begun {
            match attempt.what {
                Some(attempt::What::Rename(r)) => self.recover_rename(unique, &r).await?,
                Some(attempt::What::Append(a)) => drop(self.recovery.appends.lock().insert(unique, a.node)),
                None => {}
            }
        }
        self.restore_files(state, files).await;
        self.parts.changes.finish_resume(self.leasing.is_some()).await;
        Ok(())
    }

    /// Removes the inherited inodes that the kernel no longer holds. The kernel does not resend a
    /// FORGET that the predecessor read but did not journal.
    ///
    /// This never removes a live inode. [`FsCore::restore`] left out the inodes that the kernel is
    /// about to receive in a recorded reply. An inode that was looked up since the takeover has a
    /// different lookup count, and also stays.
    pub(super) fn forget_lost_nodes(self: &Arc<Self>) {
        let nodes = std::mem::take(&mut *self.recovery.nodes.lock());
        if nodes.is_empty() {
            return;
        }
        let this = self.clone();
        let look = move || {
            let count = nodes.len();
            let mut forgotten = 0;
            for (id, lookups) in nodes {
                let Some(notifier) = this.notifier() else { return };
                match notifier.holds(id) {
                    Ok(true) => {}
                    Ok(false) => forgotten += usize::from(this.parts.namespace.forget_all(id, lookups)),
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
    pub(super) fn forget(self: &Arc<Self>, id: u64, count: u64) {
        let left = self.parts.namespace.forget(id, count);
        if left == 0 || id > self.recovery.last_inherited.load(Relaxed) {
            return;
        }
        let (core, forgotten_at) = (Arc::downgrade(self), Instant::now());
        self.recovery.partly_forgotten.lock().insert(id, forgotten_at);
        self.runtime.spawn(async move {
            tokio::time::sleep(PROBE_DELAY).await;
            let Some(core) = core.upgrade() else { return };
            let is_gone = core.notifier().is_some_and(|notifier| notifier.holds(id).is_ok_and(|held| !held));
            let mut pending = core.recovery.partly_forgotten.lock();
            // A later FORGET has its own probe, which replaces this one.
            if pending.get(&id) == Some(&forgotten_at) {
                pending.remove(&id);
                if is_gone {
                    core.parts.namespace.forget_all(id, left);
                }
            }
        });
    }

    /// Returns a snapshot of all journaled state.
    pub(super) fn snapshot(&self) -> Snapshot {
        let (handles, hidden) = self.files.checkpoint();
        let locks = self.leasing.as_ref().map(|b| b.leases.locks().checkpoint()).unwrap_or_default();
        let Snapshot { whole, nodes } = self.parts.namespace.snapshot();
        let whole = state::Checkpoint { handles, silly_renamed: hidden, locks, ..whole };
        Snapshot { whole: self.parts.changes.checkpoint(whole), nodes }
    }

    /// Commits the journal, and compacts it if necessary. Call this before a reply, so that a
    /// successor knows everything that the kernel knows.
    pub(super) fn commit_journal(&self) {
        let Some(failover) = &self.parts.failover else { return };
        let written = match failover.journal.commit() {
            Ok(true) => failover.journal.renew(|| self.snapshot()),
            other => other.map(drop),
        };
        if let Err(e) = written {
            error!(error = %e, "cannot write the journal; the mount would not survive a crash of this process");
        }
    }

    /// Checks whether an unfinished rename took effect at the origin, and updates the namespace if
    /// so.
    async fn recover_rename(&self, unique: u64, r: &attempt::Rename) -> Result<()> {
        let namespace = &self.parts.namespace;
        let (Some(from), Some(to)) = (namespace.get(r.from), namespace.get(r.to)) else { return Ok(()) };
        self.parts.changes.recover_own_renames(&from.locator(), &to.locator()).await?;
        // A rename can change an object's file id, so it is enough that only the new name exists.
        let has_id = |n: &Node, id| self.parts.quirks.identifies_by_key || id != 0 && n.attr.fileid == id;
        let is_it = |n: &Node| has_id(n, r.fileid);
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
        self.recovery.renamed.lock().insert(unique);
        let is_known = namespace.child(&from, &r.name).is_some_and(|i| has_id(&moved, i.attr().fileid));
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
        match self.parts.source.lookup(&dir.locator(), name).await {
            Ok(node) => Ok(Some(node)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotADirectory | Kind::Stale) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns whether the predecessor completed this rename, and clears that record.
    pub(super) fn was_renamed(&self, request: &TrackedRequest) -> bool {
        request.is_in_doubt() && self.recovery.renamed.lock().remove(&request.unique)
    }

    /// Waits for the predecessor's unfinished appends to `node`, other than this request itself.
    pub(super) async fn wait_for_inherited_appends(&self, request: &TrackedRequest, node: u64) {
        let others = || self.recovery.appends.lock().iter().any(|(unique, n)| *n == node && *unique != request.unique);
        let ended = async {
            loop {
                let appended = self.recovery.appended.notified();
                if !others() {
                    return;
                }
                appended.await;
            }
        };
        if tokio::time::timeout(APPEND_TIMEOUT, ended).await.is_err() {
            // The requests were not resent in time, so later appends should not wait for them.
            self.recovery.appends.lock().retain(|unique, n| *n != node || *unique == request.unique);
        }
    }

    /// Marks an inherited append as finished and wakes the appends that wait for it.
    pub(super) fn appended(&self, request: &TrackedRequest) {
        if request.is_in_doubt() && self.recovery.appends.lock().remove(&request.unique).is_some() {
            self.recovery.appended.notify_waiters();
        }
    }

    /// Passes the descriptor of an open file to the supervisor before the file is unlinked. A
    /// successor could not reopen the file by name.
    pub(super) fn keep_file(&self, node: u64) {
        let (Some(failover), Some(file)) = (&self.parts.failover, self.files.any(node)) else { return };
        if let Some(fd) = file.descriptor()
            && self.files.keep(node)
            && let Err(e) = failover.keeper.keep(SourceItem::File(node), "", Some(fd))
        {
            warn!(node, error = %e, "cannot pass an unlinked open file to the supervisor; it would not survive \
                a takeover");
        }
    }

    /// Asks the supervisor to close the descriptor that [`FsCore::keep_file`] passed to it.
    pub(super) fn drop_file(&self, node: u64) {
        if let Some(failover) = &self.parts.failover
            && let Err(e) = failover.keeper.discard(SourceItem::File(node))
        {
            warn!(node, error = %e, "a removed file stays open in the supervisor");
        }
    }

    async fn restore_files(&self, state: state::Checkpoint, mut files: HashMap<u64, OwnedFd>) {
        let mut by_node: BTreeMap<u64, Vec<state::Handle>> = BTreeMap::new();
        state.handles.into_iter().for_each(|h| by_node.entry(h.node).or_default().push(h));
        let last = by_node.values().flatten().map(|h| h.fh).max().unwrap_or(0);
        self.next_handle.fetch_max(last + 1, Relaxed);
        let opened: Vec<_> = by_node.into_iter().map(|(node, handles)| (node, handles, files.remove(&node))).collect();
        let (count, mut lost) = (opened.len(), 0);
        let opened = stream::iter(opened).map(|(node, handles, fd)| async move {
            let inode = self.parts.namespace.get(node)?;
            let write = handles.iter().any(|h| h.flags & libc::O_ACCMODE != libc::O_RDONLY);
            let kept = fd.is_some();
            let file = match handles.iter().find_map(|h| self.parts.changes.resume(h.dirty_file)) {
                Some(file) => Ok(file),
                None => self.open_again(&inode, fd, write).await,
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
            // The journal does not record reads.
            inode.note_read();
            handles.iter().for_each(|h| self.files.restore(h, inode.clone(), file.clone()));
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
            } else if let Ok(tree) = self.tree()
                && let Err(e) = remove_silly_renamed(tree, &SillyRenamed::from(hidden)).await
            {
                warn!(name = %hidden.name.escape_ascii(), error = %e, "a removed file stays at the origin \
                    because its hidden name cannot be deleted");
            }
        }
        files.into_keys().for_each(|node| self.drop_file(node));
    }

    /// Reopens an inherited file, using the descriptor from the supervisor if there is one.
    async fn open_again(&self, inode: &Arc<Inode>, fd: Option<OwnedFd>, write: bool) -> Result<Arc<dyn OpenFile>> {
        let tree = self.tree()?;
        // The journal does not record writes, and a read without a lease trusts the inode's size
        // and version.
        let catch_up = |node: &Node| {
            if self.parts.namespace.refresh(inode, node, Freshness::NONE.seen()) == Update::NewVersion {
                inode.pages_stale.store(true, Release);
            }
        };
        if let Some(file) = fd.and_then(|fd| tree.reopen(fd, &inode.locator())) {
            if self.leasing.is_none() {
                catch_up(&file.attr().await?);
            }
            return Ok(file);
        }
        if inode.is_stale() {
            return Ok(Arc::new(LostFile::like(inode)));
        }
        let file = tree.open(&inode.locator(), write).await?;
        let node = file.attr().await?;
        let is_other = match self.parts.quirks.identifies_by_key {
            true => self.is_other_file(inode, &node),
            false => inode.attr().fileid != 0 && !inode.has_same_fileid(&node),
        };
        if is_other {
            return Err(Error::new(Kind::Stale, "the file has been replaced by another file"));
        }
        if self.leasing.is_none() {
            catch_up(&node);
        }
        if write {
            file.resumed();
        }
        Ok(file)
    }
}
