//! The connection pools of one source: for its endpoint, and for the hosts that it redirects to.

use super::body::RequestBody;
use super::guard::Guard;
use super::proxy::{self, StoreConnector};
use efc_common::source::{PEM_START, SourceKind, SourceSpec};
use efc_common::task::TaskGroup;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use http::{HeaderValue, Method, Request, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::rt::TokioTimer;
use moka::sync::Cache;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_CONNECTIONS: usize = 256;
/// Stores close idle connections after 20 s (S3) to 60 s (OSS). We close them earlier, so that no
/// request is sent on a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The most that one read takes from a socket. Fewer, larger reads cost less CPU time. A buffer
/// only grows to this size on a connection whose responses fill it.
const READ_BUFFER_BYTES: usize = 1 << 20;
/// The maximum number of hosts whose connections are kept.
const HOSTS_MAX: u64 = 64;

tokio::task_local! {
    /// Whether the current attempt follows a broken connection.
    pub(crate) static AFTER_BREAK: bool;
}

/// Returns whether a request failed in the network, without any answer from the origin.
pub(crate) fn is_break(e: &Error) -> bool {
    e.is(Kind::Unavailable) && e.context("status").is_none()
}

type Engine = Client<HttpsConnector<StoreConnector>, RequestBody>;

/// The connection pool for one scheme, host and port.
pub(crate) struct Host {
    /// GETs have their own pool, because they enlarge a connection's read buffer for good. Bursts
    /// of other requests would keep hundreds of such connections open.
    downloads: Engine,
    others: Engine,
    /// Opens a connection for each request.
    unpooled: Engine,
    /// The `Proxy-Authorization` header, if an HTTP proxy requires one.
    pub(crate) proxy_auth: Option<HeaderValue>,
    /// The scheme, host and port.
    pub(crate) base: Uri,
    /// The value of the Host header.
    pub(crate) name: HeaderValue,
}

impl Host {
    /// Sends one attempt of a request.
    pub(crate) fn request(&self, request: Request<RequestBody>) -> ResponseFuture {
        let pooled = if request.method() == Method::GET { &self.downloads } else { &self.others };
        let engine = if AFTER_BREAK.try_with(|after| *after).unwrap_or(false) { &self.unpooled } else { pooled };
        engine.request(request)
    }
}

/// Creates the connection pools of one source. Dropping it closes their connections.
pub(crate) struct Pools {
    spec: SourceSpec,
    guard: Arc<Guard>,
    tasks: TaskGroup,
    hosts: Cache<String, Arc<Host>>,
}

impl Drop for Pools {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Runs hyper's connection tasks in the group of their source.
#[derive(Clone)]
struct Spawner(TaskGroup);

impl<F> hyper::rt::Executor<F> for Spawner
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.0.spawn(async {
            future.await;
        });
    }
}

impl Pools {
    pub(crate) fn new(spec: &SourceSpec) -> Pools {
        Pools { spec: spec.clone(), guard: Arc::default(), tasks: TaskGroup::new(), hosts: Cache::new(HOSTS_MAX) }
    }

    /// Returns the pool for `authority`, which is `host[:port]`. This opens no connection.
    pub(crate) fn host(&self, scheme: &str, authority: &str) -> Result<Arc<Host>> {
        let url = format!("{scheme}://{authority}");
        if let Some(known) = self.hosts.get(&url) {
            return Ok(known);
        }
        let connections = match self.spec.option("connections") {
            None => DEFAULT_CONNECTIONS,
            Some(n) => (n.parse().ok().filter(|n| (1..=4096).contains(n)))
                .ok_or_else(|| invalid(format!("connections={n} must be a number from 1 to 4096")))?,
        };
        let base: Uri = url.parse().map_err(|e| invalid(format!("`{url}` is not a valid address")).caused_by(e))?;
        let name = HeaderValue::try_from(without_default_port(authority, scheme))
            .map_err(|_| invalid(format!("`{authority}` is not a valid host name")))?;
        let (connector, proxy_auth) = connector(&self.spec, &base, self.guard.clone())?;
        #[cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "the connector has the guard"))]
        let mut builder = Client::builder(Spawner(self.tasks.clone()));
        builder.pool_idle_timeout(IDLE_TIMEOUT).pool_timer(TokioTimer::new()).http1_max_buf_size(READ_BUFFER_BYTES);
        let [downloads, others, unpooled] =
            [connections, connections, 0].map(|idle| builder.pool_max_idle_per_host(idle).build(connector.clone()));
        let host = Arc::new(Host { downloads, others, unpooled, proxy_auth, base, name });
        self.hosts.insert(url, host.clone());
        Ok(host)
    }

    /// Returns the pool for an address to which the host `from` has redirected a request.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the redirect would give up TLS, which would expose the
    /// credentials and the data.
    pub(crate) fn redirected(&self, from: &Host, scheme: &str, authority: &str) -> Result<Arc<Host>> {
        if scheme != "https" && from.base.scheme_str() == Some("https") {
            return Err(invalid(format!(
                "{} redirects to {scheme}://{authority}, which would send credentials and data without \
                 encryption: correct the store's address, or set endpoint=http://{authority}",
                self.spec.endpoint
            )));
        }
        self.host(scheme, authority)
    }
}

/// Returns the connector for `store`, and the header that authenticates each request to a proxy.
fn connector(
    spec: &SourceSpec,
    store: &Uri,
    guard: Arc<Guard>,
) -> Result<(HttpsConnector<StoreConnector>, Option<HeaderValue>)> {
    let mut extra = Vec::new();
    if let Some(value) = spec.option("ca_file") {
        let (path, certificates): (_, std::result::Result<Vec<_>, _>) = match value.starts_with(PEM_START) {
            true => ("(sent by a mount)", CertificateDer::pem_slice_iter(value.as_bytes()).collect()),
            false => (value, CertificateDer::pem_file_iter(value).and_then(Iterator::collect)),
        };
        extra = certificates.map_err(|e| invalid(format!("ca_file={path} cannot be read as PEM: {e}")))?;
        if extra.is_empty() {
            return Err(invalid(format!("ca_file={path} contains no certificate")));
        }
    }
    if store.scheme_str() == Some("https") && spec.kind == SourceKind::S3 {
        extra.extend(super::own::aws_authorities()?);
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|e| invalid("TLS cannot be set up".into()).caused_by(e))?;
    let config = if store.scheme_str() == Some("https") {
        let verifier = rustls_platform_verifier::Verifier::new_with_extra_roots(extra, provider).map_err(|e| {
            invalid("no certificate authorities on this machine: install ca-certificates, or set ca_file=".into())
                .caused_by(e)
        })?;
        config.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()
    } else {
        // Plain http never uses this configuration.
        config.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth()
    };
    let (way, auth) = StoreConnector::to(store, guard, request_timeout(spec)?, &proxy::from_env())?;
    Ok((HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1().wrap_connector(way), auth))
}

pub(crate) fn invalid(message: String) -> Error {
    Error::new(Kind::Invalid, message)
}

/// Returns the `timeout` option.
pub(crate) fn request_timeout(spec: &SourceSpec) -> Result<Duration> {
    spec.option("timeout").map_or(Ok(Duration::from_secs(15)), parse_duration)
}

/// Strips the scheme's default port, as HTTP clients do for the Host header that the signature
/// covers.
fn without_default_port(host: &str, scheme: &str) -> String {
    let port = if scheme == "https" { ":443" } else { ":80" };
    host.strip_suffix(port).unwrap_or(host).to_string()
}
