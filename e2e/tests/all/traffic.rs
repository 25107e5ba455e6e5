//! Counts what the write patterns of training frameworks cost a bucket.

use efc_e2e::{Cluster, Mount, Source, WorkerSpec, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use efc_testkit::{Minio, Weed};
use rustix::mount::{MountFlags, UnmountFlags};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Barrier};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Any change gives an object of this age another time.
const SETTLED: Duration = Duration::from_millis(2100);
const MIB: usize = 1 << 20;
/// More than all the replies without file data in one test.
const REPLY_BYTES: u64 = 64 << 10;

fn store(source: &Source) -> &OssServer {
    source.s3.as_ref().expect("a bucket")
}

/// Returns bytes in which a misplaced part would show.
fn content(bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    for (number, page) in data.chunks_mut(4096).enumerate() {
        page.fill((number % 251) as u8 + 1);
    }
    data
}

/// Runs `work` with the path of a mount, and fails the test if it fails or hangs.
fn on<T: Send + 'static>(mount: &Mount, work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static) -> T {
    let top = mount.path.clone();
    within(TIMEOUT, move || work(&top)).expect("work on the mount")
}

fn append(path: &Path, data: &[u8]) -> std::io::Result<()> {
    let mut file = File::options().append(true).create(true).open(path)?;
    file.write_all(data)?;
    Ok(nix::unistd::close(file)?)
}

/// Waits until the workers have been given `bytes` in all.
fn await_offers(source: &Source, bytes: usize) {
    let offered = || Ok(source.cluster.metric("efc_cache_moved_bytes_total", "uploaded")? >= bytes as f64);
    wait_for("the offers", TIMEOUT, offered).expect("offers");
}

#[test]
fn an_append_downloads_nothing_of_a_log_of_any_size() {
    for bytes in [100, 3 * MIB, 21 * MIB] {
        let source = Source::new("s3");
        let mount = source.mount(&["rw"]);
        on(&mount, move |top| {
            append(&top.join("log"), &content(bytes))?;
            for _ in 0..3 {
                append(&top.join("log"), b"line")?;
            }
            Ok(())
        });
        let cost = store(&source).stats();
        assert_eq!(cost.of("get"), 0, "{bytes} bytes: {cost:?}");
        assert!(store(&source).get("b", "log").expect("log") == [&content(bytes)[..], b"linelineline"].concat());
        mount.unmount().expect("unmount");
    }
}

#[test]
fn the_holes_of_a_new_file_never_come_back_from_the_store() {
    const BYTES: usize = 40 * MIB;
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    let read = on(&mount, |top| {
        let path = top.join("tokens");
        File::create(&path)?.set_len(BYTES as u64)?;
        // Each commit has other holes, and some of its parts mix holes with new bytes.
        for offset in [5, 20 * MIB as u64] {
            File::options().write(true).open(&path)?.write_all_at(b"x", offset)?;
        }
        fs::read(path)
    });
    let mut expected = vec![0; BYTES];
    expected[5] = b'x';
    expected[20 * MIB] = b'x';
    assert!(read == expected && store(&source).get("b", "tokens").expect("stored") == expected);
    let cost = store(&source).stats();
    assert!(cost.bytes_out < REPLY_BYTES, "{cost:?}");
    mount.unmount().expect("unmount");
}

#[test]
fn a_checkpoint_stays_cached_whenever_and_wherever_it_is_renamed() {
    // A worker on another host takes only the bytes that it can check against an ETag.
    for (is_remote, bytes) in [(false, 17 * MIB + 5), (true, 5 * MIB), (true, 65 * MIB)] {
        let worker = WorkerSpec { memory: "400MiB".into(), remote: is_remote, ..WorkerSpec::default() };
        let source = Source { cluster: Cluster::start(1, &[worker]).expect("cluster"), ..Source::new("s3") };
        let saver = source.mount(&["rw"]);
        let other = source.mount(&["rw"]);
        on(&saver, move |top| {
            fs::create_dir(top.join("1.tmp"))?;
            fs::write(top.join("1.tmp/part"), content(bytes))?;
            fs::rename(top.join("1.tmp/part"), top.join("1.tmp/weights"))?;
            fs::rename(top.join("1.tmp"), top.join("1"))
        });
        await_offers(&source, bytes);
        assert!(on(&other, |top| fs::read(top.join("1/weights"))) == content(bytes));
        // This mount has to take the data from the workers.
        on(&other, |top| fs::rename(top.join("1"), top.join("best")));
        await_offers(&source, 2 * bytes);
        let reader = source.mount(&["ro"]);
        assert!(on(&reader, |top| fs::read(top.join("best/weights"))) == content(bytes));
        assert_eq!(store(&source).stats().range_gets, 0, "{bytes} bytes");
        for mount in [saver, other, reader] {
            mount.unmount().expect("unmount");
        }
    }
}

