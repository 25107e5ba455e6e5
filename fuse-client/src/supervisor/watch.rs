//! The watchdog with which a supervisor detects that its mount hangs.
//!
//! A thread calls statfs on the mount every second. The mount process answers from memory (see
//! [`efc_vfs::read::source::DataSource::statfs`]), so a slow reply means that the process hangs.
//! The supervisor then replaces the process. The new process answers the pending call, so the probe
//! needs no timeout.

use crate::kernel::drop_thread_fds;
use rustix::fs::{Mode, OFlags, fstatvfs, open};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The delay between two probes.
const PAUSE: Duration = Duration::from_secs(1);
/// A process that is computing or waiting for a CPU gets this multiple of its time limit.
const BUSY_FACTOR: u32 = 10;

pub(super) struct Watchdog {
    base: Instant,
    /// The start of the pending probe in milliseconds after `base`, or 0 if no probe is pending.
    probe_start: Arc<AtomicU64>,
    /// When the mount process was first seen to be stopped.
    stopped_since: Cell<Option<Instant>>,
}

impl Watchdog {
    /// Starts probing. The thread runs until the process exits.
    pub(super) fn start(mountpoint: &Path) -> Watchdog {
        let watch = Watchdog { base: Instant::now(), probe_start: Arc::default(), stopped_since: Cell::default() };
        let base = watch.base;
        let probe_start = watch.probe_start.clone();
        let path: PathBuf = mountpoint.into();
        let probe = move || {
            // An unanswered probe blocks this thread in the kernel even after the process is
            // killed. The thread must not hold any descriptors then, or the FUSE connection would
            // never close.
            if let Err(e) = drop_thread_fds() {
                tracing::warn!(error = %e, "cannot isolate the watchdog thread; the mount may hang if both of \
                    its processes are killed");
            }
            loop {
                probe_start.store(millis(base), SeqCst);
                // Any reply, even an error, shows that the mount is not hung.
                let root = open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
                let _ = root.as_ref().map(fstatvfs);
                probe_start.store(0, SeqCst);
                // After a lazy unmount, this may be the mount's last use and wait for its uploads.
                drop(root);
                std::thread::sleep(PAUSE);
            }
        };
        if let Err(e) = std::thread::Builder::new().name("efc-watch".into()).spawn(probe) {
            tracing::error!(error = %e, "cannot start the watchdog; hangs of this mount will go undetected");
        }
        watch
    }

    /// Returns how long the current probe has been pending.
    pub(super) fn pending_for(&self) -> Duration {
        match self.probe_start.load(SeqCst) {
            0 => Duration::ZERO,
            start => Duration::from_millis(millis(self.base).saturating_sub(start)),
        }
    }

    /// Returns how long the process `pid` has been unresponsive. During an unmount no probe reaches
    /// it, although umount(2) may wait for it, so being stopped counts too.
    pub(super) fn hung_for(&self, pid: u32) -> Duration {
        let is_stopped = is_in('T', format!("/proc/{pid}").into());
        self.stopped_since.set(is_stopped.then(|| self.stopped_since.get().unwrap_or_else(Instant::now)));
        self.pending_for().max(self.stopped_since.get().map_or(Duration::ZERO, |since| since.elapsed()))
    }

    /// Restarts the timer of the pending probe, which now waits for a new mount process.
    pub(super) fn reset(&self) {
        // The update does nothing if the probe has just been answered.
        let _ = self.probe_start.try_update(SeqCst, SeqCst, |start| (start > 0).then(|| millis(self.base)));
    }
}

fn millis(base: Instant) -> u64 {
    base.elapsed().as_millis() as u64 + 1
}

/// Saves the kernel stacks of a process to `path`, and returns a description of the result for the
/// log.
pub(super) fn save_stacks(pid: u32, path: &Path) -> String {
    match fs_err::write(path, stacks(pid)) {
        Ok(()) => format!("its stacks are in {}", path.display()),
        Err(e) => format!("its stacks could not be saved in {}: {e}", path.display()),
    }
}

