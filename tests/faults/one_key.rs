//! Many writers of one key, some with a condition, and many keys with one writer each, under all kinds of faults.
//! Versions order all writes, no acknowledged write is lost, and no refused write is applied.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::{Client, Condition, Error, RetryAdvice, Version};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::spread::Gateways;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, chaos, seconds, seed, wait};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const KEY: &str = "hot";
const WRITERS: usize = 16;
const READERS: usize = 4;
/// The run time in continuous integration.
const SECONDS: u64 = 15;
/// Split keys: among those of the workload, and around the contended key.
const SPLIT_KEYS: [&str; 8] =
    ["a", "hos", "hot", "hot!", "workload/20", "workload/60", "workload/a0", "workload/e0"];
/// Timeout of one call: shorter than some faults, so that some writes fail.
const CALL_LIMIT: Duration = Duration::from_secs(4);
/// Timeout of the reads at the end.
const FINAL_READ_LIMIT: Duration = Duration::from_secs(20);
/// How long the clients may go on after the faults, until they have recorded enough events.
const EVENTS_LIMIT: Duration = Duration::from_secs(90);
/// Maximum number of versions read again at the end.
const OLD_READS_MAX: usize = 500;

/// An acknowledged write, or a read that returned a value.
#[derive(Clone, Debug)]
struct Event {
    begun: Instant,
    ended: Instant,
    version: Version,
    value: Bytes,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    /// A conditional write that replaced this version.
    Replaced(Version),
    Read,
}

/// State shared by all clients.
#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    next: AtomicU64,
    /// The numbers of events of each kind.
    puts: AtomicU64,
    replaced: AtomicU64,
    reads: AtomicU64,
}

/// The record of one client.
#[derive(Default)]
struct Record {
    events: Vec<Event>,
    /// Values of refused writes, which must never be read.
    refused: Vec<Bytes>,
}

/// Writes unique values; every other writer only if the newest version is still the one it read.
async fn write(gateways: Arc<Gateways>, number: usize, shared: Arc<Shared>) -> Result<Record> {
    let (mut record, started) = (Record::default(), Instant::now());
    while !shared.stop.load(Ordering::Relaxed) {
        let value = Bytes::from(shared.next.fetch_add(1, Ordering::Relaxed).to_string());
        // The writers without a condition pause longer, so that conditional writes succeed sometimes.
        let pause_ms = if number.is_multiple_of(2) { 3 } else { 12 };
        wait::let_run(Duration::from_millis(pause_ms * number as u64)).await;
        // They also skip every fourth second: on a slow machine one of their writes is always under way.
        if !number.is_multiple_of(2) && started.elapsed().as_secs().is_multiple_of(4) {
            continue;
        }
        let client = gateways.client(number).await;
        let (mut kind, mut condition) = (Kind::Put, None);
        if number.is_multiple_of(2) {
            let Some(found) = found(client.get(KEY).await)? else { continue };
            kind = Kind::Replaced(found.version);
            condition = Some(Condition::VersionIs(found.version));
        }
        let begun = Instant::now();
        let written = match condition {
            None => client.put(KEY, value.clone()).await,
            Some(condition) => client.put_if(KEY, value.clone(), condition).await,
        };
        match written {
            Ok(version) => {
                let count = if kind == Kind::Put { &shared.puts } else { &shared.replaced };
                count.fetch_add(1, Ordering::Relaxed);
                record.events.push(Event { begun, ended: Instant::now(), version, value, kind });
            }
            Err(Error::OutcomeUnknown { .. }) => {}
            Err(Error::ConditionFailed { .. }) => record.refused.push(value),
            Err(error) if error.retry_advice() == RetryAdvice::Safe => {
                record.refused.push(value);
                wait::let_run(Duration::from_millis(5)).await;
            }
            Err(error) => return Err(error).context("a write"),
        }
    }
    Ok(record)
}

/// The result of a read; only errors that allow a retry are accepted.
fn found(
    read: Result<Option<rangedb_client::Value>, Error>,
) -> Result<Option<rangedb_client::Value>> {
    match read {
        Err(error) if error.retry_advice() == RetryAdvice::Safe => Ok(None),
        read => read.context("a read"),
    }
}

async fn read(gateways: Arc<Gateways>, number: usize, shared: Arc<Shared>) -> Result<Record> {
    let mut record = Record::default();
    while !shared.stop.load(Ordering::Relaxed) {
        let client = gateways.client(number).await;
        let begun = Instant::now();
        match found(client.get(KEY).await)? {
            Some(found) => {
                let (version, value, kind) = (found.version, found.value, Kind::Read);
                shared.reads.fetch_add(1, Ordering::Relaxed);
                record.events.push(Event { begun, ended: Instant::now(), version, value, kind });
            }
            None => wait::let_run(Duration::from_millis(5)).await,
        }
    }
    Ok(record)
}

