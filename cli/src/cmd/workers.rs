//! `efc workers`: lists the cache workers known to the leader, and drains, undrains or forgets one.
//!
//! The ring assigns cached blocks to workers. Draining a worker removes it from the ring.

use crate::context::Context;
use crate::output::{percent, span};
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_client::master::MasterClient;
use efc_common::cli::warn;
use efc_common::error::Context as _;
use efc_common::id::Incarnation;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{RingReply, WorkerInfo, WorkerState};
use serde::Serialize;
use std::io::Write;
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(250);

/// Arguments of `efc workers`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  efc workers\n  efc workers drain w3")]
pub(crate) struct WorkersArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Remove a worker from the ring, and wait until it has handed its cached data to the others.
    #[command(after_help = "Example: efc workers drain w3")]
    Drain {
        #[command(flatten)]
        worker: IdArg,
        /// Return at once. `efc workers` shows when the worker is safe to stop.
        #[arg(long)]
        no_wait: bool,
    },
    /// Put a drained worker back into the ring.
    #[command(after_help = "Example: efc workers undrain w3")]
    Undrain(IdArg),
    /// Remove a permanently stopped worker from the list, and revoke its certificate.
    #[command(after_help = "Example: efc workers forget w3")]
    Forget(IdArg),
}

#[derive(Debug, Args)]
struct IdArg {
    /// The worker's id, as shown by `efc workers`.
    id: String,
}

/// The JSON output of `efc workers`.
#[derive(Debug, Serialize)]
struct WorkersReport {
    /// Epoch of the ring.
    ring_epoch: u64,
    /// All known workers, including those outside the ring.
    workers: Vec<WorkerRow>,
}

/// One worker in the JSON output of `efc workers`.
#[derive(Debug, Serialize)]
struct WorkerRow {
    id: String,
    /// `live` (in the ring), `draining` (serving, but outside the ring) or `gone` (timed out or
    /// left).
    state: &'static str,
    /// The state as the table shows it, such as `degraded` or `draining, 40%`.
    detail: String,
    /// Whether the worker is drained, and has handed its cache over.
    is_safe_to_stop: bool,
    /// What the cluster loses by the worker's drain, if anything.
    warning: Option<String>,
    /// The number of mounts that find the worker slow or unreachable.
    avoided_by: u32,
    /// Data plane `host:port`.
    addr: String,
    host: String,
    /// Failure zone, empty if none.
    zone: String,
    /// `host:port` of the metrics endpoint, or empty if there is none.
    metrics_addr: String,
    /// A number that increases each time the worker registers, such as after an expiry or restart.
    incarnation: u64,
    /// The total capacity of all cache tiers.
    capacity_bytes: u64,
    used_bytes: u64,
    /// The number of cached segments. A segment holds up to 256 KiB of a file.
    segments: u64,
    /// Lookups that found their segment.
    hits: u64,
    /// Lookups that did not find their segment.
    misses: u64,
    /// `hits / (hits + misses)`, or null before the first lookup.
    hit_rate: Option<f64>,
    /// Bytes fetched from origins.
    origin_bytes: u64,
    /// Bytes served to clients.
    served_bytes: u64,
    /// Open data-plane connections.
    connections: u64,
    /// Milliseconds since the last heartbeat.
    silent_ms: u64,
}

/// The JSON output of `efc workers drain|undrain|forget`.
#[derive(Debug, Serialize)]
struct ChangeReport {
    /// The worker's id.
    id: String,
    /// `drained`, `undrained` or `forgotten`.
    done: &'static str,
    /// After a drain, the worker's state as `efc workers` shows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// The epoch of the ring after the change.
    ring_epoch: u64,
    /// The workers in the ring after the change.
    members: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: WorkersArgs) -> Result<()> {
    match args.action {
        Some(action) => change(context, action).await,
        None => list(context).await,
    }
}

async fn list(context: &Context) -> Result<()> {
    let reply = context.master()?.list_workers().await?;
    let mut workers: Vec<WorkerRow> = reply.workers.into_iter().map(worker).collect();
    workers.sort_by(|a, b| a.id.cmp(&b.id));
    for w in &workers {
        w.warning.as_ref().inspect(|warning| warn(&format!("worker {}: {warning}", w.id)));
    }
    context.print(&WorkersReport { ring_epoch: reply.epoch, workers }, table)
}

