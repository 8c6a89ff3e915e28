//! Versions whose history is no longer whole are refused, on whichever replica and in whichever cluster.

use super::commands::{
    LIMIT, administer, check_no_rewind, is_too_old, next_change, start_smallest,
};
use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::proto::{PutRequest, RequestContext};
use rangedb_client::{Client, Error, RangeQuery, Version, WatchQuery};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{admin, http, wait};
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_from_a_snapshot_knows_that_a_deletion_was_collected() -> Result<()> {
    let (mut cluster, client) = start_smallest().await?;
    client.put("svc/a", "1").await?;
    let before = client.put("svc/b", "2").await?;
    let deleted = client.delete("svc/b").await?;
    administer(&cluster, "reclaim --yes svc/").await?;
    for _ in 0..2 {
        cluster.add_node()?.start()?;
    }
    cluster.wait_until_ready().await?;
    admin::wait_until_replicated(&client, 3).await?;
    admin::transfer_leader_of_first_range(&client).await?;

    let query = || WatchQuery::prefix("svc/");
    ensure!(is_too_old(&client.watch(query().after(before)).await), "the deletion is missing");
    let mut complete = client.watch(query().after(deleted)).await?;
    let written = client.put("svc/c", "3").await?;
    ensure!(next_change(&mut complete).await?.version == written);
    cluster.finish(&[]).await
}

/// Checks that no read and no watch begins at this version.
async fn check_refused(client: &Client, http: &str, version: Version) -> Result<()> {
    ensure!(is_too_old(&client.watch(WatchQuery::all().after(version)).await), "a watch");
    ensure!(is_too_old(&client.get_at("a", version).await), "a get");
    ensure!(is_too_old(&client.range(RangeQuery::all().at(version)).await), "a later page");
    // The client asks until its timeout.
    let impatient = client.with_timeout(Duration::from_secs(1));
    ensure!(impatient.transaction_status(version, "a").await.is_err(), "the outcome is not known");
    let request_id = vec![7; 16].into();
    let context =
        RequestContext { request_id, seen_version: version.0, retry: true, ..Default::default() };
    let put = PutRequest { key: "retried".into(), context: Some(context), ..Default::default() };
    let retried = client.key_value().put(put).await.map_err(|status| status.code());
    ensure!(matches!(retried, Err(tonic::Code::Unknown)), "a retry: {retried:?}");
    let last_id = [("Last-Event-ID", &*version.to_string())];
    let resumed = http::send(http, "GET /watch?timeout_ms=20000", &last_id, b"").await?;
    ensure!(resumed.status == 410, "{resumed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_refuses_the_versions_of_its_source() -> Result<()> {
    let (mut old, source) = start_smallest().await?;
    let folder = old.folder().join("backups").display().to_string();
    source.put("a", "in the backup").await?;
    administer(&old, &format!("backup create {folder} --wait")).await?;
    let before_start = source.put("b", "lost").await?;

    let (mut new, target) = start_smallest().await?;
    let http = new.gateways[0].http.clone();
    let mut own = target.watch(WatchQuery::all().after(Version(1))).await?;
    check_refused(&target, &http, before_start).await?;
    let before_restore = source.put("c", "lost").await?;
    administer(&new, &format!("backup restore {folder}")).await?;
    ensure!(next_change(&mut own).await?.key == "a", "a watch of the new cluster goes on");
    check_refused(&target, &http, before_restore).await?;
    check_no_rewind(&new, &format!("a --to {before_restore}")).await?;

    // The source outlives the restore, so only the id of the cluster tells their versions apart.
    new.gateways[0].kill()?;
    let both = Client::connect([old.endpoints(), new.endpoints()].concat()).await?;
    let mut moving = both.watch(WatchQuery::all()).await?;
    source.put("d", "lost").await?;
    ensure!(next_change(&mut moving).await?.key == "d");
    old.gateways[0].kill()?;
    new.gateways[0].start()?;
    let ended = timeout(LIMIT, moving.try_next()).await?;
    ensure!(
        matches!(&ended, Err(Error::Invalid { field, .. }) if field == "endpoints"),
        "{ended:?}"
    );
    wait::until("the gateway serves", LIMIT, async || Ok(target.put("e", "new").await?)).await?;
    ensure!(next_change(&mut own).await?.key == "e");
    old.finish(PEER_LOST).await?;
    new.finish(PEER_LOST).await
}
