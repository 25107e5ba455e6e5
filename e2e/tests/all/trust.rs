//! Tests authentication and authorization in a cluster that other hosts can reach. Every peer needs
//! a certificate from the cluster's authority, and the certificate's role limits what it may do.

use anyhow::{Context, Result, ensure};
use efc_client::master::MasterClient;
use efc_client::wire::{Connection, Endpoint, Identity};
use efc_common::Kind;
use efc_common::id::{Incarnation, SessionId};
use efc_common::policy::CachePolicy;
use efc_common::source::SourceSpec;
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, Pki, WorkerSpec, logs, program, s3_with_bucket, sized, wait_for};
use efc_proto::control::{RegisterWorkerRequest, WorkerInfo};
use efc_proto::data::{self, manage::Action};
use efc_proto::frame::Message;
use efc_proto::status::from_fail;
use efc_trust::authority::{Certificate, NewKey};
use efc_trust::{Role, Trust};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;

pub(crate) const LIMIT: Duration = Duration::from_secs(5);

/// Starts a cluster with certificates on a private network of this host.
pub(crate) fn cluster() -> Result<(Lan, Cluster)> {
    let lan = Lan::new(0)?;
    let args = vec!["--allow-local-sources".to_string()];
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, args, ..WorkerSpec::default() };
    let cluster = Cluster::start_at(&lan.host(), 1, &[worker])?;
    Ok((lan, cluster))
}

pub(crate) fn trust(pki: &Pki, name: &str) -> Result<Trust> {
    Ok(Trust::load(Path::new(&pki.of(name)))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_without_a_valid_certificate_are_rejected() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let other = Pki::new(&cluster.dir().join("other"))?;
    let masters: Vec<String> = cluster.masters.iter().map(|m| m.addr.clone()).collect();
    let worker = Endpoint::Tcp(cluster.workers[0].addr.clone());
    let asked = async |trust: &Trust| {
        let master = MasterClient::new(masters.clone(), trust)?.with_deadline(Duration::from_secs(1));
        let status = master.status().await;
        let me = Identity { trust: trust.clone(), ..Identity::default() };
        let ping = async { Connection::open(&worker, &me, LIMIT).await?.ping(&me, LIMIT).await };
        efc_common::Result::Ok((status.map(drop), ping.await))
    };
    let none = asked(&Trust::default()).await?;
    ensure!(none.0.is_err_and(|e| e.to_string().contains("--pki")), "the error should mention --pki");
    for (who, trust) in [("in the clear", Trust::insecure()), ("from another authority", trust(&other, "admin")?)] {
        let (status, ping) = asked(&trust).await?;
        ensure!(status.is_err(), "a peer connecting {who} could read the cluster status");
        ensure!(ping.is_err(), "a worker accepted a peer connecting {who}");
    }
    let (status, ping) = asked(&trust(pki, "client")?).await?;
    status?;
    ping?;
    // Each process logs a refused peer once per reason, however often that peer retries.
    let logged = logs::unexpected(cluster.dir(), &[]);
    for process in ["/master1.log", "/w1-0.log"] {
        let named = logged.iter().filter(|l| l.contains(process) && l.contains("refused a connection")).count();
        ensure!((1..=3).contains(&named), "{process} logged {named} refused connections: {logged:#?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_learns_why_its_certificate_was_rejected() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    pki.run(&["issue", "admin", "test", "--authority", &pki.of("authority"), "--to", &pki.of("old"), "--for", "1s"])?;
    // This client trusts the cluster's authority, so only the servers can notice the problem.
    let other = Pki::new(&cluster.dir().join("other"))?;
    std::fs::copy(pki.of("admin/ca.crt"), other.of("admin/ca.crt"))?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for (trust, why) in [(trust(pki, "old")?, "has expired"), (trust(&other, "admin")?, "from another authority")] {
        let from_master = MasterClient::new(vec![cluster.masters[0].addr.clone()], &trust)?.status().await.err();
        let (worker, me) = (Endpoint::Tcp(cluster.workers[0].addr.clone()), Identity { trust, ..Identity::default() });
        for e in [from_master, Connection::open(&worker, &me, LIMIT).await.err()] {
            let e = e.context("the certificate was accepted")?;
            ensure!(e.is(Kind::PermissionDenied) && e.to_string().contains(why), "expected `{why}`, got: {e}");
        }
    }
    // Another master might still accept the certificate, so the client waits for it.
    let masters = vec!["127.0.0.1:1".to_string(), cluster.masters[0].addr.clone()];
    let (client, begun) = (MasterClient::new(masters, &trust(pki, "old")?)?.with_deadline(LIMIT), Instant::now());
    ensure!(client.status().await.is_err_and(|e| e.is(Kind::PermissionDenied)), "the refusal was not reported");
    ensure!(begun.elapsed() > LIMIT / 2, "the client gave up after one master refused");
    Ok(())
}

#[test]
fn a_mount_reads_and_writes_through_a_cluster_with_certificates() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let dir = cluster.dir().join("origin");
    std::fs::create_dir(&dir)?;
    let text = "x".repeat(3 << 20);
    std::fs::write(dir.join("long"), &text)?;
    let mount = Mount::start(&format!("file://{}", dir.display()), &["rw", &cluster.option()], &[])?;
    ensure!(std::fs::read_to_string(mount.path.join("long"))? == text);
    std::fs::write(mount.path.join("new"), "written")?;
    ensure!(std::fs::read_to_string(dir.join("new"))? == "written");
    let sessions = cluster.efc(&["sessions"])?;
    ensure!(sessions.to_string().contains("origin"), "{sessions}");
    ensure!(cluster.metric("efc_cache_served_bytes_total", "")? >= text.len() as f64, "the worker has served nothing");
    // Any failed connection would have logged a warning.
    mount.finish(&[])?;
    cluster.check_logs(&[])
}

/// Fetches a page with `curl` and returns its status and body.
fn page(addr: &str, path: &str, certificate: Option<&str>) -> Result<(String, String)> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--max-time", "10", "--write-out", "%{http_code}"]);
    match certificate {
        None => curl.arg(format!("http://{addr}{path}")),
        Some(dir) => {
            for (option, file) in [("--cacert", "ca.crt"), ("--cert", "tls.crt"), ("--key", "tls.key")] {
                curl.arg(option).arg(Path::new(dir).join(file));
            }
            let port = addr.rsplit_once(':').context("port")?.1;
            curl.args(["--connect-to", &format!("master.efc.internal:{port}:{addr}")]);
            curl.arg(format!("https://master.efc.internal:{port}{path}"))
        }
    };
    let text = String::from_utf8(curl.output()?.stdout)?;
    let (body, status) = text.split_at_checked(text.len().saturating_sub(3)).context("an answer")?;
    Ok((status.into(), body.into()))
}

#[test]
fn metrics_require_the_read_only_or_admin_role() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let (pki, addr) = (cluster.pki.as_ref().context("certificates")?, &cluster.masters[0].http);
    ensure!(page(addr, "/healthz", None)?.0 == "200");
    for path in ["/metrics", "/status"] {
        let (status, body) = page(addr, path, None)?;
        ensure!(status == "403" && !body.contains("efc_"), "{path}: {status} {body}");
        for (role, expected) in [("client", "403"), ("read-only", "200"), ("admin", "200")] {
            let (status, _) = page(addr, path, Some(&pki.of(role)))?;
            ensure!(status == expected, "{path} as {role}: {status}");
        }
    }
    Ok(())
}

