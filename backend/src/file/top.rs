//! Opens the directory of a source, without following a link that a stranger may have planted.
//!
//! A team that may write the parent could otherwise point its dataset at another team's directory.
//! A link is followed if it belongs to root, to this process's user, or to the owner of the
//! directory that it leads to.

use super::{error, show};
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, open, openat, openat2, readlinkat};
use rustix::io::Errno;
use std::os::fd::OwnedFd;

/// As many as the kernel follows (see `path_resolution(7)`).
const LINKS_MAX: usize = 40;
const FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Opens the directory at the absolute `path`.
pub(super) fn open_top(path: &[u8]) -> Result<OwnedFd> {
    match openat2(CWD, path, FLAGS | OFlags::DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Err(Errno::LOOP) => {}
        plain => return plain.map_err(|e| error(e, path)),
    }
    let (top, link_owners) = walk(path).map_err(|e| error(e, path))?;
    let trusted = [0, User::own().uid, fstat(&top).map_err(|e| error(e, path))?.st_uid];
    match link_owners.into_iter().find(|owner| !trusted.contains(owner)) {
        None => Ok(top),
        Some(owner) => {
            let text = format!(
                "the path has a symbolic link of the user {owner} to a directory of another; name that directory itself"
            );
            Err(Error::new(Kind::PermissionDenied, text).with("path", show(path)))
        }
    }
}

/// Resolves `path` one name at a time, so that no link can change between its check and its use.
/// Also returns the owners of the links.
fn walk(path: &[u8]) -> rustix::io::Result<(OwnedFd, Vec<u32>)> {
    let names =
        |path: &[u8]| Vec::from_iter(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(Vec::from));
    let mut here = open("/", FLAGS, Mode::empty())?;
    let mut rest = names(path);
    let mut owners = Vec::new();
    while let Some(name) = rest.pop() {
        let next = openat(&here, name, FLAGS | OFlags::NOFOLLOW, Mode::empty())?;
        let stat = fstat(&next)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => here = next,
            FileType::Symlink if owners.len() == LINKS_MAX => return Err(Errno::LOOP),
            FileType::Symlink => {
                owners.push(stat.st_uid);
                let target = readlinkat(&next, "", Vec::new())?.into_bytes();
                if target.starts_with(b"/") {
                    here = open("/", FLAGS, Mode::empty())?;
                }
                rest.extend(names(&target));
            }
            _ => return Err(Errno::NOTDIR),
        }
    }
    Ok((here, owners))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::{MetadataExt, chown, lchown, symlink};

    #[test]
    fn a_link_leads_only_to_what_its_owner_has() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let opened = |name: &str| open_top(at(name).as_os_str().as_bytes()).map(|top| fstat(top).unwrap().st_ino);
        std::fs::create_dir_all(at("blue/sub")).unwrap();
        symlink(at("blue"), at("absolute")).unwrap();
        symlink("absolute/sub/..", at("link")).unwrap();
        symlink("circle", at("circle")).unwrap();
        assert_eq!(opened("link/sub").unwrap(), at("blue/sub").metadata().unwrap().ino());
        assert!(opened("circle").is_err());
        lchown(at("link"), Some(1000), None).unwrap();
        assert!(opened("link").is_err_and(|e| e.is(Kind::PermissionDenied)));
        chown(at("blue"), Some(1000), None).unwrap();
        assert!(opened("link").is_ok() && opened("link/sub").is_err());
    }
}
