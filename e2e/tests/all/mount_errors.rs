//! Tests mounting and unmounting errors. A failed mount must exit with the right code, explain the
//! cause and the fix in one sentence, and leave nothing mounted.

use efc_e2e::program;
use efc_testkit::oss::{OssOptions, OssServer};
use efc_testkit::process::scratch;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;

/// Unmounts a mount point on drop, including after a panic.
struct UnmountGuard<'a>(&'a Path);

impl Drop for UnmountGuard<'_> {
    fn drop(&mut self) {
        // This fails harmlessly if the test has already unmounted.
        let _ = Command::new("timeout").args(["10", "umount", "-l"]).arg(self.0).output();
    }
}

/// Creates a temporary directory that contains a source directory and a mount point.
fn source_and_mountpoint(name: &str) -> (TempDir, PathBuf, PathBuf) {
    let dir = scratch(name).expect("dir");
    let (src, mnt) = (dir.path().join("src"), dir.path().join("mnt"));
    std::fs::create_dir(&src).expect("src");
    std::fs::create_dir(&mnt).expect("mnt");
    (dir, src, mnt)
}

fn efc(command: &str, path: &Path) -> Output {
    let mut c = Command::new("timeout");
    c.arg("60").arg(program("efc").expect("built")).args(command.split(' ')).arg(path).output().expect("run efc")
}

/// Runs `efc mount` to completion, with a timeout.
fn mount(source: &str, mountpoint: &Path, options: &str, keys: (&str, &str)) -> Output {
    let mut c = Command::new("timeout");
    c.arg("60").arg(program("efc").expect("built")).arg("mount").arg(source).arg(mountpoint);
    let data = mountpoint.with_extension("data");
    let log = mountpoint.with_extension("log");
    c.arg("-o").arg(format!("data_dir={}", data.display())).arg("--log-file").arg(log);
    if !options.is_empty() {
        c.arg("-o").arg(options);
    }
    c.env("AWS_ACCESS_KEY_ID", keys.0).env("AWS_SECRET_ACCESS_KEY", keys.1);
    c.output().expect("run efc")
}

fn umount(mountpoint: &Path) -> Output {
    efc("umount", mountpoint)
}

