//! Tracks and displays the progress of commands that process many files, such as `efc warmup`.
//!
//! Progress goes to stderr: as a bar on a terminal, and otherwise as a periodic line of text.

use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::JobProgress;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde::Serialize;
use std::future::Future;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How often the progress bar is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// How often a progress line is printed if stderr is not a terminal.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of failures to list. Further failures are only counted.
const FAILURES_LISTED: usize = 10_000;

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn interrupted() -> Result<()> {
    let mut term = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = term.recv() => Ok(()),
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}

/// One path that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Failure {
    /// The path.
    pub(crate) path: String,
    /// The error message.
    pub(crate) error: String,
}

#[derive(Default)]
struct Failures {
    count: u64,
    listed: Vec<Failure>,
    /// The kind of the last error passed to [`Progress::fail`].
    kind: Option<Kind>,
}

/// The counters and failures of one command, shared by all its tasks.
pub(crate) struct Progress {
    /// Files completed.
    pub(crate) files: AtomicU64,
    /// Files found so far.
    pub(crate) files_total: AtomicU64,
    /// Bytes completed.
    pub(crate) bytes: AtomicU64,
    /// Bytes found so far.
    pub(crate) bytes_total: AtomicU64,
    /// Blocks found so far. Filling an empty cache takes at most one range request per block.
    pub(crate) blocks_total: AtomicU64,
    /// Bytes fetched from the origin.
    pub(crate) origin_bytes: AtomicU64,
    complete: AtomicBool,
    failures: Mutex<Failures>,
    began: Instant,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Progress {
            files: AtomicU64::new(0),
            files_total: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            bytes_total: AtomicU64::new(0),
            blocks_total: AtomicU64::new(0),
            origin_bytes: AtomicU64::new(0),
            complete: AtomicBool::new(false),
            failures: Mutex::default(),
            began: Instant::now(),
        }
    }

    /// Adds the `ranges` of a newly found file to the totals.
    pub(crate) fn found(&self, ranges: &[std::ops::Range<u64>], size: u64) {
        self.files_total.fetch_add(1, Relaxed);
        for piece in efc_common::read_list::pieces(ranges, size) {
            self.bytes_total.fetch_add(piece.end - piece.start, Relaxed);
            self.blocks_total.fetch_add(1, Relaxed);
        }
    }

    /// Marks the totals as final, because no more files will be found.
    pub(crate) fn all_found(&self) {
        self.complete.store(true, Relaxed);
    }

    /// Records a failure.
    pub(crate) fn fail(&self, path: &str, error: &Error) {
        self.failures.lock().kind = Some(error.kind());
        self.fail_text(Failure { path: path.into(), error: error.to_string() });
    }

    /// Records a failure that is only available as text, such as one from another process. Ignores
    /// an immediate repeat of the last failure, unless the list is full.
    pub(crate) fn fail_text(&self, failure: Failure) {
        let mut f = self.failures.lock();
        if f.listed.len() < FAILURES_LISTED {
            if f.listed.last() == Some(&failure) {
                return;
            }
            f.listed.push(failure);
        }
        f.count += 1;
    }

    /// Counts failures for which no details are available.
    pub(crate) fn count_unlisted_failures(&self, more: u64) {
        self.failures.lock().count += more;
    }

    /// Returns the number of failures, and the first [`FAILURES_LISTED`] of them.
    pub(crate) fn failures(&self) -> (u64, Vec<Failure>) {
        let f = self.failures.lock();
        (f.count, f.listed.clone())
    }

    /// Returns the counters in the form that the masters show on the dashboard.
    pub(crate) fn for_dashboard(&self) -> JobProgress {
        let failures = self.failures.lock();
        JobProgress {
            files: self.files.load(Relaxed),
            files_total: self.files_total.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            bytes_total: self.bytes_total.load(Relaxed),
            origin_bytes: self.origin_bytes.load(Relaxed),
            failed: failures.count,
            errors: failures.listed.iter().take(1).map(|f| format!("{}: {}", f.path, f.error)).collect(),
            all_found: self.complete.load(Relaxed),
        }
    }

    /// Returns the time since the command started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the overall result of the command, and prints the failures to stderr. `work` is the
    /// past participle for the error message, such as "warmed".
    ///
    /// # Errors
    /// Fails if the command was cancelled or any path failed. If a single path failed and no files
    /// were found, the error has the same kind and exit code as that failure.
    pub(crate) fn verdict(&self, cancelled: bool, work: &str) -> Result<()> {
        let f = self.failures.lock();
        let total = self.files_total.load(Relaxed);
        if cancelled {
            let done = self.files.load(Relaxed);
            let what = format!("cancelled after {done} of {total} files; run the command again to resume");
            return Err(Error::new(Kind::Cancelled, what));
        }
        match (f.count, f.listed.first(), f.kind) {
            (0, ..) => Ok(()),
            (1, Some(one), Some(kind)) if total == 0 => Err(Error::new(kind, format!("{}: {}", one.path, one.error))),
            (n, ..) => {
                for one in &f.listed {
                    eprintln!(
                        "efc: failed: {}",
                        efc_common::printable::printable(&format!("{}: {}", one.path, one.error))
                    );
                }
                Err(Error::new(Kind::Io, format!("{n} paths could not be {work}, for the reasons above")))
            }
        }
    }

    /// Runs `work` while displaying the progress. Returns `true` if a signal interrupted it.
    ///
    /// # Errors
    /// Returns the error from `work`.
    pub(crate) async fn drive(&self, work: impl Future<Output = Result<()>>) -> Result<bool> {
        let view = View::new();
        let done = tokio::select! {
            r = work => r.map(|()| false),
            r = interrupted() => r.map(|()| true),
            () = view.refresh_forever(self) => Ok(false),
        };
        view.clear();
        done
    }

    fn line(&self) -> String {
        let more = if self.complete.load(Relaxed) { "" } else { "+" };
        let bytes = self.bytes.load(Relaxed);
        let total = self.bytes_total.load(Relaxed);
        let rate = bytes as f64 / self.elapsed().as_secs_f64().max(0.001);
        let left = match self.complete.load(Relaxed) && rate >= 1.0 {
            true => {
                format!(", {} left", crate::output::span((total.saturating_sub(bytes) as f64 / rate * 1000.0) as u64))
            }
            false => String::new(),
        };
        format!(
            "{} of {}{more} files, {} of {}{more}, {}/s{left}",
            self.files.load(Relaxed),
            self.files_total.load(Relaxed),
            show_bytes(bytes),
            show_bytes(total),
            show_bytes(rate as u64),
        )
    }
}

