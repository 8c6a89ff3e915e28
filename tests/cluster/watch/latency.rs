//! How soon a watch at another gateway gets a change, beside the time that the write takes, and how many changes it gets
//! a second. The figures are printed.

use super::gateway::Gateway;
use super::streams::{OpenStream, open_now, watch};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, rounds, speed};
use rangedb_types::Span;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Writes one after the other, in continuous integration.
const PUTS: usize = 60;
const RANGES: usize = 20;
/// Writers at the same time, each with as many writes.
const WRITERS: usize = 64;
/// A change arrives within this time, on a busy machine.
const ARRIVAL_MAX: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_secs(120);

fn key(number: usize) -> String {
    format!("soon/{number:03}")
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_arrive_soon_after_their_writes() -> Result<()> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client_of(0).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let gateway = Gateway::new(&cluster.gateways[1].grpc)?;
    let puts = rounds(PUTS);
    for ranges in [1, RANGES] {
        for range in 1..ranges {
            admin::split_at(&client, key(range).as_bytes()).await?;
        }
        let mut stream = open_now(&gateway, &watch(Span::of_prefix(b"soon/"), false)).await?;
        let (mut written, mut delivered) = (Vec::new(), Vec::new());
        for number in 0..puts {
            let begun = Instant::now();
            let version = client.put(key(number % ranges), "changed").await?.0;
            let answered = Instant::now();
            written.push(answered - begun);
            let arrived = timeout(speed::limit(ARRIVAL_MAX), stream.receive_until(version)).await;
            arrived.with_context(|| format!("change {number} did not arrive in time"))??;
            delivered.push(answered.elapsed());
        }
        let (written, delivered) = (Summary::of(written), Summary::of(delivered));
        println!("{ranges} ranges: put {written:?}, then until its change arrives {delivered:?}");
    }
    let mut stream = open_now(&gateway, &watch(Span::of_prefix(b"soon/"), false)).await?;
    let begun = Instant::now();
    let received = receive(&mut stream, WRITERS * puts);
    let (written, received) = tokio::join!(write_all(&client, puts), timeout(LIMIT, received));
    written?;
    received.context("some changes did not arrive")??;
    let rate = (WRITERS * puts) as f64 / begun.elapsed().as_secs_f64();
    println!("{rate:.0} changes a second from {WRITERS} writers");
    cluster.finish(PEER_LOST).await
}

/// Median and 99th percentile.
#[derive(Debug)]
#[expect(dead_code, reason = "they are printed")]
struct Summary {
    median: Duration,
    p99: Duration,
}

impl Summary {
    fn of(mut times: Vec<Duration>) -> Self {
        times.sort();
        Self { median: times[times.len() / 2], p99: times[times.len() * 99 / 100] }
    }
}

async fn write_all(client: &Client, puts: usize) -> Result<()> {
    let pipeline = client.pipeline();
    let writers = (0..WRITERS).map(|writer| {
        let pipeline = &pipeline;
        async move {
            for _ in 0..puts {
                pipeline.put(key(writer), "changed").await?;
            }
            Ok::<_, anyhow::Error>(())
        }
    });
    futures::future::try_join_all(writers).await.map(|_| ())
}

/// Receives so many changes.
async fn receive(stream: &mut OpenStream, count: usize) -> Result<()> {
    let mut received = 0;
    while received < count {
        stream.receive().await?;
        received += stream.record.responses.last().map_or(0, |response| response.changes.len());
    }
    ensure!(received == count, "{received} changes of {count} writes");
    Ok(())
}
