//! An immediate reclaim of old versions, and the versions that remain.

use anyhow::{Result, ensure};
use rangedb_client::proto::{ReclaimRequest, ReclaimResponse};
use rangedb_client::{Client, Error, Version};
use rangedb_tests::{InProcessCluster, admin, wait};
use std::time::{Duration, Instant};

/// The shortest allowed retention; garbage collection runs four times as often.
const RETENTION: &str = "10s";
const PASSES_TIME: Duration = Duration::from_secs(7);

async fn reclaim(client: &Client, prefix: &'static str) -> Result<ReclaimResponse> {
    let request = ReclaimRequest { prefix: prefix.into(), all_keys: prefix.is_empty() };
    Ok(client.admin().reclaim(request).await?.into_inner())
}

async fn is_refused(client: &Client, key: &'static str, version: Version) -> Result<()> {
    let found = client.get_at(key, version).await;
    ensure!(matches!(found, Err(Error::VersionTooOld { .. })), "{key} at {version:?}: {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reclaim_removes_history_at_once_and_names_the_holds_in_its_way() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    for key in ["a/1", "a/2", "z/1"] {
        client.put(key, vec![1; 10_000]).await?;
        client.put(key, vec![2; 10_000]).await?;
    }
    let before = client.put("z/2", "old").await?;
    client.put("z/2", "new").await?;
    client.delete_range("a/", "a0").await?;
    let all = reclaim(&client, "a/").await?;
    ensure!(
        all.ranges == 1 && all.holds.is_empty() && all.unreachable_node_ids.is_empty(),
        "{all:?}"
    );
    ensure!(all.versions == 4 && all.bytes >= 40_000, "{all:?}");
    ensure!(reclaim(&client, "a/").await?.versions == 0, "nothing is left to remove");
    let old = client.get_at("z/2", before).await?;
    ensure!(old.is_some_and(|old| &old.value[..] == b"old"), "another range keeps its history");

    let hold = client.hold_now("an export").await?;
    client.put("z/1", "newest").await?;
    let held = reclaim(&client, "").await?;
    ensure!(held.ranges == 2 && held.version == hold.version().0, "{held:?}");
    ensure!(held.holds.len() == 1 && held.holds[0].purpose == "an export", "{held:?}");
    is_refused(&client, "z/2", before).await?;
    let kept = client.get_at("z/1", hold.version()).await?;
    ensure!(kept.is_some_and(|kept| kept.value.len() == 10_000), "it is held");
    hold.release().await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_safe_point_never_goes_back() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    for name in ["gc_retention", "transaction_lifetime_max"] {
        admin::set_config(&client, name, RETENTION).await?;
    }
    let old = client.put("k", "old").await?;
    client.put("k", "new").await?;
    reclaim(&client, "k").await?;
    // Later collection passes have an older safe point.
    let begun = Instant::now();
    while begun.elapsed() < PASSES_TIME {
        is_refused(&client, "k", old).await?;
        client.put("k", "again").await?;
        wait::pause().await;
    }
    cluster.finish(&[]).await
}
