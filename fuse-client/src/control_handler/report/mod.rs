//! Reports a mount's activity to the masters for the dashboard (decision 0018).
//!
//! This module sends what [`crate::telemetry`] has found and executes *orders*, which are commands
//! from the dashboard.

mod explain;

use crate::control_handler::ControlHandler;
use crate::shared::visible_path;
use crate::source::Source;
use crate::supervisor::channel::Event;
use crate::telemetry::threads::Attribution;
use async_trait::async_trait;
use efc_catalog::job::{JobPart, parts_of, run_job};
use efc_catalog::warm::WarmTarget;
use efc_client::agent::{Agent, Subject};
use efc_client::master::MasterClient;
use efc_client::peers::host_name;
use efc_common::events::{self, EventKind};
use efc_common::source::{RATES, dataset_of};
use efc_common::task::TaskGroup;
use efc_common::usage::Workload;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{DepartedWorker, Job, MountStatus, ReportReply, ReportRequest, Reporter};
use efc_source::options::{self, PodLabels};
use efc_source::spec::MountSpec;
use efc_vfs::Vfs;
use efc_vfs::waits::ThreadUsage;
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// How often counters are attributed to pods. This is frequent because a thread's pod can only be
/// found while the thread is alive.
const ATTRIBUTE_EVERY: Duration = Duration::from_secs(1);
/// The same while new threads keep appearing on a mount of several pods, as those of a script do.
const ATTRIBUTE_NEW_THREADS_EVERY: Duration = Duration::from_millis(20);
/// An unmount or an upgrade waits this long for its last report.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum number of diagnoses in a status. The masters refuse a status over 32 KiB.
const DIAGNOSES_MAX: usize = 32;
const AVOIDED_MAX: usize = 64;

/// The dashboard's state in a mount process.
pub(crate) struct Telemetry {
    reporter: Reporter,
    device: (u32, u32),
    options: Mutex<Vec<String>>,
    attribution: Arc<Mutex<Attribution>>,
    /// The workers that recently left the ring, and when that list was received.
    departed: Mutex<(Vec<DepartedWorker>, Instant)>,
    /// The latest takeover (replacement of the mount process) that this process or an earlier one
    /// has reported.
    takeover: Mutex<Option<Event>>,
    /// Whether the latest report had a diagnosis.
    is_diagnosed: AtomicBool,
    agent: OnceLock<Weak<Agent>>,
}

impl Telemetry {
    /// Creates the state for the mount whose device number is `device`. `takeover` is the latest
    /// takeover by an earlier process, which must not be reported again.
    pub(crate) fn new(spec: &MountSpec, device: (u32, u32), takeover: Option<Event>) -> Telemetry {
        let node = host_name();
        let mountpoint = visible_path(&spec.mountpoint, &spec.options).display().to_string();
        let PodLabels { namespace, pod, pv } = spec.options.labels.clone();
        let workload =
            Workload { dataset: String::new(), node: node.clone(), mountpoint: mountpoint.clone(), namespace, pod, pv };
        let pod = if workload.pod.is_empty() { String::new() } else { workload.title() };
        Telemetry {
            reporter: Reporter { node, mountpoint, pod, ..Reporter::default() },
            device,
            options: Mutex::new(spec.option_texts.clone()),
            attribution: Arc::new(Mutex::new(Attribution::new(workload, spec.mountpoint.clone()))),
            departed: Mutex::new((Vec::new(), Instant::now())),
            takeover: Mutex::new(takeover),
            is_diagnosed: AtomicBool::new(false),
            agent: OnceLock::new(),
        }
    }

    /// Records options that were changed on the running mount.
    pub(crate) fn set_options(&self, texts: &[String]) {
        options::replace(&mut self.options.lock(), texts);
    }

    /// Returns the mount's current options in `-o` syntax.
    pub(crate) fn option_texts(&self) -> Vec<String> {
        self.options.lock().clone()
    }

    /// Returns the mount's options, hiding values that might contain a password.
    fn options(&self) -> Vec<String> {
        let shown = |(name, value): (String, Option<String>)| match value {
            Some(value) if value.contains('@') || value.starts_with("process:") => format!("{name}=(hidden)"),
            Some(value) => format!("{name}={value}"),
            None => name,
        };
        options::split(&self.options.lock()).into_iter().map(shown).collect()
    }

