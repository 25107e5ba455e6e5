//! Tests local clients that read a worker's tiers directly, using descriptors passed over a real
//! Unix socket.

use crate::support::*;
use bytes::Bytes;
use efc_client::peers::{FileRef, Payload, Peers, PeersOptions, PrefetchItem, ReadFlags, Replicas};
use efc_client::wire::{Connection, Endpoint};
use efc_common::block::SEGMENT_BYTES;
use efc_common::policy::CachePolicy;
use efc_proto::data;
use efc_proto::frame::Message;
use efc_worker::store::{MemoryTier, StoreConfig};
use efc_worker::{Worker, WorkerConfig};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SEG: u64 = SEGMENT_BYTES as u64;

/// Starts a worker with `bytes` of memory. Returns it with its socket path and a client that can
/// only reach it through that socket.
async fn local_worker(dir: &Path, bytes: u64, origin: &Arc<FakeOrigin>) -> (Worker, PathBuf, Peers) {
    let path = dir.join("w.sock");
    let worker = start(WorkerConfig { unix: Some(path.clone()), ..config("w", memory(bytes)) }, origin).await;
    let peers = local_peers(&path, options());
    (worker, path, peers)
}

fn local_peers(socket: &Path, options: PeersOptions) -> Peers {
    let mut m = member("w0", "127.0.0.1:1");
    (m.unix, m.host) = (socket.display().to_string(), efc_client::peers::host_name());
    peers_with(vec![m], options)
}

