//! Inspects the threads that send FUSE requests, using `/proc`.
//!
//! Lock and close handling need facts that requests do not carry. For example, a POSIX lock and an
//! OFD lock arrive in the same form. Requests also lack the caller's groups, and since Linux 6.12
//! most of them lack its ids, if the mount allows idmapping.
//!
//! A thread that is not visible in the mount's pid namespace has id 0 and cannot be inspected.

use efc_common::recent::Recent;
use efc_common::user::{GROUPS_MAX, User};
use efc_vfs::users::Users;
use efc_vfs::{Announcer, Caller, Descriptor, Locking, SetIdRights};
use parking_lot::Mutex;
use rustix::thread::CapabilitySet;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// How many times to check whether a thread has blocked after sending its request.
const BLOCKED_POLLS_MAX: usize = 100;
/// How long it is remembered whether a thread has an idmapped mount.
const MOUNTS_TTL: Duration = Duration::from_secs(1);
/// The system calls that open a file by its name.
const OPENING: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_execve,
];
const NOBODY: u32 = 65_534;

/// Returns the number and the arguments of the system call in which a thread waits.
async fn system_call(thread: u32) -> Option<String> {
    let path = format!("/proc/{thread}/syscall");
    let mut call = fs_err::read_to_string(&path).ok()?;
    // The thread has sent its request, but may not have blocked yet.
    for _ in 0..BLOCKED_POLLS_MAX {
        if !call.starts_with("running") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        call = fs_err::read_to_string(&path).ok()?;
    }
    Some(call)
}

/// Returns whether a thread is known to be in a system call that writes.
pub(super) async fn is_writing(thread: u32) -> bool {
    use libc::{
        SYS_io_submit, SYS_io_uring_enter, SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_splice, SYS_write, SYS_writev,
    };
    let plain = [SYS_write, SYS_pwrite64, SYS_writev, SYS_pwritev, SYS_pwritev2, SYS_splice];
    let number = call_number(thread).await;
    number.is_some_and(|number| plain.contains(&number) || [SYS_io_submit, SYS_io_uring_enter].contains(&number))
}

/// Returns whether a thread is known to be in a system call that opens a file by its name.
pub(super) async fn is_opening(thread: u32) -> bool {
    call_number(thread).await.is_some_and(|number| OPENING.contains(&number))
}

/// Returns whether a thread may be in a system call that opens a file without creating it.
pub(super) async fn may_open_existing(thread: u32) -> bool {
    let call = system_call(thread).await.unwrap_or_default();
    let mut words = call.split_whitespace();
    match words.next().and_then(|number| number.parse().ok()) {
        Some(libc::SYS_openat) => !has_create_flag(words),
        // A worker thread of io_uring shows no call.
        number => number.is_none_or(|number| number <= 0 || OPENING.contains(&number)),
    }
}

/// Returns whether a thread is known to be in a system call that may create the file it opens.
pub(super) async fn is_creating(thread: u32) -> bool {
    let call = system_call(thread).await.unwrap_or_default();
    let mut words = call.split_whitespace();
    words.next().and_then(|number| number.parse().ok()) == Some(libc::SYS_openat) && has_create_flag(words)
}

fn has_create_flag<'a>(mut arguments_of_openat: impl Iterator<Item = &'a str>) -> bool {
    let flags = arguments_of_openat.nth(2).and_then(|flags| u64::from_str_radix(flags.strip_prefix("0x")?, 16).ok());
    flags.is_some_and(|flags| flags & libc::O_CREAT as u64 != 0)
}

/// Returns whether a thread is known to be in a system call that gets an extended attribute.
pub(super) async fn is_getting_xattr(thread: u32) -> bool {
    let getting = [libc::SYS_getxattr, libc::SYS_lgetxattr, libc::SYS_fgetxattr];
    call_number(thread).await.is_some_and(|number| getting.contains(&number))
}

async fn call_number(thread: u32) -> Option<i64> {
    system_call(thread).await?.split_whitespace().next()?.parse().ok()
}

/// Returns the descriptor that a thread is closing, if it waits in `close`. This blocks briefly.
pub(super) fn closed_descriptor(thread: u32) -> Option<u32> {
    let call = tokio::runtime::Handle::current().block_on(system_call(thread))?;
    let mut words = call.split_whitespace();
    let number: i64 = words.next()?.parse().ok()?;
    u32::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok().filter(|_| number == libc::SYS_close)
}