    /// Sends a report immediately and waits briefly for the reply. `last` reports an unmount.
    pub(crate) async fn flush(&self, last: bool) {
        if let Some(agent) = self.agent.get().and_then(Weak::upgrade) {
            // Use a separate task, so that the timeout cannot cancel the report and lose its
            // counters.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, tokio::spawn(async move { agent.report(last).await })).await;
        }
    }
}

impl ControlHandler {
    /// Reports to the masters until `tasks` stop.
    pub(crate) fn start_reporting(self: &Arc<Self>, master: MasterClient, tasks: &TaskGroup) {
        let start = || Arc::downgrade(&Agent::start(master, self.telemetry.reporter.clone(), self.clone(), tasks));
        self.telemetry.agent.get_or_init(start);
        let handler = self.clone();
        tasks.spawn(async move {
            let mut hurries_until = Instant::now();
            loop {
                let hurries = Instant::now() < hurries_until;
                tokio::time::sleep(if hurries { ATTRIBUTE_NEW_THREADS_EVERY } else { ATTRIBUTE_EVERY }).await;
                if handler.attribute(false).await {
                    hurries_until = Instant::now() + ATTRIBUTE_EVERY;
                }
                if hurries {
                    continue;
                }
                // Withdraw a diagnosis as soon as its reads end, and not with the next report.
                let is_reading =
                    handler.sources.all().iter().any(|(_, source)| source.vfs.source().activity.is_reading());
                if !is_reading && handler.telemetry.is_diagnosed.swap(false, Relaxed) {
                    handler.telemetry.flush(false).await;
                }
            }
        });
    }

    /// Moves the counters from threads to pods. Only a report says who is waiting now. Returns
    /// whether there were new threads whose pod cannot be found after their exit.
    async fn attribute(&self, is_report: bool) -> bool {
        let mut has_new_threads = false;
        for (_, source) in self.sources.all() {
            let mut threads = source.vfs.source().activity.take_threads();
            if !is_report {
                for (_, counted) in &mut threads {
                    counted.usage.waiting_us = 0;
                }
            }
            threads.extend(self.new_takeover().map(|counted| (0, counted)));
            if !threads.is_empty() {
                let attribution = self.telemetry.attribution.clone();
                let added = spawn_blocking(move || attribution.lock().add(&source.cluster.who.dataset, threads));
                // This only fails when the process is exiting.
                has_new_threads |= added.await.unwrap_or_default();
            }
        }
        has_new_threads
    }

    /// Returns the counters for the takeover that started this process. They are returned only
    /// once, after the supervisor has reported the takeover.
    fn new_takeover(&self) -> Option<ThreadUsage> {
        let last = self.supervisor.as_ref()?.takeovers().1;
        let last = last.filter(|last| self.telemetry.takeover.lock().replace(last.clone()).as_ref() != Some(last))?;
        let text = format!("The mount process was replaced ({}) after a pause of {} ms.", last.what, last.pause_ms);
        events::record(EventKind::Failover, text);
        let mut counted = ThreadUsage::default();
        counted.usage.failovers = 1;
        counted.usage.stall_us = last.pause_ms * 1000;
        Some(counted)
    }

    async fn status(&self) -> MountStatus {
        let sources = self.sources.all();
        let diagnoses = join_all(sources.iter().map(|(_, source)| self.diagnoses(source, false))).await.concat();
        let mut options = self.telemetry.options();
        // A limit may also come from the dataset.
        let rates = sources.first().map_or_default(|(_, source)| source.cluster.peers.rates());
        for (name, rate) in RATES.into_iter().zip([rates.requests, rates.bytes]) {
            if rate != 0 && !options.iter().any(|option| option.starts_with(name)) {
                options.push(format!("{name}={rate}"));
            }
        }
        let (failovers, last) = self.supervisor.as_ref().map(|held| held.takeovers()).unwrap_or_default();
        let mut datasets: Vec<String> = sources.iter().map(|(_, source)| source.cluster.who.dataset.clone()).collect();
        datasets.dedup();
        let avoided = sources.iter().flat_map(|(_, source)| source.cluster.peers.avoided_workers());
        let avoided = std::collections::BTreeSet::from_iter(avoided.map(|id| id.0));
        let backlog = Vfs::backlog(sources.iter().map(|(_, source)| &source.vfs));
        MountStatus {
            avoided: avoided.into_iter().take(AVOIDED_MAX).collect(),
            source: self.source.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            options,
            leases: self.leases().map_or(0, |(held, _)| held),
            dirty_files: backlog.files,
            backlog: Some(backlog),
            failovers,
            last_failover_us: last.as_ref().map_or(0, |e| e.at * 1_000_000),
            last_pause_ms: last.map_or(0, |e| e.pause_ms),
            datasets,
            diagnoses: diagnoses.into_iter().take(DIAGNOSES_MAX).collect(),
        }
    }

