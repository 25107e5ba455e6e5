//! Runs the handlers of operations that may have to wait, and reports their failures.

use super::FsCore;
use super::answer::{Answer, Held};
use super::leases::freshness::RequestGuards;
use super::takeover::failover::TrackedRequest;
use crate::Caller;
use crate::inodes::Inode;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use tracing::{debug, info, warn};

impl FsCore {
    /// Runs `work` on the inode `node`, and commits the journal if it succeeds.
    pub(crate) fn dispatch<T, F>(
        self: &Arc<Self>,
        operation: &'static str,
        node: u64,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>) -> F + Send + 'static,
    ) -> Answer<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        self.with_inode(node, |inode| {
            Answer::later(self, |s| async move {
                match work(s.clone(), inode.clone()).await {
                    Ok((value, guards)) => {
                        s.handover.commit_journal();
                        Ok(Held::new(value, guards))
                    }
                    Err(e) => {
                        s.report_failure(operation, 0, &inode, &e);
                        if e.is(Kind::Stale) && !s.source.is_index() {
                            s.meta.invalidate_path(&inode);
                        }
                        Err(e)
                    }
                }
            })
        })
    }

    /// Like [`FsCore::dispatch`], for a change that must not run twice if it is resent.
    pub(crate) fn change_once<T, F>(
        self: &Arc<Self>,
        by: &Caller,
        operation: &'static str,
        node: u64,
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>, TrackedRequest) -> F + Send + 'static,
    ) -> Answer<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        let request = self.handover.track(by);
        self.dispatch(operation, node, |s, inode| async move {
            s.source.users().check_path(&inode).await?;
            work(s, inode, request).await
        })
    }

    /// Answers with `answer`, unless `node` is unknown.
    pub(crate) fn with_inode<T: Send + 'static>(
        &self,
        node: u64,
        answer: impl FnOnce(Arc<Inode>) -> Answer<T>,
    ) -> Answer<T> {
        self.inode(node).map_or_else(Answer::failed, answer)
    }

    /// Logs the error that `thread` is about to get, and counts it for the dashboard.
    pub(crate) fn report_failure(&self, operation: &'static str, thread: u32, inode: &Inode, e: &Error) {
        log(operation, inode, e);
        // The kernel handles ESTALE by looking the name up again.
        let is_ordinary = e.is(Kind::Stale) || (e.is(Kind::PermissionDenied) && operation != "read");
        if !is_callers_fault(e.kind()) && !is_ordinary {
            self.source.activity.failed(thread);
        }
    }
}

/// Logs an error that an application is about to see. Errors that the application caused itself are
/// logged at debug level.
pub(crate) fn log(operation: &'static str, inode: &Inode, e: &Error) {
    match e.kind() {
        Kind::Stale => info!(operation, path = inode.path(), error = %e, "file changed at the origin"),
        // An NFS server refuses users all the time.
        Kind::PermissionDenied if Actor::current().user().is_some() && operation != "read" => {
            debug!(operation, path = inode.path(), error = %e, "refused");
        }
        // An unmount ends the kernel's read-ahead, for which no program waits.
        Kind::Cancelled if operation == "read" => debug!(operation, path = inode.path(), error = %e, "cancelled"),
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
            | Kind::ValueTooLarge
            | Kind::CrossDevice
            | Kind::Busy
            | Kind::NoQuota
            | Kind::Deadlock
    )
}
