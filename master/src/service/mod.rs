//! The master's gRPC services. This file implements `Cluster`, and `leases` implements `Leases`.
//!
//! The handlers validate requests, delegate them and encode the replies. `state` decides which
//! changes are allowed, `coordinator` expires workers and sessions, and `raft` determines the
//! leader. `rules` has already checked the caller's role, and what it owns, before a handler runs.

mod callers;
mod certificates;
mod changes;
mod convert;
mod datasets;
mod exports;
mod leases;
mod pins;
mod pool;
mod recovery;
mod snapshots;
mod volumes;

pub(crate) use leases::LeaseService;

use crate::allowances::Allowances;
use crate::coordinator::{Grace, Heartbeats, check_incarnation};
use crate::dashboard::Dashboard;
use crate::lease::LeaseServer;
use crate::raft::RaftNode;
use crate::state::{Command, CommandOutcome, State};
use crate::status::status_reply;
use crate::telemetry::Telemetry;
use callers::{author, caller, owner};
use convert::{check_text, dataset, registration, worker_id};
use efc_common::id::{Incarnation, SessionId, WorkerId};
use efc_common::limit::RateLimit;
use efc_common::{Error, Kind, Result};
use efc_proto::control::cluster_server::{Cluster, ClusterServer};
use efc_proto::control::*;
use efc_proto::lease::hint_from_wire;
use efc_proto::status::to_status;
use efc_proto::telemetry::{
    Ack, HistoryChanges, HistoryCursor, Job, MirrorRun, Order, OrderResult, PageReply, PageRequest, ReportReply,
    ReportRequest, Reporter, Target,
};
use efc_trust::authority::Authority;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Implements the `Cluster` gRPC service.
pub(crate) struct MasterService {
    node: Arc<RaftNode>,
    telemetry: Arc<Telemetry>,
    dashboard: Arc<Dashboard>,
    heartbeats: Arc<Heartbeats>,
    lease_server: Arc<LeaseServer>,
    allowances: Allowances,
    arrivals: exports::Arrivals,
    changes: tokio::sync::watch::Sender<changes::ChangeLog>,
    /// Those that no recall has announced, for the mounts that hold leases.
    tenants_changes: tokio::sync::watch::Sender<changes::ChangeLog>,
    grace: Grace,
    ring_news: RateLimit,
    ring_turn: tokio::sync::Mutex<()>,
    authority: Option<Arc<Authority>>,
    /// Ends long polls when the process stops.
    stop: efc_common::task::TaskGroup,
}

type RpcResult<T> = std::result::Result<Response<T>, Status>;

fn respond<T>(r: Result<T>) -> RpcResult<T> {
    r.map(Response::new).map_err(|e| to_status(&e))
}

fn unexpected() -> Error {
    Error::new(Kind::Io, "the state machine returned an unexpected outcome")
}

impl MasterService {
    /// Creates the service, ready to be added to a gRPC server.
    pub(crate) fn service(
        dashboard: Arc<Dashboard>,
        lease_server: Arc<LeaseServer>,
        grace: Grace,
        authority: Option<Arc<Authority>>,
        stop: efc_common::task::TaskGroup,
    ) -> ClusterServer<Self> {
        let node = dashboard.telemetry.node.clone();
        let telemetry = dashboard.telemetry.clone();
        let heartbeats = telemetry.heartbeats.clone();
        ClusterServer::new(MasterService {
            node,
            telemetry,
            dashboard,
            heartbeats,
            lease_server,
            allowances: Allowances::default(),
            arrivals: exports::Arrivals::default(),
            changes: changes::ChangeLog::shared(),
            tenants_changes: changes::ChangeLog::shared(),
            grace,
            ring_news: RateLimit::new(pool::RING_NEWS_PER_SECOND),
            ring_turn: Default::default(),
            authority,
            stop,
        })
    }

    fn group_changed(&self, author: &str, verb: &str, node: u64) -> StatusReply {
        self.telemetry.change(author, &format!("{verb} master {node}."), "/nodes");
        status_reply(&self.node)
    }

