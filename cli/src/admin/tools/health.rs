//! `health`: whether a server is ready, for health checks where no HTTP client is installed.

use crate::support::connect;
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use rangedb_host::Backoff;
use rangedb_service::grpc::{Endpoint, ProcessKinds};
use rangedb_types::text::printable;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::{Body as _, Service as _, http};
use tonic::transport::Channel;

const DEFAULT_ADDRESS: &str = "127.0.0.1:8080";
/// The reason is one line. More is not read.
const REASON_BYTES_MAX: usize = 4096;
/// With `--wait`: the pauses between checks, and the time for one, since an address may drop all packets for a while.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct HealthArguments {
    /// HTTP address of a gateway, storage node or placement member
    #[arg(value_name = "HOST:PORT", default_value = DEFAULT_ADDRESS)]
    address: String,

    /// Repeat the check until the server is ready, or --timeout has passed
    #[arg(long, env = "RANGEDB_HEALTH_WAIT")]
    wait: bool,
}

/// Runs `health`.
pub async fn run(arguments: HealthArguments, options: &Options) -> Result<(), Failure> {
    let HealthArguments { address, wait } = arguments;
    let unavailable = |why: String| Failure::new(Exit::Unavailable, format!("{address}: {why}"));
    let certificates = connect::certificates(options)?;
    let endpoint =
        connect::endpoint(&address)?.with_security(certificates.security(), ProcessKinds::ALL);
    if !wait {
        return connect_and_check(&endpoint, options.timeout()).await.map_err(unavailable);
    }
    let (began, mut reported) = (Instant::now(), String::new());
    let left = || options.timeout().saturating_sub(began.elapsed());
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    while let Err(why) = connect_and_check(&endpoint, left().min(CHECK_TIMEOUT)).await {
        let pause = backoff.pause();
        if pause >= left() {
            return Err(unavailable(why));
        }
        if why != reported {
            eprintln!("waiting for {}", printable(&format!("{address}: {why}")));
            reported = why;
        }
        sleep(pause).await;
    }
    Ok(())
}

async fn connect_and_check(endpoint: &Endpoint, limit: Duration) -> Result<(), String> {
    let checked = timeout(limit, async {
        let channel = endpoint.connect().await.map_err(|error| connect::cause(&error))?;
        check(channel).await
    });
    checked.await.unwrap_or_else(|_| Err("no response in time".to_owned()))
}

/// The HTTP ports also serve HTTP/2, which the gRPC connection uses.
async fn check(mut channel: Channel) -> Result<(), String> {
    let request = http::Request::get("/health/ready").body(Body::empty());
    let request = request.map_err(|error| error.to_string())?;
    let failed = |error: tonic::transport::Error| connect::cause(&error);
    poll_fn(|cx| channel.poll_ready(cx)).await.map_err(failed)?;
    let response = channel.call(request).await.map_err(failed)?;
    if response.status().is_success() {
        return Ok(());
    }
    let (status, mut body) = (response.status(), response.into_body());
    let mut reason = Vec::new();
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        reason.extend_from_slice(&frame.into_data().unwrap_or_default());
        if reason.len() > REASON_BYTES_MAX {
            break;
        }
    }
    match String::from_utf8_lossy(&reason).trim() {
        "" => Err(format!("it responds with {status}")),
        reason => Err(reason.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_host::net::{Listener, listen};
    use rangedb_service::Health;
    use rangedb_service::http::{ClientKind, router, serve_clients};
    use tokio::task::JoinHandle;
    use tokio_util::sync::CancellationToken;

    fn serve(listener: Listener, health: &Health, stop: &CancellationToken) -> JoinHandle<()> {
        serve_clients(
            listener,
            router(health),
            ClientKind::Servers,
            Default::default(),
            stop.clone(),
        )
    }

    #[tokio::test]
    async fn a_server_that_is_not_ready_is_reported_with_the_reason() {
        let listener = listen("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (health, stop) = (Health::new(), CancellationToken::new());
        let task = serve(listener, &health, &stop);
        let options = Options::default();
        let check = || run(HealthArguments { address: address.clone(), wait: false }, &options);
        health.set_not_ready("no placement leader");
        let failure = check().await.unwrap_err();
        assert_eq!(failure.exit, Exit::Unavailable);
        assert!(failure.message.ends_with("not ready: no placement leader"), "{failure}");
        health.set_ready(true);
        check().await.unwrap();
        stop.cancel();
        task.await.unwrap();
        assert_eq!(check().await.unwrap_err().exit, Exit::Unavailable);
    }

    #[tokio::test]
    async fn waiting_outlasts_a_refused_connection_and_ends_with_the_timeout() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let wait = async |timeout| {
            let options = Options { timeout: Some(timeout), ..Options::default() };
            run(HealthArguments { address: address.clone(), wait: true }, &options).await
        };
        let (health, stop) = (Health::new(), CancellationToken::new());
        let start_late = async {
            let failure = wait(Duration::from_millis(300)).await.unwrap_err();
            assert_eq!(failure.exit, Exit::Unavailable);
            health.set_ready(true);
            serve(socket.listen(8).unwrap().into(), &health, &stop);
        };
        let (waited, ()) = tokio::join!(wait(Duration::from_secs(60)), start_late);
        waited.unwrap();
        stop.cancel();
    }
}
