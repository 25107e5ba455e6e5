//! The gRPC client for the masters, the Raft group that coordinates the cluster.
//!
//! Given the address of any master, [`MasterClient`] discovers the others, finds the leader and
//! follows redirects. It retries while a master is down or an election is in progress. One timeout
//! covers all attempts of a call, after which the call fails with [`Kind::Unavailable`].
//!
//! A command is retried even if it may already have been applied, and the masters are designed for
//! that. For example, creating the same dataset twice creates it once. Registering a worker twice
//! just starts a new incarnation (lifetime) of it.

mod pins;
mod pool;
mod recovery;
mod routing;
mod snapshots;
mod telemetry;
mod volumes;

pub use recovery::NO_LEADER_CURE;
pub use telemetry::ORDER_POLL;

use crate::channel::endpoint;
use bytes::Bytes;
use efc_common::hint::{CHANGES_POLL, Hint};
use efc_common::id::{ContentId, Incarnation, SessionId};
use efc_common::{Error, Kind, Result};
use efc_proto::control::cluster_client::ClusterClient;
use efc_proto::control::{
    CertifyRequest, ChangedPaths, Dataset, DatasetPermission, DatasetRef, GetSecretsReply, GetSecretsRequest,
    HeartbeatReply, HeartbeatRequest, HintRequest, KeepSessionReply, ListSessionsRequest, ListWorkersReply,
    ListWorkersRequest, MasterNode, OpenSessionReply, OpenSessionRequest, RegisterWorkerReply, RegisterWorkerRequest,
    RevokeRequest, RingReply, Session, SessionRef, StatusReply, StatusRequest, WatchChangesReply, WatchChangesRequest,
    WorkerLoad, WorkerRef,
};
use efc_proto::lease::hint_to_wire;
use efc_proto::status::from_status;
use efc_trust::role::Permission;
use efc_trust::{Role, Trust};
use parking_lot::Mutex;
use routing::{KnownMasters, Route};
use std::sync::Arc;
use std::time::Duration;
use tonic::Request;
use tonic::transport::Channel;

/// The default timeout for a call, including all retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for one attempt. It exceeds the leader's timeout for a Raft proposal, so that the
/// leader's own error arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout for adding or removing a master, which may have to wait for a node to catch up.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(40);

/// A client for the master group. Clones share their connections and the known leader.
#[derive(Clone)]
pub struct MasterClient {
    shared: Arc<MasterClientState>,
    deadline: Duration,
    /// See [`efc_proto::owner`].
    owner_key: u128,
    /// The NFS export that its sessions use.
    export: String,
}

struct MasterClientState {
    /// The configured addresses, which are always kept.
    seeds: Vec<String>,
    trust: Trust,
    known: Mutex<KnownMasters>,
}

impl std::fmt::Debug for MasterClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MasterClient").field("masters", &self.addrs()).finish_non_exhaustive()
    }
}

impl MasterClient {
    /// Creates a client from the `host:port` addresses of one or more masters. It discovers the
    /// other masters, connects on first use, and authenticates with the certificate in `trust`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the list is empty or an address is not `host:port`.
    pub fn new(addrs: Vec<String>, trust: &Trust) -> Result<Self> {
        let seeds: Vec<String> = addrs.iter().map(|a| a.trim().trim_start_matches("http://").to_string()).collect();
        if seeds.is_empty() {
            return Err(Error::new(Kind::Invalid, "no master address given; pass --master host:port[,host:port]"));
        }
        for a in &seeds {
            endpoint(a)?;
        }
        let shared = MasterClientState { seeds, trust: trust.clone(), known: Mutex::default() };
        Ok(MasterClient {
            shared: Arc::new(shared),
            deadline: CALL_TIMEOUT,
            owner_key: rand::random(),
            export: String::new(),
        })
    }

    /// Returns this client's certificate and trusted authority.
    pub fn trust(&self) -> &Trust {
        &self.shared.trust
    }