#[test]
fn workers_with_certificates_rejoin_masters_that_lost_their_state() -> Result<()> {
    let (_lan, mut cluster) = cluster()?;
    cluster.masters[0].kill_and_wipe()?;
    cluster.start_masters()?;
    cluster.wait_ring(&["w1"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_gets_a_certificate_of_its_role() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let made = cluster.efc(&["token", "create", "--role", "worker", "--for", "1m"])?;
    let token = made["token"].as_str().context("token")?;
    let to = cluster.dir().join("fetched");
    let fetch = |token: &str| {
        let mut command = Command::new(program("efc")?);
        command.args(["token", "use", "w2", "--master", &cluster.master_addrs(), "--to"]).arg(&to);
        anyhow::Ok(command.env("EFC_TOKEN", token).output()?)
    };
    let nonsense = fetch("efc1:nonsense")?;
    ensure!(nonsense.status.code() == Some(2) && !to.exists(), "{nonsense:?}");
    let out = fetch(token)?;
    ensure!(out.status.success() && out.stderr.is_empty(), "{out:?}");
    let issued = Certificate::read(&to)?.text();
    ensure!(String::from_utf8_lossy(&fetch(token)?.stderr).contains("already been used"), "the token worked twice");
    ensure!(Certificate::read(&to)?.text() == issued, "a failed request replaced the certificate");

    let masters = vec![cluster.masters[0].addr.clone()];
    let worker = MasterClient::new(masters.clone(), &Trust::load(&to)?)?;
    worker.list_workers().await?;
    ensure!(worker.delete_dataset("x").await.is_err_and(|e| e.is(Kind::PermissionDenied)), "a worker may not delete");
    let key = NewKey::new()?;
    let more = worker.certify(Some((Role::Admin, Vec::new())), "x", Duration::from_secs(60), key.public()).await;
    ensure!(more.is_err_and(|e| e.is(Kind::PermissionDenied)), "a worker must not get an admin certificate");

    let before = Certificate::read(&to)?;
    let mut renew = Command::new(program("efc")?);
    let out = renew.args(["token", "renew", "--master", &cluster.master_addrs()]).arg(&to).output()?;
    ensure!(out.status.success() && String::from_utf8_lossy(&out.stdout).contains("for w2"), "{out:?}");
    ensure!(Certificate::read(&to)? != before && Trust::load(&to)?.own().is_some_and(|own| own.name == "w2"));
    // Each process exports the expiry time of its certificate as a metric.
    let expires = cluster.workers[0].metric("efc_certificate_expires", "")?;
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs_f64();
    ensure!((364.0..=366.0).contains(&((expires - now) / 86_400.0)), "it expires at {expires}");
    Ok(())
}

#[test]
fn a_guest_cannot_extend_her_certificate() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let guest = pki.of("guest");
    pki.run(&["issue", "client", "guest", "--for", "1h", "--authority", &pki.of("authority"), "--to", &guest])?;
    let end = || anyhow::Ok(trust(pki, "guest")?.own().context("a certificate")?.issuance.expires);
    let before = end()?;
    let out =
        Command::new(program("efc")?).args(["token", "renew", &guest, "--master", &cluster.master_addrs()]).output()?;
    ensure!(!out.status.success() && String::from_utf8_lossy(&out.stderr).contains("ends as before"), "{out:?}");
    ensure!(end()? <= before + 1);
    Ok(())
}

/// Two teams have a directory each, and the worker has cached the files of both.
#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gets_its_own_datasets_only() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let origin = cluster.dir().join("origin");
    let source = |team: &str| format!("file://{}", origin.join(team).display());
    for team in ["a", "ab"] {
        std::fs::create_dir_all(origin.join(team))?;
        std::fs::write(origin.join(team).join("f"), team.repeat(100_000))?;
        cluster.efc(&["dataset", "create", team, &source(team)])?;
        let mount = Mount::start(&format!("dataset://{team}"), &[&cluster.option()], &[])?;
        ensure!(std::fs::read(mount.path.join("f"))?.len() == 100_000 * team.len());
    }
    pki.issue_tenant("reader", &["--read", "a"])?;
    pki.issue_tenant("writer", &["--write", "a"])?;
    let options = |name: &str| format!("master={},pki={}", cluster.masters[0].addr, pki.of(name));

    let mount = Mount::start("dataset://a", &[&options("reader")], &[])?;
    ensure!(std::fs::read_to_string(mount.path.join("f"))? == "a".repeat(100_000));
    let writer = Mount::start("dataset://a", &["rw", &options("writer")], &[])?;
    std::fs::write(writer.path.join("new"), "written")?;
    ensure!(std::fs::read_to_string(origin.join("a/new"))? == "written");
    for (source, more, why) in [
        ("dataset://ab", "ro", "does not permit its holder to read `ab`, only to read a"),
        ("dataset://a", "rw", "does not permit its holder to write `a`"),
        (&source("a"), "ro", "only to read a"),
        ("dataset://a", "consistency=strict", "cannot be strict"),
    ] {
        let refused = Mount::start(source, &[more, &options("reader")], &[]).err().context("the mount succeeded")?;
        ensure!(format!("{refused:#}").contains(why), "{source} {more}: {refused:#}");
    }

    // Simulate an attacker who speaks the protocol directly and knows all file names.
    let trust = trust(pki, "reader")?;
    let me = Identity { trust: trust.clone(), ..Identity::default() };
    let worker = Connection::open(&Endpoint::Tcp(cluster.workers[0].addr.clone()), &me, LIMIT).await?;
    let send = async |message: Message| anyhow::Ok(worker.request(message, LIMIT, 0).await?.next().await?.message);
    let is_refused = |m: &Message| matches!(m, Message::Fail(f) if from_fail(f).is(Kind::PermissionDenied));
    let spec = |url: &str| SourceSpec::parse(url, Default::default(), Default::default());
    for (slot, url, may) in [(0, source("a"), true), (1, source("ab"), false), (2, source(""), false)] {
        let spec_json = serde_json::to_string(&spec(&url)?)?;
        let response = send(data::Attach { slot, spec_json, ..Default::default() }.into()).await?;
        ensure!(is_refused(&response) != may, "{url}: {response:?}");
    }
    for (team, may) in [("a", true), ("ab", false), ("a/../ab", false)] {
        let dir = origin.join(team).display().to_string();
        let response = send(data::Manage { locator: format!("{dir}/f").into(), ..Default::default() }.into()).await?;
        ensure!(is_refused(&response) != may, "{dir}: {response:?}");
        let response = send(data::List { dir: dir.clone().into(), ..Default::default() }.into()).await?;
        ensure!(is_refused(&response) != may, "{dir}: {response:?}");
    }

    let master = MasterClient::new(vec![cluster.masters[0].addr.clone()], &trust)?;
    let refused = |r: efc_common::Result<()>| r.is_err_and(|e| e.is(Kind::PermissionDenied));
    master.get_dataset("a").await?;
    ensure!(refused(master.get_dataset("ab").await.map(drop)), "a tenant must not see other datasets");
    ensure!(refused(master.open_session("test", "ab", None, false).await.map(drop)), "sessions on `ab` must fail");
    let others = MasterClient::new(vec![cluster.masters[0].addr.clone()], &self::trust(pki, "client")?)?;
    for (dataset, leases) in [("ab", false), ("a", true)] {
        let theirs = others.open_session("test", dataset, None, leases).await?;
        let id = SessionId(theirs.session);
        for incarnation in [0, theirs.incarnation] {
            let closed = master.close_session(id, Incarnation(incarnation)).await;
            ensure!(closed.is_err_and(|e| e.is(Kind::NotFound)), "a tenant must not close others' sessions");
        }
        let taken = master.open_session("test", "a", Some((id, Incarnation(theirs.incarnation))), false).await;
        ensure!(taken.is_err_and(|e| e.is(Kind::NotFound)), "a tenant must not resume others' sessions");
    }
    let own = master.open_session("test", "a", None, false).await?;
    master.keep_session(SessionId(own.session), Incarnation(own.incarnation)).await?;
    master.close_session(SessionId(own.session), Incarnation(own.incarnation)).await?;
    ensure!(refused(master.open_session("test", "a", None, true).await.map(drop)), "a reader must not get leases");
    Ok(())
}

