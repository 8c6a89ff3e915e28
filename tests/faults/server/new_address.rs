//! A server without `--data-dir` is started with another peer address, after which its folder is named.

use super::expect_value;
use anyhow::{Result, ensure};
use rangedb_client::Client;
use rangedb_tests::ports;
use rangedb_tests::server::{Server, start_all};

const WARNING: &str = "starting with an empty data folder";

fn default_folder(server: &Server) -> String {
    format!("data/server-{}", server.peer.replace(':', "-"))
}

async fn start(server: &mut Server) -> Result<Client> {
    start_all(std::slice::from_mut(server)).await?;
    Ok(Client::connect([&server.client]).await?)
}

/// Stops the server, and returns its former folder.
async fn change_address(server: &mut Server) -> Result<String> {
    server.stop().await?;
    let former = default_folder(server);
    server.peer = ports::free_address()?;
    Ok(former)
}

fn expect_warning(server: &Server, folder: &str) -> Result<()> {
    let log = server.log()?;
    let is_named = log.lines().any(|line| line.contains(WARNING) && line.contains(folder));
    ensure!(is_named, "no warning names {folder}: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_with_a_new_address_founds_no_empty_cluster() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut server = Server::new(folder.path(), "--cluster-init")?;
    start(&mut server).await?.put("key", "kept").await?;
    let advice = format!("--data-dir {}", change_address(&mut server).await?);
    let several = format!("--cluster-init --peers {},{}", server.peer, ports::free_address()?);
    for flags in ["--cluster-init", &several, ""] {
        flags.clone_into(&mut server.flags);
        server.expect_refusal(&advice).await?;
    }
    ensure!(!server.data_dir().exists());

    // A second cluster needs the flag only for its first start.
    let mut second = Server::new(folder.path(), "")?;
    for flag in [format!("--data-dir {}", default_folder(&second)), String::new()] {
        second.flags = format!("--cluster-init {flag}");
        ensure!(start(&mut second).await?.get("key").await?.is_none());
        second.stop().await?;
    }
    server.flags = format!("--cluster-init {advice}");
    expect_value(&start(&mut server).await?, "kept").await
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_share_a_directory_and_name_folders_that_may_be_theirs() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut founder = Server::new(folder.path(), "--cluster-init")?;
    start(&mut founder).await?;
    let mut second = Server::new(folder.path(), "--cluster-init")?;
    start(&mut second).await?;
    let mut joiner = Server::new(folder.path(), &format!("--join {}", founder.peer))?;
    start(&mut joiner).await?;
    ensure!(!joiner.log()?.contains(WARNING), "all other servers run");

    let former = change_address(&mut joiner).await?;
    joiner.start()?;
    joiner.wait_for_log("this server belongs to a cluster").await?;
    expect_warning(&joiner, &former)?;
    expect_warning(&second, &default_folder(&founder))
}
