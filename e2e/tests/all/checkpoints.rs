//! Tests files that are large, or slow to reach a bucket.

use efc_e2e::{Mount, Source, program, sized, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use efc_testkit::process::run_to_end;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// A call that waited for a stuck file would take the minute of `retry_timeout`.
const PROMPTLY: Duration = Duration::from_secs(30);
const MIB: usize = 1 << 20;

fn store(source: &Source) -> &OssServer {
    source.s3.as_ref().expect("a bucket")
}

/// Lets the store refuse a request for now, so that the mount keeps trying it.
fn hold(source: &Source, request: &str, keys: &str) {
    let refusal = Action::Status { status: 503, code: "SlowDown".into() };
    // After a failure of the test, the unmount waits for the fault to end.
    store(source).fault(Fault::on(request, refusal).keys(keys).lasting(TIMEOUT));
}

/// Mounts the source for writing, and gets the probe's uploads out of the way.
fn writer(source: &Source, options: &[&str]) -> Mount {
    let mount = source.mount(&[&["rw", "payload_hash=false"], options].concat());
    let path = mount.path.join("run");
    within(TIMEOUT, move || {
        fs::create_dir_all(&path)?;
        fs::write(path.join("config"), "config")?;
        File::open(path)?.sync_all()
    })
    .expect("a first file");
    store(source).reset_stats();
    mount
}

fn upgrade(mount: &Mount) {
    let mut upgrade = Command::new(program("efc").expect("built"));
    upgrade.arg("upgrade").arg(&mount.path);
    run_to_end("efc upgrade", upgrade, TIMEOUT).expect("upgrade");
}

fn content(mibs: usize) -> Vec<u8> {
    Vec::from_iter((0..mibs).map(|n| vec![n as u8; MIB])).concat()
}

fn names(dir: &Path) -> Vec<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| entry.expect("entry").file_name().to_string_lossy().into();
    let mut names = Vec::from_iter(fs::read_dir(dir).expect("list").map(name));
    names.sort();
    names
}

#[test]
fn one_writer_has_dozens_of_parts_in_flight() {
    let source = Source::new("s3");
    let mount = writer(&source, &["memory=1GiB"]);
    store(&source).fault(Fault::on("part", Action::Latency { ms: 600_000 }));
    let (path, (done, has_counted)) = (mount.path.join("run/model"), std::sync::mpsc::channel::<()>());
    let save = std::thread::spawn(move || {
        let mut file = File::create(&path)?;
        (0..32 * 8).try_for_each(|_| file.write_all(&[7; MIB]))?;
        _ = has_counted.recv();
        fs::remove_file(path)
    });
    wait_for("32 parts at once", TIMEOUT, || Ok(store(&source).stats().in_flight_max >= 32)).expect("parts");
    drop(done);
    within(TIMEOUT, move || save.join().expect("the writer")).expect("write and remove");
    assert_eq!((store(&source).get("b", "run/model"), store(&source).open_uploads("b")), (None, 0));
    mount.unmount().expect("unmount");
}

#[test]
fn closed_files_travel_side_by_side_and_appear_in_order() {
    let source = Source::new("s3");
    let mount = writer(&source, &["writeback"]);
    hold(&source, "put", "run/0");
    let dir = mount.path.join("run");
    let save = move || {
        (0..4).try_for_each(|rank| fs::write(dir.join(rank.to_string()), content(10)))?;
        fs::write(dir.join("done"), "")
    };
    within(TIMEOUT, save).expect("save");
    wait_for("the parts of three files", TIMEOUT, || Ok(store(&source).stats().of("part") >= 6)).expect("parts");
    assert!(["0", "1", "2", "3", "done"].iter().all(|name| store(&source).get("b", format!("run/{name}")).is_none()));
    store(&source).clear_faults();
    wait_for("the marker", TIMEOUT, || Ok(store(&source).get("b", "run/done").is_some())).expect("marker");
    assert!((0..4).all(|rank| store(&source).get("b", format!("run/{rank}")).is_some_and(|got| got == content(10))));
    assert_eq!(store(&source).stats().of("part"), 6);
    mount.unmount().expect("unmount");
}

