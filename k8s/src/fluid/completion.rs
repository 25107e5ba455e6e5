//! Completes the workloads of an EFCRuntime, for which Fluid takes no template.
//!
//! All three get their certificates and the master's address. The master also gets a name in DNS,
//! and a directory on its node. A pod that has started before that only waits to be replaced.

use super::MASTER_PORT;
use super::certificates::secret_name;
use super::efc_runtime::pki_dir;
use super::operator::{owner_reference, runtime_of};
use crate::api::{Api, has_condition, list, text};
use crate::place::{GATE, STATE_ANNOTATION};
use efc_common::{Error, Kind, Result};
use efc_trust::Role;
use serde_json::{Value, json};
use tracing::info;

/// Returns whether `set` runs an EFCRuntime's master from our image. Alibaba's has no such tag.
pub(super) fn is_ours(set: &Value) -> bool {
    runtime_of(set)["kind"] == "EFCRuntime" && text(&first_container(set)["image"]).ends_with("-root")
}

/// Completes the runtime whose masters are `set`. They come last, so a failure leaves them to be
/// found again.
pub(super) async fn complete(api: &Api, set: &Value) -> Result<()> {
    let namespace = text(&set["metadata"]["namespace"]);
    let name = text(&set["metadata"]["name"]);
    let service_name = text(&set["spec"]["serviceName"]);
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": service_name, "ownerReferences": [owner_reference(set)]},
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": set["spec"]["selector"]["matchLabels"]},
    });
    api.apply(&format!("/api/v1/namespaces/{namespace}/services/{service_name}"), "efc", &service).await?;

    let master = (set["spec"]["replicas"] != 0).then(|| format!("{name}-0.{service_name}.{namespace}:{MASTER_PORT}"));
    let workloads = format!("/apis/apps/v1/namespaces/{namespace}");
    let runtime = name.trim_end_matches("-master");
    let clients = format!("{workloads}/daemonsets/{runtime}-fuse");
    for (path, role) in
        [(&format!("{workloads}/statefulsets/{runtime}-worker"), Role::Worker), (&clients, Role::Client)]
    {
        let missing = || Error::new(Kind::NotFound, "Fluid has not created a workload yet").with("path", path);
        let workload = api.get(path).await?.ok_or_else(missing)?;
        api.merge_lists(path, &template(member(&workload, &[role], master.as_deref()))).await?;
    }
    replace_waiting_clients(api, namespace, text(&runtime_of(set)["name"])).await?;
    api.merge_lists(&format!("{workloads}/statefulsets/{name}"), &template(master_pod(set, master.as_deref()))).await?;
    info!(namespace, name = runtime, "completed the workloads of an EFCRuntime");
    Ok(())
}

/// Deletes the clients that have started without a certificate. Their DaemonSet would keep them.
async fn replace_waiting_clients(api: &Api, namespace: &str, runtime: &str) -> Result<()> {
    let pods = format!("/api/v1/namespaces/{namespace}/pods");
    for pod in api.list(&pods, &format!("labelSelector=role=efc-fuse,release={runtime}")).await? {
        let has_certificate = list(&pod["spec"]["volumes"]).any(|volume| volume["name"] == *secret_name(Role::Client));
        if !has_certificate && !has_condition(&pod, "Ready") {
            let metadata = &pod["metadata"];
            api.delete(&format!("{pods}/{}", text(&metadata["name"])), &metadata["resourceVersion"]).await?;
        }
    }
    Ok(())
}

fn first_container(workload: &Value) -> &Value {
    &workload["spec"]["template"]["spec"]["containers"][0]
}

fn template(pod: Value) -> Value {
    json!({"spec": {"template": {"spec": pod}}})
}

fn field(name: &str, path: &str) -> Value {
    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}})
}

/// Returns what every pod of the runtime needs. Commands in it use the first of `roles`.
fn member(workload: &Value, roles: &[Role], master: Option<&str>) -> Value {
    let mut env = vec![field("POD_NAME", "metadata.name"), field("POD_IP", "status.podIP")];
    env.push(json!({"name": "EFC_PKI", "value": pki_dir(roles[0])}));
    env.extend(master.map(|address| json!({"name": "EFC_MASTER", "value": address})));
    let mount = |role: &Role| json!({"name": secret_name(*role), "mountPath": pki_dir(*role)});
    let volume = |role: &Role| json!({"name": secret_name(*role), "secret": {"secretName": secret_name(*role)}});
    let mounts = Value::from_iter(roles.iter().map(mount));
    json!({
        "containers": [{"name": first_container(workload)["name"], "env": env, "volumeMounts": mounts}],
        "volumes": Value::from_iter(roles.iter().map(volume)),
    })
}

fn master_pod(set: &Value, master: Option<&str>) -> Value {
    let add = |list: &mut Value, item: Value| list.as_array_mut().into_iter().for_each(|list| list.push(item.clone()));
    let mut pod = member(set, &[Role::Admin, Role::Master], master);
    pod["schedulingGates"] = json!([{"name": GATE}]);
    pod["priorityClassName"] = "efc-fluid-master".into();
    let directory = json!({"path": "/var/lib/efc/fluid", "type": "DirectoryOrCreate"});
    add(&mut pod["volumes"], json!({"name": "state", "hostPath": directory}));
    let container = &mut pod["containers"][0];
    add(&mut container["env"], field("POD_NAMESPACE", "metadata.namespace"));
    add(&mut container["env"], field("STATE", &format!("metadata.annotations['{STATE_ANNOTATION}']")));
    let mount = json!({"name": "state", "mountPath": "/var/lib/efc", "subPathExpr": "$(POD_NAMESPACE)/$(POD_NAME)"});
    add(&mut container["volumeMounts"], mount);
    let resources = &first_container(set)["resources"];
    if resources["requests"].is_null() && resources["limits"].is_null() {
        container["resources"] = json!({"requests": {"cpu": "250m", "memory": "128Mi"}});
    }
    pod
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_efc_runtime_with_our_image_is_completed() {
        let set = |kind: &str, image: &str| {
            let pod = json!({"containers": [{"name": "efc-master", "image": image}]});
            json!({"metadata": {"ownerReferences": [{"kind": kind}]}, "spec": {"template": {"spec": pod}}})
        };
        let cases = [("EFCRuntime", "efc:1-root"), ("EFCRuntime", "efc-master:v1.2"), ("Other", "efc:1-root")];
        assert_eq!(cases.map(|(kind, image)| is_ours(&set(kind, image))), [true, false, false]);
    }
}
