//! The lifecycle of a mount process, the process that handles the kernel's FUSE requests.
//!
//! `efc mount` calls [`run`]. It resolves the source, connects to the origin, and joins or starts a
//! cluster. It then creates a new mount, or takes over the mount of a predecessor that crashed or
//! was upgraded. The supervisor, a separate process, makes a takeover possible by keeping the FUSE
//! connection and the journals open.
//!
//! Serving ends in one of two ways. After an unmount, the process flushes its sources and cleans
//! up. In a handover, it exits without cleanup so that a successor can resume the mount.
//!
//! The process may run as a *sidecar*, in an unprivileged container of an application's pod. A
//! supervisor on the host then creates the mount and passes the connection in.

use crate::control::{self, SocketFile};
use crate::control_handler::{ControlHandler, Telemetry};
use crate::kernel::{
    DuplicateRequestCache, Ended, InitRecord, Mount, MountConfig, NodeSpace, Predecessor, Session, SessionConfig,
    adopt, serve,
};
use crate::multi_source::{MultiSourceFs, Sources};
use crate::questions::HelpDesk;
use crate::shared::SharedMountDir;
use crate::source::{MountContext, Source};
use crate::supervisor::channel::Item;
use crate::supervisor::{InheritedState, MountFile, SupervisorLink, SupervisorRequest};
use crate::upgrade::{MountContract, Preflight};
use efc_client::master::MasterClient;
use efc_common::cli::set_process_name;
use efc_common::error::Context as _;
use efc_common::policy::Consistency;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, log, metrics};
use efc_source::cluster::MountCluster;
use efc_source::remembered::Remembered;
use efc_source::resolve::{MountLayout, Resolved, resolve};
use efc_source::review::{check_sizes, doubt_options, review_prefix};
use efc_source::spec::{MountSpec, SourceArg, Submount};
use efc_source::{ConnectedSource, SuccessorStore};
use futures::future::{Either, join_all, try_join_all};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

/// How long a handover waits for in-flight requests. The successor repeats any that take longer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the mount may take to answer its first request.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long control clients that wait for the unmount may take to receive its result.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping sidecar waits for the mount to become idle. After that, it assumes that the
/// mount is still in use.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Programs that were killed with their pod are assumed to have exited after this long without a
/// request.
const QUIET_PERIOD: Duration = Duration::from_millis(400);
/// A placeholder for the device number of a mount in another mount namespace. No real mount has
/// this number.
const UNKNOWN_DEVICE: (u32, u32) = (0, 0);
/// How long the check before an upgrade waits for the masters. It leaves time to report the reason.
const PREFLIGHT_MASTERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long background tasks may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Mounts the source, serves it until it is unmounted, and cleans up. Calls `ready` as soon as the
/// mount responds.
///
/// # Errors
/// Fails if the mount cannot be started, in which case nothing stays mounted, or if serving fails.
pub fn run(spec: &MountSpec, supervisor: Option<Arc<SupervisorLink>>, ready: impl FnOnce()) -> Result<()> {
    efc_common::alloc::tune_for(spec.options.memory_bytes);
    set_process_name(c"efc-mount");
    spec.log.install()?;
    if let Some(level) = &spec.options.log_level {
        log::set_level(level)?;
    }
    let exposition = metrics::install()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_name("efc-mount").build()?;
    let outcome = runtime.block_on(async {
        // A successor inherits its predecessor's unflushed data, so it must shut down gracefully
        // even if a signal arrives during startup. A new mount has nothing to lose yet.
        let early = match &supervisor {
            Some(supervisor) if supervisor.can_resume() => Some(stop_signal()?),
            _ => None,
        };
        let has_masters = !spec.options.masters.is_empty();
        let process = MountProcess::start(spec.clone(), exposition, supervisor.clone()).await?;
        let stop = early.map_or_else(stop_signal, Ok)?;
        ready();
        // A predecessor without the `master` option started its own (embedded) master and worker.
        // This process uses an external cluster, so let those two exit.
        if let Some(supervisor) = supervisor
            && has_masters
        {
            supervisor.release_cluster();
        }
        process.serve(stop).await
    });
    runtime.shutdown_timeout(STOP_TIMEOUT);
    outcome
}

