//! Tracks how far the readers of one announcement have come, and decides what to load next. This
//! module does no I/O.
//!
//! The processes of a DataLoader share one list, and each reads its own batches, so there is no
//! single read position. Each read therefore requests the first item after it that is not loading
//! yet. A read that missed requests more, so that its process catches up. Any room left in the
//! window goes to the earliest items that the readers have not passed.

use efc_common::block::BLOCK_BYTES;
use efc_common::id::ContentId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// The kernel reads whole pages.
const PAGE_BYTES: u64 = 4096;
/// An item counts as *passed* if this many of the latest reads were all later in the list.
const RECENT_READS: usize = 256;
/// The loads that a read asks for if its data was not even loading. Any other asks for one.
const WISHES_OF_A_MISS: usize = 16;
const WISHES_MAX: usize = 256;

/// An announced range of a file, with the caller's data.
pub(super) struct AnnouncedItem<T> {
    content: ContentId,
    /// The announced range, widened to pages.
    pub(super) range: Range<u64>,
    /// Where its reads have ended. The kernel can make them go beyond the range.
    pub(super) read_end: u64,
    /// The first byte that is not loading yet.
    next: u64,
    /// The bytes that must still be read before the item counts as used.
    unread: u64,
    pub(super) data: T,
}

/// The items that are announced and not yet used, by their positions.
pub(super) struct Order<T> {
    items: BTreeMap<u64, AnnouncedItem<T>>,
    by_start: BTreeMap<(ContentId, u64), u64>,
    /// The items that have bytes left to load, and those that have begun loading.
    waiting: BTreeSet<u64>,
    started: BTreeSet<u64>,
    count: u64,
    /// The positions after which readers have asked for a load.
    wishes: VecDeque<u64>,
    /// The positions of the latest reads, newest first.
    recent: VecDeque<u64>,
}

impl<T> Order<T> {
    pub(super) fn new() -> Order<T> {
        Order {
            items: BTreeMap::new(),
            by_start: BTreeMap::new(),
            waiting: BTreeSet::new(),
            started: BTreeSet::new(),
            count: 0,
            wishes: VecDeque::new(),
            recent: vec![0; RECENT_READS].into(),
        }
    }

    pub(super) fn get(&mut self, position: u64) -> Option<&mut AnnouncedItem<T>> {
        self.items.get_mut(&position)
    }

    /// Returns how many items follow the readers, whether or not they have anything to load.
    pub(super) fn unpassed(&self) -> usize {
        (self.count - self.passed(RECENT_READS)) as usize
    }

    /// Appends an item that has nothing to load.
    pub(super) fn skip(&mut self) {
        self.count += 1;
    }

    /// Appends `range` of a file of `size` bytes. If an unused item starts in the same page, this
    /// only extends that one. The page cache will serve whatever is read twice.
    pub(super) fn push(&mut self, content: ContentId, size: u64, range: Range<u64>, data: T) {
        let wide = range.start / PAGE_BYTES * PAGE_BYTES..range.end.next_multiple_of(PAGE_BYTES).min(size);
        if range.start >= range.end.min(size) {
            return self.skip();
        }
        if let Some(&position) = self.by_start.get(&(content, wide.start)) {
            if let Some(item) = self.items.get_mut(&position).filter(|item| item.range.end < wide.end) {
                item.unread += wide.end - std::mem::replace(&mut item.range.end, wide.end);
                self.waiting.insert(position);
            }
            return self.skip();
        }
        // The first and last page may be shared with a neighbouring range. If the kernel has cached
        // them, it sends no READ for them, so the item must not wait for one.
        let shared = u64::from(wide.start < range.start) + u64::from(range.end < wide.end);
        let unread = (wide.end - wide.start).saturating_sub(shared * PAGE_BYTES);
        self.by_start.insert((content, wide.start), self.count);
        self.waiting.insert(self.count);
        self.items.insert(
            self.count,
            AnnouncedItem { content, next: wide.start, read_end: wide.end, range: wide, unread, data },
        );
        self.count += 1;
    }

