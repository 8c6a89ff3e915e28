//! The Rust client with a server that hangs or starts late, and with locks that are lost or lie among the data.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all};
use rangedb_client::{
    Client, Condition, Conditional, Consistency, Error, LockError, LockOptions, Options,
    RangeQuery, RetryAdvice, TransactionOptions, WatchQuery, WriteId,
};
use rangedb_tests::child::Child;
use rangedb_tests::logs::{LogCollector, Threshold};
use rangedb_tests::{InProcessCluster, dev, ports, speed, wait};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Limit for anything to happen, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// A call that has not begun yet, and its name.
type Call<'a> = (&'static str, LocalBoxFuture<'a, Result<(), LockError>>);

macro_rules! calls {
    ($($call:expr),* $(,)?) => {
        vec![$((
            stringify!($call),
            async move { $call.await.map(drop).map_err(LockError::from) }.boxed_local(),
        )),*]
    };
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_keeps_its_timeout_at_a_frozen_server() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let (mut server, address) = dev::start("rangedb-cli", &data, &[], &[dev::OWN_DISK]).await?;
    let options = Options { timeout: HOUR, ..Options::default() };
    let patient = &Client::connect_with([address], options).await?;
    let client = &patient.with_timeout(SECOND);
    patient.put("k", "v").await?;

    let long = LockOptions::new().ttl(HOUR);
    let held = &repeated(async || client.lock_with("locks/held", long.clone()).await).await?;
    let released = &repeated(async || client.lock_with("locks/other", long.clone()).await).await?;
    let hold = repeated(async || client.hold_now("test").await).await?;
    let reader = &repeated(async || client.begin(TransactionOptions::default()).await).await?;
    let writer = repeated(async || client.begin(TransactionOptions::default()).await).await?;
    writer.put("k", "w");
    let locking = &repeated(async || client.begin_pessimistic(one_second()).await).await?;
    let reading = &repeated(async || client.begin_pessimistic(one_second()).await).await?;
    let ending = &repeated(async || client.begin_pessimistic(one_second()).await).await?;
    let pipeline = &client.pipeline();

    let mut all: Vec<Call<'_>> = calls![
        held.put("k", "v"),
        held.delete("k"),
        held.batch(one_write()),
        held.transact(|_| async { Ok::<_, LockError>(()) }),
        released.release(),
        hold.release(),
        reader.get("k"),
        reader.get_many(["k"]),
        reader.range(RangeQuery::all()),
        writer.commit(),
        locking.get_for_update("k"),
        reading.get("k"),
        ending.rollback(),
        pipeline.get("k"),
        pipeline.batch_get(["k"]),
        pipeline.put("k", "v"),
        pipeline.set_ttl("k", HOUR),
        pipeline.increment("n", 1),
        pipeline.delete("k"),
    ];
    all.extend(calls_of_a_client(client));
    all.extend(calls_with_their_own_timeout(patient));
    freeze(&server).await?;
    let ended = timeout(LIMIT, join_all(all.into_iter().map(check_times_out))).await;
    server.kill()?;
    ended.context("a call waits for the frozen server")?.into_iter().collect()
}

/// On a busy machine, one second may not suffice for a call.
async fn repeated<T, E>(call: impl AsyncFn() -> Result<T, E>) -> Result<T>
where
    anyhow::Error: From<E>,
{
    wait::until("a call succeeds", LIMIT, async || call().await.map_err(anyhow::Error::from)).await
}

async fn freeze(server: &Child) -> Result<()> {
    server.signal("-STOP")?;
    wait::until("the server has stopped", LIMIT, async || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", server.id()))?;
        ensure!(status.contains("(stopped)"), "{status}");
        Ok(())
    })
    .await
}