/// Returns a number that is above all of a thread's descriptors.
pub(super) fn descriptor_slots(thread: u32) -> Option<u32> {
    status_field(thread, "FDSize:")?.parse().ok()
}

/// Determines the kind of lock from the thread's current system call. Returns `None` if that fails.
pub(super) async fn locking(thread: u32) -> Option<Locking> {
    let call = system_call(thread).await?;
    let mut words = call.split_whitespace();
    let number: i64 = words.next()?.parse().ok()?;
    let mut argument = || u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok();
    let descriptor = argument()? as u32;
    let command = argument()? as i32;
    match (number, command) {
        (libc::SYS_flock, _) => Some(Locking::Flock(descriptor)),
        (libc::SYS_fcntl, libc::F_SETLK | libc::F_SETLKW) => Descriptor::of(thread, descriptor).map(Locking::Process),
        (libc::SYS_fcntl, libc::F_OFD_SETLK | libc::F_OFD_SETLKW) => Some(Locking::OpenFile(descriptor)),
        _ => None,
    }
}

/// Returns whether two threads belong to one process, or `None` if either cannot be inspected.
pub(super) fn is_same_process(one: u32, other: u32) -> Option<bool> {
    if one == other { (one != 0).then_some(true) } else { Some(process_of(one)? == process_of(other)?) }
}

/// Returns how a thread stands to a file of the group `gid`. Capabilities in another user namespace
/// do not count.
pub(super) fn set_id_rights(thread: u32, gid: u32) -> SetIdRights {
    if has_any(thread, CapabilitySet::FSETID) && namespace(&thread.to_string()) == namespace("self") {
        return SetIdRights::Privileged;
    }
    let is_member = user_of(thread, None).is_some_and(|user| user.gid == gid || user.groups.contains(&gid));
    if is_member { SetIdRights::Member } else { SetIdRights::Unprivileged }
}

/// Returns whether a thread is known to lack the rights of a file's `owner`.
///
/// A capability in another user namespace gives them only for the users who are mapped there. The
/// map of an idmapped mount is known only if it is that of the thread's own namespace, as in a pod.
pub(super) fn lacks_owner_rights(thread: u32, owner: u32) -> bool {
    let read = |path: String| fs_err::read_to_string(path).unwrap_or_default();
    let is_here = namespace(&thread.to_string()) == namespace("self");
    let is_capable = has_any(thread, CapabilitySet::FOWNER | CapabilitySet::CHOWN);
    let may_pass =
        match has_idmapped_mount(&read(format!("/proc/{thread}/mountinfo")), &read("/proc/self/mountinfo".into())) {
            true => is_here || is_capable,
            false => {
                is_capable && (is_here || inside(&numbers(&read(format!("/proc/{thread}/uid_map"))), owner).is_some())
            }
        };
    !may_pass && user_of(thread, None).is_some_and(|user| user.uid != owner && user.uid != 0)
}

/// Returns whether a capability may let a thread pass the kernel's checks of modes. One in another
/// user namespace does that for the files of the users who are mapped there.
pub(super) fn overrides_modes(thread: u32) -> bool {
    has_any(thread, CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH)
}

fn has_any(thread: u32, capabilities: CapabilitySet) -> bool {
    let set = status_field(thread, "CapEff:").and_then(|set| u64::from_str_radix(&set, 16).ok());
    set.is_some_and(|set| set & capabilities.bits() != 0)
}

fn namespace(process: &str) -> Option<PathBuf> {
    fs_err::read_link(format!("/proc/{process}/ns/user")).ok()
}

