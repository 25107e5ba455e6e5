//! Tests what a read-only mount sees by default, and what that costs (decision 0064).

use crate::contract::{KINDS, TIMEOUT, replace};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, wait_for, within};
use efc_testkit::data::make_flat;
use efc_testkit::{S3Ro, scratch};
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// Shorter than the TTL, so that only a lease or news can explain what a test sees within it.
const SOON: Duration = Duration::from_secs(30);

fn read(path: &Path) -> Result<String, ErrorKind> {
    fs::read_to_string(path).map_err(|e| e.kind())
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("list");
    let mut names = Vec::from_iter(entries.map(|entry| entry.expect("entry").file_name().display().to_string()));
    names.sort();
    names
}

#[test]
fn a_reader_sees_each_change_at_once() {
    for (kind, options) in KINDS.map(|kind| (kind, "ro")).into_iter().chain([("s3", "ro,baseline_kernel")]) {
        println!("{kind}, {options}");
        let source = Source::new(kind);
        let writer = source.mount(&["rw"]);
        let reader = source.mount(&[options]);
        let there = writer.path.clone();
        let here = reader.path.clone();
        within(TIMEOUT, move || {
            fs::create_dir_all(there.join("run/model")).expect("mkdir");
            let saved = there.join("run/model/config");
            let seen = here.join("run/model/config");
            assert_eq!(read(&seen), Err(ErrorKind::NotFound));
            for content in ["first", "a longer one", "short"] {
                fs::write(&saved, content).expect("write");
                assert_eq!(read(&seen).as_deref(), Ok(content));
                replace(&saved, content.to_uppercase().as_bytes());
                assert_eq!(read(&seen), Ok(content.to_uppercase()));
                assert_eq!(names(&here.join("run/model")), ["config"]);
            }
            if kind != "s3" {
                fs::write(there.join("first"), "1234").expect("write");
                fs::hard_link(there.join("first"), there.join("second")).expect("link");
                for content in ["a longer one", "no"] {
                    assert!(names(&here).len() == 3 && ["first", "second"].iter().all(|n| read(&here.join(n)).is_ok()));
                    fs::write(there.join("second"), content).expect("write");
                    assert_eq!(fs::metadata(here.join("second")).expect("stat").len(), content.len() as u64);
                }
            }
            fs::set_permissions(there.join("run"), Permissions::from_mode(0o700)).expect("chmod");
            assert_eq!(fs::metadata(here.join("run")).expect("stat").permissions().mode() & 0o777, 0o700);
            fs::rename(there.join("run/model"), there.join("run/best")).expect("rename");
            assert_eq!(read(&seen), Err(ErrorKind::NotFound));
            assert_eq!(read(&here.join("run/best/config")).as_deref(), Ok("SHORT"));
            fs::remove_file(there.join("run/best/config")).expect("unlink");
            assert_eq!(read(&here.join("run/best/config")), Err(ErrorKind::NotFound));
            assert!(names(&here.join("run/best")).is_empty());
        });
        reader.finish(&[]).expect("log");
        writer.finish(&[]).expect("log");
    }
}

