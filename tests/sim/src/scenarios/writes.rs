//! The round trips of each kind of write, and the proposals of batches under load.

use super::setup::{self, delay_links, median_duration, until};
use crate::cluster::Cluster;
use crate::counters;
use crate::plan::Plan;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{BatchRequest, CreateEtcdStoreRequest, TransactionWrite};
use rangedb_client::{Client, TransactionOptions};
use rangedb_etcd::wire::compare::{CompareTarget, TargetUnion};
use rangedb_etcd::wire::{self, kv_client::KvClient, request_op::Request};
use rangedb_sim_world::random;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;
use tonic::transport::Channel;

/// More than disks and threads add to a whole call.
const LONG_DELAY: Duration = Duration::from_millis(25);
const SHORT_DELAY: Duration = Duration::from_millis(1);
const RANGES: [&str; 3] = ["x/", "y/", "z/"];
const KEYS_PER_RANGE: usize = 6667;
const KEYS_PER_BATCH: usize = 10;
const CLIENTS: u32 = 64;
const BATCHES_PER_CLIENT: u32 = 20;
const PROPOSALS_PER_BATCH_MAX: f64 = 4.0;
const PROPOSALS: &str = "rangedb_node_proposals_total";

/// Prints the rows of the table in `docs/internals/life-of-a-write.md`.
pub async fn count_round_trips() -> Result<()> {
    let cluster = start(&setup::plan()).await?;
    let (client, mut etcd) = (cluster.client(), create_store(&cluster).await?);
    delay_links(|_, _| LONG_DELAY);
    sleep(Duration::from_secs(2)).await;
    print_row("put", async |_| Ok(client.put("x/key", "value").await.map(drop)?)).await?;
    print_row("batch over three ranges", async |_| write_batch(&client).await).await?;
    print_row("transaction over three ranges", async |_| {
        Ok(client.batch(random_keys().map(|key| (key, Some("value".into())))).await.map(drop)?)
    })
    .await?;
    let mut revisions = Vec::new();
    print_row("etcd: creation", async |key| {
        revisions.push(compare_and_put(&mut etcd, key, 0).await?);
        Ok(())
    })
    .await?;
    print_row("etcd: compare and put", async |key| {
        compare_and_put(&mut etcd, key, revisions[key]).await.map(drop)
    })
    .await?;
    print_row("etcd: put", async |key| Ok(etcd.put(put_request(key)).await.map(drop)?)).await?;
    print_row("transfer over two ranges", async |number| transfer(&client, number).await).await
}

/// Reads a key of two ranges, and writes both.
async fn transfer(client: &Client, number: usize) -> Result<()> {
    let keys = ["x", "y"].map(|range| Bytes::from(format!("{range}/account/{number}")));
    let txn = client.begin(TransactionOptions::default()).await?;
    txn.get_many(keys.clone()).await?;
    for key in keys {
        txn.put(key, "value");
    }
    txn.commit().await?;
    Ok(())
}

async fn print_row(write: &'static str, call: impl AsyncFnMut(usize) -> Result<()>) -> Result<()> {
    let duration = median_duration(call).await.context(write)?;
    println!("| {write} | {:.0} | {duration:.0?}", duration.div_duration_f64(2 * LONG_DELAY));
    Ok(())
}

pub async fn count_proposals() -> Result<()> {
    let cluster = start(&setup::plan()).await?;
    delay_links(|_, _| SHORT_DELAY);
    let (client, before) = (cluster.client(), counters::metric(PROPOSALS));
    try_join_all((0..CLIENTS).map(async |_| {
        for _ in 0..BATCHES_PER_CLIENT {
            write_batch(&client).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    // The last intents are resolved after their answers.
    sleep(Duration::from_secs(1)).await;
    let proposals = u32::try_from(counters::metric(PROPOSALS) - before)?;
    let each = f64::from(proposals) / f64::from(CLIENTS * BATCHES_PER_CLIENT);
    println!("proposals for each batch over three ranges: {each:.2}");
    ensure!(proposals > 0, "{PROPOSALS} counts nothing");
    ensure!(each <= PROPOSALS_PER_BATCH_MAX, "too many proposals");
    Ok(())
}

async fn start(plan: &Plan) -> Result<Cluster> {
    let cluster = setup::start(plan).await?;
    let client = cluster.client();
    for start in RANGES {
        setup::split(&client, start).await?;
    }
    write_batch(&client).await?;
    Ok(cluster)
}

/// Some in each range.
fn random_keys() -> impl Iterator<Item = Bytes> {
    let key = |range| Bytes::from(format!("{range}{}", random::below(KEYS_PER_RANGE)));
    RANGES.into_iter().cycle().take(KEYS_PER_BATCH).map(key).collect::<BTreeSet<_>>().into_iter()
}

async fn write_batch(client: &Client) -> Result<()> {
    let put =
        |key| TransactionWrite { key, write_op: Some(WriteOp::Put("value".into())), ttl_ms: 0 };
    client.key_value().batch(BatchRequest { writes: random_keys().map(put).collect() }).await?;
    Ok(())
}

async fn create_store(cluster: &Cluster) -> Result<KvClient<Channel>> {
    let request = CreateEtcdStoreRequest { prefix: "etcd/".into(), ..Default::default() };
    cluster.client().admin().create_etcd_store(request).await?;
    let channel = rangedb_grpc::endpoint(&cluster.etcd_endpoints()[0])?.connect_lazy();
    let mut etcd = KvClient::new(channel);
    until("the store serves", async || Ok(etcd.put(put_request(setup::SAMPLES)).await?)).await?;
    Ok(etcd)
}

fn put_request(key: usize) -> wire::PutRequest {
    wire::PutRequest { key: key.to_string().into(), value: "value".into(), ..Default::default() }
}

/// As Kubernetes sends it: revision 0 stands for an absent key. Returns the new revision.
async fn compare_and_put(etcd: &mut KvClient<Channel>, key: usize, revision: i64) -> Result<i64> {
    let (put, branch) = (put_request(key), |it| vec![wire::RequestOp { request: Some(it) }]);
    let range = wire::RangeRequest { key: put.key.clone(), ..Default::default() };
    let compare = vec![wire::Compare {
        key: put.key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }];
    let (success, failure) =
        (branch(Request::RequestPut(put)), branch(Request::RequestRange(range)));
    let answer = etcd.txn(wire::TxnRequest { compare, success, failure }).await?.into_inner();
    ensure!(answer.succeeded, "the comparison has failed");
    Ok(answer.header.context("an answer has no header")?.revision)
}
