//! The command line of a gateway, and its life as a process.

use crate::buckets::{BucketSettings, Gateway};
use crate::keys::Keys;
use crate::{s3, webhdfs};
use axum::Router;
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use efc_client::agent::Agent;
use efc_client::master::MasterClient;
use efc_common::cli::{LogArgs, ServiceArgs, report_ready};
use efc_common::error::Context as _;
use efc_common::metrics::{self, counter};
use efc_common::node::Time;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_source::cluster::MountCluster;
use efc_source::options::{master_option, trust_option};
use efc_source::spec::Orchestrator;
use efc_trust::{TrustArgs, https};
use futures::StreamExt;
use futures::stream::{self, Fuse};
use http::StatusCode;
use http::header::{CONNECTION, EXPECT, HeaderValue};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

const HELP: &str = "\
Examples:
  efc gateway --master m1:7480 -o rw
  efc gateway home=nfs://nas/export/home
  efc gateway --master m1:7480 --pki /etc/efc/pki --listen 0.0.0.0:7490 --tls /etc/efc/tls --keys /etc/efc/keys

Each dataset is a bucket, and so is each snapshot, as DATASET.SNAPSHOT. WebHDFS has the same port, and finds a
dataset at webhdfs://HOST:PORT/DATASET.

Without --keys, the gateway makes one key for everything, and prints it once.

The keys file has a line for each client, and may change at any time. `*` stands for all datasets:
  KEY_ID:SECRET read=images,text write=results";
/// How long the requests in flight get after a signal. Kubernetes allows 30 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(25);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_CHECK: Duration = Duration::from_secs(5);

/// The arguments of `efc gateway`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct GatewayArgs {
    /// Serve only these buckets, each from a URL or from dataset://NAME[@SNAPSHOT] (default: all
    /// datasets)
    #[arg(value_name = "BUCKET=SOURCE", value_parser = named_source)]
    buckets: Vec<(String, String)>,
    /// Addresses of the cluster's masters. Without them, the gateway starts a cache of its own
    #[arg(long, env = "EFC_MASTER", value_name = "HOST:PORT,...")]
    master: Option<String>,
    /// The address for both protocols. Any but a loopback address needs --tls and --keys
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7490")]
    listen: SocketAddr,
    /// A host name of the gateway. Clients can then put the bucket before it, as in BUCKET.NAME
    #[arg(long, value_name = "NAME")]
    domain: Vec<String>,
    /// A directory with the server's tls.crt and tls.key
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Send keys and data over the network without encryption
    #[arg(long, conflicts_with = "tls")]
    no_tls: bool,
    /// A file with the clients' access keys and their datasets
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Let everybody who reaches the address use all datasets
    #[arg(long, conflicts_with = "keys")]
    anonymous: bool,
    /// Mount options for each dataset, such as rw, memory=SIZE or staging=DIR (see `efc mount
    /// --help`)
    #[arg(short = 'o', long = "option", value_name = "OPTION[=VALUE],...")]
    options: Vec<String>,
    /// Serve /metrics on this address
    #[arg(long, value_name = "ADDR")]
    http: Option<SocketAddr>,
    #[command(flatten)]
    trust: TrustArgs,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

fn named_source(text: &str) -> std::result::Result<(String, String), String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
    };
    let found = text.split_once('=').filter(|(name, url)| is_name(name) && url.contains("://"));
    found
        .map(|(name, url)| (name.into(), url.into()))
        .ok_or("write NAME=URL with a name of a-z, 0-9 and -, such as home=nfs://nas/home".into())
}

