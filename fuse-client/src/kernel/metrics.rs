//! The list of FUSE operations and the metrics for each of them.
//!
//! Metric handles are created once per session, because looking one up by name costs more than
//! serving a request from the cache.

use std::collections::HashMap;
use std::time::Instant;

use efc_common::metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;

use super::types::Errno;

macro_rules! ops {
    ($($variant:ident $name:literal),+ $(,)?) => {
        /// A FUSE operation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub(super) enum FuseOp { $($variant),+ }

        impl FuseOp {
            const ALL: &'static [FuseOp] = &[$(FuseOp::$variant),+];

            /// Returns the value of the `op` metric label.
            pub(super) fn name(self) -> &'static str {
                match self { $(FuseOp::$variant => $name),+ }
            }
        }
    };
}

ops! {
    Lookup "lookup", Forget "forget", Getattr "getattr", Setattr "setattr", Readlink "readlink", Mknod "mknod", Mkdir "mkdir",
    Unlink "unlink", Rmdir "rmdir", Symlink "symlink", Rename "rename", Link "link", Open "open", Read "read", Write "write",
    Flush "flush", Release "release", Fsync "fsync", Opendir "opendir", Readdir "readdir", Readdirplus "readdirplus",
    Releasedir "releasedir", Fsyncdir "fsyncdir", Statfs "statfs", Setxattr "setxattr", Getxattr "getxattr", Listxattr "listxattr",
    Removexattr "removexattr", Access "access", Create "create", Ioctl "ioctl", Poll "poll", Fallocate "fallocate", Lseek "lseek",
    CopyFileRange "copy_file_range", Getlk "getlk", Setlk "setlk",
}

impl FuseOp {
    /// Returns whether a request of this kind may be unsafe to execute twice.
    pub(super) fn may_be_non_idempotent(self) -> bool {
        use FuseOp::*;
        matches!(
            self,
            Setattr
                | Mknod
                | Mkdir
                | Unlink
                | Rmdir
                | Symlink
                | Rename
                | Link
                | Create
                | Write
                | Setxattr
                | Removexattr
        )
    }
}

/// The metrics of one session.
pub(super) struct Metrics {
    per_op: Vec<(Counter, Histogram)>,
    errors: Mutex<HashMap<(FuseOp, i32), Counter>>,
    read_bytes: Counter,
    spliced_bytes: Counter,
}

impl Metrics {
    pub(super) fn new() -> Metrics {
        let per_op = FuseOp::ALL
            .iter()
            .map(|op| {
                (
                    counter!("efc_fuse_requests_total", "op" => op.name()),
                    histogram!("efc_fuse_request_seconds", "op" => op.name()),
                )
            })
            .collect();
        Metrics {
            per_op,
            errors: Mutex::new(HashMap::new()),
            read_bytes: counter!("efc_fuse_read_bytes_total"),
            spliced_bytes: counter!("efc_fuse_spliced_bytes_total"),
        }
    }

    /// Counts a reply before it is sent, so that the counts include every call that has returned.
    pub(super) fn count_reply(&self, op: FuseOp, error: Option<Errno>) {
        self.per_op[op as usize].0.increment(1);
        if let Some(errno) = error {
            self.failed(op, errno);
        }
    }

    /// Records the latency of a request that arrived at `since`, once its reply has been sent.
    pub(super) fn time_reply(&self, op: FuseOp, since: Instant) {
        self.per_op[op as usize].1.record(since.elapsed().as_secs_f64());
    }

    /// Counts FORGET requests. They have no reply, so no latency is recorded.
    pub(super) fn forgotten(&self, count: u64) {
        self.per_op[FuseOp::Forget as usize].0.increment(count);
    }

    /// Counts the bytes returned by a READ.
    pub(super) fn read_bytes(&self, bytes: usize) {
        self.read_bytes.increment(bytes as u64);
    }

    /// Counts the bytes returned by a READ through a pipe.
    pub(super) fn spliced_bytes(&self, bytes: usize) {
        self.read_bytes(bytes);
        self.spliced_bytes.increment(bytes as u64);
    }

    fn failed(&self, op: FuseOp, errno: Errno) {
        // These are not failures. A missing name is a normal lookup result, and ENOSYS only makes
        // the kernel stop sending an operation. Python asks whether each file is a terminal.
        if errno == Errno::ENOSYS || errno == Errno::ENOTTY || (op == FuseOp::Lookup && errno == Errno::ENOENT) {
            return;
        }
        let mut errors = self.errors.lock();
        let handle = errors
            .entry((op, errno.0))
            .or_insert_with(|| counter!("efc_fuse_errors_total", "op" => op.name(), "errno" => errno.name()));
        handle.increment(1);
    }
}
