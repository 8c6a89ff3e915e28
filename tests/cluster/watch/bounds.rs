//! What a watch reads after a change of bounds.

use super::commands::{LIMIT, next_change, start_smallest};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use rangedb_client::{Client, WatchQuery};
use rangedb_proto::v1::MergeRangeRequest;
use rangedb_tests::{admin, http, wait};

const SCANS: &str = "rangedb_node_histories_total{by=\"scan\"}";

fn key(number: usize) -> String {
    format!("wide/{number:05}")
}

async fn merge_all(client: &Client) -> Result<()> {
    wait::until("one range is left", LIMIT, async || {
        let [first, _, ..] = &admin::ranges(client).await?[..] else { return Ok(()) };
        let request = MergeRangeRequest { range_id: first.range_id, ..Default::default() };
        client.admin().merge_range(request).await?;
        bail!("a merge has begun")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_scans_its_span_neither_after_a_split_nor_after_a_merge() -> Result<()> {
    for keys in [1_000, 10_000] {
        let (cluster, client) = start_smallest().await?;
        admin::set_config(&client, "range_merge_size", "0B").await?;
        let entries = (0..keys).map(|number| (Bytes::from(key(number)), Bytes::from("0"), None));
        client.put_many(entries).await?;
        let mut changes = client.watch(WatchQuery::prefix("wide/")).await?;
        let mut change_both_ends = async || -> Result<()> {
            for number in [0, keys - 1] {
                let written = client.put(key(number), "1").await?;
                let change = next_change(&mut changes).await?;
                ensure!(change.version == written, "every change arrives once");
            }
            Ok(())
        };
        change_both_ends().await?;
        let before = http::metric(&cluster.nodes[0].http, SCANS).await?;
        admin::split_at(&client, key(keys / 2).as_bytes()).await?;
        change_both_ends().await?;
        merge_all(&client).await?;
        change_both_ends().await?;
        let scans = http::metric(&cluster.nodes[0].http, SCANS).await? - before;
        ensure!(scans == 0.0, "{scans} scans of {keys} keys");
        drop(changes);
        cluster.finish(&[]).await?;
    }
    Ok(())
}
