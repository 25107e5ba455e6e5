//! Asks a running mount to replace its program, and waits for the result.

use super::channel::Event;
use crate::control::{self, Request};
use efc_common::{Error, Kind, Result};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long to wait for an upgrade's result to appear in the history. This allows for a new
/// executable that fails after several seconds, followed by a restart of the old one.
const RESULT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Upgrades a mount to `program` and returns the resulting history event.
///
/// `program` defaults to the path from which the current mount process was started.
///
/// # Errors
/// Fails if the upgrade was rejected or rolled back, or if its result is not known in time.
pub fn replace_program(mountpoint: &Path, program: Option<PathBuf>, options: &[String]) -> Result<Event> {
    let id: u64 = rand::random_range(1..=u64::from(u32::MAX));
    let request = Request::Upgrade { id, program, options: options.to_vec() };
    match control::ask::<Value>(mountpoint, &request) {
        // The old process may exit before it replies. The history has the result either way.
        Err(e) if !e.is(Kind::Unavailable) => return Err(e),
        _ => {}
    }
    let begun = Instant::now();
    let event = loop {
        let found = events(mountpoint).ok().and_then(|all| all.into_iter().find(|e| e.upgrade == id));
        match found {
            Some(event) => break event,
            None if begun.elapsed() > RESULT_TIMEOUT => {
                let text = "the result of the upgrade is unknown; see `efc history` and the mount's log";
                return Err(Error::new(Kind::Timeout, text));
            }
            None => std::thread::sleep(POLL_INTERVAL),
        }
    };
    if event.what != "upgrade" {
        let text = format!("the new program failed to start, so the old one keeps serving: {}", event.text);
        return Err(Error::new(Kind::Unsupported, text));
    }
    Ok(event)
}

/// Returns the history of the mount at `mountpoint`.
pub(crate) fn events(mountpoint: &Path) -> Result<Vec<Event>> {
    let events = control::ask::<Value>(mountpoint, &Request::History)?["events"].clone();
    serde_json::from_value(events).map_err(|_| Error::new(Kind::Corrupt, "the mount process sent no history"))
}
