//! Applies option changes to a running mount.
//!
//! A live option is one that can change without a new mount process (see
//! [`crate::options::all_live`]). Each source has a [`LiveOptions`], which validates a change and
//! passes it to the affected components. The changes of a mount's dataset take the same way.

use crate::embedded::TierSizes;
use crate::options::{self, MountOptions};
use crate::remembered::Remembered;
use crate::resolve::resolve;
use crate::spec::{MountSpec, ResolvedSource, SourceArg, parse_source};
use efc_backend::connect::connect_counted;
use efc_backend::object::Signer;
use efc_client::master::MasterClient;
use efc_client::peers::Peers;
use efc_common::error::Context as _;
use efc_common::source::SecretRef;
use efc_common::throttle::Rates;
use efc_common::{Error, Kind, Result, log};
use efc_proto::control::{Dataset, DatasetRevision};
use efc_vfs::Vfs;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// How often to check whether the object store's access keys have changed. Once the old ones are
/// revoked, reads bypass the workers until the next check.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a dataset's change could not be learnt or applied.
const DATASET_RETRY: Duration = Duration::from_secs(10);
/// How long a dataset's new credentials may take to prove themselves.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that live options affect.
pub(crate) struct LiveTargets {
    /// The file system.
    pub(crate) vfs: Vfs,
    /// Whether this is a read-write mount of an object store.
    pub(crate) has_staging: bool,
    /// The client for the workers.
    pub(crate) peers: Peers,
    /// Signs this process's own requests to an object store.
    pub(crate) signer: Option<Signer>,
    /// The tier sizes of the embedded worker, if the mount has one.
    pub(crate) sizes: Option<Arc<TierSizes>>,
}

/// The changeable options of one source of a mount.
pub struct LiveOptions {
    /// What the mount was started with.
    spec: MountSpec,
    remembered: Arc<Remembered>,
    /// The lock is held for a whole change, which serializes changes.
    current: Mutex<CurrentSettings>,
    targets: LiveTargets,
}

/// The settings that are currently in effect.
struct CurrentSettings {
    options: Vec<String>,
    source: ResolvedSource,
    /// The number of sources that share the process's memory budget.
    source_count: u64,
}

impl LiveOptions {
    /// Creates the live options for one `source` of a mount that was started with `spec`.
    pub(crate) fn new(
        spec: &MountSpec,
        source: ResolvedSource,
        source_count: u64,
        targets: LiveTargets,
        remembered: Arc<Remembered>,
    ) -> LiveOptions {
        let current = Mutex::new(CurrentSettings { options: spec.option_texts.clone(), source, source_count });
        LiveOptions { spec: spec.clone(), remembered, current, targets }
    }

    /// Resizes this source's budgets after the number of sources in the mount has changed.
    ///
    /// # Errors
    /// Fails if the current options no longer parse.
    pub async fn set_source_count(&self, source_count: u64) -> Result<()> {
        let mut current = self.current.lock().await;
        if current.source_count != source_count {
            current.source_count = source_count;
            self.resize(&MountOptions::parse(&current.options, (0, 0))?, source_count);
        }
        Ok(())
    }

    fn resize(&self, options: &MountOptions, source_count: u64) {
        efc_common::alloc::tune_for(options.memory_bytes);
        self.targets.vfs.resize(options.memory_bytes / source_count, options.staging_bytes);
    }

    /// Applies either all of the options or none. New credentials are first tested at the origin.
    ///
    /// # Errors
    /// Fails if [`options::check_live`] fails, or if the origin or the worker rejects the change.
    /// Returns [`Kind::Invalid`] for an option that does not apply to this mount.
    pub async fn set(&self, texts: &[String]) -> Result<()> {
        options::check_live(texts)?;
        let is_set = |name| texts.iter().any(|t| t.starts_with(&format!("{name}=")));
        let targets = &self.targets;
        let mut current = self.current.lock().await;
        let mut all = current.options.clone();
        options::replace(&mut all, texts);
        let now = MountOptions::parse(&all, (0, 0))?;
        crate::review::check_sizes(&now)?;
        let mut source = current.source.clone();
        let mut signer = None;
        if is_set("secret") || is_set("passwd_file") {
            self.check_takes_credentials(&now.secret)?;
            source = self.resolve_again(&now, &self.remembered, &current.source).await?;
            signer = Some(try_credentials(&mut source).await?);
        }
        source.spec.take_rates(&now.source);
        if is_set("staging_size") && !targets.has_staging {
            return Err(not_applicable("staging_size", "is for read-write mounts of object stores"));
        }
        let memory = is_set("cache_memory");
        let disk = is_set("cache_size");
        if memory || disk {
            let Some(sizes) = &targets.sizes else {
                return Err(not_applicable(
                    "cache_memory` and `cache_size",
                    "only apply to the embedded worker; size a cluster's workers with the flags of `efc worker`",
                ));
            };
            let given = |is_set: bool, bytes: u64| if is_set { bytes } else { 0 };
            let memory = given(memory, now.cache_memory_bytes);
            let disk = given(disk, now.cache_size_bytes);
            targets.peers.resize(memory, disk).await.context("cannot resize the embedded worker")?;
            sizes.set(memory, disk);
        }
        // All values have been validated. Only `set_level` can still fail, if there is no logger.
        self.use_source(&mut current, source, signer)?;
        if is_set("log_level")
            && let Some(level) = &now.log_level
        {
            log::set_level(level)?;
        }
        if is_set("memory") || is_set("staging_size") {
            self.resize(&now, current.source_count);
        }
        targets.vfs.reader().configure(|c| {
            c.readahead_bytes = now.readahead_bytes;
            c.deadline = now.read_timeout;
        });
        current.options = all;
        Ok(())
    }

