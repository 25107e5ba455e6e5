//! Defines and dispatches the `efc` subcommands that create and manage mounts.

mod conflicts;
pub mod dirty;
mod flush;
pub mod mount;
pub mod refresh;
pub mod set;
pub mod stats;
pub mod upgrade;

use crate::control::Request;
use crate::supervisor::{node, sidecar};
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use efc_common::cli::{LogArgs, OutputArgs};
use efc_common::{Result, source};
use efc_source::options;
use efc_source::spec::Orchestrator;
use std::fmt::Write as _;
use std::path::PathBuf;

/// The subcommands that create and manage mounts.
#[derive(Debug, Subcommand)]
pub enum MountCommand {
    /// Mount a bucket, an NFS export or a dataset
    Mount(MountArgs),
    /// Unmount, and wait until all writes have reached the source (not for subpath= or open files)
    #[command(after_help = "Examples:\n  efc umount /mnt\n  efc umount /mnt --lazy     even if files are open\n  efc \
            umount /mnt --force    if the mount hangs")]
    Umount(UmountArgs),
    /// Show a mount's requests, cache hits by tier and origin traffic
    #[command(after_help = "Examples:\n  efc stats /mnt\n  efc stats /mnt --watch 2\n  efc stats /mnt --json")]
    Stats(StatsArgs),
    /// List files whose changes have not reached the source yet
    #[command(after_help = "A file is listed while it is being written. It stays listed after it is closed if the \
            mount uses `writeback` or the upload failed. Failed uploads are retried. `--discard` reverts one \
            file to the version in the source.\n\nExamples:\n  efc dirty /mnt\n  efc dirty /mnt --discard \
            results/broken.bin")]
    Dirty(DirtyArgs),
    /// List the files that hold a second version after two writers collided
    #[command(
        after_help = "This walks the directory. Compare each file with the one whose name it has lost, and then \
            remove it or rename it.\n\nExample: efc conflicts /mnt/results"
    )]
    Conflicts(ConflictsArgs),
    /// Wait until all mounts on this host have uploaded their closed files
    #[command(after_help = "This includes mounts that are already unmounted. The unit efc-flush.service runs it when \
            the host shuts down. For one mount, use `sync MOUNTPOINT`.\n\nExample: efc flush")]
    Flush,
    /// Invalidate cached names and attributes below a path
    #[command(after_help = "Examples:\n  efc refresh /mnt\n  efc refresh /mnt/images/new")]
    Refresh(RefreshArgs),
    /// Change the options of a running mount without pausing it
    #[command(after_help = set_help())]
    Set(SetArgs),
    /// Replace a mount's executable without unmounting (applications see a short pause)
    #[command(after_help = "The new program is checked first: it must reach the source and the masters, and support \
            everything the mount was started with. Then the old one finishes its requests and exits. If the new \
            one is not ready within 4 s (40 s if it is busy), the old one continues and this command \
            fails.\n\nExamples:\n  efc upgrade /mnt                              after the executable was replaced in place\n  efc upgrade \
            /mnt --binary /opt/efc-1.2/efc\n  efc upgrade /mnt -o threads=8                 the same program \
            with another option")]
    Upgrade(UpgradeArgs),
    /// Show crashes, hangs and upgrades of a mount, and how long each pause was
    #[command(after_help = "Examples:\n  efc history /mnt\n  efc history /mnt --json")]
    History(ReportArgs),
    /// Print the most recent log lines of a mount
    #[command(after_help = "Example: efc logs /mnt")]
    Logs {
        /// The mountpoint
        #[arg(value_parser = path_of_mount())]
        mountpoint: PathBuf,
    },
    /// Print everything that a bug report needs, as JSON
    #[command(after_help = "The bundle has file names, but no keys and no file contents.\n\nExample: efc bundle /mnt \
            > bundle.json")]
    Bundle {
        /// The mountpoint
        #[arg(value_parser = path_of_mount())]
        mountpoint: PathBuf,
    },
    /// Run the service that keeps a host's mounts alive (see `efc mount --supervisor`)
    #[command(
        after_help = "Each mount has a supervisor: a small process that replaces the mount process when it dies \
            or hangs. This service stores the state of each supervisor, so applications only see a pause even \
            if both processes are killed. Mounts also outlive this service, unless its container or systemd \
            unit kills their processes too. --host-dir prevents that for containers.\n\nExamples:\n  efc \
            supervisor --listen /run/efc/supervisor.sock\n  efc mount s3://bucket /mnt --supervisor \
            /run/efc/supervisor.sock"
    )]
    Supervisor(SupervisorArgs),
    /// Serve this pod's volumes from an unprivileged container
    #[command(after_help = "If a volume has the attribute sidecar: \"true\", the CSI driver mounts it and this \
            command serves it. They communicate through the pod's emptyDir `efc-sidecar`. docs/guides/kubernetes.md \
            has an example.\n\nExamples:\n  efc sidecar\n  efc sidecar --check     exit code 0 when all volumes \
            are served, for a startup probe")]
    Sidecar(SidecarArgs),
}

