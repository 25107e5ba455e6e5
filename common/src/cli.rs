//! Code that all `efc` commands share: process setup, output and logging options, and the line with
//! which a service reports that it is ready.

use crate::error::Context;
use crate::parent::Parent;
use crate::printable::printable;
use crate::{Error, Kind, Result, log};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Sets the name shown by `ps` and `top`, which would otherwise list every process as `efc`. The
/// name is limited to 15 bytes. Call this on the main thread.
pub fn set_process_name(name: &std::ffi::CStr) {
    // The name is cosmetic, so a failure is ignored.
    let _ = rustix::thread::set_name(name);
}

/// Keeps storage credentials out of core dumps of this process and its children (`core(5)`).
///
/// Even a dump without memory contains the vector registers, where a memory copy can leave parts of
/// a key. Dumps are therefore disabled entirely. In case someone raises the core size limit again,
/// `coredump_filter` also excludes all memory.
pub fn keep_memory_out_of_core_dumps() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    // Unlike 0, a limit of 1 also stops dumps that are piped to a program.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(1), ..getrlimit(Resource::Core) });
    // This fails if /proc is missing or the kernel does not support core dumps.
    let _ = fs_err::write("/proc/self/coredump_filter", "0");
}

/// Makes `path` absolute without accessing it.
///
/// # Errors
/// Fails if `path` is empty, or if it is relative and the working directory has been removed.
#[expect(clippy::disallowed_methods, reason = "this adds the path to the error")]
pub fn absolute_path(path: impl AsRef<Path>) -> Result<PathBuf> {
    let path = path.as_ref();
    std::path::absolute(path).context(format!("cannot find `{}` from the working directory", path.display()))
}

/// Raises the soft limit on open files to the hard limit. Services need a descriptor for each
/// connection, and mounts need one for each large file being written.
///
/// # Errors
/// Returns the error from `setrlimit(2)`.
pub fn raise_descriptor_limit() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).map_err(std::io::Error::from)?)
}

/// Chooses how a command prints its result on stdout.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct OutputArgs {
    /// Print one JSON document. Later versions may add fields but never remove any
    #[cfg_attr(feature = "clap", arg(long, global = true, display_order = 100))]
    pub json: bool,
}

impl OutputArgs {
    /// Formats `value` as JSON, or as the text that `to_text` returns.
    ///
    /// # Errors
    /// Fails if JSON cannot express the value.
    pub fn format<T: Serialize>(self, value: &T, to_text: impl FnOnce(&T) -> String) -> Result<String> {
        if !self.json {
            return Ok(Vec::from_iter(to_text(value).split('\n').map(printable)).join("\n"));
        }
        serde_json::to_string_pretty(value)
            .map_err(|e| Error::new(Kind::Io, "the result cannot be encoded as JSON").caused_by(e))
    }

    /// Prints what [`OutputArgs::format`] returns.
    ///
    /// # Errors
    /// Fails like [`print_line`].
    pub fn print<T: Serialize>(self, value: &T, to_text: impl FnOnce(&T) -> String) -> Result<()> {
        let text = self.format(value, to_text)?;
        if text.is_empty() { Ok(()) } else { print_line(text.strip_suffix('\n').unwrap_or(&text)) }
    }
}

/// Prints a warning to stderr, where the user sees it even if the log goes to a file.
pub fn warn(text: &str) {
    eprintln!("efc: warning: {}", printable(text));
}

/// Prints `text` and a newline to stdout.
///
/// # Errors
/// Fails if stdout cannot be written. A closed pipe is not an error, because `head` causes one.
pub fn print_line(text: impl std::fmt::Display) -> Result<()> {
    match writeln!(std::io::stdout(), "{text}") {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => Err(Error::from(e).with("output", "stdout")),
        _ => Ok(()),
    }
}

/// Logging options.
#[derive(Debug, Clone)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct LogArgs {
    /// Log level: error, warn, info, debug or trace, optionally per module (info,efc_vfs=debug)
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILTER", default_value = "info", env = Self::VARIABLE))]
    pub log_level: String,
    /// Format of a log line
    #[cfg_attr(feature = "clap", arg(long, value_enum, default_value = "text"))]
    pub log_format: log::Format,
    /// Append log lines to this file instead of stderr. At 64 MiB, it becomes FILE.1
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub log_file: Option<PathBuf>,
}

impl LogArgs {
    /// The environment variable that sets the log filter if the command line does not.
    pub const VARIABLE: &str = "EFC_LOG_LEVEL";

    /// Starts logging.
    ///
    /// # Errors
    /// See [`log::install`].
    pub fn install(&self) -> Result<()> {
        log::install(&self.log_level, self.log_format, self.log_file.as_deref())
    }
}

/// Options that tie a service to the program that started it. People do not need them.
#[derive(Debug, Clone)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct ServiceArgs {
    /// Stop when the other end of the pipe on standard input is closed
    #[cfg_attr(feature = "clap", arg(long, hide = true))]
    lifeline: bool,
}

impl ServiceArgs {
    /// Starts watching the lifeline, if there is one. Requires a tokio runtime.
    ///
    /// # Errors
    /// See [`Parent::watch`].
    pub fn watch_parent(&self) -> Result<Parent> {
        Parent::watch(self.lifeline)
    }
}

/// Reports that a service is ready, as one line of JSON on stdout.
pub fn report_ready(addresses: &serde_json::Value) {
    // A shell may not be reading it.
    let _ = print_line(addresses);
}
