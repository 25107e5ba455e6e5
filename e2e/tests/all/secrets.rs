//! Tests that secrets do not leak. It uses a recognizable secret key and then searches for it in
//! network packets, files, command output and core dumps.

use anyhow::{Context, Result, ensure};
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, WorkerSpec, program};
use efc_testkit::oss::{Identity, OssOptions, OssServer};
use nix::sys::signal::Signal;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use std::collections::HashSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const ID: &str = "PlantedKeyId";
const SECRET: &str = "PlantedSecret0ThatNobodyMaySee";
/// A mistyped secret, which must not leak either.
const WRONG: &str = "WrongSecret0ThatNobodyMaySeeEither";

/// Whether the key id or a secret appeared in any packet on this host.
#[derive(Default)]
struct Seen {
    id: bool,
    secret: bool,
}

/// Spawns a thread that inspects the packets on all interfaces until `stop` is set.
fn capture_packets(stop: Arc<AtomicBool>) -> Result<JoinHandle<std::io::Result<Seen>>> {
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(100))?;
    let mut packets = std::fs::File::from(socket);
    Ok(std::thread::spawn(move || {
        let (mut seen, mut packet) = (Seen::default(), vec![0; 1 << 17]);
        while !stop.load(Relaxed) {
            match packets.read(&mut packet) {
                Ok(n) => {
                    let text = String::from_utf8_lossy(&packet[..n]);
                    seen.id |= text.contains(ID);
                    seen.secret |= text.contains(SECRET) || text.contains(WRONG);
                }
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
        }
        Ok(seen)
    }))
}

fn contains_secret(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    text.contains(SECRET) || text.contains(WRONG)
}

/// Collects the files under `dir` that contain a secret. Skips the directory `mounted`.
fn find_files_with_secret(dir: &Path, mounted: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let (path, kind) = (entry.path(), entry.file_type());
        if path == mounted {
            continue;
        }
        match kind {
            Ok(kind) if kind.is_dir() => find_files_with_secret(&path, mounted, found),
            Ok(kind) if kind.is_file() && std::fs::read(&path).is_ok_and(|bytes| contains_secret(&bytes)) => {
                found.push(path)
            }
            _ => {}
        }
    }
}

/// Checks that a process has disabled core dumps, then forces one and moves it to `dir`.
fn dump_core(pid: u32, dir: &Path) -> Result<()> {
    // EFC sets the limit to 1 because, unlike 0, that also stops dumps that are piped to a program.
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits"))?;
    let limit = limits.lines().find_map(|l| l.strip_prefix("Max core file size")?.split_whitespace().next());
    ensure!(limit == Some("1"), "core dumps are not switched off: {limit:?}");
    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern")?;
    if pattern.starts_with(['|', '/']) {
        eprintln!("not tried: core dumps of this host go to {pattern}");
        return Ok(());
    }
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd"))?;
    let cores = || {
        let files = std::fs::read_dir(&cwd).into_iter().flatten().flatten().map(|f| f.path());
        let is_core = |p: &PathBuf| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with("core"));
        // Include the modification time, because the new dump may overwrite an old one.
        let with_time = |p: PathBuf| Some((p.metadata().ok()?.modified().ok()?, p));
        files.filter(is_core).filter_map(with_time).collect::<HashSet<_>>()
    };
    let before = cores();
    let unlimited = nix::libc::rlimit { rlim_cur: nix::libc::RLIM_INFINITY, rlim_max: nix::libc::RLIM_INFINITY };
    // SAFETY: `unlimited` outlives the call, and the pointer for the old limit may be null.
    let set =
        unsafe { nix::libc::prlimit(pid as i32, nix::libc::RLIMIT_CORE, &raw const unlimited, std::ptr::null_mut()) };
    ensure!(set == 0, "the limit of core dumps cannot be raised: {}", std::io::Error::last_os_error());
    efc_e2e::kill(pid, Signal::SIGABRT)?;
    let mut made = Vec::new();
    efc_e2e::wait_for("a core dump", Duration::from_secs(20), || {
        made = cores().difference(&before).cloned().collect();
        Ok(!made.is_empty() && !Path::new(&format!("/proc/{pid}")).exists())
    })?;
    for (_, core) in made {
        ensure!(std::fs::metadata(&core)?.len() > 0, "an empty dump");
        std::fs::copy(&core, dir.join("core"))?;
        std::fs::remove_file(&core)?;
    }
    Ok(())
}

