//! A global allocator that lets a session choose the memory into which `fuser` reads requests.
//!
//! That memory, a thread's *inbox*, is part of the [`super::requests`] log. A request therefore
//! survives this process from the moment at which the kernel hands it over.
//!
//! An inbox is also pre-faulted. If the process has just been killed, the kernel cannot handle a
//! page fault while it copies a request, and fails that request with EIO. See `fuse_dev_do_read` in
//! fs/fuse/dev.c and `fatal_signal_pending` in mm/gup.c (Linux 6.18).
//!
//! `fuser` allocates one buffer in each of its threads, and has no interface for that. This
//! allocator recognizes the buffers by their size and the thread's name. Otherwise it behaves like
//! the system allocator.

use efc_source::options::THREADS_MAX;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicPtr, Ordering::SeqCst};
use std::time::{Duration, Instant};

use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

/// The size of a request buffer in `fuser` 0.23.
const BUFFER_BYTES: usize = (16 << 20) + 4096;
/// The room for the largest request, a 1 MiB write with its headers. It is a multiple of every page
/// size.
pub(super) const REQUEST_BYTES_MAX: usize = (1 << 20) + (64 << 10);
const PAGE_BYTES_MIN: usize = 4096;
/// The prefix of the names of `fuser`'s threads.
pub(super) const THREAD_NAME: &[u8] = b"fuser-";
/// How long the threads may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The inboxes that no thread has taken yet.
static OFFERED: [AtomicPtr<u8>; THREADS_MAX] = [const { AtomicPtr::new(null_mut()) }; _];

thread_local! {
    /// The inbox of this thread, or null.
    static INBOX: Cell<*mut u8> = const { Cell::new(null_mut()) };
}

/// A zeroed buffer for one request thread. Its start is a shared mapping of a file.
pub(super) struct Inbox(NonNull<u8>);

// SAFETY: The owner only passes the address on, and unmaps it after the thread has freed it.
unsafe impl Send for Inbox {}
// SAFETY: See above.
unsafe impl Sync for Inbox {}

impl Inbox {
    /// Maps [`REQUEST_BYTES_MAX`] unused bytes at `offset` of `file`.
    pub(super) fn map(file: &File, offset: u64) -> io::Result<Inbox> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: The kernel chooses the address.
        let start = unsafe { mmap_anonymous(null_mut(), BUFFER_BYTES, access, MapFlags::PRIVATE) }?;
        let inbox = Inbox(NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?);
        // SAFETY: This replaces only a part of the new mapping.
        unsafe { mmap(start, REQUEST_BYTES_MAX, access, MapFlags::SHARED | MapFlags::FIXED, file, offset) }?;
        for at in (0..REQUEST_BYTES_MAX).step_by(PAGE_BYTES_MIN) {
            // SAFETY: The offset is inside the mapping, which is not in use yet.
            unsafe { inbox.0.add(at).write_volatile(0) };
        }
        Ok(inbox)
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        // SAFETY: The mapping belongs to this value, and the thread that used it has finished.
        let _ = unsafe { munmap(self.0.as_ptr().cast(), BUFFER_BYTES) };
    }
}

/// Calls `start`, which must start one `fuser` thread for each inbox, and waits until the threads
/// have taken them. Those threads must keep `inboxes` alive.
///
/// # Errors
/// Fails with the error of `start`, or if the threads do not take the inboxes.
pub(super) fn lend<T>(inboxes: &[Inbox], start: impl FnOnce() -> Result<T>) -> Result<T> {
    static ONE_SESSION: Mutex<()> = Mutex::new(());
    let _turn = ONE_SESSION.lock();
    for (offer, inbox) in OFFERED.iter().zip(inboxes) {
        offer.store(inbox.0.as_ptr(), SeqCst);
    }
    let started = start();
    let deadline = Instant::now() + START_TIMEOUT;
    while started.is_ok() && OFFERED.iter().any(|offer| !offer.load(SeqCst).is_null()) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(100));
    }
    let left = OFFERED.iter().filter(|offer| !offer.swap(null_mut(), SeqCst).is_null()).count();
    match started {
        Ok(_) if left > 0 => Err(Error::new(Kind::Io, "the FUSE request threads did not take their buffers")),
        started => started,
    }
}

/// Calls `read` with the request that this thread is dispatching, if it is a request thread.
pub(super) fn with_request<T>(read: impl FnOnce(&[u8]) -> T) -> Option<T> {
    let inbox = NonNull::new(INBOX.get())?;
    // SAFETY: The inbox is mapped, and nothing changes it until this thread reads its next request.
    // A request starts with its length.
    let request = unsafe {
        let length = inbox.cast::<u32>().read() as usize;
        std::slice::from_raw_parts(inbox.as_ptr(), length.min(REQUEST_BYTES_MAX))
    };
    Some(read(request))
}

/// Returns an offered inbox if this is a request thread that has none.
fn take_inbox() -> Option<*mut u8> {
    let mut name = [0u8; 16];
    // SAFETY: A thread's name has at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    if !name.starts_with(THREAD_NAME) || !INBOX.get().is_null() {
        return None;
    }
    let inbox = OFFERED.iter().map(|offer| offer.swap(null_mut(), SeqCst)).find(|inbox| !inbox.is_null())?;
    INBOX.set(inbox);
    Some(inbox)
}

/// Wraps the system allocator, and gives the request threads their inboxes.
#[derive(Debug)]
pub struct InboxAllocator;

// SAFETY: An inbox is a zeroed and aligned block of the requested size, which only one thread gets.
// `fuser` frees it on that thread and never resizes it. All other calls go to the system allocator.
unsafe impl GlobalAlloc for InboxAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller upholds the contract of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        if layout.size() == BUFFER_BYTES && INBOX.get() == at {
            return INBOX.set(null_mut());
        }
        // SAFETY: The caller upholds the contract, and the block came from `System`.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, length: usize) -> *mut u8 {
        // SAFETY: The caller upholds the contract, and the block came from `System`.
        unsafe { System.realloc(at, layout, length) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let inbox = if layout.size() == BUFFER_BYTES { take_inbox() } else { None };
        // SAFETY: The caller upholds the contract of `GlobalAlloc`.
        inbox.unwrap_or_else(|| unsafe { System.alloc_zeroed(layout) })
    }
}
