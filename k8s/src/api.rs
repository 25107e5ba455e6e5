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
/// The timeout for one request. It is short because the admission webhook must reply within three
/// seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of the API server.
pub struct Api {
    http: Client,
    server: String,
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
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let authority = Certificate::from_pem(&read("ca.crt")?);
        let client =
            |authority| own_client(|client| client.no_proxy().timeout(REQUEST_TIMEOUT).tls_certs_only([authority]));
        let http = authority
            .and_then(client)
            .map_err(|e| Error::new(Kind::Invalid, format!("{ACCOUNT}/ca.crt holds no certificate")).caused_by(e))?;
        Ok(Api { http, server: format!("https://{host}:{port}") })
    }

    /// Returns the object at `path`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not read the object.
    pub(crate) async fn get(&self, path: &str) -> Result<Option<Value>> {
        self.request(Method::GET, path, None).await
    }

    /// Applies the merge patch `change` (RFC 7396) to the object at `path`. Returns the updated
    /// object, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not change the object.
    pub async fn merge(&self, path: &str, change: &Value) -> Result<Option<Value>> {
        self.request(Method::PATCH, path, Some(change)).await
    }

    /// Deletes the object at `path`, unless it has changed since `version`.
    ///
    /// # Errors
    /// See [`Api::merge`].
    pub(crate) async fn delete(&self, path: &str, version: &Value) -> Result<()> {
        let options = json!({"preconditions": {"resourceVersion": version}});
        self.request(Method::DELETE, path, Some(&options)).await.map(drop)
    }

    /// Submits a review, such as a TokenReview, to `path` and returns its `status`.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the server does not reply, or [`Kind::PermissionDenied`] if
    /// the service account may not submit the review.
    pub(crate) async fn review(&self, path: &str, spec: Value) -> Result<Value> {
        let review = self.request(Method::POST, path, Some(&json!({"spec": spec}))).await?;
        let missing = || Error::new(Kind::Unavailable, "the Kubernetes API has no such review").with("path", path);
        review.and_then(|review| review.get("status").cloned()).ok_or_else(missing)
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Option<Value>> {
        let token = String::from_utf8_lossy(&read("token")?).trim().to_string();
        let failed = |e: reqwest::Error| {
            Error::new(Kind::Unavailable, "the Kubernetes API does not answer").with("path", path).caused_by(e)
        };
        let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut request = self.http.request(method, format!("{}{path}", self.server)).bearer_auth(token);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, content_type).body(body.to_string());
        }
        let response = request.send().await.map_err(failed)?;
        match response.status() {
            StatusCode::OK | StatusCode::CREATED => Ok(Some(response.json().await.map_err(failed)?)),
            StatusCode::NOT_FOUND => Ok(None),
            status => {
                let denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                let kind = if denied { Kind::PermissionDenied } else { Kind::Unavailable };
                Err(Error::new(kind, format!("the Kubernetes API returned {status}")).with("path", path))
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
