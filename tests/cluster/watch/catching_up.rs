//! How a node finds the changes of a watch that is far behind. Its unit tests count the work.

use super::commands::{LIMIT, administer, next_change, start_smallest};
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::WatchQuery;
use rangedb_tests::{http, wait};
use std::collections::BTreeSet;

const KEYS: usize = 5_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_catches_up_from_the_index_of_a_long_history_and_then_from_its_list() -> Result<()>
{
    let (cluster, client) = start_smallest().await?;
    administer(&cluster, "keyspaces set events/ --history 1d").await?;
    let before = client.put("events/first", "0").await?;
    let entry =
        |number: usize| (Bytes::from(format!("events/{number:05}")), Bytes::from("1"), None);
    client.put_many((0..KEYS).map(entry)).await?;
    let pages = async |by: &str| {
        let name = format!("rangedb_node_histories_total{{by=\"{by}\"}}");
        http::metric(&cluster.nodes[0].http, &name).await
    };
    wait::until("the index is built and used", LIMIT, async || {
        let (searched, listed) = (pages("index").await?, pages("list").await?);
        let mut changes = client.watch(WatchQuery::prefix("events/").after(before)).await?;
        let mut keys = BTreeSet::new();
        for _ in 0..KEYS {
            let change = next_change(&mut changes).await?;
            assert!(keys.insert(change.key), "every change arrives once");
        }
        ensure!(pages("index").await? > searched && pages("list").await? > listed);
        Ok(())
    })
    .await?;
    cluster.finish(&[]).await
}
