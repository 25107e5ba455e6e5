//! Chooses default directories that the user of this process can write to.

use efc_client::peers::host_name;
use efc_common::id::{ContentId, hex};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Returns `system` if this process may use it. Otherwise returns a directory of the user, which is
/// `NAME-HOST` below `$XDG_STATE_HOME/efc`. The nodes of a Slurm cluster share their home
/// directories. `HOST` is a short hash of the host name, because the path of a socket has little
/// room.
///
/// The user id does not decide this, because root in a user namespace is an ordinary user. `system`
/// must lie where only those can create it who may write to `/var`.
pub fn system_or_own(system: &str, name: &str) -> PathBuf {
    let from_env = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let decisive = if Path::new(system).exists() { system } else { "/var" };
    let own = from_env("XDG_STATE_HOME").or_else(|| Some(from_env("HOME")?.join(".local/state")));
    match own {
        Some(own) if access(decisive, Access::WRITE_OK) == Err(Errno::ACCESS) => {
            let host = ContentId::of(&[b"host", host_name().as_bytes()]);
            own.join("efc").join(format!("{name}-{}", hex(&host.0[..4])))
        }
        _ => system.into(),
    }
}

/// Returns the default data directory for a mount point: `/var/lib/efc/NAME-HASH` for root.
pub fn default_data_dir(mountpoint: &Path) -> PathBuf {
    let hash = ContentId::of(&[b"mountpoint", mountpoint.as_os_str().as_bytes()]);
    let name = mountpoint.file_name().map_or("root".into(), |n| n.to_string_lossy().into_owned());
    system_or_own("/var/lib/efc", "data").join(format!("{name}-{}", hex(&hash.0[..4])))
}
