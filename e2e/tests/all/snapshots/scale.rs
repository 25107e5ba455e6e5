//! Counts the requests for large, generated buckets.

use super::{TIMEOUT, read, snapshot, workers};
use anyhow::{Context, Result, ensure};
use efc_e2e::{Cluster, Mount, program, refresh, run, sized, wait_for, within};
use efc_testkit::{OssServer, S3Ro, scratch};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use std::time::Duration;

fn serve(latency_ms: u64) -> Result<(S3Ro, String)> {
    let server = S3Ro::start(scratch("empty")?.path(), Duration::from_millis(latency_ms))?;
    let endpoint = format!("endpoint={}", server.endpoint());
    Ok((server, endpoint))
}

fn requests(server: &S3Ro) -> u64 {
    let stats = server.stats();
    server.reset_stats();
    stats.list + stats.head + stats.get + stats.other
}

#[test]
fn a_live_mount_asks_for_one_name_and_streams_a_huge_directory() -> Result<()> {
    let ((server, endpoint), files) = (serve(0)?, sized(5_000_000, 210_000));
    let mount = Mount::start(&format!("s3://generated-{files}-{files}/d000000"), &[&endpoint], &server.target().env())?;
    let top = mount.path.clone();
    server.reset_stats();
    ensure!(within(TIMEOUT, move || top.join("img_000123456.jpg").exists()));
    ensure!(requests(&server) <= 3);
    let mut names = fs::read_dir(&mount.path)?.zip(0..);
    let mut take = |count| {
        let is_next = |(entry, n): &(std::io::Result<fs::DirEntry>, u64)| {
            entry.as_ref().is_ok_and(|entry| entry.file_name().as_bytes() == format!("img_{n:09}.jpg").as_bytes())
        };
        names.by_ref().take(count).filter(is_next).count()
    };
    assert_eq!(take(5555), 5555);
    mount.kill_server();
    assert_eq!(take(usize::MAX), files - 5555, "a successor goes on at the same name");
    ensure!(mount.stats()?["inodes"].as_u64() < Some(10));
    drop(names);
    mount.unmount()
}

#[test]
fn workers_share_a_build_that_outlives_one_of_them_and_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(3, &workers(3))?;
    let ((server, endpoint), files) = (serve(300)?, sized(1_000_000, 150_000));
    let (target, masters, index) = (server.target(), cluster.master_addrs(), scratch("index")?);
    cluster.efc(&["dataset", "create", "d", &format!("s3://generated-{files}-{files}"), "-o", &endpoint])?;
    let (env, place) =
        ([&target.env()[..], &[("EFC_MASTER", &masters)]].concat(), format!("file://{}", index.path().display()));
    server.reset_stats();
    let first = std::thread::scope(|scope| {
        let build = scope.spawn(|| snapshot(&["create", "d", "v1", "--index", &place], &env));
        let leader = cluster.leader()?;
        wait_for("the listing", TIMEOUT, || Ok(server.stats().list > 20))?;
        cluster.workers[0].kill();
        cluster.masters[leader].kill();
        build.join().expect("no panic")
    })?;
    let (first, stats) = (&first[0], server.stats());
    ensure!(first["files"] == files && stats.serial <= 100 && stats.list < 3 * files / 1000 + 200, "{first} {stats:?}");
    for worker in &cluster.workers[1..] {
        ensure!(worker.metric("efc_origin_requests_total", "list")? >= 10.0, "each worker has listed");
    }
    server.edit();
    let second = snapshot(&["create", "d", "v2"], &env)?.remove(0);
    ensure!(second["added_bytes"].as_u64().context("bytes")? * 10 < first["index_bytes"].as_u64().context("bytes")?);
    let changed = snapshot(&["diff", "d", "v1", "v2"], &env)?.into_iter().map(|change| change["path"].clone());
    ensure!(changed.eq((5000..files).step_by(10_000).map(|n| format!("/d000000/img_{n:09}.jpg"))));
    Ok(())
}

#[test]
fn a_second_node_walks_a_snapshot_without_the_store() -> Result<()> {
    let cluster = Cluster::start(1, &workers(2))?;
    let ((server, endpoint), store) = (serve(0)?, OssServer::start()?);
    store.create_bucket("b");
    let (target, masters, index_at) = (store.target(), cluster.master_addrs(), store.endpoint());
    let of_index = [("OSS_ENDPOINT", &index_at[..]), ("OSS_REGION", &target.region), ("EFC_MASTER", &masters)];
    let keys = [("OSS_ACCESS_KEY_ID", &target.key_id[..]), ("OSS_ACCESS_KEY_SECRET", &target.secret)];
    let env = [&target.env()[..], &of_index, &keys].concat();
    cluster.efc(&["dataset", "create", "d", "s3://generated-20000-500", "-o", &endpoint])?;
    snapshot(&["create", "d", "v1", "--index", "oss://b"], &env)?;
    let all = || {
        let count = requests(&server) + store.stats().total();
        store.reset_stats();
        count
    };
    let find = |mount: &Mount| run(Command::new("timeout").args(["100", "find"]).arg(&mount.path).arg("-ls")).stdout;
    all();
    let first = Mount::start_on("n1", "dataset://d@v1", &[], &env)?;
    ensure!(read(first.path.join("d000021/img_000010777.jpg"))?.len() >= 1000 && all() <= 10);
    assert_eq!(find(&first).iter().filter(|byte| **byte == b'\n').count(), 20_041);
    ensure!(store.stats().of("list") == 0 && requests(&server) == 0);
    all();
    let second = Mount::start_on("n2", "dataset://d@v1", &[], &env)?;
    find(&second);
    assert_eq!(all(), 0);
    run(Command::new(program("efc")?).args(["warmup", "dataset://d@v1/d000003"]).envs(env.iter().copied()));
    ensure!(server.stats().list == 0 && server.stats().get == 500, "{:?}", server.stats());
    [first, second].into_iter().try_for_each(|mount| mount.finish(&[]))
}

#[test]
fn auto_keeps_a_private_index_of_a_read_only_bucket() -> Result<()> {
    let (server, endpoint) = serve(0)?;
    let mount = Mount::start("s3://generated-3000-1000", &[&endpoint, "snapshot=auto"], &server.target().env())?;
    refresh(&mount.path);
    mount.kill_server();
    ensure!(read(mount.path.join("d000002/img_000002999.jpg"))?.len() >= 1000);
    mount.unmount()
}