#[test]
fn leases_cost_no_request_to_the_store_and_none_for_a_warm_file() {
    const FILES: u64 = 200;
    const TTL: Duration = Duration::from_secs(10);
    let dir = scratch("readers").expect("scratch");
    let manifest = make_flat(&dir.path().join("data"), FILES, 5000).expect("data");
    let server = S3Ro::start(dir.path(), Duration::ZERO).expect("server");
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let endpoint = format!("endpoint={}", server.endpoint());
    let ttl = format!("ttl={}", TTL.as_secs());
    cluster.efc(&["dataset", "create", "data", "s3://data", "-o", &endpoint, "--consistency", &ttl]).expect("dataset");
    let mount = || Mount::start("dataset://data", &[&cluster.option()], &server.target().env()).expect("mount");
    let epoch = |mount: &Mount| {
        let path = mount.path.clone();
        let manifest = manifest.clone();
        within(TIMEOUT, move || manifest.verify(&path, 1)).expect("epoch");
    };
    // A mount takes no listing that is older than itself.
    let mounts = [mount(), mount(), mount()];
    let begun = std::time::Instant::now();
    mounts.iter().for_each(epoch);
    let expiries = begun.elapsed().as_secs() / TTL.as_secs();
    let cost = server.stats();
    assert!(cost.list <= 1 + expiries && cost.get == FILES, "{cost:?}");

    std::thread::sleep(TTL);
    epoch(&mounts[0]);
    let (_, before) = mounts[0].fuse_requests().expect("stats");
    epoch(&mounts[0]);
    let (ops, after) = mounts[0].fuse_requests().expect("stats");
    assert!(after - before <= FILES / 20, "{} requests, of {ops:?}", after - before);
    assert_eq!(server.stats().get, FILES);
    mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

#[test]
fn a_reader_outlasts_the_masters_and_catches_up_when_they_return() {
    let mut source = Source::new("file");
    for name in ["warm", "cold"] {
        fs::create_dir(source.dir.path().join(name)).expect("mkdir");
        fs::write(source.dir.path().join(name).join("f"), name).expect("write");
    }
    let reader = source.mount(&["prefetch=off"]);
    let seen = |name: &str| {
        let path = reader.path.join(name).join("f");
        within(TIMEOUT, move || read(&path)).expect("read")
    };
    assert_eq!(seen("warm"), "warm");
    source.cluster.masters[0].kill();
    // First the session still lasts, and then it has ended.
    for pause in [0, 11] {
        std::thread::sleep(Duration::from_secs(pause));
        assert_eq!(["warm", "cold"].map(seen), ["warm", "cold"]);
    }
    source.cluster.start_masters().expect("restart");
    let writer = source.mount(&["rw"]);
    let save = |content: &'static str| {
        let path = writer.path.join("warm/f");
        within(TIMEOUT, move || replace(&path, content.as_bytes()));
    };
    for content in ["later", "latest"] {
        save(content);
        assert_eq!(seen("warm"), content);
    }
    reader.unmount().expect("unmount");
    writer.finish(&[]).expect("log");
}

#[test]
fn a_dead_reader_does_not_stop_a_writer() {
    let source = Source::new("file");
    fs::write(source.dir.path().join("f"), "old").expect("write");
    let mut reader = source.mount(&["no_failover"]);
    let writer = source.mount(&["rw"]);
    let here = reader.path.join("f");
    assert_eq!(within(TIMEOUT, move || read(&here)).as_deref(), Ok("old"));
    reader.kill();
    let there = writer.path.join("f");
    within(SOON, move || replace(&there, b"new"));
    writer.finish(&[]).expect("log");
}

#[test]
fn a_tenant_is_told_of_changes_and_holds_no_lease() {
    let (_lan, cluster) = crate::trust::cluster().expect("cluster");
    let pki = cluster.pki.as_ref().expect("certificates");
    let origin = cluster.dir().join("origin");
    fs::create_dir_all(origin.join("d")).expect("mkdir");
    cluster.efc(&["dataset", "create", "a", &format!("file://{}", origin.display())]).expect("dataset");
    pki.issue_tenant("team", &["--write", "a"]).expect("certificate");
    let as_tenant = format!("master={},pki={}", cluster.masters[0].addr, pki.of("team"));
    let mount = |options: &[&str]| Mount::start("dataset://a", options, &[]).expect("mount");
    let tenant = mount(&[&as_tenant]);
    let seen_by = |mount: &Mount| {
        let path = mount.path.join("d/f");
        within(TIMEOUT, move || read(&path))
    };
    let save = |writer: &Mount, content: &'static str| {
        let path = writer.path.join("d/f");
        within(TIMEOUT, move || replace(&path, content.as_bytes()));
    };
    let await_news = |mount: &Mount, content: &str| {
        wait_for("the news", SOON, || Ok(seen_by(mount).as_deref() == Ok(content))).expect(content);
    };
    assert_eq!(seen_by(&tenant), Err(ErrorKind::NotFound));
    let writer = mount(&["rw", &cluster.option()]);
    save(&writer, "from a client");
    await_news(&tenant, "from a client");
    assert_eq!(cluster.metric("efc_master_lease_recalls_total", "").expect("metric"), 0.0);
    writer.finish(&[]).expect("log");

    let reader = mount(&[&cluster.option()]);
    assert_eq!(seen_by(&reader).as_deref(), Ok("from a client"));
    let writer = mount(&["rw", &as_tenant]);
    save(&writer, "from the team");
    await_news(&tenant, "from the team");
    await_news(&reader, "from the team");
    writer.finish(&[]).expect("log");
    reader.finish(&[]).expect("log");
    tenant.finish(&[]).expect("log");
}
