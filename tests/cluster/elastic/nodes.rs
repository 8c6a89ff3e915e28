//! Nodes join, drain and fail permanently under constant writes.

use super::sizes::wait_for_range_count;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{DrainNodeRequest, RangeStatus, RemoveNodeRequest};
use rangedb_tests::admin::check_contiguous_ranges;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, http, rounds, seed, speed, wait};
use std::time::{Duration, Instant};

/// The number of ranges; a full run has 200.
const RANGES: usize = 12;
const LIMIT: Duration = Duration::from_secs(180);
/// The accepted ratio of moves to those that an even distribution needs.
const MOVES_FACTOR: f64 = 1.3;
/// Additional accepted moves, for changes in the number of ranges.
const MOVES_MORE: f64 = 6.0;
/// Limit for a returning node to remove the replicas that were moved meanwhile.
const STALE_LIMIT: Duration = Duration::from_secs(60);
const HOSTED: &str = "rangedb_store_replicas_count";
const OPERATION_LIMIT: Duration = Duration::from_secs(5);

/// True if a node's count is close to the mean.
fn is_near(count: usize, mean: f64) -> bool {
    (count as f64 - mean).abs() <= (mean / 10.0).max(1.0)
}

/// Starts a workload and waits until it has created `wanted` ranges; then splits stop.
async fn start_load(client: &Client, cluster: &ProcessCluster, wanted: usize) -> Result<Workload> {
    admin::set_config(client, "range_merge_size", "0B").await?;
    admin::set_config(client, "range_split_size", "1MiB").await?;
    admin::set_config(client, "range_split_requests_per_second", "0").await?;
    admin::set_config(client, "node_dead_after", "4s").await?;
    let keys_per_writer = wanted * 17;
    let profile = Profile {
        writers: 16,
        readers: 6,
        keys_per_writer,
        value_bytes: 4096,
        ..Profile::new(seed())
    };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    wait_for_range_count(client, |count| count >= wanted).await?;
    admin::set_config(client, "range_split_size", "1GiB").await?;
    Ok(workload)
}

/// Measures a change of the cluster: its duration, its moves, and the reads meanwhile.
struct Measurement {
    begun: Instant,
    moves: f64,
    reads: usize,
}

impl Measurement {
    async fn begin(cluster: &ProcessCluster, workload: &Workload) -> Result<Self> {
        let (reads, _) = workload.reads();
        Ok(Self { begun: Instant::now(), moves: moves(cluster).await?, reads })
    }

    /// Prints the measurements, and checks the number of moves against the number needed per range.
    async fn end(
        self,
        what: &str,
        moves_per_range: f64,
        cluster: &ProcessCluster,
        client: &Client,
        workload: &Workload,
    ) -> Result<()> {
        let (begun, now) = (self.begun, Instant::now());
        let took = now - begun;
        // Splits in progress have finished by now.
        let ranges = admin::ranges(client).await?.len();
        let needed = (moves_per_range * ranges as f64).ceil();
        let moved = moves(cluster).await? - self.moves;
        let latencies = workload.latencies(begun, now);
        let a_second = |count: usize| count as f64 / took.as_secs_f64();
        let (writes, reads) =
            (a_second(latencies.len()), a_second(workload.reads().0 - self.reads));
        println!(
            "{what}, {ranges} ranges: {took:?}, {moved} moves ({needed} needed), {writes:.0} writes/s, {reads:.0} reads/s, slowest {:?}, \
             longest pause {:?}",
            latencies.last().copied().unwrap_or_default(),
            workload.longest_pause(begun, now)
        );
        let most = needed * MOVES_FACTOR + MOVES_MORE;
        ensure!(moved <= most, "{what}: {moved} moves, but {needed} are sufficient");
        Ok(())
    }
}

/// Replicas that were filled by a snapshot, on all nodes that run.
async fn moves(cluster: &ProcessCluster) -> Result<f64> {
    let mut moves = 0.0;
    for node in cluster.nodes.iter().filter(|node| node.is_started()) {
        // A node without any snapshot does not have this metric yet.
        moves += http::metric(&node.http, "rangedb_snapshot_installed_total").await.unwrap_or(0.0);
    }
    Ok(moves)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_and_shrinks() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology { nodes: 1, ..Topology::default() }).await?;
    let client = cluster.client().await?;
    let workload = start_load(&client, &cluster, rounds(RANGES)).await?;
    let begun = Instant::now();

    let measurement = Measurement::begin(&cluster, &workload).await?;
    add_nodes(&mut cluster, 2).await?;
    wait_until_even(&client, 3).await?;
    measurement.end("one node to three", 2.0, &cluster, &client, &workload).await?;

    let measurement = Measurement::begin(&cluster, &workload).await?;
    add_nodes(&mut cluster, 2).await?;
    wait_until_even(&client, 5).await?;
    measurement.end("three nodes to five", 1.2, &cluster, &client, &workload).await?;

    let measurement = Measurement::begin(&cluster, &workload).await?;
    let drained = [0, 1].map(|index: usize| cluster.nodes[index].grpc.clone());
    for address in &drained {
        let node_id = node_id(&client, address).await?;
        client.admin().drain_node(DrainNodeRequest { node_id, dry_run: false }).await?;
    }
    for address in &drained {
        wait_until_empty(&client, address).await?;
    }
    wait_until_even(&client, 3).await?;
    measurement.end("five nodes to three", 1.2, &cluster, &client, &workload).await?;
    for (index, address) in drained.iter().enumerate() {
        // A node that still runs when it is removed exits with an error.
        cluster.nodes[index].stop().await?;
        let node_id = node_id(&client, address).await?;
        let series = format!("rangedb_node_peer_round_trip_seconds_count{{peer=\"{node_id}\"}}");
        let is_exported = async || {
            let (_, page) = http::get(&cluster.nodes[2].http, "/metrics").await?;
            anyhow::Ok(page.contains(&series))
        };
        ensure!(is_exported().await?, "{series} is missing");
        client.admin().remove_node(RemoveNodeRequest { node_id, dry_run: false }).await?;
        wait::until("the metrics of the node are dropped", LIMIT, async || {
            ensure!(!is_exported().await?, "{series} is exported");
            Ok(())
        })
        .await?;
    }
    verify_and_finish(cluster, workload, &client, begun).await
}

