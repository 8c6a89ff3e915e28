//! Pessimistic transactions lock keys whose values exceed an answer, and the memory of their gateway.

use crate::recover::LIMIT;
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_client::{Client, Error, PessimisticTransaction, RangeQuery, TransactionOptions};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::{ProcessCluster, Topology, child, usage};
use std::time::Duration;

const CALLERS: usize = 10;
pub const KEYS: usize = 360;
const DELETED: usize = 56;
const VALUE_BYTES: usize = 1 << 20;

async fn begin(client: &Client) -> Result<PessimisticTransaction> {
    let options = TransactionOptions { timeout: Duration::from_secs(300), ..Default::default() };
    Ok(client.begin_pessimistic(options).await?)
}

/// Locks and reads the keys. Each value repeats the last byte of its key.
pub async fn lock(client: &Client, keys: &[String]) -> Result<Result<(), Error>> {
    let txn = begin(client).await?;
    let found = txn.get_many_for_update(keys.to_vec()).await;
    txn.rollback().await?;
    for (key, value) in keys.iter().zip(found.iter().flatten()) {
        ensure!(value.as_deref() == Some(&value_of(key)[..]), "{key} has another value");
    }
    Ok(found.map(drop))
}

pub fn value_of(key: &str) -> Vec<u8> {
    vec![key.as_bytes()[key.len() - 1]; VALUE_BYTES]
}

/// Regression: one such caller took a server to three times its limit.
#[tokio::test(flavor = "multi_thread")]
async fn locks_on_large_values_end_with_results_or_refusals_within_the_memory_limit() -> Result<()>
{
    let node_settings = format!("memory_limit = {MEMORY_LIMIT_BYTES}\n");
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: false };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = &cluster.client().await?.with_timeout(LIMIT);
    let keys: Vec<_> = (0..KEYS).map(|number| format!("large/{number:03}")).collect();
    for key in &keys {
        client.put(key.clone(), value_of(key)).await?;
    }

    let ends = try_join_all(keys.chunks(KEYS / CALLERS).map(|own| lock(client, own))).await?;
    let is_honest = |end: &Result<_, _>| matches!(end, Ok(()) | Err(Error::Overloaded { .. }));
    ensure!(ends.iter().all(is_honest) && ends.iter().any(Result::is_ok), "{ends:?}");
    let ends = try_join_all((0..CALLERS).map(|_| lock(client, &keys))).await?;
    ensure!(ends.iter().all(|end| matches!(end, Err(Error::Invalid { .. }))), "{ends:?}");
    for server in cluster.servers() {
        let peak = usage::peak_resident_bytes(server.child()?.id())?;
        println!("{}: {} MiB at most", server.name(), peak >> 20);
        ensure!(peak < MEMORY_LIMIT_BYTES, "{} had {} MiB", server.name(), peak >> 20);
    }

    let txn = begin(client).await?;
    for key in &keys[..DELETED] {
        txn.delete(key.clone()).await?;
    }
    txn.commit().await?;
    let (endpoint, state) = (&cluster.endpoints()[0], cluster.folder().join("state"));
    let deletions = keys[DELETED..2 * DELETED].iter().map(|key| format!("delete {key}"));
    let begun = ["begin --pessimistic".to_owned()];
    for step in begun.into_iter().chain(deletions).chain(["commit".to_owned()]) {
        let line = format!("--endpoints {endpoint} txn {step}");
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        let output = child::run_with_state("rangedb-cli", &words, &state, LIMIT).await?;
        ensure!(output.code == Some(0), "{step}: {output:?}");
    }
    let left = client.count(RangeQuery::prefix("large/")).await?;
    ensure!(left == (KEYS - 2 * DELETED) as u64, "{left} keys are left");
    cluster.finish(UNDER_FAULTS).await
}