    fn position_of(&self, content: ContentId, offset: u64) -> Option<u64> {
        let (_, position) = self.by_start.range((content, 0)..=(content, offset)).next_back()?;
        (offset < self.items.get(position)?.range.end).then_some(*position)
    }

    /// Records that a read begins, and returns the position of the item in which it starts.
    pub(super) fn read(&mut self, content: ContentId, read: &Range<u64>) -> Option<u64> {
        let position = self.position_of(content, read.start)?;
        self.recent.pop_back();
        self.recent.push_front(position);
        Some(position)
    }

    /// Records that a read has its data. Removes and returns its item if that is used up.
    pub(super) fn served(&mut self, content: ContentId, read: &Range<u64>) -> Option<AnnouncedItem<T>> {
        let position = self.position_of(content, read.start)?;
        let item = self.items.get_mut(&position)?;
        item.unread = item.unread.saturating_sub(read.end.min(item.range.end) - read.start);
        item.read_end = item.read_end.max(read.end);
        (item.unread == 0).then(|| self.remove(position))?
    }

    /// Asks for loads at or after `position`, where a read has found its data loading or not.
    pub(super) fn request_loads(&mut self, position: u64, is_miss: bool) {
        if is_miss {
            for _ in 0..WISHES_OF_A_MISS {
                self.wishes.push_front(position);
            }
        } else {
            self.wishes.push_back(position);
        }
        self.wishes.truncate(WISHES_MAX);
    }

    /// Returns the item that most needs a load.
    pub(super) fn most_wanted(&mut self) -> Option<u64> {
        while let Some(wish) = self.wishes.pop_front() {
            if let Some(position) = self.waiting.range(wish..).next() {
                return Some(*position);
            }
        }
        self.waiting.range(self.passed(RECENT_READS)..).next().copied()
    }

    /// Takes the next load of an item, which lies within one block. It skips the blocks before
    /// `needed`, and returns `None` if all of that range is loading already.
    pub(super) fn take_load(&mut self, position: u64, needed: &Range<u64>) -> Option<Range<u64>> {
        let item = self.items.get_mut(&position)?;
        let block = u64::from(BLOCK_BYTES);
        let start =
            Some(item.next.max(needed.start / block * block)).filter(|at| *at < needed.end.min(item.range.end))?;
        item.next = item.range.end.min((start / block + 1) * block);
        if item.next == item.range.end {
            self.waiting.remove(&position);
        }
        self.started.insert(position);
        Some(start..item.next)
    }

    fn remove(&mut self, position: u64) -> Option<AnnouncedItem<T>> {
        let item = self.items.remove(&position)?;
        self.by_start.remove(&(item.content, item.range.start));
        self.waiting.remove(&position);
        self.started.remove(&position);
        Some(item)
    }

    /// Returns the first position that none of the latest `reads` has passed.
    fn passed(&self, reads: usize) -> u64 {
        self.recent.iter().take(reads).min().copied().unwrap_or(0)
    }

    /// Calls `unload` on the loaded items that the readers have passed. The page cache has probably
    /// served them. They stay announced, because a reader may only have been slow.
    pub(super) fn unload_passed(&mut self, mut unload: impl FnMut(&mut T)) {
        // Skipped items must not fill a small window.
        let ahead = self.started.split_off(&self.passed((self.started.len() / 8).max(8)));
        for position in std::mem::replace(&mut self.started, ahead) {
            self.unload(position, &mut unload);
        }
        // Advance the recorded positions past the unloaded items. Otherwise `most_wanted` would
        // load them again at once.
        let first = self.started.first().copied().unwrap_or(0).min(self.passed(8));
        for position in &mut self.recent {
            *position = first.max(*position);
        }
    }

    /// Calls `unload` on the last item that is loaded, and returns false if there is none.
    pub(super) fn unload_last(&mut self, unload: impl FnOnce(&mut T)) -> bool {
        self.started.pop_last().map(|position| self.unload(position, unload)).is_some()
    }

