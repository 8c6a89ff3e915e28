//! Two servers join a single one amid faults. Without an administrator, the cluster comes to survive the loss of any.

use super::disturb;
use super::servers::ServerSet;
use crate::cluster::admin;
use crate::scenarios::setup::until;
use anyhow::{Result, ensure};
use rangedb_sim_world::random;
use std::time::Duration;
use tokio::time::sleep;

pub async fn grow_and_lose_one(set: &ServerSet) -> Result<()> {
    let (client, count) = (set.client(), set.servers.len());
    set.servers[0].start();
    until("the first write", async || Ok(client.put("key", "kept").await?)).await?;
    for _ in 0..2 {
        disturb(set, &[]).await;
    }
    until("the growth", async || {
        let members = admin::members(&client).await?;
        let voters = members.iter().filter(|it| it.role == "leader" || it.role == "follower");
        ensure!(voters.count() == count, "{members:?}");
        admin::check_voters(&client, count).await?;
        set.check_ready()
    })
    .await?;
    // The members are listed before their joint configuration has ended.
    sleep(Duration::from_secs(2)).await;
    let lost = random::pick(&set.servers);
    set.lose_folder(lost);
    if random::one_in(2) {
        for survivor in set.servers.iter().filter(|it| it.name != lost.name) {
            survivor.power_off();
            survivor.start();
        }
    }
    until("a write after the loss", async || Ok(client.put("other", "new").await?)).await?;
    let found = until("a read after the loss", async || Ok(client.get("key").await?)).await?;
    ensure!(found.is_some(), "the key is lost");
    Ok(())
}