fn calls_of_a_client(client: &Client) -> Vec<Call<'_>> {
    let seen = client.seen_version();
    let options = client.options();
    calls![
        Client::connect_with([client.endpoint()], options),
        client.get("k"),
        client.get_at("k", seen),
        client.get_with("k", Consistency::Stale(HOUR)),
        client.batch_get(["k"]),
        client.batch_get_with(["k"], Consistency::Follower),
        client.range(RangeQuery::all()),
        client.count(RangeQuery::all()),
        client.query(r#"SELECT * FROM "k""#),
        client.watch(WatchQuery::all()),
        client.watch_versions(WatchQuery::all()),
        client.put("k", "v"),
        client.put_if("k", "v", Condition::Absent),
        client.put_with_ttl("k", "v", HOUR),
        client.put_many([(Bytes::from("k"), Bytes::new(), None)]),
        client.set_ttl("k", HOUR),
        client.increment("n", 1),
        client.delete("k"),
        client.delete_if("k", Condition::VersionIs(seen)),
        client.delete_range("k", "l"),
        client.batch(one_write()),
        client.conditional(Conditional::new().absent("k")),
        client.transact(TransactionOptions::default(), |_| async { Ok::<_, Error>(()) }),
        client.begin(TransactionOptions::default()),
        client.begin_pessimistic(TransactionOptions::default()),
        client.commit_status("k", WriteId::new(seen)),
        client.transaction_status(seen, "k"),
        client.hold_now("test"),
        client.try_lock("locks/free"),
        client.elect("locks/free").leader(),
        client.elect("locks/free").observe(),
    ]
}

/// The timeout of this client is never reached.
fn calls_with_their_own_timeout(patient: &Client) -> Vec<Call<'_>> {
    calls![
        patient.transact(one_second(), |_| async { Ok::<_, Error>(()) }),
        patient.begin(one_second()),
        patient.begin_pessimistic(one_second()),
        patient.lock_with("locks/free", LockOptions::new().timeout(SECOND)),
        patient.elect("locks/free").campaign_with("v", LockOptions::new().timeout(SECOND)),
    ]
}

fn one_second() -> TransactionOptions {
    TransactionOptions { timeout: SECOND, ..TransactionOptions::default() }
}

fn one_write() -> [(Bytes, Option<Bytes>); 1] {
    [(Bytes::from("k"), None)]
}

async fn check_times_out((name, call): Call<'_>) -> Result<()> {
    let began = Instant::now();
    let error = call.await.err().with_context(|| format!("{name} has succeeded"))?;
    let is_timeout = matches!(error, LockError::Database(Error::Unavailable { .. }))
        || error.retry_advice() == RetryAdvice::OutcomeUnknown;
    ensure!(is_timeout, "{name}: {error:?}");
    speed::at_most(name, began.elapsed(), 3 * SECOND)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_may_start_before_its_database() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (grpc, http) = (ports::free_address()?, ports::free_address()?);
    let options = Options { timeout: LIMIT, ..Options::default() };
    let connecting = tokio::spawn(Client::connect_with([grpc.clone()], options));
    let brief = Options { timeout: SECOND / 2, ..options };
    let refused = Client::connect_with([&grpc], brief).await.err().context("nothing listens")?;
    ensure!(matches!(refused, Error::NoGateway { refused: true, .. }), "{refused:?}");

    let data = folder.path().join("data").display().to_string();
    let arguments = ["dev", "--data-dir", &data, "--listen", &grpc, "--http-listen", &http];
    let log = folder.path().join("log");
    let mut server = Child::spawn("rangedb-cli", &arguments.map(str::to_owned), &log)?;
    connecting.await??.get("k").await?;
    server.kill()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_is_reported_once_and_a_conflict_names_its_key() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let long = LockOptions::new().ttl(HOUR);
    client.lock_with("locks/kept", long.clone()).await?.release().await?;
    let lock = client.lock_with("locks/broken", long.clone()).await?;
    let dropped = client.lock_with("locks/dropped", long).await?;
    client.delete_range("locks/", "locks0").await?;
    let released = lock.release().await;
    ensure!(matches!(released, Err(LockError::Lost { .. })), "{released:?}");
    lock.release().await?;
    drop(lock);
    ensure!(dropped.put("late", "").await.is_err());
    drop(dropped);
    let warnings = LogCollector::get().unexpected_lines(Threshold::Warn, &[]);
    let losses: Vec<_> = warnings.iter().filter(|line| line.contains("a lock was lost")).collect();
    ensure!(matches!(losses[..], [loss] if loss.contains("locks/dropped")), "{warnings:?}");

    let txn = client.begin(TransactionOptions::default()).await?;
    txn.range(RangeQuery::prefix("reports/")).await?;
    txn.put("total", "0");
    client.put("reports/.lock/lease", "renewed").await?;
    let conflict = txn.commit().await.err().context("its read is outdated")?;
    ensure!(conflict.to_string().contains("`reports/.lock/lease`"), "{conflict}");
    cluster.finish(&["a lock was lost"]).await
}
