//! Tests the prefetches that whole jobs need: listings, trees of small files, shards and large
//! files. Each must help the job that it is made for, and waste little on one that only samples.

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, refresh, wait_for, within};
use efc_testkit::data::{fill, make_flat};
use efc_testkit::{S3Ro, scratch};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const FILE_BYTES: u64 = 2000;

/// A distant bucket and a cluster of one worker.
pub(crate) struct Distant {
    pub(crate) cluster: Cluster,
    pub(crate) s3: S3Ro,
    dir: TempDir,
}

impl Distant {
    /// Starts a worker with this much `memory`, and a bucket with the files that `make` creates.
    pub(crate) fn start<T>(memory: &str, make: impl FnOnce(&Path) -> Result<T>) -> Result<(Distant, T)> {
        let dir = scratch("jobs")?;
        let made = make(&dir.path().join("data"))?;
        let cluster = Cluster::start(1, &[WorkerSpec { memory: memory.into(), ..WorkerSpec::default() }])?;
        Ok((Distant { cluster, s3: S3Ro::start(dir.path(), Duration::from_millis(20))?, dir }, made))
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub(crate) fn mount(&self, option: &str) -> Result<Mount> {
        let endpoint = format!("endpoint={}", self.s3.endpoint());
        Mount::start("s3://data", &[&self.cluster.option(), &endpoint, option], &self.s3.target().env())
    }

    pub(crate) fn prefetched(&self, outcome: &str) -> Result<u64> {
        Ok(self.cluster.metric("efc_prefetch_bytes_total", outcome)? as u64)
    }

    fn read(&self, mount: &Mount, paths: &[String]) -> Result<()> {
        let (ours, theirs, paths) = (mount.path.clone(), self.data(), paths.to_vec());
        within(TIMEOUT, move || {
            paths.iter().try_for_each(|p| efc_e2e::tree::same_bytes(&theirs.join(p), &ours.join(p)))
        })
    }
}

pub(crate) fn write(path: &Path, bytes: u64) -> Result<()> {
    let mut data = vec![0; bytes as usize];
    fill(efc_testkit::data::seed_of(path), 0, &mut data);
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(fs::write(path, data)?)
}

/// Creates a tree with this many entries on each level, and returns its files in name order.
fn make_tree(top: &Path, shape: &[usize]) -> Result<Vec<String>> {
    let grow = |paths: Vec<String>, count: &usize| {
        paths.iter().flat_map(|path| (0..*count).map(move |n| format!("{path}/{n:03}"))).collect()
    };
    let paths = shape.iter().fold(vec!["tree".to_string()], grow);
    paths.iter().try_for_each(|path| write(&top.join(path), FILE_BYTES))?;
    Ok(paths)
}

fn shuffled(paths: &[String]) -> Vec<String> {
    (0..paths.len()).map(|n| paths[n * 7919 % paths.len()].clone()).collect()
}

/// Returns what `find` prints for these arguments, sorted.
fn find(dir: &Path, args: &[&str]) -> Vec<String> {
    let out = efc_e2e::run(Command::new("find").current_dir(dir).args(args));
    let mut lines = Vec::from_iter(String::from_utf8_lossy(&out.stdout).lines().map(String::from));
    lines.sort();
    lines
}

fn names_in(dir: &Path) -> std::io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn listed_ahead(mount: &Mount, outcome: &str) -> Result<u64> {
    Ok(mount.stats()?["listings_ahead"][outcome].as_u64().unwrap_or(0))
}

#[test]
fn a_walk_lists_whole_subtrees_and_shares_them() -> Result<()> {
    let (store, _) = Distant::start("64MiB", |top| make_tree(top, &[6, 10, 10, 2]))?;
    let (args, mounts) = (["tree", "-type", "f", "-printf", "%s %p\n"], [store.mount("ro")?, store.mount("ro")?]);
    for (mount, requests_max) in mounts.into_iter().zip([40, 20]) {
        store.s3.reset_stats();
        assert_eq!(find(&mount.path, &args), find(&store.data(), &args));
        let requests = store.s3.stats().list;
        ensure!(requests <= requests_max, "{requests} requests listed 667 directories");
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn a_few_visits_list_little_and_no_large_directory() -> Result<()> {
    let (store, _) = Distant::start("64MiB", |top| {
        let small = (0..300).map(|n| format!("wide/{n:03}/f")).chain(["mixed/a/f".into(), "mixed/b/f".into()]);
        small.into_iter().try_for_each(|path| write(&top.join(path), 1))?;
        make_flat(&top.join("mixed/large"), 12_000, 0)
    })?;
    // A read-write mount asks for no subtrees, so each prefetch costs a request.
    let mount = store.mount("rw")?;
    store.read(&mount, &["mixed/a/f".into(), "mixed/b/f".into()])?;
    wait_for("the prefetch to reach its limit", TIMEOUT, || Ok(store.s3.stats().list >= 8))?;
    store.read(&mount, &[100, 200, 290].map(|n| format!("wide/{n:03}/f")))?;
    wait_for("the credit to be spent", TIMEOUT, || Ok(listed_ahead(&mount, "fetched")? >= 50))?;
    let (fetched, used) = (listed_ahead(&mount, "fetched")?, listed_ahead(&mount, "used")?);
    // This store can only be read.
    mount.finish(&["origin request failed"])?;
    // There were 8 visits. The large directory takes 4 requests, and would take 12 as a whole.
    let requests = store.cluster.metric("efc_origin_requests_total", "list")?;
    ensure!(used == 0 && fetched <= 65 && requests <= 77.0, "{used} of {fetched} were used, {requests} requests");
    Ok(())
}

#[test]
fn a_listing_from_ahead_hides_no_change() -> Result<()> {
    for (kind, option) in [("nfs", "consistency=strict"), ("s3", "consistency=strict"), ("file", "consistency=ttl=600")]
    {
        let source = Source::new(kind);
        let (writer, walker) = (source.mount(&["rw"]), source.mount(&["rw", option]));
        for round in ["recall", "own", "rename"] {
            let (theirs, ours) = (writer.path.join(round), walker.path.join(round));
            let (fetched, top) = (listed_ahead(&walker, "fetched")?, theirs.clone());
            within(TIMEOUT, move || make_tree(&top, &[8, 1]))?;
            refresh(&walker.path);
            let (theirs, ours) = (theirs.join("tree"), ours.join("tree"));
            // The walk goes on in the order in which the mount lists the names.
            let dir = ours.clone();
            let names = within(TIMEOUT, move || names_in(&dir))?;
            find(&ours, &[&names[0], &names[1]]);
            wait_for("the prefetches", TIMEOUT, || Ok(listed_ahead(&walker, "fetched")? >= fetched + 6))?;
            let (dir, names_now) = (ours.clone(), names.clone());
            within(TIMEOUT, move || match round {
                "recall" => fs::write(theirs.join(&names_now[5]).join("new"), ""),
                "own" => fs::write(dir.join(&names_now[5]).join("new"), ""),
                _ => fs::rename(dir.join(&names_now[5]), dir.join("old"))
                    .and_then(|()| fs::create_dir(dir.join(&names_now[5])))
                    .and_then(|()| fs::write(dir.join(&names_now[5]).join("new"), "")),
            })?;
            if round == "recall" && kind == "file" {
                refresh(&ours);
            }
            let expected = if round == "rename" { vec!["new"] } else { vec!["000", "new"] };
            assert_eq!(find(&ours.join(&names[5]), &["-type", "f", "-printf", "%f\n"]), expected, "{kind}, {round}");
        }
        walker.finish(&[])?;
        writer.finish(&[])?;
    }
    Ok(())
}

#[test]
fn a_walk_of_a_nas_finds_most_directories_listed() -> Result<()> {
    let source = Source::new("nfs");
    make_tree(source.dir.path(), &[10, 20, 1])?;
    for option in ["ro", "rw"] {
        let mount = source.mount(&[option, "fault=latency=10ms"]);
        assert_eq!(find(&mount.path, &["tree"]), find(source.dir.path(), &["tree"]));
        let used = listed_ahead(&mount, "used")?;
        ensure!(used > 150, "{option}: only {used} of 211 directories were listed ahead");
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn an_epoch_over_many_small_directories_is_prefetched_once() -> Result<()> {
    for (option, is_shuffled) in [("ro", true), ("ro", false), ("rw", true)] {
        let (store, paths) = Distant::start("64MiB", |top| make_tree(top, &[10, 30, 3]))?;
        let mount = store.mount(option)?;
        find(&mount.path, &["-maxdepth", "3"]);
        store.read(&mount, &if is_shuffled { shuffled(&paths) } else { paths.clone() })?;
        let heads_by_mount = mount.stats()?["origin_requests"]["head"].as_u64().unwrap_or(0);
        // This server cannot list uploads.
        mount.finish(&["ListMultipartUploadsResult"])?;
        let (files, prefetched) = (paths.len() as u64, store.prefetched("used")? / FILE_BYTES);
        assert_eq!(store.s3.stats().bytes, files * FILE_BYTES);
        ensure!(prefetched > files * 2 / 3, "{option}, {is_shuffled}: {prefetched} of {files} files were prefetched");
        ensure!(heads_by_mount < 2 * files, "{option}: {heads_by_mount} HEAD requests");
    }
    Ok(())
}

#[test]
fn a_sample_of_a_tree_fetches_little_more_than_itself() -> Result<()> {
    let (store, paths) = Distant::start("64MiB", |top| make_tree(top, &[10, 20, 20]))?;
    for sample in [&shuffled(&paths)[..40], &paths[1000..1040]] {
        let mount = store.mount("ro")?;
        find(&mount.path, &["tree"]);
        store.s3.reset_stats();
        store.read(&mount, sample)?;
        mount.finish(&[])?;
        let files = store.s3.stats().bytes / FILE_BYTES;
        ensure!(files <= 60, "reading 40 of 4,000 files fetched {files}");
    }
    Ok(())
}

#[test]
fn read_ahead_continues_into_the_next_shards_but_not_after_headers() -> Result<()> {
    const SHARD: u64 = 4 * MIB;
    let paths = Vec::from_iter((0..24).map(|n| format!("{n:02}.tar")));
    let (store, ()) = Distant::start("256MiB", |top| paths.iter().try_for_each(|path| write(&top.join(path), SHARD)))?;
    let mount = store.mount("ro")?;
    let headers = Vec::from_iter(paths[12..].iter().map(|path| mount.path.join(path)));
    within(TIMEOUT, move || headers.iter().try_for_each(|path| fs::File::open(path)?.read_exact_at(&mut [0; 512], 0)))?;
    ensure!(store.s3.stats().bytes <= 12 * MIB / 2, "12 headers fetched {} bytes", store.s3.stats().bytes);
    store.s3.reset_stats();
    store.read(&mount, &paths[..4])?;
    wait_for("the next shards", TIMEOUT, || Ok(store.s3.stats().bytes >= 7 * SHARD))?;
    ensure!(store.s3.stats().bytes <= 8 * SHARD, "4 shards fetched {} bytes", store.s3.stats().bytes);
    mount.finish(&[])
}

/// Compares `count` pieces of `bytes` at scattered, unaligned offsets, with or without a mapping.
fn read_scattered(store: &Distant, mount: &Mount, how: &str, count: u64, bytes: u64) {
    let script = "import mmap, os, sys
ours, theirs, how, count, size = *map(open, sys.argv[1:3]), sys.argv[3], *map(int, sys.argv[4:])
mapped = mmap.mmap(ours.fileno(), 0, prot=mmap.PROT_READ) if how == 'map' else None
for at in (n * 37 % 59 * 2**21 + 12345 for n in range(1, count + 1)):
    got = mapped[at:at + size] if mapped else os.pread(ours.fileno(), size, at)
    assert got == os.pread(theirs.fileno(), size, at), at";
    let mut python = Command::new("python3");
    python.args(["-c", script]).args([mount.path.join("model"), store.data().join("model")]);
    efc_e2e::run(python.args([how, &count.to_string(), &bytes.to_string()]));
}

#[test]
fn a_large_file_is_fetched_whole_once_scattered_reads_consume_it() -> Result<()> {
    const MODEL: u64 = 120 * MIB;
    // The last worker has no room, so the mount must load the blocks itself.
    for (memory, how, count, bytes, fetched) in [
        ("256MiB", "read", 40, 16_000, 1..=12 * MIB),
        ("256MiB", "map", 3, 100, 1..=20 * MIB),
        ("256MiB", "read", 20, MIB, MODEL..=MODEL),
        ("256MiB", "map", 20, MIB, MODEL..=MODEL),
        ("16MiB", "map", 20, MIB, MODEL * 3 / 4..=MODEL * 3 / 2),
    ] {
        let (store, ()) = Distant::start(memory, |top| write(&top.join("model"), MODEL))?;
        let mount = store.mount("memory=1GiB")?;
        read_scattered(&store, &mount, how, count, bytes);
        wait_for("the fetches", TIMEOUT, || Ok(store.s3.stats().bytes >= *fetched.start()))?;
        mount.finish(&[])?;
        let sent = store.s3.stats().bytes;
        ensure!(fetched.contains(&sent), "{count} times {bytes} bytes by {how} fetched {sent}");
        if sent == MODEL && memory == "256MiB" {
            let (fetched, used) = (store.prefetched("fetched")?, store.prefetched("used")?);
            ensure!(0 < used && used < fetched && fetched > MODEL / 2, "{used} of {fetched} bytes were used");
        }
    }
    Ok(())
}

#[test]
fn shuffled_large_files_are_prefetched_once() -> Result<()> {
    const PHOTO: u64 = 4 * MIB + 1000;
    let paths = Vec::from_iter((0..48).map(|n| format!("{n:02}.jpg")));
    let (store, ()) = Distant::start("512MiB", |top| paths.iter().try_for_each(|path| write(&top.join(path), PHOTO)))?;
    let (mount, order) = (store.mount("ro")?, Vec::from_iter((0..48).map(|n| paths[n * 29 % 48].clone())));
    store.read(&mount, &order[..3])?;
    assert_eq!(store.s3.stats().bytes, 3 * PHOTO);
    store.read(&mount, &order[3..16])?;
    wait_for("the other files", TIMEOUT, || Ok(store.s3.stats().bytes >= 48 * PHOTO))?;
    store.read(&mount, &order[16..])?;
    assert_eq!(store.s3.stats().bytes, 48 * PHOTO);
    mount.finish(&[])
}

/// One rank alone is a sample. The mounts run in turn, so the last ones must find the most.
#[test]
fn ranks_that_each_read_a_128th_add_up_to_an_epoch() -> Result<()> {
    for shape in [&[3840][..], &[24, 160]] {
        let (store, paths) = Distant::start("64MiB", |top| make_tree(top, shape))?;
        let mut order = paths.clone();
        rand::seq::SliceRandom::shuffle(
            &mut order[..],
            &mut <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(1),
        );
        let mut used = Vec::new();
        for share in order.chunks(paths.len() / 128).take(16) {
            let mount = store.mount("ro")?;
            store.read(&mount, share)?;
            mount.finish(&[])?;
            used.push(store.prefetched("used")? / FILE_BYTES);
        }
        ensure!(used[0] <= 1 && used[15] - used[13] >= 12, "{shape:?}: the ranks found {used:?} files prefetched");
        // Each file that is fetched twice counts once more than it is cached.
        wait_for("the last prefetches", TIMEOUT, || {
            let cached = store.cluster.efc(&["cache", "stat"])?["workers"][0]["tiers"][0]["segments"].as_u64();
            Ok(cached == Some(store.s3.stats().get))
        })?;
    }
    Ok(())
}

#[test]
fn efc_why_says_why_prefetch_is_off() -> Result<()> {
    let (store, paths) = Distant::start("64MiB", |top| make_tree(top, &[4000]))?;
    let mut unread = shuffled(&paths).into_iter().step_by(37);
    for (option, reason) in
        [("ro", "look like a sample"), ("prefetch=off", "option `prefetch=off`"), ("request_rate=999", "rate limit")]
    {
        let mount = store.mount(option)?;
        store.read(&mount, &Vec::from_iter(unread.by_ref().take(12)))?;
        wait_for(reason, TIMEOUT, || {
            store.read(&mount, &Vec::from_iter(unread.next()))?;
            let why = efc_e2e::run(Command::new(efc_e2e::program("efc")?).arg("why").arg(&mount.path)).stdout;
            let words = Vec::from_iter(str::from_utf8(&why)?.split_whitespace()).join(" ");
            Ok(words.contains("Prefetch is off") && words.contains(reason))
        })?;
        mount.finish(&[])?;
    }
    Ok(())
}