    fn ring(&self) -> RingReply {
        self.node.read(|s| pool::ring_reply(s, None))
    }

    async fn propose_worker(&self, author: &str, command: Command) -> Result<Incarnation> {
        match self.telemetry.propose(command, author).await? {
            CommandOutcome::Worker { incarnation, .. } => Ok(incarnation),
            _ => Err(unexpected()),
        }
    }

    async fn register(&self, r: Request<RegisterWorkerRequest>) -> Result<RegisterWorkerReply> {
        self.node.require_leader()?;
        let info = r.get_ref().worker.clone();
        let info = info.ok_or_else(|| Error::new(Kind::Invalid, "the registration does not describe a worker"))?;
        let cluster = self.node.read(|s| s.cluster().to_string());
        if cluster.is_empty() {
            return Err(Error::new(Kind::Unavailable, "the cluster is being created; try again"));
        }
        let r = registration(info)?;
        let id = r.id.clone();
        let incarnation = self.propose_worker("", Command::RegisterWorker(r)).await?;
        self.heartbeats.record_worker(&id, incarnation, None);
        tracing::info!(worker = %id, %incarnation, "worker registered");
        Ok(RegisterWorkerReply {
            incarnation: incarnation.0,
            cluster,
            heartbeat_ms: self.grace.heartbeat().as_millis() as u64,
            expire_ms: self.grace.worker.as_millis() as u64,
            ring: Some(self.ring()),
        })
    }

    fn beat(&self, request: HeartbeatRequest) -> Result<HeartbeatReply> {
        self.node.require_leader()?;
        let id = WorkerId(request.id);
        let incarnation = Incarnation(request.incarnation);
        let look =
            |s: &State| Ok::<_, Error>((check_incarnation(s, &id, incarnation)?, s.epoch().0, s.dataset_changes()));
        let (draining, epoch, datasets) = self.node.read(look)?;
        self.heartbeats.record_worker(&id, incarnation, request.load);
        let state = if draining { WorkerState::WorkerDraining } else { WorkerState::WorkerLive };
        let (last_revocation_us, has_orphans) =
            self.node.read(|s| (s.certificates().last_revocation_us(), s.orphans_of(&id).next().is_some()));
        Ok(HeartbeatReply { epoch, state: state.into(), datasets, last_revocation_us, has_orphans })
    }

    async fn change_worker(
        &self,
        r: Request<WorkerRef>,
        command: fn(WorkerId, Incarnation) -> Command,
    ) -> Result<RingReply> {
        let caller = caller(&r)?;
        let r = r.into_inner();
        self.node.require_leader()?;
        self.propose_worker(&caller.to_string(), command(worker_id(r.id)?, Incarnation(r.incarnation))).await?;
        Ok(self.ring())
    }

    fn workers(&self) -> Result<ListWorkersReply> {
        self.node.require_leader()?;
        Ok(ListWorkersReply { workers: self.telemetry.workers(), epoch: self.node.read(State::epoch).0 })
    }

    /// Checks whether this master may serve a read, and returns whether its state is up to date.
    ///
    /// The leader first confirms that it has applied everything committed. A follower redirects the
    /// caller to the leader. If no leader is known, a voter serves possibly stale state instead of
    /// failing. A master that has yet to join would pass off its empty state as the cluster's.
    /// One whose disk is stuck cannot learn that there is a new leader.
    async fn prepare_read(&self) -> Result<bool> {
        let view = self.node.view();
        match (view.leads, view.leader) {
            (true, _) => self.node.linearizable().await.map(|()| true),
            (false, None) if self.node.is_voter() && !self.node.is_disk_stuck() => Ok(false),
            (false, _) => Err(self.node.not_leader()),
        }
    }

