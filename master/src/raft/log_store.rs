//! Stores the Raft log and vote in RocksDB. openraft's `RaftLogStorage` documents the requirements.
//!
//! Votes, appends and truncations are synced before they are reported as done. The commit index and
//! purges are not synced. If a crash loses them, Raft only repeats some work.

use super::db::Db;
use super::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::state::{decode, encode};
use efc_common::{Error, Kind};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use rocksdb::{Direction, IteratorMode, WriteBatch};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

/// The maximum total size of the entries in one replication message.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// This master's log and vote. Clones share the database, and openraft serialises the writes.
#[derive(Clone)]
pub(crate) struct LogStore {
    db: Db,
}

fn index_of(key: &[u8]) -> efc_common::Result<u64> {
    let bytes = key.try_into().map_err(|_| Error::new(Kind::Corrupt, "a log key is not 8 bytes long"))?;
    Ok(u64::from_be_bytes(bytes))
}

impl LogStore {
    /// Creates a store for the log in `db`.
    pub(crate) fn new(db: Db) -> Self {
        LogStore { db }
    }

    /// Reads the entries `from..until`, up to a total of `bytes_max`. The first entry is returned
    /// even if it is larger.
    fn entries(&self, from: u64, until: u64, bytes_max: usize) -> efc_common::Result<Vec<LogEntry>> {
        let start = from.to_be_bytes();
        let mut out = Vec::new();
        let mut bytes = 0;
        let mode = IteratorMode::From(&start, Direction::Forward);
        for item in self.db.raw().iterator_cf(self.db.family("log")?, mode) {
            let (key, value) = item.map_err(|e| Error::new(Kind::Io, "cannot read the log").caused_by(e))?;
            if index_of(&key)? >= until || (bytes > 0 && bytes + value.len() > bytes_max) {
                break;
            }
            bytes += value.len();
            out.push(decode(&value)?);
        }
        Ok(out)
    }

    fn state(&self) -> efc_common::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.db.get::<LogId>("meta", b"purged")?;
        let last = match self.db.raw().iterator_cf(self.db.family("log")?, IteratorMode::End).next() {
            None => None,
            Some(Err(e)) => return Err(Error::new(Kind::Io, "cannot read the log").caused_by(e)),
            Some(Ok((_, value))) => Some(decode::<LogEntry>(&value)?.log_id),
        };
        Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
    }

    fn append_batch(&self, entries: impl IntoIterator<Item = LogEntry>) -> efc_common::Result<WriteBatch> {
        let family = self.db.family("log")?;
        let mut batch = WriteBatch::default();
        for e in entries {
            batch.put_cf(family, e.log_id.index.to_be_bytes(), encode(&e)?);
        }
        Ok(batch)
    }

    fn truncate_batch(&self, from: u64) -> efc_common::Result<WriteBatch> {
        let mut batch = WriteBatch::default();
        // The end is exclusive, which is fine because no log reaches index `u64::MAX`.
        batch.delete_range_cf(self.db.family("log")?, from.to_be_bytes(), u64::MAX.to_be_bytes());
        Ok(batch)
    }

    fn purge_batch(&self, upto: LogId) -> efc_common::Result<WriteBatch> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(self.db.family("log")?, 0u64.to_be_bytes(), (upto.index + 1).to_be_bytes());
        batch.put_cf(self.db.family("meta")?, b"purged", encode(&upto)?);
        Ok(batch)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let from = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i + 1,
            Bound::Unbounded => 0,
        };
        let until = match range.end_bound() {
            Bound::Included(i) => i + 1,
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from, until, usize::MAX).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.db.get("meta", b"vote").map_err(io::Error::other)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.entries(start, end, MESSAGE_BYTES_MAX).map_err(io::Error::other)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.state().map_err(io::Error::other)
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let write = async {
            let mut batch = WriteBatch::default();
            batch.put_cf(self.db.family("meta")?, b"vote", encode(vote)?);
            self.db.write_durably(batch).await
        };
        write.await.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.db.put("meta", b"committed", &committed, false).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.db.get::<Option<LogId>>("meta", b"committed").map_err(io::Error::other)?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let batch = self.append_batch(entries).map_err(io::Error::other)?;
        self.db.write_durably(batch).await.map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let from = last_kept.map_or(0, |log_id| log_id.index + 1);
        let batch = self.truncate_batch(from).map_err(io::Error::other)?;
        self.db.write_durably(batch).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let batch = self.purge_batch(log_id).map_err(io::Error::other)?;
        self.db.write(batch, false).map_err(io::Error::other)
    }
}
