//! Determines which leases a request needs, and acquires guards for them.
//!
//! A lease is the right to cache (shared) or change (exclusive) part of the file system. The
//! masters recall it when another mount needs it, and the recall waits until all guards, which mark
//! the lease as in use, are dropped. Request handlers get their [`RequestGuards`] here and hold
//! them until the reply is written.
//!
//! A directory's lease covers its names, its own attributes, and the attributes and content of its
//! files. A file with several hard links has a lease key of its own. Separate *open leases* ensure
//! that a mount is notified before another mount removes one of its open files (see
//! `open_leases.rs`).
//!
//! With `consistency=ttl`, a request needs no other leases, and its results are cached for the
//! `ttl`. See `docs/design/leases.md`.

use super::renamed::RenameChannel;
use crate::inodes::{Inode, Namespace};
use crate::lease::{LeaseGuard, Leases};
use crate::lock::LockTracker;
use crate::ops::data::open::OpenFiles;
use crate::pending::split;
use crate::read::source::DataSource;
use crate::validity::{Freshness, Stamp};
use crate::{Config, Origin};
use bytes::Bytes;
use efc_backend::direct::EntryChange;
use efc_common::id::SourceId;
use efc_common::lease::{DirKey, FileKey, LeaseSpec, Mode, Scope};
use efc_common::node::{Attr, FileKind, Node, split_prefix};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Unused keys are not removed from the key index until it exceeds this size.
const KEYS_MIN: usize = 4096;
/// How long a request waits for a lease that it can do without.
const OPTIONAL_LEASE_TIMEOUT: Duration = Duration::from_millis(50);

/// A mount's leases, and the mapping between lease keys and inodes.
pub(crate) struct LeaseContext {
    pub(crate) leases: Leases,
    source: SourceId,
    /// The key space for files with several hard links.
    links: SourceId,
    /// The key space for open leases. `None` if open files survive an unlink at the origin.
    opens: Option<SourceId>,
    /// The name of the bucket, if any. Notifications of changes at an object store are matched
    /// against it.
    pub(crate) bucket: Option<String>,
    /// Whether the origin's locators are paths.
    paths: bool,
    /// Whether they are the keys of a bucket.
    has_objects: bool,
    /// How long an operation waits for a lease.
    pub(crate) timeout: Duration,
    /// See [`Config::outlasts_masters`].
    pub(crate) outlasts_masters: bool,
    pub(crate) others: RenameChannel,
    pub(crate) started: Instant,
    nodes: Mutex<KeyIndex>,
}

/// Maps each lease key to its inodes, so that a recall can find them.
#[derive(Default)]
struct KeyIndex {
    by_key: HashMap<DirKey, Vec<u64>>,
    sweep_at: usize,
}

/// Identifies the lease that covers an inode's attributes and content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseTarget {
    /// A directory or hard-linked file, which has its own key.
    Key(DirKey),
    /// A file that is identified by its directory and name.
    InDir(DirKey, FileKey),
    /// This mount removed the file's last name. No other mount can reach it, so it needs no lease.
    Nameless,
    /// Another client has taken the file's name. [`LeaseContext::scope_of_lost`] has its lease.
    Lost,
}

impl LeaseTarget {
    pub(crate) fn spec(&self, mode: Mode) -> Option<LeaseSpec> {
        let scope = match self {
            LeaseTarget::Key(key) => Scope::Dir(key.clone()),
            LeaseTarget::InDir(dir, file) => Scope::File(dir.clone(), file.clone()),
            LeaseTarget::Nameless | LeaseTarget::Lost => return None,
        };
        Some(LeaseSpec { scope, mode })
    }
}

impl LeaseContext {
    pub(crate) fn new(
        leases: Leases,
        data: &DataSource,
        config: &Config,
        origin: &Origin,
        others: RenameChannel,
    ) -> LeaseContext {
        let source = data.origin();
        let paths = data.path_locators();
        let timeout = config.read_timeout;
        let bucket = Some(origin.spec.bucket.clone()).filter(|bucket| !bucket.is_empty());
        let links = SourceId::of(&[b"links", &source.0]);
        let opens = config.open_lease_space(origin, source);
        let nodes = Mutex::new(KeyIndex { by_key: HashMap::new(), sweep_at: KEYS_MIN });
        let started = Instant::now();
        let has_objects = origin.objects.is_some();
        let outlasts_masters = config.outlasts_masters;
        LeaseContext {
            leases,
            source,
            links,
            opens,
            bucket,
            paths,
            has_objects,
            timeout,
            outlasts_masters,
            others,
            started,
            nodes,
        }
    }

