//! How many requests to storage nodes a write causes for watches.

use super::commands::{LIMIT, next_change, start_smallest};
use anyhow::{Result, ensure};
use rangedb_client::WatchQuery;
use rangedb_tests::{ProcessCluster, admin, etcd, http, wait};
use std::time::Instant;

/// A feed reads this often without any write.
const IDLE_SECONDS: u64 = 4;
const RANGES: u64 = 12;

/// The requests of a kind that the only node has answered.
async fn requests(cluster: &ProcessCluster, kind: &str) -> Result<u64> {
    let name = format!("rangedb_node_requests_total{{kind=\"{kind}\",result=\"ok\"}}");
    Ok(http::metric(&cluster.nodes[0].http, &name).await? as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_outside_every_watched_span_causes_no_history_read() -> Result<()> {
    let (mut cluster, _) = start_smallest().await?;
    let store = etcd::serve(&mut cluster).await?.remove(0);
    let client = cluster.client().await?.with_timeout(LIMIT);
    let mut native = client.watch(WatchQuery::prefix("watched/")).await?;
    let mut events = store.watches().await?;
    events.create(etcd::watch_of("pods/")).await?;
    store.put("pods/1", "1").await?;
    ensure!(events.response().await?.events.len() == 1);
    let written = client.put("watched/1", "1").await?;
    ensure!(next_change(&mut native).await?.version == written);

    let (before, begun) = (requests(&cluster, "history").await?, Instant::now());
    for number in 0..100 {
        client.put(format!("other/{number}"), "1").await?;
    }
    let reads = requests(&cluster, "history").await? - before;
    // All watches of the range share one feed.
    let idle_reads = 1 + begun.elapsed().as_secs() / IDLE_SECONDS;
    ensure!(reads <= idle_reads, "{reads} history reads for 100 puts");

    let written = client.put("watched/2", "1").await?;
    ensure!(next_change(&mut native).await?.version == written);
    drop((native, events));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_in_a_watch_of_many_ranges_reads_only_the_history_of_its_range() -> Result<()> {
    let (cluster, client) = start_smallest().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let key = |number| format!("wide/{number:02}");
    for number in 1..RANGES {
        admin::split_at(&client, key(number).as_bytes()).await?;
    }
    for number in 0..RANGES {
        client.put(key(number), "0").await?;
    }
    let mut changes = client.watch(WatchQuery::prefix("wide/")).await?;
    let counts = async || -> Result<_> {
        Ok([requests(&cluster, "history").await?, requests(&cluster, "close_ranges").await?])
    };
    // The watch first reads the past, and an idle round may fall into an attempt.
    wait::until("each change takes two requests", LIMIT, async || {
        let before = counts().await?;
        for number in 0..RANGES {
            let written = client.put(key(number), "1").await?;
            let change = next_change(&mut changes).await?;
            assert_eq!(change.version, written, "every change arrives once");
        }
        let after = counts().await?;
        let made = [after[0] - before[0], after[1] - before[1]];
        ensure!(made == [RANGES; 2], "{made:?} requests for {RANGES} changes");
        Ok(())
    })
    .await?;
    cluster.finish(&[]).await
}