pub(crate) fn is_denied<T>(outcome: efc_common::Result<T>) -> bool {
    outcome.is_err_and(|e| e.is(Kind::PermissionDenied))
}

/// Sends one request to a worker, and returns its first reply.
pub(crate) async fn ask(worker: &Connection, request: impl Into<Message>) -> efc_common::Result<Message> {
    match worker.request(request.into(), LIMIT, 1 << 20).await?.next().await?.message {
        Message::Fail(f) => Err(from_fail(&f)),
        reply => Ok(reply),
    }
}

pub(crate) async fn open_worker(cluster: &Cluster, trust: &Trust) -> efc_common::Result<Arc<Connection>> {
    let me = Identity { trust: trust.clone(), ..Identity::default() };
    Connection::open(&Endpoint::Tcp(cluster.workers[0].addr.clone()), &me, LIMIT).await
}

#[test]
fn a_worker_lends_its_credentials_and_pins_only_as_a_dataset_says() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let store = s3_with_bucket();
    let keys = cluster.dir().join("keys");
    std::fs::create_dir(&keys)?;
    std::fs::write(keys.join("akId"), "efckey")?;
    std::fs::write(keys.join("akSecret"), "efcsecret")?;
    let (secret, endpoint) = (format!("dir:{}", keys.display()), format!("endpoint={}", store.endpoint()));
    // A mount outside any dataset still reads through the worker, because it sends its own keys.
    let options = format!("{endpoint},secret={secret},{}", cluster.option());
    let writer = Mount::start("s3://b", &["rw", &options], &[])?;
    std::fs::create_dir(writer.path.join("a"))?;
    ["a/cold", "a/warm"].iter().try_for_each(|name| std::fs::write(writer.path.join(name), "text"))?;
    writer.finish(&[])?;
    let reader = Mount::start("s3://b", &["ro,workers_only,prefetch=off", &options], &[])?;
    ensure!(std::fs::read_to_string(reader.path.join("a/warm"))? == "text");
    reader.finish(&[])?;

    cluster.efc(&["dataset", "create", "a", "s3://b/a", "-o", &endpoint, "--secret", &secret])?;
    cluster.efc(&["dataset", "create", "env", "s3://b/env", "-o", &endpoint])?;
    pki.issue_tenant("tenant", &["--read", "a", "--read", "env"])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(ask_without_keys(&cluster, &store.endpoint(), &secret))
}

