//! Serves several sources as the directories of one mount.
//!
//! The kernel sees a single file system. Each source has its own range of node ids (a
//! [`NodeSpace`]) and its own file system, and requests are routed by node id.
//! Space 0 holds the *virtual directories*, which are the root and any other directories above the
//! sources. Renames and links between sources fail with EXDEV, as they do between mounts.
//!
//! Sources can be added and removed at run time, because an orchestrator may edit their list.
//! A removed source disappears from its directory immediately, but it is served until none of its
//! files are in use.

mod requests;

use crate::fuse::FuseFs;
use crate::kernel::{Errno, FileSystem, NodeAttr, NodeSpace, RoutableReply, Session, drop_thread_fds};
use crate::source::{MountContext, Source};
use crate::supervisor::channel::Item;
use efc_common::node::Time;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::{Error, Kind, Result};
use efc_source::ConnectedSource;
use efc_source::resolve::check_submounts;
use efc_source::spec::{ResolvedSource, SourceList, Submount};
use efc_vfs::InheritedSource;
use futures::future::{join_all, try_join_all};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tracing::{error, info, warn};

/// The node id of the mount's root.
const ROOT: u64 = 1;
/// How long the kernel may cache the entries of virtual directories.
const NAME_TTL: Duration = Duration::from_secs(1);
/// How often the configuration is reread and unreachable sources are retried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for connecting to a new source, so that it cannot delay other sources for long.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The sources that a mount process serves.
pub(crate) enum Sources {
    /// A single source at the root of the mount.
    One(Arc<Source>),
    /// Several sources, each in its own directory.
    Several(Arc<MultiSourceFs>),
}

impl Sources {
    pub(crate) fn file_system(&self) -> Arc<dyn FileSystem> {
        match self {
            Sources::One(source) => match &source.image {
                Some(image) => image.clone(),
                None => source.fs.clone(),
            },
            Sources::Several(several) => several.clone(),
        }
    }

    /// Returns the sources with their paths in the mount. A source without a path has been removed
    /// but is still in use.
    pub(crate) fn all(&self) -> Vec<(Option<String>, Arc<Source>)> {
        match self {
            Sources::One(source) => vec![(Some(String::new()), source.clone())],
            Sources::Several(several) => several.sources(),
        }
    }
}

/// The file system that routes each request to one of several sources.
pub(crate) struct MultiSourceFs {
    mount: MountContext,
    state: RwLock<SourceTable>,
    /// A weak reference, because the FUSE session owns the file system.
    session: OnceLock<Weak<Session>>,
    runtime: Handle,
}

/// The current sources and virtual directories.
#[derive(Default)]
struct SourceTable {
    record: LayoutRecord,
    /// The running sources by node space, including removed ones that are still in use.
    sources: BTreeMap<u16, Arc<Source>>,
    /// The paths of the sources that could not be started, with the errno that a lookup returns.
    missing: BTreeMap<String, Errno>,
}

/// The layout of the mount, which the supervisor stores for the next mount process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct LayoutRecord {
    /// The node ids of the virtual directories, by path. Ids are never reused.
    dirs: BTreeMap<String, u64>,
    /// The sources by node space.
    sources: BTreeMap<u16, SourceRecord>,
    /// The time of the last change, in Unix seconds.
    changed: i64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SourceRecord {
    /// The path in the mount, or `None` if the source has been removed.
    path: Option<String>,
    read_only: bool,
    spec: SourceSpec,
}

impl SourceRecord {
    /// Returns whether this is the record of a source. A record does not name a `passwd_file`, and
    /// knows of no change to a dataset.
    fn is(&self, ResolvedSource { spec, cache, .. }: &ResolvedSource) -> bool {
        if cache.dataset != 0 {
            return self.spec.is_same_but_for_access(spec);
        }
        let secret = if let SecretRef::Passwd(_) = spec.secret { &spec.secret } else { &self.spec.secret };
        *spec == SourceSpec { secret: secret.clone(), ..self.spec.clone() }
    }
}

/// An entry of a virtual directory.
#[derive(Debug, Clone, Copy, PartialEq)]
enum VirtualEntry {
    Dir(u64),
    Source(u16),
    Missing(Errno),
}

impl LayoutRecord {
    /// Assigns node ids to the ancestors of `path` that have none yet.
    fn add_ancestors(&mut self, path: &str) {
        self.dirs.entry(String::new()).or_insert(ROOT);
        for (end, _) in path.match_indices('/').skip(1) {
            let next = self.dirs.len() as u64 + ROOT;
            self.dirs.entry(path[..end].into()).or_insert(next);
        }
    }

    fn space_at(&self, path: &str) -> Option<u16> {
        self.sources.iter().find(|(_, s)| s.path.as_deref() == Some(path)).map(|(space, _)| *space)
    }

