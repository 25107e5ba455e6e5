//! Determines the Kubernetes pod of an application thread that reads from the mount.
//!
//! Several pods on a node can share one mount, so mount options cannot identify them. Instead, the
//! CSI driver writes a [`PodNote`] file for each volume that it publishes. A thread is matched to a
//! note by the pod UID in its cgroup path.

use crate::dirs::{create_private, run_dir};
use efc_common::id::{ContentId, hex};
use efc_source::options::PodLabels;
use serde::{Deserialize, Serialize};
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
    let note = match (fs_err::read_to_string(format!("/proc/{thread}/cgroup")), notes) {
        (Ok(cgroups), _) => {
            // Kubelet's systemd cgroup driver replaces the dashes in a UID with underscores.
            let cgroups = cgroups.replace('_', "-");
            notes.iter().find(|note| cgroups.contains(&format!("pod{}", note.uid)))
        }
        (Err(_), [only]) => Some(only),
        (Err(_), _) => None,
    };
    note.map(|note| &note.labels)
}
