//! Changes files through a read-write mount and checks the result at the origin. The `on!` table at
//! the end runs each scenario on the origins that support it.

use efc_e2e::{Mount, wait_for, within};
use efc_testkit::oss::{OssOptions, OssServer};
use efc_testkit::{Action, Fault, Ganesha, Minio, scratch};
use std::fs::{self, File, FileTimes, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Direct access to the origin of a mount, which is a directory or a bucket.
enum OriginView {
    Dir(PathBuf),
    Store(Box<OssServer>),
    Minio(Box<Minio>),
}

impl OriginView {
    fn get(&self, path: &str) -> Option<Vec<u8>> {
        match self {
            OriginView::Dir(dir) => fs::read(dir.join(path)).ok(),
            OriginView::Store(server) => server.get("b", path).map(|b| b.to_vec()),
            OriginView::Minio(server) => server.target().get("bucket", path.as_bytes()).ok(),
        }
    }

    fn exists(&self, path: &str) -> bool {
        match self {
            OriginView::Dir(dir) => dir.join(path).exists(),
            OriginView::Store(server) => server.keys("b").iter().any(|k| k == path.as_bytes()),
            OriginView::Minio(_) => self.get(path).is_some(),
        }
    }

    /// Returns the number of top-level entries in the directory, or of user objects in the bucket.
    fn count(&self) -> usize {
        match self {
            OriginView::Dir(dir) => fs::read_dir(dir).expect("list").count(),
            OriginView::Store(server) => server.keys("b").iter().filter(|k| !k.starts_with(b".efc/")).count(),
            OriginView::Minio(server) => {
                let listing = server.target().request("GET", "/bucket?list-type=2", b"").expect("list").text();
                listing.matches("<Key>").count() - listing.matches("<Key>.efc/").count()
            }
        }
    }

    fn store(&self) -> &OssServer {
        match self {
            OriginView::Store(server) => server,
            _ => panic!("not our test server"),
        }
    }
}

fn server(origin: &str) -> OssServer {
    let options = if origin == "s3" { OssOptions::s3() } else { OssOptions::default() };
    let server = OssServer::start_with(options).expect("server");
    server.create_bucket("b");
    server
}

const KEYS: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "efckey"),
    ("AWS_SECRET_ACCESS_KEY", "efcsecret"),
    ("OSS_ACCESS_KEY_ID", "efckey"),
    ("OSS_ACCESS_KEY_SECRET", "efcsecret"),
];

fn mount_bucket(origin: &str, server: &OssServer, more: &[&str]) -> Mount {
    let endpoint = format!("endpoint={}", server.endpoint());
    let region = if origin == "s3" { "region=us-east-1" } else { "region=cn-hangzhou" };
    let mut options = vec!["rw", "cache_memory=64MiB", "memory=256MiB", "umask=000", &endpoint, region];
    options.extend(more);
    Mount::start(&format!("{origin}://b"), &options, &KEYS).expect("mount")
}

/// Mounts an origin of the given kind. Calls `work` with the mount point and a view of the origin.
fn over(origin: &str, work: fn(&Path, &OriginView)) {
    if matches!(origin, "s3" | "oss" | "minio") {
        let (m, behind) = if origin == "minio" {
            let server = Minio::start().expect("minio");
            let options = ["rw", "cache_memory=64MiB", &format!("endpoint={}", server.target().endpoint)];
            (Mount::start("s3://bucket", &options, &KEYS).expect("mount"), OriginView::Minio(Box::new(server)))
        } else {
            let server = server(origin);
            (mount_bucket(origin, &server, &[]), OriginView::Store(Box::new(server)))
        };
        let path = m.path.clone();
        // Keep the store running until the mount has exited.
        let _behind = within(TIMEOUT, move || {
            work(&path, &behind);
            behind
        });
        return m.finish(&[]).expect("log");
    }
    let dir = scratch("write").expect("scratch");
    let server = Ganesha::of_kind(origin, dir.path());
    let (url, port) = match &server {
        Some(s) => (s.url(), format!("mount_port={}", s.mount_port())),
        None => (format!("file://{}", dir.path().display()), String::new()),
    };
    let mut options = vec!["rw", "cache_memory=64MiB"];
    if server.is_some() {
        options.push(&port);
    }
    let m = Mount::start(&url, &options, &[]).expect("mount");
    let (path, behind) = (m.path.clone(), OriginView::Dir(dir.path().to_path_buf()));
    within(TIMEOUT, move || work(&path, &behind));
    m.finish(&[]).expect("log");
}

