//! Tests that a writer cannot give the pool other bytes than it has given the store.

use super::attacker;
use crate::trust::{LIMIT, ask, open_worker};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use efc_backend::objects::{Condition, MARK, Metadata, mark_of};
use efc_common::block::{segment_range, segments};
use efc_common::checksum::granule_sums;
use efc_common::policy::CachePolicy;
use efc_common::source::{SecretRef, SourceSpec, StaticKeys};
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, wait_for, within};
use efc_proto::data;
use efc_testkit::OssServer;
use efc_trust::Role;

const PART_BYTES: usize = 5 << 20;
const UPLOADED: (&str, &str) = ("efc_cache_moved_bytes_total", "uploaded");

fn start() -> Result<(Lan, Cluster, OssServer)> {
    let (lan, worker) = (Lan::new(0)?, WorkerSpec { memory: "64MiB".into(), remote: true, ..Default::default() });
    let cluster = Cluster::start_at(&lan.host(), 1, &[worker.clone(), worker])?;
    Ok((lan, cluster, s3_with_bucket()))
}

fn mount(cluster: &Cluster, store: &OssServer, options: &str) -> Result<Mount> {
    let options = format!("{options},workers_only,endpoint={},{}", store.endpoint(), cluster.option());
    Mount::start("s3://b", &[&options], &store.target().env())
}

fn read(mount: &Mount, name: &str) -> Result<Vec<u8>> {
    let path = mount.path.join(name);
    Ok(within(10 * LIMIT, move || std::fs::read(path))?)
}

/// Stores `genuine` as its rightful writer, and offers the same with another last byte.
async fn poison(cluster: &Cluster, store: &OssServer, key: Bytes, genuine: Bytes) -> Result<()> {
    let keys = StaticKeys::parse("efckey:efcsecret").context("keys")?;
    let spec = SourceSpec::parse("s3://b", [("endpoint".into(), store.endpoint())].into(), SecretRef::Keys)?;
    let objects = efc_backend::connect::connect_counted(&spec, Some(&keys)).await?.objects.context("a bucket")?;
    let metadata = Metadata { other: [(MARK.into(), mark_of(b"secret"))].into(), ..Metadata::default() };
    let (mut sent, mut parts) = (Vec::new(), Vec::new());
    let node = if genuine.len() <= PART_BYTES {
        objects.put(&key, vec![genuine.clone()], &metadata, &Condition::Any).await?
    } else {
        let upload = objects.begin(&key, &metadata).await?;
        for (body, number) in genuine.chunks(PART_BYTES).zip(1..) {
            let part = objects.part(&key, &upload, number, vec![genuine.slice_ref(body)].into()).await?;
            parts.push(data::Part { bytes: body.len() as u64, etag: part.etag.clone().into() });
            sent.push(part);
        }
        objects.complete(&key, &upload, &sent, &Condition::Any).await?
    };
    let worker = open_worker(cluster, &attacker(cluster, Role::Client)?).await?;
    worker.attach(0, &spec, Some(&keys), CachePolicy::default(), LIMIT).await?;
    let (altered, size) = (Bytes::from([&genuine[..genuine.len() - 1], b"!"].concat()), node.attr.size);
    for range in segments(0..size).map(|index| segment_range(size, index)) {
        let (locator, version, offset) = (key.clone(), node.version.clone(), range.start);
        let segment = Some(data::Read { locator, version, size, offset, ..Default::default() });
        let data = altered.slice(range.start as usize..range.end as usize);
        let offer = data::Offer {
            segment,
            sums: granule_sums(&data),
            data,
            secret: "secret".into(),
            parts: parts.clone(),
            is_public: false,
        };
        let reply = ask(&worker, offer).await;
        ensure!(reply.is_ok() == (range.end < size), "{range:?}: {reply:?}");
    }
    Ok(())
}

#[test]
fn false_bytes_do_not_reach_the_readers_of_the_same_version() -> Result<()> {
    let (_lan, cluster, store) = start()?;
    let (reader, runtime) = (mount(&cluster, &store, "ro,consistency=ttl=0")?, tokio::runtime::Runtime::new()?);
    for (name, size) in [("small", 8), ("single", 600_000), ("parts", PART_BYTES + 300_000)] {
        let genuine = Bytes::from(vec![b'g'; size]);
        runtime.block_on(poison(&cluster, &store, name.into(), genuine.clone())).context(name)?;
        ensure!(read(&reader, name)? == genuine, "{name}");
    }
    assert_eq!(cluster.metric(UPLOADED.0, UPLOADED.1)?, PART_BYTES as f64, "only the first part was true");
    reader.finish(&[])
}

#[test]
fn true_bytes_reach_their_owners_from_a_host_without_a_worker() -> Result<()> {
    let (_lan, cluster, store) = start()?;
    let writer = mount(&cluster, &store, "rw")?;
    let files = [("meta.json", 700), ("single", 5 << 20), ("shard", (17 << 20) + 5)];
    let content = |size: usize| Vec::from_iter((0..size).map(|at| (at / 999) as u8));
    for (name, size) in files {
        let path = writer.path.join(name);
        within(10 * LIMIT, move || std::fs::write(path, content(size)))?;
    }
    let all: usize = files.iter().map(|(_, size)| size).sum();
    wait_for("the offers", 10 * LIMIT, || Ok(cluster.metric(UPLOADED.0, UPLOADED.1)? == all as f64))?;
    let reader = mount(&cluster, &store, "ro")?;
    for (name, size) in files {
        ensure!(read(&reader, name)? == content(size), "{name}");
    }
    assert_eq!(store.stats().range_gets, 0);
    [writer, reader].into_iter().try_for_each(|mount| mount.finish(&[]))
}
