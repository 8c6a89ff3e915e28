//! Many callers wait for one lock: what an acquisition costs, that each gets its turn, and how long dead ones delay it.

use super::setup::{self, until};
use crate::cluster::Cluster;
use crate::counters::metric;
use anyhow::{Result, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use rangedb_client::{Client, Lock, LockError, LockOptions, RangeQuery};
use rangedb_sim_world::{Machine, now};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const CALLS: &str = "rangedb_gateway_requests_total";

pub async fn run() -> Result<()> {
    let cluster: &Cluster = Box::leak(Box::new(setup::start(&setup::plan()).await?));
    let client = &cluster.client();
    setup::delay_links(|_, _| SECOND / 1000);
    for hold in [Duration::ZERO, SECOND * 4 / 10, SECOND] {
        let (few, many) = (serve_once(client, 4, hold).await?, serve_once(client, 32, hold).await?);
        println!("held for {hold:?}: {few} calls an acquisition with 4 waiters, {many} with 32");
        ensure!(few > 0 && many <= 2 * few, "{few} calls have become {many}");
    }
    let (few, many) = (serve_in_loops(client, 4).await?, serve_in_loops(client, 32).await?);
    println!("in loops: {few} calls an acquisition with 4 waiters, {many} with 32");
    ensure!(many <= 2 * few, "in loops, {few} calls have become {many}");
    overtake_the_dead(cluster, 1, SECOND).await?;
    overtake_the_dead(cluster, 30, 5 * SECOND).await?;
    give_up(client).await?;
    wait_without_a_line(client).await
}

async fn acquire(client: &Client) -> Result<Lock> {
    Ok(client.lock_with("l", LockOptions::new().ttl(3600 * SECOND).timeout(50 * SECOND)).await?)
}

async fn expect_places(client: &Client, expected: u64) -> Result<()> {
    let places = client.range(RangeQuery::prefix("l/.lock/lease/")).await?.count().await as u64;
    ensure!(places == expected, "the line has {places} keys instead of {expected}");
    Ok(())
}

/// The waiters arrive one after the other behind a holder. Returns the calls for each.
async fn serve_once(client: &Client, waiters: u32, hold: Duration) -> Result<u64> {
    let (first, before) = (acquire(client).await?, metric(CALLS));
    let turns = (0..waiters).map(async |number| {
        sleep(number * SECOND / 50).await;
        let lock = acquire(client).await?;
        sleep(hold).await;
        lock.release().await?;
        anyhow::Ok(lock.token())
    });
    let release = async {
        sleep(SECOND).await;
        anyhow::Ok(first.release().await?)
    };
    let (tokens, ()) = tokio::try_join!(try_join_all(turns), release)?;
    ensure!(tokens.is_sorted(), "the waiters were served out of order: {tokens:?}");
    let calls = metric(CALLS) - before;
    expect_places(client, 0).await?;
    Ok(calls / u64::from(waiters))
}

/// Each caller asks again right after its release, until all have had the lock twice. Returns the calls of a round.
async fn serve_in_loops(client: &Client, waiters: u64) -> Result<u64> {
    let (before, rounds, served) = (metric(CALLS), Cell::new(0), Cell::new(0));
    let loops = (0..waiters).map(async |_| {
        for own in (1..).take_while(|_| served.get() < waiters) {
            acquire(client).await?.release().await?;
            rounds.update(|rounds| rounds + 1);
            served.update(|served| served + u64::from(own == 2));
            ensure!(own < 20, "a caller keeps the lock from the others");
        }
        anyhow::Ok(())
    });
    try_join_all(loops).await?;
    Ok((metric(CALLS) - before) / rounds.get())
}

/// Meanwhile the first holder keeps the lock busy.
async fn overtake_the_dead(cluster: &'static Cluster, dead: u64, limit: Duration) -> Result<()> {
    let client = &cluster.client();
    let (first, machine) = (acquire(client).await?, Machine::new(format!("app-dead-{dead}")));
    machine.start(async move {
        let client = cluster.client();
        drop(try_join_all((0..dead).map(|_| acquire(&client))).await);
    });
    until("all wait", async || expect_places(client, dead).await).await?;
    machine.kill();
    let (began, waited) = (now(), Cell::new(None));
    let survivor = async {
        acquire(client).await?.release().await?;
        waited.set(Some(now().saturating_sub(began)));
        anyhow::Ok(())
    };
    let rival = async {
        sleep(SECOND / 10).await;
        expect_places(client, dead + 1).await?;
        first.release().await?;
        while waited.get().is_none() {
            acquire(client).await?.release().await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(survivor, rival)?;
    println!("behind {dead} dead waiters: {:?}", waited.get().unwrap_or_default());
    ensure!(waited.get() < Some(limit), "{dead} dead waiters have cost {:?}", waited.get());
    expect_places(client, 0).await
}

/// Callers leave the line at their timeout, and when they are cancelled.
async fn give_up(client: &Client) -> Result<()> {
    let _held = acquire(client).await?;
    let late = client.lock_with("l", LockOptions::new().timeout(SECOND)).await;
    ensure!(matches!(late, Err(LockError::Timeout { .. })), "{late:?}");
    expect_places(client, 0).await?;
    ensure!(tokio::time::timeout(SECOND, acquire(client)).await.is_err(), "two holders");
    sleep(SECOND).await;
    expect_places(client, 0).await
}

/// The longest name leaves no room for the keys of a line.
async fn wait_without_a_line(client: &Client) -> Result<()> {
    let name = "n".repeat(8192 - "/.lock/lease".len());
    let turns = (0..3).map(async |_| anyhow::Ok(client.lock(name.clone()).await?.release().await?));
    try_join_all(turns).await.map(drop)
}
