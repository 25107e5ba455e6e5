//! Advisory byte-range locks, and the messages that sessions (mounts) and the leading master
//! exchange about them.
//!
//! The protocol sends states instead of operations. Each [`LockState`] replaces the previous one
//! for the same owner and file, wherever it may have changed since the last acknowledgement.
//! Messages can therefore be lost or repeated safely, and unlocking needs no message of its own.
//! `vfs/src/lock.rs` requests locks, and `master/src/lock.rs` grants them.
//!
//! All locks behave like POSIX record locks (IEEE Std 1003.1, `fcntl`), so a new lock replaces the
//! same owner's locks in its range. As on NFS, `flock` is a lock on the whole file.

use crate::id::SourceId;
use crate::{Error, Kind, Result};
use bytes::Bytes;
use std::fmt;
use std::ops::Range;

/// The maximum length of a [`LockFile`], including the source id.
pub const LOCK_FILE_BYTES_MAX: usize = 4096 + 16;
/// The maximum number of locked ranges and requests per owner and file.
pub const LOCKS_MAX: usize = 4096;
/// The maximum number of [`LockState::spans`].
pub const SPANS_MAX: usize = 64;

/// Identifies a lockable file. It consists of the source id followed by a stable identity of the
/// file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockFile(Bytes);

impl LockFile {
    /// Creates the key for the file that has `identity` in `source`.
    ///
    /// # Errors
    /// [`Kind::NameTooLong`] if the key is longer than [`LOCK_FILE_BYTES_MAX`].
    pub fn new(source: SourceId, identity: &[u8]) -> Result<LockFile> {
        LockFile::from_bytes([&source.0[..], identity].concat().into())
    }

    /// Creates the key that stands for all files of `source` in a [`WaitMode::Test`].
    pub fn any_of(source: SourceId) -> LockFile {
        LockFile(Bytes::copy_from_slice(&source.0))
    }

    /// Returns whether this key was made by [`LockFile::any_of`].
    pub fn is_any(&self) -> bool {
        self.0.len() == size_of::<SourceId>()
    }

    /// Parses the output of [`LockFile::as_bytes`].
    ///
    /// # Errors
    /// [`Kind::NameTooLong`] if the key is longer than [`LOCK_FILE_BYTES_MAX`].
    pub fn from_bytes(bytes: Bytes) -> Result<LockFile> {
        if bytes.len() > LOCK_FILE_BYTES_MAX {
            return Err(Error::new(Kind::NameTooLong, "the name of a locked file is too long"));
        }
        Ok(LockFile(bytes))
    }

    /// Returns the wire format.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for LockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

/// The process or open file that owns a lock. It is only unique within a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockOwner(pub u64);

/// A lock on a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lock {
    /// The offset of the first locked byte.
    pub start: u64,
    /// The offset of the last locked byte. It is at least `start`.
    pub end: u64,
    /// Whether this is an exclusive (write) lock rather than a shared (read) lock.
    pub exclusive: bool,
}

impl Lock {
    /// All bytes of a file.
    pub const WHOLE: Lock = Lock::span(0, u64::MAX);

    /// Returns the bytes `start..=end`, in the form that selects locks of either mode unchanged.
    pub const fn span(start: u64, end: u64) -> Lock {
        Lock { start, end, exclusive: true }
    }

    /// Returns whether the two locks would conflict if they had different owners.
    pub fn conflicts(&self, other: &Lock) -> bool {
        (self.exclusive || other.exclusive) && self.start <= other.end && other.start <= self.end
    }
}

/// The locks of one owner on one file. They are sorted and never overlap. Adjacent locks of the
/// same mode are merged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LockSet(Vec<Lock>);

impl FromIterator<Lock> for LockSet {
    fn from_iter<I: IntoIterator<Item = Lock>>(locks: I) -> LockSet {
        let mut set = LockSet::default();
        set.replace(&[], locks);
        set
    }
}

impl LockSet {
    /// Unlocks all of `spans`, and then adds `locks`.
    pub fn replace(&mut self, spans: &[Lock], locks: impl IntoIterator<Item = Lock>) {
        for span in spans {
            self.clear(span.start, span.end);
        }
        for lock in locks {
            self.set(lock);
        }
    }

    /// Returns what this set has of the bytes of `spans`.
    pub fn within(&self, spans: &[Lock]) -> Vec<Lock> {
        spans.iter().flat_map(|span| self.parts_of(Lock::span(span.start, span.end))).collect()
    }

