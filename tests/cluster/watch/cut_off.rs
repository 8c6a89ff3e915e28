//! Watches at a gateway that its clients reach, and that does not reach placement.

use super::commands::{LIMIT, next_change};
use super::gateway::Gateway;
use super::streams::{open_now, watch};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::WatchRequest;
use rangedb_client::{Client, Credentials, Options, WatchQuery};
use rangedb_tests::http::{self, HttpClient};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, wait};
use rangedb_types::Span;
use tokio::time::timeout;

async fn start() -> Result<ProcessCluster> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    ProcessCluster::start_with_faults(topology).await
}

fn connect(endpoints: &[String]) -> Result<Client> {
    let options = Options { prefer_first: true, ..Options::default() };
    Ok(Client::connect_lazy(endpoints, &Credentials::default(), options)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_leaves_a_gateway_that_is_cut_off_only_if_it_asks_to() -> Result<()> {
    let cluster = start().await?;
    let (endpoints, gateway) = (cluster.endpoints(), &cluster.gateways[0]);
    let writer = connect(&endpoints[1..])?.with_timeout(LIMIT);
    writer.put("a/0", "before the watches").await?;

    let mut leaving = connect(&endpoints)?.watch(WatchQuery::prefix("a/")).await?;
    let mut waiting = connect(&endpoints[..1])?.watch(WatchQuery::prefix("a/")).await?;
    let waiting = tokio::spawn(async move { next_change(&mut waiting).await });
    let record = watch(Span::of_prefix(b"a/"), false);
    let mut plain = open_now(&Gateway::new(&endpoints[0])?, &record).await?;
    let address = gateway.http.clone();
    let events = tokio::spawn(async move {
        let client = HttpClient::default().with_timeout(LIMIT);
        client.send(&address, "GET /watch?prefix=a/", &[("Require-Placement", "true")], b"").await
    });
    wait::until("all watches are at the first gateway", LIMIT, async || {
        ensure!(http::metric(&gateway.http, "rangedb_gateway_watches").await? >= 4.0);
        Ok(())
    })
    .await?;

    let others = [cluster.placement[0].process(), cluster.nodes[0].process()];
    let links = others.map(|other| [(gateway.process(), other), (other, gateway.process())]);
    let cut = cluster.network()?.cut(links.into_iter().flatten());
    let written = writer.put("a/1", "during the cut").await?;
    ensure!(next_change(&mut leaving).await?.version == written);
    let events = String::from_utf8(events.await??.body)?;
    ensure!(events.contains("cut off") && events.contains(r#""retry":"safe""#), "{events}");

    drop(cut);
    ensure!(waiting.await??.version == written);
    timeout(LIMIT, plain.receive_until(written.0)).await??;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_watch_stays_at_a_gateway_that_still_reaches_its_node() -> Result<()> {
    let cluster = start().await?;
    let endpoints = cluster.endpoints();
    let writer = connect(&endpoints[1..])?.with_timeout(LIMIT);
    writer.put("a", "before the watch").await?;
    let mut request = tonic::Request::new(WatchRequest::default());
    request.metadata_mut().insert("rangedb-require-placement", "true".parse()?);
    let mut responses = Gateway::new(&endpoints[0])?.keys.watch(request).await?.into_inner();
    let mut next = async || timeout(LIMIT, responses.message()).await??.context("it has ended");
    writer.put("a", "before the cut").await?;
    while next().await?.changes.is_empty() {}

    let (gateway, placement) = (cluster.gateways[0].process(), cluster.placement[0].process());
    let cut = cluster.network()?.cut([(gateway, placement), (placement, gateway)]);
    // Two reports of progress take longer than the gateway needs to notice the cut.
    for _ in 0..2 {
        ensure!(next().await?.changes.is_empty());
    }
    let written = writer.put("a", "during the cut").await?;
    while !next().await?.changes.iter().any(|change| change.version == written.0) {}
    drop(cut);
    cluster.finish(UNDER_FAULTS).await
}
