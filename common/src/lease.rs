//! The types and messages of the lease protocol.
//!
//! A lease gives a session (one mount's registration with the masters) the right to cache or change
//! a [`Scope`]. The leader *grants* leases and *recalls* them when another session needs a
//! conflicting one. After a leader change, sessions *reclaim* the leases that they hold. An
//! unresponsive session is *fenced*, which means that it loses all its leases.
//!
//! A directory lease also covers the files in the directory. The leader can *split off* a contended
//! file, which then has leases of its own and is an *exception* to the directory lease.
//!
//! `master/src/lease` and `vfs/src/lease` implement the two sides, and
//! docs/design/leases.md explains the design.

use crate::id::{SessionId, SourceId};
use crate::lock::LockState;
use crate::node::Attr;
use crate::{Error, Kind, Result};
use bytes::Bytes;
use std::fmt;
use std::time::Duration;

/// A reading of the local monotonic clock, as the time since an arbitrary start. It is meaningless
/// to other processes and is never sent over the wire.
pub type Moment = Duration;

/// The maximum length of a directory key or file key, excluding the source id.
pub const KEY_BYTES_MAX: usize = 4096;
/// The number of low bits of a [`GrantNumber`] that hold the counter. The counter restarts with
/// each leader, and lasts four months at 100,000 grants per second.
const COUNTER_BITS: u32 = 40;
const SOURCE_BYTES: usize = 16;

/// The kind of access that a lease permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// The holder may cache the scope.
    Shared,
    /// The holder may cache and change the scope.
    Exclusive,
}

impl Mode {
    /// Returns whether two sessions may hold these modes on one scope at the same time.
    pub fn compatible(self, other: Mode) -> bool {
        self == Mode::Shared && other == Mode::Shared
    }

    /// Returns whether this mode is at least as strong as `need`.
    pub fn covers(self, need: Mode) -> bool {
        self >= need
    }
}

/// Identifies a directory across the cluster. It consists of the source id, which names the origin
/// (the backing storage), followed by the directory's key at that origin.
///
/// If the origin's keys are paths, the keys of a subtree form a contiguous range in sort order.
/// Such paths end in `/`, so that `a/` is not a prefix of `ab/`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DirKey(Bytes);

impl DirKey {
    /// Creates the key for the directory that `key` identifies in `source`.
    ///
    /// # Errors
    /// [`Kind::NameTooLong`] if `key` is longer than [`KEY_BYTES_MAX`].
    pub fn new(source: SourceId, key: &[u8]) -> Result<Self> {
        DirKey::from_bytes([&source.0[..], key].concat().into())
    }

    /// Parses the output of [`DirKey::as_bytes`].
    ///
    /// # Errors
    /// [`Kind::Invalid`] if the source id is missing, or [`Kind::NameTooLong`] if the key is too
    /// long.
    pub fn from_bytes(bytes: Bytes) -> Result<Self> {
        match bytes.len() {
            0..SOURCE_BYTES => Err(Error::new(Kind::Invalid, "a directory key must begin with a source id")),
            n if n > SOURCE_BYTES + KEY_BYTES_MAX => {
                Err(Error::new(Kind::NameTooLong, "a directory's key is too long"))
            }
            _ => Ok(DirKey(bytes)),
        }
    }

    /// Returns the wire format, which is the source id followed by the key.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the directory's key at the origin.
    pub fn key(&self) -> Bytes {
        self.0.slice(SOURCE_BYTES..)
    }

    /// Returns the id of the source that contains the directory.
    pub fn source(&self) -> SourceId {
        let mut id = [0; SOURCE_BYTES];
        id.copy_from_slice(&self.0[..SOURCE_BYTES]);
        SourceId(id)
    }

    /// Returns a copy with the source id replaced by `source`.
    pub fn in_source(&self, source: SourceId) -> DirKey {
        DirKey([&source.0, &self.0[SOURCE_BYTES..]].concat().into())
    }

    /// Returns whether this directory is in the subtree rooted at `prefix`.
    pub fn is_in(&self, prefix: &DirKey) -> bool {
        self.0.starts_with(&prefix.0)
    }
}

