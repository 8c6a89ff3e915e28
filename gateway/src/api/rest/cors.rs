//! Lets the pages of listed origins use this interface (CORS).
//!
//! This module answers preflights, and adds the headers that let a page read a response. Invariants: a request from any
//! other origin passes unchanged, so that `browser` refuses it; a listed origin is no identity, and its calls need a
//! login like all others; cookies and client certificates of the browser are not permitted.
//!
//! `tower-http` is not used: it answers every OPTIONS with 200, also that of an origin which must be refused.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use std::sync::Arc;

const METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
/// How long a browser may reuse the answer to a preflight. Every request is checked again, so it may be long.
const PREFLIGHT_SECONDS: &str = "7200";
/// Chromium asks this before a public page may reach a private address.
const REQUEST_PRIVATE_NETWORK: &str = "access-control-request-private-network";
const ALLOW_PRIVATE_NETWORK: &str = "access-control-allow-private-network";

/// In the extensions of a request whose origin is listed.
#[derive(Clone, Copy)]
pub struct ListedOrigin;

/// Opens the routes to pages from `origins`, which are written as in the header `Origin`. Without any, nothing is added.
pub fn allow_origins(routes: Router, origins: Vec<String>) -> Router {
    if origins.is_empty() {
        return routes;
    }
    routes.layer(from_fn_with_state(Arc::<[String]>::from(origins), serve))
}

async fn serve(State(origins): State<Arc<[String]>>, mut request: Request, next: Next) -> Response {
    let is_listed =
        |origin: &&HeaderValue| origins.iter().any(|it| it.as_bytes() == origin.as_bytes());
    let origin = request.headers().get(header::ORIGIN).filter(is_listed).cloned();
    let is_preflight = request.method() == Method::OPTIONS
        && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = match origin {
        // A preflight has no credentials, so it is answered before the caller is checked.
        Some(_) if is_preflight => preflight(request.headers()),
        Some(_) => {
            request.extensions_mut().insert(ListedOrigin);
            next.run(request).await
        }
        None => next.run(request).await,
    };
    let headers = response.headers_mut();
    // Also without an origin: a cache must not give this response to a page.
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
    response
}

fn preflight(request: &HeaderMap) -> Response {
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(METHODS));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_SECONDS));
    // A listed page may send what any program may. `*` would not include `Authorization`.
    if let Some(names) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    if request.contains_key(REQUEST_PRIVATE_NETWORK) {
        headers.insert(ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true"));
    }
    (StatusCode::NO_CONTENT, headers).into_response()
}
