//! What a Commit without reads, and a Rollback without a key, mean over plain gRPC.

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BeginRequest, CommitRequest, Isolation, RollbackRequest, TransactionReads,
    TransactionWrite,
};
use rangedb_tests::InProcessCluster;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Begins transactions at one gateway and ends them at another one.
struct Gateways {
    first: TransactionsClient<Channel>,
    second: TransactionsClient<Channel>,
}

fn put(key: &'static str) -> Vec<TransactionWrite> {
    vec![TransactionWrite {
        key: key.into(),
        write_op: Some(WriteOp::Put("new".into())),
        ttl_ms: 0,
    }]
}

impl Gateways {
    async fn connect(cluster: &InProcessCluster) -> Result<Self> {
        let connect = |index: usize| {
            TransactionsClient::connect(format!("http://{}", cluster.endpoints()[index]))
        };
        Ok(Self { first: connect(0).await?, second: connect(1).await? })
    }

    async fn begin(&mut self, isolation: Isolation, pessimistic: bool) -> Result<Bytes> {
        let request =
            BeginRequest { isolation: isolation.into(), pessimistic, ..Default::default() };
        Ok(self.first.begin(request).await?.into_inner().token)
    }

    async fn commit(
        &mut self,
        token: &Bytes,
        writes: Vec<TransactionWrite>,
        read: Option<&'static str>,
    ) -> Result<u64, Status> {
        let reads = read.map(|key| TransactionReads { keys: vec![key.into()], spans: Vec::new() });
        let message = CommitRequest { token: token.clone(), writes, reads, first_attempt: false };
        Ok(self.second.commit(stream::iter([message])).await?.into_inner().version)
    }
}

fn code(result: Result<u64, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_without_a_level_is_serializable_and_needs_its_reads() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &[]).await?;
    let mut gateways = Gateways::connect(&cluster).await?;
    let token = gateways.begin(Isolation::Unspecified, false).await?;
    client.put("changed", "by another client").await?;
    ensure!(code(gateways.commit(&token, put("b"), None).await) == Code::InvalidArgument);
    ensure!(code(gateways.commit(&token, put("b"), Some("changed")).await) == Code::Aborted);
    ensure!(client.get("b").await?.is_none());

    let token = gateways.begin(Isolation::Unspecified, true).await?;
    let acquire = AcquireRequest { token, writes: put("c"), read: true };
    let token = gateways.first.acquire(acquire).await?.into_inner().token;
    ensure!(code(gateways.commit(&token, Vec::new(), None).await) == Code::InvalidArgument);
    gateways.commit(&token, Vec::new(), Some("b")).await?;
    ensure!(client.get("c").await?.is_some());
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_without_a_commit_is_rolled_back_without_a_key() -> Result<()> {
    let (cluster, _client) = InProcessCluster::start_split_at(2, &[]).await?;
    let mut gateways = Gateways::connect(&cluster).await?;
    let token = gateways.begin(Isolation::Snapshot, false).await?;
    gateways.second.rollback(RollbackRequest { token, key: Bytes::new() }).await?;
    let invented = RollbackRequest { token: "invented".into(), key: Bytes::new() };
    let refused = gateways.second.rollback(invented).await.map(|_| 0);
    ensure!(code(refused) == Code::InvalidArgument, "the token is still checked");
    cluster.finish(&[]).await
}
