//! Pins, which name the data that the cluster keeps cached (decision 0067).
//!
//! A path has a record here. A pinned dataset needs none, because its definition says so.

use super::command::RefusalKind;
use super::{CommandOutcome, Dataset, State};
use efc_common::policy::PinMark;
use efc_proto::telemetry::Target;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Each pin costs a walk of its files again and again.
const PINS_MAX: usize = 1000;

/// A file or a directory in a dataset or in a store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PinPlace {
    /// Tells stores with equal URLs apart. Empty for a dataset.
    pub(crate) store: String,
    pub(crate) url: String,
}

impl PinPlace {
    pub(crate) fn in_dataset(Target { dataset, snapshot, path, .. }: &Target) -> PinPlace {
        let name = if snapshot.is_empty() { dataset.clone() } else { efc_common::snapshot::join(dataset, snapshot) };
        PinPlace { store: String::new(), url: format!("dataset://{name}{}", path.trim_end_matches('/')) }
    }

    fn covers(&self, inner: &PinPlace) -> bool {
        *self == PinPlace::default() || self.store == inner.store && Path::new(&inner.url).starts_with(&self.url)
    }
}

/// One pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PinRecord {
    /// See [`PinMark::tag`]. It is assigned when the pin is added.
    pub(crate) tag: u16,
    pub(crate) place: PinPlace,
    pub(crate) target: Target,
    pub(crate) author: String,
    /// See `Job.may_use_worker`.
    pub(crate) may_use_worker: bool,
}

fn pin_of(dataset: &Dataset) -> PinRecord {
    let target = Target { dataset: dataset.name.clone(), path: "/".into(), ..Target::default() };
    let tag = PinMark::of_dataset(dataset.id).tag;
    PinRecord { tag, place: PinPlace::in_dataset(&target), target, author: String::new(), may_use_worker: true }
}

impl State {
    /// Returns the pins of paths.
    pub(crate) fn path_pins(&self) -> impl Iterator<Item = &PinRecord> {
        self.pins.values()
    }

    /// Returns the pins of datasets, and then those of paths.
    pub(crate) fn pins(&self) -> impl Iterator<Item = PinRecord> {
        self.datasets.values().filter(|dataset| dataset.cache_pin).map(pin_of).chain(self.path_pins().cloned())
    }

    pub(super) fn add_pin(&mut self, new: &PinRecord) -> CommandOutcome {
        if let Some(same) = self.pins().find(|pin| pin.place == new.place) {
            return CommandOutcome::Pins(vec![same]);
        }
        let dataset = &new.target.dataset;
        if new.place.store.is_empty() && !self.datasets.contains_key(dataset) {
            return CommandOutcome::refused(RefusalKind::NotFound, format!("dataset `{dataset}` does not exist"));
        }
        if self.pins.len() >= PINS_MAX {
            let text = format!("the cluster has {PINS_MAX} pins already; pin directories instead of their files");
            return CommandOutcome::refused(RefusalKind::Exhausted, text);
        }
        // A worker that was away may still have the data of a removed pin, so tags go round.
        loop {
            self.last_pin = self.last_pin % (PinMark::DATASET_TAGS - 1) + 1;
            if !self.pins.contains_key(&self.last_pin) {
                break;
            }
        }
        let pin = PinRecord { tag: self.last_pin, ..new.clone() };
        self.pins.insert(pin.tag, pin.clone());
        self.edits += 1;
        CommandOutcome::Pins(vec![pin])
    }

    pub(super) fn remove_pins(&mut self, place: &PinPlace) -> CommandOutcome {
        let removed = self.remove_pins_if(|pin| place.covers(&pin.place));
        let Some(outer) = self.pins().find(|pin| removed.is_empty() && pin.place.covers(place)) else {
            return CommandOutcome::Pins(removed);
        };
        let cure = match outer.tag >= PinMark::DATASET_TAGS {
            true => format!("run `efc dataset set {} --no-pin`", outer.target.dataset),
            false => "unpin that, and pin the parts that should stay".into(),
        };
        CommandOutcome::refused(
            RefusalKind::Busy,
            format!("the cluster keeps all of {} cached; {cure}", outer.place.url),
        )
    }

    pub(super) fn remove_pins_if(&mut self, is_removed: impl Fn(&PinRecord) -> bool) -> Vec<PinRecord> {
        let removed = Vec::from_iter(self.pins.extract_if(.., |_, pin| is_removed(pin)).map(|(_, pin)| pin));
        self.edits += removed.len() as u64;
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;

    fn place(url: &str) -> PinPlace {
        PinPlace { store: "s".into(), url: url.into() }
    }

    fn apply(state: &mut State, command: Command) -> Option<Vec<(u16, String)>> {
        let CommandOutcome::Pins(pins) = state.apply(&command) else { return None };
        Some(pins.into_iter().map(|pin| (pin.tag, pin.place.url)).collect())
    }

    fn add(state: &mut State, url: &str) -> u16 {
        let target = Target::default();
        let pin = PinRecord { tag: 0, place: place(url), target, author: String::new(), may_use_worker: false };
        apply(state, Command::AddPin(pin.into())).expect("a pin")[0].0
    }

    #[test]
    fn unpinning_removes_the_pins_below_a_path_and_is_refused_inside_one() {
        let mut state = State::default();
        assert_eq!(["s3://b/m/a", "s3://b/m2", "s3://b/m/a"].map(|url| add(&mut state, url)), [1, 2, 1]);
        let mut remove = |place| apply(&mut state, Command::RemovePins(place));

        assert_eq!(remove(place("s3://b/m/a/file")), None);
        assert_eq!(remove(PinPlace { store: "other".into(), ..place("s3://b") }), Some(vec![]));
        assert_eq!(remove(place("s3://b/m")), Some(vec![(1, "s3://b/m/a".into())]));
        assert_eq!(remove(PinPlace::default()), Some(vec![(2, "s3://b/m2".into())]));
        assert_eq!(add(&mut state, "s3://b/m/a"), 3, "a tag is not used again at once");
    }
}
