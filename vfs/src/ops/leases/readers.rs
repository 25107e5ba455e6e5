//! The rules by which leases cost a read-only mount no more requests than a TTL (decision 0064).
//!
//! - A grant says for how long its scope has been quiet. A lease therefore vouches for facts that
//!   are older than itself, such as a listing that the workers have fetched for another mount.
//! - The kernel caches names, so a recall has to expire them (see `inodes/known.rs`).
//! - A lease is given up only after all that it covers has expired, which then takes no work.
//! - While the masters are away, the mount caches by its TTL.

use super::freshness::{LeaseContext, Leasing, RequestGuards};
use super::recall::{Invalidations, Recalls};
use crate::inodes::{Inode, REPLY_DELAY_MAX};
use crate::lease::TableConfig;
use crate::ops::meta::invalidate::Outdated;
use crate::validity::{Freshness, Stamp};
use efc_common::lease::{LeaseSpec, Mode, Scope};
use efc_common::node::FileKind;
use futures::future::join_all;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// As many as the leader lets a session keep.
const LEASES_MAX: usize = 100_000;
/// The most objects whose identity a recall asks for. Each costs one request, and only once.
const IDENTIFIED_MAX: usize = 16;

/// Returns the settings of the lease table for a read-only mount with this `ttl`. Warm reads never
/// reach the mount, so a lease that seems idle is in use for as long as the kernel may cache.
pub(crate) fn table_config(ttl: Duration) -> TableConfig {
    let usual = TableConfig::default();
    TableConfig { idle: usual.idle.max(ttl + 2 * REPLY_DELAY_MAX), leases_max: LEASES_MAX, ..usual }
}

impl Leasing {
    /// Returns the leases, if the mount is read-only and has any.
    pub(crate) fn of_reader(&self) -> Option<&LeaseContext> {
        self.strict.as_ref().filter(|_| !self.namespace.follows())
    }

    /// Returns guards that allow caching for the TTL, if the mount is doing without the masters.
    pub(crate) fn fallback(&self) -> Option<RequestGuards> {
        let falls_back = self.strict.as_ref().is_some_and(|b| b.outlasts_masters && b.leases.falls_back());
        falls_back.then(|| self.ttl_only())
    }

    /// Returns the rule for listing the directory at `locator`, under guards with this `freshness`.
    /// A read-only mount takes any listing from a worker for which its lease vouches.
    pub(crate) fn for_listing(&self, locator: &[u8], freshness: Freshness) -> Freshness {
        let Some(leasing) = self.of_reader().filter(|_| !freshness.ttl.is_zero()) else { return freshness };
        match leasing.key_of(locator).ok().and_then(|key| leasing.leases.try_guard(&LeaseSpec::read(key))) {
            Some(guard) => Freshness { max_age: freshness.ttl.min(guard.floor().age()), ..freshness },
            None => self.fallback().map_or(Freshness::NONE, |guards| guards.freshness),
        }
    }

    /// Returns whether the lease of the directory at `locator` vouches for a listing.
    pub(crate) fn vouches_for_listing(&self, locator: &[u8], stamp: Stamp) -> bool {
        let Some(leasing) = &self.strict else { return true };
        leasing.key_of(locator).is_ok_and(|key| self.try_guard_fact(leasing, &LeaseSpec::read(key), stamp).is_some())
    }

    /// Makes an inode's attributes valid if they have only lacked a lease, and the one that the
    /// caller holds vouches for them. That saves a request for each directory and each hard link.
    pub(crate) fn confirm_attributes(&self, inode: &Inode) {
        let Some(leasing) = self.of_reader().filter(|_| !inode.is_fresh()) else { return };
        let now = inode.current();
        let stamp = self.usual.stamp().with_asked(now.stamp.asked);
        if !stamp.is_fresh() || !self.namespace.has_name(inode) || inode.is_outdated(stamp) {
            return;
        }
        let Ok(Some(want)) = leasing.target(&self.namespace, inode).map(|target| target.spec(Mode::Shared)) else {
            return;
        };
        if let Some(_guards) = self.try_guard_fact(leasing, &want, stamp) {
            inode.renew(&now.version, now.attr.clone(), stamp);
            inode.set_name_verified(true);
        }
    }
}

