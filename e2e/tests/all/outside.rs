//! Tests an NFS export that other machines change without EFC, and whose server goes down.

use efc_e2e::{Source, program, run, run_in, sized, tool, wait_for, within};
use efc_testkit::{assert_in_time, scratch};
use std::fs;
use std::io::Write;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const NAMES: [&str; 5] = ["same", "longer", "gone", "replaced", "new"];

fn contents(dir: &Path) -> [Option<String>; 5] {
    NAMES.map(|name| fs::read_to_string(dir.join(name)).ok())
}

fn names(dir: &Path) -> Vec<std::ffi::OsString> {
    let mut names: Vec<_> = fs::read_dir(dir).expect("list").map(|e| e.expect("entry").file_name()).collect();
    names.sort();
    names
}

/// Fills a directory, lets the mounts cache it, and changes it in every way. `check` then gets the
/// directory at the origin and in each mount.
fn change_outside(kind: &str, mounts: &[&[&str]], check: fn(&Path, &Path)) {
    let source = Source::new(kind);
    let mounts: Vec<_> = mounts.iter().map(|options| source.mount(options)).collect();
    let (there, dirs) = (source.dir.path().join("d"), Vec::from_iter(mounts.iter().map(|m| m.path.join("d"))));
    // A mount of the export stands in for another machine, because Ganesha caches what it exports.
    let writer = source.mount(&["rw", "consistency=ttl=0"]);
    let outside = writer.path.join("d");
    within(TIMEOUT, move || {
        fs::create_dir(&outside).expect("mkdir");
        NAMES[..4].iter().for_each(|name| fs::write(outside.join(name), "old").expect("write"));
        for dir in &dirs {
            assert_eq!((names(dir), contents(dir)), (names(&there), contents(&there)));
        }
        let open = |name| fs::File::options().write(true).append(name == "longer").open(outside.join(name));
        for name in ["same", "longer"] {
            open(name).and_then(|mut file| file.write_all(b"NEW")).expect("write");
        }
        fs::remove_file(outside.join("gone")).expect("remove");
        for name in ["new", "temporary"] {
            fs::write(outside.join(name), "NEW").expect("write");
        }
        fs::rename(outside.join("temporary"), outside.join("replaced")).expect("rename");
        dirs.iter().for_each(|dir| check(&there, dir));
    });
    mounts.into_iter().chain([writer]).for_each(|mount| mount.finish(&[]).expect("unmount"));
}

#[test]
fn files_that_have_just_changed_are_revalidated_soon() {
    let [rw, ro, strict] = ["rw", "ro", "consistency=strict"].map(|mode| [mode, "acregmin=2", "acregmax=600"]);
    change_outside("nfs", &[&rw, &ro, &strict], |there, here| {
        let begun = Instant::now();
        let is_current = || Ok((names(here), contents(here)) == (names(there), contents(there)));
        wait_for("the changes", TIMEOUT, is_current).expect("seen");
        assert_in_time("revalidation", begun.elapsed(), Duration::from_secs(40));
    });
}

#[test]
fn with_close_to_open_every_open_sees_the_last_close() {
    for kind in ["nfs", "file"] {
        change_outside(kind, &[&["rw", "consistency=cto"], &["consistency=cto=600"]], |there, here| {
            assert_eq!(contents(here), contents(there));
        });
    }
}

#[test]
fn a_new_mount_shows_the_same_inode_numbers_so_git_reads_nothing() {
    let source = Source::new("nfs");
    let first = source.mount(&["rw"]);
    let repository = first.path.clone();
    within(TIMEOUT, move || {
        // Git reads files that are as new as its index, whatever their attributes say.
        let script = "for i in $(seq 40); do echo $i > f$i; done; touch -d yesterday f*; git init -q; git add .";
        run_in(&repository, "sh", &["-ec", script]);
    });
    first.finish(&[]).expect("unmount");
    let second = source.mount(&["rw"]);
    let (repository, export) = (second.path.clone(), source.dir.path().to_owned());
    within(TIMEOUT, move || {
        for entry in fs::read_dir(&repository).expect("list").map(|entry| entry.expect("entry")) {
            let real = fs::metadata(export.join(entry.file_name())).expect("stat").ino();
            assert_eq!((entry.ino(), entry.metadata().expect("stat").ino()), (real, real));
        }
        run_in(&repository, "git", &["status"]);
    });
    let reads = second.fuse_requests().expect("stats").0.get("read").copied().unwrap_or(0);
    assert!((1..20).contains(&reads), "{reads} reads for 40 unchanged files");
    second.finish(&[]).expect("unmount");
}

