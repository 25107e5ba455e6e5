//! Registers the CSI driver with kubelet.
//!
//! Kubelet discovers a socket in its `plugins_registry` directory, queries it for the driver's name
//! and endpoint, and then connects to that endpoint.
//!
//! Most drivers use a separate registrar container for this. EFC's driver registers itself, which
//! needs a workaround. Kubelet sends the percent-encoded socket path as `:authority`, and an HTTP/2
//! server rejects `%` in a host name. However, `%` is allowed in the userinfo part (RFC 3986,
//! section 3.2.1), and kubelet does not encode `@`. An `@` in the socket's name turns the encoded
//! directories before it into userinfo, which makes the authority valid.

use crate::{DRIVER, listen};
use efc_common::{Error, Kind, Result};
use efc_proto::kubelet::registration_server::{Registration, RegistrationServer};
use efc_proto::kubelet::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use std::path::Path;
use tokio::sync::mpsc;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tracing::info;

/// Serves a registration socket in `dir` that points kubelet to `endpoint`.
///
/// # Errors
/// Fails if the socket cannot be served or kubelet rejects the driver.
pub(crate) async fn serve(dir: &Path, endpoint: &Path) -> Result<()> {
    let socket = dir.join(format!("efc@{DRIVER}-reg.sock"));
    let (refused, mut refusals) = mpsc::unbounded_channel();
    let registrar = Registrar { endpoint: endpoint.display().to_string(), refused };
    let server = Server::builder().add_service(RegistrationServer::new(registrar));
    tokio::select! {
        served = server.serve_with_incoming(listen(&socket)?) => {
            served.map_err(|e| Error::new(Kind::Io, "kubelet cannot register the driver").caused_by(e))
        }
        Some(why) = refusals.recv() => {
            Err(Error::new(Kind::Unsupported, format!("kubelet refused the driver: {why}")))
        }
    }
}

struct Registrar {
    endpoint: String,
    refused: mpsc::UnboundedSender<String>,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> std::result::Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".into(),
            name: DRIVER.into(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> std::result::Result<Response<RegistrationStatusResponse>, Status> {
        let status = request.into_inner();
        if status.plugin_registered {
            info!("kubelet has registered the driver");
        } else {
            // This makes the driver exit, so that Kubernetes restarts it.
            let _ = self.refused.send(status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
