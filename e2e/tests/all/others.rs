//! Tests files and directories that are in use on one mount while other clients change them.
//!
//! Open files must keep their content, nested mounts must stay mounted, and stale caches must not
//! bypass permission checks.

use efc_e2e::{Source, wait_for, within};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const FILE_SIZE: usize = 6 << 20;

/// A file system mounted inside an EFC mount. It is unmounted on drop, including after a panic.
struct NestedMount(PathBuf);

impl NestedMount {
    fn mount(at: PathBuf, args: &[&str]) -> NestedMount {
        let done = Command::new("mount").args(args).arg(&at).status().expect("mount");
        assert!(done.success(), "{args:?}");
        NestedMount(at)
    }

    /// Mounts a tmpfs, and then a bind mount and an overlayfs that use directories in the tmpfs.
    fn all(dir: &Path) -> Vec<NestedMount> {
        let scratch = dir.join("scratch");
        let tmpfs = NestedMount::mount(scratch.clone(), &["-t", "tmpfs", "none"]);
        let [lower, upper, work] = ["lower", "upper", "work"].map(|name| {
            fs::create_dir(scratch.join(name)).expect("mkdir");
            scratch.join(name).display().to_string()
        });
        let bound = NestedMount::mount(dir.join("bound"), &["--bind", &lower]);
        let layers = format!("lowerdir={lower},upperdir={upper},workdir={work}");
        let layered = NestedMount::mount(dir.join("layered"), &["-t", "overlay", "none", "-o", &layers]);
        vec![tmpfs, bound, layered]
    }

    fn is_there(&self) -> bool {
        let path = format!(" {} ", self.0.display());
        fs::read_to_string("/proc/self/mountinfo").expect("mountinfo").contains(&path)
    }
}

impl Drop for NestedMount {
    fn drop(&mut self) {
        let _ = Command::new("timeout").args(["10", "umount", "-l"]).arg(&self.0).output();
    }
}

/// Checks that nested mounts survive a refresh, a restart of the mount process, and nearby changes
/// by another mount.
fn check_nested_mounts_survive(options: &[&str]) {
    let source = Source::new("file");
    let (m, other) = (source.mount(options), source.mount(&["rw"]));
    let (here, there) = (m.path.clone(), other.path.clone());
    let inside = within(TIMEOUT, move || {
        for name in ["scratch", "bound", "layered"] {
            fs::create_dir_all(there.join("data").join(name)).expect("mkdir");
            let at = here.join("data").join(name);
            wait_for("the directory", TIMEOUT, || Ok(at.is_dir())).expect("seen");
        }
        NestedMount::all(&here.join("data"))
    });
    let look = |when: &str| {
        for inside in &inside {
            let at = inside.0.clone();
            within(TIMEOUT, move || {
                assert!(fs::read_dir(at.parent().expect("data")).expect("list").count() > 0);
                fs::write(at.join("secret"), b"x").expect("write");
            });
            assert!(inside.is_there(), "{} {when}", inside.0.display());
            let origin = source.dir.path().join("data").join(inside.0.file_name().expect("name"));
            assert_eq!(fs::read_dir(origin).expect("origin").count(), 0, "{when}");
        }
    };
    look("at first");
    let there = other.path.clone();
    for n in 0..5 {
        let there = there.clone();
        within(TIMEOUT, move || {
            fs::write(there.join(format!("data/f{n}")), b"x").expect("write");
            fs::write(there.join(format!("g{n}")), b"x").expect("write");
            fs::rename(there.join(format!("g{n}")), there.join(format!("h{n}"))).expect("rename");
        });
        look("after changes on another node");
    }
    let program = efc_e2e::program("efc").expect("efc");
    let refreshed = Command::new("timeout").arg("60").arg(program).arg("refresh").arg(&m.path).output().expect("efc");
    assert!(refreshed.status.success(), "{}", String::from_utf8_lossy(&refreshed.stderr));
    look("after a refresh");
    let pid = m.pid();
    kill(Pid::from_raw(pid as i32), Signal::SIGKILL).expect("kill");
    wait_for("another process", TIMEOUT, || Ok(m.pid() != pid)).expect("takes over");
    look("after the death of the mount's process");
    drop(inside);
    m.finish(&["took the mount", "killed", "died", "signal"]).expect("log");
    other.finish(&[]).expect("log");
}

