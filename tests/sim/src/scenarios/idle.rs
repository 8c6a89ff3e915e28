//! Idle ranges cost no messages, and still close timestamps, so that their followers answer stale reads.

use super::setup::{self, until};
use crate::cluster::{Role, admin};
use crate::counters::metric;
use crate::leaders;
use crate::plan::Plan;
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::proto::{MoveReplicaRequest, SplitAtKeysRequest};
use rangedb_client::{Client, Consistency, RangeQuery};
use rangedb_sim_world::network::{self, Barrier};
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;

/// Longer than the period of every round on a node.
const WINDOW: Duration = Duration::from_secs(6);
/// The age of a closed timestamp, by `docs/internals/closed-timestamps.md`.
pub const CLOSED_AGE_MAX: Duration = Duration::from_secs(3);
/// Nodes that share no range end their rounds within this time.
const PARTING_TIME: Duration = Duration::from_secs(25);
const FEW_RANGES: u64 = 10;
const MANY_RANGES: u64 = 300;

/// What all nodes have done.
#[derive(Debug)]
struct Cost {
    messages: u64,
    bytes: u64,
    visits: u64,
}

impl Cost {
    /// Of some work, and of the window after it.
    async fn of(work: impl Future<Output = Result<()>>) -> Result<Self> {
        let names = [
            "rangedb_raft_messages_sent_total",
            "rangedb_raft_sent_bytes_total",
            "rangedb_store_replica_visits_total",
        ];
        let before = names.map(metric);
        work.await?;
        sleep(WINDOW).await;
        let [messages, bytes, visits] = [0, 1, 2].map(|at| metric(names[at]) - before[at]);
        Ok(Self { messages, bytes, visits })
    }
}

/// With the default intervals, at which neither a comparison of replicas nor a garbage collection falls into a run.
fn plan() -> Plan {
    let mut plan = setup::plan();
    plan.limits.comparison_interval = Duration::from_secs(86_400);
    plan.retention = Duration::from_secs(600);
    plan
}

fn key(number: u64) -> String {
    format!("key-{number:04}")
}

pub async fn count_messages() -> Result<()> {
    let client = setup::start(&plan()).await?.client();
    let few = split_and_rest(&client, FEW_RANGES).await?;
    let many = split_and_rest(&client, MANY_RANGES).await?;
    ensure!(many.bytes <= few.bytes * 11 / 10, "{few:?} of few idle ranges, {many:?} of many");
    let puts = Cost::of(put_all(&client)).await?;
    ensure!(puts.messages == 6 * FEW_RANGES, "{puts:?} of {FEW_RANGES} puts");
    let reads = Cost::of(async {
        let entries: Vec<_> = client.range(RangeQuery::prefix("key-")).await?.try_collect().await?;
        ensure!(entries.len() as u64 == FEW_RANGES);
        get_all(&client, Consistency::Linearizable).await
    });
    let reads = reads.await?;
    ensure!(reads.messages == 0, "{reads:?} of gets and a scan");
    Ok(())
}

pub async fn read_from_followers() -> Result<()> {
    let mut plan = plan();
    (plan.shape.nodes, plan.shape.replicas) = (5, 5);
    let cluster = setup::start(&plan).await?;
    put_all(&cluster.client()).await?;
    split_and_rest(&cluster.client(), FEW_RANGES).await?;
    let client = cluster.client();
    for round in 1..=10 {
        get_all(&client, Consistency::Stale(CLOSED_AGE_MAX)).await?;
        let answered = metric("rangedb_gateway_replica_reads_total replica");
        ensure!(answered == round * FEW_RANGES, "a leader had to answer in round {round}");
        sleep(Duration::from_millis(300)).await;
    }
    // No range can have a leader any more.
    let nodes = cluster.servers_of(Role::Node);
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.machine != from.machine) {
            network::set_barrier(from.machine, to.machine, Some(Barrier::Drop));
        }
    }
    nodes[0].kill();
    sleep(Duration::from_secs(2)).await;
    get_all(&cluster.client(), Consistency::Stale(CLOSED_AGE_MAX + WINDOW)).await
}

/// A node that a range has left costs the others nothing, and supports the range's lease again when it returns.
pub async fn move_away_and_back() -> Result<()> {
    let mut plan = plan();
    plan.shape.nodes = 4;
    let cluster = setup::start(&plan).await?;
    // The nodes' other timers get different phases, so that their frames together could keep a promise alive.
    let nodes = cluster.servers_of(Role::Node);
    nodes.iter().for_each(|node| node.kill());
    for node in &nodes {
        sleep(Duration::from_millis(1_250)).await;
        node.start();
    }
    let client = cluster.client();
    until("the range takes writes", async || put_all(&client).await).await?;
    let rest = async || {
        sleep(PARTING_TIME).await;
        let cost = Cost::of(get_all(&client, Consistency::Linearizable)).await?;
        ensure!(cost.messages == 0, "{cost:?} of reads, which should have a lease");
        Ok(cost.bytes)
    };
    let (bytes_before, began) = (rest().await?, now());
    let range = admin::ranges(&client).await?.remove(0);
    let mut others = admin::nodes(&client).await?;
    others.retain(|node| node.node_id != range.leader_node_id);
    others.sort_by_key(|node| range.replicas.iter().any(|it| it.node_id == node.node_id));
    let [spare, first, second] = [0, 1, 2].map(|at| others[at].node_id);
    for (from_node_id, to_node_id) in [(first, spare), (second, first), (spare, second)] {
        let range_id = range.range_id;
        let request = MoveReplicaRequest { range_id, from_node_id, to_node_id, dry_run: false };
        client.admin().move_replica(request).await.context("a move")?;
        until("the replica has moved", async || {
            let replicas = admin::ranges(&client).await?.remove(0).replicas;
            ensure!(replicas.iter().all(|it| it.node_id != from_node_id), "{replicas:?}");
            Ok(())
        })
        .await?;
        let bytes = rest().await?;
        ensure!(bytes <= bytes_before * 11 / 10, "{bytes} idle bytes, at first {bytes_before}");
    }
    ensure!(leaders::since(began).is_empty(), "a leader was elected");
    put_all(&client).await
}

/// Waits until placement has spread the leaders of so many ranges, and returns the cost of an idle window.
async fn split_and_rest(client: &Client, ranges: u64) -> Result<Cost> {
    let request = SplitAtKeysRequest {
        keys: (1..ranges).map(|it| key(it).into()).collect(),
        ..Default::default()
    };
    until("the ranges are split", async || {
        ensure!(
            client.admin().split_at_keys(request.clone()).await?.into_inner().missing_keys == 0
        );
        Ok(())
    })
    .await?;
    let rest = async || {
        let cost = Cost::of(async { Ok(()) }).await?;
        ensure!(cost.messages == 0 && cost.visits == 0, "{cost:?} of {ranges} idle ranges");
        Ok(cost)
    };
    until("the ranges come to rest", rest).await?;
    rest().await
}

async fn put_all(client: &Client) -> Result<()> {
    for number in 0..FEW_RANGES {
        client.put(key(number), "value").await?;
    }
    Ok(())
}

async fn get_all(client: &Client, consistency: Consistency) -> Result<()> {
    for number in 0..FEW_RANGES {
        ensure!(
            client.get_with(key(number), consistency).await?.is_some(),
            "key {number} is missing"
        );
    }
    Ok(())
}
