//! Tests what a mount needs to take the place of Linux's NFS client.

use anyhow::Result;
use efc_e2e::{Cluster, Mount, WorkerSpec, run_in, wait_for, within};
use efc_testkit::{Ganesha, GaneshaOptions, scratch};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::{self, File, OpenOptions};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(90);
/// How mount(8) passes on `server:/export`.
const FSTAB: &str = "fsname=server:/export";

struct Nas {
    server: Ganesha,
    dir: TempDir,
}

impl Nas {
    fn start(options: GaneshaOptions) -> Result<Nas> {
        let dir = scratch("nas")?;
        Ok(Nas { server: Ganesha::start_with(dir.path(), &options)?, dir })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn mount(&self, options: &[&str]) -> Result<Mount> {
        Mount::start(&self.server.url(), options, &[])
    }

    fn version_3(&self) -> String {
        format!("mount_port={}", self.server.mount_port())
    }
}

fn open(mount: &Mount, name: &str) -> File {
    let path = mount.path.join(name);
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).expect("open")
}

/// Locks all of a file for its open file description, without waiting.
fn try_lock(file: &File, kind: i32) -> Result<(), Errno> {
    let range = libc::flock { l_type: kind as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_SETLK(&range)).map(drop)
}

/// Lets each mount add to one counter ten times, under locks.
fn count(mounts: &[&Mount]) {
    let files = Vec::from_iter(mounts.iter().map(|mount| open(mount, "counter")));
    let add = |file: &File| {
        file.lock().expect("lock");
        let mut count = [0];
        file.read_at(&mut count, 0).expect("read");
        file.write_all_at(&[count[0] + 1], 0).expect("write");
        file.unlock().expect("unlock");
    };
    within(TIMEOUT, move || {
        std::thread::scope(|s| files.iter().for_each(|file| drop(s.spawn(move || (0..10).for_each(|_| add(file))))));
    });
}

#[test]
fn hosts_without_a_cluster_share_the_locks_of_the_server() -> Result<()> {
    let nas = Nas::start(GaneshaOptions { only_v4: true, ..Default::default() })?;
    let mounts = [nas.mount(&["rw"])?, nas.mount(&["rw,writeback"])?, nas.mount(&["rw,consistency=ttl=60"])?];
    count(&mounts.each_ref());
    assert_eq!(fs::read(nas.at("counter"))?, [30]);

    let reader = nas.mount(&["ro"])?;
    let (writing, reading) = (open(&mounts[0], "counter"), File::open(reader.path.join("counter"))?);
    let mut seen = [0];
    reading.read_at(&mut seen, 0)?;
    try_lock(&writing, libc::F_WRLCK)?;
    writing.write_all_at(&[99], 0)?;
    assert_eq!(try_lock(&reading, libc::F_RDLCK), Err(Errno::EAGAIN));
    try_lock(&writing, libc::F_UNLCK)?;
    try_lock(&reading, libc::F_RDLCK)?;
    reading.read_at(&mut seen, 0)?;
    assert_eq!((seen, try_lock(&writing, libc::F_WRLCK)), ([99], Err(Errno::EAGAIN)));
    drop(reading);
    wait_for("the end of the reader's lock", TIMEOUT, || Ok(try_lock(&writing, libc::F_WRLCK).is_ok()))?;
    drop(writing);
    mounts.into_iter().chain([reader]).try_for_each(|mount| mount.finish(&[]))
}

#[test]
fn a_user_locks_her_private_file_although_the_server_squashes_root() -> Result<()> {
    let nas = Nas::start(GaneshaOptions { only_v4: true, root_squash: true, ..Default::default() })?;
    run_in(nas.dir.path(), "sh", &["-c", "chmod 755 .; install -m 600 -o 1000 /dev/null own"]);
    let mount = nas.mount(&["rw"])?;
    assert_eq!(crate::permissions::run_as((1000, ""), &mount.path, "flock own echo locked"), "locked");
    mount.finish(&[])
}

#[test]
fn an_upgrade_cannot_change_the_version_of_nfs() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    fs::write(nas.at("f"), "x")?;
    let mount = nas.mount(&["rw", &nas.version_3()])?;
    let mut upgrade = std::process::Command::new(efc_e2e::program("efc")?);
    assert!(!upgrade.arg("upgrade").arg(&mount.path).args(["-o", "vers=4"]).output()?.status.success());
    assert_eq!(fs::read(mount.path.join("f"))?, b"x");
    mount.unmount()
}

