//! `efc place`, which keeps each master's pod on the node that has its state (decision 0029).
//!
//! A master's state is in a directory of its node, its *home*, and a ConfigMap lists the homes.
//! Each new pod waits at a scheduling gate until this controller has given it a node affinity.
//!
//! A master gives up its home only while the group can do without its data. It then starts empty on
//! another node, and the leader fills it. Every change is conditional on the version of the object,
//! so several controllers can run at once.
//!
//! The command also releases the pods that lost nodes were holding (see [`crate::guard`]).

use crate::api::{Api, has_condition, list};
use crate::guard::Charge;
use clap::Args;
use efc_common::cli::LogArgs;
use efc_common::{Error, Kind, Result};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tracing::{info, warn};

pub(crate) const GATE: &str = "efc.io/place";
/// The pod annotation that names the state's directory. Its value is the UID of the object that
/// lists the homes, so a new installation never finds the state of an earlier one.
pub(crate) const STATE_ANNOTATION: &str = "efc.io/state";
pub(crate) const POLL_EVERY: Duration = Duration::from_secs(1);
/// How long the group must have had a leader without a master before that master moves. Kubernetes
/// takes up to 50 seconds to notice that the ready pods of a node are dead.
const MOVE_AFTER: Duration = Duration::from_secs(60);
/// How long a dataset's only master waits for its node. It loses only locks by starting elsewhere.
const MOVE_ALONE_AFTER: Duration = Duration::from_secs(30);
/// A few failures in a row mean only that the API server is slow, or another controller was faster.
const FAILURES_TOLERATED: u64 = 5;

/// Arguments of `efc place`.
#[derive(Debug, Args)]
#[command(after_help = "Example: efc place --namespace efc --stateful-set efc-master --count 3")]
pub struct PlaceArgs {
    /// Namespace of the masters
    #[arg(long)]
    namespace: String,
    /// Name of the masters' StatefulSet, and of the ConfigMap that lists their nodes
    #[arg(long = "stateful-set")]
    name: String,
    /// Number of masters
    #[arg(long = "count", value_name = "N")]
    replicas: usize,
    /// The state is on volumes that follow the pods, so only keep the masters apart
    #[arg(long)]
    movable: bool,
    #[command(flatten)]
    log: LogArgs,
}

/// Where a master's state is.
#[derive(Debug, Clone, PartialEq)]
enum Home {
    /// The master may run anywhere.
    Unknown,
    /// The master had a node to itself, and waits for another such node. The ConfigMap has an empty
    /// value for it.
    Wanted,
    Node(String),
}

/// A master's pod and its home.
pub(crate) struct Master {
    name: String,
    home: Home,
    /// Null if there is no pod, or if it is terminating.
    pod: Value,
}

impl Master {
    fn is_gated(&self) -> bool {
        list(&self.pod["spec"]["schedulingGates"]).any(|gate| gate["name"] == GATE)
    }

    fn is_pending(&self) -> bool {
        !self.pod.is_null() && self.pod["spec"]["nodeName"].is_null()
    }

    /// A master is ready while it votes in a group that has a leader.
    pub(crate) fn is_ready(&self) -> bool {
        has_condition(&self.pod, "Ready")
    }
}

impl std::fmt::Display for Master {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.pod["spec"]["nodeName"].as_str(), &self.home) {
            (Some(node), _) => write!(f, "{} is on the node {node}", self.name),
            (None, Home::Node(node)) => write!(f, "{} waits for the node {node}", self.name),
            (None, _) => write!(f, "{} waits for a node", self.name),
        }
    }
}

#[derive(Debug, PartialEq)]
enum Step {
    Record(Home),
    /// Lets the pod through the gate with this node affinity.
    Admit(Value),
    /// Deletes a pod whose affinity is out of date, because that cannot be changed.
    Recreate,
}

/// Decides what to do about `masters[i]`. `is_spare` says whether the group has had a leader
/// without it for [`MOVE_AFTER`].
fn next_step(masters: &[Master], i: usize, is_spare: bool, movable: bool) -> Option<Step> {
    let me = &masters[i];
    if let Some(node) = me.pod["spec"]["nodeName"].as_str() {
        return Some(Home::Node(node.into())).filter(|home| *home != me.home).map(Step::Record);
    }
    let others = || masters.iter().filter(|other| other.name != me.name);
    let shares =
        |a: &Master| matches!(a.home, Home::Node(_)) && masters.iter().any(|b| b.name != a.name && b.home == a.home);
    let is_apart = masters.iter().all(|master| master.home != Home::Unknown && !shares(master));
    let rule = |operator: &str, node: &str| json!({"key": "metadata.name", "operator": operator, "values": [node]});
    let rules: Vec<Value> = match &me.home {
        Home::Node(_) if !movable && is_spare => {
            return Some(Step::Record(if is_apart { Home::Wanted } else { Home::Unknown }));
        }
        // The cluster may have more nodes by now.
        Home::Node(_) if !movable && me.is_gated() && shares(me) && others().all(Master::is_ready) => {
            return Some(Step::Record(Home::Unknown));
        }
        Home::Node(node) if !movable => vec![rule("In", node)],
        _ if is_apart => others()
            .filter_map(|m| if let Home::Node(node) = &m.home { Some(rule("NotIn", node)) } else { None })
            .collect(),
        _ => Vec::new(),
    };
    let terms =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchFields": rules}]}});
    let affinity = if rules.is_empty() { Value::Null } else { terms };
    match me.is_gated() {
        true => Some(Step::Admit(affinity)),
        false => (me.is_pending() && me.pod["spec"]["affinity"]["nodeAffinity"] != affinity).then_some(Step::Recreate),
    }
}

