//! Tests that the cache gives nobody what the store, or an object's mode, would refuse (decision
//! 0065).

use crate::permissions::run_as;
use anyhow::Result;
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket};
use efc_testkit::{Identity, OssServer};

const DIRECTORIES: u64 = 3;
const FILES: u64 = 24;
const ROOT: (u32, &str) = (0, "");
const OWNER: (u32, &str) = (1000, "");
const MEMBER: (u32, &str) = (1001, "3000,");
const STRANGER: (u32, &str) = (2000, "");
const READ_ALL: &str = "cat d*/* | wc -c";

struct Pool {
    store: OssServer,
    cluster: Cluster,
}

impl Pool {
    fn new(identities: &[Identity], workers: usize) -> Result<Pool> {
        let store = s3_with_bucket();
        for n in 0..FILES {
            store.put("b", format!("d{}/f{n}", n % DIRECTORIES), "x");
        }
        store.set_identities(identities.to_vec());
        let worker = |_| WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
        Ok(Pool { store, cluster: Cluster::start(1, &Vec::from_iter((0..workers).map(worker)))? })
    }

    fn mount(&self, who: &Identity, option: &str) -> Result<Mount> {
        let mut env = vec![("AWS_ACCESS_KEY_ID", &who.key_id[..]), ("AWS_SECRET_ACCESS_KEY", &who.secret[..])];
        env.extend(who.token.as_deref().map(|token| ("AWS_SESSION_TOKEN", token)));
        let endpoint = format!("endpoint={}", self.store.endpoint());
        Mount::start("s3://b", &[&endpoint, "region=us-east-1", &self.cluster.option(), option], &env)
    }

    /// Returns the GETs and the HEADs that reading all files costs.
    fn epoch(&self, mount: &Mount, user: (u32, &str)) -> [u64; 2] {
        self.store.reset_stats();
        assert_eq!(run_as(user, &mount.path, READ_ALL), FILES.to_string());
        ["get", "head"].map(|op| self.store.stats().of(op))
    }
}

#[test]
fn a_key_that_may_only_list_gets_no_cached_file() -> Result<()> {
    let reader = Identity::new("reader", "secret");
    let lister = Identity { list_only: true, ..Identity::new("lister", "secret") };
    let pool = Pool::new(&[reader.clone(), lister.clone()], 2)?;
    pool.epoch(&pool.mount(&reader, "ro")?, ROOT);
    for option in ["ro", "rw", "consistency=immutable"] {
        let mount = pool.mount(&lister, option)?;
        assert_eq!(run_as(ROOT, &mount.path, "ls d*/ | grep -c f"), FILES.to_string(), "{option}");
        assert_eq!(run_as(ROOT, &mount.path, "cat d*/* 2>/dev/null | wc -c"), "0", "{option}");
    }
    Ok(())
}

#[test]
fn hosts_with_one_role_fetch_each_object_once_and_ask_once_for_each_directory() -> Result<()> {
    let temporary = |n| Identity { token: Some(format!("token{n}")), ..Identity::new(&format!("key{n}"), "secret") };
    let hosts = [1, 2, 3, 4].map(temporary);
    let pool = Pool::new(&hosts, 4)?;
    assert_eq!(pool.epoch(&pool.mount(&hosts[0], "ro")?, ROOT)[0], FILES);
    for host in &hosts[1..] {
        // One more HEAD may be for the root's attributes.
        let [gets, heads] = pool.epoch(&pool.mount(host, "ro")?, ROOT);
        assert!(gets == 0 && heads <= DIRECTORIES + 1, "{gets} GETs and {heads} HEADs");
    }
    let [gets, heads] = pool.epoch(&pool.mount(&hosts[3], "ro")?, ROOT);
    assert!(gets == 0 && heads <= 1, "{gets} GETs and {heads} HEADs with a known key");
    Ok(())
}

#[test]
fn modes_of_other_tools_hold_on_a_read_only_mount_and_public_files_pay_nothing() -> Result<()> {
    let key = Identity::new("key", "secret");
    let pool = Pool::new(std::slice::from_ref(&key), 2)?;
    for (name, mode) in [("own", 0o100600), ("group", 0o100640), ("all", 0o100644)] {
        let metadata = [("mode", mode), ("uid", 1000), ("gid", 3000)].map(|(key, n)| (key, n.to_string()));
        pool.store.put_with("b", format!("home/{name}"), format!("{name} "), &metadata);
    }
    let closed = [("mode", 0o40750), ("uid", 1000), ("gid", 3000)].map(|(key, n)| (key, n.to_string()));
    pool.store.put_with("b", "home/team/", "", &closed);
    pool.store.put("b", "home/team/plain", "team");
    let read = "cd home; cat own group all team/plain 2>/dev/null || true";
    // The second mount finds the files in the workers, and root fills its page cache first.
    for first in [STRANGER, ROOT] {
        let mount = pool.mount(&key, "ro")?;
        let get_acls =
            "import os\nfor f in os.listdir():\n try: os.getxattr(f, 'system.posix_acl_access')\n except OSError: pass";
        assert_eq!(run_as(STRANGER, &mount.path, &format!("cd home; /usr/bin/python3 -c \"{get_acls}\"")), "");
        run_as(first, &mount.path, read);
        let seen = [STRANGER, MEMBER, OWNER, ROOT].map(|user| run_as(user, &mount.path, read));
        assert_eq!(seen, ["all", "group all team", "own group all team", "own group all team"]);
        let [gets, heads] = pool.epoch(&mount, STRANGER);
        assert_eq!([gets, heads], [if first == ROOT { 0 } else { FILES }, 0]);
    }
    Ok(())
}