impl fmt::Debug for DirKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0[SOURCE_BYTES..].escape_ascii())
    }
}

/// Identifies a file within its directory. The key is stable as long as the file stays in that
/// directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileKey(Bytes);

impl FileKey {
    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// [`Kind::NameTooLong`] if `bytes` is longer than [`KEY_BYTES_MAX`].
    pub fn new(bytes: Bytes) -> Result<Self> {
        if bytes.len() > KEY_BYTES_MAX {
            return Err(Error::new(Kind::NameTooLong, "a file's key is too long"));
        }
        Ok(FileKey(bytes))
    }

    /// Returns the wire format.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

/// The part of a file system that one lease covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// The entries of a directory, and the attributes and content of its direct children. The grant
    /// may list files as exceptions.
    Dir(DirKey),
    /// The attributes and content of one file.
    ///
    /// A request for this scope may be satisfied by a lease on the directory. A session only holds
    /// this scope if the file was split off.
    File(DirKey, FileKey),
    /// Everything whose key starts with this prefix. A subtree lease is always exclusive and locks
    /// out all other sessions.
    Subtree(DirKey),
}

impl Scope {
    /// Returns the directory itself, the file's parent, or the root of the subtree.
    pub fn dir(&self) -> &DirKey {
        match self {
            Scope::Dir(d) | Scope::File(d, _) | Scope::Subtree(d) => d,
        }
    }
}

/// Describes a lease that an operation needs or that a session requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseSpec {
    /// The scope to be covered.
    pub scope: Scope,
    /// The required mode. It is always exclusive for a subtree.
    pub mode: Mode,
}

impl LeaseSpec {
    /// Returns the lease needed to list a directory and read its files.
    pub fn read(dir: DirKey) -> LeaseSpec {
        LeaseSpec { scope: Scope::Dir(dir), mode: Mode::Shared }
    }

    /// Returns the lease needed to change the entries of a directory.
    pub fn change(dir: DirKey) -> LeaseSpec {
        LeaseSpec { scope: Scope::Dir(dir), mode: Mode::Exclusive }
    }

    /// Returns the lease needed to read one file.
    pub fn read_file(dir: DirKey, file: FileKey) -> LeaseSpec {
        LeaseSpec { scope: Scope::File(dir, file), mode: Mode::Shared }
    }

    /// Returns the lease needed to change one file.
    pub fn change_file(dir: DirKey, file: FileKey) -> LeaseSpec {
        LeaseSpec { scope: Scope::File(dir, file), mode: Mode::Exclusive }
    }

    /// Returns the lease needed to move everything under a prefix.
    pub fn subtree(prefix: DirKey) -> LeaseSpec {
        LeaseSpec { scope: Scope::Subtree(prefix), mode: Mode::Exclusive }
    }
}

/// The sequence number of a grant. The high bits hold the *term*, and the low bits hold a counter.
/// The term is the number of the leader epoch, which increases whenever a master starts to lead.
/// Grant numbers therefore keep increasing across leader changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct GrantNumber(pub u64);

impl GrantNumber {
    /// Returns a number lower than that of any grant in `term`.
    pub fn before(term: u64) -> GrantNumber {
        GrantNumber(term << COUNTER_BITS)
    }

    /// Returns the term of the leader that issued the grant.
    pub fn term(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the next number in the same term.
    ///
    /// # Panics
    /// Panics if the term has run out of numbers. The process then exits, and the next leader
    /// starts a new term.
    pub fn next(self) -> GrantNumber {
        let next = GrantNumber(self.0 + 1);
        assert!(next.term() == self.term(), "a term has run out of grant numbers");
        next
    }
}

/// Matches replies to a request. Each session numbers its own requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RequestId(pub u64);

/// A lease that a session holds and reports to a new leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The scope of the lease.
    pub scope: Scope,
    /// The mode in which the session holds the lease.
    pub mode: Mode,
    /// The number of the grant that gave the session the lease.
    pub number: GrantNumber,
    /// For a directory lease, the files that it does not cover.
    pub exceptions: Vec<FileKey>,
    /// For a file's lease, whether the session has reported the file as unflushed.
    pub is_unflushed: bool,
}

