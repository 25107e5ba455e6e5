//! A minimal client for the Kubernetes API, which authenticates as the pod's service account.

use efc_backend::outgoing::own_client;
use efc_common::{Error, Kind, Result};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Where kubelet puts the token and the certificate authority. The token is replaced every hour.
/// Outside a pod, `EFC_SERVICE_ACCOUNT_DIR` can name another directory.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";

/// A client of the API server.
pub struct Api {
    http: Client,
    server: String,
    /// The time limit of one request.
    pub(crate) timeout: Duration,
}

impl Api {
    /// Creates a client from the environment variables and files that kubelet gives every
    /// container.
    ///
    /// # Errors
    /// Fails outside a pod, or if the pod has no service account.
    pub fn in_cluster() -> Result<Api> {
        let variable = |name: &str| {
            let outside = || Error::new(Kind::Invalid, format!("{name} is not set: this command must run in a pod"));
            std::env::var(name).map_err(|_| outside())
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let authority = Certificate::from_pem(&read("ca.crt")?);
        let client = |authority| own_client(|client| client.no_proxy().tls_certs_only([authority]));
        let http = authority
            .and_then(client)
            .map_err(|e| Error::new(Kind::Invalid, format!("{ACCOUNT}/ca.crt holds no certificate")).caused_by(e))?;
        Ok(Api { http, server: format!("https://{host}:{port}"), timeout: REQUEST_TIMEOUT })
    }

    /// Returns the object at `path`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not read the object.
    pub(crate) async fn get(&self, path: &str) -> Result<Option<Value>> {
        self.request(Method::GET, path, None).await
    }

    /// Returns the objects at `path` that `query` selects, and none for an unknown resource. They
    /// come from the server's cache, and may be slightly out of date.
    ///
    /// # Errors
    /// See [`Api::get`].
    pub(crate) async fn list(&self, path: &str, query: &str) -> Result<Vec<Value>> {
        let mut found = self.get(&format!("{path}?resourceVersion=0&{query}")).await?.unwrap_or_default();
        Ok(if let Value::Array(items) = found["items"].take() { items } else { Vec::new() })
    }

    /// Applies the merge patch `change` (RFC 7396) to the object at `path`. Returns the updated
    /// object, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not change the object.
    pub async fn merge(&self, path: &str, change: &Value) -> Result<Option<Value>> {
        self.request(Method::PATCH, path, Some(("application/merge-patch+json", change))).await
    }

    /// Like [`Api::merge`], but adds to lists instead of replacing them (a strategic merge patch).
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn merge_lists(&self, path: &str, change: &Value) -> Result<()> {
        self.request(Method::PATCH, path, Some(("application/strategic-merge-patch+json", change))).await.map(drop)
    }

    /// Creates or changes an object so that `manager` owns exactly the fields of `object`
    /// (server-side apply).
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn apply(&self, path: &str, manager: &str, object: &Value) -> Result<()> {
        let path = format!("{path}?force=true&fieldManager={manager}");
        self.request(Method::PATCH, &path, Some(("application/apply-patch+yaml", object))).await.map(drop)
    }

    /// Records an event of the type `kind`, in place of an earlier one with the same reason.
    /// `about` is an ObjectReference.
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn record(&self, about: &Value, kind: &str, reason: &str, text: &str) -> Result<()> {
        let name = format!("{}.efc-{}", about["uid"].as_str().unwrap_or_default(), reason.to_lowercase());
        let now = format!("{:.0}", jiff::Timestamp::now());
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": name}, "involvedObject": about,
            "type": kind, "reason": reason, "message": text, "source": {"component": "efc"},
            "firstTimestamp": now, "lastTimestamp": now, "count": 1,
        });
        let namespace = about["namespace"].as_str().unwrap_or("default");
        self.apply(&format!("/api/v1/namespaces/{namespace}/events/{name}"), "efc", &event).await
    }

    /// Like [`Api::record`], for a warning.
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn warn(&self, about: &Value, reason: &str, text: &str) -> Result<()> {
        self.record(about, "Warning", reason, text).await
    }

    /// Deletes the object at `path`, unless it has changed since `version`.
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn delete(&self, path: &str, version: &Value) -> Result<()> {
        let options = json!({"preconditions": {"resourceVersion": version}});
        self.request(Method::DELETE, path, Some((JSON, &options))).await.map(drop)
    }

    /// Submits a review, such as a TokenReview, to `path` and returns its `status`.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not submit the review.
    pub(crate) async fn review(&self, path: &str, spec: Value) -> Result<Value> {
        let review = self.request(Method::POST, path, Some((JSON, &json!({"spec": spec})))).await?;
        let missing = || Error::new(Kind::Unavailable, "the Kubernetes API has no such review").with("path", path);
        review.and_then(|review| review.get("status").cloned()).ok_or_else(missing)
    }

    async fn request(&self, method: Method, path: &str, body: Option<(&str, &Value)>) -> Result<Option<Value>> {
        let token = String::from_utf8_lossy(&read("token")?).trim().to_string();
        let failed = |e: reqwest::Error| {
            Error::new(Kind::Unavailable, "the Kubernetes API does not answer").with("path", path).caused_by(e)
        };
        let mut request =
            self.http.request(method, format!("{}{path}", self.server)).bearer_auth(token).timeout(self.timeout);
        if let Some((content_type, body)) = body {
            request = request.header(CONTENT_TYPE, content_type).body(body.to_string());
        }
        let response = request.send().await.map_err(failed)?;
        match response.status() {
            StatusCode::OK | StatusCode::CREATED => Ok(Some(response.json().await.map_err(failed)?)),
            StatusCode::NOT_FOUND => Ok(None),
            status => {
                let denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                let kind = if denied { Kind::PermissionDenied } else { Kind::Unavailable };
                let reply: Value = response.json().await.unwrap_or_default();
                let why = reply["message"].as_str().map_or_else(String::new, |why| format!(": {why}"));
                Err(Error::new(kind, format!("the Kubernetes API returned {status}{why}")).with("path", path))
            }
        }
    }
}

fn read(name: &str) -> Result<Vec<u8>> {
    let path = PathBuf::from(std::env::var_os("EFC_SERVICE_ACCOUNT_DIR").unwrap_or(ACCOUNT.into())).join(name);
    fs_err::read(&path).map_err(|e| Error::from(e).with("path", path.display()))
}

/// Returns the items of a list in an object. The API leaves an empty list out.
pub(crate) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns a string of an object, which is empty if the field is missing.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns whether a pod or a node has a condition, such as `Ready`.
pub(crate) fn has_condition(object: &Value, name: &str) -> bool {
    list(&object["status"]["conditions"]).any(|c| c["type"] == name && c["status"] == "True")
}
