//! Keeps pinned data cached (decision 0067).
//!
//! The leader has each pin walked in *rounds*. A round pins every block of the files that it finds,
//! loads those that are missing, and then unpins whatever else the pin holds. The next one is due
//! after a pause, or as soon as the pool may have lost data.

use super::Telemetry;
use super::frames::SECOND_US;
use super::rounds::{PoolStamp, REST, Round, Topic, Walks};
use crate::state::dataset::{check_path, check_source};
use crate::state::{Command, CommandOutcome, PinPlace, PinRecord, State};
use efc_common::policy::Consistency;
use efc_common::snapshot::LATEST;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::Pin;
use efc_proto::data::PinMark;
use efc_proto::telemetry::job::State::Failed;
use efc_proto::telemetry::{Job, Target};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The pause between two rounds follows the dataset's consistency, within these bounds.
const PAUSE_MIN_US: u64 = 2 * SECOND_US;
const PAUSE_MAX_US: u64 = 30 * SECOND_US;
const PAUSE_AFTER_FAILURE_US: u64 = 5 * SECOND_US;
const ROUNDS_MAX: usize = 16;

fn has_fetched(round: &Round) -> bool {
    round.job.progress.as_ref().is_some_and(|progress| progress.origin_bytes > 0)
}

fn is_due(last: &Round, ttl: Duration, stamp: PoolStamp) -> bool {
    let pause_us = u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX).clamp(PAUSE_MIN_US, PAUSE_MAX_US);
    let is_whole = last.job.progress.as_ref().is_some_and(|p| p.failed == 0 && p.bytes == p.bytes_total);
    let pause_us = if is_whole { pause_us } else { pause_us.min(PAUSE_AFTER_FAILURE_US) };
    // A round that has fetched data says nothing about the cost of the next one.
    let cost_us = if has_fetched(last) { 0 } else { last.took_us() };
    last.age_us() >= if last.stamp == stamp { pause_us.max(REST * cost_us) } else { cost_us }
}

fn pins_of(outcome: CommandOutcome) -> Vec<PinRecord> {
    if let CommandOutcome::Pins(pins) = outcome { pins } else { Vec::new() }
}

impl Telemetry {
    /// Validates a target, and returns where it is.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for a malformed one, and [`Kind::NotFound`] for an unknown dataset.
    pub(crate) fn place_of(&self, target: &Target) -> Result<PinPlace> {
        check_path(&target.path)?;
        if !target.source_json.is_empty() {
            check_source(&target.source_json)?;
            let spec = SourceSpec::from_record(&target.source_json)?;
            let url = format!("{}{}", spec.url().trim_end_matches('/'), target.path.trim_end_matches('/'));
            if !target.dataset.contains("://") || target.dataset.len() > target.source_json.len() {
                return Err(Error::new(Kind::Invalid, "a source must be named by its URL"));
            }
            return Ok(PinPlace { store: spec.cache_id().to_string(), url });
        }
        let has_snapshot = |s: &State| s.snapshots_of(&target.dataset).iter().any(|one| one.name == target.snapshot);
        let exists = |s: &State| {
            s.datasets().contains_key(&target.dataset) && (["", LATEST].contains(&&*target.snapshot) || has_snapshot(s))
        };
        let place = PinPlace::in_dataset(target);
        let missing = Error::new(Kind::NotFound, format!("there is no {}", place.url));
        self.node.read(exists).then_some(place).ok_or(missing)
    }

    /// Adds a pin. Only an administrator may make workers open a source with their own credentials.
    pub(crate) async fn add_pin(&self, target: Target, author: &str, is_admin: bool) -> Result<Pin> {
        self.node.require_leader()?;
        let place = self.place_of(&target)?;
        let pin = PinRecord { tag: 0, place, target, author: author.into(), may_use_worker: is_admin };
        let added = pins_of(self.propose(Command::AddPin(pin.into()), author).await?);
        Ok(added.first().map(|pin| self.describe_pin(pin)).unwrap_or_default())
    }

