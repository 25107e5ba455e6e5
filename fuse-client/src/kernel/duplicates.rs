//! The duplicate request cache, which keeps a request from running twice after a takeover.
//!
//! When a new mount process (the successor) adopts the connection, all requests that its
//! predecessor read but did not answer are resent. Most of them are safe to repeat. The file system
//! records the others with [`DuplicateRequestCache::begin`] before it executes them, and the
//! session records each reply before sending it. If the successor finds a recorded reply, it sends
//! that reply. If it finds a request that was begun but has no reply, the request is *in doubt*:
//! the successor must ask the origin whether it took effect.
//!
//! The records are stored in a memfd that the supervisor keeps open:
//!
//! ```text
//! file     slots of 1024 bytes, one per recorded request in flight
//! slot     unique u64, state u8, 3 bytes of padding, errno i32, length u32, data
//! state    0 free, 1 begun (data describes the operation), 2 done (data is the reply)
//! ```
//! Integers are little-endian. A `pwrite` within one page is atomic even if the process is killed.

use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SLOT_BYTES: usize = 1024;
const HEAD_BYTES: usize = 20;
const FREE: u8 = 0;
const BEGUN: u8 = 1;
const DONE: u8 = 2;
/// The maximum length of a slot's data.
const TEXT_BYTES_MAX: usize = SLOT_BYTES - HEAD_BYTES;
/// The maximum number of slots accepted in a predecessor's file.
const SLOTS_MAX: u64 = 1 << 20;

/// The recorded reply to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordedReply {
    /// The error number, or 0 for success.
    pub(super) errno: i32,
    /// The payload of the reply.
    pub(super) payload: Vec<u8>,
}

#[derive(Default)]
struct Slots {
    free: Vec<u64>,
    count: u64,
    /// The slot index of each recorded request.
    by_request: HashMap<u64, u64>,
    /// The predecessor's requests that the kernel has not resent yet.
    inherited: HashSet<u64>,
}

/// Records requests that must not run twice, together with their replies. Requests are identified
/// by `unique`, the kernel's request id.
pub struct DuplicateRequestCache {
    file: File,
    slots: Mutex<Slots>,
    /// The descriptions of the requests that the predecessor began but did not finish.
    begun: HashMap<u64, Vec<u8>>,
    /// The replies that the predecessor recorded but may not have sent.
    done: Mutex<HashMap<u64, RecordedReply>>,
    resent: ResendCounters,
}

/// Counts the requests that the kernel has resent since this process took over.
#[derive(Debug, Default)]
pub struct ResendCounters {
    /// The total number of resent requests.
    pub taken: AtomicU64,
    /// The number of requests answered with the predecessor's recorded reply.
    pub answered: AtomicU64,
    /// The number of requests that the predecessor had begun, and that may have taken effect.
    pub in_doubt: AtomicU64,
}

impl std::fmt::Debug for DuplicateRequestCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DuplicateRequestCache").field("slots", &self.slots.lock().count).finish_non_exhaustive()
    }
}

impl DuplicateRequestCache {
    /// Creates a cache in a new file and copies the records of the `inherited` file into it. The
    /// old file is not modified, so it stays valid until the supervisor has the new one.
    ///
    /// # Errors
    /// Fails if there is no memory for the new file or the old one cannot be read.
    pub fn new(inherited: Option<&File>) -> Result<DuplicateRequestCache> {
        let fd = rustix::fs::memfd_create("efc-duplicates", rustix::fs::MemfdFlags::CLOEXEC)
            .map_err(std::io::Error::from)?;
        let this = DuplicateRequestCache {
            file: File::from(fd),
            slots: Mutex::default(),
            begun: HashMap::new(),
            done: Mutex::default(),
            resent: ResendCounters::default(),
        };
        match inherited {
            Some(inherited) => this.resume(inherited),
            None => Ok(this),
        }
    }

