//! The web dashboard (see `docs/guides/dashboard.md`).
//!
//! `web` authenticates the visitor, `pages` renders the pages, and `actions` handles the forms that
//! change something. `efc top` and `efc why` request the same pages as JSON.
//!
//! Only the leader receives reports from mounts, so followers forward each request to it. If the
//! leader is unreachable, a follower renders the page from its own data.

mod actions;
mod pages;
mod query;
mod ui;
pub(crate) mod web;

pub use pages::overview::Overview;
pub use pages::workloads::{Column, WorkloadRow, Workloads};

use crate::telemetry::Telemetry;
use efc_common::usage::Usage;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::{PageReply, PageRequest};
use efc_trust::{Peer, Role};
use maud::{Html, html};
use query::Visit;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The path and the title of each page, in the order of the menu.
const PAGES: [(&str, &str); 7] = [
    ("/", "Overview"),
    ("/workloads", "Workloads"),
    ("/mounts", "Mounts"),
    ("/datasets", "Datasets"),
    ("/nodes", "Nodes"),
    ("/why", "Why?"),
    ("/events", "Events"),
];
/// The path to which forms post their actions.
pub const ACTION_PATH: &str = "/action";
const GIB: f64 = (1 << 30) as f64;

/// The prices of the origin storage and the network, in dollars.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Prices {
    /// Cost of reading one GiB from the origin, for the dashboard's estimate of savings
    #[arg(long, value_name = "DOLLARS", default_value_t = 0.02)]
    pub price_per_gib: f64,
    /// Cost of one million origin requests, for the dashboard's estimate of savings
    #[arg(long, value_name = "DOLLARS", default_value_t = 0.4)]
    pub price_per_million_requests: f64,
    /// Cost of moving one GiB between zones, which the dashboard takes off the savings
    #[arg(long, value_name = "DOLLARS", default_value_t = 0.02)]
    pub price_per_cross_zone_gib: f64,
}

impl Prices {
    /// Returns what the traffic between zones has cost.
    fn of_cross_zone_traffic(&self, usage: &Usage) -> f64 {
        usage.cross_zone_bytes as f64 / GIB * self.price_per_cross_zone_gib
    }

    /// Returns what the origin would have charged for the hits, minus the cost of the traffic
    /// between zones.
    fn saved(&self, usage: &Usage) -> f64 {
        let (bytes, requests) = usage.saved();
        let avoided = bytes as f64 / GIB * self.price_per_gib + requests as f64 / 1e6 * self.price_per_million_requests;
        avoided - self.of_cross_zone_traffic(usage)
    }
}

/// Renders the pages of one master.
pub(crate) struct Dashboard {
    pub(crate) telemetry: Arc<Telemetry>,
    /// This master's HTTP listen address.
    pub(crate) address: SocketAddr,
    /// Signs in a browser of another user, if the cluster has no certificates to sign tickets.
    pub(crate) local_ticket: Option<String>,
    prices: Prices,
    /// Allows one history query at a time, so that the dashboard cannot starve the lease server of
    /// CPU and memory.
    turn: Semaphore,
}

/// The output of a page handler.
enum Rendered {
    /// The content of `<main>`.
    Html(Html),
    Json(String),
    Redirect(String),
}

impl Rendered {
    fn json(value: &impl serde::Serialize) -> Result<Rendered> {
        let failed = |e| Error::new(Kind::Io, "the page cannot be written as JSON").caused_by(e);
        serde_json::to_string(value).map(Rendered::Json).map_err(failed)
    }
}

impl Dashboard {
    pub(crate) fn new(telemetry: Arc<Telemetry>, address: SocketAddr, prices: Prices) -> Arc<Dashboard> {
        let local_ticket = telemetry.node.trust().own().is_none().then(|| format!("{:032x}", rand::random::<u128>()));
        Arc::new(Dashboard { telemetry, address, local_ticket, prices, turn: Semaphore::new(1) })
    }

