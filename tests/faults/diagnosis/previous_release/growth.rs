//! A single server of the previous release that two others have joined has one placement member.

use super::previous_programs;
use crate::server::growth::{expect_critical, expect_healthy, lose_first_disk, write_keys};
use anyhow::Result;
use rangedb_client::Client;
use rangedb_tests::admin;
use rangedb_tests::server::{Server, endpoints, start_all};
use std::path::{Path, PathBuf};

async fn grow_previous(folder: &Path) -> Result<Vec<Server>> {
    let mut servers = Server::one_and_two_joining(folder)?;
    for server in &mut servers {
        server.program_dir = Some(previous_programs()?);
        start_all(std::slice::from_mut(server)).await?;
    }
    write_keys(&servers[0], "kept").await?;
    admin::wait_until_replicated(&Client::connect(endpoints(&servers)).await?, 3).await?;
    expect_critical(&servers, "admin placement grow 3").await?;
    Ok(servers)
}

async fn restart(server: &mut Server, program_dir: Option<PathBuf>) -> Result<()> {
    server.stop().await?;
    server.program_dir = program_dir;
    start_all(std::slice::from_mut(server)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grown_cluster_survives_its_founder_after_an_upgrade_that_is_not_finalised() -> Result<()>
{
    let folder = tempfile::tempdir()?;
    let mut servers = grow_previous(folder.path()).await?;
    for server in servers.iter_mut().rev() {
        restart(server, None).await?;
    }
    expect_healthy(&servers).await?;
    lose_first_disk(&mut servers, "kept").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upgrade_of_the_founder_alone_seats_the_others_and_can_go_back() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = grow_previous(folder.path()).await?;
    restart(&mut servers[0], None).await?;
    expect_healthy(&servers).await?;
    restart(&mut servers[0], Some(previous_programs()?)).await?;
    expect_healthy(&servers).await?;
    lose_first_disk(&mut servers, "kept").await.map(drop)
}
