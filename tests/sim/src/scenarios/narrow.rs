//! Large values on narrow links change no leader, and hold up no small call to another range.

use super::conclude;
use super::setup::until;
use super::trio::{COUNT, Layout, Trio};
use crate::cluster::{Role, admin};
use crate::distances::Distances;
use crate::workloads::keys::plain::CheckedKeys;
use crate::{counters, leaders};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_client::{Client, WatchQuery};
use rangedb_sim_world::{now, sites};
use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// At 10 Mbit/s, this takes longer than a promise of support, and than the usual attempt of a gateway.
const VALUE_BYTES: usize = 3 << 20;
const LARGE_CALL_LIMIT: Duration = Duration::from_secs(60);
/// A simulated line queues 0.2 s of each busy connection, and a put may cross it several times.
const SMALL_CALL_LIMIT: Duration = Duration::from_millis(1500);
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
    let leaders = trio.describe_leaders();
    release_behind_pieces(&trio).await?;
    trio.check_history().await?;
    conclude(
        &findings,
        format!("large puts {large:.1?}; slowest small call {slowest:.1?}; {leaders}"),
    )
}

/// The first range gets another leader while a value is still on its way to the third server, which must then be able
/// to lead too.
async fn release_behind_pieces(trio: &Trio) -> Result<()> {
    sites::join(1, 3, Duration::from_millis(40), NonZeroU64::new(2));
    let client = trio.clients[0].with_timeout(LARGE_CALL_LIMIT);
    let (key, value) = (format!("{}/last", CheckedKeys::name(0)), Bytes::from(vec![7; 1 << 20]));
    let range_id = admin::ranges(&client).await?[0].range_id;
    client.put(key.clone(), value.clone()).await?;
    for node in [1, 2].map(|index| trio.server(Role::Node, index)) {
        let to_node_id = admin::node_id(&client, &node).await?;
        let transfer = async || {
            if leaders::latest(trio.groups[1]) != Some(node.machine) {
                let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
                client.admin().transfer_leader(request).await?;
                bail!("{node} does not lead");
            }
            anyhow::Ok(())
        };
        until("the leader has moved", transfer).await?;
    }
    let found = trio.clients[2].get(key).await?;
    ensure!(found.is_some_and(|it| it.value == value), "the third server lacks the last value");
    Ok(())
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
