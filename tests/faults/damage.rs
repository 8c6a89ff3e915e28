//! Flipped bits in table files, logs and snapshots, and replicas that differ (`docs/internals/damage.md`), in clusters
//! of exactly three nodes. Every bit is in data that the node needs, so each must be repaired or refused. The full size
//! is 50 bits.

use crate::damage_cluster::{DamageCluster, LIMIT, Sample, VALUE_BYTES, files};
use anyhow::{Context as _, Result, bail, ensure};
use rand::RngExt as _;
use rangedb_client::Consistency;
use rangedb_client::proto::{ClusterStatusRequest, VerifyRangeRequest};
use rangedb_engine::{Durability, WriteBatch};
use rangedb_mvcc::state::{DamageMark, RangeRecord as _, RangeState};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::CompactRequest;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_tests::{admin, full, wait};
use rangedb_types::{NodeId, RangeId};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;
use tonic::transport::Endpoint;

/// A flip is repeated this often if an election, or a pause of the test, has kept the node from reading it.
const ATTEMPTS_MAX: usize = 5;

/// In a file of the Raft log: the low bytes of the length of its first batch.
const FIRST_BATCH_LENGTH: std::ops::Range<u64> = 73..76;

/// What reads a flipped bit of a table file first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FoundBy {
    Client,
    Comparison,
    Compaction,
    Start,
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_table_files_are_repaired_or_refused() -> Result<()> {
    let mut test = DamageCluster::start(3, "", &["b", "c"]).await?;
    let kinds = [FoundBy::Client, FoundBy::Comparison, FoundBy::Compaction, FoundBy::Start];
    for round in 0..if full() { 28 } else { 4 } {
        let (at, found_by) = (round % 3, kinds[round % 4]);
        // The file spans two ranges.
        test.write("a", 4).await?;
        let sample = test.write("b", 4).await?;
        let before = test.detected(at).await?;
        test.stop(at).await?;
        let engine = test.open_engine(at)?;
        // The other files stay in level 0.
        if matches!(found_by, FoundBy::Client | FoundBy::Start) {
            engine.compact(&[0], &[0xff])?;
        }
        drop(engine);
        let (file, offset) = test.locate(at, "sst", &sample)?;
        if found_by == FoundBy::Start {
            let in_footer = file.metadata()?.len() - test.random.random_range(1..=8_u64);
            println!("table: {}", test.flip_and_expect_refusal(at, &file, in_footer).await?);
        } else {
            test.flip(&file, offset)?;
            provoke_detection(&mut test, at, found_by, &sample, before).await?;
            let detected = Instant::now();
            test.read_until_repaired(at, &sample).await?;
            println!("table: found by {found_by:?}, repaired in {:?}", detected.elapsed());
            test.wait_for_report(at, &format!("repaired: table file {}", name_of(&file))).await?;
            wait::until("the file is deleted", LIMIT, async || {
                (!file.exists()).then_some(()).context("it exists")
            })
            .await?;
            ensure!(test.detected(at).await? > before, "the restart has reset the counter");
        }
        if found_by == FoundBy::Comparison {
            // Ends the frequent comparisons, which would find the next bit first.
            test.cluster.nodes[at].environment.clear();
            test.cluster.nodes[at].restart_as(false).await?;
        }
        test.check_all().await?;
    }
    test.finish().await
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().display().to_string()
}

/// Starts a node with a flipped bit in a sample, and waits until it has counted more than `before` detections.
async fn provoke_detection(
    test: &mut DamageCluster,
    at: usize,
    found_by: FoundBy,
    sample: &Sample,
    before: f64,
) -> Result<()> {
    let node = &mut test.cluster.nodes[at];
    if found_by == FoundBy::Comparison {
        node.environment.push(("RANGEDB_COMPARISON_INTERVAL".to_owned(), "1s".to_owned()));
    }
    node.start()?;
    wait::until("the damage is detected", LIMIT, async || {
        if test.detected(at).await? > before {
            return Ok(Ok(()));
        }
        if found_by == FoundBy::Compaction {
            compact(test, at).await?;
        } else if test.request_leadership(at, &sample.key).await?
            && found_by == FoundBy::Client
            && let Err(error) = test.check_read(sample, Consistency::Linearizable).await
        {
            return Ok(Err(error));
        }
        bail!("nothing was counted")
    })
    .await?
}

