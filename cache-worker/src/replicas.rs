//! Holds the files that mounts on other hosts have closed but not yet uploaded (decision 0041).
//!
//! Each replica set has a directory below `replicas` in the first disk tier (see
//! `docs/reference/formats.md`). A file there counts only once its record exists, which is written
//! after its data is durable. Replicas are never evicted. They take up to a quarter of that tier
//! from the cache.
//!
//! All functions of this file block. [`orphans`] uploads the sets of dead mounts.

mod orphans;

use crate::source::{checked_spec, self_contained};
use crate::store::{DiskTier, Store};
use bytes::Bytes;
use efc_common::block::{BLOCK_BYTES, segment_range, segments};
use efc_common::checksum::crc32c;
use efc_common::metrics::gauge;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Replica, ReplicaData, Replicate, replicate::Step};
use efc_proto::owner::owner_of;
use efc_trust::blocks::{self, XtsCipher};
use fs_err::os::unix::fs::{FileExt, OpenOptionsExt};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// Replicas may use 1/N of the disk tier.
const QUOTA_DIVISOR: u64 = 4;
/// The cache gives up its space in this many steps.
const STEPS: u64 = 16;
/// What a file costs beyond its data.
const OVERHEAD_BYTES: u64 = 16 << 10;
const SETS_MAX: usize = 4096;
const DATA: &str = "data";
const RECORD: &str = "record";

/// A file's number and edition.
type FileId = (u64, u64);

struct HeldFile {
    size: u64,
    /// The segments that have arrived. `None` once the file has a record.
    written: Option<HashSet<u32>>,
}

struct HeldSet {
    cluster: String,
    session: u64,
    /// The name of the key that has opened the set.
    owner: String,
    dir: PathBuf,
    opened: Instant,
    files: BTreeMap<FileId, HeldFile>,
}

#[derive(Default)]
struct Held {
    sets: HashMap<u64, HeldSet>,
    bytes: u64,
}

/// The replica sets of one worker.
pub(crate) struct Replicas {
    /// `None` without a disk.
    dir: Option<PathBuf>,
    bytes_max: u64,
    store: Arc<Store>,
    held: Mutex<Held>,
    /// Notified when the masters have a set for this worker to upload.
    pub(crate) orphaned: Notify,
}

fn path(dir: &Path, (number, edition): FileId, kind: &str) -> PathBuf {
    dir.join(format!("{number}-{edition}.{kind}"))
}

fn sync(path: &Path) -> Result<()> {
    Ok(fs_err::File::open(path)?.sync_all()?)
}

fn remove(path: &Path) -> Result<()> {
    fs_err::remove_file(path).or_else(|e| if e.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(e.into()) })
}

fn unknown_set() -> Error {
    Error::new(Kind::NotFound, "this worker does not hold the replica set")
}

/// Returns the id and the content of the set in `dir`, and deletes what has no record.
fn recover(dir: PathBuf) -> Result<Option<(u64, HeldSet)>> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let [cluster, session, id, ref owner @ ..] = Vec::from_iter(name.split('-'))[..] else { return Ok(None) };
    let (Ok(session), Ok(id)) = (session.parse(), id.parse()) else { return Ok(None) };
    let mut files = BTreeMap::new();
    for entry in fs_err::read_dir(&dir)? {
        let found = entry?.path();
        let stem = found.file_stem().and_then(|stem| stem.to_str()?.split_once('-'));
        let Some(file) = stem.and_then(|(a, b)| a.parse().ok().zip(b.parse().ok())) else { continue };
        if path(&dir, file, RECORD).exists() {
            let size = fs_err::metadata(path(&dir, file, DATA)).map_or(0, |data| data.len());
            files.insert(file, HeldFile { size, written: None });
        } else {
            remove(&found)?;
        }
    }
    Ok(Some((
        id,
        HeldSet { cluster: cluster.into(), session, owner: owner.concat(), dir, opened: Instant::now(), files },
    )))
}