/// Returns the state and kernel stack of each thread of a process.
fn stacks(pid: u32) -> String {
    let tasks = fs_err::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let threads = tasks.map(|task| {
        // A thread may exit in the meantime, so read errors are ignored.
        let read = |name: &str| fs_err::read_to_string(task.path().join(name)).unwrap_or_default();
        let stack = read("stack");
        let status = read("status");
        let state = status.lines().find_map(|l| l.strip_prefix("State:")).unwrap_or("").trim();
        let name = read("comm");
        let number = task.file_name();
        format!("{} {} {state} {}\n{stack}", name.trim(), number.display(), read("wchan").trim())
    });
    format!("process {pid}, its threads in the kernel:\n{}", threads.collect::<Vec<_>>().join("\n"))
}

/// Returns whether a process is dead except for threads that are stuck in the kernel.
///
/// Such threads never run user code again, and waiting for them could deadlock. For example, a
/// thread that invalidates a page may wait for a read that only the next mount process can answer.
///
/// A thread that still runs may be receiving or answering a request, so a successor waits for it.
pub(super) fn is_dying(pid: u32) -> bool {
    is_in('Z', format!("/proc/{pid}").into()) && !is_running(pid)
}

/// Returns whether a process that has taken `time` should be replaced. That does not help one that
/// is only slow, because its successor has more to do.
pub(super) fn is_overdue(pid: u32, time: Duration, limit: Duration) -> bool {
    time > limit && (time > limit * BUSY_FACTOR || !is_running(pid))
}

/// Returns whether a thread of the process is running or waiting for a CPU.
fn is_running(pid: u32) -> bool {
    let mut threads = fs_err::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| is_in('R', thread.path()))
}

/// Returns whether the thread with this directory in /proc is in `state`.
fn is_in(state: char, thread: PathBuf) -> bool {
    let stat = fs_err::read_to_string(thread.join("stat")).unwrap_or_default();
    // The command name may contain any character, so the state follows the last parenthesis.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, Signal, kill_process};

    #[test]
    fn a_responsive_file_system_does_not_count_as_hung() {
        let watch = Watchdog::start(Path::new("/"));
        let is_answered = |_| {
            std::thread::sleep(Duration::from_millis(200));
            watch.probe_start.load(SeqCst) == 0 && watch.pending_for().is_zero()
        };
        assert!((0..50).any(is_answered), "the probe stays pending");
    }

    #[test]
    fn a_busy_process_gets_more_time_than_a_blocked_one() {
        let overdue = |pid| [1, 2, BUSY_FACTOR + 1].map(|times| is_overdue(pid, PAUSE * times, PAUSE));
        assert_eq!(overdue(std::process::id()), [false, false, true]);
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("sleep");
        kill_process(Pid::from_child(&child), Signal::STOP).expect("stop the child");
        while !is_in('T', format!("/proc/{}", child.id()).into()) {
            std::thread::yield_now();
        }
        let blocked = overdue(child.id());
        child.kill().and_then(|()| child.wait()).expect("end the child");
        assert_eq!(blocked, [false, true, true]);
    }

    #[test]
    fn stacks_are_saved() {
        let _watch = Watchdog::start(Path::new("/"));
        std::thread::sleep(Duration::from_millis(200));
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("hang");
        let message = save_stacks(std::process::id(), &path);
        assert_eq!(message, format!("its stacks are in {}", path.display()));
        let text = std::fs::read_to_string(&path).expect("saved");
        let lines: Vec<&str> = text.lines().skip_while(|l| !l.starts_with("efc-watch ")).collect();
        assert!(lines.len() > 1 && lines[1].starts_with("[<0>] "), "{text}");
        assert!(save_stacks(1, &dir.path().join("none/hang")).contains("could not be saved"));
    }
}
