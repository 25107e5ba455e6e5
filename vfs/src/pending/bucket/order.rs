//! Keeps the commits of closed files in the order of [`efc_common::order`].
//!
//! A closed file holds a *ticket* until it is clean. Files wait only for lower tickets, and never
//! while they are locked, so they cannot deadlock. A background commit waits for its turn. A system
//! call commits the files ahead of it itself, so that it fails if the store refuses one of them.
//!
//! Only files whose [`Lane`]s overlap wait for each other.

use super::file::{FileState, ObjectHandle};
use super::writeback::CONCURRENT_COMMITS;
use super::{Ahead, Core};
use crate::pending::Lane;
use efc_common::order::Class;
use efc_common::{Kind, Result};
use futures::future::{join_all, select};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

impl Ahead<'_> {
    fn of_file(size: u64) -> Ahead<'static> {
        if Class::of_file(size).waits_for(Class::Small) { Ahead::All } else { Ahead::Large }
    }
}

struct Place {
    file: Arc<FileState>,
    lane: Lane,
    /// The file's size when it was closed.
    size: u64,
    /// Whether the content has changed since then.
    is_changed: bool,
    /// When the file was first closed since it was clean.
    closed_at: Instant,
    /// Dropping this wakes the background commits that wait for the place.
    vacated: watch::Sender<()>,
}

#[derive(Default)]
struct Queue {
    next: u64,
    places: BTreeMap<u64, Place>,
    /// The ticket of each file, by file number.
    tickets: HashMap<u64, u64>,
    large: BTreeSet<u64>,
    empty: BTreeSet<u64>,
    /// The number of system calls that are committing the files ahead of them.
    callers: usize,
}

impl Queue {
    /// Gives a file the `ticket`, or else the last place.
    fn put(&mut self, file: &Arc<FileState>, ticket: Option<u64>, size: u64, is_changed: bool) {
        let closed_at = self.place(file).map_or_else(Instant::now, |(_, place)| place.closed_at);
        self.remove(file);
        let ticket = ticket.unwrap_or(self.next);
        self.next = self.next.max(ticket + 1);
        self.tickets.insert(file.number, ticket);
        let vacated = watch::Sender::new(());
        self.places
            .insert(ticket, Place { file: file.clone(), lane: file.lane(), size, is_changed, closed_at, vacated });
        match Class::of_file(size) {
            Class::Large => self.large.extend([ticket]),
            Class::Marker => self.empty.extend([ticket]),
            _ => {}
        }
    }

    fn remove(&mut self, file: &FileState) {
        if let Some(ticket) = self.tickets.remove(&file.number) {
            self.places.remove(&ticket);
            self.large.remove(&ticket);
            self.empty.remove(&ticket);
        }
    }

    fn place(&self, file: &FileState) -> Option<(u64, &Place)> {
        let ticket = self.tickets.get(&file.number)?;
        Some((*ticket, self.places.get(ticket)?))
    }

    fn lane_at(&self, ticket: u64) -> Lane {
        self.places.get(&ticket).map(|place| place.lane).unwrap_or_default()
    }

    /// Returns the tickets below `ticket` that `ahead` selects in `lane`, in order.
    fn ahead<'a>(&'a self, ticket: u64, lane: Lane, ahead: Ahead<'a>) -> Box<dyn DoubleEndedIterator<Item = u64> + 'a> {
        let all = self.places.range(..ticket).filter(move |(_, place)| place.lane.overlaps(lane));
        match ahead {
            Ahead::Large => {
                Box::new(self.large.range(..ticket).copied().filter(move |t| self.lane_at(*t).overlaps(lane)))
            }
            Ahead::All => Box::new(all.map(|(ticket, _)| *ticket)),
            Ahead::Below(dir) => Box::new(all.filter(|(_, p)| p.file.node().locator.starts_with(dir)).map(|(t, _)| *t)),
        }
    }

    /// Returns the tickets that the file with `ticket` waits for.
    fn blockers(&self, ticket: u64) -> impl DoubleEndedIterator<Item = u64> {
        let ahead = if self.empty.contains(&ticket) { Ahead::All } else { Ahead::Large };
        self.ahead(ticket, self.lane_at(ticket), ahead)
    }

