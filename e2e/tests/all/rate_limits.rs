//! Tests that a mount's rate limit is the rate that was entered (decision 0068).

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, program, run, sized, wait_for, within};
use std::io::Read;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const LIMIT_BYTES: u64 = 1 << 20;
const FILES: u64 = 160;
const FILE_BYTES: u64 = 128 << 10;

fn bucket_behind(workers: usize) -> Result<Source> {
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, ..WorkerSpec::default() };
    let source = Source { cluster: Cluster::start(1, &vec![worker; workers])?, ..Source::new("s3") };
    for number in 0..FILES {
        source.s3.as_ref().expect("a bucket").put("b", number.to_string(), vec![1; FILE_BYTES as usize]);
    }
    Ok(source)
}

/// Starts eight threads that read all files. Returns the count of their bytes.
fn start_job(mount: &Mount) -> Arc<AtomicU64> {
    let bytes = Arc::new(AtomicU64::new(0));
    for first in 0..8 {
        let top = mount.path.clone();
        let bytes = bytes.clone();
        std::thread::spawn(move || {
            for number in (first..FILES).step_by(8) {
                let read = std::fs::File::open(top.join(number.to_string()))?.read_to_end(&mut Vec::new())?;
                bytes.fetch_add(read as u64, Relaxed);
            }
            std::io::Result::Ok(())
        });
    }
    bytes
}

fn await_job(bytes: &AtomicU64) -> Result<()> {
    wait_for("the end of the job", TIMEOUT, || Ok(bytes.load(Relaxed) == FILES * FILE_BYTES))
}

/// Checks the growth of `count` against the limit, once the first burst is over.
fn check_rate(count: impl Fn() -> u64) -> Result<()> {
    wait_for("the first reads", TIMEOUT, || Ok(count() >= LIMIT_BYTES))?;
    let start = Instant::now();
    let before = count();
    std::thread::sleep(Duration::from_secs(8));
    let share = (count() - before) as f64 / start.elapsed().as_secs_f64() / LIMIT_BYTES as f64;
    // A busy machine can only make the job slower.
    ensure!((sized(0.9, 0.5)..=1.1).contains(&share), "the rate is {share} times the limit");
    println!("the rate is {share:.3} times the limit");
    Ok(())
}

fn set(mount: &Mount, option: &str) -> Result<()> {
    run(Command::new(program("efc")?).arg("set").arg(&mount.path).arg(option));
    Ok(())
}

#[test]
fn the_store_sees_the_limit_with_any_number_of_workers() -> Result<()> {
    for workers in [1, 2, 4] {
        let source = bucket_behind(workers)?;
        let mount = source.mount(&["bandwidth=1MiB"]);
        let job = start_job(&mount);
        check_rate(|| source.s3.as_ref().expect("a bucket").stats().bytes_out)?;
        set(&mount, "bandwidth=0")?;
        await_job(&job)?;
        mount.unmount()?;
    }
    Ok(())
}

#[test]
fn a_limit_spares_other_mounts_and_covers_cached_data() -> Result<()> {
    let source = bucket_behind(3)?;
    let limited = source.mount(&["bandwidth=1KiB"]);
    let free = source.mount(&[]);
    let slow_job = start_job(&limited);
    await_job(&start_job(&free))?;
    ensure!(slow_job.load(Relaxed) <= 8 * FILE_BYTES);

    let path = limited.path.clone();
    let why = within(TIMEOUT, move || run(Command::new(program("efc").expect("efc")).arg("why").arg(path)));
    ensure!(String::from_utf8(why.stdout)?.contains("rate limit of"));
    set(&limited, "bandwidth=1MiB")?;
    check_rate(|| slow_job.load(Relaxed))?;
    ensure!(set_fails(&limited, "request_rate=0.5")?);
    set(&limited, "bandwidth=0")?;
    await_job(&slow_job)?;
    limited.unmount()?;
    free.unmount()
}

#[test]
fn one_of_several_mounts_of_a_process_cannot_be_limited() -> Result<()> {
    let source = Source::new("file");
    let top = efc_testkit::scratch("subpaths")?;
    let script = format!(
        r#"mkdir a b {dir}/a {dir}/b; for name in a b; do efc mount file://{dir} $name -o subpath=$name,{cluster}; done
        efc set a bandwidth=1MiB 2>&1 | grep -c 'would also hold'; efc umount b; efc set a bandwidth=1MiB; efc umount a"#,
        dir = source.dir.path().display(),
        cluster = source.cluster.option()
    );
    let script = format!("efc() {{ {} \"$@\"; }}; {script}", program("efc")?.display());
    let outcome = Command::new("timeout").args(["60", "sh", "-ec", &script]).current_dir(top.path()).output();
    efc_e2e::unmount_below(top.path());
    let outcome = outcome?;
    ensure!(outcome.status.success(), "{outcome:?}");
    Ok(())
}

fn set_fails(mount: &Mount, option: &str) -> Result<bool> {
    Ok(!Command::new(program("efc")?).arg("set").arg(&mount.path).arg(option).output()?.status.success())
}
