//! The master's RocksDB database. `docs/reference/formats.md` describes the byte layout. The column
//! families are:
//!
//! - `log`: Raft entries, keyed by big-endian index.
//! - `meta`: the identity, the vote, and the last committed and purged log ids.
//! - `snapshot`: the current snapshot.
//! - `default`: local data that Raft does not replicate.
//!
//! The directory is locked while it is open, so two processes cannot share it.

use crate::state::{decode, encode};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, LogLevel, Options, WriteBatch,
    WriteOptions,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The family for unreplicated data. It reuses `default`, which every database has.
pub(super) const LOCAL_FAMILY: &str = "default";
/// The database's name in the data directory.
pub(super) const DIRECTORY: &str = "raft";
const FAMILIES: [&str; 4] = ["log", "meta", "snapshot", LOCAL_FAMILY];
const WRITE_BUFFER_BYTES: usize = 4 << 20;
const WAL_BYTES_MAX: u64 = 32 << 20;
const OPEN_FILES_MAX: i32 = 64;
/// A busy disk can take seconds for a sync, but not this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Identifies a data directory and the master that owns it. It is written when the directory is
/// created, and when the group is rebuilt from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreIdentity {
    /// The master's node id.
    pub(crate) node: u64,
    /// A random, non-zero id of the data directory.
    pub(crate) store: u64,
}

impl StoreIdentity {
    /// Returns an identity of `node` that no group knows.
    pub(super) fn new(node: u64) -> StoreIdentity {
        StoreIdentity { node, store: rand::random_range(1..u64::MAX) }
    }
}

/// A shared handle to the open database.
#[derive(Clone)]
pub(crate) struct Db {
    db: Arc<DB>,
    /// When each write in flight began, the oldest first.
    writes: Arc<Mutex<Vec<Instant>>>,
}

pub(super) fn failed(what: &str, e: rocksdb::Error) -> Error {
    Error::new(Kind::Io, format!("cannot {what} the master's database")).caused_by(e)
}

impl Db {
    /// Opens or creates the database of master `node` in `dir`.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if the directory belongs to another master, [`Kind::Busy`] if another
    /// process has it open, or an I/O error.
    pub(crate) fn open(dir: &Path, node: u64) -> Result<(Self, StoreIdentity)> {
        // The database holds the secrets of datasets, so other users must not read it.
        let path = dir.join(DIRECTORY);
        fs_err::create_dir_all(&path)
            .and_then(|()| fs_err::set_permissions(&path, Permissions::from_mode(0o700)))
            .map_err(|e| Error::from(e).with("data-dir", dir.display()))?;
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_max_total_wal_size(WAL_BYTES_MAX);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_keep_log_file_num(2);
        options.set_log_level(LogLevel::Warn);
        options.set_compression_type(DBCompressionType::None);
        let family = |name: &&str| {
            let mut o = Options::default();
            o.set_write_buffer_size(WRITE_BUFFER_BYTES);
            o.set_compression_type(DBCompressionType::None);
            if *name == LOCAL_FAMILY {
                // This family stores the dashboard's history. RocksDB's block cache would spend 32
                // MiB on data that is already in the kernel's page cache.
                let mut table = BlockBasedOptions::default();
                table.disable_cache();
                o.set_block_based_table_factory(&table);
            }
            ColumnFamilyDescriptor::new(*name, o)
        };
        let db = DB::open_cf_descriptors(&options, path, FAMILIES.iter().map(family)).map_err(|e| {
            // RocksDB reports a held lock as a general I/O error, so only the text identifies it.
            let is_locked = ["While lock file", "lock hold by"].iter().any(|text| e.to_string().contains(text));
            let e = match is_locked {
                true => Error::new(Kind::Busy, "another `efc master` has this data directory open").caused_by(e),
                false => failed("open", e),
            };
            e.with("data-dir", dir.display())
        })?;
        let db = Db { db: Arc::new(db), writes: Arc::default() };
        let identity = match db.get::<StoreIdentity>("meta", b"identity")? {
            Some(i) => i,
            None => {
                let made = StoreIdentity::new(node);
                db.put("meta", b"identity", &made, true)?;
                made
            }
        };
        if identity.node != node {
            return Err(Error::new(
                Kind::Invalid,
                format!(
                    "the data directory belongs to node {}; give --node-id {0} or another --data-dir",
                    identity.node
                ),
            )
            .with("data-dir", dir.display()));
        }
        Ok((db, identity))
    }

    /// Returns one of the column families in `FAMILIES`.
    pub(crate) fn family(&self, name: &'static str) -> Result<&ColumnFamily> {
        self.db.cf_handle(name).ok_or_else(|| Error::new(Kind::Corrupt, format!("the database has no family `{name}`")))
    }

    /// Returns the underlying database, for iteration.
    pub(crate) fn raw(&self) -> &DB {
        &self.db
    }

    /// Reads and decodes a record.
    pub(crate) fn get<T: DeserializeOwned>(&self, family: &'static str, key: &[u8]) -> Result<Option<T>> {
        match self.get_bytes(family, key)? {
            Some(bytes) => Ok(Some(decode(&bytes)?)),
            None => Ok(None),
        }
    }

    /// Reads a record without decoding it.
    pub(crate) fn get_bytes(&self, family: &'static str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.db.get_cf(self.family(family)?, key).map_err(|e| failed("read", e))
    }

    /// Encodes and stores a record. If `sync` is set, waits until it is durable.
    pub(crate) fn put<T: Serialize>(&self, family: &'static str, key: &[u8], value: &T, sync: bool) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put_cf(self.family(family)?, key, encode(value)?);
        self.write(batch, sync)
    }

    /// Writes a batch atomically. If `sync` is set, waits until it is durable.
    pub(crate) fn write(&self, batch: WriteBatch, sync: bool) -> Result<()> {
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        let began = Instant::now();
        self.writes.lock().push(began);
        let written = self.db.write_opt(batch, &options);
        let mut writes = self.writes.lock();
        if let Some(own) = writes.iter().position(|at| *at == began) {
            writes.remove(own);
        }
        written.map_err(|e| failed("write", e))
    }

    /// Returns whether the disk has stopped answering, as a cloud's volume can.
    pub(crate) fn is_stuck(&self) -> bool {
        self.writes.lock().first().is_some_and(|began| began.elapsed() > STUCK_AFTER)
    }

    /// Writes and syncs a batch on a blocking thread, because an fsync can be slow.
    pub(crate) async fn write_durably(&self, batch: WriteBatch) -> Result<()> {
        let db = self.clone();
        tokio::task::spawn_blocking(move || db.write(batch, true))
            .await
            .map_err(|e| Error::new(Kind::Io, "a database write was aborted").caused_by(e))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_owner() {
        let dir = tempfile::tempdir().expect("dir");
        let (db, first) = Db::open(dir.path(), 1).expect("open");
        assert!(Db::open(dir.path(), 1).is_err_and(|e| e.is(Kind::Busy)));
        drop(db);
        assert!(Db::open(dir.path(), 2).is_err_and(|e| e.is(Kind::Invalid)));
        let (_db, again) = Db::open(dir.path(), 1).expect("reopen");
        assert_eq!(first, again);
    }
}
