//! Clients at a distance from gateways: which one they use, and that their locks and timeouts work.

use super::setup::{self, until};
use crate::cluster::{Cluster, Role};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_client::{Client, LockError, LockOptions, RangeQuery};
use rangedb_sim_world::{Machine, network, now};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

pub async fn run() -> Result<()> {
    let mut plan = setup::plan();
    (plan.shape.members, plan.shape.nodes, plan.shape.replicas) = (1, 1, 1);
    (plan.shape.gateways, plan.retention) = (3, 600 * SECOND);
    let cluster = &setup::start(&plan).await?;
    choose_near_gateways(cluster).await?;
    return_to_a_gateway_that_serves(cluster).await?;
    wait_beside_near_rivals(cluster).await?;
    finish_slow_calls(cluster).await?;
    repeat_an_acquisition(cluster).await
}

/// In milliseconds, from the clients to each gateway.
fn set_round_trips(cluster: &Cluster, round_trips: [u64; 3]) {
    for (gateway, time) in cluster.servers_of(Role::Gateway).iter().zip(round_trips) {
        let delay = Duration::from_millis(time / 2);
        network::set_delay(Machine::current(), gateway.machine, delay);
        network::set_delay(gateway.machine, Machine::current(), delay);
    }
}

fn gateway_of(cluster: &Cluster, client: &Client) -> Option<usize> {
    cluster.endpoints().iter().position(|it| *it == client.endpoint())
}

/// Checks the gateways that new clients use after their first call.
async fn expect_choices(cluster: &Cluster, expected: &[usize]) -> Result<()> {
    let clients: Vec<_> = (0..24).map(|_| cluster.client()).collect();
    try_join_all(clients.iter().map(Client::ping)).await?;
    let used: BTreeSet<_> = clients.iter().filter_map(|it| gateway_of(cluster, it)).collect();
    ensure!(used.iter().eq(expected), "clients use the gateways {used:?}, not {expected:?}");
    Ok(())
}

async fn choose_near_gateways(cluster: &Cluster) -> Result<()> {
    for (round_trips, expected) in [
        ([0, 0, 2], &[0, 1, 2][..]),
        ([400, 400, 300], &[0, 1, 2][..]),
        ([0, 40, 2], &[0, 2][..]),
        ([400, 40, 150], &[1][..]),
    ] {
        set_round_trips(cluster, round_trips);
        expect_choices(cluster, expected).await.with_context(|| format!("{round_trips:?}"))?;
    }
    let ordered = Cluster::client_in_order(&cluster.servers_of(Role::Gateway));
    ordered.ping().await?;
    ensure!(gateway_of(cluster, &ordered) == Some(0), "a client has left its preferred gateway");
    Ok(())
}

async fn return_to_a_gateway_that_serves(cluster: &Cluster) -> Result<()> {
    set_round_trips(cluster, [0, 40, 40]);
    let (client, near) = (cluster.client(), cluster.servers_of(Role::Gateway)[0].machine);
    client.put("k", "v").await?;
    // First it answers but is not ready, and then it is silent.
    for cut_from in [cluster.servers_of(Role::Member)[0].machine, Machine::current()] {
        network::cut(near, cut_from);
        let batch = || client.batch([("k".into(), None)]);
        until("a batch elsewhere", async || Ok(batch().await?)).await?;
        for _ in 0..20 {
            sleep(2 * SECOND).await;
            let began = now();
            batch().await?;
            ensure!(now() < began + SECOND / 5, "a gateway without {cut_from} delays a batch");
        }
        network::repair(near, cut_from);
    }
    until("the client returns", async || {
        client.ping().await?;
        ensure!(gateway_of(cluster, &client) == Some(0), "it uses {}", client.endpoint());
        Ok(())
    })
    .await
}

/// A distant waiter keeps its turn, and leaves the line at its timeout.
async fn wait_beside_near_rivals(cluster: &Cluster) -> Result<()> {
    set_round_trips(cluster, [0, 400, 400]);
    let near = cluster.client_of(0);
    let far = Cluster::client_in_order(&cluster.servers_of(Role::Gateway)[1..]);
    let held = near.lock("l").await?;
    let late = far.lock_with("l", LockOptions::new().timeout(4 * SECOND)).await;
    ensure!(matches!(late, Err(LockError::Timeout { .. })), "{late:?}");
    ensure!(near.count(RangeQuery::prefix("l/.lock/lease/")).await? == 0, "a place is left");
    let take_turn = async |client: &Client, after: Duration| {
        sleep(after).await;
        let lock = client.lock("l").await?;
        let acquired = now();
        sleep(12 * SECOND).await;
        ensure!(lock.is_held(), "the lock was not renewed");
        lock.release().await?;
        anyhow::Ok(acquired)
    };
    let release = async {
        sleep(8 * SECOND).await;
        held.release().await?;
        anyhow::Ok(now())
    };
    let (first, second, released) =
        tokio::try_join!(take_turn(&far, Duration::ZERO), take_turn(&near, 2 * SECOND), release)?;
    ensure!(first < second, "the distant waiter was overtaken");
    let handover = first.saturating_sub(released);
    ensure!(handover < SECOND * 8 / 10, "an event and one call have taken {handover:?}");
    Ok(())
}

/// Calls may take more than half of their timeout once the client has noticed distance, if only to other gateways: seven
/// round trips for many steps, and four for the renewal of a short lease.
async fn finish_slow_calls(cluster: &Cluster) -> Result<()> {
    for round_trips in [[400; 3], [0, 400, 400]] {
        set_round_trips(cluster, round_trips);
        let gateways = cluster.servers_of(Role::Gateway);
        let clients = [(); 2].map(|()| Cluster::client_in_order(&gateways));
        tokio::try_join!(clients[0].ping(), clients[1].ping())?;
        set_round_trips(cluster, [1600; 3]);
        clients[0].with_timeout(3 * SECOND).put("k", "v").await.context("a slow put")?;
        set_round_trips(cluster, [2800; 3]);
        clients[1].delete_range("k", "l").await.context("a slow deletion")?;
    }
    Ok(())
}

/// The first attempt is applied, and its answer is lost.
async fn repeat_an_acquisition(cluster: &Cluster) -> Result<()> {
    set_round_trips(cluster, [0; 3]);
    let gateways = cluster.servers_of(Role::Gateway);
    let (client, rival) = (Cluster::client_in_order(&gateways), cluster.client_of(2));
    client.ping().await?;
    network::cut(gateways[0].machine, Machine::current());
    let (lock, token) = tokio::try_join!(client.try_lock("r"), async {
        sleep(SECOND).await;
        rival.get("r/.lock/token").await
    })?;
    let lock = lock.context("the repeat has not recognised its own lock")?;
    ensure!(token.map(|it| it.version) == Some(lock.token()), "the token is not the first one");
    ensure!(rival.try_lock("r").await?.is_none(), "the lock has two holders");
    Ok(lock.release().await?)
}
