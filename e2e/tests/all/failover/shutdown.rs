//! Tests shutting down a mount during or after a takeover, in which a successor replaces the mount
//! process. No data may be lost and nothing may hang.

use super::live::kill_and_await_successor;
use super::upgrade::efc_fuse;
use super::write::{KEYS, TestOrigin, rig};
use efc_e2e::load::TIMEOUT;
use efc_e2e::{Mount, wait_for, within};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

#[test]
fn takeover_tolerates_a_missing_silly_rename_directory() {
    let r = rig("nfs", &["fault=latency=500ms"]);
    let TestOrigin::Nfs(exported, _) = &r.origin else { unreachable!("an NFS server") };
    let (here, there) = (r.mount.path.join("d"), exported.path().join(".efc-removed-open"));
    let aside = there.clone();
    within(TIMEOUT, move || {
        fs::create_dir(&here).expect("mkdir");
        let file = File::create(here.join("f")).expect("create");
        fs::remove_file(here.join("f")).expect("unlink");
        assert_eq!(fs::read_dir(aside).expect("origin").count(), 1);
        drop(file);
    });
    // Unlinking the open file only moved it to a hidden directory (a "silly rename"). The mount
    // process has started to remove the file from there, but dies before it learns the result.
    std::thread::sleep(Duration::from_millis(200));
    fs::remove_dir_all(there).expect("remove at the origin");
    kill_and_await_successor(&r.mount);
    r.unmount(&["the mount process is gone"]);
}

#[test]
fn sigterm_during_a_takeover_flushes_all_dirty_files() {
    let r = rig("s3", &[]);
    let TestOrigin::Bucket(server) = &r.origin else { unreachable!("a bucket") };
    let mut options = vec!["rw".to_string(), "writeback".into(), "fault=latency=200ms".into(), r.cluster.option()];
    options.extend(r.origin.options());
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    // With these delays, the signal reaches the successor as it starts, just before it serves, and
    // while it serves.
    for delay_ms in [0, 30, 300, 900, 1500] {
        let m = Mount::start(&r.origin.url(), &options, &KEYS).expect("mount");
        let (at, supervisor, before) = (m.path.clone(), m.supervisor(), m.pid());
        within(TIMEOUT, move || {
            for i in 0..20 {
                fs::write(at.join(format!("{delay_ms}-{i}")), format!("file {i}")).expect("write");
            }
        });
        m.kill_server();
        wait_for("another process", TIMEOUT, || Ok(![before, supervisor].contains(&m.pid()))).expect("another");
        let successor = m.pid();
        std::thread::sleep(Duration::from_millis(delay_ms));
        // Signal both processes together, as a terminal or a service manager does.
        for pid in [successor, supervisor] {
            // One may already have exited in response to the other's exit.
            let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
        }
        m.wait_for_exit().expect("a clean exit");
        let missing: Vec<u32> = (0..20)
            .filter(|i| server.get("b", format!("{delay_ms}-{i}")) != Some(format!("file {i}").into()))
            .collect();
        assert!(missing.is_empty(), "{delay_ms} ms: {missing:?}");
    }
    r.unmount(&[]);
}

#[test]
fn open_files_of_a_lazily_unmounted_mount_survive_a_takeover() {
    let r = rig("s3", &[]);
    let at = r.mount.path.join("f");
    let mut file = within(TIMEOUT, move || {
        let mut file = File::create(at).expect("create");
        file.write_all(b"before ").expect("write");
        file
    });
    let out = efc_fuse(&r.mount, "umount", &["--lazy"]);
    assert!(out.status.success(), "{out:?}");
    let before = r.mount.pid();
    r.mount.kill_server();
    let file = within(TIMEOUT, move || {
        file.write_all(b"and after").expect("write");
        file.sync_all().expect("sync");
        file
    });
    assert_ne!(r.mount.pid(), before);
    within(TIMEOUT, move || drop(file));
    r.mount.wait_for_exit().expect("the mount should exit after the last close");
    let seen = r.other.path.join("f");
    assert_eq!(within(TIMEOUT, move || fs::read_to_string(seen).expect("read")), "before and after");
    r.other.finish(&[]).expect("log");
}