/// Speaks to the worker directly, about the datasets `a` (id 1, with `secret`) and `env` (id 2).
async fn ask_without_keys(cluster: &Cluster, endpoint: &str, secret: &str) -> Result<()> {
    let pki = cluster.pki.as_ref().context("certificates")?;
    let source =
        |url, secret: &str| SourceSpec::parse(url, [("endpoint".into(), endpoint.into())].into(), secret.parse()?);
    let own = source("s3://b/a", secret)?;
    let origin = efc_backend::connect(&own, None).await?;
    let file = origin.lookup(&origin.root().await?.locator, b"cold").await?;
    let read = data::Read { locator: file.locator, version: file.version, size: 4, length: 4, ..Default::default() };
    for role in ["tenant", "client"] {
        let worker = open_worker(cluster, &trust(pki, role)?).await?;
        let attach = async |spec: &SourceSpec, dataset| {
            worker.attach(0, spec, None, CachePolicy { pin: true, ttl: None, dataset, revision: 0 }, LIMIT).await
        };
        ensure!(is_denied(attach(&source("s3://b", secret)?, 1).await), "{role} got the keys for the whole bucket");
        ensure!(is_denied(attach(&source("s3://b/env", "env")?, 2).await), "{role} got the worker's environment");
        attach(&own, 1).await?;
        ask(&worker, read.clone()).await?;
        for key in ["f", "a/../f", "a/%2e%2e/f"] {
            ensure!(is_denied(ask(&worker, data::Read { locator: key.into(), ..read.clone() }).await), "{role} {key}");
        }
        let manage = |action: Action| {
            let data::Read { locator, version, size, .. } = read.clone();
            ask(
                &worker,
                data::Manage { action: action.into(), slot: 0, locator, version, size, place: None, pin: None },
            )
        };
        let stat = manage(Action::Stat).await?;
        ensure!(matches!(&stat, Message::Managed(m) if (m.bytes, m.pinned_bytes) == (4, 0)), "{role}: {stat:?}");
        for action in [Action::Pin, Action::Unpin, Action::Evict] {
            ensure!(is_denied(manage(action).await) == (role == "tenant"), "{action:?} as {role}");
        }
    }
    Ok(())
}

