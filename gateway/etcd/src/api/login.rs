//! Authenticate and AuthStatus. A name and a password are those of a user of the store, or else credentials of the
//! cluster.
//!
//! etcd's client logs in for every stream, so all clients do after a restart. A login therefore waits for its turn, as
//! in etcd, where a native one is refused. The admission limits the number of those that wait.

use super::calls::Exchange;
use super::{Port, to_error, write_as_bearer};
use crate::Error;
use crate::encoding::Method;
use crate::wire::{AuthStatusResponse, AuthenticateRequest, AuthenticateResponse};
use axum::http::{HeaderMap, HeaderValue};
use futures::TryFutureExt as _;
use rangedb_auth::{ApiKey, TOKEN_LIFETIME_MAX};
use rangedb_gateway_core::admission::deadline;
use rangedb_host::Backoff;
use rangedb_proto::v1::LoginRequest;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The pauses of a login that has found no place among the passwords that wait.
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

impl Port {
    pub(super) async fn authenticate(
        &self,
        exchange: &Exchange,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Error> {
        match self.log_in(exchange, request).await {
            Ok(token) => Ok(AuthenticateResponse { header: Some(self.store.header(0)), token }),
            Err(Error::InvalidToken) if self.requires_login(exchange)? => {
                Err(Error::AuthenticationFailed)
            }
            // Clients go on without a token.
            Err(Error::InvalidToken) => Err(Error::AuthenticationNotEnabled),
            Err(error) => Err(self.as_temporary(Method::Authenticate, error)),
        }
    }

    /// Fails with `InvalidToken` if the credentials are wrong.
    async fn log_in(
        &self,
        exchange: &Exchange,
        request: AuthenticateRequest,
    ) -> Result<String, Error> {
        let (access, AuthenticateRequest { name, password }) = (&self.parts.access, request);
        if access.has_cluster_users() && ApiKey::parse(&password).is_some() {
            return self.check_api_key(&name, &password).map(|()| password);
        }
        let deadline = deadline::for_call(&exchange.metadata, self.settings.request_timeout)?;
        let to_store = || {
            let checked =
                access.log_in_to_store(&exchange.extensions, (&name, &password), deadline);
            checked.map_err(Error::from)
        };
        let token = in_turn(deadline, to_store).await?;
        if token.is_some() || !access.has_cluster_users() {
            return token.ok_or(Error::InvalidToken);
        }
        // etcd's tokens last as long as they are used, so some clients never log in again.
        let lifetime_seconds = u32::try_from(TOKEN_LIFETIME_MAX.as_secs()).unwrap_or(u32::MAX);
        let login = LoginRequest { username: name, password, lifetime_seconds };
        let to_cluster = || {
            let (metadata, extensions) = (exchange.metadata.clone(), exchange.extensions.clone());
            let request = tonic::Request::from_parts(metadata, extensions, login.clone());
            access.log_in(request).map_err(|status| to_error(&status))
        };
        Ok(in_turn(deadline, to_cluster).await?.into_inner().token)
    }

    fn requires_login(&self, exchange: &Exchange) -> Result<bool, Error> {
        let access = &self.parts.access;
        Ok(access.store_users()?.requires_login() || !access.admits_guest(&exchange.extensions))
    }

    /// An API key as the password, with any name, is its own token.
    fn check_api_key(&self, name: &str, key: &str) -> Result<(), Error> {
        let mut headers = HeaderMap::new();
        headers.insert("token", HeaderValue::from_str(key).map_err(|_| Error::InvalidToken)?);
        write_as_bearer(&mut headers);
        self.parts.access.log_in_with_api_key(name, &headers).map_err(|it| to_error(&it.into()))
    }

    pub(super) fn auth_status(&self, exchange: &Exchange) -> Result<AuthStatusResponse, Error> {
        let (header, enabled) = (self.store.header(0), self.requires_login(exchange)?);
        Ok(AuthStatusResponse { header: Some(header), enabled, auth_revision: 1 })
    }
}

/// Repeats the check of a password while too many others wait. Fails with `TooManyRequests` at the deadline.
async fn in_turn<T, F>(deadline: Instant, check: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    loop {
        let resume = match timeout_at(deadline, check()).await {
            Ok(Err(Error::TooManyRequests)) | Err(_) => Instant::now() + backoff.pause(),
            Ok(checked) => return checked,
        };
        if resume >= deadline {
            return Err(Error::TooManyRequests);
        }
        sleep_until(resume).await;
    }
}
