//! What the port asks of its gateway. Through these calls, etcd's clients are recognised, limited and audited by the same
//! means as native ones.

use crate::encoding::Method;
use crate::{Caller, Error};
use axum::Router;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use futures::future::BoxFuture;
use rangedb_auth::{Author, Secret, StoreChange, StorePrincipals};
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::{LoginRequest, LoginResponse};
use rangedb_service::calls::Protocol;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Status;

/// Answers a request that was admitted.
pub type Handler<'a> = Box<dyn FnOnce(Request) -> BoxFuture<'a, Response> + Send + 'a>;

/// The admission and the logins of a gateway.
#[tonic::async_trait]
pub trait AccessControl: Send + Sync {
    /// Recognises the caller, reserves memory for the call, and passes it to `handler`; or refuses it. Calls of
    /// `open_paths` need no identity, and `method` decides in which queue a call waits.
    fn admit<'a>(
        &'a self,
        protocol: Protocol,
        open_paths: &'static [&'static str],
        method: Option<Method>,
        request: Request,
        handler: Handler<'a>,
    ) -> BoxFuture<'a, Result<Response, Status>>;

    /// The client of an admitted request, whose refusals are audited as `call`. `None` for an open path.
    fn client(&self, request: &Extensions, call: &'static str) -> Option<Arc<dyn Client>>;

    fn has_cluster_users(&self) -> bool;

    /// True if this request needs no user while the store requires no login.
    fn admits_guest(&self, request: &Extensions) -> bool;

    fn store_users(&self) -> Result<Arc<StorePrincipals>, Failure>;

    /// Has placement make a change, and waits until this gateway knows it.
    async fn change_users(
        &self,
        author: Author,
        change: StoreChange,
        deadline: Instant,
    ) -> Result<(), Failure>;

    /// From feature level 6 on, also returns the hash that etcd can check.
    async fn hash_password(
        &self,
        password: String,
        deadline: Instant,
    ) -> Result<(Secret, Option<Secret>), Failure>;

    /// A token, if the store has a user with this name and password.
    async fn log_in_to_store(
        &self,
        request: &Extensions,
        name_and_password: (&str, &str),
        deadline: Instant,
    ) -> Result<Option<String>, Failure>;

    /// Logs a user of the cluster in.
    async fn log_in(
        &self,
        request: tonic::Request<LoginRequest>,
    ) -> Result<tonic::Response<LoginResponse>, Status>;

    /// Checks the API key in the headers, and audits the result as a login of `name`.
    fn log_in_with_api_key(&self, name: &str, headers: &HeaderMap) -> Result<(), Failure>;

    /// Refuses pages in browsers, unless their origin is allowed. `is_loopback`: the port is on loopback only.
    fn protect(&self, routes: Router, is_loopback: bool) -> Router;
}

/// A caller with its rate limit and its lines in the audit log.
#[tonic::async_trait]
pub trait Client: Caller {
    /// `None` for a user or an API key of the cluster.
    fn store_user(&self) -> Option<String>;

    /// Fails with `PermissionDenied` unless the caller administers the store or the cluster.
    fn may_administer(&self) -> Result<Author, Error>;

    /// The same as a question, whose answer is not audited.
    fn administers(&self) -> bool;

    /// Fails with `QuotaExceeded` while the rate limit is used up.
    fn charge(&self, units: u32) -> Result<(), Failure>;

    /// Audits a change before it is made. After a failure it must not be made.
    async fn record_change(&self, call: &'static str, target: String) -> Result<(), Failure>;
}
