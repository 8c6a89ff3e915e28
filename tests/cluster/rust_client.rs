//! Locks, elections, options and the channel of the Rust client, where the scenarios of all clients do not reach.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rangedb_client::proto::ListNodesRequest;
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_client::{
    Client, Credentials, Error, GetOptions, Lock, LockError, LockOptions, Options, PutOptions,
    RangeQuery, WatchQuery,
};
use rangedb_tests::{InProcessCluster, ports};
use std::error::Error as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::timeout;

/// Limit for anything to happen, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// A lock with this time to live does not expire in a test.
const HOUR: Duration = Duration::from_secs(3600);
const SHORT_TTL: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread")]
async fn locks_guard_writes_and_pass_from_holder_to_holder() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let all = async {
        tokio::try_join!(
            holders_take_turns(&client),
            a_broken_lock_refuses_every_write(&client),
            a_transaction_outlasts_renewals(&client),
            a_holder_notices_that_its_lease_is_gone(&client),
            observers_see_each_leader(&client),
        )
    };
    timeout(LIMIT, Box::pin(all)).await??;
    open_ends_of_a_deletion_are_named(&client).await?;
    cluster.finish(&["a lock was lost"]).await
}

async fn open_ends_of_a_deletion_are_named(client: &Client) -> Result<()> {
    let count = async || client.count(RangeQuery::prefix("~")).await;
    client.batch(["~a", "~b", "~c", "~d"].map(|key| (key.into(), Some("".into())))).await?;
    for refused in [
        client.delete_range("~b", "").await,
        client.delete_range("", "~b").await,
        client.delete_prefix("").await,
        client.delete_from("").await,
    ] {
        ensure!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    }
    client.delete_prefix(&b"\xff"[..]).await?;
    ensure!(count().await? == 4);
    client.delete_prefix("~a").await?;
    ensure!(count().await? == 3);
    client.delete_from("~c").await?;
    ensure!(count().await? == 1);
    client.delete_all().await?;
    ensure!(client.count(RangeQuery::all()).await? == 0);
    Ok(())
}

/// Reads and writes a counter without a transaction, so only the lock keeps increments from being lost.
async fn holders_take_turns(client: &Client) -> Result<()> {
    client.put("turns", "0").await?;
    let turns = (0..8).map(|_| async move {
        let lock = client.lock_with("turns", LockOptions::new().ttl(HOUR)).await?;
        let count = client.get("turns").await?.context("it was written")?;
        ensure!(count.version < lock.token(), "the earlier holder wrote after {}", lock.token());
        let count: u32 = std::str::from_utf8(&count.value)?.parse()?;
        lock.put("turns", (count + 1).to_string()).await?;
        // Dropping the lock releases it.
        Ok(())
    });
    try_join_all(turns).await?;
    ensure!(client.get("turns").await?.is_some_and(|count| count.value == "8"));
    Ok(())
}

async fn a_broken_lock_refuses_every_write(client: &Client) -> Result<()> {
    for write in ["put", "delete", "batch"] {
        let lock = client.lock_with("broken", LockOptions::new().ttl(HOUR)).await?;
        let once = PutOptions::new().if_absent().ttl(HOUR);
        let version = lock.put_with(write, "kept", once).await?;
        let again = lock.put_with(write, "again", once).await;
        ensure!(matches!(again, Err(LockError::Database(Error::ConditionFailed { .. }))));
        client.delete_range("broken/.lock/", "broken/.lock0").await?;
        ensure!(lock.is_held(), "only the database can know");
        let refused = match write {
            "put" => lock.put(write, "late").await,
            "delete" => lock.delete(write).await,
            _ => lock.batch([(write.into(), Some("late".into()))]).await,
        };
        ensure!(matches!(refused, Err(LockError::Lost { .. })) && !lock.is_held(), "{refused:?}");
        let kept = client.get(write).await?.context("it was not deleted")?;
        ensure!(kept.version == version && kept.expires_in.is_some(), "{kept:?}");
        ensure!(
            client.get_with_options(write, GetOptions::new().at(version.prev())).await?.is_none()
        );
    }
    Ok(())
}

