//! The commands around a mount: their arguments, and the call that runs each of them.

pub mod dirty;
pub mod doctor;
pub mod mount;
pub mod refresh;
pub mod set;
pub mod stats;
pub mod upgrade;

use crate::control::Request;
use crate::options;
use crate::supervisor::{node, sidecar};
use clap::{Args, Subcommand};
use efc_common::cli::{LogArgs, Output};
use efc_common::{Result, source};
use std::fmt::Write as _;
use std::path::PathBuf;

/// The commands around a mount.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Mount a bucket, an NFS export or a dataset
    Mount(MountArgs),
    /// Unmount, and wait until everything written is at the source
    #[command(
        after_help = "Examples:\n  efc umount /mnt\n  efc umount /mnt --lazy     while files are open\n  efc umount /mnt --force    a mount that does not answer"
    )]
    Umount(UmountArgs),
    /// Show what a mount does: requests, cache hits by tier, requests to the source
    #[command(after_help = "Examples:\n  efc stats /mnt\n  efc stats /mnt --watch 2\n  efc stats /mnt -o json")]
    Stats(StatsArgs),
    /// Show which files have changes that are not at the source yet, and why
    #[command(
        after_help = "A file is listed while it is being written. On a mount with `writeback`, and when the store has refused a file, it stays listed \
after its close. Refused files are tried again. `--discard` gives up the changes of one file: it goes back to what the store has.\n\n\
Examples:\n  efc dirty /mnt\n  efc dirty /mnt --discard results/broken.bin"
    )]
    Dirty(DirtyArgs),
    /// Forget cached names and attributes below a path, so that the next look asks the source
    #[command(after_help = "Examples:\n  efc refresh /mnt\n  efc refresh /mnt/images/new")]
    Refresh(RefreshArgs),
    /// Change options of a mount while it serves, without a pause
    #[command(after_help = set_help())]
    Set(SetArgs),
    /// Replace the program behind a mount without unmounting: applications see a short pause
    #[command(
        after_help = "The new program is tried first: it must reach the source and the masters, and support everything the mount was started with. Then the \
old one finishes its requests and leaves. If the new one does not serve within 4 s, the old one continues and this command fails.\n\nExamples:\n  \
efc upgrade /mnt                              the same path, after its file was replaced\n  efc upgrade /mnt --binary /opt/efc-1.2/efc\n  \
efc upgrade /mnt --option threads=8           the same program with another option"
    )]
    Upgrade(UpgradeArgs),
    /// Show crashes, hangs and upgrades of a mount, and how long each pause was
    #[command(after_help = "Examples:\n  efc history /mnt\n  efc history /mnt -o json")]
    History(HistoryArgs),
    /// Print the end of the log of the process that serves a mount
    #[command(after_help = "Example: efc logs /mnt")]
    Logs {
        /// Where it is mounted
        mountpoint: PathBuf,
    },
    /// Print everything that a bug report needs, as JSON
    #[command(
        after_help = "The bundle has file names, but no keys and no file contents.\n\nExample: efc bundle /mnt > bundle.json"
    )]
    Bundle {
        /// Where it is mounted
        mountpoint: PathBuf,
    },
    /// Keep the mounts of a node alive in one service, for `efc mount --supervisor`
    #[command(
        after_help = "Each mount has a supervisor: a small process that replaces the mount process when it dies or hangs. This service keeps what a supervisor \
needs, so a mount survives even when both are killed: applications see a pause. Mounts also outlive the service, unless its container or unit ends \
their processes with it; --host-dir prevents that for containers.\n\nExamples:\n  efc supervisor --listen /run/efc/supervisor.sock\n  efc mount s3://bucket /mnt --supervisor /run/efc/supervisor.sock"
    )]
    Supervisor(SupervisorArgs),
    /// Serve the volumes of this pod, in a container without privileges
    #[command(
        after_help = "The node's driver mounts a volume that has the attribute sidecar: \"true\", and leaves it to this command to serve it. Both see the \
pod's emptyDir `efc-sidecar`. docs/KUBERNETES.md has an example.\n\nExamples:\n  efc sidecar\n  \
efc sidecar --check     exit code 0 when all volumes are served, for a startup probe"
    )]
    Sidecar(SidecarArgs),
    /// Check this machine, and with a SOURCE also how fast it answers
    #[command(after_help = "Examples:\n  efc doctor\n  efc doctor s3://bucket -o endpoint=http://10.0.0.5:9000")]
    Doctor(DoctorArgs),
}

