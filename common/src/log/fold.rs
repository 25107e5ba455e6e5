//! Folds repeated warnings, so that one lasting failure does not push everything else out of a log.
//!
//! Each statement in the code may warn [`BURST`] times, and then once in [`INTERVAL`]. Errors are
//! never folded, because each may name a file that needs an operator. Nor are the warnings about
//! pending changes, each of which tells what has become of one file.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{LazyLock, Once};
use std::time::{Duration, Instant};
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const BURST: u32 = 30;
const INTERVAL: Duration = Duration::from_secs(10);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

static STATEMENTS: LazyLock<Mutex<HashMap<Identifier, Statement>>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Statement {
    /// When its lines so far would have ended, had they kept to the interval.
    paid_until: Option<Instant>,
    /// The lines that were left out since the last summary, and the message of the latest.
    folded: u64,
    message: String,
}

impl Statement {
    fn admits(&mut self, now: Instant) -> bool {
        let paid_until = self.paid_until.map_or(now, |until| until.max(now)) + INTERVAL;
        let has_room = paid_until <= now + INTERVAL * BURST;
        if has_room {
            self.paid_until = Some(paid_until);
        }
        has_room
    }
}

pub(super) struct Fold;

impl<S: Subscriber> Layer<S> for Fold {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let target = event.metadata().target();
        let is_exempt = target.starts_with("efc_vfs::pending") || target == module_path!();
        if *event.metadata().level() != Level::WARN || is_exempt {
            return true;
        }
        let mut statements = STATEMENTS.lock();
        let statement = statements.entry(event.metadata().callsite()).or_default();
        if statement.admits(Instant::now()) {
            return true;
        }
        statement.folded += 1;
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            if field.name() == "message" {
                statement.message = format!("{value:?}");
            }
        });
        // A logger cannot log while it handles an event.
        static SUMMARIES: Once = Once::new();
        SUMMARIES.call_once(|| drop(std::thread::Builder::new().name("efc-log".into()).spawn(summarize)));
        false
    }
}

fn summarize() {
    loop {
        std::thread::sleep(SUMMARY_INTERVAL);
        let mut folded = Vec::new();
        for statement in STATEMENTS.lock().values_mut().filter(|statement| statement.folded > 0) {
            folded.push((std::mem::take(&mut statement.folded), statement.message.clone()));
        }
        for (lines, like) in folded {
            tracing::warn!(lines, like, "left out repeated warnings in the last minute");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_a_burst_and_then_one_line_in_each_interval() {
        let mut statement = Statement::default();
        let start = Instant::now();
        let mut admitted = |after: Duration| (0..500).filter(|_| statement.admits(start + after)).count();
        assert_eq!([Duration::ZERO, INTERVAL, INTERVAL * 1000].map(&mut admitted), [30, 1, 30]);
    }
}