impl MountCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the error of the subcommand.
    pub fn run(self, orchestrator: &'static dyn Orchestrator) -> Result<()> {
        match self {
            MountCommand::Mount(a) => mount::mount(&a, orchestrator),
            MountCommand::Umount(a) => mount::umount(&a.mountpoint, a.lazy, a.force),
            MountCommand::Stats(a) => stats::stats(&a),
            MountCommand::Dirty(a) => dirty::dirty(&a),
            MountCommand::Conflicts(a) => conflicts::conflicts(&a),
            MountCommand::Flush => flush::flush(),
            MountCommand::Refresh(a) => refresh::refresh(&a),
            MountCommand::Set(a) => set::set(&a),
            MountCommand::Upgrade(a) => upgrade::upgrade(&a),
            MountCommand::History(a) => upgrade::history(&a),
            MountCommand::Logs { mountpoint } => stats::print(&mountpoint, &Request::Logs),
            MountCommand::Bundle { mountpoint } => stats::print(&mountpoint, &Request::Bundle),
            MountCommand::Supervisor(a) => {
                a.log.install()?;
                node::listen(&a.listen, a.host_dir.as_deref())
            }
            MountCommand::Sidecar(a) if a.check => sidecar::check(&a.dir),
            MountCommand::Sidecar(a) => {
                a.log.install()?;
                sidecar::run(&a.dir, &a.log, || true)
            }
        }
    }
}

/// Arguments of `efc mount`.
#[derive(Debug, Args)]
#[command(
    long_about = "Mount SOURCE at MOUNTPOINT, read-only by default or read-write with -o rw.\n\nSOURCE is \
        s3://bucket/prefix, oss://bucket/prefix, az://container/prefix, gs://bucket/prefix, \
        hf://org/model[@revision], nfs://host[:port]/export/path, file:///dir or, with -o \
        master=, dataset://name.\n\nWithout -o master= the mount starts a master and a cache worker of its own. \
        The command returns 0 only when the mount is ready.",
    after_help = "Examples:\n  efc mount s3://bucket/prefix /mnt -o endpoint=http://10.0.0.5:9000\n  efc mount \
        nfs://nas/export/data /mnt -o rw\n  efc mount dataset://images /mnt -o master=m1:7480\n\n`efc mount \
        --help` lists all mount options.",
    after_long_help = mount_options_help()
)]
pub struct MountArgs {
    /// What to mount: s3://BUCKET/PREFIX (or oss, az, gs), hf://ORG/MODEL, nfs://HOST/EXPORT,
    /// file:///DIRECTORY or dataset://NAME
    pub source: String,
    /// An existing directory
    pub mountpoint: PathBuf,
    /// Mount options, comma separated; may be repeated
    #[arg(short = 'o', long = "option", value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Stay in the foreground; SIGTERM or SIGINT unmounts
    #[arg(short, long)]
    pub foreground: bool,
    /// Let the `efc supervisor` service at this socket keep the mount alive
    ///
    /// With --foreground, this process serves the mount. When it exits, the mount waits for another
    /// process to take over.
    #[arg(long, value_name = "SOCKET")]
    pub supervisor: Option<PathBuf>,
    /// Memory limit for all processes of this mount combined, such as 4GiB; requires --supervisor
    #[arg(long, value_name = "SIZE", requires = "supervisor", conflicts_with = "foreground")]
    pub memory_limit: Option<String>,
    /// Serve Prometheus metrics on this address, for example 127.0.0.1:9568
    #[arg(long, value_name = "ADDR")]
    pub http: Option<String>,
    /// The log options. Without a file, a background mount logs to mount.log in its data directory.
    #[command(flatten)]
    pub log: LogArgs,
    /// Check the options without mounting, for mount(8)
    #[arg(long, hide = true)]
    pub fake: bool,
    /// Report readiness to the parent on stdout
    #[arg(long, hide = true)]
    pub daemon_child: bool,
}

/// Arguments of `efc supervisor`.
#[derive(Debug, Args)]
pub struct SupervisorArgs {
    /// Unix socket to listen on; only root and this service's user may connect
    #[arg(long, value_name = "SOCKET")]
    listen: PathBuf,
    /// Host directory for executables and logs, so that mounts outlive this service's container
    ///
    /// The container must be privileged and share the host's process namespace (hostPID).
    #[arg(long, value_name = "DIR")]
    host_dir: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
}

