//! Where a bucket's requests go: to the endpoint, or to an address that the store redirects to.
//!
//! A redirect applies to one request only, because the store calls it temporary. The request is
//! signed again for the new address. It may not leave HTTPS for plain HTTP, which would expose the
//! session token and the data.

use super::body::RequestBody;
use super::proxy::StoreConnector;
use super::settings::{connector, invalid, request_timeout, without_default_port};
use super::sign::encode_path;
use efc_common::source::SourceSpec;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use http::header::LOCATION;
use http::{HeaderValue, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioTimer;
use moka::sync::Cache;
use percent_encoding::percent_decode_str;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_CONNECTIONS: usize = 128;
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
pub(super) struct Host {
    pooled: Engine,
    /// Opens a connection for each request.
    unpooled: Engine,
    /// The `Proxy-Authorization` header, if an HTTP proxy requires one.
    pub(super) proxy_auth: Option<HeaderValue>,
    /// The scheme, host and port.
    pub(super) base: Uri,
    /// The value of the Host header.
    pub(super) name: HeaderValue,
}

impl Host {
    /// Returns the HTTP client for the current attempt.
    pub(super) fn engine(&self) -> &Engine {
        if AFTER_BREAK.try_with(|after| *after).unwrap_or(false) { &self.unpooled } else { &self.pooled }
    }
}

/// The address of a bucket.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) host: Arc<Host>,
    /// The encoded path that precedes a key. It starts and ends with a slash.
    pub(super) path: String,
}

/// Creates the routes of one bucket. Dropping it closes their connections.
pub(super) struct Router {
    spec: SourceSpec,
    tasks: TaskGroup,
    hosts: Cache<String, Arc<Host>>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Runs hyper's connection tasks in the router's group.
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

impl Router {
    pub(super) fn new(spec: &SourceSpec) -> Router {
        Router { spec: spec.clone(), tasks: TaskGroup::new(), hosts: Cache::new(HOSTS_MAX) }
    }

    /// Returns the pool for `authority`, which is `host[:port]`. This opens no connection.
    pub(super) fn host(&self, scheme: &str, authority: &str) -> Result<Arc<Host>> {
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
        let (connector, proxy_auth) = connector(&self.spec, &base, request_timeout(&self.spec)?)?;
        let mut builder = Client::builder(Spawner(self.tasks.clone()));
        builder.pool_idle_timeout(IDLE_TIMEOUT).pool_timer(TokioTimer::new()).http1_max_buf_size(READ_BUFFER_BYTES);
        let pooled = builder.pool_max_idle_per_host(connections).build(connector.clone());
        let unpooled = builder.pool_max_idle_per_host(0).build(connector);
        let host = Arc::new(Host { pooled, unpooled, proxy_auth, base, name });
        self.hosts.insert(url, host.clone());
        Ok(host)
    }

    /// Returns the route to which `answer` redirects a request for `key` that took the route
    /// `from`. A redirect to anything but that key, such as a login page, is not followed.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Invalid`] if the redirect would give up TLS.
    pub(super) fn redirect<B>(&self, from: &Route, key: &[u8], answer: &Response<B>) -> Result<Option<Route>> {
        let location = answer.headers().get(LOCATION).filter(|_| matches!(answer.status().as_u16(), 302 | 307 | 308));
        let Some(to) = location.and_then(|l| Uri::try_from(l.as_bytes()).ok()) else { return Ok(None) };
        let mut path: Vec<u8> = percent_decode_str(to.path()).collect();
        if key.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        let Some(path) = path.strip_suffix(key).filter(|path| path.ends_with(b"/")) else { return Ok(None) };
        let host = match (to.scheme_str(), to.authority()) {
            (None, None) => from.host.clone(),
            (Some("http"), Some(authority)) if from.host.base.scheme_str() == Some("https") => {
                return Err(invalid(format!(
                    "{} redirects to http://{authority}, which would send credentials and data without \
                     encryption: correct the store's address, or set endpoint=http://{authority}",
                    self.spec.endpoint
                )));
            }
            (Some(scheme @ ("http" | "https")), Some(authority)) => self.host(scheme, authority.as_str())?,
            _ => return Ok(None),
        };
        Ok(Some(Route { host, path: encode_path(path) }))
    }
}
