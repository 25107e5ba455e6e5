//! Tracks what the kernel's page cache may hold of one file, and what it is waiting for.
//!
//! The kernel never reports that state, so [`PageState`] infers it from requests, replies and
//! notifications. It does no I/O. `ops/data/pages.rs` feeds it, and acts on its answers.
//!
//! # A file that has become shorter
//!
//! This sequence shows a program zeros that the file never had:
//!
//! 1. The kernel knows a size of 3 MiB. Another node truncates the file to 1,000 bytes.
//! 2. The kernel locks some pages and sends a READ for them.
//! 3. Something changes the kernel's attributes of the file, for example an invalidation. It has
//!    *overtaken* the READ.
//! 4. The reply has 1,000 bytes. The kernel fills the rest of the pages with zeros. It would lower
//!    its size too, but distrusts a reply that was overtaken (`fuse_read_update_size`).
//!
//! No notification can lower a size. The cure is to fail that READ, after making sure that no
//! invalidation is still on its way. The kernel hides a failed read-ahead from the program, and
//! sends a new READ for each page that the program needs. Nothing may overtake that one.
//!
//! A page that is in the cache without its data is *incomplete*. A failed READ leaves such pages,
//! and so do a short write and a raised size. The READ of an incomplete page is the kernel's *last
//! attempt*, whose failure would reach the program (`filemap_update_page`). It is never refused.
//! The program's own thread processes the reply to it, and may wake up late. Notifications must
//! therefore wait for a while after that reply, too.
//!
//! One race remains: a last attempt that is overtaken before the mount knows of the truncation.
//!
//! # A truncation on this mount
//!
//! The kernel lets readers run during a truncation, and ignores the size in their short replies
//! (`FUSE_I_SIZE_UNSTABLE`). Such a reply therefore waits until the truncating thread has had the
//! time to lower the size. The next write then waits until the reader has had the time to see that
//! size, or else the reader would take the zeros after it for the new bytes.

use crate::validity::Floor;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// How long notifications are held back after a refusal. If a program waits for one of the refused
/// pages, the kernel sends its last attempt at once. Otherwise it may never send one. The program
/// gets as long to take the size from the reply.
pub const REPETITION_TIME: Duration = Duration::from_millis(100);

/// What is known about the size that the kernel has cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum KernelSize {
    /// It is not larger than the file.
    #[default]
    Trusted,
    /// It may be too large. No READ has been overtaken, so the next short reply lowers it.
    TooLarge,
    /// It may be too large, and any READ may be overtaken, even one that the kernel has yet to
    /// send.
    Overtaken,
    /// It may be too large. The kernel has processed all notifications, so only the READs that it
    /// has sent before may have been overtaken. Nothing shows which those are, so all are refused
    /// once. Their last attempts are new.
    Flushed,
}

/// What to do with the data of a READ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Send it. The reply does not have to lower the kernel's size.
    Answer,
    /// Send it, and keep the READ registered until the reply has been written. It must not be
    /// overtaken, because it lowers the kernel's size.
    AnswerUndisturbed,
    /// Fail the READ, so that the kernel repeats it.
    Refuse,
    /// Wait until the kernel has processed all notifications, report that with
    /// [`PageState::flushed`], and ask again.
    FlushFirst,
}

/// A READ for which the kernel has locked pages.
#[derive(Debug)]
struct PageRead {
    range: Range<u64>,
    is_last_attempt: bool,
    /// Whether it can no longer be refused, because it is a last attempt or is being answered.
    is_final: bool,
    /// Whether it is the last attempt for a page that was refused a moment ago.
    is_repetition: bool,
    waits_for_lease: bool,
    /// Whether its part of the file has changed since it began to fetch the data.
    is_outdated: bool,
    /// Whether a truncation by another thread has been going on, or has had no write after it.
    meets_truncation: bool,
}

