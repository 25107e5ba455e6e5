//! The request log, which keeps unanswered requests for a successor on kernels that cannot resend
//! them (before Linux 6.9).
//!
//! The log is a memfd that the supervisor also holds. It consists of slots of one size, and each
//! slot is empty or holds a request as the kernel sent it. There are three groups, in this order:
//!
//! 1. The requests that this process has inherited. They are complete before the file is shared.
//! 2. The *inboxes*, into which the kernel copies requests (see [`super::buffers`]).
//! 3. Copies of the requests in flight. A thread makes the copy before it reuses its inbox.
//!
//! A request may appear several times. The first appearance is always complete, because a copy is
//! made only from an earlier group.
//!
//! No slot is ever cleared, because a process cannot reply and record that in one step. The
//! successor instead asks the kernel whether it still waits for a request (see
//! [`super::conn::is_awaited`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use efc_common::Result;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use super::buffers::{self, Inbox, REQUEST_BYTES_MAX};

const SLOT_BYTES: u64 = REQUEST_BYTES_MAX as u64;
/// The size of `fuse_in_header`, which starts with `len: u32, opcode: u32, unique: u64`.
const HEADER_BYTES: usize = 40;
const OPCODE_WRITE: u32 = 16;
/// The size of a WRITE without its data, and the offset of `fuse_write_in.size` in it.
const WRITE_HEAD_BYTES: usize = HEADER_BYTES + 40;
const WRITE_SIZE_AT: usize = HEADER_BYTES + 16;
/// Larger requests use slots of their own, so that a small request never pins much memory.
const SMALL_BYTES_MAX: usize = 8192;
/// The number of unused large slots that keep their memory.
const WARM_SLOTS_MAX: usize = 8;

/// Unanswered requests, by id.
pub(super) type Unanswered = BTreeMap<u64, Bytes>;

/// The place of a request's copy.
#[derive(Debug)]
pub(super) struct LogSlot {
    index: u64,
    is_large: bool,
}

#[derive(Default)]
struct FreeSlots {
    small: Vec<u64>,
    large: Vec<u64>,
    /// The first slot that was never used.
    next: u64,
}

/// The request log of one session.
pub(super) struct RequestLog {
    file: File,
    pub(super) inboxes: Vec<Inbox>,
    /// Whether requests are copied out of the inboxes.
    is_recording: AtomicBool,
    free: Mutex<FreeSlots>,
    /// The ids of the inherited requests, with the data of writes.
    inherited: BTreeMap<u64, Mutex<Bytes>>,
}

