//! Transactions over many keys succeed beside busy writers, because they reserve their spans after a few conflicts.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::key_condition::{Absent, Predicate};
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    BatchRequest, ConditionalOperation, ConditionalRequest, KeyCondition, TransactionWrite,
};
use rangedb_client::{Client, RangeQuery, TransactionOptions};
use rangedb_tests::InProcessCluster;
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Request;

const KEYS: usize = 2000;
const WRITERS: usize = 16;
const ATTEMPTS_MAX: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);

fn key(number: usize) -> Bytes {
    format!("busy/{:04}", number % KEYS).into()
}

fn put(key: Bytes) -> TransactionWrite {
    TransactionWrite { key, write_op: Some(WriteOp::Put("v".into())), ttl_ms: 0 }
}

fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Runs work beside writers, half of which write batches over three ranges. Each writes before and after it, and none fails.
async fn beside_writers(client: &Client, work: impl Future<Output = Result<()>>) -> Result<()> {
    let (started, is_done) = (watch::Sender::new(0), Cell::new(false));
    let write = async |writer: usize| {
        for round in 0.. {
            let (is_last, number) = (is_done.get(), (round * WRITERS + writer) * 131);
            if writer.is_multiple_of(2) {
                client.put(key(number), "v").await?;
            } else {
                let writes = [0, 667, 1333].map(|offset| put(key(number + offset))).into();
                client.key_value().batch(timed(BatchRequest { writes })).await?;
            }
            started.send_modify(|count| *count += usize::from(round == 0));
            if is_last {
                break;
            }
        }
        anyhow::Ok(())
    };
    let work = async {
        started.subscribe().wait_for(|count| *count == WRITERS).await?;
        work.await.inspect(|()| is_done.set(true))
    };
    tokio::try_join!(try_join_all((0..WRITERS).map(&write)), work).map(drop)
}

async fn count_keys(client: &Client, scans: bool) -> Result<()> {
    let attempts = &Cell::new(0);
    let counted = client.transact(TransactionOptions::default(), |txn| async move {
        ensure!(attempts.replace(attempts.get() + 1) < ATTEMPTS_MAX, "the transaction starves");
        txn.put(key(0), "counted");
        Ok(if scans {
            txn.range(RangeQuery::prefix("busy/")).await?.len()
        } else {
            txn.get_many((0..KEYS).map(key)).await?.iter().flatten().count()
        })
    });
    ensure!(counted.await? == KEYS);
    println!("committed in attempt {}", attempts.get());
    Ok(())
}

async fn conditional_batch(client: &Client) -> Result<()> {
    let gets = (0..KEYS).step_by(16).map(|number| Operation::Get(key(number)));
    let then = gets.chain([Operation::Write(put(key(1)))]);
    let then = then.map(|it| ConditionalOperation { operation: Some(it) }).collect();
    let predicate = Some(Predicate::Absent(Absent {}));
    let conditions = vec![KeyCondition { key: "busy/closed".into(), predicate }];
    let request = timed(ConditionalRequest { conditions, then, otherwise: Vec::new() });
    ensure!(client.key_value().conditional(request).await?.into_inner().succeeded);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transactions_and_busy_writers_both_succeed() -> Result<()> {
    let (cluster, client) =
        InProcessCluster::start_split_at(2, &["busy/0667", "busy/1333"]).await?;
    let client = &client.with_timeout(TIMEOUT);
    client.put_many((0..KEYS).map(|number| (key(number), "v".into(), None))).await?;
    let large = beside_writers(client, async {
        count_keys(client, true).await.context("a scan")?;
        count_keys(client, false).await.context("single keys")?;
        conditional_batch(client).await.context("a conditional batch")?;
        client.delete_range("busy/", "busy0").await.map(drop).context("a deletion")
    });
    Box::pin(large).await?;
    cluster.finish(&[]).await
}
