//! Writes the finalizers, annotations and events with which Kubernetes learns of pending changes.

use super::DISCARD;
use crate::api::{Api, has_condition, list};
use efc_common::{Error, Result};
use efc_fuse::dirs::run_dir;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// The annotations that keep the cluster autoscaler and Karpenter from removing a node.
const KEEP_NODE: [&str; 2] = ["cluster-autoscaler.kubernetes.io/scale-down-disabled", "karpenter.sh/do-not-disrupt"];
/// The annotation that says why. Its value changes when the node reboots.
const PENDING: &str = "efc.io/pending-writes";
const SWEEP_EVERY: Duration = Duration::from_secs(15);
/// How long a node must be unready before its deleted pods stop waiting for it.
const NODE_PATIENCE: Duration = Duration::from_secs(300);
/// How long a node's guard gets to act on an operator's decision to give up. It may be gone.
const GUARD_PATIENCE: Duration = Duration::from_secs(30);

/// Whose volumes a guard looks after. A node can have one guard of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Charge {
    Driver,
    Fluid,
}

impl Charge {
    /// Returns the name of the guard's finalizer. A held pod also has a label of this name.
    pub(super) fn mark(self) -> &'static str {
        if self == Charge::Driver { "efc.io/uploads" } else { "efc.io/fluid-uploads" }
    }

    pub(super) fn holds(self, pod: &Value) -> bool {
        list(&pod["metadata"]["finalizers"]).any(|name| name == self.mark())
    }

    /// Keeps a pod in the API until it is released. This fails once the pod is being deleted.
    pub(super) async fn hold(self, api: &Api, pod: &Value) -> Result<()> {
        let change = json!({"uid": pod["metadata"]["uid"], "labels": {self.mark(): ""}, "finalizers": [self.mark()]});
        api.merge_lists(&path_of(pod), &json!({"metadata": change})).await
    }

    pub(super) async fn release(self, api: &Api, pod: &Value) -> Result<()> {
        let mut change = json!({"uid": pod["metadata"]["uid"], "labels": {self.mark(): null}});
        change["$deleteFromPrimitiveList/finalizers"] = json!([self.mark()]);
        api.merge_lists(&path_of(pod), &json!({"metadata": change})).await
    }

    /// Annotates a node, or removes the annotations. The API server keeps those that an
    /// administrator or the other guard has also set.
    pub(super) async fn mark_node(self, api: &Api, node: &str, has_pending: bool) -> Result<()> {
        let mut metadata = json!({"name": node});
        if has_pending {
            metadata["annotations"] = json!({PENDING: boot()?, KEEP_NODE[0]: "true", KEEP_NODE[1]: "true"});
        }
        let node_object = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
        api.apply(&format!("/api/v1/nodes/{node}"), self.mark(), &node_object).await
    }

    /// Releases the deleted pods whose nodes can no longer do so, until the task is cancelled.
    pub(crate) async fn sweep(self, api: &Api) {
        let mut stuck = HashMap::new();
        loop {
            if let Err(e) = self.sweep_once(api, &mut stuck).await {
                warn!(error = %e, "cannot release the pods of lost nodes");
            }
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }

    /// `stuck` has the time since which each pod has been found given up, or on an unready node.
    async fn sweep_once(self, api: &Api, stuck: &mut HashMap<String, Instant>) -> Result<()> {
        let pods = api.list("/api/v1/pods", &format!("labelSelector={}", self.mark())).await?;
        let before = std::mem::take(stuck);
        for pod in pods.iter().filter(|pod| !pod["metadata"]["deletionTimestamp"].is_null()) {
            let name = pod["spec"]["nodeName"].as_str().unwrap_or_default();
            let node = api.get(&format!("/api/v1/nodes/{name}")).await?.unwrap_or_default();
            let is_off = list(&node["spec"]["taints"]).any(|taint| taint["key"] == "node.kubernetes.io/out-of-service");
            let patience = match (has_condition(&node, "Ready"), is_given_up(pod)) {
                (true, false) => continue,
                (true, true) => GUARD_PATIENCE,
                (false, false) if !node.is_null() && !is_off => NODE_PATIENCE,
                (false, _) => Duration::ZERO,
            };
            let uid = pod["metadata"]["uid"].to_string();
            let since = before.get(&uid).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < patience {
                stuck.insert(uid, since);
                continue;
            }
            let text = format!("The node {name} or its guard is down. Files that it had not uploaded may be lost.");
            // A namespace that is being deleted takes no events.
            let recorded = api.warn(&reference("Pod", pod), "NodeLost", &text).await.is_ok();
            let released = self.release(api, pod).await;
            info!(pod = %path_of(pod), node = name, recorded, ?released, "releasing a pod that its node cannot");
        }
        Ok(())
    }
}

pub(super) fn is_given_up(pod: &Value) -> bool {
    pod["metadata"]["annotations"][DISCARD] == "true"
}

/// Returns whether a node had pending changes when it last went down.
pub(super) fn has_lost_changes(node: &Value) -> Result<bool> {
    node["metadata"]["annotations"][PENDING].as_str().map_or(Ok(false), |then| Ok::<_, Error>(then != boot()?))
}

/// Identifies the life of the node's mounts. A reboot empties their run directory.
fn boot() -> Result<String> {
    let file = fs_err::File::options().create(true).append(true).open(run_dir().join("boot"))?;
    Ok(file.metadata()?.mtime().to_string())
}

/// Returns the subject of an event about a pod or a node.
pub(super) fn reference(kind: &str, object: &Value) -> Value {
    let [name, namespace, uid] = ["name", "namespace", "uid"].map(|field| &object["metadata"][field]);
    json!({"apiVersion": "v1", "kind": kind, "name": name, "namespace": namespace, "uid": uid})
}

fn path_of(pod: &Value) -> String {
    let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
    format!("/api/v1/namespaces/{namespace}/pods/{name}")
}