impl Replicas {
    /// Finds the sets that an earlier process has left on `disk`.
    pub(crate) fn open(disk: Option<&DiskTier>, store: Arc<Store>) -> Arc<Replicas> {
        let dir = disk.map(|disk| disk.path.join("replicas"));
        let mut held = Held::default();
        for entry in dir.iter().flat_map(fs_err::read_dir).flatten().flatten() {
            match recover(entry.path()) {
                Ok(set) => held.sets.extend(set),
                Err(e) => tracing::error!(error = %e, "cannot read the replicas of a mount's writes"),
            }
        }
        let bytes = held.sets.values().flat_map(|set| set.files.values()).map(|file| file.size + OVERHEAD_BYTES).sum();
        let bytes_max = disk.map_or(0, |disk| disk.quota_bytes / QUOTA_DIVISOR);
        let replicas = Replicas { dir, bytes_max, store, held: Mutex::new(held), orphaned: Notify::new() };
        replicas.set_used(&mut replicas.held.lock(), bytes);
        Arc::new(replicas)
    }

    fn make_room(&self, bytes: u64) -> bool {
        self.store.set_aside(bytes.next_multiple_of((self.bytes_max / STEPS).max(1)).min(self.bytes_max))
    }

    fn set_used(&self, held: &mut Held, bytes: u64) {
        held.bytes = bytes;
        self.make_room(bytes);
        gauge!("efc_cache_replica_bytes").set(bytes as f64);
    }

    /// Takes one step for a mount of `cluster`.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if there is no room, [`Kind::NotFound`] for an unknown set,
    /// [`Kind::PermissionDenied`] for that of another mount, or the disk's error.
    pub(crate) fn change(&self, cluster: &str, request: Replicate) -> Result<()> {
        let owner = owner_of(&request.key)?;
        if self.held.lock().sets.get(&request.set).is_some_and(|set| set.owner != owner) {
            return Err(Error::new(Kind::PermissionDenied, "the replica set belongs to another mount"));
        }
        match request.step {
            Some(Step::Open(_)) => self.create(cluster, request.session, request.set, owner),
            Some(Step::Write(data)) => self.write(request.set, &data),
            Some(Step::Seal(replica)) => self.seal(request.set, &replica),
            Some(Step::Release(number)) => self.release(request.set, number, None),
            Some(Step::Close(_)) => self.delete(request.set),
            None => Err(Error::new(Kind::Unsupported, "this worker does not know the step; upgrade it")),
        }
    }

    fn create(&self, cluster: &str, session: u64, id: u64, owner: String) -> Result<()> {
        let mut held = self.held.lock();
        let has_room = !cluster.is_empty() && held.sets.len() < SETS_MAX && self.make_room(held.bytes);
        let top = match &self.dir {
            Some(top) if has_room => top,
            _ => {
                return Err(Error::new(
                    Kind::NoSpace,
                    "this worker has no disk for replicas; start it with --cache-dir",
                ));
            }
        };
        let dir = top.join(format!("{cluster}-{session}-{id}-{owner}"));
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let cluster = cluster.into();
        let opened = Instant::now();
        held.sets.entry(id).or_insert(HeldSet { cluster, session, owner, dir, opened, files: BTreeMap::new() });
        drop(held);
        top.ancestors().take(2).try_for_each(sync)
    }

