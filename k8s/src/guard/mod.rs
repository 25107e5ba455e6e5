//! Keeps a pod and its node from going away before the pod's changes are stored (decision 0054).
//!
//! With `writeback`, a pod can end while its files are only on its node. The guard of that node
//! watches the mounts, and does three things:
//!
//! - It delays the unpublishing of the pod's volumes.
//! - It keeps a finalizer on the pod. A finished pod is otherwise deleted without asking kubelet.
//! - It annotates the node, so that no autoscaler removes it.
//!
//! The guard keeps no state of its own. It starts again from the mount table and the finalizers.

mod backlog;
mod marks;
mod writer;

pub(crate) use marks::Charge;

use crate::api::{Api, list};
use backlog::{Backlog, Binding, bindings, pod_of};
use efc_common::{Error, Kind, Result};
use efc_fuse::control::writeback_sockets;
use efc_fuse::dirs::run_dir;
use efc_source::options::PodLabels;
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tracing::{info, warn};
use writer::{WritingPod, names};

/// The pod annotation with which an operator gives up.
const DISCARD: &str = "efc.io/discard-writes";
const TICK: Duration = Duration::from_millis(500);
/// How often the pods are fetched while one of them waits, or is unknown.
const LIST_EVERY: Duration = Duration::from_secs(2);
/// How long the API is left alone after a failure, so that it does not slow the unpublishing.
const API_PAUSE: Duration = Duration::from_secs(10);
/// How often the guard looks for finalizers that it has lost track of.
const ADOPT_EVERY: Duration = Duration::from_secs(300);
/// How long a node stays annotated after its last upload. It limits the writes to the API.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// The guard of one node.
pub(crate) struct Guard {
    charge: Charge,
    node: String,
    /// Without it, the guard only delays the unpublishing.
    api: Option<Api>,
    /// The UIDs of the pods whose volumes kubelet wants to unpublish.
    leaving: Mutex<HashSet<String>>,
    has_left: Notify,
    /// For each ended pod, what it waits for, if anything.
    waits: watch::Sender<HashMap<String, Option<String>>>,
}

/// Where a guard looks.
pub(crate) struct WatchPaths {
    /// A mount table that has the mounts of all pods.
    pub(crate) table: &'static str,
    /// A directory whose subdirectories are further run directories.
    pub(crate) runs: Option<PathBuf>,
}

impl Guard {
    pub(crate) fn new(charge: Charge, node: &str, api: Option<Api>) -> Guard {
        Guard {
            charge,
            node: node.into(),
            api,
            leaving: Mutex::default(),
            has_left: Notify::default(),
            waits: watch::Sender::default(),
        }
    }

    /// Holds a pod that is about to start with a `writeback` volume. The guard retries a failure.
    pub(crate) async fn admit(&self, namespace: &str, name: &str, uid: &str) {
        self.leaving.lock().remove(uid);
        let pod = json!({"metadata": {"namespace": namespace, "name": name, "uid": uid}});
        if let Some(api) = &self.api
            && let Err(e) = self.charge.hold(api, &pod).await
        {
            warn!(namespace, name, error = %e, "cannot add a finalizer, so the pod's deletion may not wait for uploads");
        }
    }

    /// Shows the doubts about a volume among the events of its pod, where its user looks.
    pub(crate) async fn warn(&self, PodLabels { namespace, pod, pv }: &PodLabels, uid: &str, doubts: &[String]) {
        let about = json!({"apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": pod, "uid": uid});
        if let Some(api) = &self.api
            && let Err(e) = api.warn(&about, "CheckVolume", &format!("Volume {pv}: {}", doubts.join(". "))).await
        {
            warn!(namespace, pod, error = %e, "cannot record an event");
        }
    }