    /// Switches to the credentials, the limits and the cache policy of `source`.
    fn use_source(&self, current: &mut CurrentSettings, source: ResolvedSource, tried: Option<Signer>) -> Result<()> {
        self.targets.vfs.source().set_rates(Rates::of(&source.spec)?);
        if let (Some(tried), Some(signer)) = (&tried, &self.targets.signer) {
            signer.replace(tried);
        }
        if tried.is_some() || source != current.source {
            self.targets.peers.replace_source(source.spec.clone(), source.keys.clone(), source.cache);
        }
        current.source = source;
        Ok(())
    }

    /// Applies each change of the mount's dataset, if it has one.
    pub(crate) async fn follow_dataset(&self, master: MasterClient) {
        let Some(Dataset { name, id, revision, .. }) = self.remembered.dataset() else { return };
        let mut known = DatasetRevision { name, id, revision };
        loop {
            match master.watch_dataset(&known).await {
                Ok(dataset) if dataset.revision <= known.revision => continue,
                Ok(dataset) => match self.apply_dataset(&dataset).await {
                    Ok(()) => {
                        tracing::info!(
                            dataset = known.name,
                            dataset.revision,
                            "the mount follows a change of its dataset"
                        );
                        known.revision = dataset.revision;
                        continue;
                    }
                    Err(e) => tracing::warn!(dataset = known.name, error = %e, "cannot follow a change of the dataset"),
                },
                // The mount's session already reports unreachable masters.
                Err(e) => tracing::debug!(error = %e, "cannot watch the dataset"),
            }
            tokio::time::sleep(DATASET_RETRY).await;
        }
    }

    /// Applies a revision of the dataset. If its credentials do not work here, the rest still does.
    async fn apply_dataset(&self, dataset: &Dataset) -> Result<()> {
        let mut current = self.current.lock().await;
        let changed = Remembered::default();
        changed.set_dataset(dataset);
        let options = MountOptions::parse(&current.options, (0, 0))?;
        let mut source = self.resolve_again(&options, &changed, &current.source).await?;
        let late = |_| Err(Error::new(Kind::Timeout, "the store does not answer with the new credentials"));
        let mut tried = Ok(None);
        if source.spec.secret != current.source.spec.secret && self.targets.signer.is_some() {
            tried =
                tokio::time::timeout(PROOF_TIMEOUT, try_credentials(&mut source)).await.unwrap_or_else(late).map(Some);
        }
        if tried.is_err() {
            source.spec.secret = current.source.spec.secret.clone();
            // Workers take an outdated revision for the reason why the credentials differ.
            source.cache.revision = current.source.cache.revision;
        }
        self.use_source(&mut current, source, tried.as_mut().ok().and_then(Option::take))?;
        tried.and_then(|_| self.remembered.keep_revision(dataset))
    }

    /// Sends renewed access keys to the workers.
    pub(crate) async fn share_keys(&self) {
        let Some(signer) = &self.targets.signer else { return };
        loop {
            tokio::time::sleep(KEY_CHECK_INTERVAL).await;
            // A failed renewal needs no report here. This process's own requests to the origin will
            // report the same error.
            if signer.keys_to_send().await.is_err() {
                continue;
            }
            // Ask again under the lock, because `set` may have replaced the credentials.
            let mut current = self.current.lock().await;
            if let Ok(keys) = signer.keys_to_send().await
                && keys != current.source.keys
            {
                self.targets.peers.replace_source(current.source.spec.clone(), keys.clone(), current.source.cache);
                current.source.keys = keys;
            }
        }
    }

    fn check_takes_credentials(&self, secret: &SecretRef) -> Result<()> {
        let why = match self.spec.parsed_source {
            _ if self.targets.signer.is_none() => "are for object stores",
            SourceArg::List(_) => "come from the mount's list of sources; change them there",
            SourceArg::Dataset { .. } if secret.is_recordable() && *secret != SecretRef::Env => {
                "can only give a dataset's mount keys of its own; change the dataset's with `efc dataset set`"
            }
            _ => return Ok(()),
        };
        Err(not_applicable("secret` and `passwd_file", why))
    }

    /// Returns what `source` would be on a new mount with the credentials and limits of `options`,
    /// and with the `remembered` dataset. It still has the old keys.
    async fn resolve_again(
        &self,
        options: &MountOptions,
        remembered: &Remembered,
        source: &ResolvedSource,
    ) -> Result<ResolvedSource> {
        let options = MountOptions {
            secret: options.secret.clone(),
            source: options.source.clone(),
            ..self.spec.options.clone()
        };
        let tree = resolve(&parse_source(&self.spec.source, &options)?, &options, remembered).await?.tree;
        let again = tree.sources().find(|again| again.spec.is_same_but_for_access(&source.spec));
        let again = again.ok_or_else(|| Error::new(Kind::Stale, "the source has moved; mount it again"))?;
        Ok(ResolvedSource { keys: source.keys.clone(), ..again.clone() })
    }
}

/// Tests the credentials of `source` at the origin, and gives it the keys to send to the workers.
/// Returns the signer for this process.
async fn try_credentials(source: &mut ResolvedSource) -> Result<Signer> {
    let context = "the mount keeps its previous credentials";
    let origin = connect_counted(&source.spec, None).await.context(context)?;
    origin.backend.root().await.context(context)?;
    let signer = origin.signer.ok_or_else(|| not_applicable("secret` and `passwd_file", "are for object stores"))?;
    source.keys = signer.keys_to_send().await.context(context)?;
    Ok(signer)
}

fn not_applicable(name: &str, why: &str) -> Error {
    Error::new(Kind::Invalid, format!("option `{name}` {why}"))
}