impl Command {
    /// Runs the command.
    ///
    /// # Errors
    /// What the command could not do.
    pub fn run(self) -> Result<()> {
        match self {
            Command::Mount(a) => mount::mount(a),
            Command::Umount(a) => mount::umount(&a.mountpoint, a.lazy, a.force),
            Command::Stats(a) => stats::stats(&a),
            Command::Dirty(a) => dirty::dirty(&a),
            Command::Refresh(a) => refresh::refresh(&a),
            Command::Set(a) => set::set(&a),
            Command::Upgrade(a) => upgrade::upgrade(&a),
            Command::History(a) => upgrade::history(&a),
            Command::Logs { mountpoint } => stats::print(&mountpoint, &Request::Logs),
            Command::Bundle { mountpoint } => stats::print(&mountpoint, &Request::Bundle),
            Command::Supervisor(a) => {
                a.log.install()?;
                node::listen(&a.listen, a.host_dir.as_deref())
            }
            Command::Sidecar(a) if a.check => sidecar::check(&a.dir),
            Command::Sidecar(a) => {
                a.log.install()?;
                sidecar::run(&a.dir, &a.log, || true)
            }
            Command::Doctor(a) => doctor::doctor(&a),
        }
    }
}

/// Arguments of `efc mount`.
#[derive(Debug, Clone, Args)]
#[command(
    long_about = "Mount SOURCE at MOUNTPOINT, read-only or with -o rw read-write.\n\nSOURCE is s3://bucket/prefix, oss://bucket/prefix, \
nfs://host[:port]/export/path, file:///dir or, with -o master=, dataset://name.\n\nWithout -o master= the mount starts a master and a \
cache worker of its own. The command returns 0 only when the mount answers.",
    after_help = "Examples:\n  efc mount s3://bucket/prefix /mnt -o endpoint=http://10.0.0.5:9000\n  efc mount nfs://nas/export/data /mnt -o rw\n  \
efc mount dataset://images /mnt -o master=m1:7480\n\n`efc mount --help` lists all mount options.",
    after_long_help = mount_options_help()
)]
pub struct MountArgs {
    /// What to mount: s3://BUCKET/PREFIX, oss://BUCKET/PREFIX, nfs://HOST/EXPORT,
    /// file:///DIRECTORY or dataset://NAME
    pub source: String,
    /// An existing directory
    pub mountpoint: PathBuf,
    /// Mount options, comma separated; may be repeated
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Stay in the foreground; SIGTERM or SIGINT unmounts
    #[arg(short, long)]
    pub foreground: bool,
    /// Let the service that listens on this socket keep the mount alive (`efc supervisor`). With
    /// --foreground this process serves it, and the mount waits for the next one when it ends
    #[arg(long, value_name = "SOCKET")]
    pub supervisor: Option<PathBuf>,
    /// Memory that all processes of this mount may have together, for example 4GiB; needs --supervisor
    #[arg(long, value_name = "SIZE", requires = "supervisor", conflicts_with = "foreground")]
    pub memory_limit: Option<String>,
    /// Serve Prometheus metrics on this address, for example 127.0.0.1:9568
    #[arg(long, value_name = "ADDR")]
    pub http: Option<String>,
    /// Without --log-file a mount in the background logs to mount.log in its data directory
    #[command(flatten)]
    pub log: LogArgs,
    /// Ignored, for mount(8)
    #[arg(short = 'n', hide = true)]
    pub no_mtab: bool,
    /// Ignored, for mount(8)
    #[arg(short = 'v', hide = true)]
    pub verbose: bool,
    /// Ignored, for mount(8)
    #[arg(short = 's', hide = true)]
    pub sloppy: bool,
    /// File-system type, for mount(8)
    #[arg(short = 't', hide = true)]
    pub fstype: Option<String>,
    /// Report readiness to the parent on stdout
    #[arg(long, hide = true)]
    pub daemon_child: bool,
}

