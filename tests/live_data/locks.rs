//! A lock that is a key with a time to live is held by at most one client at a time, while the leaders of its range are
//! killed.
//!
//! A client holds the lock from the version of its write to its release or its expiry. All of these are timestamps of
//! one oracle, so they are compared without any clock.

use crate::calls::{Callers, Write, expiry};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_client::proto::condition::{Absent, Predicate};
use rangedb_client::proto::{Condition, DeleteRequest, PutRequest};
use rangedb_client::{Client, Version};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, seconds, seed, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const KEY: &str = "lock";
const CLIENTS: usize = 8;
const TTL_MS: u64 = 400;
/// The run time in continuous integration.
const SECONDS: u64 = 12;
/// Time between two kills, so that clients get the lock in between.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// One client held the lock from a version to another one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Held {
    from: Version,
    until: Version,
    client: usize,
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Released,
    Expired,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_has_one_holder_while_leaders_are_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let callers = Arc::new(Callers::connect(&cluster).await?);
    let (seed, stop) = (seed(), Arc::new(AtomicBool::new(false)));
    let mut clients = Vec::new();
    for client in 0..CLIENTS {
        let random = StdRng::seed_from_u64(seed ^ client as u64);
        let (callers, stop) = (Arc::clone(&callers), Arc::clone(&stop));
        clients.push(tokio::spawn(compete(callers, client, random, stop)));
    }
    let (begun, length) = (Instant::now(), seconds(SECONDS));
    let mut kills = 0;
    while begun.elapsed() < length {
        wait::let_run(QUIET_TIME).await;
        kill_leader_of(&mut cluster, &callers.clients[0], KEY).await?;
        kills += 1;
    }
    stop.store(true, Ordering::Relaxed);
    let mut held = Vec::new();
    for client in clients {
        held.extend(client.await??);
    }
    held.sort();
    check_one_holder(&held)?;
    let expired = held.iter().filter(|held| held.end == End::Expired).count();
    println!("{} locks in {kills} kills, {expired} of them expired", held.len());
    ensure!(expired > 0 && held.len() > expired, "too few for a result: {held:?}");
    admin::verify_replicas(&callers.clients[0]).await?;
    cluster.finish(UNDER_FAULTS).await
}

/// Kills and restarts the node that leads the range of a key.
pub async fn kill_leader_of(
    cluster: &mut ProcessCluster,
    client: &Client,
    key: &str,
) -> Result<()> {
    let leader = wait::until("the range has a leader", admin::VERIFY_LIMIT, async || {
        let mut ranges = admin::ranges(client).await?.into_iter();
        let range = ranges.rfind(|range| range.start[..] <= *key.as_bytes()).context("a range")?;
        let nodes = admin::nodes(client).await?;
        let leader = nodes.into_iter().find(|node| node.node_id == range.leader_node_id);
        Ok(leader.context("no leader")?.address)
    });
    let address = leader.await?;
    let node = cluster.nodes.iter_mut().find(|node| node.grpc == address).context("ours")?;
    node.kill()?;
    node.start()?;
    node.wait_until_ready().await
}

/// Takes the lock again and again. Releases it, renews it first, or lets it expire.
async fn compete(
    callers: Arc<Callers>,
    client: usize,
    mut random: StdRng,
    stop: Arc<AtomicBool>,
) -> Result<Vec<Held>> {
    let mut held = Vec::new();
    // The ends are random, so the first client continues until it has had both.
    let lacks_an_end = |held: &[Held]| client == 0 && held.iter().all(|it| it.end == held[0].end);
    while !stop.load(Ordering::Relaxed) || lacks_an_end(&held) {
        let value = Bytes::from(client.to_string());
        let put = PutRequest { key: KEY.into(), value, ttl_ms: TTL_MS, ..PutRequest::default() };
        let put = PutRequest { condition: condition(Predicate::Absent(Absent {})), ..put };
        let Some(from) = applied(callers.write(client, Write::Put(put)).await?)? else {
            wait::pause().await;
            continue;
        };
        // The holder works for a while, sometimes longer than its lock lives.
        wait::let_run(Duration::from_millis(random.random_range(0..TTL_MS))).await;
        let mut newest = from;
        if random.random_bool(0.4) {
            let renewal = PutRequest {
                key: KEY.into(),
                keep_value: true,
                ttl_ms: TTL_MS,
                condition: condition(Predicate::VersionIs(newest.0)),
                ..PutRequest::default()
            };
            match applied(callers.write(client + 1, Write::Put(renewal)).await?)? {
                Some(renewed) => {
                    ensure!(renewed < expiry(newest, TTL_MS), "an expired lock was renewed");
                    newest = renewed;
                }
                None => {
                    let until = expiry(newest, TTL_MS);
                    held.push(Held { from, until, client, end: End::Expired });
                    continue;
                }
            }
        }
        let (mut until, mut end) = (expiry(newest, TTL_MS), End::Expired);
        if random.random_bool(0.6) {
            let delete = DeleteRequest {
                key: KEY.into(),
                condition: condition(Predicate::VersionIs(newest.0)),
                ..DeleteRequest::default()
            };
            if let Some(released) = applied(callers.write(client, Write::Delete(delete)).await?)? {
                ensure!(released < until, "an expired lock was released");
                (until, end) = (released, End::Released);
            }
        }
        held.push(Held { from, until, client, end });
    }
    Ok(held)
}

fn condition(predicate: Predicate) -> Option<Condition> {
    Some(Condition { predicate: Some(predicate) })
}

/// The version of a conditional write; `None` if its condition did not hold.
fn applied(answer: Result<Version, Status>) -> Result<Option<Version>> {
    match answer {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

/// Checks that nobody took the lock before its last holder had lost it. `held` is ordered.
fn check_one_holder(held: &[Held]) -> Result<()> {
    for pair in held.windows(2) {
        ensure!(pair[0].until <= pair[1].from, "two holders: {:?} and {:?}", pair[0], pair[1]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_holders_are_detected() {
        let held = |from, until| Held {
            from: Version(from),
            until: Version(until),
            client: 1,
            end: End::Released,
        };
        assert!(check_one_holder(&[held(1, 5), held(5, 7), held(9, 10)]).is_ok());
        assert!(check_one_holder(&[held(1, 5), held(4, 7)]).is_err());
    }
}
