//! Authenticate and AuthStatus: how RangeDB's credentials fit into a name and a password.

use super::calls::Exchange;
use super::{Port, to_error, write_as_bearer};
use crate::Error;
use crate::wire::{AuthStatusResponse, AuthenticateRequest, AuthenticateResponse};
use axum::http::{HeaderMap, HeaderValue};
use rangedb_auth::{ApiKey, TOKEN_LIFETIME_MAX};
use rangedb_proto::v1::LoginRequest;

impl Port {
    pub(super) async fn authenticate(
        &self,
        exchange: &Exchange,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Error> {
        if !self.parts.access.requires_login() {
            return Err(Error::AuthenticationNotEnabled);
        }
        let AuthenticateRequest { name, password } = request;
        let token = if ApiKey::parse(&password).is_some() {
            self.check_api_key(&name, &password).map(|()| password)
        } else {
            // etcd's tokens last as long as they are used, so some clients never log in again.
            let lifetime_seconds = u32::try_from(TOKEN_LIFETIME_MAX.as_secs()).unwrap_or(u32::MAX);
            let login = LoginRequest { username: name, password, lifetime_seconds };
            let (metadata, extensions) = (exchange.metadata.clone(), exchange.extensions.clone());
            let login = tonic::Request::from_parts(metadata, extensions, login);
            let response = self.parts.access.log_in(login).await;
            response.map(|response| response.into_inner().token).map_err(|it| to_error(&it))
        };
        match token {
            Ok(token) => Ok(AuthenticateResponse { header: Some(self.store.header(0)), token }),
            Err(Error::InvalidToken) => Err(Error::AuthenticationFailed),
            Err(error) => Err(error),
        }
    }

    /// An API key as the password, with any name, is its own token.
    fn check_api_key(&self, name: &str, key: &str) -> Result<(), Error> {
        let mut headers = HeaderMap::new();
        headers.insert("token", HeaderValue::from_str(key).map_err(|_| Error::InvalidToken)?);
        write_as_bearer(&mut headers);
        self.parts.access.log_in_with_api_key(name, &headers).map_err(|it| to_error(&it.into()))
    }

    pub(super) fn auth_status(&self) -> AuthStatusResponse {
        let (header, enabled) = (self.store.header(0), self.parts.access.requires_login());
        AuthStatusResponse { header: Some(header), enabled, auth_revision: 1 }
    }
}
