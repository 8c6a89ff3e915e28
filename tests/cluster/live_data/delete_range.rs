//! DeleteRange over ten ranges is atomic: every read sees all keys of the span or none, while gateways are killed in the
//! middle of it and the ranges split and merge.

use super::calls::Callers;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::split_range_request::At;
use rangedb_client::proto::{DeleteRangeRequest, MergeRangeRequest, SplitRangeRequest};
use rangedb_client::{
    Client, Consistency, Error, Isolation, RangeQuery, RetryAdvice, TransactionOptions, Version,
};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, admin, seconds, seed, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const RANGES: usize = 10;
const KEYS_PER_RANGE: usize = 4;
const KEYS: usize = RANGES * KEYS_PER_RANGE;
const GATEWAYS: usize = 3;
const READERS: usize = 4;
/// The run time in continuous integration.
const SECONDS: u64 = 12;
/// A round takes seconds if the killed gateway has left intents, so the run time alone may allow too few.
const ROUNDS_MIN: usize = 4;
const OPERATIONS_MIN: usize = 20;
/// A gateway is killed at most this long after it received the request.
const KILL_DELAY_MAX_MS: u64 = 25;
/// Timeout of one call: longer than the lifetime of an abandoned transaction.
const CALL_LIMIT: Duration = Duration::from_secs(30);
const PREFIX: &str = "span/";

fn key(number: usize) -> String {
    format!("{PREFIX}{number:03}")
}

