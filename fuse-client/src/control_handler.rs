//! Answers commands such as `efc stats` and `efc upgrade` inside the mount process.
//!
//! [`crate::control`] receives requests on the control socket and passes them to
//! [`ControlHandler`], which applies them to the mount's sources. The handler can also serve
//! metrics over HTTP.

mod report;

pub(crate) use report::Telemetry;

use crate::control::{self, DirtyReply, Handler, Request};
use crate::multi_source::Sources;
use crate::source::Source;
use crate::stats::{PrefetchStats, Stats, WorkerStats};
use crate::supervisor::channel::Upgrade;
use crate::supervisor::{MountFile, SupervisorLink};
use crate::upgrade::{self, MountContract};
use axum::Router;
use axum::routing::get;
use efc_catalog::warm::{Walk, WarmTarget, part_of};
use efc_client::peers::Replicas;
use efc_common::error::Context as _;
use efc_common::metrics::{PrometheusHandle, counter, gauge};
use efc_common::task::TaskGroup;
use efc_common::units::{now_us, show_micros};
use efc_common::{Error, Kind, Result};
use efc_source::program;
use efc_trust::Trust;
use efc_vfs::{Dirty, Vfs};
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

/// How long to wait for the workers' counters.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Handles the control requests of one mount.
pub struct ControlHandler {
    /// The mountpoint.
    pub mountpoint: PathBuf,
    /// The major and minor number of the mount, if they are known.
    pub device: Option<(u32, u32)>,
    /// The PersistentVolume, if the mount serves only one.
    pub volume: String,
    /// The `SOURCE` argument as the user gave it.
    pub source: String,
    /// When the process began to serve.
    pub started: Instant,
    /// The process's metrics.
    pub exposition: PrometheusHandle,
    /// See [`efc_source::review`].
    pub(crate) doubts: Vec<String>,
    /// The running sources of the mount.
    pub(crate) sources: Arc<Sources>,
    /// The addresses of the masters.
    pub(crate) masters: Vec<String>,
    pub(crate) telemetry: Telemetry,
    /// The link to the supervisor, if failover is enabled.
    pub supervisor: Option<Arc<SupervisorLink>>,
    /// The settings of this mount that a new executable must support in an upgrade.
    pub agreed: MountContract,
    /// Whether the mount takes leases.
    pub has_leases: bool,
    /// The result of the final flush, which is set when the mount stops.
    pub ended: watch::Sender<Option<std::result::Result<(), String>>>,
}

impl ControlHandler {
    /// Returns `(inodes, (used bytes, total bytes, waits))`, summed over all sources. The inner
    /// tuple describes the memory budget for reads.
    fn sums(&self) -> (u64, (u64, u64, u64)) {
        let mut sums = (0, (0, 0, 0));
        for (_, source) in self.sources.all() {
            let (nodes, (used, total, waits)) = &mut sums;
            let budget = source.vfs.reader().budget();
            *nodes += source.vfs.inode_count();
            *used += budget.used();
            *total += budget.total();
            *waits += budget.waits();
        }
        sums
    }

