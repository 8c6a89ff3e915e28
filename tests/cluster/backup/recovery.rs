//! Jobs and watches across the recovery of ranges, which may lose writes that they have seen. With TLS and logins.

use super::commands::{JOB_ERRORS, folder_of, limit, start_secured};
use super::state::{bulk_key, compare, fill};
use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Error, WatchQuery};
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::{admin, wait};
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_ends_watches_and_jobs_and_begins_a_new_change_log() -> Result<()> {
    let (mut cluster, admin) = start_secured(3).await?;
    cluster.wait_until_replicated().await?;
    let (client, url) = (cluster.client().await?.with_timeout(limit()), folder_of(&cluster));
    fill(&client, 200).await?;
    admin.run(&format!("backup schedule {url}/log --log")).await?;
    let slow = admin.run(&format!("backup create {url}/slow --bandwidth 100B --no-wait")).await?;
    let before = client.put("bulk/last", "before").await?;
    let mut running = client.watch(WatchQuery::prefix("bulk/").after(before)).await?;
    admin.wait_until_restorable(before).await?;

    let mut lost = admin::nodes(&client).await?;
    lost.retain(|node| node.address != cluster.nodes[0].grpc);
    cluster.nodes[1..].iter_mut().try_for_each(|node| node.kill())?;
    let plan = format!("recover plan --lost {},{}", lost[0].node_id, lost[1].node_id);
    wait::until("the plan is accepted", limit(), async || {
        wait::let_run(Duration::from_millis(500)).await;
        admin.run(&plan).await
    })
    .await?;
    admin.run("recover apply --yes").await?;
    admin.fails("recover apply --yes", 1, "nothing was applied").await?;
    admin.fails(&plan, 1, "recovered already").await?;
    admin.wait_for_job(&slow, |job| job["state"] == "failed").await?;

    let mut new = client.watch(WatchQuery::prefix("bulk/")).await?;
    let ended = timeout(limit(), running.try_next()).await?;
    ensure!(matches!(ended, Err(Error::VersionTooOld { .. })), "{ended:?}");
    admin::split_at(&client, bulk_key(100).as_bytes()).await?;
    let resumed = client.watch(WatchQuery::key("bulk/last").after(before)).await.err();
    ensure!(matches!(resumed, Some(Error::VersionTooOld { .. })), "{resumed:?}");
    let after = client.put("bulk/last", "after").await?;
    ensure!(timeout(limit(), new.try_next()).await??.is_some_and(|it| it.version == after));

    admin.wait_until_restorable(client.put("other", "key").await?).await?;
    let last = client.delete(bulk_key(0)).await?;
    admin.wait_until_restorable(last).await?;
    admin.run(&format!("backup restore {url}/log --prefix bulk/ --into copy/")).await?;
    compare((&client, "bulk/", last), (&client, "copy/")).await?;
    let backups = admin.run(&format!("backup list {url}/log")).await?;
    ensure!(backups.as_array().is_some_and(|all| all.len() > 1), "no new backup: {backups}");
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, JOB_ERRORS, &["log has a gap"]].concat()).await
}
