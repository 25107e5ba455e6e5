//! Determines the Kubernetes pod of an application thread that uses the mount.
//!
//! Several pods on a node can share one mount, so mount options cannot identify them. Instead, the
//! CSI driver writes a [`PodNote`] file for each volume that it publishes. A thread is matched to a
//! note by the pod UID in its cgroup path.

use crate::dirs::{create_private, run_dir};
use efc_common::id::{ContentId, hex};
use efc_source::options::PodLabels;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A record that a pod uses a shared mount.
#[derive(Debug, Serialize, Deserialize)]
pub struct PodNote {
    /// The UID of the pod, which is part of the names of its cgroups.
    pub uid: String,
    /// The shared mount.
    pub mountpoint: PathBuf,
    /// The labels that the dashboard shows for this pod.
    pub labels: PodLabels,
    /// Whether the mount has the option `writeback`.
    pub writes_back: bool,
}

fn notes_dir() -> PathBuf {
    run_dir().join("pods")
}

fn note_path(target: &Path) -> PathBuf {
    notes_dir().join(hex(&ContentId::of(&[target.as_os_str().as_bytes()]).0))
}

impl PodNote {
    /// Writes the note for the volume that is published at `target`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, target: &Path) -> std::io::Result<()> {
        create_private(&notes_dir())?;
        fs_err::write(note_path(target), serde_json::to_vec(self)?)
    }

    /// Reads the note for `target`, if there is one.
    pub fn read(target: &Path) -> Option<PodNote> {
        serde_json::from_slice(&fs_err::read(note_path(target)).ok()?).ok()
    }

    /// Removes the note for `target`, if there is one.
    pub fn remove(target: &Path) {
        let _ = fs_err::remove_file(note_path(target));
    }

    /// Reads all notes for one mount.
    pub(super) fn all_of(mountpoint: &Path) -> Vec<PodNote> {
        let files = fs_err::read_dir(notes_dir()).into_iter().flatten().flatten();
        let notes = files.filter_map(|file| serde_json::from_slice::<PodNote>(&fs_err::read(file.path()).ok()?).ok());
        notes.filter(|note| note.mountpoint == mountpoint && !note.uid.is_empty()).collect()
    }
}

/// Returns the pod of a thread. If the thread has exited, this only succeeds when a single pod uses
/// the mount.
pub(super) fn pod_of(thread: u32, notes: &[PodNote]) -> Option<&PodLabels> {
    let note = match (uids_of(thread), notes) {
        (Some(uids), _) => notes.iter().find(|note| uids.contains(&note.uid)),
        (None, [only]) => Some(only),
        (None, _) => None,
    };
    note.map(|note| &note.labels)
}

/// Returns the UIDs of the pods in which a thread runs, or `None` if it has exited.
pub(crate) fn uids_of(thread: u32) -> Option<Vec<String>> {
    fs_err::read_to_string(format!("/proc/{thread}/cgroup")).ok().map(|cgroups| uids_in(&cgroups))
}

/// Kubelet names a pod's cgroup `podUID`. With systemd, it is `PARENT-podUID.slice`, and has
/// underscores for the dashes in the UID.
fn uids_in(cgroups: &str) -> Vec<String> {
    let uid = |name: &str| {
        let uid = name.trim_end_matches(".slice").split_once("-pod").map(|(_, uid)| uid).or(name.strip_prefix("pod"))?;
        uid.starts_with(|c: char| c.is_ascii_hexdigit()).then(|| uid.replace('_', "-"))
    };
    BTreeSet::from_iter(cgroups.split(['/', '\n']).filter_map(uid)).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_found_under_both_cgroup_drivers() {
        assert_eq!(uids_in("4:memory:/kubepods/burstable/pod1a-2b/77\n3:cpu:/kubepods/pod1a-2b/77\n"), ["1a-2b"]);
        assert_eq!(uids_in("0::/kubepods.slice/kubepods-burstable-podf1_2b.slice/cri-7.scope\n"), ["f1-2b"]);
        assert_eq!(uids_in("0::/user.slice/podman-7.scope\n"), [""; 0]);
    }
}
