//! Fetches dataset information from the masters.
//!
//! A tenant is a client whose certificate only gives access to named datasets. To authorize
//! tenants and to lend its credentials, a worker needs each dataset's sources. It also needs
//! each dataset's secret, to encrypt cached data on disk. Finally, it follows the list of datasets
//! to free the data of those that are deleted.

use crate::service::Service;
use crate::store::{InsertOptions, Store};
use efc_client::master::MasterClient;
use efc_common::access::Access;
use efc_common::policy::{CachePolicy, PinMark};
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::DatasetRef;
use efc_proto::convert::cache_policy;
use efc_proto::data::Attach;
use efc_trust::Peer;
use efc_trust::at_rest::Secret;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a dataset is cached before it is fetched again.
const AGE_MAX: Duration = Duration::from_secs(10);
/// The timeout for requests to the masters. It must be shorter than the one second that a client
/// waits when it attaches (opens) a source on this worker.
const MASTER_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout for listing the datasets. It is short, because the next heartbeat waits for it.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of cached datasets.
const DATASETS_MAX: usize = 10_000;

/// Returns the sources that the worker's operator has configured outside the masters, as in a Fluid
/// dataset. The worker reads them with its own credentials for any client.
#[derive(Clone)]
pub struct ConfiguredSources(pub Arc<dyn Fn() -> Vec<SourceSpec> + Send + Sync>);

impl std::fmt::Debug for ConfiguredSources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ConfiguredSources")
    }
}

/// The caching options and the sources of one dataset.
#[derive(Default)]
struct DatasetSources {
    keep: InsertOptions,
    sources: Access,
    revision: u64,
}

/// Returns the terms on which data is stored under a dataset's policy.
pub(crate) fn keep_of(cache: CachePolicy) -> InsertOptions {
    let mark = if cache.pin { PinMark::of_dataset(cache.dataset) } else { PinMark::default() };
    InsertOptions { ttl: cache.ttl, pinned: cache.pin, mark, dataset: cache.dataset, ..Default::default() }
}

/// A worker's cache of dataset information.
pub(crate) struct Datasets {
    master: Option<MasterClient>,
    configured: Option<ConfiguredSources>,
    /// The last known sources of each dataset, and when they were fetched.
    known: Mutex<HashMap<DatasetRef, (Instant, Arc<DatasetSources>)>>,
    /// The masters' count of dataset creations and deletions when the secrets were last fetched. It
    /// is `None` before the first fetch.
    seen: tokio::sync::Mutex<Option<u64>>,
    /// The cluster's id and the same count when the list of datasets was last fetched.
    listed: tokio::sync::Mutex<Option<(String, u64)>>,
    /// The pins in that list.
    pin_tags: Mutex<HashSet<u32>>,
}

impl Datasets {
    pub(crate) fn new(master: Option<MasterClient>, configured: Option<ConfiguredSources>) -> Datasets {
        Datasets {
            master,
            configured,
            known: Mutex::default(),
            seen: Default::default(),
            listed: Default::default(),
            pin_tags: Mutex::default(),
        }
    }

    /// Returns the source and caching options for a tenant whose `request` names `source`.
    ///
    /// Both come from one of the tenant's datasets that contain the source, preferably the named
    /// one. A tenant that chose for itself could pin the whole cache. It could also encrypt its
    /// data with another dataset's secret, so that the data outlives the tenant's own dataset.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if none of the tenant's datasets contains the source, or
    /// the error of the request to the masters.
    pub(crate) async fn of_tenant(
        &self,
        peer: &Peer,
        source: &SourceSpec,
        request: &Attach,
    ) -> Result<(SourceSpec, InsertOptions)> {
        let owned = try_join_all(peer.datasets.iter().map(|p| self.content(&p.dataset, 0, request))).await?;
        let matching = owned.iter().filter_map(|d| Some((d.sources.find(source)?.clone(), d.keep)));
        matching.max_by_key(|(_, keep)| keep.dataset == request.dataset).ok_or_else(|| {
            let text = format!("{} is in none of the datasets that this certificate gives access to", source.url());
            Error::new(Kind::PermissionDenied, text).with("peer", peer)
        })
    }

