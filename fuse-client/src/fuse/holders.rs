//! Looks in `/proc` for the descriptors that keep a file open after a close.
//!
//! Searching all processes for each close would take too long. A descriptor travels only by `fork`,
//! or rarely through a socket. The search therefore covers the processes that have opened or
//! written the file, the ancestors of an heir, and the children that were born since the `open`.

use super::callers::{parent_of, process_of};
use efc_vfs::{Closing, Holders};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, StatxFlags};
use std::io::{ErrorKind, Result};
use std::time::Duration;

/// The most processes that one close examines.
const PROCESSES_MAX: usize = 256;
/// Allows for the time between the close and the look at a child.
const SEARCH_TIME: Duration = Duration::from_millis(100);
/// The unit of times in `/proc`, which is `USER_HZ` on x86-64 and arm64.
const TICK_MILLIS: u64 = 10;
/// How often the search looks again while only a child that is about to `exec` may hold the file.
const EXEC_POLLS: usize = 5;
const EXEC_POLL: Duration = Duration::from_millis(10);

/// A file, by the numbers that `stat` shows.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileId {
    pub(super) device: (u32, u32),
    pub(super) ino: u64,
}

/// Returns who still has `file` open for writing. This can block while a process calls `exec`.
pub(super) fn search(file: FileId, closing: &Closing) -> Holders {
    let Some(closer) = process_of(closing.thread) else { return Holders::Unknown };
    let mut found = search_once(file, closing, closer);
    // Another thread of the writer may be starting a program, which holds all descriptors for a
    // moment. The writer's close should still be the one that waits for the store.
    for _ in 0..EXEC_POLLS {
        let is_passing = matches!(found, Ok(Some((holder, flags))) if holder != closer && flags & libc::O_CLOEXEC != 0);
        if !is_passing || !closing.writers.contains(&closer) || closer != closing.opener {
            break;
        }
        std::thread::sleep(EXEC_POLL);
        found = search_once(file, closing, closer);
    }
    match found {
        Ok(None) => Holders::Nobody,
        Ok(Some((holder, _))) if holder == closer => Holders::Closer,
        Ok(Some(_)) => Holders::Others,
        Err(_) => Holders::Unknown,
    }
}

/// Returns a process that has `file` open for writing, and the flags of its descriptor.
fn search_once(file: FileId, closing: &Closing, closer: u32) -> Result<Option<(u32, i32)>> {
    // The opener comes first. It usually still has the file when a child closes it in `exec`.
    let mut processes = vec![closing.opener];
    for process in [closer].into_iter().chain(closing.writers.iter().copied()) {
        add(&mut processes, process);
    }
    let mut heir = closer;
    while heir != closing.opener && processes.len() < PROCESSES_MAX {
        let Some(parent) = parent_of(heir).filter(|parent| *parent > 1) else { break };
        add(&mut processes, parent);
        heir = parent;
    }
    let mut next = 0;
    while let Some(&process) = processes.get(next) {
        next += 1;
        // The main thread of a process that exits may have given up its descriptors already.
        let thread = if process == closer { closing.thread } else { process };
        match writable_descriptor(thread, file) {
            Ok(Some(flags)) => return Ok(Some((process, flags))),
            Err(e) if process == closer && e.kind() == ErrorKind::PermissionDenied => return Err(e),
            Ok(None) | Err(_) => {}
        }
        for child in young_children(process, thread, closing.age) {
            add(&mut processes, child);
        }
    }
    Ok(None)
}

fn add(processes: &mut Vec<u32>, process: u32) {
    if processes.len() < PROCESSES_MAX && !processes.contains(&process) {
        processes.push(process);
    }
}

/// Returns the flags of a descriptor with which `thread` can write `file`.
fn writable_descriptor(thread: u32, file: FileId) -> Result<Option<i32>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let all = rustix::fs::open(format!("/proc/{thread}/fd"), flags, Mode::empty())?;
    for entry in Dir::read_from(&all)? {
        let entry = entry?;
        // This sends no request to any file system, so it cannot wait for this mount.
        let Ok(stat) = rustix::fs::statx(&all, entry.file_name(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO) else {
            continue;
        };
        if (stat.stx_dev_major, stat.stx_dev_minor) != file.device || stat.stx_ino != file.ino {
            continue;
        }
        let number = entry.file_name().to_string_lossy();
        let info = fs_err::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).unwrap_or_default();
        let flags = info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
        if flags.is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY) {
            return Ok(flags);
        }
    }
    Ok(None)
}

/// Returns the children of `thread` and of the main thread of its `process` that are at most `age`
/// old. A process can have hundreds of threads, and those two are the ones that usually fork.
fn young_children(process: u32, thread: u32, age: Option<Duration>) -> Vec<u32> {
    let mut young = Vec::new();
    let parents = if thread == process { &[process][..] } else { &[process, thread] };
    for parent in parents {
        let list = fs_err::read_to_string(format!("/proc/{process}/task/{parent}/children")).unwrap_or_default();
        // The kernel lists the youngest last.
        let children = list.split_ascii_whitespace().rev().filter_map(|child| child.parse().ok());
        young.extend(children.take_while(|child| age.zip(least_age(*child)).is_none_or(|(age, least)| least <= age)));
    }
    young
}

/// Returns how old a process is at least. The kernel rounds its start down to a clock tick.
fn least_age(process: u32) -> Option<Duration> {
    let stat = fs_err::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Field 22 is the start, and field 3 follows the command name.
    let ticks: u64 = stat.rsplit_once(") ")?.1.split_whitespace().nth(22 - 3)?.parse().ok()?;
    let latest_start = Duration::from_millis((ticks + 1) * TICK_MILLIS);
    let uptime = fs_err::read_to_string("/proc/uptime").ok()?;
    let now = Duration::try_from_secs_f64(uptime.split_whitespace().next()?.parse().ok()?).ok()?;
    Some(now.saturating_sub(latest_start).saturating_sub(SEARCH_TIME))
}
