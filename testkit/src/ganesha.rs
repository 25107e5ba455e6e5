//! Runs Debian's nfs-ganesha as a private NFS server for one directory.
//!
//! The server speaks NFSv3 with MOUNT, and NFSv4.0 to 4.2, by default on loopback only. For NFSv3,
//! ganesha exits unless it can register with rpcbind, so this module starts rpcbind if necessary.
//! It leaves rpcbind running, because other servers share it.
//!
//! Tests must connect by port number, because rpcbind only knows the instance that started last.

use crate::port::Port;
use crate::process::{Guarded, START_TIMEOUT, connects, scratch, scratch_root};
use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The configuration of a server. The default suits most tests.
#[derive(Debug, Clone, Default)]
pub struct GaneshaOptions {
    /// Whether the export is read-only.
    pub read_only: bool,
    /// Whether to map the user `root` to `nobody`.
    pub root_squash: bool,
    /// Whether to listen on all addresses instead of loopback only.
    pub everywhere: bool,
    /// Whether the server refuses NFSv3.
    pub only_v4: bool,
    /// Whether NFSv4 has a grace period of five seconds after a restart.
    pub has_grace: bool,
    /// Whether the export demands Kerberos.
    pub kerberos: bool,
    /// Whether NFSv4 names owners, in the domain `efc.test`, and refuses numbers.
    pub names_owners: bool,
    /// Further settings of the export, such as `DisableReaddirPlus = true;`.
    pub more: &'static str,
}

/// A running nfs-ganesha server. It stops on drop.
#[derive(Debug)]
pub struct Ganesha {
    child: Guarded,
    export: PathBuf,
    nfs: Port,
    mount: Port,
    _others: [Port; 2],
    state: TempDir,
}

impl Ganesha {
    /// Exports `export_dir` read-write, without root squashing. Startup takes about a second.
    ///
    /// # Errors
    /// Fails if ganesha is not installed or does not become ready. The error includes its log.
    pub fn start(export_dir: &Path) -> Result<Ganesha> {
        Ganesha::start_with(export_dir, &GaneshaOptions::default())
    }

    /// Starts a server if a test's kind of origin is `nfs`, or `nfs4` for one that refuses NFSv3.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn of_kind(kind: &str, export_dir: &Path) -> Option<Ganesha> {
        let options = GaneshaOptions { only_v4: kind == "nfs4", ..GaneshaOptions::default() };
        kind.starts_with("nfs").then(|| Ganesha::start_with(export_dir, &options).expect("ganesha"))
    }

    /// Exports `export_dir` with the given options.
    ///
    /// # Errors
    /// See [`Ganesha::start`].
    pub fn start_with(export_dir: &Path, options: &GaneshaOptions) -> Result<Ganesha> {
        let export = export_dir.canonicalize().with_context(|| format!("export {}", export_dir.display()))?;
        let state = scratch("ganesha")?;
        fs::create_dir(state.path().join("recov"))?;
        let [nfs, mount, nlm, quota] = Port::lease_many()?;
        let conf = config(&export, state.path(), [&nfs, &mount, &nlm, &quota], options);
        fs::write(state.path().join("ganesha.conf"), conf)?;
        let _turn = lock_startup()?;
        ensure_rpcbind()?;
        let child = launch(state.path())?;
        let mut server = Ganesha { child, export, nfs, mount, _others: [nlm, quota], state };
        server.wait_ready()?;
        Ok(server)
    }

    /// Returns the NFS port.
    pub fn port(&self) -> u16 {
        self.nfs.number()
    }

    /// Returns the port of the NFSv3 MOUNT service.
    pub fn mount_port(&self) -> u16 {
        self.mount.number()
    }

    /// Returns the exported directory, which is also its path in both versions of NFS.
    pub fn export(&self) -> &Path {
        &self.export
    }

    /// Returns the source URL, `nfs://127.0.0.1:PORT/EXPORT`. Pass [`Ganesha::mount_port`] with it
    /// as the option `mount_port`.
    pub fn url(&self) -> String {
        format!("nfs://127.0.0.1:{}{}", self.port(), self.export.display())
    }

    /// Returns the server's pid.
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }

    /// Returns the path of the server's log.
    pub fn log_path(&self) -> PathBuf {
        self.state.path().join("ganesha.log")
    }

    /// Simulates a crash with SIGKILL. The ports stay reserved for [`Ganesha::restart`].
    pub fn kill(&mut self) {
        self.child.kill_hard();
    }

    /// Restarts the server with the same ports and state. Kills the old process if it is still
    /// running.
    ///
    /// # Errors
    /// See [`Ganesha::start`].
    pub fn restart(&mut self) -> Result<()> {
        self.child.kill_hard();
        let _turn = lock_startup()?;
        self.child = launch(self.state.path())?;
        self.wait_ready()
    }

    /// Freezes the server with SIGSTOP, so that connections stay open but get no replies. Returns
    /// once all its threads have stopped.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn freeze(&self) -> Result<()> {
        self.child.signal(nix::sys::signal::Signal::SIGSTOP)?;
        let pid = nix::unistd::Pid::from_raw(self.child.pid() as i32);
        waitid(Id::Pid(pid), WaitPidFlag::WSTOPPED).context("wait for ganesha to stop")?;
        Ok(())
    }

    /// Resumes the server after [`Ganesha::freeze`].
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn thaw(&self) -> Result<()> {
        self.child.signal(nix::sys::signal::Signal::SIGCONT)
    }

    fn wait_ready(&mut self) -> Result<()> {
        let log = self.log_path();
        let port = self.port();
        // The port opens before the exports are ready, so check the log too. Match the pid to skip
        // lines from before a restart.
        let us = format!("ganesha-{}[", self.child.pid());
        self.child.wait_until("NFS answered", START_TIMEOUT, || {
            let ready = |line: &str| line.contains(&us) && line.contains("NFS SERVER INITIALIZED");
            connects(port) && fs::read_to_string(&log).is_ok_and(|text| text.lines().any(ready))
        })
    }
}