fn bytes(n: usize, seed: u8) -> Vec<u8> {
    (0..n).map(|i| (i as u8).wrapping_mul(31).wrapping_add(seed)).collect()
}

fn names_and_attributes(m: &Path, behind: &OriginView) {
    let d = m.join("d");
    fs::create_dir(&d).expect("mkdir");
    fs::write(d.join("a"), b"hello").expect("write");
    assert_eq!(behind.get("d/a").expect("file at the origin"), b"hello");
    assert_eq!(fs::read(d.join("a")).expect("read"), b"hello");
    fs::rename(d.join("a"), m.join("b")).expect("rename");
    assert!(!d.join("a").exists() && behind.exists("b"));
    fs::hard_link(m.join("b"), d.join("c")).expect("link");
    let (b, c) = (fs::metadata(m.join("b")).expect("b"), fs::metadata(d.join("c")).expect("c"));
    assert_eq!((b.ino(), b.nlink()), (c.ino(), 2));
    fs::remove_file(m.join("b")).expect("unlink");
    assert_eq!(fs::read(d.join("c")).expect("the other name"), b"hello");
    assert_eq!(fs::metadata(d.join("c")).expect("c").nlink(), 1);
    symlink("d/c", m.join("s")).expect("symlink");
    assert_eq!(fs::read(m.join("s")).expect("through the link"), b"hello");
    fs::set_permissions(d.join("c"), fs::Permissions::from_mode(0o640)).expect("chmod");
    std::os::unix::fs::chown(d.join("c"), Some(1234), Some(4321)).expect("chown");
    let OriginView::Dir(dir) = behind else { panic!("not a directory") };
    let meta = fs::metadata(dir.join("d/c")).expect("file at the origin");
    assert_eq!((meta.mode() & 0o7777, meta.uid(), meta.gid()), (0o640, 1234, 4321));
    assert_eq!(fs::metadata(d.join("c")).expect("c").mode() & 0o7777, 0o640);
    assert_eq!(fs::remove_dir(&d).expect_err("not empty").raw_os_error(), Some(39));
    // Renaming a directory also moves the cached entries under it.
    fs::create_dir(d.join("e")).expect("mkdir");
    fs::write(d.join("e/f"), b"deep").expect("write");
    fs::rename(&d, m.join("g")).expect("rename a directory");
    assert_eq!(fs::read(m.join("g/e/f")).expect("moved along"), b"deep");
    fs::write(m.join("g/e/new"), b"x").expect("create below");
    assert!(behind.exists("g/e/new"));
    let mut names: Vec<_> = fs::read_dir(m.join("g/e")).expect("list").map(|e| e.expect("entry").file_name()).collect();
    names.sort();
    assert_eq!(names, ["f", "new"]);
    fs::remove_dir_all(m.join("g")).expect("rm -r");
    assert!(!behind.exists("g"));
}

fn times_before_1970(m: &Path, _: &OriginView) {
    // 23:59:58.5 on the last day of 1969.
    let time = UNIX_EPOCH - Duration::from_millis(1500);
    let file = File::create(m.join("old")).expect("create");
    file.set_times(FileTimes::new().set_modified(time)).expect("set");
    drop(file);
    assert_eq!(fs::metadata(m.join("old")).expect("stat").modified().expect("time"), time);
}

