//! The keys with the most conflicts, in `admin doctor` and in the console's document.

use super::cli::{Cli, LIMIT};
use anyhow::{Result, ensure};
use rangedb_client::{Client, Condition, Error, TransactionOptions};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use serde_json::{Value, json};

const MARKUP: &str = "<b>\x1b[2J\nhot";
const BINARY: &[u8] = b"\xff";

/// Causes one conflict: a transaction reads and writes a key that is overwritten meanwhile.
pub async fn lose_transaction(client: &Client, key: &'static str) -> Result<()> {
    let transaction = client.begin(TransactionOptions::default()).await?;
    transaction.get(key).await?;
    client.put(key, "winner").await?;
    transaction.put(key, "loser");
    let lost = transaction.commit().await;
    ensure!(matches!(lost, Err(Error::Conflict { .. })), "{lost:?}");
    Ok(())
}

async fn fail_condition(client: &Client, key: Vec<u8>) -> Result<()> {
    client.put(key.clone(), "present").await?;
    let failed = client.put_if(key, "new", Condition::Absent).await;
    ensure!(matches!(failed, Err(Error::ConditionFailed { .. })), "{failed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_conflicts_of_all_nodes_are_added_up_and_their_keys_stay_text() -> Result<()> {
    let mut cluster =
        ProcessCluster::start(Topology { placement: 1, ..Topology::default() }).await?;
    cluster.wait_until_replicated().await?;
    let (cli, client) = (Cli::of(&cluster), cluster.client().await?);
    client.put("calm", "1").await?;
    ensure!(cli.json("admin doctor").await?.1["contention"]["keys"] == json!([]));
    ensure!(!cli.run("admin doctor").await?.stdout.contains("conflicts"));

    for _ in 0..2 {
        admin::transfer_leader_of_first_range(&client).await?;
        lose_transaction(&client, MARKUP).await?;
        lose_transaction(&client, MARKUP).await?;
        fail_condition(&client, BINARY.to_vec()).await?;
    }
    for number in 0..12 {
        fail_condition(&client, format!("rare/{number}").into()).await?;
    }
    let (_, doctor) = cli.json("admin doctor").await?;
    let keys = &doctor["contention"]["keys"];
    ensure!(keys[0] == json!({ "key": MARKUP, "conflicts": 4 }), "{doctor:#}");
    ensure!(keys[1] == json!({ "key_base64": "/w==", "conflicts": 2 }), "{doctor:#}");
    ensure!(keys.as_array().map(Vec::len) == Some(10), "{doctor:#}");
    let text = cli.run("admin doctor").await?.stdout;
    ensure!(text.contains("4  <b>\\x1b[2J\\nhot\n       2  \\xff\n"), "{text}");
    let (_, console) = http::get(&cluster.gateways[0].http, "/console/api/conflicts").await?;
    ensure!(serde_json::from_str::<Value>(&console)?["keys"][1] == keys[1], "{console}");

    // Two nodes have counted conflicts, so some remain.
    cluster.nodes[0].child()?.signal("-STOP")?;
    wait::until("doctor names the frozen node beside the keys", LIMIT, async || {
        let text = cli.run("admin doctor --timeout 1s").await?.stdout;
        ensure!(text.matches(", without node ").count() == 1 && text.contains("<b>"), "{text}");
        Ok(())
    })
    .await?;
    cluster.nodes[0].kill()?;
    cluster.finish(UNDER_FAULTS).await
}
