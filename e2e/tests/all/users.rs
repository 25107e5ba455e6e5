//! Tests users without root, and pods that run in a user namespace (`hostUsers: false`).
//!
//! Root in such a pod is an ordinary user on the host. The container runtime translates file
//! ownership with an idmapped mount of the volume.

use efc_e2e::kernel::{Feature, lacks};
use efc_e2e::{Source, within};
use efc_testkit::process::Guarded;
use efc_testkit::scratch;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The host uid that maps to root in the pod.
const ROOT_OF_POD: u32 = 100_000;

struct UserNamespacePod {
    process: Guarded,
    volume: PathBuf,
    _dir: tempfile::TempDir,
}

impl UserNamespacePod {
    fn start(volume: &Path) -> UserNamespacePod {
        let dir = scratch("pod").expect("scratch");
        let mut command = Command::new("unshare");
        command.args(["--user", "sleep", "infinity"]);
        let mut process = Guarded::spawn("pod", command, dir.path()).expect("pod");
        let proc = PathBuf::from(format!("/proc/{}", process.pid()));
        let is_apart = || fs::read_link(proc.join("ns/user")).ok() != fs::read_link("/proc/self/ns/user").ok();
        process.wait_until("a new user namespace", TIMEOUT, is_apart).expect("up");
        for map in ["uid_map", "gid_map"] {
            fs::write(proc.join(map), format!("0 {ROOT_OF_POD} 65536\n")).expect("map");
        }
        let pod = UserNamespacePod { volume: dir.path().join("volume"), process, _dir: dir };
        fs::create_dir(&pod.volume).expect("mkdir");
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = open_tree(CWD, volume, flags).expect("open_tree");
        let users = File::open(proc.join("ns/user")).expect("users");
        let wanted = libc::mount_attr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: users.as_raw_fd() as u64,
        };
        // SAFETY: `path` is a valid C string, and the size argument is the size of `wanted`.
        let status = unsafe {
            let (path, flags) = (c"".as_ptr(), libc::AT_EMPTY_PATH);
            libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), path, flags, &wanted, size_of_val(&wanted))
        };
        assert_eq!(status, 0, "mount_setattr: {}", io::Error::last_os_error());
        move_mount(&tree, "", CWD, &pod.volume, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).expect("move_mount");
        pod
    }

    /// Runs a shell command in the volume as the pod's user `id`, and returns its output.
    fn run(&self, id: u32, command: &str) -> String {
        let mut enter = Command::new("timeout");
        enter.args(["60", "nsenter", "--user", "--target", &self.process.pid().to_string()]);
        enter.args(["--setuid", &id.to_string(), "--setgid", &id.to_string(), "sh", "-c", command]);
        let output = enter.current_dir(&self.volume).output().expect("nsenter");
        [output.stdout, output.stderr].map(|t| String::from_utf8_lossy(&t).into_owned()).concat()
    }
}

impl Drop for UserNamespacePod {
    fn drop(&mut self) {
        // The volume is not mounted if the test failed early.
        let _ = unmount(&self.volume, UnmountFlags::DETACH);
    }
}

fn owner(path: &Path) -> (u32, u32) {
    let meta = fs::symlink_metadata(path).expect("stat");
    (meta.uid(), meta.gid())
}

/// Checks that files are stored with the ids that the pod sees, before and after a takeover.
fn check_idmapped_ownership(kind: &str) {
    if lacks(Feature::IdmappedMounts) {
        return;
    }
    let source = Source::new(kind);
    let mount = source.mount(&["rw"]);
    let at = mount.path.clone();
    let pod = within(TIMEOUT, move || {
        let pod = UserNamespacePod::start(&at);
        let make = "umask 022; mkdir d; echo x >d/f; ln -s f d/l; chmod 1777 d; stat -c %u:%g d d/f d/l";
        assert_eq!(pod.run(0, make), "0:0\n".repeat(3));
        for name in ["d", "d/f", "d/l"] {
            assert_eq!(owner(&at.join(name)), (0, 0), "{name}");
            assert_eq!(owner(&pod.volume.join(name)), (ROOT_OF_POD, ROOT_OF_POD), "{name}");
        }
        assert_eq!(pod.run(7, "echo y >d/mine; stat -c %u:%g d/mine; cat d/f"), "7:7\nx\n");
        assert!(pod.run(7, "echo y >d/f").contains("Permission denied"));
        assert_eq!(pod.run(0, "chown 5:6 d/mine; stat -c %u:%g d/mine"), "5:6\n");
        assert_eq!(owner(&at.join("d/mine")), (5, 6));
        // Root on the host can give a file to a uid that is not mapped in the pod.
        fs::write(at.join("d/foreign"), "z").expect("write");
        chown(at.join("d/foreign"), Some(200_000), None).expect("chown");
        assert!(pod.run(0, "stat -c %u d/foreign; echo >d/foreign").starts_with("65534\n"));
        pod
    });
    mount.kill_server();
    let at = mount.path.clone();
    within(TIMEOUT, move || {
        assert_eq!(pod.run(7, "echo z >d/later; stat -c %u:%g d/later"), "7:7\n");
        assert_eq!(owner(&at.join("d/later")), (7, 7));
    });
    mount.finish(&["starting a successor"]).expect("log");
}

#[test]
fn idmapped_pods_own_their_files_in_a_directory() {
    check_idmapped_ownership("file");
}

#[test]
fn idmapped_pods_own_their_files_on_a_nas() {
    check_idmapped_ownership("nfs");
}

#[test]
fn idmapped_pods_own_their_files_in_a_bucket() {
    check_idmapped_ownership("s3");
}

/// An ordinary user mounts with default directories, survives a takeover, and unmounts.
#[test]
fn a_user_mounts_through_fusermount_or_in_a_user_namespace() {
    // The user may be unable to reach the build directory or to open the host's /dev/fuse.
    let prepare = r#"
        exec 3<"$0"
        mount -t tmpfs none /mnt
        cat <&3 >/mnt/efc; chmod 755 /mnt/efc
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        mkdir -p /mnt/home/origin /mnt/home/m; chown -R 65534:65534 /mnt/home; cd /mnt/home
        env -i PATH="$PATH" HOME=/mnt/home setpriv --reuid 65534 --regid 65534 --clear-groups $1 sh -exc "$2""#;
    let use_mount = r#"
        /mnt/efc mount file:///mnt/home/origin m -o rw,cache_memory=64MiB
        echo before >m/f
        kill -KILL $(/mnt/efc stats m | sed -n 's/.*(pid \([0-9]*\),.*/\1/p')
        echo after >>m/f
        if /mnt/efc umount m 2>said <m/f; then exit 1; fi
        grep "in use" said
        /mnt/efc umount m
        test ! -e m/f
        test "$(cat origin/f | xargs)" = "before after""#;
    for enter in ["", "unshare -Urm"] {
        let mut command = Command::new("timeout");
        command.args([
            "-sKILL",
            "60",
            "unshare",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
            prepare,
        ]);
        let out = command.arg(efc_e2e::program("efc").expect("built")).args([enter, use_mount]).output().expect("sh");
        assert!(out.status.success(), "`{enter}`: {}", String::from_utf8_lossy(&out.stderr));
    }
}
