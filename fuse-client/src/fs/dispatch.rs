//! Runs request handlers and turns their results into replies to the kernel.
//!
//! The FUSE entry points in `requests.rs` call these helpers. A handler starts on the calling
//! thread and moves to a task only if it has to wait.
//!
//! A successful request ends in a fixed order. The journal is committed first, so that a successor
//! process knows everything that the kernel knows. Then the reply is sent. The lease guards are
//! dropped last. Giving up a lease waits for its guards, so the invalidation that follows also
//! covers whatever the kernel cached from the reply.

use super::failover::TrackedRequest;
use super::freshness::RequestGuards;
use super::locks::LockResult;
use super::{EfcFs, FsCore, errno, inline};
use crate::kernel::{Caller, Errno, Reply, ReplyPayload};
use crate::namespace::Inode;
use efc_common::{Error, Kind, Result};
use futures::TryFutureExt;
use std::sync::Arc;
use tracing::{debug, info, warn};

impl EfcFs {
    /// Starts a future on this thread, and continues it as a task if it has to wait.
    pub(super) fn spawn<F>(&self, make: impl FnOnce(Arc<FsCore>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let _entered = self.shared.runtime.enter();
        inline::start(Box::pin(make(self.shared.clone())), &self.shared.runtime, &self.shared.parts.tasks);
    }

    /// Runs `work` on the inode `node` and sends the reply. The guards that `work` returns are held
    /// until the reply is written.
    pub(super) fn dispatch<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: ReplyPayload + Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        self.dispatch_with_errno(operation, node, reply, |s, inode| {
            work(s, inode).map_ok(|(answer, guards)| (Ok(answer), guards))
        });
    }

    /// Like [`EfcFs::dispatch`], but `work` may also return an errno that is not logged as a
    /// failure.
    pub(super) fn dispatch_with_errno<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: ReplyPayload + Send + 'static,
        F: Future<Output = Result<(std::result::Result<T, Errno>, RequestGuards)>> + Send + 'static,
    {
        let inode = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        self.spawn(|s| async move {
            match work(s.clone(), inode.clone()).await {
                Ok((answer, guards)) => {
                    s.commit_journal();
                    reply.end(answer);
                    drop(guards);
                }
                Err(e) => {
                    s.report_failure(operation, 0, &inode, &e);
                    if e.is(Kind::Stale) && s.parts.namespace.follows() {
                        s.invalidate_path(&inode);
                    }
                    reply.error(errno_of(&e));
                }
            }
        });
    }

    /// Like [`EfcFs::dispatch`], but replies with EROFS on a read-only mount.
    pub(super) fn change<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: ReplyPayload + Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        if self.shared.parts.tree.is_none() {
            return reply.error(Errno::EROFS);
        }
        self.dispatch(operation, node, reply, work);
    }

    /// Like [`EfcFs::change`], for a request that must not run twice if the kernel resends it.
    pub(super) fn change_once<T, F>(
        &self,
        ctx: &Caller,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>, TrackedRequest) -> F + Send + 'static,
    ) where
        T: ReplyPayload + Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        let request = self.track(ctx);
        self.change(operation, node, reply, |s, inode| work(s, inode, request));
    }

    /// Runs an advisory lock request and converts a refusal to its errno.
    pub(super) fn lock<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: ReplyPayload + Send + 'static,
        F: Future<Output = Result<LockResult<T>>> + Send + 'static,
    {
        let errno = |why| Errno(errno::lock_errno(why));
        self.dispatch_with_errno(operation, node, reply, move |s, inode| {
            work(s, inode).map_ok(move |had| (had.map_err(errno), RequestGuards::none()))
        });
    }
}

impl FsCore {
    /// Logs the error that `thread` is about to get, and counts it for the dashboard.
    pub(super) fn report_failure(&self, operation: &'static str, thread: u32, inode: &Inode, e: &Error) {
        log(operation, inode, e);
        // The kernel handles ESTALE by looking the name up again.
        let is_ordinary = e.is(Kind::Stale) || (e.is(Kind::PermissionDenied) && operation != "read");
        if !is_callers_fault(e.kind()) && !is_ordinary {
            self.parts.source.activity.failed(thread);
        }
    }
}

pub(super) fn errno_of(e: &Error) -> Errno {
    Errno(errno::errno(e.kind()))
}

/// Logs an error that an application is about to see. Errors that the application caused itself are
/// logged at debug level.
pub(super) fn log(operation: &'static str, inode: &Inode, e: &Error) {
    match e.kind() {
        Kind::Stale => info!(operation, path = inode.path(), error = %e, "file changed at the origin"),
        kind if is_callers_fault(kind) => debug!(operation, path = inode.path(), error = %e, "refused"),
        _ => warn!(operation, path = inode.path(), error = %e, "operation failed"),
    }
}

fn is_callers_fault(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::NotFound
            | Kind::AlreadyExists
            | Kind::NotADirectory
            | Kind::IsADirectory
            | Kind::NotEmpty
            | Kind::NotPermitted
            | Kind::Invalid
            | Kind::Unsupported
            | Kind::NoData
            | Kind::NameTooLong
            | Kind::OutOfRange
            | Kind::CrossDevice
            | Kind::Busy
            | Kind::NoQuota
            | Kind::Deadlock
    )
}