#[test]
fn a_checkpoint_that_nobody_has_read_stays_cached_when_it_is_renamed_later() {
    const BYTES: usize = 17 * MIB;
    for (from, to, renamed) in [("1.tmp", "1", "1/weights"), ("1.tmp/weights", "best", "best")] {
        let source = Source::new("s3");
        let saver = source.mount(&["rw"]);
        on(&saver, |top| fs::create_dir(top.join("1.tmp")));
        on(&saver, |top| fs::write(top.join("1.tmp/weights"), content(BYTES)));
        saver.unmount().expect("unmount");
        await_offers(&source, BYTES);
        let mount = source.mount(&["rw"]);
        on(&mount, move |top| fs::rename(top.join(from), top.join(to)));
        await_offers(&source, 2 * BYTES);
        assert!(on(&mount, move |top| fs::read(top.join(renamed))) == content(BYTES));
        assert_eq!(store(&source).stats().range_gets, 0, "{from}");
        mount.unmount().expect("unmount");
    }
}

#[test]
fn an_unmount_right_after_a_save_still_fills_the_cache() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    on(&mount, |top| fs::write(top.join("weights"), content(2 * MIB)));
    mount.unmount().expect("unmount");
    await_offers(&source, 2 * MIB);
}

#[test]
fn a_listing_confirms_cached_attributes_until_they_change() {
    const FILES: u64 = 20;
    let source = Source::new("s3");
    for number in 0..FILES {
        store(&source).put("b", format!("d/{number}"), "data");
    }
    std::thread::sleep(SETTLED);
    let [reader, other] = [source.mount(&["rw"]), source.mount(&["rw"])];
    let modes = |top: &Path| -> std::io::Result<Vec<u32>> {
        fs::read_dir(top.join("d"))?.count();
        (0..FILES).map(|number| Ok(fs::metadata(top.join(format!("d/{number}")))?.mode() & 0o777)).collect()
    };
    let mut expected = on(&reader, modes);
    // This recalls the reader's lease, as a minute without reads would end it.
    on(&other, |top| {
        fs::set_permissions(top.join("d/3"), fs::Permissions::from_mode(0o600))?;
        fs::create_dir(top.join("d/new"))
    });
    expected[3] = 0o600;
    store(&source).reset_stats();
    assert_eq!(on(&reader, modes), expected);
    let cost = store(&source).stats();
    assert!(cost.of("head") < FILES / 2, "{cost:?}");
    for mount in [reader, other] {
        mount.unmount().expect("unmount");
    }
}

#[test]
fn a_file_whose_attributes_come_too_late_is_not_fetched_ahead_again() {
    const FILES: u64 = 8;
    let source = Source::new("s3");
    for number in 0..FILES {
        store(&source).put("b", format!("d/{number}"), "data");
    }
    let mount = source.mount(&["rw"]);
    let mut names: Vec<_> =
        on(&mount, |top| fs::read_dir(top.join("d"))?.map(|entry| Ok(entry?.file_name())).collect());
    let first = names.remove(0);
    for name in &names {
        let slow = Fault::on("head", Action::Latency { ms: 3000 });
        store(&source).fault(slow.keys(&format!("d/{}", name.display())).times(1));
    }
    on(&mount, move |top| fs::metadata(top.join("d").join(first)));
    assert_eq!(store(&source).stats().faults, FILES - 1);
    store(&source).reset_stats();
    on(&mount, move |top| fs::metadata(top.join("d").join(&names[0])));
    assert_eq!(store(&source).stats().of("head"), 1);
    mount.unmount().expect("unmount");
}

