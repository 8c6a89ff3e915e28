//! The leader of the first range detects deadlocks, also after the previous detector was killed.

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rangedb_client::{Client, Error, Options, PessimisticTransaction, TransactionOptions};
use rangedb_tests::admin::{request_leader_transfer_of_first_range, split_at};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, rounds, speed, wait};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The guaranteed detection time.
const FOUND_WITHIN: Duration = Duration::from_millis(100);
const CALL_LIMIT: Duration = Duration::from_secs(30);
const ELECTION_LIMIT: Duration = Duration::from_secs(20);

/// The result of one deadlock.
struct Deadlock {
    after: Duration,
    /// The slowest put meanwhile, to explain failures: the rollback of the aborted transaction writes as well.
    put: Duration,
}

impl fmt::Display for Deadlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, a concurrent put {:?}", self.after, self.put)
    }
}

/// Each transaction locks one key and then the next one's. Returns the time until the youngest was aborted.
async fn deadlock(client: &Client, keys: &[&'static str]) -> Result<Deadlock> {
    let mut all: Vec<PessimisticTransaction> = Vec::new();
    for key in keys {
        let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
        txn.get_for_update(*key).await?;
        all.push(txn);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let puts = tokio::spawn(slowest_put(client.clone(), Arc::clone(&stop)));
    let begun = Instant::now();
    let count = keys.len();
    let waits = all.into_iter().enumerate().map(|(at, txn)| async move {
        let wanted = keys[(at + 1) % count];
        let locked = txn.get_for_update(wanted).await;
        let took = begun.elapsed();
        if locked.is_err() {
            txn.rollback().await?;
        } else {
            txn.commit().await.map(|_| ())?;
        }
        anyhow::Ok((locked, took))
    });
    let ended: Vec<_> = join_all(waits).await.into_iter().collect::<Result<_>>()?;
    stop.store(true, Ordering::Relaxed);
    let put = puts.await??;
    let (last, others) = ended.split_last().context("there are some")?;
    ensure!(others.iter().all(|(locked, _)| locked.is_ok()), "{ended:?}");
    ensure!(
        matches!(last.0, Err(Error::Conflict { .. })),
        "the youngest is not the only one aborted: {ended:?}"
    );
    Ok(Deadlock { after: last.1, put })
}

/// Puts one value after the other in a range that is involved in the deadlock.
async fn slowest_put(client: Client, stop: Arc<AtomicBool>) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        client.put("e", "beside").await?;
        slowest = slowest.max(begun.elapsed());
    }
    Ok(slowest)
}

/// The node that leads the first range; 0 if placement knows none.
async fn first_leader(client: &Client) -> Result<u64> {
    let ranges = admin::ranges(client).await?;
    let first = ranges.iter().find(|range| range.start.is_empty());
    Ok(first.context("there is a first range")?.leader_node_id)
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlocks_are_found_after_the_detector_was_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let options = Options { timeout: CALL_LIMIT, ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for key in ["c", "h", "p"] {
        split_at(&client, key.as_bytes()).await?;
    }
    let keys = ["d", "m", "z"];
    println!("at rest: {}", deadlock(&client, &keys).await?);
    let mut slowest = Duration::ZERO;
    for _ in 0..rounds(3) {
        // Placement may be transferring leadership to the node that restarted.
        let leader = wait::until("the first range is led", ELECTION_LIMIT, async || {
            let leader = first_leader(&client).await?;
            ensure!(leader != 0, "the first range has no leader");
            Ok(leader)
        })
        .await?;
        let node = admin::nodes(&client).await?.into_iter().find(|node| node.node_id == leader);
        let address = node.context("a node leads it")?.address;
        let server = cluster.nodes.iter_mut().find(|server| server.grpc == address);
        let server = server.context("it is ours")?;
        server.kill()?;
        // Without a leader no deadlock is detected, and no key can be locked.
        wait::until("others lead", ELECTION_LIMIT, async || {
            for key in ["a", "d", "m", "z"] {
                client.get(key).await?;
            }
            ensure!(first_leader(&client).await? != leader, "the first range has no leader");
            Ok(())
        })
        .await?;
        for size in [2, 3] {
            let found = deadlock(&client, &keys[..size]).await?;
            println!("a deadlock of {size} after the kill: {found}");
            slowest = slowest.max(found.after);
        }
        server.start()?;
        server.wait_until_ready().await?;
        cluster.wait_until_replicated().await?;
    }
    speed::at_most("the detection of a deadlock", slowest, FOUND_WITHIN)?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlocks_are_found_while_the_detector_moves() -> Result<()> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = Client::connect(cluster.endpoints()).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    split_at(&client, b"c").await?;
    let keys = ["d", "m", "z"];
    println!("at rest: {}", deadlock(&client, &keys).await?);
    let mut slowest = Duration::ZERO;
    for _ in 0..rounds(5) {
        request_leader_transfer_of_first_range(&client).await?;
        // Without a pause, while leadership moves.
        let found = deadlock(&client, &keys).await?;
        println!("a deadlock while the leader moves: {found}");
        slowest = slowest.max(found.after);
    }
    speed::at_most("the detection of a deadlock", slowest, FOUND_WITHIN)?;
    cluster.finish(&[]).await
}
