//! Updates the columns that `kubectl get dataset` shows for a Fluid ThinRuntime.
//!
//! Fluid leaves these columns to the runtime, and a ThinRuntime consists only of clients (mounts).
//! One client therefore writes the columns to the Kubernetes API: the one that registered with the
//! masters first. That client lists the sources and queries the workers about each file. The
//! workers' totals cannot be used, because they may include other datasets.

use super::config::RuntimeConfig;
use super::count::{amount, files, recount_delay};
use super::summary::{Summary, summary, worker_stats};
use crate::api::Api;
use efc_backend::connect::connect_counted;
use efc_catalog::Catalog;
use efc_client::cluster::ClusterView;
use efc_client::peers::{FileRef, Peers, PeersOptions, host_name};
use efc_common::Result;
use efc_common::amount::Amount;
use efc_common::task::TaskGroup;
use efc_proto::control::Session;
use efc_proto::data::manage::Action;
use futures::TryStreamExt;
use nix::sys::signal::SigSet;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tracing::warn;

/// The delay before the files are first counted. It gives the client time to open its session.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// The number of files to query concurrently.
const CONCURRENT_FILES: usize = 32;

/// Writes the status columns for one ThinRuntime.
pub(super) struct ColumnUpdater {
    /// The path of Fluid's configuration file.
    pub(super) config: PathBuf,
    /// The Kubernetes namespace of both the runtime and its dataset.
    pub(super) namespace: String,
    /// The name of both the runtime and its dataset.
    pub(super) name: String,
    /// The masters of the cluster that the runtime's clients join.
    pub(super) masters: Vec<String>,
}

impl ColumnUpdater {
    /// Starts a thread that keeps the columns up to date.
    ///
    /// # Errors
    /// Fails if the Pod has no service account or the thread cannot be started.
    pub(super) fn start(self) -> Result<()> {
        let api = Api::in_cluster()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("efc-columns".into()).spawn(move || {
            // Leave all signals to the thread that serves the mount.
            if let Err(e) = SigSet::all().thread_block() {
                return warn!(error = %e, "`kubectl get dataset` will show no numbers");
            }
            runtime.block_on(self.keep_writing(&api));
        })?;
        Ok(())
    }

    async fn keep_writing(&self, api: &Api) {
        let mut last_error = String::new();
        tokio::time::sleep(INITIAL_DELAY).await;
        loop {
            let begun = Instant::now();
            let failed = self.write(api).await.err().map(|e| e.to_string()).unwrap_or_default();
            if !failed.is_empty() && failed != last_error {
                warn!(error = failed, "`kubectl get dataset` shows old numbers");
            }
            last_error = failed;
            tokio::time::sleep(recount_delay(begun.elapsed())).await;
        }
    }

    async fn write(&self, api: &Api) -> Result<()> {
        let cluster = super::cluster(self.masters.clone()).await?;
        if !self.is_first(&cluster.master.list_sessions().await?, &host_name()) {
            return Ok(());
        }
        let [dataset, runtime] = ["datasets", "thinruntimes"].map(|kind| {
            format!("/apis/data.fluid.io/v1alpha1/namespaces/{}/{kind}/{}/status", self.namespace, self.name)
        });
        // Check write permission with an empty patch before doing the expensive count.
        api.merge(&dataset, &json!({})).await?;
        let status = self.count(&cluster).await?.status();
        // Update the runtime too, because Fluid 1.0 overwrites the dataset's `cacheStates` with
        // those of the runtime.
        api.merge(&runtime, &json!({ "status": { "cacheStates": status["cacheStates"] } })).await?;
        api.merge(&dataset, &json!({ "status": status })).await?;
        Ok(())
    }

    /// Returns whether the client on `host` has the oldest session of this runtime.
    ///
    /// Sessions are named `HOST:PID:MOUNTPOINT`, and Fluid's mountpoints contain the runtime's
    /// name.
    fn is_first(&self, sessions: &[Session], host: &str) -> bool {
        let runtime_dir = format!("/thin/{}/{}/", self.namespace, self.name);
        let clients = sessions.iter().filter(|session| session.client.contains(&runtime_dir));
        let first = clients.min_by_key(|session| session.session);
        first.is_some_and(|session| session.client.split(':').next() == Some(host))
    }

    async fn count(&self, cluster: &ClusterView) -> Result<Summary> {
        let tasks = TaskGroup::new();
        let _stop = tasks.token().drop_guard();
        let ring = cluster.watch(&tasks);
        let (mut total, mut cached) = (Amount::ZERO, 0);
        for mount in RuntimeConfig::read(&self.config)?.sources() {
            let (spec, keys) = mount.source()?;
            let connected = connect_counted(&spec, keys.as_ref()).await?;
            let (keys, backend) = (connected.keys_to_send().await?, connected.backend);
            let peers = Peers::new(ring.clone(), spec, keys, cluster.me.clone(), PeersOptions::default());
            let stat = async |node| {
                let (amount, file) = (amount(&node), FileRef::new(backend.source_id(), node));
                let found = peers.manage(&file, Action::Stat).await?;
                // Two workers may hold the same segment after a worker has joined or left, so cap
                // the total at the size of the file.
                Ok((amount, found.bytes.min(file.size)))
            };
            let (catalog, root) = (Catalog::at_origin(backend.clone()), backend.root().await?);
            let mut replies = std::pin::pin!(files(&catalog, root).map_ok(stat).try_buffer_unordered(CONCURRENT_FILES));
            while let Some((file, here)) = replies.try_next().await? {
                total += file;
                cached += here;
            }
        }
        Ok(summary(&worker_stats(cluster).await?, cached, Some(total)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_client_of_a_runtime_counts() {
        let columns = |name: &str| ColumnUpdater {
            config: PathBuf::new(),
            namespace: "ns".into(),
            name: name.into(),
            masters: Vec::new(),
        };
        let session = |session, client: &str| Session { session, client: client.into(), ..Default::default() };
        let sessions = [
            session(7, "b:12:/runtime-mnt/thin/ns/demo/thin-fuse"),
            session(5, "a:9:/runtime-mnt/thin/ns/demo/thin-fuse"),
            session(3, "b:4:/runtime-mnt/thin/ns/other/thin-fuse"),
            session(1, "c:1:/mnt"),
        ];
        let first = |name: &str| ["a", "b", "c"].map(|host| columns(name).is_first(&sessions, host));
        assert_eq!(first("demo"), [true, false, false]);
        assert_eq!(first("other"), [false, true, false]);
        assert_eq!(first("none"), [false; 3]);
    }
}
