//! Jobs whose gateway is killed in the middle of one range. Their bandwidth scales slices and files down to 1 MiB.

use super::broken::files;
use super::commands::{Administrator, JOB_ERRORS, folder_of, smallest, version};
use super::state::{VALUE_BYTES, bulk_key, compare, fill};
use anyhow::{Context as _, Result, ensure};
use rangedb_proto::internal::v1::ChangeJobRequest;
use rangedb_proto::internal::v1::placement_backups_client::PlacementBackupsClient;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, admin};
use serde_json::{Value, json};
use std::path::Path;

const SLICE_BYTES: u64 = 1 << 20;

fn size_bytes(keys: usize) -> u64 {
    (keys * (bulk_key(0).len() + VALUE_BYTES)) as u64
}

fn done_bytes(job: &Value) -> u64 {
    job["done_bytes"].as_u64().unwrap_or_default()
}

/// Kills the gateway once a phase of the job has passed `bytes`. Returns the bytes that it had reported.
async fn kill_after(
    cluster: &mut ProcessCluster,
    job: &Value,
    phase: &str,
    bytes: u64,
) -> Result<u64> {
    let admin = Administrator::of(&cluster.endpoints());
    let job =
        admin.wait_for_job(job, |it| it["message"] == phase && done_bytes(it) > bytes).await?;
    cluster.gateways[0].kill()?;
    Ok(done_bytes(&job))
}

async fn finish_job(cluster: &mut ProcessCluster, job: &Value) -> Result<Value> {
    cluster.gateways[0].start()?;
    cluster.wait_until_ready().await?;
    Administrator::of(&cluster.endpoints()).wait_for_success(job).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_and_a_restore_continue_in_the_middle_of_a_range() -> Result<()> {
    const KEYS: usize = 3_072;
    let mut cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fill(&client, KEYS).await?;
    ensure!(admin::ranges(&client).await?.iter().all(|it| !it.start.starts_with(b"bulk/")));

    let backup = admin.run(&format!("backup create {url} --bandwidth 1MiB --no-wait")).await?;
    kill_after(&mut cluster, &backup, "writing a backup", 5 * SLICE_BYTES).await?;
    let mut written = files(Path::new(&url));
    written.retain(|file| file.parent().is_some_and(|it| it.ends_with("data/0")));
    finish_job(&mut cluster, &backup).await?;
    // The end of a backup deletes the files that were written in vain.
    let repeated = written.iter().filter(|file| !file.exists()).count();
    ensure!(written.len() >= 4 && repeated <= 1, "{repeated} of {written:?} were written again");

    let command =
        format!("backup restore {url} --prefix bulk/ --into copy/ --bandwidth 1MiB --no-wait");
    let restore = admin.run(&command).await?;
    kill_after(&mut cluster, &restore, "writing keys", 6 * SLICE_BYTES).await?;
    // The next gateway continues this count. Three files are written at a time.
    let done = done_bytes(&finish_job(&mut cluster, &restore).await?);
    let repeated = done.saturating_sub(size_bytes(KEYS));
    ensure!(repeated <= 4 * SLICE_BYTES, "{repeated} bytes were written again");
    let (client, moment) = (cluster.client().await?, version(&backup["version"])?);
    ensure!(compare((&client, "bulk/", moment), (&client, "copy/")).await? == KEYS);
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_becomes_ready_while_a_restore_has_closed_all_keys() -> Result<()> {
    let source = ProcessCluster::start(smallest()).await?;
    let url = folder_of(&source);
    fill(&source.client().await?, 2_048).await?;
    Administrator::of(&source.endpoints()).run(&format!("backup create {url}")).await?;

    let mut target = ProcessCluster::start(smallest()).await?;
    let admin = Administrator::of(&target.endpoints());
    // At this rate the restore outlasts the test.
    let command = format!("backup restore {url} --keys-only --bandwidth 16KiB --no-wait");
    let restore = admin.run(&command).await?;
    let is_writing = |job: &Value| job["state"] == "running" && job["message"] == "writing keys";
    admin.wait_for_job(&restore, is_writing).await?;
    target.gateways[0].kill()?;
    target.gateways[0].start()?;
    target.gateways[0].wait_until_ready().await?;
    admin.wait_for_job(&restore, is_writing).await?;
    target.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await?;
    source.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_continues_in_the_middle_of_a_range() -> Result<()> {
    const KEYS: usize = 1_280;
    let mut cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    fill(&client, KEYS).await?;
    let moment = client.put("other", "key").await?;
    client.put(bulk_key(0), "overwritten").await?;
    client.delete(bulk_key(KEYS - 1)).await?;
    client.put("bulk/new", "key").await?;

    // The command has no option for the bandwidth.
    let task = json!({ "rewind": { "prefix": b"bulk/", "to": moment.0 } });
    let start = json!({ "request": 1, "task": task, "bytes_per_second": SLICE_BYTES, "key": [] });
    let mut placement =
        PlacementBackupsClient::connect(format!("http://{}", cluster.placement[0].grpc)).await?;
    let change = json!({ "start": start }).to_string();
    placement.change_job(ChangeJobRequest { change }).await?;
    let listed = admin.wait_for("the job is listed", |status| status["jobs"].get(0).cloned());
    let rewind = listed.await?;

    // A pass reads every key at two versions. The next gateway counts only what it reads itself.
    let first = kill_after(&mut cluster, &rewind, "comparing keys", size_bytes(KEYS)).await?;
    let ended = finish_job(&mut cluster, &rewind).await?;
    let repeated = (first + done_bytes(&ended)).saturating_sub(2 * size_bytes(KEYS));
    ensure!(repeated <= 3 * SLICE_BYTES, "{repeated} bytes were read again");
    ensure!(ended["message"].as_str().context("no message")?.contains(": 3 keys"), "{ended}");
    let client = cluster.client().await?;
    ensure!(compare((&client, "bulk/", moment), (&client, "bulk/")).await? == KEYS);
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}
