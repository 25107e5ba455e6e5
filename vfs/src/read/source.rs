//! Routes the read-only requests of one source to the cache workers or the origin.
//!
//! File data and object store listings come from the workers, with the origin as a fallback. All
//! other metadata comes directly from the origin.

use super::activity::Activity;
use super::capacity::Capacity;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::pending::ChangeLog;
use crate::users::Users;
use crate::validity::Freshness;
use bytes::Bytes;
use efc_backend::{ContentOf, DynBackend, FsStats, HttpHeaders, ListPage};
use efc_catalog::Catalog;
use efc_client::peers::{FileRef, ListAhead, Peers};
use efc_common::acl::Acls;
use efc_common::id::SourceId;
use efc_common::metrics::counter;
use efc_common::node::{Entry, Node};
use efc_common::throttle::{Rates, Throttle};
use efc_common::{Error, Kind, Result};
use efc_proto::data::Place;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, info, warn};

/// How many hidden names are logged per listing. The rest are only counted.
const HIDDEN_LOGGED_MAX: usize = 10;
/// How long no read may bypass the workers before the log calls them reachable. While only some
/// reads fail, the log would otherwise change its mind with every reply.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// How a directory may be listed.
#[derive(Debug, Clone, Copy)]
pub struct ListLimits {
    /// The most entries that are worth fetching.
    pub max: u32,
    /// The most entries to take from a worker, whose reply arrives all at once. The origin lists a
    /// larger directory page by page, unless only the workers may.
    pub shared_max: u32,
    /// See [`Listing::is_brief`].
    pub is_brief: bool,
}

impl From<u32> for ListLimits {
    fn from(max: u32) -> ListLimits {
        ListLimits { max, shared_max: max, is_brief: false }
    }
}

/// Provides the metadata and file data of one source.
pub struct DataSource {
    pub(super) backend: DynBackend,
    catalog: Catalog,
    peers: Peers,
    origin: SourceId,
    pub(super) workers_only: bool,
    /// Telemetry about recent reads.
    pub activity: Activity,
    /// Whether reads currently bypass the workers. Used to log only when this changes.
    degraded: AtomicBool,
    bypassed_at: Mutex<Instant>,
    capacity: Capacity,
    users: Users,
    changes: Option<Arc<dyn ChangeLog>>,
    /// Limits what programs read. That of `peers` has the same rates, and limits what is fetched.
    reads: Throttle,
}

