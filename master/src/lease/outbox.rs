//! Queues the leader's messages to one session.
//!
//! One unlock can wake thousands of waiters, and one rename can recall thousands of leases. Neither
//! may cost the session its life. So renewals have a queue of their own, which is sent first.
//! Leases and locks have one each, and a full queue drops the message. That is safe, because the
//! session repeats unanswered requests and the engine repeats unanswered recalls.

use efc_common::Error;
use efc_proto::control::LeaseServerMessage;
use efc_proto::lease::{LIST_MAX, ServerMessage, down_to_wire};
use efc_proto::status::to_status;
use futures::StreamExt;
use futures::stream::{self, BoxStream, PollNext, Stream};
use tokio::sync::mpsc;
use tonic::Status;

/// The capacity of the queue for the welcome, renewals and the final error.
const SESSION_QUEUE: usize = 64;
/// The capacity of the queues for leases and for locks.
const NOTICE_QUEUE: usize = 4096;
/// The most replies that one lease request can have.
const REPLIES_MAX: usize = LIST_MAX;

/// A message to a session, or the error that ends its stream.
pub(crate) type OutgoingMessage = Result<LeaseServerMessage, Status>;

/// The sending side of a session's stream. Dropping it ends the stream.
pub(super) struct Outbox {
    session: mpsc::Sender<OutgoingMessage>,
    /// Hints share this queue, because a grant must not overtake the news of a rename.
    leases: mpsc::Sender<OutgoingMessage>,
    locks: mpsc::Sender<OutgoingMessage>,
}

impl Outbox {
    /// Returns an empty outbox, and the stream of its messages.
    pub(super) fn new() -> (Outbox, BoxStream<'static, OutgoingMessage>) {
        let (session, session_messages) = queue(SESSION_QUEUE);
        let (leases, lease_messages) = queue(NOTICE_QUEUE);
        let (locks, lock_messages) = queue(NOTICE_QUEUE);
        let notices = stream::select(lease_messages, lock_messages);
        let messages = stream::select_with_strategy(session_messages, notices, |(): &mut ()| PollNext::Left);
        (Outbox { session, leases, locks }, messages.boxed())
    }

    /// Queues a message, or drops it if its queue is full.
    pub(super) fn send(&self, message: &ServerMessage) {
        let queue = match message {
            ServerMessage::Welcome(_) | ServerMessage::Renewed { .. } | ServerMessage::NotRenewed { .. } => {
                &self.session
            }
            ServerMessage::Lease(_) | ServerMessage::Hint(_) => &self.leases,
            ServerMessage::Lock(_) => &self.locks,
        };
        let _ = queue.try_send(Ok(down_to_wire(message)));
    }

    /// Ends the stream with an error, unless the session has stopped reading it.
    pub(super) fn fail(&self, why: &Error) {
        let _ = self.session.try_send(Err(to_status(why)));
    }

    /// Returns whether hints and peeks may be queued. They must leave room for grants and recalls.
    pub(super) fn has_room(&self) -> bool {
        self.leases.capacity() > REPLIES_MAX
    }

    /// Returns a handle that does not keep the stream open.
    pub(super) fn backlog(&self) -> Backlog {
        Backlog(self.leases.downgrade())
    }
}

/// Slows down a session that asks for leases faster than it reads the replies.
pub(crate) struct Backlog(mpsc::WeakSender<OutgoingMessage>);

impl Backlog {
    /// Waits until the replies to one more request would fit. Returns false if the stream is gone.
    pub(crate) async fn wait_for_room(&self) -> bool {
        let Some(queue) = self.0.upgrade() else { return false };
        // A reservation makes the queue look fuller to other senders, so avoid a needless one.
        queue.capacity() >= REPLIES_MAX || queue.reserve_many(REPLIES_MAX).await.is_ok()
    }
}

fn queue(capacity: usize) -> (mpsc::Sender<OutgoingMessage>, impl Stream<Item = OutgoingMessage>) {
    let (sender, mut receiver) = mpsc::channel(capacity);
    (sender, stream::poll_fn(move |context| receiver.poll_recv(context)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::SourceId;
    use efc_common::lock::{LockFile, LockNotice, LockOwner};

    #[tokio::test]
    async fn a_renewal_passes_a_flood_of_lock_notices() {
        let (outbox, messages) = Outbox::new();
        let file = LockFile::new(SourceId([0; 16]), b"file").expect("a short name");
        let notice =
            ServerMessage::Lock(LockNotice::Acknowledged { file, owner: LockOwner(1), version: 1, takes_spans: true });
        for _ in 0..3 * NOTICE_QUEUE {
            outbox.send(&notice);
        }
        assert!(outbox.has_room() && outbox.backlog().wait_for_room().await);
        let renewal = ServerMessage::Renewed { renewal: 7 };
        outbox.send(&renewal);
        drop(outbox);
        let sent: Vec<LeaseServerMessage> = messages.map(|message| message.expect("no error")).collect().await;
        assert_eq!(sent[0], down_to_wire(&renewal));
        assert_eq!(sent.len(), 1 + NOTICE_QUEUE);
    }
}
