//! Encryption of the disk tiers.
//!
//! A tier stores each segment (256 KiB of a file) in a numbered slot. Each granule (16 KiB of a
//! segment) is encrypted separately, so that a small read does not decrypt the whole segment.
//! Encryption does not change a segment's length or offset. The salt and authentication tags of
//! each slot are stored in a separate `tags` file (see `docs/reference/formats.md`).
//!
//! Each dataset has a secret, which comes from the masters and is never written to the worker's
//! disks. A stolen disk is therefore unreadable, and so is the cached data of a deleted dataset.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::index::open_private;
use efc_common::Result;
use efc_common::block::{GRANULE_BYTES, GRANULES_PER_SEGMENT};
use efc_common::error::Context;
use efc_trust::at_rest::{Secret, TAG_BYTES};
use parking_lot::RwLock;

/// The size of the random salt that is combined with the secret to derive a segment's key.
const SALT_BYTES: usize = 16;
/// The size of one slot's entry in the `tags` file.
const ENTRY_BYTES: usize = SALT_BYTES + GRANULES_PER_SEGMENT * TAG_BYTES;

/// Returns the disk space that the `tags` file needs for `slots` slots.
pub(super) fn tags_bytes(slots: u64) -> u64 {
    (slots * ENTRY_BYTES as u64).next_multiple_of(4096)
}

/// The dataset secrets last received from the masters. The set starts empty.
#[derive(Default)]
pub(super) struct Secrets(RwLock<SecretMaps>);

#[derive(Default)]
struct SecretMaps {
    /// Maps a dataset id to its [`Secret::id`].
    of_dataset: HashMap<u64, u32>,
    secrets: HashMap<u32, Secret>,
}

impl Secrets {
    /// Replaces all secrets. Returns `true` if a secret was removed or the set was empty before.
    pub(super) fn replace(&self, all: Vec<(u64, Secret)>) -> bool {
        let of_dataset = all.iter().map(|(dataset, secret)| (*dataset, secret.id())).collect();
        let secrets: HashMap<u32, Secret> = all.into_iter().map(|(_, secret)| (secret.id(), secret)).collect();
        let mut known = self.0.write();
        let has_gone = known.secrets.is_empty() || known.secrets.keys().any(|id| !secrets.contains_key(id));
        *known = SecretMaps { of_dataset, secrets };
        has_gone
    }

    /// Returns the id of a dataset's secret, or 0 if it is unknown.
    pub(super) fn id_for(&self, dataset: u64) -> u32 {
        self.0.read().of_dataset.get(&dataset).copied().unwrap_or(0)
    }

    /// Returns the dataset whose secret has this id.
    pub(super) fn dataset_of(&self, id: u32) -> Option<u64> {
        self.0.read().of_dataset.iter().find(|(_, secret)| **secret == id).map(|(dataset, _)| *dataset)
    }

    pub(super) fn has(&self, id: u32) -> bool {
        self.0.read().secrets.contains_key(&id)
    }

    pub(super) fn get(&self, id: u32) -> Option<Secret> {
        self.0.read().secrets.get(&id).cloned()
    }
}

/// Encrypts the segments of one tier.
pub(super) struct Encryption {
    pub(super) secrets: Arc<Secrets>,
    tags: File,
}

impl Encryption {
    /// Opens or creates the `tags` file.
    ///
    /// # Errors
    /// Returns the file system's error if the file cannot be opened.
    pub(super) fn open(path: &Path, secrets: Arc<Secrets>) -> Result<Encryption> {
        Ok(Encryption { secrets, tags: open_private(path).context("open the tags of the encrypted cache")? })
    }

    /// Truncates the `tags` file to `slots` entries.
    pub(super) fn truncate(&self, slots: u32) -> std::io::Result<()> {
        self.tags.set_len(slots as u64 * ENTRY_BYTES as u64)
    }

    /// Encrypts a segment, stores its tags under `slot`, and returns the ciphertext.
    pub(super) fn seal(&self, slot: u32, secret: &Secret, pieces: &[&[u8]]) -> std::io::Result<Vec<u8>> {
        let mut segment = pieces.concat();
        let mut entry = [0; ENTRY_BYTES];
        let (salt, tags) = entry.split_at_mut(SALT_BYTES);
        salt.copy_from_slice(&rand::random::<[u8; SALT_BYTES]>());
        let cipher = secret.cipher(salt);
        let granules = segment.chunks_mut(GRANULE_BYTES as usize);
        for ((granule, number), tag) in granules.zip(0..).zip(tags.as_chunks_mut::<TAG_BYTES>().0) {
            tag.copy_from_slice(&cipher.seal(nonce(number), granule).map_err(std::io::Error::other)?);
        }
        self.tags.write_all_at(&entry, slot as u64 * ENTRY_BYTES as u64)?;
        Ok(segment)
    }

