//! Tests who shares cached data and listings (decision 0063).

use anyhow::Result;
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, within};
use efc_testkit::{Identity, OssServer};
use std::fs;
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
fn hosts_with_different_temporary_keys_fetch_a_file_once() -> Result<()> {
    let temporary = |n| Identity { token: Some(format!("token{n}")), ..Identity::new(&format!("key{n}"), "secret") };
    let hosts = [1, 2, 3, 4].map(temporary);
    let pool = Pool::new(&hosts)?;
    let fetches = hosts.iter().map(|host| pool.fetches(host, "ro")).collect::<Result<Vec<_>>>()?;
    assert_eq!(fetches, [1, 0, 0, 0]);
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
