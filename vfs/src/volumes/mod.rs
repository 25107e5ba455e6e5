//! Enforces the quotas and rate limits of volumes within one mount.
//!
//! A volume is a directory with limits. The masters track the usage of all mounts, and give each
//! mount an *allowance* that it may use without asking (see `master/src/allowances.rs`). While the
//! masters are unreachable, writes continue and are reported later.
//!
//! An operation calls [`Volumes::reserve`] before it adds data, and [`QuotaReservation::commit`]
//! afterwards. [`Volumes::credit`] records removals. A task reports the usage once per second.
//!
//! Unacknowledged usage is stored in the *tally*, a memfd that outlives this process. It consists
//! of 64-byte slots of little-endian 64-bit integers:
//!
//! ```text
//! first slot:   0, mount id
//! other slots:  volume id, number of the last report,
//!               usage in that report (bytes, files), usage since then (bytes, files)
//! ```
//!
//! After a crash or an upgrade, the next mount process continues counting from the tally. It
//! resends an unacknowledged report under the old number, so the masters count that report only
//! once. A slot is never half written, because a `pwrite` within one page is atomic even if the
//! process is killed.

pub mod origin;

use bytes::Bytes;
use efc_client::master::MasterClient;
use efc_common::amount::{Amount, IoLimits};
use efc_common::source::SourceSpec;
use efc_common::task::TaskGroup;
use efc_common::throttle::{Rates, Throttle};
use efc_common::{Error, Kind, Result};
use efc_proto::control::volume_allowance::Verdict;
use efc_proto::control::{self, UseVolumesRequest, VolumeAllowance, VolumeUse};
use efc_proto::convert::{amount, amount_wire, io_limits_from_wire};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tracing::{info, warn};

/// How often usage is reported.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// How often to fetch the limits when there is no usage to report.
const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// How long a writer waits for other mounts to return their unused allowances.
const ALLOWANCE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for the masters. Writers then continue, because a quota check should not stop a
/// job.
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum allowance that a writing mount requests in advance.
const AHEAD_MIN: Amount = Amount { bytes: 4 << 20, files: 64 };
const SLOT_BYTES: u64 = 64;
const SLOTS_MAX: u64 = 100_000;

/// The volumes that are reachable through this mount.
pub struct Volumes {
    master: MasterClient,
    spec: SourceSpec,
    /// The mount's id, which stays the same when the mount process is replaced. The masters use it
    /// to detect repeated reports.
    mount: u64,
    table: RwLock<VolumeIndex>,
    /// Whether any volume exists. This lets a mount without volumes skip all lookups.
    has_volumes: AtomicBool,
    /// Whether any volume sets rate limits or a read-ahead size.
    has_io_limits: AtomicBool,
    tally: File,
    without_masters: AtomicBool,
}

#[derive(Default)]
struct VolumeIndex {
    /// The version of the masters' volume list that this index reflects.
    change: u64,
    /// The volumes by path relative to the mount point, without leading or trailing slashes.
    by_path: HashMap<Vec<u8>, Arc<VolumeAccount>>,
    /// The number of tally slots in use.
    slots: u64,
    /// The slot and counters that the previous mount process left for each volume id.
    inherited: HashMap<u64, (u64, UsageCounters)>,
}

/// The limits of one volume, and this mount's usage of it.
pub struct VolumeAccount {
    pub(crate) id: u64,
    /// The name under which the volume is registered with the masters.
    pub name: String,
    slot: u64,
    count: Mutex<UsageCounters>,
    /// Held during a report, so that only one is in flight.
    report_lock: Arc<tokio::sync::Mutex<()>>,
    limit: Mutex<Amount>,
    /// The usage of all mounts, as last reported by the masters.
    used: Mutex<Amount>,
    /// Whether the usage was queried recently, so that the next report should update it.
    is_watched: AtomicBool,
    throttle: Throttle,
    /// The read-ahead size in bytes, or 0 for the mount's default.
    readahead: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct UsageCounters {
    /// The sequence number of the last report.
    number: u64,
    /// The usage in that report, until the masters acknowledge it.
    unacked: Amount,
    /// The usage since that report.
    used: Amount,
    /// The amount that may be used without asking the masters.
    allowance: Amount,
    /// The amount reserved by operations in flight.
    reserved: Amount,
    /// The allowance to request in advance.
    ahead: Amount,
}

/// The quota reserved for one operation. Dropping an uncommitted reservation returns the quota to
/// the allowance.
#[must_use]
pub struct QuotaReservation(Option<(Arc<Volumes>, Arc<VolumeAccount>, Amount)>);

impl QuotaReservation {
    /// An empty reservation, for a directory without limits.
    pub const NOTHING: QuotaReservation = QuotaReservation(None);

