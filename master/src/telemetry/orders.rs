//! Delivers *orders*, the dashboard's commands to mounts and workers.
//!
//! Mounts do not listen on a port, so each keeps a long poll open to the leader. An order fails
//! unless it is delivered to a poll within a few seconds. Orders are never queued, so they cannot
//! start long after they were issued.

use super::Telemetry;
use super::reports::address;
use efc_client::master::ORDER_POLL;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, Order, OrderResult, Reporter};
use efc_trust::Peer;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The timeout for an order, whose result a browser waits for. If a remote browser has no client
/// certificate, the HTTP server closes the connection after ten seconds, so this must be shorter.
const ORDER_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct Orders {
    /// The open long polls, by the id of the mount or worker.
    polls: HashMap<String, oneshot::Sender<Order>>,
    /// The callers that are waiting for a result, by order id.
    results: HashMap<u64, oneshot::Sender<OrderResult>>,
}

impl Orders {
    pub(super) fn forget_closed(&mut self) {
        self.polls.retain(|_, poll| !poll.is_closed());
        self.results.retain(|_, result| !result.is_closed());
    }
}

impl Telemetry {
    /// Waits for the next order for a mount or worker. Returns an empty order if the poll times
    /// out. The job in an order then belongs to `owner`.
    pub(crate) async fn next_order(&self, peer: &Peer, owner: String, reporter: &Reporter) -> Result<Order> {
        let (poll, order) = oneshot::channel();
        self.orders.lock().polls.insert(address(peer, &owner, reporter)?, poll);
        // Check the leadership periodically. A watch would wake thousands of open polls for each
        // log entry.
        let deposed = async {
            while self.node.view().leads {
                sleep(Duration::from_secs(2)).await;
            }
        };
        tokio::select! {
            Ok(order) = order => {
                let given = order.job.clone().map(|job| self.update_job(Job { owner, ..job }));
                given.transpose().map(|_| order)
            }
            () = sleep(ORDER_POLL) => Ok(Order::default()),
            () = deposed => Err(self.node.not_leader()),
        }
    }

    /// Delivers the result of an order to the request that is waiting for it.
    pub(crate) fn finish_order(&self, result: OrderResult) {
        if let Some(page) = self.orders.lock().results.remove(&result.id) {
            // The dashboard request that was waiting for this result may have been cancelled.
            let _ = page.send(result);
        }
    }

    /// Sends an order to the mount with the given id, and returns its reply.
    pub(crate) async fn order(&self, mount: &str, action: Action, argument: &str) -> Result<String> {
        self.send(mount, Order { action: action.into(), argument: argument.into(), ..Order::default() }).await
    }

    pub(super) async fn send(&self, to: &str, mut order: Order) -> Result<String> {
        // The id is random, so that only the recipient can submit the result.
        order.id = rand::random_range(1..=u64::MAX);
        let (page, result) = oneshot::channel();
        self.orders.lock().results.insert(order.id, page);
        let deliver = || self.orders.lock().polls.remove(to).is_some_and(|poll| poll.send(order.clone()).is_ok());
        let answered = async {
            while !deliver() {
                sleep(Duration::from_millis(20)).await;
            }
            result.await
        };
        match timeout(ORDER_TIMEOUT, answered).await {
            Ok(Ok(result)) if result.failed => Err(Error::new(Kind::Invalid, result.text)),
            Ok(Ok(result)) => Ok(result.text),
            _ => Err(Error::new(Kind::Timeout, "the process did not answer in time; run the command on its node")),
        }
    }

    /// Returns whether the process with this id is waiting for an order.
    pub(super) fn is_polling(&self, id: &str) -> bool {
        self.orders.lock().polls.get(id).is_some_and(|poll| !poll.is_closed())
    }
}