/// Checks that this program could serve the mount, and prints its version and the settings that an
/// upgrade must preserve (see [`crate::upgrade`]).
///
/// # Errors
/// Returns the reason why this program could not serve the mount.
pub fn preflight(spec: &MountSpec) -> Result<()> {
    let options = &spec.options;
    check_sizes(options)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let source = runtime.block_on(async {
        if !options.masters.is_empty() {
            let trust = options.trust.load()?;
            efc_source::cluster::check_may_mount(&trust)?;
            let master = MasterClient::new(options.masters.clone(), &trust)?.with_deadline(PREFLIGHT_MASTERS_TIMEOUT);
            if master.status().await.context("an upgrade needs the masters")?.leader_node == 0 {
                return Err(Error::new(Kind::Unavailable, "the masters have no leader"));
            }
        }
        let resolved = resolve(&spec.parsed_source, options, &Remembered::default()).await?;
        // A mount whose list of sources can change tolerates unavailable sources, so only a fixed
        // list is checked.
        if !matches!(spec.parsed_source, SourceArg::List(_)) {
            try_join_all(resolved.tree.sources().map(|source| ConnectedSource::new(source.clone(), options, false)))
                .await?;
        }
        Ok::<_, Error>(resolved)
    })?;
    let agreed = MountContract::new(options, source.read_write, source.consistency.is_strict());
    let report = Preflight { version: env!("CARGO_PKG_VERSION").into(), agreed, has_leases: source.has_leases };
    println!(
        "{}",
        serde_json::to_string(&report)
            .map_err(|e| Error::new(Kind::Io, "cannot encode the preflight report").caused_by(e))?
    );
    Ok(())
}

/// Catches SIGTERM and SIGINT from now on, and returns a future that waits for either.
///
/// # Errors
/// Fails if the handlers cannot be installed.
pub fn stop_signal() -> Result<impl Future<Output = ()>> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
    })
}

/// A running mount process.
struct MountProcess {
    mount: Mount,
    sources: Arc<Sources>,
    session: Arc<Session>,
    /// The control socket. A detached (lazily unmounted) mount has none, because the socket is
    /// named after the mount point, which another mount may now use.
    control: Option<SocketFile>,
    /// The socket of `efc flush`, if the mount writes back.
    sync_socket: Option<PathBuf>,
    control_handler: Arc<ControlHandler>,
    supervisor: Option<Arc<SupervisorLink>>,
    cluster: Arc<MountCluster>,
    tasks: TaskGroup,
    /// The task that watches the list of sources and applies changes to it.
    source_watcher: TaskGroup,
}

/// The settings that the steps of [`MountProcess::start`] share.
struct MountStartup<'a> {
    spec: &'a MountSpec,
    consistency: Consistency,
    has_leases: bool,
    supervisor: Option<&'a Arc<SupervisorLink>>,
    begun: Instant,
}

/// Either a mount's only source, already connected, or the list of its submounts.
type OpenedLayout = Either<ConnectedSource, Vec<Submount>>;