/// The path of the object that lists the homes.
pub(crate) enum Homes {
    /// A ConfigMap, with an entry for each pod.
    Entries(String),
    /// The masters' own workload, with an annotation for each ordinal.
    Annotations(String),
}

/// The masters of one cluster.
pub(crate) struct Group {
    pub(crate) namespace: String,
    /// The name of their workload.
    pub(crate) name: String,
    pub(crate) replicas: usize,
    movable: bool,
    /// Whether this is the only master of a Fluid runtime, whose state is not worth a long wait.
    pub(crate) is_alone: bool,
    homes: Homes,
    /// Since when the group could have done without the state of each pending master.
    spare_since: HashMap<usize, Instant>,
    failures: u64,
}

impl PlaceArgs {
    /// Runs the controller until it receives SIGTERM or SIGINT.
    ///
    /// # Errors
    /// Fails outside a pod.
    pub fn run(self) -> Result<()> {
        self.log.install()?;
        let homes = Homes::Entries(format!("/api/v1/namespaces/{}/configmaps/{}", self.namespace, self.name));
        let group = Group::new(&self.namespace, &self.name, homes);
        let mut group = Group { replicas: self.replicas, movable: self.movable, ..group };
        let api = Api::in_cluster()?;
        let place = async {
            loop {
                if let Err(e) = group.place(&api).await
                    && group.failures % 60 == FAILURES_TOLERATED
                {
                    warn!(error = %e, "cannot place the masters, so a new master pod would stay pending");
                }
                tokio::time::sleep(POLL_EVERY).await;
            }
        };
        crate::run_until_stopped(futures::future::join(place, Charge::Driver.sweep(&api)))
    }
}

impl Group {
    pub(crate) fn new(namespace: &str, name: &str, homes: Homes) -> Group {
        let namespace = namespace.into();
        let name = name.into();
        let spare_since = HashMap::new();
        Group { namespace, name, replicas: 0, movable: false, is_alone: false, homes, spare_since, failures: 0 }
    }

    /// Makes all changes that are due, and returns the masters.
    pub(crate) async fn place(&mut self, api: &Api) -> Result<Vec<Master>> {
        loop {
            match self.take_step(api).await {
                Ok(None) => {}
                Ok(Some(masters)) => {
                    self.failures = 0;
                    return Ok(masters);
                }
                Err(e) => {
                    self.failures += 1;
                    if self.failures >= FAILURES_TOLERATED {
                        self.spare_since.clear();
                    }
                    return Err(e);
                }
            }
        }
    }

    fn pod_path(&self, name: &str) -> String {
        format!("/api/v1/namespaces/{}/pods/{name}", self.namespace)
    }

