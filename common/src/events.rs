//! Events for the dashboard. Any code may record one, as it would write a log line. A mount or a
//! worker sends its events with its next report, and a master stores its own.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// More events than this are dropped until the queue has been taken.
pub const QUEUE_MAX: usize = 64;
/// An event that equals the previous one is dropped within this time.
const REPEAT_PAUSE: Duration = Duration::from_secs(60);

static QUEUE: Mutex<Vec<(EventKind, String)>> = Mutex::new(Vec::new());
static PREVIOUS: Mutex<Option<(Instant, String)>> = Mutex::new(None);

/// What happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A worker or a mount joined the cluster.
    Join,
    /// A worker or a mount left in good order.
    Leave,
    /// A worker or a mount fell silent.
    Death,
    /// A mount process or the leader was replaced.
    Failover,
    /// Two writers changed the same file.
    Conflict,
    /// A certificate, a login or the key of a store was refused.
    Refusal,
    /// An operator changed something.
    Change,
}

impl EventKind {
    /// All kinds.
    pub const ALL: [EventKind; 7] =
        [Self::Join, Self::Leave, Self::Death, Self::Failover, Self::Conflict, Self::Refusal, Self::Change];

    /// Its name on the wire and on the page.
    pub fn name(self) -> &'static str {
        ["join", "leave", "death", "failover", "conflict", "refusal", "change"][self as usize]
    }
}

/// Records an event. The read-only role sees `text`, so it must not name files.
pub fn record(kind: EventKind, text: impl Into<String>) {
    let (text, mut previous, mut queue) = (text.into(), PREVIOUS.lock(), QUEUE.lock());
    let repeats = previous.as_ref().is_some_and(|(at, said)| *said == text && at.elapsed() < REPEAT_PAUSE);
    if !repeats && queue.len() < QUEUE_MAX {
        *previous = Some((Instant::now(), text.clone()));
        queue.push((kind, text));
    }
}

/// Takes the events that were recorded since the last call.
pub fn take() -> Vec<(EventKind, String)> {
    std::mem::take(&mut QUEUE.lock())
}
