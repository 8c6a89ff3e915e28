//! A counting read returns the number of entries that a read at the same version returns.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::{PutRequest, RangeRequest, RequestContext};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_tests::{InProcessCluster, rounds, seed};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const KEYS: u32 = 400;
/// Counts in continuous integration.
const COUNTS: usize = 60;
/// With values of 1 KiB, more than a storage node counts in one page.
const MANY: u32 = 18_000;
const BATCH: u32 = 2_000;
/// With a test build on a busy machine, such a batch takes longer than the default timeout.
const BATCH_LIMIT: Duration = Duration::from_secs(60);

fn key(number: u32) -> String {
    format!("k{number:06}")
}

fn entry(number: u32) -> (Bytes, Option<Bytes>) {
    (key(number).into(), Some(Bytes::from_static(b"v")))
}

/// Counts a span, at a version or at the latest one. Returns the count and its version.
async fn count(
    client: &Client,
    start: &str,
    end: &str,
    at: Option<Version>,
) -> Result<(u64, Version)> {
    let context = at.map(|at| RequestContext { at_version: at.0, ..RequestContext::default() });
    let (start, end) = (start.to_owned().into(), end.to_owned().into());
    let request = RangeRequest { start, end, context, count_only: true, ..Default::default() };
    let mut answers = client.key_value().range(request).await?.into_inner();
    let answer = answers.message().await?.context("a count is one response")?;
    ensure!(answer.entries.is_empty(), "entries are only counted: {answer:?}");
    ensure!(answers.message().await?.is_none(), "a count is one response");
    Ok((answer.count, Version(answer.version)))
}

/// Puts with and without a time to live, deletions, and deletions of spans.
async fn write(client: Client, mut random: StdRng, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let number = random.random_range(0..KEYS);
        match random.random_range(0..20) {
            0 => {
                client.delete_range(key(number), key(number + KEYS / 10)).await?;
            }
            1..5 => {
                client.delete(key(number)).await?;
            }
            5..10 => {
                let (key, ttl_ms) = (key(number).into(), random.random_range(1..500));
                let put = PutRequest { key, ttl_ms, ..PutRequest::default() };
                client.key_value().put(put).await?;
            }
            _ => {
                client.put(key(number), "v").await?;
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_equals_the_entries_at_its_version() -> Result<()> {
    let splits = [100, 200, 300].map(key);
    let splits: Vec<&str> = splits.iter().map(String::as_str).collect();
    let (cluster, client) = InProcessCluster::start_split_at(2, &splits).await?;
    client.batch((0..KEYS).map(entry)).await?;
    let (seed, stop) = (seed(), Arc::new(AtomicBool::new(false)));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let random = StdRng::seed_from_u64(seed ^ (writer + 1));
            tokio::spawn(write(client.clone(), random, Arc::clone(&stop)))
        })
        .collect();
    let mut random = StdRng::seed_from_u64(seed);
    let mut different = std::collections::BTreeSet::new();
    for _ in 0..rounds(COUNTS) {
        let start = random.random_range(0..KEYS);
        let (start, end) = (key(start), key(random.random_range(start + 1..=KEYS)));
        let (counted, version) = count(&client, &start, &end, None).await?;
        let query = RangeQuery::between(start.clone(), end.clone()).keys_only().at(version);
        let entries: Vec<_> = client.range(query).await?.try_collect().await?;
        ensure!(
            counted == entries.len() as u64,
            "{start} to {end} at {version}: {counted} were counted, {} read",
            entries.len()
        );
        let again = count(&client, &start, &end, Some(version)).await?;
        ensure!(again == (counted, version), "{again:?}, before: {counted} at {version}");
        different.insert(counted);
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await??;
    }
    ensure!(different.len() > 5, "too few different counts: {different:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_range_is_counted_in_pages() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &[]).await?;
    for first in (0..MANY).step_by(BATCH as usize) {
        let keys = first..(first + BATCH).min(MANY);
        let large = |number| (Bytes::from(key(number)), Some(Bytes::from_static(&[7; 1024])));
        client.with_timeout(BATCH_LIMIT).batch(keys.map(large)).await?;
    }
    let (counted, version) = count(&client, "k", "l", None).await?;
    ensure!(counted == u64::from(MANY), "{counted} at {version}");
    client.delete_range(key(10), key(20)).await?;
    ensure!(count(&client, "k", "l", None).await?.0 == u64::from(MANY) - 10, "ten were deleted");
    ensure!(count(&client, "k", "l", Some(version)).await?.0 == u64::from(MANY), "not before");
    cluster.finish(&[]).await
}
