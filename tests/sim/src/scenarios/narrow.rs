//! Large values on narrow links change no leader, and hold up no small call to another range.

use super::conclude;
use super::trio::{COUNT, Layout, Trio};
use crate::counters;
use crate::distances::Distances;
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::{Client, WatchQuery};
use rangedb_sim_world::now;
use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// At 10 Mbit/s, this takes longer than a promise of support, and than the usual attempt of a gateway.
const VALUE_BYTES: usize = 3 << 20;
const LARGE_CALL_LIMIT: Duration = Duration::from_secs(60);
const SMALL_CALL_LIMIT: Duration = Duration::from_millis(900);
const SMALL_CALL_PAUSE: Duration = Duration::from_millis(200);
const RAFT_BYTES: &str = "rangedb_raft_sent_bytes_total";

pub async fn run(distances: &Distances) -> Result<()> {
    let trio = Trio::start(Layout::WholeServers).await?;
    distances.or(Distances { rtt_ms: vec![40], mbit: NonZeroU64::new(10) }).apply();
    let (is_done, bytes_before) = (Cell::new(false), counters::metric(RAFT_BYTES));
    let large = async {
        // Beside the leader, and far from it.
        let near = move_large_value(&trio.clients[0], 1).await?;
        let far = move_large_value(&trio.clients[1], 2).await?;
        is_done.set(true);
        anyhow::Ok([near, far])
    };
    let small = try_join_all(trio.clients.iter().map(|it| make_small_calls(&trio, it, &is_done)));
    let (large, small) = trio.observe(futures::future::try_join(large, small)).await?;
    let slowest = small.into_iter().max().unwrap_or_default();
    let copies = (counters::metric(RAFT_BYTES) - bytes_before) as usize / VALUE_BYTES;
    let failures = [
        (!trio.elections().is_empty(), "leaders change"),
        (slowest > SMALL_CALL_LIMIT, "small calls wait for large ones"),
        (copies > large.len() * (COUNT - 1), "a follower is sent a value twice"),
    ];
    let findings: Vec<_> = failures.iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect();
    trio.check_history().await?;
    let leaders = trio.describe_leaders();
    conclude(
        &findings,
        format!("large puts {large:.1?}; slowest small call {slowest:.1?}; {leaders}"),
    )
}

/// Puts, gets and watches a value in the first range. Returns the time of the put.
async fn move_large_value(client: &Client, number: u8) -> Result<Duration> {
    let (client, began) = (client.with_timeout(LARGE_CALL_LIMIT), now());
    let key = Bytes::from(format!("{}/{number}", CheckedKeys::name(0)));
    let value = Bytes::from(Vec::from_iter(number..=250).repeat(VALUE_BYTES / 249));
    let version = client.put(key.clone(), value.clone()).await.context("a large put")?;
    let duration = now().saturating_sub(began);
    let found = client.get(key.clone()).await.context("a large get")?;
    ensure!(found.is_some_and(|it| it.value == value), "a large value differs");
    let changes = client.watch(WatchQuery::prefix(key.clone()).after(version.prev())).await?;
    let change = timeout(LARGE_CALL_LIMIT, Box::pin(changes).try_next()).await??;
    ensure!(change.is_some_and(|it| it.affects(&key)), "a watch misses a large value");
    Ok(duration)
}

/// Gets from all ranges, and puts into those without large values. Returns the time of the slowest call.
async fn make_small_calls(trio: &Trio, client: &Client, is_done: &Cell<bool>) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    for key in (0..COUNT).cycle().take_while(|_| !is_done.get()) {
        let began = now();
        ensure!(key == 0 || trio.keys.put(client, key).await, "a small put fails");
        let written = now();
        ensure!(trio.keys.get(client, key).await, "a small get fails");
        slowest = slowest.max(written.saturating_sub(began)).max(now().saturating_sub(written));
        sleep(SMALL_CALL_PAUSE).await;
    }
    Ok(slowest)
}
