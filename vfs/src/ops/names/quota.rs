//! Applies volume quotas to file operations.
//!
//! A volume is a directory with limits on bytes and files (see [`crate::volumes`]). An operation
//! reserves quota before it adds anything, and then commits the amount that it actually added.
//! Removals are credited back.
//!
//! Files and subdirectories count towards the quota, but the volume's own directory does not. A
//! file with several hard links counts once.

use super::change::NameInDir;
use crate::inodes::{Inode, Namespace};
use crate::ops::leases::freshness::Leasing;
use crate::volumes::{QuotaReservation, VolumeAccount, Volumes};
use bytes::Bytes;
use efc_common::amount::Amount;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The usage of one empty file or directory.
pub(crate) const ONE_FILE: Amount = Amount { bytes: 0, files: 1 };
/// The part of a lease that is kept for the change itself.
const TIME_FOR_CHANGE: Duration = Duration::from_secs(1);

/// Returns the quota that removing one name of a node frees.
pub(super) fn usage_of(attr: &Attr) -> Amount {
    match attr.kind {
        FileKind::Directory => ONE_FILE,
        _ if attr.nlink > 1 => Amount::ZERO,
        FileKind::File => Amount { bytes: attr.size as i64, files: 1 },
        _ => ONE_FILE,
    }
}

/// Charges changes to the volumes that contain them.
pub(crate) struct Quota {
    /// `None` with an embedded cluster, which has no volumes.
    pub(crate) volumes: Option<Arc<Volumes>>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) leasing: Arc<Leasing>,
}

impl Quota {
    /// Returns the volume that the contents of `dir` count towards.
    fn volume(&self, dir: &Inode) -> Option<(&Arc<Volumes>, Arc<VolumeAccount>)> {
        let volumes = self.volumes.as_ref()?;
        Some((volumes, volumes.at(|| dir.names_from_root())?))
    }

    /// Returns the volume that contains a file, if it sets rate limits or a read-ahead size.
    pub(crate) fn volume_with_io_limits(&self, inode: &Inode) -> Option<Arc<VolumeAccount>> {
        self.volumes.as_ref()?.with_io_limits_at(|| inode.names_from_root())
    }

    /// Returns the id of the volume that contains an inode.
    pub(crate) fn volume_id(&self, inode: &Inode) -> Option<u64> {
        let (_, volume) = self.volume(inode)?;
        Some(volume.id)
    }

    /// Returns the limits and usage of the volume that contains an inode.
    pub(crate) fn volume_usage(&self, inode: &Inode) -> Option<(Amount, Amount)> {
        Some(self.volume(inode)?.1.usage())
    }

    /// Returns how long a change may wait for quota. It holds a lease, which runs out while the
    /// masters are down, and would then fail.
    fn quota_deadline(&self) -> Option<Instant> {
        self.leasing.strict.as_ref()?.leases.valid_until().checked_sub(TIME_FOR_CHANGE)
    }

    /// Reserves quota for a new entry in `dir`. Commit the reservation with [`ONE_FILE`].
    pub(crate) async fn reserve_entry(&self, dir: &Inode) -> Result<QuotaReservation> {
        self.reserve_usage(dir, ONE_FILE).await
    }

    /// Reserves quota for a new entry in `dir` that has this `usage` from the start.
    pub(super) async fn reserve_usage(&self, dir: &Inode, usage: Amount) -> Result<QuotaReservation> {
        match self.volume(dir) {
            Some((_, volume)) => self.reserve_in(volume, usage).await,
            None => Ok(QuotaReservation::NOTHING),
        }
    }

    /// Reserves the positive part of `growth`.
    pub(super) async fn reserve_in(&self, volume: Arc<VolumeAccount>, growth: Amount) -> Result<QuotaReservation> {
        let Some(volumes) = &self.volumes else { return Ok(QuotaReservation::NOTHING) };
        volumes.reserve(volume, growth.zip(Amount::ZERO, i64::max), || self.quota_deadline()).await
    }

    /// Reserves quota for a file to grow from `before` to `size` bytes.
    pub(crate) async fn reserve_growth(&self, inode: &Inode, before: u64, size: u64) -> Result<GrowthReservation> {
        let taken = match self.volume(inode) {
            Some((_, volume)) if !inode.is_nameless() => {
                self.reserve_in(volume, Amount { bytes: size.saturating_sub(before) as i64, files: 0 }).await?
            }
            _ => QuotaReservation::NOTHING,
        };
        Ok(GrowthReservation { taken, before })
    }

    /// Credits the volume of `dir` for an entry that was removed or replaced.
    pub(crate) fn credit_removal(&self, dir: &Inode, freed: Amount) {
        if let Some((volumes, volume)) = self.volume(dir) {
            volumes.credit(&volume, freed);
        }
    }

    /// Returns the quota that removing or replacing `at` frees.
    pub(crate) fn freed_usage_at(&self, at: &NameInDir) -> Amount {
        self.namespace.child(&at.dir, &at.name).map_or(Amount::ZERO, |inode| usage_of(&inode.attr()))
    }

    /// Fails if `at` is a volume's directory or contains one. A volume's directory must not be
    /// removed or renamed.
    pub(crate) fn check_no_volume(&self, at: &NameInDir) -> Result<()> {
        let path = || [at.dir.names_from_root(), vec![at.name.clone()]].concat();
        if self.volumes.is_some() { self.check_no_volume_at(&path()) } else { Ok(()) }
    }

    /// Like [`Quota::check_no_volume`], for the names from the root.
    pub(super) fn check_no_volume_at(&self, path: &[Bytes]) -> Result<()> {
        match self.volumes.as_ref().and_then(|volumes| volumes.below(path)) {
            Some(volume) => {
                let text = format!("the directory contains volume `{}`; run `efc volume delete` first", volume.name);
                Err(Error::new(Kind::Busy, text))
            }
            None => Ok(()),
        }
    }

    /// Checks that a rename stays within one volume and does not move a volume. Crossing volumes
    /// fails with EXDEV, which makes programs fall back to copying.
    pub(crate) fn check_one_volume(&self, from: &NameInDir, to: &NameInDir) -> Result<()> {
        self.check_no_volume(from)?;
        self.check_no_volume(to)?;
        self.check_same_volume(&from.dir, &to.dir)
    }

    /// Fails with EXDEV unless both inodes are in the same volume, because a file can count towards
    /// only one.
    pub(crate) fn check_same_volume(&self, one: &Inode, other: &Inode) -> Result<()> {
        let id = |inode: &Inode| self.volume(inode).map(|(_, volume)| Arc::as_ptr(&volume));
        match id(one) == id(other) {
            true => Ok(()),
            false => Err(Error::new(Kind::CrossDevice, "the names are in different volumes")),
        }
    }
}

/// The quota reserved for a change of a file's size.
pub(crate) struct GrowthReservation {
    taken: QuotaReservation,
    before: u64,
}

impl GrowthReservation {
    /// Charges the difference between the old size and the size of `node`.
    pub(crate) fn commit(self, node: &Node) {
        self.taken.commit(Amount { bytes: node.attr.size as i64 - self.before as i64, files: 0 });
    }
}
