//! Checks permissions for a front end that has no kernel, such as a gateway.
//!
//! The workers and a snapshot's index answer without regard to users, and a bucket knows none. Such
//! a front end therefore asks here wherever a kernel would check, and gets what a mount would give
//! to the user of this process.

use super::Vfs;
use super::leases::freshness::RequestGuards;
use efc_backend::Right;
use efc_common::acl::{self, Acl, Whom};
use efc_common::user::User;
use efc_common::{Error, Kind, Result};

fn refusal(what: &str) -> Error {
    Error::new(Kind::PermissionDenied, format!("user {} may not {what}", User::own().uid))
}

/// Returns whether `acl` gives all the `bits` to a user who is not the owner (see acl(5)).
fn grants(acl: &Acl, group: u32, user: &User, bits: u32) -> bool {
    let is_member = |gid| user.gid == gid || user.groups.contains(&gid);
    let is_enough = |given: u32| given & acl.bits(Whom::Mask).unwrap_or(7) & bits == bits;
    let of_groups = Vec::from_iter(acl.rules().iter().filter_map(|&(whom, given)| match whom {
        Whom::OwningGroup => is_member(group).then_some(given),
        Whom::Group(gid) => is_member(gid).then_some(given),
        _ => None,
    }));
    match acl.bits(Whom::User(user.uid)) {
        Some(given) => is_enough(given),
        None if of_groups.is_empty() => acl.mode() & bits == bits,
        None => of_groups.into_iter().any(is_enough),
    }
}

/// The permissions of this process's user.
impl Vfs {
    /// Checks that the user has a right to `node`.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`], or the origin's error.
    pub async fn permit(&self, node: u64, right: Right) -> Result<()> {
        let s = &self.shared;
        let by_mode = s.source.users().ignores_modes() || self.mode_grants(node, User::own(), right).await?;
        // An open asks the origin by itself, and a change goes there.
        if by_mode && (right != Right::Search || !s.source.users().needs_check(&*s.inode(node)?, right)) {
            return Ok(());
        }
        let asking = s.dispatch("access", node, move |s, inode| async move {
            let users = s.source.users();
            let now = inode.current();
            let is_allowed = if by_mode { users.allows(&now, right).await } else { users.overrules(&now, right).await };
            Ok((is_allowed?, RequestGuards::none()))
        });
        match right {
            _ if asking.await? => Ok(()),
            Right::Read => Err(refusal("read this path")),
            Right::Write => Err(refusal("change this path")),
            Right::Search => Err(refusal("enter a directory of this path")),
        }
    }

    /// Checks that the user may remove, rename or replace the entry `node` of `dir`.
    ///
    /// # Errors
    /// See [`Vfs::permit`].
    pub async fn permit_removal(&self, dir: u64, node: u64) -> Result<()> {
        self.permit(dir, Right::Write).await?;
        if self.acts_as_owner(dir).await? || self.getattr(dir).await?.attr.mode & libc::S_ISVTX == 0 {
            return Ok(());
        }
        self.permit_owner(node).await
    }

    /// Checks that the user may set the mode and the times of `node`.
    ///
    /// # Errors
    /// See [`Vfs::permit`].
    pub async fn permit_owner(&self, node: u64) -> Result<()> {
        if self.acts_as_owner(node).await? { Ok(()) } else { Err(refusal("change another user's file")) }
    }

    /// Only an NFS server knows to whom it maps the user, and it checks each change.
    async fn acts_as_owner(&self, node: u64) -> Result<bool> {
        let users = self.shared.source.users();
        Ok(users.ignores_modes() || users.has_server() || self.getattr(node).await?.attr.uid == User::own().uid)
    }

    /// Returns whether the mode and the ACL of `node` give `user` a right.
    pub(super) async fn mode_grants(&self, node: u64, user: &User, right: Right) -> Result<bool> {
        let attr = self.getattr(node).await?.attr;
        let bits = match right {
            Right::Read => 4,
            Right::Write => 2,
            Right::Search => 1,
        };
        if attr.uid == user.uid {
            return Ok(attr.mode >> 6 & bits != 0);
        }
        // Linux ignores a list whose mask is empty.
        let stored = if attr.mode & 0o070 == 0 { None } else { self.xattr(node, acl::ACCESS).await? };
        let acl = stored.map_or_else(|| Ok(Acl::of_mode(attr.mode)), |value| Acl::decode(&value))?;
        Ok(grants(&acl, attr.gid, user, bits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_entries_decide() {
        let named = [(Whom::User(1), 0), (Whom::User(2), 6), (Whom::Group(8), 6), (Whom::Mask, 4)];
        let acl = Acl::new([Acl::of_mode(0o606).rules(), &named].concat()).expect("a list");
        let rights = |uid, groups: &[u32]| {
            [4, 2].map(|bits| grants(&acl, 7, &User { uid, gid: 100, groups: groups.into() }, bits))
        };
        assert_eq!([rights(1, &[8]), rights(3, &[7])], [[false, false]; 2]);
        assert_eq!([rights(2, &[]), rights(3, &[7, 8])], [[true, false]; 2]);
        assert_eq!(rights(3, &[]), [true, true]);
    }
}