/// Mounts take an unchanged time in a listing for unchanged attributes.
#[test]
fn a_chmod_reaches_another_mount_on_minio_and_seaweedfs() -> anyhow::Result<()> {
    let minio = Minio::start()?;
    let weed = Weed::start()?;
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    weed.target().create_bucket("bucket")?;
    for target in [minio.target(), weed.target()] {
        let options = ["rw", &cluster.option(), &format!("endpoint={}", target.endpoint)];
        let reader = Mount::start("s3://bucket", &options, &target.env())?;
        let owner = Mount::start("s3://bucket", &options, &target.env())?;
        on(&owner, |top| fs::write(top.join("file"), "data"));
        std::thread::sleep(SETTLED);
        // The reader learns the store's time from this reply.
        on(&reader, |top| fs::create_dir(top.join("d")));
        let mode = |top: &Path| fs::read_dir(top).map(Iterator::count).and_then(|_| fs::metadata(top.join("file")));
        assert_ne!(on(&reader, mode).mode() & 0o777, 0o600);
        on(&owner, |top| fs::set_permissions(top.join("file"), fs::Permissions::from_mode(0o600)));
        assert_eq!(on(&reader, mode).mode() & 0o777, 0o600, "{}", target.endpoint);
        reader.unmount()?;
        owner.unmount()?;
    }
    Ok(())
}

/// A file system of 20 MiB.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new() -> SmallDisk {
        let dir = efc_testkit::scratch("staging").expect("scratch");
        rustix::mount::mount("tmpfs", dir.path(), "tmpfs", MountFlags::empty(), c"size=20M,mode=700").expect("mount");
        SmallDisk(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        _ = rustix::mount::unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

#[test]
fn files_that_wait_for_the_cache_leave_a_small_staging_disk_to_the_save() {
    let disk = SmallDisk::new();
    let source = Source::new("s3");
    for shard in 0..8 {
        store(&source).put("b", shard.to_string(), content(MIB));
    }
    let mount = source.mount(&["rw", &format!("staging={}", disk.0.path().display())]);
    for shard in 0..8 {
        on(&mount, move |top| fs::write(top.join(shard.to_string()), content(6 * MIB)));
    }
    for shard in 0..8 {
        assert!(store(&source).get("b", shard.to_string()).expect("stored") == content(6 * MIB), "shard {shard}");
    }
    mount.finish(&["staging"]).expect("unmount");
}

#[test]
fn a_record_in_a_reopened_log_costs_one_request() {
    let source = Source::new("s3");
    let mounts = [source.mount(&["rw"]), source.mount(&["rw"])];
    on(&mounts[0], |top| append(&top.join("log"), b"a"));
    store(&source).reset_stats();
    on(&mounts[0], |top| {
        for _ in 0..10 {
            append(&top.join("log"), b"a")?;
        }
        Ok(())
    });
    let cost = store(&source).stats();
    assert_eq!((cost.of("put"), cost.total()), (10, 10), "{cost:?}");

    for (mount, record) in mounts.iter().zip([b"a", b"b"]).cycle().take(4) {
        on(mount, move |top| append(&top.join("log"), record));
    }
    assert_eq!(store(&source).get("b", "log").expect("log"), "aaaaaaaaaaaabab");
    for mount in mounts {
        mount.unmount().expect("unmount");
    }
}

#[test]
fn a_log_goes_on_in_what_a_collector_has_left_and_overwrites_no_other_programs_object() {
    for options in ["rw", "rw,writeback", "rw,consistency=ttl=60"] {
        let source = Source::new("s3");
        let mount = source.mount(&[options]);
        let mut open = on(&mount, |top| File::options().create(true).append(true).open(top.join("open")));
        for (left, record) in [(None, "first"), (None, "second"), (Some(""), "third"), (Some("x"), "4")] {
            for key in ["open", "reopened"] {
                match left {
                    Some(left) => store(&source).put("b", key, left),
                    None => drop(store(&source).remove("b", key)),
                }
            }
            open = on(&mount, move |top| {
                append(&top.join("reopened"), record.as_bytes())?;
                open.write_all(record.as_bytes())?;
                open.sync_all()?;
                File::open(top)?.sync_all().map(|()| open)
            });
            let expected = format!("{}{record}", left.unwrap_or_default());
            for key in ["open", "reopened"] {
                assert_eq!(store(&source).get("b", key).expect("a log"), expected, "{options}: {key}");
            }
        }
        within(TIMEOUT, move || drop(open));
        mount.unmount().expect("unmount");
        assert_eq!(store(&source).keys("b").len(), 2, "{options}");
    }

    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    on(&mount, |top| append(&top.join("log"), b"a"));
    store(&source).put("b", "log", "theirs");
    let refused = on(&mount, |top| Ok(append(&top.join("log"), b"c").expect_err("a conflict")));
    assert_eq!(refused.raw_os_error(), Some(libc::ESTALE));
    on(&mount, |top| append(&top.join("log"), b"d"));
    assert_eq!(store(&source).get("b", "log").expect("log"), "theirsd");
    let listed = efc_e2e::run(
        Command::new(efc_e2e::program("efc").expect("built")).args(["conflicts", "--json"]).arg(&mount.path),
    );
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).expect("JSON");
    let [conflict] = &listed["conflicts"].as_array().expect("a list")[..] else { panic!("{listed}") };
    assert_eq!(conflict["original"].as_str(), mount.path.join("log").to_str());
    assert_eq!(conflict["bytes"], 2);
    mount.unmount().expect("unmount");
}

