//! Sends each call to a master that can serve it. This module tracks the known masters and their
//! leader, follows redirects, and retries with backoff.

use super::{ATTEMPT_TIMEOUT, MasterClient};
use crate::channel::{endpoint, error_from_status, to_master};
use efc_common::backoff::Backoff;
use efc_common::{Error, Kind, Result, Retry};
use efc_proto::control::cluster_client::ClusterClient;
use efc_proto::control::leases_client::LeasesClient;
use efc_proto::control::{LeaseClientMessage, LeaseServerMessage, StatusReply};
use efc_proto::lease::MESSAGE_BYTES_MAX;
use efc_proto::owner::KEY_HEADER;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// The initial delay after all known masters have failed. It doubles up to [`BACKOFF_MAX`], with
/// jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// How much each client of the cluster lengthens that delay, and the limit. When a leader dies, the
/// retries of thousands would otherwise keep the other masters too busy to elect one.
const DELAY_PER_CLIENT: Duration = Duration::from_micros(500);
const CROWD_DELAY_MAX: Duration = Duration::from_secs(5);
/// How often a successful call also refreshes the list of masters.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a reply. Replies to list calls can be large.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// What a client has learned about the group.
#[derive(Default)]
pub(super) struct KnownMasters {
    /// The addresses reported by the masters themselves.
    discovered: Vec<String>,
    discovered_at: Option<Instant>,
    leader: Option<String>,
    /// The number of sessions and workers.
    clients: u32,
    /// The round-robin position, used while the leader is unknown.
    next: usize,
    channels: HashMap<String, Channel>,
}

/// Which masters can serve a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Leader,
    Any,
}

impl MasterClient {
    /// Returns the addresses of all known masters, starting with the configured ones.
    pub fn addrs(&self) -> Vec<String> {
        let known = self.shared.known.lock();
        let mut all = self.shared.seeds.clone();
        all.extend(known.discovered.iter().filter(|a| !self.shared.seeds.contains(a)).cloned());
        all
    }

    /// Returns the address of the last known leader.
    pub fn leader(&self) -> Option<String> {
        self.shared.known.lock().leader.clone()
    }

    /// Discards the connection to `addr`, so that the next call resolves the name again. The name
    /// may now point to a different host.
    pub fn disconnect(&self, addr: &str) {
        self.shared.known.lock().channels.remove(addr);
    }

    /// Sends the calls for `addr` through `channel`, such as one to a master in this process.
    pub fn set_channel(&self, addr: &str, channel: Channel) {
        self.shared.known.lock().channels.insert(addr.into(), channel);
    }

    /// Makes one attempt to open a lease stream to the presumed leader.
    ///
    /// # Errors
    /// Returns [`Kind::NotLeader`] or any other call error. The next attempt then follows the
    /// redirect or tries the next master.
    pub(crate) async fn open_lease_stream(
        &self,
        mut outgoing: mpsc::Receiver<LeaseClientMessage>,
    ) -> Result<Streaming<LeaseServerMessage>> {
        let addr = self.target();
        let stream = futures::stream::poll_fn(move |cx| outgoing.poll_recv(cx));
        let mut client = LeasesClient::new(self.channel(&addr)?).max_decoding_message_size(MESSAGE_BYTES_MAX);
        match client.talk(self.request(stream)).await {
            Ok(reply) => {
                self.shared.known.lock().leader = Some(addr);
                Ok(reply.into_inner())
            }
            Err(status) => {
                let e = error_from_status(&status);
                self.record_failure(&addr, &e);
                Err(e)
            }
        }
    }

    /// Updates the known leader after a stream failed. The error may contain a redirect.
    pub(crate) fn record_stream_error(&self, e: &Error) {
        if let Some(addr) = self.leader() {
            self.record_failure(&addr, e);
        }
    }

    /// Returns a random delay that spreads the retries of all clients of the cluster.
    pub(crate) fn retry_jitter(&self) -> Duration {
        let most = CROWD_DELAY_MAX.min(DELAY_PER_CLIENT * self.shared.known.lock().clients);
        Backoff::new(most, most).jittered()
    }

    /// Forgets an unresponsive leader, so that the next call searches for a new one.
    pub(crate) fn forget_leader(&self) {
        self.shared.known.lock().leader = None;
    }

    pub(super) async fn call<Q, A, F, Fu>(&self, route: Route, request: &Q, rpc: F) -> Result<A>
    where
        Q: Clone,
        F: Fn(ClusterClient<Channel>, Request<Q>) -> Fu,
        Fu: Future<Output = std::result::Result<Response<A>, Status>>,
    {
        self.call_within(route, Duration::ZERO, request, rpc).await
    }

