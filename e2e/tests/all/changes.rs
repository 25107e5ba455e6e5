//! Counts the requests that changes to a bucket cause, and tests the mechanisms that save them.

use efc_e2e::{Cluster, Mount, program, s3_with_bucket, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use efc_testkit::venv;
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

fn mount_url(server: &OssServer, url: &str, more: &[&str]) -> Mount {
    let endpoint = format!("endpoint={}", server.endpoint());
    let options = [&["rw", "cache_memory=64MiB", &endpoint], more].concat();
    let target = server.target();
    let oss_keys = [("OSS_ACCESS_KEY_ID", "efckey"), ("OSS_ACCESS_KEY_SECRET", "efcsecret")];
    let m = Mount::start(url, &options, &[&target.env()[..], &oss_keys].concat()).expect("mount");
    // The first change probes the store.
    assert!(shell(&m, "echo > first"));
    server.reset_stats();
    m
}

fn mount(server: &OssServer, more: &[&str]) -> Mount {
    mount_url(server, "s3://b", more)
}

fn mount_oss() -> (OssServer, Mount) {
    let server = OssServer::start().expect("server");
    server.create_bucket("bucket");
    let m = mount_url(&server, "oss://bucket", &["region=cn-hangzhou"]);
    (server, m)
}

/// Runs a shell script in the mount, with `efc` as `$1`. Returns whether it succeeded.
fn shell(m: &Mount, script: &str) -> bool {
    let mut sh = Command::new("sh");
    sh.args(["-ec", &format!("cd $0; {script}")]).arg(&m.path).arg(program("efc").expect("built"));
    within(TIMEOUT, move || sh.status().expect("sh").success())
}

/// Writes a temporary file and renames it to `name`. It stays open, so no upload can begin first.
fn save(m: &Mount, name: &str, text: &'static str) {
    let temporary = m.path.join("d/held-new");
    let path = m.path.join(name);
    within(TIMEOUT, move || {
        let mut file = File::create(&temporary).expect("create");
        file.write_all(text.as_bytes()).expect("write");
        fs::rename(&temporary, path).expect("rename");
    });
}

fn keys_below(s: &OssServer, prefix: &str) -> Vec<String> {
    let keys = s.keys("b").into_iter().map(|key| String::from_utf8(key).expect("UTF-8"));
    keys.filter(|key| key.starts_with(prefix)).collect()
}

fn bucket_with(keys: &[&str]) -> OssServer {
    let s = s3_with_bucket();
    keys.iter().for_each(|key| s.put("b", key, "old"));
    s
}

#[test]
fn a_new_tree_costs_one_request_for_each_entry() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    assert!(shell(&m, "mkdir top"));
    s.reset_stats();
    assert!(shell(&m, "cd top; for d in a b c a/x a/x/y; do mkdir $d; echo 1 | tee $d/f; done; ls -lR"));
    let cost = s.stats();
    assert_eq!((cost.of("put"), cost.of("head"), cost.of("list")), (10, 0, 0), "{cost:?}");
    s.put("b", "top/b/outside", "x");
    assert!(shell(&m, "$1 refresh $0/top; test -e top/b/outside"));
    m.unmount().expect("unmount");
}

#[test]
fn a_rename_fetches_the_metadata_at_most_once() {
    let s = s3_with_bucket();
    let m = mount(&s, &[]);
    let path = m.path.clone();
    within(TIMEOUT, move || {
        fs::write(path.join("new"), "content").expect("write");
        let is_closed = || Ok(m.fuse_requests()?.0.get("release") == Some(&2));
        wait_for("the release", TIMEOUT, is_closed).expect("released");
        s.reset_stats();
        fs::rename(path.join("new"), path.join("final")).expect("rename");
        assert_eq!(fs::metadata(path.join("final")).expect("stat").len(), 7);
        let cost = s.stats();
        // A file that has just been stored needs no HEAD at all.
        assert!(cost.of("head") <= 1, "{cost:?}");
        assert_eq!((cost.of("copy"), cost.of("delete")), (1, 1), "{cost:?}");
        m.unmount().expect("unmount");
    });
}

