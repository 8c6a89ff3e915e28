//! Damage in different keys of one range, on all three nodes at once. Each node has its damaged keys split off, and
//! replaces only those (`docs/internals/damage.md`).

use crate::damage_cluster::{DamageCluster, LIMIT, Sample, VALUE_BYTES};
use anyhow::{Context as _, Result, bail, ensure};
use rand::RngExt as _;
use rangedb_client::proto::{ClusterStatusRequest, VerifyRangeRequest};
use rangedb_engine::{Durability, Family, WriteBatch};
use rangedb_mvcc::bounds;
use rangedb_tests::processes::SLICE_BYTES_VARIABLE;
use rangedb_tests::{admin, wait};
use rangedb_types::Span;
use std::path::PathBuf;

/// The keys that are damaged on each node.
const PREFIXES: [&str; 3] = ["a", "b", "c"];

/// Writes samples into one range, and stops all nodes. Returns the first sample of each prefix.
async fn fill_and_stop(test: &mut DamageCluster, count: usize) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for prefix in PREFIXES {
        samples.push(test.write(prefix, count).await?);
    }
    ensure!(admin::ranges(&test.client).await?.len() == 1);
    test.stop(0).await?;
    for node in &mut test.cluster.nodes[1..] {
        node.stop().await?;
    }
    Ok(samples)
}

/// Moves the values of a stopped node's prefix into a table file of their own, and flips a bit of the sample there.
fn damage_own_file(test: &mut DamageCluster, at: usize, sample: &Sample) -> Result<PathBuf> {
    let (engine, mut batch) = (test.open_engine(at)?, WriteBatch::new());
    engine.compact(&[0], &[0xff])?;
    let (snapshot, keys) = (engine.snapshot(), bounds(&Span::of_prefix(PREFIXES[at].as_bytes())));
    let mut values = snapshot.iterator(Family::Data, &keys.lower, &keys.upper)?;
    let mut is_valid = values.seek_to_first()?;
    while is_valid {
        batch.put(Family::Data, values.key(), values.value());
        is_valid = values.next()?;
    }
    engine.write(&batch, Durability::Synced)?;
    engine.flush()?;
    drop(values);
    drop((snapshot, engine));
    let (file, offset) = test.locate(at, "sst", sample)?;
    test.flip(&file, offset)?;
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_with_damaged_files_in_different_keys_repair_each_other() -> Result<()> {
    let mut test = DamageCluster::start(3, "comparison_interval = \"2s\"", &[]).await?;
    // Only the damage keeps the parts from being merged at once.
    admin::set_config(&test.client, "range_merge_size", "64MiB").await?;
    let (samples, mut files) = (fill_and_stop(&mut test, 4).await?, Vec::new());
    test.cluster.placement[0].stop().await?;
    for (at, sample) in samples.iter().enumerate() {
        files.push(damage_own_file(&mut test, at, sample)?);
    }
    test.cluster.nodes.iter_mut().try_for_each(|node| node.start())?;
    for at in 0..3 {
        // The second detection is a comparison later, so the node had the time to remove the file.
        wait::until("the damage is detected twice", LIMIT, async || {
            (test.detected(at).await? >= 2.0).then_some(()).context("it is not")
        })
        .await?;
    }
    ensure!(files.iter().all(|file| file.exists()), "a file was removed without a split");

    test.cluster.placement[0].start()?;
    for (at, file) in files.iter().enumerate() {
        test.wait_for_report(at, "repaired: table file").await?;
        ensure!(!file.exists() && test.has_installed(at).await);
    }
    wait::until("the ranges are merged again", LIMIT, async || {
        let count = admin::ranges(&test.client).await?.len();
        ensure!(count == 1, "{count} ranges");
        Ok(())
    })
    .await?;
    test.check_all().await?;
    test.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_that_differ_in_different_slices_repair_each_other() -> Result<()> {
    let mut test = DamageCluster::start(3, "", &[]).await?;
    let samples = fill_and_stop(&mut test, 24).await?;
    for (at, sample) in samples.iter().enumerate() {
        test.replace_value(at, sample)?;
        let node = &mut test.cluster.nodes[at];
        node.environment.push((SLICE_BYTES_VARIABLE.to_owned(), (8 * VALUE_BYTES).to_string()));
        node.start()?;
    }
    for (at, sample) in samples.iter().enumerate() {
        // The restart of one node may keep a verification from outvoting the next.
        wait::until("a slice of the node is outvoted", LIMIT, async || {
            let status = test.client.admin().cluster_status(ClusterStatusRequest {}).await?;
            let outvoted = format!("node {}: some keys of range", test.node_ids[at]);
            let is_outvoted = status.get_ref().damage.iter().any(|it| it.starts_with(&outvoted));
            if is_outvoted || test.has_installed(at).await {
                return Ok(());
            }
            let range_id = test.range_of(&sample.key).await?.range_id;
            test.client.admin().verify_range(VerifyRangeRequest { range_id }).await?;
            bail!("it has not reported that")
        })
        .await?;
        wait::until("the slice is replaced", LIMIT, async || {
            test.has_installed(at).await.then_some(()).context("no snapshot is installed")
        })
        .await?;
    }
    test.check_all().await?;
    test.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_that_meets_damaged_range_tombstones_does_not_stop_the_node() -> Result<()> {
    let mut test = DamageCluster::start(3, "", &[]).await?;
    let sample = test.write("a", 1).await?;
    let mut end = vec![b'e'; 1024];
    test.random.fill(&mut end[1..]);
    test.client.delete_range("d", end.clone()).await?;
    test.stop(0).await?;
    drop(test.open_engine(0)?);
    let (file, offset) = test.locate(0, "sst", &Sample { key: "d".to_owned(), value: end })?;
    test.flip(&file, offset)?;
    admin::split_at(&test.client, b"dd").await?;
    test.cluster.nodes[0].start()?;
    test.read_until_repaired(0, &sample).await?;
    test.wait_for_report(0, "repaired: table file").await?;
    test.check_all().await?;
    test.finish().await
}
