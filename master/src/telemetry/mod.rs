//! Collects and stores the data that the dashboard shows (decision 0018).
//!
//! The leader receives usage `reports` from mounts and workers, and sends them `orders` (commands
//! from the dashboard). Every ten seconds it stores the accumulated counters as a *frame*. Frames,
//! events and `jobs` make up the `history`, which all masters copy from each other. The leader's
//! own `rounds` find out how much of a dataset is cached, and load what `pins` lack.
//!
//! Leases and reads never depend on this module, and its background failures do not stop the
//! master.

mod alerts;
mod changes;
mod export;
pub(crate) mod frames;
pub(crate) mod history;
mod jobs;
mod mirrors;
mod orders;
mod pins;
pub(crate) mod reports;
pub(crate) mod rounds;

pub use alerts::{Alert, Severity};
pub use frames::{LEVELS, Level};
pub use history::History;

use crate::coordinator::Heartbeats;
use crate::raft::RaftNode;
use efc_client::master::MasterClient;
use efc_common::Result;
use efc_common::events::{self, EventKind};
use efc_common::task::TaskGroup;
use efc_common::units::now_us;
use efc_proto::control::{MasterNode, StatusReply};
use efc_proto::telemetry::{Event, HistoryCursor};
use efc_proto::usage::UsageSums;
use frames::SECOND_US;
use futures::future::join_all;
use history::Series;
use orders::Orders;
use parking_lot::Mutex;
use reports::LatestReports;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::sleep;

const COPY_EVERY: Duration = Duration::from_secs(1);
const COPY_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of events queued per second. Further events are dropped, except for
/// operators' changes.
const EVENTS_QUEUED_MAX: usize = 256;
const EVENT_BYTES_MAX: usize = 1024;

/// The dashboard's state in one master.
pub(crate) struct Telemetry {
    pub(crate) node: Arc<RaftNode>,
    pub(crate) masters: MasterClient,
    pub(crate) history: History,
    pub(crate) latest: Mutex<LatestReports>,
    /// The last status of each other master, or `None` if it did not reply.
    pub(crate) other_masters: Mutex<BTreeMap<u64, Option<StatusReply>>>,
    pub(crate) heartbeats: Arc<Heartbeats>,
    orders: Mutex<Orders>,
    rounds: Mutex<rounds::Rounds>,
    /// The sums for `/metrics`.
    exported: Mutex<UsageSums>,
    queued_events: Mutex<Vec<(Series, Event)>>,
    last_time: Mutex<u64>,
    updating_job: Mutex<()>,
    tasks: TaskGroup,
}

impl Telemetry {
    /// Loads the history and starts the tasks that maintain it.
    pub(crate) fn start(node: Arc<RaftNode>, tasks: &TaskGroup) -> Result<Arc<Telemetry>> {
        let telemetry = Arc::new(Telemetry {
            masters: MasterClient::new(vec![node.advertise().into()], node.trust())?,
            history: History::load(node.local_table())?,
            node,
            latest: Mutex::default(),
            other_masters: Mutex::default(),
            heartbeats: Arc::default(),
            orders: Mutex::default(),
            rounds: Mutex::default(),
            exported: Mutex::default(),
            queued_events: Mutex::default(),
            last_time: Mutex::default(),
            updating_job: Mutex::default(),
            tasks: tasks.clone(),
        });
        tasks.spawn(telemetry.clone().run_timer());
        tasks.spawn(telemetry.clone().copy_histories());
        tasks.spawn(telemetry.clone().watch_ring());
        tasks.spawn(telemetry.clone().keep_pins());
        tasks.spawn(telemetry.clone().watch_jobs());
        Ok(telemetry)
    }

    /// Returns a strictly increasing timestamp in microseconds. Events and jobs use it as their
    /// key.
    fn unique_time(&self) -> u64 {
        let mut last = self.last_time.lock();
        *last = now_us().max(*last + 1);
        *last
    }

    fn queue(&self, kind: EventKind, author: &str, text: &str, link: &str) {
        let at_us = self.unique_time();
        let text = text[..text.floor_char_boundary(EVENT_BYTES_MAX)].into();
        let event = Event { at_us, kind: kind.name().into(), text, author: author.into(), link: link.into() };
        let mut queue = self.queued_events.lock();
        if kind == EventKind::Change {
            queue.push((Series::Changes, event));
        } else if queue.len() < EVENTS_QUEUED_MAX {
            queue.push((Series::Events, event));
        }
    }

    /// Records an event. `link` points to the page with the details.
    pub(crate) fn event(&self, kind: EventKind, text: &str, link: &str) {
        self.queue(kind, "", text, link);
    }

    /// Records a change made by `author`.
    pub(crate) fn change(&self, author: &str, text: &str, link: &str) {
        self.queue(EventKind::Change, author, text, link);
    }