#[test]
fn nested_mounts_survive_in_a_read_write_mount() {
    check_nested_mounts_survive(&["rw"]);
}

#[test]
fn nested_mounts_survive_in_a_strict_read_only_mount() {
    check_nested_mounts_survive(&["ro", "consistency=strict"]);
}

#[test]
fn nested_mounts_survive_in_a_read_only_mount() {
    check_nested_mounts_survive(&["ro", "consistency=ttl=2"]);
}

fn read_rest(file: &File) -> Vec<u8> {
    let mut rest = vec![0; FILE_SIZE];
    file.read_exact_at(&mut rest, 0).expect("read");
    rest
}

/// Checks that open files stay readable after another mount replaces or removes them.
fn check_open_files_survive(kind: &str, consistency: &str) {
    let source = Source::new(kind);
    let (m, other) = (source.mount(&["rw", consistency]), source.mount(&["rw", consistency]));
    let (here, there) = (m.path.clone(), other.path.clone());
    within(TIMEOUT, move || {
        let old = vec![b'o'; FILE_SIZE];
        fs::create_dir(there.join("d")).expect("mkdir");
        for name in ["replaced", "removed", "moved"] {
            fs::write(there.join("d").join(name), &old).expect("write");
        }
        // A removal leaves this mount with the exclusive open lease on the whole directory.
        fs::remove_file(here.join("d/moved")).expect("remove");
        let open = |name: &str| File::open(here.join("d").join(name)).expect("open");
        let files = [open("replaced"), open("removed")];
        let mut byte = [0];
        files.iter().for_each(|f| f.read_exact_at(&mut byte, 0).expect("read"));
        let links = files[0].metadata().expect("stat").nlink();
        assert_eq!(links, 1);

        // Another reader takes that lease away, which must neither detach nor expose the file.
        drop(File::open(there.join("d/replaced")).expect("open"));
        let by_name = fs::metadata(here.join("d/replaced")).expect("stat");
        let by_descriptor = files[0].metadata().expect("stat");
        assert_eq!((by_descriptor.ino(), by_descriptor.nlink()), (by_name.ino(), 1));

        fs::write(there.join("d/new"), vec![b'n'; FILE_SIZE]).expect("write");
        fs::rename(there.join("d/new"), there.join("d/replaced")).expect("rename");
        fs::remove_file(there.join("d/removed")).expect("remove");
        files.iter().for_each(|f| assert!(read_rest(f) == old, "an open file must keep its content"));
        assert_eq!(fs::read(here.join("d/replaced")).expect("read"), vec![b'n'; FILE_SIZE]);
        assert!(!here.join("d/removed").exists());

        // The directory can be removed while its files are still open.
        fs::remove_dir_all(there.join("d")).expect("remove the directory");
        assert!(!here.join("d").exists());
        files.iter().for_each(|f| assert!(read_rest(f) == old, "an open file must outlive its directory"));
    });
    if source.s3.is_none() {
        let root = source.dir.path().to_path_buf();
        wait_for("hidden names to go", Duration::from_secs(60), || Ok(fs::read_dir(&root)?.count() == 0))
            .expect("gone");
    }
    for m in [m, other] {
        m.finish(&[]).expect("log");
    }
}

#[test]
fn open_files_survive_removal_by_another_mount_over_nfs() {
    check_open_files_survive("nfs", "consistency=strict");
    check_open_files_survive("nfs", "consistency=ttl=0");
}

#[test]
fn open_files_survive_removal_by_another_mount_over_s3() {
    check_open_files_survive("s3", "consistency=strict");
    check_open_files_survive("s3", "consistency=ttl=0");
}

