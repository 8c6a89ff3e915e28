//! Clients call the gateway beside the leader. Only the links between servers have a delay, so the time of a call
//! shows how often it has crossed one.

use super::table::move_leaders;
use crate::cluster::Cluster;
use crate::distances::Distances;
use crate::scenarios::setup::{self, median_duration, timed};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Query, RangeQuery, TransactionOptions};
use rangedb_sim_world::{Machine, network, now};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const ROUND_TRIP: Duration = Duration::from_millis(40);
const SECOND: Duration = Duration::from_secs(1);

pub async fn run() -> Result<()> {
    let cluster = &setup::start(&super::plan(Distances::default())).await?;
    let is_server = |machine| machine != Machine::current();
    setup::delay_links(|from, to| ROUND_TRIP / 2 * u32::from(is_server(from) && is_server(to)));
    let (client, servers) = (&cluster.client(), cluster.servers());
    client.put("k", "v").await?;
    let own = cluster.endpoints().iter().position(|it| *it == client.endpoint());
    let own = own.context("an unknown endpoint")?;
    let [first, second] = [1, 2].map(|it| (own + it) % 3);

    move_leaders(cluster, first).await?;
    expect_hops(&cluster.client_of(own), 0, 100..=100).await.context("one endpoint")?;
    expect_hops(client, 6, 0..=0).await.context("all endpoints")?;
    compare_writes(client, &cluster.client_of(first)).await?;
    move_leaders(cluster, second).await?;
    expect_hops(client, 6, 0..=0).await.context("another leader")?;
    compare_reads(client, &cluster.client_of(second)).await?;

    let leader = servers[second].machine;
    leader.set_busy_percent(100);
    expect_hops(client, 4, 0..=0).await.context("a busy leader")?;
    leader.set_busy_percent(0);

    network::cut(leader, Machine::current());
    let took = timed(client.increment("n", 1)).await?;
    ensure!((SECOND / 2..SECOND).contains(&took), "a silent gateway holds a write for {took:?}");
    ensure!(client.increment("n", 0).await? == 1, "the write was applied twice");
    expect_hops(client, 0, 100..=100).await.context("a silent gateway")?;
    network::repair(leader, Machine::current());
    expect_hops(client, 8, 0..=0).await.context("a gateway that is back")?;
    stay_despite_a_quota(cluster, own, client).await
}

/// Reads for some seconds, and then counts how many of 100 gets cross a link.
async fn expect_hops(client: &Client, seconds: u32, expected: RangeInclusive<usize>) -> Result<()> {
    let get = async || {
        let next = Instant::now() + SECOND / 100;
        let took = timed(client.get("k")).await?;
        ensure!(took < 10 * ROUND_TRIP, "a get has taken {took:?}");
        sleep_until(next).await;
        anyhow::Ok(usize::from(took >= ROUND_TRIP))
    };
    let (settled, mut hops) = (now() + seconds * SECOND, 0);
    while now() < settled {
        get().await?;
    }
    for _ in 0..100 {
        hops += get().await?;
    }
    println!("{hops} of 100 gets cross a link");
    ensure!(expected.contains(&hops), "{hops} of 100 gets cross a link, not {expected:?}");
    Ok(())
}

/// A put, and the read and the commit of a transaction, take as long as at the leader's gateway.
async fn compare_writes(client: &Client, beside_leader: &Client) -> Result<()> {
    let mut times = Vec::new();
    for client in [client, beside_leader] {
        let mut begun = Vec::new();
        for _ in 0..setup::SAMPLES {
            begun.push(client.begin(TransactionOptions::default()).await?);
        }
        let write = async |number| {
            let transaction = begun.pop().context("too few transactions")?;
            transaction.get(format!("t/{number}")).await?;
            transaction.put(format!("t/{number}"), "v");
            transaction.commit().await?;
            client.put("k", "v").await?;
            anyhow::Ok(())
        };
        times.push(median_duration(write).await?);
    }
    ensure!(times[0] < times[1] + ROUND_TRIP / 2, "writes make a hop: {times:?}");
    Ok(())
}

/// So do a short scan and a query.
async fn compare_reads(client: &Client, beside_leader: &Client) -> Result<()> {
    let mut times = Vec::new();
    for client in [client, beside_leader] {
        let read = async |_| {
            client.range(RangeQuery::prefix("k").limit(10)).await?;
            client.query(Query::new(r#"SELECT count(*) FROM "k""#)).await?;
            anyhow::Ok(())
        };
        times.push(median_duration(read).await?);
    }
    ensure!(times[0] < times[1] + ROUND_TRIP / 2, "reads make a hop: {times:?}");
    Ok(())
}

/// Surveys do not take the pauses of a cpu quota for distance.
async fn stay_despite_a_quota(cluster: &Cluster, own: usize, client: &Client) -> Result<()> {
    let server = cluster.servers()[own].machine;
    for pause_left_ms in [3, 6, 21] {
        sleep(16 * SECOND).await;
        // The survey follows this call.
        client.ping().await?;
        for pause_ms in [pause_left_ms, 21, 21, 21] {
            server.pause();
            sleep(Duration::from_millis(pause_ms)).await;
            server.resume();
            sleep(Duration::from_millis(4)).await;
        }
        ensure!(client.endpoint() == cluster.endpoints()[own], "it left after {pause_left_ms} ms");
    }
    Ok(())
}