fn content(m: &Path, behind: &OriginView) {
    let path = m.join("f");
    let mut model = bytes(3 << 20, 1);
    fs::write(&path, &model).expect("write");
    let f = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    for (offset, len) in [(0, 10), (4095, 2), (1 << 20, 300_000), ((3 << 20) - 5, 50), (4 << 20, 7)] {
        let new = bytes(len, offset as u8);
        f.write_all_at(&new, offset as u64).expect("write");
        model.resize(model.len().max(offset + len), 0);
        model[offset..offset + len].copy_from_slice(&new);
    }
    assert!(fs::read(&path).expect("read") == model, "read while it is open for writing");
    f.sync_all().expect("fsync");
    f.set_len(1_000_000).expect("truncate");
    model.truncate(1_000_000);
    f.set_len(1_500_000).expect("extend");
    model.resize(1_500_000, 0);
    drop(f);
    assert!(fs::read(&path).expect("read") == model, "after the last close");
    assert!(behind.get("f").expect("file at the origin") == model, "at the origin");
    // Truncate on open, then replace by rename.
    fs::write(&path, b"short").expect("rewrite");
    assert_eq!(fs::read(&path).expect("read"), b"short");
    fs::write(m.join("new"), b"new content").expect("write");
    fs::rename(m.join("new"), &path).expect("replace");
    assert_eq!(fs::read(&path).expect("read"), b"new content");
    // An append writes at the end regardless of the file position.
    let mut log = OpenOptions::new().append(true).open(&path).expect("open");
    for i in 0..100 {
        log.seek(SeekFrom::Start(0)).expect("seek");
        writeln!(log, "{i}").expect("append");
    }
    let text = fs::read_to_string(&path).expect("read");
    assert!(text.starts_with("new content0\n1\n") && text.ends_with("99\n"), "{text}");
}

fn removed_while_open(m: &Path, behind: &OriginView) {
    for replace in [false, true] {
        let path = m.join("open");
        fs::write(&path, b"before").expect("write");
        let mut f = OpenOptions::new().read(true).write(true).open(&path).expect("open");
        if replace {
            fs::write(m.join("other"), b"other").expect("write");
            fs::rename(m.join("other"), &path).expect("rename over");
        } else {
            fs::remove_file(&path).expect("unlink");
            assert!(!path.exists());
        }
        f.seek(SeekFrom::End(0)).expect("seek");
        f.write_all(b" and after").expect("write without a name");
        let mut text = String::new();
        f.rewind().expect("rewind");
        f.read_to_string(&mut text).expect("read without a name");
        assert_eq!(text, "before and after");
        assert_eq!(f.metadata().expect("fstat").len(), 16);
        let left = |dir: &Path| fs::read_dir(dir).expect("list").count();
        assert_eq!(left(m), usize::from(replace), "nothing hidden is listed");
        drop(f);
        if replace {
            assert_eq!(fs::read(&path).expect("read"), b"other");
            fs::remove_file(&path).expect("unlink");
        }
        // RELEASE arrives after close(2) has returned. A periodic task then deletes the hidden
        // directory for removed open files, which is empty by now.
        wait_for("what was removed while open to go", TIMEOUT, || Ok(behind.count() == 0)).expect("gone");
    }
}

/// Races unlink against create and close. Every created file must be removed by exactly one
/// successful unlink.
fn removed_while_closed(m: &Path, behind: &OriginView) {
    const FILES: usize = 1000;
    let path = m.join("closing");
    let made = std::sync::atomic::AtomicUsize::new(0);
    let removed = std::thread::scope(|s| {
        let maker = s.spawn(|| {
            while made.load(Relaxed) < FILES {
                match File::create_new(&path) {
                    Ok(_) => made.fetch_add(1, Relaxed),
                    Err(e) if e.kind() == ErrorKind::AlreadyExists => continue,
                    Err(e) => panic!("create: {e}"),
                };
            }
        });
        let mut removed = 0;
        loop {
            let last = maker.is_finished();
            match fs::remove_file(&path) {
                Ok(()) => removed += 1,
                Err(e) if e.kind() == ErrorKind::NotFound && last => break removed,
                Err(e) => assert_eq!(e.kind(), ErrorKind::NotFound, "unlink"),
            }
        }
    });
    assert_eq!(removed, made.load(Relaxed));
    wait_for("empty directory at the origin", TIMEOUT, || Ok(behind.count() == 0)).expect("nothing is left");
}

/// Renames many directories one after another. Their number exceeds the masters' limit on subtree
/// leases.
fn directories_moved(m: &Path, behind: &OriginView) {
    for i in 0..400 {
        let (from, to) = (m.join(format!("d{i}")), m.join(format!("e{i}")));
        fs::create_dir(&from).expect("mkdir");
        fs::rename(&from, &to).expect("rename");
        fs::remove_dir(&to).expect("rmdir");
    }
    assert_eq!(behind.count(), 0);
}

