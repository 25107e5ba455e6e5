//! Tests backups, and the rebuild of a group from its last master, while mounts are in use.

use anyhow::{Context, Result, ensure};
use efc_e2e::load::Load;
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, WorkerSpec, metric, program, wait_for, within};
use efc_testkit::{OssOptions, OssServer, scratch};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const REBUILD: &str = "`efc masters rebuild`";
/// What processes log while the masters are away.
const OUTAGE: &[&str] = &[
    "heartbeat failed; continuing to serve",
    "the masters removed this worker; registering again",
    "no master is reachable; using the last known ring",
    "masters do not answer",
    "a master is unreachable",
    "no leader yet",
    "the session with the masters was lost",
    "cannot open a session with the masters; retrying",
    "client::peers::pool: ",
];

fn worker() -> WorkerSpec {
    WorkerSpec { memory: "32MiB".into(), ..WorkerSpec::default() }
}

/// Creates the dataset `data`, and the volume `team` of 8 MiB inside it. Returns two mounts of it.
fn populate(cluster: &Cluster, origin: &Path) -> Result<[Mount; 2]> {
    fs::create_dir(origin.join("team"))?;
    fs::write(origin.join("team/old"), [1; 1000])?;
    let url = format!("file://{}", origin.display());
    cluster.efc(&["dataset", "create", "data", &url])?;
    cluster.efc(&["volume", "create", "team", &format!("{url}/team"), "--size", "8MiB", "--bandwidth", "1GiB"])?;
    let mount = || Mount::start("dataset://data", &["rw", &cluster.option()], &[]);
    Ok([mount()?, mount()?])
}

fn definitions(cluster: &Cluster) -> Result<Value> {
    Ok(json!([cluster.efc(&["dataset", "list"])?, cluster.efc(&["volume", "list"])?]))
}

/// Writes through one mount, and expects to read the same through the other.
fn load(mounts: &[Mount; 2]) -> Load {
    let [here, there] = [0, 1].map(|i| mounts[i].path.join("shared"));
    Load::start(1, move |_| {
        let (here, there, mut count) = (here.clone(), there.clone(), 0u64);
        Box::new(move || {
            count += 1;
            fs::write(&here, count.to_string()).expect("write");
            assert_eq!(fs::read_to_string(&there).expect("read"), count.to_string());
        })
    })
}

fn knows_quota(mount: &Mount) -> Result<bool> {
    Ok(nix::sys::statvfs::statvfs(&mount.path.join("team")).map(|s| s.blocks() * s.fragment_size())? == 8 << 20)
}

fn wait_for_quota(mount: &Mount) -> Result<()> {
    // A mount remembers the limit during an outage, but enforces it only after its next report.
    wait_for("the quota", TIMEOUT, || {
        let log = mount.log()?;
        Ok(log.rfind("volume limits are not enforced") <= log.rfind("are responding again") && knows_quota(mount)?)
    })?;
    let path = mount.path.join("team/large");
    let written = within(TIMEOUT, move || fs::write(path, vec![0; 9 << 20]));
    ensure!(written.is_err_and(|e| e.kind() == ErrorKind::QuotaExceeded), "the quota is not enforced");
    Ok(())
}

#[track_caller]
fn refused(result: Result<Value>, word: &str) {
    let error = format!("{:#}", result.expect_err(word));
    assert!(error.contains(word), "{error}");
}

fn voters(cluster: &Cluster) -> Result<usize> {
    let listed = cluster.efc(&["masters"])?;
    Ok(listed["masters"].as_array().context("masters")?.iter().filter(|m| m["role"] != "learner").count())
}

#[test]
fn a_backup_is_restored_into_new_masters_while_mounts_continue() -> Result<()> {
    let (origin, store) = (scratch("origin")?, OssServer::start_with(OssOptions::s3())?);
    store.create_bucket("b");
    let mut cluster = Cluster::start(3, &[worker()])?;
    let mounts = populate(&cluster, origin.path())?;
    let (before, load) = (definitions(&cluster)?, load(&mounts));
    load.advance(5);

    let (keys, target) = (cluster.dir().join("keys"), store.target());
    fs::write(&keys, format!("{}:{}", target.key_id, target.secret))?;
    fs::set_permissions(&keys, fs::Permissions::from_mode(0o600))?;
    let options = format!("endpoint={},region=us-east-1,passwd_file={}", store.endpoint(), keys.display());
    let saved = cluster.efc(&["backup", "s3://b/backups/", "-o", &options])?;
    let url = saved["path"].as_str().context("a path")?;
    let later = cluster.efc(&["dataset", "create", "later", "file:///usr"])?["id"].as_u64().context("an id")?;

    cluster.masters.iter_mut().try_for_each(|master| master.kill_and_wipe())?;
    // New masters know nothing of the old leases, so the documented procedure lets those end.
    for mount in &mounts {
        wait_for("the end of the leases", TIMEOUT, || Ok(mount.log()?.contains("session with the masters was lost")))?;
    }
    cluster.start_masters()?;
    cluster.wait_ring(&["w1"])?;
    load.advance(5);
    ensure!(definitions(&cluster)? != before);
    wait_for("the loss of the quota", TIMEOUT, || Ok(!knows_quota(&mounts[0])?))?;
    cluster.efc(&["restore", url, "-o", &options])?;
    assert_eq!(definitions(&cluster)?, before);
    load.advance(5);
    wait_for_quota(&mounts[0])?;
    ensure!(
        cluster.efc(&["dataset", "create", "next", "file:///usr"])?["id"].as_u64() > Some(later),
        "an id is reused"
    );

    load.finish();
    // The new masters have no worker until it registers again.
    let fresh = ["belong to another cluster now", "the cluster has no worker", "no cache worker is available"];
    let expected = [OUTAGE, &fresh].concat();
    mounts.into_iter().try_for_each(|mount| mount.finish(&expected))?;
    cluster.check_logs(&expected)
}