#[test]
fn attributes_are_fetched_ahead_only_for_a_program_that_follows_the_listing() {
    const FILES: u64 = 500;
    let s = s3_with_bucket();
    (0..FILES).for_each(|n| ["all", "few"].iter().for_each(|dir| s.put("b", format!("{dir}/{n}"), "x")));
    let m = mount(&s, &[]);
    s.fault(Fault::on("head", Action::Latency { ms: 20 }));
    let path = m.path.clone();
    within(TIMEOUT, move || {
        let list = |dir| Vec::from_iter(fs::read_dir(path.join(dir)).expect("list").map(|e| e.expect("entry").path()));
        let (all, few) = (list("all"), list("few"));
        assert_eq!(s.stats().of("head"), 2, "each directory's marker should be asked for once");
        let asks = |file: &&std::path::PathBuf| {
            let before = s.stats().of("head");
            fs::metadata(file).expect("stat");
            s.stats().of("head") > before
        };
        assert_eq!(few.iter().skip(50).step_by(100).filter(asks).count(), 5);
        assert_eq!(s.stats().of("head"), 2 + 5);
        let waits = all.iter().filter(asks).count();
        assert!(waits <= 16, "{waits} lookups waited for the store");
        assert!(s.stats().of("head") <= 2 + 5 + FILES * 11 / 10, "{:?}", s.stats());
    });
    m.unmount().expect("unmount");
}

#[test]
fn write_back_removes_a_tree_in_batches() {
    let s = s3_with_bucket();
    (0..300).for_each(|n| s.put("b", format!("top/tree/{}/{n}", n % 3), "x"));
    let m = mount(&s, &["writeback"]);
    // A batch forms only while an earlier deletion is on its way, and that can be a single one.
    for operation in ["delete", "delete_many"] {
        s.fault(Fault::on(operation, Action::Latency { ms: 300 }));
    }
    assert!(shell(&m, "rm -r top/tree; test -z \"$(ls top)\"; sync top"));
    assert_eq!(keys_below(&s, "top/"), ["top/"]);
    assert!(s.stats().of("delete") + s.stats().of("delete_many") <= 60, "{:?}", s.stats());
    m.unmount().expect("unmount");
}

#[test]
fn removing_a_tree_lists_no_directory_ahead_twice() {
    const DIRS: u64 = 20;
    let s = s3_with_bucket();
    (0..DIRS).for_each(|n| s.put("b", format!("tree/{n}/f"), "x"));
    let m = mount(&s, &[]);
    assert!(shell(&m, "rm -r tree"));
    // `rmdir` lists each directory once more.
    assert!(s.stats().of("list") <= 3 * DIRS, "{:?}", s.stats());
    m.unmount().expect("unmount");
}

#[test]
fn write_back_knows_the_version_that_it_has_uploaded() {
    let s = s3_with_bucket();
    let m = mount(&s, &["writeback"]);
    assert!(shell(&m, "mkdir d; for n in $(seq 20); do echo $n > d/$n; done; sync d"));
    s.reset_stats();
    assert!(shell(&m, "for n in $(seq 20); do test $(cat d/$n) = $n; done"));
    assert!(s.stats().of("head") < 5, "{:?}", s.stats());
    m.unmount().expect("unmount");
}

#[test]
fn nothing_overtakes_a_pending_removal_even_after_a_takeover() {
    let s = bucket_with(&["d/first", "d/held-1", "d/held-2", "d/held-3", "d/held-dir/f"]);
    let m = mount(&s, &["writeback"]);
    assert!(shell(&m, "ls -lR d"));
    // The check before each deletion now fails, which keeps these removals pending.
    s.fault(Fault::on("head", Action::Status { status: 503, code: String::new() }).keys("d/held"));
    assert!(shell(&m, "cd d; rm -r first held-dir held-1 held-2 held-3; echo new > held-1; echo new > data"));
    s.put("b", "d/held-2", "from outside");
    let is_pending = shell(&m, "$1 refresh $0; test \"$(echo d/*)\" = 'd/data d/held-1'; $1 dirty $0 | grep held-3");
    m.kill_server();
    let keys = keys_below(&s, "d/");
    // The successor holds no lease, so it gives up the removals that it cannot finish at once.
    s.clear_faults();
    assert!(is_pending);
    assert_eq!(keys, ["d/", "d/held-1", "d/held-2", "d/held-3", "d/held-dir/f"]);
    assert!(shell(&m, "sync d; test \"$(cat d/held-2)\" = 'from outside'"));
    assert_eq!(keys_below(&s, "d/"), ["d/", "d/data", "d/held-1", "d/held-2"]);
    assert_eq!(s.get("b", "d/held-1").expect("object"), "new\n");
    m.unmount().expect("unmount");
}