#[test]
fn a_collected_log_stays_away_on_a_store_that_overlooks_its_removal() {
    let source = Source::new("s3");
    store(&source).set("b", efc_testkit::BucketQuirk::OverlooksRemoval);
    let mount = source.mount(&["rw"]);
    on(&mount, |top| append(&top.join("log"), b"one").and_then(|()| append(&top.join("log"), b" two")));
    assert_eq!(store(&source).get("b", "log").expect("a log"), "one two");
    store(&source).remove("b", "log");
    // The HEAD that goes alongside the upload must arrive first.
    store(&source).fault(Fault::on("put", Action::Latency { ms: 500 }).keys("log").times(1));
    for (line, whole) in [("three", "three"), (" four", "three four")] {
        on(&mount, move |top| append(&top.join("log"), line.as_bytes()));
        assert_eq!(store(&source).get("b", "log").expect("a log"), whole);
    }
    mount.unmount().expect("unmount");
}

#[test]
fn exactly_one_of_two_nodes_commits_a_version_by_link() {
    for (options, bytes) in [("rw", 9), ("rw,writeback", 9), ("rw,consistency=ttl=60", 9), ("rw", 17 * MIB)] {
        let source = Source::new("s3");
        let mounts = [source.mount(&[options]), source.mount(&[options])];
        for version in 0..3 {
            let both_ready = Arc::new(Barrier::new(2));
            let commit = |node: u8| {
                let both_ready = both_ready.clone();
                on(&mounts[usize::from(node)], move |top| {
                    let temporary = top.join(format!("{version}#{node}"));
                    fs::write(&temporary, vec![node; bytes])?;
                    both_ready.wait();
                    let linked = fs::hard_link(&temporary, top.join(version.to_string()));
                    fs::remove_file(temporary)?;
                    Ok(linked.err().and_then(|e| e.raw_os_error()))
                })
            };
            let errors = std::thread::scope(|scope| {
                [0, 1].map(|node| scope.spawn(move || commit(node))).map(|thread| thread.join().expect("commit"))
            });
            let winner = errors.iter().position(Option::is_none).expect("a winner");
            assert_eq!(errors[1 - winner], Some(libc::EEXIST), "{options}");
            assert!(store(&source).get("b", version.to_string()).expect("stored") == vec![winner as u8; bytes]);
        }
        for mount in mounts {
            mount.unmount().expect("unmount");
        }
        assert_eq!(store(&source).keys("b"), [b"0", b"1", b"2"], "{options}");
        assert_eq!(store(&source).open_uploads("b"), 0);
    }
}

