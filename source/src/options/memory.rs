//! Finds the memory from which the default budgets are derived.

/// Returns the memory available to this process, which is the smaller of its cgroup limit and the
/// host's memory.
pub fn memory_limit_bytes() -> u64 {
    let number = |path: &str| fs_err::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let cgroup = fs_err::read_to_string("/proc/self/cgroup").ok().and_then(|text| {
        let path = text.lines().find_map(|l| l.strip_prefix("0::"))?.to_string();
        number(&format!("/sys/fs/cgroup{path}/memory.max")).or_else(|| number("/sys/fs/cgroup/memory.max"))
    });
    let machine = fs_err::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find(|l| l.starts_with("MemTotal:"))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    });
    let v1 = number("/sys/fs/cgroup/memory/memory.limit_in_bytes");
    [cgroup, v1, machine].into_iter().flatten().min().unwrap_or(1 << 30)
}
