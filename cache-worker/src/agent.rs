//! Connects a worker to the dashboard. The worker reports its tier statistics, and runs warm-up
//! jobs for datasets that are not mounted anywhere.

use crate::server::Server;
use async_trait::async_trait;
use efc_catalog::Catalog;
use efc_catalog::warm::{WarmTarget, part_of, run_job};
use efc_client::agent::Subject;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::{RingWatch, ring_of};
use efc_client::wire::Identity;
use efc_common::id::RingEpoch;
use efc_common::source::SourceSpec;
use efc_common::task::TaskGroup;
use efc_common::usage::Workload;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::cache_policy;
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, ReportRequest};
use efc_proto::usage::UsageSums;
use std::sync::Arc;
use std::time::Duration;

/// The worker's side of the dashboard agent.
pub(crate) struct WorkerSubject {
    pub(crate) server: Arc<Server>,
    pub(crate) master: MasterClient,
}

#[async_trait]
impl Subject for WorkerSubject {
    async fn report(&self) -> ReportRequest {
        let service = &self.server.service;
        let worker = Some(service.cache_stats().await);
        let mut sums = UsageSums::default();
        let mirrored = std::mem::take(&mut *service.fetcher.origins.mirrored.lock());
        for (id, usage) in mirrored {
            if let Some(dataset) = service.fetcher.catalog.lock().names.get(&id) {
                sums.add(Workload { dataset: dataset.as_str(), ..Workload::default() }, usage);
            }
        }
        ReportRequest { worker, usage: Some(sums.into_table()), ..ReportRequest::default() }
    }

    async fn execute(&self, _: Action, _: &str) -> Result<String> {
        Err(Error::new(Kind::Unsupported, "a worker only runs jobs"))
    }

    async fn run(&self, job: Job, master: &MasterClient) {
        let tasks = TaskGroup::new();
        let _stop = tasks.token().drop_guard();
        run_job(master, &job, self.trees(&job, &tasks)).await;
    }
}

impl WorkerSubject {
    /// Returns the trees that `job` must walk.
    async fn trees(&self, job: &Job, tasks: &TaskGroup) -> Result<Vec<WarmTarget>> {
        let dataset = self.master.get_dataset(&job.dataset).await?;
        let first = self.master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
        let ring = RingWatch::start(self.master.clone(), tasks, Some((ring_of(&first), first.cluster)));
        let hello = self.server.hello();
        let me =
            Identity { cluster: hello.cluster, peer: hello.peer, epoch: hello.epoch, trust: self.server.trust.clone() };
        let mut trees = Vec::new();
        for mount in &dataset.mounts {
            let at = mount.path.trim_end_matches('/');
            let Some(path) = part_of(at, &job.path) else { continue };
            let spec = SourceSpec::from_record(&mount.source_json)?;
            spec.check_canonical()?;
            // The job came over the network, so restrict `file://` as for a TCP client.
            let source = self.server.service.sources.attach(spec, "", None).await?;
            let options = PeersOptions { cache: cache_policy(&dataset), ..PeersOptions::default() };
            let peers = Peers::new(ring.clone(), source.spec.clone(), None, me.clone(), options);
            let names = Catalog::at_origin(source.backend.clone());
            trees.push(WarmTarget { root: source.backend.root().await?, names, peers, at: at.into(), path });
        }
        Ok(trees)
    }
}