async fn change(context: &Context, action: Action) -> Result<()> {
    let master = context.master()?;
    let any_incarnation = Incarnation(0);
    let waits = matches!(action, Action::Drain { no_wait: false, .. });
    let (id, done, ring) = match action {
        Action::Drain { worker: a, .. } => (a.id.clone(), "drained", master.drain_worker(&a.id, any_incarnation).await),
        Action::Undrain(a) => (a.id.clone(), "undrained", master.undrain_worker(&a.id, any_incarnation).await),
        Action::Forget(a) => (a.id.clone(), "forgotten", master.leave_worker(&a.id, any_incarnation).await),
    };
    let ring: RingReply = match ring {
        Err(e) if e.is(Kind::NotFound) => {
            return Err(Error::new(Kind::NotFound, format!("there is no worker `{id}`; `efc workers` lists them")));
        }
        Err(e) if e.is(Kind::Busy) => {
            return Err(e).context(format!("worker `{id}` is still running; drain and stop it first"));
        }
        other => other?,
    };
    let live = ring.members.iter().filter(|w| w.state() == WorkerState::WorkerLive);
    let members = live.map(|w| w.id.clone()).collect();
    let detail = match done {
        "drained" if waits => Some(await_handover(&master, &id).await?),
        "drained" => Some("draining".into()),
        _ => None,
    };
    context.print(&ChangeReport { id, done, detail, ring_epoch: ring.epoch, members }, |c| {
        let state = c.detail.as_deref().unwrap_or(c.done);
        format!("worker {} is {state}; ring epoch {} has {} workers", c.id, c.ring_epoch, c.members.len())
    })
}

/// Shows a drain's progress until the worker is safe to stop, or gone. Returns that state.
async fn await_handover(master: &MasterClient, id: &str) -> Result<String> {
    let mut shown = String::new();
    let mut has_warned = false;
    loop {
        let worker = master.list_workers().await?.workers.into_iter().find(|w| w.id == id).unwrap_or_default();
        let state = worker.describe_state();
        let is_over = worker.is_safe_to_stop() || worker.state() != WorkerState::WorkerDraining;
        // The number of lost segments grows until the end.
        let handover = worker.handover().filter(|handover| handover.is_done || handover.taken == handover.offered);
        if let Some(warning) = handover.and_then(|handover| handover.warning()).filter(|_| !has_warned) {
            warn(&format!("worker {id}: {warning}"));
            has_warned = true;
        }
        if worker.state() == WorkerState::WorkerLive {
            return Err(Error::new(Kind::Cancelled, format!("somebody has undrained worker {id}")));
        }
        if is_over {
            return Ok(state);
        }
        if state != shown {
            writeln!(std::io::stderr(), "worker {id} is {state}")?;
            shown = state;
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Returns the name of `state` in the output.
pub(crate) fn state_name(state: WorkerState) -> &'static str {
    match state {
        WorkerState::WorkerLive => "live",
        WorkerState::WorkerDraining => "draining",
        WorkerState::WorkerGone => "gone",
        WorkerState::WorkerUnknown => "unknown",
    }
}

fn worker(w: WorkerInfo) -> WorkerRow {
    let state = state_name(w.state());
    let detail = w.describe_state();
    let is_safe_to_stop = w.is_safe_to_stop();
    let warning = w.handover().and_then(|handover| handover.warning());
    let load = w.load.unwrap_or_default();
    let lookups = load.hits + load.misses;
    WorkerRow {
        id: w.id,
        state,
        detail,
        is_safe_to_stop,
        warning,
        avoided_by: w.avoided_by,
        addr: w.addr,
        host: w.host,
        zone: w.zone,
        metrics_addr: w.metrics_addr,
        incarnation: w.incarnation,
        capacity_bytes: w.capacity_bytes,
        used_bytes: load.used_bytes,
        segments: load.segments,
        hits: load.hits,
        misses: load.misses,
        hit_rate: (lookups > 0).then(|| load.hits as f64 / lookups as f64),
        origin_bytes: load.origin_bytes,
        served_bytes: load.served_bytes,
        connections: load.connections,
        silent_ms: w.silent_ms,
    }
}

fn table(r: &WorkersReport) -> String {
    let mut t = TextTable::new(&["ID", "STATE", "ADDRESS", "ZONE", "CAPACITY", "USED", "USED%", "HIT RATE", "SILENT"]);
    for w in &r.workers {
        t.row([
            w.id.clone(),
            w.detail.clone(),
            w.addr.clone(),
            if w.zone.is_empty() { "-".into() } else { w.zone.clone() },
            show_bytes(w.capacity_bytes),
            show_bytes(w.used_bytes),
            percent(w.used_bytes, w.capacity_bytes),
            percent(w.hits, w.hits + w.misses),
            // The masters stop tracking this time once a worker is gone.
            if w.state == "gone" { "-".into() } else { span(w.silent_ms) },
        ]);
    }
    t.to_string()
}
