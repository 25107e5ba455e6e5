//! Implements the operations on attributes, extended attributes and ACLs.

use super::answer::Answer;
use super::leases::freshness::RequestGuards;
use super::meta::invalidate::Outdated;
use super::{FsCore, Vfs};
use crate::attribute_cache::Fact;
use crate::errors::gone;
use crate::inodes::Inode;
use crate::{Caller, SetIdRights};
use bytes::Bytes;
use efc_backend::tree::Change;
use efc_backend::{HttpHeaders, Right, headers_among};
use efc_common::acl::{self, Acl, Acls};
use efc_common::lease::Mode;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

struct CachedHeaders {
    version: Bytes,
    headers: HttpHeaders,
}

impl Fact for CachedHeaders {
    fn heap_bytes(&self) -> usize {
        self.version.len() + self.headers.iter().map(|(name, value)| name.len() + value.len() + 64).sum::<usize>()
    }
}

fn pick(all: impl IntoIterator<Item = (Bytes, Bytes)>, name: &[u8]) -> Option<Bytes> {
    all.into_iter().find(|(known, _)| known == name).map(|(_, value)| value)
}

fn unsupported<T: Send + 'static>() -> Answer<T> {
    Answer::failed(Error::new(Kind::Unsupported, "the mount has no such extended attributes"))
}

/// Extended attributes, which include the ACLs.
impl Vfs {
    /// Returns whether ACLs are kept and must be enforced.
    pub fn has_acls(&self) -> bool {
        self.shared.meta.acls.is_on
    }

    /// Returns whether there can be any extended attributes.
    pub fn has_xattrs(&self) -> bool {
        self.has_acls() || self.shared.source.keeps_xattr(b"user.")
    }

    /// Returns the value of an extended attribute, or `None` if the node lacks it.
    pub fn xattr(&self, node: u64, name: &[u8]) -> Answer<Option<Bytes>> {
        self.xattr_for(0, node, name)
    }

    /// Like [`Vfs::xattr`], for a request of `thread`.
    pub fn xattr_for(&self, thread: u32, node: u64, name: &[u8]) -> Answer<Option<Bytes>> {
        let s = &self.shared;
        let name = Bytes::copy_from_slice(name);
        if !acl::is_acl(&name) {
            // The kernel asks for `security.capability` before writes. That must cost no request.
            if !s.source.keeps_xattr(&name) {
                return unsupported();
            }
            return s.dispatch("getxattr", node, |s, inode| async move {
                s.source.users().check(&inode, Right::Read).await?;
                if s.meta.peek_attr(&inode).await?.is_some() {
                    return Ok((None, RequestGuards::none()));
                }
                let guards = s.meta.guard_inode(&inode, Mode::Shared).await?;
                Ok((pick(s.plain_xattrs(&inode).await?, &name), guards))
            });
        }
        s.with_inode(node, |inode| {
            if !self.has_acls() {
                return Answer::unguarded(None);
            }
            if name == acl::ACCESS && s.may_hide_mode(&inode) {
                return s.dispatch("getxattr", node, move |s, inode| async move {
                    Ok((pick(s.hidden_acls(&inode, thread).await?.xattrs(), &name), RequestGuards::none()))
                });
            }
            if let Some((guards, acls)) = s.leasing.try_guard_inode(&inode).zip(s.meta.cached_acls(&inode)) {
                return Answer::now(pick(acls.xattrs(), &name), guards);
            }
            s.dispatch("getxattr", node, |s, inode| async move {
                let (acls, guards) = s.acls(&inode).await?;
                Ok((pick(acls.xattrs(), &name), guards))
            })
        })
    }

    /// Returns the HTTP headers of a file that the caller has opened. Setting
    /// [`efc_backend::HTTP_XATTR`] stores them.
    pub fn http_headers(&self, node: u64) -> Answer<HttpHeaders> {
        self.shared.dispatch("getxattr", node, |s, inode| async move {
            let guards = s.meta.guard_inode(&inode, Mode::Shared).await?;
            if !s.source.shared_listing() {
                return Ok((headers_among(&s.plain_xattrs(&inode).await?), guards));
            }
            // New headers keep the version, so they are only as current as the other attributes.
            let now = inode.current();
            let cache = &s.meta.acls.cache;
            let stamp = guards.freshness.stamp();
            let may_cache = s.writes.tree.is_none() && !guards.is_uncached();
            if may_cache
                && let Some((known, at)) = cache.get::<CachedHeaders>(&now.locator)
                && known.version == now.version
                && at.asked >= now.stamp.asked
            {
                return Ok((known.headers.clone(), guards));
            }
            let headers = s.source.http_headers(&now.node()).await?;
            if may_cache {
                let version = Bytes::copy_from_slice(&now.version);
                cache.insert(&now.locator, CachedHeaders { version, headers: headers.clone() }, stamp);
            }
            Ok((headers, guards))
        })
    }

    /// Returns the names of all extended attributes.
    pub fn xattr_names(&self, node: u64) -> Answer<Vec<Bytes>> {
        self.shared.dispatch("listxattr", node, |s, inode| async move {
            let (acls, guards) = s.acls(&inode).await?;
            let plain = match s.plain_xattrs(&inode).await {
                // Listing needs no permission, but an NFS server may demand it.
                Err(e) if e.is(Kind::PermissionDenied) => Vec::new(),
                plain => plain?,
            };
            Ok((plain.into_iter().chain(acls.xattrs()).map(|(name, _)| name).collect(), guards))
        })
    }

