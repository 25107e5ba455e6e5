//! Tests a worker whose cache disk stops responding. The disk is a frozen ext4 file system on a
//! loop device, so this test needs root.

use crate::support::*;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Mounts the disk and freezes it on request. When its input closes, it thaws and unmounts the
/// disk, which also happens if the test is killed.
const DISK_SCRIPT: &str = "set -e
    truncate -s 128M image; mkfs.ext4 -q image; mkdir disk; mount -o loop image disk
    trap 'fsfreeze -u disk || true; umount -l disk' EXIT
    echo; read _; fsfreeze -f disk; echo; read _";

struct Disk(Child);

impl Disk {
    fn mount(dir: &Path) -> Disk {
        let mut shell = Command::new("sh");
        shell.args(["-c", DISK_SCRIPT]).current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut disk = Disk(shell.process_group(0).spawn().expect("sh"));
        disk.wait_for_step();
        disk
    }

    fn freeze(&mut self) {
        self.0.stdin.as_mut().expect("stdin").write_all(b"\n").expect("ask the script to freeze");
        self.wait_for_step();
    }

    fn wait_for_step(&mut self) {
        self.0.stdout.as_mut().expect("stdout").read_exact(&mut [0]).expect("the script failed");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Waiting closes the script's input.
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_succeed_while_the_cache_disk_hangs() {
    const BYTES: u64 = 12 << 20;
    let (dir, origin) = (tempfile::tempdir().expect("dir"), FakeOrigin::new());
    let mounted = Disk::mount(dir.path());
    let worker = start(config("w", disk(&dir.path().join("disk/cache"), 64 << 20)), &origin).await;
    // The disk must thaw before the worker is dropped.
    let mut mounted = mounted;
    mounted.freeze();
    let (peers, content) = (peers(&[&worker]), pattern(1, BYTES as usize));
    let file = origin.put("f", "1", content.clone());
    for start in (0..BYTES).step_by(4 << 20) {
        let (data, _) = read(&peers, &file, start..start + (4 << 20)).await.expect("read");
        assert!(data == content[start as usize..][..4 << 20], "wrong data at {start}");
    }
}