fn refused(what: &str, out: &Output, code: i32, words: &[&str], mountpoint: &Path) {
    let message = String::from_utf8_lossy(&out.stderr).into_owned();
    assert_eq!(out.status.code(), Some(code), "{what}: {message}");
    assert_eq!(message.trim().lines().count(), 1, "{what}: expected one line, got: {message}");
    for word in words {
        assert!(message.contains(word), "{what}: `{word}` is not in: {message}");
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
    assert!(!mounts.contains(&format!(" {} ", mountpoint.display())), "{what}: left mounted");
}

#[test]
fn a_failed_mount_names_the_cause_and_leaves_nothing_mounted() {
    let server = OssServer::start_with(OssOptions::s3()).expect("server");
    server.create_bucket("there");
    let keys = server.target();
    let good = (keys.key_id.as_str(), keys.secret.as_str());
    let dir = scratch("errors").expect("dir");
    let mnt = dir.path().join("mnt");
    std::fs::create_dir(&mnt).expect("mountpoint");
    let endpoint = format!("endpoint={}", server.endpoint());

    let out = mount("s3://nowhere", &mnt, &endpoint, good);
    refused("wrong bucket", &out, 3, &["bucket", "nowhere"], &mnt);
    let out = mount("s3://there", &mnt, &endpoint, (good.0, "wrong"));
    refused("wrong key", &out, 4, &["refused", "secret"], &mnt);
    let out = mount("s3://there", &mnt, "endpoint=http://127.0.0.1:9,timeout=2s", good);
    refused("unreachable host", &out, 5, &["127.0.0.1:9"], &mnt);
    let out = mount("s3://there", &mnt, "nonsense=1", good);
    refused("unknown option", &out, 2, &["nonsense", "--help"], &mnt);
    let out = mount("s3://there", &mnt, &format!("{endpoint},cache_size=1GiB"), good);
    refused("a size without its directory", &out, 2, &["cache_size", "cache_dir"], &mnt);
    for option in ["cache_memory", "memory"] {
        let out = mount("s3://there", &mnt, &format!("{endpoint},{option}=900TiB"), good);
        refused("more memory than the host has", &out, 2, &[&format!("`{option}`"), "has only"], &mnt);
    }
    for frozen in ["consistency=immutable", "snapshot=auto"] {
        let out = mount("s3://there/typo", &mnt, &format!("{endpoint},{frozen}"), good);
        refused("a prefix that would stay empty", &out, 3, &["typo", "no objects"], &mnt);
    }
    let out = mount("ftp://there", &mnt, "", good);
    refused("unknown scheme", &out, 2, &["ftp"], &mnt);
    let out = mount("dataset://there", &mnt, "", good);
    refused("dataset without masters", &out, 2, &["master="], &mnt);
    let out = mount("dataset://there", &mnt, &endpoint, good);
    refused("an option that is the dataset's", &out, 2, &["endpoint", "dataset"], &mnt);
    let out = mount("file:///nonexistent/dir", &mnt, "", good);
    refused("missing directory", &out, 3, &["/nonexistent/dir"], &mnt);
    let out = mount("nfs://127.0.0.1:9/export", &mnt, "timeout=2s,mount_port=9", good);
    refused("no NFS server", &out, 5, &["127.0.0.1"], &mnt);
    let absent = dir.path().join("absent");
    let out = mount("s3://there", &absent, &endpoint, good);
    refused("missing mountpoint", &out, 3, &["absent", "create"], &absent);
    let file = dir.path().join("file");
    std::fs::write(&file, b"x").expect("file");
    let out = mount("s3://there", &file, &endpoint, good);
    refused("mountpoint is a file", &out, 3, &["not a directory"], &file);
}

#[test]
fn a_background_mount_prints_its_doubts() {
    let (server, (_dir, _, mnt)) = (efc_e2e::s3_with_bucket(), source_and_mountpoint("doubts"));
    server.put("b", "full/a", "a");
    server.put("b", "marked/", "");
    let (keys, _left) = (server.target(), UnmountGuard(&mnt));
    for (source, options, doubts) in [
        ("s3://b/full", "ro", &[][..]),
        ("s3://b/marked", "rw,staging_size=64MiB", &[]),
        ("s3://b/full", "acregmin=1,staging_size=1GiB", &["`staging_size` has no effect", "`acregmin` has no effect"]),
        ("s3://b/new", "rw,staging_size=900TiB", &["holds only", "s3://b/new/ has no objects"]),
    ] {
        let options = format!("endpoint={},{options}", server.endpoint());
        let out = mount(source, &mnt, &options, (&keys.key_id, &keys.secret));
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success() && umount(&mnt).status.success(), "{options}: {said}");
        assert_eq!(said.lines().count(), doubts.len(), "{options}: {said}");
        assert!(said.lines().zip(doubts).all(|(line, doubt)| line.contains(doubt)), "{options}: {said}");
    }
}

#[test]
fn a_mountpoint_can_be_reused_immediately_after_unmount() {
    let (_dir, src, mnt) = source_and_mountpoint("again");
    let _left = UnmountGuard(&mnt);
    for _ in 0..3 {
        for out in [mount(&format!("file://{}", src.display()), &mnt, "", ("", "")), umount(&mnt)] {
            assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        }
    }
}

#[test]
fn new_options_are_reviewed_like_those_of_a_new_mount() {
    let (_dir, src, mnt) = source_and_mountpoint("new-options");
    let _left = UnmountGuard(&mnt);
    assert!(mount(&format!("file://{}", src.display()), &mnt, "", ("", "")).status.success());
    for (command, is_accepted, text) in [
        ("upgrade -o staging_size=1GiB", true, "`staging_size` has no effect"),
        ("upgrade -o memory=900TiB", false, "has only"),
    ] {
        let out = efc(command, &mnt);
        assert!(out.status.success() == is_accepted && String::from_utf8_lossy(&out.stderr).contains(text), "{out:?}");
    }
    assert!(umount(&mnt).status.success());
}

