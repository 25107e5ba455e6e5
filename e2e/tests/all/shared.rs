//! Tests shared mounts (`-o subpath=`). One mount process serves a source for the whole host, and
//! each user gets a bind mount of a subdirectory.

use crate::stores::{HubState, serve_hub};
use efc_e2e::{Cluster, WorkerSpec, program, sized, wait_for, within};
use efc_testkit::{assert_in_time, scratch};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A simulated host with its own run directory, which also holds the mount points.
struct SharedMountHost {
    run: tempfile::TempDir,
    url: String,
    master: String,
}

impl Drop for SharedMountHost {
    fn drop(&mut self) {
        // Detach any mounts that a panic left behind.
        for mountpoint in mounted(self.run.path()) {
            let _ = Command::new("timeout").args(["10", "umount", "-l"]).arg(mountpoint).output();
        }
    }
}

impl SharedMountHost {
    fn efc_fuse(&self, args: &[&str]) -> Output {
        let mut run = Command::new("timeout");
        run.arg("60").arg(program("efc").expect("program")).args(args).env("EFC_RUN_DIR", self.run.path());
        run.env("HF_TOKEN", "hf_test").output().expect("run")
    }

    fn mount(&self, sub: &str, at: &Path, options: &str) -> Output {
        let all = format!("{},{options},subpath={sub}", self.master);
        let log = self.run.path().join("mount.log");
        let args = ["mount", &self.url, at.to_str().expect("utf8"), "-o", &all, "--log-file"];
        self.efc_fuse(&[&args[..], &[log.to_str().expect("utf8")]].concat())
    }

    /// Returns the pids of the supervisors and mount processes of the shared mounts.
    fn processes(&self) -> Vec<u32> {
        let all = fs::read_dir("/proc").expect("proc").filter_map(|e| e.ok()?.file_name().to_str()?.parse().ok());
        let run = self.run.path().to_str().expect("utf8").to_string();
        let is_ours = |pid: &u32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains(&format!("{run}/shared"))
        };
        all.filter(is_ours).collect()
    }
}

/// Returns the mount points under a directory.
fn mounted(dir: &Path) -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mounts").expect("mounts");
    let mountpoints = text.lines().filter_map(|l| l.split(' ').nth(1)).map(PathBuf::from);
    mountpoints.filter(|p| p.starts_with(dir)).collect()
}

