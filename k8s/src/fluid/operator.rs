//! `efc fluid operate`, which gives Fluid's runtimes what Fluid does not.
//!
//! It keeps each master on the node that has its state ([`crate::place`]), creates disruption
//! budgets, and reports a dataset without a leader. It also provides [`super::certificates`], sends
//! them to DataLoads ([`super::courier`]), and completes EFCRuntimes ([`super::completion`]).

use super::{certificates, completion, courier};
use crate::api::{Api, list, text};
use crate::place::{GATE, Group, Homes, POLL_EVERY};
use efc_common::{Error, Kind, Result};
use futures::future::{join, join_all};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tracing::warn;

/// The API groups and resources of the masters' workloads, with the label selector for each.
const WORKLOADS: [(&str, &str, &str); 2] = [
    ("workload.fluid.io/v1alpha1", "AdvancedStatefulSet", "cacheruntime.fluid.io/component-name"),
    ("apps/v1", "StatefulSet", "role=efc-master"),
];
/// An election takes seconds, so a longer time without a leader is reported.
const LEADERLESS_MAX: Duration = Duration::from_secs(15);
/// Anybody can create a workload that looks like ours, and it must not hold the others up.
const MASTERS_MAX: u64 = 9;
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(10);
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The masters of one runtime.
struct Managed {
    group: Group,
    /// The version of the workload at which all masters were ready.
    settled: Value,
    /// The number of masters for which the budget was made.
    budgeted: usize,
    /// When the certificates were last found in order.
    certified_at: Option<Instant>,
    leaderless_since: Option<Instant>,
    warned_at: Option<Instant>,
}

