//! Delivers the result of an operation in the order that keeps a downstream cache correct.
//!
//! An operation commits the journal first, so that a successor knows every id that the caller
//! knows. The caller then gets the result. The lease guards are dropped last. Giving up a lease
//! waits for its guards, so the invalidation that follows covers whatever the caller has cached.

use super::dispatch::is_fault;
use super::leases::freshness::RequestGuards;
use super::{FsCore, inline};
use crate::waits::Call;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result, span};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use tokio::sync::oneshot;

/// A result together with the guards that must outlive its delivery.
pub(crate) struct Held<T> {
    pub(crate) value: T,
    pub(crate) guards: RequestGuards,
    /// Runs after the delivery, and before the guards are dropped.
    pub(crate) afterwards: Option<BoxFuture<'static, ()>>,
}

impl<T> Held<T> {
    pub(crate) fn new(value: T, guards: RequestGuards) -> Held<T> {
        Held { value, guards, afterwards: None }
    }
}

/// The result of an operation, which is either at hand or needs a wait.
///
/// A caller with a [`Downstream`](crate::Downstream) cache must fill that cache inside
/// [`Answer::deliver`]. Other callers can simply `await` the answer. Either way, an operation that
/// has started runs to its end unless the file system stops.
#[must_use = "an operation does nothing until its answer is delivered or awaited"]
pub struct Answer<T>(Progress<T>);

enum Progress<T> {
    Now(Result<(T, RequestGuards)>),
    /// It has no call if no application waits for it.
    Later(Arc<FsCore>, Option<Call>, BoxFuture<'static, Result<Held<T>>>),
}

impl<T: Send + 'static> Answer<T> {
    /// Calls `reply` with the result, and never blocks. `reply` runs on this thread unless the
    /// operation has to wait. It is dropped without a call if the file system stops first.
    ///
    /// No recall can invalidate the result before `reply` returns.
    pub fn deliver(self, reply: impl FnOnce(Result<T>) + Send + 'static) {
        match self.0 {
            Progress::Now(Ok((value, _guards))) => reply(Ok(value)),
            Progress::Now(Err(e)) => reply(Err(e)),
            Progress::Later(core, call, work) => {
                let wait = call.map(|call| (call, core.source.activity.waits.begin(call)));
                let work = async move {
                    let outcome = match wait {
                        Some((call, mut wait)) => {
                            let outcome = wait.run(work).await;
                            wait.error = outcome.as_ref().err().map(Error::kind).filter(|kind| is_fault(call, *kind));
                            outcome
                        }
                        None => work.await,
                    };
                    match outcome {
                        Ok(Held { value, guards: _guards, afterwards }) => {
                            reply(Ok(value));
                            OptionFuture::from(afterwards).await;
                        }
                        Err(e) => reply(Err(e)),
                    }
                };
                let _entered = core.runtime.enter();
                inline::start(span::carry(work.boxed()), &core.runtime, &core.tasks);
            }
        }
    }

    /// Names the application thread that waits for the operation. The default is thread 0.
    pub fn for_thread(mut self, thread: u32) -> Answer<T> {
        if let Progress::Later(_, Some(call), _) = &mut self.0 {
            call.thread = thread;
        }
        self
    }

    /// Makes the operation's calls to the origin run on behalf of a user. `actor` is called only if
    /// the operation has to wait, and the origin checks users.
    pub fn by(self, actor: impl FnOnce() -> Actor) -> Answer<T> {
        match self.0 {
            Progress::Later(core, call, work) if core.source.users().acts_for_callers() => {
                Answer(Progress::Later(core, call, actor().run(work).boxed()))
            }
            other => Answer(other),
        }
    }

    pub(crate) fn now(value: T, guards: RequestGuards) -> Answer<T> {
        Answer(Progress::Now(Ok((value, guards))))
    }

    /// Returns a result that depends on no lease.
    pub(crate) fn unguarded(value: T) -> Answer<T> {
        Answer::now(value, RequestGuards::none())
    }

    pub(crate) fn failed(e: Error) -> Answer<T> {
        Answer(Progress::Now(Err(e)))
    }

    pub(crate) fn later<F>(core: &Arc<FsCore>, call: Option<Call>, work: impl FnOnce(Arc<FsCore>) -> F) -> Answer<T>
    where
        F: Future<Output = Result<Held<T>>> + Send + 'static,
    {
        Answer(Progress::Later(core.clone(), call, work(core.clone()).boxed()))
    }

    /// Completes the operation as a part of another one, which then owns the guards.
    pub(crate) async fn held(self) -> Result<Held<T>> {
        match self.0 {
            Progress::Now(result) => result.map(|(value, guards)| Held::new(value, guards)),
            Progress::Later(_, _, work) => work.await,
        }
    }
}

impl<T: Send + 'static> IntoFuture for Answer<T> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'static, Result<T>>;

    fn into_future(self) -> Self::IntoFuture {
        let (reply, result) = oneshot::channel();
        self.deliver(|result| drop(reply.send(result)));
        result.map(|r| r.unwrap_or_else(|_| Err(Error::new(Kind::Cancelled, "the file system has stopped")))).boxed()
    }
}
