//! Watches at a gateway that its clients reach, and that reaches nothing else.

use crate::commands::{LIMIT, next_change};
use crate::gateway::Gateway;
use crate::streams::{open_now, watch};
use anyhow::{Result, ensure};
use rangedb_client::{Client, Credentials, Options, WatchQuery};
use rangedb_tests::http::{self, HttpClient};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, wait};
use rangedb_types::Span;
use tokio::time::timeout;

fn connect(endpoints: &[String]) -> Result<Client> {
    let options = Options { prefer_first: true, ..Options::default() };
    Ok(Client::connect_lazy(endpoints, &Credentials::default(), options)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_leaves_a_gateway_that_is_cut_off_only_if_it_asks_to() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    let cluster = ProcessCluster::start_with_faults(topology).await?;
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
