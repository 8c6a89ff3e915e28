//! The HTTP server that every process runs beside its gRPC server.
//!
//! It serves `/metrics`, `/health/live`, `/health/ready` and `/log`.

mod health;
mod hosts;
mod log;
mod misdirected_grpc;
mod readiness;
mod serve;

pub use crate::grpc::{LINGER_PAUSE_MAX, LINGER_TIMEOUT};
pub use health::Health;
pub use hosts::{AllowedHosts, host_of};
pub use misdirected_grpc::with_grpc_hint;
pub use readiness::{Readiness, ReadinessChange};
pub use serve::{ClientKind, DRAIN_TIMEOUT, serve_clients};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus::{Encoder as _, TextEncoder};

rangedb_types::metrics! {
    static READY: IntGauge("rangedb_process_ready"),
        "1 while /health/ready answers 200";
}

/// The routes that all processes have. Merge them with the process's own.
pub fn router(health: &Health) -> Router {
    router_for(health.clone(), &AllowedHosts::default())
}

/// Like [`router`], for a process that browsers may reach by host names.
pub fn router_for(health: Health, hosts: &AllowedHosts) -> Router {
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/health/live", get(live))
        .route("/health/ready", get(ready))
        .route("/log", get(log::show).put(log::change));
    hosts.protect(routes.with_state(health))
}

/// Liveness: any response means that the process is alive.
async fn live() -> &'static str {
    "live\n"
}

async fn ready(State(health): State<Health>) -> Response {
    match health.reason() {
        None => "ready\n".into_response(),
        Some(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")).into_response()
        }
    }
}

async fn metrics(State(health): State<Health>) -> Response {
    READY.set(health.is_ready().into());
    let mut text = Vec::new();
    match TextEncoder::new().encode(&crate::process_metrics::gather(), &mut text) {
        Ok(()) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => {
            tracing::warn!(%error, "could not encode metrics");
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response()
        }
    }
}

#[cfg(test)]
mod tests;
