//! Mistakes of new users of the SDK or the command-line client are refused at once, with a helpful message.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rangedb_client::{Client, Credentials, Error, Options, TransactionOptions, TransactionScope};
use rangedb_tests::child::{Output, run};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, ports, speed, wait};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);
/// Less than the timeout of one call, also on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(3);
const SMALL: Topology =
    Topology { placement: 1, nodes: 1, gateways: 1, node_settings: String::new(), secure: false };

async fn run_cli(endpoints: &str, arguments: &[&str]) -> Result<Output> {
    let arguments = ["--endpoints", endpoints].into_iter().chain(arguments.iter().copied());
    let arguments: Vec<String> = arguments.map(str::to_owned).collect();
    run("rangedb-cli", &arguments, LIMIT).await
}

/// Checks that the client exits soon, with one line that contains these words.
async fn check_refusal(endpoints: &str, code: i32, wanted: &[&str]) -> Result<()> {
    for arguments in
        [&["get", "k"][..], &["put", "k", "v"], &["txn", "begin"], &["admin", "nodes", "list"]]
    {
        let begun = Instant::now();
        let output = run_cli(endpoints, arguments).await?;
        ensure!(
            output.code == Some(code) && output.stderr.lines().count() == 1,
            "{arguments:?}: {output:?}"
        );
        for part in wanted {
            ensure!(output.stderr.contains(part), "{arguments:?}: `{part}` is not in {output:?}");
        }
        speed::at_most(arguments.join(" "), begun.elapsed(), AT_ONCE)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_address_is_named_at_once_and_a_gateway_that_restarts_is_waited_for() -> Result<()>
{
    let absent = [ports::free_address()?, ports::free_address()?];
    let begun = Instant::now();
    let lazy = Client::connect_lazy(absent.clone(), &Credentials::default(), Options::default())?;
    let refused = lazy.fail_fast().ping().await.err().context("nothing listens there")?;
    speed::at_most("the refusal", begun.elapsed(), AT_ONCE)?;
    ensure!(matches!(refused, Error::NoGateway { refused: true, .. }), "{refused:?}");
    ensure!(absent.iter().all(|address| refused.to_string().contains(address)), "{refused}");
    check_refusal(&absent.join(","), 3, &[&absent[0], &absent[1], "--endpoints"]).await?;

    let mut cluster = ProcessCluster::start(SMALL).await?;
    let (http, grpc) = (cluster.gateways[0].http.clone(), cluster.gateways[0].grpc.clone());
    let port = format!("port {}", grpc.rsplit(':').next().context("HOST:PORT")?);
    let refused = Client::connect([http.clone()]).await.err().context("it is the HTTP port")?;
    ensure!(refused.to_string().contains(&port), "{refused}");
    check_refusal(&http, 2, &[&port]).await?;

    // One reachable gateway is sufficient.
    let client = Client::connect([absent[0].clone(), grpc]).await?.with_timeout(LIMIT);
    client.put("k", "before").await?;
    cluster.gateways[0].kill()?;
    let writing = tokio::spawn(async move { client.put("k", "after").await });
    wait::let_run(Duration::from_secs(1)).await;
    ensure!(!writing.is_finished(), "the put did not wait");
    cluster.gateways[0].start()?;
    writing.await??;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_too_large_is_refused_before_it_is_sent() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &[]).await?;
    let large = Bytes::from(vec![7; 25 << 20]);
    let options = TransactionOptions::default();
    let begun = Instant::now();
    let txn = client.begin(options).await?;
    txn.put("k", large.clone());
    let held = client.begin_pessimistic(options).await?;
    let refused = [
        ("put", client.put("k", large.clone()).await.err()),
        ("batch", client.batch([("k".into(), Some(large.clone()))]).await.err()),
        ("commit", txn.commit().await.err()),
        ("a pessimistic put", held.put("k", large).await.err()),
    ];
    for (what, error) in refused {
        let Some(Error::Invalid { field, message }) = &error else { bail!("{what}: {error:?}") };
        ensure!(field == "value" && message.contains("26214400"), "{what}: {field}: {message}");
    }
    speed::at_most("the refusal", begun.elapsed(), AT_ONCE)?;
    // The transaction holds no lock of the refused put, and continues.
    held.put("k", vec![7; 8 << 20]).await?;
    held.commit().await?;
    ensure!(client.get("k").await?.is_some_and(|found| found.value.len() == 8 << 20));
    cluster.finish(&[]).await
}

/// Increments a counter; an odd count is an error of the application.
async fn count(txn: &TransactionScope) -> Result<u64> {
    let found = txn.get("counter").await?;
    let count: u64 =
        found.map_or(Ok(0), |text| std::str::from_utf8(&text)?.parse().context("a number"))?;
    txn.put("counter", (count + 1).to_string());
    ensure!(count.is_multiple_of(2), "{count} is odd");
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
async fn transact_repeats_conflicts_and_ends_with_any_error_of_the_application() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let options = TransactionOptions::default();
    let (runs, other) = (&AtomicUsize::new(0), &cluster.client().await?);
    // Another client changes the counter twice.
    let counted = client.transact(options, |txn| async move {
        let count = count(&txn).await?;
        if runs.fetch_add(1, Ordering::Relaxed) < 2 {
            other.put("counter", (count + 2).to_string()).await?;
        }
        anyhow::Ok(count)
    });
    ensure!(counted.await? == 4 && runs.load(Ordering::Relaxed) == 3, "{runs:?} runs");
    let refused = client.transact(options, |txn| async move {
        runs.fetch_add(1, Ordering::Relaxed);
        count(&txn).await
    });
    let refused = refused.await.err().context("five is odd")?;
    ensure!(refused.to_string() == "5 is odd", "{refused}");
    ensure!(runs.load(Ordering::Relaxed) == 4, "an error of the application is no conflict");
    let found = client.get("counter").await?.context("it was counted")?;
    ensure!(found.value == "5", "{found:?}");

    // A transaction that is still in use is not committed, because later writes would be lost.
    let leaked = client.transact(options, |txn| async move {
        txn.put("leaked", "");
        Ok::<_, Error>(txn)
    });
    let leaked = leaked.await.err().context("it is still in use")?;
    ensure!(matches!(&leaked, Error::Invalid { field, .. } if field == "transaction"), "{leaked}");
    ensure!(client.get("leaked").await?.is_none(), "it was committed");
    cluster.finish(&[]).await
}

/// Both transactions see free seats; only serializable isolation, the default, aborts one of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_counted_span_is_unchanged_at_commit() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["seat/5"]).await?;
    let options = TransactionOptions::default();
    let seats = || rangedb_client::RangeQuery::prefix("seat/");
    let (first, second) = (client.begin(options).await?, client.begin(options).await?);
    for (txn, seat) in [(&first, "seat/1"), (&second, "seat/9")] {
        ensure!(txn.range(seats()).await?.is_empty());
        txn.put(seat, "the only one");
    }
    first.commit().await?;
    let second = second.commit().await;
    ensure!(matches!(second, Err(Error::Conflict { .. })), "{second:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_waiter_in_the_queue_of_a_lock_ends_with_a_conflict_that_names_the_key() -> Result<()>
{
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.put("k", "1").await?;
    let wait_for = async |seconds| {
        let options =
            TransactionOptions { timeout: Duration::from_secs(seconds), ..Default::default() };
        let waited = client.begin_pessimistic(options).await?.put("k", "2").await;
        let Err(Error::Conflict { message }) = &waited else { bail!("{waited:?}") };
        ensure!(message.contains("holds the key `k`"), "{message}");
        Ok(())
    };
    tokio::try_join!(wait_for(4), async {
        wait::let_run(Duration::from_millis(500)).await;
        wait_for(2).await
    })?;
    holder.rollback().await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_waited_for_longer_than_a_call_and_named_if_the_time_is_over() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["m"]).await?;
    let options = TransactionOptions::default();
    let holder = client.begin_pessimistic(options).await?;
    holder.put("k", "1").await?;
    let time = client.options().timeout;
    let waiting = tokio::spawn({
        let client = client.clone();
        async move {
            let txn = client.begin_pessimistic(options).await?;
            txn.put("k", "2").await?;
            txn.commit().await
        }
    });
    let begun = Instant::now();
    while begun.elapsed() < time + Duration::from_secs(1) {
        let impatient = client.with_timeout(Duration::from_secs(2)).put("k", "3").await;
        let Err(Error::Conflict { message }) = &impatient else { bail!("{impatient:?}") };
        ensure!(message.contains("holds the key `k`"), "{message}");
    }
    ensure!(!waiting.is_finished(), "it gave up");
    let version = holder.commit().await?;
    let later = waiting.await??;
    ensure!(later > version, "{later} after {version}");
    for ended in [holder.get("k").await.err(), holder.put("k", "4").await.err()] {
        ensure!(matches!(ended, Some(Error::Invalid { .. })), "it is committed: {ended:?}");
    }

    // A transaction that is no longer renewed expires within the timeout of a call.
    let dead = client.begin_pessimistic(options).await?;
    dead.put("k", "dead").await?;
    drop(dead);
    client.put("k", "alive").await?;
    cluster.finish(&[]).await
}