/// A message from a session to the leader. Messages may be resent, duplicated, delayed or
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseRequest {
    /// Requests leases. Each lease gets its own reply.
    Acquire {
        /// The id that the replies will carry.
        request: RequestId,
        /// The requested leases.
        wants: Vec<LeaseSpec>,
    },
    /// Withdraws earlier requests. If a grant is already in flight, the session must release it.
    Cancel {
        /// The leases that the session no longer waits for.
        wants: Vec<LeaseSpec>,
    },
    /// Releases or downgrades all grants for a scope up to and including `number`.
    Release {
        /// The scope to release.
        scope: Scope,
        /// The highest grant number that the session has seen for the scope.
        number: GrantNumber,
        /// Whether the session keeps a shared lease.
        keep_shared: bool,
        /// For a directory, the files that the session has split off instead of flushing them. The
        /// origin may lack their names.
        unflushed: Vec<FileKey>,
    },
    /// Asks for a separate lease on a file that the session's directory lease covers, so that the
    /// file does not delay the release of the directory. The reply is a grant, or nothing.
    Split {
        /// The file.
        scope: Scope,
    },
    /// Answers a recall that must wait for a long operation or flush. The leader then restarts
    /// [`LeaseTimings::recall_timeout`], because the session is not ignoring the recall.
    Delay {
        /// The recalled scope.
        scope: Scope,
    },
    /// Reports the session's leases to a new leader. The leader confirms each accepted claim with a
    /// grant.
    Reclaim {
        /// The id that the replies will carry.
        request: RequestId,
        /// The term of the intended leader. Other leaders ignore the message.
        term: u64,
        /// The claims in this part of the reclaim, which may span several messages. Together, the
        /// parts list all leases that the leader has not confirmed yet.
        claims: Vec<Claim>,
        /// The zero-based index of this part.
        part: usize,
        /// The total number of parts. The reclaim is only complete when all of them have arrived.
        parts: usize,
        /// All advisory locks of the session. Only part 0 carries them.
        locks: Vec<LockState>,
    },
    /// Asks about another session's file, or answers such a question.
    Peek(Peek),
}

/// A question to the session that holds a file exclusively. Unlike a recall, it flushes nothing.
///
/// The leader passes the question to the holder and the answer back, and keeps no state. The idea
/// is that of `CB_GETATTR` (RFC 8881 section 10.4.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peek {
    /// The session that asks. The leader overwrites this in a question.
    pub asker: SessionId,
    /// The asker's number for the question.
    pub request: RequestId,
    /// The file.
    pub scope: Scope,
    /// `None` in a question.
    pub answer: Option<Peeked>,
}

/// The answer to a [`Peek`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peeked {
    /// No other session has changes that the origin lacks.
    Flushed,
    /// The holder has such changes. It adds the file's attributes if they are those of an object.
    Dirty(Option<Box<Attr>>),
}

/// The reason why a lease request or a claim was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalReason {
    /// This incarnation (lifetime) of the session has ended.
    Fenced,
    /// This master does not know the session, at least not yet.
    Unknown,
    /// Too many requests are waiting for the scope. The session should retry later.
    QueueFull,
    /// The session or the cluster has too many held or requested leases. The session should release
    /// some first.
    TooMany,
    /// The claim conflicts with another session's claim, or it arrived too late.
    Conflict,
}

/// A message from the leader to a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseNotice {
    /// Grants a lease, which lasts until it is recalled or the session ends.
    Grant {
        /// The request that this message replies to.
        request: RequestId,
        /// The requested scope.
        requested: Scope,
        /// The granted scope. If a file was requested, this may be its directory.
        scope: Scope,
        /// The granted mode.
        mode: Mode,
        /// The number of this grant. It supersedes lower-numbered grants for the same scope.
        number: GrantNumber,
        /// For a directory lease, the split-off files that it does not cover.
        exceptions: Vec<FileKey>,
        /// The files in `scope` that were reported as unflushed, and whose leases have not been
        /// given up since.
        unflushed: Vec<FileKey>,
        /// For at least this long, no lease has allowed a change to what this one covers.
        quiet: Duration,
    },
    /// Asks the session to release all grants for a scope up to and including `number`. A single
    /// file may be recalled from a directory lease.
    Recall {
        /// The scope to release.
        scope: Scope,
        /// The highest grant number to release.
        number: GrantNumber,
        /// Whether the session may keep a shared lease.
        keep_shared: bool,
    },
    /// Refuses a request or a claim. The leader has not queued it.
    Refuse {
        /// The request that this message replies to.
        request: RequestId,
        /// The requested scope.
        requested: Scope,
        /// The reason for the refusal.
        reason: RefusalReason,
    },
    /// Passes on another session's question, or the answer to this session's.
    Peek(Peek),
}