#[test]
fn a_waiter_for_another_hosts_lock_keeps_nobody_out() -> Result<()> {
    let nas = Nas::start(GaneshaOptions { only_v4: true, ..Default::default() })?;
    let (theirs, ours) = (nas.mount(&["rw"])?, nas.mount(&["rw"])?);
    let (held, waiting, sharing) = (open(&theirs, "f"), open(&ours, "f"), open(&ours, "f"));
    held.lock_shared()?;
    let waiter = std::thread::spawn(move || waiting.lock());
    // Nothing shows that a request is polling the server.
    std::thread::sleep(Duration::from_millis(500));
    within(TIMEOUT, move || sharing.lock_shared())?;
    assert!(!waiter.is_finished());
    held.unlock()?;
    Ok(within(TIMEOUT, || waiter.join().expect("the waiter"))?)
}

#[test]
fn a_mount_that_fills_a_directory_opens_what_another_client_has_added() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    let mount = nas.mount(&["rw", &nas.version_3()])?;
    fs::create_dir(mount.path.join("d"))?;
    for n in 0..10 {
        fs::write(mount.path.join(format!("d/ours-{n}")), "")?;
        fs::write(nas.at(&format!("d/theirs-{n}")), "x")?;
        assert_eq!(fs::read(mount.path.join(format!("d/theirs-{n}")))?, b"x");
    }
    mount.finish(&[])
}

#[test]
fn a_lock_outlasts_a_takeover_and_a_restart_of_the_server() -> Result<()> {
    let mut nas = Nas::start(GaneshaOptions { only_v4: true, has_grace: true, ..Default::default() })?;
    let (holder, other) = (nas.mount(&["rw"])?, nas.mount(&["rw"])?);
    let (held, wanted) = (open(&holder, "f"), open(&other, "f"));
    try_lock(&held, libc::F_WRLCK)?;
    holder.kill_server();
    held.write_all_at(b"a", 0)?;
    assert_eq!(try_lock(&wanted, libc::F_RDLCK), Err(Errno::EAGAIN));
    // The new server's process closes this file when it starts, which would wait for the server.
    held.sync_all()?;
    nas.server.restart()?;
    assert_eq!(try_lock(&wanted, libc::F_RDLCK), Err(Errno::EAGAIN));
    held.write_all_at(b"b", 1)?;
    try_lock(&held, libc::F_UNLCK)?;
    try_lock(&wanted, libc::F_RDLCK)?;
    assert_eq!(fs::read(other.path.join("f"))?, b"ab");
    Ok(())
}

#[test]
fn a_lock_that_the_server_has_lost_fails_its_owners_writes() -> Result<()> {
    let mut nas = Nas::start(GaneshaOptions { only_v4: true, ..Default::default() })?;
    let mount = nas.mount(&["rw"])?;
    let held = open(&mount, "f");
    try_lock(&held, libc::F_WRLCK)?;
    nas.server.restart()?;
    wait_for("EIO", TIMEOUT, || Ok(held.write_at(b"x", 0).is_err_and(|e| e.raw_os_error() == Some(libc::EIO))))?;
    try_lock(&held, libc::F_WRLCK)?;
    Ok(held.write_all_at(b"y", 0)?)
}

#[test]
fn a_lock_that_would_stay_on_one_host_needs_nolock() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    fs::write(nas.at("f"), "x")?;
    for (options, outcome) in [
        ("rw", Err(Errno::ENOLCK)),
        ("ro", Err(Errno::ENOLCK)),
        ("rw,nolock", Ok(())),
        ("ro,local_lock=all", Ok(())),
        ("consistency=immutable", Ok(())),
    ] {
        let mount = nas.mount(&[options, &nas.version_3()])?;
        assert_eq!(try_lock(&File::open(mount.path.join("f"))?, libc::F_RDLCK), outcome, "{options}");
        mount.finish(&["mount with vers=4"])?;
    }
    Ok(())
}

#[test]
fn without_a_cluster_each_open_sees_what_another_client_has_closed() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    for (name, options) in [("a", "rw".into()), ("b", format!("ro,{FSTAB}"))] {
        let theirs = nas.at(name);
        fs::create_dir(&theirs)?;
        fs::write(theirs.join("f"), "one")?;
        let mount = nas.mount(&[&options, &nas.version_3()])?;
        let ours = mount.path.join(name);
        let read = |name| fs::read_to_string(ours.join(name)).ok();
        assert_eq!((fs::read_dir(&ours)?.count(), read("f"), read("new")), (1, Some("one".into()), None));
        fs::write(theirs.join("f"), "longer")?;
        assert_eq!(read("f").as_deref(), Some("longer"), "{options}");
        let _former = File::open(ours.join("f"))?;
        fs::rename(theirs.join("f"), theirs.join("former"))?;
        ["f", "new", "listed"].into_iter().try_for_each(|name| fs::write(theirs.join(name), name))?;
        assert_eq!(read("new").as_deref(), Some("new"), "{options}");
        assert_eq!(fs::read_dir(&ours)?.count(), 4, "{options}");
        assert_eq!(read("f").as_deref(), Some("f"), "{options}");
    }
    Ok(())
}

