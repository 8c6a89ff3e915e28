//! The commands for indexes, and the work that indexes save. `RANGEDB_TEST_ROUNDS` is the number of rows.

use super::{Answer, LIMIT, indexes, one_node, query, run};
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::Client;
use rangedb_tests::{ProcessCluster, admin, rounds, wait};
use serde_json::json;

const ORDERS_PER_CUSTOMER: usize = 20;
const ROWS_PER_CALL: usize = 5_000;

/// Customer `c` has the orders `c`, `c + customers` and so on. A tenth of all orders is open.
async fn write_orders(client: &Client, rows: usize) -> Result<()> {
    let customers = rows / ORDERS_PER_CUSTOMER;
    let order = |number: usize| {
        let (id, status) =
            (number % customers, if number.is_multiple_of(10) { "open" } else { "paid" });
        let value = format!(r#"{{"customer":{{"id":{id}}},"status":"{status}","total":2}}"#);
        (Bytes::from(format!("orders/{number:08}")), Bytes::from(value), None)
    };
    for first in (0..rows).step_by(ROWS_PER_CALL) {
        client.put_many((first..rows.min(first + ROWS_PER_CALL)).map(order)).await?;
    }
    Ok(())
}

async fn select(client: &Client, what: &str, filter: &str) -> Result<Answer> {
    Ok(query(client, &format!("{what} FROM \"orders/\" WHERE {filter}"), 0, false).await?)
}

/// Checks that all ranges have one plan, which contains these words. A large load splits further ranges off. Those without
/// a matching row may use any index that has no candidates there.
async fn check_plan(client: &Client, filter: &str, words: &str) -> Result<()> {
    let mut plans = select(client, "EXPLAIN SELECT _key", filter).await?.rows;
    plans.retain(|plan| plan.contains(words) || !plan.ends_with(" 0"));
    ensure!(plans.len() == 1 && plans[0].contains(words), "{filter}: {plans:?}");
    Ok(())
}

async fn check_refusals(cluster: &ProcessCluster) -> Result<()> {
    for (command, words) in [
        ("create u --prefix users/ --field email --unique", "only if that key is absent"),
        ("create u --prefix users/ --field a..b", "`a..b` cannot be indexed"),
        ("create u --prefix users/ --field _key", "`_key` cannot be indexed"),
        ("create u/v --prefix users/ --field a", "the name of an index"),
        ("create customer --prefix orders/ --field total", "drop it first"),
        ("create other --prefix orders/ --field \"customer\".id", "`customer` has the same"),
        ("drop unknown", "there is no index `unknown`"),
    ] {
        let (code, _, errors) = run(cluster, command).await?;
        ensure!(code != 0 && errors.contains(words), "{command}: {code}, {errors}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_equality_examines_only_its_rows_and_the_planner_picks_the_selective_index() -> Result<()>
{
    let mut cluster = ProcessCluster::start(one_node()).await?;
    let (client, rows) = (cluster.client().await?.with_timeout(LIMIT), rounds(4_000));
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, format!("orders/{:08}", rows / 2).as_bytes()).await?;
    // One index gets its entries with the writes, the other one by a backfill.
    indexes(&cluster, "create status --prefix orders/ --field status --wait").await?;
    write_orders(&client, rows).await?;
    let built =
        indexes(&cluster, "create customer --prefix orders/ --field customer.id --wait").await?;
    ensure!(built["state"] == "ready" && built["ready_replicas"] == built["replicas"], "{built}");
    ensure!(built["entries"].as_u64() >= Some(rows as u64), "{built}");
    check_refusals(&cluster).await?;

    let found = select(&client, "SELECT _key", "customer.id = 10").await?;
    let examined = usize::try_from(found.statistics.rows_examined)?;
    ensure!(found.rows.len() == ORDERS_PER_CUSTOMER && examined == found.rows.len(), "{found:?}");
    check_plan(&client, "status = 'open' AND customer.id = 10", r#""index" "customer""#).await?;
    check_plan(&client, "status = 'lost' AND customer.id >= 10", r#""index" "status""#).await?;
    check_plan(&client, "customer.id >= 0", "matches too many rows").await?;
    check_plan(&client, "total = 2", "no index fits").await?;
    let sum = select(&client, "SELECT sum(total)", "customer.id >= 0").await?;
    ensure!(sum.rows == [(2 * rows).to_string()], "{sum:?}");
    ensure!(sum.statistics.rows_examined >= rows as u64, "{sum:?}");
    ensure!(sum.statistics.bytes_received < 16 << 10, "{sum:?}");

    // A node has its builds from its first query on, and does not wait for placement's definitions.
    cluster.nodes[0].stop().await?;
    cluster.nodes[0].start()?;
    cluster.wait_until_ready().await?;
    check_plan(&client, "customer.id = 10", r#""index" "customer""#).await?;
    indexes(&cluster, "drop customer --yes").await?;
    let listed = indexes(&cluster, "list").await?;
    ensure!(listed[0]["fields"] == json!(["status"]) && listed[1].is_null(), "{listed}");
    wait::until("the ranges scan", LIMIT, async || {
        check_plan(&client, "customer.id = 10", "no index fits").await
    })
    .await?;
    cluster.finish(rangedb_tests::logs::PEER_LOST).await
}
