//! Implements Fluid's EFCRuntime. Fluid designed this runtime for Alibaba's client, and starts each
//! component by running `/entrypoint.sh VERB ARGUMENTS` in the image.
//!
//! Fluid gives the workers' addresses to the master and the clients, but gives the master's address
//! to nobody. The workers therefore act as a rendezvous. They accept one-line requests on the port
//! that Fluid assigns:
//!
//! - The master advertises itself to every worker with `master HOST:PORT`.
//! - A client sends `who` to any worker. The reply is the master's address or an empty line.
//!
//! If the master's address changes, each worker starts again. Each mount that
//! uses the cluster's cache is handed over to a new process, which gets the new address.

use super::MASTER_PORT;
use super::run::{bare_flag, command, create_mountpoint, remove_other_states, state_dir};
use efc_common::cli::set_process_name;
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result, log};
use efc_fuse::dirs::{create_private, run_dir};
use efc_fuse::supervisor::replace::replace_program;
use efc_source::options::{self, split};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use parking_lot::{Condvar, Mutex};
use serde::Deserialize;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;
use tracing::{info, warn};

/// Where Fluid writes the addresses of the workers that are ready.
const ENDPOINTS: &str = "/etc/efc/efc-worker-endpoints.json";
/// Fluid considers the master alive while a process has this name in its command line.
const MASTER_NAME: &str = "master.py";
/// A directory of the node in a client's Pod, and an `emptyDir` volume in the master's.
const SHARED_DIR: &str = "/var/run/efc";
/// The file in the run directory from which commands in this Pod learn the master's address.
const MASTER_NOTE: &str = "master-address";
/// Fluid's driver waits for this file on a node before it starts clients there.
const SESSION_MANAGER: &str = "/var/run/efc/sessmgrd.sock";
/// Fluid recognises a mount by this file system subtype, which also appears in the mount's source.
const SUBTYPE: &str = "aliyun-alinas-efc";
/// An internal verb that starts the process that watches for a new master address.
const FOLLOW: &str = "follow";
/// The cache subdirectory on a host. Fluid removes it when the runtime is deleted.
const TIER: &str = "tier_dadi";
/// How often the master advertises its address, and how often clients check it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest backoff after a mount failed to switch to a new master.
const FOLLOW_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The time limit for connecting and for reading a line in the rendezvous protocol.
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of workers to query concurrently for the master's address.
const CONCURRENT_QUERIES: usize = 16;