#[test]
fn a_secret_key_does_not_leak() -> Result<()> {
    let identities = vec![Identity::new(ID, SECRET)];
    let server = OssServer::start_with(OssOptions { identities, ..OssOptions::s3() })?;
    server.create_bucket("b");
    let lan = Lan::new(0)?;
    // Use a remote worker, so that the mount has to send the key over the network.
    let worker = WorkerSpec { memory: "64MiB".into(), disk: "64MiB".into(), remote: true, ..WorkerSpec::default() };
    let cluster = Cluster::start_at(&lan.host(), 1, &[worker])?;
    let stop = Arc::new(AtomicBool::new(false));
    let packets = capture_packets(stop.clone())?;

    let options = format!("rw,log_level=debug,endpoint={},region=us-east-1,{}", server.endpoint(), cluster.option());
    let env = |secret| [("AWS_ACCESS_KEY_ID", ID), ("AWS_SECRET_ACCESS_KEY", secret)];
    let mount = Mount::start("s3://b", &[&options], &env(SECRET))?;
    let text = "x".repeat(1 << 20);
    std::fs::write(mount.path.join("file"), &text)?;
    // Kill the mount process, so that the key is passed to its replacement.
    mount.kill_server();
    std::fs::write(mount.path.join("other"), &text)?;
    let second = Mount::start("s3://b", &[&options], &env(SECRET))?;
    ensure!(std::fs::read_to_string(second.path.join("file"))? == text);
    ensure!(cluster.metric("efc_cache_served_bytes_total", "")? > 0.0, "the worker has not used the key");

    let mut outputs = Vec::new();
    let refused = Mount::start("s3://b", &[&options], &env(WRONG)).err().context("a wrong key was accepted")?;
    outputs.push(("an error", format!("{refused:#}")));
    outputs.push(("statistics", mount.stats()?.to_string()));
    for args in [&["status"][..], &["sessions"], &["workers"], &["cache", "stat"], &["top"], &["why", "s3://b/file"]] {
        outputs.push(("a command", cluster.efc(args)?.to_string()));
    }
    for command in ["history", "logs", "bundle"] {
        let out = Command::new(program("efc")?).arg(command).arg(&mount.path).output()?;
        ensure!(out.status.success(), "efc {command} failed");
        outputs.push((command, String::from_utf8_lossy(&out.stdout).into_owned()));
    }
    let metrics = efc_testkit::http::request("GET", &format!("http://{}/metrics", cluster.workers[0].http), b"")?;
    outputs.push(("metrics", metrics.ok()?.text()));
    let children = [&cluster.masters[0].child, &cluster.workers[0].child];
    let pids = children.into_iter().flatten().map(|c| c.pid()).chain([mount.supervisor(), mount.pid()]);
    for pid in pids {
        let line = std::fs::read(format!("/proc/{pid}/cmdline"))?;
        ensure!(!line.is_empty(), "process {pid} has gone");
        outputs.push(("a command line", String::from_utf8_lossy(&line).into_owned()));
    }
    for (what, text) in &outputs {
        ensure!(!contains_secret(text.as_bytes()), "{what} shows the secret: {text}");
    }

    dump_core(mount.pid(), cluster.dir())?;
    ensure!(std::fs::read_to_string(mount.path.join("file"))? == text, "wrong content after the core dump");

    let mut found = Vec::new();
    let own = mount.path.parent().context("directory")?;
    find_files_with_secret(cluster.dir(), &mount.path, &mut found);
    find_files_with_secret(own, &mount.path, &mut found);
    ["/run/efc", "/var/lib/efc"].iter().for_each(|dir| find_files_with_secret(Path::new(dir), own, &mut found));
    ensure!(found.is_empty(), "files that show the secret: {found:?}");

    stop.store(true, Relaxed);
    let seen = packets.join().ok().context("the listener panicked")??;
    ensure!(seen.id, "the packet capture missed the key id, which every request to the store contains");
    ensure!(!seen.secret, "the secret went over the network in the clear");
    second.unmount()?;
    mount.unmount()
}

/// A worker's disk tier contains plaintext only if the worker runs without `--encrypt`.
#[test]
fn the_disk_cache_is_encrypted_and_deleted_with_its_dataset() -> Result<()> {
    for encrypt in [false, true] {
        let lan = Lan::new(0)?;
        let mut args = vec!["--allow-local-sources".to_string()];
        args.extend(encrypt.then(|| "--encrypt".to_string()));
        let worker =
            WorkerSpec { memory: "16MiB".into(), disk: "64MiB".into(), remote: true, args, ..Default::default() };
        let mut cluster = Cluster::start_at(&lan.host(), 1, &[worker])?;
        let origin = cluster.dir().join("origin");
        std::fs::create_dir(&origin)?;
        let text = SECRET.repeat(100_000);
        std::fs::write(origin.join("f"), &text)?;
        cluster.efc(&["dataset", "create", "d", &format!("file://{}", origin.display())])?;

        let mount = Mount::start("dataset://d", &[&cluster.option()], &[])?;
        ensure!(std::fs::read_to_string(mount.path.join("f"))? == text);
        mount.unmount()?;
        // Restart the worker to clear its memory tier.
        cluster.workers[0].replace()?;
        let mut found = Vec::new();
        find_files_with_secret(&cluster.dir().join("w1/disk"), Path::new(""), &mut found);
        ensure!(found.is_empty() == encrypt, "encrypted: {encrypt}, files with plaintext: {found:?}");

        let mount = Mount::start("dataset://d", &[&cluster.option()], &[])?;
        ensure!(std::fs::read_to_string(mount.path.join("f"))? == text);
        let served = cluster.metric("efc_cache_served_bytes_total", "disk")?;
        ensure!(served >= text.len() as f64, "only {served} bytes came from the disk");
        mount.unmount()?;

        cluster.efc(&["dataset", "delete", "d", "--yes"])?;
        if encrypt {
            efc_e2e::wait_for("the cached data to be deleted", Duration::from_secs(20), || {
                Ok(cluster.efc(&["cache", "stat"])?["segments"] == 0)
            })?;
        }
    }
    Ok(())
}
