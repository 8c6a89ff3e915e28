//! Concurrent calls of the Rust client share requests, and that changes none of their results.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::{Either, join_all, select, try_join, try_join_all};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use rangedb_client::{
    Client, Condition, Credentials, Error, Options, PessimisticTransaction, RangeQuery,
    TransactionOptions, TransactionScope,
};
use rangedb_tests::server::{self, Server};
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, admin, http, wait};
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(60);
const CALLERS: usize = 64;
const LARGE_BYTES: usize = 8 << 20;

const SHARE_REQUESTS: &str = "rangedb_gateway_share_requests_total";
const SHARED_OPERATIONS: &str = "rangedb_gateway_pipeline_operations_total";
const CALLS: &str = "rangedb_gateway_requests_total";

/// The sum of the series of a counter that have all these labels, over the gateways at these HTTP addresses.
async fn count(gateways: &[String], name: &str, labels: &[&str]) -> Result<u64> {
    let mut sum = 0;
    for gateway in gateways {
        let (_, metrics) = http::get(gateway, "/metrics").await?;
        let is_counted =
            |line: &&str| line.starts_with(name) && labels.iter().all(|it| line.contains(it));
        for line in metrics.lines().filter(is_counted) {
            sum += line.rsplit(' ').next().context("a value")?.parse::<u64>()?;
        }
    }
    Ok(sum)
}

/// What the gateways have received.
#[derive(Debug, PartialEq, Eq)]
struct Traffic {
    /// Reads, writes and commits. A Begin that a read has carried is none.
    operations: u64,
    /// Those of the operations that came in shared requests.
    shared: u64,
    /// The shared requests, and the other operations.
    requests: u64,
    begins: u64,
}

impl Traffic {
    async fn total(gateways: &[String]) -> Result<Self> {
        let mut operations = 0;
        for method in ["get", "batch_get", "range", "put", "commit"] {
            operations += count(gateways, CALLS, &[&format!("method=\"{method}\"")]).await?;
        }
        let shared = count(gateways, SHARED_OPERATIONS, &[]).await?;
        let requests = count(gateways, SHARE_REQUESTS, &[]).await? + operations;
        let begins = count(gateways, CALLS, &["method=\"begin\""]).await?;
        Ok(Self { operations, shared, requests, begins })
    }

    async fn of(gateways: &[String], work: impl Future<Output = Result<()>>) -> Result<Self> {
        let before = Self::total(gateways).await?;
        work.await?;
        let after = Self::total(gateways).await?;
        let shared = after.shared - before.shared;
        Ok(Self {
            operations: after.operations - before.operations,
            shared,
            requests: (after.requests - before.requests).saturating_sub(shared),
            begins: after.begins - before.begins,
        })
    }
}

#[derive(Clone, Copy, Debug)]
enum Work {
    Puts,
    Gets,
    Transfers,
}

/// Each caller has two accounts of its own.
fn accounts(caller: usize) -> [String; 2] {
    ["from", "to"].map(|side| format!("accounts/{caller:02}/{side}"))
}

async fn move_one(txn: TransactionScope, accounts: [String; 2]) -> Result<()> {
    let found = txn.get_many(accounts.clone()).await?;
    for ((key, balance), change) in accounts.into_iter().zip(found).zip([-1, 1]) {
        let balance = balance.unwrap_or_else(|| "0".into());
        txn.put(key, (str::from_utf8(&balance)?.parse::<i64>()? + change).to_string());
    }
    Ok(())
}

async fn transfer(client: &Client, caller: usize) -> Result<()> {
    client.transact(TransactionOptions::default(), move |txn| move_one(txn, accounts(caller))).await
}

async fn call(client: Client, work: Work, caller: usize, rounds: usize) -> Result<()> {
    let key = format!("accounts/{caller:02}/owner");
    for _ in 0..rounds {
        match work {
            Work::Puts => drop(client.put(key.clone(), key.clone()).await?),
            Work::Gets => {
                let found = client.get(key.clone()).await?;
                ensure!(found.as_ref().is_some_and(|it| it.value == key), "{key}: {found:?}");
            }
            Work::Transfers => transfer(&client, caller).await?,
        }
    }
    Ok(())
}

