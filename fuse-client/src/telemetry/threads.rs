//! Aggregates per-thread counters by workload (such as a pod), and estimates page cache hits.
//! This module also finds the processes that have a file open.
//!
//! All of this reads `/proc`, which can block, so it never runs on the read path.

use super::pods::{PodNote, pod_of};
use crate::kernel::mounts_of;
use efc_common::usage::{ReadTier, Usage, Workload};
use efc_proto::telemetry::{CallSample, Opener};
use efc_proto::usage::UsageSums;
use efc_source::options::PodLabels;
use efc_vfs::waits::{THREADS_MAX, ThreadUsage};
use fs_err as fs;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

const OPENERS_MAX: usize = 50;

/// A thread that has used the mount.
struct KnownThread {
    /// The thread's workload, labelled with the dataset that it used most recently.
    workload: Workload,
    /// How many of the bytes that the thread has read are already accounted for. It is unknown
    /// until the thread reads from the mount, because a writer's reads are of other files.
    accounted_bytes: Option<u64>,
}

/// The counters of a mount since its last report.
pub(crate) struct Attribution {
    /// The labels of threads that belong to no known pod.
    default: Workload,
    mountpoint: PathBuf,
    threads: HashMap<u32, KnownThread>,
    sums: UsageSums,
}

/// Returns the total bytes that a thread has read from all files (see proc_pid_io(5)), or `None` if
/// it has exited.
fn bytes_read_by(thread: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{thread}/task/{thread}/io")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("rchar: "))?.parse().ok()
}

impl Attribution {
    pub(crate) fn new(default: Workload, mountpoint: PathBuf) -> Attribution {
        Attribution { default, mountpoint, threads: HashMap::new(), sums: UsageSums::default() }
    }

    /// Adds the counters of `threads`, which used `dataset`, to their workloads. Returns whether
    /// one of them is new, and several pods share the mount.
    pub(crate) fn add(&mut self, dataset: &str, threads: Vec<(u32, ThreadUsage)>) -> bool {
        let mut has_new_threads = false;
        let notes = LazyCell::new(|| PodNote::all_of(&self.mountpoint));
        for (id, counted) in threads {
            let known = self.threads.entry(id).or_insert_with(|| {
                has_new_threads |= notes.len() > 1;
                let workload = match pod_of(id, &notes).cloned() {
                    Some(PodLabels { namespace, pod, pv }) => Workload { namespace, pod, pv, ..self.default.clone() },
                    None => self.default.clone(),
                };
                KnownThread { workload, accounted_bytes: None }
            });
            known.accounted_bytes = match (known.accounted_bytes, counted.served_bytes) {
                (None, 0) => None,
                (None, served) => Some(bytes_read_by(id).unwrap_or(0).max(served)),
                (Some(accounted), served) => Some(accounted + served),
            };
            dataset.clone_into(&mut known.workload.dataset);
            self.sums.add(known.workload.map(String::as_str), counted.usage);
            if self.threads.len() > THREADS_MAX {
                self.threads.remove(&id);
            }
        }
        has_new_threads
    }

    /// Returns and resets all counters.
    ///
    /// If a known thread has read more bytes than the mount served to it, the excess counts as page
    /// cache hits. This is only an estimate: it includes reads from other files and pipes, and
    /// omits reads through `mmap`.
    pub(crate) fn take(&mut self) -> UsageSums {
        self.threads.retain(|id, known| {
            let Some(read) = bytes_read_by(*id) else { return false };
            if let Some(accounted) = known.accounted_bytes.as_mut().filter(|accounted| read > **accounted) {
                let mut usage = Usage::default();
                usage[ReadTier::PageCache].bytes = read - std::mem::replace(accounted, read);
                self.sums.add(known.workload.map(String::as_str), usage);
            }
            true
        });
        std::mem::take(&mut self.sums)
    }
}

/// Fills in the pods of `calls`, as far as they are known.
pub(crate) fn name_pods(mountpoint: &Path, calls: &mut [CallSample]) {
    let notes = PodNote::all_of(mountpoint);
    for call in calls {
        call.pod = pod_of(call.thread, &notes).map(|labels| labels.pod.clone()).unwrap_or_default();
    }
}

/// Returns the processes that have `path`, or anything below it, open on this mount.
///
/// The kernel need not report opens to a read-only mount, so this searches `/proc`. It only reads
/// links and mount tables, so it cannot block on a hung file system.
pub(crate) fn openers(mountpoint: &Path, device: (u32, u32), path: &Path) -> Vec<Opener> {
    let notes = PodNote::all_of(mountpoint);
    let mut found = Vec::new();
    let mut namespaces = HashMap::new();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().peekable();
        // Skip kernel threads. Their mount table reads as empty. If it were cached below, other
        // processes on the host would appear to have no mounts either.
        if descriptors.peek().is_none() {
            continue;
        }
        // Processes with the same mount namespace and root see the same mounts.
        let view = ["ns/mnt", "root"].map(|link| fs::read_link(format!("/proc/{pid}/{link}")).ok());
        let binds: &Vec<_> = namespaces.entry(view).or_insert_with(|| {
            mounts_of(&format!("/proc/{pid}")).into_iter().flatten().filter(|m| m.device == device).collect()
        });
        let in_mount =
            |file: PathBuf| binds.iter().find_map(|m| Some(m.root.join(file.strip_prefix(&m.mountpoint).ok()?)));
        let mut files = descriptors.filter_map(|fd| in_mount(fs::read_link(fd.path()).ok()?));
        if !binds.is_empty()
            && found.len() < OPENERS_MAX
            && let Some(file) = files.find(|file| file.starts_with(path))
        {
            let program = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().into();
            let pod = pod_of(pid, &notes).map(|labels| labels.pod.clone()).unwrap_or_default();
            found.push(Opener { pid, program, pod, path: file.display().to_string() });
        }
    }
    found
}