#[test]
fn one_export_is_one_source_under_any_name_and_version() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    let (masters, port) = (cluster.option(), nas.version_3());
    let other_name = nas.server.url().replace("127.0.0.1", "localhost");
    let first = nas.mount(&["rw", &masters, &port])?;
    let second = Mount::start(&other_name, &["rw", &masters, &port], &[])?;
    second.kill_server();
    count(&[&first, &second]);
    assert_eq!(fs::read(first.path.join("counter"))?, [20]);
    let refusal = nas.mount(&["rw,vers=4.1", &masters]).err().expect("a refusal");
    assert!(format!("{refusal:#}").contains("use vers=3"), "{refusal:#}");
    first.unmount().and(second.unmount())?;

    let first = Mount::start(&other_name, &["rw,vers=4.1", &masters], &[])?;
    let second = nas.mount(&["ro,vers=3", &masters, &port])?;
    for text in ["one", "two"] {
        fs::write(first.path.join("f"), text)?;
        assert_eq!(fs::read_to_string(second.path.join("f"))?, text);
        second.kill_server();
    }
    Ok(())
}

/// Leads each new connection to the next of `ports`, and returns its own port.
fn balance(ports: [u16; 2]) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let carry = |mut from: TcpStream, mut to: TcpStream| {
        std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
    };
    std::thread::spawn(move || -> std::io::Result<()> {
        for (near, port) in listener.incoming().zip(ports.into_iter().cycle()) {
            let (near, far) = (near?, TcpStream::connect(("127.0.0.1", port))?);
            carry(near.try_clone()?, far.try_clone()?);
            carry(far, near);
        }
        Ok(())
    });
    Ok(port)
}

#[test]
fn a_session_uses_only_the_connections_that_its_server_accepts() -> Result<()> {
    let options = GaneshaOptions { only_v4: true, ..Default::default() };
    let nas = Nas::start(options.clone())?;
    // Ganesha's session ids begin with its start time in seconds.
    std::thread::sleep(Duration::from_millis(1100));
    let twin = Ganesha::start_with(nas.dir.path(), &options)?;
    let port = balance([nas.server.port(), twin.port()])?;
    let mount = Mount::start(&format!("nfs://127.0.0.1:{port}{}", nas.server.export().display()), &["rw"], &[])?;
    let data = Vec::from_iter((0..6u32 << 20).map(|n| (n % 251) as u8));
    fs::write(nas.at("theirs"), &data)?;
    fs::copy(mount.path.join("theirs"), mount.path.join("ours"))?;
    assert!(fs::read(nas.at("ours"))? == data);
    mount.finish(&[])
}

#[test]
fn a_directory_is_listed_without_readdirplus_and_after_refused_cookies() -> Result<()> {
    for (more, files) in [("DisableReaddirPlus = true;", 20), ("UseCookieVerifier = true;", 4000)] {
        let nas = Nas::start(GaneshaOptions { more, ..Default::default() })?;
        (0..files).try_for_each(|n| File::create(nas.at(&format!("old-{n}"))).map(drop))?;
        let options = [("mount_port".into(), nas.server.mount_port().to_string())].into();
        let spec = efc_common::source::SourceSpec::parse(&nas.server.url(), options, Default::default())?;
        let mut names = tokio::runtime::Runtime::new()?.block_on(async {
            let origin = efc_backend::connect(&spec, None).await?;
            let top = origin.root().await?.locator;
            let (mut names, mut from) = (Vec::new(), None);
            loop {
                let page = origin.list(&top, from).await?;
                names.extend(page.entries.into_iter().map(|entry| entry.name).filter(|name| name.starts_with(b"old")));
                let Some(next) = page.next else { return anyhow::Ok(names) };
                from = Some(next);
                // The verifier has the ctime's seconds.
                tokio::time::sleep(Duration::from_millis(1100)).await;
                File::create(nas.at(&format!("new-{}", names.len())))?;
            }
        })?;
        let listed = names.len();
        names.sort();
        names.dedup();
        assert_eq!([listed, names.len()], [files; 2], "{more}");
    }
    Ok(())
}