/// An event that ended before another began has a lower version (or the same, for reads). Each version has one
/// value and each value one version. Refused values are never read.
fn check_events(events: &[Event], refused: &[Bytes]) -> Result<()> {
    let refused: HashSet<&Bytes> = refused.iter().collect();
    let applied = events.iter().find(|event| refused.contains(&event.value));
    ensure!(applied.is_none(), "a refused write was applied: {applied:?}");
    let mut ended: Vec<&Event> = events.iter().collect();
    ended.sort_by_key(|event| event.ended);
    let mut begun: Vec<&Event> = events.iter().collect();
    begun.sort_by_key(|event| event.begun);
    let (mut ended, mut newest) = (ended.into_iter().peekable(), None::<&Event>);
    for event in begun {
        while let Some(before) = ended.next_if(|before| before.ended < event.begun) {
            if newest.is_none_or(|newest| newest.version < before.version) {
                newest = Some(before);
            }
        }
        let Some(before) = newest else { continue };
        let follows = match event.kind {
            Kind::Read => before.version <= event.version,
            Kind::Put | Kind::Replaced(_) => before.version < event.version,
        };
        ensure!(follows, "{before:?} ended before this began: {event:?}");
    }
    let (mut versions, mut values) = (HashMap::new(), HashMap::new());
    for event in events {
        let same = versions.entry(event.version).or_insert(event);
        ensure!(same.value == event.value, "two values of one version: {same:?} {event:?}");
        let same = values.entry(&event.value).or_insert(event);
        ensure!(same.version == event.version, "one value, two versions: {same:?} {event:?}");
    }
    Ok(())
}

/// Reads old versions again: each has its acknowledged value, and each conditional write directly follows the
/// version it replaced.
async fn read_old_versions(client: &Client, events: &[Event]) -> Result<usize> {
    let written: Vec<_> = events.iter().filter(|event| event.kind != Kind::Read).collect();
    let step = written.len().div_ceil(OLD_READS_MAX).max(1);
    let reread: Vec<_> = written.iter().step_by(step).collect();
    for event in &reread {
        let found = client.get_at(KEY, event.version).await?.context("a version is gone")?;
        ensure!(
            found.version == event.version && found.value == event.value,
            "{event:?} {found:?}"
        );
    }
    for event in &written {
        let Kind::Replaced(of) = event.kind else { continue };
        let before = Version(event.version.0 - 1);
        let found = client.get_at(KEY, before).await?.context("the replaced version is gone")?;
        ensure!(found.version == of, "{event:?} replaced {found:?}");
    }
    Ok(reread.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_order_all_writes_of_one_key_under_all_faults() -> Result<()> {
    let topology = Topology { nodes: 4, gateways: 4, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(FINAL_READ_LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    client.put(KEY, "first").await?;
    for key in ["workload/60", "workload/a0"] {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    let seed = seed();
    let options = rangedb_client::Options { timeout: CALL_LIMIT, ..Default::default() };
    let gateways = Gateways::connect(cluster.endpoints(), options).await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed)).await?;
    let shared = Arc::new(Shared::default());
    let both = || (Arc::clone(&gateways), Arc::clone(&shared));
    let mut tasks = Vec::new();
    for number in 0..WRITERS {
        let (gateways, shared) = both();
        tasks.push(tokio::spawn(write(gateways, number, shared)));
    }
    for number in 0..READERS {
        let (gateways, shared) = both();
        tasks.push(tokio::spawn(read(gateways, number, shared)));
    }
    chaos::inject(&mut cluster, seed, seconds(SECONDS), &SPLIT_KEYS.map(str::to_owned)).await?;
    let enough = wait::until("there are enough events for a result", EVENTS_LIMIT, async || {
        let [puts, reads, replaced] =
            [&shared.puts, &shared.reads, &shared.replaced].map(|it| it.load(Ordering::Relaxed));
        ensure!(puts > 100 && reads > 100 && replaced > 10, "{puts}, {reads} and {replaced}");
        Ok(())
    })
    .await;
    shared.stop.store(true, Ordering::Relaxed);
    let (mut events, mut refused) = (Vec::new(), Vec::new());
    for task in tasks {
        let record = task.await??;
        events.extend(record.events);
        refused.extend(record.refused);
    }
    check_events(&events, &refused)?;
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    let reads = events.iter().filter(|event| event.kind == Kind::Read).count();
    let puts = events.iter().filter(|event| event.kind == Kind::Put).count();
    let reread = read_old_versions(&client, &events).await?;
    let replaced = events.len() - reads - puts;
    println!(
        "{puts} puts, {replaced} conditional writes, {} refused, {reads} reads; {reread} versions read again",
        refused.len()
    );
    enough?;
    admin::check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(begun: u64, ended: u64, version: u64, kind: Kind) -> Event {
        let start = *START.get_or_init(Instant::now);
        let at = |millis| start + Duration::from_millis(millis);
        let value = Bytes::from(version.to_string());
        Event { begun: at(begun), ended: at(ended), version: Version(version), value, kind }
    }

    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();

    #[test]
    fn violations_are_detected() {
        let put = event(0, 10, 5, Kind::Put);
        let read = |begun, version| event(begun, begun + 5, version, Kind::Read);
        assert!(check_events(&[put.clone(), event(5, 15, 4, Kind::Put), read(11, 5)], &[]).is_ok());
        assert!(check_events(&[put.clone(), read(11, 4)], &[]).is_err(), "a stale read");
        assert!(
            check_events(&[put.clone(), event(11, 15, 4, Kind::Put)], &[]).is_err(),
            "a lower version after a higher one"
        );
        assert!(
            check_events(&[read(0, 7), read(11, 6)], &[]).is_err(),
            "reads return older versions"
        );
        let other = Event { value: "x".into(), ..event(3, 8, 5, Kind::Put) };
        assert!(check_events(&[put.clone(), other], &[]).is_err(), "one version twice");
        let twice = Event { value: "5".into(), ..event(12, 18, 9, Kind::Read) };
        assert!(check_events(&[put.clone(), twice], &[]).is_err(), "one write twice");
        assert!(check_events(&[put, read(11, 5)], &["5".into()]).is_err(), "it was refused");
    }
}
