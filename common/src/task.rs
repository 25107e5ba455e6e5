//! Ownership of background tasks.
//!
//! A [`TaskGroup`] can stop its tasks and wait for them, which keeps them from outliving the
//! component that they serve. A few short tasks are spawned detached and have no owner.

use crate::span::{self, TimedSpan};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A type-erased future. The compiler instantiates tokio's task machinery for each type of spawned
/// future. Without boxing, those instantiations made up an eighth of the FUSE client's code.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A set of tasks with one stop signal. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct TaskGroup(Arc<Group>);

/// Cloning a token takes a lock, so the clones of a group share one token.
#[derive(Debug, Default)]
struct Group {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl TaskGroup {
    /// Creates an empty group with its own stop signal.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns `future`. When the group stops, the future is dropped at its next await point.
    pub fn spawn<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_stoppable(Box::pin(future));
    }

    /// Like [`TaskGroup::spawn`], for work that the current request has caused. The task logs in
    /// the span of that request. A task that serves later requests too must not use this.
    pub fn spawn_in_current_span<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_stoppable(span::carry(Box::pin(future)));
    }

    /// Like [`TaskGroup::spawn`], for the task that serves the request of `span`.
    pub fn spawn_request<F>(&self, span: TimedSpan, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_stoppable(span.around(Box::pin(future)));
    }

    fn spawn_stoppable(&self, task: Task) {
        let group = self.clone();
        self.0.tracker.spawn(async move {
            tokio::select! {
                _ = group.stopped() => {}
                _ = task => {}
            }
        });
    }

    /// Spawns `future` and lets it run to completion. The future must watch [`TaskGroup::stopped`]
    /// and finish on its own.
    pub fn spawn_graceful<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task: Task = Box::pin(future);
        self.0.tracker.spawn(task);
    }

    /// Waits for the stop signal.
    pub async fn stopped(&self) {
        self.0.stop.cancelled().await;
    }

    /// Returns whether the stop signal has been sent.
    pub fn is_stopped(&self) -> bool {
        self.0.stop.is_cancelled()
    }

    /// Returns the stop signal as a cancellation token.
    pub fn token(&self) -> CancellationToken {
        self.0.stop.clone()
    }

    /// Signals all tasks to stop, without waiting for them.
    pub fn cancel(&self) {
        self.0.stop.cancel();
    }

    /// Signals all tasks to stop and waits up to `timeout`. Returns whether all of them finished.
    pub async fn shutdown(&self, timeout: Duration) -> bool {
        self.0.stop.cancel();
        self.0.tracker.close();
        tokio::time::timeout(timeout, self.0.tracker.wait()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    #[tokio::test]
    async fn shutdown_ends_plain_tasks_and_waits_for_graceful_ones() {
        let g = TaskGroup::new();
        let done = Arc::new(AtomicBool::new(false));
        g.spawn(std::future::pending());
        g.spawn_graceful({
            let g = g.clone();
            let done = done.clone();
            async move {
                g.stopped().await;
                done.store(true, SeqCst);
            }
        });
        assert!(g.shutdown(Duration::from_secs(5)).await);
        assert!(done.load(SeqCst) && g.is_stopped());
    }
}
