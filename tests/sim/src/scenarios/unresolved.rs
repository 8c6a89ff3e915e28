//! Reads behind an acknowledged batch whose coordinator does not resolve its intents.

use super::setup::{self, until};
use crate::counters;
use crate::faults::points;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_client::proto::{CreateIndexRequest, ListIndexesRequest};
use rangedb_client::{Client, Query, RangeQuery, Version, WatchQuery};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const PREFIX: &str = "rows/";
const KEYS: u32 = 3_000;
/// Queries scan the first range, which has many intents, and use the index in the second.
const SECOND_RANGE: u32 = 2_800;
/// Resolving the intents one by one would take a proposal for each key.
const PROPOSALS_MAX: u64 = 100;
const PROPOSALS: &str = "rangedb_node_proposals_total";

/// The field `n` of each row.
type Rows = BTreeMap<Bytes, u32>;

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = cluster.client();
    setup::split(&client, key(SECOND_RANGE)).await?;
    let old: Rows = (0..KEYS).step_by(2).map(|number| (key(number), number % 100)).collect();
    client.batch(old.iter().map(|(key, n)| (key.clone(), Some(value(*n))))).await?;
    create_index(&client).await?;
    sleep(Duration::from_secs(5)).await;

    let mut held = points::stall_next("before intents are resolved", Duration::from_secs(3600));
    let kept = (0..KEYS).filter(|number| number % 7 != 3);
    let new: Rows = kept.map(|number| (key(number), number % 101)).collect();
    let write = |number| (key(number), new.get(&key(number)).copied().map(value));
    let version = client.batch((0..KEYS).map(write)).await?;
    let proposals = counters::metric(PROPOSALS);
    let states = [(Version::ZERO, &new), (version, &new), (version.prev(), &old)];
    for (at, rows) in states {
        check_reads(&client, at, rows).await.with_context(|| format!("at {at}"))?;
    }
    let values = client.batch_get((0..KEYS).map(key)).await?;
    let values = values.into_iter().map(|found| found.map(|it| it.value));
    ensure!(values.eq((0..KEYS).map(|number| write(number).1)), "a batch get differs");
    for (at, rows) in states {
        check_walk(&client, at, rows).await.with_context(|| format!("at {at}"))?;
    }
    // A write resolves only its own keys, and leaves the others for the watch.
    client.batch((1..SECOND_RANGE).step_by(200).map(write)).await?;
    let for_reads = counters::metric(PROPOSALS) - proposals;

    let changes = client.watch(WatchQuery::prefix(PREFIX).after(version.prev())).await?;
    let changes: Vec<_> = changes.take(KEYS as usize).try_collect().await?;
    let is_expected = |number: u32| changes[number as usize].affects(&key(number));
    ensure!((0..KEYS).all(is_expected), "a watch differs");
    let for_watch = counters::metric(PROPOSALS) - proposals - for_reads;
    println!("proposals behind {KEYS} intents: {for_reads} for reads, {for_watch} for a watch");
    ensure!(held.try_recv().is_ok() && for_watch > 0, "the intents were resolved before the watch");
    ensure!(for_reads + for_watch <= PROPOSALS_MAX, "too many proposals");
    Ok(())
}

fn key(number: u32) -> Bytes {
    format!("{PREFIX}{number:04}").into()
}

fn value(n: u32) -> Bytes {
    format!(r#"{{"n":{n}}}"#).into()
}

async fn create_index(client: &Client) -> Result<()> {
    let index =
        CreateIndexRequest { name: "n".into(), prefix: PREFIX.into(), fields: vec!["n".into()] };
    client.admin().create_index(index).await?;
    until("the index is ready", async || {
        let listed = client.admin().list_indexes(ListIndexesRequest {}).await?.into_inner();
        ensure!(listed.indexes.iter().any(|index| index.ready), "{listed:?}");
        Ok(())
    })
    .await
}

async fn check_reads(client: &Client, at: Version, rows: &Rows) -> Result<()> {
    let all = || RangeQuery::prefix(PREFIX).at(at);
    let count = client.count(all()).await?;
    ensure!(count == rows.len() as u64, "counted {count} of {} keys", rows.len());
    let mut expected: Vec<_> = rows.iter().map(|(key, n)| (key.clone(), value(*n))).collect();
    for scan in [all(), all().reverse()] {
        let entries = client.range(scan).await?.map_ok(|entry| (entry.key, entry.value));
        ensure!(entries.try_collect::<Vec<_>>().await? == expected, "a scan differs");
        expected.reverse();
    }
    let lookup = || Query::new(format!("SELECT count(*) FROM '{PREFIX}' WHERE n = 8")).at(at);
    let matching = rows.values().filter(|n| **n == 8).count();
    check_query(client, lookup(), matching.to_string(), true).await?;
    check_query(client, lookup().no_index(), matching.to_string(), false).await
}

async fn check_walk(client: &Client, at: Version, rows: &Rows) -> Result<()> {
    let query = Query::new(format!("SELECT max(n) FROM '{PREFIX}'")).at(at);
    let greatest = rows.values().max().context("there are no rows")?;
    check_query(client, query, greatest.to_string(), true).await
}

async fn check_query(client: &Client, query: Query, cell: String, uses_index: bool) -> Result<()> {
    let mut stream = client.query(query).await?;
    let rows: Vec<_> = (&mut stream).map_ok(|row| row.cells().join(" ")).try_collect().await?;
    ensure!(rows == [cell.as_str()], "a query returns {rows:?} instead of {cell}");
    let indexes = &stream.statistics().context("the query has not ended")?.indexes;
    ensure!(
        indexes.is_empty() != uses_index,
        "the query for {cell} has used the indexes {indexes:?}"
    );
    Ok(())
}