/// Runs until the task is cancelled.
pub(super) async fn operate(api: &Api) {
    let mut all = HashMap::new();
    let mut logged = None::<Instant>;
    loop {
        let (masters, loaders) = join(operate_once(api, &mut all), courier::send_all(api)).await;
        if let Err(e) = masters.and(loaders)
            && logged.is_none_or(|at| at.elapsed() > REPEAT_AFTER)
        {
            logged = Some(Instant::now());
            warn!(error = %e, "cannot look after some runtimes; trying again");
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

async fn operate_once(api: &Api, all: &mut HashMap<String, Managed>) -> Result<()> {
    let mut before = std::mem::take(all);
    let mut outcome = Ok(());
    let mut gated = Vec::new();
    for (version, kind, selector) in WORKLOADS {
        let resource = format!("{}s", kind.to_lowercase());
        for mut set in api.list(&format!("/apis/{version}/{resource}"), &format!("labelSelector={selector}")).await? {
            set["apiVersion"] = version.into();
            set["kind"] = kind.into();
            let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| text(&set["metadata"][field]));
            let path = format!("/apis/{version}/namespaces/{namespace}/{resource}/{name}");
            if !set["metadata"]["deletionTimestamp"].is_null() || set["spec"]["replicas"].as_u64() > Some(MASTERS_MAX) {
                continue;
            }
            if list(&set["spec"]["template"]["spec"]["schedulingGates"]).any(|gate| gate["name"] == GATE) {
                let managed = before.remove(uid).unwrap_or_else(|| Managed::new(namespace, name, path));
                gated.push((managed, set));
            } else if completion::is_ours(&set) {
                outcome = outcome.and(completion::complete(api, &set).await);
            }
        }
    }
    let tended = join_all(gated.iter_mut().map(async |(managed, set)| {
        let late = || Error::new(Kind::Timeout, "the masters keep changing").with("name", &set["metadata"]["name"]);
        tokio::time::timeout(RECONCILE_TIMEOUT, managed.reconcile(api, set)).await.unwrap_or_else(|_| Err(late()))
    }));
    let outcome = tended.await.into_iter().fold(outcome, Result::and);
    all.extend(gated.into_iter().map(|(managed, set)| (text(&set["metadata"]["uid"]).into(), managed)));
    outcome
}

pub(super) fn runtime_of(set: &Value) -> &Value {
    &set["metadata"]["ownerReferences"][0]
}

/// Returns the reference that ends an object together with the workload `set`.
pub(super) fn owner_reference(set: &Value) -> Value {
    let metadata = &set["metadata"];
    json!({"apiVersion": set["apiVersion"], "kind": set["kind"], "name": metadata["name"], "uid": metadata["uid"]})
}

impl Managed {
    fn new(namespace: &str, name: &str, path: String) -> Managed {
        let group = Group::new(namespace, name, Homes::Annotations(path));
        Managed {
            group,
            settled: Value::Null,
            budgeted: 0,
            certified_at: None,
            leaderless_since: None,
            warned_at: None,
        }
    }

    async fn reconcile(&mut self, api: &Api, set: &Value) -> Result<()> {
        let certified = self.certify(api).await;
        certified.and(self.tend_masters(api, set).await)
    }

    async fn certify(&mut self, api: &Api) -> Result<()> {
        if self.certified_at.is_none_or(|at| at.elapsed() > REPEAT_AFTER) {
            certificates::keep(api, &self.group.namespace).await?;
            self.certified_at = Some(Instant::now());
        }
        Ok(())
    }

    async fn tend_masters(&mut self, api: &Api, set: &Value) -> Result<()> {
        let version = &set["metadata"]["resourceVersion"];
        let replicas = &set["spec"]["replicas"];
        if *version == self.settled && set["status"]["readyReplicas"] == *replicas {
            return Ok(());
        }
        self.group.replicas = replicas.as_u64().unwrap_or(1) as usize;
        // Only the first master of an EFCRuntime runs.
        let voters =
            if runtime_of(set)["kind"] == "EFCRuntime" { self.group.replicas.min(1) } else { self.group.replicas };
        self.group.is_alone = voters == 1;
        let masters = self.group.place(api).await?;
        let has_leader = voters == 0 || masters[..voters].iter().any(|master| master.is_ready());
        if masters.iter().all(|master| master.is_ready()) {
            self.settled = version.clone();
        }
        let states = Vec::from_iter(masters[..voters].iter().map(ToString::to_string));
        let reported = self.report(api, set, (!has_leader).then(|| states.join(", "))).await;
        let budgeted = self.keep_budget(api, set, voters).await;
        reported.and(budgeted).inspect_err(|_| self.settled = Value::Null)
    }

    /// Lets a drain take only one master at a time.
    async fn keep_budget(&mut self, api: &Api, set: &Value, voters: usize) -> Result<()> {
        if voters == self.budgeted {
            return Ok(());
        }
        let namespace = &self.group.namespace;
        let name = &self.group.name;
        let budget = json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": {"name": name, "ownerReferences": [owner_reference(set)]},
            "spec": {"minAvailable": voters.saturating_sub(1), "selector": set["spec"]["selector"]},
        });
        let path = format!("/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/{name}");
        api.apply(&path, "efc", &budget).await?;
        self.budgeted = voters;
        Ok(())
    }

    /// Tells the runtime and its dataset of a missing leader, and of its return. `outage` describes
    /// the masters if there is none.
    async fn report(&mut self, api: &Api, set: &Value, outage: Option<String>) -> Result<()> {
        self.leaderless_since = outage.as_ref().map(|_| self.leaderless_since.unwrap_or_else(Instant::now));
        let is_due = self.leaderless_since.is_some_and(|since| since.elapsed() > LEADERLESS_MAX)
            && self.warned_at.is_none_or(|at| at.elapsed() > REPEAT_AFTER);
        if !is_due && (outage.is_some() || self.warned_at.is_none()) {
            return Ok(());
        }
        let runtime = runtime_of(set);
        let namespace = &self.group.namespace;
        let version = text(&runtime["apiVersion"]);
        let name = text(&runtime["name"]);
        let dataset = api.get(&format!("/apis/{version}/namespaces/{namespace}/datasets/{name}")).await?;
        let dataset = dataset.map(|dataset| ("Dataset", dataset["metadata"]["uid"].clone()));
        for (kind, uid) in dataset.into_iter().chain([(text(&runtime["kind"]), runtime["uid"].clone())]) {
            let about = json!({"apiVersion": version, "kind": kind, "namespace": namespace, "name": name, "uid": uid});
            match &outage {
                Some(states) => {
                    let cure = "Bring a majority back. If it has lost its nodes or its data, run `efc masters rebuild` \
                        in a surviving master";
                    api.warn(&about, "NoLeader", &format!("The masters have no leader: {states}. {cure}.")).await?;
                }
                None => api.record(&about, "Normal", "LeaderElected", "The masters have a leader again.").await?,
            }
        }
        self.warned_at = outage.map(|_| Instant::now());
        Ok(())
    }
}