fn registration(id: &str) -> RegisterWorkerRequest {
    let worker = WorkerInfo { id: id.into(), addr: "127.0.0.1:1".into(), capacity_bytes: 1, ..Default::default() };
    RegisterWorkerRequest { worker: Some(worker) }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_certificates_are_bound_to_names() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let client = |name: &str| anyhow::Ok(MasterClient::new(vec![cluster.master_addrs()], &trust(pki, name)?)?);
    let token = |more: &[&str]| {
        let made = cluster.efc(&[&["token", "create", "--role", "worker"], more].concat())?;
        made["token"].as_str().map(String::from).context("token")
    };
    let exchange = |token: &str, name| cluster.efc(&["token", "use", name, "--token", token, "--to", &pki.of("new")]);
    let (free, named) = (token(&[])?, token(&["--name", "w9"])?);
    Certificate::from_token(&named)?.write(pki.of("token").as_ref())?;
    ensure!(is_denied(client("token")?.register_worker(registration("w9")).await), "a token acted as a worker");
    ensure!(is_denied(open_worker(&cluster, &trust(pki, "token")?).await), "a token reached a worker");
    for (token, name) in [(&free, "w1"), (&free, ""), (&free, "10.0.0.1"), (&named, "w8")] {
        ensure!(exchange(token, name).is_err(), "a token yielded the name `{name}`");
    }
    exchange(&free, "w8")?;
    ensure!(exchange(&free, "w7").is_err(), "a token worked twice");
    exchange(&named, "w9")?;

    let (w9, key) = (client("new")?, NewKey::new()?);
    let victim = Incarnation(w9.list_workers().await?.workers[0].incarnation);
    ensure!(is_denied(w9.register_worker(registration("w1")).await), "w9 replaced w1");
    ensure!(is_denied(w9.heartbeat("w1", victim, Default::default()).await), "w9 spoke for w1");
    ensure!(is_denied(w9.drain_worker("w1", victim).await) && is_denied(w9.leave_worker("w1", victim).await));
    ensure!(is_denied(w9.certify(None, "w1", LIMIT, key.public()).await), "w9 renewed itself as w1");

    let joined = w9.register_worker(registration("w9")).await?;
    w9.leave_worker("w9", Incarnation(joined.incarnation)).await?;
    cluster.efc(&["workers", "forget", "w9"])?;
    ensure!(is_denied(client("new")?.certify(None, "w9", LIMIT, key.public()).await), "a forgotten worker renewed");
    ensure!(is_denied(client("new")?.register_worker(registration("w9")).await), "a forgotten worker joined");
    pki.issue_for("worker", "w9", "new")?;
    client("new")?.register_worker(registration("w9")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_connections_in_the_whole_cluster() -> Result<()> {
    let lan = Lan::new(0)?;
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, ..WorkerSpec::default() };
    let mut cluster = Cluster::start_at(&lan.host(), 3, &[worker])?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    pki.issue_for("client", "thief", "stolen")?;
    pki.issue_for("worker", "thief", "rogue")?;
    let before = trust(pki, "stolen")?;
    let masters: Vec<String> = cluster.masters.iter().map(|m| m.addr.clone()).collect();
    let thief = MasterClient::new(masters.clone(), &before)?;
    // The thief also keeps a renewed certificate.
    let key = NewKey::new()?;
    let (authority, certificate) = thief.certify(None, "thief", Duration::from_secs(3600), key.public()).await?;
    key.into_certificate(authority, certificate).write(pki.of("renewed").as_ref())?;
    let renewed = trust(pki, "renewed")?;
    let (stolen, honest) =
        (open_worker(&cluster, &before).await?, open_worker(&cluster, &trust(pki, "client")?).await?);
    for master in &masters {
        thief.status_of(master).await?;
    }
    MasterClient::new(masters.clone(), &trust(pki, "rogue")?)?.register_worker(registration("thief")).await?;

    ensure!(cluster.efc(&["pki", "revoke", "test"]).is_err(), "the administrator locked itself out");
    cluster.efc(&["pki", "revoke", "thief"])?;
    ensure!(cluster.ring_members()? == ["w1"]);
    wait_for("the worker to close the connection", Duration::from_secs(10), || Ok(stolen.broken().is_some()))?;
    ask(&honest, data::CacheStat {}).await?;
    pki.issue_for("client", "thief", "reissued")?;
    open_worker(&cluster, &trust(pki, "reissued")?).await?;
    for master in &masters {
        ensure!(thief.status_of(master).await.is_err(), "{master} kept the connection");
    }

    // Restarted processes know the revocation too.
    cluster.masters.iter_mut().for_each(|master| master.kill());
    cluster.start_masters()?;
    cluster.workers[0].replace()?;
    let from_master = MasterClient::new(masters, &renewed)?.list_workers().await.err();
    for e in [from_master, open_worker(&cluster, &renewed).await.err()] {
        ensure!(e.as_ref().is_some_and(|e| e.to_string().contains("revoked")), "{e:?}");
    }
    Ok(())
}

#[test]
fn with_certificates_the_loopback_earns_root_no_trust() -> Result<()> {
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, ..WorkerSpec::default() };
    // This address is a loopback one too, but gives the cluster certificates.
    let cluster = Cluster::start_at("127.0.0.2", 1, &[worker])?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let source = SourceSpec::parse("s3://b", Default::default(), "anonymous".parse()?)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        for (trust, may) in [(Trust::default(), false), (trust(pki, "client")?, true)] {
            let attach = async {
                let worker = open_worker(&cluster, &trust).await?;
                worker.attach(0, &source, None, CachePolicy::default(), LIMIT).await
            };
            ensure!(attach.await.is_ok() == may, "a worker, with a certificate: {may}");
            let master = MasterClient::new(vec![cluster.master_addrs()], &trust)?.with_deadline(Duration::from_secs(3));
            ensure!(master.list_datasets().await.is_ok() == may, "a master, with a certificate: {may}");
        }
        Ok(())
    })
}

