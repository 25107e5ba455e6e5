//! The changes that an operator can make from the dashboard. Each change is recorded as an event
//! with its author.
//!
//! An action proposes a Raft command, starts or cancels a job, or sends an *order*, which is a
//! command for a mount to execute.

use super::Rendered;
use super::pages::mounts;
use super::query::{Visit, link};
use crate::state::{self, Command, Dataset, DatasetMount};
use crate::telemetry::Telemetry;
use efc_common::error::Context;
use efc_common::id::{Incarnation, WorkerId};
use efc_common::policy::parse_ttl_seconds;
use efc_common::source::{RATES, SecretRef, SourceSpec};
use efc_common::throttle::parse_rate;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, Target};

/// Returns the message to show after `action` has succeeded.
pub(super) fn confirmation(action: &str) -> Option<&'static str> {
    Some(match action {
        "drain" => "The worker has left the ring. Wait until it is shown as safe to stop.",
        "undrain" => "The worker was undrained.",
        "forget" => "The worker was forgotten.",
        "create" => "The dataset was created.",
        "delete" => "The dataset was deleted. Its data at the origin is untouched.",
        "edit" => "The dataset was changed. Its mounts follow within seconds.",
        "pin" => "The path was pinned. The cluster loads what is missing.",
        "unpin" => "The pin was removed.",
        "warm" => "The warm-up was started.",
        "measure" => "The measurement was started.",
        "cancel" => "The job was cancelled. The data that it fetched stays in the cache.",
        "refresh" => "The mount has forgotten its cached names and attributes.",
        "upgrade" => "The mount was told to upgrade. The Events page shows the outcome.",
        "limit" => "The mount has the new limits.",
        _ => return None,
    })
}

/// Carries out the action of a form, and redirects to the page that shows its effect.
pub(super) async fn run(telemetry: &Telemetry, visit: &Visit) -> Result<Rendered> {
    visit.require_operator("change anything")?;
    telemetry.node.require_leader()?;
    let action = visit.field("do");
    let id = visit.field("id");
    let propose = |command| telemetry.propose(command, &visit.visitor);
    let (path, id) = match action {
        "drain" | "undrain" => {
            propose(Command::DrainWorker {
                id: WorkerId(id.into()),
                incarnation: Incarnation(0),
                draining: action == "drain",
            })
            .await?;
            ("/nodes", "")
        }
        "forget" => {
            propose(Command::ForgetWorker { id: WorkerId(id.into()), at_us: now_us() }).await?;
            ("/nodes", "")
        }
        "create" => propose(Command::CreateDataset(dataset(visit)?)).await.map(|_| ("/datasets", ""))?,
        "delete" => propose(Command::DeleteDataset { name: id.into() }).await.map(|_| ("/datasets", ""))?,
        "edit" => {
            telemetry.change_dataset(edited(telemetry, visit)?, &visit.visitor).await.map(|_| ("/datasets", id))?
        }
        "pin" => telemetry.add_pin(target(visit), &visit.visitor, true).await.map(|_| ("/datasets", id))?,
        "unpin" => {
            let pin = telemetry.pin_records().into_iter().find(|pin| pin.tag.to_string() == id);
            let pin = pin.ok_or_else(|| Error::new(Kind::NotFound, "the pin has already been removed"))?;
            telemetry.remove_pins_at(pin.place, &visit.visitor).await.map(|_| ("/datasets", ""))?
        }
        "warm" | "measure" => start_job(telemetry, visit, action == "measure").await.map(|()| ("/datasets", id))?,
        "cancel" => cancel_job(telemetry, visit).await.map(|()| ("/datasets", ""))?,
        _ => order_mount(telemetry, visit).await.map(|()| ("/mounts", id))?,
    };
    Ok(Rendered::Redirect(link(path, [("id", id), ("done", action)])))
}

fn dataset(visit: &Visit) -> Result<Dataset> {
    let option = |text: &str| {
        let malformed = || Error::new(Kind::Invalid, format!("the option `{text}` is not NAME=VALUE"));
        text.split_once('=').map(|(name, value)| (name.to_string(), value.to_string())).ok_or_else(malformed)
    };
    let options = visit.field("options").split_whitespace().map(option).collect::<Result<_>>()?;
    let spec = SourceSpec::parse(visit.field("source"), options, visit.field("secret").parse()?)?;
    let source_json = spec.to_record()?;
    let dataset = Dataset {
        name: visit.field("name").into(),
        id: 0,
        mounts: vec![DatasetMount { path: "/".into(), source_json, read_only: true }],
        consistency: visit.field("consistency").into(),
        cache_ttl_seconds: 0,
        cache_pin: false,
        created_ms: now_us() / 1000,
        revision: 0,
    };
    state::dataset::check(&dataset).map(|()| dataset)
}

