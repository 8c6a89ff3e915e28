//! Transactions that use a different gateway for each call, while gateways are killed.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream;
use rangedb_client::proto::Isolation;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transaction_write::{Check, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BeginRequest, CommitRequest, GetRequest, RequestContext, TransactionReads,
    TransactionWrite,
};
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, rounds};

fn put(key: &str, value: &str) -> TransactionWrite {
    let write_op = Some(WriteOp::Put(value.to_owned().into()));
    TransactionWrite { key: key.to_owned().into(), write_op, ttl_ms: 0 }
}

/// The two gRPC clients of one gateway.
struct Gateway {
    transactions: TransactionsClient<tonic::transport::Channel>,
    keys: KeyValueClient<tonic::transport::Channel>,
}

async fn gateway(cluster: &ProcessCluster, number: usize) -> Result<Gateway> {
    let address = format!("http://{}", cluster.gateways[number].grpc);
    Ok(Gateway {
        transactions: TransactionsClient::connect(address.clone()).await?,
        keys: KeyValueClient::connect(address).await?,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_spread_over_three_gateways_commits_though_one_is_killed() -> Result<()> {
    let mut cluster =
        ProcessCluster::start(Topology { gateways: 3, ..Topology::default() }).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for key in ["h", "p"] {
        split_at(&client, key.as_bytes()).await?;
    }
    for round in 0..rounds(2) {
        let first = round % 3;
        let [second, third] = [(first + 1) % 3, (first + 2) % 3];
        let value = round.to_string();
        let committed = optimistic(&mut cluster, [first, second, third], &value).await?;
        restart_gateway(&mut cluster, first).await?;
        let held = pessimistic(&mut cluster, [first, second, third], &value).await?;
        restart_gateway(&mut cluster, second).await?;
        ensure!(held > committed, "{held} after {committed}");
        let client = cluster.client().await?;
        for (key, version) in [("a", committed), ("m", committed), ("b", held), ("z", held)] {
            let found = client.get(key).await?.context("it was committed")?;
            ensure!(found.version.0 == version && found.value == value, "{key}: {found:?}");
        }
    }
    cluster.finish(PEER_LOST).await
}

async fn restart_gateway(cluster: &mut ProcessCluster, number: usize) -> Result<()> {
    cluster.gateways[number].start()?;
    cluster.gateways[number].wait_until_ready().await
}

/// Begins at the first gateway, reads at the second, kills the first, commits at the third, and repeats the Commit
/// at the second.
async fn optimistic(
    cluster: &mut ProcessCluster,
    [first, second, third]: [usize; 3],
    value: &str,
) -> Result<u64> {
    let request = BeginRequest { isolation: Isolation::Serializable.into(), ..Default::default() };
    let begun = gateway(cluster, first).await?.transactions.begin(request).await?.into_inner();
    let context = RequestContext { transaction: begun.token.clone(), ..Default::default() };
    let read = GetRequest { key: "c".into(), context: Some(context) };
    gateway(cluster, second).await?.keys.get(read).await?;
    cluster.gateways[first].kill()?;
    let reads = TransactionReads { keys: vec!["c".into()], spans: Vec::new() };
    let message = CommitRequest {
        token: begun.token,
        writes: vec![put("a", value), put("m", value)],
        reads: Some(reads),
        ..CommitRequest::default()
    };
    let mut versions = Vec::new();
    for number in [third, second] {
        let mut rpc = gateway(cluster, number).await?.transactions;
        let committed = rpc.commit(stream::iter([message.clone()])).await?.into_inner();
        versions.push(committed.version);
    }
    ensure!(versions[0] == versions[1], "two results of one Commit: {versions:?}");
    Ok(versions[0])
}

/// Calls a different gateway for Begin, a lock, each write and Commit. The gateway of the last write is killed
/// before the Commit.
async fn pessimistic(
    cluster: &mut ProcessCluster,
    [first, second, third]: [usize; 3],
    value: &str,
) -> Result<u64> {
    let isolation = Isolation::Snapshot.into();
    let request = BeginRequest { pessimistic: true, isolation, ..Default::default() };
    let begun = gateway(cluster, first).await?.transactions.begin(request).await?.into_inner();
    let lock =
        TransactionWrite { key: "b".into(), write_op: Some(WriteOp::Check(Check {})), ttl_ms: 0 };
    let steps = [(third, lock), (first, put("b", value)), (second, put("z", value))];
    let mut token: Bytes = begun.token;
    for (number, write) in steps {
        let request = AcquireRequest { token: token.clone(), writes: vec![write], read: true };
        let mut rpc = gateway(cluster, number).await?.transactions;
        token = rpc.acquire(request).await?.into_inner().token;
    }
    cluster.gateways[second].kill()?;
    let message = CommitRequest { token, ..Default::default() };
    let mut rpc = gateway(cluster, third).await?.transactions;
    Ok(rpc.commit(stream::iter([message])).await?.into_inner().version)
}
