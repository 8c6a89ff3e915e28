//! Compressed and oversized messages of gRPC, on the etcd port and on the main one.

use super::start;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{self as v1, error_detail::Kind};
use rangedb_etcd::wire;
use rangedb_proto::error::detail_of;
use rangedb_tests::ProcessCluster;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;
use tonic::{Code, Status};

async fn connect(cluster: &ProcessCluster) -> Result<Channel> {
    Ok(Channel::from_shared(format!("http://{}", cluster.gateways[0].grpc))?.connect().await?)
}

fn filled(bytes: usize) -> Bytes {
    vec![7; bytes].into()
}

fn etcd_put(bytes: usize) -> wire::PutRequest {
    wire::PutRequest { key: "key".into(), value: filled(bytes), ..Default::default() }
}

fn put(bytes: usize) -> v1::PutRequest {
    v1::PutRequest { key: "key".into(), value: filled(bytes), ..Default::default() }
}

fn check_oversized(what: &str, refusal: Option<Status>) -> Result<()> {
    let status = refusal.with_context(|| format!("{what} was accepted"))?;
    let detail = detail_of(&status).unwrap_or_default();
    let is_right = status.code() == Code::ResourceExhausted
        && status.message().starts_with("grpc: received message larger than max")
        && detail.retry() == v1::RetryAdvice::Never
        && matches!(detail.kind, Some(Kind::InvalidRequest(_)));
    ensure!(is_right, "{what}: {status:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ports_accept_gzip_up_to_their_limit_after_decompression() -> Result<()> {
    let (cluster, etcd) = start(false).await?;
    let client = cluster.client().await?;
    let mut kv = etcd.kv().send_compressed(Gzip);
    kv.put(etcd_put(1 << 20)).await?;
    ensure!(etcd.list("key", 0).await?.kvs[0].value == filled(1 << 20));
    check_oversized("a put of etcd", kv.put(etcd_put(3 << 20)).await.err())?;

    let mut rpc = KeyValueClient::new(connect(&cluster).await?).send_compressed(Gzip);
    rpc.put(put(1 << 20)).await?;
    ensure!(client.get("key").await?.is_some_and(|it| it.value == filled(1 << 20)));
    check_oversized("a put", rpc.put(put(MESSAGE_BYTES_MAX)).await.err())?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_message_exhausts_a_resource_and_is_never_to_be_retried() -> Result<()> {
    let (cluster, etcd) = start(false).await?;
    check_oversized("a put of etcd", etcd.kv().put(etcd_put(3 << 20)).await.err())?;

    let channel = connect(&cluster).await?;
    let refusal = KeyValueClient::new(channel.clone()).put(put(MESSAGE_BYTES_MAX)).await.err();
    check_oversized("a put", refusal)?;
    let commit = v1::CommitRequest { token: filled(MESSAGE_BYTES_MAX), ..Default::default() };
    let mut transactions = TransactionsClient::new(channel.clone());
    check_oversized("a commit", transactions.commit(futures::stream::iter([commit])).await.err())?;
    let query = v1::QueryRequest { sql: " ".repeat(5 << 20), ..Default::default() };
    let mut queries = v1::queries_client::QueriesClient::new(channel);
    check_oversized("a query", queries.query(query).await.err())?;
    cluster.finish(&[]).await
}