#[test]
fn a_visitor_on_the_loopback_learns_no_names() -> Result<()> {
    let cluster = Cluster::start_at("127.0.0.2", 1, &[])?;
    cluster.efc(&["dataset", "create", "secret-project", "s3://b", "--secret", "anonymous"])?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let addr = &cluster.masters[0].http;
    ensure!(page(addr, "/datasets", Some(&pki.of("read-only")))?.1.contains("secret-project"));
    for (path, expected) in [("/datasets", "303"), ("/status", "403"), ("/metrics", "200")] {
        let (status, body) = page(addr, path, None)?;
        ensure!(!body.contains("secret-project") && status == expected, "{path}: {status} {body}");
    }
    Ok(())
}

#[test]
fn a_guests_certificate_ends_with_her_token() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    for (role, hours) in [("read-only", 12), ("admin", 12), ("worker", 365 * 24)] {
        let made = cluster.efc(&["token", "create", "--role", role, "--for", "12h"])?;
        let dir = cluster.dir().join(format!("guest-{role}"));
        let mut spend = Command::new(efc_e2e::program("efc")?);
        spend.args(["token", "use", &format!("guest-{role}"), "--master", &cluster.master_addrs(), "--to"]).arg(&dir);
        ensure!(spend.env("EFC_TOKEN", made["token"].as_str().context("token")?).status()?.success());
        let expires = Trust::load(&dir)?.without_expiry_warning().own().context("a holder")?.issuance.expires;
        assert_eq!((expires - efc_common::units::now_us() / 1_000_000).div_ceil(3600), hours, "{role}");
    }
    Ok(())
}

