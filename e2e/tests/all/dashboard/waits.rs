//! Tests that the dashboard, `efc top`, `efc why` and the metrics see every kind of wait.

use super::*;
use efc_e2e::{metric, s3_with_bucket, wait_for};
use efc_testkit::data::make_flat;
use efc_testkit::oss::{Action, Fault, OssServer};
use efc_testkit::scratch;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::{fs, io};

const CHECKPOINT_BYTES: usize = 2 << 20;

/// Pods that read nothing, and wait for as long as two stores refuse their requests.
///
/// `saver` waits in `close`, and `lister` in a listing. `behind` has left its checkpoint to
/// write-back. `follower` waits for the lease of that file, and for a lock that `saver` holds.
pub(super) struct StuckJobs {
    jobs: Vec<JoinHandle<io::Result<()>>>,
    lock: File,
    mounts: [Mount; 4],
    pub(super) stores: [OssServer; 2],
}

fn mount(cluster: &Cluster, store: &OssServer, pod: &str, options: &str) -> Result<Mount> {
    let own = format!("endpoint={},region=us-east-1,label=namespace=stuck,label=pod={pod}", store.endpoint());
    Mount::start("s3://b", &[&cluster.option(), &own, options], &store.target().env())
}

fn refuse(store: &OssServer, request: &str, keys: &str) {
    // After a failure of the test, an unmount waits for the fault to end.
    store
        .fault(Fault::on(request, Action::Status { status: 503, code: "SlowDown".into() }).keys(keys).lasting(TIMEOUT));
}

impl StuckJobs {
    pub(super) fn start(cluster: &Cluster) -> Result<StuckJobs> {
        let stores = [s3_with_bucket(), s3_with_bucket()];
        let [written, listed] = &stores;
        ["save/config", "behind/config", "locks/lock"].iter().for_each(|key| written.put("b", key, ""));
        listed.put("b", "images/0.jpg", "");
        let saver = mount(cluster, written, "saver", "rw,retry_timeout=10m")?;
        let behind = mount(cluster, written, "behind", "rw,writeback,retry_timeout=10m")?;
        let follower = mount(cluster, written, "follower", "rw,retry_timeout=10m")?;
        let lister = mount(cluster, listed, "lister", "retry_timeout=10m")?;
        refuse(written, "put", "save/model");
        refuse(written, "put", "behind/model");
        refuse(listed, "list", "");

        // A process that this test starts would inherit the open file, and close it once more.
        // So wait until the job is in its own `close`, which has taken the descriptor away.
        let job = |path: PathBuf, work: fn(PathBuf) -> io::Result<()>| std::thread::spawn(move || work(path));
        let saving = job(saver.path.join("save/model"), |path| fs::write(path, vec![2; CHECKPOINT_BYTES]));
        wait_for("the refused upload", TIMEOUT, || Ok(written.stats().faults > 0))?;

        let (held, pending) = (saver.path.join("locks/lock"), behind.path.join("behind/model"));
        let lock = within(TIMEOUT, move || {
            fs::write(pending, vec![1; CHECKPOINT_BYTES])?;
            let lock = File::open(held)?;
            lock.lock().map(|()| lock)
        })?;
        let jobs = vec![
            saving,
            job(lister.path.join("images"), |path| fs::read_dir(path)?.try_for_each(|entry| entry.map(drop))),
            job(follower.path.join("behind/model"), |path| File::open(path).map(drop)),
            job(follower.path.join("locks/lock"), |path| File::open(path)?.lock()),
        ];
        Ok(StuckJobs { jobs, lock, mounts: [saver, behind, follower, lister], stores })
    }

    /// Lets the jobs finish, and returns their mounts and stores.
    pub(super) fn release(self) -> Result<([Mount; 4], [OssServer; 2])> {
        self.stores.iter().for_each(OssServer::clear_faults);
        drop(self.lock);
        within(TIMEOUT, move || self.jobs.into_iter().try_for_each(|job| job.join().expect("a job")))?;
        Ok((self.mounts, self.stores))
    }
}

/// Returns a pod's counters in the JSON of `efc top`.
fn usage_of<'a>(top: &'a Value, pod: &str) -> &'a Value {
    let row = items(&top["workloads"]["rows"]).find(|row| row["workload"]["pod"] == pod);
    row.map_or(&Value::Null, |row| &row["usage"])
}

fn has_alert(top: &Value, cause: &str, pod: &str) -> bool {
    items(&top["overview"]["alerts"]).any(|a| a["cause"] == cause && a["subject"] == format!("s3://b/ on stuck/{pod}"))
}

