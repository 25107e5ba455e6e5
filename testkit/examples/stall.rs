//! A library for `LD_PRELOAD` that pauses threads at random, as a busy machine does.
//!
//! `./run test --stall` uses it to bring out races. It affects only EFC and the tests themselves.
//! Each process has a budget, so that the pauses end no lease and no test's patience.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The pauses that a process may have at once, and the part of its further time that they may take.
const BUDGET_MS: u64 = 1500;
const ONE_IN: u64 = 4;
/// A buffer of this size is one for the kernel's FUSE requests.
const REQUEST_BUFFER_BYTES: usize = 1 << 20;

unsafe extern "C" {
    static program_invocation_short_name: *const c_char;
}

/// Returns whether this process is one of EFC's, or a test program, whose name ends with a hash.
fn is_ours() -> bool {
    // SAFETY: The C library sets this string before any other code runs.
    let name = unsafe { CStr::from_ptr(program_invocation_short_name) }.to_bytes();
    let has_hash = name.last_chunk::<16>().is_some_and(|hash| hash.iter().all(u8::is_ascii_hexdigit));
    has_hash || name.starts_with(b"efc") || name == b"exe"
}

/// Pauses in so many `per_mille` of the calls. It takes no lock, because it can run after a fork.
fn stall(per_mille: u64) {
    /// The time at which the pauses so far are paid for, in Unix milliseconds.
    static PAID_AT: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    now.hash(&mut hasher);
    let dice = hasher.finish();
    let now_ms = now.as_millis() as u64;
    let paid_at = PAID_AT.load(Relaxed).max(now_ms);
    if dice % 1000 >= per_mille || paid_at > now_ms + BUDGET_MS * ONE_IN || !is_ours() {
        return;
    }
    let longest_ms = if (dice >> 16).is_multiple_of(3) { 280 } else { 75 };
    let pause_ms = (dice >> 32) % longest_ms;
    PAID_AT.store(paid_at + pause_ms * ONE_IN, Relaxed);
    let errno = nix::errno::Errno::last_raw();
    std::thread::sleep(Duration::from_millis(pause_ms));
    nix::errno::Errno::set_raw(errno);
}

/// Returns the chance of a pause before a call for `path`. The tests' mount points are `mnt`.
fn in_mount(path: *const c_char) -> u64 {
    // SAFETY: The callers pass the path of a system call, which is a C string or null.
    let is_in_mount = !path.is_null() && unsafe { CStr::from_ptr(path) }.to_bytes().windows(4).any(|w| w == b"/mnt");
    if is_in_mount { 300 } else { 0 }
}

/// Replaces functions of the C library. Each has the chances of a pause before and after its call.
macro_rules! interpose {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty = ($before:expr, $after:expr);)+) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
            if REAL.load(Relaxed).is_null() {
                let name = concat!(stringify!($name), "\0");
                // SAFETY: The name ends with a zero.
                REAL.store(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) }, Relaxed);
            }
            stall($before);
            // SAFETY: The C library has a function of this name and type, which gets the caller's
            // arguments.
            let result = unsafe {
                std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($type),*) -> $result>(REAL.load(Relaxed))(
                    $($argument),*
                )
            };
            stall($after);
            result
        }
    )+};
}

type Pointer = *mut c_void;

interpose! {
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int = (in_mount(path), 0);
    fn opendir(path: *const c_char) -> Pointer = (in_mount(path), 0);
    fn statx(dir: c_int, path: *const c_char, flags: c_int, mask: c_uint, out: Pointer) -> c_int = (in_mount(path), 0);
    fn chmod(path: *const c_char, mode: c_uint) -> c_int = (in_mount(path), 0);
    fn mkdir(path: *const c_char, mode: c_uint) -> c_int = (in_mount(path), 0);
    fn rename(from: *const c_char, to: *const c_char) -> c_int = (2 * in_mount(from), 0);
    fn unlink(path: *const c_char) -> c_int = (in_mount(path), 0);
    fn posix_spawnp(pid: Pointer, file: Pointer, actions: Pointer, how: Pointer, args: Pointer, env: Pointer) -> c_int
        = (200, 100);
    fn accept4(socket: c_int, address: Pointer, length: Pointer, flags: c_int) -> c_int = (100, 0);
    fn epoll_wait(set: c_int, events: Pointer, count: c_int, timeout: c_int) -> c_int = (0, 15);
    fn read(fd: c_int, buffer: Pointer, bytes: usize) -> isize = (0, if bytes > REQUEST_BUFFER_BYTES { 25 } else { 0 });
    fn recv(socket: c_int, buffer: Pointer, bytes: usize, flags: c_int) -> isize = (0, 25);
    fn send(socket: c_int, buffer: Pointer, bytes: usize, flags: c_int) -> isize = (25, 25);
    fn writev(fd: c_int, pieces: Pointer, count: c_int) -> isize = (25, 25);
}