    /// Runs a blocking history query, after waiting for earlier queries to finish.
    pub(crate) async fn blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.turn.acquire().await;
        tokio::task::block_in_place(work)
    }

    /// Appends the dashboard's metrics to the process's Prometheus text.
    pub(crate) async fn metrics(&self, mut text: String) -> String {
        if let Err(e) = self.blocking(|| self.telemetry.export(&mut text)).await {
            tracing::warn!(error = %e, "cannot export the dashboard's metrics");
        }
        text
    }

    /// Handles the `Page` RPC. Only another master may make the call on behalf of a visitor.
    pub(crate) async fn answer_call(&self, peer: &Peer, mut request: PageRequest) -> PageReply {
        if request.visitor.is_empty() || !peer.is_one_of(&[Role::Master]) {
            request.visitor = peer.to_string();
            request.operator = peer.is_one_of(&[Role::Admin]);
        }
        let visit = Visit(request);
        self.reply(&visit, self.render(&visit).await)
    }

    /// Handles a browser's request. A follower first tries to forward it to the leader.
    async fn answer_browser(&self, visit: Visit) -> PageReply {
        let view = self.telemetry.node.view();
        if !view.leads
            && let Some(leader) = view.leader_addr
        {
            match self.telemetry.masters.page_at(&leader, visit.0.clone()).await {
                Ok(reply) => return reply,
                Err(e) if visit.post => return self.reply(&visit, Err(e)),
                Err(_) => {}
            }
        }
        self.reply(&visit, self.render(&visit).await)
    }

    async fn render(&self, visit: &Visit) -> Result<Rendered> {
        match visit.path.as_str() {
            "/" => self.blocking(|| pages::overview::page(self, visit)).await,
            "/workloads" => self.blocking(|| pages::workloads::page(self, visit)).await,
            "/mounts" => pages::mounts::page(self, visit).await,
            "/datasets" => pages::datasets::page(self, visit).await,
            "/nodes" => Ok(pages::nodes::page(self, visit)),
            "/why" => pages::why::page(self, visit).await,
            "/events" => self.blocking(|| pages::events::page(self, visit)).await,
            ACTION_PATH if visit.post => actions::run(&self.telemetry, visit).await,
            path => Err(Error::new(Kind::NotFound, format!("there is no page {path}"))),
        }
    }

    fn reply(&self, visit: &Visit, rendered: Result<Rendered>) -> PageReply {
        let reply = |status, kind: &str, body| PageReply {
            status,
            content_type: format!("{kind}; charset=utf-8"),
            body,
            location: String::new(),
        };
        let page = |status, main| reply(status, "text/html", ui::layout(visit, &main).into_string());
        match rendered {
            Ok(Rendered::Html(main)) => page(200, main),
            Ok(Rendered::Json(json)) => reply(200, "application/json", json),
            Ok(Rendered::Redirect(location)) => PageReply { location, ..reply(303, "text/plain", String::new()) },
            Err(e) if visit.wants_json() => reply(status_of(&e), "text/plain", e.to_string()),
            Err(e) => page(
                status_of(&e),
                html! {
                    h1 { "That did not work" }
                    p.banner.critical role="alert" { (ui::sentence(&e.to_string())) }
                    p { a href="/" data-back { "Go back" } }
                },
            ),
        }
    }
}

/// The HTTP status for each kind of error. All others get 503.
pub const STATUSES: [(Kind, u32); 6] = [
    (Kind::Invalid, 400),
    (Kind::PermissionDenied, 403),
    (Kind::NotFound, 404),
    (Kind::Busy, 409),
    (Kind::AlreadyExists, 409),
    (Kind::Stale, 409),
];

fn status_of(e: &Error) -> u32 {
    STATUSES.iter().find(|(kind, _)| e.is(*kind)).map_or(503, |(_, status)| *status)
}
