//! Schedules that run for long: their disk fills, and their change log gets many files.

use super::broken::files;
use super::commands::{Administrator, JOB_ERRORS, folder_of, key_option, smallest};
use super::state::{compare, fill};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::small_disk::SmallDisk;
use rangedb_tests::{ProcessCluster, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A backup of these keys has 1 MiB.
const KEYS: usize = 256;
const LIMIT: Duration = Duration::from_secs(60);

fn files_with(url: &str, part: &str) -> BTreeSet<PathBuf> {
    files(url.as_ref()).into_iter().filter(|it| it.to_string_lossy().contains(part)).collect()
}

async fn create(admin: &Administrator, url: &str) -> Result<u64> {
    Ok(admin.scheduled_backup(url).await?.0)
}

async fn wait_for_error(admin: &Administrator, job: &Value, says: &str) -> Result<()> {
    admin.wait_for_job(job, |job| job["error"].to_string().contains(says)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_on_a_full_disk_deletes_only_what_it_can_spare_and_goes_on() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    let Some(_disks) = SmallDisk::mount_all([Path::new(&url)], 5 << 19)? else { return Ok(()) };
    fill(&client, KEYS).await?;
    let (oldest, newer) = (create(&admin, &url).await?, create(&admin, &url).await?);
    let complete = files_with(&url, "/base/");
    let base = complete.iter().flat_map(|it| it.ancestors()).find(|it| it.ends_with("base"));
    let base = base.context("no backups")?;
    let keeps_all = async |flags: &str, says: &str| {
        let schedule = admin.run(&format!("backup schedule {url}{flags}")).await?;
        wait_for_error(&admin, &schedule, says).await?;
        admin.fails("backup status", 1, "there is no space").await?;
        wait::until("the attempt leaves no file and no hold", LIMIT, async || {
            ensure!(
                files_with(&url, "/base/") == complete && std::fs::read_dir(base)?.count() == 2
            );
            let holds = admin.run("holds list").await?;
            ensure!(holds.as_array().is_some_and(Vec::is_empty), "{holds}");
            Ok(())
        })
        .await
    };
    keeps_all("", "has no --keep").await?;
    keeps_all(" --keep 1h", "--keep needs them").await?;

    let data = files_with(&url, &format!("{newer}/data/")).pop_first().context("no data")?;
    let intact = std::fs::read(&data)?;
    std::fs::write(&data, vec![0; intact.len()])?;
    keeps_all(" --keep 1s", "is damaged").await?;

    let slow = format!(
        "backup restore {url} --to {oldest} --prefix bulk/0000000 --into slow/ --bandwidth 100B --no-wait"
    );
    let slow = admin.run(&slow).await?;
    keeps_all(" --keep 1s", "a job uses them").await?;
    // In place, because the schedule would take the space of a truncated file.
    std::io::Write::write_all(&mut std::fs::File::options().write(true).open(&data)?, &intact)?;
    admin.run(&format!("backup cancel {}", slow["job_id"])).await?;
    admin.wait_until_restorable(rangedb_client::Version(newer + 1)).await?;
    ensure!(files_with(&url, &format!("/base/{oldest}")).is_empty());
    admin.run(&format!("backup verify {url}")).await?;
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_log_on_a_full_disk_goes_on_with_a_shorter_keep() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    let Some(disks) = SmallDisk::mount_all([Path::new(&url)], 3 << 20)? else { return Ok(()) };
    fill(&client, KEYS).await?;
    create(&admin, &url).await?;
    let schedule = admin.run(&format!("backup schedule {url} --log --keep 1h")).await?;
    admin.wait_for_job(&schedule, |job| job["message"].to_string().contains("backed up")).await?;
    disks[0].fill_to_the_last_byte()?;
    fill(&client, 8).await?;
    let moment = client.put("bulk/last", "value").await?;
    wait_for_error(&admin, &schedule, "space").await?;
    admin.run(&format!("backup schedule {url} --log --keep 1s")).await?;
    admin.wait_until_restorable(moment).await?;
    admin.run(&format!("backup restore {url} --prefix bulk/ --into copy/")).await?;
    ensure!(compare((&client, "bulk/", moment), (&client, "copy/")).await? == KEYS + 1);
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_restores_while_the_files_of_the_log_are_merged() -> Result<()> {
    let source = ProcessCluster::start(smallest()).await?;
    let target = ProcessCluster::start(smallest()).await?;
    let (writer, reader) = (source.client().await?, target.client().await?);
    let [admin, restorer] = [&source, &target].map(|it| Administrator::of(&it.endpoints()));
    let url = folder_of(&source);
    let place = format!("{url} {}", key_option(&source, "1")?);
    let schedule = admin.run(&format!("backup schedule {place} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let mut moments = Vec::new();
    for beat in 0..3 {
        moments.push(writer.put("heartbeat", beat.to_string()).await?);
        admin.wait_until_restorable(moments[beat]).await?;
    }
    let mut sources = files_with(&url, "/log/");
    sources.retain(|file| !file.to_string_lossy().contains("CHECKPOINT"));
    let began = tokio::time::Instant::now();
    loop {
        let is_merged = sources.len() < moments.len() || sources.iter().any(|file| !file.exists());
        for moment in &moments {
            restorer.run(&format!("backup restore {place} --to {}", moment.0)).await?;
            ensure!(compare((&writer, "", *moment), (&reader, "")).await? == 1);
            reader.delete("heartbeat").await?;
        }
        restorer.run(&format!("backup verify {place}")).await?;
        if is_merged {
            break;
        }
        ensure!(began.elapsed() < LIMIT, "no file is merged: {sources:?}");
    }
    source.finish(&[]).await?;
    target.finish(&[]).await
}
