//! A key is not seen after its time by any read on any replica, while leaders change and the clock of a placement member
//! is hours ahead.
//!
//! Time is that of the timestamp oracle: once a write was acknowledged at or above the expiry of a value, no read that
//! begins later may return the value.

use super::calls::{expiry, now, wait_until_passed};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::proto::PutRequest;
use rangedb_client::{Client, Consistency, Error, RangeQuery, TransactionOptions, Version};
use rangedb_host::{SkewedClock, SystemClock};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{InProcessCluster, admin, seconds, wait};
use rangedb_types::WallClock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const AHEAD: Duration = Duration::from_secs(5 * 60 * 60);
/// The run time in continuous integration.
const SECONDS: u64 = 10;
const TTL_MS: u64 = 600;
/// Each is the start of a range.
const STARTS: [&str; 3] = ["a", "m", "t"];
const OBSERVERS: usize = 6;
/// Timeout of one call: longer than an election.
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// How long a node is stopped.
const STOPPED_FOR: Duration = Duration::from_millis(700);
/// The clock of the member that is ahead is refused.
const REFUSED: &str = "differs from the other members' clocks";

/// What one observer has checked.
#[derive(Debug, Default)]
struct Checked {
    values: usize,
    /// Reads that were certainly over before the expiry.
    before: usize,
    /// Transactions that began before the expiry and read the key after it.
    snapshots: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_returns_a_value_after_its_time() -> Result<()> {
    let correct = Arc::new(SystemClock::new()) as Arc<dyn WallClock>;
    let ahead = Arc::new(SkewedClock::new(AHEAD)) as Arc<dyn WallClock>;
    let clocks = [ahead, Arc::clone(&correct), correct];
    let mut cluster = InProcessCluster::start_with(&clocks, 3, 2).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for start in &STARTS[1..] {
        admin::split_at(&client, start.as_bytes()).await?;
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut observers = Vec::new();
    for number in 0..OBSERVERS {
        let client = cluster.client().await?.with_timeout(CALL_LIMIT);
        observers.push(observe(client, number, Arc::clone(&stop)));
    }
    let restarts = async {
        let (begun, length) = (Instant::now(), seconds(SECONDS));
        for node in (0..cluster.nodes.len()).cycle() {
            if begun.elapsed() >= length {
                break;
            }
            // Its ranges get other leaders.
            cluster.stop_node(node).await?;
            wait::let_run(STOPPED_FOR).await;
            cluster.start_node(node).await?;
            cluster.wait_until_ready().await?;
        }
        stop.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let (restarted, observed) = tokio::join!(restarts, futures::future::join_all(observers));
    restarted?;
    let mut all = Checked::default();
    for observer in observed {
        let Checked { values, before, snapshots } = observer?;
        all.values += values;
        all.before += before;
        all.snapshots += snapshots;
    }
    println!("{all:?}");
    ensure!(all.values > OBSERVERS && all.before > 0 && all.snapshots > 0, "too few: {all:?}");
    admin::verify_replicas(&client).await?;
    cluster.finish(&[UNDER_FAULTS, &[REFUSED, "openraft"]].concat()).await
}

async fn observe(client: Client, number: usize, stop: Arc<AtomicBool>) -> Result<Checked> {
    let mut checked = Checked::default();
    for round in 0_usize.. {
        // During the restarts every round may have been too slow to read its value in time.
        if stop.load(Ordering::Relaxed) && checked.values > 1 && checked.before > 0 {
            break;
        }
        // Keys are not used twice, so a write with an unknown outcome disturbs no later round.
        let key = format!("{}/{number}/{round}", STARTS[(number + round) % STARTS.len()]);
        let (name, value) = (key.clone().into(), key.clone().into());
        let put = PutRequest { key: name, value, ttl_ms: TTL_MS, ..PutRequest::default() };
        let Ok(written) = client.key_value().put(put).await else {
            wait::pause().await;
            continue;
        };
        let written = Version(written.into_inner().version);
        let expiry = expiry(written, TTL_MS);
        let early = client.begin(TransactionOptions::default()).await?;
        let found = client.get(key.clone()).await?;
        if now(&client, number).await? < expiry {
            let found = found.with_context(|| format!("{key} is gone before {expiry}"))?;
            ensure!(found.version == written && found.value == key, "{key}: {found:?}");
            checked.before += 1;
        }
        wait_until_passed(&client, number, expiry).await?;
        check_gone(&client, &key).await?;
        ensure!(client.get_at(key.clone(), expiry).await?.is_none(), "{key} at {expiry}");
        let last = client.get_at(key.clone(), expiry.prev()).await?;
        ensure!(last.is_some(), "{key} is gone at {}, before {expiry}", expiry.prev());

        let late = client.begin(TransactionOptions::default()).await?;
        ensure!(late.get(key.clone()).await?.is_none(), "{key} in a transaction");
        if early.id() < expiry {
            let found = early.get(key.clone()).await?;
            ensure!(found.is_some(), "a snapshot at {} has lost {key}", early.id());
            // The value that it depends on is gone, as if it had been deleted.
            early.put(format!("{key}/copy"), "never written");
            let committed = early.commit().await;
            ensure!(matches!(committed, Err(Error::Conflict { .. })), "{key}: {committed:?}");
            checked.snapshots += 1;
        }
        checked.values += 1;
    }
    Ok(checked)
}

/// Reads a key in all ways. The session of the client has seen a version at or above the expiry, so no read may be older.
async fn check_gone(client: &Client, key: &str) -> Result<()> {
    let stale = Consistency::Stale(Duration::from_secs(60));
    for consistency in [Consistency::Linearizable, Consistency::Follower, stale] {
        let found = client.get_with(key.to_owned(), consistency).await?;
        ensure!(found.is_none(), "{consistency:?} get: {found:?}");
        let found = client.batch_get_with([key.to_owned()], consistency).await?;
        ensure!(found == [None], "{consistency:?} batch: {found:?}");
        let query = RangeQuery::prefix(key.to_owned()).consistency(consistency);
        let found: Vec<_> = client.range(query).await?.try_collect().await?;
        ensure!(found.is_empty(), "{consistency:?} range: {found:?}");
    }
    Ok(())
}