fn assert_success(out: &Output) {
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

fn refused(out: &Output, why: &str) {
    let message = String::from_utf8_lossy(&out.stderr);
    assert!(!out.status.success() && message.contains(why), "{message}");
}

#[test]
fn many_mounts_of_a_source_share_one_process() {
    let mounts = sized(500, 60);
    let data = scratch("shared").expect("scratch");
    for i in 0..mounts {
        let dir = data.path().join(format!("d/{i}"));
        fs::create_dir_all(&dir).expect("mkdir");
        fs::write(dir.join("f"), format!("{i}")).expect("write");
    }
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let run = tempfile::Builder::new().prefix("run").tempdir_in("/tmp").expect("dir");
    let node = SharedMountHost { run, url: format!("file://{}", data.path().display()), master: cluster.option() };
    let at = |i: usize| node.run.path().join(format!("m{i}"));
    let mut took = Vec::new();
    for i in 0..mounts {
        fs::create_dir(at(i)).expect("mkdir");
        let begun = Instant::now();
        assert_success(&node.mount(&format!("d/{i}"), &at(i), if i % 2 == 0 { "umask=022" } else { "umask=077" }));
        took.push(begun.elapsed());
    }
    let mountpoints: Vec<PathBuf> = (0..mounts).map(at).collect();
    let read = mountpoints.clone();
    within(TIMEOUT, move || {
        for (i, mountpoint) in read.iter().enumerate() {
            assert_eq!(fs::read_to_string(mountpoint.join("f")).expect("read"), i.to_string());
        }
    });
    // Each of the two option sets has a supervisor and a mount process.
    assert_eq!(node.processes().len(), 4);
    // Commands find the shared process through any bind mount, and resolve paths under its subpath.
    let asked = node.efc_fuse(&["stats", at(0).to_str().expect("utf8"), "--json"]);
    assert_success(&asked);
    assert_success(&node.efc_fuse(&["refresh", at(0).join("f").to_str().expect("utf8")]));
    // Ignore the first mount of each option set, which had to start the process.
    took.drain(..2);
    took.sort();
    let p99 = took[took.len() * 99 / 100];
    println!("{mounts} mounts: half within {:?}, 99 of 100 within {p99:?}", took[took.len() / 2]);
    for (i, mountpoint) in mountpoints.iter().enumerate() {
        // Both ways of unmounting must work.
        match i % 3 {
            0 => assert_success(&node.efc_fuse(&["umount", mountpoint.to_str().expect("utf8")])),
            _ => assert_success(&Command::new("umount").arg(mountpoint).output().expect("umount")),
        }
    }
    wait_for("everything to end", TIMEOUT, || Ok(node.processes().is_empty() && mounted(node.run.path()).is_empty()))
        .expect("ended");
}

#[test]
fn a_shared_mount_rejects_bad_subpaths_and_restarts_on_demand() {
    let data = scratch("shared").expect("scratch");
    fs::create_dir(data.path().join("d")).expect("mkdir");
    fs::write(data.path().join("d/f"), "x").expect("write");
    std::os::unix::fs::symlink("/etc", data.path().join("out")).expect("symlink");
    std::os::unix::fs::symlink("d", data.path().join("in")).expect("symlink");
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let run = tempfile::Builder::new().prefix("run").tempdir_in("/tmp").expect("dir");
    let node = SharedMountHost { run, url: format!("file://{}", data.path().display()), master: cluster.option() };
    let at = node.run.path().join("m");
    fs::create_dir(&at).expect("mkdir");
    refused(&node.mount("nothing", &at, "ro"), "no such directory");
    refused(&node.mount("d/f", &at, "ro"), "no such directory");
    refused(&node.mount("out", &at, "ro"), "symbolic link");
    // A team could otherwise lead its next pod into another team's directory.
    refused(&node.mount("in", &at, "ro"), "symbolic link");
    refused(&node.mount("../..", &at, "ro"), "no such directory");
    assert_eq!(mounted(&at).len(), 0);
    // Mounting a new directory must work, even though the shared mount has cached its absence.
    fs::create_dir(data.path().join("nothing")).expect("mkdir");
    assert_success(&node.mount("nothing", &at, "ro"));
    assert_success(&node.efc_fuse(&["umount", at.to_str().expect("utf8")]));
    for sub in ["d", "./d", "/d/"] {
        assert_success(&node.mount(sub, &at, "ro"));
        refused(&node.mount("d", &at, "ro"), "already a mount point");
        let f = at.join("f");
        assert_eq!(within(TIMEOUT, move || fs::read_to_string(f)).expect("read"), "x");
        assert_success(&node.efc_fuse(&["umount", at.to_str().expect("utf8")]));
        // Cover remounting both before and after the shared process exits.
        if sub == "./d" {
            wait_for("the end", TIMEOUT, || Ok(node.processes().is_empty())).expect("ended");
        }
    }
    // Mount the whole source and kill the mount process. Failover works as for any other mount.
    assert_success(&node.mount("/", &at, "ro"));
    let is_supervisor =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).is_ok_and(|c| !c.trim().is_empty());
    let served: Vec<u32> = node.processes().into_iter().filter(|pid| !is_supervisor(pid)).collect();
    assert_eq!(served.len(), 1);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(served[0] as i32), nix::sys::signal::Signal::SIGKILL)
        .expect("kill");
    let f = at.join("d/f");
    assert_eq!(within(TIMEOUT, move || fs::read_to_string(f)).expect("read"), "x");
    assert_success(&node.efc_fuse(&["umount", at.to_str().expect("utf8")]));
    wait_for("the end", TIMEOUT, || Ok(node.processes().is_empty() && mounted(node.run.path()).is_empty()))
        .expect("ended");
}

