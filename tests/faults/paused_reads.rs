//! Streamed reads whose consumers pause until the gateway cuts them.

use crate::recover::LIMIT;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_client::{Client, Consistency, Error, Query, RangeQuery};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, child, http, wait};
use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

/// The result exceeds the buffers of a connection and of the command line.
const KEYS: usize = 160;
const VALUE_BYTES: usize = 256 << 10;
const SQL: &str = r#"SELECT _key, _value FROM "row/""#;
const CUT: &str = "rangedb_grpc_calls_stalled_total";

type Keys = BoxStream<'static, Result<String, Error>>;

/// Each read has a connection of its own.
async fn range(cluster: &ProcessCluster, query: RangeQuery) -> Result<Keys> {
    let entries = cluster.client().await?.with_timeout(LIMIT).range(query).await?;
    Ok(entries.map_ok(|it| String::from_utf8_lossy(&it.key).into_owned()).boxed())
}

/// Keeps the gateway short of memory, so that it cuts a stream after one second instead of twenty.
async fn wait_for_cuts(cluster: &ProcessCluster, keys: &[String], cuts: usize) -> Result<()> {
    let client: &Client = &cluster.client().await?;
    wait::until("the gateway has cut the streams", LIMIT, async || {
        let keys = &keys[..KEYS / 2];
        let _results_or_refusals = join_all((0..12).map(|_| client.batch_get(keys.to_vec()))).await;
        let cut = http::metric(&cluster.gateways[0].http, CUT).await?;
        ensure!(cut >= cuts as f64, "{cut} of {cuts} are cut");
        Ok(())
    })
    .await
}

/// Regression: they ended with "h2 protocol error".
#[tokio::test(flavor = "multi_thread")]
async fn reads_that_the_gateway_has_cut_continue_at_their_version() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let keys: Vec<_> = (0..KEYS).map(|number| format!("row/{number:03}")).collect();
    for key in &keys {
        client.put(key.clone(), "x".repeat(VALUE_BYTES)).await?;
    }

    let mut commands = Vec::new();
    for words in
        [&["range", "--prefix", "row/"][..], &["export", "-"], &["query", SQL, "--output", "json"]]
    {
        let words = words.iter().map(|it| (*it).to_owned());
        let words: Vec<_> =
            words.chain(["--endpoints".to_owned(), cluster.endpoints().remove(0)]).collect();
        let mut command = child::command("rangedb-cli", &words)?.stdout(Stdio::piped()).spawn()?;
        // A command has its version once it prints.
        let mut first = vec![0];
        command.stdout.as_mut().context("it is piped")?.read_exact(&mut first)?;
        commands.push((words, command, first));
    }
    let all = RangeQuery::prefix("row/");
    let stale = Consistency::Stale(Duration::from_millis(1));
    let rows = cluster
        .client()
        .await?
        .with_timeout(LIMIT)
        .query(Query::new(SQL).consistency(stale))
        .await?;
    let reads = [
        (range(&cluster, all.clone().consistency(stale)).await?, keys.clone()),
        (
            range(&cluster, all.reverse().limit(KEYS as u32 - 3)).await?,
            keys[3..].iter().rev().cloned().collect(),
        ),
        (rows.map(|row| row?.get::<String>("_key")).boxed(), keys.clone()),
    ];
    wait_for_cuts(&cluster, &keys, commands.len() + reads.len()).await?;
    client.batch([0, 5, KEYS - 5].map(|at| (Bytes::from(keys[at].clone()), None))).await?;

    for (read, expected) in reads {
        let found: Vec<_> = read.try_collect().await?;
        ensure!(found == expected, "{found:?}");
    }
    for (words, command, mut printed) in commands {
        let output = command.wait_with_output()?;
        printed.extend(output.stdout);
        let printed = String::from_utf8(printed)?;
        let found: Vec<_> =
            printed.match_indices("row/").map(|(at, _)| &printed[at..at + 7]).collect();
        ensure!(
            output.status.success() && found == keys,
            "{words:?}: {}, {found:?}",
            output.status
        );
    }
    cluster.finish(UNDER_FAULTS).await
}
