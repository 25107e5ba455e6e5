//! What a worker learns of datasets from the masters: the sources that tenants may read, and the
//! secrets that encrypt cached data on disks.

use crate::store::Store;
use efc_client::master::MasterClient;
use efc_common::access::Access;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_trust::Peer;
use efc_trust::at_rest::Secret;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The masters are asked again after this.
const AGE_MAX: Duration = Duration::from_secs(10);
/// A client waits for a second until its source is attached.
const DEADLINE: Duration = Duration::from_millis(700);
/// Datasets that are remembered.
const DATASETS_MAX: usize = 10_000;

/// The id and the sources of one dataset.
#[derive(Default)]
struct Content {
    id: u64,
    sources: Access,
}

/// See the module.
pub(crate) struct Datasets {
    master: Option<MasterClient>,
    /// What each had last, and when that was.
    known: Mutex<HashMap<String, (Instant, Arc<Content>)>>,
    /// Masters count the datasets that are made and deleted. This was the count when the secrets
    /// were learnt; `None`: they never were.
    seen: tokio::sync::Mutex<Option<u64>>,
}

impl Datasets {
    pub(crate) fn new(master: Option<MasterClient>) -> Datasets {
        Datasets { master, known: Mutex::default(), seen: tokio::sync::Mutex::default() }
    }

    /// The source and the dataset id to attach for a peer that asks for these. A tenant chooses
    /// neither options nor credentials, and only among the ids of its datasets with that source.
    /// Otherwise it could cache data under a secret that outlives the dataset.
    ///
    /// # Errors
    /// [`Kind::PermissionDenied`] if none of the tenant's datasets has the source, and the errors
    /// of asking the masters.
    pub(crate) async fn source_for(&self, peer: &Peer, source: SourceSpec, dataset: u64) -> Result<(SourceSpec, u64)> {
        if !peer.is_tenant() {
            return Ok((source, dataset));
        }
        let owned = try_join_all(peer.datasets.iter().map(|p| self.content(&p.dataset))).await?;
        let matching = owned.iter().filter_map(|d| Some((d.sources.find(&source)?.clone(), d.id)));
        matching.max_by_key(|(_, id)| *id == dataset).ok_or_else(|| {
            let text = format!("{} is in none of the datasets that this certificate opens", source.url());
            Error::new(Kind::PermissionDenied, text).with("peer", peer)
        })
    }

    /// Gives the store the secrets of all datasets. What was cached of deleted datasets is removed
    /// later. `is_due` decides whether the masters have to be asked. It gets [`Datasets::seen`].
    ///
    /// # Errors
    /// Those of asking the masters. The store goes on with the secrets that it has.
    pub(crate) async fn learn_secrets(
        &self,
        store: &Arc<Store>,
        is_due: impl FnOnce(Option<u64>) -> bool + Send,
    ) -> Result<()> {
        let Some(master) = self.master.as_ref().filter(|_| store.encrypts()) else { return Ok(()) };
        // Only one asks at a time, so no older answer comes last. Whoever waited may find it done.
        let mut seen = self.seen.lock().await;
        if !is_due(*seen) {
            return Ok(());
        }
        let reply = master.get_secrets().await?;
        let secrets = reply.secrets.iter().map(|s| Ok((s.dataset, Secret::from_bytes(&s.secret)?)));
        if store.set_secrets(secrets.collect::<Result<Vec<_>>>()?) {
            let store = store.clone();
            // Nothing of it is found any more, so nobody waits for this.
            tokio::task::spawn_blocking(move || store.remove_deleted());
        }
        *seen = Some(reply.datasets);
        Ok(())
    }

    /// Asks for the secret of a dataset that may have been made a moment ago. Without the secret,
    /// what is read is cached in memory only.
    pub(crate) async fn learn_secret(&self, dataset: u64, store: &Arc<Store>) {
        if store.has_secret(dataset) {
            return;
        }
        let learnt = timeout(DEADLINE, self.learn_secrets(store, |_| !store.has_secret(dataset))).await;
        if !store.has_secret(dataset) {
            tracing::warn!(dataset, ?learnt, "its secret is not known, so nothing of it is cached on disks");
        }
    }

    /// What is in a dataset. While the masters do not answer, what was in it last.
    async fn content(&self, dataset: &str) -> Result<Arc<Content>> {
        let last = self.known.lock().get(dataset).cloned();
        if let Some((at, content)) = &last
            && at.elapsed() < AGE_MAX
        {
            return Ok(content.clone());
        }
        let Some(master) = &self.master else {
            return Err(Error::new(Kind::PermissionDenied, "this worker has no masters, which know the datasets"));
        };
        let content = match master.with_deadline(DEADLINE).get_dataset(dataset).await {
            Ok(dataset) => {
                let mut sources = Access::default();
                dataset.mounts.iter().try_for_each(|m| sources.add(&m.source_json, false))?;
                Arc::new(Content { id: dataset.id, sources })
            }
            // It opens nothing.
            Err(e) if e.is(Kind::NotFound) => Arc::default(),
            Err(e) => return last.map(|(_, content)| content).ok_or(e),
        };
        let mut known = self.known.lock();
        if known.len() >= DATASETS_MAX {
            known.clear();
        }
        known.insert(dataset.into(), (Instant::now(), content.clone()));
        Ok(content)
    }
}
