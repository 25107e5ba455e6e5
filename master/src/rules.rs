//! Says who may make each call to a master, and what the caller must own.
//!
//! [`RULES`] has a row for every RPC, and [`guard`] enforces it before a handler runs. A call
//! without a row is rejected.
//!
//! The masters have no keys for any store, so they cannot know who may use a file. All clients may
//! therefore take any lease or lock, and report their use of any volume. Tenants may not.

mod guard;

pub(crate) use guard::Guarded;

use efc_common::snapshot::split;
use efc_proto::control::lease_client_message::Kind as LeaseMessage;
use efc_proto::control::*;
use efc_proto::telemetry::{Job, ReportRequest, Reporter};
use efc_trust::Role;
use prost::{DecodeError, Message};

use Need::{Dataset, OwnerKey, RoleFor, Session};
use Role::{Admin, Client, Master, ReadOnly, Tenant, Worker};

/// Any caller with a certificate.
const ALL: &[Role] = &Role::ALL;
/// Roles that may read the cluster's state. Mounts need this to find other mounts.
const INSPECT: &[Role] = &[Admin, ReadOnly, Client];
/// Roles that may change the cluster's state.
const MANAGE: &[Role] = &[Admin];
/// The roles that have sessions. A tenant is a client restricted to the datasets in its
/// certificate. An administrator needs one to copy into a dataset.
const MOUNT: &[Role] = &[Admin, Client, Tenant];
/// Roles that send telemetry reports.
const REPORT: &[Role] = &[Client, Tenant, Worker];

/// A condition that a request puts on its caller.
enum Need {
    /// The caller has sent a key, which will own what the call creates.
    OwnerKey,
    /// The caller's key has opened this session. 0 names none.
    Session(u64),
    /// The caller's key runs this job, or the caller is an administrator.
    Job(Box<Job>),
    /// A worker's certificate fits this id.
    Worker(String),
    /// A tenant's certificate names this dataset.
    Dataset(String),
    /// The caller has one of these roles, or else gets this refusal.
    RoleFor(&'static [Role], &'static str),
}

/// Decodes the first message of a call, and returns its conditions.
type Needs = fn(&[u8]) -> Result<Vec<Need>, DecodeError>;

/// The rule for one RPC.
pub struct Rule {
    /// The RPC, as `SERVICE/METHOD`.
    pub call: &'static str,
    /// The roles that may make the call.
    pub roles: &'static [Role],
    /// `None` if the call concerns the whole cluster, or only the caller itself.
    needs: Option<Needs>,
}

macro_rules! rules {
    (@needs) => { None };
    (@needs $r:ident $message:ty, $needs:expr) => {
        Some(|bytes| <$message>::decode(bytes).map(|$r| Vec::from_iter($needs)))
    };
    ($($call:literal, $roles:expr $(, |$r:ident: $message:ty| $needs:expr)?;)*) => {
        &[$(Rule { call: $call, roles: $roles, needs: rules!(@needs $($r $message, $needs)?) }),*]
    };
}

