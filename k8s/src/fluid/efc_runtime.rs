//! Implements Fluid's EFCRuntime. Fluid designed this runtime for Alibaba's client, and starts each
//! component by running `/entrypoint.sh VERB ARGUMENTS` in the image.
//!
//! Fluid gives these pods neither a certificate nor the master's address. The operator adds both
//! ([`super::completion`]).

use super::MASTER_PORT;
use super::run::{bare_flag, command, create_mountpoint, remove_other_states, state_dir};
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::dirs::{create_private, run_dir};
use efc_source::options::{self, split};
use efc_trust::Role;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Fluid considers the master alive while a process has this name in its command line.
const MASTER_NAME: &str = "master.py";
/// A directory of the node in a client's Pod.
const SHARED_DIR: &str = "/var/run/efc";
/// Fluid's driver waits for this file on a node before it starts clients there.
const SESSION_MANAGER: &str = "/var/run/efc/sessmgrd.sock";
/// Fluid recognises a mount by this file system subtype, which also appears in the mount's source.
const SUBTYPE: &str = "aliyun-alinas-efc";
/// The cache subdirectory on a host. Fluid removes it when the runtime is deleted.
const TIER: &str = "tier_dadi";

/// Returns where a Pod has the certificate for `role`. Fluid mounts a ConfigMap at `/etc/efc`.
pub(super) fn pki_dir(role: Role) -> String {
    format!("/etc/efc-pki/{}", role.name())
}

/// Runs one of Fluid's verbs to completion.
///
/// # Errors
/// Returns [`Kind::Invalid`] for an unknown verb, or the error of the underlying command.
pub(super) fn run(words: &[String]) -> Result<()> {
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["master", ..] if std::env::args_os().next().is_none_or(|name| name != MASTER_NAME) => {
            Err(self_command(MASTER_NAME).args(["fluid", "entrypoint"]).args(words).exec().into())
        }
        // A StatefulSet does not replace a Pod that has failed, so this one must keep running.
        ["master" | "worker" | "fuse", ..] if std::env::var_os("EFC_PKI").is_none() => stay_idle(
            "this pod has no certificate, and waits to be replaced by EFC's operator. That needs \
             k8s/fluid/operator.yaml, and a master whose image has a tag that ends in -root",
        ),
        ["master", _, _, options] => master(options),
        ["worker", options] => worker(options),
        ["fuse", source, mountpoint, options] => fuse(source, Path::new(mountpoint), options),
        ["sessmgr"] => {
            // Alibaba's client needs a session manager. Our mounts have their own supervisors, so
            // only create the socket that Fluid waits for.
            let _ = fs_err::remove_file(SESSION_MANAGER);
            let listener =
                UnixListener::bind(SESSION_MANAGER).map_err(|e| Error::from(e).with("path", SESSION_MANAGER))?;
            for connection in listener.incoming() {
                drop(connection);
            }
            Ok(())
        }
        ["stop_sessmgr"] => {
            // The socket may already be gone.
            let _ = fs_err::remove_file(SESSION_MANAGER);
            Ok(())
        }
        ["stop_fuse", mountpoint] => match command(vec!["umount".into(), mountpoint.into()]) {
            Err(e) if e.is(Kind::NotFound) => Ok(()),
            other => other,
        },
        // There is nothing to initialise, and the master shuts down cleanly on a signal.
        ["stop_master", ..] | ["init_fuse", ..] => Ok(()),
        _ => {
            let text = format!(
                "`{}` is not a command of Fluid's EFCRuntime; the verbs are master, worker, fuse, sessmgr, \
                 init_fuse, stop_master, stop_fuse and stop_sessmgr",
                words.join(" ")
            );
            Err(Error::new(Kind::Invalid, text))
        }
    }
}

/// Returns a command that runs this executable with `name` as `argv[0]`.
fn self_command(name: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name);
    command
}

