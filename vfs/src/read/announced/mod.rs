//! Keeps a window of data ahead of a program that has announced its reads (decision 0053).
//!
//! The window consists of read-ahead parts, which ordinary reads fill. It therefore needs no room
//! in the workers' caches, and has the limits of any other read. A part is freed when it is used.

mod order;

use super::parts::{Claim, ReadAheadPart};
use super::{Reader, load_run};
use crate::inodes::Inode;
use crate::volumes::VolumeAccount;
use crate::{Downstream, Notification};
use efc_client::peers::FileRef;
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
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// The most unused items of one announcement.
const ITEMS_MAX: usize = 32_768;
/// The memory of one item. All of them together may take 1/N of the budget for reads.
const ITEM_BYTES: u64 = 512;
const ITEMS_BUDGET_SHARE: u64 = 8;
/// The concurrent loads of all announcements, and the least that each may have. They leave a
/// quarter of a worker's fetch slots to other reads.
const LOADS_MAX: usize = 192;
const LOADS_MIN: usize = 8;
/// A part takes at least this much of a window, so that tiny files do not fill it with thousands.
const CLAIM_BYTES_MIN: u64 = 32 << 10;
/// A used item is cleared away after this many others, when its reader has copied the data.
const USED_ITEMS: usize = 16;
/// The ranges whose pages wait to be dropped, and how many are dropped at a time. The kernel's queue
/// must stay free for invalidations.
const PAGE_DROPS_QUEUED: usize = 4096;
const PAGE_DROPS: usize = 8;
const PAGE_DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// A file that an announcement has named, and which its caller may read.
pub(crate) struct AnnouncedFile {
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

struct Progress {
    order: Order<ItemData>,
    /// The latest used items, each with the node that was read.
    used: VecDeque<(u64, order::Item<ItemData>)>,
    loads: usize,
    is_closed: bool,
    /// The files of which small ranges were announced, and their total size. Counting stops once
    /// they are too large for the cache.
    sampled: (HashSet<ContentId>, u64),
}

/// What was announced on one handle.
pub(crate) struct Announcement {
    /// The thread to which the fetches are attributed.
    thread: u32,
    /// Counts the parts that are loading or unused.
    window: ByteBudget,
    progress: Mutex<Progress>,
    /// The items that have memory reserved, here and in all announcements. They count until their
    /// lookups have ended, which can be after the close.
    items: (AtomicUsize, Arc<AtomicUsize>),
    /// Held while a list is being looked up, which keeps the lists in order.
    pub(crate) turn: Arc<tokio::sync::Mutex<Option<Reservation>>>,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.items.1.fetch_sub(self.items.0.load(Relaxed), Relaxed);
    }
}

/// The announcements on the directory handles of one source.
pub(crate) struct Announcements {
    reader: Arc<Reader>,
    all: RwLock<HashMap<u64, Arc<Announcement>>>,
    /// The length of `all`, which can be read while that is locked.
    count: AtomicUsize,
    items: Arc<AtomicUsize>,
    loads: AtomicUsize,
    page_drops: mpsc::Sender<Notification>,
}

impl Announcements {
    pub(crate) fn new(reader: Arc<Reader>, downstream: Arc<dyn Downstream>) -> Arc<Announcements> {
        let (page_drops, mut queued) = mpsc::channel(PAGE_DROPS_QUEUED);
        reader.tasks.spawn(async move {
            // Pages that stay are still valid.
            let send = |what| async { drop(downstream.notify(what, PAGE_DROP_TIMEOUT).await) };
            stream::poll_fn(|cx| queued.poll_recv(cx)).for_each_concurrent(PAGE_DROPS, send).await;
        });
        let (all, count, items, loads) = Default::default();
        Arc::new(Announcements { reader, all, count, items, loads, page_drops })
    }

    /// Returns the announcement of the handle `fh`, which `thread` starts if there is none.
    pub(crate) fn of(&self, fh: u64, thread: u32) -> Arc<Announcement> {
        let mut all = self.all.write();
        let announcement = all.entry(fh).or_insert_with(|| {
            self.count.fetch_add(1, Relaxed);
            let (used, loads, is_closed, sampled) = Default::default();
            let progress = Mutex::new(Progress { order: Order::new(), used, loads, is_closed, sampled });
            let (window, items, turn) = (ByteBudget::new(1 << 40), (0.into(), self.items.clone()), Arc::default());
            Arc::new(Announcement { thread, window, progress, items, turn })
        });
        announcement.clone()
    }

    /// Ends the announcement of the handle `fh`, if there is one, and frees its window.
    pub(crate) fn close(&self, fh: u64) {
        let Some(announcement) = self.all.write().remove(&fh) else { return };
        self.count.fetch_sub(1, Relaxed);
        let mut progress = announcement.progress.lock();
        progress.is_closed = true;
        self.reader.parts.forget_claimed(&announcement.window);
    }

    /// Reserves the memory for an announcement's items and `more`. The caller must have its turn.
    ///
    /// # Errors
    /// Returns [`Kind::ValueTooLarge`] if too many items would be unused.
    pub(crate) async fn make_room(&self, announcement: &Announcement, more: usize) -> Result<Reservation> {
        let shared = (self.reader.budget.total() / ITEMS_BUDGET_SHARE / ITEM_BYTES) as usize;
        let others = self.items.load(Relaxed) - announcement.items.0.load(Relaxed);
        let most = ITEMS_MAX.min(shared.saturating_sub(others));
        let items = {
            let order = &mut announcement.progress.lock().order;
            if order.len() + more > most {
                order.take_passed().iter_mut().for_each(|item| self.unload(&mut item.data));
            }
            order.len() + more
        };
        if items > most {
            return Err(Error::new(Kind::ValueTooLarge, "too many announced items are unread").with("most", most));
        }
        self.items.fetch_add(items, Relaxed);
        self.items.fetch_sub(announcement.items.0.swap(items, Relaxed), Relaxed);
        Ok(self.reader.parts.reserve(items as u64 * ITEM_BYTES).await)
    }

