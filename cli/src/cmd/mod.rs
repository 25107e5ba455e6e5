//! The commands that talk to a cluster.
//!
//! Each submodule defines a command's arguments, its requests and its two output formats. The
//! `Serialize` types define the JSON output, which must remain stable.

mod backup;
mod cache;
mod dashboard;
mod dataset;
mod doctor;
mod masters;
mod ring;
mod sessions;
mod share;
mod snapshot;
mod status;
mod sync;
mod token;
mod undo;
mod volume;
mod warmup;
mod why;
mod workers;

use crate::context::Context;
use clap::Subcommand;
use efc_common::cli::LogArgs;
use efc_common::{Result, log};

/// Commands for administrators of a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Show whether the cluster is healthy: masters, ring, workers, datasets
    #[command(after_help = "Example: efc status --master 10.0.0.1:7480,10.0.0.2:7480")]
    Status {
        #[command(flatten)]
        context: Context,
        /// Exit with an error if there is any warning
        #[arg(long)]
        check: bool,
    },
    /// List the masters; add or remove one, or rebuild their group
    Masters {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: masters::MastersArgs,
    },
    /// Save the datasets, volumes and revocations to a file or a bucket
    Backup {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: backup::BackupArgs,
    },
    /// Load a backup into new masters
    Restore {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: backup::RestoreArgs,
    },
    /// List the cache workers; drain, undrain or forget one
    Workers {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: workers::WorkersArgs,
    },
    /// Let new processes fetch their certificate from the masters
    Token {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: token::TokenCommand,
    },
    /// List the clients and what they have mounted
    #[command(after_help = "Example: efc sessions --json")]
    Sessions {
        #[command(flatten)]
        context: Context,
    },
    /// Create, list, show, change and delete datasets
    Dataset {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: dataset::DatasetCommand,
    },
    /// Index a dataset or a source once, and name that version of it
    Snapshot {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: snapshot::SnapshotCommand,
    },
    /// Copy what has changed to another store
    Sync {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: sync::SyncArgs,
    },
    /// Bring back what a bucket with versioning had at an earlier time
    Undo {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: undo::UndoArgs,
    },
    /// Manage volumes, which are directories with quotas and rate limits
    Volume {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: volume::VolumeCommand,
    },
    /// Fill the cache before files are read
    Warmup {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: warmup::WarmupArgs,
    },
    /// Show what is cached; evict, pin or unpin files
    Cache {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: cache::CacheCommand,
    },
    /// Reserve or limit the cache of some datasets, and weight their bandwidth
    Share {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: share::ShareCommand,
    },
    /// Open the dashboard: hit rates, workloads, mounts, datasets and nodes
    Dashboard {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: dashboard::DashboardArgs,
    },
    /// Watch the hit rate, and the workloads that wait longest
    Top {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: dashboard::TopArgs,
    },
    /// Explain why reading, saving or listing a path is slow
    Why {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: why::WhyArgs,
    },
    /// Check this host's FUSE support, and optionally measure the speed of a SOURCE
    Doctor {
        #[command(flatten)]
        context: Context,
        #[command(flatten)]
        args: doctor::DoctorArgs,
    },
    /// Show which worker owns which part of the cache
    Ring {
        #[command(flatten)]
        context: Context,
        #[command(subcommand)]
        command: ring::RingCommand,
    },
}

impl AdminCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the command's error.
    pub(crate) fn run(self) -> Result<()> {
        let filter = std::env::var(LogArgs::VARIABLE).unwrap_or_else(|_| "warn".into());
        log::install(&filter, log::Format::Text, None)?;
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        if matches!(self, AdminCommand::Sync { .. }) {
            efc_common::alloc::tune(16 << 20, 256 << 20);
        } else {
            runtime.worker_threads(2);
        }
        let runtime = runtime.enable_all().build()?;
        let done = runtime.block_on(async {
            match self {
                AdminCommand::Status { context, check } => status::run(&context, check).await,
                AdminCommand::Masters { context, args } => masters::run(&context, args).await,
                AdminCommand::Backup { context, args } => backup::save(&context, args).await,
                AdminCommand::Restore { context, args } => backup::restore(&context, args).await,
                AdminCommand::Workers { context, args } => workers::run(&context, args).await,
                AdminCommand::Sessions { context } => sessions::run(&context).await,
                AdminCommand::Token { context, command } => token::run(&context, command).await,
                AdminCommand::Dataset { context, command } => dataset::run(&context, command).await,
                AdminCommand::Snapshot { context, command } => snapshot::run(&context, command).await,
                AdminCommand::Sync { context, args } => sync::run(&context, args).await,
                AdminCommand::Undo { context, args } => undo::run(context, args).await,
                AdminCommand::Volume { context, command } => volume::run(&context, command).await,
                AdminCommand::Warmup { context, args } => warmup::run(&context, args).await,
                AdminCommand::Cache { context, command } => cache::run(&context, command).await,
                AdminCommand::Share { context, command } => share::run(&context, command).await,
                AdminCommand::Dashboard { context, args } => dashboard::open(&context, args).await,
                AdminCommand::Top { context, args } => dashboard::top(&context, args).await,
                AdminCommand::Why { context, args } => why::run(&context, args).await,
                AdminCommand::Doctor { context, args } => doctor::run(&context, args).await,
                AdminCommand::Ring { context, command } => ring::run(&context, command).await,
            }
        });
        // A call that is blocked on an unresponsive NAS must not prevent the process from exiting.
        runtime.shutdown_background();
        done
    }
}