    pub(crate) fn key_of(&self, locator: &[u8]) -> Result<DirKey> {
        if self.paths && !locator.is_empty() && !locator.ends_with(b"/") {
            return DirKey::new(self.source, &[locator, b"/"].concat());
        }
        DirKey::new(self.source, locator)
    }

    /// Returns the lease key of a hard-linked file, or `None` for any other node.
    fn link_key(&self, attr: &Attr) -> Result<Option<DirKey>> {
        let several = attr.kind != FileKind::Directory && attr.nlink > 1 && attr.fileid != 0;
        several.then(|| DirKey::new(self.links, &attr.fileid.to_be_bytes())).transpose()
    }

    /// Returns a directory's lease key and registers the directory under it.
    pub(crate) fn dir(&self, namespace: &Namespace, dir: &Inode) -> Result<DirKey> {
        let Some(state) = &dir.dir else { return Err(Error::new(Kind::NotADirectory, "not a directory")) };
        let locator = dir.locator();
        if let Some((of, key)) = &*state.lease_key.lock()
            && *of == locator
        {
            return Ok(key.clone());
        }
        let key = self.key_of(&locator)?;
        self.register(namespace, &key, dir.id);
        *state.lease_key.lock() = Some((locator, key.clone()));
        Ok(key)
    }

    /// Returns the shared open lease for a file. Returns `None` if the file has no name or the
    /// origin needs no open leases.
    pub(crate) fn open_lease(&self, namespace: &Namespace, inode: &Inode) -> Option<LeaseSpec> {
        if let Some((dir, file)) = self.place_of_lost(inode) {
            return Some(LeaseSpec::read_file(dir.in_source(self.opens?), file));
        }
        let d = if inode.is_lost() { inode.last_dentry() } else { inode.dentry() }?;
        self.open_lease_at(namespace, &d.parent, &d.name)
    }

    /// Returns where a lost file is, as far as its locator or a rename hint says. The kernel may
    /// never have seen that directory.
    pub(crate) fn place_of_lost(&self, inode: &Inode) -> Option<(DirKey, FileKey)> {
        let locator = inode.is_lost().then(|| inode.locator())?;
        let (dir, name) = if self.paths { self.split(&locator) } else { inode.active().moved_to.lock().clone()? };
        self.key_of(&dir).ok().zip(FileKey::new(name).ok())
    }

    /// Returns the directory and the name in a locator that is a path.
    pub(crate) fn split(&self, locator: &Bytes) -> (Bytes, Bytes) {
        let (dir, name) = split_prefix(locator);
        let dir = dir.strip_suffix(b"/").filter(|dir| !dir.is_empty()).unwrap_or(dir);
        if self.has_objects { split(locator) } else { (locator.slice_ref(dir), locator.slice_ref(name)) }
    }

    /// Returns the scope under which other mounts lease a file that is lost to this one.
    pub(crate) fn scope_of_lost(&self, inode: &Inode) -> Option<Scope> {
        let linked = inode.is_lost().then(|| self.link_key(&inode.current().attr).ok())??;
        linked.map(Scope::Dir).or_else(|| self.place_of_lost(inode).map(|(dir, file)| Scope::File(dir, file)))
    }

    /// Returns the shared open lease for `name` in `dir`.
    pub(crate) fn open_lease_at(&self, namespace: &Namespace, dir: &Inode, name: &Bytes) -> Option<LeaseSpec> {
        let dir = self.dir(namespace, dir).ok()?.in_source(self.opens?);
        Some(LeaseSpec::read_file(dir, FileKey::new(name.clone()).ok()?))
    }

    /// Returns the exclusive open lease, which is needed to remove or replace a file.
    pub(crate) fn unlink_lease(&self, namespace: &Namespace, dir: &Inode, name: &Bytes) -> Option<LeaseSpec> {
        Some(LeaseSpec { mode: Mode::Exclusive, ..self.open_lease_at(namespace, dir, name)? })
    }

