//! Serves the requests of administrators.

use super::{Service, file_version};
use crate::reply::Replier;
use crate::source::AttachedSource;
use crate::store::{Tier, blocking};
use efc_common::Result;
use efc_common::policy::PinMark;
use efc_proto::data::{self, manage::Action};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Service {
    /// Serves `Manage`. `mark` is for a pin that names none.
    pub(crate) async fn manage(
        &self,
        to: &Replier,
        source: Arc<AttachedSource>,
        mark: PinMark,
        m: data::Manage,
    ) -> Result<()> {
        let file = file_version(source, &m.locator, &m.version, m.size)?;
        let action = m.action();
        let mark = m.pin.map_or(mark, PinMark::from);
        match action {
            Action::Open => return self.open_backing(to, &file).await,
            Action::Assemble => self.assemble_now(file.content, file.size).await?,
            _ => {}
        }
        let store = self.store.clone();
        let backing = self.backing_state(file.content, file.size);
        let history = self.fetcher.flights().fetched.clone();
        let spares_managed = m.pin.is_some();
        let sum = blocking(move || {
            let mut sum = data::Managed { backing: backing.into(), ..Default::default() };
            for info in store.content_segments(file.content, file.size) {
                let key = file.key(info.index);
                let there = match action {
                    // The first removal takes all of a backing file.
                    Action::Evict => {
                        history.mark_removed(&key);
                        store.remove(&key);
                        !info.is_copy
                    }
                    _ if info.is_copy => false,
                    Action::Stat | Action::Open | Action::Assemble => true,
                    Action::Pin => store.pin(&key, Some(mark)),
                    Action::Unpin if spares_managed && info.is_managed => false,
                    Action::Unpin => store.pin(&key, None),
                };
                if there {
                    sum.segments += 1;
                    sum.bytes += info.len as u64;
                    let pinned = action == Action::Pin || (action == Action::Stat && info.pinned);
                    sum.pinned_bytes += if pinned { info.len as u64 } else { 0 };
                }
            }
            sum
        });
        let sum = sum.await?;
        if matches!(action, Action::Evict | Action::Unpin) && sum.segments > 0 {
            self.removals.fetch_add(1, Relaxed);
        }
        to.message(sum).await
    }

    /// Unpins what the pin of `mark` holds, unless its round has marked it.
    pub(crate) async fn release(&self, mark: PinMark) -> Result<()> {
        let store = self.store.clone();
        blocking(move || store.release_pins(|held| held.tag == mark.tag && held.round != mark.round)).await.map(drop)
    }

    pub(crate) async fn evict_all(&self) {
        let store = self.store.clone();
        self.listings.clear();
        let history = self.fetcher.flights().fetched.clone();
        let evict = move || {
            history.mark_all_removed();
            store.evict_all()
        };
        if let Err(e) = blocking(evict).await {
            tracing::error!(error = %e, "evicting the cache failed");
        }
        self.removals.fetch_add(1, Relaxed);
    }

    pub(crate) async fn resize(&self, r: data::Resize) -> Result<()> {
        let store = self.store.clone();
        let given = |bytes| (bytes > 0).then_some(bytes);
        blocking(move || store.resize(given(r.memory_bytes), given(r.disk_bytes))).await?
    }

    pub(crate) async fn cache_stats(&self) -> data::CacheStats {
        let store = self.store.clone();
        let stats = blocking(move || store.stats()).await.unwrap_or_default();
        let has_disk = stats.tiers.iter().any(|t| t.tier != Tier::Memory);
        let mut share_bytes = HashMap::new();
        for (name, bytes) in
            stats.tiers.iter().filter(|t| !has_disk || t.tier != Tier::Memory).flat_map(|t| &t.share_bytes)
        {
            *share_bytes.entry(name.clone()).or_default() += bytes;
        }
        let tiers = stats.tiers.into_iter().map(|t| data::TierStats {
            name: t.name,
            capacity: t.capacity_bytes,
            used: t.used_bytes,
            segments: t.segments,
            pinned: t.pinned_bytes,
            ejected: t.ejected,
            copies: t.copy_bytes,
            lacking: t.lacking_bytes,
        });
        let [served_memory_bytes, served_disk_bytes, served_origin_bytes] = self.served.bytes();
        data::CacheStats {
            tiers: tiers.collect(),
            served_memory_bytes,
            served_disk_bytes,
            served_origin_bytes,
            hits: stats.hits,
            misses: stats.misses,
            origin_requests: self.fetcher.origins.requests.load(Relaxed) + self.listings.requests.load(Relaxed),
            corrupt: stats.corrupt,
            evictions: stats.evictions,
            origin_bytes: Some(self.fetcher.origins.bytes.load(Relaxed)),
            prefetch: Some(self.prefetches.stats()),
            share_bytes,
            bandwidth: self.shares.bandwidth(),
        }
    }
}
