//! A single server that two others join survives the loss of any one disk, without a command of an administrator.

use super::diagnosis::run;
use super::{cli, member_ids};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::{admin, wait};
use serde_json::Value;

const KEYS: [&str; 4] = ["a", "h", "p", "z"];

pub async fn write_keys(server: &Server, value: &str) -> Result<()> {
    let client = Client::connect([&server.client]).await?;
    for key in KEYS {
        let put = async || Ok(client.put(key, value.to_owned()).await?);
        wait::until(&format!("`{key}` is written"), READY_LIMIT, put).await?;
    }
    Ok(())
}

/// Reads all keys through each server, and writes the same values again.
async fn expect_service(servers: &[Server], value: &str) -> Result<()> {
    for server in servers {
        let client = Client::connect([&server.client]).await?;
        for key in KEYS {
            let get = async || Ok(client.get(key).await?);
            let found = wait::until(&format!("`{key}` is read"), READY_LIMIT, get).await?;
            ensure!(found.is_some_and(|it| it.value == value.as_bytes()), "`{key}` is lost");
        }
        write_keys(server, value).await?;
    }
    Ok(())
}

/// Destroys the first server. The others must serve all keys, also after they were killed and have started with their
/// first command lines.
pub async fn lose_first_disk(servers: &mut Vec<Server>, value: &str) -> Result<Server> {
    let mut lost = servers.remove(0);
    lost.child()?.kill()?;
    std::fs::remove_dir_all(lost.data_dir())?;
    expect_service(servers, value).await?;
    servers.iter_mut().try_for_each(|server| server.child()?.kill())?;
    start_all(servers).await?;
    expect_service(servers, value).await?;
    Ok(lost)
}

/// What doctor says about the number of placement's members, and whether it calls the cluster healthy.
async fn member_finding(servers: &[Server]) -> Result<(Option<Value>, bool)> {
    let doctor = run(&endpoints(servers), "doctor").await?;
    let problems = doctor["problems"].as_array().with_context(|| doctor.to_string())?;
    let finding = problems.iter().find(|problem| problem["rule"] == "few_members");
    Ok((finding.cloned(), doctor["healthy"] == true))
}

pub async fn expect_critical(servers: &[Server], remedy: &str) -> Result<()> {
    wait::until("doctor finds too few members", READY_LIMIT, async || {
        let (finding, is_healthy) = member_finding(servers).await?;
        let finding = finding.context("no finding")?;
        ensure!(!is_healthy && finding["severity"] == "critical", "{finding}");
        ensure!(finding["remedy"].to_string().contains(remedy), "{finding}");
        Ok(())
    })
    .await
}

/// Waits until doctor has only notes, and none about the members.
pub async fn expect_healthy(servers: &[Server]) -> Result<()> {
    wait::until("doctor calls the cluster healthy", READY_LIMIT, async || {
        let found = member_finding(servers).await?;
        ensure!(found == (None, true), "{found:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_founder_may_be_lost_as_soon_as_two_servers_that_joined_are_ready() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::one_and_two_joining(folder.path())?;
    start_all(&mut servers[..1]).await?;
    write_keys(&servers[0], "kept").await?;
    start_all(&mut servers[1..2]).await?;
    start_all(&mut servers[2..]).await?;
    lose_first_disk(&mut servers, "kept").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_disk_of_a_grown_cluster_is_lost_in_turn() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::one_and_two_joining(folder.path())?;
    start_all(&mut servers[..1]).await?;
    let client = Client::connect([&servers[0].client]).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, b"m").await?;
    write_keys(&servers[0], "kept").await?;
    start_all(&mut servers[1..]).await?;
    // The founder is the second to be lost.
    servers.rotate_right(1);
    for _ in 0..3 {
        expect_healthy(&servers).await?;
        let lost = lose_first_disk(&mut servers, "kept").await?;
        let (through, lost) = (&servers[0].client, &lost.peer);
        let remove = format!("--endpoints {through} admin servers remove {lost} --lost");
        cli(&remove).await?;
        servers.push(Server::new(folder.path(), &format!("--join {}", peer_list(&servers)))?);
        start_all(&mut servers[2..]).await?;
        cli(&format!("{remove} --wait")).await?;
    }
    expect_service(&servers, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_is_critical_while_the_keys_have_more_copies_than_the_metadata() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::one_and_two_joining(folder.path())?;
    start_all(&mut servers[..1]).await?;
    expect_healthy(&servers[..1]).await?;
    start_all(&mut servers[1..2]).await?;
    expect_critical(&servers[..2], "--join").await?;
    start_all(&mut servers[2..]).await?;
    expect_healthy(&servers).await?;

    // An administrator's choice stands, also for a new leader, and is reported.
    let placement = format!("--endpoints {} admin placement", servers[0].client);
    for id in [3, 2] {
        cli(&format!("{placement} remove {id}")).await?;
    }
    for server in &mut servers {
        server.stop().await?;
    }
    start_all(&mut servers).await?;
    expect_critical(&servers, "admin placement grow 3").await?;
    ensure!(member_ids(&Client::connect(endpoints(&servers)).await?).await? == [1]);
    cli(&format!("{placement} grow 3 --wait")).await?;
    expect_healthy(&servers).await
}