/// Removes a directory that another program has already removed at the origin.
fn removed_twice(m: &Path, behind: &OriginView) {
    let OriginView::Dir(there) = behind else { panic!("not a directory") };
    let d = m.join("d");
    fs::create_dir_all(d.join("e")).expect("mkdir");
    fs::write(d.join("e/f"), "x").expect("write");
    let e = File::open(d.join("e")).expect("open");
    fs::remove_dir_all(there.join("d")).expect("rm -r");
    let inside = PathBuf::from(format!("/proc/self/fd/{}/f", e.as_raw_fd()));
    assert_eq!(fs::remove_file(inside).expect_err("nothing is there").kind(), ErrorKind::NotFound);
    let rm = Command::new("rm").arg("-rf").arg(&d).output().expect("rm");
    assert!(rm.status.success() && rm.stderr.is_empty(), "{rm:?}");
}

fn mapped(m: &Path, behind: &OriginView) {
    let path = m.join("map");
    fs::write(&path, bytes(100_000, 3)).expect("write");
    // A mapping ignores `O_APPEND`. Strict mounts on old kernels refuse the combination.
    let append = std::env::var_os("EFC_E2E_BASELINE").is_none()
        && efc_fuse::kernel::KernelFeatures::probe().expect("FUSE").direct_mmap;
    let f = OpenOptions::new().read(true).write(true).append(append).open(&path).expect("open");
    // SAFETY: only this process changes the file, and the mapping is removed below.
    let at = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            100_000,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED,
            std::os::fd::AsRawFd::as_raw_fd(&f),
            0,
        )
    };
    assert_ne!(at, libc::MAP_FAILED);
    // SAFETY: all three ranges are within the mapping.
    unsafe {
        std::ptr::write_bytes(at.cast::<u8>().add(5000), 0xee, 60_000);
        assert_eq!(libc::msync(at, 100_000, libc::MS_SYNC), 0);
        assert_eq!(libc::munmap(at, 100_000), 0);
    }
    drop(f);
    let mut model = bytes(100_000, 3);
    model[5000..65_000].fill(0xee);
    assert!(behind.get("map").expect("file at the origin") == model);
}

fn odd_flags(m: &Path, behind: &OriginView) {
    let path: PathBuf = m.join("x");
    let exclusive = || OpenOptions::new().write(true).create_new(true).mode(0o400).open(&path);
    // The descriptor that creates a read-only file can still write to it.
    exclusive().expect("create").write_all(b"1").expect("write");
    assert_eq!(exclusive().expect_err("exists").raw_os_error(), Some(libc::EEXIST));
    let read_only = File::open(&path).expect("open");
    assert_eq!(read_only.write_at(b"2", 0).expect_err("read-only handle").raw_os_error(), Some(libc::EBADF));
    let longest = if matches!(behind, OriginView::Store(_)) { 1024 } else { 255 };
    let name = m.join("n".repeat(longest + 1));
    assert_eq!(File::create(name).expect_err("too long").raw_os_error(), Some(libc::ENAMETOOLONG));
}