#[test]
fn a_refused_removal_is_reported_and_the_file_comes_back() {
    let s = bucket_with(&["d/a", "d/b", "d/locked"]);
    s.lock("b", "d/locked");
    let m = mount(&s, &["writeback"]);
    assert!(!shell(&m, "rm d/locked"), "a single removal should not be deferred");
    assert!(!shell(&m, "rm d/a d/b d/locked; sync d"));
    assert!(shell(&m, "test \"$(ls d)\" = locked; echo > d/later; sync d"));
    assert_eq!(keys_below(&s, "d/"), ["d/", "d/later", "d/locked"]);
    m.unmount().expect("unmount");
}

#[test]
fn other_strict_mounts_see_pending_removals() {
    let s = bucket_with(&["d/a", "d/b", "d/c", "d/e/f"]);
    let cluster = Cluster::start(1, &[]).expect("cluster");
    let (a, b) = (mount(&s, &["writeback", &cluster.option()]), mount(&s, &[&cluster.option()]));
    assert!(shell(&b, "ls -lR d > /dev/null") && shell(&a, "ls -lR d > /dev/null"));
    s.fault(Fault::on("head", Action::Latency { ms: 400 }).keys("d/"));
    assert!(shell(&a, "rm -r d/a d/e d/b d/c"));
    assert!(shell(&b, "test -z \"$(ls d)\"; echo old > d/b"));
    a.unmount().expect("unmount");
    b.unmount().expect("unmount");
    assert_eq!(keys_below(&s, "d/"), ["d/", "d/b"]);
}

/// The second mount writes the same bytes again, which no version can tell from the old ones.
#[test]
fn a_removal_that_outlasts_its_lease_deletes_nothing() {
    let s = bucket_with(&["d/a"]);
    let cluster = Cluster::start(1, &[]).expect("cluster");
    let (a, b) = (mount(&s, &["writeback", &cluster.option()]), mount(&s, &[&cluster.option()]));
    assert!(shell(&b, "echo same > d/slow") && shell(&a, "ls -l d > /dev/null"));
    let busy = || Action::Status { status: 503, code: String::new() };
    s.fault(Fault::on("delete", busy()).keys("d/slow"));
    s.fault(Fault::on("delete_many", busy()));
    assert!(shell(&a, "rm d/a d/slow"));
    assert!(shell(&b, "echo same > d/slow"));
    s.clear_faults();
    assert!(!shell(&a, "sync d"), "the removal was given up, which must be reported");
    a.unmount().expect("unmount");
    b.unmount().expect("unmount");
    assert_eq!(keys_below(&s, "d/"), ["d/", "d/slow"]);
}