    /// Removes and returns the pins at and below `target`, or all of them for the default one.
    pub(crate) async fn remove_pins(&self, target: &Target, author: &str) -> Result<Vec<Pin>> {
        self.node.require_leader()?;
        let place = if *target == Target::default() { PinPlace::default() } else { self.place_of(target)? };
        self.remove_pins_at(place, author).await
    }

    pub(crate) async fn remove_pins_at(&self, place: PinPlace, author: &str) -> Result<Vec<Pin>> {
        let removed = pins_of(self.propose(Command::RemovePins(place), author).await?);
        let described = Vec::from_iter(removed.iter().map(|pin| self.describe_pin(pin)));
        for pin in &removed {
            // This also ends a round that is running.
            self.rounds.lock().remove(&Topic::Pin(pin.tag.into()));
            self.change(author, &format!("Removed a pin in {}.", pin.target.dataset), "/datasets");
        }
        Ok(described)
    }

    /// Returns a pin with the figures that hold now.
    pub(crate) fn describe_pin(&self, pin: &PinRecord) -> Pin {
        let Walks { running, last } = self.walks(&Topic::Pin(pin.tag.into()));
        let checked_us = last.as_ref().map_or(0, |last| last.job.updated_us);
        let holds = last.filter(|last| last.stamp == self.pool_stamp() && !running.as_ref().is_some_and(has_fetched));
        let is_loading = holds.is_none();
        let progress = holds.or(running).and_then(|round| round.job.progress);
        Pin {
            tag: pin.tag.into(),
            url: pin.place.url.clone(),
            author: pin.author.clone(),
            checked_us,
            is_loading,
            progress,
        }
    }

    /// Returns all pins.
    pub(crate) fn pins(&self) -> Vec<Pin> {
        self.pin_records().iter().map(|pin| self.describe_pin(pin)).collect()
    }

    pub(crate) fn pin_records(&self) -> Vec<PinRecord> {
        self.node.read(|s| s.pins().collect())
    }

    /// Returns the pins whose latest round has failed.
    pub(super) fn failing_pins(&self) -> impl Iterator<Item = PinRecord> {
        let last = |pin: &PinRecord| self.walks(&Topic::Pin(pin.tag.into())).last;
        self.pin_records().into_iter().filter(move |pin| last(pin).is_some_and(|last| last.job.state() == Failed))
    }

    /// Starts the rounds that are due, for as long as this master leads.
    pub(super) async fn keep_pins(self: Arc<Self>) {
        let mut known = (u64::MAX, Vec::new());
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if !self.node.view().leads {
                self.rounds.lock().clear();
                continue;
            }
            let changes = self.node.read(State::dataset_changes);
            if changes != known.0 {
                known = (changes, self.pin_records());
                let tags = HashSet::<u32>::from_iter(known.1.iter().map(|pin| pin.tag.into()));
                self.rounds.lock().retain(|topic, _| !matches!(topic, Topic::Pin(tag) if !tags.contains(tag)));
            }
            if !known.1.is_empty() {
                self.start_due_rounds(&known.1);
            }
        }
    }

    fn start_due_rounds(self: &Arc<Self>, pins: &[PinRecord]) {
        let stamp = self.pool_stamp();
        let mut due = Vec::new();
        for pin in pins {
            let Walks { running: None, last } = self.walks(&Topic::Pin(pin.tag.into())) else { continue };
            let consistency =
                |s: &State| s.datasets().get(&pin.target.dataset)?.consistency.parse::<Consistency>().ok();
            let ttl = self.node.read(consistency).unwrap_or_default().ttl();
            if last.as_ref().is_none_or(|last| is_due(last, ttl, stamp)) {
                due.push((last.map(|last| last.job.updated_us), pin));
            }
        }
        due.sort_by_key(|(ended_us, _)| *ended_us);
        let room = ROUNDS_MAX.saturating_sub(self.count_running(|topic| matches!(topic, Topic::Pin(_))));
        for (_, pin) in due.into_iter().take(room) {
            let mark = PinMark { tag: pin.tag.into(), round: rand::random_range(1..=u16::MAX).into() };
            self.start_round(Job {
                pin: Some(mark),
                may_use_worker: pin.may_use_worker,
                ..Job::of(pin.target.clone())
            });
        }
    }
}