/// An application's write that the kernel's pages may not reflect yet.
#[derive(Debug)]
struct PageWrite {
    range: Range<u64>,
    /// Whether it waits for a lease, and keeps a page locked meanwhile.
    blocks_recalls: bool,
    /// The part of `range` that reads have put into the page cache since the write began.
    refilled: Range<u64>,
}

/// A truncation on this mount that no write has followed yet.
#[derive(Debug, Clone, Copy)]
struct Truncation {
    /// The thread that has asked for it, or 0 if that is unknown.
    thread: u32,
    size: u64,
    /// When it was answered. The kernel lowers its size when that thread next runs.
    ended: Option<Instant>,
}

/// Counts the events after which an earlier notification proves nothing. See
/// [`PageState::notifying`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PageEpoch(u32);

/// The kernel's page cache of one inode, as far as the mount can know it. All ranges are in bytes.
#[derive(Debug, Default)]
pub struct PageState {
    size: KernelSize,
    /// Whether another client has made the file longer since the kernel's size was last raised.
    may_be_too_small: bool,
    /// Covers all incomplete pages, and may cover others.
    incomplete: Range<u64>,
    /// Whether the kernel has cached no data since its pages were last invalidated.
    is_empty: bool,
    epoch: PageEpoch,
    /// Covers the READs that were refused in a row.
    refused: Range<u64>,
    /// Raised at each refusal and each repetition, because another repetition may follow.
    repeating: Floor,
    /// Raised at each reply to a last attempt that lowers the kernel's size.
    lowering: Floor,
    reads: Vec<PageRead>,
    /// The kernel sends one write at a time for each file.
    write: Option<PageWrite>,
    waiting_resizes: u32,
    truncation: Option<Truncation>,
    running_invalidations: u32,
    running_raises: u32,
}