    /// Returns the trees that a job of the masters must walk.
    async fn trees_of(&self, job: &Job, master: &MasterClient) -> Result<Vec<WarmTarget>> {
        let sources =
            Vec::from_iter(self.sources_at("").into_iter().filter(|(_, source, _)| source.snapshot.is_none()));
        if dataset_of(&self.source).is_none() && job.source_json.is_empty() {
            // The dashboard knows such a source only by its URL.
            let named = sources.iter().find(|(_, source, _)| source.dataset() == job.dataset);
            return Ok(Vec::from_iter(named.map(|(at, source, _)| source.tree(at.clone(), job.path.clone()))));
        }
        let tree = |JobPart { mut spec, at, path, .. }| {
            spec.path = spec.canonical_path();
            let has_it =
                |source: &&Arc<Source>| source.spec.cache_id() == spec.cache_id() && source.spec.contains(&spec);
            let source = sources.iter().map(|(_, source, _)| source).filter(has_it).max_by_key(|s| s.spec.path.len());
            let source =
                source.ok_or_else(|| Error::new(Kind::Unavailable, "the mount has another source of that name"))?;
            let above: String = spec.names().skip(source.spec.names().count()).map(|name| format!("/{name}")).collect();
            Ok(source.tree(at, above + &path))
        };
        parts_of(master, job).await?.into_iter().map(tree).collect()
    }

    /// Applies rate limits from the dashboard. All other options are rejected, because they can
    /// name programs and files, which the masters must not control.
    async fn limit(&self, rates: &str) -> Result<String> {
        let texts: Vec<String> = rates.split(',').map(Into::into).collect();
        if options::split(&texts).iter().any(|(name, _)| !RATES.contains(&name.as_str())) {
            return Err(Error::new(
                Kind::PermissionDenied,
                format!("the dashboard may only set {}", RATES.join(" and ")),
            ));
        }
        self.set(texts).await?;
        self.telemetry.flush(false).await;
        Ok(format!("The mount now has {rates}."))
    }
}

#[async_trait]
impl Subject for ControlHandler {
    async fn report(&self) -> ReportRequest {
        self.attribute(true).await;
        let attribution = self.telemetry.attribution.clone();
        let usage = spawn_blocking(move || attribution.lock().take().into_table()).await.ok();
        let status = self.status().await;
        self.telemetry.is_diagnosed.store(!status.diagnoses.is_empty(), Relaxed);
        ReportRequest { usage, mount: Some(status), ..ReportRequest::default() }
    }

    fn acknowledged(&self, reply: ReportReply) {
        *self.telemetry.departed.lock() = (reply.departed, Instant::now());
    }

    async fn execute(&self, action: Action, argument: &str) -> Result<String> {
        Ok(match action {
            Action::Stats => self.stats().await.table(),
            Action::Logs => self.log(),
            Action::Bundle => format!("{:#}", self.bundle().await),
            Action::Explain => json!(self.explain(argument).await).to_string(),
            Action::Refresh => format!("The mount forgot {} cached names.", self.refresh(argument, true).await?),
            Action::Limit => self.limit(argument).await?,
            Action::Upgrade => {
                self.upgrade(rand::random::<u32>().into(), None, Vec::new()).await?;
                "The installed program passed its checks and is taking over.".into()
            }
            Action::None | Action::RunJob => {
                return Err(Error::new(Kind::Unsupported, "a mount cannot execute that order"));
            }
        })
    }

    async fn run(&self, job: Job, master: &MasterClient) {
        run_job(master, &job, self.trees_of(&job, master)).await;
    }
}