#[test]
fn a_link_is_a_separate_file_with_the_same_content_and_attributes() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    on(&mount, |top| {
        fs::create_dir(top.join("d"))?;
        let mut open = File::create(top.join("first"))?;
        open.write_all(b"early")?;
        open.set_permissions(fs::Permissions::from_mode(0o600))?;
        fs::hard_link(top.join("first"), top.join("d/second"))?;
        let first = open.metadata()?;
        let second = fs::metadata(top.join("d/second"))?;
        assert_eq!((second.mode(), second.modified()?), (first.mode(), first.modified()?));
        assert_eq!((first.nlink(), second.nlink()), (1, 1));
        assert_ne!(first.ino(), second.ino());
        assert_eq!(open.write_all(b" and late").expect_err("a refusal").raw_os_error(), Some(libc::EPERM));
        drop(open);
        std::os::unix::fs::symlink("first", top.join("symbolic"))?;
        fs::hard_link(top.join("symbolic"), top.join("symbolic too"))
    });
    let reader = source.mount(&["ro"]);
    assert_eq!(on(&reader, |top| fs::read(top.join("d/second"))), b"early");
    assert_eq!(on(&reader, |top| fs::metadata(top.join("d/second"))).mode() & 0o777, 0o600);
    assert_eq!(on(&reader, |top| fs::read(top.join("symbolic too"))), b"early");
    for mount in [mount, reader] {
        mount.unmount().expect("unmount");
    }
}

#[test]
fn no_mount_writes_a_linked_file_until_its_other_name_is_gone() {
    for options in ["rw", "rw,writeback"] {
        let source = Source::new("s3");
        let mounts = [source.mount(&[options]), source.mount(&[options])];
        let are_refused = |names: [&'static str; 2]| {
            for mount in &mounts {
                let errors = on(mount, move |top| Ok(names.map(|name| append(&top.join(name), b"2").err())));
                assert_eq!(errors.map(|e| e?.raw_os_error()), [Some(libc::EPERM); 2], "{options}: {names:?}");
            }
        };
        on(&mounts[0], |top| {
            fs::write(top.join("a"), "1")?;
            fs::hard_link(top.join("a"), top.join("b"))?;
            File::open(top.join("b"))?.set_modified(std::time::UNIX_EPOCH)
        });
        are_refused(["a", "b"]);
        on(&mounts[1], |top| fs::rename(top.join("a"), top.join("c")));
        are_refused(["b", "c"]);
        on(&mounts[0], |top| fs::remove_file(top.join("c")));
        on(&mounts[1], |top| append(&top.join("b"), b"2"));
        mounts.into_iter().try_for_each(Mount::unmount).expect("unmount");
        assert_eq!(store(&source).get("b", "b").expect("stored"), "12", "{options}");
    }
}

#[test]
fn an_upload_outlasts_a_deletion_of_its_key_and_has_the_time_of_its_last_write() {
    let source = Source::new("s3");
    store(&source).set("b", efc_testkit::BucketQuirk::DatedByStart);
    let mount = source.mount(&["rw"]);
    let overtaken = upload_draft(&source, &mount);
    store(&source).remove("b", "temporary");
    within(TIMEOUT, move || nix::unistd::close(overtaken)).expect("close");
    assert!(store(&source).get("b", "temporary").expect("stored") == content(40 * MIB));

    let mut slow = upload_draft(&source, &mount);
    std::thread::sleep(Duration::from_secs(5));
    let last_write = std::time::SystemTime::now();
    within(TIMEOUT, move || slow.write_all(b"end").map(|()| nix::unistd::close(slow))).expect("write").expect("close");
    let reader = source.mount(&["ro"]);
    let modified = on(&reader, |top| fs::metadata(top.join("temporary"))?.modified());
    assert!(modified + Duration::from_secs(1) >= last_write);
    [mount, reader].into_iter().try_for_each(Mount::unmount).expect("unmount");
}