#[test]
fn a_damaged_or_foreign_backup_changes_nothing_and_a_good_one_keeps_revocations() -> Result<()> {
    let (lan, dir) = (Lan::new(0)?, scratch("backups")?);
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (mut ours, theirs) = (Cluster::start_at(&lan.host(), 1, &[])?, Cluster::start_at(&lan.host(), 1, &[])?);
    ours.pki.as_ref().context("certificates")?.issue_for("admin", "thief", "thief")?;
    ours.efc(&["pki", "revoke", "thief"])?;
    for (cluster, name) in [(&ours, "ours"), (&theirs, "theirs")] {
        cluster.efc(&["dataset", "create", name, "file:///usr"])?;
        cluster.efc(&["backup", &path(name)])?;
    }
    assert_eq!(fs::metadata(path("ours"))?.permissions().mode() & 0o777, 0o600);
    let before = definitions(&ours)?;
    refused(ours.efc(&["restore", &path("theirs"), "--other-authority"]), "of its own");
    refused(ours.efc(&["restore", &path("ours")]), "of its own");
    assert_eq!(definitions(&ours)?, before);

    ours.masters[0].kill_and_wipe()?;
    ours.start_masters()?;
    refused(ours.efc(&["backup", &path("ours")]), "an earlier cluster");
    let (empty, good) = (definitions(&ours)?, fs::read_to_string(path("ours"))?);
    fs::write(path("changed"), good.replace("/usr", "/use"))?;
    fs::write(path("cut"), &good[..good.len() / 2])?;
    fs::write(path("other"), "{}")?;
    for (name, word) in [
        ("changed", "damaged"),
        ("cut", "damaged"),
        ("other", "not a file from"),
        ("theirs", "authority"),
        ("none", &path("none")),
    ] {
        refused(ours.efc(&["restore", &path(name)]), word);
        assert_eq!(definitions(&ours)?, empty, "{name}");
    }
    let is_thief_served = || -> Result<bool> {
        let pki = ours.pki.as_ref().context("certificates")?.of("thief");
        let args = ["sessions", "--master", &ours.master_addrs(), "--pki", &pki];
        Ok(Command::new(program("efc")?).args(args).output()?.status.success())
    };
    ensure!(is_thief_served()?);
    ours.efc(&["restore", &path("ours")])?;
    assert_eq!(definitions(&ours)?, before);
    ensure!(!is_thief_served()?, "the revocation was lost");
    Ok(())
}

#[test]
fn the_group_is_rebuilt_from_its_last_disk_only_on_request() -> Result<()> {
    let origin = scratch("origin")?;
    let mut cluster = Cluster::start(3, &[worker()])?;
    let mounts = populate(&cluster, origin.path())?;
    let [held, wanted] = [0, 1].map(|i| File::create(mounts[i].path.join("lock")));
    let (held, wanted) = (held?, wanted?);
    held.lock()?;
    let (before, load) = (definitions(&cluster)?, load(&mounts));
    load.advance(5);
    refused(cluster.efc(&["masters", "rebuild", "--assume-lost"]), "needs no rebuild");

    cluster.masters[..2].iter_mut().try_for_each(|master| master.kill_and_wipe())?;
    let (survivor, log) = (cluster.masters[2].addr.clone(), cluster.dir().join("master3.log"));
    let http = cluster.masters[2].http.clone();
    wait_for("the alert", TIMEOUT, || Ok(metric(&http, "efc_master_alerts", "no-leader")? == 1.0))?;
    refused(cluster.efc(&["masters", "rebuild"]), "--assume-lost");
    let efc = |args: &[&str]| -> Result<String> {
        let out = Command::new(program("efc")?).args(args).env("EFC_MASTER", &survivor).output()?;
        ensure!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        Ok(String::from_utf8(out.stdout)?)
    };
    std::thread::scope(|scope| {
        // The empty masters are not ready until the group has been rebuilt.
        let started = scope.spawn(|| cluster.start_masters());
        wait_for("the advice in the log", TIMEOUT, || Ok(fs::read_to_string(&log)?.contains("has lost its data")))?;
        ensure!(fs::read_to_string(&log)?.contains(REBUILD) && efc(&["doctor"])?.contains(REBUILD));
        efc(&["masters", "rebuild"])?;
        started.join().expect("start the masters")
    })?;
    wait_for("three voters", TIMEOUT, || Ok(voters(&cluster)? == 3))?;
    load.advance(5);
    assert_eq!(definitions(&cluster)?, before);
    ensure!(matches!(wanted.try_lock(), Err(fs::TryLockError::WouldBlock)), "the lock was lost");
    held.sync_all()?;

    // The two new members have everything.
    cluster.masters[2].kill();
    load.advance(5);
    assert_eq!(definitions(&cluster)?, before);
    wait_for_quota(&mounts[1])?;
    load.finish();
    drop((held, wanted));
    mounts.into_iter().try_for_each(|mount| mount.finish(OUTAGE))?;
    cluster
        .check_logs(&[OUTAGE, &["has lost its data", "has rebuilt the group", "not added to the masters yet"]].concat())
}