    /// Returns the locks in order of their offsets.
    pub fn locks(&self) -> &[Lock] {
        &self.0
    }

    /// Returns whether the set contains no locks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds `lock`, replacing any existing locks within its range.
    pub fn set(&mut self, lock: Lock) {
        self.clear(lock.start, lock.end);
        let at = self.0.partition_point(|l| l.end < lock.start);
        self.0.insert(at, lock);
        self.join(at);
        if at > 0 {
            self.join(at - 1);
        }
    }

    /// Merges the lock at index `at` with the next one if they are adjacent and have the same mode.
    fn join(&mut self, at: usize) {
        if let Some((a, b)) = self.0.get(at).zip(self.0.get(at + 1))
            && a.exclusive == b.exclusive
            && a.end.checked_add(1) == Some(b.start)
        {
            self.0[at].end = b.end;
            self.0.remove(at + 1);
        }
    }

    /// Unlocks the range `start..=end`.
    pub fn clear(&mut self, start: u64, end: u64) {
        let overlap = self.overlap(start, end);
        let mut remains = Vec::new();
        for lock in &self.0[overlap.clone()] {
            if lock.start < start {
                remains.push(Lock { end: start - 1, ..*lock });
            }
            if end < lock.end {
                remains.push(Lock { start: end + 1, ..*lock });
            }
        }
        self.0.splice(overlap, remains);
    }

    /// Returns the indexes of the locks that have a byte in `start..=end`.
    fn overlap(&self, start: u64, end: u64) -> Range<usize> {
        let first = self.0.partition_point(|lock| lock.end < start);
        let count = self.0[first..].partition_point(|lock| lock.start <= end);
        first..first + count
    }

    /// Returns whether unlocking `start..=end` would split a lock in two.
    pub fn would_split(&self, start: u64, end: u64) -> bool {
        self.0[self.overlap(start, end)].iter().any(|lock| lock.start < start && end < lock.end)
    }

    /// Takes back the grant of `lock`, but keeps the bytes that were already locked in `before`. If
    /// the grant changed bytes from exclusive to shared, they stay shared, because other owners may
    /// now hold shared locks on them.
    pub fn undo(&mut self, lock: Lock, before: &LockSet) {
        let kept: Vec<Lock> = before.parts_of(lock).flat_map(|part| self.parts_of(part)).collect();
        self.clear(lock.start, lock.end);
        for part in kept {
            self.set(part);
        }
    }

    /// Given another owner's `lock`, returns the first lock in this set that conflicts with it.
    pub fn first_conflict(&self, lock: &Lock) -> Option<Lock> {
        self.0[self.overlap(lock.start, lock.end)].iter().find(|l| l.conflicts(lock)).copied()
    }

    /// Returns the parts of `lock` that this set covers. A part is exclusive only if it is
    /// exclusive in both.
    pub fn parts_of(&self, lock: Lock) -> impl Iterator<Item = Lock> {
        self.0[self.overlap(lock.start, lock.end)].iter().map(move |l| Lock {
            start: l.start.max(lock.start),
            end: l.end.min(lock.end),
            exclusive: l.exclusive && lock.exclusive,
        })
    }
}

/// How to handle a lock request that conflicts with another lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitMode {
    /// Only report whether there is a conflict, and never take the lock (`F_GETLK`).
    Test,
    /// Deny the request (`F_SETLK`).
    Try,
    /// Wait until the lock is available (`F_SETLKW`).
    Wait,
}

/// A request for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRequest {
    /// The id of the request. The session chooses it and never reuses it.
    pub id: u64,
    /// The requested lock.
    pub lock: Lock,
    /// How to handle a conflict.
    pub wait_mode: WaitMode,
}

/// All locks that one owner holds or requests on one file.
///
/// A lock or request that is no longer listed is released or cancelled. A granted request stays
/// listed until the session has received the grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockState {
    /// The locked file.
    pub file: LockFile,
    /// The owner of the locks.
    pub owner: LockOwner,
    /// The owner's process id, which is reported on a conflict. 0 if unknown.
    pub pid: u32,
    /// Increases with each new state for this owner and file.
    pub version: u64,
    /// The ranges that `held` describes, or `None` for the whole file. The others are unchanged.
    pub spans: Option<Vec<Lock>>,
    /// The locks that the owner holds, as far as the session knows.
    pub held: Vec<Lock>,
    /// The owner's pending requests.
    pub wants: Vec<LockRequest>,
}