    /// Returns what a mount would need for a change: the leases of the directory, of the name and
    /// of its present node, and the one that makes others keep a file that they have open.
    pub(crate) fn for_direct(&self, EntryChange { path, dir, old, .. }: &EntryChange) -> Result<Vec<LeaseSpec>> {
        let dir = dir.as_ref().map(|dir| self.key_of(dir)).transpose()?;
        let own = match old {
            Some(old) if old.attr.kind == FileKind::Directory => Some(self.key_of(&old.locator)?),
            Some(old) => self.link_key(&old.attr)?,
            None => None,
        };
        let mut wants = Vec::from_iter(dir.clone().into_iter().chain(own).map(LeaseSpec::change));
        if let Some((dir, name)) = dir.zip(path.last()) {
            let opens = dir.in_source(Config::open_leases_of(self.source));
            let name = FileKey::new(name.clone())?;
            wants.extend([dir, opens].map(|key| LeaseSpec::change_file(key, name.clone())));
        }
        Ok(wants)
    }

    /// Returns the leases that make other mounts flush the files which they have left unflushed in
    /// `dir`, or only the one with this `name`.
    pub(crate) fn leases_to_flush(&self, dir: DirKey, name: Option<&Bytes>) -> Vec<LeaseSpec> {
        let files = self.leases.unflushed_elsewhere(&dir, Some(Instant::now())).into_iter();
        let files = files.filter(|file| name.is_none_or(|name| name == file.as_bytes()));
        files.map(|file| LeaseSpec::read_file(dir.clone(), file)).collect()
    }

    /// Returns whether `scope` belongs to an open lease, which covers no cached data.
    pub(crate) fn is_open_lease(&self, scope: &Scope) -> bool {
        Some(scope.dir().source()) == self.opens
    }

    /// Converts the key of an open lease to the regular key of the same directory.
    pub(crate) fn regular_key(&self, opens: &DirKey) -> DirKey {
        opens.in_source(self.source)
    }

    fn register(&self, namespace: &Namespace, key: &DirKey, node: u64) {
        let mut keyed = self.nodes.lock();
        let nodes = keyed.by_key.entry(key.clone()).or_default();
        if !nodes.contains(&node) {
            nodes.push(node);
        }
        if keyed.by_key.len() > keyed.sweep_at {
            keyed.by_key.retain(|_, nodes| {
                nodes.retain(|id| namespace.get(*id).is_some());
                !nodes.is_empty()
            });
            keyed.sweep_at = (keyed.by_key.len() * 2).max(KEYS_MIN);
        }
    }

    /// Returns the inodes registered under `key`.
    pub(crate) fn nodes(&self, namespace: &Namespace, key: &DirKey) -> Vec<Arc<Inode>> {
        let ids = self.nodes.lock().by_key.get(key).cloned().unwrap_or_default();
        ids.into_iter().filter_map(|id| namespace.get(id)).collect()
    }

    /// Returns the directory at `locator`, if it is registered.
    pub(crate) fn dir_at(&self, namespace: &Namespace, locator: &Bytes) -> Option<Arc<Inode>> {
        let nodes = self.nodes(namespace, &self.key_of(locator).ok()?);
        nodes.into_iter().find(|node| node.dir.is_some() && node.locator() == *locator)
    }

    /// Returns the lease target of an inode and registers its key.
    pub(crate) fn target(&self, namespace: &Namespace, inode: &Inode) -> Result<LeaseTarget> {
        if inode.dir.is_some() {
            return Ok(LeaseTarget::Key(self.dir(namespace, inode)?));
        }
        if inode.is_lost() {
            return Ok(LeaseTarget::Lost);
        }
        if let Some(key) = self.link_key(&inode.current().attr)? {
            self.register(namespace, &key, inode.id);
            return Ok(LeaseTarget::Key(key));
        }
        match inode.dentry() {
            Some(d) => Ok(LeaseTarget::InDir(self.dir(namespace, &d.parent)?, FileKey::new(d.name)?)),
            None => Ok(LeaseTarget::Nameless),
        }
    }

    /// Returns the shared lease that covers the attributes of a directory entry.
    fn child(&self, dir: &DirKey, name: &Bytes, node: &Node) -> Result<LeaseSpec> {
        if node.attr.kind == FileKind::Directory {
            return Ok(LeaseSpec::read(self.key_of(&node.locator)?));
        }
        if let Some(key) = self.link_key(&node.attr)? {
            return Ok(LeaseSpec::read(key));
        }
        Ok(LeaseSpec::read_file(dir.clone(), FileKey::new(name.clone())?))
    }
}