/// Each caller is a task.
async fn run_callers(client: &Client, work: Work, rounds: usize) -> Result<()> {
    let callers = (0..CALLERS).map(|caller| call(client.clone(), work, caller, rounds).boxed());
    try_join_all(callers.map(tokio::spawn)).await?.into_iter().collect()
}

async fn check_balances(client: &Client, transfers: i64) -> Result<()> {
    for caller in 0..CALLERS {
        for (key, balance) in accounts(caller).into_iter().zip([-transfers, transfers]) {
            let found = client.get(key.clone()).await?.context("an account")?;
            ensure!(found.value == balance.to_string(), "{key}: {found:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn many_callers_make_at_most_a_quarter_as_many_requests() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    server::start_all(&mut servers).await?;
    let gateways = try_join_all(servers.iter().map(Server::wait_until_ready)).await?;
    let options = Options { timeout: LIMIT, ..Options::default() };
    let client = Client::connect_with(server::endpoints(&servers), options).await?;
    admin::wait_until_replicated(&client, 3).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for key in ["accounts/21", "accounts/42"] {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    for (work, rounds) in [(Work::Puts, 50), (Work::Gets, 200), (Work::Transfers, 30)] {
        let traffic = Traffic::of(&gateways, run_callers(&client, work, rounds)).await?;
        eprintln!("{work:?}: {traffic:?}");
        ensure!(traffic.operations >= (CALLERS * rounds) as u64, "{work:?}: {traffic:?}");
        ensure!(4 * traffic.requests <= traffic.operations, "{work:?}: {traffic:?}");
    }
    check_balances(&client, 30).await
}

async fn start_smallest() -> Result<(InProcessCluster, Client, Vec<String>)> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, gateways) =
        (cluster.client().await?.with_timeout(LIMIT), cluster.http_endpoints());
    client.put("small", "value").await?;
    Ok((cluster, client, gateways))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_takes_two_calls_and_a_lone_call_is_plain() -> Result<()> {
    let (cluster, client, gateways) = start_smallest().await?;
    let traffic = Traffic::of(&gateways, transfer(&client, 0)).await?;
    ensure!(traffic == Traffic { operations: 2, shared: 1, requests: 2, begins: 1 }, "{traffic:?}");

    let concurrent = client.transact(TransactionOptions::default(), |txn| async move {
        let found = try_join_all(accounts(0).map(|key| txn.get(key))).await?;
        ensure!(found == [Some(Bytes::from("-1")), Some(Bytes::from("1"))], "{found:?}");
        ensure!(txn.id().await? == txn.id().await?);
        Ok(())
    });
    let traffic = Traffic::of(&gateways, concurrent).await?;
    ensure!(traffic.begins == 1 && traffic.operations == 2, "{traffic:?}");

    let traffic = Traffic::of(&gateways, get_small(&client, 1)).await?;
    ensure!(traffic == Traffic { operations: 1, shared: 0, requests: 1, begins: 0 }, "{traffic:?}");
    cluster.finish(&[]).await
}

/// Concurrent gets. The first one is a plain call if the client has no other.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_depends_on_a_read_through_the_client_loses_no_update() -> Result<()> {
    let (cluster, client, _) = start_smallest().await?;
    let rival = cluster.client().await?;
    client.put("text", "a").await?;
    let (client, rival) = (&client, &rival);
    let appended = client.transact(TransactionOptions::default(), |txn| async move {
        let text = client.get("text").await?.context("it was written")?.value;
        if text == "a" {
            rival.put("text", "ab").await?;
        }
        txn.put("text", [&text[..], b"c"].concat());
        anyhow::Ok(())
    });
    appended.await?;
    ensure!(client.get("text").await?.is_some_and(|it| it.value == "abc"));
    cluster.finish(&[]).await
}

async fn get_small(client: &Client, count: usize) -> Result<()> {
    let found = try_join_all((0..count).map(|_| client.get("small"))).await?;
    ensure!(found.iter().all(|it| it.as_ref().is_some_and(|it| it.value == "value")), "{found:?}");
    Ok(())
}

/// Submits `call` together with small gets, after the first of them.
async fn among_gets<T>(client: &Client, call: impl Future<Output = T>) -> Result<T> {
    Ok(try_join(get_small(client, 8), call.map(Ok)).await?.1)
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_ranges_and_streams_that_are_not_polled_get_all_their_results() -> Result<()> {
    let (cluster, client, gateways) = start_smallest().await?;
    let keys: Vec<_> = (10..22).map(|number| format!("pages/{number}")).collect();
    for key in &keys {
        client.put(key.clone(), vec![7; 500 << 10]).await?;
    }
    // The entries do not fit into one page.
    let query = &RangeQuery::prefix("pages/").limit(11);
    let traffic = Traffic::of(&gateways, async {
        let entries = among_gets(&client, client.range(query.clone())).await??;
        let found: Vec<_> = entries.map_ok(|entry| entry.key).try_collect().await?;
        ensure!(found == keys[..11], "{found:?}");
        Ok(())
    });
    ensure!(traffic.await?.shared == 8);
    let read_first =
        |txn: TransactionScope| async move { txn.range(query.clone().reverse()).await };
    let found = client.transact(TransactionOptions::default(), read_first).await?;
    ensure!(found.iter().map(|entry| &entry.key).eq(keys[1..].iter().rev()));

    // The consumer makes calls of its own while the stream has submitted others.
    let mut gets = stream::iter(0..40).map(|_| get_small(&client, 1)).buffered(8);
    while gets.try_next().await?.is_some() {
        get_small(&client, 1).await?;
    }
    cluster.finish(&[]).await
}

async fn lock(cluster: &InProcessCluster, key: &'static str) -> Result<PessimisticTransaction> {
    let client = cluster.client().await?.with_timeout(LIMIT);
    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.put(key, "holder").await?;
    Ok(holder)
}

/// Runs `other` to its end, and polls `waiting` after it each time. Fails if that ends first.
async fn while_waiting<T>(
    waiting: impl Future + Unpin,
    other: impl Future<Output = Result<T>>,
) -> Result<T> {
    match timeout(LIMIT, select(pin!(other), waiting)).await.context("a call is held up")? {
        Either::Left((ended, _)) => ended,
        Either::Right(_) => bail!("a write has not waited for the lock"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_waits_and_large_values_hold_up_no_small_call() -> Result<()> {
    let (cluster, client, gateways) = start_smallest().await?;
    let holder = lock(&cluster, "locked").await?;
    let mut waiting = pin!(client.put("locked", "waiter"));
    let puts = try_join_all((0..8).map(|number| client.put(format!("free/{number}"), "")));
    let small =
        async { try_join(get_small(&client, 8), async { Ok(puts.await?) }).await.map(drop) };
    let traffic = Traffic::of(&gateways, while_waiting(&mut waiting, small)).await?;
    ensure!(traffic.shared == 16, "{traffic:?}");
    let released = holder.commit().await?;
    ensure!(waiting.await? > released);

    let large = Bytes::from(vec![7; LARGE_BYTES]);
    client.put("large", large.clone()).await?;
    // A busy machine may delay any call, but a call that waited for the large ones would be last in every round.
    wait::until("the small calls end before the large ones", LIMIT, async || {
        let get = async {
            ensure!(client.get("large").await?.is_some_and(|found| found.value == large));
            Ok(())
        };
        let put = async { Ok(client.put("other large", large.clone()).await.map(drop)?) };
        let calls = FuturesUnordered::new();
        calls.push(get_small(&client, 1).map(|it| it.map(|()| "small")).boxed_local());
        calls.push(get.map(|it| it.map(|()| "large")).boxed_local());
        calls.push(put.map(|it: Result<()>| it.map(|()| "large")).boxed_local());
        calls.push(get_small(&client, 8).map(|it| it.map(|()| "small")).boxed_local());
        let order: Vec<_> = calls.try_collect().await?;
        ensure!(order == ["small", "small", "large", "large"], "{order:?}");
        Ok(())
    })
    .await?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_or_a_cancellation_concerns_only_its_own_call() -> Result<()> {
    let (cluster, client, gateways) = start_smallest().await?;
    let holder = lock(&cluster, "locked").await?;
    let impatient = client.with_timeout(Duration::from_secs(1));
    let mut patient = Box::pin(client.put("locked", "cancelled"));
    let late = among_gets(&client, impatient.put("locked", "late"));
    let late = while_waiting(&mut patient, late).await?;
    ensure!(matches!(late, Err(Error::Conflict { .. } | Error::OutcomeUnknown { .. })), "{late:?}");

    let cancelled_puts = ["method=\"put\"", "code=\"cancelled\""];
    while_waiting(&mut patient, get_small(&client, 1)).await?;
    let before = count(&gateways, CALLS, &cancelled_puts).await?;
    drop(patient);
    wait::until("the gateway has cancelled the put", LIMIT, async || {
        ensure!(count(&gateways, CALLS, &cancelled_puts).await? > before);
        Ok(())
    })
    .await?;
    holder.rollback().await?;
    // Writers get a key in the order of their arrival.
    client.put_if("locked", "next", Condition::Absent).await?;

    // Its first poll adds the put to a list, which is sent only afterwards.
    let unsent = async { client.put("unsent", "").now_or_never() };
    ensure!(among_gets(&client, unsent).await?.is_none());
    client.put_if("unsent", "next", Condition::Absent).await?;
    ensure!(client.get("locked").await?.is_some_and(|found| found.value == "next"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_call_leaves_the_others_of_its_request_alone() -> Result<()> {
    let smallest = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(Topology { secure: true, ..smallest }).await?;
    let administrator = cluster.caller(0).await?;
    administrator.create_role("own", &[("read", b"own/"), ("write", b"own/")]).await?;
    let (_, key) = administrator.create_api_key(&["own"]).await?;
    let credentials = Credentials::default().with_certs_dir(&cluster.secured()?.client_folder)?;
    let options = Options { timeout: LIMIT, ..Options::default() };
    let client =
        Client::connect_lazy(cluster.endpoints(), &credentials.with_api_key(&key)?, options)?;
    wait::until("the gateway knows the key", LIMIT, async || Ok(client.put("own/0", "").await?))
        .await?;

    let keys = ["own/1", "own/2", "foreign", "own/3"];
    for (key, written) in keys.into_iter().zip(join_all(keys.map(|key| client.put(key, ""))).await)
    {
        match written {
            Err(Error::PermissionDenied { key: denied, .. }) => {
                ensure!(denied == key && key == "foreign")
            }
            written => ensure!(written.is_ok() && key != "foreign", "{key}: {written:?}"),
        }
    }
    let first_read = |txn: TransactionScope| async move {
        let denied = txn.get("foreign").await;
        ensure!(matches!(denied, Err(Error::PermissionDenied { .. })), "{denied:?}");
        ensure!(txn.get("own/3").await?.is_some());
        Ok(())
    };
    client.transact(TransactionOptions::default(), first_read).await?;
    ensure!(cluster.client().await?.get("foreign").await?.is_none());
    cluster.finish(&[]).await
}

/// The part `upgrade` names the programs of 0.4.0 in `RANGEDB_PREVIOUS_BIN_DIR`.
mod previous_release {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use rangedb_client::proto::{FinaliseUpgradeRequest, GetUpgradeRequest};

    /// These keys have 288 MiB, and 0.4.0 splits a range above 256 MiB by default. A size that the test set instead
    /// would keep its meaning at level 6, and so keep the ranges apart.
    const BULK_KEYS: usize = 4608;
    const BULK_VALUE_BYTES: usize = 64 << 10;
    const BATCH_KEYS: usize = 16;
    /// Placement plans about twenty times in this time.
    const APART_TIME: Duration = Duration::from_secs(10);

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_without_share_gets_plain_calls_and_its_ranges_merge_at_level_6() -> Result<()>
    {
        let folder = tempfile::tempdir()?;
        let mut servers = [Server::new(folder.path(), "--cluster-init")?];
        servers[0].program_dir = Some(rangedb_tests::previous_programs()?);
        server::start_all(&mut servers).await?;
        let options = Options { timeout: LIMIT, ..Options::default() };
        // Each new client tries to share its first calls.
        let connect = async || Client::connect_with(server::endpoints(&servers), options).await;
        for work in [Work::Puts, Work::Gets, Work::Transfers] {
            run_callers(&connect().await?, work, 3).await?;
        }
        let client = connect().await?;
        let pipeline = client.pipeline();
        try_join_all((0..500).map(|_| pipeline.increment("count", 1))).await?;
        ensure!(client.increment("count", 0).await? == 500);
        check_balances(&client, 3).await?;

        Box::pin(check_merge_after_upgrade(&mut servers[0], &client)).await?;
        ensure!(client.increment("count", 0).await? == 500);
        check_balances(&client, 3).await
    }

    /// Ranges that the previous release has split by size stay apart at level 5, and become one at level 6.
    async fn check_merge_after_upgrade(server: &mut Server, client: &Client) -> Result<()> {
        let key = |number: usize| Bytes::from(format!("bulk/{number:04}"));
        let mut value = vec![0; BULK_VALUE_BYTES];
        StdRng::seed_from_u64(0).fill_bytes(&mut value);
        let value = Bytes::from(value);
        for first in (0..BULK_KEYS).step_by(BATCH_KEYS) {
            let batch = first..first + BATCH_KEYS;
            client.batch(batch.map(|number| (key(number), Some(value.clone())))).await?;
        }
        let split = wait::until("the range is split by size", LIMIT, async || {
            let ranges = admin::ranges(client).await?;
            ensure!(ranges.len() > 1, "{ranges:?}");
            Ok(ranges)
        })
        .await?;

        server.stop().await?;
        server.program_dir = None;
        server::start_all(std::slice::from_mut(server)).await?;
        // A range without a leader or a size is not merged at any level.
        wait::until("all ranges are measured", LIMIT, async || {
            let ranges = admin::ranges(client).await?;
            let are_measured =
                ranges.iter().all(|it| it.leader_node_id != 0 && it.size_bytes.is_some());
            ensure!(are_measured, "{ranges:?}");
            Ok(())
        })
        .await?;
        wait::let_run(APART_TIME).await;
        ensure!(active_level(client).await? == 5);
        // A merge and a new split would give the right range another id.
        let ranges = admin::ranges(client).await?;
        let is_kept = |range_id| ranges.iter().any(|it| it.range_id == range_id);
        ensure!(split.iter().all(|it| is_kept(it.range_id)), "{split:?} became {ranges:?}");

        // A new leader of placement first waits for gateways.
        wait::until("level 6 is active", LIMIT, async || {
            client.admin().finalise_upgrade(FinaliseUpgradeRequest {}).await?;
            ensure!(active_level(client).await? == 6);
            Ok(())
        })
        .await?;
        wait::until("the ranges are merged", 2 * LIMIT, async || {
            let ranges = admin::ranges(client).await?;
            ensure!(ranges.len() == 1, "{ranges:?}");
            Ok(())
        })
        .await?;

        let mut entries = client.range(RangeQuery::prefix("bulk/")).await?;
        for number in 0..BULK_KEYS {
            let entry = entries.try_next().await?.context("the last keys are lost")?;
            ensure!(entry.key == key(number), "the key {number} is lost");
            ensure!(entry.value == value, "the key {number} has another value");
        }
        ensure!(entries.try_next().await?.is_none(), "there are too many keys");
        Ok(())
    }

    async fn active_level(client: &Client) -> Result<u32> {
        Ok(client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner().active_level)
    }
}