impl MountStartup<'_> {
    /// Connects to the source, if there is only one, and checks that it supports the options. Also
    /// returns the doubts about the mount.
    async fn open_layout(&self, tree: MountLayout, resumes: bool) -> Result<(OpenedLayout, Vec<String>)> {
        let options = &self.spec.options;
        if !resumes {
            check_sizes(options)?;
        }
        let mut doubts = doubt_options(options, &tree, self.consistency);
        let tree = match tree {
            MountLayout::One(mounted) => Either::Left(ConnectedSource::new(*mounted, options, resumes).await?),
            MountLayout::Several(entries) => Either::Right(entries),
        };
        let writes_through = matches!(&tree, Either::Left(only) if only.mounted.spec.kind.is_local());
        if options.writeback && (!options.read_write || writes_through) {
            let text = "writeback is for read-write mounts of object stores and NFS exports: remove the option, or \
                add -o rw, or `writable` with mount(8) (local directories are written through)";
            return Err(Error::new(Kind::Invalid, text));
        }
        if !resumes && let Either::Left(only) = &tree {
            let is_frozen = !options.read_write && self.consistency == Consistency::Immutable;
            doubts.extend(review_prefix(only, is_frozen).await?);
        }
        Ok((tree, doubts))
    }

    /// Starts the sources, each with its part of the `inherited` state.
    async fn start_sources(
        &self,
        tree: OpenedLayout,
        cluster: &Arc<MountCluster>,
        desk: &Arc<HelpDesk>,
        inherited: &mut Option<InheritedState>,
    ) -> Result<Sources> {
        let MountStartup { spec, consistency, supervisor, .. } = *self;
        let duplicates = supervisor.map(|supervisor| {
            let duplicates = DuplicateRequestCache::new(inherited.as_ref().and_then(|l| l.duplicates.as_ref()))?;
            supervisor.keep(Item::Duplicates, "", Some(duplicates.fd()))?;
            Ok::<_, Error>(Arc::new(duplicates))
        });
        let duplicates = duplicates.transpose()?;
        let supervisor = supervisor.cloned();
        let desk = desk.clone();
        let mount =
            MountContext { spec: spec.clone(), consistency, cluster: cluster.clone(), supervisor, duplicates, desk };
        Ok(match tree {
            Either::Right(entries) => {
                let inherited =
                    inherited.as_mut().and_then(|l| Some((l.sources.take()?, std::mem::take(&mut l.by_source))));
                let is_watched = matches!(spec.parsed_source, SourceArg::List(_));
                Sources::Several(MultiSourceFs::start(mount, entries, is_watched, inherited).await?)
            }
            Either::Left(opened) => {
                let inherited = inherited.as_mut().and_then(|l| l.by_source.remove(&0));
                Sources::One(Arc::new(mount.start(opened, &spec.mountpoint, NodeSpace::default(), 1, inherited).await?))
            }
        })
    }

    /// Starts the FUSE session on the predecessor's connection, on a connection that the supervisor
    /// provides, or on a new mount.
    fn start_session(&self, sources: &Sources, inherited: Option<InheritedState>) -> Result<(Arc<Session>, Mount)> {
        let MountStartup { spec, has_leases, supervisor, begun, .. } = *self;
        let options = &spec.options;
        let all = sources.all();
        let relay = supervisor.and_then(|h| h.relay());
        let config = SessionConfig {
            // A source that is added later may have them.
            acls: all.iter().any(|(_, s)| s.vfs.has_acls())
                || matches!(sources, Sources::Several(_)) && options.enforces_acls(),
            // A sidecar cannot look its callers up.
            needs_ids: relay.is_some() && all.iter().any(|(_, source)| source.vfs.source().users().limits_root()),
            threads: options.threads,
            no_open: !options.read_write,
            passthrough: relay.is_none()
                && rustix::process::geteuid().is_root()
                && all.iter().any(|(_, source)| source.vfs.may_pass_through()),
            locks: has_leases || !all.is_empty() && all.iter().all(|(_, source)| source.vfs.takes_locks()),
            default_permissions: options.default_permissions,
            relay,
            delays_unmount: options.writeback,
            baseline: options.baseline_kernel,
            ..SessionConfig::default()
        };
        let new_mount = supervisor.map(|h| h.new_mount()).transpose()?.flatten();
        let keep_log = |log: BorrowedFd<'_>| supervisor.map_or(Ok(()), |s| s.keep_file(MountFile::RequestLog, log));
        let (session, mount) = match (inherited, new_mount) {
            (Some(inherited), _) => {
                let mut record = InitRecord::from_bytes(inherited.init.as_bytes())?;
                let device = *record.device.get_or_insert(UNKNOWN_DEVICE);
                let mount = Mount::with_device(&spec.mountpoint, device)?;
                let from = Predecessor { connection: inherited.connection, record, request_log: inherited.request_log };
                let session = adopt(sources.file_system(), from, &config, keep_log)?;
                session.close_stray_backings(&all.iter().flat_map(|(_, source)| source.vfs.backing_ids()).collect());
                let nodes: u64 = sources.all().iter().map(|(_, source)| source.vfs.inode_count()).sum();
                let took_ms = begun.elapsed().as_millis() as u64;
                info!(nodes, took_ms, "took the mount over from the previous process");
                (session, mount)
            }
            (None, Some(connection)) => {
                let session = Session::start(sources.file_system(), connection, UNKNOWN_DEVICE, &config)?;
                (session, Mount::with_device(&spec.mountpoint, UNKNOWN_DEVICE)?)
            }
            (None, None) => {
                let keep = |fd: BorrowedFd<'_>| match supervisor {
                    Some(supervisor) => supervisor.keep(Item::Connection, "", Some(fd)),
                    None => Ok(()),
                };
                // The supervisor unmounts a shared mount itself, and must not block while it does.
                let is_awaited = options.writeback && SharedMountDir::from_mountpoint(&spec.mountpoint).is_none();
                let mount =
                    MountConfig { block_scratch: is_awaited.then(crate::dirs::run_dir), ..MountConfig::of(spec) };
                serve(sources.file_system(), &mount, &config, keep)?
            }
        };
        if let Some(supervisor) = supervisor {
            if !session.is_adopted()
                && let Some(log) = session.request_log()
            {
                keep_log(log)?;
            }
            let record = String::from_utf8_lossy(&session.init_record().to_bytes()?).into_owned();
            supervisor.keep(Item::Init, &record, None)?;
        }
        Ok((session, mount))
    }
}