    /// Writes the queued events to the history. Blocks on disk I/O.
    pub(crate) fn store_events(&self) -> Result<()> {
        for (kind, text) in events::take() {
            self.event(kind, &text, "/nodes");
        }
        let queued = std::mem::take(&mut *self.queued_events.lock());
        for (series, event) in &queued {
            self.history.put(*series, event.at_us, 0, event)?;
        }
        Ok(())
    }

    /// Stores the queued events every second, and closes the current frame when its time is up.
    async fn run_timer(self: Arc<Self>) {
        let mut open_since = LEVELS[0].start_of(now_us());
        let mut failing = false;
        loop {
            sleep(Duration::from_micros(SECOND_US - now_us() % SECOND_US)).await;
            let this = self.clone();
            let tick = LEVELS[0].start_of(now_us());
            let has_ended = std::mem::replace(&mut open_since, tick) != tick;
            let work =
                move || this.store_events().and_then(|()| if has_ended { this.close_frame(tick) } else { Ok(()) });
            match spawn_blocking(work).await {
                Ok(Err(e)) if !std::mem::replace(&mut failing, true) => {
                    tracing::warn!(error = %e, "the dashboard's history cannot be written")
                }
                Ok(Ok(())) if has_ended => failing = false,
                _ => {}
            }
        }
    }

    /// Stores the frame that ends at `now`, then rolls up and trims the history.
    fn close_frame(&self, now: u64) -> Result<()> {
        let start = now - LEVELS[0].span_us;
        let leads = self.node.view().leads;
        // An earlier leader with a fast clock may already have written this frame. In that case,
        // keep our counters for the next frame.
        if self.history.weights(Series::Datasets(0), start..now).is_empty() {
            let frame = std::mem::take(&mut self.latest.lock().open_frame);
            for (workload, usage) in frame.rows() {
                self.exported.lock().add(workload, usage);
            }
            if leads || !frame.is_empty() {
                self.history.put_frame(0, start, frame)?;
            }
        }
        self.latest.lock().forget_old();
        self.orders.lock().forget_closed();
        self.history.roll_up(now)?;
        self.history.trim(now)?;
        if now == LEVELS[2].start_of(now) { self.forget_idle_workloads(now) } else { Ok(()) }
    }

    /// Waits until the history so far would outlast this master, unless the others lag.
    pub(crate) async fn await_second_copy(&self) {
        if self.node.view().masters.len() > 1 {
            let _ = tokio::time::timeout(2 * COPY_EVERY, self.history.await_copy()).await;
        }
    }

    async fn copy_histories(self: Arc<Self>) {
        let mut cursors: BTreeMap<u64, HistoryCursor> = BTreeMap::new();
        loop {
            let view = self.node.view();
            let others = view.masters.iter().filter(|master| master.node != view.node);
            let copied =
                join_all(others.map(|m| self.copy_from(m, cursors.get(&m.node).copied().unwrap_or_default()))).await;
            cursors = copied.iter().map(|(node, cursor, _)| (*node, *cursor)).collect();
            *self.other_masters.lock() = copied.into_iter().map(|(node, _, status)| (node, status)).collect();
            sleep(COPY_EVERY).await;
        }
    }

    /// Copies the records that another master has changed since `cursor`. Returns that master's
    /// node id, the next cursor and its status.
    async fn copy_from(
        &self,
        master: &MasterNode,
        mut cursor: HistoryCursor,
    ) -> (u64, HistoryCursor, Option<StatusReply>) {
        let client = self.masters.with_deadline(COPY_TIMEOUT);
        let status = client.status_of(&master.addr).await.ok().filter(|status| status.node == master.node);
        if status.is_none() {
            client.disconnect(&master.addr);
        }
        while status.is_some()
            && let Ok(changes) = client.history_at(&master.addr, cursor).await
            && !changes.records.is_empty()
            && block_in_place(|| changes.records.iter().all(|record| self.history.merge(record).is_ok()))
        {
            cursor = changes.next.unwrap_or_default();
        }
        (master.node, cursor, status)
    }

    /// Records when workers leave the hash ring. Followers do this too, so that a new leader has
    /// the information.
    async fn watch_ring(self: Arc<Self>) {
        // Skip the old changes that are replayed from the log at startup.
        let _ = self.node.wait(|view| view.leader.is_some() && view.applied >= view.last_log).await;
        let mut epochs = self.node.epochs();
        let mut before = BTreeMap::new();
        loop {
            let ring: BTreeMap<String, u64> = self
                .node
                .read(|s| s.workers().filter(|w| w.in_ring()).map(|w| (w.id.0.clone(), w.capacity_bytes)).collect());
            {
                let departed = &mut self.latest.lock().departed;
                departed.extend(before.into_iter().map(|(id, capacity)| (id, (capacity, Instant::now()))));
                departed.retain(|id, _| !ring.contains_key(id));
            }
            before = ring;
            if epochs.changed().await.is_err() {
                return;
            }
        }
    }
}
