//! Ranges split as they grow, and merge after the limits are raised, under constant writes.

use anyhow::{Result, ensure};
use rangedb_client::Client;
use rangedb_tests::admin::check_contiguous_ranges;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, seed, speed, wait};
use std::time::{Duration, Instant};

/// Minimum number of ranges at the smallest split size.
const RANGES_MANY: usize = 20;
/// Maximum number of ranges after the limits are raised.
const RANGES_FEW: usize = 3;
const LIMIT: Duration = Duration::from_secs(180);
/// The longest accepted time of one operation, including retries.
const OPERATION_LIMIT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn ranges_split_and_merge_under_load() -> Result<()> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "range_split_size", "1MiB").await?;
    // Otherwise ranges that take a tenth of a node stay apart.
    admin::set_config(&client, "range_split_requests_per_second", "0").await?;
    let profile = Profile { keys_per_writer: 800, value_bytes: 4096, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    let begun = Instant::now();

    let many = wait_for_range_count(&client, |count| count >= RANGES_MANY).await?;
    println!("{many} ranges after {:?}", begun.elapsed());
    let raised = Instant::now();
    admin::set_config(&client, "range_split_size", "1GiB").await?;
    admin::set_config(&client, "range_merge_size", "512MiB").await?;
    let few = wait_for_range_count(&client, |count| count <= RANGES_FEW).await?;
    println!("{few} ranges {:?} after the limits were raised", raised.elapsed());

    let end = Instant::now();
    let slowest = workload.latencies(begun, end).last().copied().unwrap_or_default();
    let pause = workload.longest_pause(begun, end);
    let acknowledged = workload.acknowledged();
    println!("{acknowledged} writes, the slowest took {slowest:?}, longest pause {pause:?}");
    let summary = workload.stop().await?.verify(&client).await?;
    println!("{summary:?}");
    check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    ensure!(summary.refused == 0, "{} writes failed in spite of retries", summary.refused);
    speed::at_most("the slowest write", slowest, OPERATION_LIMIT)?;
    cluster.finish(PEER_LOST).await
}

/// Waits until the number of ranges satisfies `wanted`.
pub(crate) async fn wait_for_range_count(
    client: &Client,
    wanted: impl Fn(usize) -> bool,
) -> Result<usize> {
    wait::until("the ranges have split or merged", LIMIT, async || {
        let count = admin::ranges(client).await?.len();
        ensure!(wanted(count), "{count} ranges");
        Ok(count)
    })
    .await
}