impl MountProcess {
    async fn start(
        mut spec: MountSpec,
        exposition: metrics::PrometheusHandle,
        supervisor: Option<Arc<SupervisorLink>>,
    ) -> Result<MountProcess> {
        let begun = Instant::now();
        if let Some(link) = &supervisor {
            link.expose();
            log::share_tail(link.inherit_or_create(MountFile::LogTail, log::create_tail_file)?)?;
        }
        let tasks = TaskGroup::new();
        let source_watcher = TaskGroup::new();
        tasks.spawn(efc_common::alloc::keep_trimmed());
        tasks.spawn(crate::kernel::close_idle_pipes());
        let successor_store = supervisor.clone().map(|link| link as Arc<dyn SuccessorStore>);
        let known = Arc::new(Remembered::inherit(successor_store.clone(), &spec.options.masters));
        let Resolved { tree, consistency, read_write, has_leases } =
            resolve(&spec.parsed_source, &spec.options, &known).await?;
        if spec.options.read_write && !read_write {
            spec.options.read_write = false;
            spec.options.writeback = false;
        }
        let spec = &spec;
        let options = &spec.options;
        let mut inherited = supervisor.as_ref().map(|h| h.inherited_state()).transpose()?.flatten();
        let startup = MountStartup { spec, consistency, has_leases, supervisor: supervisor.as_ref(), begun };
        // Open the source first, so that a bad source fails before a cluster is started.
        let (tree, doubts) = startup.open_layout(tree, inherited.is_some()).await?;
        let is_sidecar = supervisor.as_ref().is_some_and(|h| h.is_sidecar());
        // A master and worker that a sidecar starts exit with its container. No successor could
        // adopt them, so they are not registered with the supervisor.
        let successor_store = if is_sidecar { None } else { successor_store };
        let orphaned = inherited.as_mut().and_then(|l| l.cluster.take());
        let cluster = Arc::new(
            MountCluster::start(options, &spec.mountpoint, &spec.log.log_level, successor_store, orphaned, known)
                .await?,
        );
        let desk = Arc::new(HelpDesk::new(&tasks));
        let sources = startup.start_sources(tree, &cluster, &desk, &mut inherited).await?;
        let (session, mount) = startup.start_session(&sources, inherited)?;
        for (_, source) in sources.all() {
            source.vfs.begin();
        }
        if let (Sources::Several(several), SourceArg::List(list)) = (&sources, &spec.parsed_source) {
            source_watcher.spawn(several.clone().follow(list.clone()));
        }
        let sources = Arc::new(sources);
        let control_handler = Arc::new(ControlHandler {
            mountpoint: spec.mountpoint.clone(),
            device: if is_sidecar { crate::kernel::mounted_at(&spec.mountpoint)? } else { Some(mount.device()) },
            volume: options.labels.pv.clone(),
            source: spec.source.clone(),
            started: Instant::now(),
            exposition,
            doubts,
            sources: sources.clone(),
            masters: cluster.masters.clone(),
            telemetry: Telemetry::new(spec, mount.device(), supervisor.as_ref().and_then(|h| h.takeovers().1)),
            supervisor: supervisor.clone(),
            agreed: MountContract::new(options, options.read_write, consistency.is_strict()),
            has_leases,
            ended: watch::Sender::default(),
        });
        desk.open(&control_handler);
        let is_attached = is_sidecar || mount.is_mounted()?;
        // A pod's own sidecar flushes before the pod ends.
        let is_hosts = !is_sidecar || SharedMountDir::from_mountpoint(&spec.mountpoint).is_some();
        let process = MountProcess {
            control: is_attached
                .then(|| control::listen(&spec.mountpoint, control_handler.clone(), &tasks))
                .transpose()?,
            sync_socket: (options.writeback && is_hosts)
                .then(|| control_handler.listen_for_sync(&tasks))
                .transpose()?,
            control_handler,
            supervisor,
            mount,
            sources,
            session,
            cluster,
            tasks,
            source_watcher,
        };
        process.check(spec).await?;
        if is_attached {
            process.control_handler.start_reporting(process.cluster.master()?, &process.tasks);
        }
        Ok(process)
    }

