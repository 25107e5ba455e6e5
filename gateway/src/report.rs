//! Shows a gateway in the dashboard as a mount, and each of its clients as a workload.

use crate::buckets::Gateway;
use async_trait::async_trait;
use efc_catalog::job::run_job;
use efc_catalog::warm::{WarmTarget, part_of};
use efc_client::agent::Subject;
use efc_client::master::MasterClient;
use efc_client::peers::host_name;
use efc_common::usage::Workload;
use efc_common::{Error, Kind, Result, log};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, MountStatus, ReportRequest, Reporter};
use efc_proto::usage::UsageSums;
use efc_vfs::Vfs;
use std::collections::{BTreeSet, HashMap};

impl Gateway {
    pub(crate) fn reporter(&self) -> Reporter {
        Reporter { node: host_name(), mountpoint: self.settings.label.clone(), ..Reporter::default() }
    }
}

#[async_trait]
impl Subject for Gateway {
    async fn report(&self) -> ReportRequest {
        let Reporter { node, mountpoint, .. } = self.reporter();
        let buckets = self.all_open();
        let clients =
            HashMap::<u32, String>::from_iter(self.clients.lock().iter().map(|(label, id)| (*id, label.clone())));
        let sources = buckets.iter().flat_map(|bucket| &bucket.sources).map(|(_, source)| source);
        let mut sums = UsageSums::default();
        for source in sources.clone() {
            for (id, counted) in source.vfs.source().activity.take_threads() {
                let dataset = source.dataset();
                let pod = clients.get(&id).map_or("", String::as_str);
                sums.add(
                    Workload { dataset, node: &node, mountpoint: &mountpoint, namespace: "gateway", pod, pv: "" },
                    counted.usage,
                );
            }
        }
        let backlog = Vfs::backlog(sources.clone().map(|source| &source.vfs));
        let status = MountStatus {
            source: "gateway for S3 and WebHDFS".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            leases: sources.clone().filter_map(|source| source.vfs.leases()).map(|counts| counts.leases as u64).sum(),
            dirty_files: backlog.files,
            backlog: Some(backlog),
            datasets: BTreeSet::from_iter(sources.map(|source| source.dataset().to_string())).into_iter().collect(),
            ..MountStatus::default()
        };
        ReportRequest { usage: Some(sums.into_table()), mount: Some(status), ..ReportRequest::default() }
    }

    async fn execute(&self, action: Action, _: &str) -> Result<String> {
        match action {
            Action::Logs => Ok(log::tail()),
            _ => Err(Error::new(Kind::Unsupported, "a gateway shows only its log")),
        }
    }

    async fn run(&self, job: Job, master: &MasterClient) {
        let buckets = self.all_open();
        let is_live = |bucket: &&std::sync::Arc<crate::buckets::ServedBucket>| {
            !bucket.name.contains('.') && bucket.sources.iter().any(|(_, source)| source.dataset() == job.dataset)
        };
        let trees =
            buckets.iter().find(is_live).into_iter().flat_map(|bucket| &bucket.sources).filter_map(|(path, source)| {
                let vfs = &source.vfs;
                let at = path.trim_end_matches('/').to_string();
                let names = vfs.source().catalog().clone();
                let peers = vfs.source().peers().clone();
                Some(WarmTarget { names, peers, root: vfs.root(), path: part_of(&at, &job.path)?, at })
            });
        let trees = trees.collect();
        run_job(master, &job, async { Ok(trees) }).await;
    }
}
