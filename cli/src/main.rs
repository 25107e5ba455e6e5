//! `efc`, the single program that mounts file systems, runs workers and masters, and administers a
//! cluster.
//!
//! ```text
//! cmd/         commands that talk to a cluster
//! context      options and connections shared by those commands
//! data_path    resolves paths in mounts, dataset:// paths and URLs
//! dataset      walks the files under such a path
//! environment  warns of misspelt variables
//! glibc        functions that older C libraries lack
//! help         builds `efc --help`
//! pki          creates certificates
//! mounts       finds the EFC mount that serves a local path
//! progress     tracks and displays the progress of long commands
//! output       formats values for people
//! table        aligns text in columns
//! ```
//!
//! The other commands are in the crates `efc-fuse`, `efc-worker`, `efc-master`, `efc-gateway` and
//! `efc-k8s`.
//!
//! A command writes only its result to stdout, and everything else to stderr. With `--json`, the
//! result is a single JSON document.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod as_user;
mod cmd;
mod context;
mod data_path;
mod dataset;
mod environment;
mod glibc;
mod help;
mod mounts;
mod output;
mod pki;
mod progress;
#[cfg(test)]
mod reference;
mod sync_job;
mod table;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use efc_common::Result;
use efc_common::cli::{keep_memory_out_of_core_dumps, print_line};
use efc_source::options;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// EFC mounts buckets and NFS exports through a cache that your nodes share.
#[derive(Debug, Parser)]
#[command(name = "efc", version, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: TopLevelCommand,
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    #[command(flatten)]
    Mount(efc_fuse::cli::MountCommand),
    /// Run a master
    Master(Box<efc_master::cli::MasterArgs>),
    /// Run a cache worker
    Worker(Box<efc_worker::cli::WorkerArgs>),
    /// Serve datasets over S3 and WebHDFS
    Gateway(Box<efc_gateway::GatewayArgs>),
    /// Run the CSI driver for Kubernetes volumes
    #[command(subcommand)]
    Csi(efc_k8s::CsiCommand),
    /// Run the webhook that adds sidecars to pods
    Inject(efc_k8s::InjectArgs),
    /// Keep the masters' pods on the nodes that have their state
    Place(efc_k8s::PlaceArgs),
    /// Run EFC as a Fluid runtime
    #[command(subcommand)]
    Fluid(efc_k8s::FluidCommand),
    /// Create and revoke the certificates of a cluster
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    #[command(flatten)]
    Admin(cmd::AdminCommand),
    /// Print a completion script for a shell
    #[command(after_help = "Example: efc completion bash > /etc/bash_completion.d/efc")]
    Completion {
        /// The shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages
    #[command(hide = true)]
    Man {
        /// An existing directory to write them to
        directory: PathBuf,
    },
}

impl TopLevelCommand {
    fn run(self) -> Result<()> {
        match self {
            TopLevelCommand::Mount(command) => command.run(&efc_k8s::Fluid),
            TopLevelCommand::Master(args) => efc_master::cli::run(*args),
            TopLevelCommand::Worker(args) => efc_worker::cli::run(*args),
            TopLevelCommand::Gateway(args) => args.run(&efc_k8s::Fluid),
            TopLevelCommand::Csi(command) => command.run(),
            TopLevelCommand::Inject(args) => args.run(),
            TopLevelCommand::Place(args) => args.run(),
            TopLevelCommand::Fluid(command) => command.run(),
            TopLevelCommand::Pki(command) => command.run(),
            TopLevelCommand::Admin(command) => command.run(),
            TopLevelCommand::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut command(), "efc", &mut script);
                print_line(String::from_utf8_lossy(&script).trim_end())
            }
            TopLevelCommand::Man { directory } => Ok(clap_mangen::generate_to(command(), directory)?),
        }
    }
}

/// Returns the definition of all commands. The parser, help, manual pages and completions are
/// generated from it.
fn command() -> clap::Command {
    help::by_task(Cli::command())
}

