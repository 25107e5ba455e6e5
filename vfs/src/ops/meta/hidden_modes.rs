//! Enforces the modes that other tools have stored in objects, which no listing shows (decision
//! 0065).
//!
//! A read-only mount shows such a file as its own and readable by all. Before anybody else opens
//! it, the kernel asks for its ACL. The file's first bytes come with the news whether it is public,
//! and the `open` is about to need them anyway. Only a private file costs a request, and gets an
//! ACL that says what its stored mode says. For a directory, that news comes with its listing.

use crate::errors::gone;
use crate::inodes::{Inode, ROOT_ID};
use crate::ops::FsCore;
use crate::ops::data::pages::{KERNEL_TIMEOUT, attributes_of};
use crate::read::Buffers;
use crate::read::activity::ReadCall;
use crate::users::is_public;
use crate::validity::Stamp;
use efc_backend::Right;
use efc_common::acl::{Acl, Acls, Whom};
use efc_common::node::{Attr, FileKind};
use efc_common::{Kind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

impl FsCore {
    /// Returns whether `inode` is an object whose mode is unknown, and may keep some users out.
    pub(crate) fn may_hide_mode(&self, inode: &Inode) -> bool {
        if self.writes.tree.is_some() || !self.source.hides_modes() {
            return false;
        }
        let now = inode.current();
        if now.is_public || now.attr.mode.is_some() || now.attr.has_xattrs {
            return false;
        }
        if inode.kind != FileKind::File || now.attr.size == 0 {
            return inode.kind == FileKind::Directory && inode.id != ROOT_ID;
        }
        let is_public = self.source.peers().is_public(now.id(self.source.id()));
        if is_public {
            inode.set_public(&now.node());
        }
        !is_public
    }

    /// Returns the ACLs that enforce the stored mode of `inode`, for a request of `thread`.
    pub(crate) async fn hidden_acls(&self, inode: &Arc<Inode>, thread: u32) -> Result<Acls> {
        let node = inode.current().node();
        if let Some(known) = self.meta.acls.get(&node, None).filter(|known| known.access.is_some()) {
            return Ok(known);
        }
        // `ls -l` must not fetch every file. The kernel keeps no answer that an invalidation has
        // overtaken, so this one decides no `open`.
        if self.kernel.downstream.is_getting_xattr(thread).await
            && self.kernel.send(inode, attributes_of(inode), KERNEL_TIMEOUT).await.is_ok()
        {
            return Ok(Acls::default());
        }
        if self.is_shown_public(inode, thread).await? {
            return Ok(Acls::default());
        }
        let stamp = Stamp::now(self.meta.acls.cache.ttl);
        let stored = match self.source.getattr(&node.locator).await {
            Err(e) if e.is(Kind::NotFound) => return gone(),
            stored => stored?.attr,
        };
        if stored.is_public() && (inode.dir.is_none() || is_public(&stored, Right::Search)) {
            inode.set_public(&node);
            return Ok(Acls::default());
        }
        let own = if stored.has_xattrs { self.source.acls(&node.locator).await?.access } else { None };
        let shown = &self.meta.ownership;
        let stored = Attr { uid: Some(shown.uid(&stored)), gid: Some(shown.gid(&stored)), ..stored };
        let acls = Acls { access: Some(enforcing(&stored, own, shown.gid(&node.attr))?), default: None };
        self.meta.acls.insert(&node, None, acls.clone(), stamp);
        Ok(acls)
    }

    /// Fetches what the `thread` is about to need anyway, and returns whether that is public.
    async fn is_shown_public(&self, inode: &Arc<Inode>, thread: u32) -> Result<bool> {
        if inode.dir.is_some() {
            let guards = self.meta.guard_names(inode).await?;
            let listing = self.directories.get_for_lookup(inode, guards.freshness).await?;
            return Ok(listing.is_some_and(|listing| !listing.is_private));
        }
        let call = ReadCall { thread, begun: Instant::now(), resent: false };
        // After an error, the caller asks the store.
        let _ = self.reads.read_cached((call, Buffers), inode, 0..1, None).await;
        Ok(!self.may_hide_mode(inode))
    }
}

/// Returns the list that lets those read whom `stored` and its `own` list let read, on a file that
/// is shown with another owner and the group `shown_gid`.
fn enforcing(stored: &Attr, own: Option<Acl>, shown_gid: u32) -> Result<Acl> {
    let read = if stored.kind == FileKind::Directory { 5 } else { 4 };
    let real = own.unwrap_or_else(|| Acl::of_mode(0)).with_mode(stored.mode.unwrap_or(0o200 | (read * 0o111)));
    let mask = real.bits(Whom::Mask).unwrap_or(read);
    let mut rules = BTreeMap::new();
    // The owner's entry comes last, because it replaces one that names her.
    for &(whom, bits) in real.rules().iter().rev() {
        match whom {
            Whom::Owner => _ = rules.insert(Whom::User(stored.uid.unwrap_or(0)), bits & read),
            Whom::OwningGroup => *rules.entry(Whom::Group(stored.gid.unwrap_or(0))).or_insert(0) |= bits & mask & read,
            Whom::User(_) | Whom::Group(_) => _ = rules.insert(whom, bits & mask & read),
            Whom::Others => _ = rules.insert(whom, bits & read),
            Whom::Mask => {}
        }
    }
    let for_group = rules.remove(&Whom::Group(shown_gid)).or(real.bits(Whom::Others)).unwrap_or(0) & read;
    rules.extend([(Whom::Owner, read | 2), (Whom::OwningGroup, for_group), (Whom::Mask, read)]);
    Acl::new(rules.into_iter().collect())
}
