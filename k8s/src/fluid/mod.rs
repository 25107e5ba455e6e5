//! `efc fluid`: the commands that run in the Pods of Fluid, a dataset orchestrator for Kubernetes.
//!
//! EFC supports three kinds of Fluid runtime: CacheRuntime, ThinRuntime and EFCRuntime.
//!
//! ```text
//! run          starts the master, worker or client that the Pod's environment selects
//! count        counts the files and bytes in the sources
//! summary      reports the statistics that `kubectl get dataset` shows
//! columns      writes those statistics to the Kubernetes API for a ThinRuntime
//! load         runs a DataLoad, which warms up the cache
//! operator     issues certificates, and keeps the masters on the nodes that have their state
//! efc_runtime  implements the EFCRuntime, which passes arguments instead of an environment
//! ```
//! Fluid mounts a configuration file (`config`) into every Pod, and replaces it when the
//! Dataset changes. It runs `mount-ufs` and `report-summary` in the first master's Pod. Both
//! commands print one JSON object to stdout.

mod certificates;
mod columns;
mod completion;
mod config;
mod count;
mod courier;
mod efc_runtime;
mod load;
mod operator;
mod run;
mod summary;

pub use config::Fluid;

use crate::api::Api;
use crate::guard::{Charge, Guard, WatchPaths};
use crate::run_until_stopped;
use clap::Subcommand;
use config::{Component, RuntimeConfig};
use efc_client::cluster::ClusterView;
use efc_client::master::MasterClient;
use efc_common::cli::LogArgs;
use efc_common::{Result, log};
use efc_fuse::supervisor::container::clear_mounts;
use efc_trust::TrustArgs;
use std::path::PathBuf;

/// Port of the masters in their Pods.
const MASTER_PORT: u16 = 7480;
/// The environment variable in which Fluid passes the path of the configuration.
const CONFIG_PATH_VARIABLE: &str = "FLUID_RUNTIME_CONFIG_PATH";
/// The default paths of the configuration: one for a CacheRuntime, then two for different
/// generations of ThinRuntime.
const CONFIG_PATHS: [&str; 3] =
    ["/etc/fluid/config/runtime.json", "/etc/fluid/config/config.json", "/etc/fluid/config.json"];

/// The subcommands of `efc fluid`.
#[derive(Debug, Subcommand)]
pub enum FluidCommand {
    /// Run this Pod's component of a CacheRuntime or ThinRuntime
    #[command(after_help = "Example (container of a CacheRuntimeClass):\n  args: [fluid, run]")]
    Run,
    /// Report which sources can be mounted (mountUFS of a CacheRuntimeClass)
    #[command(after_help = "Example: efc fluid mount-ufs")]
    MountUfs,
    /// Report how much is cached (reportSummary of a CacheRuntimeClass)
    #[command(after_help = "Example: efc fluid report-summary")]
    ReportSummary,
    /// Fill the cache (DataLoad of a CacheRuntimeClass)
    #[command(after_help = "Example: FLUID_DATALOAD_DATA_PATH=/train:/test efc fluid dataload")]
    Dataload,
    /// Pass a certificate to the DataLoad in this Pod (started by the operator)
    #[command(hide = true, after_help = "Example (ephemeral container):\n  args: [fluid, courier]")]
    Courier,
    /// Remove the mounts that dead clients leave on this node
    ///
    /// Runs until it is stopped, as the second container of a CacheRuntime's client.
    #[command(after_help = "Example: efc fluid clear-mounts /runtime-mnt")]
    ClearMounts {
        /// Only remove mounts under this directory
        #[arg(value_name = "DIRECTORY")]
        top: PathBuf,
    },
    /// Issue the runtimes' certificates, and keep their masters on the nodes with their state
    #[command(after_help = "Example (Deployment in k8s/fluid/operator.yaml):\n  args: [fluid, operate]")]
    Operate,
    /// Keep pods and this node until the clients have uploaded their files
    #[command(after_help = "Example: efc fluid guard --node n1 --sessions /runtime-mnt/efc-sock")]
    Guard {
        /// Name of this node in Kubernetes
        #[arg(long, value_name = "NAME", env = "NODE_NAME")]
        node: String,
        /// The directory that the clients of EFCRuntimes share
        #[arg(long, value_name = "DIR")]
        sessions: Option<PathBuf>,
    },
    /// Run a component of an EFCRuntime (linked as /entrypoint.sh in the image)
    #[command(
        after_help = "Example: /entrypoint.sh fuse fs1.cn-hangzhou.nas.aliyuncs.com:/ /efc/efc-fuse readahead=64MiB"
    )]
    Entrypoint {
        /// The verb and arguments that Fluid passes
        #[arg(value_name = "VERB", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
}