#[test]
fn open_files_survive_removal_by_another_mount_over_file() {
    check_open_files_survive("file", "consistency=strict");
}

#[test]
fn a_large_open_object_survives_its_removal() {
    let source = Source::new("s3");
    let content: Vec<u8> = (0..72).flat_map(|mib| vec![mib; 1 << 20]).collect();
    source.s3.as_ref().expect("store").put("b", "model", content.clone());
    let m = source.mount(&["rw"]);
    let path = m.path.join("model");
    within(TIMEOUT, move || {
        let (file, mut read) = (File::open(&path).expect("open"), vec![0; content.len()]);
        fs::remove_file(&path).expect("remove");
        file.read_exact_at(&mut read, 0).expect("read");
        assert!(read == content);
    });
    m.finish(&[]).expect("log");
}

/// A program outside EFC gives no warning before it replaces or deletes an object.
#[test]
fn an_open_object_does_not_turn_into_its_replacement() {
    for consistency in ["consistency=strict", "consistency=ttl=60"] {
        let mut source = Source::new("s3");
        let m = source.mount(&["rw", consistency, "readahead=0"]);
        let (here, store) = (m.path.clone(), source.s3.take().expect("store"));
        let _store = within(TIMEOUT, move || {
            let put = |name: &str, byte| store.put("b", name, vec![byte; FILE_SIZE]);
            ["begun", "unread", "appended", "deleted"].into_iter().for_each(|name| put(name, b'o'));
            let read_at = |file: &File, at: usize| {
                let mut byte = [0];
                file.read_exact_at(&mut byte, at as u64).map(|()| byte[0]).map_err(|e| e.raw_os_error())
            };
            let [begun, unread] = ["begun", "unread"].map(|name| File::open(here.join(name)).expect("open"));
            assert_eq!(read_at(&begun, 0), Ok(b'o'));
            assert!(here.join("appended").exists() && here.join("deleted").exists());
            ["begun", "unread", "appended"].into_iter().for_each(|name| put(name, b'n'));
            store.remove("b", "deleted");

            for (name, size) in [("deleted", 1), ("appended", FILE_SIZE + 1)] {
                let log = OpenOptions::new().append(true).create(true).open(here.join(name));
                log.and_then(|mut log| log.write_all(b"+").and_then(|()| log.sync_all())).expect(name);
                assert_eq!(store.get("b", name).expect(name).len(), size);
            }
            assert_eq!(read_at(&begun, FILE_SIZE - 1), Err(Some(nix::libc::ESTALE)));
            assert!(fs::read(here.join("begun")).expect("read") == vec![b'n'; FILE_SIZE]);
            assert_eq!(read_at(&begun, 0), Ok(b'o'));
            assert_eq!(read_at(&unread, FILE_SIZE - 1), Ok(b'n'));
            store
        });
        m.finish(&[]).expect("log");
    }
}

