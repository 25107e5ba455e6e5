//! Looks in `/proc` for a descriptor that keeps a file open after a writer's close.
//!
//! That is usually the writer's own duplicate. It may also belong to a shell that starts one writer
//! after another, or to a child that has yet to write. A descriptor gets the lowest free number, so
//! the search covers the lowest numbers and those around the closed one. Its cost thus does not
//! grow with the number of descriptors.

use super::callers::{closed_descriptor, descriptor_slots, parent_of, process_of};
use efc_vfs::{Closing, Holders};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, StatxFlags};
use std::io::Result;
use std::time::Duration;

/// How many of a process's lowest descriptors are examined, and at least how many others.
const DESCRIPTORS_MIN: u32 = 64;
/// A large file is worth one more for each of these, which costs far less than their upload.
const BYTES_PER_DESCRIPTOR: u64 = 16 << 10;
/// The most processes that one close examines besides the closer.
const RELATIVES_MAX: usize = 16;
/// Allows for the time between the close and the look at a child.
const SEARCH_TIME: Duration = Duration::from_millis(100);
/// The unit of times in `/proc`, which is `USER_HZ` on x86-64 and arm64.
const TICK_MILLIS: u64 = 10;

/// A file, by the numbers that `stat` shows.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileId {
    pub(super) device: (u32, u32),
    pub(super) ino: u64,
}

/// Returns who still has `file` open for writing. This can block while a process calls `exec`.
pub(super) fn search(file: FileId, closing: &Closing) -> Holders {
    let Some(closer) = process_of(closing.thread) else { return Holders::Unknown };
    // The main thread of a process that exits may have given up its descriptors already.
    match can_write(closing.thread, file, closing) {
        Ok(true) => Holders::Closer,
        Ok(false) if relatives(closer, closing).any(|other| can_write(other, file, closing).unwrap_or(false)) => {
            Holders::Others
        }
        Ok(false) => Holders::Nobody,
        Err(_) => Holders::Unknown,
    }
}

/// Returns the closer's ancestors up to the opener, and the children that may have got a file
/// that nobody has written yet.
fn relatives(closer: u32, closing: &Closing) -> impl Iterator<Item = u32> {
    let above = |process: &u32| if *process == closing.opener { None } else { parent_of(*process) };
    let ancestors = std::iter::successors(Some(closer), above).skip(1).take_while(|process| *process > 1);
    let children = closing.unwritten_for.map(|age| young_children(closer, closing.thread, age));
    children.into_iter().flatten().chain(ancestors).take(RELATIVES_MAX)
}

/// Returns whether `thread` is found to have a descriptor for writing `file`.
fn can_write(thread: u32, file: FileId, closing: &Closing) -> Result<bool> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let all = rustix::fs::open(format!("/proc/{thread}/fd"), flags, Mode::empty())?;
    let is_it = |number: &u32| {
        // This sends no request to any file system, so it cannot wait for this mount.
        let stat = rustix::fs::statx(&all, number.to_string(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        stat.is_ok_and(|stat| (stat.stx_dev_major, stat.stx_dev_minor) == file.device && stat.stx_ino == file.ino)
            && is_for_writing(thread, *number)
    };
    let numbers =
        Dir::read_from(&all)?.map_while(|entry| entry.ok()).filter_map(|e| e.file_name().to_str().ok()?.parse().ok());
    let lowest = Vec::from_iter(numbers.take(DESCRIPTORS_MIN as usize));
    if lowest.iter().any(is_it) {
        return Ok(true);
    }
    let Some(examined) = lowest.get(DESCRIPTORS_MIN as usize - 1) else { return Ok(false) };
    let rest = examined + 1..descriptor_slots(thread).unwrap_or(0);
    let closed = closed_descriptor(closing.thread).unwrap_or(0).max(rest.start);
    let reach = u32::try_from(closing.bytes / BYTES_PER_DESCRIPTOR).unwrap_or(u32::MAX).max(DESCRIPTORS_MIN) / 2;
    let below = (closed.saturating_sub(reach).max(rest.start)..closed).rev();
    let above = closed..closed.saturating_add(reach).min(rest.end);
    Ok(below.chain(above).any(|number| is_it(&number)))
}

fn is_for_writing(thread: u32, descriptor: u32) -> bool {
    let info = fs_err::read_to_string(format!("/proc/{thread}/fdinfo/{descriptor}")).unwrap_or_default();
    let flags = info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    flags.is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
}

/// Returns the children of `thread` and of the main thread of its `process` that are at most `age`
/// old. A process can have hundreds of threads, and those two are the ones that usually fork.
fn young_children(process: u32, thread: u32, age: Duration) -> Vec<u32> {
    let mut young = Vec::new();
    let parents = if thread == process { &[process][..] } else { &[process, thread] };
    for parent in parents {
        let list = fs_err::read_to_string(format!("/proc/{process}/task/{parent}/children")).unwrap_or_default();
        // The kernel lists the youngest last.
        let children = list.split_ascii_whitespace().rev().filter_map(|child| child.parse().ok());
        young.extend(children.take_while(|child| least_age(*child).is_none_or(|least| least <= age)));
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