/// Runs one of Fluid's verbs to completion.
///
/// # Errors
/// Returns [`Kind::Invalid`] for an unknown verb, or the error of the underlying command.
pub(super) fn run(words: &[String]) -> Result<()> {
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["master", _, _, options] => master(words, options),
        ["worker", options] => worker(options),
        ["fuse", source, mountpoint, options] => fuse(source, Path::new(mountpoint), options),
        [FOLLOW, mountpoint] => follow(Path::new(mountpoint), None),
        [FOLLOW, mountpoint, master] => follow(Path::new(mountpoint), master.parse().ok()),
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

/// Returns the IP address of this Pod.
fn own_address() -> Result<IpAddr> {
    // Kubernetes adds the address to /etc/hosts, unless the Pod uses the host's network.
    let name = std::env::var("HOSTNAME").unwrap_or_default();
    let by_name =
        (name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|a| a.ip()).find(|ip| !ip.is_loopback());
    let by_route = || {
        // Connecting a UDP socket sends nothing. It only selects the outgoing interface.
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect("192.0.2.1:9")?;
        socket.local_addr().map(|a| a.ip())
    };
    match by_name {
        Some(ip) => Ok(ip),
        None => by_route().map_err(|e| Error::from(e).with("HOSTNAME", name)),
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Endpoints {
    containerendpoints: Vec<String>,
}

/// Returns the workers that Fluid last listed as ready. The list may be stale, and is empty until
/// the first worker is ready.
fn workers() -> Vec<SocketAddr> {
    let text = fs_err::read(ENDPOINTS).unwrap_or_default();
    let endpoints: Endpoints = serde_json::from_slice(&text).unwrap_or_default();
    endpoints.containerendpoints.iter().filter_map(|e| e.parse().ok()).collect()
}

/// Sends one line to a worker and returns its reply.
fn request(worker: &SocketAddr, line: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(worker, RENDEZVOUS_TIMEOUT)?;
    stream.set_read_timeout(Some(RENDEZVOUS_TIMEOUT))?;
    stream.write_all(format!("{line}\n").as_bytes())?;
    read_line(&stream)
}

fn read_line(stream: &TcpStream) -> std::io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(256)).read_line(&mut line)?;
    Ok(line.trim().into())
}

fn master(words: &[String], raw_options: &str) -> Result<()> {
    let name = std::env::args_os().next().unwrap_or_default();
    if name != MASTER_NAME {
        return Err(self_command(MASTER_NAME).args(["fluid", "entrypoint"]).args(words).exec().into());
    }
    let pod = ["POD_NAME", "HOSTNAME"].into_iter().find_map(|name| std::env::var(name).ok()).unwrap_or_default();
    let runtime = option(raw_options, "client_owner").unwrap_or_default();
    if pod
        .rsplit_once('-')
        .is_some_and(|(set, ordinal)| set.ends_with("-master") && runtime.ends_with(set) && ordinal != "0")
    {
        eprintln!("efc: an EFCRuntime has one master, so this one stays idle; a CacheRuntime can have three");
        return crate::run_until_stopped(std::future::pending::<()>());
    }
    let address = SocketAddr::new(own_address()?, MASTER_PORT);
    note_master(address);
    remove_other_states()?;
    std::thread::Builder::new().name("efc-tell-master".into()).spawn(move || {
        loop {
            // Ignore errors, because a worker stays in the file for a while after it has exited.
            for worker in &workers() {
                drop(request(worker, &format!("master {address}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    })?;
    let mut args: Vec<String> = ["master", "--node-id=1", "--http=0.0.0.0:0"].map(String::from).into();
    args.extend([format!("--listen=0.0.0.0:{MASTER_PORT}"), format!("--advertise={address}")]);
    // Without the operator, the Pod has no better volume.
    let state = std::env::var_os("STATE").map_or_else(|| Path::new(SHARED_DIR).join("master"), |_| state_dir());
    args.push(format!("--data-dir={}", state.display()));
    args.extend(option(raw_options, "log-level").map(|level| format!("--log-level={level}")));
    command(args)
}

fn note_master(address: SocketAddr) {
    let written = fs_err::create_dir_all(run_dir());
    if let Err(e) = written.and_then(|()| fs_err::write(run_dir().join(MASTER_NOTE), address.to_string())) {
        eprintln!("efc: warning: commands in this Pod will need --master: {e}");
    }
}

/// Returns the master that this Pod of an EFCRuntime knows, if any.
pub(super) fn noted_master() -> Vec<String> {
    fs_err::read_to_string(run_dir().join(MASTER_NOTE)).into_iter().collect()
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

/// A worker's side of the rendezvous. It learns the master's address and passes it on to clients.
#[derive(Default)]
struct Rendezvous {
    master: Mutex<Option<SocketAddr>>,
    known: Condvar,
}

impl Rendezvous {
    fn serve(&self, stream: &TcpStream) -> std::io::Result<()> {
        stream.set_read_timeout(Some(RENDEZVOUS_TIMEOUT))?;
        let line = read_line(stream)?;
        let mut master = self.master.lock();
        if let Some(address) = line.strip_prefix("master ").and_then(|a| a.parse().ok()) {
            if master.replace(address).is_some_and(|before| before != address) {
                // After an exit, kubelet would back off, and no client could find the master.
                warn!(%address, "the master has moved; starting this worker again");
                let mut args = std::env::args();
                let failed = self_command(&args.next().unwrap_or_default()).args(args).exec();
                warn!(error = %failed, "cannot start again; exiting");
                std::process::exit(1);
            }
            self.known.notify_all();
        }
        let text = master.map(|address| address.to_string()).unwrap_or_default();
        (&*stream).write_all(format!("{text}\n").as_bytes())
    }

    fn wait(&self) -> SocketAddr {
        let mut master = self.master.lock();
        loop {
            match *master {
                Some(address) => return address,
                None => self.known.wait(&mut master),
            }
        }
    }
}

fn worker(raw_options: &str) -> Result<()> {
    let needed = |name: &str| {
        option(raw_options, name).ok_or_else(|| Error::new(Kind::Invalid, format!("no {name} in {raw_options}")))
    };
    let address = format!("0.0.0.0:{}", needed("server_port")?);
    let listener = TcpListener::bind(&address).map_err(|e| Error::from(e).with("server_port", address))?;
    let rendezvous = Arc::new(Rendezvous::default());
    let server = rendezvous.clone();
    std::thread::Builder::new().name("efc-meet".into()).spawn(move || {
        // Connections are served one at a time. The read timeout limits how long an idle one blocks
        // the others.
        for stream in listener.incoming().flatten() {
            drop(server.serve(&stream));
        }
    })?;
    let name = std::env::var("HOSTNAME").unwrap_or_else(|_| "worker".into());
    let bytes = capacity(&needed("cache_capacity_gb")?)?;
    let tier = match option(raw_options, "tmpfs") {
        // Fluid asks for tmpfs, but files in the host's tmpfs would remain after the worker moves
        // away. Use the worker's own memory instead.
        Some(_) => vec![format!("--cache-memory={bytes}")],
        // Fluid gives all workers on a host the same directory, so each uses its own subdirectory.
        None => disk(&Path::new(&needed("cache_media")?).join(TIER).join(&name), bytes)?,
    };
    let master = rendezvous.wait();
    note_master(master);
    let mut args: Vec<String> = ["worker", "--listen=0.0.0.0:0", "--http=0.0.0.0:0"].map(String::from).into();
    args.extend([format!("--master={master}"), format!("--advertise={}", own_address()?)]);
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

/// Returns the address of a reachable master, if any worker knows one. Queries several workers
/// concurrently, so that dead workers do not delay a Pod that is waiting for its mount.
fn find_master() -> Option<SocketAddr> {
    workers().chunks(CONCURRENT_QUERIES).find_map(|some| {
        let (sender, receiver) = channel();
        for worker in some {
            let worker = *worker;
            let sender = sender.clone();
            std::thread::spawn(move || {
                let reply = request(&worker, "who").ok().and_then(|reply| reply.parse().ok());
                // A worker keeps reporting a dead master until the next one advertises itself.
                if let Some(master) = reply.filter(|m| TcpStream::connect_timeout(m, RENDEZVOUS_TIMEOUT).is_ok()) {
                    // The receiver is gone if another worker replied first.
                    let _ = sender.send(master);
                }
            });
        }
        drop(sender);
        receiver.recv().ok()
    })
}

fn fuse(source: &str, mountpoint: &Path, raw_options: &str) -> Result<()> {
    create_mountpoint(mountpoint)?;
    share_run_dir()?;
    let master = find_master().inspect(|master| note_master(*master));
    if option(raw_options, "g_tier_EnableClusterCache").is_some() {
        let known = master.map(|address| address.to_string());
        self_command("efc").args(["fluid", "entrypoint", FOLLOW]).arg(mountpoint).args(known).spawn()?;
    }
    // `efc mount` starts its child processes by repeating its own command line with extra options.
    // Use exec, so that this process really has an `efc mount` command line.
    Err(self_command("efc").args(mount_args(source, mountpoint, raw_options, master)).exec().into())
}

/// Watches the master's address, and hands the mount over to a new process whenever it changes.
/// Runs until the mount's supervisor, which is the parent process, exits.
///
/// This also connects a mount that started without a master and has used a private cache so far.
/// That happens in a new runtime, where the master cannot advertise itself for about a minute,
/// until Kubernetes has delivered the workers' addresses.
fn follow(mountpoint: &Path, mut current: Option<SocketAddr>) -> Result<()> {
    set_pdeathsig(Signal::SIGKILL).map_err(std::io::Error::from)?;
    set_process_name(c"efc-follow");
    log::install("info", log::Format::Text, None)?;
    let mut pause = POLL_INTERVAL;
    loop {
        std::thread::sleep(pause);
        let Some(found) = find_master().filter(|found| Some(*found) != current) else { continue };
        match replace_program(mountpoint, None, &[format!("master={found}")]) {
            Ok(_) => {
                info!(master = %found, "the mount has followed the master");
                note_master(found);
                current = Some(found);
                pause = POLL_INTERVAL;
            }
            Err(e) => {
                warn!(error = %e, master = %found, "the mount cannot follow the master yet");
                // Back off, because each attempt briefly stalls the mount.
                pause = FOLLOW_PAUSE_MAX.min(pause * 2);
            }
        }
    }
}

/// Builds the arguments for `efc mount`.
fn mount_args(source: &str, mountpoint: &Path, raw_options: &str, master: Option<SocketAddr>) -> Vec<String> {
    // Skip `cache_dir` and `data_dir`, which only apply to a mount without a cluster. Also skip
    // unknown options, which are meant for Alibaba's client.
    let known = |name: &str| {
        let ours = options::OPTIONS.iter().map(|o| o.name).chain(efc_common::source::OPTIONS.iter().map(|o| o.name));
        ours.filter(|own| !["cache_dir", "data_dir"].contains(own)).any(|own| own == name)
    };
    let source = source.replacen(":/", "/", 1);
    let mut all = vec!["rw".into(), format!("subtype={SUBTYPE}"), format!("fsname=alifuse.{SUBTYPE}:{source}")];
    all.extend(master.map(|address| format!("master={address}")));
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
        let args = mount_args(
            "fs1-a.cn-hangzhou.nas.aliyuncs.com:/data/",
            Path::new("/efc/efc-fuse"),
            raw_options,
            "10.0.0.7:7480".parse().ok(),
        );
        assert_eq!(
            args.join(" "),
            "mount --foreground nfs://fs1-a.cn-hangzhou.nas.aliyuncs.com/data /efc/efc-fuse -o rw -o subtype=aliyun-alinas-efc \
             -o fsname=alifuse.aliyun-alinas-efc:fs1-a.cn-hangzhou.nas.aliyuncs.com/data/ -o master=10.0.0.7:7480 -o readahead=64MiB"
        );
        parse(args).expect("the arguments should parse");
    }

    /// Fluid cuts the scheme off `cpfs://HOST:/share/DIR`, and adds an option of Alibaba's client.
    #[test]
    fn a_cpfs_is_mounted_over_nfs() {
        let source = "cpfs-1a.cn-wulanchabu.cpfs.aliyuncs.com:/share/data/";
        let args = mount_args(source, Path::new("/efc/efc-fuse"), "protocol=nfs3,g_tier_EnableClusterCache=true", None);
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

    #[test]
    fn a_worker_passes_on_the_address_of_the_master() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let at = listener.local_addr().expect("address");
        let meeting = Arc::new(Rendezvous::default());
        let met = meeting.clone();
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(met.serve(&stream))));
        assert_eq!(request(&at, "who").expect("answer"), "");
        assert_eq!(request(&at, "master nobody").expect("answer"), "");
        assert_eq!(request(&at, "master 10.0.0.1:7480").expect("answer"), "10.0.0.1:7480");
        assert_eq!(request(&at, "who").expect("answer"), "10.0.0.1:7480");
        assert_eq!(meeting.wait().port(), 7480);
    }
}