/// Returns how many reads the server has got from a mount and its workers while `work` ran.
fn reads(mount: &Mount, work: impl FnOnce(&Path) -> Result<()>) -> Result<u64> {
    let so_far = || {
        let stats = mount.stats()?;
        let workers = stats["workers"].as_array().into_iter().flatten().filter_map(|w| w["origin_requests"].as_u64());
        anyhow::Ok(stats["origin_requests"]["read"].as_u64().unwrap_or(0) + workers.sum::<u64>())
    };
    let before = so_far()?;
    work(&mount.path)?;
    Ok(so_far()? - before)
}

#[test]
fn a_file_that_is_open_for_writing_or_was_just_written_is_cached() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    let data = Vec::from_iter((0..4u32 << 20).map(|n| (n % 251) as u8));
    fs::write(nas.at("table"), &data)?;
    let mount = nas.mount(&["rw", &nas.version_3()])?;
    let write = |top: &Path| {
        fs::write(top.join("part"), &data)?;
        run_in(top, "sh", &["-c", "chmod 600 part; mv part whole"]);
        assert!(fs::read(top.join("whole"))? == data);
        Ok(())
    };
    assert_eq!(reads(&mount, write)?, 0);
    File::options().write(true).open(nas.at("whole"))?.write_all_at(b"theirs", 0)?;
    assert!(fs::read(mount.path.join("whole"))?.starts_with(b"theirs"));

    // A version is cached for a writer only once no further change can have the same.
    std::thread::sleep(Duration::from_secs(3));
    let table = open(&mount, "table");
    let scan = |_: &Path| {
        let mut page = [0; 4096];
        for (offset, expected) in (0..).step_by(page.len()).zip(data.chunks(page.len())) {
            table.read_exact_at(&mut page, offset)?;
            assert!(page == expected);
        }
        Ok(())
    };
    let (first, second) = (reads(&mount, scan)?, reads(&mount, scan)?);
    assert!((1..40).contains(&first) && second == 0, "{first} and {second} reads");
    table.write_all_at(b"ours", 0)?;
    assert!(fs::read(mount.path.join("table"))?.starts_with(b"ours"));
    Ok(())
}

/// Returns how many calls of a kind the mount itself has sent.
fn calls(mount: &Mount, kind: &str) -> Result<u64> {
    Ok(mount.stats()?["origin_requests"][kind].as_u64().unwrap_or(0))
}

#[test]
fn a_close_to_open_mount_lists_an_unchanged_directory_once() -> Result<()> {
    let nas = Nas::start(GaneshaOptions::default())?;
    (0..8).try_for_each(|n| fs::create_dir_all(nas.at(&format!("tree/{n}"))))?;
    let mount = nas.mount(&["rw", "acregmin=60", &nas.version_3()])?;
    for _ in 0..3 {
        run_in(&mount.path.join("tree"), "find", &[".", "-ls"]);
    }
    assert_eq!(calls(&mount, "readdir")?, 9);
    fs::write(nas.at("tree/5/new"), "")?;
    assert_eq!(fs::read_dir(mount.path.join("tree/5"))?.count(), 1);
    mount.finish(&[])
}

#[test]
fn a_job_in_many_directories_has_their_listings_renewed_until_it_ends() -> Result<()> {
    const DIRS: u64 = 60;
    let nas = Nas::start(GaneshaOptions::default())?;
    let names = Vec::from_iter((0..DIRS * 10).map(|n| format!("{}/{}", n % DIRS, n / DIRS)));
    (0..DIRS).try_for_each(|dir| fs::create_dir(nas.at(&dir.to_string())))?;
    names.iter().try_for_each(|name| fs::write(nas.at(name), ""))?;
    let mount = nas.mount(&["ro", "acregmax=3", &nas.version_3()])?;
    let renewed = || anyhow::Ok(mount.stats()?["listings_ahead"]["renewed"].as_u64().unwrap_or(0));
    let mut steps = names.chunks(10).cycle();
    let mut run_until = |count| {
        wait_for("renewals", TIMEOUT, || {
            for name in steps.next().unwrap_or_default() {
                fs::metadata(mount.path.join(name))?;
            }
            Ok(renewed()? >= count)
        })
    };
    run_until(DIRS)?;
    let lookups = calls(&mount, "lookup")?;
    run_until(3 * DIRS)?;
    let later = calls(&mount, "lookup")? - lookups;
    assert!(later < 2 * DIRS, "{later} lookups, and each expiry would cost three in each directory");

    std::thread::sleep(Duration::from_secs(3));
    let idle = calls(&mount, "readdir")?;
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(calls(&mount, "readdir")?, idle);
    mount.finish(&[])
}