    /// Waits until the changes of the pod that has the volume at `target` are stored or replicated.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] with the names of the files if that takes over `patience`.
    pub(crate) async fn wait_until_stored(&self, target: &Path, patience: Duration) -> Result<()> {
        let Some(uid) = pod_of(target) else { return Ok(()) };
        let mut waits = self.waits.subscribe();
        self.leaving.lock().insert(uid.clone());
        self.has_left.notify_one();
        let done = waits.wait_for(|waits| waits.get(&uid).is_some_and(Option::is_none));
        if tokio::time::timeout(patience, done).await.is_ok() {
            return Ok(());
        }
        let text = self.waits.borrow().get(&uid).cloned().flatten();
        Err(Error::new(Kind::Unavailable, text.unwrap_or_else(|| "the pod's uploads are unknown".into())))
    }

    /// Publishes the node's zone, and guards the node until the task is cancelled.
    pub(crate) async fn run(&self, paths: WatchPaths) {
        let publish_zone = async {
            if let Some(api) = &self.api {
                crate::zone::publish(api, &self.node).await;
            }
        };
        tokio::join!(publish_zone, self.watch(paths));
    }

    async fn watch(&self, paths: WatchPaths) {
        let mut watch = Watch {
            guard: self,
            paths,
            mounts: Vec::new(),
            writers: HashMap::default(),
            pods: HashMap::default(),
            listed: None,
            adopted: None,
            busy: None,
            is_marked: None,
        };
        let mut failure = String::new();
        let mut failed_at = None::<Instant>;
        loop {
            if let Err(e) = watch.look().await {
                warn!(error = %e, "cannot find the pods with pending uploads");
            }
            match &self.api {
                None => watch.writers.retain(|_, writer| !writer.is_done()),
                Some(_) if failed_at.is_some_and(|at| at.elapsed() < API_PAUSE) => {
                    let is_old = |writer: &WritingPod| writer.ended.is_some_and(|at| at.elapsed() > ADOPT_EVERY);
                    watch.writers.retain(|_, writer| !(writer.is_done() && is_old(writer)));
                }
                Some(api) => {
                    let failed = watch.tell(api).await.err().map(|e| e.to_string());
                    failed_at = failed.as_ref().map(|_| Instant::now());
                    if let Some(error) = failed.filter(|error| *error != failure) {
                        warn!(error, "cannot tell Kubernetes of pending uploads");
                        failure = error;
                    }
                }
            }
            drop(tokio::time::timeout(TICK, self.has_left.notified()).await);
        }
    }
}

/// What a running guard knows.
struct Watch<'a> {
    guard: &'a Guard,
    paths: WatchPaths,
    mounts: Vec<Backlog>,
    /// By UID.
    writers: HashMap<String, WritingPod>,
    /// The pods of the writers, by UID. It is null for one that the API did not have.
    pods: HashMap<String, Value>,
    /// When the pods were last fetched.
    listed: Option<Instant>,
    /// When the held pods were last adopted.
    adopted: Option<Instant>,
    /// When the node last had pending changes.
    busy: Option<Instant>,
    /// Whether the node has the annotations, if that is known.
    is_marked: Option<bool>,
}

