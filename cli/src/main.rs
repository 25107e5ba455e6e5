//! `efc`: one program that mounts, runs workers and masters, and administers a cluster.
//!
//! ```text
//! cmd/       the commands that ask a cluster, one file each
//! context    masters and output format of such a command
//! dataset    a dataset:// path, the mounts of a dataset, and the walk over the files below a path
//! fluid/     the runtimes of Fluid
//! glibc      what newer C libraries have and ours may lack
//! help       `efc --help`: the commands by task, with examples
//! pki        certificates
//! mounts     which EFC mount serves a local path
//! progress   counters of a long run and how they are shown
//! output     table or JSON on stdout;  table  aligned columns
//! ```
//!
//! The other commands are in the crates `efc-fuse`, `efc-worker`, `efc-master` and `efc-k8s`.
//! What must stay true: stdout carries the answer only (one JSON document with `-o json`),
//! everything else goes to stderr.

mod cmd;
mod context;
mod dataset;
mod fluid;
mod glibc;
mod help;
mod mounts;
mod output;
mod pki;
mod progress;
mod table;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use efc_common::Result;
use efc_common::cli::keep_memory_out_of_core_dumps;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// EFC mounts buckets and NFS exports through a cache that your nodes share.
#[derive(Debug, Parser)]
#[command(name = "efc", version, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Mount(efc_fuse::cli::Command),
    /// Run a master
    Master(Box<efc_master::cli::MasterArgs>),
    /// Run a cache worker
    Worker(Box<efc_worker::cli::WorkerArgs>),
    /// Run the driver for Kubernetes volumes
    #[command(subcommand)]
    Csi(efc_k8s::Command),
    /// Run the webhook that adds sidecars to pods
    Inject(efc_k8s::InjectArgs),
    /// Run and serve the runtimes of Fluid
    #[command(subcommand)]
    Fluid(fluid::Command),
    /// Make the certificates of a cluster
    #[command(subcommand)]
    Pki(pki::Command),
    #[command(flatten)]
    Admin(cmd::Command),
    /// Print a completion script for a shell
    #[command(after_help = "Example: efc completion bash > /etc/bash_completion.d/efc")]
    Completion {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages
    #[command(hide = true)]
    Man {
        /// An existing directory
        directory: PathBuf,
    },
}

impl Command {
    fn run(self) -> Result<()> {
        match self {
            Command::Mount(command) => command.run(),
            Command::Master(args) => efc_master::cli::run(*args),
            Command::Worker(args) => efc_worker::cli::run(*args),
            Command::Csi(command) => command.run(),
            Command::Inject(args) => args.run(),
            Command::Fluid(command) => command.run(),
            Command::Pki(command) => command.run(),
            Command::Admin(command) => command.run(),
            Command::Completion { shell } => {
                clap_complete::generate(shell, &mut command(), "efc", &mut std::io::stdout());
                Ok(())
            }
            Command::Man { directory } => Ok(clap_mangen::generate_to(command(), directory)?),
        }
    }
}

/// The definition of all commands, from which parser, help, manual pages and completions are made.
fn command() -> clap::Command {
    help::by_task(Cli::command())
}

/// The links that an installation creates beside `efc`, and the command each stands for. `efc-fuse`
/// takes the same arguments as `efc`.
fn by_name(mut args: Vec<OsString>) -> Vec<OsString> {
    let name = args.first().and_then(|a| Path::new(a).file_name()).and_then(|n| n.to_str());
    let command: &[&str] = match name {
        Some("mount.efc") => &["mount"],
        Some("efc-master") => &["master"],
        Some("efc-worker") => &["worker"],
        Some("entrypoint.sh") => &["fluid", "entrypoint"],
        _ => return args,
    };
    // All of them are one program with one version. Its help shows the command as it can be typed.
    args[0] = "efc".into();
    if args.get(1).is_some_and(|a| a == "--version" || a == "-V") {
        return args;
    }
    args.splice(1..1, command.iter().map(Into::into));
    if command == ["mount"] {
        without_rw(&mut args);
    }
    args
}

/// Removes the `rw` that mount(8) adds wherever the user did not write `ro`. Who wants a read-write
/// mount there writes `writable`.
fn without_rw(args: &mut [OsString]) {
    for i in 1..args.len() {
        if args[i - 1] == "-o"
            && let Some(text) = args[i].to_str()
        {
            args[i] = text.split(',').filter(|o| *o != "rw").collect::<Vec<_>>().join(",").into();
        }
    }
}