/// Tests the name operations and attributes that an object store supports.
fn object_names(m: &Path, behind: &OriginView) {
    let d = m.join("d");
    fs::create_dir(&d).expect("mkdir");
    assert!(behind.exists("d/"));
    fs::write(d.join("a"), b"hello").expect("write");
    assert_eq!(behind.get("d/a").expect("file at the origin"), b"hello");
    assert_eq!(fs::read(d.join("a")).expect("read"), b"hello");
    fs::rename(d.join("a"), m.join("b")).expect("rename");
    assert!(!d.join("a").exists() && behind.exists("b") && !behind.exists("d/a"));
    assert_eq!(fs::read(m.join("b")).expect("read"), b"hello");
    assert_eq!(fs::hard_link(m.join("b"), &d).expect_err("a taken name").raw_os_error(), Some(libc::EEXIST));
    symlink("b", m.join("s")).expect("symlink");
    assert_eq!(fs::read_link(m.join("s")).expect("readlink"), Path::new("b"));
    assert_eq!(fs::read(m.join("s")).expect("through the link"), b"hello");
    fs::set_permissions(m.join("b"), fs::Permissions::from_mode(0o640)).expect("chmod");
    std::os::unix::fs::chown(m.join("b"), Some(1234), Some(4321)).expect("chown");
    let meta = fs::metadata(m.join("b")).expect("b");
    assert_eq!((meta.mode(), meta.uid(), meta.gid()), (0o100640, 1234, 4321));
    let prefix = if behind.store().headers("b", "b").expect("b").keys().any(|k| k.starts_with("x-oss-")) {
        "x-oss-meta"
    } else {
        "x-amz-meta"
    };
    let kept = behind.store().headers("b", "b").expect("b");
    assert_eq!((kept[&format!("{prefix}-mode")].as_str(), kept[&format!("{prefix}-uid")].as_str()), ("33184", "1234"));
    fs::set_permissions(&d, fs::Permissions::from_mode(0o750)).expect("chmod of a directory");
    assert_eq!(fs::metadata(&d).expect("d").mode(), 0o40750);
    fs::create_dir(d.join("e")).expect("mkdir");
    assert_eq!(fs::remove_dir(&d).expect_err("not empty").raw_os_error(), Some(libc::ENOTEMPTY));
    fs::write(d.join("e/f"), b"deep").expect("write");
    let mut names: Vec<_> = fs::read_dir(m).expect("list").map(|e| e.expect("entry").file_name()).collect();
    names.sort();
    assert_eq!(names, ["b", "d", "s"]);
    // Renaming a directory also moves the cached entries under it.
    fs::rename(&d, m.join("g")).expect("rename a directory");
    assert_eq!(fs::read(m.join("g/e/f")).expect("moved along"), b"deep");
    assert_eq!(fs::metadata(m.join("g")).expect("g").mode(), 0o40750);
    fs::write(m.join("g/e/new"), b"x").expect("create below");
    assert!(behind.exists("g/e/new") && !behind.exists("d/") && !d.exists());
    let mut names: Vec<_> = fs::read_dir(m.join("g/e")).expect("list").map(|e| e.expect("entry").file_name()).collect();
    names.sort();
    assert_eq!(names, ["f", "new"]);
    fs::rename(m.join("g"), &d).expect("and back");
    assert_eq!(fs::read_dir(d.join("e")).expect("list").count(), 2);
    fs::remove_dir_all(&d).expect("rm -r");
    assert!(!behind.exists("d/"));
    for i in 0..50 {
        fs::write(m.join(format!("n{i:02}")), format!("{i}")).expect("write");
    }
    let listed = fs::read_dir(m).expect("list").count();
    assert!(listed >= 52, "{listed}");
    let before = behind.store().stats();
    for i in 0..50 {
        assert_eq!(fs::metadata(m.join(format!("n{i:02}"))).expect("stat").mode(), 0o100644);
        assert_eq!(fs::read_to_string(m.join(format!("n{i:02}"))).expect("read"), i.to_string());
    }
    let after = behind.store().stats();
    assert!(after.of("head") - before.of("head") < 5, "own writes should need no HEAD: {before:?} {after:?}");
}

/// Checks that a second mount sees the modes and symlinks that the first one wrote.
fn seen_by_another(origin: &str) {
    let server = server(origin);
    let a = mount_bucket(origin, &server, &[]);
    let (path, endpoint) = (a.path.clone(), server.endpoint());
    within(TIMEOUT, move || {
        fs::create_dir(path.join("p")).expect("mkdir");
        fs::write(path.join("p/x"), b"by a").expect("write");
        fs::set_permissions(path.join("p/x"), fs::Permissions::from_mode(0o711)).expect("chmod");
        symlink("x", path.join("p/l")).expect("symlink");
    });
    assert_eq!(endpoint, server.endpoint());
    let b = mount_bucket(origin, &server, &["consistency=ttl=1"]);
    let path = b.path.clone();
    within(TIMEOUT, move || {
        assert_eq!(fs::metadata(path.join("p/x")).expect("x").mode(), 0o100711);
        assert_eq!(fs::read_link(path.join("p/l")).expect("l"), Path::new("x"));
        let kinds: Vec<_> =
            fs::read_dir(path.join("p")).expect("list").map(|e| e.expect("entry").file_type()).collect();
        assert_eq!(kinds.iter().filter(|k| k.as_ref().is_ok_and(|k| k.is_symlink())).count(), 1, "{kinds:?}");
    });
    b.finish(&[]).expect("log");
    a.finish(&[]).expect("log");
}

