//! Servers that all have the same `--cluster-init --peers`, as the pods of one set do.

use super::{cli, expect_value, member_ids, wait_for_nodes};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::ListPlacementRequest;
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_client::{Client, Credentials, Options};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::{child, http, wait};
use std::cell::Cell;
use std::path::Path;

/// Returns them with one key written.
async fn found(folder: &Path) -> Result<(Vec<Server>, Client)> {
    let mut servers = Server::three(folder, "")?;
    let flags = servers[0].flags.clone();
    servers.iter_mut().for_each(|server| server.flags.clone_from(&flags));
    start_all(&mut servers).await?;
    let client = Client::connect(endpoints(&servers)).await?;
    client.put("key", "kept").await?;
    Ok((servers, client))
}

fn lose_folder(server: &mut Server) -> Result<()> {
    server.child()?.kill()?;
    Ok(std::fs::remove_dir_all(server.data_dir())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_line_founds_a_cluster_replaces_a_lost_folder_and_adds_a_server() -> Result<()>
{
    let folder = tempfile::tempdir()?;
    let (mut servers, client) = found(folder.path()).await?;
    lose_folder(&mut servers[0])?;
    servers[0].start()?;
    let remove = format!("admin servers remove {} --lost", servers[0].peer);
    servers[0].wait_for_log(&remove).await?;
    let address = servers[0].http_listen.clone().context("it has an HTTP port")?;
    ensure!(http::get(&address, "/health/live").await?.0 == 200);
    ensure!(http::get(&address, "/health/ready").await?.0 == 503);
    ensure!(member_ids(&client).await? == [1, 2, 3]);

    cli(&format!("--endpoints {} {remove} --wait", endpoints(&servers).join(","))).await?;
    servers[0].wait_until_ready().await?;
    // The removal may end before the server asks for a seat, and a withdrawn offer uses up an id.
    wait::until("it has a new seat", READY_LIMIT, async || {
        let ids = member_ids(&client).await?;
        ensure!(matches!(ids[..], [2, 3, _]), "{ids:?}");
        Ok(())
    })
    .await?;
    servers.push(Server::new(folder.path(), &servers[0].flags)?);
    start_all(&mut servers[3..]).await?;
    wait_for_nodes(&client, 4).await?;
    expect_value(&Client::connect([&servers[0].client]).await?, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_server_does_not_hold_its_callers() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, client) = found(folder.path()).await?;
    lose_folder(&mut servers[2])?;
    servers[2].start()?;
    servers[2].wait_for_log("the removal of a lost member").await?;
    wait::until("it refuses connections", READY_LIMIT, async || {
        ensure!(std::net::TcpStream::connect(&servers[2].client).is_err());
        Ok(())
    })
    .await?;
    member_ids(&client).await?;
    let in_order = Options { prefer_first: true, ..Options::default() };
    let addresses = [&servers[2].client, &servers[0].client];
    let client = Client::connect_lazy(addresses, &Credentials::default(), in_order)?;
    AdminClient::new(client.channel()).list_placement(ListPlacementRequest {}).await?;

    // Its port is free meanwhile, so another process may have it when the wait ends.
    let _taken = std::net::TcpListener::bind(&servers[2].client)?;
    let (through, lost) = (&servers[0].client, &servers[2].peer);
    cli(&format!("--endpoints {through} admin servers remove {lost} --lost")).await?;
    servers[2].expect_failure("another address with --client-address").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_server_with_cluster_init_may_be_the_last_of_its_peers() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    servers.reverse();
    servers[2].flags = format!("--cluster-init --peers {}", peer_list(&servers));
    start_all(&mut servers).await?;
    servers[2].wait_for_log("founding a new one").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_call_of_a_client_with_defaults() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ((mut servers, client), is_done) = (found(folder.path()).await?, Cell::new(false));
    let restarts = async {
        for server in servers.iter_mut().rev() {
            server.stop().await?;
            start_all(std::slice::from_mut(server)).await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let calls = async {
        for value in (0_u64..).take_while(|_| !is_done.get()).map(|it| it.to_string()) {
            client.put("key", value.clone()).await?;
            ensure!(client.get("key").await?.is_some_and(|it| it.value == value.as_bytes()));
        }
        anyhow::Ok(())
    };
    tokio::try_join!(restarts, calls).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn two_empty_founders_wait_for_the_recovery_of_the_third_and_then_join_it() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, client) = found(folder.path()).await?;
    // Without the first server, the survivor must acknowledge the write.
    lose_folder(&mut servers[0])?;
    wait::until("a write", READY_LIMIT, async || Ok(client.put("key", "last").await?)).await?;
    lose_folder(&mut servers[1])?;
    servers[..2].iter_mut().try_for_each(Server::start)?;
    for server in &servers[..2] {
        server.wait_for_log("the removal of a lost member").await?;
    }
    for server in &mut servers {
        server.stop().await?;
    }
    let (survivor, lost) = (servers[2].data_dir(), peer_list(&servers[..2]));
    let flags = format!("--data-dir {} --lost {lost}", survivor.display());
    cli(&format!("admin recover server {flags} --no-rewind --yes")).await?;

    // The empty ones begin to found a cluster before the survivor answers.
    servers[..2].iter_mut().try_for_each(Server::start)?;
    servers[1].wait_for_log("joining as a placement member").await?;
    start_all(&mut servers[2..]).await?;
    wait::until("all have new seats", READY_LIMIT, async || {
        let ids = member_ids(&client).await?;
        ensure!(ids.len() == 3 && ids.iter().all(|id| *id > 3), "{ids:?}");
        Ok(())
    })
    .await?;
    expect_value(&Client::connect([&servers[0].client]).await?, "last").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_lets_the_outdated_folder_of_a_stopped_server_start_once() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, _) = found(folder.path()).await?;
    let (data_dir, copy) = (servers[2].data_dir(), folder.path().join("copy"));
    let accept =
        |path: &Path| format!("admin recover accept-outdated --yes --data-dir {}", path.display());
    for (path, reason) in [(&data_dir, "in use"), (&copy, "is not the data folder")] {
        let words: Vec<_> = accept(path).split(' ').map(str::to_owned).collect();
        let output = child::run("rangedb-cli", &words, READY_LIMIT).await?;
        ensure!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
    }
    servers[2].stop().await?;
    ensure!(
        std::process::Command::new("cp").arg("-a").args([&data_dir, &copy]).status()?.success()
    );
    start_all(&mut servers[2..]).await?;
    lose_folder(&mut servers[2])?;
    std::fs::rename(&copy, &data_dir)?;
    servers[2].expect_refusal("is an outdated copy").await?;
    // As when all machines are put back from snapshots: no leader remembers how long the lost log was.
    servers[..2].iter_mut().try_for_each(|server| server.child()?.kill())?;
    cli(&accept(&data_dir)).await?;
    start_all(&mut servers).await?;
    for part in ["placement", "storage-node"] {
        ensure!(!data_dir.join(part).join("ACCEPT_OUTDATED").exists());
    }
    expect_value(&Client::connect([&servers[2].client]).await?, "kept").await
}
