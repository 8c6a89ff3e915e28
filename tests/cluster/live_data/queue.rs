//! A queue that is trimmed by DeleteRange costs the same at its last trim as at its first, and reads skip its deleted jobs.
//!
//! `RANGEDB_TEST_ROUNDS` sets the number of trims. The work is what the engines of all nodes count: seeks and steps.

use super::limits;
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::proto::{Eviction, Keyspace};
use rangedb_client::{
    ChangeKind, Client, Consistency, RangeQuery, TransactionOptions, Version, WatchQuery,
};
use rangedb_tests::engine_work::moves;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, usage};
use std::ops::Range;
use std::time::Duration;

const TRIMS: usize = 1_500;
/// The first and the last trims that are compared, at most.
const WINDOW_MAX: usize = 1_000;
/// Keys that are put and not yet trimmed.
const BACKLOG: usize = 5;
const LIMIT: Duration = Duration::from_secs(60);
/// So little log is kept that a node which was away needs a snapshot.
const NODE_SETTINGS: &str =
    "raft_retain = \"1MiB\"\nraft_retain_entries = 300\nraft_retain_total = 0\n";
/// What a node may use besides the trims, and for each of them with its put.
const MEMORY_BYTES: u64 = 256 << 20;
const MEMORY_BYTES_PER_TRIM: u64 = 4 << 10;

