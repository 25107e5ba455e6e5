//! `efc why`: explains slow calls and cache misses, like the dashboard's "Why?" page.
//!
//! For a local path, it queries the mount process directly and needs no master.

use super::dashboard::page;
use crate::context::Context;
use crate::data_path::{DataPath, Root};
use crate::mounts;
use crate::table::TextTable;
use clap::Args;
use efc_common::cli::absolute_path;
use efc_common::printable::printable;
use efc_common::units::{show_bytes, show_micros};
use efc_common::{Error, Kind, Result};
use efc_fuse::control::{self, Request};
use efc_fuse::questions::{self, Question};
use efc_proto::telemetry::{CallSample, Explanation, ReadSample, Stages};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Arguments of `efc why`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  efc why /mnt\n  efc why /mnt/train/a.tar\n  efc why dataset://images/train \
        --master m1:7480")]
pub(crate) struct WhyArgs {
    /// A path in a mount. With dataset://NAME/PATH or a URL, all mounts of that source are asked
    path: String,
}

/// The JSON output of `efc why`.
#[derive(Serialize)]
struct Explanations {
    mounts: Vec<Explanation>,
}

pub(crate) async fn run(context: &Context, WhyArgs { path }: WhyArgs) -> Result<()> {
    let named = DataPath::parse_with(&mounts::table()?, path.as_ref())?;
    let mounts: Vec<Explanation> = match &named.root {
        root if root.is_foreign() => {
            let why = questions::ask_about(PathBuf::from(&path), Question::Why)?;
            vec![Explanation { mountpoint: absolute_path(Path::new(&path))?.display().to_string(), ..why }]
        }
        Root::Mount(mountpoint) => vec![control::query(mountpoint, &Request::Why { path: named.relative() }).await?],
        _ => page(&context.master()?, "/why", &[("path", &path)]).await?,
    };
    if mounts.is_empty() {
        return Err(Error::new(
            Kind::NotFound,
            format!("no mount has {path}; `efc cache stat` shows how much of it is cached"),
        ));
    }
    context.print(&Explanations { mounts }, |all| Vec::from_iter(all.mounts.iter().map(text)).join("\n"))
}

fn text(why: &Explanation) -> String {
    let mut lines = vec![format!("{}:{}{}", why.node, why.mountpoint, why.path.trim_end_matches('/'))];
    if why.lookup_error.is_empty() && why.diagnoses.is_empty() {
        lines.push("Nothing is slowing this mount now.".into());
    }
    lines.extend(why.diagnoses.iter().flat_map(|d| [format!("{} ({})", d.text, d.dataset), format!("  {}", d.cure)]));
    if !why.lookup_error.is_empty() {
        lines.push(format!("The path could not be examined at the origin: {}", why.lookup_error));
    }
    lines.extend(why.backlog.filter(|backlog| backlog.files > 0).map(|backlog| backlog.to_string()));
    lines.extend(Some(why.read_path.clone()).filter(|text| !text.is_empty()));
    if why.size.is_some() && why.placements.is_empty() {
        lines.push("No worker has this file.".into());
    }
    lines.extend(why.placements.iter().map(|p| match p.error.as_str() {
        "" => format!("Worker {} has {} of {}.", p.worker, show_bytes(p.bytes), show_bytes(why.size())),
        error => format!("Worker {}: {error}", p.worker),
    }));
    lines.extend(why.openers.iter().map(|o| {
        let pod = if o.pod.is_empty() { String::new() } else { format!(" in pod {}", o.pod) };
        format!("{} (process {}{pod}) has {} open.", o.program, o.pid, o.path)
    }));
    let summary: String = lines.iter().map(|line| printable(line) + "\n").collect();
    summary + &calls(&why.calls) + &reads("SLOWEST READS", &why.slowest) + &reads("LATEST MISSES", &why.misses)
}

fn calls(samples: &[CallSample]) -> String {
    let mut table = TextTable::new(&["SLOWEST CALLS", "PATH", "TOTAL", "LEASES", "CALLER", "OUTCOME"]);
    for call in samples {
        let [total, leases] =
            [call.total_us, call.lease_us].map(|us| if us == 0 { "-".into() } else { show_micros(us) });
        table.row([call.operation.clone(), call.path.clone(), total, leases, call.caller(), call.outcome()]);
    }
    if samples.is_empty() { String::new() } else { format!("\n{table}") }
}

fn reads(title: &str, samples: &[ReadSample]) -> String {
    let stages = Stages::TITLES.map(str::to_uppercase);
    let mut table =
        TextTable::new(&[&[title, "TOTAL"], &stages.each_ref().map(String::as_str)[..], &["MISS"]].concat());
    for read in samples {
        let times = read.stages.unwrap_or_default().times();
        let [kernel, client, ring, memory, disk, origin, retries] =
            times.map(|us| if us == 0 { "-".into() } else { show_micros(us) });
        table.row([
            read.path.clone(),
            show_micros(read.total_us),
            kernel,
            client,
            ring,
            memory,
            disk,
            origin,
            retries,
            read.miss.clone(),
        ]);
    }
    if samples.is_empty() { String::new() } else { format!("\n{table}") }
}
