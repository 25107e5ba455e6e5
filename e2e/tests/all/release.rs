//! Upgrades a loaded cluster from the previous release as docs/guides/upgrades.md says, and then
//! opens all that the release has stored.
//!
//! `EFC_E2E_PREVIOUS` names the release's program (see `./run previous`). Without it, this version
//! stands in for the release.

use crate::rolling::RESTART_WARNINGS;
use crate::snapshots::{assert_same, fill};
use anyhow::{Context, Result, ensure};
use efc_e2e::load::{Load, LoadStep};
use efc_e2e::reader::{FileList, ReadLoop, check_all};
use efc_e2e::{Cluster, Mount, WorkerSpec, program, run, s3_with_bucket, wait_for, within};
use efc_testkit::{Ganesha, OssServer, data, scratch};
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::XattrFlags;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Each of these hosts has a worker.
const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const MTIME_SECS: u64 = 1_600_000_000;
/// What processes log while a peer restarts, or has another protocol version.
const WARNINGS: &[&str] = &[
    "reads bypass the workers",
    "protocol version",
    "the cluster has no worker",
    "cannot replicate writes",
    "a worker has failed to hold this mount's replicas",
    // A mount drops its other connections when one handshake fails, and a closed one has no owner.
    "peer=local user at 127.0.0.1",
];

/// A bucket, a NAS and a cluster. Commands and new mounts use the cluster's `program`.
struct Site {
    cluster: Cluster,
    bucket: OssServer,
    nas: Ganesha,
    _export: TempDir,
}

impl Site {
    fn start(efc: &Path) -> Result<Site> {
        let export = scratch("export")?;
        let nas = Ganesha::start(export.path())?;
        let on = |host: &str| WorkerSpec {
            memory: "64MiB".into(),
            disk: "512MiB".into(),
            host: host.into(),
            ..WorkerSpec::default()
        };
        let cluster = Cluster::start_with(efc, 3, &HOSTS.map(on))?;
        Ok(Site { cluster, bucket: s3_with_bucket(), nas, _export: export })
    }

    fn endpoint(&self) -> String {
        format!("endpoint={}", self.bucket.endpoint())
    }

    /// Runs `efc ARGS --json` with the bucket's keys, and returns its first value.
    fn efc(&self, args: &[&str]) -> Result<Value> {
        let mut command = Command::new(&self.cluster.program);
        command.args(args).arg("--json").env("EFC_MASTER", self.cluster.master_addrs());
        let out = run(command.envs(self.bucket.target().env()));
        Ok(serde_json::Deserializer::from_slice(&out.stdout).into_iter().next().context("no output")??)
    }

    fn mount(&self, host: &str, source: &str, options: &str) -> Result<Mount> {
        let options = [options, &self.cluster.option()];
        Mount::start_with(&self.cluster.program, host, source, &options, &self.bucket.target().env())
    }

    /// Mounts a prefix of the bucket without the cluster.
    fn mount_alone(&self, prefix: &str, options: &str) -> Result<Mount> {
        let source = format!("s3://b/{prefix}");
        let options = [options, &self.endpoint()];
        Mount::start_with(&self.cluster.program, "", &source, &options, &self.bucket.target().env())
    }

    fn create_dataset(&self, name: &str) -> Result<()> {
        self.efc(&["dataset", "create", name, &format!("s3://b/{name}"), "-o", &self.endpoint()]).map(drop)
    }

    /// Creates a dataset of many small files and one of several blocks.
    fn create_files(&self, name: &str) -> Result<FileList> {
        let small = (0..60).map(|n| (PathBuf::from(format!("d{}/f{n}", n % 3)), 1000 + 700 * n));
        let files = Vec::from_iter(small.chain([("large".into(), (9 << 20) + 1)]));
        for (path, size) in &files {
            let mut bytes = vec![0; *size as usize];
            data::fill(data::seed_of(path), 0, &mut bytes);
            self.bucket.put("b", format!("{name}/{}", path.display()), bytes);
        }
        self.create_dataset(name)?;
        Ok(Arc::new(files))
    }

    /// Reads `files` through `mount`, and returns how many GETs the bucket got meanwhile.
    fn count_gets(&self, mount: &Mount, files: &FileList) -> Result<u64> {
        let before = self.bucket.stats().of("get");
        let root = mount.path.clone();
        let files = files.clone();
        within(TIMEOUT, move || check_all(&root, &files, 2))?;
        Ok(self.bucket.stats().of("get") - before)
    }
}

/// What the previous release has stored, apart from the jobs' files.
struct Stored {
    /// The files of the dataset `cold`. No job reads them, so only the disk cache can keep them.
    cached: FileList,
    /// A local copy of the dataset `tree`.
    tree: TempDir,
    digest: Value,
}

