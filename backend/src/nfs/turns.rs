//! Keeps a file that is stuck at the server from using up the room for calls.
//!
//! Each call has a *subject*, which is a file or a name in a directory. A subject gets another turn
//! only while it has fewer than are still free. One file thus takes at most half of the room, and
//! the next half of the rest. A subject gets no turn at all while one of its calls is in doubt.

use crate::tree::unsent;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The hash of what a call is about. A collision only makes a call wait.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Subject(u64);

impl Subject {
    pub(super) fn file(handle: &[u8]) -> Subject {
        Subject::name((handle, &[]))
    }

    pub(super) fn name(at: (&[u8], &[u8])) -> Subject {
        let mut hasher = DefaultHasher::new();
        at.hash(&mut hasher);
        Subject(hasher.finish())
    }
}

/// The calls of one subject.
#[derive(Default)]
struct Lane {
    /// Keeps the waiting calls in order. Only its holder waits for `ended`.
    queue: tokio::sync::Mutex<()>,
    turns: AtomicUsize,
    doubts: AtomicUsize,
    ended: Notify,
}

impl Lane {
    async fn enter(&self, room: &Semaphore) {
        let _first = self.queue.lock().await;
        while self.doubts.load(SeqCst) > 0 || self.turns.load(SeqCst) >= room.available_permits().max(1) {
            self.ended.notified().await;
        }
        self.turns.fetch_add(1, SeqCst);
    }
}

/// The room for calls to one server.
pub(super) struct Turns {
    room: Arc<Semaphore>,
    lanes: Mutex<HashMap<Subject, Weak<Lane>>>,
    timeout: Duration,
}

impl Turns {
    pub(super) fn new(calls: usize, timeout: Duration) -> Turns {
        Turns { room: Arc::new(Semaphore::new(calls)), lanes: Mutex::default(), timeout }
    }

    /// Waits until a call about `subjects` may start.
    ///
    /// # Errors
    /// Times out only behind a call in doubt. Other calls have deadlines of their own.
    pub(super) async fn take(&self, mut subjects: Vec<Subject>) -> Result<Turn> {
        // In any other order, two renames could wait for each other.
        subjects.sort_unstable();
        subjects.dedup();
        let mut turn = Turn::default();
        for subject in subjects {
            let lane = self.lane(subject);
            let mut entering = pin!(lane.enter(&self.room));
            while tokio::time::timeout(self.timeout, &mut entering).await.is_err() {
                if lane.doubts.load(SeqCst) > 0 {
                    let text = "the NFS server has not finished an earlier call about this file";
                    return Err(unsent(Error::new(Kind::Timeout, text)));
                }
            }
            turn.lanes.push(lane.clone());
        }
        // The semaphore is never closed.
        turn.permit = self.room.clone().acquire_owned().await.ok();
        Ok(turn)
    }

    fn lane(&self, subject: Subject) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        if lanes.len() == lanes.capacity() {
            lanes.retain(|_, lane| lane.strong_count() > 0);
        }
        let lane = lanes.get(&subject).and_then(Weak::upgrade).unwrap_or_default();
        lanes.insert(subject, Arc::downgrade(&lane));
        lane
    }
}

/// The right to have one call in flight. It ends on drop.
#[derive(Default)]
pub(super) struct Turn {
    lanes: Vec<Arc<Lane>>,
    permit: Option<OwnedSemaphorePermit>,
    is_in_doubt: bool,
}

impl Turn {
    /// Holds back further calls about the same subjects until this turn ends. Call it only once.
    pub(super) fn doubt(&mut self) {
        self.is_in_doubt = true;
        for lane in &self.lanes {
            lane.doubts.fetch_add(1, SeqCst);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        drop(self.permit.take());
        for lane in &self.lanes {
            lane.doubts.fetch_sub(usize::from(self.is_in_doubt), SeqCst);
            lane.turns.fetch_sub(1, SeqCst);
            lane.ended.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn at_once(turns: &Turns, file: u8) -> Option<Turn> {
        tokio::task::unconstrained(turns.take(vec![Subject::file(&[file])])).now_or_never()?.ok()
    }

    #[tokio::test]
    async fn each_stuck_file_leaves_half_of_the_room() {
        let turns = Turns::new(64, Duration::from_secs(60));
        let taken = [1, 2, 3].map(|file| Vec::from_iter(std::iter::from_fn(|| at_once(&turns, file))));
        assert_eq!(taken.map(|of_one| of_one.len()), [32, 16, 8]);
    }

    #[tokio::test]
    async fn a_call_in_doubt_holds_back_only_its_subject() {
        let turns = Turns::new(64, Duration::from_secs(60));
        let mut lost = at_once(&turns, 0).expect("a turn");
        lost.doubt();
        assert!((1..=255).all(|file| at_once(&turns, file).is_some()) && at_once(&turns, 0).is_none());
        assert!(turns.lanes.lock().len() < 16);
        drop(lost);
        assert!(at_once(&turns, 0).is_some());
    }
}
