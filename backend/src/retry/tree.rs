//! Retries changes to a [`Tree`] without applying them twice.
//!
//! Create, link, remove, rename and xattr changes are not idempotent. An attempt is *in doubt* if
//! its reply was lost, because the origin may have executed it. The retry may then fail because the
//! name already exists or is already gone. In that case we check whether the origin is in the
//! requested state, and report success if it is.
//!
//! An attempt that certainly was not executed (see [`crate::tree::unsent`]) is not in doubt. If the
//! next attempt finds that the name exists, the call fails as usual.
//!
//! Other EFC clients cannot interfere between two attempts, because the caller holds an exclusive
//! lease on the directory. However, if a writer outside EFC makes the same change, we may mistake
//! that change for ours.
//!
//! Calls that a crashed process may already have made are in doubt from the first attempt
//! ([`Tree::in_doubt`]). That process may have created a node without setting its owner and mode.
//! We recognize such a node by its initial attributes and then set its owner and mode.

use super::{Outage, Policy};
use crate::around::{Around, Call, Decorated, Request};
use crate::tree::{Change, DynTree, NewKind, NewNode, OpenFile, RenameMode, Tree, in_doubt};
use crate::{DynBackend, pages};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::identity::Identity;
use efc_common::node::{Attr, Node};
use efc_common::{Error, Kind, Result, Retry};
use futures::TryStreamExt;
use std::future::ready;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The user and group id of a new node before its owner is set.
const ROOT: u32 = 0;
/// The user to whom an NFS server normally maps those that it does not trust.
const NOBODY: u32 = 65534;

/// The outermost decorator of a tree. It retries all calls and verifies those that are in doubt.
pub(crate) struct RetryTree {
    inner: DynTree,
    /// `inner` with plain retries, for idempotent calls.
    repeated: Decorated<dyn Tree, Policy>,
    backend: DynBackend,
    policy: Arc<Policy>,
    /// Whether a previous process may already have made each call.
    starts_in_doubt: bool,
}

impl RetryTree {
    /// Wraps `inner`. `backend` must read the same origin and do its own retries.
    pub(crate) fn new(inner: DynTree, backend: DynBackend, policy: Arc<Policy>) -> RetryTree {
        RetryTree {
            repeated: Decorated::new(inner.clone(), policy.clone()),
            inner,
            backend,
            policy,
            starts_in_doubt: false,
        }
    }

    /// Retries `call` until it succeeds or fails permanently.
    ///
    /// If an earlier attempt is in doubt, a permanent error is passed to `verify`, which returns
    /// the call's result if the change was applied, and the error otherwise.
    async fn retry_verified<T, L: Future<Output = Result<T>> + Send>(
        &self,
        request: Request,
        mut call: impl Call<T>,
        verify: impl FnOnce(Error) -> L + Send,
    ) -> Result<T> {
        let mut outage = Outage::new(self.policy.deadline);
        let mut may_have_run = self.starts_in_doubt;
        loop {
            let e = match outage.attempt(call()).await {
                Ok(answer) => return Ok(answer),
                Err(e) => e,
            };
            if may_have_run && e.retry() == Retry::Never {
                return outage.attempt(verify(e)).await.map_err(|e| e.with_retry(Retry::Never));
            }
            may_have_run |= in_doubt(&e);
            outage.failed(&self.policy, request, e).await?;
        }
    }

    /// Returns `node` if it looks like the result of creating `new` in `dir`, after setting any
    /// attributes that it still lacks.
    async fn adopt_created(&self, node: Node, dir: &Bytes, new: &NewNode) -> Result<Option<Node>> {
        let parent = self.backend.getattr(dir).await?.attr;
        let attr = &node.attr;
        let has_mode = !matches!(new.kind, NewKind::Symlink(_));
        let is_squashed = attr.uid == Some(NOBODY) && self.backend.capabilities().checks_users;
        let is_owned = attr.uid == Some(new.uid) || is_squashed || self.starts_in_doubt && attr.uid == Some(ROOT);
        let has_group = is_squashed || [Some(ROOT), Some(new.gid), parent.gid].contains(&attr.gid);
        let bits = attr.mode.unwrap_or(0) & 0o777;
        // The mode is set last, and a local umask may have narrowed it until then.
        let has_bits = if self.starts_in_doubt { bits & !new.mode == 0 } else { bits == new.mode & 0o777 };
        if !(is_owned && has_group && (has_bits || !has_mode) && self.is_new(&node, &new.kind).await?) {
            return Ok(None);
        }
        match new.lacking(attr, &parent, !is_squashed) {
            rest if rest == Change::default() => Ok(Some(node)),
            rest => self.repeated.set_attr(&node.locator, &rest).await.map(Some),
        }
    }

