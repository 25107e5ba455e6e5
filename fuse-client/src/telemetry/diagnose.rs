//! Determines from a source's latest fetches why its reads are slow. This module does no I/O.
//!
//! A slow origin, a small cache and a dead worker have the same symptom: reads wait for the origin.
//! They differ in why each fetch missed the cache, so the rules count those reasons.

use efc_client::ring::member_of;
use efc_common::id::WorkerId;
use efc_common::ring::Ring;
use efc_common::units::show_micros;
use efc_proto::control::WorkerInfo;
use efc_proto::telemetry::{DepartedWorker, Diagnosis, Stages};
use efc_vfs::read::activity::{FetchTrace, Miss};
use efc_vfs::read::prefetch::Obstacle;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum number of fetches that counts as evidence.
const EVIDENCE_MIN: usize = 4;
/// The latency at which an origin counts as slow. Object stores usually reply in 5 to 30 ms.
const SLOW: Duration = Duration::from_millis(50);
/// Requests to a worker time out sooner than this, so a longer stall must be caused by the origin.
const STALLED: Duration = Duration::from_secs(10);

/// The ring, which assigns blocks to workers, as it would be if no worker had left recently.
pub(crate) struct FormerRing {
    ring: Ring,
    departed: Vec<(WorkerId, Option<Instant>)>,
}

impl FormerRing {
    /// Adds the `departed` workers back to the ring of `zone`. Their list arrived at `received_at`.
    pub(crate) fn new(current: &Ring, zone: &str, departed: &[DepartedWorker], received_at: Instant) -> FormerRing {
        let is_back = |w: &DepartedWorker| current.members().iter().any(|m| m.id.0 == w.id);
        let away = || departed.iter().filter(|w| !is_back(w));
        let info = |w: &DepartedWorker| WorkerInfo {
            id: w.id.clone(),
            capacity_bytes: w.capacity_bytes,
            zone: w.zone.clone(),
            ..Default::default()
        };
        let members = current.members().iter().cloned().chain(away().map(|w| member_of(&info(w))));
        let departed =
            away().map(|w| (WorkerId(w.id.clone()), received_at.checked_sub(Duration::from_millis(w.ago_ms))));
        FormerRing { ring: Ring::new(current.epoch(), members.collect()).in_zone(zone), departed: departed.collect() }
    }

    /// Returns why a fetch missed. A worker that inherits blocks from a departed worker reports
    /// them as first reads, so those misses are attributed to the departed worker instead.
    pub(crate) fn reason(&self, fetch: &FetchTrace) -> Option<Miss> {
        let lost_with = || {
            let owner = &efc_client::placement::first_owner(&self.ring, fetch.key)?.id;
            let had_left = self.departed.iter().any(|(id, at)| id == owner && *at <= Some(fetch.begun));
            had_left.then(|| Miss::OwnerDown(owner.clone()))
        };
        match fetch.miss.clone()? {
            miss @ (Miss::First | Miss::Bypassed) => lost_with().or(Some(miss)),
            miss => Some(miss),
        }
    }
}

/// Returns a human-readable description of a miss.
pub(crate) fn describe(miss: Miss) -> String {
    match miss {
        Miss::First => "first read".into(),
        Miss::Prefetched => "first read, prefetched".into(),
        Miss::Evicted => "cached before, but not kept".into(),
        Miss::Removed => "evicted by a command".into(),
        Miss::OwnerDown(worker) => format!("worker {worker} is down"),
        Miss::Failed(kind) => format!("failed ({})", kind.name()),
        Miss::Bypassed => "no worker could serve it".into(),
    }
}