/// Checks that a pod whose lookup fails gets the error and the wait, and is not called healthy.
fn check_a_failed_lookup(cluster: &Cluster) -> Result<()> {
    let store = s3_with_bucket();
    let failing = mount(cluster, &store, "failing", "retry_timeout=1s")?;
    refuse(&store, "*", "");
    let path = failing.path.join("labels.csv");
    ensure!(within(TIMEOUT, move || fs::metadata(path)).is_err_and(|e| e.raw_os_error() == Some(libc::EIO)));
    let why = efc(&["why", path_of(&failing)?])?;
    ensure!(why.contains("Calls fail: lookup") && why.contains("failed ("), "{why}");
    wait_for("the failed lookup", TIMEOUT, || {
        let top = cluster.efc(&["top"])?;
        let usage = usage_of(&top, "failing");
        let is_counted = usage["errors"].as_u64() > Some(0) && usage["waited"]["metadata_us"].as_u64() > Some(0);
        Ok(is_counted && has_alert(&top, "calls-fail", "failing"))
    })?;
    failing.unmount()
}

/// Starts a pass over small files and gives it up, which leaves prefetched files unread.
fn check_prefetch_counts_as_traffic(cluster: &Cluster) -> Result<()> {
    let dir = scratch("waits")?;
    make_flat(&dir.path().join("images"), 400, 10_000)?;
    let origin = S3Ro::start(dir.path(), Duration::from_millis(20))?;
    create_dataset(cluster, "images", "s3://images", &origin)?;
    let reader = mount_for_pod(cluster, "images", "reader")?;
    let root = reader.path.clone();
    within(TIMEOUT, move || {
        regular_files(&root)?.iter().take(50).try_for_each(|path| read_uncached(&root.join(path)))
    })?;
    wait_for("all that the workers have downloaded", TIMEOUT, || {
        let (usage, taken_in) =
            (&cluster.efc(&["top"])?["overview"]["usage"], cluster.metric("efc_origin_bytes_total", "")?);
        let is_partly_unread = fetched(usage) >= 500_000 && taken_in > fetched(usage) as f64;
        Ok(is_partly_unread && usage["downloaded_bytes"].as_f64() >= Some(taken_in))
    })?;
    reader.finish(&[])
}

#[test]
fn every_kind_of_wait_shows_before_it_ends() -> Result<()> {
    let cluster = Cluster::start(1, &[worker("64MiB")])?;
    let (stuck, http) = (StuckJobs::start(&cluster)?, &cluster.masters[0].http);
    check_a_failed_lookup(&cluster)?;
    check_prefetch_counts_as_traffic(&cluster)?;

    let [saver, behind, follower, lister] = &stuck.mounts;
    for (mount, pod, kind, cause, text) in [
        (saver, "saver", "write", "slow-writes", "one close has been waiting"),
        (lister, "lister", "metadata", "slow-metadata", "Listings and lookups wait"),
        (follower, "follower", "lease", "slow-lease", "Calls wait for leases"),
        (follower, "follower", "lock", "locked", "one setlk has been waiting"),
    ] {
        wait_for(&format!("{pod}'s wait for a {kind}"), TIMEOUT, || {
            let (top, labels) = (cluster.efc(&["top"])?, format!("pod=\"{pod}\",pv=\"\",kind=\"{kind}\""));
            let usage = usage_of(&top, pod);
            let has_waited = usage["waited"][format!("{kind}_us")].as_u64() > Some(5_000_000);
            let is_exported = metric(http, "efc_workload_wait_seconds_total", &labels)? > 5.0;
            Ok(has_waited && is_exported && usage["waiting_us"].as_u64() > Some(0) && has_alert(&top, cause, pod))
        })?;
        let why = efc(&["why", path_of(mount)?])?;
        ensure!(why.contains(text) && why.contains("still waiting"), "{why}");
    }
    wait_for("the late upload", TIMEOUT, || Ok(has_alert(&cluster.efc(&["top"])?, "late-uploads", "behind")))?;
    ensure!(efc(&["why", path_of(behind)?])?.contains("Uploads are late: the origin lacks 2"));
    let of_behind = |name| metric(http, name, "pod=\"stuck/behind\"");
    ensure!(of_behind("efc_mount_pending_bytes")? == CHECKPOINT_BYTES as f64);
    ensure!(metric(http, "efc_workload_written_bytes_total", "pod=\"behind\"")? == CHECKPOINT_BYTES as f64);
    ensure!(of_behind("efc_mount_pending_seconds_max")? >= 30.0);
    ensure!(cluster.efc(&["top"])?["overview"]["pending_bytes"] == 2 * CHECKPOINT_BYTES);
    ensure!(stuck.jobs.iter().all(|job| !job.is_finished()));

    let (mounts, _stores) = stuck.release()?;
    wait_for("the end of the waits", TIMEOUT, || {
        let top = cluster.efc(&["top"])?;
        Ok(top["overview"]["pending_bytes"] == 0 && top["workloads"]["total"]["waiting_us"] == 0)
    })?;
    mounts.into_iter().try_for_each(Mount::unmount)
}
