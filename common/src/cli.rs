//! Code that all `efc` commands share: process setup, output and logging options, and the line with
//! which a service reports that it is ready.

use crate::error::Context;
use crate::parent::Parent;
use crate::{Error, Kind, Result, log};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use std::io::Write;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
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

/// The format in which a command prints its result on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Output {
    /// Human-readable text.
    #[default]
    Table,
    /// One JSON document. Later versions may add fields but never remove any.
    Json,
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
    /// Append log lines to this file instead of stderr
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

/// Options that tie a service to the process that started it.
#[derive(Debug, Clone)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct ServiceArgs {
    /// When ready, write one line of JSON with the addresses to this inherited file descriptor
    #[cfg_attr(feature = "clap", arg(long, value_name = "N", default_value_t = 1))]
    ready_fd: RawFd,
    /// Stop when the parent process exits
    #[cfg_attr(feature = "clap", arg(long))]
    parent_death: bool,
    /// Stop when the other end of the pipe on standard input is closed
    #[cfg_attr(feature = "clap", arg(long))]
    lifeline: bool,
}

impl ServiceArgs {
    /// Starts watching the parent process or the pipe on stdin, depending on the options. Requires
    /// a tokio runtime.
    ///
    /// # Errors
    /// See [`Parent::watch`].
    pub fn watch_parent(&self) -> Result<Parent> {
        Parent::watch(self.parent_death, self.lifeline)
    }

    /// Takes ownership of the `--ready-fd` descriptor. Call this once and early, so that a wrong
    /// number fails before anything has started.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for a number that is not an open descriptor.
    pub fn ready_line(&self) -> Result<ReadyLine> {
        let fd = self.ready_fd;
        if fd == 1 {
            return Ok(ReadyLine(None));
        }
        if fd < 3 {
            let text = format!("--ready-fd {fd} cannot carry the ready line: use 1 (stdout) or a number above 2");
            return Err(Error::new(Kind::Invalid, text));
        }
        // SAFETY: the descriptor is only borrowed for one `fcntl` call, which fails harmlessly with
        // EBADF if it is closed.
        let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
        rustix::io::fcntl_setfd(borrowed, rustix::io::FdFlags::CLOEXEC)
            .map_err(|e| Error::new(Kind::Invalid, format!("--ready-fd {fd} is not open")).caused_by(e))?;
        // SAFETY: the call above showed that the descriptor is open. It was inherited for this
        // purpose, and nothing else in the process uses it.
        Ok(ReadyLine(Some(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))))
    }
}

/// The destination of the JSON line with which a service reports that it is ready. `None` means
/// stdout.
#[derive(Debug)]
pub struct ReadyLine(Option<File>);

impl ReadyLine {
    /// Writes `addresses` as one line.
    ///
    /// # Errors
    /// Fails if the parent has closed its end of `--ready-fd`. A closed stdout is not an error,
    /// because a shell may not be reading it.
    pub fn send(self, addresses: &serde_json::Value) -> Result<()> {
        match self.0 {
            Some(mut file) => Ok(writeln!(file, "{addresses}")?),
            None => {
                let mut stdout = std::io::stdout().lock();
                let _ = writeln!(stdout, "{addresses}").and_then(|()| stdout.flush());
                Ok(())
            }
        }
    }
}