    /// Starts the HTTP listener, if any, and verifies that the mount responds before it is reported
    /// as ready.
    async fn check(&self, spec: &MountSpec) -> Result<()> {
        if let Some(http) = &spec.http {
            self.control_handler.clone().serve_http(http, self.cluster.http_trust.clone(), &self.tasks).await?;
        }
        if self.control.is_none() {
            info!(mountpoint = %spec.mountpoint.display(), "serving the remaining open files of a detached mount");
            return Ok(());
        }
        if self.is_sidecar() {
            info!(source = spec.source, "serving a volume of this pod");
            return Ok(());
        }
        let mount = self.mount.clone();
        let result = tokio::task::spawn_blocking(move || mount.probe(CHECK_TIMEOUT)).await;
        match result.unwrap_or_else(|e| Err(Error::new(Kind::Io, "the task that checks the mount failed").caused_by(e)))
        {
            Ok(()) => {
                info!(mountpoint = %spec.mountpoint.display(), source = spec.source, "mounted");
                Ok(())
            }
            // Applications use this mount. It may only be waiting for the masters or the origin.
            Err(e) if self.session.is_adopted() => {
                warn!(error = %e, "took the mount over, but cannot read its root directory yet");
                Ok(())
            }
            Err(e) => {
                self.unmount(true);
                Err(e).context("the new mount does not answer")
            }
        }
    }

    fn is_sidecar(&self) -> bool {
        self.supervisor.as_ref().is_some_and(|link| link.is_sidecar())
    }

    /// Waits until the supervisor requests a handover to another program.
    ///
    /// Meanwhile, the supervisor may forward an upgrade request that it received as a signal. This
    /// function then checks the new program and asks the supervisor to switch to it.
    async fn handover_requested(&self) {
        let Some(supervisor) = &self.supervisor else { return std::future::pending().await };
        let mut requests = supervisor.requests();
        while let Ok(request) = requests.wait_for(|w| *w != SupervisorRequest::Nothing).await.map(|w| w.clone()) {
            match request {
                SupervisorRequest::Leave => return,
                SupervisorRequest::Nothing => {}
                SupervisorRequest::Upgrade(u) => {
                    if let Err(e) = self.control_handler.upgrade(u.id, Some(u.program.into()), u.options).await {
                        warn!(error = %e, "the upgrade failed");
                    }
                    if requests.changed().await.is_err() {
                        break;
                    }
                }
            }
        }
        std::future::pending().await
    }

    /// Exits without unmounting. The supervisor has the state that a successor needs, which also
    /// gets the unanswered requests.
    async fn hand_over(self) -> Result<()> {
        let session = self.session.clone();
        let sources = self.sources.all();
        let traces = join_all(sources.iter().map(|(_, source)| source.vfs.save_trace()));
        // A trace is not worth a late handover.
        drop(tokio::time::timeout(DRAIN_TIMEOUT, traces).await);
        let drained = tokio::task::spawn_blocking(move || session.drain(DRAIN_TIMEOUT)).await;
        for (_, source) in &self.sources.all() {
            source.vfs.commit_journal();
        }
        info!(?drained, "handing the mount over to another process");
        if let Some(supervisor) = &self.supervisor {
            supervisor.report_handover()?;
        }
        // Skip all destructors. The successor still needs the session, the sockets and the hidden
        // names of files that were unlinked while open.
        std::process::exit(0);
    }

