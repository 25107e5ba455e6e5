//! `efc inject`, an admission webhook that adds the EFC sidecar to pods. The sidecar is a container
//! that runs the mount process inside the pod.
//!
//! The API server calls the webhook for each new pod. A pod needs a sidecar if an inline volume, or
//! the PersistentVolume of a claim, has the attribute `sidecar: "true"`. The annotation
//! [`ANNOTATION`] requests a sidecar regardless of the volumes.
//!
//! The webhook never rejects a pod, so its failures cannot affect unrelated pods. If a required
//! sidecar is missing, the volume fails to mount and the CSI driver reports why.

use crate::DRIVER;
use crate::api::{Api, list};
use crate::node::SIDECAR;
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine;
use clap::Args;
use efc_common::cli::LogArgs;
use efc_common::{Error, Kind, Result};
use efc_trust::https;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// The pod annotation that requests a sidecar when it is `"true"`.
const ANNOTATION: &str = "csi.efc.io/sidecar";

/// How long the webhook keeps serving after a stop signal. The API server still calls it for a
/// short time, and a pod that misses the webhook never gets its sidecar.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(5);

/// Arguments of `efc inject`.
#[derive(Debug, Args)]
#[command(after_help = "Example: efc inject --tls /etc/efc/tls --container /etc/efc/sidecar.json")]
pub struct InjectArgs {
    /// Address that the API server calls
    #[arg(long, value_name = "ADDR:PORT", default_value = "[::]:8443")]
    listen: SocketAddr,
    /// Directory with the certificate, tls.crt and tls.key
    #[arg(long = "tls", value_name = "DIR")]
    certificate: PathBuf,
    /// File with the container to add, as JSON
    #[arg(long, value_name = "FILE")]
    container: PathBuf,
    #[command(flatten)]
    log: LogArgs,
}

impl InjectArgs {
    /// Runs the webhook until it receives SIGTERM or SIGINT.
    ///
    /// # Errors
    /// Fails outside a pod, if a configured file is invalid, or if the address cannot be bound.
    pub fn run(self) -> Result<()> {
        self.log.install()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        runtime.block_on(async {
            // These files are reread on each use. Check them now so that mistakes fail at startup.
            read_container(&self.container)?;
            https::server_config(&self.certificate)?;
            let mut api = Api::in_cluster()?;
            // The webhook must reply within three seconds.
            api.timeout = std::time::Duration::from_secs(1);
            let webhook = Arc::new(Webhook { api, container: self.container });
            let listener = efc_common::net::listen(&self.listen.to_string()).await;
            let listener = listener.map_err(|e| Error::from(e).with("address", self.listen))?;
            info!(address = %listener.local_addr()?, "the webhook is serving");
            let review = move |Json(review): Json<Value>| async move { Json(webhook.review(&review).await) };
            let app = Router::new().route("/", post(review)).route("/healthz", get(async || ()));
            let stopped = efc_fuse::process::stop_signal()?;
            let end = async {
                stopped.await;
                tokio::time::sleep(SHUTDOWN_DELAY).await;
            };
            tokio::select! {
                () = https::serve(listener, Some(&self.certificate), app) => {}
                () = end => {}
            }
            Ok(())
        })
    }
}

fn read_container(path: &Path) -> Result<Value> {
    let text = fs_err::read(path)?;
    serde_json::from_slice(&text)
        .map_err(|e| Error::new(Kind::Invalid, "this is not JSON").with("path", path.display()).caused_by(e))
}

struct Webhook {
    api: Api,
    /// File with the container to add.
    container: PathBuf,
}

impl Webhook {
    /// Answers an `AdmissionReview` (`admission.k8s.io/v1`) about a pod.
    async fn review(&self, review: &Value) -> Value {
        let request = &review["request"];
        let pod = &request["object"];
        let namespace = request["namespace"].as_str().unwrap_or_default();
        let mut response = json!({"uid": request["uid"], "allowed": true});
        let name = ["name", "generateName"].iter().find_map(|field| pod["metadata"][field].as_str());
        match self.changes(pod, namespace).await {
            Ok(changes) if changes.is_empty() => {}
            Ok(changes) => {
                info!(namespace, pod = name, "adding a sidecar");
                response["patchType"] = "JSONPatch".into();
                let changes = Value::from(changes).to_string();
                response["patch"] = base64::engine::general_purpose::STANDARD.encode(changes).into();
            }
            Err(e) => {
                warn!(namespace, pod = name, error = %e, "cannot determine whether this pod needs a sidecar");
                response["warnings"] =
                    json!([format!("efc inject: cannot determine whether this pod needs a sidecar: {e}")]);
            }
        }
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
    }