    /// Charges the amount that the operation actually added, and releases the rest.
    pub fn commit(mut self, added: Amount) {
        self.end(added);
    }

    fn end(&mut self, added: Amount) {
        if let Some((volumes, volume, taken)) = self.0.take() {
            let limited = volume.limited(added);
            let mut count = volume.count.lock();
            count.reserved -= taken;
            count.allowance += taken - limited;
            if added != Amount::ZERO {
                count.used += added;
                volumes.write_tally(&volume, &count);
            }
        }
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        self.end(Amount::ZERO);
    }
}

impl Volumes {
    /// Creates an empty table for the volumes of the source `spec`. `left` is the tally of the
    /// previous mount process, if any.
    ///
    /// # Errors
    /// Fails if a new tally cannot be allocated or the inherited one is corrupt.
    pub fn new(master: &MasterClient, spec: &SourceSpec, left: Option<File>) -> Result<Arc<Volumes>> {
        let tally = left.map_or_else(new_tally, Ok)?;
        let (mount, table) = read_tally(&tally)?;
        Ok(Arc::new(Volumes {
            master: master.with_deadline(MASTER_TIMEOUT),
            spec: spec.clone(),
            mount,
            table: RwLock::new(table),
            has_volumes: AtomicBool::new(false),
            has_io_limits: AtomicBool::new(false),
            tally,
            without_masters: AtomicBool::new(false),
        }))
    }

    /// Fetches the first list of volumes. Unless `wait` is set, this happens in the background.
    pub async fn learn(self: &Arc<Self>, wait: bool, tasks: &TaskGroup) {
        let volumes = self.clone();
        let refresh = async move { volumes.refresh().await };
        if wait { refresh.await } else { tasks.spawn(refresh) }
    }

    /// Returns the memfd that a successor process needs to continue counting.
    pub fn tally(&self) -> BorrowedFd<'_> {
        self.tally.as_fd()
    }

    /// Reports usage periodically, and a final time when the mount shuts down.
    pub async fn run_reports(self: Arc<Self>, tasks: TaskGroup) {
        let mut learnt = Instant::now();
        loop {
            let ends = tokio::time::timeout(REPORT_EVERY, tasks.stopped()).await.is_ok();
            let active = self.active();
            if !active.is_empty() || learnt.elapsed() >= REFRESH_EVERY || ends {
                learnt = Instant::now();
                self.report(active, Amount::ZERO).await;
            }
            if ends {
                return;
            }
        }
    }

    /// Fetches the current list of volumes from the masters.
    pub async fn refresh(&self) {
        self.report(Vec::new(), Amount::ZERO).await;
    }

    /// Returns the volume that contains a path. `names` returns the path's components, starting at
    /// the mount point.
    pub fn at(&self, names: impl FnOnce() -> Vec<Bytes>) -> Option<Arc<VolumeAccount>> {
        if !self.has_volumes.load(Relaxed) {
            return None;
        }
        let names = names();
        let table = self.table.read();
        let mut path = Vec::new();
        let mut found = table.by_path.get(&path);
        for name in names {
            if found.is_some() {
                break;
            }
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(&name);
            found = table.by_path.get(&path);
        }
        found.cloned()
    }

    /// Returns the name and the rate limits of each volume for which calls are waiting.
    pub fn limits_in_the_way(&self) -> Vec<(String, Rates)> {
        let table = self.table.read();
        let slow = table.by_path.values().filter(|volume| volume.throttle.is_holding_back());
        slow.map(|volume| (volume.name.clone(), volume.throttle.rates())).collect()
    }

    /// Like [`Volumes::at`], but only returns a volume that sets rate limits or a read-ahead size.
    pub fn with_io_limits_at(&self, names: impl FnOnce() -> Vec<Bytes>) -> Option<Arc<VolumeAccount>> {
        self.has_io_limits.load(Relaxed).then(|| self.at(names))?.filter(|volume| volume.has_io_limits())
    }

    /// Returns any volume at or below `path`.
    pub fn below(&self, path: &[Bytes]) -> Option<Arc<VolumeAccount>> {
        if !self.has_volumes.load(Relaxed) {
            return None;
        }
        let path = path.join(&b'/');
        let is_below = |at: &[u8]| {
            at.strip_prefix(&path[..]).is_some_and(|rest| path.is_empty() || rest.is_empty() || rest[0] == b'/')
        };
        self.table.read().by_path.iter().find(|(at, _)| is_below(at)).map(|(_, volume)| volume.clone())
    }