#[test]
fn idle_connections_lock_nobody_out() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let idle = (0..300).map(|_| std::net::TcpStream::connect(&cluster.masters[0].addr));
    let _idle = idle.collect::<std::io::Result<Vec<_>>>()?;
    let admin = trust(cluster.pki.as_ref().context("certificates")?, "admin")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        // The server would drop the idle connections by itself after ten seconds.
        let master = MasterClient::new(vec![cluster.master_addrs()], &admin)?.with_deadline(Duration::from_secs(8));
        Ok(master.list_datasets().await.map(drop)?)
    })
}

/// Follows the procedure in docs/guides/security.md.
#[test]
fn the_authority_can_be_replaced_without_downtime() -> Result<()> {
    let (_lan, mut cluster) = cluster()?;
    let dir = cluster.dir().join("origin");
    std::fs::create_dir(&dir)?;
    let mount = Mount::start(&format!("file://{}", dir.display()), &["rw", &cluster.option()], &[])?;
    let pki = cluster.pki.take().context("certificates")?;
    let stolen = cluster.dir().join("stolen");
    std::fs::create_dir(&stolen)?;
    for name in ["ca.crt", "tls.crt", "tls.key"] {
        std::fs::copy(Path::new(&pki.of("admin")).join(name), stolen.join(name))?;
    }
    let admin = ["--pki", &pki.of("admin")].map(String::from);
    let admin = [admin[0].as_str(), &admin[1]];
    pki.replace_authority(|step| {
        cluster.efc(&[&["status"][..], &admin].concat()).context(step.to_string())?;
        // Restart the worker to force the mount to reconnect.
        cluster.workers[0].kill();
        cluster.workers[0].start()?;
        let text = step.repeat(100_000);
        std::fs::write(dir.join(step), &text)?;
        ensure!(std::fs::read_to_string(mount.path.join(step))? == text, "{step}");
        std::fs::write(mount.path.join(format!("{step}-written")), &text)?;
        Ok(())
    })?;

    let masters = vec![cluster.masters[0].addr.clone()];
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let status = runtime.block_on(async {
        let thief = MasterClient::new(masters, &Trust::load(&stolen)?)?.with_deadline(Duration::from_secs(1));
        thief.status().await
    });
    ensure!(status.is_err(), "a certificate from the old authority was accepted");
    mount.unmount()
}

/// Returns fuzzer input, which is random bytes or a mutated HTTP, HTTP/2 or TLS greeting.
fn noise(hello: &[u8], random: &mut StdRng) -> Vec<u8> {
    let garbage =
        |random: &mut StdRng| (0..random.random_range(1..20_000)).map(|_| random.random()).collect::<Vec<u8>>();
    let mut bytes = match random.random_range(0..6) {
        0 => garbage(random),
        1 => b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        2 => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec(),
        3 => [hello, &garbage(random)].concat(),
        4 => hello[..random.random_range(1..hello.len())].to_vec(),
        _ => hello.to_vec(),
    };
    for _ in 0..random.random_range(0..4) {
        let at = random.random_range(0..bytes.len());
        bytes[at] = random.random();
    }
    bytes
}