/// The lease guards of one request, and the caching that they allow.
///
/// Hold them until the reply has been written to the kernel. A recall's invalidation then runs
/// after the reply and removes whatever the kernel cached from it.
pub(crate) struct RequestGuards {
    lease: Option<LeaseGuard>,
    /// Additional guards for the directory entries in the reply.
    entries: Mutex<Vec<LeaseGuard>>,
    pub(crate) freshness: Freshness,
    /// Whether the request runs uncached, for example because its lease is being recalled.
    pub(crate) bypassing: bool,
}

impl RequestGuards {
    fn unleased(freshness: Freshness) -> RequestGuards {
        RequestGuards { lease: None, entries: Mutex::default(), freshness, bypassing: false }
    }

    fn from_guard(guard: LeaseGuard, usual: Freshness) -> RequestGuards {
        let bypassing = guard.is_uncached();
        let leased = Freshness { max_age: Duration::ZERO, since: guard.grants(), ..usual };
        let freshness = if bypassing { Freshness::NONE } else { leased };
        RequestGuards { lease: Some(guard), entries: Mutex::default(), freshness, bypassing }
    }

    /// Returns an empty set of guards that allows no caching.
    pub(crate) fn none() -> RequestGuards {
        RequestGuards::unleased(Freshness::NONE)
    }

    pub(crate) fn keep(&self, guard: LeaseGuard) {
        self.entries.lock().push(guard);
    }

    /// Takes over the main guard of `other`.
    pub(crate) fn keep_with(&self, other: RequestGuards) {
        self.entries.lock().extend(other.lease);
    }

    /// See [`LeaseGuard::narrow`].
    pub(crate) fn narrow(&self, unneeded: impl Fn(&Scope) -> bool) {
        if let Some(lease) = &self.lease {
            lease.narrow(&unneeded);
        }
    }

    /// Runs a change at the origin, and cancels it if the lease expires first.
    ///
    /// Neither a NAS nor an object store can reject a client that has lost its lease. The mount
    /// must therefore stop before the masters can grant the lease to another mount.
    ///
    /// # Errors
    /// Returns the error of `change`, or [`Kind::Timeout`] if the lease expired. After a timeout,
    /// the change may or may not have been applied.
    pub(crate) async fn while_valid<T>(&self, change: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(lease) = &self.lease else { return change.await };
        tokio::select! {
            biased;
            done = change => done,
            () = lease.expired() => {
                let text = "the masters cannot be reached and the lease expired during a change; the change may \
                    or may not have been applied";
                Err(Error::new(Kind::Timeout, text))
            }
        }
    }

    /// Returns whether the results of the request must not be cached.
    pub(crate) fn is_uncached(&self) -> bool {
        self.freshness.ttl.is_zero()
    }
}

/// Computes the leases that a request needs from the current state of the namespace.
pub(crate) type Needs<'a> = dyn Fn(&LeaseContext) -> Result<Vec<LeaseSpec>> + Send + Sync + 'a;

/// Finds the leases that a request needs, and guards them.
pub(crate) struct Leasing {
    /// `None` unless the mount is strict.
    pub(crate) strict: Option<LeaseContext>,
    /// The leases of a mount that is not strict, which are all open leases (see `open_leases.rs`).
    pub(crate) opens_only: Option<LeaseContext>,
    /// The locks of a mount that is not strict, if its NAS keeps them.
    pub(crate) own_locks: Option<LockTracker>,
    /// See [`Config::asks_at_open`].
    pub(crate) asks_at_open: bool,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) files: Arc<OpenFiles>,
    /// The caching rule that the mount's options give.
    pub(crate) usual: Freshness,
    pub(crate) tasks: TaskGroup,
}

impl Leasing {
    /// Returns the mount's advisory locks, unless the kernel keeps them to itself.
    pub(crate) fn locks(&self) -> Option<&LockTracker> {
        self.strict.as_ref().map(|leasing| leasing.leases.locks()).or(self.own_locks.as_ref())
    }

