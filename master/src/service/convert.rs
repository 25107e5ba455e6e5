//! Converts workers and datasets between their wire format and the replicated state, and validates
//! client input.

use crate::state::{Dataset, DatasetMount, Registration};
use efc_common::id::WorkerId;
use efc_common::{Error, Kind, Result};
use efc_proto::control;

/// The maximum length of a worker id. Ids are used as file names and host names.
const ID_BYTES_MAX: usize = 253;
const TEXT_BYTES_MAX: usize = 4096;

fn invalid(message: String) -> Error {
    Error::new(Kind::Invalid, message)
}

/// Rejects text that is too long for the replicated state, or that contains control characters,
/// which would garble a terminal.
pub(super) fn check_text(what: &str, text: &str) -> Result<()> {
    match text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control) {
        true => Ok(()),
        false => Err(invalid(format!("{what} must be at most {TEXT_BYTES_MAX} bytes, without control characters"))),
    }
}

/// Checks that `addr` has the form `host:port`.
pub(super) fn check_addr(what: &str, addr: &str) -> Result<()> {
    check_text(what, addr)?;
    match addr.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && matches!(port.parse::<u16>(), Ok(1..)) => Ok(()),
        _ => Err(invalid(format!("{what} `{addr}` must be host:port"))),
    }
}

/// Validates a worker id.
pub(super) fn worker_id(id: String) -> Result<WorkerId> {
    let good = (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic() && b != b'/');
    match good {
        true => Ok(WorkerId(id)),
        false => Err(invalid(format!(
            "worker id `{id}` must be 1 to {ID_BYTES_MAX} printable characters without / or space"
        ))),
    }
}

/// Validates and converts a worker's registration.
pub(super) fn registration(w: control::WorkerInfo) -> Result<Registration> {
    check_addr("the worker's address", &w.addr)?;
    for (what, text) in [("unix", &w.unix), ("host", &w.host), ("zone", &w.zone)] {
        check_text(what, text)?;
    }
    if !w.metrics_addr.is_empty() {
        check_addr("the worker's metrics address", &w.metrics_addr)?;
    }
    Ok(Registration {
        id: worker_id(w.id)?,
        addr: w.addr,
        unix: w.unix,
        host: w.host,
        zone: w.zone,
        capacity_bytes: w.capacity_bytes,
        metrics_addr: w.metrics_addr,
    })
}

/// Validates and converts a new dataset.
pub(super) fn dataset(d: control::Dataset, created_ms: u64) -> Result<Dataset> {
    let cache = d.cache.unwrap_or_default();
    let mount = |m: control::Mount| DatasetMount { path: m.path, source_json: m.source_json, read_only: m.read_only };
    let d = Dataset {
        name: d.name,
        id: 0,
        mounts: d.mounts.into_iter().map(mount).collect(),
        consistency: d.consistency,
        cache_ttl_seconds: cache.ttl_seconds,
        cache_pin: cache.pin,
        created_ms,
        revision: 0,
    };
    crate::state::dataset::check(&d)?;
    Ok(d)
}

/// Converts a dataset to its wire format.
pub(super) fn dataset_wire(d: &Dataset) -> control::Dataset {
    let mount = |m: &DatasetMount| control::Mount {
        path: m.path.clone(),
        source_json: m.source_json.clone(),
        read_only: m.read_only,
    };
    control::Dataset {
        name: d.name.clone(),
        mounts: d.mounts.iter().map(mount).collect(),
        consistency: d.consistency.clone(),
        cache: Some(control::CachePolicy { ttl_seconds: d.cache_ttl_seconds, pin: d.cache_pin }),
        created_ms: d.created_ms,
        id: d.id,
        mirror_status: None,
        revision: d.revision,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker() -> control::WorkerInfo {
        control::WorkerInfo { id: "w-1.zone".into(), addr: "h:1".into(), ..Default::default() }
    }

    #[test]
    fn invalid_registrations_are_refused() {
        assert!(registration(worker()).is_ok());
        for id in ["", "a b", "a/b", "a\n", &"x".repeat(254)] {
            assert!(registration(control::WorkerInfo { id: id.into(), ..worker() }).is_err(), "{id:?}");
        }
        for addr in ["", "h", "h:0", ":1", "h:x", "h:99999"] {
            assert!(registration(control::WorkerInfo { addr: addr.into(), ..worker() }).is_err(), "{addr:?}");
        }
        assert!(registration(control::WorkerInfo { zone: "x".repeat(5000), ..worker() }).is_err());
        assert!(registration(control::WorkerInfo { metrics_addr: "x".into(), ..worker() }).is_err());
    }
}
