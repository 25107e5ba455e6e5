//! Determines why a source's writes, metadata, leases or locks are slow, and whether its uploads
//! are late. This module does no I/O.
//!
//! Visitors who may not see file names see these texts, so they contain none.

use super::diagnose::Finding;
use efc_common::units::{show_bytes, show_micros};
use efc_common::usage::WaitKind;
use efc_proto::telemetry::{Backlog, Diagnosis};
use efc_vfs::waits::{EVIDENCE_WINDOW, QuickCalls, TimedCall};
use std::time::Duration;

/// A failed call is evidence for longer than a slow one.
const FAILED_WINDOW: Duration = Duration::from_secs(60);
/// The calls in the window must have lost this much time together.
const LOST_MIN: Duration = Duration::from_secs(3);
/// The age at which an upload is late.
const LATE: Duration = Duration::from_secs(30);

/// Returns all that is wrong with the calls and uploads of a source, worst first.
pub(crate) fn diagnose_calls(dataset: &str, calls: &[TimedCall], backlog: &Backlog) -> Vec<Diagnosis> {
    let slow = WaitKind::ALL.into_iter().filter_map(|kind| slow(calls, kind));
    let findings = failed(calls).into_iter().chain(late(backlog)).chain(slow);
    findings
        .map(|(cause, text, cure)| Diagnosis { dataset: dataset.into(), cause: cause.into(), text, cure: cure.into() })
        .collect()
}

/// Explains a job that waits in many calls, none of which is slow. That is no reason for an alert.
pub(crate) fn diagnose_quick_calls(dataset: &str, calls: &[QuickCalls]) -> Option<Diagnosis> {
    let sum = Some(calls.iter().map(|calls| calls.total).sum::<Duration>()).filter(|sum| *sum >= LOST_MIN)?;
    let of = |operation| calls.iter().filter(move |calls| calls.operation == operation);
    let operations = calls.iter().map(|calls| calls.operation);
    let most = operations.max_by_key(|operation| of(*operation).map(|calls| calls.total).sum::<Duration>())?;
    let count = calls.iter().map(|calls| calls.count).sum::<u64>();
    let window = show(EVIDENCE_WINDOW);
    let text = format!("No call is slow, but {count} calls took {} in the last {window}, above all {most}.", show(sum));
    let cure = "Use fewer files or more threads. `-o writeback` speeds up changes, and a snapshot speeds up lookups.";
    Some(Diagnosis { dataset: dataset.into(), cause: "many-calls".into(), text, cure: cure.into() })
}

fn show(time: Duration) -> String {
    show_micros(time.as_micros() as u64)
}

fn within(calls: &[TimedCall], window: Duration) -> impl Iterator<Item = &TimedCall> {
    calls.iter().filter(move |timed| (timed.begun + timed.total).elapsed() < window)
}

fn failed(calls: &[TimedCall]) -> Option<Finding> {
    // A read's own failure has a diagnosis that ends with the next successful reads.
    let is_new = |timed: &&TimedCall| timed.call.kind() != WaitKind::Read || timed.for_leases * 2 > timed.total;
    let (last, error) = within(calls, FAILED_WINDOW).filter(is_new).filter_map(|t| Some((t, t.error?))).last()?;
    let text =
        format!("Calls fail: {} got the error {} after {}.", last.call.operation, error.name(), show(last.total));
    Some(("calls-fail", text, "Read the log with `efc logs`. Check the origin and the masters with `efc doctor`."))
}

fn late(backlog: &Backlog) -> Option<Finding> {
    let bytes = show_bytes(backlog.bytes);
    let age = show_micros(backlog.due_age_us);
    let mut text = format!("Uploads are late: the origin lacks {bytes}, and a change has waited for {age}.");
    if backlog.failed > 0 {
        text += &format!(" Files whose upload has failed: {}.", backlog.failed);
    }
    let cure = "Keep the mount and its node running, because they may have the only copy. `efc dirty` lists the \
        files and their errors. Check the origin with `efc doctor`.";
    (Duration::from_micros(backlog.due_age_us) >= LATE).then_some(("late-uploads", text, cure))
}

fn slow(calls: &[TimedCall], kind: WaitKind) -> Option<Finding> {
    let lost = |timed: &TimedCall| match kind {
        WaitKind::Lease => timed.for_leases,
        _ if timed.call.kind() == kind => timed.total.saturating_sub(timed.for_leases),
        _ => Duration::ZERO,
    };
    let calls = Vec::from_iter(within(calls, EVIDENCE_WINDOW).filter(|timed| !lost(timed).is_zero()));
    let sum = Some(calls.iter().map(|timed| lost(timed)).sum::<Duration>()).filter(|sum| *sum >= LOST_MIN)?;
    let longest = calls.iter().max_by_key(|timed| lost(timed))?;
    let operation = longest.call.operation;
    let (cause, what, cure) = match kind {
        // Their fetches say more. See `diagnose`.
        WaitKind::Read => return None,
        WaitKind::Write if operation == "write" => (
            "slow-writes",
            "Writes are slow, because their data leaves the mount slowly",
            "Check the origin with `efc doctor`, and the rate limits of the mount and its volume. On a bucket, \
             also check the disk of `staging`. If it has free space, a larger `staging_size` absorbs bursts.",
        ),
        WaitKind::Write if operation.contains("sync") => (
            "slow-writes",
            "Saving is slow, because a sync waits until the origin has the data",
            "Check the origin with `efc doctor`, and the mount's rate limits. `efc dirty` lists what is left.",
        ),
        WaitKind::Write => (
            "slow-writes",
            "Saving is slow, because it waits until the origin has the data",
            "Check the origin with `efc doctor`, and the mount's rate limits. With `-o writeback`, only `fsync` \
             waits, but a crash of the host loses the files that are still pending.",
        ),
        WaitKind::Metadata if ["rename", "unlink", "rmdir", "create", "mkdir", "setattr"].contains(&operation) => (
            "slow-metadata",
            "Changes to names and attributes wait for the origin",
            "Check the origin with `efc doctor`. A rename or a removal may also wait for the uploads that \
             `efc dirty` lists, and most buckets rename by copying.",
        ),
        WaitKind::Metadata => (
            "slow-metadata",
            "Listings and lookups wait for the origin, or for the workers that list it",
            "Check the origin with `efc doctor`, and the workers with `efc status`. If the origin is slow and the \
             data does not change, mount a snapshot of it, whose index has all names.",
        ),
        WaitKind::Lease => (
            "slow-lease",
            "Calls wait for leases, so another mount is still uploading or the masters do not answer",
            "Check the masters with `efc status`, and the other mounts of this source with `efc dirty`. Jobs \
             that write to separate directories do not wait for each other.",
        ),
        WaitKind::Lock => (
            "locked",
            "Programs wait for file locks",
            "Another program probably holds the lock, perhaps on another node. If none does, check the masters \
             with `efc status`.",
        ),
    };
    let tense = if longest.is_waiting { "has been waiting for" } else { "took" };
    let time = show(lost(longest));
    let text = match calls.len() {
        1 => format!("{what}: one {operation} {tense} {time}."),
        count => format!("{what}: {count} calls lost {}, and one {operation} {tense} {time}.", show(sum)),
    };
    Some((cause, text, cure))
}
