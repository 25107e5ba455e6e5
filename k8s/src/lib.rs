//! The CSI driver `csi.efc.io`, which provides EFC mounts as Kubernetes volumes.
//!
//! ```text
//! controller   creates a directory for each claim (dynamic provisioning)
//! node         serves kubelet's calls to publish, unpublish and measure volumes
//! guard        keeps pods and nodes until their pending changes are stored
//! volume       turns a volume's attributes, secrets and access mode into mount options
//! attributes   names the attributes of volumes and the parameters of classes
//! pod          reads what kubelet says about a volume's pod
//! keys         keeps the access keys that mounts read, and renews them
//! identity     exchanges a pod's token for the keys of a cloud role
//! access       checks that a pod may mount the dataset of its inline volume
//! alibaba      translates volumes that were written for Alibaba Cloud's drivers
//! certificate  provides the certificate that a node's mounts present to the cluster
//! profile      chooses mount options for training, serving and checkpoints
//! register     registers the driver with kubelet
//! inject       is the admission webhook that adds sidecars to pods
//! place        keeps the masters' pods on the nodes that have their state
//! fluid        runs EFC as a runtime of Fluid, a dataset orchestrator
//! api          is a client for the Kubernetes API
//! ```
//! The driver can be restarted at any time. It finds existing mounts in `/proc/self/mountinfo`, and
//! `efc supervisor` ([`efc_fuse::supervisor::node`]) keeps them alive.
//!
//! All volumes on a node with the same source and options share one mount ([`efc_fuse::shared`]).
//! Each pod gets a bind mount of a directory in it. `keys` limits this for volumes with a key.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod access;
mod alibaba;
pub mod api;
pub mod attributes;
mod certificate;
mod controller;
mod fluid;
mod guard;
mod identity;
mod inject;
mod keys;
mod node;
mod place;
mod pod;
mod profile;
mod register;
mod untrusted;
mod volume;
mod zone;

pub use fluid::{Fluid, FluidCommand, masters_of_pod};
pub use inject::InjectArgs;
pub use place::PlaceArgs;

use clap::{Args, Subcommand};
use controller::ControllerService;
use efc_common::cli::LogArgs;
use efc_common::{Error, Kind, Result};
use efc_fuse::control::SocketFile;
use efc_fuse::process::stop_signal;
use efc_proto::csi::controller_server::ControllerServer;
use efc_proto::csi::identity_client::IdentityClient;
use efc_proto::csi::identity_server::{Identity, IdentityServer};
use efc_proto::csi::node_server::NodeServer;
use efc_proto::csi::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use efc_proto::csi::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    PluginCapability, ProbeRequest, ProbeResponse,
};
use efc_trust::TrustArgs;
use futures::{Stream, stream};
use guard::{Charge, Guard, WatchPaths};
use node::NodeService;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};
use tracing::{info, warn};

/// The driver name that PersistentVolumes and StorageClasses refer to.
pub const DRIVER: &str = "csi.efc.io";

/// The subcommands of `efc csi`.
#[derive(Debug, Subcommand)]
pub enum CsiCommand {
    /// Serve kubelet on this node
    #[command(after_help = "Example:\n  efc csi node --node n1 --endpoint \
            /var/lib/kubelet/plugins/csi.efc.io/csi.sock \\\n    --registration \
            /var/lib/kubelet/plugins_registry --supervisor /run/efc/supervisor.sock")]
    Node(NodeArgs),
    /// Create volumes for claims (runs alongside csi-provisioner and csi-resizer)
    #[command(
        after_help = "Example: efc csi controller --endpoint /csi/csi.sock --master efc-master-0.efc-master:7480"
    )]
    Controller(ControllerArgs),
    /// Check that a driver answers, as a liveness probe does
    #[command(after_help = "Example: efc csi probe --endpoint /csi/csi.sock")]
    Probe {
        /// The driver's Unix socket
        #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
        endpoint: String,
    },
}

async fn probe(endpoint: &str) -> Result<()> {
    let silent = || Error::new(Kind::Unavailable, "the driver does not answer").with("endpoint", endpoint);
    let url = format!("unix:{}", endpoint.strip_prefix("unix://").unwrap_or(endpoint));
    let channel = tonic::transport::Endpoint::from_shared(url).map_err(|e| silent().caused_by(e))?.connect_lazy();
    IdentityClient::new(channel).probe(ProbeRequest {}).await.map(drop).map_err(|e| silent().caused_by(e))
}

