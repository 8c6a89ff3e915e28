//! The timestamp service on whole quorums.

use super::TimestampService;
use crate::consensus::LeadershipError;
use crate::consensus::tests::harness::{Quorum, soon, until};
use crate::state::State;
use rangedb_host::SystemClock;
use rangedb_types::{PlacementId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Starts the service of a running member. It must be dropped before the member restarts: it holds the data folder.
fn start(quorum: &Quorum, id: u64) -> Arc<TimestampService> {
    let (consensus, clock) = (Arc::clone(quorum.consensus(id)), Arc::new(SystemClock::new()));
    TimestampService::start(consensus, clock.clone(), clock)
}

/// Requests timestamps from all services until cancelled. Every batch must be above all batches before it.
async fn request_batches(
    services: watch::Receiver<Vec<Arc<TimestampService>>>,
    stop: CancellationToken,
) -> u64 {
    let mut end = Timestamp::ZERO;
    let mut batches = 0;
    while !stop.is_cancelled() {
        let running = services.borrow().clone();
        for service in running {
            let deadline = Instant::now() + Duration::from_millis(500);
            let batch = match service.batch_under_lease(10) {
                Some(first) => Ok(first),
                None => service.batch(10, deadline).await,
            };
            if let Ok(first) = batch {
                assert!(first >= end, "{first} after {end}");
                end = Timestamp(first.0 + 10);
                batches += 1;
            }
        }
        tokio::task::yield_now().await;
    }
    batches
}

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_never_go_back_over_elections() {
    let mut quorum = Quorum::formed(1..=3).await;
    let mut running: BTreeMap<u64, _> = (1..=3).map(|id| (id, start(&quorum, id))).collect();
    let all = |running: &BTreeMap<u64, Arc<TimestampService>>| -> Vec<_> {
        running.values().cloned().collect()
    };
    let (services, watched) = watch::channel(all(&running));
    let stop = CancellationToken::new();
    let client = tokio::spawn(request_batches(watched, stop.clone()));
    for _ in 0..3 {
        let leader = quorum.leader().await;
        running[&leader].batch(1, soon()).await.unwrap();
        let old = running.remove(&leader).unwrap();
        services.send_replace(all(&running));
        old.shutdown().await;
        drop(old);
        quorum.stop(leader).await;
        quorum.leader().await;
        quorum.start(leader).await;
        running.insert(leader, start(&quorum, leader));
        services.send_replace(all(&running));
    }
    stop.cancel();
    assert!(client.await.unwrap() > 0);
    services.send_replace(Vec::new());
    for service in running.into_values() {
        service.shutdown().await;
    }
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_handover_has_failed_goes_on_and_voids_its_end() {
    let quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let (service, consensus) = (start(&quorum, leader), quorum.consensus(leader));
    let last = service.batch(1, soon()).await.unwrap();
    let unused_from = || consensus.read(State::stored_window).unused_from;
    let deadline = soon();
    // On a slow machine the window may have run out, which leaves nothing to end.
    while unused_from().is_none() {
        service.batch(1, deadline).await.unwrap();
        service.hand_over([].into()).await;
    }
    let ended = unused_from().unwrap();
    assert!(ended > last);
    assert!(service.batch(1, soon()).await.unwrap() >= ended);
    assert_eq!(unused_from(), None);
    service.shutdown().await;
    drop(service);
    quorum.shutdown().await;
}

/// Requests timestamps until one comes under the lease.
async fn get_lease(service: &TimestampService) -> Timestamp {
    let deadline = soon();
    service.batch(1, deadline).await.unwrap();
    assert_eq!(service.batch_under_lease(1), None, "by default every batch takes a round");
    let (name, value) = (crate::state::settings::LEASE_READS.to_owned(), "true".to_owned());
    let command = crate::state::Command::SetConfig { name, value, expected_version: 0 };
    service.consensus.propose(command, deadline).await.unwrap();
    loop {
        let confirmed = service.batch(1, deadline).await.unwrap();
        if let Some(leased) = service.batch_under_lease(1) {
            assert!(leased > confirmed);
            return leased;
        }
    }
}

/// A sole voter campaigns at once, so only its own wait keeps it from overtaking the lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_successor_that_is_elected_at_once_waits_for_the_lease() {
    let quorum = Quorum::formed(1..=2).await;
    let leader = quorum.leader().await;
    let (old, new) = (start(&quorum, leader), start(&quorum, 3 - leader));
    let mut compared = new.compared.subscribe();
    compared.wait_for(|compared| *compared).await.unwrap();
    let last = get_lease(&old).await;
    quorum.consensus(leader).remove_member(PlacementId(leader), soon()).await.unwrap();
    let deadline = soon();
    let first = loop {
        assert!(Instant::now() < deadline, "the remaining member leads");
        if let Ok(first) = new.batch(1, deadline).await {
            break first;
        }
    };
    assert!(first > last);
    assert_eq!(old.batch_under_lease(1), None);
    for service in [old, new] {
        service.shutdown().await;
    }
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_ends_without_a_quorum() {
    let mut quorum = Quorum::formed(1..=2).await;
    let leader = quorum.leader().await;
    let service = start(&quorum, leader);
    get_lease(&service).await;
    quorum.stop(3 - leader).await;
    let consensus = quorum.consensus(leader);
    until("the lease ends", || consensus.leased_term().is_none().then_some(())).await;
    service.shutdown().await;
    drop(service);
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_no_timestamps_are_handed_out_and_nothing_hangs() {
    let mut quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let service = start(&quorum, leader);
    let mut compared = service.compared.subscribe();
    compared.wait_for(|compared| *compared).await.unwrap();
    let window = quorum.consensus(leader).read(State::timestamps_until);
    assert_eq!(window, Timestamp::ZERO, "without requests no window is committed");
    service.batch(1, soon()).await.unwrap();
    for id in (1..=3).filter(|id| *id != leader) {
        quorum.stop(id).await;
    }
    let consensus = quorum.consensus(leader);
    until("the lease ends", || consensus.leased_term().is_none().then_some(())).await;
    let deadline = Instant::now() + Duration::from_millis(300);
    let error = service.batch(1, deadline).await.unwrap_err();
    assert!(matches!(error, LeadershipError::Timeout | LeadershipError::NotLeader));
    service.shutdown().await;
    drop(service);
    quorum.shutdown().await;
}
