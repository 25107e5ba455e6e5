//! Lets mounts outlive the container of the node supervisor (`efc supervisor`), by giving them a
//! cgroup, an executable and a log on the host.
//!
//! A container runtime stops a container by killing every process in its cgroup, and the kernel may
//! do the same when the container runs out of memory. The node supervisor therefore assigns a host
//! cgroup to each mount. The mount's first process, its supervisor, joins that cgroup before
//! starting any children (see [`enter`] and cgroups(7)).
//!
//! The container's files also disappear, so the executable and the CA certificates are copied to
//! the host. The C library needs no copy, because all processes of the mounts keep it open.

use super::container;
use super::replace::replace_program;
use crate::control;
use crate::kernel::mounts_of;
use efc_common::cli::absolute_path;
use efc_common::id::{ContentId, hex};
use efc_common::{Error, Kind, Result};
use efc_source::program;
use fs_err as fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use tracing::{info, warn};

/// The environment variable that lists the `cgroup.procs` files for a supervisor to join, separated
/// by colons.
pub(super) const CGROUP: &str = "EFC_CGROUP";
/// Subdirectories of the host directory.
const PROGRAMS: &str = "bin";
const LOGS: &str = "log";
/// The CA bundle on Debian, on which EFC's image is based.
const CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The environment variable that overrides the path of the CA bundle, as in OpenSSL.
const CERTIFICATES_VARIABLE: &str = "SSL_CERT_FILE";
/// A log larger than this is rotated when its mount starts.
const LOG_BYTES: u64 = 16 << 20;
/// The parent cgroup of all mounts.
const PARENT: &str = "efc";

/// The resources that the node supervisor uses outside its container.
#[derive(Debug)]
pub(super) struct Host {
    /// The directory on the host (`--host-dir`).
    dir: PathBuf,
    /// The copy of this program in `dir`.
    pub(super) program: PathBuf,
    /// The copy of the CA bundle in `dir`.
    certificates: Option<PathBuf>,
    cgroups: Cgroups,
}

impl Host {
    /// Finds the host's cgroups and copies the files to `dir`. Every node supervisor container must
    /// have this host directory mounted at the same path.
    ///
    /// # Errors
    /// Returns the errors of [`Cgroups::of_container`]. Also fails if `dir` is not writable or does
    /// not allow execution.
    pub(super) fn new(dir: &Path) -> Result<Host> {
        let dir = absolute_path(dir)?;
        let cgroups = Cgroups::of_container()?;
        let with = |e: std::io::Error| Error::from(e).with("host-dir", dir.display());
        fs::create_dir_all(dir.join(PROGRAMS)).map_err(with)?;
        // The logs name the files of every pod.
        crate::dirs::create_private(&dir.join(LOGS)).map_err(with)?;
        let name = concat!("efc-", env!("CARGO_PKG_VERSION"));
        let program = install(Path::new(program::RUNNING), &dir.join(PROGRAMS), name).map_err(with)?;
        let runs = Command::new(&program).arg("--version").stdout(Stdio::null()).status();
        runs.map_err(|e| {
            let text = format!("no program can be started from --host-dir {} (mounted noexec?)", dir.display());
            Error::new(Kind::Unsupported, text).caused_by(e)
        })?;
        let has_certificates = Path::new(CERTIFICATES).exists();
        let copy = || install(Path::new(CERTIFICATES), &dir, "certificates").map_err(with);
        let certificates = has_certificates.then(copy).transpose()?;
        Ok(Host { dir, program, certificates, cgroups })
    }

    /// Creates a mount's cgroup with an optional memory limit, and returns the environment
    /// variables for its supervisor.
    ///
    /// # Errors
    /// Fails if the cgroup cannot be created or configured.
    pub(super) fn environment(&self, mount: &str, memory_bytes: Option<u64>) -> Result<Vec<(&'static str, String)>> {
        let cgroup = self.cgroups.create(mount, memory_bytes)?;
        let certificates = self.certificates.iter().map(|path| (CERTIFICATES_VARIABLE, path.display().to_string()));
        Ok([(CGROUP, cgroup)].into_iter().chain(certificates).collect())
    }

