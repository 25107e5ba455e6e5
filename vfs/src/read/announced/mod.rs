//! Keeps a window of data ahead of a program that has announced its reads (decision 0053).
//!
//! The window consists of read-ahead parts, which ordinary reads fill. It therefore needs no room
//! in the workers' caches, and has the limits of any other read. A part is freed when it is used.
//!
//! Users get equal shares of the memory and the loads, and divide theirs among their handles. An
//! announcement keeps its share until its last lookup and load have ended, even after the close.

mod order;

use super::parts::{Claim, ReadAheadPart};
use super::{Reader, load_run};
use crate::inodes::Inode;
use crate::volumes::VolumeAccount;
use crate::{Downstream, Notification};
use efc_client::peers::FileRef;
use efc_common::fair::FairShare;
use efc_common::id::ContentId;
use efc_common::limit::{ByteBudget, Reservation};
use efc_common::read_list::{WHOLE, pieces};
use efc_common::{Error, Kind, Result};
use futures::future::join_all;
use futures::{StreamExt, stream};
use order::Order;
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The most unread items of one announcement, and the most announcements of one user.
const ITEMS_MAX: usize = 32_768;
const HANDLES_MAX: usize = 256;
/// The memory of one unread item. All of them together may take 1/N of the budget for reads.
const ITEM_BYTES: u64 = 512;
const ITEMS_BUDGET_SHARE: u64 = 8;
/// The concurrent loads of all announcements. They leave a quarter of a worker's fetch slots to
/// other reads.
const LOADS_MAX: usize = 192;
/// The most bytes that may be loading from a source with a rate limit.
const RATE_LIMITED_BYTES: u64 = 8 << 20;
/// An announcement without a read for this long gives back what it has beyond its share.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A part takes at least this much of a window, so that tiny files do not fill it with thousands.
const CLAIM_BYTES_MIN: u64 = 32 << 10;
/// A used item is cleared away after this many others, when its reader has copied the data.
const USED_ITEMS: usize = 16;
/// The ranges whose pages wait to be dropped, and how many are dropped at a time. The kernel's
/// queue must stay free for invalidations.
const PAGE_DROPS_QUEUED: usize = 4096;
const PAGE_DROPS: usize = 8;
const PAGE_DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// A file that an announcement has named, and which its caller may read.
pub(crate) struct AnnouncedFile {
    pub(crate) node: u64,
    pub(crate) file: FileRef,
    /// The volume whose limits apply to the file's reads.
    pub(crate) volume: Option<Arc<VolumeAccount>>,
}

struct ItemData {
    of: AnnouncedFile,
    /// Whether a miss should fetch only this range, and not the segments around it.
    is_exact: bool,
    parts: Vec<Weak<ReadAheadPart>>,
}

struct WindowState {
    order: Order<ItemData>,
    /// The latest used items, each with the node that was read.
    used: VecDeque<(u64, order::AnnouncedItem<ItemData>)>,
    loads: usize,
    is_closed: bool,
    last_read: Instant,
    /// The files of which small ranges were announced, and their total size.
    sampled: (HashSet<ContentId>, u64),
    /// Where the latest item ends.
    last_end: (ContentId, u64),
}

/// What the announcements of one user hold.
#[derive(Default)]
struct Account {
    handles: AtomicUsize,
    items: AtomicUsize,
}

/// A user who is alone can look up 192 paths at a time.
const LOOKUPS_MAX: u64 = 220;

/// What was announced on one handle.
pub(crate) struct Announcement {
    /// The thread to which the fetches are attributed.
    thread: u32,
    /// Counts the parts that are loading or unused.
    window: ByteBudget,
    progress: Mutex<WindowState>,
    account: Arc<Account>,
    /// The items that have memory reserved.
    items: AtomicUsize,
    /// Held while a list is being looked up, which keeps the lists in order.
    pub(crate) turn: Arc<tokio::sync::Mutex<Option<Reservation>>>,
}

impl Announcement {
    /// Returns whether its handle has been released.
    pub(crate) fn is_closed(&self) -> bool {
        self.progress.lock().is_closed
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.account.items.fetch_sub(self.items.load(Relaxed), Relaxed);
        self.account.handles.fetch_sub(1, Relaxed);
    }
}

