//! Connections to gateways, and the credentials for them.

use crate::support::exit::{Effect, Failure};
use crate::support::login_file;
use crate::support::options::Options;
use futures::future::select_ok;
use rangedb_client::{Client, Credentials, FailoverChannel};
use rangedb_proto::v1::BeginRequest;
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_service::grpc::{self, Endpoint, ProcessKind};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Response, Status};

/// Maximum size of a response.
pub const RESPONSE_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
/// How long the preferred gateway may take to reach placement before the others are tried too, and how long all may.
const PROBE_HEAD_START: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(3);

/// Parses the address of a server.
pub fn endpoint(address: &str) -> Result<Endpoint, Failure> {
    grpc::endpoint(address).map_err(|error| Failure::usage(format!("endpoint {error}")))
}

/// The certificates of `--certs-dir`, without an API key or token.
pub fn certificates(options: &Options) -> Result<Credentials, Failure> {
    match options.certs_dir() {
        Some(dir) => Ok(Credentials::default().with_certs_dir(dir)?),
        None => Ok(Credentials::default()),
    }
}

/// The certificates, and the API key of the environment or the token of the last login.
/// Fails with `Refused` if the login has expired.
pub fn credentials(options: &Options) -> Result<Credentials, Failure> {
    let credentials = certificates(options)?;
    // Gateways without TLS require no identity, and secrets are not sent to them.
    if !credentials.security().is_enabled() {
        return Ok(credentials);
    }
    if let Some(with_key) = credentials.with_key_of_environment()? {
        return Ok(with_key);
    }
    match login_file::token(&options.gateways())? {
        Some(key) => Ok(credentials.with_api_key(&key)?),
        None => Ok(credentials),
    }
}

/// The connection of the session, or else a new one to a gateway that serves keys.
pub async fn client(options: &Options) -> Result<Client, Failure> {
    if let Some(client) = session_client(options) {
        return Ok(client);
    }
    let client_options =
        rangedb_client::Options { timeout: options.timeout(), ..Default::default() };
    let client = Client::connect_lazy(options.gateways(), &credentials(options)?, client_options)?;
    let client = client.fail_fast();
    client.ping().await?;
    Ok(client)
}

/// Like [`client`], but connects only for the first call, and to the gateways in their order. Administration must also
/// work while no key can be read.
pub fn lazy(options: &Options) -> Result<Client, Failure> {
    session_client(options).map_or_else(|| lazy_as(options, &credentials(options)?), Ok)
}

/// Like [`lazy`], with the given credentials.
pub fn lazy_as(options: &Options, credentials: &Credentials) -> Result<Client, Failure> {
    let timeout = options.timeout();
    let in_order = rangedb_client::Options { timeout, prefer_first: true, ..Default::default() };
    Ok(Client::connect_lazy(options.gateways(), credentials, in_order)?.fail_fast())
}

/// The options with a gateway in front that reaches placement's leader. One that is cut off accepts a call, and fails
/// it only at its deadline. The order stays if no gateway reaches the leader; the command then reports why.
pub async fn prefer_connected_gateway(options: &Options) -> Options {
    match credentials(options) {
        Ok(credentials) => connected_gateway_first(options, &credentials).await,
        // The command reports the error, if it needs them.
        Err(_) => options.clone(),
    }
}

/// Like [`prefer_connected_gateway`], with the given credentials.
pub async fn connected_gateway_first(options: &Options, credentials: &Credentials) -> Options {
    let (mut chosen, mut gateways) = (options.clone(), options.gateways());
    if gateways.len() < 2 {
        return chosen;
    }
    let in_use = session_client(options).map(|client| client.endpoint());
    gateways.sort_by_key(|gateway| Some(gateway) != in_use.as_ref());
    let limit = (options.timeout() / 2).min(PROBE_TIMEOUT_MAX);
    let probes = gateways.iter().enumerate().map(|(index, gateway)| {
        Box::pin(async move {
            if index > 0 {
                sleep(PROBE_HEAD_START.min(limit / 4)).await;
            }
            probe(gateway, credentials, limit).await.map(|()| index).ok_or(())
        })
    });
    let first = timeout(limit, select_ok(probes)).await.map(|it| it.map(|(index, _)| index));
    if let Ok(Ok(index @ 1..)) = first {
        gateways[..=index].rotate_right(1);
        chosen.endpoints = gateways;
        chosen.session.iter_mut().for_each(|session| session.client = None);
    }
    chosen
}

/// Begins a transaction, which needs a timestamp of placement but no permission, and leaves no state. A caller that
/// is refused would be refused everywhere, so that counts as an answer.
async fn probe(gateway: &str, credentials: &Credentials, limit: Duration) -> Option<()> {
    let endpoint = endpoint(gateway).ok()?;
    let channel =
        endpoint.with_security(credentials.security(), ProcessKind::Gateway).connect_lazy();
    let mut rpc = TransactionsClient::new(credentials.authenticate(channel));
    let answer = rpc.begin(request(BeginRequest::default(), limit)).await;
    answer.err().is_none_or(|status| status.code() == Code::Unauthenticated).then_some(())
}

fn session_client(options: &Options) -> Option<Client> {
    Some(options.session.as_ref()?.client.as_ref()?.with_timeout(options.timeout()))
}

/// A connection for generated clients, on which every call has a deadline.
pub type TimedChannel = InterceptedService<FailoverChannel, DefaultTimeout>;

/// The timeout of the calls that [`request`] has not given one.
#[derive(Clone)]
pub struct DefaultTimeout(Duration);

impl Interceptor for DefaultTimeout {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !request.metadata().contains_key("grpc-timeout") {
            request.set_timeout(self.0);
        }
        Ok(request)
    }
}

/// The connection of a client, with its timeout.
pub fn channel(client: &Client) -> TimedChannel {
    InterceptedService::new(client.channel(), DefaultTimeout(client.options().timeout))
}

pub fn admin(client: &Client) -> AdminClient<TimedChannel> {
    AdminClient::new(channel(client)).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Creates a request whose deadline is also sent to the server.
pub fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// The response of a call that does not change anything.
pub fn read<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    message_of(response, Effect::Read)
}

/// The response of a call that changes something.
pub fn written<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    message_of(response, Effect::Write)
}

fn message_of<T>(response: Result<Response<T>, Status>, effect: Effect) -> Result<T, Failure> {
    match response {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(Failure::of_status(&status, effect)),
    }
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
    use crate::support::exit::{ENDPOINTS_HINT, Exit};
    use rangedb_proto::v1::RemoveNodeRequest;

    fn options(endpoints: &[&str]) -> Options {
        Options {
            endpoints: endpoints.iter().map(|&address| address.to_owned()).collect(),
            timeout: Some(Duration::from_secs(5)),
            ..Options::default()
        }
    }

    #[tokio::test]
    async fn invalid_addresses_are_usage_errors_and_dead_ones_are_unavailable() {
        let bad = lazy(&options(&["nowhere"])).unwrap_err();
        assert_eq!(bad.exit, Exit::Usage);
        // A port that was free just now, so no process listens on it.
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut admin = AdminClient::new(lazy(&options(&[&free.to_string()])).unwrap().channel());
        let dead = written(admin.remove_node(RemoveNodeRequest::default()).await).unwrap_err();
        assert_eq!(dead.exit, Exit::Unavailable);
        assert!(dead.message.contains(&free.to_string()), "{dead}");
        assert!(dead.message.ends_with(&format!("({ENDPOINTS_HINT})")), "{dead}");
    }
}