    /// Shuts down a sidecar whose container is stopping.
    ///
    /// If a file is open or requests keep arriving, the pod is still running, and the next sidecar
    /// resumes the mount. Otherwise, this flushes all data to the origin and releases the leases so
    /// that other mounts need not wait for them to expire.
    async fn stop_sidecar(self) -> Result<()> {
        let begun = Instant::now();
        let sources: Vec<Arc<Source>> = self.sources.all().into_iter().map(|(_, source)| source).collect();
        // Kubelet signals the sidecar and, at the same moment, kills any programs that have not
        // exited in time. Those programs cannot exit until their last requests are answered.
        let mut request_count = self.session.total_requests();
        let mut since = begun;
        while since.elapsed() < QUIET_PERIOD || sources.iter().any(|source| source.vfs.has_open_files()) {
            if begun.elapsed() > CLOSE_TIMEOUT {
                info!("the mount is in use; the next sidecar will resume it");
                return self.hand_over().await;
            }
            tokio::time::sleep(QUIET_PERIOD / 10).await;
            let now = self.session.total_requests();
            if now != request_count {
                request_count = now;
                since = Instant::now();
            }
        }
        let session = self.session.clone();
        self.session.finish_abandoned_changes().await;
        let drained = tokio::task::spawn_blocking(move || session.drain(DRAIN_TIMEOUT)).await;
        let flushed =
            join_all(sources.iter().map(|source| source.vfs.shut_down())).await.into_iter().collect::<Result<()>>();
        info!(?drained, took_ms = begun.elapsed().as_millis() as u64, "finished flushing to the origin");
        self.control_handler.telemetry.flush(true).await;
        flushed.context("some written data could not be flushed to the origin")?;
        self.hand_over().await
    }

    fn unmount(&self, detach: bool) {
        // This process flushes afterwards, so it must not wait for itself.
        self.session.allow_unmount();
        match self.mount.unmount(detach) {
            Ok(how) => info!(?how, "unmounted"),
            Err(e) => warn!(error = %e, "mount point could not be unmounted"),
        }
    }

    /// Serves until the mount is unmounted or handed over, or until a stop signal arrives.
    async fn serve(self, stop: impl Future<Output = ()>) -> Result<()> {
        let mut ended = self.session.ended();
        let outcome = tokio::select! {
            why = ended.wait_for(Option::is_some) => match why.map(|w| w.clone()) {
                Ok(Some(Ended::Failed(e))) => Err(Error::new(Kind::Io, format!("the FUSE session failed: {e}"))),
                _ => Ok(()),
            },
            () = self.handover_requested() => return self.hand_over().await,
            () = stop => {
                if self.is_sidecar() {
                    return self.stop_sidecar().await;
                }
                self.unmount(true);
                Ok(())
            }
        };
        // Stop the watcher first, because a source added after this point would not be shut down.
        self.source_watcher.shutdown(STOP_TIMEOUT).await;
        self.session.finish_abandoned_changes().await;
        let sources: Vec<Arc<Source>> = self.sources.all().into_iter().map(|(_, source)| source).collect();
        let flushed =
            join_all(sources.iter().map(|source| source.vfs.shut_down())).await.into_iter().collect::<Result<()>>();
        self.control_handler.ended.send_replace(Some(flushed.as_ref().map(|_| ()).map_err(ToString::to_string)));
        self.session.allow_unmount();
        // Give waiting control clients time to receive the result.
        let _ = tokio::time::timeout(REPORT_TIMEOUT, self.control_handler.ended.closed()).await;
        tokio::join!(join_all(sources.iter().map(|source| source.stop())), self.control_handler.telemetry.flush(true));
        self.tasks.shutdown(STOP_TIMEOUT).await;
        // A leftover socket is harmless.
        let _ = self.sync_socket.map(fs_err::remove_file);
        drop((self.control, self.session));
        self.cluster.stop().await;
        outcome.and(flushed)
    }
}
