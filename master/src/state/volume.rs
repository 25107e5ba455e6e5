//! The replicated state of volumes, which are directories with a quota and I/O limits.
//!
//! Each mount tracks the bytes and files that it adds or removes, and reports the change since its
//! previous report. Mounts number their reports, so a duplicate is only counted once.

use super::command::RefusalKind;
use super::{CommandOutcome, State};
use efc_common::amount::{Amount, IoLimits};
use efc_common::id::SourceId;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const VOLUMES_MAX: usize = 50_000;
/// The number of mounts per volume whose last report is remembered for detecting duplicates.
const REPORTERS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 128;
const SOURCE_BYTES_MAX: usize = 16 << 10;
const PATH_BYTES_MAX: usize = 4096;

/// A directory with limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) name: String,
    /// Assigned when the volume is created.
    pub(crate) id: u64,
    /// An `efc_common::source::SourceSpec` as JSON, validated when the volume was created.
    pub(crate) source_json: String,
    /// The directory's path relative to the source. Empty for the root of the source.
    pub(crate) path: String,
    /// What happens to the directory when the volume is deleted: `delete`, `archive` or `keep`. The
    /// masters only store this value. The client that deletes the volume acts on it.
    pub(crate) on_delete: String,
    /// The quota. A field of 0 means unlimited.
    pub(crate) limit: Amount,
    pub(crate) used: Amount,
    /// The I/O limits for each mount.
    #[serde(rename = "pace")]
    pub(crate) io_limits: IoLimits,
    /// The creation time in Unix milliseconds, by the leader's clock.
    pub(crate) created_ms: u64,
    /// For each mount, the number of its last report and the value of `State::last_count` when that
    /// report was applied.
    reports: BTreeMap<u64, (u64, u64)>,
}

impl VolumeRecord {
    /// Validates the fields and builds a volume for `Command::CreateVolume`.
    ///
    /// # Errors
    /// [`Kind::Invalid`], with a message that names the field and explains the fix.
    pub(crate) fn new(
        name: String,
        source_json: String,
        path: String,
        on_delete: String,
        limit: Amount,
        used: Amount,
        created_ms: u64,
    ) -> Result<VolumeRecord> {
        let invalid = |message: String| Error::new(Kind::Invalid, message);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return Err(invalid(format!("volume name `{name}` must have 1 to {NAME_BYTES_MAX} printable bytes")));
        }
        if !["delete", "archive", "keep"].contains(&on_delete.as_str()) {
            return Err(invalid(format!("on_delete `{on_delete}` is unknown; use delete, archive or keep")));
        }
        if source_json.len() > SOURCE_BYTES_MAX {
            return Err(invalid(format!(
                "the source is {} bytes long; the limit is {SOURCE_BYTES_MAX}",
                source_json.len()
            )));
        }
        SourceSpec::from_record(&source_json)?;
        let is_plain = |name: &str| !matches!(name, "" | "." | "..");
        if !(path.is_empty() || path.split('/').all(is_plain)) || path.len() > PATH_BYTES_MAX {
            return Err(invalid(format!("path `{path}` must be relative, without empty, `.` or `..` components")));
        }
        check_limit(limit)?;
        Ok(VolumeRecord {
            name,
            id: 0,
            source_json,
            path,
            on_delete,
            limit,
            used,
            io_limits: IoLimits::default(),
            created_ms,
            reports: BTreeMap::new(),
        })
    }

    /// Returns the id of the volume's origin, and the components of its path from the root of that
    /// origin.
    pub(crate) fn location(&self) -> Option<(SourceId, Vec<String>)> {
        let spec: SourceSpec = serde_json::from_str(&self.source_json).ok()?;
        let below = self.path.split('/').filter(|name| !name.is_empty());
        Some((spec.id(), spec.names().chain(below).map(Into::into).collect()))
    }

    /// Returns a copy without the numbers of the mounts' reports, which are soon out of date.
    pub(super) fn without_reports(&self) -> VolumeRecord {
        VolumeRecord { reports: BTreeMap::new(), ..self.clone() }
    }

    /// Returns whether the two volumes have the same directory, or one contains the other.
    fn overlaps(&self, other: &VolumeRecord) -> bool {
        match (self.location(), other.location()) {
            (Some((source, names)), Some((id, theirs))) => {
                source == id && (names.starts_with(&theirs) || theirs.starts_with(&names))
            }
            _ => false,
        }
    }

    /// Returns the remaining quota. An unlimited field is `i64::MAX`.
    pub(crate) fn left(&self) -> Amount {
        let left = |limit: i64, used: i64| if limit == 0 { i64::MAX } else { limit.saturating_sub(used) };
        self.limit.zip(self.used, left)
    }
}

