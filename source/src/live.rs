//! Applies option changes to a running mount.
//!
//! A live option is one that can change without a new mount process (see
//! [`crate::options::all_live`]). Each source has a [`LiveOptions`], which validates a change and
//! passes it to the affected components.

use crate::embedded::TierSizes;
use crate::options::{self, MountOptions};
use crate::resolve::{MountLayout, resolve};
use crate::spec::{MountSpec, SourceArg, parse_source};
use efc_backend::connect::connect_counted;
use efc_backend::limit::{Limits, Rates};
use efc_backend::object::Signer;
use efc_client::peers::Peers;
use efc_common::error::Context as _;
use efc_common::source::{SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result, log};
use efc_vfs::Vfs;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// How often to check whether the object store's access keys have changed. Once the old ones are
/// revoked, reads bypass the workers until the next check.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
    /// The rate limits on this process's own requests to the origin.
    pub(crate) limits: Arc<Limits>,
    /// The tier sizes of the embedded worker, if the mount has one.
    pub(crate) sizes: Option<Arc<TierSizes>>,
}

/// The changeable options of one source of a mount.
pub struct LiveOptions {
    /// The `SOURCE` argument, if it names an origin. Other sources bring their own credentials.
    url: Option<String>,
    /// The lock is held for a whole change, which serializes changes.
    current: Mutex<CurrentSettings>,
    targets: LiveTargets,
}

/// The settings that are currently in effect.
struct CurrentSettings {
    options: Vec<String>,
    source: SourceSpec,
    keys: Option<StaticKeys>,
    /// The number of sources that share the process's memory budget.
    source_count: u64,
}

impl LiveOptions {
    /// Creates the live options for one `source` of a mount that was started with `spec`.
    pub(crate) fn new(
        spec: &MountSpec,
        source: SourceSpec,
        keys: Option<StaticKeys>,
        source_count: u64,
        targets: LiveTargets,
    ) -> LiveOptions {
        let current = Mutex::new(CurrentSettings { options: spec.option_texts.clone(), source, keys, source_count });
        let url = matches!(spec.parsed_source, SourceArg::Store(_)).then(|| spec.source.clone());
        LiveOptions { url, current, targets }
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
        let mut keys = current.keys.clone();
        let credentials = is_set("secret") || is_set("passwd_file");
        let mut signer = None;
        if credentials {
            let tried = self.credentials(&now).await?;
            source = tried.0;
            keys = tried.1;
            signer = Some(tried.2);
        }
        source.take_rates(&now.source);
        let rates = Rates::of(&source)?;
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
        if let (Some(tried), Some(signer)) = (&signer, &targets.signer) {
            signer.replace(tried);
        }
        if credentials || source != current.source {
            targets.limits.set(rates);
            targets.peers.replace_source(source.clone(), keys.clone());
        }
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
        *current = CurrentSettings { options: all, source, keys, source_count: current.source_count };
        Ok(())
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
                && keys != current.keys
            {
                self.targets.peers.replace_source(current.source.clone(), keys.clone());
                current.keys = keys;
            }
        }
    }

    /// Tests the credentials in `options` at the origin. Returns the source, the keys to send to
    /// the workers, and the signer for this process.
    async fn credentials(&self, options: &MountOptions) -> Result<(SourceSpec, Option<StaticKeys>, Signer)> {
        let without_keys = || not_applicable("secret` and `passwd_file", "are for object stores");
        if self.targets.signer.is_none() {
            return Err(without_keys());
        }
        let Some(url) = &self.url else {
            return Err(not_applicable(
                "secret` and `passwd_file",
                "come from the dataset; change them with efc dataset, then run efc upgrade on the mount",
            ));
        };
        let MountLayout::One(mounted) = resolve(&parse_source(url, options)?, options, &Default::default()).await?.tree
        else {
            return Err(without_keys());
        };
        let origin = connect_counted(&mounted.spec, mounted.keys.as_ref()).await?;
        let context = "the mount keeps its previous credentials";
        origin.backend.root().await.context(context)?;
        let signer = origin.signer.ok_or_else(without_keys)?;
        Ok((mounted.spec, signer.keys_to_send().await.context(context)?, signer))
    }
}

fn not_applicable(name: &str, why: &str) -> Error {
    Error::new(Kind::Invalid, format!("option `{name}` {why}"))
}