/// Returns the user who has made a request about a node of `group`, or `None` if the mount must act
/// as itself. It prefers that to a user with unknown groups, unless the server limits root.
pub(super) fn user(by: &Caller, group: Option<u32>, users: &Users) -> Option<User> {
    let Some(mut user) = visible_user(by) else {
        let (uid, gid) = by.ids?;
        if !users.limits_root() {
            return None;
        }
        // If the kernel has checked the server's own mode, the user has that group or needs none.
        let groups = match group {
            Some(group) if uid != 0 && users.keeps_permissions() => vec![group],
            _ => Vec::new(),
        };
        return Some(User { uid, gid, groups });
    };
    // No request says through which mount it has come, or how that maps ids. The kernel has checked
    // the mapped user, so the server need not.
    let is_checked = users.keeps_permissions() && !users.limits_root();
    if is_checked && by.ids.is_none() && user.uid != 0 && may_be_mapped_by_host(by.pid) {
        return None;
    }
    if let Some(at) = user.groups.iter().position(|gid| Some(*gid) == group).filter(|at| *at >= GROUPS_MAX) {
        user.groups.swap(0, at);
    }
    Some(user)
}

/// Returns whether a thread of our user namespace can reach an idmapped mount of ours.
fn may_be_mapped_by_host(thread: u32) -> bool {
    // The mount table of a host can be long.
    static KNOWN: LazyLock<Mutex<Recent<u32, (Instant, bool)>>> = LazyLock::new(|| Mutex::new(Recent::new(1024)));
    if let Some((_, known)) = KNOWN.lock().get(&thread).filter(|(at, _)| at.elapsed() < MOUNTS_TTL) {
        return *known;
    }
    let table = |process: &str| fs_err::read_to_string(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    let theirs = table(&thread.to_string());
    let is_mapped = theirs.contains("idmapped")
        && namespace(&thread.to_string()) == namespace("self")
        && has_idmapped_mount(&theirs, &table("self"));
    KNOWN.lock().insert(thread, (Instant::now(), is_mapped));
    is_mapped
}

/// Returns who has made an announcement. A caller of whom nothing is known counts as `nobody`.
pub(super) fn announcer(by: &Caller) -> Announcer {
    let seen = visible_user(by);
    let (uid, gid) = by.ids.unwrap_or((NOBODY, NOBODY));
    let is_here = || namespace(&by.pid.to_string()) == namespace("self");
    let overrides_modes = if seen.is_some() { overrides_modes(by.pid) && is_here() } else { uid == 0 };
    Announcer {
        has_groups: seen.is_some(),
        user: seen.unwrap_or(User { uid, gid, groups: Vec::new() }),
        overrides_modes,
    }
}

fn visible_user(by: &Caller) -> Option<User> {
    let seen = (by.pid != 0).then(|| user_of(by.pid, by.ids))?;
    seen.filter(|user| by.ids.is_none_or(|ids| ids == (user.uid, user.gid)))
}

/// Reads a thread's ids, as they appear on its mount. `stated` are those in the request.
fn user_of(thread: u32, stated: Option<(u32, u32)>) -> Option<User> {
    let read = |name: &str| {
        fs_err::read(format!("/proc/{thread}/{name}")).map(|text| String::from_utf8_lossy(&text).into_owned()).ok()
    };
    let status = read("status")?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(numbers);
    // The fourth id is the one for file systems.
    let user = User { uid: *field("Uid:")?.get(3)?, gid: *field("Gid:")?.get(3)?, groups: field("Groups:")? };
    if stated == Some((user.uid, user.gid))
        || namespace(&thread.to_string()).is_none_or(|theirs| Some(theirs) == namespace("self"))
        || !has_idmapped_mount(&read("mountinfo")?, &fs_err::read_to_string("/proc/self/mountinfo").ok()?)
    {
        return Some(user);
    }
    // A pod's idmapped mount shows the ids of its user namespace.
    let uids = numbers(&read("uid_map")?);
    let gids = numbers(&read("gid_map")?);
    let groups = user.groups.iter().filter_map(|gid| inside(&gids, *gid)).collect();
    Some(User { uid: inside(&uids, user.uid)?, gid: inside(&gids, user.gid)?, groups })
}

fn numbers(text: &str) -> Vec<u32> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Translates an id by the numbers of a user namespace's `uid_map` or `gid_map`.
fn inside(map: &[u32], id: u32) -> Option<u32> {
    map.as_chunks().0.iter().find_map(|[to, from, count]| to.checked_add(id.checked_sub(*from).filter(|n| n < count)?))
}

/// Returns whether the mount table `theirs` has an idmapped FUSE mount of a device in `ours`. Only
/// the host's root can make one.
fn has_idmapped_mount(theirs: &str, ours: &str) -> bool {
    let is_ours = |device: &str| ours.lines().any(|mount| mount.split(' ').nth(2) == Some(device));
    theirs.lines().filter(|mount| mount.contains(" - fuse")).any(|mount| {
        let fields = Vec::from_iter(mount.split(' '));
        matches!(fields[..], [_, _, device, _, _, options, ..] if options.split(',').any(|o| o == "idmapped") && is_ours(device))
    })
}

/// Returns the process of a thread, or `None` if the thread has ended, even as a zombie.
pub(super) fn process_of(thread: u32) -> Option<u32> {
    let [state, process] = status_fields(thread, ["State:", "Tgid:"]);
    if state?.starts_with('Z') {
        return None;
    }
    process?.parse().ok()
}

/// Returns the parent of a process.
pub(super) fn parent_of(process: u32) -> Option<u32> {
    status_field(process, "PPid:")?.parse().ok()
}

/// Returns the id with which a thread uses files, which is the last of its four user ids.
pub(super) fn uid_of(thread: u32) -> Option<u32> {
    status_field(thread, "Uid:")?.split_whitespace().next_back()?.parse().ok()
}

fn status_field(thread: u32, name: &str) -> Option<String> {
    let [field] = status_fields(thread, [name]);
    field
}

fn status_fields<const N: usize>(thread: u32, names: [&str; N]) -> [Option<String>; N] {
    // A thread chooses its own name, which need not be UTF-8.
    let status = fs_err::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    names.map(|name| Some(status.lines().find_map(|line| line.strip_prefix(name))?.trim().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zombie_has_no_process() {
        let mut child = std::process::Command::new("true").spawn().expect("true");
        while !status_field(child.id(), "State:").expect("not reaped").starts_with('Z') {
            std::thread::yield_now();
        }
        assert_eq!([child.id(), std::process::id()].map(process_of), [None, Some(std::process::id())]);
        child.wait().expect("reap");
    }

    #[tokio::test]
    async fn flock_is_detected_from_the_system_call() {
        let file = tempfile::NamedTempFile::new().expect("file");
        let held = std::fs::File::open(file.path()).expect("open");
        held.lock().expect("flock");
        let waits = std::process::Command::new("flock").arg(file.path()).arg("true").spawn();
        let mut waits = waits.expect("flock(1)");
        let asked = async {
            while !matches!(locking(waits.id()).await, Some(Locking::Flock(_))) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), asked).await.expect("the child should block in flock(2)");
        held.unlock().expect("unlock");
        waits.wait().expect("wait");
        assert_eq!(locking(waits.id()).await, None);
    }

    #[test]
    fn a_user_cannot_fake_an_idmapped_mount() {
        let ours = "30 1 0:50 / /mnt/efc rw - fuse.efc x rw";
        assert!(has_idmapped_mount("31 1 0:50 / /data rw,idmapped - fuse.efc x rw", ours));
        assert!(!has_idmapped_mount("31 1 0:50 / /tmp/,idmapped rw - fuse.efc x rw", ours));
        assert!(!has_idmapped_mount("31 1 0:51 / /own rw,idmapped - fuse.own x rw", ours));
    }

    #[test]
    fn threads_are_compared_by_their_process() {
        let in_different_processes = |one, other| is_same_process(one, other) == Some(false);
        let me = std::process::id();
        let thread = std::thread::spawn(|| nix::unistd::gettid().as_raw() as u32);
        assert!(!in_different_processes(me, 0) && !in_different_processes(me, me));
        let (sender, receiver) = std::sync::mpsc::channel::<()>();
        let (tx, rx) = std::sync::mpsc::channel();
        let living = std::thread::spawn(move || {
            tx.send(nix::unistd::gettid().as_raw() as u32).expect("send the thread id");
            let _ = receiver.recv();
        });
        let tid = rx.recv().expect("tid");
        assert!(tid != me && !in_different_processes(me, tid));
        drop(sender);
        living.join().expect("thread");
        let gone = thread.join().expect("thread");
        assert!(!in_different_processes(me, gone), "an exited thread must not count as another process");
        let mut child = std::process::Command::new("sleep").arg("100").spawn().expect("sleep");
        assert!(in_different_processes(me, child.id()));
        child.kill().expect("kill");
        child.wait().expect("wait");
    }
}
