//! Chooses default directories that the mounting user can write to, and closes those of a node
//! to its other users.

use efc_common::id::{ContentId, hex};
use rustix::fs::{Access, Mode, access};
use rustix::io::Errno;
use rustix::process::umask;
use std::fs::Permissions;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Returns `system` if this process may use it. Otherwise returns a directory of the user, which is
/// `name` below `$XDG_STATE_HOME/efc`.
///
/// The user id does not decide this, because root in a user namespace is an ordinary user. Only
/// those who may write to `/var` may create `system`, because everyone can write to `/var/tmp`.
pub(crate) fn system_or_own(system: &str, name: &str) -> PathBuf {
    let from_env = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let decisive = if Path::new(system).exists() { system } else { "/var" };
    let own = from_env("XDG_STATE_HOME").or_else(|| Some(from_env("HOME")?.join(".local/state")));
    match own {
        Some(own) if access(decisive, Access::WRITE_OK) == Err(Errno::ACCESS) => own.join("efc").join(name),
        _ => system.into(),
    }
}

/// Returns the directory of the control sockets. Tests override it with `EFC_RUN_DIR`.
pub fn run_dir() -> PathBuf {
    std::env::var_os("EFC_RUN_DIR").map_or_else(|| system_or_own("/run/efc", "run"), PathBuf::from)
}

/// Returns the directory of all shared mounts.
pub(crate) fn shared_mounts() -> PathBuf {
    run_dir().join("shared")
}

/// Creates a directory that only its owner may enter, or closes an existing one to all others.
///
/// # Errors
/// Fails if the directory cannot be created, or if it is open and belongs to another user.
pub fn create_private(dir: &Path) -> io::Result<()> {
    dir.parent().map(fs_err::create_dir_all).transpose()?;
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|e| io::Error::new(e.kind(), format!("cannot create {}: {e}", dir.display())))?;
    match fs_err::metadata(dir)?.permissions().mode() & 0o077 {
        0 => Ok(()),
        _ => fs_err::set_permissions(dir, Permissions::from_mode(0o700)),
    }
}

/// Prepares a service that holds the mounts of a node. The node's other users may neither reach
/// those mounts nor connect to any socket of the service or its children.
///
/// # Errors
/// See [`create_private`].
pub fn close_to_other_users() -> io::Result<()> {
    // Some container runtimes start their processes with a umask of 0.
    let others_write = Mode::WGRP | Mode::WOTH;
    umask(umask(others_write) | others_write);
    create_private(&shared_mounts())
}

/// Returns the default data directory for a mount point: `/var/lib/efc/NAME-HASH` for root.
pub(crate) fn default_data_dir(mountpoint: &Path) -> PathBuf {
    let hash = ContentId::of(&[b"mountpoint", mountpoint.as_os_str().as_bytes()]);
    let name = mountpoint.file_name().map_or("root".into(), |n| n.to_string_lossy().into_owned());
    system_or_own("/var/lib/efc", "data").join(format!("{name}-{}", hex(&hash.0[..4])))
}
