//! Undoing a mistake without a backup.

use super::commands::{Administrator, JOB_ERRORS, folder_of, limit, smallest};
use super::state::{VALUE_BYTES, bulk_key, compare, fill};
use anyhow::{Result, ensure};
use rangedb_client::TransactionOptions;
use rangedb_tests::{ProcessCluster, admin, wait};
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

    admin.run(&format!("rewind --yes bulk/ --to {}", before.0)).await?;
    ensure!(compare((&client, "bulk/", before), (&client, "bulk/")).await? == 602);
    ensure!(client.get(bulk_key(0)).await?.map(|value| value.version) == untouched);
    ensure!(client.get("other").await?.is_some());

    // A rewind can be undone in the same way. Caches are left out.
    admin.run("keyspaces set cache/ --bytes-max 1MiB --evict lru --yes").await?;
    client.put("cache/page", "stays").await?;
    admin.run(&format!("rewind --yes --all --to {}", after.0)).await?;
    ensure!(compare((&client, "bulk/", after), (&client, "bulk/")).await? == 102);
    ensure!(client.get("cache/page").await?.is_some());

    admin.run("reclaim --yes bulk/s").await?;
    admin.fails(&format!("rewind --yes bulk/ --to {}", before.0), 1, "older than").await?;
    ensure!(client.get(bulk_key(100)).await?.is_none(), "the refused rewind has written");
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_with_a_lock_in_a_closed_prefix_can_only_roll_back() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let before = client.put("data/key", "right").await?;
    client.put("data/key", "wrong").await?;
    let impatient = client.with_timeout(Duration::from_secs(2));
    // The rewind waits for this one, so that the prefix stays closed.
    let blocker = client.begin_pessimistic(TransactionOptions::default()).await?;
    blocker.put("data/key", "locked").await?;
    let late = impatient.begin_pessimistic(TransactionOptions::default()).await?;
    late.put("data/late", "value").await?;
    let rewind = admin.run(&format!("rewind --yes data/ --to {} --no-wait", before.0)).await?;
    wait::until("the prefix is closed", limit(), async || {
        ensure!(impatient.get("data/other").await.is_err());
        Ok(())
    })
    .await?;
    let committed = late.commit().await;
    ensure!(format!("{committed:?}").contains("are closed"), "{committed:?}");
    blocker.rollback().await?;
    ensure!(client.transaction_status(blocker.id(), "data/key").await?.is_none());
    admin.wait_for_success(&rewind).await?;
    ensure!(compare((&client, "data/", before), (&client, "data/")).await? == 1);
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_in_a_nearly_full_quota_completes_or_is_refused_before_it_writes() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    // 92 % of the limit. The keys that grow come first, so their own old values do not make enough space.
    fill(&client, 235).await?;
    let before = client.put("other", "key").await?;
    let wrong = |number| {
        let bytes = if number < 155 { 1 } else { 3 * VALUE_BYTES - 256 };
        (bulk_key(number).into(), Some(vec![7; bytes].into()))
    };
    let after = client.batch((0..235).map(wrong)).await?;
    client.put("bulk/more", vec![7; 1 << 20]).await?;
    let too_large = client.put("other", "key").await?;
    client.delete("bulk/more").await?;
    admin.run("keyspaces set bulk/ --bytes-max 1MiB").await?;

    admin.fails(&format!("rewind --yes bulk/ --to {}", too_large.0), 1, "do not fit").await?;
    ensure!(compare((&client, "bulk/", after), (&client, "bulk/")).await? == 235);
    admin.run(&format!("rewind --yes --all --to {}", before.0)).await?;
    ensure!(compare((&client, "bulk/", before), (&client, "bulk/")).await? == 235);
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_replaces_values_in_a_nearly_full_quota_and_fails_in_a_small_one() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fill(&client, 470).await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    fill(&client, 470).await?;
    let moment = client.put("other", "key").await?;
    admin.run(&format!("backup create {url} --incremental --wait")).await?;
    admin.run("keyspaces set copy/ --bytes-max 2MiB").await?;
    admin.run(&format!("backup restore {url} --prefix bulk/ --into copy/")).await?;
    ensure!(compare((&client, "bulk/", moment), (&client, "copy/")).await? == 470);
    admin.run("keyspaces set tiny/ --bytes-max 1MiB").await?;
    admin
        .fails(&format!("backup restore {url} --prefix bulk/ --into tiny/"), 1, "do not fit")
        .await?;
    cluster.finish(JOB_ERRORS).await
}