/// Writes a large file, whose parts must be uploaded while it is being written. A later change in
/// the middle must upload only one part.
fn large_file(m: &Path, behind: &OriginView) {
    const LEN: usize = 64 << 20;
    let mut model: Vec<u8> = (0..LEN).map(|i| (i / 4096 * 7 + i) as u8).collect();
    let path = m.join("long");
    let mut f = File::create(&path).expect("create");
    for piece in model.chunks(1 << 20) {
        f.write_all(piece).expect("write");
    }
    wait_for("parts to be uploaded before the close", TIMEOUT, || Ok(behind.store().stats().of("part") >= 5))
        .expect("sent");
    assert!(!behind.exists("long"), "the object must not be visible before the close");
    // Set the times after the upload has started, as `cp -p` and tar do.
    let time = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    f.set_times(FileTimes::new().set_accessed(time).set_modified(time)).expect("times");
    drop(f);
    let headers = behind.store().headers("b", "long").expect("object");
    for name in ["-meta-mtime", "-meta-atime"] {
        let kept = headers.iter().find(|(k, _)| k.ends_with(name)).map(|(_, v)| v.as_str());
        assert_eq!(kept, Some("1000000000"), "{headers:?}");
    }
    assert_eq!(fs::metadata(&path).expect("stat").modified().expect("mtime"), time);
    assert!(behind.get("long").expect("file at the origin") == model);
    let before = behind.store().stats();
    let f = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    f.write_all_at(&[0xab; 4096], 33_000_000).expect("write");
    model[33_000_000..33_004_096].fill(0xab);
    f.sync_all().expect("fsync");
    assert!(behind.get("long").expect("file at the origin") == model);
    let stats = behind.store().stats();
    let more = |op| stats.of(op) - before.of(op);
    assert_eq!((more("part"), more("part_copy")), (1, 7), "{stats:?}");
    drop(f);
    assert!(fs::read(&path).expect("read") == model);
}

/// Saves a checkpoint as training jobs do: into a new directory, which is then renamed.
fn checkpoint(m: &Path, behind: &OriginView) {
    let mut model = bytes(20 << 20, 3);
    fs::create_dir_all(m.join("tmp/shards")).expect("mkdir");
    fs::write(m.join("tmp/shards/0"), &model).expect("write");
    OpenOptions::new().append(true).open(m.join("tmp/shards/0")).expect("open").write_all(b"end").expect("append");
    model.extend(b"end");
    fs::rename(m.join("tmp"), m.join("step")).expect("rename");
    assert!(behind.get("step/shards/0").expect("file at the origin") == model && !behind.exists("tmp/shards/0"));
    fs::remove_dir_all(m.join("step")).expect("rm -r");
    assert_eq!(behind.count(), 0);
}

/// The keys may list and delete, but may not read one object and one directory.
#[test]
fn s3_forbidden_objects_are_listed_and_removed() {
    let server = server("s3");
    for (key, content) in [("d/closed/", ""), ("d/closed/f", "x"), ("d/mine", "x"), ("d/theirs", "xy")] {
        server.put("b", key, content);
    }
    for (op, key) in [("head", "d/closed/"), ("get", "d/closed/"), ("head", "d/theirs"), ("get", "d/theirs")] {
        server.fault(Fault::on(op, Action::Status { status: 403, code: "AccessDenied".into() }).keys(key));
    }
    let m = mount_bucket("s3", &server, &[]);
    let d = m.path.join("d");
    within(TIMEOUT, move || {
        let sizes = ["closed/f", "mine", "theirs"].map(|name| fs::metadata(d.join(name)).expect(name).len());
        assert_eq!(sizes, [1, 1, 2]);
        let mut open = File::open(d.join("theirs")).expect("open");
        assert_eq!(open.read(&mut [0]).expect_err("forbidden").kind(), ErrorKind::PermissionDenied);
        fs::remove_dir_all(&d).expect("rm -r");
    });
    assert!(!server.keys("b").iter().any(|key| key.starts_with(b"d/")));
    m.finish(&["refuses access"]).expect("log");
}