impl RequestLog {
    /// Creates a log with an inbox for each of `threads`, which starts with `inherited`.
    pub(super) fn new(threads: usize, inherited: &Unanswered) -> Result<RequestLog> {
        let file = File::from(memfd_create("efc-requests", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
        let first = inherited.len() as u64;
        let next = (inherited.len() + threads) as u64;
        file.set_len(next * SLOT_BYTES)?;
        for (index, request) in (0..).zip(inherited.values()) {
            file.write_all_at(request, index * SLOT_BYTES)?;
        }
        let inboxes = (first..next).map(|index| Inbox::map(&file, index * SLOT_BYTES)).collect::<io::Result<_>>()?;
        let inherited = inherited.iter().map(|(id, request)| (*id, Mutex::new(split_data(request).1))).collect();
        let free = Mutex::new(FreeSlots { next, ..FreeSlots::default() });
        Ok(RequestLog { file, inboxes, is_recording: AtomicBool::new(false), free, inherited })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Call this before the threads start. A kernel that can resend needs no copies.
    pub(super) fn set_recording(&self, is_recording: bool) {
        self.is_recording.store(is_recording, Relaxed);
    }

    /// Returns whether `unique` is an inherited request.
    pub(super) fn is_replayed(&self, unique: u64) -> bool {
        self.inherited.contains_key(&unique)
    }

    /// Returns the data of an inherited WRITE, once.
    pub(super) fn take_data(&self, unique: u64) -> Option<Bytes> {
        self.inherited.get(&unique).map(|data| std::mem::take(&mut *data.lock()))
    }

    /// Copies the request that this thread is dispatching out of its inbox.
    pub(super) fn record(&self) -> Option<LogSlot> {
        if !self.is_recording.load(Relaxed) {
            return None;
        }
        buffers::with_request(|request| {
            let is_large = request.len() > SMALL_BYTES_MAX;
            let index = {
                let free = &mut *self.free.lock();
                let reused = if is_large { free.large.pop() } else { free.small.pop() };
                reused.unwrap_or_else(|| {
                    free.next += 1;
                    free.next - 1
                })
            };
            if let Err(e) = self.file.write_all_at(request, index * SLOT_BYTES) {
                tracing::error!(error = %e, "cannot record a request; it would hang if this process crashed now");
            }
            LogSlot { index, is_large }
        })
    }

    /// Lets another request use the slot of one that has been answered.
    pub(super) fn release(&self, slot: LogSlot) {
        let mut free = self.free.lock();
        if slot.is_large && free.large.len() < WARM_SLOTS_MAX {
            return free.large.push(slot.index);
        }
        if slot.is_large {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // A failure only wastes memory.
            let _ = fallocate(&self.file, punch, slot.index * SLOT_BYTES, SLOT_BYTES);
        }
        free.small.push(slot.index);
    }
}

/// Returns the requests in a predecessor's log for which `is_awaited` holds.
pub(super) fn unanswered(log: &File, is_awaited: impl Fn(u64) -> io::Result<bool>) -> io::Result<Unanswered> {
    let mut found = Unanswered::new();
    let end = log.metadata()?.len();
    for start in (0..end).step_by(REQUEST_BYTES_MAX) {
        let mut header = [0; HEADER_BYTES];
        log.read_at(&mut header, start)?;
        let length = word(&header, 0) as usize;
        let unique = u64::from_ne_bytes(std::array::from_fn(|i| header[8 + i]));
        // An odd id belongs to an INTERRUPT.
        let is_request = (HEADER_BYTES..=REQUEST_BYTES_MAX).contains(&length) && unique != 0 && unique % 2 == 0;
        if is_request && !found.contains_key(&unique) && is_awaited(unique)? {
            let mut request = vec![0; length];
            log.read_exact_at(&mut request, start)?;
            found.insert(unique, request.into());
        }
    }
    Ok(found)
}

/// Splits a request into one that writes no data, and that data. Only the former fits through the
/// socket that replays it.
pub(super) fn split_data(request: &Bytes) -> (Bytes, Bytes) {
    if word(request, 4) != OPCODE_WRITE || request.len() < WRITE_HEAD_BYTES {
        return (request.clone(), Bytes::new());
    }
    let mut head = request[..WRITE_HEAD_BYTES].to_vec();
    head[..4].copy_from_slice(&(WRITE_HEAD_BYTES as u32).to_ne_bytes());
    head[WRITE_SIZE_AT..][..4].fill(0);
    (head.into(), request.slice(WRITE_HEAD_BYTES..))
}

/// Reads a field of a request's header.
fn word(header: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(std::array::from_fn(|i| header[at + i]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(unique: u64, body: &[u8]) -> Bytes {
        let length = (HEADER_BYTES + body.len()) as u32;
        [&length.to_ne_bytes()[..], &1u32.to_ne_bytes(), &unique.to_ne_bytes(), &[0; 24], body].concat().into()
    }

    #[test]
    fn a_successor_finds_the_first_copy_of_each_awaited_request() {
        let log = RequestLog::new(2, &[(2, request(2, b"whole")), (4, request(4, b"answered"))].into()).expect("log");
        let torn = request(2, b"to\0\0\0");
        let later = [torn, request(6, b"new"), request(7, b"interrupt"), Bytes::from_static(&[0xfe; 64])];
        for (index, request) in (2..).zip(later) {
            log.file.write_all_at(&request, index * SLOT_BYTES).expect("write");
        }
        let found = unanswered(&log.file, |unique| Ok(unique != 4)).expect("read");
        assert_eq!(found, [(2, request(2, b"whole")), (6, request(6, b"new"))].into());
    }
}
