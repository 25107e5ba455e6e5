//! Connects a worker to the dashboard. The worker reports its tier statistics, and runs the jobs
//! for which no mount is at hand.

use crate::server::Server;
use async_trait::async_trait;
use efc_catalog::Catalog;
use efc_catalog::job::{JobPart, parts_of, run_job};
use efc_catalog::snapshot::open_tree;
use efc_catalog::warm::WarmTarget;
use efc_client::agent::Subject;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::{RingWatch, ring_of};
use efc_client::wire::Identity;
use efc_common::id::RingEpoch;
use efc_common::task::TaskGroup;
use efc_common::throttle::{Rates, Throttle};
use efc_common::usage::Workload;
use efc_common::{Error, Kind, Result};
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
        let first = self.master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
        let ring = RingWatch::start(self.master.clone(), tasks, Some((ring_of(&first), first.cluster)));
        let hello = self.server.hello();
        let me =
            Identity { cluster: hello.cluster, peer: hello.peer, epoch: hello.epoch, trust: self.server.trust.clone() };
        let mut trees = Vec::new();
        for JobPart { mut spec, cache, at, path } in parts_of(&self.master, job).await? {
            let throttle = Some(Arc::new(Throttle::new(Rates::of(&spec)?)));
            if !job.snapshot.is_empty() {
                spec.allow_old_versions();
            }
            // The job came over the network, so restrict `file://` as for a TCP client.
            let source = self.server.service.sources.attach(spec, "", None).await?;
            let origin = source.origin().await?;
            // The other workers lend their own keys only for a dataset.
            let keys = if cache.dataset == 0 { origin.keys_to_send().await? } else { None };
            let options = PeersOptions { cache, throttle, ..PeersOptions::for_management() };
            let peers = Peers::new(ring.clone(), source.spec.clone(), keys, me.clone(), options);
            let mut backend = source.backend.clone();
            if !job.snapshot.is_empty() {
                let snapshot = self.master.get_snapshot(&job.dataset, &job.snapshot).await?;
                backend = open_tree(&snapshot, &source.spec, origin, Some(&peers)).await?;
            }
            trees.push(WarmTarget { root: backend.root().await?, names: Catalog::at_origin(backend), peers, at, path });
        }
        Ok(trees)
    }
}
