//! The version that a transaction returns is that of its writes.

use anyhow::{Result, ensure};
use rangedb_client::{Error, TransactionOptions};
use rangedb_tests::InProcessCluster;

#[tokio::test(flavor = "multi_thread")]
async fn transact_versioned_returns_the_version_of_its_commit() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let written = client.transact_versioned(TransactionOptions::default(), |txn| async move {
        txn.put("a", "1");
        txn.put("z", "1");
        Ok::<_, Error>("done")
    });
    let (result, version) = written.await?;
    ensure!(result == "done");
    for key in ["a", "z"] {
        ensure!(client.get(key).await?.is_some_and(|it| it.version == version), "{key}");
    }
    cluster.finish(&[]).await
}