impl Drop for Ganesha {
    fn drop(&mut self) {
        // A graceful shutdown takes over 10 s with open NFSv4 leases, and there is nothing to save.
        self.child.kill_hard();
    }
}

fn launch(state: &Path) -> Result<Guarded> {
    let mut command = Command::new("ganesha.nfsd");
    command.arg("-F").arg("-p").arg(state.join("pid")).arg("-f").arg(state.join("ganesha.conf"));
    command.args(["-L", "STDOUT"]);
    Guarded::spawn("ganesha", command, state)
}

/// Builds the configuration. Attributes are not cached, so direct changes to the exported directory
/// are visible immediately.
fn config(export: &Path, state: &Path, ports: [&Port; 4], options: &GaneshaOptions) -> String {
    let [nfs, mount, nlm, quota] = ports.map(Port::number);
    let access = if options.read_only { "RO" } else { "RW" };
    let squash = if options.root_squash { "Root_Squash" } else { "No_Root_Squash" };
    let (protocols, graceless) = (if options.only_v4 { "4" } else { "3, 4" }, !options.has_grace);
    let security = if options.kerberos { "krb5" } else { "sys" };
    let (named, numeric) = (options.names_owners, !options.names_owners);
    let bind = if options.everywhere { "0.0.0.0" } else { "127.0.0.1" };
    let (export, state) = (export.display(), state.display());
    let more = options.more;
    format!(
        r#"NFS_CORE_PARAM {{
  Protocols = {protocols};
  NFS_Port = {nfs}; MNT_Port = {mount}; NLM_Port = {nlm}; Rquota_Port = {quota};
  Bind_addr = {bind};
  Enable_NLM = false; Enable_RQUOTA = false;
  mount_path_pseudo = false;
}}
NFSv4 {{
  RecoveryBackend = fs; RecoveryRoot = "{state}/recov";
  Minor_Versions = 0, 1, 2;
  Grace_Period = 5; Lease_Lifetime = 20; Graceless = {graceless};
  Only_Numeric_Owners = {numeric}; Allow_Numeric_Owners = {numeric};
  UseGetpwnam = {named}; DomainName = "efc.test";
}}
MDCACHE {{ Entries_HWMark = 200000; }}
EXPORT {{
  Export_Id = 1; Path = "{export}"; Pseudo = "{export}";
  Access_Type = {access}; Squash = {squash}; SecType = {security}; Protocols = {protocols}; Transports = TCP;
  Attr_Expiration_Time = 0; {more}
  FSAL {{ Name = VFS; }}
}}
LOG {{ Default_Log_Level = EVENT; COMPONENTS {{ FSAL = INFO; }} }}
"#
    )
}

/// Returns whether a running server of this process has dropped a call without a reply.
///
/// Linux can answer ENOMEM when it is asked for the handle of a file that is just being removed.
/// Ganesha then leaves it to the client to send the call again.
pub fn has_dropped_a_call() -> bool {
    let prefix = format!("{}-ganesha-", std::process::id());
    let Ok(root) = scratch_root() else { return false };
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with(&prefix) {
            continue;
        }
        let log = fs::read_to_string(entry.path().join("ganesha.log")).unwrap_or_default();
        if log.contains("to ERR_FSAL_NOMEM") {
            return true;
        }
    }
    false
}

/// Takes a machine-wide lock that serializes server starts. Hold it until the server is ready.
///
/// Ganesha unregisters its program numbers from rpcbind and then registers them. It exits if
/// another instance registers them in between.
fn lock_startup() -> Result<Flock<File>> {
    let lock = File::create(scratch_root()?.join("ganesha.lock"))?;
    Flock::lock(lock, FlockArg::LockExclusive).map_err(|(_, e)| e).context("wait for the start of other servers")
}

/// Starts rpcbind unless it is already running. The caller must hold the [`lock_startup`] lock.
fn ensure_rpcbind() -> Result<()> {
    if connects(111) {
        return Ok(());
    }
    // SAFETY: geteuid has no preconditions.
    if unsafe { libc::geteuid() } != 0 {
        bail!("no rpcbind answers on port 111 and only root can start one: `sudo rpcbind -w`");
    }
    fs::create_dir_all("/run/rpcbind")?;
    let log = File::create(scratch_root()?.join("rpcbind.log"))?;
    // Omit `-f`, so that rpcbind daemonizes and outlives this process. It has to listen on all
    // addresses, because `-h 127.0.0.1` crashes it on Debian 12.
    let status = Command::new("rpcbind")
        .arg("-w")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .status()
        .context("start rpcbind (`./run setup` installs it)")?;
    let deadline = Instant::now() + START_TIMEOUT;
    while !connects(111) {
        if Instant::now() > deadline {
            bail!("rpcbind ({status}) does not answer on port 111; see {}/rpcbind.log", scratch_root()?.display());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_servers_run_concurrently_and_one_can_be_restarted() {
        let dirs = [scratch("export").unwrap(), scratch("export").unwrap()];
        let mut a = Ganesha::start(dirs[0].path()).unwrap();
        let b = Ganesha::start(dirs[1].path()).unwrap();
        assert_ne!(a.port(), b.port());
        assert!(connects(a.mount_port()) && connects(b.mount_port()));
        let (port, pid) = (a.port(), a.pid());
        a.kill();
        assert!(!connects(port) && connects(b.port()));
        a.restart().unwrap();
        assert!(connects(port) && a.pid() != pid && a.port() == port);
    }
}
