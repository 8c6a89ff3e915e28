//! What the nodes send when one was away, when one is replaced, and when one is added.

use super::database::{Database, until};
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::proto::{
    DrainNodeRequest, RangeStatus, RemoveNodeRequest, TransferLeaderRequest,
};
use rangedb_tests::workload::{Profile, percentile_ms};
use rangedb_tests::{Workload, admin, full, seed, wait};
use std::time::{Duration, Instant};

const SNAPSHOT_BYTES_SENT: &str = "rangedb_snapshot_sent_bytes_total";
const SNAPSHOT_BYTES_RECEIVED: &str = "rangedb_snapshot_received_bytes_total";
const SNAPSHOT_SIZES: &str = "rangedb_snapshot_size_bytes";
const RAFT_BYTES_SENT: &str = "rangedb_raft_sent_bytes_total";
/// Logs are truncated once per second.
const TRUNCATION_TIME: Duration = Duration::from_millis(1500);

/// Begins with one range on three nodes.
pub async fn check(database: &mut Database) -> Result<()> {
    return_after_absence(database).await?;
    let profile = Profile { writers: 2, readers: 0, ..Profile::new(seed()) };
    let workload = Workload::start(&database.cluster.endpoints(), profile).await?;
    replace_dead_node(database, &workload).await?;
    replace_running_node(database, &workload).await?;
    add_node(database, &workload).await?;
    println!("{:?}", workload.stop().await?.verify(&database.client).await?);
    database.administrator().run("ranges verify --all").await.map(drop)
}

/// A fiftieth of the data is written while a follower is away, and the leader changes in between.
async fn return_after_absence(database: &mut Database) -> Result<()> {
    let [away, successor] = database.followers().await?[..] else { bail!("not two followers") };
    let (keys, to_node_id) = (database.keys, database.node_id(successor).await?);
    database.kill_node(away).await?;
    database.append(keys / 100).await?;
    wait::let_run(TRUNCATION_TIME).await;
    until("the other follower leads", async || {
        let range =
            admin::ranges(&database.client).await?.into_iter().next().context("no range")?;
        if range.leader_node_id == to_node_id {
            return Ok(());
        }
        let request =
            TransferLeaderRequest { range_id: range.range_id, to_node_id, dry_run: false };
        database.client.admin().transfer_leader(request).await?;
        bail!("the transfer has only begun")
    })
    .await?;
    database.append(keys / 100).await?;
    wait::let_run(TRUNCATION_TIME).await;

    let before = all_bytes_sent(database).await?;
    database.start_node(away).await?;
    // A node is ready when its replicas have caught up.
    database.cluster.nodes[away].wait_until_ready().await?;
    let share = until("the missed writes are sent", async || {
        let share = (all_bytes_sent(database).await? - before) / database.bytes();
        ensure!(share >= 0.019, "{share:.3} of the data was sent");
        Ok(share)
    })
    .await?;
    println!("a node that was away received {share:.3} of the data");
    ensure!(share <= 0.1, "a short absence cost {share:.3} of the data");
    Ok(())
}

async fn all_bytes_sent(database: &Database) -> Result<f64> {
    Ok(database.sum(RAFT_BYTES_SENT).await? + database.sum(SNAPSHOT_BYTES_SENT).await?)
}

async fn replace_dead_node(database: &mut Database, workload: &Workload) -> Result<()> {
    let dead = *database.followers().await?.first().context("no follower")?;
    let node_id = database.node_id(dead).await?;
    database.kill_node(dead).await?;
    admin::set_config(&database.client, "node_dead_after", "4s").await?;
    until("the node counts as dead", async || {
        let nodes = admin::nodes(&database.client).await?;
        ensure!(nodes.iter().any(|it| it.node_id == node_id && it.state == "down"), "{nodes:?}");
        Ok(())
    })
    .await?;

    let change = Change::begin(database, "the repair of a dead node").await?;
    database.add_node().await?;
    wait_until_empty(database, node_id).await?;
    change.end(database, workload, Instant::now(), 0.9).await?;
    remove(database, dead, node_id).await?;
    // The leaders that are killed next must not count as dead.
    admin::set_config(&database.client, "node_dead_after", "5m").await
}

async fn replace_running_node(database: &mut Database, workload: &Workload) -> Result<()> {
    let old = *database.followers().await?.first().context("no follower")?;
    let node_id = database.node_id(old).await?;
    let change = Change::begin(database, "the replacement of a running node").await?;
    let new = database.add_node().await?;
    until("the drain begins", async || {
        let request = DrainNodeRequest { node_id, dry_run: false };
        Ok(database.client.admin().drain_node(request).await?)
    })
    .await?;
    for share in [0.2, 0.5] {
        until("the new node receives data", async || {
            let received = database.counter(new, SNAPSHOT_BYTES_RECEIVED).await?;
            ensure!(received >= share * database.bytes(), "{received} bytes");
            Ok(())
        })
        .await?;
        let leader = until("a leader is known", async || sender(database, new).await).await?;
        database.kill_node(leader).await?;
        database.start_node(leader).await?;
    }
    wait_until_empty(database, node_id).await?;
    change.end(database, workload, Instant::now(), 0.9).await?;
    // A node that still runs when it is removed exits with an error.
    database.stop_node(old).await?;
    remove(database, old, node_id).await
}

