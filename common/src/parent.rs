//! Detects when the process that started this one has exited, so that a service can stop with it.

use crate::{Error, Kind, Result};
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::AsyncReadExt;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe::Receiver;

/// Watches the parent process, a lifeline (a pipe on stdin whose closing tells this process to
/// stop), both or neither.
#[derive(Debug, Default)]
pub struct Parent {
    /// A pidfd that becomes readable when the whole parent process exits, not just the thread that
    /// spawned this one.
    process: Option<AsyncFd<OwnedFd>>,
    /// A pipe on stdin. It reaches EOF once every process that holds the write end has closed it.
    lifeline: Option<Receiver>,
}

impl Parent {
    /// Starts watching the parent if `process` is set, and the pipe on stdin if `lifeline` is set.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if stdin is not a pipe, or [`Kind::NotFound`] if the parent has already
    /// exited.
    pub fn watch(process: bool, lifeline: bool) -> Result<Parent> {
        Ok(Parent {
            process: if process { Some(parent_process()?) } else { None },
            lifeline: if lifeline { Some(standard_input()?) } else { None },
        })
    }

    /// Waits until the parent exits or the lifeline closes. Never returns if neither is watched.
    pub async fn exited(&mut self) {
        let (process, lifeline) = (&self.process, &mut self.lifeline);
        let process = async {
            match process {
                Some(process) => drop(process.readable().await),
                None => std::future::pending().await,
            }
        };
        let lifeline = async {
            let Some(pipe) = lifeline else { return std::future::pending().await };
            // Only EOF matters, so discard any data.
            while pipe.read(&mut [0; 64]).await.is_ok_and(|n| n > 0) {}
        };
        tokio::select! {
            () = process => {}
            () = lifeline => {}
        }
    }
}

fn parent_process() -> Result<AsyncFd<OwnedFd>> {
    let gone = || Error::new(Kind::NotFound, "--parent-death: cannot find the parent process");
    let parent = rustix::process::getppid().ok_or_else(gone)?;
    let fd = rustix::process::pidfd_open(parent, rustix::process::PidfdFlags::empty());
    let fd = fd.map_err(|e| gone().caused_by(e))?;
    if rustix::process::getppid() != Some(parent) {
        return Err(gone());
    }
    // SAFETY: the `AsyncFd` owns the `OwnedFd`, so the descriptor stays open and unchanged while it
    // is registered.
    unsafe { AsyncFd::register(fd) }.map_err(|e| Error::new(Kind::Io, "cannot watch the parent process").caused_by(e))
}

fn standard_input() -> Result<Receiver> {
    let no_pipe = |e| Error::new(Kind::Invalid, "--lifeline: standard input is not a pipe").caused_by(e);
    let fd = std::io::stdin().as_fd().try_clone_to_owned()?;
    Receiver::from_owned_fd(fd).map_err(no_pipe)
}