    async fn open(&self, owner: String, r: OpenSessionRequest) -> Result<OpenSessionReply> {
        self.node.require_leader()?;
        check_text("client", &r.client)?;
        check_text("dataset", &r.dataset)?;
        check_text("export", &r.export)?;
        if (r.resume == 0) != (r.incarnation == 0) {
            return Err(Error::new(Kind::Invalid, "resuming a session requires both its id and its incarnation"));
        }
        let welcome = if r.leases { Some(self.lease_server.welcome()?) } else { None };
        let expire = welcome.map_or(self.grace.session, |w| w.lease);
        let command = Command::OpenSession {
            client: r.client,
            dataset: r.dataset,
            resume: SessionId(r.resume),
            incarnation: Incarnation(r.incarnation),
            lease_ms: welcome.map_or(0, |w| w.lease.as_millis() as u64),
            owner,
            export: r.export.clone(),
        };
        let CommandOutcome::Session { session, incarnation } = self.telemetry.propose(command, "").await? else {
            return Err(unexpected());
        };
        self.arrivals.end(&r.export);
        self.heartbeats.record_session(session, incarnation);
        Ok(OpenSessionReply {
            session: session.0,
            incarnation: incarnation.0,
            expire_ms: expire.as_millis() as u64,
            cluster: self.node.read(|s| s.cluster().to_string()),
            term: welcome.map_or(0, |w| w.term),
            margin_ms: welcome.map_or(0, |w| w.margin.as_millis() as u64),
        })
    }

    fn keep(&self, r: SessionRef) -> Result<KeepSessionReply> {
        self.node.require_leader()?;
        let id = SessionId(r.session);
        let incarnation = Incarnation(r.incarnation);
        let epoch = self.node.read(|s| match s.sessions().get(&id) {
            None => Err(Error::new(Kind::NotFound, format!("session {id} is not open; open a new one"))),
            Some(x) if x.incarnation != incarnation => {
                Err(Error::new(Kind::Stale, format!("session {id} was taken over")))
            }
            Some(_) => Ok(s.epoch().0),
        })?;
        self.heartbeats.record_session(id, incarnation);
        Ok(KeepSessionReply { epoch })
    }

    fn sessions(&self) -> Result<ListSessionsReply> {
        self.node.require_leader()?;
        let silent = |id, inc| self.heartbeats.of_session(id, inc).map_or(0, |d| d.as_millis() as u64);
        let all: Vec<crate::state::SessionRecord> = self.node.read(|s| s.sessions().values().cloned().collect());
        let wire = |s: crate::state::SessionRecord| Session {
            session: s.id.0,
            incarnation: s.incarnation.0,
            silent_ms: silent(s.id, s.incarnation),
            client: s.client,
            dataset: s.dataset,
        };
        Ok(ListSessionsReply { sessions: all.into_iter().map(wire).collect() })
    }
}

fn now_ms() -> u64 {
    efc_common::units::now_us() / 1000
}

#[tonic::async_trait]
impl Cluster for MasterService {
    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusReply> {
        let http = self.dashboard.address.to_string();
        let certificates_end = self.telemetry.first_certificate_end();
        // Only a trusted caller gets this far in a cluster that has such a ticket.
        let local_ticket = self.dashboard.local_ticket.clone().unwrap_or_default();
        respond(Ok(StatusReply { http, certificates_end, local_ticket, ..status_reply(&self.node) }))
    }

    async fn register_worker(&self, r: Request<RegisterWorkerRequest>) -> RpcResult<RegisterWorkerReply> {
        respond(self.register(r).await)
    }

    async fn heartbeat(&self, r: Request<HeartbeatRequest>) -> RpcResult<HeartbeatReply> {
        respond(self.beat(r.into_inner()))
    }

    async fn drain_worker(&self, r: Request<WorkerRef>) -> RpcResult<RingReply> {
        let command = |id, incarnation| Command::DrainWorker { id, incarnation, draining: true };
        respond(self.change_worker(r, command).await)
    }

    async fn undrain_worker(&self, r: Request<WorkerRef>) -> RpcResult<RingReply> {
        let command = |id, incarnation| Command::DrainWorker { id, incarnation, draining: false };
        respond(self.change_worker(r, command).await)
    }

    async fn leave_worker(&self, r: Request<WorkerRef>) -> RpcResult<RingReply> {
        let command = |id, incarnation| match incarnation {
            Incarnation(0) => Command::ForgetWorker { id, at_us: efc_common::units::now_us() },
            _ => Command::LeaveWorker { id, incarnation },
        };
        respond(self.change_worker(r, command).await)
    }

