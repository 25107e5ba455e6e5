//! Sends and answers the questions about files that another mount holds (see [`Peek`]).

use super::{LeaseDriver, Leases};
use crate::waits::LeaseWait;
use efc_common::id::Incarnation;
use efc_common::lease::{LeaseRequest, Peek, Peeked, RequestId, Scope};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// How long a question waits before it is sent again. A new leader or a takeover loses it.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// This outlasts a takeover, and the session of a dead holder.
const TIMEOUT: Duration = Duration::from_secs(15);

impl Leases {
    /// Asks the holder of a `file` about its changes. Returns `None` if the mount has no session,
    /// or if no answer has come in time.
    pub(crate) async fn peek(&self, file: &Scope) -> Option<Peeked> {
        let begun = Instant::now();
        let (reply, mut answered) = oneshot::channel();
        // Use a random id. With a counter, a late answer to the previous mount process could match
        // this request.
        let request = RequestId(rand::random());
        {
            let peeks = &mut self.shared.inner.lock().peeks;
            peeks.retain(|_, reply| !reply.is_closed());
            peeks.insert(request, reply);
        }
        let _counted = LeaseWait::begin();
        while begun.elapsed() < TIMEOUT {
            let (asker, incarnation) = self.session()?;
            let question = Peek { asker, request, scope: file.clone(), answer: None };
            self.shared.link.send(incarnation, LeaseRequest::Peek(question));
            if let Ok(answer) = timeout(RESEND_INTERVAL, &mut answered).await {
                return answer.ok();
            }
        }
        None
    }
}

impl LeaseDriver {
    pub(super) fn on_peek(&self, incarnation: Incarnation, peek: &Peek) {
        let Some(answer) = peek.answer.clone() else {
            let answer = Some(self.cache.peek(&peek.scope));
            self.link.send(incarnation, LeaseRequest::Peek(Peek { answer, ..peek.clone() }));
            return;
        };
        if let Some(reply) = self.inner.lock().peeks.remove(&peek.request) {
            _ = reply.send(answer);
        }
    }
}