    /// Returns an empty set of guards that allows caching for the `ttl`.
    pub(crate) fn ttl_only(&self) -> RequestGuards {
        RequestGuards::unleased(self.usual)
    }

    /// Returns whether a file must be looked up again before it is changed. A file's lease is keyed
    /// by its name. Another mount may have renamed the file while this mount held no lease, and a
    /// lease on the old name would protect nothing.
    pub(crate) fn needs_name_check(&self, inode: &Inode) -> bool {
        self.strict.is_some() && inode.dir.is_none() && !inode.is_name_verified()
    }

    /// Guards the lease that `need` returns, if that is possible without waiting.
    pub(crate) fn try_guard(
        &self,
        need: impl FnOnce(&LeaseContext) -> Result<Option<LeaseSpec>>,
    ) -> Option<RequestGuards> {
        let Some(leasing) = &self.strict else { return Some(self.ttl_only()) };
        match leasing.leases.try_guard(&need(leasing).ok()??) {
            Some(guard) => Some(RequestGuards::from_guard(guard, self.usual)),
            None => self.fallback(),
        }
    }

    /// Tries to guard a read of a directory's names without waiting.
    pub(crate) fn try_guard_names(&self, dir: &Inode) -> Option<RequestGuards> {
        self.try_guard(|b| Ok(Some(LeaseSpec::read(b.dir(&self.namespace, dir)?))))
    }

    /// Guards a read of the directory at `locator`, which needs no inode. Returns `None` if the
    /// result could not be cached.
    pub(crate) async fn guard_locator(&self, locator: &[u8]) -> Option<RequestGuards> {
        let guards = match &self.strict {
            Some(b) => self.wait_for_leases(b, vec![LeaseSpec::read(b.key_of(locator).ok()?)]).await.ok()?,
            None => self.ttl_only(),
        };
        Some(guards).filter(|guards| !guards.is_uncached())
    }

    /// Returns the files that other mounts have left unflushed in `dir` under its present lease.
    /// See [`Leases::unflushed_elsewhere`] for `at`.
    pub(crate) fn unflushed_elsewhere(&self, dir: &Inode, at: Option<Instant>) -> Vec<FileKey> {
        let of = |b: &LeaseContext| Some(b.leases.unflushed_elsewhere(&b.dir(&self.namespace, dir).ok()?, at));
        self.strict.as_ref().and_then(of).unwrap_or_default()
    }

    /// Tries to guard a lookup without waiting.
    pub(crate) fn try_guard_lookup(&self, dir: &Inode, name: &Bytes) -> Option<RequestGuards> {
        let guards = self.try_guard_names(dir)?;
        if let Some(leasing) = &self.strict
            && guards.lease.is_some()
            && let Some(want) = self.version_lease(leasing, dir, name).ok()?
        {
            guards.keep(leasing.leases.try_guard(&want)?);
        }
        Some(guards)
    }

    /// Returns the file lease that a lookup needs in addition to the directory's lease.
    ///
    /// On a read-only mount, each version of a file has its own inode. A write by another mount
    /// then changes the result of the lookup, although that mount leases only the file. On any
    /// mount, the same holds for the flush of a file that is unflushed elsewhere. The reply for an
    /// open file that has shrunk lowers the kernel's size, so an outdated one would cut a read
    /// short.
    pub(crate) fn version_lease(&self, leasing: &LeaseContext, dir: &Inode, name: &Bytes) -> Result<Option<LeaseSpec>> {
        let has_shrunk = |file: Arc<Inode>| {
            file.active_if_any().is_some_and(|active| active.pages.lock().may_be_too_large())
                && self.files.is_open(file.id)
        };
        if self.namespace.follows() && !self.namespace.child(dir, name).is_some_and(has_shrunk) {
            return Ok(leasing.leases_to_flush(leasing.dir(&self.namespace, dir)?, Some(name)).pop());
        }
        let dir = leasing.dir(&self.namespace, dir)?;
        Ok(Some(LeaseSpec::read_file(dir, FileKey::new(name.clone())?)))
    }

    /// Returns the lease that covers the version of a hard-linked file on a read-only mount. Its
    /// writers do not lease the names.
    fn link_lease(&self, node: Option<&Node>) -> Option<LeaseSpec> {
        self.of_reader()?.link_key(&node?.attr).ok()?.map(LeaseSpec::read)
    }