impl DataSource {
    /// Creates a source that reads through `peers`. `workers_only` disables the fallback to the
    /// origin.
    pub fn new(backend: DynBackend, peers: Peers, workers_only: bool) -> Self {
        DataSource {
            capacity: Capacity::of(backend.clone()),
            users: Users::unchecked(backend.clone()),
            catalog: Catalog::shared(backend.clone(), &peers, workers_only),
            changes: None,
            reads: Throttle::new(peers.rates()),
            origin: peers.origin(),
            backend,
            peers,
            workers_only,
            activity: Activity::default(),
            degraded: AtomicBool::new(false),
            bypassed_at: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn of_mount(self, users: Users, changes: Arc<dyn ChangeLog>, origin: Option<SourceId>) -> Self {
        DataSource { users, changes: Some(changes), origin: origin.unwrap_or(self.origin), ..self }
    }

    /// Returns whether `version` stands for local content, which no worker can read.
    pub fn is_placeholder(&self, version: &Bytes) -> bool {
        self.changes.as_ref().is_some_and(|changes| changes.is_placeholder(version))
    }

    /// Changes the source's rate limits, also for the calls that are waiting.
    pub fn set_rates(&self, rates: Rates) {
        for throttle in [&self.reads].into_iter().chain(self.peers.throttle()) {
            throttle.set(rates);
        }
    }

    /// Waits until a program may read `bytes`, wherever they come from.
    pub(crate) async fn admit_read(&self, bytes: u64) {
        futures::future::join(self.reads.take(1, bytes), self.await_debts()).await;
    }

    /// Waits until the rate limits allow all that has been fetched.
    pub(crate) async fn await_debts(&self) {
        if let Some(throttle) = self.peers.throttle() {
            throttle.take(0, 0).await;
        }
    }

    /// Returns the rate limits, if calls are waiting for them.
    pub fn limit_in_the_way(&self) -> Option<Rates> {
        let mut throttles = [&self.reads].into_iter().chain(self.peers.throttle());
        throttles.any(Throttle::is_holding_back).then(|| self.reads.rates())
    }

    /// Returns what the origin allows its users.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Returns the source's names, without any cache of this process.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// See [`efc_backend::Backend::limit_cache`].
    pub(crate) fn limit_cache(&self, bytes: u64) {
        self.backend.limit_cache(bytes);
    }

    /// Returns the client for the workers.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns whether the workers cache this source's listings, as they do for object stores.
    pub fn shared_listing(&self) -> bool {
        self.backend.capabilities().shared_listing
    }

    /// Returns whether the names come from the index of a snapshot.
    pub fn is_index(&self) -> bool {
        self.backend.capabilities().is_index
    }

    /// Returns whether the origin counts a directory's subdirectories among its links.
    pub(crate) fn counts_subdirectories(&self) -> bool {
        // A writable bucket has attributes too.
        self.backend.capabilities().posix_attr && !self.shared_listing()
    }

    /// See [`efc_backend::Backend::stand_in`].
    pub(crate) async fn stand_in(&self, path: &[u8], file: &Node, content: &ContentOf<'_>) -> Result<Bytes> {
        self.backend.stand_in(path, file, content).await
    }

    /// Returns whether the origin supports POSIX ACLs.
    pub fn has_acls(&self) -> bool {
        self.backend.capabilities().acl
    }

    /// See [`efc_backend::Capabilities::hides_modes`].
    pub(crate) fn hides_modes(&self) -> bool {
        self.backend.capabilities().hides_modes
    }

    /// Returns whether the origin has extended attributes in the namespace of `name`.
    pub fn keeps_xattr(&self, name: &[u8]) -> bool {
        let can = self.backend.capabilities();
        can.xattr && (can.system_xattr || name.starts_with(b"user."))
    }

    /// Refers to a file in the directory with the locator `dir` that nobody has asked for yet.
    pub(super) fn file_to_prefetch(&self, dir: &Bytes, Entry { name, node }: Entry) -> FileRef {
        FileRef { reader: self.users.reader(&node.attr, None), ..self.peers.file(node, dir, &name) }
    }

    /// Returns the file version to which `inode` currently refers.
    pub fn file(&self, inode: &Inode) -> FileRef {
        let dentry = self.peers.needs_places().then(|| inode.dentry()).flatten();
        let place = dentry.map(|at| Place { dir: at.parent.locator(), path: at.name });
        let now = inode.current();
        let content = now.id(self.backend.source_id());
        let reader = self.users.reader(&now.attr, Some(inode));
        FileRef {
            content,
            locator: now.locator.clone(),
            version: now.version.clone(),
            size: now.attr.size,
            reader,
            place,
            pin: None,
        }
    }

    /// Decides whether a read goes to the origin after the workers failed with `e`.
    ///
    /// # Errors
    /// Returns `e` if the file is stale, which the origin cannot fix, or if `workers_only` is set.
    pub(super) fn bypass_workers(&self, e: Error) -> Result<()> {
        if e.is(Kind::Stale) || self.workers_only {
            return Err(e);
        }
        *self.bypassed_at.lock() = Instant::now();
        if !self.degraded.swap(true, Relaxed) {
            warn!(error = %e, "reads bypass the workers and go to the origin");
        }
        Ok(())
    }

    pub(super) fn note_worker_reply(&self) {
        let has_recovered = self.degraded.load(Relaxed) && self.bypassed_at.lock().elapsed() >= RECOVERY_TIME;
        if has_recovered && self.degraded.swap(false, Relaxed) {
            info!("the workers are reachable again");
        }
    }

    /// Returns whether this backend's locators (its identifiers for files and directories) are
    /// paths.
    pub fn path_locators(&self) -> bool {
        self.backend.capabilities().path_locators
    }

    /// Returns the id under which this source's data is cached.
    pub fn id(&self) -> SourceId {
        self.backend.source_id()
    }

    /// Returns the id by which all mounts know the origin, whatever their cache scope.
    pub fn origin(&self) -> SourceId {
        self.origin
    }

    /// Lists a directory.
    ///
    /// A worker may return a cached listing that is up to `max_age` old. The TTL in `freshness`
    /// counts from the time when the origin was queried. `known` is the caller's previous listing,
    /// which is reused if the directory has not changed.
    ///
    /// # Errors
    /// Returns [`Kind::TooLarge`] if more than about `max` entries would have to be fetched, or the
    /// error from the workers or the origin.
    pub async fn list(
        &self,
        dir: &Bytes,
        freshness: Freshness,
        max_age: Duration,
        known: Option<&Listing>,
        ListLimits { max, shared_max, is_brief }: ListLimits,
    ) -> Result<Listing> {
        let stamp = freshness.stamp();
        let version = known.map_or(0, |k| k.version);
        let shared_max = if self.workers_only { max } else { shared_max.min(max) };
        let reply = if shared_max < max && known.is_some_and(|known| known.count() > shared_max as usize) {
            None
        } else {
            match self.catalog.list_at_workers(dir, max_age, version, (shared_max, is_brief)).await {
                Err(e) if e.is(Kind::TooLarge) && shared_max < max => None,
                reply => reply?,
            }
        };
        if let Some(reply) = reply {
            // Backdate the listing by its age. The reported age includes the time that the worker
            // spent on this request, so it can exceed `max_age`. Capping it is safe, because the
            // listing was at most `max_age` old when the request arrived.
            let stamp = stamp.backdated(reply.age.min(max_age));
            report_hidden(&reply.hidden);
            let mut listing = match known {
                Some(known) if reply.unchanged => known.renewed(stamp),
                _ => Listing::new(reply.entries, reply.version, stamp)
                    .lacking_names(!reply.hidden.is_empty())
                    .private(reply.is_private),
            };
            listing.is_brief = is_brief;
            return Ok(listing);
        }
        let stamp = freshness.stamp();
        let all = self.catalog.list_at_origin(dir, max).await?;
        report_hidden(&all.hidden);
        Ok(Listing::new(all.entries, 0, stamp).lacking_names(!all.hidden.is_empty()).private(all.is_private))
    }

    /// Returns the entries of the page of `dir` at the origin's cursor `from`, and the next cursor.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn list_page(&self, dir: &Bytes, from: Option<Bytes>) -> Result<(Vec<Entry>, Option<Bytes>)> {
        self.whole_page(dir, from).await.map(|page| (page.entries, page.next))
    }

    /// Like [`Self::list_page`], but also returns the names that cannot be shown.
    pub(crate) async fn whole_page(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let page = self.backend.list(dir, from).await?;
        report_hidden(&page.hidden);
        Ok(page)
    }

    /// Lists `dir` or the directories below it as a prefetch, and returns each with its locator.
    /// The listings are at most `max_age` old. A failure is left for a program's own request to
    /// find.
    pub async fn list_ahead(
        &self,
        dir: &Bytes,
        freshness: Freshness,
        max_age: Duration,
        what: ListAhead,
    ) -> Vec<(Bytes, Arc<Listing>)> {
        let stamp = freshness.stamp();
        let max_age = freshness.max_age.min(max_age);
        let reply = self.catalog.list_ahead(dir, max_age, what).await;
        let Ok(reply) = reply.inspect_err(|e| debug!(error = %e, "cannot list ahead")) else { return Vec::new() };
        let stamp = stamp.backdated(reply.age.min(max_age));
        let lacks_names = !reply.hidden.is_empty();
        let listing = |entries, version| {
            Arc::new(Listing::new(entries, version, stamp).lacking_names(lacks_names).private(reply.is_private))
        };
        if what == ListAhead::Subtree {
            let inside = reply.below.into_iter().filter(|(below, _)| below.starts_with(dir));
            return inside.map(|(below, entries)| (below, listing(entries, 0))).collect();
        }
        report_hidden(&reply.hidden);
        vec![(dir.clone(), listing(reply.entries, reply.version))]
    }

    /// Looks up one name at the origin.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the name does not exist, or the origin's error.
    pub async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.complete(self.backend.lookup(dir, name).await?).await
    }

