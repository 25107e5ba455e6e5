//! Finds out at `open` that a listed file has been replaced, although the kernel sends no OPEN.
//!
//! A program lists a directory, a program outside the cluster replaces a file, and the first one
//! opens it. `fstat` gives the old size, so the read must fail if the new file has another one.
//! Asking the origin at every `open` would prevent that, but costs a request for each file.
//!
//! Instead, the kernel loses the attributes of small files that stay unread. The next `open` then
//! sends GETATTR, which starts the fetch that the first READ needs anyway. If that version is gone,
//! ESTALE makes the kernel look the name up again. Only a few files are watched at a time, so that
//! a large dataset pays nothing.
//!
//! The same GETATTR shows an `open` through a name that has outlived its recall, because the thread
//! that renewed it got no CPU time (see `inodes/known.rs`).

use crate::AttrOut;
use crate::errors::gone;
use crate::inodes::Inode;
use crate::inodes::served::SEGMENT;
use crate::ops::FsCore;
use crate::ops::data::pages::attributes_of;
use crate::ops::leases::freshness::RequestGuards;
use crate::read::Buffers;
use crate::read::activity::ReadCall;
use efc_common::node::FileKind;
use efc_common::{Kind, Result};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// How long the kernel keeps the attributes of a watched file that nobody reads.
const UNREAD_TTL: Duration = Duration::from_secs(1);
const WATCHED_MAX: usize = 256;
/// How long the second attempt of an `open` may take.
const RETRY_TIME: Duration = Duration::from_secs(5);

/// The files whose attributes the kernel has just got.
pub(crate) struct UnreadFiles {
    is_on: bool,
    /// Each node id with the time to check it, in that order.
    watched: Mutex<VecDeque<(Instant, u64)>>,
    added: Arc<Notify>,
    /// The threads that were last sent back to look a name up. The kernel does that only once.
    sent_back: Mutex<VecDeque<(Instant, u32)>>,
}

impl UnreadFiles {
    pub(crate) fn new(is_on: bool) -> UnreadFiles {
        UnreadFiles { is_on, watched: Mutex::default(), added: Arc::default(), sent_back: Mutex::default() }
    }

    fn concerns(&self, inode: &Inode, size: u64) -> bool {
        self.is_on && inode.kind == FileKind::File && !inode.was_read() && (1..=SEGMENT).contains(&size)
    }

    /// Records that the kernel may cache the attributes of a file of this `size` for `ttl`.
    pub(crate) fn watch(&self, inode: &Inode, size: u64, ttl: Duration) {
        if ttl <= UNREAD_TTL || !self.concerns(inode, size) {
            return;
        }
        let mut watched = self.watched.lock();
        if watched.len() < WATCHED_MAX {
            watched.push_back((Instant::now() + UNREAD_TTL, inode.id));
            self.added.notify_one();
        }
    }

    /// Returns whether an `open` of `inode` is worth [`FsCore::getattr_before_open`].
    pub(crate) fn is_in_doubt(&self, inode: &Inode) -> bool {
        let now = inode.current();
        self.concerns(inode, now.attr.size) && now.stamp.asked.elapsed() >= UNREAD_TTL
    }

    /// Returns whether `thread` may get ESTALE, which would fail its `open` the second time.
    fn try_send_back(&self, thread: u32) -> bool {
        let mut threads = self.sent_back.lock();
        if threads.iter().any(|(at, other)| *other == thread && at.elapsed() < RETRY_TIME) {
            return false;
        }
        threads.push_front((Instant::now(), thread));
        threads.truncate(WATCHED_MAX);
        true
    }
}

impl FsCore {
    /// Takes the attributes of unread files from the kernel, until the file system stops.
    pub(crate) async fn expire_unread_files(core: Weak<FsCore>) {
        let Some(added) = core.upgrade().map(|s| s.meta.unread.added.clone()) else { return };
        loop {
            let Some(next) = core.upgrade().map(|s| s.meta.unread.watched.lock().front().copied()) else { return };
            let Some((due, node)) = next else {
                added.notified().await;
                continue;
            };
            sleep_until(due).await;
            let Some(s) = core.upgrade() else { return };
            s.meta.unread.watched.lock().pop_front();
            if let Some(inode) = s.namespace.get(node).filter(|inode| !inode.was_read()) {
                s.kernel.send_later(&inode, attributes_of(&inode));
            }
        }
    }

    /// Returns whether a recall has taken the name of a file, and no lookup has given it back.
    pub(crate) fn may_have_lost_name(&self, inode: &Inode) -> bool {
        self.meta.may_grow(inode) && self.leasing.strict.is_some() && !inode.is_name_verified() && inode.was_known()
    }

    /// Handles a GETATTR with which `thread` may be opening the file.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if it is, and the version is gone. See also [`crate::Vfs::getattr`].
    pub(crate) async fn getattr_before_open(
        &self,
        inode: &Arc<Inode>,
        thread: u32,
    ) -> Result<(AttrOut, RequestGuards)> {
        let is_opening = || self.kernel.downstream.is_opening(thread);
        if self.meta.unread.is_in_doubt(inode) && is_opening().await {
            let call = ReadCall { thread, begun: Instant::now(), resent: false };
            // Other errors are left for the READ.
            if self.reads.read_cached((call, Buffers), inode, 0..1, None).await.is_err_and(|e| e.is(Kind::Stale)) {
                self.meta.expire_lost_version(inode);
                self.meta.unread.try_send_back(thread);
                return gone();
            }
        }
        let reply = self.versions.getattr(inode).await?;
        let is_outdated = inode.is_stale() || inode.is_nameless();
        if is_outdated && is_opening().await && self.meta.unread.try_send_back(thread) {
            return gone();
        }
        Ok(reply)
    }
}
