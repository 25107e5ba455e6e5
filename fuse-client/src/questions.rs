//! Lets any user ask a mount about the files that they may read.
//!
//! The control socket belongs to whoever has mounted, and a Pod cannot even see it. A question
//! therefore goes through an `ioctl` on an open file or directory, whose `open` has already checked
//! the user's rights. No answer names another path, a process or a Pod.
//!
//! The question and its answer are JSON in one buffer, each ended by a zero byte.

use crate::control_handler::ControlHandler;
use crate::kernel::{Errno, IoctlOut, Reply};
use crate::stats::Stats;
use efc_client::peers::Replicas;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::data::manage::Action;
use efc_vfs::Vfs;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// The most that an `ioctl` command can announce.
const BUFFER_BYTES: usize = 0x3fff;
/// The command `_IOC(_IOC_READ | _IOC_WRITE, 0xEF, 0xC1, BUFFER_BYTES)`.
pub(crate) const COMMAND: u32 = 0xc000_efc1 | (BUFFER_BYTES as u32) << 16;
/// Users who keep asking must not crowd out the mount's reads.
const ANSWERS_MAX: usize = 64;
/// How long [`ask_about`] waits. Opening a path may hang just when somebody wants to know why.
const PATIENCE: Duration = Duration::from_secs(15);

/// What a user can ask about an open file or directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// Returns an [`efc_proto::telemetry::Explanation`].
    Why,
    /// Returns the mount's [`Stats`], without those of the workers.
    Stats,
    /// Returns the file's cached segments, cached bytes and pinned bytes.
    Cached,
    /// Loads a range within one block, and returns the bytes that came from the origin.
    Warm(Range<u64>),
}

/// Opens a path for [`ask`].
///
/// # Errors
/// Returns the error of `open`.
pub fn open(path: &Path) -> Result<File> {
    use fs_err::os::unix::fs::OpenOptionsExt;
    Ok(fs_err::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?.into_file())
}

/// Asks the mount of `file`, and blocks until it answers.
///
/// # Errors
/// Returns [`Kind::Unsupported`] if no mount takes the question, or else the mount's error.
pub fn ask<T: DeserializeOwned>(file: &File, question: &Question) -> Result<T> {
    let mut buffer = json!(question).to_string().into_bytes();
    buffer.resize(BUFFER_BYTES, 0);
    // SAFETY: The descriptor is open, and the buffer has the size that the command announces.
    if unsafe { libc::ioctl(file.as_raw_fd(), COMMAND as _, buffer.as_mut_ptr()) } != 0 {
        let e = std::io::Error::last_os_error();
        let text = "this is no file of an EFC mount that takes questions; ask whoever has mounted it";
        return Err(if e.raw_os_error() == Some(libc::ENOTTY) {
            Error::new(Kind::Unsupported, text)
        } else {
            e.into()
        });
    }
    let malformed = |e| Error::new(Kind::Corrupt, "the mount process runs a different version of EFC").caused_by(e);
    let answer: std::result::Result<T, String> = serde_json::from_slice(text_of(&buffer)).map_err(malformed)?;
    answer.map_err(|text| Error::new(Kind::Io, text))
}

/// Like [`ask`], for a path and with a timeout.
///
/// # Errors
/// Also returns [`Kind::Timeout`].
pub fn ask_about<T: DeserializeOwned + Send + 'static>(path: PathBuf, question: Question) -> Result<T> {
    let (answer, answered) = std::sync::mpsc::channel();
    std::thread::spawn(move || answer.send(open(&path).and_then(|file| ask(&file, &question))));
    let late = "the mount cannot even open this path, so its origin or its masters probably do not answer";
    answered.recv_timeout(PATIENCE).map_err(|_| Error::new(Kind::Timeout, late))?
}

fn text_of(buffer: &[u8]) -> &[u8] {
    buffer.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Answers the questions of one mount.
pub(crate) struct HelpDesk {
    handler: OnceLock<Weak<ControlHandler>>,
    turns: Semaphore,
    runtime: Handle,
    tasks: TaskGroup,
}

impl HelpDesk {
    pub(crate) fn new(tasks: &TaskGroup) -> HelpDesk {
        let turns = Semaphore::new(ANSWERS_MAX);
        HelpDesk { handler: OnceLock::new(), turns, runtime: Handle::current(), tasks: tasks.clone() }
    }

    /// Starts to answer. The mount serves files a moment earlier.
    pub(crate) fn open(&self, handler: &Arc<ControlHandler>) {
        self.handler.get_or_init(|| Arc::downgrade(handler));
    }

    /// Replies to a question about a node of a source, or about a directory above the sources.
    pub(crate) fn answer(self: &Arc<Self>, about: Option<(Vfs, u64)>, question: &[u8], reply: Reply<IoctlOut>) {
        let Ok(question) = serde_json::from_slice(text_of(question)) else { return reply.error(Errno::EINVAL) };
        let desk = self.clone();
        let _entered = self.runtime.enter();
        self.tasks.spawn(async move {
            let _turn = desk.turns.acquire().await;
            let answer = desk.find_out(about, question).await.map_err(|e| e.to_string());
            let text = json!(answer).to_string() + "\0";
            if text.len() > BUFFER_BYTES { reply.error(Errno::ERANGE) } else { reply.ok(IoctlOut(text.into())) }
        });
    }

    async fn find_out(&self, about: Option<(Vfs, u64)>, question: Question) -> Result<Value> {
        let starting = || Error::new(Kind::Unavailable, "the mount process is starting or stopping; try again");
        let handler = self.handler.get().and_then(Weak::upgrade).ok_or_else(starting)?;
        let file = about.as_ref().and_then(|(vfs, node)| Some((vfs, *node, vfs.stored_file(*node)?)));
        Ok(match (question, file) {
            (Question::Why, file) => {
                json!(handler.explain_to_user(about.as_ref().map(|(vfs, _)| vfs), file.map(|(.., file)| file)).await)
            }
            (Question::Stats, _) => json!(Stats { mountpoint: String::new(), ..handler.own_stats() }),
            (Question::Cached, Some((vfs, _, file))) => {
                let found = vfs.source().peers().manage(&file, Action::Stat).await?;
                json!([found.segments, found.bytes, found.pinned_bytes])
            }
            (Question::Cached, None) => json!([0, 0, 0]),
            (Question::Warm(range), Some((vfs, node, file))) => {
                let fetched = vfs.source().peers().fill(&file, range, Replicas(1)).await?;
                vfs.pay_for_warm_up(node, fetched).await;
                json!(fetched)
            }
            (Question::Warm(_), None) => return Err(Error::new(Kind::Busy, "the file is being written")),
        })
    }
}