#[test]
fn many_lookups_lead_to_a_listing_but_few_do_not() {
    let source = Source::new("nfs");
    for (dir, files) in [("dense", 200), ("sparse", 3000)] {
        fs::create_dir(source.dir.path().join(dir)).expect("mkdir");
        (0..files).for_each(|n| fs::write(source.dir.path().join(format!("{dir}/{n}")), "").expect("write"));
    }
    let (mount, other) = (source.mount(&["rw"]), source.mount(&["rw", "consistency=ttl=0"]));
    let count = |name: &str| mount.stats().expect("stats")["origin_requests"][name].as_u64().unwrap_or(0);
    let stat = |dir: &str, files: usize| {
        let (dir, before) = (mount.path.join(dir), [count("lookup"), count("readdir")]);
        within(TIMEOUT, move || (0..files).for_each(|n| assert!(dir.join(n.to_string()).exists())));
        [count("lookup") - before[0], count("readdir") - before[1]]
    };
    let [lookups, pages] = stat("dense", 200);
    assert!(lookups <= 5 && pages <= 4, "{lookups} lookups and {pages} pages for 200 files");
    let [lookups, pages] = stat("sparse", 10);
    assert!(lookups >= 10 && pages <= 8, "{lookups} lookups and {pages} pages for 10 of 3,000 files");
    let (here, there) = (mount.path.join("dense/late"), other.path.join("dense/late"));
    within(TIMEOUT, move || {
        fs::write(there, "").expect("write");
        assert!(here.exists(), "a listing that no program has asked for hides a new file");
    });
    [mount, other].into_iter().for_each(|mount| mount.finish(&[]).expect("unmount"));
}

/// The outage outlasts the limit of a worker, and of any other origin.
#[test]
fn a_hard_mount_waits_for_its_server_and_a_soft_one_does_not() {
    let mut source = Source::new("nfs4");
    fs::write(source.dir.path().join("old"), "old").expect("write");
    let (hard, soft) = (source.mount(&["rw", "read_timeout=20s"]), source.mount(&["soft", "timeo=10", "retrans=1"]));
    let (old, new, absent) = (hard.path.join("old"), hard.path.join("new"), soft.path.join("absent"));
    let old = within(TIMEOUT, || fs::File::open(old)).expect("open");
    let removed = hard.path.join("removed");
    let mut removed = within(TIMEOUT, move || {
        let file = fs::File::create_new(&removed).expect("create");
        fs::remove_file(removed).map(|()| file).expect("remove")
    });
    // This mount looks at the other's removed files at once, and must not take it for dead later.
    let watcher = source.mount(&["rw"]);
    let server = source.nfs.as_mut().expect("a server");
    server.kill();
    let reader = std::thread::spawn(|| std::io::read_to_string(old));
    let writer = std::thread::spawn(|| fs::write(new, "new"));
    let failed = within(TIMEOUT, || fs::metadata(absent)).expect_err("no server");
    assert_eq!(failed.raw_os_error(), Some(libc::EIO));
    std::thread::sleep(Duration::from_secs(sized(400, 65)));
    assert!(!reader.is_finished() && !writer.is_finished());
    server.restart().expect("restart");
    assert_eq!(within(TIMEOUT, || reader.join()).expect("reader").expect("read"), "old");
    within(TIMEOUT, || writer.join()).expect("writer").expect("write");
    assert_eq!(fs::read(source.dir.path().join("new")).expect("read"), b"new");
    let seen = watcher.path.join("new");
    assert_eq!(within(TIMEOUT, || fs::read(seen)).expect("read"), b"new");
    within(TIMEOUT, move || removed.write_all(b"alive").and_then(|()| removed.sync_all())).expect("a removed file");
    [hard, soft, watcher].into_iter().for_each(|mount| mount.unmount().expect("unmount"));
}

/// Ganesha is only one reading of the protocol, and most servers run Linux's own.
#[test]
fn the_nfs_server_and_client_of_linux_6_1_agree_with_efc() {
    let (work, kernel) = (scratch("guest").expect("scratch"), tool("fsx").with_file_name("../kernel"));
    run(Command::new("strip").arg("-o").arg(work.path().join("efc")).arg(program("efc").expect("efc")));
    fs::write(work.path().join("test.sh"), include_str!("kernel_nfs.sh")).expect("write");
    let mut vm = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/vm.sh"));
    vm.env("VM_SECONDS", "1780").env("VM_ICOUNT", "1");
    run(vm.arg(&kernel).arg(work.path()).args(["bash", "test.sh"]).arg(&kernel));
}
