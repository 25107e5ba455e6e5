//! Sets up `tracing` to log text or JSON lines to stderr or a file.
//!
//! Each error is logged once, where it is handled. ERROR means that an operator needs to act. WARN
//! means that the process recovered from a problem or is running degraded.

mod file;
mod fold;
mod tail;

pub use tail::{create_tail_file, share_tail, tail};

use crate::printable::Printable;
use crate::spelling::did_you_mean;
use crate::{Error, Kind, Result};
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use tracing::field::{Field, Visit};
use tracing::{Event, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::{Context, Filter, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, Registry, reload};

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Format {
    /// Human readable.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

const LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

/// The handle for changing the filter of the installed logger.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

fn filter(level: &str) -> Result<Targets> {
    // The parser would take any other word for a module, and log nothing else.
    if let Some(word) = level.split(',').find(|part| !part.contains('=') && part.parse::<LevelFilter>().is_err()) {
        let cure = did_you_mean(word, LEVELS, &format!("use one of {}, or MODULE=LEVEL", LEVELS.join(", ")));
        return Err(Error::new(Kind::Invalid, format!("log level `{word}` is unknown; {cure}")));
    }
    level.parse().map_err(|e: ParseError| {
        let text = format!("log level `{level}` is not a filter; use a value such as info or info,efc_vfs=debug");
        Error::new(Kind::Invalid, text).caused_by(e)
    })
}

/// Formats the fields of a text line, among which are users' names.
struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> std::fmt::Result {
        DefaultFields::new().format_fields(Writer::new(&mut Printable(writer)), fields)
    }
}

/// Suppresses a harmless error that the `fuser` crate logs.
///
/// If a program is killed (by Ctrl-C, for example) while it waits for a FUSE reply, the kernel
/// discards the request and rejects our reply with ENOENT.
struct AbortedReplyFilter;

impl<S> Filter<S> for AbortedReplyFilter {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let mut found = AbortedReplyVisitor(false);
        // Events forwarded from the `log` crate have this target.
        if event.metadata().target() == "log" {
            event.record(&mut found);
        }
        !found.0
    }
}

/// Records whether an event is the error that [`AbortedReplyFilter`] suppresses.
struct AbortedReplyVisitor(bool);

impl Visit for AbortedReplyVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            let text = format!("{value:?}");
            self.0 = text.starts_with("Failed to send FUSE reply") && text.ends_with("(os error 2)");
        }
    }
}

/// Installs the process's logger. `level` is a filter such as `info` or `info,efc_worker=debug`.
/// Lines are appended to `file`, or written to stderr if it is `None`.
///
/// # Errors
/// [`Kind::Invalid`] for a malformed filter, [`Kind::AlreadyExists`] if a logger is already
/// installed, or the I/O error from opening the file.
pub fn install(level: &str, format: Format, file: Option<&Path>) -> Result<()> {
    let out = match file {
        Some(path) => BoxMakeWriter::new(Mutex::new(file::LogFile::open(path)?)),
        None => BoxMakeWriter::new(std::io::stderr),
    };
    let ansi = file.is_none() && std::io::IsTerminal::is_terminal(&std::io::stderr());
    let (filter, handle) = reload::Layer::new(filter(level)?);
    let lines = tracing_subscriber::fmt::layer().with_ansi(ansi).with_writer(out);
    let lines = match format {
        Format::Text => lines.fmt_fields(PrintableFields).with_filter(AbortedReplyFilter).boxed(),
        Format::Json => lines.json().with_filter(AbortedReplyFilter).boxed(),
    };
    let tail = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| tail::TailWriter);
    let tail = tail.fmt_fields(PrintableFields).with_filter(AbortedReplyFilter);
    let twice = || Error::new(Kind::AlreadyExists, "a logger is already installed");
    let logger = tracing_subscriber::registry().with(filter).with(fold::Fold).with(tail).with(lines);
    logger.try_init().map_err(|e| twice().caused_by(e))?;
    FILTER.set(handle).map_err(|_| twice())
}

/// Checks that `level` is a valid filter.
///
/// # Errors
/// [`Kind::Invalid`] if the filter is malformed.
pub fn check_level(level: &str) -> Result<()> {
    filter(level).map(|_| ())
}

/// Replaces the filter of the installed logger.
///
/// # Errors
/// [`Kind::Invalid`] for a malformed filter, or [`Kind::NotFound`] if no logger is installed.
pub fn set_level(level: &str) -> Result<()> {
    let handle = FILTER.get().ok_or_else(|| Error::new(Kind::NotFound, "this process does not log"))?;
    handle.reload(filter(level)?).map_err(|e| Error::new(Kind::Io, "cannot change the log filter").caused_by(e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error as IoError, Write};
    use std::sync::Arc;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("lock").write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        for (level, cure) in [("debgu", "`debug`?"), ("warning,h2=off", "warn, info"), ("info,efc_vfs", "MODULE=")] {
            assert!(check_level(level).is_err_and(|e| e.to_string().contains(cure)), "{level}");
        }
        assert!(["WARN", "off", "info,efc_vfs=debug"].into_iter().all(|level| check_level(level).is_ok()));
    }

    #[test]
    fn a_name_cannot_forge_a_line() {
        let lines = Lines::default();
        let out = lines.clone();
        let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || out.clone());
        let name = "a\x1b[2J\nERROR forged";
        let logger = tracing_subscriber::registry().with(layer.fmt_fields(PrintableFields));
        tracing::subscriber::with_default(logger, || tracing::warn!(path = %name, "cannot read {name}"));
        let text = String::from_utf8(lines.0.lock().expect("lock").clone()).expect("utf8");
        assert!(text.lines().count() == 1 && !text.contains('\x1b'), "{text}");
    }

    #[test]
    fn failed_replies_to_killed_programs_are_not_logged() {
        let lines = Lines::default();
        let out = lines.clone();
        let layer = tracing_subscriber::fmt::layer().with_writer(move || out.clone()).with_filter(AbortedReplyFilter);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            for errno in [2, 22] {
                tracing::error!(target: "log", "Failed to send FUSE reply: {}", IoError::from_raw_os_error(errno));
            }
        });
        let text = String::from_utf8(lines.0.lock().expect("lock").clone()).expect("utf8");
        assert!(!text.contains("os error 2)") && text.contains("os error 22)"), "{text}");
    }
}