    async fn list_workers(&self, _: Request<ListWorkersRequest>) -> RpcResult<ListWorkersReply> {
        respond(self.workers())
    }

    async fn get_ring(&self, r: Request<GetRingRequest>) -> RpcResult<RingReply> {
        respond(self.poll_ring(r.into_inner()).await)
    }

    async fn create_dataset(&self, r: Request<Dataset>) -> RpcResult<Dataset> {
        let author = author(&r);
        respond(match self.node.require_leader().and_then(|()| dataset(r.into_inner(), now_ms())) {
            Ok(d) => self.propose_dataset(&author, Command::CreateDataset(d)).await,
            Err(e) => Err(e),
        })
    }

    async fn get_secrets(&self, _: Request<GetSecretsRequest>) -> RpcResult<GetSecretsReply> {
        respond(self.secrets().await)
    }

    async fn get_dataset(&self, r: Request<DatasetRef>) -> RpcResult<Dataset> {
        respond(self.find_dataset(r.into_inner()).await)
    }

    async fn change_dataset(&self, r: Request<Dataset>) -> RpcResult<Dataset> {
        respond(self.edit_dataset(&author(&r), r.into_inner()).await)
    }

    async fn watch_dataset(&self, r: Request<DatasetRevision>) -> RpcResult<Dataset> {
        respond(self.await_revision(r.into_inner()).await)
    }

