//! Finds the directories of a node's mounts, and closes them to its other users.

use efc_source::dirs::system_or_own;
use rustix::fs::Mode;
use rustix::process::umask;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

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