async fn add_nodes(cluster: &mut ProcessCluster, count: usize) -> Result<()> {
    for _ in 0..count {
        let node = cluster.add_node()?;
        node.start()?;
        node.wait_until_ready().await?;
    }
    Ok(())
}

/// Waits until a node has no replicas.
async fn wait_until_empty(client: &Client, address: &str) -> Result<()> {
    let drained = node_id(client, address).await?;
    wait::until("the node is empty", LIMIT, async || {
        let ranges = admin::ranges(client).await?;
        let holds = |range: &&RangeStatus| range.replicas.iter().any(|one| one.node_id == drained);
        ensure!(ranges.iter().filter(holds).count() == 0, "it holds replicas");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_rebuilt_elsewhere() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology { nodes: 4, ..Topology::default() }).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let workload = start_load(&client, &cluster, rounds(RANGES)).await?;
    wait_until_even(&client, 4).await?;
    let begun = Instant::now();
    let dead = node_id(&client, &cluster.nodes[2].grpc).await?;
    cluster.nodes[2].kill()?;
    wait::until("nothing is on the dead node", LIMIT, async || {
        for range in admin::ranges(&client).await? {
            let roles: Vec<_> = range.replicas.iter().map(|replica| &*replica.role).collect();
            ensure!(roles == ["voter"; 3], "range {}: {roles:?}", range.range_id);
            let lost = range.replicas.iter().any(|replica| replica.node_id == dead);
            ensure!(!lost, "range {} has a replica on the dead node", range.range_id);
        }
        Ok(())
    })
    .await?;
    println!("three live replicas of every range {:?} after the node died", begun.elapsed());

    let back = Instant::now();
    cluster.nodes[2].start()?;
    cluster.nodes[2].wait_until_ready().await?;
    wait_until_stale_replicas_are_removed(&cluster, 2, &client).await?;
    println!("stale replicas removed {:?} after its restart", back.elapsed());
    verify_and_finish(cluster, workload, &client, begun).await
}

/// Waits until a node hosts exactly the replicas that the ranges name.
async fn wait_until_stale_replicas_are_removed(
    cluster: &ProcessCluster,
    at: usize,
    client: &Client,
) -> Result<()> {
    let node = &cluster.nodes[at];
    let node_id = node_id(client, &node.grpc).await?;
    wait::until("stale replicas are gone", STALE_LIMIT, async || {
        let named = admin::ranges(client)
            .await?
            .into_iter()
            .filter(|range| range.replicas.iter().any(|replica| replica.node_id == node_id));
        let (named, hosted) = (named.count(), http::metric(&node.http, HOSTED).await?);
        ensure!(hosted == named as f64, "{hosted} replicas, expected {named}");
        Ok(())
    })
    .await
}

pub(crate) async fn node_id(client: &Client, address: &str) -> Result<u64> {
    let nodes = admin::nodes(client).await?;
    let node = nodes.into_iter().find(|node| node.address == address);
    Ok(node.context("the node is not known")?.node_id)
}

/// Waits until replicas and leaders are evenly distributed over `nodes` nodes.
async fn wait_until_even(client: &Client, nodes: usize) -> Result<()> {
    wait::until(&format!("an even distribution over {nodes} nodes"), LIMIT, async || {
        let ranges = admin::ranges(client).await?;
        let mut replicas = std::collections::BTreeMap::<u64, usize>::new();
        let mut leaders = std::collections::BTreeMap::<u64, usize>::new();
        for range in &ranges {
            ensure!(
                range.replicas.len() == 3,
                "range {} does not have three replicas",
                range.range_id
            );
            *leaders.entry(range.leader_node_id).or_default() += 1;
            for replica in &range.replicas {
                *replicas.entry(replica.node_id).or_default() += 1;
            }
        }
        for (counts, total) in [(replicas, 3 * ranges.len()), (leaders, ranges.len())] {
            let mean = total as f64 / nodes as f64;
            ensure!(
                counts.len() == nodes && counts.values().all(|count| is_near(*count, mean)),
                "{counts:?}, the mean is {mean}"
            );
        }
        Ok(())
    })
    .await
}

async fn verify_and_finish(
    cluster: ProcessCluster,
    workload: Workload,
    client: &Client,
    begun: Instant,
) -> Result<()> {
    let end = Instant::now();
    let slowest = workload.latencies(begun, end).last().copied().unwrap_or_default();
    println!("{} writes, the slowest took {slowest:?}", workload.acknowledged());
    let (_, reads_refused) = workload.reads();
    ensure!(reads_refused == 0, "{reads_refused} reads failed in spite of retries");
    let summary = workload.stop().await?.verify(client).await?;
    println!("{summary:?}");
    check_contiguous_ranges(client).await?;
    admin::verify_replicas(client).await?;
    ensure!(summary.refused == 0, "{} writes failed in spite of retries", summary.refused);
    speed::at_most("the slowest write", slowest, OPERATION_LIMIT)?;
    cluster.finish(PEER_LOST).await
}