fn read_shared(peers: &Peers, file: &FileRef, range: Range<u64>) -> Option<Bytes> {
    let copy = |payloads: Vec<Payload>| payloads.into_iter().map(Payload::into_buffer).collect::<Option<Vec<_>>>();
    peers.read_shared(file.content, &range, copy).map(|read| read.data.concat().into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_reads_bypass_the_worker_and_are_reported_later() {
    let dir = tempfile::tempdir().expect("dir");
    let origin = FakeOrigin::new();
    let data = pattern(1, (5 * MIB + 777) as usize);
    let file = origin.put("f", "1", data.clone());
    let (_worker, _, peers) = local_worker(dir.path(), 64 << 20, &origin).await;
    assert!(read_shared(&peers, &file, 0..10).is_none(), "the file's location cannot be known yet");
    read(&peers, &file, 0..file.size).await.expect("read");
    let served = |stats: Vec<(_, efc_common::Result<data::CacheStats>)>| {
        let s = stats[0].1.as_ref().expect("stats");
        (s.served_memory_bytes + s.served_origin_bytes, s.hits)
    };
    let before = served(peers.cache_stat().await);
    let ranges =
        [0..1, 16_383..16_385, SEG - 1..SEG + 1, 4 * MIB - 5..4 * MIB + 5, 0..file.size, file.size - 1..file.size];
    let mut sum = 0;
    for r in ranges {
        let got = read_shared(&peers, &file, r.clone()).unwrap_or_else(|| panic!("cannot read {r:?} directly"));
        assert!(got == data.slice(r.start as usize..r.end as usize), "{r:?}");
        sum += r.end - r.start;
    }
    assert_eq!(served(peers.cache_stat().await).0, before.0, "direct reads must bypass the worker");
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        let now = served(peers.cache_stat().await);
        if now.0 == before.0 + sum {
            // Each of the file's 21 segments was read at least once.
            assert!(now.1 >= before.1 + 21, "{now:?} {before:?}");
            break;
        }
        assert!(
            Instant::now() < end && now.0 < before.0 + sum,
            "{} of {sum} bytes were reported to the worker",
            now.0 - before.0
        );
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(origin.reads.lock().iter().map(|r| r.end - r.start).sum::<u64>(), file.size);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_segment_is_not_confused_with_the_next_one_in_its_slot() {
    let dir = tempfile::tempdir().expect("dir");
    let origin = FakeOrigin::new();
    let (a, b) = (pattern(1, MIB as usize), pattern(2, MIB as usize));
    let (fa, fb) = (origin.put("a", "1", a.clone()), origin.put("b", "1", b.clone()));
    let (_worker, _, peers) = local_worker(dir.path(), 64 << 20, &origin).await;
    read(&peers, &fa, 0..MIB).await.expect("read");
    assert!(read_shared(&peers, &fa, 0..MIB).is_some_and(|got| got == a));
    peers.evict_all().await;
    assert!(read_shared(&peers, &fa, 0..10).is_none());
    read(&peers, &fb, 0..MIB).await.expect("read");
    assert!((0..4).all(|i| read_shared(&peers, &fa, i * SEG..i * SEG + 5000).is_none()));
    assert!(read_shared(&peers, &fb, 0..MIB).is_some_and(|got| got == b));
    assert!(read(&peers, &fa, 0..MIB).await.expect("read").0 == a);
}

/// Reads the first block of `file` as read-ahead does.
async fn read_ahead(peers: &Peers, file: &FileRef) -> Vec<Payload> {
    let mut stream = peers.read(file, 0..file.size.min(4 * MIB), ReadFlags::default()).expect("stream");
    let mut payloads = Vec::new();
    while let Some(chunk) = stream.next_payload(true).await.expect("read") {
        payloads.push(chunk.bytes);
    }
    payloads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_ahead_stays_in_the_worker_only_while_its_tier_has_space() {
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let data = pattern(1, (3 * SEG + 777) as usize);
    let file = origin.put("f", "1", data.clone());
    let (worker, _, peers) = local_worker(dir.path(), 128 << 20, &origin).await;
    assert!(read_ahead(&peers, &file).await.iter().all(|payload| matches!(payload, Payload::Shared(_))));
    let [payload @ Payload::Shared(_)] = &read_ahead(&peers, &file).await[..] else { panic!("a hit was copied") };
    let seg = SEG as usize;
    for range in [0..data.len(), 5..5, 16_383..16_385, seg - 1..2 * seg + 1, data.len() - 1..data.len()] {
        assert!(payload.slice(range.clone()).into_buffer() == Some(data.slice(range.clone())), "{range:?}");
    }
    assert!(payload.slice(100..seg).slice(10..20).into_buffer() == Some(data.slice(110..120)));
    peers.evict_all().await;
    read_ahead(&peers, &origin.put("other", "1", pattern(2, data.len()))).await;
    assert!(payload.clone().into_buffer().is_none(), "the slots now hold another file");
    worker.stop(Duration::from_secs(5)).await;

    let (_worker, _, peers) = local_worker(dir.path(), 32 << 20, &origin).await;
    assert!(read_ahead(&peers, &file).await.iter().all(|payload| matches!(payload, Payload::Buffer(_))));
}

/// Splices `payloads` into a new pipe, and returns its read end.
fn splice(payloads: &[Payload]) -> Option<std::io::PipeReader> {
    let (output, input) = std::io::pipe().expect("pipe");
    rustix::pipe::fcntl_setpipe_size(&input, MIB as usize).expect("a large pipe");
    payloads.iter().all(|payload| payload.splice(std::os::fd::AsFd::as_fd(&input))).then_some(output)
}

fn drain(mut pipe: std::io::PipeReader) -> Bytes {
    let mut bytes = Vec::new();
    std::io::Read::read_to_end(&mut pipe, &mut bytes).expect("read the pipe");
    bytes.into()
}

/// Spliced data is not verified, so the pages in a pipe must outlive the segment unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spliced_data_survives_its_eviction_and_evicted_data_is_not_spliced() {
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let (_worker, _, peers) = local_worker(dir.path(), 128 << 20, &origin).await;
    let mut spliced = Vec::new();
    for (seed, size) in (0..).zip([1, 4097, 115_000, SEG - 1, SEG, 3 * SEG + 777]) {
        let data = pattern(seed, size as usize);
        let payloads = read_ahead(&peers, &origin.put(&format!("f{seed}"), "1", data.clone())).await;
        spliced.push((splice(&payloads).expect("the tier should support splicing"), payloads, data));
    }
    peers.evict_all().await;
    read_ahead(&peers, &origin.put("other", "1", pattern(9, 4 * MIB as usize - 1))).await;
    for (pipe, payloads, data) in spliced {
        assert!(drain(pipe) == data, "{} bytes changed in the pipe", data.len());
        assert!(splice(&payloads).is_none(), "{} evicted bytes were spliced", data.len());
    }
}

fn to_prefetch(file: &FileRef) -> PrefetchItem {
    PrefetchItem { file: file.clone(), offset: 0, may_fetch: true }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefetched_file_needs_no_request_and_only_its_first_read_counts_as_a_miss() {
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let (_worker, _, peers) = local_worker(dir.path(), 128 << 20, &origin).await;
    let data = pattern(1, (SEG + 777) as usize);
    let [mine, taken] = ["mine", "taken"].map(|name| origin.put(name, "1", data.clone()));
    peers.prefetch(&[&to_prefetch(&mine), &to_prefetch(&taken)]).await.expect("prefetch");
    let is_first = |file: &FileRef| peers.read_shared(file.content, &(0..file.size), Some).map(|read| read.prefetched);
    assert_eq!([is_first(&mine), is_first(&mine)], [Some(true), Some(false)]);
    assert!(read_shared(&peers, &mine, 0..mine.size) == Some(data));

    // A warm-up stands in for another client, because it does not refresh this client's locations.
    peers.fill(&taken, 0..taken.size, Replicas(1)).await.expect("fill");
    assert!(read_shared(&peers, &taken, 0..10).is_none(), "another client's first read must revoke the location");

    // The worker must learn of the first read even if it has evicted the file by then.
    peers.evict_all().await;
    peers.report_reads();
    let end = Instant::now() + Duration::from_secs(10);
    while peers.cache_stat().await[0].1.as_ref().expect("stats").served_origin_bytes != mine.size {
        assert!(Instant::now() < end, "the first read was not counted as origin traffic");
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(origin.reads.lock().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_remembers_no_more_locations_than_its_limit() {
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let (_worker, socket, _) = local_worker(dir.path(), 128 << 20, &origin).await;
    let peers = local_peers(&socket, PeersOptions { location_bytes: 1500, ..options() });
    let files = Vec::from_iter((0..20).map(|i| origin.put(&format!("f{i}"), "1", pattern(i, 1000))));
    for file in files.iter().chain(&files[19..]) {
        let (data, _) = read(&peers, file, 0..1000).await.expect("read");
        assert_eq!(read_shared(&peers, file, 0..1000), Some(data));
    }
    assert_eq!(files.iter().filter_map(|file| read_shared(&peers, file, 0..1000)).count(), 5);
}

/// If a client lost the race with an eviction, the worker would have to fetch the data again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_tier_without_a_disk_sends_the_data_that_it_has_just_fetched() {
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let files = Vec::from_iter((0..60).map(|i| origin.put(&format!("f{i}"), "1", pattern(i, SEG as usize))));
    let (_worker, path, peers) = local_worker(dir.path(), 4 << 20, &origin).await;
    for file in &files[..30] {
        read(&peers, file, 0..SEG).await.expect("read");
    }
    let limit = Duration::from_secs(5);
    let unix = Connection::open(&Endpoint::Unix(path), &me(), limit).await.expect("unix");
    unix.attach(1, &spec("/t"), None, CachePolicy::default(), limit).await.expect("attach");
    for file in &files[30..] {
        let frame = unix.request(by_location(file, SEG as u32), limit, 1 << 20).await.expect("ask").next().await;
        assert_eq!(frame.expect("answer").bulk.len() as u64, SEG, "fetched data must be sent, not located");
    }
}

/// Builds a request for the locations of the first `length` bytes of `file`.
fn by_location(file: &FileRef, length: u32) -> Message {
    let FileRef { locator, version, size, .. } = file.clone();
    data::Read { slot: 1, locator, version, size, length, by_location: true, ..Default::default() }.into()
}

/// The memory tier holds an eighth of the data, so slots are constantly reused while clients read
/// both directly and through the worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn readers_never_see_wrong_data_while_slots_are_reused() {
    let dir = tempfile::tempdir().expect("dir");
    let origin = FakeOrigin::new();
    let files: Vec<(FileRef, Bytes)> = (0..32)
        .map(|i| {
            let data = pattern(i, (2 * MIB) as usize - 1000 * i as usize);
            (origin.put(&format!("f{i}"), "1", data.clone()), data)
        })
        .collect();
    let files = Arc::new(files);
    let (_worker, _, peers) = local_worker(dir.path(), 8 << 20, &origin).await;
    let end = Instant::now() + Duration::from_secs(4);
    let readers = (0..6u64).map(|seed| {
        let (files, peers) = (files.clone(), peers.clone());
        tokio::spawn(async move {
            let (mut state, mut direct, mut via_worker) = (seed + 1, 0u64, 0u64);
            // Few locations stay valid under this churn, so a slow machine needs more time.
            while Instant::now() < end || direct < 20 && via_worker < 20_000 {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let (file, data) = &files[(state >> 40) as usize % files.len()];
                let from = (state >> 20) % (file.size - 1);
                let range = from..(from + 1 + (state >> 33) % 100_000).min(file.size);
                let want = data.slice(range.start as usize..range.end as usize);
                let piped = || peers.read_shared(file.content, &range, |payloads| splice(&payloads));
                let got = match seed % 2 {
                    0 => read_shared(&peers, file, range.clone()),
                    _ => piped().map(|read| drain(read.data)),
                };
                match got {
                    Some(got) => {
                        assert!(got == want, "{range:?} read directly");
                        direct += 1;
                    }
                    None => {
                        assert!(read(&peers, file, range.clone()).await.expect("read").0 == want, "{range:?}");
                        via_worker += 1;
                    }
                }
                tokio::task::yield_now().await;
            }
            (direct, via_worker)
        })
    });
    let counts = futures::future::join_all(readers).await;
    let sum = counts.into_iter().map(|c| c.expect("a reader")).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    println!("{} reads directly, {} through the worker", sum.0, sum.1);
    assert!(sum.0 > 100 && sum.1 > 100, "{sum:?}: both kinds are needed for the test to mean something");
}

/// Counts the descriptors in this process that keep a memory tier alive.
fn memory_files() -> usize {
    let files = std::fs::read_dir("/proc/self/fd").expect("fds").flatten();
    // An unnamed file at the root of a private tmpfs appears as `/#INODE`.
    let is_tier = |name: &str| name.contains("efc-cache") || name.starts_with("/#");
    files.filter(|f| std::fs::read_link(f.path()).is_ok_and(|l| is_tier(&l.to_string_lossy()))).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_is_shared_over_the_unix_socket_only_and_only_as_long_as_the_worker_lives() {
    let dir = tempfile::tempdir().expect("dir");
    let origin = FakeOrigin::new();
    let data = pattern(3, 300_000);
    let file = origin.put("f", "1", data.clone());
    let (worker, path, peers) = local_worker(dir.path(), 64 << 20, &origin).await;
    let limit = Duration::from_secs(5);
    let tcp = Connection::open(&Endpoint::Tcp(worker.addr().into()), &me(), limit).await.expect("tcp");
    let unix = Connection::open(&Endpoint::Unix(path), &me(), limit).await.expect("unix");
    assert!(tcp.shared().is_none() && unix.shared().is_some());
    for c in [&tcp, &unix] {
        c.attach(1, &spec("/t"), None, CachePolicy::default(), limit).await.expect("attach");
        let frame =
            c.request(by_location(&file, 100), limit, 1 << 20).await.expect("ask").next().await.expect("answer");
        let Message::Data(d) = frame.message else { panic!("{:?}", frame.message) };
        match c.shared() {
            Some(shared) => {
                assert!(frame.bulk.is_empty() && d.sums.is_empty() && d.shared_len == 16_384, "{d:?}");
                let got = shared.read_run(&d.locations, 0, 16_384).expect("read").expect("sealed");
                assert!(got == data.slice(..16_384));
            }
            None => assert!(d.locations.is_empty() && frame.bulk == data.slice(..16_384)),
        }
    }
    read(&peers, &file, 0..file.size).await.expect("read");
    assert!(read_shared(&peers, &file, 0..10).is_some() && memory_files() > 2);
    worker.stop(limit).await;
    let end = Instant::now() + limit;
    // Even idle connections must release the memory of a stopped worker.
    while unix.shared().is_some() || memory_files() > 0 {
        assert!(Instant::now() < end, "the stopped worker's memory was not released");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(read_shared(&peers, &file, 0..10).is_none());
}

async fn worker_with(store: StoreConfig, dir: &Path, origin: &Arc<FakeOrigin>) -> (Worker, Peers) {
    let path = dir.join("w.sock");
    let worker = start(WorkerConfig { unix: Some(path.clone()), ..config("w", store) }, origin).await;
    (worker, local_peers(&path, options()))
}

/// A paused mount keeps the seals of a dead worker, whose successor reuses the slots.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tier_that_survives_restarts_is_spliced_only_until_the_next_worker_opens_it() {
    let (dir, origin) = (tempfile::tempdir_in("/dev/shm").expect("dir"), FakeOrigin::new());
    let tier = MemoryTier { quota_bytes: 128 << 20, path: Some(dir.path().join("tier")) };
    let store = StoreConfig { memory: Some(tier), ..Default::default() };
    let (worker, _) = worker_with(store.clone(), dir.path(), &origin).await;
    let (data, limit) = (pattern(1, 50_000), Duration::from_secs(5));
    let file = origin.put("f", "1", data.clone());
    let unix = Connection::open(&Endpoint::Unix(dir.path().join("w.sock")), &me(), limit).await.expect("unix");
    unix.attach(1, &spec("/t"), None, CachePolicy::default(), limit).await.expect("attach");
    let reply = unix.request(by_location(&file, 50_000), limit, 0).await.expect("ask").next().await.expect("answer");
    let (Message::Data(located), Some(tiers)) = (reply.message, unix.shared()) else { panic!("no location") };
    let spliced = || {
        let (output, input) = std::io::pipe().expect("pipe");
        tiers.splice(&located.locations[0], 0..50_000, std::os::fd::AsFd::as_fd(&input)).then_some(output)
    };
    assert!(spliced().map(drain) == Some(data.clone()));
    worker.stop(limit).await;

    let (_worker, peers) = worker_with(store, dir.path(), &origin).await;
    assert!(spliced().is_none());
    // The first read verifies the recovered segment.
    assert!(read(&peers, &file, 0..file.size).await.expect("read").0 == data);
    assert!(splice(&read_ahead(&peers, &file).await).map(drain) == Some(data));
    // The new worker only asks whether the caller may read.
    assert_eq!(*origin.reads.lock(), [0..50_000, 0..1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_is_read_in_place_and_verified_and_keeps_no_second_copy() {
    let exe = std::env::current_exe().expect("own path");
    let (dir, origin) = (tempfile::tempdir_in(exe.parent().expect("directory")).expect("dir"), FakeOrigin::new());
    let (_worker, peers) = worker_with(disk(dir.path(), 128 << 20), dir.path(), &origin).await;
    let (data, path) = (pattern(1, 4 * MIB as usize), dir.path().join("data"));
    let file = origin.put("f", "1", data.clone());
    peers.fill(&file, 0..file.size, Replicas(1)).await.expect("fill");
    let cached_pages = || {
        let listed = std::process::Command::new("fincore").args(["-no", "PAGES"]).arg(&path).output().expect("fincore");
        String::from_utf8_lossy(&listed.stdout).trim().parse::<u64>().expect("a count")
    };
    for is_cold in [false, true] {
        let [payload @ Payload::Shared(_)] = &read_ahead(&peers, &file).await[..] else { panic!("data was sent") };
        assert!(!payload.can_splice() && payload.clone().into_buffer() == Some(data.clone()));
        let end = Instant::now() + Duration::from_secs(60);
        while !is_cold && cached_pages() > 0 {
            assert!(Instant::now() < end, "the disk's pages stay cached");
            sleep(Duration::from_millis(200)).await;
        }
    }
    let tier = std::fs::File::options().write(true).open(&path).expect("open");
    std::os::unix::fs::FileExt::write_all_at(&tier, b"wrong", SEG + 5).expect("damage");
    assert!(read(&peers, &file, 0..file.size).await.expect("read").0 == data);
    assert_eq!(peers.cache_stat().await[0].1.as_ref().expect("stats").corrupt, 1);
}