/// The leader of a range that is being copied to the new node, or else of any range that another node leads.
async fn sender(database: &Database, new: usize) -> Result<usize> {
    let new_id = database.node_id(new).await?;
    let mut ranges = admin::ranges(&database.client).await?;
    ranges.retain(|range| ![0, new_id].contains(&range.leader_node_id));
    let is_copied = |range: &&RangeStatus| {
        range.replicas.iter().any(|it| it.node_id == new_id && it.role == "learner")
    };
    let range = ranges.iter().find(is_copied).or(ranges.first()).context("no leader")?;
    database.node_with_id(range.leader_node_id).await
}

/// A fourth node takes data without a command.
async fn add_node(database: &mut Database, workload: &Workload) -> Result<()> {
    let rest_time = Duration::from_secs(if full() { 30 } else { 3 });
    let change = Change::begin(database, "adding a node").await?;
    let new = database.add_node().await?;
    let node_id = database.node_id(new).await?;
    let (mut last_change, mut received) = (Instant::now(), 0.0);
    until("the new node has its data", async || {
        let now = database.counter(new, SNAPSHOT_BYTES_RECEIVED).await?;
        if now > received {
            (last_change, received) = (Instant::now(), now);
        }
        let ranges = admin::ranges(&database.client).await?;
        ensure!(ranges.iter().any(|range| has_replica_on(range, node_id)), "it has no replica");
        ensure!(ranges.iter().all(has_three_voters) && last_change.elapsed() >= rest_time);
        Ok(())
    })
    .await?;
    change.end(database, workload, last_change, 0.1).await
}

fn has_replica_on(range: &RangeStatus, node_id: u64) -> bool {
    range.replicas.iter().any(|replica| replica.node_id == node_id)
}

fn has_three_voters(range: &RangeStatus) -> bool {
    range.replicas.len() == 3 && range.replicas.iter().all(|replica| replica.role == "voter")
}

async fn wait_until_empty(database: &Database, node_id: u64) -> Result<()> {
    until("the other nodes have all replicas", async || {
        let mut ranges = admin::ranges(&database.client).await?;
        ensure!(!ranges.is_empty(), "there is no range");
        ranges.retain(|range| has_replica_on(range, node_id) || !has_three_voters(range));
        ensure!(ranges.is_empty(), "{ranges:?}");
        Ok(())
    })
    .await
}

/// Removes a node that is empty and has ended, and waits until the pieces have merged.
async fn remove(database: &Database, node: usize, node_id: u64) -> Result<()> {
    println!("the pieces are one range after {:.1?}", database.wait_for_one_range().await?);
    until("the node is removed", async || {
        let request = RemoveNodeRequest { node_id, dry_run: false };
        Ok(database.client.admin().remove_node(request).await?)
    })
    .await?;
    Ok(std::fs::remove_dir_all(&database.cluster.nodes[node].data_dir)?)
}

/// A change of the nodes, and the snapshots that it causes.
struct Change {
    name: &'static str,
    began: Instant,
    sent_before: f64,
}

impl Change {
    async fn begin(database: &Database, name: &'static str) -> Result<Self> {
        let sent_before = database.sum(SNAPSHOT_BYTES_SENT).await?;
        Ok(Self { name, began: Instant::now(), sent_before })
    }

    /// At least `share_min` of the data must have been sent, and at most twice the data. No snapshot so far may be larger
    /// than two pieces.
    async fn end(
        self,
        database: &Database,
        workload: &Workload,
        ended: Instant,
        share_min: f64,
    ) -> Result<()> {
        let Self { name, began, sent_before } = self;
        let share = (database.sum(SNAPSHOT_BYTES_SENT).await? - sent_before) / database.bytes();
        let latencies = workload.latencies(began, ended);
        ensure!(!latencies.is_empty(), "no write was acknowledged during {name}");
        println!(
            "{name} took {:.1?} and sent {share:.2} times the data; the p99 of writes was {:.0} ms",
            ended - began,
            percentile_ms(&latencies, 9900)
        );
        ensure!((share_min..=2.0).contains(&share), "{name} sent {share:.2} times the data");
        let bytes_max = 2 * database.scale.piece_bytes;
        // In this order, a snapshot that arrives meanwhile is not taken for a large one.
        let all = database.sum(&format!("{SNAPSHOT_SIZES}_count")).await?;
        let small = database.sum(&format!("{SNAPSHOT_SIZES}_bucket{{le=\"{bytes_max}\"}}")).await?;
        ensure!(small >= all.max(1.0), "{small} of {all} snapshots had at most {bytes_max} bytes");
        Ok(())
    }
}