    async fn masters(&self, api: &Api, homes: &Value) -> Result<Vec<Master>> {
        let mut masters = Vec::new();
        for i in 0..self.replicas {
            let name = format!("{}-{i}", self.name);
            let pod = api.get(&self.pod_path(&name)).await?;
            let pod = pod.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).unwrap_or_default();
            let recorded = match self.homes {
                Homes::Entries(_) => &homes["data"][&name],
                Homes::Annotations(_) => &homes["metadata"]["annotations"][home_key(i)],
            };
            let home = match recorded.as_str() {
                None => Home::Unknown,
                Some("") => Home::Wanted,
                Some(node) => Home::Node(node.into()),
            };
            masters.push(Master { name, home, pod });
        }
        Ok(masters)
    }

    /// Returns the patch that gives the master `i` a new home.
    fn record(&self, homes: &Value, i: usize, home: &Home) -> Value {
        let value = match home {
            Home::Unknown => None,
            Home::Wanted => Some(""),
            Home::Node(node) => Some(node.as_str()),
        };
        let version = &homes["metadata"]["resourceVersion"];
        let mut change = json!({"metadata": {"resourceVersion": version}});
        match self.homes {
            Homes::Entries(_) => change["data"] = json!({format!("{}-{i}", self.name): value}),
            Homes::Annotations(_) => change["metadata"]["annotations"] = json!({home_key(i): value}),
        }
        // If it returned to its old state one day, no other master would correct that.
        if self.is_alone && !matches!(home, Home::Node(_)) {
            change["metadata"]["annotations"][move_key(i)] = version.clone();
        }
        change
    }

    /// Makes one change, or returns the masters if none is needed.
    async fn take_step(&mut self, api: &Api) -> Result<Option<Vec<Master>>> {
        let (Homes::Entries(path) | Homes::Annotations(path)) = &self.homes;
        let missing = || Error::new(Kind::NotFound, "the list of the masters' nodes is missing").with("path", path);
        let homes = api.get(path).await?.ok_or_else(missing)?;
        let masters = self.masters(api, &homes).await?;
        let has_leader = self.is_alone || masters.iter().any(Master::is_ready);
        let patience = if self.is_alone { MOVE_ALONE_AFTER } else { MOVE_AFTER };
        self.spare_since.retain(|i, _| has_leader && masters.get(*i).is_some_and(Master::is_pending));
        for (i, master) in masters.iter().enumerate() {
            let since =
                (has_leader && master.is_pending()).then(|| *self.spare_since.entry(i).or_insert_with(Instant::now));
            let is_spare = since.is_some_and(|since| since.elapsed() > patience);
            let Some(step) = next_step(&masters, i, is_spare, self.movable) else { continue };
            let pod_path = self.pod_path(&master.name);
            let version = &master.pod["metadata"]["resourceVersion"];
            match &step {
                Step::Record(home) => {
                    api.merge(path, &self.record(&homes, i, home)).await?;
                    info!(namespace = self.namespace, pod = master.name, ?home, "recorded a master's node");
                }
                Step::Admit(affinity) => {
                    let gates =
                        Vec::from_iter(list(&master.pod["spec"]["schedulingGates"]).filter(|g| g["name"] != GATE));
                    let state = [&homes["metadata"]["uid"], &homes["metadata"]["annotations"][move_key(i)]];
                    let state = Vec::from_iter(state.into_iter().filter_map(Value::as_str)).join("-");
                    let mut change = json!({
                        "metadata": {"resourceVersion": version, "annotations": {STATE_ANNOTATION: state}},
                        "spec": {"schedulingGates": gates},
                    });
                    // The API server refuses an empty affinity.
                    if !affinity.is_null() {
                        change["spec"]["affinity"] = json!({"nodeAffinity": affinity});
                    }
                    api.merge(&pod_path, &change).await?;
                    let namespace = &self.namespace;
                    let pod = &master.name;
                    info!(namespace, pod, home = ?master.home, "released a master to the scheduler");
                }
                Step::Recreate => api.delete(&pod_path, version).await?,
            }
            return Ok(None);
        }
        Ok(Some(masters))
    }
}

fn home_key(ordinal: usize) -> String {
    format!("efc.io/home-{ordinal}")
}

/// Returns the annotation whose value changes whenever a master gives its state up.
fn move_key(ordinal: usize) -> String {
    format!("efc.io/move-{ordinal}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns masters with the given homes. The first one waits at the gate.
    fn masters(homes: [&str; 3], are_others_ready: bool) -> Vec<Master> {
        let status =
            json!({"conditions": [{"type": "Ready", "status": if are_others_ready { "True" } else { "False" }}]});
        let master = |(i, node): (usize, &str)| Master {
            name: format!("m{i}"),
            home: match node {
                "?" => Home::Unknown,
                "" => Home::Wanted,
                node => Home::Node(node.into()),
            },
            pod: match i {
                0 => json!({"spec": {"schedulingGates": [{"name": GATE}]}}),
                _ => json!({"spec": {"nodeName": node}, "status": status}),
            },
        };
        homes.into_iter().enumerate().map(master).collect()
    }

    fn describe(step: Option<Step>) -> String {
        let Some(Step::Admit(affinity)) = step else { return format!("{step:?}") };
        let rules = &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"][0]["matchFields"];
        Vec::from_iter(list(rules).map(|rule| format!("{} {}", rule["operator"], rule["values"][0])))
            .join(" ")
            .replace('"', "")
    }

    #[test]
    fn a_master_leaves_its_state_behind_only_if_the_group_can_spare_it() {
        for (homes, are_others_ready, is_spare, movable, want) in [
            (["a", "b", "c"], true, false, false, "In a"),
            (["a", "b", "c"], false, false, false, "In a"),
            (["a", "b", "c"], true, true, false, "Some(Record(Wanted))"),
            (["", "b", "c"], true, true, false, "NotIn b NotIn c"),
            (["a", "b", "c"], true, true, true, "NotIn b NotIn c"),
            // Small clusters.
            (["?", "b", "c"], true, false, false, ""),
            (["a", "a", "c"], false, false, false, "In a"),
            (["a", "a", "c"], true, false, false, "Some(Record(Unknown))"),
            (["a", "c", "c"], true, true, false, "Some(Record(Unknown))"),
            (["a", "a", "c"], true, false, true, ""),
        ] {
            assert_eq!(describe(next_step(&masters(homes, are_others_ready), 0, is_spare, movable)), want, "{homes:?}");
        }
    }

    #[test]
    fn a_pending_pod_is_recreated_only_when_its_home_changes() {
        let mut all = masters(["a", "b", "c"], true);
        let Some(Step::Admit(affinity)) = next_step(&all, 0, false, false) else { panic!("not admitted") };
        all[0].pod = json!({"spec": {"affinity": {"nodeAffinity": affinity}}});
        assert_eq!(next_step(&all, 0, false, false), None);
        all[0].home = Home::Wanted;
        assert_eq!(next_step(&all, 0, false, false), Some(Step::Recreate));
    }
}