/// How progress is shown.
enum View {
    Bar(ProgressBar),
    Lines,
}

impl View {
    fn new() -> View {
        if !std::io::stderr().is_terminal() {
            return View::Lines;
        }
        let bar = ProgressBar::new(0);
        // The template is a constant. If it is invalid, fall back to the default style.
        let style = ProgressStyle::with_template("{bar:30} {percent:>3}% {msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        View::Bar(bar)
    }

    /// Updates the display until the future is dropped.
    async fn refresh_forever(&self, p: &Progress) {
        loop {
            match self {
                View::Bar(bar) => {
                    // Count an extra byte per file, so that empty files also move the bar.
                    bar.set_length(p.bytes_total.load(Relaxed) + p.files_total.load(Relaxed));
                    bar.set_position(p.bytes.load(Relaxed) + p.files.load(Relaxed));
                    bar.set_message(p.line());
                    tokio::time::sleep(REDRAW_INTERVAL).await;
                }
                View::Lines => {
                    tokio::time::sleep(PRINT_INTERVAL).await;
                    eprintln!("efc: {}", p.line());
                }
            }
        }
    }

    fn clear(&self) {
        if let View::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::block::BLOCK_BYTES;
    use efc_common::read_list::WHOLE;

    #[test]
    fn a_single_failure_keeps_its_kind() {
        let p = Progress::new();
        assert!(p.verdict(false, "warmed").is_ok());
        p.fail("dataset://x/a", &Error::new(Kind::NotFound, "gone"));
        let e = p.verdict(false, "warmed").expect_err("the command should fail");
        assert!(e.is(Kind::NotFound) && e.to_string().contains("dataset://x/a"), "{e}");
        p.found(&[WHOLE], 5);
        assert!(p.verdict(false, "warmed").is_err_and(|e| e.is(Kind::Io)));
        assert!(p.verdict(true, "warmed").is_err_and(|e| e.is(Kind::Cancelled)));
    }

    #[test]
    fn the_remaining_time_is_shown_once_the_totals_are_final() {
        let p = Progress::new();
        p.found(&[WHOLE], BLOCK_BYTES as u64 + 1);
        p.bytes.store(1 << 20, Relaxed);
        assert!(p.line().starts_with("0 of 1+ files, 1 MiB of 4 MiB+,") && !p.line().contains("left"), "{}", p.line());
        p.all_found();
        assert!(p.line().starts_with("0 of 1 files, 1 MiB of 4 MiB,") && p.line().contains("left"), "{}", p.line());
        assert_eq!(p.blocks_total.load(Relaxed), 2);
    }

    #[tokio::test]
    async fn drive_returns_the_result_of_the_work() {
        let p = Progress::new();
        assert!(!p.drive(async { Ok(()) }).await.expect("done"));
        assert!(p.drive(async { Err(Error::new(Kind::Io, "x")) }).await.is_err());
    }
}