async fn compact(test: &DamageCluster, at: usize) -> Result<()> {
    let status = test.client.admin().cluster_status(ClusterStatusRequest {}).await?.into_inner();
    let destination = Destination::node(status.cluster_id.parse()?, NodeId(test.node_ids[at]));
    let endpoint = Endpoint::from_shared(format!("http://{}", test.cluster.nodes[at].grpc))?;
    let mut node = NodeClient::with_interceptor(endpoint.connect().await?, destination);
    node.compact(CompactRequest::default()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_logs_are_bypassed_or_refused() -> Result<()> {
    // Without the cache, a leader reads entries from its files.
    let mut test = DamageCluster::start(3, "raft_log = { cache_bytes = 0 }", &[]).await?;
    for round in 0..if full() { 6 } else { 1 } {
        flip_entry_that_a_follower_needs(&mut test).await?;

        let at = round % 3;
        for extension in ["log", "raftlog"] {
            let sample = test.write("a", 1).await?;
            test.stop(at).await?;
            let (file, mut offset) = test.locate(at, extension, &sample)?;
            if extension == "raftlog" {
                // raft-engine takes the rest of the file for a torn write.
                offset = test.random.random_range(FIRST_BATCH_LENGTH);
            }
            println!("{extension}: {}", test.flip_and_expect_refusal(at, &file, offset).await?);
        }
        test.check_all().await?;
    }
    test.finish().await
}

async fn flip_entry_that_a_follower_needs(test: &mut DamageCluster) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        admin::wait_until_replicated(&test.client, 3).await?;
        let leader = test.range_of("a").await?.leader_node_id;
        let Some(at) = test.node_ids.iter().position(|id| *id == leader) else { continue };
        let (follower, before) = ((at + 1) % 3, test.detected(at).await?);
        test.stop(follower).await?;
        let sample = test.write("a", 1).await?;
        // After these, both running nodes have applied the sample.
        for _ in 0..3 {
            test.write("a", 1).await?;
        }
        let (file, offset) = test.locate(at, "raftlog", &sample)?;
        test.flip(&file, offset)?;
        test.cluster.nodes[follower].start()?;
        test.cluster.nodes[follower].wait_until_ready().await?;
        test.check_all().await?;
        if test.has_installed(follower).await {
            wait::until("the damage is counted", LIMIT, async || {
                (test.detected(at).await? > before).then_some(()).context("it is not")
            })
            .await?;
            println!("raftlog: the follower got a snapshot instead of the entry");
            return test.wait_for_report(at, "repaired: an entry of the Raft log").await;
        }
    }
    bail!("no follower needed a snapshot")
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bits_in_snapshots_are_refused_and_sent_again() -> Result<()> {
    let mut test = DamageCluster::start(3, "snapshots = { bandwidth = \"1MiB\" }", &["b"]).await?;
    let sample = test.write("a", (3 << 20) / VALUE_BYTES).await?;
    let (wanted, mut refused) = (if full() { 4 } else { 1 }, 0);
    for attempt in 0..wanted * ATTEMPTS_MAX {
        let at = attempt % 3;
        let before = test.detected(at).await?;
        let range_id = RangeId(test.range_of(&sample.key).await?.range_id);
        test.stop(at).await?;
        // The replica is marked, and would give a wrong answer until it has its snapshot.
        test.replace_value(at, &sample)?;
        let (engine, mut batch) = (test.open_engine(at)?, WriteBatch::new());
        let state = RangeState::load(&*engine.snapshot(), range_id)?.context("no replica")?;
        DamageMark { replica_id: state.replica_id }.put(&mut batch, range_id);
        engine.write(&batch, Durability::Synced)?;
        drop(engine);
        test.cluster.nodes[at].start()?;
        flip_staged_snapshot(&mut test, at).await?;
        test.read_until_repaired(at, &sample).await?;
        test.check_all().await?;
        if test.detected(at).await? > before {
            test.wait_for_report(at, "repaired: the file of a snapshot").await?;
            println!("snapshot: refused and sent again");
            refused += 1;
        }
        if refused == wanted {
            return test.finish().await;
        }
    }
    bail!("only {refused} snapshots were refused")
}

/// Flips a bit of the snapshot that a node is receiving, unless the test is too late.
async fn flip_staged_snapshot(test: &mut DamageCluster, at: usize) -> Result<()> {
    let length = |file: &Path| file.metadata().map_or(0, |it| it.len());
    let staged = wait::until("a part of the snapshot is on disk", LIMIT, async || {
        let mut staged =
            files(&test.folder(at, "snapshots"))?.into_iter().map(|it| it.join("chunks"));
        let staged = staged.find(|chunks| length(chunks) > 0);
        ensure!(staged.is_some() || test.has_installed(at).await, "there is none");
        Ok(staged)
    });
    let Some(chunks) = staged.await? else { return Ok(()) };
    test.cluster.nodes[at].child()?.signal("-STOP")?;
    if length(&chunks) > 0 && !chunks.with_file_name("complete").exists() {
        let offset = test.random.random_range(0..length(&chunks));
        test.flip(&chunks, offset)?;
    }
    test.cluster.nodes[at].child()?.signal("-CONT")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_differs_is_replaced_only_if_a_majority_agrees() -> Result<()> {
    let mut test = DamageCluster::start(3, "comparison_interval = \"2s\"", &["b"]).await?;
    let sample = test.write("a", 2).await?;
    let range_id = test.range_of(&sample.key).await?.range_id;
    test.stop(0).await?;
    test.replace_value(0, &sample)?;
    test.cluster.nodes[0].start()?;
    test.wait_for_report(0, &format!("repaired: its replica of range {range_id} differed")).await?;
    test.check_all().await?;

    test.stop(1).await?;
    test.cluster.nodes[2].stop().await?;
    for at in [1, 2] {
        test.replace_value(at, &sample)?;
        test.cluster.nodes[at].start()?;
    }
    for at in 0..3 {
        test.wait_for_report(
            at,
            &format!("the replicas of range {range_id} differ and no majority"),
        )
        .await?;
    }
    wait::until("all three replicas have kept their data", LIMIT, async || {
        let verified = test.client.admin().verify_range(VerifyRangeRequest { range_id }).await?;
        let answers = verified.into_inner().replicas.into_iter().filter(|it| it.error.is_empty());
        let checksums: BTreeSet<_> = answers.map(|replica| replica.checksum).collect();
        ensure!(checksums.len() == 3, "{checksums:?}");
        Ok(())
    })
    .await?;
    test.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_replica_keeps_its_damaged_file_and_serves_the_other_keys() -> Result<()> {
    let mut test = DamageCluster::start(1, "", &[]).await?;
    let (intact, lost) = (test.write("a", 4).await?, test.write("b", 4).await?);
    test.stop(0).await?;
    drop(test.open_engine(0)?);
    let (file, offset) = test.locate(0, "sst", &lost)?;
    test.flip(&file, offset)?;
    provoke_detection(&mut test, 0, FoundBy::Compaction, &lost, 0.0).await?;
    // It succeeds only after the restart, because the compaction has stopped all writes of the engine.
    test.write("c", 1).await?;
    let waiting = format!("table file {} is damaged; it is replaced when", name_of(&file));
    test.wait_for_report(0, &waiting).await?;
    let error = test.client.get(lost.key).await.err().context("the damaged key was read")?;
    ensure!(error.to_string().contains(&name_of(&file)), "{error}");
    test.check_read(&intact, Consistency::Linearizable).await?;
    test.finish().await
}