async fn a_transaction_outlasts_renewals(client: &Client) -> Result<()> {
    let mut ttl = SHORT_TTL;
    loop {
        let lock = client.lock_with("long", LockOptions::new().ttl(ttl)).await?;
        let outcome = transact_across_a_renewal(client, &lock, ttl).await;
        // A starved process rightly loses a short lock.
        if outcome.is_ok() || lock.is_held() || ttl > LIMIT / 2 {
            let released = lock.release().await;
            return outcome.and_then(|()| Ok(released?));
        }
        ttl *= 2;
    }
}

async fn transact_across_a_renewal(client: &Client, lock: &Lock, ttl: Duration) -> Result<()> {
    let runs = &AtomicUsize::new(0);
    lock.transact(|txn| async move {
        runs.fetch_add(1, Ordering::Relaxed);
        // Like a renewal whose response was lost, it gives the lease a version that the holder does not know.
        let unknown = client.set_ttl("long/.lock/lease", ttl).await?;
        let mut renewals = client.watch(WatchQuery::key("long/.lock/lease").after(unknown)).await?;
        let renewal = renewals.try_next().await?;
        ensure!(renewal.is_some_and(|renewal| renewal.ttl.is_some()), "the lease has expired");
        txn.put("long/result", "done");
        Ok(())
    })
    .await?;
    ensure!(runs.load(Ordering::Relaxed) == 1, "a renewal has caused a conflict");
    Ok(())
}

async fn a_holder_notices_that_its_lease_is_gone(client: &Client) -> Result<()> {
    let first = client.lock_with("gone", LockOptions::new().ttl(SHORT_TTL)).await?;
    client.delete("gone/.lock/lease").await?;
    let second = client.lock_with("gone", LockOptions::new().ttl(HOUR)).await?;
    first.lost().await;
    ensure!(matches!(first.release().await, Err(LockError::Lost { .. })));
    let lease = client.get("gone/.lock/lease").await?.context("the first holder deleted it")?;
    ensure!(lease.version == second.token(), "the first holder has renewed it");
    Ok(second.release().await?)
}

async fn observers_see_each_leader(client: &Client) -> Result<()> {
    let election = client.elect("observed");
    let mut leaders = election.observe().await?;
    ensure!(leaders.try_next().await? == Some(None));
    for name in ["ann", "bob"] {
        let leadership = election.campaign_with(name, LockOptions::new().ttl(HOUR)).await?;
        client.set_ttl("observed/.lock/lease", HOUR).await?;
        let leader = leaders.try_next().await?.flatten().context("there is a leader")?;
        ensure!(leader.value == name && leader.token == leadership.token(), "{leader:?}");
        ensure!(election.leader().await? == Some(leader));
        leadership.resign().await?;
        ensure!(leaders.try_next().await? == Some(None), "a renewal is no change of the leader");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_clients_pass_over_gateways_that_refuse_connections() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (dead, alive) = (ports::free_address()?, cluster.endpoints().remove(0));
    let options = Options { prefer_first: true, ..Options::default() };
    let client = Client::connect_lazy([&dead, &alive], &Credentials::default(), options)?;
    let nodes = AdminClient::new(client.channel()).list_nodes(ListNodesRequest {}).await?;
    ensure!(nodes.into_inner().nodes.len() == 1 && client.endpoint() == alive);

    let client = Client::connect_lazy([&dead], &Credentials::default(), options)?;
    let refused = AdminClient::new(client.channel()).list_nodes(ListNodesRequest {}).await;
    let status = refused.err().context("no gateway listens there")?;
    let source = status.source().and_then(|source| source.downcast_ref::<Error>());
    ensure!(matches!(source, Some(Error::NoGateway { refused: true, .. })), "{status:?}");
    ensure!(status.message().contains(&dead), "{status:?}");
    cluster.finish(&[]).await
}