    /// Returns the number of held leases and of waiting operations, if the mount uses leases.
    pub(crate) fn leases(&self) -> Option<(u64, u64)> {
        let counts = self.sources.all().into_iter().filter_map(|(_, source)| source.vfs.leases());
        counts.map(|c| (c.leases as u64, c.waiting as u64)).reduce(|a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Renders this process's metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let (nodes, (used, total, waits)) = self.sums();
        gauge!("efc_fuse_inodes").set(nodes as f64);
        gauge!("efc_budget_used_bytes", "budget" => "client").set(used as f64);
        gauge!("efc_budget_total_bytes", "budget" => "client").set(total as f64);
        counter!("efc_budget_waits_total", "budget" => "client").absolute(waits);
        if let Some((leases, waiting)) = self.leases() {
            gauge!("efc_leases").set(leases as f64);
            gauge!("efc_leases_waiting").set(waiting as f64);
        }
        if let Some((_, source)) = self.sources.all().first() {
            gauge!("efc_ring_epoch").set(source.cluster.ring.current().epoch().0 as f64);
        }
        self.exposition.render()
    }

    /// Collects the statistics of the mount itself.
    pub(crate) fn own_stats(&self) -> Stats {
        let (inodes, budget) = self.sums();
        let mut stats = Stats {
            mountpoint: self.mountpoint.display().to_string(),
            source: self.source.clone(),
            pid: std::process::id(),
            uptime_s: self.started.elapsed().as_secs(),
            inodes,
            budget,
            leases: self.leases(),
            ..Stats::default()
        };
        if let Some(supervisor) = &self.supervisor {
            (stats.takeovers, stats.last_takeover) = supervisor.takeovers();
        }
        stats.absorb(&self.metrics());
        stats
    }

    /// Collects the statistics of the mount and its workers.
    pub async fn stats(&self) -> Stats {
        let mut stats = self.own_stats();
        // All sources have the same workers.
        if let Some((_, source)) = self.sources.all().first() {
            match tokio::time::timeout(WORKERS_TIMEOUT, source.cluster.peers.cache_stat()).await {
                Ok(all) => stats.workers = all.into_iter().map(|(id, s)| worker_stats(id.0, s)).collect(),
                Err(_) => warn!("timed out waiting for the workers' counters"),
            }
        }
        stats
    }

    /// Applies options to the running mount, and stores them with the supervisor for future mount
    /// processes. An option may not apply to every source, so the call succeeds if at least one
    /// source accepts the options.
    ///
    /// # Errors
    /// Fails if every source rejects the options. Also fails if the supervisor is unreachable, in
    /// which case the options have already been applied.
    pub async fn set(&self, texts: Vec<String>) -> Result<()> {
        let mut refused = None;
        let mut taken = false;
        for (_, source) in self.sources.all() {
            match source.live.set(&texts).await {
                Ok(()) => taken = true,
                Err(e) => drop(refused.get_or_insert(e)),
            }
        }
        if let Some(e) = refused
            && !taken
        {
            return Err(e);
        }
        self.telemetry.set_options(&texts);
        info!(options = texts.join(","), "options applied");
        self.supervisor.as_ref().map_or(Ok(()), |held| held.set_options(texts))
    }

    /// Returns the source that contains `path`, or all sources below `path`.
    ///
    /// Each result is (the source's path in the mount, the source, `path` relative to the source).
    pub(crate) fn sources_at(&self, path: &str) -> Vec<(String, Arc<Source>, String)> {
        let named = self.sources.all().into_iter().filter_map(|(at, source)| Some((at?, source)));
        let found = named.filter_map(|(at, source)| {
            let part = part_of(&at, path)?;
            Some((at, source, part))
        });
        found.collect()
    }

    /// Returns the trees that a warm-up of `path` must walk.
    pub(crate) fn trees_at(&self, path: &str) -> Vec<WarmTarget> {
        self.sources_at(path).into_iter().map(|(at, source, path)| source.tree(at, path)).collect()
    }

    /// Warms up `paths` while sending progress to `out`, and returns the final reply.
    async fn warm(&self, walk: Walk, paths: &[String], out: &mpsc::Sender<Value>) -> Value {
        let trees = Vec::from_iter(paths.iter().flat_map(|path| self.trees_at(path)));
        tokio::select! {
            () = walk.run_showing(&trees, |progress| drop(out.try_send(json!(progress)))) => {}
            () = out.closed() => {}
        }
        let mut last = json!(walk.progress());
        last["done"] = json!(true);
        last
    }

    /// Invalidates cached metadata at and below `path`, and returns the number of affected inodes.
    /// A snapshot changes only if it `advances`, and then as a whole.
    pub(crate) async fn refresh(&self, path: &str, advances: bool) -> Result<usize> {
        let mut forgotten = 0;
        for (_, source, path) in self.sources_at(path) {
            forgotten += match &source.snapshot {
                None => source.vfs.forget_below(path.as_bytes()).await?,
                Some(snapshot) if advances => {
                    snapshot.advance().await?;
                    source.vfs.forget_below(b"").await?
                }
                Some(_) => 0,
            };
        }
        Ok(forgotten)
    }

    /// Names the snapshots and commits that a new mount would show in place of this one's.
    async fn newer_version(&self) -> Result<Option<String>> {
        let sources = self.sources.all();
        let all = futures::future::try_join_all(sources.iter().map(|(_, source)| source.newer_version()));
        let late = |_| Error::new(Kind::Timeout, "the masters or the origin do not answer");
        let all = tokio::time::timeout(crate::shared::VERSION_TIMEOUT, all).await.map_err(late)??;
        let newer = Vec::from_iter(all.into_iter().flatten());
        Ok((!newer.is_empty()).then(|| newer.join(" ")))
    }

    /// Returns the latest lines of the mount's processes, and how the earlier ones have ended.
    fn log(&self) -> String {
        let events = self.supervisor.as_ref().map(|held| held.events()).unwrap_or_default();
        let ago = |at: u64| show_micros(now_us().saturating_sub(at.saturating_mul(1_000_000)));
        let ends = events.iter().map(|event| format!("{} ago, {}: {}\n", ago(event.at), event.what, event.text));
        efc_common::log::tail() + &ends.collect::<String>()
    }

    /// Returns `URL@NAME` and the digest, if the mount shows a snapshot.
    fn snapshot(&self) -> (Option<String>, Option<String>) {
        self.sources.all().iter().find_map(|(_, source)| Some(source.snapshot.as_ref()?.describe())).unzip()
    }

    /// Discards the changes to the file `discard`, if given, and lists the remaining dirty files.
    async fn dirty(&self, discard: Option<&str>, ended: &[String]) -> Result<DirtyReply> {
        if let Some(path) = discard {
            for (_, source, path) in self.sources_at(path) {
                source.vfs.dirty(Some(&path)).await?;
            }
        }
        let mut reply = DirtyReply { device: self.device, volume: self.volume.clone(), ..DirtyReply::default() };
        let sources = self.sources_at("");
        let has_writable = sources.iter().any(|(_, source, _)| !source.vfs.is_read_only());
        for (at, source, _) in sources.iter().filter(|(_, source, _)| !(has_writable && source.vfs.is_read_only())) {
            let below = at.trim_start_matches('/');
            let shown = |file: Dirty| match below {
                "" => file,
                _ => Dirty { path: format!("{below}/{}", file.path), ..file },
            };
            source.vfs.flush_ended(ended);
            reply.files.extend(source.vfs.dirty(None).await?.into_iter().map(shown));
            reply.lost.extend(source.vfs.lost().into_iter().map(shown));
        }
        Ok(reply)
    }

    /// Checks that `program` can serve this mount, then asks the supervisor to switch to it.
    ///
    /// # Errors
    /// Fails if the upgrade is not possible. This process then keeps serving.
    pub async fn upgrade(&self, id: u64, program: Option<PathBuf>, options: Vec<String>) -> Result<()> {
        let Some(supervisor) = &self.supervisor else {
            let text = "this mount has no supervisor that could start another program (no_failover)";
            return Err(Error::new(Kind::Unsupported, text));
        };
        if supervisor.is_sidecar() {
            let text =
                "the image of a sidecar decides which program serves its volumes; change the image and restart the pod";
            return Err(Error::new(Kind::Unsupported, text));
        }
        let program = program.map_or_else(program::path, Ok)?;
        upgrade::preflight(&program, &options, &self.agreed, self.has_leases).await?;
        self.telemetry.flush(false).await;
        let program = program.display().to_string();
        supervisor.upgrade(Upgrade { id, program, options })
    }

    /// Serves the socket of `efc flush`, and returns its path. Uploads can outlast this process, so
    /// the supervisor keeps the socket open, and a client waits for the successor.
    pub(crate) fn listen_for_sync(self: &Arc<Self>, tasks: &TaskGroup) -> Result<PathBuf> {
        let socket = match &self.supervisor {
            Some(link) => link.inherit_or_create(MountFile::SyncSocket, control::bind_for_sync)?,
            None => control::bind_for_sync()?,
        };
        control::listen_for_sync(socket, self.clone(), tasks)
    }

    /// Serves `/metrics` and `/stats` over HTTP.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, or if `trust` does not allow listening on it.
    pub async fn serve_http(self: Arc<Self>, addr: &str, trust: Trust, tasks: &TaskGroup) -> Result<()> {
        let listener =
            tokio::net::TcpListener::bind(addr).await.map_err(|e| Error::from(e).with("http", addr.to_string()))?;
        let bound = listener.local_addr()?;
        trust.check_listener(bound).context("--http")?;
        info!(addr = %bound, "metrics are served");
        let a = self.clone();
        let b = self;
        let app = Router::new()
            .route("/metrics", get(move || async move { a.metrics() }))
            .route("/stats", get(move || async move { axum::Json(b.stats().await) }));
        let group = tasks.clone();
        tasks.spawn(async move {
            if let Err(e) = efc_trust::http::serve(app, listener, &trust, Vec::new(), &group).await {
                warn!(error = %e, "metrics server stopped");
            }
        });
        Ok(())
    }

    /// Returns the last reply to `request`. Earlier ones go to `out`.
    async fn answer(&self, request: Request, out: &mpsc::Sender<Value>) -> Result<Value> {
        Ok(match request {
            Request::Warm { paths, ranges, trace, replicas } => {
                let trace = trace.map(|name| name.parse()).transpose()?;
                let mut walk = Walk::of(trace, Replicas(replicas));
                for (path, ranges) in paths.iter().zip(&ranges) {
                    walk.ranges.extend(self.trees_at(path).iter().map(|tree| (tree.shown(), ranges.clone())));
                }
                self.warm(walk, &paths, out).await
            }
            Request::Logs => json!(self.log()),
            Request::Bundle => json!(format!("{:#}", self.bundle().await)),
            Request::Why { path } => json!(self.explain(&path).await),
            Request::Refresh { path, advances } => {
                let n = self.refresh(&path, advances).await?;
                let newer = if advances { Ok(None) } else { self.newer_version().await.map_err(|e| e.to_string()) };
                json!({ "forgotten": n, "snapshot": self.snapshot().0, "digest": self.snapshot().1, "newer": newer })
            }
            Request::Dirty { discard, ended } => json!(self.dirty(discard.as_deref(), &ended).await?),
            Request::Status => json!({
                "pid": std::process::id(),
                "source": self.source,
                "mountpoint": self.mountpoint,
                "snapshot": self.snapshot().0,
                "masters": self.masters,
                "options": self.telemetry.option_texts(),
                "nfs4": Vec::from_iter(self.sources.all().iter().filter(|(_, s)| s.is_nfs4()).map(|(_, s)| &s.url)),
                "doubts": self.doubts,
                "uptime_s": self.started.elapsed().as_secs(),
                "version": env!("CARGO_PKG_VERSION"),
            }),
            Request::Set { options } => self.set(options).await.map(|()| json!({ "set": true }))?,
            Request::End => {
                let mut ended = self.ended.subscribe();
                match keep_alive(out, async { ended.wait_for(Option::is_some).await.map(|e| e.clone()) }).await {
                    Some(Ok(Some(Err(text)))) => json!({ "missing": text }),
                    _ => json!({ "missing": null }),
                }
            }
            Request::Sync => {
                let sources: Vec<_> = self.sources.all().into_iter().map(|(_, s)| s.vfs.clone()).collect();
                match keep_alive(out, Vfs::upload_closed(&sources)).await {
                    Some(Err(e)) => json!({ "error": format!("{}: {e}", self.mountpoint.display()) }),
                    _ => json!({ "done": true }),
                }
            }
            Request::History => {
                json!({ "events": self.supervisor.as_ref().map(|h| h.events()).unwrap_or_default() })
            }
            Request::Upgrade { id, program, options } => {
                self.upgrade(id, program, options).await.map(|()| json!({ "tried": true }))?
            }
            Request::Stats => json!(self.stats().await),
            Request::Metrics => json!({ "text": self.metrics() }),
        })
    }
}

fn worker_stats(id: String, reply: Result<efc_proto::data::CacheStats>) -> WorkerStats {
    match reply {
        Ok(s) => WorkerStats {
            id,
            used_bytes: s.tiers.iter().map(|t| t.used).sum(),
            capacity_bytes: s.tiers.iter().map(|t| t.capacity).sum(),
            hits: s.hits,
            misses: s.misses,
            origin_requests: s.origin_requests,
            origin_bytes: s.origin_bytes.unwrap_or(s.served_origin_bytes),
            prefetch: s.prefetch.map(|p| PrefetchStats {
                fetched_bytes: p.fetched_bytes,
                used_bytes: p.used_bytes,
                wasted_bytes: p.wasted_bytes,
            }),
            error: None,
        },
        Err(e) => WorkerStats { id, error: Some(e.to_string()), ..WorkerStats::default() },
    }
}

/// Runs `work`, and sends a line every minute so that the client keeps waiting. Returns `None` if
/// the client has gone.
async fn keep_alive<T>(out: &mpsc::Sender<Value>, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(std::time::Duration::from_secs(60), &mut work).await {
            Ok(done) => return Some(done),
            Err(_) => out.send(json!({ "waiting": true })).await.ok()?,
        }
    }
}

impl Handler for ControlHandler {
    fn handle(&self, request: Request, out: mpsc::Sender<Value>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let reply = self.answer(request, &out).await.unwrap_or_else(|e| json!({ "error": e.to_string() }));
            // The client may have disconnected.
            let _ = out.send(reply).await;
        })
    }
}
