//! Tests `efc undo`, and the restoring of a snapshot, on MinIO.

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, program, run_in, within};
use efc_testkit::{Minio, S3Target};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const TREE: &str = "mkdir -p run/private run/empty 'run/odd name+é'; cd run
    echo secret > private/key; chmod 600 private/key; chmod 700 private
    echo 'echo hi' > start.sh; chmod 755 start.sh; chown 1000:1001 start.sh
    ln -s start.sh link; : > 'odd name+é/%41'; head -c 9M /dev/urandom > weights";
const DESCRIBE: &str = "find run -printf '%p %y %m %U:%G %l\\n' | sort; find run -type f -exec md5sum {} + | sort";

/// The dataset `d` in a bucket, and a read-write mount of it.
struct Bucket {
    mount: Mount,
    cluster: Cluster,
    target: S3Target,
    _server: Minio,
}

impl Bucket {
    fn start() -> Result<Bucket> {
        let server = Minio::start()?;
        let target = server.target();
        let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
        cluster.efc(&["dataset", "create", "d", "s3://bucket/data", "-o", &format!("endpoint={}", target.endpoint)])?;
        let mount = Mount::start("dataset://d", &[&cluster.option(), "rw"], &target.env())?;
        Ok(Bucket { mount, cluster, target, _server: server })
    }

    fn keep_versions(&self) -> Result<()> {
        let enable = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        self.target.request("PUT", "/bucket?versioning", enable.as_bytes())?.ok().map(drop)
    }

    fn sh(&self, script: &'static str) -> String {
        let top = self.mount.path.clone();
        String::from_utf8(within(TIMEOUT, move || run_in(&top, "sh", &["-ec", script])).stdout).expect("text")
    }

    /// Returns a time after all changes so far, and before all later ones.
    fn now(&self) -> String {
        self.sh("sleep 0.05; date -u +%FT%T.%NZ; sleep 0.05").trim().into()
    }