fn delete_all() -> DeleteRangeRequest {
    let (start, end) = (PREFIX.into(), "span0".into());
    DeleteRangeRequest { start, end, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_of_ten_ranges_is_seen_completely_or_not_at_all() -> Result<()> {
    let topology = Topology { gateways: GATEWAYS, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for range in 1..RANGES {
        admin::split_at(&client, key(range * KEYS_PER_RANGE).as_bytes()).await?;
    }
    let callers = Callers::connect(&cluster).await?;
    let (seed, stop) = (seed(), Arc::new(AtomicBool::new(false)));
    let mut readers = Vec::new();
    for number in 0..READERS {
        let client = cluster.client().await?.with_timeout(CALL_LIMIT);
        readers.push(tokio::spawn(read(client, number, Arc::clone(&stop))));
    }
    let writer = cluster.client().await?.with_timeout(CALL_LIMIT);
    let writing = tokio::spawn(write_single_keys(writer, Arc::clone(&stop)));
    let changer = cluster.client().await?;
    let random = || StdRng::seed_from_u64(seed);
    let changing = tokio::spawn(change_ranges(changer, random(), Arc::clone(&stop)));

    let deletions = delete_repeatedly(&mut cluster, &callers, &client, random()).await?;
    // The last one is after all single writes.
    stop.store(true, Ordering::Relaxed);
    let written = writing.await??;
    let changes = changing.await??;
    let last = callers.write(0, delete_all()).await??;
    let deletions = [deletions, vec![last]].concat();
    let mut reads = 0;
    for reader in readers {
        reads += reader.await??;
    }
    check_single_keys(&client, &written, &deletions).await?;
    println!(
        "{} deletions, {} single writes, {reads} reads, {changes} changes, {} attempts repeated",
        deletions.len(),
        written.len(),
        callers.repeated.load(Ordering::Relaxed)
    );
    ensure!(deletions.len() > 3 && reads > OPERATIONS_MIN, "too few for a result");
    admin::check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

/// Fills the span and deletes it, while the gateway that deletes it is killed. Returns the versions of the deletions.
async fn delete_repeatedly(
    cluster: &mut ProcessCluster,
    callers: &Callers,
    client: &Client,
    mut random: StdRng,
) -> Result<Vec<Version>> {
    let (begun, length) = (Instant::now(), seconds(SECONDS));
    let mut deletions = Vec::new();
    while begun.elapsed() < length || deletions.len() < ROUNDS_MIN {
        let round = deletions.len();
        let gateway = round % GATEWAYS;
        fill(client, round).await?;
        let (id, delete) = (callers.request_id(), delete_all());
        let kill = async {
            let delay_ms = random.random_range(0..KILL_DELAY_MAX_MS);
            wait::let_run(Duration::from_millis(delay_ms)).await;
            cluster.gateways[gateway].kill()
        };
        let (deleted, killed) = tokio::join!(callers.write_as(gateway, &id, false, &delete), kill);
        killed?;
        let version = deleted??;
        check_whole(client, version).await?;

        // A repetition returns the first result, and does not delete what was written since.
        fill(client, round).await?;
        for other in 1..GATEWAYS {
            let again = callers.write_as(gateway + other, &id, true, &delete).await??;
            ensure!(again == version, "deleted at {version}, and repeated at {again}");
        }
        ensure!(whole_span(client, RangeQuery::prefix(PREFIX)).await?, "it was deleted twice");
        cluster.gateways[gateway].start()?;
        cluster.gateways[gateway].wait_until_ready().await?;
        deletions.push(version);
    }
    Ok(deletions)
}

/// Writes all keys of the span in one batch.
async fn fill(client: &Client, round: usize) -> Result<()> {
    wait::until("the span is filled", CALL_LIMIT, async || {
        let value = Bytes::from(round.to_string());
        let writes = (0..KEYS).map(|number| (Bytes::from(key(number)), Some(value.clone())));
        // Repeating a batch whose outcome is unknown is harmless here.
        client.batch(writes).await?;
        Ok(())
    })
    .await
}

/// Checks that all keys are there just before the version of a deletion, and none at it.
async fn check_whole(client: &Client, version: Version) -> Result<()> {
    for (at, is_full) in [(version.prev(), true), (version, false)] {
        let found = whole_span(client, RangeQuery::prefix(PREFIX).at(at)).await?;
        ensure!(found == is_full, "deleted at {version}; full at {at}: {found}");
    }
    Ok(())
}

/// Reads the span. True if it holds all keys of the batch, and false if none.
async fn whole_span(client: &Client, query: RangeQuery) -> Result<bool> {
    let entries: Vec<_> = client.range(query).await?.try_collect().await?;
    let of_batch = entries.iter().filter(|entry| entry.key.len() == key(0).len());
    let versions: Vec<Version> = of_batch.map(|entry| entry.version).collect();
    is_whole(&versions)
}

fn is_whole(versions: &[Version]) -> Result<bool> {
    let is_same = versions.iter().all(|version| *version == versions[0]);
    ensure!(is_same && (versions.is_empty() || versions.len() == KEYS), "a part: {versions:?}");
    Ok(!versions.is_empty())
}

/// Reads the span in all ways. Returns the number of reads.
async fn read(client: Client, reader: usize, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut reads = 0;
    while !stop.load(Ordering::Relaxed) || reads * READERS <= OPERATIONS_MIN {
        match read_once(&client, reader + reads).await {
            Ok(()) => reads += 1,
            // The gateway of a range read may be killed between two pages.
            Err(error) => match error.downcast_ref::<Error>() {
                Some(error) if error.retry_advice() == RetryAdvice::Safe => wait::pause().await,
                _ => return Err(error),
            },
        }
    }
    Ok(reads)
}

async fn read_once(client: &Client, way: usize) -> Result<()> {
    let all = || (0..KEYS).map(key);
    let query = RangeQuery::prefix(PREFIX);
    match way % 5 {
        0 => {
            whole_span(client, query).await?;
        }
        1 => {
            whole_span(client, query.reverse()).await?;
        }
        2 => {
            whole_span(client, query.consistency(Consistency::Follower)).await?;
        }
        3 => {
            let found = client.batch_get(all()).await?;
            let versions: Vec<_> = found.into_iter().flatten().map(|value| value.version).collect();
            is_whole(&versions)?;
        }
        _ => {
            let txn = client.begin(TransactionOptions::default()).await?;
            let first = txn.get(key(0)).await?;
            let found = txn.get_many(all()).await?;
            ensure!(found.iter().all(|value| *value == first), "a part in a snapshot: {found:?}");
        }
    }
    Ok(())
}

/// Writes keys in the span that are used only once. Returns them with their versions.
async fn write_single_keys(
    client: Client,
    stop: Arc<AtomicBool>,
) -> Result<Vec<(String, Version)>> {
    let mut written = Vec::new();
    for number in 0_usize.. {
        if stop.load(Ordering::Relaxed) && written.len() > OPERATIONS_MIN {
            break;
        }
        let key = format!("{}+{number}", key(number % KEYS));
        match client.put(key.clone(), "single").await {
            Ok(version) => written.push((key, version)),
            Err(Error::OutcomeUnknown { .. }) => {}
            Err(error) if error.retry_advice() == RetryAdvice::Safe => wait::pause().await,
            Err(error) => return Err(error.into()),
        }
        wait::pause().await;
    }
    Ok(written)
}

/// Each key exists until the next deletion after its write, and no longer.
async fn check_single_keys(
    client: &Client,
    written: &[(String, Version)],
    deletions: &[Version],
) -> Result<()> {
    for (key, version) in written {
        let next = deletions.iter().find(|deleted| *deleted > version);
        let next = *next.context("the last deletion is after all writes")?;
        let before = client.get_at(key.clone(), next.prev()).await?;
        ensure!(
            before.as_ref().is_some_and(|found| found.version == *version),
            "{key}, written at {version}, is missing before {next}: {before:?}"
        );
        let after = client.get_at(key.clone(), next).await?;
        ensure!(after.is_none(), "{key}, written at {version}, was not deleted at {next}");
    }
    Ok(())
}

/// Splits and merges ranges of the span. Returns the number of accepted changes.
async fn change_ranges(client: Client, mut random: StdRng, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut changes = 0;
    while !stop.load(Ordering::Relaxed) {
        let at = key(random.random_range(1..KEYS));
        let is_split = random.random_bool(0.5);
        // Changes may be refused, for example while another one is in progress or the gateway is down.
        let Ok(ranges) = admin::ranges(&client).await else {
            wait::pause().await;
            continue;
        };
        let range = ranges.iter().rev().find(|range| *range.start <= *at.as_bytes());
        let range_id = range.context("a range contains the key")?.range_id;
        let mut admin = client.admin();
        let is_accepted = if is_split {
            let at = Some(At::AtKey(at.into()));
            admin.split_range(SplitRangeRequest { at, ..Default::default() }).await.is_ok()
        } else {
            let merge = MergeRangeRequest { range_id, ..Default::default() };
            admin.merge_range(merge).await.is_ok()
        };
        changes += usize::from(is_accepted);
        wait::let_run(Duration::from_millis(200)).await;
    }
    Ok(changes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_conflicts_with_transactions_over_its_span() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(2, &["d", "h", "m"]).await?;
    let fill = async || {
        let put = |key: &'static str| (Bytes::from(key), Some(Bytes::from("1")));
        client.batch(["c", "e", "k", "p"].map(put)).await
    };
    let begin = async |isolation| {
        client.begin(TransactionOptions { isolation, ..TransactionOptions::default() }).await
    };
    // A write in the span, a read key, and a read part without keys.
    for way in 0..3 {
        fill().await?;
        let isolation = if way == 0 { Isolation::Snapshot } else { Isolation::Serializable };
        let txn = begin(isolation).await?;
        match way {
            0 => txn.put("e", "2"),
            1 => ensure!(txn.get("e").await?.is_some(), "it was written"),
            _ => ensure!(txn.range(RangeQuery::between("f", "g")).await?.is_empty(), "no keys"),
        }
        txn.put("zz", way.to_string());
        client.delete_range("a", "q").await?;
        let committed = txn.commit().await;
        ensure!(matches!(committed, Err(Error::Conflict { .. })), "way {way}: {committed:?}");
    }
    ensure!(client.get("zz").await?.is_none(), "a refused transaction was applied");

    // A deletion waits for the locks in its span.
    fill().await?;
    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.put("k", "held").await?;
    let deleting = tokio::spawn({
        let client = client.with_timeout(CALL_LIMIT);
        async move { client.delete_range("a", "q").await }
    });
    wait::let_run(Duration::from_millis(300)).await;
    ensure!(!deleting.is_finished(), "the deletion ignored a lock");
    let committed = holder.commit().await?;
    let deleted = deleting.await??;
    ensure!(deleted > committed, "deleted at {deleted}, committed at {committed}");
    let left: Vec<_> = client.range(RangeQuery::between("a", "q")).await?.try_collect().await?;
    ensure!(left.is_empty(), "{left:?}");
    cluster.finish(&[]).await
}
