//! Starts a child with a channel to its parent, and later stops and reaps it.

use super::channel::Channel;
use super::spawn::{Spawned, spawn};
use super::{ADOPT_PID_VAR, host, manager};
use efc_common::Result;
use efc_source::program;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use tracing::warn;

/// The environment variable that gives a child the descriptor of its end of the channel.
pub(super) const CHANNEL_FD_VAR: &str = "EFC_SUPERVISOR_FD";
/// The descriptor at which a child receives its end of the channel.
pub(super) const CHANNEL_FD: RawFd = 3;

/// Takes the channel that this process inherited from its parent, if there is one.
pub(super) fn inherited_channel() -> Result<Option<Channel>> {
    let Some(fd) = std::env::var(CHANNEL_FD_VAR).ok().and_then(|n| n.parse::<RawFd>().ok()) else { return Ok(None) };
    // SAFETY: The parent opened this descriptor for this purpose only. It is taken once, before any
    // threads exist.
    let socket = unsafe { OwnedFd::from_raw_fd(fd) };
    nix::fcntl::fcntl(&socket, nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::FD_CLOEXEC))
        .map_err(std::io::Error::from)?;
    Ok(Some(Channel::new(socket)))
}

/// Starts `program` with this process's arguments plus `options`, and returns a channel to it. With
/// `adopt_pid`, the child becomes the supervisor of that process.
pub(super) fn start<'a>(
    program: &Path,
    options: impl Iterator<Item = &'a String>,
    adopt_pid: Option<u32>,
) -> Result<(Spawned, Channel)> {
    let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
    let (ours, theirs) = pair.map_err(std::io::Error::from)?;
    let options = options.flat_map(|o| ["-o".into(), o.into()]);
    // These variables are addressed to this process alone, so the child must not inherit them.
    let own = [ADOPT_PID_VAR, CHANNEL_FD_VAR, manager::LISTEN_FDS, manager::LISTEN_FDNAMES, host::CGROUP];
    let env = std::env::vars_os().filter(|(name, _)| own.iter().all(|o| name != o));
    let channel = (CHANNEL_FD_VAR.into(), CHANNEL_FD.to_string().into());
    let adopt_pid = adopt_pid.map(|pid| (ADOPT_PID_VAR.into(), pid.to_string().into()));
    let program = if program.exists() { program } else { Path::new(program::RUNNING) };
    let args = std::env::args_os().chain(options);
    let child = spawn(program, args, env.chain([channel]).chain(adopt_pid), &[&theirs], CHANNEL_FD, None, false)?;
    Ok((child, Channel::new(ours)))
}

/// Reaps a child on a separate thread. A killed process may have a thread stuck in the kernel until
/// a successor answers a request, so waiting inline could deadlock.
pub(super) fn reap_later(child: Spawned) -> Result<()> {
    std::thread::Builder::new().name("efc-reap".into()).spawn(move || {
        if let Err(e) = child.wait() {
            warn!(error = %e, "cannot reap a child process");
        }
    })?;
    Ok(())
}

/// Returns a descriptor that is readable once `process` has exited.
///
/// An adopted process is not our child, so it can die and be reaped before this call. Its messages
/// are then still in the channel, and they are all that a successor needs.
pub(super) fn watch_exit(process: Pid) -> Result<OwnedFd> {
    let exit = match pidfd_open(process, PidfdFlags::empty()) {
        Err(Errno::SRCH) => eventfd(1, EventfdFlags::CLOEXEC),
        opened => opened,
    };
    Ok(exit.map_err(std::io::Error::from)?)
}

/// Sends SIGTERM to a mount process. Errors are ignored, because it may have just exited.
pub(super) fn terminate(process: Pid) {
    let _ = rustix::process::kill_process(process, rustix::process::Signal::TERM);
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use std::os::fd::AsFd;

    #[test]
    fn a_process_that_is_already_reaped_counts_as_exited() {
        let has_exited = |process| {
            let exit = watch_exit(process).expect("a descriptor");
            poll(&mut [PollFd::new(exit.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
        };
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("sleep");
        let process = Pid::from_child(&child);
        let exited_early = has_exited(process);
        child.kill().and_then(|()| child.wait()).expect("end the child");
        assert!(!exited_early && has_exited(process));
    }
}