    /// Reserves `amount`, and requests a larger allowance from the masters if necessary. If they
    /// have not answered by `deadline`, the amount is reserved anyway.
    ///
    /// # Errors
    /// Returns [`Kind::NoQuota`] if the volume has too little quota left.
    pub async fn reserve(
        self: &Arc<Self>,
        volume: Arc<VolumeAccount>,
        amount: Amount,
        deadline: impl FnOnce() -> Option<Instant>,
    ) -> Result<QuotaReservation> {
        let mut wants = volume.limited(amount);
        if !volume.try_reserve(wants) {
            let asking = self.ask(&volume, amount);
            let granted = match deadline() {
                Some(deadline) => tokio::time::timeout_at(deadline, asking).await.unwrap_or(Ok(None))?,
                None => asking.await?,
            };
            match granted {
                Some(granted) => wants = granted,
                None => volume.force_reserve(wants),
            }
        }
        Ok(QuotaReservation(Some((self.clone(), volume, wants))))
    }

    /// Asks the masters until `amount` can be reserved. Returns the part of it that has a limit, or
    /// `None` if they do not answer.
    async fn ask(&self, volume: &Arc<VolumeAccount>, amount: Amount) -> Result<Option<Amount>> {
        let begun = Instant::now();
        // If the last report failed, skip the masters, or every write would wait for a timeout. The
        // periodic report detects when they are back.
        while !self.without_masters.load(Relaxed) {
            let turn = volume.report_lock.clone().lock_owned().await;
            // The previous report may have raised the allowance, changed the limit or failed.
            let wants = volume.limited(amount);
            if volume.try_reserve(wants) {
                return Ok(Some(wants));
            } else if self.without_masters.load(Relaxed) {
                break;
            }
            match self.report(vec![(volume.clone(), turn)], wants).await {
                _ if volume.try_reserve(wants) => return Ok(Some(wants)),
                Some(Verdict::Later) if begun.elapsed() < ALLOWANCE_TIMEOUT => tokio::time::sleep(RETRY_DELAY).await,
                // Other writers used the new allowance first.
                Some(Verdict::Enough) if begun.elapsed() < ALLOWANCE_TIMEOUT => {}
                None => break,
                _ => return Err(Error::new(Kind::NoQuota, format!("volume `{}` has reached its limit", volume.name))),
            }
        }
        Ok(None)
    }

    /// Records a removal. The freed quota becomes available after it is reported to the masters.
    pub fn credit(&self, volume: &VolumeAccount, removed: Amount) {
        let mut count = volume.count.lock();
        count.used -= removed;
        self.write_tally(volume, &count);
    }

    /// Locks and returns the volumes that need a report, skipping any with a report in flight.
    fn active(&self) -> Vec<(Arc<VolumeAccount>, OwnedMutexGuard<()>)> {
        let table = self.table.read();
        let is_active = |volume: &&Arc<VolumeAccount>| {
            let UsageCounters { unacked, used, allowance, .. } = *volume.count.lock();
            volume.is_watched.load(Relaxed) || [unacked, used, allowance].iter().any(|amount| *amount != Amount::ZERO)
        };
        let in_turn =
            |volume: &Arc<VolumeAccount>| Some((volume.clone(), volume.report_lock.clone().try_lock_owned().ok()?));
        table.by_path.values().filter(is_active).filter_map(in_turn).collect()
    }

    /// Reports the usage of the given volumes and applies the reply. Returns the verdict for the
    /// first volume, or `None` if no master responds or the volume no longer exists.
    async fn report(&self, about: Vec<(Arc<VolumeAccount>, OwnedMutexGuard<()>)>, needs: Amount) -> Option<Verdict> {
        let uses = about.iter().map(|(volume, _)| self.next_report(volume, needs)).collect();
        let known = self.table.read().change;
        let source = Bytes::copy_from_slice(&self.spec.id().0);
        let request = UseVolumesRequest { mount: self.mount, source, known, uses };
        let reply = match self.master.use_volumes(request).await {
            Ok(reply) => reply,
            Err(e) => {
                if !self.without_masters.swap(true, Relaxed) && self.has_volumes.load(Relaxed) {
                    warn!(error = %e, "the masters do not answer; volume limits are not enforced until they do");
                }
                return None;
            }
        };
        if self.without_masters.swap(false, Relaxed) && self.has_volumes.load(Relaxed) {
            info!("the masters are responding again; volume usage from the outage is being counted");
        }
        for (volume, _) in &about {
            if let Some(allowance) = reply.allowances.iter().find(|allowance| allowance.volume == volume.id) {
                self.apply_allowance(volume, allowance);
            }
        }
        if reply.change != known {
            self.replace(known, reply.change, reply.volumes);
        }
        let first = about.first()?.0.id;
        reply.allowances.iter().find(|allowance| allowance.volume == first).map(VolumeAllowance::verdict)
    }

