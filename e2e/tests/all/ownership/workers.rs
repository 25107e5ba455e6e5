//! Sends every request to a worker with every role.

use super::{ATTACKERS, attacker};
use crate::trust::{LIMIT, ask, is_denied, open_worker};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::policy::CachePolicy;
use efc_common::source::SourceSpec;
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, WorkerSpec, within};
use efc_proto::data::{self, manage::Action, replicate::Step};
use efc_proto::frame::Message;
use efc_testkit::{Ganesha, GaneshaOptions, scratch};
use efc_trust::Role::{self, Admin, Client, ReadOnly, Tenant, Worker};
use std::fs;
use std::os::unix::fs::PermissionsExt;

const READERS: &[Role] = &[Admin, Worker, Client];
const SET: u64 = 7;

/// An export with the datasets `own` and `theirs`, and a cluster whose worker has a disk.
struct Export {
    cluster: Cluster,
    nfs: Ganesha,
    _kept: (Lan, tempfile::TempDir),
}

impl Export {
    fn start(version: &str) -> Result<Export> {
        let (lan, dir) = (Lan::new(0)?, scratch("export")?);
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        for name in ["own/private/deep", "theirs"] {
            fs::create_dir_all(dir.path().join(name))?;
            fs::write(dir.path().join(name).join("f"), name)?;
        }
        std::os::unix::fs::symlink("../theirs", dir.path().join("own/link"))?;
        std::os::unix::fs::chown(dir.path().join("own/private"), Some(1000), Some(1000))?;
        fs::set_permissions(dir.path().join("own/private"), fs::Permissions::from_mode(0o700))?;
        let nfs = Ganesha::start_with(dir.path(), &GaneshaOptions { root_squash: true, ..Default::default() })?;
        let worker = WorkerSpec { memory: "64MiB".into(), disk: "64MiB".into(), remote: true, ..Default::default() };
        let cluster = Cluster::start_at(&lan.host(), 1, &[worker])?;
        for name in ["own", "theirs"] {
            let (url, port) = (format!("{}/{name}", nfs.url()), format!("mount_port={}", nfs.mount_port()));
            cluster.efc(&["dataset", "create", name, &url, "-o", &port, "-o", version])?;
        }
        Ok(Export { cluster, nfs, _kept: (lan, dir) })
    }

    fn spec(&self, path: &str) -> Result<SourceSpec> {
        let options = [("mount_port".into(), self.nfs.mount_port().to_string())].into();
        Ok(SourceSpec::parse(&format!("{}{path}", self.nfs.url()), options, Default::default())?)
    }

    /// Returns the top of the export, `own`, `theirs` and `theirs/f`.
    async fn nodes(&self) -> Result<[Node; 4]> {
        let origin = efc_backend::connect(&self.spec("")?, None).await?;
        let top = origin.root().await?;
        let (own, theirs) = (origin.lookup(&top.locator, b"own").await?, origin.lookup(&top.locator, b"theirs").await?);
        let file = origin.lookup(&theirs.locator, b"f").await?;
        Ok([top, own, theirs, file])
    }
}

fn replicate(key: &'static str, step: Step) -> Message {
    data::Replicate { session: 1, set: SET, step: Some(step), key: key.into() }.into()
}