fn item(number: usize) -> String {
    format!("q/{number:07}")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_trims_of_a_queue_cost_no_more_than_the_first() -> Result<()> {
    trim_queue(None).await
}

/// Each trim is then a transaction.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_trims_of_a_queue_in_two_ranges_cost_no_more_than_the_first() -> Result<()> {
    trim_queue(Some(item(1))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_read_skips_deleted_jobs_and_finds_one_that_returns() -> Result<()> {
    const DELETED: usize = 500;
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let full = client.batch((0..=DELETED).map(|n| (item(n).into(), Some("{}".into())))).await?;
    client.batch((0..DELETED).map(|n| (item(n).into(), None))).await?;
    let queue = || RangeQuery::prefix("q/");
    let skips = async || {
        let name = "rangedb_store_dead_runs_skipped_total";
        let values = cluster.nodes.iter().map(|node| http::metric(&node.http, name));
        anyhow::Ok(try_join_all(values).await?.into_iter().sum::<f64>())
    };
    for _ in 0..2 {
        check_keys(&client, queue(), DELETED..=DELETED).await?;
    }

    let mut counts = vec![skips().await?];
    check_keys(&client, queue().reverse(), DELETED..=DELETED).await?;
    counts.push(skips().await?);
    ensure!(client.count(queue()).await? == 1);
    counts.push(skips().await?);
    let rows: Vec<_> = client.query(r#"SELECT _key FROM "q/""#).await?.try_collect().await?;
    ensure!(rows.len() == 1);
    counts.push(skips().await?);
    let transaction = client.begin(TransactionOptions::default()).await?;
    ensure!(transaction.range(queue().limit(1)).await?[0].key == item(DELETED));
    counts.push(skips().await?);
    transaction.delete(item(DELETED));
    transaction.commit().await?;
    counts.push(skips().await?);
    ensure!(counts.is_sorted_by(|a, b| a < b), "a read has skipped nothing: {counts:?}");

    client.put(item(7), "").await?;
    check_keys(&client, queue(), 7..=7).await?;
    check_keys(&client, queue().at(full), 0..=DELETED).await?;
    cluster.finish(&[]).await
}

async fn trim_queue(split_key: Option<String>) -> Result<()> {
    let topology = Topology { node_settings: NODE_SETTINGS.to_owned(), ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    // A limit makes the leaders keep the live size up to date.
    let (prefix, eviction) = ("q".into(), Eviction::None.into());
    limits::set(
        &client,
        Keyspace { prefix, bytes_max: 1 << 30, eviction, ttl_default_ms: 0, history_ms: 0 },
    )
    .await?;
    if let Some(key) = split_key {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    let mut version = client.put("q_other", "value").await?;
    for number in 0..BACKLOG {
        version = client.put(item(number), "").await?;
    }
    let trims = rounds(TRIMS);
    let window = WINDOW_MAX.min(trims / 10);
    let watching = tokio::spawn(watch(client.clone(), version, trims));

    let first = counted_work(&cluster, &client, 0..window).await?;
    cluster.nodes[0].kill()?;
    run(&client, window..trims / 2, 50).await?;
    cluster.nodes[0].start()?;
    cluster.nodes[0].wait_until_ready().await?;
    let installed =
        http::metric(&cluster.nodes[0].http, "rangedb_snapshot_installed_total").await?;
    admin::split_at(&client, b"qz").await?;
    run(&client, trims / 2..trims * 3 / 4, 50).await?;
    cluster.nodes[1].kill()?;
    cluster.nodes[1].start()?;
    cluster.nodes[1].wait_until_ready().await?;
    run(&client, trims * 3 / 4..trims - window, 50).await?;
    let last = counted_work(&cluster, &client, trims - window..trims).await?;

    println!("moves: {first}, then {last}; {installed} snapshots");
    ensure!(first > 0.0 && last <= 2.0 * first, "{first} moves, then {last}");
    for node in &mut cluster.nodes {
        let bytes = usage::peak_resident_bytes(node.child()?.id())?;
        println!("{} has used {} MiB", node.name(), bytes >> 20);
        ensure!(bytes < MEMORY_BYTES + trims as u64 * MEMORY_BYTES_PER_TRIM, "{bytes} bytes");
    }
    tokio::time::timeout(LIMIT, watching).await???;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

/// The moves of iterators during some trims with reads after each.
async fn counted_work(
    cluster: &ProcessCluster,
    client: &Client,
    trims: Range<usize>,
) -> Result<f64> {
    let before = moves(cluster).await?;
    run(client, trims, 1).await?;
    Ok(moves(cluster).await? - before)
}

/// Trim `n` deletes the keys up to and including `n`. The keys up to the next read are put together.
async fn run(client: &Client, trims: Range<usize>, reads_every: usize) -> Result<()> {
    for first in trims.clone().step_by(reads_every) {
        let number = (first + reads_every).min(trims.end) - 1;
        let mut before = if number == first {
            client.put(item(number + BACKLOG), "").await?
        } else {
            let put = |number| (item(number + BACKLOG).into(), Some("".into()));
            client.batch((first..=number).map(put)).await?
        };
        for earlier in first..number {
            before = client.delete_range("q/", item(earlier + 1)).await?;
        }
        client.delete_range("q/", item(number + 1)).await?;
        for consistency in [Consistency::Linearizable, Consistency::Follower] {
            ensure!(client.get_with("q_other", consistency).await?.is_some());
            ensure!(client.get_with(item(number), consistency).await?.is_none(), "{number}");
            let query = RangeQuery::prefix("q/").consistency(consistency);
            check_keys(client, query, number + 1..=number + BACKLOG).await?;
        }
        ensure!(client.get_at(item(number), before).await?.is_some(), "{number}");
        let query = RangeQuery::prefix("q/").at(before).reverse();
        check_keys(client, query, (number..=number + BACKLOG).rev()).await?;
    }
    Ok(())
}

async fn check_keys(
    client: &Client,
    query: RangeQuery,
    numbers: impl Iterator<Item = usize>,
) -> Result<()> {
    let keys: Vec<_> = client.range(query).await?.map_ok(|entry| entry.key).try_collect().await?;
    let expected: Vec<String> = numbers.map(item).collect();
    ensure!(keys == expected, "{keys:?} instead of {expected:?}");
    Ok(())
}

/// Ends when every trim was delivered, in order.
async fn watch(client: Client, after: Version, trims: usize) -> Result<()> {
    let mut changes = client.watch(WatchQuery::prefix("q/").after(after)).await?;
    let mut next = 1;
    while next <= trims {
        let change = changes.try_next().await?.context("the watch has ended")?;
        // The part of a trim in the first of two ranges always has the same end.
        if change.kind == ChangeKind::DeleteRange && (next == 1 || change.end != item(1)) {
            ensure!(change.end == item(next), "{change:?} instead of trim {next}");
            next += 1;
        }
    }
    Ok(())
}
