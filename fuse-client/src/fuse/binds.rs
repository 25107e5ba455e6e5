//! Finds the directories of a source that are bind-mounted, as each `subpath=` mount and pod's
//! volume is. The kernel's requests do not tell through which mount they have come.

use crate::kernel::{MountInfo, mounts_of};
use crate::shared::has_changed;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The latest answer, which holds until the mount table changes.
#[derive(Default)]
pub(super) struct BoundDirectories {
    /// `/proc/self/mountinfo`, on which the kernel signals every mount and unmount.
    table: Option<File>,
    paths: Arc<[PathBuf]>,
}

impl BoundDirectories {
    /// Returns the paths below the source that appears at `top`, the outermost first.
    pub(super) fn below(&mut self, top: &Path, device: (u32, u32)) -> Arc<[PathBuf]> {
        if self.table.as_ref().is_none_or(has_changed) {
            self.table = fs_err::File::open("/proc/self/mountinfo").ok().map(fs_err::File::into_file);
            let mut mounts = mounts_of("/proc/self").unwrap_or_default();
            mounts.retain(|mount| mount.device == device);
            self.paths = paths_below(top, &mounts).into();
        }
        self.paths.clone()
    }
}

fn paths_below(top: &Path, mounts: &[MountInfo]) -> Vec<PathBuf> {
    let within = |mount: &MountInfo| Some(mount.root.join(top.strip_prefix(&mount.mountpoint).ok()?));
    let Some(top) = mounts.iter().find_map(within) else { return Vec::new() };
    let mut paths = Vec::new();
    for mount in mounts {
        if let Ok(path) = mount.root.strip_prefix(&top)
            && !path.as_os_str().is_empty()
        {
            paths.push(path.to_path_buf());
        }
    }
    paths.sort();
    paths.dedup();
    paths
}