/// The store refuses more successors than the supervisor would let crash, and the session expires.
#[test]
fn a_late_successor_keeps_its_files_and_spares_what_others_have_written() {
    let s = bucket_with(&["d/first", "d/held-removed", "d/held-saved"]);
    let cluster = Cluster::start(1, &[]).expect("cluster");
    let m = mount(&s, &["writeback", &cluster.option()]);
    assert!(shell(&m, "ls -l d"));
    s.fault(Fault::on("put", Action::Status { status: 503, code: String::new() }).keys("d/held"));
    save(&m, "d/held-saved", "older\n");
    s.fault(Fault::on("head", Action::Status { status: 503, code: String::new() }).keys("d/held"));
    assert!(shell(&m, "rm d/first d/held-removed"));
    for request in ["location", "list"] {
        s.fault(Fault::on(request, Action::Status { status: 403, code: "InvalidAccessKeyId".into() }));
    }
    m.kill_server();
    let refusals = || Ok(m.log()?.matches("could not take over").count() > 10);
    wait_for("the successors", TIMEOUT, refusals).expect("the supervisor should go on");
    s.put("b", "d/held-removed", "old");
    s.put("b", "d/held-saved", "newer");
    s.clear_faults();
    assert!(!shell(&m, "sync d"), "the removal was given up, which must be reported");
    let contents = keys_below(&s, "d/held").into_iter().map(|key| s.get("b", &key).expect("object"));
    assert_eq!(contents.collect::<Vec<_>>(), ["old", "newer", "older\n"]);
    m.unmount().expect("unmount");
}

#[test]
fn an_object_stays_until_the_file_that_has_replaced_it_is_stored() {
    let s = bucket_with(&["d/held"]);
    let m = mount(&s, &["writeback"]);
    s.fault(Fault::on("put", Action::Status { status: 403, code: "AccessDenied".into() }).keys("d/held"));
    save(&m, "d/held", "new\n");
    assert!(!shell(&m, "mv d/held d/held-backup"));
    assert_eq!(s.get("b", "d/held").expect("object"), "old");
    s.clear_faults();
    assert!(shell(&m, "sync d"));
    assert_eq!(s.get("b", "d/held").expect("object"), "new\n");
    m.unmount().expect("unmount");
}

/// Opens a file, appends a line and closes it, `cycles` times. Returns all the lines.
fn append_lines(m: &Mount, name: &str, cycles: usize, line_bytes: usize) -> Vec<u8> {
    let path = m.path.join(name);
    within(TIMEOUT * 2, move || {
        let append = |n: usize| {
            let line = format!("{n:0width$}\n", width = line_bytes - 1).into_bytes();
            let mut file = File::options().append(true).create(true).open(&path).expect("open");
            file.write_all(&line).expect("write");
            line
        };
        (0..cycles).flat_map(append).collect()
    })
}

#[test]
fn appending_on_oss_uploads_only_the_new_bytes() {
    let (s, m) = mount_oss();
    let written = append_lines(&m, "log", 1000, 100);
    assert!(s.stats().bytes_in <= written.len() as u64 * 11 / 10, "{:?}", s.stats());
    let script = "import oss2, sys
bucket = oss2.Bucket(oss2.Auth('efckey', 'efcsecret'), sys.argv[1], 'bucket')
sys.stdout.buffer.write(bucket.get_object('log').read())";
    let mut sdk = Command::new(venv::program("python").expect("python"));
    let read = sdk.args(["-c", script, &s.endpoint()]).env("no_proxy", "*").output().expect("python");
    assert!(read.stdout == written, "{}", String::from_utf8_lossy(&read.stderr));

    s.reset_stats();
    assert!(shell(&m, "for n in 1 2 3; do echo $n >> shell; done"));
    assert_eq!((s.stats().of("put"), s.get("bucket", "shell").expect("object")), (0, "1\n2\n3\n".into()));
    assert!(shell(&m, "chmod 600 shell; echo 4 >> shell; mv shell moved; echo 5 >> moved; echo new > log"));
    assert_eq!(s.get("bucket", "moved").expect("object"), "1\n2\n3\n4\n5\n");
    assert_eq!(s.get("bucket", "log").expect("object"), "new\n");
    m.unmount().expect("unmount");
}

#[test]
fn an_ordinary_object_on_oss_grows_without_being_uploaded_again() {
    let (s, m) = mount_oss();
    let old = vec![b'x'; 200 << 10];
    s.put("bucket", "data", old.clone());
    assert!(shell(&m, "$1 refresh $0"));
    let added = append_lines(&m, "data", 10, 20_000);
    assert!(s.stats().bytes_in <= added.len() as u64 * 11 / 10, "{:?}", s.stats());
    assert!(s.get("bucket", "data").expect("object") == [old, added].concat());
    m.unmount().expect("unmount");
}