/// The mode of a refused object stays cached after the store has stopped refusing it.
#[test]
fn s3_objects_that_are_refused_for_a_moment_stay_private() {
    let server = server("s3");
    let m = mount_bucket("s3", &server, &[]);
    let d = m.path.join("d");
    within(TIMEOUT, move || {
        fs::create_dir_all(d.join("dir")).and_then(|()| fs::write(d.join("file"), "secret")).expect("create");
        for (name, mode) in [("dir", 0o700), ("file", 0o600)] {
            fs::set_permissions(d.join(name), fs::Permissions::from_mode(mode)).expect("chmod");
        }
    });
    m.unmount().expect("unmount");
    server.put("b", "unmarked/f", "x");
    let endpoint = format!("endpoint={}", server.endpoint());
    for access in ["ro", "rw"] {
        let m = Mount::start("s3://b", &[access, &endpoint], &server.target().env()).expect("mount");
        server.fault(Fault::on("head", Action::Status { status: 403, code: "AccessDenied".into() }));
        let path = m.path.clone();
        let mode = move |name| fs::metadata(path.join(name)).expect(name).mode() & 0o777;
        assert_eq!(within(TIMEOUT, move || ["d/dir", "d/file", "unmarked"].map(mode)), [0o700, 0o600, 0o755]);
        server.clear_faults();
        m.finish(&["refuses access"]).expect("log");
    }
}

/// A child that closes an inherited descriptor does not flush the file. Only the opener's close and
/// the very last close do.
fn closed_by_children(m: &Path, behind: &OriginView) {
    let path = m.join("parent");
    // The thread that has opened the file does not last.
    let mut f = std::thread::spawn(|| File::create(path)).join().expect("the opener").expect("create");
    f.write_all(b"half").expect("write");
    // The child closes its copy of the descriptor when it execs `true`.
    assert!(Command::new("true").status().expect("true").success());
    assert!(!behind.exists("parent"), "nobody has closed the file");
    nix::fcntl::fcntl(&f, nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty())).expect("inherited");
    let script = format!("printf ' and' >&{}", f.as_raw_fd());
    assert!(Command::new("bash").args(["-c", &script]).status().expect("sh").success());
    assert!(!behind.exists("parent"), "a close by the child must not flush the file");
    f.write_all(b" half").expect("write");
    drop(f);
    assert_eq!(behind.get("parent").as_deref(), Some(&b"half and half"[..]));
    // A background job keeps writing after the shell that opened the file has exited.
    let script = format!("exec 3<&0 >{}; (read _ <&3; echo late) & echo early", m.join("orphan").display());
    let mut shell = Command::new("sh").args(["-c", &script]).stdin(std::process::Stdio::piped()).spawn().expect("sh");
    let go_on = shell.stdin.take();
    assert!(shell.wait().expect("sh").success());
    assert_eq!(behind.get("orphan").as_deref(), Some(&b"early\n"[..]), "the only writer so far has closed it");
    drop(go_on);
    let late = || Ok(behind.get("orphan").as_deref() == Some(&b"early\nlate\n"[..]));
    wait_for("what was written last", TIMEOUT, late).expect("late");
}

/// A writer that loses a race against an external upload gets ESTALE. Its data is saved in a
/// conflict file.
fn two_writers(m: &Path, behind: &OriginView) {
    for len in [10usize, 20 << 20] {
        let path = m.join("raced");
        fs::write(&path, vec![1; len]).expect("write");
        let mut f = OpenOptions::new().write(true).open(&path).expect("open");
        f.write_all(&vec![2; len]).expect("write");
        behind.store().put("b", "raced", vec![3; 5]);
        assert_eq!(f.sync_all().expect_err("lost").raw_os_error(), Some(libc::ESTALE));
        drop(f);
        let keys = behind.store().keys("b");
        let beside: Vec<_> = keys.iter().filter(|k| k.starts_with(b"raced.efc-conflict-")).collect();
        assert_eq!(beside.len(), 1, "{keys:?}");
        assert!(behind.store().get("b", beside[0]).expect("the conflict file") == vec![2; len]);
        assert_eq!(behind.get("raced").expect("theirs"), [3; 5]);
        for name in fs::read_dir(m).expect("list") {
            fs::remove_file(name.expect("entry").path()).expect("rm");
        }
        assert_eq!(behind.count(), 0);
    }
}

