//! What requests and idleness cost among many ranges, in messages, bytes and visits of replicas.

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::proto::SplitAtKeysRequest;
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);
/// Longer than the period of every round on a node.
const WINDOW: Duration = Duration::from_secs(6);
/// Longer than a tick, after which a leader sends its commit notices.
const AFTERMATH: Duration = Duration::from_millis(500);
const KEYS_PER_CALL: usize = 512;
const REQUESTS: usize = 10;

/// Counters of all nodes.
#[derive(Clone, Copy, Debug)]
struct Counts {
    messages: f64,
    frames: f64,
    bytes: f64,
    visits: f64,
    heartbeats: f64,
}

impl Counts {
    async fn of(cluster: &ProcessCluster) -> Result<Self> {
        let sum = async |name: &str| -> Result<f64> {
            let mut sum = 0.0;
            for node in &cluster.nodes {
                sum += http::metric(&node.http, name).await?;
            }
            Ok(sum)
        };
        Ok(Self {
            messages: sum("rangedb_raft_messages_sent_total").await?,
            frames: sum("rangedb_raft_frame_messages_count").await?,
            bytes: sum("rangedb_raft_sent_bytes_total").await?,
            visits: sum("rangedb_store_replica_visits_total").await?,
            heartbeats: sum("rangedb_node_heartbeats_total").await?,
        })
    }

    /// The growth of the counters during `work`, and for some time after it.
    async fn during(
        cluster: &ProcessCluster,
        work: impl Future<Output = Result<()>>,
        time: Duration,
    ) -> Result<Self> {
        let before = Self::of(cluster).await?;
        work.await?;
        wait::let_run(time).await;
        let after = Self::of(cluster).await?;
        Ok(Self {
            messages: after.messages - before.messages,
            frames: after.frames - before.frames,
            bytes: after.bytes - before.bytes,
            visits: after.visits - before.visits,
            heartbeats: after.heartbeats - before.heartbeats,
        })
    }
}

fn key(number: usize) -> String {
    format!("key-{number:04}")
}

/// Splits until there are `ranges`, and returns the counts of the first window without a message or a visit.
async fn idle_counts(cluster: &ProcessCluster, client: &Client, ranges: usize) -> Result<Counts> {
    let keys: Vec<_> = (1..ranges).map(|number| key(number).into()).collect();
    for keys in keys.chunks(KEYS_PER_CALL) {
        wait::until("the ranges are split", LIMIT, async || {
            let request = SplitAtKeysRequest { keys: keys.to_vec(), dry_run: false };
            let response = client.admin().split_at_keys(request).await?.into_inner();
            ensure!(response.missing_keys == 0, "{response:?}");
            Ok(())
        })
        .await?;
    }
    wait::until("the cluster is idle", LIMIT, async || {
        let counts = Counts::during(cluster, async { Ok(()) }, WINDOW).await?;
        ensure!(counts.messages == 0.0 && counts.visits == 0.0, "{counts:?}");
        Ok(counts)
    })
    .await
}

/// A process that gets no processor for a second causes messages too, so the count is repeated until it is low enough.
async fn check_messages(
    cluster: &ProcessCluster,
    what: &str,
    messages_max: usize,
    work: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    wait::until(what, LIMIT, async || {
        let counts = Counts::during(cluster, work(), AFTERMATH).await?;
        ensure!(counts.messages <= messages_max as f64, "{counts:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_ranges_cost_no_messages_and_no_visits() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let few = idle_counts(&cluster, &client, 10).await?;
    let many = idle_counts(&cluster, &client, 1_000).await?;
    println!("{few:?} with 10 ranges, {many:?} with 1,000");
    // Heartbeats to placement serve as the clock. The windows begin at different points of the rounds.
    ensure!(many.bytes / many.frames <= 1.1 * few.bytes / few.frames);
    ensure!(many.frames / many.heartbeats <= 1.5 * few.frames / few.heartbeats);

    let keys = || (0..REQUESTS).map(|number| key(number * 97));
    check_messages(&cluster, "a put sends at most six messages", 6 * REQUESTS, async || {
        for key in keys() {
            client.put(key, "value").await?;
        }
        Ok(())
    })
    .await?;
    check_messages(&cluster, "gets and scans send no message", 0, async || {
        for key in keys() {
            ensure!(client.get(key).await?.is_some());
        }
        let entries: Vec<_> = client.range(RangeQuery::prefix("key-")).await?.try_collect().await?;
        ensure!(entries.len() == REQUESTS);
        Ok(())
    })
    .await?;
    cluster.finish(PEER_LOST).await
}
