//! The guarantees of the gRPC interface for transactions, for clients without an SDK.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::stream;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transaction_write::{Delete, WriteOp};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    AcquireRequest, BeginRequest, CommitRequest, GetRequest, GetResponse, Isolation, RangeRequest,
    RequestContext, RollbackRequest, TransactionReads, TransactionWrite,
};
use rangedb_tests::InProcessCluster;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A read that does not wait takes a few milliseconds.
const AT_ONCE: Duration = Duration::from_secs(1);

struct Gateway {
    transactions: TransactionsClient<Channel>,
    keys: KeyValueClient<Channel>,
}

fn put(key: &str, value: &str) -> TransactionWrite {
    let write_op = Some(WriteOp::Put(value.to_owned().into()));
    TransactionWrite { key: key.to_owned().into(), write_op, ttl_ms: 0 }
}

impl Gateway {
    async fn connect(cluster: &InProcessCluster) -> Result<Self> {
        let address = format!("http://{}", cluster.endpoints()[0]);
        Ok(Self {
            transactions: TransactionsClient::connect(address.clone()).await?,
            keys: KeyValueClient::connect(address).await?,
        })
    }

    async fn begin(&self, request: BeginRequest) -> Result<Bytes> {
        Ok(self.transactions.clone().begin(request).await?.into_inner().token)
    }

    async fn commit(&self, token: &Bytes, writes: Vec<TransactionWrite>) -> Result<u64, Status> {
        let reads = Some(TransactionReads::default());
        let message =
            CommitRequest { token: token.clone(), writes, reads, ..CommitRequest::default() };
        let mut rpc = self.transactions.clone();
        Ok(rpc.commit(stream::iter([message])).await?.into_inner().version)
    }

    async fn get(&self, key: &str, transaction: &Bytes) -> Result<GetResponse, Status> {
        let context = RequestContext { transaction: transaction.clone(), ..Default::default() };
        let request = GetRequest { key: key.to_owned().into(), context: Some(context) };
        Ok(self.keys.clone().get(request).await?.into_inner())
    }
}

/// Regression: every Commit of a token was reported as committed, but only the first one was applied.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_commit_with_other_writes_is_refused() -> Result<()> {
    let (cluster, _client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let gateway = Gateway::connect(&cluster).await?;
    let token = gateway.begin(BeginRequest::default()).await?;
    let writes = || vec![put("a", "1"), put("z", "1")];
    let version = gateway.commit(&token, writes()).await?;
    ensure!(gateway.commit(&token, writes()).await? == version, "the same Commit again");
    for others in [vec![put("a", "2")], vec![put("b", "2"), put("z", "2")]] {
        let refused = gateway.commit(&token, others).await;
        ensure!(
            matches!(&refused, Err(status) if status.code() == Code::InvalidArgument),
            "{refused:?}"
        );
    }
    let none = Bytes::new();
    ensure!(gateway.get("a", &none).await?.value == "1" && !gateway.get("b", &none).await?.found);
    let request = RollbackRequest { token, key: "a".into() };
    let refused = gateway.transactions.clone().rollback(request).await;
    ensure!(refused.is_err_and(|status| status.code() == Code::Aborted), "it is committed");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pessimistic_transaction_reads_what_it_has_written() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let gateway = Gateway::connect(&cluster).await?;
    client.put("c", "old").await?;
    for isolation in [Isolation::Serializable, Isolation::ReadCommitted] {
        let (pessimistic, isolation) = (true, isolation.into());
        let begin = BeginRequest { pessimistic, isolation, ..BeginRequest::default() };
        let token = gateway.begin(begin).await?;
        let delete = TransactionWrite {
            key: "c".into(),
            write_op: Some(WriteOp::Delete(Delete {})),
            ttl_ms: 0,
        };
        let writes = vec![put("a", "new"), delete, put("z", "new")];
        let acquire = AcquireRequest { token, writes, read: true };
        let token = gateway.transactions.clone().acquire(acquire).await?.into_inner().token;
        ensure!(gateway.get("a", &token).await?.value == "new");
        ensure!(!gateway.get("c", &token).await?.found);
        let context = RequestContext { transaction: token.clone(), ..Default::default() };
        let range = RangeRequest { context: Some(context), ..RangeRequest::default() };
        let mut pages = gateway.keys.clone().range(range).await?.into_inner();
        let mut seen = Vec::new();
        while let Some(page) = pages.message().await? {
            seen.extend(page.entries.into_iter().map(|entry| entry.key));
        }
        ensure!(seen == ["a", "z"], "{seen:?}");
        ensure!(client.get("a").await?.is_none() && client.get("c").await?.is_some());
        let request = RollbackRequest { token, ..RollbackRequest::default() };
        gateway.transactions.clone().rollback(request).await?;
    }
    cluster.finish(&[]).await
}

/// Regression: a Commit over two ranges that waits for a lock in one of them has already written its intent in the
/// other. Reads there waited for it; if the holder of the lock read there, each waited for the other.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_waits_for_a_lock_blocks_no_reader() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let gateway = Gateway::connect(&cluster).await?;
    client.put("z", "old").await?;
    // The older transaction waits; a younger one would be aborted.
    let optimistic = gateway.begin(BeginRequest::default()).await?;
    let begin = BeginRequest { pessimistic: true, ..BeginRequest::default() };
    let token = gateway.begin(begin).await?;
    let acquire = AcquireRequest { token, writes: vec![put("a", "locked")], read: true };
    let holder = gateway.transactions.clone().acquire(acquire).await?.into_inner().token;
    let commit = gateway.commit(&optimistic, vec![put("a", "new"), put("z", "new")]);
    let read = async {
        // Repeated until the other range has the intent, but not for its lifetime, after which a read rolls it back.
        let began = std::time::Instant::now();
        for _ in (0..50).take_while(move |_| began.elapsed().as_secs() < 1) {
            for transaction in [&Bytes::new(), &holder] {
                let found = timeout(AT_ONCE, gateway.get("z", transaction)).await;
                ensure!(found.context("a read waits for the commit")??.value == "old");
            }
        }
        let request = RollbackRequest { token: holder.clone(), ..RollbackRequest::default() };
        gateway.transactions.clone().rollback(request).await?;
        anyhow::Ok(())
    };
    let (committed, read) = tokio::join!(commit, read);
    read?;
    let Ok(version) = committed else { bail!("the lock was released: {committed:?}") };
    let found = gateway.get("z", &Bytes::new()).await?;
    ensure!((found.value.as_ref(), found.version) == (&b"new"[..], version), "{found:?}");
    cluster.finish(&[]).await
}