    fn efc(&self, args: &[&str]) -> Result<Value> {
        let mut command = Command::new(program("efc")?);
        command.args(args).args(["--json", "--master", &self.cluster.master_addrs()]).envs(self.target.env());
        let out = command.output()?;
        ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    fn undo(&self, path: &str, time: &str, more: &[&str]) -> Result<[Value; 2]> {
        let report = self.efc(&[&["undo", path, "--as-of", time], more].concat())?;
        Ok([report["copied"].clone(), report["deleted"].clone()])
    }
}

#[test]
fn a_removed_tree_comes_back_with_every_byte_mode_and_link() -> Result<()> {
    let bucket = Bucket::start()?;
    bucket.keep_versions()?;
    bucket.sh(TREE);
    let before = bucket.sh(DESCRIBE);
    let time = bucket.now();
    bucket.sh("rm -rf run");

    assert_eq!(bucket.undo("dataset://d/run", &time, &["--dry-run"])?, [5, 0]);
    assert_eq!(bucket.sh("ls"), "");
    assert_eq!(bucket.undo("dataset://d/run/private/key", &time, &[])?, [1, 0]);
    assert_eq!(bucket.sh("stat -c %a run/private run/private/key"), "700\n600\n");
    assert_eq!(bucket.undo("dataset://d/run", &time, &[])?, [4, 0]);
    assert_eq!(bucket.sh(DESCRIBE), before);
    assert_eq!(bucket.undo("dataset://d/run", &time, &[])?, [0, 0]);

    bucket.sh("chmod 644 run/start.sh; echo spoilt > run/weights; mkdir run/new; echo new > run/new/file");
    let spoilt = bucket.sh(DESCRIBE);
    let later = bucket.now();
    let in_mount = bucket.mount.path.join("run").display().to_string();
    assert_eq!(bucket.undo(&in_mount, &time, &[])?, [2, 0]);
    assert_eq!(bucket.undo(&in_mount, &time, &["--delete"])?, [0, 2]);
    assert_eq!(bucket.sh(DESCRIBE), before);
    bucket.undo("dataset://d", &later, &[])?;
    assert_eq!(bucket.sh(DESCRIBE), spoilt);
    bucket.mount.unmount()
}

#[test]
fn large_objects_and_long_histories_come_back() -> Result<()> {
    let bucket = Bucket::start()?;
    bucket.keep_versions()?;
    bucket.sh("mkdir run; head -c 129M /dev/urandom > run/large");
    (0..520).try_for_each(|number| bucket.target.put("bucket", format!("data/run/bare/{number}").as_bytes(), b"x"))?;
    let time = bucket.now();
    let before = bucket.sh("md5sum run/large");
    (0..520).try_for_each(|number| bucket.target.delete("bucket", format!("data/run/bare/{number}").as_bytes()))?;
    bucket.sh("rm run/large");

    assert_eq!(bucket.undo("dataset://d/run", &time, &[])?, [521, 0]);
    assert_eq!(bucket.sh("md5sum run/large"), before);
    assert_eq!(bucket.sh("ls run/bare | wc -l"), "520\n");
    assert_eq!(bucket.undo("dataset://d/run", &time, &[])?, [0, 0]);
    bucket.mount.unmount()
}

#[test]
fn an_undo_that_cannot_work_says_why_and_changes_nothing() -> Result<()> {
    let bucket = Bucket::start()?;
    let early = bucket.now();
    bucket.sh(TREE);
    let before = bucket.sh(DESCRIBE);
    let refusal = |time: &str| bucket.undo("dataset://d/run", time, &["--delete"]).expect_err("a refusal").to_string();
    let doctor = || anyhow::Ok(bucket.efc(&["doctor", "dataset://d"])?["findings"].to_string());
    ensure!(refusal(&early).contains("versioning") && doctor()?.contains("`efc undo` does not work"));
    bucket.keep_versions()?;
    ensure!(refusal(&early).contains("knows nothing") && doctor()?.contains("`efc undo` can"));
    ensure!(refusal("2999-01-01").contains("future") && refusal("yesterday").contains("such as 10m"));
    assert_eq!(bucket.sh(DESCRIBE), before);
    bucket.mount.unmount()
}

#[test]
fn a_rename_and_a_new_link_are_undone_without_harm_to_other_paths() -> Result<()> {
    let bucket = Bucket::start()?;
    bucket.keep_versions()?;
    bucket.sh(TREE);
    bucket.sh("ln -s private run/current; mkdir elsewhere; echo x > elsewhere/kept");
    let before = bucket.sh(DESCRIBE);
    let time = bucket.now();
    bucket.sh("mv run/private run/moved; rmdir run/empty; ln -sfn ../elsewhere run/current; echo x > elsewhere/new");

    let link = bucket.mount.path.join("run/current").display().to_string();
    assert_eq!(bucket.undo(&link, &time, &["--delete"])?, [1, 0]);
    let endpoint = format!("endpoint={}", bucket.target.endpoint);
    assert_eq!(bucket.undo("s3://bucket/data/run", &time, &["--delete", "-o", &endpoint])?, [1, 2]);
    assert_eq!(bucket.sh(DESCRIBE), before);
    assert_eq!(bucket.sh("ls elsewhere"), "kept\nnew\n");
    ensure!(bucket.undo("dataset://d", "1h", &["--delete"]).is_err_and(|e| e.to_string().contains("knows nothing")));

    bucket.sh("rm -r run/private; echo file > run/private");
    ensure!(bucket.undo("dataset://d/run", &time, &["--delete"]).is_err_and(|e| e.to_string().contains("MinIO hides")));
    assert_eq!(bucket.sh("cat run/private"), "file\n");
    bucket.mount.unmount()
}

#[test]
fn a_snapshot_restores_its_own_dataset() -> Result<()> {
    let bucket = Bucket::start()?;
    bucket.keep_versions()?;
    bucket.sh(TREE);
    let before = bucket.sh(DESCRIBE);
    bucket.efc(&["snapshot", "create", "d", "v1"])?;
    bucket.sh("rm -r run/private run/link; echo spoilt > run/weights; echo new > run/new");
    let report = bucket.efc(&["sync", "dataset://d@v1", "dataset://d", "--delete"])?;
    assert_eq!([&report["copied"], &report["deleted"]], [3, 1]);
    assert_eq!(bucket.sh(DESCRIBE), before);
    bucket.mount.unmount()
}
