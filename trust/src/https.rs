//! The HTTP/1.1 server for clients outside the cluster, such as S3 programs and Kubernetes.

use axum::Router;
use efc_common::fair::{CallerId, FairShare};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tracing::{error, warn};

/// How long a client may take to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for the first line and the headers of a request. It has room for two encoded paths.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Each connection has buffers. The clients' addresses share this number.
const CONNECTIONS_MAX: u64 = 8192;
/// The delay after a failed `accept`, such as when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves `app` until the future is dropped. Each request has the client's `SocketAddr` as an
/// extension.
///
/// `certificate` is a directory with `tls.crt` and `tls.key`. The files are reread for each
/// connection, because Kubernetes may replace them at any time. `None` means plain HTTP.
pub async fn serve(listener: TcpListener, certificate: Option<&Path>, app: Router) {
    let connections = TaskGroup::new();
    // Close all connections when this future is dropped.
    let _end = connections.token().drop_guard();
    let places = FairShare::new(CONNECTIONS_MAX);
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                warn!(error = %e, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let client = std::net::SocketAddr::new(client.ip().to_canonical(), client.port());
        let Some(place) = places.try_take(CallerId::of(client.ip()), 1) else { continue };
        let config = match certificate.map(server_config).transpose() {
            Ok(config) => config,
            Err(e) => {
                error!(error = %e, "cannot load the TLS certificate; closing the connection");
                continue;
            }
        };
        let app = TowerToHyperService::new(app.clone());
        let service = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(client);
            app.call(request)
        });
        connections.spawn(async move {
            let _place = place;
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).max_header_size(HEAD_BYTES_MAX);
            // A client that disconnects is not a server error.
            _ = stream.set_nodelay(true);
            let Some(config) = config else {
                return drop(server.serve_connection(TokioIo::new(stream), service).await);
            };
            let handshake = TlsAcceptor::from(Arc::new(config)).accept(stream);
            let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await else { return };
            _ = server.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

/// Loads the TLS configuration from `tls.crt` and `tls.key` in `dir`.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the name of the missing or invalid file.
pub fn server_config(dir: &Path) -> Result<ServerConfig> {
    let invalid = |name: &str, e: String| Error::new(Kind::Invalid, format!("{}: {e}", dir.join(name).display()));
    let chain = CertificateDer::pem_file_iter(dir.join("tls.crt")).and_then(Iterator::collect);
    let chain: Vec<_> = chain.map_err(|e| invalid("tls.crt", e.to_string()))?;
    let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).map_err(|e| invalid("tls.key", e.to_string()))?;
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions();
    let config = config.and_then(|config| config.with_no_client_auth().with_single_cert(chain, key));
    config.map_err(|e| invalid("tls.crt", e.to_string()))
}
