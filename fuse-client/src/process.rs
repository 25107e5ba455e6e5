//! The life of a mount process, top to bottom: resolve the source, reach the origin, reach (or start) a cluster, mount or go on with a mount,
//! serve, tell, end.

use crate::cli::MountArgs;
use crate::cluster::Cluster;
use crate::control::{self, SocketFile};
use crate::embedded;
use crate::kernel::{
    Ended, FileSystem, InitRecord, Mount, MountConfig, NodeSpace, Outcomes, Session, SessionConfig, adopt, serve,
};
use crate::options::MountOptions;
use crate::resolve::{Resolved, Tree, resolve};
use crate::several::{self, Several};
use crate::source::{Opened, Setting, Source};
use crate::supervisor::line::Item;
use crate::supervisor::{Held, Wish};
use crate::telemetry::Telemetry;
use crate::tell::Teller;
use crate::upgrade::{Agreed, Preflight};
use efc_client::master::MasterClient;
use efc_common::cli::set_process_name;
use efc_common::error::Context as _;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, log, metrics};
use futures::future::{Either, join_all, try_join_all};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

/// How long requests that are under way may take when another program is to serve the mount; what takes longer is done again by that.
const DRAIN_PATIENCE: Duration = Duration::from_secs(1);
/// How long the mount may take to answer for the first time.
const CHECK_PATIENCE: Duration = Duration::from_secs(30);
/// How long who asked how the mount ended may take to hear it.
const TELL_PATIENCE: Duration = Duration::from_secs(1);
/// A file that is open for longer when a sidecar is told to end is in use.
const CLOSE_PATIENCE: Duration = Duration::from_secs(1);
/// Programs that were killed with their pod have ended when they have asked nothing for so long.
const QUIET: Duration = Duration::from_millis(400);
/// Stands for the device number of a mount in another mount namespace. No mount has it.
const OUT_OF_SIGHT: (u32, u32) = (0, 0);
/// How long tasks of the mount may take to end.
const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// Mounts, serves until the mount ends, and cleans up. `ready` is called once, when the mount answers. `held`: what keeps the mount, if something does.
///
/// # Errors
/// What kept the mount from coming up (nothing stays mounted then), or how serving failed.
pub fn run(args: &MountArgs, options: MountOptions, held: Option<Arc<Held>>, ready: impl FnOnce()) -> Result<()> {
    // Received blocks live for moments: their memory is to be used again, not mapped anew each time. The buffers that `fuser` has for each thread (16 MiB and 4 KiB, of which
    // a request needs 1 MiB at most) are mapped: of heap that was used before all of it would be cleared, and so be taken.
    efc_common::alloc::tune(Some(16 << 20), 32 << 20);
    set_process_name(c"efc-mount");
    args.log.install()?;
    if let Some(level) = &options.log_level {
        log::set_level(level)?;
    }
    let exposition = metrics::install()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_name("efc-mount").build()?;
    let outcome = runtime.block_on(async {
        // Who goes on with a mount has what its predecessor was given to keep: it ends in order, also when it is told to end before it serves. Who mounts anew may simply die.
        let early = match &held {
            Some(held) if held.goes_on() => Some(Stop::new()?),
            _ => None,
        };
        let has_masters = !options.masters.is_empty();
        let process = Process::start(args, options, exposition, held.clone()).await?;
        let stop = early.map_or_else(Stop::new, Ok)?;
        ready();
        // A predecessor may have had none, and so an embedded cluster.
        if let Some(held) = held.filter(|_| has_masters) {
            embedded::let_end(&held);
        }
        process.serve(stop).await
    });
    runtime.shutdown_timeout(STOP_PATIENCE);
    outcome
}

/// Looks whether this program could serve the mount, and says what it would agree on ([`crate::upgrade`]).
///
/// # Errors
/// Why it could not.
pub fn preflight(args: &MountArgs, options: &MountOptions) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let source = runtime.block_on(async {
        let resolved = resolve(&args.source, options).await?;
        // Sources that may change need not all be there.
        if resolved.follows.is_none() {
            try_join_all(resolved.tree.sources().cloned().map(Opened::new)).await?;
        }
        if !options.masters.is_empty() {
            let status = MasterClient::new(options.masters.clone(), &options.trust.load()?)?.status().await?;
            if status.leader_node == 0 {
                return Err(Error::new(Kind::Unavailable, "the masters have no leader"));
            }
        }
        Ok::<_, Error>(resolved)
    })?;
    let agreed = Agreed::new(options.read_write, source.consistency.is_strict());
    let said = Preflight { version: env!("CARGO_PKG_VERSION").into(), agreed };
    println!("{}", serde_json::to_string(&said).map_err(|e| Error::new(Kind::Io, "not said").caused_by(e))?);
    Ok(())
}

