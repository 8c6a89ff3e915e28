//! A transaction that deletes a span costs the same moves of the engine, however many keys the span has.
//!
//! `RANGEDB_TEST_ROUNDS` sets the number of keys in the larger spans. Each size has a cluster of its own.

use crate::backup::commands::smallest;
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::{RangeQuery, TransactionOptions};
use rangedb_tests::engine_work::{defer_size_checks, moves};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, admin, rounds};
use std::time::Duration;

const KEYS: usize = 20_000;
const KEYS_PER_BATCH: usize = 1_000;
const VALUE: &str = "sixteen bytes ..";
/// Deleted in this order: in one range directly after it was loaded, in two ranges, and after a restart of the node.
const PREFIXES: [&str; 3] = ["one/", "two/", "restarted/"];
/// Allows for the background work of a node. It does not depend on the number of keys.
const OTHER_MOVES_MAX: f64 = 1_000.0;
const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_deletes_many_keys_with_the_work_of_ten() -> Result<()> {
    let (few, many) = tokio::try_join!(Box::pin(delete(10)), Box::pin(delete(rounds(KEYS))))?;
    println!("moves in {PREFIXES:?}: {few:?}, then {many:?}");
    for (prefix, (few, many)) in PREFIXES.iter().zip(few.into_iter().zip(many)) {
        ensure!(few > 0.0 && many <= few + OTHER_MOVES_MAX, "{prefix}: {few} moves, then {many}");
    }
    Ok(())
}

/// The moves for deleting each of [`PREFIXES`] with so many keys, and putting one of them again.
async fn delete(keys: usize) -> Result<Vec<f64>> {
    let mut cluster = ProcessCluster::start(smallest()).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let key = |prefix: &str, number: usize| Bytes::from(format!("{prefix}{number:07}"));
    admin::set_config(&client, "range_merge_size", "0B").await?;
    defer_size_checks(&client).await?;
    admin::split_at(&client, &key(PREFIXES[1], keys / 2)).await?;
    for prefix in PREFIXES {
        for first in (0..keys).step_by(KEYS_PER_BATCH) {
            let numbers = first..keys.min(first + KEYS_PER_BATCH);
            client
                .batch(numbers.map(|number| (key(prefix, number), Some(Bytes::from(VALUE)))))
                .await?;
        }
    }
    let mut work = Vec::new();
    for prefix in PREFIXES {
        if prefix == PREFIXES[2] {
            cluster.nodes[0].restart_as(false).await?;
            ensure!(client.get(key(prefix, 0)).await?.is_some());
        }
        let before = moves(&cluster).await?;
        let transaction = client.begin(TransactionOptions::default()).await?;
        // A version above the snapshot, so that the range has to search for conflicts.
        client.put("other", "").await?;
        transaction.delete_prefix(prefix);
        transaction.put(key(prefix, 1), "again");
        transaction.commit().await?;
        work.push(moves(&cluster).await? - before);
    }
    for prefix in PREFIXES {
        ensure!(client.count(RangeQuery::prefix(prefix)).await? == 1, "{prefix}");
    }
    cluster.finish(UNDER_FAULTS).await?;
    Ok(work)
}
