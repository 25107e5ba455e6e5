//! A process-wide queue of events for the dashboard.
//!
//! Any code may record an event, much like a log line. Mounts and workers send their events to the
//! masters with their next telemetry report. A master stores its own events directly.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The capacity of the queue. Further events are dropped until [`take`] is called.
pub const QUEUE_MAX: usize = 64;
/// An event is dropped if it repeats the previous event within this time.
const REPEAT_PAUSE: Duration = Duration::from_secs(60);

static QUEUE: Mutex<Vec<(EventKind, String)>> = Mutex::new(Vec::new());
static PREVIOUS: Mutex<Option<(Instant, String)>> = Mutex::new(None);

/// The category of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A worker or a mount joined the cluster.
    Join,
    /// A worker or a mount shut down cleanly.
    Leave,
    /// A worker or a mount stopped responding.
    Death,
    /// A mount process or the leader was replaced.
    Failover,
    /// Two writers changed the same file.
    Conflict,
    /// A certificate, a login or a storage credential was rejected.
    Refusal,
    /// A warm-up failed, or a pin cannot be kept.
    Failure,
    /// An operator changed something.
    Change,
}

impl EventKind {
    /// All kinds.
    pub const ALL: [EventKind; 8] = [
        Self::Join,
        Self::Leave,
        Self::Death,
        Self::Failover,
        Self::Conflict,
        Self::Refusal,
        Self::Failure,
        Self::Change,
    ];

    /// Returns the name used on the wire and in the dashboard.
    pub fn name(self) -> &'static str {
        ["join", "leave", "death", "failover", "conflict", "refusal", "failure", "change"][self as usize]
    }
}

/// Records an event. `text` must not contain file names, because read-only dashboard users can see
/// it.
pub fn record(kind: EventKind, text: impl Into<String>) {
    let text = text.into();
    let mut previous = PREVIOUS.lock();
    let mut queue = QUEUE.lock();
    let repeats =
        previous.as_ref().is_some_and(|(at, previous_text)| *previous_text == text && at.elapsed() < REPEAT_PAUSE);
    if !repeats && queue.len() < QUEUE_MAX {
        *previous = Some((Instant::now(), text.clone()));
        queue.push((kind, text));
    }
}

/// Takes the events that were recorded since the last call.
pub fn take() -> Vec<(EventKind, String)> {
    std::mem::take(&mut QUEUE.lock())
}
