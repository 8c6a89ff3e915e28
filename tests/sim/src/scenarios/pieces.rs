//! A range of twelve pieces is copied to a follower that has missed its log, and then to a node that replaces another.
//! Each time it is cut first, is sent at most twice, and merges again. All the while a client writes to all pieces.

use super::conclude;
use super::setup::{self, until};
use crate::cluster::{Cluster, Role, admin};
use crate::workloads::keys::plain::CheckedKeys;
use crate::{counters, journal};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use rangedb_client::Client;
use rangedb_client::proto::{DrainNodeRequest, RangeStatus};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const PIECE_BYTES: u64 = 32 << 10;
const PIECES: u64 = 12;
/// Each checked key is followed by filler of one piece, in so many values.
const VALUES_PER_PIECE: u64 = 8;
const KEYS: usize = PIECES as usize;
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Enough for the writes to pass the log that is kept, and for its truncation.
const ABSENCE: Duration = Duration::from_secs(8);

pub async fn run() -> Result<()> {
    let mut plan = setup::plan();
    (plan.workloads, plan.retention) = (Vec::new(), Duration::from_secs(600));
    plan.limits.range_piece_size = Some(PIECE_BYTES);
    (plan.limits.raft_retain_entries, plan.limits.node_dead_after) = (8, Duration::from_secs(300));
    let cluster = Cluster::start_all(&plan).await?.remove(0);
    let (client, keys) = (cluster.client(), CheckedKeys::new(KEYS));
    let value = vec![b'.'; (PIECE_BYTES / VALUES_PER_PIECE) as usize];
    for key in 0..KEYS {
        for number in 0..VALUES_PER_PIECE {
            client.put(format!("{}/{number}", CheckedKeys::name(key)), value.clone()).await?;
        }
    }
    let is_copying = Cell::new(true);
    let write = async {
        for key in (0..KEYS).cycle().take_while(|_| is_copying.get()) {
            keys.put(&client, key).await;
            sleep(WRITE_INTERVAL).await;
        }
        Ok(())
    };
    let copy_twice = async {
        let outdated = return_outdated(&cluster, &client).await?;
        let new = replace_node(&cluster, &client).await?;
        is_copying.set(false);
        anyhow::Ok(format!("an outdated node: {outdated}; a new node: {new}"))
    };
    let (summary, ()) = try_join(copy_twice, write).await?;
    for key in 0..KEYS {
        until("a read", async || keys.get(&client, key).await.then_some(()).context("no answer"))
            .await?;
    }
    keys.check();
    conclude(&[], summary)
}

async fn return_outdated(cluster: &Cluster, client: &Client) -> Result<String> {
    let leader = one_range(client).await?.leader_node_id;
    let mut nodes = cluster.servers_of(Role::Node);
    let at = usize::from(admin::node_id(client, &nodes[0]).await? == leader);
    let follower = nodes.remove(at);
    follower.kill();
    sleep(ABSENCE).await;
    let before = Counts::now();
    follower.start();
    let summary = before.wait_for_copy(client, 0).await?;
    ensure!(Counts::now().holds > before.holds, "no snapshot was held back");
    Ok(summary)
}

async fn replace_node(cluster: &Cluster, client: &Client) -> Result<String> {
    let (before, node_id) = (Counts::now(), one_range(client).await?.leader_node_id);
    cluster.add(Role::Node).start();
    until("the drain begins", async || {
        Ok(client.admin().drain_node(DrainNodeRequest { node_id, dry_run: false }).await?)
    })
    .await?;
    before.wait_for_copy(client, node_id).await
}

/// Waits until there is only one, and it has three voters that have caught up.
async fn one_range(client: &Client) -> Result<RangeStatus> {
    until("one range is left", async || {
        let ranges = admin::ranges(client).await?;
        let [range] = &ranges[..] else { anyhow::bail!("{} ranges: {ranges:?}", ranges.len()) };
        let is_complete = range.replicas.iter().map(|it| it.role.as_str()).eq(["voter"; 3]);
        let is_led = range.leader_node_id != 0 && range.lagging_node_ids.is_empty();
        ensure!(is_complete && is_led, "{range:?}");
        Ok(range.clone())
    })
    .await
}

/// Of the whole run.
struct Counts {
    cuts: u64,
    holds: u64,
    merged_cuts: u64,
    snapshots: u64,
    sent_bytes: u64,
}

impl Counts {
    fn now() -> Self {
        let marks = journal::counters();
        let count = |mark: &str| marks.get(mark).copied().unwrap_or_default();
        Self {
            cuts: count("range: cut into pieces"),
            holds: count("range: snapshot held back"),
            merged_cuts: count("range: pieces merged"),
            snapshots: counters::metric("rangedb_snapshot_sent_total"),
            sent_bytes: counters::metric("rangedb_snapshot_sent_bytes_total"),
        }
    }

    /// Waits until the range was cut since these counts, and is whole again without a replica on `left_node_id`.
    async fn wait_for_copy(&self, client: &Client, left_node_id: u64) -> Result<String> {
        until("the pieces are copied and merged", async || {
            ensure!(Self::now().cuts > self.cuts, "the range was not cut");
            let range = one_range(client).await?;
            ensure!(range.replicas.iter().all(|it| it.node_id != left_node_id), "{range:?}");
            Ok(())
        })
        .await?;
        let now = Self::now();
        let (snapshots, bytes) = (now.snapshots - self.snapshots, now.sent_bytes - self.sent_bytes);
        let (summary, data_bytes) =
            (format!("{bytes} bytes in {snapshots} snapshots"), PIECES * PIECE_BYTES);
        ensure!(now.merged_cuts > self.merged_cuts, "no merge of pieces was counted");
        ensure!((data_bytes..=2 * data_bytes).contains(&bytes), "{summary}");
        ensure!(bytes / snapshots.max(1) <= PIECE_BYTES + PIECE_BYTES / 2, "{summary}");
        Ok(summary)
    }
}