/// The signals that end a mount in order, from its making on.
struct Stop {
    term: Signal,
    int: Signal,
}

impl Stop {
    fn new() -> Result<Stop> {
        Ok(Stop { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    async fn asked(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.int.recv() => {}
        }
    }
}

/// What a mount process serves.
pub(crate) enum Sources {
    /// One source.
    One(Arc<Source>),
    /// Several, each in a directory.
    Several(Arc<Several>),
}

impl Sources {
    fn file_system(&self) -> Arc<dyn FileSystem> {
        match self {
            Sources::One(source) => source.fs.clone(),
            Sources::Several(several) => several.clone(),
        }
    }

    fn set_session(&self, session: &Arc<Session>) {
        match self {
            Sources::One(source) => source.fs.set_session(session),
            Sources::Several(several) => several.set_session(session),
        }
    }

    /// The sources, with their paths in the mount. One that has no path any more is still in use.
    pub(crate) fn all(&self) -> Vec<(Option<String>, Arc<Source>)> {
        match self {
            Sources::One(source) => vec![(Some(String::new()), source.clone())],
            Sources::Several(several) => several.sources(),
        }
    }
}

/// A mount that is up.
struct Process {
    mount: Mount,
    sources: Arc<Sources>,
    session: Arc<Session>,
    /// None: of a mount that is out of the tree, whose place may be another's.
    control: Option<SocketFile>,
    teller: Arc<Teller>,
    held: Option<Arc<Held>>,
    cluster: Arc<Cluster>,
    tasks: TaskGroup,
    /// Changes which sources there are.
    following: TaskGroup,
}

impl Process {
    async fn start(
        args: &MountArgs,
        options: MountOptions,
        exposition: metrics::PrometheusHandle,
        held: Option<Arc<Held>>,
    ) -> Result<Process> {
        let begun = Instant::now();
        if let Some(held) = &held {
            held.expose();
        }
        let (tasks, following) = (TaskGroup::new(), TaskGroup::new());
        tasks.spawn(efc_common::alloc::trim_when_idle());
        let Resolved { tree, consistency, follows } = resolve(&args.source, &options).await?;
        let mut left = held.as_ref().map(|h| h.left_behind()).transpose()?.flatten();
        // Before anything is started for it.
        let tree = match tree {
            Tree::One(mounted) => Either::Left(Opened::new(*mounted).await?),
            Tree::Several(places) => Either::Right(places),
        };
        let writes_through = matches!(&tree, Either::Left(only) if !only.is_object_store());
        if options.writeback && (!options.read_write || writes_through) {
            let text = "writeback is for read-write mounts of object stores: leave it out, or add -o rw (NAS sources are written through)";
            return Err(Error::new(Kind::Invalid, text));
        }
        let is_sidecar = held.as_ref().is_some_and(|h| h.is_sidecar());
        // That of a sidecar ends with its container.
        let orphaned = (held.clone().filter(|_| !is_sidecar), left.as_mut().and_then(|l| l.cluster.take()));
        let cluster = Arc::new(Cluster::start(&options, &args.mountpoint, &args.log.log_level, orphaned).await?);
        let outcomes = held.as_ref().map(|held| {
            let outcomes = Outcomes::new(left.as_ref().and_then(|l| l.outcomes.as_ref()))?;
            held.keep(Item::Outcomes, "", Some(outcomes.fd()))?;
            Ok::<_, Error>(Arc::new(outcomes))
        });
        let outcomes = outcomes.transpose()?;
        let sources = match tree {
            Either::Right(places) => {
                let mount = several::Mount {
                    args: args.clone(),
                    options: options.clone(),
                    consistency,
                    cluster: cluster.clone(),
                    held: held.clone(),
                    outcomes,
                };
                let left = left.as_mut().and_then(|l| Some((l.sources.take()?, std::mem::take(&mut l.of))));
                Sources::Several(Several::start(mount, places, follows.is_some(), left).await?)
            }
            Either::Left(opened) => {
                let of = Setting {
                    args,
                    options: &options,
                    consistency,
                    cluster: &cluster,
                    held: held.clone(),
                    outcomes,
                    mountpoint: &args.mountpoint,
                    space: NodeSpace::default(),
                    among: 1,
                };
                let left = left.as_mut().and_then(|l| l.of.remove(&0));
                Sources::One(Arc::new(Source::start(of, opened, left).await?))
            }
        };
        let config = SessionConfig {
            threads: options.threads,
            no_open: !options.read_write,
            locks: options.read_write && consistency.is_strict(),
            default_permissions: options.default_permissions,
            outside: held.as_ref().and_then(|h| h.outside()),
            ..SessionConfig::default()
        };
        let new_mount = held.as_ref().map(|h| h.new_mount()).transpose()?.flatten();
        let (session, mount) = match (left, new_mount) {
            (Some(left), _) => {
                let record = InitRecord::from_bytes(left.init.as_bytes())?;
                let mount = match record.device {
                    Some(device) => Mount::made(&args.mountpoint, device)?,
                    None => Mount::existing(&args.mountpoint)?,
                };
                let session = adopt(sources.file_system(), left.connection, &record, &config)?;
                let nodes: u64 = sources.all().iter().map(|(_, source)| source.namespace.len()).sum();
                let took_ms = begun.elapsed().as_millis() as u64;
                info!(nodes, took_ms, "took the mount over from a process that is gone");
                (session, mount)
            }
            (None, Some(connection)) => {
                let session = Session::start(sources.file_system(), connection, &config)?;
                (session, Mount::made(&args.mountpoint, OUT_OF_SIGHT)?)
            }
            (None, None) => {
                let keep = |fd: BorrowedFd<'_>| match &held {
                    Some(held) => held.keep(Item::Connection, "", Some(fd)),
                    None => Ok(()),
                };
                serve(sources.file_system(), &mount_config(args, &options), &config, keep)?
            }
        };
        if let Some(held) = &held {
            let record = InitRecord { device: Some(mount.device()), ..session.init_record().clone() };
            let record = String::from_utf8_lossy(&record.to_bytes()?).into_owned();
            held.keep(Item::Init, &record, None)?;
        }
        let session = Arc::new(session);
        sources.set_session(&session);
        if let (Sources::Several(several), Some(file)) = (&sources, follows) {
            following.spawn(several.clone().follow(file));
        }
        let sources = Arc::new(sources);
        let teller = Arc::new(Teller {
            mountpoint: args.mountpoint.clone(),
            source: args.source.clone(),
            started: Instant::now(),
            exposition,
            sources: sources.clone(),
            masters: cluster.masters.clone(),
            telemetry: Telemetry::new(args, &options, mount.device(), held.as_ref().and_then(|h| h.takeovers().1)),
            held: held.clone(),
            agreed: Agreed::new(options.read_write, consistency.is_strict()),
            ended: watch::Sender::default(),
        });
        let is_there = is_sidecar || mount.is_mounted()?;
        let process = Process {
            control: is_there.then(|| control::listen(&args.mountpoint, teller.clone(), &tasks)).transpose()?,
            teller,
            held,
            mount,
            sources,
            session,
            cluster,
            tasks,
            following,
        };
        process.check(args).await?;
        if is_there {
            let master = MasterClient::new(process.cluster.masters.clone(), &process.cluster.trust)?;
            process.teller.start_reporting(master, &process.tasks);
        }
        Ok(process)
    }

    /// Proves that the mount answers before anybody is told that it does.
    async fn check(&self, args: &MountArgs) -> Result<()> {
        if let Some(http) = &args.http {
            self.teller.clone().serve_http(http, self.cluster.trust.clone(), &self.tasks).await?;
        }
        if self.control.is_none() {
            info!(mountpoint = %args.mountpoint.display(), "serves what is still open of a mount that is out of the tree");
            return Ok(());
        }
        if self.is_sidecar() {
            info!(source = args.source, "serves a volume of this pod");
            return Ok(());
        }
        let mount = self.mount.clone();
        let said = tokio::task::spawn_blocking(move || mount.answers(CHECK_PATIENCE)).await;
        match said.unwrap_or_else(|e| Err(Error::new(Kind::Io, "nobody looked at the mount").caused_by(e))) {
            Ok(()) => {
                info!(mountpoint = %args.mountpoint.display(), source = args.source, "mounted");
                Ok(())
            }
            Err(e) => {
                self.leave(true);
                Err(e).context("the new mount does not answer")
            }
        }
    }

    fn is_sidecar(&self) -> bool {
        self.held.as_ref().is_some_and(|held| held.is_sidecar())
    }

    /// Until the supervisor wants another program in the place of this process; on the way it is asked for one, if the supervisor was told to by a signal.
    async fn asked_to_leave(&self) {
        let Some(held) = &self.held else { return std::future::pending().await };
        let mut wishes = held.wishes();
        while let Ok(wish) = wishes.wait_for(|w| *w != Wish::Nothing).await.map(|w| w.clone()) {
            match wish {
                Wish::Leave => return,
                Wish::Nothing => {}
                Wish::Upgrade(u) => {
                    if let Err(e) = self.teller.upgrade(u.id, Some(u.program.into()), u.options).await {
                        warn!(error = %e, "no other program takes over");
                    }
                    if wishes.changed().await.is_err() {
                        break;
                    }
                }
            }
        }
        std::future::pending().await
    }

    /// Ends without unmounting: the supervisor has what another process needs. What is not answered by then comes to that.
    async fn leave_to_another(self) -> Result<()> {
        let session = self.session.clone();
        let drained = tokio::task::spawn_blocking(move || session.drain(DRAIN_PATIENCE)).await;
        self.sources.all().iter().for_each(|(_, source)| source.fs.write_down());
        info!(?drained, "leaves the mount to another program");
        if let Some(held) = &self.held {
            held.left()?;
        }
        // Nothing may be cleaned up that the successor goes on with: session, sockets, files put aside.
        std::process::exit(0);
    }

    /// Ends with the container of this sidecar. If a file is open or somebody still asks, the pod
    /// lives, and the next sidecar goes on. Otherwise everything is flushed to the source, and the
    /// leases are given back so that others need not wait for them.
    async fn end_with_container(self) -> Result<()> {
        let begun = Instant::now();
        let sources: Vec<Arc<Source>> = self.sources.all().into_iter().map(|(_, source)| source).collect();
        // Kubelet kills programs that do not end in time at the moment when it tells us to end.
        // They can die only when their last requests are answered.
        let (mut asked, mut since) = (self.session.taken(), begun);
        while since.elapsed() < QUIET || sources.iter().any(|source| source.fs.has_open_files()) {
            if begun.elapsed() > CLOSE_PATIENCE {
                info!("the mount is in use; the next sidecar goes on");
                return self.leave_to_another().await;
            }
            tokio::time::sleep(QUIET / 10).await;
            let now = self.session.taken();
            if now != asked {
                (asked, since) = (now, Instant::now());
            }
        }
        let session = self.session.clone();
        let drained = tokio::task::spawn_blocking(move || session.drain(DRAIN_PATIENCE)).await;
        let kept = join_all(sources.iter().map(|source| source.end())).await.into_iter().collect::<Result<()>>();
        info!(?drained, took_ms = begun.elapsed().as_millis() as u64, "everything that was written is at the source");
        self.teller.telemetry.flush(true).await;
        kept.context("not everything that was written is at the source")?;
        self.leave_to_another().await
    }

    fn leave(&self, detach: bool) {
        match self.mount.unmount(detach) {
            Ok(how) => info!(?how, "unmounted"),
            Err(e) => warn!(error = %e, "mount point could not be unmounted"),
        }
    }

    /// Serves until the mount is gone, handed over, or a signal asks to end.
    async fn serve(self, mut stop: Stop) -> Result<()> {
        let mut ended = self.session.ended();
        let outcome = tokio::select! {
            why = ended.wait_for(Option::is_some) => match why.map(|w| w.clone()) {
                Ok(Some(Ended::Failed(e))) => Err(Error::new(Kind::Io, format!("the FUSE session failed: {e}"))),
                _ => Ok(()),
            },
            () = self.asked_to_leave() => return self.leave_to_another().await,
            () = stop.asked() => {
                if self.is_sidecar() {
                    return self.end_with_container().await;
                }
                self.leave(true);
                Ok(())
            }
        };
        // A source that came now would not be ended.
        self.following.shutdown(STOP_PATIENCE).await;
        let sources: Vec<Arc<Source>> = self.sources.all().into_iter().map(|(_, source)| source).collect();
        let kept = join_all(sources.iter().map(|source| source.end())).await.into_iter().collect::<Result<()>>();
        self.teller.ended.send_replace(Some(kept.as_ref().map(|_| ()).map_err(ToString::to_string)));
        // Who asked for that has it.
        let _ = tokio::time::timeout(TELL_PATIENCE, self.teller.ended.closed()).await;
        tokio::join!(join_all(sources.iter().map(|source| source.stop())), self.teller.telemetry.flush(true));
        self.tasks.shutdown(STOP_PATIENCE).await;
        drop((self.control, self.session));
        self.cluster.stop().await;
        outcome.and(kept)
    }
}

pub(crate) fn mount_config(args: &MountArgs, options: &MountOptions) -> MountConfig {
    MountConfig {
        mountpoint: args.mountpoint.clone(),
        source: options.fsname.clone().unwrap_or_else(|| args.source.clone()),
        subtype: options.subtype.clone(),
        read_only: !options.read_write,
        allow_other: options.allow_other,
        default_permissions: options.default_permissions,
        max_read_bytes: None,
        raise_max_pages_limit: None,
        no_exec: options.no_exec,
    }
}
