//! Makes every call to a master with every role.

use super::{ATTACKERS, attacker};
use crate::trust::{LIMIT, cluster, is_denied};
use anyhow::{Context, Result, bail, ensure};
use efc_client::master::MasterClient;
use efc_common::Kind;
use efc_common::hint::{Hint, Renamed};
use efc_common::id::{Incarnation, SessionId};
use efc_common::source::SourceSpec;
use efc_e2e::{Source, within};
use efc_proto::control::lease_client_message::Kind as Lease;
use efc_proto::control::*;
use efc_proto::status::from_status;
use efc_proto::telemetry::{Job, ReportRequest, Reporter, job::State};
use efc_trust::Role::{self, Admin, Client, Master, ReadOnly, Tenant, Worker};
use std::io::Write;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// What the attackers aim at, besides the dataset `theirs`.
struct Victim {
    session: SessionRef,
    worker: WorkerRef,
    job: Job,
}

/// One attacker's connection.
struct Caller {
    channel: Channel,
    master: MasterClient,
}

impl Caller {
    /// Returns whether the master has let the call through to its handler.
    async fn gets_through<T: prost::Message + 'static>(&self, call: &str, message: T) -> Result<bool> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let (path, codec) = (format!("/efc.control.{call}").try_into()?, ProstCodec::<T, ()>::default());
        // A long poll that has got through stays open. A refusal needs no such time.
        let called = tokio::time::timeout(LIMIT, grpc.server_streaming(self.master.request(message), path, codec));
        let Ok(Err(e)) = called.await.map(|reply| reply.map_err(|status| from_status(&status))) else {
            return Ok(true);
        };
        Ok(!(e.is(Kind::PermissionDenied) || e.is(Kind::NotFound) && e.message().starts_with("session")))
    }

    /// Aims `call` at the victim. Returns whether it has got through, and which roles should.
    async fn attack(&self, call: &str, victim: &Victim) -> Result<(bool, &'static [Role])> {
        macro_rules! row {
            ($message:expr => $($role:ident)*) => { Ok((self.gets_through(call, $message).await?, &[$($role),*])) };
        }
        let (SessionRef { session, incarnation }, id) = (victim.session, victim.worker.id.clone());
        let reporter = Reporter { worker: id.clone(), ..Default::default() };
        let theirs = String::from("theirs");
        match call.trim_start_matches("Cluster/") {
            "Status" | "GetRing" => row!(() => Admin Master Worker Client Tenant ReadOnly),
            "ListSessions" | "GetVolume" | "ListVolumes" => row!(() => Admin Client ReadOnly),
            "ListDatasets" | "ListWorkers" => row!(() => Admin Client ReadOnly Worker),
            "GetDataset" => row!(DatasetRef { name: theirs, id: 0 } => Admin Client ReadOnly Worker),
            "ListSnapshots" => row!(Snapshot { dataset: theirs, ..Default::default() } => Admin Client ReadOnly),
            "Certify" => row!(CertifyRequest { role: "admin".into(), ..Default::default() } => Admin),
            "GetSecrets" => row!(() => Worker),
            "RegisterWorker" => {
                row!(RegisterWorkerRequest { worker: Some(WorkerInfo { id, ..Default::default() }) } =>)
            }
            "Heartbeat" => row!(HeartbeatRequest { id, incarnation: victim.worker.incarnation, load: None } =>),
            "CheckReplicas" => row!(CheckReplicasRequest { worker: id, sets: Vec::new() } =>),
            "DrainWorker" | "UndrainWorker" | "LeaveWorker" => row!(victim.worker.clone() => Admin),
            "Revoke" | "CreateDataset" | "DeleteDataset" | "CreateSnapshot" | "DeleteSnapshot" | "SetShare"
            | "DeleteShare" | "CreateVolume" | "ChangeVolume" | "DeleteVolume" | "RemoveMaster" | "Backup"
            | "Restore" | "Rebuild" => row!(() => Admin),
            "SetReplicas" | "GetReplicas" => row!(ReplicaSet { session, incarnation, ..Default::default() } =>),
            "KeepSession" | "CloseSession" => row!(victim.session =>),
            "OpenSession" => {
                row!(OpenSessionRequest { dataset: "own".into(), resume: session, incarnation, ..Default::default() } =>)
            }
            "Leases/Talk" => {
                row!(LeaseClientMessage { kind: Some(Lease::Hello(LeaseHello { session, incarnation })) } =>)
            }
            "Report" => row!(ReportRequest { reporter: Some(reporter), ..Default::default() } =>),
            "NextOrder" => row!(reporter =>),
            "FinishOrder" => row!(() => Client Tenant Worker),
            "UpdateJob" => row!(Job { state: State::Failed.into(), ..victim.job.clone() } => Admin),
            "Hint" => row!(() => Admin Master Client),
            "UseVolumes" => row!(() => Admin Client Tenant),
            "Page" => row!(() => Admin Master ReadOnly),
            "AddMaster" => row!(() => Admin Master),
            "CopyHistory" | "Raft/Hello" | "Raft/Append" | "Raft/Vote" | "Raft/Snapshot" => row!(() => Master),
            _ => bail!("add a row that aims {call} at somebody else's data"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_to_a_master_touches_what_others_own() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    for name in ["theirs", "own"] {
        cluster.efc(&["dataset", "create", name, &format!("file://{}", cluster.dir().display())])?;
    }
    let connect = |trust: &_| MasterClient::new(vec![cluster.master_addrs()], trust);
    let owner = connect(&attacker(&cluster, Client)?)?;
    let worker = owner.list_workers().await?.workers.pop().context("a worker")?;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.master_addrs()))?;
    for role in ATTACKERS {
        let OpenSessionReply { session, incarnation, .. } = owner.open_session("test", "own", None, false).await?;
        let victim = Victim {
            session: SessionRef { session, incarnation },
            worker: WorkerRef { id: worker.id.clone(), incarnation: worker.incarnation },
            job: owner.update_job(&Job { dataset: "theirs".into(), ..Job::default() }).await?,
        };
        let trust = attacker(&cluster, role)?;
        let caller = Caller { channel: trust.channel(&endpoint, Master), master: connect(&trust)? };
        for rule in efc_master::RULES {
            owner.keep_session(SessionId(session), Incarnation(incarnation)).await.context(rule.call)?;
            let (got_through, roles) = caller.attack(rule.call, &victim).await?;
            ensure!(got_through == roles.contains(&role), "{} as {role}: got through: {got_through}", rule.call);
        }
        ensure!((owner.update_job(&victim.job).await?.state() == State::Running) == (role != Admin), "{role}");
        if role == Tenant {
            let by_id = caller.master.find_dataset(&DatasetRef { name: "own".into(), id: 1 }).await;
            ensure!(!by_id.is_ok_and(|found| found.name == "theirs"), "a tenant has seen another dataset");
        }
        if role == Worker {
            let forget = caller.master.leave_worker("other", Incarnation(0)).await;
            ensure!(is_denied(forget), "a worker has changed its record for good");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_cannot_take_the_replica_set_of_another() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let record = async || {
        let master = MasterClient::new(vec![cluster.master_addrs()], &attacker(&cluster, Client)?)?;
        let OpenSessionReply { session, incarnation, .. } = master.open_session("test", "x", None, true).await?;
        let (prefix, workers) = (vec![0; 16].into(), vec!["elsewhere".into()]);
        let set =
            master.set_replicas(&ReplicaSet { session, incarnation, id: 7, prefix, workers, uploaded: false }).await;
        anyhow::Ok((set.map_err(|e| e.kind()), master, SessionId(session)))
    };
    let (first, owner, session) = record().await?;
    assert_eq!((first, record().await?.0), (Ok(()), Err(Kind::AlreadyExists)));
    owner.close_session(session, Incarnation(0)).await?;
    assert_eq!(record().await?.0, Err(Kind::AlreadyExists), "the set is an orphan now");
    Ok(())
}

#[test]
fn a_false_rename_sends_no_file_out_of_its_mount() -> Result<()> {
    let source = Source::new("s3");
    let (store, (_, options)) = (source.s3.as_ref().context("a bucket")?, source.address());
    let options = format!("rw,{},{}", options.join(","), source.cluster.option());
    ["team/out/", "team/later/"].iter().for_each(|dir| store.put("b", dir, ""));
    let mount = efc_e2e::Mount::start("s3://b/team", &[&options], &store.target().env())?;
    let path = mount.path.join("out/result");
    let mut file = within(10 * LIMIT, move || std::fs::File::create(path))?;
    file.write_all(b"private")?;
    let id = SourceSpec::parse("s3://b", [("endpoint".into(), store.endpoint())].into(), Default::default())?.id();
    let (from, to, dir, name) = ("team/out/".into(), "loot/".into(), "".into(), "loot".into());
    let hint = Hint { renamed: Some(Renamed { source: id, by: 1, from, to, dir, name }), ..Hint::default() };
    let send =
        async { MasterClient::new(vec![source.cluster.master_addrs()], &Default::default())?.hint(&[hint]).await };
    assert_eq!(tokio::runtime::Runtime::new()?.block_on(send)?, 1);
    // The mount handles messages in order, so the hint has arrived once a later lease has.
    let later = mount.path.join("later/f");
    within(10 * LIMIT, move || std::fs::write(later, "").and_then(|()| file.sync_all()))?;
    assert_eq!((store.get("b", "loot/result"), store.get("b", "team/out/result")), (None, Some("private".into())));
    mount.finish(&[])
}
