//! What a mount process answers about itself: control requests, Prometheus text, statistics.

use crate::control::{Handler, Request};
use crate::fs::refresh::Dirty;
use crate::process::Sources;
use crate::program;
use crate::source::Source;
use crate::stats::{Stats, WorkerStats};
use crate::supervisor::Held;
use crate::supervisor::line::Upgrade;
use crate::telemetry::Telemetry;
use crate::upgrade::{self, Agreed};
use axum::Router;
use axum::routing::get;
use efc_client::warm::{Tree, Walk, part_of};
use efc_common::error::Context as _;
use efc_common::metrics::{PrometheusHandle, counter, gauge};
use efc_common::node::Node;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_trust::Trust;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

/// How long workers may take to tell their counters.
const WORKERS_DEADLINE: Duration = Duration::from_secs(3);

/// Knows where everything is that people ask for.
pub struct Teller {
    /// Where it is mounted.
    pub mountpoint: PathBuf,
    /// What is mounted, as given.
    pub source: String,
    /// When the process began to serve.
    pub started: Instant,
    /// The process's metrics.
    pub exposition: PrometheusHandle,
    /// What is mounted.
    pub(crate) sources: Arc<Sources>,
    /// The addresses of its masters.
    pub(crate) masters: Vec<String>,
    pub(crate) telemetry: Telemetry,
    /// Who replaces this process.
    pub held: Option<Arc<Held>>,
    /// What a program has to agree with that is to replace it.
    pub agreed: Agreed,
    /// Whether all that was written is at the origin, when the mount has ended.
    pub ended: watch::Sender<Option<std::result::Result<(), String>>>,
}

impl Teller {
    /// Nodes, then the bytes of the budget for reads that are in use, those in all, and how often one waited for them.
    fn sums(&self) -> (u64, (u64, u64, u64)) {
        let mut sums = (0, (0, 0, 0));
        for (_, source) in self.sources.all() {
            let (nodes, (used, total, waits)) = &mut sums;
            *nodes += source.namespace.len();
            *used += source.budget.used();
            *total += source.budget.total();
            *waits += source.budget.waits();
        }
        sums
    }