#[test]
fn nobody_links_a_file_that_another_process_is_writing() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    let linked = on(&mount, |top| {
        let mut draft = File::create(top.join("model"))?;
        draft.write_all(&content(2 * MIB))?;
        let linked = Command::new("ln").args(["model", "backup"]).current_dir(top).output()?;
        draft.write_all(b"end")?;
        Ok(linked)
    });
    assert!(String::from_utf8_lossy(&linked.stderr).contains("not permitted"), "{linked:?}");
    mount.unmount().expect("unmount");
    assert_eq!(store(&source).keys("b"), [b"model"]);
    assert_eq!(store(&source).get("b", "model").expect("stored").len(), 2 * MIB + 3);
}

#[test]
fn a_link_leaves_another_mounts_draft_alone() {
    let source = Source::new("s3");
    let [saver, other] = [source.mount(&["rw"]), source.mount(&["rw"])];
    let draft = on(&saver, |top| {
        fs::write(top.join("model"), content(2 * MIB))?;
        let mut draft = File::create(top.join("model"))?;
        draft.write_all(b"half")?;
        Ok(draft)
    });
    on(&other, |top| fs::hard_link(top.join("model"), top.join("backup")));
    for name in ["model", "backup"] {
        assert!(store(&source).get("b", name).expect("stored") == content(2 * MIB), "{name}");
    }
    within(TIMEOUT, move || drop(draft));
    for mount in [saver, other] {
        mount.unmount().expect("unmount");
    }
}

#[test]
fn git_clones_a_repository_within_a_bucket() {
    const SCRIPT: &str = "git init -q --template= first; cd first; echo text >file; git add file; \
        git -c user.name=a -c user.email=a@example.org commit -qm a; cd ..; git clone -q --template= first second";
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    let output = on(&mount, |top| Command::new("sh").args(["-ec", SCRIPT]).current_dir(top).output());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(store(&source).get("b", "second/file").expect("stored"), "text\n");
    mount.unmount().expect("unmount");
}

/// Writes 40 MiB to the draft `temporary`, and waits until the store has its five parts.
fn upload_draft(source: &Source, mount: &Mount) -> File {
    let file = on(mount, |top| {
        let mut file = File::create(top.join("temporary"))?;
        file.write_all(&content(40 * MIB))?;
        Ok(file)
    });
    wait_for("the parts", TIMEOUT, || Ok(store(source).open_parts("b") == 5)).expect("parts");
    file
}

#[test]
fn a_draft_that_is_renamed_is_uploaded_once_and_stays_a_draft() {
    for options in ["rw", "rw,writeback"] {
        let source = Source::new("s3");
        store(&source).put("b", "model", "former");
        let mount = source.mount(&[options]);
        let file = upload_draft(&source, &mount);
        let mut file = on(&mount, move |top| {
            // The store now lacks a part in the middle.
            file.write_all_at(b"changed", 9 * MIB as u64)?;
            fs::rename(top.join("temporary"), top.join("model"))?;
            Ok(file)
        });
        assert_eq!(store(&source).get("b", "model").expect("former"), "former");
        assert!(store(&source).get("b", "temporary").is_none());
        on(&mount, move |_| {
            file.write_all(b"end")?;
            file.sync_all()
        });
        mount.unmount().expect("unmount");
        let mut expected = [&content(40 * MIB)[..], b"end"].concat();
        expected[9 * MIB..][..7].copy_from_slice(b"changed");
        assert!(store(&source).get("b", "model").expect("model") == expected);
        let cost = store(&source).stats();
        assert!(cost.bytes_in < 48 * MIB as u64 + REPLY_BYTES, "{cost:?}");
        assert_eq!(store(&source).open_uploads("b"), 0);
    }
}

