//! Tests who shares cached data and listings (decision 0063).

use anyhow::Result;
use efc_e2e::{Cluster, Mount, WorkerSpec, program, s3_with_bucket, unmount_below, within};
use efc_testkit::process::run_to_end;
use efc_testkit::{Action, Fault, Identity, OssServer};
use std::fs;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A bucket with one file, and a cluster in front of it.
struct Pool {
    store: OssServer,
    cluster: Cluster,
}

impl Pool {
    fn new(identities: &[Identity]) -> Result<Pool> {
        let store = s3_with_bucket();
        store.put("b", "dir/f", "text");
        store.set_identities(identities.to_vec());
        let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
        Ok(Pool { store, cluster: Cluster::start(1, &[worker])? })
    }

    /// Reads the file through a new mount, and returns how often the store has sent it meanwhile.
    fn fetches(&self, who: &Identity, option: &str) -> Result<u64> {
        let before = self.store.stats().of("get");
        let mut env = vec![("AWS_ACCESS_KEY_ID", &who.key_id[..]), ("AWS_SECRET_ACCESS_KEY", &who.secret[..])];
        if let Some(token) = &who.token {
            env.push(("AWS_SESSION_TOKEN", token));
        }
        let endpoint = format!("endpoint={}", self.store.endpoint());
        let options = [&endpoint, "region=us-east-1", &self.cluster.option(), option];
        let mount = Mount::start("s3://b", &options, &env)?;
        let path = mount.path.join("dir/f");
        assert_eq!(within(TIMEOUT, move || fs::read_to_string(path))?, "text");
        mount.unmount()?;
        Ok(self.store.stats().of("get") - before)
    }
}

#[test]
fn a_refused_file_holds_back_only_its_own_subpath() -> Result<()> {
    let key = Identity::new("key", "secret");
    let Pool { store, cluster } = Pool::new(std::slice::from_ref(&key))?;
    store.put("b", "other/f", "text");
    let run = tempfile::Builder::new().prefix("run").tempdir_in("/tmp")?;
    let script = format!(
        r#"mkdir dir other; trap '$0 umount dir; $0 umount other' EXIT
        for at in dir other; do $0 mount s3://b $at -o rw,writeback,subpath=$at,staging=$PWD/staging,endpoint={},{}; done
        head -c 2M /dev/zero >dir/refused
        echo text >other/new; sync other/new
        : >dir/DONE; if sync dir/DONE; then exit 1; fi
        rm dir/refused"#,
        store.endpoint(),
        cluster.option()
    );
    store.fault(Fault::on("put", Action::Status { status: 403, code: "AccessDenied".into() }).keys("dir/refused"));
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &script])
        .arg(program("efc")?)
        .current_dir(run.path())
        .env("EFC_RUN_DIR", run.path().join("run"));
    shell.envs([("AWS_ACCESS_KEY_ID", &key.key_id), ("AWS_SECRET_ACCESS_KEY", &key.secret)]);
    let outcome = run_to_end("sh", shell, TIMEOUT);
    unmount_below(run.path());
    outcome?;
    assert_eq!(store.get("b", "other/new").as_deref(), Some(&b"text\n"[..]));
    Ok(())
}

#[test]
fn only_the_mounts_of_one_scope_share_cached_data() -> Result<()> {
    let key = Identity::new("key", "secret");
    let pool = Pool::new(std::slice::from_ref(&key))?;
    let options = ["ro", "cache_scope=red", "cache_scope=blue", "cache_scope=red", "ro"];
    let fetches = options.iter().map(|option| pool.fetches(&key, option)).collect::<Result<Vec<_>>>()?;
    assert_eq!(fetches, [1, 1, 1, 0, 0]);
    Ok(())
}
