//! Tests that cached data, open files and locks stay right when a rename changes their leases' keys.

use efc_e2e::{Cluster, Mount, Source, WorkerSpec, within};
use efc_testkit::http::Connection;
use efc_testkit::oss::{BucketQuirk, OssServer};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const KINDS: [&str; 3] = ["s3", "file", "nfs"];

fn save(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
    fs::write(path, content).expect("write");
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read")
}

/// Reads the start of an open file, and does not ask for its size first.
fn start_of(file: &File) -> String {
    let mut bytes = [0; 3];
    file.read_exact_at(&mut bytes, 0).expect("read");
    String::from_utf8_lossy(&bytes).into()
}

fn finish<const N: usize>(mounts: [Mount; N]) {
    for mount in mounts {
        mount.finish(&[]).expect("log");
    }
}

#[test]
fn the_renamer_of_a_directory_sees_what_others_then_change_in_it() {
    for kind in KINDS {
        println!("{kind}");
        let source = Source::new(kind);
        let mounts = ["rw", "rw", "consistency=strict"].map(|option| source.mount(&[option]));
        let [renamer, writer, onlooker] = mounts.each_ref().map(|mount| mount.path.clone());
        within(TIMEOUT, move || {
            let names = ["state", "below/state", "below/open"];
            for name in names {
                save(&renamer.join("run.tmp").join(name), "old");
                assert_eq!(read(&onlooker.join("run.tmp").join(name)), "old");
            }
            let open = File::open(renamer.join("run.tmp/below/open")).expect("open");
            assert_eq!(start_of(&open), "old");
            assert!(!renamer.join("run.tmp/below/added").exists());
            fs::rename(renamer.join("run.tmp"), renamer.join("run")).expect("rename");
            for name in names.into_iter().chain(["below/added"]) {
                save(&writer.join("run").join(name), "newer");
            }
            assert_eq!(start_of(&open), "new");
            assert_eq!(open.metadata().expect("fstat").len(), 5);
            for name in names.into_iter().chain(["below/added"]) {
                assert_eq!(read(&renamer.join("run").join(name)), "newer", "{name}");
                assert_eq!(read(&onlooker.join("run").join(name)), "newer", "{name}");
            }
        });
        finish(mounts);
    }
}

#[test]
fn the_exchanger_of_two_directories_sees_what_others_then_change_in_them() {
    let source = Source::new("file");
    let mounts = ["rw", "rw"].map(|option| source.mount(&[option]));
    let [here, there] = mounts.each_ref().map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        // Each name is only in one of the directories, so this mount has no lease on the other.
        let open = ["a/x/state", "b/y/state"].map(|name| {
            save(&here.join(name), "old");
            File::open(here.join(name)).expect("open")
        });
        assert_eq!(open.each_ref().map(start_of), ["old", "old"]);
        renameat2(AT_FDCWD, &here.join("a"), AT_FDCWD, &here.join("b"), RenameFlags::RENAME_EXCHANGE).expect("swap");
        for name in ["b/x/state", "a/y/state"] {
            save(&there.join(name), "newer");
        }
        assert_eq!(open.each_ref().map(start_of), ["new", "new"]);
    });
    finish(mounts);
}

fn locked(path: &Path) -> File {
    let file = File::open(path).expect("open");
    file.try_lock().expect("lock");
    file
}

fn is_free(path: &Path) -> bool {
    File::open(path).expect("open").try_lock().is_ok()
}

#[test]
fn a_lock_stays_with_its_object_on_a_store_that_renames_by_itself() {
    let store = OssServer::start().expect("server");
    store.create_bucket("b");
    store.set("b", BucketQuirk::Hierarchical);
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let target = store.target();
    let keys = [("OSS_ACCESS_KEY_ID", &*target.key_id), ("OSS_ACCESS_KEY_SECRET", &*target.secret)];
    let options = format!("rw,region=cn-hangzhou,endpoint={},{}", store.endpoint(), cluster.option());
    let mount = |consistency| Mount::start("oss://b", &[&options, consistency], &keys).expect("mount");
    let mounts = ["consistency=strict", "consistency=strict", "consistency=ttl=60"].map(mount);
    let [holder, other, lax] = mounts.each_ref().map(|mount| mount.path.clone());
    let _store = within(TIMEOUT, move || {
        // Returns how many objects the store has copied.
        let rename = |renamer: &Path, from: &str, to: &str| {
            store.reset_stats();
            fs::rename(renamer.join(from), renamer.join(to)).expect("rename");
            store.stats().of("copy")
        };
        for (dir, renamer) in [("own", &holder), ("other", &other)] {
            let at = |name: &str| format!("{dir}/{name}");
            save(&holder.join(at("jobs/todo")), "job");
            save(&holder.join(at("idle/todo")), "job");
            let held = locked(&holder.join(at("jobs/todo")));
            assert_eq!(rename(renamer, &at("jobs/todo"), &at("jobs/running")), 1);
            assert!(!is_free(&other.join(at("jobs/running"))));
            assert_eq!(rename(renamer, &at("jobs"), &at("taken")), 1);
            assert!(!is_free(&other.join(at("taken/running"))));
            assert_eq!(
                rename(renamer, &at("idle/todo"), &at("idle/done")) + rename(renamer, &at("idle"), &at("old")),
                0
            );

            // Without a lock the store renames, and the next lock must use the new key.
            held.unlock().expect("unlock");
            assert_eq!(rename(renamer, &at("taken/running"), &at("taken/again")), 0);
            held.try_lock().expect("lock");
            assert!(!is_free(&other.join(at("taken/again"))));
        }
        save(&holder.join("lax/todo"), "job");
        let _held = locked(&holder.join("lax/todo"));
        assert_eq!(rename(&lax, "lax/todo", "running"), 1);
        store
    });
    finish(mounts);
}

#[test]
fn a_locked_object_with_full_metadata_cannot_be_renamed() {
    let source = Source::new("s3");
    let target = source.target().expect("a store");
    let mut connection = Connection::open(target.authority()).expect("connect");
    let full = [("x-amz-meta-note", &*"x".repeat(2030))];
    target.request_on(&mut connection, "PUT", "/b/jobs/todo", &full, b"job").and_then(|r| r.ok()).expect("upload");
    let mounts = ["rw", "rw"].map(|option| source.mount(&[option]));
    let [holder, other] = mounts.each_ref().map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        let rename = |(from, to)| fs::rename(other.join(from), other.join(to)).map_err(|e| e.kind());
        let moves = [("jobs/todo", "jobs/running"), ("jobs", "taken")];
        let held = locked(&holder.join("jobs/todo"));
        assert_eq!(moves.map(rename), [Err(ErrorKind::ResourceBusy); 2]);
        assert!(!is_free(&other.join("jobs/todo")) && !other.join("taken").exists());
        held.unlock().expect("unlock");
        assert_eq!(moves.map(rename), [Ok(()); 2]);
    });
    for mount in mounts {
        mount.finish(&["no room in its metadata"]).expect("log");
    }
}
