//! Adds, lists and removes the pins that the masters keep.

use crate::context::Context;
use crate::data_path::{DataPath, StoreArgs};
use crate::dataset::check_exists;
use crate::output::{ago, percent};
use crate::table::TextTable;
use efc_client::cluster::ClusterView;
use efc_common::error::Context as _;
use efc_common::policy::PinMark;
use efc_common::units::show_bytes;
use efc_common::{Kind, Result};
use efc_proto::control::Pin;
use efc_proto::data::{Release, manage::Action};
use efc_proto::telemetry::{JobProgress, Target};
use serde::Serialize;

/// One pin in the JSON output.
#[derive(Debug, Serialize)]
struct PinRow {
    /// `dataset://NAME/PATH`, or the URL in a store.
    path: String,
    /// `waiting`, `loading`, `cached` or `incomplete`.
    state: &'static str,
    /// Empty if the dataset is pinned by its definition.
    author: String,
    /// When all files were last checked, in Unix milliseconds, or 0.
    checked_ms: u64,
    #[serde(flatten)]
    progress: JobProgress,
}

/// The JSON output of `efc cache pins`, and of `efc cache unpin --all` for the removed ones.
#[derive(Debug, Serialize)]
struct PinList {
    pins: Vec<PinRow>,
}

impl From<Vec<Pin>> for PinList {
    fn from(pins: Vec<Pin>) -> PinList {
        let row = |pin: Pin| {
            let state = pin.state();
            let Pin { url: path, author, checked_us, progress, .. } = pin;
            PinRow { path, state, author, checked_ms: checked_us / 1000, progress: progress.unwrap_or_default() }
        };
        PinList { pins: pins.into_iter().map(row).collect() }
    }
}

/// Some paths, and the pin that their cached data gets.
type Walk = (Vec<DataPath>, Option<PinMark>);

/// Adds or removes the pins of `paths`. Returns the walks that make the cache follow at once, and
/// the pins' URLs.
pub(super) async fn change(
    (context, store): (&Context, &StoreArgs),
    cluster: &ClusterView,
    paths: Vec<DataPath>,
    action: Action,
) -> Result<(Vec<Walk>, Vec<String>)> {
    let mut walks = Vec::new();
    let mut urls = Vec::new();
    for path in paths {
        let existence = check_exists((context, store), cluster, &path).await;
        if action == Action::Pin {
            existence.as_ref().map_err(|e| efc_common::Error::new(e.kind(), format!("cannot pin {path}: {e}")))?;
        }
        let mut pins = Vec::new();
        for target in path.targets(context, store).await? {
            match action {
                Action::Pin => pins.push(cluster.master.add_pin(&target).await?),
                _ => pins.extend(cluster.master.remove_pins(&target).await?),
            }
        }
        match (existence, &pins[..], action) {
            // The workers release the data of a removed pin by themselves, also without its files.
            (Err(e), [_, ..], _) if e.is(Kind::NotFound) => {}
            (_, [only], Action::Pin) => walks.push((vec![path], Some(PinMark { tag: only.tag as u16, round: 0 }))),
            // The same files can be in a pin under another name.
            (_, [], _) => walks.push((vec![path], Some(PinMark::default()))),
            _ => walks.push((vec![path], None)),
        }
        urls.extend(pins.into_iter().map(|pin| pin.url));
    }
    Ok((walks, urls))
}

pub(super) async fn list(context: &Context) -> Result<()> {
    context.print(&PinList::from(context.master()?.list_pins().await?), |list| {
        let mut table = TextTable::new(&["PATH", "STATE", "FILES", "SIZE", "CACHED", "CHECKED", "ERROR"]);
        for PinRow { path, state, checked_ms, progress: p, .. } in &list.pins {
            let checked = if *checked_ms == 0 { "-".into() } else { ago(*checked_ms) };
            let [files, size, cached] =
                [p.files_total.to_string(), show_bytes(p.bytes_total), percent(p.bytes, p.bytes_total)];
            table.row([path.clone(), state.to_string(), files, size, cached, checked, p.errors.join("; ")]);
        }
        table.to_string()
    })
}

pub(super) async fn remove_all(context: &Context) -> Result<()> {
    let cluster = context.cluster().await?;
    let removed = cluster.master.remove_pins(&Target::default()).await?;
    // No round marks the data that belongs to no pin of the masters.
    let unmanaged = Release { pin: Some(PinMark { tag: 0, round: 1 }.into()) };
    for (worker, answer) in cluster.ask_workers(&unmanaged.into()).await? {
        answer.context(format!("worker {}", worker.id))?;
    }
    context.print(&PinList::from(removed), |list| format!("removed {} pins", list.pins.len()))
}