/// Returns the rate limits that the form changes. An emptied field removes its limit.
fn edited_rates(visit: &Visit) -> Result<Vec<(&'static str, &str)>> {
    let edited = RATES.into_iter().filter_map(|name| Some((name, visit.edited(name)?)));
    let rates = edited.map(|(name, rate)| (name, if rate.is_empty() { "0" } else { rate }));
    rates.map(|(name, rate)| parse_rate(rate).context(name).map(|_| (name, rate))).collect()
}

/// Returns the dataset as it is now, with the form's changes.
fn edited(telemetry: &Telemetry, visit: &Visit) -> Result<Dataset> {
    let name = visit.field("id");
    let missing = || Error::new(Kind::NotFound, format!("there is no dataset `{name}`"));
    let mut dataset = telemetry.node.read(|s| s.datasets().get(name).cloned()).ok_or_else(missing)?;
    if let Some(ttl) = visit.edited("ttl") {
        dataset.cache_ttl_seconds = if ttl.is_empty() { 0 } else { parse_ttl_seconds(ttl)? };
    }
    dataset.cache_pin = visit.edited("pin").map_or(dataset.cache_pin, |pin| !pin.is_empty());
    if let [mount] = &mut dataset.mounts[..] {
        let mut spec = SourceSpec::from_record(&mount.source_json)?;
        if let Some(secret) = visit.edited("secret") {
            spec.secret = if secret.is_empty() { SecretRef::Env } else { secret.parse()? };
        }
        spec.set_rates(edited_rates(visit)?);
        mount.source_json = spec.to_record()?;
    }
    Ok(dataset)
}

fn target(visit: &Visit) -> Target {
    let path = format!("/{}", visit.field("path").trim_matches('/'));
    Target { dataset: visit.field("id").into(), path, ..Target::default() }
}

async fn start_job(telemetry: &Telemetry, visit: &Visit, measure: bool) -> Result<()> {
    telemetry.start_for_user(Job { measure, author: visit.visitor.clone(), ..Job::of(target(visit)) }).await.map(drop)
}

async fn cancel_job(telemetry: &Telemetry, visit: &Visit) -> Result<()> {
    let id = visit.field("id").parse().ok().filter(|id| *id > 0);
    let id = id.ok_or_else(|| Error::new(Kind::Invalid, "the job id must be a positive number"))?;
    let job = telemetry.update_job(Job { id, state: State::Cancelled.into(), ..Job::default() })?;
    if job.state() != State::Cancelled {
        return Err(Error::new(Kind::Busy, "the job has already ended"));
    }
    telemetry.change(&visit.visitor, &format!("Cancelled job {id} of {}.", job.dataset), "/datasets");
    telemetry.await_second_copy().await;
    Ok(())
}

async fn order_mount(telemetry: &Telemetry, visit: &Visit) -> Result<()> {
    let (action, argument, text) = match visit.field("do") {
        "refresh" => (Action::Refresh, visit.field("path").into(), "a refresh".into()),
        "upgrade" => (Action::Upgrade, String::new(), "an upgrade".into()),
        "limit" => {
            let rates =
                Vec::from_iter(edited_rates(visit)?.iter().map(|(name, rate)| format!("{name}={rate}"))).join(",");
            if rates.is_empty() {
                return Err(Error::new(Kind::Invalid, "change at least one limit"));
            }
            (Action::Limit, rates.clone(), rates)
        }
        other => return Err(Error::new(Kind::Invalid, format!("there is no action `{other}`"))),
    };
    let mount = mounts::find(telemetry, visit.field("id"))?;
    // Record the event first, because the mount may execute the order even if its reply is lost.
    telemetry.change(&visit.visitor, &format!("Ordered {text} for {}.", mount.title()), &mounts::link_to(&mount));
    telemetry.order(&mount.id, action, &argument).await.map(drop)
}