/// Another mount's replacement is preserved if it comes before the takeover, or once the successor
/// has its leases. In between, and for a replacement from outside, the read fails.
#[test]
fn an_open_object_does_not_turn_into_its_replacement_after_a_takeover() {
    for consistency in ["consistency=strict", "consistency=ttl=1"] {
        let source = Source::new("s3");
        let store = source.s3.as_ref().expect("store");
        let names = ["before", "outside", "after"];
        names.iter().for_each(|name| store.put("b", name, vec![b'o'; FILE_SIZE]));
        let (m, other) = (source.mount(&["rw", consistency, "readahead=0"]), source.mount(&["rw"]));
        let here = m.path.clone();
        let read_at = |file: &File, at: usize| {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at as u64).map(|()| byte[0]).map_err(|e| e.raw_os_error())
        };
        let files = within(TIMEOUT, move || {
            let files = names.map(|name| File::open(here.join(name)).expect("open"));
            files.iter().for_each(|file| assert_eq!(read_at(file, 0), Ok(b'o')));
            files
        });
        let replace = |name: &'static str| {
            let there = other.path.clone();
            let new = there.join("new");
            within(TIMEOUT, move || {
                fs::write(&new, vec![b'n'; FILE_SIZE]).and_then(|()| fs::rename(&new, there.join(name))).expect(name);
            });
        };
        replace("before");
        m.kill_server();
        wait_for("a successor", TIMEOUT, || Ok(m.log()?.contains("the kernel resent"))).expect("takeover");
        store.put("b", "outside", vec![b'n'; FILE_SIZE]);
        replace("after");
        let last = within(TIMEOUT, move || files.map(|file| read_at(&file, FILE_SIZE - 1)));
        assert_eq!(last, [Ok(b'o'), Err(Some(nix::libc::ESTALE)), Ok(b'o')], "{consistency}");
        m.finish(&["the mount process is gone"]).expect("log");
        other.finish(&[]).expect("log");
    }
}

