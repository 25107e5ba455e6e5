//! One name that is a file, a directory or a symbolic link in turn: its operations and its model.

use super::check::Model;
use anyhow::{Context, Result};
use rand::RngExt;
use std::fs;
use std::io::ErrorKind::{self, AlreadyExists, InvalidInput, IsADirectory, NotADirectory, NotFound};
use std::os::unix::fs::symlink;
use std::path::Path;

/// The directory that has the name.
pub(super) const DIR: &str = "kinds";
const NAME: &str = "x";

/// What has the name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Occupant {
    Nothing,
    File,
    Directory,
    /// A symbolic link, whose target is this number.
    Link(u64),
}

#[derive(Debug, Clone, Copy)]
enum KindCall {
    /// An exclusive `open`, `mkdir` or `symlink`.
    Make(Occupant),
    /// A rename of a new file or link to the name.
    Replace(Occupant),
    Unlink,
    Rmdir,
    Stat,
    Readlink,
    List,
}

/// A call and its result. A change that succeeds returns nothing, and `Stat` no target.
#[derive(Debug, Clone)]
pub(super) struct KindOp(KindCall, Result<Occupant, ErrorKind>);

impl Model for Occupant {
    type Operation = KindOp;
    fn apply(&self, KindOp(call, result): &KindOp) -> Option<Self> {
        use {KindCall::*, Occupant::*};
        let (expected, next) = match (*call, *self) {
            (Make(new), Nothing) | (Replace(new), Nothing | File | Link(_)) => (Ok(Nothing), new),
            (Make(_), _) => (Err(AlreadyExists), *self),
            (_, Nothing) => (Err(NotFound), *self),
            (Replace(_) | Unlink, Directory) => (Err(IsADirectory), *self),
            (Unlink, _) | (Rmdir, Directory) => (Ok(Nothing), Nothing),
            (Rmdir, _) => (Err(NotADirectory), *self),
            (Stat, Link(_)) => (Ok(Link(0)), *self),
            (Stat, _) | (Readlink, Link(_)) => (Ok(*self), *self),
            (Readlink, _) => (Err(InvalidInput), *self),
            (List, _) => (Ok(Nothing), *self),
        };
        (expected == *result).then_some(next)
    }
}

fn make(path: &Path, new: Occupant) -> std::io::Result<()> {
    match new {
        Occupant::Link(target) => symlink(target.to_string(), path),
        Occupant::Directory => fs::create_dir(path),
        _ => fs::File::create_new(path).map(drop),
    }
}

/// Runs a random call. `unique` is a number that no other call has.
pub(super) fn act(root: &Path, unique: u64, rng: &mut impl RngExt) -> Result<KindOp> {
    use {KindCall::*, Occupant::*};
    let (path, link) = (root.join(DIR).join(NAME), Link(unique));
    let changes =
        [Make(File), Make(Directory), Make(Directory), Make(link), Replace(File), Replace(link), Replace(link)];
    let calls = [&changes[..], &[Unlink, Unlink, Unlink, Rmdir, Rmdir, Stat, Stat, Readlink, Readlink, Readlink, List]]
        .concat();
    let call = calls[rng.random_range(0..calls.len())];
    let result = match call {
        Make(new) => make(&path, new).map(|()| Nothing),
        Replace(new) => {
            let beside = path.with_file_name(format!("new{unique}"));
            make(&beside, new).context("make the replacement")?;
            let renamed = fs::rename(&beside, &path);
            if renamed.is_err() {
                fs::remove_file(&beside).context("remove the replacement")?;
            }
            renamed.map(|()| Nothing)
        }
        Unlink => fs::remove_file(&path).map(|()| Nothing),
        Rmdir => fs::remove_dir(&path).map(|()| Nothing),
        Stat => fs::symlink_metadata(&path).map(|found| match (found.is_dir(), found.is_symlink()) {
            (true, _) => Directory,
            (_, true) => Link(0),
            _ => File,
        }),
        Readlink => fs::read_link(&path).map(|target| Link(target.to_string_lossy().parse().unwrap_or(0))),
        List => {
            let names =
                fs::read_dir(root.join(DIR))?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
            let found =
                Vec::from_iter(names.iter().filter(|name| name.as_encoded_bytes().starts_with(NAME.as_bytes())));
            anyhow::ensure!(found.len() < 2, "two entries share the name: {found:?}");
            found.first().map(|_| Nothing).ok_or(NotFound.into())
        }
    };
    Ok(KindOp(call, result.map_err(|e| e.kind())))
}
