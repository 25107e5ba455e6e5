//! Makes every call to a master with every role.

use super::{ATTACKERS, attacker};
use crate::trust::{LIMIT, cluster, is_denied};
use anyhow::{Context, Result, bail, ensure};
use efc_client::master::MasterClient;
use efc_common::Kind;
use efc_common::hint::{Hint, Renamed};
use efc_common::id::{Incarnation, SessionId};
use efc_common::source::SourceSpec;
use efc_e2e::{Source, run_in, within};
use efc_proto::control::lease_client_message::Kind as Lease;
use efc_proto::control::*;
use efc_proto::status::from_status;
use efc_proto::telemetry::{Job, ReportRequest, Reporter, job::State};
use efc_trust::Role::{self, Admin, Client, Master, ReadOnly, Tenant, Worker};
use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;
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
            "ListSessions" | "GetVolume" | "ListVolumes" | "ListAlerts" => row!(() => Admin Client ReadOnly),
            "ListDatasets" | "ListWorkers" => row!(() => Admin Client ReadOnly Worker),
            "GetDataset" => row!(DatasetRef { name: theirs, ..Default::default() } => Admin Client ReadOnly Worker),
            "ListSnapshots" => row!(Snapshot { dataset: theirs, ..Default::default() } => Admin Client ReadOnly Worker),
            "WatchDataset" => row!(DatasetRevision { name: theirs, ..Default::default() } => Admin Client),
            "AddPin" | "RemovePins" | "ListPins" | "StartJob" | "ListJobs" => row!(() => Admin Client),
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
            | "Restore" | "Rebuild" | "RecordMirrorRun" | "ChangeDataset" => row!(() => Admin),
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
            "JoinExport" => row!(() => Admin Client),
            "Hint" => row!(() => Admin Master Client),
            "TellChanges" => {
                row!(ChangedPaths { origin: vec![7; 16].into(), paths: vec!["f".into()] } => Admin Client)
            }
            "WatchChanges" => {
                row!(WatchChangesRequest { origin: vec![7; 16].into(), ..Default::default() } => Admin Client)
            }
            "UseVolumes" => row!(() => Admin Client Tenant),
            "Page" => row!(() => Admin Master ReadOnly),
            "AddMaster" => row!(() => Admin Master),
            "CopyHistory" | "Raft/Hello" | "Raft/Append" | "Raft/Vote" | "Raft/PreVote" | "Raft/Snapshot" => {
                row!(() => Master)
            }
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
            let by_id =
                caller.master.find_dataset(&DatasetRef { name: "own".into(), id: 1, ..Default::default() }).await;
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

/// Sends hints of a rename of `out` to each of `targets`, all below the locator `top`, while a
/// mount writes `out/result` and another has `out` open. `out` has been renamed to `earlier` once
/// before.
fn send_false_rename_hints(source: &Source, (top, end): (&str, &str), targets: &[&str]) -> Result<()> {
    let (mount, reader) = (source.mount(&["rw"]), source.mount(&["ro", "consistency=strict"]));
    let (root, beside) = (mount.path.clone(), reader.path.clone());
    let (mut file, watched) = within(10 * LIMIT, move || {
        ["out", "public", "later"].iter().try_for_each(|dir| fs::create_dir(root.join(dir)))?;
        fs::write(root.join("out/old"), "old")?;
        fs::rename(root.join("out"), root.join("earlier"))?;
        fs::create_dir(root.join("out"))?;
        let watched = fs::File::open(beside.join("out"))?;
        anyhow::Ok((fs::File::create(root.join("out/result"))?, watched))
    })?;
    file.write_all(b"private")?;
    let (url, options) = source.address();
    let options = options.iter().flat_map(|o| o.split(',')).filter_map(|o| o.split_once('='));
    let id = SourceSpec::parse(&url, options.map(|(k, v)| (k.into(), v.into())).collect(), Default::default())?.id();
    let locator = |name: &str| format!("{top}{name}{end}").into();
    let hints = Vec::from_iter(targets.iter().map(|name| {
        let dir = if end.is_empty() { top.trim_end_matches('/') } else { top }.to_string().into();
        let (from, to, name) = (locator("out"), locator(name), name.to_string().into());
        Hint { renamed: Some(Renamed { source: id, by: 1, from, to, dir, name }), ..Hint::default() }
    }));
    let send =
        async { MasterClient::new(vec![source.cluster.master_addrs()], &Default::default())?.hint(&hints).await };
    assert_eq!(tokio::runtime::Runtime::new()?.block_on(send)?, 2);
    // Grants wait for the renames ahead of them, so these have ended once a later lease is there.
    let (root, beside) = (mount.path.clone(), reader.path.clone());
    within(10 * LIMIT, move || {
        fs::create_dir(root.join("later/new"))?;
        fs::write(root.join("later/new/f"), "")?;
        fs::read(beside.join("later/new/f"))?;
        ensure!(fs::read_dir(root.join("out"))?.count() == 1, "the writer has lost sight of its file");
        let other = format!("/proc/self/fd/{}/old", watched.as_raw_fd());
        ensure!(fs::metadata(other).is_err(), "the reader is in another directory");
        Ok(fs::write(root.join("out/next"), "private").and_then(|()| file.sync_all())?)
    })?;
    mount.finish(&[])?;
    reader.finish(&[])?;
    let fresh = source.mount(&[]);
    let root = fresh.path.clone();
    let found = within(10 * LIMIT, move || run_in(&root, "sh", &["-c", "grep -rl private | sort"]).stdout);
    assert_eq!(String::from_utf8(found)?, "out/next\nout/result\n");
    fresh.finish(&[])
}

#[test]
fn a_false_rename_moves_no_file_of_a_bucket() -> Result<()> {
    send_false_rename_hints(&Source::new("s3"), ("", "/"), &["earlier", "public", "missing"])
}

#[test]
fn a_false_rename_moves_no_file_of_a_directory() -> Result<()> {
    let source = Source::new("file");
    send_false_rename_hints(&source, (&format!("{}/", source.dir.path().display()), ""), &["earlier", "public"])
}
