//! What the command line can do within the history of a key space. The scenario `history` of the simulation has the
//! consumer that is away for 23 hours.

use super::commands::{LIMIT, administer, check_no_rewind, is_too_old, start_smallest};
use anyhow::{Result, ensure};
use rangedb_client::proto::ListKeyspacesRequest;
use rangedb_tests::{admin, child, wait};

#[tokio::test(flavor = "multi_thread")]
async fn exports_and_rewinds_reach_beyond_the_retention_only_within_a_history() -> Result<()> {
    let (cluster, client) = start_smallest().await?;
    for name in ["gc_retention", "transaction_lifetime_max"] {
        admin::set_config(&client, name, "10s").await?;
    }
    administer(&cluster, "keyspaces set events/ --history 1d").await?;
    client.put("other/1", "old").await?;
    let before = client.put("events/1", "old").await?;
    for key in ["events/1", "other/1"] {
        client.put(key, "new").await?;
    }
    wait::until("the other key is collected, and the history has a size", LIMIT, async || {
        ensure!(is_too_old(&client.get_at("other/1", before).await));
        let listed = client.admin().list_keyspaces(ListKeyspacesRequest {}).await?.into_inner();
        ensure!(listed.keyspaces[0].disk_bytes > 0, "{listed:?}");
        Ok(())
    })
    .await?;
    administer(&cluster, "reclaim --yes other/").await?;

    let endpoints = cluster.endpoints().join(",");
    let line =
        format!("--endpoints {endpoints} export - --prefix events/ --format tsv --at {before}");
    let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let exported = child::run("rangedb-cli", &arguments, LIMIT).await?;
    ensure!(exported.stdout == "events/1\told\n", "{exported:?}");

    check_no_rewind(&cluster, &format!("--all --to {before}")).await?;
    administer(&cluster, &format!("rewind --yes events/ --to {before}")).await?;
    let rewound = wait::until("it is open", LIMIT, async || Ok(client.get("events/1").await?));
    ensure!(rewound.await?.is_some_and(|it| it.value == "old"));
    cluster.finish(&[]).await
}
