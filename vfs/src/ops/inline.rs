//! Starts a request's future on the thread that received the request.
//!
//! Most requests finish in their first poll, faster than a handoff to another thread would take. A
//! future that has to wait is parked, and becomes a task only when it is woken. Spawning it at once
//! would wake a runtime thread just to find that the future is still waiting.

use efc_common::task::TaskGroup;
use futures::future::{BoxFuture, FutureExt, OptionFuture, Select, select};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use tokio::runtime::Handle;

#[derive(Default)]
struct State {
    /// The future and the group's stop signal, from the end of the first poll until the task runs.
    parked: Option<Select<BoxFuture<'static, ()>, BoxFuture<'static, ()>>>,
    is_woken: bool,
}

/// The waker of a future's first poll.
struct Starter {
    state: Mutex<State>,
    runtime: Handle,
    tasks: TaskGroup,
}

impl Starter {
    /// Applies `change`, and spawns the task if that makes the future both parked and woken.
    fn update(self: Arc<Self>, change: impl FnOnce(&mut State)) {
        let is_due = |state: &State| state.is_woken && state.parked.is_some();
        let mut state = self.state.lock();
        let was_due = is_due(&state);
        change(&mut state);
        if was_due || !is_due(&state) {
            return;
        }
        drop(state);
        // The task takes the future only when it runs. A runtime that has shut down drops the task
        // right here, and the future's destructor may need a lock that the waking thread holds.
        let _entered = self.runtime.enter();
        let starter = self.clone();
        self.tasks.spawn_graceful(async move {
            let work = starter.state.lock().parked.take();
            OptionFuture::from(work).await;
        });
    }
}

impl Wake for Starter {
    fn wake(self: Arc<Self>) {
        self.update(|state| state.is_woken = true);
    }
}

/// Polls `work` once, and continues it as a task of `tasks` when it can make progress. Like any
/// task, it is dropped when the group stops. The caller must have entered `runtime`.
pub(crate) fn start(mut work: BoxFuture<'static, ()>, runtime: &Handle, tasks: &TaskGroup) {
    let starter = Arc::new(Starter { state: Mutex::default(), runtime: runtime.clone(), tasks: tasks.clone() });
    let waker = Waker::from(starter.clone());
    let mut context = Context::from_waker(&waker);
    if work.poll_unpin(&mut context).is_ready() {
        return;
    }
    let tasks = tasks.clone();
    let mut stopped = async move { tasks.stopped().await }.boxed();
    if stopped.poll_unpin(&mut context).is_pending() {
        starter.update(|state| state.parked = Some(select(work, stopped)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    /// Starts a future that awaits `wait`. The result says whether it finished or was dropped.
    fn started(tasks: &TaskGroup, wait: impl Future + Send + 'static) -> impl Future<Output = bool> {
        let (done, outcome) = oneshot::channel();
        let work = async move {
            wait.await;
            done.send(()).expect("the test is waiting");
        };
        start(Box::pin(work), &Handle::current(), tasks);
        async { timeout(Duration::from_secs(10), outcome).await.expect("the future was lost").is_ok() }
    }

    #[tokio::test]
    async fn a_future_continues_whenever_it_is_woken_and_is_dropped_when_its_group_stops() {
        let tasks = TaskGroup::new();
        assert!(started(&tasks, async {}).await);
        assert!(started(&tasks, tokio::task::yield_now()).await);
        assert!(started(&tasks, tokio::time::sleep(Duration::from_millis(5))).await);

        let (wake, woken) = oneshot::channel();
        let outcome = started(&tasks, woken);
        std::thread::spawn(move || wake.send(()));
        assert!(outcome.await, "a thread outside the runtime woke the future");

        let outcome = started(&tasks, std::future::pending::<()>());
        tasks.cancel();
        assert!(!outcome.await);
    }

    /// The waking thread may hold a lock that the future's destructor needs.
    #[test]
    fn a_wake_after_the_runtime_has_shut_down_does_not_drop_the_future() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
        let handle = runtime.handle().clone();
        let alive = Arc::new(());
        let (wake, woken) = oneshot::channel::<()>();
        let held = alive.clone();
        start(Box::pin(woken.map(move |_| drop(held))), &handle, &TaskGroup::new());
        drop(runtime);
        drop(wake);
        assert_eq!(Arc::strong_count(&alive), 2);
    }
}
