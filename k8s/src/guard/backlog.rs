//! Asks the node's mounts for their pending changes, and finds the pods that use those mounts.

use efc_common::{Kind, Result};
use efc_fuse::control::{self, DirtyReply, Request};
use efc_fuse::kernel::parse_mountinfo;
use efc_vfs::Dirty;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a mount may take to list its files.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may take to discard one. An upload that has begun is not interrupted.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The file system types of Fluid's clients.
const FLUID_TYPES: [&str; 3] = [".efc-cache", ".efc-thin", ".aliyun-alinas-efc"];

/// What a pod sees of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Binding {
    pub(super) device: (u32, u32),
    /// The directory of the mount, without a leading slash.
    pub(super) top: PathBuf,
}

/// Returns the UID of the pod for which kubelet has mounted something at `target`.
pub(super) fn pod_of(target: &Path) -> Option<String> {
    let names = Vec::from_iter(target.iter().map(|name| name.to_string_lossy()));
    let found = names.windows(3).find(|at| at[0] == "pods" && matches!(&*at[2], "volumes" | "volume-subpaths"))?;
    Some(found[1].to_string())
}

/// Returns the FUSE mounts of pods, each with the pod's UID: those of Fluid's clients, or else all
/// others.
pub(super) fn bindings(table: &[u8], of_fluid: bool) -> Vec<(String, Binding)> {
    let is_fluids = |kind: &str| FLUID_TYPES.iter().any(|end| kind.ends_with(end));
    let mounts = parse_mountinfo(table).into_iter();
    let mounts = mounts.filter(|mount| mount.fs_type.starts_with("fuse") && is_fluids(&mount.fs_type) == of_fluid);
    let bound = mounts.filter_map(|mount| {
        let top = mount.root.strip_prefix("/").ok()?.into();
        Some((pod_of(&mount.mountpoint)?, Binding { device: mount.device, top }))
    });
    bound.collect()
}

/// The pending changes of a mount with `writeback`.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) socket: PathBuf,
    /// The latest reply.
    pub(super) state: DirtyReply,
    /// The losses that the reply before it did not have.
    pub(super) newly_lost: Vec<Dirty>,
    /// Whether the last request got no reply. The mount may then have any changes.
    pub(super) is_silent: bool,
}

impl Backlog {
    /// Asks the mount again. Returns `None` if it has ended.
    pub(super) async fn refreshed(mut self, ended: &[String]) -> Option<Backlog> {
        let request = Request::Dirty { discard: None, ended: ended.into() };
        self.newly_lost.clear();
        match tokio::time::timeout(LIST_TIMEOUT, self.ask(&request)).await {
            Ok(Err(e)) if e.is(Kind::NotFound) => return None,
            Ok(Ok(Some(state))) => {
                let is_new = |file: &&Dirty| self.state.lost.iter().all(|known| known.path != file.path);
                self.newly_lost = state.lost.iter().filter(is_new).cloned().collect();
                self.state = state;
                self.is_silent = false;
            }
            _ => self.is_silent = true,
        }
        Some(self)
    }

    /// Returns the files that would be lost with the node.
    pub(super) fn at_risk(&self) -> impl Iterator<Item = &Dirty> {
        self.state.files.iter().filter(|file| !file.replicated)
    }

    /// Discards the changes to a file, and returns whether that has worked.
    pub(super) async fn discard(&self, path: &str) -> bool {
        let request = Request::Dirty { discard: Some(path.into()), ended: Vec::new() };
        matches!(tokio::time::timeout(DISCARD_TIMEOUT, self.ask(&request)).await, Ok(Ok(_)))
    }

    async fn ask(&self, request: &Request) -> Result<Option<DirtyReply>> {
        let mut reply = None;
        control::send_to_socket(&self.socket, request, |value| reply = serde_json::from_value(value).ok()).await?;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_guard_finds_only_the_mounts_of_its_own_pods() {
        let table = b"1 0 0:50 /team /k/pods/a/volumes/kubernetes.io~csi/v/mount rw - fuse.efc x rw
2 0 0:51 / /k/pods/b/volume-subpaths/v/c/0 rw - fuseblk.efc-cache x rw
3 0 0:50 / /run/efc/shared/1/mnt rw - fuse.efc x rw
4 0 0:52 / /k/pods/c/volumes/kubernetes.io~secret/v rw - tmpfs x rw";
        assert_eq!(bindings(table, false), [("a".into(), Binding { device: (0, 50), top: "team".into() })]);
        assert_eq!(bindings(table, true), [("b".into(), Binding { device: (0, 51), top: "".into() })]);
    }
}