    /// Appends `range` of a file to an announcement.
    pub(crate) fn add(self: &Arc<Self>, to: &Arc<Announcement>, of: AnnouncedFile, range: Range<u64>) {
        let (source, FileRef { content, size, .. }) = (&self.reader.source, &of.file);
        let (id, mut progress) = ((*content, *size), to.progress.lock());
        // Workers fetch whole segments. The rest of one is wasted if it is evicted before its turn.
        let wanted = range.end.min(id.1).saturating_sub(range.start);
        let fetched = || pieces(std::slice::from_ref(&range), id.1).map(|piece| piece.end - piece.start).sum::<u64>();
        let is_sample = wanted < id.1.min(8 << 20) && fetched() > wanted + wanted / 16;
        let ((files, bytes), room) = (&mut progress.sampled, source.peers().cache_bytes() / 2);
        if is_sample && *bytes <= room && files.len() < ITEMS_MAX && files.insert(id.0) {
            *bytes += id.1;
        }
        let is_exact = is_sample && *bytes > room && !source.workers_only;
        progress.order.push(id, range, ItemData { of, is_exact, parts: Vec::new() });
        self.fill_window(to, &mut progress);
    }

    /// Records a read that is about to be served. If it was announced, its data is loading or
    /// loaded afterwards.
    pub(crate) fn read(self: &Arc<Self>, inode: &Inode, range: &Range<u64>) {
        if self.count.load(Relaxed) == 0 {
            return;
        }
        let content = inode.current().id(self.reader.source.id());
        for announcement in self.all.read().values() {
            let progress = &mut *announcement.progress.lock();
            let Some(position) = progress.order.read(content, range) else { continue };
            let mut is_miss = false;
            while let Some(load) = progress.order.take_load(position, range) {
                is_miss |= self.load(announcement, progress, position, load);
            }
            if is_miss && announcement.window.used() >= self.window_bytes() {
                progress.order.unload_passed(|item| self.unload(item));
            }
            progress.order.wish(position, is_miss);
            self.fill_window(announcement, progress);
        }
    }

    /// Records that an announced read has its data, which has made room in a window.
    pub(crate) fn served(self: &Arc<Self>, inode: &Inode, range: &Range<u64>) {
        let content = inode.current().id(self.reader.source.id());
        for announcement in self.all.read().values() {
            let progress = &mut *announcement.progress.lock();
            progress.used.extend(progress.order.served(content, range).map(|item| (inode.id, item)));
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

    /// Returns how large each window may be. Together they take half of the budget for reads.
    fn window_bytes(&self) -> u64 {
        let share = self.reader.budget.total() / 2 / self.count.load(Relaxed).max(1) as u64;
        self.reader.config.lock().readahead_bytes.min(share)
    }

    fn fill_window(self: &Arc<Self>, announcement: &Arc<Announcement>, progress: &mut Progress) {
        let (bytes, loads) = (self.window_bytes(), LOADS_MIN.max(LOADS_MAX / self.count.load(Relaxed).max(1)));
        while !progress.is_closed
            && (progress.loads < loads || self.loads.load(Relaxed) < LOADS_MAX)
            && announcement.window.used() < bytes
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
        progress: &mut Progress,
        position: u64,
        range: Range<u64>,
    ) -> bool {
        let Some(ItemData { of, is_exact, parts }) = progress.order.get(position).map(|item| &mut item.data) else {
            return false;
        };
        let claim = |len: u64| {
            let share = owner.window.try_reserve(len.max(CLAIM_BYTES_MIN))?;
            Some(Claim { window: owner.window.clone(), _share: share, volume: of.volume.clone(), is_exact: *is_exact })
        };
        let runs = self.reader.insert_parts(&of.file, range, claim);
        if runs.is_empty() {
            return false;
        }
        parts.retain(|part| part.strong_count() > 0);
        parts.extend(runs.iter().flat_map(|guard| &guard.run).map(Arc::downgrade));
        let load = |guard| load_run(self.reader.source.clone(), of.file.clone(), guard, owner.thread);
        let (loads, me, owner) = (join_all(runs.into_iter().map(load)), self.clone(), owner.clone());
        progress.loads += 1;
        self.loads.fetch_add(1, Relaxed);
        let _entered = self.reader.runtime.enter();
        self.reader.tasks.spawn(async move {
            let is_loaded = loads.await.into_iter().all(|is_loaded| is_loaded);
            let progress = &mut *owner.progress.lock();
            progress.loads -= 1;
            me.loads.fetch_sub(1, Relaxed);
            // Failures free the window, and would otherwise race through the whole list.
            if is_loaded {
                me.fill_window(&owner, progress);
            }
        });
        true
    }

    fn unload(&self, item: &mut ItemData) {
        item.parts.drain(..).filter_map(|part| part.upgrade()).for_each(|part| self.reader.parts.forget(&part));
    }

    /// Drops a used range of data that is too large to cache from the kernel's memory. The kernel
    /// would take it for the history of a stream, and enlarge the reads of its neighbours.
    fn drop_pages(&self, node: u64, range: Range<u64>) {
        let (offset, length) = (range.start as i64, (range.end - range.start) as i64);
        drop(self.page_drops.try_send(Notification::InvalidateInode { node, offset, length }));
    }
}