impl Stored {
    fn create(site: &Site) -> Result<Stored> {
        let cached = site.create_files("cold")?;
        site.efc(&["warmup", "dataset://cold"])?;
        site.create_dataset("tree")?;
        let tree = scratch("tree")?;
        fill_with_metadata(tree.path())?;
        let writer = site.mount(HOSTS[0], "dataset://tree", "rw")?;
        let root = writer.path.clone();
        within(TIMEOUT, move || {
            fill_with_metadata(&root)?;
            anyhow::Ok(rustix::fs::setxattr(root.join("a.txt"), "user.origin", b"release", XattrFlags::empty())?)
        })?;
        writer.finish(&[])?;
        let digest = site.efc(&["snapshot", "create", "tree", "v1"])?["digest"].clone();
        ensure!(digest.is_string(), "a snapshot has a digest");
        Ok(Stored { cached, tree, digest })
    }

    fn check(&self, site: &Site) -> Result<()> {
        let cold = site.mount(HOSTS[0], "dataset://cold", "ro")?;
        assert_eq!(site.count_gets(&cold, &self.cached)?, 0, "GETs of files that the disk cache had");
        cold.finish(&[])?;

        assert_eq!(site.efc(&["snapshot", "list", "tree"])?["snapshots"][0]["digest"], self.digest);
        let snapshot = site.mount(HOSTS[1], "dataset://tree@v1", "ro")?;
        assert_same(self.tree.path(), &snapshot.path);
        snapshot.finish(&[])?;

        let live = site.mount(HOSTS[2], "dataset://tree", "rw")?;
        assert_same(self.tree.path(), &live.path);
        let file = live.path.join("a.txt");
        within(TIMEOUT, move || {
            let mut value = [0; 16];
            let length = rustix::fs::getxattr(&file, "user.origin", &mut value)?;
            assert_eq!(&value[..length], b"release");
            assert_eq!(fs::metadata(&file)?.mtime(), MTIME_SECS.cast_signed());
            anyhow::Ok(())
        })?;
        live.finish(&[])
    }
}

fn fill_with_metadata(top: &Path) -> Result<()> {
    fill(top, 20)?;
    chown(top.join("a.txt"), Some(1234), Some(99))?;
    Ok(File::open(top.join("a.txt"))?.set_modified(UNIX_EPOCH + Duration::from_secs(MTIME_SECS))?)
}

/// Returns a step that saves a file through `ours`, and reads and removes it through `others`.
fn saver(ours: PathBuf, others: PathBuf) -> LoadStep {
    let mut round = 0;
    Box::new(move || {
        round += 1;
        let name = format!("f{round}");
        let content = name.repeat(1000);
        let mut file = File::create(ours.join("new")).expect("create");
        file.write_all(content.as_bytes()).expect("write");
        nix::unistd::close(file).expect("close");
        fs::rename(ours.join("new"), ours.join(&name)).expect("rename");
        assert!(fs::read_to_string(others.join(&name)).expect("read by the other") == content, "{name}");
        fs::remove_file(others.join(&name)).expect("remove by the other");
        assert!(!ours.join(&name).try_exists().expect("stat"), "{name} is still there");
        // Leave some CPU time for the processes under test.
        std::thread::sleep(Duration::from_millis(20));
    })
}

/// A locked file that stays open, with unflushed writes, throughout the upgrade.
struct OpenFile {
    file: Flock<File>,
    /// The same file on another mount.
    elsewhere: PathBuf,
}

impl OpenFile {
    fn create(ours: &Path, others: &Path) -> Result<OpenFile> {
        fs::create_dir(ours.join("held"))?;
        let file = File::create(ours.join("held/file"))?;
        let mut file = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        file.write_all(b"before ")?;
        Ok(OpenFile { file, elsewhere: others.join("held/file") })
    }

    fn finish(mut self) -> Result<()> {
        let rival = Flock::lock(File::open(&self.elsewhere)?, FlockArg::LockExclusiveNonblock);
        assert_eq!(rival.err().map(|(_, errno)| errno), Some(nix::errno::Errno::EWOULDBLOCK));
        self.file.write_all(b"after")?;
        self.file.sync_all()?;
        assert_eq!(fs::read_to_string(&self.elsewhere)?, "before after");
        Ok(())
    }
}

/// The programs that run throughout the upgrade.
#[derive(Default)]
struct Jobs {
    readers: Vec<ReadLoop>,
    writers: Vec<Load>,
    open_files: Vec<OpenFile>,
}

impl Jobs {
    fn add_writer(&mut self, ours: &Mount, others: &Mount) -> Result<()> {
        let ours = ours.path.clone();
        let others = others.path.clone();
        self.open_files.push(OpenFile::create(&ours, &others)?);
        self.writers.push(Load::start(1, move |_| saver(ours.clone(), others.clone())));
        Ok(())
    }