    /// Adds the [`Leasing::link_lease`] of `node` to the guards of its lookup, if that is quick.
    pub(crate) async fn guard_link(&self, guards: &RequestGuards, node: Option<&Node>) {
        if let Some(want) = self.link_lease(node)
            && let Some(own) = self.guard_optional(want).await
        {
            guards.keep_with(own);
        }
    }

    /// Returns whether `node`, which a lookup with this `stamp` has found, is still the latest
    /// version. False means that another mount may have written to the file.
    pub(crate) fn is_newest(&self, dir: &Inode, name: &Bytes, node: Option<&Node>, stamp: Stamp) -> bool {
        let Some(leasing) = &self.strict else { return true };
        let of_name = self.version_lease(leasing, dir, name).ok().flatten();
        of_name
            .into_iter()
            .chain(self.link_lease(node))
            .all(|want| self.try_guard_fact(leasing, &want, stamp).is_some())
    }

    /// Guards the lease `want` if it vouches for a fact with this `stamp`.
    pub(crate) fn try_guard_fact(
        &self,
        leasing: &LeaseContext,
        want: &LeaseSpec,
        stamp: Stamp,
    ) -> Option<RequestGuards> {
        self.if_it_vouches(leasing.leases.try_guard(want), stamp)
    }

    fn if_it_vouches(&self, guard: Option<LeaseGuard>, stamp: Stamp) -> Option<RequestGuards> {
        let Some(guard) = guard else { return self.fallback() };
        self.vouches(&guard, stamp).then(|| RequestGuards::from_guard(guard, self.usual))
    }

    fn vouches(&self, guard: &LeaseGuard, stamp: Stamp) -> bool {
        // A mount that writes may have changed the fact itself since the grant.
        guard.was_held_at(stamp.grants) || !self.namespace.follows() && guard.floor().admits(stamp.asked)
    }

    /// Tries to guard a read of an inode without waiting. With leases, its attributes must also be
    /// fresh.
    pub(crate) fn try_guard_inode(&self, inode: &Inode) -> Option<RequestGuards> {
        if self.is_version(inode) {
            return Some(self.ttl_only());
        }
        if self.strict.is_some() && !inode.is_fresh() {
            return None;
        }
        self.guard_if_held(inode)
    }

    /// Returns whether the inode stands for one immutable version of a file.
    pub(crate) fn is_version(&self, inode: &Inode) -> bool {
        !self.namespace.follows() && inode.dir.is_none()
    }

    /// Guards the inode's shared lease if the mount already holds it.
    pub(crate) fn guard_if_held(&self, inode: &Inode) -> Option<RequestGuards> {
        self.try_guard(|b| Ok(b.target(&self.namespace, inode)?.spec(Mode::Shared)))
    }

    pub(crate) async fn wait_for_leases(&self, leasing: &LeaseContext, wants: Vec<LeaseSpec>) -> Result<RequestGuards> {
        if wants.is_empty() {
            return Ok(self.ttl_only());
        }
        let late = |_| {
            let text = "timed out waiting for a lease; check that a master is reachable (`efc status`) and that \
                no other mount is hung";
            Error::new(Kind::Timeout, text).with("seconds", leasing.timeout.as_secs())
        };
        if let Some(guards) = self.fallback() {
            return Ok(guards);
        }
        tokio::select! {
            biased;
            guard = tokio::time::timeout(leasing.timeout, leasing.leases.guard(wants)) => {
                Ok(RequestGuards::from_guard(guard.map_err(late)??, self.usual))
            }
            // While the session lasts, the next leader counts on a cache of leased facts only.
            () = leasing.leases.await_absence(), if leasing.outlasts_masters => {
                Ok(self.fallback().unwrap_or_else(RequestGuards::none))
            }
        }
    }

    /// Guards the shared lease of the directory at `locator`, so that a request may cache what it
    /// learns there. Returns `None` if the mount is not strict or the lease is slow to come.
    pub(crate) async fn guard_if_quick(&self, locator: &[u8]) -> Option<RequestGuards> {
        self.guard_optional(LeaseSpec::read(self.strict.as_ref()?.key_of(locator).ok()?)).await
    }