#[test]
fn an_upload_holds_up_only_its_own_file() {
    for (options, mibs) in [(&["writeback"][..], 2), (&[], 2), (&[], 0)] {
        let source = Source::new("s3");
        let (saver, other, reader) =
            (writer(&source, options), source.mount(&["rw"]), source.mount(&["consistency=strict"]));
        let [here, there, shown] = [&saver, &other, &reader].map(|mount| mount.path.join("run"));
        hold(&source, "put", "run/model");
        let (path, data) = (here.join("model"), [&b"model"[..], &content(mibs)].concat());
        let expected = data.clone();
        let save = std::thread::spawn(move || fs::write(path, data));
        wait_for("the upload", TIMEOUT, || Ok(store(&source).stats().faults > 0)).expect("an upload");
        let dirs = [there.clone(), shown.clone()];
        within(PROMPTLY, move || {
            for dir in &dirs {
                assert_eq!(fs::read(dir.join("config")).expect("read"), b"config");
                assert_eq!(names(dir), ["config", "model"]);
            }
            assert_eq!(fs::metadata(dirs[0].join("model")).expect("stat").len(), 5 + (mibs * MIB) as u64);
            fs::write(dirs[0].join("new"), "new").expect("create");
            fs::remove_file(dirs[0].join("config")).expect("remove");
            fs::remove_file(dirs[0].join("new")).expect("remove");
            assert_eq!(names(&here), ["model"]);
        });
        // Whatever needs the file waits for it.
        let reads = [&there, &shown].map(|dir| dir.join("model")).map(|path| std::thread::spawn(|| fs::read(path)));
        let later = saver.path.join("run/later");
        within(PROMPTLY, move || {
            std::thread::sleep(Duration::from_millis(300));
            fs::write(later, "later")
        })
        .expect("a change beside the waiting readers");
        let removal = std::thread::spawn(|| fs::remove_dir(there));
        store(&source).clear_faults();
        within(TIMEOUT, move || {
            save.join().expect("the writer").expect("write");
            assert!(reads.into_iter().all(|read| read.join().expect("a reader").expect("read") == expected));
            assert_eq!(removal.join().expect("rmdir").map_err(|e| e.kind()), Err(ErrorKind::DirectoryNotEmpty));
        });
        [saver, other, reader].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
    }
}

