//! A store of the etcd API in several ranges, behind two gateways, under all kinds of faults.

mod checks;
mod clients;
mod history;

use anyhow::{Context as _, Result, ensure};
use clients::{Client, Shared, events, watch_after};
use history::{Call, Event, History, Outcome};
use parking_lot::Mutex;
use rangedb_etcd::wire::LeaseLeasesRequest;
use rangedb_tests::etcd::{self, EtcdClient, STORE, revision};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, chaos, seconds, seed, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The run time in continuous integration.
const SECONDS: u64 = 20;
/// Split keys within the store: among the clients' keys, and between keys, attachments, leases and metadata.
const SPLIT_KEYS: [&str; 10] =
    ["kkey/b", "kkey/d", "l", "a@", "k", "kkey/a1", "kkey/c", "klock/", "l@", "m"];
/// The first ones are split before the faults begin.
const SPLITS_AT_START: usize = 3;
/// How long each step after the faults may take.
const STEP_LIMIT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_store_is_linearizable_and_ends_no_lease_early_under_all_faults() -> Result<()> {
    let topology = Topology { nodes: 4, gateways: 2, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let gateways = etcd::serve(&mut cluster).await?;
    let (native, split_keys) =
        (cluster.client().await?, SPLIT_KEYS.map(|it| format!("{STORE}{it}")));
    admin::set_config(&native, "range_merge_size", "0B").await?;
    for key in &split_keys[..SPLITS_AT_START] {
        admin::split_at(&native, key.as_bytes()).await?;
    }
    let shared = Arc::new(Shared {
        first: revision(gateways[0].list("", 0).await?.header),
        gateways,
        history: Mutex::default(),
        stop: AtomicBool::new(false),
        last: AtomicI64::new(i64::MAX),
        next_value: AtomicU64::new(1),
    });
    let seed = seed();
    let client = |number: u64| Client::new(&shared, seed.wrapping_add(number));
    let (mut callers, mut watches) = (JoinSet::new(), JoinSet::new());
    for number in 0..3 {
        callers.spawn(client(number).use_keys());
        callers.spawn(client(10 + number).use_keys());
        callers.spawn(client(20 + number).hold_leases());
        callers.spawn(client(30 + number).contend());
        watches.spawn(client(40 + number).watch());
    }
    // The history is judged also if a busy machine has allowed too few faults.
    let injected = chaos::inject(&mut cluster, seed, seconds(SECONDS), &split_keys).await;
    let injected = injected.inspect_err(|error| eprintln!("{error:#}"));
    let enough = wait::until("there are enough answers for a result", STEP_LIMIT, async || {
        let history = shared.history.lock();
        let counts = [history.calls.len() / 50, history.leases.len(), history.tenures.len()];
        ensure!(counts.iter().all(|count| *count >= 10), "{counts:?}");
        Ok(())
    })
    .await;
    shared.stop.store(true, Ordering::Relaxed);
    join(callers).await?;
    let last = write_last(&shared, client(50)).await?;
    join(watches).await?;

    let replayed = replay(&shared.gateways[0], shared.first, last).await?;
    let mut history = std::mem::take(&mut *shared.history.lock());
    // A call without an answer may still be applied.
    for response in history.watches.iter_mut().flatten() {
        response.revision = response.revision.min(last);
        response.events.retain(|event| event.entry.modified <= last);
    }
    print(&history, &replayed);
    checks::check(&history, &replayed)?;
    injected.and(enough)?;
    admin::verify_replicas(&native).await?;
    cluster.finish(UNDER_FAULTS).await
}

async fn join(mut clients: JoinSet<Result<()>>) -> Result<()> {
    while let Some(ended) =
        timeout(STEP_LIMIT, clients.join_next()).await.context("a client hangs")?
    {
        ended??;
    }
    Ok(())
}

/// Waits until all leases have ended with their keys, and then makes the write with which the history ends.
async fn write_last(shared: &Shared, mut client: Client) -> Result<i64> {
    let gateway = &shared.gateways[0];
    wait::until("all leases have expired", STEP_LIMIT, async || {
        let leases =
            gateway.leases().lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
        let keys = gateway.list("", 0).await?.kvs;
        ensure!(leases.is_empty() && keys.iter().all(|kv| kv.lease == 0), "{leases:?} {keys:?}");
        Ok(())
    })
    .await?;
    let last = wait::until("the last write is acknowledged", STEP_LIMIT, async || {
        let call = Call { puts: vec!["end".to_owned()], ..Call::new(Instant::now()) };
        client.write(call).await?.context("no answer")
    })
    .await?;
    shared.last.store(last, Ordering::Relaxed);
    Ok(last)
}

/// The events above `first` and up to `last`, as a new watch reads them from the storage nodes.
async fn replay(gateway: &EtcdClient, first: i64, last: i64) -> Result<Vec<Event>> {
    let mut watches = gateway.watches().await?;
    watches.create(watch_after(first)).await?;
    let mut all: Vec<Event> =
        watches.until_progress().await?.into_iter().flat_map(events).collect();
    all.retain(|event| event.entry.modified <= last);
    Ok(all)
}

fn print(history: &History, events: &[Event]) {
    let count = |is: fn(&&Call) -> bool| history.calls.iter().filter(is).count();
    let responses = || history.watches.iter().flatten();
    println!(
        "{} writes ({} unknown, {} failed comparisons), {} reads, {} events, {} responses of watches ({} of progress), \
         {} leases ({} renewed too late), {} times the lock",
        count(|call| call.read.is_none()),
        count(|call| call.outcome == Outcome::Unknown),
        count(|call| matches!(call.outcome, Outcome::Answered { holds: false, .. })),
        count(|call| call.read.is_some()),
        events.len(),
        responses().count(),
        responses().filter(|response| response.events.is_empty()).count(),
        history.leases.len(),
        history.leases.iter().filter(|lease| lease.missed.is_some()).count(),
        history.tenures.len(),
    );
}
