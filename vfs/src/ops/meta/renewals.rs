//! Lists a NAS's directory again before its listing expires, while a job is using it.
//!
//! A shuffled epoch returns to each directory only now and then. Most of its reads would otherwise
//! find an expired listing, and wait for the server.
//!
//! Each lookup that a listing answers earns its directory the call that it has saved, so renewals
//! never add calls. They stop once the mount has no such lookups, so an idle mount sends nothing.

use super::listing_cache::ListingCache;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::ops::leases::freshness::Leasing;
use crate::read::source::DataSource;
use efc_client::peers::ListAhead as Wanted;
use efc_common::metrics::counter;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The credit is counted in entries. A listing costs at least this many, which is one lookup's work
/// for the server.
const CALL_ENTRIES: usize = 64;
/// A directory saves up for this many renewals.
const SAVED_MAX: usize = 4;
/// A job has ended after this long without a lookup.
const IDLE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(100);
const CONCURRENT_RENEWALS: usize = 32;
/// Each takes about 100 bytes.
const DIRS_MAX: usize = 1 << 17;

/// The directories that are in use, by their node ids.
#[derive(Default)]
struct Table {
    credits: HashMap<u64, usize>,
    /// Has each of them that is not being renewed.
    due: BTreeSet<(Instant, u64)>,
    last_use: Option<Instant>,
    is_running: bool,
}

/// Renews the listings of one source.
pub(super) struct Renewals {
    source: Arc<DataSource>,
    leasing: Arc<Leasing>,
    cache: Arc<ListingCache>,
    is_enabled: bool,
    table: Mutex<Table>,
    has_work: Arc<tokio::sync::Notify>,
}

fn cost(listing: &Listing) -> usize {
    listing.count().max(CALL_ENTRIES)
}

/// Returns when a listing of `dir` has a quarter of its time left.
fn due(dir: &Inode, listing: &Listing) -> Option<Instant> {
    let stamp = listing.stamp().of(&dir.current().attr);
    stamp.asked.checked_add(stamp.ttl() / 4 * 3)
}

impl Renewals {
    pub(super) fn start(
        source: Arc<DataSource>,
        leasing: Arc<Leasing>,
        cache: Arc<ListingCache>,
        may_prefetch: bool,
    ) -> Arc<Renewals> {
        // A bucket bills its listings, and a close-to-open mount asks at each `open` anyway.
        let is_nfs = !source.shared_listing() && !source.path_locators() && !source.is_index();
        let is_enabled = may_prefetch && is_nfs && !leasing.asks_at_open;
        let me = Arc::new(Renewals {
            source,
            leasing,
            cache,
            is_enabled,
            table: Mutex::default(),
            has_work: Arc::default(),
        });
        if is_enabled {
            me.leasing.tasks.spawn(keep_renewing(Arc::downgrade(&me), me.has_work.clone()));
        }
        me
    }

    /// Records that `listing` has answered a lookup in `dir`.
    pub(super) fn used(&self, dir: &Inode, listing: &Listing) {
        if !self.is_enabled {
            return;
        }
        let table = &mut *self.table.lock();
        table.last_use = Some(Instant::now());
        if !table.credits.contains_key(&dir.id) {
            let Some(at) = due(dir, listing).filter(|_| table.credits.len() < DIRS_MAX) else { return };
            table.due.insert((at, dir.id));
        }
        let credit = table.credits.entry(dir.id).or_default();
        *credit = (*credit + CALL_ENTRIES).min(SAVED_MAX * cost(listing));
        if !std::mem::replace(&mut table.is_running, true) {
            self.has_work.notify_one();
        }
    }

    /// Returns the directories that are due, or `None` after forgetting those of an ended job.
    fn take_due(&self) -> Option<Vec<u64>> {
        let table = &mut *self.table.lock();
        if table.last_use.is_none_or(|at| at.elapsed() > IDLE) {
            *table = Table::default();
            return None;
        }
        Some(table.due.extract_if(..(Instant::now(), 0), |_| true).map(|(_, id)| id).collect())
    }

    /// Lists the directory with this node id again if its credit allows, and returns when that is
    /// next due.
    async fn renew(&self, id: u64) -> Option<Instant> {
        let dir = self.leasing.namespace.get(id)?;
        let locator = dir.locator();
        let old = self.cache.get(&locator).filter(|cached| cached.owner == Some(id))?.listing;
        let at = due(&dir, &old)?;
        if at > Instant::now() {
            return Some(at);
        }
        {
            let mut table = self.table.lock();
            let is_in_use = table.last_use.is_some_and(|at| at.elapsed() <= IDLE);
            let credit = table.credits.get_mut(&id).filter(|_| is_in_use)?;
            *credit = credit.checked_sub(cost(&old))?;
        }
        let guards = self.leasing.guard_locator(&locator).await?;
        let wanted = Wanted::UpTo(u32::try_from(2 * cost(&old)).ok()?);
        let list = self.source.list_ahead(&locator, guards.freshness, Duration::ZERO, wanted);
        let (_, new) = self.source.users().housekeeper().run(list).await.pop()?;
        counter!("efc_fuse_listings_ahead_total", "outcome" => "renewed").increment(1);
        self.cache.insert(&locator, Some(id), new.clone());
        due(&dir, &new)
    }

    async fn renew_all(&self, ids: Vec<u64>) {
        let renew = |id| async move {
            let next = if self.source.peers().is_rate_limited() { None } else { self.renew(id).await };
            let mut table = self.table.lock();
            match next {
                Some(at) => drop(table.due.insert((at, id))),
                None => drop(table.credits.remove(&id)),
            }
        };
        stream::iter(ids).for_each_concurrent(CONCURRENT_RENEWALS, renew).await;
    }
}

async fn keep_renewing(renewals: Weak<Renewals>, has_work: Arc<tokio::sync::Notify>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(renewals) = renewals.upgrade() else { return };
        match renewals.take_due() {
            Some(ids) => renewals.renew_all(ids).await,
            None => {
                drop(renewals);
                has_work.notified().await;
            }
        }
    }
}
