//! Brings a certificate to the pod of a DataLoad, in which Fluid mounts no Secret.
//!
//! A running pod can get no further volume, but it can get an ephemeral container with variables
//! from a Secret. The operator adds one, the *courier*. It passes the certificate to the loader on
//! an abstract socket, which exists only in the pod's network namespace.

use super::certificates::secret_name;
use crate::api::{Api, list, text};
use efc_common::{Error, Kind, Result};
use efc_trust::authority::Certificate;
use efc_trust::files::{AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE};
use efc_trust::{Role, Trust};
use serde_json::{Value, json};
use std::time::Duration;
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tracing::info;

const SOCKET: &str = "\0efc-courier";
const CONTAINER: &str = "efc-courier";
/// The command of a DataLoad in the runtime class.
const LOADER: [&str; 3] = ["/usr/bin/efc", "fluid", "dataload"];
/// The courier's variables, each with its entry of the Secret.
const VARIABLES: [(&str, &str); 3] =
    [("EFC_AUTHORITY", AUTHORITY_FILE), ("EFC_CERTIFICATE", CERTIFICATE_FILE), ("EFC_KEY", KEY_FILE)];
/// How long each side waits for the other.
const PATIENCE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Adds a courier to each running loader that has none.
pub(super) async fn send_all(api: &Api) -> Result<()> {
    let selector = "labelSelector=role=dataload-pod,app=cache&fieldSelector=status.phase=Running";
    let mut outcome = Ok(());
    for pod in api.list("/api/v1/pods", selector).await? {
        let Some(change) = addition(&pod) else { continue };
        let [namespace, name] = ["namespace", "name"].map(|field| text(&pod["metadata"][field]));
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/ephemeralcontainers");
        info!(namespace, pod = name, "sending a certificate to a DataLoad");
        outcome = outcome.and(api.merge_lists(&path, &change).await);
    }
    outcome
}

/// Returns the patch that adds a courier to `pod`, if it needs one.
fn addition(pod: &Value) -> Option<Value> {
    let spec = &pod["spec"];
    let loader = &spec["containers"][0];
    let has_courier = list(&spec["ephemeralContainers"]).any(|container| container["name"] == CONTAINER);
    // On the node's network, anybody there could listen on the socket.
    if has_courier || loader["command"] != json!(LOADER) || spec["hostNetwork"] == true {
        return None;
    }
    let from = |key: &str| json!({"secretKeyRef": {"name": secret_name(Role::Client), "key": key}});
    let env = VARIABLES.map(|(name, key)| json!({"name": name, "valueFrom": from(key)}));
    let courier = json!({
        "name": CONTAINER, "image": loader["image"], "imagePullPolicy": "IfNotPresent",
        "command": [LOADER[0], "fluid", "courier"], "env": env,
    });
    Some(json!({"spec": {"ephemeralContainers": [courier]}}))
}

/// Passes the certificate in this process's variables to the loader.
pub(super) async fn deliver() -> Result<()> {
    let variable = |name| std::env::var(name).map_err(|_| Error::new(Kind::Invalid, format!("{name} is not set")));
    let [authority, certificate, key] = VARIABLES.map(|(name, _)| variable(name));
    let certificate = Certificate { authority: authority?, certificate: certificate?, key: key? };
    let connect = async {
        loop {
            match UnixStream::connect(SOCKET).await {
                Ok(stream) => return stream,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let late = |_| Error::new(Kind::Timeout, "no DataLoad in this pod waits for a certificate");
    let mut stream = tokio::time::timeout(PATIENCE, connect).await.map_err(late)?;
    Ok(stream.write_all(certificate.text().as_bytes()).await?)
}

/// Waits for the courier. The returned file holds the certificate, and must outlive its use.
pub(super) async fn receive() -> Result<(Trust, NamedTempFile)> {
    let listener = UnixListener::bind(SOCKET)?;
    let read = async {
        let mut text = Vec::new();
        listener.accept().await?.0.read_to_end(&mut text).await.map(|_| text)
    };
    let late =
        |_| Error::new(Kind::Timeout, "no certificate has come; check EFC's operator in the namespace efc-fluid");
    let text = tokio::time::timeout(PATIENCE, read).await.map_err(late)??;
    let file = NamedTempFile::new_in("/dev/shm")?;
    fs_err::write(file.path(), text)?;
    Ok((Trust::load(file.path())?, file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_loader_on_its_own_network_gets_one_courier() {
        let pod = |command: &[&str]| json!({"spec": {"containers": [{"image": "efc", "command": command}]}});
        let mut ours = pod(&LOADER);
        let change = addition(&ours).expect("a courier");
        assert_eq!(addition(&pod(&["/usr/bin/other"])), None);
        let mut on_node = ours.clone();
        on_node["spec"]["hostNetwork"] = true.into();
        assert_eq!(addition(&on_node), None);
        ours["spec"]["ephemeralContainers"] = change["spec"]["ephemeralContainers"].clone();
        assert_eq!(addition(&ours), None);
    }
}
