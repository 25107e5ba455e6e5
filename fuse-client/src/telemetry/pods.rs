//! Which pod a thread belongs to.
//!
//! The pods of a node share one mount, so mount options cannot name them. Instead the CSI driver
//! leaves a note for each volume that it publishes, and a thread's cgroup tells which note is its.

use crate::control::run_dir;
use efc_common::id::{ContentId, hex};
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The Kubernetes labels of a workload. Unknown ones are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodLabels {
    /// The namespace of the pod.
    pub namespace: String,
    /// The name of the pod.
    pub pod: String,
    /// The name of the PersistentVolume.
    pub pv: String,
}

impl PodLabels {
    /// What Fluid's environment says. Fluid names a dataset's volume `NAMESPACE-NAME`.
    pub(crate) fn of_environment() -> PodLabels {
        let first = |names: [&str; 2]| names.into_iter().find_map(|name| std::env::var(name).ok());
        let namespace = first(["FLUID_DATASET_NAMESPACE", "FLUID_RUNTIME_NS"]).unwrap_or_default();
        let pv = first(["FLUID_DATASET_NAME", "FLUID_RUNTIME_NAME"]).map(|name| format!("{namespace}-{name}"));
        PodLabels { namespace, pod: String::new(), pv: pv.unwrap_or_default() }
    }

    /// Takes the value of the mount option `label`.
    pub(crate) fn set(&mut self, label: &str) -> Result<()> {
        match label.split_once('=') {
            Some(("namespace", value)) => self.namespace = value.into(),
            Some(("pod", value)) => self.pod = value.into(),
            Some(("pv", value)) => self.pv = value.into(),
            _ => return Err(Error::new(Kind::Invalid, "write label=pod=NAME, label=namespace=NAME or label=pv=NAME")),
        }
        Ok(())
    }

    /// The mount options that set these labels.
    pub fn options(&self) -> [String; 3] {
        let labels = [("namespace", &self.namespace), ("pod", &self.pod), ("pv", &self.pv)];
        labels.map(|(name, value)| format!("label={name}={}", crate::options::escaped(value)))
    }
}

/// Says that a pod uses a shared mount.
#[derive(Debug, Serialize, Deserialize)]
pub struct PodNote {
    /// The UID of the pod, which is part of the names of its cgroups.
    pub uid: String,
    /// The shared mount.
    pub mountpoint: PathBuf,
    /// What the dashboard shows.
    pub labels: PodLabels,
}

fn notes_dir() -> PathBuf {
    run_dir().join("pods")
}

fn note_path(target: &Path) -> PathBuf {
    notes_dir().join(hex(&ContentId::of(&[target.as_os_str().as_bytes()]).0))
}

impl PodNote {
    /// Leaves the note for the volume that is published at `target`.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, target: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(notes_dir())?;
        std::fs::write(note_path(target), serde_json::to_vec(self)?)
    }

    /// Removes the note for `target`, if there is one.
    pub fn remove(target: &Path) {
        let _ = std::fs::remove_file(note_path(target));
    }

    /// The notes about one mount.
    pub(super) fn all_of(mountpoint: &Path) -> Vec<PodNote> {
        let files = std::fs::read_dir(notes_dir()).into_iter().flatten().flatten();
        let notes = files.filter_map(|file| serde_json::from_slice::<PodNote>(&std::fs::read(file.path()).ok()?).ok());
        notes.filter(|note| note.mountpoint == mountpoint && !note.uid.is_empty()).collect()
    }
}

/// The pod of a thread. A thread that has ended is known only if a single pod uses the mount.
pub(super) fn pod_of(thread: u32, notes: &[PodNote]) -> Option<&PodLabels> {
    let note = match (std::fs::read_to_string(format!("/proc/{thread}/cgroup")), notes) {
        (Ok(cgroups), _) => {
            // The systemd driver of kubelet writes a UID with underscores.
            let cgroups = cgroups.replace('_', "-");
            notes.iter().find(|note| cgroups.contains(&format!("pod{}", note.uid)))
        }
        (Err(_), [only]) => Some(only),
        (Err(_), _) => None,
    };
    note.map(|note| &note.labels)
}