#[test]
fn a_renamed_draft_survives_a_refusal_or_a_crash_at_each_step() {
    let refusal = Action::Status { status: 403, code: "AccessDenied".into() };
    let steps = [("complete", "temporary"), ("initiate", "model"), ("part_copy", "model"), ("delete", "temporary")];
    for (operation, key) in steps {
        for crashes in [false, true] {
            let source = Source::new("s3");
            let mount = source.mount(&["rw"]);
            let file = upload_draft(&source, &mount);
            let action = if crashes { Action::Latency { ms: 500 } } else { refusal.clone() };
            store(&source).fault(Fault::on(operation, action).keys(key).times(1));
            let top = mount.path.clone();
            let rename = move || fs::rename(top.join("temporary"), top.join("model"));
            let renaming = std::thread::spawn(rename.clone());
            wait_for(operation, TIMEOUT, || Ok(store(&source).stats().faults > 0)).expect("the fault");
            if crashes {
                mount.kill_server();
            }
            let renamed = within(TIMEOUT, move || renaming.join().expect("rename"));
            assert_eq!(renamed.is_err(), operation == "delete" && !crashes, "{operation}: {renamed:?}");
            if renamed.is_err() {
                within(TIMEOUT, rename).expect("the second rename");
            }
            assert!(store(&source).get("b", "model").is_none(), "{operation} has published the draft");
            within(TIMEOUT, move || nix::unistd::close(file)).expect("close");
            mount.unmount().expect("unmount");
            assert!(store(&source).get("b", "model").expect("model") == content(40 * MIB), "{operation}");
            assert!(!store(&source).keys("b").iter().any(|key| key.starts_with(b"temporary")), "{operation}");
        }
    }
}

#[test]
fn a_small_file_is_renamed_and_read_with_one_copy_and_one_deletion() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    // Only a stall of seconds between the close and the rename adds a request.
    let mut fewest = u64::MAX;
    for _ in 0..3 {
        on(&mount, |top| fs::write(top.join("config.lock"), "ours"));
        store(&source).reset_stats();
        on(&mount, |top| fs::rename(top.join("config.lock"), top.join("config")));
        assert_eq!(on(&mount, |top| fs::read(top.join("config"))), b"ours");
        fewest = fewest.min(store(&source).stats().total());
    }
    assert_eq!(fewest, 2);

    on(&mount, |top| fs::write(top.join("config.lock"), "ours"));
    store(&source).put("b", "config.lock", "theirs");
    on(&mount, |top| fs::rename(top.join("config.lock"), top.join("config")));
    assert_eq!(store(&source).get("b", "config").expect("config"), "theirs");
    mount.unmount().expect("unmount");
}

#[test]
fn a_large_file_that_is_renamed_right_after_its_close_is_copied_once() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    on(&mount, |top| fs::write(top.join("first"), "probes the store"));
    store(&source).reset_stats();
    on(&mount, |top| {
        fs::write(top.join("last.tmp"), content(65 * MIB))?;
        fs::rename(top.join("last.tmp"), top.join("last.pt"))
    });
    let cost = store(&source).stats();
    assert_eq!((cost.of("initiate"), cost.of("part_copy")), (2, 3), "{cost:?}");
    assert!(store(&source).get("b", "last.pt").expect("stored") == content(65 * MIB));
    mount.unmount().expect("unmount");
}

#[test]
fn a_commit_by_link_costs_one_request_and_has_the_latest_content() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw"]);
    let other = source.mount(&["rw"]);
    on(&mount, |top| (0..4).try_for_each(|version| fs::write(top.join(format!("{version}#1")), "ours")));
    // The late RELEASE keeps the file loaded, and a link then asks the store about it.
    let mut fewest = u64::MAX;
    for version in 0..3 {
        store(&source).reset_stats();
        on(&mount, move |top| fs::hard_link(top.join(format!("{version}#1")), top.join(format!("{version}.json"))));
        fewest = fewest.min(store(&source).stats().total());
        on(&mount, move |top| fs::remove_file(top.join(format!("{version}#1"))));
    }
    assert_eq!(fewest, 1);

    on(&other, |top| fs::write(top.join("3#1"), "theirs"));
    on(&mount, |top| fs::hard_link(top.join("3#1"), top.join("last.json")));
    assert_eq!(store(&source).get("b", "last.json").expect("link"), "theirs");
    for mount in [mount, other] {
        mount.unmount().expect("unmount");
    }
}
