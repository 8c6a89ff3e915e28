//! A client that stops reading its watch holds little memory and delays nobody. It goes on without a loss.

use super::gateway::Gateway;
use super::streams::{OpenStream, check_end, open_now, watch};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::watch_history::{History, Operation, Outcome, Write, check};
use rangedb_tests::{ProcessCluster, Topology, speed, usage};
use rangedb_types::Span;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// More than a gateway keeps for one watch, and more than the connection buffers.
const PUTS: usize = 160;
const VALUE_BYTES: usize = 256 << 10;
/// The other watch gets each change within this time, on a busy machine.
const ARRIVAL_MAX: Duration = Duration::from_secs(5);
/// Limit for reading everything again.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_is_not_read_delays_nobody_and_goes_on_without_a_loss() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    // Each watch has a connection of its own, at the same gateway.
    let address = cluster.gateways[0].grpc.clone();
    let [first, second] = [Gateway::new(&address)?, Gateway::new(&address)?];
    let mut slow = watch(Span::of_prefix(b"slow/"), true);
    let mut fast = watch(Span::all(), false);
    let mut unread = open_now(&first, &slow).await?;
    let mut stream = open_now(&second, &fast).await?;

    let (mut writes, mut slowest) = (vec![put(&client, 0).await?], Duration::ZERO);
    unread.receive_until(version(&writes[0])).await?;
    for number in 1..PUTS {
        let write = put(&client, number).await?;
        let written = Instant::now();
        let arrived =
            timeout(speed::limit(ARRIVAL_MAX), stream.receive_until(version(&write))).await;
        arrived.with_context(|| format!("change {number} did not arrive in time"))??;
        slowest = slowest.max(written.elapsed());
        writes.push(write);
    }
    println!("{PUTS} changes arrived within {slowest:?} beside a watch that is not read");
    fast.streams.push(stream.record);

    let last = version(&writes[PUTS - 1]);
    let ended = timeout(CATCH_UP_LIMIT, unread.receive_until(last)).await?;
    let status = ended.err().context("the gateway kept everything for an idle client")?;
    println!("the watch that was not read ended: {status}");
    check_end(&status)?;
    let after_version = unread.complete;
    ensure!(after_version < last, "it had everything");
    slow.streams.push(unread.record);
    let other = Gateway::new(&cluster.gateways[1].grpc)?;
    let mut stream = OpenStream::open(&other, &slow, after_version).await?;
    timeout(CATCH_UP_LIMIT, stream.receive_until(last)).await??;
    slow.streams.push(stream.record);
    println!("{:?}", check(&History { writes, watches: vec![fast, slow], ..History::default() })?);
    for gateway in &mut cluster.gateways {
        let peak = usage::peak_resident_bytes(gateway.child()?.id())?;
        ensure!(peak < MEMORY_LIMIT_BYTES, "{} took {} MiB", gateway.name(), peak >> 20);
    }
    cluster.finish(PEER_LOST).await
}

/// Writes a large value to one of a few keys.
async fn put(client: &Client, number: usize) -> Result<Write> {
    let key = format!("slow/{}", number % 4);
    let value = format!("{number} {}", "x".repeat(VALUE_BYTES));
    let version = client.put(key.clone(), value.clone()).await?;
    let operations = vec![Operation::Put { key: key.into(), value: value.into(), ttl_ms: 0 }];
    Ok(Write { operations, outcome: Outcome::Committed(version.0) })
}

fn version(write: &Write) -> u64 {
    match write.outcome {
        Outcome::Committed(version) => version,
        Outcome::Refused | Outcome::Unknown => unreachable!("all writes are acknowledged"),
    }
}