    fn next_report(&self, volume: &VolumeAccount, needs: Amount) -> VolumeUse {
        volume.is_watched.store(false, Relaxed);
        let mut count = volume.count.lock();
        if count.unacked == Amount::ZERO {
            count.number += 1;
            count.unacked = std::mem::take(&mut count.used);
        }
        // Request twice the allowance each time a writer runs out. An idle mount returns its
        // allowance, because other mounts may need it.
        let demand = if needs == Amount::ZERO { count.unacked } else { count.ahead.zip(needs, i64::max) };
        count.ahead =
            demand.zip(AHEAD_MIN, |demand, least| if demand > 0 { demand.saturating_mul(2).max(least) } else { 0 });
        let likes = count.ahead;
        count.allowance = count.allowance.zip(likes, i64::min);
        self.write_tally(volume, &count);
        let missing = |wanted| volume.limited(wanted - count.allowance).zip(Amount::ZERO, i64::max);
        VolumeUse {
            volume: volume.id,
            number: count.number,
            used: amount_wire(count.unacked),
            keeps: amount_wire(count.allowance + count.reserved),
            needs: amount_wire(missing(needs)),
            desired: amount_wire(missing(likes)),
        }
    }

    fn apply_allowance(&self, volume: &VolumeAccount, reported: &VolumeAllowance) {
        *volume.used.lock() = amount(reported.used);
        let mut count = volume.count.lock();
        count.unacked = Amount::ZERO;
        count.allowance += amount(reported.more);
        self.write_tally(volume, &count);
    }

    /// Replaces version `known` of the volume list with version `change`.
    fn replace(&self, known: u64, change: u64, volumes: Vec<control::Volume>) {
        let mut table = self.table.write();
        if table.change != known {
            // Another reply arrived first and may be newer. The next report checks again.
            return;
        }
        let mut known: HashMap<u64, Arc<VolumeAccount>> =
            std::mem::take(&mut table.by_path).into_values().map(|volume| (volume.id, volume)).collect();
        let mut has_io_limits = false;
        for reported in volumes {
            let Some(path) = self.path_of(&reported) else { continue };
            let volume = known.remove(&reported.id).or_else(|| Some(Arc::new(table.create_account(&reported)?)));
            let Some(volume) = volume else {
                warn!(
                    volume = reported.name,
                    "too many volumes; this mount does not enforce the limits of this volume"
                );
                continue;
            };
            *volume.limit.lock() = amount(reported.limit);
            *volume.used.lock() = amount(reported.used);
            has_io_limits |= volume.set_io_limits(io_limits_from_wire(reported.io_limits));
            table.by_path.insert(path, volume);
        }
        table.change = change;
        self.has_volumes.store(!table.by_path.is_empty(), Relaxed);
        self.has_io_limits.store(has_io_limits, Relaxed);
    }

    /// Returns a volume's path relative to the mount point. The path is empty if the volume
    /// contains the whole mount, and `None` if the volume is outside the mount.
    fn path_of(&self, reported: &control::Volume) -> Option<Vec<u8>> {
        let spec: SourceSpec = serde_json::from_str(&reported.source_json).ok()?;
        let names =
            |path: &'_ str| path.split('/').filter(|name| !name.is_empty()).map(String::from).collect::<Vec<_>>();
        let ours = names(&self.spec.path);
        let theirs = names(&format!("{}/{}", spec.path, reported.path));
        match theirs.strip_prefix(&ours[..]) {
            Some(below) => Some(below.join("/").into_bytes()),
            None => ours.starts_with(&theirs).then(Vec::new),
        }
    }

    fn write_tally(&self, volume: &VolumeAccount, count: &UsageCounters) {
        let unacked = count.unacked;
        let used = count.used;
        let mut slot = [0; SLOT_BYTES as usize];
        let words = [volume.id as i64, count.number as i64, unacked.bytes, unacked.files, used.bytes, used.files];
        for (at, word) in slot.as_chunks_mut().0.iter_mut().zip(words) {
            *at = word.to_le_bytes();
        }
        if let Err(e) = self.tally.write_all_at(&slot, volume.slot * SLOT_BYTES) {
            warn!(volume = volume.name, error = %e, "cannot record volume usage; unreported usage would be lost \
                in a crash");
        }
    }
}

