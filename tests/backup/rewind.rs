//! Undoing a mistake without a backup.

use crate::commands::{Administrator, JOB_ERRORS, smallest};
use crate::state::{bulk_key, compare, fill};
use anyhow::{Result, ensure};
use rangedb_tests::{ProcessCluster, admin};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_brings_back_a_moment_and_touches_nothing_else() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    fill(&client, 600).await?;
    admin::split_at(&client, bulk_key(300).as_bytes()).await?;
    client.put("bulk/large", vec![7; 8 << 20]).await?;
    let before = client.put_with_ttl("bulk/session", "ann", Duration::from_secs(3_600)).await?;
    let untouched = client.get(bulk_key(0)).await?.map(|value| value.version);
    client.delete_range(bulk_key(100), "bulk/m").await?;
    client.put(bulk_key(1), "overwritten").await?;
    client.put("bulk/new", "key").await?;
    client.put("bulk/session", "ann").await?;
    let after = client.put("other", "stays").await?;

    admin.run(&format!("rewind bulk/ --to {}", before.0)).await?;
    ensure!(compare((&client, "bulk/", before), (&client, "bulk/")).await? == 602);
    ensure!(client.get(bulk_key(0)).await?.map(|value| value.version) == untouched);
    ensure!(client.get("other").await?.is_some());

    // A rewind can be undone in the same way. Caches are left out.
    admin.run("keyspaces set cache/ --bytes-max 1MiB --evict lru").await?;
    client.put("cache/page", "stays").await?;
    admin.run(&format!("rewind '' --to {}", after.0)).await?;
    ensure!(compare((&client, "bulk/", after), (&client, "bulk/")).await? == 102);
    ensure!(client.get("cache/page").await?.is_some());

    admin.run("reclaim bulk/s").await?;
    admin.fails(&format!("rewind bulk/ --to {}", before.0), 1, "older than").await?;
    ensure!(client.get(bulk_key(100)).await?.is_none(), "the refused rewind has written");
    cluster.finish(JOB_ERRORS).await
}