    /// Returns a file that waits for nothing, and that is the one with `ticket` or must precede it.
    fn first_to_commit(&self, mut ticket: u64) -> u64 {
        while let Some(blocker) = self.blockers(ticket).next() {
            ticket = blocker;
        }
        ticket
    }

    /// Returns whether anything may be waiting for the file with `ticket`.
    fn is_awaited(&self, ticket: u64) -> bool {
        self.callers > 0 || self.is_blocker(ticket)
    }

    /// Returns whether a later file waits for the one with `ticket`.
    fn is_blocker(&self, ticket: u64) -> bool {
        let lane = self.lane_at(ticket);
        if self.large.contains(&ticket) {
            return self.places.range(ticket + 1..).any(|(_, later)| later.lane.overlaps(lane));
        }
        self.empty.range(ticket + 1..).any(|later| self.lane_at(*later).overlaps(lane))
    }

    /// Returns the files to commit next for `wait`. The result is empty when the wait is over.
    fn next_batch(&self, wait: &Wait<'_>) -> Vec<(u64, Arc<FileState>)> {
        let except = wait.except.and_then(|file| self.place(file)).map(|(ticket, _)| ticket);
        let needed =
            self.ahead(wait.ticket, wait.lane, wait.ahead).filter(|t| Some(*t) != except).take(CONCURRENT_COMMITS);
        let ready: BTreeSet<u64> = needed.map(|ticket| self.first_to_commit(ticket)).collect();
        ready.into_iter().filter_map(|ticket| Some((ticket, self.places.get(&ticket)?.file.clone()))).collect()
    }
}

/// The closed files that are not at the store yet. Without write-back, it stays empty.
#[derive(Default)]
pub(super) struct CloseOrder(Mutex<Queue>);

impl CloseOrder {
    /// Records that a dirty file was closed. Closing it again without a change keeps its place.
    pub(super) fn closed(&self, file: &Arc<FileState>) {
        let size = file.node().attr.size;
        let mut queue = self.0.lock();
        let kept = queue.place(file).filter(|(ticket, place)| !place.is_changed || queue.is_awaited(*ticket));
        let kept = kept.map(|(ticket, _)| ticket);
        queue.put(file, kept, size, false);
    }

    /// Records that a file is clean or removed.
    pub(super) fn leave(&self, file: &FileState) {
        self.0.lock().remove(file);
    }

    /// Moves a file to the end, because its new content must not overtake the files closed so far.
    /// Returns false if the present content must be committed first, because others wait for it.
    fn try_change(&self, file: &Arc<FileState>) -> bool {
        let mut queue = self.0.lock();
        match queue.place(file).map(|(ticket, place)| (ticket, place.size)) {
            None => {}
            // For `>`, a shell closes a duplicate of the descriptor before anything is written.
            // That close has queued an empty file, which must not be committed as a marker.
            Some((_, 0)) => queue.remove(file),
            Some((ticket, _)) if queue.is_awaited(ticket) => return false,
            Some((_, size)) => queue.put(file, None, size, true),
        }
        true
    }

    pub(super) fn ticket(&self, file: &FileState) -> Option<u64> {
        self.0.lock().place(file).map(|(ticket, _)| ticket)
    }

    /// Returns whether a file is being written again, and no other file waits for it. A commit
    /// would show it half written, and its next close asks for one anyway.
    pub(super) fn is_reopened(&self, file: &FileState) -> bool {
        let queue = self.0.lock();
        file.is_open() && queue.place(file).is_some_and(|(ticket, place)| place.is_changed && !queue.is_blocker(ticket))
    }

    pub(super) fn closed_at(&self, file: &FileState) -> Option<Instant> {
        self.0.lock().place(file).map(|(_, place)| place.closed_at)
    }

    /// Returns whether a file will be committed without a further call.
    pub(super) fn is_due(&self, file: &FileState) -> bool {
        self.ticket(file).is_some() && !self.is_reopened(file)
    }

    /// Returns whether committing a file now would overtake another.
    pub(super) fn is_blocked(&self, file: &FileState) -> bool {
        let queue = self.0.lock();
        match queue.place(file) {
            Some((ticket, _)) => queue.blockers(ticket).next().is_some(),
            None => queue.ahead(queue.next, file.lane(), Ahead::Large).next().is_some(),
        }
    }

