//! Tests that kubelet's calls can be repeated if the driver dies in the middle of them.
//! `e2e/three_nodes` restarts and upgrades EFC's pods under a load.

use super::kubelet::{PersistentVolume, TIMEOUT};
use super::{read, rig};
use efc_e2e::sized;
use std::fs;
use std::time::Duration;
use tonic::{Code, Status};

/// Retries a call as kubelet does while the driver is unavailable.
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

#[tokio::test(flavor = "multi_thread")]
async fn pods_start_and_stop_while_the_driver_is_killed() {
    let (_cluster, data, kubelet, source) = rig().await;
    fs::write(data.path().join("f"), "there").expect("write");
    let volume = PersistentVolume::new("v", &source);
    kubelet.stage(&volume).await.expect("stage");
    let resident = kubelet.publish(&volume, "resident", false).await.expect("publish");
    for _ in 0..sized(50, 6) {
        let guest = async {
            let at = until_done(async || kubelet.publish(&volume, "guest", false).await).await;
            assert_eq!(read(&at.join("f")), "there");
            until_done(async || kubelet.unpublish(&volume, "guest").await).await;
        };
        let death = async {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..60))).await;
            kubelet.replace_driver().expect("another driver");
        };
        tokio::join!(guest, death);
        assert_eq!(read(&resident.join("f")), "there");
    }
    until_done(async || kubelet.unpublish(&volume, "resident").await).await;
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}
