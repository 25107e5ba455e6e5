//! The worker's read-only HTTP endpoints: `/metrics` (Prometheus text), `/healthz` and `/stats`
//! (JSON).

use crate::server::Server;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Json};
use axum::routing::get;
use efc_common::task::TaskGroup;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::net::TcpListener;

type Render = Arc<dyn Fn() -> String + Send + Sync>;

#[derive(Clone)]
struct HttpState {
    server: Arc<Server>,
    metrics: Option<Render>,
}

/// Spawns the HTTP server, which runs until `tasks` is cancelled.
pub(crate) fn serve(server: Arc<Server>, listener: TcpListener, metrics: Option<Render>, tasks: &TaskGroup) {
    let app = Router::new()
        .route("/metrics", get(exposition))
        .route("/healthz", get(async || "ok\n"))
        .route("/stats", get(stats))
        .with_state(HttpState { server: server.clone(), metrics });
    let trust = server.trust.clone();
    let group = tasks.clone();
    tasks.spawn(async move {
        if let Err(e) = efc_trust::http::serve(app, listener, &trust, vec!["/healthz"], &group).await {
            tracing::error!(error = %e, "the HTTP server failed");
        }
    });
}

async fn exposition(State(s): State<HttpState>) -> impl IntoResponse {
    // This updates the tier gauges as a side effect.
    s.server.service.cache_stats().await;
    match &s.metrics {
        Some(render) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], render()).into_response(),
        None => (StatusCode::NOT_FOUND, "no metrics recorder in this process\n").into_response(),
    }
}

async fn stats(State(s): State<HttpState>) -> Json<Value> {
    let service = &s.server.service;
    let c = service.cache_stats().await;
    let tiers: Vec<Value> = c
        .tiers
        .iter()
        .map(|t| {
            json!({"name": t.name, "capacity_bytes": t.capacity, "used_bytes": t.used, "segments": t.segments,
                   "pinned_bytes": t.pinned, "ejected": t.ejected})
        })
        .collect();
    Json(json!({
        "id": s.server.hello().peer,
        "cluster": s.server.cluster(),
        "ring_epoch": s.server.epoch(),
        "connections": s.server.connections(),
        "tiers": tiers,
        "served_bytes": {"memory": c.served_memory_bytes, "disk": c.served_disk_bytes, "origin": c.served_origin_bytes},
        "hits": c.hits,
        "misses": c.misses,
        "origin": {"requests": c.origin_requests, "bytes": service.fetcher.origins.bytes.load(Relaxed)},
        "corrupt": c.corrupt,
        "evictions": c.evictions,
        "inflight_bytes": service.budget.used(),
        "listing_bytes": service.listings.bytes(),
    }))
}