    /// Returns a clone with a different timeout per call, including retries. The default is 10 s.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        MasterClient { deadline, ..self.clone() }
    }

    /// Returns a client that owns the sessions of `owner_key`. By default, the key is random.
    pub fn with_owner_key(self, owner_key: u128) -> Self {
        MasterClient { owner_key, ..self }
    }

    /// Returns a client whose sessions use an `export` that it has joined.
    pub fn with_export(self, export: String) -> Self {
        MasterClient { export, ..self }
    }

    /// Returns the NFS exports in use that are not among those `compared`. If there are none,
    /// others see `export` from now on.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn join_export(&self, export: String, compared: Vec<String>) -> Result<Vec<String>> {
        let request = efc_proto::control::JoinExportRequest { export, compared };
        Ok(self.call(Route::Leader, &request, |mut c, r| async move { c.join_export(r).await }).await?.others)
    }

    /// Returns the key that owns this client's replica sets. It is of no use at the masters.
    pub fn key_for_workers(&self) -> Bytes {
        Bytes::copy_from_slice(&ContentId::of(&[b"workers", &self.owner_key.to_le_bytes()]).0)
    }

    /// Returns the status of the group from the leader, or from any master if no leader is
    /// reachable.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no master replies in time.
    pub async fn status(&self) -> Result<StatusReply> {
        let first = self.call(Route::Any, &StatusRequest {}, |mut c, r| async move { c.status(r).await }).await?;
        self.update_masters(&first);
        if first.is_disk_stuck && !first.leader {
            // It cannot learn who has replaced it.
            let others = first.masters.iter().filter(|master| master.node != first.node);
            let replies = futures::future::join_all(others.map(|master| self.status_of(&master.addr))).await;
            return Ok(replies.into_iter().flatten().find(|reply| reply.leader).unwrap_or(first));
        }
        if first.leader || first.leader_addr.is_empty() {
            return Ok(first);
        }
        let at_leader = self.status_of(&first.leader_addr).await.ok().filter(|s| s.leader);
        Ok(at_leader.unwrap_or(first))
    }

    /// Returns the status reported by the master at `addr`, without retrying.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] or [`Kind::Timeout`] if that master does not reply.
    pub async fn status_of(&self, addr: &str) -> Result<StatusReply> {
        let mut client = self.client(addr)?;
        let mut request = Request::new(StatusRequest {});
        request.set_timeout(self.deadline.min(ATTEMPT_TIMEOUT));
        let reply = client.status(request).await.map_err(|s| from_status(&s).with("master", addr))?.into_inner();
        self.update_masters(&reply);
        Ok(reply)
    }

    /// Registers a worker, starting a new incarnation.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for invalid fields, or [`Kind::Unavailable`] if no leader replies
    /// in time.
    pub async fn register_worker(&self, request: RegisterWorkerRequest) -> Result<RegisterWorkerReply> {
        let reply = self.call(Route::Leader, &request, |mut c, r| async move { c.register_worker(r).await }).await?;
        if let Some(ring) = &reply.ring {
            self.learn_revocations(ring);
        }
        Ok(reply)
    }

    /// Reports that a worker is alive, along with its load.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] or [`Kind::NotFound`] if the worker must register again.
    pub async fn heartbeat(&self, id: &str, incarnation: Incarnation, load: WorkerLoad) -> Result<HeartbeatReply> {
        let request = HeartbeatRequest { id: id.into(), incarnation: incarnation.0, load: Some(load) };
        self.call(Route::Leader, &request, |mut c, r| async move { c.heartbeat(r).await }).await
    }

    /// Removes a worker from the ring, which assigns blocks of files to workers. Incarnation 0
    /// matches any incarnation.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown worker, or [`Kind::Stale`] for an old incarnation.
    /// Returns [`Kind::PermissionDenied`] if anyone but an administrator passes incarnation 0.
    pub async fn drain_worker(&self, id: &str, incarnation: Incarnation) -> Result<RingReply> {
        let request = WorkerRef { id: id.into(), incarnation: incarnation.0 };
        self.call(Route::Leader, &request, |mut c, r| async move { c.drain_worker(r).await }).await
    }

    /// Puts a drained worker back into the ring.
    ///
    /// # Errors
    /// See [`MasterClient::drain_worker`].
    pub async fn undrain_worker(&self, id: &str, incarnation: Incarnation) -> Result<RingReply> {
        let request = WorkerRef { id: id.into(), incarnation: incarnation.0 };
        self.call(Route::Leader, &request, |mut c, r| async move { c.undrain_worker(r).await }).await
    }

    /// Deregisters a worker that is shutting down. With incarnation 0, deletes the record of a
    /// worker that is already gone.
    ///
    /// # Errors
    /// Fails like [`MasterClient::drain_worker`], or with [`Kind::Busy`] if the worker to delete is
    /// still alive.
    pub async fn leave_worker(&self, id: &str, incarnation: Incarnation) -> Result<RingReply> {
        let request = WorkerRef { id: id.into(), incarnation: incarnation.0 };
        self.call(Route::Leader, &request, |mut c, r| async move { c.leave_worker(r).await }).await
    }

    /// Returns all known workers, with their load and the time since their last heartbeat.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no leader replies in time.
    pub async fn list_workers(&self) -> Result<ListWorkersReply> {
        self.call(Route::Leader, &ListWorkersRequest {}, |mut c, r| async move { c.list_workers(r).await }).await
    }

    /// Creates a dataset, or returns the existing one if it is identical.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for an invalid field, or [`Kind::AlreadyExists`] if a different
    /// dataset has the same name.
    pub async fn create_dataset(&self, dataset: Dataset) -> Result<Dataset> {
        self.call(Route::Leader, &dataset, |mut c, r| async move { c.create_dataset(r).await }).await
    }

    /// Returns the dataset secrets with which workers encrypt their disks.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no leader replies in time.
    pub async fn get_secrets(&self) -> Result<GetSecretsReply> {
        self.call(Route::Leader, &GetSecretsRequest {}, |mut c, r| async move { c.get_secrets(r).await }).await
    }

    /// Returns the dataset called `name`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if it does not exist.
    pub async fn get_dataset(&self, name: &str) -> Result<Dataset> {
        self.find_dataset(&DatasetRef { name: name.into(), ..Default::default() }).await
    }

    /// Returns a dataset by its name or its id.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if it does not exist.
    pub async fn find_dataset(&self, which: &DatasetRef) -> Result<Dataset> {
        self.call(Route::Any, which, |mut c, r| async move { c.get_dataset(r).await }).await
    }

    /// Replaces the dataset that has this id and revision, and returns the next revision.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if somebody else has changed it meanwhile.
    pub async fn change_dataset(&self, dataset: &Dataset) -> Result<Dataset> {
        self.call(Route::Leader, dataset, |mut c, r| async move { c.change_dataset(r).await }).await
    }

    /// Waits up to [`ORDER_POLL`] for a later revision of a dataset, and returns what a master has.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if that master does not know the dataset.
    pub async fn watch_dataset(&self, known: &efc_proto::control::DatasetRevision) -> Result<Dataset> {
        self.call_within(Route::Any, ORDER_POLL, known, |mut c, r| async move { c.watch_dataset(r).await }).await
    }

    /// Returns all datasets, sorted by name.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no master replies in time.
    pub async fn list_datasets(&self) -> Result<Vec<Dataset>> {
        Ok(self.list_datasets_and_shares().await?.datasets)
    }

    /// Records a run of `efc sync --mirror`.
    ///
    /// # Errors
    /// Fails if the dataset has been deleted.
    pub async fn record_mirror_run(&self, run: &efc_proto::telemetry::MirrorRun) -> Result<()> {
        self.call(Route::Leader, run, |mut c, r| async move { c.record_mirror_run(r).await }).await.map(drop)
    }

    /// Deletes a dataset and returns its definition.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if it does not exist, or [`Kind::Busy`] while it is mounted.
    pub async fn delete_dataset(&self, name: &str) -> Result<Dataset> {
        let request = DatasetRef { name: name.into(), ..Default::default() };
        self.call(Route::Leader, &request, |mut c, r| async move { c.delete_dataset(r).await }).await
    }

    /// Opens a session. If `resume` gives a session and its current incarnation, starts the next
    /// incarnation of that session instead.
    ///
    /// # Errors
    /// - [`Kind::Exhausted`] if the cluster has too many sessions.
    /// - [`Kind::NotFound`] or [`Kind::Stale`] if the session to resume has ended or has a
    ///   different incarnation. This also happens when a reply is lost and the call is retried.
    pub async fn open_session(
        &self,
        client: &str,
        dataset: &str,
        resume: Option<(SessionId, Incarnation)>,
        leases: bool,
    ) -> Result<OpenSessionReply> {
        let (resume, incarnation) = resume.map_or((0, 0), |(s, i)| (s.0, i.0));
        let request = OpenSessionRequest {
            client: client.into(),
            dataset: dataset.into(),
            resume,
            incarnation,
            leases,
            export: self.export.clone(),
        };
        self.call(Route::Leader, &request, |mut c, r| async move { c.open_session(r).await }).await
    }

    /// Renews a session.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] or [`Kind::NotFound`] if the client must open a new session.
    pub async fn keep_session(&self, session: SessionId, incarnation: Incarnation) -> Result<KeepSessionReply> {
        let request = SessionRef { session: session.0, incarnation: incarnation.0 };
        self.call(Route::Leader, &request, |mut c, r| async move { c.keep_session(r).await }).await
    }

    /// Ends a session.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown session, or [`Kind::Stale`] if a newer incarnation
    /// has taken it over.
    pub async fn close_session(&self, session: SessionId, incarnation: Incarnation) -> Result<()> {
        let request = SessionRef { session: session.0, incarnation: incarnation.0 };
        self.call(Route::Leader, &request, |mut c, r| async move { c.close_session(r).await }).await?;
        Ok(())
    }

    /// Returns all client sessions.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no leader replies in time.
    pub async fn list_sessions(&self) -> Result<Vec<Session>> {
        let all = self
            .call(Route::Leader, &ListSessionsRequest {}, |mut c, r| async move { c.list_sessions(r).await })
            .await?;
        Ok(all.sessions)
    }

    /// Exchanges this client's certificate or join token for a certificate with the same
    /// permissions, for `name` and `public_key` ([`efc_trust::authority::NewKey::public`]). Returns
    /// the authority's certificate and the new one.
    ///
    /// Administrators can instead get a join token. `token_for` gives its role and, for a tenant,
    /// its datasets.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if the caller may not request that role or name,
    /// [`Kind::AlreadyExists`] if its token is spent, or [`Kind::Unavailable`] if no master has the
    /// authority's key.
    pub async fn certify(
        &self,
        token_for: Option<(Role, Vec<Permission>)>,
        name: &str,
        lifetime: Duration,
        public_key: &[u8],
    ) -> Result<(String, String)> {
        let (role, datasets) = token_for.map_or_else(Default::default, |(role, datasets)| (role.name(), datasets));
        let permission = |p: Permission| DatasetPermission { dataset: p.dataset, write: p.write };
        let request = CertifyRequest {
            role: role.into(),
            name: name.into(),
            validity_ms: u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX),
            public_key: public_key.to_vec().into(),
            datasets: datasets.into_iter().map(permission).collect(),
        };
        let reply = self.call(Route::Any, &request, |mut c, r| async move { c.certify(r).await }).await?;
        Ok((reply.authority, reply.certificate))
    }

    /// Revokes the certificates and join tokens that `name` has for any of `roles`. An empty name
    /// stands for the shared certificates.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if that would revoke the caller's own certificate.
    pub async fn revoke(&self, roles: &[Role], name: &str) -> Result<()> {
        let request = RevokeRequest { roles: roles.iter().map(ToString::to_string).collect(), name: name.into() };
        self.call(Route::Leader, &request, |mut c, r| async move { c.revoke(r).await }).await.map(drop)
    }

    fn learn_revocations(&self, ring: &RingReply) {
        self.trust().revoke(ring.revocations.iter().map(|r| (r.role.as_str(), r.name.as_str(), r.at_us)));
    }

    /// Adds the node at `addr` to the group as a voter. Allows 40 s for the node to catch up, even
    /// if the client's timeout is shorter.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the process at `addr` has a different node id or belongs to
    /// another cluster.
    pub async fn add_master(&self, node: u64, addr: &str) -> Result<StatusReply> {
        let request = MasterNode { node, addr: addr.into(), voter: true, matched: 0 };
        let client = self.with_deadline(self.deadline.max(MEMBERSHIP_TIMEOUT));
        let call = |mut c: ClusterClient<Channel>, r| async move { c.add_master(r).await };
        client.call_within(Route::Leader, MEMBERSHIP_TIMEOUT - ATTEMPT_TIMEOUT, &request, call).await
    }

    /// Removes a master from the group.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown node, [`Kind::Invalid`] for the last master, or
    /// [`Kind::Busy`] if the remaining masters would have no quorum.
    pub async fn remove_master(&self, node: u64) -> Result<StatusReply> {
        let request = MasterNode { node, addr: String::new(), voter: true, matched: 0 };
        let client = self.with_deadline(self.deadline.max(MEMBERSHIP_TIMEOUT));
        let call = |mut c: ClusterClient<Channel>, r| async move { c.remove_master(r).await };
        client.call_within(Route::Leader, MEMBERSHIP_TIMEOUT - ATTEMPT_TIMEOUT, &request, call).await
    }

    /// Asks the leader to notify all sessions of changes in buckets. Returns the number of sessions
    /// notified.
    ///
    /// # Errors
    /// Fails if the leader is unreachable or rejects the hints.
    pub async fn hint(&self, hints: &[Hint]) -> Result<u64> {
        let request = HintRequest { hints: hints.iter().map(hint_to_wire).collect() };
        let call = |mut c: ClusterClient<Channel>, r| async move { c.hint(r).await };
        Ok(self.call(Route::Leader, &request, call).await?.sessions)
    }

    /// Reports changed paths for the tenants that watch them.
    ///
    /// # Errors
    /// Fails if the leader is unreachable or rejects the paths.
    pub async fn tell_changes(&self, news: &ChangedPaths) -> Result<()> {
        self.call(Route::Leader, news, |mut c, r| async move { c.tell_changes(r).await }).await.map(drop)
    }

    /// Long-polls for changed paths. The reply has none if [`CHANGES_POLL`] passes without any.
    ///
    /// # Errors
    /// Fails if the leader is unreachable or rejects the request.
    pub async fn watch_changes(&self, request: &WatchChangesRequest) -> Result<WatchChangesReply> {
        let call = |mut c: ClusterClient<Channel>, r| async move { c.watch_changes(r).await };
        self.call_within(Route::Leader, CHANGES_POLL, request, call).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_are_checked() {
        for bad in ["", "host", "host:", ":1", "host:port", "a b:1"] {
            assert!(
                MasterClient::new(vec![bad.into()], &Trust::default()).is_err_and(|e| e.is(Kind::Invalid)),
                "{bad}"
            );
        }
        assert!(MasterClient::new(vec![], &Trust::default()).is_err());
        let c = MasterClient::new(vec![" http://h:1".into(), "[::1]:2".into()], &Trust::default()).expect("good");
        assert_eq!(c.addrs(), ["h:1", "[::1]:2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn call_to_unreachable_masters_fails_within_the_timeout() {
        let gone = "127.0.0.1:1";
        let c = MasterClient::new(vec![gone.into()], &Trust::default())
            .expect("new")
            .with_deadline(Duration::from_millis(300));
        let began = tokio::time::Instant::now();
        let e = c.list_workers().await.expect_err("no master is listening");
        assert!(e.is(Kind::Unavailable) && e.to_string().contains(gone), "{e}");
        assert!(began.elapsed() < Duration::from_millis(400));
    }
}