    /// Sets an extended attribute to a value with the flags of `setxattr(2)`, or removes it.
    pub fn set_xattr(&self, by: &Caller, node: u64, name: &[u8], to: Option<(&[u8], i32)>) -> Answer<()> {
        if !if acl::is_acl(name) { self.has_acls() } else { self.shared.source.keeps_xattr(name) } {
            return unsupported();
        }
        let name = Bytes::copy_from_slice(name);
        let to = to.map(|(value, flags)| (Bytes::copy_from_slice(value), flags));
        let thread = by.pid;
        self.shared.change_once(by, "setxattr", (node, b""), move |s, inode, request| async move {
            if let Some(change) = s.as_mode(&inode, thread, &name, to.as_ref().map(|(value, _)| value)).await? {
                return Ok(((), s.edits.set_attr(&inode, thread, change, None, request).await?.1));
            }
            s.edits.ensure_root(&inode).await?;
            let guards = s.meta.guard_change(&inode).await?;
            s.edits.check_object(&inode, false, &guards).await?;
            if s.meta.has_lost_locator(&inode) {
                return gone();
            }
            if acl::is_acl(&name) {
                s.edits.check_owner(&inode, thread, &guards).await?;
            }
            let tree = request.begin(&s.handover, None)?;
            let locator = inode.locator();
            // An unfinished change expires the attributes, and outdates the replies in flight.
            let change = inode.begin_change();
            let sets_mode = name == acl::ACCESS && to.is_some();
            if let Some(mode) =
                inode.attr().mode.filter(|mode| sets_mode && s.kept_bits(&inode, thread) != mode & 0o7000)
            {
                let narrowed = Change { mode: Some(mode & !libc::S_ISGID), ..Change::default() };
                guards.while_valid(tree.set_attr(&locator, &narrowed)).await?;
            }
            let set = match &to {
                Some((value, flags)) => guards.while_valid(tree.set_xattr(&locator, &name, value, *flags)).await,
                None => guards.while_valid(tree.remove_xattr(&locator, &name)).await,
            };
            drop(change);
            s.meta.invalidate(&inode, Outdated::Attributes);
            set.map(|()| ((), guards))
        })
    }
}

impl FsCore {
    /// Returns the bits above the permissions that a node keeps when `thread` gives it an ACL. It
    /// stays set-group-id only for a member of its group or a privileged caller.
    fn kept_bits(&self, inode: &Inode, thread: u32) -> u32 {
        let attr = inode.attr();
        let bits = attr.mode.unwrap_or(0) & 0o7000;
        // An NFS server decides by itself. The bit of a directory runs no program, so a caller
        // that cannot be inspected keeps it.
        let keeps_all = bits & libc::S_ISGID == 0
            || self.source.users().acts_for_callers()
            || thread == 0 && inode.dir.is_some()
            || self.kernel.downstream.set_id_rights(thread, self.meta.ownership.gid(&attr))
                != SetIdRights::Unprivileged;
        if keeps_all { bits } else { bits & !libc::S_ISGID }
    }

    async fn acls(&self, inode: &Arc<Inode>) -> Result<(Acls, RequestGuards)> {
        // An unlinked file may be gone from the origin, and nobody can open it again.
        if inode.is_nameless() {
            return Ok((self.meta.cached_acls(inode).unwrap_or_default(), RequestGuards::none()));
        }
        if self.meta.peek_attr(inode).await?.is_some() {
            return Ok((Acls::default(), RequestGuards::none()));
        }
        let fetch = async {
            let guards = self.meta.guard_inode(inode, Mode::Shared).await?;
            Ok((self.meta.acls_of(inode, &guards).await?, guards))
        };
        // The kernel asks during a permission check, which it repeats after ESTALE.
        fetch.await.or_else(|e: Error| if e.is(Kind::NotFound) { gone() } else { Err(e) })
    }

    /// Returns the extended attributes that are not ACLs.
    async fn plain_xattrs(&self, inode: &Arc<Inode>) -> Result<Vec<(Bytes, Bytes)>> {
        // On a strict mount, the caller's guard has refreshed the inode. A second guard could wait
        // for a recall that waits for the first.
        let is_outdated = self.leasing.strict.is_none() && self.namespace.follows() && !inode.is_fresh();
        if is_outdated && self.source.shared_listing() {
            self.meta.getattr(inode).await?;
        }
        let node = inode.current().node();
        if !self.source.keeps_xattr(b"user.") || !self.meta.may_have_xattrs(&node) || self.meta.has_lost_locator(inode)
        {
            return Ok(Vec::new());
        }
        let all = self.source.xattrs(&node.locator).await?;
        Ok(all.into_iter().filter(|(name, _)| !acl::is_acl(name)).collect())
    }

    /// Returns the change of mode that does the same as giving the ACL `name` a `value`, if there
    /// is one. `cp -p` sets every mode in this way.
    async fn as_mode(
        &self,
        inode: &Arc<Inode>,
        thread: u32,
        name: &[u8],
        value: Option<&Bytes>,
    ) -> Result<Option<Change>> {
        if !acl::is_acl(name) {
            return Ok(None);
        }
        let new = value.map(|value| Acl::decode(value)).transpose()?;
        let old = self.acls(inode).await?.0;
        let special = self.kept_bits(inode, thread);
        Ok(match new {
            _ if pick(old.xattrs(), name).is_some() => None,
            None => Some(Change::default()),
            Some(acl) => (name == acl::ACCESS && acl.is_minimal())
                .then(|| Change { mode: Some(special | acl.mode()), ..Change::default() }),
        })
    }
}
