//! Which role may call what. Every RPC of a master stands in [`MAY_CALL`]; what does not stand
//! there is refused.

use efc_common::{Error, Kind};
use efc_proto::status::to_status;
use efc_trust::{Peer, Role, Trust};
use futures::future::{Either, Ready, ready};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use Role::{Admin, Client, Master, ReadOnly, Tenant, Worker};

/// Everybody who has a certificate.
const ALL: &[Role] = &Role::ALL;
/// Those who look at the state of the cluster. A mount does so when it looks for others like
/// itself.
const LOOK: &[Role] = &[Admin, ReadOnly, Client];
/// Those who change it.
const MANAGE: &[Role] = &[Admin];
/// Mounts. What a tenant may name in these calls is checked by each of them.
const MOUNT: &[Role] = &[Client, Tenant];
/// Those who report to the dashboard.
const REPORT: &[Role] = &[Client, Tenant, Worker];

/// Service and method, and the roles that may call it.
#[rustfmt::skip]
pub const MAY_CALL: &[(&str, &[Role])] = &[
    ("Cluster/Status",         ALL),
    ("Cluster/GetRing",        ALL),
    // For one like their own. Administrators may name any role.
    ("Cluster/Certify",        ALL),
    ("Cluster/ListSessions",   LOOK),
    // Workers look up what a tenant may read.
    ("Cluster/GetDataset",     &[Admin, ReadOnly, Client, Tenant, Worker]),
    ("Cluster/ListDatasets",   LOOK),
    ("Cluster/GetSecrets",     &[Worker]),
    ("Cluster/GetVolume",      LOOK),
    ("Cluster/ListVolumes",    LOOK),
    // A worker that was given up looks whether another has its name by now.
    ("Cluster/ListWorkers",    &[Admin, ReadOnly, Client, Worker]),
    ("Cluster/RegisterWorker", &[Worker]),
    ("Cluster/Heartbeat",      &[Worker]),
    // A worker that ends says so itself.
    ("Cluster/DrainWorker",    &[Admin, Worker]),
    ("Cluster/LeaveWorker",    &[Admin, Worker]),
    ("Cluster/UndrainWorker",  MANAGE),
    ("Cluster/CreateDataset",  MANAGE),
    ("Cluster/DeleteDataset",  MANAGE),
    ("Cluster/CreateVolume",   MANAGE),
    ("Cluster/ChangeVolume",   MANAGE),
    ("Cluster/DeleteVolume",   MANAGE),
    ("Cluster/RemoveMaster",   MANAGE),
    // A new master asks for itself.
    ("Cluster/AddMaster",      &[Admin, Master]),
    // Masters pass on what stores have told them, and mounts that they have renamed a directory.
    ("Cluster/Hint",           &[Admin, Master, Client]),
    // Mounts count what they write, and an administrator counts anew.
    ("Cluster/UseVolumes",     &[Admin, Client, Tenant]),
    ("Cluster/OpenSession",    MOUNT),
    ("Cluster/KeepSession",    MOUNT),
    ("Cluster/CloseSession",   MOUNT),
    ("Cluster/Report",         REPORT),
    ("Cluster/NextOrder",      REPORT),
    ("Cluster/FinishOrder",    REPORT),
    ("Cluster/UpdateJob",      &[Admin, Client, Worker]),
    // A master passes the requests of its visitors on to the leader.
    ("Cluster/Page",           &[Admin, ReadOnly, Master]),
    ("Cluster/CopyHistory",    &[Master]),
    ("Leases/Talk",            &[Client]),
    ("Raft/Hello",             &[Master]),
    ("Raft/Append",            &[Master]),
    ("Raft/Vote",              &[Master]),
    ("Raft/Snapshot",          &[Master]),
];

/// The entry of `path`, which is `/efc.control.SERVICE/METHOD`.
fn entry(path: &str) -> (&'static str, &'static [Role]) {
    let name = path.strip_prefix("/efc.control.").unwrap_or_default();
    MAY_CALL.iter().find(|(rpc, _)| *rpc == name).copied().unwrap_or(("an unknown call", &[]))
}

/// A gRPC service that is called only by those who may.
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
            return Err(Error::new(Kind::PermissionDenied, "it is not known who calls"));
        };
        let (name, roles) = entry(request.uri().path());
        if peer.is_one_of(roles) { Ok(()) } else { Err(self.trust.refused_role(peer, name)) }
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

    /// All RPCs of the protocol, as `SERVICE/METHOD`.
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
