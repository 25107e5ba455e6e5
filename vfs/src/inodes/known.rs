//! Caches the results of lookups in a directory, for both existing and absent names.
//!
//! This cache exists because the kernel's dentries are hard to revoke. Invalidating an entry or
//! advancing the FUSE epoch also detaches any mount at or below the name. Expiring an entry
//! detaches nothing, but needs the directory's lock. That can deadlock on a read-write mount:
//!
//! 1. The masters recall the directory's lease, which is the right to cache its names.
//! 2. The kernel locks the directory for a CREATE, and the CREATE waits for the recall to finish.
//! 3. The recall expires the directory's entries, and waits for the lock.
//!
//! A read-write mount with leases therefore never expires names, and this cache answers the lookups
//! without a request to the origin. It only *lends* the kernel the subdirectories of a directory
//! through which many paths lead. They time out within a second, for which a recall waits.
//!
//! Read-only mounts and mounts without leases let the kernel cache all names, and expire them one
//! by one. This cache tells those mounts which absent names to expire, and holds the names that not
//! every user may see (see `users.rs`).
//!
//! The kernel *renews* a name that it already knows without the directory's lock, whenever the
//! calling thread next runs (`fuse_dentry_revalidate` in `fs/fuse/dir.c`). That can undo an expiry
//! which was sent after the reply. Recalls and refreshes therefore wait for the renewals before
//! them. So that a busy writer waits only once, a directory renews no names just after a recall.
//! A kernel before Linux 6.2 cannot expire names, so there they wait until the names time out.
//!
//! Each result belongs to a *generation* of its directory. A lease recall ends the generation. So
//! does the `ttl`, because names can also change outside EFC.
//!
//! A change of this mount outdates the directory's listing. The generation can then keep the hashes
//! of all names instead, so that a program which fills or empties a directory needs no lookups.

use super::{Inode, VERIFIED};
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use std::collections::HashSet;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of absent names cached for one directory.
const ABSENT_MAX: usize = 4096;
/// The maximum number of names in a directory whose hashes are kept.
pub(super) const ALL_MAX: usize = 1 << 16;
/// How long the kernel may take to handle a reply. A dentry's timeout only starts at that point.
pub const REPLY_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long after a recall a directory gives no lifetime that the next one would have to wait for.
const RECALL_PAUSE: Duration = Duration::from_secs(5);

/// The longest lifetime of a lent name.
pub(super) const LENT_FOR: Duration = Duration::from_secs(1);
/// A directory lends names once its subdirectories have had this many lookups in one generation.
const LOOKUPS_BEFORE_LENDING: u16 = 1000;
/// How long a directory lends no names after a recall has had to wait for them.
const LENDING_PAUSE: Duration = Duration::from_secs(60);

/// The next generation number. It is global, so that an inode that moves to another directory
/// cannot match the generation there. Zero means that nothing is cached.
static NEXT_GENERATION: AtomicU32 = AtomicU32::new(1);

/// The name cache of one directory. Only absent names are stored here. A name that exists counts as
/// cached while its inode's `name_generation` equals the current `generation`.
#[derive(Debug, Default)]
pub(super) struct KnownNames {
    generation: u32,
    /// The lookups of subdirectories that the generation has answered.
    passages: u16,
    /// The stamp that all results of the generation share, because an inode has no room for
    /// another.
    begun: Option<Stamp>,
    absent: HashSet<Bytes>,
    /// The hashes of all names that may exist, if they are known.
    all: Option<Box<AllNames>>,
    /// The names that the kernel may have cached as absent (negative dentries). The kernel knows
    /// nothing of generations, so these names are kept when a generation ends.
    negative: HashSet<Bytes>,
    /// When the last of the negative dentries times out.
    negative_until: Option<Instant>,
    /// Until when the kernel may keep a name in spite of an expiry.
    renewed_until: Option<Instant>,
    recalled: Floor,
}

#[derive(Debug, Default)]
struct AllNames(HashSet<u64>);

impl AllNames {
    fn hash(&self, name: &[u8]) -> u64 {
        self.0.hasher().hash_one(name)
    }

    fn insert(&mut self, name: &[u8]) {
        self.0.insert(self.hash(name));
    }
}

impl KnownNames {
    fn note_renewal(&mut self, lifetime: Duration) {
        self.renewed_until = self.renewed_until.max(Some(Instant::now() + REPLY_DELAY_MAX + lifetime));
    }

