//! Acquires the leases for an inode or a lookup.
//!
//! Current attributes and the right lease depend on each other. A file's name and link count decide
//! which lease covers it, and only that lease makes them reliable.

use super::Metadata;
use crate::errors::unless_gone;
use crate::inodes::{Dentry, Inode, ROOT_ID};
use crate::ops::leases::freshness::{LeaseContext, LeaseTarget, Needs, RequestGuards};
use crate::validity::Freshness;
use bytes::Bytes;
use efc_common::lease::{FileKey, LeaseSpec, Mode};
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

/// The maximum number of attempts to acquire a request's leases. A new link or a rename during the
/// wait can change which leases are needed.
const ATTEMPTS: usize = 16;

impl Metadata {
    /// Acquires the lease guards for changing an inode, and verifies its name if necessary.
    pub(crate) async fn guard_change(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        self.guard_inode(inode, Mode::Exclusive).await
    }

    /// Acquires the guards for a lookup.
    pub(crate) async fn guard_lookup(&self, dir: &Inode, name: &Bytes) -> Result<RequestGuards> {
        let needs = |b: &LeaseContext| {
            let names = LeaseSpec::read(b.dir(&self.namespace, dir)?);
            Ok(std::iter::once(names).chain(self.leasing.version_lease(b, dir, name)?).collect())
        };
        self.acquire(&[], &needs).await
    }

    /// Acquires guards for the leases that `needs` returns, and retries if that set changes during
    /// the wait. `changed` lists the files that the request will change. They are refreshed if
    /// necessary, because their names and link counts determine which leases are needed.
    pub(crate) async fn acquire(&self, changed: &[Arc<Inode>], needs: &Needs<'_>) -> Result<RequestGuards> {
        let Some(leasing) = &self.leasing.strict else {
            return Ok(self.leasing.ttl_with_open_leases(|b| needs(b).unwrap_or_default()).await);
        };
        for _ in 0..ATTEMPTS {
            let wants = needs(leasing)?;
            let guards = match self.writes.tree {
                Some(_) => leasing.after_cleanup(|| self.leasing.wait_for_leases(leasing, wants.clone())).await?,
                // The cleanup of a read-only mount expires names, which waits for their lookups.
                None => self.leasing.wait_for_leases(leasing, wants.clone()).await?,
            };
            for inode in changed.iter().filter(|i| self.leasing.needs_name_check(i)) {
                unless_gone(self.refresh(inode, guards.freshness).await)?;
            }
            if needs(leasing)? == wants {
                return Ok(guards);
            }
            for inode in changed {
                inode.invalidate();
            }
        }
        Err(Error::new(Kind::Unavailable, "cannot acquire a lease because the file keeps being moved"))
    }

    /// Acquires the guards for reading a directory's names.
    pub(crate) async fn guard_names(&self, dir: &Inode) -> Result<RequestGuards> {
        self.acquire(&[], &|b| Ok(vec![LeaseSpec::read(b.dir(&self.namespace, dir)?)])).await
    }

    /// Acquires the guards for reading or changing an inode. With leases, a read also refreshes
    /// stale attributes, whereas a change only verifies the file's name.
    pub(crate) async fn guard_inode(&self, inode: &Arc<Inode>, mode: Mode) -> Result<RequestGuards> {
        self.guard_inode_with(inode, mode, |_| None).await
    }

    /// Acquires the guards for reading an inode, for a request that holds no locked page.
    pub(crate) async fn guard_without_pages(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        match self.leasing.strict.as_ref().filter(|_| inode.dir.is_none()) {
            Some(leasing) => leasing.after_cleanup(|| self.guard_inode(inode, Mode::Shared)).await,
            None => self.guard_inode(inode, Mode::Shared).await,
        }
    }

    /// Acquires the guards for reading an inode, together with its open lease.
    pub(crate) async fn guard_open(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        self.guard_inode_with(inode, Mode::Shared, |b| b.open_lease(&self.namespace, inode)).await
    }

    /// Like [`Metadata::guard_open`], for whatever file has the name `at`.
    pub(crate) async fn guard_open_at(&self, at: &Dentry) -> Result<RequestGuards> {
        let open = |b: &LeaseContext| b.open_lease_at(&self.namespace, &at.parent, &at.name);
        let Some(leasing) = &self.leasing.strict else {
            return Ok(self.leasing.ttl_with_open_leases(|b| Vec::from_iter(open(b))).await);
        };
        let file = LeaseSpec::read_file(leasing.dir(&self.namespace, &at.parent)?, FileKey::new(at.name.clone())?);
        self.leasing.wait_with_open_lease(leasing, Some(file), open(leasing)).await
    }

    async fn guard_inode_with(
        &self,
        inode: &Arc<Inode>,
        mode: Mode,
        more: impl Fn(&LeaseContext) -> Option<LeaseSpec>,
    ) -> Result<RequestGuards> {
        let leasing = match &self.leasing.strict {
            Some(leasing) if !self.leasing.is_version(inode) => leasing,
            _ => return Ok(self.leasing.ttl_with_open_leases(|b| more(b).into_iter().collect()).await),
        };
        let fresh = |freshness: Freshness| !freshness.ttl.is_zero() && inode.is_fresh();
        for _ in 0..ATTEMPTS {
            let target = leasing.target(&self.namespace, inode)?;
            let place = leasing.scope_of_lost(inode);
            let want = target.spec(mode).or(place.clone().map(|scope| LeaseSpec { scope, mode }));
            let mut guards = self.leasing.wait_with_open_lease(leasing, want, more(leasing)).await?;
            if matches!(target, LeaseTarget::Lost | LeaseTarget::Nameless)
                && Box::pin(self.follow_nameless(leasing, inode, mode, guards.freshness)).await?
            {
                continue;
            }
            if target == LeaseTarget::Lost {
                // Only a lookup could confirm the place, so each request fetches the attributes.
                // The pages stay until a recall or a new version drops them.
                guards.freshness = Freshness::NONE;
            }
            // Whoever has removed the name may not have known of a hidden link and its lease.
            if let (LeaseTarget::Key(_), Some(open)) = (&target, more(leasing))
                && leasing.leases.try_guard_since(&open, inode.current().stamp.grants).is_none()
            {
                inode.invalidate();
            }
            self.leasing.confirm_attributes(inode);
            let needs_refresh = match mode {
                // GETATTR renews these, in a way that outlasts an outage of the store.
                _ if inode.id == ROOT_ID && !self.namespace.follows() && self.source.shared_listing() => false,
                Mode::Shared => !fresh(guards.freshness),
                Mode::Exclusive => {
                    self.leasing.needs_name_check(inode)
                        && matches!(target, LeaseTarget::Key(_) | LeaseTarget::InDir(..))
                }
            };
            if needs_refresh {
                self.refresh(inode, guards.freshness).await?;
            }
            if leasing.target(&self.namespace, inode)? == target && leasing.scope_of_lost(inode) == place {
                return Ok(guards);
            }
            // The former lease does not vouch for what has just been fetched.
            inode.invalidate();
        }
        Err(Error::new(Kind::Unavailable, "cannot acquire a lease because the file keeps being moved")
            .with("path", inode.path()))
    }
}