impl CsiCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// Fails if the driver cannot start or its server fails.
    pub fn run(self) -> Result<()> {
        if let CsiCommand::Node(NodeArgs { log, .. }) | CsiCommand::Controller(ControllerArgs { log, .. }) = &self {
            log.install()?;
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_name("efc-csi").build()?;
        runtime.block_on(async {
            match self {
                CsiCommand::Node(args) => serve_node(args).await,
                CsiCommand::Controller(args) => serve_controller(args).await,
                CsiCommand::Probe { endpoint } => probe(&endpoint).await,
            }
        })
    }
}

/// Arguments of `efc csi node`.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The Unix socket that kubelet connects to, as a path on the host
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
    endpoint: String,
    /// Name of this node in Kubernetes
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    node: String,
    /// Kubelet's plugins_registry directory; if omitted, an external registrar is needed
    #[arg(long, value_name = "DIR")]
    registration: Option<PathBuf>,
    /// Socket of the service that keeps the mounts of this node (`efc supervisor`)
    #[arg(long, value_name = "SOCKET", default_value = "/run/efc/supervisor.sock")]
    supervisor: PathBuf,
    /// Masters to use for volumes that do not specify their own
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', env = "EFC_MASTER")]
    master: Vec<String>,
    /// The certificate that mounts present to masters and workers. They get a copy, because they
    /// outlive this container
    #[command(flatten)]
    trust: TrustArgs,
    /// Sources that any pod may mount as an inline volume without a key, with all below them
    #[arg(long, value_name = "URL[ endpoint=URL]", value_delimiter = ',', env = "EFC_INLINE_SOURCES")]
    #[arg(value_parser = untrusted::OpenSource::parse)]
    inline_sources: Vec<untrusted::OpenSource>,
    /// Memory limit for all processes of a mount combined, such as 4GiB
    #[arg(long, value_name = "SIZE")]
    memory_limit: Option<String>,
    #[command(flatten)]
    log: LogArgs,
}

/// Arguments of `efc csi controller`.
#[derive(Debug, Args)]
pub struct ControllerArgs {
    /// The Unix socket that csi-provisioner and csi-resizer connect to
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
    endpoint: String,
    /// Masters that track the volumes
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', env = "EFC_MASTER", required = true)]
    master: Vec<String>,
    #[command(flatten)]
    trust: TrustArgs,
    /// Memory limit per mount on the nodes, used by StorageClasses with a profile
    #[arg(long, value_name = "SIZE")]
    memory_limit: Option<String>,
    #[command(flatten)]
    log: LogArgs,
}

async fn serve_controller(args: ControllerArgs) -> Result<()> {
    let endpoint = socket_of(&args.endpoint);
    let server = Server::builder()
        .add_service(IdentityServer::new(Plugin { is_controller: true }))
        .add_service(ControllerServer::new(ControllerService::new(&args)?))
        .serve_with_incoming_shutdown(listen(&endpoint)?, stop_signal()?);
    info!(endpoint = %endpoint.display(), "the controller is serving");
    server.await.map_err(server_error)
}

fn server_error(e: tonic::transport::Error) -> Error {
    Error::new(Kind::Io, "the driver's gRPC server failed").caused_by(e)
}

fn socket_of(endpoint: &str) -> PathBuf {
    endpoint.strip_prefix("unix://").unwrap_or(endpoint).into()
}

async fn serve_node(args: NodeArgs) -> Result<()> {
    efc_fuse::dirs::close_to_other_users()?;
    let endpoint = socket_of(&args.endpoint);
    let registration = args.registration.clone();
    let secret = args.trust.pki.as_deref().map(certificate::copy).transpose()?;
    let node_id = args.node.clone();
    let incoming = listen(&endpoint)?;
    let api = api::Api::in_cluster().inspect_err(|e| warn!(error = %e, "Kubernetes will not know of pending uploads"));
    let guard = Arc::new(Guard::new(Charge::Driver, &node_id, api.ok()));
    let server = Server::builder()
        .add_service(IdentityServer::new(Plugin { is_controller: false }))
        .add_service(NodeServer::new(NodeService::new(args, guard.clone())))
        .serve_with_incoming_shutdown(incoming, stop_signal()?);
    info!(endpoint = %endpoint.display(), node_id, "the driver is serving");
    let register = async {
        match registration {
            Some(dir) => register::serve(&dir, &endpoint).await,
            None => futures::future::pending().await,
        }
    };
    if let Some(secret) = secret {
        tokio::spawn(certificate::keep_copying(secret));
    }
    tokio::select! {
        served = server => served.map_err(server_error),
        refused = register => refused,
        () = guard.run(WatchPaths { table: "/proc/self/mountinfo", runs: None }) => Ok(()),
    }
}

