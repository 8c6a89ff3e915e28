//! Clients with large values and nodes with little memory.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Error;
use rangedb_tests::{ProcessCluster, Topology, http, usage, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const MEMORY_LIMIT: u64 = 512 << 20;
const WRITERS: u64 = 16;
const VALUE_BYTES: usize = 1 << 20;
const TIME: Duration = Duration::from_secs(10);
/// How much longer the writers go on if too few writes were accepted.
const WRITES_LIMIT: Duration = Duration::from_secs(60);
/// The number of keys of each writer.
const KEYS: u64 = 4;
const REFUSED_FOR_MEMORY: &str = "rangedb_node_refused_for_memory_total";

/// Regression: they made a node exceed its limit several times over.
#[tokio::test(flavor = "multi_thread")]
async fn large_writes_of_many_clients_keep_a_node_below_its_memory_limit() -> Result<()> {
    let node_settings = format!("memory_limit = {MEMORY_LIMIT}\n");
    let topology = Topology { placement: 1, gateways: 1, node_settings, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let (written, refused) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let end = Instant::now() + TIME;
    let writers = (0..WRITERS).map(|writer| {
        let (client, written, refused) =
            (client.clone(), Arc::clone(&written), Arc::clone(&refused));
        tokio::spawn(async move {
            let mut number = 0;
            let lacks_writes = || {
                written.load(Ordering::Relaxed) <= WRITERS && Instant::now() < end + WRITES_LIMIT
            };
            while Instant::now() < end || lacks_writes() {
                number += 1;
                let key = format!("{writer}-{}", number % KEYS);
                match client.put(key, vec![7_u8; VALUE_BYTES]).await {
                    Ok(_) => written.fetch_add(1, Ordering::Relaxed),
                    // The speed of the disks is not tested.
                    Err(
                        Error::Overloaded { .. }
                        | Error::Unavailable { .. }
                        | Error::OutcomeUnknown { .. },
                    ) => refused.fetch_add(1, Ordering::Relaxed),
                    Err(error) => return Err(error),
                };
            }
            Ok(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await??;
    }
    let (written, refused) = (written.load(Ordering::Relaxed), refused.load(Ordering::Relaxed));
    for node in &mut cluster.nodes {
        let peak = usage::peak_resident_bytes(node.child()?.id())?;
        let refused_by_node = http::metric(&node.http, REFUSED_FOR_MEMORY).await?;
        println!(
            "{}: {} MiB at most, {refused_by_node} refused; {written} written, {refused} refused in all",
            node.name(),
            peak >> 20
        );
        ensure!(peak < MEMORY_LIMIT, "{} had {} MiB", node.name(), peak >> 20);
    }
    ensure!(written > WRITERS, "only {written} writes were accepted");
    // The node recovers by itself.
    wait::until("a write after it", WRITES_LIMIT, async || {
        client.put("after", vec![7_u8; VALUE_BYTES]).await.context("refused")
    })
    .await?;
    cluster.finish(&[]).await
}