/// Arguments of `efc supervisor`.
#[derive(Debug, Args)]
pub struct SupervisorArgs {
    /// Unix socket to listen on, for root and the user of this service
    #[arg(long, value_name = "SOCKET")]
    listen: PathBuf,
    /// For a service in a container: let its mounts outlive it, with their program and logs in this directory of the
    /// host. The container has to be privileged and to see the host's processes (hostPID)
    #[arg(long, value_name = "DIR")]
    host_dir: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
}

/// Arguments of `efc sidecar`.
#[derive(Debug, Args)]
pub struct SidecarArgs {
    /// Directory that this container shares with the volumes
    #[arg(long, value_name = "DIR", env = "EFC_RUN_DIR", default_value = "/run/efc")]
    dir: PathBuf,
    /// Only say whether all volumes are served
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    log: LogArgs,
}

/// Arguments of `efc umount`.
#[derive(Debug, Args)]
pub struct UmountArgs {
    /// The mountpoint
    mountpoint: PathBuf,
    /// Detach now, even if files are open; the process ends when the last one is closed
    #[arg(short, long)]
    lazy: bool,
    /// Abort the connection of a mount that does not answer: applications get errors
    #[arg(short, long)]
    force: bool,
}

/// Arguments of `efc stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    /// The mountpoint
    pub mountpoint: PathBuf,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    /// Show it again every so many seconds, until Ctrl-C
    #[arg(short, long, value_name = "SECONDS")]
    pub watch: Option<u64>,
}

/// Arguments of `efc upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// The mountpoint
    pub mountpoint: PathBuf,
    /// The program that takes over [default: the one that serves now]
    #[arg(long, value_name = "PATH")]
    pub binary: Option<PathBuf>,
    /// A mount option that replaces the mount's own; may be repeated
    #[arg(long = "option", value_name = "NAME=VALUE")]
    pub options: Vec<String>,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Arguments of `efc set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    /// The mountpoint
    pub mountpoint: PathBuf,
    /// What to change
    #[arg(value_name = "NAME=VALUE", required = true)]
    pub options: Vec<String>,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Arguments of `efc history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// The mountpoint
    pub mountpoint: PathBuf,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Arguments of `efc refresh`.
#[derive(Debug, Args)]
pub struct RefreshArgs {
    /// A mountpoint, or a file or directory in a mount
    pub path: PathBuf,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Arguments of `efc dirty`.
#[derive(Debug, Args)]
pub struct DirtyArgs {
    /// The mountpoint
    pub mountpoint: PathBuf,
    /// Give up the changes of this file; its path below the mountpoint
    #[arg(long, value_name = "PATH")]
    pub discard: Option<String>,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// Arguments of `efc doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// A source to measure: its latency and bandwidth
    pub source: Option<String>,
    /// Options of the source, as for `efc mount`
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Format of the answer
    #[arg(long = "output", value_enum, default_value = "table")]
    pub output: Output,
}

fn set_help() -> String {
    format!(
        "These options can be set: {}. `efc mount --help` explains them. Credentials are tried at the store first. Other options need \
`efc upgrade MOUNTPOINT --option`, which is a short pause.\n\nExamples:\n  efc set /mnt readahead=128MiB\n  \
efc set /mnt log_level=info,efc_fuse=debug\n  efc set /mnt cache_memory=8GiB memory=2GiB\n  efc set /mnt passwd_file=/etc/efc/new-keys\n  \
efc set /mnt bandwidth=200MiB",
        options::all_live().join(", ")
    )
}

fn mount_options_help() -> String {
    let mut text = String::from(
        "Examples:\n  efc mount s3://bucket/prefix /mnt -o endpoint=http://10.0.0.5:9000\n  efc mount nfs://nas/export/data /mnt -o rw\n  \
efc mount dataset://images /mnt -o master=m1:7480\n\nMount options (-o name=value,name,...):\n",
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
    options::OPTIONS.iter().for_each(|o| line(o.name, o.value, o.help));
    source::OPTIONS.iter().for_each(|o| {
        let kinds: Vec<&str> = o.kinds.iter().map(|k| k.scheme()).collect();
        line(o.name, "VALUE", &format!("{} [{}]", o.help, kinds.join(" ")));
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_option() {
        let help = mount_options_help();
        for o in options::OPTIONS.iter().map(|o| o.name).chain(source::OPTIONS.iter().map(|o| o.name)) {
            assert!(help.contains(o), "{o}");
        }
    }
}