fn stay_idle(reason: &str) -> Result<()> {
    eprintln!("efc: {reason}");
    crate::run_until_stopped(std::future::pending::<()>())
}

/// Returns a variable that the operator sets.
fn variable(name: &str) -> Result<String> {
    std::env::var(name).map_err(|_| Error::new(Kind::Invalid, format!("{name} is not set; is the master disabled?")))
}

fn master(raw_options: &str) -> Result<()> {
    if !variable("POD_NAME")?.ends_with("-0") {
        return stay_idle("an EFCRuntime has one master, so this one stays idle; a CacheRuntime can have three");
    }
    remove_other_states()?;
    let mut args: Vec<String> = ["master", "--node-id=1", "--http=[::]:0"].map(String::from).into();
    args.push(format!("--listen=[::]:{MASTER_PORT}"));
    args.push(format!("--advertise={}", variable("EFC_MASTER")?));
    args.push(format!("--pki={}", pki_dir(Role::Master)));
    args.push(format!("--data-dir={}", state_dir().display()));
    args.extend(option(raw_options, "log-level").map(|level| format!("--log-level={level}")));
    command(args)
}

/// Moves the run directory to the node, where the guard finds the mount's sockets.
fn share_run_dir() -> Result<()> {
    let [namespace, name] =
        ["FLUID_RUNTIME_NS", "FLUID_RUNTIME_NAME"].map(|name| std::env::var(name).unwrap_or_default());
    if run_dir().exists() || !Path::new(SHARED_DIR).exists() {
        return Ok(());
    }
    let own = Path::new(SHARED_DIR).join(format!("{namespace}_{name}"));
    create_private(&own)?;
    run_dir().parent().map(fs_err::create_dir_all).transpose()?;
    Ok(fs_err::os::unix::fs::symlink(own, run_dir())?)
}

/// Returns the value of `name` in the option string that Fluid passed.
fn option(raw_options: &str, name: &str) -> Option<String> {
    split(&[raw_options.to_string()]).into_iter().find(|(n, _)| n == name).and_then(|(_, value)| value)
}

fn worker(raw_options: &str) -> Result<()> {
    let needed = |name: &str| {
        option(raw_options, name).ok_or_else(|| Error::new(Kind::Invalid, format!("no {name} in {raw_options}")))
    };
    let name = variable("POD_NAME")?;
    let bytes = capacity(&needed("cache_capacity_gb")?)?;
    let tier = match option(raw_options, "tmpfs") {
        // Fluid asks for tmpfs, but files in the host's tmpfs would remain after the worker moves
        // away. Use the worker's own memory instead.
        Some(_) => vec![format!("--cache-memory={bytes}")],
        // Fluid gives all workers on a host the same directory, so each uses its own subdirectory.
        None => disk(&Path::new(&needed("cache_media")?).join(TIER).join(&name), bytes)?,
    };
    let mut args: Vec<String> = ["worker", "--http=[::]:0"].map(String::from).into();
    args.push(format!("--listen=[::]:{}", needed("server_port")?));
    args.push(format!("--master={}", variable("EFC_MASTER")?));
    args.push(format!("--advertise={}", variable("POD_IP")?));
    args.push(format!("--id={name}"));
    args.extend(tier);
    command(args)
}

/// Converts `cache_capacity_gb` to bytes. Despite the name, Fluid means GiB.
fn capacity(gib: &str) -> Result<u64> {
    parse_bytes(&format!("{gib}GiB"))
}

/// Creates `dir`, which no other worker may use, and returns the arguments for a disk cache in it.
fn disk(dir: &Path, bytes: u64) -> Result<Vec<String>> {
    fs_err::create_dir_all(dir).map_err(|e| {
        let error = match Error::from(e) {
            e if e.is(Kind::PermissionDenied) => {
                let text = "the worker cannot write to its cache: use the image whose tag ends in -root";
                Error::new(e.kind(), text).caused_by(e)
            }
            e => e,
        };
        error.with("cache_media", dir.display())
    })?;
    Ok(vec!["--cache-memory=0".into(), format!("--cache-dir={}:{bytes}", dir.display())])
}

