//! Implements `efc refresh`, and applies change hints from object stores.
//!
//! `efc refresh PATH` invalidates the cached metadata at and below a path. Changes at the origin
//! then become visible before the `ttl` expires. A hint is a notice that some objects have changed,
//! and has the same effect on their paths.

use super::recall::Recalls;
use crate::Notification;
use crate::inodes::{Inode, ROOT_ID};
use crate::ops::Vfs;
use crate::ops::data::pages::attributes_of;
use crate::ops::meta::FALLBACK_NAME_TTL;
use crate::ops::meta::invalidate::Outdated;
use crate::validity::Stamp;
use bytes::Bytes;
use efc_common::hint::Hint;
use efc_common::node::Attr;
use efc_common::{Error, Kind, Result};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info};

/// How long to wait for the kernel to process one invalidation.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);

impl Vfs {
    /// Invalidates the metadata at and below `path`, which is relative to the source's root.
    /// Returns the number of affected inodes.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the path contains `.` or `..`, and [`Kind::Timeout`] if the
    /// kernel does not invalidate its cache in time.
    pub async fn forget_below(&self, path: &[u8]) -> Result<usize> {
        if let Some(volumes) = &self.shared.quota.volumes {
            // A refresh also runs just before a subdirectory is bind-mounted. That directory may be
            // a new volume, so reload the quotas in time for its first write.
            volumes.refresh().await;
        }
        self.shared.recalls.forget_below(path).await
    }
}

impl Recalls {
    /// Invalidates, in one batch, the paths that an object store reports as changed.
    pub(crate) async fn apply_hints(&self, hints: Vec<Hint>) {
        let Some(bucket) = self.leasing.strict.as_ref().and_then(|b| b.bucket.as_deref()) else { return };
        let root = self.namespace.root().locator();
        let ours = hints.iter().filter(|h| h.bucket == bucket).flat_map(|h| &h.keys);
        self.forget_paths(Vec::from_iter(ours.filter_map(|key| key.strip_prefix(&root[..])))).await;
    }

    /// Invalidates the metadata at and below each of the `paths`, which others have changed.
    pub(super) async fn forget_paths(&self, paths: Vec<&[u8]>) {
        let mut nodes = HashMap::new();
        for path in paths {
            let found = self.mark_listings_stale(path);
            nodes.extend(found.into_iter().flatten().map(|node| (node.id, node)));
        }
        debug!(nodes = nodes.len(), "others have reported changes");
        if !nodes.is_empty()
            && let Err(e) = self.invalidate_inodes(nodes.into_values().collect()).await
        {
            info!(error = %e, "cannot invalidate the kernel's cache; it may be stale until its TTL expires");
        }
    }

    pub(crate) async fn forget_below(&self, path: &[u8]) -> Result<usize> {
        self.invalidate_inodes(self.mark_listings_stale(path)?).await
    }

    /// Marks the listings of `path`, its parent and all directories below `path` as stale. Returns
    /// the affected inodes.
    fn mark_listings_stale(&self, path: &[u8]) -> Result<Vec<Arc<Inode>>> {
        let namespace = &self.namespace;
        let meta = &self.meta;
        let names = || path.split(|b| *b == b'/').filter(|n| !n.is_empty());
        if names().any(|name| matches!(name, b"." | b"..")) {
            return Err(Error::new(Kind::Invalid, "the path to refresh must not contain `.` or `..`"));
        }
        let mut at = namespace.root();
        // This comes first, so that no request that counts as current can use the old attributes.
        if let Some(overlay) = &self.writes.overlay {
            let path = names().collect::<Vec<_>>().join(&b'/');
            overlay.forget_attributes_below(&[&at.locator()[..], &path].concat().into());
        }
        for name in names() {
            if namespace.child(&at, name).is_none() {
                // Workers may have listings below the name, so the mark includes descendants.
                meta.invalidate(&at, Outdated::Location { below: true });
            }
            // Look again, because a lookup may have finished just before the marks were set.
            match namespace.child(&at, name) {
                Some(child) => at = child,
                None => return Ok(vec![at]),
            }
        }
        meta.invalidate(&at, Outdated::Location { below: true });
        let parents: Vec<_> = at.dentries().into_iter().map(|d| d.parent).collect();
        for parent in &parents {
            meta.invalidate(parent, Outdated::Location { below: false });
        }
        // A lookup may also have given the name another inode.
        let newer = at.dentry().and_then(|d| namespace.child(&d.parent, &d.name)).filter(|i| i.id != at.id);
        let below = |top| namespace.descend(&top, |inode| meta.invalidate(inode, Outdated::Replies));
        Ok([at].into_iter().chain(newer).flat_map(below).chain(parents).collect())
    }

    async fn invalidate_inodes(&self, nodes: Vec<Arc<Inode>>) -> Result<usize> {
        // The names share one buffer. Separate ones would leave a hole beside each inode's memory.
        let mut names = Vec::new();
        let mut text = Vec::new();
        for node in &nodes {
            let absent = node.dir.iter().flat_map(|dir| dir.absent()).map(|name| (node.id, name));
            for (parent, name) in node.dentries().into_iter().map(|d| (d.parent.id, d.name)).chain(absent) {
                names.push((parent, name.len()));
                text.extend_from_slice(&name);
            }
            self.meta.invalidate(node, Outdated::Names);
            if self.namespace.follows() || node.dir.is_none() || self.meta.bucket_dir(node).is_none() {
                self.meta.invalidate(node, Outdated::Attributes);
            } else if node.id == ROOT_ID && self.meta.bucket_dir(node).is_some() {
                // No lookup ever renews the attributes of the root.
                node.set_attr(Attr { partial: true, ..node.attr() }, Stamp::now(Duration::ZERO));
            }
        }
        if let Some(notifier) = self.kernel.notifier() {
            if self.kernel.can_expire_names() {
                // The root stands for the directories in which a predecessor has renewed names.
                let parents = names.iter().map(|(parent, _)| *parent).chain([ROOT_ID]);
                let renewing = parents.filter_map(|id| Some(self.namespace.get(id)?.dir.as_ref()?.renewing()));
                tokio::time::sleep(renewing.max().unwrap_or_default()).await;
                let mut text = Bytes::from(text);
                for (parent, length) in names {
                    let name = text.split_to(length);
                    notifier.notify(Notification::ExpireEntry { parent, name }, KERNEL_TIMEOUT).await?;
                }
            } else if self.leasing.strict.is_none() || !self.namespace.follows() {
                tokio::time::sleep(FALLBACK_NAME_TTL).await;
            } else {
                self.meta.await_lent_names(&nodes).await;
            }
            for node in &nodes {
                // Invalidate only the attributes. The pages are invalidated later if the version
                // has changed.
                self.kernel.send(node, attributes_of(node), KERNEL_TIMEOUT).await?;
            }
        }
        Ok(nodes.len())
    }
}