/// `sendfile` stops at the size that the kernel knows, and does not ask for a newer one.
#[test]
fn sendfile_copies_what_another_mount_has_appended() {
    let source = Source::new("s3");
    let (m, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let (here, there) = (m.path.clone(), other.path.clone());
    within(TIMEOUT, move || {
        let null = OpenOptions::new().write(true).open("/dev/null").expect("open");
        for name in (0..10).map(|n| n.to_string()) {
            fs::write(here.join(&name), [1; 5000]).expect("write");
            let writer = OpenOptions::new().read(true).write(true).open(there.join(&name)).expect("open");
            writer.write_all_at(&[2; 5000], 5000).expect("write");
            let reader = File::open(here.join(&name)).expect("open");
            assert_eq!(rustix::fs::sendfile(&null, &reader, None, 1 << 20), Ok(10_000));
        }
    });
    [m, other].into_iter().for_each(|m| m.finish(&[]).expect("log"));
}

#[test]
fn an_open_object_follows_changes_in_place() {
    let source = Source::new("s3");
    source.s3.as_ref().expect("store").put("b", "uploaded", "0");
    let (m, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let (here, there) = (m.path.clone(), other.path.clone());
    within(TIMEOUT, move || {
        fs::write(there.join("created"), "0").expect("write");
        for name in ["uploaded", "created"] {
            let (file, mut byte) = (File::open(here.join(name)).expect("open"), [0]);
            for content in [b"1", b"2", b"3"] {
                file.read_exact_at(&mut byte, 0).expect("read");
                fs::write(there.join(name), content).expect("write");
                file.read_exact_at(&mut byte, 0).expect("read");
                assert_eq!(&byte, content, "{name}");
            }
        }
    });
    for m in [m, other] {
        m.finish(&[]).expect("log");
    }
}

#[test]
fn hard_links_are_one_file_on_a_read_only_mount() {
    for kind in ["file", "nfs"] {
        let source = Source::new(kind);
        let origin = source.dir.path();
        fs::create_dir(origin.join("d")).expect("mkdir");
        fs::write(origin.join("f"), "content").expect("write");
        fs::hard_link(origin.join("f"), origin.join("d/link")).expect("link");
        let m = source.mount(&[]);
        let here = m.path.clone();
        let numbers = within(TIMEOUT, move || ["f", "d/link"].map(|n| fs::metadata(here.join(n)).expect("stat").ino()));
        assert_eq!(numbers[0], numbers[1], "{kind}");
        m.finish(&[]).expect("log");
    }
}

/// A dirty file loses no data when another mount tries and fails to rename a file over it.
#[test]
fn a_dirty_file_survives_a_failed_rename_over_it() {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("store");
    let (m, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let (here, there) = (m.path.join("log"), other.path.clone());
    fs::write(there.join("new"), b"x").expect("write");
    let log = within(TIMEOUT, move || {
        let mut log = File::create(&here).expect("create");
        log.write_all(b"before, ").expect("write");
        log
    });
    // Remove the rename's source without the other mount noticing.
    assert!(store.remove("b", "new"));
    within(TIMEOUT, move || {
        fs::rename(there.join("new"), there.join("log")).expect_err("there is nothing to rename");
        assert_eq!(fs::read(there.join("log")).expect("read"), b"before, ");
    });
    within(TIMEOUT, move || {
        let mut log = log;
        log.write_all(b"after").expect("write");
        log.sync_all().expect("sync");
    });
    assert_eq!(store.get("b", "log").expect("there"), "before, after");
    for m in [m, other] {
        m.finish(&[]).expect("log");
    }
}

/// A file that is removed while open gets a hidden name (a silly rename). A new mount removes any
/// such files that a dead mount left behind.
#[test]
fn silly_renamed_files_of_a_dead_mount_are_removed() {
    let source = Source::new("nfs");
    let dead = source.dir.path().join(".efc-removed-open/0123456789abcdef");
    fs::create_dir_all(&dead).expect("mkdir");
    fs::write(dead.join("7-0"), b"left behind").expect("write");
    let m = source.mount(&["rw"]);
    assert_eq!(fs::read_dir(&m.path).expect("list").count(), 0, "silly-renamed files must be hidden");
    let root = source.dir.path().to_path_buf();
    wait_for("the leftover files to be removed", TIMEOUT, || Ok(fs::read_dir(&root)?.count() == 0)).expect("removed");
    m.finish(&[]).expect("log");
}

/// Replaces and removes files directly at the origin. Checks that the next write by path reaches
/// the current file instead of the cached one.
fn check_external_replacement(kind: &str, options: &[&str]) {
    let source = Source::new(kind);
    let m = source.mount(options);
    let (here, there, is_nfs) = (m.path.clone(), source.dir.path().to_path_buf(), kind == "nfs");
    within(TIMEOUT, move || {
        let append = |path: &Path| {
            let mut log = OpenOptions::new().append(true).create(true).open(path)?;
            log.write_all(b"mine")
        };
        type Act = (&'static str, fn(&Path) -> std::io::Result<()>);
        let acts: [Act; 3] = [
            ("write", |path| fs::write(path, b"mine")),
            ("truncate", |path| OpenOptions::new().write(true).open(path)?.set_len(1)),
            ("chmod", |path| fs::set_permissions(path, PermissionsExt::from_mode(0o600))),
        ];
        let prepare = |name: &str, replace: bool| {
            let (path, at) = (here.join(name), there.join(name));
            fs::write(&path, b"before").expect("write");
            assert_eq!(fs::read(&path).expect("read"), b"before");
            assert!(fs::read_dir(&here).expect("list").count() > 0, "a cached listing has the old file too");
            fs::remove_file(&at).expect("remove");
            if replace {
                fs::write(there.join("new"), b"theirs, ").expect("write");
                fs::rename(there.join("new"), &at).expect("rename");
            }
            (path, at)
        };
        let (path, at) = prepare("replaced-append", true);
        append(&path).expect("append to what is there");
        assert_eq!(fs::read(at).expect("read"), b"theirs, mine");
        let (path, at) = prepare("removed-append", false);
        append(&path).expect("append to a new file");
        assert_eq!(fs::read(at).expect("read"), b"mine");
        let (path, at) = prepare("removed-write", false);
        fs::write(path, b"mine").expect("write a new file");
        assert_eq!(fs::read(at).expect("read"), b"mine");
        for ((name, act), expected) in acts.into_iter().zip([&b"mine"[..], b"t", b"theirs, "]) {
            let (path, at) = prepare(&format!("replaced-{name}"), true);
            act(&path).unwrap_or_else(|e| panic!("{name}: {e}"));
            assert_eq!(fs::read(at).expect("read"), expected, "{name}");
            // An NFS server may still accept the old file's handle.
            assert!(is_nfs || fs::read(path).expect("read") == expected, "{name}: old pages");
        }
    });
    m.finish(&[]).expect("log");
}

#[test]
fn externally_replaced_files_are_looked_up_again_over_nfs() {
    for options in [&["rw"][..], &["rw", "consistency=ttl=60"]] {
        check_external_replacement("nfs", options);
    }
}

#[test]
fn externally_replaced_files_are_looked_up_again_over_file() {
    for options in [&["rw"][..], &["rw", "consistency=ttl=60"]] {
        check_external_replacement("file", options);
    }
}

/// Opens a file with O_CREAT as the user `nobody`, using a shell redirection. Returns the shell's
/// error output.
fn as_nobody(path: &Path, redirection: &str) -> String {
    let mut sh = Command::new("timeout");
    sh.args(["60", "sh", "-c", &format!("exec 5{redirection}\"$0\"")]).arg(path).uid(65534).gid(65534);
    String::from_utf8_lossy(&sh.output().expect("sh").stderr).into_owned()
}

/// Checks that O_CREAT does not bypass permissions. First, one mount caches a file's absence. Root
/// then creates that file with mode 0600 through another mount.
fn check_create_enforces_permissions(kind: &str, options: &[&str]) {
    let source = Source::new(kind);
    let (users, roots) = (source.mount(options), source.mount(&["rw"]));
    let (here, there) = (users.path.join("tmp"), roots.path.join("tmp"));
    within(TIMEOUT, move || {
        fs::create_dir(&there).expect("mkdir");
        fs::set_permissions(&there, PermissionsExt::from_mode(0o1777)).expect("chmod");
        wait_for("the directory", TIMEOUT, || Ok(here.is_dir())).expect("seen");
        for (name, how) in [("key", "<>"), ("log", ">"), ("list", ">>")] {
            assert!(!here.join(name).exists());
            fs::write(there.join(name), b"of root").expect("write");
            fs::set_permissions(there.join(name), PermissionsExt::from_mode(0o600)).expect("chmod");
            let output = as_nobody(&here.join(name), how);
            assert!(output.contains("Permission denied"), "{how}: `{output}`");
            assert_eq!(fs::read(there.join(name)).expect("read"), b"of root");
        }
        // Revoked permissions apply to the next open for writing.
        let shared = there.join("shared");
        fs::write(&shared, b"x").expect("write");
        fs::set_permissions(&shared, PermissionsExt::from_mode(0o666)).expect("chmod");
        wait_for("the file", TIMEOUT, || Ok(here.join("shared").exists())).expect("seen");
        assert_eq!(as_nobody(&here.join("shared"), ">>"), "");
        fs::set_permissions(&shared, PermissionsExt::from_mode(0o600)).expect("chmod");
        let output = as_nobody(&here.join("shared"), ">>");
        assert!(output.contains("Permission denied"), "`{output}`");
        // O_CREAT still creates a new file, and its creator can write to it.
        let mine = here.join("mine");
        let made = OpenOptions::new().write(true).create(true).truncate(true).open(&mine).expect("create");
        made.write_all_at(b"mine", 0).expect("write");
    });
    for m in [users, roots] {
        m.finish(&[]).expect("log");
    }
}

#[test]
fn o_creat_enforces_permissions_over_nfs() {
    check_create_enforces_permissions("nfs", &["rw", "consistency=ttl=60"]);
}

#[test]
fn o_creat_enforces_permissions_between_strict_mounts() {
    check_create_enforces_permissions("nfs", &["rw"]);
}

#[test]
fn o_creat_enforces_permissions_over_s3() {
    // Use a short TTL. A bucket mount caches whole listings, and the test waits twice for one to
    // expire.
    for options in [&["rw"][..], &["rw", "consistency=ttl=10"]] {
        check_create_enforces_permissions("s3", options);
    }
}

#[test]
fn o_creat_enforces_permissions_over_file() {
    check_create_enforces_permissions("file", &["rw", "consistency=ttl=60"]);
}