    fn resume(mut self, inherited: &File) -> Result<DuplicateRequestCache> {
        let length = usize::try_from(inherited.metadata()?.len()).unwrap_or(usize::MAX);
        if length as u64 > SLOTS_MAX * SLOT_BYTES as u64 {
            return Err(Error::new(Kind::Corrupt, "the predecessor's duplicate request cache has too many slots"));
        }
        let mut bytes = vec![0; length];
        inherited.read_exact_at(&mut bytes, 0)?;
        for slot in bytes.chunks(SLOT_BYTES) {
            let Some((unique, state, errno, text)) = parse(slot) else { continue };
            // Copy the record, because this process may also die before the request is resent.
            self.write(unique, state, errno, text)?;
            self.slots.lock().inherited.insert(unique);
            match state {
                BEGUN => drop(self.begun.insert(unique, text.to_vec())),
                _ => drop(self.done.lock().insert(unique, RecordedReply { errno, payload: text.to_vec() })),
            }
        }
        Ok(self)
    }

    /// Returns the ids of the predecessor's requests that have not been resent.
    pub(super) fn inherited(&self) -> Vec<u64> {
        self.slots.lock().inherited.iter().copied().collect()
    }

    /// Returns the file's descriptor for the supervisor to keep.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Returns the id and description of each request that the predecessor began but did not
    /// finish.
    pub fn unfinished(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.begun.iter().map(|(unique, text)| (*unique, &text[..]))
    }

    /// If the predecessor began this request, returns its description and counts it as in doubt.
    pub fn begun_before(&self, unique: u64) -> Option<&[u8]> {
        let text = self.begun.get(&unique)?;
        self.resent.in_doubt.fetch_add(1, Relaxed);
        Some(text)
    }

    /// Returns the first eight bytes of each inherited reply that has not been replayed. In a reply
    /// that returns a node, those bytes are the node id.
    pub fn first_words(&self) -> HashSet<u64> {
        let done = self.done.lock();
        done.values().filter_map(|d| d.payload.first_chunk()).map(|bytes| u64::from_ne_bytes(*bytes)).collect()
    }

    /// Returns the counters of resent requests.
    pub fn resent(&self) -> &ResendCounters {
        &self.resent
    }

    /// Records that the request `unique` is about to be executed. A successor gets `description`
    /// back from [`Self::begun_before`].
    ///
    /// # Errors
    /// Fails if `description` does not fit in a slot (about 1000 bytes) or if memory runs out.
    pub fn begin(&self, unique: u64, description: &[u8]) -> Result<()> {
        if description.len() > TEXT_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "the request description is too long to be recorded"));
        }
        self.slots.lock().inherited.remove(&unique);
        self.write(unique, BEGUN, 0, description)
    }

    /// Discards the inherited requests that the kernel has not resent by now. They were already
    /// answered, or their callers are gone.
    pub fn discard_inherited(&self) {
        let left = std::mem::take(&mut self.slots.lock().inherited);
        for unique in left {
            self.done.lock().remove(&unique);
            if let Err(e) = self.write(unique, FREE, 0, &[]) {
                tracing::debug!(error = %e, "cannot clear a slot of the duplicate request cache");
            }
            self.release(unique);
        }
    }

    /// Records a reply that is about to be sent. Does nothing if the request has no record.
    pub(super) fn finish(&self, unique: u64, errno: i32, payload: &[IoSlice<'_>]) {
        if !self.slots.lock().by_request.contains_key(&unique) {
            return;
        }
        let text: Vec<u8> = payload.iter().flat_map(|p| p.iter().copied()).collect();
        let outcome = if text.len() > TEXT_BYTES_MAX {
            Err(Error::new(Kind::Invalid, "the reply is too long to be recorded"))
        } else {
            self.write(unique, DONE, errno, &text)
        };
        if let Err(e) = outcome {
            tracing::error!(error = %e, "cannot record a reply; after a crash now, the successor would have to \
                check the origin");
        }
    }

    /// Frees the slot of a request whose reply was sent.
    pub(super) fn release(&self, unique: u64) {
        let mut slots = self.slots.lock();
        slots.inherited.remove(&unique);
        if let Some(slot) = slots.by_request.remove(&unique) {
            slots.free.push(slot);
        }
    }

    /// Removes and returns the reply that the predecessor recorded for a request.
    pub(super) fn take(&self, unique: u64) -> Option<RecordedReply> {
        let done = self.done.lock().remove(&unique)?;
        self.resent.answered.fetch_add(1, Relaxed);
        Some(done)
    }

    fn write(&self, unique: u64, state: u8, errno: i32, text: &[u8]) -> Result<()> {
        let slot = {
            let mut slots = self.slots.lock();
            match slots.by_request.get(&unique) {
                Some(slot) => *slot,
                None => {
                    let slot = slots.free.pop().unwrap_or_else(|| {
                        slots.count += 1;
                        slots.count - 1
                    });
                    slots.by_request.insert(unique, slot);
                    slot
                }
            }
        };
        let mut bytes = Vec::with_capacity(HEAD_BYTES + text.len());
        bytes.extend(unique.to_le_bytes());
        bytes.extend([state, 0, 0, 0]);
        bytes.extend(errno.to_le_bytes());
        bytes.extend((text.len() as u32).to_le_bytes());
        bytes.extend(text);
        Ok(self.file.write_all_at(&bytes, slot * SLOT_BYTES as u64)?)
    }
}

