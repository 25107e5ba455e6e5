//! Tests that application pods keep working while EFC's own pods are killed and upgraded.

use super::kubelet::{Kubelet, PersistentVolume, TIMEOUT};
use super::rig_in;
use efc_e2e::cgroup::Cgroup;
use efc_e2e::load::{Load, fio, fsx, git, prober};
use efc_e2e::{program, sized, wait_for};
use rand::Rng;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tonic::{Code, Status};

/// Returns how many times to kill the driver, to kill the node supervisor, and to upgrade both.
fn rounds() -> (usize, usize, usize) {
    sized((50, 20, 10), (6, 3, 1))
}

/// Fakes a new version by appending bytes to the binary. The loader ignores them.
fn newer(dir: &Path) -> PathBuf {
    let path = dir.join("newer");
    fs::copy(program("efc").expect("program"), &path).expect("copy");
    File::options().append(true).open(&path).and_then(|mut f| f.write_all(b"newer")).expect("append");
    path
}

/// Retries a call as kubelet does while the driver or the node supervisor is unavailable.
async fn until_done<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let mut last = None;
    let retries = async {
        loop {
            let e = match call().await {
                Ok(done) => return done,
                Err(e) => last.insert(e),
            };
            assert!(matches!(e.code(), Code::Unavailable | Code::Aborted | Code::Unknown | Code::Cancelled), "{e}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let done = tokio::time::timeout(TIMEOUT, retries).await;
    done.unwrap_or_else(|_| panic!("the call never succeeded: {last:?}"))
}

/// Publishes and unpublishes a volume while the driver is killed at a random moment.
async fn kill_driver_under_calls(kubelet: &Kubelet, volume: &PersistentVolume, program: &Path) {
    let pod = async {
        let at = until_done(async || kubelet.publish(volume, "guest", false).await).await;
        assert!(fs::read_dir(&at).expect("list").next().is_some(), "the pod sees nothing");
        until_done(async || kubelet.unpublish(volume, "guest").await).await;
    };
    let death = async {
        tokio::time::sleep(Duration::from_millis(rand::rng().random_range(0..60))).await;
        kubelet.replace_driver(program).expect("another driver");
    };
    tokio::join!(pod, death);
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_survive_restarts_and_upgrades_of_efc_pods() {
    let (_cluster, data, mut kubelet, source) = rig_in(Some(Cgroup::new())).await;
    let volume = PersistentVolume::new("v", &source);
    kubelet.stage(&volume).await.expect("stage");
    let mut pods = Vec::new();
    for name in ["fsx", "fio", "git", "probe"] {
        fs::create_dir(data.path().join(name)).expect("mkdir");
        pods.push(kubelet.publish(&volume, name, false).await.expect("publish").join(name));
    }
    let stalls: Arc<Mutex<Vec<_>>> = Arc::default();
    let probe_stalls = stalls.clone();
    let load = Load::start(pods.len(), move |pod| {
        let path = pods[pod].clone();
        match pod {
            0 => fsx(path, 17),
            1 => fio(path),
            2 => git(path),
            _ => prober(path, probe_stalls.clone()),
        }
    });
    let versions = [program("efc").expect("program"), newer(kubelet.dir.path())];
    let (kills, ends, upgrades) = rounds();
    let mut version = 0;
    for n in 1..=kills {
        let is_due = |times: usize| n * times / kills != (n - 1) * times / kills;
        if is_due(upgrades) {
            version = 1 - version;
        }
        kill_driver_under_calls(&kubelet, &volume, &versions[version]).await;
        if is_due(ends) || is_due(upgrades) {
            kubelet.replace_service(&versions[version]).expect("another service");
        }
        if is_due(upgrades) {
            let programs = kubelet.dir.path().join("host/bin");
            let is_upgraded = || Ok(fs::read_dir(&programs)?.count() == 1);
            wait_for("the end of the old program", TIMEOUT, is_upgraded).expect("upgraded");
        }
        load.advance(20);
    }
    load.finish_within(TIMEOUT * 3);
    let longest = stalls.lock().expect("lock").iter().map(|(_, took)| *took).max();
    println!("{kills} driver kills, {ends} node supervisor kills, {upgrades} upgrades: longest pause {longest:?}");
    for name in ["fsx", "fio", "git", "probe"] {
        kubelet.unpublish(&volume, name).await.expect("unpublish");
    }
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}
