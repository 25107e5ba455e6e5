//! How requests of the kernel are answered: at once where nothing has to be waited for, else in a task of the mount.

use super::belief::Permit;
use super::failover::Once;
use super::locks::Had;
use super::{EfcFs, Shared, errno};
use crate::kernel::{Answer, Caller, Errno, Reply};
use crate::namespace::Inode;
use efc_common::{Error, Kind, Result};
use futures::TryFutureExt;
use std::sync::Arc;
use std::task::{Context, Waker};
use tracing::{debug, info, warn};

impl EfcFs {
    /// Answers here what needs no waiting, because handing it to another thread takes longer than doing it; the rest in a task of the mount.
    pub(super) fn spawn<F>(&self, make: impl FnOnce(Arc<Shared>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let _entered = self.shared.runtime.enter();
        let mut work = Box::pin(make(self.shared.clone()));
        // Nobody is woken by this first look: the task looks again, and a NAS checks modes itself.
        if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.shared.parts.tasks.spawn(work);
        }
    }

    /// Answers what concerns one node in a task of the mount. What `work` gives beside the answer is kept until that was written.
    pub(super) fn answer<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<Shared>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: Answer + Send + 'static,
        F: Future<Output = Result<(T, Permit)>> + Send + 'static,
    {
        self.respond(operation, node, reply, |s, inode| work(s, inode).map_ok(|(answer, permit)| (Ok(answer), permit)));
    }

    /// The same, for what can be refused without an error of anybody's.
    pub(super) fn respond<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<Shared>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: Answer + Send + 'static,
        F: Future<Output = Result<(std::result::Result<T, Errno>, Permit)>> + Send + 'static,
    {
        let inode = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        self.spawn(|s| async move {
            match work(s.clone(), inode.clone()).await {
                Ok((answer, permit)) => {
                    s.write_down();
                    reply.end(answer);
                    drop(permit);
                }
                Err(e) => {
                    s.failed(operation, 0, &inode, &e);
                    if e.is(Kind::Stale) && s.parts.namespace.follows() {
                        s.forget_way_to(&inode);
                    }
                    reply.error(errno_of(&e));
                }
            }
        });
    }

    /// As [`EfcFs::answer`], for what changes something.
    pub(super) fn change<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<Shared>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: Answer + Send + 'static,
        F: Future<Output = Result<(T, Permit)>> + Send + 'static,
    {
        if self.shared.parts.tree.is_none() {
            return reply.error(Errno::EROFS);
        }
        self.answer(operation, node, reply, work);
    }

    /// The same, for what must not be done twice.
    pub(super) fn change_once<T, F>(
        &self,
        ctx: &Caller,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<Shared>, Arc<Inode>, Once) -> F + Send + 'static,
    ) where
        T: Answer + Send + 'static,
        F: Future<Output = Result<(T, Permit)>> + Send + 'static,
    {
        let once = self.once(ctx);
        self.change(operation, node, reply, |s, inode| work(s, inode, once));
    }

    /// Answers what concerns the advisory locks of one node.
    pub(super) fn lock<T, F>(
        &self,
        operation: &'static str,
        node: u64,
        reply: Reply<T>,
        work: impl FnOnce(Arc<Shared>, Arc<Inode>) -> F + Send + 'static,
    ) where
        T: Answer + Send + 'static,
        F: Future<Output = Result<Had<T>>> + Send + 'static,
    {
        let errno = |why| Errno(errno::no_lock(why));
        self.respond(operation, node, reply, move |s, inode| {
            work(s, inode).map_ok(move |had| (had.map_err(errno), Permit::none()))
        });
    }
}

impl Shared {
    /// Logs the error that `thread` is about to get, and counts it for the dashboard.
    pub(super) fn failed(&self, operation: &'static str, thread: u32, inode: &Inode, e: &Error) {
        log(operation, inode, e);
        // The kernel answers ESTALE by looking the name up again.
        let is_ordinary = e.is(Kind::Stale) || (e.is(Kind::PermissionDenied) && operation != "read");
        if !is_callers_fault(e.kind()) && !is_ordinary {
            self.parts.source.activity.failed(thread);
        }
    }
}

pub(super) fn errno_of(e: &Error) -> Errno {
    Errno(errno::errno(e.kind()))
}

/// One line for an error that an application is about to see, unless it is its own doing.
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