#[test]
fn cache_commands_follow_a_link_in_a_mount() {
    let (_dir, src, mnt) = source_and_mountpoint("links");
    std::fs::create_dir(src.join("v1")).expect("directory");
    std::fs::write(src.join("v1/model"), "weights").expect("file");
    std::os::unix::fs::symlink("v1", src.join("latest")).expect("link");
    let _left = UnmountGuard(&mnt);
    assert!(mount(&format!("file://{}", src.display()), &mnt, "", ("", "")).status.success());
    for (command, path) in [("warmup", "latest"), ("cache pin", "latest"), ("cache stat", "latest/model")] {
        let out = efc(&format!("{command} --json"), &mnt.join(path));
        let report: serde_json::Value = serde_json::from_slice(&out.stdout).expect(command);
        assert!(out.status.success() && report["files"] == 1, "{command}: {out:?}");
    }
    // A list can have millions of lines, so nothing looks them up through the kernel.
    std::fs::write(src.join("list"), format!("{}/latest\n", mnt.display())).expect("list");
    let out = efc("warmup --list-from", &src.join("list"));
    assert!(!out.status.success() && format!("{out:?}").contains("symbolic link"), "{out:?}");
    assert!(umount(&mnt).status.success());
}

#[test]
fn commands_end_quietly_if_nobody_reads_their_output() {
    let (_dir, src, mnt) = source_and_mountpoint("closed-pipe");
    let _left = UnmountGuard(&mnt);
    assert!(mount(&format!("file://{}", src.display()), &mnt, "", ("", "")).status.success());
    for command in ["stats .", "stats . --watch 1", "logs .", "history .", "refresh .", "completion bash"] {
        let (_, closed) = std::io::pipe().expect("create a pipe");
        let args = command.split(' ').map(|arg| if arg == "." { mnt.as_os_str() } else { arg.as_ref() });
        let mut c = Command::new("timeout");
        let out = c.arg("60").arg(program("efc").expect("built")).args(args).stdout(closed).output().expect("run efc");
        assert!(out.status.success() && out.stderr.is_empty(), "{command}: {out:?}");
    }
    assert!(umount(&mnt).status.success());
}

#[test]
fn a_busy_mountpoint_is_refused_and_left_as_it_was() {
    let (_dir, src, mnt) = source_and_mountpoint("busy");
    let _left = UnmountGuard(&mnt);
    let source = format!("file://{}", src.display());
    let first = mount(&source, &mnt, "", ("", ""));
    assert!(first.status.success(), "{}", String::from_utf8_lossy(&first.stderr));
    let again = mount(&source, &mnt, "", ("", ""));
    let gone = umount(&mnt);
    let message = String::from_utf8_lossy(&again.stderr);
    assert_eq!(again.status.code(), Some(6), "{message}");
    assert!(message.contains("already a mount point"), "{message}");
    assert!(gone.status.success(), "{}", String::from_utf8_lossy(&gone.stderr));
    // A second unmount reports that nothing is mounted.
    assert_eq!(umount(&mnt).status.code(), Some(3));
}

#[test]
fn umount_waits_for_a_briefly_busy_mount() {
    let (_dir, src, mnt) = source_and_mountpoint("moment");
    std::fs::write(src.join("f"), "there").expect("file");
    let _left = UnmountGuard(&mnt);
    let done = mount(&format!("file://{}", src.display()), &mnt, "", ("", ""));
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let file = std::fs::File::open(mnt.join("f")).expect("open");
    let refused = umount(&mnt);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    let closed = std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        drop(file);
    });
    let gone = umount(&mnt);
    closed.join().expect("closed");
    assert!(refused.status.code() == Some(6) && message.contains("in use"), "{message}");
    assert!(gone.status.success(), "{}", String::from_utf8_lossy(&gone.stderr));
}

/// The symlink `/sbin/mount.efc`, through which mount(8) finds EFC. It is removed on drop if this
/// test created it.
struct Helper(bool);