/// Returns requests about the dataset `theirs`, each with the roles that get through.
fn attacks(spec_json: String, [top, own, theirs, file]: [Node; 4]) -> Vec<(Message, &'static [Role])> {
    let (locator, version, size) = (file.locator, file.version, file.attr.size);
    let read = data::Read { locator: locator.clone(), version: version.clone(), size, length: 1, ..Default::default() };
    let attach = data::Attach { slot: 1, spec_json, ..Default::default() };
    let mut all: Vec<(Message, &[Role])> = vec![
        (data::Hello::default().into(), &[Admin, Worker, Client, Tenant, ReadOnly]),
        (data::CacheStat {}.into(), &[Admin, Worker, Client, Tenant, ReadOnly]),
        (attach.clone().into(), READERS),
        (data::Tally::default().into(), &[Admin, Worker, Client, Tenant]),
        (data::Offer { segment: Some(read.clone()), ..Default::default() }.into(), &[]),
        (data::Borrow::default().into(), &[Worker]),
        (data::Put::default().into(), &[Worker]),
        (data::Consent::default().into(), &[Worker]),
        (data::Release { pin: Some(data::PinMark { tag: 1, round: 1 }) }.into(), &[Admin, Worker, Client]),
        (data::Resize::default().into(), &[]),
        (data::Transfer { to: Some(attach), ..Default::default() }.into(), &[Admin]),
    ];
    let steps = [Step::Open(true), Step::Write(Default::default()), Step::Seal(Default::default())];
    for step in steps.into_iter().chain([Step::Release(1), Step::Close(true)]) {
        all.extend(["", "a guess"].map(|key| (replicate(key, step.clone()), &[][..])));
    }
    for dir in [&top.locator, &theirs.locator] {
        all.push((data::List { dir: dir.clone(), ..Default::default() }.into(), READERS));
        all.push((data::Scan { dir: dir.clone(), ..Default::default() }.into(), READERS));
    }
    let places =
        [(&top, "theirs/f"), (&theirs, "f"), (&own, "../theirs/f"), (&own, "link/f"), (&own, "private/deep/f")];
    let places = places.map(|(dir, path)| Some(data::Place { dir: dir.locator.clone(), path: path.into() }));
    for place in places.into_iter().chain([None, Some(data::Place { dir: locator.clone(), path: Bytes::new() })]) {
        let reads = vec![data::Read { place: place.clone(), ..read.clone() }];
        let (locator, version, action) = (locator.clone(), version.clone(), Action::Stat.into());
        let requests: [Message; 6] = [
            reads[0].clone().into(),
            data::Read { fill_only: true, ..reads[0].clone() }.into(),
            data::ReadMany { items: reads.clone() }.into(),
            data::Prefetch { items: reads.clone() }.into(),
            data::Prefetch { items: vec![data::Read { cached_only: true, ..reads[0].clone() }] }.into(),
            data::Manage { action, slot: 0, locator, version, size, place, pin: None }.into(),
        ];
        all.extend(requests.map(|request| (request, READERS)));
    }
    all.push((data::EvictAll {}.into(), &[Admin]));
    all
}

#[test]
fn no_request_to_a_worker_touches_what_others_own() -> Result<()> {
    let export = Export::start("vers=3")?;
    tokio::runtime::Runtime::new()?.block_on(attack(&export))
}

async fn attack(export: &Export) -> Result<()> {
    let attacks = attacks(serde_json::to_string(&export.spec("/theirs")?)?, export.nodes().await?);
    // These are replies, or have none. A worker believes `Touched` only with its shared memory.
    let others = ["Attached", "Data", "Listing", "Managed", "CacheStats", "Fail", "Touched"];
    for name in Message::NAMES.iter().filter(|name| !others.contains(name)) {
        ensure!(attacks.iter().any(|(request, _)| request.name() == *name), "aim {name} at somebody else's data");
    }
    // The victim has a replica set, and its file is cached.
    let victim = open_worker(&export.cluster, &attacker(&export.cluster, Client)?).await?;
    ask(&victim, replicate("the victim's", Step::Open(true))).await?;
    victim.attach(0, &export.spec("/theirs")?, None, CachePolicy::default(), LIMIT).await?;
    ask(&victim, attacks.iter().find(|(request, _)| request.name() == "Read").context("a read")?.0.clone()).await?;
    for role in ATTACKERS {
        let worker = match open_worker(&export.cluster, &attacker(&export.cluster, role)?).await {
            Err(e) if role == Role::Master && is_denied::<()>(Err(e.share())) => continue,
            opened => opened?,
        };
        let attached = worker.attach(0, &export.spec("/own")?, None, CachePolicy::default(), LIMIT).await;
        ensure!(attached.is_ok() == (READERS.contains(&role) || role == Tenant), "{role}: {attached:?}");
        for (request, roles) in &attacks {
            let reply = ask(&worker, request.clone()).await;
            let text = format!("{request:?} as {role}: {reply:?}");
            ensure!(is_denied(reply) != roles.contains(&role), text);
        }
    }
    // This fails if the set is gone.
    let piece = data::ReplicaData { size: 1, data: "x".into(), ..Default::default() };
    Ok(ask(&victim, replicate("the victim's", Step::Write(piece))).await.map(drop)?)
}

#[test]
fn a_tenant_reads_its_own_part_of_an_export_through_the_workers() -> Result<()> {
    for version in ["vers=3", "vers=4.1"] {
        let export = Export::start(version)?;
        let pki = export.cluster.pki.as_ref().context("certificates")?;
        pki.issue_tenant("tenant", &["--read", "own"])?;
        let options = format!("master={},pki={},workers_only", export.cluster.master_addrs(), pki.of("tenant"));
        let mount = Mount::start("dataset://own", &[&options], &[])?;
        let mut cat = std::process::Command::new("setpriv");
        cat.args(["--reuid=1000", "--regid=1000", "--clear-groups", "cat", "private/deep/f"]).current_dir(&mount.path);
        assert_eq!(within(10 * LIMIT, move || efc_e2e::run(&mut cat).stdout), b"own/private/deep", "{version}");
        mount.finish(&[])?;
        export.cluster.check_logs(&[])?;
    }
    Ok(())
}
