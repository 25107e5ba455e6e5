//! Follows the symbolic links of a source, and finds those that lead out of it.
//!
//! No NAS or bucket resolves a link, so this walks name by name. A dataset's users can put any link
//! there, which is why the walk never leaves a dataset.

use crate::SyncSide;
use bytes::Bytes;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};

/// The most symbolic links in one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// Returns whether the link at `path`, such as `/a/b`, names something outside the tree.
pub(crate) fn leaves_tree(path: &[u8], target: &[u8]) -> bool {
    let depth = path.iter().filter(|byte| **byte == b'/').count().saturating_sub(1);
    let step = |depth: usize, name: &[u8]| match name {
        b"" | b"." => Some(depth),
        b".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    target.starts_with(b"/") || target.split(|byte| *byte == b'/').try_fold(depth, step).is_none()
}

fn leads_out() -> Error {
    Error::new(Kind::PermissionDenied, "it leads out of the dataset, the export or the bucket")
}

impl SyncSide {
    /// Returns what `path` stands for, once all links in it are followed.
    pub(crate) async fn follow(&self, path: &[u8]) -> Result<Node> {
        let names = |path: &[u8]| Vec::from_iter(path.rsplit(|byte| *byte == b'/').map(Bytes::copy_from_slice));
        let backend = &self.origin.backend;
        let mut todo = names(path);
        let mut here = self.top().await?;
        let mut above = Vec::new();
        let mut links = 0;
        while let Some(name) = todo.pop() {
            if here.attr.kind != FileKind::Directory {
                return Err(Error::new(Kind::NotADirectory, "a part of its target is not a directory"));
            }
            let next = match &name[..] {
                b"" | b"." => continue,
                b".." => {
                    here = if let Some(dir) = above.pop() { dir } else { self.parent(&here.locator).await? };
                    continue;
                }
                name => self.complete(backend.lookup(&here.locator, name).await?).await?,
            };
            if next.attr.kind != FileKind::Symlink {
                above.push(std::mem::replace(&mut here, next));
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return Err(Error::new(Kind::Invalid, "it leads in a circle"));
            }
            let target = backend.readlink(&next.locator).await?;
            if target.starts_with(b"/") {
                if self.dataset_path.is_some() || !self.spec.kind.is_local() {
                    return Err(leads_out().with("target", target.escape_ascii()));
                }
                here = backend.root().await?;
                above = Vec::new();
            }
            todo.extend(names(&target));
        }
        Ok(here)
    }

    /// Returns the directory above `dir`, which is the top of the tree or lies above it.
    async fn parent(&self, dir: &Bytes) -> Result<Node> {
        let backend = &self.origin.backend;
        let has_prefixes = self.spec.kind.takes_keys() && !backend.capabilities().is_index;
        let is_last = match &self.dataset_path {
            Some(path) if has_prefixes => dir.len() <= path.len(),
            Some(_) => *dir == backend.root().await?.locator,
            None => dir.is_empty(),
        };
        if is_last {
            return Err(leads_out());
        }
        if self.spec.kind.is_nas() {
            return Some(backend.parent(dir).await?).filter(|above| above.locator != dir).ok_or_else(leads_out);
        }
        let slash = dir[..dir.len() - 1].iter().rposition(|byte| *byte == b'/');
        let end = if has_prefixes { slash.map_or(0, |at| at + 1) } else { slash.unwrap_or(0).max(1) };
        backend.getattr(&dir.slice(..end)).await
    }
}