/// Refuses limits below zero.
pub(crate) fn check_limit(limit: Amount) -> Result<()> {
    match limit.bytes >= 0 && limit.files >= 0 {
        true => Ok(()),
        false => Err(Error::new(Kind::Invalid, "a limit cannot be negative; 0 means none")),
    }
}

/// The change in one mount's usage of a volume since its previous report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeUsageReport {
    pub(crate) volume: u64,
    pub(crate) mount: u64,
    pub(crate) number: u64,
    pub(crate) used: Amount,
}

impl State {
    pub(super) fn create_volume(&mut self, new: &VolumeRecord) -> CommandOutcome {
        if let Some(old) = self.volumes.values().find(|v| v.name == new.name) {
            let definition = |v: &VolumeRecord| (v.source_json.clone(), v.path.clone(), v.limit, v.on_delete.clone());
            let same = definition(old) == definition(new);
            return match same {
                true => CommandOutcome::Volume(Box::new(old.clone())),
                false => CommandOutcome::refused(
                    RefusalKind::AlreadyExists,
                    format!(
                        "volume `{}` exists with another source or limit; `efc volume set` changes limits",
                        new.name
                    ),
                ),
            };
        }
        if let Some(other) = self.volumes.values().find(|v| v.overlaps(new)) {
            let text = format!(
                "volume `{}` has this directory, or one above or below it, and volumes cannot be nested",
                other.name
            );
            return CommandOutcome::refused(RefusalKind::AlreadyExists, text);
        }
        if self.volumes.len() >= VOLUMES_MAX {
            return CommandOutcome::refused(
                RefusalKind::Exhausted,
                format!("the cluster has {VOLUMES_MAX} volumes already"),
            );
        }
        self.volume_changes += 1;
        let made = VolumeRecord { id: self.volume_changes, ..new.clone() };
        self.volumes.insert(made.id, made.clone());
        CommandOutcome::Volume(Box::new(made))
    }

    pub(super) fn change_volume(
        &mut self,
        name: &str,
        limit: Option<Amount>,
        io_limits: Option<IoLimits>,
    ) -> CommandOutcome {
        let Some(volume) = self.volumes.values_mut().find(|v| v.name == name) else { return no_volume(name) };
        let before = (volume.limit, volume.io_limits);
        volume.limit = limit.unwrap_or(volume.limit);
        volume.io_limits = io_limits.unwrap_or(volume.io_limits);
        if (volume.limit, volume.io_limits) != before {
            self.volume_changes += 1;
        }
        CommandOutcome::Volume(Box::new(volume.clone()))
    }

    pub(super) fn delete_volume(&mut self, name: &str) -> CommandOutcome {
        let id = self.volumes.values().find(|v| v.name == name).map(|v| v.id);
        let Some(volume) = id.and_then(|id| self.volumes.remove(&id)) else { return no_volume(name) };
        self.volume_changes += 1;
        CommandOutcome::Volume(Box::new(volume))
    }

    /// Adds usage reports to their volumes. Duplicates and reports for deleted volumes are ignored.
    pub(super) fn count_volumes(&mut self, reports: &[VolumeUsageReport]) -> CommandOutcome {
        for report in reports {
            self.last_count += 1;
            let now = self.last_count;
            let Some(volume) = self.volumes.get_mut(&report.volume) else { continue };
            let is_repeated = volume.reports.get(&report.mount).is_some_and(|(number, _)| *number >= report.number);
            if is_repeated {
                continue;
            }
            volume.used += report.used;
            volume.reports.insert(report.mount, (report.number, now));
            if volume.reports.len() > REPORTERS_MAX
                && let Some(oldest) = volume.reports.iter().min_by_key(|(_, (_, at))| *at).map(|(mount, _)| *mount)
            {
                volume.reports.remove(&oldest);
            }
        }
        CommandOutcome::Done
    }
}

fn no_volume(name: &str) -> CommandOutcome {
    CommandOutcome::refused(RefusalKind::NotFound, format!("volume `{name}` does not exist"))
}
