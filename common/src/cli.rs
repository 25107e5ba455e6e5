//! What all commands of `efc` have in common: how they print an answer, how a process logs, and how
//! a service tells whoever started it that it is ready.

use crate::parent::Parent;
use crate::{Error, Kind, Result, log};
use clap::{Args, ValueEnum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use std::io::Write;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::PathBuf;

/// Names this process for `ps` and `top`, which would show every process as `efc`. At most 15
/// bytes; call it on the main thread.
pub fn set_process_name(name: &std::ffi::CStr) {
    // A process without a name of its own works as well.
    let _ = rustix::thread::set_name(name);
}

/// Keeps the keys of stores out of core dumps of this process and its children (`core(5)`).
///
/// Even a dump without memory has the vector registers, where copies leave parts of keys. So dumps
/// are switched off, and the filter only matters if somebody raises the limit again.
pub fn keep_memory_out_of_core_dumps() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    // Unlike 0, a limit of 1 also stops dumps that are piped to a program.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(1), ..getrlimit(Resource::Core) });
    // This fails without /proc, and in a kernel that makes no dumps.
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
}

/// Lets this process have as many open files as the system permits. Services have one for each
/// connection, and mounts one for each long file that is being written.
///
/// # Errors
/// What the system said.
pub fn raise_descriptor_limit() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).map_err(std::io::Error::from)?)
}

/// How a command prints its answer on stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Output {
    /// Text for people.
    #[default]
    Table,
    /// One JSON document, whose fields are only ever added to.
    Json,
}

/// Where a process logs, and how much.
#[derive(Debug, Clone, Args)]
pub struct LogArgs {
    /// What is logged: error, warn, info, debug or trace, also per module (info,efc_fuse=debug)
    #[arg(long, value_name = "FILTER", default_value = "info", env = Self::VARIABLE)]
    pub log_level: String,
    /// Format of a log line
    #[arg(long, value_enum, default_value = "text")]
    pub log_format: log::Format,
    /// Append log lines to this file instead of stderr
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
}

impl LogArgs {
    /// The environment variable that sets the filter where the command line does not.
    pub const VARIABLE: &str = "EFC_LOG";

    /// Starts logging.
    ///
    /// # Errors
    /// As [`log::install`].
    pub fn install(&self) -> Result<()> {
        log::install(&self.log_level, self.log_format, self.log_file.as_deref())
    }
}

/// How a service gets along with the process that started it.
#[derive(Debug, Clone, Args)]
pub struct ServiceArgs {
    /// When ready, write one line of JSON with the addresses to this inherited file descriptor
    #[arg(long, value_name = "N", default_value_t = 1)]
    ready_fd: RawFd,
    /// Stop when the process that started this one ends
    #[arg(long)]
    parent_death: bool,
    /// Stop when standard input, a pipe, is closed at the other end
    #[arg(long)]
    lifeline: bool,
}

impl ServiceArgs {
    /// Watches the parent process or the lifeline, as the arguments ask. Needs a tokio runtime.
    ///
    /// # Errors
    /// As [`Parent::watch`].
    pub fn watch_parent(&self) -> Result<Parent> {
        Parent::watch(self.parent_death, self.lifeline)
    }

    /// Takes over the descriptor for the ready line. Call it once, early: a wrong number should
    /// fail before anything is started.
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
        // SAFETY: borrowed only to ask the kernel about it; a closed number gives EBADF and nothing
        // else.
        let asked = unsafe { BorrowedFd::borrow_raw(fd) };
        rustix::io::fcntl_setfd(asked, rustix::io::FdFlags::CLOEXEC)
            .map_err(|e| Error::new(Kind::Invalid, format!("--ready-fd {fd} is not open")).caused_by(e))?;
        // SAFETY: it is open (just checked), was inherited for this use, and nothing else in the
        // process knows its number.
        Ok(ReadyLine(Some(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))))
    }
}

/// Where a service says that it is ready. `None` is stdout.
#[derive(Debug)]
pub struct ReadyLine(Option<File>);

impl ReadyLine {
    /// Writes `addresses` as one line.
    ///
    /// # Errors
    /// When the parent has closed the descriptor it opened for this line. A closed stdout is no
    /// error: a shell need not listen.
    pub fn say(self, addresses: &serde_json::Value) -> Result<()> {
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
