//! The `efc master` command. It parses the arguments, starts a master, reports when it is
//! ready, and stops it on a signal.

use crate::Master;
use crate::dashboard::Prices;
use clap::Args;
use efc_common::cli::{LogArgs, ServiceArgs, report_ready, set_process_name};
use efc_common::{Result, metrics, units};
use efc_trust::TrustArgs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// A warning is logged if there is still no leader this long after startup.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(15);

const EXAMPLES: &str = "\
Examples:
  One master, for tests or a single machine:
    efc master --node-id 1 --data-dir /var/lib/efc/master

  Three masters, with the same --peers on each. The one with the lowest id forms the group once all three answer:
    efc master --node-id 1 --listen 0.0.0.0:7480 --data-dir /var/lib/efc/master --pki /etc/efc/pki \\
               --peers 1=m1:7480,2=m2:7480,3=m3:7480

  Another master for a running group, or one that lost its disk (an empty data directory is filled by the others):
    efc master --node-id 4 --listen 0.0.0.0:7480 --advertise m4:7480 --data-dir /var/lib/efc/master --pki /etc/efc/pki \\
               --join m1:7480,m2:7480

Once the master is ready and a leader is elected, it prints one line of JSON: {\"grpc\":\"host:port\",\"http\":\"host:port\"}.
SIGTERM and SIGINT stop it cleanly. It may also be killed at any time without losing acknowledged changes.";

/// Arguments of `efc master`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct MasterArgs {
    /// Id of this master in its group, from 1; permanently tied to the data directory
    #[arg(long, env = "EFC_NODE_ID")]
    pub(crate) node_id: u64,
    /// gRPC listen address; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7480")]
    pub(crate) listen: String,
    /// Address at which others reach this master [default: its entry in --peers, else the listen
    /// address]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// Directory for this master's state; needs little space but reliable fsync
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// HTTP listen address for the dashboard, /metrics, /healthz and /status; port 0 picks a free
    /// port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    pub(crate) http: String,
    /// Accept change notifications from OSS, S3, SNS or EventBridge at POST /events if they carry
    /// this token (`Authorization: Bearer WORD` or `?token=WORD`)
    #[arg(long, value_name = "WORD", env = "EFC_EVENTS_TOKEN", hide_env_values = true)]
    pub(crate) events_token: Option<String>,
    /// All masters of a new group, the same list on each: 1=host:port,2=host:port,3=host:port
    #[arg(long, value_name = "ID=HOST:PORT", value_delimiter = ',', value_parser = parse_peer, conflicts_with = "join")]
    pub(crate) peers: Vec<(u64, String)>,
    /// Join a running group through any of these masters
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Remove a worker from the ring after this long without a heartbeat
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub(crate) worker_expire: Duration,
    /// Expire a session without leases (such as a tenant's) after this long without a renewal
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub(crate) session_expire: Duration,
    /// Expire a session with leases after this long without a renewal; must match on all masters
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub(crate) lease: Duration,
    /// Time between the leader's heartbeats; should exceed the time of an fsync
    #[arg(long, value_name = "TIME", default_value = "300ms", value_parser = parse_raft_time)]
    pub(crate) heartbeat: Duration,
    /// Time without a leader before an election starts (plus up to a third)
    #[arg(long, value_name = "TIME", default_value = "1500ms", value_parser = parse_raft_time)]
    pub(crate) election: Duration,
    /// Log entries between snapshots (older entries are discarded), for tests
    #[arg(long, hide = true, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) snapshot_logs: u64,
    #[command(flatten)]
    pub(crate) prices: Prices,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    /// Directory created by `efc pki init`; lets this master issue certificates (see `efc token`)
    #[arg(long, value_name = "DIR", env = "EFC_AUTHORITY")]
    pub(crate) authority: Option<PathBuf>,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    log: LogArgs,
}

fn parse_peer(text: &str) -> std::result::Result<(u64, String), String> {
    let bad = || format!("`{text}` is not ID=HOST:PORT, for example 1=m1:7480");
    let (id, addr) = text.split_once('=').ok_or_else(bad)?;
    let id = id.trim().parse().ok().filter(|i| *i > 0).ok_or_else(bad)?;
    let port = addr.rsplit_once(':').and_then(|(h, p)| p.parse::<u16>().ok().filter(|p| *p > 0 && !h.is_empty()));
    port.map(|_| (id, addr.trim().to_string())).ok_or_else(bad)
}

fn parse_duration(text: &str) -> std::result::Result<Duration, String> {
    match units::parse_duration(text) {
        Ok(d) if d >= Duration::from_millis(100) => Ok(d),
        Ok(_) => Err("must be at least 100ms".into()),
        Err(e) => Err(e.to_string()),
    }
}

fn parse_raft_time(text: &str) -> std::result::Result<Duration, String> {
    let time = units::parse_duration(text).map_err(|e| e.to_string())?;
    (10..=600_000).contains(&time.as_millis()).then_some(time).ok_or_else(|| "must be from 10ms to 10m".into())
}

async fn serve(args: MasterArgs) -> Result<()> {
    let mut parent = args.service.watch_parent()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let exposition = metrics::install()?;
    tokio::spawn(efc_common::alloc::keep_trimmed());
    let master = Master::start(&args, Arc::new(move || exposition.render())).await?;
    let grpc = master.node.advertise();
    let http = master.http.to_string();
    tracing::info!(node = args.node_id, grpc, http, "listening");

    let work = async {
        tokio::select! {
            r = master.ready() => r?,
            () = tokio::time::sleep(NO_LEADER_WARNING_DELAY) => {
                tracing::warn!("no leader yet; check that a majority of the masters is running and that this \
                    master is still a member");
                master.ready().await?;
            }
        }
        report_ready(&serde_json::json!({"grpc": grpc, "http": http}));
        tracing::info!("ready");
        std::future::pending::<Result<&'static str>>().await
    };
    let result = tokio::select! {
        r = work => r,
        e = master.failed() => Err(e),
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
        () = parent.exited() => Ok("the parent process has exited"),
    };
    match &result {
        Ok(why) => tracing::info!(why, "stopping"),
        Err(e) => tracing::error!(error = %e, "stopping"),
    }
    master.stop().await;
    result.map(|_| ())
}

/// Runs a master until it receives a signal or its watched parent exits.
///
/// # Errors
/// [`Kind::Invalid`] for conflicting arguments, or any error that prevents the master from serving.
pub fn run(mut args: MasterArgs) -> Result<()> {
    efc_common::alloc::tune(4 << 20, 8 << 20);
    // openraft is verbose and repeats our own log, so silence it unless the filter mentions it.
    if !args.log.log_level.contains("openraft") {
        args.log.log_level.push_str(",openraft=off");
    }
    set_process_name(c"efc-master");
    args.log.install()?;
    let raft = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    crate::raft::RAFT_RUNTIME.get_or_init(|| raft.handle().clone());
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(serve(args))
}
