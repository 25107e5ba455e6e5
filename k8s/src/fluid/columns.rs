//! Updates the columns that `kubectl get dataset` shows for a Fluid ThinRuntime.
//!
//! Fluid leaves these columns to the runtime, and a ThinRuntime consists only of clients (mounts).
//! One client therefore writes the columns to the Kubernetes API: the one that holds a Lease there.
//! That client lists the sources and queries the workers about each file. The workers' totals
//! cannot be used, because they may include other datasets.

use super::config::{FluidMount, RuntimeConfig};
use super::count::{amount, files, recount_delay};
use super::summary::{Summary, summary, worker_stats};
use crate::api::Api;
use efc_backend::connect::connect_counted;
use efc_catalog::Catalog;
use efc_client::cluster::ClusterView;
use efc_client::peers::{FileRef, Peers, PeersOptions, host_name};
use efc_common::amount::Amount;
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use efc_proto::data::manage::Action;
use futures::TryStreamExt;
use jiff::Timestamp;
use nix::sys::signal::SigSet;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tracing::warn;

/// How long the Lease lasts. Its holder renews it three times as often.
const LEASE_PERIOD: Duration = Duration::from_secs(60);
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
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
        loop {
            let Err(e) = self.write_in_turn(api).await else {
                tokio::time::sleep(LEASE_PERIOD).await;
                continue;
            };
            if std::mem::replace(&mut last_error, e.to_string()) != last_error {
                warn!(error = last_error, "`kubectl get dataset` may show old numbers");
            }
            tokio::time::sleep(if e.is(Kind::PermissionDenied) { LEASE_PERIOD } else { RETRY_DELAY }).await;
        }
    }

    fn status_path(&self, kind: &str) -> String {
        format!("/apis/data.fluid.io/v1alpha1/namespaces/{}/{kind}/{}/status", self.namespace, self.name)
    }

    /// Writes the columns for as long as this client holds the Lease.
    async fn write_in_turn(&self, api: &Api) -> Result<()> {
        if !self.claim(api).await? {
            return Ok(());
        }
        let renew = async {
            tokio::time::sleep(LEASE_PERIOD / 3).await;
            while self.claim(api).await? {
                tokio::time::sleep(LEASE_PERIOD / 3).await;
            }
            Ok(())
        };
        let write = async {
            loop {
                let begun = Instant::now();
                let status = self.count(&super::cluster(self.masters.clone()).await?).await?.status();
                // Fluid 1.0 overwrites the dataset's `cacheStates` with those of the runtime.
                let states = json!({ "status": { "cacheStates": status["cacheStates"] } });
                api.merge(&self.status_path("thinruntimes"), &states).await?;
                api.merge(&self.status_path("datasets"), &json!({ "status": status })).await?;
                tokio::time::sleep(recount_delay(begun.elapsed())).await;
            }
        };
        tokio::select! {
            ended = renew => ended,
            failed = write => failed,
        }
    }

    /// Takes or renews the Lease, unless another client holds it.
    async fn claim(&self, api: &Api) -> Result<bool> {
        let name = format!("efc-columns-{}", self.name);
        let me = format!("{}:{}", host_name(), std::process::id());
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases/{name}", self.namespace);
        let lease = api.get(&path).await?.unwrap_or_default();
        let now = Timestamp::now();
        if is_taken(&lease["spec"], &me, now) {
            return Ok(false);
        }
        // A client that may not write the columns must not keep the others from it.
        let dataset = api.merge(&self.status_path("datasets"), &json!({})).await?.unwrap_or_default();
        let uid = &dataset["metadata"]["uid"];
        let owner = json!({"apiVersion": "data.fluid.io/v1alpha1", "kind": "Dataset", "name": self.name, "uid": uid});
        let metadata =
            json!({"name": name, "resourceVersion": lease["metadata"]["resourceVersion"], "ownerReferences": [owner]});
        let renewed = format!("{now:.6}");
        let period = LEASE_PERIOD.as_secs();
        let spec = json!({"holderIdentity": me, "renewTime": renewed, "leaseDurationSeconds": period});
        let lease =
            json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec});
        api.apply(&path, "efc", &lease).await.map(|()| true)
    }

    async fn count(&self, cluster: &ClusterView) -> Result<Summary> {
        let mut total = Some(Amount::ZERO);
        let mut cached = 0;
        for mount in RuntimeConfig::read(&self.config)?.sources() {
            match count_source(cluster, mount).await {
                Ok((amount, here)) => (total, cached) = (total.map(|total| total + amount), cached + here),
                Err(e) => {
                    warn!(source = mount.mount_point, error = %e, "`kubectl get dataset` shows no total");
                    total = None;
                }
            }
        }
        Ok(summary(&worker_stats(cluster).await?, cached, total))
    }
}

/// Returns whether another client than `me` holds the Lease with this `spec`.
fn is_taken(spec: &serde_json::Value, me: &str, now: Timestamp) -> bool {
    let renewed = spec["renewTime"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
    let age = renewed.map(|renewed| now.as_second().abs_diff(renewed.as_second()));
    spec["holderIdentity"] != me && age.is_some_and(|age| age < LEASE_PERIOD.as_secs())
}

/// Returns the files of a source, and how many of their bytes are cached.
async fn count_source(cluster: &ClusterView, mount: &FluidMount) -> Result<(Amount, u64)> {
    let tasks = TaskGroup::new();
    let _stop = tasks.token().drop_guard();
    let (spec, keys) = mount.source()?;
    let connected = connect_counted(&spec, keys.as_ref()).await?;
    let keys = connected.keys_to_send().await?;
    let backend = connected.backend;
    let peers = Peers::new(cluster.watch(&tasks), spec, keys, cluster.me.clone(), PeersOptions::for_management());
    let stat = async |node| {
        let amount = amount(&node);
        let file = FileRef::new(backend.source_id(), node);
        // A worker that does not answer serves nothing.
        Ok((amount, peers.manage(&file, Action::Stat).await.map_or(0, |found| found.bytes)))
    };
    let catalog = Catalog::at_origin(backend.clone());
    let root = backend.root().await?;
    let replies = files(&catalog, root).map_ok(stat).try_buffer_unordered(CONCURRENT_FILES);
    replies.try_fold((Amount::ZERO, 0), async |sum, (file, here)| Ok((sum.0 + file, sum.1 + here))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_keeps_other_clients_out_until_it_expires() {
        let lease = json!({"holderIdentity": "a", "renewTime": "2027-01-02T10:00:00.000000Z"});
        let is_taken_at = |me, time: &str| is_taken(&lease, me, format!("2027-01-02T{time}Z").parse().expect("a time"));
        let cases = [("a", "10:00:30"), ("b", "10:00:30"), ("b", "10:01:01")];
        assert_eq!(cases.map(|(me, time)| is_taken_at(me, time)), [false, true, false]);
        assert!(!is_taken(&serde_json::Value::Null, "b", Timestamp::now()));
    }
}
