//! The server that leads placement and a range is paused, and its clocks miss the pause. When it resumes, its leases seem
//! to hold and its links are still down. It must answer nothing from its old state. The rounds that ensure this must
//! cost a get one round trip, and concurrent gets must share them.

use super::conclude;
use super::setup::{self, SETTLING_TIME, timed, until};
use super::trio::{Layout, Trio};
use crate::counters::metric;
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Result, ensure};
use futures::future::{join4, try_join_all};
use rangedb_client::{Client, TransactionOptions};
use rangedb_sim_world::{Machine, network};
use std::time::Duration;
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_secs(6);
const LINKS_RETURN_AFTER: Duration = Duration::from_millis(300);
const ROUND_TRIP: Duration = Duration::from_millis(80);
const CONCURRENT_GETS: usize = 64;

pub async fn run() -> Result<()> {
    let trio = Trio::start(Layout::WholeServers).await?;
    let machines: Vec<_> = trio.cluster.servers().iter().map(|server| server.machine).collect();
    let (near, other) = (trio.cluster.client_of(0), trio.cluster.client_of(1));
    let key = format!("{}/paused", CheckedKeys::name(0));
    let summary = count_rounds(&near, &key, &machines).await?;

    near.put(key.clone(), "old").await?;
    let links = || machines[1..].iter().flat_map(|it| [(machines[0], *it), (*it, machines[0])]);
    machines[0].stop_with_clocks();
    links().for_each(|(from, to)| network::cut(from, to));
    sleep(PAUSE).await;
    until("a successor", async || Ok(other.put(key.clone(), "new").await?)).await?;
    machines[0].resume();
    let repair = async {
        sleep(LINKS_RETURN_AFTER).await;
        links().for_each(|(from, to)| network::repair(from, to));
    };
    let in_transaction = async {
        let transaction = near.begin(TransactionOptions::default()).await?;
        transaction.get(key.clone()).await
    };
    let absent = format!("{key}/absent");
    let (got, read, batch, ()) =
        join4(near.get(key.clone()), in_transaction, near.batch_get([key.clone(), absent]), repair)
            .await;
    for (call, answer) in [
        ("get", format!("{got:?}")),
        ("transaction", format!("{read:?}")),
        ("batch_get", format!("{batch:?}")),
    ] {
        ensure!(
            answer.starts_with("Ok") && answer.contains("new"),
            "after the pause, {call} gives {answer}"
        );
    }
    trio.check_history().await?;
    conclude(&[], summary)
}

async fn count_rounds(client: &Client, key: &str, servers: &[Machine]) -> Result<String> {
    let is_between_servers = |from, to| servers.contains(&from) && servers.contains(&to);
    setup::delay_links(|from, to| ROUND_TRIP / 2 * u32::from(is_between_servers(from, to)));
    let expiring = format!("{key}/expiring");
    client.put(key.to_owned(), "first").await?;
    client.put_with_ttl(expiring.clone(), "value", Duration::from_secs(600)).await?;
    // Until the fetches of timestamps overlap.
    for _ in 0..10 {
        client.get(expiring.clone()).await?;
    }
    let mut longest = Duration::ZERO;
    for key in [key.to_owned(), expiring] {
        sleep(SETTLING_TIME).await;
        // Each begins while the rounds of the earlier ones are under way.
        let late_get = async |number| {
            sleep(ROUND_TRIP / 8 * number).await;
            timed(client.get(key.clone())).await
        };
        longest =
            try_join_all((0..16).map(late_get)).await?.into_iter().fold(longest, Duration::max);
    }
    let before = metric("rangedb_node_read_rounds_total");
    try_join_all((0..CONCURRENT_GETS).map(|_| client.get(key.to_owned()))).await?;
    let rounds = metric("rangedb_node_read_rounds_total") - before;
    let summary = format!(
        "a get takes up to {:.2} round trips, and {CONCURRENT_GETS} concurrent ones {rounds} rounds",
        longest.div_duration_f64(ROUND_TRIP)
    );
    ensure!(longest < ROUND_TRIP * 5 / 4 && rounds <= 4, summary);
    setup::delay_links(|_, _| Duration::ZERO);
    sleep(SETTLING_TIME).await;
    Ok(summary)
}