fn lost_races(origin: &str) {
    let behind = OriginView::Store(Box::new(server(origin)));
    let m = mount_bucket(origin, behind.store(), &["consistency=ttl=1"]);
    let path = m.path.clone();
    let _behind = within(TIMEOUT, move || {
        two_writers(&path, &behind);
        behind
    });
    m.finish(&["another writer changed the file"]).expect("log");
}

/// The disk that stages unflushed writes runs out of space in two ways. First it is smaller than
/// the file, and then another program fills it.
#[test]
fn s3_writes_succeed_with_a_full_staging_disk() {
    let disk = scratch("full").expect("scratch");
    let (at, server) = (disk.path().to_path_buf(), server("s3"));
    let run = |program: &str, args: &[&str]| {
        assert!(Command::new(program).args(args).arg(&at).status().expect(program).success(), "{program}");
    };
    run("mount", &["-t", "tmpfs", "-o", "size=24m", "none"]);
    let m = mount_bucket("s3", &server, &[&format!("staging={}", at.display())]);
    let (path, others) = (m.path.clone(), at.join("others"));
    let _server = within(TIMEOUT, move || {
        let data: Vec<u8> = (0..60 << 20).map(|i: usize| (i / 4096 * 7 + i) as u8).collect();
        fs::write(path.join("long"), &data).expect("longer than the disk");
        let mut filled = File::create(&others).expect("create");
        while filled.write_all(&[1; 4096]).is_ok() {}
        fs::write(path.join("full"), &data).expect("on a full disk");
        for name in ["long", "full"] {
            assert!(server.get("b", name).is_some_and(|b| b == data), "{name}");
        }
        server
    });
    m.finish(&[]).expect("log");
    run("umount", &["-l"]);
}

#[test]
fn s3_conflicting_write_is_saved_in_a_conflict_file() {
    lost_races("s3");
}

#[test]
fn oss_conflicting_write_is_saved_in_a_conflict_file() {
    lost_races("oss");
}

#[test]
fn s3_modes_and_symlinks_are_visible_to_another_mount() {
    seen_by_another("s3");
}

#[test]
fn oss_modes_and_symlinks_are_visible_to_another_mount() {
    seen_by_another("oss");
}

macro_rules! on {
    ($($name:ident, $origin:literal, $work:ident;)+) => {$(
        #[test]
        fn $name() {
            over($origin, $work);
        }
    )+};
}

on! {
    file_names_and_attributes, "file", names_and_attributes;
    nfs_names_and_attributes, "nfs", names_and_attributes;
    file_times_before_1970, "file", times_before_1970;
    s3_times_before_1970, "s3", times_before_1970;
    file_content, "file", content;
    nfs_content, "nfs", content;
    file_removed_while_open, "file", removed_while_open;
    nfs_removed_while_open, "nfs", removed_while_open;
    file_removed_while_closed, "file", removed_while_closed;
    nfs_removed_while_closed, "nfs", removed_while_closed;
    file_removed_twice, "file", removed_twice;
    nfs_removed_twice, "nfs", removed_twice;
    file_directories_moved, "file", directories_moved;
    file_mapped, "file", mapped;
    nfs_mapped, "nfs", mapped;
    file_odd_flags, "file", odd_flags;
    nfs_odd_flags, "nfs", odd_flags;
    s3_names, "s3", object_names;
    oss_names, "oss", object_names;
    s3_content, "s3", content;
    oss_content, "oss", content;
    s3_removed_while_open, "s3", removed_while_open;
    oss_removed_while_open, "oss", removed_while_open;
    s3_mapped, "s3", mapped;
    oss_mapped, "oss", mapped;
    s3_odd_flags, "s3", odd_flags;
    s3_closed_by_children, "s3", closed_by_children;
    oss_odd_flags, "oss", odd_flags;
    s3_large_file, "s3", large_file;
    oss_large_file, "oss", large_file;
    minio_content, "minio", content;
    minio_removed_while_open, "minio", removed_while_open;
    minio_checkpoint, "minio", checkpoint;
}
