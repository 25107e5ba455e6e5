//! Blocks signals, so that a supervisor can handle them in its own loop.

use efc_common::Result;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// Blocks signals in this thread and in the threads that it spawns later.
pub(super) fn block(all: &[Signal]) -> Result<SigSet> {
    let set: SigSet = all.iter().copied().collect();
    set.thread_block().map_err(std::io::Error::from)?;
    Ok(set)
}

/// Blocks these signals and returns a descriptor from which they can be read.
pub(super) fn signals(all: &[Signal]) -> Result<SignalFd> {
    let fd = SignalFd::with_flags(&block(all)?, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK);
    Ok(fd.map_err(std::io::Error::from)?)
}