    fn matches(&self, space: u16, submount: &Submount) -> bool {
        self.sources.get(&space).is_some_and(|s| s.is(&submount.mounted) && s.read_only == submount.read_only)
    }
}

impl SourceTable {
    /// Returns the entries of a virtual directory.
    fn names(&self, dir: u64) -> Option<BTreeMap<&str, VirtualEntry>> {
        let (above, _) = self.record.dirs.iter().find(|(_, id)| **id == dir)?;
        let served =
            self.record.sources.iter().filter_map(|(n, s)| Some((s.path.as_deref()?, VirtualEntry::Source(*n))));
        let missing = self.missing.iter().map(|(path, errno)| (path.as_str(), VirtualEntry::Missing(*errno)));
        let mut names = BTreeMap::new();
        for (path, named) in missing.chain(served) {
            let Some(rest) = path.strip_prefix(above.as_str()).and_then(|rest| rest.strip_prefix('/')) else {
                continue;
            };
            match rest.split_once('/') {
                None => drop(names.insert(rest, named)),
                Some((name, _)) => {
                    let node = self.record.dirs.get(&path[..=above.len() + name.len()]);
                    names.extend(node.map(|id| (name, VirtualEntry::Dir(*id))));
                }
            }
        }
        Some(names)
    }

    fn attr(&self, dir: u64) -> NodeAttr {
        let changed = Time { secs: self.record.changed, nanos: 0 };
        NodeAttr {
            ino: dir,
            mode: libc::S_IFDIR | 0o755,
            // This tells `find` that the subdirectories are not counted.
            nlink: 1,
            atime: changed,
            mtime: changed,
            ctime: changed,
            blksize: 4096,
            ..NodeAttr::default()
        }
    }
}

impl MultiSourceFs {
    /// Starts serving `submounts`. If this process replaces an earlier mount process, it resumes
    /// the sources in that predecessor's `saved` state instead.
    ///
    /// `follows` is true if the mount watches a configuration file. Unreachable sources then appear
    /// as entries whose lookup fails, and are retried later.
    ///
    /// # Errors
    /// Fails if a source cannot be resumed, or if one cannot be started and `follows` is false.
    pub(crate) async fn start(
        mount: MountContext,
        submounts: Vec<Submount>,
        follows: bool,
        saved: Option<(String, BTreeMap<u16, InheritedSource>)>,
    ) -> Result<Arc<MultiSourceFs>> {
        let this =
            MultiSourceFs { mount, state: RwLock::default(), session: OnceLock::new(), runtime: Handle::current() };
        this.state.write().record.add_ancestors("");
        match saved {
            Some((record, of)) => this.resume(&record, of, &submounts).await?,
            None => {
                let missing = this.reconcile(submounts).await;
                // Save the layout even if it has no sources yet.
                this.save_layout(&this.state.read().record);
                if let Some((path, e)) = missing.into_iter().next()
                    && !follows
                {
                    return Err(e.with("path in the mount", path));
                }
            }
        }
        Ok(Arc::new(this))
    }

    async fn resume(&self, record: &str, mut of: BTreeMap<u16, InheritedSource>, submounts: &[Submount]) -> Result<()> {
        let record: LayoutRecord = serde_json::from_str(record).map_err(|e| {
            Error::new(Kind::Corrupt, "the predecessor's list of sources cannot be parsed").caused_by(e)
        })?;
        let source_count = record.sources.len() as u64;
        let again = record.sources.iter().map(|(space, recorded)| {
            let saved = of.remove(space).unwrap_or_default();
            // The record has no access keys or cache policy, so take them from the current
            // configuration.
            let known = submounts.iter().map(|p| &p.mounted).find(|m| recorded.is(m)).cloned();
            let mounted = known.unwrap_or_else(|| ResolvedSource::new(recorded.spec.clone(), None));
            let path = recorded.path.clone().unwrap_or_default();
            async move {
                let opened = ConnectedSource::new(mounted, &self.mount.spec.options, true).await?;
                Ok::<_, Error>((*space, Arc::new(self.serve(opened, &path, *space, source_count, Some(saved)).await?)))
            }
        });
        let sources = try_join_all(again).await?.into_iter().collect();
        // Sources that the predecessor could not reach are retried by `follow`.
        let missing = submounts.iter().filter(|p| record.space_at(&p.path).is_none());
        let missing = missing.map(|p| (p.path.clone(), Errno::EIO)).collect();
        *self.state.write() = SourceTable { record, sources, missing };
        Ok(())
    }

    async fn serve(
        &self,
        opened: ConnectedSource,
        path: &str,
        space: u16,
        source_count: u64,
        saved: Option<InheritedSource>,
    ) -> Result<Source> {
        let mountpoint = self.mount.spec.mountpoint.join(path.trim_start_matches('/'));
        self.mount.start(opened, &mountpoint, NodeSpace(space), source_count, saved).await
    }