    /// Returns whether a large file must be committed before `file`.
    pub(super) fn is_behind_large(&self, file: &FileState) -> bool {
        let queue = self.0.lock();
        let ticket = queue.place(file).map_or(queue.next, |(ticket, _)| ticket);
        queue.ahead(ticket, file.lane(), Ahead::Large).next().is_some()
    }

    /// Waits until a file may be committed, and returns its ticket. Returns `None` if it has none.
    pub(super) async fn turn(&self, file: &FileState) -> Option<u64> {
        loop {
            let (mut own, mut other) = {
                let queue = self.0.lock();
                let (ticket, place) = queue.place(file)?;
                // Waiting for the last blocker wakes only a few tasks for each commit.
                let blocker = queue.blockers(ticket).next_back().and_then(|last| queue.places.get(&last));
                let Some(blocker) = blocker else { return Some(ticket) };
                (place.vacated.subscribe(), blocker.vacated.subscribe())
            };
            select(pin!(own.changed()), pin!(other.changed())).await;
        }
    }
}

/// A system call's wait for the files with a lower ticket.
struct Wait<'a> {
    order: &'a CloseOrder,
    ticket: u64,
    lane: Lane,
    ahead: Ahead<'a>,
    except: Option<&'a FileState>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.order.0.lock().callers -= 1;
    }
}

impl Core {
    /// Commits the files of `lane` that were closed before `ticket`, or else before now. The file
    /// `except` is committed only if another one waits for it.
    ///
    /// # Errors
    /// Fails if one of the files cannot be committed.
    pub(super) async fn commit_ahead(
        self: &Arc<Self>,
        ticket: Option<u64>,
        lane: Lane,
        ahead: Ahead<'_>,
        except: Option<&FileState>,
    ) -> Result<()> {
        let order = &self.writeback.order;
        let wait = {
            let mut queue = order.0.lock();
            let ticket = ticket.unwrap_or(queue.next);
            if queue.ahead(ticket, lane, ahead).next().is_none() {
                return Ok(());
            }
            queue.callers += 1;
            Wait { order, ticket, lane, ahead, except }
        };
        loop {
            let batch = order.0.lock().next_batch(&wait);
            if batch.is_empty() {
                return Ok(());
            }
            let commit = |(ticket, file): (u64, Arc<FileState>)| async move {
                match self.open_again(&file).commit_ticket(ticket).await {
                    // The content is at the store, under the name that the commit has logged.
                    Err(e) if e.is(Kind::Conflict) && !file.is_dirty() => Ok(()),
                    other => other.map_err(|e| e.with("closed_earlier", file.node().locator.escape_ascii())),
                }
            };
            join_all(batch.into_iter().map(commit)).await.into_iter().collect::<Result<()>>()?;
        }
    }
}

impl ObjectHandle {
    /// Commits the file if it still has this ticket.
    pub(super) async fn commit_ticket(&self, ticket: u64) -> Result<()> {
        let order = &self.core.writeback.order;
        let mut inner = self.state.inner.lock().await;
        if order.ticket(&self.state) == Some(ticket) {
            self.commit(&mut inner).await?;
            order.leave(&self.state);
        }
        Ok(())
    }

    /// Commits the files that this one must not overtake, and returns its ticket at that time.
    pub(super) async fn commit_predecessors(&self) -> Result<Option<u64>> {
        let ticket = self.core.writeback.order.ticket(&self.state);
        if self.core.writeback.writes_back && self.state.is_dirty() {
            let ahead = Ahead::of_file(self.state.node().attr.size);
            self.core.commit_ahead(ticket, self.state.lane(), ahead, None).await?;
        }
        Ok(ticket)
    }

    /// Keeps the order when the content of a closed file changes. Call this before locking it.
    pub(super) async fn before_change(&self) -> Result<()> {
        while self.core.writeback.writes_back && !self.core.writeback.order.try_change(&self.state) {
            if let Some(ticket) = self.commit_predecessors().await? {
                self.commit_ticket(ticket).await?;
            }
        }
        Ok(())
    }
}
