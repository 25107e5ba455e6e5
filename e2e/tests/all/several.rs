//! Tests a mount that shows several sources, each as its own directory. Sources can be added and
//! removed while others are in use. All of them survive a takeover, in which a new mount process
//! replaces the old one.

use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, tree, wait_for, within};
use efc_testkit::oss::OssServer;
use efc_testkit::scratch;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a mount may take to apply a change to its configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// A bucket, two local directories, and a Fluid configuration file that selects the ones to mount.
struct Dataset {
    cluster: Cluster,
    store: OssServer,
    dir: TempDir,
}

impl Dataset {
    fn new() -> Dataset {
        let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
        let store = s3_with_bucket();
        let dir = scratch("dataset").expect("scratch");
        for name in ["one", "two"] {
            fs::create_dir(dir.path().join(name)).expect("mkdir");
        }
        Dataset { cluster: Cluster::start(1, &[worker]).expect("cluster"), store, dir }
    }

    fn local(&self, name: &str, path: &str) -> Value {
        json!({ "mountPoint": format!("file://{}", self.dir.path().join(name).display()), "name": name, "path": path })
    }

    /// Writes the bucket's keys to files and returns its configuration entry.
    fn bucket(&self, path: &str) -> Value {
        let key = |name: &str, value: String| {
            let file = self.dir.path().join(name);
            fs::write(&file, value).expect("key");
            file
        };
        let target = self.store.target();
        json!({
            "mountPoint": "s3://b",
            "name": "bucket",
            "path": path,
            "options": { "endpoint": self.store.endpoint(), "region": "us-east-1" },
            "encryptOptions": { "access-key": key("ak", target.key_id.clone()), "secret-key": key("sk", target.secret.clone()) },
        })
    }

    /// Replaces the configuration file atomically, as kubelet does.
    fn write_config(&self, mounts: &[Value]) -> PathBuf {
        let (file, new) = (self.dir.path().join("runtime.json"), self.dir.path().join("new.json"));
        fs::write(&new, json!({ "mounts": mounts }).to_string()).expect("write");
        fs::rename(new, &file).expect("rename");
        file
    }

    fn mount(&self, mounts: &[Value], options: &[&str]) -> Mount {
        let source = format!("fluid://{}", self.write_config(mounts).display());
        let cluster = self.cluster.option();
        Mount::start(&source, &[&[&*cluster], options].concat(), &[]).expect("mount")
    }
}

fn names(dir: &Path) -> Vec<String> {
    let dir = dir.to_path_buf();
    within(TIMEOUT, move || tree::listed(&dir).expect("names"))
}

fn wait_names(dir: &Path, expected: &[&str]) {
    wait_for(&format!("{expected:?} in {}", dir.display()), RELOAD_TIMEOUT, || Ok(names(dir) == expected))
        .expect("names");
}