    /// Calls `change` on a file, after reserving its space if it is new. Returns the set's
    /// directory.
    fn with_file<T>(
        &self,
        id: u64,
        file: FileId,
        size: u64,
        change: impl FnOnce(&mut HeldFile) -> T,
    ) -> Result<(PathBuf, T)> {
        let mut held = self.held.lock();
        if !held.sets.get(&id).ok_or_else(unknown_set)?.files.contains_key(&file) {
            let bytes = held.bytes.saturating_add(size).saturating_add(OVERHEAD_BYTES);
            if bytes > self.bytes_max || !self.make_room(bytes) {
                let text = "the replicas would take more than a quarter of the worker's disk tier";
                return Err(Error::new(Kind::NoSpace, text));
            }
            self.set_used(&mut held, bytes);
        }
        let set = held.sets.get_mut(&id).ok_or_else(unknown_set)?;
        Ok((set.dir.clone(), change(set.files.entry(file).or_insert(HeldFile { size, written: Some(HashSet::new()) }))))
    }

    /// Returns the cipher for the file at `path`, if the worker encrypts its disks.
    fn cipher(&self, path: &Path) -> Result<Option<XtsCipher>> {
        let mut names = path.with_extension(if path.extension() == Some(DATA.as_ref()) { DATA } else { RECORD });
        names = names.iter().rev().take(2).collect();
        let of = |secret| XtsCipher::new(&secret, xxh3_64(names.as_os_str().as_encoded_bytes()));
        let unknown = || Error::new(Kind::Unavailable, "the secret for this worker's disks is unknown");
        self.store.encrypts().then(|| self.store.common_secret().map(of).ok_or_else(unknown)).transpose()
    }

    /// Writes `data`, padded to whole blocks of the cipher.
    fn write_at(&self, path: &Path, offset: u64, mut data: Vec<u8>) -> Result<()> {
        data.resize(data.len().next_multiple_of(blocks::BLOCK_BYTES), 0);
        self.cipher(path)?.inspect(|cipher| cipher.encrypt(offset / blocks::BLOCK_BYTES as u64, &mut data));
        let file = fs_err::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        Ok(file.write_all_at(&data, offset)?)
    }

    fn read_at(&self, path: &Path, offset: u64, bytes: usize) -> Result<Bytes> {
        let mut data = vec![0; bytes.next_multiple_of(blocks::BLOCK_BYTES)];
        fs_err::File::open(path)?.read_exact_at(&mut data, offset)?;
        self.cipher(path)?.inspect(|cipher| cipher.decrypt(offset / blocks::BLOCK_BYTES as u64, &mut data));
        Ok(Bytes::from(data).slice(..bytes))
    }

    fn write(&self, id: u64, piece: &ReplicaData) -> Result<()> {
        let file = (piece.number, piece.edition);
        let range = segment_range(piece.size, piece.index);
        let (dir, (size, is_open)) =
            self.with_file(id, file, piece.size, |held| (held.size, held.written.is_some()))?;
        if !is_open || size != piece.size || range.is_empty() || range.end - range.start != piece.data.len() as u64 {
            return Err(Error::new(Kind::Invalid, "the data is not a segment of an unfinished replica"));
        }
        self.write_at(&path(&dir, file, DATA), range.start, piece.data.to_vec())?;
        self.with_file(id, file, size, |held| held.written.as_mut().map(|written| written.insert(piece.index)))
            .map(drop)
    }

    fn seal(&self, id: u64, replica: &Replica) -> Result<()> {
        let source = replica.source.clone().unwrap_or_default();
        self_contained(checked_spec(&source.spec_json)?, &source)?;
        let file = (replica.number, replica.edition);
        let count = segments(0..replica.size).len();
        let is_complete = |held: &mut HeldFile| held.written.as_ref().is_none_or(|written| written.len() == count);
        let (dir, true) = self.with_file(id, file, replica.size, is_complete)? else {
            return Err(Error::new(Kind::Io, "a part of the replica is missing, because the worker has restarted"));
        };
        if count > 0 {
            sync(&path(&dir, file, DATA))?;
        }
        let encoded = replica.encode_length_delimited_to_vec();
        let new = path(&dir, file, "new");
        remove(&new)?;
        self.write_at(&new, 0, [&crc32c(&encoded).to_le_bytes()[..], &encoded].concat())?;
        sync(&new)?;
        fs_err::rename(&new, path(&dir, file, RECORD))?;
        sync(&dir)?;
        self.with_file(id, file, replica.size, |held| held.written = None)?;
        self.release(id, replica.number, Some(replica.edition))
    }