    /// Returns the definition of `source` in the dataset that `request` names. Returns `None` if
    /// there is none, or if the masters cannot tell.
    pub(crate) async fn source_by_id(&self, request: &Attach, source: &SourceSpec) -> Option<SourceSpec> {
        if request.dataset == 0 {
            return None;
        }
        self.content("", request.dataset, request).await.ok()?.sources.find(source).cloned()
    }

    /// Returns the revision that [`Datasets::source_by_id`] has last found.
    pub(crate) fn revision_of(&self, id: u64) -> u64 {
        self.known.lock().get(&DatasetRef { id, ..Default::default() }).map_or(0, |(_, content)| content.revision)
    }

    /// Returns whether the worker's own configuration contains this source, at any rate limit.
    pub(crate) fn is_configured(&self, source: &SourceSpec) -> bool {
        let wanted = source.clone().without_rates();
        let mut all = self.configured.iter().flat_map(|configured| (configured.0)());
        all.any(|configured| configured.without_rates() == wanted)
    }

    /// Fetches the secrets of all datasets and passes them to the store. Cached data of deleted
    /// datasets is then removed in the background.
    ///
    /// `is_due` receives [`Datasets::seen`] and decides whether a fetch is needed.
    ///
    /// # Errors
    /// Fails if the request to the masters fails. The store then keeps its current secrets.
    pub(crate) async fn refresh_secrets(
        &self,
        store: &Arc<Store>,
        is_due: impl FnOnce(Option<u64>) -> bool + Send,
    ) -> Result<()> {
        let Some(master) = &self.master else { return Ok(()) };
        if !store.encrypts() {
            return Ok(());
        }
        // Serialize refreshes, so that an old reply cannot overwrite a newer one. A caller that
        // waited for the lock may find that the work is already done.
        let mut seen = self.seen.lock().await;
        if !is_due(*seen) {
            return Ok(());
        }
        let reply = master.get_secrets().await?;
        let secrets = reply.secrets.iter().map(|s| Ok((s.dataset, Secret::from_bytes(&s.secret)?)));
        if store.set_secrets(secrets.collect::<Result<Vec<_>>>()?) {
            let store = store.clone();
            // Lookups already miss this data, so there is no need to wait for its removal.
            tokio::task::spawn_blocking(move || store.remove_deleted());
        }
        *seen = Some(reply.datasets);
        Ok(())
    }

    /// Fetches the list of datasets if the masters' count of `changes` differs from last time.
    /// Cached data that belonged only to deleted datasets is then removed in the background.
    ///
    /// So are the pins in `held` that the masters no longer have. Those tags must have been read
    /// before `changes`, or a pin that has just been added would look removed.
    pub(crate) async fn follow_list(&self, service: &Service, cluster: String, changes: u64, mut held: HashSet<u16>) {
        let mut listed = self.listed.lock().await;
        let latest = Some((cluster, changes));
        if *listed != latest && !self.fetch_list(service).await {
            return;
        }
        *listed = latest;
        held.retain(|tag| *tag != 0 && !self.pin_tags.lock().contains(&u32::from(*tag)));
        if !held.is_empty() {
            let store = service.store.clone();
            let removals = service.removals.clone();
            tokio::task::spawn_blocking(move || {
                store.release_pins(|mark| held.contains(&mark.tag));
                removals.fetch_add(1, Relaxed);
            });
        }
    }

