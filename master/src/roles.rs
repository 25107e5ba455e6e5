//! Authorizes gRPC calls by the role in the caller's certificate.
//!
//! [`MAY_CALL`] lists every RPC of a master. Calls that are not listed are rejected.

use efc_common::{Error, Kind};
use efc_proto::status::to_status;
use efc_trust::role::Standing;
use efc_trust::{Peer, Role, Trust};
use futures::future::{Either, Ready, ready};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use Role::{Admin, Client, Master, ReadOnly, Tenant, Worker};

/// Any caller with a certificate.
const ALL: &[Role] = &Role::ALL;
/// Roles that may read the cluster's state. Mounts need this to find other mounts.
const INSPECT: &[Role] = &[Admin, ReadOnly, Client];
/// Roles that may change the cluster's state.
const MANAGE: &[Role] = &[Admin];
/// The roles of mounts. A tenant is a client restricted to the datasets in its certificate, and
/// each RPC also checks that restriction.
const MOUNT: &[Role] = &[Client, Tenant];
/// Roles that send telemetry reports.
const REPORT: &[Role] = &[Client, Tenant, Worker];

/// Maps each RPC, as `SERVICE/METHOD`, to the roles that may call it.
#[rustfmt::skip]
pub const MAY_CALL: &[(&str, &[Role])] = &[
    ("Cluster/Status",         ALL),
    ("Cluster/GetRing",        ALL),
    // Callers may renew their own certificate. Administrators may request join tokens.
    ("Cluster/Certify",        ALL),
    ("Cluster/Revoke",         MANAGE),
    ("Cluster/ListSessions",   INSPECT),
    // Workers look up what a tenant may read, and which credentials a dataset lends.
    ("Cluster/GetDataset",     &[Admin, ReadOnly, Client, Tenant, Worker]),
    // Workers free the cached data of deleted datasets.
    ("Cluster/ListDatasets",   &[Admin, ReadOnly, Client, Worker]),
    ("Cluster/GetSecrets",     &[Worker]),
    ("Cluster/GetVolume",      INSPECT),
    ("Cluster/ListVolumes",    INSPECT),
    // A worker whose registration has expired checks whether another has taken its name.
    ("Cluster/ListWorkers",    &[Admin, ReadOnly, Client, Worker]),
    ("Cluster/RegisterWorker", &[Worker]),
    ("Cluster/Heartbeat",      &[Worker]),
    // A worker that shuts down drains and removes itself, naming its incarnation. Only an
    // administrator may omit the incarnation.
    ("Cluster/DrainWorker",    &[Admin, Worker]),
    ("Cluster/LeaveWorker",    &[Admin, Worker]),
    ("Cluster/UndrainWorker",  MANAGE),
    ("Cluster/CreateDataset",  MANAGE),
    ("Cluster/DeleteDataset",  MANAGE),
    ("Cluster/CreateSnapshot", MANAGE),
    ("Cluster/ListSnapshots",  &[Admin, ReadOnly, Client, Tenant]),
    ("Cluster/DeleteSnapshot", MANAGE),
    ("Cluster/SetShare",       MANAGE),
    ("Cluster/DeleteShare",    MANAGE),
    ("Cluster/SetReplicas",    &[Client]),
    ("Cluster/GetReplicas",    &[Client]),
    ("Cluster/CheckReplicas",  &[Worker]),
    ("Cluster/CreateVolume",   MANAGE),
    ("Cluster/ChangeVolume",   MANAGE),
    ("Cluster/DeleteVolume",   MANAGE),
    ("Cluster/RemoveMaster",   MANAGE),
    ("Cluster/Backup",         MANAGE),
    ("Cluster/Restore",        MANAGE),
    ("Cluster/Rebuild",        MANAGE),
    // A new master adds itself.
    ("Cluster/AddMaster",      &[Admin, Master]),
    // Masters forward notifications from object stores, and mounts report renamed directories.
    ("Cluster/Hint",           &[Admin, Master, Client]),
    // Mounts report their usage, and administrators submit recounts.
    ("Cluster/UseVolumes",     &[Admin, Client, Tenant]),
    ("Cluster/OpenSession",    MOUNT),
    ("Cluster/KeepSession",    MOUNT),
    ("Cluster/CloseSession",   MOUNT),
    ("Cluster/Report",         REPORT),
    ("Cluster/NextOrder",      REPORT),
    ("Cluster/FinishOrder",    REPORT),
    ("Cluster/UpdateJob",      &[Admin, Client, Worker]),
    // Followers forward dashboard requests to the leader.
    ("Cluster/Page",           &[Admin, ReadOnly, Master]),
    ("Cluster/CopyHistory",    &[Master]),
    ("Leases/Talk",            &[Client]),
    ("Raft/Hello",             &[Master]),
    ("Raft/Append",            &[Master]),
    ("Raft/Vote",              &[Master]),
    ("Raft/Snapshot",          &[Master]),
];

/// The RPCs that a join token may call, to find a master and to get a certificate.
const TOKEN_MAY_CALL: [&str; 2] = ["Cluster/Status", "Cluster/Certify"];

/// Returns the [`MAY_CALL`] entry for a path of the form `/efc.control.SERVICE/METHOD`. An unknown
/// path allows no roles.
fn entry(path: &str) -> (&'static str, &'static [Role]) {
    let name = path.strip_prefix("/efc.control.").unwrap_or_default();
    MAY_CALL.iter().find(|(rpc, _)| *rpc == name).copied().unwrap_or(("an unknown call", &[]))
}

/// Wraps a gRPC service and rejects the calls that [`MAY_CALL`] does not allow.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    service: S,
    trust: Trust,
}

impl<S> Guarded<S> {
    pub(crate) fn new(service: S, trust: &Trust) -> Self {
        Guarded { service, trust: trust.clone() }
    }

    fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let Some(peer) = request.extensions().get::<Peer>() else {
            return Err(Error::new(Kind::PermissionDenied, "the caller's identity is unknown"));
        };
        let (name, roles) = entry(request.uri().path());
        let is_joining = matches!(peer.standing, Standing::Token(_)) && TOKEN_MAY_CALL.contains(&name);
        if peer.is_one_of(roles) || is_joining { Ok(()) } else { Err(self.trust.refused_role(peer, name)) }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for Guarded<S>
where
    S: Service<Request<B>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        match self.check(&request) {
            Ok(()) => Either::Left(self.service.call(request)),
            Err(e) => Either::Right(ready(Ok(to_status(&e).into_http()))),
        }
    }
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
        let listed: BTreeSet<String> = MAY_CALL.iter().map(|(rpc, _)| rpc.to_string()).collect();
        assert_eq!(listed.len(), MAY_CALL.len());
        assert_eq!(listed, declared());
        assert!(listed.len() > 20);
    }
}