    /// Deletes the editions of the file `number`, except for `kept`.
    fn release(&self, id: u64, number: u64, kept: Option<u64>) -> Result<()> {
        let editions = |set: &HeldSet| {
            let all = set.files.range((number, 0)..=(number, u64::MAX)).map(|(file, _)| *file);
            (set.dir.clone(), Vec::from_iter(all.filter(|file| Some(file.1) != kept)))
        };
        let Some((dir, files)) = self.held.lock().sets.get(&id).map(editions) else { return Ok(()) };
        for file in files {
            // A record that came back after a power failure could undo a later removal.
            remove(&path(&dir, file, RECORD))
                .and_then(|()| sync(&dir))
                .and_then(|()| remove(&path(&dir, file, DATA)))?;
            let mut held = self.held.lock();
            let freed = held.sets.get_mut(&id).and_then(|set| set.files.remove(&file));
            let bytes = held.bytes - freed.map_or(0, |file| file.size + OVERHEAD_BYTES);
            self.set_used(&mut held, bytes);
        }
        Ok(())
    }

    fn delete(&self, id: u64) -> Result<()> {
        let mut held = self.held.lock();
        let Some(set) = held.sets.remove(&id) else { return Ok(()) };
        let bytes = held.bytes - set.files.values().map(|file| file.size + OVERHEAD_BYTES).sum::<u64>();
        self.set_used(&mut held, bytes);
        Ok(fs_err::remove_dir_all(set.dir)?)
    }

    /// Returns the directory of a set, and the latest record of each file in the order of their
    /// closes.
    fn records(&self, id: u64) -> Result<(PathBuf, Vec<Replica>)> {
        let sealed = |set: &HeldSet| {
            let files = set.files.iter().filter(|(_, held)| held.written.is_none());
            (set.dir.clone(), Vec::from_iter(files.map(|(file, _)| path(&set.dir, *file, RECORD))))
        };
        let (dir, paths) = self.held.lock().sets.get(&id).map(sealed).ok_or_else(unknown_set)?;
        let mut all = paths.iter().map(|path| self.read_record(path)).collect::<Result<Vec<_>>>()?;
        all.sort_by_key(|replica| (replica.number, std::cmp::Reverse(replica.sequence)));
        all.dedup_by_key(|replica| replica.number);
        all.sort_by_key(|replica| replica.sequence);
        Ok((dir, all))
    }

    fn read_record(&self, path: &Path) -> Result<Replica> {
        let bytes = self.read_at(path, 0, fs_err::metadata(path)?.len() as usize)?;
        let decode = |(sum, mut rest): (&[u8; 4], &[u8])| {
            let all = rest;
            let replica = Replica::decode_length_delimited(&mut rest).ok()?;
            (crc32c(&all[..all.len() - rest.len()]) == u32::from_le_bytes(*sum)).then_some(replica)
        };
        bytes.split_first_chunk().and_then(decode).ok_or_else(|| damaged(path))
    }

    /// Reads and verifies one block of a replica in `dir`.
    fn read_block(&self, dir: &Path, replica: &Replica, block: usize) -> Result<Bytes> {
        let path = path(dir, (replica.number, replica.edition), DATA);
        let offset = block as u64 * u64::from(BLOCK_BYTES);
        let bytes = self.read_at(&path, offset, (replica.size - offset).min(BLOCK_BYTES.into()) as usize)?;
        if replica.sums.get(block) == Some(&crc32c(&bytes)) { Ok(bytes) } else { Err(damaged(&path)) }
    }
}

fn damaged(path: &Path) -> Error {
    Error::new(Kind::Corrupt, "a replica does not match its checksum").with("path", path.display())
}