    /// Returns how many bytes a new name in the directory with the locator `dir` may have.
    pub fn name_bytes_max(&self, dir: &[u8]) -> usize {
        if self.shared_listing() { efc_backend::names::new_name_bytes_max(dir) } else { libc::NAME_MAX as usize }
    }

    /// Fetches any attributes that `node` is missing.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn complete(&self, node: Node) -> Result<Node> {
        if !node.attr.partial {
            return Ok(node);
        }
        let fetched = self.getattr(&node.locator).await?;
        Ok(node.with_attributes(fetched))
    }

    /// Fetches the current attributes from the origin.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.backend.getattr(locator).await
    }

    /// Returns the target of the symbolic link `link`, and never that of a link in its place.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the link is gone, or the origin's error.
    pub async fn readlink(&self, link: &Node) -> Result<Bytes> {
        let Node { locator, version, attr } = link;
        let backend = &self.backend;
        let gone = || Error::new(Kind::Stale, "the symbolic link was removed or replaced since it was looked up");
        let read = async {
            if self.shared_listing() {
                let content = backend.read(locator, version, 0..attr.size.min(libc::PATH_MAX as u64)).await?;
                return Ok(Bytes::from(content.try_collect::<Vec<_>>().await?.concat()));
            }
            let target = backend.readlink(locator).await?;
            if self.path_locators() {
                let now = backend.getattr(locator).await?;
                if !backend.capabilities().identity().compare(link, &now).is_same_file() {
                    return Err(gone());
                }
            }
            Ok(target)
        };
        read.await.map_err(|e| match e.kind() {
            Kind::NotFound | Kind::NotADirectory | Kind::Invalid => gone().caused_by(e),
            _ => e,
        })
    }

    /// Returns all extended attributes as names and values.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.backend.xattrs(locator).await
    }

    /// See [`efc_backend::Backend::http_headers`]. A mount that only uses the workers has none.
    pub(crate) async fn http_headers(&self, file: &Node) -> Result<HttpHeaders> {
        if self.workers_only { Ok(HttpHeaders::new()) } else { self.backend.http_headers(file).await }
    }

    /// Returns the POSIX ACLs of a node.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        self.backend.acls(locator).await
    }

    /// Returns the origin's recent space usage. Object stores have no limit and report 1 PiB free.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub async fn statfs(&self) -> Result<FsStats> {
        self.capacity.get().await
    }
}

/// Counts and logs names that exist at the origin but cannot be shown as directory entries.
fn report_hidden(hidden: &[(Bytes, impl AsRef<str>)]) {
    for (i, (name, reason)) in hidden.iter().enumerate() {
        counter!("efc_fuse_hidden_names_total", "reason" => reason.as_ref().to_string()).increment(1);
        if i < HIDDEN_LOGGED_MAX {
            warn!(name = %name.escape_ascii(), reason = reason.as_ref(), "a name of the origin cannot be shown");
        }
    }
}