    /// Returns the default log file of a mount. A large log is rotated first, keeping one old copy.
    pub(super) fn log(&self, mount: &str) -> PathBuf {
        let path = self.dir.join(LOGS).join(mount).with_extension("log");
        if fs::metadata(&path).is_ok_and(|m| m.len() > LOG_BYTES) {
            // If the rename fails, the log just keeps growing.
            let _ = fs::rename(&path, path.with_extension("log.old"));
        }
        path
    }

    /// Removes the cgroup of a mount that has stopped.
    pub(super) fn remove_cgroup(&self, mount: &str) {
        // This fails if a process remains in the cgroup. The next node supervisor then tries again.
        let _ = fs::remove_dir(self.cgroups.memory.join(PARENT).join(mount));
    }

    /// Upgrades the mounts of earlier node supervisors to this program, one at a time. If all
    /// upgrades succeed, the old executables are deleted.
    pub(super) fn upgrade_mounts(&self) {
        let mut all_upgraded = true;
        for mount in control::mounts() {
            let Some(mount) = mount else {
                all_upgraded = false;
                continue;
            };
            // A container serves this mount with its own executable.
            if container::socket(&mount.mountpoint).exists() {
                continue;
            }
            let server = fs::read_link(format!("/proc/{}/exe", mount.pid)).unwrap_or_default();
            if server.file_name() == self.program.file_name() {
                continue;
            }
            let mountpoint = mount.mountpoint.display().to_string();
            match replace_program(&mount.mountpoint, Some(self.program.clone()), &[]) {
                Ok(event) => info!(mountpoint, pause_ms = event.pause_ms, "upgraded the mount to this program"),
                Err(e) => {
                    all_upgraded = false;
                    warn!(mountpoint, error = %e, "cannot upgrade the mount; it keeps running the old program");
                }
            }
        }
        let all = fs::read_dir(self.dir.join(PROGRAMS)).into_iter().flatten().flatten().map(|e| e.path());
        for old in all.filter(|path| all_upgraded && *path != self.program) {
            // Deleting an executable does not affect the processes that run it.
            if let Err(e) = fs::remove_file(&old) {
                warn!(program = %old.display(), error = %e, "cannot remove an old program");
            }
        }
    }
}

/// Copies a file into `dir` under a name that includes a hash of its content, unless that copy
/// exists.
fn install(file: &Path, dir: &Path, name: &str) -> std::io::Result<PathBuf> {
    let bytes = fs::read(file)?;
    let path = dir.join(format!("{name}-{}", hex(&ContentId::of(&[&bytes]).0[..8])));
    if !path.exists() {
        let fresh = path.with_extension("new");
        fs::write(&fresh, &bytes)?;
        fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o755))?;
        fs::rename(&fresh, &path)?;
    }
    Ok(path)
}

/// The cgroup hierarchies of the host.
#[derive(Debug)]
struct Cgroups {
    /// The hierarchy with the memory controller. With cgroup v2, it is the only one.
    memory: PathBuf,
    /// The remaining hierarchies, with cgroup v1.
    others: Vec<PathBuf>,
}

impl Cgroups {
    /// Finds the host's hierarchies from inside this container and creates the parent cgroup.
    ///
    /// # Errors
    /// Returns [`Kind::Unsupported`] if stopping the container would kill its processes regardless
    /// of their cgroup, or if the host's cgroups are not accessible.
    fn of_container() -> Result<Cgroups> {
        let ours = fs::read_to_string("/proc/self/cgroup")?;
        // If pid 1 is in this cgroup, the container has its own pid namespace, and all its
        // processes die with pid 1.
        if ours == fs::read_to_string("/proc/1/cgroup")? {
            let text = "mounts would stop with this container: run it with hostPID: true (docker: --pid=host)";
            return Err(Error::new(Kind::Unsupported, text));
        }
        // In a private cgroup namespace, the container's cgroup appears as the root. Every cgroup
        // below it is destroyed with the container.
        let sees_host = ours.lines().filter_map(|l| l.split_once(':')?.1.split_once(':')).any(|(controllers, path)| {
            path != "/" && (controllers.is_empty() || controllers.split(',').any(|c| c == "memory"))
        });
        // cgroup v2 does not allow moving a process out of its cgroup namespace.
        if !sees_host && ours.trim() == "0::/" {
            let text = "mounts would stop with this container: it needs the host's cgroups (docker: --cgroupns=host)";
            return Err(Error::new(Kind::Unsupported, text));
        }
        let seen = if sees_host { Cgroups::seen_by("/proc/self")? } else { None };
        let cgroups = match seen {
            Some(seen) => seen,
            None => Cgroups::seen_by("/proc/1")?.ok_or_else(|| {
                Error::new(Kind::Unsupported, "the host has no cgroup hierarchy with a memory controller")
            })?,
        };
        cgroups.prepare().map_err(|e| {
            let text = "the host's cgroups cannot be changed: run the container privileged";
            Error::new(Kind::Unsupported, text).caused_by(e)
        })?;
        Ok(cgroups)
    }