fn fuse(source: &str, mountpoint: &Path, raw_options: &str) -> Result<()> {
    create_mountpoint(mountpoint)?;
    share_run_dir()?;
    // `efc mount` starts its child processes by repeating its own command line with extra options.
    // Use exec, so that this process really has an `efc mount` command line.
    Err(self_command("efc").args(mount_args(source, mountpoint, raw_options)).exec().into())
}

/// Builds the arguments for `efc mount`.
fn mount_args(source: &str, mountpoint: &Path, raw_options: &str) -> Vec<String> {
    // Skip `cache_dir` and `data_dir`, which only apply to a mount without a cluster. Also skip
    // unknown options, which are meant for Alibaba's client.
    let known = |name: &str| {
        let ours = options::OPTIONS.iter().map(|o| o.name).chain(efc_common::source::OPTIONS.iter().map(|o| o.name));
        ours.filter(|own| !["cache_dir", "data_dir"].contains(own)).any(|own| own == name)
    };
    let source = source.replacen(":/", "/", 1);
    let mut all = vec!["rw".into(), format!("subtype={SUBTYPE}"), format!("fsname=alifuse.{SUBTYPE}:{source}")];
    let own = split(&[raw_options.to_string()]).into_iter().filter(|(name, _)| known(name));
    all.extend(own.map(|(name, value)| bare_flag(&options::text(name, value))));
    let mut args = vec!["mount".into(), "--foreground".into(), format!("nfs://{}", source.trim_end_matches('/'))];
    args.push(mountpoint.display().to_string());
    args.extend(all.into_iter().flat_map(|o| ["-o".into(), o]));
    args
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fluid::run::parse;

    #[test]
    fn a_mount_has_the_type_and_source_that_fluid_expects() {
        let raw_options = "g_tier_EnableClusterCache=true,assign_uuid=default-demo-fuse,readahead=64MiB";
        let args = mount_args("fs1-a.cn-hangzhou.nas.aliyuncs.com:/data/", Path::new("/efc/efc-fuse"), raw_options);
        assert_eq!(
            args.join(" "),
            "mount --foreground nfs://fs1-a.cn-hangzhou.nas.aliyuncs.com/data /efc/efc-fuse -o rw -o subtype=aliyun-alinas-efc \
             -o fsname=alifuse.aliyun-alinas-efc:fs1-a.cn-hangzhou.nas.aliyuncs.com/data/ -o readahead=64MiB"
        );
        parse(args).expect("the arguments should parse");
    }

    /// Fluid cuts the scheme off `cpfs://HOST:/share/DIR`, and adds an option of Alibaba's client.
    #[test]
    fn a_cpfs_is_mounted_over_nfs() {
        let source = "cpfs-1a.cn-wulanchabu.cpfs.aliyuncs.com:/share/data/";
        let args = mount_args(source, Path::new("/efc/efc-fuse"), "protocol=nfs3,g_tier_EnableClusterCache=true");
        assert_eq!(args[2], "nfs://cpfs-1a.cn-wulanchabu.cpfs.aliyuncs.com/share/data");
        assert!(!args.join(" ").contains("protocol"), "{args:?}");
        parse(args).expect("the arguments should parse");
    }

    #[test]
    fn the_disk_cache_has_the_configured_size() {
        let dir = tempfile::tempdir().expect("dir");
        let cache_dir = dir.path().join("tier_dadi/demo-worker-0");
        assert_eq!(
            disk(&cache_dir, capacity("15").expect("size")).expect("disk")[1],
            format!("--cache-dir={}:16106127360", cache_dir.display())
        );
        assert!(cache_dir.is_dir());
    }
}
