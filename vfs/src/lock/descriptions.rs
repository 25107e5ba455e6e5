//! Tells whether an open file description of another process still exists.
//!
//! A `flock` ends with the last descriptor of its description, in whichever process. A read-only
//! mount gets no RELEASE for that. An epoll instance refers to a description without keeping it
//! open, and drops it at the last close, so its entries are the descriptions that are left.

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The watched descriptions, each with a token.
pub(crate) struct Descriptions(OwnedFd);

impl From<OwnedFd> for Descriptions {
    fn from(epoll: OwnedFd) -> Descriptions {
        Descriptions(epoll)
    }
}

impl AsFd for Descriptions {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Descriptions {
    pub(crate) fn new() -> io::Result<Descriptions> {
        Ok(Descriptions(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Watches `descriptor` of `process`. This can wait for the mount to answer POLL and FLUSH.
    pub(crate) fn watch(&self, process: u32, descriptor: u32, token: u64) -> io::Result<()> {
        let process = pidfd_open(Pid::from_raw(process as i32).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        let file = pidfd_getfd(process, descriptor as i32, PidfdGetfdFlags::empty())?;
        let data = EventData::new_u64(token);
        match epoll::add(&self.0, &file, data, EventFlags::empty()) {
            // The description has been locked before.
            Err(Errno::EXIST) => Ok(()),
            added => Ok(added?),
        }
    }

    /// Returns the tokens of the descriptions that are still open.
    pub(crate) fn open(&self) -> io::Result<HashSet<u64>> {
        let info = fs_err::read_to_string(format!("/proc/self/fdinfo/{}", self.0.as_raw_fd()))?;
        let token = |line: &str| u64::from_str_radix(line.split_once("data:")?.1.split_whitespace().next()?, 16).ok();
        Ok(info.lines().filter_map(token).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_is_open_until_its_last_descriptor_is_closed() {
        let descriptions = Descriptions::new().expect("epoll");
        let (first, _writer) = io::pipe().expect("pipe");
        let second = first.try_clone().expect("dup");
        descriptions.watch(std::process::id(), first.as_raw_fd() as u32, u64::MAX).expect("watch");
        drop(first);
        assert_eq!(descriptions.open().expect("read"), HashSet::from([u64::MAX]));
        drop(second);
        assert!(descriptions.open().expect("read").is_empty());
    }
}
