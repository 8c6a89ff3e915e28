//! `health`: whether a server is ready, for health checks where no HTTP client is installed. Must not know: what makes
//! a server ready.

use crate::connect;
use crate::exit::{Exit, Failure};
use crate::options::Options;
use rangedb_service::grpc::ProcessKinds;
use std::future::poll_fn;
use std::pin::Pin;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{Body as _, Service as _, http};
use tonic::transport::Channel;

const DEFAULT_ADDRESS: &str = "127.0.0.1:8080";
/// The reason is one line. More is not read.
const REASON_BYTES_MAX: usize = 4096;

#[derive(Debug, clap::Args)]
pub struct HealthArguments {
    /// HTTP address of a gateway, storage node or placement member
    #[arg(value_name = "HOST:PORT", default_value = DEFAULT_ADDRESS)]
    address: String,
}

/// Runs `health`.
///
/// # Errors
/// `Unavailable` with the reason if the server is not ready or does not respond.
pub async fn run(arguments: HealthArguments, options: &Options) -> Result<(), Failure> {
    let address = arguments.address;
    let unavailable = |why: String| Failure::new(Exit::Unavailable, format!("{address}: {why}"));
    let certificates = connect::certificates(options)?;
    let endpoint =
        connect::endpoint(&address)?.with_security(certificates.security(), ProcessKinds::ALL);
    let checked = timeout(options.timeout(), async {
        let channel = endpoint.connect().await.map_err(|error| connect::cause(&error))?;
        check(channel).await
    });
    match checked.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(why)) => Err(unavailable(why)),
        Err(_) => Err(unavailable("no response in time".to_owned())),
    }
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
    use rangedb_service::{Health, http as server, net};
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn a_server_that_is_not_ready_is_reported_with_the_reason() {
        let listener = net::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (health, stop) = (Health::new(), CancellationToken::new());
        let task = server::serve(listener, server::router(&health), stop.clone());
        let options = Options::default();
        let check = || run(HealthArguments { address: address.clone() }, &options);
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
}
