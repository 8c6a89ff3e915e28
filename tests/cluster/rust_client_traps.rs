//! The Rust client with transactions that lose every run, and with a first write whose answers are lost.

use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::{Client, Credentials, Error, Options, RangeQuery, TransactionOptions};
use rangedb_tests::InProcessCluster;
use rangedb_tests::logs::{LogCollector, Threshold};
use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::{self, Channel, Server};

const OWN_WRITE: &str = "conflicts with itself";
const RENEWAL: &str = "conflicts with each renewal";

fn warnings(words: &str) -> usize {
    let lines = LogCollector::get().unexpected_lines(Threshold::Warn, &[]);
    lines.iter().filter(|line| line.contains(words)).count()
}

async fn charge(client: &Client, key: &'static str) -> Result<(), Error> {
    let charged =
        client.transact(TransactionOptions::default(), |txn| async move { txn.increment(key, -1) });
    Box::pin(charged).await
}

async fn balance(client: &Client) -> Result<i64> {
    Ok(client.increment("balance", 0).await?)
}

fn expect_own_write<T: std::fmt::Debug>(result: &Result<T, Error>) -> Result<()> {
    let is_refusal = |error: &Error| matches!(error, Error::Invalid { message, .. } if message.contains(OWN_WRITE));
    ensure!(result.as_ref().is_err_and(is_refusal), "{result:?}");
    Ok(())
}

async fn writes_through_the_client_are_refused(client: &Client) -> Result<()> {
    for how in ["nested", "doubly nested", "increment", "span", "pipeline", "ignored"] {
        let (runs, options) = (&Cell::new(0), TransactionOptions::default());
        let refused = client.transact(options, |txn| async move {
            txn.get("balance").await?;
            txn.put("order", "");
            charge(client, "unrelated").await?;
            if runs.replace(runs.get() + 1) > 0 {
                return Ok(());
            }
            match how {
                "nested" => charge(client, "balance").await,
                "doubly nested" => {
                    Box::pin(client.transact(options, |_| charge(client, "balance"))).await
                }
                "increment" => client.increment("balance", -1).await.map(drop),
                "span" => client.delete_range("b", "c").await.map(drop),
                "pipeline" => client.pipeline().put("balance", "-1").await.map(drop),
                _ => client.put("balance", "-1").await.map(drop).or(Ok(())),
            }
        });
        expect_own_write(&Box::pin(refused).await).context(how)?;
        ensure!(runs.get() == 1 && client.get("order").await?.is_none(), "{how}");
        ensure!(balance(client).await? == 0, "{how} was applied");
    }
    Ok(())
}

async fn a_write_before_the_read_is_not_repeated(client: &Client) -> Result<()> {
    let read_later = client.transact(TransactionOptions::default(), |txn| async move {
        client.increment("balance", -1).await?;
        txn.get("balance").await?;
        txn.put("order", "");
        Ok(())
    });
    expect_own_write(&Box::pin(read_later).await)?;
    ensure!(balance(client).await? == -1 && client.get("order").await?.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_fails_if_it_conflicts_with_itself_and_warns_of_a_lock() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, runs) = (&cluster.client().await?, &Cell::new(0));
    Box::pin(writes_through_the_client_are_refused(client)).await?;
    Box::pin(a_write_before_the_read_is_not_repeated(client)).await?;

    let (lock, other) = (client.lock("ledger").await?, &cluster.client().await?);
    let scan = lock.transact(|txn| async move {
        txn.range(RangeQuery::prefix("ledger/")).await?;
        txn.put("total", "0");
        let run = runs.replace(runs.get() + 1);
        ensure!(warnings(RENEWAL) == run.min(1));
        if run < 2 {
            other.set_ttl("ledger/.lock/lease", Duration::from_secs(60)).await?;
        }
        anyhow::Ok(())
    });
    Box::pin(scan).await?;
    ensure!(runs.get() >= 3);
    lock.release().await?;
    cluster.finish(&[RENEWAL]).await
}

/// Forwards calls to a gateway. It loses the answers to puts, and to the reads that fetch a seen version.
#[derive(Clone)]
struct AnswerLoss(Channel);

impl Service<http::Request<Body>> for AnswerLoss {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut channel = self.0.clone();
        let is_lost = ["/Put", "/BatchGet"].iter().any(|it| request.uri().path().ends_with(it));
        Box::pin(async move {
            poll_fn(|context| channel.poll_ready(context)).await?;
            let response = channel.call(request).await?;
            Ok(if is_lost { Status::deadline_exceeded("").into_http() } else { response })
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_very_first_write_is_answered() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let direct = cluster.client().await?;
    let channel = Channel::from_shared(format!("http://{}", direct.endpoint()))?.connect().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let serving = Server::builder()
        .serve_with_incoming(AnswerLoss(channel), TcpListenerStream::new(listener));
    let _server = AbortOnDropHandle::new(tokio::spawn(serving));

    let client = Client::connect_lazy([address], &Credentials::default(), Options::default())?;
    let written = client.put("first", "1").await;
    let Err(Error::OutcomeUnknown { id }) = written else { bail!("{written:?}") };
    let version = client.commit_status("first", id).await?.context("the put has arrived")?;
    ensure!(direct.get("first").await?.is_some_and(|found| found.version == version));
    cluster.finish(&[]).await
}