/// The rules of all RPCs.
pub const RULES: &[Rule] = rules! {
    "Cluster/Status",         ALL;
    "Cluster/GetRing",        ALL;
    // A caller gets a certificate like its own. Only administrators get join tokens.
    "Cluster/Certify",        ALL;
    "Cluster/Revoke",         MANAGE;
    "Cluster/ListSessions",   INSPECT;
    // Workers look up what a tenant may read, and which credentials a dataset lends.
    "Cluster/GetDataset",     &[Admin, ReadOnly, Client, Tenant, Worker], |r: DatasetRef| dataset_ref(r);
    // Workers free the cached data of deleted datasets.
    "Cluster/ListDatasets",   &[Admin, ReadOnly, Client, Worker];
    "Cluster/GetSecrets",     &[Worker];
    "Cluster/GetVolume",      INSPECT;
    "Cluster/ListVolumes",    INSPECT;
    // A worker whose registration has expired checks whether another has taken its name.
    "Cluster/ListWorkers",    &[Admin, ReadOnly, Client, Worker];
    "Cluster/RegisterWorker", &[Worker], |r: RegisterWorkerRequest| r.worker.map(|w| Need::Worker(w.id));
    "Cluster/Heartbeat",      &[Worker], |r: HeartbeatRequest| [Need::Worker(r.id)];
    "Cluster/DrainWorker",    &[Admin, Worker], |r: WorkerRef| departure(r);
    "Cluster/LeaveWorker",    &[Admin, Worker], |r: WorkerRef| departure(r);
    "Cluster/UndrainWorker",  MANAGE;
    "Cluster/CreateDataset",  MANAGE;
    "Cluster/ChangeDataset",  MANAGE;
    "Cluster/WatchDataset",   MOUNT, |r: DatasetRevision| [Dataset(r.name)];
    "Cluster/DeleteDataset",  MANAGE;
    // Clients may pin and warm at the workers anyway. The lists have the names of files.
    "Cluster/AddPin",         &[Admin, Client];
    "Cluster/RemovePins",     &[Admin, Client];
    "Cluster/ListPins",       &[Admin, Client];
    "Cluster/StartJob",       &[Admin, Client];
    "Cluster/ListJobs",       &[Admin, Client];
    "Cluster/ListAlerts",     INSPECT;
    "Cluster/RecordMirrorRun", MANAGE;
    "Cluster/CreateSnapshot", MANAGE;
    // Workers load the snapshots that are pinned.
    "Cluster/ListSnapshots",  &[Admin, ReadOnly, Client, Tenant, Worker], |r: Snapshot| [Dataset(r.dataset)];
    "Cluster/DeleteSnapshot", MANAGE;
    "Cluster/SetShare",       MANAGE;
    "Cluster/DeleteShare",    MANAGE;
    "Cluster/SetReplicas",    &[Client], |r: ReplicaSet| [Session(r.session)];
    "Cluster/GetReplicas",    &[Client], |r: ReplicaSet| [Session(r.session)];
    "Cluster/CheckReplicas",  &[Worker], |r: CheckReplicasRequest| [Need::Worker(r.worker)];
    "Cluster/CreateVolume",   MANAGE;
    "Cluster/ChangeVolume",   MANAGE;
    "Cluster/DeleteVolume",   MANAGE;
    "Cluster/RemoveMaster",   MANAGE;
    "Cluster/Backup",         MANAGE;
    "Cluster/Restore",        MANAGE;
    "Cluster/Rebuild",        MANAGE;
    // A new master adds itself.
    "Cluster/AddMaster",      &[Admin, Master];
    // Masters forward notifications from object stores, and mounts report renamed directories.
    "Cluster/Hint",           &[Admin, Master, Client];
    // A tenant may name only the paths of its datasets.
    "Cluster/TellChanges",    MOUNT;
    "Cluster/WatchChanges",   MOUNT;
    // Mounts report their usage, and administrators submit recounts. The reply leaves out the
    // volumes outside a tenant's datasets, and its reports on them do not count.
    "Cluster/UseVolumes",     &[Admin, Client, Tenant];
    // The reply has the handles of other mounts' directories.
    "Cluster/JoinExport",     &[Admin, Client];
    "Cluster/OpenSession",    MOUNT, |r: OpenSessionRequest| opening(r);
    "Cluster/KeepSession",    MOUNT, |r: SessionRef| [Session(r.session)];
    "Cluster/CloseSession",   MOUNT, |r: SessionRef| [Session(r.session)];
    "Cluster/Report",         REPORT, |r: ReportRequest| reporter(r.reporter.unwrap_or_default());
    "Cluster/NextOrder",      REPORT, |r: Reporter| reporter(r);
    // The id of an order is random, and only its recipient knows it.
    "Cluster/FinishOrder",    REPORT;
    "Cluster/UpdateJob",      &[Admin, Client, Worker], |r: Job| [Need::Job(r.into())];
    // Followers forward dashboard requests to the leader.
    "Cluster/Page",           &[Admin, ReadOnly, Master];
    "Cluster/CopyHistory",    &[Master];
    "Leases/Talk",            &[Admin, Client], |r: LeaseClientMessage| greeting(r);
    "Raft/Hello",             &[Master];
    "Raft/Append",            &[Master];
    "Raft/Vote",              &[Master];
    "Raft/PreVote",           &[Master];
    "Raft/Snapshot",          &[Master];
};

/// What a refusal calls an RPC without a row.
pub(crate) const UNKNOWN_CALL: &str = "an unknown call";

/// The RPCs that a join token may call, to find a master and to get a certificate.
const TOKEN_MAY_CALL: [&str; 2] = ["Cluster/Status", "Cluster/Certify"];

fn dataset_ref(r: DatasetRef) -> [Need; 1] {
    // No certificate names a dataset by its id.
    [Dataset(if r.id == 0 { r.name } else { format!("#{}", r.id) })]
}

fn departure(r: WorkerRef) -> impl Iterator<Item = Need> {
    // A change without an incarnation outlasts restarts. A worker that shuts down names its own.
    let lasting = (r.incarnation == 0).then_some(RoleFor(MANAGE, "only an administrator may drain or forget a worker"));
    [Need::Worker(r.id)].into_iter().chain(lasting)
}

fn opening(r: OpenSessionRequest) -> impl Iterator<Item = Need> {
    let leases =
        r.leases.then_some(RoleFor(&[Admin, Client], "a tenant cannot use leases: mount with consistency=ttl=60"));
    let export = (!r.export.is_empty()).then_some(RoleFor(&[Admin, Client], "a tenant joins no export"));
    [OwnerKey, Dataset(split(&r.dataset).0.into())].into_iter().chain(leases).chain(export).chain([Session(r.resume)])
}

/// A mount's key is part of its id on the dashboard, so nobody else can report as that mount.
fn reporter(r: Reporter) -> [Need; 1] {
    [if r.worker.is_empty() { OwnerKey } else { Need::Worker(r.worker) }]
}

/// The first message names the session of the whole stream.
fn greeting(r: LeaseClientMessage) -> Option<Need> {
    if let Some(LeaseMessage::Hello(hello)) = r.kind { Some(Session(hello.session)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Returns all RPCs in `control.proto`, as `SERVICE/METHOD`.
    fn declared() -> BTreeSet<String> {
        let text = include_str!("../../proto/efc/control.proto");
        let mut service = "";
        let mut all = BTreeSet::new();
        for line in text.lines().map(str::trim_start) {
            let word = |after: &str| line.strip_prefix(after)?.split(|c: char| !c.is_alphanumeric()).next();
            if let Some(name) = word("service ") {
                service = name;
            } else if let Some(name) = word("rpc ") {
                all.insert(format!("{service}/{name}"));
            }
        }
        all
    }

    #[test]
    fn the_table_has_each_rpc_once() {
        let listed: BTreeSet<String> = RULES.iter().map(|rule| rule.call.to_string()).collect();
        assert_eq!(listed.len(), RULES.len());
        assert_eq!(listed, declared());
        assert!(listed.len() > 20);
    }
}