/// Parses a slot into `(unique, state, errno, data)`. Returns `None` if it is free or malformed.
fn parse(slot: &[u8]) -> Option<(u64, u8, i32, &[u8])> {
    let (unique, rest) = slot.split_first_chunk()?;
    let (state, rest) = rest.split_first_chunk::<4>()?;
    let (errno, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let text = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let state = state[0];
    matches!(state, BEGUN | DONE).then(|| (u64::from_le_bytes(*unique), state, i32::from_le_bytes(*errno), text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn file_of(cache: &DuplicateRequestCache) -> File {
        cache.file.try_clone().expect("clone")
    }

    #[test]
    fn a_successor_inherits_begun_and_finished_requests() {
        let a = DuplicateRequestCache::new(None).expect("new");
        a.begin(2, b"two").expect("begin");
        a.begin(4, b"four").expect("begin");
        a.begin(6, b"six").expect("begin");
        a.finish(4, 0, &[IoSlice::new(b"an "), IoSlice::new(b"answer")]);
        a.finish(6, 17, &[]);
        a.release(6);
        a.begin(8, b"eight").expect("begin in the slot freed by request 6");
        a.finish(10, 0, &[]);
        let b = DuplicateRequestCache::new(Some(&file_of(&a))).expect("resume");
        let mut open: Vec<_> = b.unfinished().collect();
        open.sort_unstable();
        assert_eq!(open, [(2, &b"two"[..]), (8, b"eight")]);
        assert_eq!(b.first_words(), HashSet::from([u64::from_ne_bytes(*b"an answe")]));
        assert_eq!(b.take(4), Some(RecordedReply { errno: 0, payload: b"an answer".to_vec() }));
        assert_eq!((b.take(4), b.take(6), b.take(10)), (None, None, None));
        // The successor also dies, while it is repeating a request.
        b.begin(2, b"again").expect("begin");
        b.finish(2, 0, &[IoSlice::new(b"done")]);
        let c = DuplicateRequestCache::new(Some(&file_of(&b))).expect("resume");
        assert_eq!(c.take(2).map(|d| d.payload), Some(b"done".to_vec()));
        assert!(c.take(4).is_some() && c.begun_before(8).is_some() && c.begun_before(2).is_none());
        // Only the requests that were not resent are discarded.
        c.begin(8, b"eight").expect("begin");
        c.discard_inherited();
        let d = DuplicateRequestCache::new(Some(&file_of(&c))).expect("resume");
        assert_eq!(d.unfinished().map(|(unique, _)| unique).collect::<Vec<_>>(), [8]);
        assert_eq!(d.take(2), None);
    }

    #[test]
    fn slots_are_reused() {
        let a = DuplicateRequestCache::new(None).expect("new");
        for unique in 0..1000 {
            a.begin(unique, b"x").expect("begin");
            a.finish(unique, 0, &[]);
            a.release(unique);
        }
        assert!(a.file.metadata().expect("length").len() <= SLOT_BYTES as u64);
        assert!(a.begin(1, &[0; SLOT_BYTES]).is_err_and(|e| e.is(Kind::Invalid)));
    }

    proptest! {
        #[test]
        fn parsing_garbage_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..SLOT_BYTES)) {
            let _ = parse(&bytes);
        }
    }
}