    /// Adds and removes sources to match `submounts`. Returns the errors of the sources that could
    /// not be started, by path.
    async fn reconcile(&self, submounts: Vec<Submount>) -> BTreeMap<String, Error> {
        let started = self.start_new_sources(&submounts).await;
        let mut missing = BTreeMap::new();
        let mut gone = Vec::new();
        {
            let mut state = self.state.write();
            let SourceTable { record, sources, missing: shown } = &mut *state;
            shown.clear();
            for recorded in record.sources.values_mut() {
                let stays = |path: &String| submounts.iter().any(|p| p.path == *path);
                let replaced = |path: &String| started.iter().any(|(p, _, served)| p.path == *path && served.is_ok());
                if recorded.path.as_ref().is_some_and(|path| !stays(path) || replaced(path)) {
                    gone.extend(recorded.path.take());
                }
            }
            let mut has_changed = !gone.is_empty() || started.iter().any(|(.., served)| served.is_ok());
            let dirs = record.dirs.len();
            for (Submount { path, read_only, mounted }, space, served) in started {
                record.add_ancestors(&path);
                match served {
                    Ok(source) => {
                        info!(path, source = mounted.session, "serving a new source");
                        if let Some(session) = self.session.get().and_then(Weak::upgrade) {
                            source.fs.attach(&session);
                            source.vfs.begin();
                        }
                        sources.insert(space, Arc::new(source));
                        let recorded = SourceRecord { path: Some(path), read_only, spec: mounted.spec };
                        record.sources.insert(space, recorded);
                    }
                    // The previous source at this path keeps serving.
                    Err(e) if record.space_at(&path).is_some() => drop(missing.insert(path, e)),
                    Err(e) => {
                        shown.insert(path.clone(), Errno(crate::fuse::errno::errno(e.kind())));
                        missing.insert(path, e);
                    }
                }
            }
            has_changed |= record.dirs.len() > dirs;
            if has_changed {
                record.changed = Time::now().secs;
                // Save the layout before the kernel can see the new nodes.
                self.save_layout(record);
            }
        }
        for path in gone {
            info!(path, "removed a source");
            self.trigger_lookup(&path);
        }
        missing
    }

    /// Concurrently starts the submounts that are new or have changed. Returns each of them with
    /// its node space and the result of starting it.
    async fn start_new_sources(&self, submounts: &[Submount]) -> Vec<(Submount, u16, Result<Source>)> {
        let source_count = submounts.len() as u64;
        let new: Vec<(Submount, u16)> = {
            let record = &self.state.read().record;
            let is_there = |p: &Submount| record.space_at(&p.path).is_some_and(|space| record.matches(space, p));
            // Reusing the node ids of a stopped source is safe. `stop_unused_sources` only stops a
            // source after the kernel has forgotten all its nodes.
            let free = (1..).filter(|space| !record.sources.contains_key(space));
            submounts.iter().filter(|p| !is_there(p)).cloned().zip(free).collect()
        };
        let started = new.into_iter().map(|(submount, space)| async move {
            let served =
                match tokio::time::timeout(
                    ORIGIN_TIMEOUT,
                    ConnectedSource::new(submount.mounted.clone(), &self.mount.spec.options, false),
                )
                .await
                {
                    Ok(Ok(opened)) => self.serve(opened, &submount.path, space, source_count, None).await,
                    Ok(Err(e)) => Err(e),
                    Err(_) => Err(Error::new(Kind::Timeout, "the source does not answer")
                        .with("url", submount.mounted.spec.url())),
                };
            if served.is_err() {
                self.forget(space);
            }
            (submount, space, served)
        });
        join_all(started).await
    }

    /// Stores the layout with the supervisor, for the next mount process.
    fn save_layout(&self, record: &LayoutRecord) {
        let Some(supervisor) = &self.mount.supervisor else { return };
        let text = serde_json::to_string(record)
            .map_err(|e| Error::new(Kind::Invalid, "cannot serialize the layout").caused_by(e));
        if let Err(e) = text.and_then(|text| supervisor.keep(Item::Sources, &text, None)) {
            error!(error = %e, "cannot store the list of sources with the supervisor; the mount will not \
                survive a crash of this process");
        }
    }

    /// Deletes the state that the supervisor stores for a source that is no longer served.
    fn forget(&self, space: u16) {
        if let Some(Err(e)) = self.mount.supervisor.as_ref().map(|link| link.drop_source(space)) {
            warn!(error = %e, "cannot delete a stopped source's state from the supervisor");
        }
    }