    fn add_negative(&mut self, name: &Bytes, ttl: Duration) {
        self.negative.insert(name.clone());
        self.negative_until = self.negative_until.max(Some(Instant::now() + ttl));
    }

    /// Returns the negative dentries, after discarding them if all have timed out.
    fn live_negative(&mut self) -> &HashSet<Bytes> {
        if self.negative_until.take_if(|until| until.elapsed() > REPLY_DELAY_MAX).is_some() {
            self.negative = HashSet::new();
        }
        &self.negative
    }

    /// Returns the current generation, starting a new one if it is older than `ttl`.
    fn current(&mut self, ttl: Duration) -> u32 {
        if !self.begun.is_some_and(Stamp::is_fresh) {
            self.generation = NEXT_GENERATION.fetch_add(1, Ordering::Relaxed).max(1);
            self.begun = Some(Stamp::now(ttl));
            self.passages = 0;
            self.absent = HashSet::new();
            self.all = None;
        }
        self.generation
    }

    /// Like `current`, for a result that was requested at `asked`. The generation must end with it.
    fn admit(&mut self, asked: Instant, ttl: Duration) -> u32 {
        let generation = self.current(ttl);
        self.begun = self.begun.map(|begun| begun.limited_by(Stamp::at(asked, ttl)));
        generation
    }
}

impl Inode {
    /// Returns whether the kernel may have known this inode before the latest lookup.
    pub fn was_known(&self) -> bool {
        self.lookups.load(Ordering::Acquire) > 1
    }

    /// Returns whether the name or file id has been confirmed since the file's lease was acquired.
    /// On a mount that is not strict, this refers to its open lease.
    pub fn is_name_verified(&self) -> bool {
        self.has(VERIFIED)
    }

    /// Records whether a lookup under the file's lease has confirmed the name.
    pub fn set_name_verified(&self, verified: bool) {
        match verified {
            true => self.flags.fetch_or(VERIFIED, Ordering::AcqRel),
            false => self.flags.fetch_and(!VERIFIED, Ordering::AcqRel),
        };
    }

    /// Invalidates both the attributes and the cached name, for example when the lease is recalled.
    pub fn invalidate(&self) {
        self.set_name_verified(false);
        self.name_generation.store(0, Ordering::Release);
        self.forget_written();
        self.expire();
    }
}

impl super::DirState {
    /// Clears the absent names, because one of them may have been created.
    pub(super) fn forget_absent(&self) {
        self.known.lock().absent.clear();
    }

    /// Forgets which names there are.
    pub(super) fn forget_all(&self) {
        self.known.lock().all = None;
    }

    /// Records for `ttl` that the directory has only these names, unless there are too many. The
    /// caller must hold its lease.
    pub fn record_all_names(&self, count: usize, names: impl Iterator<Item = Bytes>, ttl: Duration) {
        if count <= ALL_MAX {
            let mut all = AllNames::default();
            for name in names {
                all.insert(&name);
            }
            let mut known = self.known.lock();
            known.admit(Instant::now(), ttl);
            known.all = Some(Box::new(all));
            self.lookups.store(0, Ordering::Relaxed);
        }
    }

    /// Records that `name` may exist from now on, or that it is gone.
    pub fn note_name(&self, name: &[u8], may_exist: bool) {
        let all = &mut self.known.lock().all;
        match all {
            Some(names) if names.0.len() > 2 * ALL_MAX => *all = None,
            Some(names) if may_exist => names.insert(name),
            Some(names) => drop(names.0.remove(&names.hash(name))),
            None => {}
        }
    }

    /// Returns whether all names are known, and `name` is not among them. For `None`, returns
    /// whether there are none.
    pub fn lacks(&self, name: Option<&[u8]>) -> bool {
        let known = self.known.lock();
        let Some(all) = &known.all else { return false };
        known.begun.is_some_and(Stamp::is_fresh)
            && name.map_or(all.0.is_empty(), |name| !all.0.contains(&all.hash(name)))
    }

    /// Invalidates all cached names by ending the generation.
    pub fn forget_names(&self) {
        let mut known = self.known.lock();
        known.begun = None;
        known.absent = HashSet::new();
        known.all = None;
    }