fn main() -> ExitCode {
    keep_memory_out_of_core_dumps();
    let args = by_name(std::env::args_os().collect());
    let cli = match command().try_get_matches_from(args).and_then(|m| Cli::from_arg_matches(&m)) {
        Ok(cli) => cli,
        Err(e) => {
            // Help and version are not failures.
            let code = if e.use_stderr() { 2 } else { 0 };
            // A reader that went away wants no more.
            let _ = e.print();
            return ExitCode::from(code);
        }
    };
    match cli.command.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("efc: {e}");
            ExitCode::from(e.kind().exit_code())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> std::result::Result<Cli, clap::Error> {
        Cli::try_parse_from([&["efc"], args].concat())
    }

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn every_command_has_help_with_an_example() {
        fn check(c: &mut clap::Command, path: &str) {
            let names: Vec<String> = c.get_subcommands().map(|s| s.get_name().to_string()).collect();
            let text = c.render_long_help().to_string();
            assert!(!names.is_empty() || text.contains("Example"), "{path}: {text}");
            for name in names.iter().filter(|n| !["help", "man"].contains(&n.as_str())) {
                let sub = c.find_subcommand_mut(name).expect("listed");
                check(sub, &format!("{path} {name}"));
            }
        }
        let mut c = command();
        c.build();
        check(&mut c, "efc");
    }

    #[test]
    fn arguments_are_understood() {
        for good in [
            &["status"][..],
            &["masters"],
            &["workers", "--master", "a:1", "drain", "w1"],
            &["workers", "drain", "w1", "--master", "a:1,b:2", "-o", "json"],
            &["nodes", "undrain", "w1"],
            &[
                "dataset",
                "create",
                "x",
                "s3://b/p",
                "-O",
                "endpoint=http://h",
                "--secret",
                "env",
                "--ttl",
                "1d",
                "--pin",
            ],
            &["dataset", "create", "--from-file", "-"],
            &["dataset", "create", "name", "--from-file", "f.json"],
            &["dataset", "delete", "x", "--yes"],
            &["warmup", "--list-from", "f", "--concurrency", "4", "--dry-run"],
            &["cache", "stat"],
            &["cache", "evict", "--all"],
            &["cache", "pin", "dataset://x/y"],
            &["ring", "show", "dataset://x/y@8388608"],
            &["masters", "add", "2", "h:7480"],
            &["mount", "s3://b", "/mnt", "-o", "ro", "-o", "uid=1"],
        ] {
            assert!(parse(good).is_ok(), "{good:?}: {}", parse(good).expect_err("is error"));
        }
        for bad in [
            &["workers", "drain"][..],
            &["dataset", "create", "x"],
            &["dataset", "create", "x", "s3://b", "--from-file", "-"],
            &["dataset", "create", "x", "s3://b", "-O", "endpoint"],
            &["warmup"],
            &["warmup", "a", "--concurrency", "0"],
            &["cache", "evict"],
            &["cache", "evict", "--all", "dataset://x"],
            &["cache", "pin"],
            &["masters", "add", "0", "h:1"],
            &["status", "-o", "yaml"],
        ] {
            assert_eq!(parse(bad).err().map(|e| e.exit_code()), Some(2), "{bad:?}");
        }
    }

    #[test]
    fn links_stand_for_commands() {
        let called = |args: &[&str]| by_name(args.iter().map(Into::into).collect());
        assert_eq!(called(&["/usr/bin/efc-worker", "--memory", "1GiB"])[1..], ["worker", "--memory", "1GiB"]);
        assert_eq!(called(&["efc-master", "--help"]), ["efc", "master", "--help"]);
        assert_eq!(called(&["efc-master", "--version"]), ["efc", "--version"]);
        assert_eq!(called(&["efc-fuse", "mount", "a", "b"])[1..], ["mount", "a", "b"]);
        // mount(8) says `rw` on its own account.
        let mounted = called(&["mount.efc", "src", "/mnt", "-o", "rw,uid=3,rw"]);
        assert_eq!(mounted[1..], ["mount", "src", "/mnt", "-o", "uid=3"]);
    }
}
