//! What the port asks of its gateway. Through these calls, etcd's clients are recognised, limited and audited by the same
//! means as native ones.

use crate::Caller;
use axum::Router;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use futures::future::BoxFuture;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::{LoginRequest, LoginResponse};
use rangedb_service::calls::Protocol;
use std::sync::Arc;
use tonic::Status;

/// Answers a request that was admitted.
pub type Handler<'a> = Box<dyn FnOnce(Request) -> BoxFuture<'a, Response> + Send + 'a>;

/// The admission and the logins of a gateway.
pub trait AccessControl: Send + Sync {
    /// Recognises the caller, reserves memory for the call, and passes it to `handler`; or refuses it. Calls of
    /// `open_paths` need no identity.
    fn admit<'a>(
        &'a self,
        protocol: Protocol,
        open_paths: &'static [&'static str],
        request: Request,
        handler: Handler<'a>,
    ) -> BoxFuture<'a, Result<Response, Status>>;

    /// The client of an admitted request, whose refusals are audited as `call`. `None` for an open path.
    fn client(&self, request: &Extensions, call: &'static str) -> Option<Arc<dyn Client>>;

    fn requires_login(&self) -> bool;

    fn log_in(
        &self,
        request: tonic::Request<LoginRequest>,
    ) -> BoxFuture<'_, Result<tonic::Response<LoginResponse>, Status>>;

    /// Checks the API key in the headers, and audits the result as a login of `name`.
    fn log_in_with_api_key(&self, name: &str, headers: &HeaderMap) -> Result<(), Failure>;

    /// Refuses pages in browsers, unless their origin is allowed. `is_loopback`: the port is on loopback only.
    fn protect(&self, routes: Router, is_loopback: bool) -> Router;
}

/// A caller with its rate limit and its lines in the audit log.
pub trait Client: Caller {
    /// Fails with `QuotaExceeded` while the rate limit is used up.
    fn charge(&self, units: u32) -> Result<(), Failure>;

    /// Audits a change before it is made. After a failure it must not be made.
    fn record_change(
        &self,
        call: &'static str,
        target: String,
    ) -> BoxFuture<'_, Result<(), Failure>>;
}
