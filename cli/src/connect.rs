//! Connections to gateways, and the credentials for them.
//!
//! Owns: the choice of the gateway for calls that the SDK does not wrap, and the order in which credentials are looked
//! up. Must not know: what is called.

use crate::exit::{ENDPOINTS_HINT, Effect, Exit, Failure};
use crate::login_file;
use crate::options::Options;
use rangedb_client::{AuthenticatedChannel, Client, Credentials};
use rangedb_service::grpc::{self, Endpoint, ProcessKind};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Maximum size of a response.
pub const RESPONSE_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

/// Parses the address of a server.
///
/// # Errors
/// `Usage` if the address is invalid.
pub fn endpoint(address: &str) -> Result<Endpoint, Failure> {
    grpc::endpoint(address).map_err(|error| Failure::usage(format!("endpoint {error}")))
}

/// The certificates of `--certs-dir`, without an API key or token.
///
/// # Errors
/// `Usage` if a certificate is missing or malformed.
pub fn certificates(options: &Options) -> Result<Credentials, Failure> {
    match options.certs_dir() {
        Some(dir) => Ok(Credentials::default().with_certs_dir(dir)?),
        None => Ok(Credentials::default()),
    }
}

/// The certificates, and the API key of the environment or the token of the last login.
///
/// # Errors
/// `Usage` if something is malformed, `Refused` if the login has expired.
pub fn credentials(options: &Options) -> Result<Credentials, Failure> {
    let credentials = certificates(options)?;
    // Gateways without TLS require no identity, and secrets are not sent to them.
    if !credentials.security().is_enabled() {
        return Ok(credentials);
    }
    let key = match Credentials::api_key_from_environment()? {
        Some(key) => Some(key),
        None => login_file::token(&options.gateways())?,
    };
    match key {
        Some(key) => Ok(credentials.with_api_key(&key)?),
        None => Ok(credentials),
    }
}

/// The connection of the session, or else a new one.
///
/// # Errors
/// `Unavailable` if no gateway responds; nothing was sent. Those of [`credentials`].
pub async fn client(options: &Options) -> Result<Client, Failure> {
    if let Some(client) = options.session.as_ref().and_then(|session| session.client.as_ref()) {
        return Ok(client.with_timeout(options.timeout()));
    }
    let client_options =
        rangedb_client::Options { timeout: options.timeout(), ..Default::default() };
    Ok(Client::connect_as(options.gateways(), &credentials(options)?, client_options).await?)
}

/// Connects to the first gateway that responds.
///
/// # Errors
/// `Unavailable` if none responds; nothing was sent. Those of [`credentials`].
pub async fn any(options: &Options) -> Result<AuthenticatedChannel, Failure> {
    any_as(options, &credentials(options)?).await
}

/// Like [`any`], with the given credentials.
///
/// # Errors
/// `Unavailable` if no gateway responds; nothing was sent.
pub async fn any_as(
    options: &Options,
    credentials: &Credentials,
) -> Result<AuthenticatedChannel, Failure> {
    let gateways = options.gateways();
    // An invalid address is an error even if another gateway responds.
    let endpoints =
        gateways.iter().map(|address| endpoint(address)).collect::<Result<Vec<_>, _>>()?;
    let mut why = Vec::new();
    let deadline = tokio::time::Instant::now() + options.timeout();
    for (address, endpoint) in gateways.iter().zip(endpoints) {
        let endpoint = endpoint.with_security(credentials.security(), ProcessKind::Gateway);
        match tokio::time::timeout_at(deadline, endpoint.connect()).await {
            Ok(Ok(channel)) => return Ok(credentials.authenticate(channel)),
            Ok(Err(error)) => why.push(format!("{address}: {}", cause(&error))),
            Err(_) => why.push(format!("{address}: connection timed out")),
        }
    }
    let message = format!("no gateway responds: {} ({ENDPOINTS_HINT})", why.join(", "));
    Err(Failure::new(Exit::Unavailable, message))
}

/// Creates a request whose deadline is also sent to the server.
pub fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// The response of a call that does not change anything.
///
/// # Errors
/// The status of the call.
pub fn read<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    response.map(Response::into_inner).map_err(|status| Failure::of_status(&status, Effect::Read))
}

/// The response of a call that changes something.
///
/// # Errors
/// The status of the call.
pub fn written<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    response.map(Response::into_inner).map_err(|status| Failure::of_status(&status, Effect::Write))
}

/// The innermost source. The errors above it only say that the connection failed.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(endpoints: &[&str]) -> Options {
        Options {
            endpoints: endpoints.iter().map(|&address| address.to_owned()).collect(),
            timeout: Some(Duration::from_secs(5)),
            ..Options::default()
        }
    }

    #[tokio::test]
    async fn invalid_addresses_are_usage_errors_and_dead_ones_are_unavailable() {
        let bad = any(&options(&["nowhere"])).await.unwrap_err();
        assert_eq!(bad.exit, Exit::Usage);
        // A port that was free just now, so no process listens on it.
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let dead = any(&options(&[&free.to_string()])).await.unwrap_err();
        assert_eq!(dead.exit, Exit::Unavailable);
        assert!(dead.message.contains(&free.to_string()), "{dead}");
    }
}