/// Sends noise to `addr` until `end`. Returns the number of connections.
fn make_noise(addr: &str, hello: &[u8], seed: u64, end: Instant) -> u64 {
    let mut random = StdRng::seed_from_u64(seed);
    let mut sent = 0;
    while Instant::now() < end {
        let Ok(mut socket) = TcpStream::connect(addr) else { continue };
        let timeout = Duration::from_millis(random.random_range(1..50));
        // Ignore errors, because the server is expected to close the connection.
        let _ = socket.set_read_timeout(Some(timeout));
        let _ = socket.write_all(&noise(hello, &mut random));
        let _ = socket.read(&mut [0; 4096]);
        sent += 1;
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn fuzzing_the_listeners_causes_no_crash_or_leak() -> Result<()> {
    let (lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let client = trust(pki, "client")?;
    // Capture the TLS ClientHello of a real client.
    let listener = tokio::net::TcpListener::bind((lan.host(), 0)).await?;
    let near = tokio::net::TcpStream::connect(listener.local_addr()?).await?;
    let (mut far, _) = listener.accept().await?;
    let handshake = tokio::spawn(async move { client.connect(near, Role::Worker).await.map(drop) });
    let mut hello = vec![0; 4096];
    let n = far.read(&mut hello).await?;
    hello.truncate(n);
    drop(far);
    ensure!(n > 100 && handshake.await?.is_err(), "a hello of {n} bytes");

    let (master, worker) = (&cluster.masters[0], &cluster.workers[0]);
    let listeners = [&master.addr, &worker.addr, &master.http, &worker.http].map(String::clone);
    let pids = [&master.child, &worker.child].map(|c| c.as_ref().map_or(0, |c| c.pid()));
    let round = async |length: Duration| {
        let end = Instant::now() + length;
        let senders = listeners.iter().flat_map(|addr| (0..4).map(move |seed| (addr.clone(), seed)));
        let running: Vec<_> = senders
            .map(|(addr, seed)| {
                let hello = hello.clone();
                tokio::task::spawn_blocking(move || make_noise(&addr, &hello, seed, end))
            })
            .collect();
        let mut sent = 0;
        for sender in running {
            sent += sender.await?;
        }
        anyhow::Ok(sent)
    };
    round(Duration::from_secs(2)).await?;
    let before = pids.map(rss);
    let sent = round(sized(Duration::from_secs(600), Duration::from_secs(5))).await?;
    let after = pids.map(rss);
    println!("{sent} connections; memory of master and worker in MiB: {before:?}, then {after:?}");
    ensure!(sent > 500, "only {sent} connections");
    for (before, after) in before.into_iter().zip(after) {
        ensure!(before > 0 && after <= before + 16, "{before} MiB became {after}");
    }
    cluster.efc(&["status"])?;
    let me = Identity { trust: trust(pki, "client")?, ..Identity::default() };
    Ok(Connection::open(&Endpoint::Tcp(worker.addr.clone()), &me, LIMIT).await?.ping(&me, LIMIT).await?)
}

/// Returns the resident memory of a process in MiB, or 0 if it has exited.
fn rss(pid: u32) -> u64 {
    efc_testkit::process::proc_bytes(&format!("/proc/{pid}/status"), "VmRSS").map_or(0, |bytes| bytes >> 20)
}

#[test]
fn an_ordinary_user_of_the_host_can_neither_see_nor_change_the_cluster() -> Result<()> {
    let cluster = Cluster::start(1, &[])?;
    let run_as_nobody = |args: &[&str]| {
        // The capability is only there so that this user can reach the program in root's build
        // directory.
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]);
        anyhow::Ok(command.arg(program("efc")?).args(args).args(["--master", &cluster.master_addrs()]).output()?)
    };
    let create = ["dataset", "create", "d", "file:///tmp"];
    let refused = run_as_nobody(&create)?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("needs root"), "{refused:?}");
    let dir = efc_testkit::scratch("user")?;
    let mut mount = Command::new("setpriv");
    mount.args(["--reuid=65534", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]).arg(program("efc")?);
    let refused = mount.args(["mount", "-f", "file:///usr", "-o", &cluster.option()]).arg(dir.path()).output()?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("or a certificate"), "{refused:?}");
    cluster.efc(&create)?;
    let listed = run_as_nobody(&["dataset", "list"])?;
    ensure!(String::from_utf8_lossy(&listed.stderr).contains("needs root"), "{listed:?}");

    let mut ask = Command::new(program("efc")?);
    let link = ask.args(["dashboard", "--master", &cluster.master_addrs()]).env("SUDO_UID", "65534").output()?;
    let link = String::from_utf8(link.stdout)?;
    let (url, ticket) = link.trim().split_once("/login#").context("a link that signs in")?;
    let sees_names = |path: &str, ticket: &str| {
        let curl = format!("curl -s --noproxy '*' -b efc_ticket={ticket} {url}/{path}");
        crate::permissions::run_as((65534, ""), Path::new("/"), &curl).contains("file:///tmp")
    };
    wait_for("the dataset's page", LIMIT, || Ok(sees_names("datasets", ticket)))?;
    ensure!(!sees_names("datasets", "") && !sees_names("datasets", "guess"));
    Ok(())
}

#[test]
fn a_read_only_certificate_cannot_mount() -> Result<()> {
    let (_lan, cluster) = cluster()?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let options = format!("master={},pki={}", cluster.masters[0].addr, pki.of("read-only"));
    let source = format!("file://{}", cluster.dir().display());
    let refused = Mount::start(&source, &[&options], &[]).err().context("the mount succeeded")?;
    ensure!(format!("{refused:#}").contains("role client or tenant"), "{refused:#}");
    Ok(())
}