    fn unload(&mut self, position: u64, unload: impl FnOnce(&mut T)) {
        if let Some(item) = self.items.get_mut(&position) {
            item.next = item.range.start;
            self.waiting.insert(position);
            unload(&mut item.data);
        }
    }

    /// Removes and returns the items that the readers have passed by more than `margin` positions.
    pub(super) fn take_passed(&mut self, margin: usize) -> Vec<AnnouncedItem<T>> {
        let end = self.passed(RECENT_READS).saturating_sub(margin as u64);
        let passed = Vec::from_iter(self.items.range(..end).map(|(position, _)| *position));
        passed.into_iter().filter_map(|position| self.remove(position)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::read_list::WHOLE;
    use std::collections::HashSet;

    const FILES: u64 = 8192;
    const WINDOW: usize = 400;

    fn id(n: u64) -> ContentId {
        ContentId::of(&[&n.to_le_bytes()])
    }

    /// Lets eight readers take turns on batches. Returns the misses and the loads.
    fn run(batch: u64, is_read: impl Fn(u64) -> bool) -> (u64, u64) {
        let mut order = Order::new();
        let mut loaded = HashSet::new();
        let mut misses = 0;
        let mut loads = 0;
        (0..FILES).for_each(|n| order.push(id(n), 100, WHOLE, n));
        let turns = (0..FILES).map(|n| n / (8 * batch) * 8 * batch + n % 8 * batch + n / 8 % batch);
        for n in turns.filter(|n| is_read(*n)) {
            while let Some(next) = (loaded.len() < WINDOW).then(|| order.most_wanted()).flatten() {
                loads += u64::from(order.take_load(next, &WHOLE).is_some() && loaded.insert(next));
            }
            assert_eq!(order.read(id(n), &(0..100)), Some(n));
            let is_miss = order.take_load(n, &(0..100)).is_some();
            if is_miss && loaded.len() >= WINDOW {
                order.unload_passed(|n| assert!(loaded.remove(n)));
            }
            misses += u64::from(is_miss);
            loads += u64::from(is_miss);
            order.request_loads(n, is_miss);
            loaded.remove(&n);
            assert!(order.served(id(n), &(0..100)).is_some());
        }
        (misses, loads)
    }

    #[test]
    fn batches_of_any_size_share_the_window() {
        for batch in [1, 32, 256] {
            let (misses, loads) = run(batch, |_| true);
            assert!(misses < FILES / 40 && loads == FILES, "batches of {batch}: {misses} misses, {loads} loads");
        }
    }

    #[test]
    fn items_that_the_page_cache_serves_do_not_block_the_window() {
        for is_read in [|n| n % 3 == 0, |n| n > FILES / 2] {
            let (misses, loads) = run(32, is_read);
            assert!(misses < FILES / 40 && loads <= FILES, "{misses} misses, {loads} loads");
        }
    }

    #[test]
    fn a_large_range_is_loaded_in_blocks_from_where_it_is_read() {
        const MIB: u64 = 1 << 20;
        let mut order = Order::new();
        order.push(id(0), 100 * MIB, MIB + 1..13 * MIB + 1, ());
        assert_eq!([0, MIB, 14 * MIB].map(|at| order.read(id(0), &(at..at + 1))), [None, Some(0), None]);
        assert_eq!(order.take_load(0, &WHOLE), Some(MIB..4 * MIB));
        assert_eq!(order.take_load(0, &(MIB..2 * MIB)), None);
        assert_eq!(order.take_load(0, &(13 * MIB..14 * MIB)), Some(12 * MIB..13 * MIB + PAGE_BYTES));
        assert_eq!(order.most_wanted(), None);
        order.push(id(0), 100 * MIB, MIB + 9..14 * MIB, ());
        assert_eq!(order.take_load(0, &WHOLE), Some(13 * MIB + PAGE_BYTES..14 * MIB));
    }
}