    /// Leases that are held, and operations that wait for one, on mounts that have leases.
    pub(crate) fn leases(&self) -> Option<(u64, u64)> {
        let counts = self.sources.all().into_iter().filter_map(|(_, source)| source.fs.leases());
        counts.map(|c| (c.leases as u64, c.waiting as u64)).reduce(|a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Prometheus text of this process.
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

    /// Statistics, with what the workers say of themselves.
    pub async fn stats(&self) -> Stats {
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
        if let Some(held) = &self.held {
            (stats.takeovers, stats.last_takeover) = held.takeovers();
        }
        stats.absorb(&self.metrics());
        // All sources have the same workers.
        if let Some((_, source)) = self.sources.all().first() {
            match tokio::time::timeout(WORKERS_DEADLINE, source.cluster.peers.cache_stat()).await {
                Ok(all) => stats.workers = all.into_iter().map(|(id, s)| worker_stats(id.0, s)).collect(),
                Err(_) => warn!("workers did not tell their counters in time"),
            }
        }
        stats
    }

    /// Takes options over at once, and has successors begin with them. An option may be for some of several sources only.
    ///
    /// # Errors
    /// As [`crate::live::Live::set`], if no source takes them over; when the supervisor cannot be told, after they were taken over.
    pub async fn set(&self, texts: Vec<String>) -> Result<()> {
        let mut refused = None;
        let mut taken = false;
        for (_, source) in self.sources.all() {
            match source.live.set(&texts, &source.fs).await {
                Ok(()) => taken = true,
                Err(e) => drop(refused.get_or_insert(e)),
            }
        }
        if let Some(e) = refused.filter(|_| !taken) {
            return Err(e);
        }
        self.telemetry.set_options(&texts);
        info!(options = texts.join(","), "options are taken over");
        self.held.as_ref().map_or(Ok(()), |held| held.set_options(texts))
    }

    /// The source that a path is in, or those below it, each with its own path and the rest of this one there.
    pub(crate) fn at(&self, path: &str) -> Vec<(String, Arc<Source>, String)> {
        let named = self.sources.all().into_iter().filter_map(|(at, source)| Some((at?, source)));
        let found = named.filter_map(|(at, source)| {
            let part = part_of(&at, path)?;
            Some((at, source, part))
        });
        found.collect()
    }

    /// The trees at and below a path of the mount.
    pub(crate) fn trees_at(&self, path: &str) -> Vec<Tree> {
        let trees = self.at(path).into_iter().map(|(at, source, path)| {
            let now = source.namespace.root().now();
            let root = Node { locator: now.locator.clone(), version: now.version.clone(), attr: now.attr.clone() };
            Tree { names: source.data.clone(), peers: source.cluster.peers.clone(), root, at, path }
        });
        trees.collect()
    }

    /// Warms paths up, sends the progress to `out`, and returns the last line.
    async fn warm(&self, paths: &[String], out: &mpsc::Sender<Value>) -> Value {
        let (walk, trees) = (Walk::default(), Vec::from_iter(paths.iter().flat_map(|path| self.trees_at(path))));
        tokio::select! {
            () = walk.run_showing(&trees, |progress| drop(out.try_send(json!(progress)))) => {}
            () = out.closed() => {}
        }
        let mut last = json!(walk.progress());
        last["done"] = json!(true);
        last
    }

    /// Forgets what is remembered of a path and below. The number of nodes that were.
    pub(crate) async fn refresh(&self, path: &str) -> Result<usize> {
        let mut forgotten = 0;
        for (_, source, path) in self.at(path) {
            forgotten += source.fs.forget_below(path.as_bytes()).await?;
        }
        Ok(forgotten)
    }

    /// Files with changes that their origin has not, after the changes of `discard` were given up.
    async fn dirty(&self, discard: Option<&str>) -> Result<Vec<Dirty>> {
        if let Some(path) = discard {
            for (_, source, path) in self.at(path) {
                source.fs.dirty(Some(&path)).await?;
            }
        }
        let mut files = Vec::new();
        for (at, source, _) in self.at("") {
            let below = at.trim_start_matches('/');
            let shown = |file: Dirty| match below {
                "" => file,
                _ => Dirty { path: format!("{below}/{}", file.path), ..file },
            };
            files.extend(source.fs.dirty(None).await?.into_iter().map(shown));
        }
        Ok(files)
    }

    /// Looks whether a program can serve this mount, and has it do so in the place of this process.
    ///
    /// # Errors
    /// Why not; this process serves on.
    pub async fn upgrade(&self, id: u64, program: Option<PathBuf>, options: Vec<String>) -> Result<()> {
        let Some(held) = &self.held else {
            let text = "this mount has no supervisor that could start another program (no_failover)";
            return Err(Error::new(Kind::Unsupported, text));
        };
        if held.is_sidecar() {
            let text =
                "the image of a sidecar decides which program serves its volumes: change that, and start the pod again";
            return Err(Error::new(Kind::Unsupported, text));
        }
        let program = program.map_or_else(program::path, Ok)?;
        upgrade::preflight(&program, &options, &self.agreed).await?;
        self.telemetry.flush(false).await;
        let program = program.display().to_string();
        held.upgrade(Upgrade { id, program, options })
    }

    /// Serves `/metrics` and `/stats` over HTTP.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub async fn serve_http(self: Arc<Self>, addr: &str, trust: Trust, tasks: &TaskGroup) -> Result<()> {
        let listener =
            tokio::net::TcpListener::bind(addr).await.map_err(|e| Error::from(e).with("http", addr.to_string()))?;
        let bound = listener.local_addr()?;
        trust.check_listener(bound).context("--http")?;
        info!(addr = %bound, "metrics are served");
        let (a, b) = (self.clone(), self);
        let app = Router::new()
            .route("/metrics", get(move || async move { a.metrics() }))
            .route("/stats", get(move || async move { axum::Json(b.stats().await) }));
        let group = tasks.clone();
        tasks.spawn(async move {
            if let Err(e) = efc_trust::http::serve(app, listener, &trust, Vec::new(), &group).await {
                warn!(error = %e, "metrics server ended");
            }
        });
        Ok(())
    }
}

fn worker_stats(id: String, answer: Result<efc_proto::data::CacheStats>) -> WorkerStats {
    match answer {
        Ok(s) => WorkerStats {
            id,
            used_bytes: s.tiers.iter().map(|t| t.used).sum(),
            capacity_bytes: s.tiers.iter().map(|t| t.capacity).sum(),
            hits: s.hits,
            misses: s.misses,
            origin_requests: s.origin_requests,
            origin_bytes: s.served_origin_bytes,
            error: None,
        },
        Err(e) => WorkerStats { id, error: Some(e.to_string()), ..WorkerStats::default() },
    }
}

impl Handler for Teller {
    fn handle(&self, request: Request, out: mpsc::Sender<Value>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let answer = match request {
                Request::Warm { paths } => self.warm(&paths, &out).await,
                Request::Logs => json!(efc_common::log::tail()),
                Request::Bundle => json!(format!("{:#}", self.bundle().await)),
                Request::Why { path } => json!(self.explain(&path).await),
                Request::Refresh { path } => match self.refresh(&path).await {
                    Ok(n) => json!({ "forgotten": n }),
                    Err(e) => json!({ "error": e.to_string() }),
                },
                Request::Dirty { discard } => match self.dirty(discard.as_deref()).await {
                    Ok(files) => json!({ "files": files }),
                    Err(e) => json!({ "error": e.to_string() }),
                },
                Request::Status => json!({
                    "pid": std::process::id(),
                    "source": self.source,
                    "mountpoint": self.mountpoint,
                    "masters": self.masters,
                    "uptime_s": self.started.elapsed().as_secs(),
                    "version": env!("CARGO_PKG_VERSION"),
                }),
                Request::Set { options } => match self.set(options).await {
                    Ok(()) => json!({ "set": true }),
                    Err(e) => json!({ "error": e.to_string() }),
                },
                Request::End => {
                    let mut ended = self.ended.subscribe();
                    match ended.wait_for(Option::is_some).await.map(|e| e.clone()) {
                        Ok(Some(Err(text))) => json!({ "missing": text }),
                        Ok(_) | Err(_) => json!({ "missing": null }),
                    }
                }
                Request::History => json!({ "events": self.held.as_ref().map(|h| h.events()).unwrap_or_default() }),
                Request::Upgrade { id, program, options } => match self.upgrade(id, program, options).await {
                    Ok(()) => json!({ "tried": true }),
                    Err(e) => json!({ "error": e.to_string() }),
                },
                Request::Stats => json!(self.stats().await),
                Request::Metrics => json!({ "text": self.metrics() }),
            };
            // The asker may have left.
            let _ = out.send(answer).await;
        })
    }
}