#[test]
fn a_stat_on_another_mount_shows_a_small_unfinished_file_and_publishes_nothing() {
    for options in [&["writeback"][..], &[]] {
        let source = Source::new("s3");
        let (saver, other) = (writer(&source, options), source.mount(&["rw"]));
        let [here, there] = [&saver, &other].map(|mount| mount.path.join("run"));
        // The first file is new, and the second replaces one that the other mount has read.
        let (dir, names) = (there.clone(), ["model", "config"]);
        let open = within(TIMEOUT, move || {
            assert_eq!(fs::read(dir.join("config")).expect("read"), b"config");
            let open = names.map(|name| File::create(here.join(name)).expect("create"));
            for bytes in [0, 10, MIB - 1] {
                open.iter().for_each(|file| file.write_all_at(&vec![7; bytes], 0).expect("write"));
                assert!(Command::new("ls").arg("-l").arg(&dir).output().expect("ls").status.success());
                let sizes = names.map(|name| fs::metadata(dir.join(name)).expect("stat").len());
                assert_eq!(sizes, [bytes as u64; 2]);
            }
            open[0].set_permissions(fs::Permissions::from_mode(0o640)).expect("chmod");
            assert_eq!(fs::metadata(dir.join("model")).expect("stat").mode() & 0o777, 0o640);
            open
        });
        let stored = |name: &str| store(&source).get("b", format!("run/{name}")).map(|content| content.len());
        assert_eq!(names.map(stored), [None, Some(6)], "{options:?}");
        // A reader needs the data itself.
        within(TIMEOUT, move || {
            assert!(names.iter().all(|name| fs::read(there.join(name)).expect("read") == vec![7; MIB - 1]));
            drop(open);
        });
        [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
    }
}

#[test]
fn a_new_mount_lists_no_unflushed_name_that_was_stored_and_removed() {
    let source = Source::new("s3");
    let (saver, other) = (writer(&source, &[]), source.mount(&["rw"]));
    let [here, there] = [&saver, &other].map(|mount| mount.path.join("run"));
    within(TIMEOUT, move || {
        let file = File::create(here.join("model")).expect("create");
        file.write_all_at(b"model", 0).expect("write");
        assert_eq!(names(&there), ["config", "model"]);
    });
    assert!(store(&source).remove("b", "run/model"));
    let new = source.mount(&["rw"]);
    let dir = new.path.join("run");
    assert_eq!(within(TIMEOUT, move || names(&dir)), ["config"]);
    [saver, other, new].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
}

#[test]
fn a_successor_reports_the_closed_file_of_a_shared_folder_as_unflushed() {
    let source = Source::new("s3");
    let (saver, other) = (writer(&source, &["writeback"]), source.mount(&["rw"]));
    hold(&source, "put", "run/model");
    let (path, [before, dir]) = (saver.path.join("run/model"), [0, 1].map(|_| other.path.join("run")));
    within(TIMEOUT, move || {
        assert_eq!(names(&before), ["config"]);
        fs::write(path, content(2)).expect("write");
    });
    saver.kill_server();
    wait_for("a successor", TIMEOUT, || Ok(saver.stats().is_ok_and(|s| s["takeovers"] == 1))).expect("takeover");
    saver.wait_until_stable().expect("a successor");
    assert_eq!(within(PROMPTLY, move || names(&dir)), ["config", "model"]);
    store(&source).clear_faults();
    [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
    assert!(store(&source).get("b", "run/model").is_some_and(|stored| stored == content(2)));
}

#[test]
fn a_marker_waits_for_the_closed_files_of_other_mounts_but_not_for_open_ones() {
    let steps: [fn(&Path) -> std::io::Result<()>; 5] = [
        |dir| File::create(dir.join("done")).map(drop),
        |dir| File::options().read(true).custom_flags(libc::O_CREAT).open(dir.join("done")).map(drop),
        |dir| std::os::unix::fs::symlink("closed", dir.join("latest")),
        |dir| fs::rename(dir.join("config"), dir.join("latest")),
        |dir| fs::remove_file(dir.join("config")),
    ];
    for step in steps {
        let source = Source::new("s3");
        let (saver, other) = (writer(&source, &["writeback"]), source.mount(&["rw", "writeback"]));
        let [here, there] = [&saver, &other].map(|mount| mount.path.join("run"));
        hold(&source, "put", "run/closed");
        let dir = there.clone();
        let open = within(PROMPTLY, move || {
            let [closed, open] = ["closed", "open"].map(|name| File::create(here.join(name)).expect("create"));
            [&closed, &open].into_iter().for_each(|file| file.write_all_at(&content(2), 0).expect("write"));
            // The other mount first lists the directory while both files are drafts.
            assert_eq!(names(&dir), ["config"]);
            drop(closed);
            assert_eq!(names(&dir), ["closed", "config"]);
            open
        });
        let (stepped, has_stepped) = std::sync::mpsc::channel();
        std::thread::spawn(move || stepped.send(step(&there)));
        assert!(has_stepped.recv_timeout(Duration::from_secs(2)).is_err(), "a closed file was overtaken");
        let dir = saver.path.join("run");
        within(PROMPTLY, move || names(&dir));
        assert!(store(&source).get("b", "run/done").is_none(), "a listing has published the marker");
        store(&source).clear_faults();
        has_stepped.recv_timeout(TIMEOUT).expect("in time").expect("the step");
        assert_eq!(["run/closed", "run/open"].map(|key| store(&source).get("b", key).is_some()), [true, false]);
        within(TIMEOUT, move || drop(open));
        [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
    }
}

#[test]
fn a_marker_waits_for_a_small_file_and_for_a_crowd_of_large_ones() {
    for (bytes, crowd) in [(1, 0), (MIB + 1, 128)] {
        let source = Source::new("s3");
        let (saver, other) = (writer(&source, &["writeback"]), source.mount(&["rw", "writeback"]));
        let [here, there] = [&saver, &other].map(|mount| mount.path.join("run"));
        let dir = there.clone();
        let (closed, open) = within(TIMEOUT, move || {
            let closed = File::create(here.join("closed")).expect("create");
            names(&dir);
            let open = Vec::from_iter((0..crowd).map(|n| File::create(here.join(n.to_string())).expect("create")));
            open.iter().for_each(|file| file.write_all_at(b"end", 2 * MIB as u64).expect("write"));
            (closed, open)
        });
        hold(&source, "put", "run/closed");
        within(PROMPTLY, move || closed.write_all_at(&vec![1; bytes], 0)).expect("write");
        let (marked, has_marked) = std::sync::mpsc::channel();
        std::thread::spawn(move || marked.send(File::create(there.join("done")).map(drop)));
        assert!(has_marked.recv_timeout(Duration::from_secs(3)).is_err(), "a file of {bytes} bytes was overtaken");
        store(&source).clear_faults();
        has_marked.recv_timeout(TIMEOUT).expect("in time").expect("the marker");
        assert_eq!(store(&source).get("b", "run/closed").map(|stored| stored.len()), Some(bytes));
        within(TIMEOUT, move || open.iter().try_for_each(|file| file.set_len(1))).expect("truncate");
        [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
    }
}

#[test]
fn an_unfinished_file_stays_unpublished_in_a_crowded_folder_and_when_it_is_rewritten() {
    let source = Source::new("s3");
    let (saver, other) = (writer(&source, &["writeback"]), source.mount(&["rw"]));
    let [here, there] = [&saver, &other].map(|mount| mount.path.join("run"));
    hold(&source, "put", "run/first");
    let dir = here.clone();
    within(TIMEOUT, move || ["first", "latest"].iter().try_for_each(|name| fs::write(dir.join(name), content(2))))
        .expect("write");
    // The next save waits until the closed file is stored, which is behind the held one.
    let path = here.join("latest");
    let rewrite =
        std::thread::spawn(|| File::create(path).and_then(|file| file.write_all_at(&content(3), 0).map(|()| file)));
    std::thread::sleep(Duration::from_millis(500));
    assert!(store(&source).get("b", "run/latest").is_none(), "a file has overtaken an earlier one");
    store(&source).clear_faults();
    let latest = within(TIMEOUT, move || rewrite.join().expect("the writer")).expect("write");
    std::thread::sleep(Duration::from_millis(500));
    let stored = store(&source).get("b", "run/latest").expect("the closed file");
    assert!(stored == content(2), "a file was published while it was rewritten");
    let open = within(TIMEOUT, move || {
        latest.sync_all().expect("fsync");
        let files = Vec::from_iter((0..130).map(|n| File::create(here.join(n.to_string())).expect("create")));
        files[0].write_all_at(&content(2), 0).expect("write");
        assert_eq!(names(&there).len(), 132, "all files but the draft");
        files
    });
    assert!(store(&source).get("b", "run/0").is_none(), "a listing has published an open file");
    within(TIMEOUT, move || drop(open));
    [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
}

#[test]
fn a_stuck_read_holds_up_no_change_beside_it() {
    let source = Source::new("s3");
    store(&source).put("b", "data/stuck", "stuck");
    let (changer, reader) = (writer(&source, &[]), source.mount(&["rw", "prefetch=off"]));
    hold(&source, "get", "data/stuck");
    let (path, new) = (reader.path.join("data/stuck"), changer.path.join("data/new"));
    let read = std::thread::spawn(|| fs::read(path));
    wait_for("the read", TIMEOUT, || Ok(store(&source).stats().faults > 0)).expect("a read");
    within(PROMPTLY, move || fs::write(new, "new")).expect("create");
    store(&source).clear_faults();
    assert_eq!(within(TIMEOUT, move || read.join().expect("the reader")).expect("read"), b"stuck");
    [changer, reader].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
}

#[test]
fn a_huge_file_outlasts_kills_and_upgrades() {
    kill_and_upgrade_while_writing(&[]);
}

#[test]
fn a_huge_file_outlasts_kills_and_upgrades_with_writeback() {
    kill_and_upgrade_while_writing(&["writeback"]);
}

/// The file has ten times the staging space, and must be published once.
fn kill_and_upgrade_while_writing(options: &[&str]) {
    let (source, (kills, upgrades)) = (Source::new("s3"), sized((30, 5), (4, 2)));
    let (saver, other) = (writer(&source, &[options, &["staging_size=20MiB"]].concat()), source.mount(&["rw"]));
    let path = saver.path.join("run/model");
    // A takeover flushes a file while it is small.
    let file = within(TIMEOUT, || File::create(path).and_then(|file| file.write_all_at(&content(2), 0).map(|()| file)));
    let file = std::sync::Arc::new(file.expect("create"));
    let (steps, mibs) = (kills + upgrades, 200);
    for step in 0..steps {
        let (file, dir) = (file.clone(), other.path.join("run"));
        let write = std::thread::spawn(move || {
            (step * mibs / steps..(step + 1) * mibs / steps)
                .try_for_each(|n| file.write_all_at(&[n as u8; MIB], (n * MIB) as u64))
        });
        if step % (steps / upgrades) == 1 {
            upgrade(&saver);
        } else {
            std::thread::sleep(Duration::from_millis(step as u64 * 37 % 100));
            saver.kill_server();
        }
        wait_for("a successor", TIMEOUT, || Ok(saver.stats().is_ok_and(|s| s["takeovers"] == step + 1)))
            .expect("takeover");
        within(TIMEOUT, move || write.join().expect("the writer")).expect("write");
        saver.wait_until_stable().expect("a successor");
        // Another rank saves into the same folder.
        within(TIMEOUT, move || {
            fs::write(dir.join("config"), "again").expect("write");
            assert_eq!(names(&dir), ["config"], "step {step}");
        });
        assert!(store(&source).get("b", "run/model").is_none(), "the file was published in step {step}");
    }
    within(TIMEOUT, move || file.write_all_at(b"header", 0).and_then(|()| file.sync_all())).expect("fsync");
    let stored = store(&source).get("b", "run/model").expect("the object");
    assert!(stored.starts_with(b"header") && stored[6..] == content(mibs)[6..]);
    let stats = store(&source).stats();
    assert_eq!(stats.of("copy"), 0, "{stats:?}");
    [saver, other].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
}

#[test]
fn an_upgrade_does_not_wait_for_the_cleanup_after_other_mounts() {
    let source = Source::new("s3");
    let mount = writer(&source, &[]);
    store(&source).put("b", ".efc/uploads-of-another-mount", "");
    hold(&source, "head", ".efc/uploads-");
    upgrade(&mount);
    wait_for("the cleanup", TIMEOUT, || Ok(store(&source).stats().faults > 0)).expect("a request");
    store(&source).clear_faults();
    mount.unmount().expect("unmount");
}

#[test]
fn a_reader_fetches_attributes_only_when_it_needs_one() {
    let source = Source::new("s3");
    let writer = writer(&source, &[]);
    let dir = writer.path.join("run");
    within(TIMEOUT, move || {
        (0..40).try_for_each(|n| fs::write(dir.join(n.to_string()), "x"))?;
        fs::set_permissions(dir.join("7"), PermissionsExt::from_mode(0o600))
    })
    .expect("write");
    writer.unmount().expect("unmount");
    let reader = source.mount(&["ro"]);
    store(&source).reset_stats();
    let [listed, dir] = [(); 2].map(|()| reader.path.join("run"));
    let all = within(TIMEOUT, move || names(&listed));
    assert!(store(&source).stats().of("head") < 10, "{:?}", store(&source).stats());
    let is_private = move |name: &String| fs::metadata(dir.join(name)).expect("stat").mode() & 0o777 == 0o600;
    assert_eq!(within(TIMEOUT, move || Vec::from_iter(all.into_iter().filter(is_private))), ["7"]);
    assert!(store(&source).stats().of("list") <= 4, "{:?}", store(&source).stats());
    reader.unmount().expect("unmount");
}

#[test]
fn with_writeback_only_a_large_file_is_copied_at_the_store() {
    let source = Source::new("s3");
    store(&source).put("b", "run/large", content(2));
    let mount = writer(&source, &["writeback"]);
    for (name, copies) in [("config", 0), ("large", 1)] {
        let (from, to) = (mount.path.join("run").join(name), mount.path.join("run/copy"));
        within(TIMEOUT, move || fs::copy(from, &to).and_then(|_| File::open(to)?.sync_all())).expect("copy");
        assert_eq!(store(&source).get("b", "run/copy"), store(&source).get("b", format!("run/{name}")));
        assert_eq!(store(&source).stats().of("copy").min(1), copies, "{name}");
    }
    mount.unmount().expect("unmount");
}