    /// Returns the hierarchies whose root is mounted in the mount namespace of `process`.
    fn seen_by(process: &str) -> Result<Option<Cgroups>> {
        let mut memory = None;
        let mut others = Vec::new();
        for mount in mounts_of(process)? {
            // From inside a cgroup namespace, the host's root appears as a path such as `/../..`.
            if !mount.root.components().all(|c| matches!(c, Component::RootDir | Component::ParentDir)) {
                continue;
            }
            let relative = mount.mountpoint.strip_prefix("/").unwrap_or(&mount.mountpoint);
            let root = Path::new(process).join("root").join(relative);
            let counts_memory = match mount.fs_type.as_str() {
                "cgroup2" => {
                    fs::read_to_string(root.join("cgroup.controllers"))?.split_whitespace().any(|c| c == "memory")
                }
                "cgroup" => mount.options.split(',').any(|c| c == "memory"),
                _ => continue,
            };
            if counts_memory { memory = Some(root) } else { others.push(root) }
        }
        Ok(memory.map(|memory| Cgroups { memory, others }))
    }

    fn prepare(&self) -> std::io::Result<()> {
        let parent = self.memory.join(PARENT);
        fs::create_dir_all(&parent)?;
        for above in [&self.memory, &parent] {
            // This file exists only in cgroup v2. Container hosts already enable the memory
            // controller at the root.
            let control = above.join("cgroup.subtree_control");
            if control.exists() && !fs::read_to_string(&control)?.split_whitespace().any(|c| c == "memory") {
                fs::write(control, "+memory")?;
            }
        }
        // Remove the cgroups of stopped mounts. The kernel refuses to remove cgroups that are in
        // use.
        for e in fs::read_dir(parent)?.flatten() {
            drop(fs::remove_dir(e.path()));
        }
        Ok(())
    }

    /// Creates a mount's cgroup and returns the value for the [`CGROUP`] variable.
    fn create(&self, name: &str, memory_bytes: Option<u64>) -> Result<String> {
        let dir = self.memory.join(PARENT).join(name);
        let with = |e: std::io::Error| Error::from(e).with("cgroup", dir.display());
        fs::create_dir_all(&dir).map_err(with)?;
        if let Some(bytes) = memory_bytes {
            let files = ["memory.max", "memory.limit_in_bytes"].map(|f| dir.join(f));
            let file = files.iter().find(|f| f.exists()).unwrap_or(&files[0]);
            fs::write(file, bytes.to_string()).map_err(with)?;
        }
        let dirs = self.others.iter().chain([&dir]);
        Ok(dirs.map(|d| d.join("cgroup.procs").display().to_string()).collect::<Vec<_>>().join(":"))
    }
}

/// Moves this process into the cgroup that the node supervisor assigned, if any. Processes that it
/// starts later inherit the cgroup.
///
/// # Errors
/// Fails if the cgroup cannot be joined, because the mount would then die with the container.
pub(super) fn enter() -> Result<()> {
    let files = std::env::var(CGROUP).unwrap_or_default();
    for file in files.split(':').filter(|f| !f.is_empty()) {
        // Pid 0 stands for the writing process.
        fs::write(file, "0").map_err(|e| Error::from(e).with("cgroup", file))?;
    }
    Ok(())
}
