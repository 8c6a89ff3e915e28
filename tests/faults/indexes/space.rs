//! The space of an index on a real node: garbage collection bounds it, and `drop` frees it.

use super::{LIMIT, indexes, one_node, query};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_engine::{EngineSettings, Family};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, admin, encryption, http, wait};

const KEYS: usize = 500;
const ROUNDS: usize = 40;

/// Stops the node, counts the entries in its engine, and starts it again.
async fn stored_entries(cluster: &mut ProcessCluster) -> Result<usize> {
    let node = &mut cluster.nodes[0];
    node.stop().await?;
    let keyring = encryption::keyring(&node.data_dir)?;
    let settings = EngineSettings { keyring, ..EngineSettings::default() };
    let mut count = 0;
    {
        let kind = rangedb_tests::engine().parse()?;
        let engine = rangedb_engine::open(kind, &node.data_dir.join("engine"), &settings)?;
        let snapshot = engine.snapshot();
        let mut entries = snapshot.iterator(Family::Expiry, &[0xff], &[])?;
        let mut valid = entries.seek_to_first()?;
        while valid {
            (count, valid) = (count + 1, entries.next()?);
        }
        engine.close()?;
    }
    node.start()?;
    cluster.wait_until_ready().await?;
    Ok(count)
}

/// Waits until the node reports at most so many entries, and has no more in its engine.
async fn wait_for_at_most(cluster: &mut ProcessCluster, entries_max: usize) -> Result<()> {
    let mut stored = 0;
    for _ in 0..5 {
        let address = cluster.nodes[0].http.clone();
        wait::until("the node reports few entries", LIMIT, async || {
            let reported = http::metric(&address, "rangedb_node_index_entries").await?;
            ensure!(reported <= entries_max as f64, "{reported}");
            // After a start the metric is zero until the first review.
            ensure!((reported > 0.0) == (entries_max > 0), "{reported}");
            Ok(())
        })
        .await?;
        // The entries of a removed build are deleted a moment later.
        wait::let_run(std::time::Duration::from_secs(1)).await;
        stored = stored_entries(cluster).await?;
        if stored <= entries_max {
            return Ok(());
        }
    }
    anyhow::bail!("the engine has {stored} entries, more than {entries_max}")
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_leave_an_index_bounded_and_drop_removes_its_entries() -> Result<()> {
    let mut cluster = ProcessCluster::start(one_node()).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    for name in ["transaction_lifetime_max", "gc_retention"] {
        admin::set_config(&client, name, "10s").await?;
    }
    indexes(&cluster, "create a --prefix r/ --field a --wait").await?;
    for round in 0..ROUNDS {
        let row = |number: usize| {
            let value = format!(r#"{{"a":{}}}"#, round * KEYS + number);
            (Bytes::from(format!("r/{number}")), Some(Bytes::from(value)))
        };
        client.batch((0..KEYS).map(row)).await?;
    }
    wait_for_at_most(&mut cluster, 2 * KEYS).await?;
    let sql = format!("SELECT _key FROM 'r/' WHERE a = {}", ROUNDS * KEYS - 1);
    let found = query(&client, &sql, 0, false).await.context("after the last start")?;
    ensure!(found.rows.len() == 1 && found.statistics.indexes == ["a"], "{found:?}");
    indexes(&cluster, "drop a --yes").await?;
    wait_for_at_most(&mut cluster, 0).await?;
    cluster.finish(PEER_LOST).await
}