/// The result of a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The lock was granted. For a test, there is no conflict.
    Granted,
    /// The request conflicts with another owner's lock.
    Denied {
        /// The conflicting lock.
        by: Lock,
        /// The id of the process that holds the lock, or 0 if it is in another session.
        pid: u32,
    },
    /// Waiting for the lock would cause a deadlock.
    Deadlock,
    /// There are too many locks or waiting requests.
    TooMany,
}

/// A message about locks from the leader to a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LockNotice {
    /// The leader has received a [`LockState`].
    Acknowledged {
        /// The file of the state.
        file: LockFile,
        /// The owner of the state.
        owner: LockOwner,
        /// The version of the state.
        version: u64,
        /// Whether this master understands [`LockState::spans`].
        takes_spans: bool,
    },
    /// The leader has decided a lock request.
    Resolved {
        /// The file on which the lock was requested.
        file: LockFile,
        /// The owner that requested the lock.
        owner: LockOwner,
        /// The id of the request.
        id: u64,
        /// The decision.
        verdict: Verdict,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn lock() -> impl Strategy<Value = Lock> {
        (0u64..20, 0u64..20, any::<bool>()).prop_map(|(a, b, exclusive)| Lock {
            start: a.min(b),
            end: a.max(b),
            exclusive,
        })
    }

    proptest! {
        #[test]
        fn a_lock_set_matches_a_per_byte_model(steps in vec((lock(), any::<bool>()), 0..30), probe in lock()) {
            let mut set = LockSet::default();
            let mut bytes = [None; 20];
            for (lock, clear) in steps {
                let range = lock.start as usize..=lock.end as usize;
                if clear {
                    let count = set.locks().len();
                    let would_split = set.would_split(lock.start, lock.end);
                    set.clear(lock.start, lock.end);
                    prop_assert_eq!(would_split, set.locks().len() > count);
                    bytes[range].fill(None);
                } else {
                    set.set(lock);
                    bytes[range].fill(Some(lock.exclusive));
                }
            }
            let mut reported = [None; 20];
            for l in set.locks() {
                prop_assert!(reported[l.start as usize..=l.end as usize].iter().all(Option::is_none), "overlap");
                reported[l.start as usize..=l.end as usize].fill(Some(l.exclusive));
            }
            prop_assert_eq!(reported, bytes);
            prop_assert!(set.locks().windows(2).all(|w| w[0].end + 1 < w[1].start || w[0].exclusive != w[1].exclusive));
            let under = &bytes[probe.start as usize..=probe.end as usize];
            let against = under.iter().flatten().any(|x| *x || probe.exclusive);
            prop_assert_eq!(set.first_conflict(&probe).is_some(), against);
            let mut parts = [None; 20];
            for l in set.parts_of(probe) {
                parts[l.start as usize..=l.end as usize].fill(Some(l.exclusive));
            }
            for (at, part) in (0..).zip(parts) {
                let within = probe.start <= at && at <= probe.end;
                prop_assert_eq!(part, bytes[at as usize].filter(|_| within).map(|x| x && probe.exclusive));
            }
        }
    }

    #[test]
    fn locks_can_extend_to_the_largest_offset() {
        let mut set = LockSet::default();
        set.set(Lock { start: 0, end: u64::MAX, exclusive: true });
        set.clear(10, 19);
        assert_eq!(set.locks().len(), 2);
        set.set(Lock { start: 10, end: 19, exclusive: true });
        assert_eq!(set.locks(), [Lock { start: 0, end: u64::MAX, exclusive: true }]);
        set.clear(0, u64::MAX);
        assert!(set.is_empty());
    }

    #[test]
    fn undoing_a_grant_keeps_earlier_locks() {
        for (was_exclusive, is_exclusive) in [(false, true), (true, true), (true, false)] {
            let before = LockSet(vec![Lock { start: 5, end: 9, exclusive: was_exclusive }]);
            let mut held = before.clone();
            let granted = Lock { start: 0, end: 20, exclusive: is_exclusive };
            held.set(granted);
            held.undo(granted, &before);
            assert_eq!(held.locks(), [Lock { start: 5, end: 9, exclusive: was_exclusive && is_exclusive }]);
        }
    }
}
