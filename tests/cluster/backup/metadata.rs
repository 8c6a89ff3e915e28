//! What a new cluster gets from a backup besides keys.

use super::commands::{Administrator, JOB_ERRORS, folder_of, key_option, smallest, start_secured};
use super::state::{compare, fill};
use anyhow::{Result, ensure};
use rangedb_client::RangeQuery;
use rangedb_proto::internal::v1::RaiseTimestampsRequest;
use rangedb_proto::internal::v1::placement_backups_client::PlacementBackupsClient;
use rangedb_proto::v1::{DeleteApiKeyRequest, ListApiKeysRequest};
use rangedb_tests::logs::{PEER_LOST, UNDER_FAULTS};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::{ProcessCluster, Topology, wait};
use rangedb_types::Timestamp;

const PASSWORD: &str = "the password of ann";

#[tokio::test(flavor = "multi_thread")]
async fn versions_go_on_above_those_of_a_source_whose_clock_was_ahead() -> Result<()> {
    let allowed = [PEER_LOST, &["ahead of the clock", "behind"]].concat();
    let source = ProcessCluster::start(smallest()).await?;
    let (client, url) = (source.client().await?, folder_of(&source));
    let above = client.put("key", "early").await?.0 + Timestamp::new(600_000, 0).0;
    let mut placement =
        PlacementBackupsClient::connect(format!("http://{}", source.placement[0].grpc)).await?;
    placement.raise_timestamps(RaiseTimestampsRequest { above }).await?;
    let old = wait::until("writes follow the oracle", READY_LIMIT, async || {
        Ok(source.client().await?.put("key", "late").await?)
    })
    .await?;
    ensure!(old.0 > above);
    Administrator::of(&source.endpoints()).run(&format!("backup create {url} --wait")).await?;

    let mut target = ProcessCluster::start(smallest()).await?;
    Administrator::of(&target.endpoints()).run(&format!("backup restore {url}")).await?;
    let delete = format!("backup delete {url} {} --yes", old.0);
    Administrator::of(&target.endpoints()).fails(&delete, 1, "--cluster").await?;
    // Once both clusters have backups there, the commands say whose they use.
    let admin = Administrator::of(&target.endpoints());
    admin.run(&format!("backup create {url} --wait")).await?;
    admin.fails(&format!("backup list {url}"), 0, "backups of cluster").await?;
    admin.run(&format!("backup restore {url} --into own/")).await?;
    target.placement[0].kill()?;
    target.placement[0].start()?;
    target.wait_until_ready().await?;
    let client = target.client().await?.with_timeout(READY_LIMIT);
    ensure!(client.get("key").await?.is_some_and(|it| it.version > old));
    ensure!(client.put("new", "key").await? > old);
    target.finish(&allowed).await?;
    source.finish(&allowed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_settings_come_back_and_secrets_are_stored_only_encrypted() -> Result<()> {
    let (source, admin) = start_secured(1).await?;
    let caller = source.caller(0).await?;
    caller.create_role("orders", &[("write", b"orders/")]).await?;
    caller.create_user("ann", PASSWORD, &["orders"]).await?;
    admin.run("config set range_merge_size 1MiB").await?;
    admin.run("config set range_split_size 4MiB").await?;
    admin.run("keyspaces set sessions/ --ttl-default 1h").await?;
    admin.run("indexes create by-user --prefix sessions/ --field user.id").await?;
    source.client().await?.put("orders/1", "paid").await?;
    let url = folder_of(&source);
    let encrypted = format!("{url}/encrypted {}", key_option(&source, "5")?);
    for command in ["create", "schedule"] {
        admin.fails(&format!("backup {command} {url}/plain"), 1, "lack the users").await?;
    }
    admin.run(&format!("backup create {url}/plain --unencrypted")).await?;
    admin.run(&format!("backup create {encrypted}")).await?;
    for (place, has_secrets) in [(&format!("{url}/plain"), false), (&encrypted, true)] {
        admin.run(&format!("backup metadata {place} {url}/file")).await?;
        let text = String::from_utf8_lossy(&std::fs::read(format!("{url}/file"))?).into_owned();
        ensure!(text.contains("_/partitions/") && !text.contains("backup"), "{text}");
        ensure!(["_/auth/", "secrets"].iter().all(|it| text.contains(it) == has_secrets), "{text}");
    }
    admin.run(&format!("backup schedule {encrypted}")).await?;
    let listed = admin.run("meta list _/").await?.to_string();
    ensure!(
        listed.contains("_/backups/") && !listed.contains("85,85"),
        "the key is shown: {listed}"
    );
    // The key as JSON, and as the debug output of bytes.
    let log = std::fs::read_to_string(&source.gateways[0].log)?;
    ensure!(
        log.contains("ScheduleBackups") && !log.contains("85,85") && !log.contains("UUUU"),
        "{log}"
    );

    let (target, admin) = start_secured(1).await?;
    // Another role of the same name would cost its users.
    target.caller(0).await?.create_role("orders", &[("read", b"other/")]).await?;
    admin.fails(&format!("backup restore {encrypted}"), 1, "the role `orders`").await?;
    ensure!(target.client().await?.count(RangeQuery::prefix("orders/")).await? == 0);
    ensure!(admin.cli("auth role delete orders").await?.code == Some(0));
    let job = admin.run(&format!("backup restore {encrypted}")).await?;
    ensure!(job["message"].to_string().contains("added the user `ann`"), "{job}");
    ensure!(admin.run("config get range_split_size").await?["value"] == "4MiB");
    ensure!(admin.run("keyspaces list").await?[0]["prefix"] == "sessions/");
    ensure!(admin.run("indexes list").await?[0]["fields"][0] == "user.id");
    let caller = target.caller(0).await?;
    wait::until("ann can log in", READY_LIMIT, async || {
        Ok(caller.login("ann", PASSWORD, 0).await?)
    })
    .await?;
    target.finish(JOB_ERRORS).await?;
    source.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_the_metadata_of_its_moment() -> Result<()> {
    let (source, admin) = start_secured(1).await?;
    let (client, caller) = (source.client().await?, source.caller(0).await?);
    let place = format!("{} {}", folder_of(&source), key_option(&source, "5")?);
    let (revoked, _) = caller.create_api_key(&["reader"]).await?;
    admin.run("keyspaces set bulk/ --bytes-max 1MiB --evict lru --yes").await?;
    let schedule = admin.run(&format!("backup schedule {place} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    admin.run("keyspaces remove bulk/").await?;
    let (created, _) = caller.create_api_key(&["reader"]).await?;
    caller.auth().delete_api_key(caller.request(DeleteApiKeyRequest { id: revoked })).await?;
    admin.run("config set range_merge_size 1MiB").await?;
    // Returns when the nodes follow all rules.
    admin.run("keyspaces set before/ --ttl-default 1h").await?;
    fill(&client, 400).await?;
    let moment = client.put("last", "key").await?;
    admin.run("keyspaces set later/ --ttl-default 1h").await?;
    admin.wait_until_restorable(client.put("later/key", "value").await?).await?;

    let (target, admin) = start_secured(1).await?;
    let job = admin.run(&format!("backup restore {place} --to {} --metadata", moment.0)).await?;
    let keyspaces = admin.run("keyspaces list").await?;
    ensure!(keyspaces[0]["prefix"] == "before/" && keyspaces[1].is_null(), "{keyspaces}");
    ensure!(!job["message"].to_string().contains("the metadata is that of"), "{job}");
    ensure!(admin.run("config get range_merge_size").await?["value"] == "1MiB");
    ensure!(compare((&client, "bulk/", moment), (&target.client().await?, "bulk/")).await? == 400);
    let caller = target.caller(0).await?;
    wait::until("only the newer key is restored", READY_LIMIT, async || {
        let listed = caller.auth().list_api_keys(caller.request(ListApiKeysRequest {})).await?;
        let mut keys = listed.into_inner().keys;
        keys.retain(|key| key.roles == ["reader"]);
        ensure!(keys.len() == 1 && keys[0].id == created, "{keys:?}");
        Ok(())
    })
    .await?;
    target.finish(&[]).await?;
    source.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_a_prefix_adds_only_its_own_rules_under_the_new_prefix() -> Result<()> {
    let cluster = ProcessCluster::start(smallest()).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let url = folder_of(&cluster);
    admin.run("keyspaces set invoices/ --ttl-default 1h").await?;
    admin.run("keyspaces set shop/carts/ --ttl-default 1h").await?;
    admin.run("indexes create by-user --prefix shop/orders/ --field user").await?;
    admin.run("indexes create by-day --prefix reports/ --field day").await?;
    client.put("shop/orders/1", r#"{"user": "ann"}"#).await?;
    admin.run(&format!("backup create {url} --wait")).await?;
    admin.run("keyspaces remove invoices/").await?;
    admin.run("indexes drop by-day --yes").await?;

    let restore = format!("backup restore {url} --prefix shop/ --into old-shop/ --metadata");
    let message = admin.run(&restore).await?["message"].to_string();
    for (kind, expected) in [
        ("keyspaces", ["old-shop/carts/", "shop/carts/"]),
        ("indexes", ["old-shop/orders/", "shop/orders/"]),
    ] {
        let listed = admin.run(&format!("{kind} list")).await?;
        let listed = listed.as_array().into_iter().flatten();
        let mut prefixes: Vec<_> = listed.filter_map(|it| it["prefix"].as_str()).collect();
        prefixes.sort_unstable();
        ensure!(prefixes == expected && message.contains(expected[0]), "{prefixes:?}: {message}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_metadata_outlasts_the_gateway_that_has_seen_it() -> Result<()> {
    let mut source = ProcessCluster::start(smallest()).await?;
    let (admin, url) = (Administrator::of(&source.endpoints()), folder_of(&source));
    admin.run("keyspaces set bulk/ --bytes-max 1MiB --evict lru --yes").await?;
    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    admin.run("keyspaces remove bulk/").await?;
    // The log is three seconds behind, so it does not have the change yet.
    source.gateways[0].kill()?;
    source.gateways[0].start()?;
    source.wait_until_ready().await?;
    admin.run("keyspaces set other/ --ttl-default 1h").await?;
    let client = source.client().await?;
    fill(&client, 400).await?;
    let moment = client.put("last", "key").await?;
    admin.wait_until_restorable(moment).await?;

    let target = ProcessCluster::start(smallest()).await?;
    let admin = Administrator::of(&target.endpoints());
    admin.run(&format!("backup restore {url}")).await?;
    let keyspaces = admin.run("keyspaces list").await?;
    ensure!(keyspaces[0]["prefix"] == "other/", "{keyspaces}");
    ensure!(compare((&client, "bulk/", moment), (&target.client().await?, "bulk/")).await? == 400);
    target.finish(&[]).await?;
    source.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_keeps_its_time_when_the_schedule_changes_hands_in_an_outage() -> Result<()> {
    let mut source = ProcessCluster::start(Topology { gateways: 2, ..smallest() }).await?;
    let (admin, url) = (Administrator::of(&source.endpoints()), folder_of(&source));
    let place = format!("{url} {}", key_option(&source, "5")?);
    let schedule = admin.run(&format!("backup schedule {place} --log")).await?;
    let job = admin.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
    let holder = usize::from(job["gateway"] == source.endpoints()[1].as_str());
    let client = source.client_of(1 - holder).await?;
    admin.wait_until_restorable(client.put("first", "key").await?).await?;

    std::fs::rename(&url, format!("{url}-away"))?;
    admin.run("keyspaces set before/ --ttl-default 1h").await?;
    admin.wait_for_job(&schedule, |job| job["error"] != "").await?;
    let moment = client.put("last", "key").await?;
    admin.run("keyspaces set later/ --ttl-default 1h").await?;
    source.gateways[holder].kill()?;
    std::fs::rename(format!("{url}-away"), &url)?;
    admin.wait_until_restorable(client.put("later/key", "value").await?).await?;

    // A gateway that starts cannot know when the metadata last changed, but here it has not.
    let unchanged = client.put("later/other", "value").await?;
    source.gateways[1 - holder].kill()?;
    source.gateways[holder].start()?;
    admin.wait_until_restorable(unchanged).await?;

    let target = ProcessCluster::start(smallest()).await?;
    let admin = Administrator::of(&target.endpoints());
    for (into, to, count) in [("a/", moment.0, 1), ("b/", unchanged.0, 2)] {
        let restore = format!("backup restore {place} --into {into} --to {to} --metadata");
        let message = admin.run(&restore).await?["message"].to_string();
        ensure!(message.matches("added the key space").count() == count, "{message}");
        ensure!(!message.contains("the metadata is that of"), "{message}");
    }
    target.finish(&[]).await?;
    source.finish(&[JOB_ERRORS, UNDER_FAULTS].concat()).await
}