/// Runs a controller until SIGTERM or SIGINT.
fn run_until_stopped(work: impl Future) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let stopped = stop_signal()?;
        tokio::select! {
            _ = work => Ok(()),
            () = stopped => Ok(()),
        }
    })
}

/// Listens at `socket`, replacing any existing socket file.
fn listen(socket: &Path) -> Result<impl Stream<Item = std::io::Result<UnixStream>>> {
    let with = |e: std::io::Error| Error::from(e).with("socket", socket.display());
    if let Some(dir) = socket.parent() {
        fs_err::create_dir_all(dir).map_err(with)?;
    }
    match fs_err::remove_file(socket) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(with(e)),
        _ => {}
    }
    let listener = UnixListener::bind(socket).map_err(with)?;
    // Remove the socket on exit, because kubelet considers a driver registered for as long as the
    // socket file exists.
    let file = SocketFile::new(socket).map_err(with)?;
    let accept = async |(listener, file): (UnixListener, SocketFile)| {
        Some((listener.accept().await.map(|(stream, _)| stream), (listener, file)))
    };
    Ok(stream::unfold((listener, file), accept))
}

/// Converts an error into a CSI status. After `UNAVAILABLE`, `ABORTED` or `DEADLINE_EXCEEDED`,
/// kubelet assumes that the operation may still be running. After the other codes used here, it
/// assumes that the operation has failed.
fn status(e: &Error) -> Status {
    let code = match e.kind() {
        Kind::Invalid => Code::InvalidArgument,
        Kind::NotFound | Kind::NotADirectory => Code::NotFound,
        Kind::PermissionDenied => Code::PermissionDenied,
        Kind::Unavailable => Code::Unavailable,
        Kind::Timeout => Code::DeadlineExceeded,
        Kind::AlreadyExists => Code::AlreadyExists,
        Kind::Busy => Code::Aborted,
        Kind::Unsupported => Code::FailedPrecondition,
        Kind::OutOfRange => Code::OutOfRange,
        _ => Code::Internal,
    };
    // Kubernetes merges repeated errors into one event only if their texts are equal.
    Status::new(code, e.summary())
}

/// Returns `value`, or an error if this required field is empty.
fn required<'a>(name: &str, value: &'a str) -> std::result::Result<&'a str, Status> {
    if value.is_empty() { Err(Status::invalid_argument(format!("{name} is missing"))) } else { Ok(value) }
}

/// The keys (volume names or target paths) that have an operation in flight.
struct InFlight<K>(Arc<Mutex<HashSet<K>>>);

impl<K> Default for InFlight<K> {
    fn default() -> Self {
        InFlight(Arc::default())
    }
}

/// Marks a key as busy until it is dropped.
struct InFlightGuard<K: Eq + Hash>(Arc<Mutex<HashSet<K>>>, K);

impl<K: Eq + Hash> Drop for InFlightGuard<K> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl<K: Eq + Hash + Clone + Debug + Send + 'static> InFlight<K> {
    /// Runs `work`, or fails with `ABORTED` if another operation on `key` is in flight.
    ///
    /// If `deadline` passes, the call fails but the work continues, so a retry will find it done.
    async fn run<T: Send + 'static>(
        &self,
        key: K,
        deadline: Duration,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> std::result::Result<T, Status> {
        if !self.0.lock().insert(key.clone()) {
            return Err(Status::aborted(format!("an operation on {key:?} is already in progress")));
        }
        let guard = InFlightGuard(self.0.clone(), key);
        let work = tokio::spawn(async move {
            let _guard = guard;
            work.await
        });
        match tokio::time::timeout(deadline, work).await {
            Ok(Ok(done)) => done.map_err(|e| status(&e)),
            Ok(Err(e)) => Err(Status::internal(format!("the driver failed: {e}"))),
            Err(_) => Err(Status::deadline_exceeded("the call timed out; the operation continues in the background")),
        }
    }
}

struct Plugin {
    is_controller: bool,
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> std::result::Result<Response<GetPluginInfoResponse>, Status> {
        let version = env!("CARGO_PKG_VERSION").into();
        Ok(Response::new(GetPluginInfoResponse { name: DRIVER.into(), vendor_version: version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> std::result::Result<Response<GetPluginCapabilitiesResponse>, Status> {
        let all = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        let capabilities = if self.is_controller { Vec::from(all) } else { Vec::new() };
        let capabilities = capabilities.into_iter().map(|t| PluginCapability { r#type: Some(t) }).collect();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> std::result::Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}
