//! The preferred region of leaders, through the command line.

use super::cli;
use anyhow::{Result, ensure};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, start_all};
use rangedb_tests::{child, wait};

#[tokio::test(flavor = "multi_thread")]
async fn the_preferred_region_is_set_followed_explained_and_cleared() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "--locality region=")?;
    for (server, region) in servers.iter_mut().zip(["west", "east", "north"]) {
        server.flags.push_str(region);
    }
    start_all(&mut servers).await?;
    let endpoint = servers[0].client.as_str();
    let admin = async |line: &str| cli(&format!("--endpoints {endpoint} admin {line}")).await;
    let set = async |region: &str| {
        let words = ["--endpoints", endpoint, "admin", "config", "set", "leader_region", region];
        child::run("rangedb-cli", &words.map(str::to_owned), READY_LIMIT).await
    };

    let refused = set("south").await?;
    ensure!(refused.code != Some(0) && refused.stderr.contains("east, north, west"), "{refused:?}");
    admin("config set leader_region east").await?;
    ensure!(admin("config get leader_region").await?.trim() == "east");
    wait::until("the region leads", 2 * READY_LIMIT, async || {
        let status = admin("cluster status").await?;
        let expected = "east has 1 of 1 leaders of ranges\nplacement's leader is in east";
        ensure!(status.contains(expected), "{status}");
        Ok(())
    })
    .await?;
    let doctor = admin("doctor").await?;
    ensure!(doctor.contains("preferred region east") && doctor.contains("is healthy"), "{doctor}");

    ensure!(set("").await?.code == Some(0));
    ensure!(!admin("cluster status").await?.contains("LEADER REGION"));
    Ok(())
}
