//! Regular and incremental backups.

use super::commands::{Administrator, JOB_ERRORS, folder_of, limit, smallest, version};
use super::state::{bulk_key, compare, fill};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::RangeQuery;
use rangedb_tests::{ProcessCluster, wait};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_needs_no_old_versions() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fill(&client, 1_500).await?;
    let full = version(&admin.run(&format!("backup create {url} --wait")).await?["version"])?.0;
    let mut last = client.delete_range(bulk_key(100), bulk_key(150)).await?;
    for number in [7, 120] {
        client.put(bulk_key(number), "changed").await?;
        admin.run("reclaim --yes --all").await?;
        last = version(
            &admin.run(&format!("backup create {url} --incremental --wait")).await?["version"],
        )?;
    }
    let listed = admin.run(&format!("backup list {url}")).await?;
    ensure!(listed[1]["entries"] == 51 && listed[2]["entries"] == 1, "{listed}");
    admin.fails(&format!("backup delete --yes {url} {full}"), 1, "builds on").await?;
    admin.run(&format!("backup restore {url} --prefix bulk/ --into new/")).await?;
    ensure!(compare((&client, "bulk/", last), (&client, "new/")).await? == 1_451);
    admin.run(&format!("backup restore {url} --to {full} --into old/")).await?;
    ensure!(client.count(RangeQuery::prefix("old/bulk/")).await? == 1_500);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_reports_a_lost_store_catches_up_and_deletes_old_backups() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    // A link can be replaced atomically, like a mount.
    let (url, mounted) = (folder_of(&cluster), cluster.folder().join("mounted"));
    let mount = |folder: &std::path::Path| {
        std::os::unix::fs::symlink(folder, format!("{url}.new"))?;
        std::fs::rename(format!("{url}.new"), &url)
    };
    std::fs::create_dir(&mounted)?;
    mount(&mounted)?;
    let first = client.put("data/a", "1").await?;
    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_until_restorable(first).await?;
    let oldest = version(&admin.run(&format!("backup list {url}")).await?[0]["version"])?;
    admin
        .fails(&format!("backup delete --yes {url} {}", oldest.0), 1, "may need this backup")
        .await?;

    mount("/dev/null".as_ref())?;
    let during = client.put("data/a", "2").await?;
    client.delete("data/a").await?;
    admin.wait_for_job(&schedule, |job| job["error"] != "").await?;
    admin.fails("backup status", 1, &url).await?;
    // The hold of the schedule keeps what the log does not have yet.
    admin.run("reclaim --yes --all").await?;
    mount(&mounted)?;
    admin.wait_until_restorable(client.put("data/b", "3").await?).await?;
    admin.run(&format!("backup restore {url} --to {} --into copy/", during.0)).await?;
    ensure!(compare((&client, "", during), (&client, "copy/")).await? == 1);

    admin.run(&format!("backup schedule {url} --log --full 1s --keep 1s")).await?;
    wait::until("the first backup is deleted", limit(), async || {
        let listed = admin.run(&format!("backup list {url}")).await?;
        ensure!(version(&listed[0]["version"])? > oldest, "{listed}");
        admin.run(&format!("backup verify {url}")).await
    })
    .await?;
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_keeps_what_is_not_given_and_deletes_only_its_own_backups() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    let first = client.put("data/a", "1").await?;
    admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_until_restorable(first).await?;
    let scheduled = admin.run(&format!("backup list {url}")).await?[0]["version"].clone();
    let manual = admin.run(&format!("backup create {url} --wait")).await?["version"].clone();
    admin.run(&format!("backup schedule {url} --keep 1s")).await?;
    admin.fails(&format!("backup schedule {url}/second"), 1, "--replace").await?;
    // Only the change log reaches this write before the next full backup, which is due in a day.
    admin.wait_until_restorable(client.put("data/a", "2").await?).await?;

    let schedule = admin.run(&format!("backup schedule {url} --full 1s")).await?;
    wait::until("only the scheduled backup and its changes are deleted", limit(), async || {
        let listed = admin.run(&format!("backup list {url}")).await?;
        ensure!(listed[0]["version"] != scheduled, "{listed}");
        ensure!(
            listed[0]["version"] == manual && listed[0]["restorable_until_version"] == manual,
            "{listed}"
        );
        Ok(())
    })
    .await?;
    admin.run(&format!("backup verify {url}")).await?;
    let manual = version(&manual)?;
    admin.run(&format!("backup restore {url} --to {} --into copy/", manual.0)).await?;
    ensure!(compare((&client, "", manual), (&client, "copy/")).await? == 1);

    let replace = format!("backup schedule {url}/second --replace --no-log --keep-all");
    let second = admin.run(&replace).await?;
    let second = admin.wait_for_job(&second, |job| job["version"].is_string()).await?;
    let jobs = admin.run("backup status").await?["jobs"].to_string();
    ensure!(second["log_until_version"].is_null(), "{second}");
    ensure!(jobs.matches("\"running\"").count() == 1, "{schedule} goes on: {jobs}");
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_checkpoint_is_written_again_and_a_lost_log_begins_again() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let (url, only_entry) = (folder_of(&cluster), |folder: &Path| -> Result<PathBuf> {
        Ok(std::fs::read_dir(folder)?.next().context("the folder is empty")??.path())
    });
    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let log = only_entry(&only_entry(url.as_ref())?.join("log"))?;
    let first = client.put("data/a", "1").await?;
    std::fs::remove_file(log.join("CHECKPOINT"))?;
    admin.wait_until_restorable(first).await?;
    admin.run(&format!("backup restore {url} --prefix data/ --into first/")).await?;
    ensure!(compare((&client, "data/", first), (&client, "first/")).await? == 1);
    let count = async || {
        anyhow::Ok(admin.run(&format!("backup list {url}")).await?.as_array().map(Vec::len))
    };
    ensure!(count().await? == Some(1), "the log goes on");

    // A round of the log that is under way makes the folder again.
    wait::until("a second backup is made", limit(), async || {
        let _gone = std::fs::rename(&log, cluster.folder().join("lost"));
        let _gone = std::fs::remove_file(log.join("CHECKPOINT"));
        wait::let_run(Duration::from_millis(200)).await;
        ensure!(count().await? == Some(2));
        Ok(())
    })
    .await?;
    let second = client.put("data/b", "2").await?;
    admin.wait_until_restorable(second).await?;
    admin.run(&format!("backup restore {url} --prefix data/ --into second/")).await?;
    ensure!(compare((&client, "data/", second), (&client, "second/")).await? == 2);
    cluster.finish(&[JOB_ERRORS, &["change log is lost", "log has a gap"]].concat()).await
}