    /// Caches the name of `inode`, unless the directory has changed since the lookup was sent at
    /// `asked`. The caller must hold the directory's lease.
    pub fn cache_present(&self, inode: &Inode, asked: Instant, ttl: Duration) {
        let mut known = self.known.lock();
        if self.names_floor().admits(asked) {
            inode.name_generation.store(known.admit(asked, ttl), Ordering::Release);
        }
    }

    /// Records that a lookup sent at `asked` did not find `name`, and returns how long the kernel
    /// may cache the absence. The result is `kernel_ttl`, or zero if the directory has changed or
    /// the cache is full.
    pub fn cache_absent(&self, name: &Bytes, asked: Instant, ttl: Duration, kernel_ttl: Duration) -> Duration {
        let mut known = self.known.lock();
        known.admit(asked, ttl);
        if !self.names_floor().admits(asked) || known.absent.len() >= ABSENT_MAX {
            return Duration::ZERO;
        }
        known.absent.insert(name.clone());
        if kernel_ttl.is_zero() || known.live_negative().len() >= ABSENT_MAX {
            return Duration::ZERO;
        }
        known.add_negative(name, kernel_ttl);
        kernel_ttl
    }

    /// Records that a predecessor has let the kernel cache `name` as absent, for at most `ttl`.
    pub fn inherit_absent(&self, name: &Bytes, ttl: Duration) {
        self.known.lock().add_negative(name, ttl);
    }

    /// Records that the kernel is about to renew a name.
    pub fn note_renewal(&self) {
        self.known.lock().note_renewal(Duration::ZERO);
    }

    /// Like [`Self::note_renewal`], for a name that no expiry can take back within `lifetime`.
    /// Returns false if the directory has just been recalled, so that the name must get none.
    pub fn try_renew(&self, lifetime: Duration) -> bool {
        let mut known = self.known.lock();
        let is_quiet = known.recalled.age() >= RECALL_PAUSE;
        if is_quiet {
            known.note_renewal(lifetime);
        }
        is_quiet
    }

    /// Counts a lookup of a subdirectory, and returns for how much of `valid` its name is lent.
    pub fn lend(&self, valid: Duration, ttl: Duration, is_paused: impl FnOnce() -> bool) -> Duration {
        let mut known = self.known.lock();
        known.current(ttl);
        known.passages = known.passages.saturating_add(1);
        if known.passages < LOOKUPS_BEFORE_LENDING || known.recalled.age() < LENDING_PAUSE || is_paused() {
            return Duration::ZERO;
        }
        let lifetime = valid.min(LENT_FOR);
        known.note_renewal(lifetime);
        lifetime
    }

    /// Returns how much longer the kernel may keep the lent names. If there are any, no others are
    /// lent for a while.
    pub fn recall_lent(&self) -> Duration {
        if self.renewing().is_zero() { Duration::ZERO } else { self.begin_recall() }
    }

    /// Records that a name has moved here from `other`. It keeps the lifetime that it has had.
    pub fn take_lent(&self, other: &super::DirState) {
        let until = other.known.lock().renewed_until;
        let mut known = self.known.lock();
        known.renewed_until = known.renewed_until.max(until);
    }

    /// Returns how much longer the kernel may take to apply the renewals so far.
    pub fn renewing(&self) -> Duration {
        self.known.lock().renewed_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Stops the renewals for a while, and returns [`Self::renewing`].
    pub fn begin_recall(&self) -> Duration {
        self.known.lock().recalled.raise();
        self.renewing()
    }

    /// Records that this mount has created `name`, which replaces the kernel's negative dentry.
    pub fn created(&self, name: &[u8]) {
        self.known.lock().negative.remove(name);
    }

    /// Returns the names that the kernel may have cached as absent.
    pub fn absent(&self) -> Vec<Bytes> {
        self.known.lock().live_negative().iter().cloned().collect()
    }

    /// Returns whether `name` is cached as absent.
    pub fn is_absent(&self, name: &[u8], ttl: Duration) -> bool {
        let mut known = self.known.lock();
        known.current(ttl);
        known.absent.contains(name)
    }

    /// Returns how much longer the names of the current generation are valid.
    pub fn names_remaining(&self) -> Duration {
        self.known.lock().begun.map_or(Duration::ZERO, Stamp::remaining)
    }

    /// Returns whether the name of `inode` was cached in this directory's current generation.
    pub fn is_known(&self, inode: &Inode, ttl: Duration) -> bool {
        inode.name_generation.load(Ordering::Acquire) == self.known.lock().current(ttl)
    }
}