    /// Retries a call until it succeeds, fails permanently or times out. `wait` extends each
    /// attempt's timeout for calls that block on the master, such as long polls.
    pub(super) async fn call_within<Q, A, F, Fu>(&self, route: Route, wait: Duration, request: &Q, rpc: F) -> Result<A>
    where
        Q: Clone,
        F: Fn(ClusterClient<Channel>, Request<Q>) -> Fu,
        Fu: Future<Output = std::result::Result<Response<A>, Status>>,
    {
        let end = Instant::now() + self.deadline;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut failures = 0;
        // The masters that rejected the certificate, or whose own certificate was rejected.
        let mut refusals = BTreeMap::new();
        loop {
            let addr = self.target();
            let attempt_timeout = ATTEMPT_TIMEOUT.min(end - Instant::now()) + wait;
            let error = match self.attempt(&addr, attempt_timeout, request, &rpc).await {
                Ok(reply) => {
                    self.record_success(&addr, route).await;
                    return Ok(reply);
                }
                Err(e) => e,
            };
            if error.retry() == Retry::Never || error.is(Kind::Exhausted) {
                return Err(error);
            }
            let redirected = self.record_failure(&addr, &error);
            failures += 1;
            if error.is(Kind::PermissionDenied) {
                refusals.insert(addr, error.share());
            }
            // Follow the first redirects immediately, but do not spin if two masters point at each
            // other.
            if redirected && failures <= 2 {
                continue;
            }
            let masters = self.addrs().len();
            let jitter = if failures >= masters { backoff.jittered() } else { Duration::ZERO };
            // One master may have outdated certificates while the others elect a leader, so give
            // up early only if all of them refuse.
            if refusals.len() >= masters || Instant::now() + jitter >= end {
                return Err(match refusals.pop_first() {
                    Some((master, refusal)) => refusal.with("master", master),
                    None => self.unavailable_error(error),
                });
            }
            let pause = jitter.max(self.retry_jitter().min(end.saturating_duration_since(Instant::now()) / 2));
            if pause > Duration::from_millis(1) {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Wraps `message` in a request that carries the owner key.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let mut key = AsciiMetadataValue::try_from(format!("{:032x}", self.owner_key)).expect("digits are ASCII");
        key.set_sensitive(true);
        request.metadata_mut().insert(KEY_HEADER, key);
        request
    }

    async fn attempt<Q, A, F, Fu>(&self, addr: &str, deadline: Duration, request: &Q, rpc: &F) -> Result<A>
    where
        Q: Clone,
        F: Fn(ClusterClient<Channel>, Request<Q>) -> Fu,
        Fu: Future<Output = std::result::Result<Response<A>, Status>>,
    {
        let mut r = self.request(request.clone());
        r.set_timeout(deadline);
        match timeout(deadline, rpc(self.client(addr)?, r)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(match error_from_status(&status) {
                e if e.is(Kind::Unsupported) => e.with("master", addr),
                e => e,
            }),
            Err(_) => Err(Error::new(Kind::Timeout, "the master did not answer in time")),
        }
    }

    fn unavailable_error(&self, last: Error) -> Error {
        let text = match self.shared.trust.is_insecure() {
            true => {
                "no leading master answered in time; are the masters running, and do they use --insecure like \
                 this process?"
            }
            false => "no leading master answered in time; are the masters running?",
        };
        Error::new(Kind::Unavailable, text).with("masters", self.addrs().join(",")).caused_by(last)
    }

    /// Returns the master to try next, which is the leader if known and otherwise each master in
    /// turn.
    fn target(&self) -> String {
        let all = self.addrs();
        let mut known = self.shared.known.lock();
        if let Some(l) = &known.leader {
            return l.clone();
        }
        let i = known.next % all.len();
        known.next = known.next.wrapping_add(1);
        all[i].clone()
    }

    /// Records a failed attempt. Returns `true` if the error redirected to a different leader.
    fn record_failure(&self, addr: &str, e: &Error) -> bool {
        let mut known = self.shared.known.lock();
        match e.context("leader").filter(|l| e.is(Kind::NotLeader) && !l.is_empty()) {
            Some(l) if l != addr => {
                known.leader = Some(l.to_string());
                return true;
            }
            // A master never redirects to itself, so this connection must lead to the wrong master.
            // The host name may have resolved to an old IP address. Reconnect to resolve it again.
            Some(_) => drop(known.channels.remove(addr)),
            None => {}
        }
        if known.leader.as_deref() == Some(addr) {
            known.leader = None;
        }
        false
    }

    /// Records a successful attempt, and refreshes the list of masters if that is due.
    async fn record_success(&self, addr: &str, route: Route) {
        let learn = {
            let mut known = self.shared.known.lock();
            if route == Route::Leader {
                known.leader = Some(addr.to_string());
            }
            let due = known.discovered_at.is_none_or(|t| t.elapsed() >= DISCOVERY_INTERVAL);
            if due {
                // Set this even if the refresh fails, so that it is not retried on every call.
                known.discovered_at = Some(Instant::now());
            }
            due
        };
        if learn {
            let brief = self.with_deadline(DISCOVERY_TIMEOUT);
            if let Err(e) = brief.status_of(addr).await {
                tracing::debug!(master = addr, error = %e, "the list of masters was not refreshed");
            }
        }
    }

    pub(super) fn update_masters(&self, status: &StatusReply) {
        if status.masters.is_empty() {
            return;
        }
        let mut known = self.shared.known.lock();
        known.discovered_at = Some(Instant::now());
        known.clients = status.sessions.saturating_add(status.workers).try_into().unwrap_or(u32::MAX);
        known.discovered = status.masters.iter().map(|m| m.addr.clone()).filter(|a| endpoint(a).is_ok()).collect();
        let keep: Vec<String> = known.discovered.iter().chain(&self.shared.seeds).cloned().collect();
        known.channels.retain(|a, _| keep.contains(a));
        if status.leader && !status.leader_addr.is_empty() {
            known.leader = Some(status.leader_addr.clone());
        }
    }

    pub(super) fn client(&self, addr: &str) -> Result<ClusterClient<Channel>> {
        Ok(ClusterClient::new(self.channel(addr)?).max_decoding_message_size(REPLY_BYTES_MAX))
    }

    fn channel(&self, addr: &str) -> Result<Channel> {
        let mut known = self.shared.known.lock();
        let channel = match known.channels.get(addr) {
            Some(c) => c.clone(),
            None => {
                let c = to_master(addr, &self.shared.trust)?;
                known.channels.insert(addr.to_string(), c.clone());
                c
            }
        };
        Ok(channel)
    }
}
