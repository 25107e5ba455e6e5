//! Workloads that keep running on a mount while a test kills EFC processes.

use crate::{Mount, run_in, tool, wait_for, within};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long steps may take before the test fails. It detects a hang, so it allows for a busy host.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// One iteration of a workload. It panics on any error.
pub type LoadStep = Box<dyn FnMut()>;

/// A set of threads that each repeat a step until they are stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Duration>>,
}

impl Load {
    /// Starts `threads` threads. Each one calls `make` with its index to get the step that it
    /// repeats.
    pub fn start(threads: usize, make: impl Fn(usize) -> LoadStep + Send + Sync + 'static) -> Load {
        let (stop, done): (Arc<AtomicBool>, Arc<AtomicU64>) = Default::default();
        let make = Arc::new(make);
        let threads = (0..threads).map(|t| {
            let (stop, done, make) = (stop.clone(), done.clone(), make.clone());
            std::thread::spawn(move || {
                let (mut step, mut longest) = (make(t), Duration::ZERO);
                while !stop.load(Relaxed) {
                    let begun = Instant::now();
                    step();
                    longest = longest.max(begun.elapsed());
                    done.fetch_add(1, Relaxed);
                }
                longest
            })
        });
        Load { threads: threads.collect(), stop, done }
    }

    /// Waits until the threads have completed `steps` more steps in total.
    pub fn advance(&self, steps: u64) {
        let want = self.done.load(Relaxed) + steps;
        let failed = || self.threads.iter().any(JoinHandle::is_finished);
        wait_for("progress of the workload", TIMEOUT, || Ok(failed() || self.done.load(Relaxed) >= want))
            .expect("the workload should make progress");
        assert!(!failed(), "a thread saw an error");
    }

    /// Stops the threads and returns the duration of the slowest step.
    pub fn finish(self) -> Duration {
        self.finish_within(TIMEOUT)
    }

    /// Like [`Load::finish`], but waits up to `timeout` for the last steps.
    pub fn finish_within(mut self, timeout: Duration) -> Duration {
        self.stop.store(true, Relaxed);
        let threads = std::mem::take(&mut self.threads);
        within(timeout, move || threads.into_iter().map(|t| t.join().expect("a thread saw an error")).max())
            .unwrap_or_default()
    }

    /// Freezes the mount process with SIGSTOP, then waits for its replacement and for `steps` more
    /// steps. Returns the time at which the process was frozen.
    pub fn hang(&self, mount: &Mount, steps: u64) -> Instant {
        let pid = mount.pid();
        kill(Pid::from_raw(pid as i32), Signal::SIGSTOP).expect("stop");
        let begun = Instant::now();
        wait_for("another mount process", TIMEOUT, || Ok(mount.pid() != pid)).expect("replaced");
        self.advance(steps);
        begun
    }

    /// Kills the mount process and waits until its replacement serves requests.
    pub fn kill(&self, mount: &Mount) {
        let pid = mount.pid();
        mount.kill_server();
        wait_for("another mount process", TIMEOUT, || Ok(mount.pid() != pid)).expect("replaced");
        // Progress alone proves nothing, because some threads use other mounts.
        let path = mount.path.clone();
        within(TIMEOUT, move || nix::sys::statvfs::statvfs(&path)).expect("statvfs after the takeover");
        self.advance(20);
    }
}

impl Drop for Load {
    /// A load that outlives its mounts reads the directories under them, and reports wrong bytes.
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        let _ = wait_for("the last steps", TIMEOUT, || Ok(self.threads.iter().all(JoinHandle::is_finished)));
    }
}

/// Returns a step that runs `fsx`, a tool that reads, writes, truncates and maps one file at random
/// and compares the file with a copy. Progress shows only when a run ends, so the runs are short.
pub fn fsx(path: PathBuf, seed: u32) -> LoadStep {
    let mut seed = seed;
    Box::new(move || {
        seed += 1;
        run_in(&path, tool("fsx"), &["-N", "400", "-S", &seed.to_string(), "fsx"]);
    })
}

/// Returns a step that runs `fio` to write checksummed blocks and verify them.
pub fn fio(path: PathBuf) -> LoadStep {
    Box::new(move || {
        let args = "--name=v --rw=randrw --bs=4k-64k --size=2m --numjobs=2 --verify=crc32c --verify_fatal=1 --end_fsync=1 --do_verify=1 --group_reporting";
        run_in(&path, "fio", &args.split(' ').collect::<Vec<_>>());
    })
}

/// Returns a step that creates, changes, verifies and removes a Git repository.
pub fn git(path: PathBuf) -> LoadStep {
    let mut n = 0;
    Box::new(move || {
        n += 1;
        let repo = path.join(format!("repo{n}"));
        fs::create_dir(&repo).expect("mkdir");
        let git = |args: &[&str]| {
            let who = ["-c", "user.name=efc", "-c", "user.email=efc@localhost", "-c", "init.defaultBranch=main"];
            run_in(&repo, "git", &[&who[..], args].concat());
        };
        git(&["init", "-q"]);
        for i in 0..30 {
            fs::write(repo.join(format!("f{i}")), format!("content of {i}\n").repeat(i + 1)).expect("write");
        }
        git(&["add", "-A"]);
        git(&["commit", "-qm", "one"]);
        fs::write(repo.join("f1"), "changed").expect("write");
        git(&["commit", "-qam", "two"]);
        git(&["checkout", "-q", "HEAD~1"]);
        git(&["fsck", "--strict"]);
        assert_eq!(fs::read(repo.join("f1")).expect("read"), b"content of 1\ncontent of 1\n");
        fs::remove_dir_all(&repo).expect("rm -r");
    })
}

/// Returns a step that unpacks an archive into `path`, verifies the files and removes them. The
/// archive and the original files are stored in `scratch_dir`.
pub fn tar(path: PathBuf, scratch_dir: PathBuf) -> LoadStep {
    fs::create_dir(scratch_dir.join("t")).expect("mkdir");
    for i in 0..150 {
        fs::write(scratch_dir.join(format!("t/f{i}")), vec![i as u8; i * 40]).expect("write");
    }
    run_in(&scratch_dir, "tar", &["cf", "t.tar", "t"]);
    Box::new(move || {
        run_in(&path, "tar", &["xf", scratch_dir.join("t.tar").to_str().expect("utf8")]);
        run_in(&scratch_dir, "diff", &["-r", "t", path.join("t").to_str().expect("utf8")]);
        fs::remove_dir_all(path.join("t")).expect("rm -r");
    })
}

/// [`prober`] counts a write as stalled if it takes longer than this.
const STALL_THRESHOLD: Duration = Duration::from_millis(3);

/// Returns a step that writes to one file. It records the start time and duration of every stalled
/// write in `stalls`.
pub fn prober(path: PathBuf, stalls: Arc<Mutex<Vec<(Instant, Duration)>>>) -> LoadStep {
    let file = File::create(path.join("probe")).expect("create");
    Box::new(move || {
        let begun = Instant::now();
        file.write_all_at(b"alive", 0).expect("write");
        let took = begun.elapsed();
        if took > STALL_THRESHOLD {
            stalls.lock().expect("lock").push((begun, took));
        }
        std::thread::sleep(Duration::from_millis(1));
    })
}