#[test]
fn each_source_is_a_directory() {
    let data = Dataset::new();
    let frozen = {
        let mut mount = data.local("two", "/deep/down/two");
        mount["readOnly"] = true.into();
        mount
    };
    fs::write(data.dir.path().join("two/old"), "old").expect("write");
    let m = data.mount(&[data.local("one", ""), data.bucket("/deep/bucket"), frozen], &["rw"]);
    assert_eq!(names(&m.path), ["deep", "one"]);
    assert_eq!(names(&m.path.join("deep")), ["bucket", "down"]);
    let root = m.path.clone();
    within(TIMEOUT, move || {
        let (one, bucket, two) = (root.join("one"), root.join("deep/bucket"), root.join("deep/down/two"));
        for dir in [&one, &bucket] {
            fs::write(dir.join("f"), "new").expect("write");
            assert_eq!(fs::read(dir.join("f")).expect("read"), b"new");
        }
        assert_eq!(fs::read(two.join("old")).expect("read"), b"old");
        let refused = |r: std::io::Result<()>| r.expect_err("refused").kind();
        assert_eq!(refused(fs::write(two.join("f"), "x")), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(refused(fs::remove_file(two.join("old"))), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(refused(fs::create_dir(root.join("new"))), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(refused(fs::rename(one.join("f"), bucket.join("g"))), ErrorKind::CrossesDevices);
        assert_eq!(refused(fs::hard_link(one.join("f"), bucket.join("g"))), ErrorKind::CrossesDevices);
        // Across sources, the kernel falls back to copying the data itself.
        assert_eq!(fs::copy(one.join("f"), bucket.join("g")).expect("copy"), 3);
        fs::rename(bucket.join("g"), bucket.join("h")).expect("rename within a source");
        assert_eq!(fs::metadata(root.join("none")).expect_err("no such name").kind(), ErrorKind::NotFound);
    });
    assert_eq!(fs::read(data.dir.path().join("one/f")).expect("at the source"), b"new");
    m.finish(&[]).expect("end");
    assert_eq!(data.store.target().get("b", b"h").expect("object"), b"new");
}

#[test]
fn a_dataset_shows_all_its_mounts() {
    let data = Dataset::new();
    fs::write(data.dir.path().join("one/f"), "1").expect("write");
    let spec = data.dir.path().join("dataset.json");
    let at = |name: &str| json!({ "path": format!("/{name}"), "source": format!("file://{}", data.dir.path().join(name).display()) });
    fs::write(&spec, json!({ "name": "all", "mounts": [at("one"), at("two")] }).to_string()).expect("write");
    data.cluster.efc(&["dataset", "create", "--from-file", &spec.display().to_string()]).expect("create");
    let m = Mount::start("dataset://all", &[&data.cluster.option()], &[]).expect("mount");
    assert_eq!(names(&m.path), ["one", "two"]);
    assert_eq!(names(&m.path.join("one")), ["f"]);
    m.finish(&[]).expect("end");
    let only = Mount::start("dataset://all/one", &[&data.cluster.option()], &[]).expect("mount");
    assert_eq!(names(&only.path), ["f"]);
    only.finish(&[]).expect("end");
}

/// Spawns a thread that writes and verifies files in `dir` until `stop` is set. Also returns its
/// count of rounds.
fn work(dir: PathBuf, stop: &Arc<AtomicBool>) -> (thread::JoinHandle<()>, Arc<AtomicU64>) {
    let (stop, done) = (stop.clone(), Arc::new(AtomicU64::new(0)));
    let count = done.clone();
    let worker = thread::spawn(move || {
        while !stop.load(Relaxed) {
            let round = count.load(Relaxed).to_string();
            let path = dir.join(format!("f{}", count.load(Relaxed) % 7));
            fs::write(&path, &round).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            let read = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            assert_eq!(read, round, "{}", path.display());
            count.fetch_add(1, Relaxed);
        }
    });
    (worker, done)
}

#[test]
fn sources_can_be_added_and_removed_while_others_are_in_use() {
    let data = Dataset::new();
    fs::write(data.dir.path().join("two/open"), "still here").expect("write");
    let (one, two, bucket) = (data.local("one", ""), data.local("two", ""), data.bucket("/bucket"));
    let m = data.mount(&[one.clone(), two.clone()], &["rw"]);
    let stop = Arc::new(AtomicBool::new(false));
    let (worker, done) = work(m.path.join("one"), &stop);
    let path = m.path.join("two/open");
    let mut open = within(TIMEOUT, move || File::open(path).expect("open"));
    for _ in 0..3 {
        data.write_config(&[one.clone(), bucket.clone()]);
        wait_names(&m.path, &["bucket", "one"]);
        let path = m.path.join("bucket/f");
        within(TIMEOUT, move || fs::write(path, "x").expect("write"));
        data.write_config(&[one.clone(), two.clone()]);
        wait_names(&m.path, &["one", "two"]);
    }
    data.write_config(std::slice::from_ref(&one));
    wait_names(&m.path, &["one"]);
    open = within(TIMEOUT, move || {
        let mut text = String::new();
        open.read_to_string(&mut text).expect("read");
        assert_eq!(text, "still here");
        open
    });
    // An invalid configuration changes nothing.
    fs::write(data.dir.path().join("runtime.json"), "{").expect("write");
    wait_for("the complaint", RELOAD_TIMEOUT, || Ok(m.log()?.contains("cannot be applied"))).expect("log");
    assert_eq!(names(&m.path), ["one"]);
    let released = || Ok::<_, anyhow::Error>(m.log()?.matches("it has been stopped").count());
    wait_for("unused sources to stop", RELOAD_TIMEOUT, || Ok(released()? == 6)).expect("stopped");
    within(TIMEOUT, move || drop(open));
    wait_for("the last source to stop", RELOAD_TIMEOUT, || Ok(released()? == 7)).expect("stopped");
    stop.store(true, Relaxed);
    within(TIMEOUT, move || worker.join().expect("no error"));
    assert!(done.load(Relaxed) > 0);
    m.finish(&["cannot be applied"]).expect("end");
}

#[test]
fn an_unreachable_source_is_retried() {
    let data = Dataset::new();
    let late = data.local("late", "");
    let m = data.mount(&[data.local("one", ""), late], &["rw"]);
    assert_eq!(names(&m.path), ["late", "one"]);
    let path = m.path.join("late");
    assert!(within(TIMEOUT, move || fs::read_dir(path)).is_err());
    fs::create_dir(data.dir.path().join("late")).expect("mkdir");
    let path = m.path.join("late");
    wait_for("the late source", RELOAD_TIMEOUT, || {
        let path = path.clone();
        Ok(within(TIMEOUT, move || fs::write(path.join("f"), "x")).is_ok())
    })
    .expect("there");
    m.finish(&["cannot be reached"]).expect("end");
}

#[test]
fn all_sources_outlive_the_mount_process() {
    let data = Dataset::new();
    let (one, two, bucket) = (data.local("one", "/a/one"), data.local("two", "/two"), data.bucket("/a/bucket"));
    let m = data.mount(&[one.clone(), two, bucket.clone()], &["rw", "writeback"]);
    let stop = Arc::new(AtomicBool::new(false));
    let workers = ["a/one", "a/bucket"].map(|dir| work(m.path.join(dir), &stop));
    let (path, kept) = (m.path.join("a/bucket/unsynced"), m.path.join("two/removed"));
    let (mut unsynced, removed) = within(TIMEOUT, move || {
        let mut unsynced = File::create(path).expect("create");
        unsynced.write_all(b"before ").expect("write");
        let removed = File::options().create_new(true).read(true).write(true).open(&kept).expect("create");
        fs::remove_file(kept).expect("remove");
        (unsynced, removed)
    });
    // A source that was removed but still has open files must be taken over too.
    data.write_config(&[one, bucket]);
    wait_names(&m.path, &["a"]);
    for _ in 0..5 {
        m.wait_until_stable().expect("alive");
        let before: Vec<u64> = workers.iter().map(|(_, done)| done.load(Relaxed)).collect();
        m.kill_server();
        wait_for("work on both after the takeover", TIMEOUT, || {
            Ok(workers.iter().zip(&before).all(|((_, done), before)| done.load(Relaxed) > before + 1))
        })
        .expect("both writers should make progress");
    }
    within(TIMEOUT, move || {
        unsynced.write_all(b"and after").expect("write");
        removed.write_all_at(b"here", 0).expect("write");
        let mut text = [0; 4];
        removed.read_exact_at(&mut text, 0).expect("read");
        assert_eq!(&text, b"here");
    });
    stop.store(true, Relaxed);
    for (worker, _) in workers {
        within(TIMEOUT, move || worker.join().expect("no error"));
    }
    assert_eq!(m.stats().expect("stats")["takeovers"], 5);
    m.finish(&["the mount process is gone"]).expect("end");
    assert_eq!(data.store.target().get("b", b"unsynced").expect("object"), b"before and after");
}
