//! Reads a directory page by page, and starts again if the server refuses a cookie.
//!
//! Some servers do that whenever the directory has changed. Their order may then differ too, so a
//! listing that is in progress remembers which names it has returned.

use super::protocol::{DirCursor, Protocol, ReaddirEntry, ReaddirReply};
use super::status;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use efc_common::recent::Recent;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

/// The pauses between the attempts to list a directory whose entries are vanishing, in ms.
const RELIST_PAUSES_MS: [u64; 8] = [0, 1, 5, 10, 25, 50, 100, 250];
/// How often a listing starts again without finding a new name before it fails.
const RESTARTS_MAX: usize = 256;
/// At least this many listings in progress can start again.
const LISTINGS_KEPT: usize = 32;
const POSITION_BYTES: usize = 29;

/// For the hash of each name that a listing has returned, how many came before it.
type Ranks = HashMap<u64, u32>;

/// Where a listing goes on.
#[derive(Default)]
pub(super) struct Position {
    at_server: DirCursor,
    listing: u64,
    /// The number of names before this position.
    count: u32,
    has_restarted: bool,
}

impl Position {
    fn encode(&self) -> Bytes {
        let mut token = BytesMut::with_capacity(POSITION_BYTES);
        token.put_u64(self.at_server.cookie);
        token.put_slice(&self.at_server.verifier);
        token.put_u64(self.listing);
        token.put_u32(self.count);
        token.put_u8(self.has_restarted.into());
        token.freeze()
    }

    pub(super) fn decode(mut token: Bytes) -> Result<Position> {
        if token.len() != POSITION_BYTES {
            return Err(Error::new(Kind::Invalid, format!("invalid NFS directory cursor ({} bytes)", token.len())));
        }
        let at_server = DirCursor { cookie: token.get_u64(), verifier: token.get_u64().to_be_bytes() };
        Ok(Position { at_server, listing: token.get_u64(), count: token.get_u32(), has_restarted: token.get_u8() != 0 })
    }

    /// Moves past `entries`, and removes those that came before this position.
    fn pass(&mut self, ranks: &mut Ranks, entries: &mut Vec<ReaddirEntry>) {
        let before = self.count;
        entries.retain(|entry| {
            let hash = ranks.hasher().hash_one(&entry.name);
            let next = ranks.len() as u32;
            let rank = *ranks.entry(hash).or_insert(next);
            self.count = self.count.max(rank + 1);
            !self.has_restarted || rank >= before
        });
    }
}

/// The listings in progress.
pub(super) struct Listings(Mutex<Recent<u64, Arc<Mutex<Ranks>>>>);

impl Listings {
    pub(super) fn new() -> Listings {
        Listings(Mutex::new(Recent::new(LISTINGS_KEPT)))
    }

    /// Returns the entries after the cursor `from`, and the next cursor.
    pub(super) async fn page(
        &self,
        server: &dyn Protocol,
        dir: &[u8],
        from: Option<Bytes>,
    ) -> Result<(Vec<ReaddirEntry>, Option<Bytes>)> {
        let is_first = from.is_none();
        let new = || Ok(Position { listing: rand::random(), ..Position::default() });
        let mut at = from.map_or_else(new, Position::decode)?;
        let ranks = if is_first { Some(Arc::default()) } else { self.0.lock().get(&at.listing).cloned() };
        if at.has_restarted && ranks.is_none() {
            return Err(Error::new(Kind::Stale, "the directory has changed during a listing that was left for long"));
        }
        let mut restarts = 0..RESTARTS_MAX;
        loop {
            let ReaddirReply { mut entries, next } = match read_page(server, dir, at.at_server).await {
                Err(e) if status::is_bad_cookie(&e) && !is_first && ranks.is_some() && restarts.next().is_some() => {
                    at = Position { at_server: DirCursor::default(), has_restarted: true, ..at };
                    continue;
                }
                page => page?,
            };
            if let Some(ranks) = ranks.as_ref().filter(|_| next.is_some() || at.has_restarted) {
                at.pass(&mut ranks.lock(), &mut entries);
            }
            let Some(next) = next else {
                self.0.lock().remove(&at.listing);
                return Ok((entries, None));
            };
            at.at_server = next;
            if !entries.is_empty() || !at.has_restarted {
                if let Some(ranks) = ranks {
                    self.0.lock().insert(at.listing, ranks);
                }
                return Ok((entries, Some(at.encode())));
            }
        }
    }
}

/// If an entry is removed during the call, NFS-Ganesha fails all of it with STALE or NOENT. The
/// caller would take the directory for removed, so this asks again while the directory exists.
async fn read_page(server: &dyn Protocol, dir: &[u8], cursor: DirCursor) -> Result<ReaddirReply> {
    for pause_ms in RELIST_PAUSES_MS {
        match server.list(dir, cursor).await {
            Err(e) if status::is_noent_or_stale(&e) && server.getattr(dir).await?.attr.nlink > 0 => {}
            page => return page,
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
    server.list(dir, cursor).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_that_starts_again_in_another_order_returns_each_name_once() {
        let (mut at, mut ranks) = (Position::default(), Ranks::new());
        let mut pass = |at: &mut Position, names: &'static str| {
            let entry = |name: &'static str| ReaddirEntry { name: name.into(), handle: None, attributes: None };
            let mut entries = Vec::from_iter(names.split(' ').map(entry));
            at.pass(&mut ranks, &mut entries);
            *at = Position::decode(at.encode()).expect("a position");
            Vec::from_iter(entries.into_iter().map(|entry| entry.name))
        };
        assert_eq!(pass(&mut at, "a b"), ["a", "b"]);
        at.has_restarted = true;
        assert_eq!(pass(&mut at, "c b"), ["c"]);
        assert_eq!(pass(&mut at, "a c d"), ["d"]);
    }
}