    async fn changes(&self, pod: &Value, namespace: &str) -> Result<Vec<Value>> {
        let is_needed = self.is_needed(pod, namespace).await?;
        if is_needed { Ok(patch(pod, &read_container(&self.container)?)) } else { Ok(Vec::new()) }
    }

    async fn is_needed(&self, pod: &Value, namespace: &str) -> Result<bool> {
        let spec = &pod["spec"];
        if list(&spec["initContainers"]).any(|container| container["name"] == SIDECAR) {
            return Ok(false);
        }
        if pod["metadata"]["annotations"][ANNOTATION] == "true" {
            return Ok(true);
        }
        for volume in list(&spec["volumes"]) {
            let claim = volume["persistentVolumeClaim"]["claimName"].as_str();
            if is_for_sidecar(&volume["csi"]) || self.has_sidecar_volume(namespace, claim).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the claim is bound to a volume that needs a sidecar.
    async fn has_sidecar_volume(&self, namespace: &str, claim: Option<&str>) -> Result<bool> {
        // The pod has not been validated yet, so a crafted name could otherwise redirect the
        // request to another API path.
        let Some(claim) = claim.filter(|name| is_name(name) && is_name(namespace)) else { return Ok(false) };
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
        let claim = self.api.get(&path).await?.unwrap_or_default();
        let Some(volume) = claim["spec"]["volumeName"].as_str().filter(|name| is_name(name)) else { return Ok(false) };
        let volume = self.api.get(&format!("/api/v1/persistentvolumes/{volume}")).await?.unwrap_or_default();
        Ok(is_for_sidecar(&volume["spec"]["csi"]))
    }
}

/// Returns whether `text` looks like a Kubernetes object name and is safe to use in a URL path.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'.'))
}

/// Returns whether the `csi` field of an inline volume or PersistentVolume requests a sidecar.
fn is_for_sidecar(csi: &Value) -> bool {
    csi["driver"] == DRIVER && csi["volumeAttributes"]["sidecar"] == "true"
}

/// Returns a JSON Patch (RFC 6902) that adds `container` as the first init container, along with
/// the emptyDir that it shares with the CSI driver.
fn patch(pod: &Value, container: &Value) -> Vec<Value> {
    let spec = &pod["spec"];
    let first = |name: &str, value: &Value| match list(&spec[name]).next() {
        None => json!({"op": "add", "path": format!("/spec/{name}"), "value": [value]}),
        _ => json!({"op": "add", "path": format!("/spec/{name}/0"), "value": value}),
    };
    let mut changes = vec![first("initContainers", container)];
    if !list(&spec["volumes"]).any(|volume| volume["name"] == SIDECAR) {
        changes.push(first("volumes", &json!({"name": SIDECAR, "emptyDir": {}})));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sidecar_comes_first() {
        let container = json!({"name": "efc-sidecar"});
        let add = |path: &str, value: Value| json!({"op": "add", "path": path, "value": value});
        let directory = json!({"name": "efc-sidecar", "emptyDir": {}});
        let plain = json!({"spec": {"volumes": [{"name": "data"}]}});
        let changes = [add("/spec/initContainers", json!([container])), add("/spec/volumes/0", directory.clone())];
        assert_eq!(patch(&plain, &container), changes);
        let full = json!({"spec": {"initContainers": [{"name": "a"}], "volumes": [directory]}});
        assert_eq!(patch(&full, &container), [add("/spec/initContainers/0", container.clone())]);
    }

    #[test]
    fn names_that_could_change_the_api_path_are_rejected() {
        assert!(is_name("data-0.a"));
        for text in ["", "..", "../secrets/key", "a/b", "a?b", "A"] {
            assert!(!is_name(text), "{text}");
        }
    }

    #[test]
    fn fuzz_pods() {
        let pod =
            r#"{"spec":{"initContainers":[{"name":"a"}],"volumes":[{"name":"v","csi":{"driver":"csi.efc.io"}}]}}"#;
        efc_samples::fuzz(&[pod], |bytes| {
            _ = serde_json::from_slice(bytes).map(|pod| patch(&pod, &json!({"name": "c"})))
        });
    }
}
