//! Writers of every kind of change and watches that break off and go on, while processes are killed and paused, links
//! cut, and ranges changed. Every change is delivered exactly once.

use crate::gateway::Gateway;
use crate::recorder::Recorder;
use crate::streams::watch;
use crate::writers::{KEYS, Progress, Writer, key};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rangedb_client::Client;
use rangedb_tests::admin::{check_contiguous_ranges, split_at};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::watch_history::{History, Operation, Outcome, Write, check};
use rangedb_tests::{ProcessCluster, Topology, admin, chaos, seconds, seed, wait};
use rangedb_types::Span;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

const RANGES: usize = 20;
const WRITERS: usize = 16;
/// The run time in continuous integration, and that of a long run.
const SECONDS: u64 = 15;
const LONG: Duration = Duration::from_secs(300);
/// The least number of acknowledged changes. The writers go on until there are enough.
const CHANGES: usize = 2_000;
const CHANGES_LONG: usize = 200_000;
const CHANGES_LIMIT: Duration = Duration::from_secs(1_200);
/// After this time without faults, every key whose time to live was over at its beginning is removed.
const EXPIRY_LIMIT: Duration = Duration::from_secs(15);
/// Limit from the last write until every watch has it. One that makes no progress fails earlier.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(180);
const CALL_LIMIT: Duration = Duration::from_secs(30);

/// The prefixes and keys that are watched, whether with previous values, and whether the watch breaks off. All begin
/// after the same version, but for the last one, which begins with the present.
const WATCHED: [(&str, bool, bool); 9] = [
    ("", true, false),
    ("", false, true),
    ("k/0", true, true),
    ("k/12", true, true),
    ("k/2", false, false),
    ("k/005", true, true),
    ("k/215", false, true),
    ("k/399", true, false),
    ("k/3", true, true),
];

#[tokio::test(flavor = "multi_thread")]
async fn watches_deliver_every_change_once_under_all_faults() -> Result<()> {
    // Three nodes have a replica of every range. With a fourth one replicas can move.
    let topology = Topology { nodes: 4, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    // Watches go back to any version of the run.
    admin::set_config(&client, "gc_retention", "2h").await?;
    for number in (0..KEYS).step_by(KEYS / RANGES) {
        split_at(&client, key(number).as_bytes()).await?;
    }
    let (seed, length) = (seed(), seconds(SECONDS));
    let first_version = client.put("before", "the watches").await?.0;
    let (end, ended) = tokio::sync::watch::channel(0);
    let mut watches = Vec::new();
    for recorder in recorders(&cluster, seed, first_version)? {
        watches.push(tokio::spawn(recorder.run(ended.clone())));
    }
    let progress = Arc::new(Progress::default());
    let mut writers = Vec::new();
    for number in 0..WRITERS {
        let random = StdRng::seed_from_u64(seed ^ number as u64);
        let writer = Writer { number, gateways: Gateway::all(&cluster)?, random, values: 0 };
        writers.push(tokio::spawn(writer.run(Arc::clone(&progress))));
    }

    let keys: Vec<String> = (0..KEYS).map(key).collect();
    chaos::inject(&mut cluster, seed, length, &keys).await?;
    let expired_by = client.put("after", "the faults").await?;
    wait::let_run(EXPIRY_LIMIT).await;
    let wanted = if length >= LONG { CHANGES_LONG } else { CHANGES };
    wait::until("there are enough changes", CHANGES_LIMIT, async || {
        let changes = progress.changes.load(Ordering::Relaxed);
        ensure!(changes >= wanted, "{changes} of {wanted}");
        Ok(())
    })
    .await?;
    progress.stop.store(true, Ordering::Relaxed);
    let mut writes = vec![Write {
        operations: vec![put("after", "the faults")],
        outcome: Outcome::Committed(expired_by.0),
    }];
    for writer in writers {
        writes.extend(writer.await??);
    }
    writes.push(write_to_every_watch(&client, &end).await?);
    let watches = timeout(ARRIVAL_LIMIT, try_join_all(watches)).await;
    let watches = watches.context("a watch does not get the last change")??;
    let watches = watches.into_iter().collect::<Result<Vec<_>>>()?;
    check_history(&History { writes, watches, expired_by: expired_by.0, gaps: Vec::new() })?;
    check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

fn recorders(cluster: &ProcessCluster, seed: u64, first_version: u64) -> Result<Vec<Recorder>> {
    let mut recorders = Vec::new();
    for (number, (prefix, previous_values, breaks_off)) in (1_000..).zip(WATCHED) {
        let is_key = prefix.len() == key(0).len();
        let span = if is_key { Span::of_key } else { Span::of_prefix };
        recorders.push(Recorder {
            record: watch(span(prefix.as_bytes()), previous_values),
            gateways: Gateway::all(cluster)?,
            random: StdRng::seed_from_u64(seed ^ number),
            breaks_off,
            first_version,
        });
    }
    if let Some(last) = recorders.last_mut() {
        last.first_version = 0;
    }
    Ok(recorders)
}

fn put(key: &str, value: &str) -> Operation {
    let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
    Operation::Put { key, value, ttl_ms: 0 }
}

/// Writes a key of every watch in one transaction, and tells the watches to end with it.
async fn write_to_every_watch(
    client: &Client,
    end: &tokio::sync::watch::Sender<u64>,
) -> Result<Write> {
    let prefixes = WATCHED.iter().map(|(prefix, ..)| *prefix).filter(|prefix| !prefix.is_empty());
    let operations: Vec<_> = prefixes.map(|key| put(key, &format!("last of {key}"))).collect();
    let writes = operations.iter().filter_map(|operation| match operation {
        Operation::Put { key, value, .. } => Some((key.clone(), Some(value.clone()))),
        Operation::Delete { .. } | Operation::DeleteRange(_) => None,
    });
    let version = client.batch(writes).await?.0;
    end.send_replace(version);
    Ok(Write { operations, outcome: Outcome::Committed(version) })
}

fn check_history(history: &History) -> Result<()> {
    let count = |wanted: fn(&Outcome) -> bool| {
        history.writes.iter().filter(|write| wanted(&write.outcome)).count()
    };
    let refused = count(|outcome| *outcome == Outcome::Refused);
    let unknown = count(|outcome| *outcome == Outcome::Unknown);
    let summary = check(history)?;
    println!("{} writes, {refused} refused, {unknown} unknown: {summary:?}", history.writes.len());
    ensure!(summary.expired > 0, "no key has expired");
    ensure!(summary.streams > 2 * history.watches.len(), "the watches did not break off");
    Ok(())
}