/// Returns the main reason why reads are slow, or `None` if they are not. `fetches` must be ordered
/// newest first. The `obstacle` to prefetch is added if the reads wait for the origin.
pub(crate) fn diagnose(
    dataset: &str,
    fetches: &[FetchTrace],
    obstacle: Option<Obstacle>,
    stalled_for: Duration,
    ring: &FormerRing,
) -> Option<Diagnosis> {
    let misses: Vec<(&FetchTrace, Miss)> =
        fetches.iter().filter_map(|f| Some((f, ring.reason(f).filter(|miss| *miss != Miss::Prefetched)?))).collect();
    let all_time: Duration = fetches.iter().map(|f| f.latency).sum();
    let miss_time: Duration = misses.iter().map(|(f, _)| f.latency).sum();
    let misses_matter =
        (misses.len() >= EVIDENCE_MIN || miss_time > Duration::from_secs(1)) && miss_time * 4 >= all_time;
    let (cause, text, cure) = match failing(fetches, stalled_for) {
        Some(finding) => finding,
        None if misses_matter => {
            let known = worker_down(&misses).or_else(|| removed(&misses)).or_else(|| cache_too_small(&misses));
            known.unwrap_or_else(|| first_reads(&misses))
        }
        None => slow_hits(fetches)?,
    };
    let (text, cure) = match obstacle {
        Some(obstacle) if matches!(cause, "cold" | "slow-origin" | "cache-too-small") => {
            let (why, help) = explain(obstacle);
            (format!("{text} Prefetch is off, because {why}."), format!("{help} {cure}"))
        }
        _ => (text, cure.into()),
    };
    Some(Diagnosis { dataset: dataset.into(), cause: cause.into(), text, cure })
}

/// Returns why prefetch is off, and what would help.
fn explain(obstacle: Obstacle) -> (String, &'static str) {
    let announce = "Let the job announce its reads, with `efc.announce` in Python.";
    match obstacle {
        Obstacle::Disabled => {
            ("of the option `prefetch=off`".into(), "Remove that option from the mount or its dataset.")
        }
        Obstacle::RateLimited => ("the source has a rate limit".into(), announce),
        Obstacle::Refused(message) => (format!("the workers refuse it: {message}"), announce),
        Obstacle::Unlisted => ("the mount has not listed the files' directory".into(), announce),
        Obstacle::Sample(share) => {
            (format!("the reads look like a sample: they cover {:.1}% of the data so far", 100.0 * share), announce)
        }
    }
}

/// The id of a cause, its description, and the recommended fix.
pub(super) type Finding = (&'static str, String, &'static str);

fn failing(fetches: &[FetchTrace], stalled_for: Duration) -> Option<Finding> {
    let cure = "Read the log with `efc logs`, and check the origin with `efc doctor`.";
    if stalled_for >= STALLED {
        let time = show_micros(stalled_for.as_micros() as u64);
        return Some(("stalled", format!("Reads hang: the origin has completed none for {time}."), cure));
    }
    fetches.iter().take(EVIDENCE_MIN).find_map(|fetch| match fetch.miss {
        Some(Miss::Failed(kind)) => Some(("failing", format!("Reads fail with the error {}.", kind.name()), cure)),
        _ => None,
    })
}

/// Blames a dead worker if nearly all misses since its failure were on its blocks.
///
/// A few such misses prove nothing. A job that reads new data misses on the blocks of all workers,
/// including the dead one.
fn worker_down(misses: &[(&FetchTrace, Miss)]) -> Option<Finding> {
    let is_down = |(_, miss): &(&FetchTrace, Miss)| matches!(miss, Miss::OwnerDown(_) | Miss::Bypassed);
    let since = &misses[..=misses.iter().rposition(is_down)?];
    let down = since.iter().filter(|miss| is_down(miss)).count();
    if down < EVIDENCE_MIN.min(misses.len()) || down * 10 < since.len() * 9 {
        return None;
    }
    let workers: BTreeSet<&str> = since
        .iter()
        .filter_map(|(_, miss)| if let Miss::OwnerDown(w) = miss { Some(w.0.as_str()) } else { None })
        .collect();
    let text = match Vec::from_iter(workers)[..] {
        [] => "No worker can serve the reads, so they go to the origin.".into(),
        [one] => format!("Worker {one} is down, so the data that it had cached comes from the origin."),
        ref many => {
            format!("Workers {} are down, so the data that they had cached comes from the origin.", many.join(", "))
        }
    };
    Some((
        "worker-down",
        text,
        "Check the workers with `efc workers`. Restart those that are gone, or warm the dataset up again. \
         If they are live, this mount cannot reach them or they refuse it, and `efc logs` says why.",
    ))
}

fn removed(misses: &[(&FetchTrace, Miss)]) -> Option<Finding> {
    let removed = misses.iter().filter(|(_, miss)| *miss == Miss::Removed).count();
    let text = "The data was evicted with `efc cache evict`, so it comes from the origin again.";
    (2 * removed > misses.len()).then(|| ("evicted", text.into(), "Run `efc warmup` to load the rest sooner."))
}

