//! Processes sell seats concurrently, with the SDK's default options (`client/rust/examples/booking.rs`).

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, child, wait};
use std::collections::BTreeSet;
use std::time::Duration;

const SEATS: usize = 400;
const SELLERS: usize = 8;
/// Limit for the sale of all seats, on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
/// Limit for one read of the bookings, also during an election.
const READ_LIMIT: Duration = Duration::from_secs(30);

async fn sold(client: &Client, event: &str) -> Result<usize> {
    let bookings = RangeQuery::prefix(format!("bookings/{event}/")).keys_only();
    let bookings: Vec<_> = client.range(bookings).await?.try_collect().await?;
    Ok(bookings.len())
}

/// Sells all seats while `meanwhile` runs.
async fn sell(
    endpoints: &str,
    event: &str,
    meanwhile: impl Future<Output = Result<()>>,
) -> Result<()> {
    let seats = SEATS.to_string();
    let arguments = [endpoints, event, &seats, "1"].map(str::to_owned);
    let sellers = (0..SELLERS).map(|_| child::run("examples/booking", &arguments, LIMIT));
    let (ended, ()) = tokio::try_join!(try_join_all(sellers), meanwhile)?;
    let mut sum = 0;
    for seller in &ended {
        let count = seller.stdout.trim().strip_prefix("sold ").context("the number of seats sold");
        let count: usize =
            count.and_then(|text| Ok(text.parse()?)).with_context(|| format!("{seller:?}"))?;
        sum += count;
    }
    println!("{event}: {:?}", ended.iter().map(|seller| seller.stdout.trim()).collect::<Vec<_>>());
    ensure!(sum == SEATS, "{sum} sales of {SEATS} seats were confirmed");
    Ok(())
}

/// Kills the leader of the range with the bookings once some seats are sold.
async fn kill_the_leader(
    cluster: &mut ProcessCluster,
    client: &Client,
    event: &str,
) -> Result<usize> {
    wait::until("some seats are sold", LIMIT, async || {
        let sold = sold(client, event).await?;
        ensure!(sold >= SEATS / 8, "{sold} are sold");
        Ok(())
    })
    .await?;
    let ranges = admin::ranges(client).await?;
    let leaders: BTreeSet<u64> = ranges.iter().map(|range| range.leader_node_id).collect();
    let nodes = admin::nodes(client).await?;
    let leader = nodes.iter().find(|node| leaders.contains(&node.node_id)).context("a leader")?;
    let at = cluster.nodes.iter().position(|node| node.grpc == leader.address);
    let at = at.context("it is one of ours")?;
    cluster.nodes[at].kill()?;
    let sold = sold(client, event).await?;
    ensure!(sold < SEATS, "the leader was killed too late for a result");
    Ok(at)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_seat_is_sold_once_also_while_a_node_is_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(READ_LIMIT);
    let endpoints = cluster.endpoints().join(",");
    sell(&endpoints, "quiet", async { Ok(()) }).await?;
    ensure!(sold(&client, "quiet").await? == SEATS);
    let mut killed = None;
    sell(&endpoints, "unquiet", async {
        killed = Some(kill_the_leader(&mut cluster, &client, "unquiet").await?);
        Ok(())
    })
    .await?;
    ensure!(sold(&client, "unquiet").await? == SEATS);
    cluster.nodes[killed.context("one was killed")?].start()?;
    cluster.wait_until_ready().await?;
    cluster.finish(PEER_LOST).await
}