fn overlaps(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

/// Widens `range` so that it covers `more`.
fn widen(range: &mut Range<u64>, more: Range<u64>) {
    if range.is_empty() {
        *range = more;
    } else if !more.is_empty() {
        *range = range.start.min(more.start)..range.end.max(more.end);
    }
}

/// The file's size.
impl PageState {
    /// Records that the file has become shorter.
    pub(super) fn shrunk(&mut self) {
        // A reply with the old attributes may be on its way, and would overtake a READ too.
        self.size = KernelSize::Overtaken;
        self.advance_epoch();
    }

    /// Records that another client has made the file longer.
    pub(super) fn grown(&mut self) {
        self.may_be_too_small = true;
    }

    /// Returns whether the kernel may have discarded every reply that had the larger size.
    pub fn may_be_too_small(&self) -> bool {
        self.may_be_too_small
    }

    /// Records that the reply to a truncation sets the kernel's size, which nothing can overtake.
    pub fn truncated(&mut self) {
        self.size = KernelSize::Trusted;
    }

    /// Returns whether the kernel's size may be larger than the file.
    pub fn may_be_too_large(&self) -> bool {
        self.size != KernelSize::Trusted
    }

    /// Records that the kernel has processed a notification of this `epoch`, and so all before it.
    /// `is_closed` means that no READ can be on its way, because nobody has the file open.
    pub fn flushed(&mut self, epoch: PageEpoch, is_closed: bool) {
        if self.may_be_too_large() && epoch == self.epoch {
            self.size = if is_closed { KernelSize::TooLarge } else { KernelSize::Flushed };
        }
    }

    fn advance_epoch(&mut self) {
        self.epoch = PageEpoch(self.epoch.0.wrapping_add(1));
    }

    /// Records a change to the kernel's attributes that may overtake READs.
    fn overtake(&mut self) {
        if self.may_be_too_large() {
            self.size = KernelSize::Overtaken;
        }
        self.advance_epoch();
    }
}

/// Reads. The kernel's locks keep their ranges apart, so a range identifies its READ.
impl PageState {
    /// Registers a READ until [`PageState::end_read`]. `page_bytes` is the kernel's page size.
    pub fn begin_read(&mut self, range: Range<u64>, page_bytes: u64, thread: u32) {
        let meets_truncation = self.truncation.is_some_and(|truncation| match thread {
            // Only a kernel that still has the old size asks for a page past the new end.
            0 => truncation.ended.is_none() || range.end > truncation.size.next_multiple_of(page_bytes),
            _ => thread != truncation.thread,
        });
        // Only read-ahead asks for several pages at once.
        let is_last_attempt = range.end - range.start <= page_bytes && overlaps(&range, &self.incomplete);
        let is_repetition = is_last_attempt && self.expects_repetition() && overlaps(&range, &self.refused);
        self.reads.push(PageRead {
            range,
            is_last_attempt,
            is_final: is_last_attempt,
            is_repetition,
            waits_for_lease: false,
            is_outdated: false,
            meets_truncation,
        });
    }

    fn expects_repetition(&self) -> bool {
        self.repeating.age() < REPETITION_TIME
    }

    fn read_mut(&mut self, range: &Range<u64>) -> Option<&mut PageRead> {
        self.reads.iter_mut().rfind(|read| read.range == *range)
    }

    /// Records whether a READ is waiting for a lease.
    pub fn set_read_waiting(&mut self, range: &Range<u64>, waits: bool) {
        if let Some(read) = self.read_mut(range) {
            read.waits_for_lease = waits;
        }
    }

    /// Returns whether a READ has locked pages of `range` and is waiting for a lease.
    pub fn has_waiting_read(&self, range: &Range<u64>) -> bool {
        self.reads.iter().any(|read| read.waits_for_lease && overlaps(&read.range, range))
    }

    /// Records that the file has new bytes in `range`.
    ///
    /// No invalidation can reach the pages that a slow READ has locked. A program that waits for
    /// them would get the former bytes, or zeros if the kernel has learned of a larger size
    /// meanwhile.
    pub fn changed(&mut self, range: &Range<u64>) {
        for read in &mut self.reads {
            read.is_outdated |= overlaps(&read.range, range);
        }
    }

    /// Returns whether a READ must fetch its data again. See [`PageState::changed`].
    pub fn is_outdated(&self, range: &Range<u64>) -> bool {
        self.reads.iter().any(|read| read.range == *range && read.is_outdated)
    }

    /// Records that a READ is about to fetch the data for the pages of `range`.
    pub fn filling(&mut self, range: &Range<u64>) {
        self.is_empty = false;
        if let Some(read) = self.read_mut(range) {
            read.is_outdated = false;
        }
        if let Some(write) = &mut self.write {
            let both = range.start.max(write.range.start)..range.end.min(write.range.end);
            widen(&mut write.refilled, both);
        }
    }

    /// Returns how long the reply to a READ must still wait for a truncation on this mount. It is
    /// [`Duration::MAX`] while that runs, because the data may be shorter than the file's `size`.
    pub fn truncation_delay(&self, range: &Range<u64>, size: u64) -> Duration {
        let is_met = self.reads.iter().any(|read| read.range == *range && read.meets_truncation);
        match self.truncation.filter(|_| is_met).map(|truncation| truncation.ended) {
            Some(None) => Duration::MAX,
            Some(Some(ended)) if range.end > size => REPETITION_TIME.saturating_sub(ended.elapsed()),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether a READ past the end may have to wait, or be refused.
    pub fn needs_judging(&self) -> bool {
        self.may_be_too_large() || self.truncation.is_some()
    }

    /// Decides what to do with a registered READ whose data is at hand, and records the decision.
    /// The file has `size` bytes.
    pub fn judge(&mut self, range: &Range<u64>, size: u64) -> Verdict {
        let is_past_end = range.start > size;
        if is_past_end && !self.may_be_too_large() {
            // The kernel reads nothing past the size that it knows. This state has missed the
            // shrink, as after a takeover, and so has sent no notification about it.
            self.size = KernelSize::TooLarge;
        }
        if range.end <= size || !self.may_be_too_large() {
            if range.end > size && self.read_mut(range).is_some_and(|read| read.meets_truncation) {
                self.lowering.raise();
            }
            return Verdict::Answer;
        }
        // The kernel would ignore the size in a reply that was overtaken. An empty reply would
        // lower the kernel's size only to the start of this READ, and would overtake the READ that
        // has the true end.
        let would_mislead = is_past_end || self.size != KernelSize::TooLarge;
        let is_final = self.read_mut(range).is_none_or(|read| read.is_final);
        if would_mislead && !is_final {
            if self.size == KernelSize::Overtaken {
                return Verdict::FlushFirst;
            }
            self.refuse(range);
            return Verdict::Refuse;
        }
        if let Some(read) = self.read_mut(range) {
            read.is_final = true;
        }
        Verdict::AnswerUndisturbed
    }

    /// Records that a READ is refused, so that nothing overtakes its repetition.
    pub fn refuse(&mut self, range: &Range<u64>) {
        if !self.expects_repetition() {
            self.refused = 0..0;
        }
        widen(&mut self.refused, range.clone());
        self.repeating.raise();
    }

    /// Ends a READ that has got this `verdict`, or that has failed without one.
    pub fn end_read(&mut self, range: &Range<u64>, verdict: Option<Verdict>, size: u64) {
        let index = self.reads.iter().position(|read| read.range == *range);
        if let Some(read) = index.map(|index| self.reads.remove(index)) {
            if read.is_repetition {
                self.repeating.raise();
            }
            if read.is_last_attempt && verdict == Some(Verdict::AnswerUndisturbed) {
                self.lowering.raise();
            }
        }
        match verdict {
            Some(Verdict::Answer) => {}
            Some(Verdict::AnswerUndisturbed) if range.start > size => self.overtake(),
            Some(Verdict::AnswerUndisturbed) if self.size == KernelSize::Overtaken => {}
            // Nothing has been sent since the flush, which came before this last attempt.
            Some(Verdict::AnswerUndisturbed) => self.size = KernelSize::Trusted,
            Some(Verdict::Refuse | Verdict::FlushFirst) | None => self.left_incomplete(range.clone()),
        }
    }

    /// Records that the pages of `range` may be incomplete.
    pub fn left_incomplete(&mut self, range: Range<u64>) {
        widen(&mut self.incomplete, range);
        self.advance_epoch();
    }
}

/// Notifications.
impl PageState {
    /// Returns whether a READ that starts before `offset` must lower the kernel's size to `size`,
    /// and cannot be refused if it is overtaken. A repetition counts wherever it ends, because it
    /// may find that the file has become shorter again.
    fn has_final_read_before(&self, offset: u64, size: u64) -> bool {
        let may_be_short = |read: &PageRead| size < read.range.end || read.is_repetition;
        self.reads.iter().any(|read| read.is_final && read.range.start < offset && may_be_short(read))
    }

    /// Returns whether a notification must wait, because it could overtake a READ that cannot be
    /// refused. That READ may still be on its way. The file has `size` bytes.
    pub fn holds_notifications(&self, size: u64) -> bool {
        self.holds_reply(u64::MAX, size)
    }

    /// Like [`PageState::holds_notifications`], for the short reply to a READ at `offset`. It
    /// changes the kernel's size, and so overtakes the READ that has the true end of the file.
    pub fn holds_reply(&self, offset: u64, size: u64) -> bool {
        let may_overtake = self.expects_repetition() || self.has_final_read_before(offset, size);
        let is_lowering = self.lowering.age() < REPETITION_TIME;
        offset > size && (is_lowering || self.may_be_too_large() && may_overtake)
    }

    /// Records that a notification is being sent. Pass the result back once the kernel has
    /// processed it. It then shows whether anything has happened in between.
    pub fn notifying(&mut self) -> PageEpoch {
        self.overtake();
        self.epoch
    }

    /// Records the start of an invalidation of all pages, until [`PageState::end_invalidation`].
    pub fn begin_invalidation(&mut self) {
        self.running_invalidations += 1;
        self.is_empty = true;
    }

    /// See [`PageState::begin_invalidation`].
    pub fn end_invalidation(&mut self) {
        self.running_invalidations -= 1;
    }

    /// Returns whether an invalidation of all pages is running. It waits for the kernel to write
    /// back the pages that a mapping has changed.
    pub fn is_invalidating(&self) -> bool {
        self.running_invalidations > 0
    }

    /// Records that a notification of this `epoch` has dropped all pages.
    pub fn dropped(&mut self, epoch: PageEpoch) {
        if epoch == self.epoch && self.running_raises == 0 {
            self.incomplete = 0..0;
        }
    }

    /// Records the start of a notification that raises the kernel's size, until
    /// [`PageState::end_raise`]. It may wait for the page of the `last_byte`, and add that page
    /// after a later invalidation has passed.
    pub fn begin_raise(&mut self, last_byte: Range<u64>) {
        self.running_raises += 1;
        self.may_be_too_small = false;
        self.left_incomplete(last_byte);
        self.overtake();
    }

    /// See [`PageState::begin_raise`].
    pub fn end_raise(&mut self) {
        self.running_raises -= 1;
        // An invalidation that is still running may have passed the page already.
        self.advance_epoch();
    }

    /// Returns whether the kernel has cached no data since its pages were last invalidated.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }
}

/// Writes and truncations.
impl PageState {
    /// Registers a write until [`PageState::end_write`]. It starts out waiting for its lease. A
    /// buffered write has already copied its data into pages, and keeps an incomplete one locked.
    pub fn begin_write(&mut self, range: Range<u64>, is_buffered: bool) {
        if is_buffered {
            self.left_incomplete(range.clone());
        }
        self.write = Some(PageWrite { range, blocks_recalls: is_buffered, refilled: 0..0 });
    }

    /// Records that the write has got its lease.
    pub fn write_has_lease(&mut self) {
        if let Some(write) = &mut self.write {
            write.blocks_recalls = false;
        }
    }

    /// Records that a buffered write has reached the file. Returns the part of it that reads have
    /// filled with the former data meanwhile, which is usually empty.
    pub fn wrote_pages(&mut self) -> Range<u64> {
        self.is_empty = false;
        self.write.as_ref().map_or(0..0, |write| write.refilled.clone())
    }

    /// See [`PageState::begin_write`]. The reply changes the kernel's attributes.
    pub fn end_write(&mut self) {
        self.write = None;
        self.truncation = None;
        self.overtake();
    }

    /// Returns whether a write is in progress.
    pub fn is_writing(&self) -> bool {
        self.write.is_some()
    }

    /// Returns the range of a write that keeps a page locked while it waits for a lease.
    pub fn blocking_write(&self) -> Option<Range<u64>> {
        let write = self.write.as_ref()?;
        write.blocks_recalls.then(|| write.range.clone())
    }

    /// Records that `thread` begins to shorten the file, until [`PageState::end_truncation`].
    pub fn begin_truncation(&mut self, thread: u32, size: u64) {
        self.truncation = Some(Truncation { thread, size, ended: None });
        for read in &mut self.reads {
            read.meets_truncation = true;
        }
    }

    /// Records that the truncation is about to be answered, whether it has succeeded or not.
    pub fn end_truncation(&mut self) {
        if let Some(truncation) = &mut self.truncation {
            truncation.ended = Some(Instant::now());
        }
    }

    /// Records that a truncation starts or stops waiting for its lease.
    pub fn set_resize_waiting(&mut self, waits: bool) {
        if waits {
            self.waiting_resizes += 1;
        } else {
            self.waiting_resizes -= 1;
        }
    }

    /// Returns whether a truncation waits for a lease. Until it ends, the kernel can neither write
    /// back nor invalidate the pages that a mapping has changed.
    pub fn has_waiting_resize(&self) -> bool {
        self.waiting_resizes > 0
    }

    /// Returns whether the default state could replace this one.
    pub(super) fn can_discard(&self) -> bool {
        !self.may_be_too_large() && self.incomplete.is_empty() && self.reads.is_empty() && self.running_raises == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4096;
    const SIZE: u64 = 1000;

    fn shrunk() -> PageState {
        let mut pages = PageState::default();
        pages.shrunk();
        pages
    }

    /// Plays a whole READ, and returns its last verdict.
    fn read(pages: &mut PageState, range: Range<u64>) -> Verdict {
        pages.begin_read(range.clone(), PAGE, 1);
        let mut verdict = pages.judge(&range, SIZE);
        if verdict == Verdict::FlushFirst {
            let epoch = pages.notifying();
            pages.flushed(epoch, false);
            verdict = pages.judge(&range, SIZE);
        }
        pages.end_read(&range, Some(verdict), SIZE);
        verdict
    }

    #[tokio::test(start_paused = true)]
    async fn read_ahead_is_refused_once_and_nothing_overtakes_the_last_attempt() {
        let mut pages = shrunk();
        assert_eq!(read(&mut pages, 0..8 * PAGE), Verdict::Refuse);
        assert!(pages.holds_notifications(SIZE));
        pages.begin_read(0..PAGE, PAGE, 1);
        tokio::time::advance(REPETITION_TIME).await;
        assert!(pages.holds_notifications(SIZE));
        assert_eq!(pages.judge(&(0..PAGE), SIZE), Verdict::AnswerUndisturbed);
        pages.end_read(&(0..PAGE), Some(Verdict::AnswerUndisturbed), SIZE);
        assert!(pages.holds_notifications(SIZE), "the reader may not have woken up yet");
        tokio::time::advance(REPETITION_TIME).await;
        assert!(!pages.holds_notifications(SIZE));
        assert_eq!(read(&mut pages, 0..PAGE), Verdict::Answer);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_overtakes_a_repetition_although_the_file_has_grown() {
        let mut pages = shrunk();
        assert_eq!(read(&mut pages, 0..8 * PAGE), Verdict::Refuse);
        pages.begin_read(0..PAGE, PAGE, 1);
        tokio::time::advance(REPETITION_TIME).await;
        assert!(pages.holds_notifications(2 * PAGE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_reply_waits_for_a_truncation_and_holds_the_next_write() {
        let mut pages = PageState::default();
        pages.begin_read(0..8 * PAGE, PAGE, 1);
        pages.begin_truncation(2, SIZE);
        assert_eq!(pages.truncation_delay(&(0..8 * PAGE), 100 * PAGE), Duration::MAX);
        pages.end_truncation();
        assert_eq!(pages.truncation_delay(&(0..8 * PAGE), SIZE), REPETITION_TIME);
        // The truncating thread reads only after the kernel has lowered the size.
        pages.begin_read(0..PAGE, PAGE, 2);
        assert_eq!(pages.truncation_delay(&(0..PAGE), SIZE), Duration::ZERO);
        tokio::time::advance(REPETITION_TIME).await;
        assert_eq!(pages.truncation_delay(&(0..8 * PAGE), SIZE), Duration::ZERO);
        assert_eq!(pages.judge(&(0..8 * PAGE), SIZE), Verdict::Answer);
        assert!(pages.holds_notifications(2 * PAGE));
    }

    #[test]
    fn a_page_that_a_write_has_left_incomplete_is_not_refused_until_it_is_dropped() {
        let mut pages = shrunk();
        pages.begin_write(10..20, true);
        pages.end_write();
        assert_eq!(read(&mut pages, 0..PAGE), Verdict::AnswerUndisturbed);
        let epoch = pages.notifying();
        pages.dropped(epoch);
        assert_eq!(read(&mut pages, 0..PAGE), Verdict::Refuse);
    }

    #[test]
    fn a_file_that_has_shrunk_while_it_was_closed_needs_no_refusal() {
        let mut pages = shrunk();
        let epoch = pages.notifying();
        pages.flushed(epoch, true);
        assert_eq!(read(&mut pages, 0..8 * PAGE), Verdict::AnswerUndisturbed);
        assert!(pages.can_discard());
    }
}
