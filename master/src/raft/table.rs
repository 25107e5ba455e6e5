//! A key-value table in the master's database that Raft does not replicate. The dashboard's
//! history lives here.

use super::db::{Db, LOCAL_FAMILY, failed};
use efc_common::Result;
use rocksdb::{IteratorMode, WriteBatch};
use std::path::Path;

/// A handle to the table. Writes survive a process crash but are not synced to disk. All methods
/// block.
#[derive(Clone)]
pub(crate) struct LocalTable(pub(super) Db);

impl LocalTable {
    /// Opens the table of a master that is not running.
    pub(crate) fn open(dir: &Path, node: u64) -> Result<LocalTable> {
        Ok(LocalTable(Db::open(dir, node)?.0))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.0.get_bytes(LOCAL_FAMILY, key)
    }

    /// Stores `value`, or deletes the key if `value` is `None`.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let mut batch = WriteBatch::default();
        let family = self.0.family(LOCAL_FAMILY)?;
        match value {
            Some(value) => batch.put_cf(family, key, value),
            None => batch.delete_cf(family, key),
        }
        self.0.write(batch, false)
    }

    /// Calls `each` with every value.
    pub(crate) fn scan(&self, mut each: impl FnMut(&[u8])) -> Result<()> {
        for entry in self.0.raw().iterator_cf(self.0.family(LOCAL_FAMILY)?, IteratorMode::Start) {
            each(&entry.map_err(|e| failed("read", e))?.1);
        }
        Ok(())
    }
}