#[test]
fn a_shared_mount_is_not_duplicated_and_does_not_block_new_users() {
    let data = scratch("shared").expect("scratch");
    fs::write(data.path().join("f"), "x").expect("write");
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let run = tempfile::Builder::new().prefix("run").tempdir_in("/tmp").expect("dir");
    let node = SharedMountHost { run, url: format!("file://{}", data.path().display()), master: cluster.option() };
    let (one, two) = (node.run.path().join("one"), node.run.path().join("two"));
    [&one, &two].into_iter().for_each(|d| fs::create_dir(d).expect("mkdir"));
    assert_success(&node.mount("/", &one, "ro"));
    let read = |at: &Path| {
        let f = at.join("f");
        assert_eq!(within(TIMEOUT, move || fs::read_to_string(f)).expect("read"), "x");
    };

    // A user that arrives during a takeover waits and then gets the same shared mount.
    let comm = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let server = node.processes().into_iter().find(|pid| comm(pid) == "efc-mount\n").expect("serves");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(server as i32), nix::sys::signal::Signal::SIGKILL).expect("kill");
    assert_success(&node.mount("/", &two, "ro"));
    [&one, &two].into_iter().for_each(|at| read(at));
    let shared = mounted(&node.run.path().join("shared"));
    assert_eq!((shared.len(), node.processes().len()), (1, 2), "{shared:?}");

    // A container that starts now keeps a private copy of all mounts. That must not delay new
    // users.
    let mut copy = Command::new("unshare");
    copy.args(["--mount", "--propagation", "private", "sleep", "infinity"]);
    let copy = efc_testkit::process::Guarded::spawn("copy", copy, node.run.path()).expect("unshare");
    let copied = format!("/proc/{}/mountinfo", copy.pid());
    let has = || Ok(copy.pid() != 0 && fs::read_to_string(&copied)?.contains(" - fuse.efc "));
    wait_for("the copy", TIMEOUT, has).expect("copied");
    [&one, &two].into_iter().for_each(|at| assert_success(&Command::new("umount").arg(at).output().expect("umount")));
    wait_for("the end", TIMEOUT, || Ok(mounted(node.run.path()).is_empty())).expect("unmounted");
    let begun = Instant::now();
    assert_success(&node.mount("/", &one, "ro"));
    assert_in_time("mounting beside a private copy", begun.elapsed(), Duration::from_secs(15));
    read(&one);
    drop(copy);

    // Abort the FUSE connection. Existing users have to mount again. The next user must get a new
    // shared mount, however far the old process's shutdown has progressed.
    for (i, [dead, next]) in [[&one, &two], [&two, &one]].into_iter().cycle().take(20).enumerate() {
        let device = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
        let device = device.lines().find(|l| l.contains(dead.to_str().expect("utf8"))).expect("mounted");
        let number = device.split([' ', ':']).nth(3).expect("minor number");
        efc_testkit::fuse::abort(number.parse().expect("a number")).expect("abort");
        std::thread::sleep(Duration::from_millis(i as u64));
        assert_success(&node.mount("/", next, "ro"));
        read(next);
    }
    [&one, &two].into_iter().for_each(|at| assert_success(&node.efc_fuse(&["umount", at.to_str().expect("utf8")])));
    wait_for("the end", TIMEOUT, || Ok(node.processes().is_empty() && mounted(node.run.path()).is_empty()))
        .expect("ended");
}

/// Mounts `url` once, and twice more after `publish`. Returns what the three mounts have in `file`.
fn read_around_a_new_version(
    cluster: &Cluster,
    url: &str,
    options: &str,
    file: &str,
    publish: impl Fn(),
) -> [String; 3] {
    let run = tempfile::Builder::new().prefix("run").tempdir_in("/tmp").expect("dir");
    let node = SharedMountHost { run, url: url.into(), master: cluster.option() };
    let mount = |name: &str| {
        let at = node.run.path().join(name);
        fs::create_dir(&at).expect("mkdir");
        assert_success(&node.mount("/", &at, options));
        at.join(file)
    };
    let old = mount("old");
    publish();
    let files = [old, mount("new"), mount("another")];
    assert_eq!(node.processes().len(), 4, "each version has one supervisor and one mount process");
    within(TIMEOUT, move || files.map(|file| fs::read_to_string(file).expect("read")))
}

#[test]
fn a_new_user_gets_the_latest_snapshot_and_an_earlier_one_keeps_its_own() -> anyhow::Result<()> {
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    for wanted in ["latest", "auto"] {
        let data = scratch("shared")?;
        let url = format!("file://{}", data.path().display());
        let publish = |name: &str| {
            // A file that stays as it is remains readable in every snapshot.
            fs::write(data.path().join(name), name).expect("write");
            _ = fs::remove_file(data.path().join("version"));
            std::os::unix::fs::symlink(name, data.path().join("version")).expect("symlink");
            cluster.efc(&["snapshot", "create", &url, name]).expect("snapshot");
        };
        publish("v1");
        let read =
            read_around_a_new_version(&cluster, &url, &format!("snapshot={wanted}"), "version", || publish("v2"));
        assert_eq!(read, ["v1", "v2", "v2"]);
    }
    Ok(())
}

#[test]
fn a_new_user_gets_the_latest_commit_of_a_branch() -> anyhow::Result<()> {
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    let state: &HubState = Box::leak(Box::default());
    let (_hub, hub) = serve_hub(state)?;
    let options = format!("endpoint={hub},prefetch=off");
    let push = || state.commits.store(1, Relaxed);
    let read = read_around_a_new_version(&cluster, "hf://org/model@refs%2Fpr%2F1", &options, "first", push);
    assert_eq!(read, [1, 2, 2].map(|commit| format!("{commit:040}")));
    Ok(())
}
