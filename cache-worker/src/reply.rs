//! Queues the replies to a request for its connection's write loop.

use crate::shares::Shares;
use crate::socket::{Outgoing, PayloadPart};
use bytes::Bytes;
use efc_common::limit::{ByteBudget, Reservation};
use efc_common::{Error, Kind, Result};
use efc_proto::frame::{self, Message};
use efc_proto::status::to_fail;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Sends the replies to one request.
#[derive(Clone)]
pub(crate) struct Replier {
    out: mpsc::Sender<Outgoing>,
    request: u64,
    window: ByteBudget,
    /// For a client on the network, the link to it and the id of its dataset.
    link: Option<(Arc<Shares>, u64)>,
}

impl Replier {
    pub(crate) fn new(
        out: mpsc::Sender<Outgoing>,
        request: u64,
        window: ByteBudget,
        link: Option<(Arc<Shares>, u64)>,
    ) -> Replier {
        Replier { out, request, window, link }
    }

    /// Returns whether data may have to wait for its share of the bandwidth.
    pub(crate) fn is_paced(&self) -> bool {
        self.link.as_ref().is_some_and(|(shares, _)| shares.bandwidth() > 0)
    }

    /// Queues a reply frame, waiting while the queue is full. `bulk` is the total length of
    /// `parts`.
    pub(crate) async fn send(
        &self,
        message: &Message,
        parts: Vec<PayloadPart>,
        bulk: usize,
        holds: Vec<Arc<Reservation>>,
    ) -> Result<()> {
        let head = frame::encode_head(self.request, 0, message, bulk)?;
        if bulk > 0
            && let Some((shares, dataset)) = &self.link
        {
            shares.pace(*dataset, bulk as u64).await;
        }
        let gone = |_| Error::new(Kind::Cancelled, "the client has disconnected");
        self.out.send(Outgoing { head, parts, _holds: holds }).await.map_err(gone)
    }

    pub(crate) async fn message(&self, message: impl Into<Message>) -> Result<()> {
        self.send(&message.into(), Vec::new(), 0, Vec::new()).await
    }

    pub(crate) async fn bulk(&self, message: impl Into<Message>, bulk: Bytes) -> Result<()> {
        let len = bulk.len();
        self.send(&message.into(), vec![PayloadPart::Bytes(bulk)], len, Vec::new()).await
    }

    /// Sends an error reply. Does nothing if the client has disconnected.
    pub(crate) async fn fail(&self, e: &Error, item: u32) {
        let _ = self.message(to_fail(e, item)).await;
    }

    /// Returns the connection's budget for reply data that is buffered until it can be sent.
    pub(crate) fn window(&self) -> &ByteBudget {
        &self.window
    }
}