    /// Returns whether `node` looks newly created and has the given type.
    async fn is_new(&self, node: &Node, what: &NewKind) -> Result<bool> {
        Ok(match what {
            _ if !what.describes(&node.attr) => false,
            NewKind::File => node.attr.size == 0 && node.attr.nlink == 1,
            NewKind::Directory => self.is_empty(&node.locator).await?,
            NewKind::Symlink(target) => self.backend.readlink(&node.locator).await? == *target,
            _ => true,
        })
    }

    async fn is_empty(&self, dir: &Bytes) -> Result<bool> {
        pages(&self.backend, dir).try_all(|page| ready(page.entries.is_empty() && page.hidden.is_empty())).await
    }

    /// Swaps two names. A repeated swap would undo the first, so each retry checks whether the
    /// names have already been swapped.
    async fn exchange(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8])) -> Result<Node> {
        let before = self.backend.lookup(from.0, from.1).await?;
        let again = AtomicBool::new(false);
        let swap = || async {
            if again.swap(true, Relaxed) {
                let now = self.backend.lookup(to.0, to.1).await?;
                if Identity::PathAndId.compare(&before, &now).is_same_file() {
                    return Ok(now);
                }
            }
            self.inner.rename(from, to, RenameMode::Exchange).await
        };
        self.policy.around(Request::Rename, swap).await
    }
}

#[async_trait]
impl Tree for RetryTree {
    fn has_holes(&self) -> bool {
        self.inner.has_holes()
    }

    fn keeps_removed(&self) -> bool {
        self.inner.keeps_removed()
    }

    fn child(&self, dir: &Bytes, name: &[u8]) -> Option<Bytes> {
        self.inner.child(dir, name)
    }

    fn changed_dir(&self, dir: &Bytes) -> Option<Node> {
        self.inner.changed_dir(dir)
    }

    fn in_doubt(&self) -> Option<DynTree> {
        let same = RetryTree::new(self.inner.clone(), self.backend.clone(), self.policy.clone());
        Some(Arc::new(RetryTree { starts_in_doubt: true, ..same }))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let verify = |e: Error| async move {
            if !e.is(Kind::AlreadyExists) {
                return Err(e);
            }
            let node = self.backend.lookup(dir, name).await?;
            self.adopt_created(node, dir, new).await?.ok_or(e)
        };
        self.retry_verified(Request::Create, || self.inner.create(dir, name, new), verify).await
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let verify = |e: Error| async move {
            if !e.is(Kind::AlreadyExists) {
                return Err(e);
            }
            let node = self.backend.lookup(dir, name).await?;
            let file = self.backend.getattr(file).await?;
            if Identity::PathAndId.compare(&file, &node).is_same_file() { Ok(node) } else { Err(e) }
        };
        self.retry_verified(Request::Link, || self.inner.link(file, dir, name), verify).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        let verify = |e: Error| async move { if e.is(Kind::NotFound) { Ok(()) } else { Err(e) } };
        self.retry_verified(Request::Remove, || self.inner.remove(dir, name, directory), verify).await
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        if mode == RenameMode::Exchange {
            return self.exchange(from, to).await;
        }
        let verify = |e: Error| async move {
            if !matches!(e.kind(), Kind::NotFound | Kind::AlreadyExists) {
                return Err(e);
            }
            match self.backend.lookup(from.0, from.1).await {
                // The source is gone, so assume that the rename succeeded.
                Err(gone) if gone.is(Kind::NotFound) => self.backend.lookup(to.0, to.1).await,
                Err(other) => Err(other),
                Ok(_) => Err(e),
            }
        };
        self.retry_verified(Request::Rename, || self.inner.rename(from, to, mode), verify).await
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.repeated.set_attr(locator, change).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        let verify = |e: Error| async move {
            let is_set = |all: Vec<(Bytes, Bytes)>| all.iter().any(|(n, v)| n == name && v == value);
            if e.is(Kind::AlreadyExists) && is_set(self.backend.xattrs(locator).await?) { Ok(()) } else { Err(e) }
        };
        self.retry_verified(Request::Setattr, || self.inner.set_xattr(locator, name, value, flags), verify).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        let verify = |e: Error| async move { if e.is(Kind::NoData) { Ok(()) } else { Err(e) } };
        self.retry_verified(Request::Setattr, || self.inner.remove_xattr(locator, name), verify).await
    }

    async fn sync(&self, dir: Option<&[u8]>) -> Result<()> {
        self.repeated.sync(dir).await
    }

    async fn open(&self, locator: &Bytes, write: bool) -> Result<Arc<dyn OpenFile>> {
        self.repeated.open(locator, write).await
    }

    async fn hold(&self, locator: &Bytes, seen: &Attr, write: bool) -> Result<Arc<dyn OpenFile>> {
        self.repeated.hold(locator, seen, write).await
    }

    fn reopen(&self, fd: OwnedFd, locator: &Bytes) -> Option<Arc<dyn OpenFile>> {
        self.repeated.reopen(fd, locator)
    }
}
