//! Tells whether another process has closed a descriptor.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// A file descriptor in another process, and the inode number of the file that it refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Descriptor {
    pub(super) number: u32,
    pub(super) inode: u64,
}

impl Descriptor {
    /// Inspects descriptor `number` of `thread`. Returns `None` if `/proc` does not show its inode.
    pub fn of(thread: u32, number: u32) -> Option<Descriptor> {
        let inode = inode_of(&PathBuf::from(format!("/proc/{thread}")), number).ok()?;
        (inode != 0).then_some(Descriptor { number, inode })
    }

    /// Returns whether `process` has closed this descriptor. A process can outlive its main thread,
    /// so all threads are checked.
    #[expect(clippy::disallowed_methods, reason = "fs_err hides the errno")]
    pub(super) fn is_closed_in(self, process: u32) -> bool {
        let gone = |e: &io::Error| matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH));
        let still_open = |thread: io::Result<fs::DirEntry>| match thread.and_then(|t| inode_of(&t.path(), self.number))
        {
            Ok(inode) => inode == self.inode,
            Err(e) => !gone(&e),
        };
        match fs::read_dir(format!("/proc/{process}/task")) {
            Ok(mut threads) => !threads.any(still_open),
            Err(e) => gone(&e),
        }
    }
}

/// Returns the inode number of a descriptor without sending a request to the file system. `thread`
/// is the thread's directory in `/proc`.
#[expect(clippy::disallowed_methods, reason = "fs_err hides the errno")]
fn inode_of(thread: &Path, number: u32) -> io::Result<u64> {
    let info = fs::read_to_string(thread.join(format!("fdinfo/{number}")))?;
    // Linux has reported this field since 5.14.
    Ok(info.lines().find_map(|l| l.strip_prefix("ino:")?.trim().parse().ok()).unwrap_or_default())
}
