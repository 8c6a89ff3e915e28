//! Intents and records of dead clients and gateways are cleaned up, even if no request finds them.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rangedb_client::{Client, TransactionOptions};
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, wait};
use std::time::Duration;

const ABANDONED_FOUND: &str = "rangedb_node_abandoned_found_total";
const ABANDONED_RESOLVED: &str = "rangedb_gateway_abandoned_resolved_total";
/// Time for passes of all nodes and rounds of all gateways, in which nothing more may be found.
const QUIET: Duration = Duration::from_secs(8);
const LIMIT: Duration = Duration::from_secs(90);
/// The number of locks of a client that disappears.
const LOCKS: usize = 12;
/// The keys of one large transaction: enough for two clean-up rounds.
const KEYS: usize = 600;
const AT_ONCE: usize = 6;
/// Concurrent clients with small transactions, which commit as soon as their intents are written.
const SMALL_AT_ONCE: usize = 4;
/// How long the small transactions run before the large ones.
const SMALL_BEFORE: Duration = Duration::from_secs(2);
/// Limit of a commit, whose gateway may be killed.
const COMMIT_LIMIT: Duration = Duration::from_secs(5);

async fn sum_of_nodes(cluster: &ProcessCluster) -> Result<f64> {
    let mut sum = 0.0;
    for node in &cluster.nodes {
        sum += http::metric(&node.http, ABANDONED_FOUND).await?;
    }
    Ok(sum)
}

fn key(transaction: usize, number: usize) -> String {
    format!("{}/{transaction}/{number:04}", ["b", "k", "z"][number % 3])
}

/// Locks keys in all ranges and abandons the transaction.
async fn lock_and_abandon(client: &Client) -> Result<()> {
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    for number in 0..LOCKS {
        txn.get_for_update(format!("{}/lock/{number}", ["b", "k", "z"][number % 3])).await?;
    }
    Ok(())
}

/// The acknowledged transactions.
#[derive(Default)]
struct Acknowledged {
    large: Vec<usize>,
    small: Vec<(usize, usize)>,
}

/// Commits small transactions until one is not acknowledged. Each writes a key of one range and deletes one of
/// another.
async fn small(client: &Client, task: usize) -> Vec<(usize, usize)> {
    for number in 0.. {
        let (written, deleted) = small_keys((task, number));
        let commit = async {
            client.put(deleted.clone(), "1").await?;
            client.batch([(written, Some("1".into())), (deleted, None)]).await
        };
        if !matches!(tokio::time::timeout(COMMIT_LIMIT, commit).await, Ok(Ok(_))) {
            return (0..number).map(|number| (task, number)).collect();
        }
    }
    unreachable!("the gateway is killed")
}

fn small_keys((task, number): (usize, usize)) -> (Bytes, Bytes) {
    let key = |range: &str| Bytes::from(format!("{range}/small/{task}/{number:04}"));
    (key("b"), key("z"))
}

/// Commits transactions through a gateway that is killed as soon as a large one is acknowledged. That one is not
/// cleaned up yet, and the others are in any state before that.
async fn commit_and_kill(cluster: &mut ProcessCluster) -> Result<Acknowledged> {
    let client = Client::connect(vec![cluster.gateways[0].grpc.clone()]).await?;
    let small_tasks: Vec<_> = (0..SMALL_AT_ONCE)
        .map(|task| {
            let client = client.clone();
            tokio::spawn(async move { small(&client, task).await })
        })
        .collect();
    wait::let_run(SMALL_BEFORE).await;
    let commit = async |transaction: usize| {
        let txn = client.begin(TransactionOptions::default()).await?;
        (0..KEYS).for_each(|number| txn.put(key(transaction, number), transaction.to_string()));
        // Whether the outcome is known depends on when the gateway died.
        let committed = tokio::time::timeout(COMMIT_LIMIT, txn.commit()).await;
        anyhow::Ok(matches!(committed, Ok(Ok(_))).then_some(transaction))
    };
    let mut commits: FuturesUnordered<_> = (0..AT_ONCE).map(commit).collect();
    let mut acknowledged = Acknowledged::default();
    acknowledged.large.extend(commits.next().await.context("there are some")??);
    cluster.gateways[0].kill()?;
    while let Some(committed) = commits.next().await {
        acknowledged.large.extend(committed?);
    }
    for task in small_tasks {
        acknowledged.small.extend(task.await?);
    }
    Ok(acknowledged)
}

/// Each transaction is applied completely or not at all, and every acknowledged one is applied.
async fn check_outcomes(client: &Client, acknowledged: &Acknowledged) -> Result<()> {
    for transaction in 0..AT_ONCE {
        let mut there = 0;
        for number in (0..KEYS).step_by(37) {
            there += usize::from(client.get(key(transaction, number)).await?.is_some());
        }
        let all = (0..KEYS).step_by(37).count();
        ensure!(there == 0 || there == all, "{transaction}: {there} of {all} keys");
        let lost = there == 0 && acknowledged.large.contains(&transaction);
        ensure!(!lost, "{transaction} was acknowledged");
    }
    for small in &acknowledged.small {
        let (written, deleted) = small_keys(*small);
        ensure!(client.get(written).await?.is_some(), "{small:?}: its write is lost");
        ensure!(client.get(deleted).await?.is_none(), "{small:?}: its deletion is lost");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn intents_of_dead_clients_and_gateways_are_cleaned_up() -> Result<()> {
    for _ in 0..rounds(1) {
        let mut cluster =
            ProcessCluster::start(Topology { gateways: 3, ..Topology::default() }).await?;
        cluster.wait_until_replicated().await?;
        let client = Client::connect(vec![cluster.gateways[1].grpc.clone()]).await?;
        admin::set_config(&client, "range_merge_size", "0B").await?;
        for name in ["gc_retention", "transaction_lifetime_max"] {
            admin::set_config(&client, name, "10s").await?;
        }
        for at in ["h", "p"] {
            split_at(&client, at.as_bytes()).await?;
        }
        lock_and_abandon(&client).await?;
        let acknowledged = commit_and_kill(&mut cluster).await?;
        wait::until("the locks are cleaned up", LIMIT, async || {
            let found = sum_of_nodes(&cluster).await?;
            ensure!(found >= LOCKS as f64, "{found} found");
            wait::let_run(QUIET).await;
            let later = sum_of_nodes(&cluster).await?;
            ensure!(found == later, "{found}, then {later} found");
            Ok(())
        })
        .await?;
        let mut settled = 0.0;
        for gateway in &cluster.gateways[1..] {
            settled += http::metric(&gateway.http, ABANDONED_RESOLVED).await?;
        }
        let small = acknowledged.small.len();
        println!(
            "{settled} intents and records were cleaned up; {small} small transactions were acknowledged"
        );
        ensure!(small > 10, "too few transactions for a result");
        ensure!(settled > LOCKS as f64, "{settled}: nothing of the dead gateway was cleaned up");
        check_outcomes(&client, &acknowledged).await?;
        cluster.finish(PEER_LOST).await?;
    }
    Ok(())
}
