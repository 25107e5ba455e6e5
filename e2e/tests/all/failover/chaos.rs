//! Runs real programs while their mount process is killed and upgraded, and its supervisor is
//! killed too. No program may see an error or wrong data. A probe measures how long each kill
//! stalls the mount.
//!
//! These environment variables control the test:
//!
//! - `EFC_E2E_LONG=1` runs 200 kills and 50 upgrades per origin.
//! - `EFC_SEED=N` seeds the timing of the kills.

use super::upgrade::upgrade;
use super::write::{WriteFixture, locked, rig};
use efc_e2e::load::{Load, fio, fsx, git, prober, tar};
use efc_e2e::{program, sized, wait_for};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long the slowest program may run, including all stalls.
const TIMEOUT: Duration = Duration::from_secs(180);
/// How long a new mount process may take to start serving.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

fn programs(r: &WriteFixture, scratch_dir: &Path, stalls: &Arc<Mutex<Vec<(Instant, Duration)>>>) -> Load {
    let (path, others, scratch_dir, stalls) =
        (r.mount.path.clone(), r.other.path.clone(), scratch_dir.to_path_buf(), stalls.clone());
    let of = move |name: &str| {
        let dir = path.join(name);
        fs::create_dir(&dir).expect("mkdir");
        dir
    };
    let top = r.mount.path.clone();
    Load::start(6, move |t| match t {
        0 => fsx(of("fsx"), 17),
        1 => fio(of("fio")),
        2 => git(of("git")),
        3 => tar(of("tar"), scratch_dir.clone()),
        4 => locked(top.clone(), others.clone()),
        _ => prober(top.clone(), stalls.clone()),
    })
}

fn chaos(origin: &str) {
    let seed = std::env::var("EFC_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(rand::random);
    println!("{origin}: seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let (kills, upgrades) = sized((200, 50), (6, 2));
    let r = rig(origin, &[]);
    let scratch_dir = tempfile::tempdir().expect("dir");
    let stalled_writes = Arc::default();
    let load = programs(&r, scratch_dir.path(), &stalled_writes);
    load.advance(100);
    let mut at = Vec::new();
    let efc = program("efc").expect("program");
    for n in 0..kills {
        let every = kills / upgrades;
        if n % every == every - 1 {
            upgrade(&r.mount, &efc);
            load.advance(20);
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(200..2500)));
        load.advance(5);
        let pid = r.mount.pid();
        if n % 10 == 5 {
            r.mount.kill_supervisor().expect("another supervisor");
            load.advance(20);
        }
        if n % 5 == 4 {
            r.mount.wait_until_stable().expect("alive");
        }
        at.push(Instant::now());
        r.mount.kill_server();
        wait_for("another mount process", TAKEOVER_TIMEOUT, || Ok(r.mount.pid() != pid)).expect("replaced");
        load.advance(20);
    }
    load.finish_within(TIMEOUT);
    let all = stalled_writes.lock().expect("lock").clone();
    // Find the stalled write that was in flight during a kill or started right after it.
    let stall = |t: &Instant| {
        let first = all.iter().find(|(begun, took)| *begun + *took > *t && *begun < *t + TAKEOVER_TIMEOUT);
        first.map_or(Duration::ZERO, |(_, took)| *took)
    };
    let mut stalls: Vec<Duration> = at.iter().map(stall).collect();
    stalls.sort();
    let (half, last) = (stalls[stalls.len() / 2], stalls[stalls.len() - 1]);
    println!("{origin}: {kills} kills, {upgrades} upgrades, median stall {half:?}, longest stall {last:?}");
    r.unmount(&["the mount process is gone", "the supervisor of this mount died"]);
}

#[test]
fn programs_over_file_see_no_error() {
    chaos("file");
}

#[test]
fn programs_over_nfs_see_no_error() {
    chaos("nfs");
}

#[test]
fn programs_over_s3_see_no_error() {
    chaos("s3");
}
