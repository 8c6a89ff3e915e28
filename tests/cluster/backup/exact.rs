//! A copy has all keys as they were, or its command fails.

use super::commands::{Administrator, JOB_ERRORS, folder_of, smallest, version};
use super::state::fill;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::RangeQuery;
use rangedb_tests::ProcessCluster;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_permanent_key_ignores_the_default_time_to_live() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let (url, day) = (folder_of(&cluster), Duration::from_secs(86_400));
    client.put_with_ttl("data/brief", "value", day).await?;
    let moment = client.put("data/permanent", "value").await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    let exports = ["jsonl", "csv"].map(|it| format!("{}/keys.{it}", cluster.folder().display()));
    for file in &exports {
        let output = admin.cli(&format!("export {file} --prefix data/")).await?;
        ensure!(output.code == Some(0), "{output:?}");
    }
    admin.run("keyspaces set data/ --ttl-default 1h --yes").await?;

    let mut wrong = Vec::new();
    let copies = [
        format!("admin backup restore {url} --prefix data/"),
        format!("admin rewind data/ --to {} --yes", moment.0),
    ];
    for command in copies.into_iter().chain(exports.iter().map(|file| format!("import {file}"))) {
        client.delete_range("data/", "data0").await?;
        let output = admin.cli(&command).await?;
        ensure!(output.code == Some(0), "{output:?}");
        let permanent = client.get("data/permanent").await?.context("not copied")?.expires_in;
        let brief = client.get("data/brief").await?.context("not copied")?.expires_in;
        if permanent.is_some() || brief < Some(day / 2) {
            wrong.push(format!("{command}: {permanent:?}, {brief:?}"));
        }
    }
    let modes = exports.iter().flat_map(std::fs::metadata).map(|it| it.mode() & 0o777);
    wrong.extend(modes.filter(|mode| *mode != 0o600).map(|it| format!("an export has {it:o}")));
    ensure!(wrong.is_empty(), "{wrong:#?}");
    client.put("data/new", "value").await?;
    ensure!(client.get("data/new").await?.is_some_and(|it| it.expires_in.is_some()));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_without_flags_is_whole_or_fails() -> Result<()> {
    let source = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (source.client().await?, Administrator::of(&source.endpoints()));
    let url = folder_of(&source);
    fill(&client, 400).await?;
    admin.run("keyspaces set sessions/ --ttl-default 1h").await?;
    admin.run("indexes create by-user --prefix orders/ --field user").await?;
    let backup = admin.run(&format!("backup create {url}")).await?;
    ensure!(backup["state"] == "succeeded", "{backup}");
    let listed = admin.run(&format!("backup list {url}")).await?;
    let source_id = listed[0]["cluster_id"].as_str().context("no backup")?;

    admin.fails(&format!("backup restore {url} --prefix blk/ --into a/"), 1, "no key").await?;
    admin.run("keyspaces set small/ --bytes-max 1MiB --evict lru").await?;
    let into_cache = format!("backup restore {url} --prefix bulk/ --into small/");
    admin.fails(&into_cache, 1, "would evict some").await?;
    ensure!(client.count(RangeQuery::all()).await? == 400, "the targets are open and empty");

    // A cluster that was installed again makes its first backup before anybody restores.
    let target = ProcessCluster::start(smallest()).await?;
    let admin = Administrator::of(&target.endpoints());
    admin.run(&format!("backup create {url}")).await?;
    admin.fails(&format!("backup restore {url}"), 1, source_id).await?;
    admin.fails(&format!("backup restore {url} --prefix bulk/"), 1, "--cluster").await?;
    let restore =
        format!("backup restore {url} --cluster {source_id} --bandwidth 512KiB --no-wait");
    let job = admin.run(&restore).await?;
    admin.wait_for_job(&job, |job| job["message"] == "writing keys").await?;
    let during = admin.cli(&format!("admin backup create {url}")).await?;
    let job = admin.wait_for_success(&job).await?;
    let backups = admin.run(&format!("backup list {url}")).await?;
    let is_refused = during.stderr.contains("only a part of the keys");
    ensure!(is_refused || backups[1]["entries"] == 400, "{during:?}: {backups}");
    ensure!(target.client().await?.count(RangeQuery::all()).await? == 400);
    ensure!(admin.run("keyspaces list").await?[0]["prefix"] == "sessions/", "{job}");
    ensure!(admin.run("indexes list").await?[0]["name"] == "by-user", "{job}");
    target.finish(JOB_ERRORS).await?;
    source.finish(JOB_ERRORS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_with_a_half_written_target_is_restored_only_on_request() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    fill(&client, 400).await?;
    admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_until_restorable(client.put("other", "before").await?).await?;
    let slow =
        format!("backup restore {url} --prefix bulk/ --into copy/ --bandwidth 100B --no-wait");
    let slow = admin.run(&slow).await?;
    admin
        .wait_for_job(&slow, |job| job["message"] == "writing keys" && job["done_bytes"] != 0)
        .await?;
    let logged = client.put("other", "during").await?;
    let backup = version(&admin.run(&format!("backup create {url} --wait")).await?["version"])?;
    admin.run(&format!("backup cancel {}", slow["job_id"])).await?;
    let later = client.put("other", "later").await?;
    admin.wait_until_restorable(later).await?;

    for moment in [logged.0, backup.0] {
        let restore = format!("backup restore {url} --to {moment}");
        admin.fails(&format!("{restore} --into a/"), 1, "only a part of the keys").await?;
        admin.run(&format!("{restore} --prefix other --into {moment}")).await?;
    }
    admin
        .run(&format!("backup restore {url} --to {} --into a/ --accept-unfinished", backup.0))
        .await?;
    admin.run(&format!("backup restore {url} --to {} --into b/", later.0)).await?;
    cluster.finish(JOB_ERRORS).await
}
