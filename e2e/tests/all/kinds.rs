//! Tests names that change their kind, and symbolic links that are switched to new targets.

use efc_e2e::{Source, refresh, within};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(300);
const KINDS: [&str; 3] = ["file", "dir", "link"];

/// Makes a file or link that holds `text`, or an empty directory.
fn make(path: &Path, kind: &str, text: &str) {
    match kind {
        "file" => fs::write(path, text),
        "link" => symlink(text, path),
        _ => fs::create_dir(path),
    }
    .unwrap_or_else(|e| panic!("make {}: {e}", path.display()));
}

/// Returns the kind of an entry and its text, or the number of its entries.
fn describe(path: &Path) -> String {
    let described = fs::symlink_metadata(path).and_then(|found| match (found.is_dir(), found.is_symlink()) {
        (true, _) => Ok(format!("dir {}", fs::read_dir(path)?.count())),
        (_, true) => Ok(format!("link {}", fs::read_link(path)?.display())),
        _ => Ok(format!("file {}", fs::read_to_string(path)?)),
    });
    described.unwrap_or_else(|e| e.to_string())
}

/// Checks that `dir` has exactly these names, each with an entry of its kind that holds `text`.
fn assert_entries(dir: &Path, entries: &[(String, &str)], text: &str) {
    for (name, kind) in entries {
        let expected = format!("{kind} {}", if *kind == "dir" { "0" } else { text });
        assert_eq!(describe(&dir.join(name)), expected, "{name} in {}", dir.display());
    }
    assert_eq!(fs::read_dir(dir).expect("list").count(), entries.len(), "{}", dir.display());
}

/// Gives names of each kind each kind in each way, after all mounts have listed and read them.
fn check_changes_of_kind(kind: &str) {
    let source = Source::new(kind);
    let behind: &[&str] = if kind == "file" { &["rw"] } else { &["rw", "writeback"] };
    let options = [&["rw"][..], behind, &["rw", "consistency=ttl=60"], &["ro", "consistency=strict"]];
    let mounts = options.map(|options| source.mount(options));
    let roots = Vec::from_iter(mounts.iter().map(|mount| mount.path.clone()));
    within(TIMEOUT, move || {
        let pairs = KINDS.iter().flat_map(|old| KINDS.map(|new| (*old, new)));
        let changes =
            Vec::from_iter(pairs.flat_map(|(old, new)| ["made", "moved", "vacated"].map(|how| (old, new, how))));
        let name = |(old, new, how): &(&str, &str, &str)| format!("{old}-{new}-{how}");
        let before = Vec::from_iter(changes.iter().map(|change| (name(change), change.0)));
        let after = Vec::from_iter(changes.iter().map(|change| (name(change), change.1)));
        for (writer, root) in roots[..3].iter().enumerate() {
            let (dirs, aside) = (Vec::from_iter(roots.iter().map(|r| r.join(writer.to_string()))), root.join("aside"));
            let look = |entries, text| {
                for (reader, dir) in dirs.iter().enumerate() {
                    // The third mount takes no leases.
                    if reader != writer && (reader == 2 || writer == 2) {
                        fs::File::open(&dirs[writer]).and_then(|dir| dir.sync_all()).expect("fsync");
                        refresh(&roots[reader]);
                    }
                    assert_entries(dir, entries, text);
                }
            };
            fs::create_dir(&dirs[writer]).expect("mkdir");
            before.iter().for_each(|(name, kind)| make(&dirs[writer].join(name), kind, "old"));
            look(&before, "old");
            assert_entries(&dirs[writer], &before, "old");
            for change @ &(old, new, how) in &changes {
                let path = dirs[writer].join(name(change));
                let remove = |path: &Path| if old == "dir" { fs::remove_dir(path) } else { fs::remove_file(path) };
                if how == "vacated" {
                    fs::rename(&path, &aside).and_then(|()| remove(&aside)).expect("move away");
                } else if how == "made" || (old == "dir") != (new == "dir") {
                    remove(&path).expect("remove");
                }
                make(if how == "moved" { &aside } else { &path }, new, "newer");
                if how == "moved" {
                    fs::rename(&aside, &path).expect("rename");
                }
            }
            assert_entries(&dirs[writer], &after, "newer");
            look(&after, "newer");
        }
    });
    mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

#[test]
fn a_name_in_a_bucket_is_what_it_last_became() {
    check_changes_of_kind("s3");
}

#[test]
fn a_name_on_a_nas_is_what_it_last_became() {
    check_changes_of_kind("nfs");
}

#[test]
fn a_name_in_a_local_directory_is_what_it_last_became() {
    check_changes_of_kind("file");
}

/// With write-back, all removals of a series but the first reach the store later.
#[test]
fn files_take_the_names_of_directories_whose_removal_is_deferred() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw", "writeback"]);
    let root = mount.path.clone();
    within(TIMEOUT, move || {
        let files = Vec::from_iter((0..8).map(|n| (n.to_string(), "file")));
        files.iter().for_each(|(name, _)| make(&root.join(name), "dir", ""));
        refresh(&root);
        files.iter().for_each(|(name, _)| fs::remove_dir(root.join(name)).expect("rmdir"));
        files.iter().for_each(|(name, _)| make(&root.join(name), "file", "new"));
        assert_entries(&root, &files, "new");
        fs::File::open(&root).and_then(|dir| dir.sync_all()).expect("fsync");
        assert_entries(&root, &files, "new");
    });
    mount.finish(&[]).expect("log");
}

