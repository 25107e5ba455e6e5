//! Tests that the kernel reads large files that never change from a worker's copy (decision 0056).

use anyhow::{Context, Result, ensure};
use efc_e2e::kernel::{Feature, lacks};
use efc_e2e::load::Load;
use efc_e2e::{Cluster, Mount, WorkerSpec, program, run_in, sized, wait_for, within};
use efc_testkit::data::fill;
use efc_testkit::{OssOptions, OssServer};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

const SIZE: usize = (33 << 20) + 777;
const TIMEOUT: Duration = Duration::from_secs(90);
const IMMUTABLE: &str = "consistency=immutable";

static MODEL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut content = vec![0; SIZE];
    fill(1, 0, &mut content);
    content
});

/// A dataset with one large and one small file.
struct Scene {
    cluster: Cluster,
    store: OssServer,
}

impl Scene {
    fn new(workers: &[WorkerSpec]) -> Result<Scene> {
        let (store, cluster) = (OssServer::start_with(OssOptions::s3())?, Cluster::start(1, workers)?);
        store.put("b", "model", MODEL.clone());
        store.put("b", "small", vec![1; 100]);
        Ok(Scene { cluster, store })
    }

    fn mount(&self, options: &[&str]) -> Result<Mount> {
        let (endpoint, masters) = (format!("endpoint={}", self.store.endpoint()), self.cluster.option());
        Mount::start("s3://b", &[&[endpoint.as_str(), &masters], options].concat(), &self.store.target().env())
    }

    fn backing_file(&self) -> Result<PathBuf> {
        Ok(fs::read_dir(self.cluster.dir().join("w1/disk/files"))?.next().context("no backing file")??.path())
    }
}

fn worker(host: &str, args: &[&str]) -> WorkerSpec {
    let args = args.iter().map(ToString::to_string).collect();
    WorkerSpec { memory: "16MiB".into(), disk: "128MiB".into(), host: host.into(), args, ..Default::default() }
}

fn efc(args: &[&str], path: &Path) -> Result<String> {
    let path = path.display().to_string();
    let output = run_in(Path::new("/"), program("efc")?, &[args, &[&path]].concat());
    Ok(String::from_utf8(output.stdout)?)
}

fn why(mount: &Mount) -> Result<String> {
    efc(&["why"], &mount.path.join("model"))
}

fn check(file: &File) {
    let mut got = vec![0; SIZE];
    file.read_exact_at(&mut got, 0).expect("read");
    assert!(got == *MODEL, "wrong bytes");
}

/// Reads the model, and returns whether the mount saw no READ although its pages were dropped.
fn is_passed_through(mount: &Mount) -> Result<bool> {
    let reads = || Ok::<_, anyhow::Error>(mount.fuse_requests()?.0.get("read").copied().unwrap_or(0));
    let (before, path) = (reads()?, mount.path.join("model"));
    within(TIMEOUT, move || {
        let file = File::open(path).expect("open");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("fadvise");
        check(&file);
    });
    Ok(reads()? == before)
}

fn await_passthrough(mount: &Mount) -> Result<()> {
    ensure!(!is_passed_through(mount)?, "the first reader has waited for the copy");
    wait_for("the copy", TIMEOUT, || Ok(why(mount)?.contains("is passed through")))?;
    ensure!(is_passed_through(mount)?, "the mount has served reads");
    Ok(())
}

#[test]
fn mounts_share_one_copy_which_survives_a_restart() -> Result<()> {
    const SETS_OF_PAGES: &str = "import mmap, os, sys
maps = [mmap.mmap(os.open(p + '/model', os.O_RDONLY), 0, mmap.MAP_SHARED, mmap.PROT_READ) for p in sys.argv[1:]]
pss = lambda: int(next(l for l in open('/proc/self/smaps_rollup') if l.startswith('Pss:')).split()[1]) << 10
before = pss()
for m in maps: m[::4096]
print(round((pss() - before) / len(maps[0])))";
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let mut scene = Scene::new(&[worker("", &[])])?;
    let [one, other] = [scene.mount(&[IMMUTABLE])?, scene.mount(&[IMMUTABLE])?];
    await_passthrough(&one)?;
    let paths = [&one, &other].map(|mount| mount.path.display().to_string());
    let sets = run_in(Path::new("/"), "python3", &["-c", SETS_OF_PAGES, &paths[0], &paths[1]]);
    assert_eq!(sets.stdout, b"1\n");
    assert_eq!(other.stats()?["tiers"]["local_worker"]["bytes"], SIZE, "{}", other.stats()?);

    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(one.path.join("model"))?;
    let mut unaligned = [0; 1000];
    direct.read_exact_at(&mut unaligned, 77)?;
    assert_eq!(unaligned, MODEL[77..1077]);
    scene.cluster.workers[0].kill();
    ensure!(is_passed_through(&one)?, "an open file needs no worker");
    drop(direct);
    scene.cluster.workers[0].start()?;
    wait_for("the verified copy", TIMEOUT, || Ok(why(&other)?.contains("is passed through")))?;
    ensure!(is_passed_through(&other)?, "the copy was lost");

    for (option, reason) in
        [("ro", "it may change"), ("passthrough=off", "has passthrough=off"), ("baseline_kernel", "Linux 6.9")]
    {
        let mount = scene.mount(&[if option == "ro" { option } else { IMMUTABLE }, option])?;
        ensure!(!is_passed_through(&mount)? && why(&mount)?.contains(reason), "{option}: {}", why(&mount)?);
        mount.unmount()?;
    }
    let fetched = scene.store.stats().bytes_out;
    ensure!(fetched < SIZE as u64 + (1 << 20), "{fetched} bytes were fetched");
    one.unmount()?;
    other.unmount()
}