    /// Decrypts `granules` in place. `first` is the index of the first granule within the segment.
    /// Returns `false` if authentication fails or the secret is unknown.
    pub(super) fn open_granules(
        &self,
        slot: u32,
        secret: u32,
        first: u32,
        granules: &mut [u8],
    ) -> std::io::Result<bool> {
        let Some(secret) = self.secrets.get(secret) else { return Ok(false) };
        let mut entry = [0; ENTRY_BYTES];
        match self.tags.read_exact_at(&mut entry, slot as u64 * ENTRY_BYTES as u64) {
            Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
            other => other?,
        }
        let (salt, tags) = entry.split_at(SALT_BYTES);
        let cipher = secret.cipher(salt);
        let tags = tags.as_chunks::<TAG_BYTES>().0.iter().skip(first as usize);
        let mut granules = granules.chunks_mut(GRANULE_BYTES as usize).zip(first..).zip(tags);
        Ok(granules.all(|((granule, number), tag)| cipher.open(nonce(number), granule, *tag)))
    }
}

/// Returns the nonce for a granule. The granule's index is sufficient, because each segment has its
/// own key.
fn nonce(granule: u32) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&granule.to_le_bytes());
    nonce
}

#[cfg(test)]
mod tests {
    use super::super::suite::{TierKind, has_expected_content, insert_with, key, secret};
    use super::super::{BypassReason, InsertOptions, Inserted, MemoryTier, Store, StoreConfig};

    fn insert(store: &Store, n: u64, dataset: u64) -> Inserted {
        insert_with(store, n, InsertOptions { dataset, ..Default::default() })
    }

    #[test]
    fn encrypted_segments_need_their_secret_and_are_removed_with_their_dataset() {
        let dir = TierKind::Encrypted.dir();
        let config = TierKind::Encrypted.config(dir.path(), 64 << 20);
        let store = Store::open(config.clone()).expect("open");
        assert!(matches!(insert(&store, 1, 7), Inserted::Bypassed(BypassReason::NoSecret)));
        store.set_secrets(vec![(0, secret(0)), (7, secret(7)), (8, secret(8))]);
        for (n, dataset) in [(1, 7), (2, 8), (3, 0)] {
            assert!(matches!(insert(&store, n, dataset), Inserted::Stored(s) if has_expected_content(&s, n)));
        }
        drop(store);

        let store = Store::open(config).expect("reopen");
        assert!(!store.has_secret(7) && store.get(&key(1)).is_none(), "must be unreadable until secrets arrive");
        // The masters have lost their state and now assign different dataset ids.
        assert!(store.set_secrets(vec![(0, secret(0)), (7, secret(9)), (1, secret(8))]));
        let found = [1, 2, 3].map(|n| store.get(&key(n)).is_some_and(|s| has_expected_content(&s, n)));
        assert_eq!(found, [false, true, true]);
        assert_eq!(store.stats().corrupt, 0);
        assert!(
            !store.set_secrets(vec![(0, secret(0)), (7, secret(9)), (1, secret(8)), (2, secret(2))]),
            "no secret was removed"
        );
        assert!(store.set_secrets(vec![(0, secret(0))]));
        let segments = |store: &Store| store.stats().tiers[0].segments;
        assert!(store.get(&key(2)).is_none() && segments(&store) == 3);
        // The dataset is recreated before all of its old segments have been removed.
        assert!(matches!(insert(&store, 1, 0), Inserted::Stored(s) if has_expected_content(&s, 1)));
        store.remove_deleted();
        assert!([1, 3].iter().all(|n| store.get(&key(*n)).is_some()) && segments(&store) == 2);
    }

    #[test]
    fn memory_is_copied_to_disk_encrypted() {
        let dir = TierKind::Encrypted.dir();
        let memory = Some(MemoryTier { quota_bytes: 32 << 20, path: None });
        let config = StoreConfig { memory, ..TierKind::Encrypted.config(dir.path(), 64 << 20) };
        let store = Store::open(config.clone()).expect("open");
        store.set_secrets(vec![(7, secret(7))]);
        (0..20).for_each(|n| assert!(matches!(insert(&store, n, 7), Inserted::Stored(_))));
        store.flush();
        drop(store);
        let store = Store::open(config).expect("reopen");
        store.set_secrets(vec![(7, secret(7))]);
        assert!((0..20).all(|n| store.get(&key(n)).is_some_and(|s| has_expected_content(&s, n))));
    }

    #[test]
    fn toggling_encryption_empties_the_disk_tier() {
        let dir = TierKind::Disk.dir();
        for place in [TierKind::Disk, TierKind::Encrypted, TierKind::Disk] {
            let store = super::super::suite::open(place.config(dir.path(), 64 << 20)).expect("open");
            assert!(store.get(&key(1)).is_none(), "{place:?}");
            assert!(matches!(insert(&store, 1, 0), Inserted::Stored(s) if has_expected_content(&s, 1)), "{place:?}");
        }
    }
}