/// The announcements on the directory handles of one source.
pub(crate) struct Announcements {
    reader: Arc<Reader>,
    all: RwLock<HashMap<u64, Arc<Announcement>>>,
    /// Whether `all` has any, which every read asks.
    has_any: AtomicBool,
    accounts: Mutex<HashMap<u32, Weak<Account>>>,
    /// The paths that are being looked up, by user. They leave connections for other requests.
    pub(crate) lookups: FairShare,
    /// Counts the parts of all windows.
    windows: ByteBudget,
    loads: AtomicUsize,
    loading_bytes: AtomicU64,
    page_drops: mpsc::Sender<Notification>,
}

impl Announcements {
    pub(crate) fn new(reader: Arc<Reader>, downstream: Arc<dyn Downstream>) -> Arc<Announcements> {
        let (page_drops, mut queued) = mpsc::channel(PAGE_DROPS_QUEUED);
        reader.tasks.spawn(async move {
            // Ignore failures. The pages are not stale, so dropping them is only an optimization.
            let send = |what| async { drop(downstream.notify(what, PAGE_DROP_TIMEOUT).await) };
            stream::poll_fn(|cx| queued.poll_recv(cx)).for_each_concurrent(PAGE_DROPS, send).await;
        });
        let windows = counter();
        Arc::new(Announcements {
            reader,
            all: RwLock::default(),
            has_any: AtomicBool::new(false),
            accounts: Mutex::default(),
            lookups: FairShare::new(LOOKUPS_MAX),
            windows,
            loads: AtomicUsize::new(0),
            loading_bytes: AtomicU64::new(0),
            page_drops,
        })
    }

    /// Returns the announcement of the handle `fh`. If there is none, `thread` starts it for the
    /// user `uid`.
    ///
    /// # Errors
    /// Returns [`Kind::ValueTooLarge`] if that user has too many.
    pub(crate) fn of(&self, fh: u64, thread: u32, uid: u32) -> Result<Arc<Announcement>> {
        let mut all = self.all.write();
        if let Some(known) = all.get(&fh) {
            return Ok(known.clone());
        }
        let mut accounts = self.accounts.lock();
        let account = accounts.get(&uid).and_then(Weak::upgrade).unwrap_or_default();
        if account.handles.load(Relaxed) >= HANDLES_MAX {
            return Err(Error::new(Kind::ValueTooLarge, "the user has too many announcements"));
        }
        accounts.insert(uid, Arc::downgrade(&account));
        account.handles.fetch_add(1, Relaxed);
        let last_read = Instant::now();
        let progress = Mutex::new(WindowState {
            order: Order::new(),
            used: VecDeque::new(),
            loads: 0,
            is_closed: false,
            last_read,
            sampled: Default::default(),
            last_end: Default::default(),
        });
        let new = Announcement { thread, window: counter(), progress, account, items: 0.into(), turn: Arc::default() };
        self.has_any.store(true, Relaxed);
        Ok(all.entry(fh).or_insert(Arc::new(new)).clone())
    }

    /// Ends the announcement of the handle `fh`, if there is one, and frees its window.
    pub(crate) fn close(&self, fh: u64) {
        let mut all = self.all.write();
        let Some(announcement) = all.remove(&fh) else { return };
        self.has_any.store(!all.is_empty(), Relaxed);
        drop(all);
        announcement.progress.lock().is_closed = true;
        self.reader.parts.forget_claimed(&announcement.window);
    }

    /// Reserves the memory for an announcement's items and `more`. The caller must have its turn.
    /// A user may take half of what the others leave.
    ///
    /// # Errors
    /// Returns [`Kind::ValueTooLarge`] if too many items would be unread.
    pub(crate) async fn make_room(&self, announcement: &Announcement, more: usize) -> Result<Reservation> {
        let items = {
            let order = &mut announcement.progress.lock().order;
            let account = &announcement.account;
            let accounts = self.accounts.lock();
            let others = accounts.values().filter_map(Weak::upgrade).filter(|other| !Arc::ptr_eq(other, account));
            let all = (self.reader.budget.total() / ITEMS_BUDGET_SHARE / ITEM_BYTES) as usize;
            let of_user = all.saturating_sub(others.map(|other| other.items.load(Relaxed)).sum()) / 2;
            let siblings = account.items.load(Relaxed) - announcement.items.load(Relaxed);
            let most = ITEMS_MAX.min(of_user.saturating_sub(siblings));
            let items = order.unpassed() + more;
            if items > most {
                return Err(Error::new(Kind::ValueTooLarge, "too many announced items are unread").with("most", most));
            }
            // Free the items that the readers have skipped, but keep the latest for a slow reader.
            for item in &mut order.take_passed(items) {
                self.unload(&mut item.data);
            }
            account.items.fetch_add(items, Relaxed);
            account.items.fetch_sub(announcement.items.swap(items, Relaxed), Relaxed);
            items
        };
        Ok(self.reader.parts.reserve(items as u64 * ITEM_BYTES).await)
    }