    async fn guard_optional(&self, want: LeaseSpec) -> Option<RequestGuards> {
        let guards = self.wait_for_leases(self.strict.as_ref()?, vec![want]);
        tokio::time::timeout(OPTIONAL_LEASE_TIMEOUT, guards).await.ok()?.ok().filter(|guards| !guards.is_uncached())
    }

    /// Returns whether a file is leased separately from its directory because several mounts use
    /// the file. A file that was moved to an unknown location also counts as contended.
    pub(crate) fn is_contended(&self, inode: &Inode) -> bool {
        self.strict.as_ref().is_some_and(|b| match b.target(&self.namespace, inode) {
            Ok(LeaseTarget::InDir(dir, file)) => b.leases.has(&Scope::File(dir, file)),
            Ok(LeaseTarget::Lost) => true,
            _ => false,
        })
    }

    /// Returns whether the attributes of a directory entry, which have this `stamp`, may be cached.
    /// If so, adds the guard of the entry's lease to `guards`.
    pub(crate) fn guard_entry(
        &self,
        guards: &RequestGuards,
        dir: &Inode,
        name: &Bytes,
        node: &Node,
        stamp: Stamp,
    ) -> bool {
        let Some(leasing) = &self.strict else { return true };
        if guards.is_uncached() {
            return false;
        }
        let has_own_key = node.attr.kind == FileKind::Directory || node.attr.nlink > 1;
        if let Some(of_all) = guards.lease.as_ref().filter(|guard| guard.has_files() && !has_own_key) {
            return self.vouches(of_all, stamp);
        }
        let key = leasing.dir(&self.namespace, dir);
        let Ok(want) = key.and_then(|key| leasing.child(&key, name, node)) else { return false };
        self.try_guard_fact(leasing, &want, stamp).map(|own| guards.keep_with(own)).is_some()
    }

    /// Guards a directory's lease if no other mount can have changed its names since the request
    /// with this `stamp`.
    pub(crate) fn try_guard_names_since(&self, dir: &Inode, stamp: Stamp) -> Option<RequestGuards> {
        let Some(leasing) = &self.strict else { return Some(self.ttl_only()) };
        self.if_it_vouches(leasing.leases.try_guard_listing(leasing.dir(&self.namespace, dir).ok()?), stamp)
    }

    /// Returns the lease needed to change the names in a directory.
    pub(crate) fn names_lease(&self, b: &LeaseContext, dir: &Inode) -> Result<LeaseSpec> {
        Ok(LeaseSpec::change(b.dir(&self.namespace, dir)?))
    }

    /// Returns the leases needed to change an inode.
    pub(crate) fn inode_leases(&self, b: &LeaseContext, inode: &Inode) -> Result<Vec<LeaseSpec>> {
        Ok(b.target(&self.namespace, inode)?.spec(Mode::Exclusive).into_iter().collect())
    }

    /// Returns the leases needed to change the child `name`. They include the child's own key if it
    /// is a known directory or hard-linked file.
    pub(crate) fn child_leases(&self, b: &LeaseContext, dir: &Inode, name: &Bytes) -> Result<Vec<LeaseSpec>> {
        let key = b.dir(&self.namespace, dir)?;
        let mut wants = vec![LeaseSpec::change_file(key, FileKey::new(name.clone())?)];
        if let Some(child) = self.namespace.child(dir, name)
            && let LeaseTarget::Key(key) = b.target(&self.namespace, &child)?
        {
            wants.push(LeaseSpec::change(key.clone()));
            // A directory is not empty while another mount has a file there.
            wants.extend(b.leases_to_flush(key, None));
        }
        Ok(wants)
    }

    /// Returns the subtree lease needed to move a directory if lease keys are paths.
    pub(crate) fn subtree_leases(&self, b: &LeaseContext, dir: &Inode, name: &Bytes) -> Result<Vec<LeaseSpec>> {
        match self.namespace.child(dir, name).filter(|c| c.dir.is_some() && b.paths) {
            Some(child) => Ok(vec![LeaseSpec::subtree(b.dir(&self.namespace, &child)?)]),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the file `name` if the kernel knows it and the mount uses leases.
    pub(crate) fn file_at(&self, dir: &Inode, name: &Bytes) -> Vec<Arc<Inode>> {
        match self.namespace.child(dir, name) {
            Some(child) if child.dir.is_none() && self.strict.is_some() => vec![child],
            _ => Vec::new(),
        }
    }
}
