//! Repeats a request at the second owner if the first one lags (decision 0038).
//!
//! A worker that waits for the origin is not at fault, and asking another would fetch the data
//! twice. We therefore judge its connections, not the request. A worker *lags* if it leaves a ping
//! unanswered, or if a payload takes much longer to arrive than those of the other workers.

use super::PeersState;
use super::pool::Remote;
use crate::wire::Connection;
use efc_common::Result;
use efc_common::metrics::counter;
use futures::future::select_ok;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A payload must take this many times as long as those of the other workers, and as `hedge_after`.
const TRANSFER_FACTOR: u32 = 3;

impl PeersState {
    /// Returns the outcome of `first`, which waits for `remote`. If that worker lags, `second` runs
    /// too. If it then wins, the worker is avoided for a while.
    pub(super) async fn hedged<T>(
        &self,
        remote: &Arc<Remote>,
        first: impl Future<Output = Result<T>>,
        second: Option<impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        let hedge = async {
            let second = second?;
            // Most requests never get further than this sleep, so they need not pay for the rest.
            sleep(self.options.hedge_after / 2).await;
            Box::pin(self.hedge(remote, second)).await
        };
        tokio::select! {
            biased;
            outcome = first => outcome,
            Some(value) = hedge => Ok(value),
        }
    }

    async fn hedge<T>(&self, remote: &Arc<Remote>, second: impl Future<Output = Result<T>>) -> Option<T> {
        while !(self.lags(remote).await && self.hedges.try_spend()) {
            sleep(self.options.hedge_after / 2).await;
        }
        counter!("efc_hedges_total", "against" => "worker", "outcome" => "sent").increment(1);
        let value = second.await.ok()?;
        counter!("efc_hedges_total", "against" => "worker", "outcome" => "won").increment(1);
        self.pool.avoid(remote);
        Some(value)
    }

    async fn lags(&self, remote: &Arc<Remote>) -> bool {
        let connections = remote.connections();
        let after = self.options.hedge_after;
        let longest = connections.iter().filter_map(|conn| conn.receiving_for()).max().unwrap_or_default();
        let is_slow = |usual: Duration| longest > TRANSFER_FACTOR * usual.max(after);
        if longest > after && self.pool.median_of_others(remote, Connection::payload_time).is_some_and(is_slow) {
            return true;
        }
        let silent = Vec::from_iter(connections.iter().filter(|conn| conn.silent_for() >= after / 2));
        if silent.is_empty() {
            return false;
        }
        let limit = self.pool.median_of_others(remote, Connection::handshake_time).unwrap_or_default().max(after / 2);
        let ignores_ping = |conn: &'_ &Arc<Connection>| {
            let conn = Arc::clone(conn);
            Box::pin(async move {
                let begun = Instant::now();
                let is_silent = conn.ping(&self.pool.identity(), limit).await.is_err() && conn.silent_for() >= limit;
                // If our own timer is late, this process may just not have read the answer.
                (is_silent && conn.broken().is_none() && begun.elapsed() < limit + after / 4).then_some(()).ok_or(())
            })
        };
        select_ok(Vec::from_iter(silent.iter().map(ignores_ping))).await.is_ok()
    }
}