    /// Looks up a removed path after its cache entry has expired. The failed lookup makes the
    /// kernel forget the unused inodes below that path.
    fn trigger_lookup(&self, path: &str) {
        let path = self.mount.spec.mountpoint.join(path.trim_start_matches('/'));
        let look = move || {
            std::thread::sleep(2 * NAME_TTL);
            // This process answers the lookup itself. If the process is killed first, this thread
            // stays blocked and keeps the descriptor table alive, including /dev/fuse. Detach the
            // thread from that table before the lookup.
            if let Err(e) = drop_thread_fds() {
                return warn!(error = %e, "cannot check whether a removed source is still in use");
            }
            // Only the side effect of the lookup matters.
            let _ = fs_err::symlink_metadata(path);
        };
        if let Err(e) = std::thread::Builder::new().name("efc-lookup".into()).spawn(look) {
            warn!(error = %e, "cannot check whether a removed source is still in use");
        }
    }

    /// Stops the removed sources that are no longer in use.
    async fn stop_unused_sources(&self) {
        let unused: Vec<(u16, Arc<Source>)> = {
            let state = self.state.read();
            let nameless = state.record.sources.iter().filter(|(_, s)| s.path.is_none());
            nameless.filter_map(|(space, _)| Some((*space, state.sources.get(space)?.clone()))).collect()
        };
        for (space, source) in unused.into_iter().filter(|(_, source)| source.vfs.is_unused()) {
            if let Err(e) = source.vfs.shut_down().await {
                error!(error = %e, "unflushed writes to a removed source are lost");
            }
            source.stop().await;
            let mut state = self.state.write();
            state.sources.remove(&space);
            state.record.sources.remove(&space);
            self.save_layout(&state.record);
            drop(state);
            self.forget(space);
            info!("a removed source is no longer in use; it has been stopped");
        }
    }

    /// Polls the list of sources and applies its changes until the mount stops.
    pub(crate) async fn follow(self: Arc<Self>, list: SourceList) {
        let mut seen = None;
        let mut failing: BTreeMap<String, String> = BTreeMap::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.stop_unused_sources().await;
            let places = match list.read().and_then(check_submounts) {
                Ok(read) => read,
                Err(e) => {
                    let errors = BTreeMap::from([(String::new(), e.to_string())]);
                    if failing != errors {
                        error!(error = %e, "the new configuration cannot be applied; keeping the current sources");
                        failing = errors;
                    }
                    continue;
                }
            };
            if seen.as_ref() == Some(&places) && failing.is_empty() {
                continue;
            }
            seen = Some(places.clone());
            let missing = self.reconcile(places).await;
            let errors: BTreeMap<String, String> = missing.into_iter().map(|(path, e)| (path, e.to_string())).collect();
            for (path, e) in errors.iter().filter(|(path, e)| failing.get(*path) != Some(*e)) {
                error!(path, error = e, "a source cannot be reached; retrying");
            }
            failing = errors;
            self.rebalance_memory().await;
        }
    }

    /// Divides the process's memory budget evenly among the sources.
    async fn rebalance_memory(&self) {
        let sources = self.sources();
        for (_, source) in &sources {
            if let Err(e) = source.live.set_source_count(sources.len() as u64).await {
                warn!(error = %e, "cannot resize the memory budget of a source");
            }
        }
    }

    /// Returns the running sources with their paths. A removed source that is still in use has no
    /// path.
    pub(crate) fn sources(&self) -> Vec<(Option<String>, Arc<Source>)> {
        let state = self.state.read();
        let path = |space| state.record.sources.get(space)?.path.clone();
        state.sources.iter().map(|(space, source)| (path(space), source.clone())).collect()
    }

    /// Calls `serve` with the source of `node`, the node's id within that source, and a reply that
    /// translates the source's ids back to the mount's.
    ///
    /// If no source owns `node`, this fails the request instead. The errno is the argument `own`
    /// for a virtual directory, and ESTALE if the source no longer exists.
    fn route<R: RoutableReply>(&self, node: u64, own: Errno, reply: R, serve: impl FnOnce(&FuseFs, u64, R)) {
        let (space, id) = NodeSpace::split(node);
        if space == NodeSpace::default() {
            return reply.refuse(own);
        }
        let source = self.state.read().sources.get(&space.0).cloned();
        match source {
            Some(source) => serve(&source.fs, id, reply.within(space)),
            None => reply.refuse(Errno::ESTALE),
        }
    }

    /// Like `route`, but fails with EROFS for read-only sources and virtual directories.
    fn route_write<R: RoutableReply>(&self, node: u64, reply: R, serve: impl FnOnce(&FuseFs, u64, R)) {
        let (space, _) = NodeSpace::split(node);
        let is_read_only = self.state.read().record.sources.get(&space.0).is_some_and(|s| s.read_only);
        if is_read_only {
            return reply.refuse(Errno::EROFS);
        }
        self.route(node, Errno::EROFS, reply, serve);
    }
}
