//! Placement's leader stops in order, and crashes. By the callers' clock no key expires early, and no stale read is older
//! than it may be.

use super::setup;
use crate::cluster::{Cluster, Role, admin};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Client, Consistency, RangeQuery};
use rangedb_sim_world::now;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(4);
const MAX_AGE: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(100);
/// The time of each round before its fault, and after it.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(6);
/// The longest put around an orderly stop. A successor that had to wait for the window would exceed it.
const STOP_PAUSE_MAX: Duration = Duration::from_millis(500);

/// One key: when its put was sent, and when it was answered.
type Put = (String, Duration, Duration);

/// The worst that the callers have seen in a round.
#[derive(Debug)]
struct Worst {
    early_expiry: Duration,
    /// Of a write that a stale read has missed.
    missed_age: Duration,
    pause: Duration,
}

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let (stop, crash) = (round(&cluster, "stop").await?, round(&cluster, "crash").await?);
    println!("orderly stop: {stop:?}\ncrash: {crash:?}");
    for worst in [&stop, &crash] {
        ensure!(worst.early_expiry.is_zero(), "a key has expired early: {worst:?}");
        ensure!(worst.missed_age <= MAX_AGE, "a stale read is too old: {worst:?}");
    }
    ensure!(stop.pause <= STOP_PAUSE_MAX, "writes pause after an orderly stop: {stop:?}");
    Ok(())
}

async fn round(cluster: &Cluster, fault: &str) -> Result<Worst> {
    let (client, puts, end) = (cluster.client(), RefCell::default(), now() + BEFORE + AFTER);
    let members = admin::members(&client).await?;
    let id = members.iter().find(|it| it.role == "leader").context("placement has a leader")?.id;
    let leader = cluster.servers_of(Role::Member).into_iter().find(|it| it.number == id);
    let leader = leader.context("the leader is a server")?;
    let injection = async {
        sleep(BEFORE).await;
        if fault == "stop" {
            leader.stop().await
        } else {
            leader.kill()
        }
        anyhow::Ok(())
    };
    let watch = |consistency| read(cluster.client(), fault, consistency, &puts, end);
    let ((), pause, early_expiry, missed_age) = tokio::try_join!(
        injection,
        write(&client, fault, &puts, end),
        watch(Consistency::Linearizable),
        watch(Consistency::Stale(MAX_AGE)),
    )?;
    leader.start();
    setup::until("the member returns", async || cluster.check_ready()).await?;
    Ok(Worst { early_expiry, missed_age, pause })
}

/// Returns the longest duration of a put.
async fn write(
    client: &Client,
    prefix: &str,
    puts: &RefCell<Vec<Put>>,
    end: Duration,
) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    while now() < end {
        let (key, sent) = (format!("{prefix}/{:04}", puts.borrow().len()), now());
        client.put_with_ttl(key.clone(), "value", TTL).await?;
        longest = longest.max(now() - sent);
        puts.borrow_mut().push((key, sent, now()));
        sleep(INTERVAL).await;
    }
    Ok(longest)
}

/// Of the keys that were missing although written and still alive, returns the greatest age for stale reads, and
/// otherwise the longest time that was left.
async fn read(
    client: Client,
    prefix: &str,
    consistency: Consistency,
    puts: &RefCell<Vec<Put>>,
    end: Duration,
) -> Result<Duration> {
    let mut worst = Duration::ZERO;
    while now() < end {
        let (began, query) = (now(), RangeQuery::prefix(format!("{prefix}/")));
        let entries = client.range(query.consistency(consistency)).await?;
        let found: BTreeSet<_> = entries.map_ok(|entry| entry.key).try_collect().await?;
        for (key, sent, answered) in puts.borrow().iter() {
            let left = (*sent + TTL).saturating_sub(now());
            if *answered < began && !left.is_zero() && !found.contains(key.as_bytes()) {
                let is_stale = matches!(consistency, Consistency::Stale(_));
                worst = worst.max(if is_stale { began - *answered } else { left });
            }
        }
        sleep(INTERVAL).await;
    }
    Ok(worst)
}