    /// Appends `range` of a file to an announcement. A path that has led to no file counts too, so
    /// that no error tells the caller which ones exist.
    pub(crate) fn add(self: &Arc<Self>, to: &Arc<Announcement>, of: Option<AnnouncedFile>, range: Range<u64>) {
        let progress = &mut *to.progress.lock();
        let Some(of) = of else { return progress.order.skip() };
        let is_exact = !self.reader.source.workers_only && self.is_wasteful(progress, &of, &range);
        progress.order.push(of.file.content, of.file.size, range, ItemData { of, is_exact, parts: Vec::new() });
        self.fill_window(to, progress);
    }

    /// Returns whether a miss should fetch only `range`, and not the whole segments around it. If
    /// the sampled files exceed the cache, the rest of a segment would be evicted before it is
    /// read.
    fn is_wasteful(&self, progress: &mut WindowState, of: &AnnouncedFile, range: &Range<u64>) -> bool {
        let FileRef { content, size, .. } = of.file;
        let is_in_order = std::mem::replace(&mut progress.last_end, (content, range.end)) == (content, range.start);
        let wanted = range.end.min(size).saturating_sub(range.start);
        let fetched = || pieces(std::slice::from_ref(range), size).map(|piece| piece.end - piece.start).sum::<u64>();
        if is_in_order || wanted >= size.min(8 << 20) || fetched() <= wanted + wanted / 16 {
            return false;
        }
        let (files, bytes) = &mut progress.sampled;
        let is_new = files.len() < ITEMS_MAX && files.insert(content);
        *bytes += if is_new { size } else { 0 };
        let is_too_large = *bytes > self.reader.source.peers().cache_bytes() / 8 * 7;
        if is_too_large && is_new {
            self.drop_pages(of.node, 0..size);
        }
        is_too_large
    }

    /// Records a read that is about to be served. If it was announced, its data is loading or
    /// loaded afterwards.
    pub(crate) fn read(self: &Arc<Self>, inode: &Inode, range: &Range<u64>) {
        if !self.has_any.load(Relaxed) {
            return;
        }
        let content = inode.current().id(self.reader.source.id());
        let all = self.all.read();
        let mut is_starved = false;
        for announcement in all.values() {
            let progress = &mut *announcement.progress.lock();
            let Some(position) = progress.order.read(content, range) else { continue };
            let mut is_miss = false;
            while let Some(load) = progress.order.take_load(position, range) {
                is_miss |= self.load(announcement, progress, position, load);
            }
            if is_miss && !self.has_room(announcement) {
                progress.order.unload_passed(|item| self.unload(item));
                is_starved |= self.are_windows_full();
            }
            progress.last_read = Instant::now();
            progress.order.request_loads(position, is_miss);
            self.fill_window(announcement, progress);
        }
        if !is_starved {
            return;
        }
        for other in all.values() {
            let progress = &mut *other.progress.lock();
            let share = self.window_bytes(other);
            while progress.last_read.elapsed() >= IDLE_AFTER
                && progress.loads == 0
                && other.window.used() > share
                && progress.order.unload_last(|item| self.unload(item))
            {}
        }
    }

    /// Records that an announced read has its data, which has made room in a window.
    pub(crate) fn served(self: &Arc<Self>, inode: &Inode, range: &Range<u64>) {
        let content = inode.current().id(self.reader.source.id());
        for announcement in self.all.read().values() {
            let progress = &mut *announcement.progress.lock();
            let Some(item) = progress.order.served(content, range) else { continue };
            progress.used.push_back((inode.id, item));
            let old = progress.used.len().saturating_sub(USED_ITEMS);
            for (node, mut item) in progress.used.drain(..old) {
                self.unload(&mut item.data);
                if item.data.is_exact {
                    self.drop_pages(node, item.range.start..item.read_end);
                }
            }
            self.fill_window(announcement, progress);
        }
    }

    /// Returns N, where an announcement has a right to 1/N of what all of them share.
    fn sharers(&self, announcement: &Announcement) -> usize {
        let mut accounts = self.accounts.lock();
        accounts.retain(|_, account| account.strong_count() > 0);
        (accounts.len() * announcement.account.handles.load(Relaxed)).max(1)
    }

    fn window_bytes(&self, announcement: &Announcement) -> u64 {
        let share = self.reader.budget.total() / 2 / self.sharers(announcement) as u64;
        self.reader.config.lock().readahead_bytes.min(share)
    }

