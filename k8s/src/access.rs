//! Decides whether a pod may mount a dataset through an inline volume.
//!
//! Anyone who can create pods can define an inline volume, and mounts present the node's
//! certificate, which opens every dataset. The node service therefore checks the pod itself before
//! it mounts. A TokenReview identifies the pod's service account, and a SubjectAccessReview checks
//! that account against the cluster's RBAC rules.
//!
//! A sidecar receives the node's certificate, and the pod's author controls that container. A pod
//! may therefore define a sidecar volume only if it may read every dataset.
//!
//! A PersistentVolume needs no check, because an administrator has bound it to the pod's namespace.

use crate::DRIVER;
use crate::api::Api;
use crate::pod::Pod;
use crate::volume::VolumeSpec;
use efc_common::{Error, Kind, Result};
use serde_json::{Value, json};

/// The API group that RBAC rules name. No API server serves it.
const GROUP: &str = "efc.io";

/// Checks that the pod may use an inline `volume`.
///
/// # Errors
/// Returns [`Kind::PermissionDenied`] if the pod has no valid token or no rule grants it access.
/// Fails with another kind if the API server cannot be asked.
pub(crate) async fn check_pod(volume: &VolumeSpec, pod: Pod<'_>) -> Result<()> {
    if volume.dataset().is_none() && !volume.by_sidecar {
        return Ok(());
    }
    let token = pod.token(DRIVER)?;
    let api = Api::in_cluster()?;
    let user = identify(&api, &token).await?;
    let name = user["username"].as_str().unwrap_or_default();
    if volume.by_sidecar && !is_allowed(&api, &user, "read", None).await? {
        return Err(denied(format!(
            "{name} may not read all datasets, as a sidecar could: bind it to a ClusterRole with the verb `read` on \
             all datasets.{GROUP}, or use a PersistentVolume"
        )));
    }
    let Some(dataset) = volume.dataset() else { return Ok(()) };
    let read_only = ", or set readOnly: true and no `record`";
    let (verb, other_cure) = if volume.is_writable() { ("write", read_only) } else { ("read", "") };
    if is_allowed(&api, &user, verb, Some(dataset)).await? {
        return Ok(());
    }
    Err(denied(format!(
        "{name} may not {verb} dataset `{dataset}`: bind it to a ClusterRole with the verb `{verb}` on \
         datasets.{GROUP}{other_cure}"
    )))
}

/// Returns whether `user` may apply `verb` to `dataset`. `None` stands for all datasets.
async fn is_allowed(api: &Api, user: &Value, verb: &str, dataset: Option<&str>) -> Result<bool> {
    // The review names no namespace, so that the owner of a namespace cannot grant itself access.
    let resource = json!({"group": GROUP, "resource": "datasets", "name": dataset, "verb": verb});
    let spec = json!({
        "user": user["username"], "uid": user["uid"], "groups": user["groups"], "extra": user["extra"],
        "resourceAttributes": resource,
    });
    Ok(api.review("/apis/authorization.k8s.io/v1/subjectaccessreviews", spec).await?["allowed"] == true)
}

/// Returns the `UserInfo` of the service account that `token` belongs to.
async fn identify(api: &Api, token: &str) -> Result<Value> {
    let spec = json!({"token": token, "audiences": [DRIVER]});
    let status = api.review("/apis/authentication.k8s.io/v1/tokenreviews", spec).await?;
    // An authenticator that does not support audiences also accepts tokens that are meant for other
    // services. It leaves `audiences` empty, so check that the list names this driver.
    let is_for_us = status["audiences"].as_array().is_some_and(|all| all.iter().any(|audience| audience == DRIVER));
    if status["authenticated"] == true && is_for_us {
        return Ok(status["user"].clone());
    }
    Err(denied(format!("the Kubernetes API does not accept the pod's token for the audience {DRIVER}")))
}

fn denied(text: String) -> Error {
    Error::new(Kind::PermissionDenied, text)
}