fn new_tally() -> Result<File> {
    let fd = rustix::fs::memfd_create("efc-volumes", rustix::fs::MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
    let tally = File::from(fd);
    tally.set_len(SLOT_BYTES)?;
    tally.write_all_at(&rand::random::<u64>().to_le_bytes(), 8)?;
    Ok(tally)
}

/// Returns the mount's id, and an index that inherits the counters in `tally`.
fn read_tally(tally: &File) -> Result<(u64, VolumeIndex)> {
    let slots = tally.metadata()?.len() / SLOT_BYTES;
    if slots > SLOTS_MAX {
        return Err(Error::new(Kind::Corrupt, "the volume tally of the previous mount process has too many slots"));
    }
    let mut bytes = vec![0; (slots * SLOT_BYTES) as usize];
    tally.read_exact_at(&mut bytes, 0)?;
    let count = |(at, slot): (u64, &[u8; SLOT_BYTES as usize])| {
        let word = |i: usize| i64::from_le_bytes(slot.as_chunks().0[i]);
        let unacked = Amount { bytes: word(2), files: word(3) };
        let used = Amount { bytes: word(4), files: word(5) };
        (word(0) as u64, (at, UsageCounters { number: word(1) as u64, unacked, used, ..UsageCounters::default() }))
    };
    let mut counts: HashMap<_, _> = (0..).zip(bytes.as_chunks().0).map(count).collect();
    let (_, head) = counts
        .remove(&0)
        .ok_or_else(|| Error::new(Kind::Corrupt, "the volume tally of the previous mount process has no header"))?;
    Ok((head.number, VolumeIndex { slots, inherited: counts, ..VolumeIndex::default() }))
}

impl VolumeIndex {
    /// Creates the account for a new volume, using inherited counters if there are any. Returns
    /// `None` if the tally is full.
    fn create_account(&mut self, reported: &control::Volume) -> Option<VolumeAccount> {
        let (slot, count) = match self.inherited.remove(&reported.id) {
            Some(left) => left,
            None if self.slots >= SLOTS_MAX => return None,
            None => {
                self.slots += 1;
                (self.slots - 1, UsageCounters::default())
            }
        };
        Some(VolumeAccount {
            id: reported.id,
            name: reported.name.clone(),
            slot,
            count: Mutex::new(count),
            report_lock: Arc::default(),
            limit: Mutex::default(),
            used: Mutex::default(),
            is_watched: AtomicBool::new(false),
            throttle: Throttle::new(Rates::default()),
            readahead: AtomicU64::new(0),
        })
    }
}

impl VolumeAccount {
    /// Returns `amount` with its unlimited components (bytes or files) set to zero.
    fn limited(&self, amount: Amount) -> Amount {
        self.limit.lock().zip(amount, |limit, amount| if limit == 0 { 0 } else { amount })
    }

    /// Applies new I/O limits, which also affect waiting requests. Returns whether any limit is
    /// set.
    fn set_io_limits(&self, limits: IoLimits) -> bool {
        self.throttle.set(Rates { requests: limits.request_rate, bytes: limits.bandwidth });
        self.readahead.store(limits.readahead, Relaxed);
        self.has_io_limits()
    }

    fn has_io_limits(&self) -> bool {
        self.readahead().is_some() || self.throttle.rates().is_limited()
    }

    /// Returns the read-ahead size in bytes, if the volume sets one.
    pub fn readahead(&self) -> Option<u64> {
        Some(self.readahead.load(Relaxed)).filter(|bytes| *bytes != 0)
    }

    /// Waits until `bytes` may be read or written.
    pub async fn throttle(&self, bytes: u64) {
        self.throttle.take(1, bytes).await;
    }

    /// Counts `bytes` that were fetched for the volume, but that no read has counted.
    pub fn charge(&self, bytes: u64) {
        self.throttle.owe(0, bytes);
    }

    fn try_reserve(&self, wants: Amount) -> bool {
        let mut count = self.count.lock();
        let has = count.allowance.holds(wants);
        if has {
            count.allowance -= wants;
            count.reserved += wants;
        }
        has
    }

    /// Reserves an amount even if it exceeds the allowance.
    fn force_reserve(&self, wants: Amount) {
        let mut count = self.count.lock();
        count.allowance -= wants;
        count.reserved += wants;
    }

    /// Returns the limits (0 means unlimited) and the usage of all mounts.
    pub fn usage(&self) -> (Amount, Amount) {
        self.is_watched.store(true, Relaxed);
        let UsageCounters { unacked, used, .. } = *self.count.lock();
        (*self.limit.lock(), *self.used.lock() + unacked + used)
    }
}
