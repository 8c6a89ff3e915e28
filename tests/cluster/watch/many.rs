//! Thousands of watches need little memory, and each gets every change of its keys.

use super::gateway::Gateway;
use super::streams::{OpenStream, open_now, watch};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_client::{Client, Options};
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::watch_history::{History, Operation, Outcome, WatchRecord, Write, check};
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, usage, wait};
use rangedb_types::Span;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The number of watches in continuous integration; a full run has 5,000.
const WATCHES: usize = 500;
const WATCHES_PER_PREFIX: usize = 5;
/// A connection carries at most 1,024 streams.
const WATCHES_PER_CONNECTION: usize = 500;
const CONCURRENT_OPENS: usize = 64;
const RANGES: usize = 8;
const WRITERS: usize = 16;
const PUTS_PER_PREFIX: usize = 20;
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Limit from the last write until every watch has it.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(60);
const OPEN_WATCHES: &str = "rangedb_gateway_watches";

fn prefix(number: usize) -> String {
    format!("many/{number:04}/")
}

#[tokio::test(flavor = "multi_thread")]
async fn many_watches_get_every_change_in_little_memory() -> Result<()> {
    let count = rounds(WATCHES);
    let prefixes = count.div_ceil(WATCHES_PER_PREFIX);
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let options = Options { timeout: CALL_LIMIT, ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for number in (0..prefixes).step_by(prefixes.div_ceil(RANGES)) {
        split_at(&client, prefix(number).as_bytes()).await?;
    }
    let begun = Instant::now();
    let watches = open_watches(&cluster, count, prefixes).await?;
    println!("{count} watches of {prefixes} prefixes after {:?}", begun.elapsed());
    check_open_watches(&cluster, count).await?;

    // Each watch reads while others write, and ends with the last change of its prefix.
    let (last, ended) = tokio::sync::watch::channel(BTreeMap::new());
    let reading = watches.into_iter().enumerate().map(|(number, (record, stream))| {
        tokio::spawn(read(record, stream, prefix(number % prefixes), ended.clone()))
    });
    let reading: Vec<_> = reading.collect();
    let begun = Instant::now();
    let writing = (0..WRITERS).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move { write(&client, (writer..prefixes).step_by(WRITERS)).await })
    });
    let written = try_join_all(writing.collect::<Vec<_>>()).await?;
    let written: Vec<Vec<Write>> = written.into_iter().collect::<Result<_>>()?;
    let writes = written.concat();
    println!("{} puts after {:?}", writes.len(), begun.elapsed());
    last.send_replace(last_versions(&writes));
    let records = timeout(ARRIVAL_LIMIT, try_join_all(reading)).await;
    let records = records.context("a watch does not get its last change")??;
    println!("delivered after {:?}", begun.elapsed());
    let watches = records.into_iter().collect::<Result<Vec<_>>>()?;
    let summary = check(&History { writes, watches, ..History::default() })?;
    println!("{summary:?}");
    ensure!(summary.delivered >= count * PUTS_PER_PREFIX, "too few changes were delivered");
    for gateway in &mut cluster.gateways {
        let peak = usage::peak_resident_bytes(gateway.child()?.id())?;
        println!("{}: {} MiB at most", gateway.name(), peak >> 20);
        ensure!(peak < MEMORY_LIMIT_BYTES, "{} took {} MiB", gateway.name(), peak >> 20);
    }
    // The clients are gone.
    check_open_watches(&cluster, 0).await?;
    cluster.finish(PEER_LOST).await
}

/// Opens the watches, one half at each gateway. Each has its first response.
async fn open_watches(
    cluster: &ProcessCluster,
    count: usize,
    prefixes: usize,
) -> Result<Vec<(WatchRecord, OpenStream)>> {
    let connections = cluster.gateways.len() * count.div_ceil(WATCHES_PER_CONNECTION);
    let endpoints = cluster.endpoints();
    let addresses = endpoints.iter().cycle().take(connections);
    let connections = addresses.map(|address| Gateway::new(address)).collect::<Result<Vec<_>>>()?;
    let opening = (0..count).map(|number| {
        let gateway = connections[number % connections.len()].clone();
        async move {
            let span = Span::of_prefix(prefix(number % prefixes).as_bytes());
            let record = watch(span, number.is_multiple_of(2));
            let stream = open_now(&gateway, &record).await?;
            anyhow::Ok((record, stream))
        }
    });
    stream::iter(opening).buffered(CONCURRENT_OPENS).try_collect().await
}

/// Reads a watch until it has the last change of its prefix, whose version is known at the end.
async fn read(
    mut record: WatchRecord,
    mut stream: OpenStream,
    prefix: String,
    mut last: tokio::sync::watch::Receiver<BTreeMap<String, u64>>,
) -> Result<WatchRecord> {
    let last = loop {
        tokio::select! {
            changed = last.changed() => {
                changed?;
                break *last.borrow().get(&prefix).context("every prefix is written")?;
            }
            received = stream.receive() => received?,
        }
    };
    stream.receive_until(last).await?;
    record.streams.push(stream.record);
    Ok(record)
}

/// Puts values under some of the prefixes, in turns.
async fn write(
    client: &Client,
    prefixes: impl Iterator<Item = usize> + Clone,
) -> Result<Vec<Write>> {
    let mut writes = Vec::new();
    for turn in 0..PUTS_PER_PREFIX {
        for number in prefixes.clone() {
            let key = format!("{}{}", prefix(number), turn % 3);
            let value = format!("{number}-{turn}");
            let version = client.put(key.clone(), value.clone()).await?;
            let operation = Operation::Put { key: key.into(), value: value.into(), ttl_ms: 0 };
            let outcome = Outcome::Committed(version.0);
            writes.push(Write { operations: vec![operation], outcome });
        }
    }
    Ok(writes)
}

/// The last version of every prefix.
fn last_versions(writes: &[Write]) -> BTreeMap<String, u64> {
    let mut last = BTreeMap::new();
    for write in writes {
        if let ([Operation::Put { key, .. }], Outcome::Committed(version)) =
            (&write.operations[..], write.outcome)
        {
            let prefix = String::from_utf8_lossy(&key[..prefix(0).len()]).into_owned();
            let newest: &mut u64 = last.entry(prefix).or_default();
            *newest = version.max(*newest);
        }
    }
    last
}

async fn check_open_watches(cluster: &ProcessCluster, wanted: usize) -> Result<()> {
    wait::until("the gateways count the open watches", ARRIVAL_LIMIT, async || {
        let mut open = 0.0;
        for gateway in &cluster.gateways {
            open += http::metric(&gateway.http, OPEN_WATCHES).await?;
        }
        ensure!(open == wanted as f64, "{open} of {wanted}");
        Ok(())
    })
    .await
}