    /// Updates the catalog and returns whether that worked. The caller must hold `listed`, so that
    /// an old reply cannot overwrite a newer one.
    async fn fetch_list(&self, service: &Service) -> bool {
        let Some(master) = &self.master else { return false };
        let list = async {
            let datasets = master.list_datasets_and_shares().await?;
            // Ask for the cluster afterwards. If the masters have just lost their state, their
            // empty list must not pass for the old cluster's.
            Ok::<_, Error>((master.status().await?, datasets))
        };
        // Heartbeats already report an outage.
        let Ok(Ok((status, datasets))) = timeout(LIST_TIMEOUT, list).await else { return false };
        // Without a leader, the list may be out of date.
        if status.leader_node == 0 {
            return false;
        }
        service.shares.update(&datasets);
        let pinned = datasets.datasets.iter().map(cache_policy).filter(|cache| cache.pin);
        let of_datasets = pinned.map(|cache| u32::from(PinMark::of_dataset(cache.dataset).tag));
        *self.pin_tags.lock() = datasets.pin_tags.iter().copied().chain(of_datasets).collect();
        let freed = service.fetcher.catalog.lock().update(&status.cluster, &datasets.datasets);
        if !freed.is_empty() {
            let store = service.store.clone();
            tokio::task::spawn_blocking(move || {
                let segments = store.remove_labelled(&freed);
                tracing::info!(segments, "removed the cached data of deleted datasets");
            });
        }
        true
    }

    /// Learns what the worker needs to cache the data of `dataset`, if the dataset is new to it.
    pub(crate) async fn learn(&self, dataset: u64, service: &Service) {
        let is_new = || dataset != 0 && !service.fetcher.catalog.lock().has_dataset(dataset);
        let list = async {
            if is_new() {
                let _turn = self.listed.lock().await;
                let _ = is_new() && self.fetch_list(service).await;
            }
        };
        let _ = tokio::join!(timeout(MASTER_TIMEOUT, list), self.ensure_secret(dataset, &service.store));
    }

    /// Fetches the secret of `dataset` if the store lacks it, which happens for new datasets.
    /// Without the secret, the dataset is only cached in memory.
    async fn ensure_secret(&self, dataset: u64, store: &Arc<Store>) {
        if store.has_secret(dataset) {
            return;
        }
        let learnt = timeout(MASTER_TIMEOUT, self.refresh_secrets(store, |_| !store.has_secret(dataset))).await;
        if !store.has_secret(dataset) {
            tracing::warn!(dataset, ?learnt, "the dataset's secret is unknown, so its data is not cached on disk");
        }
    }

    /// Looks a dataset up by its id, or by its name if the id is 0. Falls back to the last known
    /// value while the masters are unreachable.
    async fn content(&self, name: &str, id: u64, request: &Attach) -> Result<Arc<DatasetSources>> {
        let which = DatasetRef { name: name.into(), id, ..Default::default() };
        let last = self.known.lock().get(&which).cloned();
        if let Some((at, content)) = &last
            && at.elapsed() < AGE_MAX
            && (content.keep.dataset != request.dataset || content.revision >= request.dataset_revision)
        {
            return Ok(content.clone());
        }
        let Some(master) = &self.master else {
            return Err(Error::new(
                Kind::PermissionDenied,
                "this worker has no masters, so it cannot look up datasets",
            ));
        };
        let content = match master.with_deadline(MASTER_TIMEOUT).find_dataset(&which).await {
            Ok(dataset) => {
                let mut sources = Access::default();
                for mount in &dataset.mounts {
                    sources.add(&mount.source_json, false)?;
                }
                Arc::new(DatasetSources { keep: keep_of(cache_policy(&dataset)), sources, revision: dataset.revision })
            }
            // A dataset that does not exist gives access to nothing.
            Err(e) if e.is(Kind::NotFound) => Arc::default(),
            Err(e) => return last.map(|(_, content)| content).ok_or(e),
        };
        let mut known = self.known.lock();
        if known.len() >= DATASETS_MAX {
            known.clear();
        }
        known.insert(which, (Instant::now(), content.clone()));
        Ok(content)
    }
}