#[test]
fn readers_outlast_takeovers_an_upgrade_and_evictions() -> Result<()> {
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let scene = Scene::new(&[worker("", &[])])?;
    let mount = scene.mount(&[IMMUTABLE])?;
    await_passthrough(&mount)?;
    let path = mount.path.join("model");
    // One thread reads the whole file. The others make it change between open and closed.
    let load = Load::start(3, move |n| {
        let (path, mut at) = (path.clone(), n);
        Box::new(move || {
            let (file, mut got) = (File::open(&path).expect("open"), [0; 4096]);
            at = (at * 7919 + 1) % (SIZE - got.len());
            file.read_exact_at(&mut got, at as u64).expect("read");
            assert!(got == MODEL[at..at + got.len()], "wrong bytes at {at}");
            if n == 0 && at % 50 == 0 {
                check(&file);
            }
            drop(file);
            std::thread::sleep(Duration::from_millis(2));
        })
    });
    for _ in 0..sized(30, 6) {
        mount.wait_until_stable()?;
        load.kill(&mount);
    }
    efc(&["upgrade"], &mount.path)?;
    load.advance(50);
    assert_eq!(mount.fuse_requests()?.0.get("read").copied().unwrap_or(0), 0);
    let kept = File::open(mount.path.join("model"))?;
    scene.cluster.efc(&["cache", "evict", "--all"])?;
    load.advance(50);
    check(&kept);
    ensure!(scene.backing_file().is_err(), "the copy was not unlinked");
    load.finish();
    let used = || scene.cluster.metric("efc_cache_used_bytes", "disk");
    ensure!(used()? > SIZE as f64, "an open copy must count");
    drop(kept);
    // This fails if any process has left a descriptor or a backing id behind.
    wait_for("the copy's space", TIMEOUT, || Ok(used()? < 1e6))?;
    mount.finish(&["mount process"])
}

#[test]
fn a_damaged_copy_reaches_no_new_reader() -> Result<()> {
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let scene = Scene::new(&[worker("", &[])])?;
    let mount = scene.mount(&[IMMUTABLE])?;
    await_passthrough(&mount)?;
    // This keeps the inode bound to the copy, even for a successor.
    let earlier = File::open(mount.path.join("model"))?;
    mount.kill_server();
    File::options().write(true).open(scene.backing_file()?)?.write_all_at(b"wrong", 5 << 20)?;
    check(&File::open(mount.path.join("model"))?);
    wait_for("a new copy", TIMEOUT, || Ok(why(&mount)?.contains("is passed through")))?;
    ensure!(is_passed_through(&mount)?, "the new copy is not used");
    drop(earlier);
    mount.unmount()
}

#[test]
fn a_full_disk_costs_only_the_passthrough() -> Result<()> {
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let small = tempfile::tempdir()?;
    let (disk, _unmount) = (small.path().join("disk"), crate::direct::Unmount(small.path()));
    fs::create_dir(&disk)?;
    rustix::mount::mount("tmpfs", &disk, "tmpfs", rustix::mount::MountFlags::empty(), c"size=48M")?;
    let tier = format!("--cache-dir={}:128MiB", disk.display());
    let scene = Scene::new(&[WorkerSpec { disk: String::new(), ..worker("", &[&tier]) }])?;
    let mount = scene.mount(&[IMMUTABLE])?;
    efc(&["warmup"], &mount.path)?;
    fs::write(disk.join("other"), vec![1; 13 << 20])?;
    let mut warmup = std::process::Command::new(program("efc")?);
    let refused = warmup.args(["warmup", "--everywhere"]).arg(&mount.path).output()?;
    ensure!(!refused.status.success(), "the warm-up has not prepared the file, but reports success");
    ensure!(!is_passed_through(&mount)?, "a partial copy was used");
    fs::remove_file(disk.join("other"))?;
    mount.unmount()
}

#[test]
fn a_warm_up_prepares_every_node_that_does_not_encrypt() -> Result<()> {
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let scene = Scene::new(&[worker("a", &[]), worker("b", &[]), worker("c", &["--encrypt"])])?;
    let (endpoint, masters) = (format!("endpoint={}", scene.store.endpoint()), scene.cluster.option());
    let on = |host| Mount::start_on(host, "s3://b", &[&endpoint, &masters, IMMUTABLE], &scene.store.target().env());
    let [a, b, c] = [on("a")?, on("b")?, on("c")?];
    efc(&["warmup", "--everywhere"], &a.path)?;
    assert_eq!([is_passed_through(&a)?, is_passed_through(&b)?, is_passed_through(&c)?], [true, true, false]);
    ensure!(why(&c)?.contains("encrypted"), "{}", why(&c)?);
    [a, b, c].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn a_mount_of_small_files_stops_paying_for_opens() -> Result<()> {
    if lacks(Feature::Passthrough) {
        return Ok(());
    }
    let scene = Scene::new(&[worker("", &[])])?;
    let mount = scene.mount(&[IMMUTABLE])?;
    let small = mount.path.join("small");
    within(TIMEOUT, move || (0..11_000).for_each(|_| drop(File::open(&small).expect("open"))));
    assert_eq!(mount.fuse_requests()?.0["open"], 10_001);
    mount.kill_server();
    wait_for("a successor", TIMEOUT, || Ok(mount.stats().is_ok()))?;
    ensure!(!is_passed_through(&mount)? && why(&mount)?.contains("passthrough=on"), "{}", why(&mount)?);
    mount.unmount()
}
