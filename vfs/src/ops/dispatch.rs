//! Runs the handlers of operations that may have to wait, and logs their failures.

use super::FsCore;
use super::answer::{Answer, Held};
use super::leases::freshness::RequestGuards;
use super::takeover::failover::TrackedRequest;
use crate::Caller;
use crate::inodes::Inode;
use crate::pending::Lane;
use crate::waits::Call;
use efc_common::fair::CallerId;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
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
            Answer::later(self, Some(Call::new(operation, node)), |s| async move {
                match work(s.clone(), inode.clone()).await {
                    Ok((value, guards)) => {
                        s.handover.commit_journal();
                        Ok(Held::new(value, guards))
                    }
                    Err(e) => {
                        log(operation, &inode, &e);
                        if e.is(Kind::Stale) && !s.source.is_index() {
                            s.meta.invalidate_path(&inode);
                        }
                        Err(e)
                    }
                }
            })
        })
    }

    /// Like [`FsCore::dispatch`], for a change that must not run twice if it is resent. It
    /// changes `name` in the directory `node`, or `node` itself if `name` is empty.
    pub(crate) fn change_once<T, F>(
        self: &Arc<Self>,
        by: &Caller,
        operation: &'static str,
        (node, name): (u64, &[u8]),
        work: impl FnOnce(Arc<FsCore>, Arc<Inode>, TrackedRequest) -> F + Send + 'static,
    ) -> Answer<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(T, RequestGuards)>> + Send + 'static,
    {
        let request = self.handover.track(by);
        self.note_author(by, node, name);
        let news = self.begin_news(node, name);
        let by = *by;
        self.dispatch(operation, node, move |s, inode| async move {
            let _news = news;
            s.source.users().check_path(&inode).await?;
            let lane = s.lane_of(&by, &inode);
            lane.run(work(s, inode, request)).await
        })
    }

    /// Returns the lane of a change at or in `inode`. Only a bucket with `writeback` has several.
    pub(crate) fn lane_of(&self, by: &Caller, inode: &Inode) -> Lane {
        if !self.writes.has_lanes {
            return Lane::default();
        }
        // The kernel may state a mapped id for a creation, and none for the rename that follows.
        let stated = by.ids.map(|(uid, _)| uid);
        let user = self.kernel.downstream.uid_of(by.pid).or(stated);
        let volume = self.quota.volume_id(inode).map(CallerId::of).or_else(|| self.bound_directory_of(inode));
        Lane { volume, user }
    }

    /// A volume without a quota is known only by its bind mount.
    fn bound_directory_of(&self, inode: &Inode) -> Option<CallerId> {
        let bound = self.kernel.downstream.bound_directories();
        if bound.is_empty() {
            return None;
        }
        let path = PathBuf::from_iter(inode.names_from_root().iter().map(|name| OsStr::from_bytes(name)));
        bound.iter().find(|dir| path.starts_with(dir)).map(CallerId::of)
    }

    /// Answers with `answer`, unless `node` is unknown.
    pub(crate) fn with_inode<T: Send + 'static>(
        &self,
        node: u64,
        answer: impl FnOnce(Arc<Inode>) -> Answer<T>,
    ) -> Answer<T> {
        self.inode(node).map_or_else(Answer::failed, answer)
    }
}

/// Returns whether the dashboard counts the error of a call as a failure.
pub(super) fn is_fault(call: Call, kind: Kind) -> bool {
    match kind {
        // The kernel handles ESTALE by looking the name up again.
        Kind::Stale | Kind::Cancelled => false,
        Kind::PermissionDenied => call.operation == "read",
        kind => !is_callers_fault(kind),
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
        // An unmount ends read-ahead and the lookups of announcements, for which no program waits.
        Kind::Cancelled if matches!(operation, "read" | "lookup" | "getattr" | "getxattr" | "readlink") => {
            debug!(operation, path = inode.path(), error = %e, "cancelled")
        }
        // A store's refusal can look like a program's mistake, and only its words tell the cause.
        Kind::Invalid | Kind::NotPermitted | Kind::NoQuota | Kind::Busy if is_http_refusal(e) => {
            warn!(operation, path = inode.path(), error = %e, "the store has refused an operation");
        }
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

/// An NFS server has statuses too, but gives them for the same mistakes as a local file system.
fn is_http_refusal(e: &Error) -> bool {
    e.context("status").and_then(|status| status.parse::<u16>().ok()).is_some_and(|status| (400..600).contains(&status))
}