impl Helper {
    fn install() -> Helper {
        Helper(std::os::unix::fs::symlink(program("efc").expect("built"), "/sbin/mount.efc").is_ok())
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if self.0 {
            let _ = std::fs::remove_file("/sbin/mount.efc");
        }
    }
}

#[test]
fn the_system_mount_and_umount_commands_work() {
    let _helper = Helper::install();
    let (dir, src, mnt) = source_and_mountpoint("mount8");
    std::fs::write(src.join("hello"), "there").expect("file");
    let options = format!("noatime,uid=5,data_dir={}", dir.path().join("data").display());
    let run = |program: &str, args: &[&str]| {
        let out = Command::new("timeout").arg("60").arg(program).args(args).output().expect("run");
        assert!(out.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8_lossy(&out.stdout).into_owned()
    };
    let (source, at) = (format!("file://{}", src.display()), mnt.display().to_string());
    run("mount", &["-t", "efc", &source, &at, "-o", &options]);
    let output = run("cat", &[&format!("{at}/hello")]);
    let owner = run("stat", &["-c", "%u", &format!("{at}/hello")]);
    run("umount", &[&at]);
    assert_eq!((output.as_str(), owner.trim()), ("there", "5"));
    run("mount", &["--fake", "-t", "efc", &source, &at, "-o", &options]);
    assert!(!run("cat", &["/proc/mounts"]).contains(&at));
    run("mount", &["-r", "-t", "efc", &source, &at, "-o", &format!("writable,{options}2")]);
    let refusal = run("sh", &["-c", &format!("touch {at}/new 2>&1; umount {at}")]);
    assert!(refusal.contains("Read-only"), "{refusal}");

    // This line was written for the kernel's NFS client, and only its type has changed.
    let (server, fstab) = (efc_testkit::Ganesha::start(&src).expect("ganesha"), format!("{at}.fstab"));
    let theirs = format!("nfsvers=4.1,port={},rsize=1048576,hard,timeo=600,_netdev,x-systemd.automount", server.port());
    std::fs::write(&fstab, format!("127.0.0.1:{} {at} efc {theirs},{options}4 0 0\n", src.display())).expect("fstab");
    // The second call must see that the line is mounted.
    (0..2).for_each(|_| drop(run("mount", &["--all", "--fstab", &fstab])));
    run("cp", &[&format!("{at}/hello"), &format!("{at}/copy")]);
    run("umount", &[&at]);
    assert_eq!(std::fs::read(src.join("copy")).expect("the copy"), b"there");
}

#[test]
fn a_missing_dev_fuse_is_reported() {
    let dir = scratch("nofuse").expect("dir");
    let mnt = dir.path().join("mnt");
    std::fs::create_dir(&mnt).expect("mnt");
    // Use a private mount namespace in which /dev contains only /dev/null.
    let script = "mount -t tmpfs none /dev && mknod /dev/null c 1 3 && exec \"$0\" \"$@\"";
    let out = Command::new("timeout")
        .args(["60", "unshare", "-m", "sh", "-c", script])
        .arg(program("efc").expect("built"))
        .arg("mount")
        .arg(format!("file://{}", dir.path().display()))
        .arg(&mnt)
        .output()
        .expect("run");
    refused("no /dev/fuse", &out, 7, &["/dev/fuse"], &mnt);
}

#[test]
fn a_first_mount_process_that_fails_after_mounting_gets_no_successor() {
    let (_dir, src, mnt) = source_and_mountpoint("late");
    // The control socket needs the directory /run/efc.
    let script = "mount -t tmpfs none /run; touch /run/efc; $0 mount file://$1 $2 -o data_dir=/run/state 2>&1; \
                  grep -c $2 /proc/mounts; grep -c 'take over' /run/state/mount.log";
    let mut private = Command::new("timeout");
    private.args(["60", "unshare", "-m", "sh", "-c", script]).arg(program("efc").expect("built"));
    let output = String::from_utf8(private.args([src, mnt]).output().expect("run").stdout).expect("text");
    assert!(output.contains("/run/efc") && output.ends_with("\n0\n0\n"), "{output}");
}
