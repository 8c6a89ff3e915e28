//! Backups that are incomplete or damaged, wrong commands, and gateways that fail in the middle of a job.

use super::commands::{Administrator, JOB_ERRORS, folder_of, key_option, smallest, version};
use super::s3::{self, S3Server};
use super::state::{bulk_key, compare, fill};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::RangeQuery;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, wait};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub fn files(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_damaged_file_is_named_by_verify_and_by_restore() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fill(&client, 100).await?;
    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let moment = client.delete_range(bulk_key(10), bulk_key(20)).await?;
    admin.wait_until_restorable(moment).await?;
    admin.run(&format!("backup cancel {}", schedule["job_id"])).await?;
    // The gateway may be writing one more checkpoint.
    wait::let_run(Duration::from_secs(1)).await;

    let commands = [format!("backup verify {url}"), format!("backup restore {url} --into copy/")];
    let is_refused = async |says: String| {
        admin.fails(&commands[0], 1, &says).await?;
        admin.fails(&commands[1], 1, &says).await?;
        ensure!(client.count(RangeQuery::prefix("copy/")).await? == 0, "keys were written: {says}");
        Ok(())
    };
    let mut needed = files(Path::new(&url));
    needed.retain(|file| !file.ends_with("PLAN"));
    ensure!(needed.len() == 8, "one file of each kind: {needed:?}");
    for file in needed {
        let (name, intact) = (file.display(), std::fs::read(&file)?);
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 8;
        std::fs::write(&file, flipped)?;
        is_refused(format!("{name} is damaged")).await?;
        std::fs::remove_file(&file)?;
        is_refused(name.to_string()).await?;
        std::fs::write(&file, intact)?;
    }

    let slow = admin.run(&format!("backup create {url} --bandwidth 100B --no-wait")).await?;
    admin.wait_for_job(&slow, |job| job["done_bytes"] != 0).await?;
    admin.run(&commands[0]).await.context("a backup that is being written is no problem")?;
    admin.run(&format!("backup cancel {}", slow["job_id"])).await?;
    let interrupted = version(&slow["version"])?.0;
    is_refused(format!("{interrupted}/MANIFEST is missing")).await?;
    admin.fails("backup status", 1, "(verify) has failed").await?;
    admin.run(&format!("backup delete --yes {url} {interrupted}")).await?;
    admin.run(&commands[0]).await?;
    admin.run(&commands[1]).await?;
    ensure!(compare((&client, "", moment), (&client, "copy/")).await? == 90);
    let holds = admin.run("holds list").await?;
    ensure!(holds.as_array().is_some_and(Vec::is_empty), "no job has left a hold: {holds}");
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_commands_say_what_to_do_and_change_nothing() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let (url, other_key) = (folder_of(&cluster), key_option(&cluster, "2")?);
    let place = format!("{url} {}", key_option(&cluster, "1")?);
    let early = client.put("a/key", "value").await?.0;
    admin.fails(&format!("backup list {url}"), 1, "there are no backups").await?;
    admin.fails(&format!("backup create {place} --incremental"), 1, "make a full backup").await?;
    let backup = version(&admin.run(&format!("backup create {place} --wait")).await?["version"])?;
    for (command, code, says) in [
        ("backup create ftp://host/path".to_owned(), 2, "s3://BUCKET/PATH"),
        ("backup create /proc/backups".to_owned(), 1, "cannot access /proc/backups"),
        (format!("backup create {url} --key-file /dev/null"), 2, "64 hexadecimal digits"),
        (format!("backup create {url}"), 1, "it is encrypted"),
        (format!("backup restore {url} {other_key} --into b/"), 1, "another key"),
        (format!("backup restore {place}"), 1, "the cluster has keys"),
        (format!("backup restore {place} --into _/"), 2, "reserved for the system"),
        (format!("backup restore {place} --prefix a --into _"), 1, "would make a key invalid"),
        (format!("backup restore {place} --into b/ --to {early}"), 1, "older than the oldest"),
        (format!("backup restore {place} --into b/ --to {}", backup.0 + 1), 1, "no change log"),
        (format!("backup restore {place} --into b/ --cluster 7"), 1, "choose one"),
        (format!("backup delete {place} {early} --yes"), 1, "there is no backup"),
        ("backup cancel 999".to_owned(), 1, "there is no job"),
        ("rewind --yes a/ --to yesterday".to_owned(), 2, "2026-01-31T12:00:30Z"),
        ("rewind --yes a/ --to 2999-01-01T00:00:00Z".to_owned(), 2, "in the past"),
        ("rewind --yes a/ --to 2020-01-01T00:00:00Z".to_owned(), 1, "older than"),
    ] {
        admin.fails(&command, code, says).await?;
    }
    ensure!(compare((&client, "", backup), (&client, "")).await? == 1);
    cluster.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_continues_a_job_and_the_first_one_overwrites_nothing() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology { gateways: 2, ..smallest() }).await?;
    let (endpoints, url) = (cluster.endpoints(), folder_of(&cluster));
    let executor =
        |job: Value| endpoints.iter().position(|it| job["gateway"] == **it).context("no gateway");
    let admin = Administrator::of(&endpoints);
    fill(&cluster.client().await?, 2_000).await?;
    let backup = admin.run(&format!("backup create {url} --bandwidth 1536KiB --no-wait")).await?;
    let killed = executor(admin.wait_for_job(&backup, |job| job["done_bytes"] != 0).await?)?;
    cluster.gateways[killed].kill()?;
    ensure!(executor(admin.wait_for_success(&backup).await?)? != killed);
    cluster.gateways[killed].start()?;
    cluster.wait_until_ready().await?;

    let command =
        format!("backup restore {url} --prefix bulk/ --into copy/ --bandwidth 1MiB --no-wait");
    let restore = admin.run(&command).await?;
    let is_writing = |job: &Value| job["message"] == "writing keys" && job["done_bytes"] != 0;
    let paused = executor(admin.wait_for_job(&restore, is_writing).await?)?;
    cluster.gateways[paused].child()?.signal("-STOP")?;
    let (client, admin) =
        (cluster.client_of(1 - paused).await?, Administrator::of(&endpoints[1 - paused..][..1]));
    let impatient = client.with_timeout(Duration::from_secs(1));
    for error in
        [impatient.get("copy/00000000").await.err(), impatient.put("copy/new", "key").await.err()]
    {
        ensure!(format!("{error:?}").contains("are closed"), "the target is open: {error:?}");
    }
    client.put("other", "keys are open").await?;
    admin.wait_for_success(&restore).await?;
    ensure!(
        compare((&client, "bulk/", version(&backup["version"])?), (&client, "copy/")).await?
            == 2_000
    );
    client.delete_range("copy/", "copy0").await?;
    cluster.gateways[paused].child()?.signal("-CONT")?;
    wait::let_run(Duration::from_secs(2)).await;
    ensure!(client.count(RangeQuery::prefix("copy/")).await? == 0, "the paused gateway wrote");
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_access_to_the_store_leaves_the_job_to_another() -> Result<()> {
    let server = S3Server::start().await?;
    let mut cluster = ProcessCluster::prepare(&Topology { gateways: 2, ..smallest() })?;
    cluster.gateways.iter_mut().for_each(|it| it.environment.clone_from(&server.environment));
    cluster.gateways[1].environment.push(("AWS_SECRET_ACCESS_KEY".into(), "wrong".into()));
    let mut cluster = cluster.start_all().await?;
    let endpoints = cluster.endpoints();
    let command = format!("backup schedule {} --log", s3::URL);
    let schedule = Administrator::of(&endpoints[..1]).run(&command).await?;
    cluster.gateways[0].kill()?;
    let admin = Administrator::of(&endpoints[1..]);
    admin.wait_for_job(&schedule, |job| job["error"] != "").await?;
    cluster.gateways[0].start()?;
    admin.wait_until_restorable(cluster.client_of(1).await?.put("key", "value").await?).await?;
    cluster.finish(JOB_ERRORS).await
}