    async fn add_pin(&self, r: Request<Target>) -> RpcResult<Pin> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(self.pin(&peer, r.into_inner()).await)
    }

    async fn remove_pins(&self, r: Request<Target>) -> RpcResult<Pins> {
        respond(self.unpin(&author(&r), r.into_inner()).await)
    }

    async fn list_pins(&self, _: Request<ListPinsRequest>) -> RpcResult<Pins> {
        respond(self.node.require_leader().map(|()| Pins { pins: self.telemetry.pins() }))
    }

    async fn start_job(&self, r: Request<Job>) -> RpcResult<Job> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(self.warm_up(&peer, r.into_inner()).await)
    }

    async fn list_jobs(&self, _: Request<ListJobsRequest>) -> RpcResult<ListJobsReply> {
        let jobs = self.node.require_leader().and_then(|()| tokio::task::block_in_place(|| self.telemetry.jobs()));
        let listed = |job| Job { owner: String::new(), source_json: String::new(), ..job };
        respond(jobs.map(|jobs| ListJobsReply { jobs: jobs.into_iter().map(listed).collect() }))
    }

    async fn list_alerts(&self, _: Request<ListAlertsRequest>) -> RpcResult<ListAlertsReply> {
        self.node.require_leader().map_err(|e| to_status(&e))?;
        let alerts = self.dashboard.blocking(|| self.telemetry.alerts()).await;
        respond(alerts.map(|alerts| ListAlertsReply { alerts: alerts.into_iter().map(Into::into).collect() }))
    }

    async fn list_datasets(&self, _: Request<ListDatasetsRequest>) -> RpcResult<ListDatasetsReply> {
        respond(self.list().await)
    }

    async fn delete_dataset(&self, r: Request<DatasetRef>) -> RpcResult<Dataset> {
        respond(match self.node.require_leader() {
            Ok(()) => self.propose_dataset(&author(&r), Command::DeleteDataset { name: r.into_inner().name }).await,
            Err(e) => Err(e),
        })
    }

    async fn record_mirror_run(&self, r: Request<MirrorRun>) -> RpcResult<Ack> {
        respond(self.telemetry.record_mirror_run(r.into_inner()).await.map(|()| Ack {}))
    }

    async fn create_snapshot(&self, r: Request<Snapshot>) -> RpcResult<Snapshot> {
        respond(self.add_snapshot(&author(&r), r.into_inner()).await)
    }

    async fn list_snapshots(&self, r: Request<Snapshot>) -> RpcResult<ListSnapshotsReply> {
        respond(self.find_snapshots(r).await)
    }

    async fn delete_snapshot(&self, r: Request<Snapshot>) -> RpcResult<Snapshot> {
        let Snapshot { dataset, name, .. } = r.get_ref().clone();
        respond(
            self.telemetry
                .propose(Command::DeleteSnapshot { dataset, name }, &author(&r))
                .await
                .map(|_| r.into_inner()),
        )
    }

    async fn set_share(&self, r: Request<Share>) -> RpcResult<Share> {
        respond(self.put_share(&author(&r), r.into_inner()).await)
    }

    async fn delete_share(&self, r: Request<Share>) -> RpcResult<Share> {
        let command = Command::DeleteShare { name: r.get_ref().name.clone() };
        respond(self.telemetry.propose(command, &author(&r)).await.map(|_| r.into_inner()))
    }

    async fn set_replicas(&self, r: Request<ReplicaSet>) -> RpcResult<ReplicaSet> {
        respond(self.put_replicas(r.into_inner()).await)
    }

    async fn get_replicas(&self, r: Request<ReplicaSet>) -> RpcResult<ReplicaSet> {
        respond(self.find_replicas(r.into_inner()).await)
    }

    async fn check_replicas(&self, r: Request<CheckReplicasRequest>) -> RpcResult<CheckReplicasReply> {
        respond(self.judge_replicas(r.into_inner()).await)
    }

    async fn create_volume(&self, r: Request<Volume>) -> RpcResult<Volume> {
        respond(self.add_volume(&author(&r), r.into_inner()).await)
    }

    async fn change_volume(&self, r: Request<ChangeVolumeRequest>) -> RpcResult<Volume> {
        respond(self.alter_volume(&author(&r), r.into_inner()).await)
    }

    async fn get_volume(&self, r: Request<VolumeRef>) -> RpcResult<Volume> {
        respond(self.find_volume(&r.into_inner().name).await)
    }

    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> RpcResult<ListVolumesReply> {
        respond(self.all_volumes().await)
    }

    async fn delete_volume(&self, r: Request<VolumeRef>) -> RpcResult<Volume> {
        respond(self.forget_volume(&author(&r), r.into_inner().name).await)
    }

    async fn use_volumes(&self, r: Request<UseVolumesRequest>) -> RpcResult<UseVolumesReply> {
        respond(match self.access(&r) {
            Ok(access) => self.record_usage_and_grant(r.into_inner(), access).await,
            Err(e) => Err(e),
        })
    }

    async fn join_export(&self, r: Request<JoinExportRequest>) -> RpcResult<JoinExportReply> {
        respond(self.join(r.into_inner()))
    }

    async fn open_session(&self, r: Request<OpenSessionRequest>) -> RpcResult<OpenSessionReply> {
        respond(self.open(owner(&r), r.into_inner()).await)
    }

    async fn keep_session(&self, r: Request<SessionRef>) -> RpcResult<KeepSessionReply> {
        respond(self.keep(r.into_inner()))
    }

    async fn close_session(&self, r: Request<SessionRef>) -> RpcResult<CloseSessionReply> {
        let r = r.into_inner();
        let command = Command::CloseSession { session: SessionId(r.session), incarnation: Incarnation(r.incarnation) };
        respond(match self.node.require_leader() {
            Ok(()) => self.telemetry.propose(command, "").await.map(|_| {
                self.lease_server.follow_sessions();
                CloseSessionReply {}
            }),
            Err(e) => Err(e),
        })
    }

    async fn list_sessions(&self, _: Request<ListSessionsRequest>) -> RpcResult<ListSessionsReply> {
        respond(self.sessions())
    }

    async fn hint(&self, r: Request<HintRequest>) -> RpcResult<HintReply> {
        let hints = r.into_inner().hints.into_iter().map(hint_from_wire).collect::<Result<Vec<_>>>();
        respond(
            self.node.require_leader().and(hints).map(|hints| HintReply { sessions: self.lease_server.hint(&hints) }),
        )
    }

    async fn tell_changes(&self, r: Request<ChangedPaths>) -> RpcResult<Ack> {
        respond(self.access(&r).and_then(|access| self.record_changes(r.into_inner(), access)).map(|()| Ack {}))
    }

    async fn watch_changes(&self, r: Request<WatchChangesRequest>) -> RpcResult<WatchChangesReply> {
        let access = self.access(&r).map_err(|e| to_status(&e))?;
        respond(tokio::select! {
            reply = self.await_changes(r.into_inner(), access) => reply,
            () = self.stop.stopped() => Err(Error::new(Kind::Unavailable, "this master is stopping")),
        })
    }

    async fn certify(&self, r: Request<CertifyRequest>) -> RpcResult<CertifyReply> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(self.issue(&peer, r.into_inner()).await)
    }

    async fn revoke(&self, r: Request<RevokeRequest>) -> RpcResult<RingReply> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(self.revoke_name(&peer, r.into_inner()).await)
    }

    async fn report(&self, r: Request<ReportRequest>) -> RpcResult<ReportReply> {
        respond(
            self.node
                .require_leader()
                .and(caller(&r))
                .and_then(|peer| self.telemetry.take_report(&peer, &owner(&r), r.into_inner())),
        )
    }

    async fn next_order(&self, r: Request<Reporter>) -> RpcResult<Order> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(tokio::select! {
            order = self.telemetry.next_order(&peer, owner(&r), r.get_ref()) => order,
            () = self.stop.stopped() => Err(Error::new(Kind::Unavailable, "this master is stopping")),
        })
    }

    async fn finish_order(&self, r: Request<OrderResult>) -> RpcResult<Ack> {
        self.telemetry.finish_order(r.into_inner());
        respond(Ok(Ack {}))
    }

    async fn update_job(&self, r: Request<Job>) -> RpcResult<Job> {
        // A job that a command runs by itself is nothing that the masters could start again.
        let update = Job { author: author(&r), owner: owner(&r), starts: 0, ..r.into_inner() };
        respond(match self.node.require_leader() {
            Ok(()) if update.id == 0 && (update.is_automatic() || update.measure) => {
                Err(Error::new(Kind::Invalid, "only the masters start such a job"))
            }
            Ok(()) => self.telemetry.update_job(update),
            Err(e) => Err(e),
        })
    }

    async fn page(&self, r: Request<PageRequest>) -> RpcResult<PageReply> {
        let peer = caller(&r).map_err(|e| to_status(&e))?;
        respond(Ok(self.dashboard.answer_call(&peer, r.into_inner()).await))
    }

    async fn copy_history(&self, r: Request<HistoryCursor>) -> RpcResult<HistoryChanges> {
        respond(tokio::task::block_in_place(|| self.telemetry.history.changes(r.into_inner())))
    }

    async fn add_master(&self, r: Request<MasterNode>) -> RpcResult<StatusReply> {
        let author = author(&r);
        let r = r.into_inner();
        respond(match convert::check_addr("the master's address", &r.addr) {
            Ok(()) => {
                self.node.add_master(r.node, &r.addr).await.map(|()| self.group_changed(&author, "Added", r.node))
            }
            Err(e) => Err(e),
        })
    }

    async fn backup(&self, _: Request<BackupRequest>) -> RpcResult<BackupReply> {
        respond(self.take_backup().await)
    }

    async fn restore(&self, r: Request<RestoreRequest>) -> RpcResult<RestoreReply> {
        respond(self.restore_part(&author(&r), r.into_inner()).await)
    }

    async fn rebuild(&self, r: Request<RebuildRequest>) -> RpcResult<StatusReply> {
        let rebuilt = self.node.rebuild(r.get_ref().assume_lost, self.lease_server.lease()).await;
        respond(rebuilt.map(|()| self.group_changed(&author(&r), "Rebuilt the group from", self.node.identity().node)))
    }

    async fn remove_master(&self, r: Request<MasterNode>) -> RpcResult<StatusReply> {
        let node = r.get_ref().node;
        respond(self.node.remove_master(node).await.map(|()| self.group_changed(&author(&r), "Removed", node)))
    }
}
