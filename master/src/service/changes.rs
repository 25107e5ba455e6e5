//! Passes the paths that mounts have changed on to tenants, and those of tenants to all readers.
//!
//! A lease would let a tenant delay a writer, so a tenant polls for these news instead. They are
//! best effort: one that falls behind, or that meets a new leader, misses some and has its TTL.

use super::MasterService;
use bytes::Bytes;
use efc_common::access::{Access, path_below};
use efc_common::hint::{CHANGES_POLL, HINT_KEYS_MAX};
use efc_common::id::SourceId;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{ChangedPaths, WatchChangesReply, WatchChangesRequest};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// The memory of the log, in bytes.
const LOG_BYTES_MAX: usize = 16 << 20;
const PATH_BYTES_MAX: usize = 4096;
/// How long a poll lets news gather. A busy writer must not wake every tenant for each call.
const GATHER_TIME: Duration = Duration::from_millis(50);

type Change = (SourceId, Box<[u8]>);

fn bytes_of((_, path): &Change) -> usize {
    size_of::<Change>() + path.len()
}

/// The latest changes, numbered in the order of their arrival.
pub(super) struct ChangeLog {
    changes: VecDeque<Change>,
    /// The number of the oldest change. It starts at random, so that another leader's is none here.
    first: u64,
    bytes: usize,
}

impl ChangeLog {
    pub(super) fn shared() -> watch::Sender<ChangeLog> {
        watch::Sender::new(ChangeLog { changes: VecDeque::new(), first: rand::random_range(1..1 << 62), bytes: 0 })
    }

    fn push(&mut self, change: Change) {
        self.bytes += bytes_of(&change);
        self.changes.push_back(change);
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= bytes_of(&oldest);
            self.first += 1;
        }
    }

    /// Returns the changes from number `after` on that concern the directory `top`.
    fn below(&self, origin: SourceId, top: &[u8], after: u64) -> WatchChangesReply {
        let end = self.first + self.changes.len() as u64;
        let mut reply = WatchChangesReply { paths: Vec::new(), next: end };
        if !(self.first..end).contains(&after) {
            return reply;
        }
        reply.next = after;
        for (store, path) in self.changes.range((after - self.first) as usize..) {
            if reply.paths.len() == HINT_KEYS_MAX {
                break;
            }
            reply.next += 1;
            if *store == origin {
                reply.paths.extend(path_below(top, path).map(Bytes::copy_from_slice));
            }
        }
        reply
    }
}

fn origin_of(bytes: &[u8]) -> Result<SourceId> {
    bytes.try_into().map(SourceId).map_err(|_| Error::new(Kind::Invalid, "the id of the origin is malformed"))
}

fn refusal() -> Error {
    Error::new(Kind::PermissionDenied, "the path is not in a dataset that this tenant may use in that way")
}

impl MasterService {
    /// Records changes. `access` is only set for tenants.
    pub(super) fn record_changes(&self, news: ChangedPaths, access: Option<Access>) -> Result<()> {
        let origin = origin_of(&news.origin)?;
        if access.as_ref().is_some_and(|access| !news.paths.iter().all(|path| access.contains(origin, path, true))) {
            return Err(refusal());
        }
        if news.paths.len() > HINT_KEYS_MAX || news.paths.iter().any(|path| path.len() > PATH_BYTES_MAX) {
            let text = format!("a report has at most {HINT_KEYS_MAX} paths of {PATH_BYTES_MAX} bytes");
            return Err(Error::new(Kind::Invalid, text));
        }
        self.node.require_leader()?;
        let record = |log: &mut ChangeLog| news.paths.iter().for_each(|path| log.push((origin, path[..].into())));
        self.changes.send_modify(record);
        if access.is_some() {
            self.tenants_changes.send_modify(record);
        }
        Ok(())
    }

    /// Waits for changes, or for the end of the poll.
    pub(super) async fn await_changes(
        &self,
        asked: WatchChangesRequest,
        access: Option<Access>,
    ) -> Result<WatchChangesReply> {
        let origin = origin_of(&asked.origin)?;
        if access.as_ref().is_some_and(|access| !access.contains(origin, &asked.top, false)) {
            return Err(refusal());
        }
        self.node.require_leader()?;
        let end = Instant::now() + CHANGES_POLL;
        let mut log = if access.is_some() { &self.changes } else { &self.tenants_changes }.subscribe();
        let mut after = asked.after;
        loop {
            let reply = log.borrow_and_update().below(origin, &asked.top, after);
            if !reply.paths.is_empty() || asked.after == 0 || Instant::now() >= end {
                return Ok(reply);
            }
            after = reply.next;
            if timeout_at(end, log.changed()).await.is_ok() {
                sleep(GATHER_TIME).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_learns_only_of_its_own_directory() {
        let ours = SourceId([1; 16]);
        let shared = ChangeLog::shared();
        let start = shared.borrow().below(ours, b"team", 0).next;
        shared.send_modify(|log| {
            for (store, path) in [(1, "team/a"), (1, "teams/b"), (2, "team/c"), (1, "team"), (1, "other/d")] {
                log.push((SourceId([store; 16]), path.as_bytes().into()));
            }
        });
        let reply = shared.borrow().below(ours, b"team", start);
        assert_eq!(reply, WatchChangesReply { paths: vec!["a".into(), "".into()], next: start + 5 });
        assert!(shared.borrow().below(ours, b"team", reply.next).paths.is_empty());
    }
}