impl Watch<'_> {
    fn sockets(&self) -> Vec<PathBuf> {
        let more = self.paths.runs.iter().flat_map(fs_err::read_dir).flatten().flatten().map(|dir| dir.path());
        more.chain([run_dir()]).flat_map(|dir| writeback_sockets(&dir)).collect()
    }

    /// Finds out who waits for what. It learns who has ended before it asks the mounts.
    async fn look(&mut self) -> Result<()> {
        let (leaving, sockets) = (self.guard.leaving.lock().clone(), self.sockets());
        let mut bound = HashMap::<String, Vec<Binding>>::new();
        if !(sockets.is_empty() && self.writers.is_empty()) {
            for (uid, binding) in bindings(&fs_err::read(self.paths.table)?, self.guard.charge == Charge::Fluid) {
                bound.entry(uid).or_default().push(binding);
            }
        }
        let has_ended = |uid: &String| leaving.contains(uid) || !bound.contains_key(uid);
        let ended = Vec::from_iter(self.writers.keys().chain(&leaving).filter(|uid| has_ended(uid)).cloned());
        let mut before: HashMap<_, _> = self.mounts.drain(..).map(|mount| (mount.socket.clone(), mount)).collect();
        let known = |socket| before.remove(&socket).unwrap_or(Backlog { socket, ..Backlog::default() });
        let asked = sockets.into_iter().map(known).map(|mount| mount.refreshed(&ended));
        self.mounts = join_all(asked).await.into_iter().flatten().collect();

        let writes_back = |b: &Binding| self.mounts.iter().any(|mount| mount.state.device == Some(b.device));
        for uid in bound.iter().filter(|(_, all)| all.iter().any(writes_back)).map(|(uid, _)| uid).chain(&leaving) {
            self.writers.entry(uid.clone()).or_insert_with(|| WritingPod::new(uid));
        }
        for (uid, writer) in &mut self.writers {
            writer.bindings.extend(bound.get(uid).into_iter().flatten().cloned());
            writer.ended = has_ended(uid).then(|| writer.ended.unwrap_or_else(Instant::now));
            writer.update(&self.mounts);
        }
        let ended = self.writers.iter().filter(|(_, writer)| writer.ended.is_some());
        let waits = ended.map(|(uid, writer)| (uid.clone(), (!writer.is_done()).then(|| writer.wait_text())));
        self.guard.waits.send_replace(waits.collect());
        self.guard.leaving.lock().retain(|uid| bound.contains_key(uid) || !leaving.contains(uid));
        if self.mounts.iter().any(|mount| mount.is_silent || mount.at_risk().next().is_some()) {
            self.busy = Some(Instant::now());
        }
        Ok(())
    }

    /// Brings the node, the pods and their events up to date.
    async fn tell(&mut self, api: &Api) -> Result<()> {
        let Guard { charge, node, .. } = self.guard;
        if self.adopted.is_none_or(|at| at.elapsed() > ADOPT_EVERY) {
            // The adopted pods must be looked at before any is released.
            return self.adopt(api).await;
        }
        let has_pending = self.busy.is_some_and(|at| at.elapsed() < QUIET_PERIOD);
        if self.is_marked != Some(has_pending) {
            self.is_marked = None;
            charge.mark_node(api, node, has_pending).await?;
            self.is_marked = Some(has_pending);
        }
        let is_due = self.listed.is_some_and(|at| at.elapsed() > LIST_EVERY);
        let needs_list = |(uid, writer): (&String, &WritingPod)| {
            self.pods.get(uid).is_none_or(|pod| is_due && (pod.is_null() || writer.ended.is_some()))
        };
        if self.writers.iter().any(needs_list) {
            let mut all = self.list(api).await?;
            self.pods = self.writers.keys().map(|uid| (uid.clone(), all.remove(uid).unwrap_or_default())).collect();
        }
        // One pod's failure must not hold the others up.
        let is_ready =
            |(_, writer): &(&String, &WritingPod)| writer.failed_at.is_none_or(|at| at.elapsed() > API_PAUSE);
        for uid in Vec::from_iter(self.writers.iter().filter(is_ready).map(|(uid, _)| uid.clone())) {
            if let Err(e) = self.publish_status(api, &uid).await {
                warn!(uid, error = %e, "cannot change a pod's finalizer");
                self.pods.remove(&uid);
                self.writers.entry(uid).and_modify(|writer| writer.failed_at = Some(Instant::now()));
                break;
            }
        }
        Ok(())
    }

    async fn list(&mut self, api: &Api) -> Result<HashMap<String, Value>> {
        let pods = api.list("/api/v1/pods", &format!("fieldSelector=spec.nodeName={}", self.guard.node)).await?;
        self.listed = Some(Instant::now());
        Ok(pods.into_iter().filter_map(|pod| Some((pod["metadata"]["uid"].as_str()?.into(), pod))).collect())
    }

    /// Takes over the pods that an earlier guard has held, and reports what a reboot has cost.
    async fn adopt(&mut self, api: &Api) -> Result<()> {
        let node = api.get(&format!("/api/v1/nodes/{}", self.guard.node)).await?.unwrap_or_default();
        let loss = (self.adopted.is_none() && marks::has_lost_changes(&node)?).then_some(
            "The node went down with pending changes. Closed files that were neither synced nor replicated may be \
             missing. Use fsync or write_replicas for those that must survive.",
        );
        if let Some(text) = loss {
            // `kubectl describe node` looks for the name in place of the UID.
            let named = json!({"metadata": {"name": self.guard.node, "uid": self.guard.node}});
            api.warn(&marks::reference("Node", &named), "WritesLost", text).await?;
        }
        for (uid, pod) in self.list(api).await? {
            let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
            let claims = list(&pod["spec"]["volumes"]).filter_map(|v| v["persistentVolumeClaim"]["claimName"].as_str());
            let is_fluids = self.guard.charge == Charge::Fluid;
            let volumes =
                if is_fluids { Vec::from_iter(claims.map(|claim| format!("{namespace}-{claim}"))) } else { Vec::new() };
            // It may have come and gone while no guard was running.
            let is_missed = self.adopted.is_none()
                && matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
                && self.mounts.iter().any(|mount| volumes.contains(&mount.state.volume));
            if is_missed || self.guard.charge.holds(&pod) {
                let writer = self.writers.entry(uid.clone()).or_insert_with(|| WritingPod::new(&uid));
                writer.volumes = if writer.bindings.is_empty() { volumes } else { Vec::new() };
                writer.news.extend(loss.map(|text| ("WritesLost", text.into())));
            }
        }
        self.adopted = Some(Instant::now());
        Ok(())
    }

    async fn publish_status(&mut self, api: &Api, uid: &str) -> Result<()> {
        let (Some(writer), Some(pod)) = (self.writers.get_mut(uid), self.pods.get_mut(uid)) else { return Ok(()) };
        if writer.ended.is_some() && !writer.is_done() && marks::is_given_up(pod) {
            give_up(writer, &self.mounts).await;
        }
        while let Some((reason, text)) = writer.news.pop_first() {
            info!(pod = %pod["metadata"]["name"], uid, reason, text);
            // A namespace that is being deleted takes no events, and its pods must still go.
            if !pod.is_null()
                && let Err(e) = api.warn(&marks::reference("Pod", pod), reason, &text).await
            {
                warn!(error = %e, "cannot record an event");
            }
        }
        let charge = self.guard.charge;
        if writer.is_done() && !self.guard.leaving.lock().contains(uid) {
            // The list may be older than the finalizer.
            if !pod.is_null() {
                charge.release(api, pod).await?;
            }
            self.writers.remove(uid);
            self.pods.remove(uid);
        } else if !pod.is_null() && !charge.holds(pod) && pod["metadata"]["deletionTimestamp"].is_null() {
            charge.hold(api, pod).await?;
            pod["metadata"]["finalizers"] = json!([charge.mark()]);
        }
        Ok(())
    }
}

/// Ends a pod's wait, and discards the files that only this pod has changed.
async fn give_up(writer: &mut WritingPod, mounts: &[Backlog]) {
    // A marker must not go ahead when the file that it waits for is discarded.
    writer.awaited.sort_by_key(|(_, file)| (file.error.is_some(), file.bytes));
    let mut discarded = Vec::new();
    let mut left = Vec::new();
    let mut works = true;
    for (socket, file) in &writer.awaited {
        let mount = mounts.iter().find(|mount| mount.socket == *socket);
        let mount = if works && file.pods == [writer.uid.as_str()] { mount } else { None };
        works = match mount {
            Some(mount) => mount.discard(&file.path).await,
            None => works && file.bytes > 0,
        };
        if mount.is_some() && works { discarded.push(file) } else { left.push(file) }
    }
    let mut text = "An operator has ended the wait.".to_string();
    if !discarded.is_empty() {
        text += &format!(" The changes to {} are discarded.", names(discarded));
    }
    if !left.is_empty() {
        text += &format!(" The mount goes on trying {}, until `efc dirty --discard`.", names(left));
    }
    writer.news.insert("WritesDiscarded", text);
    writer.is_given_up = true;
}