/// Awaits `answer`, and then discards the rest of the request's body. Closing the connection
/// instead would show a client that is still sending a reset, and not the reason for its refusal.
async fn with_drained_body<F: Future<Output = Response>>(
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    if request.body().is_end_stream() {
        return answer(request).await;
    }
    let (head, body) = request.into_parts();
    // A client that has sent `Expect` sends its body only after the first read.
    let body = Arc::new(Mutex::new((body.into_data_stream().fuse(), !head.headers.contains_key(EXPECT))));
    let shared = |body: Arc<Mutex<(Fuse<BodyDataStream>, bool)>>| {
        stream::poll_fn(move |cx| {
            let (pieces, is_coming) = &mut *body.lock();
            *is_coming = true;
            pieces.poll_next_unpin(cx)
        })
    };
    let mut response = answer(Request::from_parts(head, Body::from_stream(shared(body.clone())))).await;
    let is_coming = body.lock().1;
    if is_coming {
        tokio::spawn(timeout(DISCARD_TIMEOUT, shared(body).count()));
    } else {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl GatewayArgs {
    /// Serves until SIGTERM or SIGINT.
    ///
    /// # Errors
    /// Fails if an option is invalid, or if the address or a named source cannot be opened.
    pub fn run(mut self, orchestrator: &'static dyn Orchestrator) -> Result<()> {
        self.check()?;
        // The library logs every refusal as an error, and signatures at the debug level.
        self.log.log_level.push_str(",s3s=off");
        self.log.install()?;
        // The arenas must be limited before the runtime starts, and the budget is not known yet.
        efc_common::alloc::tune_for(u64::MAX);
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let outcome = runtime.block_on(self.serve(orchestrator));
        runtime.shutdown_background();
        outcome
    }

    fn check(&self) -> Result<()> {
        let is_public = !self.listen.ip().is_loopback();
        let mistake = if is_public && self.tls.is_none() && !self.no_tls {
            format!("{} can be reached from the network; pass --tls DIR, or --no-tls", self.listen)
        } else if is_public && self.keys.is_none() && !self.anonymous {
            format!("{} can be reached from the network; pass --keys FILE, or --anonymous", self.listen)
        } else if self.master.is_none() && self.buckets.is_empty() {
            "there is nothing to serve; pass --master HOST:PORT for its datasets, or name sources as BUCKET=URL".into()
        } else {
            return self.tls.as_deref().map(https::server_config).transpose().map(drop);
        };
        Err(Error::new(Kind::Invalid, mistake))
    }

    async fn start(&self, address: SocketAddr, orchestrator: &'static dyn Orchestrator) -> Result<Arc<Gateway>> {
        let mut options = self.options.clone();
        options.extend(self.master.as_deref().map(master_option).into_iter().chain(trust_option(&self.trust)));
        let settings = BucketSettings {
            options,
            log: self.log.clone(),
            orchestrator,
            label: format!("/gateway:{}", address.port()),
        };
        let spec = settings.spec(
            self.buckets.first().map_or("dataset://any", |(_, url)| url.split('@').next().unwrap_or(url)),
            true,
        )?;
        let options = &spec.options;
        if options.writeback || options.erofs || options.subpath.is_some() {
            return Err(Error::new(Kind::Invalid, "a gateway takes none of the options writeback, erofs and subpath"));
        }
        efc_source::review::check_sizes(options)?;
        efc_common::alloc::tune_for(options.memory_bytes);
        let keys = match &self.keys {
            Some(file) => Keys::from_file(file)?,
            None if self.anonymous => Keys::Anonymous,
            None => Keys::make(),
        };
        let cluster =
            MountCluster::start(options, Path::new(&settings.label), &self.log.log_level, None, None, Arc::default())
                .await?;
        let master = MasterClient::new(cluster.masters.clone(), &cluster.trust)?;
        let named = self.buckets.iter().cloned().collect();
        let gateway = Arc::new(Gateway {
            settings,
            keys,
            named,
            cluster,
            master,
            started: Time::now(),
            open: Default::default(),
            clients: Default::default(),
        });
        for (name, url) in &self.buckets {
            gateway.open(name).await.context(format!("cannot open {url}"))?;
        }
        Ok(gateway)
    }

    fn router(&self, gateway: &Arc<Gateway>, stopping: TaskGroup) -> Router {
        let gateway = gateway.clone();
        let s3 = s3::service(gateway.clone(), &self.domain);
        let is_tls = self.tls.is_some();
        let answer = move |request: Request| async move {
            let is_hdfs = request.uri().path().starts_with(webhdfs::PREFIX);
            // A change must not stop halfway because its client has gone.
            let work = tokio::spawn(with_drained_body(request, move |request| async move {
                match is_hdfs {
                    true => webhdfs::answer(&gateway, request, is_tls).await,
                    false => s3::answer(&s3, request).await.map(Body::new),
                }
            }));
            let mut response: Response =
                work.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response());
            let protocol = if is_hdfs { "webhdfs" } else { "s3" };
            let status = response.status();
            counter!("efc_gateway_requests_total", "protocol" => protocol, "status" => status.as_str().to_string())
                .increment(1);
            response.headers_mut().insert(efc_backend::object::GATEWAY_HEADER, HeaderValue::from_static("1"));
            if stopping.is_stopped() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        };
        Router::new().route("/_ready", get(|| async { "ok\n" })).fallback(answer)
    }

    async fn serve(self, orchestrator: &'static dyn Orchestrator) -> Result<()> {
        let mut parent = self.service.watch_parent()?;
        let exposition = metrics::install()?;
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
        let bind = |address: SocketAddr| async move {
            efc_common::net::listen(&address.to_string())
                .await
                .map_err(Error::from)
                .context(format!("cannot listen on {address}"))
        };
        let listener = bind(self.listen).await?;
        let tasks = TaskGroup::new();
        let address = listener.local_addr()?;
        let gateway = self.start(address, orchestrator).await?;
        let mut addresses = serde_json::json!({ "listen": address });
        if let Some((id, secret)) = gateway.keys.made() {
            addresses["key_id"] = id.into();
            addresses["secret"] = secret.into();
        }
        if let Some(http) = self.http {
            let trust = self.trust.load()?;
            let group = tasks.clone();
            trust.check_listener(http)?;
            let listener = bind(http).await?;
            let app = Router::new().route("/metrics", get(move || async move { exposition.render() }));
            addresses["http"] = listener.local_addr()?.to_string().into();
            tasks.spawn(async move { drop(efc_trust::http::serve(app, listener, &trust, Vec::new(), &group).await) });
        }
        let agent = Agent::start(gateway.master.clone(), gateway.reporter(), gateway.clone(), &tasks);
        tasks.spawn(efc_common::alloc::keep_trimmed());
        report_ready(&addresses);
        tracing::info!(%address, "serving S3 and WebHDFS");
        let life = async {
            loop {
                tokio::select! {
                    _ = term.recv() => break,
                    _ = int.recv() => break,
                    () = parent.exited() => break,
                    () = sleep(IDLE_CHECK) => gateway.close_unused(true).await,
                };
            }
            tasks.cancel();
            let drain = async {
                _ = timeout(IDLE_CHECK, agent.report(true)).await;
                while !gateway.close_unused(false).await {
                    sleep(IDLE_CHECK / 50).await;
                }
            };
            timeout(DRAIN_TIMEOUT, drain)
                .await
                .unwrap_or_else(|_| tracing::warn!("breaking off the remaining requests"));
        };
        tokio::select! {
            () = https::serve(listener, self.tls.as_deref(), self.router(&gateway, tasks.clone())) => {}
            () = life => {}
        }
        gateway.cluster.stop().await;
        Ok(())
    }
}