    /// Waits until every job has made progress.
    fn advance(&self, stage: &str) -> Result<()> {
        println!("waiting for the jobs after {stage}");
        self.writers.iter().for_each(|writer| writer.advance(3));
        self.readers.iter().try_for_each(|reader| reader.advance(20, TIMEOUT))
    }

    fn finish(self) -> Result<()> {
        for writer in self.writers {
            println!("the slowest save took {:?}", writer.finish());
        }
        for reader in self.readers {
            println!("the slowest read took {:?}", reader.stop(TIMEOUT)?.slowest);
        }
        within(TIMEOUT, move || self.open_files.into_iter().try_for_each(OpenFile::finish))
    }
}

fn upgrade(site: &mut Site, mounts: &[Mount], jobs: &Jobs) -> Result<()> {
    let efc = program("efc")?;
    site.cluster.program.clone_from(&efc);
    for n in 0..site.cluster.masters.len() {
        site.cluster.masters[n].stop()?;
        site.cluster.masters[n].program.clone_from(&efc);
        site.cluster.start_masters()?;
        wait_for("a leader", TIMEOUT, || Ok(site.cluster.leader().is_ok()))?;
        jobs.advance(&format!("master {n}"))?;
    }
    for n in 0..HOSTS.len() {
        site.cluster.workers[n].program.clone_from(&efc);
        site.cluster.workers[n].replace()?;
        site.cluster.wait_ring(&["w1", "w2", "w3"])?;
        jobs.advance(&format!("worker {n}"))?;
    }
    for (n, mount) in mounts.iter().enumerate() {
        run(Command::new(&efc).arg("upgrade").arg(&mount.path).arg("--binary").arg(&efc));
        assert_eq!(fs::read_link(format!("/proc/{}/exe", mount.pid()))?, efc);
        jobs.advance(&format!("mount {n}"))?;
    }
    Ok(())
}

#[test]
fn a_loaded_cluster_is_upgraded_from_the_previous_release() -> Result<()> {
    let previous = std::env::var_os("EFC_E2E_PREVIOUS").map_or_else(|| program("efc"), |path| Ok(path.into()))?;
    println!("upgrading from {}", previous.display());
    let mut site = Site::start(&previous)?;
    let stored = Stored::create(&site)?;
    let hot = site.create_files("hot")?;
    site.create_dataset("out")?;
    site.bucket.put("b", "out/first", "");
    site.efc(&["volume", "create", "team", "dataset://out", "--size", "1GiB"])?;
    let nas_options = format!("rw,mount_port={}", site.nas.mount_port());
    let mounts = [
        site.mount(HOSTS[0], "dataset://hot", "ro")?,
        site.mount_alone("hot", "ro")?,
        site.mount(HOSTS[0], "dataset://out", "rw,consistency=strict,writeback,write_replicas=2")?,
        site.mount(HOSTS[1], "dataset://out", "rw,consistency=strict")?,
        site.mount(HOSTS[1], &site.nas.url(), &nas_options)?,
        site.mount(HOSTS[2], &site.nas.url(), &nas_options)?,
    ];
    let [reads, alone, replicated, plain, nas, other_nas] = &mounts;
    let mut jobs = Jobs::default();
    jobs.readers.extend([reads, alone].map(|mount| ReadLoop::start(&mount.path, &hot, 1)));
    jobs.add_writer(replicated, plain)?;
    jobs.add_writer(other_nas, nas)?;
    jobs.advance("the start")?;
    let datasets = site.efc(&["dataset", "list"])?;

    upgrade(&mut site, &mounts, &jobs)?;
    jobs.finish()?;
    for mount in [reads, alone] {
        wait_for("reads from the cache", TIMEOUT, || Ok(site.count_gets(mount, &hot)? == 0))?;
    }
    // The supervisor is still the release's, and must pass on what the new process has sent it.
    for mount in &mounts {
        let pid = mount.pid();
        mount.kill_server();
        wait_for("a successor", TIMEOUT, || Ok(mount.pid() != pid))?;
        let root = mount.path.clone();
        ensure!(within(TIMEOUT, move || fs::read_dir(root).map(Iterator::count))? > 0);
    }
    for mount in mounts {
        mount.finish(&[RESTART_WARNINGS, WARNINGS, &["the mount process is gone"]].concat())?;
    }

    assert_eq!(site.efc(&["dataset", "list"])?, datasets);
    site.efc(&["volume", "show", "team"])?;
    stored.check(&site)?;
    site.cluster.check_logs(&[RESTART_WARNINGS, WARNINGS].concat())
}
