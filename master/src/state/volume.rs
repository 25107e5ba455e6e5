//! Volumes: directories with limits, and how much is in them.
//!
//! Mounts count what they add and remove, and report the difference to the report before. A report is numbered by its
//! mount, so one that arrives twice counts once.

use super::command::Why;
use super::{Outcome, State};
use efc_common::amount::{Amount, Pace};
use efc_common::id::SourceId;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const VOLUMES_MAX: usize = 50_000;
/// Mounts whose last report is remembered, for each volume. Only a report that is repeated needs it.
const REPORTERS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 128;
const SOURCE_BYTES_MAX: usize = 16 << 10;
const PATH_BYTES_MAX: usize = 4096;

/// A directory with limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub(crate) name: String,
    /// Set by apply.
    pub(crate) id: u64,
    /// `efc_common::source::SourceSpec` as JSON, checked when the volume was made.
    pub(crate) source_json: String,
    /// Of the directory below the source: names with `/` between them, none for the source itself.
    pub(crate) path: String,
    /// `delete`, `archive` or `keep`: only whoever deletes volumes needs to know.
    pub(crate) on_delete: String,
    /// 0: none.
    pub(crate) limit: Amount,
    pub(crate) used: Amount,
    pub(crate) pace: Pace,
    /// Unix time, ms, of the leader that took the request.
    pub(crate) created_ms: u64,
    /// Number of the last report of each mount, and the command it came with.
    reports: BTreeMap<u64, (u64, u64)>,
}

impl Volume {
    /// A volume to be made.
    ///
    /// # Errors
    /// [`Kind::Invalid`] naming the field and the cure.
    pub(crate) fn new(
        name: String,
        (source_json, path): (String, String),
        on_delete: String,
        (limit, used): (Amount, Amount),
        created_ms: u64,
    ) -> Result<Volume> {
        let invalid = |message: String| Error::new(Kind::Invalid, message);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return Err(invalid(format!("volume name `{name}` must have 1 to {NAME_BYTES_MAX} printable bytes")));
        }
        if !["delete", "archive", "keep"].contains(&on_delete.as_str()) {
            return Err(invalid(format!("on_delete `{on_delete}` is unknown; use delete, archive or keep")));
        }
        if source_json.len() > SOURCE_BYTES_MAX {
            return Err(invalid(format!("a source of {} bytes; at most {SOURCE_BYTES_MAX}", source_json.len())));
        }
        SourceSpec::from_record(&source_json)?;
        let is_plain = |name: &str| !matches!(name, "" | "." | "..");
        if !(path.is_empty() || path.split('/').all(is_plain)) || path.len() > PATH_BYTES_MAX {
            return Err(invalid(format!("path `{path}` must be names with one / between them, without . and ..")));
        }
        check_limit(limit)?;
        let (pace, reports) = Default::default();
        Ok(Volume { name, id: 0, source_json, path, on_delete, limit, used, pace, created_ms, reports })
    }

    /// The id of its source, and the names on the way to its directory from the top of that.
    pub(crate) fn place(&self) -> Option<(SourceId, Vec<String>)> {
        let spec: SourceSpec = serde_json::from_str(&self.source_json).ok()?;
        let below = self.path.split('/').filter(|name| !name.is_empty());
        Some((spec.id(), spec.names().chain(below).map(Into::into).collect()))
    }

    /// Has the other volume the same directory, or one above or below it?
    fn overlaps(&self, other: &Volume) -> bool {
        match (self.place(), other.place()) {
            (Some((source, names)), Some((id, theirs))) => {
                source == id && (names.starts_with(&theirs) || theirs.starts_with(&names))
            }
            _ => false,
        }
    }

    /// How much is left, as far as there is a limit.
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

/// What a mount has used of a volume since its last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) volume: u64,
    pub(crate) mount: u64,
    pub(crate) number: u64,
    pub(crate) used: Amount,
}

impl State {
    pub(super) fn create_volume(&mut self, new: &Volume) -> Outcome {
        if let Some(old) = self.volumes.values().find(|v| v.name == new.name) {
            let said = |v: &Volume| (v.source_json.clone(), v.path.clone(), v.limit, v.on_delete.clone());
            let same = said(old) == said(new);
            return match same {
                true => Outcome::Volume(Box::new(old.clone())),
                false => Outcome::refused(
                    Why::AlreadyExists,
                    format!(
                        "volume `{}` exists with another source or limit; `efc volume set` changes limits",
                        new.name
                    ),
                ),
            };
        }
        if let Some(other) = self.volumes.values().find(|v| v.overlaps(new)) {
            let text = format!(
                "volume `{}` has this directory, or one above or below it, and volumes cannot be in each other",
                other.name
            );
            return Outcome::refused(Why::AlreadyExists, text);
        }
        if self.volumes.len() >= VOLUMES_MAX {
            return Outcome::refused(Why::Exhausted, format!("the cluster has {VOLUMES_MAX} volumes already"));
        }
        self.volume_changes += 1;
        let made = Volume { id: self.volume_changes, ..new.clone() };
        self.volumes.insert(made.id, made.clone());
        Outcome::Volume(Box::new(made))
    }

    pub(super) fn change_volume(&mut self, name: &str, limit: Option<Amount>, pace: Option<Pace>) -> Outcome {
        let Some(volume) = self.volumes.values_mut().find(|v| v.name == name) else { return no_volume(name) };
        let before = (volume.limit, volume.pace);
        volume.limit = limit.unwrap_or(volume.limit);
        volume.pace = pace.unwrap_or(volume.pace);
        if (volume.limit, volume.pace) != before {
            self.volume_changes += 1;
        }
        Outcome::Volume(Box::new(volume.clone()))
    }

    pub(super) fn delete_volume(&mut self, name: &str) -> Outcome {
        let id = self.volumes.values().find(|v| v.name == name).map(|v| v.id);
        let Some(volume) = id.and_then(|id| self.volumes.remove(&id)) else { return no_volume(name) };
        self.volume_changes += 1;
        Outcome::Volume(Box::new(volume))
    }

    /// Reports about volumes that are gone are of no interest any more.
    pub(super) fn count_volumes(&mut self, reports: &[Report]) -> Outcome {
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
        Outcome::Done
    }
}

fn no_volume(name: &str) -> Outcome {
    Outcome::refused(Why::NotFound, format!("volume `{name}` does not exist"))
}