/// Arguments of `efc sidecar`.
#[derive(Debug, Args)]
pub struct SidecarArgs {
    /// Directory that this container shares with the volumes
    #[arg(long = "run-dir", value_name = "DIR", env = "EFC_RUN_DIR", default_value = "/run/efc")]
    dir: PathBuf,
    /// Only check whether all volumes are being served
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    log: LogArgs,
}

/// Arguments of `efc umount`.
#[derive(Debug, Args)]
pub struct UmountArgs {
    /// The mountpoint
    #[arg(value_parser = path_of_mount())]
    mountpoint: PathBuf,
    /// Detach now, even if files are open; the process exits when the last one is closed
    #[arg(short, long)]
    lazy: bool,
    /// Abort the FUSE connection of a hung mount; applications get errors
    #[arg(long)]
    force: bool,
}

/// Arguments of a command that asks one mount and prints the answer.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// The mountpoint
    #[arg(value_parser = path_of_mount())]
    mountpoint: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `efc stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    #[command(flatten)]
    report: ReportArgs,
    /// Refresh the output at this interval until Ctrl-C
    #[arg(short, long, value_name = "SECONDS")]
    watch: Option<u64>,
}

/// Arguments of `efc upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    #[command(flatten)]
    report: ReportArgs,
    /// The new executable [default: the path of the current one]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Mount options to override, comma separated; may be repeated
    #[arg(short, long = "option", value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Arguments of `efc set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    #[command(flatten)]
    report: ReportArgs,
    /// The options to change
    #[arg(value_name = "NAME=VALUE", required = true)]
    options: Vec<String>,
}

/// Arguments of `efc refresh`.
#[derive(Debug, Args)]
pub struct RefreshArgs {
    /// A mountpoint, or a file or directory in a mount
    #[arg(value_parser = path_of_mount())]
    path: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `efc dirty`.
#[derive(Debug, Args)]
pub struct DirtyArgs {
    #[command(flatten)]
    report: ReportArgs,
    /// Discard the changes to this file (path relative to the mountpoint)
    #[arg(long, value_name = "PATH")]
    discard: Option<String>,
}

/// Arguments of `efc conflicts`.
#[derive(Debug, Args)]
pub struct ConflictsArgs {
    /// A directory in a mount
    #[arg(value_parser = path_of_mount())]
    path: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

/// Parses the path of a mount, and explains why a URL cannot stand for it.
pub fn path_of_mount() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path.to_string_lossy().contains("://") {
        true => Err("a source can have many mounts, and this command needs one on this host; pass its path, which \
                     `efc sessions` shows"),
        false => Ok(path),
    })
}

fn set_help() -> String {
    format!(
        "These options can be set: {}. `efc mount --help` explains them. Credentials are tested at the store \
         first. Other options need `efc upgrade MOUNTPOINT -o`, which briefly pauses the \
         mount.\n\nExamples:\n  efc set /mnt readahead=128MiB\n  efc set /mnt log_level=info,efc_vfs=debug\n  \
         efc set /mnt cache_memory=8GiB memory=2GiB\n  efc set /mnt passwd_file=/etc/efc/new-keys\n  efc set \
         /mnt bandwidth=200MiB",
        options::all_live().join(", ")
    )
}

fn mount_options_help() -> String {
    let mut text = String::from(
        "Examples:\n  efc mount s3://bucket/prefix /mnt -o endpoint=http://10.0.0.5:9000\n  efc mount \
         nfs://nas/export/data /mnt -o rw\n  efc mount dataset://images /mnt -o master=m1:7480\n\nMount options \
         (-o name=value,name,...):\n",
    );
    let mut line = |name: &str, value: &str, help: &str| {
        let left = if value.is_empty() { name.to_string() } else { format!("{name}={value}") };
        // Writing to a String cannot fail.
        let _ = if left.len() > 24 {
            write!(text, "  {left}\n{:27}{help}\n", "")
        } else {
            writeln!(text, "  {left:24} {help}")
        };
    };
    for o in options::OPTIONS.iter().filter(|o| !o.help.is_empty()) {
        line(o.name, o.value, o.help);
    }
    for o in source::OPTIONS.iter().filter(|o| !o.help.is_empty()) {
        let kinds: Vec<&str> = o.kinds.iter().map(|k| k.scheme()).collect();
        line(o.name, "VALUE", &format!("{} [{}]", o.help, kinds.join(" ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_option_that_is_meant_for_users() {
        let help = mount_options_help();
        for o in options::OPTIONS.iter().map(|o| o.name).chain(source::OPTIONS.iter().map(|o| o.name)) {
            let is_listed = [" ", "="].iter().any(|end| help.contains(&format!("\n  {o}{end}")));
            assert_eq!(is_listed, !["workers_only", "fault"].contains(&o), "{o}");
        }
    }
}
