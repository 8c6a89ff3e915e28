//! The client runs a transaction again through a gateway that does not know `BeginAgain`.

use anyhow::{Result, ensure};
use rangedb_client::{Client, TransactionOptions};
use rangedb_tests::InProcessCluster;
use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::{Channel, Error, Server};

const LOSSES: usize = 3;

/// Forwards calls to a gateway, but refuses `BeginAgain` as the release 49b7c6a0 does, with and without logins.
#[derive(Clone)]
struct OldGateway {
    channel: Channel,
    refusals: Arc<AtomicUsize>,
}

impl Service<http::Request<Body>> for OldGateway {
    type Response = http::Response<Body>;
    type Error = Error;
    type Future = BoxFuture<Self::Response, Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { mut channel, refusals } = self.clone();
        Box::pin(async move {
            if request.uri().path().ends_with("/BeginAgain") {
                refusals.fetch_add(1, Ordering::Relaxed);
                return Ok(Status::unimplemented("").into_http());
            }
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_begin_again_gets_begin() -> Result<()> {
    let (cluster, rival) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let channel = Channel::from_shared(format!("http://{}", rival.endpoint()))?.connect().await?;
    let old = OldGateway { channel, refusals: Arc::default() };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let serving =
        Server::builder().serve_with_incoming(old.clone(), TcpListenerStream::new(listener));
    let _server = AbortOnDropHandle::new(tokio::spawn(serving));

    let (client, rival, attempts) = (Client::connect([address]).await?, &rival, &Cell::new(0));
    let committed = client.transact(TransactionOptions::default(), |txn| async move {
        txn.get("key").await?;
        if attempts.replace(attempts.get() + 1) < LOSSES {
            rival.put("key", "rival").await?;
        }
        txn.put("key", "won");
        anyhow::Ok(())
    });
    Box::pin(committed).await?;
    ensure!(attempts.get() > LOSSES);
    ensure!(old.refusals.load(Ordering::Relaxed) == attempts.get() - LOSSES);
    cluster.finish(&[]).await
}