/// The timing parameters on which masters and clients must agree.
#[derive(Debug, Clone, Copy)]
pub struct LeaseTimings {
    /// A session is fenced if it is not renewed for this long. This is also how long a new leader
    /// waits for claims.
    pub lease: Duration,
    /// A client stops using its leases this long before they expire. The margin covers clock drift
    /// and changes in flight to the origin.
    pub margin: Duration,
    /// The minimum time for which an exclusive lease is held before it is recalled.
    pub min_hold: Duration,
    /// How long to wait for a reply before resending a request or a recall.
    pub resend_interval: Duration,
    /// If a session ignores a recall for this long, the leader refuses the session's renewals. The
    /// session then expires, even if it is otherwise responsive.
    pub recall_timeout: Duration,
}

impl Default for LeaseTimings {
    fn default() -> Self {
        LeaseTimings {
            lease: Duration::from_secs(10),
            margin: Duration::from_secs(2),
            min_hold: Duration::from_millis(5),
            resend_interval: Duration::from_secs(1),
            recall_timeout: Duration::from_secs(30),
        }
    }
}

impl LeaseTimings {
    /// Returns how long a client may use its leases, measured from when it sent its last
    /// acknowledged renewal.
    pub fn validity(&self) -> Duration {
        self.lease.saturating_sub(self.margin)
    }

    /// Returns the interval between session renewals.
    pub fn renew(&self) -> Duration {
        self.lease / 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(key: &str) -> DirKey {
        DirKey::new(SourceId([7; 16]), key.as_bytes()).unwrap()
    }

    #[test]
    fn only_shared_modes_are_compatible() {
        use Mode::{Exclusive, Shared};
        let table = [(Shared, Shared, true), (Shared, Exclusive, false), (Exclusive, Exclusive, false)];
        for (a, b, together) in table {
            assert_eq!((a.compatible(b), b.compatible(a)), (together, together), "{a:?} {b:?}");
        }
        assert!(Exclusive.covers(Shared) && Shared.covers(Shared) && !Shared.covers(Exclusive));
    }

    #[test]
    fn a_subtree_is_a_range_of_keys() {
        let mut keys = ["a/", "a/b/", "a/b/c/", "a/bc/", "ab/", "b/"].map(dir);
        keys.sort();
        let below: Vec<_> = keys.iter().map(|k| k.is_in(&dir("a/b/"))).collect();
        assert_eq!(below, [false, true, true, false, false, false]);
        assert!(!DirKey::new(SourceId([8; 16]), b"a/b/").unwrap().is_in(&dir("a/")));
    }

    #[test]
    fn key_lengths_are_validated() {
        let source = SourceId([0; 16]);
        assert!(DirKey::new(source, &[0; KEY_BYTES_MAX]).is_ok());
        assert!(DirKey::new(source, &[0; KEY_BYTES_MAX + 1]).is_err_and(|e| e.is(Kind::NameTooLong)));
        assert!(DirKey::from_bytes(Bytes::from_static(b"short")).is_err_and(|e| e.is(Kind::Invalid)));
        assert!(FileKey::new(vec![0; KEY_BYTES_MAX + 1].into()).is_err());
    }

    #[test]
    fn numbers_increase_over_terms() {
        let old = GrantNumber::before(3).next().next();
        assert!(old < GrantNumber::before(4) && GrantNumber::before(4) < GrantNumber::before(4).next());
        assert_eq!((old.term(), GrantNumber::before(4).next().term()), (3, 4));
    }
}