    /// Returns whether the windows have taken their half of the budget for reads.
    fn are_windows_full(&self) -> bool {
        self.windows.used() >= self.reader.budget.total() / 2
    }

    fn has_room(&self, announcement: &Announcement) -> bool {
        announcement.window.used() < self.window_bytes(announcement) && !self.are_windows_full()
    }

    fn fill_window(self: &Arc<Self>, announcement: &Arc<Announcement>, progress: &mut WindowState) {
        let own_loads = LOADS_MAX.div_ceil(self.sharers(announcement));
        let rates = self.reader.source.peers().rates();
        let loading_max = rates.ahead_bytes().clamp(1, RATE_LIMITED_BYTES);
        let loads_max = if rates.requests == 0 { usize::MAX } else { rates.requests.div_ceil(4) as usize };
        while !progress.is_closed
            && (progress.loads < own_loads || self.loads.load(Relaxed) < LOADS_MAX)
            && !(rates.is_limited() && self.loading_bytes.load(Relaxed) >= loading_max)
            && self.loads.load(Relaxed) < loads_max
            && self.has_room(announcement)
            && let Some(position) = progress.order.most_wanted()
        {
            let of_volume = progress.order.get(position).and_then(|item| item.data.of.volume.as_ref()?.readahead());
            let has_room = of_volume.is_none_or(|bytes| announcement.window.used() < bytes);
            let Some(range) = has_room.then(|| progress.order.take_load(position, &WHOLE)).flatten() else { return };
            if !self.load(announcement, progress, position, range) {
                return;
            }
        }
    }

    /// Starts to load `range` of an item. Returns false if the data is there already, or if the
    /// budget has no room for it.
    fn load(
        self: &Arc<Self>,
        owner: &Arc<Announcement>,
        progress: &mut WindowState,
        position: u64,
        range: Range<u64>,
    ) -> bool {
        let Some(ItemData { of, is_exact, parts }) = progress.order.get(position).map(|item| &mut item.data) else {
            return false;
        };
        let claim = |len: u64| {
            let take = |counter: &ByteBudget| counter.try_reserve(len.max(CLAIM_BYTES_MIN));
            let window = owner.window.clone();
            let _shares = [take(&owner.window)?, take(&self.windows)?];
            Some(Claim { window, _shares, volume: of.volume.clone(), is_exact: *is_exact })
        };
        let bytes = range.end - range.start;
        let runs = self.reader.insert_parts(&of.file, range, claim);
        if runs.is_empty() {
            return false;
        }
        parts.retain(|part| part.strong_count() > 0);
        parts.extend(runs.iter().flat_map(|guard| &guard.run).map(Arc::downgrade));
        let load = |guard| load_run(self.reader.source.clone(), of.file.clone(), guard, owner.thread);
        let loads = join_all(runs.into_iter().map(load));
        let me = self.clone();
        let owner = owner.clone();
        progress.loads += 1;
        self.loads.fetch_add(1, Relaxed);
        self.loading_bytes.fetch_add(bytes, Relaxed);
        let _entered = self.reader.runtime.enter();
        self.reader.tasks.spawn(async move {
            let is_loaded = loads.await.into_iter().all(|is_loaded| is_loaded);
            // The load keeps its place until the rate limits allow what it has fetched.
            me.reader.source.await_debts().await;
            let progress = &mut *owner.progress.lock();
            progress.loads -= 1;
            me.loads.fetch_sub(1, Relaxed);
            me.loading_bytes.fetch_sub(bytes, Relaxed);
            // A failed load frees its place in the window. Refilling it would start the next load
            // at once, so an outage would use up the whole list.
            if is_loaded {
                me.fill_window(&owner, progress);
            }
        });
        true
    }

    fn unload(&self, item: &mut ItemData) {
        for part in item.parts.drain(..).filter_map(|part| part.upgrade()) {
            self.reader.parts.forget(&part);
        }
    }

    /// Drops a range from the kernel's page cache, for a dataset that is too large to cache.
    ///
    /// When the kernel finds cached pages just before a read, it assumes a sequential reader and
    /// reads ahead. In a shuffled epoch, that would fetch data which nobody has asked for.
    fn drop_pages(&self, node: u64, range: Range<u64>) {
        let offset = range.start as i64;
        let length = (range.end - range.start) as i64;
        drop(self.page_drops.try_send(Notification::InvalidateInode { node, offset, length }));
    }
}

/// Returns a budget that only counts.
fn counter() -> ByteBudget {
    ByteBudget::new(1 << 40)
}