fn cache_too_small(misses: &[(&FetchTrace, Miss)]) -> Option<Finding> {
    let evicted = misses.iter().filter(|(_, miss)| *miss == Miss::Evicted).count();
    let percent = 100 * evicted / misses.len();
    let text = format!("The data does not fit in the cache: {percent}% of the latest misses had been fetched before.");
    let cure = "Add workers, or give them more `--cache-memory` or `--cache-dir`. If they have free space, check the dataset's `--ttl`. \
        Prefetch cannot help an epoch that is larger than the cache, but `efc.announce` in Python can.";
    (evicted >= EVIDENCE_MIN && percent >= 20).then_some(("cache-too-small", text, cure))
}

fn first_reads(misses: &[(&FetchTrace, Miss)]) -> Finding {
    let latency = median(misses.iter().map(|(f, _)| *f));
    let shown = show_micros(latency.as_micros() as u64);
    if latency >= SLOW {
        let cure = "Run `efc warmup` before the job starts. Check the origin with `efc doctor`.";
        return ("slow-origin", format!("The origin is slow: it takes {shown} to answer a read."), cure);
    }
    let text = format!("The data is being read for the first time, and the origin answers in {shown}.");
    ("cold", text, "If it fits in the cache, the next pass will be faster. Run `efc warmup` to speed up the first one.")
}

fn slow_hits(fetches: &[FetchTrace]) -> Option<Finding> {
    let latency = Some(median(fetches.iter())).filter(|l| *l >= 2 * SLOW && fetches.len() >= EVIDENCE_MIN)?;
    let shown = show_micros(latency.as_micros() as u64);
    let sum = |stage: fn(&Stages) -> u64| fetches.iter().map(|f| stage(&f.stages)).sum::<u64>();
    Some(match sum(|s| s.disk_us) > sum(|s| s.ring_us) {
        true => (
            "slow-disk",
            format!("The cache disks are slow: a hit takes {shown}."),
            "Give the workers faster disks or more `--cache-memory`.",
        ),
        false => (
            "slow-ring",
            format!("The connection to the workers is slow: a hit takes {shown}."),
            "Check the network, and the CPU limits of the mount and the workers.",
        ),
    })
}

fn median<'a>(fetches: impl Iterator<Item = &'a FetchTrace>) -> Duration {
    let mut latencies: Vec<Duration> = fetches.map(|f| f.latency).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::RingEpoch;
    use efc_common::ring::RingKey;

    /// Diagnoses 100 fetches made after w2 has departed, leaving only w1 in the ring. The argument
    /// to `miss` says whether w2 owned the block.
    fn cause(miss_ms: u64, miss: impl Fn(bool) -> Option<Miss>) -> Option<String> {
        let w1 = member_of(&WorkerInfo { id: "w1".into(), ..Default::default() });
        let w2 = DepartedWorker { id: "w2".into(), ..Default::default() };
        let former = FormerRing::new(&Ring::new(RingEpoch(1), vec![w1]), "", &[w2], Instant::now());
        let fetch = |key: RingKey| {
            let miss = miss(former.ring.owners(key, 1)[0].id.0 == "w2");
            FetchTrace {
                latency: Duration::from_millis(if miss.is_some() { miss_ms } else { 1 }),
                miss,
                ..FetchTrace::new(key)
            }
        };
        diagnose("d", &Vec::from_iter((0..100).map(RingKey).map(fetch)), None, Duration::ZERO, &former).map(|d| d.cause)
    }

    #[test]
    fn a_dead_worker_is_blamed_only_for_the_misses_that_it_caused() {
        assert_eq!(cause(200, |lost| lost.then_some(Miss::First)).as_deref(), Some("worker-down"));
        assert_eq!(cause(200, |_| Some(Miss::First)).as_deref(), Some("slow-origin"));
        assert_eq!(cause(5, |_| Some(Miss::First)).as_deref(), Some("cold"));
        assert_eq!(
            cause(200, |lost| Some(if lost { Miss::First } else { Miss::Evicted })).as_deref(),
            Some("cache-too-small")
        );
        assert_eq!(cause(200, |_| None), None);
    }

    #[test]
    fn reads_that_fail_or_hang_are_not_called_healthy() {
        assert_eq!(cause(1, |_| Some(Miss::Failed(efc_common::Kind::Timeout))).as_deref(), Some("failing"));
        let ring = FormerRing::new(&Ring::default(), "", &[], Instant::now());
        assert_eq!(diagnose("d", &[], None, STALLED, &ring).map(|d| d.cause).as_deref(), Some("stalled"));
    }
}