impl Recalls {
    /// Invalidates what a read-only mount and its kernel have cached under `scope`.
    pub(super) async fn invalidate_for_reader(&self, leasing: &LeaseContext, scope: &Scope) {
        if leasing.leases.unused_for(scope.dir()) > self.leasing.usual.ttl + REPLY_DELAY_MAX {
            return;
        }
        let inodes = self.nodes_in(leasing, scope);
        self.identify_latest(&inodes).await;
        let mut invalidations = Invalidations::default();
        let mut renewing = Duration::ZERO;
        for owner in leasing.nodes(&self.namespace, scope.dir()) {
            renewing = renewing.max(self.collect_names(&owner, scope, &mut invalidations));
        }
        for inode in inodes {
            let was_valid = inode.is_name_verified() || inode.is_fresh();
            self.meta.acls.invalidate(&inode);
            inode.invalidate();
            // The inode stands for one version, so its pages stay valid.
            invalidations.attributes.extend(was_valid.then_some(inode));
        }
        tokio::time::sleep(renewing).await;
        self.invalidate_in_kernel(invalidations).await;
    }

    /// Learns the identities of the objects that have changed last, so that readers can follow
    /// further changes. The writer is still waiting, and afterwards no recall will come first.
    async fn identify_latest(&self, inodes: &[Arc<Inode>]) {
        if self.versions.objects.is_none() {
            return;
        }
        let may_be_open =
            |inode: &&Arc<Inode>| inode.kind == FileKind::File && (inode.is_name_verified() || inode.is_fresh());
        let mut files = Vec::from_iter(inodes.iter().filter(may_be_open));
        files.sort_by_cached_key(|file| Reverse(file.attr().mtime));
        join_all(files.into_iter().take(IDENTIFIED_MAX).map(|file| self.versions.identify_soon(file))).await;
    }

    /// Collects the names that the kernel may have cached under `scope`, whose key belongs to
    /// `owner`. Returns how long their expiry must wait.
    fn collect_names(&self, owner: &Arc<Inode>, scope: &Scope, invalidations: &mut Invalidations) -> Duration {
        let names = &mut invalidations.names;
        let Some(dir) = &owner.dir else {
            // A file with several links has a key of its own, and each of its names rests on that.
            let dentries = owner.dentries();
            names.extend(dentries.iter().map(|at| (at.parent.id, at.name.clone())));
            return dentries
                .iter()
                .filter_map(|at| Some(at.parent.dir.as_ref()?.begin_recall()))
                .max()
                .unwrap_or_default();
        };
        let can_expire = self.kernel.can_expire_names_in(owner);
        if let Scope::File(_, file) = scope {
            names.extend(can_expire.then(|| (owner.id, file.as_bytes().clone())));
            // Only a known name can have been renewed.
            let is_harmless = can_expire && self.namespace.child(owner, file.as_bytes()).is_none();
            return if is_harmless { Duration::ZERO } else { dir.begin_recall() };
        }
        if can_expire {
            // An earlier recall has expired the others, which matters in a large, busy directory.
            let may_be_cached = |child: &Inode| child.dir.is_some() || child.is_name_verified() || child.is_stale();
            names.extend(self.namespace.names(owner, may_be_cached).into_iter().map(|name| (owner.id, name)));
        }
        // Listings that were fetched ahead stay, because each needs a lease that vouches for it.
        dir.changed();
        dir.forget_names();
        self.meta.directories.evict(owner);
        dir.begin_recall()
    }

    /// Outdates the requests that are running without leases, and waits until the kernel has
    /// applied the names that it has got so far.
    pub(super) async fn settle_reader(&self) {
        if self.leasing.of_reader().is_none() {
            return;
        }
        let root = self.namespace.root();
        self.meta.invalidate(&root, Outdated::Location { below: true });
        let all = self.namespace.descend(&root, |inode| self.meta.invalidate(inode, Outdated::Replies));
        let renewing = all.iter().filter_map(|inode| Some(inode.dir.as_ref()?.renewing())).max();
        if self.kernel.notifier().is_some() {
            tokio::time::sleep(renewing.unwrap_or_default()).await;
        }
    }
}