impl FluidCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the command's error.
    pub fn run(self) -> Result<()> {
        if matches!(self, FluidCommand::ClearMounts { .. } | FluidCommand::Operate | FluidCommand::Guard { .. }) {
            log::install("info", log::Format::Text, None)?;
        }
        match self {
            FluidCommand::Entrypoint { words } => efc_runtime::run(&words),
            FluidCommand::ClearMounts { top } => clear_mounts(&top),
            FluidCommand::Operate => {
                let api = Api::in_cluster()?;
                run_until_stopped(futures::future::join(operator::operate(&api), Charge::Fluid.sweep(&api)))
            }
            FluidCommand::Guard { node, sessions } => {
                let guard = Guard::new(Charge::Fluid, &node, Some(Api::in_cluster()?));
                run_until_stopped(guard.run(WatchPaths { table: "/proc/1/mountinfo", runs: sessions }))
            }
            FluidCommand::Run => run::run(&config_path(), &RuntimeConfig::read(&config_path())?),
            FluidCommand::MountUfs => run_entry(summary::report_reachable),
            FluidCommand::ReportSummary => run_entry(summary::report),
            FluidCommand::Dataload => run_entry(load::load),
            FluidCommand::Courier => block_on(courier::deliver()),
        }
    }
}

/// Runs one of the short commands that Fluid starts for a CacheRuntime.
fn run_entry(entry: impl AsyncFnOnce(&RuntimeConfig) -> Result<()>) -> Result<()> {
    let config = RuntimeConfig::read(&config_path())?;
    block_on(entry(&config))
}

fn block_on(work: impl Future<Output = Result<()>>) -> Result<()> {
    let filter = std::env::var(LogArgs::VARIABLE).unwrap_or_else(|_| "warn".into());
    log::install(&filter, log::Format::Text, None)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let done = runtime.block_on(work);
    // An unresponsive source must not prevent the process from exiting.
    runtime.shutdown_background();
    done
}

/// Returns the masters of the Fluid runtime in whose Pod this process runs, if any. An element may
/// hold several addresses, separated by semicolons.
pub fn masters_of_pod() -> Vec<String> {
    let Ok(config) = RuntimeConfig::read(&config_path()) else { return Vec::new() };
    let options = std::env::var("MOUNT_OPTIONS").unwrap_or_default();
    let thin = options.split(',').filter_map(|option| option.strip_prefix("master=")).map(String::from);
    masters(&config).into_iter().chain(thin).collect()
}

fn config_path() -> PathBuf {
    if let Some(path) = std::env::var_os(CONFIG_PATH_VARIABLE) {
        return path.into();
    }
    let there = CONFIG_PATHS.iter().map(PathBuf::from).find(|path| path.exists());
    there.unwrap_or_else(|| CONFIG_PATHS[0].into())
}

/// Returns the addresses of a CacheRuntime's masters. Each master has a DNS name in the masters'
/// headless Service.
fn masters(config: &RuntimeConfig) -> Vec<String> {
    let of = |master: &Component| (0..master.replicas).map(|i| address(master, i)).collect();
    config.master.as_ref().map(of).unwrap_or_default()
}

fn address(master: &Component, number: u32) -> String {
    format!("{}-{number}.{}:{MASTER_PORT}", master.name, master.service.name)
}

/// Connects to the cluster of `masters`, with the TLS settings from the environment.
async fn cluster(masters: Vec<String>) -> Result<ClusterView> {
    ClusterView::connect(MasterClient::new(masters, &TrustArgs::from_env().load()?)?).await
}
