//! Finds this host's zone, and how much memory and disk this process has.

use crate::units::show_bytes;
use crate::{Error, Kind, Result};
use std::path::{Path, PathBuf};

/// Returns the file that names this host's availability zone. Pods cannot read their node's labels,
/// so EFC's node agents copy the zone there.
pub fn zone_file() -> PathBuf {
    let run_dir = std::env::var_os("EFC_RUN_DIR").unwrap_or_else(|| "/run/efc".into());
    Path::new(&run_dir).join("node/zone")
}

/// Returns the zone in [`zone_file`], if there is one.
pub fn zone() -> Option<String> {
    let text = fs_err::read_to_string(zone_file()).ok()?;
    Some(text.trim().to_string()).filter(|zone| !zone.is_empty())
}

/// Returns the memory available to this process, which is the smaller of its cgroup limit and the
/// host's memory.
pub fn memory_limit_bytes() -> u64 {
    let number = |path: &Path| fs_err::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let cgroup = fs_err::read_to_string("/proc/self/cgroup").ok().and_then(|text| {
        let own = Path::new(text.lines().find_map(|l| l.strip_prefix("0::/"))?);
        own.ancestors().filter_map(|group| number(&Path::new("/sys/fs/cgroup").join(group).join("memory.max"))).min()
    });
    let machine = fs_err::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find(|l| l.starts_with("MemTotal:"))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    });
    let v1 = number(Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes"));
    [cgroup, v1, machine].into_iter().flatten().min().unwrap_or(1 << 30)
}

/// Returns the number of cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns by how much to multiply a default that suits 16 cores and 64 GiB, from 1 to 8. Larger
/// hosts have faster links, which need more data in flight.
pub fn scale() -> u64 {
    (cores() as u64 / 16).min(memory_limit_bytes() / (64 << 30)).clamp(1, 8)
}

/// Checks a budget of memory at the start, because the kernel would kill the process only when it
/// has filled the budget.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the name of the `option` if `bytes` cannot fit.
pub fn check_memory(option: &str, bytes: u64) -> Result<()> {
    let limit = memory_limit_bytes();
    if bytes <= limit {
        return Ok(());
    }
    let [wanted, limit] = [bytes, limit].map(show_bytes);
    let text = format!("{option} is {wanted}, but this host or cgroup has only {limit} of memory; lower it");
    Err(Error::new(Kind::Invalid, text))
}

/// Returns a warning if the disk of `dir` is smaller than `bytes`. `dir` need not exist yet.
pub fn doubt_disk(option: &str, dir: &Path, bytes: u64) -> Option<String> {
    let disk = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    let size = Some(disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|size| (1..bytes).contains(size))?;
    let [wanted, size] = [bytes, size].map(show_bytes);
    Some(format!("{option} is {wanted}, but the disk of {} holds only {size}", dir.display()))
}
