//! Connects the file system of one source to the kernel.
//!
//! [`FuseFs`] turns each FUSE request into a call of [`Vfs`], and its answer into a reply. It also
//! gives the file system what that needs from the mount: the kernel as its downstream cache, and
//! the supervisor as its keeper.

mod binds;
mod callers;
mod downstream;
pub(crate) mod errno;
mod holders;
mod image;
mod keeper;
mod requests;

pub(crate) use downstream::KernelCache;
pub(crate) use image::ImageFs;
pub(crate) use keeper::{SourceKeeper, report_resent};
pub(crate) use requests::statfs_out;

use crate::kernel::{Caller, DuplicateRequestCache, Errno, Reply, ReplyPayload};
use efc_common::user::Actor;
use efc_vfs::{Answer, Vfs};
use errno::errno_of;
use std::sync::Arc;

/// The file system of one source, as the kernel sees it.
pub(crate) struct FuseFs {
    pub(crate) vfs: Vfs,
    /// The downstream of `vfs`.
    pub(crate) kernel: Arc<KernelCache>,
    /// The duplicate request cache of the connection, if failover is enabled.
    pub(crate) duplicates: Option<Arc<DuplicateRequestCache>>,
    /// Whether this is the mount's only source. ENOSYS would affect all others.
    pub(crate) is_alone: bool,
    pub(crate) desk: Arc<crate::questions::HelpDesk>,
}

impl FuseFs {
    /// Returns the user who has made a request about `node`.
    fn actor(&self, ctx: &Caller, node: u64) -> Actor {
        let vfs = self.vfs.clone();
        let by = *ctx;
        Actor::lazy(
            move || callers::user(&by, vfs.group_of(node), vfs.source().users()),
            move || callers::overrides_modes(by.pid),
        )
    }

    /// Makes `answer` run for the thread, and as the user, that has made a request about `node`.
    fn by<T: Send + 'static>(&self, ctx: &Caller, node: u64, answer: Answer<T>) -> Answer<T> {
        answer.for_thread(ctx.pid).by(|| self.actor(ctx, node))
    }

    /// Replies with the answer of `change`, or with EROFS on a read-only mount.
    fn change<T: ReplyPayload + Send + 'static>(
        &self,
        ctx: &Caller,
        node: u64,
        reply: Reply<T>,
        change: impl FnOnce(&Vfs) -> Answer<T>,
    ) {
        if self.vfs.is_read_only() {
            reply.error(Errno::EROFS)
        } else {
            send(self.by(ctx, node, change(&self.vfs)), reply)
        }
    }
}

/// Sends `answer` to the kernel as soon as it is ready.
pub(crate) fn send<T: ReplyPayload + Send + 'static>(answer: Answer<T>, reply: Reply<T>) {
    send_as(answer, reply, Ok);
}

/// Like [`send`], but converts a successful result first.
fn send_as<T: Send + 'static, U: ReplyPayload + 'static>(
    answer: Answer<T>,
    reply: Reply<U>,
    convert: impl FnOnce(T) -> Result<U, Errno> + Send + 'static,
) {
    answer.deliver(|result| reply.end(result.map_err(errno_of).and_then(convert)));
}