/// Every `readlink` must succeed, and find a target that is no older than the last switch.
#[test]
fn a_link_that_is_switched_all_the_time_always_has_its_latest_target() {
    const STEPS: std::ops::Range<u64> = 80..130;
    for kind in ["s3", "nfs", "file"] {
        let source = Source::new(kind);
        let mounts = [&["rw"][..], &["rw"], &["ro", "consistency=strict"]].map(|options| source.mount(options));
        let [last, readers @ ..] = mounts.each_ref().map(|mount| mount.path.join("last"));
        within(TIMEOUT, move || {
            let switched = &AtomicU64::new(STEPS.start);
            let read = |link: &Path| {
                let least = switched.load(SeqCst);
                let step: u64 = fs::read_link(link).expect(kind).to_string_lossy().parse().expect("a step");
                assert!(step >= least, "{kind}: {} leads to {step} after the switch to {least}", link.display());
                step
            };
            make(&last, "link", &STEPS.start.to_string());
            std::thread::scope(|scope| {
                for link in &readers {
                    scope.spawn(move || while read(link) < STEPS.end - 1 {});
                }
                for step in STEPS {
                    make(&last.with_extension("new"), "link", &step.to_string());
                    fs::rename(last.with_extension("new"), &last).expect("rename");
                    switched.store(step, SeqCst);
                }
            });
        });
        mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
    }
}

/// The inode of the first link must not keep the second target, because the first link comes back.
#[test]
fn a_link_that_is_switched_back_has_its_first_target_again() {
    let source = Source::new("s3");
    let mounts = ["rw", "ro", "rw,consistency=ttl=60"].map(|options| source.mount(&Vec::from_iter(options.split(','))));
    let [live, readers @ ..] = mounts.each_ref().map(|mount| mount.path.join("live"));
    within(TIMEOUT, move || {
        let switch = |target| {
            make(&live.with_extension("new"), "link", target);
            fs::rename(live.with_extension("new"), &live).expect("rename");
        };
        for link in &readers {
            let root = link.parent().expect("the mount point");
            switch("blue");
            refresh(root);
            assert!(fs::symlink_metadata(link).expect("lstat").is_symlink());
            switch("yellow");
            assert!(["link blue", "link yellow"].contains(&&*describe(link)), "{}", describe(link));
            switch("blue");
            refresh(root);
            assert_eq!(describe(link), "link blue");
        }
    });
    mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

/// A store would accept both `x` and `x/`, and the directory would hide the file.
#[test]
fn a_mount_with_an_outdated_listing_gives_no_name_to_two_entries() {
    let source = Source::new("s3");
    let mount = source.mount(&["rw", "consistency=ttl=60"]);
    let (root, server) = (mount.path.clone(), source.s3.as_ref().expect("a server"));
    let refused = |name: &'static str, key: &str, change: fn(&Path) -> std::io::Result<()>| {
        let (root, path) = (root.clone(), root.join(name));
        within(TIMEOUT, move || fs::read_dir(root).map(Iterator::count)).expect("list");
        server.put("b", key, "theirs");
        within(TIMEOUT, move || change(&path)).expect_err(name).kind()
    };
    fn move_to(path: &Path, kind: &str) -> std::io::Result<()> {
        make(&path.with_file_name(kind), kind, "ours");
        fs::rename(path.with_file_name(kind), path)
    }
    assert_eq!(refused("a", "a", |path| fs::create_dir(path)), ErrorKind::AlreadyExists);
    assert_eq!(refused("b", "b/x", |path| symlink("target", path)), ErrorKind::AlreadyExists);
    assert_eq!(refused("c", "c/x", |path| move_to(path, "file")), ErrorKind::IsADirectory);
    assert_eq!(refused("d", "d", |path| move_to(path, "dir")), ErrorKind::NotADirectory);
    let seen = within(TIMEOUT, move || ["a", "b", "c", "d"].map(|name| describe(&root.join(name))));
    assert_eq!(seen, ["file theirs", "dir 1", "dir 1", "file theirs"]);
    mount.finish(&[]).expect("log");
}