/// Inserts the implied command if the program was started through one of its installed links. For
/// example, `efc-worker ARGS` becomes `efc worker ARGS`. `efc-fuse` takes the same arguments as
/// `efc`.
fn expand_link_name(mut args: Vec<OsString>) -> Vec<OsString> {
    let name = args.first().and_then(|a| Path::new(a).file_name()).and_then(|n| n.to_str());
    let command: &[&str] = match name {
        Some("mount.efc") => &["mount"],
        Some("efc-master") => &["master"],
        Some("efc-worker") => &["worker"],
        Some("entrypoint.sh") => &["fluid", "entrypoint"],
        _ => return args,
    };
    // Use the name `efc`, so that the help shows a command line that users can type.
    args[0] = "efc".into();
    // Only the top-level command has `--version`, so do not insert a subcommand before it.
    if args.get(1).is_some_and(|a| a == "--version" || a == "-V") {
        return args;
    }
    args.splice(1..1, command.iter().map(Into::into));
    if command == ["mount"] {
        match args.get(2).and_then(|source| source.to_str()).filter(|s| s.contains(":/") && !s.contains("://")) {
            // The line is for the kernel's NFS client, so its `rw` is meant. mount(8) finds
            // a mount by its source, so the mount table keeps that spelling.
            Some(export) => {
                let name = format!("fsname={}", options::escaped(export));
                let ours = [format!("nfs://{export}"), "-o".into(), name];
                args.splice(2..3, ours.map(Into::into));
            }
            // mount(8) adds `rw` unless it has `ro`, but EFC mounts are read-only by default.
            None => remove_option(&mut args, "rw"),
        }
        // mount(8) moves `ro` to the front, where a `writable` from /etc/fstab would override it.
        let lists = Vec::from_iter(option_lists(&mut args).map(|list| list.to_string_lossy().into_owned()));
        if options::split(&lists).iter().any(|(name, _)| name == "ro") {
            remove_option(&mut args, "writable");
        }
        // These flags of mount(8) mean nothing to EFC, and its `-f` means a dry run.
        if let Some(at) = args.iter().position(|arg| arg == "-t") {
            args.drain(at..args.len().min(at + 2));
        }
        args.retain(|arg| !["-n", "-s", "-v"].iter().any(|flag| arg == flag));
        for arg in args.iter_mut().filter(|arg| *arg == "-f") {
            *arg = "--fake".into();
        }
    }
    args
}

/// Returns the values of `-o`.
fn option_lists(args: &mut [OsString]) -> impl Iterator<Item = &mut OsString> {
    let mut is_list = false;
    args.iter_mut().filter(move |arg| std::mem::replace(&mut is_list, *arg == "-o"))
}

fn remove_option(args: &mut [OsString], name: &str) {
    for list in option_lists(args) {
        if let Some(text) = list.to_str() {
            *list = options::all_but(&[text.into()], name).join(",").into();
        }
    }
}

fn main() -> ExitCode {
    keep_memory_out_of_core_dumps();
    // A command that needs more descriptors than it can have reports that by itself.
    let _ = efc_common::cli::raise_descriptor_limit();
    environment::check();
    let args = expand_link_name(std::env::args_os().collect());
    let cli = match command().try_get_matches_from(args).and_then(|m| Cli::from_arg_matches(&m)) {
        Ok(cli) => cli,
        Err(e) => {
            // Help and version are not failures.
            let code = if e.use_stderr() { 2 } else { 0 };
            // Ignore write errors such as a closed pipe.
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
                let sub = c.find_subcommand_mut(name).expect("find the subcommand");
                check(sub, &format!("{path} {name}"));
            }
        }
        let mut c = command();
        c.build();
        check(&mut c, "efc");
    }

    #[test]
    fn valid_arguments_parse_and_invalid_ones_exit_with_2() {
        for good in [
            &["status"][..],
            &["masters"],
            &["workers", "--master", "a:1", "drain", "w1"],
            &["workers", "drain", "w1", "--master", "a:1,b:2", "--json"],
            &["workers", "undrain", "w1"],
            &[
                "dataset",
                "create",
                "x",
                "s3://b/p",
                "-o",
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
            assert!(parse(good).is_ok(), "{good:?}: {}", parse(good).expect_err("a parse error"));
        }
        for bad in [
            &["workers", "drain"][..],
            &["dataset", "create", "x"],
            &["dataset", "create", "x", "s3://b", "--from-file", "-"],
            &["dataset", "create", "x", "--from-file", "-", "-o", "region=r"],
            &["sync"],
            &["sync", "a"],
            &["stats", "dataset://x"],
            &["warmup"],
            &["warmup", "a", "--concurrency", "0"],
            &["cache", "evict"],
            &["cache", "evict", "--all", "dataset://x"],
            &["cache", "pin"],
            &["masters", "add", "0", "h:1"],
            &["status", "--option", "json"],
        ] {
            assert_eq!(parse(bad).err().map(|e| e.exit_code()), Some(2), "{bad:?}");
        }
    }

    #[test]
    fn link_names_expand_to_commands() {
        let called = |args: &[&str]| expand_link_name(args.iter().map(Into::into).collect());
        assert_eq!(
            called(&["/usr/bin/efc-worker", "--cache-memory", "1GiB"])[1..],
            ["worker", "--cache-memory", "1GiB"]
        );
        assert_eq!(called(&["efc-master", "--help"]), ["efc", "master", "--help"]);
        assert_eq!(called(&["efc-master", "--version"]), ["efc", "--version"]);
        assert_eq!(called(&["efc-fuse", "mount", "a", "b"])[1..], ["mount", "a", "b"]);
        // mount(8) adds `rw` even if the user did not.
        let mounted = called(&["mount.efc", "src", "/mnt", "-n", "-o", "rw,uid=3,rw", "-t", "efc.x"]);
        assert_eq!(mounted[1..], ["mount", "src", "/mnt", "-o", "uid=3"]);
        assert_eq!(called(&["mount.efc", "src", "/mnt", "-o", "rw,writable"])[5], "writable");
        for source in ["s3://bucket", "server:/export"] {
            assert_eq!(called(&["mount.efc", source, "/mnt", "-o", "ro,writable"]).pop(), Some("ro".into()));
        }
    }
}
